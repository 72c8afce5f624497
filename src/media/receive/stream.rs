//! The receive state of one track layer, from a publisher or another node.
//!
//! The router passes in parsed packets, with RTX already unwrapped. The stream extends sequence
//! numbers, drops duplicates, stores packets and detects gaps. It holds no per-subscriber state.

use std::time::{Duration, Instant};

use flotilla_model::track::Quality;
use flotilla_model::unit::{Bitrate, Size};

use crate::codec::{Codec, Inspection, SpatialLayers, dependencies, inspect, red};
use crate::discard::Discard;
use crate::receive::keyframe::KeyFrameRequests;
use crate::receive::nack::{NackGenerator, Origin, Reordering};
use crate::receive::order::InOrder;
use crate::receive::rates::RateMeter;
use crate::receive::report::{Reception, SenderClock, to_ticks};
use crate::receive::ring::{PAYLOAD_LEN_MAX, Ring, StoredPacket};
use crate::rtp::extension::ForwardedExtensions;
use crate::rtp::sequence::{extend_16, first_extended};

/// Initial ring buffer capacity for video, in packets. It is enough for the largest key frames of
/// camera video.
pub const VIDEO_SLOTS: usize = 256;
/// Initial ring capacity for audio: over two seconds of 20 ms packets.
const AUDIO_SLOTS: usize = 128;
/// Maximum ring buffer capacity, in packets. That is three seconds of video at 3 Mb/s, and takes
/// 1.4 MB.
pub const SLOTS_MAX: usize = 1_024;
/// Duration of media that the packet ring buffer is sized for.
const RING_SPAN: Duration = Duration::from_millis(1_500);
/// Maximum age of the key frame from which a new subscriber starts. While viewers keep joining, the
/// publisher gets one PLI per this interval.
pub const CACHE_AGE_MAX: Duration = Duration::from_secs(3);
/// Maximum payload bytes since that key frame. They reach the subscriber faster than real time, so a
/// higher value congests slow links.
const CACHE_BYTES_MAX: u64 = 256 << 10;
/// Maximum age of the cached key frame of a source that ignores key frame requests. x264 sends a key
/// frame every 250 frames by default.
const GOP_AGE_MAX: Duration = Duration::from_secs(12);
/// Maximum ring capacity for such a source: ten seconds at 5.5 Mb/s, in 12 MB.
const GOP_SLOTS_MAX: u64 = 8_192;
/// Largest accepted forward jump in sequence numbers. A larger jump resets the stream's receive
/// state.
const JUMP_MAX: u64 = 4_096;
/// The stream resets its sequence number state after this many consecutive packets that are older
/// than the receive window.
const STALE_MAX: u32 = 32;
/// Time over which the bitrate is measured.
const BITRATE_WINDOW: Duration = Duration::from_millis(500);

/// The sequence number of an incoming packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SequenceNumber {
    /// The 16-bit RTP sequence number from a publisher.
    Wire(u16),
    /// The extended sequence number assigned by the publisher's node.
    Extended(u64),
}

/// Metadata of an incoming packet.
#[derive(Clone, Copy, Debug)]
pub struct Arrival<'a> {
    /// The packet's sequence number: 16 bits from a publisher, or already extended from another
    /// node.
    pub numbering: SequenceNumber,
    /// RTP timestamp.
    pub timestamp: u32,
    /// The RTP marker bit.
    pub marker: bool,
    /// The payload format.
    pub codec: Codec,
    /// RTP clock rate in Hz.
    pub clock_rate: u32,
    /// Header extension values to forward.
    pub extensions: ForwardedExtensions,
    /// The dependency descriptor, or nothing.
    pub dependencies: &'a [u8],
    /// Whether the packet is a retransmission.
    pub origin: Origin,
    /// Arrival time at the publisher's node.
    pub arrived: Instant,
}

/// The result of storing a new packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Accepted {
    /// The extended sequence number, which is the packet's key in the ring.
    pub sequence: u64,
    /// Whether the packet is a retransmission.
    pub is_repair: bool,
    /// Whether the packet is the first one received of the newest frame.
    pub is_new_frame: bool,
    /// An RTT sample, if the packet answered a NACK.
    pub round_trip: Option<Duration>,
    /// If this packet belongs to a key frame, the frame's first sequence number. `None` while an
    /// earlier packet of the frame is missing.
    pub key_frame_start: Option<u64>,
    /// Whether the packet declares several spatial layers.
    pub is_scalable: bool,
}

/// Receive counters of one simulcast layer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counters {
    /// Number of packets received, excluding duplicates.
    pub packets: u64,
    /// Payload bytes received, excluding duplicates.
    pub bytes: u64,
    /// Packets received by retransmission.
    pub repaired: u64,
    /// Sequence numbers that the stream has passed.
    pub expected: u64,
    /// Those whose first transmission had not arrived by then.
    pub missed: u64,
    /// First transmissions that arrived later.
    pub reordered: u64,
    /// Duplicate packets.
    pub duplicates: u64,
    /// Key frames whose first packet was received.
    pub key_frames: u64,
}

/// A key frame in the ring.
#[derive(Clone, Copy)]
struct KeyFrame {
    /// The sequence number of its first packet.
    start: u64,
    at: Instant,
    /// [`Counters::bytes`] when it began.
    bytes: u64,
}

/// The receive state of one layer.
pub struct Stream {
    /// The publisher's SSRC, or 0 for a relayed layer.
    pub ssrc: u32,
    /// The RTX SSRC, or 0 if unknown.
    pub repair_ssrc: u32,
    /// Codec of the latest packet.
    pub codec: Codec,
    /// RTP clock rate in Hz.
    pub clock_rate: u32,
    /// Number of times the stream has restarted. A change invalidates state derived from earlier
    /// sequence numbers.
    pub generation: u32,
    /// The buffered packets.
    pub ring: Ring,
    /// Missing packets and their NACK schedule.
    pub nack: NackGenerator,
    /// The packets that wait for a retransmission.
    pub in_order: InOrder,
    /// Throttle and retry state for key frame requests.
    pub key_frames: KeyFrameRequests,
    /// Loss and jitter statistics for RTCP receiver reports.
    pub reception: Reception,
    /// The RTP-to-NTP mapping from the publisher's latest sender report.
    pub clock: Option<SenderClock>,
    /// Picture size from the latest key frame that declared one.
    pub size: Option<Size>,
    /// Packet and byte counters.
    pub counters: Counters,
    /// Local arrival time of the latest new media. Padding and retransmissions do not count, because
    /// a publisher sends them on layers that it has stopped.
    pub last_arrival: Option<Instant>,
    /// The rates of the temporal layers.
    pub meter: RateMeter,
    /// The last key frame, unless packets have been left out since.
    key_frame: Option<KeyFrame>,
    /// The spatial layers that the stream declared last.
    spatial_layers: SpatialLayers,
    dependencies: dependencies::Reader,
    /// RTP timestamp of the newest frame.
    frame: Option<u32>,
    /// Smoothed payload bitrate.
    pub bitrate: Bitrate,
    first: u64,
    highest: Option<u64>,
    stale: u32,
    /// Whether the next sequence number gap results from an intentional pause, and so must not be
    /// NACKed.
    pub expects_gap: bool,
    started: Option<Instant>,
    metered_bytes: u64,
    metered_since: Option<Instant>,
    metered_packets: u32,
    packets_per_second: u32,
    /// When a packet last arrived while the stream needed its whole ring.
    ring_needed_at: Option<Instant>,
}

impl Stream {
    /// Creates a stream that has received no packet.
    #[must_use]
    pub fn new(quality: Quality, reordering: Reordering) -> Self {
        Self {
            ssrc: 0,
            repair_ssrc: 0,
            codec: Codec::Other,
            clock_rate: 90_000,
            generation: 0,
            ring: Ring::empty(),
            nack: NackGenerator::new(reordering),
            in_order: InOrder::default(),
            key_frames: KeyFrameRequests::new(quality),
            reception: Reception::default(),
            clock: None,
            size: None,
            counters: Counters::default(),
            last_arrival: None,
            meter: RateMeter::default(),
            key_frame: None,
            spatial_layers: SpatialLayers::default(),
            dependencies: dependencies::Reader::default(),
            frame: None,
            bitrate: Bitrate(0),
            first: 0,
            highest: None,
            stale: 0,
            expects_gap: false,
            started: None,
            metered_bytes: 0,
            metered_since: None,
            metered_packets: 0,
            packets_per_second: 0,
            ring_needed_at: None,
        }
    }

    /// Returns the highest extended sequence number, or `None` before the first packet.
    #[must_use]
    pub fn highest(&self) -> Option<u64> {
        self.highest
    }

    /// Returns the first sequence number of the last key frame, if a new subscriber can start there
    /// and it is younger than `age_max`. If the source ignores requests, an older one is better than
    /// none.
    #[must_use]
    pub fn cached_key_frame(&self, now: Instant, age_max: Duration) -> Option<u64> {
        let KeyFrame { start, at, bytes } = self.key_frame?;
        if self.expects_gap {
            return None;
        }
        // The rest of the ring is for the packets that arrive while the subscriber catches up.
        let fits = (self.highest? - start) * 4 < self.ring.capacity() as u64 * 3;
        let is_small = self.counters.bytes - bytes <= CACHE_BYTES_MAX;
        let is_usable = is_small && now < at + age_max
            || self.key_frames.is_ignored() && now < at + GOP_AGE_MAX;
        (fits && is_usable).then_some(start)
    }

    /// Returns when the last key frame began to arrive.
    #[must_use]
    pub fn key_frame_at(&self) -> Option<Instant> {
        self.key_frame.map(|key_frame| key_frame.at)
    }

    /// Stops new subscribers from starting at the last key frame.
    pub fn forget_key_frame(&mut self) {
        self.key_frame = None;
    }

    /// Resets the sequence number state after the stream's sender or SSRC changed.
    pub fn restart(&mut self) {
        self.highest = None;
        self.key_frame = None;
        self.clock = None;
        self.stale = 0;
        self.expects_gap = false;
        self.nack.clear();
        self.ring.clear();
        self.in_order = InOrder::default();
        self.dependencies = dependencies::Reader::default();
        self.generation = self.generation.wrapping_add(1);
    }

    /// Returns whether the packet with this sequence number is missing, and recent enough for a
    /// retransmission to be stored.
    #[must_use]
    pub fn has_gap_at(&self, sequence: u16) -> bool {
        self.highest.is_some_and(|highest| {
            let number = extend_16(highest, sequence);
            number < highest
                && number >= self.first
                && highest - number < self.ring.capacity() as u64
                && self.ring.find(number).is_none()
        })
    }

    /// Returns whether the packet with this sequence number is missing. If so, the caller should
    /// use its RED copy.
    #[must_use]
    pub fn is_missing(&self, sequence: u16) -> bool {
        self.highest.is_some_and(|highest| {
            let number = extend_16(highest, sequence);
            number >= self.first
                && number <= highest + JUMP_MAX
                && number + self.ring.capacity() as u64 > highest
                && self.ring.find(number).is_none()
        })
    }

    fn can_carry_redundant(&self, sequence: u64, arrival: &Arrival<'_>, payload: &[u8]) -> bool {
        arrival.codec == Codec::Opus
            && sequence
                .checked_sub(1)
                .and_then(|before| self.ring.find(before))
                .is_some_and(|before| {
                    let ticks = arrival.timestamp.wrapping_sub(before.timestamp);
                    red::redundant_block_fits(ticks, usize::from(before.len), payload.len())
                })
    }

    /// Stores an incoming packet. If `use_nack` is set, schedules NACKs for any gap.
    ///
    /// # Errors
    /// `Duplicate`, `TooOld`, `TooLarge` or `Malformed`.
    pub fn receive(
        &mut self,
        now: Instant,
        arrival: &Arrival<'_>,
        payload: &[u8],
        use_nack: bool,
    ) -> Result<Accepted, Discard> {
        let described = if payload.is_empty() {
            &[]
        } else {
            arrival.dependencies
        };
        if payload.len() + described.len() > PAYLOAD_LEN_MAX {
            return Err(Discard::TooLarge);
        }
        let mut inspection = inspect(arrival.codec, payload)?;
        let sequence = self.extend_sequence(now, arrival)?;
        self.dependencies
            .read(arrival.codec, sequence, described, &mut inspection)?;
        let (is_repair, round_trip) = self.record_sequence(now, sequence, arrival, use_nack)?;
        let stored = StoredPacket {
            sequence,
            arrived: arrival.arrived,
            timestamp: arrival.timestamp,
            len: 0,
            marker: arrival.marker,
            is_key_frame: inspection.is_key_frame,
            is_frame_start: inspection.is_frame_start,
            codec: arrival.codec,
            extensions: arrival.extensions,
            descriptor: inspection.descriptor,
            frame_number: dependencies::frame_number(described),
            dependencies_len: 0,
            carries_redundant: self.can_carry_redundant(sequence, arrival, payload),
            is_late: false,
            delay_ms: 0,
        };
        self.ring.insert(stored, payload, described);
        self.ring
            .mark_forwarded(now, sequence, self.highest != Some(sequence));
        self.codec = arrival.codec;
        self.clock_rate = arrival.clock_rate;
        self.record_size(&inspection, arrival.marker);
        self.counters.packets += 1;
        self.counters.bytes += payload.len() as u64;
        self.metered_bytes += payload.len() as u64;
        self.metered_packets += 1;
        let is_new_media = !is_repair && !payload.is_empty() && self.highest == Some(sequence);
        let is_new_frame =
            is_new_media && self.frame.replace(arrival.timestamp) != Some(arrival.timestamp);
        if is_new_media {
            self.last_arrival = Some(now);
        }
        if !payload.is_empty() {
            self.meter
                .record(now, stored.descriptor.temporal, payload.len(), is_new_frame);
        }
        let key_frame_start = if stored.is_key_frame {
            self.ring.frame_start(sequence, self.first)
        } else {
            None
        };
        if arrival.codec.has_key_frames() && key_frame_start == Some(sequence) {
            self.counters.key_frames += 1;
            self.key_frames.arrived();
            if self.key_frame.is_none_or(|last| last.start < sequence) {
                self.key_frame = Some(KeyFrame {
                    start: sequence,
                    at: now,
                    bytes: self.counters.bytes,
                });
            }
        }
        Ok(Accepted {
            sequence,
            is_repair,
            is_new_frame,
            round_trip,
            key_frame_start,
            is_scalable: inspection.layers.is_some_and(|layers| layers.count > 1),
        })
    }

    /// Inspects a stored packet again. Its structure may have arrived after it.
    pub fn inspect_stored(&mut self, sequence: u64) -> Option<(StoredPacket, Inspection)> {
        let (stored, payload) = self.ring.get(sequence)?;
        let mut inspection = inspect(stored.codec, payload).ok()?;
        let described = self.ring.dependencies(stored);
        self.dependencies
            .read(stored.codec, sequence, described, &mut inspection)
            .ok()?;
        Some((*stored, inspection))
    }

    /// Takes the size of the spatial layer that ends a picture.
    fn record_size(&mut self, inspection: &Inspection, marker: bool) {
        self.spatial_layers = inspection.layers.unwrap_or(self.spatial_layers);
        if marker || self.spatial_layers.count == 1 {
            let layer = inspection.spatial.map_or(0, |frame| frame.layer);
            let size = self.spatial_layers.sizes.get(usize::from(layer));
            self.size = size.copied().flatten().or(self.size);
        }
    }

    /// Returns the extended sequence number. Starts or restarts the stream if necessary.
    fn extend_sequence(&mut self, now: Instant, arrival: &Arrival<'_>) -> Result<u64, Discard> {
        let extended = |highest: u64| match arrival.numbering {
            SequenceNumber::Wire(sequence) => extend_16(highest, sequence),
            SequenceNumber::Extended(number) => number,
        };
        if let Some(highest) = self.highest {
            let number = extended(highest);
            let is_old = number + self.ring.capacity() as u64 <= highest;
            let is_jump = number > highest + JUMP_MAX && !self.expects_gap;
            self.stale = if is_old && arrival.origin != Origin::Repair {
                self.stale + 1
            } else {
                0
            };
            if is_old && self.stale <= STALE_MAX {
                return Err(Discard::TooOld);
            }
            if !is_old && !is_jump {
                return Ok(number);
            }
            self.restart();
        }
        let number = match arrival.numbering {
            SequenceNumber::Wire(sequence) => first_extended(sequence),
            SequenceNumber::Extended(number) => number,
        };
        let slots = if arrival.codec.has_key_frames() {
            VIDEO_SLOTS
        } else {
            AUDIO_SLOTS
        };
        self.ring.grow(slots, now);
        self.nack.reserve();
        self.first = number;
        self.reception = Reception::starting_at(number);
        self.expects_gap = false;
        Ok(number)
    }

    /// Updates loss tracking and reception statistics. Returns whether the packet is a
    /// retransmission, and an RTT sample if available.
    fn record_sequence(
        &mut self,
        now: Instant,
        sequence: u64,
        arrival: &Arrival<'_>,
        use_nack: bool,
    ) -> Result<(bool, Option<Duration>), Discard> {
        let mut round_trip = None;
        let mut is_repair = arrival.origin == Origin::Repair;
        match self.highest {
            Some(highest) if sequence <= highest => {
                if self.ring.find(sequence).is_some() {
                    self.counters.duplicates += 1;
                    if arrival.origin == Origin::Unknown {
                        self.nack.handle_duplicate();
                    }
                    return Err(Discard::Duplicate);
                }
                if sequence < self.first {
                    if use_nack {
                        self.nack.lost_below(now, sequence + 1, self.first);
                    }
                    self.counters.expected += self.first - sequence;
                    self.counters.missed += self.first - sequence;
                    self.first = sequence;
                }
                let repaired = self.nack.arrived(now, sequence, arrival.origin);
                is_repair |= repaired.was_requested;
                round_trip = repaired.round_trip;
                self.counters.reordered += u64::from(!is_repair);
            }
            Some(highest) => {
                if sequence > highest + 1 && use_nack && !self.expects_gap {
                    self.nack.lost(now, highest + 1, sequence);
                }
                if self.expects_gap && sequence > highest + 1 {
                    self.key_frame = None;
                }
                self.counters.expected += sequence - highest;
                self.counters.missed += sequence - highest - u64::from(!is_repair);
                self.highest = Some(sequence);
                self.expects_gap = false;
                self.nack.advanced(now, sequence);
            }
            None => self.highest = Some(sequence),
        }
        self.counters.repaired += u64::from(is_repair);
        let transit = (!is_repair).then(|| self.transit(now, arrival));
        self.reception.received(sequence, transit);
        Ok((is_repair, round_trip))
    }

    /// Returns the relative transit time in RTP ticks (RFC 3550 §A.8).
    fn transit(&mut self, now: Instant, arrival: &Arrival<'_>) -> u32 {
        let origin = *self.started.get_or_insert(now);
        self.metered_since.get_or_insert(now);
        to_ticks(now.saturating_duration_since(origin), arrival.clock_rate)
            .wrapping_sub(arrival.timestamp)
    }

    /// Returns the ring capacity that fits the packet rate, a power of two. For a source that ignores
    /// key frame requests, it also fits the current group of pictures and the next second.
    #[must_use]
    pub fn needed_slots(&self, now: Instant) -> usize {
        let rate = u64::from(self.packets_per_second);
        let mut slots = (rate * RING_SPAN.as_millis() as u64 / 1_000).min(SLOTS_MAX as u64);
        if let Some((KeyFrame { start, at, bytes }, highest)) = self.key_frame.zip(self.highest)
            && self.key_frames.is_ignored()
            && now < at + GOP_AGE_MAX
        {
            let needed = (highest - start + rate.max(512)) * 4 / 3;
            // Tiny packets must not claim much more memory than they fill.
            let earned = ((self.counters.bytes - bytes) / 256).max(SLOTS_MAX as u64);
            slots = needed.min(earned).min(GOP_SLOTS_MAX);
        }
        (slots as usize).next_power_of_two()
    }

    /// Shrinks a ring that has been too large for longer than any group of pictures. Returns whether the
    /// ring is too small.
    pub fn check_ring(&mut self, now: Instant) -> bool {
        let needed = self.needed_slots(now);
        if needed >= self.ring.capacity() {
            self.ring_needed_at = self.last_arrival;
        } else if self.ring.capacity() > VIDEO_SLOTS
            && self.ring_needed_at.is_none_or(|at| at + GOP_AGE_MAX < now)
        {
            self.ring.resize(needed.max(VIDEO_SLOTS), now);
        }
        needed > self.ring.capacity() && self.highest.is_some()
    }

    /// Updates the bitrate and the packet rate. Called by the router's timer.
    pub fn update_rates(&mut self, now: Instant) {
        self.meter.update(now);
        let Some(since) = self.metered_since else {
            return;
        };
        let elapsed = now.saturating_duration_since(since);
        if elapsed < BITRATE_WINDOW {
            return;
        }
        let per_second = |count: u64| count * 1_000_000 / elapsed.as_micros() as u64;
        let measured = per_second(self.metered_bytes * 8);
        // A moving average with weight 1/2, which spans about a second.
        self.bitrate = Bitrate(if self.bitrate.0 == 0 {
            measured
        } else {
            u64::midpoint(self.bitrate.0, measured)
        });
        self.packets_per_second = per_second(u64::from(self.metered_packets)) as u32;
        self.metered_bytes = 0;
        self.metered_packets = 0;
        self.metered_since = Some(now);
    }
}

#[cfg(test)]
mod tests;
