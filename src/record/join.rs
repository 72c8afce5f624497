//! Joins the stored chunks of all parts into one file, without decoding.
//!
//! Each part keeps its place in time. Where two overlap, the later one wins, because the earlier node may have been cut off.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;

use crate::container::{
    Codec, Demuxer, Edit, Format, FormatError, Frame, Muxer, TICKS_PER_MS, duration,
};

/// Maximum length of all gaps in the audio together, in milliseconds. Further ones shrink, which bounds the silence that a store can demand.
const GAPS_MS_MAX: i64 = 3_600_000;
/// How far video may then still be ahead of the audio, in milliseconds.
const VIDEO_LEAD_MS: u64 = 30_000;

/// The name of a stored chunk. Names sort in the order of the media, as values and as text.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ChunkName {
    /// The start of its part, in milliseconds since 1970.
    pub start_ms: u64,
    /// Its number within that part, from 0.
    pub index: u32,
    /// The length of the part with this chunk, in milliseconds.
    pub duration_ms: u32,
}

impl ChunkName {
    /// Reads what `Display` writes.
    pub fn parse(text: &str) -> Option<Self> {
        let (start, rest) = text
            .split_once('-')
            .filter(|(start, _)| start.len() == 13)?;
        let (index, duration) = rest.split_once('-')?;
        Some(Self {
            start_ms: start.parse().ok()?,
            index: index.parse().ok()?,
            duration_ms: duration.parse().ok()?,
        })
    }
}

impl fmt::Display for ChunkName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:013}-{:08}-{}",
            self.start_ms, self.index, self.duration_ms
        )
    }
}

/// Writes one file from chunks in the order of their names.
pub struct Joiner {
    format: Format,
    /// The starts of all parts, in milliseconds since 1970.
    starts: Vec<u64>,
    muxer: Muxer,
    /// The start of the current part, and its reader.
    part: Option<(u64, Box<dyn Demuxer>)>,
    /// The ticks by which gaps have shrunk.
    skipped: i64,
    /// The ticks of silence that may still be added.
    silence_left: i64,
    /// The ticks between the parts.
    missing: i64,
    /// Number of chunks that could not be read.
    pub damaged: u32,
    /// Whether a part has video in another codec than the file, which is left out.
    pub lacks_video: bool,
}

impl Joiner {
    /// Returns `None` unless the sorted `names` include the beginning of a part.
    pub fn new(format: Format, names: &[ChunkName]) -> Option<Self> {
        let starts: Vec<_> = names
            .iter()
            .filter(|name| name.index == 0)
            .map(|name| name.start_ms)
            .collect();
        starts.first()?;
        Some(Self {
            format,
            starts,
            muxer: Muxer::new(format),
            part: None,
            skipped: 0,
            silence_left: GAPS_MS_MAX * TICKS_PER_MS,
            missing: 0,
            damaged: 0,
            lacks_video: false,
        })
    }

    /// Returns the time of the first sample, in milliseconds since 1970.
    pub fn start_ms(&self) -> u64 {
        self.starts[0]
    }

    /// Returns the length of the file so far.
    pub fn duration(&self) -> Duration {
        duration(self.muxer.end())
    }

    /// Returns the time between the parts so far, which no node has recorded.
    pub fn missing(&self) -> Duration {
        duration(self.missing)
    }

    /// Returns the next change of the file. A damaged chunk is counted and left out.
    ///
    /// # Errors
    /// The container cannot hold a frame.
    pub fn add(&mut self, name: ChunkName, chunk: Bytes) -> Result<Edit, FormatError> {
        if name.index == 0 {
            self.part = Some((name.start_ms, self.format.container.demuxer()));
        }
        let part = self
            .part
            .as_mut()
            .filter(|(start_ms, _)| *start_ms == name.start_ms);
        let Some(mut frames) = part.and_then(|(_, demuxer)| demuxer.read(chunk).ok()) else {
            self.damaged += 1;
            return Ok(Edit::default());
        };
        let ticks = |ms: u64| ms as i64 * TICKS_PER_MS;
        let offset = ticks(name.start_ms - self.start_ms());
        let next = self.starts.iter().find(|start| **start > name.start_ms);
        let length = next.map_or(i64::MAX, |next| ticks(next - name.start_ms));
        frames.sort_by_key(|frame| frame.time);
        if let Some(first) = frames
            .first()
            .filter(|first| name.index == 0 && first.time < length)
        {
            let start = (offset - self.skipped).saturating_add(first.time);
            self.missing += (start - self.muxer.end()).max(0);
        }
        for frame in frames.into_iter().filter(|frame| frame.time < length) {
            let is_video = frame.codec != Codec::Opus;
            let time = (offset - self.skipped).saturating_add(frame.time);
            // Video is a little ahead of audio. Without audio, its gaps cost nothing.
            let lead = if is_video { ticks(VIDEO_LEAD_MS) } else { 0 };
            let gap = self
                .muxer
                .audio_end()
                .map_or(0, |end| (time - end - lead).max(0));
            let excess = (gap - self.silence_left).max(0);
            self.skipped += excess;
            if !is_video {
                self.silence_left -= gap - excess;
            }
            let is_taken = self.muxer.write(Frame {
                time: time - excess,
                ..frame
            });
            self.lacks_video |= is_video && !is_taken;
        }
        self.muxer.take(false)
    }

    /// Returns the last changes of the file: its last frames, and its index.
    ///
    /// # Errors
    /// The container cannot hold a frame.
    pub fn finish(&mut self) -> Result<[Edit; 2], FormatError> {
        Ok([self.muxer.take(true)?, self.muxer.finish()?])
    }
}
