//! Detects faults of a running node: a stalled or failed disk, or a stalled log.
//!
//! `node/control/pressure.rs` feeds samples to [`HealthCheck`] and reports the result in ping replies. If
//! a fault persists, the leader moves this node's participants to other nodes.

use std::time::{Duration, Instant};

/// Maximum duration of a disk write before the node counts as unhealthy. Normal writes take
/// milliseconds, or tenths of a second on a busy disk.
const WRITE_MAX: Duration = Duration::from_secs(2);
/// Maximum time that a committed log entry may stay unapplied before the node counts as unhealthy.
const APPLY_MAX: Duration = Duration::from_secs(2);

use super::table::HealthFault;

/// One sample of this node's health indicators.
#[derive(Clone, Copy, Debug)]
pub struct HealthSample {
    /// Elapsed time of the disk write in progress, with its repeats after an error.
    pub writing: Option<Duration>,
    /// Index of the last log entry known to be committed.
    pub committed: Option<u64>,
    /// Index of the last applied log entry.
    pub applied: Option<u64>,
}

/// Decides from periodic health samples whether this node is healthy.
#[derive(Default)]
pub struct HealthCheck {
    /// The applied index, and the time of its last change. `None` unless the applied index lags the
    /// commit index.
    stuck: Option<(Option<u64>, Instant)>,
}

impl HealthCheck {
    /// Returns the node's current health fault.
    pub fn evaluate(&mut self, now: Instant, sample: HealthSample) -> HealthFault {
        let is_behind = sample.committed > sample.applied;
        self.stuck = match self.stuck {
            _ if !is_behind => None,
            Some((applied, since)) if applied == sample.applied => Some((applied, since)),
            _ => Some((sample.applied, now)),
        };
        if sample.writing.is_some_and(|writing| writing > WRITE_MAX) {
            HealthFault::Disk
        } else if self
            .stuck
            .is_some_and(|(_, since)| now.saturating_duration_since(since) > APPLY_MAX)
        {
            HealthFault::Log
        } else {
            HealthFault::None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEALTHY: HealthSample = HealthSample {
        writing: None,
        committed: Some(7),
        applied: Some(7),
    };

    #[test]
    fn health_check_reports_a_disk_fault_when_a_write_stalls() {
        let mut check = HealthCheck::default();
        let now = Instant::now();
        assert_eq!(check.evaluate(now, HEALTHY), HealthFault::None);
        let writing = |time| HealthSample {
            writing: Some(time),
            ..HEALTHY
        };
        assert_eq!(check.evaluate(now, writing(WRITE_MAX)), HealthFault::None);
        assert_eq!(
            check.evaluate(now, writing(WRITE_MAX * 2)),
            HealthFault::Disk
        );
    }

    #[test]
    fn health_check_reports_a_fault_when_committed_entries_stay_unapplied() {
        let mut check = HealthCheck::default();
        let start = Instant::now();
        let mut evaluate = |after: u64, committed, applied| {
            let sample = HealthSample {
                committed: Some(committed),
                applied: Some(applied),
                ..HEALTHY
            };
            check.evaluate(start + Duration::from_millis(after), sample)
        };
        // Check that a lagging applied index is not a fault while it still advances.
        for step in 0..20 {
            assert_eq!(
                evaluate(step * 1000, 100 + step, 10 + step),
                HealthFault::None
            );
        }
        assert_eq!(evaluate(20_000, 130, 40), HealthFault::None);
        assert_eq!(evaluate(22_000, 130, 40), HealthFault::None);
        assert_eq!(evaluate(22_001, 130, 40), HealthFault::Log);
        assert_eq!(evaluate(22_002, 130, 41), HealthFault::None);
        assert_eq!(evaluate(40_000, 130, 130), HealthFault::None);
    }
}
