//! What encoding version 8 adds to a participant: data tracks, its job, and its ways into other rooms.
//!
//! The layout of [`Participant`] cannot change, so snapshots and exports carry this beside the record.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::command::CreateRoom;
use crate::id::{Identity, JobId, NodeId, ParticipantSid, RoomName, RoomSid, TrackSid};
use crate::participant::Participant;
use crate::placement::may_subscribe;

/// The home of forwarded participants. No node has this id, so none serves, moves or expects them.
pub const FORWARDED_HOME: NodeId = NodeId(0);

/// See the module's documentation.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct Extension {
    /// Its data tracks, by the handle in its own packets.
    pub data_tracks: BTreeMap<u16, Arc<DataTrack>>,
    /// The data tracks that it has asked for or refused.
    pub data_subscriptions: BTreeMap<TrackSid, DataSubscription>,
    /// Its session asks for every other data track.
    pub wants_all_data: bool,
    /// Handles are given in turn, so that a late packet is not taken for one of another track.
    pub(crate) last_handle: u16,
    /// The job that it is the agent of. Such a participant keeps no room open.
    pub job: Option<JobId>,
    /// Its client is to go to this room.
    pub moves_to: Option<Box<(RoomName, RoomSid)>>,
    /// The rooms that it is forwarded to, with its sid in each.
    pub forwards: BTreeMap<RoomName, ParticipantSid>,
    /// It is the copy of a participant of this room.
    pub forwarded_from: Option<RoomName>,
}

/// A stream of frames on the channel `_data_track`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct DataTrack {
    /// `DTR_…`.
    pub sid: TrackSid,
    /// Unique for its publisher.
    pub name: String,
    /// Its `livekit.DataTrackInfo`, in protobuf.
    pub info: Vec<u8>,
}

/// What a participant has said about a data track.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct DataSubscription {
    /// The track's publisher.
    pub publisher: Identity,
    /// The handle in packets to this participant; `None`: it refuses the track.
    pub handle: Option<u16>,
}

/// A change of an [`Extension`].
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum ExtensionChange {
    /// Adds a data track with this handle.
    PublishData(u16, Arc<DataTrack>),
    /// Removes it.
    UnpublishData(u16),
    /// For each data track: its publisher, and whether it is wanted.
    SubscribeData(BTreeMap<TrackSid, (Identity, bool)>),
    /// Sets [`Extension::wants_all_data`].
    WantAllData,
    /// Sends the client to a room, which is created if need be.
    Move(CreateRoom),
    /// Shows the participant and its tracks in such a room too, under this sid.
    Forward(CreateRoom, ParticipantSid),
}

impl Participant {
    /// Whether it is a copy of a participant of another room.
    #[must_use]
    pub const fn is_forwarded(&self) -> bool {
        self.extension.forwarded_from.is_some()
    }

    /// Whether it publishes this data track.
    #[must_use]
    pub fn has_data_track(&self, sid: &TrackSid) -> bool {
        self.extension
            .data_tracks
            .values()
            .any(|track| track.sid == *sid)
    }

    /// Its handle for a data track; `None` unless it wants the track and may have it.
    #[must_use]
    pub fn data_handle(&self, publisher: &Self, track: &TrackSid) -> Option<u16> {
        let handle = self.extension.data_subscriptions.get(track)?.handle;
        handle.filter(|_| may_subscribe(self, publisher, track))
    }
}
