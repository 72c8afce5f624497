//! Compressed WebSocket messages (`permessage-deflate`, RFC 7692), which LiveKit's server takes as well.
//!
//! The WebSocket library has no extensions. [`Inflated`] reads the connection below the library and hands it
//! each compressed message as an ordinary frame. It starts once the handler of the upgrade has accepted the
//! client's offer ([`Compression::agree`]); before that, it changes nothing. Responses are not compressed: the
//! extension leaves that to the sender.

use std::io::{self, Read as _};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::Response;
use bytes::{Buf as _, BytesMut};
use flate2::read::DeflateDecoder;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};

const EXTENSION: &str = "permessage-deflate";
/// Each message stands alone, so that nothing is kept for a connection between two of them.
const ANSWER: HeaderValue = HeaderValue::from_static(
    "permessage-deflate; server_no_context_takeover; client_no_context_takeover",
);
/// Bytes read at a time.
const PART: usize = 16 * 1024;
/// Inflated bytes per second and client. Above it, the connection is read more slowly: a few kilobytes can
/// inflate to megabytes.
const RATE: f64 = 1024.0 * 1024.0;
/// How far ahead of that rate a client may be.
const BURST: Duration = Duration::from_secs(4);
/// What RFC 7692 §7.2.2 has the receiver append, and an empty last block.
const TAIL: &[u8] = &[0, 0, 0xff, 0xff, 1, 0, 0, 0xff, 0xff];

const FINAL: u8 = 0x80;
const COMPRESSED: u8 = 0x40;
const OPCODE: u8 = 0x0f;
const CLOSE: u8 = 8;
const MASKED: u8 = 0x80;

/// Close codes of RFC 6455 §7.4.1. Size on the wire and after it differ, as with LiveKit's server.
const INVALID: u16 = 1007;
const POLICY: u16 = 1008;
const TOO_LARGE: u16 = 1009;

/// What a connection's client and the handler of its upgrade have agreed on.
#[derive(Clone, Debug, Default)]
pub(super) struct Compression(Arc<OnceLock<usize>>);

impl Compression {
    /// Accepts the client's offer if the response opens a WebSocket. From then on, compressed messages may
    /// inflate to `bytes_max` bytes.
    pub(super) fn agree(&self, request: &HeaderMap, response: &mut Response, bytes_max: usize) {
        if response.status() == StatusCode::SWITCHING_PROTOCOLS
            && is_offered(request)
            && self.0.set(bytes_max).is_ok()
        {
            let headers = response.headers_mut();
            headers.insert(header::SEC_WEBSOCKET_EXTENSIONS, ANSWER);
        }
    }
}

fn is_offered(request: &HeaderMap) -> bool {
    let offers = request.get_all(header::SEC_WEBSOCKET_EXTENSIONS);
    let mut offers = offers
        .iter()
        .filter_map(|offer| offer.to_str().ok())
        .flat_map(|offer| offer.split(','));
    offers.any(is_acceptable)
}

/// An offer that limits the server's window is declined; clients may make several offers.
fn is_acceptable(offer: &str) -> bool {
    let mut parts = offer.split(';').map(str::trim);
    let is_known = |part: &str| {
        let name = part.split('=').next().unwrap_or_default().trim();
        let known = [
            "server_no_context_takeover",
            "client_no_context_takeover",
            "client_max_window_bits",
        ];
        known.contains(&name)
    };
    parts.next() == Some(EXTENSION) && parts.all(is_known)
}

/// A connection whose compressed messages arrive inflated.
pub(super) struct Inflated<S> {
    inner: S,
    agreed: Compression,
    frames: Frames,
    /// When the inflated bytes so far are within [`RATE`].
    paid_at: Instant,
    waiting: Option<Pin<Box<Sleep>>>,
}

impl<S> Inflated<S> {
    pub(super) fn new(inner: S, agreed: Compression) -> Self {
        Self {
            inner,
            agreed,
            frames: Frames::default(),
            paid_at: Instant::now(),
            waiting: None,
        }
    }

    fn pay(&mut self, bytes: usize) {
        let now = Instant::now();
        let cost = Duration::from_secs_f64(bytes as f64 / RATE);
        self.paid_at = self.paid_at.max(now) + cost;
        if self.paid_at > now + BURST {
            self.waiting = Some(Box::pin(sleep_until(self.paid_at - BURST)));
        }
    }
}

/// The frames of one client, on their way to the library.
#[derive(Default)]
struct Frames {
    /// Read from the connection.
    input: BytesMut,
    /// For the library.
    output: BytesMut,
    /// Bytes of the present frame that pass as they are.
    passing: u64,
    /// The compressed message that has begun: its opcode and its bytes so far.
    message: Option<(u8, Vec<u8>)>,
    /// Inflated since it was last asked.
    inflated: usize,
    is_closed: bool,
}

struct Header {
    first: u8,
    mask: Option<[u8; 4]>,
    payload: u64,
    /// Its own bytes.
    length: usize,
}

impl Header {
    /// `None` while it is not complete (RFC 6455 §5.2).
    fn read(bytes: &[u8]) -> Option<Self> {
        let (&[first, second], rest) = bytes.split_first_chunk::<2>()?;
        let (payload, extended) = match second & !MASKED {
            126 => (u64::from(u16::from_be_bytes(*rest.first_chunk()?)), 2),
            127 => (u64::from_be_bytes(*rest.first_chunk()?), 8),
            short => (u64::from(short), 0),
        };
        let mask = match second & MASKED {
            0 => None,
            _ => Some(*rest[extended..].first_chunk::<4>()?),
        };
        Some(Self {
            first,
            mask,
            payload,
            length: 2 + extended + mask.map_or(0, |mask| mask.len()),
        })
    }
}

impl Frames {
    /// Takes what has been read as far as it goes.
    fn advance(&mut self, bytes_max: usize) {
        while !self.is_closed {
            let passing = self
                .input
                .len()
                .min(usize::try_from(self.passing).unwrap_or(usize::MAX));
            self.output.extend_from_slice(&self.input[..passing]);
            self.input.advance(passing);
            self.passing -= passing as u64;
            let Some(header) = Header::read(&self.input).filter(|_| self.passing == 0) else {
                return;
            };
            let opcode = header.first & OPCODE;
            let begins = header.first & COMPRESSED != 0 && (1..CLOSE).contains(&opcode);
            let goes_on = opcode == 0 && self.message.is_some();
            if !(begins && self.message.is_none() || goes_on) {
                // The library refuses what is wrong here.
                self.passing = header.length as u64 + header.payload;
                continue;
            }
            let before = self.message.as_ref().map_or(0, |(_, bytes)| bytes.len());
            let payload = match usize::try_from(header.payload) {
                Ok(payload) if payload <= bytes_max.saturating_sub(before) => payload,
                _ => return self.close(TOO_LARGE, "message too large"),
            };
            if self.input.len() - header.length < payload {
                return;
            }
            self.input.advance(header.length);
            let (_, message) = self.message.get_or_insert((opcode, Vec::new()));
            let mask = header.mask.unwrap_or_default();
            let masked = self.input.split_to(payload);
            message.extend(
                masked
                    .iter()
                    .zip(mask.iter().cycle())
                    .map(|(byte, key)| byte ^ key),
            );
            if header.first & FINAL != 0
                && let Some((opcode, message)) = self.message.take()
            {
                self.inflate(opcode, &message, bytes_max);
            }
        }
        self.input.clear();
    }

    fn inflate(&mut self, opcode: u8, message: &[u8], bytes_max: usize) {
        let mut inflated = Vec::new();
        let most = (bytes_max as u64).saturating_add(1);
        let mut reader = DeflateDecoder::new(io::Read::chain(message, TAIL)).take(most);
        let read = reader.read_to_end(&mut inflated);
        self.inflated += inflated.len();
        if read.is_err() {
            self.close(INVALID, "the compressed message is damaged");
        } else if inflated.len() > bytes_max {
            self.close(POLICY, "the inflated message is too large");
        } else {
            self.put(opcode, &inflated);
        }
    }

    /// One frame with a mask that changes nothing: without one, the library takes it for a server's.
    fn put(&mut self, opcode: u8, payload: &[u8]) {
        self.output
            .extend_from_slice(&[FINAL | opcode, MASKED | 127]);
        let length = payload.len() as u64;
        self.output.extend_from_slice(&length.to_be_bytes());
        self.output.extend_from_slice(&[0; 4]);
        self.output.extend_from_slice(payload);
    }

    /// Hands the library a close frame as if the client had sent it; the library answers the client with the
    /// same code.
    fn close(&mut self, code: u16, reason: &str) {
        self.is_closed = true;
        self.message = None;
        self.input.clear();
        let length = u8::try_from(2 + reason.len()).expect("the reasons are short");
        self.output
            .extend_from_slice(&[FINAL | CLOSE, MASKED | length, 0, 0, 0, 0]);
        self.output.extend_from_slice(&code.to_be_bytes());
        self.output.extend_from_slice(reason.as_bytes());
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Inflated<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        let Some(bytes_max) = this.agreed.0.get().copied() else {
            return Pin::new(&mut this.inner).poll_read(context, buffer);
        };
        loop {
            if !this.frames.output.is_empty() {
                let output = &mut this.frames.output;
                let part = output.split_to(output.len().min(buffer.remaining()));
                buffer.put_slice(&part);
                if output.is_empty() {
                    // A large message's memory is not kept for the next one.
                    *output = BytesMut::new();
                }
                return Poll::Ready(Ok(()));
            }
            if let Some(waiting) = &mut this.waiting {
                ready!(waiting.as_mut().poll(context));
                this.waiting = None;
            }
            let mut part = [0; PART];
            let mut part = ReadBuf::new(&mut part);
            ready!(Pin::new(&mut this.inner).poll_read(context, &mut part))?;
            if part.filled().is_empty() {
                return Poll::Ready(Ok(()));
            }
            this.frames.input.extend_from_slice(part.filled());
            this.frames.advance(bytes_max);
            if this.frames.input.is_empty() {
                this.frames.input = BytesMut::new();
            }
            let inflated = std::mem::take(&mut this.frames.inflated);
            if inflated > 0 {
                this.pay(inflated);
            }
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Inflated<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests;
