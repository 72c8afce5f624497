//! A simulated subscriber behind a narrow link. It sends transport-cc feedback, NACKs and PLIs, and
//! records when each video frame becomes decodable.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use flotilla_model::track::Kind;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::clients::IDS;
use crate::codec::vp8;
use crate::parameters::SendSection;
use crate::rtp::extension;
use crate::rtp::packet::Header;
use crate::rtp::rtcp::Writer;
use crate::rtp::sequence::{extend_16, first_extended};
use crate::rtp::twcc::Arrivals;

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// The link from the node to the viewer. The reverse direction has only the delay.
#[derive(Clone, Copy, Debug)]
pub(super) struct Link {
    pub(super) kbit: u64,
    /// Length of the drop-tail queue.
    pub(super) queue_ms: u64,
    /// If not 0, the link is a policer: it has no queue, but a token bucket of this many bytes.
    pub(super) bucket: u64,
    pub(super) delay_ms: u64,
    pub(super) jitter_ms: u64,
    pub(super) loss: f64,
    /// Larger packets are dropped, as by a full queue that counts bytes.
    pub(super) len_max: usize,
}

impl Link {
    pub(super) const fn of(kbit: u64) -> Self {
        Self {
            kbit,
            queue_ms: 200,
            bucket: 0,
            delay_ms: 20,
            jitter_ms: 2,
            loss: 0.0,
            len_max: usize::MAX,
        }
    }
}

struct Packet {
    descriptor: crate::codec::Descriptor,
    is_key: bool,
    is_frame_start: bool,
    marker: bool,
    layer: u8,
}

/// The receiver of one video track.
#[derive(Default)]
pub(super) struct Decoder {
    packets: BTreeMap<u64, Packet>,
    highest: Option<u64>,
    /// The first sequence number and the picture id of the next frame.
    next: Option<(u64, u16)>,
    /// When each missing packet is requested next.
    missing: BTreeMap<u64, Instant>,
    pli_at: Option<Instant>,
    /// The time and the simulcast layer of each decoded frame.
    pub(super) frames: Vec<(Instant, u8)>,
}

impl Decoder {
    fn receive(&mut self, now: Instant, sequence: u16, marker: bool, payload: &[u8]) {
        let number = self.highest.map_or_else(
            || first_extended(sequence),
            |highest| extend_16(highest, sequence),
        );
        let gap = self.highest.map_or(number, |highest| highest + 1)..number;
        self.missing
            .extend(gap.take(1_000).map(|missing| (missing, now)));
        self.missing.remove(&number);
        self.highest = self.highest.max(Some(number));
        if self.next.is_some_and(|(next, _)| number < next) {
            return;
        }
        let inspection = vp8::inspect(payload).expect("is VP8");
        let packet = Packet {
            descriptor: inspection.descriptor,
            is_key: inspection.is_key_frame,
            is_frame_start: inspection.is_frame_start,
            marker,
            layer: payload[payload.len() - 6],
        };
        self.packets.insert(number, packet);
        while self.decode(now) {}
    }

    /// Decodes the next frame or a later key frame, if it is complete.
    fn decode(&mut self, now: Instant) -> bool {
        let next = self.next;
        let mut starts = self.packets.iter().filter(|(number, packet)| {
            packet.is_key || next.is_some_and(|(next, _)| next == **number)
        });
        let complete = starts.find_map(|(start, first)| {
            let mut contiguous =
                (*start..).map_while(|number| Some((number, self.packets.get(&number)?)));
            Some((first, contiguous.find(|(_, packet)| packet.marker)?.0))
        });
        let Some((first, last)) = complete else {
            return false;
        };
        let picture = first.descriptor.picture_id;
        let is_continued = next.is_some_and(|(_, expected)| expected == picture)
            && self
                .frames
                .last()
                .is_some_and(|(_, layer)| *layer == first.layer);
        // The late rest of a dropped frame only fills its sequence numbers.
        if first.is_frame_start {
            assert!(first.is_key || is_continued);
            self.frames.push((now, first.layer));
        }
        self.next = Some((last + 1, (picture + 1) & 0x7fff));
        self.packets = self.packets.split_off(&(last + 1));
        self.missing = self.missing.split_off(&(last + 1));
        self.pli_at = Some(now + ms(3_000));
        true
    }

    fn request(&mut self, now: Instant, rtt: Duration, ssrc: u32, writer: &mut Writer<'_>) {
        let due = self
            .missing
            .iter_mut()
            .filter(|(_, at)| **at <= now)
            .take(100);
        let due = due.map(|(number, at)| {
            *at = now + rtt;
            *number as u16
        });
        let due: Vec<u16> = due.collect();
        if !due.is_empty() {
            writer.nack(1, ssrc, &due);
        }
        if !self.packets.is_empty() && self.pli_at.is_some_and(|at| at <= now) {
            self.pli_at = Some(now + ms(3_000));
            writer.pli(1, ssrc);
        }
    }
}

pub(super) struct Viewer {
    pub(super) link: Link,
    pub(super) sections: Vec<SendSection>,
    /// The decoders of the video sections, by the section's index.
    pub(super) decoders: BTreeMap<usize, Decoder>,
    /// The time of each audio packet that the link dropped.
    pub(super) audio_losses: Vec<Instant>,
    pub(super) padding_bytes: usize,
    rng: ChaCha8Rng,
    start: Instant,
    /// When the link's queue is empty, or its bucket full.
    pub(super) idle_at: Instant,
    down: VecDeque<(Instant, Vec<u8>)>,
    up: VecDeque<(Instant, Vec<u8>)>,
    arrivals: Arrivals,
}

impl Viewer {
    pub(super) fn new(now: Instant, link: Link, sections: Vec<SendSection>, seed: u64) -> Self {
        Self {
            link,
            sections,
            decoders: BTreeMap::new(),
            audio_losses: vec![],
            padding_bytes: 0,
            rng: ChaCha8Rng::seed_from_u64(seed),
            start: now,
            idle_at: now,
            down: VecDeque::new(),
            up: VecDeque::new(),
            arrivals: Arrivals::default(),
        }
    }

    /// Passes an RTP packet into the link.
    pub(super) fn send(&mut self, now: Instant, bytes: Vec<u8>) {
        let link = self.link;
        let time_of = |bytes: u64| Duration::from_micros(bytes * 8_000 / link.kbit);
        let backlog_max = if link.bucket > 0 {
            time_of(link.bucket)
        } else {
            ms(link.queue_ms)
        };
        if self.idle_at > now + backlog_max
            || bytes.len() > link.len_max
            || self.rng.random_bool(link.loss)
        {
            self.audio_losses
                .extend((bytes[1] & 0x7f == 111).then_some(now));
            return;
        }
        self.idle_at = self.idle_at.max(now) + time_of(bytes.len() as u64 + 44);
        let left = if link.bucket > 0 { now } else { self.idle_at };
        let jitter = Duration::from_micros(self.rng.random_range(0..=link.jitter_ms * 1_000));
        let previous = self.down.back().map_or(now, |(at, _)| *at);
        self.down
            .push_back((previous.max(left + ms(link.delay_ms) + jitter), bytes));
    }

    /// Receives what has crossed the link. Returns the RTCP packets that reach the node now.
    pub(super) fn step(&mut self, now: Instant) -> Vec<Vec<u8>> {
        while let Some((at, bytes)) = self.down.pop_front_if(|(at, _)| *at <= now) {
            self.receive(at, &bytes);
        }
        let elapsed = (now - self.start).as_millis();
        if elapsed.is_multiple_of(10) {
            let mut buffer = [0; 4_000];
            let mut writer = Writer::new(&mut buffer);
            if elapsed.is_multiple_of(50) && self.arrivals.is_pending() {
                writer.twcc(|body| self.arrivals.write(1, 2, body));
            }
            if elapsed.is_multiple_of(500) {
                writer.receiver_report(1, &[]);
            }
            for (index, decoder) in &mut self.decoders {
                let rtt = ms(2 * self.link.delay_ms + 30);
                decoder.request(now, rtt, self.sections[*index].ssrc, &mut writer);
            }
            let len = writer.len();
            if len > 0 {
                self.up
                    .push_back((now + ms(self.link.delay_ms), buffer[..len].to_vec()));
            }
        }
        let due = std::iter::from_fn(|| self.up.pop_front_if(|(at, _)| *at <= now));
        due.map(|(_, bytes)| bytes).collect()
    }

    fn receive(&mut self, now: Instant, bytes: &[u8]) {
        let header = Header::parse(bytes).expect("is well formed");
        let index = self
            .sections
            .iter()
            .position(|one| [one.ssrc, one.rtx_ssrc].contains(&header.ssrc));
        let index = index.expect("has a known SSRC");
        let (profile, elements) = header.extension.clone().expect("has extensions");
        let number = extension::read(&IDS, profile, &bytes[elements]).0.twcc;
        assert_eq!(number.is_some(), self.sections[index].kind == Kind::Video);
        let Some(number) = number else {
            return;
        };
        self.arrivals
            .record(number, (now - self.start).as_micros() as u64 + 1_000_000);
        let (sequence, payload) = match &bytes[header.payload.clone()] {
            [] => return self.padding_bytes += bytes.len(),
            [high, low, rest @ ..] if header.ssrc != self.sections[index].ssrc => {
                (u16::from_be_bytes([*high, *low]), rest)
            }
            payload => (header.sequence, payload),
        };
        self.decoders
            .entry(index)
            .or_default()
            .receive(now, sequence, header.marker, payload);
    }
}
