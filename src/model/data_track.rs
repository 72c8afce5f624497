//! Data tracks and the subscriptions to them, as stored in a [`Participant`].

use std::collections::BTreeMap;
use std::sync::Arc;

use minicbor::{Decode, Encode};

use crate::encoding::adapter;
use crate::id::{Identity, TrackSid};
use crate::participant::Participant;
use crate::placement::may_subscribe;

/// A stream of frames on the channel `_data_track`.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct DataTrack {
    /// `DTR_…`.
    #[n(0)]
    pub sid: TrackSid,
    /// Unique for its publisher.
    #[n(1)]
    pub name: String,
    /// Its `livekit.DataTrackInfo`, in protobuf.
    #[cbor(n(2), with = "minicbor::bytes")]
    pub info: Vec<u8>,
}

/// What a participant has said about a data track.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct DataSubscription {
    /// The track's publisher.
    #[n(0)]
    pub publisher: Identity,
    /// The handle in packets to this participant; `None`: it refuses the track.
    #[n(1)]
    pub handle: Option<u16>,
}

/// A change of a participant's data tracks or data subscriptions.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub enum DataTrackChange {
    /// Adds a data track with this handle.
    #[n(0)]
    Publish(#[n(0)] u16, #[cbor(n(1), with = "adapter")] Arc<DataTrack>),
    /// Removes the data track with this handle.
    #[n(1)]
    Unpublish(#[n(0)] u16),
    /// For each data track: its publisher, and whether it is wanted.
    #[n(2)]
    Subscribe(#[n(0)] BTreeMap<TrackSid, (Identity, bool)>),
    /// Sets [`Participant::wants_all_data`].
    #[n(3)]
    SubscribeAll,
}

impl Participant {
    /// Whether it publishes this data track.
    #[must_use]
    pub fn has_data_track(&self, sid: &TrackSid) -> bool {
        self.data_tracks.values().any(|track| track.sid == *sid)
    }

    /// Its handle for a data track; `None` unless it wants the track and may have it.
    #[must_use]
    pub fn data_handle(&self, publisher: &Self, track: &TrackSid) -> Option<u16> {
        let handle = self.data_subscriptions.get(track)?.handle;
        handle.filter(|_| may_subscribe(self, publisher, track))
    }
}
