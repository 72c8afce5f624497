//! Saves a subscription's outbound RTP state for a takeover, and continues it on the new home.

use std::time::{Duration, Instant};

use flotilla_model::id::TrackSid;

use super::Subscription;
use crate::bwe::allocator::VideoLayer;
use crate::peer::snapshot::path::{PICTURE_SKIP, TL0_SKIP};
use crate::peer::snapshot::{SRTP_INDEX_SKIP, SentStream};

/// How far a new home advances each frame counter, because the previous home continued after its
/// checkpoint. libwebrtc drops a key frame whose dependency descriptor has an old frame number.
const FRAME_SKIP: u16 = 1 << 12;

/// The restores of an RTP stream between which no packet was sent.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Skips {
    count: u8,
    /// The sequence number after the last of them.
    sequence: u16,
}

impl Skips {
    const fn after(earlier: u8, sequence: u16) -> Self {
        Self {
            count: earlier.saturating_add(1),
            sequence,
        }
    }

    /// Returns their number, or 0 if the stream has advanced since.
    const fn count_at(self, sequence: u16) -> u8 {
        if sequence == self.sequence {
            self.count
        } else {
            0
        }
    }
}

impl Subscription {
    /// Returns the outbound RTP state for a takeover checkpoint, or `None` if no SDP media section
    /// is negotiated. The returned packet indices lack the rollover counter, which only the SRTP
    /// context tracks.
    #[must_use]
    pub fn sent(&self, now: Instant, track: &TrackSid) -> Option<SentStream> {
        let section = self.cold.section.as_ref()?;
        let age = now.saturating_duration_since(self.last_arrived).as_millis();
        let has_sent = self.has_begun();
        Some(SentStream {
            track: track.clone(),
            ssrc: section.ssrc,
            repair_ssrc: section.rtx_ssrc,
            index: self.last_sent % (1 << 16),
            repair_index: u64::from(self.cold.repair_sequence.saturating_sub(1)),
            timestamp: self.last_timestamp,
            age_ms: if has_sent {
                u32::try_from(age).ok()
            } else {
                None
            },
            picture: self.last_picture,
            tl0: self.last_tl0,
            frame: self.last_frame,
            settings: self.settings,
            layer: self.allocated.map(|layer| (layer.spatial, layer.temporal)),
            idle_restores: self.cold.skips.count_at(self.last_sent as u16),
            repair_idle_restores: self.cold.repair_skips.count_at(self.cold.repair_sequence),
        })
    }

    /// Continues an RTP stream that the previous home sent. Skips [`SRTP_INDEX_SKIP`] sequence
    /// numbers to avoid reusing an SRTP index. Does nothing if the SSRC differs.
    pub fn restore(&mut self, now: Instant, from: &SentStream) {
        if self.ssrc() != Some(from.ssrc) || self.packets > 0 {
            return;
        }
        if let Some((spatial, temporal)) = from.layer {
            self.allocated = Some(VideoLayer { spatial, temporal });
            self.cold.has_restored_layer = true;
        }
        // Keep only the 16-bit sequence number. The SRTP context tracks the rollover counter.
        self.last_sent = (1 << 16) + (from.index + SRTP_INDEX_SKIP) % (1 << 16);
        self.cold.repair_sequence = ((from.repair_index + SRTP_INDEX_SKIP) as u16).wrapping_add(1);
        self.cold.skips = Skips::after(from.idle_restores, self.last_sent as u16);
        if self.cold.repair.is_some() {
            self.cold.repair_skips =
                Skips::after(from.repair_idle_restores, self.cold.repair_sequence);
        }
        if from.age_ms.is_some() {
            self.continue_frames(now, from);
            self.last_picture = from.picture.wrapping_add(PICTURE_SKIP);
            self.last_tl0 = from.tl0.wrapping_add(TL0_SKIP);
            self.last_frame = from.frame.wrapping_add(FRAME_SKIP);
        }
    }

    /// Continues, without a gap, the RTP stream that an ended track had on this node at the time `at`.
    pub fn continue_stream(&mut self, at: Instant, from: &SentStream) {
        if self.packets > 0 {
            return;
        }
        self.last_sent = (1 << 16) + from.index;
        self.cold.repair_sequence = (from.repair_index as u16).wrapping_add(1);
        self.cold.follows_other_track = true;
        self.continue_frames(at, from);
    }

    fn continue_frames(&mut self, now: Instant, from: &SentStream) {
        let Some(age_ms) = from.age_ms else {
            return;
        };
        self.last_timestamp = from.timestamp;
        self.last_picture = from.picture;
        self.last_tl0 = from.tl0;
        self.last_frame = from.frame;
        let age = Duration::from_millis(age_ms.into());
        self.last_arrived = now.checked_sub(age).unwrap_or(now);
        self.is_restored = true;
    }
}
