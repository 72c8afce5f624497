//! Drops the VP8, VP9 and AV1 pictures above a subscriber's temporal layer.
//!
//! The subscriber must see no gap in sequence numbers or VP8 picture ids. A frame is therefore dropped
//! only if its first packet arrives in order. After a loss, the missing packets may belong to any
//! layer, so the next frame is forwarded.

use crate::bwe::allocator::ALL_FRAMES;
use crate::receive::ring::StoredPacket;

/// After this many dropped frames of a wanted layer, the filter stops waiting for a frame with the
/// layer sync bit. Some encoders never set it.
const SYNC_WAIT_FRAMES_MAX: u8 = 30;

/// What to do with a packet that is newer than all earlier ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Decision {
    Forward,
    /// The missing packets before this one belong to a dropped frame.
    ForwardAfterGap,
    /// Drop the packet, and the missing packets before it.
    Drop {
        is_new_frame: bool,
    },
}

#[derive(Clone, Copy, Debug)]
pub(super) struct TemporalFilter {
    /// The highest temporal layer that is forwarded.
    current: u8,
    waited: u8,
    /// The RTP timestamp and picture id of the newest frame, if it is dropped.
    dropped: Option<(u32, u16)>,
    /// The RTP timestamp of the newest forwarded picture. Its spatial layers share one decision.
    forwarded: Option<u32>,
}

impl Default for TemporalFilter {
    /// Returns the state at a key frame, after which every layer is decodable.
    fn default() -> Self {
        Self {
            current: ALL_FRAMES,
            waited: 0,
            dropped: None,
            forwarded: None,
        }
    }
}

impl TemporalFilter {
    /// `is_next` is false if packets are missing before this one. `wanted` is the highest temporal
    /// layer to forward; `None` keeps the current one.
    #[inline]
    pub(super) fn decide(
        &mut self,
        packet: &StoredPacket,
        is_next: bool,
        wanted: Option<u8>,
    ) -> Decision {
        let descriptor = &packet.descriptor;
        let mut has_gap = false;
        if let Some((timestamp, picture_id)) = self.dropped {
            if packet.timestamp == timestamp {
                return Decision::Drop {
                    is_new_frame: false,
                };
            }
            self.dropped = None;
            let mask = if descriptor.is_wide { 0x7fff } else { 0x7f };
            let follows =
                descriptor.picture_id_at != 0 && descriptor.picture_id == (picture_id + 1) & mask;
            has_gap = !is_next && packet.is_frame_start && follows;
        }
        if packet.is_frame_start && self.forwarded != Some(packet.timestamp) {
            let layer = descriptor.temporal.min(ALL_FRAMES);
            self.follow(packet, layer, wanted.unwrap_or(self.current));
            if layer > self.current && (is_next || has_gap) {
                self.dropped = Some((packet.timestamp, descriptor.picture_id));
                return Decision::Drop { is_new_frame: true };
            }
        }
        if !packet.is_padding() {
            self.forwarded = Some(packet.timestamp);
        }
        if has_gap {
            Decision::ForwardAfterGap
        } else {
            Decision::Forward
        }
    }

    /// Moves towards the wanted layer at the start of a frame of `layer`.
    fn follow(&mut self, packet: &StoredPacket, layer: u8, wanted: u8) {
        let has_waited = self.waited >= SYNC_WAIT_FRAMES_MAX && layer == 0;
        let is_switching_point = layer <= self.current && packet.descriptor.is_switching_up_point;
        if wanted <= self.current || packet.is_key_frame || is_switching_point || has_waited {
            self.current = wanted;
            self.waited = 0;
        } else if layer == self.current + 1 && packet.descriptor.is_layer_sync {
            self.current = layer;
        } else if layer > self.current {
            self.waited = self.waited.saturating_add(1);
        }
    }
}
