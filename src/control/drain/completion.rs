//! Decides when a draining node is drained, which means that it is safe to stop.
//!
//! The node itself runs a [`Closer`], and reports what is [`Remaining`]. Any node's admin service combines that
//! report with the state of the voters in [`waits_for`].

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use flotilla_model::State;
use flotilla_model::cluster::NodeState;
use flotilla_model::id::NodeId;

use super::has_successor;

/// How long a node stays open after its last client has moved. A load balancer may still lead that client's
/// only resume here.
const QUIET_TIME: Duration = Duration::from_secs(1);

/// What a draining node still serves.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Remaining {
    /// Participants, viewers and recorders with a session on the node.
    pub sessions: usize,
    /// WebSockets that it forwards to other nodes.
    pub forwarded: usize,
    /// Recordings that it has not stored completely.
    pub recordings: usize,
    /// Whether a voter or the database lacks some of its history.
    pub copies_history: bool,
    /// Whether it refuses resumes.
    pub is_closed: bool,
}

/// Decides when a draining node begins to refuse resumes. Until then it passes them on.
#[derive(Debug)]
pub struct Closer {
    node: NodeId,
    /// The value of `drain.notice`.
    notice: Duration,
    closes_at: Option<Instant>,
}

impl Closer {
    /// Creates the closer of `node`, which stays open for at least `notice` of a drain.
    #[must_use]
    pub const fn new(node: NodeId, notice: Duration) -> Self {
        Self {
            node,
            notice,
            closes_at: None,
        }
    }

    /// Returns whether the node refuses resumes now. It asks `has_clients` only during a drain.
    pub fn is_closed(
        &mut self,
        now: Instant,
        state: &State,
        has_clients: impl FnOnce() -> bool,
    ) -> bool {
        // The last node of a region takes clients again, because they have no other.
        if !is_draining(state, self.node) || !has_successor(state, self.node) {
            self.closes_at = None;
            return false;
        }
        let closes_at = self.closes_at.get_or_insert(now + self.notice);
        if state.has_clients_at(self.node) || has_clients() {
            *closes_at = (*closes_at).max(now + QUIET_TIME);
        }
        *closes_at <= now
    }
}

/// Returns what keeps the draining `node` from being safe to stop. Each item completes "the drain waits for".
/// `remaining` is `None` if the node has not answered.
#[must_use]
pub fn waits_for(
    state: &State,
    node: NodeId,
    remaining: Option<Remaining>,
    voters: &BTreeSet<NodeId>,
    responds: impl Fn(NodeId) -> bool,
) -> Vec<String> {
    let mut all = Vec::new();
    let rooms = state.rooms_at(node);
    let logged: usize = rooms.map(|room| room.participants.at(node).count()).sum();
    let sessions = logged.max(remaining.map_or(0, |one| one.sessions));
    let forwarded = remaining.map_or(0, |one| one.forwarded);
    for (count, noun, rest) in [
        (sessions, "client", "to move or leave"),
        (
            forwarded,
            "forwarded connection",
            "to close, or to move through a URL that leads to another node",
        ),
        (
            remaining.map_or(0, |one| one.recordings),
            "recording",
            "to move or be stored",
        ),
    ] {
        if count > 0 {
            all.push(format!(
                "{count} {noun}{} {rest}",
                if count == 1 { "" } else { "s" }
            ));
        }
    }
    if remaining.is_some_and(|one| one.copies_history) {
        all.push("its history to be copied".to_owned());
    }
    if !has_successor(state, node) {
        all.push("another node of the region that serves".to_owned());
    }
    match remaining {
        None => all.push("an answer from the node".to_owned()),
        Some(one) if !one.is_closed && all.is_empty() => {
            all.push("load balancers to notice the drain".to_owned());
        }
        Some(_) => {}
    }
    // Drained voters must be safe to stop together, so all that drain count as gone.
    let stays = |other: &&NodeId| {
        let is_up = state
            .nodes
            .get(*other)
            .is_some_and(|one| !one.state.is_lost())
            && responds(**other);
        **other != node && is_up && !is_draining(state, **other)
    };
    let staying = voters.iter().filter(stays).count();
    let majority = voters.len() / 2 + 1;
    if voters.contains(&node) && staying < majority {
        all.push(format!(
            "another voter to start or resume: without the draining nodes, {staying} of {} would remain, and the quorum is {majority}",
            voters.len()
        ));
    }
    all
}

fn is_draining(state: &State, node: NodeId) -> bool {
    (state.nodes.get(&node)).is_some_and(|one| one.state == NodeState::Draining)
}

#[cfg(test)]
mod tests {
    use flotilla_model::command::Command;

    use super::*;
    use crate::fixture::World;

    const CLOSED: Option<Remaining> = Some(Remaining {
        sessions: 0,
        forwarded: 0,
        recordings: 0,
        copies_history: false,
        is_closed: true,
    });

    fn three_nodes() -> World {
        let mut world = World::new();
        world.apply(Command::PutNode(flotilla_model::fixture::node(3)));
        world
    }

    fn set(world: &mut World, node: u64, state: NodeState) {
        world.apply(Command::SetNodeState {
            node: NodeId(node),
            state,
        });
    }

    #[test]
    fn node_is_drained_only_if_its_stop_keeps_the_quorum() {
        let mut world = three_nodes();
        let voters = [1, 2, 3].map(NodeId).into();
        let waits = |world: &World, node, silent| {
            waits_for(&world.state, NodeId(node), CLOSED, &voters, |one| {
                one != NodeId(silent)
            })
        };
        set(&mut world, 3, NodeState::Draining);
        assert_eq!(waits(&world, 3, 0), [""; 0]);
        let quorum = [
            "another voter to start or resume: without the draining nodes, 1 of 3 would remain, and the quorum is 2",
        ];
        assert_eq!(waits(&world, 3, 2), quorum);
        set(&mut world, 2, NodeState::Draining);
        assert_eq!(waits(&world, 2, 0), quorum);
        assert_eq!(waits(&world, 3, 0), quorum);
    }

    #[test]
    fn drain_waits_for_every_kind_of_client_and_for_the_end_of_resumes() {
        let mut world = three_nodes();
        set(&mut world, 1, NodeState::Draining);
        set(&mut world, 3, NodeState::Draining);
        let waits = |node, remaining| {
            waits_for(
                &world.state,
                NodeId(node),
                remaining,
                &[NodeId(2)].into(),
                |_| true,
            )
        };
        assert_eq!(waits(1, CLOSED), ["1 client to move or leave"]);
        assert_eq!(waits(3, None), ["an answer from the node"]);
        assert_eq!(
            waits(3, Some(Remaining::default())),
            ["load balancers to notice the drain"]
        );
        let busy = Remaining {
            copies_history: false,
            sessions: 2,
            forwarded: 1,
            recordings: 1,
            is_closed: false,
        };
        assert_eq!(
            waits(3, Some(busy)),
            [
                "2 clients to move or leave",
                "1 forwarded connection to close, or to move through a URL that leads to another node",
                "1 recording to move or be stored"
            ]
        );
    }

    #[test]
    fn node_refuses_resumes_once_it_has_been_empty_for_a_while() {
        let mut world = three_nodes();
        let mut closer = Closer::new(NodeId(3), Duration::from_secs(2));
        let start = Instant::now();
        let mut is_closed = |world: &World, ms, has_clients| {
            closer.is_closed(start + Duration::from_millis(ms), &world.state, || {
                has_clients
            })
        };
        assert!(!is_closed(&world, 0, false));
        set(&mut world, 3, NodeState::Draining);
        for (ms, has_clients, expected) in [
            (100, false, false),
            (2000, true, false),
            (2900, false, false),
            (3000, false, true),
        ] {
            assert_eq!(is_closed(&world, ms, has_clients), expected, "{ms}");
        }
        set(&mut world, 3, NodeState::Serving);
        assert!(!is_closed(&world, 3100, false));
    }
}
