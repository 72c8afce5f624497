//! A signal connection: one task that relays between a client's WebSocket and its session.
//!
//! The send queue is bounded in responses and bytes. On overflow the connection closes, and the
//! session waits for a resume. The task responds to an idle client's pings without waking the
//! session.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use axum::extract::ws::{CloseFrame, Message as Frame, WebSocket};
use bytes::Bytes;
use flotilla_model::id::UnixMillis;
use flotilla_net::memory::{Budget, Share};
use flotilla_rooms::Inbox as _;
use flotilla_signal::proto::{SignalRequest, SignalResponse, signal_request};
use flotilla_signal::session::SignalActivity;
use flotilla_signal::wire::{self, Codec, Confirmation};
use futures_util::SinkExt as _;
use prost::Message as _;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;
use tracing::debug;

use super::{Inbox, Message};
use crate::clock::wall_clock_ms;
use crate::telemetry::Metrics;

/// Maximum number of queued responses. On overflow the client is disconnected and may resume.
pub const OUTGOING_MAX: usize = 4096;
/// How often the server pings a silent client. SDKs send their own pings more often.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// For this long after a signalling request, the connection task passes pings to the session
/// instead of answering them. Otherwise a pong could overtake the response to that request.
const PING_BYPASS_DELAY: Duration = Duration::from_secs(1);
/// Timeout for one write to a slow client. [`flotilla_net::tcp::stream::Stream`] disconnects a
/// client sooner if it stops reading entirely.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// A WebSocket write that takes this long counts as slow. If it completes, the client must still be
/// reading.
const SLOW_WRITE: Duration = Duration::from_secs(1);
/// Bytes that each client may have queued even when the shared memory budget is exhausted.
const GUARANTEED_BYTES: usize = 64 * 1024;
/// Timeout for one write while the shared memory budget is exhausted.
const WRITE_TIMEOUT_LOW_MEMORY: Duration = Duration::from_secs(3);
/// Timeout for flushing the last responses before the socket closes.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(250);
/// Timeout for the client's response to our close frame.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
const NORMAL: u16 = 1000;
const TOO_LARGE: u16 = 1009;

/// An item in a socket's send queue. A response is encoded as protobuf.
#[derive(Debug)]
enum Outgoing {
    Response(Bytes, Reservation),
    Confirmation(Confirmation),
    /// Flushes the socket, then closes it with WebSocket close code 1000.
    Close,
}

/// The session's end of a signal connection.
#[derive(Clone, Debug)]
pub struct Connection {
    id: u64,
    outgoing: mpsc::Sender<Outgoing>,
    activity: watch::Receiver<SignalActivity>,
    /// The last confirmation, if the connection's forwarder takes them.
    confirmed: Option<Confirmation>,
    /// Number of the last request that the session has taken.
    pub handled: u64,
    unread: Arc<Unread>,
}

/// Tracks and limits the bytes of responses that are queued for one client.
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
    disconnect: Notify,
}

/// The bytes reserved in [`Unread`] for one queued response. Released on drop.
#[derive(Debug)]
struct Reservation {
    unread: Arc<Unread>,
    bytes: usize,
    _memory: Share,
}

impl Drop for Reservation {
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
            disconnect: Notify::new(),
        })
    }

    /// Reserves queue space for a response. Returns `None` if the client exceeds its limit.
    fn reserve(self: &Arc<Self>, bytes: usize) -> Option<Reservation> {
        let before = self.bytes.load(Ordering::Relaxed);
        // An empty queue accepts a response of any size.
        if before > 0 && before.saturating_add(bytes) > self.bytes_max {
            return None;
        }
        let mut memory = self.memory.share();
        if !memory.grow(bytes) && before > GUARANTEED_BYTES && self.is_slow() {
            return None;
        }
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        Some(Reservation {
            unread: self.clone(),
            bytes,
            _memory: memory,
        })
    }

    fn is_slow(&self) -> bool {
        match self.writing.load(Ordering::Relaxed) {
            0 => false,
            since => self.now().saturating_sub(since) > WRITE_TIMEOUT_LOW_MEMORY.as_millis() as u64,
        }
    }

    /// Returns the milliseconds since `begun`, counting from 1. The value 0 is reserved for "no
    /// write in progress".
    fn now(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX - 1) + 1
    }
}

impl Connection {
    /// Returns the client's activity, including the pings that bypass the session.
    #[must_use]
    pub fn activity(&self) -> SignalActivity {
        *self.activity.borrow()
    }

    /// Returns the id that distinguishes this connection from the session's other connections.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Queues a response. Disconnects and returns false if the queue is full or the socket is
    /// closed.
    #[must_use]
    pub fn send(&self, response: &SignalResponse) -> bool {
        self.send_encoded(response.encode_to_vec().into())
    }

    /// Like [`Self::send`], for a response that is already encoded as protobuf.
    #[must_use]
    pub fn send_encoded(&self, response: Bytes) -> bool {
        let reservation = self.unread.reserve(response.len());
        let sent = reservation.is_some_and(|reservation| {
            let outgoing = Outgoing::Response(response, reservation);
            self.outgoing.try_send(outgoing).is_ok()
        });
        if !sent {
            self.unread.disconnect.notify_one();
        }
        sent
    }

    /// Tells a forwarder about a new `digest`. With `is_idle`, also confirms the handled requests.
    pub fn confirm(&mut self, is_idle: bool, digest: impl FnOnce() -> Option<NonZeroU64>) {
        let Some(confirmed) = &mut self.confirmed else {
            return;
        };
        let digest = digest();
        let requests = if is_idle {
            self.handled
        } else {
            confirmed.requests
        };
        let new = Confirmation { requests, digest };
        if std::mem::replace(confirmed, new) != new
            && self.outgoing.try_send(Outgoing::Confirmation(new)).is_err()
        {
            self.unread.disconnect.notify_one();
        }
    }

    /// Withdraws the confirmed digest if it differs from `digest`.
    pub fn revoke_unless(&mut self, digest: impl FnOnce() -> Option<NonZeroU64>) {
        if self
            .confirmed
            .is_some_and(|confirmed| confirmed.digest != digest())
        {
            self.confirm(false, || None);
        }
    }

    /// Closes with code 1000 after the queued responses.
    pub fn close(&self) {
        // Ignore a full queue, because the socket also closes when the queue's last sender is
        // dropped.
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
    /// Whether the connection ends without a close frame, unless the client has got a `LeaveRequest`.
    pub omits_close_frame: bool,
    /// Whether a forwarder takes [`Confirmation`]s from this connection.
    pub confirms: bool,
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
        let (report, activity) = watch::channel(SignalActivity::default());
        let confirmed = config.confirms.then(Confirmation::default);
        let mut pump = ConnectionTask {
            id,
            requests: 0,
            confirmed: Confirmation::default(),
            socket,
            codec: Codec::new(config.message_bytes_max),
            inbox,
            config,
            unread: unread.clone(),
            ping_bypass_from: None,
            activity: report,
        };
        tokio::spawn(async move {
            let ended = tokio::select! {
                reason = pump.run(responses) => Some(reason),
                () = of_pump.disconnect.notified() => None,
            };
            let reason = match ended {
                Some(reason) => reason,
                None => pump.drain_after_error().await,
            };
            debug!(connection = id, reason, "signal connection ended");
            pump.inbox
                .send(Message::SignalClosed { connection: id })
                .await;
        });
        Connection {
            id,
            outgoing,
            confirmed,
            handled: 0,
            activity,
            unread,
        }
    }
}

/// Sends signalling responses and closes the WebSocket, without creating a session.
pub async fn send_and_close(mut socket: WebSocket, responses: &[SignalResponse], bytes_max: usize) {
    for response in responses {
        let frame = to_frame(Codec::new(bytes_max).encode(response));
        let _ = tokio::time::timeout(WRITE_TIMEOUT, socket.send(frame)).await;
    }
    close(&mut socket, NORMAL, "").await;
}

struct ConnectionTask {
    id: u64,
    socket: WebSocket,
    codec: Codec,
    /// Number of requests so far.
    requests: u64,
    confirmed: Confirmation,
    inbox: Inbox,
    config: SocketConfig,
    unread: Arc<Unread>,
    /// Time from which the connection task answers pings without waking the session. `None` before
    /// the session's first response and while closing.
    ping_bypass_from: Option<Instant>,
    activity: watch::Sender<SignalActivity>,
}

/// The result of a request that arrives after its session has ended.
const SESSION_GONE: &str = "the session is gone";

impl ConnectionTask {
    async fn run(&mut self, mut responses: mpsc::Receiver<Outgoing>) -> &'static str {
        let mut last_active = Instant::now();
        let mut pinged = last_active;
        loop {
            tokio::select! {
                frame = self.socket.recv() => {
                    match frame {
                        Some(Ok(frame)) => match self.handle_frame(frame).await {
                            // Still write the queued responses. A client that misses its
                            // `LeaveRequest` reconnects after a removal.
                            Some(SESSION_GONE) => responses.close(),
                            Some(end) => return end,
                            None => {}
                        },
                        Some(Err(error)) => return self.failed(&error).await,
                        None => return "closed by the client",
                    }
                    last_active = Instant::now();
                }
                response = responses.recv() => match response {
                    Some(Outgoing::Response(response, reservation)) => {
                        drop(reservation);
                        self.config.omits_close_frame &= !wire::is_leave(&response);
                        let begun = Instant::now();
                        self.ping_bypass_from.get_or_insert(begun + PING_BYPASS_DELAY);
                        if !self.write(self.codec.frame(response), responses.is_empty()).await {
                            return self.drain_after_error().await;
                        }
                        if begun.elapsed() > SLOW_WRITE {
                            last_active = Instant::now();
                        }
                    }
                    Some(Outgoing::Confirmation(confirmation)) => {
                        if !self.confirm(confirmation, responses.is_empty()).await {
                            return self.drain_after_error().await;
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
                () = tokio::time::sleep_until(last_active.max(pinged) + PING_INTERVAL) => {
                    pinged = Instant::now();
                    if last_active.elapsed() > self.config.silence_max {
                        self.config
                            .metrics
                            .connections_closed
                            .with_label_values(&["silent"])
                            .inc();
                        self.close().await;
                        return "silent";
                    }
                    let ping = self.socket.send(Frame::Ping(Default::default()));
                    if !matches!(tokio::time::timeout(WRITE_TIMEOUT, ping).await, Ok(Ok(()))) {
                        return self.drain_after_error().await;
                    }
                }
            }
        }
    }

    /// Reads the client's remaining requests after a failed write.
    ///
    /// The client may have sent a `Leave` just before it reset the connection. Without that
    /// request, the participant would stay in the room until the resume timeout.
    async fn drain_after_error(&mut self) -> &'static str {
        self.drain_requests(FLUSH_TIMEOUT).await
    }

    /// Closes with code 1000, then keeps reading briefly because a `Leave` may be in flight.
    async fn close(&mut self) {
        if self.config.omits_close_frame {
            // The forwarder must not take this end for a crash.
            let flushing = async {
                self.confirm(Confirmation::default(), false).await;
                self.socket.flush().await
            };
            let _ = tokio::time::timeout(FLUSH_TIMEOUT, flushing).await;
            self.drain_requests(FLUSH_TIMEOUT).await;
            return;
        }
        let closing = self.socket.send(close_frame(NORMAL, ""));
        let sent = tokio::time::timeout(FLUSH_TIMEOUT, closing).await;
        let is_sent = matches!(sent, Ok(Ok(())));
        self.drain_requests(if is_sent {
            CLOSE_TIMEOUT
        } else {
            FLUSH_TIMEOUT
        })
        .await;
    }

    async fn drain_requests(&mut self, longest: Duration) -> &'static str {
        self.ping_bypass_from = None;
        let reading = async {
            while let Some(Ok(frame)) = self.socket.recv().await {
                if let Some(end) = self.handle_frame(frame).await
                    && end != SESSION_GONE
                {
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
    async fn handle_frame(&mut self, frame: Frame) -> Option<&'static str> {
        let request = match frame {
            Frame::Binary(bytes) => self.codec.decode_binary(&bytes),
            Frame::Text(text) => self.codec.decode_text(text.as_bytes()),
            Frame::Close(_) => return Some("closed by the client"),
            Frame::Ping(_) => {
                // Flush now, so that pongs cannot accumulate for a client that does not read.
                let answered = tokio::time::timeout(WRITE_TIMEOUT, self.socket.flush()).await;
                return (!matches!(answered, Ok(Ok(())))).then_some("the client does not read");
            }
            Frame::Pong(_) => return None,
        };
        self.requests += 1;
        match request {
            Ok(request) => {
                self.activity.send_modify(|activity| {
                    activity.last_request = Some(Instant::now().into_std());
                    if let Some(signal_request::Message::PingReq(ping)) = &request.message
                        && ping.rtt > 0
                    {
                        activity.rtt = Duration::from_millis(ping.rtt.unsigned_abs());
                    }
                });
                // Answer a ping here if possible. If the write fails, pass the ping to the session.
                // The session's pong then fails too, which closes the connection.
                if let Some(pong) = self.pong_for(&request)
                    && self.confirm_ping().await
                    && self.write(self.codec.encode(&pong), true).await
                {
                    return None;
                }
                self.ping_bypass_from = self
                    .ping_bypass_from
                    .map(|_| Instant::now() + PING_BYPASS_DELAY);
                let message = Message::Request {
                    number: self.requests,
                    connection: self.id,
                    request: Box::new(request),
                };
                (!self.inbox.send(message).await).then_some(SESSION_GONE)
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

    async fn confirm(&mut self, confirmation: Confirmation, flush: bool) -> bool {
        self.confirmed = Confirmation {
            requests: confirmation.requests.max(self.confirmed.requests),
            ..confirmation
        };
        !self.config.confirms
            || self
                .write(wire::Frame::Binary(self.confirmed.encode()), flush)
                .await
    }

    /// Confirms a ping that bypasses the session. Returns false while an earlier request is unconfirmed.
    async fn confirm_ping(&mut self) -> bool {
        (!self.config.confirms || self.confirmed.requests + 1 == self.requests)
            && self
                .confirm(
                    Confirmation {
                        requests: self.requests,
                        ..self.confirmed
                    },
                    false,
                )
                .await
    }

    /// Returns a pong if `request` is a ping and the session is idle. A busy session must answer
    /// pings itself. If the session is stuck, the client then times out and resumes.
    fn pong_for(&self, request: &SignalRequest) -> Option<SignalResponse> {
        if self.ping_bypass_from? > Instant::now() || !self.inbox.is_idle() {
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
            let _ = tokio::time::timeout(WRITE_TIMEOUT, self.socket.send(frame)).await;
            return "refused message";
        }
        "connection broke"
    }

    /// Writes a response. Without `flush`, it may share a TCP segment with the next one. The
    /// responses to a join then fit into the initial congestion window more often (RFC 6928).
    async fn write(&mut self, frame: wire::Frame, flush: bool) -> bool {
        let frame = to_frame(frame);
        let writing = &self.unread.writing;
        writing.store(self.unread.now(), Ordering::Relaxed);
        let sending = async {
            if flush {
                self.socket.send(frame).await
            } else {
                self.socket.feed(frame).await
            }
        };
        let written = tokio::time::timeout(WRITE_TIMEOUT, sending).await;
        writing.store(0, Ordering::Relaxed);
        matches!(written, Ok(Ok(())))
    }
}

fn to_frame(frame: wire::Frame) -> Frame {
    match frame {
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

/// Sends a close frame and briefly waits for the response. The wait lets the client read all
/// earlier frames.
pub async fn close(socket: &mut WebSocket, code: u16, reason: &str) {
    let sent = tokio::time::timeout(FLUSH_TIMEOUT, socket.send(close_frame(code, reason))).await;
    if matches!(sent, Ok(Ok(()))) {
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, async {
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
