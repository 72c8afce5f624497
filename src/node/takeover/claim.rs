//! Sends and handles takeover claims. A new home sends a claim to collect a session's state from
//! the other nodes.
//!
//! The previous home ends the session and offers to forward the client's packets. Standbys reply
//! with their checkpoints. The room's homes report the last reliable data message that they
//! received from the client.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use flotilla_control::takeover::{CheckpointInfo, Decision, Mode, Trigger, choose_mode};
use flotilla_media::peer::snapshot::ConnectionSnapshot;
use flotilla_model::id::{Epoch, NodeId, ParticipantSid, RoomName};
use flotilla_raft::FeedError;
use flotilla_signal::session::Claimed;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::oneshot;
use tracing::info;

use super::{SessionRef, Takeover};
use crate::inbox::Inbox;
use crate::mesh::Claims;
use crate::mesh::proto::{ClaimReply, ClaimRequest, ProxyOffer};
use crate::peers::Transports;
use crate::shard::ShardCommand;

/// Timeout for a takeover claim sent to a node of this region. If the previous home does not
/// respond, its lease expires within this time.
const CLAIM_TIMEOUT: Duration = Duration::from_millis(600);
/// Timeout for a takeover claim sent to a node of another region. The node's RTT is added.
const REMOTE_TIMEOUT: Duration = Duration::from_millis(300);
/// Timeout for a takeover claim sent to a node that is declared lost. Such a node may still run and
/// have the newest checkpoint.
const LOST_TIMEOUT: Duration = Duration::from_millis(20);
/// Timeout for a claim that the previous home passes to its standby.
const STANDBY_TIMEOUT: Duration = Duration::from_millis(50);
/// How long a local session may take to end when another node claims it.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(200);

/// Parameters of a takeover claim. This node sends the claim after Raft has made it the
/// participant's home.
pub(crate) struct Claim {
    pub(crate) session: SessionRef,
    /// The participant's home when the resume arrived.
    pub(crate) previous_home: NodeId,
    /// The participant's epoch when the resume arrived.
    pub(crate) previous_epoch: Epoch,
    /// The participant's epoch just before the move, if the session received the `ParticipantMoved`
    /// event.
    pub(crate) replaced: Option<Epoch>,
    /// Whether the session has adopted connections that this node restored as the standby.
    pub(crate) is_restored: bool,
}

impl Claim {
    fn decide<'a>(
        &self,
        proxied: Option<Epoch>,
        replies: impl IntoIterator<Item = &'a ClaimReply>,
    ) -> Decision {
        let trigger = Trigger::Resume {
            previous: self.previous_epoch,
            replaced: self.replaced,
            proxied,
        };
        choose_mode(self.session.epoch, trigger, &checkpoints(replies))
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
        let mut requests: FuturesUnordered<_> = self
            .recipients(&claim)
            .into_iter()
            .map(|(node, timeout)| self.request(&claim.session, node, timeout))
            .collect();
        let mut replies = Vec::new();
        let mut is_proxied = false;
        while let Some(response) = requests.next().await {
            let Some((node, mut reply)) = response else {
                continue;
            };
            let offer = reply.proxy.take();
            replies.push(reply);
            if let Some(offer) = offer
                && !is_proxied
                && !claim.is_restored
            {
                is_proxied = self
                    .accept_proxy_offer(&claim, node, &offer, &replies)
                    .await;
            }
        }
        replies.push(self.local_reply(room, sid));
        let decision = claim.decide(None, &replies);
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
        let newest = decision.checkpoint.map(|index| &replies[index]);
        let transports = Transports {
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
            snapshot: newest_session(&replies).and_then(|sealed| self.cipher.open(sid, sealed)),
            last_sequence: last_sequence(&replies),
            acknowledged: acknowledged(&replies),
            delivered: receiving
                .iter()
                .flat_map(|one| one.delivered())
                .cloned()
                .collect(),
            has_checkpoint: receiving.is_some() && transports.descriptions.is_some(),
            restored: (claim.is_restored || is_proxied).then(Default::default),
        };
        let mode = if claim.is_restored {
            Mode::Standby
        } else if is_proxied {
            Mode::Proxied
        } else {
            decision.mode
        };
        self.history.adopted(sid, *epoch, mode);
        info!(
            epoch = epoch.0,
            elapsed_us = started.elapsed().as_micros() as u64,
            served = replies.iter().any(|reply| reply.served),
            keys = transports.publisher.is_some() || transports.subscriber.is_some(),
            mode = mode.name(),
            last_sequence = claimed.last_sequence,
            acknowledged = claimed.acknowledged,
            "claimed a session"
        );
        (claimed, transports)
    }

    /// Returns the nodes to send a takeover claim to, each with its RPC timeout.
    fn recipients(&self, claim: &Claim) -> Vec<(NodeId, Duration)> {
        let state = self.group.state();
        let mesh = self.hub.mesh();
        let links = mesh.health();
        let SessionRef { room, sid, .. } = &claim.session;
        let nodes = self.hub.takeover_sources(room, sid, claim.previous_home);
        let recipients = nodes.into_iter().filter_map(|node| {
            let link = links.get(&node).copied().unwrap_or_default();
            if state.nodes.contains_key(&node) {
                return link.connected.then_some((node, CLAIM_TIMEOUT));
            }
            let region = &state.node(node)?.region;
            let delay = match link.last_response {
                _ if link.connected => link
                    .round_trip
                    .unwrap_or_else(|| state.regions.round_trip(region)),
                // The link is new, so the handshakes of TCP and TLS come first.
                None if !state.regions.is_silent(region) => 3 * state.regions.round_trip(region),
                _ => return None,
            };
            (!mesh.is_unreachable(node))
                .then_some((node, (REMOTE_TIMEOUT + delay).min(CLAIM_TIMEOUT)))
        });
        recipients.collect()
    }

    async fn request(
        &self,
        session: &SessionRef,
        node: NodeId,
        timeout: Duration,
    ) -> Option<(NodeId, ClaimReply)> {
        let request = ClaimRequest {
            room: session.room.0.clone(),
            sid: session.sid.0.clone(),
            epoch: session.epoch.0,
            new_home: self.node.0,
            batch: Vec::new(),
        };
        tokio::select! {
            biased;
            reply = self.hub.mesh().claim(node, request, timeout) => Some((node, reply?)),
            () = self.wait_until_lost(node) => None,
        }
    }

    /// Waits until the replicated state marks `node` as lost, and then sleeps for [`LOST_TIMEOUT`].
    /// The node's lease has expired by then.
    async fn wait_until_lost(&self, node: NodeId) {
        let mut feed = self.group.feed();
        let mut state = Arc::clone(feed.start());
        while state.node(node).is_some_and(|node| !node.state.is_lost()) {
            state = match feed.next().await {
                Ok(change) => Arc::clone(&change.state),
                Err(FeedError::Lagged(_)) => feed.restart(),
                Err(FeedError::Stopped) => std::future::pending().await,
            };
        }
        tokio::time::sleep(LOST_TIMEOUT).await;
    }

    /// Accepts an offer from the previous home, `proxy`, to forward the client's packets, and
    /// restores the peer connections here. Returns false if the offer is stale or cannot be
    /// decoded.
    async fn accept_proxy_offer(
        &self,
        claim: &Claim,
        proxy: NodeId,
        offer: &ProxyOffer,
        replies: &[ClaimReply],
    ) -> bool {
        let session = &claim.session;
        let local = self.local_reply(&session.room, &session.sid);
        let decision = claim.decide(Some(Epoch(offer.epoch)), replies.iter().chain([&local]));
        if decision.mode != Mode::Proxied {
            info!(%proxy, epoch = offer.epoch, "ignoring a stale proxy offer: the participant had another home since");
            return false;
        }
        let snapshots = self.open_offer(&session.sid, offer);
        if snapshots.is_empty() {
            return false;
        }
        let state = self.group.state();
        if let Some(participant) = session.participant(&state)
            && participant.home == self.node
        {
            let media = session.restore(participant, Some(proxy), snapshots).await;
            self.start_enforcing(session.clone(), media);
        }
        true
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

    /// Stops the media of a claimed session whose task is late. The lease does not, because this node still holds it.
    async fn suspend_late_session(
        &self,
        room: &RoomName,
        sid: &ParticipantSid,
        claimed: Epoch,
        inbox: &Inbox,
    ) {
        let is_outdated = self.group.state().rooms.get(room).is_some_and(|room| {
            let mut served = room.participants.at(self.node);
            served.any(|one| one.sid == *sid && one.epoch >= claimed)
        });
        // The session will ignore a claim that is not newer than itself.
        if is_outdated {
            return;
        }
        info!(participant = %sid, "suspending a claimed session that has not ended in time");
        if let Some(shards) = self.shards.get().and_then(Weak::upgrade) {
            for shard in shards.handles() {
                shard.send(ShardCommand::Suspend(inbox.clone())).await;
            }
        }
    }

    fn local_reply(&self, room: &RoomName, sid: &ParticipantSid) -> ClaimReply {
        self.store
            .complete_reply(sid, self.hub.claim_reply(room, sid))
    }
}

#[tonic::async_trait]
impl Claims for Takeover {
    async fn claim(&self, request: ClaimRequest) -> ClaimReply {
        let room = RoomName(request.room.clone());
        let sid = ParticipantSid(request.sid.clone());
        let new_home = NodeId(request.new_home);
        let epoch = Epoch(request.epoch);
        self.store.put_claim(Instant::now(), &sid, new_home, epoch);
        let restored = self
            .store
            .restored(&sid)
            .filter(|restored| restored.session.epoch < epoch);
        if let Some(restored) = &restored {
            self.close_restored(restored, Some(new_home)).await;
        }
        let (done, released) = oneshot::channel();
        let session = self.hub.release(&room, &sid, epoch, done);
        if let Some(inbox) = &session
            && tokio::time::timeout(RELEASE_TIMEOUT, released)
                .await
                .is_err()
        {
            self.suspend_late_session(&room, &sid, epoch, inbox).await;
        }
        let mut proxy = self.store.take_offer(Instant::now(), &sid, new_home);
        if let Some(offer) = &proxy
            && !self.group.state().nodes.contains_key(&new_home)
            && !self.exclude_standbys(&sid, &request, offer.epoch).await
        {
            proxy = None;
        }
        ClaimReply {
            served: session.is_some() || restored.is_some(),
            proxy,
            ..self.local_reply(&room, &sid)
        }
    }
}

/// Returns the metadata of the checkpoint in each claim reply, as input for [`choose_mode`].
pub fn checkpoints<'a>(replies: impl IntoIterator<Item = &'a ClaimReply>) -> Vec<CheckpointInfo> {
    let infos = replies.into_iter().map(|reply| CheckpointInfo {
        epoch: Epoch(reply.epoch),
        number: reply.number,
        has_keys: !reply.publisher.is_empty() || !reply.subscriber.is_empty(),
    });
    infos.collect()
}

/// Returns the newest encrypted session snapshot among the replies. Former homes and standbys may
/// have older snapshots.
#[must_use]
pub fn newest_session(replies: &[ClaimReply]) -> Option<&[u8]> {
    let candidates = replies.iter().filter(|reply| !reply.session.is_empty());
    let newest = candidates.max_by_key(|reply| (reply.epoch, reply.number))?;
    Some(&newest.session)
}

/// Returns the sequence number of the client's last reliable data message that reached every node
/// serving the room.
///
/// The result is at least 1 if any node received a message, because the JavaScript SDK treats 0 as
/// absent.
#[must_use]
pub fn last_sequence(replies: &[ClaimReply]) -> u32 {
    let has_sent = replies
        .iter()
        .any(|reply| reply.last_sequence > 0 || reply.reached > 0);
    let lowest = room_sequences(replies).min().unwrap_or_default();
    lowest.max(has_sent.into())
}

/// Returns the sequence number of the last data message that the previous home may have
/// acknowledged to the client.
///
/// A home acknowledges a message only after all nodes serving the room have it. The result is
/// therefore the lowest nonzero number that those nodes report. Zero means that a node started
/// serving the room later. If the home served the room alone, the standby's number is used.
#[must_use]
pub fn acknowledged(replies: &[ClaimReply]) -> u32 {
    let reached = || replies.iter().map(|reply| reply.reached).max();
    let lowest = room_sequences(replies).filter(|number| *number > 0).min();
    lowest.or_else(reached).unwrap_or_default()
}

fn room_sequences(replies: &[ClaimReply]) -> impl Iterator<Item = u32> {
    let in_room = replies.iter().filter(|reply| reply.in_room);
    in_room.map(|reply| reply.last_sequence)
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert_eq!(newest_session(&replies), Some(&b"new"[..]));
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
