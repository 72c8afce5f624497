//! Sends and handles takeover claims. A new home sends a claim to collect a session's state from
//! the other nodes.
//!
//! The previous home ends the session and offers to forward the client's packets. Standbys reply
//! with their checkpoints. The room's homes report the last reliable data message that they
//! received from the client. [`flotilla_control::takeover::claim`] makes the decisions.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use flotilla_control::takeover::claim::{Claimant, Link, Move, Reply, Report, Responder, Response};
use flotilla_control::takeover::{CheckpointInfo, Mode};
use flotilla_media::peer::sctp::{ReceiveLog, SentMessage};
use flotilla_media::peer::snapshot::{ConnectionSnapshot, decode};
use flotilla_model::id::{Epoch, NodeId, ParticipantSid, RoomName};

use flotilla_signal::session::{Claimed, RestoredTracks};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::oneshot;
use tracing::info;

use super::{SessionRef, Takeover};

use crate::mesh::proto::{ClaimReply, ClaimRequest};
use crate::mesh::{Body, Claims, Inbound};
use crate::peers::Transports;
use crate::shard::ShardCommand;

/// Timeout for a claim that the previous home passes to its standby.
const STANDBY_TIMEOUT: Duration = Duration::from_millis(50);

/// Parameters of a takeover claim. This node sends the claim after Raft has made it the
/// participant's home.
pub(crate) struct Claim {
    pub(crate) session: SessionRef,
    /// The participant's home when the resume arrived.
    pub(crate) previous_home: NodeId,
    pub(crate) moved: Move,
    /// Set if this node has restored the connections as the standby.
    pub(crate) restored: Option<RestoredTracks>,
}

impl Reply for ClaimReply {
    fn report(&self) -> Report {
        Report {
            checkpoint: CheckpointInfo {
                epoch: Epoch(self.epoch),
                number: self.number,
                has_keys: !self.publisher.is_empty() || !self.subscriber.is_empty(),
            },
            has_session: !self.session.is_empty(),
            proxied: self.proxy.as_ref().map(|offer| Epoch(offer.epoch)),
            dispatched: self.in_room.then_some(self.last_sequence),
            reached: self.reached.max(self.last_sequence),
        }
    }
}

impl ClaimReply {
    /// Returns all copies of receive logs in the replies to one claim.
    #[must_use]
    pub fn receive_logs(replies: &[Self]) -> Vec<ReceiveLog> {
        let newest = replies.iter().map(|reply| reply.epoch).max();
        let copies = replies.iter().flat_map(|reply| &reply.logs);
        copies
            .filter_map(|copy| {
                let mut log: ReceiveLog = decode(&copy.log).ok()?;
                // A home in another region has sent checkpoints but no log.
                if Some(copy.epoch) < newest {
                    log.mark_outdated();
                }
                Some(log)
            })
            .collect()
    }

    /// Returns what the previous homes have sent to the client since about their last checkpoints.
    /// Older epochs count too: a standby can write a checkpoint, and hand the client on, before it has asked for a SACK.
    fn sent_messages(replies: &[Self]) -> Vec<SentMessage> {
        let copies = replies.iter().flat_map(|reply| &reply.logs);
        let lists = copies.filter_map(|copy| decode::<Vec<SentMessage>>(&copy.sent).ok());
        lists.flatten().collect()
    }
}

impl Takeover {
    /// Collects a session's state from the other nodes. The session must be attached to its shard.
    /// Peer connections are restored as soon as the previous home offers to forward the client's
    /// packets.
    pub(crate) async fn claim_session(self: Arc<Self>, claim: Claim) -> (Claimed, Transports) {
        let started = Instant::now();
        let SessionRef {
            room, sid, epoch, ..
        } = &claim.session;
        let sources = self.sources(&claim);
        let mut claimant = Claimant::new(started, claim.moved, &self.group.state(), sources);
        let mut restored = claim.restored;
        let mut proxied = Vec::new();
        if restored.is_some() {
            claimant.set_restored(Mode::Standby);
        }
        let mut requests: FuturesUnordered<_> = claimant
            .recipients()
            .map(|(node, by)| self.request(&claim.session, node, by - started))
            .collect();
        while let state = self.group.state()
            && let Some(wake) =
                claimant.poll(Instant::now(), &state, || self.local_reply(room, sid))
        {
            // The loss of a recipient shortens its deadline, so that change must also wake this loop.
            let lost = claimant.lost_count(&state);
            let (node, reply) = tokio::select! {
                biased;
                Some(response) = requests.next() => response,
                () = tokio::time::sleep_until(wake.into()) => continue,
                () = self.group.watch_until(|state| claimant.lost_count(state) > lost) => continue,
            };
            let has_offer = reply.as_ref().is_some_and(|reply| reply.proxy.is_some());
            match claimant.handle_reply(node, reply, &self.local_reply(room, sid)) {
                Some(reply) => {
                    let connections = reply
                        .proxy
                        .as_ref()
                        .map(|offer| self.open_offer(sid, offer))
                        .unwrap_or_default();
                    proxied = connections
                        .iter()
                        .flat_map(|(_, one)| one.transport.delivered())
                        .cloned()
                        .collect();
                    restored = claim
                        .session
                        .restore(&self.group.state(), Some(node), connections)
                        .await;
                    if restored.is_some() {
                        claimant.set_restored(Mode::Proxied);
                    }
                }
                None if has_offer => info!(proxy = %node, "ignoring a stale proxy offer"),
                None => {}
            }
        }
        let served = claimant.replies().iter().any(|reply| reply.served);
        let outcome = claimant.finish(self.local_reply(room, sid));
        let mode = outcome.mode;
        let state = self.group.state();
        // Skip restoring the DTLS state if the participant has moved again. This node would
        // otherwise use DTLS record sequence numbers that are reserved for the next home.
        let participant = claim
            .session
            .participant(&state)
            .filter(|one| one.home == self.node);
        let open = |sealed: &[u8]| {
            let mut snapshot: ConnectionSnapshot = self.cipher.open(sid, sealed)?;
            snapshot.transport.select_record_range(
                participant?.presence.moves,
                participant?.client.is_firefox(),
            );
            Some(Box::new(snapshot.transport))
        };
        let newest = outcome.connections;
        let mut transports = Transports {
            logs: Vec::new(),
            sent: Vec::new(),
            publisher: newest.and_then(|newest| open(&newest.publisher)),
            subscriber: newest.and_then(|newest| open(&newest.subscriber)),
            descriptions: newest.and_then(|newest| self.cipher.open(sid, &newest.descriptions)),
        };
        let is_single = participant.is_some_and(|one| one.client.single_peer_connection);
        let receiving = if is_single {
            &transports.publisher
        } else {
            &transports.subscriber
        };
        let claimed = Claimed {
            snapshot: outcome
                .session
                .and_then(|reply| self.cipher.open(sid, &reply.session)),
            last_sequence: outcome.last_sequence,
            acknowledged: outcome.acknowledged,
            delivered: receiving
                .iter()
                .flat_map(|one| one.delivered())
                .cloned()
                .chain(proxied)
                .collect(),
            has_checkpoint: receiving.is_some() && transports.descriptions.is_some(),
            restored,
        };

        transports.logs = ClaimReply::receive_logs(claimant.replies());
        transports.sent = ClaimReply::sent_messages(claimant.replies());
        // The previous home may still forward the client's older messages. The wait for them starts now, while the
        // SDK pauses after its resume.
        if mode == Mode::Proxied {
            self.hub.with_rooms(|rooms, now| {
                rooms.expect_sender(now.instant, room, sid, claimed.acknowledged)
            });
        }
        self.history.adopted(sid, *epoch, mode);
        info!(
            epoch = epoch.0,
            elapsed_us = started.elapsed().as_micros() as u64,
            served,
            keys = transports.publisher.is_some() || transports.subscriber.is_some(),
            mode = mode.name(),
            last_sequence = claimed.last_sequence,
            acknowledged = claimed.acknowledged,
            "claimed a session"
        );
        (claimed, transports)
    }

    /// Returns the nodes that may have the session's state.
    fn sources(&self, claim: &Claim) -> Vec<(NodeId, Link)> {
        let state = self.group.state();
        let mesh = self.hub.mesh();
        let links = mesh.health();
        let SessionRef { room, sid, .. } = &claim.session;
        let nodes = self.hub.takeover_sources(room, sid, claim.previous_home);
        let link_to = |node| match links.get(&node).copied().unwrap_or_default() {
            _ if !state.nodes.contains_key(&node) && mesh.is_unreachable(node) => Link::Down,
            link if link.connected => Link::Connected(link.round_trip),
            link if link.last_response.is_none() => Link::New,
            _ => Link::Down,
        };
        nodes
            .into_iter()
            .map(|node| (node, link_to(node)))
            .collect()
    }

    async fn request(
        &self,
        session: &SessionRef,
        node: NodeId,
        timeout: Duration,
    ) -> (NodeId, Option<ClaimReply>) {
        let request = ClaimRequest {
            room: session.room.key().to_owned(),
            sid: session.sid.0.clone(),
            epoch: session.epoch.0,
            new_home: self.node.0,
            batch: Vec::new(),
        };
        (node, self.hub.mesh().claim(node, request, timeout).await)
    }

    /// Passes another region's claim to the nodes that could continue the streams of `epoch`. No
    /// log orders that move and the loss of this node. Returns whether none of them has done or will do so.
    async fn exclude_standbys(
        &self,
        sid: &ParticipantSid,
        request: &ClaimRequest,
        epoch: u64,
    ) -> bool {
        for standby in self.store.successors(sid) {
            let reply = self
                .hub
                .mesh()
                .claim(standby, request.clone(), STANDBY_TIMEOUT)
                .await;
            if reply.is_none_or(|reply| reply.served || reply.epoch > epoch) {
                return false;
            }
        }
        true
    }

    /// Ends or suspends the local session of a claimed participant. Returns whether there was one.
    async fn release(&self, room: &RoomName, sid: &ParticipantSid, epoch: Epoch) -> bool {
        let (done, mut released) = oneshot::channel();
        let Some(inbox) = self.hub.release(room, sid, epoch, done) else {
            return false;
        };
        let responder = Responder::new(Instant::now(), self.node, epoch);
        let mut is_releasing = true;
        loop {
            let state = self.group.state();
            let participant = state
                .rooms
                .get(room)
                .and_then(|room| room.participants.with_sid(sid));
            match responder.poll(Instant::now(), is_releasing, participant.map(Arc::as_ref)) {
                Response::Wait(until) => {
                    is_releasing = tokio::time::timeout_at(until.into(), &mut released)
                        .await
                        .is_err()
                }
                Response::Reply => return true,
                Response::SuspendAndReply => break,
            }
        }
        info!(participant = %sid, "suspending a claimed session that has not ended in time");
        if let Some(shards) = self.shards.get().and_then(Weak::upgrade) {
            for shard in shards.handles() {
                shard.send(ShardCommand::Suspend(inbox.clone())).await;
            }
        }
        true
    }

    fn local_reply(&self, room: &RoomName, sid: &ParticipantSid) -> ClaimReply {
        self.store
            .complete_reply(sid, self.hub.claim_reply(room, sid))
    }
}

#[tonic::async_trait]
impl Claims for Takeover {
    fn receive(&self, inbound: Inbound) -> Option<Inbound> {
        // The queue would let a claim overtake an acknowledged copy, and would cost each message a wakeup.
        match inbound.body {
            Body::LogCopy(copy) => self.store.put_log(Instant::now(), copy),
            Body::Data(_) | Body::ReplayRequest(_) | Body::ReplayEnd(_) | Body::Backpressure(_) => {
                self.hub.receive(inbound);
            }
            _ => return Some(inbound),
        }
        None
    }

    async fn claim(&self, request: ClaimRequest) -> ClaimReply {
        let room = RoomName::from_key(request.room.clone());
        let sid = ParticipantSid(request.sid.clone());
        let new_home = NodeId(request.new_home);
        let epoch = Epoch(request.epoch);
        // The store records the claim before the release, because the ending session reads its proxy target there.
        // The log may not show the move yet.
        self.store.put_claim(Instant::now(), &sid, new_home, epoch);

        let served = self.release(&room, &sid, epoch).await;
        let mut proxy = self.store.take_offer(Instant::now(), &sid, new_home);
        if let Some(offer) = &proxy
            && !self.group.state().nodes.contains_key(&new_home)
            && !self.exclude_standbys(&sid, &request, offer.epoch).await
        {
            proxy = None;
        }
        ClaimReply {
            // A restore without a checkpoint does not show in the reply's epoch. `served` reports it, so that the
            // previous home withholds its proxy offer.
            served: served || self.store.has_unrecorded_restore(&sid),
            proxy,
            ..self.local_reply(&room, &sid)
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_media::peer::sctp::MessageNumber;
    use flotilla_media::peer::snapshot::encode;

    use super::*;

    #[test]
    fn sent_messages_outlast_a_home_that_only_passed_the_client_on() {
        let sent = vec![SentMessage {
            tag: 7,
            tsn: 10,
            number: MessageNumber {
                origin: "PA_bob".into(),
                sequence: 3,
            },
        }];
        let reply = ClaimReply {
            epoch: 13,
            logs: vec![crate::mesh::proto::LogCopy {
                epoch: 12,
                sent: encode(&sent).into(),
                ..Default::default()
            }],
            ..ClaimReply::default()
        };
        assert_eq!(ClaimReply::sent_messages(&[reply]), sent);
    }

    /// Returns the session snapshot, `last_sequence` and `acknowledged` of a claim with these replies.
    fn outcome(replies: &[ClaimReply]) -> (Vec<u8>, u32, u32) {
        let nodes = (1..=3).map(flotilla_model::fixture::node);
        let mut state = flotilla_model::State::default();
        for node in nodes {
            state.nodes.insert(node.id, node.into());
        }
        let moved = Move {
            epoch: Epoch(7),
            previous: Epoch(6),
            replaced: None,
        };
        let sources = (1..=3).map(|id| (NodeId(id), Link::Connected(None)));
        let mut claimant = Claimant::new(Instant::now(), moved, &state, sources);
        for (id, reply) in (1..).zip(replies) {
            claimant.handle_reply(NodeId(id), Some(reply.clone()), &ClaimReply::default());
        }
        let outcome = claimant.finish(ClaimReply::default());
        (
            outcome
                .session
                .map(|one| one.session.to_vec())
                .unwrap_or_default(),
            outcome.last_sequence,
            outcome.acknowledged,
        )
    }

    #[test]
    fn new_home_picks_the_newest_snapshot_and_lowest_data_message_number_that_nodes_report() {
        let reply = |epoch, session: &'static str, in_room, last_sequence| ClaimReply {
            epoch,
            session: session.into(),
            in_room,
            last_sequence,
            ..ClaimReply::default()
        };
        let replies = [
            reply(3, "old", true, 7),
            reply(5, "new", true, 9),
            reply(6, "", false, 2),
        ];
        let last_sequence = |replies: &[ClaimReply]| outcome(replies).1;
        let acknowledged = |replies: &[ClaimReply]| outcome(replies).2;
        assert_eq!(outcome(&replies).0, b"new");
        assert_eq!(last_sequence(&replies), 7);
        assert_eq!(acknowledged(&replies), 7);
        let standby = |reached| ClaimReply {
            reached,
            ..ClaimReply::default()
        };
        assert_eq!(acknowledged(&[standby(3), standby(8)]), 8);
        assert_eq!(last_sequence(&[standby(8)]), 1, "the standby has message 1");
        assert_eq!(last_sequence(&[]), 0);
        // The first reply comes from a node that has only just started to serve the room. That node
        // has no messages yet.
        let joined = [reply(5, "", true, 0), reply(5, "", true, 92), standby(93)];
        assert_eq!((last_sequence(&joined), acknowledged(&joined)), (1, 92));
        let joined = [reply(5, "", true, 0), standby(93)];
        assert_eq!((last_sequence(&joined), acknowledged(&joined)), (1, 93));
        let alone = [reply(6, "", false, 92), reply(5, "", false, 0)];
        assert_eq!(last_sequence(&alone), 1, "the replay starts at message 2");
        assert_eq!(last_sequence(&alone[1..]), 0, "no message is known");
    }
}
