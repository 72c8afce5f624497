//! Knows which reliable messages a client has, so that a new home sends each of them once.
//!
//! A checkpoint has each origin's last acknowledged message. For later ones, the standbys learn the TSN as they leave.
//! The new home compares those with the client's first SACK. It needs no report, which some SDKs never send.

use std::collections::VecDeque;
use std::sync::Arc;

use flotilla_model::id::ParticipantSid;
use minicbor::{Decode, Encode};

use crate::peer::sctp::wire::{self, Data, is_before};

/// Maximum number of origins in a checkpoint. The least recent one is evicted, and its messages may repeat.
const ORIGINS_MAX: usize = 128;
/// Maximum number of messages in doubt. They must fit into a checkpoint, and further ones may repeat.
const IN_DOUBT_MAX: usize = 768;
/// A cumulative TSN ack this far beyond a message is that of a takeover's skip, and proves nothing.
const ACK_DISTANCE_MAX: u32 = 1 << 15;

/// Identifies a reliable message in the whole cluster. Clients never see it.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct MessageNumber {
    /// The sender's sid, or the name of whatever else counts the messages.
    #[n(0)]
    pub origin: ParticipantSid,
    /// The message's position among those of its origin.
    #[n(1)]
    pub sequence: u32,
}

/// The number of a message that is on its way to one client.
#[derive(Clone, Debug)]
pub struct Tracking {
    /// The number, shared by all recipients.
    pub number: Arc<MessageNumber>,
    /// Whether the standbys need its [`SentMessage`], because the client would not notice a repeat.
    pub is_reported: bool,
}

/// A message that has left for the client.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct SentMessage {
    /// This end's verification tag, which names the association.
    #[n(0)]
    pub tag: u32,
    /// The TSN of the message's last chunk.
    #[n(1)]
    pub tsn: u32,
    /// The message.
    #[n(2)]
    pub number: MessageNumber,
}

/// The reliable messages that a client has acknowledged, and those in flight.
#[derive(Default)]
pub(crate) struct Delivered {
    /// Each origin's highest acknowledged sequence number, the most recent origin last.
    pub(crate) senders: Vec<(ParticipantSid, u32)>,
    /// Number of tracked messages that the client has acknowledged.
    pub(crate) changes: u64,
    /// Messages in rtc-sctp whose last chunk has not left yet.
    unsent: VecDeque<Option<Tracking>>,
    in_flight: VecDeque<(u32, Tracking)>,
    /// The TSN of the newest last chunk. Lower ones are retransmissions.
    newest: Option<u32>,
    /// What the previous home has sent, until the client's first SACK.
    pub(crate) in_doubt: Vec<SentMessage>,
    /// Each origin's last message that the client has from the previous home, beyond the checkpoint.
    inherited: Vec<MessageNumber>,
}

impl Delivered {
    /// Records a message that was written to the reliable stream.
    pub(crate) fn note_written(&mut self, tracking: Option<Tracking>) {
        self.unsent.push_back(tracking);
    }

    /// Observes a packet to the client, and passes each message that the standbys need to `report`.
    pub(crate) fn note_sent(
        &mut self,
        packet: &[u8],
        reliable: u16,
        mut report: impl FnMut(u32, &MessageNumber),
    ) {
        for chunk in wire::chunks(packet) {
            let Some(data) = Data::of(&chunk).filter(|data| {
                data.stream == reliable
                    && data.ends()
                    && self.newest.is_none_or(|tsn| is_before(tsn, data.tsn))
                    && chunk.u32(Data::PPID_AT) != Some(wire::DCEP)
            }) else {
                continue;
            };
            self.newest = Some(data.tsn);
            if let Some(Some(tracking)) = self.unsent.pop_front() {
                if tracking.is_reported {
                    report(data.tsn, &tracking.number);
                }
                self.in_flight.push_back((data.tsn, tracking));
            }
        }
    }

    /// Observes a packet from the client that belongs to the current or the restored association.
    pub(crate) fn note_received(&mut self, packet: &[u8]) {
        let sacks = wire::chunks(packet).filter(|chunk| chunk.kind == wire::SACK);
        for cumulative in sacks.filter_map(|sack| sack.u32(4)) {
            for sent in std::mem::take(&mut self.in_doubt) {
                if cumulative.wrapping_sub(sent.tsn) < ACK_DISTANCE_MAX {
                    self.record(&sent.number);
                    let mut known = self.inherited.iter_mut();
                    match known.find(|one| one.origin == sent.number.origin) {
                        Some(last) => last.sequence = last.sequence.max(sent.number.sequence),
                        None => self.inherited.push(sent.number),
                    }
                }
            }
            while let Some((_, tracking)) = self
                .in_flight
                .pop_front_if(|(tsn, _)| !is_before(cumulative, *tsn))
            {
                self.record(&tracking.number);
            }
        }
    }

    /// Takes what the previous home has `sent` on the association with this `tag`.
    pub(crate) fn restore(&mut self, tag: u32, sent: &[SentMessage]) {
        let is_acknowledged = |number: &MessageNumber| {
            let mut senders = self.senders.iter();
            senders.any(|(origin, last)| *origin == number.origin && *last >= number.sequence)
        };
        let is_open = |one: &&SentMessage| one.tag == tag && !is_acknowledged(&one.number);
        self.in_doubt.extend(sent.iter().filter(is_open).cloned());
        self.in_doubt
            .sort_by_key(|one| (one.tsn, one.number.sequence));
        self.in_doubt.dedup();
        self.in_doubt.truncate(IN_DOUBT_MAX);
    }

    /// Returns the messages of the association `tag` that a successor must not repeat, if they have arrived.
    pub(crate) fn unsettled(&self, tag: u32) -> Vec<SentMessage> {
        let reported = self.in_flight.iter().filter(|(_, one)| one.is_reported);
        let own = reported.map(|(tsn, one)| SentMessage {
            tag,
            tsn: *tsn,
            number: MessageNumber::clone(&one.number),
        });
        let all = self.in_doubt.iter().cloned().chain(own);
        all.take(IN_DOUBT_MAX).collect()
    }

    /// Whether only the client's next SACK can tell which messages it has.
    pub(crate) const fn is_in_doubt(&self) -> bool {
        !self.in_doubt.is_empty()
    }

    /// Returns whether the previous home has delivered this message. Call it once, in the order of sending.
    pub(crate) fn is_repeat(&mut self, number: &MessageNumber) -> bool {
        self.inherited
            .retain(|last| last.origin != number.origin || last.sequence >= number.sequence);
        self.inherited
            .iter()
            .any(|last| last.origin == number.origin)
    }

    /// Forgets the messages in flight, because their association is gone.
    pub(crate) fn abandon(&mut self) {
        self.unsent.clear();
        self.in_flight.clear();
        self.in_doubt.clear();
        self.newest = None;
    }

    fn record(&mut self, number: &MessageNumber) {
        let at = self
            .senders
            .iter()
            .rposition(|(sid, _)| *sid == number.origin);
        let (origin, last) = match at {
            Some(index) => self.senders.remove(index),
            None => (number.origin.clone(), 0),
        };
        if self.senders.len() >= ORIGINS_MAX {
            self.senders.remove(0);
        }
        self.senders.push((origin, last.max(number.sequence)));
        self.changes += 1;
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn number(origin: &str, sequence: u32) -> MessageNumber {
        MessageNumber {
            origin: origin.into(),
            sequence,
        }
    }

    fn packet(kind: u8, value: &[u8]) -> Bytes {
        let mut packet = wire::Packet::new(1);
        packet.push(kind, value);
        packet.finish().expect("it has a chunk")
    }

    fn data(tsn: u8, stream: u8, flags: u8) -> Vec<u8> {
        let mut bytes =
            packet(wire::DATA, &[0, 0, 0, tsn, 0, stream, 0, 0, 0, 0, 0, 53, 1]).to_vec();
        bytes[13] = flags;
        bytes
    }

    fn sack(cumulative: u32) -> Bytes {
        packet(
            wire::SACK,
            &[cumulative.to_be_bytes(), [0, 1, 0, 0], [0; 4]].concat(),
        )
    }

    /// Sends three messages on stream 1, with a fragment, a lossy chunk and a retransmission between them.
    fn with_three_in_flight() -> (Delivered, Vec<SentMessage>) {
        let mut delivered = Delivered::default();
        for (origin, sequence) in [("a", 1), ("b", 9), ("a", 2)] {
            delivered.note_written(Some(Tracking {
                number: Arc::new(number(origin, sequence)),
                is_reported: origin == "a",
            }));
        }
        let mut sent = Vec::new();
        for (tsn, stream, flags) in [
            (10, 1, 3),
            (11, 1, 2),
            (12, 1, 1),
            (10, 1, 3),
            (13, 2, 7),
            (14, 1, 3),
        ] {
            delivered.note_sent(&data(tsn, stream, flags), 1, |tsn, number| {
                let number = number.clone();
                sent.push(SentMessage {
                    tag: 7,
                    tsn,
                    number,
                });
            });
        }
        (delivered, sent)
    }

    #[test]
    fn only_wholly_acknowledged_messages_count() {
        let (mut delivered, sent) = with_three_in_flight();
        assert_eq!(Vec::from_iter(sent.iter().map(|one| one.tsn)), [10, 14]);
        delivered.note_received(&sack(11));
        assert_eq!(delivered.senders, [("a".into(), 1)]);
        delivered.note_received(&sack(14));
        assert_eq!(delivered.senders, [("b".into(), 9), ("a".into(), 2)]);
    }

    #[test]
    fn first_sack_tells_a_new_home_which_messages_would_repeat() {
        let (_, sent) = with_three_in_flight();
        for (tag, cumulative, repeats) in [
            (7, 9, [false, false]),
            (7, 13, [true, false]),
            (7, 14, [true, true]),
            // Another node has skipped those TSNs since.
            (7, 65_545, [false, false]),
            (8, 14, [false, false]),
        ] {
            let mut next = Delivered::default();
            next.restore(tag, &sent);
            assert_eq!(next.is_in_doubt(), tag == 7);
            next.note_received(&sack(cumulative));
            next.note_received(&sack(14));
            assert_eq!([1, 2].map(|at| next.is_repeat(&number("a", at))), repeats);
            assert!(!next.is_repeat(&number("a", 3)) && !next.is_in_doubt());
        }
    }
}
