//! Replays cached reliable messages to participants that join or change home.
//!
//! After a join, each sender's home replays the messages that it sent before it learned of the
//! join.
//!
//! After a move, the new home replays the messages that were in flight to the previous home. It
//! also requests them from other nodes.
//!
//! When a node is lost or restarts, the other nodes replay its messages to recently moved
//! participants. If a message from a lost node arrives late, the receiving node replays it.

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

use super::{LocalSession, Outgoing, Rooms, to_proto};
use crate::inbox::Message;
use crate::mesh::{Body, proto};

/// A replay request lists the sequence ranges that this node already has. This limits that list,
/// per sender and cache. Messages in omitted ranges arrive twice.
const RANGES_PER_SENDER: usize = 16;
/// Maximum total number of sequence ranges in a replay request.
const RANGES_MAX: usize = 1024;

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

/// Sends cached messages to local sessions or other nodes.
struct Replayer<'a> {
    now: Instant,
    node: NodeId,
    state: &'a State,
    revision: Revision,
    outgoing: &'a mut Vec<Outgoing>,
}

impl Replayer<'_> {
    /// Replays a message to one participant, local or remote. `sessions` are the room's local
    /// sessions.
    fn send(
        &mut self,
        name: &RoomName,
        sent: &CachedMessage,
        to: &Participant,
        sessions: &BTreeMap<ParticipantSid, LocalSession>,
    ) {
        if to.home != self.node {
            self.send_to_node(name, sent, to.home, &to.sid);
        } else if let Some(session) = sessions.get(&to.sid) {
            let message = Arc::clone(&sent.message);
            session.inbox.pass(Message::Data(message, None));
        }
    }

    /// Sends a cached message to node `to`, for delivery to a single participant (`only`).
    fn send_to_node(
        &mut self,
        name: &RoomName,
        sent: &CachedMessage,
        to: NodeId,
        only: &ParticipantSid,
    ) {
        let data = to_proto(self.now, name, sent, Some(only), self.revision);
        let outgoing = Outgoing::new(self.state, to, Body::Data(data), true);
        self.outgoing.push(outgoing);
    }
}

impl Rooms {
    /// Returns a helper for sending cached data messages. It borrows all of `self`.
    fn replayer(&mut self, now: Instant) -> Replayer<'_> {
        Replayer {
            now,
            node: self.node,
            state: &self.state,
            revision: self.revision,
            outgoing: &mut self.outgoing,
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
        let is_here = joined.home == self.node;
        let revision = self.revision;
        let mut replayer = Replayer {
            now,
            node: self.node,
            state: &self.state,
            revision,
            outgoing: &mut self.outgoing,
        };
        let local = if is_here {
            self.rooms.entry(name.clone()).or_default()
        } else {
            match self.rooms.get_mut(name) {
                Some(local) => local,
                None => return,
            }
        };
        let room = self.state.rooms.get(name);
        for sent in local.cache.replay(now) {
            let message = &sent.message;
            let sender = room.and_then(|room| room.participants.get(&message.from_identity));
            let is_there = sender.is_some_and(|sender| sender.sid == message.from);
            let is_since = now.saturating_duration_since(sent.at) <= age;
            if is_there && is_since && message.is_for(&joined.identity) {
                replayer.send(name, sent, joined, &local.sessions);
            }
        }
        if let Some(session) = local.sessions.get_mut(&joined.sid) {
            trace!(participant = %joined.sid, ?revision, "data delivery enabled after join");
            session.joined = true;
            session.since = revision;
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
        local
            .moved
            .insert(moved.identity.clone(), (moved.sid.clone(), now));
        let previous = local.previous_homes.entry(moved.sid.clone()).or_default();
        previous.push(former);
        previous.sort_unstable();
        previous.dedup();
        previous.retain(|node| *node != moved.home);
        if is_here {
            self.replay_cached(now, name, moved, former, None);
            let local = self.rooms.get_mut(name);
            let session = local.and_then(|local| local.sessions.get_mut(&moved.sid));
            if let Some(session) = session {
                session.joined = true;
                session.since = self.revision;
            }
            self.request_replay(now, name, moved, ReplayCause::Moved(former));
        }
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
        moved: &Participant,
        former: NodeId,
        has: Option<&SequenceRanges<'_>>,
    ) {
        let state = self.state.clone();
        let revision = self.revision;
        let room = state.rooms.get(name);
        let Some(local) = self.rooms.get_mut(name) else {
            return;
        };
        let is_here = moved.home == self.node;
        let replays_all = is_here || former == self.node;
        let rejoined = local.rejoined.get(&moved.sid).copied();
        let is_due = |sent: &CachedMessage| {
            let message = &sent.message;
            let is_there = has.is_some_and(|has| has.contain(&message.from, message.sequence));
            is_for(sent, moved, rejoined) && !is_there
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
        let mut replayer = Replayer {
            now,
            node: self.node,
            state: &state,
            revision,
            outgoing: &mut self.outgoing,
        };
        let mut known = BTreeSet::new();
        for sent in &cached {
            let message = &sent.message;
            if known.insert((&message.from, message.sequence)) {
                replayer.send(name, sent, moved, &local.sessions);
            }
        }
    }

    /// Asks other nodes to replay the data messages that a local participant may have missed. The
    /// request lists the sequence ranges that this node already has.
    fn request_replay(
        &mut self,
        now: Instant,
        name: &RoomName,
        moved: &Participant,
        cause: ReplayCause,
    ) {
        let (ReplayCause::Moved(former)
        | ReplayCause::Lost(former)
        | ReplayCause::Recovered(former)) = cause;
        let sources = self.takeover_sources(now, name, &moved.sid, former);
        let has_late_sender = self.has_moved_session(name);
        let Some(local) = self.rooms.get_mut(name) else {
            return;
        };
        self.last_request_id += 1;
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
            room: name.0.clone(),
            sid: moved.sid.0.clone(),
            identity: moved.identity.0.clone(),
            former: former.0,
            revision: self.revision.0,
            has: has.collect(),
            request_id: self.last_request_id,
        };
        let mut session = local.sessions.get_mut(&moved.sid);
        if has_late_sender && let Some(session) = &mut session {
            let pending = (boot_of(&self.state, self.node), request.request_id);
            session.update_replay_requests(|open| open.extend([(self.node, pending)]));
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
                    session.update_replay_requests(|open| open.extend([(*node, pending)]));
                }
            }
        }
    }

    /// Keeps a sender's messages in order when it moves. Call it before a message from `origin` is
    /// dispatched. After a gap, the missing messages may still be on the link from a previous home.
    /// The sessions then wait for that node's answer to an empty replay request, which uses the same link.
    /// The messages may also be in the inbox of the sender's previous session, on that node or on this one.
    pub(super) fn await_previous_homes(
        &mut self,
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
        self.last_request_id += 1;
        let has_own_session = local.sessions.contains_key(sender);
        let mut own_ends = Vec::new();
        let records = previous.iter().filter_map(|node| self.state.node(*node));
        for record in records
            .filter(|record| (record.id != self.node || has_own_session) && !record.state.is_lost())
        {
            for (sid, session) in local.sessions.iter_mut().filter(|(sid, _)| *sid != sender) {
                let request = proto::ReplayRequest {
                    room: name.0.clone(),
                    sid: sid.0.clone(),
                    revision: self.revision.0,
                    request_id: self.last_request_id,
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
                session.update_replay_requests(|open| open.extend([(record.id, pending)]));
            }
        }
        self.end_replays_after_moved_sessions(name, own_ends);
    }

    /// Starts the wait that a moved sender's next message would cause. `last` is its previous home's last number.
    /// SDKs pause after a resume, so the wait then delays nothing.
    pub fn expect_sender(&mut self, name: &RoomName, sender: &ParticipantSid, last: u32) {
        let dispatched = self
            .rooms
            .get(name)
            .and_then(|local| local.dispatched.get(sender));
        if dispatched.copied().unwrap_or_default() < last {
            self.await_previous_homes(name, self.node, sender, last.saturating_add(1));
        }
    }

    /// Handles a replay request: sends the missing messages, then the end marker.
    pub(super) fn handle_replay_request(
        &mut self,
        now: Instant,
        from: NodeId,
        request: proto::ReplayRequest,
    ) {
        let name = RoomName(request.room.clone());

        let state = Arc::clone(&self.state);
        let present = state.rooms.get(&name).and_then(|room| {
            let identity = Identity(request.identity.clone());
            room.participants.get(&identity)
        });
        // Replay only if the requesting node is still the participant's home. A newer home sends
        // its own request.
        if let Some(moved) = present.filter(|p| p.sid.0 == request.sid && p.home == from) {
            let has = SequenceRanges::of(&request.has);
            self.replay_cached(now, &name, moved, NodeId(request.former), Some(&has));
        }

        self.end_replays_after_moved_sessions(&name, vec![(from, end_of(request))]);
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
        for (name, moved) in self.recently_moved(now) {
            if moved.home == self.node {
                self.replay_of(now, &name, &moved, (node, known.boot));
                self.request_replay(now, &name, &moved, ReplayCause::Lost(node));
            }
        }
    }

    /// Forwards a data message that arrived from a node after the node was declared lost. The
    /// recipients are participants that recently moved. Their missed messages were already
    /// replayed, without this one.
    pub(super) fn replay_late(&mut self, now: Instant, name: &RoomName, sent: &CachedMessage) {
        let recent = self.recently_moved(now);
        let Some(local) = self.rooms.get(name) else {
            return;
        };
        let mut replayer = Replayer {
            now,
            node: self.node,
            state: &self.state,
            revision: self.revision,
            outgoing: &mut self.outgoing,
        };
        for (room, moved) in recent {
            let rejoined = local.rejoined.get(&moved.sid).copied();
            if room == *name && is_for(sent, &moved, rejoined) {
                replayer.send(name, sent, &moved, &local.sessions);
            }
        }
    }

    /// Asks a recovered node to replay missed data messages. Earlier replay requests skipped the
    /// node because it was lost.
    fn request_from_recovered(&mut self, now: Instant, node: NodeId) {
        for (name, moved) in self.recently_moved(now) {
            if moved.home == self.node {
                self.request_replay(now, &name, &moved, ReplayCause::Recovered(node));
            }
        }
    }

    /// Returns the participants that recently changed home and are still in their rooms.
    fn recently_moved(&self, now: Instant) -> Vec<(RoomName, Arc<Participant>)> {
        let recently = |at: &Instant| now.saturating_duration_since(*at) < Cache::TAKEOVER_AGE_MAX;
        let mut found = Vec::new();
        for (name, local) in &self.rooms {
            let Some(room) = self.state.rooms.get(name) else {
                continue;
            };
            for (identity, (sid, at)) in &local.moved {
                let present = room.participants.get(identity);
                if let Some(present) = present.filter(|p| p.sid == *sid && recently(at)) {
                    found.push((name.clone(), Arc::clone(present)));
                }
            }
        }
        found
    }

    /// Replays cached data messages to the participant `moved`. Only messages from the node process
    /// `origin` are included.
    fn replay_of(&mut self, now: Instant, name: &RoomName, moved: &Participant, origin: Origin) {
        let state = Arc::clone(&self.state);
        let Some(local) = self.rooms.get_mut(name) else {
            return;
        };
        let mut replayer = Replayer {
            now,
            node: self.node,
            state: &state,
            revision: self.revision,
            outgoing: &mut self.outgoing,
        };
        let rejoined = local.rejoined.get(&moved.sid).copied();
        for caches in [&mut local.moves, &mut local.replayed] {
            let cache = caches.get_mut(&origin).into_iter();
            for sent in cache.flat_map(|cache| cache.replay(now)) {
                if is_for(sent, moved, rejoined) {
                    replayer.send(name, sent, moved, &local.sessions);
                }
            }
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
            known.is_some_and(|known| known.homes.contains_key(&gone))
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
                if let Some(standby) = self.standby(&name, &sent.message) {
                    self.replayer(now)
                        .send_to_node(&name, sent, standby, &sent.message.from);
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

/// Returns whether to replay a message to participant `to`. The message must come from another
/// participant, be addressed to `to`, and be newer than the client's join.
fn is_for(sent: &CachedMessage, to: &Participant, rejoined: Option<Instant>) -> bool {
    sent.message.from != to.sid
        && sent.message.is_for(&to.identity)
        && !sent.is_before(to.joined_at)
        && rejoined.is_none_or(|at| at <= sent.at)
}

/// Returns the age of a Raft log entry's timestamp. `wall` is the present in the log's own time.
pub(super) fn age(wall: UnixMillis, at: UnixMillis) -> Duration {
    Duration::from_millis(wall.0.saturating_sub(at.0))
}

/// Returns the id of the node's process incarnation in `state`, or the default for an unknown node.
pub(super) fn boot_of(state: &State, node: NodeId) -> BootId {
    let record = state.node(node);
    record.map(|record| record.boot).unwrap_or_default()
}
