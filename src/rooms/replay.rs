//! Replays cached reliable messages to participants that join or change home.
//!
//! After a join, each sender's home replays the messages that it sent before it learned of the
//! join.
//!
//! After a move, the new home replays the messages that were in flight to the previous home. It
//! also requests them from other nodes. A viewer's new home does the same, from the time up to which the viewer had
//! acknowledged everything.
//!
//! When a node is lost or restarts, the other nodes replay its messages to recently moved
//! participants. If a message from a lost node arrives late, the receiving node replays it, and its
//! sender's new home passes it on to the other homes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_model::State;
use flotilla_model::id::{
    BootId, Identity, NodeId, ParticipantSid, Revision, RoomName, UnixMillis,
};
use flotilla_model::participant::Participant;
use flotilla_signal::data::{Cache, CachedMessage};
use tracing::trace;

use crate::Rooms;
use crate::client::Membership;
use crate::inbox::Inbox;
use crate::link::{Body, Outgoing, age_ms, ago, boot_of, proto, to_proto};

/// A replay request lists the sequence ranges that this node already has. This limits that list,
/// per sender and cache. Messages in omitted ranges arrive twice.
const RANGES_PER_SENDER: usize = 16;
/// Maximum total number of sequence ranges in a replay request.
const RANGES_MAX: usize = 1024;
/// Number of audience nodes that a viewer's new home asks, beside the room's homes. Each has all broadcasts.
const AUDIENCE_SOURCES: usize = 3;

/// The node and process incarnation that sent a data message. The incarnation matters because a
/// restart empties the node's replay caches.
pub(super) type Origin = (NodeId, BootId);

/// Why this node requests a replay of missed data messages from other nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ReplayCause {
    /// The participant moved here from the given node, and has already received this node's cached
    /// messages.
    Moved(NodeId),
    /// The given node was declared lost. Its messages in the local cache have already been
    /// replayed.
    Lost(NodeId),
    /// The given node has recovered. It got no replay request when the participant moved, because
    /// it was declared lost at that time. The participant may therefore lack that node's messages.
    Recovered(NodeId),
}

/// A participant for which messages are replayed.
#[derive(Clone)]
struct Addressee {
    sid: ParticipantSid,
    identity: Identity,
    home: NodeId,
    /// The log time of a logged participant's join.
    joined_at: UnixMillis,
    /// Older messages were for an earlier client with this sid, or have certainly arrived.
    since: Option<Instant>,
    is_viewer: bool,
}

impl Addressee {
    fn viewer(
        sid: ParticipantSid,
        identity: Identity,
        home: NodeId,
        since: Option<Instant>,
    ) -> Self {
        Self {
            sid,
            identity,
            home,
            joined_at: UnixMillis(0),
            since,
            is_viewer: true,
        }
    }

    /// Returns whether a message is from another participant, for this one, and newer than its client's join.
    fn needs(&self, sent: &CachedMessage) -> bool {
        self.since.is_none_or(|at| at <= sent.at)
            && !sent.is_before(self.joined_at)
            && sent.message.from != self.sid
            && sent.message.is_for(&self.identity)
    }
}

impl<I: Inbox> Rooms<I> {
    fn addressee(&self, name: &RoomName, participant: &Participant) -> Addressee {
        let local = self.rooms.get(name);
        Addressee {
            sid: participant.sid.clone(),
            identity: participant.identity.clone(),
            home: participant.home,
            joined_at: participant.joined_at,
            since: local.and_then(|local| local.rejoined.get(&participant.sid).copied()),
            is_viewer: false,
        }
    }

    /// Replays a message to the participant `sid` on the node `home`, which may be this one.
    fn replay_message(
        &mut self,
        now: Instant,
        name: &RoomName,
        sent: &CachedMessage,
        home: NodeId,
        sid: &ParticipantSid,
    ) {
        if home == self.node {
            self.replay_to(now, name, sid, Arc::clone(&sent.message));
        } else {
            let data = to_proto(now, name, sent, Some(sid), self.revision);
            self.outgoing
                .push(Outgoing::new(&self.state, home, Body::Data(data), true));
        }
    }

    /// Replays missed data messages to a participant that joined `age` ago. Covers only messages
    /// from local participants.
    ///
    /// As in LiveKit, messages from before the join are skipped, because a rejoining client already
    /// received them. Messages from participants that have left are skipped too, because the client
    /// cannot identify their senders.
    pub(super) fn replay(
        &mut self,
        now: Instant,
        name: &RoomName,
        joined: &Participant,
        age: Duration,
    ) {
        if joined.home == self.node {
            self.rooms.entry(name.clone()).or_default();
        }
        let Some(local) = self.rooms.get_mut(name) else {
            return;
        };
        let room = self.state.rooms.get(name);
        let is_due = |sent: &&CachedMessage| {
            let from = &sent.message.from;
            let is_there = room.is_some_and(|room| room.participants.with_sid(from).is_some())
                || local
                    .audience
                    .as_ref()
                    .is_some_and(|one| one.record(from).is_some());
            is_there
                && now.saturating_duration_since(sent.at) <= age
                && sent.message.is_for(&joined.identity)
        };
        let due: Vec<_> = local.cache.replay(now).filter(is_due).cloned().collect();
        if let Some(session) = local.sessions.get_mut(&joined.sid) {
            trace!(participant = %joined.sid, "data delivery enabled after join");
            session.joined = true;
            // A promoted viewer has had messages before, so it also needs those that are still on their way.
            let is_promoted = local
                .clients
                .get(&joined.sid)
                .is_some_and(|one| one.membership == Membership::Viewer);
            let since = if is_promoted {
                Revision(0)
            } else {
                self.revision
            };
            local.set_membership(&joined.sid, Membership::Logged(since));
        }
        for sent in &due {
            self.replay_message(now, name, sent, joined.home, &joined.sid);
        }
    }

    /// Replays cached messages to a client that rejoined under an existing sid. `age` is the time
    /// since the rejoin. Messages from before the rejoin are skipped, because the previous client
    /// may have received them.
    pub(super) fn replay_rejoined(
        &mut self,
        now: Instant,
        name: &RoomName,
        joined: &Participant,
        age: Duration,
    ) {
        self.replay(now, name, joined, age);
        if let (Some(local), Some(at)) = (self.rooms.get_mut(name), now.checked_sub(age)) {
            local.rejoined.insert(joined.sid.clone(), at);
        }
    }

    /// Replays the data messages that a participant may have missed while it moved. The new home
    /// replays its own caches and asks other nodes for theirs. The session drops duplicates.
    pub(super) fn replay_moved(
        &mut self,
        now: Instant,
        name: &RoomName,
        moved: &Participant,
        former: NodeId,
    ) {
        let is_here = moved.home == self.node;
        if is_here {
            self.rooms.entry(name.clone()).or_default();
        }
        let Some(local) = self.rooms.get_mut(name) else {
            return;
        };
        local.moved.insert(
            moved.identity.clone(),
            (moved.sid.clone(), now, self.revision),
        );
        let previous = local.previous_homes.entry(moved.sid.clone()).or_default();
        previous.push(former);
        previous.sort_unstable();
        previous.dedup();
        previous.retain(|node| *node != moved.home);
        if is_here {
            if let Some(session) = local.sessions.get_mut(&moved.sid) {
                session.joined = true;
                local.set_membership(&moved.sid, Membership::Logged(self.revision));
            }
            let moved = self.addressee(name, moved);
            self.replay_cached(now, name, &moved, former, None);
            self.request_replay(now, name, &moved, ReplayCause::Moved(former));
        }
    }

    /// Replays the messages from `since` on to a viewer that resumes here. `former` is its previous home.
    pub(super) fn replay_to_viewer(
        &mut self,
        now: Instant,
        name: &RoomName,
        viewer: &Participant,
        (former, since): (NodeId, Option<Instant>),
    ) {
        let viewer = Addressee::viewer(
            viewer.sid.clone(),
            viewer.identity.clone(),
            self.node,
            since,
        );
        self.replay_cached(now, name, &viewer, former, None);
        self.request_replay(now, name, &viewer, ReplayCause::Moved(former));
    }

    /// Replays the cached data messages that a participant may have missed while moving away from
    /// node `former`.
    ///
    /// The new home and the previous home replay everything that they have cached. This covers
    /// senders on nodes that are unreachable but not yet declared lost.
    ///
    /// Every other node replays its own messages, those from `former`, and those from nodes that
    /// can no longer replay.
    fn replay_cached(
        &mut self,
        now: Instant,
        name: &RoomName,
        moved: &Addressee,
        former: NodeId,
        has: Option<&SequenceRanges<'_>>,
    ) {
        let state = self.state.clone();
        let room = state.rooms.get(name);
        let Some(local) = self.rooms.get_mut(name) else {
            return;
        };
        let is_here = moved.home == self.node;
        let replays_all = is_here || former == self.node || moved.is_viewer;
        let is_due = |sent: &CachedMessage| {
            let message = &sent.message;
            moved.needs(sent)
                && !has.is_some_and(|has| has.contain(message.origin(), message.sequence))
        };
        let mut cached: Vec<CachedMessage> = Vec::new();
        for ((origin, boot), cache) in &mut local.moves {
            let origin_can_replay = boot_of(&state, *origin) == *boot;
            for sent in cache.replay(now) {
                let message = &sent.message;
                let sender = room.and_then(|room| room.participants.get(&message.from_identity));
                let is_ours = replays_all
                    || *origin == self.node
                    || *origin == former
                    || !origin_can_replay
                    || sender.is_none_or(|sender| sender.home != *origin);
                if is_ours && is_due(sent) {
                    cached.push(sent.clone());
                }
            }
        }
        for ((origin, boot), cache) in &mut local.replayed {
            let record = state.node(*origin);
            let origin_can_replay =
                record.is_some_and(|record| record.boot == *boot && !record.state.is_lost());
            if replays_all || *origin == former || !origin_can_replay {
                let due = cache.replay(now);
                cached.extend(due.filter(|sent| is_due(sent)).cloned());
            }
        }
        let mut known = BTreeSet::new();
        for sent in &cached {
            if known.insert((sent.message.origin(), sent.message.sequence)) {
                self.replay_message(now, name, sent, moved.home, &moved.sid);
            }
        }
    }

    /// Asks other nodes to replay the data messages that a local participant may have missed. The
    /// request lists the sequence ranges that this node already has.
    fn request_replay(
        &mut self,
        now: Instant,
        name: &RoomName,
        moved: &Addressee,
        cause: ReplayCause,
    ) {
        let (ReplayCause::Moved(former)
        | ReplayCause::Lost(former)
        | ReplayCause::Recovered(former)) = cause;
        let mut sources = self.takeover_sources(now, name, &moved.sid, former);
        if moved.is_viewer
            && let Some(room) = self.state.rooms.get(name)
        {
            let others = room
                .audience_nodes()
                .iter()
                .filter(|node| ![self.node, former].contains(node));
            sources.extend(others.take(AUDIENCE_SOURCES));
        }
        self.polled.add(now, name);
        let has_late_sender = self.has_moved_session(name);
        let Some(local) = self.rooms.get_mut(name) else {
            return;
        };
        self.last_id += 1;
        let replayed = matches!(cause, ReplayCause::Moved(_)).then_some(&local.replayed);
        let caches = local.moves.iter().chain(replayed.into_iter().flatten());
        let caches = caches.filter(|((origin, _), _)| cause != ReplayCause::Recovered(*origin));
        let runs = caches.flat_map(|(_, cache)| cache.sequence_ranges(RANGES_PER_SENDER));
        let has = runs
            .take(RANGES_MAX)
            .map(|(from, first, last)| proto::SequenceRange {
                from: from.0.clone(),
                first,
                last,
            });
        let request = proto::ReplayRequest {
            room: name.key().to_owned(),
            sid: moved.sid.0.clone(),
            identity: moved.identity.0.clone(),
            former: former.0,
            revision: self.revision.0,
            has: has.collect(),
            request_id: self.last_id,
            viewer_lag_ms: moved
                .is_viewer
                .then(|| moved.since.map_or(u32::MAX, |at| age_ms(now, at))),
        };
        let mut session = local.clients.get_mut(&moved.sid);
        if has_late_sender && let Some(session) = &mut session {
            let pending = (boot_of(&self.state, self.node), request.request_id);
            session.update_replay_requests(now, |open| open.extend([(self.node, pending)]));
            local
                .postponed_ends
                .push((self.node, end_of(request.clone())));
        }
        for record in sources.iter().filter_map(|node| self.state.node(*node)) {
            let node = &record.id;
            let is_meant = match cause {
                ReplayCause::Recovered(back) => *node == back,
                ReplayCause::Moved(_) | ReplayCause::Lost(_) => true,
            };
            if is_meant && !record.state.is_lost() {
                let body = Body::ReplayRequest(request.clone());
                let outgoing = Outgoing::new(&self.state, *node, body, true);
                self.outgoing.push(outgoing);
                if let Some(session) = &mut session {
                    let pending = (record.boot, request.request_id);
                    session.update_replay_requests(now, |open| open.extend([(*node, pending)]));
                }
            }
        }
    }

    /// Keeps a sender's messages in order when it moves. Call it before a message from `origin` is
    /// dispatched. After a gap, the missing messages may still be on the link from a previous home.
    /// The sessions then wait for that node's answer to an empty replay request, which uses the same link.
    /// The messages may also still come from the sender's previous session, on that node or on this one.
    pub(super) fn await_previous_homes(
        &mut self,
        now: Instant,
        name: &RoomName,
        origin: NodeId,
        sender: &ParticipantSid,
        sequence: u32,
    ) {
        let Some(local) = self.rooms.get_mut(name) else {
            return;
        };
        let last = local.dispatched.get(sender).copied().unwrap_or_default();
        if sequence <= last
            || local
                .previous_homes
                .get(sender)
                .is_none_or(|nodes| nodes.contains(&origin))
        {
            return;
        }
        let previous = local.previous_homes.remove(sender).unwrap_or_default();
        if sequence == last + 1 {
            return;
        }
        self.last_id += 1;
        let has_own_session = local.sessions.contains_key(sender);
        let mut own_ends = Vec::new();
        let records = previous.iter().filter_map(|node| self.state.node(*node));
        for record in records
            .filter(|record| (record.id != self.node || has_own_session) && !record.state.is_lost())
        {
            for (sid, session) in local.clients.iter_mut().filter(|(sid, _)| *sid != sender) {
                let request = proto::ReplayRequest {
                    room: name.key().to_owned(),
                    sid: sid.0.clone(),
                    revision: self.revision.0,
                    request_id: self.last_id,
                    ..Default::default()
                };
                let pending = (record.boot, request.request_id);
                if record.id == self.node {
                    own_ends.push((record.id, end_of(request)));
                } else {
                    self.outgoing.push(Outgoing::new(
                        &self.state,
                        record.id,
                        Body::ReplayRequest(request),
                        true,
                    ));
                }
                session.update_replay_requests(now, |open| open.extend([(record.id, pending)]));
            }
        }
        self.polled.add(now, name);
        self.end_replays_after_moved_sessions(now, name, own_ends);
    }

    /// Starts the wait that a moved sender's next message would cause. `last` is its previous home's last number.
    /// SDKs pause after a resume, so the wait then delays nothing.
    pub fn expect_sender(
        &mut self,
        now: Instant,
        name: &RoomName,
        sender: &ParticipantSid,
        last: u32,
    ) {
        let dispatched = self
            .rooms
            .get(name)
            .and_then(|local| local.dispatched.get(sender));
        if dispatched.copied().unwrap_or_default() < last {
            self.await_previous_homes(now, name, self.node, sender, last.saturating_add(1));
        }
    }

    /// Handles a replay request: sends the missing messages, then the end marker.
    pub(super) fn handle_replay_request(
        &mut self,
        now: Instant,
        from: NodeId,
        request: proto::ReplayRequest,
    ) {
        let name = RoomName::from_key(request.room.clone());
        let sid = ParticipantSid(request.sid.clone());
        let room = self.state.rooms.get(&name);
        let moved = match request.viewer_lag_ms {
            Some(lag) => Some(Addressee::viewer(
                sid,
                request.identity.as_str().into(),
                from,
                ago(now, lag),
            )),
            // Replay only if the requesting node is still the participant's home. A newer home sends
            // its own request.
            None => room
                .and_then(|room| room.participants.with_sid(&sid))
                .filter(|one| one.identity.0 == request.identity && one.home == from)
                .map(|one| self.addressee(&name, one)),
        };
        if let Some(moved) = moved {
            let has = SequenceRanges::of(&request.has);
            self.replay_cached(now, &name, &moved, NodeId(request.former), Some(&has));
        }
        self.end_replays_after_moved_sessions(now, &name, vec![(from, end_of(request))]);
    }

    /// Called after this node has missed committed changes. Replays cached data messages to the
    /// participants that joined or moved since the state `before`.
    pub(super) fn replay_missed(&mut self, now: Instant, wall: UnixMillis, before: &State) {
        let state = Arc::clone(&self.state);
        let names: Vec<RoomName> = self.rooms.keys().cloned().collect();
        for name in names {
            let known = before.rooms.get(&name);
            let Some(room) = state.rooms.get(&name) else {
                continue;
            };
            for participant in room.participants.values() {
                let former = known
                    .and_then(|known| known.participants.get(&participant.identity))
                    .filter(|former| former.sid == participant.sid);
                match former {
                    Some(former) if former.epoch != participant.epoch => {
                        self.replay_moved(now, &name, participant, former.home);
                    }
                    Some(_) => {}
                    None => self.replay(now, &name, participant, age(wall, participant.joined_at)),
                }
            }
        }
    }

    /// Replays cached data messages on behalf of a lost or restarted node. The recipients are
    /// recently moved participants, because that node may never have answered their replay
    /// requests.
    pub(super) fn replay_for_failed_node(&mut self, now: Instant, node: NodeId, before: &State) {
        let state = Arc::clone(&self.state);
        let Some(known) = before.node(node) else {
            return;
        };
        if node == self.node {
            return;
        }
        let record = state.node(node);
        match record.filter(|record| record.boot == known.boot) {
            Some(record) if known.state.is_lost() => {
                if !record.state.is_lost() {
                    self.request_from_recovered(now, node);
                }
                return;
            }
            Some(record) if !record.state.is_lost() => return,
            _ => {}
        }
        self.copy_to_standbys(now, node, before);
        for (name, moved) in self.recently_moved_here(now) {
            self.replay_of(now, &name, &moved, (node, known.boot));
            self.request_replay(now, &name, &moved, ReplayCause::Lost(node));
        }
    }

    /// Forwards a message to the participants that have moved after the revision `known`. Their missed messages may
    /// have been replayed already, without this one.
    pub(super) fn replay_late(
        &mut self,
        now: Instant,
        name: &RoomName,
        sent: &CachedMessage,
        known: Revision,
    ) {
        if known < self.revision {
            for moved in self.recently_moved(now, name, known) {
                if moved.needs(sent) {
                    self.replay_message(now, name, sent, moved.home, &moved.sid);
                }
            }
        }
    }

    /// Asks a recovered node to replay missed data messages. Earlier replay requests skipped the
    /// node because it was lost.
    fn request_from_recovered(&mut self, now: Instant, node: NodeId) {
        for (name, moved) in self.recently_moved_here(now) {
            self.request_replay(now, &name, &moved, ReplayCause::Recovered(node));
        }
    }

    /// Returns a room's participants that have recently changed home, after the revision `known`.
    fn recently_moved(&self, now: Instant, name: &RoomName, known: Revision) -> Vec<Addressee> {
        let Some((local, room)) = self.rooms.get(name).zip(self.state.rooms.get(name)) else {
            return Vec::new();
        };
        let recent = local.moved.values().filter(|(_, at, revision)| {
            *revision > known && now.saturating_duration_since(*at) < Cache::TAKEOVER_AGE_MAX
        });
        let present = recent.filter_map(|(sid, ..)| room.participants.with_sid(sid));
        present.map(|one| self.addressee(name, one)).collect()
    }

    fn recently_moved_here(&self, now: Instant) -> Vec<(RoomName, Addressee)> {
        let all = self.rooms.keys().flat_map(|name| {
            let moved = self.recently_moved(now, name, Revision(0));
            moved.into_iter().map(|one| (name.clone(), one))
        });
        all.filter(|(_, one)| one.home == self.node).collect()
    }

    /// Replays cached data messages to the participant `moved`. Only messages from the node process
    /// `origin` are included.
    fn replay_of(&mut self, now: Instant, name: &RoomName, moved: &Addressee, origin: Origin) {
        let caches = self
            .rooms
            .get_mut(name)
            .into_iter()
            .flat_map(|local| [&mut local.moves, &mut local.replayed]);
        let cached = caches
            .filter_map(|all| all.get_mut(&origin))
            .flat_map(|cache| cache.replay(now));
        let due: Vec<_> = cached.filter(|sent| moved.needs(sent)).cloned().collect();
        for sent in &due {
            self.replay_message(now, name, sent, moved.home, &moved.sid);
        }
    }

    /// Copies cached messages to the senders' standbys after node `gone` fails. This applies only
    /// to rooms that now have no other node, because their messages would otherwise have no second
    /// copy.
    fn copy_to_standbys(&mut self, now: Instant, gone: NodeId, before: &State) {
        let own = self.origin(self.node);
        let is_alone = |name: &&RoomName| {
            let room = self.state.rooms.get(*name);
            let known = before.rooms.get(*name);
            // The readers may have left that node before the log declared it lost.
            let has_moves = !self.rooms[*name].moved.is_empty();
            (has_moves || known.is_some_and(|known| known.homes.contains_key(&gone)))
                && room.is_some_and(|room| room.homes.keys().all(|home| *home == self.node))
        };
        let names: Vec<RoomName> = self.rooms.keys().filter(is_alone).cloned().collect();
        for name in names {
            let local = self.rooms.get_mut(&name);
            let sent = local.and_then(|local| local.moves.get_mut(&own));
            let sent: Vec<CachedMessage> = sent
                .map(|cache| cache.replay(now).cloned().collect())
                .unwrap_or_default();
            for sent in &sent {
                if let Some(standby) = self.standby(&name, &sent.message, &BTreeSet::new(), None) {
                    self.replay_message(now, &name, sent, standby, sent.message.origin());
                }
            }
        }
    }

    /// Returns the cache key for messages from the current process incarnation of `node`.
    pub(super) fn origin(&self, node: NodeId) -> Origin {
        (node, boot_of(&self.state, node))
    }
}

fn end_of(request: proto::ReplayRequest) -> proto::ReplayEnd {
    proto::ReplayEnd {
        room: request.room,
        sid: request.sid,
        request_id: request.request_id,
    }
}

/// Sequence ranges, by sender, that the requesting node already has.
struct SequenceRanges<'a>(BTreeMap<&'a str, Vec<(u32, u32)>>);

impl<'a> SequenceRanges<'a> {
    fn of(has: &'a [proto::SequenceRange]) -> Self {
        let mut runs: BTreeMap<&str, Vec<(u32, u32)>> = BTreeMap::new();
        for run in has {
            let of_sender = runs.entry(&run.from).or_default();
            of_sender.push((run.first, run.last));
        }
        Self(runs)
    }

    fn contain(&self, sender: &ParticipantSid, number: u32) -> bool {
        let runs = self.0.get(&*sender.0).into_iter().flatten();
        runs.into_iter()
            .any(|(first, last)| (*first..=*last).contains(&number))
    }
}

/// Returns the age of a Raft log entry's timestamp. `wall` is the present in the log's own time.
pub(super) fn age(wall: UnixMillis, at: UnixMillis) -> Duration {
    Duration::from_millis(wall.0.saturating_sub(at.0))
}
