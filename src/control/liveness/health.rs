//! What is wrong with this node although it runs: its disk, its log, its sessions.
//!
//! [`Checkup`] judges, `node/control/health.rs` collects the facts and lets the pulses carry the result to the other
//! nodes, whose leader hands this node's people over if it lasts. Sessions are judged by outcome:
//! participants that joined here and became active, or never did.

use std::time::{Duration, Instant};

/// A write to the disk that takes longer does not end. Ordinary ones take milliseconds, on a busy
/// disk tenths of a second.
const WRITE_MAX: Duration = Duration::from_secs(2);
/// Committed entries that are not applied for longer do not get applied.
const APPLY_MAX: Duration = Duration::from_secs(2);
/// Fewer say nothing: a few clients may be behind a wall of their own.
pub const JOINS_MIN: usize = 10;

use super::table::Ailment;

/// Facts about this node.
#[derive(Clone, Copy, Debug)]
pub struct Vitals {
    /// How long the write under way has taken.
    pub writing: Option<Duration>,
    /// Last entry known to be committed.
    pub committed: Option<u64>,
    /// Last entry applied.
    pub applied: Option<u64>,
    /// Joins lately, and how many of them never connected.
    pub joins: (usize, usize),
}

/// Judges vitals over time.
#[derive(Default)]
pub struct Checkup {
    /// What was applied last, and since when nothing more is although there is more.
    stuck: Option<(Option<u64>, Instant)>,
}

impl Checkup {
    /// What is wrong now.
    pub fn judge(&mut self, now: Instant, vitals: Vitals) -> Ailment {
        let is_behind = vitals.committed > vitals.applied;
        self.stuck = match self.stuck {
            _ if !is_behind => None,
            Some((applied, since)) if applied == vitals.applied => Some((applied, since)),
            _ => Some((vitals.applied, now)),
        };
        let (joins, failed) = vitals.joins;
        if vitals.writing.is_some_and(|writing| writing > WRITE_MAX) {
            Ailment::Disk
        } else if self
            .stuck
            .is_some_and(|(_, since)| now.saturating_duration_since(since) > APPLY_MAX)
        {
            Ailment::Log
        } else if joins >= JOINS_MIN && failed > joins / 2 {
            Ailment::Sessions
        } else {
            Ailment::None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WELL: Vitals = Vitals {
        writing: None,
        committed: Some(7),
        applied: Some(7),
        joins: (0, 0),
    };

    #[test]
    fn a_write_that_does_not_end_is_the_disk() {
        let mut checkup = Checkup::default();
        let now = Instant::now();
        assert_eq!(checkup.judge(now, WELL), Ailment::None);
        let writing = |time| Vitals {
            writing: Some(time),
            ..WELL
        };
        assert_eq!(checkup.judge(now, writing(WRITE_MAX)), Ailment::None);
        assert_eq!(checkup.judge(now, writing(WRITE_MAX * 2)), Ailment::Disk);
    }

    #[test]
    fn entries_that_are_not_applied_are_the_log() {
        let mut checkup = Checkup::default();
        let start = Instant::now();
        let mut judge = |after: u64, committed, applied| {
            let vitals = Vitals {
                committed: Some(committed),
                applied: Some(applied),
                ..WELL
            };
            checkup.judge(start + Duration::from_millis(after), vitals)
        };
        // Behind, but moving.
        for step in 0..20 {
            assert_eq!(judge(step * 1000, 100 + step, 10 + step), Ailment::None);
        }
        assert_eq!(judge(20_000, 130, 40), Ailment::None);
        assert_eq!(judge(22_000, 130, 40), Ailment::None);
        assert_eq!(judge(22_001, 130, 40), Ailment::Log);
        assert_eq!(judge(22_002, 130, 41), Ailment::None);
        assert_eq!(judge(40_000, 130, 130), Ailment::None);
    }
}
