//! The changes that can be asked for, and the answers.
//!
//! Proposed by sessions, the API and the reconciler through `flotilla-raft`; applied by
//! [`crate::State::apply`]. Encoded by [`crate::encoding`], which carries a version.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use minicbor::{Decode, Encode};
use thiserror::Error;

use crate::agent::AgentCommand;
use crate::cluster::{LossCause, Node, NodeState};
use crate::data_track::DataTrackChange;
use crate::encoding::adapter;
use crate::id::{
    BootId, Epoch, Identity, NodeId, ParticipantSid, Region, RequestId, RoomName, RoomSid,
    TrackSid, UnixMillis, Version,
};
use crate::participant::{Client, LeaveReason, Participant};
use crate::permission::{Permission, SubscriptionPermission};
use crate::region::RegionCommand;
use crate::room::{Room, RoomOptions, RoomSetup};
use crate::track::Track;
use crate::webhook::WebhookCommand;

/// A command as the log stores it. One Raft entry holds many.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct LoggedCommand {
    /// Leader's wall clock when it accepted the command.
    #[n(0)]
    pub at: UnixMillis,
    /// Who asks; the same id is applied once and answered alike afterwards.
    #[n(1)]
    pub request: RequestId,
    /// What to do.
    #[n(2)]
    pub command: Command,
    /// The session that asks for a change of its own participant.
    #[n(3)]
    pub origin: Option<Origin>,
}

/// A session as the source of a command. The command is refused if another session or node serves
/// the participant by then ([`crate::State::check_origin`]).
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Origin {
    /// The session's sid.
    #[n(0)]
    pub sid: ParticipantSid,
    /// The node that runs the session.
    #[n(1)]
    pub home: NodeId,
}

/// A participant that wants to join.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Join {
    /// Room to join.
    #[n(0)]
    pub room: RoomName,
    /// If the room does not exist: create it with these, or refuse if `None`.
    #[n(1)]
    pub create: Option<CreateRoom>,
    /// Sid of the new session.
    #[n(2)]
    pub sid: ParticipantSid,
    /// Identity; a present participant with the same one is replaced.
    #[n(3)]
    pub identity: Identity,
    /// Display name.
    #[n(4)]
    pub name: String,
    /// Metadata.
    #[n(5)]
    pub metadata: String,
    /// Attributes.
    #[n(6)]
    pub attributes: BTreeMap<String, String>,
    /// `livekit.ParticipantInfo.Kind` number.
    #[n(7)]
    pub kind: i32,
    /// Kind details.
    #[n(8)]
    pub kind_details: Vec<i32>,
    /// Permissions from the token.
    #[n(9)]
    pub permission: Permission,
    /// When the token was issued.
    #[n(10)]
    pub token_issued_at: UnixMillis,
    /// Wants everything by itself.
    #[n(11)]
    pub auto_subscribe: bool,
    /// The client.
    #[n(12)]
    pub client: Client,
    /// Node that serves it.
    #[n(13)]
    pub home: NodeId,
    /// Agents and webhooks to add to the room. [`Command::Rejoin`] ignores them.
    #[n(14)]
    pub setup: Option<Box<RoomSetup>>,
}

/// A room to create.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct CreateRoom {
    /// Its name.
    #[n(0)]
    pub name: RoomName,
    /// Sid to use if it does not exist yet.
    #[n(1)]
    pub sid: RoomSid,
    /// Options.
    #[n(2)]
    pub options: RoomOptions,
    /// Metadata.
    #[n(3)]
    pub metadata: String,
}

/// Changes to a participant; `None` leaves a field as it is.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct ParticipantUpdate {
    /// New name.
    #[n(0)]
    pub name: Option<String>,
    /// New metadata.
    #[n(1)]
    pub metadata: Option<String>,
    /// Attributes to set; an empty value removes the key.
    #[n(2)]
    pub attributes: BTreeMap<String, String>,
    /// New permissions.
    #[n(3)]
    pub permission: Option<Permission>,
}

/// A change.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub enum Command {
    /// A node says where it is.
    #[n(0)]
    PutNode(#[n(0)] Node),
    /// A node starts or stops taking participants.
    #[n(1)]
    SetNodeState {
        /// Node.
        #[n(0)]
        node: NodeId,
        /// New state.
        #[n(1)]
        state: NodeState,
    },
    /// Declares a node lost and moves its participants to their standbys. Participants without a standby stay.
    /// The node accepts no participant until it writes its record again.
    #[n(2)]
    NodeLost {
        /// Node.
        #[n(0)]
        node: NodeId,
        /// The command is refused if the node has restarted since this boot.
        #[n(1)]
        boot: BootId,
        /// If set, the command is refused unless [`Node::returns`] still has this value.
        #[n(2)]
        returns: Option<u32>,
        /// Why the node is declared lost.
        #[n(3)]
        cause: LossCause,
        /// Takes over all participants and floating IPs, if it is a serving node of the same region.
        #[n(4)]
        successor: Option<NodeId>,
    },
    /// Begins a new liveness epoch after the node's lease has expired. Refused if the node is declared lost.
    #[n(3)]
    NodeReturns {
        /// Node.
        #[n(0)]
        node: NodeId,
        /// The node's current boot.
        #[n(1)]
        boot: BootId,
    },
    /// Removes a node permanently. Its participants move to their standbys, or leave if they have none.
    #[n(4)]
    RemoveNode {
        /// Node.
        #[n(0)]
        node: NodeId,
    },
    /// Returns floating IPs to their owners.
    #[n(5)]
    ReleaseAddresses {
        /// Node that holds the addresses.
        #[n(0)]
        node: NodeId,
        /// The node's current boot.
        #[n(1)]
        boot: BootId,
        /// Floating IPs to release.
        #[n(2)]
        addresses: Vec<IpAddr>,
    },
    /// Creates a room, or returns the present one.
    #[n(6)]
    CreateRoom(#[n(0)] CreateRoom),
    /// Closes a room; its participants leave.
    #[n(7)]
    DeleteRoom {
        /// Room.
        #[n(0)]
        room: RoomName,
    },
    /// Sets a room's metadata.
    #[n(8)]
    SetRoomMetadata {
        /// Room.
        #[n(0)]
        room: RoomName,
        /// Metadata.
        #[n(1)]
        metadata: String,
    },
    /// A participant joins.
    #[n(9)]
    Join(#[n(0)] Box<Join>),
    /// Media of a participant is up.
    #[n(10)]
    Activate {
        /// Room.
        #[n(0)]
        room: RoomName,
        /// Participant.
        #[n(1)]
        identity: Identity,
        /// Its session; another one is left alone.
        #[n(2)]
        sid: ParticipantSid,
    },
    /// A participant leaves.
    #[n(11)]
    Leave {
        /// Room.
        #[n(0)]
        room: RoomName,
        /// Participant.
        #[n(1)]
        identity: Identity,
        /// Its session; `None`: whichever (an administrator's removal).
        #[n(2)]
        sid: Option<ParticipantSid>,
        /// Why.
        #[n(3)]
        reason: LeaveReason,
        /// Refuse tokens of this identity issued before this time from now on.
        #[n(4)]
        revoke_before: Option<UnixMillis>,
        /// If set, the command is refused unless the participant still has this epoch. This fences a previous home.
        #[n(5)]
        epoch: Option<Epoch>,
    },
    /// Changes name, metadata, attributes or permissions.
    #[n(12)]
    UpdateParticipant {
        /// Room.
        #[n(0)]
        room: RoomName,
        /// Participant.
        #[n(1)]
        identity: Identity,
        /// Change.
        #[n(2)]
        update: ParticipantUpdate,
    },
    /// Adds a track.
    #[n(13)]
    PublishTrack {
        /// Room.
        #[n(0)]
        room: RoomName,
        /// Publisher.
        #[n(1)]
        identity: Identity,
        /// Publisher's session.
        #[n(2)]
        sid: ParticipantSid,
        /// Track.
        #[n(3)]
        track: Box<Track>,
    },
    /// Replaces a track's negotiated part (codecs, mids, ssrcs, `announced`) once it is known.
    #[n(14)]
    UpdateTrack {
        /// Room.
        #[n(0)]
        room: RoomName,
        /// Publisher.
        #[n(1)]
        identity: Identity,
        /// Publisher's session.
        #[n(2)]
        sid: ParticipantSid,
        /// Track; `muted` is not taken from it.
        #[n(3)]
        track: Box<Track>,
    },
    /// Removes a track.
    #[n(15)]
    UnpublishTrack {
        /// Room.
        #[n(0)]
        room: RoomName,
        /// Publisher.
        #[n(1)]
        identity: Identity,
        /// Track.
        #[n(2)]
        track: TrackSid,
    },
    /// Mutes or unmutes.
    #[n(16)]
    SetTrackMuted {
        /// Room.
        #[n(0)]
        room: RoomName,
        /// Publisher.
        #[n(1)]
        identity: Identity,
        /// Track.
        #[n(2)]
        track: TrackSid,
        /// New state.
        #[n(3)]
        muted: bool,
    },
    /// Wants or no longer wants tracks.
    #[n(17)]
    UpdateSubscriptions {
        /// Room.
        #[n(0)]
        room: RoomName,
        /// Subscriber.
        #[n(1)]
        identity: Identity,
        /// Per track: wanted or not.
        #[n(2)]
        tracks: BTreeMap<TrackSid, bool>,
    },
    /// Says who may subscribe.
    #[n(18)]
    SetSubscriptionPermission {
        /// Room.
        #[n(0)]
        room: RoomName,
        /// Publisher.
        #[n(1)]
        identity: Identity,
        /// Permission.
        #[n(2)]
        permission: SubscriptionPermission,
    },
    /// Moves participants to new homes; one command for everybody a failing node served.
    #[n(19)]
    Rehome {
        /// Room, participant, its session, the epoch it is believed to have, new home.
        #[n(0)]
        moves: Vec<Rehome>,
    },
    /// Proposed by the leader when deadlines have passed; `LoggedCommand::at` decides which.
    #[n(20)]
    Expire,
    /// Does nothing; marks a point in the log.
    #[n(21)]
    Noop,
    /// Creates a room, or changes the present one to what the request says.
    #[n(22)]
    PutRoom {
        /// For a new room.
        #[n(0)]
        create: CreateRoom,
        /// The request's own options, without defaults: zero leaves an option as it is.
        #[n(1)]
        options: RoomOptions,
        /// Agents and webhooks to add to the room.
        #[n(2)]
        setup: Option<Box<RoomSetup>>,
    },
    /// Keeps a participant's data for the others to ask for, until it leaves.
    #[n(23)]
    StoreDataBlob {
        /// Room.
        #[n(0)]
        room: RoomName,
        /// Participant.
        #[n(1)]
        identity: Identity,
        /// Its session.
        #[n(2)]
        sid: ParticipantSid,
        /// Under which key; replaces what is there.
        #[cbor(n(3), with = "minicbor::bytes")]
        key: Vec<u8>,
        /// Data.
        #[cbor(n(4), with = "adapter")]
        contents: Arc<[u8]>,
        /// Most bytes that the participant may keep with this, keys included, as its node is configured.
        #[n(5)]
        bytes_max: u64,
    },
    /// A new join takes over the present session of its identity, whose sid it names. The tracks stay,
    /// and other participants see no departure.
    #[n(24)]
    Rejoin(#[n(0)] Box<Join>),
    /// A change that is about regions.
    #[n(25)]
    Region(#[n(0)] Box<RegionCommand>),
    /// Publishes, unpublishes or subscribes to data tracks.
    #[n(26)]
    UpdateDataTracks {
        /// Room.
        #[n(0)]
        room: RoomName,
        /// Participant.
        #[n(1)]
        identity: Identity,
        /// The participant's session.
        #[n(2)]
        sid: ParticipantSid,
        /// Change.
        #[n(3)]
        change: DataTrackChange,
    },
    /// Sends a participant's client to another room.
    #[n(27)]
    MoveParticipant {
        /// Room.
        #[n(0)]
        room: RoomName,
        /// Participant.
        #[n(1)]
        identity: Identity,
        /// The other room, which is created if it does not exist.
        #[n(2)]
        destination: Box<CreateRoom>,
    },
    /// Shows a participant and its tracks in another room too.
    #[n(28)]
    ForwardParticipant {
        /// Room.
        #[n(0)]
        room: RoomName,
        /// Participant.
        #[n(1)]
        identity: Identity,
        /// The other room, which is created if it does not exist.
        #[n(2)]
        destination: Box<CreateRoom>,
        /// The participant's sid in the other room.
        #[n(3)]
        forwarded_sid: ParticipantSid,
    },
    /// A change that is about agents.
    #[n(29)]
    Agent(#[n(0)] Box<AgentCommand>),
    /// A change of the outbox.
    #[n(30)]
    Webhook(#[n(0)] WebhookCommand),
}

impl From<AgentCommand> for Command {
    fn from(command: AgentCommand) -> Self {
        Self::Agent(Box::new(command))
    }
}

impl From<RegionCommand> for Command {
    fn from(command: RegionCommand) -> Self {
        Self::Region(Box::new(command))
    }
}

impl Command {
    /// Builds a [`Self::NodeLost`] without a successor, for any liveness epoch of `boot`.
    #[must_use]
    pub const fn node_lost(node: NodeId, boot: BootId, cause: LossCause) -> Self {
        Self::NodeLost {
            node,
            boot,
            returns: None,
            cause,
            successor: None,
        }
    }

    /// Sets the agents and webhooks of a [`Self::Join`] or [`Self::PutRoom`]. Other commands are unchanged.
    #[must_use]
    pub fn with_setup(mut self, setup: RoomSetup) -> Self {
        let given = (setup != RoomSetup::default()).then(|| Box::new(setup));
        match &mut self {
            Self::Join(join) => join.setup = given,
            Self::PutRoom { setup, .. } => *setup = given,
            _ => {}
        }
        self
    }
}

/// One participant's move to another node.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Rehome {
    /// Room.
    #[n(0)]
    pub room: RoomName,
    /// Participant.
    #[n(1)]
    pub identity: Identity,
    /// Its session.
    #[n(2)]
    pub sid: ParticipantSid,
    /// Epoch that must still hold.
    #[n(3)]
    pub epoch: Epoch,
    /// New home.
    #[n(4)]
    pub home: NodeId,
}

/// Outcome of an applied command.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Reply {
    /// Room's version after the command; 0 where no room is meant.
    #[n(0)]
    pub version: Version,
    /// What came of it.
    #[n(1)]
    pub outcome: Outcome,
}

/// What came of a command.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub enum Outcome {
    /// Done, nothing to say.
    #[n(0)]
    Done,
    /// The room, after creation or as it was.
    #[n(1)]
    Room(#[cbor(n(0), with = "adapter")] Arc<Room>),
    /// Joined: the room as the participant finds it, itself included.
    #[n(2)]
    Joined {
        /// Room.
        #[cbor(n(0), with = "adapter")]
        room: Arc<Room>,
        /// The participant.
        #[cbor(n(1), with = "adapter")]
        participant: Arc<Participant>,
    },
    /// The participant after the change.
    #[n(3)]
    Participant(#[cbor(n(0), with = "adapter")] Arc<Participant>),
    /// The track after the change.
    #[n(4)]
    Track(#[cbor(n(0), with = "adapter")] Arc<Track>),
    /// How many deadlines were met.
    #[n(5)]
    Expired {
        /// Rooms closed.
        #[n(0)]
        rooms: u32,
        /// Participants that left.
        #[n(1)]
        participants: u32,
    },
}

/// Why a command was not applied. Part of the log's outcome: the same on every node.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Error)]
pub enum Rejection {
    /// No such room (and the command may not create it).
    #[error("requested room does not exist")]
    #[n(0)]
    RoomNotFound,
    /// No such participant.
    #[error("participant does not exist")]
    #[n(1)]
    ParticipantNotFound,
    /// The session named is not the present one.
    #[error("session is no longer the participant's present one")]
    #[n(2)]
    StaleSession,
    /// The epoch named is not the present one.
    #[error("epoch is no longer the present one")]
    #[n(3)]
    StaleEpoch,
    /// No such track.
    #[error("track does not exist")]
    #[n(4)]
    TrackNotFound,
    /// Another participant publishes a track of the same sid.
    #[error("a track of this sid exists already")]
    #[n(5)]
    TrackExists,
    /// The room is full.
    #[error("room is full")]
    #[n(6)]
    RoomFull,
    /// Permission does not allow it.
    #[error("permission denied: {0}")]
    #[n(7)]
    NotPermitted(#[n(0)] String),
    /// Tokens of this identity issued before a certain time are revoked.
    #[error("token has been revoked")]
    #[n(8)]
    TokenRevoked,
    /// No such node, or one that is taken for lost.
    #[error("node does not exist or is lost")]
    #[n(9)]
    NodeNotFound,
    /// A limit would be passed.
    #[error("limit exceeded: {0}")]
    #[n(10)]
    LimitExceeded(#[n(0)] String),
    /// No such region.
    #[error("region {0} does not exist")]
    #[n(11)]
    RegionNotFound(#[n(0)] Region),
    /// The state of the regions does not allow it.
    #[error("{0}")]
    #[n(12)]
    RegionRefused(#[n(0)] String),
    /// No such dispatch or job.
    #[error("dispatch does not exist")]
    #[n(13)]
    DispatchNotFound,
    /// The destination has this identity already.
    #[error("the destination room has a participant with this identity")]
    #[n(14)]
    ParticipantExists,
}

/// Sources that a permission check names, kept here so that rejections read alike.
pub type Sources = BTreeSet<crate::track::Source>;
