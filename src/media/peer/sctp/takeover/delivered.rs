//! Records each sender's last reliable message that the client has acknowledged.
//!
//! A new home replays only later messages. It needs no report from the client, which some SDKs never send.

use std::collections::VecDeque;

use bytes::Bytes;
use flotilla_model::id::ParticipantSid;

use crate::peer::sctp::message::sender_and_sequence;
use crate::peer::sctp::wire::{self, is_before};

/// Maximum number of senders in a checkpoint. The least recent one is evicted, and its messages may repeat.
const SENDERS_MAX: usize = 128;
/// Maximum bytes of acknowledged messages that wait for a gap to close. Beyond that, they are not recorded.
const IN_FLIGHT_BYTES_MAX: usize = 256 * 1024;

/// The reliable messages that a client has acknowledged, and those in flight.
#[derive(Default)]
pub(crate) struct Delivered {
    /// Each sender's highest acknowledged `DataPacket.sequence`, the most recent sender last.
    pub(crate) senders: Vec<(ParticipantSid, u32)>,
    /// Number of changes to `senders`.
    pub(crate) changes: u64,
    in_flight: VecDeque<Bytes>,
    in_flight_bytes: usize,
    /// The highest TSN of a gap ack block, until the cumulative TSN ack reaches it.
    gap_end: Option<u32>,
}

impl Delivered {
    /// Records a message that was written to the reliable stream.
    pub(crate) fn note_written(&mut self, message: Bytes) {
        self.in_flight_bytes += message.len();
        self.in_flight.push_back(message);
    }

    /// Observes a packet from the client.
    pub(crate) fn note_received(&mut self, packet: &[u8]) {
        for sack in wire::chunks(packet).filter(|chunk| chunk.kind == wire::SACK) {
            let Some((cumulative, gaps)) = sack.u32(4).zip(sack.u16(12)) else {
                continue;
            };
            self.gap_end.take_if(|end| !is_before(cumulative, *end));
            if gaps > 0
                && let Some(offset) = sack.u16(14 + 4 * usize::from(gaps))
            {
                let end = cumulative.wrapping_add(offset.into());
                self.gap_end.take_if(|known| is_before(*known, end));
                self.gap_end.get_or_insert(end);
            }
        }
    }

    /// Records that all but `buffered` bytes of the reliable stream are acknowledged.
    pub(crate) fn note_buffered(&mut self, buffered: usize) {
        // rtc-sctp also releases the bytes behind a gap, which the client cannot deliver yet.
        let is_certain = self.gap_end.is_none() || buffered == 0;
        if !is_certain && self.in_flight_bytes + self.in_flight.len() < IN_FLIGHT_BYTES_MAX {
            return;
        }
        while let Some(message) = self
            .in_flight
            .pop_front_if(|first| self.in_flight_bytes - first.len() >= buffered)
        {
            self.in_flight_bytes -= message.len();

            if is_certain && let Some((sender, number)) = sender_and_sequence(&message) {
                self.record(sender, number);
            }
        }
    }

    /// Forgets the messages in flight, because their stream is gone.
    pub(crate) fn abandon(&mut self) {
        self.in_flight.clear();
        self.in_flight_bytes = 0;
        self.gap_end = None;
    }

    fn record(&mut self, sender: &[u8], number: u32) {
        let known = self
            .senders
            .iter()
            .rposition(|(sid, _)| sid.0.as_bytes() == sender);
        let sid = match known {
            Some(index) => self.senders.remove(index).0,
            None => ParticipantSid(String::from_utf8_lossy(sender).into_owned()),
        };
        if self.senders.len() >= SENDERS_MAX {
            self.senders.remove(0);
        }
        self.senders.push((sid, number));
        self.changes += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEN: usize = 7;

    fn with_three_in_flight() -> Delivered {
        let mut delivered = Delivered::default();
        for (sender, number) in [(b'a', 1), (b'b', 9), (b'a', 2)] {
            delivered.note_written(vec![0x80, 1, number, 0x8a, 1, 1, sender].into());
        }
        delivered
    }

    fn sack(cumulative: u8, gaps: &[u8]) -> Bytes {
        let head = [
            0,
            0,
            0,
            cumulative,
            0,
            1,
            0,
            0,
            0,
            gaps.len() as u8 / 4,
            0,
            0,
        ];
        let mut packet = wire::Packet::new(1);
        packet.push(wire::SACK, &[&head, gaps].concat());
        packet.finish().expect("it has a chunk")
    }

    #[test]
    fn only_wholly_acknowledged_messages_count() {
        let mut delivered = with_three_in_flight();
        delivered.note_buffered(LEN + 1);
        assert_eq!(delivered.senders, [("a".into(), 1)]);
        delivered.note_buffered(0);
        assert_eq!(delivered.senders, [("b".into(), 9), ("a".into(), 2)]);
    }

    #[test]
    fn message_behind_a_gap_does_not_count_for_the_lost_one() {
        let mut delivered = with_three_in_flight();
        delivered.note_received(&sack(10, &[0, 2, 0, 2]));
        delivered.note_received(&sack(10, &[]));
        delivered.note_buffered(2 * LEN);
        assert_eq!(delivered.senders, []);
        delivered.note_received(&sack(12, &[]));
        delivered.note_buffered(LEN);
        assert_eq!(delivered.senders, [("a".into(), 1), ("b".into(), 9)]);
    }
}
