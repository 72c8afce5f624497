//! Selects the nodes and sessions that receive a data message.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_media::backlog::Share;
use flotilla_model::State;
use flotilla_model::id::{Identity, NodeId, Revision, RoomName};
use flotilla_model::media::Channel;
use flotilla_model::participant::{FORWARDED_HOME, Participant};
use flotilla_model::room::Room;
use flotilla_signal::api::rpc::caller_of;
use flotilla_signal::data::DataOut;

use super::{DropCounts, LocalRoom, LocalSession};
use crate::inbox::{Inbox, Message};
use crate::mesh::proto::Reach;

/// Returns the other nodes with a logged recipient of a data message. An RPC response goes to the
/// node that made the call.
pub(super) fn homes_of_recipients(
    state: &State,
    name: &RoomName,
    here: NodeId,
    message: &DataOut,
    reach: Reach,
) -> BTreeSet<NodeId> {
    let mut nodes = BTreeSet::new();
    if let Some(room) = state.rooms.get(name) {
        let is_for = message.recipients(Some(room));
        let all = &room.participants;
        let gets = |one: &&Arc<Participant>| is_for(&one.identity) && reaches(reach, one);
        if message.destinations.is_empty() && reach != Reach::Stage {
            let homes = room.homes.keys().filter(|home| **home != here);
            nodes.extend(homes.filter(|home| all.at(**home).any(|one| gets(&one))));
        } else {
            let named = message.destinations.iter().filter_map(|one| all.get(one));
            let stage = all.stage().take_while(|_| message.destinations.is_empty());
            nodes.extend(named.chain(stage).filter(gets).map(|one| one.home));
        }
    }
    let caller = caller_of(
        message.content,
        message.destinations.first().map(Identity::as_str),
    );
    nodes.extend(
        caller
            .map(|(node, _)| node)
            .filter(|node| state.node(*node).is_some()),
    );
    nodes.retain(|node| *node != here && *node != FORWARDED_HOME);
    nodes
}

fn reaches(reach: Reach, participant: &Participant) -> bool {
    reach != Reach::Stage || participant.is_on_stage()
}

/// Delivers a data message to its logged local recipients and returns the drop counts.
///
/// `sent_at` is the state revision at which the message was sent. A participant that moved here
/// later may lack earlier messages. Its session then discards this message, and the sending node
/// replays them all in order.
pub(super) fn deliver(
    (local, room): (&LocalRoom, Option<&Arc<Room>>),
    (message, reach): (&Arc<DataOut>, Reach),
    sent_at: Revision,
    share: Option<&Share>,
) -> DropCounts {
    let mut missed = DropCounts::default();
    let is_for = message.recipients(room.map(Arc::as_ref));
    // A session needs the sender's record, but may not have seen its join yet.
    let refresh = room.filter(|room| {
        let sender = room.participants.with_sid(&message.from);
        sender.is_some_and(|sender| local.roster.withholds(sender))
    });
    let deliver_to = |session: &LocalSession| {
        let data = if !session.joined || !is_for(&session.identity) {
            return;
        } else if message.sequence == 0 || session.since <= sent_at {
            Message::Data(message.clone(), share.cloned())
        } else if session.adopted.is_some() {
            Message::EarlyData(message.clone())
        } else {
            return;
        };
        if let Some(room) = refresh {
            session
                .inbox
                .pass(Message::Refresh(Arc::clone(room), local.viewer_count()));
        }
        missed.pass(&session.inbox, message.channel, data);
    };
    let session_of = |one: &Arc<Participant>| local.sessions.get(&one.sid);
    match room.map(|room| &room.participants) {
        Some(all) if reach == Reach::Stage => {
            all.stage().filter_map(session_of).for_each(deliver_to)
        }
        Some(all) if !message.destinations.is_empty() => {
            let named: BTreeSet<_> = message.destinations.iter().collect();
            let named = named.into_iter().filter_map(|one| all.get(one));
            named.filter_map(session_of).for_each(deliver_to);
        }
        _ => local.sessions.values().for_each(deliver_to),
    }
    missed
}

impl DropCounts {
    /// Queues a data message for a session, and counts it if the inbox is too full.
    pub(super) fn pass(&mut self, inbox: &Inbox, channel: Channel, data: Message) {
        if channel == Channel::Reliable {
            self.reliable += u64::from(!inbox.pass(data));
        } else {
            self.lossy += u64::from(!inbox.offer(data));
        }
    }
}

impl std::ops::AddAssign for DropCounts {
    fn add_assign(&mut self, other: Self) {
        self.reliable += other.reliable;
        self.lossy += other.lossy;
    }
}
