//! Orders one RTP stream, and maps its timestamps to the recorder's clock.
//!
//! Among the next packets, the one with the least transit time gives the offset between the clocks.
//! Small changes of it are drift, and apply gradually. A large one applies at once.

use std::collections::VecDeque;

use bytes::Bytes;

/// Maximum number of waiting packets.
const PACKETS_MAX: usize = 8192;
/// Number of packets whose transit times are compared.
const LOOKAHEAD: usize = 50;
/// A packet that is further behind begins a new sequence.
const MISORDER_MAX: u16 = 3000;
const MISORDER_MS: i64 = 10_000;
/// An error up to this is jitter.
const TOLERANCE_MS: i64 = 10;
/// An error above this is a pause or a jump of the sender's clock.
const JUMP_MS: i64 = 150;
/// Time constant of the drift correction, which changes the speed by 1 % at most.
const SLEW_MS: i64 = 2000;

/// An RTP packet. Both times are in ticks of the recording's clock rate.
#[derive(Clone, Debug)]
pub(crate) struct Packet {
    pub(crate) sequence: u16,
    pub(crate) timestamp: u32,
    pub(crate) marker: bool,
    pub(crate) payload: Bytes,
    /// The arrival. [`JitterBuffer::pop`] replaces it by the time in the recording.
    pub(crate) time: i64,
}

impl Packet {
    fn ticks_since(&self, earlier: &Self) -> i64 {
        (self.timestamp.wrapping_sub(earlier.timestamp) as i32).into()
    }
}

#[derive(Debug)]
pub(crate) struct JitterBuffer {
    ticks_per_ms: i64,
    waiting: VecDeque<Packet>,
    last: Option<Packet>,
}

impl JitterBuffer {
    pub(crate) const fn new(ticks_per_ms: i64) -> Self {
        Self {
            ticks_per_ms,
            waiting: VecDeque::new(),
            last: None,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns false if the packet is a duplicate, is too late, or finds the buffer full.
    pub(crate) fn push(&mut self, packet: Packet) -> bool {
        let is_not_before = |other: &Packet| {
            other.sequence.wrapping_sub(packet.sequence) <= MISORDER_MAX
                && (0..MISORDER_MS * self.ticks_per_ms).contains(&other.ticks_since(&packet))
        };
        let index = self.waiting.len()
            - self
                .waiting
                .iter()
                .rev()
                .take_while(|one| is_not_before(one))
                .count();
        let is_new = !self.last.as_ref().is_some_and(is_not_before)
            && self
                .waiting
                .get(index)
                .is_none_or(|next| next.sequence != packet.sequence)
            && self.waiting.len() < PACKETS_MAX;
        if is_new {
            self.waiting.insert(index, packet);
        }
        is_new
    }

    /// Returns the next packet's time in the recording. That is at most [`JUMP_MS`] after its arrival.
    pub(crate) fn next_time(&self) -> Option<i64> {
        let next = self.waiting.front()?;
        let jump = JUMP_MS * self.ticks_per_ms;
        let mut earliest = next.time;
        for later in self.waiting.iter().take(LOOKAHEAD) {
            let implied = later.time - later.ticks_since(next);
            if implied < earliest - jump {
                break;
            }
            earliest = earliest.min(implied);
        }
        let Some(last) = &self.last else {
            return Some(earliest);
        };
        let step = next.ticks_since(last);
        let error = earliest - (last.time + step);
        if error.abs() > jump || step < 0 {
            return Some(earliest);
        }
        let excess = (error.abs() - TOLERANCE_MS * self.ticks_per_ms).max(0);
        let slew = (excess * step / (SLEW_MS * self.ticks_per_ms))
            .min(step / 100)
            .min(excess);
        Some(last.time + step + error.signum() * slew)
    }

    /// Returns the next packet if it begins before `until`, and whether packets before it are lost.
    pub(crate) fn pop(&mut self, until: i64) -> Option<(Packet, bool)> {
        let time = self.next_time().filter(|time| *time < until)?;
        let packet = Packet {
            time,
            ..self.waiting.pop_front()?
        };
        let last = self.last.replace(Packet {
            payload: Bytes::new(),
            ..packet
        });
        let follows_loss =
            last.is_some_and(|last| last.sequence.wrapping_add(1) != packet.sequence);
        Some((packet, follows_loss))
    }
}
