//! Finds the nodes that a new home must ask for a participant's checkpoints and data messages.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use flotilla_model::State;
use flotilla_model::event::RoomEvent;
use flotilla_model::id::{NodeId, ParticipantSid, RoomName};
use flotilla_signal::data::Cache;

use crate::Rooms;
use crate::inbox::Inbox;

/// Number of a room's former homes that count however long ago they served it. They know the last
/// data message of a client that has been alone since.
const FORMER_HOMES_MIN: usize = 4;

/// Which of a participant's reliable messages have reached a node. The fields are those of a claim's reply.
#[derive(Clone, Copy, Debug, Default)]
pub struct Reached {
    /// Whether the node served other participants of the room while this one was sending.
    pub in_room: bool,
    /// The highest sequence number that the node has dispatched, or 0.
    pub last_sequence: u32,
    /// The highest one that it has received, also as a standby's copy.
    pub reached: u32,
}

/// The nodes that have served a room and may still cache its data messages.
#[derive(Default)]
pub(super) struct FormerHomes {
    rooms: BTreeMap<RoomName, BTreeMap<NodeId, Instant>>,
    /// When this node last missed committed changes, and so perhaps some former homes.
    gap_at: Option<Instant>,
}

impl FormerHomes {
    /// Records the home that a participant has left with `event`. `before` is the state before the
    /// event's log entry.
    pub(super) fn record(
        &mut self,
        now: Instant,
        name: &RoomName,
        event: &RoomEvent,
        before: &State,
    ) {
        let participant = match event {
            RoomEvent::ParticipantLeft { participant, .. }
            | RoomEvent::ParticipantMoved { participant, .. } => participant,
            RoomEvent::Closed(_) => return drop(self.rooms.remove(name)),
            _ => return,
        };
        let room = before.rooms.get(name);
        let former = room.and_then(|room| room.participants.get(&participant.identity));
        let homes = self.rooms.entry(name.clone()).or_default();
        homes.insert(former.unwrap_or(participant).home, now);
        while let Some((oldest, at)) = homes.iter().min_by_key(|(_, at)| **at)
            && homes.len() > FORMER_HOMES_MIN
            && *at + Cache::TAKEOVER_AGE_MAX < now
        {
            homes.remove(&oldest.clone());
        }
    }

    /// Records that this node has missed the changes between `before` and `state`.
    pub(super) fn handle_gap(&mut self, now: Instant, before: &State, state: &State) {
        self.gap_at = (before.revision != state.revision).then_some(now);
        self.rooms.retain(|name, _| state.rooms.contains_key(name));
    }
}

impl<I: Inbox> Rooms<I> {
    /// Returns the other nodes that may hold a participant's takeover checkpoints, or data messages
    /// from or for it. `former` is its previous home.
    #[must_use]
    pub fn takeover_sources(
        &self,
        now: Instant,
        name: &RoomName,
        sid: &ParticipantSid,
        former: NodeId,
    ) -> BTreeSet<NodeId> {
        let state = &self.state;
        let mut nodes = state.takeover_sources(name, sid, former);
        let homes = self.former_homes.rooms.get(name).into_iter().flatten();
        nodes.extend(homes.map(|(node, _)| *node));
        if self
            .former_homes
            .gap_at
            .is_some_and(|at| now < at + Cache::TAKEOVER_AGE_MAX)
        {
            nodes.extend(state.nodes.keys());
        }
        nodes.retain(|node| *node != self.node && state.node(*node).is_some());
        nodes
    }

    /// Builds the part of a takeover claim reply that concerns data messages. The reply reports the
    /// highest reliable sequence numbers that this node has received from the participant.
    #[must_use]
    pub fn claim_reply(&self, now: Instant, name: &RoomName, sid: &ParticipantSid) -> Reached {
        let local = self.rooms.get(name);
        let others = || {
            let sessions = local.map(|local| &local.sessions);
            let sessions = sessions.into_iter().flatten();
            sessions.filter(|(other, _)| *other != sid)
        };
        let dispatched = local.and_then(|local| local.dispatched.get(sid).copied());
        let cached = local.and_then(|local| local.standby_sequences.get(sid).copied());
        // `in_room` says whether this node had a recipient for the participant's data messages. If
        // no message arrived, sessions that just moved here do not count: the messages went to
        // their previous home.
        let in_room = if dispatched.is_some() {
            others().next().is_some()
        } else {
            others().any(|(_, other)| !other.is_recently_adopted(now))
        };
        Reached {
            in_room,
            last_sequence: dispatched.unwrap_or_default(),
            reached: dispatched
                .into_iter()
                .chain(cached)
                .max()
                .unwrap_or_default(),
        }
    }
}
