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
        /// Boot id of the sender.
        boot: BootId,
        /// Boot id of the process that the ping stream was opened to.
        to: BootId,
        /// Send time.
        sent: Time,
        /// Whether the sender is idle and asks to pause its pings.
        is_idle: bool,
    },
    /// The response to a ping.
    Pong {
        /// Boot id of the sender.
        boot: BootId,
        /// When the ping was sent.
        sent: Time,
        /// Whether the sender is unhealthy.
        unhealthy: bool,
        /// Time for which the pinging node may pause its pings without being suspected of failure.
        ping_pause: Option<Duration>,
    },
    /// A connect probe, which tests whether a process listens on the node's port.
    ConnectProbe,
    /// The process with this boot id accepted a connect probe.
    ProbeAccepted(BootId),
    /// A TCP reset from the kernel of a node whose process has exited.
    Refused {
        /// True if an open stream was reset, false if a connect probe was refused.
        broke: bool,
    },
    /// An indirect ping (SWIM): asks the receiver whether it can reach a node.
    IndirectPing {
        /// Request id.
        id: u64,
        /// The suspected node.
        node: u64,
        /// Boot id of the suspected process.
        boot: BootId,
        /// Time without a response after which the suspected node counts as unreachable.
        failure_timeout: Duration,
        /// Timeout for the response.
        within: Duration,
    },
    /// The response to an indirect ping.
    IndirectPingReply {
        /// Request id.
        id: u64,
        /// The suspect's status as seen by the sender.
        finding: flotilla_control::liveness::table::Finding,
    },
    /// Opens a mesh link.
    Hello {
        /// Boot id of the sender.
        boot: BootId,
        /// Stream id, which increases with each reconnect of the link.
        stream: u64,
    },
    /// Accepts a mesh link.
    Welcome {
        /// Boot id of the sender.
        boot: BootId,
        /// Stream id, which increases with each reconnect of the link.
        stream: u64,
        /// Highest sequence number received.
        sequence: u64,
    },
    /// A reliable frame on a mesh link.
    Frame {
        /// Boot id of the sender.
        boot: BootId,
        /// Stream id, which increases with each reconnect of the link.
        stream: u64,
        /// Sequence number of the frame.
        sequence: u64,
        /// Payload.
        body: Box<Body>,
    },
    /// A link's heartbeat.
    Heartbeat {
        /// Boot id of the sender.
        boot: BootId,
        /// Stream id, which increases with each reconnect of the link.
        stream: u64,
        /// Send time.
        sent: Time,
    },
    /// The response to a heartbeat.
    HeartbeatAck {
        /// Boot id of the sender.
        boot: BootId,
        /// Stream id, which increases with each reconnect of the link.
        stream: u64,
        /// When the heartbeat was sent.
        sent: Time,
    },
    /// A cumulative acknowledgement of mesh frames.
    Acknowledge {
        /// Stream id, which increases with each reconnect of the link.
        stream: u64,
        /// Highest sequence number received.
        sequence: u64,
    },
    /// The new home claims a participant's session.
    Claim {
        /// Request id.
        id: u64,
        /// The claimed session and its new epoch.
        request: proto::ClaimRequest,
    },
    /// The response to a claim.
    ClaimReply {
        /// Request id.
        id: u64,
        /// The session state that the replying node stores.
        reply: Box<crate::links::PeerClaimReply>,
    },
    /// A relayed packet.
    Relay {
        /// The track that the packet belongs to.
        track: TrackSid,
        /// The publisher's epoch, as known to the relaying node.
        epoch: Epoch,
        /// Sequence number of the packet.
        number: u64,
        /// Boot id of the sender.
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
    /// Reliable data, from or to the client.
    Data {
        /// The media connection that carries the message.
        association: Association,
        /// A `DataPacket`.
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
    /// Node id.
    pub node: u64,
    /// Boot id of the node's process.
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
