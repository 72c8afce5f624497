//! Samples each peer connection's quality, and tells subscribers that of their publishers.
//!
//! A publisher's quality travels with its tracks, in the status messages of their relays. It thus
//! reaches every node and region that has a subscriber, without a Raft entry.

use std::time::Instant;

use flotilla_model::media::{ConnectionQuality, PathEvent};
use flotilla_model::track::{CodecRole, Kind, Quality};

use crate::codec::Codec;
use crate::event::Event;
use crate::forward::quality::{layer_points, loss_points};
use crate::forward::router::Router;
use crate::forward::subscription::NO_LAYER;
use crate::forward::track::Track;
use crate::id::PeerId;
use crate::stats::TrackSource;

impl Router {
    /// Sets the quality that subscribers learn about the participant that publishes on `peer`.
    pub fn set_participant_quality(&mut self, peer: PeerId, quality: ConnectionQuality) {
        if let Some(peer) = self.peers.get_mut(&peer) {
            peer.quality.participant = quality;
        }
    }

    /// Runs once a second.
    pub(super) fn update_quality(&mut self, now: Instant) {
        for (id, peer) in self.peers.iter_mut().filter(|(_, peer)| peer.is_connected) {
            let mut loss = 0;
            let mut video_loss = 0;
            let mut rtt = None;
            let mut latest_rtt = None;
            for section in &peer.sections {
                let track = self
                    .by_sid
                    .get(&section.track)
                    .map(|key| &mut self.tracks[*key]);
                let subscription = track.and_then(|track| track.subscription_mut(*id));
                let Some(subscription) = subscription.filter(|one| one.layer() != NO_LAYER) else {
                    continue;
                };
                let reports = &subscription.cold.reports;
                let has_red = Codec::from_mime(&section.mime) == Codec::Red;
                peer.quality
                    .observe(loss_points(section.kind, has_red, reports.fraction_lost()));
                loss = loss.max(reports.fraction_lost());
                rtt = rtt.max(reports.rtt());
                latest_rtt = latest_rtt.into_iter().chain(reports.latest_rtt).min();
                if section.kind == Kind::Video {
                    video_loss = video_loss.max(reports.fraction_lost());
                }
            }
            peer.reported_rtt = latest_rtt.or(peer.reported_rtt);
            peer.has_reports = rtt.is_some();
            if let Some(estimator) = &mut peer.estimator {
                estimator.handle_loss(now, video_loss);
            }
            if peer.note_loss(loss)
                && let Some(rtt) = rtt
            {
                let event = PathEvent::Unstable { rtt };
                self.events.push_back(Event::Path { peer: *id, event });
            }

            let mut expects_media = false;
            for section in peer.demux.sections() {
                let track = self
                    .tracks
                    .get(section.track)
                    .filter(|track| track.source == TrackSource::Local(*id));
                // A track that has not yet started on this node may be waiting for a takeover.
                if let Some(track) = track.filter(|track| {
                    track.is_started
                        && !track.is_muted
                        && track.reported_quality(CodecRole::Primary) != Quality::Off
                }) {
                    expects_media = true;
                    peer.quality.observe(layer_points(stopped_layers(track)));
                }
            }
            if let Some(quality) = peer.quality.sample(expects_media) {
                self.events
                    .push_back(Event::ConnectionQuality { peer: *id, quality });
            }
        }
        self.report_publisher_qualities(now);
    }

    fn report_publisher_qualities(&mut self, now: Instant) {
        for (_, track) in &mut self.tracks {
            if let TrackSource::Local(peer) = track.source {
                let own = self.peers.get(&peer).map(|peer| peer.quality.participant);
                if std::mem::replace(&mut track.publisher_quality, own) != own {
                    track
                        .outbound
                        .iter_mut()
                        .for_each(|outbound| outbound.status_at = now);
                }
            }
            let Some(quality) = track.publisher_quality else {
                continue;
            };
            for subscription in track
                .subscriptions
                .iter_mut()
                .filter(|one| one.ssrc().is_some())
            {
                if subscription.cold.publisher_quality.replace(quality) != Some(quality) {
                    self.events.push_back(Event::PublisherQuality {
                        peer: subscription.peer,
                        track: track.sid.clone(),
                        quality,
                    });
                }
            }
        }
    }
}

/// Counts the wanted simulcast layers above the best live one, if the publisher has ever sent them.
pub(super) fn stopped_layers(track: &Track) -> u8 {
    let reported = track.reported_quality(CodecRole::Primary);
    let wanted = track.layers.iter().take(reported as usize + 1);
    let above = wanted.rev().take_while(|layer| !layer.is_live);
    above
        .filter(|layer| layer.stream.counters.packets > 0)
        .count() as u8
}
