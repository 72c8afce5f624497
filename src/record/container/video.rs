//! Reads what a file's header says about a video track from a key frame.

use shiguredo_mp4::bitstream::h264::{self, H264SampleEntryConfig, LengthSize};
use shiguredo_mp4::bitstream::vp8;
use shiguredo_mp4::bitstream::vp9::{self, Vp9FrameSize, Vp9FrameType, Vp9SampleEntryConfig};
use shiguredo_mp4::boxes::SampleEntry;

use super::Codec;

/// Maximum size of an SPS or a PPS, because a header has a fixed size. Encoders write under 100 bytes.
const PARAMETER_SET_BYTES_MAX: usize = 256;
/// The value for an unspecified colour property (ITU-T H.273).
const UNSPECIFIED: u8 = 2;

pub(super) struct Description {
    pub(super) codec: Codec,
    /// Width and height in pixels.
    pub(super) size: (u16, u16),
    /// The form for MP4. VP8 has none.
    pub(super) entry: Option<SampleEntry>,
}

/// Returns `None` unless `data` is a key frame that every fitting container can describe.
pub(super) fn describe(codec: Codec, data: &[u8]) -> Option<Description> {
    let entry = match codec {
        Codec::Opus => return None,
        Codec::Vp8 => None,
        Codec::Vp9 => Some(vp9_entry(data)?),
        Codec::H264 => Some(h264_entry(data)?),
    };
    let size = match &entry {
        Some(entry) => entry.video_resolution()?,
        None => {
            (vp8::parse_frame_header(data).ok()?.keyframe).map(|key| (key.width, key.height))?
        }
    };
    i16::try_from(size.0.max(size.1)).ok()?;
    Some(Description { codec, size, entry })
}

fn vp9_entry(data: &[u8]) -> Option<SampleEntry> {
    let header = vp9::parse_frame_header(data).ok()?;
    let (Vp9FrameType::Key, Vp9FrameSize::Resolved { width, height }) =
        (header.frame_type, header.frame_size)
    else {
        return None;
    };
    let config = Vp9SampleEntryConfig {
        level: Vp9SampleEntryConfig::LEVEL_UNDEFINED,
        colour_primaries: UNSPECIFIED,
        transfer_characteristics: UNSPECIFIED,
        matrix_coefficients: UNSPECIFIED,
        width: width.try_into().ok()?,
        height: height.try_into().ok()?,
    };
    vp9::build_vp09_box(&header, &config)
        .ok()
        .map(SampleEntry::Vp09)
}

/// A key frame has an IDR slice, an SPS and a PPS.
fn h264_entry(data: &[u8]) -> Option<SampleEntry> {
    let length_size = LengthSize::FourBytes;
    let units = h264::parse_length_prefixed_nal_units(data, length_size).ok()?;
    let find = |kind: u8| {
        units
            .iter()
            .map(|unit| unit.data)
            .find(|unit| unit.first().is_some_and(|header| header & 0x1f == kind))
    };
    let parameters = |kind| {
        Some([find(kind)
            .filter(|set| set.len() <= PARAMETER_SET_BYTES_MAX)?
            .to_vec()])
    };
    find(5)?;
    h264::build_avc1_box(
        &parameters(7)?,
        &parameters(8)?,
        &H264SampleEntryConfig { length_size },
    )
    .ok()
    .map(SampleEntry::Avc1)
}
