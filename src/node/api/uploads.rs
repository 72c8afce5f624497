//! The routes to which agents upload their spans, logs, metrics and recordings. See `docs/insights.md`.

use std::io::Read as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, HttpBody as _};
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::post;
use flotilla_history::insight::file::{AUDIO, CHAT_HISTORY, File};
use flotilla_history::insight::otlp::{self, OtlpError, REQUEST_BYTES_MAX, Signal};
use flotilla_model::id::{ProjectId, UnixMillis};
use flotilla_signal::proto::MetricsRecordingHeader;
use flotilla_signal::token;
use futures_util::{StreamExt as _, TryStreamExt as _};
use multer::{Constraints, Multipart, SizeLimit};
use prost::Message as _;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

use super::body::BodyError;
use super::{Shared, bearer, discard, header_text};
use crate::clock::wall_clock_ms;
use crate::history::{History, UploadError};

/// Maximum size of a recording's request: 14 hours of audio.
const RECORDING_BYTES_MAX: usize = 512 << 20;
const HEADER_BYTES_MAX: u64 = 1 << 20;
const CHAT_HISTORY_BYTES_MAX: u64 = 32 << 20;
/// The most that the parser may read without finding a part's content. It keeps all that in memory.
const UNPARSED_BYTES_MAX: usize = 4 << 20;
/// The frameworks try three more times, so this covers an outage of a quarter of a minute.
const RETRY_DELAY: Duration = Duration::from_secs(5);
const PROTOBUF: &str = "application/x-protobuf";

pub(super) fn routes() -> Router<Arc<Shared>> {
    let otlp = |signal| post(move |State(shared), request| answer(shared, Some(signal), request));
    Router::new()
        .route("/observability/traces/otlp/v0", otlp(Signal::Traces))
        .route("/observability/logs/otlp/v0", otlp(Signal::Logs))
        .route("/observability/metrics/otlp/v0", otlp(Signal::Metrics))
        .route(
            "/observability/recordings/v0",
            post(|State(shared), request| answer(shared, None, request)),
        )
}

struct Refusal(StatusCode, String);

fn invalid(text: impl ToString) -> Refusal {
    Refusal(StatusCode::BAD_REQUEST, text.to_string())
}

fn too_large(what: &str, bytes: impl std::fmt::Display) -> Refusal {
    Refusal(
        StatusCode::PAYLOAD_TOO_LARGE,
        format!("{what} has more than {bytes} bytes"),
    )
}

impl From<UploadError> for Refusal {
    fn from(error: UploadError) -> Self {
        let status = match error {
            UploadError::Disabled(_) => StatusCode::UNAUTHORIZED,
            UploadError::NoSession(_) => StatusCode::NOT_FOUND,
            UploadError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self(status, error.to_string())
    }
}

impl From<BodyError> for Refusal {
    fn from(error: BodyError) -> Self {
        let status = match error {
            BodyError::TooLarge(_) => StatusCode::PAYLOAD_TOO_LARGE,
            BodyError::TooSlow | BodyError::NoMemory => StatusCode::SERVICE_UNAVAILABLE,
            BodyError::Broken => StatusCode::BAD_REQUEST,
        };
        Self(status, error.to_string())
    }
}

impl From<multer::Error> for Refusal {
    fn from(error: multer::Error) -> Self {
        match error {
            multer::Error::FieldSizeExceeded { limit, field_name } => too_large(
                &format!("the part {}", field_name.unwrap_or_default()),
                limit,
            ),
            multer::Error::StreamReadFailed(cause) => match cause.downcast_ref::<BodyError>() {
                Some(BodyError::TooLarge(bytes)) => too_large("the recording", bytes),
                Some(error) => (*error).into(),
                None => invalid(cause),
            },
            error => invalid(format!(
                "the recording is not valid multipart/form-data: {error:.300}"
            )),
        }
    }
}

impl Refusal {
    /// Renders a `google.rpc.Status`, in the request's encoding as OTLP asks.
    fn render(self, is_json: bool) -> Response {
        let Self(status, text) = self;
        let code = match status {
            StatusCode::UNAUTHORIZED => Code::Unauthenticated,
            StatusCode::FORBIDDEN => Code::PermissionDenied,
            StatusCode::NOT_FOUND => Code::NotFound,
            StatusCode::SERVICE_UNAVAILABLE => Code::Unavailable,
            _ => Code::InvalidArgument,
        };
        let delay = (code == Code::Unavailable).then_some(RETRY_DELAY);
        if is_json {
            let retry = delay.map(|delay| {
                serde_json::json!({ "@type": "type.googleapis.com/google.rpc.RetryInfo", "retryDelay": format!("{}s", delay.as_secs()) })
            });
            let body = serde_json::json!({ "code": code as i32, "message": text, "details": retry.as_slice() });
            return (status, axum::Json(body)).into_response();
        }
        // There is no `Retry-After`: a batch has 10 s in all, and the exporters' own delays fit more attempts into it.
        let details = delay.map_or_default(|delay| ErrorDetails::with_retry_info(Some(delay)));
        let body = Status::with_error_details(code, text, details)
            .details()
            .to_vec();
        (status, [(header::CONTENT_TYPE, PROTOBUF)], body).into_response()
    }
}

fn media_type(headers: &HeaderMap) -> String {
    let given = header_text(headers, header::CONTENT_TYPE).unwrap_or_default();
    (given.split(';').next().unwrap_or_default().trim()).to_ascii_lowercase()
}

/// Without a `signal`, the request has a recording.
async fn answer(shared: Arc<Shared>, signal: Option<Signal>, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    let is_json = media_type(&parts.headers) == "application/json";
    let stored = match (authorize(&shared, &parts).await, signal) {
        (Ok(project), Some(signal)) => {
            take_batch(&shared, project, signal, &parts.headers, body).await
        }
        (Ok(project), None) => take_recording(&shared, project, &parts.headers, body).await,
        (Err(refusal), _) => {
            discard(body);
            Err(refusal)
        }
    };
    let response = stored.unwrap_or_else(|refusal| refusal.render(is_json));
    let result = match response.status() {
        StatusCode::OK => "stored",
        StatusCode::SERVICE_UNAVAILABLE => "unavailable",
        _ => "refused",
    };
    shared.metrics.agent_uploads.add(&[result], 1);
    response
}

/// Returns the token's project. The token names no participant, so no revocation needs a read of the log.
async fn authorize(shared: &Shared, parts: &Parts) -> Result<ProjectId, Refusal> {
    let refuse = |error: token::TokenError| Refusal(StatusCode::UNAUTHORIZED, error.to_string());
    let now = UnixMillis(wall_clock_ms());
    let claims =
        token::verify(bearer(&parts.headers), &shared.sessions.config.keys, now).map_err(refuse)?;
    shared.confirm_key(&claims).await.map_err(refuse)?;
    super::serve::mark_authenticated(parts);
    if !claims.observability.is_some_and(|grant| grant.write) {
        let text = "the token needs the grant observability.write";
        return Err(Refusal(StatusCode::FORBIDDEN, text.to_owned()));
    }
    Ok(claims.project)
}

fn check_setting(shared: &Shared, project: &ProjectId) -> Result<(), UploadError> {
    let reason = "set agents.enable_user_data_recording, or the project's --user-data-recording";
    (shared.sessions.config.records_agents(project).then_some(()))
        .ok_or(UploadError::Disabled(reason))
}

fn unpack(body: Vec<u8>, encoding: &str) -> Result<Vec<u8>, Refusal> {
    let mut plain = Vec::new();
    match encoding {
        "" | "identity" => plain = body,
        "gzip" => {
            let mut gzip =
                flate2::read::MultiGzDecoder::new(&body[..]).take(REQUEST_BYTES_MAX as u64 + 1);
            (gzip.read_to_end(&mut plain))
                .map_err(|error| invalid(format!("the body is not valid gzip: {error}")))?;
        }
        _ => {
            let text = "Content-Encoding must be gzip, or absent";
            return Err(Refusal(StatusCode::UNSUPPORTED_MEDIA_TYPE, text.to_owned()));
        }
    }
    (plain.len() <= REQUEST_BYTES_MAX)
        .then_some(plain)
        .ok_or_else(|| too_large("the unpacked body", REQUEST_BYTES_MAX))
}

async fn take_batch(
    shared: &Shared,
    project: ProjectId,
    signal: Signal,
    headers: &HeaderMap,
    body: Body,
) -> Result<Response, Refusal> {
    let (body, memory) = shared.bodies.read(body).await?;
    check_setting(shared, &project)?;
    let is_json = match media_type(headers).as_str() {
        "application/json" => true,
        PROTOBUF | "application/protobuf" => false,
        _ => {
            let text = format!("Content-Type must be {PROTOBUF} or application/json");
            return Err(Refusal(StatusCode::UNSUPPORTED_MEDIA_TYPE, text));
        }
    };
    let encoding = header_text(headers, header::CONTENT_ENCODING).unwrap_or_default();
    let encoding = encoding.to_ascii_lowercase();
    let history = shared.history.clone();
    let store = async move {
        let mut memory = memory;
        let parse = move || {
            otlp::parse(signal, &unpack(body, &encoding)?, is_json).map_err(|error| match error {
                OtlpError::Malformed(_) => invalid(error),
                OtlpError::TooLarge(..) => {
                    Refusal(StatusCode::PAYLOAD_TOO_LARGE, error.to_string())
                }
            })
        };
        let uploads = history.parse(parse).await??;
        if !memory.grow(uploads.values().map(otlp::Upload::bytes).sum()) {
            return Err(BodyError::NoMemory.into());
        }
        // One process may run the jobs of several rooms, and a room that is refused must not stop the others.
        let sessions = uploads.len();
        let take = |(session, upload): (String, otlp::Upload)| {
            let history = &history;
            let project = &project;
            async move {
                let count = upload.count;
                let taken = match &*session {
                    "" => Err(invalid("each item needs the attribute room_id")),
                    session => {
                        (history.take(project, session, upload).await).map_err(Refusal::from)
                    }
                };
                taken.err().map(|refusal| (count, refusal))
            }
        };
        let refused = futures_util::future::join_all(uploads.into_iter().map(take)).await;
        let mut refused = Vec::from_iter(refused.into_iter().flatten());
        let is_passing = |refusal: &Refusal| refusal.0 == StatusCode::SERVICE_UNAVAILABLE;
        refused.sort_by_key(|(_, refusal)| is_passing(refusal));
        let count = refused.iter().map(|(count, _)| count).sum();
        let is_all = refused.len() == sessions;
        match refused.pop() {
            Some((_, refusal)) if is_all || is_passing(&refusal) => Err(refusal),
            refusal => Ok(success(
                signal,
                is_json,
                refusal.map(|(_, refusal)| (count, refusal.1)),
            )),
        }
    };
    finished(shared.history.spawn(store)).await
}

async fn finished<T>(task: tokio::task::JoinHandle<Result<T, Refusal>>) -> Result<T, Refusal> {
    (task.await).map_err(|error| UploadError::Unavailable(error.to_string()))?
}

/// Renders OTLP's response, with the number of the `rejected` items and one of their reasons.
fn success(signal: Signal, is_json: bool, rejected: Option<(u64, String)>) -> Response {
    /// All three signals have these fields.
    #[derive(prost::Message)]
    struct PartialSuccess {
        #[prost(uint64, tag = "1")]
        rejected: u64,
        #[prost(string, tag = "2")]
        error_message: String,
    }

    if is_json {
        let name = match signal {
            Signal::Traces => "rejectedSpans",
            Signal::Logs => "rejectedLogRecords",
            Signal::Metrics => "rejectedDataPoints",
        };
        let partial = rejected.map(|(count, text)| {
            (
                "partialSuccess",
                serde_json::json!({ name: count.to_string(), "errorMessage": text }),
            )
        });
        return axum::Json(serde_json::Value::from_iter(partial)).into_response();
    }
    let mut body = Vec::new();
    if let Some((rejected, error_message)) = rejected {
        prost::encoding::message::encode(
            1,
            &PartialSuccess {
                rejected,
                error_message,
            },
            &mut body,
        );
    }
    ([(header::CONTENT_TYPE, PROTOBUF)], body).into_response()
}

async fn take_recording(
    shared: &Shared,
    project: ProjectId,
    headers: &HeaderMap,
    body: Body,
) -> Result<Response, Refusal> {
    let length = body.size_hint().exact().unwrap_or(u64::MAX);
    if body.size_hint().lower() > RECORDING_BYTES_MAX as u64 {
        return Err(too_large("the recording", RECORDING_BYTES_MAX));
    }
    let boundary =
        multer::parse_boundary(header_text(headers, header::CONTENT_TYPE).unwrap_or_default())?;
    let setting = check_setting(shared, &project);
    let unparsed = Arc::new(AtomicUsize::new(0));
    let counter = unparsed.clone();
    let stream = shared.bodies.stream(body, RECORDING_BYTES_MAX);
    let stream = stream.err_into::<axum::BoxError>().and_then(move |bytes| {
        let is_lost = counter.fetch_add(bytes.len(), Ordering::Relaxed) > UNPARSED_BYTES_MAX;
        async move {
            // The parser reads until its stream must wait, so a fast client would fill its buffer.
            tokio::task::yield_now().await;
            let lost = "the recording has no part where one must begin";
            (!is_lost).then_some(bytes).ok_or_else(|| lost.into())
        }
    });
    // It also takes the body for incomplete if it gets the first boundary and the end in its second attempt.
    let pause = futures_util::stream::once(tokio::task::yield_now()).filter_map(async |()| None);
    let stream = stream.chain(pause);
    let limits = (SizeLimit::new().for_field("header", HEADER_BYTES_MAX))
        .for_field(CHAT_HISTORY, CHAT_HISTORY_BYTES_MAX);
    let mut parts = Recording {
        multipart: Multipart::with_constraints(
            stream,
            boundary,
            Constraints::new().size_limit(limits),
        ),
        unparsed,
    };
    let history = shared.history.clone();
    let store = async move {
        let stored = async {
            setting?;
            let _memory = history.reserve_file(length).await?;
            parts.store(&history, &project).await
        };
        let stored = stored.await;
        // A client reads the answer only once it has sent all. A broken connection would hide the reason.
        if stored
            .as_ref()
            .is_err_and(|refusal| !matches!(refusal.0.as_u16(), 400 | 413))
        {
            while let Ok(Some(mut part)) = parts.multipart.next_field().await {
                while let Ok(Some(_)) = next(&mut part, &parts.unparsed).await {}
            }
        }
        stored
    };
    finished(shared.history.spawn(store)).await?;
    Ok(StatusCode::OK.into_response())
}

/// The parts of a recording's request.
struct Recording {
    multipart: Multipart<'static>,
    /// The bytes that the parser has read since it has last returned any.
    unparsed: Arc<AtomicUsize>,
}

async fn next(
    part: &mut multer::Field<'_>,
    unparsed: &AtomicUsize,
) -> multer::Result<Option<bytes::Bytes>> {
    unparsed.store(0, Ordering::Relaxed);
    part.chunk().await
}

impl Recording {
    async fn store(&mut self, history: &History, project: &ProjectId) -> Result<(), Refusal> {
        let first = self.multipart.next_field().await?;
        let first = first.filter(|part| part.name() == Some("header"));
        let bytes = first
            .ok_or_else(|| invalid("the first part must be the header"))?
            .bytes()
            .await?;
        let header = MetricsRecordingHeader::decode(bytes).map_err(|error| {
            invalid(format!("the header is no MetricsRecordingHeader: {error}"))
        })?;
        if header.room_id.is_empty() || header.job_id.len() > 128 {
            return Err(invalid(
                "the header needs a room_id, and a job_id of at most 128 bytes",
            ));
        }
        let like = history.admit(project, &header.room_id).await?;
        if header.redaction_enabled {
            return Err(UploadError::REDACTION.into());
        }
        let start = header.start_time.unwrap_or_default();
        let started_at = start
            .seconds
            .saturating_mul(1000)
            .saturating_add(i64::from(start.nanos) / 1_000_000);
        let file = File {
            job: header.job_id,
            duration_ms: header.duration,
            object: None,
        };
        let mut names = vec![CHAT_HISTORY, AUDIO];
        while let Some(mut part) = self.multipart.next_field().await? {
            // A later framework may add parts.
            let Some(name) = names
                .extract_if(.., |name| part.name() == Some(name))
                .next()
            else {
                while next(&mut part, &self.unparsed).await?.is_some() {}
                continue;
            };
            let begun = (file.clone(), started_at.max(0).cast_unsigned());
            let mut writer = history.begin_file(name, begun, &like).await?;
            let mut copied = Ok::<_, Refusal>(());
            loop {
                match next(&mut part, &self.unparsed).await {
                    Ok(None) => break,
                    // The rest of the part is still read, so that the client gets the answer.
                    Ok(Some(_)) if copied.is_err() => {}
                    Ok(Some(bytes)) => copied = writer.write(bytes).await.map_err(Refusal::from),
                    Err(error) => {
                        copied = copied.and(Err(error.into()));
                        break;
                    }
                }
            }
            if copied.is_err() {
                writer.abort().await;
                return copied;
            }
            writer.finish().await?;
        }
        Ok(())
    }
}
