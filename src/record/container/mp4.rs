//! Fragmented MP4 with one H.264 track. Key frames keep their parameter sets, so the size may change.

use std::num::NonZeroU32;

use bytes::Bytes;
use shiguredo_mp4::TrackKind;
use shiguredo_mp4::bitstream::h264::{self, H264SampleEntryConfig, LengthSize};
use shiguredo_mp4::boxes::SampleEntry;
use shiguredo_mp4::demux::Fmp4SegmentDemuxer;
use shiguredo_mp4::mux::{Fmp4SegmentMuxer, Sample};

use super::{Demuxer, FormatError, Frame, Muxer, invalid};

const TIMESCALE: NonZeroU32 = NonZeroU32::new(90_000).expect("not zero");
/// The duration of a file's last frame: a thirtieth of a second.
const LAST_TICKS: i64 = 3000;
const FRAME_TICKS_MIN: i64 = 90;

/// Returns the track's description if `data` has an IDR slice, an SPS and a PPS.
pub(super) fn sample_entry(data: &[u8]) -> Option<SampleEntry> {
    let length_size = LengthSize::FourBytes;
    let units = h264::parse_length_prefixed_nal_units(data, length_size).ok()?;
    let find = |kind: u8| {
        units
            .iter()
            .map(|unit| unit.data)
            .find(|unit| unit.first().is_some_and(|header| header & 0x1f == kind))
    };
    find(5)?;
    h264::build_avc1_box(
        &[find(7)?.to_vec()],
        &[find(8)?.to_vec()],
        &H264SampleEntryConfig { length_size },
    )
    .ok()
    .map(SampleEntry::Avc1)
}

pub(super) struct Writer {
    muxer: Fmp4SegmentMuxer,
    /// The last frame, whose duration is not known yet.
    last: Option<Frame>,
    samples: Vec<Sample>,
    data: Vec<u8>,
    end: i64,
}

impl Writer {
    pub(super) fn new() -> Self {
        let muxer = Fmp4SegmentMuxer::new().expect("the default options are valid");
        Self {
            muxer,
            last: None,
            samples: Vec::new(),
            data: Vec::new(),
            end: 0,
        }
    }

    fn write_last(&mut self, until: i64) {
        if let Some(frame) = self.last.take() {
            let duration = (until - self.end).clamp(FRAME_TICKS_MIN, i32::MAX.into());
            self.samples.push(Sample {
                track_kind: TrackKind::Video,
                sample_entry: if self.end == 0 {
                    sample_entry(&frame.data)
                } else {
                    None
                },
                keyframe: frame.is_key,
                timescale: TIMESCALE,
                duration: duration as u32,
                composition_time_offset: None,
                data_offset: self.data.len() as u64,
                data_size: frame.data.len(),
            });
            self.data.extend_from_slice(&frame.data);
            self.end += duration;
        }
    }
}

impl Muxer for Writer {
    fn write(&mut self, frame: Frame) -> Result<(), FormatError> {
        self.write_last(frame.time);
        self.last = Some(frame);
        Ok(())
    }

    fn take(&mut self, is_last: bool) -> Result<Vec<u8>, FormatError> {
        if is_last {
            self.write_last(self.end + LAST_TICKS);
        }
        let samples = std::mem::take(&mut self.samples);
        let Some(first) = samples.first() else {
            return Ok(Vec::new());
        };
        let fragment = self
            .muxer
            .create_media_segment_metadata(&samples)
            .map_err(invalid)?;
        let header = match first.sample_entry {
            Some(_) => self.muxer.init_segment_bytes().map_err(invalid)?,
            None => Vec::new(),
        };
        Ok([header, fragment, std::mem::take(&mut self.data)].concat())
    }

    fn end(&self) -> i64 {
        self.end
    }
}

pub(super) struct Reader(Fmp4SegmentDemuxer);

impl Reader {
    pub(super) fn new() -> Self {
        Self(Fmp4SegmentDemuxer::new())
    }
}

impl Demuxer for Reader {
    fn read(&mut self, mut chunk: Bytes) -> Result<Vec<Frame>, FormatError> {
        if self.0.tracks().is_err() {
            // The boxes `ftyp` and `moov` come first.
            let skip_box = |at: usize| {
                Some(at + u32::from_be_bytes(*chunk.get(at..)?.first_chunk()?) as usize)
            };
            let length = skip_box(0)
                .and_then(skip_box)
                .filter(|length| *length <= chunk.len());
            let header = chunk.split_to(length.ok_or_else(|| invalid("a truncated header"))?);
            self.0.handle_init_segment(&header).map_err(invalid)?;
        }
        let samples = self.0.handle_media_segment(&chunk).map_err(invalid)?;
        let frames = samples.iter().map(|sample| {
            let data = chunk
                .get(sample.data_offset as usize..)?
                .get(..sample.data_size)?;
            Some(Frame {
                time: sample.timestamp.try_into().ok()?,
                is_key: sample.keyframe,
                data: chunk.slice_ref(data),
            })
        });
        frames
            .collect::<Option<_>>()
            .ok_or_else(|| invalid("a truncated sample"))
    }
}
