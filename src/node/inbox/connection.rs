//! One signal connection: a WebSocket, pumped by its own task between the client and its session.
//!
//! What a client does not read waits here, up to a number of responses and of bytes. Then the connection closes,
//! and the session waits for the client to resume. This task answers the pings of a quiet client itself.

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

/// Responses waiting for a socket. A client that does not read this many is cut off and may resume.
const OUTGOING_MAX: usize = 1024;
/// How often the server pings a silent client. SDKs send their own pings more often.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// Time after a request in which pings go through the session, so that a pong does not overtake its answer.
const QUIET: Duration = Duration::from_secs(1);
/// Longest time that one write may take while the client goes on reading. One that stops is cut off earlier, by
/// [`flotilla_net::tcp::stream::Stream`].
const WRITE_MAX: Duration = Duration::from_secs(60);
/// A write that took longer shows that the client reads.
const SLOW_WRITE: Duration = Duration::from_secs(1);
/// Bytes that may wait for a client whatever waits for the others.
const FAIR_SHARE: usize = 64 * 1024;
/// How long a client may keep one write waiting while the memory for all of them is used up.
const HURRY: Duration = Duration::from_secs(3);
/// Longest time for the last responses before the socket closes.
const FLUSH_MAX: Duration = Duration::from_millis(250);
/// Longest wait for the client's answer to our close frame.
const CLOSE_MAX: Duration = Duration::from_secs(1);
const NORMAL: u16 = 1000;
const TOO_LARGE: u16 = 1009;

/// What goes to a socket.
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

/// What waits for one client.
#[derive(Debug)]
struct Unread {
    bytes: AtomicUsize,
    bytes_max: usize,
    /// For all clients together.
    memory: Budget,
    begun: Instant,
    /// Milliseconds from `begun` until the present write began; 0: there is none.
    writing: AtomicU64,
    /// The client is to be cut off.
    cut: Notify,
}

/// A response's part of [`Unread`], until its turn to be written.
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

    /// Makes room for a response; `None` if the client has left too much unread.
    fn wait(self: &Arc<Self>, bytes: usize) -> Option<Waiting> {
        let before = self.bytes.load(Ordering::Relaxed);
        // A single large response is no sign of a client that does not read.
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

    /// Never 0.
    fn now(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX - 1) + 1
    }
}

impl Connection {
    /// Tells it from the session's other connections.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Sends; `false` if the socket is gone or its client does not read, which also cuts it off.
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

    /// Closes with code 1000 after what was sent.
    pub fn close(&self) {
        // A full queue closes when the last sender is dropped.
        let _ = self.outgoing.try_send(Outgoing::Close);
    }
}

/// Limits of a socket, and where its counters are.
#[derive(Clone)]
pub struct SocketConfig {
    /// Bytes of a message.
    pub message_bytes_max: usize,
    /// Silence after which a client is taken to be gone.
    pub silence_max: Duration,
    /// Bytes of responses that may wait for this client.
    pub unread_bytes_max: usize,
    /// Bytes of responses that may wait for all clients.
    pub unread_memory: Budget,
    /// Counters.
    pub metrics: Arc<Metrics>,
}

/// Numbers connections, so that a late farewell of an old one is not taken for the new one's.
#[derive(Debug)]
pub struct ConnectionIds(AtomicU64);

impl Default for ConnectionIds {
    fn default() -> Self {
        Self(AtomicU64::new(1))
    }
}

impl ConnectionIds {
    /// Starts to pump a socket for a session.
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
    /// From when on pings need not wake the session. `None` before its first response, and while the socket closes.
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
                        return "the session let go";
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

    /// Takes what the client had sent before it stopped reading. One that leaves and closes its
    /// socket with our messages unread resets the connection: the write fails while its farewell
    /// still waits to be read, and without it the participant would stay until the time for resuming ends.
    async fn last_words(&mut self) -> &'static str {
        self.hear_out(FLUSH_MAX).await
    }

    /// Closes with code 1000. Until the client has read that, it may say that it leaves.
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

    /// Takes a frame; returns why the connection ends, if it does.
    async fn take(&mut self, frame: Frame) -> Option<&'static str> {
        let request = match frame {
            Frame::Binary(bytes) => self.codec.decode_binary(&bytes),
            Frame::Text(text) => self.codec.decode_text(text.as_bytes()),
            Frame::Close(_) => return Some("closed by the client"),
            Frame::Ping(_) => {
                // Before the next one is read: answers must not pile up for a client that reads none.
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

    /// The answer to a ping that need not wake the session. A session that falls behind gets its pings,
    /// so its client misses the pongs and resumes.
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

/// Sends a close frame and gives the client a moment to answer it, so that everything sent before
/// has been read when the connection goes.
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
