//! Data messages between participants.
//!
//! `session::data` rewrites what a client sends into a [`DataOut`], which the shell hands to every
//! session of the room here and on other nodes; those pick what is for them. The node keeps one
//! [`Cache`] per room for those who have just joined and one [`Nonces`] for the API's `SendData`.

mod cache;
mod packet;

use bytes::Bytes;
use flotilla_model::id::{Identity, ParticipantSid, TrackSid};
use flotilla_model::participant::Participant;
use flotilla_model::room::Room;

use crate::media::Channel;

pub use cache::{Cache, Nonces, Sent};
pub use packet::{Inspected, PacketError, Rewrite, content, inspect, nonce, rewrite};

/// A data message on its way to others, as one node tells another.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DataOut {
    /// Who sent it; empty if the API did or if the sender is hidden.
    pub from: ParticipantSid,
    /// Its identity, by which a session knows its own messages.
    pub from_identity: Identity,
    /// Channel it came on and goes out on.
    pub channel: Channel,
    /// Who is to get it; empty: everybody else.
    pub destinations: Vec<Identity>,
    /// The sender's number of it, 0 if it has none. Receivers take each number once.
    pub sequence: u32,
    /// Field number of the packet's content in `livekit.DataPacket`; see [`content`].
    pub content: u32,
    /// The `livekit.DataPacket` as it goes out.
    pub payload: Bytes,
}

/// Where a data track's packet has its handle, and the least length of such a packet.
pub(crate) const TRACK_HANDLE: std::ops::Range<usize> = 2..4;
const TRACK_HEADER_LEN: usize = 12;

impl DataOut {
    /// Whether it is reliable and has its sender's number. Only such messages are sent again.
    #[must_use]
    pub fn is_numbered(&self) -> bool {
        self.sequence != 0 && self.channel == Channel::Reliable
    }

    /// For a packet of a data track: its publisher and track in a room.
    #[must_use]
    pub fn data_track<'a>(&self, room: &'a Room) -> Option<(&'a Participant, &'a TrackSid)> {
        let handle =
            u16::from_be_bytes(*self.payload.get(..TRACK_HEADER_LEN)?[TRACK_HANDLE].first_chunk()?);
        let publisher = room
            .participants
            .get(&self.from_identity)
            .filter(|one| one.sid == self.from)?;
        Some((
            publisher,
            &publisher.extension.data_tracks.get(&handle)?.sid,
        ))
    }

    /// As [`Self::is_for`], but a data track's packet is only for its subscribers.
    pub fn audience<'a>(&'a self, room: Option<&'a Room>) -> impl Fn(&Identity) -> bool + 'a {
        let is_of_track = self.channel == Channel::DataTrack;
        let source = room
            .filter(|_| is_of_track)
            .and_then(|room| self.data_track(room));
        let handle = move |identity: &Identity| {
            room?
                .participants
                .get(identity)?
                .data_handle(source?.0, source?.1)
        };
        move |identity| self.is_for(identity) && (!is_of_track || handle(identity).is_some())
    }

    /// Whether this participant is to get it.
    #[must_use]
    pub fn is_for(&self, identity: &Identity) -> bool {
        self.from_identity != *identity
            && (self.destinations.is_empty() || self.destinations.contains(identity))
    }
}
