//! The messages that simulated nodes and clients exchange.

use std::time::Duration;

use bytes::Bytes;
use flotilla_model::id::{BootId, Epoch, TrackSid};
use flotilla_node::mesh::{Body, proto};
use flotilla_signal::connect::Connect;
use flotilla_signal::proto::{SignalRequest, SignalResponse};

use crate::raft::RaftMessage;
use crate::time::Time;

/// A message on the simulated network.
#[derive(Clone, Debug)]
pub enum Message {
    /// A message between Raft replicas.
    Raft(RaftMessage),
    /// A liveness ping.
    Ping {
        /// Process incarnation of the sending node, which changes on each restart.
        boot: BootId,
        /// The receiver's boot id when the sender opened the connection.
        to: BootId,
        /// Time at which the ping was sent, echoed in the `Pong`.
        sent: Time,
    },
    /// The response to a ping.
    Pong {
        /// Process incarnation of the sending node, which changes on each restart.
        boot: BootId,
        /// When the ping was sent.
        sent: Time,
        /// Whether the sender is unhealthy.
        unhealthy: bool,
    },
    /// A TCP connection attempt that tests whether a process listens on the node's port.
    ConnectProbe,
    /// The response to a successful `ConnectProbe`, with the incarnation of the listening process.
    ProbeAccepted(BootId),
    /// A TCP reset from the kernel of a node whose process has exited.
    Refused {
        /// True if an open connection was reset, false if a connection attempt was refused.
        broke: bool,
    },
    /// An indirect ping (SWIM): asks the receiver whether it can reach a node.
    IndirectPing {
        /// Request id, echoed in the reply.
        id: u64,
        /// The node to ping, which is suspected of having failed.
        node: u64,
        /// Process incarnation of the node to ping.
        boot: BootId,
        /// Time without a response after which the suspected node counts as unreachable.
        failure_timeout: Duration,
        /// Timeout for the response.
        within: Duration,
    },
    /// The response to an indirect ping.
    IndirectPingReply {
        /// Id of the `IndirectPing` that this message answers.
        id: u64,
        /// The pinged node's status, as seen by the replying node.
        finding: flotilla_control::liveness::table::Finding,
    },
    /// The handshake request that opens an inter-node link.
    Hello {
        /// Process incarnation of the sending node, which changes on each restart.
        boot: BootId,
        /// Identifies the inter-node link's connection. Increases with each reconnect.
        stream: u64,
    },
    /// The handshake response that accepts an inter-node link.
    Welcome {
        /// Process incarnation of the sending node, which changes on each restart.
        boot: BootId,
        /// Identifies the inter-node link's connection. Increases with each reconnect.
        stream: u64,
        /// Highest frame sequence number received on this link.
        sequence: u64,
    },
    /// A frame on an inter-node link, retransmitted until it is acknowledged.
    Frame {
        /// Process incarnation of the sending node, which changes on each restart.
        boot: BootId,
        /// Identifies the inter-node link's connection. Increases with each reconnect.
        stream: u64,
        /// Sequence number of the frame.
        sequence: u64,
        /// The inter-node message that the frame carries.
        body: Box<Body>,
    },
    /// A keepalive on an inter-node link.
    Heartbeat {
        /// Process incarnation of the sending node, which changes on each restart.
        boot: BootId,
        /// Identifies the inter-node link's connection. Increases with each reconnect.
        stream: u64,
        /// Time at which the heartbeat was sent, echoed in the `HeartbeatAck`.
        sent: Time,
    },
    /// The response to a heartbeat.
    HeartbeatAck {
        /// Process incarnation of the sending node, which changes on each restart.
        boot: BootId,
        /// Identifies the inter-node link's connection. Increases with each reconnect.
        stream: u64,
        /// When the heartbeat was sent.
        sent: Time,
    },
    /// A cumulative acknowledgement of the frames on an inter-node link.
    Acknowledge {
        /// Identifies the inter-node link's connection. Increases with each reconnect.
        stream: u64,
        /// Highest frame sequence number received on this link.
        sequence: u64,
    },
    /// The new home claims a participant's session.
    Claim {
        /// Request id, echoed in the reply.
        id: u64,
        /// The claimed session and its new epoch.
        request: proto::ClaimRequest,
    },
    /// The response to a claim.
    ClaimReply {
        /// Id of the `Claim` that this message answers.
        id: u64,
        /// The session state that the replying node stores.
        reply: Box<proto::ClaimReply>,
    },
    /// A media packet relayed from one node to another.
    Relay {
        /// The track that the packet belongs to.
        track: TrackSid,
        /// The publisher's epoch, as known to the relaying node.
        epoch: Epoch,
        /// Sequence number of the packet.
        number: u64,
        /// Process incarnation of the sending node, which changes on each restart.
        boot: BootId,
    },
    /// A client opens a signal connection.
    Open {
        /// Signal connection id.
        connection: u64,
        /// Token claims and join parameters.
        connect: Box<Connect>,
    },
    /// The node accepted a signal connection.
    Opened {
        /// Signal connection id.
        connection: u64,
    },
    /// The node refused a signal connection.
    Denied {
        /// Signal connection id.
        connection: u64,
        /// HTTP status, or 0 if the TCP connection was refused.
        status: u16,
    },
    /// A signal request from the client.
    Request {
        /// Signal connection id.
        connection: u64,
        /// The decoded request.
        request: Box<SignalRequest>,
    },
    /// A signal response to the client.
    Response {
        /// Signal connection id.
        connection: u64,
        /// The decoded response.
        response: Box<SignalResponse>,
    },
    /// Either side closes a signal connection.
    Close {
        /// Signal connection id.
        connection: u64,
    },
    /// An ICE connectivity check from the node to the client.
    Check {
        /// The media connection to establish.
        association: Association,
    },
    /// The client's response to a connectivity check.
    Checked {
        /// The media connection named in the check.
        association: Association,
    },
    /// A message on the reliable data channel, from or to the client.
    Data {
        /// The media connection that carries the message.
        association: Association,
        /// An encoded LiveKit `DataPacket`.
        payload: Bytes,
    },
    /// A media packet that a client publishes.
    Packet {
        /// The media connection that carries the packet.
        association: Association,
        /// The track that the packet belongs to.
        track: TrackSid,
        /// Sequence number of the packet.
        number: u64,
    },
}

/// Identifies a client's media connection to one session in one process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Association {
    /// Id of the node that the client is connected to.
    pub node: u64,
    /// Process incarnation of the node that the client is connected to.
    pub boot: BootId,
    /// Key of the session within the process.
    pub key: u64,
}

impl Association {
    /// Returns the stream id of the reliable data channel, for both directions.
    #[must_use]
    pub const fn stream_id(&self) -> u64 {
        4 + self.boot.0 * 1000 + self.key
    }
}
