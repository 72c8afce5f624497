//! Compresses the join response and session descriptions (`permessage-deflate`, RFC 7692).
//!
//! They then fit into TCP's initial window (RFC 6928), which saves a round trip. [`Deflated`] sits
//! on the client's own socket, so a forwarder still reads the home's frames. No state outlives a message.

use std::io::{self, Write as _};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use axum::http::{StatusCode, header};
use axum::response::Response;
use bytes::{Buf as _, BytesMut};
use flate2::Compression;
use flate2::write::DeflateEncoder;
use flotilla_signal::wire;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::inflate::{COMPRESSED, RESPONSE_HEADER, whole_frame};

/// A shorter message would not save a TCP segment.
const PAYLOAD_MIN: usize = 2048;
/// The end of an HTTP response's head.
const HEAD_END: &[u8] = b"\r\n\r\n";

/// Tells a [`Deflated`] that its next response opens a WebSocket with compression.
#[derive(Clone, Default)]
pub(super) struct Negotiated(Arc<AtomicBool>);

impl Negotiated {
    /// Inspects a response before it is written. It may come from another node.
    pub(super) fn observe(&self, response: &Response) {
        if response.status() == StatusCode::SWITCHING_PROTOCOLS
            && response.headers().get(header::SEC_WEBSOCKET_EXTENSIONS) == Some(&RESPONSE_HEADER)
        {
            self.0.store(true, Ordering::Relaxed);
        }
    }
}

/// A connection wrapper that compresses outgoing WebSocket messages.
pub(super) struct Deflated<S> {
    inner: S,
    negotiated: Negotiated,
    is_past_head: bool,
    /// The written bytes that are not a whole head or frame yet.
    input: BytesMut,
    /// The bytes that the connection has not taken yet.
    output: BytesMut,
}

impl<S: AsyncWrite + Unpin> Deflated<S> {
    pub(super) fn new(inner: S, negotiated: Negotiated) -> Self {
        Self {
            inner,
            negotiated,
            is_past_head: false,
            input: BytesMut::new(),
            output: BytesMut::new(),
        }
    }

    /// Moves the head and all whole frames from `input` to `output`.
    fn advance(&mut self) {
        if !self.is_past_head {
            let mut windows = self.input.windows(HEAD_END.len());
            let Some(at) = windows.position(|window| window == HEAD_END) else {
                return;
            };
            self.output = self.input.split_to(at + HEAD_END.len());
            self.is_past_head = true;
        }
        while let Some((header, len)) = whole_frame(&self.input) {
            let frame = self.input.split_to(len);
            let payload = &frame[header.length..];
            if header.is_binary()
                && payload.len() >= PAYLOAD_MIN
                && let Some(compressed) = deflate(payload)
            {
                put_header(&mut self.output, frame[0] | COMPRESSED, compressed.len());
                self.output.extend_from_slice(&compressed);
            } else {
                self.output.unsplit(frame);
            }
        }
        if self.input.is_empty() {
            self.input = BytesMut::new();
        }
    }

    fn poll_drain(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.output.is_empty() {
            match ready!(Pin::new(&mut self.inner).poll_write(context, &self.output))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.output.advance(written),
            }
        }
        // An idle connection keeps no buffer.
        self.output = BytesMut::new();
        Poll::Ready(Ok(()))
    }
}

/// Compresses a message (RFC 7692 §7.2.1). Returns `None` if it must stay as it is, or would not shrink.
fn deflate(payload: &[u8]) -> Option<Vec<u8>> {
    const FLUSH_MARKER_LEN: usize = 4;
    let mut compressed = Vec::new();
    for part in wire::compressible_parts(payload)? {
        if !part.is_empty() {
            // A new encoder refers to nothing in earlier parts. Level 1 has only fixed Huffman codes.
            let mut encoder = DeflateEncoder::new(compressed, Compression::new(2));
            encoder.write_all(part).ok()?;
            encoder.flush().ok()?;
            compressed = std::mem::take(encoder.get_mut());
        }
    }
    compressed.truncate(compressed.len().checked_sub(FLUSH_MARKER_LEN)?);
    (compressed.len() < payload.len()).then_some(compressed)
}

/// Writes a server's frame header, with the length in its shortest form (RFC 6455 §5.2).
fn put_header(output: &mut BytesMut, first: u8, len: usize) {
    let bytes = (len as u64).to_be_bytes();
    let (second, extended) = match len {
        0..126 => (len as u8, &[][..]),
        126..=0xffff => (126, &bytes[6..]),
        _ => (127, &bytes[..]),
    };
    output.extend_from_slice(&[first, second]);
    output.extend_from_slice(extended);
}

impl<S: AsyncRead + Unpin> AsyncRead for Deflated<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Deflated<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if !self.negotiated.0.load(Ordering::Relaxed) {
            return Pin::new(&mut self.inner).poll_write(context, bytes);
        }
        ready!(self.poll_drain(context))?;
        self.input.extend_from_slice(bytes);
        self.advance();
        // The next write or flush waits for the rest.
        let _ = self.poll_drain(context)?;
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if !self.negotiated.0.load(Ordering::Relaxed) {
            return Pin::new(&mut self.inner).poll_write_vectored(context, parts);
        }
        let first = parts.iter().find(|part| !part.is_empty());
        self.poll_write(context, first.map_or(&[], |part| part))
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_drain(context))?;
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_drain(context))?;
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use flotilla_signal::proto::signal_response::Message;
    use flotilla_signal::proto::{IceServer, JoinResponse, ParticipantInfo, SignalResponse};
    use prost::Message as _;
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    const HEAD: &[u8] = b"HTTP/1.1 101 Switching Protocols\r\n\r\n";
    const PASSWORD: &str = "q7Zk1mXw94PbTn2LcVy8RfHs";

    fn encoded(message: Message) -> Vec<u8> {
        let message = Some(message);
        SignalResponse { message }.encode_to_vec()
    }

    fn join(metadata: &str) -> Vec<u8> {
        encoded(Message::Join(JoinResponse {
            other_participants: vec![ParticipantInfo {
                metadata: "filler ".repeat(20_000) + metadata,
                ..ParticipantInfo::default()
            }],
            ice_servers: vec![IceServer {
                credential: PASSWORD.to_owned(),
                ..IceServer::default()
            }],
            server_region: "north".to_owned(),
            ..JoinResponse::default()
        }))
    }

    #[tokio::test]
    async fn join_response_is_compressed_and_a_token_is_not() {
        let token = encoded(Message::RefreshToken("a".repeat(5000)));
        let mut written = BytesMut::from(HEAD);
        for payload in [&join(""), &token] {
            put_header(&mut written, 0x82, payload.len());
            written.extend_from_slice(payload);
        }
        let mut stream = Deflated::new(Vec::new(), Negotiated(Arc::new(true.into())));
        for part in written.chunks(33) {
            stream.write_all(part).await.expect("writes");
        }
        assert_eq!(stream.input.capacity() + stream.output.capacity(), 0);

        let frames = stream.inner.strip_prefix(HEAD).expect("has the head");
        let (header, len) = whole_frame(frames).expect("is whole");
        assert!(frames[0] & COMPRESSED != 0 && len < 5000, "{len}");
        let tail = [0, 0, 0xff, 0xff, 1, 0, 0, 0xff, 0xff];
        let stream = [&frames[header.length..len], &tail].concat();
        let mut inflated = Vec::new();
        let mut decoder = flate2::read::DeflateDecoder::new(&stream[..]);
        decoder.read_to_end(&mut inflated).expect("inflates");
        assert_eq!(inflated, join(""));
        assert_eq!(frames[len..], written[written.len() - token.len() - 4..]);
    }

    #[test]
    fn length_does_not_show_whether_metadata_repeats_the_turn_password() {
        let len = |guess: &str| deflate(&join(guess)).expect("shrinks").len();
        let reversed: String = PASSWORD.chars().rev().collect();
        assert_eq!(len(PASSWORD), len(&reversed));
    }
}
