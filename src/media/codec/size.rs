//! Reads the picture size from the first packet of a key frame, for publishers that announce none.
//!
//! `h264-reader` parses H.264. In the other codecs, the size lies near the start of a header, and only
//! the fields before it are read.

use flotilla_model::unit::Size;
use h264_reader::nal::sps::SeqParameterSet;
use h264_reader::rbsp::{BitRead, BitReader, BitReaderError, ByteReader};

use super::{Codec, av1, h264, h265, inspect};

/// Maximum width and height in pixels.
const SIDE_MAX: u32 = 1 << 16;

/// A width and a height.
type Parsed = Result<(u32, u32), BitReaderError>;

/// Returns the picture size that an RTP payload declares, in pixels. With several spatial layers, it
/// is that of the largest. Most payloads declare none.
#[must_use]
pub fn picture_size(codec: Codec, payload: &[u8]) -> Option<Size> {
    let unescaped = |unit| BitReader::new(ByteReader::without_skip(unit));
    let (width, height) = match codec {
        Codec::H264 => {
            let bits = unescaped(h264::sequence_parameters(payload)?);
            SeqParameterSet::from_bits(bits)
                .ok()?
                .pixel_dimensions()
                .ok()?
        }
        Codec::H265 => read_h265(unescaped(h265::sequence_parameters(payload)?)).ok()?,
        Codec::Av1 => read_av1(BitReader::new(av1::sequence_header(payload)?)).ok()?,
        Codec::Vp8 | Codec::Vp9 => {
            let inspection = inspect(codec, payload).ok()?;
            let sizes = inspection.layers.unwrap_or_default().sizes;
            match sizes.into_iter().flatten().last() {
                Some(size) => (size.width, size.height),
                None if codec == Codec::Vp9 && inspection.is_key_frame => {
                    let frame = payload.get(usize::from(inspection.descriptor.len)..)?;
                    read_vp9(BitReader::new(frame)).ok()?
                }
                None => return None,
            }
        }
        _ => return None,
    };
    let sides = 1..=SIDE_MAX;
    (sides.contains(&width) && sides.contains(&height)).then_some(Size { width, height })
}

/// Reads a sequence parameter set (H.265 §7.3.2.2 and §7.3.3).
fn read_h265(mut bits: impl BitRead) -> Parsed {
    const PROFILE_BITS: u32 = 88;
    const LEVEL_BITS: u32 = 8;
    bits.skip(4, "sps_video_parameter_set_id")?;
    let sub_layers = bits.read::<3, u32>("sps_max_sub_layers_minus1")?;
    bits.skip(1 + PROFILE_BITS + LEVEL_BITS, "general profile and level")?;
    if sub_layers > 0 {
        let present = bits.read::<16, u32>("sub-layer flags")? >> (16 - 2 * sub_layers);
        let profiles = (present & 0xaaaa).count_ones();
        let levels = (present & 0x5555).count_ones();
        bits.skip(profiles * PROFILE_BITS + levels * LEVEL_BITS, "sub-layers")?;
    }
    bits.read_ue("sps_seq_parameter_set_id")?;
    let chroma = bits.read_ue("chroma_format_idc")?;
    bits.skip((chroma == 3).into(), "separate_colour_plane_flag")?;
    let mut sides = [bits.read_ue("width")?, bits.read_ue("height")?];
    if bits.read_bit("conformance_window_flag")? {
        let units = match chroma {
            1 => [2, 2],
            2 => [2, 1],
            _ => [1, 1],
        };
        for side in [0, 0, 1, 1] {
            let cropped = bits.read_ue("window offset")?.saturating_mul(units[side]);
            sides[side] = sides[side].saturating_sub(cropped);
        }
    }
    Ok(sides.into())
}

/// Reads a sequence header (AV1 §5.5). That of a still picture has the size 0.
fn read_av1(mut bits: impl BitRead) -> Parsed {
    bits.skip(4, "seq_profile and still_picture")?;
    if bits.read_bit("reduced_still_picture_header")? {
        return Ok((0, 0));
    }
    let mut delay_bits = 0;
    if bits.read_bit("timing_info_present_flag")? {
        bits.skip(64, "timing_info")?;
        if bits.read_bit("equal_picture_interval")? {
            bits.read_ue("num_ticks_per_picture_minus_1")?;
        }
        if bits.read_bit("decoder_model_info_present_flag")? {
            delay_bits = bits.read::<5, u32>("buffer_delay_length_minus_1")? + 1;
            bits.skip(42, "decoder_model_info")?;
        }
    }
    let has_display_delay = bits.read_bit("initial_display_delay_present_flag")?;
    for _ in 0..=bits.read::<5, u32>("operating_points_cnt_minus_1")? {
        bits.skip(12, "operating_point_idc")?;
        if bits.read::<5, u32>("seq_level_idx")? > 7 {
            bits.skip(1, "seq_tier")?;
        }
        if delay_bits > 0 && bits.read_bit("decoder_model_present_for_this_op")? {
            bits.skip(2 * delay_bits + 1, "operating_parameters_info")?;
        }
        if has_display_delay && bits.read_bit("initial_display_delay_present_for_this_op")? {
            bits.skip(4, "initial_display_delay_minus_1")?;
        }
    }
    let width_bits = bits.read::<4, u32>("frame_width_bits_minus_1")? + 1;
    let height_bits = bits.read::<4, u32>("frame_height_bits_minus_1")? + 1;
    read_sides(bits, width_bits, height_bits)
}

/// Reads an uncompressed header (VP9 §6.2). That of any frame but a key frame has the size 0.
fn read_vp9(mut bits: impl BitRead) -> Parsed {
    const SYNC_CODE: u32 = 0x49_8342;
    const RGB: u32 = 7;
    bits.skip(2, "frame_marker")?;
    let has_subsampling = bits.read_bit("profile_low_bit")?;
    let has_bit_depth = bits.read_bit("profile_high_bit")?;
    bits.skip(4 + u32::from(has_subsampling && has_bit_depth), "flags")?;
    if bits.read::<24, u32>("frame_sync_code")? != SYNC_CODE {
        return Ok((0, 0));
    }
    bits.skip(has_bit_depth.into(), "ten_or_twelve_bit")?;
    let rest = match bits.read::<3, u32>("color_space")? {
        RGB => u32::from(has_subsampling),
        _ => 1 + 3 * u32::from(has_subsampling),
    };
    bits.skip(rest, "color_config")?;
    read_sides(bits, 16, 16)
}

fn read_sides(mut bits: impl BitRead, width_bits: u32, height_bits: u32) -> Parsed {
    let width: u32 = bits.read_var(width_bits, "width_minus_1")?;
    let height: u32 = bits.read_var(height_bits, "height_minus_1")?;
    Ok((width + 1, height + 1))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The starts of key frames of 482x270 from x264, x265, libvpx and an AV1 encoder.
    const PAYLOADS: &[(Codec, &[u8])] = &[
        (
            Codec::H264,
            &[
                103, 100, 0, 21, 172, 217, 65, 240, 143, 136, 172, 4, 64, 0, 0, 3, 0, 64, 0, 0, 12,
                131, 197, 139, 101, 128,
            ],
        ),
        (
            Codec::H264,
            &[
                24, 0, 26, 103, 100, 0, 21, 172, 217, 65, 240, 143, 136, 172, 4, 64, 0, 0, 3, 0,
                64, 0, 0, 12, 131, 197, 139, 101, 128,
            ],
        ),
        (
            Codec::H265,
            &[
                66, 1, 1, 1, 96, 0, 0, 3, 0, 144, 0, 0, 3, 0, 0, 3, 0, 63, 160, 15, 72, 4, 71, 37,
                101, 149, 154, 73, 50, 188,
            ],
        ),
        (
            Codec::H265,
            &[
                96, 1, 0, 30, 66, 1, 1, 1, 96, 0, 0, 3, 0, 144, 0, 0, 3, 0, 0, 3, 0, 63, 160, 15,
                72, 4, 71, 37, 101, 149, 154, 73, 50, 188,
            ],
        ),
        (Codec::Vp8, &[16, 80, 30, 0, 157, 1, 42, 226, 1, 14, 1]),
        (Codec::Vp9, &[8, 130, 73, 131, 66, 0, 30, 16, 16, 214, 0]),
        (
            Codec::Av1,
            &[40, 12, 8, 0, 0, 0, 4, 71, 134, 26, 109, 124, 128, 32, 48],
        ),
        (
            Codec::Av1,
            &[24, 10, 11, 0, 0, 0, 4, 71, 134, 26, 109, 124, 128, 32],
        ),
    ];

    #[test]
    fn key_frame_of_each_codec_declares_its_cropped_size() {
        for (codec, payload) in PAYLOADS {
            let size = picture_size(*codec, payload).map(|size| (size.width, size.height));
            assert_eq!(size, Some((482, 270)), "{codec:?} {payload:x?}");
            assert_eq!(picture_size(*codec, &payload[..5]), None);
        }
    }

    proptest! {
        #[test]
        fn changed_header_has_a_valid_size_or_none(
            (codec, payload) in prop::sample::select(PAYLOADS),
            changes: [(prop::sample::Index, u8); 3],
        ) {
            let mut payload = payload.to_vec();
            for (index, byte) in changes {
                *index.get_mut(&mut payload) = byte;
            }
            let size = picture_size(codec, &payload);
            prop_assert!(size.is_none_or(|size| size.width > 0 && size.height <= SIDE_MAX));
        }
    }
}
