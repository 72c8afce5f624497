//! Slows down a client that sends faster than its recipients read, or exceeds its message rate.
//!
//! The advertised receive window shrinks to zero as the client's [`Backlog`] fills. With a zero
//! window, a client still sends one packet per SACK (RFC 9260 §6.1, rule A), so SACKs are delayed
//! too.
//!
//! Messages that still arrive are forwarded at once, because a crash would lose any message
//! buffered here. Data beyond [`BACKLOG_BYTES_MAX`] is dropped.

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::wire::{self, DATA, Packet, SACK};
use crate::backlog::{Backlog, Share};

/// Maximum time that flow control delays a SACK. This delay plus the wait for replication
/// (`SackHold`) must stay below the browsers' 400 ms retransmission timeout.
const SACK_DELAY_MAX: Duration = Duration::from_millis(200);
/// How often to check whether a delayed SACK can be sent. A lower value unblocks the client sooner
/// but costs more wakeups.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// A delayed SACK is sent once the client has fewer undelivered message bytes than this.
const RESUME_BELOW_BYTES: usize = Backlog::FULL / 4 * 3;
/// Backlog in bytes above which incoming DATA is dropped. Only a client that ignores the advertised
/// receive window reaches this limit.
const BACKLOG_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Period of the message rate limit. A client that reaches its quota is blocked until the period
/// ends.
const RATE_LIMIT_PERIOD: Duration = Duration::from_millis(100);
/// Offset of the receive window in a SACK chunk (RFC 9260 §3.3.4).
const WINDOW_OFFSET: usize = 8;

pub(super) struct FlowControl {
    backlog: Backlog,
    /// Messages that the client may send per [`RATE_LIMIT_PERIOD`].
    messages_max: u32,
    period: Option<Period>,
    /// Set while too many of the client's bytes wait for replication.
    blocked: Option<Share>,
    waiting: Option<DelayedSack>,
    delayed: u64,
}

/// One period of the message rate limit. When the client reaches its quota, `stop` is set. Flow
/// control blocks the client until `stop` is dropped.
struct Period {
    began: Instant,
    messages: u32,
    stop: Option<Share>,
}

/// A SACK delayed for backpressure. A newer SACK replaces the packet without extending the
/// deadline.
struct DelayedSack {
    since: Instant,
    check_at: Instant,
    packet: Bytes,
}

impl FlowControl {
    /// Creates flow control with a rate limit of `messages_per_second`. 0 disables the limit.
    pub(super) fn new(messages_per_second: u32) -> Self {
        let periods = (Duration::from_secs(1).as_millis() / RATE_LIMIT_PERIOD.as_millis()) as u32;
        Self {
            backlog: Backlog::default(),
            messages_max: match messages_per_second {
                0 => u32::MAX,
                limit => limit.div_ceil(periods),
            },
            period: None,
            blocked: None,
            waiting: None,
            delayed: 0,
        }
    }

    /// Counts a received message against the rate limit. Its bytes count in the client's backlog
    /// until the returned guard is dropped.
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

    /// Keeps the client's window closed while `is_blocked` holds.
    pub(super) fn set_blocked(&mut self, is_blocked: bool) {
        if is_blocked != self.blocked.is_some() {
            self.blocked = is_blocked.then(|| self.backlog.stop());
        }
    }

    /// Clears the current rate-limit period if it has elapsed.
    fn expire(&mut self, now: Instant) {
        let is_over =
            |period: &mut Period| now.saturating_duration_since(period.began) >= RATE_LIMIT_PERIOD;
        self.period.take_if(is_over);
    }

    /// Returns whether `packet` carries DATA while the backlog exceeds [`BACKLOG_BYTES_MAX`].
    pub(super) fn is_overrun_by(&self, packet: &[u8]) -> bool {
        self.backlog.bytes() > BACKLOG_BYTES_MAX
            && wire::chunks(packet).any(|chunk| chunk.kind == DATA)
    }

    /// Adjusts the receive window in an outgoing packet, and returns the packet. Returns `None` if
    /// the packet is a SACK that must be delayed. [`FlowControl::poll`] returns that SACK later.
    pub(super) fn pass(&mut self, now: Instant, packet: Bytes) -> Option<Bytes> {
        self.expire(now);
        let bytes = self.backlog.bytes();
        if bytes == 0 && self.waiting.is_none() {
            return Some(packet);
        }
        let mut has_sack = false;
        let mut has_more = false;
        for chunk in wire::chunks(&packet) {
            has_sack |= chunk.kind == SACK;
            has_more |= chunk.kind != SACK;
        }
        if !has_sack {
            return Some(packet);
        }
        let waiting = self.waiting.take();
        if bytes < Backlog::FULL || has_more {
            return shrink_window(&packet, bytes);
        }
        self.delayed += 1;
        self.waiting = Some(DelayedSack {
            since: waiting.map_or(now, |waiting| waiting.since),
            check_at: now + CHECK_INTERVAL,
            packet,
        });
        None
    }

    /// Returns the delayed SACK if it is due.
    pub(super) fn poll(&mut self, now: Instant) -> Option<Bytes> {
        self.expire(now);
        let bytes = self.backlog.bytes();
        let waiting = self.waiting.as_mut()?;
        if bytes > RESUME_BELOW_BYTES && now < waiting.since + SACK_DELAY_MAX {
            waiting.check_at = waiting.check_at.max(now + CHECK_INTERVAL);
            return None;
        }
        self.release()
    }

    /// Returns the delayed SACK, even if it is not due yet.
    pub(super) fn release(&mut self) -> Option<Bytes> {
        let waiting = self.waiting.take()?;
        shrink_window(&waiting.packet, self.backlog.bytes())
    }

    /// Returns the total number of delayed SACKs.
    pub(super) const fn delayed(&self) -> u64 {
        self.delayed
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        let waiting = self.waiting.as_ref()?;
        Some(waiting.check_at.min(waiting.since + SACK_DELAY_MAX))
    }

    /// Drops the delayed SACK when the association ends.
    pub(super) fn clear(&mut self) {
        self.waiting = None;
    }
}

/// Shrinks the receive window in the packet's SACK. The window falls linearly to 0 as `backlog`
/// approaches its limit. `backlog` counts the client's undelivered bytes.
fn shrink_window(packet: &[u8], backlog: usize) -> Option<Bytes> {
    let mut out = Packet::with_ports_of(packet, wire::tag(packet)?);
    for chunk in wire::chunks(packet) {
        let bytes = out.copy(chunk.bytes);
        if chunk.kind == SACK
            && let Some(window) = wire::u32_at(bytes, WINDOW_OFFSET)
        {
            let left = Backlog::FULL.saturating_sub(backlog) as u64;
            let window = u64::from(window) * left / Backlog::FULL as u64;
            wire::set_u32(
                bytes,
                WINDOW_OFFSET,
                u32::try_from(window).unwrap_or(u32::MAX),
            );
        }
    }
    out.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flow_control() -> FlowControl {
        FlowControl::new(0)
    }

    fn sack(window: u32) -> Bytes {
        let mut packet = Packet::new(7);
        let mut value = [0; 12];
        value[4..8].copy_from_slice(&window.to_be_bytes());
        packet.push(SACK, &value);
        packet.finish().expect("it has a chunk")
    }

    #[test]
    fn receive_window_shrinks_as_undelivered_bytes_grow() {
        let now = crate::test_epoch();
        let mut flow_control = flow_control();
        assert_eq!(flow_control.pass(now, sack(1000)), Some(sack(1000)));
        let half = flow_control.backlog.add(Backlog::FULL / 2 - 256);
        assert_eq!(flow_control.pass(now, sack(1000)), Some(sack(500)));
        let rest = flow_control.backlog.stop();
        assert_eq!(flow_control.pass(now, sack(1000)), None);
        // A newer SACK replaces the delayed one and keeps its deadline.
        assert_eq!(
            flow_control.pass(now + SACK_DELAY_MAX / 2, sack(2000)),
            None
        );
        assert_eq!(flow_control.poll(now + SACK_DELAY_MAX / 2), None);
        assert!(
            flow_control
                .deadline()
                .is_some_and(|at| at > now + SACK_DELAY_MAX / 2)
        );
        assert_eq!(flow_control.poll(now + SACK_DELAY_MAX), Some(sack(0)));
        assert_eq!((flow_control.deadline(), flow_control.delayed()), (None, 2));
        // The delayed SACK is sent as soon as the backlog drains.
        assert_eq!(flow_control.pass(now, sack(1000)), None);
        drop(rest);
        assert_eq!(flow_control.poll(now), Some(sack(500)));
        drop(half);
        assert_eq!(flow_control.pass(now, sack(1000)), Some(sack(1000)));
    }

    #[test]
    fn sack_is_withheld_from_a_client_that_reaches_its_data_message_rate_limit() {
        let now = crate::test_epoch();
        let mut flow_control = FlowControl::new(50);
        for round in 0..3 {
            let now = now + RATE_LIMIT_PERIOD * round;
            for _ in 0..4 {
                drop(flow_control.add(now, 0));
            }
            assert_eq!(flow_control.pass(now, sack(1000)), Some(sack(1000)));
            drop(flow_control.add(now, 0));
            assert_eq!(
                flow_control.pass(now, sack(1000)),
                None,
                "the fifth in 100 ms"
            );
            assert_eq!(flow_control.poll(now + RATE_LIMIT_PERIOD / 2), None);
            assert_eq!(flow_control.poll(now + RATE_LIMIT_PERIOD), Some(sack(1000)));
        }
    }

    #[test]
    fn incoming_data_is_dropped_when_undelivered_bytes_exceed_the_limit() {
        let mut data = Packet::new(7);
        data.push(DATA, &[0; 13]);
        let data = data.finish().expect("it has a chunk");
        let flow_control = flow_control();
        let shares: Vec<_> = (0..=BACKLOG_BYTES_MAX / Backlog::FULL)
            .map(|_| flow_control.backlog.stop())
            .collect();
        assert!(flow_control.is_overrun_by(&data) && !flow_control.is_overrun_by(&sack(1)));
        drop(shares);
        assert!(!flow_control.is_overrun_by(&data));
    }
}
