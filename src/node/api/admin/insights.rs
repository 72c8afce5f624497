//! Admin RPCs that read what agents have uploaded. [`crate::history`] answers them.

use flotilla_history::insight::delays::{Figures, Period};
use flotilla_history::insight::file::{AUDIO, File};
use flotilla_history::insight::read::{DataState, Listing, Said};
use flotilla_history::insight::turn::Turn;
use flotilla_history::read::{List, PAGE_MAX};
use flotilla_history::time::{self, DAY_MS, END};
use flotilla_model::id::ProjectId;
use serde_json::Value;
use tonic::Status;

use super::convert::count;
use super::history::{gaps, size_of};
use super::proto;
use super::proto::list_agent_records_request::Signal;
use super::service::{AdminService, required};
use crate::history::Reader;

/// How long the path of an audio file works.
const AUDIO_PATH_MS: u64 = 3_600_000;
/// A longer text of a conversation is cut.
const TEXT_BYTES_MAX: usize = 8 << 10;
/// Maximum size of a conversation's items, and of its turns. A gRPC client takes 4 MiB by default.
const PART_BYTES_MAX: usize = 1_750_000;

impl AdminService {
    fn records_agents(&self, project: &ProjectId) -> bool {
        let state = self.context.group.state();
        let own = state
            .project(project)
            .and_then(|own| own.user_data_recording);
        own.unwrap_or(self.context.user_data_recording)
    }

    pub(super) async fn conversation(
        &self,
        (project, request): (ProjectId, proto::GetConversationRequest),
    ) -> Result<proto::GetConversationResponse, Status> {
        required("session_id", &request.session_id)?;
        let is_recorded = self.records_agents(&project);
        let get = async move |reader: Reader| {
            let call = reader.call(&request.session_id).await?;
            let all = reader.conversation(&call).await?;
            let (files, _) = reader.files(&call).await?;
            let audio = files.iter().filter(|row| row.name == AUDIO).map(|row| {
                let body: File = row.body().unwrap_or_default();
                proto::AgentAudio {
                    job_id: body.job,
                    path: reader.source.path_of(row, reader.now + AUDIO_PATH_MS),
                    started_at_ms: row.at,
                    duration_ms: body.duration_ms,
                }
            });
            let reports = all.reports.iter().map(Value::to_string);
            let mut response = proto::GetConversationResponse {
                items: within(all.transcript.iter().map(item)),
                turns: within(all.turns.iter().map(|(job, one)| turn(job, one))),
                audio: audio.take(PAGE_MAX).collect(),
                reports: reports
                    .filter(|one| one.len() <= 4 * TEXT_BYTES_MAX)
                    .take(8)
                    .collect(),
                is_settled: DataState::of(&call) == DataState::Settled,
                is_recorded,
                gaps: gaps(&all.gaps),
            };
            let cuts = [
                all.transcript
                    .get(response.items.len())
                    .map(|one| one.at_us / 1000),
                all.turns
                    .get(response.turns.len())
                    .map(|(_, one)| one.start),
            ];
            response.gaps.extend(cuts.into_iter().flatten().min().map(|start_ms| proto::Gap {
                start_ms,
                end_ms: call.ended_at.unwrap_or(call.now),
                reason: "the conversation is too long for one response; the session API has all of it".to_owned(),
            }));
            Ok(response)
        };
        self.read_history(&project, get).await
    }

    pub(super) async fn agent_records(
        &self,
        (project, request): (ProjectId, proto::ListAgentRecordsRequest),
    ) -> Result<proto::ListAgentRecordsResponse, Status> {
        required("session_id", &request.session_id)?;
        let list = match Signal::try_from(request.signal) {
            Ok(Signal::Spans) => List::Spans,
            Ok(Signal::Logs) => List::Logs,
            Ok(Signal::Metrics) => List::Metrics,
            Err(_) => return Err(Status::invalid_argument("the signal is not known")),
        };
        let page = request.page.unwrap_or_default();
        let listing = Listing {
            list,
            names: Vec::new(),
            time: request.since_ms..=if request.until_ms == 0 {
                END
            } else {
                request.until_ms
            },
            size: size_of(&page, [PAGE_MAX, 10 * PAGE_MAX]),
            cursor: page.token,
            is_ascending: true,
        };
        let list = async move |reader: Reader| {
            let call = reader.call(&request.session_id).await?;
            let page = reader.records(&call, &listing).await?;
            Ok(proto::ListAgentRecordsResponse {
                records: page.items.iter().map(Value::to_string).collect(),
                next_page_token: page.next.unwrap_or_default(),
                gaps: gaps(&page.gaps),
            })
        };
        self.read_history(&project, list).await
    }

    pub(super) async fn agent_delays(
        &self,
        (project, request): (ProjectId, proto::GetAgentDelaysRequest),
    ) -> Result<proto::GetAgentDelaysResponse, Status> {
        let until = match request.until_ms {
            0 => crate::clock::wall_clock_ms(),
            until => until.min(END),
        };
        let since = match request.since_ms {
            0 => until.saturating_sub(DAY_MS),
            since => since,
        };
        if since >= until {
            return Err(Status::invalid_argument("since_ms must be before until_ms"));
        }
        let read =
            async move |reader: Reader| reader.delays(request.agent_name, since..until).await;
        let (delays, missing) = self.read_history(&project, read).await?;
        let slowest = delays.slowest.into_iter().map(|one| proto::SlowTurn {
            turn: Some(turn(&one.job, &one.turn)),
            session_id: one.session,
            agent_name: one.agent,
        });
        Ok(proto::GetAgentDelaysResponse {
            agent_names: delays.agents.into_iter().take(10 * PAGE_MAX).collect(),
            all: Some(period(&delays.all)),
            periods: delays.periods.iter().map(period).collect(),
            slowest: slowest.collect(),
            is_recorded: self.records_agents(&project),
            gaps: gaps(&missing),
        })
    }
}

fn within<T: prost::Message>(all: impl Iterator<Item = T>) -> Vec<T> {
    let mut bytes = 0;
    let fits = |one: &T| {
        bytes += one.encoded_len() + 4;
        bytes <= PART_BYTES_MAX
    };
    all.take_while(fits).collect()
}

fn delay((parts, total_ms): Figures) -> proto::Delay {
    let [
        end_of_turn_ms,
        transcription_ms,
        model_ms,
        tools_ms,
        speech_ms,
        network_ms,
        other_ms,
    ] = parts;
    proto::Delay {
        end_of_turn_ms,
        transcription_ms,
        model_ms,
        tools_ms,
        speech_ms,
        network_ms,
        other_ms,
        total_ms,
    }
}

fn period(one: &Period) -> proto::DelayPeriod {
    proto::DelayPeriod {
        start_ms: one.time.start,
        end_ms: one.time.end,
        turns: count(one.turns),
        median: Some(delay(one.median)),
        p95: Some(delay(one.p95)),
    }
}

fn turn(job: &str, one: &Turn) -> proto::Turn {
    proto::Turn {
        job_id: job.to_owned(),
        span_id: one.span.clone(),
        start_ms: one.start,
        end_ms: one.start + u64::from(one.length_ms),
        delay: Some(delay((one.parts, one.total_ms()))),
        has_network: one.has_network,
        sentence: one.sentence().unwrap_or_default(),
    }
}

fn item(said: &Said) -> proto::ConversationItem {
    let kinds = [
        ("message", "", "text"),
        ("toolCall", "name", "arguments"),
        ("toolResult", "name", "output"),
        ("agentHandoff", "toAgentId", ""),
        ("configUpdate", "", "instructions"),
    ];
    let (kind, name, text) = (kinds
        .into_iter()
        .find(|(kind, ..)| said.json[kind].is_object()))
    .unwrap_or_default();
    let one = &said.json[kind];
    let cut = |field: &str| {
        let text = one[field].as_str().unwrap_or_default();
        let end = text.floor_char_boundary(TEXT_BYTES_MAX);
        text[..end].to_owned() + if end < text.len() { "…" } else { "" }
    };
    let at = |field: &str| one[field].as_str().and_then(time::parse);
    proto::ConversationItem {
        job_id: said.job.clone(),
        id: said.id.clone(),
        kind: match (kind, one["role"].as_str()) {
            (_, Some("ROLE_USER")) => "user",
            (_, Some("ROLE_AGENT")) => "agent",
            ("toolCall", _) => "tool_call",
            ("toolResult", _) => "tool_result",
            ("agentHandoff", _) => "handoff",
            _ => "instructions",
        }
        .to_owned(),
        at_ms: at("startedSpeakingAt").unwrap_or(said.at_us / 1000),
        end_ms: at("stoppedSpeakingAt"),
        name: cut(name),
        text: cut(text),
        is_interrupted: one["interrupted"] == true,
        is_error: one["isError"] == true,
    }
}
