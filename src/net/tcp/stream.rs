//! A TCP stream with inactivity timeouts.
//!
//! It wraps the socket below hyper and tonic, so the same limits apply to HTTP, WebSocket and gRPC.
//! Any progress resets a timeout, so a slow client keeps its connection.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use prometheus::IntGauge;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep_until};
use tonic::codegen::http::Extensions;
use tonic::transport::server::{Connected, TlsConnectInfo};

use super::limiter::{Permit, Refusal};
use super::{PortMetrics, Refusals};
use crate::memory::Share;

/// Header bytes per request that are not charged to the shared memory budget.
const SMALL_HEADERS: usize = 16 * 1024;

/// Timeouts and socket options for the connections of a port.
#[derive(Clone, Copy, Debug)]
pub struct StreamConfig {
    /// The port's name in the metrics.
    pub port: &'static str,
    /// Timeout for the client's first byte.
    pub first_byte: Duration,
    /// Idle timeout between reads. `None` for HTTP, where the server applies per-request timeouts.
    pub idle_timeout: Option<Duration>,
    /// Timeout for a write that blocks because the client does not read.
    pub write_timeout: Duration,
    /// Whether to set `TCP_QUICKACK` after reads, which avoids ACK delays of up to 40 ms. LiveKit's
    /// Rust-based SDKs hold a message back until the previous one is acknowledged (Nagle's
    /// algorithm). The message is lost if the SDK closes the socket before that ACK arrives.
    pub quick_ack: bool,
}

/// A connection's HTTP request phase and time of last activity, shared by its socket and the HTTP
/// server.
#[derive(Debug)]
pub struct Activity {
    /// The connection's permit from the limiter.
    pub permit: Permit,
    /// The client's address, from the socket or from a trusted PROXY header.
    pub client: SocketAddr,
    opened_at: Instant,
    /// Time of the last activity, in milliseconds since `opened_at`.
    last: AtomicU64,
    phase: AtomicU64,
    /// Gauge of open connections. It includes connections handed over to a media shard.
    open: IntGauge,
}

impl Drop for Activity {
    fn drop(&mut self) {
        self.open.dec();
    }
}

/// How far an HTTP connection has progressed with its current request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Phase {
    /// Receiving request headers, or waiting for the first request.
    Headers = 0,
    /// Handling a request, or upgraded to a WebSocket.
    Request = 1,
    /// Flushing the response or waiting for the next request.
    Idle = 2,
}

impl Activity {
    pub(super) fn new(permit: Permit, client: SocketAddr, open: IntGauge) -> Self {
        open.inc();
        Self {
            open,
            permit,
            client,
            opened_at: Instant::now(),
            last: AtomicU64::new(0),
            phase: AtomicU64::new(Phase::Headers as u64),
        }
    }

    /// Returns whether the connection is receiving headers, handling a request or idle.
    #[must_use]
    pub fn phase(&self) -> Phase {
        match self.phase.load(Ordering::Relaxed) {
            0 => Phase::Headers,
            1 => Phase::Request,
            _ => Phase::Idle,
        }
    }

    /// Sets the connection's HTTP request phase and resets the time of last activity.
    pub fn enter(&self, phase: Phase) {
        self.touch();
        self.phase.store(phase as u64, Ordering::Relaxed);
        match phase {
            Phase::Request => self.permit.mark_active(),
            Phase::Idle => self.permit.mark_idle(),
            Phase::Headers => {}
        }
    }

    /// Returns when the current `Phase` began. In `Phase::Idle`, returns when the client last read
    /// response data, if that is later.
    #[must_use]
    pub fn last(&self) -> Instant {
        self.opened_at + Duration::from_millis(self.last.load(Ordering::Relaxed))
    }

    async fn evicted(self: Arc<Self>) {
        self.permit.evicted().await;
    }

    fn touch(&self) {
        let elapsed = u64::try_from(self.opened_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.last.store(elapsed, Ordering::Relaxed);
    }
}

/// An accepted TCP connection that fails on timeout or eviction.
pub struct Stream {
    socket: TcpStream,
    activity: Arc<Activity>,
    config: StreamConfig,
    metrics: Arc<PortMetrics>,
    /// Time of the last successful read.
    last_read: Option<Instant>,
    read_timer: Option<Pin<Box<Sleep>>>,
    /// Whether bytes were read since the last write. If so, the kernel may still be delaying their
    /// TCP ACK.
    owes_ack: bool,
    /// Time since which writes have been blocked.
    blocked_since: Option<Instant>,
    write_timer: Option<Pin<Box<Sleep>>>,
    /// Completes when the limiter evicts this connection.
    evicted: Pin<Box<dyn Future<Output = ()> + Send + Sync>>,
    /// Header bytes received for the current request.
    headers: usize,
    memory: Share,
    refusals: Option<Refusals>,
}

impl Stream {
    pub(super) fn new(
        socket: TcpStream,
        activity: Activity,
        config: StreamConfig,
        memory: Share,
        refusals: Option<Refusals>,
        metrics: Arc<PortMetrics>,
    ) -> Self {
        let activity = Arc::new(activity);
        let evicted = Box::pin(activity.clone().evicted());
        Self {
            socket,
            activity,
            evicted,
            config,
            metrics,
            last_read: None,
            read_timer: None,
            owes_ack: false,
            blocked_since: None,
            write_timer: None,
            headers: 0,
            memory,
            refusals,
        }
    }

    /// Returns the activity state that the stream shares with the HTTP server.
    #[must_use]
    pub fn activity(&self) -> &Arc<Activity> {
        &self.activity
    }

    /// Returns the counters of the port that accepted this connection.
    #[must_use]
    pub fn metrics(&self) -> &Arc<PortMetrics> {
        &self.metrics
    }

    /// Attributes the connection to the client address from a PROXY protocol header.
    ///
    /// # Errors
    /// Fails if a connection limit is reached for that client. The refusal is counted in
    /// the metrics.
    pub fn set_client_address(&mut self, client: SocketAddr) -> Result<(), Refusal> {
        let permit = self
            .activity
            .permit
            .limiter()
            .acquire(client.ip())
            .inspect_err(|refusal| {
                let labels = [self.config.port, refusal.label()];
                self.metrics.refused.with_label_values(&labels).inc();
            })?;
        self.activity = Arc::new(Activity::new(permit, client, self.activity.open.clone()));
        self.evicted = Box::pin(self.activity.clone().evicted());
        Ok(())
    }

    /// Returns the next byte without consuming it.
    ///
    /// # Errors
    /// Fails if the connection is closed.
    pub async fn peek(&mut self) -> io::Result<u8> {
        let mut byte = [0];
        let peeked = std::future::poll_fn(|context| {
            match self.socket.poll_peek(context, &mut ReadBuf::new(&mut byte)) {
                Poll::Pending => self.poll_read_timeout(context).map(Err),
                ready => ready,
            }
        });
        match peeked.await? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(byte[0]),
        }
    }

    /// Converts the stream into a non-blocking socket for use outside the runtime.
    ///
    /// # Errors
    /// Fails if the process has no free file descriptor.
    pub fn into_socket(self) -> io::Result<std::net::TcpStream> {
        Ok(self.socket.as_fd().try_clone_to_owned()?.into())
    }

    fn close(&self, reason: &'static str) -> io::Error {
        self.metrics.closed.with_label_values(&[reason]).inc();
        io::Error::new(io::ErrorKind::TimedOut, reason)
    }

    /// Charges received header bytes to the memory budget. Fails if the budget is exhausted.
    fn count_headers(&mut self, bytes: usize) -> io::Result<()> {
        if bytes == 0 || self.config.idle_timeout.is_some() {
            return Ok(());
        }
        match self.activity.phase() {
            Phase::Request => {
                if self.headers > 0 {
                    self.headers = 0;
                    self.memory.clear();
                }
                return Ok(());
            }
            Phase::Idle => self.activity.enter(Phase::Headers),
            Phase::Headers => {}
        }
        let before = self.headers.max(SMALL_HEADERS);
        self.headers += bytes;
        let more = self.headers.saturating_sub(before);
        if more == 0 || self.memory.grow(more) {
            return Ok(());
        }
        Err(self.close("request_memory"))
    }

    /// Returns an error once the read timeout expires or the connection is evicted.
    fn poll_read_timeout(&mut self, context: &mut Context<'_>) -> Poll<io::Error> {
        if self.evicted.as_mut().poll(context).is_ready() {
            self.evicted = Box::pin(std::future::pending());
            // In a burst, new connections evict each other before their requests are read.
            if let Some(refusals) = self.refusals.as_ref()
                && self.last_read.is_none()
                && let Ok(socket) = self.socket.as_fd().try_clone_to_owned()
            {
                refusals.send(socket.into(), Refusal::Full);
            }
            return Poll::Ready(self.close("evicted"));
        }
        let due = match (self.last_read, self.config.idle_timeout) {
            (_, None) => return Poll::Pending,
            (None, Some(_)) => self.activity.opened_at + self.config.first_byte,
            (Some(last_read), Some(idle_timeout)) => last_read + idle_timeout,
        };
        ready!(poll_until(&mut self.read_timer, due, context));
        Poll::Ready(self.close("silent"))
    }

    /// Applies the write timeout to the result of a write.
    fn check_write(
        &mut self,
        written: Poll<io::Result<usize>>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        if written.is_ready() {
            self.owes_ack = false;
            self.blocked_since = None;
            if self.activity.phase() == Phase::Idle {
                self.activity.touch();
            }
            return written;
        }
        let since = *self.blocked_since.get_or_insert_with(Instant::now);
        ready!(poll_until(
            &mut self.write_timer,
            since + self.config.write_timeout,
            context
        ));
        Poll::Ready(Err(self.close("not_reading")))
    }
}

/// Returns `Ready` once the deadline `due` has passed. Every read postpones the deadline. To avoid
/// a timer reset per read, the timer is reset only when it fires too early.
fn poll_until(
    timer: &mut Option<Pin<Box<Sleep>>>,
    due: Instant,
    context: &mut Context<'_>,
) -> Poll<()> {
    let timer = timer.get_or_insert_with(|| Box::pin(sleep_until(due)));
    loop {
        ready!(timer.as_mut().poll(context));
        if timer.deadline() >= due {
            return Poll::Ready(());
        }
        timer.as_mut().reset(due);
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        match Pin::new(&mut self.socket).poll_read(context, buffer) {
            Poll::Ready(read) => {
                read?;
                self.last_read = Some(Instant::now());
                let bytes = buffer.filled().len() - before;
                self.owes_ack |= bytes > 0 && self.config.quick_ack;
                Poll::Ready(self.count_headers(bytes))
            }
            Poll::Pending => {
                if std::mem::take(&mut self.owes_ack) {
                    // Ignore errors, because without `TCP_QUICKACK` the ACK is merely delayed.
                    #[cfg(target_os = "linux")]
                    let _ = socket2::SockRef::from(&self.socket).set_tcp_quickack(true);
                }
                self.poll_read_timeout(context).map(Err)
            }
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write(context, bytes);
        self.check_write(written, context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write_vectored(context, parts);
        self.check_write(written, context)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

/// A request extension that identifies the connection of a gRPC call.
#[derive(Clone, Debug)]
pub struct Caller(Arc<Activity>);

impl Caller {
    /// Returns the connection of a gRPC call from its request extensions, with or without TLS.
    #[must_use]
    pub fn of(extensions: &Extensions) -> Option<&Self> {
        let encrypted = || extensions.get::<TlsConnectInfo<Self>>();
        extensions
            .get()
            .or_else(|| encrypted().map(TlsConnectInfo::get_ref))
    }

    /// Returns the client's address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.0.client
    }

    /// Exempts the connection from eviction at the connection limit. Call it after the gRPC client
    /// has authenticated.
    pub fn admit(&self) {
        if self.0.phase() != Phase::Request {
            self.0.enter(Phase::Request);
        }
    }
}

impl Connected for Stream {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        Caller(self.activity.clone())
    }
}
