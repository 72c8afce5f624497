//! Binds each subscription to the SDP media section on which the router sends it.

use std::time::Instant;

use flotilla_model::id::TrackSid;
use flotilla_model::track::Kind;

use super::Router;
use crate::bwe::Estimator;
use crate::command::PeerId;
use crate::forward::peer::{Peer, Slot};
use crate::forward::track::hash_of;
use crate::parameters::SendSection;
use crate::peer::negotiation::FEW_TRACKS;
use crate::peer::snapshot::path::{STREAMS_MAX, SentStream};

impl Router {
    /// Replaces the negotiated media sections on which the router sends to a peer.
    pub fn set_send(&mut self, now: Instant, peer: PeerId, mut sections: Vec<SendSection>) {
        let state = self
            .peers
            .entry(peer)
            .or_insert_with(|| Peer::new(now, &mut self.rng));
        let mut is_kept = vec![false; state.sections.len()];
        sections.retain(|section| {
            let known = state.sections.get_full(&section.track);
            known.is_none_or(|(index, _, known)| {
                is_kept[index] = true;
                known != section
            })
        });
        let all = state.sections.keys().zip(is_kept);
        let ended = all
            .filter(|(_, is_kept)| !is_kept)
            .map(|(track, _)| track.clone());
        for track in Vec::from_iter(ended) {
            self.set_section(now, peer, &track, None);
        }
        for section in sections {
            self.set_section(now, peer, &section.track.clone(), Some(section));
        }
    }

    /// Sets or removes the media section on which the router sends one track to a peer.
    pub fn set_section(
        &mut self,
        now: Instant,
        peer: PeerId,
        track: &TrackSid,
        mut section: Option<SendSection>,
    ) {
        let state = self
            .peers
            .entry(peer)
            .or_insert_with(|| Peer::new(now, &mut self.rng));
        if state.sections.get(track) == section.as_ref() {
            return;
        }
        let is_video = |one: &SendSection| one.kind == Kind::Video;
        let affects_video = state
            .sections
            .get(track)
            .into_iter()
            .chain(&section)
            .any(is_video);
        if affects_video {
            // One connection has one sequence of transport-wide numbers, under one extension id.
            let others = state.sections.values().filter(|one| one.track != *track);
            let mut video = others.chain(&section).filter(|one| is_video(one));
            let id = video.find_map(|one| one.extensions.twcc);
            state.transport_cc = if self.config.has_congestion_control {
                id
            } else {
                None
            };
        }
        if let Some(section) = &mut section {
            let has_numbers = is_video(section) && section.extensions.twcc == state.transport_cc;
            section.extensions.twcc.take_if(|_| !has_numbers);
            if is_video(section) && state.estimator.is_none() {
                state.estimator = Some(Box::new(Estimator::new(now, None)));
            }
        }
        if affects_video && let Some(estimator) = &mut state.estimator {
            estimator.expect_feedback(state.transport_cc.is_some());
        }
        let before = state.sections.get(track);
        if before == section.as_ref() {
            return;
        }
        let hash = hash_of(track);
        // Another track may have taken over the SSRCs.
        for ssrc in before.into_iter().flat_map(|one| [one.ssrc, one.rtx_ssrc]) {
            if state.sent.get(&ssrc) == Some(&hash) {
                state.sent.remove(&ssrc);
            }
        }
        if let Some(section) = section {
            state.sent.insert(section.ssrc, hash);
            if section.rtx_pt.is_some() {
                state.sent.insert(section.rtx_ssrc, hash);
            }
            let slot = Slot::new(&section);
            match state.sections.insert_full(track.clone(), section) {
                (index, Some(_)) => state.slots[index] = slot,
                (_, None) => state.slots.push(slot),
            }
        } else if let Some((index, ..)) = state.sections.shift_remove_full(track) {
            state.slots.remove(index);
        }
        if affects_video {
            // The first other video may have become the only one, or have ceased to be.
            let mut others = state.sections.values().filter(|one| one.track != *track);
            if let Some(other) = others
                .find(|one| is_video(one))
                .map(|one| one.track.clone())
            {
                self.bind(peer, &other);
            }
            self.allocate_soon(peer);
        }
        self.bind(peer, track);
    }

    /// Binds a subscription to its negotiated SDP media section, if both exist.
    pub(super) fn bind(&mut self, peer: PeerId, sid: &TrackSid) {
        let start = self.start();
        let Some(state) = self.peers.get_mut(&peer) else {
            return;
        };
        state.expect_audio_change();
        let Some(track) = self.by_sid.get(sid).map(|key| &mut self.tracks[*key]) else {
            return;
        };
        if let Some(subscription) = track.subscription_mut(peer) {
            state.handle_change(sid, subscription.settings.enabled);
            let section = state.sections.get(sid);
            let was_bound = subscription.ssrc().is_some();
            subscription.set_section(section, start);
            if !was_bound
                && let Some((at, kept)) = section.and_then(|one| state.kept_streams.get(&one.ssrc))
            {
                subscription.continue_stream(*at, kept);
            }
            if section.is_some_and(|one| one.kind == Kind::Video) {
                let mut others = state.sections.values().filter(|other| other.track != *sid);
                subscription.cold.has_other_video = others.any(|other| other.kind == Kind::Video);
            }
            let from = section.and_then(|section| state.restored_streams.get(&section.ssrc));
            if let Some((from, since)) = from.zip(state.restored_at)
                && from.track == *sid
            {
                subscription.restore(since, from);
            }
            subscription.set_connected(state.is_connected);
            track.told_quality = None;
            self.timers.settle_soon(track, peer);
        }
    }

    /// Returns the outbound RTP state of each stream sent to a client, for a takeover checkpoint.
    #[must_use]
    pub fn sent(&self, now: Instant, peer: PeerId) -> Vec<SentStream> {
        self.sent_of(now, peer, |_| true)
    }

    /// Returns only the video of [`Self::sent`], if the peer has many audio streams and none has begun or
    /// changed lately.
    pub fn sent_video_if_settled(&mut self, now: Instant, peer: PeerId) -> Option<Vec<SentStream>> {
        let state = self.peers.get_mut(&peer)?;
        state.audio_checks = state.audio_checks.saturating_sub(1);
        (state.audio_checks == 0 && state.slots.len() > FEW_TRACKS)
            .then(|| self.sent_of(now, peer, |slot| slot.kind == Kind::Video))
    }

    fn sent_of(&self, now: Instant, peer: PeerId, is_wanted: fn(&Slot) -> bool) -> Vec<SentStream> {
        let Some(state) = self.peers.get(&peer) else {
            return Vec::new();
        };
        let slots = state.slots.iter().filter(|slot| is_wanted(slot));
        let streams = slots.filter_map(|slot| {
            let (key, index) = slot.locate(peer, &self.by_hash, &self.tracks)?;
            let track = &self.tracks[key];
            track.subscriptions[index].sent(now, &track.sid)
        });
        streams.take(STREAMS_MAX).collect()
    }

    /// Saves the state of a peer's outbound streams. A later subscription with the same SSRC continues there.
    pub fn keep_streams(&mut self, now: Instant, peer: PeerId) {
        let streams = self.sent(now, peer).into_iter();
        if let Some(state) = self.peers.get_mut(&peer) {
            state
                .kept_streams
                .extend(streams.map(|one| (one.ssrc, (now, one))));
        }
    }

    /// Pauses the client's RTP streams for which `is_blocked(ssrc)` is true, and resumes the
    /// others. Returns true if any stream is paused.
    ///
    /// A stream is blocked before it reaches the SRTP indices that a new home would use after a
    /// takeover.
    pub fn block_streams(&mut self, peer: PeerId, is_blocked: impl Fn(u32) -> bool) -> bool {
        let Some(state) = self.peers.get_mut(&peer) else {
            return false;
        };
        let had_blocked = std::mem::take(&mut state.has_blocked);
        for slot in &state.slots {
            let is_blocked = slot.ssrcs.into_iter().any(&is_blocked);
            if (is_blocked || had_blocked)
                && let Some((key, index)) = slot.locate(peer, &self.by_hash, &self.tracks)
            {
                let track = &mut self.tracks[key];
                if track.subscriptions[index].set_blocked(is_blocked) {
                    track.unsettle(peer);
                }
                state.has_blocked |= is_blocked;
            }
        }
        state.has_blocked
    }

    /// Restores a peer's outbound streams after a takeover. Each stream resumes once its
    /// subscription has a negotiated media section.
    pub fn restore(&mut self, now: Instant, peer: PeerId, streams: Vec<SentStream>) {
        let state = self
            .peers
            .entry(peer)
            .or_insert_with(|| Peer::new(now, &mut self.rng));
        state.restored_streams = streams.into_iter().map(|one| (one.ssrc, one)).collect();
        state.restored_at = Some(now);
        for track in Vec::from_iter(state.sections.keys().cloned()) {
            self.bind(peer, &track);
        }
    }
}
