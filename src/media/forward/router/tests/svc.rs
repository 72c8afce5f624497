//! SVC and backup codecs: a VP9 publisher of three spatial and two temporal layers, in the mode that
//! livekit-client uses (`_KEY`).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use flotilla_model::id::{BootId, Epoch};
use flotilla_model::media::{PlayoutDelay, Settings};
use flotilla_model::track::{CodecRole, Kind, Layer, Quality, TrackCodec};
use flotilla_model::unit::Size;

use super::clients::{IDS, Publisher, Subscriber, build};
use super::world::{address, node_id, router};
use crate::codec::{Codec, dependencies, vp9};
use crate::command::PeerId;
use crate::discard::Discard;
use crate::event::Event;
use crate::forward::Router;
use crate::parameters::ReceiveSection;
use crate::rtp::extension::elements;
use crate::rtp::packet::{Fields, Header};
use crate::rtp::rtcp::{self, Packet};
use crate::wire::Wire;

const PUBLISHER: PeerId = PeerId(1);
const TRACK: &str = "TR_svc";
const PACKETS_PER_FRAME: u8 = 2;

#[derive(Default)]
struct Sent {
    rtp: BTreeMap<PeerId, Vec<Vec<u8>>>,
    relayed: Vec<(SocketAddr, Vec<u8>)>,
    plis: usize,
}

fn written(write: impl FnOnce(&mut [u8]) -> usize) -> Vec<u8> {
    let mut buffer = vec![0; 1_700];
    let len = write(&mut buffer);
    buffer[..len].to_vec()
}

impl Wire for Sent {
    fn send_rtp(&mut self, peer: PeerId, write: impl FnOnce(&mut [u8]) -> usize) {
        self.rtp.entry(peer).or_default().push(written(write));
    }

    fn send_rtcp(&mut self, _: PeerId, write: impl FnOnce(&mut [u8]) -> usize) {
        let bytes = written(write);
        let plis = rtcp::packets(&bytes).filter(|one| matches!(one, Ok(Packet::Pli { .. })));
        self.plis += plis.count();
    }

    fn send_relay(&mut self, to: SocketAddr, write: impl FnOnce(&mut [u8]) -> usize) {
        self.relayed.push((to, written(write)));
    }
}

/// The publisher's node 0, and node 1 behind a relay.
struct Call {
    now: Instant,
    nodes: [Router; 2],
    sent: Sent,
    section: ReceiveSection,
    /// The picture heights of the spatial layers.
    heights: Vec<u16>,
    answered_plis: usize,
    picture: u16,
    frame: u16,
    sequence: u16,
}

/// One frame that a subscriber received completely.
#[derive(Debug, PartialEq)]
struct Frame {
    picture: u16,
    spatial: u8,
    is_key_picture: bool,
    marker: bool,
}

impl Call {
    fn new(heights: &[u16]) -> Self {
        let now = crate::test_epoch();
        let mut publisher = Publisher::single(PUBLISHER.0, TRACK);
        publisher.section.codecs[0].mime = "video/vp9".to_owned();
        let layer = |(quality, height): (Quality, u32)| Layer {
            quality,
            size: Size {
                width: height,
                height,
            },
            bitrate_bps: 0,
            rid: String::new(),
            ssrc: 0,
            repair_ssrc: 0,
        };
        let announced = [Quality::Low, Quality::Medium, Quality::High]
            .into_iter()
            .zip([180, 360, 720]);
        let codec = |mime: &str| TrackCodec {
            mime: mime.to_owned(),
            fmtp: String::new(),
            cid: String::new(),
            mid: String::new(),
            layers: announced.clone().map(layer).collect(),
        };
        publisher.info.codecs = vec![codec("video/vp9"), codec("video/vp8")];
        let mut nodes = [0, 1].map(|node| router(now, node, 1));
        for (node, other) in [(0, 1), (1, 0)] {
            nodes[node].set_link(now, node_id(other), BootId(1), address(other));
        }
        nodes[0].publish(now, PUBLISHER, &publisher.info, Epoch(1));
        nodes[0].set_receive(now, PUBLISHER, vec![publisher.section.clone()]);
        nodes[0].peer_connected(now, PUBLISHER);
        nodes[0].relay_to(now, &publisher.info.sid, node_id(1));
        nodes[1].relay_from(now, &publisher.info, node_id(0), Epoch(1));
        Self {
            now,
            nodes,
            sent: Sent::default(),
            section: publisher.section,
            heights: heights.to_vec(),
            answered_plis: 0,
            picture: 0,
            frame: 0,
            sequence: 65_000,
        }
    }

    fn subscribe(&mut self, node: usize, peer: u64, mime: &str, settings: Settings) {
        let mut section = Subscriber::new(peer, TRACK, Kind::Video, true).section;
        section.mime = mime.to_owned();
        section.extensions.playout_delay = Some(5);
        self.nodes[node].subscribe(self.now, PeerId(peer), &TRACK.into(), settings);
        self.nodes[node].set_send(self.now, PeerId(peer), vec![section]);
        self.nodes[node].peer_connected(self.now, PeerId(peer));
    }

    /// Encodes the next picture. Each payload ends with the publisher's picture id.
    fn encode(&mut self) -> Vec<Vec<u8>> {
        let is_key = self.picture == 0 || self.sent.plis > self.answered_plis;
        self.answered_plis = self.sent.plis;
        self.picture += 1;
        let temporal = if is_key { 0 } else { self.picture as u8 % 2 };
        let count = self.heights.len() as u8;
        let mut packets = vec![];
        for (spatial, part) in (0..count).flat_map(|s| (0..PACKETS_PER_FRAME).map(move |p| (s, p)))
        {
            let is_start = part == 0;
            let is_end = part + 1 == PACKETS_PER_FRAME;
            let has_structure = is_key && spatial == 0 && is_start;
            let flags = [
                !is_key,
                true,
                true,
                is_start,
                is_end,
                has_structure,
                !is_key,
            ];
            let mut payload = vec![
                flags
                    .into_iter()
                    .fold(1, |byte, flag| byte << 1 | u8::from(flag)),
            ];
            payload.extend((self.picture | 0x8000).to_be_bytes());
            payload.push(temporal << 5 | 0x10 | spatial << 1 | u8::from(is_key && spatial > 0));
            payload.extend((!is_key).then_some(0x04));
            if has_structure {
                payload.push((count - 1) << 5 | 0x10);
                let sizes = self.heights.iter().flat_map(|height| [height; 2]);
                payload.extend(sizes.flat_map(|side| side.to_be_bytes()));
            }
            payload.resize(100 << spatial, 0);
            payload.extend(self.picture.to_be_bytes());
            self.frame += u16::from(is_start);
            self.sequence = self.sequence.wrapping_add(1);
            let fields = Fields {
                marker: is_end && spatial + 1 == count,
                payload_type: 96,
                sequence: self.sequence,
                timestamp: u32::from(self.picture) * 3_000,
                ssrc: self.section.ssrcs[0].0,
            };
            let [high, low] = self.frame.to_be_bytes();
            let extensions = [(7, vec![0, high, low]), (6, vec![9; 16])];
            packets.push(build(fields, &extensions, &payload));
        }
        packets
    }

    /// Runs for `pictures`, each of which passes through `network`.
    fn run_with(&mut self, pictures: usize, mut network: impl FnMut(Vec<Vec<u8>>) -> Vec<Vec<u8>>) {
        for _ in 0..pictures {
            self.now += Duration::from_millis(33);
            for mut packet in network(self.encode()) {
                let _ = self.nodes[0].handle_rtp(self.now, PUBLISHER, &mut packet, &mut self.sent);
            }
            for node in 0..2 {
                let relayed = self
                    .sent
                    .relayed
                    .extract_if(.., |(to, _)| *to == address(node));
                for (to, mut bytes) in relayed.collect::<Vec<_>>() {
                    let _ = self.nodes[node].handle_relay(self.now, to, &mut bytes, &mut self.sent);
                }
                assert!(self.nodes[node].forward(self.now, &mut self.sent));
                self.nodes[node].handle_timeout(self.now, &mut self.sent);
            }
        }
    }

    fn run(&mut self, pictures: usize) {
        self.run_with(pictures, |packets| packets);
    }

    /// Returns a subscriber's frames. Asserts that no sequence number is missing or used twice, and
    /// that the frame numbers rise.
    fn frames(&self, peer: u64) -> Vec<Frame> {
        let packets = self.sent.rtp[&PeerId(peer)].iter();
        let mut packets: Vec<_> = packets
            .map(|one| (Header::parse(one).expect("RTP"), one))
            .collect();
        packets.sort_by_key(|(header, _)| header.sequence);
        assert!(
            packets
                .windows(2)
                .all(|two| two[0].0.sequence + 1 == two[1].0.sequence)
        );
        packets.retain(|(header, _)| !header.payload.is_empty());
        let mut last_number = 0;
        let frames = packets.chunks_exact(PACKETS_PER_FRAME.into()).map(|frame| {
            let (header, bytes) = &frame[frame.len() - 1];
            let payload = &bytes[header.payload.clone()];
            let spatial = vp9::inspect(payload)
                .and_then(|one| one.spatial)
                .expect("VP9");
            assert!(
                spatial.is_end && !frame[0].0.marker,
                "a frame is incomplete"
            );
            let number = dependencies::frame_number(&extension(bytes, 7)).expect("present");
            assert!(std::mem::replace(&mut last_number, number) < number);
            Frame {
                picture: u16::from_be_bytes(*payload.last_chunk().expect("long enough")),
                spatial: spatial.layer,
                is_key_picture: payload[0] & 0x40 == 0,
                marker: header.marker,
            }
        });
        frames.collect()
    }

    /// Returns the spatial layers that a subscriber showed in turn. Asserts that each was decodable.
    fn shown(&self, peer: u64) -> Vec<u8> {
        let frames = self.frames(peer);
        let mut shown = vec![];
        for picture in frames.chunk_by(|one, other| one.picture == other.picture) {
            let (top, lower) = picture.split_last().expect("not empty");
            assert!(
                top.marker && lower.iter().all(|one| !one.marker),
                "{picture:?}"
            );
            if top.is_key_picture {
                assert_eq!(lower.len(), usize::from(top.spatial), "{picture:?}");
                shown.push(top.spatial);
            } else {
                assert_eq!(
                    (lower.len(), shown.last()),
                    (0, Some(&top.spatial)),
                    "{picture:?}"
                );
            }
        }
        shown.dedup();
        shown
    }
}

fn extension(packet: &[u8], id: u8) -> Vec<u8> {
    let (profile, range) = Header::parse(packet)
        .expect("RTP")
        .extension
        .expect("present");
    let found = elements(profile, &packet[range]).find(|(own, _)| *own == id);
    found.map_or(vec![], |(_, value)| value.to_vec())
}

fn wanting(quality: Quality) -> Settings {
    Settings {
        quality,
        ..Settings::default()
    }
}

#[test]
fn each_subscriber_gets_one_spatial_layer_and_switches_at_a_key_picture() {
    let mut call = Call::new(&[180, 360, 720]);
    for (node, peer) in [(0, 2), (1, 3)] {
        call.subscribe(node, peer, "video/vp9", wanting(Quality::Low));
    }
    call.run(60);
    for quality in [Quality::High, Quality::Medium, Quality::Low] {
        for (node, peer) in [(0, 2), (1, 3)] {
            call.nodes[node].set_settings(call.now, PeerId(peer), &TRACK.into(), wanting(quality));
        }
        call.run(60);
    }
    assert_eq!(call.shown(2), [0, 2, 1, 0]);
    assert_eq!(call.shown(3), [0, 2, 1, 0]);
}

#[test]
fn relay_carries_only_the_wanted_spatial_layer() {
    let mut call = Call::new(&[180, 360, 720]);
    call.subscribe(1, 2, "video/vp9", wanting(Quality::Medium));
    call.run(60);
    let relayed = |call: &Call| call.nodes[0].stats(call.now).relays[0].bytes;
    let before = relayed(&call);
    call.run(30);
    assert_eq!(
        relayed(&call) - before,
        30 * u64::from(PACKETS_PER_FRAME) * 202
    );
}

#[test]
fn late_packets_leave_no_gap_in_any_layer() {
    for late in 0..12 {
        let mut call = Call::new(&[180, 360, 720]);
        let qualities = [Quality::Low, Quality::Medium, Quality::High];
        for (peer, quality) in (2..).zip(qualities) {
            call.subscribe(0, peer, "video/vp9", wanting(quality));
        }
        call.run(40);
        // Up to three packets of a picture arrive after the next picture.
        let mut held = vec![];
        let mut is_holding = false;
        call.run_with(20, |mut packets| {
            is_holding = !is_holding;
            match is_holding {
                true => {
                    held = packets
                        .drain(late % 6..(late % 6 + 1 + late / 6 * 2).min(6))
                        .collect()
                }
                false => packets.append(&mut held),
            }
            packets
        });
        call.run(2);
        for (peer, layer) in (2..).zip(0..3) {
            assert_eq!(call.shown(peer).last(), Some(&layer));
            let frames = call.frames(peer);
            assert_eq!(
                frames.iter().filter(|one| one.picture > 40).count(),
                22,
                "{late}"
            );
        }
    }
}

#[test]
fn key_picture_is_split_when_its_first_packet_arrives_last() {
    let mut call = Call::new(&[180, 360, 720]);
    call.run_with(1, |mut packets| {
        packets.rotate_left(1);
        packets
    });
    call.run(5);
    call.subscribe(0, 2, "video/vp9", wanting(Quality::Low));
    call.run(10);
    assert_eq!(
        (call.frames(2)[0].picture, call.sent.plis),
        (1, 0),
        "starts from the cache"
    );
    assert_eq!(call.shown(2), [0]);
}

/// At 640×360, livekit-client 2.25 announces three layers and Chromium 156 sends two.
#[test]
fn spatial_layers_get_the_announced_quality_of_their_size() {
    for (heights, medium) in [([360, 720], 0), ([180, 360], 1)] {
        let mut call = Call::new(&heights);
        call.subscribe(0, 2, "video/vp9", wanting(Quality::Medium));
        call.run(60);
        assert_eq!(call.shown(2).last(), Some(&medium));
    }
}

#[test]
fn subscriber_misses_no_picture_when_the_publisher_drops_its_top_layer() {
    let mut call = Call::new(&[180, 360, 720]);
    call.subscribe(0, 2, "video/vp9", Settings::default());
    call.run(60);
    call.heights.pop();
    call.sent.plis += 1;
    call.run(10);
    assert!(call.shown(2).ends_with(&[2, 1]));
    let frames = call.frames(2);
    assert_eq!(
        frames
            .iter()
            .filter(|one| one.picture > 60 && one.marker)
            .count(),
        10
    );
}

#[test]
fn frame_rate_limit_drops_the_upper_temporal_layer_and_keeps_the_picture_ids() {
    let mut call = Call::new(&[180, 360, 720]);
    let settings = Settings {
        fps_max: 15,
        ..Settings::default()
    };
    call.subscribe(0, 2, "video/vp9", settings);
    call.run(120);
    let frames = call.frames(2);
    assert!(frames.iter().rev().take(10).all(|one| one.picture % 2 == 0));
    let ids = call.sent.rtp[&PeerId(2)]
        .iter()
        .rev()
        .step_by(2)
        .take(2)
        .map(|packet| {
            let payload = &packet[Header::parse(packet).expect("RTP").payload];
            vp9::inspect(payload).expect("VP9").descriptor.picture_id
        });
    assert_eq!(ids.reduce(u16::abs_diff), Some(2));
}

#[test]
fn malformed_payload_header_and_descriptor_are_counted_and_dropped() {
    let mut call = Call::new(&[180, 360, 720]);
    call.subscribe(0, 2, "video/vp9", Settings::default());
    call.run(30);
    let ssrc = call.section.ssrcs[0].0;
    call.run_with(30, |packets| {
        let header = Header::parse(&packets[0]).expect("RTP");
        let fields = Fields {
            marker: false,
            payload_type: 96,
            sequence: header.sequence,
            timestamp: header.timestamp,
            ssrc,
        };
        let truncated = build(fields, &[], &[0xa0]);
        let short = build(
            fields,
            &[(IDS.dependencies.expect("set"), vec![0])],
            &[0x40, 1],
        );
        [vec![truncated, short], packets].concat()
    });
    assert_eq!(
        call.nodes[0]
            .stats(call.now)
            .discards
            .get(Discard::Malformed),
        60
    );
    assert_eq!(call.shown(2).last(), Some(&2));
}

#[test]
fn playout_delay_and_capture_time_reach_a_subscriber_behind_a_relay() {
    let mut call = Call::new(&[180]);
    let settings = Settings {
        playout_delay: PlayoutDelay::new(800, 0),
        ..Settings::default()
    };
    call.subscribe(1, 2, "video/vp9", settings);
    call.run(30);
    for packet in &call.sent.rtp[&PeerId(2)] {
        assert_eq!(extension(packet, 5), [0x05, 0x03, 0xe8]);
        assert_eq!(extension(packet, 6), [9; 8]);
    }
}

#[test]
fn backup_codec_is_requested_across_a_relay_and_only_while_it_is_needed() {
    let mut call = Call::new(&[180, 360, 720]);
    let requested = |call: &mut Call| {
        let events = std::iter::from_fn(|| call.nodes[0].poll_event());
        let qualities = events.filter_map(|event| match event {
            Event::QualityWanted {
                role: CodecRole::Backup,
                quality,
                ..
            } => Some(quality),
            _ => None,
        });
        qualities.collect::<Vec<_>>()
    };
    call.subscribe(1, 2, "video/vp9", Settings::default());
    call.run(30);
    assert_eq!(requested(&mut call), []);
    let settings = Settings {
        backup_quality: Some(Quality::Medium),
        ..wanting(Quality::Low)
    };
    call.subscribe(1, 3, "video/vp8", settings);
    call.run(30);
    assert_eq!(requested(&mut call), [Quality::Medium]);

    let mut backup = Publisher::single(9, TRACK);
    backup.section.mid = "2".to_owned();
    backup.section.is_backup = true;
    let sections = vec![call.section.clone(), backup.section.clone()];
    call.nodes[0].set_receive(call.now, PUBLISHER, sections);
    let start = call.now;
    let mut now = call.now;
    let mut plis = call.sent.plis;
    for _ in 0..60 {
        now += Duration::from_millis(33);
        if std::mem::replace(&mut plis, call.sent.plis) < plis {
            let mut pli = [0; 12];
            rtcp::Writer::new(&mut pli).pli(1, backup.section.ssrcs[0].0);
            backup.receive_rtcp(now, &pli);
        }
        let media = backup
            .step(now, start)
            .into_iter()
            .filter(|one| !one.is_rtcp);
        let media: Vec<_> = media.map(|one| one.bytes).collect();
        call.run_with(1, |packets| [packets, media.clone()].concat());
    }
    let first = &call.sent.rtp[&PeerId(3)][0];
    let payload = &first[Header::parse(first).expect("RTP").payload];
    let size =
        crate::codec::inspect(Codec::Vp8, payload).map(|one| one.layers.map(|all| all.sizes[0]));
    assert_eq!(
        size,
        Ok(Some(Some(Size {
            width: 160,
            height: 90
        })))
    );
    assert_eq!(call.shown(2).last(), Some(&2));

    call.nodes[1].unsubscribe(call.now, PeerId(3), &TRACK.into());
    call.run(200);
    assert_eq!(requested(&mut call), [Quality::Off]);
}
