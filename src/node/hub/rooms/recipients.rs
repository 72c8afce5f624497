//! Selects the nodes and sessions that receive a data message or speaker levels.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_media::backlog::Share;
use flotilla_model::State;
use flotilla_model::id::{Identity, NodeId, Revision, RoomName, TrackSid};
use flotilla_model::media::Channel;
use flotilla_model::participant::Participant;
use flotilla_model::room::Room;
use flotilla_signal::api::rpc::caller_of;
use flotilla_signal::data::DataOut;

use super::{DropCounts, LocalRoom};
use crate::inbox::Message;

/// Returns the other nodes that need a data message. These are the homes of its recipients. An RPC
/// response goes to the node that made the call.
pub(super) fn nodes_of_audience(
    state: &State,
    name: &RoomName,
    here: NodeId,
    message: &DataOut,
) -> BTreeSet<NodeId> {
    let is_for = message.audience(state.rooms.get(name).map(Arc::as_ref));
    let mut nodes = nodes_for(state, name, here, |participant| {
        is_for(&participant.identity)
    });
    let caller = caller_of(
        message.content,
        message.destinations.first().map(Identity::as_str),
    );
    nodes.extend(
        caller
            .map(|(node, _)| node)
            .filter(|node| *node != here && state.node(*node).is_some()),
    );
    nodes
}

/// Returns the other nodes that serve at least one participant of the room for which `wants` is
/// true.
pub(super) fn nodes_for(
    state: &State,
    name: &RoomName,
    here: NodeId,
    wants: impl Fn(&Participant) -> bool,
) -> BTreeSet<NodeId> {
    state.rooms.get(name).map_or_else(BTreeSet::new, |room| {
        room.participants
            .values()
            .filter(|participant| {
                participant.home != here && !participant.is_forwarded() && wants(participant)
            })
            .map(|participant| participant.home)
            .collect()
    })
}

/// Delivers a data message to its local recipients and returns the drop counts.
///
/// `sent_at` is the state revision at which the message was sent. A participant that moved here
/// later may lack earlier messages. Its session then discards this message, and the sending node
/// replays them all in order.
pub(super) fn deliver(
    (local, room): (&LocalRoom, Option<&Room>),
    message: &Arc<DataOut>,
    sent_at: Revision,
    share: Option<&Share>,
) -> DropCounts {
    let (mut missed, is_for) = (DropCounts::default(), message.audience(room));
    for session in local.sessions.values() {
        if !session.joined || !is_for(&session.identity) {
            continue;
        }
        let data = if message.sequence == 0 || session.since <= sent_at {
            Message::Data(message.clone(), share.cloned())
        } else if session.adopted.is_some() {
            Message::EarlyData(message.clone())
        } else {
            continue;
        };
        if message.channel == Channel::Reliable {
            missed.reliable += u64::from(!session.inbox.pass(data));
        } else {
            missed.lossy += u64::from(!session.inbox.offer(data));
        }
    }
    missed
}

impl std::ops::AddAssign for DropCounts {
    fn add_assign(&mut self, other: Self) {
        self.reliable += other.reliable;
        self.lossy += other.lossy;
    }
}

pub(super) fn deliver_levels(local: &LocalRoom, levels: Arc<[(TrackSid, f32)]>) {
    for session in local.sessions.values().filter(|session| session.joined) {
        session.inbox.offer(Message::Speakers(levels.clone()));
    }
}
