//! The state machine: one entry in, events and a reply out, the same on every node.
//!
//! `flotilla-raft` calls [`State::apply`] with committed entries in log order. Each command is
//! checked against the state first and refused without a trace, or carried out by the file named
//! after its subject: [`node`], [`room`], [`join`], [`participant`], [`track`], [`subscription`] or
//! [`expire`]. Changes of a room go through [`edit::Edit`], which keeps version, deadlines, counts
//! and routes true.

mod agent;
mod data_track;
mod edit;
mod expire;
mod forward;
mod import;
mod job;
mod join;
mod met;
mod node;
mod participant;
mod region;
mod room;
mod route;
mod subscription;
#[cfg(test)]
pub(crate) mod tests;
mod track;
mod webhook;

use std::collections::BTreeSet;
use std::sync::Arc;

use minicbor::{Decode, Encode};

use crate::agent::Agents;
use crate::cluster::Node;
use crate::command::{Command, LoggedCommand, Origin, Outcome, Rejection, Reply};
use crate::deadline::{Deadlines, Due};
use crate::encoding::{VERSION_MIN, adapter};
use crate::event::Event;
use crate::id::{Identity, NodeId, ParticipantSid, Revision, RoomName, UnixMillis, Version};
use crate::map::Map;
use crate::participant::Participant;
use crate::permission::Revocation;
use crate::region::{RegionCommand, Regions};
use crate::request::{Answer, Carried, Requests};
use crate::room::Room;
use crate::webhook::{JobNotice, Outbox};

/// Everything one region's group agrees on. A copy costs a few reference counts: readers hold an
/// `Arc<State>` while the next entry is applied to a copy.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct State {
    /// Entries applied.
    #[n(0)]
    pub revision: Revision,
    /// Nodes by id.
    #[cbor(n(1), with = "adapter")]
    pub nodes: Map<NodeId, Arc<Node>>,
    /// Rooms by name.
    #[cbor(n(2), with = "adapter")]
    pub rooms: Map<RoomName, Arc<Room>>,
    /// Tokens revoked, per room and identity; they outlive the room.
    #[cbor(n(3), with = "adapter")]
    pub revocations: Map<(RoomName, Identity), Revocation>,
    /// Requests applied, so that none applies twice.
    #[n(4)]
    pub requests: Requests,
    /// Other regions.
    #[n(5)]
    pub regions: Regions,
    /// Workers.
    #[n(6)]
    pub agents: Agents,
    /// Webhook events that wait.
    #[n(7)]
    pub outbox: Outbox,
    /// Index of all deadlines; derived.
    #[cbor(skip)]
    deadlines: Deadlines,
}

/// What applying one entry gave.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Applied {
    /// The answer for whoever asked.
    pub result: Result<Reply, Rejection>,
    /// What changed, in order.
    pub events: Vec<Event>,
}

/// What the handlers share: when the entry was accepted, and the events so far.
struct Context<'a> {
    at: UnixMillis,
    events: &'a mut Vec<Event>,
    /// Changed records of forwarded participants and of their originals.
    forwarded: Vec<(RoomName, Arc<Participant>)>,
    /// Participants that have left before they were active.
    aborted: BTreeSet<ParticipantSid>,
    /// Rooms whose jobs are to be looked at.
    to_schedule: BTreeSet<RoomName>,
    /// All rooms are.
    schedules_all: bool,
    /// Jobs whose status has changed.
    jobs: Vec<(RoomName, JobNotice)>,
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
        }
    }
}

impl State {
    /// Applies one entry. An entry whose request id was applied before changes nothing but the
    /// revision and gets an equivalent answer: the same outcome and version, with the record it is
    /// about as it is now.
    pub fn apply(&mut self, entry: &LoggedCommand) -> Applied {
        self.revision.0 += 1;
        if let Some(answer) = self.requests.answer(entry.request) {
            return Applied {
                result: self.answer_again(answer, &entry.command),
                events: Vec::new(),
            };
        }
        let mut events = Vec::new();
        let mut context = Context::new(entry.at, &mut events);
        let origin = entry.origin.as_ref();
        let result = origin
            .map_or(Ok(()), |origin| self.check_origin(origin, &entry.command))
            .and_then(|()| self.run(&mut context, &entry.command));
        assert!(
            result.is_ok() || context.events.is_empty(),
            "a refused command changes nothing"
        );
        if result.is_ok() {
            self.follow_forwards(&mut context);
            self.schedule(&mut context, &entry.command);
            // The agent of an ended job may have been forwarded.
            self.follow_forwards(&mut context);
            self.queue_webhooks(&context, &entry.command);
            self.note_for_export(entry.at, &entry.command, &events);
        }
        let answer = Answer::of(&result);
        self.requests
            .remember(self.revision, entry.request, entry.at, answer);
        Applied { result, events }
    }

    /// Whether a session may still change its participant. A late command would undo what a newer session did.
    ///
    /// Joins, departures and moves pass, because they name the session or epoch themselves.
    ///
    /// # Errors
    /// [`Rejection::StaleSession`] if the identity has joined anew; [`Rejection::StaleEpoch`] if it has another home.
    pub fn check_origin(&self, origin: &Origin, command: &Command) -> Result<(), Rejection> {
        match self.target_of(command) {
            Some(present) if present.sid != origin.sid => Err(Rejection::StaleSession),
            Some(present) if present.home != origin.home => Err(Rejection::StaleEpoch),
            _ => Ok(()),
        }
    }

    /// When the next `Expire` is due; `None` if nothing is pending. Costs a look-up.
    #[must_use]
    pub fn next_deadline(&self) -> Option<UnixMillis> {
        self.deadlines.next()
    }

    /// The encoding version that every node reads, and so the newest that may be proposed: the lowest
    /// one registered. It never falls: whoever reads less is not taken in. Costs a look at every node.
    #[must_use]
    pub fn log_version(&self) -> u8 {
        let read = self.nodes.values().map(|node| node.formats.log);
        read.min().unwrap_or(VERSION_MIN)
    }

    /// Returns the newest encoding version in which `command` may be proposed.
    ///
    /// Nodes of other regions count, because they import the effects. For an import they do not count,
    /// because the import itself may carry the records of their upgrade.
    pub(crate) fn version_for(&self, command: &Command) -> u8 {
        let is_import = matches!(command, Command::Region(command) if matches!(**command, RegionCommand::Import(_)));
        let remote = self.regions.nodes.values().filter(|_| !is_import);
        remote
            .map(|node| node.formats.log)
            .fold(self.log_version(), u8::min)
    }

    /// Whether a token of `identity` for `room`, issued at `issued_at`, has been revoked.
    #[must_use]
    pub fn is_revoked(&self, room: &RoomName, identity: &Identity, issued_at: UnixMillis) -> bool {
        self.revocations
            .get(&(room.clone(), identity.clone()))
            .is_some_and(|revocation| issued_at < revocation.before)
    }

    fn run(&mut self, context: &mut Context<'_>, command: &Command) -> Result<Reply, Rejection> {
        if self.serving_region(command).is_some() && !self.is_met(command) {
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
        match command {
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
                successor,
            } => self.lose_node(context, (*node, *boot, *returns), *cause, *successor),
            Command::NodeReturns { node, boot } => self.return_node(context, *node, *boot),
            Command::ReleaseAddresses {
                node,
                boot,
                addresses,
            } => self.release_addresses(context, *node, *boot, addresses),
            Command::CreateRoom(create) => self.create_room(context, create),
            Command::PutRoom {
                create,
                options,
                setup,
            } => self.with_setup(
                context,
                (&create.name, setup.as_deref()),
                |state, context| state.put_room(context, create, options),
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
            Command::Rehome { moves } => self.rehome(context, moves),
            Command::Expire => Ok(self.expire(context)),
            Command::Noop => Ok(done(Version(0))),
        }
    }

    /// The answer to a command that was applied earlier. What it is about may be gone meanwhile;
    /// then the answer says so.
    fn answer_again(&self, answer: &Answer, command: &Command) -> Result<Reply, Rejection> {
        let (version, carried) = match answer {
            Answer::Refused(rejection) => return Err(rejection.clone()),
            Answer::Done { version, carried } => (*version, *carried),
        };
        let outcome = match carried {
            Carried::Nothing => Outcome::Done,
            Carried::Expired {
                rooms,
                participants,
            } => Outcome::Expired {
                rooms,
                participants,
            },
            Carried::Room => Outcome::Room(Arc::clone(self.room(room_of(command)?)?)),
            Carried::Joined => {
                let (Command::Join(join) | Command::Rejoin(join)) = command else {
                    return Err(Rejection::StaleSession);
                };
                let (room, participant) = self.session(&join.room, &join.identity, &join.sid)?;
                Outcome::Joined {
                    room: Arc::clone(room),
                    participant: Arc::clone(participant),
                }
            }
            Carried::Participant => {
                let (room, identity) = participant_of(command)?;
                let (_, participant) = self.present(room, identity)?;
                Outcome::Participant(Arc::clone(participant))
            }
            Carried::Track => {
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

    /// Builds the derived indexes of a decoded state: deadlines and job assignments.
    pub(crate) fn build_indexes(&mut self) {
        for (name, room) in &self.rooms.clone() {
            self.deadlines
                .change(Due::Room(name.clone()), None, room.close_at);
            for (identity, participant) in &room.participants {
                let due = Due::Participant(name.clone(), identity.clone());
                self.deadlines.change(due, None, participant.activate_by);
            }
            for (id, dispatch) in &room.services.dispatches {
                self.index_dispatch((name, id), None, Some(dispatch));
            }
        }
        for ((room, identity), revocation) in &self.revocations {
            let due = Due::Revocation(room.clone(), identity.clone());
            self.deadlines.change(due, None, Some(revocation.until));
        }
        for (subject, tombstone) in &self.regions.tombstones {
            let due = Due::Tombstone(subject.clone());
            self.deadlines.change(due, None, Some(tombstone.until));
        }
    }

    fn room(&self, name: &RoomName) -> Result<&Arc<Room>, Rejection> {
        self.rooms.get(name).ok_or(Rejection::RoomNotFound)
    }

    /// A participant that is in a room, whatever its session.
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

    /// A participant that is in a room in a certain session.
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

/// The answer that says no more than that it is done.
const fn done(version: Version) -> Reply {
    Reply {
        version,
        outcome: Outcome::Done,
    }
}

/// The room a command names.
fn room_of(command: &Command) -> Result<&RoomName, Rejection> {
    match command {
        Command::CreateRoom(create) | Command::PutRoom { create, .. } => Ok(&create.name),
        Command::SetRoomMetadata { room, .. } | Command::DeleteRoom { room } => Ok(room),
        _ => Err(Rejection::RoomNotFound),
    }
}

/// The room and the participant a command names.
fn participant_of(command: &Command) -> Result<(&RoomName, &Identity), Rejection> {
    match command {
        Command::Join(join) => Ok((&join.room, &join.identity)),
        Command::Activate { room, identity, .. }
        | Command::UpdateParticipant { room, identity, .. }
        | Command::PublishTrack { room, identity, .. }
        | Command::UpdateTrack { room, identity, .. }
        | Command::SetTrackMuted { room, identity, .. }
        | Command::UpdateSubscriptions { room, identity, .. }
        | Command::SetSubscriptionPermission { room, identity, .. }
        | Command::UpdateDataTracks { room, identity, .. }
        | Command::MoveParticipant { room, identity, .. }
        | Command::ForwardParticipant { room, identity, .. }
        | Command::StoreDataBlob { room, identity, .. } => Ok((room, identity)),
        _ => Err(Rejection::ParticipantNotFound),
    }
}
