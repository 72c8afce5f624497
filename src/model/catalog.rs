//! The catalog: records that the server API writes, and that all regions share.
//!
//! `apply/catalog.rs` stores, merges and expires entries without knowing their kinds. The export to other
//! regions and the sealing of backups are generic too. A new kind adds a variant to [`EntryKind`].
//! See `docs/adr/catalog.md`.

use std::collections::BTreeSet;
use std::fmt;

use minicbor::{Decode, Encode};

use crate::command::Rejection;
use crate::encoding::digest;
use crate::erasure::Erasure;
use crate::id::{EntryId, ProjectId, UnixMillis};
use crate::ingress::Ingress;
use crate::limit::{self, CATALOG_TOMBSTONE_MS};
use crate::project::{AdminToken, ApiKey, Project, ProjectWebhook};
use crate::sealed::Sealed;

/// The type of an entry's value. `Display` gives its name in error messages.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Debug)]
pub enum EntryKind {
    /// See [`Value::Ingress`].
    #[cbor(n(0), tag(17))]
    Ingress,
    /// A `livekit.SIPInboundTrunkInfo`.
    #[cbor(n(1), tag(17))]
    InboundTrunk,
    /// A `livekit.SIPOutboundTrunkInfo`.
    #[cbor(n(2), tag(17))]
    OutboundTrunk,
    /// A `livekit.SIPDispatchRuleInfo`.
    #[cbor(n(3), tag(17))]
    DispatchRule,
    /// See [`Project`].
    #[cbor(n(4), tag(19))]
    Project,
    /// See [`ApiKey`].
    #[cbor(n(5), tag(19))]
    ApiKey,
    /// See [`ProjectWebhook`].
    #[cbor(n(6), tag(19))]
    Webhook,
    /// See [`AdminToken`].
    #[cbor(n(7), tag(19))]
    AdminToken,
    /// See [`Erasure`].
    #[cbor(n(8), tag(19))]
    Erasure,
    /// A certificate of the cluster, or its account and orders. It is a [`Value::Opaque`].
    #[cbor(n(9), tag(19))]
    Acme,
}

impl fmt::Display for EntryKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ingress => "ingress",
            Self::InboundTrunk => "SIP inbound trunk",
            Self::OutboundTrunk => "SIP outbound trunk",
            Self::DispatchRule => "SIP dispatch rule",
            Self::Project => "project",
            Self::ApiKey => "API key",
            Self::Webhook => "webhook",
            Self::AdminToken => "admin token",
            Self::Erasure => "erasure",
            Self::Acme => "ACME record",
        })
    }
}

/// The content of an entry.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub enum Value {
    /// A stream key with its settings.
    #[cbor(n(0), tag(17))]
    Ingress(#[cbor(n(0), tag(17))] Ingress),
    /// A record that the state machine need not read.
    #[cbor(n(1), tag(17))]
    Opaque {
        /// The record's kind and id.
        #[cbor(n(0), tag(17))]
        key: EntryKey,
        /// The application's name for the record.
        #[cbor(n(1), tag(17))]
        name: String,
        /// The whole record.
        #[cbor(n(2), tag(17))]
        sealed: Sealed,
        /// For each list by which the record is searched, the hashes of its items.
        #[cbor(n(3), tag(17))]
        index: Vec<BTreeSet<u64>>,
        /// Its project, unless that is the default one.
        #[cbor(n(4), tag(19))]
        project: Option<ProjectId>,
    },
    /// A project with its settings.
    #[cbor(n(2), tag(19))]
    Project(#[cbor(n(0), tag(19))] Project),
    /// A key of a project.
    #[cbor(n(3), tag(19))]
    ApiKey(#[cbor(n(0), tag(19))] ApiKey),
    /// A webhook of a project.
    #[cbor(n(4), tag(19))]
    Webhook(#[cbor(n(0), tag(19))] ProjectWebhook),
    /// A credential for the admin port.
    #[cbor(n(5), tag(19))]
    AdminToken(#[cbor(n(0), tag(19))] AdminToken),
    /// A person or a session to erase.
    #[cbor(n(6), tag(19))]
    Erasure(#[cbor(n(0), tag(19))] Erasure),
}

impl Value {
    /// Returns the key under which the catalog stores this value.
    #[must_use]
    pub fn key(&self) -> EntryKey {
        match self {
            Self::Ingress(ingress) => EntryKind::Ingress.key(ingress.id.clone()),
            Self::Opaque { key, .. } => key.clone(),
            Self::Project(project) => EntryKind::Project.key(project.id.as_str().into()),
            Self::ApiKey(key) => EntryKind::ApiKey.key(key.key.clone()),
            Self::Webhook(webhook) => EntryKind::Webhook.key(webhook.id.clone()),
            Self::AdminToken(token) => EntryKind::AdminToken.key(token.hash.clone()),
            Self::Erasure(erasure) => EntryKind::Erasure.key(erasure.id.clone()),
        }
    }

    /// Returns the project that owns the entry. A token for all projects counts as the default project's.
    #[must_use]
    pub fn project(&self) -> ProjectId {
        match self {
            Self::Ingress(ingress) => ingress.settings.room.project(),
            Self::Opaque { project, .. } | Self::AdminToken(AdminToken { project, .. }) => {
                project.clone().unwrap_or_default()
            }
            Self::Project(Project { id: project, .. })
            | Self::ApiKey(ApiKey { project, .. })
            | Self::Erasure(Erasure { project, .. })
            | Self::Webhook(ProjectWebhook { project, .. }) => project.clone(),
        }
    }

    /// Returns the application's name for the entry.
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Self::Ingress(ingress) => &ingress.settings.name,
            Self::Opaque { name, .. }
            | Self::Project(Project { name, .. })
            | Self::AdminToken(AdminToken { name, .. }) => name,
            Self::ApiKey(ApiKey { key: id, .. })
            | Self::Erasure(Erasure { id, .. })
            | Self::Webhook(ProjectWebhook { id, .. }) => id.as_str(),
        }
    }

    /// Returns the value if it is an ingress.
    #[must_use]
    pub const fn ingress(&self) -> Option<&Ingress> {
        match self {
            Self::Ingress(ingress) => Some(ingress),
            _ => None,
        }
    }

    /// Refuses a value that exceeds the state machine's size limits.
    pub(crate) fn check(&self) -> Result<(), Rejection> {
        limit::check_sealed(self.sealed())?;
        match self {
            Self::Ingress(ingress) => ingress.settings.check(),
            Self::Webhook(one) => limit::check_webhooks(&[one.webhook.clone()].into()),
            _ => limit::check_name("bytes of a name", self.name()),
        }
    }

    /// Erases the secrets and large fields, which a tombstone must not keep.
    pub(crate) fn redact(&mut self) {
        self.set_sealed(Sealed::default());
        match self {
            Self::Ingress(ingress) => ingress.settings.participant_metadata = String::new(),
            Self::Opaque { index, .. } => index.clear(),
            Self::Project(project) => project.sip_numbers.clear(),
            Self::Webhook(one) => one.webhook.receiver.url.clear(),
            Self::ApiKey(_) | Self::AdminToken(_) | Self::Erasure(_) => {}
        }
    }

    /// Returns the part of the value that has credentials. It is empty if there are none.
    #[must_use]
    pub fn sealed(&self) -> &Sealed {
        static NONE: Sealed = Sealed(Vec::new());
        match self {
            Self::Ingress(Ingress { sealed, .. })
            | Self::Opaque { sealed, .. }
            | Self::Project(Project {
                presets: sealed, ..
            })
            | Self::Erasure(Erasure { key: sealed, .. })
            | Self::ApiKey(ApiKey { secret: sealed, .. }) => sealed,
            Self::Webhook(_) | Self::AdminToken(_) => &NONE,
        }
    }

    /// Replaces [`Self::sealed`], for a change of the key.
    pub fn set_sealed(&mut self, new: Sealed) {
        match self {
            Self::Ingress(Ingress { sealed, .. })
            | Self::Opaque { sealed, .. }
            | Self::Project(Project {
                presets: sealed, ..
            })
            | Self::Erasure(Erasure { key: sealed, .. })
            | Self::ApiKey(ApiKey { secret: sealed, .. }) => *sealed = new,
            Self::Webhook(_) | Self::AdminToken(_) => {}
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

    /// Orders concurrent changes: a deletion wins, then an operator's change of a project, and then the later one.
    pub(crate) fn supersedes(&self, other: &Self) -> bool {
        let governed_at = |one: &Self| match &one.value {
            Value::Project(project) => project.governed_at,
            _ => UnixMillis(0),
        };
        let rank = |one: &Self| {
            (
                one.is_deleted,
                governed_at(one),
                one.written_at,
                digest(one),
            )
        };
        rank(self) > rank(other)
    }

    /// Returns the tombstone for this entry at time `at`.
    pub(crate) fn deleted_at(&self, at: UnixMillis) -> Self {
        let mut value = self.value.clone();
        value.redact();
        Self {
            value,
            written_at: at,
            is_deleted: true,
        }
    }

    pub(crate) fn expires_at(&self) -> Option<UnixMillis> {
        match &self.value {
            _ if self.is_deleted => Some(self.written_at.after(CATALOG_TOMBSTONE_MS)),
            Value::Erasure(erasure) => Some(erasure.until),
            _ => None,
        }
    }
}

/// A change by the server API.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub enum CatalogCommand {
    /// Adds an entry. An existing entry or tombstone with this key stays as it is.
    #[cbor(n(0), tag(17))]
    Create(#[cbor(n(0), tag(17))] Value),
    /// Replaces the entry that was written at this time. Otherwise it fails with [`Rejection::ConcurrentChange`].
    #[cbor(n(1), tag(17))]
    Replace(
        #[cbor(n(0), tag(17))] Value,
        #[cbor(n(1), tag(17))] UnixMillis,
    ),
    /// Replaces an entry with a tombstone.
    #[cbor(n(2), tag(17))]
    Delete(#[cbor(n(0), tag(17))] EntryKey),
    /// Stores an entry from a copy outside the log, unless the known one supersedes it.
    #[cbor(n(3), tag(19))]
    Restore(#[cbor(n(0), tag(19))] Entry),
}

impl CatalogCommand {
    /// Returns the key of the entry that the command writes.
    #[must_use]
    pub fn key(&self) -> EntryKey {
        match self {
            Self::Create(value) | Self::Replace(value, _) => value.key(),
            Self::Delete(key) => key.clone(),
            Self::Restore(entry) => entry.value.key(),
        }
    }
}
