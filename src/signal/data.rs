//! Data messages between participants.
//!
//! `session::data` turns a client's packet into a [`DataOut`]. The node delivers it to the room's
//! sessions on all nodes, and each session filters by destination. Per room, the node keeps a
//! [`Cache`] for replay and [`Nonces`] to deduplicate `SendData` calls.

mod cache;
mod packet;

use bytes::Bytes;
use flotilla_model::id::{Identity, ParticipantSid, TrackSid};
use flotilla_model::participant::Participant;
use flotilla_model::room::Room;

use crate::media::Channel;

pub use cache::{Cache, CachedMessage, Nonces};
pub use packet::{
    Delegation, PacketError, Rewrite, RoutingFields, content, inspect, nonce, rewrite,
};

/// A data message in transit between sessions or nodes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DataOut {
    /// The sender's sid. Empty for the server API and for hidden senders.
    pub from: ParticipantSid,
    /// The sender's identity, used to exclude the sender from the recipients.
    pub from_identity: Identity,
    /// The data channel on which the message is received and forwarded.
    pub channel: Channel,
    /// The recipients. An empty list means all participants except the sender.
    pub destinations: Vec<Identity>,
    /// The sequence number that the sender gave the message, or 0 for an unnumbered message.
    /// Receivers use it to drop duplicates.
    pub sequence: u32,
    /// Field number of the packet's content in `livekit.DataPacket`; see [`content`].
    pub content: u32,
    /// The encoded `livekit.DataPacket` for the recipients.
    pub payload: Bytes,
    /// The sender's encoded `ParticipantInfo`, for recipients that do not see the sender. Empty if
    /// all of them do.
    pub sender: Bytes,
}

/// Byte range of the track handle in a data track packet's header.
pub(crate) const TRACK_HANDLE: std::ops::Range<usize> = 2..4;
const TRACK_HEADER_LEN: usize = 12;

impl DataOut {
    /// Returns whether the message can be replayed after a join or takeover. It must be reliable
    /// and have a sequence number.
    #[must_use]
    pub fn is_replayable(&self) -> bool {
        self.sequence != 0 && self.channel == Channel::Reliable
    }

    /// Looks up the publisher and track of a data track packet in `room`.
    #[must_use]
    pub fn data_track<'a>(&self, room: &'a Room) -> Option<(&'a Participant, &'a TrackSid)> {
        let handle =
            u16::from_be_bytes(*self.payload.get(..TRACK_HEADER_LEN)?[TRACK_HANDLE].first_chunk()?);
        let publisher = room
            .participants
            .get(&self.from_identity)
            .filter(|one| one.sid == self.from)?;
        Some((publisher, &publisher.data_tracks.get(&handle)?.sid))
    }

    /// Returns a predicate that tests whether a participant receives this message. Unlike
    /// [`Self::is_for`], it limits data track packets to the track's subscribers.
    pub fn recipients<'a>(&'a self, room: Option<&'a Room>) -> impl Fn(&Identity) -> bool + 'a {
        let is_of_track = self.channel == Channel::DataTrack;
        let source = match room {
            Some(room) if is_of_track => self.data_track(room),
            _ => None,
        };
        let handle = move |identity: &Identity| {
            room?
                .participants
                .get(identity)?
                .data_handle(source?.0, source?.1)
        };
        move |identity| self.is_for(identity) && (!is_of_track || handle(identity).is_some())
    }

    /// Returns whether the message is addressed to `identity`.
    #[must_use]
    pub fn is_for(&self, identity: &Identity) -> bool {
        self.from_identity != *identity
            && (self.destinations.is_empty() || self.destinations.contains(identity))
    }
}
