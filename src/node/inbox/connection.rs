//! A signal connection: one task that relays between a client's WebSocket and its session.
//!
//! The send queue is bounded in responses and bytes. On overflow the connection closes, and the
//! session waits for a resume. The task responds to an idle client's pings without waking the
//! session.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use axum::extract::ws::{CloseFrame, Message as Frame, WebSocket};
use flotilla_model::id::UnixMillis;
use flotilla_net::memory::{Budget, Share};
use flotilla_signal::proto::{SignalRequest, SignalResponse};
use flotilla_signal::wire::{self, Codec};
use futures_util::SinkExt as _;
use prost::Message as _;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;
use tracing::debug;

use super::{Inbox, Message};
use crate::clock::wall_clock_ms;
use crate::telemetry::Metrics;

/// Maximum number of queued responses. On overflow the client is disconnected and may resume.
const OUTGOING_MAX: usize = 1024;
/// How often the server pings a silent client. SDKs send their own pings more often.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// Time after a request during which the session handles pings, so that no pong overtakes the
/// response.
const QUIET: Duration = Duration::from_secs(1);
/// Timeout for one write to a slow client. [`flotilla_net::tcp::stream::Stream`] disconnects a
/// client sooner if it stops reading entirely.
const WRITE_MAX: Duration = Duration::from_secs(60);
/// A write that blocks this long and then completes proves that the client is alive.
const SLOW_WRITE: Duration = Duration::from_secs(1);
/// Bytes that each client may have queued even when the shared memory budget is exhausted.
const FAIR_SHARE: usize = 64 * 1024;
/// Timeout for one write while the shared memory budget is exhausted.
const HURRY: Duration = Duration::from_secs(3);
/// Timeout for flushing the last responses before the socket closes.
const FLUSH_MAX: Duration = Duration::from_millis(250);
/// Timeout for the client's response to our close frame.
const CLOSE_MAX: Duration = Duration::from_secs(1);
const NORMAL: u16 = 1000;
const TOO_LARGE: u16 = 1009;

/// An item in a socket's send queue.
#[derive(Debug)]
enum Outgoing {
    Response(Box<SignalResponse>, Waiting),
    /// Flush, then close with 1000.
    Close,
}

/// The session's end of a signal connection.
#[derive(Clone, Debug)]
pub struct Connection {
    id: u64,
    outgoing: mpsc::Sender<Outgoing>,
    unread: Arc<Unread>,
}

/// Accounting for one client's queued responses.
#[derive(Debug)]
struct Unread {
    bytes: AtomicUsize,
    bytes_max: usize,
    /// Memory budget shared by all clients.
    memory: Budget,
    begun: Instant,
    /// Start of the current write in milliseconds since `begun`, or 0 if there is none.
    writing: AtomicU64,
    /// Signals the connection task to disconnect the client.
    cut: Notify,
}

/// The bytes reserved in [`Unread`] for one queued response. Released on drop.
#[derive(Debug)]
struct Waiting {
    unread: Arc<Unread>,
    bytes: usize,
    _memory: Share,
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.unread.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl Unread {
    fn new(config: &SocketConfig) -> Arc<Self> {
        Arc::new(Self {
            bytes: AtomicUsize::new(0),
            bytes_max: config.unread_bytes_max,
            memory: config.unread_memory.clone(),
            begun: Instant::now(),
            writing: AtomicU64::new(0),
            cut: Notify::new(),
        })
    }

    /// Reserves queue space for a response. Returns `None` if the client exceeds its limit.
    fn wait(self: &Arc<Self>, bytes: usize) -> Option<Waiting> {
        let before = self.bytes.load(Ordering::Relaxed);
        // An empty queue accepts a response of any size.
        if before > 0 && before.saturating_add(bytes) > self.bytes_max {
            return None;
        }
        let mut memory = self.memory.share();
        if !memory.grow(bytes) && before > FAIR_SHARE && self.is_slow() {
            return None;
        }
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        Some(Waiting {
            unread: self.clone(),
            bytes,
            _memory: memory,
        })
    }

    fn is_slow(&self) -> bool {
        match self.writing.load(Ordering::Relaxed) {
            0 => false,
            since => self.now().saturating_sub(since) > HURRY.as_millis() as u64,
        }
    }

    /// Returns the milliseconds since `begun` plus one, because 0 means that no write is in
    /// progress.
    fn now(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX - 1) + 1
    }
}

impl Connection {
    /// Returns the id that distinguishes this connection from the session's other connections.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Queues a response. Disconnects and returns false if the queue is full or the socket is
    /// closed.
    #[must_use]
    pub fn send(&self, response: Box<SignalResponse>) -> bool {
        let waiting = self.unread.wait(response.encoded_len());
        let sent = waiting.is_some_and(|waiting| {
            let outgoing = Outgoing::Response(response, waiting);
            self.outgoing.try_send(outgoing).is_ok()
        });
        if !sent {
            self.unread.cut.notify_one();
        }
        sent
    }

    /// Closes with code 1000 after the queued responses.
    pub fn close(&self) {
        // If the queue is full, the socket closes when the last sender is dropped.
        let _ = self.outgoing.try_send(Outgoing::Close);
    }
}

/// Limits and metrics for a signal socket.
#[derive(Clone)]
pub struct SocketConfig {
    /// Maximum message size in bytes.
    pub message_bytes_max: usize,
    /// Idle timeout after which the client is disconnected.
    pub silence_max: Duration,
    /// Maximum bytes of queued responses for this client.
    pub unread_bytes_max: usize,
    /// Memory budget for the queued responses of all clients.
    pub unread_memory: Budget,
    /// The node's metrics.
    pub metrics: Arc<Metrics>,
}

/// Allocates connection ids, so that a late close of an old connection cannot affect its
/// replacement.
#[derive(Debug)]
pub struct ConnectionIds(AtomicU64);

impl Default for ConnectionIds {
    fn default() -> Self {
        Self(AtomicU64::new(1))
    }
}

impl ConnectionIds {
    /// Spawns the task that relays between `socket` and a session.
    pub fn open(&self, socket: WebSocket, inbox: Inbox, config: SocketConfig) -> Connection {
        let id = self.0.fetch_add(1, Ordering::Relaxed);
        let (outgoing, responses) = mpsc::channel(OUTGOING_MAX);
        let unread = Unread::new(&config);
        let of_pump = unread.clone();
        let mut pump = Pump {
            id,
            socket,
            codec: Codec::new(config.message_bytes_max),
            inbox,
            config,
            unread: unread.clone(),
            quiet_from: None,
        };
        tokio::spawn(async move {
            let ended = tokio::select! {
                reason = pump.run(responses) => Some(reason),
                () = of_pump.cut.notified() => None,
            };
            let reason = match ended {
                Some(reason) => reason,
                None => pump.last_words().await,
            };
            debug!(connection = id, reason, "signal connection ended");
            pump.inbox
                .send(Message::SignalClosed { connection: id })
                .await;
        });
        Connection {
            id,
            outgoing,
            unread,
        }
    }
}

/// Sends one response on a socket that gets no session, then closes it.
pub async fn send_and_close(mut socket: WebSocket, response: &SignalResponse, bytes_max: usize) {
    let frame = encode(&Codec::new(bytes_max), response);
    let _ = tokio::time::timeout(WRITE_MAX, socket.send(frame)).await;
    close(&mut socket, NORMAL, "").await;
}

struct Pump {
    id: u64,
    socket: WebSocket,
    codec: Codec,
    inbox: Inbox,
    config: SocketConfig,
    unread: Arc<Unread>,
    /// Time from which this task responds to pings itself. `None` before the session's first
    /// response and while closing.
    quiet_from: Option<Instant>,
}

impl Pump {
    async fn run(&mut self, mut responses: mpsc::Receiver<Outgoing>) -> &'static str {
        let mut heard = Instant::now();
        let mut pinged = heard;
        loop {
            tokio::select! {
                frame = self.socket.recv() => {
                    match frame {
                        Some(Ok(frame)) => if let Some(end) = self.take(frame).await {
                            return end;
                        },
                        Some(Err(error)) => return self.failed(&error).await,
                        None => return "closed by the client",
                    }
                    heard = Instant::now();
                }
                response = responses.recv() => match response {
                    Some(Outgoing::Response(response, waiting)) => {
                        drop(waiting);
                        let begun = Instant::now();
                        self.quiet_from.get_or_insert(begun + QUIET);
                        if !self.write(&response).await {
                            return self.last_words().await;
                        }
                        if begun.elapsed() > SLOW_WRITE {
                            heard = Instant::now();
                        }
                    }
                    Some(Outgoing::Close) => {
                        self.close().await;
                        return "closed by the session";
                    }
                    None => {
                        self.close().await;
                        return "dropped by the session";
                    }
                },
                () = tokio::time::sleep_until(heard.max(pinged) + PING_INTERVAL) => {
                    pinged = Instant::now();
                    if heard.elapsed() > self.config.silence_max {
                        self.config
                            .metrics
                            .connections_closed
                            .with_label_values(&["silent"])
                            .inc();
                        self.close().await;
                        return "silent";
                    }
                    let ping = self.socket.send(Frame::Ping(Default::default()));
                    if !matches!(tokio::time::timeout(WRITE_MAX, ping).await, Ok(Ok(()))) {
                        return self.last_words().await;
                    }
                }
            }
        }
    }

    /// Reads the client's remaining requests after a failed write.
    ///
    /// A client that closes its socket with unread data resets the connection, possibly just after
    /// a `Leave`. Missing that request would keep the participant in the room until the resume
    /// timeout.
    async fn last_words(&mut self) -> &'static str {
        self.hear_out(FLUSH_MAX).await
    }

    /// Closes with code 1000, then keeps reading briefly because a `Leave` may be in flight.
    async fn close(&mut self) {
        let closing = self.socket.send(close_frame(NORMAL, ""));
        let sent = tokio::time::timeout(FLUSH_MAX, closing).await;
        let is_sent = matches!(sent, Ok(Ok(())));
        self.hear_out(if is_sent { CLOSE_MAX } else { FLUSH_MAX })
            .await;
    }

    async fn hear_out(&mut self, longest: Duration) -> &'static str {
        self.quiet_from = None;
        let reading = async {
            while let Some(Ok(frame)) = self.socket.recv().await {
                if let Some(end) = self.take(frame).await {
                    return end;
                }
            }
            "the client does not read"
        };
        tokio::time::timeout(longest, reading)
            .await
            .unwrap_or("the client does not read")
    }

    /// Handles a frame. Returns the reason if the connection must end.
    async fn take(&mut self, frame: Frame) -> Option<&'static str> {
        let request = match frame {
            Frame::Binary(bytes) => self.codec.decode_binary(&bytes),
            Frame::Text(text) => self.codec.decode_text(text.as_bytes()),
            Frame::Close(_) => return Some("closed by the client"),
            Frame::Ping(_) => {
                // Flush now, so that pongs cannot accumulate for a client that does not read.
                let answered = tokio::time::timeout(WRITE_MAX, self.socket.flush()).await;
                return (!matches!(answered, Ok(Ok(())))).then_some("the client does not read");
            }
            Frame::Pong(_) => return None,
        };
        match request {
            Ok(request) => {
                // If the write fails, the session's own pong fails too and ends the connection.
                if let Some(pong) = self.pong_for(&request)
                    && self.write(&pong).await
                {
                    return None;
                }
                self.quiet_from = self.quiet_from.map(|_| Instant::now() + QUIET);
                let message = Message::Request {
                    connection: self.id,
                    request: Box::new(request),
                };
                (!self.inbox.send(message).await).then_some("the session is gone")
            }
            Err(error) => {
                self.config
                    .metrics
                    .signal_refused
                    .with_label_values(&[error.label()])
                    .inc();
                close(&mut self.socket, error.close_code(), &error.to_string()).await;
                Some("refused message")
            }
        }
    }

    /// Returns the pong for a ping that need not wake the session. A lagging session handles pings
    /// itself, so that its client times out and resumes.
    fn pong_for(&self, request: &SignalRequest) -> Option<SignalResponse> {
        if self.quiet_from? > Instant::now() || !self.inbox.keeps_up() {
            return None;
        }
        let message = Some(wire::pong_for(request, UnixMillis(wall_clock_ms()))?);
        Some(SignalResponse { message })
    }

    async fn failed(&mut self, error: &axum::Error) -> &'static str {
        let text = error.to_string();
        if text.contains("too long") || text.contains("Space limit") {
            let label = wire::WireError::TooLarge { bytes: 0, limit: 0 }.label();
            self.config
                .metrics
                .signal_refused
                .with_label_values(&[label])
                .inc();
            let frame = close_frame(TOO_LARGE, "message too large");
            let _ = tokio::time::timeout(WRITE_MAX, self.socket.send(frame)).await;
            return "refused message";
        }
        "connection broke"
    }

    async fn write(&mut self, response: &SignalResponse) -> bool {
        let frame = encode(&self.codec, response);
        let writing = &self.unread.writing;
        writing.store(self.unread.now(), Ordering::Relaxed);
        let written = tokio::time::timeout(WRITE_MAX, self.socket.send(frame)).await;
        writing.store(0, Ordering::Relaxed);
        matches!(written, Ok(Ok(())))
    }
}

fn encode(codec: &Codec, response: &SignalResponse) -> Frame {
    match codec.encode(response) {
        wire::Frame::Binary(bytes) => Frame::Binary(bytes),
        wire::Frame::Text(text) => Frame::Text(text.into()),
    }
}

fn close_frame(code: u16, reason: &str) -> Frame {
    // A close frame's reason has at most 123 bytes (RFC 6455 §5.5).
    let end = (0..=reason.len().min(123))
        .rev()
        .find(|end| reason.is_char_boundary(*end))
        .unwrap_or(0);
    Frame::Close(Some(CloseFrame {
        code,
        reason: reason[..end].into(),
    }))
}

/// Sends a close frame and briefly awaits the client's response, so that it reads all earlier
/// frames.
pub async fn close(socket: &mut WebSocket, code: u16, reason: &str) {
    let sent = tokio::time::timeout(FLUSH_MAX, socket.send(close_frame(code, reason))).await;
    if matches!(sent, Ok(Ok(()))) {
        let _ = tokio::time::timeout(CLOSE_MAX, async {
            while let Some(Ok(frame)) = socket.recv().await {
                if matches!(frame, Frame::Close(_)) {
                    break;
                }
            }
        })
        .await;
    }
}

#[cfg(test)]
mod tests;
