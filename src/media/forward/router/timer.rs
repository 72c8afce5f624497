//! The router's periodic work: layer selection, key frame requests, NACKs, RTCP reports, relay
//! feedback and audio levels.
//!
//! Each periodic tick iterates over all tracks and peer connections, but visits only the subscriptions that
//! have changed or wait for a layer. Packet loss, commands and requests can make the timers run before
//! the next tick, for the changed tracks.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use flotilla_model::id::NodeId;
use flotilla_model::track::{CodecRole, Kind, Quality};

use crate::command::PeerId;
use crate::event::Event;
use crate::forward::numbering::Numbering;
use crate::forward::quality::loss_points;
use crate::forward::router::Router;
use crate::forward::track::FanOutContext;
use crate::forward::track::cache::PACING_INTERVAL;
use crate::forward::track::{Layer, RELAY_TIMEOUT, Track};
use crate::receive::nack::MISSING_MAX;
use crate::receive::report::to_ntp;
use crate::relay::message::{
    Clock, Details, KEY_FRAME_URGENT, LAYER_REQUESTS_MAX, LAYERS_PAUSED, LAYERS_UNSUBSCRIBED,
    LayerRequest, Status, write_layer_requests, write_nack, write_status,
};
use crate::rtp::rtcp::{REPORT_BLOCKS_MAX, ReportBlock, Writer};
use crate::send::report::REPORT_INTERVAL;
use crate::stats::TrackSource;
use crate::tick::{TICK, last_tick};
use crate::wire::Wire;

/// Minimum interval between the timer runs that state changes trigger. One run then handles many
/// changes, which limits the CPU load that a client can cause.
const RUN_INTERVAL_MIN: Duration = Duration::from_millis(3);
/// Interval between audio level reports.
const LEVEL_INTERVAL: Duration = Duration::from_millis(300);
/// Interval between the periodic allocations of each subscriber's bandwidth.
const ALLOCATION_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum interval between two attempts to grow the packet rings.
const RING_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between samples of the connection quality.
const QUALITY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between simulcast layer requests to the upstream node of a relay.
///
/// At first, the upstream node may not know the route yet. Requests therefore repeat faster until a
/// packet arrives, backing off from 12.5 ms to 100 ms.
const LAYER_REQUEST_INTERVAL: Duration = Duration::from_millis(500);
const LAYER_REQUEST_RETRY_MIN: Duration = Duration::from_micros(12_500);
const LAYER_REQUEST_DOUBLINGS: u32 = 3;
/// Interval between track status messages to a downstream node.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between the RRTRs that measure the RTT to a peer that only publishes.
const REFERENCE_TIME_INTERVAL: Duration = Duration::from_secs(4);
/// Upper bound of the REMB estimate for publishers without TWCC.
const REMB_MAX_BPS: u64 = 10_000_000;
const REMB_MIN_BPS: u64 = 1_000_000;

/// Deadlines of the router's periodic work.
pub(super) struct Timers {
    /// Whether a state change requires the router's timers to run before the next tick.
    is_urgent: bool,
    last: Instant,
    tick: Instant,
    nack: Option<Instant>,
    /// When subscribers that start from the key frame cache get their next packets.
    cache: Option<Instant>,
    /// When the next delayed copies of audio are due.
    pub(super) copies: Option<Instant>,
    /// When a track stops waiting for a retransmission, with its index. Entries may be stale.
    pub(super) releases: BTreeSet<(Instant, usize)>,
    level: Instant,
    allocation: Instant,
    quality: Instant,
    rings: Instant,
}

impl Timers {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            is_urgent: false,
            last: now,
            tick: now,
            nack: None,
            cache: None,
            copies: None,
            releases: BTreeSet::new(),
            level: now,
            allocation: now,
            quality: now,
            rings: now,
        }
    }

    /// Makes the router's timers run soon, without waiting for the next tick.
    pub(super) fn run_soon(&mut self) {
        self.is_urgent = true;
    }

    /// Makes the timers select the layers of a track's subscriptions soon.
    pub(super) fn select_soon(&mut self, track: &mut Track) {
        track.is_changed = true;
        self.run_soon();
    }

    /// Like [`Self::select_soon`], for one peer's subscription.
    pub(super) fn settle_soon(&mut self, track: &mut Track, peer: PeerId) {
        track.unsettle(peer);
        self.run_soon();
    }

    /// Makes the timers tell a track's source soon what is needed.
    pub(super) fn request_soon(&mut self, track: &mut Track) {
        track.is_touched = true;
        self.run_soon();
    }

    pub(super) fn is_urgent(&self) -> bool {
        self.is_urgent
    }

    /// Schedules NACK generation no later than `at`.
    pub(super) fn schedule_nack(&mut self, at: Instant) {
        self.nack = Some(self.nack.map_or(at, |nack| nack.min(at)));
    }

    pub(super) fn next(&self) -> Instant {
        let at = self
            .nack
            .into_iter()
            .chain(self.cache)
            .chain(self.copies)
            .chain(self.releases.first().map(|(at, _)| *at))
            .fold(self.tick, Instant::min);
        if self.is_urgent {
            at.min(self.last + RUN_INTERVAL_MIN)
        } else {
            at
        }
    }
}

/// Returns whether the deadline `at` has passed. If so, resets it to `now + interval`.
fn take_due(at: &mut Instant, now: Instant, interval: Duration) -> bool {
    let is_due = now >= *at;
    if is_due {
        *at = now + interval;
    }
    is_due
}

impl Router {
    /// Returns when the next tick is due.
    #[must_use]
    pub fn next_tick(&self) -> Instant {
        self.timers.tick
    }

    /// Returns when the timers last ran, which is at most a tick ago while media arrives.
    #[must_use]
    pub fn last_run(&self) -> Instant {
        self.timers.last
    }

    /// Runs the expired timers and the next periodic tick, even if that tick is not due yet.
    pub fn tick_early<W: Wire>(&mut self, now: Instant, wire: &mut W) {
        self.run_timers(now, now.max(self.timers.tick), wire);
    }

    /// Runs expired timers. Also runs the periodic tick if it is due at or before `ticks_until`.
    pub(super) fn run_timers<W: Wire>(&mut self, now: Instant, ticks_until: Instant, wire: &mut W) {
        let is_tick = ticks_until >= self.timers.tick;
        if is_tick {
            self.timers.tick = last_tick(self.started_at, ticks_until) + TICK;
        }
        let is_urgent = self.timers.is_urgent && now >= self.timers.last + RUN_INTERVAL_MIN;
        if is_tick || is_urgent {
            self.timers.is_urgent = false;
            self.timers.last = now;
            let is_periodic =
                is_tick && take_due(&mut self.timers.allocation, now, ALLOCATION_INTERVAL);
            self.allocate_due(now, is_periodic);
            self.select_changed(now, is_tick);
            self.request_key_frames(now, wire);
            self.send_layer_requests(now, wire);
            self.send_statuses(now, wire);
            for (_, track) in &mut self.tracks {
                track.is_touched = false;
            }
        }
        if is_tick {
            self.send_blanks(now, wire);
            self.send_twcc(wire);
            self.send_reception_reports(now, wire);
            for (_, track) in &mut self.tracks {
                track.send_overdue_reports(now, wire);
            }
            // One shard is enough to measure the node's network.
            if self.config.shard == 0 {
                self.link_probes.tick(now, &mut self.links, wire);
            }
            for link in self.links.values_mut() {
                link.ping(now, wire);
            }
        }
        if is_tick && take_due(&mut self.timers.level, now, LEVEL_INTERVAL) {
            self.report_levels(now);
        }
        if is_tick && take_due(&mut self.timers.quality, now, QUALITY_INTERVAL) {
            self.update_quality(now);
        }
        if self.timers.cache.take_if(|at| *at <= now).is_some() {
            self.send_cached(now, wire);
        }
        if self.timers.copies.is_some_and(|at| at <= now) {
            self.send_copies(now, wire);
        }
        while let Some(&(at, key)) = self.timers.releases.first()
            && at <= now
        {
            self.timers.releases.pop_first();
            self.release(now, key, wire);
        }
        self.send_probes(now, wire);
        if self.timers.nack.is_some_and(|at| at <= now) {
            self.send_nacks(now, wire);
        }
    }

    fn select_changed(&mut self, now: Instant, is_tick: bool) {
        let mut has_small_ring = false;
        for (_, track) in &mut self.tracks {
            if !(is_tick || track.is_changed || track.is_touched) {
                continue;
            }
            for outbound in &mut track.outbound {
                let is_silent = outbound.last_request.is_some_and(|last_request| {
                    now.saturating_duration_since(last_request) > RELAY_TIMEOUT
                });
                if is_silent {
                    outbound.stop();
                    track.is_touched = true;
                }
            }
            let is_relayed = track.inbound.is_some();
            let may_ignore_pli = track.may_ignore_pli;
            for stream in track.streams_mut() {
                if is_relayed {
                    stream.key_frames.set_ignored(may_ignore_pli);
                } else if may_ignore_pli {
                    stream.key_frames.assume_ignored();
                }
                stream.update_rates(now);
                has_small_ring |= stream.check_ring(now);
            }
            track.select_changed(now);
            if track.is_catching_up {
                self.timers.cache.get_or_insert(now);
            }
            track.report_desired_quality(now, &mut self.events);
            if let TrackSource::Local(peer) = track.source
                && !track.is_subscriber_reported
                && track.is_established(now)
                && track.has_subscriber()
                && self.peers.get(&peer).is_some_and(|one| one.is_connected)
            {
                track.is_subscriber_reported = true;
                let track = track.sid.clone();
                self.events
                    .push_back(Event::TrackSubscribed { peer, track });
            }
            let status = (track.live_layers(), track.is_muted);
            if std::mem::replace(&mut track.last_status, status) != status {
                for outbound in &mut track.outbound {
                    outbound.status_at = now;
                }
            }
        }
        if has_small_ring && take_due(&mut self.timers.rings, now, RING_INTERVAL) {
            self.grow_rings(now);
        }
    }

    fn send_cached<W: Wire>(&mut self, now: Instant, wire: &mut W) {
        for (_, track) in self
            .tracks
            .iter_mut()
            .filter(|(_, track)| track.is_catching_up)
        {
            let is_relay_behind = track.relay_cached(&mut FanOutContext {
                now,
                started_at: self.started_at,
                links: &mut self.links,
                wire,
                events: &mut self.events,
            });
            let wire = &mut Numbering::new(now, track.kind, &mut self.peers, wire);
            track.is_catching_up =
                track.send_cached(now, self.started_at, wire, &mut self.events) || is_relay_behind;
            track.report_soon(now);
            if track.is_catching_up {
                self.timers.cache = Some(now + PACING_INTERVAL);
            }
        }
    }

    /// Sends due PLIs to local publishers. [`Self::send_layer_requests`] requests key frames of relayed
    /// tracks.
    fn request_key_frames<W: Wire>(&mut self, now: Instant, wire: &mut W) {
        for (_, track) in &mut self.tracks {
            let TrackSource::Local(peer) = track.source else {
                continue;
            };
            if !track.has_pli || track.is_muted || track.kind == Kind::Audio {
                continue;
            }
            let Some(sender) = self.peers.get(&peer).map(|peer| peer.ssrc) else {
                continue;
            };
            let svc = track.take_due_svc_request(now);
            let live = track.layers.iter_mut().filter(|layer| layer.is_live);
            let due = live.filter_map(|Layer { stream, .. }| {
                (stream.ssrc != 0 && stream.key_frames.take_due(now)).then_some(stream.ssrc)
            });
            for media in due.chain(svc) {
                wire.send_rtcp(peer, |buffer| {
                    let mut writer = Writer::new(buffer);
                    writer.pli(sender, media);
                    writer.len()
                });
            }
        }
    }

    fn send_nacks<W: Wire>(&mut self, now: Instant, wire: &mut W) {
        self.timers.nack = None;
        let mut missing = [0_u64; MISSING_MAX];
        for (_, track) in &mut self.tracks {
            let reference = track.reference;
            let source = track.source;
            for (index, stream) in track.received_streams_mut() {
                let (Some(at), Some(highest)) = (stream.nack.deadline(), stream.highest()) else {
                    continue;
                };
                if at <= now {
                    let rtt = match source {
                        TrackSource::Local(peer) => self.peers.get(&peer).map(|peer| peer.rtt()),
                        TrackSource::Relay(node) => self.links.get(&node).map(|link| link.rtt()),
                        TrackSource::Pending => None,
                    };
                    let Some(rtt) = rtt else {
                        stream.nack.clear();
                        continue;
                    };
                    let count = stream.nack.due(now, rtt, highest, &mut missing);
                    let missing = &missing[..count];
                    match source {
                        TrackSource::Local(peer) => {
                            let sender = self.peers.get(&peer).map_or(0, |peer| peer.ssrc);
                            nack_peer(wire, peer, sender, stream.ssrc, missing);
                        }
                        TrackSource::Relay(node) => {
                            let link = self.links.get_mut(&node);
                            let mut rest = missing;
                            if let Some(link) = link {
                                while !rest.is_empty() {
                                    let mut taken = rest.len();
                                    link.send(wire, |buffer| {
                                        let (len, covered) =
                                            write_nack(buffer, reference, index as u8, rest);
                                        taken = covered.max(1);
                                        len
                                    });
                                    rest = &rest[taken..];
                                }
                            }
                        }
                        TrackSource::Pending => (),
                    }
                }
                if let Some(at) = stream.nack.deadline() {
                    self.timers.schedule_nack(at);
                }
            }
        }
    }

    /// Sends any Opus silence or padding packets that are due for subscribers of muted
    /// tracks.
    fn send_blanks<W: Wire>(&mut self, now: Instant, wire: &mut W) {
        for (_, track) in &mut self.tracks {
            if !std::mem::take(&mut track.has_blanks) || !track.is_muted {
                continue;
            }
            let wire = &mut Numbering::new(now, track.kind, &mut self.peers, wire);
            for subscription in &mut track.subscriptions {
                track.has_blanks |=
                    subscription.send_blank(now, self.started_at, track.is_encrypted, wire);
            }
        }
    }

    /// Sends TWCC feedback to publishers.
    fn send_twcc<W: Wire>(&mut self, wire: &mut W) {
        for id in &self.publishers {
            let Some(peer) = self.peers.get_mut(id) else {
                continue;
            };
            let sender = peer.ssrc;
            let media = peer.any_ssrc;
            let Some(arrivals) = &mut peer.arrivals else {
                continue;
            };
            // Send at most four TWCC feedback packets per tick, which is over twice the normal
            // need.
            for _ in 0..4 {
                if !arrivals.is_pending() {
                    break;
                }
                wire.send_rtcp(*id, |buffer| {
                    let mut writer = Writer::new(buffer);
                    writer.twcc(|body| arrivals.write(sender, media, body));
                    writer.len()
                });
            }
        }
    }

    /// Sends receiver reports to publishers, with REMB if TWCC is not negotiated.
    fn send_reception_reports<W: Wire>(&mut self, now: Instant, wire: &mut W) {
        for id in &self.publishers {
            let Some(peer) = self.peers.get_mut(id) else {
                continue;
            };
            if !take_due(&mut peer.report_at, now, REPORT_INTERVAL) {
                continue;
            }
            let mut blocks = [ReportBlock::default(); REPORT_BLOCKS_MAX];
            let mut ssrcs = [0; REPORT_BLOCKS_MAX];
            let mut count = 0;
            let mut received = 0;
            let mut fraction_lost = 0;
            let mut wants_remb = false;
            for section in peer.demux.sections() {
                let track = self.tracks.get_mut(section.track);
                let Some(track) = track.filter(|track| track.source == TrackSource::Local(*id))
                else {
                    continue;
                };
                let feedback = section.negotiated.feedback;
                let has_red = section
                    .negotiated
                    .codecs
                    .iter()
                    .any(|codec| codec.mime == "audio/red");
                wants_remb |= feedback.remb && peer.arrivals.is_none();
                let kind = track.kind;
                let is_muted = track.is_muted;
                for (index, stream) in track.received_streams_mut() {
                    if !section.has_layer(index)
                        || stream.ssrc == 0
                        || stream.highest().is_none()
                        || count == blocks.len()
                    {
                        continue;
                    }
                    let unrepaired = stream.reception.fraction_unrepaired();
                    blocks[count] = stream.reception.take_block(now, stream.ssrc);
                    ssrcs[count] = stream.ssrc;
                    fraction_lost = fraction_lost.max(unrepaired);
                    if !is_muted {
                        peer.quality.observe(loss_points(kind, has_red, unrepaired));
                    }
                    received += stream.bitrate.0;
                    count += 1;
                }
            }
            if count == 0 {
                continue;
            }
            if wants_remb {
                peer.remb_bps = estimate(peer.remb_bps, received, fraction_lost);
            }
            let asks_rtt = !peer.has_reports
                && take_due(&mut peer.reference_time_at, now, REFERENCE_TIME_INTERVAL);
            let remb = peer.remb_bps;
            let sender = peer.ssrc;
            wire.send_rtcp(*id, |buffer| {
                let mut writer = Writer::new(buffer);
                writer.receiver_report(sender, &blocks[..count]);
                if wants_remb {
                    writer.remb(sender, remb, &ssrcs[..count]);
                }
                if asks_rtt {
                    writer.reference_time(
                        sender,
                        to_ntp(now.saturating_duration_since(self.started_at)),
                    );
                }
                writer.len()
            });
        }
    }

    /// Sends layer requests to upstream nodes, immediately after a change and periodically
    /// otherwise.
    fn send_layer_requests<W: Wire>(&mut self, now: Instant, wire: &mut W) {
        for (node, link) in &mut self.links {
            if link.is_removed {
                continue;
            }
            let mut wants = [EMPTY_LAYER_REQUEST; LAYER_REQUESTS_MAX];
            let mut count = 0;
            for (_, track) in &mut self.tracks {
                let Some(want) = poll_layer_request(now, *node, track, link.loss.fraction_lost())
                else {
                    continue;
                };
                wants[count] = want;
                count += 1;
                if count == LAYER_REQUESTS_MAX {
                    link.send(wire, |buffer| write_layer_requests(buffer, &wants));
                    count = 0;
                }
            }
            if count > 0 {
                link.send(wire, |buffer| write_layer_requests(buffer, &wants[..count]));
            }
        }
    }

    /// Sends due track status messages to downstream nodes.
    fn send_statuses<W: Wire>(&mut self, now: Instant, wire: &mut W) {
        for (_, track) in &mut self.tracks {
            let (live, is_muted) = track.last_status;
            for outbound in &mut track.outbound {
                if outbound.last_request.is_none()
                    || !take_due(&mut outbound.status_at, now, STATUS_INTERVAL)
                {
                    continue;
                }
                let Some(link) = self.links.get_mut(&outbound.node) else {
                    continue;
                };
                let mut status = Status {
                    track: track.reference,
                    live,
                    is_muted,
                    ignores_pli: (track.layers.iter())
                        .any(|one| one.stream.key_frames.is_ignored()),
                    clock: None,
                    details: Some(Details {
                        rates: std::array::from_fn(|index| {
                            track
                                .layers
                                .get(index)
                                .and_then(|layer| layer.rates())
                                .unwrap_or_default()
                        }),
                        quality: track.publisher_quality,
                    }),
                };
                let mut is_sent = false;
                for (index, layer) in track.layers.iter().enumerate() {
                    let Some(clock) = layer.stream.clock else {
                        continue;
                    };
                    status.clock = Some(Clock {
                        layer: index as u8,
                        ntp: clock.ntp,
                        rtp: clock.rtp,
                        age: now.saturating_duration_since(clock.at),
                    });
                    link.send(wire, |buffer| write_status(buffer, &status));
                    is_sent = true;
                }
                if !is_sent {
                    link.send(wire, |buffer| write_status(buffer, &status));
                }
            }
        }
    }

    fn report_levels(&mut self, now: Instant) {
        let mut levels = vec![];
        for (_, track) in &mut self.tracks {
            if track.kind != Kind::Audio || !matches!(track.source, TrackSource::Local(_)) {
                continue;
            }
            let level = track.level.level(now);
            if level > 0.0 || track.level_reported > 0.0 {
                levels.push((track.sid.clone(), level));
            }
            track.level_reported = level;
        }
        if !levels.is_empty() {
            self.events.push_back(Event::AudioLevels { levels });
        }
    }
}

const EMPTY_LAYER_REQUEST: LayerRequest = LayerRequest {
    track: crate::relay::message::TrackRef { hash: 0, epoch: 0 },
    layers: 0,
    key_frames: 0,
    qualities: [Quality::Off as u8; 2],
    fraction_lost: 0,
};

/// Returns a layer request for the upstream `node`, if one is due. The request lists the simulcast
/// layers that this node needs.
fn poll_layer_request(
    now: Instant,
    node: NodeId,
    track: &mut Track,
    fraction_lost: u8,
) -> Option<LayerRequest> {
    let is_due = now >= track.inbound.as_ref()?.request_at
        || track.is_touched
        || (track.layers.iter()).any(|layer| layer.stream.key_frames.is_pending());
    if track.source != TrackSource::Relay(node) || !is_due {
        return None;
    }
    let needed = track.needed_layers();
    let initial = track.initial_layers();
    let qualities = CodecRole::ALL.map(|role| track.highest_desired_quality(role) as u8);
    let is_started = track.is_started;
    let is_paused = needed == 0
        && track.kind == Kind::Video
        && track
            .subscriptions
            .iter()
            .any(|one| one.allocated.is_none());
    let has_subscriber = track.has_subscriber();
    let was_reported = std::mem::replace(&mut track.is_subscriber_reported, has_subscriber);
    let inbound = track.inbound.as_mut()?;
    let layers = match inbound.live {
        Some(_) => needed,
        None => needed | initial,
    };
    let added = layers & !inbound.requested;
    let mut key_frames = 0;
    for (index, layer) in track.layers.iter_mut().enumerate() {
        let bit = 1 << index;
        if added & bit != 0 {
            layer.stream.expects_gap = true;
        }
        let is_urgent = layer.stream.key_frames.is_urgent();
        if layers & bit != 0 && layer.stream.key_frames.take_due(now) {
            key_frames |= if is_urgent {
                bit | KEY_FRAME_URGENT
            } else {
                bit
            };
            inbound.is_urgent |= is_urgent;
        }
    }
    let is_periodic = now >= inbound.request_at;
    let is_waiting = layers != 0 && !is_started && inbound.live != Some(0);
    if is_waiting && is_periodic {
        // Repeat pending key frame requests, because the upstream node ignores requests until it
        // has applied the route.
        for (index, layer) in track.layers.iter().enumerate() {
            if layers & 1 << index != 0 && layer.stream.key_frames.is_pending() {
                key_frames |= 1 << index
                    | if inbound.is_urgent {
                        KEY_FRAME_URGENT
                    } else {
                        0
                    };
            }
        }
    }
    let is_known = layers == inbound.requested && has_subscriber == was_reported;
    if is_known && key_frames == 0 && !is_periodic {
        return None;
    }
    inbound.request_at = now
        + if is_waiting {
            let interval =
                LAYER_REQUEST_RETRY_MIN * (1 << inbound.retries.min(LAYER_REQUEST_DOUBLINGS));
            inbound.retries = inbound.retries.saturating_add(1);
            interval
        } else {
            LAYER_REQUEST_INTERVAL
        };
    inbound.requested = layers;

    let flag = |is_set: bool, bit: u8| if is_set { bit } else { 0 };
    Some(LayerRequest {
        track: track.reference,
        layers: layers
            | flag(is_paused, LAYERS_PAUSED)
            | flag(!has_subscriber, LAYERS_UNSUBSCRIBED),
        key_frames,
        qualities,
        fraction_lost,
    })
}

fn nack_peer<W: Wire>(wire: &mut W, peer: PeerId, sender: u32, media: u32, missing: &[u64]) {
    let mut sequences = [0_u16; MISSING_MAX];
    for (low, sequence) in sequences.iter_mut().zip(missing) {
        *low = *sequence as u16;
    }
    let mut rest = &sequences[..missing.len()];
    while !rest.is_empty() {
        let mut taken = rest.len();
        wire.send_rtcp(peer, |buffer| {
            let mut writer = Writer::new(buffer);
            taken = writer.nack(sender, media, rest).max(1);
            writer.len()
        });
        rest = &rest[taken..];
    }
}

/// Computes the REMB estimate for a publisher without TWCC. The estimate is normally higher than
/// the received bitrate. It decreases when packet loss exceeds 10%.
fn estimate(before: u64, received: u64, fraction_lost: u8) -> u64 {
    let lost_percent = u64::from(fraction_lost) * 100 / 256;
    let target = match lost_percent {
        0..=2 => (received * 2).max(before + before / 12),
        3..=10 => before,
        _ => before - before * lost_percent / 200,
    };
    target.clamp(REMB_MIN_BPS, REMB_MAX_BPS)
}
