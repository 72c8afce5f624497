//! Tracks outstanding replay requests ([`proto::Wanted`]).
//!
//! While any is outstanding, a moved session buffers the messages that follow a sequence gap. A
//! request completes with [`proto::Answered`], or is cancelled if its node is lost or restarts.

use std::collections::BTreeMap;

use flotilla_model::id::{BootId, NodeId, ParticipantSid, RoomName};

use super::{LocalSession, Rooms};
use crate::inbox::Message;
use crate::mesh::proto;

/// The boot id and request id of the latest outstanding request to each node.
pub(super) type Questions = BTreeMap<NodeId, (BootId, u64)>;

impl LocalSession {
    /// Updates the outstanding requests. Notifies the session when the set becomes empty or
    /// non-empty.
    pub(super) fn change_questions(&mut self, change: impl FnOnce(&mut Questions)) {
        let was_waiting = !self.questions.is_empty();
        change(&mut self.questions);
        let is_waiting = !self.questions.is_empty();
        if is_waiting != was_waiting {
            self.inbox.deliver(Message::RepeatsPending(is_waiting));
        }
    }
}

impl Rooms {
    /// Completes a replay request. A response from a later boot of the node is ignored, since its
    /// caches are empty. That request stays outstanding until the log records the restart.
    pub(super) fn close_question(&mut self, from: NodeId, boot: BootId, answered: proto::Answered) {
        let (room, sid) = (RoomName(answered.room), ParticipantSid(answered.sid));
        let local = self.rooms.get_mut(&room);
        if let Some(session) = local.and_then(|local| local.sessions.get_mut(&sid)) {
            session.change_questions(|open| {
                open.retain(|node, asked| (*node, *asked) != (from, (boot, answered.question)));
            });
        }
    }

    /// Cancels requests to lost or restarted nodes. Send the replacement requests first, so that
    /// the session never stops buffering in between.
    pub(super) fn close_void_questions(&mut self) {
        let can_answer = |node: NodeId, boot: BootId| {
            let record = self.state.node(node);
            record.is_some_and(|record| record.boot == boot && !record.state.is_lost())
        };
        let rooms = self.rooms.values_mut();
        for session in rooms.flat_map(|local| local.sessions.values_mut()) {
            session
                .change_questions(|open| open.retain(|node, (boot, _)| can_answer(*node, *boot)));
        }
    }
}
