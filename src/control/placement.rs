//! Chooses the node that serves a client, whichever node its load balancer has picked.
//!
//! A small room stays on one node, which saves the relays. Nodes with the same state make the same
//! choice, so clients that arrive together need no agreement. `node/api/forwarder.rs` passes the
//! client's connection on. See `docs/adr/colocation.md`.

use std::cmp::Reverse;
use std::time::Duration;

use flotilla_model::State;
use flotilla_model::cluster::{Node, NodeState};
use flotilla_model::id::{Identity, NodeId, RoomName};
use flotilla_model::participant::Participant;
use flotilla_model::room::Room;
use flotilla_model::routing::weight;
use thiserror::Error;

use crate::pressure::{Cause, FULL, OVERLOADED, Pressure};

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
    /// The node that has asked the client to move. See [`crate::rebalance`].
    pub leaves: Option<NodeId>,
}

/// What a client asks of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Demand {
    /// A new session.
    Join,
    /// A full reconnect or a room move, with a token that a node has refreshed.
    Rejoin,
    /// The replacement of the client's own session on this node.
    Replace,
}

/// A node's load and limits, as far as they concern one room. A limit of 0 is off.
#[derive(Clone, Copy, Debug, Default)]
pub struct Occupancy {
    /// The node's sessions.
    pub sessions: usize,
    /// `limit.num_participants`.
    pub sessions_max: usize,
    /// Whether `limit.num_tracks` or `limit.bytes_per_sec` is reached.
    pub has_reached_limit: bool,
    /// Whether the node has reached its rate of new calls ([`crate::pressure::backlog`]).
    pub has_backlog: bool,
    /// See [`crate::pressure::Gauge::admission`].
    pub pressure: Pressure,
    /// See [`Stage::of`].
    pub stage: Stage,
}

/// How far a call has come.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Stage {
    /// The room has no client on any node.
    #[default]
    New,
    /// Its first participant waits for the second one, such as an agent.
    Waiting,
    /// It has at least two participants, or viewers.
    Running,
}

impl Stage {
    /// Returns the stage of the room `name`. Hidden participants, such as recorders, do not make a call.
    #[must_use]
    pub fn of(state: &State, name: &RoomName) -> Self {
        let Some(room) = state
            .rooms
            .get(name)
            .filter(|room| room.nodes().next().is_some())
        else {
            return Self::New;
        };
        let mut visible = room
            .participants
            .values()
            .filter(|one| !one.permission.hidden);
        // Hidden participants must not be a way around the limit either.
        if room.audience_nodes().is_empty()
            && room.participants.len() < 4
            && visible.nth(1).is_none()
        {
            Self::Waiting
        } else {
            Self::Running
        }
    }
}

/// Why a node accepts no further participant. The client gets the text.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum Full {
    /// See [`Occupancy::sessions_max`].
    #[error("this node is full")]
    Sessions,
    /// See [`Occupancy::has_reached_limit`]. The text is LiveKit's.
    #[error("node has exceeded its configured limit")]
    Limit,
    /// The pressure is too high, for this cause.
    #[error("this node is full: {0}")]
    Pressure(Cause),
}

/// Returns why a node with this occupancy refuses a client.
#[must_use]
pub fn fullness(node: Occupancy, demand: Demand) -> Option<Full> {
    let refuses = match node.stage {
        Stage::New => node.pressure.percent >= FULL,
        // A caller without its agent would waste the work that its join has cost.
        Stage::Waiting => node.pressure.is_sick(),
        Stage::Running => node.pressure.percent >= OVERLOADED,
    };
    match demand {
        // A replaced session adds no load.
        Demand::Replace => None,
        _ if (1..=node.sessions).contains(&node.sessions_max) => Some(Full::Sessions),
        // Some SDKs need a full reconnect for a takeover, so the load must not refuse it.
        Demand::Rejoin => None,
        Demand::Join if node.has_reached_limit => Some(Full::Limit),
        Demand::Join if refuses => Some(Full::Pressure(node.pressure.cause)),
        Demand::Join => {
            (node.has_backlog && node.stage == Stage::New).then_some(Full::Pressure(Cause::Commits))
        }
    }
}

/// The subscriptions that the joins of a node may be setting up at once, for each of its shards.
pub const JOIN_WORK_MAX: u32 = 512;
/// A join with fewer new subscriptions needs no turn, so a large meeting delays no call.
const JOIN_WORK_MIN: usize = 32;
/// How long a join waits for its turn. Native SDKs give up after 5 s.
pub const TURN_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the share of [`JOIN_WORK_MAX`] that a join to `room` on `node` takes, or `None` if it needs no turn.
#[must_use]
pub fn join_work(room: &Room, node: NodeId, (subscribes, publishes): (bool, bool)) -> Option<u32> {
    let tracks = room.publishers.len();
    let here = room.homes.get(&node).map_or(0, |count| *count as usize);
    // Most tokens allow publishing. Where few have published, the newcomer is unlikely to.
    let work = tracks * usize::from(subscribes) + here.min(tracks) * usize::from(publishes);
    (work >= JOIN_WORK_MIN).then(|| work.min(JOIN_WORK_MAX as usize) as u32)
}

/// Whether `room`, with `joining` more participants, is small enough for one node of this region.
#[must_use]
pub fn is_small(state: &State, room: &Room, joining: u32, colocate_up_to: u32) -> bool {
    let local = (room.homes.iter()).filter(|(home, _)| state.nodes.contains_key(*home));
    let count: u32 = local.map(|(_, count)| count).sum();
    room.audience_nodes().is_empty() && count + joining <= colocate_up_to
}

/// Returns the nodes that should serve a client, best first. The first that accepts it does so.
///
/// `pressure_of` is `None` for an unreachable node.
pub fn candidates(
    state: &State,
    arrival: Arrival<'_>,
    colocate_up_to: u32,
    pressure_of: impl Fn(NodeId) -> Option<Pressure>,
) -> Vec<NodeId> {
    let room = state.rooms.get(arrival.room);
    let joining = arrival.resumes.is_none();
    let colocates = colocate_up_to > 0
        && room.is_none_or(|room| is_small(state, room, joining.into(), colocate_up_to));
    let pressure = |node| pressure_of(node).unwrap_or_default();
    let is_fit = |node| {
        let has_room = room.is_some_and(|room| room.homes.contains_key(&node));
        let is_unfit = if has_room {
            pressure(node).drains_all()
        } else {
            pressure(node).is_sick()
        };
        !is_unfit && arrival.leaves != Some(node)
    };
    if !colocates && !joining && is_fit(arrival.node) {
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
            is_fit(node.id),
            is_first,
            served.len(),
            Reverse(pressure(node.id).class()),
            standby == Some(node.id),
            weight(arrival.room.placement_key(), node.id),
        )
    };
    let mut nodes: Vec<_> = (state.nodes.values())
        .filter(|node| node.state == NodeState::Serving)
        .filter(|node| node.id == arrival.node || pressure_of(node.id).is_some())
        .collect();
    nodes.sort_by_cached_key(|node| Reverse(rank(node)));
    let ids = nodes.iter().map(|node| node.id);
    ids.take(CANDIDATES_MAX).collect()
}

/// Whether `node` should pass on a resume that it got from `forwarder`. `home` is the healthy node that serves the client.
///
/// A sick forwarder's copy of the log may be too old to name that home. The room would then move a second time.
pub fn is_misdirected(
    node: NodeId,
    forwarder: NodeId,
    home: Option<NodeId>,
    pressure_of: impl Fn(NodeId) -> Option<Pressure>,
) -> bool {
    let is_sick = |node| pressure_of(node).is_some_and(Pressure::drains_all);
    is_sick(forwarder) && !is_sick(node) && home.is_some_and(|home| home != node)
}

#[cfg(test)]
mod tests {
    use flotilla_model::cluster::LossCause;
    use flotilla_model::command::{Command, LoggedCommand};
    use flotilla_model::fixture::{join, node, publish, track};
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
                leaves: None,
            };
            candidates(state, arrival, up_to, |_| Some(Pressure::default()))[0].0
        })
    }

    #[test]
    fn new_rooms_are_refused_first_and_resumes_never() {
        let below = Occupancy {
            sessions: 9,
            sessions_max: 10,
            ..Occupancy::default()
        };
        let at = |percent, cause| Occupancy {
            pressure: Pressure::new(percent, cause),
            ..below
        };
        // Whether a new, a waiting and a running room refuse a join, and whether any refuses a full reconnect.
        for (node, joins, rejoin) in [
            (at(69, Cause::Media), [false; 3], false),
            (at(70, Cause::Media), [true, false, false], false),
            (at(90, Cause::Memory), [true, false, true], false),
            (at(100, Cause::Media), [true, false, true], false),
            (at(100, Cause::Disk), [true; 3], false),
            (
                Occupancy {
                    has_backlog: true,
                    ..below
                },
                [true, false, false],
                false,
            ),
            (
                Occupancy {
                    has_reached_limit: true,
                    ..below
                },
                [true; 3],
                false,
            ),
            (
                Occupancy {
                    sessions: 10,
                    ..below
                },
                [true; 3],
                true,
            ),
            (
                Occupancy {
                    sessions_max: 0,
                    ..below
                },
                [false; 3],
                false,
            ),
        ] {
            for (stage, join) in [Stage::New, Stage::Waiting, Stage::Running]
                .into_iter()
                .zip(joins)
            {
                let refuses = |demand| fullness(Occupancy { stage, ..node }, demand).is_some();
                let answers = [Demand::Join, Demand::Rejoin, Demand::Replace].map(refuses);
                assert_eq!(answers, [join, rejoin, false], "{node:?}, {stage:?}");
            }
        }
        let stages =
            [&[][..], &[1], &[1, 2]].map(|homes| Stage::of(&region(homes), &"room".into()));
        assert_eq!(stages, [Stage::New, Stage::Waiting, Stage::Running]);
    }

    #[test]
    fn resume_stays_on_a_full_home_and_leaves_a_sick_one_for_a_node_with_room() {
        let state = region(&[1, 1]);
        for (home, others, is_leaving, up_to, expected) in [
            (Cause::Media, Cause::Media, false, 16, 1),
            (Cause::Media, Cause::Media, true, 16, 4),
            (Cause::Media, Cause::Media, true, 0, 4),
            (Cause::Disk, Cause::Media, false, 16, 4),
            (Cause::Disk, Cause::Media, false, 0, 4),
            (Cause::Disk, Cause::Disk, false, 16, 1),
            (Cause::UdpPort, Cause::Media, false, 16, 1),
        ] {
            let pressure_of = |node: NodeId| match node.0 {
                1 => Some(Pressure::new(100, home)),
                4 if others == Cause::Media => Some(Pressure::new(10, others)),
                _ => Some(Pressure::new(100, others)),
            };
            let room = "room".into();
            let identity = "p0".into();
            let arrival = Arrival {
                node: NodeId(1),
                room: &room,
                resumes: Some(&identity),
                leaves: is_leaving.then_some(NodeId(1)),
            };
            assert_eq!(
                candidates(&state, arrival, up_to, pressure_of)[0],
                NodeId(expected)
            );
        }
    }

    #[test]
    fn resume_takes_a_second_hop_only_from_a_sick_node_to_a_healthy_home() {
        // Node 1 has passed the resume to node 2.
        for (sick, home, expected) in [
            (&[1][..], Some(3), true),
            (&[1], Some(2), false),
            (&[1], None, false),
            (&[], Some(3), false),
            (&[1, 2], Some(3), false),
        ] {
            let pressure_of = |node: NodeId| {
                let percent = if sick.contains(&node.0) { 100 } else { 0 };
                Some(Pressure::new(percent, Cause::Disk))
            };
            let passes_on = is_misdirected(NodeId(2), NodeId(1), home.map(NodeId), pressure_of);
            assert_eq!(passes_on, expected, "{sick:?}, {home:?}");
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
    fn only_a_join_with_many_subscriptions_needs_a_turn() {
        let mut state = region(&[1; 40]);
        let room = &state.rooms[&RoomName::from("room")];
        assert_eq!(join_work(room, NodeId(1), (true, true)), None);
        for number in 0..20 {
            let track = track(&format!("TR_{number}"));
            apply(&mut state, publish("room", &format!("p{number}"), track));
        }
        let room = &state.rooms[&RoomName::from("room")];
        assert_eq!(join_work(room, NodeId(1), (true, true)), Some(40));
        assert_eq!(join_work(room, NodeId(1), (false, true)), None);
        assert_eq!(join_work(room, NodeId(1), (true, false)), None);
        assert_eq!(join_work(room, NodeId(2), (true, true)), None);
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
