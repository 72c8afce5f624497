//! Commands of the replicated state machine, and their replies.
//!
//! Client sessions, the API and background tasks propose commands through `flotilla-raft`.
//! [`crate::State::apply`] applies them, and [`crate::encoding`] serializes them.

use std::collections::BTreeMap;

use std::sync::Arc;

use minicbor::{Decode, Encode};

use crate::agent::AgentCommand;
use crate::catalog::CatalogCommand;
use crate::cluster::{LossCause, Node, NodeState};
use crate::data_track::DataTrackChange;
use crate::encoding::adapter;
use crate::holders::RevocationKey;
use crate::id::{
    BootId, EntryId, Epoch, Identity, NodeId, ParticipantSid, RequestId, RoomName, RoomSid,
    TrackSid, UnixMillis,
};
use crate::media::CandidateProtocol;
use crate::operation::{Operation, OperationCommand};
use crate::participant::{Client, KIND_STANDARD, LeaveReason, Participant, needs_seat};
use crate::permission::{Permission, SubscriptionPermission};
use crate::region::RegionCommand;
use crate::room::{Room, RoomOptions, RoomSetup};
use crate::sealed::Reseal;
use crate::track::Track;
use crate::webhook::WebhookCommand;

mod reply;

pub use reply::{Outcome, Rejection, Reply};

/// A command as the log stores it. One Raft entry holds a batch of these commands.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct LoggedCommand {
    /// Leader's wall clock when it accepted the command.
    #[n(0)]
    pub at: UnixMillis,
    /// Deduplication key. A retry with the same id is not applied again, and gets an equivalent
    /// reply.
    #[n(1)]
    pub request: RequestId,
    /// The command to apply.
    #[n(2)]
    pub command: Command,
    /// The proposing session, if the command changes that session's own participant.
    #[n(3)]
    pub origin: Option<Origin>,
}

/// Identifies the session that proposed a command. [`crate::State::check_origin`] refuses the
/// command if the participant has since changed its session or home.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Origin {
    /// The session's sid.
    #[n(0)]
    pub sid: ParticipantSid,
    /// The node that runs the session.
    #[n(1)]
    pub home: NodeId,
}

/// A request to join a room.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Join {
    /// Room to join.
    #[n(0)]
    pub room: RoomName,
    /// Parameters to create the room if it does not exist. With `None`, a missing room is an error.
    #[n(1)]
    pub create: Option<CreateRoom>,
    /// Sid of the new session.
    #[n(2)]
    pub sid: ParticipantSid,
    /// Participant identity. An existing participant with this identity is replaced.
    #[n(3)]
    pub identity: Identity,
    /// Display name.
    #[n(4)]
    pub name: String,
    /// Application-defined metadata of the participant.
    #[n(5)]
    pub metadata: String,
    /// Application-defined key-value attributes of the participant.
    #[n(6)]
    pub attributes: BTreeMap<String, String>,
    /// `livekit.ParticipantInfo.Kind` number.
    #[n(7)]
    pub kind: i32,
    /// `livekit.ParticipantInfo.KindDetail` numbers.
    #[n(8)]
    pub kind_details: Vec<i32>,
    /// Permissions from the token.
    #[n(9)]
    pub permission: Permission,
    /// When the token was issued.
    #[n(10)]
    pub token_issued_at: UnixMillis,
    /// Whether the participant subscribes to all tracks by default.
    #[n(11)]
    pub auto_subscribe: bool,
    /// SDK and platform of the client.
    #[n(12)]
    pub client: Client,
    /// Node that serves the participant.
    #[n(13)]
    pub home: NodeId,
    /// Agents and webhooks to add to the room. [`Command::Rejoin`] ignores them.
    #[n(14)]
    pub setup: Option<Box<RoomSetup>>,
    /// See [`Participant::owner`](crate::participant::Participant::owner).
    #[cbor(n(15), tag(12))]
    pub owner: Option<Identity>,
    /// If the log has this many participants of the room, a new identity is refused with
    /// [`Rejection::AudienceOnly`]. Set only if [`Join::may_be_viewer`].
    #[cbor(n(16), tag(13))]
    pub audience_after: Option<u32>,
    /// See [`Presence::is_spread`](crate::participant::Presence::is_spread). [`Command::Rejoin`] ignores it.
    #[cbor(n(17), tag(19))]
    pub is_spread: Option<bool>,
}

impl Join {
    /// Spreads the participant if its room is large on its home, and all nodes can read that.
    pub fn spread_in(&mut self, state: &crate::State) {
        let here = (state.rooms.get(&self.room)).and_then(|room| room.homes.get(&self.home));
        let is_large = here.is_some_and(|count| *count >= crate::routing::SPREAD_AFTER);
        self.is_spread = (is_large && state.all_read(19)).then_some(true);
    }

    /// Whether the client can be part of an audience: it is an ordinary client that may not publish
    /// tracks.
    #[must_use]
    pub fn may_be_viewer(&self) -> bool {
        self.kind == KIND_STANDARD && !self.permission.is_for_stage() && self.owner.is_none()
    }

    /// Whether the participant counts toward `max_participants`.
    #[must_use]
    pub fn needs_seat(&self) -> bool {
        needs_seat(self.kind, &self.permission)
    }

    /// Whether the client must join `room` as a viewer, outside the log.
    #[must_use]
    pub fn is_viewer_of(&self, room: &Room) -> bool {
        let is_large = |after| room.participants.len() >= after as usize;
        self.audience_after.is_some_and(is_large) && !room.participants.contains_key(&self.identity)
    }

    /// Returns the identities whose revocations apply to the join's token.
    pub fn identities(&self) -> impl Iterator<Item = &Identity> {
        std::iter::once(&self.identity).chain(&self.owner)
    }
}

/// A room to create.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct CreateRoom {
    /// Name of the room, unique within the cluster.
    #[n(0)]
    pub name: RoomName,
    /// Sid to use if the room does not exist yet.
    #[n(1)]
    pub sid: RoomSid,
    /// Initial timeouts, limits and other options of the room.
    #[n(2)]
    pub options: RoomOptions,
    /// Application-defined metadata of the room.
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
    /// Set for a change by the server API, which viewers see too ([`Participant::featured_at`]).
    #[cbor(n(4), tag(16))]
    pub is_from_api: Option<bool>,
    /// The limits of [`attribute_bytes`](crate::limit::attribute_bytes) for the updated attributes.
    #[cbor(n(5), tag(19))]
    pub attribute_bytes_max: Option<[usize; 2]>,
}

impl ParticipantUpdate {
    /// Whether the server API sets a name, metadata or attributes, even to their current values.
    pub(crate) fn features(&self) -> bool {
        self.is_from_api.is_some()
            && (self.name.is_some() || self.metadata.is_some() || !self.attributes.is_empty())
    }
}

/// A change to the replicated state.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub enum Command {
    /// Registers a node, or updates a registered node.
    #[n(0)]
    PutNode(#[n(0)] Node),
    /// Starts or stops draining a node.
    #[n(1)]
    SetNodeState {
        /// The node whose state changes.
        #[n(0)]
        node: NodeId,
        /// Whether the node should now serve or drain.
        #[n(1)]
        state: NodeState,
    },
    /// Declares a node lost and moves its participants to their standbys. Participants without a
    /// standby stay assigned to the node. The node accepts no participant until it registers again.
    #[n(2)]
    NodeLost {
        /// The node to declare lost.
        #[n(0)]
        node: NodeId,
        /// The node's expected boot id. The command is refused if the node has restarted.
        #[n(1)]
        boot: BootId,
        /// The value of [`Node::returns`] that the proposer saw, if any. A different current value
        /// means that the node has recovered, so the command is refused.
        #[n(2)]
        returns: Option<u32>,
        /// Why the node is declared lost.
        #[n(3)]
        cause: LossCause,
    },
    /// Records that a node has recovered from an expired lease. Pending `NodeLost` commands for
    /// that node then fail. Refused if the node is already declared lost.
    #[n(3)]
    NodeReturns {
        /// The node that has recovered.
        #[n(0)]
        node: NodeId,
        /// The node's process incarnation. The command is refused if the node has restarted since.
        #[n(1)]
        boot: BootId,
    },
    /// Removes a node permanently. Each of its participants moves to a standby, or leaves the room
    /// if there is no standby.
    #[n(4)]
    RemoveNode {
        /// The node to remove from the cluster.
        #[n(0)]
        node: NodeId,
    },
    // Number 5 is retired.
    /// Creates a room, or returns the existing room.
    #[n(6)]
    CreateRoom(#[n(0)] CreateRoom),
    /// Closes a room; its participants leave.
    #[n(7)]
    DeleteRoom {
        /// Name of the room to close.
        #[n(0)]
        room: RoomName,
    },
    /// Sets a room's metadata.
    #[n(8)]
    SetRoomMetadata {
        /// Name of the room to update.
        #[n(0)]
        room: RoomName,
        /// Application-defined metadata that replaces the current value.
        #[n(1)]
        metadata: String,
    },
    /// Adds a participant to a room.
    #[n(9)]
    Join(#[n(0)] Box<Join>),
    /// Marks a participant as active once its media transport is connected.
    #[n(10)]
    Activate {
        /// Name of the participant's room.
        #[n(0)]
        room: RoomName,
        /// The participant whose media transport has connected.
        #[n(1)]
        identity: Identity,
        /// The expected session id. The command is refused if the participant has a different one.
        #[n(2)]
        sid: ParticipantSid,
    },
    /// Removes a participant from its room.
    #[n(11)]
    Leave {
        /// Name of the participant's room.
        #[n(0)]
        room: RoomName,
        /// The participant to remove.
        #[n(1)]
        identity: Identity,
        /// Session to end. `None` matches any session, as in an administrator's removal.
        #[n(2)]
        sid: Option<ParticipantSid>,
        /// Why the participant leaves.
        #[n(3)]
        reason: LeaveReason,
        /// If set, this identity's tokens that were issued before this time are revoked.
        #[n(4)]
        revoke_before: Option<UnixMillis>,
        /// The participant's expected epoch, if any. The command is refused on a mismatch, so that
        /// a previous home cannot remove the participant.
        #[n(5)]
        epoch: Option<Epoch>,
    },
    /// Changes name, metadata, attributes or permissions.
    #[n(12)]
    UpdateParticipant {
        /// Name of the participant's room.
        #[n(0)]
        room: RoomName,
        /// The participant to update.
        #[n(1)]
        identity: Identity,
        /// Fields to change.
        #[n(2)]
        update: ParticipantUpdate,
    },
    /// Adds a track.
    #[n(13)]
    PublishTrack {
        /// Name of the publisher's room.
        #[n(0)]
        room: RoomName,
        /// Identity of the publishing participant.
        #[n(1)]
        identity: Identity,
        /// The publisher's expected sid. The command is refused on a mismatch.
        #[n(2)]
        sid: ParticipantSid,
        /// The track to publish.
        #[n(3)]
        track: Box<Track>,
    },
    /// Updates a track's negotiated codecs, mids and SSRCs, and sets whether other participants can
    /// see the track.
    #[n(14)]
    UpdateTrack {
        /// Name of the publisher's room.
        #[n(0)]
        room: RoomName,
        /// Identity of the publishing participant.
        #[n(1)]
        identity: Identity,
        /// The publisher's expected sid. The command is refused on a mismatch.
        #[n(2)]
        sid: ParticipantSid,
        /// New track record. Its `muted`, `kind` and `source` are ignored.
        #[n(3)]
        track: Box<Track>,
    },
    /// Removes a track.
    #[n(15)]
    UnpublishTrack {
        /// Name of the publisher's room.
        #[n(0)]
        room: RoomName,
        /// Identity of the publishing participant.
        #[n(1)]
        identity: Identity,
        /// The track to unpublish.
        #[n(2)]
        track: TrackSid,
    },
    /// Mutes or unmutes a track.
    #[n(16)]
    SetTrackMuted {
        /// Name of the publisher's room.
        #[n(0)]
        room: RoomName,
        /// Identity of the publishing participant.
        #[n(1)]
        identity: Identity,
        /// The track to mute or unmute.
        #[n(2)]
        track: TrackSid,
        /// Whether the track is now muted.
        #[n(3)]
        muted: bool,
    },
    /// Subscribes to or unsubscribes from tracks.
    #[n(17)]
    UpdateSubscriptions {
        /// Name of the subscriber's room.
        #[n(0)]
        room: RoomName,
        /// The participant whose subscriptions change.
        #[n(1)]
        identity: Identity,
        /// For each track, true to subscribe and false to unsubscribe.
        #[n(2)]
        tracks: BTreeMap<TrackSid, bool>,
    },
    /// Sets which participants may subscribe to a publisher's tracks.
    #[n(18)]
    SetSubscriptionPermission {
        /// Name of the publisher's room.
        #[n(0)]
        room: RoomName,
        /// Identity of the publishing participant.
        #[n(1)]
        identity: Identity,
        /// The new access list for the publisher's tracks.
        #[n(2)]
        permission: SubscriptionPermission,
    },
    /// Moves a batch of participants to new homes.
    #[n(19)]
    Rehome {
        /// One move per participant. Stale moves are skipped.
        #[n(0)]
        moves: Vec<Rehome>,
    },
    /// Handles the deadlines at or before `LoggedCommand::at`. The leader proposes this command.
    #[n(20)]
    Expire,
    /// Changes nothing, and serves as a barrier in the log.
    #[n(21)]
    Noop,
    /// Creates a room for the server API. An existing room keeps its options and metadata.
    #[n(22)]
    PutRoom {
        /// Parameters to create the room if it does not exist.
        #[n(0)]
        create: CreateRoom,
        /// The options that the caller chose, with zero for the others. They override the defaults
        /// of a room that another region creates concurrently.
        #[n(1)]
        options: RoomOptions,
        /// Agents and webhooks to add to the room.
        #[n(2)]
        setup: Option<Box<RoomSetup>>,
    },
    /// Stores a blob that other participants can fetch until its owner leaves.
    #[n(23)]
    StoreDataBlob {
        /// Name of the participant's room.
        #[n(0)]
        room: RoomName,
        /// The participant that owns the blob.
        #[n(1)]
        identity: Identity,
        /// The participant's expected sid. The command is refused on a mismatch.
        #[n(2)]
        sid: ParticipantSid,
        /// Key of the blob. An existing blob with this key is replaced.
        #[cbor(n(3), with = "minicbor::bytes")]
        key: Vec<u8>,
        /// Contents of the blob.
        #[cbor(n(4), with = "adapter")]
        contents: Arc<[u8]>,
        /// Maximum total size of the participant's blobs and keys, from the proposing node's
        /// configuration.
        #[n(5)]
        bytes_max: u64,
    },
    /// Applies a full reconnect that keeps the participant's sid. The tracks stay published, and
    /// other participants see no departure.
    #[n(24)]
    Rejoin(#[n(0)] Box<Join>),
    /// A command for region membership or replication.
    #[n(25)]
    Region(#[n(0)] Box<RegionCommand>),
    /// Publishes, unpublishes or subscribes to data tracks.
    #[n(26)]
    UpdateDataTracks {
        /// Name of the participant's room.
        #[n(0)]
        room: RoomName,
        /// The participant that publishes or subscribes.
        #[n(1)]
        identity: Identity,
        /// The participant's expected sid. The command is refused on a mismatch.
        #[n(2)]
        sid: ParticipantSid,
        /// The change to apply.
        #[n(3)]
        change: DataTrackChange,
    },
    /// Moves a participant to another room.
    #[n(27)]
    MoveParticipant {
        /// Name of the participant's current room.
        #[n(0)]
        room: RoomName,
        /// The participant to move.
        #[n(1)]
        identity: Identity,
        /// The destination room, which is created if it does not exist.
        #[n(2)]
        destination: Box<CreateRoom>,
    },
    /// Makes a participant and its tracks also appear in another room.
    #[n(28)]
    ForwardParticipant {
        /// Name of the participant's current room.
        #[n(0)]
        room: RoomName,
        /// The participant to forward.
        #[n(1)]
        identity: Identity,
        /// The destination room, which is created if it does not exist.
        #[n(2)]
        destination: Box<CreateRoom>,
        /// The participant's sid in the destination room.
        #[n(3)]
        forwarded_sid: ParticipantSid,
    },
    /// A command for agent workers, dispatches or jobs.
    #[n(29)]
    Agent(#[n(0)] Box<AgentCommand>),
    /// A command for the replicated queue of undelivered webhook events.
    #[n(30)]
    Webhook(#[n(0)] WebhookCommand),
    /// Assigns a protocol to a participant, and to joins of its identity within
    /// [`FALLBACK_MS`](crate::limit::FALLBACK_MS). Emits no event.
    #[cbor(n(31), tag(11))]
    SetCandidateProtocol {
        /// The participant's room.
        #[cbor(n(0), tag(11))]
        room: RoomName,
        /// The participant's identity.
        #[cbor(n(1), tag(11))]
        identity: Identity,
        /// The protocol to use. UDP ends the fallback.
        #[cbor(n(2), tag(11))]
        protocol: CandidateProtocol,
    },
    /// Adds a node to a room's audience nodes, or removes it.
    #[cbor(n(32), tag(13))]
    SetAudienceNode {
        /// The room that the viewers watch.
        #[cbor(n(0), tag(13))]
        room: RoomName,
        /// The viewers' node.
        #[cbor(n(1), tag(13))]
        node: NodeId,
        /// Whether the node serves viewers of the room from now on.
        #[cbor(n(2), tag(13))]
        has_viewers: bool,
    },
    /// Adds a viewer to the log under its sid. Queues no `participant_joined` webhook.
    #[cbor(n(33), tag(13))]
    Promote {
        /// The viewer's room.
        #[cbor(n(0), tag(13))]
        room: RoomName,
        /// The record that the viewer's node holds.
        #[cbor(n(1), tag(13))]
        viewer: Box<Participant>,
        /// If the log has this many participants of the room, the command is refused with
        /// [`Rejection::AudienceOnly`].
        #[cbor(n(2), tag(13))]
        logged_max: Option<u32>,
    },
    /// Creates, changes or deletes a catalog entry.
    #[cbor(n(34), tag(17))]
    Catalog(#[cbor(n(0), tag(17))] Box<CatalogCommand>),
    /// Records a viewer's removal, so that it holds if the viewer's node is silent or dies later. Also
    /// removes the identity's publish-only participants.
    #[cbor(n(35), tag(15))]
    RemoveViewer {
        /// The viewer's room.
        #[cbor(n(0), tag(15))]
        room: RoomName,
        /// The viewer's identity.
        #[cbor(n(1), tag(15))]
        identity: Identity,
        /// The removal applies to sessions that joined at or before this time.
        #[cbor(n(2), tag(15))]
        joined_until: UnixMillis,
    },
    /// Records the progress of an egress, an ingress stream or a request for a worker.
    #[cbor(n(36), tag(17))]
    Operation(#[cbor(n(0), tag(17))] OperationCommand),
    /// Moves one record's credentials to the current cluster secret.
    #[cbor(n(37), tag(17))]
    Reseal(#[cbor(n(0), tag(17))] Box<Reseal>),
    /// Stores a restriction whose subject is in an unreachable region. All regions import it, and the one
    /// with the subject enforces it.
    #[cbor(n(38), tag(18))]
    Restrict {
        /// The tokens, the room or the recording.
        #[cbor(n(0), tag(18))]
        key: RevocationKey,
        /// It applies to tokens and rooms from before this time.
        #[cbor(n(1), tag(18))]
        before: UnixMillis,
    },
    /// Moves participants of a silent region to their standbys in this one. Their clients have not resumed yet.
    #[cbor(n(39), tag(18))]
    MoveToStandby {
        /// One move per participant. Stale moves are skipped.
        #[cbor(n(0), tag(18))]
        moves: Vec<Rehome>,
    },
    /// Revokes an identity's earlier tokens, except those that grant its new permission.
    #[cbor(n(40), tag(19))]
    RevokePermissions {
        /// The room and the identity.
        #[cbor(n(0), tag(19))]
        key: RevocationKey,
        /// The [digest](Permission::digest) of the new permission.
        #[cbor(n(1), tag(19))]
        permission: u64,
    },
    /// Records how large the state may grow on a node. See [`crate::size`].
    #[cbor(n(41), tag(19))]
    SetStateBudget {
        /// The node that holds the state.
        #[cbor(n(0), tag(19))]
        node: NodeId,
        /// Its budget.
        #[cbor(n(1), tag(19))]
        bytes: u64,
    },
    /// Lets the log's time go back to this command's timestamp, after the voters' clocks have.
    #[cbor(n(42), tag(19))]
    StepClockBack,
    /// Drops what the state still has of erased people and sessions.
    #[cbor(n(43), tag(19))]
    Forget(#[cbor(n(0), tag(19))] Box<crate::erasure::Forget>),
}

impl From<AgentCommand> for Command {
    fn from(command: AgentCommand) -> Self {
        Self::Agent(Box::new(command))
    }
}

impl From<CatalogCommand> for Command {
    fn from(command: CatalogCommand) -> Self {
        Self::Catalog(Box::new(command))
    }
}

impl From<Operation> for Command {
    fn from(report: Operation) -> Self {
        Self::Operation(OperationCommand::Report(Arc::new(report)))
    }
}

impl From<RegionCommand> for Command {
    fn from(command: RegionCommand) -> Self {
        Self::Region(Box::new(command))
    }
}

impl Command {
    /// Returns the room and identity of the existing participant that the command changes or
    /// removes.
    #[must_use]
    pub fn participant(&self) -> Option<(&RoomName, &Identity)> {
        match self {
            Self::Activate { room, identity, .. }
            | Self::Leave { room, identity, .. }
            | Self::UpdateParticipant { room, identity, .. }
            | Self::PublishTrack { room, identity, .. }
            | Self::UpdateTrack { room, identity, .. }
            | Self::UnpublishTrack { room, identity, .. }
            | Self::SetTrackMuted { room, identity, .. }
            | Self::UpdateSubscriptions { room, identity, .. }
            | Self::SetSubscriptionPermission { room, identity, .. }
            | Self::UpdateDataTracks { room, identity, .. }
            | Self::MoveParticipant { room, identity, .. }
            | Self::ForwardParticipant { room, identity, .. }
            | Self::SetCandidateProtocol { room, identity, .. }
            | Self::StoreDataBlob { room, identity, .. } => Some((room, identity)),
            _ => None,
        }
    }

    /// Returns the room that a command of the server API names.
    #[must_use]
    pub fn room(&self) -> Option<&RoomName> {
        match self {
            Self::CreateRoom(create) | Self::PutRoom { create, .. } => Some(&create.name),
            Self::SetRoomMetadata { room, .. }
            | Self::DeleteRoom { room }
            | Self::RemoveViewer { room, .. } => Some(room),
            Self::Agent(command) => match &**command {
                AgentCommand::CreateDispatch { room, .. }
                | AgentCommand::DeleteDispatch(room, _) => Some(room),
                _ => None,
            },
            _ => self.participant().map(|(room, _)| room),
        }
    }

    /// Returns the [`Self::Restrict`] for a revocation or a deletion that has arrived at `now`.
    #[must_use]
    pub fn restriction(&self, now: UnixMillis) -> Option<Self> {
        match self {
            Self::Leave {
                room,
                identity,
                revoke_before,
                ..
            } => Some(Self::Restrict {
                key: RevocationKey::of(room, identity),
                before: (*revoke_before)?,
            }),
            Self::DeleteRoom { room } => Some(Self::Restrict {
                key: RevocationKey::of_room(room),
                before: now,
            }),
            _ => None,
        }
    }

    /// Leaves out the optional check that a node of `state` could not read, so that the change succeeds during an
    /// upgrade.
    pub fn fit_format(&mut self, state: &crate::State) {
        if let Self::UpdateParticipant { update, .. } = self
            && !state.all_read(19)
        {
            update.attribute_bytes_max = None;
        }
    }

    /// Returns the [`Self::RevokePermissions`] that follows a change of permissions with this `reply`.
    #[must_use]
    pub fn permission_revocation(&self, reply: &Reply) -> Option<Self> {
        match (self, &reply.outcome) {
            (Self::UpdateParticipant { room, update, .. }, Outcome::Participant(updated))
                if update.permission.is_some() =>
            {
                Some(Self::RevokePermissions {
                    key: RevocationKey::of(room, &updated.identity),
                    permission: updated.permission.digest(),
                })
            }
            _ => None,
        }
    }

    /// Returns the [`Self::Restrict`] for a `StopEgress` that has arrived at `now`.
    #[must_use]
    pub fn stop_recording(egress: &EntryId, now: UnixMillis) -> Self {
        Self::Restrict {
            key: RevocationKey::of_egress(egress),
            before: now,
        }
    }

    /// Builds a [`Self::NodeLost`]. The command takes effect even if the
    /// node has since recovered, as long as its boot id is still `boot`.
    #[must_use]
    pub const fn node_lost(node: NodeId, boot: BootId, cause: LossCause) -> Self {
        Self::NodeLost {
            node,
            boot,
            returns: None,
            cause,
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
    /// Name of the participant's room.
    #[n(0)]
    pub room: RoomName,
    /// The participant to move.
    #[n(1)]
    pub identity: Identity,
    /// The participant's expected sid. The move is refused on a mismatch.
    #[n(2)]
    pub sid: ParticipantSid,
    /// The participant's expected epoch. The move is refused on a mismatch.
    #[n(3)]
    pub epoch: Epoch,
    /// The node that will serve the participant.
    #[n(4)]
    pub home: NodeId,
}
