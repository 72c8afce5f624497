//! Events from the engine, for a peer's session or for the reconciler.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_model::id::{NodeId, TrackSid};
use flotilla_model::track::{Quality, TrackCodec};

use crate::backlog::Share;
use crate::command::{Channel, PeerId};
use crate::takeover::credit::SendCredit;
use crate::takeover::snapshot::ConnectionSnapshot;

/// An event emitted by the engine.
#[derive(Clone, Debug)]
pub enum Event {
    /// Answer to a client's offer.
    Answer {
        /// The peer connection.
        peer: PeerId,
        /// The id of the answered offer.
        id: u32,
        /// The SDP answer.
        sdp: String,
        /// The track sent on each media section, by MID.
        mid_to_track: BTreeMap<String, TrackSid>,
    },
    /// Offer to a client (v0 subscriber).
    Offer {
        /// The peer connection.
        peer: PeerId,
        /// The server's offer id.
        id: u32,
        /// The SDP offer.
        sdp: String,
        /// The track sent on each media section, by MID.
        mid_to_track: BTreeMap<String, TrackSid>,
    },
    /// A v1 client must send a new SDP offer, with this many additional media sections for
    /// receiving. `audio` and `video` are both 0 if the client already has enough unused sections.
    SectionsNeeded {
        /// The peer connection.
        peer: PeerId,
        /// Number of additional audio sections.
        audio: u32,
        /// Number of additional video sections.
        video: u32,
    },
    /// The engine rejected a client's offer or answer.
    DescriptionRefused {
        /// The peer connection.
        peer: PeerId,
        /// The id of the offer or answer.
        id: u32,
        /// The reason for the rejection.
        reason: String,
    },
    /// ICE and DTLS are up (first time or again after an ICE restart).
    Connected {
        /// The peer connection.
        peer: PeerId,
    },
    /// The client closed the peer connection, usually because it left the room.
    Closed {
        /// The peer connection.
        peer: PeerId,
    },
    /// The connection failed, for example because ICE consent expired or the DTLS handshake failed.
    Failed {
        /// The peer connection.
        peer: PeerId,
        /// The cause of the failure.
        reason: &'static str,
    },
    /// A published track's encodings changed, because its media section was negotiated or an SSRC
    /// was learned.
    TrackDescribed {
        /// Publisher's peer.
        peer: PeerId,
        /// The sid of the track.
        track: TrackSid,
        /// The track's current encodings.
        codecs: Vec<TrackCodec>,
    },
    /// First media packet of a track arrived.
    TrackStarted {
        /// Publisher's peer.
        peer: PeerId,
        /// The sid of the track.
        track: TrackSid,
    },
    /// The client no longer sends a published track: its section went inactive in a later offer.
    TrackEnded {
        /// Publisher's peer.
        peer: PeerId,
        /// The sid of the track.
        track: TrackSid,
    },
    /// First media packet of a subscription was sent.
    SubscriptionStarted {
        /// The peer connection.
        peer: PeerId,
        /// The sid of the track.
        track: TrackSid,
    },
    /// A subscribed track is not sent, because the client does not support its codec.
    CodecUnsupported {
        /// The peer connection.
        peer: PeerId,
        /// The sid of the track.
        track: TrackSid,
    },
    /// A data channel is open both ways.
    ChannelOpen {
        /// The peer connection.
        peer: PeerId,
        /// The data channel.
        channel: Channel,
    },
    /// A message arrived on a data channel.
    Data {
        /// The peer connection.
        peer: PeerId,
        /// The data channel.
        channel: Channel,
        /// `livekit.DataPacket` bytes.
        payload: Bytes,
        /// The number to pass to [`crate::command::Command::DataReplicated`] once the message is
        /// replicated or needs no replication. 0 if no confirmation is expected.
        number: u64,
        /// Guard that counts the message in its sender's backlog. Hold it until all recipients have
        /// the message ([`crate::command::Command::SendData`]). The sender is throttled while its
        /// backlog is too large.
        share: Share,
    },
    /// Audio levels of recently active local tracks, emitted a few times per second.
    AudioLevels {
        /// The level of each track, from 0 (became silent) to 1 (loudest).
        levels: Vec<(TrackSid, f32)>,
    },
    /// The highest requested quality of a locally published video track has changed. Subscribers on
    /// all nodes count.
    QualityWanted {
        /// Publisher's peer.
        peer: PeerId,
        /// The sid of the track.
        track: TrackSid,
        /// The highest requested quality, or `Off` if no subscriber needs the video.
        quality: Quality,
    },
    /// The state that another node needs to restore this connection, including its keys.
    ///
    /// Emitted on connect, on a new SSRC or sequence number rollover, and every
    /// `EngineConfig::checkpoint_interval` during traffic.
    Checkpoint {
        /// The peer connection.
        peer: PeerId,
        /// The state of the connection.
        snapshot: Box<ConnectionSnapshot>,
        /// The SRTP index limits that this checkpoint allows. Pass them back in
        /// [`Command::GrantCredit`](crate::command::Command::GrantCredit).
        credit: SendCredit,
    },
    /// The first packet of a relayed track arrived from another node. Reported for the admin
    /// interface.
    RelayStarted {
        /// The sid of the track.
        track: TrackSid,
        /// The source node.
        from: NodeId,
    },
}
