//! Simulated clients. The publisher supports simulcast, RTX and PLI. The subscriber sends NACKs and
//! validates every frame.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use flotilla_model::fixture;
use flotilla_model::track::{Kind, Quality, Track as TrackInfo};

use crate::codec::{Descriptor, red, vp8};
use crate::command::{PeerId, Settings};
use crate::parameters::{ExtensionIds, Feedback, ReceiveCodec, ReceiveSection, SendSection};
use crate::rtp::packet::{Fields, HEADER_LEN, Header};
use crate::rtp::rtcp::{self, Packet, ReportBlock, SenderInfo, Writer};
use crate::rtp::sequence::{distance_32, extend_16, first_extended};

pub(super) const IDS: ExtensionIds = ExtensionIds {
    mid: Some(4),
    rid: Some(10),
    repaired_rid: Some(11),
    audio_level: Some(1),
    twcc: Some(3),
    abs_send_time: Some(2),
    playout_delay: None,
    capture_time: Some(6),
    dependencies: Some(7),
};

/// The publishers' NTP time at the start of a test, in 32.32 fixed point seconds.
const NTP_START: u64 = 3_900_000_000 << 32;

pub(super) struct Outgoing {
    pub(super) bytes: Vec<u8>,
    pub(super) is_rtcp: bool,
}

/// Send state of one simulcast layer.
pub(super) struct Encoding {
    rid: &'static str,
    ssrc: u32,
    rtx_ssrc: u32,
    packets_per_frame: u16,
    sequence: u16,
    rtx_sequence: u16,
    timestamp_start: u32,
    picture: u16,
    tl0: u8,
    needs_key_frame: bool,
    pub(super) is_paused: bool,
    history: VecDeque<(u16, Vec<u8>)>,
    pub(super) plis: Vec<Instant>,
    pub(super) nacked: u64,
    pub(super) reports: u64,
}

pub(super) struct Publisher {
    pub(super) peer: PeerId,
    pub(super) info: TrackInfo,
    pub(super) section: ReceiveSection,
    pub(super) encodings: Vec<Encoding>,
    has_rtx: bool,
    /// Whether packets carry the rid and mid extensions. Cleared by the first RTCP packet.
    sends_rid_and_mid: bool,
    /// Whether RTX packets carry the repaired-rid extension.
    pub(super) sends_repaired_rid: bool,
    pub(super) sends_reports: bool,
    pub(super) is_stopped: bool,
    frame: u32,
    twcc: u16,
    next_frame: Option<Instant>,
    next_report: Option<Instant>,
    out: Vec<Outgoing>,
    pub(super) twcc_reported: u64,
    pub(super) remb: Option<u64>,
    pub(super) audio_level: Option<u8>,
    start: Option<Instant>,
    /// Padding-only packets after each frame.
    pub(super) padding: u16,
    /// Payload and timestamp of the previous packet, if audio is sent as RED.
    before: Option<(Vec<u8>, u32)>,
    /// Whether to send real bitrates, large key frames and three temporal layers.
    pub(super) is_realistic: bool,
    /// If set, the publisher ignores PLIs, and sends a key frame at this interval in frames.
    pub(super) key_frame_interval: Option<u32>,
}

pub(super) fn track_info(sid: &str, kind: Kind) -> TrackInfo {
    TrackInfo {
        kind,
        simulcast: kind == Kind::Video,
        ..fixture::track(sid)
    }
}

impl Publisher {
    /// Creates a publisher of three simulcast video layers.
    pub(super) fn video(peer: u64, sid: &str, has_rtx: bool) -> Self {
        let layers = [("q", 1), ("h", 3), ("f", 7)];
        let mut publisher = Self::new(peer, sid, Kind::Video, has_rtx);
        publisher.section.rids = layers.iter().map(|(rid, _)| (*rid).to_owned()).collect();
        publisher.encodings = layers
            .iter()
            .enumerate()
            .map(|(index, (rid, packets))| {
                Encoding::new(rid, peer as u32 * 1_000 + index as u32 * 10 + 1, *packets)
            })
            .collect();
        publisher
    }

    /// Creates a publisher of one video layer with declared SSRCs.
    pub(super) fn single(peer: u64, sid: &str) -> Self {
        let mut publisher = Self::new(peer, sid, Kind::Video, true);
        let encoding = Encoding::new("", peer as u32 * 1_000, 5);
        publisher.section.ssrcs = vec![(encoding.ssrc, Some(encoding.rtx_ssrc))];
        publisher.encodings = vec![encoding];
        publisher
    }

    /// Creates a publisher of Opus audio in 20 ms frames.
    pub(super) fn audio(peer: u64, sid: &str) -> Self {
        let mut publisher = Self::new(peer, sid, Kind::Audio, false);
        let encoding = Encoding::new("", peer as u32 * 1_000, 1);
        publisher.section.ssrcs = vec![(encoding.ssrc, None)];
        publisher.encodings = vec![encoding];
        publisher
    }

    /// Creates an audio publisher that uses RED with one redundant block.
    pub(super) fn red(peer: u64, sid: &str) -> Self {
        let mut publisher = Self::audio(peer, sid);
        let red = ReceiveCodec {
            pt: 63,
            mime: "audio/red".to_owned(),
            clock_rate: 48_000,
            channels: 2,
            fmtp: "111/111".to_owned(),
            ..ReceiveCodec::default()
        };
        publisher.section.codecs.insert(0, red);
        publisher.before = Some((vec![], 0));
        publisher
    }

    fn new(peer: u64, sid: &str, kind: Kind, has_rtx: bool) -> Self {
        let codec = match kind {
            Kind::Video => ReceiveCodec {
                pt: 96,
                rtx_pt: has_rtx.then_some(97),
                mime: "video/vp8".to_owned(),
                clock_rate: 90_000,
                ..ReceiveCodec::default()
            },
            Kind::Audio => ReceiveCodec {
                pt: 111,
                rtx_pt: None,
                mime: "audio/opus".to_owned(),
                clock_rate: 48_000,
                channels: 2,
                ..ReceiveCodec::default()
            },
        };
        Self {
            peer: PeerId(peer),
            info: track_info(sid, kind),
            section: ReceiveSection {
                mid: "1".to_owned(),
                track: sid.into(),
                kind,
                is_backup: false,
                lacks_sizes: false,
                codecs: vec![codec],
                extensions: IDS,
                rids: vec![],
                ssrcs: vec![],
                learned: vec![],
                feedback: Feedback {
                    nack: true,
                    pli: true,
                    may_ignore_pli: false,
                    twcc: true,
                    remb: true,
                },
            },
            encodings: vec![],
            has_rtx,
            sends_rid_and_mid: true,
            sends_repaired_rid: true,
            sends_reports: true,
            is_stopped: false,
            frame: 0,
            twcc: 60_000,
            next_frame: None,
            next_report: None,
            out: vec![],
            twcc_reported: 0,
            remb: None,
            audio_level: None,
            start: None,
            padding: 0,
            before: None,
            is_realistic: false,
            key_frame_interval: None,
        }
    }

    pub(super) fn step(&mut self, now: Instant, start: Instant) -> Vec<Outgoing> {
        self.start = Some(start);
        if !self.is_stopped && self.next_frame.is_none_or(|at| at <= now) {
            let interval = match self.info.kind {
                Kind::Video => 33,
                Kind::Audio => 20,
            };
            self.next_frame = Some(now + Duration::from_millis(interval));
            self.frame += 1;
            for index in 0..self.encodings.len() {
                if !self.encodings[index].is_paused {
                    self.send_frame(now, index);
                }
            }
        }
        if self.sends_reports && self.next_report.is_none_or(|at| at <= now) {
            if self.next_report.is_some() && !self.is_stopped {
                self.send_reports(now);
            }
            self.next_report = Some(now + Duration::from_millis(700));
        }
        std::mem::take(&mut self.out)
    }

    fn clock_rate(&self) -> u32 {
        self.section.codecs[0].clock_rate
    }

    fn elapsed(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.start.expect("stepped"))
    }

    fn timestamp(&self, now: Instant, index: usize) -> u32 {
        let ticks = self.elapsed(now).as_millis() as u32 * (self.clock_rate() / 1_000);
        self.encodings[index].timestamp_start.wrapping_add(ticks)
    }

    fn send_frame(&mut self, now: Instant, index: usize) {
        let timestamp = self.timestamp(now, index);
        let captured = self.elapsed(now).as_millis() as u32;
        let frame = self.frame;
        let kind = self.info.kind;
        let encoding = &mut self.encodings[index];
        let is_asked = std::mem::take(&mut encoding.needs_key_frame) || kind == Kind::Audio;
        let is_key = (self.key_frame_interval).map_or(is_asked, |frames| frame % frames == 1);
        encoding.picture = (encoding.picture + 1) & 0x7fff;
        let is_realistic = self.is_realistic;
        // The descriptor's last byte: the temporal layer and the layer sync bit.
        let pattern: &[u8] = if is_realistic {
            &[0, 0xa0, 0x60, 0x80]
        } else {
            &[0, 0x40]
        };
        let temporal = if is_key {
            0
        } else {
            pattern[frame as usize % pattern.len()]
        };
        encoding.tl0 = encoding.tl0.wrapping_add(u8::from(temporal == 0));
        let (key_factor, filler) = match (is_realistic, kind) {
            (false, _) => (2, 0),
            (true, Kind::Audio) => (1, 200),
            (true, Kind::Video) => (5, [620, 420, 980][index]),
        };
        let count = encoding.packets_per_frame * if is_key { key_factor } else { 1 };
        for part in 0..count {
            let mut payload = vec![];
            if kind == Kind::Video {
                let encoding = &self.encodings[index];
                let [high, low] = (encoding.picture | 0x8000).to_be_bytes();
                let first = if part == 0 { 0x90 } else { 0x80 };
                payload.extend_from_slice(&[first, 0xe0, high, low, encoding.tl0]);
                payload.push(temporal);
                payload.extend_from_slice(&[u8::from(!is_key), 0, 0]);
                if is_key && part == 0 {
                    payload.extend_from_slice(&[0x9d, 0x01, 0x2a]);
                    payload.extend_from_slice(&(160_u16 << index).to_le_bytes());
                    payload.extend_from_slice(&(90_u16 << index).to_le_bytes());
                }
            } else {
                payload.push(0xfc); // CELT, 20 ms
            }
            payload.resize(payload.len() + filler, 0);
            payload.extend_from_slice(&frame.to_be_bytes());
            payload.extend_from_slice(&part.to_be_bytes());
            payload.extend_from_slice(&count.to_be_bytes());
            payload.extend_from_slice(&[index as u8, u8::from(is_key)]);
            payload.extend_from_slice(&captured.to_be_bytes());
            self.send_packet(index, timestamp, part + 1 == count, &payload);
        }
        for _ in 0..self.padding {
            self.send_packet(index, timestamp, false, &[]);
        }
    }

    fn send_packet(&mut self, index: usize, timestamp: u32, marker: bool, payload: &[u8]) {
        let mut wrapped = vec![];
        if let Some((before, at)) = &mut self.before {
            let redundant =
                (!before.is_empty()).then_some((timestamp.wrapping_sub(*at), &before[..]));
            wrapped.resize(red::len(redundant, payload), 0);
            red::write(&mut wrapped, 111, redundant, payload);
            *before = payload.to_vec();
            *at = timestamp;
        }
        let payload = if self.before.is_some() {
            &wrapped
        } else {
            payload
        };
        let encoding = &mut self.encodings[index];
        encoding.sequence = encoding.sequence.wrapping_add(1);
        let fields = Fields {
            marker,
            payload_type: self.section.codecs[0].pt,
            sequence: encoding.sequence,
            timestamp,
            ssrc: encoding.ssrc,
        };
        if !payload.is_empty() {
            let kept = build(fields, &[], payload);
            encoding.history.push_back((encoding.sequence, kept));
            if encoding.history.len() > 1_000 {
                encoding.history.pop_front();
            }
        }
        let rid = encoding.rid;
        let mut elements = vec![(3, self.next_twcc())];
        if self.sends_rid_and_mid {
            elements.push((4, b"1".to_vec()));
            if !rid.is_empty() {
                elements.push((10, rid.as_bytes().to_vec()));
            }
        }
        if let Some(level) = self.audio_level {
            elements.push((1, vec![level]));
        }
        let mut bytes = build(fields, &elements, payload);
        if payload.is_empty() {
            bytes[0] |= 0x20;
            bytes.extend_from_slice(&[0, 0, 0, 4]);
        }
        self.out.push(Outgoing {
            bytes,
            is_rtcp: false,
        });
    }

    fn next_twcc(&mut self) -> Vec<u8> {
        self.twcc = self.twcc.wrapping_add(1);
        self.twcc.to_be_bytes().to_vec()
    }

    fn send_reports(&mut self, now: Instant) {
        let elapsed = self.elapsed(now);
        for index in 0..self.encodings.len() {
            let info = SenderInfo {
                ntp: NTP_START + crate::receive::report::to_ntp(elapsed),
                rtp: self.timestamp(now, index),
                packets: self.encodings[index].sequence.into(),
                bytes: 1,
            };
            let ssrc = self.encodings[index].ssrc;
            let mut buffer = [0; 100];
            let mut writer = Writer::new(&mut buffer);
            writer.sender_report(ssrc, &info, &[]);
            let len = writer.len();
            self.out.push(Outgoing {
                bytes: buffer[..len].to_vec(),
                is_rtcp: true,
            });
        }
    }

    pub(super) fn receive_rtcp(&mut self, now: Instant, bytes: &[u8]) {
        self.sends_rid_and_mid = false;
        for packet in rtcp::packets(bytes) {
            match packet.expect("well formed") {
                Packet::Pli { media } => {
                    let encoding = self.encoding(media);
                    encoding.plis.push(now);
                    encoding.needs_key_frame = true;
                }
                Packet::Nack { media, pairs } => {
                    let mut sequences = vec![];
                    pairs
                        .sequences()
                        .for_each(|sequence| sequences.push(sequence));
                    for sequence in sequences {
                        self.resend(media, sequence);
                    }
                }
                Packet::Twcc(whole) => {
                    crate::rtp::twcc::read(whole, |_, at| {
                        self.twcc_reported += u64::from(at.is_some());
                    });
                }
                Packet::ReceiverReport { blocks, .. } => {
                    for block in blocks {
                        self.encoding(block.ssrc).reports += 1;
                    }
                }
                Packet::Remb { bitrate_bps, .. } => self.remb = Some(bitrate_bps),
                Packet::ReferenceTime(_) => {}
                other => panic!("unexpected {other:?}"),
            }
        }
    }

    fn encoding(&mut self, ssrc: u32) -> &mut Encoding {
        self.encodings
            .iter_mut()
            .find(|encoding| encoding.ssrc == ssrc)
            .expect("feedback about a stream that exists")
    }

    fn resend(&mut self, media: u32, sequence: u16) {
        let has_rtx = self.has_rtx;
        let sends_repaired_rid = self.sends_repaired_rid;
        let stamp = self.next_twcc();
        let encoding = self.encoding(media);
        encoding.nacked += 1;
        let Some((_, kept)) = encoding
            .history
            .iter()
            .find(|(known, _)| *known == sequence)
        else {
            return;
        };
        let header = Header::parse(kept).expect("own packet");
        let mut fields = Fields {
            marker: header.marker,
            payload_type: header.payload_type,
            sequence,
            timestamp: header.timestamp,
            ssrc: encoding.ssrc,
        };
        let mut payload = kept[header.payload].to_vec();
        let mut elements = vec![(3, stamp)];
        if has_rtx {
            encoding.rtx_sequence = encoding.rtx_sequence.wrapping_add(1);
            fields.payload_type = 97;
            fields.sequence = encoding.rtx_sequence;
            fields.ssrc = encoding.rtx_ssrc;
            payload.splice(0..0, sequence.to_be_bytes());
            if sends_repaired_rid && !encoding.rid.is_empty() {
                elements.push((4, b"1".to_vec()));
                elements.push((11, encoding.rid.as_bytes().to_vec()));
            }
        }
        let bytes = build(fields, &elements, &payload);
        self.out.push(Outgoing {
            bytes,
            is_rtcp: false,
        });
    }
}

impl Encoding {
    fn new(rid: &'static str, ssrc: u32, packets_per_frame: u16) -> Self {
        Self {
            rid,
            ssrc,
            rtx_ssrc: ssrc + 1,
            packets_per_frame,
            sequence: (ssrc as u16).wrapping_mul(40_503),
            rtx_sequence: 7,
            timestamp_start: ssrc.wrapping_mul(0x9e37_79b9),
            picture: (ssrc as u16).wrapping_mul(911) & 0x7fff,
            tl0: ssrc as u8,
            needs_key_frame: true,
            is_paused: false,
            history: VecDeque::new(),
            plis: vec![],
            nacked: 0,
            reports: 0,
        }
    }
}

pub(super) fn build(fields: Fields, elements: &[(u8, Vec<u8>)], payload: &[u8]) -> Vec<u8> {
    let mut head = [0; HEADER_LEN];
    fields.write(&mut head, !elements.is_empty());
    let mut bytes = head.to_vec();
    if !elements.is_empty() {
        let mut block = vec![];
        for (id, value) in elements {
            block.push(id << 4 | (value.len() - 1) as u8);
            block.extend_from_slice(value);
        }
        block.resize(block.len().next_multiple_of(4), 0);
        bytes.extend_from_slice(&[0xbe, 0xde, 0, (block.len() / 4) as u8]);
        bytes.extend_from_slice(&block);
    }
    bytes.extend_from_slice(payload);
    bytes
}

/// A media packet received by a subscriber.
#[derive(Clone, Debug)]
struct ReceivedPacket {
    timestamp: u32,
    marker: bool,
    payload: Vec<u8>,
}

/// A frame reassembled by a subscriber.
#[derive(Clone, Debug)]
pub(super) struct Frame {
    pub(super) layer: u8,
    pub(super) is_key: bool,
    pub(super) number: u32,
    pub(super) captured_ms: u32,
    timestamp: u32,
    picture: Option<(u16, u8)>,
    is_complete: bool,
}

pub(super) struct Subscriber {
    pub(super) peer: PeerId,
    pub(super) section: SendSection,
    pub(super) settings: Settings,
    packets: BTreeMap<u64, ReceivedPacket>,
    highest: Option<u64>,
    missing: BTreeMap<u64, (Instant, u32)>,
    pub(super) uses_nack: bool,
    /// Interval at which this subscriber sends PLIs, or `None` for no periodic PLIs.
    pub(super) pli_every: Option<Duration>,
    next_pli: Option<Instant>,
    next_report: Option<Instant>,
    pub(super) sender_reports: Vec<(Instant, SenderInfo)>,
    /// REMB estimate to report, in bits per second.
    pub(super) remb: Option<u64>,
    /// Raw packets by SSRC and sequence number, to detect SRTP index reuse.
    by_sequence: BTreeMap<(u32, u16), Vec<u8>>,
    pub(super) arrived: Vec<(Instant, u32)>,
    /// Number of redundant RED blocks received.
    pub(super) repeated: usize,
}

impl Subscriber {
    pub(super) fn new(peer: u64, sid: &str, kind: Kind, has_rtx: bool) -> Self {
        Self {
            peer: PeerId(peer),
            section: SendSection {
                strips_trailer: false,
                mid: "5".to_owned(),
                track: sid.into(),
                kind,
                pt: match kind {
                    Kind::Video => 120,
                    Kind::Audio => 111,
                },
                rtx_pt: (has_rtx && kind == Kind::Video).then_some(121),
                ssrc: peer as u32 * 1_000 + 7,
                rtx_ssrc: peer as u32 * 1_000 + 8,
                extensions: ExtensionIds { twcc: None, ..IDS },
                mime: match kind {
                    Kind::Video => "video/VP8".to_owned(),
                    Kind::Audio => "audio/opus".to_owned(),
                },
                clock_rate: if kind == Kind::Audio { 48_000 } else { 90_000 },
                fmtp: String::new(),
            },
            settings: Settings::default(),
            packets: BTreeMap::new(),
            highest: None,
            missing: BTreeMap::new(),
            uses_nack: true,
            pli_every: None,
            next_pli: None,
            next_report: None,
            sender_reports: vec![],
            remb: None,
            by_sequence: BTreeMap::new(),
            arrived: vec![],
            repeated: 0,
        }
    }

    /// Creates an audio subscriber that negotiated RED.
    pub(super) fn red(peer: u64, sid: &str) -> Self {
        let mut subscriber = Self::new(peer, sid, Kind::Audio, false);
        subscriber.section.pt = 63;
        subscriber.section.mime = "audio/red".to_owned();
        subscriber.section.fmtp = "111/111".to_owned();
        subscriber
    }

    pub(super) fn with_quality(mut self, quality: Quality) -> Self {
        self.settings.quality = quality;
        self
    }

    pub(super) fn receive_rtp(&mut self, now: Instant, bytes: &[u8]) {
        let header = Header::parse(bytes).expect("well formed");
        let key = (header.ssrc, header.sequence);
        let known = self
            .by_sequence
            .entry(key)
            .or_insert_with(|| bytes.to_vec());
        assert_eq!(known, bytes, "one index protects two different packets");
        let mut payload = &bytes[header.payload.clone()];
        let mut sequence = header.sequence;
        if header.ssrc == self.section.rtx_ssrc {
            assert_eq!(Some(header.payload_type), self.section.rtx_pt);
            let (original, rest) = payload.split_first_chunk().expect("original number");
            sequence = u16::from_be_bytes(*original);
            payload = rest;
        } else {
            assert_eq!(header.payload_type, self.section.pt);
            assert_eq!(header.ssrc, self.section.ssrc);
        }
        if self.section.pt == 63 {
            let blocks = red::parse(payload).expect("well formed");
            self.repeated += blocks.redundant.iter().flatten().count();
            payload = blocks.primary;
        }
        let number = self
            .highest
            .map_or_else(|| first_extended(sequence), |h| extend_16(h, sequence));
        self.arrived.push((now, header.timestamp));
        if let Some(highest) = self.highest {
            for missing in highest + 1..number {
                self.missing.insert(missing, (now, 0));
            }
        }
        self.missing.remove(&number);
        self.highest = Some(self.highest.map_or(number, |highest| highest.max(number)));
        self.packets
            .entry(number)
            .or_insert_with(|| ReceivedPacket {
                timestamp: header.timestamp,
                marker: header.marker,
                payload: payload.to_vec(),
            });
    }

    pub(super) fn receive_rtcp(&mut self, now: Instant, bytes: &[u8]) {
        for packet in rtcp::packets(bytes) {
            match packet.expect("well formed") {
                Packet::SenderReport { ssrc, info, .. } => {
                    assert_eq!(ssrc, self.section.ssrc);
                    self.sender_reports.push((now, info));
                }
                other => panic!("unexpected {other:?}"),
            }
        }
    }

    pub(super) fn step(&mut self, now: Instant) -> Vec<Vec<u8>> {
        let mut out = vec![];
        let sender = 99;
        let media = self.section.ssrc;
        let mut rtcp = |build: &dyn Fn(&mut Writer<'_>)| {
            let mut buffer = [0; 1_200];
            let mut writer = Writer::new(&mut buffer);
            build(&mut writer);
            let len = writer.len();
            out.push(buffer[..len].to_vec());
        };
        if self.uses_nack {
            let mut due = vec![];
            self.missing.retain(|number, (at, tries)| {
                if now.saturating_duration_since(*at) > Duration::from_millis(60) && *tries > 0
                    || *tries == 0 && now.saturating_duration_since(*at) > Duration::from_millis(15)
                {
                    due.push(*number as u16);
                    *at = now;
                    *tries += 1;
                }
                *tries < 12
            });
            if !due.is_empty() {
                rtcp(&|writer| {
                    writer.nack(sender, media, &due);
                });
            }
        }
        if self.next_report.is_none_or(|at| at <= now) {
            self.next_report = Some(now + Duration::from_millis(500));
            if let Some(highest) = self.highest {
                let last = self.sender_reports.last();
                let block = ReportBlock {
                    ssrc: media,
                    highest_sequence: highest as u32,
                    packets_lost: self.gaps() as i32,
                    last_report: last.map_or(0, |(_, info)| (info.ntp >> 16) as u32),
                    delay: last.map_or(0, |(at, _)| {
                        (crate::receive::report::to_ntp(now - *at) >> 16) as u32
                    }),
                    ..ReportBlock::default()
                };
                let remb = self.remb;
                rtcp(&|writer| {
                    writer.receiver_report(sender, &[block]);
                    if let Some(remb) = remb {
                        writer.remb(sender, remb, &[media]);
                    }
                });
            }
        }
        if let Some(every) = self.pli_every
            && self.next_pli.is_none_or(|at| at <= now)
        {
            self.next_pli = Some(now + every);
            rtcp(&|writer| {
                writer.pli(sender, media);
            });
        }
        out
    }

    /// Returns the fraction of sequence numbers received, ignoring the newest 100.
    pub(super) fn delivered(&self) -> f64 {
        let first = *self.packets.keys().next().expect("something arrived");
        let last = *self.packets.keys().next_back().expect("something arrived");
        let end = last.saturating_sub(100).max(first + 1);
        let got = self.packets.range(first..end).count();
        got as f64 / (end - first) as f64
    }

    /// Sends a NACK for the newest received packets, to trigger retransmissions without packet
    /// loss.
    pub(super) fn nack_newest(&mut self, now: Instant) {
        let newest = self.packets.keys().rev().take(20);
        self.missing
            .extend(newest.map(|number| (*number, (now, 0))));
    }

    /// Returns the capture time of every payload received, including redundant RED blocks.
    pub(super) fn capture_times_ms(&self) -> Vec<u32> {
        let mut payloads = vec![];
        for bytes in self.by_sequence.values() {
            let payload = &bytes[Header::parse(bytes).expect("well formed").payload];
            payloads.push(payload);
            if self.section.pt == 63 {
                let blocks = red::parse(payload).expect("well formed");
                payloads.extend(
                    blocks
                        .redundant
                        .into_iter()
                        .flatten()
                        .map(|(_, block)| block),
                );
            }
        }
        let tails = payloads
            .iter()
            .filter_map(|payload| payload.last_chunk::<14>());
        tails
            .map(|&[.., a, b, c, d]| u32::from_be_bytes([a, b, c, d]))
            .collect()
    }

    pub(super) fn packets(&self) -> usize {
        self.packets.len()
    }

    /// Counts the missing sequence numbers between the first and last packet.
    pub(super) fn gaps(&self) -> usize {
        let first = self.packets.keys().next().copied().unwrap_or(0);
        let last = self.packets.keys().next_back().copied().unwrap_or(0);
        (last - first + 1) as usize - self.packets.len()
    }

    /// Reassembles frames in sequence number order.
    pub(super) fn frames(&self) -> Vec<Frame> {
        let mut frames: Vec<Frame> = vec![];
        let mut parts = 0;
        for got in self.packets.values() {
            let Some((descriptor, tail)) = parse(&got.payload) else {
                continue;
            };
            let [
                n0,
                n1,
                n2,
                n3,
                p0,
                p1,
                c0,
                c1,
                layer,
                is_key,
                t0,
                t1,
                t2,
                t3,
            ] = tail;
            let part = u16::from_be_bytes([p0, p1]);
            let count = u16::from_be_bytes([c0, c1]);
            let is_new = frames
                .last()
                .is_none_or(|frame| frame.timestamp != got.timestamp);
            if is_new {
                parts = 0;
                frames.push(Frame {
                    layer,
                    is_key: is_key == 1,
                    number: u32::from_be_bytes([n0, n1, n2, n3]),
                    captured_ms: u32::from_be_bytes([t0, t1, t2, t3]),
                    timestamp: got.timestamp,
                    picture: descriptor.map(|d| (d.picture_id, d.tl0)),
                    is_complete: false,
                });
            }
            let frame = frames.last_mut().expect("just pushed");
            assert_eq!(frame.layer, layer, "a frame mixes layers");
            if part == parts {
                parts += 1;
            }
            assert_eq!(got.marker, part + 1 == count, "marker");
            frame.is_complete = parts == count;
        }
        frames
    }

    /// Asserts that a decoder could decode every frame. Returns the frames.
    pub(super) fn assert_decodable(&self) -> Vec<Frame> {
        let frames = self.frames();
        assert!(!frames.is_empty(), "nothing arrived");
        assert!(frames[0].is_key, "starts without a key frame");
        // A subscriber cannot detect loss before its first packet, so the first frame may be
        // incomplete.
        let first = self.packets.values().next();
        let part = first
            .and_then(|got| parse(&got.payload))
            .map(|(_, tail)| [tail[4], tail[5]]);
        let begins_late = part != Some([0, 0]);
        for (index, pair) in frames.windows(2).enumerate() {
            let [before, after] = pair else {
                unreachable!()
            };
            assert!(
                distance_32(before.timestamp, after.timestamp) > 0,
                "time runs backwards: {before:?} {after:?}"
            );
            if before.layer != after.layer || after.number != before.number + 1 {
                assert!(
                    after.is_key,
                    "discontinuity without a key frame: {before:?} {after:?}"
                );
            } else {
                let is_excused = index == 0 && begins_late;
                assert!(
                    before.is_complete || is_excused,
                    "incomplete frame: {before:?}"
                );
            }
            if let (Some(before), Some(after)) = (before.picture, after.picture) {
                assert_eq!((before.0 + 1) & 0x7fff, after.0, "picture ids {pair:?}");
                let step = after.1.wrapping_sub(before.1);
                assert!(step <= 1, "TL0PICIDX jumps by {step}");
            }
        }
        frames
    }

    /// Returns the largest drift between RTP time and capture time, in milliseconds.
    pub(super) fn drift_ms(&self, clock_rate: u32) -> i64 {
        let frames = self.frames();
        let first = &frames[0];
        frames
            .iter()
            .map(|frame| {
                let stream = i64::from(distance_32(first.timestamp, frame.timestamp)) * 1_000
                    / i64::from(clock_rate);
                let camera = i64::from(frame.captured_ms) - i64::from(first.captured_ms);
                (stream - camera).abs()
            })
            .max()
            .unwrap_or(0)
    }

    pub(super) fn layers(&self) -> Vec<u8> {
        let mut layers: Vec<u8> = self.frames().iter().map(|frame| frame.layer).collect();
        layers.dedup();
        layers
    }
}

/// Splits a test payload into its VP8 descriptor and its trailing test metadata.
fn parse(payload: &[u8]) -> Option<(Option<Descriptor>, [u8; 14])> {
    let tail = *payload.last_chunk::<14>()?;
    let descriptor = if payload[0] == 0xfc {
        None
    } else {
        vp8::descriptor(payload)
    };
    Some((descriptor, tail))
}
