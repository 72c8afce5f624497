//! Sans-IO message routing: tracks each room's local sessions, and caches data messages for replay.
//!
//! It handles committed changes and data messages, and emits [`Outgoing`] messages. [`super::Hub`]
//! owns it behind a lock and sends those messages to the other nodes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_media::backlog::Share;
use flotilla_model::State;
use flotilla_model::event::{Event, RoomEvent};
use flotilla_model::id::{
    BootId, Epoch, Identity, NodeId, ParticipantSid, Revision, RoomName, TrackSid, UnixMillis,
};
use flotilla_raft::Change;
use flotilla_signal::data::{Cache, CachedMessage, DataOut, Nonces, nonce};
use flotilla_signal::media::Channel;
use flotilla_signal::roster::Roster;
use flotilla_signal::session::Departures;
use tokio::sync::oneshot;

use crate::inbox::{Inbox, Message};
use crate::mesh::{Body, Inbound, proto};
use crate::receipt::{Pending, Receipt};

mod audience;
mod backpressure;
mod convert;
mod deferred;
mod dispatch;
mod recipients;
mod replay;
mod replay_requests;
mod sources;

pub use audience::chat::Limited;
use audience::{Audience, Audiences};
pub use audience::{ChangeLock, Now, Refusal, Released, Seat};
use backpressure::{PausedBy, RemoteSender};
use convert::from_proto;
pub(super) use convert::to_proto;
use deferred::{Deferred, DeferredQueue};
use recipients::{deliver, homes_of_recipients};
use replay::{Origin, age, boot_of};
use replay_requests::ReplayRequests;
use sources::FormerHomes;

/// A message to send to another node.
#[derive(Debug)]
pub struct Outgoing {
    /// Destination node.
    pub to: NodeId,
    /// The boot id of the destination process.
    pub boot: BootId,
    /// Message content.
    pub body: Body,
    /// Whether the message needs reliable, ordered delivery.
    pub reliable: bool,
    /// Lives until the destination node has the message, or is down.
    pub receipt: Option<Receipt>,
    /// Backpressure guard. While the message waits on a congested inter-node link, its bytes count
    /// against the sending client's flow control limit.
    pub share: Option<Share>,
}

impl Outgoing {
    /// Creates a message for node `to`, addressed to that node's boot id in `state`.
    fn new(state: &State, to: NodeId, mut body: Body, reliable: bool) -> Self {
        // The receiver defers a message until it has reached the message's revision. Another region
        // may never see the revisions of other rooms or of imports. So use the revision of the last
        // change that concerns that region.
        if let Some(remote) = state.regions.nodes.get(&to)
            && let Body::Data(proto::Data { revision, .. })
            | Body::ReplayRequest(proto::ReplayRequest { revision, .. }) = &mut body
        {
            *revision = state.regions.changed_for(&remote.region).0;
        }
        Self {
            to,
            boot: boot_of(state, to),
            body,
            reliable,
            receipt: None,
            share: None,
        }
    }
}

/// Routing state of all rooms on one node.
pub struct Rooms {
    node: NodeId,
    /// The replicated state as of the Raft log entry most recently dispatched to sessions.
    state: Arc<State>,
    /// Revision of the last dispatched change. `state` may be newer, because one log entry can hold
    /// several changes.
    revision: Revision,
    /// Raft log timestamp of the last change dispatched to sessions, or 0 if unknown.
    log_time: UnixMillis,
    rooms: BTreeMap<RoomName, LocalRoom>,
    /// The room of each locally published track.
    tracks: BTreeMap<TrackSid, RoomName>,
    /// Messages from each node, deferred until this node has applied the state revision at which
    /// they were sent.
    deferred: BTreeMap<NodeId, DeferredQueue>,
    dependencies: deferred::Dependencies,
    /// Id of the last replay request that this node sent.
    last_request_id: u64,
    outgoing: Vec<Outgoing>,
    pub(super) departures: Departures,
    former_homes: FormerHomes,
    /// The rooms with a batch of participant updates, by due time.
    batches: VecDeque<(Instant, RoomName)>,
    audiences: Audiences,
    /// Counts since the last call of [`Rooms::take_limited`].
    limited: Limited,
    malformed: u64,
    /// Drop counts since the last call of [`Rooms::take_drop_counts`].
    missed: DropCounts,
    /// Participants on other nodes whose data messages this node has paused through backpressure.
    paused_remote: BTreeSet<(RoomName, ParticipantSid)>,
    /// Local participants that are paused from sending data messages, because another node applies
    /// backpressure.
    paused_local: BTreeSet<(RoomName, ParticipantSid)>,
}

/// Counts of data messages dropped because a session's inbox was too full.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct DropCounts {
    /// Number of dropped reliable messages.
    pub reliable: u64,
    /// Number of dropped lossy messages.
    pub lossy: u64,
}

struct LocalRoom {
    /// End markers of replays, with their nodes. They wait for the sessions of moved participants to end.
    postponed_ends: Vec<(NodeId, proto::ReplayEnd)>,
    /// The sessions of logged participants, and of clients that are joining.
    sessions: BTreeMap<ParticipantSid, LocalSession>,
    roster: Roster,
    /// Present while the room has viewers on any node.
    audience: Option<Box<Audience>>,
    /// Recent data messages from local participants. If this node learns of a join late, it replays
    /// the messages that the new participant missed.
    cache: Cache,
    /// Recent messages by originating node, replayed to participants that change home.
    moves: BTreeMap<Origin, Cache>,
    /// Data messages that other nodes replayed to local participants, keyed by the replaying node.
    /// If that node fails and a recipient moves again, this node replays the messages instead.
    replayed: BTreeMap<Origin, Cache>,
    /// Participants that recently changed home, with the time of the move.
    moved: BTreeMap<Identity, (ParticipantSid, Instant)>,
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
    /// Nonces of the `SendData` API calls that this node has handled, for deduplication.
    nonces: Nonces,
    /// Nonces of the `SendData` API messages delivered here. They deduplicate a call that is
    /// retried on another node.
    delivered: Nonces,
}

impl Default for LocalRoom {
    fn default() -> Self {
        Self {
            postponed_ends: Vec::new(),
            sessions: BTreeMap::new(),
            roster: Roster::default(),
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
            nonces: Nonces::default(),
            delivered: Nonces::default(),
        }
    }
}

impl LocalRoom {
    /// Records the nonce of an API message. Returns false if that message was already delivered.
    fn is_first_delivery(&mut self, message: &DataOut) -> bool {
        let is_of_api = message.from_identity.as_str().is_empty();
        !is_of_api || self.delivered.insert(nonce(&message.payload))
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

    fn evict_expired(&mut self, now: Instant) {
        self.moves.retain(|_, cache| !cache.is_empty_by(now));
        self.replayed.retain(|_, cache| !cache.is_empty_by(now));
        self.cache.is_empty_by(now);
        let is_recent = |at: &Instant| now.saturating_duration_since(*at) < Cache::TAKEOVER_AGE_MAX;
        self.moved.retain(|_, (_, at)| is_recent(at));
        self.rejoined.retain(|_, at| is_recent(at));
    }
}

/// Updates the highest sequence number recorded for the message's sender.
fn record_sequence(numbers: &mut BTreeMap<ParticipantSid, u32>, message: &DataOut) {
    let highest = numbers.entry(message.from.clone()).or_default();
    *highest = message.sequence.max(*highest);
}

/// Adds a message to the replay cache of its originating node.
fn cache_message(caches: &mut BTreeMap<Origin, Cache>, from: Origin, sent: CachedMessage) {
    let cache = caches.entry(from);
    cache.or_insert_with(Cache::for_takeovers).push(sent);
}

struct LocalSession {
    identity: Identity,
    inbox: Inbox,
    /// Whether the participant's join event was sent to this session. The session receives no data
    /// messages before that event.
    joined: bool,
    /// State revision at which this node became the participant's home. If another node sent a data
    /// message at an older revision, that node replays the message later.
    since: Revision,
    /// When this node took the session over from another node. `None` if the participant joined
    /// here.
    adopted: Option<Instant>,
    /// Nodes that apply backpressure to this session's client.
    paused_by: PausedBy,
    /// Unfinished requests to other nodes to replay the messages that this session missed.
    replay_requests: ReplayRequests,
}

impl LocalSession {
    /// Returns whether the takeover is recent enough that missed messages are still replayed.
    fn is_recently_adopted(&self, now: Instant) -> bool {
        self.adopted
            .is_some_and(|adopted| now.saturating_duration_since(adopted) < Cache::TAKEOVER_AGE_MAX)
    }
}

impl Rooms {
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
            last_request_id: 0,
            outgoing: Vec::new(),
            departures: Departures::default(),
            former_homes: FormerHomes::default(),
            batches: VecDeque::new(),
            audiences: Audiences::new(node),
            limited: Limited::default(),
            malformed: 0,
            missed: DropCounts::default(),
            paused_remote: BTreeSet::new(),
            paused_local: BTreeSet::new(),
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

    /// Returns and resets the counts of dropped data messages.
    pub fn take_drop_counts(&mut self) -> DropCounts {
        std::mem::take(&mut self.missed)
    }

    /// Returns and resets the counts of the messages that the limits for audiences affected.
    pub fn take_limited(&mut self) -> Limited {
        std::mem::take(&mut self.limited)
    }

    /// Sets `room.audience_deliveries_per_second`.
    pub fn limit_broadcasts(&mut self, per_second: u32) {
        self.audiences.deliveries_per_second = per_second;
    }

    /// Sends the batches and reports that are due.
    pub fn handle_timeout(&mut self, now: Now) {
        self.send_batches(now.instant);
        self.tick_audiences(now);
    }

    /// Returns the number of rooms with local state.
    #[must_use]
    pub fn count(&self) -> usize {
        self.rooms.len()
    }

    /// Tells the local session to end, because another node took over its participant at `epoch`.
    /// The session signals `done` once it has ended. Returns its inbox, if there is such a session.
    pub fn release(
        &mut self,
        name: &RoomName,
        sid: &ParticipantSid,
        epoch: Epoch,
        done: oneshot::Sender<()>,
    ) -> Option<Inbox> {
        let session = self.rooms.get(name)?.sessions.get(sid)?;
        session.inbox.deliver(Message::Release(epoch, done));
        Some(session.inbox.clone())
    }

    /// Registers a session before its join commits, so that it receives all later room events.
    pub fn register(
        &mut self,
        room: &RoomName,
        sid: &ParticipantSid,
        identity: &Identity,
        inbox: &Inbox,
    ) {
        self.insert(room, sid, identity, inbox, None);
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
        inbox: &Inbox,
    ) -> bool {
        if self.has_session(room, sid) {
            return false;
        }
        self.insert(room, sid, identity, inbox, Some(now));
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
        room: &RoomName,
        sid: &ParticipantSid,
        identity: &Identity,
        inbox: &Inbox,
        adopted: Option<Instant>,
    ) {
        self.rooms.entry(room.clone()).or_default().sessions.insert(
            sid.clone(),
            LocalSession {
                identity: identity.clone(),
                inbox: inbox.clone(),
                joined: false,
                since: Revision::default(),
                adopted,
                paused_by: PausedBy::default(),
                replay_requests: ReplayRequests::new(),
            },
        );
    }

    /// Removes a session that has ended.
    pub fn unregister(&mut self, room: &RoomName, sid: &ParticipantSid) {
        if let Some(local) = self.rooms.get_mut(room) {
            local.sessions.remove(sid);
            let postponed = std::mem::take(&mut local.postponed_ends);
            if !local.has_clients() && !self.state.rooms.contains_key(room) {
                self.rooms.remove(room);
            }
            self.end_replays_after_moved_sessions(room, postponed);
        }
    }

    /// Removes a session that has ended, which may be that of a viewer.
    pub fn end_session(
        &mut self,
        now: Instant,
        room: &RoomName,
        sid: &ParticipantSid,
        inbox: &Inbox,
    ) {
        self.detach_viewer(now, room, sid, inbox);
        let session = self
            .rooms
            .get(room)
            .and_then(|local| local.sessions.get(sid));
        if session.is_none_or(|session| session.inbox.is_same(inbox)) {
            self.unregister(room, sid);
        }
    }

    /// Finds the session to resume by `sid`, or the identity's current session if `sid` is `None`.
    #[must_use]
    pub fn find(
        &self,
        room: &RoomName,
        identity: &Identity,
        sid: Option<&ParticipantSid>,
    ) -> Option<Inbox> {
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

    /// Delivers a message to every local session.
    pub fn broadcast(&self, message: impl Fn() -> Message) {
        for inbox in self.rooms.values().flat_map(LocalRoom::inboxes) {
            inbox.deliver(message());
        }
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
            self.cancel_stale_replay_requests();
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
            RoomEvent::ParticipantLeft { participant, .. } => {
                for track in participant.tracks.keys() {
                    self.tracks.remove(track);
                }
                if let Some(local) = self.rooms.get_mut(name) {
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
                session.joined |=
                    room.is_some_and(|room| room.participants.with_sid(sid).is_some());
            }
            for inbox in local.inboxes() {
                inbox.deliver(Message::Snapshot(state.clone()));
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
        self.cancel_stale_replay_requests();
        self.process_deferred(now);
    }

    fn is_remote(&self, node: NodeId) -> bool {
        self.state.regions.own.is_some() && !self.state.nodes.contains_key(&node)
    }

    fn handle_data(&mut self, now: Instant, from: NodeId, data: proto::Data) {
        let is_remote = self.is_remote(from);
        let origin = self.origin(from);
        let record = self.state.node(from);
        let is_lost = record.is_some_and(|record| record.state.is_lost());
        let name = RoomName(data.room.clone());
        if data.only.is_empty() {
            self.await_previous_homes(&name, from, &data.from.as_str().into(), data.sequence);
        }
        // Cache the message if this node is the sender's standby. A copy for a standby is addressed
        // to the sender itself. Also cache it if this node is the home of any participant in the
        // room, even one that has not resumed yet.
        let is_standby_copy = data.is_standby_copy();
        let room = self.state.rooms.get(&name);
        if room.is_some_and(|room| is_standby_copy || room.homes.contains_key(&self.node)) {
            self.rooms.entry(name.clone()).or_default();
        }
        let Some(local) = self.rooms.get_mut(&name) else {
            return;
        };
        let age = Duration::from_millis(data.age_ms.into());
        let at = now.checked_sub(age).unwrap_or(now);
        let log_time = UnixMillis(data.log_time);
        let only = (!data.only.is_empty()).then(|| ParticipantSid(data.only.clone()));
        let reach = data.reach();
        let is_from_viewer = data.is_from_viewer;
        let sent_at = if is_remote {
            self.revision
        } else {
            Revision(data.revision)
        };
        let Some(message) = from_proto(data) else {
            self.malformed += 1;
            return;
        };
        let message = Arc::new(message);
        let sent = CachedMessage {
            at,
            log_time,
            message: Arc::clone(&message),
        };
        match only {
            None if local.is_first_delivery(&message) => {
                let late = (is_lost && message.is_replayable()).then(|| sent.clone());
                local.record(origin, sent);
                let share = (!is_from_viewer).then(|| {
                    let sender = local.remote_senders.entry(message.from.clone());
                    let sender = sender.or_insert_with(|| RemoteSender::new(from));
                    sender.add(from, message.payload.len())
                });
                self.missed += deliver((local, room), (&message, reach), sent_at, share.as_ref());
                let home = is_from_viewer.then_some(from);
                self.deliver_to_viewers(now, &name, &message, reach, home);
                self.update_backpressure(now, &name, &message.from);
                if let Some(sent) = late {
                    self.replay_late(now, &name, &sent);
                }
            }
            None => {}
            Some(sid) => {
                let caches = if is_standby_copy {
                    record_sequence(&mut local.standby_sequences, &message);
                    &mut local.moves
                } else {
                    &mut local.replayed
                };
                cache_message(caches, origin, sent);
                if let Some(session) = local.sessions.get(&sid) {
                    let taken = session.inbox.pass(Message::Data(message, None));
                    self.missed.reliable += u64::from(!taken);
                }
            }
        }
    }

    /// Sends a data message from a local participant or the API to all its recipients.
    pub fn distribute(
        &mut self,
        now: Instant,
        name: &RoomName,
        message: Arc<DataOut>,
        Pending { receipt, share }: Pending,
    ) {
        let Some(reach) = self.reach(now, name, &message) else {
            return;
        };
        self.await_previous_homes(name, self.node, &message.from, message.sequence);
        let is_from_viewer = self.viewer_with_sid(name, &message.from).is_some();
        let room = self.state.rooms.get(name);
        let elsewhere = homes_of_recipients(&self.state, name, self.node, &message, reach);
        let audience_nodes = self.audience_nodes_for(name, &message, reach);
        let standby = if elsewhere.iter().all(|node| self.is_remote(*node)) {
            self.standby(name, &message)
        } else {
            None
        };
        let revision = self.revision;
        let origin = self.origin(self.node);
        let local = self.rooms.entry(name.clone()).or_default();
        if let Some(share) = &share
            && let Some(sender) = local.sessions.get_mut(&message.from)
        {
            sender.paused_by.note_backlog(share);
        }
        let sent = CachedMessage {
            at: now,
            log_time: self.log_time,
            message: Arc::clone(&message),
        };
        if local.is_first_delivery(&message) {
            self.missed += deliver((local, room), (&message, reach), revision, share.as_ref());
            local.cache.push(sent.clone());
            local.record(origin, sent.clone());
            let home = is_from_viewer.then_some(self.node);
            self.deliver_to_viewers(now, name, &message, reach, home);
        }
        let reliable = message.channel == Channel::Reliable;
        for node in elsewhere.union(&audience_nodes) {
            let mut data = to_proto(now, name, &sent, None, revision);
            data.reach = reach.into();
            data.is_from_viewer = is_from_viewer;
            // Viewers never delay an acknowledgement or pause a sender.
            let mut outgoing = Outgoing::new(&self.state, *node, Body::Data(data), reliable);
            if elsewhere.contains(node) {
                outgoing.receipt = receipt.clone();
                outgoing.share = share.clone();
            }
            self.outgoing.push(outgoing);
        }
        if let Some(standby) = standby {
            // The standby must cache this copy but not deliver it. To achieve that, name the
            // sending participant as the only recipient.
            let data = to_proto(now, name, &sent, Some(&message.from), revision);
            self.outgoing.push(Outgoing {
                receipt,
                share,
                ..Outgoing::new(&self.state, standby, Body::Data(data), true)
            });
        }
    }

    /// Evicts expired entries from the replay caches. Call every few seconds.
    pub fn evict_expired(&mut self, now: Instant) {
        self.process_deferred(now);
        for local in self.rooms.values_mut() {
            local.evict_expired(now);
        }
    }

    /// Returns the standby that must cache a copy of a data message, so that the message survives
    /// this node's failure. Used when all recipients are on this node.
    fn standby(&self, name: &RoomName, message: &DataOut) -> Option<NodeId> {
        if !message.is_replayable() {
            return None;
        }
        let room = self.state.rooms.get(name)?;
        let sender = room.participants.get(&message.from_identity)?;
        let has_others = room.participants.len() > 1;
        let standby = self.state.data_standby(name, sender.home);
        standby.filter(|node| has_others && *node != self.node)
    }

    /// Records the nonce of a `SendData` API call. Returns false for a duplicate.
    #[must_use]
    pub fn is_new_nonce(&mut self, name: &RoomName, nonce: Option<[u8; 16]>) -> bool {
        self.rooms
            .entry(name.clone())
            .or_default()
            .nonces
            .insert(nonce)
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
                if let Some(local) = self.rooms.get(&RoomName(speakers.room)) {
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
