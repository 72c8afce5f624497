//! Decompresses WebSocket messages (`permessage-deflate`, RFC 7692), which LiveKit also accepts.
//!
//! The WebSocket library has no extensions. [`Inflated`] sits below it and turns each compressed
//! message into an ordinary frame. It is inactive until [`Compression::negotiate`] accepts the
//! client's offer. [`super::deflate`] handles the other direction.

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
/// The `Sec-WebSocket-Extensions` response value. It disables context takeover (RFC 7692 §7.1.1),
/// so a connection keeps no deflate state between messages.
pub(super) const RESPONSE_HEADER: HeaderValue = HeaderValue::from_static(
    "permessage-deflate; server_no_context_takeover; client_no_context_takeover",
);
/// Maximum bytes per read from the connection.
const READ_BYTES: usize = 16 * 1024;
/// Maximum decompressed bytes per second for one client. Reads are throttled above this rate,
/// because a few kilobytes can inflate to megabytes.
const RATE: f64 = 1024.0 * 1024.0;
/// Burst size of the decompression rate limit. One burst may contain as many bytes as [`RATE`]
/// allows in this time.
const BURST: Duration = Duration::from_secs(4);
/// Bytes appended to a message before inflating it: the suffix of RFC 7692 §7.2.2, then an empty
/// final deflate block.
const TAIL: &[u8] = &[0, 0, 0xff, 0xff, 1, 0, 0, 0xff, 0xff];

const FINAL: u8 = 0x80;
pub(super) const COMPRESSED: u8 = 0x40;
const OPCODE: u8 = 0x0f;
const CLOSE: u8 = 8;
const MASKED: u8 = 0x80;

/// WebSocket close codes (RFC 6455 §7.4.1).
const INVALID: u16 = 1007;
const POLICY: u16 = 1008;
const TOO_LARGE: u16 = 1009;

/// A connection's maximum message size after decompression. Unset until compression is negotiated.
#[derive(Clone, Debug, Default)]
pub(super) struct Compression(Arc<OnceLock<usize>>);

impl Compression {
    /// Accepts the client's `permessage-deflate` offer if the response opens a WebSocket.
    /// Compressed messages may then inflate to `bytes_max` bytes.
    pub(super) fn negotiate(&self, request: &HeaderMap, response: &mut Response, bytes_max: usize) {
        if response.status() == StatusCode::SWITCHING_PROTOCOLS
            && is_offered(request)
            && self.0.set(bytes_max).is_ok()
        {
            let headers = response.headers_mut();
            headers.insert(header::SEC_WEBSOCKET_EXTENSIONS, RESPONSE_HEADER);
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

/// Whether a `permessage-deflate` offer has only supported parameters. `server_max_window_bits` is
/// not supported.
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

/// A connection wrapper that decompresses incoming WebSocket messages.
pub(super) struct Inflated<S> {
    inner: S,
    compression: Compression,
    frames: Frames,
    /// Rate limiter state: the time when the average decompression rate falls back to [`RATE`].
    within_rate_at: Instant,
    waiting: Option<Pin<Box<Sleep>>>,
}

impl<S> Inflated<S> {
    pub(super) fn new(inner: S, compression: Compression) -> Self {
        Self {
            inner,
            compression,
            frames: Frames::default(),
            within_rate_at: Instant::now(),
            waiting: None,
        }
    }

    fn throttle(&mut self, bytes: usize) {
        let now = Instant::now();
        let cost = Duration::from_secs_f64(bytes as f64 / RATE);
        self.within_rate_at = self.within_rate_at.max(now) + cost;
        if self.within_rate_at > now + BURST {
            self.waiting = Some(Box::pin(sleep_until(self.within_rate_at - BURST)));
        }
    }
}

/// Converts a client's compressed WebSocket frames to uncompressed frames for the WebSocket
/// library.
#[derive(Default)]
struct Frames {
    /// Bytes read from the connection.
    input: BytesMut,
    /// Bytes ready for the WebSocket library.
    output: BytesMut,
    /// Remaining bytes of the current frame to pass through unchanged.
    passthrough_bytes: u64,
    /// The opcode and buffered payload of a partly received compressed message.
    message: Option<(u8, Vec<u8>)>,
    /// Decompressed bytes that have not been counted against the rate limit yet.
    inflated: usize,
    is_closed: bool,
}

pub(super) struct Header {
    first: u8,
    mask: Option<[u8; 4]>,
    pub(super) payload: u64,
    /// Header length in bytes.
    pub(super) length: usize,
}

impl Header {
    /// Whether the frame is the last one of a text or binary message.
    pub(super) const fn ends_message(&self) -> bool {
        self.first & FINAL != 0 && self.first & OPCODE < CLOSE
    }

    /// Whether the frame is a whole binary message.
    pub(super) const fn is_binary(&self) -> bool {
        self.first == FINAL | 2
    }

    /// Whether the frame is a ping or a pong.
    pub(super) const fn is_keepalive(&self) -> bool {
        self.first & OPCODE > CLOSE
    }

    /// Parses a frame header (RFC 6455 §5.2). Returns `None` if it is incomplete.
    pub(super) fn read(bytes: &[u8]) -> Option<Self> {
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

/// Returns the header and the length of the first frame, if `bytes` has all of it.
pub(super) fn whole_frame(bytes: &[u8]) -> Option<(Header, usize)> {
    let header = Header::read(bytes)?;
    let len = usize::try_from(header.payload)
        .ok()?
        .checked_add(header.length)?;
    (len <= bytes.len()).then_some((header, len))
}

impl Frames {
    /// Processes as much buffered input as possible.
    fn advance(&mut self, bytes_max: usize) {
        while !self.is_closed {
            let passthrough_bytes = self
                .input
                .len()
                .min(usize::try_from(self.passthrough_bytes).unwrap_or(usize::MAX));
            self.output
                .extend_from_slice(&self.input[..passthrough_bytes]);
            self.input.advance(passthrough_bytes);
            self.passthrough_bytes -= passthrough_bytes as u64;
            let Some(header) = Header::read(&self.input) else {
                return;
            };
            if self.passthrough_bytes != 0 {
                return;
            }
            let opcode = header.first & OPCODE;
            let begins = header.first & COMPRESSED != 0 && (1..CLOSE).contains(&opcode);
            let continues = opcode == 0 && self.message.is_some();
            if !(begins && self.message.is_none() || continues) {
                // Pass the frame through. The WebSocket library rejects invalid frames.
                self.passthrough_bytes = header.length as u64 + header.payload;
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

    /// Writes one frame with an all-zero mask, because client frames must be masked.
    fn put(&mut self, opcode: u8, payload: &[u8]) {
        self.output
            .extend_from_slice(&[FINAL | opcode, MASKED | 127]);
        let length = payload.len() as u64;
        self.output.extend_from_slice(&length.to_be_bytes());
        self.output.extend_from_slice(&[0; 4]);
        self.output.extend_from_slice(payload);
    }

    /// Closes the WebSocket by injecting a close frame into the client's input. The WebSocket
    /// library then sends the client the same close code.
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
        let Some(bytes_max) = this.compression.0.get().copied() else {
            return Pin::new(&mut this.inner).poll_read(context, buffer);
        };
        loop {
            if !this.frames.output.is_empty() {
                let output = &mut this.frames.output;
                let part = output.split_to(output.len().min(buffer.remaining()));
                buffer.put_slice(&part);
                if output.is_empty() {
                    // Free the drained buffer, which a large message may have grown.
                    *output = BytesMut::new();
                }
                return Poll::Ready(Ok(()));
            }
            if let Some(waiting) = &mut this.waiting {
                ready!(waiting.as_mut().poll(context));
                this.waiting = None;
            }
            let mut part = [0; READ_BYTES];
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
                this.throttle(inflated);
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
