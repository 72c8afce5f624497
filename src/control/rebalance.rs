//! Balances participants across the nodes of a region.
//!
//! A node that stays well above the average load asks some clients to resume. A least-connections
//! load balancer then routes them to less loaded nodes. This node keeps serving each client until
//! another node takes over. `node/control/rebalance.rs` calls [`Plan`] to pick the clients.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use flotilla_model::State;
use flotilla_model::cluster::NodeState;
use flotilla_model::id::{Identity, NodeId, ParticipantSid, RoomName};
use tracing::warn;

use crate::placement::is_small;

/// Interval at which this node compares its participant count with the region's average.
pub const STEP: Duration = Duration::from_secs(1);
/// Timeout for a requested move. If the client is still on this node afterwards, the move counts as
/// failed.
const MOVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum interval between move requests to one client. Rebalancing also pauses this long if the
/// load balancer routes most clients back to this node.
const RETRY_INTERVAL: Duration = Duration::from_secs(600);
/// Fraction by which a node's participant count may exceed the average without rebalancing. An
/// excess of `TOLERANCE_MIN` participants is always tolerated.
const TOLERANCE: f64 = 0.2;
const TOLERANCE_MIN: f64 = 2.0;
/// Number of participants that are moved first, as a trial. Rebalancing then waits to see whether
/// the load balancer sent them to other nodes.
const TRIALS: u32 = 8;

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

/// Schedules the participant moves that rebalance this node.
pub struct Plan {
    node: NodeId,
    /// The value of `room.colocate_up_to`. The participants of such a room stay together.
    pub colocate_up_to: u32,
    /// Maximum moves per second. 0 disables rebalancing.
    per_second: u32,
    /// How long the node must be overloaded before moves start.
    after: Duration,
    uneven_since: Option<Instant>,
    /// Time of the last move request to each participant.
    requested: BTreeMap<ParticipantSid, Instant>,
    /// Requested moves whose outcome is not known yet.
    moving: BTreeMap<SelectedParticipant, Instant>,
    moved: u32,
    stayed: u32,
    /// Whether at least half of the clients in the last trial reached another node. The load
    /// balancer may route a moved client back here.
    trials_succeeded: bool,
    paused_until: Option<Instant>,
}

impl Plan {
    /// Creates a rebalancer that moves up to `per_second` participants per second, once this node
    /// has been overloaded for `after`.
    #[must_use]
    pub fn new(node: NodeId, per_second: u32, after: Duration) -> Self {
        Self {
            node,
            colocate_up_to: 0,
            per_second,
            after,
            uneven_since: None,
            requested: BTreeMap::new(),
            moving: BTreeMap::new(),
            moved: 0,
            stayed: 0,
            trials_succeeded: false,
            paused_until: None,
        }
    }

    /// Returns the participants to move now. Call it about once per second.
    pub fn pick(&mut self, now: Instant, state: &State) -> Vec<SelectedParticipant> {
        if self.per_second == 0 {
            return Vec::new();
        }
        self.record_outcomes(now, state);
        // Once started, rebalancing continues until the load is down to the average.
        let has_begun = |since: Instant| now.saturating_duration_since(since) >= self.after;
        let Some(surplus) = self.surplus(state, self.uneven_since.is_some_and(has_begun)) else {
            self.uneven_since = None;
            return Vec::new();
        };
        let since = *self.uneven_since.get_or_insert(now);
        let is_paused = self.paused_until.is_some_and(|until| now < until);
        if is_paused || !has_begun(since) {
            return Vec::new();
        }
        let mut wanted = surplus.saturating_sub(self.moving.len());
        wanted = wanted.min(self.per_second as usize);
        if !self.trials_succeeded {
            let tried = (self.moved + self.stayed) as usize + self.moving.len();
            wanted = wanted.min((TRIALS as usize).saturating_sub(tried));
        }
        let rooms = state.rooms_at(self.node);
        let rooms = rooms.filter(|room| !is_small(state, room, 0, self.colocate_up_to));
        let served = rooms.flat_map(|room| {
            let here = room.participants.at(self.node);
            here.map(|participant| (&room.name, participant))
        });
        let chosen: Vec<SelectedParticipant> = served
            .filter(|(_, participant)| !self.requested.contains_key(&participant.sid))
            .take(wanted)
            .map(|(room, participant)| SelectedParticipant {
                room: room.clone(),
                identity: participant.identity.clone(),
                sid: participant.sid.clone(),
            })
            .collect();
        for one in &chosen {
            self.requested.insert(one.sid.clone(), now);
            self.moving.insert(one.clone(), now);
        }
        chosen
    }

    /// Counts which requested moves succeeded. Pauses rebalancing if the load balancer routed most
    /// clients back to this node.
    fn record_outcomes(&mut self, now: Instant, state: &State) {
        self.requested
            .retain(|_, at| now.saturating_duration_since(*at) < RETRY_INTERVAL);
        let node = self.node;
        let mut moved = 0;
        let mut stayed = 0;
        self.moving.retain(|one, at| {
            let room = state.rooms.get(&one.room);
            let present = room.and_then(|room| room.participants.get(&one.identity));
            let is_here = present.is_some_and(|p| p.sid == one.sid && p.home == node);
            let is_over = now.saturating_duration_since(*at) >= MOVE_TIMEOUT;
            moved += u32::from(!is_here);
            stayed += u32::from(is_here && is_over);
            is_here && !is_over
        });
        self.moved += moved;
        self.stayed += stayed;
        if self.moved + self.stayed < TRIALS {
            return;
        }
        self.trials_succeeded = self.stayed <= self.moved;
        if !self.trials_succeeded {
            warn!(
                moved = self.moved,
                stayed = self.stayed,
                "rebalancing paused: the load balancer does not route resuming clients to \
                 nodes with fewer connections"
            );
            self.paused_until = Some(now + RETRY_INTERVAL);
        }
        self.moved = 0;
        self.stayed = 0;
    }

    /// Returns how many more participants this node serves than the average node of its region.
    /// Returns `None` if the excess is within the tolerance.
    fn surplus(&self, state: &State, has_begun: bool) -> Option<usize> {
        let own = state.nodes.get(&self.node)?;
        let nodes: BTreeSet<NodeId> = state
            .nodes
            .values()
            .filter(|node| node.state == NodeState::Serving && node.region == own.region)
            .map(|node| node.id)
            .collect();
        if nodes.len() < 2 || !nodes.contains(&self.node) {
            return None;
        }
        let all: u64 = nodes
            .iter()
            .map(|node| u64::from(state.participants_at(*node)))
            .sum();
        let here = u64::from(state.participants_at(self.node));
        let share = all as f64 / nodes.len() as f64;
        let most = if has_begun {
            share.ceil()
        } else {
            (share * (1.0 + TOLERANCE)).max(share + TOLERANCE_MIN)
        };
        (here as f64 > most).then(|| (here as f64 - share.ceil()) as usize)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::command::{Command, Rehome};

    use super::*;
    use crate::fixture::World;

    const AFTER: Duration = Duration::from_secs(30);

    /// Returns a state with `count` participants on node 1 and none on node 2.
    fn loaded_node(count: u32) -> World {
        let mut world = World::new();
        for number in 1..count {
            world.join(&format!("p{number}"));
        }
        world
    }

    fn apply_moves(world: &mut World, chosen: &[SelectedParticipant]) {
        let moves = chosen.iter().map(|one| {
            let participant = &world.state.rooms[&one.room].participants[&one.identity];
            Rehome {
                room: one.room.clone(),
                identity: one.identity.clone(),
                sid: one.sid.clone(),
                epoch: participant.epoch,
                home: NodeId(2),
            }
        });
        let moves = moves.collect();
        world.apply(Command::Rehome { moves });
    }

    #[test]
    fn rebalancing_moves_half_of_the_participants_to_an_empty_second_node() {
        let mut world = loaded_node(40);
        let mut plan = Plan::new(NodeId(1), 6, AFTER);
        let mut idle = Plan::new(NodeId(2), 6, AFTER);
        let start = Instant::now();
        let mut moved = 0;
        for second in 0..120 {
            let now = start + STEP * second;
            let chosen = plan.pick(now, &world.state);
            assert_eq!(idle.pick(now, &world.state), []);
            assert!(chosen.is_empty() || now - start >= AFTER);
            assert!(chosen.len() <= 6);
            moved += chosen.len();
            if !chosen.is_empty() {
                apply_moves(&mut world, &chosen);
            }
        }
        assert_eq!(moved, 20);
    }

    #[test]
    fn rebalancing_ignores_an_imbalance_within_the_tolerance() {
        let mut world = loaded_node(20);
        let chosen: Vec<_> =
            Plan::new(NodeId(1), 9, Duration::ZERO).pick(Instant::now(), &world.state);
        apply_moves(&mut world, &chosen);
        let mut plan = Plan::new(NodeId(1), 100, Duration::ZERO);
        assert_eq!(plan.pick(Instant::now(), &world.state), [], "12 and 8");
    }

    #[test]
    fn rebalancing_backs_off_when_clients_asked_to_move_remain_on_the_overloaded_node() {
        let world = loaded_node(100);
        let mut plan = Plan::new(NodeId(1), 5, Duration::ZERO);
        let start = Instant::now();
        let mut requested = Vec::new();
        for second in 0..300 {
            requested.extend(plan.pick(start + STEP * second, &world.state));
        }
        let all: BTreeSet<_> = requested.iter().collect();
        assert_eq!((all.len(), requested.len()), (8, 8));
        assert!(
            !plan
                .pick(start + RETRY_INTERVAL * 2, &world.state)
                .is_empty()
        );
    }

    #[test]
    fn rebalancing_moves_no_participant_when_disabled_or_the_only_other_node_is_draining() {
        let mut world = loaded_node(100);
        let now = Instant::now();
        let mut off = Plan::new(NodeId(1), 0, Duration::ZERO);
        assert_eq!(off.pick(now, &world.state), []);
        let mut plan = Plan::new(NodeId(1), 5, Duration::ZERO);
        assert_eq!(plan.pick(now, &world.state).len(), 5);
        world.apply(Command::SetNodeState {
            node: NodeId(2),
            state: NodeState::Draining,
        });
        assert_eq!(plan.pick(now + STEP, &world.state), []);
    }
}
