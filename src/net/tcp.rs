//! The TCP ports: HTTP, metrics, admin and cluster. Strangers can connect to each of them.
//!
//! ```text
//! accept ─► Places (a place for each connection) ─► Stream (ends when nothing moves) ─► hyper, tonic
//! ```
//! No number of connections ends the node or keeps file handles from its storage and its media: [`Shares`]
//! divides the handles that the system gives, and [`Port::accept`] never fails.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use futures_util::stream::BoxStream;
use prometheus::{IntCounter, IntCounterVec, IntGaugeVec};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tracing::{debug, info, warn};

use crate::memory::Budget;
use crate::udp::canonical;

pub mod limiter;
pub mod stream;

use limiter::{Bounds, Places, Refusal};
use stream::{Activity, Caller, Patience, Stream};

/// How long accepting pauses after the system refused it, for example without free handles.
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);
/// How often such refusals are logged.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Refused clients that get an answer at the same time; further connections close without one.
const FAREWELLS_MAX: usize = 64;
/// How long a refused client may take to read its answer.
const FAREWELL_MAX: Duration = Duration::from_secs(1);
/// Longest silence on a gRPC connection. Both ends ping far more often.
const GRPC_SILENCE: Duration = Duration::from_secs(60);
/// Handles kept for storage, media, calls to other nodes and connections that are closing.
const RESERVED: usize = 512;

/// Keeps the places of connections whose calls succeed; an outermost layer of gRPC services. A client without the
/// secret gets only refusals, which carry `grpc-status` in their headers, and its connection can make room.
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

/// How many connections each port may have, so that all fit into the file handles of the process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Shares {
    /// The HTTP port, and the shared one if there is one.
    pub http: usize,
    /// The port for other nodes.
    pub cluster: usize,
    /// The port for operators.
    pub admin: usize,
    /// The port for metrics.
    pub metrics: usize,
}

impl Shares {
    /// Divides `handles`; HTTP gets at most `wanted` (0: as many as there are).
    #[must_use]
    pub fn of(handles: usize, wanted: usize) -> Self {
        let (cluster, admin, metrics) = (
            (handles / 8).min(1024),
            (handles / 32).min(256),
            (handles / 32).min(64),
        );
        let reserved = RESERVED.min(handles / 4);
        let free = handles - cluster - admin - metrics - reserved;
        Self {
            http: if wanted == 0 { free } else { free.min(wanted) },
            cluster,
            admin,
            metrics,
        }
    }
}

/// Raises the limit of open files to the most that the system allows this process, and returns it.
#[expect(unsafe_code, reason = "the standard library has no call for it")]
pub fn raise_handles() -> usize {
    let mut limit = libc::rlimit {
        rlim_cur: 0,
        rlim_max: 0,
    };
    // SAFETY: both calls read or write only the structure that they are given.
    let (before, after) = unsafe {
        if libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) != 0 {
            let error = io::Error::last_os_error();
            warn!(%error, "the limit of open files is unknown");
            return 1024;
        }
        let before = limit.rlim_cur;
        limit.rlim_cur = limit.rlim_max;
        if libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit) == 0 {
            (before, limit.rlim_max)
        } else {
            (before, before)
        }
    };
    info!(before, after, "limit of open files");
    usize::try_from(after).unwrap_or(usize::MAX)
}

/// Timeouts for the connections of a port.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// Maximum time until a gRPC client sends its first byte.
    pub first_byte: Duration,
    /// Maximum time that a write may block because the client does not read.
    pub write: Duration,
}

/// The counters that ports update. Several ports can share them.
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

/// What a port speaks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Protocol {
    Http,
    Grpc,
}

/// A listening port with its bounds.
pub struct Port {
    listener: TcpListener,
    protocol: Protocol,
    places: Places,
    patience: Patience,
    memory: Budget,
    farewells: Arc<Semaphore>,
    /// When the last refusal of the system was logged.
    logged: Option<Instant>,
    metrics: Arc<PortMetrics>,
}

impl Port {
    /// A port for HTTP. `places` may be shared by several; `memory` is for requests that arrive.
    #[must_use]
    pub fn http(
        listener: TcpListener,
        name: &'static str,
        places: Places,
        memory: Budget,
        timeouts: Timeouts,
        metrics: Arc<PortMetrics>,
    ) -> Self {
        let patience = Patience {
            port: name,
            first_byte: timeouts.first_byte,
            silence: None,
            unread: timeouts.write,
            acknowledge: true,
        };
        Self {
            listener,
            protocol: Protocol::Http,
            places,
            patience,
            memory,
            farewells: Arc::new(Semaphore::new(FAREWELLS_MAX)),
            logged: None,
            metrics,
        }
    }

    /// A port for gRPC that takes `connections` at once.
    #[must_use]
    pub fn grpc(
        listener: TcpListener,
        name: &'static str,
        connections: usize,
        timeouts: Timeouts,
        metrics: Arc<PortMetrics>,
    ) -> Self {
        let patience = Patience {
            port: name,
            first_byte: timeouts.first_byte,
            silence: Some(GRPC_SILENCE),
            unread: timeouts.write,
            acknowledge: false,
        };
        Self {
            listener,
            protocol: Protocol::Grpc,
            places: Places::new(Bounds {
                connections,
                // One host cannot lock the others out.
                per_address: connections.div_ceil(2),
                proxies: Vec::new(),
            }),
            patience,
            memory: Budget::new(0),
            farewells: Arc::new(Semaphore::new(FAREWELLS_MAX)),
            logged: None,
            metrics,
        }
    }

    /// Where it listens.
    ///
    /// # Errors
    /// The system's.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// The next connection. Clients without a place are refused on the way. Cancel safe.
    pub async fn accept(&mut self) -> Stream {
        loop {
            let (socket, from) = match self.listener.accept().await {
                Ok(accepted) => accepted,
                // The client has already gone.
                Err(error) if is_of_client(&error) => continue,
                Err(error) => {
                    self.metrics.accept_errors.inc();
                    if self
                        .logged
                        .is_none_or(|logged| logged.elapsed() > LOG_INTERVAL)
                    {
                        self.logged = Some(Instant::now());
                        warn!(port = self.patience.port, %error, "cannot accept connections");
                    }
                    tokio::time::sleep(ACCEPT_AGAIN).await;
                    continue;
                }
            };
            match self.places.enter(from.ip()) {
                Ok(place) => {
                    // Signal messages are small and wait for nothing.
                    let _ = socket.set_nodelay(true);
                    let (patience, memory) = (self.patience, self.memory.share());
                    return Stream::new(
                        socket,
                        Activity::new(
                            place,
                            canonical(from),
                            self.metrics.open.with_label_values(&[self.patience.port]),
                        ),
                        patience,
                        memory,
                        self.metrics.clone(),
                    );
                }
                Err(refusal) => self.refuse(socket, refusal),
            }
        }
    }

    /// Connections as tonic takes them.
    #[must_use]
    pub fn into_incoming(self) -> BoxStream<'static, io::Result<Stream>> {
        Box::pin(futures_util::stream::unfold(self, async |mut port| {
            let connection = port.accept().await;
            Some((Ok(connection), port))
        }))
    }

    fn refuse(&self, mut socket: TcpStream, refusal: Refusal) {
        let reason = refusal.label();
        debug!(port = self.patience.port, reason, "connection refused");
        self.metrics
            .refused
            .with_label_values(&[self.patience.port, reason])
            .inc();
        let farewell = self.farewells.clone().try_acquire_owned();
        let (Protocol::Http, Ok(permit)) = (self.protocol, farewell) else {
            return;
        };
        let text = match refusal {
            Refusal::Full => {
                "this node has no room for more connections; try again, or another node"
            }
            Refusal::Address => "too many connections from this address",
        };
        tokio::spawn(async move {
            let answer = format!(
                "HTTP/1.1 503 Service Unavailable\r\ncontent-type: text/plain\r\nretry-after: 1\r\n\
                 connection: close\r\ncontent-length: {}\r\n\r\n{text}",
                text.len()
            );
            let telling = async {
                socket.write_all(answer.as_bytes()).await?;
                socket.shutdown().await?;
                // Closed with its request unread, the socket would reset, and the answer might be lost.
                let mut unread = [0; 1024];
                while socket.read(&mut unread).await? > 0 {}
                io::Result::Ok(())
            };
            let _ = tokio::time::timeout(FAREWELL_MAX, telling).await;
            drop(permit);
        });
    }
}

/// Whether the error is about the accepted connection and not about the port (accept(2)).
fn is_of_client(error: &io::Error) -> bool {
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
    fn shares_fit_into_the_handles() {
        for handles in [64, 256, 1024, 4096, 20_000, 1 << 20] {
            let shares = Shares::of(handles, 10_000);
            let all = shares.http + shares.cluster + shares.admin + shares.metrics;
            assert!(
                all + handles.min(2048) / 8 <= handles,
                "{handles}: {shares:?}"
            );
            assert!(
                shares.http >= handles.min(10_000) / 2,
                "{handles}: {shares:?}"
            );
        }
        assert_eq!(Shares::of(20_000, 7).http, 7);
        assert!(Shares::of(20_000, 0).http > 10_000);
    }

    #[test]
    fn handles_are_raised() {
        assert!(raise_handles() >= 256);
    }
}
