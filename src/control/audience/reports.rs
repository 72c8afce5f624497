//! The reports about one room that a node sends and receives. They replace a directory of viewers.
//!
//! A node with viewers reports once a second if anything changed, and otherwise every five seconds.
//!
//! A report has the node's viewer counts and chat rate, the changes of chat senders, 32 bytes for
//! each join or resume, and 16 for each ended session. The latter keep a token from resuming after
//! the node's loss. The log lists a node as an audience node until 20 s after its last viewer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use flotilla_model::State;
use flotilla_model::cluster::{LossCause, NodeState};
use flotilla_model::holders::RoomHash;
use flotilla_model::id::{NodeId, Region, RoomName};
use flotilla_model::room::Room;
use flotilla_model::routing::mix;

use super::Arrival;

/// Interval between two calls of [`Reports::tick`].
pub const INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which an unchanged report is repeated, for nodes that have started since.
const REPEAT_INTERVAL: Duration = Duration::from_secs(5);
/// A node's chat rate counts for this long after its report.
const RATE_LIFETIME: Duration = Duration::from_millis(2500);

/// How long after a node's loss its viewers keep their seats, and may resume with their tokens. It
/// ends well before the standby posts their departure.
pub const RESERVATION: Duration = Duration::from_secs(45);

/// A room remembers at least this many ended sessions, and at most twice as many.
const ENDED_MIN: usize = 100_000;

/// A viewer's session on one node: that node, and [`Arrival::session`].
pub type NodeSession = (NodeId, u64);

/// Minimum rate of broadcast packets per second: one message of LiveKit's chat component.
const PACKETS_PER_SECOND_MIN: u32 = 4;

/// Numbers of broadcast packets: reliable ones, and lossy ones.
pub type Packets = [u32; 2];

/// What one node reports about one room.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Report {
    /// The node's number of viewers, by shard.
    pub viewers: Vec<u32>,
    /// The broadcasts that the node's clients outside the stage sent in the last interval.
    pub broadcasts: Packets,
    /// The joins and resumes since the last report.
    pub arrivals: Vec<Arrival>,
    /// The sessions that have ended since the last report. One of another node belongs to a viewer that
    /// has returned from that lost or silent node.
    pub ended: BTreeSet<NodeSession>,
}

/// The counts and chat rates of one room, as one node knows them.
#[derive(Debug)]
pub struct Reports {
    node: NodeId,
    /// This node's next report. Its `viewers` are always current.
    own: Report,
    /// The last report sent, without its arrivals.
    sent: Report,
    sent_at: Option<Instant>,
    is_requested: bool,
    /// The room's replicas at the last tick.
    replicas: Vec<Region>,
    /// The last report of each other node, without its arrivals.
    received: BTreeMap<NodeId, (Instant, Report)>,
    /// The seats of the viewers that lost nodes had.
    reserved: BTreeMap<NodeId, Reservation>,
    /// The sessions whose tokens no longer resume or claim a seat: the newer ones, and the older ones.
    ended: [BTreeSet<NodeSession>; 2],
    /// The sums over `received`, as of the last tick or report.
    others: Totals,
    /// The lossy packets that reached the audience in this interval.
    admitted: u32,
    /// The deliveries that one broadcast packet costs the busiest shard, as of the last tick.
    fan_out: u32,
    /// Whether the count has changed since [`Self::take_changed`], even if it has changed back.
    has_changed: bool,
    /// Number of random draws so far.
    draws: u64,
}

#[derive(Clone, Copy, Debug)]
struct Reservation {
    seats: u32,
    until: Instant,
    /// Whether the node is only in an unreachable region, and may still have these viewers.
    is_provisional: bool,
}

#[derive(Clone, Copy, Default, Debug)]
struct Totals {
    viewers: u32,
    broadcasts: Packets,
}

impl Report {
    fn total(&self) -> u32 {
        self.viewers
            .iter()
            .fold(0, |sum, count| sum.saturating_add(*count))
    }
}

/// Returns the nodes that get the reports of `node`: all others in the room's replicas, unless they are lost.
pub fn recipients<'a>(
    state: &'a State,
    room: &RoomName,
    node: NodeId,
) -> impl Iterator<Item = NodeId> + use<'a> {
    let replicas = state.regions.replicas(RoomHash::of(room));
    let remote = state
        .regions
        .nodes
        .values()
        .filter(move |other| replicas.contains(&&other.region));
    let others = state.nodes.values().chain(remote);
    let others = others.filter(move |other| other.id != node && !other.state.is_lost());
    others.map(|other| other.id)
}

impl Reports {
    /// Creates the state of `node`, which has no viewers yet.
    #[must_use]
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            own: Report::default(),
            sent: Report::default(),
            sent_at: None,
            is_requested: false,
            replicas: Vec::new(),
            received: BTreeMap::new(),
            reserved: BTreeMap::new(),
            ended: Default::default(),
            others: Totals::default(),
            admitted: 0,
            fan_out: 0,
            has_changed: false,
            draws: 0,
        }
    }

    /// Counts a viewer that has joined or resumed on `shard`.
    pub fn add(&mut self, shard: u16, arrival: Arrival) {
        let viewers = &mut self.own.viewers;
        let shard = usize::from(shard);
        viewers.resize(viewers.len().max(shard + 1), 0);
        viewers[shard] += 1;
        self.has_changed = true;
        self.handle_begun((self.node, arrival.session));
        self.repeat(arrival);
    }

    /// Reports an arrival again, because another node has reported an older one of that identity.
    pub fn repeat(&mut self, arrival: Arrival) {
        self.own.arrivals.push(arrival);
    }

    /// Stops counting a viewer of `shard`.
    pub fn remove(&mut self, shard: u16) {
        if let Some(count) = self.own.viewers.get_mut(usize::from(shard)) {
            *count = count.saturating_sub(1);
            self.has_changed = true;
        }
    }

    /// Records that a session has begun on its node, perhaps for the second time.
    fn handle_begun(&mut self, session: NodeSession) {
        for ended in self.ended.iter_mut().chain([&mut self.own.ended]) {
            ended.remove(&session);
        }
    }

    /// Handles an entry of [`Report::arrivals`] from the node `from`.
    pub fn handle_arrival(&mut self, from: NodeId, arrival: &Arrival) {
        self.handle_begun((from, arrival.session));
        // A node that was lost has returned, and one of its viewers has resumed there.
        if arrival.joined_at < arrival.arrived_at && self.reserved.contains_key(&from) {
            self.free_seat(from);
        }
    }

    /// Reports that a viewer has left this node, with [`Arrival::session`].
    pub fn end(&mut self, session: u64) {
        self.own.ended.insert((self.node, session));
        self.remember((self.node, session));
    }

    /// Handles an entry of [`Report::ended`] from the node `from`.
    pub fn handle_ended(&mut self, from: NodeId, session: NodeSession) {
        if self.remember(session) && session.0 != from {
            self.free_seat(session.0);
        }
    }

    /// Records an ended session. Returns false if it is already known.
    fn remember(&mut self, session: NodeSession) -> bool {
        let [newer, older] = &mut self.ended;
        if newer.len() >= ENDED_MIN {
            *older = std::mem::take(newer);
        }
        !older.contains(&session) && newer.insert(session)
    }

    /// Returns whether a viewer has joined or left any node since the last call. A client may then
    /// have an intermediate count, even if the total is the same as before.
    pub fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// Returns the number of viewers on all nodes. Those of other nodes are a second old.
    #[must_use]
    pub fn viewers(&self) -> u32 {
        self.others.viewers.saturating_add(self.own.total())
    }

    /// Returns the seats that viewers occupy, with those kept for the viewers of lost nodes.
    #[must_use]
    pub fn seats(&self) -> u32 {
        let reserved = self.reserved.values().map(|one| one.seats);
        reserved.fold(self.viewers(), u32::saturating_add)
    }

    /// Keeps the seats of the viewers that `node` has lost for [`RESERVATION`]. For this node itself,
    /// call it before the viewers are removed.
    pub fn reserve(&mut self, now: Instant, state: &State, node: NodeId) {
        let reported = self
            .received
            .remove(&node)
            .map_or(0, |(_, report)| report.total());
        self.others.viewers = self.others.viewers.saturating_sub(reported);
        let seats = if node == self.node {
            self.own.total()
        } else {
            reported
        };
        let record = state.node(node);
        // A node that stops has sent its viewers away, perhaps after its last report.
        let stopped = NodeState::Lost {
            cause: LossCause::Stopped,
        };
        if seats > 0 && record.is_none_or(|record| record.state != stopped) {
            let is_provisional =
                record.is_some_and(|record| state.regions.is_unreachable(&record.region));
            self.reserved.insert(
                node,
                Reservation {
                    seats,
                    until: now + RESERVATION,
                    is_provisional,
                },
            );
        }
    }

    /// Ends a session on a lost or silent node, because its viewer returns here. Returns whether that has
    /// freed a seat, or `None` if the session had already ended.
    pub fn claim_seat(&mut self, session: NodeSession) -> Option<bool> {
        self.remember(session).then(|| {
            self.own.ended.insert(session);
            self.free_seat(session.0)
        })
    }

    fn free_seat(&mut self, former: NodeId) -> bool {
        if let Some(reservation) = self.reserved.get_mut(&former) {
            let had_seat = reservation.seats > 0;
            reservation.seats -= u32::from(had_seat);
            return had_seat;
        }
        // A viewer can return before its node is declared lost.
        let reports = self.received.get_mut(&former).into_iter();
        let mut shards = reports.flat_map(|(_, report)| &mut report.viewers);
        let Some(count) = shards.find(|count| **count > 0) else {
            return false;
        };
        *count -= 1;
        self.others.viewers = self.others.viewers.saturating_sub(1);
        true
    }

    /// Returns each node's number of viewers, by shard.
    pub fn by_node(&self) -> impl Iterator<Item = (NodeId, &[u32])> {
        let others = self.received.iter();
        let others = others.map(|(node, (_, report))| (*node, &*report.viewers));
        others.chain([(self.node, &*self.own.viewers)])
    }

    /// Stores the count and chat rate in another node's report.
    pub fn handle_report(
        &mut self,
        now: Instant,
        from: NodeId,
        viewers: &[u32],
        broadcasts: Packets,
    ) {
        let report = Report {
            viewers: viewers.to_vec(),
            broadcasts,
            ..Report::default()
        };
        self.reserved
            .retain(|node, one| *node != from || !one.is_provisional);
        let added = report.total();
        let replaced = self.received.insert(from, (now, report));
        let removed = replaced.map_or(0, |(_, report)| report.total());
        self.has_changed |= added != removed;
        self.others.viewers = (self.others.viewers.saturating_sub(removed)).saturating_add(added);
    }

    /// Forgets the reports of nodes that have left the room's audience nodes, or whose region is
    /// unreachable. A recent report stays while its node serves, because it may have overtaken the
    /// node's entry in the log.
    pub fn retain(&mut self, now: Instant, state: &State, room: &Room) {
        self.reserved.retain(|_, one| now < one.until);
        let lost = self.received.iter().filter(|(node, (at, _))| {
            state.node(**node).is_none_or(|node| {
                node.state.is_lost()
                    || *at + RATE_LIFETIME <= now && state.regions.is_unreachable(&node.region)
            })
        });
        for node in lost.map(|(node, _)| *node).collect::<Vec<_>>() {
            self.reserve(now, state, node);
        }
        self.others = Totals::default();
        self.received.retain(|node, (at, report)| {
            let is_recent = now < *at + RATE_LIFETIME;
            let stays = is_recent || room.audience_nodes().contains(node);
            let Totals {
                viewers,
                broadcasts,
            } = &mut self.others;
            if stays {
                *viewers = viewers.saturating_add(report.total());
                for (sum, count) in broadcasts.iter_mut().zip(report.broadcasts) {
                    *sum = sum.saturating_add(count * u32::from(is_recent));
                }
            }
            stays
        });
    }

    /// Makes the next tick return a report.
    pub fn request_report(&mut self) {
        self.is_requested = true;
    }

    /// Ends an interval. Returns the report to send to [`recipients`], if one is due.
    pub fn tick(&mut self, now: Instant, state: &State, room: &Room) -> Option<Report> {
        self.retain(now, state, room);
        self.admitted = 0;
        let viewers = self.by_node().flat_map(|(_, shards)| shards).max();
        let logged = room.homes.values().max();
        let nodes = room.audience_nodes().len() as u32;
        self.fan_out = viewers
            .into_iter()
            .chain(logged)
            .fold(nodes, |sum, one| sum.saturating_add(*one));
        let report = Report {
            viewers: self.own.viewers.clone(),
            broadcasts: std::mem::take(&mut self.own.broadcasts),
            arrivals: std::mem::take(&mut self.own.arrivals),
            ended: std::mem::take(&mut self.own.ended),
        };
        let is_old = self.sent_at.is_none_or(|at| at + REPEAT_INTERVAL <= now);
        let replicas = state.regions.replicas(RoomHash::of(&room.name));
        let has_new_replica = room.audience_nodes().contains(&self.node)
            && replicas
                .iter()
                .any(|region| !self.replicas.contains(region));
        self.replicas = replicas.into_iter().cloned().collect();
        // A new replica gets two reports, because the first may overtake the room.
        let is_due = std::mem::replace(&mut self.is_requested, has_new_replica)
            || has_new_replica
            || is_old && report.total() > 0;
        if report == self.sent && report.broadcasts == [0; 2] && !is_due {
            return None;
        }
        self.sent.viewers.clone_from(&report.viewers);
        self.sent.broadcasts = report.broadcasts;
        self.sent_at = Some(now);
        Some(report)
    }

    /// Whether there is nothing to report or to count.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.received.is_empty() && self.sent.total() == 0 && self.seats() == 0
    }

    /// Returns how many broadcast packets per second cost the busiest shard `deliveries_per_second`.
    #[must_use]
    pub fn packet_rate(&self, deliveries_per_second: u32) -> u32 {
        (deliveries_per_second / self.fan_out.max(1)).max(PACKETS_PER_SECOND_MIN)
    }

    /// Returns the packets of a class that this node and all nodes offer per interval.
    fn offered(&self, class: usize) -> (u32, u32) {
        let own = self.own.broadcasts[class].max(self.sent.broadcasts[class]);
        (own, own.saturating_add(self.others.broadcasts[class]))
    }

    /// Returns the time between two of this node's reliable broadcast packets. All nodes share `per_second` in
    /// proportion to their demand.
    #[must_use]
    pub fn packet_interval(&self, per_second: u32) -> Duration {
        let (own, all) = self.offered(0);
        // What the other nodes leave unused is free.
        let unused = per_second.saturating_sub(all - own);
        let share = f64::from(per_second) * f64::from(own.max(1))
            / f64::from(all.saturating_add(u32::from(own == 0)));
        INTERVAL.div_f64(share.max(unused.into()))
    }

    /// Counts a reliable broadcast packet from a client outside the stage.
    pub const fn note_reliable(&mut self) {
        self.own.broadcasts[0] = self.own.broadcasts[0].saturating_add(1);
    }

    /// Adds the reliable packets that still wait to this interval's demand. Call it before [`Self::tick`].
    pub fn note_waiting(&mut self, packets: u32) {
        // A long queue must not take the other nodes' shares.
        let (_, all) = self.offered(0);
        let counted = packets.min(
            PACKETS_PER_SECOND_MIN
                .max(self.own.broadcasts[0])
                .max(all / 8),
        );
        self.own.broadcasts[0] = self.own.broadcasts[0].saturating_add(counted);
    }

    /// Counts a lossy broadcast of `packets` from a client outside the stage, and returns whether it reaches the
    /// audience. All nodes together admit what reliable packets leave of `per_second`, in proportion to their rates.
    pub fn admit_lossy(&mut self, packets: u32, per_second: u32) -> bool {
        self.own.broadcasts[1] = self.own.broadcasts[1].saturating_add(packets);
        self.draws += 1;
        let available = per_second.saturating_sub(self.offered(0).1);
        // Draw at random, because a node's share can be far below one message per interval.
        let draw = mix(mix(self.node.0) ^ self.draws) % u64::from(self.offered(1).1.max(1));
        let is_admitted = draw < available.into() && self.admitted < available;
        if is_admitted {
            self.admitted = self.admitted.saturating_add(packets);
        }
        is_admitted
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::command::Command;
    use flotilla_model::id::UnixMillis;

    use super::*;
    use crate::audience::IdentityHash;
    use crate::fixture::World;

    const ARRIVAL: Arrival = Arrival {
        identity: IdentityHash(1),
        joined_at: UnixMillis(2),
        session: 3,
        arrived_at: UnixMillis(2),
    };

    fn room(world: &World) -> &Room {
        world.state.rooms.values().next().expect("one room")
    }

    fn set_audience_node(world: &mut World, node: u64, has_viewers: bool) {
        world.apply(Command::SetAudienceNode {
            room: room(world).name.clone(),
            node: NodeId(node),
            has_viewers,
        });
    }

    #[test]
    fn node_reports_changes_each_second_and_an_unchanged_count_every_five() {
        let world = World::new();
        let start = Instant::now();
        let mut reports = Reports::new(NodeId(1));
        let tick = |reports: &mut Reports, second| {
            reports.tick(start + INTERVAL * second, &world.state, room(&world))
        };
        assert_eq!(tick(&mut reports, 0), None);
        reports.add(1, ARRIVAL);
        let first = tick(&mut reports, 1).expect("a viewer has joined");
        assert_eq!((first.viewers, first.arrivals), (vec![0, 1], vec![ARRIVAL]));
        let sent: Vec<_> = (2..12)
            .filter(|at| tick(&mut reports, *at).is_some())
            .collect();
        assert_eq!(sent, [6, 11]);
        reports.remove(1);
        assert!(!reports.is_empty());
        assert_eq!(tick(&mut reports, 12).map(|last| last.total()), Some(0));
        assert!(reports.is_empty() && tick(&mut reports, 30).is_none());
    }

    #[test]
    fn viewer_that_moves_between_nodes_counts_as_a_change() {
        let mut reports = Reports::new(NodeId(1));
        let now = Instant::now();
        reports.handle_report(now, NodeId(2), &[1], [0; 2]);
        assert!(reports.take_changed());
        reports.handle_report(now, NodeId(2), &[1], [0; 2]);
        assert!(!reports.take_changed());
        reports.add(0, ARRIVAL);
        reports.handle_report(now, NodeId(2), &[0], [0; 2]);
        assert_eq!((reports.viewers(), reports.take_changed()), (1, true));
    }

    #[test]
    fn count_includes_only_the_audience_nodes() {
        let mut world = World::new();
        let now = Instant::now();
        set_audience_node(&mut world, 2, true);
        let mut reports = Reports::new(NodeId(1));
        reports.add(0, ARRIVAL);
        reports.handle_report(now, NodeId(2), &[10, 20], [0; 2]);
        reports.handle_report(now, NodeId(2), &[10, 30], [0; 2]);
        let later = now + REPEAT_INTERVAL;
        reports.retain(later, &world.state, room(&world));
        assert_eq!(reports.viewers(), 41);
        set_audience_node(&mut world, 2, false);
        reports.retain(later, &world.state, room(&world));
        assert_eq!(reports.viewers(), 1);
    }

    #[test]
    fn nodes_share_the_chat_rate_in_proportion_to_their_own_rates() {
        let world = World::new();
        let start = Instant::now();
        let mut nodes = [1, 2].map(|id| Reports::new(NodeId(id)));
        let mut admitted = [0; 2];
        for second in 0..200 {
            let now = start + INTERVAL * second;
            for (at, sent) in [100, 400].into_iter().enumerate() {
                admitted[at] += (0..sent).filter(|_| nodes[at].admit_lossy(1, 5)).count();
                let report = nodes[at].tick(now, &world.state, room(&world));
                let from = nodes[at].node;
                let rate = report.expect("has a rate").broadcasts;
                nodes[1 - at].handle_report(now, from, &[], rate);
            }
        }
        assert!((160..250).contains(&admitted[0]), "{admitted:?}");
        assert!((640..880).contains(&admitted[1]), "{admitted:?}");
        let mut quiet = Reports::new(NodeId(1));
        assert!((0..5).all(|_| quiet.admit_lossy(1, 5)));
        assert!(!quiet.admit_lossy(1, 5));
    }

    #[test]
    fn lossy_packets_get_only_the_rate_that_reliable_ones_leave() {
        let world = World::new();
        let start = Instant::now();
        let mut reports = Reports::new(NodeId(1));
        for second in 0..20 {
            let lossy = (0..100).filter(|_| reports.admit_lossy(1, 20)).count();
            assert!(second == 0 || lossy <= 4, "{lossy}");
            (0..16).for_each(|_| reports.note_reliable());
            reports.tick(start + INTERVAL * second, &world.state, room(&world));
        }
    }

    #[test]
    fn packet_rate_follows_the_shard_with_the_most_viewers() {
        let world = World::new();
        let now = Instant::now();
        let mut reports = Reports::new(NodeId(1));
        for (shards, rate) in [([90, 90], 100..112), ([10, 980], 10..11), ([9000, 0], 4..5)] {
            reports.handle_report(now, NodeId(2), &shards, [0; 2]);
            reports.tick(now, &world.state, room(&world));
            assert!(rate.contains(&reports.packet_rate(10_000)), "{shards:?}");
        }
    }
}
