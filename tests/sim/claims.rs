//! Drives the production `Claimant` and `Responder`, as `flotilla_node::takeover::claim` does.

use std::sync::Arc;

use flotilla_control::takeover::Mode;
use flotilla_control::takeover::claim::{Claimant, Link, Move, Responder, Response};
use flotilla_model::id::{Epoch, NodeId, ParticipantSid, RoomName};
use flotilla_node::mesh::proto;
use flotilla_signal::session::Claimed;
use tokio::sync::oneshot;

use crate::bug::Bug;
use crate::message::Message;
use crate::net::Endpoint;
use crate::observer::Fact;
use crate::world::World;

/// Another node's call of the `Claim` RPC, which has no reply yet.
#[derive(Debug)]
pub struct ClaimCall {
    number: u64,
    request: proto::ClaimRequest,
    responder: Responder,
    /// The key of the claimed session, if this node has one.
    session: Option<u64>,
    released: oneshot::Receiver<()>,
}

impl World {
    /// Starts the claim of the session `key`.
    pub fn claim(&mut self, id: u64, key: u64, epoch: Epoch, replaced: Option<Epoch>) {
        let now = self.instant();
        let state = Arc::clone(self.node(id).replica.state());
        let process = self.process(id);
        let number = process.boot.0 << 32 | process.number();
        let task = &process.sessions[&key];
        let (former, previous) = task.former;
        let sources = process
            .rooms
            .takeover_sources(now, &task.room, &task.sid, former);
        let sources = sources
            .into_iter()
            .map(|node| match process.links.get(&node.0) {
                Some(link) if link.connected => (node, Link::Connected(None)),
                _ => (node, Link::Down),
            });
        let claimant = Claimant::new(
            now,
            Move {
                epoch,
                previous,
                replaced,
            },
            &state,
            sources,
        );
        let request = proto::ClaimRequest {
            batch: Vec::new(),
            room: task.room.key().to_owned(),
            sid: task.sid.0.clone(),
            epoch: epoch.0,
            new_home: id,
        };
        let recipients: Vec<_> = claimant.recipients().collect();
        process.claiming.insert(number, (key, claimant));
        if self.bug == Some(Bug::PreviousHomeKeepsServing) {
            return;
        }
        for (other, _) in recipients {
            let message = Message::Claim {
                id: number,
                request: request.clone(),
            };
            self.stream(Endpoint::Node(id), Endpoint::Node(other.0), 2, message);
        }
    }

    /// Handles another node's claim.
    pub fn claimed_by(&mut self, id: u64, from: u64, number: u64, request: proto::ClaimRequest) {
        let now = self.instant();
        let sid = request.sid.as_str().into();
        let epoch = Epoch(request.epoch);
        let (done, released) = oneshot::channel();
        let process = self.process(id);
        process
            .checkpoints
            .put_claim(now, &sid, NodeId(from), epoch);
        if let Some(inbox) = process
            .rooms
            .inbox_of(&RoomName::from_key(&request.room), &sid)
        {
            inbox.deliver(flotilla_node::inbox::Message::Release(epoch, done));
        }
        let session = process
            .sessions
            .iter()
            .find(|(_, task)| task.sid == sid)
            .map(|(key, _)| *key);
        let responder = Responder::new(now, NodeId(id), epoch);
        process.incoming_claims.push(ClaimCall {
            number,
            request,
            responder,
            session,
            released,
        });
        self.sessions_soon(id);
        self.answer_claims(id);
    }

    /// Replies to the claims that no longer wait for their sessions.
    pub fn answer_claims(&mut self, id: u64) {
        let now = self.instant();
        let suspends = self.bug != Some(Bug::LateSessionKeepsSending);
        for mut call in std::mem::take(&mut self.process(id).incoming_claims) {
            let room = RoomName::from_key(&call.request.room);
            let sid = call.request.sid.as_str().into();
            let to = call.request.new_home;
            let is_releasing = call.released.try_recv() == Err(oneshot::error::TryRecvError::Empty);
            let rooms = &self.nodes[&id].replica.state().rooms;
            let participant = rooms
                .get::<RoomName>(&room)
                .and_then(|room| room.participants.with_sid(&sid));
            match call
                .responder
                .poll(now, is_releasing, participant.map(Arc::as_ref))
            {
                Response::Wait(_) => {
                    self.process(id).incoming_claims.push(call);
                    continue;
                }
                Response::SuspendAndReply => {
                    self.observer.coverage.late_sessions += 1;
                    if let Some(key) = call.session
                        && let Some(peer) = self.process(id).engine.peers.get_mut(&key)
                    {
                        peer.suspended |= suspends;
                    }
                }
                Response::Reply => {}
            }
            let reply = Box::new(proto::ClaimReply {
                served: call.session.is_some(),
                proxy: self
                    .process(id)
                    .checkpoints
                    .take_offer(now, &sid, NodeId(to)),
                ..self.local_reply(id, &room, &sid)
            });
            self.stream(
                Endpoint::Node(id),
                Endpoint::Node(to),
                3,
                Message::ClaimReply {
                    id: call.number,
                    reply,
                },
            );
        }
    }

    /// Offers the connection of an ending session to the participant's new home, if there is one.
    pub fn offer_proxy(&mut self, id: u64, key: u64) -> Option<()> {
        let now = self.instant();
        let state = Arc::clone(self.node(id).replica.state());
        let process = self.process(id);
        process
            .engine
            .peers
            .get(&key)
            .filter(|peer| peer.connected)?;
        let task = process.sessions.get(&key)?;
        let in_log = || {
            Some(
                state
                    .rooms
                    .get(&task.room)?
                    .participants
                    .with_sid(&task.sid)?
                    .home,
            )
            .filter(|home| home.0 != id)
        };
        let new_home = process
            .checkpoints
            .proxy_target(now, &task.sid)
            .or_else(in_log)?;
        let offer = proto::ProxyOffer {
            epoch: task.session.last_epoch()?.0,
            ..Default::default()
        };
        process
            .checkpoints
            .put_offer(now, &task.sid, new_home, offer);
        Some(())
    }

    fn local_reply(&mut self, id: u64, room: &RoomName, sid: &ParticipantSid) -> proto::ClaimReply {
        let now = self.instant();
        let process = self.process(id);
        process
            .checkpoints
            .complete_reply(sid, process.rooms.claim_reply(now, room, sid))
    }

    /// Returns the participant of a pending claim, and this node's own reply.
    fn claimed_here(
        &mut self,
        id: u64,
        number: u64,
    ) -> Option<(ParticipantSid, proto::ClaimReply)> {
        let process = self.process(id);
        let task = process.sessions.get(&process.claiming.get(&number)?.0)?;
        let room = task.room.clone();
        let sid = task.sid.clone();
        Some((sid.clone(), self.local_reply(id, &room, &sid)))
    }

    /// Handles a node's reply to the claim `number`.
    pub fn claim_replied(&mut self, id: u64, from: u64, number: u64, reply: proto::ClaimReply) {
        if let Some((sid, local)) = self.claimed_here(id, number)
            && let Some((_, claimant)) = self.process(id).claiming.get_mut(&number)
            && let Some(accepted) = claimant.handle_reply(NodeId(from), Some(reply), &local)
            && let Some(epoch) = accepted.proxy.as_ref().map(|offer| Epoch(offer.epoch))
        {
            claimant.set_restored(Mode::Proxied);
            self.fact(&Fact::Proxied { sid: &sid, epoch });
        }
        self.claims_tick(id);
    }

    /// Runs the timers of all claims, and passes the complete ones to their sessions.
    pub fn claims_tick(&mut self, id: u64) {
        self.answer_claims(id);
        let now = self.instant();
        let state = Arc::clone(self.node(id).replica.state());
        for number in Vec::from_iter(self.process(id).claiming.keys().copied()) {
            let local = self.claimed_here(id, number).map(|(_, local)| local);
            if let Some((_, claimant)) = self.process(id).claiming.get_mut(&number)
                && claimant
                    .poll(now, &state, || local.unwrap_or_default())
                    .is_none()
            {
                self.end_claim(id, number);
            }
        }
    }

    fn end_claim(&mut self, id: u64, number: u64) -> Option<()> {
        let here = self.claimed_here(id, number);
        let (key, mut claimant) = self.process(id).claiming.remove(&number)?;
        let outcome = claimant.finish(here?.1);
        self.observer.coverage.ice_restarts += u64::from(outcome.mode == Mode::IceRestart);
        self.observer.coverage.proxied += u64::from(outcome.mode == Mode::Proxied);
        let mut claimed = Claimed {
            snapshot: outcome
                .session
                .and_then(|reply| minicbor::decode(&reply.session).ok()),
            last_sequence: outcome.last_sequence,
            acknowledged: outcome.acknowledged,
            delivered: Vec::new(),
            has_checkpoint: outcome.mode != Mode::Handshake,
            restored: (outcome.mode == Mode::Proxied).then(Default::default),
        };
        if self.bug == Some(Bug::SequenceFromOneNode) {
            claimed.last_sequence = claimant
                .replies()
                .iter()
                .map(|reply| reply.last_sequence)
                .max()?;
        }
        let task = self.process(id).sessions.get_mut(&key)?;
        task.sacks.claimed = proto::ClaimReply::receive_logs(claimant.replies());
        let client = task.client;
        self.clients[client].has_checkpoint = claimed.has_checkpoint;
        self.process(id).sessions.get_mut(&key)?.claimed = Some(claimed);
        self.sessions_soon(id);
        Some(())
    }
}
