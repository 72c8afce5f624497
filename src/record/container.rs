//! Writes frames as a file that plays when it is cut after any chunk, and reads such chunks again.
//!
//! At its end the file gets an index and a new header. No media moves for that, so it is never copied.

use std::time::Duration;

use bytes::Bytes;
use thiserror::Error;

mod mp4;
mod ogg;
mod video;
mod webm;

/// All times in a file count samples at 48 kHz, also those of video.
pub(crate) const TICKS_PER_MS: i64 = 48;
/// Samples in an Opus frame of 20 ms.
pub(crate) const OPUS_FRAME: i64 = 960;
/// Version 1, stereo, a pre-skip of 312 samples, 48 kHz, no gain, mapping family 0 (RFC 7845 §5.1).
const OPUS_HEAD: &[u8] = b"OpusHead\x01\x02\x38\x01\x80\xbb\0\0\0\0\0";
const PRE_SKIP: u16 = 312;
/// 20 ms of silence.
const SILENCE: &[u8] = &[0xfc, 0xff, 0xfe];
/// 20 ms that the decoder conceals (RFC 7845 §4.1).
const LOST: &[u8] = &[0xfc];
/// Number of frames at the beginning of a gap that are concealed.
const LOST_MAX: u32 = 3;

/// The codec of a track in a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Codec {
    /// Opus. All audio becomes that.
    Opus,
    /// VP8.
    Vp8,
    /// VP9.
    Vp9,
    /// H.264.
    H264,
}

/// The type of a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Container {
    /// Ogg (RFC 7845), for Opus alone.
    Ogg,
    /// WebM. With H.264 it is Matroska (RFC 9559).
    WebM,
    /// MP4, for all codecs but VP8.
    Mp4,
}

/// What a file holds. Its video has the codec of the first key frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Format {
    /// Its type.
    pub container: Container,
    /// Whether it has audio, which is silence where a sender has none.
    pub has_audio: bool,
    /// Whether it takes video, which may begin at any time.
    pub has_video: bool,
}

/// Media that its container cannot hold, or a damaged chunk.
#[derive(Debug, Error)]
#[error("invalid media: {0}")]
pub struct FormatError(String);

fn invalid(why: impl ToString) -> FormatError {
    FormatError(why.to_string())
}

/// An Opus packet or a video frame.
#[derive(Clone, Debug)]
pub(crate) struct Frame {
    pub(crate) codec: Codec,
    pub(crate) time: i64,
    pub(crate) is_key: bool,
    pub(crate) data: Bytes,
}

impl Frame {
    pub(crate) const fn opus(time: i64, data: Bytes) -> Self {
        Self {
            codec: Codec::Opus,
            time,
            is_key: true,
            data,
        }
    }
}

/// A change of a file.
#[derive(Clone, Debug, Default)]
pub struct Edit {
    /// What to append. It may be empty.
    pub bytes: Bytes,
    /// What then replaces the beginning of the file. It is usually empty, and never longer than the first `bytes`.
    pub header: Vec<u8>,
}

trait Writer: Send {
    /// Adds frames, sorted by time. Audio has no gaps. `end` is the length of the file, if these are the last ones.
    fn write(&mut self, frames: Vec<Frame>, end: Option<i64>) -> Result<Edit, FormatError>;
    /// Returns the index and the header for a file of this length.
    fn finish(&mut self, _end: i64) -> Result<Edit, FormatError> {
        Ok(Edit::default())
    }
}

pub(crate) trait Demuxer: Send {
    /// Returns the frames in the next result of [`Muxer::take`].
    fn read(&mut self, chunk: Bytes) -> Result<Vec<Frame>, FormatError>;
}

impl Codec {
    /// Returns the video codec with this lower-case MIME type.
    pub fn of_video(mime: &str) -> Option<Self> {
        match mime {
            "video/vp8" => Some(Self::Vp8),
            "video/vp9" => Some(Self::Vp9),
            "video/h264" => Some(Self::H264),
            _ => None,
        }
    }

    /// Returns the rate of its RTP clock.
    pub(crate) const fn ticks_per_ms(self) -> i64 {
        match self {
            Self::Opus => TICKS_PER_MS,
            _ => 90,
        }
    }

    /// Whether a video track can begin with this frame.
    pub(crate) fn is_key_frame(self, data: &[u8]) -> bool {
        video::describe(self, data).is_some()
    }
}

impl Container {
    /// Returns the container of a file with this extension. Ogg is the default.
    pub fn from_extension(extension: &str) -> Self {
        match extension {
            "webm" => Self::WebM,
            "mp4" => Self::Mp4,
            _ => Self::Ogg,
        }
    }

    /// Returns the media type of the file.
    pub const fn content_type(self) -> &'static str {
        match self {
            Self::Ogg => "audio/ogg",
            Self::WebM => "video/webm",
            Self::Mp4 => "video/mp4",
        }
    }

    pub(crate) fn demuxer(self) -> Box<dyn Demuxer> {
        match self {
            Self::Ogg => Box::new(ogg::Reader::new()),
            Self::WebM => Box::new(webm::Reader::default()),
            Self::Mp4 => Box::new(mp4::Reader::new()),
        }
    }
}

/// Writes one file. Players need audio without gaps, so it fills them.
pub(crate) struct Muxer {
    format: Format,
    writer: Box<dyn Writer>,
    frames: Vec<Frame>,
    audio_end: i64,
    /// Number of frames in the current gap of the audio.
    filled: u32,
    video: Option<Codec>,
    /// The earliest time of the next video frame.
    video_end: i64,
}

impl Muxer {
    pub(crate) fn new(format: Format) -> Self {
        Self {
            format,
            writer: match format.container {
                Container::Ogg => Box::new(ogg::Writer::new()),
                Container::WebM => Box::new(webm::Writer::new(format.has_audio)),
                Container::Mp4 => Box::new(mp4::Writer::new(format.has_audio && format.has_video)),
            },
            frames: Vec::new(),
            audio_end: 0,
            filled: 0,
            video: None,
            video_end: 0,
        }
    }

    /// Adds a frame, and returns whether the file has taken it.
    pub(crate) fn write(&mut self, mut frame: Frame) -> bool {
        if frame.codec == Codec::Opus {
            self.fill(frame.time);
            self.filled = 0;
            // A sender with a fast clock loses a packet now and then.
            let is_taken = self.format.has_audio && frame.time + OPUS_FRAME > self.audio_end;
            if is_taken {
                self.append_audio(frame.data);
            }
            return is_taken;
        }
        let fits = self.format.has_video
            && (self.format.container, frame.codec) != (Container::Mp4, Codec::Vp8);
        if self.video.is_none() && fits && frame.codec.is_key_frame(&frame.data) {
            self.video = Some(frame.codec);
        }
        let is_taken = self.video == Some(frame.codec);
        if is_taken {
            frame.time = frame.time.max(self.video_end);
            // WebM stores times in milliseconds, so this distance gives each frame its own time.
            self.video_end = frame.time + TICKS_PER_MS;
            self.frames.push(frame);
        }
        is_taken
    }

    fn append_audio(&mut self, packet: Bytes) {
        let time = self.audio_end;
        self.audio_end += opus_samples(&packet);
        self.frames.push(Frame::opus(time, packet));
    }

    /// Extends audio with silence until this time.
    pub(crate) fn fill(&mut self, until: i64) {
        while self.format.has_audio && self.audio_end + OPUS_FRAME * 3 / 4 <= until {
            self.filled += 1;
            // A short gap is usually a loss, which the decoder conceals from the preceding sound. The start of a file
            // has no such sound.
            let is_concealed = self.filled <= LOST_MAX && self.audio_end > 0;
            self.append_audio(Bytes::from_static(if is_concealed {
                LOST
            } else {
                SILENCE
            }));
        }
    }

    /// Returns the change since the last call. With `is_last`, it has the last frames.
    pub(crate) fn take(&mut self, is_last: bool) -> Result<Edit, FormatError> {
        if is_last && self.format.has_audio {
            self.fill(self.video_end);
            // Ogg marks the end on a page, which needs a packet.
            if self.frames.is_empty() {
                self.append_audio(Bytes::from_static(SILENCE));
            }
        }
        let mut frames = std::mem::take(&mut self.frames);
        frames.sort_by_key(|frame| frame.time);
        let end = is_last.then(|| self.end());
        self.writer.write(frames, end)
    }

    /// Returns the change that makes the complete file an ordinary one, with a duration and an index.
    pub(crate) fn finish(&mut self) -> Result<Edit, FormatError> {
        let end = self.end();
        self.writer.finish(end)
    }

    /// Returns the time at which the audio ends, if the file has any.
    pub(crate) fn audio_end(&self) -> Option<i64> {
        self.format.has_audio.then_some(self.audio_end)
    }

    /// Returns the time at which the frames end.
    pub(crate) fn end(&self) -> i64 {
        self.audio_end.max(self.video_end)
    }
}

pub(crate) const fn ticks(time: Duration) -> i64 {
    time.as_micros() as i64 * TICKS_PER_MS / 1000
}

pub(crate) fn duration(ticks: i64) -> Duration {
    Duration::from_micros((ticks.max(0) * 1000 / TICKS_PER_MS) as u64)
}

/// Returns the length of an Opus packet in samples at 48 kHz.
pub(crate) fn opus_samples(packet: &[u8]) -> i64 {
    ticks(flotilla_media::codec::opus::duration(packet))
}
