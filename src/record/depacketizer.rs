//! Assembles video frames from RTP packets in order. After a loss, it waits for a key frame.

use std::panic::{AssertUnwindSafe, catch_unwind};

use flotilla_media::codec::{vp8, vp9};
use rtc_rtp::codec::h264::H264Packet;
use rtc_rtp::packetizer::Depacketizer as _;
use shiguredo_mp4::bitstream::h264::{LengthSize, parse_length_prefixed_nal_units};

use crate::container::{Codec, Frame};
use crate::jitter::Packet;

/// Maximum number of packets in a frame: about 5 MB.
const PACKETS_MAX: usize = 4096;
/// Maximum number of frames in a VP9 superframe.
const LAYERS_MAX: usize = 8;

#[derive(Debug, Default)]
pub(crate) struct Depacketizer {
    packets: Vec<Packet>,
    /// Whether all frames since the last key frame were complete.
    pub(crate) is_decodable: bool,
}

impl Depacketizer {
    /// Returns the frame that `packet` completes.
    pub(crate) fn push(
        &mut self,
        codec: Codec,
        packet: Packet,
        follows_loss: bool,
    ) -> Option<Frame> {
        if follows_loss || self.packets.len() >= PACKETS_MAX {
            *self = Self::default();
        }
        if packet.payload.is_empty() {
            return None;
        }
        let Packet { marker, time, .. } = packet;
        self.packets.push(packet);
        if !marker {
            return None;
        }
        let data = catch_unwind(AssertUnwindSafe(|| assemble(codec, &self.packets)))
            .ok()
            .flatten();
        // Some senders mark parameter sets as if they were a frame.
        if codec == Codec::H264
            && self.packets.len() < LAYERS_MAX
            && data.as_ref().is_some_and(|data| !has_slice(data))
        {
            return None;
        }
        self.packets.clear();
        let frame = data.map(|data| Frame {
            codec,
            time,
            is_key: codec.is_key_frame(&data),
            data: data.into(),
        });
        let frame = frame.filter(|frame| frame.is_key || self.is_decodable);
        self.is_decodable = frame.is_some();
        frame
    }
}

/// Whether H.264 data has a NAL unit of the types 1 to 5.
fn has_slice(data: &[u8]) -> bool {
    let units = parse_length_prefixed_nal_units(data, LengthSize::FourBytes).unwrap_or_default();
    units.iter().any(|unit| {
        unit.data
            .first()
            .is_some_and(|header| matches!(header & 0x1f, 1..=5))
    })
}

fn assemble(codec: Codec, packets: &[Packet]) -> Option<Vec<u8>> {
    let mut data = Vec::new();
    let mut layers: Vec<u32> = Vec::new();
    let mut h264 = H264Packet::default();
    h264.is_avc = true;
    if codec == Codec::Vp8 && !vp8::inspect(&packets.first()?.payload)?.is_frame_start {
        return None;
    }
    for Packet { payload, .. } in packets {
        match codec {
            Codec::Vp9 => {
                let found = vp9::inspect(payload)?;
                let part = &payload[found.descriptor.len.into()..];
                layers.extend(found.is_frame_start.then_some(0));
                *layers.last_mut()? += part.len() as u32;
                data.extend_from_slice(part);
            }
            // The library refuses the shortest NAL units, such as delimiters. MP4 needs none of them.
            Codec::H264 if payload.len() <= 2 => {}
            Codec::H264 => data.extend_from_slice(&h264.depacketize(payload).ok()?),
            _ => data.extend_from_slice(&payload[vp8::descriptor(payload)?.len.into()..]),
        }
    }
    // The superframe index of the VP9 bitstream, annex B, with sizes of four bytes.
    if (2..=LAYERS_MAX).contains(&layers.len()) {
        let marker = 0b1101_1000 | (layers.len() as u8 - 1);
        data.push(marker);
        data.extend(layers.iter().flat_map(|size| size.to_le_bytes()));
        data.push(marker);
    }
    (layers.len() <= LAYERS_MAX).then_some(data)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vp9_with_three_references_and_a_short_vp8_packet_are_assembled() {
        let vp9: &[&[u8]] = &[&[0xdc, 5, 0x03, 0x05, 0x06, 1, 2, 3]];
        let vp8: &[&[u8]] = &[&[0x10, 1, 2], &[0x00, 3]];
        for (codec, payloads) in [(Codec::Vp9, vp9), (Codec::Vp8, vp8)] {
            let packet = |payload: &&[u8]| Packet {
                sequence: 0,
                timestamp: 0,
                marker: false,
                payload: payload.to_vec().into(),
                length: 0,
                time: 0,
            };
            let packets: Vec<_> = payloads.iter().map(packet).collect();
            assert_eq!(assemble(codec, &packets), Some(vec![1, 2, 3]));
        }
    }
}
