//! What a participant may do, as its token grants it and as the room's administrator changes it.

use std::collections::{BTreeMap, BTreeSet};

use minicbor::{Decode, Encode};

use crate::id::{Identity, TrackSid, UnixMillis};
use crate::track::Source;

/// Mirrors `livekit.ParticipantPermission`.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Permission {
    /// May subscribe to others' tracks.
    #[n(0)]
    pub can_subscribe: bool,
    /// May publish tracks.
    #[n(1)]
    pub can_publish: bool,
    /// May send data.
    #[n(2)]
    pub can_publish_data: bool,
    /// Sources that may be published; empty: all.
    #[n(3)]
    pub can_publish_sources: BTreeSet<Source>,
    /// Not shown to others.
    #[n(4)]
    pub hidden: bool,
    /// Marked as a recorder.
    #[n(5)]
    pub recorder: bool,
    /// May change its own name, metadata and attributes.
    #[n(6)]
    pub can_update_metadata: bool,
    /// Marked as an agent.
    #[n(7)]
    pub agent: bool,
    /// May receive others' metrics.
    #[n(8)]
    pub can_subscribe_metrics: bool,
}

/// What a publisher allows its subscribers (`livekit.SubscriptionPermission`).
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct SubscriptionPermission {
    /// Everybody may subscribe to everything: the default.
    #[n(0)]
    pub all_participants: bool,
    /// Otherwise who may subscribe to what; `None` means all tracks.
    #[n(1)]
    pub allowed: BTreeMap<Identity, Option<BTreeSet<TrackSid>>>,
}

impl Default for SubscriptionPermission {
    fn default() -> Self {
        Self {
            all_participants: true,
            allowed: BTreeMap::new(),
        }
    }
}

/// Tokens that are not to be let in any more, although they have not expired.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Revocation {
    /// Tokens issued before this time are refused.
    #[n(0)]
    pub before: UnixMillis,
    /// When the revocation is dropped.
    #[n(1)]
    pub until: UnixMillis,
}
