//! The server API: `POST /twirp/livekit.<Service>/<Method>`, protobuf or JSON.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Path, RawQuery, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::post;
use flotilla_control::regions::removal;
use flotilla_model::command::{Command, Rejection, Reply};
use flotilla_model::id::{Identity, NodeId, ProjectId, RequestId, RoomName};
use flotilla_model::room::Room;
use flotilla_rooms::receipt::Receipt;
use flotilla_signal::api::rpc::{Rpc, RpcFailure};
use flotilla_signal::api::step::Next;
use flotilla_signal::api::{
    ApiError, ApiRequest, Call, Code, Format, Method, Query, Scope, SendData,
};
use flotilla_signal::convert::participant_info;
use flotilla_signal::id_source::IdSource;
use flotilla_signal::session::CommitError;
use flotilla_signal::token::Claims;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use rand::Rng as _;
use sha2::{Digest as _, Sha256};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::body::{BodyError, discard};
use super::forwarder::Forwarded;
use super::holders::Route;
use super::{Shared, bearer, header_text};
use crate::audience::service::ViewerList;
use crate::bus::Runner;
use crate::executor::Durability;
use crate::mesh::Unreachable;
use crate::proposal::new_request;
use crate::telemetry::status_label;

/// How long an API request waits for a moved participant to join its new room.
const MOVE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long `SendData` waits until a node of this region has the message, or is declared lost.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(8);
/// How long it waits for a node of another region, whose loss takes far longer to confirm.
const REMOTE_DELIVERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Idempotency header. LiveKit's server SDKs repeat it in all retries of a call.
const REQUEST_ID: &str = "x-livekit-request-id";
/// With this request header, the node responds only after a second region has replicated the
/// change.
const DURABILITY: &str = "x-flotilla-durability";

pub(super) fn routes() -> Router<Arc<Shared>> {
    Router::new().route("/twirp/{*path}", post(call))
}

async fn call(
    State(shared): State<Arc<Shared>>,
    Path(path): Path<String>,
    RawQuery(query): RawQuery,
    mut head: Parts,
    body: Body,
) -> Response {
    // As in LiveKit, a request without an `Authorization` header may have its token in the query.
    if super::bearer(&head.headers).is_empty()
        && let Ok(token) =
            HeaderValue::try_from(super::target::token(query.as_deref(), &head.headers))
        && !token.is_empty()
    {
        head.headers.insert(header::AUTHORIZATION, token);
    }
    let started = Instant::now();
    let mut parts = path.split('/').filter(|part| !part.is_empty());
    let service = parts.next().unwrap_or_default();
    let method = Method::find(service, parts.next().unwrap_or_default());
    let (name, label) = match &method {
        Ok(method) => (method.service, method.name),
        Err(_) => ("RoomService", "other"),
    };
    let result = answer(&shared, method, &mut head, body).await;
    let code = result.as_ref().err().map_or("", |error| error.code.name());
    let response = result
        .unwrap_or_else(|error| respond(error.status(), "application/json", error.body().into()));
    // The node that the caller has reached counts the call.
    if head.extensions.get::<Forwarded>().is_some() {
        return response;
    }
    let status = match response.status().as_u16() {
        400..500 => "4xx",
        500.. => "5xx",
        other => status_label(other),
    };
    shared
        .metrics
        .twirp_requests
        .with_label_values(&[name, label, status, code])
        .inc();
    shared
        .metrics
        .twirp_latency
        .with_label_values(&[name, label, status])
        .observe(started.elapsed().as_secs_f64() * 1000.0);
    response
}

fn respond(status: u16, content_type: &'static str, body: Body) -> Response {
    let status = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let content_type = HeaderValue::from_static(content_type);
    (status, [(header::CONTENT_TYPE, content_type)], body).into_response()
}

async fn answer(
    shared: &Arc<Shared>,
    method: Result<Method, ApiError>,
    head: &mut Parts,
    body: Body,
) -> Result<Response, ApiError> {
    let headers = &head.headers;
    // Authenticate before reading the body.
    let (method, format, claims) = match admit(shared, method, headers).await {
        Ok(admitted) => admitted,
        Err(error) => {
            discard(body);
            return Err(error);
        }
    };
    super::serve::mark_authenticated(head);
    let response = answer_verified(shared, (method, format, &claims), head, body).await;
    response.inspect_err(|error| {
        (shared.metrics.projects).count_refusal(&claims.project, "api", error.status())
    })
}

async fn answer_verified(
    shared: &Arc<Shared>,
    (method, format, claims): (Method, Format, &Claims),
    head: &mut Parts,
    body: Body,
) -> Result<Response, ApiError> {
    let headers = &head.headers;
    let (body, _memory) = shared.bodies.read(body).await.map_err(|error| {
        let code = match error {
            BodyError::NoMemory => Code::Unavailable,
            BodyError::TooLarge(_) | BodyError::TooSlow | BodyError::Broken => Code::Malformed,
        };
        ApiError::new(code, error.to_string())
    })?;
    let body = Bytes::from(body);
    let mut seed = [0; 32];
    rand::rng().fill_bytes(&mut seed);
    let request_id = request_id(headers, claims, method.name);
    let request = ApiRequest {
        public_url: &public_url(shared, headers),
        format,
        body: &body,
        claims,
        config: &shared.sessions.config.for_project(&claims.project),
        request_id,
        now: shared.group.time(),
        viewers: &shared
            .sessions
            .hub
            .with_rooms(|rooms, _| rooms.viewer_counts()),
    };
    let call = method.parse(&request, &mut IdSource::new(seed))?;
    if let Some(reason) = removal(&shared.group.state().regions) {
        return Err(unavailable(reason));
    }
    let restriction = call.restriction(method, request.now);
    if let Some(result) = shared
        .route_call(Route::of(&call), head, &body)
        .await
        .transpose()
    {
        // Stored any earlier, it could overtake its own call, which would then find no subject.
        if let Some(command) = restriction
            && !result
                .as_ref()
                .is_ok_and(|response| !response.status().is_server_error())
        {
            shared.sessions.executor.restrict(command).await;
        }
        return result;
    }
    Ok(respond(
        200,
        format.content_type(),
        run(shared, call, &request, head, &body).await?,
    ))
}

/// Executes a call in this region, and returns the body of its response.
async fn run(
    shared: &Arc<Shared>,
    call: Call,
    request: &ApiRequest<'_>,
    head: &Parts,
    body: &Bytes,
) -> Result<Body, ApiError> {
    let headers = &head.headers;
    let scope = call.scope();
    let project = &request.claims.project;
    let id = request.request_id.unwrap_or_else(new_request);
    let response = match call {
        Call::Propose { command, answer } => {
            #[cfg(feature = "planted-bugs")]
            let command = without_revocation(command);
            let result = execute(shared, (headers, project), id, command).await?;
            let body = answer.finish(result.as_ref())?;
            let visible = timeout(
                MOVE_TIMEOUT,
                shared.group.wait_for(|state| answer.is_visible_in(state)),
            )
            .await;
            visible.map_err(|_| {
                ApiError::new(
                    Code::DeadlineExceeded,
                    "the participant has not joined the destination room yet",
                )
            })?;
            body
        }
        Call::Steps { first, .. } => {
            match &scope {
                Scope::Room(room) => read(shared, room).await?,
                Scope::Egress(_) | Scope::Egresses => {
                    shared.group.read().await.map_err(unavailable)?
                }
                _ if head.extensions.get::<Forwarded>().is_some() => shared.read_or_local().await,
                _ => shared.sessions.remote.read().await.map_err(unavailable)?,
            };
            // A caller that gives up must not interrupt the steps between a worker's answer and its record.
            let own = tokio::spawn(run_steps(
                shared.clone(),
                (headers.clone(), project.clone()),
                id,
                first,
            ))
            .await
            .map_err(unavailable)??;
            match scope {
                Scope::Ingresses => {
                    shared
                        .complete_ingresses(own, (project, request.format), head, body)
                        .await?
                }
                Scope::Egresses => {
                    shared
                        .complete_egresses(own, request.format, head, body)
                        .await?
                }
                _ => own,
            }
        }
        Call::Rpc(rpc) => perform_rpc(shared, &rpc).await?,
        Call::Read(query) => match &scope {
            Scope::Rooms(names) => {
                shared
                    .list_rooms((&query, names), request.format, head, body)
                    .await?
            }
            _ => return run_query(shared, &query).await,
        },
        Call::Send(send) => send_data(shared, &send).await?,
    };
    Ok(response.into())
}

async fn run_steps(
    shared: Arc<Shared>,
    (headers, project): (HeaderMap, ProjectId),
    id: RequestId,
    first: Next<(), Vec<u8>>,
) -> Result<Vec<u8>, ApiError> {
    let shared = &*shared;
    let caller = (&headers, &project);
    let mut proposals = 0;
    let propose = |command: Command| {
        // The lowest bits of an id number the attempts of one command.
        let request = RequestId(id.0 ^ (proposals << 8));
        proposals += 1;
        async move {
            if let Some((room, _)) = command.participant() {
                shared
                    .sessions
                    .executor
                    .import(room)
                    .await
                    .map_err(unavailable)?;
            }
            let result = match command {
                // A retry must learn that the first attempt has begun the call. No rate limit may hide a worker's answer.
                Command::Operation(_) => shared
                    .sessions
                    .executor
                    .execute(new_request(), command, Durability::OneRegion)
                    .await
                    .map_err(CommitError::from),
                _ => execute(shared, caller, request, command).await?,
            };
            Ok(result.map(drop))
        }
    };
    let runner = Runner {
        config: shared.runner.config.shared_for(&project),
        ..shared.runner.clone()
    };
    runner
        .run(|context| first.resume(context, ()), propose)
        .await
}

/// Runs a read-only request. The viewers of a room come from its audience nodes.
async fn run_query(shared: &Shared, query: &Query) -> Result<Body, ApiError> {
    let subject = query.subject();
    let state = match subject {
        Some((room, _)) => read(shared, room).await?,
        None => shared.group.read().await.map_err(unavailable)?,
    };
    let audience = &shared.sessions.audience;
    let room = subject.and_then(|(name, _)| state.rooms.get(name));
    let room = room.filter(|room| !room.audience_nodes().is_empty());
    match room.zip(subject) {
        Some((room, (_, None))) => {
            let viewers = audience.list(room).await?;
            return Ok(list_participants(shared, query, Arc::clone(room), viewers));
        }
        Some((room, (_, Some(identity)))) if !room.participants.contains_key(identity) => {
            if let Some(viewer) = shared.sessions.executor.find(room, identity).await? {
                return Ok(query.write_viewer(&viewer).into());
            }
        }
        _ => {}
    }
    Ok(query.run(&state)?.into())
}

/// Streams the logged participants, and then the viewers. A node that fails meanwhile aborts the
/// response, so that the caller never takes a partial list for a complete one.
fn list_participants(shared: &Shared, query: &Query, room: Arc<Room>, viewers: ViewerList) -> Body {
    let region = &shared.sessions.config.region;
    let logged = room
        .participants
        .values()
        .map(|one| participant_info(one, region));
    let logged = stream::iter([Ok(logged.collect())]);
    let viewers = viewers.map_ok(move |mut part| {
        part.retain(|one| {
            !room
                .participants
                .contains_key(&Identity(one.identity.clone()))
        });
        part
    });
    let parts = Some((logged.chain(viewers), query.list_writer()));
    Body::from_stream(stream::try_unfold(parts, |parts| async {
        let Some((mut parts, mut writer)) = parts else {
            return Ok::<_, Unreachable>(None);
        };
        Ok(Some(match parts.try_next().await? {
            Some(part) => (writer.write(part), Some((parts, writer))),
            None => (writer.finish(), None),
        }))
    }))
}

impl From<Unreachable> for ApiError {
    fn from(error: Unreachable) -> Self {
        Self::new(Code::Unavailable, error.to_string())
    }
}

/// Validates the request's path, content type and access token.
async fn admit(
    shared: &Shared,
    method: Result<Method, ApiError>,
    headers: &HeaderMap,
) -> Result<(Method, Format, Claims), ApiError> {
    let method = method?;
    let content_type = header_text(headers, header::CONTENT_TYPE).unwrap_or_default();
    let format = Format::of(content_type).map_err(|error| {
        let Method { service, name, .. } = method;
        error.with_route(&format!("POST /twirp/livekit.{service}/{name}"))
    })?;
    Ok((method, format, shared.verify(bearer(headers)).await?))
}

/// Returns the scheme and host at which the caller has reached the cluster.
pub(super) fn public_url(shared: &Shared, headers: &HeaderMap) -> String {
    let own = shared.region_url.replacen("ws", "http", 1);
    let (own_scheme, own_host) = own.split_once("://").unwrap_or(("http", &own));
    let scheme = header_text(headers, "x-forwarded-proto").unwrap_or(own_scheme);
    let host = header_text(headers, header::HOST).unwrap_or(own_host);
    format!("{scheme}://{host}")
}

/// Deliberately injected bug for tests: strips the token revocation from a command, if enabled in
/// the environment.
#[cfg(feature = "planted-bugs")]
fn without_revocation(mut command: Command) -> Command {
    if let Command::Leave { revoke_before, .. } = &mut command
        && std::env::var("FLOTILLA_PLANTED").as_deref() == Ok("lost-revocation")
    {
        *revoke_before = None;
    }
    command
}

/// Derives the request id from the idempotency header, so that the Raft state machine deduplicates
/// retries sent to any node. Ids are scoped to the API key.
fn request_id(headers: &HeaderMap, claims: &Claims, method: &str) -> Option<RequestId> {
    let given = headers.get(REQUEST_ID).filter(|given| !given.is_empty())?;
    let mut hash = Sha256::new();
    for part in [claims.iss.as_bytes(), method.as_bytes(), given.as_bytes()] {
        hash.update((part.len() as u64).to_be_bytes());
        hash.update(part);
    }
    let hash: [u8; 32] = hash.finalize().into();
    let (id, _) = hash.split_first_chunk::<16>()?;
    Some(RequestId(u128::from_be_bytes(*id)))
}

/// Reads the durability header.
fn durability(shared: &Shared, headers: &HeaderMap) -> Result<Durability, ApiError> {
    let refuse = |code, why| Err(ApiError::new(code, format!("{DURABILITY}: {why}")));
    match headers.get(DURABILITY) {
        None => Ok(Durability::OneRegion),
        Some(value) if value != "two-regions" => {
            refuse(Code::InvalidArgument, "the only value is two-regions")
        }
        Some(_) if shared.group.state().regions.own.is_none() => {
            refuse(Code::FailedPrecondition, "this cluster has only one region")
        }
        Some(_) => Ok(Durability::TwoRegions),
    }
}

/// Returns the state after a linearizable read of `room`.
async fn read(shared: &Shared, room: &RoomName) -> Result<Arc<flotilla_model::State>, ApiError> {
    shared
        .sessions
        .remote
        .read_room(room)
        .await
        .map_err(unavailable)
}

pub(super) fn unavailable(error: impl ToString) -> ApiError {
    ApiError::new(Code::Unavailable, error.to_string())
}

/// Executes a command. The outer error refuses the request, and the inner one is the command's.
async fn execute(
    shared: &Shared,
    (headers, project): (&HeaderMap, &ProjectId),
    request: RequestId,
    command: Command,
) -> Result<Result<Reply, CommitError>, ApiError> {
    check_rate(shared, project, &command)?;
    let durability = durability(shared, headers)?;
    let executor = &shared.sessions.executor;
    if let Command::Catalog(change) = &command {
        shared.catalog.prepare(change).await?;
        let result = executor.execute(request, command, durability).await;
        if result.is_ok() {
            shared.catalog.confirm().await?;
        }
        return Ok(result.map_err(CommitError::from));
    }
    let revokes = shared.sessions.config.has_token_revocation && shared.group.state().all_read(19);
    let result = if revokes && matches!(command, Command::UpdateParticipant { .. }) {
        executor
            .update_and_revoke(request, command, durability)
            .await
    } else {
        executor.execute(request, command, durability).await
    };
    Ok(result.map_err(CommitError::from))
}

async fn send_data(shared: &Shared, send: &SendData) -> Result<Vec<u8>, ApiError> {
    // Use a linearizable read, so that every participant that joined before this API call is found.
    let state = read(shared, &send.room).await?;
    let Some(room) = state.rooms.get(&send.room) else {
        return Err(ApiError::new(
            Code::NotFound,
            Rejection::RoomNotFound.to_string(),
        ));
    };
    let hub = &shared.sessions.hub;
    let viewers = shared
        .sessions
        .audience
        .find(room, &[], send.unknown_sids(room))
        .await?;
    let viewers = viewers.into_iter().map(|one| Identity(one.identity));
    let message = send.message(room, viewers.collect())?;
    hub.reach(state.revision).await;
    let is_reliable = !message.channel.is_lossy();
    let mut deliveries = Vec::new();
    hub.send_from_api(&send.room, message, |node| {
        is_reliable.then(|| {
            let (stored, is_stored) = oneshot::channel();
            deliveries.push(await_delivery(shared, node, is_stored));
            Receipt::new(move || _ = stored.send(()))
        })
    });
    // The caller's next message may go through another node, and must not overtake this one.
    if join_all(deliveries).await.contains(&false) {
        let text = "a node with recipients has not confirmed the message; repeat the call with the same nonce";
        return Err(ApiError::new(Code::Unavailable, text));
    }
    Ok(send.finish())
}

/// Returns whether `node` has a message. A lost one needs none, because its clients get a replay.
async fn await_delivery(shared: &Shared, node: NodeId, is_stored: oneshot::Receiver<()>) -> bool {
    let Some(boot) = shared.group.state().nodes.get(&node).map(|one| one.boot) else {
        let _ = timeout(REMOTE_DELIVERY_TIMEOUT, is_stored).await;
        return true;
    };
    let ended = async {
        if is_stored.await.is_err() {
            let is_lost = |state: &flotilla_model::State| {
                state
                    .node(node)
                    .is_none_or(|one| one.state.is_lost() || one.boot != boot)
            };
            shared.group.watch_until(is_lost).await;
        }
    };
    timeout(DELIVERY_TIMEOUT, ended).await.is_ok()
}

fn check_rate(shared: &Shared, project: &ProjectId, command: &Command) -> Result<(), ApiError> {
    let text = if project.is_default() {
        "too many changes by the server API on this node; try again later"
    } else {
        "too many changes by the server API, for the limit of this project or of this node; try again later"
    };
    shared
        .sessions
        .may_write(project, command)
        .then_some(())
        .ok_or_else(|| ApiError::new(Code::ResourceExhausted, text))
}

async fn perform_rpc(shared: &Shared, rpc: &Rpc) -> Result<Vec<u8>, ApiError> {
    let is_absent = |state: &flotilla_model::State| {
        state
            .rooms
            .get(&rpc.room)
            .and_then(|room| room.participants.get(&rpc.callee))
            .is_none_or(|one| one.is_forwarded())
    };
    let state = read(shared, &rpc.room).await?;
    let is_viewer = is_absent(&state);
    if is_viewer {
        let room = state.rooms.get(&rpc.room);
        let viewer = match room {
            Some(room) => shared.sessions.executor.find(room, &rpc.callee).await?,
            None => None,
        };
        viewer.ok_or_else(|| ApiError::rejected(&Rejection::ParticipantNotFound))?;
    }
    let hub = &shared.sessions.hub;
    hub.reach(state.revision).await;
    let answer = hub.calls().expect(rpc.caller.clone());
    hub.send_from_api(&rpc.room, rpc.message.clone(), |_| None);
    let left = async {
        // The log does not show when a viewer leaves, so that call times out.
        shared
            .group
            .wait_for(|state| !is_viewer && is_absent(state))
            .await;
        // The participant may have responded just before leaving, so allow time for that response
        // to arrive.
        sleep(Duration::from_millis(500)).await;
    };
    tokio::select! {
        Ok(packet) = answer => rpc.finish(&packet),
        () = left => Err(RpcFailure::RecipientDisconnected.into()),
        () = sleep(rpc.timeout) => Err(RpcFailure::ResponseTimeout.into()),
    }
}
