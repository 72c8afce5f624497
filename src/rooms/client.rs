//! The local clients' ends of the data path: their ports, and what those hand to the media threads.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use flotilla_control::takeover::replicas::Replicas;
use flotilla_media::backlog::Share;
use flotilla_media::peer::sctp::MessageNumber;
use flotilla_model::id::{Identity, ParticipantSid, Revision, RoomName, fnv1a};
use flotilla_model::room::Room;
use flotilla_signal::data::{Command, DataOut, Discards, Host, Incoming, Port, SenderContext};
use flotilla_signal::media::{Channel, Target};
use flotilla_signal::roster::Roster;

use crate::backpressure::PausedBy;
use crate::inbox::{Inbox, Update};
use crate::receipt::Pending;
use crate::replay_requests::ReplayRequests;
use crate::{LocalRoom, Rooms};

/// Where a session's peer connections are.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Route {
    /// Index of the media thread.
    pub shard: u16,
    /// The session's key, which is unique in the process.
    pub session: u64,
}

/// Names the client from whose connections an event comes.
#[derive(Clone, Debug)]
pub struct Source {
    /// The room.
    pub room: RoomName,
    /// The participant.
    pub sid: ParticipantSid,
    /// [`Route::session`], because a later session may have the same sid.
    pub session: u64,
}

/// One message for some clients of one media thread.
#[derive(Debug)]
pub struct Fanout {
    /// Index of the media thread.
    pub shard: u16,
    /// Hash of the room's name, so that the thread can give each room its turn.
    pub room: u64,
    /// The channel to send on.
    pub channel: Channel,
    /// The encoded packet.
    pub payload: Bytes,
    /// The number of a reliable message.
    pub number: Option<Arc<MessageNumber>>,
    /// Slows the sender until the thread has got to the last recipient.
    pub share: Option<Share>,
    /// The recipients.
    pub to: Vec<Recipient>,
    message: Arc<DataOut>,
    handle: Option<u16>,
}

/// A recipient of a [`Fanout`].
#[derive(Clone, Copy, Debug)]
pub struct Recipient {
    /// [`Route::session`].
    pub session: u64,
    /// The connection on which the client receives.
    pub target: Target,
    /// Whether the client's own queue may slow the sender. That of a viewer may not.
    pub slows_sender: bool,
    /// See [`flotilla_media::peer::sctp::Tracking::is_reported`].
    pub is_reported: bool,
}

/// What the ports have produced since the node last took it.
#[derive(Default)]
pub(crate) struct Produced {
    /// Each media thread's messages, in order.
    pub(crate) fanouts: Vec<Vec<Fanout>>,
    pub(crate) discards: Discards,
}

/// Which messages a client gets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Membership {
    /// None, because its participant is not in the room on this node.
    Absent,
    /// Those of a logged participant, from the revision at which this node became its home. The sending node
    /// replays older ones.
    Logged(Revision),
    /// Those of a viewer.
    Viewer,
}

/// The data path's state of a logged participant or a viewer, for as long as its session runs.
pub(crate) struct Client<I> {
    pub(crate) identity: Identity,
    pub(crate) inbox: I,
    pub(crate) port: Port<Share>,
    pub(crate) membership: Membership,
    /// Whether the session has taken the client over from another node.
    pub(crate) is_adopted: bool,
    route: Option<Route>,
    pub(crate) paused_by: PausedBy,
    pub(crate) replay_requests: ReplayRequests,
    /// The nodes that store each connection's receive log, from its first update on.
    pub(crate) replicas: [Option<Replicas>; 2],
    /// For a viewer: how many messages it had been sent at some times, and how many it has acknowledged.
    written: VecDeque<(Instant, u64)>,
    pub(crate) acknowledged: u64,
}

impl<I: Inbox> Client<I> {
    pub(crate) fn new(now: Instant, identity: &Identity, inbox: &I) -> Self {
        Self {
            identity: identity.clone(),
            inbox: inbox.clone(),
            port: Port::new(now),
            membership: Membership::Absent,
            is_adopted: false,
            route: None,
            paused_by: PausedBy::default(),
            replay_requests: ReplayRequests::new(),
            replicas: Default::default(),
            written: VecDeque::new(),
            acknowledged: 0,
        }
    }

    /// Returns a time up to which the client has acknowledged all messages, if that has advanced. Also returns
    /// whether it had any since the last call. Call it once a second.
    pub(crate) fn poll_settled(&mut self, now: Instant) -> Option<(Instant, bool)> {
        // A client that is further behind would get the whole replay cache anyway.
        const SAMPLES_MAX: usize = 128;
        let before = self.written.front().map_or(0, |(_, count)| *count);
        if let Some(count) = self.port.reader.written()
            && self.written.len() < SAMPLES_MAX
        {
            self.written.push_back((now, count));
        }
        let settled = self
            .written
            .partition_point(|(_, count)| *count <= self.acknowledged);
        self.written.drain(..settled.checked_sub(1)?);
        self.written
            .front()
            .map(|(at, count)| (*at, *count > before))
    }
}

/// What the ports of a room's clients need from that room.
pub(crate) struct RoomContext<'a> {
    pub(crate) room: Option<&'a Arc<Room>>,
    name: u64,
    roster: &'a Roster,
    viewers: u32,
    produced: &'a mut Produced,
}

impl<'a> RoomContext<'a> {
    pub(crate) fn new(
        (name, room): (&RoomName, Option<&'a Arc<Room>>),
        (roster, viewers): (&'a Roster, u32),
        produced: &'a mut Produced,
    ) -> Self {
        Self {
            room,
            name: fnv1a(name.key().as_bytes()),
            roster,
            viewers,
            produced,
        }
    }

    /// Runs `act` on a client's port.
    pub(crate) fn with<I: Inbox>(
        &mut self,
        client: &mut Client<I>,
        act: impl FnOnce(&mut Port<Share>, &mut ClientHost<'_, 'a, I>),
    ) {
        let mut host = ClientHost {
            inbox: &client.inbox,
            route: client.route.unwrap_or_default(),
            is_viewer: client.membership == Membership::Viewer,
            keeps_repeats: client.port.start().is_some_and(|one| one.keeps_repeats),
            context: self,
        };
        act(&mut client.port, &mut host);
    }
}

/// Connects one client's port to its session and its media thread.
pub(crate) struct ClientHost<'b, 'a, I> {
    context: &'b mut RoomContext<'a>,
    inbox: &'b I,
    route: Route,
    is_viewer: bool,
    keeps_repeats: bool,
}

impl<I: Inbox> Host<Share> for ClientHost<'_, '_, I> {
    fn may_be_unlisted(&self, message: &DataOut) -> bool {
        let room = self.context.room;
        match room.and_then(|room| room.participants.with_sid(&message.from)) {
            Some(sender) if !self.is_viewer || sender.is_shown_to_viewers() => {
                self.context.roster.withholds(sender) || !self.inbox.is_idle()
            }
            _ => !message.sender.is_empty(),
        }
    }

    fn announce(&mut self, message: &Arc<DataOut>) {
        // The session needs the sender's record, but may not have seen its join yet.
        if let Some(room) = self.context.room
            && let Some(sender) = room.participants.with_sid(&message.from)
            && self.context.roster.withholds(sender)
        {
            self.inbox
                .update(Update::Refresh(Arc::clone(room), self.context.viewers));
        }
        self.inbox.update(Update::Announce(Arc::clone(message)));
    }

    fn send(&mut self, target: Target, mut incoming: Incoming<Share>) {
        let Route { shard, session } = self.route;
        let all = &mut self.context.produced.fanouts;
        all.resize_with(all.len().max(usize::from(shard) + 1), Vec::new);
        let fanouts = &mut all[usize::from(shard)];
        let recipient = Recipient {
            session,
            target,
            slows_sender: !self.is_viewer,
            is_reported: !self.is_viewer
                && (self.keeps_repeats || !incoming.message.shows_number()),
        };
        match fanouts.last_mut() {
            Some(last)
                if Arc::ptr_eq(&last.message, &incoming.message)
                    && last.handle == incoming.handle =>
            {
                last.to.push(recipient);
            }
            _ => {
                let message = &incoming.message;
                let number = message.is_replayable().then(|| MessageNumber {
                    origin: message.origin().clone(),
                    sequence: message.sequence,
                });
                fanouts.push(Fanout {
                    shard,
                    room: self.context.name,
                    channel: message.channel,
                    payload: incoming.payload(),
                    number: number.map(Arc::new),
                    share: incoming.guard.take(),
                    to: vec![recipient],
                    handle: incoming.handle,
                    message: incoming.message,
                });
            }
        }
    }

    fn overrun(&mut self) {
        self.inbox.update(Update::DataOverrun);
    }

    fn discards(&mut self) -> &mut Discards {
        &mut self.context.produced.discards
    }
}

impl<I: Inbox> LocalRoom<I> {
    /// Gives a session its client, unless it has one.
    pub(crate) fn client_of(
        &mut self,
        now: Instant,
        sid: &ParticipantSid,
        identity: &Identity,
        inbox: &I,
    ) -> &mut Client<I> {
        let new = || Client::new(now, identity, inbox);
        let client = self.clients.entry(sid.clone()).or_insert_with(new);
        if !client.inbox.is_same(inbox) {
            *client = new();
        }
        client
    }

    pub(crate) fn set_membership(&mut self, sid: &ParticipantSid, membership: Membership) {
        if let Some(client) = self.clients.get_mut(sid) {
            client.membership = membership;
        }
    }
}

impl<I: Inbox> Rooms<I> {
    pub(crate) fn client_at(&mut self, source: &Source) -> Option<&mut Client<I>> {
        let client = self
            .rooms
            .get_mut(&source.room)?
            .clients
            .get_mut(&source.sid)?;
        (client.route?.session == source.session).then_some(client)
    }

    /// Executes a command of the session with this `inbox`, whose connections are at `route`.
    pub fn handle_command(
        &mut self,
        now: Instant,
        (name, sid): (&RoomName, &ParticipantSid),
        (inbox, route): (&I, Route),
        command: Command,
    ) {
        let Some(local) = self.rooms.get_mut(name) else {
            return;
        };
        let roster = (&local.roster, local.viewer_count());
        let Some(client) = local
            .clients
            .get_mut(sid)
            .filter(|one| one.inbox.is_same(inbox))
        else {
            return;
        };
        client.route = Some(route);
        let room = (name, self.state.rooms.get(name));
        RoomContext::new(room, roster, &mut self.produced)
            .with(client, |port, host| port.handle_command(now, command, host));
        if client.port.reader.deadline().is_some() {
            self.polled.add(now, name);
        }
    }

    /// Returns the highest of a client's own sequence numbers that this node has accepted.
    #[must_use]
    pub fn accepted(&self, name: &RoomName, sid: &ParticipantSid) -> u32 {
        let client = self
            .rooms
            .get(name)
            .and_then(|local| local.clients.get(sid));
        client.map_or(0, |client| client.port.accepted())
    }

    /// Checks a client's packet, and sends it to its recipients. Returns the message, unless it is discarded.
    pub fn handle_packet(
        &mut self,
        now: Instant,
        source: &Source,
        (channel, packet): (Channel, Bytes),
        pending: Pending,
    ) -> Option<Arc<DataOut>> {
        self.client_at(source)?;
        let Source {
            room: name, sid, ..
        } = source;
        let local = self.rooms.get_mut(name)?;
        let room = self.state.rooms.get(name).map(Arc::as_ref);
        let audience = local.audience.as_deref();
        let viewer = audience.and_then(|one| one.record(sid));
        let client = local.clients.get_mut(sid)?;
        // The session can learn of its own join before this node has dispatched it.
        let is_early = local.sessions.get(sid).is_some_and(|one| !one.joined);
        let start = match client.port.start() {
            Some(start) if is_early => Some(Arc::clone(&start.me)),
            _ => None,
        };
        let me = start
            .as_ref()
            .or(viewer)
            .or_else(|| room?.participants.with_sid(sid))?;
        let context = SenderContext {
            me,
            room,
            is_logged: viewer.is_none(),
            numbers_all: self.numbers_all,
            viewer_identity: &|sid| audience?.identity_of(sid).cloned(),
        };
        let discards = &mut self.produced.discards;
        let message = Arc::new(
            client
                .port
                .handle_packet(channel, packet, &context, discards)?,
        );
        if let Some(share) = &pending.share {
            client.paused_by.note_backlog(share);
        }
        self.distribute(now, name, Arc::clone(&message), pending);
        Some(message)
    }

    /// Records how many numbered messages a client has acknowledged in all. Only one of its connections has any.
    pub fn handle_acknowledged(&mut self, source: &Source, count: u64) {
        if let Some(client) = self.client_at(source) {
            client.acknowledged = client.acknowledged.max(count);
        }
    }

    /// Runs the timers of a room's ports. Returns whether any is still set.
    pub(crate) fn poll_ports(&mut self, now: Instant, name: &RoomName) -> bool {
        let Some(local) = self.rooms.get_mut(name) else {
            return false;
        };
        let roster = (&local.roster, local.viewer_count());
        let room = (name, self.state.rooms.get(name));
        let mut context = RoomContext::new(room, roster, &mut self.produced);
        let mut is_set = false;
        for client in local.clients.values_mut() {
            context.with(client, |port, host| port.reader.handle_timeout(now, host));
            is_set |= client.port.reader.deadline().is_some() | client.paused_by.is_paused(now);
        }
        is_set
    }

    /// Drains the messages for the media threads.
    pub fn take_fanouts(&mut self) -> impl Iterator<Item = Fanout> {
        self.produced
            .fanouts
            .iter_mut()
            .flat_map(|one| one.drain(..))
    }

    /// Ends the sessions that have missed reliable messages, because their media threads were too far behind.
    pub fn handle_refused(&mut self, fanouts: &[Fanout]) {
        let sessions: BTreeSet<_> = fanouts
            .iter()
            .flat_map(|one| &one.to)
            .map(|one| one.session)
            .collect();
        let rooms = self.rooms.values_mut().take_while(|_| !sessions.is_empty());
        for client in rooms.flat_map(|local| local.clients.values_mut()) {
            if client
                .route
                .is_some_and(|route| sessions.contains(&route.session))
            {
                client.port.reader.close();
                client.inbox.update(Update::DataOverrun);
            }
        }
    }

    /// Returns and resets the counts of discarded packets.
    pub fn take_discards(&mut self) -> Discards {
        std::mem::take(&mut self.produced.discards)
    }
}
