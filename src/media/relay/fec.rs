//! Forward error correction for relay links that lose packets, and are too long for a NACK.
//!
//! The downstream node measures the link's loss with a [`LossMeter`], and reports it in layer requests.
//! The upstream node's [`Protection`] then adds the previous packet to audio, and XOR parity to video,
//! in the manner of RFC 5109. Both nodes compute parity from their rings, so neither stores more packets.

use std::time::{Duration, Instant};

use crate::discard::Discard;
use crate::transmit::DATAGRAM_LEN_MAX;

/// Below this RTT a retransmission is in time, and loss mostly means that a node is overloaded.
const RTT_MIN: Duration = Duration::from_millis(20);
/// The loss in 1/256 from which a parity packet covers four packets instead of eight: 1.2 %.
const LOSS_MEDIUM: u8 = 3;
/// The loss in 1/256 from which a link counts as full, so that redundancy would add to it: 12.5 %.
const LOSS_FULL: u8 = 32;
/// A link also counts as full once redundancy has raised its smoothed RTT by this much.
const QUEUE_MAX: Duration = Duration::from_millis(30);
/// How long a full link gets no redundancy.
const FULL_PAUSE: Duration = Duration::from_secs(30);

/// Measures the recent loss of a link's incoming packets, before any repair.
#[derive(Default)]
pub struct LossMeter {
    /// The link's totals at the last sample.
    received_total: u64,
    lost_total: u64,
    /// Sums that decay over about eight samples.
    sent: f32,
    lost: f32,
}

impl LossMeter {
    /// Takes the link's totals. Call it once a second.
    pub fn sample(&mut self, received_total: u64, lost_total: u64) {
        let received = received_total - std::mem::replace(&mut self.received_total, received_total);
        let lost = lost_total as f64 - std::mem::replace(&mut self.lost_total, lost_total) as f64;
        // Bound the weight of an outage, and of the counter's jump after a restart.
        let lost = lost.min(received as f64) as f32;
        self.sent = self.sent * 0.875 + received as f32 + lost;
        self.lost = self.lost * 0.875 + lost;
    }

    /// Returns the loss in 1/256. A few lost pings of an idle link give a low value.
    #[must_use]
    pub fn fraction_lost(&self) -> u8 {
        (256.0 * self.lost / self.sent.max(256.0)) as u8
    }
}

/// Decides on the redundancy of a link's outgoing media.
#[derive(Default)]
pub struct Protection {
    /// The RTT before the redundancy began.
    rtt_before: Duration,
    /// The loss against which the link is protected, or 0.
    fraction_lost: u8,
    full_until: Option<Instant>,
}

impl Protection {
    /// Takes the loss that the other node reports, in 1/256.
    pub fn handle_report(&mut self, now: Instant, fraction_lost: u8, rtt: Option<Duration>) {
        let rtt = rtt.unwrap_or_default();
        if self.fraction_lost == 0 {
            self.rtt_before = rtt;
        }
        if fraction_lost >= LOSS_FULL || rtt > self.rtt_before + QUEUE_MAX {
            self.full_until = Some(now + FULL_PAUSE);
        }
        let is_useful = rtt >= RTT_MIN && self.full_until.is_none_or(|until| until <= now);
        self.fraction_lost = if is_useful { fraction_lost } else { 0 };
    }

    /// Whether each audio packet also carries the previous one.
    #[must_use]
    pub const fn repeats_audio(&self) -> bool {
        self.fraction_lost > 0
    }

    /// Returns the most video packets that one parity packet covers, or `None` for no parity.
    #[must_use]
    pub const fn group_len(&self) -> Option<u32> {
        match self.fraction_lost {
            0 => None,
            1..LOSS_MEDIUM => Some(8),
            _ => Some(4),
        }
    }
}

/// A set of nearby packets of one layer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Group {
    /// The low 32 bits of the sequence number of bit 0.
    pub first: u32,
    /// One bit for each packet.
    pub mask: u32,
}

impl Group {
    /// Adds a packet, and returns whether the set is full. A packet that does not fit begins a new set.
    pub fn insert(&mut self, sequence: u32) -> bool {
        if self.mask == 0 || sequence.wrapping_sub(self.first) >= u32::BITS {
            *self = Self {
                first: sequence,
                mask: 0,
            };
        }
        self.mask |= 1 << sequence.wrapping_sub(self.first);
        self.mask.count_ones() >= u32::BITS / 2
    }

    /// Returns the packets' sequence numbers.
    pub fn sequences(self) -> impl Iterator<Item = u32> {
        self.bits().map(move |bit| self.first.wrapping_add(bit))
    }

    /// Splits the set into interleaved ones of at most `len` packets, so that a burst hits each once.
    pub fn interleave(self, len: u32) -> impl Iterator<Item = Self> {
        let count = self.mask.count_ones().div_ceil(len) as usize;
        (0..count).map(move |nth| Self {
            mask: self
                .bits()
                .skip(nth)
                .step_by(count)
                .map(|bit| 1 << bit)
                .sum(),
            ..self
        })
    }

    fn bits(self) -> impl Iterator<Item = u32> {
        (0..u32::BITS).filter(move |bit| self.mask >> bit & 1 == 1)
    }
}

/// The XOR of several messages, each after two bytes of length and padded with zeros.
pub struct Xor {
    bytes: [u8; DATAGRAM_LEN_MAX],
    len: usize,
}

impl Default for Xor {
    fn default() -> Self {
        Self {
            bytes: [0; DATAGRAM_LEN_MAX],
            len: 0,
        }
    }
}

impl Xor {
    /// Adds the message that `write` produces.
    pub fn add(&mut self, write: impl FnOnce(&mut [u8]) -> usize) {
        let mut message = [0; DATAGRAM_LEN_MAX];
        let len = write(&mut message[2..]);
        message[..2].copy_from_slice(&(len as u16).to_be_bytes());
        self.merge(&message[..2 + len]);
    }

    /// Returns the parity of the added messages.
    #[must_use]
    pub fn parity(&self) -> &[u8] {
        &self.bytes[..self.len]
    }

    /// Returns the one message of `parity` that was not added.
    ///
    /// # Errors
    /// `Malformed` if what remains is not one message.
    pub fn recover(&mut self, parity: &[u8]) -> Result<&[u8], Discard> {
        if !(self.len..=DATAGRAM_LEN_MAX).contains(&parity.len()) {
            return Err(Discard::Malformed);
        }
        self.merge(parity);
        let (len, rest) = self
            .parity()
            .split_first_chunk()
            .ok_or(Discard::Malformed)?;
        match rest.split_at_checked(u16::from_be_bytes(*len).into()) {
            Some((message, padding)) if padding.iter().all(|byte| *byte == 0) => Ok(message),
            _ => Err(Discard::Malformed),
        }
    }

    fn merge(&mut self, bytes: &[u8]) {
        self.len = self.len.max(bytes.len());
        for (sum, byte) in self.bytes.iter_mut().zip(bytes) {
            *sum ^= byte;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parity_is_for_long_links_that_are_lossy_but_not_full() {
        let start = crate::test_epoch();
        let mut link = Protection::default();
        for (second, loss, rtt_ms, group_len) in [
            (0, 0, 150, None),
            (1, 1, 150, Some(8)),
            (2, 5, 150, Some(4)),
            (3, 5, 2, None),
            (4, 40, 150, None),
            (33, 5, 150, None),
            (34, 5, 150, Some(4)),
            (35, 5, 200, None),
            (65, 5, 200, Some(4)),
        ] {
            link.handle_report(
                start + Duration::from_secs(second),
                loss,
                Some(Duration::from_millis(rtt_ms)),
            );
            assert_eq!(link.group_len(), group_len, "{second}");
            assert_eq!(link.repeats_audio(), group_len.is_some());
        }
    }

    #[test]
    fn neighbours_are_in_different_groups() {
        let mut frame = Group::default();
        for sequence in [u32::MAX, 0, 2, 3, 4] {
            frame.insert(sequence);
        }
        let groups: Vec<Vec<_>> = frame
            .interleave(4)
            .map(|one| one.sequences().collect())
            .collect();
        assert_eq!(groups, [vec![u32::MAX, 2, 4], vec![0, 3]]);
    }
}
