//! Admin RPCs that read and erase the history. [`crate::history`] answers them.

use flotilla_history::call::{Call, Participant, Timed};
use flotilla_history::gap::Gap;
use flotilla_history::read::{List, PAGE_MAX, ReadError};
use flotilla_history::row::{Event, Row};
use flotilla_history::store::Filter;
use flotilla_history::time::{DAY_MS, day_of, format_day, parse_day};
use flotilla_history::usage::{self, Used};
use flotilla_model::catalog::{CatalogCommand, EntryKind, Value};
use flotilla_model::id::{Identity, ProjectId};
use flotilla_model::{State, limit};
use tonic::Status;
use tracing::info;

use super::convert::count;
use super::proto;
use super::service::{AdminService, required};
use crate::api::sessions::{sdk_name, source_name, status_of};
use crate::history::Reader;

/// Number of events in a page, by default and at most.
const EVENTS: [usize; 2] = [1_000, 10_000];
/// Number of days that a query for usage covers by default.
const DAYS_DEFAULT: u64 = 30;

fn given(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

pub(super) fn size_of(page: &proto::Page, [default, max]: [usize; 2]) -> usize {
    match page.size {
        0 => default,
        size => max.min(size as usize),
    }
}

impl AdminService {
    pub(super) async fn read_history<
        T: Send + 'static,
        F: Future<Output = Result<T, ReadError>> + Send + 'static,
    >(
        &self,
        project: &ProjectId,
        question: impl FnOnce(Reader) -> F,
    ) -> Result<T, Status> {
        self.context
            .history
            .read(project, question)
            .await
            .map_err(status_of)
    }

    pub(super) async fn sessions(
        &self,
        (project, request): (ProjectId, proto::ListSessionsRequest),
    ) -> Result<proto::ListSessionsResponse, Status> {
        let page = request.page.unwrap_or_default();
        let size = size_of(&page, [PAGE_MAX; 2]);
        let filter = Filter {
            identity: given(request.identity),
            room: given(request.room),
            after: List::Sessions.parse(&page.token).map_err(status_of)?,
            search: given(page.search),
            ended_from: request.since_ms,
            started_before: (request.until_ms > 0).then(|| request.until_ms.saturating_add(1)),
            ..Filter::default()
        };
        let list = async move |reader: Reader| reader.sessions(filter, size, |_| true).await;
        let page = self.read_history(&project, list).await?;
        Ok(proto::ListSessionsResponse {
            sessions: page.calls.iter().map(session).collect(),
            next_page_token: page.next.unwrap_or_default(),
            gaps: gaps(&page.gaps),
        })
    }

    pub(super) async fn session(
        &self,
        (project, request): (ProjectId, proto::GetSessionRequest),
    ) -> Result<proto::GetSessionResponse, Status> {
        required("session_id", &request.session_id)?;
        let get = async move |reader: Reader| {
            let call = reader.call(&request.session_id).await?;
            Ok(proto::GetSessionResponse {
                session: Some(session(&call)),
                diagnosis: reader.diagnosis(&call).await?,
                gaps: gaps(&call.gaps),
                unlisted_viewers: count(call.unlisted as usize),
            })
        };
        self.read_history(&project, get).await
    }

    pub(super) async fn session_participants(
        &self,
        (project, request): (ProjectId, proto::ListSessionParticipantsRequest),
    ) -> Result<proto::ListSessionParticipantsResponse, Status> {
        required("session_id", &request.session_id)?;
        let page = request.page.unwrap_or_default();
        let list = async move |reader: Reader| {
            let call = reader.call(&request.session_id).await?;
            let search = page.search.to_lowercase();
            let matching = Vec::from_iter(call.participants.iter().filter(|one| {
                [&one.identity, &one.stay.name, &one.sid]
                    .iter()
                    .any(|text| text.to_lowercase().contains(&search))
            }));
            let size = size_of(&page, [PAGE_MAX / 2, PAGE_MAX]);
            let (listed, next) = List::Participants.page(
                matching,
                |one| (one.joined_at, one.sid.clone()),
                (&page.token, size),
                true,
            )?;
            let details = reader.details(&call, &listed).await?;
            Ok(proto::ListSessionParticipantsResponse {
                participants: listed
                    .iter()
                    .map(|one| participant(one, &details, call.now))
                    .collect(),
                next_page_token: next.unwrap_or_default(),
            })
        };
        self.read_history(&project, list).await
    }

    pub(super) async fn session_events(
        &self,
        (project, request): (ProjectId, proto::ListSessionEventsRequest),
    ) -> Result<proto::ListSessionEventsResponse, Status> {
        required("session_id", &request.session_id)?;
        let page = request.page.unwrap_or_default();
        let list = async move |reader: Reader| {
            let call = reader.call(&request.session_id).await?;
            let size = size_of(&page, EVENTS);
            let search = page.search.to_lowercase();
            let sids = std::collections::HashSet::<_>::from_iter(&request.participant_sids);
            let matches = |one: proto::SessionEvent| {
                [one.identity, one.participant_sid, one.r#type, one.text]
                    .iter()
                    .any(|text| text.to_lowercase().contains(&search))
            };
            let wanted = call.events.iter().filter(|one| {
                (sids.is_empty()
                    || one
                        .participant
                        .is_none_or(|index| sids.contains(&call.participants[index].sid)))
                    && (search.is_empty() || matches(event(&call, one)))
            });
            let (listed, next) =
                List::Events.page(wanted, |one| one.place(), (&page.token, size), true)?;
            Ok(proto::ListSessionEventsResponse {
                events: listed.into_iter().map(|one| event(&call, one)).collect(),
                next_page_token: next.unwrap_or_default(),
            })
        };
        self.read_history(&project, list).await
    }

    pub(super) async fn usage(
        &self,
        (project, request): (ProjectId, proto::GetUsageRequest),
    ) -> Result<proto::GetUsageResponse, Status> {
        let day = |name: &str, text: &str, default: u64| match text {
            "" => Ok(default),
            text => parse_day(text).ok_or_else(|| {
                Status::invalid_argument(format!(
                    "{name} must be a day such as 2027-01-31, and is {text:?}"
                ))
            }),
        };
        let to = day("to", &request.to, day_of(crate::clock::wall_clock_ms()))?;
        let from = day(
            "from",
            &request.from,
            to.saturating_sub((DAYS_DEFAULT - 1) * DAY_MS),
        )?;
        if from > to {
            return Err(Status::invalid_argument("from must not be after to"));
        }
        let silent = self.context.history.silent_regions();
        let read = async move |reader: Reader| reader.usage(from..to + DAY_MS, silent).await;
        let (days, missing) = self.read_history(&project, read).await?;
        let state = self.context.group.state();
        let name = state
            .project(&project)
            .map_or(project.as_str(), |one| &one.name);
        let total: Used = days.iter().map(|day| day.total).sum();
        Ok(proto::GetUsageResponse {
            connection_seconds: total.seconds,
            bytes_in: total.bytes_in,
            bytes_out: total.bytes_out,
            sessions: total.sessions,
            days: days.iter().map(usage_day).collect(),
            gaps: gaps(&missing),
            csv: request.csv.then(|| usage::csv(name, &days)),
        })
    }

    pub(super) async fn erase_subject(
        &self,
        (project, request): (ProjectId, proto::EraseRequest),
    ) -> Result<proto::EraseResponse, Status> {
        let proto::EraseRequest {
            identity,
            session_id,
            wait,
        } = request;
        if identity.is_empty() == session_id.is_empty() {
            return Err(Status::invalid_argument(
                "either identity or session_id is needed",
            ));
        }
        if identity.len() > limit::NAME_BYTES_MAX {
            return Err(Status::invalid_argument(format!(
                "an identity has at most {} bytes",
                limit::NAME_BYTES_MAX
            )));
        }
        let is_sid =
            session_id.len() <= 64 && session_id.chars().all(|letter| letter.is_ascii_graphic());
        if !session_id.is_empty() && !(is_sid && session_id.starts_with("RM_")) {
            return Err(Status::invalid_argument(
                "session_id must be a room's sid, which begins with RM_",
            ));
        }
        let history = &self.context.history;
        let state = self.read_catalog().await?;
        let subject = [identity.clone(), session_id.clone()];
        let find = async move |reader: Reader| match &subject {
            [_, session] if !session.is_empty() => {
                Ok(((1, Default::default()), reader.call(session).await?.ids))
            }
            [identity, _] => Ok((reader.sessions_of(identity).await?, Vec::new())),
        };
        let ((sessions, named), merged) = match history.read(&project, find).await {
            Err(ReadError::Off | ReadError::NotFound(_)) => Default::default(),
            // A region that does not answer erases when it returns.
            Err(ReadError::Unavailable(_)) if !history.silent_regions().is_empty() => {
                Default::default()
            }
            found => found.map_err(status_of)?,
        };
        for other in merged.iter().filter(|id| **id != session_id) {
            let erasure = history.new_erasure(&project, ["", other], Default::default());
            self.change_catalog(CatalogCommand::Create(Value::Erasure(erasure)))
                .await?;
        }
        let erasure = history.new_erasure(&project, [&identity, &session_id], named);
        let id = erasure.id.clone();
        self.change_catalog(CatalogCommand::Create(Value::Erasure(erasure)))
            .await?;
        info!(%project, erasure = %id, sessions, "erasure requested by an operator");
        let pending = history.finish_erasure(id.as_str(), &identity, wait).await;
        let pending = pending.map_err(|error| {
            Status::unavailable(format!(
                "the erasure is recorded, and the nodes will finish it: {error}"
            ))
        })?;
        Ok(proto::EraseResponse {
            sessions: count(sessions),
            remains: remains(&state, &project, &identity, &session_id),
            pending_nodes: pending.iter().map(|node| node.0).collect(),
        })
    }
}

/// Names what an erasure leaves.
fn remains(state: &State, project: &ProjectId, identity: &str, session: &str) -> Vec<String> {
    let person = Identity::from(identity);
    let mut all = Vec::new();
    for room in state.rooms_in(project) {
        let is_named = flotilla_history::erasure::blank(room.name.name(), identity).is_some();
        if room.sid.as_str() == session || room.participants.contains_key(&person) || is_named {
            all.push(format!(
                "Session {} still runs, so the nodes still have {}. Erase again after its end.",
                room.sid,
                if session.is_empty() {
                    "the identity"
                } else {
                    "it"
                }
            ));
        }
    }
    let ingresses = state
        .values_in(project, EntryKind::Ingress)
        .filter_map(Value::ingress);
    let named = ingresses.filter(|one| !identity.is_empty() && one.settings.identity == person);
    all.extend(named.map(|one| {
        format!(
            "Ingress {} has the identity. Delete it, and erase again in 30 days.",
            one.id
        )
    }));
    if state.regions.others().next().is_some() {
        all.push(
            "Sessions that still run in other regions stay in those regions' logs.".to_owned(),
        );
    }
    all.push(
        "Earlier backups, the nodes' log output and the files of egresses stay as they are."
            .to_owned(),
    );
    all
}

pub(super) fn gaps(gaps: &[Gap]) -> Vec<proto::Gap> {
    let gap = |one: &Gap| proto::Gap {
        start_ms: one.start,
        end_ms: one.end,
        reason: one.reason.clone(),
    };
    gaps.iter().map(gap).collect()
}

fn session(call: &Call) -> proto::Session {
    proto::Session {
        id: call.id.clone(),
        room: call.room.clone(),
        started_at_ms: call.started_at,
        ended_at_ms: call.ended_at,
        participants: count(call.count() as usize),
        active_participants: count(call.count_active() as usize),
        connection_seconds: call.connection_seconds(),
        bytes_in: call.bytes_in,
        bytes_out: call.bytes_out,
        tags: call.tags.clone().into_iter().collect(),
        regions: call.regions.iter().cloned().collect(),
        last_active_ms: call.last_active(),
    }
}

fn participant(one: &Participant, details: &[Row], now: u64) -> proto::SessionParticipant {
    let hops = one.hops(details, now);
    proto::SessionParticipant {
        identity: one.identity.clone(),
        sid: one.sid.clone(),
        name: one.stay.name.clone(),
        kind: one.stay.kind.clone(),
        joined_at_ms: one.joined_at,
        left_at_ms: one.left_at,
        reason: one.stay.reason.map(|reason| reason as i32),
        region: one.region.clone(),
        path: one.path.clone().unwrap_or_default(),
        sdk: sdk_name(one.stay.sdk).to_lowercase(),
        sdk_version: one.stay.sdk_version.clone(),
        os: one.stay.os.clone(),
        browser: one.stay.browser.clone(),
        bytes_in: one.bytes_in,
        bytes_out: one.bytes_out,
        diagnosis: one.diagnosis(&hops),
        hops: (hops.hops.iter())
            .map(|(ends, history)| super::stats::hop(&hops, ends, history))
            .collect(),
        gaps: gaps(&one.gaps),
    }
}

fn event(call: &Call, one: &Timed) -> proto::SessionEvent {
    let participant = one.participant.map(|index| &call.participants[index]);
    let with_status = |name: String, status: &Option<String>| match status {
        Some(status) => format!("{name}: {status}"),
        None => name,
    };
    let text = match (&one.event, participant) {
        (Event::Takeover { from, to, cause }, _) => {
            format!("from node {from} to node {to}: {cause}")
        }
        (Event::Published(track) | Event::Unpublished(track) | Event::Muted(track, _), _) => {
            let words = [
                &source_name(track.source).to_lowercase(),
                &track.sid,
                &track.mime,
            ];
            words.map(String::as_str).join(" ").trim_end().to_owned()
        }
        (Event::Egress(id, status), _) => with_status(id.clone(), status),
        (Event::Job(id, agent, status), _) => {
            with_status(format!("{id} {agent}").trim_end().to_owned(), status)
        }
        (Event::Joined, Some(one)) => one.stay.kind.clone(),
        (Event::Active, Some(one)) => one.path.clone().unwrap_or_default(),
        (Event::Left, Some(one)) => crate::api::sessions::reason_name(one.stay.reason)
            .to_lowercase()
            .replace('_', " "),
        _ => String::new(),
    };
    proto::SessionEvent {
        at_ms: one.at,
        r#type: one.event.name().to_owned(),
        identity: participant
            .map(|one| one.identity.clone())
            .unwrap_or_default(),
        participant_sid: participant.map(|one| one.sid.clone()).unwrap_or_default(),
        text,
    }
}

fn usage_day(day: &usage::Day) -> proto::UsageDay {
    let kinds = day.kinds.iter().map(|(kind, used)| proto::UsageOfKind {
        kind: kind.clone(),
        connection_seconds: used.seconds,
        bytes_in: used.bytes_in,
        bytes_out: used.bytes_out,
    });
    proto::UsageDay {
        day: format_day(day.at),
        connection_seconds: day.total.seconds,
        bytes_in: day.total.bytes_in,
        bytes_out: day.total.bytes_out,
        sessions: day.total.sessions,
        kinds: kinds.collect(),
    }
}
