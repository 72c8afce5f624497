//! Passes a datagram to its shard, if the kernel has given it to another one.
//!
//! ```text
//! socket ─► this shard ─► the flow's last owner ─► all other shards ─► a counted discard
//! ```
//! The first engine that owns the datagram handles it, and claims its flow. A thread then updates the kernel's
//! steering, so only a flow's first datagrams take this way. See `docs/adr/one-udp-port.md`.

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};
use std::time::{Duration, Instant};

use flotilla_media::engine::Engine;
use flotilla_media::flow::{Flow, FlowTable, Owner};
use flotilla_media::path::Path;
use flotilla_media::peer::demux::{Class, classify};
use flotilla_net::udp::{Steering, Waker};
use tokio::sync::mpsc;
use tracing::warn;

use super::Shard;
use crate::telemetry::Metrics;

/// A batch with this many bytes leaves at once.
const BATCH_BYTES: usize = 32 * 1024;
/// Capacity of a shard's queue of batches. Overflow drops new ones.
const BATCHES_MAX: usize = 512;
/// A relay packet up to this length is a ping or a pong.
const PING_LEN_MAX: usize = 40;
/// A shard removes its ended flows after this many claims, plus a quarter of its live flows.
const CLAIMS_PER_SWEEP: usize = 32;
/// After an update of the steering, its thread pauses this many times as long.
const UPDATE_PAUSE_FACTOR: u32 = 100;
const UPDATE_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Datagrams for one shard, or for all others.
#[derive(Default)]
struct Batch {
    bytes: Vec<u8>,
    datagrams: Vec<Datagram>,
    is_for_all: bool,
}

struct Datagram {
    from: Path,
    arrived: Instant,
    range: Range<usize>,
    /// The number of shards that do not own it.
    refusals: AtomicUsize,
}

/// One shard's connection to the others.
pub(super) struct Handoff {
    index: usize,
    flows: Arc<RwLock<FlowTable>>,
    flows_changed: SyncSender<()>,
    claims_until_sweep: usize,
    shards: Arc<[(mpsc::Sender<Arc<Batch>>, Waker)]>,
    incoming: mpsc::Receiver<Arc<Batch>>,
    /// The next batch for each shard. The one at this shard's own index is for all others.
    outgoing: Vec<Batch>,
    metrics: Arc<Metrics>,
}

impl Handoff {
    /// Connects the shards with these wakers, and starts the thread for `steering`. It ends with the last shard.
    pub(super) fn connect(
        wakers: Vec<Waker>,
        steering: Option<Steering>,
        metrics: &Arc<Metrics>,
    ) -> io::Result<Vec<Self>> {
        let flows = Arc::<RwLock<FlowTable>>::default();
        let (flows_changed, changes) = sync_channel(1);
        if let Some(steering) = steering
            && wakers.len() > 1
        {
            let flows = flows.clone();
            std::thread::Builder::new()
                .name("steering".to_owned())
                .spawn(move || steer(steering, &flows, &changes))?;
        }
        let (senders, receivers): (Vec<_>, Vec<_>) =
            wakers.iter().map(|_| mpsc::channel(BATCHES_MAX)).unzip();
        let shards: Arc<[_]> = senders.into_iter().zip(wakers).collect();
        let all = receivers
            .into_iter()
            .enumerate()
            .map(|(index, incoming)| Self {
                index,
                flows: flows.clone(),
                flows_changed: flows_changed.clone(),
                claims_until_sweep: CLAIMS_PER_SWEEP,
                shards: shards.clone(),
                incoming,
                outgoing: shards.iter().map(|_| Batch::default()).collect(),
                metrics: metrics.clone(),
            });
        Ok(all.collect())
    }

    pub(super) fn is_alone(&self) -> bool {
        self.shards.len() == 1
    }

    /// Calls `handle` with a datagram from this shard's socket, or queues it for another shard.
    #[inline]
    pub(super) fn route(
        &mut self,
        arrived: Instant,
        engine: &mut Engine,
        from: Path,
        bytes: &mut [u8],
        handle: impl FnOnce(&mut Engine, &mut [u8]),
    ) {
        if self.is_alone() {
            return handle(engine, bytes);
        }
        let class = classify(bytes);
        let is_own = engine.owns(arrived, from, bytes);
        // Checks and pings also claim a flow that has arrived here by chance. The next table might steer it elsewhere.
        if is_own && class != Class::Stun && (class != Class::Relay || bytes.len() > PING_LEN_MAX) {
            return handle(engine, bytes);
        }
        let last_owner = read(&self.flows)
            .shard_of(Flow::of(from.remote(), bytes))
            .unwrap_or(self.index);
        if is_own && last_owner == self.index {
            handle(engine, bytes);
            self.claim(arrived, engine, from, bytes);
        } else {
            self.metrics.datagrams_handed_off.inc();
            self.queue(last_owner, arrived, engine, from, bytes);
        }
    }

    fn queue(
        &mut self,
        shard: usize,
        arrived: Instant,
        engine: &mut Engine,
        from: Path,
        bytes: &[u8],
    ) {
        let batch = &mut self.outgoing[shard];
        batch.is_for_all = shard == self.index;
        if batch.is_for_all {
            engine.handle_unowned(arrived, from, bytes);
        }
        let range = batch.bytes.len()..batch.bytes.len() + bytes.len();
        batch.bytes.extend_from_slice(bytes);
        batch.datagrams.push(Datagram {
            from,
            arrived,
            range,
            refusals: 1.into(),
        });
        if batch.bytes.len() >= BATCH_BYTES {
            self.flush();
        }
    }

    /// Sends the queued datagrams to their shards.
    pub(super) fn flush(&mut self) {
        for (shard, batch) in self
            .outgoing
            .iter_mut()
            .enumerate()
            .filter(|(_, batch)| !batch.datagrams.is_empty())
        {
            let batch = Arc::new(std::mem::take(batch));
            let recipients = if batch.is_for_all {
                0..self.shards.len()
            } else {
                shard..shard + 1
            };
            for (queue, waker) in recipients
                .filter(|one| *one != self.index)
                .map(|one| &self.shards[one])
            {
                // A flood of datagrams without an owner must leave room for those of known flows.
                if batch.is_for_all && queue.capacity() < BATCHES_MAX / 2
                    || queue.try_send(batch.clone()).is_err()
                {
                    self.metrics
                        .datagrams_unread
                        .inc_by(batch.datagrams.len() as u64);
                }
                waker.wake();
            }
        }
    }

    fn claim(&mut self, now: Instant, engine: &Engine, from: Path, bytes: &[u8]) {
        let has_media =
            matches!(classify(bytes), Class::Rtp | Class::Relay) && bytes.len() > PING_LEN_MAX;
        let owner = Owner {
            shard: self.index,
            has_media,
        };
        let Some(flow) = engine
            .verified_flow(now, from, bytes)
            .filter(|flow| !read(&self.flows).knows(*flow, owner))
        else {
            return;
        };
        self.claims_until_sweep -= 1;
        let live = (self.claims_until_sweep == 0).then(|| engine.flows());
        let mut flows = self.flows.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(live) = live {
            flows.sweep(self.index, &live);
            self.claims_until_sweep = CLAIMS_PER_SWEEP + live.len() / 4;
        }
        flows.claim(flow, owner);
        drop(flows);
        // A full channel means that an update is due already.
        let _ = self.flows_changed.try_send(());
    }
}

impl Shard {
    /// Handles the datagrams from other shards. Returns how many it has handled.
    pub(super) fn receive_from_shards(&mut self, now: Instant, engine: &mut Engine) -> usize {
        let mut taken = 0;
        let mut copy = Vec::new();
        // Later batches wake this shard again, so they cannot keep it from its timers.
        for _ in 0..self.handoff.incoming.len() {
            let Ok(batch) = self.handoff.incoming.try_recv() else {
                break;
            };
            for datagram in &batch.datagrams {
                let from = datagram.from;
                let arrived = datagram.arrived.min(now);
                let bytes = &batch.bytes[datagram.range.clone()];
                let is_own = engine.owns(now, from, bytes);
                if !is_own && !batch.is_for_all {
                    self.handoff.queue(self.index, arrived, engine, from, bytes);
                } else if !is_own
                    && datagram.refusals.fetch_add(1, Ordering::Relaxed) + 1
                        < self.handoff.shards.len()
                {
                    engine.handle_unowned(now, from, bytes);
                } else {
                    taken += 1;
                    self.media_datagrams +=
                        usize::from(matches!(classify(bytes), Class::Rtp | Class::Relay));
                    bytes.clone_into(&mut copy);
                    self.handling = Some(from);
                    if let Some(fenced) = &mut self.fenced {
                        fenced.record_packet(arrived, from.remote());
                    }
                    engine.handle_report(now, arrived, from, &mut copy);
                    self.handling = None;
                    if is_own {
                        self.handoff.claim(now, engine, from, bytes);
                    }
                    self.send_if_nearly_full(engine);
                }
            }
        }
        taken
    }
}

fn read(flows: &RwLock<FlowTable>) -> RwLockReadGuard<'_, FlowTable> {
    flows.read().unwrap_or_else(PoisonError::into_inner)
}

/// The kernel compiles each table, which would delay a shard's media.
fn steer(mut steering: Steering, flows: &RwLock<FlowTable>, changes: &Receiver<()>) {
    for () in changes {
        let begun = Instant::now();
        let flows = read(flows).by_priority();
        if let Err(error) = steering.replace(&flows) {
            warn!(%error, "cannot steer new flows to their shards, so they cost more CPU time");
        }
        std::thread::sleep(UPDATE_PAUSE_MAX.min(begun.elapsed() * UPDATE_PAUSE_FACTOR));
    }
}
