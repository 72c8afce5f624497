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
        ailing: bool,
        /// Time for which the receiver may pause its pings without being suspected.
        rest: Option<Duration>,
    },
    /// A connect probe, which tests whether a process listens on the node's port.
    Knock,
    /// The process with this boot id accepted a connect probe.
    Answer(BootId),
    /// A TCP reset from the kernel of a node whose process has exited.
    Refused {
        /// True if an open stream was reset, false if a connect probe was refused.
        broke: bool,
    },
    /// An indirect ping (SWIM): asks the receiver whether it can reach a node.
    Inquire {
        /// Request id.
        id: u64,
        /// The suspected node.
        node: u64,
        /// Boot id of the suspected process.
        boot: BootId,
        /// Silence after which the suspect counts as unreachable.
        bound: Duration,
        /// Timeout for the response.
        within: Duration,
    },
    /// The response to an indirect ping.
    Found {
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
    Beat {
        /// Boot id of the sender.
        boot: BootId,
        /// Stream id, which increases with each reconnect of the link.
        stream: u64,
        /// Send time.
        sent: Time,
    },
    /// The response to a heartbeat.
    Echo {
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
    Held {
        /// Request id.
        id: u64,
        /// The sender's stored state of the session.
        reply: Box<crate::links::HeldReply>,
    },
    /// A relayed packet.
    Relay {
        /// The track that the packet belongs to.
        track: TrackSid,
        /// Publisher's epoch at the sender.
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
    /// A media packet of the client.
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
    pub const fn lane(&self) -> u64 {
        4 + self.boot.0 * 1000 + self.key
    }
}
