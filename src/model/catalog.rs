//! The catalog: records that the server API writes, and that all regions share.
//!
//! `apply/catalog.rs` stores, merges and expires entries without knowing their kinds. The export to other
//! regions and the sealing of backups are generic too. A new kind adds one variant to each enum here.
//! See `docs/adr/2026-12-31-catalog.md`.

use std::fmt;

use minicbor::{Decode, Encode};

use crate::command::Rejection;
use crate::encoding::digest;
use crate::id::{EntryId, UnixMillis};
use crate::ingress::{Ingress, IngressSettings};
use crate::limit::CATALOG_TOMBSTONE_MS;

/// The type of an entry's value. `Display` gives its name in error messages.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Debug)]
pub enum EntryKind {
    /// See [`Value::Ingress`].
    #[cbor(n(0), tag(17))]
    Ingress,
}

impl fmt::Display for EntryKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ingress => "ingress",
        })
    }
}

/// The content of an entry.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub enum Value {
    /// A stream key with its settings.
    #[cbor(n(0), tag(17))]
    Ingress(#[cbor(n(0), tag(17))] Ingress),
}

impl Value {
    /// Returns the key under which the catalog stores this value.
    #[must_use]
    pub fn key(&self) -> EntryKey {
        match self {
            Self::Ingress(ingress) => EntryKind::Ingress.key(ingress.id.clone()),
        }
    }

    /// Returns the application's name for the entry.
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Self::Ingress(ingress) => &ingress.settings.name,
        }
    }

    /// Returns the value if it is an ingress.
    #[must_use]
    pub const fn ingress(&self) -> Option<&Ingress> {
        match self {
            Self::Ingress(ingress) => Some(ingress),
        }
    }

    /// Refuses a value that exceeds the state machine's size limits.
    pub(crate) fn check(&self) -> Result<(), Rejection> {
        match self {
            Self::Ingress(ingress) => ingress.settings.check(),
        }
    }

    /// Erases the secrets and large fields, which a tombstone must not keep.
    pub(crate) fn redact(&mut self) {
        match self {
            Self::Ingress(ingress) => ingress.redact(),
        }
    }
}

/// A change to some fields of a value. The state machine applies it, so that concurrent changes of other
/// fields in the same region are kept.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub enum Patch {
    /// Replaces the settings that are not empty.
    #[cbor(n(0), tag(17))]
    Ingress(#[cbor(n(0), tag(17))] IngressSettings),
}

impl Patch {
    pub(crate) fn apply_to(&self, value: &mut Value) {
        match (self, value) {
            (Self::Ingress(given), Value::Ingress(ingress)) => ingress.settings.update(given),
        }
    }
}

/// Names an entry. It includes the kind, so that one service's grant cannot reach another's entries.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Debug)]
pub struct EntryKey {
    /// The type of the value.
    #[cbor(n(0), tag(17))]
    pub kind: EntryKind,
    /// The server-assigned id.
    #[cbor(n(1), tag(17))]
    pub id: EntryId,
}

impl EntryKind {
    /// Returns the key of this kind's entry with this id.
    #[must_use]
    pub const fn key(self, id: EntryId) -> EntryKey {
        EntryKey { kind: self, id }
    }
}

/// One record of the catalog: a last-writer-wins register.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Entry {
    /// The content. A tombstone's has no secrets.
    #[cbor(n(0), tag(17))]
    pub value: Value,
    /// Time of the last change.
    #[cbor(n(1), tag(17))]
    pub written_at: UnixMillis,
    /// Whether this is a tombstone, which only keeps other regions from restoring the entry.
    #[cbor(n(2), tag(17))]
    pub is_deleted: bool,
}

impl Entry {
    /// Returns the value, unless the entry is deleted.
    #[must_use]
    pub fn live(&self) -> Option<&Value> {
        (!self.is_deleted).then_some(&self.value)
    }

    /// Orders concurrent changes: a deletion wins, and otherwise the later change.
    pub(crate) fn supersedes(&self, other: &Self) -> bool {
        let rank = |one: &Self| (one.is_deleted, one.written_at, digest(one));
        rank(self) > rank(other)
    }

    pub(crate) fn expires_at(&self) -> Option<UnixMillis> {
        self.is_deleted
            .then(|| self.written_at.after(CATALOG_TOMBSTONE_MS))
    }
}

/// A change by the server API.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub enum CatalogCommand {
    /// Adds an entry. An existing entry or tombstone with this key stays as it is.
    #[cbor(n(0), tag(17))]
    Create(#[cbor(n(0), tag(17))] Value),
    /// Changes an entry.
    #[cbor(n(1), tag(17))]
    Update(
        #[cbor(n(0), tag(17))] EntryKey,
        #[cbor(n(1), tag(17))] Patch,
    ),
    /// Replaces an entry with a tombstone.
    #[cbor(n(2), tag(17))]
    Delete(#[cbor(n(0), tag(17))] EntryKey),
}

impl CatalogCommand {
    /// Returns the key of the entry that the command writes.
    #[must_use]
    pub fn key(&self) -> EntryKey {
        match self {
            Self::Create(value) => value.key(),
            Self::Update(key, _) | Self::Delete(key) => key.clone(),
        }
    }
}
