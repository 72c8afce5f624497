//! Drains this node by moving its participants to other nodes at a limited rate.
//!
//! A drain starts with `flotilla node drain` or on shutdown. `node/control/drain.rs` calls [`Plan`]
//! to pick the next participants. Their clients are asked to resume. The node where a client
//! resumes becomes its new home.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use flotilla_model::State;
use flotilla_model::cluster::NodeState;
use flotilla_model::command::Rehome;
use flotilla_model::id::{Epoch, NodeId, ParticipantSid, RoomName};

use crate::placement::is_small;

mod completion;

pub use completion::{Closer, Remaining, waits_for};

/// Interval at which a serving node checks whether it should drain.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between two batches of participant moves during a drain.
const STEP: Duration = Duration::from_millis(50);
/// Time after which a participant that has not left this node is asked to move again.
pub const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum number of participant moves in one `Rehome` command.
const MOVES_MAX: usize = 256;

/// Schedules the participant moves of a drain.
pub struct Plan {
    node: NodeId,
    /// The value of `room.colocate_up_to`. Such a room moves as a whole.
    pub colocate_up_to: u32,
    per_second: u32,
    /// Delay before the first move, so that load balancers stop routing clients to this node.
    notice: Duration,
    /// Start time of the drain.
    since: Option<Instant>,
    /// Number of moves that the rate limit currently allows: the level of a token bucket.
    tokens: f64,
    picked_at: Option<Instant>,
    /// The participants that were asked to move, with the epoch and time of each request.
    requested: BTreeMap<(RoomName, ParticipantSid), (Epoch, Instant)>,
}

impl Plan {
    /// Creates a drain scheduler that moves `per_second` participants per second, after an initial
    /// delay of `notice`.
    #[must_use]
    pub fn new(node: NodeId, per_second: u32, notice: Duration) -> Self {
        Self {
            node,
            colocate_up_to: 0,
            per_second,
            notice,
            since: None,
            tokens: 0.0,
            picked_at: None,
            requested: BTreeMap::new(),
        }
    }

    /// Time between two calls of [`Self::pick`].
    #[must_use]
    pub fn period(&self) -> Duration {
        self.since.map_or(POLL_INTERVAL, |_| STEP)
    }

    /// Returns the next participants to move away during a drain. Returns none if no other node or
    /// region can accept them.
    ///
    /// A move with this node as its `home` means that the client should resume in another region.
    pub fn pick(&mut self, now: Instant, state: &State) -> Vec<Rehome> {
        let is_draining = state
            .nodes
            .get(&self.node)
            .is_some_and(|node| node.state == NodeState::Draining);
        if !is_draining && !state.regions.is_closed() {
            self.since = None;
            self.picked_at = None;
            self.tokens = 0.0;
            self.requested.clear();
            return Vec::new();
        }
        let since = *self.since.get_or_insert(now);
        if now.saturating_duration_since(since) < self.notice {
            return Vec::new();
        }
        let rate = f64::from(self.per_second);
        // Refill the token bucket for the time since the last call, up to one second. The first
        // call counts as one `STEP`.
        let since = self
            .picked_at
            .replace(now)
            .map_or(STEP, |before| now.saturating_duration_since(before));
        self.tokens = (self.tokens + since.as_secs_f64() * rate).min(rate.max(1.0));
        self.requested
            .retain(|_, (_, at)| now.saturating_duration_since(*at) < RETRY_INTERVAL);
        let mut moves = Vec::new();
        let rooms = state.rooms_at(self.node);
        for (room, participant) in rooms.flat_map(|room| {
            let present = room.participants.at(self.node);
            present.map(move |participant| (room, participant))
        }) {
            let completes_room = moves
                .last()
                .is_some_and(|last: &Rehome| last.room == room.name)
                && is_small(state, room, 0, self.colocate_up_to);
            if self.tokens < 1.0 && !completes_room || moves.len() >= MOVES_MAX {
                break;
            }
            let key = (room.name.clone(), participant.sid.clone());
            let requested = self.requested.get(&key);
            if requested.is_some_and(|(epoch, _)| *epoch == participant.epoch) {
                continue;
            }
            let standby = if is_draining {
                state.standby(participant)
            } else {
                None
            };
            let Some(home) = standby.or(state.regions.has_alternative().then_some(self.node))
            else {
                break;
            };
            self.tokens -= 1.0;
            self.requested.insert(key, (participant.epoch, now));
            moves.push(Rehome {
                room: room.name.clone(),
                identity: participant.identity.clone(),
                sid: participant.sid.clone(),
                epoch: participant.epoch,
                home,
            });
        }
        moves
    }

    /// Spends what [`Self::pick`] has left of the rate on viewers and forwarded connections.
    /// `drain` asks up to the given number of them to move, and returns how many it asked.
    pub fn pick_viewers(&mut self, state: &State, drain: impl FnOnce(usize) -> usize) {
        let can_move = || has_successor(state, self.node) || state.regions.has_alternative();
        if self.tokens >= 1.0 && can_move() {
            self.tokens -= drain(self.tokens as usize) as f64;
        }
    }
}

/// Returns whether another serving node in the region could take over this node's participants.
#[must_use]
pub fn has_successor(state: &State, node: NodeId) -> bool {
    let Some(own) = state.nodes.get(&node) else {
        return false;
    };
    let mut nodes = state.nodes.values();
    nodes.any(|other| {
        other.id != node && other.state == NodeState::Serving && other.region == own.region
    })
}

/// Returns true if `node` serves no participant and no viewer.
#[must_use]
pub fn is_empty(state: &State, node: NodeId) -> bool {
    !state.has_clients_at(node)
}

#[cfg(test)]
mod tests {
    use flotilla_model::command::Command;

    use super::*;
    use crate::fixture::World;

    /// Returns a state with 100 participants on node 1, which is draining.
    fn loaded_node() -> World {
        let mut world = World::new();
        for number in 1..100 {
            world.join(&format!("p{number}"));
        }
        set(&mut world, NodeState::Draining);
        world
    }

    fn set(world: &mut World, state: NodeState) {
        world.apply(Command::SetNodeState {
            node: NodeId(1),
            state,
        });
    }

    #[test]
    fn drain_moves_all_participants_at_the_configured_rate() {
        let mut world = loaded_node();
        let mut plan = Plan::new(NodeId(1), 40, Duration::ZERO);
        let start = Instant::now();
        let mut moved = 0;
        for step in 0..200 {
            let moves = plan.pick(start + STEP * step, &world.state);
            assert!(moves.len() <= 3, "two per step");
            moved += moves.len();
            if !moves.is_empty() {
                assert!(moves.iter().all(|rehome| rehome.home == NodeId(2)));
                world.apply(Command::Rehome { moves });
            }
            if step == 19 {
                assert!((38..=42).contains(&moved), "{moved} in a second");
            }
        }
        assert_eq!(moved, 100);
        assert!(is_empty(&world.state, NodeId(1)));
    }

    #[test]
    fn draining_node_retries_moving_participants_that_remain_after_the_retry_interval() {
        let world = loaded_node();
        let mut plan = Plan::new(NodeId(1), 100_000, Duration::ZERO);
        let start = Instant::now();
        assert_eq!(plan.pick(start, &world.state).len(), 100);
        assert_eq!(plan.pick(start + RETRY_INTERVAL / 2, &world.state), []);
        assert_eq!(
            plan.pick(start + RETRY_INTERVAL * 2, &world.state).len(),
            100
        );
    }

    #[test]
    fn draining_node_moves_no_participant_until_load_balancers_have_had_time_to_notice() {
        let mut world = loaded_node();
        let notice = Duration::from_secs(2);
        let mut plan = Plan::new(NodeId(1), 100_000, notice);
        let start = Instant::now();
        assert_eq!(plan.pick(start, &world.state), []);
        assert_eq!(plan.pick(start + notice - STEP, &world.state), []);
        assert_eq!(plan.pick(start + notice, &world.state).len(), 100);
        // Cancel and restart the drain, to check that the initial delay applies again.
        set(&mut world, NodeState::Serving);
        assert_eq!(plan.pick(start + notice * 2, &world.state), []);
        set(&mut world, NodeState::Draining);
        assert_eq!(plan.pick(start + notice * 3, &world.state), []);
        assert_eq!(plan.pick(start + notice * 4, &world.state).len(), 100);
    }

    #[test]
    fn participants_are_not_moved_off_a_node_that_is_not_draining_or_is_the_only_node() {
        let mut world = loaded_node();
        let mut plan = Plan::new(NodeId(1), 1000, Duration::ZERO);
        let start = Instant::now();
        set(&mut world, NodeState::Serving);
        assert_eq!(plan.pick(start, &world.state), []);
        assert!(has_successor(&world.state, NodeId(1)));
        set(&mut world, NodeState::Draining);
        world.apply(Command::RemoveNode { node: NodeId(2) });
        assert!(!has_successor(&world.state, NodeId(1)));
        assert_eq!(plan.pick(start + STEP, &world.state), []);
        assert!(!is_empty(&world.state, NodeId(1)));
    }
}
