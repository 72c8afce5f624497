//! Commands to the media engine. They originate from client sessions, and from the reconciler that
//! applies the replicated state to this node.

use std::net::SocketAddr;

use bytes::Bytes;
use flotilla_model::cluster::LivenessEpoch;
use flotilla_model::id::{BootId, Epoch, NodeId, TrackSid};
pub use flotilla_model::media::{CandidateProtocol, Channel, Quirks, Settings};
use flotilla_model::track::Track;

use crate::backlog::Share;
use crate::peer::credit::SendCredit;
use crate::peer::sctp::{Confirmation, ReceiveLog, SentMessage, Tracking};
use crate::peer::sdp::Parsed;
use crate::peer::snapshot::{ParsedSnapshot, PathSnapshot, TransportSnapshot};

pub use crate::id::{PeerId, PeerRole};

/// The state that a new home needs to take over a peer connection.
///
/// The client keeps its SDP media sections and data channels. It also keeps its DTLS session,
/// unless the server's fingerprint changes.
#[derive(Clone, Debug)]
pub struct Restore {
    /// The DTLS and SRTP state, or `None` if the keys are unavailable. Without keys, the engine
    /// forces a new handshake by presenting `EngineConfig::fresh_certificate`.
    pub transport: Option<TransportSnapshot>,
    /// The last SDP offer and answer between the client and its previous home. `None` if no
    /// exchange completed. Also `None` for a publisher-only connection, whose next offer describes
    /// all its media sections.
    pub descriptions: Option<(Parsed, Parsed)>,
    /// Data channels that are open at the client, with their SCTP stream ids.
    pub channels: Vec<(Channel, u16)>,
    /// LiveKit sequence number of the last reliable data message forwarded from this client. The
    /// engine resynchronizes the SCTP stream when it sees the next number.
    pub sequence: u32,
    /// The standbys' copies of the client's receive logs. Those of other associations are ignored.
    pub logs: Vec<ReceiveLog>,
    /// The previous home's last messages to the client, from [`crate::event::Event::Sent`].
    pub sent: Vec<SentMessage>,
}

/// The node that continues a connection's media if this node is lost.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Standby {
    /// The node, and the period of its service.
    pub id: (NodeId, LivenessEpoch),
    /// The UDP addresses of its shard for the client's room, best first.
    pub addresses: Vec<SocketAddr>,
}

/// The standbys whose candidates a client gets. Each is `None` if no node qualifies.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Standbys {
    /// The standby in the home's region.
    pub local: Option<Standby>,
    /// The standby in the backup region.
    pub remote: Option<Standby>,
}

/// A command to the engine.
#[derive(Clone, Debug)]
pub enum Command {
    /// Creates a peer connection.
    CreatePeer {
        /// The id of the new peer connection.
        peer: PeerId,
        /// Whether the connection publishes, subscribes or does both.
        role: PeerRole,
        /// Whether data channels have fixed SCTP stream ids (100 reliable, 101 lossy, 102 data
        /// track) instead of being opened in-band. True in single peer connection mode from LiveKit
        /// protocol version 18.
        negotiated_channels: bool,
        /// The client's codec limitations.
        quirks: Quirks,
        /// The connection's state at the previous home, if this is a takeover. On a restored
        /// subscriber-only connection, the engine sends no SDP offer until it gets
        /// [`Command::RestartIce`].
        restore: Option<Box<Restore>>,
    },
    /// Restores a peer connection with its existing ICE session and SSRCs. The previous home
    /// must have stopped for good, or be limited by its send credit.
    ///
    /// This restores subscriptions only. Send [`Command::Publish`] to restore each published track,
    /// and [`Command::CreatePeer`] with the same id to restore the data channels. `CreatePeer`
    /// reuses this connection if the SDP media sections match.
    RestorePeer {
        /// The id of the restored peer connection.
        peer: PeerId,
        /// Whether the connection publishes, subscribes or does both.
        role: PeerRole,
        /// Whether data channels have fixed stream ids, as in [`Command::CreatePeer`].
        negotiated_channels: bool,
        /// The client's codec limitations.
        quirks: Quirks,
        /// The previous home, if it forwards packets between the client and this node
        /// ([`crate::engine::Engine::start_proxy`]). `None` if this node is the
        /// standby, which nominates its own candidate.
        proxy: Option<NodeId>,
        /// The connection snapshot from the previous home.
        from: Box<ParsedSnapshot>,
    },
    /// Sets the standby whose candidate the client gets. Checkpoints then have all state for
    /// [`Command::RestorePeer`], and streams need [`Command::GrantCredit`].
    SetStandby {
        /// The peer connection.
        peer: PeerId,
        /// The participant's number of moves. Candidates rank above those of all earlier homes.
        moves: u32,
        /// The participant's standbys.
        standbys: Box<Standbys>,
    },
    /// Makes this engine the standby of another node's connection. It refuses the client's checks,
    /// and sends keepalives.
    KeepAlive {
        /// The id that a later [`Command::RestorePeer`] uses.
        peer: PeerId,
        /// The ICE session from the newest checkpoint, or `None` to stop.
        path: Option<Box<PathSnapshot>>,
    },
    /// Emits a takeover checkpoint ([`crate::event::Event::Checkpoint`]) immediately. Does nothing
    /// if the peer connection is not established.
    Export {
        /// The peer connection to checkpoint.
        peer: PeerId,
    },
    /// Answers [`crate::event::Event::Echo`].
    Echo {
        /// The peer connection of the event.
        peer: PeerId,
    },
    /// Closes a peer connection and removes its tracks and subscriptions.
    ClosePeer {
        /// The peer connection to close.
        peer: PeerId,
    },
    /// Applies a client's SDP offer. The engine responds with `Event::Answer` or
    /// `Event::DescriptionRefused`.
    Offer {
        /// The peer connection being negotiated.
        peer: PeerId,
        /// The client's offer id, echoed in the answer.
        id: u32,
        /// The parsed SDP offer.
        sdp: Box<Parsed>,
    },
    /// Applies the client's SDP answer to an `Event::Offer`.
    Answer {
        /// The peer connection being negotiated.
        peer: PeerId,
        /// The id of the answered offer.
        id: u32,
        /// The parsed SDP answer.
        sdp: Box<Parsed>,
    },
    /// Restarts the ICE timeout after the client has resumed its session. On a subscriber-only
    /// connection, also sends an SDP offer with new ICE credentials.
    RestartIce {
        /// The peer connection on which to restart ICE.
        peer: PeerId,
    },
    /// Assigns a protocol to the client, which changes its path at the next ICE restart. With TCP,
    /// offers and answers omit the UDP candidates.
    SetCandidateProtocol {
        /// The peer connection to restrict.
        peer: PeerId,
        /// The protocol to use.
        protocol: CandidateProtocol,
    },
    /// Adds what a resuming client reports, and what the checkpoint of its connection lacked. Working
    /// channels and media sections stay as they are.
    CorrectPeer {
        /// The peer connection that was taken over.
        peer: PeerId,
        /// The client's report. Its `transport` is ignored.
        reported: Box<Restore>,
    },
    /// Stops offers and their timeouts, because the client has no signal connection. Its resume ends that.
    PauseNegotiation {
        /// The peer connection.
        peer: PeerId,
    },
    /// Continues negotiation on a restored connection, whose client will not restart ICE.
    ContinueNegotiation {
        /// The peer connection.
        peer: PeerId,
    },
    /// Makes the connection appear broken to the client, until [`Self::RestartIce`]. The engine still receives.
    Withhold {
        /// The peer connection.
        peer: PeerId,
        /// The packets that the engine does not send.
        what: flotilla_model::media::Withheld,
    },
    /// Suspends or resumes a peer connection that another node may have taken over.
    ///
    /// While suspended, the engine sends the client nothing and drops the client's data messages.
    /// Queued data is sent on resumption.
    SetSuspended {
        /// The peer connection to suspend or resume.
        peer: PeerId,
        /// True to suspend the peer, false to resume it.
        suspended: bool,
    },
    /// Sets the connection quality that subscribers learn about a publisher.
    SetConnectionQuality {
        /// The publisher's peer connection.
        peer: PeerId,
        /// The quality over all the participant's peer connections.
        quality: flotilla_model::media::ConnectionQuality,
    },
    /// A client's trickled ICE candidate. An ICE-lite agent learns addresses from connectivity
    /// checks, so the engine only validates and counts it.
    Candidate {
        /// The peer connection that the candidate belongs to.
        peer: PeerId,
        /// The candidate in SDP syntax (`candidate:...`).
        candidate: String,
    },
    /// Registers a track that the client is about to publish. The engine finds the track's SDP
    /// media section by matching `track.codecs[].cid` against the msid track ids. Without a match,
    /// it takes the first unused section of the same media kind.
    Publish {
        /// The publisher's peer connection.
        peer: PeerId,
        /// The track as described in the client's `AddTrackRequest`.
        track: Box<Track>,
        /// The publisher's epoch. Relay packets include it, so that other nodes can reject a
        /// previous home's packets.
        epoch: Epoch,
    },
    /// Removes a local or relayed track, with its subscriptions and relays.
    Unpublish {
        /// The track to remove.
        track: TrackSid,
    },
    /// Mutes or unmutes a track. A muted track is neither forwarded nor relayed.
    SetMuted {
        /// The track to mute or unmute.
        track: TrackSid,
        /// True to mute the track.
        muted: bool,
    },
    /// Describes a track whose relay may not exist yet, so that the next SDP answer can include it.
    /// A [`Self::Subscribe`] must follow.
    DescribeTrack {
        /// The track's record.
        track: Box<Track>,
    },
    /// Subscribes a peer connection to a local or relayed track. Triggers SDP negotiation.
    Subscribe {
        /// The subscriber's peer connection.
        peer: PeerId,
        /// The track to subscribe to.
        track: TrackSid,
        /// Stream id for `a=msid`, e.g. `PA_xxx|TR_xxx`.
        stream: String,
        /// The subscriber's track settings.
        settings: Settings,
    },
    /// Stops sending a track to a peer. The media section becomes inactive and reusable.
    Unsubscribe {
        /// The subscriber's peer connection.
        peer: PeerId,
        /// The track to unsubscribe from.
        track: TrackSid,
    },
    /// Changes the settings of a subscription.
    SetSettings {
        /// The subscriber's peer connection.
        peer: PeerId,
        /// The subscribed track.
        track: TrackSid,
        /// The new track settings.
        settings: Settings,
    },
    /// Sends a message on a data channel.
    SendData {
        /// The recipient's peer connection.
        peer: PeerId,
        /// The data channel to send on.
        channel: Channel,
        /// `livekit.DataPacket` bytes.
        payload: Bytes,
        /// Counts the message against the sending client's SCTP receive window until the engine
        /// delivers the message. Comes from [`crate::event::Event::Data`]. `None` if the sender is
        /// not a client.
        share: Option<Share>,
        /// Lets a new home continue after this reliable message.
        tracking: Option<Tracking>,
    },
    /// Answers [`crate::event::Event::Log`]. SACKs wait for this command. If it is lost, the event repeats.
    ConfirmLog {
        /// The peer connection of the event.
        peer: PeerId,
        /// The answer.
        confirmation: Confirmation,
    },
    /// Allows a peer connection to send with the SRTP packet indices that a checkpoint reserved.
    ///
    /// Send this only once no node can restore an older checkpoint. A new home that restored an
    /// older one could reuse those indices.
    GrantCredit {
        /// The peer connection that the checkpoint belongs to.
        peer: PeerId,
        /// The highest SRTP packet indices that the connection may now use. The engine emitted them
        /// with the checkpoint.
        credit: SendCredit,
    },
    /// Reports that a checkpoint's [remote standby](SendCredit::remote_standby) has stored it.
    RaiseCeiling {
        /// The peer connection that the checkpoint belongs to.
        peer: PeerId,
        /// The node that has acknowledged it.
        standby: NodeId,
        /// The credit that the engine emitted with the checkpoint.
        credit: SendCredit,
    },
    /// Creates or replaces the relay link to another node.
    SetLink {
        /// The node at the other end of the link.
        node: NodeId,
        /// The remote node's boot id, which changes at each process restart.
        boot: BootId,
        /// The address of this shard's counterpart on the remote node. Both shards serve the same
        /// rooms.
        address: SocketAddr,
    },
    /// Sets or clears the detour for packets to a node.
    SetDetour {
        /// The destination node.
        node: NodeId,
        /// The third node to forward through, or `None` to send directly.
        via: Option<NodeId>,
    },
    /// Removes the link to a node and ends the relays in both directions.
    RemoveLink {
        /// The node at the other end of the link.
        node: NodeId,
    },
    /// Reports that another node was declared lost. Peer connections that use a TURN allocation on
    /// that node fail immediately, without waiting for the ICE timeout.
    NodeLost {
        /// The lost node.
        node: NodeId,
    },
    /// Sends a local track to another node.
    RelayTo {
        /// The track to relay.
        track: TrackSid,
        /// The destination node.
        node: NodeId,
    },
    /// Stops relaying a track to a node.
    StopRelayTo {
        /// The track to stop relaying.
        track: TrackSid,
        /// The destination node.
        node: NodeId,
    },
    /// Accepts a track relayed from another node, and makes it available for `Subscribe`. Repeat
    /// the command to change the sending node or the epoch. A command with a stale epoch changes
    /// neither.
    RelayFrom {
        /// The track's record in the replicated state, with its codecs, layers and resolutions.
        track: Box<Track>,
        /// The node that sends the track.
        node: NodeId,
        /// The publisher's epoch. Relay packets with a lower epoch are rejected.
        epoch: Epoch,
    },
}
