//! Tests of one subscription: sequence numbers, padding, late packets and retransmissions.

use std::net::SocketAddr;

use flotilla_model::track::Kind;

use super::*;
use crate::forward::track::REORDER_CLIENT;
use crate::parameters::ExtensionIds;
use crate::receive::nack::Origin;
use crate::receive::stream::{Arrival, SequenceNumber};
use crate::rtp::extension::ForwardedExtensions;
use crate::rtp::packet::Header;
use crate::rtp::rtcp::ReportBlock;

#[derive(Default)]
struct Recorder(Vec<Vec<u8>>);

impl Wire for Recorder {
    fn send_rtp(&mut self, _: PeerId, write: impl FnOnce(&mut [u8]) -> usize) {
        let mut buffer = [0; 1_472];
        let len = write(&mut buffer);
        self.0.push(buffer[..len].to_vec());
    }

    fn send_rtcp(&mut self, _: PeerId, _: impl FnOnce(&mut [u8]) -> usize) {}

    fn send_relay(&mut self, _: SocketAddr, _: impl FnOnce(&mut [u8]) -> usize) {}
}

struct Fixture {
    now: Instant,
    stream: Stream,
    subscription: Subscription,
    wire: Recorder,
}

impl Fixture {
    fn new(rtx_pt: Option<u8>) -> Self {
        let now = crate::test_epoch();
        let section = SendSection {
            strips_trailer: false,
            mid: "0".to_owned(),
            track: "TR_a".into(),
            kind: Kind::Video,
            pt: 96,
            rtx_pt,
            ssrc: 1,
            rtx_ssrc: 2,
            extensions: ExtensionIds {
                mid: Some(4),
                abs_send_time: Some(2),
                ..ExtensionIds::default()
            },
            mime: "video/vp8".to_owned(),
            clock_rate: 90_000,
            fmtp: String::new(),
        };
        let start = InitialSequences {
            sequence: 99,
            repair_sequence: 500,
        };
        let mut subscription = Subscription::new(now, PeerId(1), Settings::default(), start);
        subscription.set_section(Some(&section), start);
        subscription.set_connected(true);
        Self {
            now,
            stream: Stream::new(Quality::High, REORDER_CLIENT),
            subscription,
            wire: Recorder::default(),
        }
    }

    /// Receives a packet and forwards it, starting the subscription at a key frame.
    fn receive(&mut self, sequence: u16, payload: &[u8]) {
        self.now += Duration::from_millis(3);
        let arrival = Arrival {
            dependencies: &[],
            numbering: SequenceNumber::Wire(sequence),
            timestamp: u32::from(sequence) * 10,
            marker: true,
            codec: Codec::Vp8,
            clock_rate: 90_000,
            extensions: ForwardedExtensions::default(),
            origin: Origin::Unknown,
            arrived: self.now,
        };
        let accepted = self
            .stream
            .receive(self.now, &arrival, payload, true)
            .expect("fits");
        let packet =
            SharedPacket::find(&self.stream.ring, accepted.sequence, self.now).expect("stored");
        if self.subscription.is_on(2, 0) {
            self.subscription
                .forward(&packet, &mut self.wire.sink(PeerId(1)));
        } else if let Some(start) = accepted.key_frame_start {
            let stream = &self.stream;
            let started_at = self.now;
            self.subscription.switch(
                2,
                stream,
                None,
                start,
                started_at,
                &mut self.wire.sink(PeerId(1)),
            );
        }
    }

    fn nack(&mut self, sequence: u16) {
        self.now += Duration::from_millis(500);
        if let Some(sent) = self
            .subscription
            .find_sent(sequence, self.now, |_| Some(&self.stream))
        {
            self.subscription
                .retransmit(self.now, &sent, self.now, &mut self.wire);
        }
    }

    fn sent(&self) -> Vec<(u8, u16, usize)> {
        self.wire
            .0
            .iter()
            .map(|bytes| {
                let header = Header::parse(bytes).expect("well formed");
                (header.payload_type, header.sequence, header.payload.len())
            })
            .collect()
    }
}

const KEY: [u8; 8] = [0x90, 0x80, 0x05, 0x30, 0, 0, 0x9d, 0x01];
const DELTA: [u8; 8] = [0x90, 0x80, 0x06, 0x31, 0, 0, 0, 0];

#[test]
fn forwarding_starts_at_a_key_frame() {
    let mut fixture = Fixture::new(None);
    fixture.receive(1_000, &DELTA);
    fixture.receive(1_001, &KEY);
    fixture.receive(1_002, &DELTA);
    assert_eq!(fixture.sent(), [(96, 100, 8), (96, 101, 8)]);
}

#[test]
fn padding_only_packets_are_dropped_without_leaving_a_sequence_number_gap() {
    let mut fixture = Fixture::new(None);
    fixture.receive(1_000, &KEY);
    fixture.receive(1_001, &[]);
    fixture.receive(1_002, &[]);
    fixture.receive(1_003, &DELTA);
    fixture.receive(1_004, &[]);
    fixture.receive(1_005, &DELTA);
    assert_eq!(fixture.sent(), [(96, 100, 8), (96, 101, 8), (96, 102, 8)]);
}

#[test]
fn padding_only_rtp_packet_is_forwarded_if_the_preceding_packet_is_missing() {
    let mut fixture = Fixture::new(None);
    fixture.receive(1_000, &KEY);
    fixture.receive(1_002, &[]);
    fixture.receive(1_003, &[]);
    fixture.receive(1_004, &DELTA);
    fixture.receive(1_001, &DELTA);
    assert_eq!(
        fixture.sent(),
        [(96, 100, 8), (96, 102, 0), (96, 103, 8), (96, 101, 8)]
    );
}

#[test]
fn dropping_a_padding_only_packet_does_not_renumber_an_earlier_packet_that_arrives_late() {
    let mut fixture = Fixture::new(None);
    fixture.receive(1_000, &KEY);
    fixture.receive(1_002, &DELTA);
    fixture.receive(1_003, &[]);
    fixture.receive(1_004, &DELTA);
    fixture.receive(1_001, &DELTA);
    assert_eq!(
        fixture.sent(),
        [(96, 100, 8), (96, 102, 8), (96, 103, 8), (96, 101, 8)]
    );
}

#[test]
fn retransmission_without_rtx_is_identical_to_the_original() {
    let mut fixture = Fixture::new(None);
    fixture.receive(1_000, &KEY);
    fixture.receive(1_001, &DELTA);
    fixture.subscription.drop_mid();
    fixture.receive(1_002, &DELTA);
    for (index, sequence) in [100, 101, 102].into_iter().enumerate() {
        fixture.nack(sequence);
        // Compare without abs-send-time, because this fixture changes the time origin on each call.
        let again = fixture.wire.0.last().expect("sent");
        let first = &fixture.wire.0[index];
        assert_eq!(again.len(), first.len());
        let without_time = |bytes: &[u8]| [&bytes[..17], &bytes[20..]].concat();
        assert_eq!(without_time(again), without_time(first));
    }
    let with_mid = fixture.wire.0[0].len();
    let without = fixture.wire.0[2].len();
    assert!(without < with_mid);
    fixture.nack(99);
    fixture.nack(103);
    assert_eq!(fixture.wire.0.len(), 6);
}

#[test]
fn rtx_uses_its_own_payload_type_and_sequence_numbers() {
    let mut fixture = Fixture::new(Some(97));
    fixture.receive(1_000, &KEY);
    fixture.nack(100);
    fixture.nack(100);
    assert_eq!(fixture.sent(), [(96, 100, 8), (97, 500, 10), (97, 501, 10)]);
}

#[test]
fn sequence_numbers_stay_contiguous_across_a_pause() {
    let mut fixture = Fixture::new(None);
    fixture.receive(1_000, &KEY);
    fixture.subscription.pause();
    fixture.receive(1_001, &DELTA);
    fixture.receive(1_002, &KEY);
    let sent = fixture.sent();
    assert_eq!(sent, [(96, 100, 8), (96, 101, 8)]);
    let timestamps: Vec<u32> = fixture
        .wire
        .0
        .iter()
        .map(|bytes| Header::parse(bytes).expect("well formed").timestamp)
        .collect();
    assert!(timestamps[1] > timestamps[0]);
}

#[test]
fn gap_of_an_earlier_hop_is_no_loss_in_a_report_that_lags() {
    let mut fixture = Fixture::new(None);
    fixture.subscription.cold.counts.nacks = 1;
    fixture.receive(100, &KEY);
    // Each row: the packets forwarded, the report that arrives next, and the loss counted so far.
    for (forwarded, (highest_sequence, packets_lost), lost) in [
        (&[][..], (100, 0), 0),
        (&[102], (102, 1), 0),
        (&[101, 103, 104, 106], (103, 0), 0),
        (&[], (104, 0), 0),
        (&[], (106, 1), 0),
        (&[107, 108], (108, 2), 1),
    ] {
        for sequence in forwarded {
            fixture.receive(*sequence, &DELTA);
        }
        fixture.subscription.record_report(ReportBlock {
            highest_sequence,
            packets_lost,
            ..ReportBlock::default()
        });
        let counted = fixture.subscription.cold.counts.lost;
        assert_eq!(counted, lost, "{highest_sequence}");
    }
}
