//! Writes frames as a file that plays when it is cut after any chunk, and reads such chunks again.

use std::time::Duration;

use bytes::Bytes;
use thiserror::Error;

mod mp4;
mod ogg;
mod webm;

/// Samples in an Opus frame of 20 ms.
pub(crate) const OPUS_FRAME: i64 = 960;

/// The codec of a file, which decides its container.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Format {
    /// Opus in Ogg (RFC 7845).
    Opus,
    /// VP8 in WebM.
    Vp8,
    /// VP9 in WebM.
    Vp9,
    /// H.264 in fragmented MP4.
    H264,
}

/// Media that its container cannot hold, or a damaged chunk.
#[derive(Debug, Error)]
#[error("invalid media: {0}")]
pub struct FormatError(String);

fn invalid(why: impl ToString) -> FormatError {
    FormatError(why.to_string())
}

/// An Opus packet or a video frame. `time` counts ticks of its format.
#[derive(Clone, Debug)]
pub(crate) struct Frame {
    pub(crate) time: i64,
    pub(crate) is_key: bool,
    pub(crate) data: Bytes,
}

pub(crate) trait Muxer: Send {
    /// Adds a frame. The first one is a key frame at time 0.
    fn write(&mut self, frame: Frame) -> Result<(), FormatError>;
    /// Extends audio with silence until this time.
    fn fill(&mut self, _until: i64) -> Result<(), FormatError> {
        Ok(())
    }
    /// Returns the bytes since the last call. With `is_last`, they end the file.
    fn take(&mut self, is_last: bool) -> Result<Vec<u8>, FormatError>;
    /// Returns the time at which the frames end.
    fn end(&self) -> i64;
    /// Returns bytes that replace the beginning of the finished file.
    fn final_header(&self) -> Result<Vec<u8>, FormatError> {
        Ok(Vec::new())
    }
}

pub(crate) trait Demuxer: Send {
    /// Returns the frames in the next result of [`Muxer::take`].
    fn read(&mut self, chunk: Bytes) -> Result<Vec<Frame>, FormatError>;
}

impl Format {
    /// Returns the format for a track with this lower-case MIME type. All audio becomes Opus.
    pub fn from_mime(mime: &str) -> Self {
        match mime {
            "video/vp8" => Self::Vp8,
            "video/vp9" => Self::Vp9,
            "video/h264" => Self::H264,
            _ => Self::Opus,
        }
    }

    /// Returns the media type of the file.
    pub const fn content_type(self) -> &'static str {
        match self {
            Self::Opus => "audio/ogg",
            Self::Vp8 | Self::Vp9 => "video/webm",
            Self::H264 => "video/mp4",
        }
    }

    pub(crate) const fn ticks_per_ms(self) -> i64 {
        match self {
            Self::Opus => 48,
            _ => 90,
        }
    }

    pub(crate) const fn ticks(self, time: Duration) -> i64 {
        time.as_micros() as i64 * self.ticks_per_ms() / 1000
    }

    pub(crate) fn duration(self, ticks: i64) -> Duration {
        Duration::from_micros((ticks.max(0) * 1000 / self.ticks_per_ms()) as u64)
    }

    /// Whether a file can begin with this frame.
    pub(crate) fn is_key_frame(self, data: &[u8]) -> bool {
        match self {
            Self::Opus => true,
            Self::Vp8 | Self::Vp9 => webm::key_frame_size(self, data).is_some(),
            Self::H264 => mp4::sample_entry(data).is_some(),
        }
    }

    /// Creates a muxer. WebM states the `duration`, if that is known.
    pub(crate) fn muxer(self, duration: Option<Duration>) -> Box<dyn Muxer> {
        match self {
            Self::Opus => Box::new(ogg::Writer::new()),
            Self::Vp8 | Self::Vp9 => Box::new(webm::Writer::new(self, duration)),
            Self::H264 => Box::new(mp4::Writer::new()),
        }
    }

    pub(crate) fn demuxer(self) -> Box<dyn Demuxer> {
        match self {
            Self::Opus => Box::new(ogg::Reader::new()),
            Self::Vp8 | Self::Vp9 => Box::new(webm::Reader),
            Self::H264 => Box::new(mp4::Reader::new()),
        }
    }
}

/// Returns the length of an Opus packet in samples at 48 kHz.
pub(crate) fn opus_samples(packet: &[u8]) -> i64 {
    Format::Opus.ticks(flotilla_media::codec::opus::duration(packet))
}
