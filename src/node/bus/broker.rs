//! One node's part of the embedded bus: its workers' subscriptions, and the keys that it is responsible for.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_signal::resp;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc};

/// Maximum bytes and messages that a connection has not read. Beyond them it is closed, as in Redis.
const UNREAD_BYTES_MAX: usize = 16 << 20;
const UNREAD_MAX: usize = 65_536;
/// Maximum number of keys. Beyond it, the one that expires first is dropped.
const KEYS_MAX: usize = 65_536;

/// The send queue of one connection. Cheap to clone.
#[derive(Clone)]
pub(super) struct Subscriber {
    id: u64,
    queue: mpsc::Sender<(Bytes, OwnedSemaphorePermit)>,
    free_bytes: Arc<Semaphore>,
    /// Tells the connection's task that its queue is full.
    pub(super) overflow: Arc<Notify>,
}

impl Subscriber {
    pub(super) fn new() -> (Self, mpsc::Receiver<(Bytes, OwnedSemaphorePermit)>) {
        let (queue, unread) = mpsc::channel(UNREAD_MAX);
        (
            Self {
                id: rand::random(),
                queue,
                free_bytes: Arc::new(Semaphore::new(UNREAD_BYTES_MAX)),
                overflow: Arc::default(),
            },
            unread,
        )
    }

    pub(super) fn send(&self, bytes: Bytes) {
        let permit = self
            .free_bytes
            .clone()
            .try_acquire_many_owned(bytes.len() as u32);
        if !permit.is_ok_and(|permit| self.queue.try_send((bytes, permit)).is_ok()) {
            // No later message may follow the gap.
            self.free_bytes.close();
            self.overflow.notify_one();
        }
    }
}

#[derive(Default)]
pub(super) struct Broker {
    channels: HashMap<String, BTreeMap<u64, Subscriber>>,
    keys: HashSet<String>,
    expiries: BTreeSet<(Instant, String)>,
}

impl Broker {
    pub(super) fn subscribe(&mut self, subscriber: &Subscriber, channels: Vec<String>) {
        for channel in channels {
            self.channels
                .entry(channel)
                .or_default()
                .insert(subscriber.id, subscriber.clone());
        }
    }

    pub(super) fn unsubscribe<'a>(
        &mut self,
        subscriber: &Subscriber,
        channels: impl IntoIterator<Item = &'a String>,
    ) {
        for channel in channels {
            if let Some(all) = self.channels.get_mut(channel)
                && all.remove(&subscriber.id).is_some()
                && all.is_empty()
            {
                self.channels.remove(channel);
            }
        }
    }

    pub(super) fn has_subscriber(&self, channel: &str) -> bool {
        self.channels.contains_key(channel)
    }

    /// Queues a message for the channel's subscribers, and returns their number.
    pub(super) fn deliver(&self, channel: &str, payload: &[u8]) -> usize {
        let Some(subscribers) = self.channels.get(channel) else {
            return 0;
        };
        let bytes = resp::delivery(channel, payload);
        subscribers.values().for_each(|one| one.send(bytes.clone()));
        subscribers.len()
    }

    /// Sets a key unless it is set, and returns whether it has done so.
    pub(super) fn lock(&mut self, now: Instant, key: String, lifetime: Duration) -> bool {
        while self
            .expiries
            .first()
            .is_some_and(|(at, _)| *at <= now || self.keys.len() >= KEYS_MAX)
            && let Some((_, expired)) = self.expiries.pop_first()
        {
            self.keys.remove(&expired);
        }
        self.keys.insert(key.clone()) && self.expiries.insert((now + lifetime, key))
    }
}
