//! Sends each data message to the nodes and the local clients that it is for.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use flotilla_media::backlog::Share;
use flotilla_model::State;
use flotilla_model::id::{Identity, NodeId, ParticipantSid, Revision, RoomName, UnixMillis};
use flotilla_model::media::Channel;
use flotilla_model::participant::{FORWARDED_HOME, Participant};
use flotilla_model::rate::cost;
use flotilla_signal::api::rpc::caller_of;
use flotilla_signal::data::{CachedMessage, Counter, DataOut, Incoming};

use crate::backpressure::RemoteSender;
use crate::client::{Client, Membership, RoomContext};
use crate::inbox::Inbox;
use crate::link::proto::Reach;
use crate::link::{Body, Outgoing, ago, from_proto, proto, to_proto};
use crate::receipt::{Pending, Receipt};
use crate::{Rooms, cache_message, record_sequence};

/// The clients per second that a room's lossy broadcasts may visit on one node. It is more than the media threads can
/// send to, and keeps a flood from holding the node's lock.
const LOSSY_VISITS_PER_SECOND: u32 = 2_000_000;

/// Returns the other nodes with a logged recipient of a data message. An RPC response goes to the
/// node that made the call.
fn homes_of_recipients(
    state: &State,
    name: &RoomName,
    here: NodeId,
    message: &DataOut,
    reach: Reach,
) -> BTreeSet<NodeId> {
    let mut nodes = BTreeSet::new();
    if let Some(room) = state.rooms.get(name) {
        let is_for = message.recipients(Some(room));
        let all = &room.participants;
        let gets = |one: &&Arc<Participant>| is_for(&one.identity) && reaches(reach, one);
        if message.destinations.is_empty() && reach != Reach::Stage {
            let homes = room.homes.keys().filter(|home| **home != here);
            nodes.extend(homes.filter(|home| all.at(**home).any(|one| gets(&one))));
        } else {
            let named = message.destinations.iter().filter_map(|one| all.get(one));
            let stage = all.stage().take_while(|_| message.destinations.is_empty());
            nodes.extend(named.chain(stage).filter(gets).map(|one| one.home));
        }
    }
    let caller = caller_of(
        message.content,
        message.destinations.first().map(Identity::as_str),
    );
    nodes.extend(
        caller
            .map(|(node, _)| node)
            .filter(|node| state.node(*node).is_some()),
    );
    nodes.retain(|node| *node != here && *node != FORWARDED_HOME);
    nodes
}

fn reaches(reach: Reach, participant: &Participant) -> bool {
    reach != Reach::Stage || participant.is_on_stage()
}

impl<I: Inbox> Rooms<I> {
    /// Numbers a message of the server API, and sends it to its recipients. `wall_us` is the Unix time in
    /// microseconds. `receipt_for` is called for each other node that must get the message.
    pub fn send_from_api(
        &mut self,
        (now, wall_us): (Instant, u64),
        name: &RoomName,
        mut message: DataOut,
        mut receipt_for: impl FnMut(NodeId) -> Option<Receipt>,
    ) {
        if self.numbers_all && message.channel == Channel::Reliable {
            let local = self.rooms.entry(name.clone()).or_default();
            local.api_counter.take_if(|(_, last)| *last == u32::MAX);
            let (counter, last) = local.api_counter.get_or_insert_with(|| {
                self.last_id += 1;
                // The state has the previous process's boot id until this one has registered.
                let origin = format!("API/{}/{wall_us}/{}", self.node.0, self.last_id).into();
                (Counter { origin, time: 0 }, 0)
            });
            *last += 1;
            counter.time = wall_us.max(counter.time);
            message.sequence = *last;
            message.counter = Some(counter.clone());
        }
        let before = self.outgoing.len();
        self.route(
            now,
            name,
            &Arc::new(message),
            Reach::All,
            Pending::default(),
        );
        for outgoing in &mut self.outgoing[before..] {
            outgoing.receipt = receipt_for(outgoing.to);
        }
    }

    /// Sends a message from a local client or the API to its recipients, at the pace that an audience allows.
    pub(crate) fn distribute(
        &mut self,
        now: Instant,
        name: &RoomName,
        message: Arc<DataOut>,
        pending: Pending,
    ) {
        if let Some((reach, pending)) = self.admit(now, name, &message, pending) {
            self.route(now, name, &message, reach, pending);
        }
    }

    pub(crate) fn route(
        &mut self,
        now: Instant,
        name: &RoomName,
        message: &Arc<DataOut>,
        reach: Reach,
        Pending { receipt, share }: Pending,
    ) {
        self.await_previous_homes(now, name, self.node, message.origin(), message.sequence);
        let is_from_viewer = self.is_viewer(name, &message.from);
        let mut nodes = homes_of_recipients(&self.state, name, self.node, message, reach);
        let audience_nodes = self.audience_nodes_for(name, message, reach);
        let standby = self.standby(name, message, &nodes, audience_nodes.first().copied());
        nodes.extend(audience_nodes);
        let revision = self.revision;
        let origin = self.origin(self.node);
        let sent = CachedMessage {
            at: now,
            log_time: self.log_time,
            message: Arc::clone(message),
        };
        let local = match self.rooms.get_mut(name) {
            Some(local) => local,
            None => self.rooms.entry(name.clone()).or_default(),
        };
        if local.is_first_delivery(now, message) {
            local.cache.push(sent.clone());
            local.record(origin, sent.clone());
            let home = is_from_viewer.then_some(self.node);
            self.deliver(now, name, (message, reach), (revision, home), share.clone());
        }
        let reliable = message.channel == Channel::Reliable;
        let copy = standby.filter(|node| !nodes.contains(node));
        let destinations = nodes.into_iter().map(|node| (node, None));
        for (node, only) in destinations.chain(copy.map(|node| (node, Some(message.origin())))) {
            let mut data = to_proto(now, name, &sent, only, revision);
            data.reach = reach.into();
            data.is_from_viewer = is_from_viewer;
            self.outgoing.push(Outgoing {
                receipt: receipt.clone(),
                share: share.clone(),
                ..Outgoing::new(&self.state, node, Body::Data(data), reliable)
            });
        }
    }

    /// Returns the standby that must cache a message, because a new home would find it on one node only. `homes`
    /// are the other nodes with a logged recipient, and `audience_node` is one with a viewer.
    pub(crate) fn standby(
        &self,
        name: &RoomName,
        message: &DataOut,
        homes: &BTreeSet<NodeId>,
        audience_node: Option<NodeId>,
    ) -> Option<NodeId> {
        if !message.is_replayable() {
            return None;
        }
        let room = self.state.rooms.get(name)?;
        // A new home asks the room's homes and their standbys, but not every node that can send.
        let holder = if room.homes.contains_key(&self.node) {
            homes
                .iter()
                .all(|node| self.is_remote(*node))
                .then_some(self.node)?
        } else if homes.len() > 1 {
            return None;
        } else {
            homes
                .first()
                .copied()
                .or(audience_node)
                .unwrap_or(self.node)
        };
        let senders = usize::from(room.participants.with_sid(&message.from).is_some());
        let has_readers = room.participants.len() > senders || !room.audience_nodes().is_empty();
        let standby = self.state.data_standby(name, holder)?;
        (has_readers && standby != self.node).then_some(standby)
    }

    /// Handles a message from another node, whose revision this node has reached.
    pub(crate) fn handle_data(&mut self, now: Instant, from: NodeId, mut data: proto::Data) {
        let origin = self.origin(from);
        let is_lost = self.state.node(from).is_some_and(|one| one.state.is_lost());
        let name = RoomName::from_key(std::mem::take(&mut data.room));
        let is_standby_copy = data.is_standby_copy();
        let only = ParticipantSid(std::mem::take(&mut data.only));
        let at = ago(now, data.age_ms).unwrap_or(now);
        let log_time = UnixMillis(data.log_time);
        let reach = data.reach();
        let viewer_home = data.is_from_viewer.then_some(from);
        let sent_at = if self.is_remote(from) {
            self.revision
        } else {
            Revision(data.revision)
        };
        let Some(message) = from_proto(data).map(Arc::new) else {
            self.malformed += 1;
            return;
        };
        let is_live = only.as_str().is_empty();
        if is_live {
            self.await_previous_homes(now, &name, from, message.origin(), message.sequence);
        }
        // The room's standby caches the message. So does each home, even if none of its participants has resumed yet.
        let room = self.state.rooms.get(&name);
        if room.is_some_and(|room| is_standby_copy || room.homes.contains_key(&self.node))
            && !self.rooms.contains_key(&name)
        {
            self.rooms.entry(name.clone()).or_default();
        }
        let sender = room.and_then(|room| room.participants.with_sid(&message.from));
        let senders_home = sender.map(|one| one.home);
        let Some(local) = self.rooms.get_mut(&name) else {
            return;
        };
        let sent = CachedMessage {
            at,
            log_time,
            message: Arc::clone(&message),
        };
        if !is_live && !is_standby_copy {
            cache_message(&mut local.replayed, origin, sent);
            return self.replay_to(now, &name, &only, message);
        }
        if !local.is_first_delivery(now, &message) {
            return;
        }
        if is_standby_copy {
            record_sequence(&mut local.standby_sequences, &message);
            cache_message(&mut local.moves, origin, sent.clone());
        } else {
            local.record(origin, sent.clone());
            let is_from_client = !message.from.as_str().is_empty();
            let share = is_from_client.then(|| {
                let sender = local.remote_senders.entry(message.from.clone());
                sender
                    .or_insert_with(|| RemoteSender::new(from))
                    .add(from, message.payload.len())
            });
            self.deliver(now, &name, (&message, reach), (sent_at, viewer_home), share);
            self.update_backpressure(now, &name, &message.from);
        }
        if !message.is_replayable() {
            return;
        }
        // No new home asks a lost node for a replay, or one that serves only the API or viewers.
        if is_lost && is_live || senders_home.is_none() {
            let known = if is_lost { Revision(0) } else { sent_at };
            self.replay_late(now, &name, &sent, known);
        }
        // No reader waits for a lost node, so the sender's next message could overtake this one at another home.
        if is_lost && is_live && senders_home == Some(self.node) {
            let homes = homes_of_recipients(&self.state, &name, self.node, &message, reach);
            for home in homes.into_iter().filter(|home| *home != from) {
                let mut data = to_proto(now, &name, &sent, None, sent_at);
                data.reach = reach.into();
                self.outgoing
                    .push(Outgoing::new(&self.state, home, Body::Data(data), true));
            }
        }
    }

    /// Passes a message to its local recipients.
    ///
    /// `sent_at` is the revision at which it was sent. A participant that moved here later may lack earlier messages,
    /// so the sending node replays them all in order. `viewer_home` is the node of a sender that is a viewer.
    fn deliver(
        &mut self,
        now: Instant,
        name: &RoomName,
        (message, reach): (&Arc<DataOut>, Reach),
        (sent_at, viewer_home): (Revision, Option<NodeId>),
        share: Option<Share>,
    ) {
        let reaches_viewers = self.note_for_audience(now, name, message, reach, viewer_home);
        let Some(local) = self.rooms.get_mut(name) else {
            return;
        };
        if message.channel.is_lossy() && message.destinations.is_empty() {
            let visits = cost(local.clients.len(), LOSSY_VISITS_PER_SECOND);
            if local.lossy_visits.try_take(now, visits).is_err() {
                self.produced.discards.overflowed += local.clients.len() as u64;
                return;
            }
        }
        let room = self.state.rooms.get(name);
        let roster = (&local.roster, local.viewer_count());
        let mut context = RoomContext::new((name, room), roster, &mut self.produced);
        let audience = local.audience.as_deref();
        let incoming = Incoming::new(Arc::clone(message), share);
        let mut deliver_to = |sid: &ParticipantSid, client: &mut Client<I>| {
            let is_early = match client.membership {
                _ if *sid == message.from || client.identity == message.from_identity => return,
                Membership::Viewer if reaches_viewers => false,
                Membership::Logged(since) if message.sequence == 0 || since <= sent_at => false,
                // No replay follows a message of the server API, and the reader puts those in order.
                Membership::Logged(_) if client.is_adopted => !message.from.as_str().is_empty(),
                _ => return,
            };
            let record = || {
                room?
                    .participants
                    .with_sid(sid)
                    .or_else(|| audience?.record(sid))
            };
            let Some(incoming) = restrict(&incoming, record, &context) else {
                return;
            };
            context.with(client, |port, host| match is_early {
                true => port.reader.handle_early(now, incoming, host),
                false => port.reader.handle_message(now, incoming, host),
            });
        };
        let all = room.map(|room| &room.participants);
        let chosen: BTreeSet<&ParticipantSid> = if reach == Reach::Stage {
            let stage = all.into_iter().flat_map(|all| all.stage());
            stage
                .filter(|one| message.is_for(&one.identity))
                .map(|one| &one.sid)
                .collect()
        } else if !message.destinations.is_empty() {
            let sid_of = |identity| {
                let logged = all.and_then(|all| all.get(identity));
                logged
                    .or_else(|| audience?.record_of(name, identity))
                    .map(|one| &one.sid)
            };
            message.destinations.iter().filter_map(sid_of).collect()
        } else {
            return local
                .clients
                .iter_mut()
                .for_each(|(sid, client)| deliver_to(sid, client));
        };
        for sid in chosen {
            if let Some(client) = local.clients.get_mut(sid) {
                deliver_to(sid, client);
            }
        }
    }

    /// Passes a replayed message to one local client.
    pub(crate) fn replay_to(
        &mut self,
        now: Instant,
        name: &RoomName,
        sid: &ParticipantSid,
        message: Arc<DataOut>,
    ) {
        let Some(local) = self.rooms.get_mut(name) else {
            return;
        };
        let room = self.state.rooms.get(name);
        let roster = (&local.roster, local.viewer_count());
        let mut context = RoomContext::new((name, room), roster, &mut self.produced);
        let audience = local.audience.as_deref();
        let record = || {
            room?
                .participants
                .with_sid(sid)
                .or_else(|| audience?.record(sid))
        };
        if let Some(client) = local.clients.get_mut(sid)
            && message.is_for(&client.identity)
            && let Some(incoming) = restrict(&Incoming::new(message, None), record, &context)
        {
            context.with(client, |port, host| {
                port.reader.handle_message(now, incoming, host)
            });
        }
    }
}

/// Returns a message as one reader gets it. Most messages need no look at the reader's `record`.
fn restrict<'a>(
    incoming: &Incoming<Share>,
    record: impl FnOnce() -> Option<&'a Arc<Participant>>,
    context: &RoomContext<'_>,
) -> Option<Incoming<Share>> {
    if !incoming.is_restricted() {
        return Some(incoming.clone());
    }
    incoming
        .clone()
        .restrict_to(record()?, context.room.map(Arc::as_ref))
}
