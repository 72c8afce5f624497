//! Applies each subscriber's bandwidth estimate to its video subscriptions, and sends its probes.

use std::hash::{BuildHasher, BuildHasherDefault};
use std::time::{Duration, Instant};

use flotilla_model::track::{Kind, Quality};
use flotilla_model::unit::Bitrate;
use smallvec::SmallVec;

use crate::bwe::allocator::{ALL_FRAMES, Budget, Demand, Mode, VideoLayer, allocate};
use crate::bwe::{Estimator, Usage};
use crate::event::Event;
use crate::forward::numbering::NumberingSink;
use crate::forward::peer::Peer;
use crate::forward::router::Router;
use crate::forward::select::{LAYERS_MAX, choose};
use crate::forward::subscription::{NO_LAYER, Subscription};
use crate::forward::track::{Track, quality_of};
use crate::id::PeerId;
use crate::index::IdHasher;
use crate::peer::snapshot::BandwidthSnapshot;
use crate::receive::rates::Rate;
use crate::wire::Wire;

/// The rates assumed for simulcast layers that have not been measured yet, in bits per second.
/// These are the SDKs' presets for 180, 360 and 720 lines.
const ASSUMED_BPS: [u64; LAYERS_MAX] = [180_000, 500_000, 1_800_000];
/// Bounds of the wait for a queue to drain. A policer needs time to gain tokens, and a deep queue has
/// room for a key frame.
const DRAIN_MIN: Duration = Duration::from_millis(150);
const DRAIN_MAX: Duration = Duration::from_millis(400);

impl Router {
    /// Returns the state of a peer's bandwidth estimator, for a takeover.
    #[must_use]
    pub fn bandwidth(&self, now: Instant, peer: PeerId) -> Option<BandwidthSnapshot> {
        Some(self.peers.get(&peer)?.estimator.as_ref()?.snapshot(now))
    }

    /// Continues the bandwidth estimate of a peer's previous home, if it had one.
    pub fn restore_bandwidth(
        &mut self,
        now: Instant,
        peer: PeerId,
        from: Option<BandwidthSnapshot>,
    ) {
        if from.is_some() {
            let state = self
                .peers
                .entry(peer)
                .or_insert_with(|| Peer::new(now, &mut self.rng));
            state.estimator = Some(Box::new(Estimator::new(now, from)));
        }
    }

    /// Pauses all video to a client whose TCP send queue dropped video packets. Video later resumes
    /// with lower layers.
    pub fn peer_stalled(&mut self, now: Instant, id: PeerId) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        if peer.stall.begin(now)
            && let Some(estimator) = &mut peer.estimator
        {
            estimator.handle_stall(now);
        }
        self.allocate(now, id);
        self.timers.run_soon();
    }

    pub(super) fn allocate_soon(&mut self, peer: PeerId) {
        self.unallocated.insert(peer);
        self.timers.run_soon();
    }

    /// Allocates the peers that wait for it, or all peers with video.
    pub(super) fn allocate_due(&mut self, now: Instant, is_periodic: bool) {
        let mut due = std::mem::take(&mut self.unallocated);
        if is_periodic {
            for (id, peer) in &mut self.peers {
                if peer.estimator.is_some() && peer.take_allocation_turn() {
                    due.insert(*id);
                }
            }
        }
        for id in due.drain() {
            self.allocate(now, id);
        }
        self.unallocated = due;
    }

    /// Divides a peer's budget among its video tracks.
    pub(super) fn allocate(&mut self, now: Instant, id: PeerId) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        let Some(estimator) = &mut peer.estimator else {
            return;
        };
        let mut usage = Usage::default();
        for slot in (peer.slots.iter()).filter(|slot| slot.kind == Kind::Audio && slot.is_enabled) {
            if let Some(key) = self.by_hash.get(&slot.hash) {
                usage.audio += audio_bps(&self.tracks[*key], slot.is_red, peer.redundancy.is_on());
            }
        }
        let mut demands = SmallVec::<Demand, 2>::new();
        let mut indices = SmallVec::<(usize, usize), 2>::new();
        let is_stalled = peer.stall.is_active(now);
        for slot in peer.slots.iter().filter(|slot| slot.kind == Kind::Video) {
            let Some((key, index)) = slot.locate(id, &self.by_hash, &self.tracks) else {
                continue;
            };
            let track = &mut self.tracks[key];
            if is_stalled != track.subscriptions[index].is_stalled() {
                track.subscriptions[index].set_stalled(is_stalled);
                track.unsettle(id);
            }
            track.subscriptions[index].cold.has_lowest_layer =
                self.has_lowest_layers && !peer.is_recorder;
            let subscription = &track.subscriptions[index];
            if !subscription.settings.enabled {
                continue;
            }
            let is_measured = track.layers.iter().any(|layer| layer.rates().is_some());
            usage.demands ^= BuildHasherDefault::<IdHasher>::new().hash_one((
                key,
                subscription.settings,
                is_measured,
                track.is_muted,
                self.has_lowest_layers,
            ));
            if let Some(demand) = demand(indices.len(), track, subscription) {
                if subscription.cold.has_restored_layer {
                    usage.restored += demand.bps();
                }
                indices.push((key, index));
                demands.push(demand);
            }
        }
        let total = |demands: &[Demand]| usage.audio + demands.iter().map(Demand::bps).sum::<u64>();
        let usage = Usage {
            current: total(&demands),
            wanted: usage.audio + demands.iter().map(|demand| demand.wanted().1).sum::<u64>(),
            is_any_paused: demands.iter().any(|demand| demand.layer().is_none()),
            ..usage
        };
        let mut budget = estimator.budget(now, usage);
        if !self.config.has_congestion_control || peer.is_recorder {
            budget.mode = Mode::Upgrade;
            budget.bps = u64::MAX;
        }
        allocate(&mut demands, budget, usage.audio);
        let allocated_bps = total(&demands);
        estimator.allocated(now, allocated_bps);
        if let Some(Bitrate(estimate_bps)) = estimator.estimate(now)
            && !demands.is_empty()
        {
            tracing::debug!(target: "flotilla_media::bwe", peer = id.0, estimate_bps, allocated_bps, mode = ?budget.mode, "allocated");
        }
        if estimator.probe_deadline().is_some() && !self.probing.contains(&id) {
            self.probing.push(id);
        }
        peer.quality.missing_layers = demands.iter().map(missing_layers).max().unwrap_or(0);
        for demand in &demands {
            let (key, index) = indices[demand.track];
            let track = &mut self.tracks[key];
            self.events
                .extend(apply(now, (track, index), demand, budget));
        }
    }

    /// Sends the padding that is due in each probe.
    pub(super) fn send_probes<W: Wire>(&mut self, now: Instant, wire: &mut W) {
        self.probing.retain(|id| {
            let Some(peer) = self.peers.get_mut(id) else {
                return false;
            };
            let numbered = peer
                .sections
                .values()
                .filter(|section| section.extensions.twcc.is_some());
            let found = numbered
                .filter_map(|section| self.by_sid.get(&section.track))
                .find_map(|key| {
                    let index = self.tracks[*key].find_subscription(*id).ok()?;
                    self.tracks[*key].subscriptions[index]
                        .can_probe()
                        .then_some((*key, index))
                });
            while peer
                .estimator
                .as_mut()
                .is_some_and(|estimator| estimator.needs_padding(now))
            {
                if let Some((key, index)) = found {
                    let mut sink = NumberingSink::new(now, Some(peer), wire.sink(*id));
                    self.tracks[key].subscriptions[index].send_probe(
                        now,
                        self.started_at,
                        &mut sink,
                    );
                }
            }
            peer.estimator
                .as_ref()
                .is_some_and(|estimator| estimator.probe_deadline().is_some())
        });
    }
}

/// Returns the rate of an audio track on the subscriber's link, in bits per second.
fn audio_bps(track: &Track, is_red: bool, has_copies: bool) -> u64 {
    let rates = track.layers.first().and_then(|layer| layer.rates());
    let Some([.., all]) = rates else {
        return 0;
    };
    if track.is_muted {
        return 0;
    }
    // RED sends each payload twice.
    let bps = all.bitrate.0 + if is_red { all.payload_bps() } else { 0 };
    match (has_copies, is_red) {
        (false, _) => bps,
        (true, true) => bps + bps / 2,
        (true, false) => 2 * bps,
    }
}

/// Describes a video subscription to the allocator. Returns `None` if it needs no bandwidth.
fn demand(key: usize, track: &Track, subscription: &Subscription) -> Option<Demand> {
    // Before the first packet, any layer may come.
    let own = &track.layers[track.layers_of(subscription.role)];
    let has_live = own.iter().any(|layer| layer.is_live);
    let usable = || {
        own.iter()
            .map(move |layer| layer.is_live || !has_live)
            .enumerate()
    };
    let choose = |quality| {
        choose(
            usable().map(|(index, is_usable)| (quality_of(index), is_usable)),
            quality,
        )
    };
    let mut top = choose(subscription.requested())?;
    if subscription.cold.has_lowest_layer {
        top = choose(quality_of(0))?.min(top);
    }
    if track.is_muted {
        return None;
    }
    let layers = usable()
        .take(top + 1)
        .filter(|(_, is_usable)| *is_usable)
        .map(|(index, _)| {
            let assumed = Rate {
                bitrate: Bitrate(ASSUMED_BPS[index]),
                fps: 0,
            };
            (index as u8, own[index].rates().unwrap_or([assumed; 3]))
        });
    let current = subscription.allocated.and_then(|layer| {
        let spatial = choose(quality_of(layer.spatial.into()))? as u8;
        let temporal = if spatial < layer.spatial {
            ALL_FRAMES
        } else {
            layer.temporal
        };
        Some(VideoLayer { spatial, temporal })
    });
    Demand::new(key, subscription.settings, layers, current)
}

/// Returns how many simulcast layers a track lacks. A paused track lacks all.
fn missing_layers(demand: &Demand) -> u8 {
    demand.layer().map_or(LAYERS_MAX as u8, |layer| {
        demand.wanted().0.spatial - layer.spatial
    })
}

/// Passes an allocation to its subscription. Returns the event for a pause or its end.
fn apply(
    now: Instant,
    (track, index): (&mut Track, usize),
    demand: &Demand,
    budget: Budget,
) -> Option<Event> {
    let peer = track.subscriptions[index].peer;
    let own = track.layers_of(track.subscriptions[index].role);
    let subscription = &mut track.subscriptions[index];
    let mut layer = demand.layer();
    if let Some(layer) = layer.as_mut()
        && budget.bps == u64::MAX
    {
        // Without a limit, a layer that the publisher starts is taken at its first key frame.
        layer.spatial = Quality::High as u8;
    }
    let mut is_changed = subscription.allocated != layer;
    let was_paused = std::mem::replace(&mut subscription.allocated, layer).is_none();
    let current = Some(subscription.layer()).filter(|current| *current != NO_LAYER);
    let current = current.map(|current| current % LAYERS_MAX as u8);
    if let Mode::Overload { queue } = budget.mode
        && layer.map(|layer| layer.spatial) < current
    {
        // The former layer would keep the queue full, and a full queue would drop the key frame.
        subscription.abandon_layer(now + queue.clamp(DRAIN_MIN, DRAIN_MAX));
        is_changed = true;
        if let Some(next) =
            layer.and_then(|layer| track.layers[own].get_mut(usize::from(layer.spatial)))
        {
            next.stream.key_frames.mark_urgent();
        }
    }
    if is_changed {
        track.unsettle(peer);
    }
    (was_paused != layer.is_none()).then(|| Event::StreamState {
        peer,
        track: track.sid.clone(),
        is_paused: layer.is_none(),
    })
}
