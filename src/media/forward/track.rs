//! A track on this shard, with its simulcast layers, subscriptions and relays.
//!
//! Publish, route and subscribe commands may arrive in any order, and the first one creates the
//! track. All nodes index layers by codec and quality, so relay messages need no RIDs.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use flotilla_model::id::{NodeId, TrackSid, fnv1a};
use flotilla_model::media::ConnectionQuality;
use flotilla_model::track::{Encryption, Kind, Quality, Source, Track as TrackInfo, TrackCodec};

use crate::codec::Codec;
use crate::command::PeerId;
use crate::event::Event;
use crate::forward::rewrite::SharedPacket;
use crate::forward::select::LAYERS_MAX;
use crate::forward::subscription::Subscription;
use crate::index::IdMap;
use crate::prefetch::prefetch;
use crate::receive::audio_level::AudioLevel;
use crate::receive::nack::Reordering;
use crate::receive::rates::Rates;
use crate::receive::stream::{Accepted, Stream};
use crate::receive::svc::Splitter;
use crate::relay::link::Link;
use crate::relay::message::TrackRef;
use crate::stats::{Counts, TrackSource, Traffic};
use crate::wire::{RtpSink, Wire};

pub mod cache;
mod codecs;
mod dynacast;
mod liveness;
mod outbound;
mod selection;
mod svc;
mod traffic;

use dynacast::DesiredQuality;
pub use flotilla_model::track::CodecRole;
use liveness::Liveness;
pub use outbound::{Outbound, media_head, xor_stored};

/// Time after which a relay stops if the downstream node has not repeated its request for layers.
pub const RELAY_TIMEOUT: Duration = Duration::from_secs(3);
/// Time after which a publisher without packets is taken to have applied its SDP answer.
const SILENT_START: Duration = Duration::from_secs(1);
/// How long an RTCP sender report may wait for a media frame, so that both are sent in one batch.
const REPORT_GRACE: Duration = Duration::from_millis(100);
/// Maximum number of packets queued for [`Track::fan_out`]. It exceeds the packet count of a
/// typical frame, and is far below the ring buffer's capacity.
pub const PENDING_MAX: usize = 32;
/// During fan-out, the subscription this many positions ahead is prefetched into the CPU cache.
const PREFETCH_DISTANCE: usize = 2;
/// Number of peers looked up in one batch during fan-out.
const LOOKUP_BATCH: usize = 16;
/// How much reordering of a client's packets is tolerated before a NACK is sent.
pub const REORDER_CLIENT: Reordering = Reordering {
    time: Duration::from_millis(10),
    packets: 3,
};
/// How much reordering of relay packets is tolerated before a NACK is sent. Packets of one burst
/// may take different network paths between nodes.
pub const REORDER_RELAY: Reordering = Reordering {
    time: Duration::from_millis(15),
    packets: 24,
};

/// One simulcast layer of a track, or its only stream.
pub struct Layer {
    /// The layer's rid; empty without simulcast.
    pub rid: String,
    /// Whether the layer exists: the publisher declared it, or it was seen on the inbound relay.
    pub is_declared: bool,
    /// Whether the publisher is sending this layer, even if it is not relayed here.
    pub is_live: bool,
    liveness: Liveness,
    /// The rates that the upstream node reports, also while it does not relay the layer.
    pub upstream_rates: Rates,
    /// Receive state and packet buffer.
    pub stream: Stream,
    /// Number of times that this layer's stream has restarted at the upstream node. `None` until a
    /// relay packet reports the number.
    pub remote_generation: Option<u8>,
}

impl Layer {
    /// Creates the empty layer `index`, in place of `replaced`.
    fn new(index: usize, reordering: Reordering, replaced: Option<&Self>) -> Self {
        let mut stream = Stream::new(quality_of(index), reordering);
        // Subscriptions must not mistake the new stream for the replaced one.
        stream.generation = replaced.map_or(0, |layer| layer.stream.generation.wrapping_add(1));
        Self {
            rid: String::new(),
            is_declared: false,
            is_live: false,
            liveness: Liveness::default(),
            upstream_rates: Rates::default(),
            stream,
            remote_generation: None,
        }
    }
}

/// The receiving end of a relay, through which a track arrives from another node.
#[derive(Debug)]
pub struct Inbound {
    /// Bitmask of the simulcast layers last requested from the upstream node.
    pub requested: u8,
    /// When to next tell the upstream node which simulcast layers this node needs.
    pub request_at: Instant,
    /// Bitmask of the simulcast layers that are active at the upstream node. `None` until that node
    /// reports them.
    pub live: Option<u8>,
    /// Number of layer requests sent before the first media packet arrived. It determines the retry
    /// backoff.
    pub retries: u32,
    /// Whether key frame requests use a shorter throttle interval, because a subscriber's video was
    /// interrupted.
    pub is_urgent: bool,
}

/// A local or relayed track.
pub struct Track {
    /// The track's sid.
    pub sid: TrackSid,
    /// The track's id in relay messages, with the highest publisher epoch seen.
    pub reference: TrackRef,
    /// Audio or video.
    pub kind: Kind,
    /// The publishing peer or upstream node.
    pub source: TrackSource,
    /// What the publisher captures.
    pub capture: Source,
    /// The totals of the current source at the last sample.
    pub sampled: Counts,
    /// Whether the publisher or the server API muted the track.
    pub is_muted: bool,
    /// Whether payloads are end-to-end encrypted.
    pub is_encrypted: bool,
    /// Whether the local publisher has sent an H.264 B-frame.
    pub has_b_frames: bool,
    /// Whether a packet has arrived from the current source.
    pub is_started: bool,
    /// Whether the current source was told of a subscriber.
    pub is_subscriber_reported: bool,
    /// When the current source was set.
    pub source_since: Option<Instant>,
    /// The track's current encodings.
    pub codecs: Vec<TrackCodec>,
    /// The backup codec, if the track has one that differs from its primary codec.
    backup: Option<Codec>,
    /// Layers indexed by quality: one for audio, three for video, and three more for a backup codec.
    pub layers: Vec<Layer>,
    /// The publisher's SVC stream, which feeds the layers of the primary codec.
    pub svc: Option<Box<Splitter>>,
    /// Subscriptions, sorted by peer.
    pub subscriptions: Vec<Subscription>,
    /// Received packets that have not been sent to all subscribers yet.
    pending: Vec<PendingPacket>,
    /// Whether the track is in the router's fan-out queue.
    pub is_queued: bool,
    /// Whether a subscriber may be waiting for [`Self::send_cached`].
    pub is_catching_up: bool,
    /// Whether a change may affect all subscriptions, so that the next run of the timers must visit them.
    pub is_changed: bool,
    /// Whether that run must visit [`Self::unsettled`], and tell the source what is needed.
    pub is_touched: bool,
    /// The subscribers whose subscription has changed, or waits for its video layer. May have duplicates.
    pub unsettled: Vec<PeerId>,
    /// The live layers and the sum of their generations, as of the last visit to all subscriptions.
    selected_from: (u8, u32),
    /// When a subscription may next need a sender report that no media frame has taken along.
    reports_at: Option<Instant>,
    /// Whether a subscription of this muted track may still need silence or padding.
    pub has_blanks: bool,
    /// The next subscriber to serve, if a full transmit queue interrupted fan-out.
    resume: Option<PeerId>,
    /// Relays to downstream nodes.
    pub outbound: Vec<Outbound>,
    /// The relay from the upstream node, if the publisher is remote.
    pub inbound: Option<Inbound>,
    /// The publisher's connection quality. `None` until its home has reported it.
    pub publisher_quality: Option<ConnectionQuality>,
    /// The quality that all subscriptions have been told. A new subscription clears it.
    pub told_quality: Option<ConnectionQuality>,
    /// Audio level meter.
    pub level: AudioLevel,
    /// Last reported audio level.
    pub level_reported: f32,
    /// The bitmask of active layers and the mute flag, as last reported to downstream nodes.
    pub last_status: (u8, bool),
    /// The quality that this node asks the publisher to send of each codec.
    wanted: [DesiredQuality; 2],
    /// Whether a local publisher supports NACK. A relay always does.
    pub has_nack: bool,
    /// Whether it supports key frame requests.
    pub has_pli: bool,
    /// Whether the source probably ignores them, by its offer or by the upstream node's report.
    pub may_ignore_pli: bool,
    /// Accumulated traffic counters of layers, subscriptions and relays that have been removed.
    removed_traffic: Traffic,
}

/// A buffered packet pending fan-out.
#[derive(Clone, Copy)]
struct PendingPacket {
    layer: u8,
    generation: u32,
    sequence: u64,
    /// If this packet belongs to a key frame, the frame's first sequence number. `None` while an
    /// earlier packet of the frame is missing.
    key_frame_start: Option<u64>,
    /// Whether the packet arrived out of order.
    is_late: bool,
}

/// Router state that a track borrows for fan-out.
pub struct FanOutContext<'a, W: Wire> {
    /// The current time.
    pub now: Instant,
    /// The router's start time.
    pub started_at: Instant,
    /// Relay links by remote node.
    pub links: &'a mut IdMap<NodeId, Link>,
    /// The sink for outgoing packets.
    pub wire: &'a mut W,
    /// The router's event queue.
    pub events: &'a mut VecDeque<Event>,
}

impl Track {
    /// Returns the stream of each layer, and the scalable stream from which they are split.
    pub fn streams_mut(&mut self) -> impl Iterator<Item = &mut Stream> {
        let layers = self.layers.iter_mut().map(|layer| &mut layer.stream);
        layers.chain(self.svc.iter_mut().map(|svc| &mut svc.source))
    }

    /// Creates a track that has no publisher or upstream node yet.
    #[must_use]
    pub fn new(sid: TrackSid, kind: Kind) -> Self {
        let hash = hash_of(&sid);
        let mut track = Self {
            sid,
            reference: TrackRef { hash, epoch: 0 },
            kind,
            source: TrackSource::Pending,
            capture: Source::Unknown,
            sampled: Counts::default(),
            is_muted: false,
            is_encrypted: false,
            has_b_frames: false,
            is_started: false,
            is_subscriber_reported: false,
            source_since: None,
            codecs: vec![],
            backup: None,
            layers: vec![],
            svc: None,
            subscriptions: vec![],
            pending: vec![],
            is_queued: false,
            is_catching_up: false,
            is_changed: true,
            is_touched: false,
            unsettled: vec![],
            selected_from: (0, 0),
            reports_at: None,
            has_blanks: false,
            resume: None,
            outbound: vec![],
            inbound: None,
            publisher_quality: None,
            told_quality: None,
            level: AudioLevel::default(),
            level_reported: 0.0,
            last_status: (0, false),
            wanted: DesiredQuality::INITIAL,
            has_nack: false,
            has_pli: false,
            may_ignore_pli: false,
            removed_traffic: Traffic::default(),
        };
        track.set_kind(kind, REORDER_CLIENT);
        track
    }

    /// Sets the track's kind and replaces its layers with empty ones.
    fn set_kind(&mut self, kind: Kind, reordering: Reordering) {
        self.kind = kind;
        self.removed_traffic = self.traffic_without_outputs();
        self.svc = None;
        self.sampled = Counts::default();
        let count = match kind {
            Kind::Audio => 1,
            Kind::Video => self.layers.len().max(LAYERS_MAX),
        };
        self.layers = (0..count)
            .map(|index| Layer::new(index, reordering, self.layers.get(index)))
            .collect();
    }

    /// Changes the track's source and discards all receive state.
    pub fn set_source(
        &mut self,
        now: Instant,
        source: TrackSource,
        kind: Kind,
        reordering: Reordering,
    ) {
        if self.source == source && self.kind == kind {
            return;
        }
        self.source = source;
        self.is_changed = true;
        self.is_started = false;
        self.is_subscriber_reported = false;
        self.source_since = Some(now);
        self.level.silence();
        self.set_kind(kind, reordering);
        self.inbound = match source {
            TrackSource::Relay(_) => Some(Inbound {
                requested: 0,
                request_at: now,
                live: None,
                retries: 0,
                is_urgent: false,
            }),
            TrackSource::Local(_) | TrackSource::Pending => None,
        };
        if self.subscriptions.iter().any(Subscription::has_begun) {
            // Allow key frame requests sooner than usual. Existing subscribers see frozen video
            // until the new source sends a key frame.
            for layer in &mut self.layers {
                layer.stream.key_frames.mark_urgent();
            }
        }
    }

    /// Resets the inbound relay state and sets the publisher's epoch.
    pub fn restart_relay(&mut self, epoch: u64) {
        self.reference.epoch = epoch;
        self.is_changed = true;
        for layer in &mut self.layers {
            layer.remote_generation = None;
        }
        if let Some(inbound) = &mut self.inbound {
            inbound.requested = 0;
            inbound.live = None;
            inbound.retries = 0;
        }
    }

    /// Copies the capture source and the flags from the track's entry in the replicated state.
    pub fn set_flags(&mut self, now: Instant, info: &TrackInfo) {
        self.capture = info.source;
        self.is_encrypted = info.encryption != Encryption::None;
        self.set_muted(now, info.muted);
    }

    /// Mutes or unmutes the track. Muting pauses every subscription; video resumes at a key frame.
    pub fn set_muted(&mut self, now: Instant, is_muted: bool) {
        if self.is_muted == is_muted {
            return;
        }
        self.is_muted = is_muted;
        self.is_changed = true;
        self.level.silence();
        if is_muted {
            self.pending.clear();
            self.resume = None;
            for subscription in &mut self.subscriptions {
                // Send no silence on an end-to-end encrypted track, because subscribers could not
                // decrypt frames that the server generates.
                if !self.is_encrypted {
                    subscription.schedule_silence(now);
                }
                subscription.pause();
            }
        }
        if let Some(svc) = self.svc.as_mut()
            && is_muted
        {
            svc.source.nack.clear();
        }
        let needed = self.needed_layers();
        for (index, layer) in self.layers.iter_mut().enumerate() {
            if is_muted {
                layer.stream.forget_key_frame();
                layer.stream.key_frames.cancel();
                layer.stream.nack.clear();
            } else {
                // The upstream node relayed nothing during the mute, so the next sequence number
                // gap is not packet loss.
                layer.stream.expects_gap |= self.inbound.is_some();
                if needed & 1 << index != 0 && self.kind == Kind::Video {
                    layer.stream.key_frames.request();
                    layer.stream.key_frames.mark_urgent();
                }
            }
        }
    }

    /// Returns whether the track has no source, subscription or relay.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        self.source == TrackSource::Pending
            && self.subscriptions.is_empty()
            && self.outbound.is_empty()
    }

    /// Returns a peer's subscription.
    pub fn subscription_mut(&mut self, peer: PeerId) -> Option<&mut Subscription> {
        let index = self.find_subscription(peer).ok()?;
        self.subscriptions.get_mut(index)
    }

    /// Makes the next run of the timers visit a peer's subscription.
    pub fn unsettle(&mut self, peer: PeerId) {
        self.is_touched = true;
        if self.unsettled.last() != Some(&peer) {
            self.unsettled.push(peer);
        }
    }

    /// Returns the index of a peer's subscription, or its insertion index as the error.
    pub fn find_subscription(&self, peer: PeerId) -> Result<usize, usize> {
        self.subscriptions
            .binary_search_by_key(&peer, |subscription| subscription.peer)
    }

    /// Relays a newly buffered packet to other nodes, and queues it for [`Self::fan_out`] to local
    /// subscribers. Returns whether the router must add the track to its fan-out queue.
    pub fn enqueue<W: Wire>(
        &mut self,
        layer: usize,
        accepted: &Accepted,
        context: &mut FanOutContext<'_, W>,
    ) -> bool {
        // Finish an interrupted fan-out first, or subscribers already served would miss this
        // packet.
        if self.resume.is_some() || self.pending.len() == PENDING_MAX {
            self.fan_out_to_all(context.started_at, context.wire, context.events);
        }
        self.relay(layer, accepted, context);
        if self.subscriptions.is_empty() {
            return false;
        }
        let stream = &self.layers[layer].stream;
        self.pending.push(PendingPacket {
            layer: layer as u8,
            generation: stream.generation,
            sequence: accepted.sequence,
            key_frame_start: accepted.key_frame_start,
            is_late: stream.highest() != Some(accepted.sequence),
        });
        !std::mem::replace(&mut self.is_queued, true)
    }

    fn relay<W: Wire>(
        &mut self,
        layer: usize,
        accepted: &Accepted,
        context: &mut FanOutContext<'_, W>,
    ) {
        let stream = &self.layers[layer].stream;
        let Some(packet) = SharedPacket::find(&stream.ring, accepted.sequence, context.started_at)
        else {
            return;
        };
        let reference = self.reference;
        for outbound in &mut self.outbound {
            let is_later =
                outbound.catch_up[layer].is_some_and(|one| one.next <= accepted.sequence);
            if outbound.layers & 1 << layer != 0 && !is_later {
                outbound.send(
                    reference,
                    layer,
                    stream,
                    &packet,
                    accepted.is_repair,
                    context,
                );
            }
        }
    }

    /// Estimates the number of datagrams that fan-out will produce.
    #[must_use]
    pub fn pending(&self) -> usize {
        self.pending.len() * self.subscriptions.len()
    }

    /// Returns whether the newest pending packet is video without the end-of-frame marker (RFC 3551
    /// §5).
    #[must_use]
    pub fn awaits_end_of_frame(&self) -> bool {
        let newest = self.pending.last().and_then(|pending| {
            let layer = self.layers.get(usize::from(pending.layer))?;
            layer.stream.ring.find(pending.sequence)
        });
        self.kind == Kind::Video && newest.is_some_and(|stored| !stored.marker)
    }

    /// Sends all pending packets, one subscriber at a time. This loads each subscriber's state once
    /// per frame and keeps its datagrams adjacent.
    ///
    /// Returns `false` if the transmit queue filled up. The next call resumes at the same
    /// subscriber.
    pub fn fan_out<W: Wire>(
        &mut self,
        started_at: Instant,
        wire: &mut W,
        events: &mut VecDeque<Event>,
    ) -> bool {
        let mut packets = [None; PENDING_MAX];
        for (packet, pending) in packets.iter_mut().zip(&self.pending) {
            let layer = self.layers.get(usize::from(pending.layer));
            *packet = layer
                .map(|layer| &layer.stream)
                .filter(|stream| stream.generation == pending.generation)
                .and_then(|stream| SharedPacket::find(&stream.ring, pending.sequence, started_at));
        }
        let from = self.resume.map_or(0, |peer| {
            self.subscriptions
                .partition_point(|subscription| subscription.peer < peer)
        });
        // Skip subscribers of other simulcast layers without loading their peer state.
        let layers = (self.pending.iter()).fold(0, |bits, pending| bits | 1 << pending.layer);
        let has_late = self.pending.iter().any(|pending| pending.is_late);
        let is_served = |one: &Subscription| has_late || one.layers() & layers != 0;
        let arrived = packets
            .iter()
            .flatten()
            .map(|one| one.stored.forwarded_at())
            .max();
        for at in from..self.subscriptions.len() {
            if wire.is_full() {
                self.resume = Some(self.subscriptions[at].peer);
                return false;
            }
            prefetch_ahead(&self.subscriptions[from..], at - from, is_served, wire);
            let subscription = &mut self.subscriptions[at];
            if !is_served(subscription) {
                continue;
            }
            let frame = packets.iter().zip(&self.pending);
            let frame = frame.filter_map(|(packet, pending)| Some((pending, packet.as_ref()?)));
            let peer = subscription.peer;
            let mut is_first = forward_to_subscriber(
                subscription,
                frame,
                &self.layers,
                started_at,
                &mut wire.sink(peer),
            );
            // Under backpressure the pacing timer never finds the queue empty.
            if subscription.is_catching_up()
                && let Some(now) = arrived
                && let Some(layer) = self.layers.get(usize::from(subscription.layer()))
            {
                let sink = &mut wire.sink(peer);
                is_first |= subscription.catch_up(now, &layer.stream, started_at, sink);
            }
            // If a sender report is due, send it right after the frame, so that both share one GSO
            // batch.
            if let Some((due, now)) = subscription.report_at.zip(arrived)
                && due <= now
            {
                send_report(subscription, &self.layers, now, wire);
            }
            if is_first {
                self.reports_at = arrived;
                events.push_back(Event::SubscriptionStarted {
                    peer,
                    track: self.sid.clone(),
                });
            }
        }
        let overdue_at = arrived.map(|at| at + REPORT_GRACE);
        self.reports_at = self.reports_at.into_iter().chain(overdue_at).min();
        self.resume = None;
        self.pending.clear();
        true
    }

    /// Makes the next tick look for due sender reports.
    pub const fn report_soon(&mut self, now: Instant) {
        self.reports_at = Some(now);
    }

    /// Sends each subscription's first RTCP sender report, and any overdue ones. All other sender
    /// reports are sent together with a media frame.
    pub fn send_overdue_reports<W: Wire>(&mut self, now: Instant, wire: &mut W) {
        if self.reports_at.is_none_or(|at| now < at) {
            return;
        }
        self.reports_at = None;
        if self.layers.iter().all(|layer| layer.stream.clock.is_none()) {
            return;
        }
        for subscription in &mut self.subscriptions {
            let overdue_at = |one: &Subscription| one.report_at.map(|at| at + REPORT_GRACE);
            if overdue_at(subscription).is_none_or(|at| at <= now) {
                send_report(subscription, &self.layers, now, wire);
            }
            let next = overdue_at(subscription).filter(|at| now < *at);
            self.reports_at = self.reports_at.into_iter().chain(next).min();
        }
    }

    fn fan_out_to_all<W: Wire>(
        &mut self,
        started_at: Instant,
        wire: &mut W,
        events: &mut VecDeque<Event>,
    ) {
        let mut unbounded = Unbounded { wire };
        self.fan_out(started_at, &mut unbounded, events);
    }

    /// Returns whether the publisher has finished publishing. SDKs miss a `TrackSubscribed` that arrives earlier.
    #[must_use]
    pub fn is_established(&self, now: Instant) -> bool {
        self.is_started
            || self
                .source_since
                .is_some_and(|since| since + SILENT_START <= now)
    }

    /// Returns whether a visible subscriber, here or downstream, is connected and has negotiated the
    /// track.
    #[must_use]
    pub fn has_subscriber(&self) -> bool {
        self.subscriptions
            .iter()
            .any(|one| one.is_ready() && one.settings.is_hidden.is_none())
            || self.outbound.iter().any(|one| one.has_subscriber)
    }

    /// Returns a bitmask of the layers that local subscribers or downstream nodes need.
    #[must_use]
    pub fn needed_layers(&self) -> u8 {
        let all = (1 << self.layers.len()) - 1;
        let mut local = 0;
        for one in &self.subscriptions {
            if one.layers() & !local != 0 && (one.is_active() || one.is_connecting()) {
                local |= one.layers();
            }
            if local == all {
                break;
            }
        }
        self.outbound
            .iter()
            .fold(local, |bits, outbound| bits | outbound.layers)
    }

    /// Returns a bitmask of the simulcast layers that the publisher is sending.
    #[must_use]
    pub fn live_layers(&self) -> u8 {
        self.layers
            .iter()
            .enumerate()
            .filter(|(_, layer)| layer.is_live)
            .fold(0, |bits, (index, _)| bits | 1 << index)
    }
}

/// Prefetches the state of the subscriber [`PREFETCH_DISTANCE`] positions after index `at`. Only
/// one subscriber is prefetched per call, because the CPU ignores most hints in a larger burst.
#[inline]
fn prefetch_ahead<W: Wire>(
    subscriptions: &[Subscription],
    at: usize,
    is_served: impl Fn(&Subscription) -> bool,
    wire: &W,
) {
    if at.is_multiple_of(LOOKUP_BATCH) {
        let from = if at == 0 { 0 } else { at + PREFETCH_DISTANCE };
        let next = subscriptions
            .iter()
            .take(at + PREFETCH_DISTANCE + LOOKUP_BATCH)
            .skip(from);
        wire.prefetch_lookups(next.filter(|one| is_served(one)).map(|one| one.peer));
    }
    if let Some(later) = subscriptions.get(at + PREFETCH_DISTANCE)
        && is_served(later)
    {
        prefetch(later);
        wire.prefetch(later.peer);
    }
}

/// Forwards packets to one subscriber, switching layers at a key frame. Returns whether the
/// subscription's first media packet was sent.
fn forward_to_subscriber<'p>(
    subscription: &mut Subscription,
    packets: impl Iterator<Item = (&'p PendingPacket, &'p SharedPacket<'p>)> + Clone,
    layers: &[Layer],
    started_at: Instant,
    sink: &mut impl RtpSink,
) -> bool {
    let mut is_first = false;
    // A layer switch forwards the new layer's buffered packets at once. `sent` records that layer
    // and the first sequence number, so the loop does not forward those packets twice.
    let mut sent: Option<(u8, u64)> = None;
    // The layers of an SVC stream share their key frames, and the subscriber must get each once.
    let switch = (subscription.target != subscription.layer()).then(|| {
        let mut keys = packets
            .clone()
            .filter(|(one, _)| one.key_frame_start.is_some());
        keys.find(|(one, _)| one.layer == subscription.target)
    });
    let switch_at = switch.flatten().map(|(_, key)| key.stored.timestamp);
    for (pending, packet) in packets {
        let number = pending.layer;
        if switch_at == Some(packet.stored.timestamp) && number != subscription.target {
            continue;
        }
        if sent.is_some_and(|(layer, start)| layer == number && pending.sequence >= start) {
            continue;
        }
        if subscription.is_on(number, pending.generation) {
            if !subscription.awaits_cached(pending.sequence) {
                is_first |= subscription.forward(packet, sink);
            }
        } else if let Some(start) = pending.key_frame_start
            && subscription.target == number
            && subscription.is_active()
            && subscription.accepts(packet.stored.codec)
            && subscription
                .first_packet(&layers[usize::from(number)].stream, start)
                .is_some()
        {
            let before = subscription
                .last_layer()
                .and_then(|before| layers.get(before))
                .map(|before| &before.stream);
            let stream = &layers[usize::from(number)].stream;
            is_first |= subscription.switch(number, stream, before, start, started_at, sink);
            sent = Some((number, start));
        } else if pending.is_late {
            subscription.forward_late(number, pending.generation, packet, sink);
        }
    }
    is_first
}

fn send_report<W: Wire>(
    subscription: &mut Subscription,
    layers: &[Layer],
    now: Instant,
    wire: &mut W,
) {
    if let Some(layer) = layers.get(usize::from(subscription.layer())) {
        subscription.send_report(now, &layer.stream, wire);
    }
}

/// A [`Wire`] adapter that ignores backpressure.
struct Unbounded<'a, W> {
    wire: &'a mut W,
}

impl<W: Wire> Wire for Unbounded<'_, W> {
    fn send_rtp(&mut self, peer: PeerId, write: impl FnOnce(&mut [u8]) -> usize) {
        self.wire.send_rtp(peer, write);
    }

    fn repeat_rtp(&mut self, peer: PeerId, write: impl FnOnce(&mut [u8]) -> usize) {
        self.wire.repeat_rtp(peer, write);
    }

    fn send_rtcp(&mut self, peer: PeerId, write: impl FnOnce(&mut [u8]) -> usize) {
        self.wire.send_rtcp(peer, write);
    }

    fn send_relay(&mut self, to: SocketAddr, write: impl FnOnce(&mut [u8]) -> usize) {
        self.wire.send_relay(to, write);
    }

    fn sink(&mut self, peer: PeerId) -> impl RtpSink {
        self.wire.sink(peer)
    }

    fn prefetch_lookups(&self, peers: impl Iterator<Item = PeerId>) {
        self.wire.prefetch_lookups(peers);
    }

    fn prefetch(&self, peer: PeerId) {
        self.wire.prefetch(peer);
    }
}

/// Returns the hash that identifies a track in lookup tables and relay messages.
#[must_use]
pub fn hash_of(sid: &TrackSid) -> u64 {
    fnv1a(sid.as_str().as_bytes())
}

/// Quality of the layer with this index, of either codec.
#[must_use]
pub fn quality_of(layer: usize) -> Quality {
    match layer {
        0 | 3 => Quality::Low,
        1 | 4 => Quality::Medium,
        2 | 5 => Quality::High,
        _ => Quality::Off,
    }
}
