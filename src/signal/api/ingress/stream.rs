//! The streams of LiveKit's ingress worker: RTMP, URL input, and WHIP with transcoding.
//!
//! The worker looks up stream keys and reports states through [`crate::api::io_info`]. The latest stream of each
//! ingress is an [`Operation`].

use std::time::Duration;

use flotilla_model::State;
use flotilla_model::catalog::{CatalogCommand, EntryKind};
use flotilla_model::id::{EntryId, ProjectId, Region, RoomName};
use flotilla_model::ingress::ID_ATTRIBUTE;
use flotilla_model::operation::{Operation, OperationKind, Stage};
use livekit_protocol as proto;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use prost::Message;
use proto::ingress_state::Status;

use super::{current_info, find_key, not_found, open, seal};
use crate::api::egress::redact;
use crate::api::step::{Context, Step, Steps};
use crate::api::worker::{self, WorkerCall};
use crate::api::{ApiError, ApiRequest, Call, Scope, attempt, check_size, ensure};
use crate::psrpc::{Address, rpc};
use crate::token::{Claims, VideoGrant};

pub(super) const WORKER: &str = "ingress";
const START_TIMEOUT: Duration = Duration::from_secs(10);
const END_TIMEOUT: Duration = Duration::from_secs(3);
/// What the server escapes in a URL, besides all that is not ASCII. LiveKit's does so too.
const NOT_IN_URLS: &AsciiSet = &CONTROLS.add(b' ');
const URL_BYTES_MAX: usize = 16 << 10;

/// Handles `CreateIngress` for a URL. The ingress exists only once a worker has taken it.
pub(super) fn pull(
    request: &ApiRequest<'_>,
    mut info: proto::IngressInfo,
) -> Result<Call, ApiError> {
    let is_permitted = match info
        .url
        .split_once("://")
        .unwrap_or_default()
        .0
        .to_ascii_lowercase()
        .as_str()
    {
        "http" | "https" | "srt" => true,
        "udp" => request.config.ingress.enable_udp_url_pull,
        _ => false,
    };
    ensure(
        is_permitted,
        "url must begin with http://, https:// or srt://; udp:// needs ingress.enable_udp_url_pull",
    )?;
    check_size("url length", info.url.len(), URL_BYTES_MAX)?;
    ensure(
        !info.room_name.is_empty(),
        "an ingress with URL input needs a room_name",
    )?;
    ensure(
        info.enabled != Some(false),
        "an ingress with URL input cannot be disabled",
    )?;
    info.url = utf8_percent_encode(&info.url, NOT_IN_URLS).to_string();
    info.state = Some(Default::default());
    let key = EntryKind::Ingress.key(info.ingress_id.as_str().into());
    let record = attempt::record(request, "RQ_", &request.room(&info.room_name));
    let find =
        move |context: Context<'_>| current_info(context, context.value(&key).ok()?, "").ok();
    // The worker continues even if no node has answered its own `CreateIngress`.
    let start = |context: Context<'_>| {
        let project = &context.config.project;
        worker::check_permission(context, project)?;
        let body = rpc::StartIngressRequest {
            token: token(context, project, &info)?,
            info: Some(info),
            ..Default::default()
        };
        let address = Address::new("IngressInternal", "StartIngress", "");
        let call = WorkerCall::new(address, &body, START_TIMEOUT);
        Step::call(call, |context, result| {
            store(context, worker::response(WORKER, result)?)
        })
    };
    request.change(Scope::Cluster, |context| {
        attempt::start_alone(context, record, find, start)
    })
}

fn token(
    context: Context<'_>,
    project: &ProjectId,
    info: &proto::IngressInfo,
) -> Result<String, ApiError> {
    let claims = Claims {
        sub: info.participant_identity.clone(),
        name: info.participant_name.clone(),
        metadata: info.participant_metadata.clone(),
        kind: "ingress".to_owned(),
        attributes: [(ID_ATTRIBUTE.to_owned(), info.ingress_id.clone())].into(),
        video: Some(VideoGrant {
            can_subscribe: Some(false),
            ..VideoGrant::default()
        }),
        ..Claims::default()
    };
    worker::token(context, &RoomName::new(project, &info.room_name), claims)
}

/// Returns the call that makes a worker end the stream of an ingress, if it has one.
pub(super) fn end(method: &str, id: &EntryId, body: &impl Message) -> WorkerCall {
    WorkerCall {
        is_optional: true,
        ..WorkerCall::new(
            Address::new("IngressHandler", method, id.as_str()),
            body,
            END_TIMEOUT,
        )
    }
}

/// Returns the state that a worker has reported last. A URL ingress without one has ended long ago.
pub(super) fn state(state: &State, info: &proto::IngressInfo) -> proto::IngressState {
    let status = if info.reusable {
        Status::EndpointInactive
    } else {
        Status::EndpointComplete
    };
    let reported = last_report(state, &info.ingress_id).and_then(|last| last.state);
    reported.unwrap_or_else(|| proto::IngressState {
        status: status.into(),
        ..Default::default()
    })
}

fn last_report(state: &State, id: &str) -> Option<proto::IngressInfo> {
    Message::decode(&state.operation(&id.into())?.info[..]).ok()
}

/// Handles a worker's `CreateIngress`.
pub(in crate::api) fn handle_create(
    context: Context<'_>,
    info: proto::IngressInfo,
) -> Steps<rpc::CreateIngressResponse> {
    store(context, info)?.map(context, |_, info| {
        Ok(rpc::CreateIngressResponse { info: Some(info) })
    })
}

fn store(context: Context<'_>, info: proto::IngressInfo) -> Steps<proto::IngressInfo> {
    ensure(
        info.input_type() == proto::IngressInput::UrlInput,
        "a worker creates only ingresses with URL input",
    )?;
    let region = Region::from(context.config.region.as_str());
    let project = EntryId::from(&*info.ingress_id).project();
    let value = seal(
        &context.config.for_project(&project),
        info.clone(),
        region.clone(),
    );
    if context.state.entry(&value.key()).is_some() {
        return Ok(Step::Done(info));
    }
    Step::propose(record(&project, info.clone(), region), |_| {
        Step::propose(CatalogCommand::Create(value), |_| Ok(Step::Done(info)))
    })
}

/// Handles a worker's `GetIngressInfo`.
pub(in crate::api) fn handle_lookup(
    context: Context<'_>,
    request: rpc::GetIngressInfoRequest,
) -> Steps<rpc::GetIngressInfoResponse> {
    let id = if request.ingress_id.is_empty() {
        find_key(context.state, context.config, &request.stream_key)
            .ok_or_else(not_found)?
            .0
            .id
            .clone()
    } else {
        request.ingress_id.into()
    };
    let entry = context.state.entry(&EntryKind::Ingress.key(id));
    let value = entry.and_then(|entry| entry.live()).ok_or_else(not_found)?;
    let info = current_info(context, value, "")?;
    Ok(Step::Done(rpc::GetIngressInfoResponse {
        token: token(context, &value.project(), &info)?,
        info: Some(info),
        ..Default::default()
    }))
}

/// Handles a worker's `UpdateIngressState`.
pub(in crate::api) fn handle_state(
    context: Context<'_>,
    request: rpc::UpdateIngressStateRequest,
) -> Steps<()> {
    let entry = context
        .state
        .entry(&EntryKind::Ingress.key(request.ingress_id.as_str().into()))
        .ok_or_else(not_found)?;
    let region = entry.value.ingress().ok_or_else(not_found)?.region.clone();
    let mut info = match entry.live() {
        Some(value) => open(context, value)?.1,
        // The stream of a deleted ingress still reports its end.
        None => last_report(context.state, &request.ingress_id).ok_or_else(not_found)?,
    };
    info.state = request.state;
    Step::propose(record(&entry.value.project(), info, region), |_| {
        Ok(Step::Done(()))
    })
}

fn record(project: &ProjectId, mut info: proto::IngressInfo, region: Region) -> Operation {
    let mut state = info.state.take().unwrap_or_default();
    let (secret, shown) = if info.reusable {
        (
            std::mem::take(&mut info.stream_key),
            "{stream_key}".to_owned(),
        )
    } else {
        let shown = redact::url(&info.url);
        (std::mem::replace(&mut info.url, shown.clone()), shown)
    };
    // GStreamer's errors quote their source.
    if !secret.is_empty() {
        state.error = state.error.replace(&secret, &shown);
    }
    let stream = Operation::new(
        info.ingress_id.as_str().into(),
        OperationKind::Ingress,
        region,
        RoomName::new(project, &info.room_name),
    );
    Operation {
        stage: match state.status() {
            Status::EndpointBuffering => Stage::Starting,
            Status::EndpointPublishing => Stage::Active,
            Status::EndpointInactive | Status::EndpointError | Status::EndpointComplete => {
                Stage::Ended
            }
        },
        started_at_ns: state.started_at,
        updated_at_ns: state.updated_at,
        info: proto::IngressInfo {
            state: Some(state),
            ..info
        }
        .encode_to_vec(),
        ..stream
    }
}
