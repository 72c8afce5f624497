//! Reasons for closing an ICE-TCP or TURN connection, and their metric labels.

use std::io;

use flotilla_media::discard::Discard;
use tokio::time::error::Elapsed;

use crate::telemetry::Metrics;

/// Why a connection has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Closed {
    /// The client closed or reset the connection.
    ByClient,
    /// The handshake or idle timeout expired.
    Silent,
    /// The client stopped reading or acknowledging TCP data.
    NotReading,
    /// The client uses a protocol that the port does not serve.
    UnknownProtocol,
    /// A frame exceeds the maximum datagram size.
    FrameTooLong,
    /// The transport connection belongs to none of this node's WebRTC peers.
    UnknownPeer,
    /// The TURN allocation was deleted or expired.
    AllocationEnded,
    /// The TLS handshake failed, or a TLS record is invalid.
    Tls,
    /// No certificate matches the requested server name (SNI).
    UnknownName,
    /// A trusted proxy sent no valid PROXY protocol header.
    ProxyHeader,
    /// The port's connection limiter closed the connection, and has already updated the metrics.
    ByLimit,
}

impl Closed {
    /// Increments the metric for connections that this node closed.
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
