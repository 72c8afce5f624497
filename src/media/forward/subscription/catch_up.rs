//! Sends a new subscriber the cached packets since the last key frame, paced by their arrival times.

use std::time::{Duration, Instant};

use super::{NO_LAYER, Subscription};
use crate::forward::rewrite::SharedPacket;
use crate::receive::ring::StoredPacket;
use crate::receive::stream::Stream;
use crate::wire::RtpSink;

/// How much faster than real time the cached packets are sent. Chromium then plays live without a
/// lasting delay. A higher value fills the queue of a slow link.
const SPEED: u32 = 4;
/// The time after a key frame was sent in which a PLI repeats it. An earlier PLI may have left before
/// the key frame arrived.
const REPEAT_WINDOW: std::ops::Range<Duration> = Duration::from_millis(300)..Duration::from_secs(3);
/// Maximum number of such repetitions per subscription.
const REPEATS_MAX: u8 = 2;

/// The start of a catch-up.
#[derive(Clone, Copy)]
pub struct CatchUp {
    began: Instant,
    /// When the key frame arrived.
    first_arrived: Instant,
}

impl CatchUp {
    /// Starts at the packet `first`.
    #[must_use]
    pub const fn new(now: Instant, first: &StoredPacket) -> Self {
        Self {
            began: now,
            first_arrived: first.arrived,
        }
    }

    /// Returns the arrival time up to which packets are due.
    #[must_use]
    pub fn until(&self, now: Instant) -> Instant {
        self.first_arrived + now.saturating_duration_since(self.began) * SPEED
    }
}

impl Subscription {
    /// Answers a PLI from the cache, if the source ignores PLIs and the key frame was sent recently.
    /// A client drops a key frame that arrives before it has applied the SDP. Returns whether it did.
    pub fn repeat_key_frame(&mut self, now: Instant, stream: &Stream) -> bool {
        let Some(start) = self.cached_key_frame(now, stream, Duration::ZERO) else {
            return false;
        };
        let began = (self.cold.catch_up.map(|one| one.began)).max(stream.key_frame_at());
        let is_due = self.cold.repeats < REPEATS_MAX
            && began.is_some_and(|at| REPEAT_WINDOW.contains(&now.saturating_duration_since(at)));
        self.cold.repeats += u8::from(is_due);
        is_due && self.begin_catch_up(now, self.layer(), stream, start)
    }

    /// Whether the subscriber gets cached packets instead of live ones.
    #[inline]
    #[must_use]
    pub fn is_catching_up(&self) -> bool {
        self.is_catching_up
    }

    /// Whether [`Self::catch_up`] will send the packet with this sequence number.
    #[inline]
    #[must_use]
    pub fn awaits_cached(&self, sequence: u64) -> bool {
        self.is_catching_up && sequence >= self.next
    }

    /// Whether the subscription may start with old frames: its client has shown none of the track.
    #[must_use]
    pub fn may_use_cache(&self) -> bool {
        let is_new = !self.has_begun() || self.cold.follows_other_track && self.packets == 0;
        is_new && !self.is_catching_up && !self.cold.has_resumed
    }

    /// Returns the packet `start`, unless the ring lacks it or it is older than the subscriber's
    /// permission. A relay that catches up delivers such old packets like new ones.
    #[must_use]
    pub fn first_packet<'a>(&self, stream: &'a Stream, start: u64) -> Option<&'a StoredPacket> {
        stream
            .ring
            .find(start)
            .filter(|first| Some(first.arrived) >= self.settings.not_before)
    }

    /// Returns [`Stream::cached_key_frame`], if this subscription may start there.
    #[must_use]
    pub fn cached_key_frame(
        &self,
        now: Instant,
        stream: &Stream,
        age_max: Duration,
    ) -> Option<u64> {
        let start = stream.cached_key_frame(now, age_max)?;
        Some(self.first_packet(stream, start)?.sequence)
    }

    /// Starts a recorder's audio at the oldest packet that it may get. Returns whether the ring has one.
    pub fn begin_with_stored_audio(&mut self, now: Instant, layer: u8, stream: &Stream) -> bool {
        let start = stream.highest().and_then(|highest| {
            // The rest of the ring is for the packets that arrive while the subscriber catches up.
            let oldest = highest.saturating_sub(stream.ring.capacity() as u64 * 3 / 4);
            (oldest..=highest).find(|one| self.first_packet(stream, *one).is_some())
        });
        self.accepts(stream.codec)
            && start.is_some_and(|start| self.begin_catch_up(now, layer, stream, start))
    }

    /// Starts the subscription at the cached key frame with sequence number `start`. Returns false
    /// if the ring lacks that packet.
    pub fn begin_catch_up(&mut self, now: Instant, layer: u8, stream: &Stream, start: u64) -> bool {
        let Some(first) = self.begin_segment(layer, stream, None, start) else {
            return false;
        };
        self.is_catching_up = true;
        self.cold.catch_up = Some(CatchUp::new(now, &first));
        true
    }

    /// Pauses while the subscriber does not want the track, or has no bandwidth for it.
    pub fn interrupt(&mut self) {
        let has_played = self.cold.is_interrupted || self.layer != NO_LAYER;
        self.pause();
        self.cold.is_interrupted = has_played && self.is_ready;
    }

    /// Ends an interruption from the cache, if the source would send no key frame on request. Continues with the
    /// next packet, or at a newer key frame. Returns whether it did.
    pub fn continue_from_cache(&mut self, now: Instant, layer: u8, stream: &Stream) -> bool {
        if self.layer != NO_LAYER || !self.cold.is_interrupted || !self.accepts(stream.codec) {
            return false;
        }
        let Some(start) = self.cached_key_frame(now, stream, Duration::ZERO) else {
            return false;
        };
        let is_same = self.segment.layer == layer && self.segment.generation == stream.generation;
        if !is_same || start >= self.next {
            return self.begin_catch_up(now, layer, stream, start);
        }
        // A relay may not have delivered the next packet yet.
        let Some(last) = self.first_packet(stream, self.next - 1) else {
            return false;
        };
        self.cold.catch_up = Some(CatchUp::new(now, last));
        self.segment.first = self.next;
        self.layer = layer;
        self.is_catching_up = true;
        true
    }

    /// Sends the cached packets that are due. Returns whether one was the subscription's first.
    pub fn catch_up(
        &mut self,
        now: Instant,
        stream: &Stream,
        started_at: Instant,
        sink: &mut impl RtpSink,
    ) -> bool {
        let behind = stream.highest().filter(|highest| {
            stream.generation == self.generation()
                && *highest < self.next + stream.ring.capacity() as u64
        });
        let Some((catch_up, highest)) = self.cold.catch_up.zip(behind) else {
            // The stream has restarted or has overwritten the next packet, so a key frame is needed.
            self.pause();
            return false;
        };
        let until = catch_up.until(now);
        let mut is_first = false;
        // A missing packet is skipped here, and forwarded as a late one when it arrives.
        let cached = (self.next..=highest)
            .filter_map(|one| SharedPacket::find(&stream.ring, one, started_at));
        for packet in cached {
            if packet.stored.arrived > until {
                return is_first;
            }
            is_first |= self.forward(&packet, sink);
        }
        self.is_catching_up = false;
        is_first
    }
}
