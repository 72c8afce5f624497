//! Records one part. All times count from the recorder's creation.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flotilla_media::rtp::packet::Header;

use crate::container::{
    Codec, Edit, Format, FormatError, Frame, Muxer, OPUS_FRAME, TICKS_PER_MS, duration, ticks,
};
use crate::depacketizer::Depacketizer;
use crate::jitter::{JitterBuffer, Moment, Packet, Treatment};
use crate::mixer::{AudioCodec, CONCEAL_MAX, Input, Mixer, Side};

/// How long media waits for reordered packets. A crash loses this much, besides the current chunk.
/// Audio waits longer only for a stream that is behind.
const AUDIO_DELAY: Duration = Duration::from_millis(300);
const VIDEO_DELAY: Duration = Duration::from_millis(600);
/// A player can seek only to a key frame, and browsers send almost none by themselves.
const KEY_FRAME_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum mean rate of video frames per second, because the index takes memory for each.
const FRAME_RATE_MAX: i64 = 250;
/// The longest time without a stream that is not yet in the file. The next stream adds all of it at once.
const UNFILLED_MAX: Duration = Duration::from_secs(3600);
/// The bitrate at which several tracks of one publisher, or G.711, become Opus.
const FALLBACK_BITRATE_BPS: u32 = 128_000;

/// The next change of a part's file.
#[derive(Clone, Debug)]
pub struct Chunk {
    /// The new frames. Only the last chunk may have none.
    pub media: Edit,
    /// What makes the part a finished file. It is empty before the last chunk, and a [`crate::Joiner`] must not get it.
    pub index: Edit,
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

/// What a stream carries.
#[derive(Clone, Copy, Debug)]
pub enum Media {
    /// Audio, with its channels in a mix.
    Audio(AudioCodec, Side),
    /// Video.
    Video(Codec),
}

/// A stream that a [`Recorder`] takes.
#[derive(Clone, Copy, Debug)]
pub struct Source {
    /// The SSRC of its packets.
    pub ssrc: u32,
    /// Its codec.
    pub media: Media,
    /// Whether its track is muted. The file does not wait for such a stream.
    pub is_muted: bool,
}

enum Decoder {
    Audio(Input),
    Video(Depacketizer),
}

struct Stream {
    packets: JitterBuffer,
    decoder: Decoder,
    is_muted: bool,
    has_ended: bool,
}

impl Stream {
    const fn is_audio(&self) -> bool {
        matches!(self.decoder, Decoder::Audio(_))
    }
}

/// Converts a time of the file to the clock of a stream.
const fn to_stream(codec: Codec, time: i64) -> i64 {
    time * codec.ticks_per_ms() / TICKS_PER_MS
}

const fn to_file(codec: Codec, time: i64) -> i64 {
    time * TICKS_PER_MS / codec.ticks_per_ms()
}

/// Writes audio streams as a mix or one as it is, and one video stream at a time.
pub struct Recorder {
    format: Format,
    streams: BTreeMap<u32, Stream>,
    mixer: Option<Mixer>,
    muxer: Muxer,
    /// The time of the first frame, in ticks.
    start: Option<i64>,
    /// The time of the last call of [`Self::advance`], in ticks.
    now: i64,
    /// The time up to which audio is written, in ticks.
    written: i64,
    video_frames: i64,
    /// The time of the last key frame, or of the last periodic request for one, in ticks.
    key_frame_at: i64,
    needs_key_frame: bool,
    discards: Discards,
}

impl Recorder {
    /// Creates a recorder that copies frames. It begins to mix when its audio is not one Opus stream.
    pub fn copying(format: Format) -> Self {
        Self {
            format,
            streams: BTreeMap::new(),
            mixer: None,
            muxer: Muxer::new(format),
            start: None,
            now: 0,
            written: 0,
            video_frames: 0,
            key_frame_at: 0,
            needs_key_frame: false,
            discards: Discards::default(),
        }
    }

    /// Creates a recorder that mixes audio, and encodes it at about this bitrate.
    pub fn mixing(format: Format, bitrate_bps: u32) -> Self {
        Self {
            mixer: Some(Mixer::new(bitrate_bps)),
            ..Self::copying(format)
        }
    }

    /// Replaces the streams. Waiting packets of the others are still recorded.
    pub fn set_streams(&mut self, sources: &[Source]) {
        self.streams
            .values_mut()
            .for_each(|stream| stream.has_ended = true);
        let audio = Vec::from_iter(sources.iter().filter_map(|source| match source.media {
            Media::Audio(codec, _) => Some(codec),
            Media::Video(_) => None,
        }));
        if !matches!(audio[..], [] | [AudioCodec::Opus]) {
            (self.mixer).get_or_insert_with(|| Mixer::new(FALLBACK_BITRATE_BPS));
        }
        for source in sources {
            let treatment = match source.media {
                Media::Video(codec) => Treatment::Copied(codec),
                _ if self.mixer.is_some() => Treatment::Mixed,
                _ => Treatment::Copied(Codec::Opus),
            };
            let stream = self.streams.entry(source.ssrc).or_insert_with(|| Stream {
                packets: JitterBuffer::new(treatment, to_stream(treatment.codec(), self.now)),
                decoder: match source.media {
                    Media::Audio(codec, side) => Decoder::Audio(Input::new(codec, side)),
                    Media::Video(_) => Decoder::Video(Depacketizer::default()),
                },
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
            let mut packet = Packet {
                sequence: header.sequence,
                timestamp: header.timestamp,
                marker: header.marker,
                length: 0,
                payload: packet.slice(header.payload),
                time: to_stream(stream.packets.codec(), ticks(arrived)),
            };
            if let Decoder::Audio(input) = &stream.decoder {
                // The jitter buffer counts all audio at 48 kHz, and G.711 has a clock of 8 kHz.
                packet.timestamp = packet.timestamp.wrapping_mul(input.scale());
                packet.length = input.samples(&packet.payload);
            }
            stream.packets.push(packet)
        });
        self.discards.late += u64::from(!is_taken);
    }

    /// Records what is due at `now`, or with `is_last` everything. Returns `None` if the file has not grown.
    ///
    /// # Errors
    /// The container cannot hold a frame.
    pub fn advance(&mut self, now: Duration, is_last: bool) -> Result<Option<Chunk>, FormatError> {
        self.now = ticks(now);
        let until = self.place(is_last);
        let copied = self.copy(until);
        let mixed =
            (self.streams.values()).filter(|stream| self.mixer.is_some() && stream.is_audio());
        let starts = mixed.filter_map(|stream| Some(stream.packets.span()?.0));
        let first = starts
            .filter(|time| *time < until)
            .chain(copied.first().map(|frame| frame.time));
        self.start = self.start.or(first.min());
        let mut end = until;
        if let Some(start) = self.start {
            for frame in copied {
                let time = frame.time - start;
                self.discards.late += u64::from(!self.muxer.write(Frame { time, ..frame }));
            }
            end = self.mix(start, until).unwrap_or(until);
            self.written = self.written.max(end);
        }
        self.streams
            .retain(|_, stream| !(stream.has_ended && stream.packets.is_empty()));
        let Some(start) = self.start else {
            return Ok(None);
        };
        // A room stays open for a while after its last track. That time is no part of the file.
        let unfilled = if self.streams.is_empty() {
            ticks(UNFILLED_MAX)
        } else {
            0
        };
        self.muxer.fill(end - start - unfilled);
        let media = self.muxer.take(is_last)?;
        let index = if is_last {
            self.muxer.finish()?
        } else {
            Edit::default()
        };
        Ok((is_last || !media.bytes.is_empty()).then(|| Chunk {
            media,
            index,
            start: duration(start),
            duration: duration(self.muxer.end()),
        }))
    }

    /// Returns whether video has dropped frames since the last call, or has had no key frame for 10 s.
    pub fn take_key_frame_request(&mut self) -> bool {
        std::mem::take(&mut self.needs_key_frame)
    }

    /// Returns the discards since the last call.
    pub fn take_discards(&mut self) -> Discards {
        std::mem::take(&mut self.discards)
    }

    /// Places the waiting packets. Returns the time up to which the file can be written.
    fn place(&mut self, is_last: bool) -> i64 {
        let due = |has_video| self.now - ticks(if has_video { VIDEO_DELAY } else { AUDIO_DELAY });
        for stream in self.streams.values_mut() {
            let codec = stream.packets.codec();
            self.discards.late += stream.packets.place(Moment {
                now: to_stream(codec, self.now),
                reordered_until: to_stream(codec, due(!stream.is_audio())),
                // Only audio has gaps filled, so video may follow later.
                written: if stream.is_audio() { self.written } else { 0 },
                is_last: is_last || stream.has_ended,
            });
        }
        let streams = self.streams.values();
        if is_last {
            let end = |stream: &Stream| {
                Some(to_file(stream.packets.codec(), stream.packets.span()?.1) + 1)
            };
            return streams.filter_map(end).fold(self.now, i64::max);
        }
        // The mixer conceals a loss only when it gets the next packet. It therefore stays behind by the longest
        // concealed loss.
        let lookahead = if self.mixer.is_some() {
            CONCEAL_MAX + OPUS_FRAME
        } else {
            0
        };
        streams
            .filter(|stream| stream.is_audio() && !stream.has_ended && !stream.is_muted)
            .filter_map(|stream| stream.packets.complete_until(self.now))
            .fold(due(self.format.has_video) - lookahead, |until, complete| {
                until.min(complete - OPUS_FRAME)
            })
    }

    /// Mixes the frames that begin before `until`, and returns their end. Returns `None` without a mixer.
    fn mix(&mut self, start: i64, until: i64) -> Option<i64> {
        let mixer = self.mixer.as_mut()?;
        // A mixer can begin in the middle of a file, and must continue after the audio that was copied.
        mixer.time = mixer.time.max(start).max(self.written);
        while mixer.time < until {
            for stream in self.streams.values_mut() {
                while let Decoder::Audio(input) = &mut stream.decoder
                    && let Some((packet, follows_loss)) =
                        stream.packets.pop(mixer.time + OPUS_FRAME + CONCEAL_MAX)
                {
                    if !packet.payload.is_empty() {
                        match mixer.add(input, &packet, follows_loss) {
                            Some(is_in_time) => self.discards.late += u64::from(!is_in_time),
                            None => self.discards.malformed += 1,
                        }
                    }
                }
            }
            if let Some(frame) = mixer.encode() {
                let time = frame.time - start;
                self.muxer.write(Frame { time, ..frame });
            }
        }
        Some(mixer.time)
    }

    /// Returns the frames that are not mixed and begin before `until`, in order.
    fn copy(&mut self, until: i64) -> Vec<Frame> {
        let mut frames = Vec::new();
        let video_frames_max = FRAME_RATE_MAX * (duration(self.now).as_secs() as i64 + 1);
        for stream in self.streams.values_mut() {
            let codec = stream.packets.codec();
            while !(stream.is_audio() && self.mixer.is_some())
                && let Some((packet, follows_loss)) = stream.packets.pop(to_stream(codec, until))
            {
                let Decoder::Video(video) = &mut stream.decoder else {
                    frames.extend(
                        (packet.length > 0).then(|| Frame::opus(packet.time, packet.payload)),
                    );
                    continue;
                };
                let ends_frame = packet.marker;
                let is_too_fast = self.video_frames >= video_frames_max;
                self.discards.late += u64::from(is_too_fast);
                if is_too_fast {
                    // Later frames refer to the discarded one, so the depacketizer must wait for a key frame.
                    *video = Depacketizer::default();
                } else if let Some(frame) = video.push(codec, packet, follows_loss) {
                    let time = to_file(codec, frame.time);
                    self.video_frames += 1;
                    if frame.is_key {
                        self.key_frame_at = time;
                    }
                    frames.push(Frame { time, ..frame });
                }
                if ends_frame {
                    self.needs_key_frame = !video.is_decodable;
                }
            }
        }
        let has_video = frames.iter().any(|frame| frame.codec != Codec::Opus);
        if has_video && self.now >= self.key_frame_at + ticks(KEY_FRAME_INTERVAL) {
            self.key_frame_at = self.now;
            self.needs_key_frame = true;
        }
        frames.sort_by_key(|frame| frame.time);
        frames
    }
}
