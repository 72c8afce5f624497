//! What a command's proposer gets back: a reply, or the reason for a rejection.

use std::sync::Arc;

use minicbor::{Decode, Encode};
use thiserror::Error;

use crate::catalog::EntryKind;
use crate::encoding::adapter;
use crate::id::{Region, Version};
use crate::participant::Participant;
use crate::room::Room;
use crate::track::Track;

/// Outcome of an applied command.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Reply {
    /// The room's version after the command, or 0 if the command has no single room.
    #[n(0)]
    pub version: Version,
    /// Payload of the reply.
    #[n(1)]
    pub outcome: Outcome,
}

/// Payload of a successful command's reply.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub enum Outcome {
    /// Success without a payload.
    #[n(0)]
    Done,
    /// The room after the command.
    #[n(1)]
    Room(#[cbor(n(0), with = "adapter")] Arc<Room>),
    /// The participant has joined. `room` already includes the participant.
    #[n(2)]
    Joined {
        /// The room after the join.
        #[cbor(n(0), with = "adapter")]
        room: Arc<Room>,
        /// The record of the participant that joined.
        #[cbor(n(1), with = "adapter")]
        participant: Arc<Participant>,
    },
    /// The participant after the change.
    #[n(3)]
    Participant(#[cbor(n(0), with = "adapter")] Arc<Participant>),
    /// The track after the change.
    #[n(4)]
    Track(#[cbor(n(0), with = "adapter")] Arc<Track>),
    /// Numbers of rooms and participants that expired.
    #[n(5)]
    Expired {
        /// Number of empty rooms that timed out and were closed.
        #[n(0)]
        rooms: u32,
        /// Number of participants removed because their deadline passed.
        #[n(1)]
        participants: u32,
    },
}

/// Why a command was not applied. Every replica computes the same rejection.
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
    /// The command's sid is not the participant's current sid.
    #[error("session is no longer current")]
    #[n(2)]
    StaleSession,
    /// The command is stale: the participant has moved, or the node has restarted or recovered.
    #[error("epoch is no longer current")]
    #[n(3)]
    StaleEpoch,
    /// No such track.
    #[error("track does not exist")]
    #[n(4)]
    TrackNotFound,
    /// Another participant publishes a track of the same sid.
    #[error("a track with this sid already exists")]
    #[n(5)]
    TrackExists,
    /// The room is full.
    #[error("room is full")]
    #[n(6)]
    RoomFull,
    /// The operation is not permitted, for the given reason.
    #[error("permission denied: {0}")]
    #[n(7)]
    NotPermitted(#[n(0)] String),
    /// Tokens of this identity issued before a certain time are revoked.
    #[error("token has been revoked")]
    #[n(8)]
    TokenRevoked,
    /// The node does not exist or is declared lost.
    #[error("node does not exist or is lost")]
    #[n(9)]
    NodeNotFound,
    /// The command would exceed a limit.
    #[error("limit exceeded: {0}")]
    #[n(10)]
    LimitExceeded(#[n(0)] String),
    /// No such region.
    #[error("region {0} does not exist")]
    #[n(11)]
    RegionNotFound(#[n(0)] Region),
    /// The command conflicts with the current state of a region.
    #[error("{0}")]
    #[n(12)]
    RegionRefused(#[n(0)] String),
    /// The agent dispatch or job does not exist.
    #[error("dispatch ID not found")]
    #[n(13)]
    DispatchNotFound,
    /// The destination room already has a participant with this identity.
    #[error("the destination room has a participant with this identity")]
    #[n(14)]
    ParticipantExists,
    /// The log takes no further viewers of this room. Their nodes serve them.
    #[error("the room admits further viewers only as audience")]
    #[cbor(n(15), tag(13))]
    AudienceOnly,
    /// No such catalog entry.
    #[error("{0} does not exist")]
    #[cbor(n(16), tag(17))]
    EntryNotFound(#[cbor(n(0), tag(17))] EntryKind),
    /// A record has changed since the proposer read it.
    #[error("the record was changed at the same time; try again")]
    #[cbor(n(17), tag(17))]
    ConcurrentChange,
    /// The state has reached its budget. Only a proposer refuses a command for this reason.
    #[error(
        "the cluster's state has reached its budget of {0} bytes: delete rooms or metadata, \
         or give the smallest node more memory (limit.max_state_size)"
    )]
    #[cbor(n(18), tag(19))]
    StateFull(#[cbor(n(0), tag(19))] u64),
    /// The project has reached this limit.
    #[error("the project has reached its limit of {0}")]
    #[cbor(n(19), tag(19))]
    ProjectLimit(#[cbor(n(0), tag(19))] String),
    /// Another catalog entry has this name.
    #[error("another {0} has this name")]
    #[cbor(n(20), tag(19))]
    EntryExists(#[cbor(n(0), tag(19))] EntryKind),
}
