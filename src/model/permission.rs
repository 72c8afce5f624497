//! Participant permissions, subscription permissions and token revocations.

use std::collections::{BTreeMap, BTreeSet};

use minicbor::{Decode, Encode};

use crate::id::{Identity, TrackSid, UnixMillis};
use crate::track::{Kind, Source};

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
    /// Sources that the participant may publish. An empty set allows all sources.
    #[n(3)]
    pub can_publish_sources: BTreeSet<Source>,
    /// Whether the participant is invisible to other participants.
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
    /// `Some(true)` if the participant may control an agent's session, otherwise `None`. Agents
    /// enforce this permission.
    #[cbor(n(9), tag(11))]
    pub can_manage_agent_session: Option<bool>,
}

impl Permission {
    /// Returns a number that is equal for equal permissions. It omits `agent`, which a token's kind also sets.
    #[must_use]
    pub fn digest(&self) -> u64 {
        crate::encoding::digest(&Self {
            agent: false,
            ..self.clone()
        })
    }

    /// Whether the permission puts a participant on the stage, where the audience sees it.
    #[must_use]
    pub const fn is_for_stage(&self) -> bool {
        self.can_publish || self.agent || self.recorder
    }

    /// Returns whether the participant may publish a track of this kind from this source.
    ///
    /// The client chooses both values. A list of sources therefore also restricts the kind, or a
    /// camera could pass as a microphone.
    #[must_use]
    pub fn may_publish(&self, kind: Kind, source: Source) -> bool {
        let has_kind = match source {
            Source::Camera | Source::ScreenShare => kind == Kind::Video,
            Source::Microphone | Source::ScreenShareAudio => kind == Kind::Audio,
            Source::Unknown => true,
        };
        let sources = &self.can_publish_sources;
        self.can_publish && (sources.is_empty() || has_kind && sources.contains(&source))
    }
}

/// A publisher's access list for its tracks (`livekit.SubscriptionPermission`).
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct SubscriptionPermission {
    /// All participants may subscribe to all tracks. This is the default.
    #[n(0)]
    pub all_participants: bool,
    /// Allowed tracks per subscriber, if `all_participants` is false. `None` allows all tracks.
    #[n(1)]
    pub allowed: BTreeMap<Identity, Option<BTreeSet<TrackSid>>>,
}

impl SubscriptionPermission {
    /// Whether the list lets `subscriber` receive `track`.
    #[must_use]
    pub fn allows(&self, subscriber: &Identity, track: &TrackSid) -> bool {
        self.all_participants
            || self
                .allowed
                .get(subscriber)
                .is_some_and(|tracks| tracks.as_ref().is_none_or(|tracks| tracks.contains(track)))
    }
}

impl Default for SubscriptionPermission {
    fn default() -> Self {
        Self {
            all_participants: true,
            allowed: BTreeMap::new(),
        }
    }
}

/// Revokes the unexpired tokens of one identity in one room.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Revocation {
    /// Tokens issued before this time are refused.
    #[n(0)]
    pub before: UnixMillis,
    /// When the revocation is dropped.
    #[n(1)]
    pub until: UnixMillis,
    /// Viewers that joined at or before this time were removed, and may not resume. Their tokens can
    /// still join.
    #[cbor(n(2), tag(15))]
    pub viewers_until: Option<UnixMillis>,
    /// The last change of the identity's permission that has revoked tokens. It ends no session.
    #[cbor(n(3), tag(19))]
    pub permission_change: Option<PermissionChange>,
}

impl Revocation {
    /// Returns a revocation that refuses nothing yet, and is dropped at `until`.
    #[must_use]
    pub const fn until(until: UnixMillis) -> Self {
        Self {
            before: UnixMillis(0),
            until,
            viewers_until: None,
            permission_change: None,
        }
    }

    /// Returns the revocation that refuses all that either one does, for as long as either lasts.
    pub(crate) fn merged(self, other: Self) -> Self {
        Self {
            before: self.before.max(other.before),
            until: self.until.max(other.until),
            viewers_until: self.viewers_until.max(other.viewers_until),
            permission_change: self.permission_change.max(other.permission_change),
        }
    }
}

/// Refuses older tokens unless they grant exactly one permission. A refreshed token keeps its issue time, and
/// passes because it has that permission.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Debug)]
pub struct PermissionChange {
    /// It applies to tokens issued before this time.
    #[cbor(n(0), tag(19))]
    pub before: UnixMillis,
    /// The [digest](crate::encoding::digest) of the permission.
    #[cbor(n(1), tag(19))]
    pub permission: u64,
}
