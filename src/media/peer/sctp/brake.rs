//! Backpressure on a client that sends faster than its recipients read, or exceeds its message
//! rate.
//!
//! The advertised receive window shrinks to zero as the client's [`Backlog`] fills. Messages that
//! still arrive are forwarded at once, because acknowledged data must survive a crash (`hold`).
//!
//! With a zero window, a client still sends one packet per SACK (RFC 9260 §6.1, rule A), so SACKs
//! are delayed too. Data beyond [`OVERRUN`] is dropped. `Sctp` owns this state and passes each
//! outgoing packet through it.

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::wire::{self, DATA, Packet, SACK};
use crate::backlog::{Backlog, Share};

/// Maximum SACK delay. Added to the delay of `hold`, it must stay below the browsers'
/// retransmission timeout of 400 ms.
const WAIT_MAX: Duration = Duration::from_millis(200);
/// Interval of backlog checks while a SACK is delayed. A lower value unblocks the sender sooner but
/// costs more wakeups.
const LOOK: Duration = Duration::from_millis(10);
/// Backlog in bytes below which a delayed SACK is sent.
const RESUME: usize = Backlog::FULL / 4 * 3;
/// Backlog in bytes above which DATA is dropped. A client that respects its window never reaches
/// it.
const OVERRUN: usize = 4 * 1024 * 1024;
/// Period of the message rate limit. A client that reaches its quota is blocked until the period
/// ends.
const PERIOD: Duration = Duration::from_millis(100);
/// Offset of the receive window in a SACK chunk (RFC 9260 §3.3.4).
const WINDOW_AT: usize = 8;

pub(super) struct Brake {
    backlog: Backlog,
    /// Messages that the client may send per [`PERIOD`].
    messages_max: u32,
    period: Option<Period>,
    waiting: Option<Waiting>,
    delayed: u64,
}

/// One rate-limit period. `stop` keeps the backlog full once the quota is reached.
struct Period {
    began: Instant,
    messages: u32,
    stop: Option<Share>,
}

/// A delayed acknowledgement. A newer one replaces it and keeps its deadline.
struct Waiting {
    since: Instant,
    look_at: Instant,
    packet: Bytes,
}

impl Brake {
    /// Creates flow control with a rate limit of `messages_per_second`. 0 disables the limit.
    pub(super) fn new(messages_per_second: u32) -> Self {
        let periods = (Duration::from_secs(1).as_millis() / PERIOD.as_millis()) as u32;
        Self {
            backlog: Backlog::default(),
            messages_max: match messages_per_second {
                0 => u32::MAX,
                limit => limit.div_ceil(periods),
            },
            period: None,
            waiting: None,
            delayed: 0,
        }
    }

    /// Counts a received message against the rate limit, and against the backlog until the share is
    /// dropped.
    pub(super) fn add(&mut self, now: Instant, bytes: usize) -> Share {
        self.expire(now);
        let period = self.period.get_or_insert(Period {
            began: now,
            messages: 0,
            stop: None,
        });
        period.messages += 1;
        if period.messages >= self.messages_max && period.stop.is_none() {
            period.stop = Some(self.backlog.stop());
        }
        self.backlog.add(bytes)
    }

    /// Ends the period if it is over.
    fn expire(&mut self, now: Instant) {
        let is_over = |period: &mut Period| now.saturating_duration_since(period.began) >= PERIOD;
        self.period.take_if(is_over);
    }

    /// Returns whether `packet` carries DATA while the backlog exceeds [`OVERRUN`].
    pub(super) fn is_overrun_by(&self, packet: &[u8]) -> bool {
        self.backlog.bytes() > OVERRUN && wire::chunks(packet).any(|chunk| chunk.kind == DATA)
    }

    /// Returns an outgoing packet with its receive window adjusted. A delayed SACK is returned
    /// later by [`Brake::poll`] instead.
    pub(super) fn pass(&mut self, now: Instant, packet: Bytes) -> Option<Bytes> {
        self.expire(now);
        let bytes = self.backlog.bytes();
        if bytes == 0 && self.waiting.is_none() {
            return Some(packet);
        }
        let (mut has_sack, mut has_more) = (false, false);
        for chunk in wire::chunks(&packet) {
            has_sack |= chunk.kind == SACK;
            has_more |= chunk.kind != SACK;
        }
        if !has_sack {
            return Some(packet);
        }
        let waiting = self.waiting.take();
        if bytes < Backlog::FULL || has_more {
            return narrow(&packet, bytes);
        }
        self.delayed += 1;
        self.waiting = Some(Waiting {
            since: waiting.map_or(now, |waiting| waiting.since),
            look_at: now + LOOK,
            packet,
        });
        None
    }

    /// Returns the delayed SACK if it is due.
    pub(super) fn poll(&mut self, now: Instant) -> Option<Bytes> {
        self.expire(now);
        let bytes = self.backlog.bytes();
        let waiting = self.waiting.as_mut()?;
        if bytes > RESUME && now < waiting.since + WAIT_MAX {
            waiting.look_at = waiting.look_at.max(now + LOOK);
            return None;
        }
        self.release()
    }

    /// Returns the delayed SACK, even if it is not due yet.
    pub(super) fn release(&mut self) -> Option<Bytes> {
        let waiting = self.waiting.take()?;
        narrow(&waiting.packet, self.backlog.bytes())
    }

    /// Returns the total number of delayed SACKs.
    pub(super) const fn delayed(&self) -> u64 {
        self.delayed
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        let waiting = self.waiting.as_ref()?;
        Some(waiting.look_at.min(waiting.since + WAIT_MAX))
    }

    /// Drops the delayed SACK when the association ends.
    pub(super) fn clear(&mut self) {
        self.waiting = None;
    }
}

/// Scales the receive window in the packet's SACK by the free fraction of the backlog.
fn narrow(packet: &[u8], backlog: usize) -> Option<Bytes> {
    let mut out = Packet::like(packet, wire::tag(packet)?);
    for chunk in wire::chunks(packet) {
        let bytes = out.copy(chunk.bytes);
        if chunk.kind == SACK
            && let Some(window) = wire::u32_at(bytes, WINDOW_AT)
        {
            let left = Backlog::FULL.saturating_sub(backlog) as u64;
            let window = u64::from(window) * left / Backlog::FULL as u64;
            wire::set_u32(bytes, WINDOW_AT, u32::try_from(window).unwrap_or(u32::MAX));
        }
    }
    out.seal()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn brake() -> Brake {
        Brake::new(0)
    }

    fn sack(window: u32) -> Bytes {
        let mut packet = Packet::new(7);
        let mut value = [0; 12];
        value[4..8].copy_from_slice(&window.to_be_bytes());
        packet.push(SACK, &value);
        packet.seal().expect("it has a chunk")
    }

    #[test]
    fn receive_window_shrinks_as_backlog_grows() {
        let now = crate::test_epoch();
        let mut brake = brake();
        assert_eq!(brake.pass(now, sack(1000)), Some(sack(1000)));
        let half = brake.backlog.add(Backlog::FULL / 2 - 256);
        assert_eq!(brake.pass(now, sack(1000)), Some(sack(500)));
        let rest = brake.backlog.stop();
        assert_eq!(brake.pass(now, sack(1000)), None);
        // A newer SACK replaces the delayed one and keeps its deadline.
        assert_eq!(brake.pass(now + WAIT_MAX / 2, sack(2000)), None);
        assert_eq!(brake.poll(now + WAIT_MAX / 2), None);
        assert!(brake.deadline().is_some_and(|at| at > now + WAIT_MAX / 2));
        assert_eq!(brake.poll(now + WAIT_MAX), Some(sack(0)));
        assert_eq!((brake.deadline(), brake.delayed()), (None, 2));
        // The delayed SACK is sent as soon as the backlog drains.
        assert_eq!(brake.pass(now, sack(1000)), None);
        drop(rest);
        assert_eq!(brake.poll(now), Some(sack(500)));
        drop(half);
        assert_eq!(brake.pass(now, sack(1000)), Some(sack(1000)));
    }

    #[test]
    fn sack_is_delayed_at_the_message_rate_limit() {
        let now = crate::test_epoch();
        let mut brake = Brake::new(50);
        for round in 0..3 {
            let now = now + PERIOD * round;
            for _ in 0..4 {
                drop(brake.add(now, 0));
            }
            assert_eq!(brake.pass(now, sack(1000)), Some(sack(1000)));
            drop(brake.add(now, 0));
            assert_eq!(brake.pass(now, sack(1000)), None, "the fifth in 100 ms");
            assert_eq!(brake.poll(now + PERIOD / 2), None);
            assert_eq!(brake.poll(now + PERIOD), Some(sack(1000)));
        }
    }

    #[test]
    fn data_is_dropped_when_backlog_is_overrun() {
        let mut data = Packet::new(7);
        data.push(DATA, &[0; 13]);
        let data = data.seal().expect("it has a chunk");
        let brake = brake();
        let shares: Vec<_> = (0..=OVERRUN / Backlog::FULL)
            .map(|_| brake.backlog.stop())
            .collect();
        assert!(brake.is_overrun_by(&data) && !brake.is_overrun_by(&sack(1)));
        drop(shares);
        assert!(!brake.is_overrun_by(&data));
    }
}
