//! Tracks outstanding requests to replay missed data messages ([`proto::ReplayRequest`]).
//!
//! While a request is outstanding, the client's port buffers the messages that follow a
//! sequence gap. A request completes with [`proto::ReplayEnd`], or is cancelled if the queried node
//! is lost or restarts.

use std::collections::BTreeMap;
use std::time::Instant;

use flotilla_model::id::{BootId, NodeId, ParticipantSid, RoomName};

use crate::Rooms;
use crate::client::Client;
use crate::inbox::Inbox;
use crate::link::{Body, Outgoing, boot_of, proto};

/// The latest unanswered replay request per node, as the node's boot id and the request id.
pub(super) type ReplayRequests = BTreeMap<NodeId, (BootId, u64)>;

impl<I> Client<I> {
    pub(super) fn update_replay_requests(
        &mut self,
        now: Instant,
        change: impl FnOnce(&mut ReplayRequests),
    ) {
        change(&mut self.replay_requests);
        self.port
            .reader
            .set_awaits_replay(now, !self.replay_requests.is_empty());
    }
}

impl<I: Inbox> Rooms<I> {
    /// Whether the session of a participant that has moved away still runs. Its connections may still bring messages.
    pub(super) fn has_moved_session(&self, name: &RoomName) -> bool {
        let Some((local, room)) = self.rooms.get(name).zip(self.state.rooms.get(name)) else {
            return false;
        };
        local.sessions.iter().any(|(sid, session)| {
            let participant = room.participants.get(&session.identity);
            session.joined
                && participant.is_some_and(|one| one.sid == *sid && one.home != self.node)
        })
    }

    /// Sends each end marker to its node, once no session of a moved participant can send further messages.
    pub(super) fn end_replays_after_moved_sessions(
        &mut self,
        now: Instant,
        name: &RoomName,
        ends: Vec<(NodeId, proto::ReplayEnd)>,
    ) {
        // A marker also ends the session's earlier requests, so it must not overtake a postponed one.
        let must_wait = !ends.is_empty() && self.has_moved_session(name);
        if let Some(local) = self.rooms.get_mut(name)
            && (must_wait || !local.postponed_ends.is_empty())
        {
            return local.postponed_ends.extend(ends);
        }
        for (to, end) in ends {
            if to == self.node {
                self.complete_replay_request(now, to, boot_of(&self.state, to), end);
            } else {
                self.outgoing
                    .push(Outgoing::new(&self.state, to, Body::ReplayEnd(end), true));
            }
        }
    }

    /// Marks a replay request to node `from` as complete. If that node has restarted since the
    /// request, it had nothing to replay, so its response is ignored. The request then stays open
    /// until the restart is committed through Raft.
    pub(super) fn complete_replay_request(
        &mut self,
        now: Instant,
        from: NodeId,
        boot: BootId,
        end: proto::ReplayEnd,
    ) {
        let room = RoomName::from_key(end.room);
        let sid = ParticipantSid(end.sid);
        let local = self.rooms.get_mut(&room);
        if let Some(client) = local.and_then(|local| local.clients.get_mut(&sid)) {
            client.update_replay_requests(now, |open| {
                open.retain(|node, request| (*node, *request) != (from, (boot, end.request_id)));
            });
        }
    }

    /// Cancels the replay requests that were sent to nodes now lost or restarted.
    ///
    /// Send the replacement requests before this call. A session with no open request stops
    /// buffering out-of-order messages.
    pub(super) fn cancel_stale_replay_requests(&mut self, now: Instant) {
        let can_answer = |node: NodeId, boot: BootId| {
            let record = self.state.node(node);
            record.is_some_and(|record| record.boot == boot && !record.state.is_lost())
        };
        let rooms = self.rooms.values_mut();
        for client in rooms.flat_map(|local| local.clients.values_mut()) {
            client.update_replay_requests(now, |open| {
                open.retain(|node, (boot, _)| can_answer(*node, *boot))
            });
        }
    }
}
