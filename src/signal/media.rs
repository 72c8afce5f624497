//! The commands and events between a session and the media engine.
//!
//! `flotilla-signal` does not depend on `flotilla-media`, so `flotilla-node` converts these types
//! to and from the engine's equivalents.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_model::id::{Epoch, TrackSid};
pub use flotilla_model::media::{Channel, Quirks, Settings};
use flotilla_model::track::{Quality, Track, TrackCodec};

/// Identifies one of a client's peer connections.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Target {
    /// The publisher connection, which is the only one in signal protocol v1.
    Publisher,
    /// The subscriber connection of signal protocol v0.
    Subscriber,
}

/// The connection state that a client reports when it resumes on a new home node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Restore {
    /// The last SDP offer and answer of the connection on which the client receives.
    pub descriptions: Option<(String, String)>,
    /// The client's open data channels, as connection, channel and SCTP stream id.
    pub channels: Vec<(Target, Channel, u16)>,
    /// The highest sequence number up to which every node that serves the room has received the
    /// client's reliable data messages.
    pub sequence: u32,
}

/// A command for the media engine. `flotilla_media::command` has the details.
#[derive(Clone, Debug)]
pub enum Command {
    /// Creates the session's peer connections. In v0, the subscriber connection sends its offer
    /// immediately.
    CreatePeers {
        /// Whether the client uses one connection (v1) instead of two.
        single: bool,
        /// Whether data channels are pre-negotiated with fixed stream ids.
        negotiated_channels: bool,
        /// Codec workarounds for this client.
        quirks: Quirks,
        /// The connection state to restore, if the client keeps its peer connections after a
        /// takeover. In signal protocol v0, the subscriber's SDP offer is then delayed until
        /// [`Command::RestartIce`].
        restore: Option<Box<Restore>>,
    },
    /// Applies the client's SDP offer.
    Offer {
        /// The peer connection.
        target: Target,
        /// The offer's id.
        id: u32,
        /// The session description.
        sdp: String,
    },
    /// Applies the client's SDP answer.
    Answer {
        /// The peer connection.
        target: Target,
        /// The id of the corresponding offer.
        id: u32,
        /// The session description.
        sdp: String,
    },
    /// Sends a subscriber offer with new ICE credentials (v0 only).
    RestartIce,
    /// Restores the data channels of a single-connection client, which reports them only after
    /// [`Command::CreatePeers`].
    RestoreChannels {
        /// The client's open data channels, see [`Restore::channels`].
        channels: Vec<(Target, Channel, u16)>,
        /// The sequence number of the client's last reliable data message that all nodes have
        /// received. See [`Restore::sequence`].
        sequence: u32,
    },
    /// Fences the connection while another node may be serving the client. The engine sends nothing
    /// and accepts no data messages.
    SetQuiet {
        /// True to fence the connection, false to resume it.
        quiet: bool,
    },
    /// Adds a remote ICE candidate.
    Candidate {
        /// The peer connection.
        target: Target,
        /// The SDP candidate line.
        candidate: String,
    },
    /// Prepares to receive a published track.
    Publish {
        /// The track.
        track: Box<Track>,
        /// The publisher's epoch, a fencing token that increases when its home node changes or
        /// restarts.
        epoch: Epoch,
    },
    /// Removes a published track.
    Unpublish {
        /// The track's sid.
        track: TrackSid,
    },
    /// Mutes or unmutes a published track.
    SetMuted {
        /// The track's sid.
        track: TrackSid,
        /// Whether the track is muted.
        muted: bool,
    },
    /// Starts forwarding a track to this client.
    Subscribe {
        /// The track's sid.
        track: TrackSid,
        /// The stream id for the `msid` attribute.
        stream: String,
        /// The subscriber's track settings.
        settings: Settings,
    },
    /// Stops forwarding a track to this client.
    Unsubscribe {
        /// The track's sid.
        track: TrackSid,
    },
    /// Updates the settings of a subscription.
    SetSettings {
        /// The track's sid.
        track: TrackSid,
        /// The new settings.
        settings: Settings,
    },
    /// Sends a `DataPacket` to this client. In v0 it uses the subscriber connection.
    SendData {
        /// The data channel.
        channel: Channel,
        /// The encoded packet.
        payload: Bytes,
    },
}

/// An event from the media engine about this session's connections. `flotilla_media::event` has the
/// details.
#[derive(Clone, Debug)]
pub enum Event {
    /// An SDP answer is ready for the client.
    Answer {
        /// The peer connection.
        target: Target,
        /// The id of the corresponding offer.
        id: u32,
        /// The session description.
        sdp: String,
        /// The track of each media section, by MID.
        mid_to_track: BTreeMap<String, TrackSid>,
    },
    /// An SDP offer is ready for the client.
    Offer {
        /// The peer connection.
        target: Target,
        /// The offer's id.
        id: u32,
        /// The session description.
        sdp: String,
        /// The track of each media section, by MID.
        mid_to_track: BTreeMap<String, TrackSid>,
    },
    /// The client must send a new offer with more media sections.
    SectionsNeeded {
        /// Number of additional audio sections.
        audio: u32,
        /// Number of additional video sections.
        video: u32,
    },
    /// The engine rejected the client's session description.
    DescriptionRefused {
        /// The peer connection.
        target: Target,
        /// The reason for the rejection.
        reason: String,
    },
    /// The transport has connected.
    Connected {
        /// The peer connection.
        target: Target,
    },
    /// The client has closed the connection, usually because it is leaving.
    Closed {
        /// The peer connection.
        target: Target,
    },
    /// Transport failed.
    Failed {
        /// The peer connection.
        target: Target,
        /// The cause of the failure.
        reason: &'static str,
    },
    /// The engine restarted and lost the session's connections. They must not be restored from
    /// snapshots.
    Lost,
    /// The engine restarted, and the session's connections can be restored from snapshots.
    Restarted,
    /// The media engine reports new codec or layer details of a published track, such as its SSRCs.
    TrackDescribed {
        /// The track's sid.
        track: TrackSid,
        /// The updated encodings.
        codecs: Vec<TrackCodec>,
    },
    /// The first packet of a published track has arrived.
    TrackStarted {
        /// The track's sid.
        track: TrackSid,
    },
    /// The client stopped sending a published track: its new SDP offer marks the track's media
    /// section as inactive.
    TrackEnded {
        /// The track's sid.
        track: TrackSid,
    },
    /// First packet of a subscription was sent.
    SubscriptionStarted {
        /// The track's sid.
        track: TrackSid,
    },
    /// A subscription cannot start, because the client does not support the track's codec.
    CodecUnsupported {
        /// The track's sid.
        track: TrackSid,
    },
    /// Data channel is open.
    ChannelOpen {
        /// The peer connection that carries the channel. The session sends queued messages only
        /// once the channel is open on the client's receiving connection.
        target: Target,
        /// The data channel.
        channel: Channel,
    },
    /// A `DataPacket` from the client.
    Data {
        /// The data channel.
        channel: Channel,
        /// The encoded packet.
        payload: Bytes,
    },
    /// The highest quality that subscribers request for a published video track has changed.
    QualityWanted {
        /// The track's sid.
        track: TrackSid,
        /// The highest requested quality.
        quality: Quality,
    },
}
