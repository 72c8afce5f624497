//! Projects, and what admits to them: API keys and admin tokens. Each is an entry of the [`crate::catalog`].
//!
//! The default project has no entry of its own. See `docs/adr/projects.md`.

use std::collections::BTreeMap;
use std::fmt;

use minicbor::{Decode, Encode};

use crate::id::{EntryId, ProjectId, UnixMillis};
use crate::sealed::Sealed;
use crate::webhook::Webhook;

/// A project that an operator has created at run time.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct Project {
    /// The server-assigned id.
    #[cbor(n(0), tag(19))]
    pub id: ProjectId,
    /// The operator's name for it.
    #[cbor(n(1), tag(19))]
    pub name: String,
    /// Whether it has no rooms, and its keys admit no client.
    #[cbor(n(2), tag(19))]
    pub is_suspended: bool,
    /// Replaces `room.auto_create`.
    #[cbor(n(3), tag(19))]
    pub auto_create: Option<bool>,
    /// Replaces `room.enable_remote_unmute`.
    #[cbor(n(4), tag(19))]
    pub remote_unmute: Option<bool>,
    /// Its room presets, as a JSON object by name. Empty without any.
    #[cbor(n(5), tag(19))]
    pub presets: Sealed,
    /// How much of the cluster it may use.
    #[cbor(n(6), tag(19))]
    pub limits: Limits,
    /// Whether its webhooks and stores may have private addresses.
    #[cbor(n(7), tag(19))]
    pub may_reach_private_addresses: bool,
    /// Whether it may make LiveKit's workers connect to addresses of its choice.
    #[cbor(n(8), tag(19))]
    pub may_use_workers: bool,
    /// The phone numbers that the operator has assigned to it.
    #[cbor(n(9), tag(19))]
    pub sip_numbers: Vec<String>,
    /// When an operator last changed it. The project's own admin in another region cannot undo that change.
    #[cbor(n(10), tag(19))]
    pub governed_at: UnixMillis,
    /// Replaces `agents.enable_user_data_recording`.
    #[cbor(n(11), tag(19))]
    pub user_data_recording: Option<bool>,
}

/// The limits of a project in each region. 0 means that the operator has set none.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct Limits {
    /// Concurrent participants.
    #[cbor(n(0), tag(19))]
    pub participants: u32,
    /// Concurrent rooms.
    #[cbor(n(1), tag(19))]
    pub rooms: u32,
    /// Concurrent egresses.
    #[cbor(n(2), tag(19))]
    pub recordings: u32,
    /// Bytes of the replicated state.
    #[cbor(n(3), tag(19))]
    pub state_bytes: u64,
    /// Changes by the server API per second and node.
    #[cbor(n(4), tag(19))]
    pub changes_per_second: u32,
}

/// An API key that was created or imported at run time.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct ApiKey {
    /// The `iss` of its tokens. No two projects have the same.
    #[cbor(n(0), tag(19))]
    pub key: EntryId,
    /// The project that it admits to.
    #[cbor(n(1), tag(19))]
    pub project: ProjectId,
    /// Its secret.
    #[cbor(n(2), tag(19))]
    pub secret: Sealed,
}

/// A receiver of all events of a project.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct ProjectWebhook {
    /// The server-assigned id.
    #[cbor(n(0), tag(19))]
    pub id: EntryId,
    /// The project whose events it gets.
    #[cbor(n(1), tag(19))]
    pub project: ProjectId,
    /// The receiver and its filter.
    #[cbor(n(2), tag(19))]
    pub webhook: Webhook,
}

/// What the holder of an admin token may do. Each role includes the earlier ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Debug)]
pub enum Role {
    /// Reads rooms and calls.
    #[cbor(n(0), tag(19))]
    Viewer,
    /// Mutes and removes participants, closes rooms, resends webhooks, and reads what agents have uploaded.
    #[cbor(n(1), tag(19))]
    Moderator,
    /// Does everything in its scope.
    #[cbor(n(2), tag(19))]
    Admin,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Viewer => "viewer",
            Self::Moderator => "moderator",
            Self::Admin => "admin",
        })
    }
}

/// A named credential for the admin port.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct AdminToken {
    /// The SHA-256 of the token, in hexadecimal.
    #[cbor(n(0), tag(19))]
    pub hash: EntryId,
    /// The name in the log of changes.
    #[cbor(n(1), tag(19))]
    pub name: String,
    /// What it may do.
    #[cbor(n(2), tag(19))]
    pub role: Role,
    /// The only project that it reaches. `None` means all.
    #[cbor(n(3), tag(19))]
    pub project: Option<ProjectId>,
}

/// Returns the owner with the greatest sum of `weights`. A full table takes from that project.
pub(crate) fn heaviest<P: Ord>(weights: impl IntoIterator<Item = (P, usize)>) -> Option<P> {
    let mut sums = BTreeMap::new();
    for (project, weight) in weights {
        *sums.entry(project).or_insert(0) += weight;
    }
    let (project, _) = sums.into_iter().max_by_key(|(_, sum)| *sum)?;
    Some(project)
}
