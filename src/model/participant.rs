//! A participant of a room and its home node.

use std::collections::BTreeMap;
use std::sync::Arc;

use minicbor::{Decode, Encode};

use crate::data_track::{DataSubscription, DataTrack};
use crate::encoding::adapter;
use crate::id::{
    Epoch, Identity, JobId, NodeId, ParticipantSid, Region, RoomName, RoomSid, TrackSid, UnixMillis,
};
use crate::permission::{Permission, SubscriptionPermission};
use crate::track::Track;

/// The home of forwarded participants. No node has this id, so none serves, moves or expects them.
pub const FORWARDED_HOME: NodeId = NodeId(0);

/// `livekit.ParticipantInfo.State`, same numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Debug)]
pub enum ParticipantState {
    /// Signalling has begun.
    #[n(0)]
    Joining = 0,
    /// Has received the join response.
    #[n(1)]
    Joined = 1,
    /// Media transport is up.
    #[n(2)]
    Active = 2,
    /// Gone.
    #[n(3)]
    Disconnected = 3,
}

/// What the client said about itself, kept for quirks and for display.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct Client {
    /// `livekit.ClientInfo.SDK` number.
    #[n(0)]
    pub sdk: i32,
    /// SDK version.
    #[n(1)]
    pub version: String,
    /// Signal protocol version.
    #[n(2)]
    pub protocol: u32,
    /// Client-to-client protocol version.
    #[n(3)]
    pub client_protocol: i32,
    /// `livekit.ClientInfo.Capability` numbers.
    #[n(4)]
    pub capabilities: Vec<i32>,
    /// Operating system.
    #[n(5)]
    pub os: String,
    /// Browser name.
    #[n(6)]
    pub browser: String,
    /// Single peer connection (`/rtc/v1`) instead of two.
    #[n(7)]
    pub single_peer_connection: bool,
    /// Adapts to the size of its video elements.
    #[n(8)]
    pub adaptive_stream: bool,
    /// A field of a future version, for the rolling upgrade test.
    #[cfg(test)]
    #[cbor(n(32), tag(255))]
    pub future_field: Option<u32>,
}

/// Which tracks a participant wants.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Subscriptions {
    /// Everything, unless said otherwise in `explicit`.
    #[n(0)]
    pub auto: bool,
    /// Said otherwise, per track.
    #[n(1)]
    pub explicit: BTreeMap<TrackSid, bool>,
}

/// Data that a participant keeps for the others, by key. Clients choose both.
pub type DataBlobs = BTreeMap<Vec<u8>, Arc<[u8]>>;

/// A participant, as replicated.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Participant {
    /// Its sid; a new one for each full join.
    #[n(0)]
    pub sid: ParticipantSid,
    /// Its identity.
    #[n(1)]
    pub identity: Identity,
    /// Display name.
    #[n(2)]
    pub name: String,
    /// Application's metadata.
    #[n(3)]
    pub metadata: String,
    /// Application's attributes.
    #[n(4)]
    pub attributes: BTreeMap<String, String>,
    /// `livekit.ParticipantInfo.Kind` number.
    #[n(5)]
    pub kind: i32,
    /// `livekit.ParticipantInfo.KindDetail` numbers.
    #[n(6)]
    pub kind_details: Vec<i32>,
    /// Where it is in its life.
    #[n(7)]
    pub state: ParticipantState,
    /// When it leaves with [`LeaveReason::JoinFailure`] unless it has become active; `None` once it
    /// has. For an imported participant: when it leaves because no region exports it.
    #[n(8)]
    pub activate_by: Option<UnixMillis>,
    /// When it joined.
    #[n(9)]
    pub joined_at: UnixMillis,
    /// When the token it joined with was issued (`nbf`/`iat`), for revocation.
    #[n(10)]
    pub token_issued_at: UnixMillis,
    /// Rises with every change others see (`ParticipantInfo.version`).
    #[n(11)]
    pub version: u32,
    /// What it may do.
    #[n(12)]
    pub permission: Permission,
    /// What it allows its subscribers.
    #[n(13)]
    pub subscription_permission: SubscriptionPermission,
    /// What it wants to receive.
    #[n(14)]
    pub subscriptions: Subscriptions,
    /// What it publishes.
    #[cbor(n(15), with = "adapter")]
    pub tracks: BTreeMap<TrackSid, Arc<Track>>,
    /// The client.
    #[n(16)]
    pub client: Client,
    /// Node that serves it.
    #[n(17)]
    pub home: NodeId,
    /// Generation of that.
    #[n(18)]
    pub epoch: Epoch,
    /// Data that other participants may request.
    #[cbor(n(19), with = "adapter")]
    pub data_blobs: DataBlobs,
    /// The serving region and the state of the client.
    #[n(20)]
    pub presence: Presence,
    /// Published data tracks, by the handle in the publisher's packets.
    #[cbor(n(21), with = "adapter")]
    pub data_tracks: BTreeMap<u16, Arc<DataTrack>>,
    /// Data tracks that the participant has requested or refused.
    #[n(22)]
    pub data_subscriptions: BTreeMap<TrackSid, DataSubscription>,
    /// The session subscribes to every data track that is not in `data_subscriptions`.
    #[n(23)]
    pub wants_all_data: bool,
    /// The last subscription handle assigned. Handles rotate, so that a late packet matches no other track.
    #[n(24)]
    pub last_data_handle: u16,
    /// The job whose agent this participant is. An agent keeps no room open.
    #[n(25)]
    pub job: Option<JobId>,
    /// The room that the client must move to.
    #[n(26)]
    pub moves_to: Option<Box<(RoomName, RoomSid)>>,
    /// Rooms that the participant is forwarded to, with its sid in each.
    #[n(27)]
    pub forwards: BTreeMap<RoomName, ParticipantSid>,
    /// The room of the original, if this record is a forwarded copy.
    #[n(28)]
    pub forwarded_from: Option<RoomName>,
}

/// Which region serves a participant, and whether its client is there.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct Presence {
    /// The serving region; `None`: this one.
    #[n(0)]
    pub imported_from: Option<Region>,
    /// Its node was lost or started again, and its client has not come back yet.
    #[n(1)]
    pub awaits_client: bool,
    /// Times that a new join has taken over its sid.
    #[n(2)]
    pub rejoins: u8,
    /// Number of home changes since the client joined. It selects the home's range of DTLS record numbers.
    #[n(3)]
    pub moves: u32,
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
    /// Whether this record is a copy of a participant of another room.
    #[must_use]
    pub const fn is_forwarded(&self) -> bool {
        self.forwarded_from.is_some()
    }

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
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Debug)]
pub enum LeaveReason {
    /// Not known.
    #[n(0)]
    Unknown = 0,
    /// Its own wish.
    #[n(1)]
    ClientInitiated = 1,
    /// Replaced by a newer session of the same identity.
    #[n(2)]
    DuplicateIdentity = 2,
    /// Its node was stopped.
    #[n(3)]
    ServerShutdown = 3,
    /// Removed by an administrator.
    #[n(4)]
    ParticipantRemoved = 4,
    /// Its room was deleted.
    #[n(5)]
    RoomDeleted = 5,
    /// Client and cluster disagree.
    #[n(6)]
    StateMismatch = 6,
    /// Never became active.
    #[n(7)]
    JoinFailure = 7,
    /// Moved to another room.
    #[n(8)]
    Migration = 8,
    /// Its signal connection went away and did not return.
    #[n(9)]
    SignalClose = 9,
    /// Its room was closed.
    #[n(10)]
    RoomClosed = 10,
    /// Media never connected or went silent.
    #[n(14)]
    ConnectionTimeout = 14,
    /// Media transport failed.
    #[n(15)]
    MediaFailure = 15,
}
