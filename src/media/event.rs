//! Events that the media engine emits to client sessions and to the node's reconciler.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_model::id::{NodeId, TrackSid};
use flotilla_model::media::{ConnectionQuality, PathEvent};
use flotilla_model::track::{CodecRole, Quality, TrackCodec};
use flotilla_model::unit::Size;

use crate::backlog::Share;
use crate::codec::Codec;
use crate::command::{Channel, PeerId};
use crate::peer::credit::SendCredit;
use crate::peer::sctp::{LogUpdate, SentMessage, Unreplicated};
use crate::peer::snapshot::ConnectionSnapshot;

/// An event emitted by the engine.
#[derive(Clone, Debug)]
pub enum Event {
    /// The server's SDP answer to a client's offer.
    Answer {
        /// The peer connection being negotiated.
        peer: PeerId,
        /// The id of the SDP offer that this answers.
        id: u32,
        /// The SDP answer.
        sdp: String,
        /// The track sent on each media section, by MID.
        mid_to_track: BTreeMap<String, TrackSid>,
    },
    /// The server's SDP offer for the subscriber connection, in dual peer connection mode.
    Offer {
        /// The peer connection being negotiated.
        peer: PeerId,
        /// The server's offer id.
        id: u32,
        /// The SDP offer.
        sdp: String,
        /// The track sent on each media section, by MID.
        mid_to_track: BTreeMap<String, TrackSid>,
    },
    /// A standby candidate to send to the client (RFC 8838).
    Candidate {
        /// The peer connection that the candidate belongs to.
        peer: PeerId,
        /// Index and MID of the media section that has the transport.
        section: (u32, String),
        /// The candidate in SDP syntax.
        candidate: String,
    },
    /// A client in single peer connection mode must send a new SDP offer, with additional media
    /// sections for receiving. `audio` and `video` are both 0 if the client already has enough
    /// unused sections.
    SectionsNeeded {
        /// The peer connection to renegotiate.
        peer: PeerId,
        /// Number of audio media sections (m-lines) to add.
        audio: u32,
        /// Number of video media sections (m-lines) to add.
        video: u32,
    },
    /// The engine rejected a client's offer or answer.
    DescriptionRefused {
        /// The peer connection being negotiated.
        peer: PeerId,
        /// The id of the offer or answer.
        id: u32,
        /// The reason for the rejection.
        reason: String,
    },
    /// ICE and DTLS are up (first time or again after an ICE restart).
    Connected {
        /// The peer connection that was established.
        peer: PeerId,
    },
    /// The client closed the peer connection, usually because it left the room.
    Closed {
        /// The peer connection that was closed.
        peer: PeerId,
    },
    /// The connection failed, for example because ICE consent expired or the DTLS handshake failed.
    Failed {
        /// The peer connection that failed.
        peer: PeerId,
        /// The cause of the failure.
        reason: &'static str,
    },
    /// A report about the client's network path.
    Path {
        /// The peer connection that uses the path.
        peer: PeerId,
        /// The report.
        event: PathEvent,
    },
    /// A published track's encodings changed, because its media section was negotiated or an SSRC
    /// was learned.
    TrackDescribed {
        /// The publisher's peer connection.
        peer: PeerId,
        /// The track whose encodings changed.
        track: TrackSid,
        /// The track's current encodings.
        codecs: Vec<TrackCodec>,
    },
    /// A publisher sends another codec than its track's description has. The engine handles this
    /// event itself, and emits [`Event::TrackDescribed`].
    CodecReceived {
        /// The publisher's peer connection.
        peer: PeerId,
        /// The media section on which the packet arrived.
        mid: String,
        /// The packet's codec.
        codec: Codec,
    },
    /// First media packet of a track arrived.
    TrackStarted {
        /// The publisher's peer connection.
        peer: PeerId,
        /// The track that received its first packet.
        track: TrackSid,
    },
    /// The client stopped sending a published track: a new SDP offer marked the track's media
    /// section as inactive.
    TrackEnded {
        /// The publisher's peer connection.
        peer: PeerId,
        /// The track that ended.
        track: TrackSid,
    },
    /// First media packet of a subscription was sent.
    SubscriptionStarted {
        /// The subscriber's peer connection.
        peer: PeerId,
        /// The subscribed track.
        track: TrackSid,
    },
    /// The publisher's next packets reach a visible subscriber, on any node. Emitted once per track.
    TrackSubscribed {
        /// The publisher's peer connection.
        peer: PeerId,
        /// The published track.
        track: TrackSid,
    },
    /// A key frame shows a new picture size for a layer of a WHIP publisher.
    LayerMeasured {
        /// The publisher's peer connection.
        peer: PeerId,
        /// The published track.
        track: TrackSid,
        /// The layer's RID; empty without simulcast.
        rid: String,
        /// The picture size in pixels.
        size: Size,
    },
    /// A published H.264 track has B-frames, which WebRTC decoders do not support. Emitted once.
    BFrames {
        /// The publisher's peer connection.
        peer: PeerId,
        /// The published track.
        track: TrackSid,
    },
    /// A video subscription has paused for lack of bandwidth, or is active again.
    StreamState {
        /// The subscriber's peer connection.
        peer: PeerId,
        /// The subscribed track.
        track: TrackSid,
        /// False if the track is active again.
        is_paused: bool,
    },
    /// The quality of a peer connection has reached another level. It starts as excellent.
    ConnectionQuality {
        /// The measured peer connection.
        peer: PeerId,
        /// The new quality.
        quality: ConnectionQuality,
    },
    /// The connection quality of a subscribed track's publisher is first known, or has changed.
    PublisherQuality {
        /// The subscriber's peer connection.
        peer: PeerId,
        /// The subscribed track.
        track: TrackSid,
        /// The publisher's quality.
        quality: ConnectionQuality,
    },
    /// A subscribed track is not sent, because the client does not support its codec.
    CodecUnsupported {
        /// The subscriber's peer connection.
        peer: PeerId,
        /// The track with the unsupported codec.
        track: TrackSid,
    },
    /// The client is too far behind on its reliable channel, and gets no further message on it.
    DataOverrun {
        /// The peer connection that owns the data channel.
        peer: PeerId,
    },
    /// A data channel is open both ways.
    ChannelOpen {
        /// The peer connection that owns the data channel.
        peer: PeerId,
        /// The data channel that opened.
        channel: Channel,
    },
    /// A message arrived on a data channel.
    Data {
        /// The sender's peer connection.
        peer: PeerId,
        /// The data channel that the message arrived on.
        channel: Channel,
        /// `livekit.DataPacket` bytes.
        payload: Bytes,
        /// Keep it until the other nodes that need the message have it.
        unreplicated: Option<Unreplicated>,
        /// Flow control guard. Keep it until the message is delivered to all recipients
        /// ([`crate::command::Command::SendData`]). The sender is throttled while too many of its
        /// bytes are undelivered.
        share: Share,
    },
    /// A connection's receive log has changed. Answer with [`crate::command::Command::ConfirmLog`].
    Log {
        /// The sender's peer connection.
        peer: PeerId,
        /// What the standbys must store.
        update: Box<LogUpdate>,
    },
    /// A message with [`crate::peer::sctp::Tracking::is_reported`] has left. Tell the standbys at once.
    Sent {
        /// The recipient's peer connection.
        peer: PeerId,
        /// The message and its TSN.
        sent: SentMessage,
    },
    /// Asks the session for [`crate::command::Command::Echo`], once it has handled the earlier events. The delay
    /// sets the pace of large offers.
    Echo {
        /// The session's peer connection.
        peer: PeerId,
    },
    /// Audio levels of recently active local tracks, emitted a few times per second.
    AudioLevels {
        /// The level of each track, from 0 (became silent) to 1 (loudest).
        levels: Vec<(TrackSid, f32)>,
    },
    /// Subscribers now need a different maximum quality of a locally published video track
    /// (dynacast). Subscribers on all nodes count.
    QualityWanted {
        /// The publisher's peer connection.
        peer: PeerId,
        /// The published video track.
        track: TrackSid,
        /// Which of the track's codecs the quality applies to.
        role: CodecRole,
        /// The highest requested quality, or `Off` if no subscriber needs the video.
        quality: Quality,
    },
    /// The state that another node needs to restore this connection, including its keys.
    ///
    /// Emitted on connect, on a new SSRC or sequence number rollover, and every
    /// `EngineConfig::checkpoint_interval` during traffic.
    Checkpoint {
        /// The peer connection that the takeover checkpoint describes.
        peer: PeerId,
        /// The state of the connection.
        snapshot: Box<ConnectionSnapshot>,
        /// The highest SRTP indices that are safe to send once this takeover checkpoint is stored.
        /// Pass them back in [`Command::GrantCredit`](crate::command::Command::GrantCredit).
        credit: SendCredit,
        /// How soon the standbys need it.
        urgency: Urgency,
    },
    /// The first packet of a relayed track arrived from another node. Reported for the admin
    /// interface.
    RelayStarted {
        /// The relayed track.
        track: TrackSid,
        /// The source node.
        from: NodeId,
    },
}

/// How soon the standbys need a checkpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Urgency {
    /// Their last one is still good, so only a new standby needs it. It lacks the path.
    Routine,
    /// Counters have advanced, so it may wait for a link's next batch.
    Periodic,
    /// A takeover would miss something without it, such as a new stream.
    Urgent,
}
