//! Commands to the engine. The shard thread passes them in from sessions and from the reconciler.

use std::net::SocketAddr;

use bytes::Bytes;
use flotilla_model::id::{BootId, Epoch, NodeId, TrackSid};
pub use flotilla_model::media::{Channel, Quirks, Settings};
use flotilla_model::track::{Kind, Track};

use crate::backlog::Share;
use crate::peer::sdp::Parsed;
use crate::takeover::credit::SendCredit;
use crate::takeover::snapshot::{ParsedSnapshot, TransportSnapshot};

/// Identifies a peer connection. The engine's caller assigns the id, which is unique within a
/// process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct PeerId(pub u64);

/// Which peer connection of LiveKit's protocol this is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PeerRole {
    /// v0 publisher connection: the client offers and sends its tracks.
    Publisher,
    /// v0 subscriber connection: the server offers, sends subscribed tracks and opens the data
    /// channels.
    Subscriber,
    /// v1: one connection for publishing and subscribing. The client always offers.
    Single,
}

/// The state of a peer connection at its previous home.
///
/// The client keeps its media sections and data channels. It also keeps its DTLS session, unless
/// the server's fingerprint changes.
#[derive(Clone, Debug)]
pub struct Restore {
    /// The DTLS and SRTP state, or `None` if the keys are unavailable. Without keys, the engine
    /// forces a new handshake by presenting `EngineConfig::fresh_certificate`.
    pub transport: Option<TransportSnapshot>,
    /// The last SDP offer and answer between the client and its previous home. `None` if no
    /// exchange completed. Also `None` for a v0 publisher, whose next offer describes all its media
    /// sections.
    pub descriptions: Option<(Parsed, Parsed)>,
    /// Data channels that are open at the client, with their SCTP stream ids.
    pub channels: Vec<(Channel, u16)>,
    /// Sequence number of the last reliable data message forwarded from this client. When the next
    /// message in that sequence arrives, the engine learns the client's position in the SCTP
    /// stream.
    pub sequence: u32,
}

/// A command to the engine.
#[derive(Clone, Debug)]
pub enum Command {
    /// Creates a peer connection.
    CreatePeer {
        /// The id of the new peer connection.
        peer: PeerId,
        /// The role of the connection.
        role: PeerRole,
        /// Whether data channels have fixed SCTP stream ids (100 reliable, 101 lossy, 102 data
        /// track) instead of being opened in-band. True for v1 clients of protocol 18 and up.
        negotiated_channels: bool,
        /// The client's codec limitations.
        quirks: Quirks,
        /// The state at the previous home, if this is a takeover. A restored v0 subscriber receives
        /// no offer before [`Command::RestartIce`].
        restore: Option<Box<Restore>>,
    },
    /// Restores a peer connection on its existing network path and SSRCs. The previous home must be
    /// fenced.
    ///
    /// Subscriptions are restored, but published tracks still need [`Command::Publish`]. Data
    /// channels are restored by a later [`Command::CreatePeer`] with the same id. That command
    /// reuses this connection if the media sections match.
    RestorePeer {
        /// The id of the restored peer connection.
        peer: PeerId,
        /// The role of the connection.
        role: PeerRole,
        /// Whether data channels have fixed stream ids, as in [`Command::CreatePeer`].
        negotiated_channels: bool,
        /// The client's codec limitations.
        quirks: Quirks,
        /// The previous home, if it proxies the path ([`crate::engine::Engine::start_proxy`]).
        /// `None` if this node has taken over the floating IP.
        proxy: Option<NodeId>,
        /// The state to restore.
        from: Box<ParsedSnapshot>,
    },
    /// Emits a [`crate::event::Event::Checkpoint`] immediately. Does nothing if the peer is not
    /// connected.
    Export {
        /// The peer connection to checkpoint.
        peer: PeerId,
    },
    /// Closes a peer connection and removes its tracks and subscriptions.
    ClosePeer {
        /// The peer connection to close.
        peer: PeerId,
    },
    /// A client's offer; answered by `Event::Answer` or `Event::DescriptionRefused`.
    Offer {
        /// The peer connection.
        peer: PeerId,
        /// The client's offer id, echoed in the answer.
        id: u32,
        /// The parsed SDP offer.
        sdp: Box<Parsed>,
    },
    /// A client's answer to `Event::Offer`.
    Answer {
        /// The peer connection.
        peer: PeerId,
        /// The id of the answered offer.
        id: u32,
        /// The parsed SDP answer.
        sdp: Box<Parsed>,
    },
    /// Sends a v0 subscriber an SDP offer with new ICE credentials, after the client has resumed
    /// its session.
    RestartIce {
        /// The peer connection.
        peer: PeerId,
    },
    /// Restores data channels that the client reported only after its connection was taken over.
    RestoreChannels {
        /// The peer connection.
        peer: PeerId,
        /// The client's open data channels, with their SCTP stream ids.
        channels: Vec<(Channel, u16)>,
        /// Sequence number of the last reliable data message forwarded from this client; see
        /// [`Restore::sequence`].
        sequence: u32,
    },
    /// Suspends or resumes a peer that another node may have taken over.
    ///
    /// The engine sends nothing to a suspended peer and drops its data messages. Queued data is
    /// sent on resumption.
    SetQuiet {
        /// The peer connection.
        peer: PeerId,
        /// True to suspend the peer, false to resume it.
        quiet: bool,
    },
    /// A client's trickled ICE candidate. An ICE-lite agent learns addresses from connectivity
    /// checks, so the engine only validates and counts it.
    Candidate {
        /// The peer connection.
        peer: PeerId,
        /// The candidate in SDP syntax (`candidate:...`).
        candidate: String,
    },
    /// Registers a track that the peer is about to publish. The track gets the media section whose
    /// msid track id equals a `track.codecs[].cid`, or else the first free section of its kind.
    Publish {
        /// The peer connection.
        peer: PeerId,
        /// The track as announced by the client.
        track: Box<Track>,
        /// The publisher's epoch. Relay packets include it, so that other nodes can reject a
        /// previous home's packets.
        epoch: Epoch,
    },
    /// Removes a local or relayed track, with its subscriptions and relays.
    Unpublish {
        /// The sid of the track.
        track: TrackSid,
    },
    /// Mutes or unmutes a track. A muted track is neither forwarded nor relayed.
    SetMuted {
        /// The sid of the track.
        track: TrackSid,
        /// True to mute the track.
        muted: bool,
    },
    /// Sends a track (local or relayed here) to a peer. Triggers negotiation.
    Subscribe {
        /// The peer connection.
        peer: PeerId,
        /// The sid of the track.
        track: TrackSid,
        /// Stream id for `a=msid`, e.g. `PA_xxx|TR_xxx`.
        stream: String,
        /// The subscriber's track settings.
        settings: Settings,
    },
    /// Stops sending a track to a peer. The media section becomes inactive and reusable.
    Unsubscribe {
        /// The peer connection.
        peer: PeerId,
        /// The sid of the track.
        track: TrackSid,
    },
    /// Changes the settings of a subscription.
    SetSettings {
        /// The peer connection.
        peer: PeerId,
        /// The sid of the track.
        track: TrackSid,
        /// The new track settings.
        settings: Settings,
    },
    /// Sends a message on a data channel.
    SendData {
        /// The peer connection.
        peer: PeerId,
        /// The data channel.
        channel: Channel,
        /// `livekit.DataPacket` bytes.
        payload: Bytes,
        /// Guard that counts the message in its sender's backlog, if a client sent it
        /// ([`crate::event::Event::Data`]). The engine drops the guard on delivery, which lets the
        /// sender send more.
        share: Option<Share>,
    },
    /// Confirms that a received data message ([`crate::event::Event::Data`]) is replicated, so that
    /// SCTP may acknowledge it. Without this command, the acknowledgement is delayed by
    /// [`crate::peer::sctp::DataLimits::hold_max`].
    DataReplicated {
        /// The peer connection.
        peer: PeerId,
        /// The message number from the data event.
        number: u64,
    },
    /// Raises the highest SRTP indices that may be sent to a peer. Send this command for a
    /// checkpoint once no node can restore an older checkpoint.
    GrantCredit {
        /// The peer connection that the checkpoint belongs to.
        peer: PeerId,
        /// The new SRTP index limits, as emitted with the checkpoint.
        credit: SendCredit,
    },
    /// Creates or replaces the relay link to another node.
    SetLink {
        /// The remote node.
        node: NodeId,
        /// The remote node's boot id.
        boot: BootId,
        /// The address of the remote shard that serves the same rooms.
        address: SocketAddr,
    },
    /// Sets or clears the detour for packets to a node.
    SetDetour {
        /// The destination node.
        node: NodeId,
        /// The transit node, or `None` for the direct route.
        via: Option<NodeId>,
    },
    /// Removes the link to a node and ends the relays in both directions.
    RemoveLink {
        /// The remote node.
        node: NodeId,
    },
    /// Reports that another node was declared lost. Peers with a TURN allocation on that node fail
    /// immediately, without waiting for the ICE timeout.
    NodeLost {
        /// The lost node.
        node: NodeId,
    },
    /// Sends a local track to another node.
    RelayTo {
        /// The sid of the track.
        track: TrackSid,
        /// The remote node.
        node: NodeId,
    },
    /// Stops relaying a track to a node.
    StopRelayTo {
        /// The sid of the track.
        track: TrackSid,
        /// The remote node.
        node: NodeId,
    },
    /// Accepts a relayed track and makes it available for `Subscribe`. A stale epoch is refused.
    /// Repeating the command with another node or epoch changes the relay's source.
    RelayFrom {
        /// The track's record in the replicated state, with its codecs, layers and resolutions.
        track: Box<Track>,
        /// The remote node.
        node: NodeId,
        /// Publisher's epoch.
        epoch: Epoch,
    },
}

/// Returns the MIME type of a track's first codec. The default is Opus for audio and VP8 for video.
#[must_use]
pub fn primary_mime(track: &Track) -> &str {
    track.codecs.first().map_or(
        match track.kind {
            Kind::Audio => "audio/opus",
            Kind::Video => "video/vp8",
        },
        |codec| codec.mime.as_str(),
    )
}
