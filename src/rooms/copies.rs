//! Tells a client's standbys what its home has received and sent, and decides when SACKs may leave.

use std::time::Instant;

use flotilla_control::takeover::replicas::{Action, Replicas, choose};
use flotilla_media::peer::sctp::{Confirmation, LogUpdate, SentMessage};
use flotilla_media::peer::snapshot::encode;
use flotilla_model::State;
use flotilla_model::id::NodeId;
use flotilla_model::participant::Participant;
use flotilla_signal::media::Target;

use crate::Rooms;
use crate::client::Source;
use crate::inbox::Inbox;
use crate::link::{Body, Outgoing, proto};
use crate::receipt::Receipt;

/// What the node knows beyond its rooms.
pub struct Peers<'a> {
    /// The newest applied state. Rooms may lag behind it, and must acknowledge nothing after a participant's move.
    pub state: &'a State,
    /// Whether a node is lost or has failed.
    pub is_down: &'a dyn Fn(NodeId) -> bool,
    /// Whether this node holds its lease.
    pub has_lease: bool,
}

impl Peers<'_> {
    fn participant(&self, source: &Source) -> Option<&Participant> {
        let room = self.state.rooms.get(&source.room)?;
        room.participants.with_sid(&source.sid).map(AsRef::as_ref)
    }
}

/// What has become of an update of a receive log.
#[derive(Debug)]
pub enum Copied {
    /// It is on its way to this many standbys. There are none if no peer in the region is alive.
    To(usize),
    /// The engine gets this answer at once.
    Confirmed(Confirmation),
    /// The engine will repeat it.
    Dropped,
}

impl<I: Inbox> Rooms<I> {
    /// Copies an update of a client's receive log. `stored` returns the receipt that confirms it to the engine.
    pub fn copy_log(
        &mut self,
        now: Instant,
        (source, target): (&Source, Target),
        update: &LogUpdate,
        peers: &Peers<'_>,
        stored: impl FnOnce() -> Receipt,
    ) -> Copied {
        let node = self.node;
        let is_viewer = self.viewer_with_sid(&source.room, &source.sid).is_some();
        let Some(client) = self.client_at(source) else {
            return Copied::Dropped;
        };
        let can_move = client
            .port
            .start()
            .is_some_and(|one| one.me.client.can_be_taken_over());
        let replicas = client.replicas[target as usize].get_or_insert_default();
        if is_viewer || !can_move || peers.state.all_nodes().nth(1).is_none() {
            replicas.reset();
            return Copied::Confirmed(Confirmation::Needless);
        }
        let Some(me) = peers.participant(source).filter(|me| me.home == node) else {
            replicas.reset();
            return Copied::Dropped;
        };
        let chosen = choose(peers.state, me, peers.is_down);
        let nodes = match replicas.handle_update(now, chosen, update.is_complete, peers.has_lease) {
            Action::Copy(nodes) => nodes,
            Action::RequestAll => return Copied::Confirmed(Confirmation::Incomplete),
            Action::Wait => return Copied::Dropped,
        };
        let copy = proto::LogCopy {
            is_subscriber: target == Target::Subscriber,
            log: encode(&update.log).into(),
            is_urgent: update.is_urgent,
            ..copy_for(me)
        };
        let receipt = stored();
        self.outgoing.extend(nodes.iter().map(|to| Outgoing {
            receipt: Some(receipt.clone()),
            ..Outgoing::new(peers.state, *to, Body::LogCopy(copy.clone()), true)
        }));
        Copied::To(nodes.len())
    }

    /// Records that a link has refused a copy, so that each standby needs the whole log next.
    pub fn handle_refused_copy(&mut self, source: &Source) {
        self.replicas_of(source).for_each(Replicas::reset);
    }

    /// Returns whether a new standby lacks the log of a connection, which may send no reliable message for long.
    pub fn lacks_replica(
        &mut self,
        (source, target): (&Source, Target),
        peers: &Peers<'_>,
    ) -> bool {
        let replicas = self
            .client_at(source)
            .and_then(|one| one.replicas[target as usize].as_ref());
        replicas
            .zip(peers.participant(source))
            .is_some_and(|(replicas, me)| !replicas.covers(&choose(peers.state, me, peers.is_down)))
    }

    /// Records that this node has its lease again.
    pub fn handle_lease_renewed(&mut self) {
        let clients = self
            .rooms
            .values_mut()
            .flat_map(|local| local.clients.values_mut());
        let replicas = clients.flat_map(|client| client.replicas.iter_mut().flatten());
        replicas.for_each(Replicas::handle_lease_renewed);
    }

    /// Tells a client's standbys which TSNs have carried messages that the client would accept twice.
    pub fn copy_sent(&mut self, source: &Source, sent: &[SentMessage], peers: &Peers<'_>) {
        let Some(me) = peers.participant(source).filter(|me| me.home == self.node) else {
            return;
        };
        let copy = proto::LogCopy {
            sent: encode(&sent).into(),
            is_urgent: true,
            ..copy_for(me)
        };
        for (to, _) in choose(peers.state, me, peers.is_down) {
            let body = Body::LogCopy(copy.clone());
            self.outgoing
                .push(Outgoing::new(peers.state, to, body, true));
        }
    }

    fn replicas_of(&mut self, source: &Source) -> impl Iterator<Item = &mut Replicas> {
        let client = self.client_at(source).into_iter();
        client.flat_map(|client| client.replicas.iter_mut().flatten())
    }
}

fn copy_for(me: &Participant) -> proto::LogCopy {
    proto::LogCopy {
        sid: me.sid.0.clone(),
        epoch: me.epoch.0,
        ..proto::LogCopy::default()
    }
}
