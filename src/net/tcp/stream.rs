//! A client's connection that ends by itself when the client neither says nor reads anything.
//!
//! Wraps the socket below hyper and tonic, so that the same bounds hold for requests, responses,
//! WebSockets and streams of gRPC. Time counts only while nothing moves: a slow client that goes on keeps its
//! connection.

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

use super::PortMetrics;
use super::limiter::{Place, Refusal};
use crate::memory::Share;

/// Bytes of a request's headers that cost nothing of the common memory.
const SMALL_HEADERS: usize = 16 * 1024;

/// How long the clients of a port may do nothing.
#[derive(Clone, Copy, Debug)]
pub struct Patience {
    /// The port's name in the metrics.
    pub port: &'static str,
    /// Until its first byte.
    pub first_byte: Duration,
    /// Between two bytes; `None` for HTTP, where the server above knows the requests.
    pub silence: Option<Duration>,
    /// Without reading what is written to it.
    pub unread: Duration,
    /// Acknowledge what has arrived before waiting for more. SDKs on the Rust core hold back a small message until the one before is
    /// acknowledged (Nagle's algorithm), and lose it if they close the connection meanwhile. The kernel takes up to
    /// 40 ms for that by itself, in the hope of an answer to send along.
    pub acknowledge: bool,
}

/// What a connection does at present. Shared by its socket, which sees the bytes, and the HTTP server, which
/// sees the requests.
#[derive(Debug)]
pub struct Activity {
    /// Its place among the port's connections.
    pub place: Place,
    /// Where it comes from, or the client that a trusted proxy has named.
    pub client: SocketAddr,
    begun: Instant,
    /// Milliseconds from `begun` until it last did something that counts.
    last: AtomicU64,
    phase: AtomicU64,
    /// Counts it as open, also after its socket has moved to a shard.
    open: IntGauge,
}

impl Drop for Activity {
    fn drop(&mut self) {
        self.open.dec();
    }
}

/// Where an HTTP connection is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Phase {
    /// A request's headers have begun to arrive, or the first ones are waited for.
    Headers = 0,
    /// A request is being answered, or the connection is a WebSocket.
    Request = 1,
    /// The response is on its way or has been sent, and the next request may come.
    Idle = 2,
}

impl Activity {
    pub(super) fn new(place: Place, client: SocketAddr, open: IntGauge) -> Self {
        open.inc();
        Self {
            open,
            place,
            client,
            begun: Instant::now(),
            last: AtomicU64::new(0),
            phase: AtomicU64::new(Phase::Headers as u64),
        }
    }

    /// Where the connection is.
    #[must_use]
    pub fn phase(&self) -> Phase {
        match self.phase.load(Ordering::Relaxed) {
            0 => Phase::Headers,
            1 => Phase::Request,
            _ => Phase::Idle,
        }
    }

    /// Enters a phase; its time begins now.
    pub fn enter(&self, phase: Phase) {
        self.touch();
        self.phase.store(phase as u64, Ordering::Relaxed);
        match phase {
            Phase::Request => self.place.keep(),
            Phase::Idle => self.place.wait(),
            Phase::Headers => {}
        }
    }

    /// When the phase began, or the client last read something while idle.
    #[must_use]
    pub fn last(&self) -> Instant {
        self.begun + Duration::from_millis(self.last.load(Ordering::Relaxed))
    }

    async fn dismissed(self: Arc<Self>) {
        self.place.dismissed().await;
    }

    fn touch(&self) {
        let elapsed = u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.last.store(elapsed, Ordering::Relaxed);
    }
}

/// The connection.
pub struct Stream {
    socket: TcpStream,
    activity: Arc<Activity>,
    patience: Patience,
    metrics: Arc<PortMetrics>,
    /// When the client was last heard; `None`: never.
    heard: Option<Instant>,
    listening: Option<Pin<Box<Sleep>>>,
    /// Bytes were read, and no write has carried their acknowledgement since.
    owes_ack: bool,
    /// Since when the client has read nothing.
    unread_since: Option<Instant>,
    writing: Option<Pin<Box<Sleep>>>,
    /// Ready when the connection has to make room for another one.
    dismissed: Pin<Box<dyn Future<Output = ()> + Send + Sync>>,
    /// Bytes of headers so far, and their share of the common memory.
    headers: usize,
    memory: Share,
}

impl Stream {
    pub(super) fn new(
        socket: TcpStream,
        activity: Activity,
        patience: Patience,
        memory: Share,
        metrics: Arc<PortMetrics>,
    ) -> Self {
        let activity = Arc::new(activity);
        let dismissed = Box::pin(activity.clone().dismissed());
        Self {
            socket,
            activity,
            dismissed,
            patience,
            metrics,
            heard: None,
            listening: None,
            owes_ack: false,
            unread_since: None,
            writing: None,
            headers: 0,
            memory,
        }
    }

    /// What the connection does, for the server above it.
    #[must_use]
    pub fn activity(&self) -> &Arc<Activity> {
        &self.activity
    }

    /// Where its end is counted.
    #[must_use]
    pub fn metrics(&self) -> &Arc<PortMetrics> {
        &self.metrics
    }

    /// Takes the connection as one from the client that a proxy has named.
    ///
    /// # Errors
    /// That client has no place. The refusal is counted.
    pub fn count_as(&mut self, client: SocketAddr) -> Result<(), Refusal> {
        let place = self
            .activity
            .place
            .among()
            .enter(client.ip())
            .inspect_err(|refusal| {
                let labels = [self.patience.port, refusal.label()];
                self.metrics.refused.with_label_values(&labels).inc();
            })?;
        self.activity = Arc::new(Activity::new(place, client, self.activity.open.clone()));
        self.dismissed = Box::pin(self.activity.clone().dismissed());
        Ok(())
    }

    /// The next byte, which stays unread.
    ///
    /// # Errors
    /// The connection has ended.
    pub async fn peek(&mut self) -> io::Result<u8> {
        let mut byte = [0];
        let peeked = std::future::poll_fn(|context| {
            match self.socket.poll_peek(context, &mut ReadBuf::new(&mut byte)) {
                Poll::Pending => self.poll_silence(context).map(Err),
                ready => ready,
            }
        });
        match peeked.await? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(byte[0]),
        }
    }

    /// The non-blocking socket, for a thread outside the runtime.
    ///
    /// # Errors
    /// The process has no free handle.
    pub fn into_socket(self) -> io::Result<std::net::TcpStream> {
        Ok(self.socket.as_fd().try_clone_to_owned()?.into())
    }

    fn close(&self, reason: &'static str) -> io::Error {
        self.metrics.closed.with_label_values(&[reason]).inc();
        io::Error::new(io::ErrorKind::TimedOut, reason)
    }

    /// Counts what has been read of a request's headers.
    fn count_headers(&mut self, bytes: usize) -> io::Result<()> {
        if bytes == 0 || self.patience.silence.is_some() {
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

    /// Whether a silent client is to be given up, or has to make room.
    fn poll_silence(&mut self, context: &mut Context<'_>) -> Poll<io::Error> {
        if self.dismissed.as_mut().poll(context).is_ready() {
            self.dismissed = Box::pin(std::future::pending());
            return Poll::Ready(self.close("made_room"));
        }
        let due = match (self.heard, self.patience.silence) {
            (_, None) => return Poll::Pending,
            (None, Some(_)) => self.activity.begun + self.patience.first_byte,
            (Some(heard), Some(silence)) => heard + silence,
        };
        ready!(poll_until(&mut self.listening, due, context));
        Poll::Ready(self.close("silent"))
    }

    /// After a write: whether a client that does not read is to be given up.
    fn check_write(
        &mut self,
        written: Poll<io::Result<usize>>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        if written.is_ready() {
            self.owes_ack = false;
            self.unread_since = None;
            if self.activity.phase() == Phase::Idle {
                self.activity.touch();
            }
            return written;
        }
        let since = *self.unread_since.get_or_insert_with(Instant::now);
        ready!(poll_until(
            &mut self.writing,
            since + self.patience.unread,
            context
        ));
        Poll::Ready(Err(self.close("not_reading")))
    }
}

/// Ready at `due`. The timer is moved only when it fires too early, as `due` moves with every byte.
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
                self.heard = Some(Instant::now());
                let bytes = buffer.filled().len() - before;
                self.owes_ack |= bytes > 0 && self.patience.acknowledge;
                Poll::Ready(self.count_headers(bytes))
            }
            Poll::Pending => {
                if std::mem::take(&mut self.owes_ack) {
                    // Without it the connection goes on as well, with delays.
                    #[cfg(target_os = "linux")]
                    let _ = socket2::SockRef::from(&self.socket).set_tcp_quickack(true);
                }
                self.poll_silence(context).map(Err)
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

/// The connection that a gRPC call came on, in the call's extensions.
#[derive(Clone, Debug)]
pub struct Caller(Arc<Activity>);

impl Caller {
    /// The connection of a call with these extensions.
    #[must_use]
    pub fn of(extensions: &Extensions) -> Option<&Self> {
        let encrypted = || extensions.get::<TlsConnectInfo<Self>>();
        extensions
            .get()
            .or_else(|| encrypted().map(TlsConnectInfo::get_ref))
    }

    /// The caller has shown that it may call: its connection keeps its place.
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
