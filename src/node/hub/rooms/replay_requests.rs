//! Tracks outstanding requests to replay missed data messages ([`proto::ReplayRequest`]).
//!
//! While a request is outstanding, the taken-over session buffers the messages that follow a
//! sequence gap. A request completes with [`proto::ReplayEnd`], or is cancelled if the queried node
//! is lost or restarts.

use std::collections::BTreeMap;

use flotilla_model::id::{BootId, NodeId, ParticipantSid, RoomName};

use super::replay::boot_of;
use super::{LocalSession, Outgoing, Rooms};
use crate::inbox::Message;
use crate::mesh::{Body, proto};

/// The latest unanswered replay request per node, as the node's boot id and the request id.
pub(super) type ReplayRequests = BTreeMap<NodeId, (BootId, u64)>;

impl LocalSession {
    /// Updates the session's outstanding replay requests. Notifies the session when the first
    /// request is added or the last one is removed.
    pub(super) fn update_replay_requests(&mut self, change: impl FnOnce(&mut ReplayRequests)) {
        let was_waiting = !self.replay_requests.is_empty();
        change(&mut self.replay_requests);
        let is_waiting = !self.replay_requests.is_empty();
        if is_waiting != was_waiting {
            self.inbox.deliver(Message::ReplaysPending(is_waiting));
        }
    }
}

impl Rooms {
    /// Whether the session of a participant that has moved away still runs. Its inbox may hold acknowledged messages.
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
                self.complete_replay_request(to, boot_of(&self.state, to), end);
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
        from: NodeId,
        boot: BootId,
        end: proto::ReplayEnd,
    ) {
        let room = RoomName(end.room);
        let sid = ParticipantSid(end.sid);
        let local = self.rooms.get_mut(&room);
        if let Some(session) = local.and_then(|local| local.sessions.get_mut(&sid)) {
            session.update_replay_requests(|open| {
                open.retain(|node, request| (*node, *request) != (from, (boot, end.request_id)));
            });
        }
    }

    /// Cancels the replay requests that were sent to nodes now lost or restarted.
    ///
    /// Send the replacement requests before this call. A session with no open request stops
    /// buffering out-of-order messages.
    pub(super) fn cancel_stale_replay_requests(&mut self) {
        let can_answer = |node: NodeId, boot: BootId| {
            let record = self.state.node(node);
            record.is_some_and(|record| record.boot == boot && !record.state.is_lost())
        };
        let rooms = self.rooms.values_mut();
        for session in rooms.flat_map(|local| local.sessions.values_mut()) {
            session.update_replay_requests(|open| {
                open.retain(|node, (boot, _)| can_answer(*node, *boot))
            });
        }
    }
}
