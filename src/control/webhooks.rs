//! Schedules webhook delivery to one receiver: ordered per room, concurrent across rooms.
//!
//! One failure does not tell a refused event from an outage. When an event has failed for as long
//! as LiveKit retries it, the room's next event is posted as a *probe*. In an outage the probe
//! fails too, and the queue keeps its order. If it succeeds, the room continues.
//!
//! `node::api::webhooks` supplies the replicated queue and the outcomes. The schedule exists only
//! in the leader's memory. A new leader resends all unconfirmed events.
//!
//! The leader starts with 16 concurrent requests, and each success adds one, up to 512. A failure
//! halves that number, and each response that is much slower than the fastest lowers it. Requests
//! that are older than 250 ms count only against the maximum of 512. After 16 failures in a row,
//! rooms that have reached the longest pause are retried one per second.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_model::id::RoomName;
use flotilla_model::map::{Map, changes};
use flotilla_model::webhook::QueuedEvent;

#[cfg(test)]
mod tests;

/// Initial limit on the open requests younger than [`BURST_WINDOW`]. A backlog then does not flood
/// the receiver, and slow responses hardly delay other rooms. The limit grows while the receiver keeps up.
const BURST_MIN: usize = 16;
const BURST_WINDOW: Duration = Duration::from_millis(250);
/// A slower response lowers that limit, even if the receiver has never been faster.
const RESPONSE_SLOW: Duration = Duration::from_secs(2);
/// How long an open request blocks its room. LiveKit drops events that have waited longer.
const RESPONSE_WAIT: Duration = Duration::from_secs(30);
/// How long LiveKit retries an event: after 1, 2, 4 and 8 s.
const RETRY_PERIOD: Duration = Duration::from_secs(15);
const BACKOFF_MIN: Duration = Duration::from_secs(1);
/// Maximum retry backoff. It also caps `Retry-After`.
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// An event is refused once this many retries have failed while the receiver accepted others.
const REFUSALS_MAX: u32 = 4;
/// Number of consecutive failures after which a receiver counts as down. Of the queues at
/// [`BACKOFF_MAX`], only one is then retried per [`BACKOFF_MIN`].
const DOWN_AFTER: usize = 16;

/// The result of posting an event.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The receiver accepted the event.
    Delivered,
    /// The event is not retried unless an operator resends it.
    Refused,
    /// The request was not sent, so the event cannot be the cause.
    Unreachable,
    /// Either the event or an outage caused the failure.
    Failed {
        /// How long the event may block the later events of its room.
        blocks_for: Duration,
        /// Minimum delay before the next retry.
        retry_after: Duration,
    },
}

impl Outcome {
    /// The outcome of a request that was sent and got no valid response.
    pub const NO_RESPONSE: Self = Self::of_status(500, Duration::ZERO);

    /// Classifies a response by its HTTP status. `retry_after` is its `Retry-After` value.
    #[must_use]
    pub const fn of_status(status: u16, retry_after: Duration) -> Self {
        let blocks_for = match status {
            // With 303, the receiver says that it has processed the POST (RFC 9110 §15.4.4).
            200..=299 | 303 => return Self::Delivered,
            429 | 500 | 502.. => RETRY_PERIOD,
            // LiveKit does not retry these, but proxies return them during an outage.
            300..=399 | 401 | 403..=405 | 407 | 408 | 425 | 501 => BACKOFF_MIN,
            _ => return Self::Refused,
        };
        Self::Failed {
            blocks_for,
            retry_after,
        }
    }
}

/// The delivery schedule of one webhook receiver.
#[derive(Default)]
pub struct Delivery {
    events: Map<u64, Arc<QueuedEvent>>,
    pending: BTreeMap<u64, Pending>,
    queues: BTreeMap<QueueId, Queue>,
    schedule: BTreeSet<(Due, QueueId)>,
    /// Open requests, by the event's sequence number.
    posts: BTreeMap<u64, Post>,
    posts_max: usize,
    /// The present limit in place of [`BURST_MIN`].
    burst_max: usize,
    /// The shortest time of a successful request.
    fastest: Duration,
    successes: Successes,
    consecutive_failures: usize,
    throttled_until: Option<Instant>,
    deadline: Option<Instant>,
}

/// Identifies a room's queue, or with a sequence number the queue of one skipped event.
type QueueId = (RoomName, Option<u64>);

/// Events that are posted in order. A *round* is an attempt of the first one, with its probes.
#[derive(Default)]
struct Queue {
    numbers: BTreeSet<u64>,
    due: Option<Due>,
    /// The event whose response the queue waits for.
    awaited: Option<u64>,
    /// The event after which the round continues. `None` starts a new round.
    cursor: Option<u64>,
    last_delivered: Option<u64>,
    failing_since: Option<Instant>,
    /// The newest event that has failed and may no longer block the queue.
    last_overdue: Option<u64>,
    /// Rounds since an event left the queue.
    rounds: u32,
    /// Number of overdue events that this round may still use as probes.
    repeats: u32,
    /// Earliest start of a round for a new event.
    not_before: Option<Instant>,
}

/// When a queue posts next, in order of priority.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Due {
    /// At once. An outage that ends between a failure and its probe reorders the two events.
    Probe,
    At(Instant),
    /// At this time, or later while the receiver is down.
    Throttled(Instant),
}

struct Pending {
    queue: QueueId,
    queued_at: Instant,
    failures: u32,
    /// Failures while the receiver accepted other events.
    refusals: u32,
    /// The receiver's counters at the event's last failure.
    successes: Option<Successes>,
}

/// Counts a receiver's 2xx responses.
#[derive(Clone, Copy, Default)]
struct Successes {
    all: u64,
    retries: u64,
}

struct Post {
    queue: QueueId,
    sent_at: Instant,
    is_awaited: bool,
}

impl Delivery {
    /// Creates a schedule that keeps at most `posts_max` requests open.
    #[must_use]
    pub fn new(posts_max: usize) -> Self {
        Self {
            posts_max,
            burst_max: BURST_MIN,
            fastest: RESPONSE_SLOW,
            ..Self::default()
        }
    }

    /// Updates the schedule from the receiver's queue in the replicated state.
    pub fn handle_queue(&mut self, now: Instant, events: &Map<u64, Arc<QueuedEvent>>) {
        let before = std::mem::replace(&mut self.events, events.clone());
        for (&number, _, new) in changes(&before, events) {
            let Some(new) = new else {
                self.remove(number);
                continue;
            };
            let id = (new.room.clone(), None);
            let queue = self.queues.entry(id.clone()).or_default();
            let is_next =
                queue.due.is_none() || queue.numbers.last().copied() <= queue.last_overdue;
            queue.numbers.insert(number);
            if is_next {
                let due = Due::At(queue.not_before.unwrap_or(now).max(now));
                self.wake(&id, due);
            }
            let pending = Pending {
                queue: id,
                queued_at: now,
                failures: 0,
                refusals: 0,
                successes: None,
            };
            self.pending.insert(number, pending);
        }
    }

    /// Returns the next event to post, with its sequence number.
    pub fn poll(&mut self, now: Instant) -> Option<(u64, Arc<QueuedEvent>)> {
        self.skip_slow_posts(now);
        loop {
            let next = self.next_queue(now);
            let awaited = self.posts.values().filter(|post| post.is_awaited);
            let timeouts = awaited.map(|post| post.sent_at + RESPONSE_WAIT);
            self.deadline = timeouts.chain(next.as_ref().map(|(at, _)| *at)).min();
            let (_, entry) = next.filter(|(at, _)| *at <= now)?;
            let (due, id) = self.schedule.take(&entry)?;
            if matches!(due, Due::Throttled(_)) && self.consecutive_failures >= DOWN_AFTER {
                self.throttled_until = Some(now + BACKOFF_MIN);
            }
            let queue = self.queues.get_mut(&id)?;
            if let Some(number) = queue.start_post(&self.posts) {
                let post = Post {
                    queue: id,
                    sent_at: now,
                    is_awaited: true,
                };
                self.posts.insert(number, post);
                return Some((number, Arc::clone(self.events.get(&number)?)));
            }
            if queue.numbers.is_empty() {
                self.queues.remove(&id);
            }
        }
    }

    /// Records the outcome of a post. Returns that outcome, or [`Outcome::Refused`] if this failure
    /// ends the event's retries.
    pub fn handle_outcome(&mut self, now: Instant, number: u64, mut outcome: Outcome) -> Outcome {
        let Some(Post {
            queue: id, sent_at, ..
        }) = self.posts.remove(&number)
        else {
            return outcome;
        };
        self.adapt_burst(outcome, now.saturating_duration_since(sent_at));
        let queue = self.queues.entry(id.clone()).or_default();
        queue.awaited.take_if(|awaited| *awaited == number);
        self.consecutive_failures += 1;
        let mut due = Due::At(now);
        match (outcome, self.pending.get_mut(&number)) {
            (Outcome::Delivered, event) => {
                self.consecutive_failures = 0;
                self.throttled_until = None;
                queue.last_delivered = queue.last_delivered.max(Some(number));
                self.successes.all += 1;
                if event.is_some_and(|event| event.successes.is_some()) {
                    self.successes.retries += 1;
                    queue.failing_since = None;
                }
            }
            (Outcome::Refused, _) | (_, None) => {}
            (Outcome::Unreachable, Some(event)) => {
                event.refusals = 0;
                event.successes = Some(self.successes);
                queue.failing_since = None;
                queue.last_overdue = None;
                due = queue.next_round(now, Duration::ZERO);
            }
            (
                Outcome::Failed {
                    blocks_for,
                    retry_after,
                },
                Some(event),
            ) => {
                let is_skipped = id.1.is_some() || queue.last_delivered > Some(number);
                event.handle_failure(self.successes, is_skipped);
                let not_before = now + retry_after.clamp(BACKOFF_MIN, BACKOFF_MAX);
                queue.not_before = Some(not_before);
                let since = *queue.failing_since.get_or_insert(now);
                let overdue_at = since.max(event.queued_at) + blocks_for;
                if event.refusals >= REFUSALS_MAX && (is_skipped || now >= overdue_at) {
                    outcome = Outcome::Refused;
                } else if is_skipped && id.1.is_none() {
                    self.retry_separately(number, not_before);
                } else if now < overdue_at && !is_skipped {
                    let at = (now + backoff(event.failures)).min(overdue_at);
                    due = Due::At(at.max(not_before));
                } else if queue.select_probe(number) {
                    due = Due::Probe;
                } else {
                    due = queue.next_round(now, retry_after);
                }
            }
        }
        if matches!(outcome, Outcome::Delivered | Outcome::Refused) {
            self.remove(number);
        }
        self.wake(&id, due);
        outcome
    }

    /// Returns whether the last HTTP request to the receiver failed.
    #[must_use]
    pub const fn is_failing(&self) -> bool {
        self.consecutive_failures > 0
    }

    /// Returns when to call [`Self::poll`] again, after it has returned `None`.
    #[must_use]
    pub const fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Adds one request per success, as TCP's slow start does. A failure halves the limit, and a response
    /// that has waited in the receiver's queue takes one away.
    fn adapt_burst(&mut self, outcome: Outcome, took: Duration) {
        let limit = match outcome {
            Outcome::Refused => return,
            Outcome::Unreachable | Outcome::Failed { .. } => self.burst_max / 2,
            Outcome::Delivered => {
                self.fastest = self.fastest.min(took);
                let has_queue = took > (self.fastest * 2 + BURST_WINDOW).min(RESPONSE_SLOW);
                let is_in_use = self.posts.len() >= self.burst_max / 2;
                if has_queue {
                    self.burst_max - 1
                } else {
                    self.burst_max + usize::from(is_in_use)
                }
            }
        };
        self.burst_max = limit.min(self.posts_max).max(BURST_MIN);
    }

    /// Continues each queue that has waited for [`RESPONSE_WAIT`]. The request stays open.
    fn skip_slow_posts(&mut self, now: Instant) {
        let is_slow = |post: &Post| post.is_awaited && post.sent_at + RESPONSE_WAIT <= now;
        while let Some((number, post)) = self.posts.iter_mut().find(|(_, post)| is_slow(post)) {
            post.is_awaited = false;
            let id = post.queue.clone();
            let queue = self.queues.entry(id.clone()).or_default();
            queue.awaited = None;
            queue.cursor = Some(*number);
            self.wake(&id, Due::Probe);
        }
    }

    /// Returns the next entry of the schedule, and the time when the limits permit its post.
    fn next_queue(&self, now: Instant) -> Option<(Instant, (Due, QueueId))> {
        if self.posts.len() >= self.posts_max {
            return None;
        }
        let ends = self.posts.values().map(|post| post.sent_at + BURST_WINDOW);
        let burst = ends.filter(|end| *end > now);
        let is_full = burst.clone().count() >= self.burst_max;
        let earliest = if is_full {
            burst.min().unwrap_or(now)
        } else {
            now
        };
        // No queue waits longer than `BACKOFF_MAX`, so only throttled entries follow this one.
        let bound = (Due::At(now + BACKOFF_MAX * 2), (RoomName::default(), None));
        let firsts = [self.schedule.first(), self.schedule.range(bound..).next()];
        let timed = firsts.into_iter().flatten().map(|entry| {
            let at = match entry.0 {
                Due::Probe => now,
                Due::At(at) => at,
                Due::Throttled(at) => self.throttled_until.unwrap_or(at).max(at),
            };
            (at.max(earliest), entry.clone())
        });
        timed.min()
    }

    /// Schedules a queue, unless it waits for a response or is due earlier.
    fn wake(&mut self, id: &QueueId, due: Due) {
        let queue = self.queues.entry(id.clone()).or_default();
        if queue.awaited.is_none() && queue.due.is_none_or(|old| due < old) {
            if let Some(old) = queue.due.replace(due) {
                self.schedule.remove(&(old, id.clone()));
            }
            self.schedule.insert((due, id.clone()));
        }
    }

    /// Moves a skipped event to a queue of its own, so that its retries do not delay its room.
    fn retry_separately(&mut self, number: u64, at: Instant) {
        if let Some(mut event) = self.remove(number) {
            event.queue.1 = Some(number);
            let queue = self.queues.entry(event.queue.clone()).or_default();
            queue.numbers = [number].into();
            queue.rounds = 1;
            self.wake(&event.queue, Due::At(at));
            self.pending.insert(number, event);
        }
    }

    fn remove(&mut self, number: u64) -> Option<Pending> {
        let event = self.pending.remove(&number)?;
        let queue = self.queues.get_mut(&event.queue)?;
        queue.numbers.remove(&number);
        queue.rounds = 0;
        queue.cursor = None;
        queue.last_overdue = None;
        Some(event)
    }
}

impl Queue {
    /// Selects the next event that has no open request, and waits for its response.
    fn start_post(&mut self, posts: &BTreeMap<u64, Post>) -> Option<u64> {
        if self.cursor.is_none() {
            self.rounds += 1;
            // The sequence 1, 2, 1, 4, 1, 2, 1, 8 keeps most rounds of an outage short. It still
            // passes any number of refused events afterwards.
            self.repeats = 1 << self.rounds.trailing_zeros();
        }
        let from = self.cursor.take().map_or(0, |cursor| cursor + 1);
        let mut numbers = self.numbers.range(from..).chain(&self.numbers).copied();
        self.awaited = numbers.find(|number| !posts.contains_key(number));
        self.due = None;
        self.awaited
    }

    /// Moves the cursor past an overdue event. Returns whether a probe follows in this round.
    fn select_probe(&mut self, overdue: u64) -> bool {
        self.last_overdue = self.last_overdue.max(Some(overdue));
        let cursor = if self.repeats > 0 {
            self.repeats -= 1;
            Some(overdue)
        } else {
            self.last_overdue
        };
        self.cursor = cursor.filter(|cursor| self.numbers.last() > Some(cursor));
        self.cursor.is_some()
    }

    fn next_round(&self, now: Instant, retry_after: Duration) -> Due {
        match backoff(self.rounds) {
            BACKOFF_MAX => Due::Throttled(now + BACKOFF_MAX),
            pause => Due::At(now + retry_after.clamp(pause, BACKOFF_MAX)),
        }
    }
}

impl Pending {
    /// Counts a failure. `is_skipped` means that a later event of the room has been delivered.
    fn handle_failure(&mut self, successes: Successes, is_skipped: bool) {
        let before = self.successes.replace(successes).unwrap_or(successes);
        self.failures += 1;
        if successes.retries > before.retries {
            // Another event's failure was temporary, so this one may be too.
            self.refusals = 0;
        } else if is_skipped || successes.all > before.all {
            self.refusals += 1;
        }
    }
}

fn backoff(failures: u32) -> Duration {
    (BACKOFF_MIN * (1 << (failures.clamp(1, 16) - 1))).min(BACKOFF_MAX)
}
