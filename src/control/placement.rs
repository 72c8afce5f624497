//! Chooses the node that serves a client, whichever node its load balancer has picked.
//!
//! A small room stays on one node, which saves the relays. Nodes with the same state make the same
//! choice, so clients that arrive together need no agreement. `node/api/forward.rs` passes the
//! client's connection on. See `docs/adr/2026-12-30-colocation.md`.

use std::cmp::Reverse;

use flotilla_model::State;
use flotilla_model::cluster::{Node, NodeState};
use flotilla_model::id::{Identity, NodeId, RoomName};
use flotilla_model::participant::Participant;
use flotilla_model::room::Room;
use flotilla_model::routing::weight;
use thiserror::Error;

/// Number of nodes that a client is offered to before the region counts as full.
const CANDIDATES_MAX: usize = 8;

/// A client that has connected to this node.
#[derive(Clone, Copy, Debug)]
pub struct Arrival<'a> {
    /// This node.
    pub node: NodeId,
    /// The client's room.
    pub room: &'a RoomName,
    /// The client's identity if it resumes, or `None` if it joins.
    pub resumes: Option<&'a Identity>,
}

/// What a client asks of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Demand {
    /// A new session.
    Join,
    /// A full reconnect or a room move, with a token that a node has refreshed.
    Rejoin,
    /// A resume, or the replacement of the client's own session on this node.
    Continue,
}

/// A node's load and limits, as far as they concern one room. A limit of 0 is off.
#[derive(Clone, Copy, Debug, Default)]
pub struct Occupancy {
    /// The node's sessions.
    pub sessions: usize,
    /// `limit.num_participants`.
    pub sessions_max: usize,
    /// Whether `limit.num_tracks` or `limit.bytes_per_sec` is reached.
    pub is_overloaded: bool,
    /// Whether the node has reached its rate of new calls ([`crate::backlog`]).
    pub has_backlog: bool,
    /// Whether the room has a client on any node.
    pub is_running: bool,
    /// Whether the room has viewers. They get the least loaded shard, and not the room's.
    pub has_audience: bool,
    /// The load of the room's shard.
    pub room_shard_percent: u32,
    /// The load of the least loaded shard.
    pub least_shard_percent: u32,
    /// `limit.shard_load_percent`.
    pub shard_percent_max: u32,
}

/// Why a node accepts no further participant. The client gets the text.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum Full {
    /// See [`Occupancy::sessions_max`].
    #[error("this node is full")]
    Sessions,
    /// See [`Occupancy::is_overloaded`]. The text is LiveKit's.
    #[error("node has exceeded its configured limit")]
    Overloaded,
    /// See [`Occupancy::shard_percent_max`].
    #[error("this node is full: its media thread is above `limit.shard_load_percent`")]
    Shard,
    /// See [`Occupancy::has_backlog`].
    #[error("this node is full: its commits wait longer than `limit.commit_delay`")]
    Backlog,
}

/// Returns why a node with this occupancy refuses a client.
#[must_use]
pub fn fullness(node: Occupancy, demand: Demand) -> Option<Full> {
    let load = if node.has_audience {
        node.least_shard_percent
    } else {
        node.room_shard_percent
    };
    match demand {
        // Native clients try to resume only once, and a replaced session adds no load.
        Demand::Continue => None,
        _ if (1..=node.sessions).contains(&node.sessions_max) => Some(Full::Sessions),
        // Some SDKs need a full reconnect for a takeover, so the load limits must not refuse it.
        Demand::Rejoin => None,
        Demand::Join if node.is_overloaded => Some(Full::Overloaded),
        // A caller without its agent would waste the work that its join has cost.
        Demand::Join if node.has_backlog && !node.is_running => Some(Full::Backlog),
        Demand::Join => (1..=load)
            .contains(&node.shard_percent_max)
            .then_some(Full::Shard),
    }
}

/// Whether `room`, with `joining` more participants, is small enough for one node of this region.
#[must_use]
pub fn is_small(state: &State, room: &Room, joining: u32, colocate_up_to: u32) -> bool {
    let local = (room.homes.iter()).filter(|(home, _)| state.nodes.contains_key(*home));
    let count: u32 = local.map(|(_, count)| count).sum();
    room.audience_nodes().is_empty() && count + joining <= colocate_up_to
}

/// Returns the nodes that should serve a client, best first. The first that accepts it does so.
pub fn candidates(
    state: &State,
    arrival: Arrival<'_>,
    colocate_up_to: u32,
    is_reachable: impl Fn(NodeId) -> bool,
) -> Vec<NodeId> {
    let room = state.rooms.get(arrival.room);
    let joining = arrival.resumes.is_none();
    let colocates = colocate_up_to > 0
        && room.is_none_or(|room| is_small(state, room, joining.into(), colocate_up_to));
    if !colocates && !joining {
        return vec![arrival.node];
    }
    // A client may resume before the log has moved its room to the standby.
    let resuming = room
        .zip(arrival.resumes)
        .and_then(|(room, identity)| room.participants.get(identity));
    let standby = resuming.and_then(|one| one.presence.standby);
    let rank = |node: &Node| {
        // After a crash, each participant waits at its own standby. That says nothing about the
        // room's next node, unless the room has moved there as a whole.
        let is_served =
            |one: &Participant| !one.presence.awaits_client || !node.standby_addresses.is_empty();
        let present = if colocates { room } else { None };
        let present = present
            .into_iter()
            .flat_map(|room| room.participants.at(node.id));
        let served: Vec<_> = present.filter(|one| is_served(one)).collect();
        let is_first = if colocates {
            served
                .iter()
                .any(|one| Some(&one.identity) == arrival.resumes)
        } else {
            node.id == arrival.node
        };
        (
            is_first,
            served.len(),
            standby == Some(node.id),
            weight(arrival.room.as_str(), node.id),
        )
    };
    let mut nodes: Vec<_> = (state.nodes.values())
        .filter(|node| node.state == NodeState::Serving)
        .filter(|node| node.id == arrival.node || is_reachable(node.id))
        .collect();
    nodes.sort_by_cached_key(|node| Reverse(rank(node)));
    let ids = nodes.iter().map(|node| node.id);
    ids.take(CANDIDATES_MAX).collect()
}

#[cfg(test)]
mod tests {
    use flotilla_model::cluster::LossCause;
    use flotilla_model::command::{Command, LoggedCommand};
    use flotilla_model::fixture::{join, node};
    use flotilla_model::id::{BootId, RequestId, UnixMillis};

    use super::*;

    fn apply(state: &mut State, command: Command) {
        let entry = LoggedCommand {
            at: UnixMillis(1),
            request: RequestId(u128::from(state.revision.0) + 1),
            command,
            origin: None,
        };
        state.apply(&entry).result.expect("accepted");
    }

    /// Returns five nodes, and a room with one participant on each of `homes`.
    fn region(homes: &[u64]) -> State {
        let mut state = State::default();
        (1..=5).for_each(|id| apply(&mut state, Command::PutNode(node(id))));
        for (number, home) in homes.iter().enumerate() {
            apply(&mut state, join("room", &format!("p{number}"), *home));
        }
        state
    }

    /// Returns the first choice of each node from 2 to 5.
    fn choices(state: &State, room: &str, resumes: Option<&str>, up_to: u32) -> [u64; 4] {
        let room = room.into();
        let resumes = resumes.map(Identity::from);
        [2, 3, 4, 5].map(|id| {
            let arrival = Arrival {
                node: NodeId(id),
                room: &room,
                resumes: resumes.as_ref(),
            };
            candidates(state, arrival, up_to, |_| true)[0].0
        })
    }

    #[test]
    fn each_limit_refuses_joins_and_none_refuses_a_resume() {
        let below = Occupancy {
            sessions: 9,
            sessions_max: 10,
            room_shard_percent: 89,
            shard_percent_max: 90,
            ..Occupancy::default()
        };
        let with = |change: fn(&mut Occupancy)| {
            let mut node = below;
            change(&mut node);
            node
        };
        let busy = with(|node| node.room_shard_percent = 90);
        let audience = Occupancy {
            has_audience: true,
            ..busy
        };
        for (node, join, rejoin) in [
            (below, None, None),
            (with(|node| node.sessions_max = 0), None, None),
            (with(|node| node.shard_percent_max = 0), None, None),
            (
                with(|node| node.sessions = 10),
                Some(Full::Sessions),
                Some(Full::Sessions),
            ),
            (
                with(|node| node.is_overloaded = true),
                Some(Full::Overloaded),
                None,
            ),
            (busy, Some(Full::Shard), None),
            (audience, None, None),
            (
                Occupancy {
                    has_backlog: true,
                    ..audience
                },
                Some(Full::Backlog),
                None,
            ),
            (
                Occupancy {
                    has_backlog: true,
                    is_running: true,
                    ..audience
                },
                None,
                None,
            ),
            (
                Occupancy {
                    least_shard_percent: 90,
                    ..audience
                },
                Some(Full::Shard),
                None,
            ),
        ] {
            let answers =
                [Demand::Join, Demand::Rejoin, Demand::Continue].map(|one| fullness(node, one));
            assert_eq!(answers, [join, rejoin, None], "{node:?}");
        }
    }

    #[test]
    fn all_nodes_choose_the_same_node_for_a_new_room_and_rooms_spread() {
        let state = region(&[]);
        let mut counts = [0; 6];
        for number in 0..500 {
            let chosen = choices(&state, &format!("room {number}"), None, 16);
            assert_eq!(chosen, [chosen[0]; 4]);
            counts[chosen[0] as usize] += 1;
        }
        assert!(counts[1..].iter().all(|count| (70..130).contains(count)));
    }

    #[test]
    fn client_joins_the_node_of_its_room_until_the_room_is_large() {
        let state = region(&[1, 1, 4]);
        assert_eq!(choices(&state, "room", None, 4), [1; 4]);
        assert_eq!(choices(&state, "room", None, 3), [2, 3, 4, 5]);
        assert_eq!(choices(&state, "new", None, 0), [2, 3, 4, 5]);
        assert_eq!(choices(&state, "room", Some("p2"), 3), [4; 4]);
        assert_eq!(choices(&state, "room", Some("p2"), 2), [2, 3, 4, 5]);
    }

    #[test]
    fn clients_of_a_lost_node_resume_on_one_node() {
        let mut state = region(&[1; 8]);
        let lost = Command::node_lost(NodeId(1), BootId(1), LossCause::Crashed);
        apply(&mut state, lost);
        assert!(state.rooms[&RoomName::from("room")].homes.len() > 1);
        let first = choices(&state, "room", Some("p0"), 16)[0];
        for number in 0..8 {
            let resumes = format!("p{number}");
            assert_eq!(choices(&state, "room", Some(&resumes), 16), [first; 4]);
        }
    }
}
