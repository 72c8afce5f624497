//! Takes the samples of [`crate::stats::HopSample`] from the router's counters.
//!
//! A track that leaves a hop is sampled at once, and waits for that hop's next sample.

use std::time::{Duration, Instant};

use flotilla_model::media::ConnectionQuality;
use flotilla_model::track::{CodecRole, Kind, Quality};

use super::Router;
use super::quality::stopped_layers;
use crate::bwe::allocator::ALL_FRAMES;
use crate::forward::peer::Peer;
use crate::forward::select::{LAYERS_MAX, choose};
use crate::forward::subscription::{NO_LAYER, Subscription};
use crate::forward::track::{Track, quality_of};
use crate::id::PeerId;
use crate::index::IdMap;
use crate::receive::stream::Stream;
use crate::relay::link::NODE_ID_MAX;
use crate::stats::{Counts, Hop, HopSample, LayerReason, Measured, TrackSample, TrackSource};

/// Maximum numbers of hops, and of tracks of each, whose last samples wait. Further ones are dropped.
const ENDED_HOPS_MAX: usize = 1 << 15;
const ENDED_TRACKS_MAX: usize = 256;
/// A downlink is silent after this many samples without a report of progress. Browsers report on audio every 2.5 to 7.5 s.
const UNCONFIRMED_SAMPLES_MAX: u8 = 3;
/// Time for a publisher to connect, or to reach its new home.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The track samples that have not been taken yet.
#[derive(Default)]
pub(super) struct Samples(IdMap<Hop, Vec<TrackSample>>);

impl Samples {
    /// Samples the hop on which a track arrives.
    pub(super) fn add_source(
        &mut self,
        now: Instant,
        track: &mut Track,
        peers: &IdMap<PeerId, Peer>,
        has_ended: bool,
    ) {
        let totals = received_totals(track);
        let counts = track.sampled.advance(totals);
        let (hop, measured) = match track.source {
            TrackSource::Local(peer) => {
                let layers = track.layers.iter().filter(|layer| layer.is_live);
                let jitter = layers
                    .map(|layer| jitter_of(&layer.stream, layer.stream.reception.jitter()))
                    .max();
                let rtt = peers.get(&peer).and_then(Peer::measured_rtt);
                (
                    Hop::Uplink(peer),
                    Measured {
                        counts,
                        rtt,
                        jitter,
                        is_silent: counts.packets == 0
                            && peers
                                .get(&peer)
                                .is_some_and(|peer| lacks_packets(now, track, peer)),
                    },
                )
            }
            TrackSource::Relay(node) if node.0 <= NODE_ID_MAX => {
                let counts = Counts {
                    expected: 0,
                    lost: 0,
                    reordered: 0,
                    ..counts
                };
                (
                    Hop::Relay(node),
                    Measured {
                        counts,
                        ..Measured::default()
                    },
                )
            }
            TrackSource::Relay(_) | TrackSource::Pending => return,
        };
        self.add(hop, track, measured, received_layer(track), has_ended);
    }

    /// Samples the subscription at `index`.
    pub(super) fn add_subscription(
        &mut self,
        now: Instant,
        (track, index): (&mut Track, usize),
        peers: &IdMap<PeerId, Peer>,
        has_ended: bool,
    ) {
        let counts = track.subscriptions[index].take_counts();
        let subscription = &track.subscriptions[index];
        let reports = &subscription.cold.reports;
        let stream = track
            .layers
            .get(usize::from(subscription.layer()))
            .map(|layer| &layer.stream);
        let jitter = stream.zip(reports.jitter).map(|(stream, ticks)| {
            jitter_of(stream, ticks.saturating_sub(stream.reception.jitter()))
        });
        let is_limited = || {
            let estimator = peers
                .get(&subscription.peer)
                .and_then(|peer| peer.estimator.as_ref());
            estimator.is_some_and(|one| one.is_limited(now))
        };
        let layer = (
            quality_of(subscription.layer().into()),
            sent_reason(track, subscription, is_limited),
        );
        let measured = Measured {
            counts,
            rtt: reports.latest_rtt,
            jitter,
            is_silent: subscription.cold.unconfirmed_samples >= UNCONFIRMED_SAMPLES_MAX,
        };
        self.add(
            Hop::Downlink(subscription.peer),
            track,
            measured,
            layer,
            has_ended,
        );
    }

    /// Samples all hops of a track.
    pub(super) fn add_track(
        &mut self,
        now: Instant,
        track: &mut Track,
        peers: &IdMap<PeerId, Peer>,
        has_ended: bool,
    ) {
        self.add_source(now, track, peers, has_ended);
        for index in 0..track.subscriptions.len() {
            self.add_subscription(now, (track, index), peers, has_ended);
        }
    }

    fn add(
        &mut self,
        hop: Hop,
        track: &Track,
        mut measured: Measured,
        (layer, reason): (Quality, LayerReason),
        has_ended: bool,
    ) {
        let is_idle = measured.counts.packets == 0;
        if has_ended && (is_idle || self.0.len() >= ENDED_HOPS_MAX) {
            return;
        }
        let tracks = self.0.entry(hop).or_default();
        if has_ended && tracks.len() >= ENDED_TRACKS_MAX {
            return;
        }
        // An idle track has only old values.
        if is_idle {
            measured.rtt = None;
            measured.jitter = None;
        }
        tracks.push(TrackSample {
            track: track.sid.clone(),
            kind: track.kind,
            source: track.capture,
            measured,
            layer: if track.kind == Kind::Audio && layer != Quality::Off {
                Quality::High
            } else {
                layer
            },
            reason,
            has_ended,
        });
    }
}

impl Router {
    /// Samples every hop that has carried a track since the last call. The order is arbitrary.
    pub fn take_samples(&mut self, now: Instant) -> Vec<(Hop, HopSample)> {
        for (_, track) in &mut self.tracks {
            self.samples.add_track(now, track, &self.peers, false);
        }
        let hops = std::mem::take(&mut self.samples.0).into_iter();
        let samples = hops
            .map(|(hop, tracks)| (hop, self.hop_sample(now, hop, tracks)))
            .collect();
        for link in self.links.values_mut() {
            link.start_sample();
        }
        samples
    }

    /// Returns the last samples of a peer connection that has been removed.
    pub fn take_last_samples(&mut self, now: Instant, peer: PeerId) -> Vec<(Hop, HopSample)> {
        let hops = [Hop::Uplink(peer), Hop::Downlink(peer)].into_iter();
        hops.filter_map(|hop| {
            let tracks = self.samples.0.remove(&hop)?;
            Some((hop, self.hop_sample(now, hop, tracks)))
        })
        .collect()
    }

    fn hop_sample(&self, now: Instant, hop: Hop, tracks: Vec<TrackSample>) -> HopSample {
        let audio = tracks.iter().filter(|one| one.kind == Kind::Audio);
        let measured = Measured {
            counts: tracks.iter().map(|one| one.measured.counts).sum(),
            rtt: tracks.iter().filter_map(|one| one.measured.rtt).min(),
            jitter: audio.filter_map(|one| one.measured.jitter).min(),
            is_silent: tracks.iter().any(|one| one.measured.is_silent)
                && tracks.iter().all(|one| one.measured.counts.expected == 0),
        };
        let mut sample = HopSample {
            measured,
            tracks,
            ..HopSample::default()
        };
        match hop {
            Hop::Uplink(id) => {
                sample.quality = self.peers.get(&id).map(|peer| peer.quality.current());
                sample.measured.is_silent |= sample.quality == Some(ConnectionQuality::LOST);
            }
            Hop::Downlink(id) => {
                let peer = self.peers.get(&id);
                sample.quality = peer.map(|peer| peer.quality.current());
                sample.estimate = peer.and_then(|peer| peer.estimator.as_ref()?.estimate(now));
            }
            Hop::Relay(node) => {
                if let Some(link) = self.links.get(&node) {
                    let counts = &mut sample.measured.counts;
                    sample.measured.is_silent = counts.packets == 0 && link.has_timed_out(now);
                    if !sample.measured.is_silent {
                        (counts.expected, counts.lost) = link.sampled_loss();
                        sample.measured.rtt = link.measured_rtt();
                        sample.measured.jitter = link.jitter;
                    }
                }
            }
        }
        sample
    }
}

/// Whether a track without packets should have had some. A connected publisher may simply have nothing to send.
fn lacks_packets(now: Instant, track: &Track, peer: &Peer) -> bool {
    let is_absent = !peer.is_connected || peer.restored_at.is_some() && !peer.quality.was_heard;
    let is_overdue = track
        .source_since
        .is_some_and(|since| now >= since + CONNECT_TIMEOUT);
    !track.is_muted
        && is_wanted(track)
        && (is_absent && is_overdue
            || track
                .received_streams()
                .any(|stream| stream.reception.has_lost_all))
}

fn is_wanted(track: &Track) -> bool {
    CodecRole::ALL
        .into_iter()
        .any(|role| track.highest_desired_quality(role) != Quality::Off)
}

fn jitter_of(stream: &Stream, ticks: u32) -> Duration {
    Duration::from_secs(ticks.into()) / stream.clock_rate.max(1)
}

fn received_totals(track: &Track) -> Counts {
    let streams = track.received_streams().map(|stream| Counts {
        packets: stream.counters.packets,
        bytes: stream.counters.bytes,
        expected: stream.counters.expected,
        lost: stream
            .counters
            .missed
            .saturating_sub(stream.counters.reordered),
        reordered: stream.counters.reordered,
        nacks: stream.nack.requested(),
        ..Counts::default()
    });
    Counts {
        plis: track
            .layers
            .iter()
            .map(|layer| layer.stream.key_frames.sent())
            .sum(),
        ..streams.sum()
    }
}

/// Whether the publisher has ever sent a layer above `index`, in the same codec.
fn has_higher_layer(track: &Track, index: usize) -> bool {
    let end = (index + 1).next_multiple_of(LAYERS_MAX);
    let mut higher = track.layers.iter().take(end).skip(index + 1);
    higher.any(|layer| layer.is_live || layer.rates().is_some())
}

fn received_layer(track: &Track) -> (Quality, LayerReason) {
    let requested = track
        .inbound
        .as_ref()
        .map_or(u8::MAX, |inbound| inbound.requested);
    let flowing =
        (0..track.layers.len()).filter(|index| track.live_layers() & requested & 1 << index != 0);
    let top = flowing.max_by_key(|index| index % LAYERS_MAX);
    let is_local_video = track.inbound.is_none() && track.kind == Kind::Video;
    let is_primary_wanted = track.reported_quality(CodecRole::Primary) != Quality::Off;
    let reason = match top {
        _ if track.is_muted => return (Quality::Off, LayerReason::Muted),
        None if is_wanted(track) => LayerReason::Waiting,
        None => LayerReason::Requested,
        Some(_) if is_local_video && is_primary_wanted && stopped_layers(track) > 0 => {
            LayerReason::Stopped
        }
        Some(top) if has_higher_layer(track, top) => LayerReason::Requested,
        Some(_) => LayerReason::Highest,
    };
    (top.map_or(Quality::Off, quality_of), reason)
}

/// `is_limited` tells whether the limit of the subscriber's bandwidth has been found.
fn sent_reason(
    track: &Track,
    subscription: &Subscription,
    is_limited: impl Fn() -> bool,
) -> LayerReason {
    let best = |quality| {
        let own = track.layers_of(subscription.role);
        choose(
            own.map(|index| (quality_of(index), track.layers[index].is_live)),
            quality,
        )
    };
    let requested = subscription.requested();
    let layer = subscription.layer();
    let lacks_frames = subscription.settings.fps_max == 0
        && subscription
            .allocated
            .is_some_and(|one| one.temporal < ALL_FRAMES);
    if track.is_muted {
        LayerReason::Muted
    } else if !subscription.settings.enabled || requested == Quality::Off {
        LayerReason::Disabled
    } else if subscription.is_stalled()
        || lacks_frames
        || best(subscription.wanted()) < best(requested)
    {
        if is_limited() {
            LayerReason::Bandwidth
        } else {
            LayerReason::Probing
        }
    } else if layer == NO_LAYER || layer != subscription.target {
        LayerReason::Waiting
    } else if !has_higher_layer(track, layer.into()) {
        LayerReason::Highest
    } else if requested <= quality_of(layer.into()) {
        LayerReason::Requested
    } else {
        LayerReason::Stopped
    }
}
