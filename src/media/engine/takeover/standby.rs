//! The home's part of a standby candidate: it tells the client about the standby, adds the path to
//! checkpoints, and stays within its send credit.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use flotilla_model::id::NodeId;
use flotilla_model::media::{CandidateDelivery, CandidateProtocol};

use crate::command::{Standby, Standbys};
use crate::engine::peer::Peer;
use crate::engine::{Engine, EngineConfig};
use crate::event::Event;
use crate::id::PeerId;
use crate::path::PathKind;
use crate::peer::credit::SendCredit;
use crate::peer::credit::ceiling::{Ceiling, CeilingTracker};
use crate::peer::ice::{Candidate, candidate};
use crate::peer::snapshot::{PathSnapshot, SRTP_INDEX_SKIP, SentStream};

/// A stream with less send credit than this gets new SSRCs, in packets.
const CREDIT_MIN: u64 = SRTP_INDEX_SKIP / 4;
/// How long the engine waits for credit before it does so.
const CREDIT_TIMEOUT: Duration = Duration::from_secs(2);
/// How many packets a connection may send until its audio streams are compared with the last checkpoint.
const UNCOMPARED_MAX: u64 = SRTP_INDEX_SKIP / 8;

/// A connection's standbys, and what the last checkpoint told them.
#[derive(Default)]
pub(crate) struct StandbyState {
    moves: u32,
    standbys: Standbys,
    ceiling: CeilingTracker,
    /// The ICE session, without streams.
    path: Option<PathSnapshot>,
    streams: Vec<SentStream>,
    /// The connection's packet count when all streams were last compared with `streams`.
    compared: u64,
    /// When the oldest checkpoint without a grant was made.
    awaits_credit: Option<Instant>,
    /// Whether the streams get SSRCs that no checkpoint names, and thus need no credit.
    is_starved: bool,
}

impl StandbyState {
    /// Returns the standby in the backup region, once checkpoints name it.
    fn named_remote(&self) -> Option<&Standby> {
        self.standbys
            .remote
            .as_ref()
            .filter(|standby| self.ceiling.may_name(standby.id.0))
    }

    /// Returns the standbys' candidates. Hosts may share an address, such as that of a container bridge.
    fn candidates<'a>(
        &'a self,
        config: &'a EngineConfig,
        is_wanted: impl Fn(&SocketAddr) -> bool + Copy,
    ) -> impl Iterator<Item = Candidate> {
        self.standbys
            .local
            .iter()
            .chain(self.named_remote())
            .flat_map(move |standby| {
                let (_, liveness) = standby.id;
                let addresses = standby.addresses.iter().copied().filter(is_wanted);
                addresses
                    .filter(|address| !config.candidates.contains(&Candidate::Udp(*address)))
                    .map(move |address| Candidate::Ranked {
                        address,
                        rank: self.moves.saturating_mul(2) | 1,
                        salt: liveness.boot.0 as u32 ^ liveness.returns,
                    })
            })
    }
}

impl Peer {
    /// Returns the candidates of the next description.
    pub(crate) fn candidates(&self, config: &EngineConfig) -> Vec<Candidate> {
        let protocol = self.transport.protocol();
        let is_tcp = |one: &Candidate| matches!(one, Candidate::Tcp(_));
        let mut all = config.candidates.clone();
        // TURN needs the UDP candidates, so only a fallback to TCP omits them.
        if protocol == CandidateProtocol::Tcp && all.iter().any(is_tcp) {
            all.retain(is_tcp);
        }
        let Some(state) = &self.standby else {
            return all;
        };
        // After an ICE restart, libwebrtc keeps the old pair if that has the higher priority.
        for one in &mut all {
            if let Candidate::Udp(address) = *one {
                *one = Candidate::Ranked {
                    address,
                    rank: state.moves.saturating_mul(2),
                    salt: 0,
                };
            }
        }
        if self.negotiation.quirks().standby_candidate == Some(CandidateDelivery::Description)
            && protocol == CandidateProtocol::Udp
            && !self.transport.is_inherited()
        {
            all.extend(state.candidates(config, |_| true));
        }
        all
    }

    /// Returns the ICE session, if the standby can continue it.
    fn standby_path(&self) -> Option<PathSnapshot> {
        let state = self.standby.as_ref()?;
        let successor = state.standbys.local.as_ref().map(|standby| standby.id);
        let remote_successor = state.named_remote().map(|standby| standby.id);
        successor.or(remote_successor)?;
        let path = self.ice_snapshot()?;
        let is_settled = path.credentials.len() == 1 && !self.transport.is_inherited();
        let is_direct = matches!(path.kind, PathKind::Udp(_));
        (is_settled && is_direct && !state.is_starved).then_some(PathSnapshot {
            successor,
            remote_successor,
            ..path
        })
    }

    /// Returns the ceiling that the next home inherits.
    pub(crate) fn ceiling(&self) -> Option<Ceiling> {
        self.standby.as_ref()?.ceiling.export()
    }

    /// Keeps a restored connection below the ceiling of its previous home.
    pub(super) fn inherit_ceiling(&mut self, ceiling: Option<Ceiling>) {
        if let Some((sender, ceiling)) = self.transport.sender().zip(ceiling) {
            let state = self.standby.get_or_insert_default();
            state.ceiling = CeilingTracker::inherit(ceiling);
            state.ceiling.apply(sender);
        }
    }
}

impl Engine {
    /// Whether the client of a connection that this node may restore has answered or checked this node.
    #[must_use]
    pub fn has_standby_path(&self, id: PeerId) -> bool {
        self.standbys.is_reachable(id)
    }

    /// Probes the client of a connection that this node may restore, because its home's region is silent.
    /// Returns whether the client has shown that it has lost its home too. Repeat the call while the silence lasts.
    pub fn probe_client(&mut self, now: Instant, id: PeerId) -> bool {
        self.standbys.probe(now, id)
    }

    pub(crate) fn set_standby(&mut self, now: Instant, id: PeerId, moves: u32, standbys: Standbys) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        let state = peer.standby.get_or_insert_default();
        state.moves = moves;
        state.standbys = standbys;
        if peer.transport.is_connected() {
            self.checkpoint_soon(now, id);
        }
    }

    /// Whether the standby needs another checkpoint to continue the connection's media.
    pub(super) fn is_standby_behind(&mut self, now: Instant, id: PeerId) -> bool {
        let Some(peer) = self.peers.get_mut(&id) else {
            return false;
        };
        let sent = peer.transport.progress().sent;
        let Some(state) = &mut peer.standby else {
            return false;
        };
        // Audio has no counter but its index, and the connection's total bounds that.
        let video = (sent.wrapping_sub(state.compared) < UNCOMPARED_MAX)
            .then(|| self.router.sent_video_if_settled(now, id))
            .flatten();
        if video.is_none() {
            state.compared = sent;
        }
        let Some(state) = &peer.standby else {
            return false;
        };
        let streams = match video {
            Some(video) => peer.with_indices(video),
            None => {
                let all = peer.sent_streams(now, id, &self.router);
                if all.len() != state.streams.len() {
                    return true;
                }
                all
            }
        };
        let mut known = state.streams.iter();
        peer.standby_path() != state.path
            || streams.iter().any(|stream| {
                let before = known.find(|before| before.ssrc == stream.ssrc);
                before.is_none_or(|before| !stream.is_close_to(before))
            })
    }

    /// Returns the path and the send credit of a checkpoint.
    pub(super) fn checkpoint_path(
        &mut self,
        now: Instant,
        id: PeerId,
    ) -> Option<(Option<PathSnapshot>, SendCredit)> {
        let peer = self
            .peers
            .get_mut(&id)
            .filter(|peer| peer.standby.is_some())?;
        let streams = peer.sent_streams(now, id, &self.router);
        let state = peer.standby.as_mut()?;
        let sender = peer.transport.sender()?;
        let mut ssrcs = streams
            .iter()
            .flat_map(|stream| [stream.ssrc, stream.repair_ssrc]);
        let is_low = ssrcs.any(|ssrc| {
            sender
                .credit(ssrc)
                .is_some_and(|credit| credit < CREDIT_MIN)
        });
        // Only a checkpoint pauses a stream at its limit.
        peer.checkpoint.is_urgent |= is_low;
        if *state.awaits_credit.get_or_insert(now) + CREDIT_TIMEOUT <= now
            && !state.is_starved
            && is_low
            && !peer.negotiation.quirks().needs_stable_ssrcs
        {
            tracing::info!(
                peer = id.0,
                "the standby acknowledges no checkpoint; negotiating new SSRCs"
            );
            state.is_starved = true;
            for stream in &streams {
                peer.negotiation.renew_ssrcs(now, &stream.track);
            }
            peer.deadline = Some(now);
        }
        let mut credit = if state.is_starved {
            SendCredit::default()
        } else {
            SendCredit::reserve(sender, &streams)
        };
        let remote = state.standbys.remote.as_ref().map(|standby| standby.id.0);
        state.ceiling.record(now, remote, &mut credit);
        // A local standby needs one more skip below the ceiling.
        for stream in streams.iter().filter(|stream| {
            state
                .ceiling
                .is_near(now, stream, SRTP_INDEX_SKIP + CREDIT_MIN)
        }) {
            tracing::info!(
                peer = id.0,
                "the standby in the backup region acknowledges no checkpoint; negotiating new SSRCs"
            );
            peer.negotiation.renew_ssrcs(now, &stream.track);
            peer.deadline = Some(now);
        }
        // A blocked stream appears idle, but only another checkpoint can raise its limit.
        peer.checkpoint.is_urgent |= self
            .router
            .block_streams(id, |ssrc| sender.is_blocked(ssrc));
        state.streams.clone_from(&streams);
        let path = peer.standby_path();
        let ceiling = peer.ceiling();
        if std::mem::replace(&mut peer.standby.as_mut()?.path, path.clone()) != path {
            for event in self.trickle_standby(id).unwrap_or_default() {
                self.push_event(event);
            }
        }
        Some((
            path.map(|path| PathSnapshot {
                streams,
                ceiling,
                ..path
            }),
            credit,
        ))
    }

    fn trickle_standby(&self, id: PeerId) -> Option<Vec<Event>> {
        let peer = self.peers.get(&id)?;
        if peer.negotiation.quirks().standby_candidate != Some(CandidateDelivery::Trickle) {
            return None;
        }
        let state = peer.standby.as_ref()?;
        let client = state.path.as_ref()?.client;
        let section = peer.negotiation.transport_section()?;
        let candidates = state.candidates(&self.config, |address| {
            address.is_ipv4() == client.ip().to_canonical().is_ipv4()
        });
        let events = candidates.enumerate().map(|(index, one)| Event::Candidate {
            peer: id,
            section: section.clone(),
            candidate: candidate(index, one),
        });
        Some(events.collect())
    }

    /// Raises a peer's SRTP packet index limits, and resumes the streams that were blocked at their
    /// limit.
    pub(crate) fn grant_credit(&mut self, now: Instant, id: PeerId, credit: &SendCredit) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        if let Some((state, sender)) = peer.standby.as_mut().zip(peer.transport.sender()) {
            credit.grant(sender);
            state.ceiling.apply(sender);
            self.router
                .block_streams(id, |ssrc| sender.is_blocked(ssrc));
            state.awaits_credit = None;
            if std::mem::take(&mut state.is_starved) | state.ceiling.handle_grant(credit) {
                self.checkpoint_soon(now, id);
            }
        }
    }

    /// Takes a remote standby's acknowledgement. The next grant lets the streams use the higher ceiling.
    pub(crate) fn raise_ceiling(
        &mut self,
        now: Instant,
        id: PeerId,
        standby: NodeId,
        credit: &SendCredit,
    ) {
        let state = self
            .peers
            .get_mut(&id)
            .and_then(|peer| peer.standby.as_mut());
        if state.is_some_and(|state| state.ceiling.handle_ack(standby, credit)) {
            self.checkpoint_soon(now, id);
        }
    }
}
