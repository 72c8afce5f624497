//! Moves whole rooms from an overloaded or sick node to nodes with room.
//!
//! The node asks a room's clients to resume, and passes their resumes on ([`crate::placement`]). It serves each
//! client until another node has taken over. `node/control/rebalance.rs` calls [`Plan`].
//!
//! Rooms leave a node that is sick, is overloaded by media, or has paused rooms. Paused rooms go first,
//! and then those that arrived last. A room with most of a thread's load stays.
//!
//! Unless the node is sick, the highest share that applies limits the rooms that move at once:
//!
//! - always: a sixteenth, plus one;
//! - with paused rooms: a fifth, plus one;
//! - to a node whose pressure is below 27: half, divided by the number of peers, plus one;
//! - with paused rooms, and over twice the receiver's rooms: all above the region's mean.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use flotilla_model::State;
use flotilla_model::cluster::NodeState;
use flotilla_model::event::{Event, RoomEvent};
use flotilla_model::id::{Identity, NodeId, ParticipantSid, RoomName};

use crate::pressure::{Cause, FULL, MAX, OVERLOADED, PAUSING, Pressure, SPARE};

/// Interval between two calls of [`Plan::pick`].
pub const STEP: Duration = Duration::from_secs(1);
/// How long a node must be sick while another is not. A fault of all nodes is known to all by then.
const SICK_FOR: Duration = Duration::from_secs(1);
/// How long this node passes on the resumes of a room that it has asked to move.
pub(crate) const MOVE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a room that has moved here, or was asked in vain, is not moved for load.
const SETTLE: Duration = Duration::from_secs(600);
/// At most one of this many rooms is on its way for load, so that the pressures can follow.
const ROOMS_PER_MOVE: usize = 16;

/// Paused rooms are silent meanwhile. They wait this many times less, and move this many times faster.
const PAUSED_SPEEDUP: u32 = 3;

/// A participant selected to move to another node.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SelectedParticipant {
    /// The participant's room.
    pub room: RoomName,
    /// The participant's identity.
    pub identity: Identity,
    /// The participant's sid.
    pub sid: ParticipantSid,
}

/// Why rooms should leave this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reason {
    /// A media thread is overloaded.
    Load,
    /// The first of them are paused. Even a full node serves them better.
    Pause,
    /// The node is sick.
    Sickness,
}

impl Reason {
    const fn speedup(self) -> u32 {
        match self {
            Self::Pause => PAUSED_SPEEDUP,
            Self::Load | Self::Sickness => 1,
        }
    }
}

/// The settings of a [`Plan`].
#[derive(Clone, Copy, Default, Debug)]
pub struct Pace {
    /// `rebalance.participants_per_second`. With 0, no room moves.
    pub per_second: u32,
    /// `rebalance.after`.
    pub after: Duration,
    /// `drain.participants_per_second`, which applies to a sick node.
    pub drain_per_second: u32,
}

/// Schedules the moves of this node's rooms.
#[derive(Debug)]
pub struct Plan {
    node: NodeId,
    pace: Pace,
    /// Since when rooms should leave and another node could take them.
    since: Option<(Reason, Instant)>,
    /// Participants that the last steps have moved beyond the rate, because rooms move as a whole.
    debt: usize,
    requested: BTreeMap<RoomName, Instant>,
    /// The rooms that have come from a serving node.
    arrived: BTreeMap<RoomName, Instant>,
}

/// Returns the pressures by which rooms are moved and placed. `reported` is `None` for an unreachable node.
///
/// A move needs a commit, and a client that was asked to resume in vain loses its call. So all nodes count as
/// equally overloaded unless a majority of the `voters` is reachable and can write.
pub fn pressures<F: Fn(NodeId) -> Option<Pressure> + Copy>(
    voters: &BTreeSet<NodeId>,
    reported: F,
) -> impl Fn(NodeId) -> Option<Pressure> + Copy + use<F> {
    let can_write =
        |own: Pressure| !(own.is_sick() && matches!(own.cause, Cause::Disk | Cause::Log));
    let writers = voters
        .iter()
        .filter(|voter| reported(**voter).is_some_and(can_write));
    let can_commit = writers.count() > voters.len() / 2;
    move |node| {
        reported(node).map(|own| {
            if can_commit {
                own
            } else {
                Pressure::new(MAX, Cause::Commits)
            }
        })
    }
}

/// Returns the serving peers of `node` that can take rooms for this `reason`. `pressure_of` is `None` for an unreachable node.
pub fn targets(
    state: &State,
    node: NodeId,
    reason: Reason,
    pressure_of: impl Fn(NodeId) -> Option<Pressure>,
) -> impl Iterator<Item = NodeId> {
    let has_room = move |pressure: Pressure| match reason {
        Reason::Load => pressure.percent < SPARE,
        Reason::Pause => {
            pressure.percent
                < if pressure.cause.is_cpu() {
                    PAUSING
                } else {
                    FULL
                }
        }
        Reason::Sickness => pressure.percent < OVERLOADED && !pressure.cause.is_fault(),
    };
    let serving = state
        .nodes
        .values()
        .filter(|one| one.state == NodeState::Serving);
    serving
        .map(|one| one.id)
        .filter(move |id| *id != node && pressure_of(*id).is_some_and(has_room))
}

impl Plan {
    /// Creates a plan for `node`.
    #[must_use]
    pub const fn new(node: NodeId, pace: Pace) -> Self {
        Self {
            node,
            pace,
            since: None,
            debt: 0,
            requested: BTreeMap::new(),
            arrived: BTreeMap::new(),
        }
    }

    /// Notes the rooms that a change has moved here. Those of a failed node may move again, so that it gets load back.
    pub fn handle_change(&mut self, now: Instant, before: &State, after: &State, events: &[Event]) {
        for event in events {
            if let Event::Room {
                room,
                change: RoomEvent::ParticipantMoved { participant, .. },
                ..
            } = event
                && participant.home == self.node
                && let Some(former) = before
                    .rooms
                    .get(room)
                    .and_then(|room| room.participants.with_sid(&participant.sid))
                && former.home != self.node
                && !former.presence.awaits_client
                && after
                    .node(former.home)
                    .is_some_and(|home| home.state == NodeState::Serving)
            {
                self.arrived.insert(room.clone(), now);
            }
        }
    }

    /// Whether this node has just asked the clients of `room` to move.
    #[must_use]
    pub fn is_leaving(&self, now: Instant, room: &RoomName) -> bool {
        self.requested
            .get(room)
            .is_some_and(|at| now < *at + MOVE_TIMEOUT)
    }

    /// Whether a sick node should also move its viewers and forwarded connections now.
    #[must_use]
    pub fn is_draining(&self, now: Instant) -> bool {
        self.since
            .is_some_and(|(reason, since)| reason == Reason::Sickness && now >= since + SICK_FOR)
    }

    /// Returns how many of this node's rooms may be on their way for load.
    fn moves_max(
        &self,
        state: &State,
        reason: Reason,
        pressure_of: impl Fn(NodeId) -> Option<Pressure> + Copy,
    ) -> usize {
        let pressure = |node| pressure_of(node).unwrap_or_default();
        let targets = || targets(state, self.node, reason, pressure_of);
        let Some(target) = targets().min_by_key(|one| pressure(*one).percent) else {
            return 0;
        };
        let rooms_at = |node| state.rooms_at(node).count();
        let own = rooms_at(self.node);
        let serving = || (state.nodes.values()).filter(|one| one.state == NodeState::Serving);
        let mut most = 1 + own / (ROOMS_PER_MOVE / reason.speedup() as usize);
        // An idle node can take half of a node's rooms at once, from all its peers together.
        if pressure(target).percent < SPARE / 2 {
            let senders = serving().filter(|one| one.id != target).count();
            most = most.max(1 + own / (2 * senders.max(1)));
        }
        // The first arrivals fill a returned node for seconds. Rooms that wait for a second step stay silent that long.
        // Placement spreads the resumes over all targets of the lowest class.
        let mut preferred =
            targets().filter(|one| pressure(*one).class() == pressure(target).class());
        if reason == Reason::Pause && preferred.all(|one| rooms_at(one) < own / 2) {
            let total: usize = serving().map(|one| rooms_at(one.id)).sum();
            most = most.max(own.saturating_sub(total / serving().count()));
        }
        most
    }

    /// Returns the participants to move now. `rooms` should leave for `reason`, in that order.
    pub fn pick(
        &mut self,
        now: Instant,
        state: &State,
        (reason, rooms): (Reason, &[RoomName]),
        pressure_of: impl Fn(NodeId) -> Option<Pressure> + Copy,
    ) -> Vec<SelectedParticipant> {
        self.requested.retain(|_, at| now < *at + SETTLE);
        self.arrived.retain(|_, at| now < *at + SETTLE);
        let is_sick = reason == Reason::Sickness;
        if self.pace.per_second == 0
            || !is_sick && rooms.is_empty()
            || targets(state, self.node, reason, pressure_of)
                .next()
                .is_none()
        {
            self.since = None;
            return Vec::new();
        }
        self.since
            .take_if(|(known, _)| (*known == Reason::Sickness) != is_sick);
        let (_, since) = *self.since.get_or_insert((reason, now));
        let on_their_way =
            (state.rooms_at(self.node)).filter(|room| self.is_leaving(now, &room.name));
        let (after, per_second, mut rooms_left) = match reason {
            Reason::Load | Reason::Pause => (
                self.pace.after / reason.speedup(),
                self.pace.per_second,
                (self.moves_max(state, reason, pressure_of)).saturating_sub(on_their_way.count()),
            ),
            Reason::Sickness => (SICK_FOR, self.pace.drain_per_second, usize::MAX),
        };
        let mut chosen = Vec::new();
        for name in rooms {
            if now < since + after
                || rooms_left == 0
                || self.debt + chosen.len() >= per_second as usize
            {
                break;
            }
            let stays = match reason {
                Reason::Load | Reason::Pause => {
                    self.requested.contains_key(name) || self.arrived.contains_key(name)
                }
                Reason::Sickness => self.is_leaving(now, name),
            };
            let room = state
                .rooms
                .get(name)
                .filter(|room| !stays && room.homes.contains_key(&self.node));
            if let Some(room) = room {
                rooms_left -= 1;
                self.requested.insert(name.clone(), now);
                chosen.extend(
                    room.participants
                        .at(self.node)
                        .map(|one| SelectedParticipant {
                            room: name.clone(),
                            identity: one.identity.clone(),
                            sid: one.sid.clone(),
                        }),
                );
            }
        }
        self.debt = (self.debt + chosen.len()).saturating_sub(per_second as usize);
        chosen
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::cluster::LossCause;
    use flotilla_model::command::Command;
    use flotilla_model::fixture;
    use flotilla_model::id::BootId;

    use super::*;
    use crate::fixture::World;

    const PACE: Pace = Pace {
        per_second: 10,
        after: Duration::from_secs(3),
        drain_per_second: 50,
    };

    /// Runs a plan for ten seconds. Returns the second of each move.
    fn moves(plan: &mut Plan, state: &State, reason: Reason, peer: Option<Pressure>) -> Vec<u32> {
        let start = Instant::now();
        let rooms: Vec<_> = state.rooms.keys().cloned().collect();
        let mut step = |second| {
            plan.pick(start + second * STEP, state, (reason, &rooms), |_| peer)
                .len()
        };
        (0..10)
            .flat_map(|second| vec![second; step(second)])
            .collect()
    }

    #[test]
    fn whole_rooms_move_once_and_only_to_a_node_with_room() {
        let mut world = World::new();
        world.join("b");
        world.apply(fixture::join("s", "c", 1));
        // Room `r` never leaves, so room `s` waits for it unless the node is sick.
        for (reason, peer, expected) in [
            (Reason::Load, Some((54, Cause::Media)), &[3, 3][..]),
            (Reason::Load, Some((55, Cause::Media)), &[]),
            (Reason::Load, None, &[]),
            (Reason::Pause, Some((70, Cause::CpuLimit)), &[1, 1]),
            (Reason::Pause, Some((80, Cause::Media)), &[]),
            (Reason::Pause, Some((70, Cause::Memory)), &[]),
            (Reason::Sickness, Some((80, Cause::Media)), &[1, 1, 1]),
            (Reason::Sickness, Some((100, Cause::Disk)), &[]),
            (Reason::Sickness, Some((70, Cause::Disk)), &[]),
        ] {
            let peer = peer.map(|(percent, cause)| Pressure::new(percent, cause));
            let mut plan = Plan::new(NodeId(1), PACE);
            assert_eq!(
                moves(&mut plan, &world.state, reason, peer),
                expected,
                "{reason:?}, {peer:?}"
            );
            assert_eq!(
                plan.is_leaving(Instant::now(), &"r".into()),
                !expected.is_empty()
            );
        }
    }

    #[test]
    fn more_rooms_are_on_their_way_to_an_idle_node_or_while_they_are_paused() {
        let mut world = World::new();
        world.apply(Command::PutNode(fixture::node(3)));
        for number in 1..16 {
            world.apply(fixture::join(&format!("s{number}"), "a", 1));
        }
        for (reason, percent, expected) in [
            (Reason::Load, SPARE - 1, 2),
            (Reason::Load, 0, 5),
            (Reason::Pause, SPARE, 11),
        ] {
            let peer = Some(Pressure::new(percent, Cause::Media));
            let mut plan = Plan::new(NodeId(1), PACE);
            assert_eq!(moves(&mut plan, &world.state, reason, peer).len(), expected);
        }
    }

    #[test]
    fn paused_rooms_above_the_mean_move_together_only_to_a_node_with_few_rooms() {
        // Node 1 has 30 rooms, node 2 has 15, and node 4 is lost. A fifth and one more may always be on their way.
        for (at_target, second, expected) in
            [(0, MAX, 15), (9, MAX, 12), (15, MAX, 7), (0, FULL + 1, 7)]
        {
            let mut world = World::new();
            world.apply(Command::PutNode(fixture::node(3)));
            world.apply(Command::PutNode(fixture::node(4)));
            world.apply(Command::node_lost(NodeId(4), BootId(1), LossCause::Crashed));
            for (home, count) in [(1, 29), (2, 15), (3, at_target)] {
                for number in 0..count {
                    world.apply(fixture::join(&format!("s{home}-{number}"), "a", home));
                }
            }
            let pressure_of = |node| {
                let percent = if node == NodeId(3) { FULL } else { second };
                Some(Pressure::new(percent, Cause::CpuLimit))
            };
            let plan = Plan::new(NodeId(1), PACE);
            assert_eq!(
                plan.moves_max(&world.state, Reason::Pause, pressure_of),
                expected
            );
        }
    }

    #[test]
    fn no_room_moves_unless_a_majority_can_commit() {
        let mut world = World::new();
        world.apply(Command::PutNode(fixture::node(3)));
        let sick = Some(Pressure::new(MAX, Cause::Disk));
        let idle = Some(Pressure::default());
        for (second, expected) in [(idle, 2), (sick, 0), (None, 0)] {
            let pressure_of = pressures(&[1, 2, 3].map(NodeId).into(), |node| {
                [sick, second, idle][node.0 as usize - 1]
            });
            assert_eq!(
                targets(&world.state, NodeId(1), Reason::Sickness, pressure_of).count(),
                expected
            );
        }
    }

    #[test]
    fn room_moves_back_after_a_takeover_but_not_after_a_move() {
        for is_takeover in [false, true] {
            let mut world = World::new();
            let before = world.state.clone();
            let events = if is_takeover {
                world.apply(Command::node_lost(NodeId(1), BootId(1), LossCause::Crashed))
            } else {
                world.rehome(2)
            };
            let mut plan = Plan::new(NodeId(2), PACE);
            plan.handle_change(Instant::now(), &before, &world.state, &events);
            world.apply(Command::PutNode(fixture::node(3)));
            let moves = moves(
                &mut plan,
                &world.state,
                Reason::Load,
                Some(Pressure::default()),
            );
            assert_eq!(moves.len(), usize::from(is_takeover));
        }
    }
}
