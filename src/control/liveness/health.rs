//! Detects faults of a running node: a stalled disk, a stalled log, or sessions that fail to
//! connect.
//!
//! `node/control/health.rs` feeds samples to [`Checkup`] and reports the result in ping replies. If
//! a fault persists, the leader moves this node's participants to other nodes.

use std::time::{Duration, Instant};

/// The node is unhealthy if a disk write takes longer. Normal writes take milliseconds, or tenths
/// of a second on a busy disk.
const WRITE_MAX: Duration = Duration::from_secs(2);
/// The node is unhealthy if a committed entry stays unapplied this long.
const APPLY_MAX: Duration = Duration::from_secs(2);
/// Minimum number of joins for evaluating their failure rate. A few clients may fail because of
/// their own firewalls.
pub const JOINS_MIN: usize = 10;

use super::table::Ailment;

/// One sample of this node's health indicators.
#[derive(Clone, Copy, Debug)]
pub struct Vitals {
    /// Elapsed time of the disk write in progress.
    pub writing: Option<Duration>,
    /// Last entry known to be committed.
    pub committed: Option<u64>,
    /// Last entry applied.
    pub applied: Option<u64>,
    /// The number of recent joins, and how many of them never connected.
    pub joins: (usize, usize),
}

/// Evaluates health samples over time.
#[derive(Default)]
pub struct Checkup {
    /// The applied index and when it stopped advancing, while it lags the commit index.
    stuck: Option<(Option<u64>, Instant)>,
}

impl Checkup {
    /// Returns the node's current health fault.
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
    fn stalled_write_is_a_disk_fault() {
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
    fn stalled_apply_is_a_log_fault() {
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
        // The applied index lags but advances.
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
