//! Limits the rate of new calls while a node's proposals queue.
//!
//! The cause may be this node's CPU, the leader's, or a disk. As in TCP Vegas, the signal is the
//! latency above the recent minimum, so a slow disk or a distant leader alone limits nothing.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::{FULL, scale};

/// Time between two adjustments of the rate.
const INTERVAL: Duration = Duration::from_millis(500);
/// Late intervals in a row that begin a limit. An election or a short burst causes fewer.
const LATE_INTERVALS: u32 = 3;
/// Time without a late interval or an exhausted limit, after which the limit ends.
const LIMIT_LIFETIME: Duration = Duration::from_secs(5);
/// Time after which a higher minimum latency replaces a lower one.
const MINIMUM_LIFETIME: Duration = Duration::from_secs(30);
/// Lowest limit, in calls per second.
const RATE_MIN: f64 = 2.0;
/// Factors on the limit after a late interval, and after one with less than half or all of the allowed delay.
const DECREASE: f64 = 0.8;
const FAST_INCREASE: f64 = 1.1;
const INCREASE: f64 = 1.02;

/// The proposals of a node's sessions, and the rate of calls that their latency allows.
#[derive(Debug)]
pub struct Backlog {
    delay_max: Duration,
    /// Start times by ticket.
    pending: BTreeMap<u64, Instant>,
    tickets: u64,
    interval_start: Instant,
    /// The latencies of the proposals that have ended in this interval.
    latencies: Vec<Duration>,
    /// Calls that have begun in this interval.
    calls: u32,
    /// The lowest recent latency, and when it was seen.
    minimum: Option<(Duration, Instant)>,
    /// The queueing delay of the last interval.
    delay: Duration,
    late_intervals: u32,
    limit: Option<Limit>,
}

#[derive(Clone, Copy, Debug)]
struct Limit {
    per_second: f64,
    /// When the next call may begin.
    next_at: Instant,
    expires: Instant,
}

impl Backlog {
    /// Creates a backlog that keeps the mean queueing delay near `delay_max`. Zero turns it off.
    #[must_use]
    pub fn new(now: Instant, delay_max: Duration) -> Self {
        Self {
            delay_max,
            pending: BTreeMap::new(),
            tickets: 0,
            interval_start: now,
            latencies: Vec::new(),
            calls: 0,
            minimum: None,
            delay: Duration::ZERO,
            late_intervals: 0,
            limit: None,
        }
    }

    /// Records a proposal, and returns its ticket for [`Self::end`].
    pub fn begin(&mut self, now: Instant) -> u64 {
        self.adjust(now);
        self.tickets += 1;
        self.pending.insert(self.tickets, now);
        self.tickets
    }

    /// Records that a proposal has its outcome.
    pub fn end(&mut self, now: Instant, ticket: u64) {
        self.latencies.extend(
            self.pending
                .remove(&ticket)
                .map(|begun| now.saturating_duration_since(begun)),
        );
    }

    /// Forgets a proposal that has failed or was cancelled.
    pub fn cancel(&mut self, ticket: u64) {
        self.pending.remove(&ticket);
    }

    /// Records that the first participant of a room has begun to join.
    pub fn count_call(&mut self, now: Instant) {
        self.calls += 1;
        if let Some(limit) = &mut self.limit {
            let earliest = now.checked_sub(INTERVAL).unwrap_or(now);
            limit.next_at = limit.next_at.clamp(earliest, now)
                + Duration::from_secs(1).div_f64(limit.per_second);
            if limit.next_at > now {
                limit.expires = now + LIMIT_LIFETIME;
            }
        }
    }

    /// Returns whether the node should refuse a new call now.
    pub fn is_overloaded(&mut self, now: Instant) -> bool {
        self.adjust(now);
        self.limit.is_some_and(|limit| now < limit.next_at)
    }

    /// Returns the pressure: [`FULL`] while [`Self::is_overloaded`] holds, and otherwise less, by the delay.
    pub fn percent(&mut self, now: Instant) -> u32 {
        if self.is_overloaded(now) {
            return FULL;
        }
        // A delay alone must not steer rooms away, because all nodes share the leader that may cause it.
        match [self.delay, self.delay_max].map(|time| time.as_millis() as u64) {
            [_, 0] => 0,
            [delay, limit] => scale(delay, &[(0, 0), (limit, FULL / 2)]),
        }
    }

    fn adjust(&mut self, now: Instant) {
        let elapsed = now.saturating_duration_since(self.interval_start);
        if elapsed < INTERVAL {
            return;
        }
        self.interval_start = now;
        let admitted = f64::from(std::mem::take(&mut self.calls)) / elapsed.as_secs_f64();
        let delay = self.take_delay(now);
        self.delay = delay;
        // After a pause without proposals, the latencies are out of date.
        let is_late = !self.delay_max.is_zero()
            && delay > self.delay_max
            && (elapsed < 2 * INTERVAL || !self.pending.is_empty());
        self.late_intervals = if is_late {
            self.late_intervals.saturating_add(1)
        } else {
            0
        };
        self.limit.take_if(|limit| limit.expires <= now);
        if self.late_intervals >= LATE_INTERVALS {
            self.limit.get_or_insert(Limit {
                per_second: admitted,
                next_at: now,
                expires: now,
            });
        }
        let Some(limit) = &mut self.limit else {
            return;
        };
        if is_late {
            // A long queue halves the rate, so that it drains soon.
            let factor = self.delay_max.div_duration_f64(delay).clamp(0.5, DECREASE);
            limit.per_second = RATE_MIN.max(limit.per_second * factor);
            limit.expires = now + LIMIT_LIFETIME;
        } else {
            limit.per_second *= if delay < self.delay_max / 2 {
                FAST_INCREASE
            } else {
                INCREASE
            };
        }
    }

    /// Returns the interval's mean latency above the minimum. A pending proposal counts with its age.
    fn take_delay(&mut self, now: Instant) -> Duration {
        if let Some(lowest) = self.latencies.iter().copied().min()
            && self
                .minimum
                .is_none_or(|(known, at)| lowest <= known || at + MINIMUM_LIFETIME <= now)
        {
            self.minimum = Some((lowest, now));
        }
        let count = (self.latencies.len() + self.pending.len()).max(1) as u32;
        let ages = self
            .pending
            .values()
            .map(|begun| now.saturating_duration_since(*begun));
        let mean = self.latencies.drain(..).chain(ages).sum::<Duration>() / count;
        mean.saturating_sub(self.minimum.map_or(Duration::ZERO, |(lowest, _)| lowest))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// Offers 100 calls a second for a minute to a queue that takes `service_ms` for each, and commits
    /// `base_ms` later. Returns the admitted calls and their longest latency in ms, for each ten seconds.
    fn simulate(
        delay_max_ms: u64,
        base_ms: u64,
        service_ms: impl Fn(u64) -> u64,
    ) -> [(u32, u64); 6] {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut backlog = Backlog::new(start, Duration::from_millis(delay_max_ms));
        let mut queue = VecDeque::new();
        let mut free_at = 0;
        let mut results = [(0, 0); 6];
        for now in (0..60_000).step_by(10) {
            while let Some(&(done, ticket)) = queue.front()
                && done <= now
            {
                backlog.end(at(done), ticket);
                queue.pop_front();
            }
            if !backlog.is_overloaded(at(now)) {
                backlog.count_call(at(now));
                free_at = now.max(free_at) + service_ms(now);
                queue.push_back((free_at + base_ms, backlog.begin(at(now))));
                let (calls, longest) = &mut results[now as usize / 10_000];
                *calls += 1;
                *longest = (free_at + base_ms - now).max(*longest);
            }
        }
        results
    }

    #[test]
    fn overloaded_node_admits_about_its_capacity_with_a_short_queue() {
        let (calls, longest) = simulate(40, 2, |_| 25)[5];
        assert!(
            (280..=410).contains(&calls) && longest < 400,
            "{calls} calls, {longest} ms"
        );
    }

    #[test]
    fn limit_ends_after_the_overload() {
        let results = simulate(40, 2, |now| if now < 10_000 { 25 } else { 1 });
        assert!(results[0].0 < 500 && results[4].0 == 1000, "{results:?}");
    }

    #[test]
    fn distant_leader_an_election_or_a_limit_of_zero_refuses_nothing() {
        for results in [
            simulate(40, 200, |_| 1),
            simulate(40, 2, |now| if now == 20_200 { 600 } else { 1 }),
            simulate(0, 2, |_| 25),
        ] {
            assert_eq!(results.map(|(calls, _)| calls), [1000; 6]);
        }
    }
}
