//! Calls from the server API to LiveKit's workers, and the Twirp errors for their failures.
//!
//! `flotilla-node` sends each [`WorkerCall`] over the bus, and grants it to at most one worker.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use flotilla_model::id::{EntryId, ProjectId, RoomName, UnixMillis};
use flotilla_model::operation::{Operation, OperationKind, Stage};
use livekit_protocol as proto;
use prost::Message;

use super::step::Context;
use super::{ApiError, Code};
use crate::convert::nanos;
use crate::psrpc::wire::{Response, Status};
use crate::psrpc::{Address, rpc};
use crate::token::{self, Claims, VideoGrant};

/// The workers' services that nodes call.
pub const SERVICES: [&str; 5] = [
    "EgressInternal",
    "EgressHandler",
    "IngressInternal",
    "IngressHandler",
    "SIPInternal",
];

/// Lifetime of a worker's token in seconds, the same as of one that it signs itself.
const TOKEN_LIFETIME_S: u64 = 24 * 3600;

/// Refuses a request that makes a worker connect to an address of the project's choice, or use its own store.
/// No node can confine a worker, so only the operator can allow that.
pub(super) fn check_permission(context: Context<'_>, project: &ProjectId) -> Result<(), ApiError> {
    if project.is_default()
        || (context.state.project(project)).is_some_and(|own| own.may_use_workers)
    {
        return Ok(());
    }
    let text = "this needs a worker, and the operator has not allowed the project to use one (`--allow-workers`)";
    Err(ApiError::new(Code::FailedPrecondition, text))
}

/// Returns the token with which a worker joins `room`. It is empty for the default project, because the worker's
/// own key leads there.
pub(super) fn token(
    context: Context<'_>,
    room: &RoomName,
    claims: Claims,
) -> Result<String, ApiError> {
    let Some(project) = room.project().stored() else {
        return Ok(String::new());
    };
    let Claims { nbf, iat, exp, .. } = Claims::valid_for(context.now, TOKEN_LIFETIME_S);
    let video = Some(VideoGrant {
        room_join: true,
        room: room.name().to_owned(),
        ..claims.video.unwrap_or_default()
    });
    let claims = Claims {
        nbf,
        iat,
        exp,
        video,
        ..claims
    };
    let signer = context.config.keys.signer(&project, "");
    let (key, secret) = signer
        .ok_or_else(|| ApiError::new(Code::FailedPrecondition, "the project has no API key"))?;
    Ok(token::create(claims, &key, &secret)?)
}

/// A request for one worker. `Debug` omits the body, which has credentials.
#[derive(Clone)]
pub struct WorkerCall {
    /// The workers that may bid.
    pub address: Address,
    /// The protobuf request.
    pub body: Vec<u8>,
    /// How long the worker has for the request.
    pub timeout: Duration,
    /// Whether there is often no such worker. The node then does not wait for one to reconnect.
    pub is_optional: bool,
}

impl std::fmt::Debug for WorkerCall {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.address.fmt(f)
    }
}

impl WorkerCall {
    pub(super) fn new(address: Address, body: &impl Message, timeout: Duration) -> Self {
        Self {
            address,
            body: body.encode_to_vec(),
            timeout,
            is_optional: false,
        }
    }
}

/// A worker's response, which may be an error, or the reason for the lack of one.
pub type CallResult = Result<Response, CallError>;

/// Why a call has no response. A later variant says more about the workers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum CallError {
    /// The node has no bus, and no other node has a worker.
    NoBus,
    /// No worker has subscribed to the method.
    NotConnected,
    /// The node cannot reach Redis.
    BusDown,
    /// Workers are connected, but none has bid.
    NoBid,
    /// A worker got the grant. Only after this error may the call have taken effect.
    NoResponse,
}

impl CallError {
    /// Returns the Twirp error for a call to a `kind` of worker, such as `egress`.
    pub(super) fn of(self, kind: &str) -> ApiError {
        ApiError::new(
            Code::Unavailable,
            match self {
                Self::NoBus => format!(
                    "no {kind} worker is connected: this node has neither `worker_bus` nor `redis` in its configuration"
                ),
                Self::NotConnected => {
                    format!("no {kind} worker is connected to the bus for this request")
                }
                Self::BusDown => format!(
                    "no {kind} worker is connected, because this node cannot reach Redis; its log says why"
                ),
                Self::NoBid => format!(
                    "no {kind} worker has bid: each connected one is full or stopping, or its clock is wrong"
                ),
                Self::NoResponse => {
                    return ApiError::new(
                        Code::DeadlineExceeded,
                        format!(
                            "the {kind} worker has taken the request, but has not answered in time"
                        ),
                    );
                }
            },
        )
    }
}

/// Decodes the response of a `kind` of worker, and passes its error on with code and details.
pub(super) fn response<T: Message + Default>(
    kind: &str,
    result: CallResult,
) -> Result<T, ApiError> {
    let response = result.map_err(|error| error.of(kind))?;
    if response.error.is_empty() {
        return T::decode(&response.body[..]).map_err(|error| {
            ApiError::new(
                Code::Internal,
                format!("the {kind} worker's response cannot be decoded: {error}"),
            )
        });
    }
    let code = match response.code.as_str() {
        "malformed_request" | "upstream_client_error" => Code::InvalidArgument,
        "malformed_result" | "upstream_server_error" => Code::Internal,
        other => serde_json::from_value(other.into()).unwrap_or(Code::Unknown),
    };
    let mut error = ApiError::new(code, response.error.as_str());
    for detail in &response.details {
        add_sip_details(&mut error, detail);
    }
    if !response.details.is_empty() {
        let status = Status {
            code: code.grpc(),
            message: response.error,
            details: response.details,
        };
        error.meta.insert(
            "error_details",
            BASE64_STANDARD.encode(status.encode_to_vec()),
        );
    }
    Err(error)
}

fn add_sip_details(error: &mut ApiError, detail: &pbjson_types::Any) {
    let status = match detail.type_url.rsplit('/').next() {
        Some("livekit.SIPStatus") => proto::SipStatus::decode(&detail.value[..]).ok(),
        Some("livekit.SIPTransferError") => proto::SipTransferError::decode(&detail.value[..])
            .ok()
            .and_then(|transfer| {
                error.meta.insert(
                    "sip_transfer_reason",
                    transfer.reason().as_str_name().to_owned(),
                );
                if !transfer.transfer_id.is_empty() {
                    error.meta.insert("sip_transfer_id", transfer.transfer_id);
                }
                transfer.sip_status
            }),
        _ => None,
    };
    if let Some(status) = status {
        error
            .meta
            .insert("sip_status_code", status.code.to_string());
        error.meta.insert(
            "sip_status",
            super::or(&status.status, status.code().as_str_name()),
        );
    }
}

/// Returns the method with which each worker of a kind lists what it runs. Its request is empty.
#[must_use]
pub fn list_address(kind: OperationKind) -> Address {
    match kind {
        OperationKind::Ingress => Address::new("IngressInternal", "ListActiveIngress", ""),
        _ => Address::new("EgressInternal", "ListActiveEgress", ""),
    }
}

/// Returns the ids in a response from [`list_address`].
#[must_use]
#[expect(
    deprecated,
    reason = "that field also holds the ids in an egress worker's response"
)]
pub fn listed_ids(body: &[u8]) -> Vec<EntryId> {
    let list = rpc::ListActiveIngressResponse::decode(body).unwrap_or_default();
    list.ingress_sessions
        .into_iter()
        .map(|one| one.ingress_id)
        .chain(list.ingress_ids)
        .map(EntryId)
        .collect()
}

/// Returns the failure to report for an egress or a stream that no worker lists any more.
#[must_use]
pub fn abandon(operation: &Operation, now: UnixMillis) -> Operation {
    const ERROR: &str = "the worker has stopped, or has lost its connection to the bus";
    let info = if operation.kind == OperationKind::Ingress {
        let mut info = proto::IngressInfo::decode(&operation.info[..]).unwrap_or_default();
        let state = info.state.get_or_insert_default();
        state.set_status(proto::ingress_state::Status::EndpointError);
        state.error = ERROR.to_owned();
        state.ended_at = nanos(now);
        info.encode_to_vec()
    } else {
        super::egress::failed(
            super::egress::info_of(operation),
            &ApiError::new(Code::Unavailable, ERROR),
            now,
        )
        .encode_to_vec()
    };
    Operation {
        stage: Stage::Abandoned,
        info,
        ..operation.clone()
    }
}
