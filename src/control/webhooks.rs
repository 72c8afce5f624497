//! Schedules webhook delivery to one receiver: ordered per room, concurrent across rooms, with
//! backoff after failures.
//!
//! `node::control::webhooks` supplies the replicated queue and the request outcomes. The schedule
//! exists only in the leader's memory. A new leader resends all unconfirmed events.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_model::id::RoomName;
use flotilla_model::map::{Map, changes};
use flotilla_model::webhook::QueuedEvent;

/// Maximum number of concurrent HTTP requests to one webhook receiver.
const POSTS_MAX: usize = 16;
const BACKOFF_MIN: Duration = Duration::from_millis(250);
/// Maximum retry backoff. It also caps `Retry-After`.
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Number of consecutive failures after which a webhook receiver counts as down. It then gets one
/// request per [`PROBE_INTERVAL`].
const DOWN_AFTER: usize = 16;
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Returns whether a webhook is retried after this HTTP status. Most 4xx statuses are final,
/// because endless retries would block the room's later events. 401, 403 and 404 are retried,
/// because proxies may return them during an outage.
#[must_use]
pub const fn is_temporary(status: u16) -> bool {
    status / 100 != 4 || matches!(status, 401 | 403..=405 | 408 | 425 | 429)
}

/// The delivery schedule of one webhook receiver. Each room is ready, in backoff, or has one
/// request in flight.
#[derive(Default)]
pub struct Delivery {
    events: Map<u64, Arc<QueuedEvent>>,
    rooms: BTreeMap<RoomName, RoomQueue>,
    /// Rooms whose next event can be sent now, ordered by failure count and then by the event's
    /// sequence number.
    ready: BTreeSet<(u32, u64, RoomName)>,
    waiting: BTreeSet<(Instant, RoomName)>,
    posts: usize,
    failures: usize,
    probe_at: Option<Instant>,
}

#[derive(Default)]
struct RoomQueue {
    numbers: BTreeSet<u64>,
    failures: u32,
}

impl Delivery {
    /// Updates the delivery schedule from the webhook receiver's event queue in the replicated
    /// state.
    pub fn handle_queue(&mut self, events: &Map<u64, Arc<QueuedEvent>>) {
        let before = std::mem::replace(&mut self.events, events.clone());
        for (number, old, new) in changes(&before, events) {
            if let Some(new) = new {
                let queue = self.rooms.entry(new.room.clone()).or_insert_with(|| {
                    self.ready.insert((0, *number, new.room.clone()));
                    RoomQueue::default()
                });
                queue.numbers.insert(*number);
            } else if let Some(queue) = old.and_then(|old| self.rooms.get_mut(&old.room)) {
                queue.numbers.remove(number);
            }
        }
    }

    /// Returns the next event to post, with its sequence number.
    pub fn poll(&mut self, now: Instant) -> Option<(u64, Arc<QueuedEvent>)> {
        while self.waiting.first().is_some_and(|(at, _)| *at <= now) {
            let (_, room) = self.waiting.pop_first()?;
            self.make_ready(room);
        }
        self.probe_at.take_if(|at| *at <= now);
        while self.posts < POSTS_MAX && self.probe_at.is_none() {
            let (_, number, room) = self.ready.pop_first()?;
            if let Some(event) = self.events.get(&number) {
                self.posts += 1;
                self.probe_at = (self.failures >= DOWN_AFTER).then(|| now + PROBE_INTERVAL);
                return Some((number, Arc::clone(event)));
            }
            self.make_ready(room);
        }
        None
    }

    /// Records that an event was delivered or abandoned.
    pub fn handle_done(&mut self, room: RoomName, number: u64) {
        (self.posts, self.failures, self.probe_at) = (self.posts - 1, 0, None);
        let queue = self.rooms.entry(room.clone()).or_default();
        queue.numbers.remove(&number);
        queue.failures = 0;
        self.make_ready(room);
    }

    /// Schedules a retry after a failed request. `retry_after` is the response's `Retry-After`
    /// value.
    pub fn handle_failure(&mut self, now: Instant, room: RoomName, retry_after: Duration) {
        (self.posts, self.failures) = (self.posts - 1, self.failures + 1);
        let queue = self.rooms.entry(room.clone()).or_default();
        let pause = BACKOFF_MIN * (1 << queue.failures.min(16));
        queue.failures += 1;
        self.waiting
            .insert((now + pause.max(retry_after).min(BACKOFF_MAX), room));
    }

    /// Returns whether the last HTTP request to the receiver failed.
    #[must_use]
    pub const fn is_failing(&self) -> bool {
        self.failures > 0
    }

    /// Returns when to call [`Self::poll`] again.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        self.waiting
            .first()
            .map(|(at, _)| *at)
            .into_iter()
            .chain(self.probe_at)
            .min()
    }

    fn make_ready(&mut self, room: RoomName) {
        match self
            .rooms
            .get(&room)
            .and_then(|queue| Some((queue.failures, *queue.numbers.first()?)))
        {
            Some((failures, number)) => _ = self.ready.insert((failures, number, room)),
            None => _ = self.rooms.remove(&room),
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::id::UnixMillis;
    use flotilla_model::room::RoomSummary;
    use flotilla_model::webhook::Notice;

    use super::*;

    /// Queues `events` events. Event `n` belongs to room `n % rooms`.
    fn delivery(events: u64, rooms: u64) -> Delivery {
        let event = |number| {
            let room = RoomSummary {
                name: format!("{}", number % rooms).into(),
                sid: "RM_a".into(),
                details: None,
            };
            (
                number,
                QueuedEvent::new(UnixMillis(0), &room, &Notice::RoomStarted),
            )
        };
        let mut delivery = Delivery::default();
        delivery.handle_queue(&(0..events).map(event).collect());
        delivery
    }

    /// Returns the delivered events in order, the number of failed requests, and the elapsed
    /// seconds.
    fn run(mut delivery: Delivery, accepts: impl Fn(u64, u64) -> bool) -> (Vec<u64>, usize, u64) {
        let start = Instant::now();
        let (mut now, mut delivered, mut failed) = (start, Vec::new(), 0);
        loop {
            let posts: Vec<_> = std::iter::from_fn(|| delivery.poll(now)).collect();
            let seconds = (now - start).as_secs();
            assert!(posts.len() <= POSTS_MAX);
            if posts.is_empty() {
                let Some(deadline) = delivery.deadline() else {
                    return (delivered, failed, seconds);
                };
                now = deadline;
            }
            for (number, event) in posts.into_iter().rev() {
                if accepts(number, seconds) {
                    delivered.push(number);
                    delivery.handle_done(event.room.clone(), number);
                } else {
                    failed += 1;
                    delivery.handle_failure(now, event.room.clone(), Duration::ZERO);
                }
            }
        }
    }

    #[test]
    fn webhooks_are_delivered_in_order_after_a_one_hour_receiver_outage() {
        let (mut delivered, failed, seconds) = run(delivery(1000, 100), |_, second| second >= 3600);
        assert!(
            failed <= 3600 + DOWN_AFTER && seconds <= 3630,
            "{failed} {seconds}"
        );
        delivered.sort_by_key(|number| number % 100);
        assert!(
            delivered
                .into_iter()
                .eq((0..1000).map(|at| at % 10 * 100 + at / 10))
        );
    }

    #[test]
    fn failing_webhook_event_delays_only_its_own_room() {
        let (delivered, failed, _) =
            run(delivery(6, 2), |number, second| number != 0 || second >= 60);
        assert_eq!((delivered, failed), (vec![1, 3, 5, 0, 2, 4], 8));
    }
}
