//! A participant of a room and its home node.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::extension::Extension;
use crate::id::{Epoch, Identity, NodeId, ParticipantSid, Region, TrackSid, UnixMillis};
use crate::permission::{Permission, SubscriptionPermission};
use crate::track::Track;

/// `livekit.ParticipantInfo.State`, same numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Debug)]
pub enum ParticipantState {
    /// Signalling has begun.
    Joining = 0,
    /// Has received the join response.
    Joined = 1,
    /// Media transport is up.
    Active = 2,
    /// Gone.
    Disconnected = 3,
}

/// What the client said about itself, kept for quirks and for display.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct Client {
    /// `livekit.ClientInfo.SDK` number.
    pub sdk: i32,
    /// SDK version.
    pub version: String,
    /// Signal protocol version.
    pub protocol: u32,
    /// Client-to-client protocol version.
    pub client_protocol: i32,
    /// `livekit.ClientInfo.Capability` numbers.
    pub capabilities: Vec<i32>,
    /// Operating system.
    pub os: String,
    /// Browser name.
    pub browser: String,
    /// Single peer connection (`/rtc/v1`) instead of two.
    pub single_peer_connection: bool,
    /// Adapts to the size of its video elements.
    pub adaptive_stream: bool,
}

/// Which tracks a participant wants.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Subscriptions {
    /// Everything, unless said otherwise in `explicit`.
    pub auto: bool,
    /// Said otherwise, per track.
    pub explicit: BTreeMap<TrackSid, bool>,
}

/// Data that a participant keeps for the others, by key. Clients choose both.
pub type DataBlobs = BTreeMap<Vec<u8>, Arc<[u8]>>;

/// A participant, as replicated.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Participant {
    /// Its sid; a new one for each full join.
    pub sid: ParticipantSid,
    /// Its identity.
    pub identity: Identity,
    /// Display name.
    pub name: String,
    /// Application's metadata.
    pub metadata: String,
    /// Application's attributes.
    pub attributes: BTreeMap<String, String>,
    /// `livekit.ParticipantInfo.Kind` number.
    pub kind: i32,
    /// `livekit.ParticipantInfo.KindDetail` numbers.
    pub kind_details: Vec<i32>,
    /// Where it is in its life.
    pub state: ParticipantState,
    /// When it leaves with [`LeaveReason::JoinFailure`] unless it has become active; `None` once it
    /// has. For an imported participant: when it leaves because no region exports it.
    pub activate_by: Option<UnixMillis>,
    /// When it joined.
    pub joined_at: UnixMillis,
    /// When the token it joined with was issued (`nbf`/`iat`), for revocation.
    pub token_issued_at: UnixMillis,
    /// Rises with every change others see (`ParticipantInfo.version`).
    pub version: u32,
    /// What it may do.
    pub permission: Permission,
    /// What it allows its subscribers.
    pub subscription_permission: SubscriptionPermission,
    /// What it wants to receive.
    pub subscriptions: Subscriptions,
    /// What it publishes.
    pub tracks: BTreeMap<TrackSid, Arc<Track>>,
    /// The client.
    pub client: Client,
    /// Node that serves it.
    pub home: NodeId,
    /// Generation of that.
    pub epoch: Epoch,
    /// What it keeps for the others. Snapshots have it behind the state ([`crate::encoding`]).
    #[serde(skip)]
    pub data_blobs: DataBlobs,
    /// Its region and its client's state. Snapshots have it behind the state too.
    #[serde(skip)]
    pub presence: Presence,
    /// Snapshots have it behind the state too.
    #[serde(skip)]
    pub extension: Extension,
}

/// Which region serves a participant, and whether its client is there. Since encoding version 7.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct Presence {
    /// The serving region; `None`: this one.
    pub imported_from: Option<Region>,
    /// Its node was lost or started again, and its client has not come back yet.
    pub awaits_client: bool,
    /// Times that a new join has taken over its sid.
    pub rejoins: u8,
}

impl Presence {
    /// Whether it is another region's record of a client before the one with these `rejoins`. A departure
    /// from it would not end the newer record, so the participant would come back without a client.
    #[must_use]
    pub fn is_copy_before(&self, rejoins: u8) -> bool {
        self.imported_from.is_some() && rejoins > self.rejoins
    }

    /// Whether it is imported from this region.
    #[must_use]
    pub fn is_from(&self, region: &Region) -> bool {
        self.imported_from.as_ref() == Some(region)
    }
}

/// `livekit.ParticipantInfo.Kind` of egress.
const KIND_EGRESS: i32 = 2;
/// `livekit.ParticipantInfo.Kind` of agents.
const KIND_AGENT: i32 = 4;

impl Participant {
    /// Whether the log still waits to hear that its present client is connected.
    #[must_use]
    pub fn needs_activation(&self) -> bool {
        self.state != ParticipantState::Active
            || self.activate_by.is_some()
            || self.presence.awaits_client
    }

    /// Whether it counts toward the room's `max_participants`.
    #[must_use]
    pub fn takes_place(&self) -> bool {
        takes_place(self.kind, &self.permission)
    }
}

/// Whether a participant of this kind counts toward `max_participants`: agents, egress and
/// recorders do not.
#[must_use]
pub fn takes_place(kind: i32, permission: &Permission) -> bool {
    !(permission.agent || permission.recorder || kind == KIND_EGRESS || kind == KIND_AGENT)
}

/// Why a participant left; `livekit.DisconnectReason` numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Debug)]
pub enum LeaveReason {
    /// Not known.
    Unknown = 0,
    /// Its own wish.
    ClientInitiated = 1,
    /// Replaced by a newer session of the same identity.
    DuplicateIdentity = 2,
    /// Its node was stopped.
    ServerShutdown = 3,
    /// Removed by an administrator.
    ParticipantRemoved = 4,
    /// Its room was deleted.
    RoomDeleted = 5,
    /// Client and cluster disagree.
    StateMismatch = 6,
    /// Never became active.
    JoinFailure = 7,
    /// Its signal connection went away and did not return.
    SignalClose = 9,
    /// Its room was closed.
    RoomClosed = 10,
    /// Media never connected or went silent.
    ConnectionTimeout = 14,
    /// Media transport failed.
    MediaFailure = 15,
    /// Moved to another room. Since encoding version 8.
    Migration = 8,
}
