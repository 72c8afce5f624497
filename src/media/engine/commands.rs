//! Executes each `Command` that the shard thread passes to the engine.

use std::time::Instant;

use bytes::Bytes;
use flotilla_model::id::{Epoch, TrackSid};
use flotilla_model::track::Track;

use super::Engine;
use super::peer::{Peer, PeerParams};
use crate::backlog::Share;
use crate::command::{Channel, Command, PeerId, PeerRole, Settings};
use crate::discard::Discard;
use crate::event::Event;
use crate::peer::negotiation::{Formats, NegotiationError};
use crate::peer::sctp::{SendError, Tracking};
use crate::peer::sdp::Parsed;

/// Maximum number of closed peer connections whose last bytes wait for a sample.
const CLOSED_MAX: usize = 1 << 15;

impl Engine {
    pub(super) fn execute(&mut self, now: Instant, command: Command) {
        match command {
            Command::CreatePeer {
                peer,
                role,
                negotiated_channels,
                quirks,
                restore,
            } => {
                let params = PeerParams {
                    role,
                    negotiated_channels,
                    quirks,
                    restore,
                };
                self.create_peer(now, peer, params);
            }
            Command::RestorePeer {
                peer,
                role,
                negotiated_channels,
                quirks,
                proxy,
                from,
            } => self.restore_peer(now, peer, (role, negotiated_channels, quirks), proxy, *from),
            Command::SetStandby {
                peer,
                moves,
                standbys,
            } => self.set_standby(now, peer, moves, *standbys),
            Command::KeepAlive { peer, path } => match path {
                Some(path) => self.standbys.insert(now, peer, *path, &mut self.transmits),
                None => _ = self.standbys.remove(peer),
            },
            Command::Export { peer: id } => {
                if let Some(peer) = self.peers.get_mut(&id) {
                    peer.described.repeat();
                }
                self.checkpoint(now, id);
            }
            Command::Echo { peer } => self.offers.handle_echo(now, peer),
            Command::ClosePeer { peer } => self.close_peer(now, peer),
            Command::Offer { peer, id, sdp } => self.handle_offer(now, peer, id, *sdp),
            Command::Answer { peer, id, sdp } => self.handle_answer(now, peer, id, *sdp),
            Command::RestartIce { peer } => self.restart_ice(now, peer),
            Command::SetCandidateProtocol { peer, protocol } => {
                if let Some(peer) = self.peers.get_mut(&peer) {
                    peer.transport.set_protocol(protocol);
                }
            }
            Command::CorrectPeer { peer: id, reported } => {
                if let Some(peer) = self.peers.get_mut(&id) {
                    peer.transport
                        .restore_channels(&reported.channels, reported.sequence);
                    peer.transport.resume_channels(now);
                    if let Some((offer, _)) = reported.descriptions {
                        peer.negotiation
                            .add_missed_sections(now, offer, &mut self.rng);
                    }
                    self.advance(now, id);
                }
            }
            Command::PauseNegotiation { peer } => {
                if let Some(peer) = self.peers.get_mut(&peer) {
                    peer.negotiation.pause();
                }
            }
            Command::ContinueNegotiation { peer } => self.continue_negotiation(now, peer),
            Command::Withhold { peer, what } => {
                if let Some(peer) = self.peers.get_mut(&peer) {
                    peer.withheld = Some(what);
                }
            }
            Command::SetSuspended {
                peer: id,
                suspended,
            } => {
                if let Some(peer) = self.peers.get_mut(&id) {
                    peer.suspended = suspended;
                    // A suspended peer sends no DTLS, so its handshake stalls on any path.
                    peer.transport.reset_path_monitor();
                    self.advance(now, id);
                }
            }
            Command::SetConnectionQuality { peer, quality } => {
                self.router.set_participant_quality(peer, quality)
            }
            Command::Candidate { candidate, .. } => self.handle_candidate(&candidate),
            Command::Publish { peer, track, epoch } => self.publish(now, peer, track, epoch),
            Command::Unpublish { track } => self.unpublish(now, &track),
            Command::SetMuted { track, muted } => self.router.set_muted(now, &track, muted),
            Command::Subscribe {
                peer,
                track,
                stream,
                settings,
            } => {
                self.subscribe(now, peer, track, stream, settings);
            }
            Command::DescribeTrack { track } => self.tracks.expect(&track),
            Command::Unsubscribe { peer, track } => self.unsubscribe(now, peer, &track),
            Command::SetSettings {
                peer,
                track,
                settings,
            } => {
                self.router.set_settings(now, peer, &track, settings);
            }
            Command::SendData {
                peer,
                channel,
                payload,
                share,
                tracking,
            } => self.send_data(now, peer, channel, payload, share, tracking),
            Command::GrantCredit { peer, credit } => self.grant_credit(now, peer, &credit),
            Command::RaiseCeiling {
                peer,
                standby,
                credit,
            } => self.raise_ceiling(now, peer, standby, &credit),
            Command::ConfirmLog {
                peer: id,
                confirmation,
            } => {
                if let Some(peer) = self.peers.get_mut(&id) {
                    peer.transport.confirm_log(now, confirmation);
                    self.advance(now, id);
                }
            }
            Command::SetLink {
                node,
                boot,
                address,
            } => {
                self.router.set_link(now, node, boot, address);
            }
            Command::SetDetour { node, via } => self.router.set_detour(now, node, via),
            Command::RemoveLink { node } => self.router.remove_link(now, node),
            Command::NodeLost { node } => self.handle_proxy_lost(node),
            Command::RelayTo { track, node } => self.router.relay_to(now, &track, node),
            Command::StopRelayTo { track, node } => self.router.stop_relay_to(now, &track, node),
            Command::RelayFrom { track, node, epoch } => {
                self.router.relay_from(now, &track, node, epoch);
                self.announce(now, &track, None);
            }
        }
    }

    pub(super) fn create_peer(&mut self, now: Instant, id: PeerId, params: PeerParams) {
        let Some(params) = self.adopt_peer(now, id, params) else {
            return;
        };
        if self.peers.contains_key(&id) {
            tracing::warn!(
                peer = id.0,
                "cannot create a peer connection, because its id is in use; this is a bug in Flotilla, please report it"
            );
            return;
        }
        if self.peers.len() >= self.config.peers_max {
            let reason = "shard peer connection limit reached";
            self.push_event(Event::Failed { peer: id, reason });
            return;
        }
        let transport = params
            .restore
            .as_ref()
            .and_then(|restore| restore.transport.as_ref());
        let bandwidth = transport.and_then(|transport| transport.fields().bandwidth);
        let peer = match Peer::new(now, &self.config, params, &mut self.rng) {
            Ok(peer) => peer,
            Err(reason) => {
                self.push_event(Event::Failed { peer: id, reason });
                return;
            }
        };
        self.ufrags
            .insert(peer.transport.local_credentials().ufrag.clone(), id);
        self.peers.insert(id, Box::new(peer));
        self.router.restore_bandwidth(now, id, bandwidth);
        self.advance(now, id);
    }

    /// Closes a peer connection without notifying the client. A notification would close the data
    /// channels of a client that is moving to another node. A leaving client closes its own side
    /// anyway. Only a client without signalling gets a DTLS `close_notify`, unless it is suspended.
    pub(crate) fn close_peer(&mut self, now: Instant, id: PeerId) {
        let Some(mut peer) = self.peers.remove(&id) else {
            return;
        };
        if peer.negotiation.quirks().needs_close_notify && !peer.suspended {
            peer.transport.close(true);
            while let Some((to, bytes)) = peer.transport.poll_transmit() {
                self.transmits.push(to, &bytes);
            }
        }
        self.data += peer.transport.data_counts();
        // A caller that takes no samples must not leak.
        if self.closed_transferred.len() < CLOSED_MAX {
            self.closed_transferred.push((id, peer.transferred));
        }
        peer.clear_addresses(id, &mut self.addresses);
        self.ufrags.retain(|_, owner| *owner != id);
        self.tracks.remove_peer(id);
        self.router.remove_peer(now, id);
        self.release_proxy(id);
    }

    fn handle_offer(&mut self, now: Instant, id: PeerId, number: u32, mut sdp: Parsed) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        let text = sdp.take_text();
        let outcome = match peer.negotiation.read_offer(sdp) {
            Ok(offer) => {
                if offer.restarts_ice {
                    peer.transport.restart_ice(now, &mut self.rng);
                    self.ufrags
                        .insert(peer.transport.local_credentials().ufrag.clone(), id);
                }
                let answered = peer.answer(now, offer, &self.config, &mut self.rng);
                if let Ok(written) = &answered {
                    peer.described.agree(text, written.sdp.clone());
                }
                answered.map_err(|refusal| refusal.to_string())
            }
            Err(refusal) => Err(refusal.to_string()),
        };
        match outcome {
            Ok(written) => {
                self.push_event(Event::Answer {
                    peer: id,
                    id: number,
                    sdp: written.sdp,
                    mid_to_track: written.mid_to_track,
                });
                self.sync(now, id);
                self.checkpoint(now, id);
            }
            Err(reason) => self.refuse_description(id, number, reason),
        }
        self.advance(now, id);
    }

    fn handle_answer(&mut self, now: Instant, id: PeerId, number: u32, mut sdp: Parsed) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        let text = sdp.take_text();
        let outcome = peer.negotiation.handle_answer(now, number, sdp);
        // An ICE restart replaces an offer whose answer may be on its way. The client answers the new one too.
        if number != 0 && matches!(outcome, Err(NegotiationError::NotOutstanding(_))) {
            self.discards.add(Discard::TooOld);
            return;
        }
        let outcome = outcome
            .map_err(|refusal| refusal.to_string())
            .and_then(|()| {
                peer.apply_remote(now)
                    .map_err(|refusal| refusal.to_string())
            });
        if outcome.is_ok() {
            peer.described.answered(text);
        }
        match outcome {
            Ok(()) => {
                self.sync(now, id);
                self.checkpoint(now, id);
            }
            Err(reason) => self.refuse_description(id, number, reason),
        }
        self.advance(now, id);
    }

    fn refuse_description(&mut self, peer: PeerId, id: u32, reason: String) {
        self.push_event(Event::DescriptionRefused { peer, id, reason });
    }

    fn restart_ice(&mut self, now: Instant, id: PeerId) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        peer.transport.restart_ice_timeout(now);
        peer.withheld = None;
        if peer.role == PeerRole::Subscriber {
            // Generate new ICE credentials. The first offer after a takeover needs none, because
            // the client has not seen this node's credentials yet.
            if !peer.is_restored || peer.negotiation.has_offered() {
                peer.transport.restart_ice(now, &mut self.rng);
                self.ufrags
                    .insert(peer.transport.local_credentials().ufrag.clone(), id);
            }
            peer.negotiation.restart(now);
            self.advance(now, id);
        }
    }

    /// Validates and counts a trickled candidate. An empty string means end-of-candidates.
    fn handle_candidate(&mut self, candidate: &str) {
        let value = candidate.strip_prefix("a=").unwrap_or(candidate);
        if value.is_empty() || value.starts_with("candidate:") {
            self.candidates += 1;
        } else {
            self.discards.add(Discard::Malformed);
        }
    }

    fn publish(&mut self, now: Instant, id: PeerId, track: Box<Track>, epoch: Epoch) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        if peer.role == PeerRole::Subscriber || !peer.negotiation.publish(now, track.clone()) {
            tracing::warn!(peer = id.0, track = %track.sid, "the media engine refused a client's track, so its subscribers get no media");
            return;
        }
        if !self.router.publish(now, id, &track, epoch) {
            return;
        }
        self.announce(now, &track, Some(id));
        self.sync(now, id);
        if self
            .peers
            .get(&id)
            .is_some_and(|peer| peer.transport.awaits_channels())
        {
            // Request key frames now, because the connection restored by the takeover is already
            // established.
            self.router.peer_resumed(now, id);
        }
        self.advance(now, id);
    }

    /// Registers a track, and starts SDP negotiation for peers that subscribed before it was
    /// published.
    fn announce(&mut self, now: Instant, track: &Track, publisher: Option<PeerId>) {
        self.tracks.announce(track, publisher);
        let Some(entry) = self.tracks.get(&track.sid) else {
            return;
        };
        let formats = entry.formats;
        let is_stereo = entry.is_stereo;
        let subscribers = entry.subscribers.clone();
        for (id, stream) in subscribers {
            if let Some(peer) = self.peers.get_mut(&id) {
                peer.negotiation
                    .subscribe(now, &track.sid, &stream, track.kind, formats);
                peer.negotiation.set_stereo(&track.sid, is_stereo);
                let section = peer.negotiation.send_section_of(&track.sid);
                self.router.set_section(now, id, &track.sid, section);
                self.advance(now, id);
            }
        }
    }

    fn unpublish(&mut self, now: Instant, track: &TrackSid) {
        let entry = self.tracks.remove(track);
        for (id, _) in entry.iter().flat_map(|entry| &entry.subscribers) {
            self.keep_streams(now, *id);
        }
        self.router.unpublish(now, track);
        let Some(entry) = entry else {
            return;
        };
        if let Some(id) = entry.publisher
            && let Some(peer) = self.peers.get_mut(&id)
        {
            peer.negotiation.unpublish(now, track);
            self.sync(now, id);
            self.advance(now, id);
        }
        for (id, _) in entry.subscribers {
            self.stop_sending(now, id, track);
        }
    }

    pub(crate) fn subscribe(
        &mut self,
        now: Instant,
        id: PeerId,
        track: TrackSid,
        stream: String,
        settings: Settings,
    ) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        if peer.role == PeerRole::Publisher {
            tracing::warn!(peer = id.0, %track, "cannot subscribe on a connection that only publishes; this is a bug in Flotilla, please report it");
            return;
        }
        if peer
            .transport
            .sender()
            .is_some_and(|sender| sender.is_nearly_exhausted())
        {
            // The session then asks for a full reconnect, which gives a new key.
            return self.refuse_description(
                id,
                0,
                "the connection has used up its SSRCs".to_owned(),
            );
        }
        let known = self.tracks.get(&track);
        let is_stereo = known.is_some_and(|entry| entry.is_stereo);
        let known = known.and_then(|entry| Some((entry.kind?, entry.formats)));
        let assumed = || Some((peer.negotiation.restored_kind(&track)?, Formats::default()));
        if let Some((kind, formats)) = known.or_else(assumed)
            && !peer
                .negotiation
                .subscribe(now, &track, &stream, kind, formats)
        {
            tracing::warn!(peer = id.0, %track, "cannot subscribe: track limit reached");
            return;
        }
        peer.negotiation.set_stereo(&track, is_stereo);
        self.router.subscribe(now, id, &track, settings);
        if peer.negotiation.quirks().has_no_signalling {
            self.router
                .set_send(now, id, peer.negotiation.send_sections());
        }
        self.tracks.subscribe(&track, id, stream);
        self.advance(now, id);
    }

    fn unsubscribe(&mut self, now: Instant, id: PeerId, track: &TrackSid) {
        self.keep_streams(now, id);
        self.tracks.unsubscribe(track, id);
        self.router.unsubscribe(now, id, track);
        self.stop_sending(now, id, track);
    }

    /// Lets the next tracks of a WHEP player continue its RTP streams. Call it before a subscription ends.
    fn keep_streams(&mut self, now: Instant, id: PeerId) {
        if self
            .peers
            .get(&id)
            .is_some_and(|peer| peer.negotiation.quirks().has_no_signalling)
        {
            self.router.keep_streams(now, id);
        }
    }

    fn stop_sending(&mut self, now: Instant, id: PeerId, track: &TrackSid) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.negotiation.unsubscribe(now, track);
            self.router.set_section(now, id, track, None);
            self.advance(now, id);
        }
    }

    fn send_data(
        &mut self,
        now: Instant,
        id: PeerId,
        channel: Channel,
        payload: Bytes,
        share: Option<Share>,
        tracking: Option<Tracking>,
    ) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        let bytes = payload.len() as u64;
        match peer
            .transport
            .send_data(now, channel, payload, share, tracking)
        {
            Ok(()) => peer.transferred.sent_data += bytes,
            // Do not count `SendError::Full` here, because the transport already counts those
            // dropped messages.
            Err(SendError::Full) => {}
            Err(SendError::NotOpen | SendError::TooLong) => self.data_refused += 1,
        }
        self.advance(now, id);
    }

    /// Emits `TrackDescribed` for a peer's updated tracks. Returns the tracks whose codec changed.
    pub(super) fn report_tracks(&mut self, id: PeerId) -> Vec<TrackSid> {
        let Some(peer) = self.peers.get_mut(&id) else {
            return Vec::new();
        };
        let mut formats = Vec::new();
        for (track, codecs) in peer.negotiation.take_changed_encodings() {
            if self.tracks.describe(&track, &codecs) {
                formats.push(track.clone());
            }
            self.push_event(Event::TrackDescribed {
                peer: id,
                track,
                codecs,
            });
        }
        formats
    }

    /// Updates the subscribers' payload types after a track's codec is learned or changes.
    pub(super) fn apply_format(&mut self, now: Instant, track: &TrackSid) {
        let Some(entry) = self.tracks.get(track) else {
            return;
        };
        let formats = entry.formats;
        let subscribers: Vec<PeerId> = entry.subscribers.iter().map(|(peer, _)| *peer).collect();
        for id in subscribers {
            if let Some(peer) = self.peers.get_mut(&id)
                && peer.negotiation.set_formats(now, track, formats)
            {
                let section = peer.negotiation.send_section_of(track);
                self.router.set_section(now, id, track, section);
                // Reschedule the peer, because the new codec may require a renegotiation that
                // removes the track.
                let due = peer.negotiation.deadline();
                peer.deadline = peer.deadline.into_iter().chain(due).min();
                self.reschedule(id);
            }
        }
    }
}
