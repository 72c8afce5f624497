//! Identifier newtypes, used by every crate.
//!
//! Sids follow LiveKit (`RM_…`, `PA_…`, `TR_…`, `ND_…`). The proposer of a command generates them,
//! so replicas need no randomness.

use std::fmt;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

mod scoped;

pub use scoped::{ProjectId, RoomName};

macro_rules! text_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Debug)]
        #[cbor(transparent)]
        pub struct $name(pub String);
        text_id!(@impl $name);
    };
    (@impl $name:ident) => {
        impl $name {
            /// Returns the id as a string slice.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
        impl From<&str> for $name {
            fn from(text: &str) -> Self {
                Self(text.to_owned())
            }
        }
        impl From<String> for $name {
            fn from(text: String) -> Self {
                Self(text)
            }
        }
    };
}

text_id!(
    /// Id of a room (`RM_…`). A room that is recreated under the same name gets a new id.
    RoomSid
);
text_id!(
    /// Id of a participant's session (`PA_…`).
    ParticipantSid
);
text_id!(
    /// Id of an agent worker's connection (`AW_…`).
    WorkerId
);
text_id!(
    /// Id of a dispatch (`AD_…`), which is a room's request for an agent.
    DispatchId
);
text_id!(
    /// Id of one attempt of an agent job (`AJ_…`).
    JobId
);
text_id!(
    /// Id of a catalog entry or an operation, such as `IN_…` or `EG_…`.
    EntryId
);
text_id!(
    /// Id of a published track (`TR_…`).
    TrackSid
);
text_id!(
    /// A region's name; each region has its own Raft group.
    Region
);

/// A participant's identity, unique within its room. `Debug` output is redacted, because an
/// identity may be a person's name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(transparent)]
pub struct Identity(pub String);
text_id!(@impl Identity);

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Identity(#{:08x})", fnv1a(self.0.as_bytes()) as u32)
    }
}

/// FNV-1a, 64 bits: a stable hash that is the same on every node and in every version.
#[must_use]
pub fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

macro_rules! number_id {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Encode, Decode, Debug, Default,
        )]
        #[serde(transparent)]
        #[cbor(transparent)]
        pub struct $name(pub $inner);
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0)
            }
        }
    };
}

number_id!(
    /// A node of the cluster; also its Raft id. Chosen by configuration, never reused.
    NodeId(u64)
);
number_id!(
    /// Random id of one run of a node's process. It is an input to the derivation of encryption
    /// keys between nodes.
    BootId(u64)
);
number_id!(
    /// Fencing token for the ownership of a participant. A node whose epoch is lower than the
    /// replicated epoch must stop serving the participant.
    Epoch(u64)
);
number_id!(
    /// Count of the changes applied to one room.
    Version(u64)
);
number_id!(
    /// Number of commands that one region's Raft state machine has applied.
    Revision(u64)
);
number_id!(
    /// Wall-clock time in milliseconds since the Unix epoch. The Raft leader sets it for each
    /// command.
    UnixMillis(u64)
);
number_id!(
    /// Random deduplication key, chosen by a command's proposer. Each id is applied at most once.
    RequestId(u128)
);

impl UnixMillis {
    /// Returns this time plus `milliseconds`, saturating.
    #[must_use]
    pub const fn after(self, milliseconds: u64) -> Self {
        Self(self.0.saturating_add(milliseconds))
    }

    /// Returns `max(self, earlier + 1 ms)`. This keeps timestamps increasing despite clock skew
    /// between regions.
    #[must_use]
    pub fn above(self, earlier: Option<Self>) -> Self {
        earlier.map_or(self, |earlier| self.max(earlier.after(1)))
    }
}

impl Epoch {
    /// Number of low bits of an epoch that count the participant's home changes. The upper bits
    /// hold [`Self::term`], a Unix time in milliseconds. Until 2039, epochs thus stay below 2^53,
    /// so JSON numbers represent them exactly.
    const MOVE_BITS: u32 = 12;
    /// [`Self::term`] treats an epoch's upper bits as a timestamp only from this value up. Until a
    /// participant rejoins or changes region, its epoch is based on a command count, which is far
    /// smaller.
    const TERM_MIN: u64 = 1 << 38;

    /// Returns the epoch's timestamp part, which is unrelated to Raft terms. It is the Unix time in
    /// milliseconds of the participant's last rejoin or region change, or 0 if neither has
    /// happened.
    #[must_use]
    pub const fn term(self) -> u64 {
        match self.0 >> Self::MOVE_BITS {
            ..Self::TERM_MIN => 0,
            term => term,
        }
    }

    /// Returns the epoch after a rejoin or region change at time `at`. Its [`Self::term`] is higher
    /// than the current one.
    #[must_use]
    pub fn next_term(self, at: UnixMillis) -> Self {
        let term = at.0.max(Self::TERM_MIN).max(self.term() + 1);
        Self(term.saturating_mul(1 << Self::MOVE_BITS))
    }
}

impl NodeId {
    /// Formats the id as in LiveKit's messages (`ND_…`).
    #[must_use]
    pub fn livekit(self) -> String {
        format!("ND_{:012}", self.0)
    }
}
