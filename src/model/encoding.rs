//! Versioned bytes of entries and snapshots.
//!
//! A frame is one byte of version, then the value in postcard. `flotilla-raft` puts encoded entries
//! into the log and encoded snapshots beside it; what an older version wrote is read by the newer
//! one, so a new layout takes a new version and a conversion here. What is written carries the lowest
//! version that has everything in it, so that a node of the version before reads along until it is
//! upgraded; and nothing newer than every node reads is proposed ([`State::log_version`]). `fixtures/` holds bytes of every
//! version. Damage is found by the storage's checksums; bytes that do not decode are refused here
//! without harm.

use std::borrow::Cow;
use std::io::{self, BufWriter, Write};
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use thiserror::Error;

use crate::State;
use crate::agent::Agents;
use crate::command::Entry;
use crate::export::{Batch, version_of};
use crate::extension::Extension;
use crate::id::{Identity, RoomName};
use crate::participant::{DataBlobs, Participant, Presence};
use crate::region::{Regions, Stamps};
use crate::room::{Room, RoomServices};
use crate::webhook::Outbox;

/// The newest version. Each has what the one before has, and appends: version 2 `Command::NodeLost`,
/// `Command::RemoveNode` and `NodeState::Lost`, version 3 `Command::Depart`, version 4
/// `Command::NodeLostTo` and `Command::ReleaseAddresses`, version 5 `Command::NodeLostIn` and
/// `Command::NodeReturns`, version 6 `Command::PutRoom`, `Command::StoreDataBlob` and, behind the state
/// in a snapshot, the participants' data blobs. Version 7 appends `Command::Rejoin`, `Command::Region` and,
/// behind the data blobs, what the state knows of regions. Version 8 appends the commands for agents,
/// webhooks and extensions of participants, and their state behind that of regions. Version 9 appends
/// the origin to an entry.
pub const VERSION: u8 = 9;

/// The first version whose entries have an origin.
pub const ORIGINS_SINCE: u8 = 9;

/// The first version that knows agents, webhooks and extensions.
pub const SERVICES_SINCE: u8 = 8;

/// The first version that knows regions.
pub const REGIONS_SINCE: u8 = 7;

/// The first version; the layouts of all later ones extend it.
pub(crate) const VERSION_MIN: u8 = 1;

/// Why bytes could not be decoded.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum DecodeError {
    /// No bytes at all.
    #[error("no bytes to decode")]
    Empty,
    /// Written by a newer program, or not by this one at all.
    #[error("encoding version {found} is not known, this program reads up to {VERSION}")]
    UnknownVersion {
        /// The version found.
        found: u8,
    },
    /// Not a value of the kind asked for.
    #[error("malformed bytes in encoding version {version}: {reason}")]
    Malformed {
        /// Version of the frame.
        version: u8,
        /// What was wrong.
        reason: String,
    },
    /// A value, and more bytes after it.
    #[error("{count} bytes after the value")]
    Trailing {
        /// How many.
        count: usize,
    },
}

/// Bytes of an entry.
#[must_use]
pub fn encode_entry(entry: &Entry) -> Vec<u8> {
    let version = entry.command.since_version();
    if entry.origin.is_none() && version < ORIGINS_SINCE {
        return encode(version, entry);
    }
    encode(version.max(ORIGINS_SINCE), &(entry, &entry.origin))
}

/// The entry that [`encode_entry`] of this or an earlier version was given.
pub fn decode_entry(bytes: &[u8]) -> Result<Entry, DecodeError> {
    match bytes.first() {
        Some(ORIGINS_SINCE..) => decode(bytes).map(|(entry, origin)| Entry { origin, ..entry }),
        _ => decode(bytes),
    }
}

/// Bytes of a whole state. Costs about a microsecond per participant.
#[must_use]
pub fn encode_snapshot(state: &State) -> Vec<u8> {
    write_snapshot(state, Vec::new()).expect("every state has an encoding")
}

fn write_snapshot<W: Write>(state: &State, writer: W) -> postcard::Result<W> {
    let regions = StoredRegions::of(state);
    let services = StoredServices::of(state);
    let version =
        if services != StoredServices::default() || state.requests.has_rejection_of_services() {
            SERVICES_SINCE
        } else if regions == StoredRegions::default() {
            snapshot_version(state)
        } else {
            REGIONS_SINCE
        };
    let mut writer = postcard::to_io(&(version, state), writer)?;
    if version >= DATA_BLOBS_SINCE {
        writer = postcard::to_io(&stored_blobs(state), writer)?;
    }
    if version >= REGIONS_SINCE {
        writer = postcard::to_io(&regions, writer)?;
    }
    if version >= SERVICES_SINCE {
        writer = postcard::to_io(&services, writer)?;
    }
    Ok(writer)
}

/// Bytes of a message of the feed between regions.
#[must_use]
pub fn encode_batch(batch: &Batch) -> Vec<u8> {
    encode(version_of(&batch.records, &batch.withdrawn), batch)
}

/// The message that [`encode_batch`] was given.
pub fn decode_batch(bytes: &[u8]) -> Result<Batch, DecodeError> {
    decode(bytes)
}

/// Bytes that a value takes in an entry.
#[must_use]
pub fn encoded_len(value: &impl Serialize) -> usize {
    postcard::experimental::serialized_size(value).expect("every value has an encoding")
}

/// A number that names a value: the first 64 bits of the SHA-256 of its encoding.
#[must_use]
pub fn digest(value: &impl Serialize) -> u64 {
    postcard::to_io(value, Hasher(Sha256::new()))
        .expect("every value has an encoding")
        .finish()
}

/// What version 8 adds to a state.
#[derive(PartialEq, Default, Serialize, Deserialize)]
struct StoredServices {
    agents: Agents,
    outbox: Outbox,
    rooms: Vec<(RoomName, RoomServices)>,
    extensions: Vec<(RoomName, Identity, Extension)>,
}

impl StoredServices {
    fn of(state: &State) -> Self {
        let mut stored = Self {
            agents: state.agents.clone(),
            outbox: state.outbox.clone(),
            ..Self::default()
        };
        for (name, room) in &state.rooms {
            if room.services != RoomServices::default() {
                stored.rooms.push((name.clone(), room.services.clone()));
            }
            let extended = room
                .participants
                .values()
                .filter(|one| one.extension != Extension::default());
            stored.extensions.extend(
                extended.map(|one| (name.clone(), one.identity.clone(), one.extension.clone())),
            );
        }
        stored
    }

    fn restore(self, state: &mut State) {
        (state.agents, state.outbox) = (self.agents, self.outbox);
        for (name, services) in self.rooms {
            let Some(room) = state.rooms.get_mut(&name) else {
                continue;
            };
            Arc::make_mut(room).services = services.clone();
            for (id, dispatch) in &services.dispatches {
                state.index_dispatch((&name, id), None, Some(dispatch));
            }
        }
        for (room, identity, extension) in self.extensions {
            if let Some(participant) = participant_mut(state, &room, &identity) {
                participant.extension = extension;
            }
        }
    }
}

/// What version 7 adds to a state.
#[derive(PartialEq, Default, Serialize, Deserialize)]
struct StoredRegions {
    regions: Regions,
    stamps: Vec<(RoomName, Arc<Stamps>)>,
    presences: Vec<(RoomName, Identity, Presence)>,
}

impl StoredRegions {
    fn of(state: &State) -> Self {
        let mut stored = Self {
            regions: state.regions.clone(),
            ..Self::default()
        };
        for (name, room) in &state.rooms {
            stored
                .stamps
                .extend(room.written.clone().map(|stamps| (name.clone(), stamps)));
            for (identity, participant) in &room.participants {
                if participant.presence != Presence::default() {
                    stored.presences.push((
                        name.clone(),
                        identity.clone(),
                        participant.presence.clone(),
                    ));
                }
            }
        }
        stored
    }

    fn restore(self, state: &mut State) {
        state.restore_regions(self.regions);
        for (name, stamps) in self.stamps {
            if let Some(room) = state.rooms.get_mut(&name) {
                Arc::make_mut(room).written = Some(stamps);
            }
        }
        for (room, identity, presence) in self.presences {
            if let Some(participant) = participant_mut(state, &room, &identity) {
                participant.presence = presence;
            }
        }
    }
}

fn participant_mut<'a>(
    state: &'a mut State,
    room: &RoomName,
    identity: &Identity,
) -> Option<&'a mut Participant> {
    let room = Arc::make_mut(state.rooms.get_mut(room)?);
    room.participants.get_mut(identity).map(Arc::make_mut)
}

/// First version whose snapshots have data blobs behind the state.
const DATA_BLOBS_SINCE: u8 = 6;

/// Data blobs with the room and the identity of the participant that keeps them.
type StoredBlobs<'a> = Vec<(Cow<'a, RoomName>, Cow<'a, Identity>, Cow<'a, DataBlobs>)>;

fn stored_blobs(state: &State) -> StoredBlobs<'_> {
    let all = keepers(state).map(|(room, keeper)| {
        (
            Cow::Borrowed(&room.name),
            Cow::Borrowed(&keeper.identity),
            Cow::Borrowed(&keeper.data_blobs),
        )
    });
    all.collect()
}

/// Participants that keep data blobs.
fn keepers(state: &State) -> impl Iterator<Item = (&Room, &Participant)> {
    state.rooms.values().flat_map(|room| {
        let all = room.participants.values();
        all.filter(|participant| !participant.data_blobs.is_empty())
            .map(move |participant| (&**room, &**participant))
    })
}

/// The version that first had everything in a state without regions.
fn snapshot_version(state: &State) -> u8 {
    if keepers(state).next().is_some() {
        DATA_BLOBS_SINCE
    } else if state.nodes.values().any(|node| node.state.is_lost()) {
        2
    } else {
        VERSION_MIN
    }
}

/// The state that [`encode_snapshot`] of this or an earlier version was given.
pub fn decode_snapshot(bytes: &[u8]) -> Result<State, DecodeError> {
    type Version7<'a> = ((State, StoredBlobs<'a>), StoredRegions);
    let (((mut state, stored), regions), services): (Version7<'_>, StoredServices) =
        match bytes.first() {
            Some(&DATA_BLOBS_SINCE) => (
                (decode(bytes)?, StoredRegions::default()),
                StoredServices::default(),
            ),
            Some(&REGIONS_SINCE) => (decode(bytes)?, StoredServices::default()),
            Some(SERVICES_SINCE..) => decode(bytes)?,
            _ => return decode(bytes),
        };
    for (room, identity, blobs) in stored {
        if let Some(keeper) = participant_mut(&mut state, &room, &identity) {
            keeper.data_blobs = blobs.into_owned();
        }
    }
    regions.restore(&mut state);
    services.restore(&mut state);
    Ok(state)
}

/// A hash that is equal on two replicas exactly if their states are: the first 64 bits of the
/// SHA-256 of the encoded snapshot. Costs as much as a snapshot, but no memory.
#[must_use]
pub fn state_hash(state: &State) -> u64 {
    // Postcard writes a few bytes at a time; the hash likes whole blocks.
    let writer = BufWriter::with_capacity(8 * 1024, Hasher(Sha256::new()));
    let writer = write_snapshot(state, writer).expect("every state has an encoding");
    writer
        .into_inner()
        .unwrap_or_else(|_| unreachable!("hashing does not fail"))
        .finish()
}

struct Hasher(Sha256);

impl Hasher {
    fn finish(self) -> u64 {
        u64::from_be_bytes(
            *self
                .0
                .finalize()
                .first_chunk()
                .expect("SHA-256 has 32 bytes"),
        )
    }
}

impl Write for Hasher {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn encode<T: Serialize>(version: u8, value: &T) -> Vec<u8> {
    postcard::to_extend(value, vec![version]).expect("every value has an encoding")
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    let (version, bytes) = bytes.split_first().ok_or(DecodeError::Empty)?;
    if !(VERSION_MIN..=VERSION).contains(version) {
        return Err(DecodeError::UnknownVersion { found: *version });
    }
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Ok(value),
        Ok((_, rest)) => Err(DecodeError::Trailing { count: rest.len() }),
        Err(error) => Err(DecodeError::Malformed {
            version: *version,
            reason: error.to_string(),
        }),
    }
}

#[cfg(test)]
mod tests;
