//! LiveKit's `Egress` service. A worker or a node records; the nodes keep each egress as an [`Operation`].

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_model::command::{Command, ParticipantUpdate, Rejection};
use flotilla_model::id::{EntryId, RoomName, UnixMillis};
use flotilla_model::limit;
use flotilla_model::operation::{Operation, OperationKind, Stage, egress_id};
use flotilla_model::webhook::Webhook;
use livekit_protocol as proto;
use prost::Message;
use proto::EgressStatus as Status;
use proto::egress_info::Request;

use super::step::{Context, Step, Steps};
use super::worker::{self, CallError, WorkerCall};
use super::{
    ApiError, ApiRequest, Call, Code, Format, Scope, Service, attempt, check_size, ensure,
};
use crate::convert::nanos;
use crate::id_source::IdSource;
use crate::json::{Described, describe};
use crate::psrpc::{Address, rpc};
use crate::token::{Claims, VideoGrant, WebhookConfig};

mod automatic;
pub mod recording;
pub(super) mod redact;

pub use automatic::{fail_pending, pending_delay, start_pending};

pub(super) const SERVICE: Service = Service {
    name: "Egress",
    methods: &[
        ("StartEgress", |request, ids| {
            start(request, ids, Request::Egress)
        }),
        ("StartRoomCompositeEgress", |request, ids| {
            start(request, ids, Request::RoomComposite)
        }),
        ("StartWebEgress", |request, ids| {
            start(request, ids, Request::Web)
        }),
        ("StartParticipantEgress", |request, ids| {
            start(request, ids, Request::Participant)
        }),
        ("StartTrackCompositeEgress", |request, ids| {
            start(request, ids, Request::TrackComposite)
        }),
        ("StartTrackEgress", |request, ids| {
            start(request, ids, Request::Track)
        }),
        ("UpdateLayout", update_layout),
        ("UpdateStream", update_stream),
        ("ListEgress", list),
        ("StopEgress", stop),
    ],
};

describe! {
    EgressInfo StartEgressRequest RoomCompositeEgressRequest WebEgressRequest ParticipantEgressRequest
    TrackCompositeEgressRequest TrackEgressRequest UpdateLayoutRequest UpdateStreamRequest
    ListEgressRequest ListEgressResponse StopEgressRequest
}

const WORKER: &str = "egress";
/// A worker waits up to 15 s for its own `CreateEgress` before it answers.
const START_TIMEOUT: Duration = Duration::from_secs(20);
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a start is offered again after a worker has become full between its bid and the grant.
const START_RETRIES: u32 = 2;
/// Maximum size of a request. Each report repeats it, and the last one must still fit into the log.
const REQUEST_BYTES_MAX: usize = limit::METADATA_BYTES_MAX / 4;

fn read<T: Described>(request: &ApiRequest<'_>) -> Result<T, ApiError> {
    request.require(|grant| grant.room_record)?;
    check_size("request size", request.body.len(), REQUEST_BYTES_MAX)?;
    request.read()
}

fn start<T: Described>(
    request: &ApiRequest<'_>,
    ids: &mut IdSource,
    variant: fn(T) -> Request,
) -> Result<Call, ApiError> {
    let body = variant(read(request)?);
    let room = request.room(room_and_webhooks(&body).0);
    let id = egress_id(&request.config.region.as_str().into(), request.id_bits(ids));
    let mut info = proto::EgressInfo {
        egress_id: id.within(&request.config.project).0,
        room_name: room.name().to_owned(),
        request: Some(body),
        ..Default::default()
    };
    let scope = if room.name().is_empty() {
        Scope::Egress(info.egress_id.as_str().into())
    } else {
        Scope::Room(room.clone())
    };
    let record = attempt::record(request, "RQ_", &room);
    let id = info.egress_id.clone();
    let attempt = record
        .as_ref()
        .filter(|record| record.room.name().is_empty())
        .map(|record| record.id.clone());
    let start = move |context: Context<'_>| {
        if !room.name().is_empty() {
            let room = context
                .state
                .rooms
                .get(&room)
                .ok_or_else(|| ApiError::rejected(&Rejection::RoomNotFound))?;
            info.room_id = room.sid.to_string();
        }
        launch(context, info, START_RETRIES)
    };
    let call = request.steps(scope, Some(START_TIMEOUT), |context| {
        attempt::start_alone(
            context,
            record,
            move |context| find(context, &id).ok().map(info_of),
            start,
        )
    })?;
    Ok(call.following(attempt))
}

/// Gives `info` to a node or else to a worker, unless one has it already. Its request has the credentials.
fn launch(context: Context<'_>, info: proto::EgressInfo, retries: u32) -> Steps<proto::EgressInfo> {
    use rpc::start_egress_request::Request as ForWorker;
    if let Ok(started) = find_started(context, &info.egress_id) {
        return Ok(Step::Done(info_of(started)));
    }
    let refusal = match recording::start(context, &info) {
        Ok(command) => {
            return Step::try_propose(command, move |context, result| {
                let started = find_started(context, &info.egress_id).map(info_of);
                started
                    .map(Step::Done)
                    .map_err(|absent| result.err().map_or(absent, |error| ApiError::from(&error)))
            });
        }
        Err(refusal) => refusal,
    };
    let room = room_of(&info);
    if let Err(error) = worker::check_permission(context, &room.project()) {
        let code = if recording::is_temporary(refusal) {
            Code::Unavailable
        } else {
            error.code
        };
        return Err(ApiError::new(
            code,
            format!("no node takes it, because {refusal}; {}", error.msg),
        ));
    }
    let recorder = Claims {
        sub: info.egress_id.clone(),
        kind: "egress".to_owned(),
        video: Some(VideoGrant {
            can_publish: Some(false),
            hidden: true,
            recorder: true,
            ..VideoGrant::default()
        }),
        ..Claims::default()
    };
    let body = rpc::StartEgressRequest {
        token: worker::token(context, &room, recorder)?,
        egress_id: info.egress_id.clone(),
        room_id: info.room_id.clone(),
        request: info.request.clone().map(|request| match request {
            Request::Egress(one) => ForWorker::Egress(one),
            Request::Replay(one) => ForWorker::Replay(one),
            Request::RoomComposite(one) => ForWorker::RoomComposite(one),
            Request::Web(one) => ForWorker::Web(one),
            Request::Participant(one) => ForWorker::Participant(one),
            Request::TrackComposite(one) => ForWorker::TrackComposite(one),
            Request::Track(one) => ForWorker::Track(one),
        }),
        ..Default::default()
    };
    let call = WorkerCall::new(
        Address::new("EgressInternal", "StartEgress", ""),
        &body,
        START_TIMEOUT,
    );
    Step::call(call, move |context, result| {
        let has_response = result.is_ok();
        let reported = find_started(context, &info.egress_id).ok();
        match (
            worker::response(WORKER, result).map(|info| redact::egress(&info)),
            reported,
        ) {
            (Ok(started), Some(_)) => Ok(Step::Done(started)),
            // Older workers leave the first record to the server. If this fails, their next update creates it.
            (Ok(started), None) => {
                Step::try_propose(record(context, &started), |_, _| Ok(Step::Done(started)))
            }
            (Err(_), Some(running)) if running.stage.is_open() => Ok(Step::Done(info_of(running))),
            (Err(error), None)
                if has_response
                    && retries > 0
                    && matches!(
                        error.code,
                        Code::ResourceExhausted | Code::Unavailable | Code::AlreadyExists
                    ) =>
            {
                Step::wait(Duration::from_millis(500), move |context| {
                    launch(context, info, retries - 1)
                })
            }
            (Err(error), _) if !has_response && error.code == Code::Unavailable => {
                Err(ApiError::new(
                    error.code,
                    format!(
                        "{}. No node takes it, because {refusal}. {}",
                        error.msg,
                        recording::ABILITIES
                    ),
                ))
            }
            (Err(error), _) => Err(error),
        }
    })
}

fn stop(request: &ApiRequest<'_>, _: &mut IdSource) -> Result<Call, ApiError> {
    let body: proto::StopEgressRequest = read(request)?;
    call_handler(
        request,
        Address::new("EgressHandler", "StopEgress", &body.egress_id),
        &body,
        "stopped",
    )
}

fn update_stream(request: &ApiRequest<'_>, _: &mut IdSource) -> Result<Call, ApiError> {
    let body: proto::UpdateStreamRequest = read(request)?;
    call_handler(
        request,
        Address::new("EgressHandler", "UpdateStream", &body.egress_id),
        &body,
        "updated",
    )
}

/// Passes a request to the worker of one egress. The worker of an abandoned egress may have returned.
fn call_handler(
    request: &ApiRequest<'_>,
    address: Address,
    body: &impl Message,
    verb: &'static str,
) -> Result<Call, ApiError> {
    let id = address.topic.clone();
    let mut call = WorkerCall::new(address, body, CHANGE_TIMEOUT);
    let too_late = move |egress: &Operation| {
        ApiError::new(
            Code::FailedPrecondition,
            format!(
                "egress with status {} cannot be {verb}",
                info_of(egress).status().as_str_name()
            ),
        )
    };
    request.change(scope_of(request, &id)?, move |context| {
        let egress = find(context, &id)?;
        let is_stop = call.address.method == "StopEgress";
        if is_stop && recording::open_successor(context.state, &egress.id).is_some() {
            return recording::stop(context, id);
        }
        if egress.stage == Stage::Ended {
            return Err(too_late(egress));
        }
        if egress.recording.is_some() || egress.stage < Stage::Starting {
            ensure(is_stop, "this egress has no stream")?;
            return recording::stop(context, id);
        }
        call.is_optional = egress.stage > Stage::Active;
        Step::call(call, move |context, result| {
            let egress = find(context, &id)?;
            let is_silent = matches!(result, Err(CallError::NotConnected | CallError::NoBid));
            match worker::response(WORKER, result) {
                Ok(info) => Ok(Step::Done(redact::egress(&info))),
                Err(_) if egress.stage > Stage::Active => Err(too_late(egress)),
                Err(_) if is_silent => Err(ApiError::new(Code::DeadlineExceeded, "the worker of this egress does not answer; without it, the egress fails within a minute")),
                Err(error) => Err(error),
            }
        })
    })
}

/// Handles `UpdateLayout`. The page that the worker records reads the layout from the recorder's metadata.
fn update_layout(request: &ApiRequest<'_>, _: &mut IdSource) -> Result<Call, ApiError> {
    let body: proto::UpdateLayoutRequest = read(request)?;
    let metadata = serde_json::json!({"layout": body.layout}).to_string();
    request.check_metadata(&metadata)?;
    request.change(scope_of(request, &body.egress_id)?, move |context| {
        let info = info_of(find(context, &body.egress_id)?);
        let command = Command::UpdateParticipant {
            room: room_of(&info),
            identity: body.egress_id.into(),
            update: ParticipantUpdate {
                metadata: Some(metadata),
                ..Default::default()
            },
        };
        Step::propose(command, |_| Ok(Step::Done(info)))
    })
}

fn list(request: &ApiRequest<'_>, _: &mut IdSource) -> Result<Call, ApiError> {
    let body: proto::ListEgressRequest = read(request)?;
    if !body.egress_id.is_empty() {
        return request.query(scope_of(request, &body.egress_id)?, move |context| {
            Ok(oldest_first([info_of(find(context, &body.egress_id)?)]))
        });
    }
    request.query(Scope::Egresses, move |context| {
        let all = if body.active {
            context.state.open_operations()
        } else {
            context.state.operations()
        };
        let selected = all.values().filter(|one| {
            is_listed(one)
                && one.room.is_in(&context.config.project)
                && (body.room_name.is_empty() || one.room.name() == body.room_name)
        });
        Ok(oldest_first(selected.map(|one| info_of(one))))
    })
}

/// Joins the regions' responses to `ListEgress`, with the most advanced copy of each egress.
///
/// # Errors
/// Returns `malformed` if a response cannot be decoded.
pub fn merge_lists(format: Format, responses: &[Vec<u8>]) -> Result<Vec<u8>, ApiError> {
    let mut all = Vec::new();
    for response in responses {
        all.extend(format.read::<proto::ListEgressResponse>(response)?.items);
    }
    all.sort_by_key(|one| (stage_of(one), one.updated_at));
    let latest: BTreeMap<_, _> = all
        .into_iter()
        .map(|one| (one.egress_id.clone(), one))
        .collect();
    Ok(format.write(&oldest_first(latest.into_values())))
}

fn oldest_first(items: impl IntoIterator<Item = proto::EgressInfo>) -> proto::ListEgressResponse {
    let mut items = Vec::from_iter(items);
    items.sort_by_key(|one| one.started_at);
    proto::ListEgressResponse {
        items,
        next_page_token: None,
    }
}

/// A successor may wait for long. It is listed meanwhile, so that a backend can stop it.
fn is_listed(operation: &Operation) -> bool {
    let is_successor = operation.predecessor().is_some();
    operation.kind == OperationKind::Egress && (operation.stage >= Stage::Starting || is_successor)
}

fn find_started<'a>(context: Context<'a>, id: &str) -> Result<&'a Operation, ApiError> {
    let egress = find(context, id)?;
    let absent = || ApiError::new(Code::NotFound, "egress has not started");
    (egress.stage >= Stage::Starting)
        .then_some(egress)
        .ok_or_else(absent)
}

fn find<'a>(context: Context<'a>, id: &str) -> Result<&'a Operation, ApiError> {
    let found = context
        .state
        .operation(&id.into())
        .filter(|one| is_listed(one));
    Ok(found.ok_or_else(not_found)?)
}

fn not_found() -> ApiError {
    ApiError::new(Code::NotFound, "egress does not exist")
}

/// Returns the scope of a call that names an egress. No call may use the id without this check.
fn scope_of(request: &ApiRequest<'_>, id: &str) -> Result<Scope, ApiError> {
    let id = EntryId::from(id);
    (id.project() == request.config.project)
        .then_some(Scope::Egress(id))
        .ok_or_else(not_found)
}

fn room_of(info: &proto::EgressInfo) -> RoomName {
    RoomName::new(&EntryId::from(&*info.egress_id).project(), &info.room_name)
}

/// Handles a worker's `CreateEgress` and `UpdateEgress`.
pub(super) fn handle_report(context: Context<'_>, info: proto::EgressInfo) -> Steps<()> {
    ensure(!info.egress_id.is_empty(), "an egress needs an egress_id")?;
    Step::propose(record(context, &info), |_| Ok(Step::Done(())))
}

fn record(context: Context<'_>, info: &proto::EgressInfo) -> Operation {
    let id = EntryId::from(info.egress_id.as_str());
    let region = context
        .state
        .regions
        .of_egress(&id)
        .cloned()
        .unwrap_or_else(|| context.config.region.as_str().into());
    let webhooks = info
        .request
        .iter()
        .flat_map(|request| room_and_webhooks(request).1);
    // As in LiveKit, an unusable webhook does not keep the egress from running.
    let webhooks =
        webhooks.filter_map(|one| Webhook::try_from(WebhookConfig::from(one.clone())).ok());
    Operation {
        stage: stage_of(info),
        started_at_ns: info.started_at,
        updated_at_ns: info.updated_at,
        info: redact::egress(info).encode_to_vec(),
        webhooks: webhooks.collect(),
        ..Operation::new(id, OperationKind::Egress, region, room_of(info))
    }
}

fn stage_of(info: &proto::EgressInfo) -> Stage {
    match Status::try_from(info.status) {
        Ok(Status::EgressStarting) => Stage::Starting,
        Ok(Status::EgressActive) => Stage::Active,
        Ok(Status::EgressEnding) => Stage::Ending,
        _ => Stage::Ended,
    }
}

fn room_and_webhooks(request: &Request) -> (&str, &[proto::WebhookConfig]) {
    match request {
        Request::Egress(one) => (&one.room_name, &one.webhooks),
        Request::Replay(one) => ("", &one.webhooks),
        Request::RoomComposite(one) => (&one.room_name, &one.webhooks),
        Request::Web(one) => ("", &one.webhooks),
        Request::Participant(one) => (&one.room_name, &one.webhooks),
        Request::TrackComposite(one) => (&one.room_name, &one.webhooks),
        Request::Track(one) => (&one.room_name, &one.webhooks),
    }
}

/// Returns the stored information of an egress, which has no credentials.
pub fn info_of(egress: &Operation) -> proto::EgressInfo {
    if egress.stage < Stage::Starting {
        return automatic::describe(egress, None);
    }
    Message::decode(&egress.info[..]).unwrap_or_default()
}

/// Returns `info` as it is after `error` has ended the egress.
pub(super) fn failed(
    info: proto::EgressInfo,
    error: &ApiError,
    now: UnixMillis,
) -> proto::EgressInfo {
    proto::EgressInfo {
        status: Status::EgressFailed.into(),
        error: error.msg.clone(),
        error_code: error.status().into(),
        updated_at: nanos(now),
        ended_at: nanos(now),
        ..info
    }
}
