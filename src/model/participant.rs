//! A participant of a room and its home node.

use std::collections::BTreeMap;
use std::sync::Arc;

use minicbor::{Decode, Encode};

use crate::data_track::{DataSubscription, DataTrack};
use crate::encoding::adapter;
use crate::id::{
    EntryId, Epoch, Identity, JobId, NodeId, ParticipantSid, Region, RoomName, RoomSid, TrackSid,
    UnixMillis,
};
use crate::media::CandidateProtocol;
use crate::permission::{Permission, SubscriptionPermission};
use crate::track::Track;

/// Placeholder home for the participant copies that `ForwardParticipant` creates in other rooms. No
/// node has this id, so no node serves or moves the copies.
pub const FORWARDED_HOME: NodeId = NodeId(0);

/// A participant's connection state. The values equal those of `livekit.ParticipantInfo.State`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Debug)]
pub enum ParticipantState {
    /// Signalling has begun.
    #[n(0)]
    Joining = 0,
    /// The client has received the join response.
    #[n(1)]
    Joined = 1,
    /// Media transport is up.
    #[n(2)]
    Active = 2,
    /// The participant has left.
    #[n(3)]
    Disconnected = 3,
}

/// The client's self-reported SDK and platform, used for workarounds and for display.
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
    /// Whether the client adapts subscriptions to the size of its video elements.
    #[n(8)]
    pub adaptive_stream: bool,
    /// The protocol that replaces UDP for this client. `Command::SetCandidateProtocol` sets it.
    #[cbor(n(9), tag(11))]
    pub fallback: Option<CandidateProtocol>,
    /// `Some(true)` for a WHIP or WHEP client, otherwise `None`. See [`Participant::has_signalling`].
    #[cbor(n(10), tag(15))]
    pub uses_http: Option<bool>,
    /// A field of a future version, for the rolling upgrade test.
    #[cfg(test)]
    #[cbor(n(32), tag(255))]
    pub future_field: Option<u32>,
}

/// A participant's desired subscriptions.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Subscriptions {
    /// Whether to subscribe to every track that is not in `explicit`.
    #[n(0)]
    pub auto: bool,
    /// Per-track overrides of `auto`.
    #[n(1)]
    pub explicit: BTreeMap<TrackSid, bool>,
}

/// Blobs that a participant stores for other participants to fetch, by client-chosen key.
pub type DataBlobs = BTreeMap<Vec<u8>, Arc<[u8]>>;

/// The replicated record of a participant.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Participant {
    /// Session id. Each full join gets a new sid.
    #[n(0)]
    pub sid: ParticipantSid,
    /// Identity, unique within the room.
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
    /// Connection state.
    #[n(7)]
    pub state: ParticipantState,
    /// Deadline to become active. If it passes, the participant leaves with
    /// [`LeaveReason::JoinFailure`]. `None` once active.
    ///
    /// This field also schedules the removal of a remote participant that has disappeared from
    /// every region's export, and of a participant without signalling whose home is lost.
    #[n(8)]
    pub activate_by: Option<UnixMillis>,
    /// Time of the join.
    #[n(9)]
    pub joined_at: UnixMillis,
    /// Issue time of the join token (`nbf`/`iat`), for revocation.
    #[n(10)]
    pub token_issued_at: UnixMillis,
    /// Version of this record (`ParticipantInfo.version`). Increases with every change that other
    /// participants can see.
    #[n(11)]
    pub version: u32,
    /// The participant's permissions.
    #[n(12)]
    pub permission: Permission,
    /// Which participants may subscribe to this participant's tracks.
    #[n(13)]
    pub subscription_permission: SubscriptionPermission,
    /// Desired subscriptions.
    #[n(14)]
    pub subscriptions: Subscriptions,
    /// Published tracks.
    #[cbor(n(15), with = "adapter")]
    pub tracks: BTreeMap<TrackSid, Arc<Track>>,
    /// SDK and platform of the client.
    #[n(16)]
    pub client: Client,
    /// Node that serves the participant.
    #[n(17)]
    pub home: NodeId,
    /// Fencing token of `home`. Increases with every move.
    #[n(18)]
    pub epoch: Epoch,
    /// Data that other participants may request.
    #[cbor(n(19), with = "adapter")]
    pub data_blobs: DataBlobs,
    /// The region that serves the participant, and the reconnection state of its client.
    #[n(20)]
    pub presence: Presence,
    /// Published data tracks, keyed by the handle that identifies each track in the publisher's
    /// packets.
    #[cbor(n(21), with = "adapter")]
    pub data_tracks: BTreeMap<u16, Arc<DataTrack>>,
    /// Data tracks that the participant has explicitly subscribed to or unsubscribed from.
    #[n(22)]
    pub data_subscriptions: BTreeMap<TrackSid, DataSubscription>,
    /// Whether the participant subscribes to data tracks by default. Entries in
    /// `data_subscriptions` override this.
    #[n(23)]
    pub wants_all_data: bool,
    /// The last data track handle assigned to a subscription. Handles are assigned round-robin, so
    /// that a late packet is not attributed to another track.
    #[n(24)]
    pub last_data_handle: u16,
    /// The agent job that this participant runs, if any.
    #[n(25)]
    pub job: Option<JobId>,
    /// The destination room of a pending `MoveParticipant` request.
    #[n(26)]
    pub moves_to: Option<Box<(RoomName, RoomSid)>>,
    /// Rooms that the participant is forwarded to, with its sid in each.
    #[n(27)]
    pub forwards: BTreeMap<RoomName, ParticipantSid>,
    /// The room of the original participant, if this record is a copy forwarded from another room.
    #[n(28)]
    pub forwarded_from: Option<RoomName>,
    /// The identity whose token opened this publish-only connection, which has the identity
    /// `OWNER#NAME`. The owner's removal and revocations apply to this participant too. No node sets
    /// it, but stored logs up to format 18 have it, and must apply as they did.
    #[cbor(n(29), tag(12))]
    pub owner: Option<Identity>,
    /// When the participant last gained `can_subscribe`, set its subscription permission, or was
    /// forwarded. No subscription by it or to it starts with older video.
    #[cbor(n(30), tag(15))]
    pub access_changed_at: Option<UnixMillis>,
    /// The ingress through which the participant has joined.
    #[cbor(n(31), tag(15))]
    pub ingress: Option<EntryId>,
    /// When the server API last changed the details of this participant outside the stage. Viewers see
    /// the [`crate::limit::FEATURED_MAX`] most recent ones of each region.
    #[cbor(n(32), tag(16))]
    pub featured_at: Option<UnixMillis>,
}

/// The region that serves a participant, and the reconnection state of its client.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct Presence {
    /// The region that serves this participant, or `None` if the local region does.
    #[n(0)]
    pub imported_from: Option<Region>,
    /// The participant's home was lost or restarted, and the client has not resumed yet.
    #[n(1)]
    pub awaits_client: bool,
    /// Number of full reconnects in which the participant has kept its sid.
    #[n(2)]
    pub rejoins: u8,
    /// Rises with each change of home since the client joined. Each value selects a separate range of DTLS
    /// record sequence numbers, so that two homes never use the same number.
    #[n(3)]
    pub moves: u32,
    /// The shard of the home that serves a promoted viewer. See [`Participant::shard`].
    #[cbor(n(4), tag(13))]
    pub shard: Option<u16>,
    /// The standby that was assigned together with the home. It stays the same while it serves,
    /// because the client knows its address.
    #[cbor(n(5), tag(16))]
    pub standby: Option<NodeId>,
    /// The silent region from which a standby has taken the client over, until the client resumes.
    #[cbor(n(6), tag(18))]
    pub lost_region: Option<Region>,
    /// Whether the participant's sid chooses its shard on every node, in place of its room's name.
    #[cbor(n(7), tag(19))]
    pub is_spread: Option<bool>,
}

impl Client {
    /// Whether the client runs in Firefox.
    #[must_use]
    pub fn is_firefox(&self) -> bool {
        self.browser.to_ascii_lowercase().contains("firefox")
    }

    /// The value of [`Self::browser`] for a WHIP encoder on libdatachannel, such as OBS.
    pub const LIBDATACHANNEL: &str = "libdatachannel";

    /// Whether another node can continue the client's session, by a resume or by ICE alone.
    #[must_use]
    pub fn can_be_taken_over(&self) -> bool {
        self.uses_http.is_none() || self.browser == Self::LIBDATACHANNEL
    }
}

impl Presence {
    /// Whether the client has shown itself at its home: by a join, a resume, or ICE checks after the loss of its region.
    #[must_use]
    pub const fn has_client(&self) -> bool {
        !self.awaits_client || self.lost_region.is_some()
    }

    /// Records that the client has joined or resumed at its home.
    pub(crate) fn end_wait(&mut self) {
        self.awaits_client = false;
        self.lost_region = None;
    }

    /// Returns whether this is an outdated copy from another region: the client has rejoined since
    /// the copy was made. `rejoins` is the client's own count.
    ///
    /// A `Leave` command based on an outdated copy would not end the rejoined session. The
    /// participant would then reappear without a client.
    #[must_use]
    pub fn is_stale_import(&self, rejoins: u8) -> bool {
        self.imported_from.is_some() && rejoins > self.rejoins
    }

    /// Returns whether the remote region `region` serves the participant.
    #[must_use]
    pub fn is_from(&self, region: &Region) -> bool {
        self.imported_from.as_ref() == Some(region)
    }
}

/// `livekit.ParticipantInfo.Kind` of ordinary clients.
pub(crate) const KIND_STANDARD: i32 = 0;
/// `livekit.ParticipantInfo.Kind` of egress.
const KIND_EGRESS: i32 = 2;
/// `livekit.ParticipantInfo.Kind` of agents.
const KIND_AGENT: i32 = 4;

impl Participant {
    /// Returns the identities whose revocations apply to the participant's token.
    pub fn identities(&self) -> impl Iterator<Item = &Identity> {
        std::iter::once(&self.identity).chain(&self.owner)
    }

    /// Whether this record is a copy of a participant of another room.
    #[must_use]
    pub const fn is_forwarded(&self) -> bool {
        self.forwarded_from.is_some()
    }

    /// Whether the client can be told to resume or to move. Only its first session serves a WHIP or WHEP client.
    #[must_use]
    pub const fn has_signalling(&self) -> bool {
        self.client.uses_http.is_none()
    }

    /// Whether the participant's current client still needs a `Command::Activate`.
    #[must_use]
    pub fn needs_activation(&self) -> bool {
        self.state != ParticipantState::Active
            || self.activate_by.is_some()
            || self.presence.awaits_client
    }

    /// Whether the participant has a data track, or a media track that other participants can see.
    #[must_use]
    pub fn is_publisher(&self) -> bool {
        !self.data_tracks.is_empty() || self.tracks.values().any(|track| track.announced)
    }

    /// Whether the participant has a media track or a data track, announced or not.
    #[must_use]
    pub fn has_tracks(&self) -> bool {
        !self.tracks.is_empty() || !self.data_tracks.is_empty()
    }

    pub(crate) fn may_be_featured(&self) -> bool {
        let attributes = self
            .attributes
            .iter()
            .map(|(key, value)| key.len() + value.len());
        let bytes = self.name.len() + self.metadata.len() + attributes.sum::<usize>();
        !self.is_on_stage() && !self.permission.hidden && bytes <= crate::limit::FEATURED_BYTES_MAX
    }

    /// Whether viewers see the participant, unless it is hidden.
    #[must_use]
    pub fn is_shown_to_viewers(&self) -> bool {
        self.is_on_stage() || self.featured_at.is_some()
    }

    /// Whether the participant is on the stage: it may publish or is no ordinary client. Only
    /// its token and the server API decide that.
    #[must_use]
    pub fn is_on_stage(&self) -> bool {
        self.kind != KIND_STANDARD || self.permission.is_for_stage()
    }

    /// Whether the participant records the room, according to its kind or its permission.
    #[must_use]
    pub const fn is_recorder(&self) -> bool {
        is_recorder(self.kind, &self.permission)
    }

    /// Whether the participant counts toward `max_participants` and keeps its room open.
    #[must_use]
    pub fn needs_seat(&self) -> bool {
        needs_seat(self.kind, &self.permission)
    }
}

pub(crate) const fn is_recorder(kind: i32, permission: &Permission) -> bool {
    kind == KIND_EGRESS || permission.recorder
}

/// Whether a participant of this kind counts toward `max_participants`: agents, egress and
/// recorders do not.
#[must_use]
pub(crate) fn needs_seat(kind: i32, permission: &Permission) -> bool {
    !(permission.agent || permission.recorder || kind == KIND_EGRESS || kind == KIND_AGENT)
}

/// Why a participant left; `livekit.DisconnectReason` numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Debug)]
pub enum LeaveReason {
    /// The reason is unknown.
    #[n(0)]
    Unknown = 0,
    /// The client asked to leave.
    #[n(1)]
    ClientInitiated = 1,
    /// Replaced by a newer session of the same identity.
    #[n(2)]
    DuplicateIdentity = 2,
    /// The participant's node was stopped.
    #[n(3)]
    ServerShutdown = 3,
    /// Removed by an administrator.
    #[n(4)]
    ParticipantRemoved = 4,
    /// The room was deleted.
    #[n(5)]
    RoomDeleted = 5,
    /// The client's state does not match the cluster's.
    #[n(6)]
    StateMismatch = 6,
    /// The participant did not become active in time.
    #[n(7)]
    JoinFailure = 7,
    /// Moved to another room.
    #[n(8)]
    Migration = 8,
    /// The signalling connection closed, and the client did not resume.
    #[n(9)]
    SignalClose = 9,
    /// The room was closed.
    #[n(10)]
    RoomClosed = 10,
    /// The client left because the called user did not answer.
    #[cbor(n(11), tag(11))]
    UserUnavailable = 11,
    /// The client left because the called user rejected the call.
    #[cbor(n(12), tag(11))]
    UserRejected = 12,
    /// The client left because its SIP trunk failed.
    #[cbor(n(13), tag(11))]
    SipTrunkFailure = 13,
    /// The media transport never connected or timed out.
    #[n(14)]
    ConnectionTimeout = 14,
    /// Media transport failed.
    #[n(15)]
    MediaFailure = 15,
    /// The client is an agent that left after an error.
    #[cbor(n(16), tag(11))]
    AgentError = 16,
}

impl LeaveReason {
    /// The reasons that a client may give in its `LeaveRequest`.
    const OF_CLIENTS: [Self; 5] = [
        Self::ClientInitiated,
        Self::UserUnavailable,
        Self::UserRejected,
        Self::SipTrunkFailure,
        Self::AgentError,
    ];

    /// Converts the reason in a client's `LeaveRequest`. Reasons that only a server may give become
    /// `ClientInitiated`.
    #[must_use]
    pub fn from_client(number: i32) -> Self {
        Self::OF_CLIENTS
            .into_iter()
            .find(|reason| *reason as i32 == number)
            .unwrap_or(Self::ClientInitiated)
    }

    /// Whether the server API or a newer session ended the session. Its client must not join again by itself.
    #[must_use]
    pub const fn is_removal(self) -> bool {
        matches!(
            self,
            Self::DuplicateIdentity | Self::ParticipantRemoved | Self::RoomDeleted
        )
    }

    /// Whether the client asked to leave.
    #[must_use]
    pub fn is_client_initiated(self) -> bool {
        Self::OF_CLIENTS.contains(&self)
    }
}
