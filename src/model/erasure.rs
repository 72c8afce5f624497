//! Erasures of people and sessions. Each is an entry of the [`crate::catalog`], so it reaches all regions, and a
//! node that returns later. `flotilla-history` finds what one names. See `docs/adr/history.md`.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};

use crate::holders::RevocationKey;
use crate::id::{EntryId, ProjectId, RoomSid, UnixMillis};
use crate::sealed::Sealed;

/// What is erased.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Debug)]
pub enum Subject {
    /// The identity with this keyed hash.
    #[cbor(n(0), tag(19))]
    Person(#[cbor(n(0), tag(19), with = "minicbor::bytes")] [u8; 16]),
    /// One life of a room.
    #[cbor(n(1), tag(19))]
    Session(#[cbor(n(0), tag(19))] RoomSid),
}

/// One request to erase.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Erasure {
    /// The server-assigned id.
    #[cbor(n(0), tag(19))]
    pub id: EntryId,
    /// The project of the subject.
    #[cbor(n(1), tag(19))]
    pub project: ProjectId,
    /// What is erased.
    #[cbor(n(2), tag(19))]
    pub subject: Subject,
    /// A person's later calls stay.
    #[cbor(n(3), tag(19))]
    pub at: UnixMillis,
    /// When the entry is dropped. No store has a row of the subject by then.
    #[cbor(n(4), tag(19))]
    pub until: UnixMillis,
    /// The key of the hash. Without it, a file would give away every phone number that was erased.
    #[cbor(n(5), tag(19))]
    pub key: Sealed,
    /// The sessions whose room has the person in its name. A region may hold one without knowing her.
    #[cbor(n(6), tag(19))]
    pub named: BTreeSet<RoomSid>,
}

/// What the state still has of erased people and sessions.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct Forget {
    /// The numbers of queued and refused webhook events.
    #[cbor(n(0), tag(19))]
    pub events: Vec<u64>,
    /// Ended egresses and ingress streams.
    #[cbor(n(1), tag(19))]
    pub operations: Vec<EntryId>,
    /// Entries of [`crate::State::remembered`].
    #[cbor(n(2), tag(19))]
    pub people: BTreeSet<RevocationKey>,
}
