//! Signal messages on the WebSocket: protobuf in binary frames, and ProtoJSON in text frames.
//!
//! The node keeps one [`Codec`] per connection. Responses use the frame type of the client's latest
//! request.

use std::num::NonZeroU64;

use bytes::{BufMut as _, Bytes};
use flotilla_model::id::UnixMillis;
use livekit_protocol::{
    JoinResponse, Pong, SignalRequest, SignalResponse, signal_request, signal_response,
};
use prost::Message as _;
use prost::encoding::{self, WireType, encode_key, encode_varint, encoded_len_varint};
use thiserror::Error;

/// A WebSocket data frame.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Frame {
    /// A protobuf message.
    Binary(Bytes),
    /// A ProtoJSON message.
    Text(String),
}

/// Returns the pong for a `Ping` or `PingReq`, or `None` for any other request.
#[must_use]
pub fn pong_for(request: &SignalRequest, now: UnixMillis) -> Option<signal_response::Message> {
    let timestamp = crate::convert::millis(now);
    match request.message.as_ref()? {
        signal_request::Message::Ping(_) => Some(signal_response::Message::Pong(timestamp)),
        signal_request::Message::PingReq(ping) => Some(signal_response::Message::PongResp(Pong {
            last_ping_timestamp: ping.timestamp,
            timestamp,
        })),
        _ => None,
    }
}

/// Whether an encoded `SignalResponse` is a `LeaveRequest`, which is its field 8.
#[must_use]
pub fn is_leave(encoded: &[u8]) -> bool {
    encoded.first() == Some(&(8 << 3 | WireType::LengthDelimited as u8))
}

/// Returns the token if an encoded `SignalResponse` is a `refresh_token`, which is its field 16.
#[must_use]
pub fn refreshed_token(encoded: &[u8]) -> Option<String> {
    encoded.strip_prefix(&[0x82, 1])?;
    match SignalResponse::decode(encoded).ok()?.message? {
        signal_response::Message::RefreshToken(token) => Some(token),
        _ => None,
    }
}

/// Splits an encoded `join`, `answer` or `offer` into parts that must be compressed separately. Returns
/// `None` for other responses, which include all that have a token.
///
/// The TURN credentials of a `join` are a part of their own. Otherwise another participant could guess
/// them, from how its own metadata changes the message's length (RFC 7692 §8).
#[must_use]
pub fn compressible_parts(encoded: &[u8]) -> Option<[&[u8]; 3]> {
    const JOIN: u32 = 1;
    const DESCRIPTIONS: [u32; 2] = [2, 3];
    const ICE_SERVERS: u32 = 5;
    let mut rest = encoded;
    let (response, _) = encoding::decode_key(&mut rest).ok()?;
    if response != JOIN {
        return DESCRIPTIONS
            .contains(&response)
            .then_some([encoded, &[], &[]]);
    }
    encoding::decode_varint(&mut rest).ok()?;
    let mut secret: Option<std::ops::Range<usize>> = None;
    while !rest.is_empty() {
        let start = encoded.len() - rest.len();
        let (field, kind) = encoding::decode_key(&mut rest).ok()?;
        encoding::skip_field(kind, field, &mut rest, encoding::DecodeContext::default()).ok()?;
        if field == ICE_SERVERS {
            secret.get_or_insert(start..start).end = encoded.len() - rest.len();
        }
    }
    let secret = secret.unwrap_or_default();
    Some([
        &encoded[..secret.start],
        &encoded[secret.clone()],
        &encoded[secret.end..],
    ])
}

/// A home's message to the node that forwards its client. It travels among the responses, and ends at that node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Confirmation {
    /// Number of the connection's requests that a new home does not need.
    pub requests: u64,
    /// A digest of the offers and answers so far. `None` while a takeover would need a resume.
    pub digest: Option<NonZeroU64>,
}

impl Confirmation {
    /// Returns the payload of a binary message. It starts with 0, as no protobuf message does.
    #[must_use]
    pub fn encode(self) -> Bytes {
        [
            &[0][..],
            &self.requests.to_be_bytes(),
            &self.digest.map_or(0, u64::from).to_be_bytes(),
        ]
        .concat()
        .into()
    }

    /// Returns `None` for any other message.
    #[must_use]
    pub fn decode(payload: &[u8]) -> Option<Self> {
        let (requests, rest) = payload.strip_prefix(&[0])?.split_first_chunk()?;
        Some(Self {
            requests: u64::from_be_bytes(*requests),
            digest: NonZeroU64::new(u64::from_be_bytes(*rest.first_chunk()?)),
        })
    }
}

/// Size above which participant updates are split into several messages, in bytes.
const UPDATE_BYTES_MAX: usize = 128 << 10;

/// Encodes a `SignalResponse` with `join`, and appends the encoded `ParticipantInfo`s of `others`
/// as its `other_participants`.
pub(crate) fn join_response(join: &JoinResponse, others: &[Bytes]) -> Bytes {
    const JOIN: u32 = 1;
    const OTHER_PARTICIPANTS: u32 = 3;
    response(JOIN, &join.encode_to_vec(), OTHER_PARTICIPANTS, others)
}

/// Encodes `SignalResponse`s with a `ParticipantUpdate` each, for the encoded `ParticipantInfo`s
/// in `infos`. One of them is never split across messages.
pub(crate) fn participant_updates(mut infos: &[Bytes]) -> Vec<Bytes> {
    const UPDATE: u32 = 5;
    const PARTICIPANTS: u32 = 1;
    let mut responses = Vec::new();
    while !infos.is_empty() {
        let mut bytes = 0;
        let fitting = infos.iter().take_while(|info| {
            bytes += info.len();
            bytes <= UPDATE_BYTES_MAX
        });
        let part;
        (part, infos) = infos.split_at(fitting.count().max(1));
        responses.push(response(UPDATE, &[], PARTICIPANTS, part));
    }
    responses
}

/// Encodes a `SignalResponse` whose field `kind` holds the fields in `head`, and `items` as the
/// repeated field `field`. Both field numbers are below 16, so their keys take one byte.
fn response(kind: u32, head: &[u8], field: u32, items: &[Bytes]) -> Bytes {
    let field_len = |len: usize| 1 + encoded_len_varint(len as u64) + len;
    let len = head.len()
        + items
            .iter()
            .map(|item| field_len(item.len()))
            .sum::<usize>();
    let mut bytes = Vec::with_capacity(field_len(len));
    encode_key(kind, WireType::LengthDelimited, &mut bytes);
    encode_varint(len as u64, &mut bytes);
    bytes.put_slice(head);
    for item in items {
        encode_key(field, WireType::LengthDelimited, &mut bytes);
        encode_varint(item.len() as u64, &mut bytes);
        bytes.put_slice(item);
    }
    bytes.into()
}

/// Decodes the bytes of a [`crate::session::Output::Encoded`].
///
/// # Panics
/// If `encoded` is not a `SignalResponse`.
#[must_use]
pub fn decode_response(encoded: &[u8]) -> Box<SignalResponse> {
    Box::new(SignalResponse::decode(encoded).expect("a session encoded the response"))
}

/// An invalid signal frame. The node closes the connection.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum WireError {
    /// The frame exceeds the size limit.
    #[error("signal message of {bytes} bytes is longer than {limit}")]
    TooLarge {
        /// The frame's size, in bytes.
        bytes: usize,
        /// The limit, in bytes.
        limit: usize,
    },
    /// The frame is not a valid `SignalRequest`.
    #[error("signal message is malformed: {0}")]
    Malformed(String),
}

impl WireError {
    /// WebSocket close code (RFC 6455 §7.4.1).
    #[must_use]
    pub fn close_code(&self) -> u16 {
        match self {
            Self::TooLarge { .. } => 1009,
            Self::Malformed(_) => 1007,
        }
    }

    /// Returns the metric label for this error.
    #[must_use]
    pub fn label(&self) -> &'static str {
        match self {
            Self::TooLarge { .. } => "too_large",
            Self::Malformed(_) => "malformed",
        }
    }
}

/// Encodes and decodes the signal frames of one connection.
#[derive(Clone, Debug)]
pub struct Codec {
    text: bool,
    bytes_max: usize,
}

impl Codec {
    /// Creates a codec that rejects frames longer than `bytes_max`. It encodes binary frames until
    /// the client sends text.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self {
            text: false,
            bytes_max,
        }
    }

    /// Decodes a binary WebSocket frame as protobuf.
    ///
    /// # Errors
    ///
    /// Returns [`WireError`] if the frame is too long or is not a `SignalRequest`.
    pub fn decode_binary(&mut self, bytes: &[u8]) -> Result<SignalRequest, WireError> {
        self.text = false;
        self.check_length(bytes)?;
        SignalRequest::decode(bytes).map_err(|error| WireError::Malformed(error.to_string()))
    }

    /// Decodes a text WebSocket frame as ProtoJSON.
    ///
    /// # Errors
    ///
    /// Returns [`WireError`] if the frame is too long or is not a `SignalRequest`.
    pub fn decode_text(&mut self, text: &[u8]) -> Result<SignalRequest, WireError> {
        self.text = true;
        self.check_length(text)?;
        serde_json::from_slice(text).map_err(|error| WireError::Malformed(error.to_string()))
    }

    fn check_length(&self, bytes: &[u8]) -> Result<(), WireError> {
        if bytes.len() > self.bytes_max {
            return Err(WireError::TooLarge {
                bytes: bytes.len(),
                limit: self.bytes_max,
            });
        }
        Ok(())
    }

    /// Writes a response in the frame type the client used last.
    #[must_use]
    pub fn encode(&self, response: &SignalResponse) -> Frame {
        if self.text
            && let Some(Ok(text)) = crate::json::write_compact(response).map(String::from_utf8)
        {
            return Frame::Text(text);
        }
        Frame::Binary(response.encode_to_vec().into())
    }

    /// Like [`Self::encode`], for a response that is already encoded as protobuf.
    #[must_use]
    pub fn frame(&self, encoded: Bytes) -> Frame {
        if self.text {
            return self.encode(&decode_response(&encoded));
        }
        Frame::Binary(encoded)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use livekit_protocol as proto;
    use proptest::prelude::*;

    fn ping(at: i64) -> SignalRequest {
        SignalRequest {
            message: Some(proto::signal_request::Message::Ping(at)),
        }
    }

    fn pong(at: i64) -> SignalResponse {
        SignalResponse {
            message: Some(proto::signal_response::Message::Pong(at)),
        }
    }

    #[test]
    fn signal_responses_use_the_websocket_frame_type_of_the_last_request() {
        let mut codec = Codec::new(1024);
        let request = codec.decode_binary(&ping(5).encode_to_vec()).expect("ping");
        assert_eq!(request, ping(5));
        assert!(matches!(codec.encode(&pong(6)), Frame::Binary(_)));

        let request = codec.decode_text(br#"{"ping":"5"}"#).expect("ping");
        assert_eq!(request, ping(5));
        assert_eq!(
            codec.encode(&pong(6)),
            Frame::Text(r#"{"pong":"6"}"#.into())
        );

        codec.decode_binary(&ping(5).encode_to_vec()).expect("ping");
        assert!(matches!(codec.encode(&pong(6)), Frame::Binary(_)));
    }

    #[test]
    fn unknown_fields_are_ignored_in_protobuf_and_json() {
        let mut codec = Codec::new(1024);
        let mut bytes = ping(5).encode_to_vec();
        bytes.extend([0xfa, 0x7f, 0x01, 0x00]);
        assert_eq!(codec.decode_binary(&bytes), Ok(ping(5)));
        assert_eq!(
            codec.decode_text(br#"{"ping":"5","novelty":{"a":[1]}}"#),
            Ok(ping(5))
        );
    }

    #[test]
    fn decode_errors_map_to_websocket_close_codes() {
        let mut codec = Codec::new(8);
        let long = codec.decode_binary(&[0; 9]).expect_err("too long");
        assert_eq!(long.close_code(), 1009);
        let bad = codec.decode_binary(&[0x0a, 0x7f]).expect_err("malformed");
        assert_eq!(bad.close_code(), 1007);
        let bad = codec.decode_text(b"{").expect_err("malformed");
        assert_eq!(bad.close_code(), 1007);
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_frames_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..512)) {
            let mut codec = Codec::new(400);
            let _ = codec.decode_binary(&bytes);
            let _ = codec.decode_text(&bytes);
        }
    }
}
