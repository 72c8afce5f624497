//! Applies changes to the node table, and moves participants between nodes.

use std::collections::BTreeMap;

use std::sync::Arc;

use super::region::id_in_use;
use super::{Context, State, done};
use crate::cluster::{LossCause, Node, NodeState};
use crate::command::{Rehome, Rejection, Reply};
use crate::event::{Event, RoomEvent};
use crate::id::{BootId, Epoch, Identity, NodeId, RoomName, UnixMillis, Version};
use crate::limit;
use crate::participant::{LeaveReason, Participant, ParticipantState};

/// Moves that a silent region may have made without this one's knowledge. Each has used a range of DTLS
/// record numbers, so a standby in this region skips as many.
const UNKNOWN_MOVES_MAX: u32 = 7;

impl State {
    /// Registers or updates a node.
    ///
    /// If the node has restarted, its participants stay and get a new epoch. Their clients may
    /// resume on any node. Any other change to the node's record starts a new
    /// [`crate::cluster::LivenessEpoch`], which invalidates pending `NodeLost` commands.
    pub(super) fn put_node(
        &mut self,
        context: &mut Context<'_>,
        node: &Node,
    ) -> Result<Reply, Rejection> {
        limit::check_name("bytes of a region", node.region.as_str())?;
        for text in [
            &node.cluster_address,
            &node.admin_address,
            &node.client_url,
            &node.version,
        ] {
            limit::check_name("bytes of a node's address", text)?;
        }
        limit::check_name("bytes of a zone", node.zone.as_deref().unwrap_or("none"))?;
        limit::check("shards", node.relay_addresses.len(), limit::SHARDS_MAX)?;
        limit::check("shards", node.standby_addresses.len(), limit::SHARDS_MAX)?;
        for shard in &node.standby_addresses {
            limit::check("addresses", shard.0.len(), limit::STANDBY_ADDRESSES_MAX)?;
        }
        self.check_formats(node)?;
        if let Some(other) = self.regions.nodes.get(&node.id) {
            return Err(id_in_use(node.id, &other.region));
        }
        let mut node = node.clone();
        let before = self.nodes.get(&node.id).cloned();
        match &before {
            Some(present) if present.boot == node.boot => {
                node.returns = present.returns;
                if **present == node {
                    return Ok(done(Version(0)));
                }
                node.returns = node.returns.saturating_add(1);
            }
            Some(_) => node.returns = 0,
            None => limit::check("nodes", self.nodes.len() + 1, limit::NODES_MAX)?,
        }
        let id = node.id;
        let boot = node.boot;
        self.set_node(context, node);
        if before
            .as_ref()
            .is_some_and(|before| before.state.may_return())
        {
            let by = context.at.after(limit::ACTIVATION_MS);
            self.set_http_deadlines(context, id, |one| {
                (one.state != ParticipantState::Active).then_some(by)
            });
        }
        if before.is_some_and(|before| before.boot != boot) {
            self.move_all_at(context, id, |_, _| Some(id));
        }
        Ok(done(Version(0)))
    }

    /// Stores a node's record and emits an event, unless the record is unchanged.
    fn set_node(&mut self, context: &mut Context<'_>, node: Node) {
        if self.nodes.get(&node.id).is_none_or(|old| **old != node) {
            context.events.push(Event::NodeChanged(node.id));
            self.nodes.insert(node.id, Arc::new(node));
        }
    }

    /// Looks up a node, and checks that `boot` identifies its current process incarnation.
    fn node_at_boot(&self, id: NodeId, boot: BootId) -> Result<&Arc<Node>, Rejection> {
        let node = self.nodes.get(&id).ok_or(Rejection::NodeNotFound)?;
        if node.boot == boot {
            Ok(node)
        } else {
            Err(Rejection::StaleEpoch)
        }
    }

    /// Records that a node has recovered from an expired lease. Pending `NodeLost` commands for the
    /// node become invalid. Fails if the node is already declared lost.
    pub(super) fn return_node(
        &mut self,
        context: &mut Context<'_>,
        id: NodeId,
        boot: BootId,
    ) -> Result<Reply, Rejection> {
        let node = self.node_at_boot(id, boot)?;
        if node.state.is_lost() {
            return Err(Rejection::NodeNotFound);
        }
        let mut node = Node::clone(node);
        node.returns = node.returns.saturating_add(1);
        self.set_node(context, node);
        Ok(done(Version(0)))
    }

    /// Refuses a node whose software is too old for the Raft log's current encoding version.
    fn check_formats(&self, node: &Node) -> Result<(), Rejection> {
        let reads = node.formats.log;
        let needed = self.log_version();
        if reads < needed {
            return Err(Rejection::NotPermitted(format!(
                "this cluster's log has version {needed}, node {} reads up to {reads}",
                node.id
            )));
        }
        Ok(())
    }

    /// Checks that a node exists and is not lost, so that it can be a participant's home.
    pub(super) fn check_home(&self, id: NodeId) -> Result<(), Rejection> {
        match self.nodes.get(&id) {
            Some(node) if !node.state.is_lost() => Ok(()),
            _ => Err(Rejection::NodeNotFound),
        }
    }

    pub(super) fn set_node_state(
        &mut self,
        context: &mut Context<'_>,
        id: NodeId,
        state: NodeState,
    ) -> Result<Reply, Rejection> {
        let present = self.nodes.get(&id).ok_or(Rejection::NodeNotFound)?;
        if present.state.is_lost() {
            return Err(Rejection::NodeNotFound);
        }
        if state.is_lost() {
            let text = "only the failure detector may declare a node lost";
            return Err(Rejection::NotPermitted(text.to_owned()));
        }
        if present.state != state {
            let mut node = Node::clone(present);
            node.state = state;
            self.set_node(context, node);
        }
        Ok(done(Version(0)))
    }

    /// Removes a node. Each of its participants moves to a standby, or leaves the room if there is
    /// no standby.
    pub(super) fn remove_node(
        &mut self,
        context: &mut Context<'_>,
        id: NodeId,
    ) -> Result<Reply, Rejection> {
        if !self.nodes.contains_key(&id) {
            return Err(Rejection::NodeNotFound);
        }
        self.move_all_at(context, id, Self::standby);
        self.remove_all_at(context, id, LeaveReason::ServerShutdown);
        self.nodes.remove(&id);
        context.events.push(Event::NodeRemoved(id));
        Ok(done(Version(0)))
    }

    /// Declares a node lost and moves its participants to other nodes. Repeating the command
    /// retries the participants that could not be moved.
    pub(super) fn declare_lost(
        &mut self,
        context: &mut Context<'_>,
        (id, boot, returns): (NodeId, BootId, Option<u32>),
        cause: LossCause,
    ) -> Result<Reply, Rejection> {
        let mut node = Node::clone(self.node_at_boot(id, boot)?);
        if returns.is_some_and(|returns| returns != node.returns) {
            return Err(Rejection::StaleEpoch);
        }
        if !node.state.is_lost() {
            node.state = NodeState::Lost { cause };
            if node.state.may_return() {
                let by = context.at.after(limit::HOME_RETURN_MS);
                self.set_http_deadlines(context, id, |_| Some(by));
            }
        }
        self.set_node(context, node);
        self.move_all_at(context, id, Self::standby);
        Ok(done(Version(0)))
    }

    /// Whether a participant stays on its lost home. A client without signalling moves only if
    /// its standby reaches it, and proposes that.
    #[must_use]
    pub fn awaits_home(&self, participant: &Participant) -> bool {
        !participant.has_signalling()
            && self
                .nodes
                .get(&participant.home)
                .is_some_and(|home| home.state.may_return())
    }

    /// Sets when each participant of `home` without signalling leaves its room.
    fn set_http_deadlines(
        &mut self,
        context: &mut Context<'_>,
        home: NodeId,
        deadline: impl Fn(&Participant) -> Option<UnixMillis>,
    ) {
        for (name, room) in &self.rooms.clone() {
            for one in room
                .participants
                .at(home)
                .filter(|one| !one.has_signalling())
            {
                let mut edit = self.edit(name, context.at);
                edit.participant_unversioned(&one.identity, |one| one.activate_by = deadline(one));
                edit.finish(context);
            }
        }
    }

    /// Moves participants to new homes, skipping stale moves. If no move is valid, returns the
    /// first move's rejection.
    pub(super) fn rehome(
        &mut self,
        context: &mut Context<'_>,
        moves: &[Rehome],
        awaits_client: bool,
    ) -> Result<Reply, Rejection> {
        limit::check("moves", moves.len(), limit::MOVES_MAX)?;
        let mut valid: BTreeMap<&RoomName, BTreeMap<&Identity, &Rehome>> = BTreeMap::new();
        let mut refused = None;
        for rehome in moves {
            match self.check_move(rehome) {
                Ok(()) => {
                    let room = valid.entry(&rehome.room).or_default();
                    room.insert(&rehome.identity, rehome);
                }
                Err(rejection) => refused = refused.or(Some(rejection)),
            }
        }
        if valid.is_empty() {
            return refused.map_or(Ok(done(Version(0))), Err);
        }
        let single_room = valid.len() == 1;
        let mut version = Version(0);
        for (room, moves) in valid {
            let moves = moves.into_values().map(|rehome| {
                let standby = self.choose_standby(room, &rehome.sid, rehome.home);
                (rehome, standby, self.arrival(context, rehome))
            });
            let moves: Vec<_> = moves.collect();
            let mut edit = self.edit(room, context.at);
            for (rehome, standby, arrival) in moves {
                match arrival {
                    Some((before, mut after)) => {
                        if awaits_client {
                            after.presence.awaits_client = true;
                            after.presence.lost_region = before.presence.imported_from.clone();
                            after.presence.moves =
                                after.presence.moves.saturating_add(UNKNOWN_MOVES_MAX);
                        }
                        edit.replace(&before, after);
                    }
                    None => edit.set_home(&rehome.identity, (rehome.home, standby), awaits_client),
                }
            }
            edit.recompute_routes();
            version = edit.finish(context);
        }
        Ok(done(if single_room { version } else { Version(0) }))
    }

    /// Returns a participant's record before and after a move from another region. Returns `None`
    /// for a local move.
    fn arrival(
        &self,
        context: &Context<'_>,
        rehome: &Rehome,
    ) -> Option<(Arc<Participant>, Participant)> {
        let (_, before) = self.present(&rehome.room, &rehome.identity).ok()?;
        before.presence.imported_from.as_ref()?;
        let mut after = Participant::clone(before);
        after.home = rehome.home;
        after.presence.shard = None;
        after.presence.standby = self.choose_standby(&rehome.room, &rehome.sid, rehome.home);
        after.presence.moves = after.presence.moves.saturating_add(1);
        self.begin_term(context.at, &rehome.room, &mut after);
        Some((Arc::clone(before), after))
    }

    fn check_move(&self, rehome: &Rehome) -> Result<(), Rejection> {
        let (_, participant) = self.session(&rehome.room, &rehome.identity, &rehome.sid)?;
        if participant.epoch != rehome.epoch || participant.is_forwarded() {
            return Err(Rejection::StaleEpoch);
        }
        self.check_home(rehome.home)
    }

    /// Moves each participant of `home` to the node that `to` returns, if any, and removes `home`
    /// from all audience nodes. Scans all rooms, which is acceptable because node loss is rare.
    fn move_all_at(
        &mut self,
        context: &mut Context<'_>,
        home: NodeId,
        to: impl Fn(&Self, &Participant) -> Option<NodeId>,
    ) {
        self.remove_audience_nodes(context, &[home].into());
        let moves: Vec<(RoomName, Vec<_>)> = self
            .rooms_at(home)
            .filter(|room| room.homes.contains_key(&home))
            .map(|room| {
                let served = room
                    .participants
                    .at(home)
                    .filter(|one| !self.awaits_home(one));
                let moves = served.filter_map(|one| {
                    let to = to(self, one)?;
                    Some((
                        one.identity.clone(),
                        (to, self.choose_standby(&room.name, &one.sid, to)),
                    ))
                });
                (room.name.clone(), moves.collect())
            })
            .collect();
        for (room, moves) in moves.iter().filter(|(_, moves)| !moves.is_empty()) {
            let mut edit = self.edit(room, context.at);
            for (identity, to) in moves {
                edit.set_home(identity, *to, true);
            }
            edit.recompute_routes();
            edit.finish(context);
        }
    }

    /// Removes all participants of the node `home`.
    fn remove_all_at(&mut self, context: &mut Context<'_>, home: NodeId, reason: LeaveReason) {
        let rooms: Vec<(RoomName, Vec<Identity>)> = self
            .rooms_at(home)
            .filter(|room| room.homes.contains_key(&home))
            .map(|room| {
                let served = room.participants.at(home).map(|p| p.identity.clone());
                (room.name.clone(), served.collect())
            })
            .collect();
        for (room, served) in rooms {
            let mut edit = self.edit(&room, context.at);
            edit.remove_all(&served, reason);
            edit.finish(context);
        }
    }
}

impl super::edit::Edit<'_> {
    /// Gives a participant a new epoch at `home`, which may be its current home. The caller
    /// recomputes the routes.
    fn set_home(
        &mut self,
        identity: &Identity,
        (home, standby): (NodeId, Option<NodeId>),
        awaits_client: bool,
    ) {
        let epoch = self.new_epoch();
        let before = self.room.participants.get(identity).cloned();
        let before = before.expect("the caller looked it up");
        self.leave_home(&before);
        *self.room.homes.entry(home).or_default() += 1;
        let after = self.participant(identity, |participant| {
            if participant.home != home || awaits_client {
                participant.presence.shard = None;
            }
            participant.home = home;
            // The participant's epoch must increase. The room's `epoch` alone can be too low after
            // a rejoin or region change.
            participant.epoch = epoch.max(Epoch(participant.epoch.0.saturating_add(1)));
            if awaits_client {
                participant.presence.awaits_client = true;
            } else {
                participant.presence.end_wait();
            }
            // A client without signalling cannot learn of another standby.
            participant.presence.standby = if participant.has_signalling() {
                standby
            } else {
                None
            };
            participant.presence.moves = participant.presence.moves.saturating_add(1);
        });
        self.push(RoomEvent::ParticipantMoved {
            participant: after,
            replaced: before.epoch,
        });
    }
}
