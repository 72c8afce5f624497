//! Data tracks and the subscriptions to them, as stored in a [`Participant`].

use std::collections::BTreeMap;
use std::sync::Arc;

use minicbor::{Decode, Encode};

use crate::encoding::adapter;
use crate::id::{Identity, TrackSid};
use crate::participant::Participant;
use crate::routing::may_subscribe;

/// A data track: a stream of application frames on the data channel `_data_track`.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct DataTrack {
    /// Track sid (`DTR_…`).
    #[n(0)]
    pub sid: TrackSid,
    /// Track name, unique per publisher.
    #[n(1)]
    pub name: String,
    /// The protobuf-encoded `livekit.DataTrackInfo`.
    #[cbor(n(2), with = "minicbor::bytes")]
    pub info: Vec<u8>,
}

/// A participant's subscription state for one data track.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct DataSubscription {
    /// The track's publisher.
    #[n(0)]
    pub publisher: Identity,
    /// The number that identifies the track in packets to the subscriber, or `None` after an
    /// unsubscribe.
    #[n(1)]
    pub handle: Option<u16>,
}

/// A change of a participant's data tracks or data subscriptions.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub enum DataTrackChange {
    /// Adds a data track. The number is the handle that identifies the track in the publisher's
    /// packets.
    #[n(0)]
    Publish(
        #[n(0)] u16,
        #[cbor(n(1), with = "adapter")] Arc<DataTrack>,
        /// The proposer's limit on the participant's data tracks.
        #[cbor(n(2), tag(11))]
        Option<u32>,
    ),
    /// Removes the data track that this handle identifies in the publisher's packets.
    #[n(1)]
    Unpublish(#[n(0)] u16),
    /// Updates subscriptions. Maps each data track to its publisher and whether to subscribe.
    #[n(2)]
    Subscribe(#[n(0)] BTreeMap<TrackSid, (Identity, bool)>),
    /// Subscribes to all data tracks by default ([`Participant::wants_all_data`]).
    #[n(3)]
    SubscribeAll,
}

impl Participant {
    /// Whether the participant publishes this data track.
    #[must_use]
    pub fn has_data_track(&self, sid: &TrackSid) -> bool {
        self.data_tracks.values().any(|track| track.sid == *sid)
    }

    /// Returns the handle that identifies a data track in packets to this participant. `None` if
    /// the participant is not subscribed or lacks permission.
    #[must_use]
    pub fn data_handle(&self, publisher: &Self, track: &TrackSid) -> Option<u16> {
        let handle = self.data_subscriptions.get(track)?.handle;
        if may_subscribe(self, publisher, track) {
            handle
        } else {
            None
        }
    }
}
