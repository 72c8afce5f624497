//! Schedules probes, and paces their padding.
//!
//! A probe raises the send rate for a few tens of milliseconds. Media sent meanwhile is part of it,
//! and padding fills the rest. If the link delivers the probe's rate, a faster probe follows.
//! Jitter makes short probes fail, so a new subscriber repeats them before its layers rise.

use std::ops::Range;
use std::time::{Duration, Instant};

use super::history::History;

/// Minimum length of a probe. libwebrtc's 15 ms is too short for a client with a busy CPU.
const DURATION: Duration = Duration::from_millis(40);
/// Number of failed probes that a new subscriber repeats at once, at twice the length.
const RETRIES_MAX: u8 = 4;
/// A probe ends after this time, even if a key frame has kept it above its rate.
const DURATION_MAX: Duration = Duration::from_millis(250);
/// Minimum number of packets in a probe.
pub(super) const PACKETS_MIN: u64 = 6;
/// Maximum number of packets in a probe. It bounds the work that one subscriber can cause.
const PACKETS_MAX: u64 = 400;
/// Minimum time between two bursts of padding.
const SLICE: Duration = Duration::from_millis(2);
/// Time after which an unanswered probe has failed.
const TIMEOUT: Duration = Duration::from_millis(1_500);
/// First and longest pause after a failed probe.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The packets of one probe.
pub(super) struct Cluster {
    pub(super) id: i32,
    /// The packets' extended sequence numbers. The end is `u64::MAX` while the probe is sent.
    pub(super) numbers: Range<u64>,
    /// The rate that was known to fit before the probe.
    known: u64,
    duration: Duration,
    bps: u64,
    started_at: Instant,
    /// The history's total size at the start.
    bytes_before: u64,
    /// When more padding is due, until the probe has been sent.
    due: Option<Instant>,
    /// The history's next number when padding was last requested in this slice.
    requested: Option<u64>,
}

impl Cluster {
    pub(super) fn bytes_min(&self) -> u64 {
        (self.bps * self.duration.as_millis() as u64 / 8_000).clamp(1, PACKETS_MAX * 300)
    }
}

pub(super) struct Prober {
    cluster: Option<Cluster>,
    last_id: i32,
    next_at: Instant,
    pause: Duration,
    /// Whether the link delivered the rate of the last probe. `None` before the first.
    has_passed: Option<bool>,
    /// Number of repeated probes in the first series. `None` once that series has ended.
    retries: Option<u8>,
}

impl Prober {
    pub(super) const fn new(now: Instant, is_new: bool) -> Self {
        Self {
            cluster: None,
            last_id: 0,
            next_at: now,
            pause: PAUSE_MIN,
            has_passed: None,
            retries: if is_new { Some(0) } else { None },
        }
    }

    pub(super) const fn cluster(&self) -> Option<&Cluster> {
        self.cluster.as_ref()
    }

    pub(super) fn contains(&self, number: u64) -> bool {
        self.cluster()
            .is_some_and(|cluster| cluster.numbers.contains(&number))
    }

    pub(super) fn has_found_limit(&self) -> bool {
        self.has_passed == Some(false)
    }

    /// Forgets the last result, because the subscriber has all the layers that it wants.
    pub(super) fn forget_limit(&mut self) {
        if self.has_passed.take().is_some() {
            self.retries = None;
        }
        self.pause = PAUSE_MIN;
    }

    /// Returns whether a probe is under way, and the last one has passed or is being repeated.
    pub(super) fn is_rising(&self) -> bool {
        self.cluster.is_some() && (self.has_passed == Some(true) || self.is_retrying())
    }

    fn is_retrying(&self) -> bool {
        self.retries > Some(0)
    }

    /// Returns whether feedback has covered the whole probe.
    pub(super) fn is_answered(&self, history: &History) -> bool {
        self.cluster()
            .is_some_and(|cluster| history.reported() >= cluster.numbers.end)
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.cluster()?.due
    }

    /// Starts a probe above the rate `known`, unless one is under way or has just failed. `wanted`
    /// is the highest useful rate. On a link with a known limit, the rate rises in smaller steps.
    /// Returns whether a probe has started.
    pub(super) fn start_if_due(
        &mut self,
        now: Instant,
        history: &mut History,
        known: u64,
        wanted: u64,
        is_limited: bool,
    ) -> bool {
        if self.cluster.is_some() || now < self.next_at {
            return false;
        }
        history.skip_audio(now);
        self.last_id = self.last_id % i32::MAX + 1;
        let factor = if is_limited { 2 } else { 3 };
        self.cluster = Some(Cluster {
            id: self.last_id,
            numbers: history.next()..u64::MAX,
            bps: (known * factor).min(wanted + wanted / 2).max(1),
            started_at: now,
            known,
            duration: if self.is_retrying() {
                2 * DURATION
            } else {
                DURATION
            },
            bytes_before: history.total().0,
            due: Some(now),
            requested: None,
        });
        true
    }

    /// Ends a probe that has been answered or has timed out. `estimate` is the controller's rate
    /// after it. Returns whether the probe was answered.
    pub(super) fn conclude(&mut self, now: Instant, history: &History, estimate: u64) -> bool {
        let is_answered = self.is_answered(history);
        let is_over = |cluster: &mut Cluster| is_answered || now >= cluster.started_at + TIMEOUT;
        let Some(cluster) = self.cluster.take_if(is_over) else {
            return false;
        };
        let has_passed = is_answered && estimate >= cluster.bps * 4 / 5;
        self.has_passed = Some(has_passed);
        if !has_passed {
            // The second failure without a clear gain shows the link's limit.
            let may_rise = !self.is_retrying() || estimate > cluster.known + cluster.known / 8;
            self.retries = match self.retries {
                Some(count) if is_answered && may_rise && count < RETRIES_MAX => Some(count + 1),
                _ => None,
            };
        }
        (self.next_at, self.pause) = if has_passed || self.is_retrying() {
            (now, PAUSE_MIN)
        } else {
            (now + self.pause, (self.pause * 2).min(PAUSE_MAX))
        };
        is_answered
    }

    /// Abandons the current probe after an overload.
    pub(super) fn cancel(&mut self, now: Instant) {
        self.cluster = None;
        self.retries = None;
        self.has_passed = Some(false);
        self.next_at = now + PAUSE_MAX / 2;
        self.pause = PAUSE_MAX;
    }

    /// Returns whether the probe is behind its rate. The caller then sends one padding packet, and
    /// asks again.
    pub(super) fn needs_padding(&mut self, now: Instant, history: &History) -> bool {
        let Some(cluster) = &mut self.cluster else {
            return false;
        };
        if cluster.due.is_none_or(|due| now < due) {
            return false;
        }
        let bytes = history.total().0 - cluster.bytes_before;
        let packets = history.next() - cluster.numbers.start;
        let ahead_until =
            cluster.started_at + Duration::from_micros(bytes * 8_000_000 / cluster.bps);
        let requested = cluster.requested.take();
        // A suspended connection sends nothing.
        let is_stuck = requested == Some(history.next());
        let is_too_long =
            is_stuck || packets >= PACKETS_MAX || now >= cluster.started_at + DURATION_MAX;
        if !is_too_long && ahead_until <= now {
            cluster.requested = Some(history.next());
            return true;
        }
        // End with padding, because the last packet's send time determines the rate.
        let is_complete = requested.is_some()
            && packets >= PACKETS_MIN
            && now >= cluster.started_at + cluster.duration;
        if is_complete || is_too_long {
            cluster.numbers.end = history.next();
            cluster.due = None;
        } else {
            cluster.due = Some(ahead_until.clamp(now + SLICE, now + DURATION));
        }
        false
    }
}
