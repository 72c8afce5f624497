//! The index of rooms by node. A node's timers use it, so that their cost depends only on its own rooms.

use std::sync::Arc;

use super::State;
use crate::id::{NodeId, ProjectId, RoomName};
use crate::map::Map;
use crate::room::Room;

/// The nodes that serve one room, each with its number of logged participants.
pub(super) type Shares = Vec<(NodeId, u32)>;

pub(super) fn shares(room: &Room) -> Shares {
    let count = |node| room.homes.get(&node).copied().unwrap_or(0);
    room.nodes().map(|node| (node, count(node))).collect()
}

/// What each node of any region serves. A node without clients has no entry.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Served(
    Map<NodeId, NodeRooms>,
    /// The number of participants of each project that has any.
    Map<ProjectId, u32>,
);

#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct NodeRooms {
    names: Map<RoomName, ()>,
    participants: u32,
}

impl Served {
    /// Replaces the [`shares`] of a room.
    pub(super) fn change(&mut self, room: &RoomName, old: &[(NodeId, u32)], new: &[(NodeId, u32)]) {
        if old == new {
            return;
        }
        let [before, after] = [old, new].map(|all| all.iter().map(|(_, count)| count).sum::<u32>());
        let project = room.project();
        match self.1.get(&project).unwrap_or(&0) + after - before {
            0 => self.1.remove(&project),
            count => self.1.insert(project, count),
        };
        for (node, count) in old.iter().filter(|share| !new.contains(share)) {
            if let Some(served) = self.0.get_mut(node) {
                served.names.remove(room);
                served.participants -= count;
                if served.names.is_empty() {
                    self.0.remove(node);
                }
            }
        }
        for (node, count) in new.iter().filter(|share| !old.contains(share)) {
            let served = self.0.entry(*node).or_default();
            served.names.insert(room.clone(), ());
            served.participants += count;
        }
    }
}

impl State {
    /// Returns the rooms in which `node` serves a participant or a viewer, ordered by name.
    pub fn rooms_at(&self, node: NodeId) -> impl Iterator<Item = &Arc<Room>> {
        let names = self
            .served
            .0
            .get(&node)
            .into_iter()
            .flat_map(|served| served.names.keys());
        names.filter_map(|name| self.rooms.get(name))
    }

    /// Returns whether `node` serves a participant or a viewer.
    #[must_use]
    pub fn has_clients_at(&self, node: NodeId) -> bool {
        self.served.0.contains_key(&node)
    }

    /// Returns whether a room exists, and has a participant or a viewer on any node.
    #[must_use]
    pub fn has_clients_in_room(&self, name: &RoomName) -> bool {
        self.rooms
            .get(name)
            .is_some_and(|room| room.nodes().next().is_some())
    }

    /// Counts a project's participants in the rooms that this region stores. Viewers do not count.
    #[must_use]
    pub fn participants_of(&self, project: &ProjectId) -> u32 {
        self.served.1.get(project).copied().unwrap_or(0)
    }

    /// Counts the participants whose home is `node`. Viewers do not count.
    #[must_use]
    pub fn participants_at(&self, node: NodeId) -> u32 {
        self.served
            .0
            .get(&node)
            .map_or(0, |served| served.participants)
    }
}
