//! The viewers of this node: the participants of large rooms that are not in the Raft log.
//!
//! [`Rooms`] owns their records, and changes them as the state machine changes those of logged
//! participants. [`chat`] limits their data messages, and [`exchange`] keeps the other nodes
//! informed. The node does the parts that wait for the log or for other nodes.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_control::audience::reports::{RESERVATION, Reports};
use flotilla_control::audience::webhooks::{ViewerWebhooks, departure_of};
use flotilla_control::audience::{Arrival, IdentityHash};
use flotilla_model::State;
use flotilla_model::command::{Command, Join, Outcome, Rejection, Reply};
use flotilla_model::encoding::digest;
use flotilla_model::event::RoomEvent;
use flotilla_model::holders::RoomHash;
use flotilla_model::id::{Identity, NodeId, ParticipantSid, Region, RoomName, UnixMillis};
use flotilla_model::map::changes;
use flotilla_model::participant::{LeaveReason, Participant, ParticipantState};
use flotilla_model::room::Room;
use flotilla_model::webhook::Notice;
use flotilla_signal::convert::{departure, introduction};
use flotilla_signal::proto::ParticipantInfo;
use flotilla_signal::session::senders::Senders;
use flotilla_signal::session::{Departure, ViewerChange};

use super::client::Membership;
use super::dispatch::region_of;
use super::{LocalRoom, Rooms};
use crate::inbox::{Inbox, Update};

pub(super) mod chat;
mod exchange;
mod lag;

/// How long a viewer without a session stays, so that its client can resume.
const RESUME_TIMEOUT: Duration = Duration::from_secs(20);

/// The time of a call, on both clocks.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// The monotonic time.
    pub instant: Instant,
    /// The wall-clock time.
    pub wall: UnixMillis,
}

/// The state that this node keeps for all audiences together.
pub(super) struct Audiences {
    pub(super) webhooks: ViewerWebhooks,
    /// The rooms that have an [`Audience`].
    rooms: BTreeSet<RoomName>,
    tick_at: Option<Instant>,
    /// The wall-clock time of the last tick, for events that a report causes.
    wall: UnixMillis,
    /// The viewers without a session, each with the time at which it leaves.
    detached: VecDeque<(Instant, RoomName, Arrival)>,
    /// For each node, the last time at which it lost its viewers: it was declared lost or started.
    reset_at: BTreeMap<NodeId, UnixMillis>,
    /// For each unreachable region, the time at which this node first saw it so.
    unreachable_since: BTreeMap<Region, UnixMillis>,
    /// Packets times recipients per second that a room's chat may cost one shard. 0 means no limit.
    pub(super) deliveries_per_second: u32,
}

impl Audiences {
    pub(super) fn new(node: NodeId) -> Self {
        Self {
            webhooks: ViewerWebhooks::new(node),
            rooms: Default::default(),
            tick_at: None,
            wall: UnixMillis(0),
            detached: VecDeque::new(),
            reset_at: BTreeMap::new(),
            unreachable_since: BTreeMap::new(),
            deliveries_per_second: 0,
        }
    }

    pub(super) const fn deadline(&self) -> Option<Instant> {
        self.tick_at
    }
}

/// One room's viewers on this node, and what the other nodes report about theirs.
pub(super) struct Audience<I: Inbox> {
    viewers: BTreeMap<ParticipantSid, Viewer<I>>,
    sids: HashMap<IdentityHash, ParticipantSid>,
    reports: Reports,
    chat: chat::Limits,
    lags: lag::Lags,
    senders: Senders,
    /// The updates of local senders that the next reports carry, by sid.
    unreported: BTreeMap<String, ParticipantInfo>,
    /// When this node last had a viewer of the room, or began to serve it.
    used_at: Instant,
    /// Whether this node is removing itself from the room's audience nodes.
    is_leaving: bool,
    /// The number of participants that the sessions were last told, and when.
    announced: (u32, Instant),
}

struct Viewer<I: Inbox> {
    record: Arc<Participant>,
    arrival: Arrival,
    /// `None` once the session has ended without a departure.
    inbox: Option<I>,
    lock: I::ChangeLock,
    /// The client has acknowledged all messages that arrived before. `None` if that is unknown.
    settled_at: Option<Instant>,
    /// Whether other clients may list the viewer, because it has sent data here or has had another home.
    may_be_listed: bool,
    /// When a drain last asked the client to resume elsewhere.
    drained_at: Option<Instant>,
}

impl<I: Inbox> Viewer<I> {
    fn shard(&self) -> u16 {
        self.record.presence.shard.unwrap_or(0)
    }

    fn notify(&self, change: ViewerChange) {
        if let Some(inbox) = &self.inbox {
            inbox.update(Update::Viewer(change));
        }
    }

    fn release(&self) {
        self.inbox.iter().for_each(I::release);
    }
}

impl<I: Inbox> Audience<I> {
    pub(super) fn inboxes(&self) -> impl Iterator<Item = &I> {
        self.viewers.values().flat_map(|viewer| &viewer.inbox)
    }

    pub(super) fn len(&self) -> usize {
        self.viewers.len()
    }

    pub(super) fn record(&self, sid: &ParticipantSid) -> Option<&Arc<Participant>> {
        self.viewers.get(sid).map(|viewer| &viewer.record)
    }

    pub(super) fn record_of(
        &self,
        name: &RoomName,
        identity: &Identity,
    ) -> Option<&Arc<Participant>> {
        self.with_hash(IdentityHash::of(name, identity))
            .map(|viewer| &viewer.record)
    }

    /// Returns the identity of a local viewer, or of any viewer that clients may list as a sender.
    pub(super) fn identity_of(&self, sid: &ParticipantSid) -> Option<&Identity> {
        let local = self.record(sid).map(|one| &one.identity);
        local.or_else(|| self.senders.identity_of(sid))
    }

    fn with_hash(&self, identity: IdentityHash) -> Option<&Viewer<I>> {
        self.viewers.get(self.sids.get(&identity)?)
    }
}

impl<I: Inbox> LocalRoom<I> {
    /// Returns the room's number of viewers on all nodes.
    pub(super) fn viewer_count(&self) -> u32 {
        self.audience
            .as_ref()
            .map_or(0, |one| one.reports.viewers())
    }

    pub(super) fn has_clients(&self) -> bool {
        !self.sessions.is_empty() || self.audience.as_ref().is_some_and(|one| one.len() > 0)
    }
}

/// The seat that a join takes toward `max_participants`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Seat {
    /// A free one, or that of the identity's viewer on this node.
    Free,
    /// That of the identity's viewer on another node, which the join replaces.
    Replaced,
}

/// Why this node cannot add a viewer.
#[derive(Debug)]
pub enum Refusal {
    /// The node must first enter the room's audience nodes.
    NotAudienceNode,
    /// The log has a participant with this identity.
    Logged,
    /// The viewer may not enter the room.
    Rejected(Rejection),
}

impl From<Rejection> for Refusal {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(rejection)
    }
}

/// What a viewer's previous home knows about it.
#[derive(Debug)]
pub enum Released {
    /// The node has served the viewer until now.
    Viewer(Arc<Participant>),
    /// The node has recently lost all its viewers, so the viewer's token must suffice.
    Forgotten,
    /// The viewer has left.
    Left,
}

impl<I: Inbox> Rooms<I> {
    fn audience(&self, name: &RoomName) -> Option<&Audience<I>> {
        self.rooms.get(name)?.audience.as_deref()
    }

    fn audience_or_new(&mut self, now: Instant, name: &RoomName) -> &mut Audience<I> {
        self.audiences.tick_at.get_or_insert(now);
        let local = self.rooms.entry(name.clone()).or_default();
        local.audience.get_or_insert_with(|| {
            self.audiences.rooms.insert(name.clone());
            Box::new(Audience {
                viewers: BTreeMap::new(),
                sids: HashMap::new(),
                reports: Reports::new(self.node),
                chat: chat::Limits::default(),
                lags: lag::Lags::default(),
                senders: Senders::default(),
                unreported: BTreeMap::new(),
                used_at: now,
                is_leaving: false,
                announced: (0, now),
            })
        })
    }

    fn viewer_of(&self, name: &RoomName, identity: &Identity) -> Option<&Viewer<I>> {
        self.audience(name)?
            .with_hash(IdentityHash::of(name, identity))
    }

    /// Returns the record of a local viewer, and the lock for changing it.
    #[must_use]
    pub fn viewer(
        &self,
        name: &RoomName,
        identity: &Identity,
    ) -> Option<(Arc<Participant>, I::ChangeLock)> {
        let viewer = self.viewer_of(name, identity)?;
        Some((Arc::clone(&viewer.record), viewer.lock.clone()))
    }

    /// Returns the inbox of a local viewer's session.
    pub(super) fn find_viewer(
        &self,
        name: &RoomName,
        identity: &Identity,
        sid: Option<&ParticipantSid>,
    ) -> Option<I> {
        let viewer = self.viewer_of(name, identity)?;
        let is_meant = sid.is_none_or(|sid| *sid == viewer.record.sid);
        if is_meant { viewer.inbox.clone() } else { None }
    }

    /// Returns up to `count` of a room's local viewers in order of sid, starting behind `after`.
    #[must_use]
    pub fn viewers_after(
        &self,
        name: &RoomName,
        after: &ParticipantSid,
        count: usize,
    ) -> Vec<Arc<Participant>> {
        let viewers = self.audience(name).into_iter();
        let viewers = viewers.flat_map(|audience| audience.viewers.range(after..));
        let viewers = viewers.filter(|(sid, _)| *sid != after).take(count);
        viewers.map(|(_, one)| Arc::clone(&one.record)).collect()
    }

    /// Looks up a local viewer by sid.
    #[must_use]
    pub fn viewer_with_sid(
        &self,
        name: &RoomName,
        sid: &ParticipantSid,
    ) -> Option<Arc<Participant>> {
        Some(Arc::clone(&self.audience(name)?.viewers.get(sid)?.record))
    }

    pub(super) fn is_viewer(&self, name: &RoomName, sid: &ParticipantSid) -> bool {
        self.audience(name)
            .is_some_and(|one| one.viewers.contains_key(sid))
    }

    /// Returns the number of viewers on all nodes, for each room that has any.
    #[must_use]
    pub fn viewer_counts(&self) -> BTreeMap<RoomName, u32> {
        let names = self.audiences.rooms.iter();
        let counts = names.filter_map(|name| Some((name, self.rooms.get(name)?.viewer_count())));
        counts.map(|(name, count)| (name.clone(), count)).collect()
    }

    /// Returns a room's number of viewers by node and shard.
    #[must_use]
    pub fn viewers_by_node(&self, name: &RoomName) -> BTreeMap<NodeId, Vec<u32>> {
        let nodes = self
            .audience(name)
            .into_iter()
            .flat_map(|one| one.reports.by_node());
        nodes
            .map(|(node, shards)| (node, shards.to_vec()))
            .collect()
    }

    /// Returns the number of viewers on this node.
    #[must_use]
    pub fn local_viewers(&self) -> usize {
        let audiences = self
            .audiences
            .rooms
            .iter()
            .filter_map(|name| self.audience(name));
        audiences.map(Audience::len).sum()
    }

    /// Whether `max_participants` has no seat for a join, counting the viewers.
    #[must_use]
    pub fn is_full_for(&self, join: &Join) -> bool {
        let viewers = self.viewer_seats(&join.room);
        let room = self.state.rooms.get(&join.room);
        viewers > 0
            && join.needs_seat()
            && room.is_some_and(|room| !room.has_free_seat(&join.identity, viewers))
            && self.viewer_of(&join.room, &join.identity).is_none()
    }

    fn viewer_seats(&self, name: &RoomName) -> u32 {
        self.audience(name).map_or(0, |one| one.reports.seats())
    }

    /// Frees the seat that the viewer `sid` had on the lost or silent node `former`.
    ///
    /// # Errors
    /// The viewer had left that node, or the room still has no seat for it.
    pub fn claim_seat(
        &mut self,
        now: Instant,
        name: &RoomName,
        sid: &ParticipantSid,
        former: NodeId,
    ) -> Result<(), Rejection> {
        let room = Arc::clone(self.state.rooms.get(name).ok_or(Rejection::RoomNotFound)?);
        let reports = &mut self.audience_or_new(now, name).reports;
        let is_freed = reports
            .claim_seat((former, digest(sid)))
            .ok_or(Rejection::StaleSession)?;
        let has_seat = is_freed || room.has_free_seat(&"".into(), reports.seats());
        has_seat.then_some(()).ok_or(Rejection::RoomFull)
    }

    /// Whether `node` has lost its viewers since it issued a token at `issued_at`.
    #[must_use]
    pub fn was_reset(&self, node: NodeId, issued_at: UnixMillis) -> bool {
        self.audiences
            .reset_at
            .get(&node)
            .is_some_and(|at| issued_at <= *at)
    }

    /// Whether this node is among a room's audience nodes.
    #[must_use]
    pub fn is_audience_node(&self, name: &RoomName) -> bool {
        let room = self.state.rooms.get(name);
        room.is_some_and(|room| room.audience_nodes().contains(&self.node))
    }

    /// Returns the room if this node may add viewers to it.
    ///
    /// # Errors
    /// The room does not exist, or this node is not among its audience nodes.
    pub fn served_room(&self, name: &RoomName) -> Result<&Arc<Room>, Refusal> {
        let room = self.state.rooms.get(name).ok_or(Refusal::NotAudienceNode)?;
        let is_leaving = self.audience(name).is_some_and(|one| one.is_leaving);
        let is_served = self.is_audience_node(name) && !is_leaving;
        is_served.then_some(room).ok_or(Refusal::NotAudienceNode)
    }

    /// Admits a registered session as a viewer on `shard`. The reply is that of a logged join.
    ///
    /// # Errors
    /// See [`Refusal`].
    pub fn admit_viewer(
        &mut self,
        now: Now,
        join: &Join,
        shard: u16,
        seat: Seat,
    ) -> Result<Reply, Refusal> {
        let room = Arc::clone(self.served_room(&join.room)?);
        // The new session must rank above the one that it replaces, whatever the clocks say.
        let replaced = self.viewer_of(&join.room, &join.identity);
        let at = now.wall.above(replaced.map(|one| one.record.joined_at));
        let mut viewer = self.state.admit_viewer(join, at)?;
        if seat == Seat::Free && self.is_full_for(join) {
            return Err(Rejection::RoomFull.into());
        }
        viewer.presence.shard = Some(shard);
        let local = self.rooms.get(&join.room);
        let session = local.and_then(|local| local.sessions.get(&join.sid));
        let inbox = session.ok_or(Rejection::StaleSession)?.inbox.clone();
        let participant = Arc::new(viewer);
        self.add_viewer(now, &join.room, &participant, inbox, Some(now.instant))?;
        if let Some(local) = self.rooms.get_mut(&join.room) {
            local.sessions.remove(&join.sid);
        }
        Ok(Reply {
            version: room.version,
            outcome: Outcome::Joined { room, participant },
        })
    }

    /// Adds a viewer that has joined, or that resumes from another node. Returns its room.
    fn add_viewer(
        &mut self,
        now: Now,
        name: &RoomName,
        record: &Arc<Participant>,
        inbox: I,
        settled_at: Option<Instant>,
    ) -> Result<Arc<Room>, Refusal> {
        let room = Arc::clone(self.served_room(name)?);
        if room.participants.contains_key(&record.identity) {
            return Err(Refusal::Logged);
        }
        if self.state.has_removed(name, record) {
            return Err(Rejection::TokenRevoked.into());
        }
        let mut arrival = Arrival::of(name, record, now.wall);
        if let Some(known) = self
            .viewer_of(name, &record.identity)
            .map(|one| one.arrival)
        {
            arrival.arrived_at = now.wall.above(Some(known.arrived_at));
            if known > arrival {
                return Err(Rejection::StaleSession.into());
            }
        }
        self.handle_arrival(now, name, &arrival);
        self.audiences
            .webhooks
            .put(&self.state, &room, arrival, record);
        let local = self.rooms.entry(name.clone()).or_default();
        local
            .client_of(now.instant, &record.sid, &record.identity, &inbox)
            .membership = Membership::Viewer;
        let viewer = Viewer {
            record: Arc::clone(record),
            arrival,
            inbox: Some(inbox),
            lock: Default::default(),
            settled_at,
            may_be_listed: record.state == ParticipantState::Active && !record.permission.hidden,
            drained_at: None,
        };
        let node = self.node;
        let audience = self.audience_or_new(now.instant, name);
        audience.senders.handle_arrival(arrival.session, node);
        audience.reports.add(viewer.shard(), arrival);
        audience.sids.insert(arrival.identity, record.sid.clone());
        audience.viewers.insert(record.sid.clone(), viewer);
        Ok(room)
    }

    /// Ends the local viewer with this arrival's identity, unless that viewer arrived later.
    fn handle_arrival(&mut self, now: Now, name: &RoomName, arrival: &Arrival) {
        let audience = self
            .rooms
            .get_mut(name)
            .and_then(|local| local.audience.as_mut());
        if let Some(audience) = audience
            && let Some(known) = audience.with_hash(arrival.identity)
        {
            let sid = known.record.sid.clone();
            let own = known.arrival;
            if own > *arrival {
                audience.reports.repeat(own);
            } else if own.session == arrival.session {
                self.take_viewer(now, name, &sid).inspect(Viewer::release);
            } else {
                self.remove_viewer(now, name, &sid, LeaveReason::DuplicateIdentity);
            }
        }
        self.audiences.webhooks.handle_arrival(now.wall, arrival);
    }

    /// Removes a viewer without a departure.
    fn take_viewer(
        &mut self,
        now: Now,
        name: &RoomName,
        sid: &ParticipantSid,
    ) -> Option<Viewer<I>> {
        let local = self.rooms.get_mut(name)?;
        let audience = local.audience.as_mut()?;
        let viewer = audience.take(now, sid)?;
        audience.reports.end(viewer.arrival.session);
        local.set_membership(sid, Membership::Absent);
        self.audiences.webhooks.remove(&viewer.arrival);
        Some(viewer)
    }

    pub(crate) fn remove_viewer(
        &mut self,
        now: Now,
        name: &RoomName,
        sid: &ParticipantSid,
        reason: LeaveReason,
    ) {
        if let Some(room) = self.state.rooms.get(name).cloned() {
            self.remove_viewer_of(now, &room, sid, reason);
        }
    }

    fn remove_viewer_of(
        &mut self,
        now: Now,
        room: &Room,
        sid: &ParticipantSid,
        reason: LeaveReason,
    ) {
        self.discard_chat_if_removed(&room.name, sid, reason);
        if let Some(viewer) = self.take_viewer(now, &room.name, sid) {
            viewer.notify(ViewerChange::Removed(reason));
            if viewer.may_be_listed {
                self.report_sender(now, &room.name, departure(&viewer.record, reason));
            }
            self.queue_webhook(now, room, &departure_of(&viewer.record, reason));
        }
    }

    /// Tells all nodes that a local viewer, which their clients may list, has changed or left.
    fn report_sender(&mut self, now: Now, name: &RoomName, info: ParticipantInfo) {
        let audience = self.audience_or_new(now.instant, name);
        audience.senders.handle_update(now.instant, info.clone());
        audience.unreported.insert(info.sid.clone(), info);
    }

    /// Returns the recent departures that a resuming client of a room may have missed.
    #[must_use]
    pub fn departures_of(&self, name: &RoomName) -> Vec<Departure> {
        let senders = self
            .audience(name)
            .into_iter()
            .flat_map(|one| one.senders.departures());
        senders.chain(self.departures.of(name)).collect()
    }

    fn queue_webhook(&mut self, now: Now, room: &Room, notice: &Notice) {
        let viewers = self
            .rooms
            .get(&room.name)
            .map_or(0, LocalRoom::viewer_count);
        let webhooks = &mut self.audiences.webhooks;
        webhooks.queue(now.wall, &self.state, room, viewers, notice);
    }

    /// Applies a command to the local viewer `sid`, and tells its session. Returns `None` if this
    /// node has no such viewer. The reply to a `Leave` has the viewer's last record.
    pub fn change_viewer(
        &mut self,
        now: Now,
        name: &RoomName,
        sid: &ParticipantSid,
        command: &Command,
    ) -> Option<Result<Reply, Rejection>> {
        let room = Arc::clone(self.state.rooms.get(name)?);
        let viewer = self
            .rooms
            .get_mut(name)?
            .audience
            .as_mut()?
            .viewers
            .get_mut(sid)?;
        if let Command::Leave {
            reason, sid: meant, ..
        } = command
        {
            if meant.as_ref().is_some_and(|meant| meant != sid) {
                return None;
            }
            let outcome = Outcome::Participant(Arc::clone(&viewer.record));
            self.remove_viewer_of(now, &room, sid, *reason);
            return Some(Ok(Reply {
                version: room.version,
                outcome,
            }));
        }
        let (reply, record) = match room.apply_to_viewer(&viewer.record, now.wall, command) {
            Ok(applied) => applied,
            Err(rejection) => return Some(Err(rejection)),
        };
        let before = std::mem::replace(&mut viewer.record, Arc::clone(&record));
        if before != record {
            viewer.notify(ViewerChange::Updated(Arc::clone(&record)));
        }
        if before.version != record.version {
            let webhooks = &mut self.audiences.webhooks;
            webhooks.put(&self.state, &room, viewer.arrival, &record);
            if viewer.may_be_listed {
                viewer.may_be_listed = !record.permission.hidden;
                let info = introduction(&record, region_of(&self.state, self.node));
                self.report_sender(now, name, info);
            }
        }
        if before.state != record.state && record.state == ParticipantState::Active {
            self.queue_webhook(now, &room, &Notice::Joined(record));
        }
        Some(Ok(reply))
    }

    /// Keeps a viewer whose session has ended without a departure, so that its client can resume.
    pub(super) fn detach_viewer(
        &mut self,
        now: Instant,
        name: &RoomName,
        sid: &ParticipantSid,
        ended: &I,
    ) {
        let audience = self
            .rooms
            .get_mut(name)
            .and_then(|local| local.audience.as_mut());
        if let Some(viewer) = audience.and_then(|audience| audience.viewers.get_mut(sid))
            && viewer.inbox.take_if(|inbox| inbox.is_same(ended)).is_some()
        {
            let entry = (now + RESUME_TIMEOUT, name.clone(), viewer.arrival);
            self.audiences.detached.push_back(entry);
        }
    }

    /// Hands a viewer over to the node on which its client resumes. `issued_at` is when this node
    /// issued the client's token.
    pub fn release_viewer(
        &mut self,
        now: Now,
        name: &RoomName,
        sid: &ParticipantSid,
        issued_at: UnixMillis,
    ) -> Released {
        // Its next message would overtake the waiting ones.
        self.flush_chat(now.instant, name, sid);
        if let Some(viewer) = self.take_viewer(now, name, sid) {
            viewer.release();
            return Released::Viewer(viewer.record);
        }
        if self.was_reset(self.node, issued_at) && !self.is_token_stale(now, self.node, issued_at) {
            Released::Forgotten
        } else {
            Released::Left
        }
    }

    /// Whether `node` lost its viewers, or became unreachable, so long ago that they may no longer
    /// resume. `issued_at` is when that node issued the viewer's token.
    #[must_use]
    pub fn is_token_stale(&self, now: Now, node: NodeId, issued_at: UnixMillis) -> bool {
        let region = self.state.node(node).map(|node| &node.region);
        let region = region.filter(|region| self.state.regions.is_unreachable(region));
        let unreachable_since = region.and_then(|one| self.audiences.unreachable_since.get(one));
        let reset_at = self.audiences.reset_at.get(&node);
        let mut losses = reset_at
            .filter(|at| issued_at <= **at)
            .into_iter()
            .chain(unreachable_since);
        losses.any(|at| at.after(RESERVATION.as_millis() as u64) < now.wall)
    }

    /// Records that `node` has lost its viewers, if it was declared lost, removed or restarted since
    /// the state `before`.
    pub(super) fn record_reset(&mut self, now: Now, node: NodeId, before: &State) {
        let serving = |state: &State| {
            let record = state.node(node).filter(|record| !record.state.is_lost());
            record.map(|record| record.boot)
        };
        let was_serving = serving(before).is_some();
        if was_serving && serving(before) != serving(&self.state) {
            self.audiences.reset_at.insert(node, now.wall);
            for audience in self
                .rooms
                .values_mut()
                .flat_map(|local| &mut local.audience)
            {
                audience.reports.reserve(now.instant, &self.state, node);
            }
        } else if node == self.node {
            self.audiences.reset_at.entry(node).or_insert(now.wall);
        }
    }

    /// Updates the local viewers for a room event, before the sessions receive it.
    pub(super) fn handle_audience_event(&mut self, now: Now, name: &RoomName, event: &RoomEvent) {
        if let Some(audience) = self
            .rooms
            .get_mut(name)
            .and_then(|one| one.audience.as_mut())
        {
            audience
                .senders
                .handle_event(now.instant, event, region_of(&self.state, self.node));
        }
        match event {
            RoomEvent::ParticipantJoined(logged) => self.handle_logged(now, name, logged),
            RoomEvent::AudienceNodesChanged => self.check_audience_nodes(now, name),
            RoomEvent::Closed(room) => self.close_audience(now, room),
            _ => {}
        }
    }

    /// Updates the local viewers after this node has missed committed changes since `before`.
    pub(super) fn restart_audiences(&mut self, now: Now, before: &State) {
        self.remove_revoked(now, before);
        let state = Arc::clone(&self.state);
        for (name, room) in &before.rooms {
            if state
                .rooms
                .get(name)
                .is_none_or(|new| new.created_at > room.created_at)
            {
                self.close_audience(now, room);
            }
        }
        for (name, room) in &state.rooms {
            if self.audience(name).is_some() || !room.audience_nodes().is_empty() {
                for logged in room.participants.values() {
                    self.handle_logged(now, name, logged);
                }
                self.check_audience_nodes(now, name);
            }
        }
    }

    /// Handles a participant in the log that has the identity of a local viewer. With the same sid,
    /// it is that viewer after its promotion.
    fn handle_logged(&mut self, now: Now, name: &RoomName, logged: &Participant) {
        let Some(viewer) = self.viewer_of(name, &logged.identity) else {
            return;
        };
        let sid = viewer.record.sid.clone();
        if sid != logged.sid {
            return self.remove_viewer(now, name, &sid, LeaveReason::DuplicateIdentity);
        }
        match self.take_viewer(now, name, &sid) {
            Some(viewer) if logged.home != self.node => viewer.notify(ViewerChange::Moved),
            Some(Viewer {
                inbox: Some(inbox), ..
            }) => {
                self.register(now.instant, name, &sid, &logged.identity, &inbox);
                if let Some(local) = self.rooms.get_mut(name) {
                    local.set_membership(&sid, Membership::Viewer);
                }
            }
            _ => {}
        }
    }

    /// Follows a change of the audience nodes. If the log no longer lists this node, its viewers get
    /// no media, so they are asked to resume.
    fn check_audience_nodes(&mut self, now: Now, name: &RoomName) {
        let state = Arc::clone(&self.state);
        let Some(room) = state.rooms.get(name) else {
            return;
        };
        let is_listed = room.audience_nodes().contains(&self.node);
        let is_lost = state.node(self.node).is_none_or(|own| own.state.is_lost());
        let node = self.node;
        let audience = self.audience_or_new(now.instant, name);
        audience.reports.retain(now.instant, &state, room);
        audience.senders.expire(now.instant + RESERVATION, |home| {
            !room.audience_nodes().contains(&home)
        });
        if is_listed {
            return;
        }
        audience.used_at = now.instant;
        let sids: Vec<_> = audience.viewers.keys().cloned().collect();
        let viewers: Vec<_> = sids
            .iter()
            .filter_map(|sid| audience.take(now, sid))
            .collect();
        for viewer in viewers {
            viewer.notify(ViewerChange::Moved);
            self.audiences.reset_at.insert(node, now.wall);
            if is_lost {
                // The standby now waits for this viewer.
                self.audiences.webhooks.remove(&viewer.arrival);
            } else {
                self.audiences
                    .webhooks
                    .await_resume(now.instant, viewer.arrival);
            }
        }
    }

    fn close_audience(&mut self, now: Now, room: &Room) {
        let sids = self
            .audience(&room.name)
            .map(|one| one.viewers.keys().cloned());
        for sid in sids.into_iter().flatten().collect::<Vec<_>>() {
            self.remove_viewer_of(now, room, &sid, LeaveReason::RoomDeleted);
        }
        self.audiences.rooms.remove(&room.name);
        if let Some(local) = self.rooms.get_mut(&room.name) {
            local.audience = None;
        }
    }

    /// Ends the local viewers that the log has removed or revoked since the state `before`.
    pub(super) fn remove_revoked(&mut self, now: Now, before: &State) {
        if self.audiences.rooms.is_empty() || before.revocations.ptr_eq(&self.state.revocations) {
            return;
        }
        let state = Arc::clone(&self.state);
        let rooms: BTreeMap<_, _> = self
            .audiences
            .rooms
            .iter()
            .map(|name| (RoomHash::of(name), name.clone()))
            .collect();
        for (key, ..) in changes(&before.revocations, &state.revocations) {
            if let Some(name) = rooms.get(&key.room)
                && let Some(viewer) = self
                    .audience(name)
                    .and_then(|one| one.with_hash(key.identity))
                && state.has_removed(name, &viewer.record)
            {
                let sid = viewer.record.sid.clone();
                self.remove_viewer(now, name, &sid, LeaveReason::ParticipantRemoved);
            }
        }
    }
}

impl<I: Inbox> Audience<I> {
    fn take(&mut self, now: Now, sid: &ParticipantSid) -> Option<Viewer<I>> {
        let viewer = self.viewers.remove(sid)?;
        self.sids.remove(&viewer.arrival.identity);
        self.reports.remove(viewer.shard());
        self.lags.note_gone(viewer.settled_at);
        self.used_at = now.instant;
        Some(viewer)
    }
}
