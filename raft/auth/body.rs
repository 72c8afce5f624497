//! Authenticates the body of an RPC between nodes as a sequence of tagged records.
//!
//! ```text
//! length (4 bytes, big endian) │ data │ tag (16 bytes)
//! ```
//! The tag is a truncated HMAC-SHA-256 of the record's sequence number and data. An empty record
//! ends the body, so truncation is detected. Records are not aligned with gRPC messages or HTTP/2
//! frames.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::hmac;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use http_body::Frame;
use tonic::Status;
use tonic::body::Body;

/// Maximum number of request body bytes under one HMAC tag. Bounds the unverified data that a
/// receiver buffers.
const RECORD_MAX: usize = 256 << 10;
const LENGTH: usize = 4;
const TAG: usize = 16;

/// Computes the HMAC tag of each successive chunk (record) of a request body.
struct Tagger {
    key: hmac::Key,
    number: u64,
}

impl Tagger {
    fn next(&mut self, data: &[u8]) -> [u8; TAG] {
        let mut context = hmac::Context::with_key(&self.key);
        context.update(&self.number.to_be_bytes());
        context.update(data);
        self.number += 1;
        let mut tag = [0; TAG];
        tag.copy_from_slice(&context.sign().as_ref()[..TAG]);
        tag
    }
}

/// Splits an outgoing request body into records, each with an HMAC tag.
pub(super) struct Sealed {
    inner: Body,
    tagger: Tagger,
    /// Request body bytes that are not yet framed and tagged.
    rest: Bytes,
    is_ended: bool,
}

impl Sealed {
    pub(super) fn new(inner: Body, key: hmac::Key) -> Self {
        Self {
            inner,
            tagger: Tagger { key, number: 0 },
            rest: Bytes::new(),
            is_ended: false,
        }
    }

    fn record(&mut self, data: &[u8]) -> Frame<Bytes> {
        let mut record = BytesMut::with_capacity(LENGTH + data.len() + TAG);
        record.put_u32(u32::try_from(data.len()).expect("below RECORD_MAX"));
        record.put_slice(data);
        record.put_slice(&self.tagger.next(data));
        Frame::data(record.freeze())
    }
}

impl http_body::Body for Sealed {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            if !self.rest.is_empty() {
                let length = self.rest.len().min(RECORD_MAX);
                let data = self.rest.split_to(length);
                return Poll::Ready(Some(Ok(self.record(&data))));
            }
            if self.is_ended {
                return Poll::Ready(None);
            }
            match ready!(Pin::new(&mut self.inner).poll_frame(context)) {
                // Ignore frames other than data, because gRPC clients send no trailers.
                Some(Ok(frame)) => self.rest = frame.into_data().unwrap_or_default(),
                Some(Err(status)) => return Poll::Ready(Some(Err(status))),
                None => {
                    self.is_ended = true;
                    return Poll::Ready(Some(Ok(self.record(&[]))));
                }
            }
        }
    }
}

/// Verifies the HMAC tags in an incoming request body and yields the original bytes.
pub(super) struct Opened {
    inner: Body,
    tagger: Tagger,
    buffer: BytesMut,
    is_ended: bool,
}

impl Opened {
    pub(super) fn new(inner: Body, key: hmac::Key) -> Self {
        Self {
            inner,
            tagger: Tagger { key, number: 0 },
            buffer: BytesMut::new(),
            is_ended: false,
        }
    }

    /// Verifies the next HMAC-tagged chunk of the body and returns its payload. Returns `None` if
    /// more bytes are needed.
    fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let wrong = || Status::unauthenticated("body authentication failed");
        if self.is_ended && !self.buffer.is_empty() {
            return Err(wrong());
        }
        let Some(length) = self.buffer.first_chunk::<LENGTH>() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes(*length) as usize;
        if length > RECORD_MAX {
            return Err(wrong());
        }
        if self.buffer.len() < LENGTH + length + TAG {
            self.buffer
                .reserve(LENGTH + length + TAG - self.buffer.len());
            return Ok(None);
        }
        self.buffer.advance(LENGTH);
        let data = self.buffer.split_to(length).freeze();
        let tag = self.buffer.split_to(TAG);
        verify_slices_are_equal(&tag, &self.tagger.next(&data)).map_err(|_| wrong())?;
        Ok(Some(data))
    }
}

impl http_body::Body for Opened {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            match self.next() {
                Err(status) => return Poll::Ready(Some(Err(status))),
                Ok(Some(data)) if data.is_empty() => self.is_ended = true,
                Ok(Some(data)) => return Poll::Ready(Some(Ok(Frame::data(data)))),
                Ok(None) => match ready!(Pin::new(&mut self.inner).poll_frame(context)) {
                    Some(Ok(frame)) => {
                        let data = frame.into_data().unwrap_or_default();
                        self.buffer.extend_from_slice(&data);
                    }
                    Some(Err(status)) => return Poll::Ready(Some(Err(status))),
                    None if self.is_ended => return Poll::Ready(None),
                    None => {
                        let status = Status::unauthenticated("truncated body");
                        return Poll::Ready(Some(Err(status)));
                    }
                },
            }
        }
    }
}
