//! Detects a network path that passes connectivity checks but no DTLS, as some firewalls do.
//!
//! The transport owns the monitor. Its events go to the session, which decides on a fallback.

use std::time::{Duration, Instant};

use flotilla_model::media::{CandidateProtocol, PathEvent};

/// Minimum time from the first connectivity check until the handshake counts as stalled.
/// Chromium doubles its DTLS retransmission interval, so each added second can delay its join by two.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(4);
/// A check this long after the first check shows that the client still runs.
const LATE_CHECK: Duration = Duration::from_secs(1);
/// Minimum time for the handshake after that check, because the client may have been paused.
const GRACE: Duration = Duration::from_secs(2);

/// The observations since the last ICE restart.
#[derive(Default)]
pub(super) struct PathMonitor {
    selected: Option<CandidateProtocol>,
    handshake: Handshake,
}

#[derive(Clone, Copy, Default)]
enum Handshake {
    #[default]
    NoCheck,
    FirstCheck(Instant),
    Due(Instant),
    Ended,
}

impl PathMonitor {
    /// Handles a valid connectivity check. `selected` is the protocol of the selected pair.
    pub(super) fn handle_check(
        &mut self,
        now: Instant,
        selected: CandidateProtocol,
        is_connected: bool,
    ) -> Option<PathEvent> {
        self.handshake = match self.handshake {
            _ if is_connected => Handshake::Ended,
            Handshake::NoCheck => Handshake::FirstCheck(now),
            Handshake::FirstCheck(first) if first + LATE_CHECK <= now => {
                Handshake::Due((first + HANDSHAKE_TIMEOUT).max(now + GRACE))
            }
            unchanged => unchanged,
        };
        (self.selected.replace(selected) != Some(selected)).then_some(PathEvent::Selected(selected))
    }

    pub(super) const fn deadline(&self) -> Option<Instant> {
        match self.handshake {
            Handshake::Due(at) => Some(at),
            _ => None,
        }
    }

    pub(super) fn handle_timeout(&mut self, now: Instant, is_connected: bool) -> Option<PathEvent> {
        self.deadline().filter(|at| *at <= now)?;
        self.handshake = Handshake::Ended;
        if is_connected {
            None
        } else {
            self.selected.map(PathEvent::HandshakeStalled)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds at which the monitor reports a stall.
    fn stalls(checks: &[u64], connected: u64) -> Vec<u64> {
        let start = crate::test_epoch();
        let mut monitor = PathMonitor::default();
        let is_reported = |second: &u64| {
            let now = start + Duration::from_secs(*second);
            if checks.contains(second) {
                monitor.handle_check(now, CandidateProtocol::Udp, *second >= connected);
            }
            monitor.handle_timeout(now, *second >= connected).is_some()
        };
        (0..30).filter(is_reported).collect()
    }

    #[test]
    fn handshake_stalls_once_if_only_checks_arrive() {
        assert_eq!(stalls(&[0, 1, 2, 4, 7, 9, 12], 99), [4]);
    }

    #[test]
    fn handshake_of_a_slow_or_paused_client_does_not_stall() {
        assert!(stalls(&[0, 1, 2], 3).is_empty());
        assert!(stalls(&[0, 12], 13).is_empty());
    }
}
