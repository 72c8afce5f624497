//! Applies the commands for a room's audience: the viewers that only their own node knows.
//!
//! The log records which nodes serve viewers, and the promotion of a viewer to a logged
//! participant. A node changes a viewer's record with [`Room::apply_to_viewer`], which runs the
//! handlers for logged participants. See `docs/audience.md`.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::edit::Edit;
use super::join::{check_limits, participant};
use super::participant::participant_reply;
use super::served::shares;
use super::{Context, State, done};
use crate::command::{Command, Join, Rejection, Reply};
use crate::data_track::DataTrackChange;
use crate::event::RoomEvent;
use crate::holders::RevocationKey;
use crate::id::{Epoch, Identity, NodeId, Region, RoomName, UnixMillis};
use crate::limit;
use crate::participant::{Participant, ParticipantState};
use crate::permission::Revocation;
use crate::room::Room;

impl State {
    pub(super) fn set_audience_node(
        &mut self,
        context: &mut Context<'_>,
        name: &RoomName,
        node: NodeId,
        has_viewers: bool,
    ) -> Result<Reply, Rejection> {
        let mut nodes = self.room(name)?.audience_nodes().clone();
        if has_viewers {
            self.check_home(node)?;
            nodes.insert(node);
        } else {
            nodes.remove(&node);
        }
        self.put_audience_nodes(context, name, nodes);
        Ok(done(self.room(name)?.version))
    }

    /// Replaces the audience nodes that a room has in `region`. Returns whether they changed.
    pub(super) fn import_audience_nodes(
        &mut self,
        context: &mut Context<'_>,
        name: &RoomName,
        region: &Region,
        theirs: &BTreeSet<NodeId>,
    ) -> bool {
        let Some(room) = self.rooms.get(name) else {
            return false;
        };
        let is_theirs = |id: &&NodeId| self.node(**id).is_some_and(|node| node.region == *region);
        let others = room.audience_nodes().iter().filter(|id| !is_theirs(id));
        let nodes = others.chain(theirs.iter().filter(is_theirs));
        let nodes = nodes.copied().collect();
        self.put_audience_nodes(context, name, nodes)
    }

    /// Removes `gone` from the audience nodes of all rooms.
    pub(super) fn remove_audience_nodes(
        &mut self,
        context: &mut Context<'_>,
        gone: &BTreeSet<NodeId>,
    ) {
        for (name, room) in &self.rooms.clone() {
            if !room.audience_nodes().is_disjoint(gone) {
                self.put_audience_nodes(context, name, room.audience_nodes() - gone);
            }
        }
    }

    fn put_audience_nodes(
        &mut self,
        context: &mut Context<'_>,
        name: &RoomName,
        nodes: BTreeSet<NodeId>,
    ) -> bool {
        let room = self.rooms.get(name);
        let is_change = room.is_some_and(|room| *room.audience_nodes() != nodes);
        if is_change {
            let mut edit = self.edit(name, context.at);
            edit.set_audience_nodes(nodes);
            edit.finish(context);
        }
        is_change
    }

    /// Checks a join that the node admits outside the log, and returns the viewer's record.
    ///
    /// # Errors
    /// As `Command::Join`, but the room must exist. The caller checks `max_participants`.
    pub fn admit_viewer(&self, join: &Join, at: UnixMillis) -> Result<Participant, Rejection> {
        check_limits(join)?;
        self.check_token(join)?;
        let at = at.max(self.room(&join.room)?.created_at);
        // A removal must not apply to a later session, whatever the clocks say.
        let at = at.above(self.viewers_removed_until(&join.room, &join.identity));
        let mut viewer = participant(join, at, Epoch(0));
        viewer.client.fallback = self.fallback_for(join, at);
        Ok(viewer)
    }

    /// Whether the viewer was removed from `room`, or its token was revoked.
    #[must_use]
    pub fn has_removed(&self, room: &RoomName, viewer: &Participant) -> bool {
        self.is_revoked(room, viewer.identities(), viewer.token_issued_at)
            || Some(viewer.joined_at) <= self.viewers_removed_until(room, &viewer.identity)
    }

    fn viewers_removed_until(&self, room: &RoomName, identity: &Identity) -> Option<UnixMillis> {
        self.revocations
            .get(&RevocationKey::of(room, identity))?
            .viewers_until
    }

    pub(super) fn remove_viewer(
        &mut self,
        context: &mut Context<'_>,
        room: &RoomName,
        identity: &Identity,
        joined_until: UnixMillis,
    ) -> Result<Reply, Rejection> {
        limit::check_name("bytes of an identity", identity.as_str())?;
        if self.room(room)?.owned_by(identity).next().is_some() {
            let mut edit = self.edit(room, context.at);
            edit.remove_owned(identity);
            edit.finish(context);
        }
        let removal = Revocation {
            viewers_until: Some(joined_until),
            ..Revocation::until(context.at.after(limit::VIEWER_REMOVAL_MS))
        };
        self.revoke(RevocationKey::of(room, identity), removal);
        Ok(done(self.room(room)?.version))
    }

    /// Adds a viewer to the log, with its sid and its state.
    pub(super) fn promote(
        &mut self,
        context: &mut Context<'_>,
        name: &RoomName,
        viewer: &Participant,
        logged_max: Option<u32>,
    ) -> Result<Reply, Rejection> {
        let room = self.room(name)?;
        match room.participants.get(&viewer.identity) {
            Some(present) if present.sid == viewer.sid => {
                return Ok(participant_reply(room.version, present));
            }
            Some(_) => return Err(Rejection::StaleSession),
            None => {}
        }
        if viewer.has_tracks() || viewer.is_forwarded() || !viewer.forwards.is_empty() {
            let text = "a viewer has no tracks and is not forwarded";
            return Err(Rejection::NotPermitted(text.to_owned()));
        }
        if self.has_removed(name, viewer) {
            return Err(Rejection::TokenRevoked);
        }
        self.check_home(viewer.home)?;
        let logged_max = limit::configured(logged_max, limit::PARTICIPANTS_MAX);
        if room.participants.len() >= logged_max {
            return Err(Rejection::AudienceOnly);
        }
        let mut edit = self.edit(name, context.at);
        let is_active = viewer.state == ParticipantState::Active;
        let promoted = Participant {
            epoch: edit.new_epoch(),
            featured_at: None,
            activate_by: (!is_active).then(|| context.at.after(limit::ACTIVATION_MS)),
            ..viewer.clone()
        };
        let promoted = edit.add(promoted);
        Ok(participant_reply(edit.finish(context), &promoted))
    }
}

impl Edit<'_> {
    /// Shows viewers only the most recently featured participants of this region.
    pub(super) fn limit_featured(&mut self) {
        let featured = self.room.participants.featured();
        let own =
            featured.filter(|one| one.presence.imported_from.is_none() && !one.is_forwarded());
        let mut own: Vec<_> = own.cloned().collect();
        own.sort_by_key(|one| one.featured_at);
        for before in own.into_iter().rev().skip(limit::FEATURED_MAX) {
            let participant = self.participant(&before.identity, |one| one.featured_at = None);
            self.push(RoomEvent::ParticipantUpdated {
                participant,
                before,
            });
        }
    }

    fn set_audience_nodes(&mut self, nodes: BTreeSet<NodeId>) {
        let was_used = self.room.is_used();
        self.room.audience = (!nodes.is_empty()).then_some(nodes);
        if was_used != self.room.is_used() {
            self.update_close_at();
        }
        self.push(RoomEvent::AudienceNodesChanged);
        self.recompute_routes();
    }
}

/// Whether a command for a viewer needs the viewer in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Promotion {
    /// Only the viewer's own node needs to know the change.
    None,
    /// Other participants should see the change, unless the log has too many participants.
    IfSpace,
    /// Like [`Self::IfSpace`], for the server API. It has space that clients' own changes cannot take.
    Featured,
    /// The client's own request needs the log, and fails if the log has too many participants.
    Requested,
    /// The server API's change has no meaning outside the log.
    Required,
}

impl Command {
    /// Returns whether this command for `viewer` needs the viewer in the log.
    #[must_use]
    pub fn promotion(&self, viewer: &Participant) -> Promotion {
        match self {
            Self::UpdateParticipant { update, .. } => match &update.permission {
                Some(permission) if permission.is_for_stage() => Promotion::Required,
                _ if update.features() => Promotion::Featured,
                _ if super::noop::matches_details(viewer, update) => Promotion::None,

                _ => Promotion::IfSpace,
            },
            Self::UpdateDataTracks {
                change: DataTrackChange::Publish(..),
                ..
            }
            | Self::StoreDataBlob { .. } => Promotion::Requested,
            // `apply` refuses the move.
            Self::MoveParticipant { .. } if !viewer.has_signalling() => Promotion::None,
            Self::MoveParticipant { .. } | Self::ForwardParticipant { .. } => Promotion::Required,
            _ => Promotion::None,
        }
    }
}

impl Room {
    /// Applies a command to a viewer of this room as if the viewer were in the log. Returns the
    /// reply and the viewer's new record. Takes time logarithmic in the room's size.
    ///
    /// # Errors
    /// As [`State::apply`]. A command that removes the viewer fails with `ParticipantNotFound`.
    pub fn apply_to_viewer(
        &self,
        viewer: &Arc<Participant>,
        at: UnixMillis,
        command: &Command,
    ) -> Result<(Reply, Arc<Participant>), Rejection> {
        let mut room = self.clone();
        room.participants.insert(Arc::clone(viewer));
        *room.homes.entry(viewer.home).or_default() += 1;
        let mut state = State::default();
        let mut events = Vec::new();
        state.served.change(&self.name, &[], &shares(&room));
        state.rooms.insert(self.name.clone(), Arc::new(room));
        let mut reply = state.run(&mut Context::new(at, &mut events), command)?;
        reply.version = self.version;
        let (_, changed) = state.present(&self.name, &viewer.identity)?;
        Ok((reply, Arc::clone(changed)))
    }
}
