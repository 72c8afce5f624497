//! Fuzzes a media engine on a virtual clock, with scripted clients and a scripted second node.
//!
//! ICE checks and relay packets are correctly authenticated, so that they reach the engine's logic.
//! The input chooses fields, order, commands and delays. The engine must not panic, spin on a timer
//! or send unbounded output.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use aws_lc_rs::hmac;
use flotilla_media::codec::Codec;
use flotilla_media::command::{Channel, Command, PeerId, PeerRole, Quirks, Settings};
use flotilla_media::engine::Engine;
use flotilla_media::event::Event;
use flotilla_media::relay::keys::{DirectionKey, HEAD_LEN, LinkEnd};
use flotilla_media::relay::message::{self, Clock, LayerRequest, Media, Status, TrackRef};
use flotilla_media::rtp::extension::ForwardedExtensions;
use flotilla_model::fixture;
use flotilla_model::id::{BootId, Epoch, NodeId, TrackSid, fnv1a};
use flotilla_model::track::{Kind, Layer, Quality, Source, Track, TrackCodec};
use flotilla_model::unit::Size;

use super::draw::Draw;

const OFFER: &str = include_str!("../../../src/media/peer/sdp/captures/js-happy-07-offer.sdp");
const TRACKS: [&str; 4] = ["TR_AM", "TR_VC", "TR_x", "TR_y"];
const PEERS: usize = 4;
/// Maximum number of datagrams that one step may produce.
const TRANSMITS_MAX: usize = 100_000;

struct World {
    now: Instant,
    engine: Engine,
    link: DirectionKey,
    counter: u64,
    ufrags: [Option<(String, String)>; PEERS],
    offer: u32,
}

/// Entry point of the `engine` fuzz target.
pub(crate) fn run(bytes: &[u8]) {
    let mut draw = Draw::new(bytes);
    let now = Instant::now();
    let end = |node| LinkEnd {
        node: NodeId(node),
        boot: BootId(node),
    };
    let mut world = World {
        now,
        engine: super::engine(now),
        link: DirectionKey::derive(&[1; 32], 0, end(2), end(1)),
        counter: 1,
        ufrags: Default::default(),
        offer: 0,
    };
    world.command(Command::SetLink {
        node: NodeId(2),
        boot: BootId(2),
        address: node_address(),
    });
    while !draw.is_empty() {
        world.step(&mut draw);
        world.settle();
    }
}

fn node_address() -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 2], 7882))
}

fn client_address(peer: usize, path: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 1, peer as u8], 5000 + u16::from(path % 3)))
}

impl World {
    fn command(&mut self, command: Command) {
        self.engine.handle_command(self.now, command);
    }

    fn step(&mut self, draw: &mut Draw<'_>) {
        match draw.byte() % 12 {
            0..=2 => self.random_command(draw),
            3 => self.check(draw),
            4 => {
                let from = client_address(draw.number(PEERS), draw.byte());
                let mut bytes = draw.bytes().to_vec();
                self.engine.handle_datagram(self.now, from, &mut bytes);
            }
            5 => self.time(Duration::from_millis(u64::from(draw.byte()))),
            6 => self.time(Duration::from_millis(u64::from(draw.u16()))),
            _ => self.relay(draw),
        }
    }

    fn random_command(&mut self, draw: &mut Draw<'_>) {
        let peer = PeerId(draw.number(PEERS) as u64);
        let sid = TrackSid::from(*draw.pick(&TRACKS));
        let settings = Settings {
            enabled: draw.flag(),
            quality: *draw.pick(&[Quality::High, Quality::Medium, Quality::Low, Quality::Off]),
            fps_max: u32::from(draw.byte()),
            ..Settings::default()
        };
        let command = match draw.byte() % 19 {
            0 | 1 => Command::CreatePeer {
                peer,
                role: *draw.pick(&[PeerRole::Single, PeerRole::Subscriber, PeerRole::Publisher]),
                negotiated_channels: draw.flag(),
                quirks: Quirks {
                    no_packet_trailer: true,
                    no_red: draw.flag(),
                    no_h264: draw.flag(),
                    forgets_codecs: draw.flag(),
                    ..Quirks::default()
                },
                restore: None,
            },
            2 => Command::ClosePeer { peer },
            3 | 4 => {
                self.offer += 1;
                Command::Offer {
                    peer,
                    id: self.offer,
                    sdp: Box::new(edited(draw).into()),
                }
            }
            5 => Command::Answer {
                peer,
                id: u32::from(draw.byte()),
                sdp: Box::new(edited(draw).into()),
            },
            6 => Command::RestartIce { peer },
            7 => Command::Candidate {
                peer,
                candidate: draw.text(),
            },
            8 => Command::Publish {
                peer,
                track: track(sid, draw),
                epoch: Epoch(u64::from(draw.byte() % 4)),
            },
            9 => Command::Unpublish { track: sid },
            10 => Command::SetMuted {
                track: sid,
                muted: draw.flag(),
            },
            11 | 12 => Command::Subscribe {
                peer,
                track: sid,
                stream: "PA_x|TR".to_owned(),
                settings,
            },
            13 => Command::Unsubscribe { peer, track: sid },
            14 => Command::SetSettings {
                peer,
                track: sid,
                settings,
            },
            15 => Command::SendData {
                peer,
                channel: *draw.pick(&[Channel::Reliable, Channel::Lossy, Channel::DataTrack]),
                payload: draw.bytes().to_vec().into(),
                share: None,
                tracking: None,
            },
            16 => match draw.byte() % 4 {
                0 => Command::RemoveLink { node: NodeId(2) },
                1 => Command::Export { peer },
                _ => Command::SetLink {
                    node: NodeId(2),
                    boot: BootId(2),
                    address: node_address(),
                },
            },
            17 => Command::RelayFrom {
                track: track(sid, draw),
                node: NodeId(2),
                epoch: Epoch(u64::from(draw.byte() % 4)),
            },
            _ if draw.flag() => Command::RelayTo {
                track: sid,
                node: NodeId(2),
            },
            _ => Command::StopRelayTo {
                track: sid,
                node: NodeId(2),
            },
        };
        self.command(command);
    }

    /// Sends the engine an ICE check with valid credentials.
    fn check(&mut self, draw: &mut Draw<'_>) {
        let peer = draw.number(PEERS);
        let Some((ufrag, password)) = self.ufrags[peer].clone() else {
            return;
        };
        let mut check = check(&ufrag, &password, draw.flag(), draw);
        let from = client_address(peer, draw.byte());
        self.engine.handle_datagram(self.now, from, &mut check);
    }

    /// Sends the engine a correctly encrypted relay packet from the scripted second node.
    fn relay(&mut self, draw: &mut Draw<'_>) {
        let mut packet = [0; 2048];
        let room = &mut packet[HEAD_LEN..];
        let sid = draw.pick(&TRACKS);
        let track = TrackRef {
            hash: fnv1a(sid.as_bytes()),
            epoch: u64::from(draw.byte() % 4),
        };
        let layer = draw.byte() % 4;
        let length = match draw.byte() % 8 {
            0..=3 => {
                let media = Media {
                    dependencies: draw.pick::<&[u8]>(&[
                        &[],
                        &[0xc0, 0, 42, 0x80, 0, 0xe0],
                        &[0xc0, 0, 43],
                    ]),
                    track,
                    layer,
                    generation: draw.byte() % 4,
                    codec: Codec::from_number(draw.byte() % 10),
                    clock_rate: u32::from(draw.byte()) * 1000,
                    marker: draw.flag(),
                    is_repair: draw.flag(),
                    extensions: extensions(draw),
                    sequence: if draw.flag() {
                        draw.u32()
                    } else {
                        u32::from(draw.byte())
                    },
                    timestamp: draw.u32(),
                    age: Duration::from_micros(u64::from(draw.u16())),
                };
                message::write_media(room, &media, draw.bytes())
            }
            4 => {
                let wants: Vec<LayerRequest> = (0..draw.number(4))
                    .map(|_| LayerRequest {
                        track,
                        layers: draw.byte(),
                        key_frames: draw.byte(),
                        qualities: [draw.byte(), draw.byte()],
                        fraction_lost: draw.byte(),
                    })
                    .collect();
                message::write_layer_requests(room, &wants)
            }
            5 => {
                let first = u64::from(draw.u32());
                let numbers = [first, first + 1 + u64::from(draw.byte())];
                message::write_nack(room, track, layer, &numbers).0
            }
            6 => {
                let status = Status {
                    track,
                    live: draw.byte(),
                    is_muted: draw.flag(),
                    ignores_pli: draw.flag(),
                    details: None,
                    clock: draw.flag().then(|| Clock {
                        layer,
                        ntp: u64::from(draw.u32()) << 32,
                        rtp: draw.u32(),
                        age: Duration::from_micros(u64::from(draw.u16())),
                    }),
                };
                message::write_status(room, &status)
            }
            _ => {
                // Encrypt arbitrary bytes with the valid key, so that they pass authentication and
                // reach the parser.
                let plain = draw.bytes();
                room[..plain.len()].copy_from_slice(plain);
                plain.len()
            }
        };
        self.counter += 1 + u64::from(draw.byte() % 4);
        let length = self.link.seal(&mut packet, length, self.counter);
        let bytes = &mut packet[..length];
        self.engine.handle_datagram(self.now, node_address(), bytes);
    }

    fn time(&mut self, by: Duration) {
        let end = self.now + by;
        let mut turns = 0;
        while let Some(due) = self.engine.deadline().filter(|due| *due <= end) {
            self.now = self.now.max(due);
            self.engine.handle_timeout(self.now);
            self.settle();
            turns += 1;
            assert!(turns < 100_000, "the deadline does not advance");
        }
        self.now = end;
    }

    fn settle(&mut self) {
        let mut sent = 0;
        while let flotilla_media::engine::Output::Send(transmits) =
            self.engine.poll_output(self.now)
        {
            for datagram in transmits.datagrams() {
                assert!(
                    transmits.bytes(datagram).len() <= flotilla_media::transmit::DATAGRAM_LEN_MAX
                );
                sent += 1;
            }
            transmits.clear();
            assert!(sent < TRANSMITS_MAX, "unbounded output");
        }
        while let Some(event) = self.engine.poll_event() {
            let (Event::Answer { peer, sdp, .. } | Event::Offer { peer, sdp, .. }) = event else {
                continue;
            };
            let value = |name: &str| {
                let found = sdp.lines().find_map(|line| line.strip_prefix(name));
                found.map(|value| value.trim().to_owned())
            };
            if let (Some(ufrag), Some(password)) = (value("a=ice-ufrag:"), value("a=ice-pwd:"))
                && let Some(known) = self.ufrags.get_mut(peer.0 as usize)
            {
                *known = Some((ufrag, password));
            }
        }
    }
}

/// Returns a browser's SDP offer with a few lines removed or changed.
fn edited(draw: &mut Draw<'_>) -> String {
    let mut lines: Vec<String> = OFFER.lines().map(ToOwned::to_owned).collect();
    for _ in 0..draw.number(4) {
        let at = usize::from(draw.u16()) % lines.len();
        match draw.byte() % 4 {
            0 => drop(lines.remove(at)),
            1 => lines[at] = draw.text(),
            2 => {
                let line = lines[at].clone();
                lines.insert(at, line);
            }
            _ => lines[at].push_str(&draw.text()),
        }
    }
    lines.join("\r\n") + "\r\n"
}

fn extensions(draw: &mut Draw<'_>) -> ForwardedExtensions {
    let mut extensions = ForwardedExtensions::default();
    if draw.flag() {
        extensions.audio_level = Some(draw.byte());
    }
    if draw.flag() {
        extensions.capture_time = Some([draw.byte(); 8]);
    }
    extensions
}

fn track(sid: TrackSid, draw: &mut Draw<'_>) -> Box<Track> {
    let kind = *draw.pick(&[Kind::Video, Kind::Audio]);
    let mime = match kind {
        Kind::Audio => "audio/opus",
        Kind::Video => *draw.pick(&["video/vp8", "video/h264", "video/vp9", "video/av1", ""]),
    };
    let layer = |quality| Layer {
        quality,
        size: Size {
            width: 320,
            height: 180,
        },
        bitrate_bps: 100_000,
        rid: String::new(),
        ssrc: 0,
        repair_ssrc: 0,
    };
    let layers = [Quality::Low, Quality::Medium, Quality::High];
    let count = draw.number(4);
    Box::new(Track {
        kind,
        source: Source::Unknown,
        muted: draw.flag(),
        size: Size {
            width: 1280,
            height: 720,
        },
        simulcast: count > 1,
        codecs: vec![TrackCodec {
            mime: mime.to_owned(),
            fmtp: String::new(),
            cid: "cid".to_owned(),
            mid: String::new(),
            layers: layers.into_iter().take(count).map(layer).collect(),
        }],
        announced: false,
        ..fixture::track(sid.as_str())
    })
}

/// A STUN binding request (RFC 8489) with user name, role, integrity and fingerprint.
fn check(ufrag: &str, password: &str, nominate: bool, draw: &mut Draw<'_>) -> Vec<u8> {
    let mut packet = vec![0x00, 0x01, 0, 0, 0x21, 0x12, 0xa4, 0x42];
    packet.extend([draw.byte(); 12]);
    let attribute = |packet: &mut Vec<u8>, kind: u16, value: &[u8]| {
        packet.extend(kind.to_be_bytes());
        packet.extend((value.len() as u16).to_be_bytes());
        packet.extend(value);
        packet.resize(packet.len().next_multiple_of(4), 0);
    };
    attribute(&mut packet, 0x0006, format!("{ufrag}:them").as_bytes());
    attribute(&mut packet, 0x802a, &[1; 8]);
    attribute(&mut packet, 0x0024, &draw.u32().to_be_bytes());
    if nominate {
        attribute(&mut packet, 0x0025, &[]);
    }
    if draw.flag() {
        let kind = draw.u16();
        let value = draw.bytes();
        attribute(&mut packet, kind, value);
    }
    let set_length = |packet: &mut Vec<u8>, more: usize| {
        let length = (packet.len() - 20 + more) as u16;
        packet[2..4].copy_from_slice(&length.to_be_bytes());
    };
    set_length(&mut packet, 24);
    let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, password.as_bytes());
    let tag = hmac::sign(&key, &packet);
    attribute(&mut packet, 0x0008, tag.as_ref());
    set_length(&mut packet, 8);
    let sum = crc32(&packet) ^ 0x5354_554e;
    attribute(&mut packet, 0x8028, &sum.to_be_bytes());
    packet
}

fn crc32(bytes: &[u8]) -> u32 {
    !bytes.iter().fold(!0_u32, |sum, byte| {
        (0..8).fold(sum ^ u32::from(*byte), |sum, _| {
            (sum >> 1) ^ (0xedb8_8320 & (sum & 1).wrapping_neg())
        })
    })
}
