//! MP4 that is fragmented while it grows. Key frames keep their parameter sets, so the size may change.
//!
//! The finished file has one `mdat` box around all fragments, and a `moov` box with all samples after it.

use std::num::NonZeroU32;

use bytes::Bytes;
use shiguredo_mp4::TrackKind;
use shiguredo_mp4::bitstream::opus::{ChannelCount, OpusSampleEntryConfig, build_opus_box};
use shiguredo_mp4::boxes::SampleEntry;
use shiguredo_mp4::demux::Fmp4SegmentDemuxer;
use shiguredo_mp4::mux::{Fmp4SegmentMuxer, Mp4FileMuxer, Sample};

use super::{
    Codec, Demuxer, Edit, FormatError, Frame, PRE_SKIP, TICKS_PER_MS, invalid, opus_samples, video,
};

const AUDIO_TIMESCALE: NonZeroU32 = NonZeroU32::new(48_000).expect("not zero");
const VIDEO_TIMESCALE: NonZeroU32 = NonZeroU32::new(90_000).expect("not zero");
/// The least duration of a file's last video frame: a thirtieth of a second.
const LAST_TICKS: i64 = 1600;
/// A `free` box pads the header of a file with two tracks to this length, so that the second fits in later.
const HEADER_BYTES: usize = 2560;
/// A file with more samples stays fragmented, because its index would take over 200 MB. That is a day of audio and video.
const SAMPLES_MAX: usize = 7_000_000;

pub(super) struct Writer {
    fragments: Fmp4SegmentMuxer,
    /// `None` after [`SAMPLES_MAX`].
    index: Option<Mp4FileMuxer>,
    samples: usize,
    has_two_tracks: bool,
    /// The last video frame, whose duration is not known yet.
    last: Option<Frame>,
    /// The end of the video before it, in its timescale.
    video_end: i64,
    size: u64,
}

impl Writer {
    pub(super) fn new(has_two_tracks: bool) -> Self {
        Self {
            fragments: Fmp4SegmentMuxer::new().expect("the default options are valid"),
            index: Some(Mp4FileMuxer::new().expect("the default options are valid")),
            samples: 0,
            has_two_tracks,
            last: None,
            video_end: 0,
            size: 0,
        }
    }

    /// Returns the sample of the last video frame. The first one lasts from the file's start.
    fn video_sample(&mut self, until: i64) -> Option<(Sample, Bytes)> {
        let frame = self.last.take()?;
        let until = until * i64::from(VIDEO_TIMESCALE.get()) / i64::from(AUDIO_TIMESCALE.get());
        let duration = (until - self.video_end).clamp(1, i32::MAX.into());
        let sample = Sample {
            track_kind: TrackKind::Video,
            sample_entry: match self.video_end {
                0 => video::describe(frame.codec, &frame.data)?.entry,
                _ => None,
            },
            timescale: VIDEO_TIMESCALE,
            duration: duration as u32,
            ..sample_of(&frame)
        };
        self.video_end += duration;
        Some((sample, frame.data))
    }

    fn header(&self) -> Result<Vec<u8>, FormatError> {
        let mut header = self.fragments.init_segment_bytes().map_err(invalid)?;
        if self.has_two_tracks {
            let free = HEADER_BYTES
                .checked_sub(header.len())
                .filter(|free| *free >= 8);
            header.extend((free.ok_or_else(|| invalid("a large header"))? as u32).to_be_bytes());
            header.extend(b"free");
            header.resize(HEADER_BYTES, 0);
        }
        Ok(header)
    }
}

/// Returns the sample that `frame` is as audio.
fn sample_of(frame: &Frame) -> Sample {
    let config = OpusSampleEntryConfig {
        channel_count: ChannelCount::Stereo,
        pre_skip: PRE_SKIP,
        input_sample_rate: AUDIO_TIMESCALE.get(),
        output_gain: 0,
    };
    Sample {
        track_kind: TrackKind::Audio,
        sample_entry: (frame.time == 0).then(|| SampleEntry::Opus(build_opus_box(&config))),
        keyframe: frame.is_key,
        timescale: AUDIO_TIMESCALE,
        duration: opus_samples(&frame.data) as u32,
        composition_time_offset: None,
        data_offset: 0,
        data_size: frame.data.len(),
    }
}

impl super::Writer for Writer {
    fn write(&mut self, frames: Vec<Frame>, end: Option<i64>) -> Result<Edit, FormatError> {
        let mut parts = Vec::new();
        for frame in frames {
            if frame.codec == Codec::Opus {
                parts.push((sample_of(&frame), frame.data));
            } else {
                parts.extend(self.video_sample(frame.time));
                self.last = Some(frame);
            }
        }
        if let Some((end, last)) = end.zip(self.last.as_ref()) {
            parts.extend(self.video_sample(end.max(last.time + LAST_TICKS)));
        }
        if parts.is_empty() {
            return Ok(Edit::default());
        }
        // In a fragment, the data of a track is contiguous.
        parts.sort_by_key(|(sample, _)| sample.track_kind == TrackKind::Audio);
        let mut data = Vec::new();
        let samples = Vec::from_iter(parts.into_iter().map(|(sample, bytes)| {
            let data_offset = data.len() as u64;
            data.extend_from_slice(&bytes);
            Sample {
                data_offset,
                ..sample
            }
        }));
        let fragment = (self.fragments.create_media_segment_metadata(&samples)).map_err(invalid)?;
        let mut header = Vec::new();
        if samples.iter().any(|sample| sample.sample_entry.is_some()) {
            header = self.header()?;
        }
        let mut bytes = Vec::new();
        if self.size == 0 {
            bytes.append(&mut header);
        }
        bytes.extend(fragment);
        self.samples += samples.len();
        if self.samples > SAMPLES_MAX {
            self.index = None;
        }
        if let Some(index) = &mut self.index {
            let start = self.size + bytes.len() as u64;
            // The index counts its own header, which later replaces the first bytes.
            let counted = self.size.max(index.initial_boxes_bytes().len() as u64);
            index.advance_position(start - counted).map_err(invalid)?;
            for mut sample in samples {
                sample.data_offset += start;
                index.append_sample(&sample).map_err(invalid)?;
            }
        }
        bytes.extend(data);
        self.size += bytes.len() as u64;
        Ok(Edit {
            bytes: bytes.into(),
            header,
        })
    }

    fn finish(&mut self, _: i64) -> Result<Edit, FormatError> {
        let mut edit = Edit::default();
        if let Some(index) = &mut self.index
            && self.size > 0
        {
            for (offset, bytes) in index.finalize().map_err(invalid)?.offset_and_bytes_pairs() {
                if offset == self.size {
                    edit.bytes = Bytes::copy_from_slice(bytes);
                } else {
                    edit.header.extend(bytes);
                }
            }
        }
        Ok(edit)
    }
}

pub(super) struct Reader {
    fragments: Fmp4SegmentDemuxer,
    video: Codec,
}

impl Reader {
    pub(super) fn new() -> Self {
        Self {
            fragments: Fmp4SegmentDemuxer::new(),
            video: Codec::H264,
        }
    }
}

/// Returns the length of the boxes before the first fragment.
fn header_length(chunk: &[u8]) -> Option<usize> {
    let mut length = 0;
    loop {
        let (size, rest) = chunk.get(length..)?.split_first_chunk()?;
        if rest.starts_with(b"moof") {
            return Some(length);
        }
        // A damaged chunk can have a box of size 0, on which this loop would never end.
        length += (u32::from_be_bytes(*size) as usize).max(8);
    }
}

impl Demuxer for Reader {
    fn read(&mut self, mut chunk: Bytes) -> Result<Vec<Frame>, FormatError> {
        if self.fragments.tracks().is_err() {
            let length = header_length(&chunk).ok_or_else(|| invalid("a truncated header"))?;
            (self.fragments.handle_init_segment(&chunk.split_to(length))).map_err(invalid)?;
        }
        let samples = self
            .fragments
            .handle_media_segment(&chunk)
            .map_err(invalid)?;
        let frames = samples.iter().map(|sample| {
            if let Some(SampleEntry::Vp09(_)) = sample.sample_entry {
                self.video = Codec::Vp9;
            }
            let data = chunk
                .get(sample.data_offset as usize..)?
                .get(..sample.data_size)?;
            let time = i64::try_from(sample.timestamp)
                .ok()?
                .checked_mul(1000 * TICKS_PER_MS)?;
            Some(Frame {
                codec: match sample.track.kind {
                    TrackKind::Audio => Codec::Opus,
                    _ => self.video,
                },
                time: time / i64::from(sample.track.timescale.get()),
                is_key: sample.keyframe,
                data: chunk.slice_ref(data),
            })
        });
        frames
            .collect::<Option<_>>()
            .ok_or_else(|| invalid("a truncated sample"))
    }
}
