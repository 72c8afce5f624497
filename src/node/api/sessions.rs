//! LiveKit Cloud's session API and its older Analytics API, for a project's backend. See `docs/history.md`.
//!
//! This file checks the token and the parameters. [`crate::history`] answers, and [`json`] renders.

use std::sync::Arc;

use axum::extract::{FromRequestParts, RawPathParams};
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use flotilla_history::call::Call;
use flotilla_history::read::{List, PAGE_MAX, ReadError};
use flotilla_history::store::{Filter, ROWS_MAX, Select};
use flotilla_history::time::{self, DAY_MS, END};
use flotilla_model::id::ProjectId;
use serde_json::{Value, json};
use tonic::{Code, Status};

use super::{Shared, bearer};
use crate::history::{History, Reader};

mod agents;
mod json;

pub(super) use json::{reason_name, sdk_name, source_name};

/// Number of items in a page, unless the request has another.
const PAGE_DEFAULT: usize = 50;
const FILTERS: [&str; 6] = [
    "filter.range.startTime",
    "filter.range.endTime",
    "filter.statuses",
    "filter.roomName",
    "filter.tags",
    "filter.participantIdentity",
];

pub(super) fn routes() -> Router<Arc<Shared>> {
    const SESSION: &str = "/v0/projects/{project}/sessions/{session}";
    Router::new()
        .route(
            "/v0/projects/{project}/sessions",
            get(|query: Query| query.answer(list)),
        )
        .route(SESSION, get(|query: Query| query.answer(detail)))
        .route(
            &format!("{SESSION}/participants"),
            get(|query: Query| query.answer(participants)),
        )
        .route(
            &format!("{SESSION}/events"),
            get(|query: Query| query.answer(events)),
        )
        .route(
            &format!("{SESSION}/transcript"),
            get(|query: Query| query.answer_admin(agents::transcript)),
        )
        .route(
            &format!("{SESSION}/traces"),
            get(|query: Query| query.answer_admin(agents::traces)),
        )
        .route(
            &format!("{SESSION}/logs"),
            get(|query: Query| query.answer_admin(agents::logs)),
        )
        .route(
            &format!("{SESSION}/metrics"),
            get(|query: Query| query.answer_admin(agents::metrics)),
        )
        .route(
            &format!("{SESSION}/recording-url"),
            get(|query: Query| query.answer_admin(agents::recording_url)),
        )
        .route(
            "/api/project/{project}/sessions",
            get(|query: Query| query.answer(analytics_list)),
        )
        .route(
            "/api/project/{project}/sessions/",
            get(|query: Query| query.answer(analytics_list)),
        )
        .route(
            "/api/project/{project}/sessions/{session}",
            get(|query: Query| query.answer(analytics_detail)),
        )
}

pub(super) fn status_of(error: ReadError) -> Status {
    let code = match error {
        ReadError::Off | ReadError::NoUploads => Code::FailedPrecondition,
        ReadError::Unavailable(_) => Code::Unavailable,
        ReadError::NotFound(_) | ReadError::NoFile => Code::NotFound,
        ReadError::Invalid(_) => Code::InvalidArgument,
    };
    Status::new(code, error.to_string())
}

/// An error in the form of grpc-gateway.
struct Refusal(Status);

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let status = match self.0.code() {
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::BAD_REQUEST,
        };
        // `lk` knows this detail, and then explains how to turn the recording on.
        let details = (self.0.message() == ReadError::NoUploads.to_string())
            .then(|| json!({ "@type": "type.googleapis.com/livekit.publicapi.observability.v1.ObservabilityDisabled" }));
        let body = json!({ "code": self.0.code() as i32, "message": self.0.message(), "details": details.as_slice() });
        (status, Json(body)).into_response()
    }
}

/// A request whose token may read the project's history.
struct Query {
    history: History,
    project: ProjectId,
    /// The only room whose sessions the token reads.
    room: Option<String>,
    /// Whether the token has `roomAdmin`, and so may read what was said.
    is_admin: bool,
    /// Whether the project stores what its agents upload.
    records_agents: bool,
    public_url: String,
    session: String,
    parameters: Vec<(String, String)>,
}

impl FromRequestParts<Arc<Shared>> for Query {
    type Rejection = Refusal;

    async fn from_request_parts(parts: &mut Parts, shared: &Arc<Shared>) -> Result<Self, Refusal> {
        let claims = shared.verify(bearer(&parts.headers)).await;
        let claims = claims.map_err(|error| Refusal(Status::unauthenticated(error.to_string())))?;
        let path = RawPathParams::from_request_parts(parts, shared).await;
        let path = path.map_err(|error| Refusal(Status::invalid_argument(error.body_text())))?;
        let mut path = path.iter().map(|(_, value)| value);
        let named = path.next().unwrap_or_default();
        let state = shared.group.state();
        if named != claims.project.as_str()
            && state
                .project(&claims.project)
                .is_none_or(|own| own.name != named)
        {
            return Err(Refusal(Status::not_found("project not found")));
        }
        if !claims.job.is_empty() {
            return Err(Refusal(Status::permission_denied(
                "a job's token reads no history",
            )));
        }
        let Some(grant) = claims
            .video
            .filter(|grant| grant.room_list && !grant.room_join)
        else {
            let text = "the token needs the grant roomList, and must not have roomJoin";
            return Err(Refusal(Status::permission_denied(text)));
        };
        let parameters =
            url::form_urlencoded::parse(parts.uri.query().unwrap_or_default().as_bytes());
        // A filter that is mistyped, or an identity from an unset variable, must not mean all sessions.
        let is_wrong = |name: &str, value: &str| {
            name.starts_with("filter.") && !FILTERS.contains(&name)
                || name == "filter.participantIdentity" && value.is_empty()
        };
        if let Some((name, _)) = parameters
            .into_iter()
            .find(|(name, value)| is_wrong(name, value))
        {
            let text = format!("{name:.64} is empty, or is none of {}", FILTERS.join(", "));
            return Err(Refusal(Status::invalid_argument(text)));
        }
        Ok(Self {
            history: shared.history.clone(),
            is_admin: grant.room_admin,
            records_agents: shared.sessions.config.records_agents(&claims.project),
            public_url: super::twirp::public_url(shared, &parts.headers),
            project: claims.project,
            room: (!grant.room.is_empty()).then_some(grant.room),
            session: path.next().unwrap_or_default().to_owned(),
            parameters: parameters
                .into_owned()
                .filter(|(_, value)| !value.is_empty())
                .collect(),
        })
    }
}

type Answer = Result<Value, ReadError>;

fn invalid(name: &str, value: &str, wanted: &str) -> ReadError {
    ReadError::Invalid(format!("{name} must be {wanted}, and is {value:?}"))
}

impl Query {
    async fn answer<F: Future<Output = Answer> + Send + 'static>(
        self,
        handler: fn(Self, Reader) -> F,
    ) -> Response {
        let history = self.history.clone();
        let project = self.project.clone();
        match history
            .read_for_backend(&project, |reader| handler(self, reader))
            .await
        {
            Ok(body) => ([(header::CACHE_CONTROL, "no-store")], Json(body)).into_response(),
            Err(error) => Refusal(status_of(error)).into_response(),
        }
    }

    async fn answer_admin<F: Future<Output = Answer> + Send + 'static>(
        self,
        handler: fn(Self, Reader) -> F,
    ) -> Response {
        if !self.is_admin {
            let text = "the token needs the grants roomList and roomAdmin";
            return Refusal(Status::permission_denied(text)).into_response();
        }
        self.answer(handler).await
    }

    fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        let named = self.parameters.iter().filter(move |(key, _)| key == name);
        named.map(|(_, value)| value.as_str())
    }

    fn text(&self, name: &str) -> Option<String> {
        self.all(name).next().map(str::to_owned)
    }

    fn parsed<T>(
        &self,
        name: &str,
        wanted: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>, ReadError> {
        let parse = |value| parse(value).ok_or_else(|| invalid(name, value, wanted));
        self.all(name).next().map(parse).transpose()
    }

    /// Returns the chosen values of an enum, as indices into `names`. Its unspecified value chooses none.
    fn choices(&self, name: &str, prefix: &str, names: &[&str]) -> Result<Vec<usize>, ReadError> {
        let chosen = self
            .all(name)
            .filter(|value| value.strip_prefix(prefix) != Some("UNSPECIFIED"));
        let index = |value: &str| {
            let found = names
                .iter()
                .position(|known| value.strip_prefix(prefix) == Some(known));
            let wanted = || {
                Vec::from_iter(names.iter().map(|known| format!("{prefix}{known}"))).join(" or ")
            };
            found.ok_or_else(|| invalid(name, value, &wanted()))
        };
        chosen.map(index).collect()
    }

    fn is_ascending(&self, default: bool) -> Result<bool, ReadError> {
        let order = self.choices("sortOrder", "SORT_ORDER_", &["ASC", "DESC"])?;
        Ok(order.first().map_or(default, |index| *index == 0))
    }

    fn number(&self, name: &str) -> Result<Option<usize>, ReadError> {
        self.parsed(name, "a whole number from 0", |text| text.parse().ok())
    }

    fn size(&self, name: &str) -> Result<usize, ReadError> {
        Ok(self
            .number(name)?
            .filter(|size| *size > 0)
            .unwrap_or(PAGE_DEFAULT)
            .min(PAGE_MAX))
    }

    fn cursor(&self) -> &str {
        self.all("page.cursor").next().unwrap_or_default()
    }

    /// Reads the session of the path. That of another room than the token's does not exist.
    async fn call(&self, reader: &Reader) -> Result<Call, ReadError> {
        let call = reader.call(&self.session).await?;
        let may_read = self.room.as_ref().is_none_or(|room| *room == call.room);
        may_read
            .then_some(call)
            .ok_or_else(|| ReadError::NotFound(self.session.clone()))
    }
}

async fn list(query: Query, reader: Reader) -> Answer {
    let time = |name| query.parsed(name, "a time in RFC 3339", time::parse);
    let start = time("filter.range.startTime")?;
    let end = time("filter.range.endTime")?;
    if start > end.or(Some(END)) {
        return Err(ReadError::Invalid(
            "filter.range.startTime must not be after filter.range.endTime".to_owned(),
        ));
    }
    let identity = query.text("filter.participantIdentity");
    let statuses = query.choices("filter.statuses", "SESSION_STATUS_", &["ACTIVE", "CLOSED"])?;
    let recent = if identity.is_some() {
        0
    } else {
        end.unwrap_or(reader.now).saturating_sub(DAY_MS)
    };
    let filter = Filter {
        identity,
        room: query.room.clone(),
        room_prefix: query.text("filter.roomName"),
        started_from: start.unwrap_or(recent),
        started_before: end,
        ended_from: if statuses == [0] { END } else { 0 },
        is_ascending: query.is_ascending(false)?,
        after: List::Sessions.parse(query.cursor())?,
        search: None,
    };
    let tags = Vec::from_iter(query.all("filter.tags"));
    let is_wanted = |call: &Call| {
        let has_tag =
            |tag: &&str| call.tags.contains_key(*tag) || json::tags(call).any(|own| own == *tag);
        (statuses.is_empty() || statuses.contains(&call.ended_at.is_some().into()))
            && (tags.is_empty() || tags.iter().any(has_tag))
    };
    let page = reader
        .sessions(filter, query.size("page.pageSize")?, is_wanted)
        .await?;
    Ok(json::list(
        page.calls.iter().map(json::session),
        page.next,
        &page.gaps,
    ))
}

async fn detail(query: Query, reader: Reader) -> Answer {
    let call = query.call(&reader).await?;
    let (people, next) = List::Participants.page(
        json::people(&call),
        |one| one.place(false),
        ("", PAGE_DEFAULT),
        true,
    )?;
    let details = reader
        .details(&call, &Vec::from_iter(&call.participants))
        .await?;
    let diagnosis = reader.diagnosis(&call).await?;
    Ok(json::detail(&call, (&people, next), &details, &diagnosis))
}

async fn participants(query: Query, reader: Reader) -> Answer {
    let by_departure = query.choices(
        "sortBy",
        "PARTICIPANT_SORT_FIELD_",
        &["JOINED_AT", "LEFT_AT"],
    )? == [1];
    let page = (query.cursor(), query.size("page.pageSize")?);
    let call = query.call(&reader).await?;
    let (people, next) = List::Participants.page(
        json::people(&call),
        |one| one.place(by_departure),
        page,
        query.is_ascending(true)?,
    )?;
    Ok(json::list(
        people.iter().map(|one| one.json(call.now)),
        next,
        &call.gaps,
    ))
}

async fn events(query: Query, reader: Reader) -> Answer {
    let page = (query.cursor(), query.size("page.pageSize")?);
    let types = Vec::from_iter(query.all("types"));
    let is_known = |name: &&&str| {
        flotilla_history::row::Event::NAMES.contains(&&*name.to_lowercase())
            || json::OTHER_EVENTS.contains(name)
    };
    if let Some(unknown) = types.iter().find(|name| !is_known(name)) {
        return Err(invalid(
            "types",
            unknown,
            "an AnalyticsEventType such as PARTICIPANT_JOINED",
        ));
    }
    let sid = query.text("participantSessionId");
    let call = query.call(&reader).await?;
    let wanted = Vec::from_iter(call.events.iter().filter(|one| {
        (types.is_empty()
            || types
                .iter()
                .any(|name| name.eq_ignore_ascii_case(one.event.name())))
            && (sid.is_none()
                || one.participant.map(|index| &call.participants[index].sid) == sid.as_ref())
    }));
    let (events, next) =
        List::Events.page(wanted, |one| one.place(), page, query.is_ascending(true)?)?;
    Ok(json::list(
        events.into_iter().map(|one| json::event(&call, one)),
        next,
        &call.gaps,
    ))
}

async fn analytics_list(query: Query, reader: Reader) -> Answer {
    use flotilla_history::read::Source as _;

    let day = |name| query.parsed(name, "a day such as 2027-01-31", time::parse_day);
    let size = query.size("limit")?;
    let mut filter = Filter {
        room: query.room.clone(),
        started_from: day("start")?.unwrap_or(0),
        started_before: day("end")?.map(|day| day + DAY_MS),
        ..Filter::default()
    };
    let skipped = query.number("page")?.unwrap_or(0).saturating_mul(size);
    if skipped > ROWS_MAX {
        return Err(ReadError::Invalid(format!(
            "pages end after {ROWS_MAX} sessions: choose fewer days with start and end"
        )));
    }
    if skipped > 0 {
        let before = reader
            .source
            .select(
                &reader.project,
                Select::Sessions(filter.clone(), skipped as u64),
            )
            .await?;
        let places = std::collections::BTreeSet::from_iter(
            before.rows.into_iter().map(|row| (row.at, row.session)),
        );
        filter.after = Some(places.into_iter().nth_back(skipped - 1).unwrap_or_default());
    }
    let page = reader.sessions(filter, size, |_| true).await?;
    let sessions = Vec::from_iter(page.calls.iter().map(json::analytics_session));
    Ok(json!({ "sessions": sessions, "gaps": json::gaps(&page.gaps) }))
}

async fn analytics_detail(query: Query, reader: Reader) -> Answer {
    Ok(json::analytics_detail(&query.call(&reader).await?))
}
