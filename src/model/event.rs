//! Events that describe changes to the replicated state. Client sessions and other tasks consume
//! them in Raft log order.

use std::sync::Arc;

use crate::State;
use crate::id::{Epoch, Identity, NodeId, Revision, RoomName, TrackSid, UnixMillis, Version};
use crate::participant::{LeaveReason, Participant};
use crate::room::Room;
use crate::track::Track;

/// A change to the replicated state. Events are delivered in log order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// A node's record was written or its state changed.
    NodeChanged(NodeId),
    /// A node was removed.
    NodeRemoved(NodeId),
    /// A room has changed.
    Room {
        /// Name of the room that changed.
        room: RoomName,
        /// The room's version after the change. Several events can share a version.
        version: Version,
        /// The change to the room.
        change: RoomEvent,
    },
}

impl Event {
    /// Whether the event concerns a node rather than a room.
    #[must_use]
    pub const fn is_node_event(&self) -> bool {
        matches!(self, Self::NodeChanged(_) | Self::NodeRemoved(_))
    }
}

/// A change to a room.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RoomEvent {
    /// The room was created.
    Created(Arc<Room>),
    /// The room's metadata, options or sid changed.
    Updated,
    /// The room was closed. A `ParticipantLeft` for every participant precedes this event.
    Closed(Arc<Room>),
    /// A participant joined.
    ParticipantJoined(Arc<Participant>),
    /// Any visible change of a participant (state, name, metadata, attributes, permission).
    ParticipantUpdated {
        /// The participant after the change.
        participant: Arc<Participant>,
        /// The participant before the change.
        before: Arc<Participant>,
    },
    /// A participant left. Its tracks and subscriptions end too, without `TrackUnpublished` events.
    ParticipantLeft {
        /// The participant's final record, with state `Disconnected`.
        participant: Arc<Participant>,
        /// Why the participant left.
        reason: LeaveReason,
    },
    /// A participant's home or epoch changed.
    ParticipantMoved {
        /// Participant after the move.
        participant: Arc<Participant>,
        /// The participant's epoch immediately before the move.
        replaced: Epoch,
    },
    /// A participant published a track.
    TrackPublished {
        /// The publisher after the change.
        publisher: Arc<Participant>,
        /// The newly published track.
        track: Arc<Track>,
    },
    /// A track's negotiated parameters (codecs, mids, SSRCs) or its mute state changed.
    TrackUpdated {
        /// The publisher after the change.
        publisher: Arc<Participant>,
        /// The track after the change.
        track: Arc<Track>,
        /// The track before this change. It cannot be read from the previous `State`, because one
        /// log entry may change a track several times.
        before: Arc<Track>,
    },
    /// A track was unpublished.
    TrackUnpublished {
        /// The publisher after the change.
        publisher: Arc<Participant>,
        /// The track's state just before it was unpublished.
        track: Arc<Track>,
    },
    /// A participant's subscriptions may have changed, by its own request or by a permission
    /// change.
    ///
    /// Track events and `ParticipantLeft` do not cause this event. On those events, each subscriber
    /// re-evaluates [`crate::routing::is_subscribed`].
    SubscriptionsChanged {
        /// The participant whose subscriptions may have changed.
        identity: Identity,
    },
    /// A publisher's subscription permission changed for a subscriber and a track.
    SubscriptionPermissionChanged {
        /// Identity of the publishing participant.
        publisher: Identity,
        /// The participant that gained or lost permission to subscribe.
        subscriber: Identity,
        /// The track that the permission applies to.
        track: TrackSid,
        /// Whether the subscription is now allowed.
        allowed: bool,
    },
    /// A publisher changed its subscription permission. Viewers check their subscriptions again.
    /// Only rooms with an audience have this event.
    SubscriptionPermissionSet(Arc<Participant>),
    /// The set of nodes that serve viewers changed.
    AudienceNodesChanged,
    /// The room's relay routes changed. This is always the command's last event for the room.
    RoutesChanged,
}

/// The effect of one applied command on the replicated state.
#[derive(Clone, Debug)]
pub struct Change {
    /// The state's revision after this change. Each change increments it by one.
    pub revision: Revision,
    /// Index of the command's log entry. Commands of one batch share the index.
    pub log_index: u64,
    /// The leader's timestamp for the command. It never decreases between changes.
    pub at: UnixMillis,
    /// The events that the command produced, in order. May be empty.
    pub events: Vec<Event>,
    /// The replicated state before the Raft log entry that contains this command.
    pub before: Arc<State>,
    /// The replicated state after all commands of the same Raft log entry. Omits the request
    /// deduplication table.
    pub state: Arc<State>,
}
