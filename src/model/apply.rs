//! The deterministic state machine: applies a command and returns events and a reply.
//!
//! `flotilla-raft` calls [`State::apply`] with committed commands in log order. Each handler
//! validates its command before it changes the state. The handlers are grouped by subject, such as
//! [`node`], [`room`], [`join`] and [`track`]. All changes to a room use [`edit::Edit`], which
//! maintains the version, deadlines, counts and routes.

mod agent;
mod audience;
mod budget;
mod catalog;
mod data_track;
mod edit;
mod erasure;
mod expire;
mod fallback;
mod hold;
mod import;
mod ingress;
mod job;
mod join;
mod move_participant;
mod node;
mod noop;
mod operation;
mod outage;
mod participant;
mod project;
mod region;
mod revocation;
mod room;
mod route;
mod sealed;
mod served;
mod subscription;
#[cfg(test)]
pub(crate) mod tests;
mod track;
mod webhook;

use std::collections::BTreeSet;
use std::sync::Arc;

use minicbor::{Decode, Encode};

pub use self::audience::Promotion;
use crate::agent::Agents;
use crate::cluster::Node;
use crate::command::{Command, LoggedCommand, Origin, Outcome, Rejection, Reply};
use crate::deadline::{Deadlines, Due};
use crate::encoding::{VERSION_MIN, adapter};
use crate::event::Event;
use crate::holders::RevocationKey;
use crate::id::{Identity, NodeId, ParticipantSid, Revision, RoomName, UnixMillis, Version};
use crate::map::Map;
use crate::participant::Participant;
use crate::permission::Revocation;
use crate::region::{RegionCommand, Regions};
use crate::request::{CachedReply, OutcomeKind, Requests};
use crate::room::Room;
use crate::webhook::{JobNotice, Outbox};

/// The replicated state of one region's Raft group. Cloning is cheap, so readers hold an
/// `Arc<State>` while the next entry is applied to a clone.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct State {
    /// Number of commands applied.
    #[n(0)]
    pub revision: Revision,
    /// Nodes by id.
    #[cbor(n(1), with = "adapter")]
    pub nodes: Map<NodeId, Arc<Node>>,
    /// Rooms by name.
    #[cbor(n(2), with = "adapter")]
    pub rooms: Map<RoomName, Arc<Room>>,
    /// Token revocations by room and identity. They outlive the room.
    #[cbor(n(3), with = "adapter")]
    pub revocations: Map<RevocationKey, Revocation>,
    /// Recently applied requests, for deduplication.
    #[n(4)]
    pub requests: Requests,
    /// Cross-region replication state.
    #[n(5)]
    pub regions: Regions,
    /// Agent workers and their job assignments.
    #[n(6)]
    pub agents: Agents,
    /// Webhook events that await delivery.
    #[n(7)]
    pub outbox: Outbox,
    /// Recent fallbacks to TCP or TURN/TLS. They outlive the participant and the room.
    #[cbor(n(8), tag(11))]
    fallbacks: Option<fallback::Fallbacks>,
    /// The records that all regions share.
    #[cbor(n(9), tag(17))]
    catalog: Option<catalog::Catalog>,
    /// What LiveKit's workers do, or have done.
    #[cbor(n(10), tag(17))]
    operations: Option<operation::Operations>,
    /// How large each node lets the state grow.
    #[cbor(n(11), tag(19))]
    budgets: Option<budget::Budgets>,
    /// Index of all deadlines. It is derived from the other fields and not serialized.
    #[cbor(skip)]
    deadlines: Deadlines,
    /// Derived index of the rooms by node.
    #[cbor(skip)]
    served: served::Served,
}

/// The result of applying one command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Applied {
    /// Reply to the proposer.
    pub result: Result<Reply, Rejection>,
    /// Events that the command caused, in order.
    pub events: Vec<Event>,
}

/// State that the handlers of one command share: the timestamp, the events and deferred work.
struct Context<'a> {
    at: UnixMillis,
    events: &'a mut Vec<Event>,
    /// Forwarded participants (`ForwardParticipant`) that this command changed. Includes both the
    /// originals and their copies in other rooms.
    forwarded: Vec<(RoomName, Arc<Participant>)>,
    /// Participants that left before their media transport connected.
    aborted: BTreeSet<ParticipantSid>,
    /// Rooms whose agent jobs need scheduling.
    to_schedule: BTreeSet<RoomName>,
    /// The agent jobs of all rooms need scheduling.
    schedules_all: bool,
    /// Agent job status changes to report through webhooks.
    jobs: Vec<(RoomName, JobNotice)>,
    /// Rooms whose hold has reached its deadline.
    expired_holds: Vec<RoomName>,
}

impl<'a> Context<'a> {
    const fn new(at: UnixMillis, events: &'a mut Vec<Event>) -> Self {
        Self {
            at,
            events,
            forwarded: Vec::new(),
            aborted: BTreeSet::new(),
            to_schedule: BTreeSet::new(),
            schedules_all: false,
            jobs: Vec::new(),
            expired_holds: Vec::new(),
        }
    }
}

impl State {
    /// Applies one committed command.
    ///
    /// A retry with a known request id is not applied again, and only increments the revision. The
    /// reply repeats the original version and outcome. Any room, participant or track in the reply
    /// is in its current state.
    pub fn apply(&mut self, entry: &LoggedCommand) -> Applied {
        self.revision.0 += 1;
        if let Some(cached) = self.requests.cached(entry.request) {
            return Applied {
                result: self.replay_reply(cached, &entry.command),
                events: Vec::new(),
            };
        }
        let mut events = Vec::new();
        let mut context = Context::new(entry.at, &mut events);
        let has_regions = self.regions.own.is_some() || matches!(entry.command, Command::Region(_));
        let before = has_regions.then(|| self.clone());
        let origin = entry.origin.as_ref();
        let result = origin
            .map_or(Ok(()), |origin| self.check_origin(origin, &entry.command))
            .and_then(|()| self.run(&mut context, &entry.command));
        assert!(
            result.is_ok() || context.events.is_empty(),
            "a refused command changes nothing"
        );
        if result.is_ok() {
            self.sync_forwards(&mut context);
            self.schedule(&mut context, &entry.command);
            // Job scheduling may have removed an agent that was forwarded to other rooms.
            // Synchronize again to remove its copies there.
            self.sync_forwards(&mut context);
            self.queue_webhooks(&context, &entry.command);
            self.record_new_tracks(&context);
            self.record_for_export(entry.at, &entry.command, context.events);
            // This comes last, because a dropped copy of a room causes no webhook and no tombstone.
            if let Some(before) = before {
                self.update_holds(&mut context, &entry.command, &before);
                self.keep_for_returned_region(entry.at, &before);
            }
            self.trim_outbox();
        }
        if self.all_read(19) {
            self.requests.survive_step(entry.at);
        }
        let cached = CachedReply::of(&result);
        self.requests
            .record(self.revision, entry.request, entry.at, cached);
        Applied { result, events }
    }

    /// Checks that a session may still change its participant. A stale command could undo the
    /// changes of a newer session.
    ///
    /// Joins, leaves and rehomes always pass, because they carry their own sid or epoch.
    ///
    /// # Errors
    /// [`Rejection::StaleSession`] if the identity has joined again; [`Rejection::StaleEpoch`] if
    /// the participant has a new home.
    pub fn check_origin(&self, origin: &Origin, command: &Command) -> Result<(), Rejection> {
        match self.target_of(command) {
            Some(present) if present.sid != origin.sid => Err(Rejection::StaleSession),
            Some(present) if present.home != origin.home => Err(Rejection::StaleEpoch),
            _ => Ok(()),
        }
    }

    /// Returns the time at which the next `Expire` is due, or `None` if there is no deadline.
    #[must_use]
    pub fn next_deadline(&self) -> Option<UnixMillis> {
        self.deadlines.next()
    }

    /// Returns the newest encoding version that all nodes support. It never decreases, because the
    /// cluster refuses nodes that support only older versions. Takes time linear in the number of
    /// nodes.
    #[must_use]
    pub fn log_version(&self) -> u8 {
        let read = self.nodes.values().map(|node| node.formats.log);
        read.min().unwrap_or(VERSION_MIN)
    }

    /// Returns the newest encoding version in which `command` may be proposed.
    ///
    /// Nodes of other regions must support that version too, because they import the command's
    /// effects. `Import` commands ignore those nodes. Otherwise the import that announces their
    /// upgrade could itself be refused.
    pub(crate) fn version_for(&self, command: &Command) -> u8 {
        let is_import = matches!(command, Command::Region(command) if matches!(**command, RegionCommand::Import(_)));

        let local = match command {
            // A region's first node has no record yet that could show what it reads.
            Command::PutNode(node) if self.nodes.is_empty() => node.formats.log,
            _ => self.log_version(),
        };
        if is_import {
            return local;
        }
        let remote = self.regions.nodes.values();
        remote.map(|node| node.formats.log).fold(local, u8::min)
    }

    /// Whether all nodes of all regions read this encoding version. An older command may set a newer
    /// field only then.
    #[must_use]
    pub fn all_read(&self, version: u8) -> bool {
        self.all_nodes().all(|node| node.formats.log >= version)
    }

    /// Returns the value of [`Participant::access_changed_at`] for a change by this command.
    fn access_change(&self, context: &Context<'_>) -> Option<UnixMillis> {
        self.all_read(15).then_some(context.at)
    }

    fn run(&mut self, context: &mut Context<'_>, command: &Command) -> Result<Reply, Rejection> {
        if self.serving_region(command).is_some() && !self.is_noop(command) {
            return Err(Rejection::StaleEpoch);
        }
        if self
            .target_of(command)
            .is_some_and(Participant::is_forwarded)
        {
            return Err(Rejection::NotPermitted(
                "the participant is forwarded: change it in its own room".to_owned(),
            ));
        }
        if let Command::Join(join) | Command::Rejoin(join) = command {
            self.check_ingress(join)?;
        }
        match command {
            Command::Operation(command) => self.run_operation(context.at, command),
            Command::Reseal(change) => {
                self.reseal(change);
                Ok(done(Version(0)))
            }
            Command::Catalog(command) => self.run_catalog(context, command),
            Command::UpdateDataTracks {
                room,
                identity,
                sid,
                change,
            } => self.update_data_tracks(context, room, (identity, sid), change),
            Command::MoveParticipant {
                room,
                identity,
                destination,
            } => self.move_participant(context, (room, identity), destination),
            Command::ForwardParticipant {
                room,
                identity,
                destination,
                forwarded_sid,
            } => self.forward_participant(context, (room, identity), destination, forwarded_sid),
            Command::Agent(command) => self.run_agent(context, command),
            Command::Webhook(command) => self.run_webhook(command),
            Command::Rejoin(join) => self.rejoin(context, join),
            Command::Region(command) => self.run_region(context, command),
            Command::PutNode(node) => self.put_node(context, node),
            Command::SetNodeState { node, state } => self.set_node_state(context, *node, *state),
            Command::RemoveNode { node } => self.remove_node(context, *node),
            Command::NodeLost {
                node,
                boot,
                returns,
                cause,
            } => self.declare_lost(context, (*node, *boot, *returns), *cause),
            Command::NodeReturns { node, boot } => self.return_node(context, *node, *boot),
            Command::CreateRoom(create) => self.create_room(context, create),
            Command::PutRoom { create, setup, .. } => self.with_setup(
                context,
                (&create.name, setup.as_deref()),
                |state, context| state.create_room(context, create),
            ),
            Command::DeleteRoom { room } => self.delete_room(context, room),
            Command::SetRoomMetadata { room, metadata } => {
                self.set_room_metadata(context, room, metadata)
            }
            Command::Join(join) => self.with_setup(
                context,
                (&join.room, join.setup.as_deref()),
                |state, context| state.join(context, join),
            ),
            Command::Activate {
                room,
                identity,
                sid,
            } => self.activate(context, room, identity, sid),
            Command::SetCandidateProtocol {
                room,
                identity,
                protocol,
            } => self.set_candidate_protocol(context, room, identity, *protocol),
            Command::Leave {
                room,
                identity,
                sid,
                reason,
                revoke_before,
                epoch,
            } => {
                let leave = participant::Leave {
                    sid: sid.as_ref(),
                    reason: *reason,
                    revoke_before: *revoke_before,
                    epoch: *epoch,
                };
                self.leave(context, room, identity, &leave)
            }
            Command::UpdateParticipant {
                room,
                identity,
                update,
            } => self.update_participant(context, room, identity, update),
            Command::PublishTrack {
                room,
                identity,
                sid,
                track,
            } => self.publish_track(context, room, (identity, sid), track),
            Command::UpdateTrack {
                room,
                identity,
                sid,
                track,
            } => self.update_track(context, room, (identity, sid), track),
            Command::UnpublishTrack {
                room,
                identity,
                track,
            } => self.unpublish_track(context, room, identity, track),
            Command::SetTrackMuted {
                room,
                identity,
                track,
                muted,
            } => self.set_track_muted(context, room, (identity, track), *muted),
            Command::UpdateSubscriptions {
                room,
                identity,
                tracks,
            } => self.update_subscriptions(context, room, identity, tracks),
            Command::SetSubscriptionPermission {
                room,
                identity,
                permission,
            } => self.set_subscription_permission(context, room, identity, permission),
            Command::StoreDataBlob {
                room,
                identity,
                sid,
                key,
                contents,
                bytes_max,
            } => {
                let blob = participant::Blob {
                    key,
                    contents,
                    bytes_max: usize::try_from(*bytes_max).unwrap_or(usize::MAX),
                };
                self.store_data_blob(context, room, (identity, sid), &blob)
            }
            Command::SetAudienceNode {
                room,
                node,
                has_viewers,
            } => self.set_audience_node(context, room, *node, *has_viewers),
            Command::Promote {
                room,
                viewer,
                logged_max,
            } => self.promote(context, room, viewer, *logged_max),
            Command::RemoveViewer {
                room,
                identity,
                joined_until,
            } => self.remove_viewer(context, room, identity, *joined_until),
            Command::Rehome { moves } => self.rehome(context, moves, false),
            Command::MoveToStandby { moves } => self.rehome(context, moves, true),
            Command::Restrict { key, before } => {
                let restriction = Revocation {
                    before: *before,
                    ..Revocation::until(context.at.after(key.lifetime_ms()))
                };
                self.merge_restriction(context, *key, restriction);
                Ok(done(Version(0)))
            }
            Command::Expire => Ok(self.expire(context)),
            Command::RevokePermissions { key, permission } => {
                self.revoke_permissions(context.at, *key, *permission);
                Ok(done(Version(0)))
            }
            Command::SetStateBudget { node, bytes } => self.set_budget(*node, *bytes),
            Command::StepClockBack => Ok(self.step_clock_back(context)),
            Command::Forget(forget) => Ok(self.forget(context.at, forget)),
            Command::Noop => Ok(done(Version(0))),
        }
    }

    /// Rebuilds the reply to a duplicate command. Returns an error if its room, participant or
    /// track no longer exists.
    fn replay_reply(&self, cached: &CachedReply, command: &Command) -> Result<Reply, Rejection> {
        let (version, kind) = match cached {
            CachedReply::Refused(rejection) => return Err(rejection.clone()),
            CachedReply::Done { version, kind } => (*version, *kind),
        };
        let outcome = match kind {
            OutcomeKind::Nothing => Outcome::Done,
            OutcomeKind::Expired {
                rooms,
                participants,
            } => Outcome::Expired {
                rooms,
                participants,
            },
            OutcomeKind::Room => Outcome::Room(Arc::clone(
                self.room(command.room().ok_or(Rejection::RoomNotFound)?)?,
            )),
            OutcomeKind::Joined => {
                let (Command::Join(join) | Command::Rejoin(join)) = command else {
                    return Err(Rejection::StaleSession);
                };
                let (room, participant) = self.session(&join.room, &join.identity, &join.sid)?;
                Outcome::Joined {
                    room: Arc::clone(room),
                    participant: Arc::clone(participant),
                }
            }
            OutcomeKind::Participant => {
                let (room, identity) = participant_of(command)?;
                let (_, participant) = self.present(room, identity)?;
                Outcome::Participant(Arc::clone(participant))
            }
            OutcomeKind::Track => {
                let (room, identity) = participant_of(command)?;
                let (_, participant) = self.present(room, identity)?;
                let track = match command {
                    Command::PublishTrack { track, .. } | Command::UpdateTrack { track, .. } => {
                        participant.tracks.get(&track.sid)
                    }
                    Command::SetTrackMuted { track, .. } => participant.tracks.get(track),
                    _ => None,
                };
                Outcome::Track(Arc::clone(track.ok_or(Rejection::TrackNotFound)?))
            }
        };
        Ok(Reply { version, outcome })
    }

    /// Builds the derived indexes of a decoded state: deadlines, rooms by node, pools and job assignments.
    pub(crate) fn build_indexes(&mut self) {
        self.index_catalog();
        for operation in self.operations().values() {
            self.index_operation(operation);
        }
        for (id, worker) in &self.agents.workers.clone() {
            self.agents.set_worker(id, Some(worker));
        }
        for (name, room) in &self.rooms.clone() {
            self.served.change(name, &[], &served::shares(room));
            self.deadlines
                .change(Due::Room(name.clone()), None, room.close_at);
            for (identity, participant) in room.participants.iter() {
                let due = Due::Participant(name.clone(), identity.clone());
                self.deadlines.change(due, None, participant.activate_by);
            }
            for (id, dispatch) in &room.services.dispatches {
                self.index_dispatch((name, id), None, Some(dispatch));
            }
        }
        for hold in self.regions.holds.values() {
            self.deadlines
                .change(Due::Hold(hold.name.clone()), None, hold.release_at);
        }
        for (key, revocation) in &self.revocations {
            let due = Due::Revocation(*key);
            self.deadlines.change(due, None, Some(revocation.until));
        }
        for ((_, subject), tombstone) in &self.regions.tombstones {
            let due = Due::Tombstone(subject.clone());
            self.deadlines.change(due, None, Some(tombstone.until));
        }
    }

    fn room(&self, name: &RoomName) -> Result<&Arc<Room>, Rejection> {
        self.rooms.get(name).ok_or(Rejection::RoomNotFound)
    }

    /// Looks up a participant by identity, regardless of its sid.
    fn present(
        &self,
        room: &RoomName,
        identity: &Identity,
    ) -> Result<(&Arc<Room>, &Arc<Participant>), Rejection> {
        let room = self.room(room)?;
        let participant = room
            .participants
            .get(identity)
            .ok_or(Rejection::ParticipantNotFound)?;
        Ok((room, participant))
    }

    /// Looks up a participant by identity, and checks that it has this sid.
    fn session(
        &self,
        room: &RoomName,
        identity: &Identity,
        sid: &ParticipantSid,
    ) -> Result<(&Arc<Room>, &Arc<Participant>), Rejection> {
        let (room, participant) = self.present(room, identity)?;
        if participant.sid == *sid {
            Ok((room, participant))
        } else {
            Err(Rejection::StaleSession)
        }
    }
}

/// Returns a success reply without a payload.
const fn done(version: Version) -> Reply {
    Reply {
        version,
        outcome: Outcome::Done,
    }
}

/// Returns the room and the participant that a command's reply refers to.
fn participant_of(command: &Command) -> Result<(&RoomName, &Identity), Rejection> {
    match command {
        Command::Promote { room, viewer, .. } => Ok((room, &viewer.identity)),
        other => other.participant().ok_or(Rejection::ParticipantNotFound),
    }
}
