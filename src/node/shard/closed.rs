//! Reasons for closing an ICE-TCP or TURN connection, and their metric labels.

use std::io;

use flotilla_media::discard::Discard;
use tokio::time::error::Elapsed;

use crate::telemetry::Metrics;

/// Why a connection has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Closed {
    /// The client has closed or reset it.
    ByClient,
    /// The client has not said in time what it wants, or has fallen silent.
    Silent,
    /// The client neither reads nor acknowledges.
    NotReading,
    /// The port does not speak this protocol.
    UnknownProtocol,
    /// A frame is longer than a datagram.
    FrameTooLong,
    /// It belongs to no peer connection of this node.
    UnknownPeer,
    /// Its TURN allocation was deleted or not refreshed.
    AllocationEnded,
    /// The handshake has failed, or a record is damaged.
    Tls,
    /// No certificate has the name that the client asks for.
    UnknownName,
    /// A trusted proxy has sent no valid header.
    ProxyHeader,
    /// The limits of the port have ended it, and have counted that.
    ByLimit,
}

impl Closed {
    /// Counts it, if the node has ended the connection.
    pub fn count(self, metrics: &Metrics) {
        let reason = match self {
            Self::ByClient | Self::ByLimit => return,
            Self::Silent => "silent",
            Self::NotReading => "not_reading",
            Self::UnknownProtocol => "unknown_protocol",
            Self::FrameTooLong => "frame_too_long",
            Self::UnknownPeer => "unknown_peer",
            Self::AllocationEnded => "allocation_ended",
            Self::Tls => "tls_failed",
            Self::UnknownName => "tls_unknown_name",
            Self::ProxyHeader => "proxy_header",
        };
        metrics
            .connections_closed
            .with_label_values(&[reason])
            .inc();
    }
}

impl From<io::Error> for Closed {
    fn from(error: io::Error) -> Self {
        match (error.kind(), error.raw_os_error()) {
            (io::ErrorKind::InvalidData, _) => Self::Tls,
            (io::ErrorKind::TimedOut, Some(_)) => Self::NotReading,
            (io::ErrorKind::TimedOut, None) => Self::ByLimit,
            _ => Self::ByClient,
        }
    }
}

impl From<Elapsed> for Closed {
    fn from(_: Elapsed) -> Self {
        Self::Silent
    }
}

impl From<Discard> for Closed {
    fn from(reason: Discard) -> Self {
        match reason {
            Discard::TooLarge => Self::FrameTooLong,
            _ => Self::UnknownProtocol,
        }
    }
}
