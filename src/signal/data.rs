//! Data messages between participants.
//!
//! Each client has a [`Port`], which turns its packets into [`DataOut`]s and passes it those of others. The node
//! runs the ports on its media threads, and a session steers its own with [`Command`]s. Per room, the node keeps a
//! [`Cache`] for replay and [`Nonces`] to deduplicate `SendData` calls.

mod cache;
mod packet;
mod port;
mod reader;
mod sender;

use bytes::Bytes;
use flotilla_model::id::{Identity, ParticipantSid, TrackSid};
use flotilla_model::participant::Participant;
use flotilla_model::room::Room;

use crate::media::Channel;

pub use cache::{Cache, CachedMessage, Nonces};
pub use packet::{
    Delegation, PacketError, Rewrite, RoutingFields, content, inspect, nonce, rewrite,
};
pub use port::{Command, Discards, Listing, Port, Start};
pub use reader::{Host, Incoming};
pub use sender::SenderContext;

/// A data message in transit between clients or nodes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DataOut {
    /// The sender's sid. Empty for the server API.
    pub from: ParticipantSid,
    /// The sender's identity, used to exclude the sender from the recipients.
    pub from_identity: Identity,
    /// The data channel on which the message is received and forwarded.
    pub channel: Channel,
    /// The recipients. An empty list means all participants except the sender.
    pub destinations: Vec<Identity>,
    /// The message's position among those of its [origin](Self::origin). 0 for a lossy message.
    pub sequence: u32,
    /// Set if a node has numbered the message, and not its sender.
    pub counter: Option<Counter>,
    /// Whether the payload lacks the sender and its number.
    pub is_anonymous: bool,
    /// Field number of the packet's content in `livekit.DataPacket`; see [`content`].
    pub content: u32,
    /// The encoded `livekit.DataPacket` for the recipients.
    pub payload: Bytes,
    /// The sender's encoded `ParticipantInfo`, for recipients that do not see the sender. Empty if
    /// all of them do.
    pub sender: Bytes,
}

/// Numbers the reliable messages of the server API, or of a client that does not do so.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Counter {
    /// Its name, which is unique in the cluster.
    pub origin: ParticipantSid,
    /// Orders the messages of different counters during a replay, in Unix microseconds.
    pub time: u64,
}

/// Byte range of the track handle in a data track packet's header.
const TRACK_HANDLE: std::ops::Range<usize> = 2..4;
const TRACK_HEADER_LEN: usize = 12;

impl DataOut {
    /// Returns the nonce that identifies the retries of a `SendData` call.
    #[must_use]
    pub fn api_nonce(&self) -> Option<[u8; 16]> {
        if self.from_identity.as_str().is_empty() {
            nonce(&self.payload)
        } else {
            None
        }
    }

    /// Creates a message without a sender or a number.
    #[must_use]
    pub fn new(channel: Channel, content: u32, payload: Bytes) -> Self {
        Self {
            from: "".into(),
            from_identity: "".into(),
            channel,
            destinations: Vec::new(),
            sequence: 0,
            counter: None,
            is_anonymous: false,
            content,
            payload,
            sender: Bytes::new(),
        }
    }

    /// Returns what has numbered the message. With [`Self::sequence`], it identifies the message in the cluster.
    #[must_use]
    pub fn origin(&self) -> &ParticipantSid {
        self.counter.as_ref().map_or(&self.from, |one| &one.origin)
    }

    /// Returns whether the payload has the number by which most SDKs drop repeats.
    #[must_use]
    pub const fn shows_number(&self) -> bool {
        self.counter.is_none() && !self.is_anonymous
    }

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
