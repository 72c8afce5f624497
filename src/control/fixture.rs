//! Test fixture: the replicated state of a small cluster.

pub mod regions;

use std::collections::BTreeSet;
use std::time::Instant;

use flotilla_model::apply::Applied;
use flotilla_model::command::{Command, LoggedCommand, Rehome, Rejection};
use flotilla_model::event::Event;
use flotilla_model::id::{BootId, Epoch, Identity, NodeId, RequestId, RoomName, UnixMillis};
use flotilla_model::{State, fixture};

use crate::liveness::detector::View;
use crate::liveness::table::{HealthFault, LivenessTable};

/// Builds the failure detector's input for a cluster whose Raft leader is node 1.
pub fn view<'a>(
    now: Instant,
    liveness: &'a LivenessTable,
    voters: &'a BTreeSet<NodeId>,
    state: &'a State,
) -> View<'a> {
    View {
        now,
        leader: Some(NodeId(1)),
        voters,
        state,
        liveness,
    }
}

/// Builds a liveness table in which `nodes` last responded at `start`.
pub fn table_with_replies_at(
    start: Instant,
    nodes: impl IntoIterator<Item = NodeId>,
) -> LivenessTable {
    let mut liveness = LivenessTable::default();
    for node in nodes {
        liveness.insert(node, start);
        liveness.record_reply(node, BootId(1), start, HealthFault::None, start);
    }
    liveness
}

/// Test wrapper around the replicated state that applies commands directly, without Raft.
pub struct World {
    /// The replicated state.
    pub state: State,
    requests: u128,
}

impl World {
    /// Creates a state with nodes 1 and 2, and participant `a` of room `r` on node 1.
    pub fn new() -> Self {
        let mut world = Self {
            state: State::default(),
            requests: 0,
        };
        for id in 1..=2 {
            world.apply(Command::PutNode(fixture::node(id)));
        }
        world.join("a");
        world
    }

    /// Adds a participant to room `r`, with node 1 as its home.
    pub fn join(&mut self, identity: &str) {
        self.apply(fixture::join("r", identity, 1));
    }

    /// Applies a command and returns its events. Panics if it is rejected.
    pub fn apply(&mut self, command: Command) -> Vec<Event> {
        let applied = self.run(command);
        applied.result.expect("is carried out");
        applied.events
    }

    /// Applies a command and returns its rejection. Panics if it succeeds.
    pub fn refuse(&mut self, command: Command) -> Rejection {
        self.run(command).result.expect_err("is refused")
    }

    fn run(&mut self, command: Command) -> Applied {
        self.requests += 1;
        self.state.apply(&LoggedCommand {
            at: UnixMillis(1),
            request: RequestId(self.requests),
            command,
            origin: None,
        })
    }

    fn epoch(&self) -> Epoch {
        let room = self.state.rooms.get(&RoomName::from("r")).expect("exists");
        room.participants
            .get(&Identity::from("a"))
            .expect("is in")
            .epoch
    }

    /// Moves participant `a` to node `home`.
    pub fn rehome(&mut self, home: u64) -> Vec<Event> {
        let epoch = self.epoch();
        self.apply(Command::Rehome {
            moves: vec![Rehome {
                room: "r".into(),
                identity: "a".into(),
                sid: "PA_a".into(),
                epoch,
                home: NodeId(home),
            }],
        })
    }
}

impl Default for World {
    fn default() -> Self {
        Self::new()
    }
}
