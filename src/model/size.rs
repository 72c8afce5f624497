//! Estimates the memory of the replicated state, and decides which commands its budget refuses.
//!
//! Every node holds the whole state, so all would run out of memory together. `flotilla-raft` keeps the total
//! with [`Sizes::update`], and calls [`check`] and [`check_project`] before it proposes. The state machine itself refuses nothing for
//! its size. Tables with a small fixed limit, such as the revocations, are not counted.

use std::collections::BTreeMap;
use std::sync::Arc;

use minicbor::Encode;

use crate::State;
use crate::agent::AgentCommand;
use crate::catalog::{CatalogCommand, EntryKind, Value};
use crate::command::{Command, CreateRoom, Join, ParticipantUpdate, Rejection};
use crate::data_track::DataTrackChange;
use crate::encoding::encoded_len;
use crate::id::{Identity, ProjectId, TrackSid};
use crate::map::{Map, changes};
use crate::operation::{OperationCommand, Stage};
use crate::participant::Participant;
use crate::permission::SubscriptionPermission;
use crate::room::{Room, RoomSetup};

/// Estimated overhead of a map entry in bytes: its string allocation plus its share of a map at
/// two-thirds load.
const MAP_ENTRY_BYTES: usize = 96;
/// The fixed fields of a room or a participant, and its entries in the indexes.
const RECORD_BYTES: usize = 1024;
/// Growth up to this size is what an ordinary call needs.
const SMALL_BYTES: usize = 4096;

/// Returns the budget of a node with `memory` bytes. A snapshot, a backup and a list of all rooms each copy the
/// state, and the log's caches and the calls need the rest.
#[must_use]
pub const fn budget_for(memory: u64) -> u64 {
    memory / 8
}

/// The size of a state, in bytes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Sizes {
    /// All of it.
    pub total: usize,
    /// The part of each project that has any.
    projects: Map<ProjectId, usize>,
}

impl Sizes {
    /// Returns the part of one project.
    #[must_use]
    pub fn of(&self, project: &ProjectId) -> usize {
        self.projects.get(project).copied().unwrap_or(0)
    }

    /// Goes from the size of `before` to that of `state`. The cost depends only on the size of the changes.
    pub fn update(&mut self, before: &State, state: &State) {
        let empty = Room::new(
            Default::default(),
            "".into(),
            Default::default(),
            Default::default(),
        );
        for (name, old, new) in changes(&before.rooms, &state.rooms) {
            self.change(name.project(), |total| {
                total.replace(old, new, |room| room_bytes(room));
                let old = old.map_or(&empty, Arc::as_ref);
                let new = new.map_or(&empty, Arc::as_ref);
                total.compare(&old.participants, &new.participants, |one| {
                    participant_bytes(one)
                });
                total.compare(&old.services.dispatches, &new.services.dispatches, |one| {
                    entry_bytes(one) + one.request.attributes.len() * MAP_ENTRY_BYTES
                });
            });
        }
        self.compare(&before.catalog(), &state.catalog(), |one| {
            one.value.project()
        });
        self.compare(&before.operations(), &state.operations(), |one| {
            one.room.project()
        });
        let mut total = Total(self.total);
        total.compare(
            &before.regions.tombstones,
            &state.regions.tombstones,
            |_| 3 * MAP_ENTRY_BYTES,
        );
        self.total = total.0;
    }

    fn compare<K: Ord, V: PartialEq + Encode<()>>(
        &mut self,
        old: &Map<K, Arc<V>>,
        new: &Map<K, Arc<V>>,
        project: impl Fn(&V) -> ProjectId,
    ) {
        for (_, old, new) in changes(old, new) {
            for (one, old, new) in [(old, old, None), (new, None, new)] {
                if let Some(one) = one {
                    self.change(project(one), |total| {
                        total.replace(old, new, |one| entry_bytes(&**one))
                    });
                }
            }
        }
    }

    fn change(&mut self, project: ProjectId, change: impl FnOnce(&mut Total)) {
        let before = self.of(&project);
        let mut after = Total(before);
        change(&mut after);
        self.total = (self.total + after.0).saturating_sub(before);
        match after.0 {
            same if same == before => None,
            0 => self.projects.remove(&project),
            bytes => self.projects.insert(project, bytes),
        };
    }
}

struct Total(usize);

impl Total {
    fn compare<K: Ord, V: PartialEq>(
        &mut self,
        old: &Map<K, V>,
        new: &Map<K, V>,
        size: impl Fn(&V) -> usize,
    ) {
        for (_, old, new) in changes(old, new) {
            self.replace(old, new, &size);
        }
    }

    fn replace<V>(&mut self, old: Option<&V>, new: Option<&V>, size: impl Fn(&V) -> usize) {
        self.0 = (self.0 + new.map_or(0, &size)).saturating_sub(old.map_or(0, &size));
    }
}

/// Refuses a command that would take a state of `bytes` beyond `budget`. It never refuses a removal, a takeover,
/// an import, a restore, or a change that needs no further memory.
///
/// # Errors
/// [`Rejection::StateFull`].
pub fn check(state: &State, command: &Command, bytes: usize, budget: u64) -> Result<(), Rejection> {
    let (growth, limit) = match growth(state, command) {
        Growth::New(0) | Growth::InCall(0) | Growth::Media(0) => return Ok(()),
        // One reserve lets people enter and change the calls that exist, and a second one lets them publish.
        Growth::InCall(small @ ..=SMALL_BYTES) => (small, budget.saturating_add(budget / 4)),
        Growth::Media(small @ ..=SMALL_BYTES) => (small, budget.saturating_add(budget / 2)),
        Growth::New(growth) | Growth::InCall(growth) | Growth::Media(growth) => (growth, budget),
    };
    if bytes.saturating_add(growth) as u64 > limit {
        return Err(Rejection::StateFull(budget));
    }
    Ok(())
}

/// Applies the rules of [`check`] to the part of the command's project. Without a limit, a project other than the
/// default one may use half of the `budget`.
///
/// # Errors
/// [`Rejection::ProjectLimit`].
pub fn check_project(
    state: &State,
    command: &Command,
    sizes: &Sizes,
    budget: u64,
) -> Result<(), Rejection> {
    let project = match command {
        Command::Join(join) => join.room.project(),
        Command::Promote { room, .. } => room.project(),
        Command::Operation(command) => command.operation().room.project(),
        // A project at its limit must still get a higher limit, or a new key.
        Command::Catalog(command) => match &**command {
            CatalogCommand::Create(value) | CatalogCommand::Replace(value, _)
                if matches!(
                    value,
                    Value::Ingress(_) | Value::Opaque { .. } | Value::Erasure(_)
                ) =>
            {
                value.project()
            }
            _ => return Ok(()),
        },
        other => other.room().map(|room| room.project()).unwrap_or_default(),
    };
    let share = match state.limits_of(&project).state_bytes {
        0 if project.is_default() => return Ok(()),
        0 => budget / 2,
        bytes => bytes,
    };
    check(state, command, sizes.of(&project), share).map_err(|_| {
        Rejection::ProjectLimit(format!("{share} bytes of rooms, metadata and records"))
    })
}

/// The bytes that a command adds, by what they are for.
enum Growth {
    /// A room or a catalog entry.
    New(usize),
    /// Something in a room that exists.
    InCall(usize),
    /// The tracks and subscriptions of a participant that is present.
    Media(usize),
}

fn growth(state: &State, command: &Command) -> Growth {
    let room = command.room().and_then(|name| state.rooms.get(name));
    let participant = || room?.participants.get(command.participant()?.1);
    // Each room that a participant is forwarded to has a copy of its record.
    let copies = || 1 + participant().map_or(0, |one| one.forwards.len());
    match command {
        Command::CreateRoom(create) => in_room(state, Some(create), 0),
        Command::PutRoom { create, setup, .. } => {
            in_room(state, Some(create), setup_bytes(room, setup.as_deref()))
        }
        Command::SetRoomMetadata { metadata, .. } => Growth::InCall(
            room.map_or(0, |room| metadata.len().saturating_sub(room.metadata.len())),
        ),
        Command::Join(join) => in_room(state, join.create.as_ref(), join_bytes(state, join)),
        Command::Promote { viewer, .. } => Growth::InCall(participant_bytes(viewer)),
        Command::MoveParticipant { destination, .. } => in_room(state, Some(destination), 0),
        Command::ForwardParticipant { destination, .. } => {
            let copy = participant().map_or(0, |one| participant_bytes(one));
            in_room(state, Some(destination), copy)
        }
        Command::UpdateParticipant { update, .. } => {
            Growth::InCall(copies() * participant().map_or(0, |one| update_bytes(one, update)))
        }
        Command::StoreDataBlob { key, contents, .. } => {
            let replaced = participant().and_then(|one| one.data_blobs.get(key));
            Growth::InCall(match replaced {
                Some(replaced) => contents.len().saturating_sub(replaced.len()),
                None => MAP_ENTRY_BYTES + key.len() + contents.len(),
            })
        }
        Command::SetSubscriptionPermission { permission, .. } => {
            let replaced =
                participant().map_or(0, |one| permission_bytes(&one.subscription_permission));
            Growth::Media(copies() * permission_bytes(permission).saturating_sub(replaced))
        }
        Command::UpdateSubscriptions { tracks, .. } => {
            // A room's real tracks are bounded, and a client may subscribe to all of them at once.
            let is_new = |sid: &&TrackSid| {
                room.is_some_and(|room| !room.publishers.contains_key(*sid))
                    && participant()
                        .is_some_and(|one| !one.subscriptions.explicit.contains_key(*sid))
            };
            Growth::Media(names_bytes(
                tracks.keys().filter(is_new).map(TrackSid::as_str),
            ))
        }
        Command::PublishTrack { track, .. }
            if participant().is_some_and(|one| !one.tracks.contains_key(&track.sid)) =>
        {
            Growth::Media(copies() * entry_bytes(&**track))
        }
        Command::UpdateDataTracks {
            change: DataTrackChange::Publish(_, track, _),
            ..
        } => Growth::Media(copies() * entry_bytes(&**track)),
        Command::Agent(agent) => match &**agent {
            AgentCommand::CreateDispatch {
                create, request, ..
            } => in_room(state, create.as_ref(), entry_bytes(&**request)),
            _ => Growth::New(0),
        },
        Command::Catalog(change) => match &**change {
            // Only the nodes' configuration adds these, and without them the certificate would expire.
            CatalogCommand::Create(value) | CatalogCommand::Replace(value, _)
                if value.key().kind == EntryKind::Acme =>
            {
                Growth::New(0)
            }
            CatalogCommand::Create(value) | CatalogCommand::Replace(value, _) => {
                let replaced = state
                    .entry(&value.key())
                    .map_or(0, |one| entry_bytes(&one.value));
                Growth::New(entry_bytes(value).saturating_sub(replaced))
            }
            CatalogCommand::Delete(_) | CatalogCommand::Restore(_) => Growth::New(0),
        },
        // The later reports of an operation tell what has happened already.
        Command::Operation(OperationCommand::Report(new))
            if new.stage <= Stage::Starting && state.operation(&new.id).is_none() =>
        {
            Growth::InCall(entry_bytes(&**new))
        }
        _ => Growth::New(0),
    }
}

/// Adds the room of `create` to `bytes`, unless it exists.
fn in_room(state: &State, create: Option<&CreateRoom>, bytes: usize) -> Growth {
    match create.filter(|create| !state.rooms.contains_key(&create.name)) {
        Some(create) => {
            let own = RECORD_BYTES + create.name.key().len() + create.metadata.len();
            Growth::New(bytes + own + map_bytes(&create.options.tags))
        }
        None => Growth::InCall(bytes),
    }
}

/// A token's agents and webhooks are repeated in each join, and count for the first.
fn setup_bytes(room: Option<&Arc<Room>>, setup: Option<&RoomSetup>) -> usize {
    let (Some(room), Some(setup)) = (room, setup) else {
        return setup.map_or(0, encoded_len);
    };
    let dispatches = || room.services.dispatches.values();
    let agents = setup.agents.iter().filter(|request| {
        !setup.is_repeated
            && !dispatches()
                .any(|one| one.request.is_same_agent(request) && one.deleted_at.is_none())
    });
    let webhooks = setup
        .webhooks
        .iter()
        .filter(|one| !room.services.webhooks.contains(*one));
    agents
        .map(|one| entry_bytes(&**one))
        .chain(webhooks.map(encoded_len))
        .sum()
}

fn join_bytes(state: &State, join: &Join) -> usize {
    let room = state.rooms.get(&join.room);
    let replaced = room.and_then(|room| room.participants.get(&join.identity));
    let setup = setup_bytes(room, join.setup.as_deref());
    let own = RECORD_BYTES + join.name.len() + join.metadata.len() + map_bytes(&join.attributes);
    (own + setup).saturating_sub(replaced.map_or(0, |one| participant_bytes(one)))
}

fn update_bytes(participant: &Participant, update: &ParticipantUpdate) -> usize {
    let mut added = 0;
    let mut freed = 0;
    for (new, old) in [
        (&update.name, &participant.name),
        (&update.metadata, &participant.metadata),
    ] {
        if let Some(new) = new {
            added += new.len();
            freed += old.len();
        }
    }
    for (key, value) in &update.attributes {
        let bytes = |value: &String| MAP_ENTRY_BYTES + key.len() + value.len();
        added += if value.is_empty() { 0 } else { bytes(value) };
        freed += participant.attributes.get(key).map_or(0, bytes);
    }
    added.saturating_sub(freed)
}

fn room_bytes(room: &Room) -> usize {
    let services = &room.services;
    RECORD_BYTES
        + room.name.key().len()
        + room.metadata.len()
        + map_bytes(&room.options.tags)
        + encoded_len(&services.webhooks)
        + services.egress.as_deref().map_or(0, encoded_len)
}

fn participant_bytes(participant: &Participant) -> usize {
    let tracks = participant
        .tracks
        .values()
        .map(|track| entry_bytes(&**track));
    let blobs = participant.data_blobs.values().map(|blob| blob.len());
    let data_tracks = participant
        .data_tracks
        .values()
        .map(|track| encoded_len(&**track));
    RECORD_BYTES
        + participant.name.len()
        + record_bytes(participant)
        + tracks.chain(blobs).chain(data_tracks).sum::<usize>()
}

/// Estimates the bytes that a copy of a participant's record allocates.
#[must_use]
pub fn record_bytes(participant: &Participant) -> usize {
    let explicit = participant.subscriptions.explicit.keys();
    let parts = [
        map_bytes(&participant.attributes),
        permission_bytes(&participant.subscription_permission),
        // Count only the map keys, because clones of a participant share the tracks and the data
        // blob contents.
        names_bytes(
            explicit
                .chain(participant.tracks.keys())
                .map(TrackSid::as_str),
        ),
        (participant.data_blobs.keys())
            .map(|key| MAP_ENTRY_BYTES + key.len())
            .sum(),
    ];
    let other_entries = participant.data_tracks.len()
        + 2 * (participant.data_subscriptions.len() + participant.forwards.len());
    participant.metadata.len() + other_entries * MAP_ENTRY_BYTES + parts.iter().sum::<usize>()
}

fn permission_bytes(permission: &SubscriptionPermission) -> usize {
    let tracks = permission.allowed.values().flatten().flatten();
    names_bytes(
        permission
            .allowed
            .keys()
            .map(Identity::as_str)
            .chain(tracks.map(TrackSid::as_str)),
    )
}

fn names_bytes<'a>(names: impl Iterator<Item = &'a str>) -> usize {
    names.map(|name| MAP_ENTRY_BYTES + name.len()).sum()
}

fn map_bytes(map: &BTreeMap<String, String>) -> usize {
    map.iter()
        .map(|(key, value)| MAP_ENTRY_BYTES + key.len() + value.len())
        .sum()
}

fn entry_bytes(value: &impl Encode<()>) -> usize {
    2 * MAP_ENTRY_BYTES + encoded_len(value)
}
