//! Implements `PerformRpc`: a backend calls a method that a participant has registered.
//!
//! The node sends the request as a data packet, from a made-up identity that contains the node's
//! id. The client responds to that identity. The client's home reads the id and routes the response
//! back. The format is LiveKit's `RpcRequest`, version 1.

use std::time::Duration;

use flotilla_model::id::{Identity, NodeId, RoomName};
use livekit_protocol as proto;
use prost::Message as _;
use proto::data_packet::Value;

use super::{ApiError, ApiRequest, Call, Code, Format, check_size};
use crate::data::{DataOut, content};
use crate::id_source::IdSource;
use crate::media::Channel;

const CALLER_PREFIX: &str = "server-rpc:";
/// LiveKit's maximum RPC payload size, in bytes.
const PAYLOAD_BYTES_MAX: usize = 15 * 1024;
const TIMEOUT_MS_DEFAULT: u32 = 15_000;
const TIMEOUT_MS_MAX: u32 = 300_000;

/// A decoded `PerformRpc` request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rpc {
    format: Format,
    /// The participant's room.
    pub room: RoomName,
    /// The participant that executes the method.
    pub callee: Identity,
    /// The synthetic participant identity that represents the API caller. The client addresses its
    /// RPC response to this identity.
    pub caller: Identity,
    /// Timeout for the client's RPC response.
    pub timeout: Duration,
    /// The request packet for the callee.
    pub message: DataOut,
}

/// If a packet answers a `PerformRpc` API call, returns the node that made the call and the caller
/// identity that it generated.
#[must_use]
pub fn caller_of(content: u32, destination: Option<&str>) -> Option<(NodeId, Identity)> {
    let caller = destination?;
    if content != content::RPC_RESPONSE {
        return None;
    }
    let (node, _) = caller.strip_prefix(CALLER_PREFIX)?.split_once(':')?;
    Some((NodeId(node.parse().ok()?), caller.into()))
}

pub(super) fn perform(request: &ApiRequest<'_>, ids: &mut IdSource) -> Result<Call, ApiError> {
    let body: proto::PerformRpcRequest = request.read()?;
    let room = request.require_admin(&body.room)?;
    if body.destination_identity.is_empty() {
        return Err(ApiError::new(
            Code::InvalidArgument,
            "no destination identity",
        ));
    }
    let callee = Identity(body.destination_identity);
    if body.payload.len() > PAYLOAD_BYTES_MAX {
        return Err(RpcFailure::RequestTooLarge.into());
    }
    check_size("method name length", body.method.len(), PAYLOAD_BYTES_MAX)?;
    let response_timeout_ms = match body.response_timeout_ms {
        0 => TIMEOUT_MS_DEFAULT,
        given => given.min(TIMEOUT_MS_MAX),
    };
    let id = format!("{:032x}", ids.request().0);
    let caller = format!("{CALLER_PREFIX}{}:{id}", request.config.node.0);
    let packet = proto::DataPacket {
        participant_identity: caller.clone(),
        value: Some(Value::RpcRequest(proto::RpcRequest {
            id,
            method: body.method,
            payload: body.payload,
            response_timeout_ms,
            version: 1,
            compressed_payload: Vec::new(),
        })),
        ..proto::DataPacket::default()
    };
    let message = DataOut {
        from_identity: caller.clone().into(),
        destinations: vec![callee.clone()],
        ..DataOut::new(
            Channel::Reliable,
            content::RPC_REQUEST,
            packet.encode_to_vec().into(),
        )
    };
    let timeout = Duration::from_millis(response_timeout_ms.into());
    Ok(Call::Rpc(Rpc {
        format: request.format,
        room,
        callee,
        caller: caller.into(),
        timeout,
        message,
    }))
}

impl Rpc {
    /// Encodes the API response from the client's response packet.
    ///
    /// # Errors
    ///
    /// Fails if the packet is invalid or reports an RPC error. `meta` then holds that error's code
    /// and data.
    pub fn finish(&self, packet: &[u8]) -> Result<Vec<u8>, ApiError> {
        use proto::rpc_response::Value::{CompressedPayload, Error, Payload};
        let unreadable =
            || ApiError::new(Code::Internal, "the participant's answer cannot be read");
        let Ok(Some(Value::RpcResponse(response))) =
            proto::DataPacket::decode(packet).map(|packet| packet.value)
        else {
            return Err(unreadable());
        };
        match response.value.unwrap_or(Payload(String::new())) {
            Payload(payload) => Ok(self.format.write(&proto::PerformRpcResponse { payload })),
            CompressedPayload(_) => Err(unreadable()),
            Error(error) => Err(api_error(error.code, &error.message, error.data)),
        }
    }
}

/// An RPC failure that the server detects. It is reported like the same `RpcError` of an SDK.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RpcFailure {
    /// The request's payload exceeds 15 KiB.
    RequestTooLarge,
    /// The participant did not respond in time.
    ResponseTimeout,
    /// The participant left before it responded.
    RecipientDisconnected,
}

impl From<RpcFailure> for ApiError {
    fn from(failure: RpcFailure) -> Self {
        let (number, message) = match failure {
            RpcFailure::RequestTooLarge => (1402, "Request payload too large"),
            RpcFailure::ResponseTimeout => (1502, "Response timeout"),
            RpcFailure::RecipientDisconnected => (1503, "Recipient disconnected"),
        };
        api_error(number, message, String::new())
    }
}

/// Converts an `RpcError` to the Twirp error that LiveKit's server returns for it.
fn api_error(number: u32, message: &str, data: String) -> ApiError {
    let code = match number {
        // The method is unknown, or the request is too large.
        1400 | 1402 => Code::InvalidArgument,
        1401 => Code::NotFound,
        // The server or the RPC version is not supported.
        1403 | 1404 => Code::Unimplemented,
        // The acknowledgement or the response timed out.
        1501 | 1502 => Code::Canceled,
        1503 => Code::Unavailable,
        _ => Code::Internal,
    };
    let separator = if data.is_empty() { "" } else { ": " };
    ApiError {
        code,
        msg: format!("RpcError {number}: {message}{separator}{data}"),
        meta: [("rpc_code", number.to_string()), ("rpc_data", data)].into(),
    }
}
