//! Decides which nodes need a committed change at once. The others may learn of it later, together
//! with further changes.

use std::collections::BTreeSet;

use crate::State;
use crate::agent::AgentCommand;
use crate::cluster::NodeState;
use crate::command::{Command, LoggedCommand};
use crate::event::{Event, RoomEvent};
use crate::id::NodeId;
use crate::map::{Map, changes};
use crate::participant::FORWARDED_HOME;
use crate::room::Room;
use crate::routing::weight;

/// The nodes that need some changes at once.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Interest {
    /// Whether every node of the region needs them.
    pub is_global: bool,
    /// The nodes whose rooms, relays, checkpoints or workers are affected. Some may be in other regions.
    pub nodes: BTreeSet<NodeId>,
}

impl Interest {
    /// Returns the interest in the changes from `before` to `state`, which caused `events`. The cost depends
    /// only on the size of the changes.
    pub fn of<'a>(before: &State, state: &State, events: impl Iterator<Item = &'a Event>) -> Self {
        let mut interest = Self::default();
        if has_shared_change(before, state) {
            interest.is_global = true;
            return interest;
        }
        for (_, old, new) in changes(&before.rooms, &state.rooms) {
            old.into_iter()
                .chain(new)
                .for_each(|room| interest.add_room(state, room));
        }
        for id in state.agents.affected_since(&before.agents) {
            let worker = [state, before]
                .into_iter()
                .find_map(|state| state.agents.workers.get(id));
            interest.nodes.extend(worker.map(|worker| worker.node));
        }
        for event in events {
            match event {
                Event::NodeChanged(_) | Event::NodeRemoved(_) => interest.is_global = true,
                Event::Room { room, change, .. } => {
                    if let RoomEvent::ParticipantJoined(participant) = change {
                        interest.nodes.extend(
                            state
                                .standbys(participant)
                                .chain(state.data_standby(room, participant.home)),
                        );
                    }
                    let room = state.rooms.get(room).or_else(|| before.rooms.get(room));
                    interest.is_global |=
                        room.is_some_and(|room| changes_admission(state, room, change));
                }
            }
        }
        interest
    }

    fn add_room(&mut self, state: &State, room: &Room) {
        // The relays of a forwarded participant belong to another room.
        if room.homes.contains_key(&FORWARDED_HOME) {
            self.is_global = true;
        }
        self.nodes.extend(room.nodes());
        let is_local = |node| state.nodes.contains_key(&node);
        if let Some(own) = state.regions.own_name()
            && room.nodes().any(is_local)
            && !room.nodes().all(is_local)
        {
            self.nodes.extend(state.gateway(&room.name, own));
        }
    }
}

/// Returns whether a node that has missed `change` could treat a client of `room` wrongly. Such a node passes
/// clients to the node with the highest weight for the room's name, which is right for an ordinary call.
fn changes_admission(state: &State, room: &Room, change: &RoomEvent) -> bool {
    match change {
        RoomEvent::ParticipantMoved { .. } | RoomEvent::AudienceNodesChanged => true,
        RoomEvent::ParticipantLeft { reason, .. } => {
            reason.is_removal() || !room.audience_nodes().is_empty()
        }
        RoomEvent::ParticipantJoined(participant) => {
            let serving = state
                .nodes
                .values()
                .filter(|node| node.state == NodeState::Serving);
            let first = serving
                .map(|node| node.id)
                .max_by_key(|node| weight(room.name.placement_key(), *node));
            // The next request of a WHIP or WHEP client may reach any node.
            !participant.has_signalling()
                || room.participants.len() > 2
                || !room.audience_nodes().is_empty()
                || state.nodes.contains_key(&participant.home) && first != Some(participant.home)
        }
        // The node reserves a seat in another region only if it knows the limit.
        RoomEvent::Created(_) | RoomEvent::Updated | RoomEvent::Closed(_) => {
            !room.audience_nodes().is_empty()
                || state.regions.own.is_some() && room.options.max_participants > 0
        }
        _ => false,
    }
}

/// Returns whether a table has changed that every node consults for any client.
fn has_shared_change(before: &State, state: &State) -> bool {
    fn differs<K: Ord, V: PartialEq>(old: &Map<K, V>, new: &Map<K, V>) -> bool {
        changes(old, new).next().is_some()
    }
    let old = &before.regions;
    let new = &state.regions;
    differs(&before.nodes, &state.nodes)
        || changes(&before.revocations, &state.revocations).any(|(.., new)| new.is_some())
        || differs(&before.catalog(), &state.catalog())
        || differs(&old.records, &new.records)
        || differs(&old.reports, &new.reports)
        || differs(&old.nodes, &new.nodes)
}

impl LoggedCommand {
    /// Returns whether a busy leader may hold the command briefly, to share a log entry with others.
    /// Joins, publications, mutes, takeovers and API calls are never held.
    #[must_use]
    pub fn may_wait(&self) -> bool {
        match &self.command {
            Command::Activate { .. }
            | Command::UpdateTrack { .. }
            | Command::UpdateParticipant { .. }
            | Command::UpdateSubscriptions { .. }
            | Command::Leave { .. } => self.origin.is_some(),
            Command::Agent(command) => matches!(**command, AgentCommand::SetLoad(..)),
            Command::Expire => true,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::services::{activate, add_worker, dispatch};
    use crate::fixture::{create, join, leave, node};
    use crate::id::{RequestId, UnixMillis};
    use crate::participant::LeaveReason;

    fn apply(state: &mut State, command: Command) -> Interest {
        let before = state.clone();
        let applied = state.apply(&LoggedCommand {
            at: UnixMillis(1),
            request: RequestId(u128::from(state.revision.0) + 1),
            command,
            origin: None,
        });
        applied.result.expect("is accepted");
        Interest::of(&before, state, applied.events.iter())
    }

    #[test]
    fn ordinary_call_interests_only_its_home_its_standbys_and_its_worker() {
        let mut state = State::default();
        for id in 1..=9 {
            assert!(apply(&mut state, Command::PutNode(node(id))).is_global);
        }
        let home = (1..=9)
            .max_by_key(|id| weight("r", NodeId(*id)))
            .expect("nine nodes");
        let joined = apply(&mut state, join("r", "a", home));
        let room = state.rooms.values().next().expect("one room");
        let standbys = room
            .participants
            .values()
            .flat_map(|one| state.standbys(one));
        assert_eq!(
            joined.nodes,
            standbys
                .chain([NodeId(home)])
                .chain(state.data_standby(&room.name, NodeId(home)))
                .collect()
        );
        assert!(!joined.is_global && joined.nodes.len() <= 4);
        let other = home % 9 + 1;
        let revocation = Command::Leave {
            room: "r".into(),
            identity: "absent".into(),
            sid: None,
            reason: LeaveReason::ParticipantRemoved,
            revoke_before: Some(UnixMillis(1)),
            epoch: None,
        };
        for (command, nodes) in [
            (activate("r", "a"), Some(vec![home])),
            (Command::CreateRoom(create("other")), Some(vec![])),
            (add_worker("w", &node(7)), Some(vec![])),
            (dispatch("other"), Some(vec![7])),
            (join("r", "elsewhere", other), None),
            (join("r", "third", home), None),
            (leave("r", "elsewhere"), Some(vec![home, other])),
            (revocation, None),
            (Command::DeleteRoom { room: "r".into() }, None),
        ] {
            let interest = apply(&mut state, command.clone());
            let nodes = nodes.map(|all| all.into_iter().map(NodeId).collect());
            assert_eq!(
                (!interest.is_global).then_some(interest.nodes),
                nodes,
                "{command:?}"
            );
        }
    }
}
