//! Tracks outstanding requests to replay missed data messages ([`proto::ReplayRequest`]).
//!
//! While a request is outstanding, the taken-over session buffers the messages that follow a
//! sequence gap. A request completes with [`proto::ReplayEnd`], or is cancelled if the queried node
//! is lost or restarts.

use std::collections::BTreeMap;

use flotilla_model::id::{BootId, NodeId, ParticipantSid, RoomName};

use super::{LocalSession, Rooms};
use crate::inbox::Message;
use crate::mesh::proto;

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
