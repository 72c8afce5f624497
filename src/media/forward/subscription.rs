//! The state for forwarding one track to one subscriber.
//!
//! A track stores its subscriptions contiguously, sorted by peer id, so fan-out reads memory
//! sequentially. Rarely used state, such as that for retransmissions and RTCP reports, is boxed.

use std::time::{Duration, Instant};

use flotilla_model::media::ConnectionQuality;
use flotilla_model::track::Quality;

use crate::bwe::allocator::{ALL_FRAMES, VideoLayer};
use crate::codec::Codec;
use crate::command::{PeerId, Settings};
use crate::forward::rewrite::{
    SharedPacket, Template, abs_send_time, write_blank, write_media, write_probe,
};
use crate::forward::select::{LAYERS_MAX, lower};
use crate::forward::track::{CodecRole, quality_of};
use crate::parameters::SendSection;
use crate::receive::report::{SenderClock, to_ntp, to_ticks};
use crate::receive::ring::StoredPacket;
use crate::receive::stream::Stream;
use crate::rtp::rtcp::{SenderInfo, Writer};
use crate::rtp::sequence::distance_32;
use crate::send::report::{REPORT_INTERVAL, Reports};
use crate::send::retransmit::Retransmissions;
use crate::send::segment::{History, Segment};
use crate::stats::Counts;
use crate::wire::{RtpSink, Wire};

mod catch_up;
mod repair;
mod takeover;
mod temporal;

pub use catch_up::CatchUp;
pub use repair::SentPacket;
use temporal::{Decision, TemporalFilter};

/// Sentinel layer index meaning that no layer is selected.
pub const NO_LAYER: u8 = u8::MAX;
/// After a layer switch, the RTP timestamp is estimated both from sender reports and from arrival
/// times. If the estimates differ by more than this, the arrival times win.
const CLOCK_ERROR_MAX: Duration = Duration::from_secs(3);
/// Number of silence or padding packets sent to a new subscriber of a muted track. Some SDKs report
/// a track only after its first packet. The packets are spread over six seconds. A higher number
/// would cause a burst when a client joins a large room.
const BLANKS_MAX: u8 = 8;
const BLANK_INTERVAL: Duration = Duration::from_millis(50);
/// Number of Opus silence frames sent after a mute. They end the decoder's comfort noise.
const SILENCE_FRAMES: u8 = 5;
/// Duration of one silence frame.
const SILENCE_DURATION: Duration = Duration::from_millis(20);
/// Assumed RTT until the subscriber's first receiver report.
const RTT_DEFAULT: Duration = Duration::from_millis(100);

/// The state for forwarding one track to one peer. Rarely used state is boxed in `cold`.
pub struct Subscription {
    /// The subscribing peer.
    pub peer: PeerId,
    /// Index of the simulcast layer being forwarded, or `NO_LAYER`.
    layer: u8,
    /// Layer to switch to at its next key frame.
    pub target: u8,
    /// Which of the track's codecs the subscriber gets.
    pub role: CodecRole,
    /// Whether packets can be sent, which requires a negotiated media section and a connected peer.
    is_ready: bool,
    is_started: bool,
    /// Whether the stream was restored from a previous home.
    is_restored: bool,
    is_catching_up: bool,
    /// Whether the RTP header in `template` includes the MID extension.
    has_mid: bool,
    segment: Segment,
    /// Next expected inbound sequence number.
    next: u64,
    /// Highest extended sequence number sent.
    last_sent: u64,
    last_timestamp: u32,
    last_picture: u16,
    last_tl0: u8,
    /// The last frame number sent in a dependency descriptor.
    last_frame: u16,
    template: Template,
    last_arrived: Instant,
    /// Packets sent, excluding retransmissions.
    pub packets: u64,
    /// Bytes sent, excluding retransmissions.
    pub bytes: u64,
    /// Number of silence or padding packets sent before the first media packet, while the track was
    /// muted.
    blanks: u8,
    /// Number of silence frames still to send after a mute.
    silence_frames: u8,
    /// The subscriber's track settings.
    pub settings: Settings,
    /// The highest layer that the subscriber's bandwidth allows. `None` pauses the track.
    pub allocated: Option<VideoLayer>,
    temporal: TemporalFilter,
    /// When the next sender report is due. `None` means immediately.
    pub report_at: Option<Instant>,
    /// State that is not needed for every packet.
    pub cold: Box<Cold>,
}

/// Subscription state outside the per-packet hot path.
pub struct Cold {
    /// State of RTCP sender and receiver reports.
    pub reports: Reports,
    /// The totals of feedback, loss and retransmissions.
    pub counts: Counts,
    /// The totals at the last sample.
    sampled: Counts,
    /// Number of consecutive samples with packets, of which no report has confirmed any.
    pub unconfirmed_samples: u8,
    /// The publisher's connection quality, as last reported to the subscriber.
    pub publisher_quality: Option<ConnectionQuality>,
    /// The earliest time to request a key frame for a layer switch.
    pub key_frame_at: Instant,
    /// Number of layer switches, excluding the initial selection.
    pub switches: u64,
    /// Retransmission rate limiter.
    pub retransmissions: Retransmissions,
    /// Number of audio packets sent again as delayed copies.
    pub copies: u64,
    losses: repair::LossState,
    /// Whether the client showed the track before a takeover.
    pub has_resumed: bool,
    /// Whether the first allocated layer was that of the previous home.
    pub has_restored_layer: bool,
    /// Whether an overloaded shard limits it to the lowest spatial layer.
    pub has_lowest_layer: bool,
    /// Whether another track began this RTP stream.
    follows_other_track: bool,
    /// Whether a key frame was requested for the time at which the client connects.
    pub has_prefetched: bool,
    /// Whether the client also receives another video track.
    pub has_other_video: bool,
    /// Whether the subscriber is a recorder, which also wants the audio from just before it has subscribed.
    pub is_recorder: bool,
    catch_up: Option<CatchUp>,
    /// Whether the subscriber's settings or bandwidth have paused it, so that its client has all earlier packets.
    is_interrupted: bool,
    /// How often the subscription has started again from the cache.
    repeats: u8,
    history: History,
    /// The RTP header template that is not in use. The two templates differ in whether they include
    /// the MID extension.
    other: Template,
    repair: Option<Template>,
    repair_sequence: u16,
    skips: takeover::Skips,
    repair_skips: takeover::Skips,
    section: Option<SendSection>,
    codec: Codec,
    connected: bool,
    is_stalled: bool,
    /// Whether the stream is paused until a newer takeover checkpoint is stored. Further packets
    /// would use SRTP indices that a new home could reuse.
    is_blocked: bool,
    /// When the next silence or padding packet is due, while the track is muted.
    blank_at: Instant,
}

/// Size in bytes of the subscription state that fan-out reads per subscriber.
pub const HOT_LEN: usize = size_of::<Subscription>();
const _: () = assert!(HOT_LEN <= 512, "the hot record outgrew its cache lines");

/// Random initial sequence numbers of a subscription.
#[derive(Clone, Copy, Debug)]
pub struct InitialSequences {
    /// The first RTP sequence number minus one. Only 15 bits are used, because an early wraparound
    /// could make the receiver infer a wrong SRTP rollover counter.
    pub sequence: u16,
    /// First sequence number of the RTX stream.
    pub repair_sequence: u16,
}

impl Subscription {
    /// Creates a subscription whose SDP media section is not negotiated yet.
    #[must_use]
    pub fn new(now: Instant, peer: PeerId, settings: Settings, start: InitialSequences) -> Self {
        let placeholder = Template::placeholder();
        Self {
            peer,
            layer: NO_LAYER,
            target: NO_LAYER,
            role: CodecRole::Primary,
            is_ready: false,
            is_started: false,
            is_restored: false,
            is_catching_up: false,
            has_mid: true,
            segment: Segment::empty(),
            next: 0,
            last_sent: (1 << 16) + u64::from(start.sequence & 0x7fff),
            last_timestamp: 0,
            last_picture: 0,
            last_tl0: 0,
            last_frame: 0,
            template: placeholder,
            last_arrived: now,
            packets: 0,
            bytes: 0,
            blanks: 0,
            silence_frames: 0,
            settings,
            allocated: Some(VideoLayer {
                spatial: 0,
                temporal: ALL_FRAMES,
            }),
            temporal: TemporalFilter::default(),
            report_at: None,
            cold: Box::new(Cold {
                reports: Reports::default(),
                counts: Counts::default(),
                sampled: Counts::default(),
                unconfirmed_samples: 0,
                publisher_quality: None,
                key_frame_at: now,
                switches: 0,
                retransmissions: Retransmissions::default(),
                copies: 0,
                losses: Default::default(),
                has_resumed: false,
                has_restored_layer: false,
                has_lowest_layer: false,
                follows_other_track: false,
                has_prefetched: false,
                repeats: 0,
                has_other_video: false,
                is_recorder: false,
                catch_up: None,
                is_interrupted: false,
                history: History::default(),
                other: placeholder,
                repair: None,
                repair_sequence: start.repair_sequence & 0x7fff,
                skips: Default::default(),
                repair_skips: Default::default(),
                section: None,
                codec: Codec::Other,
                connected: false,
                is_stalled: false,
                is_blocked: false,
                blank_at: now,
            }),
        }
    }

    /// Returns the layer being forwarded, or [`NO_LAYER`].
    #[must_use]
    pub fn layer(&self) -> u8 {
        self.layer
    }

    /// Returns a bitmask of the current and target layers.
    #[must_use]
    pub fn layers(&self) -> u8 {
        let bit = |layer: u8| if layer == NO_LAYER { 0 } else { 1 << layer };
        bit(self.layer) | bit(self.target)
    }

    /// Returns whether the subscription is negotiated and connected.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.is_ready
    }

    /// Returns whether the subscription is negotiated, connected, enabled and not paused.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.is_ready && self.wanted() != Quality::Off
    }

    /// Returns whether the subscription is negotiated and enabled, but its peer has yet to connect.
    #[must_use]
    pub fn is_connecting(&self) -> bool {
        !self.is_ready
            && !self.cold.connected
            && self.cold.section.is_some()
            && self.wanted() != Quality::Off
    }

    /// Returns whether the subscriber's TCP connection is congested.
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        self.cold.is_stalled
    }

    /// Returns the increase of the counters since the last call.
    pub fn take_counts(&mut self) -> Counts {
        let counts = self.cold.sampled.advance(Counts {
            packets: self.packets,
            bytes: self.bytes,
            ..self.cold.counts
        });
        let is_unconfirmed =
            counts.packets > 0 && counts.expected == 0 && self.cold.reports.has_report();
        self.cold.unconfirmed_samples = if is_unconfirmed {
            self.cold.unconfirmed_samples.saturating_add(1)
        } else {
            0
        };
        counts
    }

    /// Returns the outbound SSRC, if negotiated.
    #[must_use]
    pub fn ssrc(&self) -> Option<u32> {
        self.cold.section.as_ref().map(|section| section.ssrc)
    }

    /// Returns the quality that the subscriber requested of its codec.
    #[must_use]
    pub fn requested(&self) -> Quality {
        match self.settings.backup_quality {
            Some(quality) if self.role == CodecRole::Backup => quality,
            _ => self.settings.quality,
        }
    }

    /// Returns the quality that the subscriber requested, limited by congestion control.
    #[must_use]
    pub fn wanted(&self) -> Quality {
        match self.allocated {
            Some(layer) if self.settings.enabled => {
                lower(self.requested(), quality_of(layer.spatial.into()))
            }
            _ => Quality::Off,
        }
    }

    /// Binds the subscription to a negotiated SDP media section. If the section changes, packets
    /// sent before the change cannot be retransmitted, because their headers cannot be rebuilt.
    pub fn set_section(&mut self, section: Option<&SendSection>, start: InitialSequences) {
        if self.cold.section.as_ref() == section {
            return;
        }
        let is_new_stream = match (&self.cold.section, section) {
            (Some(before), Some(after)) => before.ssrc != after.ssrc,
            _ => true,
        };
        self.cold.history.clear();
        self.segment = Segment::empty();
        self.layer = NO_LAYER;
        self.is_catching_up = false;
        self.cold.is_interrupted = false;
        self.cold.section = section.cloned();
        if let Some(section) = section {
            let delay = self.settings.playout_delay;
            self.template = Template::new(section, delay, true);
            self.cold.other = Template::new(section, delay, false);
            self.has_mid = true;
            self.cold.repair = section
                .rtx_pt
                .map(|payload_type| Template::for_repair(section, delay, payload_type));
            self.cold.codec = match Codec::from_mime(&section.mime) {
                Codec::Red => Codec::Opus,
                codec => codec,
            };
            if is_new_stream {
                self.last_sent = (1 << 16) + u64::from(start.sequence & 0x7fff);
                self.cold.repair_sequence = start.repair_sequence & 0x7fff;
                self.cold.reports = Reports::default();
                self.cold.losses = Default::default();
                self.report_at = None;
                self.is_started = false;
                self.is_restored = false;
                self.blanks = 0;
                self.cold.is_blocked = false;
            }
        }
        self.update_ready();
    }

    /// Returns whether this node or a previous home has sent a packet on this stream.
    #[must_use]
    pub fn has_begun(&self) -> bool {
        self.packets > 0 || self.is_restored
    }

    /// Records whether the peer is connected. Disconnecting pauses forwarding.
    pub fn set_connected(&mut self, is_connected: bool) {
        self.cold.connected = is_connected;
        self.update_ready();
    }

    /// Pauses forwarding while the subscriber's TCP connection is congested. Packets from before
    /// the pause are no longer retransmitted.
    pub fn set_stalled(&mut self, is_stalled: bool) {
        if std::mem::replace(&mut self.cold.is_stalled, is_stalled) != is_stalled {
            self.update_ready();
            self.target = NO_LAYER;
            self.cold.history.clear();
        }
    }

    /// Pauses or resumes the stream. A stream must pause when it has used all SRTP packet indices
    /// that its takeover checkpoint reserves.
    /// Returns whether that is a change.
    pub fn set_blocked(&mut self, is_blocked: bool) -> bool {
        let is_change = std::mem::replace(&mut self.cold.is_blocked, is_blocked) != is_blocked;
        if is_change {
            self.update_ready();
            self.target = NO_LAYER;
        }
        is_change
    }

    fn update_ready(&mut self) {
        self.is_ready = self.cold.connected
            && !self.cold.is_stalled
            && !self.cold.is_blocked
            && self.cold.section.is_some();
        if !self.is_ready {
            self.pause();
        }
    }

    /// Stops forwarding until the target layer's next key frame, or the next audio packet.
    pub fn pause(&mut self) {
        self.cold.is_interrupted = false;
        if self.layer != NO_LAYER {
            self.close_segment();
            self.layer = NO_LAYER;
            self.is_catching_up = false;
        }
    }

    /// Pauses, and retransmits nothing that was sent before. Requests no key frame until `until`.
    pub fn abandon_layer(&mut self, until: Instant) {
        self.cold.key_frame_at = until;
        self.pause();
        self.cold.history.clear();
    }

    /// Returns the RTT to the subscriber.
    #[must_use]
    pub fn rtt(&self) -> Duration {
        self.cold.reports.rtt().unwrap_or(RTT_DEFAULT)
    }

    /// Returns whether the subscriber negotiated this codec.
    #[must_use]
    pub fn accepts(&self, codec: Codec) -> bool {
        self.cold.codec == codec
    }

    /// Returns whether the subscription is forwarding this `generation` of `layer`. The generation
    /// increases when the layer's inbound stream restarts.
    #[inline]
    #[must_use]
    pub fn is_on(&self, layer: u8, generation: u32) -> bool {
        self.layer == layer && self.segment.generation == generation
    }

    /// Forwards a packet of the current layer. Returns whether it is the subscription's first media
    /// packet.
    #[inline]
    pub fn forward(&mut self, packet: &SharedPacket<'_>, sink: &mut impl RtpSink) -> bool {
        let sequence = packet.stored.sequence;
        if sequence >= self.next {
            if packet.stored.is_padding() && sequence == self.next {
                self.skip_to(sequence + 1);
                return false;
            }
            // While a switch to a better layer is pending, the current one keeps its frame rate.
            let allocated = self.allocated.filter(|layer| {
                layer.spatial <= self.layer % LAYERS_MAX as u8 || self.target == self.layer
            });
            match self.temporal.decide(
                packet.stored,
                sequence == self.next,
                allocated.map(|layer| layer.temporal),
            ) {
                Decision::Forward => {}
                Decision::ForwardAfterGap => self.skip_to(sequence),
                Decision::Drop { is_new_frame } => {
                    self.skip_to(sequence + 1);
                    // VP9 refers to earlier pictures by their distance, so its ids keep their gaps.
                    if is_new_frame && packet.stored.codec == Codec::Vp8 {
                        self.segment.picture_offset = self.segment.picture_offset.wrapping_sub(1);
                    }
                    return false;
                }
            }
            self.next = sequence + 1;
            self.advance(packet.stored);
            self.send(packet, self.segment, sink)
        } else if self.segment.contains(sequence) {
            self.cold.losses.late += 1;
            self.send(packet, self.segment, sink)
        } else {
            let Segment {
                layer, generation, ..
            } = self.segment;
            self.forward_late(layer, generation, packet, sink);
            false
        }
    }

    /// Forwards a late packet, for example from before a layer switch. Applies the sequence number
    /// and timestamp offsets of the earlier [`Segment`] that contains the packet.
    #[cold]
    pub fn forward_late(
        &mut self,
        layer: u8,
        generation: u32,
        packet: &SharedPacket<'_>,
        sink: &mut impl RtpSink,
    ) {
        let found = self
            .cold
            .history
            .find_received(layer, generation, packet.stored.sequence)
            .copied();
        if let Some(segment) = found
            && self.is_active()
        {
            self.cold.losses.late += 1;
            self.send(packet, segment, sink);
        }
    }

    fn advance(&mut self, stored: &StoredPacket) {
        self.last_sent = self.segment.sent(stored.sequence);
        let timestamp = self.segment.timestamp(stored);
        if distance_32(self.last_timestamp, timestamp) > 0 {
            self.last_timestamp = timestamp;
            self.last_arrived = stored.arrived;
        }
        if !stored.is_padding() {
            self.last_picture = self.segment.picture(stored);
            self.last_tl0 = self.segment.tl0(stored);
            self.last_frame = self.segment.frame_number(stored).unwrap_or(self.last_frame);
        }
    }

    #[inline]
    fn send(
        &mut self,
        packet: &SharedPacket<'_>,
        segment: Segment,
        sink: &mut impl RtpSink,
    ) -> bool {
        let template = self.template_of(&segment);
        let mut sent = 0;
        sink.send(|buffer| {
            sent = write_media(buffer, template, &segment, packet);
            sent
        });
        self.packets += 1;
        self.bytes += sent as u64;
        !std::mem::replace(&mut self.is_started, true)
    }

    fn template_of(&self, segment: &Segment) -> &Template {
        if segment.has_mid == self.has_mid {
            &self.template
        } else {
            &self.cold.other
        }
    }

    /// Sends a sender report with the publisher's clock mapped to outbound RTP time (RFC 3550
    /// §6.4.1). Does nothing until the publisher's first sender report for `stream` has arrived.
    pub fn send_report<W: Wire>(&mut self, now: Instant, stream: &Stream, wire: &mut W) {
        if stream.generation != self.generation() {
            return;
        }
        let Some((clock, ssrc)) = stream.clock.as_ref().zip(self.ssrc()) else {
            return;
        };
        self.report_at = Some(now + REPORT_INTERVAL);
        let (ntp, rtp) = clock.at(now, stream.clock_rate);
        let info = SenderInfo {
            ntp,
            rtp: self.timestamp_of(rtp),
            packets: self.packets as u32,
            bytes: self.bytes as u32,
        };
        self.cold.reports.sent(now, ntp);
        wire.send_rtcp(self.peer, |buffer| {
            let mut writer = Writer::new(buffer);
            writer.sender_report(ssrc, &info, &[]);
            // `now` may be the arrival time of a frame, and so precede that of the RRTR.
            if let Some((to, at)) = self
                .cold
                .reports
                .reference_time
                .take_if(|(_, at)| *at <= now)
            {
                writer.dlrr(ssrc, to, (to_ntp(now - at) >> 16) as u32);
            }
            writer.len()
        });
    }

    /// Schedules the silence frames that [`Self::send_blank`] sends after a mute. Does nothing
    /// unless Opus is being forwarded.
    pub fn schedule_silence(&mut self, now: Instant) {
        if self.layer != NO_LAYER && self.accepts(Codec::Opus) {
            self.silence_frames = SILENCE_FRAMES;
            self.cold.blank_at = now + SILENCE_DURATION;
        }
    }

    /// Sends Opus silence or padding for a muted track, if such a packet is due. Encrypted audio
    /// gets padding, because a subscriber would try to decrypt a frame of silence.
    ///
    /// Some clients, such as LiveKit's Go SDK, report a track only after its first packet. New
    /// subscriptions therefore get several of these packets, with exponential backoff. Established
    /// Opus subscriptions get a few silence frames right after the mute.
    ///
    /// Returns whether more may be due later.
    pub fn send_blank<W: Wire>(
        &mut self,
        now: Instant,
        started_at: Instant,
        is_encrypted: bool,
        wire: &mut W,
    ) -> bool {
        let is_waiting = !self.is_started && !self.is_restored && self.blanks < BLANKS_MAX;
        if !(is_waiting || self.silence_frames > 0) || !self.is_active() {
            return false;
        }
        let Some(section) = &self.cold.section else {
            return false;
        };
        if now < self.cold.blank_at {
            return true;
        }
        if is_waiting {
            self.cold.blank_at = now + BLANK_INTERVAL * (1 << self.blanks);
            self.blanks += 1;
        } else {
            self.cold.blank_at = now + SILENCE_DURATION;
            self.silence_frames -= 1;
        }
        let elapsed = now.saturating_duration_since(self.last_arrived);
        let ticks = to_ticks(elapsed, section.clock_rate).max(1);
        self.last_sent += 1;
        self.last_timestamp = self.last_timestamp.wrapping_add(ticks);
        self.last_arrived = now;
        let numbers = (self.last_sent as u16, self.last_timestamp);
        let is_silence = self.accepts(Codec::Opus) && !is_encrypted;
        let time = abs_send_time(started_at, now);
        wire.send_rtp(self.peer, |buffer| {
            write_blank(buffer, &self.template, numbers, is_silence, time)
        });
        self.packets += 1;
        true
    }

    /// Drops the inbound packets before `next`, and adjusts the sequence number offset, so that
    /// outbound sequence numbers stay contiguous.
    fn skip_to(&mut self, next: u64) {
        self.close_segment();
        self.segment.first = next;
        self.segment.sequence_offset = self.segment.sequence_offset.wrapping_sub(next - self.next);
        self.next = next;
    }

    fn close_segment(&mut self) {
        if self.next > self.segment.first {
            let mut ended = self.segment;
            ended.last = self.next - 1;
            self.cold.history.push(ended);
        }
    }

    /// Switches to `layer` and forwards its buffered packets, starting with the key frame at
    /// sequence number `start`. `before` is the previous layer's stream, used to align timestamps.
    /// Returns true if this call sent the subscription's first media packet.
    pub fn switch(
        &mut self,
        layer: u8,
        stream: &Stream,
        before: Option<&Stream>,
        start: u64,
        started_at: Instant,
        sink: &mut impl RtpSink,
    ) -> bool {
        if self.begin_segment(layer, stream, before, start).is_none() {
            return false;
        }
        let mut is_first = false;
        for sequence in start..=stream.highest().unwrap_or(start) {
            if let Some(packet) = SharedPacket::find(&stream.ring, sequence, started_at) {
                is_first |= self.forward(&packet, sink);
            }
        }
        is_first
    }

    /// Makes `layer` the current one from sequence number `start` on. Returns that packet, or `None`
    /// if the subscription may not start there.
    fn begin_segment(
        &mut self,
        layer: u8,
        stream: &Stream,
        before: Option<&Stream>,
        start: u64,
    ) -> Option<StoredPacket> {
        let first = *self.first_packet(stream, start)?;
        let has_sent = self.has_begun();
        if self.layer != NO_LAYER {
            self.close_segment();
            self.cold.switches += 1;
        }
        let mut segment = Segment {
            layer,
            generation: stream.generation,
            has_mid: self.has_mid,
            first: start,
            last: u64::MAX,
            sequence_offset: (self.last_sent + 1).wrapping_sub(start),
            timestamp_offset: 0,
            picture_offset: 0,
            tl0_offset: 0,
            frame_offset: 0,
        };
        if has_sent {
            let timestamp = self.align(&first, stream, before);
            segment.timestamp_offset = timestamp.wrapping_sub(first.timestamp);
            segment.picture_offset = self
                .last_picture
                .wrapping_add(1)
                .wrapping_sub(first.descriptor.picture_id);
            segment.tl0_offset = self
                .last_tl0
                .wrapping_add(1)
                .wrapping_sub(first.descriptor.tl0);
            let frame = first.frame_number.unwrap_or(0);
            segment.frame_offset = self.last_frame.wrapping_add(1).wrapping_sub(frame);
        } else {
            self.last_timestamp = first.timestamp.wrapping_sub(1);
        }
        self.layer = layer;
        self.temporal = TemporalFilter::default();
        self.segment = segment;
        self.next = start;
        self.is_catching_up = false;
        Some(first)
    }

    /// Returns the outbound timestamp of the first packet after a layer switch. Uses both layers'
    /// sender reports if available, otherwise arrival times. The result always exceeds the last
    /// timestamp sent.
    fn align(&self, first: &StoredPacket, stream: &Stream, before: Option<&Stream>) -> u32 {
        let clock_rate = stream.clock_rate;
        let elapsed = first.arrived.saturating_duration_since(self.last_arrived);
        let by_arrival = self
            .last_timestamp
            .wrapping_add(to_ticks(elapsed, clock_rate));
        let is_same = before.is_some_and(|before| {
            std::ptr::eq(before, stream) && self.segment.generation == stream.generation
        });
        let by_clock = if is_same {
            Some(self.segment.timestamp(first))
        } else {
            before.and_then(|before| self.by_clocks(first, stream, before))
        };
        let error_max = to_ticks(CLOCK_ERROR_MAX, clock_rate);
        let timestamp = by_clock
            .filter(|by_clock| distance_32(by_arrival, *by_clock).unsigned_abs() < error_max)
            .unwrap_or(by_arrival);
        if distance_32(self.last_timestamp, timestamp) > 0 {
            timestamp
        } else {
            self.last_timestamp.wrapping_add(1)
        }
    }

    fn by_clocks(&self, first: &StoredPacket, stream: &Stream, before: &Stream) -> Option<u32> {
        let new: &SenderClock = stream.clock.as_ref()?;
        let old: &SenderClock = before.clock.as_ref()?;
        if before.generation != self.segment.generation || before.clock_rate != stream.clock_rate {
            return None;
        }
        let captured = new.ntp_of(first.timestamp, stream.clock_rate);
        let timestamp = old.rtp_of(captured, before.clock_rate);
        Some(timestamp.wrapping_add(self.segment.timestamp_offset))
    }

    /// Returns the most recently forwarded layer, even while paused.
    #[must_use]
    pub fn last_layer(&self) -> Option<usize> {
        self.segment
            .has_packets()
            .then_some(usize::from(self.segment.layer))
    }

    /// Maps an inbound RTP timestamp to the outbound one.
    #[must_use]
    pub fn timestamp_of(&self, received: u32) -> u32 {
        received.wrapping_add(self.segment.timestamp_offset)
    }

    /// Returns the generation (restart count) of the inbound stream being forwarded.
    #[must_use]
    pub fn generation(&self) -> u32 {
        self.segment.generation
    }

    /// Stops sending the MID extension, once a receiver report shows that the subscriber knows the
    /// SSRC. Starts a new [`Segment`], so that earlier packets are retransmitted with their
    /// original header.
    pub fn drop_mid(&mut self) {
        if !self.has_mid || self.cold.section.is_none() {
            return;
        }
        std::mem::swap(&mut self.template, &mut self.cold.other);
        self.has_mid = false;
        if self.layer != NO_LAYER {
            self.close_segment();
            self.segment.first = self.next;
            self.segment.has_mid = false;
        }
    }

    /// Returns whether [`Self::send_probe`] works, which it does even while the track is paused.
    #[must_use]
    pub fn can_probe(&self) -> bool {
        self.is_ready && self.cold.repair.is_some()
    }

    /// Sends one padding packet on the RTX stream.
    pub fn send_probe(&mut self, now: Instant, started_at: Instant, sink: &mut impl RtpSink) {
        if let Some(repair) = &self.cold.repair {
            let numbers = (self.cold.repair_sequence, self.last_timestamp);
            self.cold.repair_sequence = numbers.0.wrapping_add(1);
            sink.send(|buffer| {
                write_probe(buffer, repair, numbers, abs_send_time(started_at, now))
            });
        }
    }
}

#[cfg(test)]
mod tests;
