//! Detects that a node's sessions propose changes faster than its region commits them.
//!
//! The cause may be this node's CPU, the leader's, or a disk. As in CoDel (RFC 8289), only a
//! standing queue counts, so a burst of joins or an election refuses nobody.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Number of late proposals that make a queue. A slow disk alone causes fewer.
const LATE_MIN: usize = 16;
/// How long a queue must recur before it is an overload. An equally long time without one ends that.
const INTERVAL: Duration = Duration::from_secs(2);

/// The proposals of a node's sessions that await their commit.
#[derive(Debug, Default)]
pub struct Backlog {
    /// Start times by ticket.
    pending: BTreeMap<u64, Instant>,
    tickets: u64,
    /// When the recurring queue was first and last seen.
    seen: Option<(Instant, Instant)>,
}

impl Backlog {
    /// Records a proposal, and returns its ticket for [`Self::end`].
    pub fn begin(&mut self, now: Instant) -> u64 {
        self.tickets += 1;
        self.pending.insert(self.tickets, now);
        self.tickets
    }

    /// Records that a proposal has its outcome, or was cancelled.
    pub fn end(&mut self, ticket: u64) {
        self.pending.remove(&ticket);
    }

    /// Returns whether the node should refuse a new call. Call it for each join. A proposal is late after
    /// `latency`; zero turns the check off.
    pub fn is_overloaded(&mut self, now: Instant, latency: Duration) -> bool {
        let youngest = self.pending.values().nth(LATE_MIN - 1);
        if latency.is_zero()
            || youngest.is_none_or(|begun| now.saturating_duration_since(*begun) < latency)
        {
            return false;
        }
        let recent = self.seen.filter(|(_, last)| now < *last + INTERVAL);
        let first = recent.map_or(now, |(first, _)| first);
        self.seen = Some((first, now));
        now >= first + INTERVAL
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recurring_queue_of_late_proposals_is_an_overload() {
        let ms = Duration::from_millis;
        let start = Instant::now();
        let mut backlog = Backlog::default();
        for (at, count, age, expected, why) in [
            (1_000, 500, 900, false, "a burst or an election"),
            (2_500, 16, 100, false, "the queue is still new"),
            (3_000, 16, 100, true, "it has stood for two seconds"),
            (3_100, 15, 900, false, "few are late"),
            (3_200, 500, 99, false, "none is late"),
            (3_300, 16, 100, true, "the queue is back"),
            (5_300, 16, 100, false, "another burst"),
        ] {
            let tickets: Vec<_> = (0..count)
                .map(|_| backlog.begin(start + ms(at - age)))
                .collect();
            assert!(!backlog.is_overloaded(start + ms(at), Duration::ZERO));
            assert_eq!(
                backlog.is_overloaded(start + ms(at), ms(100)),
                expected,
                "{why}"
            );
            tickets.into_iter().for_each(|ticket| backlog.end(ticket));
        }
    }
}
