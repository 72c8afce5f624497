//! TCP listeners with connection limits, for the HTTP, metrics, admin and cluster ports.
//!
//! A connection flood must not exhaust the file descriptors that storage and media need.
//! [`PortQuotas`] therefore gives each port a share of the descriptor limit. Accepted connections
//! also have inactivity timeouts.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use futures_util::stream::BoxStream;
use prometheus::{IntCounter, IntCounterVec, IntGaugeVec};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tracing::{debug, info, warn};

use crate::memory::Budget;
use crate::udp::canonical;

pub mod limiter;
pub mod stream;

use limiter::{ConnectionLimiter, ConnectionLimits, Refusal};
use stream::{Activity, Caller, Stream, StreamConfig};

/// Backoff after `accept` fails, for example without free file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// Minimum interval between log messages about `accept` errors.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of refused connections kept open to deliver a 503 response. Further refused
/// connections close right after the response.
const LINGERING_MAX: usize = 64;
/// Time that a refused client has to read the 503 response.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
/// Idle timeout of a gRPC connection. Both ends send keepalive pings far more often.
const GRPC_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of gRPC connections that have not authenticated. The others grow with the number
/// of nodes, up to the port's quota.
const UNAUTHENTICATED_MAX: usize = 1024;
/// File descriptors reserved for storage, media, outgoing connections and closing connections.
const RESERVED: usize = 512;

/// gRPC middleware that protects a connection from eviction once an RPC on it has succeeded.
///
/// Use it as the outermost layer. Unauthenticated RPCs fail with a `grpc-status` header, so their
/// connections stay evictable.
pub async fn admit_callers(request: Request, next: Next) -> Response {
    let caller = Caller::of(request.extensions()).cloned();
    let response = next.run(request).await;
    if let Some(caller) = caller
        && !response.headers().contains_key("grpc-status")
    {
        caller.admit();
    }
    response
}

/// Connection limits per port, chosen to fit the file descriptor limit of the process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PortQuotas {
    /// Maximum number of connections on all client-facing ports together.
    pub http: usize,
    /// Maximum number of connections on the cluster port.
    pub cluster: usize,
    /// Maximum number of connections on the admin port.
    pub admin: usize,
    /// Maximum number of connections on the metrics port.
    pub metrics: usize,
}

impl PortQuotas {
    /// Divides the available file descriptors among the ports. HTTP gets what the other ports
    /// leave, up to `http_max`. An `http_max` of 0 means no limit.
    #[must_use]
    pub fn of(descriptors: usize, http_max: usize) -> Self {
        let cluster = descriptors / 8;
        let admin = (descriptors / 32).min(256);
        let metrics = (descriptors / 32).min(64);
        let reserved = RESERVED.min(descriptors / 4);
        let free = descriptors - cluster - admin - metrics - reserved;
        Self {
            http: if http_max == 0 {
                free
            } else {
                free.min(http_max)
            },
            cluster,
            admin,
            metrics,
        }
    }
}

/// Raises the soft `RLIMIT_NOFILE` to the hard limit. Returns the limit in effect.
pub fn raise_fd_limit() -> usize {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: maximum,
        maximum,
    };
    let after = setrlimit(Resource::Nofile, raised).map_or(current, |()| maximum);
    info!(before = current, after, "limit of open files");
    after
        .and_then(|limit| limit.try_into().ok())
        .unwrap_or(usize::MAX)
}

/// Timeouts for the connections of a port.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// Maximum time until a gRPC client sends its first byte.
    pub first_byte: Duration,
    /// Maximum time that a write may block because the client does not read.
    pub write: Duration,
}

/// Connection metrics of TCP listeners. Several listeners can share one instance.
pub struct PortMetrics {
    /// Open connections, labelled by port name.
    pub open: IntGaugeVec,
    /// Refused connections, labelled by port name and reason.
    pub refused: IntCounterVec,
    /// Connections closed by the server, labelled by reason.
    pub closed: IntCounterVec,
    /// Failed calls of `accept`.
    pub accept_errors: IntCounter,
}

/// A TCP listener that enforces connection limits and timeouts.
pub struct Port {
    listener: TcpListener,
    limiter: ConnectionLimiter,
    config: StreamConfig,
    memory: Budget,
    /// `None` for a gRPC port.
    refusals: Option<Refusals>,
    /// When an `accept` error was last logged.
    logged: Option<Instant>,
    metrics: Arc<PortMetrics>,
}

impl Port {
    /// Creates an HTTP port. Several ports can share `limiter`. Large request headers are charged
    /// to `memory`.
    #[must_use]
    pub fn http(
        listener: TcpListener,
        name: &'static str,
        limiter: ConnectionLimiter,
        memory: Budget,
        timeouts: Timeouts,
        metrics: Arc<PortMetrics>,
    ) -> Self {
        let config = StreamConfig {
            port: name,
            first_byte: timeouts.first_byte,
            idle_timeout: None,
            write_timeout: timeouts.write,
            quick_ack: true,
        };
        Self {
            listener,
            limiter,
            config,
            memory,
            refusals: Some(Refusals {
                lingering: Arc::new(Semaphore::new(LINGERING_MAX)),
            }),
            logged: None,
            metrics,
        }
    }

    /// Creates a gRPC port that allows `connections` concurrent connections.
    #[must_use]
    pub fn grpc(
        listener: TcpListener,
        name: &'static str,
        connections: usize,
        timeouts: Timeouts,
        metrics: Arc<PortMetrics>,
    ) -> Self {
        let config = StreamConfig {
            port: name,
            first_byte: timeouts.first_byte,
            idle_timeout: Some(GRPC_IDLE_TIMEOUT),
            write_timeout: timeouts.write,
            quick_ack: false,
        };
        Self {
            listener,
            limiter: ConnectionLimiter::new(ConnectionLimits {
                connections,
                // Limit each host to half the connections, so that one host cannot lock out the
                // others.
                per_address: connections.min(UNAUTHENTICATED_MAX).div_ceil(2),
                proxies: Vec::new(),
            })
            .with_idle_max(UNAUTHENTICATED_MAX),
            config,
            memory: Budget::new(0),
            refusals: None,
            logged: None,
            metrics,
        }
    }

    /// Lets connections stay silent for any time. TCP keepalive then finds the dead ones.
    #[must_use]
    pub fn without_idle_timeout(mut self) -> Self {
        // Accepted sockets inherit the option.
        let keepalive = socket2::TcpKeepalive::new()
            .with_time(GRPC_IDLE_TIMEOUT)
            .with_interval(Duration::from_secs(10));
        let _ = socket2::SockRef::from(&self.listener).set_tcp_keepalive(&keepalive);
        self.config.idle_timeout = None;
        self
    }

    /// Returns the local address.
    ///
    /// # Errors
    /// Returns the OS error.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Returns the next admitted connection, refusing any that exceed the limits. Cancel safe.
    pub async fn accept(&mut self) -> Stream {
        loop {
            let (socket, from) = match self.listener.accept().await {
                Ok(accepted) => accepted,
                // The client disconnected before `accept`.
                Err(error) if is_connection_error(&error) => continue,
                Err(error) => {
                    self.metrics.accept_errors.inc();
                    if self
                        .logged
                        .is_none_or(|logged| logged.elapsed() > LOG_INTERVAL)
                    {
                        self.logged = Some(Instant::now());
                        warn!(port = self.config.port, %error, "cannot accept connections; check the limit of open files (`ulimit -Hn`) and free memory");
                    }
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                    continue;
                }
            };
            match self.limiter.acquire(from.ip()) {
                Ok(permit) => {
                    // Disable Nagle's algorithm, because it would delay small signalling messages.
                    let _ = socket.set_nodelay(true);
                    let config = self.config;
                    let memory = self.memory.share();
                    return Stream::new(
                        socket,
                        Activity::new(
                            permit,
                            canonical(from),
                            self.metrics.open.with_label_values(&[self.config.port]),
                        ),
                        config,
                        memory,
                        self.refusals.clone(),
                        self.metrics.clone(),
                    );
                }
                Err(refusal) => self.refuse(socket, refusal),
            }
        }
    }

    /// Converts the port into a stream of connections for tonic.
    pub fn into_incoming(self) -> BoxStream<'static, io::Result<Stream>> {
        Box::pin(futures_util::stream::unfold(self, async |mut port| {
            let connection = port.accept().await;
            Some((Ok(connection), port))
        }))
    }

    fn refuse(&self, socket: TcpStream, refusal: Refusal) {
        let reason = refusal.label();
        debug!(port = self.config.port, reason, "connection refused");
        self.metrics
            .refused
            .with_label_values(&[self.config.port, reason])
            .inc();
        if let Some((refusals, socket)) = self.refusals.as_ref().zip(socket.into_std().ok()) {
            refusals.send(socket, refusal);
        }
    }
}

/// Answers the connections that an HTTP port refuses with status 503. Cheap to clone.
#[derive(Clone)]
struct Refusals {
    lingering: Arc<Semaphore>,
}

impl Refusals {
    /// Writes the response to a non-blocking socket, and closes it.
    fn send(&self, mut socket: std::net::TcpStream, refusal: Refusal) {
        let text = match refusal {
            Refusal::Full => {
                "this node has reached its connection limit; retry, or use another node"
            }
            Refusal::Address => "too many connections from this address",
        };
        let response = format!(
            "HTTP/1.1 503 Service Unavailable\r\ncontent-type: text/plain\r\nretry-after: 1\r\n\
             connection: close\r\ncontent-length: {}\r\n\r\n{text}",
            text.len()
        );
        // The send buffer of a new socket is empty, so this does not block.
        let _ = socket.write_all(response.as_bytes());
        let _ = socket.shutdown(Shutdown::Write);
        // Drain the request. Closing with unread data sends a reset, which can discard the response.
        let _ = socket.read(&mut [0; 8192]);
        let permit = self.lingering.clone().try_acquire_owned().ok();
        if let Some((permit, mut socket)) = permit.zip(TcpStream::from_std(socket).ok()) {
            tokio::spawn(async move {
                let mut unread = tokio::io::sink();
                let drain = tokio::io::copy(&mut socket, &mut unread);
                let _ = tokio::time::timeout(LINGER_TIMEOUT, drain).await;
                drop(permit);
            });
        }
    }
}

/// Returns whether an `accept` error affects only the new connection, and not the listening socket
/// (accept(2)).
fn is_connection_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionRefused
            | io::ErrorKind::ConnectionAborted
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::Interrupted
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_limits_of_all_listeners_fit_within_the_file_descriptor_limit() {
        for descriptors in [64, 256, 1024, 4096, 20_000, 1 << 20] {
            let quotas = PortQuotas::of(descriptors, 10_000);
            let all = quotas.http + quotas.cluster + quotas.admin + quotas.metrics;
            assert!(
                all + descriptors.min(2048) / 8 <= descriptors,
                "{descriptors}: {quotas:?}"
            );
            assert!(
                quotas.http >= descriptors.min(10_000) / 2,
                "{descriptors}: {quotas:?}"
            );
        }
        assert_eq!(PortQuotas::of(20_000, 7).http, 7);
        assert!(
            PortQuotas::of(1 << 16, 0).cluster >= 6 * 1000,
            "a thousand nodes"
        );
        assert!(PortQuotas::of(20_000, 0).http > 10_000);
    }

    #[test]
    fn raising_the_file_descriptor_limit_allows_at_least_256_open_files() {
        assert!(raise_fd_limit() >= 256);
    }
}
