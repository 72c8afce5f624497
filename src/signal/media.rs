//! The commands and events between a session and the media engine.
//!
//! `flotilla-signal` does not depend on `flotilla-media`, so `flotilla-node` converts these types
//! to and from the engine's equivalents.

use std::collections::BTreeMap;

use flotilla_model::id::{Epoch, TrackSid};
pub use flotilla_model::media::{
    CandidateProtocol, Channel, ConnectionQuality, PathEvent, Quirks, Settings, Withheld,
};
use flotilla_model::track::{Quality, Track, TrackCodec};
use flotilla_model::unit::Size;

/// Identifies one of a client's peer connections.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Target {
    /// The publisher peer connection. In single peer connection mode, it also carries the
    /// subscriptions.
    Publisher,
    /// The subscriber peer connection, which exists only in dual peer connection mode.
    Subscriber,
}

/// The connection state that a client reports when it resumes on a new home node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Restore {
    /// The last SDP offer and answer of the connection on which the client receives.
    pub descriptions: Option<(String, String)>,
    /// The client's open data channels, as connection, channel and SCTP stream id.
    pub channels: Vec<(Target, Channel, u16)>,
    /// Sequence number up to which every node of the room has received the client's reliable data
    /// messages.
    pub sequence: u32,
}

/// A command for the media engine. `flotilla_media::command` has the details.
#[derive(Clone, Debug)]
pub enum Command {
    /// Creates the session's peer connections. In dual peer connection mode, the server immediately
    /// sends the subscriber connection's SDP offer.
    CreatePeers {
        /// Whether the client uses one peer connection instead of two.
        single: bool,
        /// Whether data channels are pre-negotiated with fixed stream ids.
        negotiated_channels: bool,
        /// Codec workarounds for this client.
        quirks: Quirks,
        /// The connection state to restore, if the client keeps its peer connections after a
        /// takeover. In dual peer connection mode, the subscriber's SDP offer is then delayed until
        /// [`Command::RestartIce`].
        restore: Option<Box<Restore>>,
    },
    /// Applies the client's SDP offer.
    Offer {
        /// The peer connection that the offer applies to.
        target: Target,
        /// The client's id for the offer, which the answer echoes.
        id: u32,
        /// The SDP text of the offer.
        sdp: String,
    },
    /// Applies the client's SDP answer.
    Answer {
        /// The peer connection that the answer applies to.
        target: Target,
        /// The id of the corresponding offer.
        id: u32,
        /// The SDP text of the answer.
        sdp: String,
    },
    /// Restarts the ICE timeouts, because an ICE restart follows. In dual peer connection mode, also
    /// sends an SDP offer with new ICE credentials for the subscriber connection.
    RestartIce,
    /// Assigns a protocol to the client, which changes its path at the next ICE restart.
    SetCandidateProtocol(CandidateProtocol),
    /// Passes on the first `SyncState` after a takeover, if it arrives after [`Command::CreatePeers`].
    CorrectPeers(Box<Restore>),
    /// Stops offers until the client resumes.
    PauseNegotiation,
    /// Allows offers again, for a client that has a signal connection and will not restart ICE.
    ContinueNegotiation,
    /// Makes a peer connection appear broken to the client, until [`Command::RestartIce`].
    Withhold(Target, Withheld),
    /// Suspends the peer connections while another node may be serving the client. The media engine
    /// then sends nothing and accepts no data messages.
    SetSuspended {
        /// True to suspend the peer connections, false to resume them.
        suspended: bool,
    },
    /// Sets the connection quality that the subscribers of the client's tracks learn.
    SetConnectionQuality(ConnectionQuality),
    /// Adds a remote ICE candidate.
    Candidate {
        /// The peer connection that the candidate belongs to.
        target: Target,
        /// The SDP candidate line.
        candidate: String,
    },
    /// Prepares to receive a published track.
    Publish {
        /// The track that the client will send, with its codecs and layers.
        track: Box<Track>,
        /// The publisher's epoch, a fencing token that increases when its home node changes or
        /// restarts.
        epoch: Epoch,
    },
    /// Removes a published track.
    Unpublish {
        /// The track to remove.
        track: TrackSid,
    },
    /// Mutes or unmutes a published track.
    SetMuted {
        /// The track to mute or unmute.
        track: TrackSid,
        /// Whether the track is muted.
        muted: bool,
    },
    /// Describes the track of the next [`Self::Subscribe`], for a client that cannot renegotiate.
    DescribeTrack {
        /// The track's record.
        track: Box<Track>,
    },
    /// Starts forwarding a track to this client.
    Subscribe {
        /// The track to forward.
        track: TrackSid,
        /// The stream id for the `msid` attribute.
        stream: String,
        /// The subscriber's track settings.
        settings: Settings,
    },
    /// Stops forwarding a track to this client.
    Unsubscribe {
        /// The track to stop forwarding.
        track: TrackSid,
    },
    /// Updates the settings of a subscription.
    SetSettings {
        /// The subscribed track that the settings apply to.
        track: TrackSid,
        /// The subscriber's new settings for the track.
        settings: Settings,
    },
}

/// An event from the media engine about this session's connections. `flotilla_media::event` has the
/// details.
#[derive(Clone, Debug)]
pub enum Event {
    /// An SDP answer is ready for the client.
    Answer {
        /// The peer connection that the answer applies to.
        target: Target,
        /// The id of the corresponding offer.
        id: u32,
        /// The SDP text of the answer.
        sdp: String,
        /// The track of each SDP media section (m-line), by MID.
        mid_to_track: BTreeMap<String, TrackSid>,
    },
    /// An SDP offer is ready for the client.
    Offer {
        /// The peer connection that the offer applies to.
        target: Target,
        /// The server's id for the offer, which the client's answer echoes.
        id: u32,
        /// The SDP text of the offer.
        sdp: String,
        /// The track of each SDP media section (m-line), by MID.
        mid_to_track: BTreeMap<String, TrackSid>,
    },
    /// A local ICE candidate to send to the client.
    Candidate {
        /// The peer connection that the candidate belongs to.
        target: Target,
        /// Index and MID of the media section that has the transport.
        section: (u32, String),
        /// The candidate in SDP syntax.
        candidate: String,
    },
    /// The client must send a new SDP offer with more media sections (m-lines) for its
    /// subscriptions.
    SectionsNeeded {
        /// Number of additional audio m-lines.
        audio: u32,
        /// Number of additional video m-lines.
        video: u32,
    },
    /// The media engine rejected the client's SDP offer or answer.
    DescriptionRefused {
        /// The peer connection that the rejected SDP was for.
        target: Target,
        /// The reason for the rejection.
        reason: String,
    },
    /// A peer connection is established.
    Connected {
        /// The peer connection that is established.
        target: Target,
    },
    /// The client has closed the connection, usually because it is leaving.
    Closed {
        /// The peer connection that the client closed.
        target: Target,
    },
    /// The transport of a peer connection has failed.
    Failed {
        /// The peer connection that failed.
        target: Target,
        /// The cause of the failure.
        reason: &'static str,
    },
    /// A report about the network path of a peer connection.
    Path(Target, PathEvent),
    /// The media engine restarted and lost the session's peer connections. They must not be
    /// restored from connection snapshots.
    Lost,
    /// The media engine restarted, and the session's peer connections can be restored from
    /// connection snapshots.
    Restarted,
    /// The media engine reports new codec or layer details of a published track, such as its SSRCs.
    TrackDescribed {
        /// The track whose codecs or layers changed.
        track: TrackSid,
        /// The updated encodings.
        codecs: Vec<TrackCodec>,
    },
    /// The first packet of a published track has arrived.
    TrackStarted {
        /// The track that received its first packet.
        track: TrackSid,
    },
    /// The client stopped sending a published track: its new SDP offer marks the track's media
    /// section as inactive.
    TrackEnded {
        /// The track that the client stopped sending.
        track: TrackSid,
    },
    /// The client's next packets of a published track reach a visible subscriber.
    TrackSubscribed {
        /// The track that has its first subscriber.
        track: TrackSid,
    },
    /// The first packet of a subscribed track was sent to the client.
    SubscriptionStarted {
        /// The track that is now being forwarded.
        track: TrackSid,
    },
    /// A key frame shows a new picture size for a layer of a WHIP publisher.
    LayerMeasured {
        /// The published track.
        track: TrackSid,
        /// The layer's RID; empty without simulcast.
        rid: String,
        /// The picture size in pixels.
        size: Size,
    },
    /// A published H.264 track has B-frames, which WebRTC decoders do not support. Emitted once.
    BFrames {
        /// The published track.
        track: TrackSid,
    },
    /// A video subscription has paused for lack of bandwidth, or is active again.
    StreamState {
        /// The subscribed track.
        track: TrackSid,
        /// False if the track is active again.
        is_paused: bool,
    },
    /// The quality of one of the client's peer connections has reached another level.
    ConnectionQuality(Target, ConnectionQuality),
    /// The connection quality of a subscribed track's publisher is first known, or has changed.
    PublisherQuality(TrackSid, ConnectionQuality),
    /// A subscription cannot start, because the client does not support the track's codec.
    CodecUnsupported {
        /// The track with the unsupported codec.
        track: TrackSid,
    },
    /// The client is too far behind on its reliable channel, and gets no further message on it.
    DataOverrun,
    /// A data channel to the client has opened.
    ChannelOpen {
        /// The peer connection that carries the channel. The session sends queued messages only
        /// once the channel is open on the client's receiving connection.
        target: Target,
        /// The data channel that opened.
        channel: Channel,
    },
    /// The highest quality that subscribers request for a published video track has changed.
    QualityWanted {
        /// The video track whose requested quality changed.
        track: TrackSid,
        /// Which of the track's codecs the quality applies to.
        role: flotilla_model::track::CodecRole,
        /// The highest requested quality.
        quality: Quality,
    },
}
