//! Selects the sessions and the nodes that get a room's events and data messages.
//!
//! [`Rooms`] takes committed changes, the clients' packets and the other nodes' frames. It returns updates for the
//! sessions, messages for the media threads, and frames for the links. Routing uses the revision that the sessions
//! were last sent, which gives messages and joins a single order.
//!
//! This crate uses no sockets, tasks, clock or ambient randomness.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_model::State;
use flotilla_model::event::{Change, Event, RoomEvent};
use flotilla_model::id::{
    Identity, NodeId, ParticipantSid, Revision, RoomName, TrackSid, UnixMillis,
};
use flotilla_model::rate::RateLimiter;
use flotilla_signal::data::{Cache, CachedMessage, Counter, DataOut, Nonces};
use flotilla_signal::roster::Roster;
use flotilla_signal::session::Departures;

mod audience;
mod backpressure;
mod client;
mod copies;
mod deferred;
mod dispatch;
mod inbox;
pub mod link;
pub mod receipt;
mod replay;
mod replay_requests;
mod route;
mod sources;
#[cfg(test)]
mod tests;

pub use audience::chat::Limited;
use audience::{Audience, Audiences};
pub use audience::{Now, Refusal, Released, Seat};
use backpressure::RemoteSender;
use client::{Client, Membership, Produced};
pub use client::{Fanout, Recipient, Route, Source};
pub use copies::{Copied, Peers};
use deferred::{Deferred, DeferredQueue};
pub use inbox::{Inbox, Update};
use link::{Body, Inbound, Outgoing, proto};
use replay::{Origin, age};
use sources::FormerHomes;
pub use sources::Reached;

/// Interval for the rooms in which a message or a sender waits. A higher value leaves readers idle.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The first log format whose nodes replay the messages of every sender.
const NUMBERS_ALL_FORMAT: u8 = 19;

/// Routing state of all rooms on one node.
pub struct Rooms<I: Inbox> {
    node: NodeId,
    /// The replicated state as of the Raft log entry most recently dispatched to sessions.
    state: Arc<State>,
    /// Revision of the last dispatched change. `state` may be newer, because one log entry can hold
    /// several changes.
    revision: Revision,
    /// Raft log timestamp of the last change dispatched to sessions, or 0 if unknown.
    log_time: UnixMillis,
    rooms: BTreeMap<RoomName, LocalRoom<I>>,
    /// The room of each locally published track.
    tracks: BTreeMap<TrackSid, RoomName>,
    /// Messages from each node, deferred until this node has applied the state revision at which
    /// they were sent.
    deferred: BTreeMap<NodeId, DeferredQueue>,
    dependencies: deferred::Dependencies,
    /// The last id of a replay request or of a counter.
    last_id: u64,
    /// Whether all nodes read [`NUMBERS_ALL_FORMAT`].
    numbers_all: bool,
    outgoing: Vec<Outgoing>,
    produced: Produced,
    polled: Polled,
    departures: Departures,
    former_homes: FormerHomes,
    /// The rooms with a batch of participant updates, by due time.
    batches: VecDeque<(Instant, RoomName)>,
    audiences: Audiences,
    /// Counts since the last call of [`Rooms::take_limited`].
    limited: Limited,
    malformed: u64,
}

/// The rooms in which a message or a sender waits.
#[derive(Default)]
struct Polled {
    rooms: BTreeSet<RoomName>,
    at: Option<Instant>,
}

impl Polled {
    fn add(&mut self, now: Instant, name: &RoomName) {
        self.at.get_or_insert(now + POLL_INTERVAL);
        if !self.rooms.contains(name) {
            self.rooms.insert(name.clone());
        }
    }
}

struct LocalRoom<I: Inbox> {
    /// End markers of replays, with their nodes. They wait for the sessions of moved participants to end.
    postponed_ends: Vec<(NodeId, proto::ReplayEnd)>,
    /// The sessions of logged participants, and of clients that are joining.
    sessions: BTreeMap<ParticipantSid, LocalSession<I>>,
    /// The data path's state of those sessions, and of the viewers.
    clients: BTreeMap<ParticipantSid, Client<I>>,
    roster: Roster,
    /// The tracks that were last audible, newest last.
    speakers: Vec<TrackSid>,
    /// Present while the room has viewers on any node.
    audience: Option<Box<Audience<I>>>,
    /// Recent data messages from local participants. If this node learns of a join late, it replays
    /// the messages that the new participant missed.
    cache: Cache,
    /// Recent messages by originating node, replayed to participants that change home.
    moves: BTreeMap<Origin, Cache>,
    /// Data messages that other nodes replayed to local participants, keyed by the replaying node.
    /// If that node fails and a recipient moves again, this node replays the messages instead.
    replayed: BTreeMap<Origin, Cache>,
    /// Participants that recently changed home, with the time and the revision of the move.
    moved: BTreeMap<Identity, (ParticipantSid, Instant, Revision)>,
    /// The previous homes of senders from whose new home no new message has arrived yet.
    previous_homes: BTreeMap<ParticipantSid, Vec<NodeId>>,
    /// Time of each recent rejoin, in which a new client inherits a participant's sid. Messages
    /// from before that time are not replayed to the new client.
    rejoined: BTreeMap<ParticipantSid, Instant>,
    /// For each sending participant, the highest sequence number of the reliable data messages
    /// dispatched on this node.
    dispatched: BTreeMap<ParticipantSid, u32>,
    /// This node caches a participant's data messages if it is that participant's standby. The map
    /// holds each sender's highest cached sequence number.
    standby_sequences: BTreeMap<ParticipantSid, u32>,
    /// For each sending participant on another node, the bytes that local receivers have not read
    /// yet.
    remote_senders: BTreeMap<ParticipantSid, RemoteSender>,
    /// Numbers this node's messages of the server API. It has the last number beside it.
    api_counter: Option<(Counter, u32)>,
    /// Nonces of the `SendData` messages that have reached this node. They deduplicate a retried call.
    delivered: Nonces,
    lossy_visits: RateLimiter,
}

impl<I: Inbox> Default for LocalRoom<I> {
    fn default() -> Self {
        Self {
            postponed_ends: Vec::new(),
            sessions: BTreeMap::new(),
            clients: BTreeMap::new(),
            roster: Roster::default(),
            speakers: Vec::new(),
            audience: None,
            cache: Cache::for_joins(),
            moves: BTreeMap::new(),
            replayed: BTreeMap::new(),
            moved: BTreeMap::new(),
            previous_homes: BTreeMap::new(),
            rejoined: BTreeMap::new(),
            dispatched: BTreeMap::new(),
            standby_sequences: BTreeMap::new(),
            remote_senders: BTreeMap::new(),
            api_counter: None,
            delivered: Nonces::default(),
            lossy_visits: RateLimiter::new(Duration::from_millis(50)),
        }
    }
}

impl<I: Inbox> LocalRoom<I> {
    /// Records the nonce of an API message. Returns false if that message was already delivered.
    fn is_first_delivery(&mut self, now: Instant, message: &DataOut) -> bool {
        self.delivered.insert(now, message.api_nonce())
    }

    /// Records a dispatched message's sequence number and caches the message for replay.
    fn record(&mut self, from: Origin, sent: CachedMessage) {
        let message = &sent.message;
        if !message.is_replayable() {
            return;
        }
        record_sequence(&mut self.dispatched, message);
        cache_message(&mut self.moves, from, sent);
    }

    fn evict_expired(&mut self, now: Instant, is_logged: impl Fn(&ParticipantSid) -> bool) {
        self.moves.retain(|_, cache| !cache.is_empty_by(now));
        self.replayed.retain(|_, cache| !cache.is_empty_by(now));
        self.cache.is_empty_by(now);
        self.delivered.evict(now);
        let is_recent = |at: &Instant| now.saturating_duration_since(*at) < Cache::TAKEOVER_AGE_MAX;
        self.moved.retain(|_, (_, at, _)| is_recent(at));
        self.rejoined.retain(|_, at| is_recent(at));
        // No event reports that a viewer has left.
        let is_current =
            |sid: &ParticipantSid| is_logged(sid) || self.moves.values().any(|one| one.has(sid));
        self.dispatched.retain(|sid, _| is_current(sid));
        self.standby_sequences.retain(|sid, _| is_current(sid));
        self.remote_senders.retain(|_, sender| !sender.is_idle());
    }
}

/// Updates the highest sequence number recorded for the message's sender, if that has numbered it.
fn record_sequence(numbers: &mut BTreeMap<ParticipantSid, u32>, message: &DataOut) {
    match numbers.get_mut(&message.from) {
        _ if message.counter.is_some() => {}
        Some(highest) => *highest = message.sequence.max(*highest),
        None => _ = numbers.insert(message.from.clone(), message.sequence),
    }
}

/// Adds a message to the replay cache of its originating node.
fn cache_message(caches: &mut BTreeMap<Origin, Cache>, from: Origin, sent: CachedMessage) {
    let cache = caches.entry(from);
    cache.or_insert_with(Cache::for_takeovers).push(sent);
}

struct LocalSession<I> {
    identity: Identity,
    inbox: I,
    /// Whether the participant's join event was sent to this session.
    joined: bool,
    /// When this node took the session over from another node. `None` if the participant joined
    /// here.
    adopted: Option<Instant>,
}

impl<I> LocalSession<I> {
    /// Returns whether the takeover is recent enough that missed messages are still replayed.
    fn is_recently_adopted(&self, now: Instant) -> bool {
        self.adopted
            .is_some_and(|adopted| now.saturating_duration_since(adopted) < Cache::TAKEOVER_AGE_MAX)
    }
}

impl<I: Inbox> Rooms<I> {
    /// Creates empty routing state for `node`.
    #[must_use]
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            state: Arc::default(),
            revision: Revision::default(),
            log_time: UnixMillis(0),
            rooms: BTreeMap::new(),
            tracks: BTreeMap::new(),
            deferred: BTreeMap::new(),
            dependencies: deferred::Dependencies::default(),
            last_id: 0,
            numbers_all: false,
            outgoing: Vec::new(),
            produced: Produced::default(),
            polled: Polled::default(),
            departures: Departures::default(),
            former_homes: FormerHomes::default(),
            batches: VecDeque::new(),
            audiences: Audiences::new(node),
            limited: Limited::default(),
            malformed: 0,
        }
    }

    /// Drains the messages queued for other nodes, in order.
    pub fn take_outgoing(&mut self) -> Vec<Outgoing> {
        for outgoing in &mut self.outgoing {
            if self.state.nodes.contains_key(&outgoing.to) {
                self.dependencies.apply(&mut outgoing.body);
            }
        }
        std::mem::take(&mut self.outgoing)
    }

    /// Returns and resets the count of malformed messages from other nodes.
    pub fn take_malformed(&mut self) -> u64 {
        std::mem::take(&mut self.malformed)
    }

    /// Returns and resets the counts of the messages that the limits for audiences affected.
    pub fn take_limited(&mut self) -> Limited {
        std::mem::take(&mut self.limited)
    }

    /// Sets `room.audience_deliveries_per_second`.
    pub fn limit_broadcasts(&mut self, per_second: u32) {
        self.audiences.deliveries_per_second = per_second;
    }

    /// Sends the batches, reports and waiting messages that are due.
    pub fn handle_timeout(&mut self, now: Now) {
        self.send_batches(now.instant);
        self.tick_audiences(now);
        let now = now.instant;
        if self.polled.at.take_if(|at| *at <= now).is_some() {
            for name in std::mem::take(&mut self.polled.rooms) {
                if self.poll_chat(now, &name) | self.poll_ports(now, &name) {
                    self.polled.add(now, &name);
                }
                self.poll_backpressure(now, &name);
            }
        }
    }

    /// Returns the revision of the last dispatched change.
    #[must_use]
    pub const fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the number of rooms with local state.
    #[must_use]
    pub fn count(&self) -> usize {
        self.rooms.len()
    }

    /// Returns the inbox of a logged participant's local session.
    #[must_use]
    pub fn inbox_of(&self, name: &RoomName, sid: &ParticipantSid) -> Option<&I> {
        Some(&self.rooms.get(name)?.sessions.get(sid)?.inbox)
    }

    /// Registers a session before its join commits, so that it receives all later room events.
    pub fn register(
        &mut self,
        now: Instant,
        room: &RoomName,
        sid: &ParticipantSid,
        identity: &Identity,
        inbox: &I,
    ) {
        self.insert(now, room, sid, identity, inbox, false);
    }

    /// Registers a session that takes over a participant from another node. Returns false if the
    /// sid is already registered.
    #[must_use]
    pub fn register_adopting(
        &mut self,
        now: Instant,
        room: &RoomName,
        sid: &ParticipantSid,
        identity: &Identity,
        inbox: &I,
    ) -> bool {
        if self.has_session(room, sid) {
            return false;
        }
        self.insert(now, room, sid, identity, inbox, true);
        true
    }

    /// Returns whether any local session was taken over from another node less than `within` ago.
    #[must_use]
    pub fn has_recent_takeovers(&self, now: Instant, within: Duration) -> bool {
        let sessions = self.rooms.values().flat_map(|room| room.sessions.values());
        let mut adopted = sessions.filter_map(|session| session.adopted);
        adopted.any(|at| now.saturating_duration_since(at) < within)
    }

    /// Returns whether this node has a session with this sid.
    #[must_use]
    pub fn has_session(&self, room: &RoomName, sid: &ParticipantSid) -> bool {
        let room = self.rooms.get(room);
        room.is_some_and(|room| room.sessions.contains_key(sid))
    }

    fn insert(
        &mut self,
        now: Instant,
        room: &RoomName,
        sid: &ParticipantSid,
        identity: &Identity,
        inbox: &I,
        is_adopted: bool,
    ) {
        let local = self.rooms.entry(room.clone()).or_default();
        local.client_of(now, sid, identity, inbox).is_adopted = is_adopted;
        let session = LocalSession {
            identity: identity.clone(),
            inbox: inbox.clone(),
            joined: false,
            adopted: is_adopted.then_some(now),
        };
        local.sessions.insert(sid.clone(), session);
    }

    /// Removes a session that has ended.
    pub fn unregister(&mut self, now: Instant, room: &RoomName, sid: &ParticipantSid) {
        if let Some(local) = self.rooms.get_mut(room) {
            if local.sessions.remove(sid).is_some() {
                local.clients.remove(sid);
            }
            let postponed = std::mem::take(&mut local.postponed_ends);
            if !local.has_clients() && !self.state.rooms.contains_key(room) {
                self.rooms.remove(room);
            }
            self.end_replays_after_moved_sessions(now, room, postponed);
        }
    }

    /// Removes a session that has ended, which may be that of a viewer.
    pub fn end_session(&mut self, now: Instant, room: &RoomName, sid: &ParticipantSid, inbox: &I) {
        self.detach_viewer(now, room, sid, inbox);
        let Some(local) = self.rooms.get_mut(room) else {
            return;
        };
        if local
            .clients
            .get(sid)
            .is_some_and(|one| one.inbox.is_same(inbox))
        {
            local.clients.remove(sid);
        }
        if local
            .sessions
            .get(sid)
            .is_none_or(|one| one.inbox.is_same(inbox))
        {
            self.unregister(now, room, sid);
        }
    }

    /// Finds the session to resume by `sid`, or the identity's current session if `sid` is `None`.
    #[must_use]
    pub fn find(
        &self,
        room: &RoomName,
        identity: &Identity,
        sid: Option<&ParticipantSid>,
    ) -> Option<I> {
        if let Some(inbox) = self.find_viewer(room, identity, sid) {
            return Some(inbox);
        }
        let sessions = &self.rooms.get(room)?.sessions;
        let session = match sid {
            Some(sid) => sessions.get(sid)?,
            None => {
                let present = self.state.rooms.get(room)?.participants.get(identity)?;
                sessions.get(&present.sid)?
            }
        };
        let can_resume = session.joined || session.adopted.is_some();
        (session.identity == *identity && can_resume).then(|| session.inbox.clone())
    }

    /// Returns the number of local sessions.
    #[must_use]
    pub fn session_count(&self) -> usize {
        let logged: usize = self.rooms.values().map(|room| room.sessions.len()).sum();
        logged + self.local_viewers()
    }

    /// Returns whether a local session's participant has another home in `state`, or has left.
    #[must_use]
    pub fn has_stale_sessions(&self, state: &State) -> bool {
        self.rooms.iter().any(|(name, local)| {
            let present = state.rooms.get(name).map(|room| &room.participants);
            local.sessions.iter().any(|(sid, session)| {
                let own = present
                    .and_then(|present| present.get(&session.identity))
                    .filter(|present| present.sid == *sid);
                own.map_or(session.joined, |own| own.home != self.node)
            })
        })
    }

    /// Returns the inboxes of all local sessions.
    pub fn inboxes(&self) -> impl Iterator<Item = &I> {
        self.rooms.values().flat_map(LocalRoom::inboxes)
    }

    /// Dispatches a committed change to the local sessions. Must be called in log order. `wall` is
    /// the wall-clock time at `now`.
    pub fn dispatch_change(&mut self, now: Instant, wall: UnixMillis, change: &Arc<Change>) {
        self.state = change.state.clone();
        self.revision = change.revision;
        self.log_time = change.at;
        let before = &change.before;
        let clocks = Now { instant: now, wall };
        for (index, event) in change.events.iter().enumerate() {
            self.dependencies.record(change.revision, event);
            let (name, event) = match event {
                Event::Room { room, change, .. } => (room, change),
                Event::NodeChanged(node) | Event::NodeRemoved(node) => {
                    self.record_reset(clocks, *node, before);
                    self.replay_for_failed_node(now, *node, before);
                    continue;
                }
            };
            self.handle_audience_event(clocks, name, event);
            self.deliver_event(now, name, event, (change, index));
            self.former_homes.record(now, name, event, before);
            self.departures.record(change.at, name, event);
            self.handle_room_event((now, wall), name, event, before);
        }
        self.remove_revoked(clocks, before);
        if change.events.iter().any(Event::is_node_event) {
            self.numbers_all = self.state.all_read(NUMBERS_ALL_FORMAT);
            self.cancel_stale_replay_requests(now);
        }
        self.process_deferred(now);
    }

    fn handle_room_event(
        &mut self,
        (now, wall): (Instant, UnixMillis),
        name: &RoomName,
        event: &RoomEvent,
        before: &State,
    ) {
        if let RoomEvent::ParticipantJoined(participant)
        | RoomEvent::ParticipantMoved { participant, .. } = event
            && participant.home == self.node
        {
            self.reset_if_vacant(name, before);
        }
        match event {
            // Skip participants forwarded from another room, because they have no client and reuse
            // the original participant's track sids.
            RoomEvent::ParticipantJoined(one)
            | RoomEvent::ParticipantLeft {
                participant: one, ..
            }
            | RoomEvent::TrackUnpublished { publisher: one, .. }
                if one.is_forwarded() => {}
            RoomEvent::ParticipantJoined(participant) => {
                self.replay(now, name, participant, age(wall, participant.joined_at))
            }
            RoomEvent::ParticipantMoved { participant, .. } => {
                let is_here = participant.home == self.node;
                // Drop the moved participant's cached data messages. Otherwise the cache would have
                // a sequence gap if the participant later moved back.
                if let Some(local) = self.rooms.get_mut(name) {
                    local.cache.forget(&participant.sid);
                    local.set_membership(&participant.sid, Membership::Absent);
                }
                for track in participant.tracks.keys() {
                    if is_here {
                        self.tracks.insert(track.clone(), name.clone());
                    } else {
                        self.tracks.remove(track);
                    }
                }
                let former = before
                    .rooms
                    .get(name)
                    .and_then(|room| room.participants.get(&participant.identity));
                let former = former.unwrap_or(participant);
                if former.presence.rejoins < participant.presence.rejoins {
                    self.replay_rejoined(now, name, participant, age(wall, self.log_time));
                } else {
                    self.replay_moved(now, name, participant, former.home);
                }
            }
            RoomEvent::TrackPublished { publisher, track } if publisher.home == self.node => {
                self.tracks.insert(track.sid.clone(), name.clone());
            }
            RoomEvent::TrackUnpublished { track, .. } => {
                self.tracks.remove(&track.sid);
            }
            RoomEvent::ParticipantLeft {
                participant,
                reason,
                ..
            } => {
                for track in participant.tracks.keys() {
                    self.tracks.remove(track);
                }
                self.discard_chat_if_removed(name, &participant.sid, *reason);
                if let Some(local) = self.rooms.get_mut(name) {
                    local.set_membership(&participant.sid, Membership::Absent);
                    local.dispatched.remove(&participant.sid);
                    local.previous_homes.remove(&participant.sid);
                    local.standby_sequences.remove(&participant.sid);
                    local.remote_senders.remove(&participant.sid);
                }
            }
            RoomEvent::Closed(_)
                if self
                    .rooms
                    .get(name)
                    .is_some_and(|local| local.sessions.is_empty()) =>
            {
                self.rooms.remove(name);
            }
            _ => {}
        }
    }

    /// Forgets each sender's last sequence number if the room had no local participant in `before`.
    /// This node received none of the room's data messages during that time, so the numbers are
    /// stale.
    fn reset_if_vacant(&mut self, name: &RoomName, before: &State) {
        let room = before.rooms.get(name);
        let was_here = room.is_some_and(|room| room.homes.contains_key(&self.node));
        if let Some(local) = self.rooms.get_mut(name)
            && !was_here
        {
            local.dispatched.clear();
        }
    }

    /// Resets routing to `state`, at startup or after this node missed committed changes. Each
    /// session receives `state` to resynchronize.
    pub fn restart(&mut self, now: Instant, wall: UnixMillis, state: Arc<State>) {
        self.tracks.clear();
        for (name, room) in state.rooms.iter() {
            for participant in room.participants.at(self.node) {
                for track in participant.tracks.keys() {
                    self.tracks.insert(track.clone(), name.clone());
                }
            }
        }
        self.revision = state.revision;
        self.dependencies = deferred::Dependencies::after_gap(state.revision);
        let before = std::mem::replace(&mut self.state, Arc::clone(&state));
        self.former_homes.handle_gap(now, &before, &state);
        for node in before.all_nodes() {
            self.record_reset(Now { instant: now, wall }, node.id, &before);
        }
        self.restart_audiences(Now { instant: now, wall }, &before);
        for (name, local) in &mut self.rooms {
            let room = state.rooms.get(name);
            for (sid, session) in &mut local.sessions {
                let present = room.and_then(|room| room.participants.with_sid(sid));
                session.joined |= present.is_some();
                if let Some(client) = local.clients.get_mut(sid) {
                    client.membership = match client.membership {
                        _ if present.is_none_or(|one| one.home != self.node) => Membership::Absent,
                        Membership::Absent => Membership::Logged(Revision(0)),
                        membership => membership,
                    };
                }
            }
            for inbox in local.inboxes() {
                inbox.update(Update::Snapshot(state.clone()));
            }
        }
        self.rooms
            .retain(|name, local| !local.sessions.is_empty() || state.rooms.contains_key(name));
        let names: Vec<RoomName> = self.rooms.keys().cloned().collect();
        for name in &names {
            self.reset_if_vacant(name, &before);
        }
        self.replay_missed(now, wall, &before);
        for node in before.all_nodes() {
            self.replay_for_failed_node(now, node.id, &before);
        }
        self.numbers_all = state.all_read(NUMBERS_ALL_FORMAT);
        self.cancel_stale_replay_requests(now);
        self.process_deferred(now);
    }

    fn is_remote(&self, node: NodeId) -> bool {
        self.state.regions.own.is_some() && !self.state.nodes.contains_key(&node)
    }

    /// Evicts expired entries from the replay caches. Call every few seconds.
    pub fn evict_expired(&mut self, now: Instant) {
        self.process_deferred(now);
        for (name, local) in &mut self.rooms {
            let room = self.state.rooms.get(name);
            local.evict_expired(now, |sid| {
                room.is_some_and(|room| room.participants.with_sid(sid).is_some())
            });
        }
    }

    /// Handles a message from another node.
    pub fn receive(&mut self, now: Instant, inbound: Inbound) {
        let from = inbound.from;
        match inbound.body {
            // Ignore takeover checkpoints and their acknowledgements, because the caller handles
            // them.
            Body::Checkpoint(_)
            | Body::CheckpointAck(_)
            | Body::LogCopy(_)
            | Body::Publication(_) => {}
            Body::Data(data) => self.defer(now, from, Deferred::Data(data)),
            Body::ReplayRequest(request) => self.defer(now, from, Deferred::ReplayRequest(request)),
            Body::ReplayEnd(end) => self.defer(now, from, Deferred::ReplayEnd(inbound.boot, end)),
            Body::Backpressure(update) => self.handle_backpressure(now, from, update),
            Body::AudienceReport(report) => self.handle_report(now, from, &report),
            Body::ViewerCheckpoint(checkpoint) => {
                self.handle_checkpoint(now, (from, inbound.boot), checkpoint)
            }
            Body::Speakers(speakers) => {
                if let Some(local) = self.rooms.get_mut(&RoomName::from_key(speakers.room)) {
                    let levels = speakers
                        .speakers
                        .into_iter()
                        .map(|speaker| (TrackSid(speaker.track), speaker.level.clamp(0.0, 1.0)))
                        .collect();
                    local.deliver_levels(levels);
                }
            }
        }
    }
}
