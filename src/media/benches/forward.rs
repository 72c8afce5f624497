//! Measures the CPU cost of forwarding: router, header rewriting and SRTP, without the kernel.
//!
//! One publisher sends frames of eight 1,200-byte packets to between 1 and 800 subscribers. As in
//! the engine, each copy is protected with its subscriber's key in the transmit queue. Prints
//! nanoseconds per forwarded packet, using the best of several runs to reduce noise.
//!
//! Each packet has a dependency descriptor, as Chromium's do. The VP9 publisher sends two lower
//! spatial layers as well, which no subscriber gets.
//!
//! `cargo bench -p flotilla-media --bench forward`

#![expect(clippy::print_stdout, reason = "a benchmark prints its table")]

use std::hint::black_box;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use flotilla_media::codec::Codec;
use flotilla_media::command::{PeerId, Settings};
use flotilla_media::forward::subscription::HOT_LEN;
use flotilla_media::forward::{Router, RouterConfig};
use flotilla_media::index::IdMap;
use flotilla_media::parameters::{
    ExtensionIds, Feedback, ReceiveCodec, ReceiveSection, SendSection,
};
use flotilla_media::peer::srtp::{Profile, RTP_OVERHEAD_MAX, SrtpSender, server_contexts};
use flotilla_media::rtp::packet::{Fields, HEADER_LEN};
use flotilla_media::transmit::TransmitQueue;
use flotilla_media::wire::Wire;
use flotilla_model::fixture;
use flotilla_model::id::{BootId, Epoch, NodeId};
use flotilla_model::track::Kind;

const PUBLISHER: PeerId = PeerId(1);
const PAYLOAD_LEN: usize = 1_180;
const PACKETS_PER_FRAME: usize = 8;
/// Packets per frame of each spatial layer of VP9.
const SPATIAL_PACKETS: [usize; 3] = [1, 3, PACKETS_PER_FRAME];
/// Offset of the payload in the publisher's packets.
const PAYLOAD_AT: usize = HEADER_LEN + 12;
const RUNS: usize = 9;
/// Forwarded packets per run. A run takes a few milliseconds, so it is rarely preempted.
const FORWARDED_PER_RUN: usize = 24_000;

/// Applies SRTP and writes into a transmit queue, as the engine does.
struct SrtpWire {
    senders: IdMap<PeerId, (SocketAddr, Option<SrtpSender>)>,
    queue: TransmitQueue,
    sent: usize,
}

impl Wire for SrtpWire {
    fn send_rtp(&mut self, peer: PeerId, write: impl FnOnce(&mut [u8]) -> usize) {
        let Some((to, sender)) = self.senders.get_mut(&peer) else {
            return;
        };
        self.sent += 1;
        self.queue.push_with((*to).into(), |buffer| {
            let room = buffer.len() - RTP_OVERHEAD_MAX;
            let len = write(&mut buffer[..room]);
            match sender {
                Some(sender) if len > 0 => sender.protect_rtp(buffer, len).unwrap_or(0),
                _ => len,
            }
        });
    }

    fn is_full(&self) -> bool {
        self.queue.is_nearly_full()
    }

    fn send_rtcp(&mut self, _: PeerId, write: impl FnOnce(&mut [u8]) -> usize) {
        let mut buffer = [0; 1_472];
        black_box(write(&mut buffer));
    }

    fn send_relay(&mut self, _: SocketAddr, write: impl FnOnce(&mut [u8]) -> usize) {
        let mut buffer = [0; 1_472];
        black_box(write(&mut buffer));
    }
}

struct Bench {
    codec: Codec,
    now: Instant,
    router: Router,
    wire: SrtpWire,
    sequence: u16,
    timestamp: u32,
    packet: Vec<u8>,
}

impl Bench {
    fn new(start: Instant, subscribers: u64, codec: Codec, profile: Option<Profile>) -> Self {
        let mime = if codec == Codec::Vp9 {
            "video/vp9"
        } else {
            "video/vp8"
        };
        let config = RouterConfig {
            has_congestion_control: true,
            audio_repair_wait: Duration::ZERO,
            has_audio_copies: true,
            cache_bytes_max: 1 << 30,
            node: NodeId(1),
            boot: BootId(1),
            shard: 0,
            counters_from: 0,
            relay_secrets: [1; 32].into(),
            seed: [2; 32],
        };
        let mut router = Router::new(start, config);
        router.publish(start, PUBLISHER, &fixture::track("TR_v"), Epoch(1));
        router.set_receive(start, PUBLISHER, vec![receive_section(mime)]);
        let mut senders = IdMap::default();
        for index in 0..subscribers {
            let peer = PeerId(2 + index);
            router.subscribe(start, peer, &"TR_v".into(), Settings::default());
            router.set_send(start, peer, vec![send_section(index as u32, mime)]);
            router.peer_connected(start, peer);
            let to = SocketAddr::from(([10, 0, (index >> 8) as u8, index as u8], 5_000));
            senders.insert(peer, (to, profile.map(|profile| sender(profile, index))));
        }
        let mut packet = vec![0; HEADER_LEN];
        packet.extend_from_slice(&[0xbe, 0xde, 0, 2, 0x31, 0, 0, 0x72, 0, 0, 0, 0]);
        packet.extend_from_slice(&[0x5a; PAYLOAD_LEN]);
        Self {
            codec,
            now: start,
            router,
            wire: SrtpWire {
                senders,
                queue: TransmitQueue::new(256),
                sent: 0,
            },
            sequence: 0,
            timestamp: 0,
            packet,
        }
    }

    fn frame(&mut self, is_key: bool) {
        self.now += Duration::from_millis(33);
        self.timestamp = self.timestamp.wrapping_add(2_970);
        let lowest = if self.codec == Codec::Vp9 { 0 } else { 2 };
        for (layer, count) in SPATIAL_PACKETS.into_iter().enumerate().skip(lowest) {
            for part in 0..count {
                self.receive(is_key, layer as u8, [part == 0, part + 1 == count]);
            }
        }
        while !self.router.forward(self.now, &mut self.wire) {
            black_box(self.wire.queue.arena());
            self.wire.queue.clear();
        }
        if self.router.deadline().is_some_and(|at| at <= self.now) {
            self.router.handle_timeout(self.now, &mut self.wire);
        }
        while self.router.poll_event().is_some() {}
    }

    /// Passes the router one packet of a frame of the spatial `layer`.
    fn receive(&mut self, is_key: bool, layer: u8, [is_start, is_end]: [bool; 2]) {
        self.sequence = self.sequence.wrapping_add(1);
        let fields = Fields {
            marker: is_end && layer == 2,
            payload_type: 96,
            sequence: self.sequence,
            timestamp: self.timestamp,
            ssrc: 1_000,
        };
        if let Some(header) = self.packet.first_chunk_mut() {
            fields.write(header, true);
        }
        self.packet[17..19].copy_from_slice(&self.sequence.to_be_bytes());
        let [high, low] = (self.timestamp as u16 | 0x8000).to_be_bytes();
        let start = u8::from(is_start);
        let end = u8::from(is_end);
        let descriptor = if self.codec == Codec::Vp9 {
            let has_structure = is_key && is_start && layer == 0;
            let flags = if is_key { 0xb0 } else { 0xf1 } | u8::from(has_structure) << 1;
            // The last byte is a reference, or declares three layers.
            [flags | start << 3 | end << 2, high, low, layer << 1, 0x40]
        } else {
            [0x80 | start << 4, 0x80, high, low, u8::from(!is_key)]
        };
        self.packet[PAYLOAD_AT..][..5].copy_from_slice(&descriptor);
        let Self { router, wire, .. } = self;
        assert_eq!(
            router.handle_rtp(self.now, PUBLISHER, &mut self.packet, wire),
            Ok(())
        );
    }

    /// Runs the benchmark once. Returns the time per forwarded packet, in nanoseconds.
    fn run(&mut self, clock: impl Fn() -> Instant) -> f64 {
        let subscribers = self.wire.senders.len();
        let frames = (FORWARDED_PER_RUN / subscribers / PACKETS_PER_FRAME).max(4);
        let frames = frames.min(1_000);
        let before = self.wire.sent;
        let start = clock();
        for _ in 0..frames {
            self.frame(false);
        }
        let elapsed = clock() - start;
        let sent = self.wire.sent - before;
        assert_eq!(sent, frames * PACKETS_PER_FRAME * subscribers);
        elapsed.as_nanos() as f64 / sent as f64
    }
}

fn receive_section(mime: &str) -> ReceiveSection {
    ReceiveSection {
        is_backup: false,
        lacks_sizes: false,
        mid: "0".to_owned(),
        track: "TR_v".into(),
        kind: Kind::Video,
        codecs: vec![ReceiveCodec {
            pt: 96,
            rtx_pt: Some(97),
            mime: mime.to_owned(),
            clock_rate: 90_000,
            ..ReceiveCodec::default()
        }],
        extensions: ExtensionIds {
            twcc: Some(3),
            dependencies: Some(7),
            ..ExtensionIds::default()
        },
        rids: vec![],
        ssrcs: vec![(1_000, Some(1_001))],
        learned: vec![],
        feedback: Feedback {
            nack: true,
            pli: true,
            may_ignore_pli: false,
            twcc: true,
            remb: true,
        },
    }
}

fn send_section(index: u32, mime: &str) -> SendSection {
    SendSection {
        strips_trailer: false,
        mid: "1".to_owned(),
        track: "TR_v".into(),
        kind: Kind::Video,
        pt: 96,
        rtx_pt: Some(97),
        ssrc: 10_000 + index * 2,
        rtx_ssrc: 10_001 + index * 2,
        extensions: ExtensionIds {
            mid: Some(4),
            abs_send_time: Some(2),
            dependencies: Some(7),
            ..ExtensionIds::default()
        },
        mime: mime.to_owned(),
        clock_rate: 90_000,
        fmtp: String::new(),
    }
}

fn sender(profile: Profile, index: u64) -> SrtpSender {
    let mut material = vec![0; profile.material_len()];
    for (offset, byte) in material.iter_mut().enumerate() {
        *byte = (index as usize * 31 + offset * 7) as u8;
    }
    let (sender, _) = server_contexts(profile, &material).expect("the profile's own length");
    sender
}

#[expect(clippy::disallowed_methods, reason = "a benchmark measures time")]
fn main() {
    let profiles = [
        ("no SRTP", Codec::Vp8, None),
        ("AES-CM, SHA1", Codec::Vp8, Some(Profile::Aes128CmSha1_80)),
        ("AES-128-GCM", Codec::Vp8, Some(Profile::Aes128Gcm)),
        ("VP9 SVC, GCM", Codec::Vp9, Some(Profile::Aes128Gcm)),
    ];
    println!("ns per forwarded packet (1,200 bytes; hot record {HOT_LEN} bytes), best of {RUNS}");
    print!("{:>12}", "subscribers");
    for (name, ..) in profiles {
        print!("{name:>15}");
    }
    println!();
    for subscribers in [1, 5, 50, 250, 800] {
        print!("{subscribers:>12}");
        for (_, codec, profile) in profiles {
            let mut bench = Bench::new(Instant::now(), subscribers, codec, profile);
            // Warm up with key frames, until all subscriptions have the top layer.
            for _ in 0..60 {
                bench.frame(true);
            }
            let best = (0..RUNS)
                .map(|_| bench.run(Instant::now))
                .fold(f64::INFINITY, f64::min);
            print!("{best:>15.0}");
        }
        println!();
    }
}
