//! Questions ([`proto::Wanted`]) that other nodes have not answered yet.
//!
//! A session that has moved here holds back messages behind a gap while it has open questions.
//! Each answer ends with [`proto::Answered`]. A node that is lost or has restarted owes no answer.

use std::collections::BTreeMap;

use flotilla_model::id::{BootId, NodeId, ParticipantSid, RoomName};

use super::{LocalSession, Rooms};
use crate::inbox::Message;
use crate::mesh::proto;

/// For each node, the start that was asked and the number of the newest question.
pub(super) type Questions = BTreeMap<NodeId, (BootId, u64)>;

impl LocalSession {
    /// Changes the open questions. The session hears when the first one opens and when the last one closes.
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
    /// A node has sent all that it keeps for a participant here. A question can also reach a later start
    /// of that node, which keeps nothing. It then stays open until the log knows that start.
    pub(super) fn close_question(&mut self, from: NodeId, boot: BootId, answered: proto::Answered) {
        let (room, sid) = (RoomName(answered.room), ParticipantSid(answered.sid));
        let local = self.rooms.get_mut(&room);
        if let Some(session) = local.and_then(|local| local.sessions.get_mut(&sid)) {
            session.change_questions(|open| {
                open.retain(|node, asked| (*node, *asked) != (from, (boot, answered.question)));
            });
        }
    }

    /// Closes the questions to nodes that cannot answer any more. The other nodes must have been
    /// asked in their place before, so that a session waits without a break.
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
