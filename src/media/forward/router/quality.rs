//! Samples each peer connection's quality, and tells subscribers that of their publishers.
//!
//! A publisher's quality travels with its tracks, in the status messages of their relays. It thus
//! reaches every node and region that has a subscriber, without a Raft entry.

use std::time::Instant;

use flotilla_model::media::{ConnectionQuality, PathEvent};
use flotilla_model::track::{CodecRole, Kind, Quality};

use crate::event::Event;
use crate::forward::peer::Reception;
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
        self.visit_subscriptions(now);
        for (id, peer) in self.peers.iter_mut().filter(|(_, peer)| peer.is_connected) {
            let Reception {
                loss,
                video_loss,
                rtt,
                latest_rtt,
            } = std::mem::take(&mut peer.reception);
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
    }

    /// Collects the receiver reports of the subscriptions that get media, and tells subscribers the quality of
    /// their publishers.
    fn visit_subscriptions(&mut self, now: Instant) {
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
            let is_told = track.told_quality == track.publisher_quality;
            if is_told && (track.is_muted || !track.is_started) {
                continue;
            }
            track.told_quality = track.publisher_quality;
            for subscription in &mut track.subscriptions {
                if let Some(quality) = track.publisher_quality
                    && !is_told
                    && subscription.ssrc().is_some()
                    && subscription.cold.publisher_quality.replace(quality) != Some(quality)
                {
                    self.events.push_back(Event::PublisherQuality {
                        peer: subscription.peer,
                        track: track.sid.clone(),
                        quality,
                    });
                }
                if subscription.layer() != NO_LAYER
                    && let Some(peer) = self.peers.get_mut(&subscription.peer)
                {
                    let reports = &subscription.cold.reports;
                    let lost = reports.fraction_lost();
                    peer.quality
                        .observe(loss_points(track.kind, subscription.has_red(), lost));
                    let all = &mut peer.reception;
                    all.loss = all.loss.max(lost);
                    all.rtt = all.rtt.max(reports.rtt());
                    all.latest_rtt = all.latest_rtt.into_iter().chain(reports.latest_rtt).min();
                    if track.kind == Kind::Video {
                        all.video_loss = all.video_loss.max(lost);
                    }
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
