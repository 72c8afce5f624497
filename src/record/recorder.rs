//! Records one part. All times count from the recorder's creation.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flotilla_media::rtp::packet::Header;

use crate::container::{Format, FormatError, Frame, Muxer, OPUS_FRAME, opus_samples};
use crate::depacketizer::Depacketizer;
use crate::jitter::{JitterBuffer, Moment, Packet, Treatment};
use crate::mixer::{AudioCodec, CONCEAL_MAX, Input, Mixer, Side};

/// How long media waits for reordered packets. A crash loses this much, besides the current chunk.
/// Audio waits longer only for a stream that is behind.
const AUDIO_DELAY: Duration = Duration::from_millis(300);
const VIDEO_DELAY: Duration = Duration::from_millis(600);

/// The next bytes of a part's file.
#[derive(Clone, Debug)]
pub struct Chunk {
    /// What to append. It may be empty in the last chunk.
    pub bytes: Bytes,
    /// What then replaces the file's beginning, where that is possible. Empty before the last chunk.
    pub header: Vec<u8>,
    /// When the part's first sample reached the node.
    pub start: Duration,
    /// The length of the part, with this chunk.
    pub duration: Duration,
}

/// Numbers of packets that are not in the file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Discards {
    /// They cannot be parsed or decoded.
    pub malformed: u64,
    /// They came twice, too late, or faster than real time.
    pub late: u64,
}

/// A stream that a [`Recorder`] takes.
#[derive(Clone, Copy, Debug)]
pub struct Source {
    /// The SSRC of its packets.
    pub ssrc: u32,
    /// Its codec. Video ignores this.
    pub codec: AudioCodec,
    /// Its channels in a mix.
    pub side: Side,
    /// Whether its track is muted. The file does not wait for such a stream.
    pub is_muted: bool,
}

struct Stream {
    packets: JitterBuffer,
    input: Input,
    is_muted: bool,
    has_ended: bool,
}

/// Writes a mix of audio streams, or one stream as it is.
pub struct Recorder {
    format: Format,
    streams: BTreeMap<u32, Stream>,
    mixer: Option<Mixer>,
    video: Depacketizer,
    muxer: Box<dyn Muxer>,
    /// The time of the first frame, in ticks.
    start: Option<i64>,
    /// The time of the last call of [`Self::advance`], in ticks.
    now: i64,
    /// The time up to which audio is written, in ticks.
    written: i64,
    needs_key_frame: bool,
    discards: Discards,
}

impl Recorder {
    /// Creates a recorder that copies the frames of one stream.
    pub fn copying(format: Format) -> Self {
        Self {
            format,
            streams: BTreeMap::new(),
            mixer: None,
            video: Depacketizer::default(),
            muxer: format.muxer(None),
            start: None,
            now: 0,
            written: 0,
            needs_key_frame: false,
            discards: Discards::default(),
        }
    }

    /// Creates a recorder that mixes audio, and encodes it at about this bitrate.
    pub fn mixing(bitrate_bps: u32) -> Self {
        Self {
            mixer: Some(Mixer::new(bitrate_bps)),
            ..Self::copying(Format::Opus)
        }
    }

    /// Replaces the streams. Waiting packets of the others are still recorded.
    pub fn set_streams(&mut self, sources: impl IntoIterator<Item = Source>) {
        self.streams
            .values_mut()
            .for_each(|stream| stream.has_ended = true);
        let treatment = match self.mixer {
            Some(_) => Treatment::Mixed,
            None => Treatment::Copied(self.format),
        };
        for source in sources {
            let stream = self.streams.entry(source.ssrc).or_insert_with(|| Stream {
                packets: JitterBuffer::new(treatment, self.now),
                input: Input::new(source.codec, source.side),
                is_muted: false,
                has_ended: false,
            });
            stream.is_muted = source.is_muted;
            stream.has_ended = false;
        }
    }

    /// Buffers an RTP packet, without decoding it.
    pub fn handle_packet(&mut self, arrived: Duration, packet: &Bytes) {
        let Ok(header) = Header::parse(packet) else {
            self.discards.malformed += 1;
            return;
        };
        let is_taken = self.streams.get_mut(&header.ssrc).is_some_and(|stream| {
            let payload = packet.slice(header.payload);
            stream.packets.push(Packet {
                sequence: header.sequence,
                timestamp: header.timestamp.wrapping_mul(stream.input.scale()),
                marker: header.marker,
                length: match self.format {
                    Format::Opus => stream.input.samples(&payload),
                    _ => 0,
                },
                payload,
                time: self.format.ticks(arrived),
            })
        });
        self.discards.late += u64::from(!is_taken);
    }

    /// Records what is due at `now`, or with `is_last` everything. Returns `None` if the file has not grown.
    ///
    /// # Errors
    /// The container cannot hold a frame.
    pub fn advance(&mut self, now: Duration, is_last: bool) -> Result<Option<Chunk>, FormatError> {
        self.now = self.format.ticks(now);
        let until = self.place(is_last);
        let end = match self.mixer {
            Some(_) => self.mix(until)?,
            None => self.copy(until)?,
        };
        if self.format == Format::Opus && self.start.is_some() {
            self.written = self.written.max(end);
        }
        self.streams
            .retain(|_, stream| !(stream.has_ended && stream.packets.is_empty()));
        let Some(start) = self.start else {
            return Ok(None);
        };
        // A room stays open for a while after its last track. That time is no part of the file.
        if !self.streams.is_empty() {
            self.muxer.fill(end - start)?;
        }
        let bytes = Bytes::from(self.muxer.take(is_last)?);
        let header = if is_last {
            self.muxer.final_header()?
        } else {
            Vec::new()
        };
        Ok((is_last || !bytes.is_empty()).then(|| Chunk {
            bytes,
            header,
            start: self.format.duration(start),
            duration: self.format.duration(self.muxer.end()),
        }))
    }

    /// Returns whether video was dropped since the last call, and still waits for a key frame.
    pub fn take_key_frame_request(&mut self) -> bool {
        std::mem::take(&mut self.needs_key_frame)
    }

    /// Returns the discards since the last call.
    pub fn take_discards(&mut self) -> Discards {
        std::mem::take(&mut self.discards)
    }

    /// Places the waiting packets. Returns the time up to which the file can be written.
    fn place(&mut self, is_last: bool) -> i64 {
        let is_audio = self.format == Format::Opus;
        let delay = if is_audio { AUDIO_DELAY } else { VIDEO_DELAY };
        let reordered_until = self.now - self.format.ticks(delay);
        for stream in self.streams.values_mut() {
            self.discards.late += stream.packets.place(Moment {
                now: self.now,
                reordered_until,
                written: self.written,
                is_last: is_last || stream.has_ended,
            });
        }
        let streams = self.streams.values();
        if is_last {
            let ends = streams.filter_map(|stream| Some(stream.packets.span()?.1));
            return ends.fold(self.now, i64::max);
        }
        let due = match self.mixer {
            Some(_) => reordered_until - CONCEAL_MAX - OPUS_FRAME,
            None => reordered_until,
        };
        streams
            .filter(|stream| is_audio && !stream.has_ended && !stream.is_muted)
            .filter_map(|stream| stream.packets.complete_until(self.now))
            .fold(due, |until, complete| until.min(complete - OPUS_FRAME))
    }

    /// Mixes the frames that begin before `until`, and returns their end.
    fn mix(&mut self, until: i64) -> Result<i64, FormatError> {
        let first = || {
            self.streams
                .values()
                .filter_map(|stream| Some(stream.packets.span()?.0))
                .min()
                .filter(|time| *time < until)
        };
        self.start = self.start.or_else(first);
        let (Some(mixer), Some(start)) = (&mut self.mixer, self.start) else {
            return Ok(until);
        };
        mixer.time = mixer.time.max(start);
        while mixer.time < until {
            for stream in self.streams.values_mut() {
                while let Some((packet, follows_loss)) =
                    stream.packets.pop(mixer.time + OPUS_FRAME + CONCEAL_MAX)
                {
                    if !packet.payload.is_empty() {
                        match mixer.add(&mut stream.input, &packet, follows_loss) {
                            Some(is_in_time) => self.discards.late += u64::from(!is_in_time),
                            None => self.discards.malformed += 1,
                        }
                    }
                }
            }
            if let Some(frame) = mixer.encode() {
                self.muxer.write(Frame {
                    time: frame.time - start,
                    ..frame
                })?;
            }
        }
        Ok(mixer.time)
    }

    /// Copies the frames that begin before `until`, and returns that time.
    fn copy(&mut self, until: i64) -> Result<i64, FormatError> {
        for stream in self.streams.values_mut() {
            while let Some((packet, follows_loss)) = stream.packets.pop(until) {
                let frame = if self.format == Format::Opus {
                    (opus_samples(&packet.payload) > 0).then_some(Frame {
                        time: packet.time,
                        is_key: true,
                        data: packet.payload,
                    })
                } else {
                    let ends_frame = packet.marker;
                    let frame = self.video.push(self.format, packet, follows_loss);
                    if ends_frame {
                        self.needs_key_frame = !self.video.is_decodable;
                    }
                    frame
                };
                if let Some(frame) = frame {
                    let time = frame.time - *self.start.get_or_insert(frame.time);
                    let end = self.muxer.end();
                    self.muxer.write(Frame { time, ..frame })?;
                    let is_left_out = self.format == Format::Opus && self.muxer.end() == end;
                    self.discards.late += u64::from(is_left_out);
                }
            }
        }
        Ok(until)
    }
}
