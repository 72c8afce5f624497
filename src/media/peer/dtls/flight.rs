//! The retransmission timer for the current flight of handshake messages (RFC 6347 §4.2.4).
//!
//! The client's address may be forged, because ICE-lite proves only the password. The timer
//! therefore retransmits only a few times for each datagram that arrives.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;

/// Initial retransmission timeout, which doubles on each expiry. A lower value recovers sooner, but
/// causes spurious retransmissions on slow paths.
pub(super) const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Maximum retransmission timeout.
const INTERVAL_MAX: Duration = Duration::from_millis(800);
/// Minimum time between retransmissions triggered by the client's own retransmissions.
const RETRANSMIT_GAP_MIN: Duration = Duration::from_millis(20);
/// Maximum retransmissions per flight.
const RETRANSMITS_MAX: u32 = 50;
/// Maximum number of times that the timer retransmits the handshake's final flight. These
/// retransmissions repair a loss sooner than the client's own timeout would. They stop when
/// application data arrives.
const LAST_FLIGHT_RETRANSMITS_MAX: u32 = 3;
/// Maximum number of times that the timer retransmits without any datagram from the client.
const UNANSWERED_MAX: u32 = 3;
/// Maximum datagrams per flight. The node's flights have two or three.
const DATAGRAMS_MAX: usize = 16;

/// The last flight sent, with its retransmission timer.
pub(super) struct Flight {
    interval_min: Duration,
    datagrams: Vec<Bytes>,
    sent: Option<Instant>,
    due: Option<Instant>,
    interval: Duration,
    retransmits: u32,
    /// Retransmissions by the timer since the client's last datagram.
    unanswered: u32,
    is_last: bool,
}

impl Flight {
    /// Creates an idle timer whose initial timeout is `interval_min`.
    pub(super) const fn new(interval_min: Duration) -> Self {
        Self {
            interval_min,
            datagrams: Vec::new(),
            sent: None,
            due: None,
            interval: Duration::ZERO,
            retransmits: 0,
            unanswered: 0,
            is_last: false,
        }
    }

    /// Stores a newly sent flight and restarts the timer.
    pub(super) fn begin(&mut self, now: Instant, datagrams: &[Bytes]) {
        self.datagrams.clear();
        self.datagrams
            .extend(datagrams.iter().take(DATAGRAMS_MAX).cloned());
        self.interval = self.interval_min;
        self.sent = Some(now);
        self.due = Some(now + self.interval);
        self.retransmits = 0;
    }

    /// Marks the current flight as the last of the handshake. Without `has_timer`, only the client's own
    /// retransmission repeats it.
    pub(super) const fn mark_last(&mut self, has_timer: bool) {
        self.is_last = true;
        if !has_timer {
            self.due = None;
            self.retransmits = LAST_FLIGHT_RETRANSMITS_MAX;
        }
    }

    /// Discards the flight and stops retransmitting.
    pub(super) fn end(&mut self) {
        *self = Self::new(self.interval_min);
    }

    pub(super) const fn deadline(&self) -> Option<Instant> {
        if self.unanswered < UNANSWERED_MAX {
            self.due
        } else {
            None
        }
    }

    /// Notes a datagram from the client.
    pub(super) const fn handle_peer_traffic(&mut self) {
        self.unanswered = 0;
    }

    /// Retransmits the flight if the timer has expired.
    pub(super) fn handle_timeout(&mut self, now: Instant, transmits: &mut VecDeque<Bytes>) {
        if self.deadline().is_some_and(|due| now >= due) {
            self.unanswered += 1;
            self.interval = (self.interval * 2).min(INTERVAL_MAX);
            self.resend(now, transmits);
        }
    }

    /// Retransmits the flight after the client retransmitted its own, which implies that ours was
    /// lost.
    pub(super) fn handle_peer_retransmit(&mut self, now: Instant, transmits: &mut VecDeque<Bytes>) {
        if self
            .sent
            .is_some_and(|sent| now.saturating_duration_since(sent) >= RETRANSMIT_GAP_MIN)
        {
            self.resend(now, transmits);
        }
    }

    fn resend(&mut self, now: Instant, transmits: &mut VecDeque<Bytes>) {
        self.retransmits += 1;
        if self.retransmits > RETRANSMITS_MAX {
            self.due = None;
            return;
        }
        transmits.extend(self.datagrams.iter().cloned());
        self.sent = Some(now);
        let again = !self.is_last || self.retransmits < LAST_FLIGHT_RETRANSMITS_MAX;
        self.due = again.then(|| now + self.interval);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn flight_is_retransmitted_with_exponential_backoff() {
        let start = crate::test_epoch();
        let mut flight = Flight::new(INTERVAL_MIN);
        let mut out = VecDeque::new();
        flight.begin(start, &[Bytes::from_static(b"a"), Bytes::from_static(b"b")]);
        let mut now = start;
        let mut waits = vec![];
        for _ in 0..6 {
            let due = flight.deadline().expect("armed");
            waits.push((due - now).as_millis());
            now = due;
            flight.handle_timeout(now, &mut out);
            flight.handle_peer_traffic();
        }
        assert_eq!(waits, [100, 200, 400, 800, 800, 800]);
        assert_eq!(out.len(), 12);
        flight.end();
        assert_eq!(flight.deadline(), None);
        flight.handle_peer_retransmit(now + ms(500), &mut out);
        assert_eq!(out.len(), 12);
    }

    #[test]
    fn dtls_flight_is_resent_a_limited_number_of_times_when_the_peer_keeps_retransmitting() {
        let start = crate::test_epoch();
        let mut flight = Flight::new(INTERVAL_MIN);
        let mut out = VecDeque::new();
        flight.begin(start, &[Bytes::from_static(b"a")]);
        flight.handle_peer_retransmit(start + ms(5), &mut out);
        assert!(out.is_empty());
        for step in 1..1000_u64 {
            flight.handle_peer_retransmit(start + ms(20 * step), &mut out);
        }
        assert_eq!(out.len(), RETRANSMITS_MAX as usize);
    }
}
