//! WebM with one video track: a segment of unknown size, without cues (RFC 9559).

use std::time::Duration;

use bytes::Bytes;
use mkv_element::ClusterBlock;
use mkv_element::io::blocking_impl::{ReadElement as _, ReadFrom as _, WriteTo as _};
use mkv_element::prelude::{self as mkv, Element as _};
use shiguredo_mp4::bitstream::{vp8, vp9};

use super::{Demuxer, Format, FormatError, Frame, Muxer, invalid};

const TICKS_PER_MS: i64 = Format::Vp8.ticks_per_ms();
/// A `Void` element pads the header to this length, so that a duration fits in later.
const HEADER_BYTES: usize = 320;
/// Track 1, as a variable-size integer.
const TRACK: u8 = 0x81;
const KEY_FRAME: u8 = 0x80;

/// Returns width and height if `data` is a key frame.
pub(super) fn key_frame_size(format: Format, data: &[u8]) -> Option<(u32, u32)> {
    if format == Format::Vp8 {
        let key = vp8::parse_frame_header(data).ok()?.keyframe?;
        return Some((key.width.into(), key.height.into()));
    }
    let header = vp9::parse_frame_header(data).ok()?;
    match (header.frame_type, header.frame_size) {
        (vp9::Vp9FrameType::Key, vp9::Vp9FrameSize::Resolved { width, height }) => {
            Some((width, height))
        }
        _ => None,
    }
}

pub(super) struct Writer {
    format: Format,
    duration: Option<Duration>,
    size: Option<(u32, u32)>,
    cluster: mkv::Cluster,
    /// The earliest time of the next frame.
    next_ms: u64,
    bytes: Vec<u8>,
}

impl Writer {
    pub(super) fn new(format: Format, duration: Option<Duration>) -> Self {
        Self {
            format,
            duration,
            size: None,
            cluster: mkv::Cluster::default(),
            next_ms: 0,
            bytes: Vec::new(),
        }
    }

    fn header(&self, duration: Option<Duration>) -> mkv_element::Result<Vec<u8>> {
        let (width, height) = self.size.unwrap_or_default();
        let mut bytes = Vec::new();
        mkv::Ebml {
            doc_type: Some(mkv::DocType("webm".into())),
            doc_type_version: Some(mkv::DocTypeVersion(4)),
            doc_type_read_version: Some(mkv::DocTypeReadVersion(2)),
            ebml_max_id_length: mkv::EbmlMaxIdLength(4),
            ebml_max_size_length: mkv::EbmlMaxSizeLength(8),
            ..Default::default()
        }
        .write_to(&mut bytes)?;
        mkv::Header {
            id: mkv::Segment::ID,
            size: mkv::VInt64::new_unknown(),
        }
        .write_to(&mut bytes)?;
        mkv::Info {
            timestamp_scale: mkv::TimestampScale(1_000_000),
            duration: duration.map(|duration| mkv::Duration(duration.as_millis() as f64)),
            muxing_app: mkv::MuxingApp("Flotilla".into()),
            writing_app: mkv::WritingApp("Flotilla".into()),
            ..Default::default()
        }
        .write_to(&mut bytes)?;
        let track = mkv::TrackEntry {
            track_number: mkv::TrackNumber(1),
            track_uid: mkv::TrackUid(1),
            track_type: mkv::TrackType(1),
            codec_id: mkv::CodecId(
                if self.format == Format::Vp8 {
                    "V_VP8"
                } else {
                    "V_VP9"
                }
                .into(),
            ),
            video: Some(mkv::Video {
                pixel_width: mkv::PixelWidth(width.into()),
                pixel_height: mkv::PixelHeight(height.into()),
                ..Default::default()
            }),
            ..Default::default()
        };
        mkv::Tracks {
            track_entry: vec![track],
            ..Default::default()
        }
        .write_to(&mut bytes)?;
        // The id of `Void`, and a size of two bytes.
        bytes.extend([0xec, 0x40, (HEADER_BYTES - bytes.len() - 3) as u8]);
        bytes.resize(HEADER_BYTES, 0);
        Ok(bytes)
    }

    fn end_cluster(&mut self) -> Result<(), FormatError> {
        if self.cluster.blocks.is_empty() {
            return Ok(());
        }
        std::mem::take(&mut self.cluster)
            .write_to(&mut self.bytes)
            .map_err(invalid)
    }
}

impl Muxer for Writer {
    fn write(&mut self, frame: Frame) -> Result<(), FormatError> {
        if self.size.is_none() {
            self.size = Some(
                key_frame_size(self.format, &frame.data).ok_or_else(|| invalid("no key frame"))?,
            );
            self.bytes = self.header(self.duration).map_err(invalid)?;
        }
        let time_ms = self.next_ms.max((frame.time.max(0) / TICKS_PER_MS) as u64);
        self.next_ms = time_ms + 1;
        if frame.is_key
            || self.cluster.blocks.is_empty()
            || time_ms - self.cluster.timestamp.0 > i16::MAX as u64
        {
            self.end_cluster()?;
            self.cluster.timestamp.0 = time_ms;
        }
        let [high, low] = ((time_ms - self.cluster.timestamp.0) as u16).to_be_bytes();
        let block = [
            &[TRACK, high, low, if frame.is_key { KEY_FRAME } else { 0 }],
            &frame.data[..],
        ]
        .concat();
        self.cluster
            .blocks
            .push(ClusterBlock::Simple(mkv::SimpleBlock(block.into())));
        Ok(())
    }

    fn take(&mut self, _: bool) -> Result<Vec<u8>, FormatError> {
        self.end_cluster()?;
        Ok(std::mem::take(&mut self.bytes))
    }

    fn end(&self) -> i64 {
        self.next_ms as i64 * TICKS_PER_MS
    }

    fn final_header(&self) -> Result<Vec<u8>, FormatError> {
        self.header(Some(Duration::from_millis(self.next_ms)))
            .map_err(invalid)
    }
}

pub(super) struct Reader;

impl Demuxer for Reader {
    fn read(&mut self, chunk: Bytes) -> Result<Vec<Frame>, FormatError> {
        let mut rest = &chunk[..];
        let mut frames = Vec::new();
        while !rest.is_empty() {
            let header = mkv::Header::read_from(&mut rest).map_err(invalid)?;
            let size = if header.id == mkv::Segment::ID {
                0
            } else {
                *header.size as usize
            };
            let mut body = rest
                .split_off(..size)
                .ok_or_else(|| invalid("a truncated element"))?;
            if header.id != mkv::Cluster::ID {
                continue;
            }
            let cluster = mkv::Cluster::read_element(&header, &mut body).map_err(invalid)?;
            for block in cluster.blocks {
                if let ClusterBlock::Simple(mkv::SimpleBlock(block)) = block
                    && let [TRACK, high, low, flags, ..] = block[..]
                {
                    let time_ms = i64::from(cluster.timestamp.0 as u32)
                        + i64::from(i16::from_be_bytes([high, low]));
                    frames.push(Frame {
                        time: time_ms * TICKS_PER_MS,
                        is_key: flags == KEY_FRAME,
                        data: block.slice(4..),
                    });
                }
            }
        }
        Ok(frames)
    }
}
