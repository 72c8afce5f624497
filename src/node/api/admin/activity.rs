//! Admin RPCs that list agents, ingresses and egresses.
//!
//! The responses copy single fields and no whole request, so that they cannot carry a credential.

use std::sync::Arc;

use flotilla_model::State;
use flotilla_model::agent::{Dispatch, Job, JobPhase};
use flotilla_model::catalog::{EntryKind, Value};
use flotilla_model::id::{DispatchId, ProjectId, RoomName};
use flotilla_model::ingress::Ingress;
use flotilla_model::operation::{Operation, OperationKind, Stage};
use flotilla_signal::api::egress::recording::machine_of;
use flotilla_signal::api::{egress, ingress};
use flotilla_signal::proto::IngressInfo;
use flotilla_signal::proto::egress_info::Request;
use flotilla_signal::seal::Cipher;
use tonic::Status;

use super::convert::count;
use super::page::Pager;
use super::proto;
use super::service::AdminService;

impl AdminService {
    async fn begin_list(
        &self,
        request: &proto::ListRequest,
    ) -> Result<(Pager, Arc<State>, Option<proto::Position>), Status> {
        let pager = Pager::new(request.page.as_ref())?;
        let applied = self.applied(request.consistency).await?;
        let position = self.position(&applied);
        Ok((pager, applied.state, position))
    }

    pub(super) async fn agent_workers(
        &self,
        (project, request): (ProjectId, proto::ListRequest),
    ) -> Result<proto::ListAgentWorkersResponse, Status> {
        let (pager, state, position) = self.begin_list(&request).await?;
        let workers = state.agents.workers.iter().filter(|(id, worker)| {
            worker.pool.project == project.stored()
                && pager.is_after(&[id.as_str()])
                && pager.matches(&[
                    id.as_str(),
                    &worker.pool.agent_name,
                    &worker.pool.deployment,
                ])
        });
        let (workers, next_page_token) = pager.take(workers.map(|(id, worker)| {
            let entry = proto::AgentWorker {
                id: id.to_string(),
                agent_name: worker.pool.agent_name.clone(),
                deployment: worker.pool.deployment.clone(),
                node: worker.node.0,
                load_percent: worker.load.percent.into(),
                full: worker.load.is_full,
                jobs: state
                    .agents
                    .assignments
                    .get(id)
                    .map_or(0, |jobs| count(jobs.len())),
            };
            (vec![id.to_string()], entry)
        }));
        Ok(proto::ListAgentWorkersResponse {
            position,
            workers,
            next_page_token,
        })
    }

    pub(super) async fn agent_jobs(
        &self,
        (project, request): (ProjectId, proto::ListRequest),
    ) -> Result<proto::ListAgentJobsResponse, Status> {
        let (pager, state, position) = self.begin_list(&request).await?;
        let jobs = state.rooms_in(&project).flat_map(|room| {
            room.services
                .dispatches
                .iter()
                .flat_map(|(id, dispatch)| jobs_of(&room.name, id, dispatch))
        });
        let jobs = jobs.filter(|job| {
            pager.is_after(&[&job.room, &job.dispatch, &job.id])
                && pager.matches(&[
                    &job.room,
                    &job.dispatch,
                    &job.id,
                    &job.agent_name,
                    &job.worker,
                    &job.identity,
                ])
        });
        let (jobs, next_page_token) = pager.take(jobs.map(|job| {
            (
                vec![job.room.clone(), job.dispatch.clone(), job.id.clone()],
                job,
            )
        }));
        Ok(proto::ListAgentJobsResponse {
            position,
            jobs,
            next_page_token,
        })
    }

    pub(super) async fn ingresses(
        &self,
        (project, request): (ProjectId, proto::ListRequest),
    ) -> Result<proto::ListIngressesResponse, Status> {
        let (pager, state, position) = self.begin_list(&request).await?;
        let all = state
            .values_in(&project, EntryKind::Ingress)
            .filter_map(Value::ingress);
        let listed = all.filter(|Ingress { id, settings, .. }| {
            pager.is_after(&[id.as_str()])
                && pager.matches(&[
                    id.as_str(),
                    &settings.name,
                    settings.room.name(),
                    settings.identity.as_str(),
                ])
        });
        let (ingresses, next_page_token) = pager.take(listed.map(|one| {
            (
                vec![one.id.to_string()],
                describe_ingress(&state, &self.context.cipher, one),
            )
        }));
        Ok(proto::ListIngressesResponse {
            position,
            ingresses,
            next_page_token,
        })
    }

    pub(super) async fn egresses(
        &self,
        (project, request): (ProjectId, proto::ListRequest),
    ) -> Result<proto::ListEgressesResponse, Status> {
        let (pager, state, position) = self.begin_list(&request).await?;
        let operations = state.operations();
        let mut listed: Vec<_> = operations
            .values()
            .filter(|one| {
                one.kind == OperationKind::Egress
                    && one.room.is_in(&project)
                    && (pager.matches(&[one.id.as_str(), one.room.name()])
                        || (describe_egress(one).outputs.iter()).any(|name| pager.matches(&[name])))
            })
            .collect();
        let rank = |one: &Operation| {
            (
                u8::from(!one.stage.is_open()),
                i64::MAX.abs_diff(one.started_at_ns),
            )
        };
        // The sort is stable, so equal ranks stay in the order of their ids.
        listed.sort_by_key(|one| rank(one));
        let (egresses, next_page_token) = pager.take(listed.into_iter().filter_map(|one| {
            let (group, age) = rank(one);
            let key = format!("{group}{age:020}{}", one.id);
            pager
                .is_after(&[&key])
                .then(|| (vec![key], describe_egress(one)))
        }));
        Ok(proto::ListEgressesResponse {
            position,
            egresses,
            next_page_token,
        })
    }
}

/// Describes the jobs of a dispatch, or the dispatch itself while a named agent has no job.
fn jobs_of(room: &RoomName, id: &DispatchId, dispatch: &Dispatch) -> Vec<proto::AgentJob> {
    let waiting = proto::AgentJob {
        room: room.name().to_owned(),
        dispatch: id.to_string(),
        agent_name: dispatch.request.agent_name.clone(),
        status: "pending".to_owned(),
        attempt: 1,
        updated_at_ms: dispatch.created_at.0,
        ..Default::default()
    };
    if dispatch.jobs.is_empty()
        && !waiting.agent_name.is_empty()
        && dispatch.deleted_at.or(dispatch.replaced_at).is_none()
    {
        return vec![waiting];
    }
    let describe = |job: &Arc<Job>| {
        let (status, error) = match &job.phase {
            JobPhase::Pending => ("pending", ""),
            JobPhase::Offered(_) => ("offered", ""),
            JobPhase::Running(_) => ("running", ""),
            JobPhase::Detached(_) => ("detached", ""),
            JobPhase::Succeeded => ("succeeded", ""),
            JobPhase::Failed(error) => ("failed", error.as_str()),
        };
        proto::AgentJob {
            id: job.id().0,
            status: status.to_owned(),
            error: shorten_urls(error),
            worker: job.worker().map(ToString::to_string).unwrap_or_default(),
            identity: job.identity.to_string(),
            attempt: job.attempt,
            updated_at_ms: job.updated_at.0,
            ..waiting.clone()
        }
    };
    dispatch.jobs.values().map(describe).collect()
}

fn describe_ingress(state: &State, cipher: &Cipher, one: &Ingress) -> proto::Ingress {
    let settings = &one.settings;
    let plain = proto::Ingress {
        id: one.id.to_string(),
        name: settings.name.clone(),
        room: settings.room.name().to_owned(),
        identity: settings.identity.to_string(),
        holders: state
            .missing_holders(&settings.room)
            .iter()
            .map(ToString::to_string)
            .collect(),
        ..Default::default()
    };
    let Some(info) = cipher.open::<IngressInfo>(&one.sealed) else {
        let error =
            "it is sealed with another cluster secret: add that to cluster.previous_secrets";
        return proto::Ingress {
            status: "error".to_owned(),
            error: error.to_owned(),
            ..plain
        };
    };
    let stream = ingress::stream_state(state, one, &info);
    let status = if settings.is_enabled == Some(false) {
        "disabled"
    } else if info.enable_transcoding() || plain.holders.is_empty() {
        stream
            .status()
            .as_str_name()
            .trim_start_matches("ENDPOINT_")
    } else {
        ""
    };
    proto::Ingress {
        input: info
            .input_type()
            .as_str_name()
            .trim_end_matches("_INPUT")
            .to_lowercase(),
        status: status.to_lowercase(),
        error: shorten_urls(&stream.error),
        started_at_ms: milliseconds(stream.started_at),
        ..plain
    }
}

fn describe_egress(one: &Operation) -> proto::Egress {
    let info = egress::info_of(one);
    let kind = match &info.request {
        Some(Request::RoomComposite(_)) => "room_composite",
        Some(Request::Participant(_)) => "participant",
        Some(Request::TrackComposite(_)) => "track_composite",
        Some(Request::Track(_)) => "track",
        Some(Request::Web(_)) => "web",
        Some(Request::Replay(_)) => "replay",
        Some(Request::Egress(_)) => "egress",
        None => "",
    };
    let status = match one.stage {
        Stage::Pending(..) => "pending",
        _ => info.status().as_str_name().trim_start_matches("EGRESS_"),
    };
    let files = (info.file_results.iter()).map(|file| match machine_of(&info, file) {
        Some(machine) => format!("{} on {machine}", file.filename),
        None => file.filename.clone(),
    });
    let playlists = info
        .segment_results
        .iter()
        .map(|segments| segments.playlist_name.clone());
    let streams = info.stream_results.iter().map(|stream| stream.url.clone());
    let sizes = info
        .file_results
        .iter()
        .map(|file| file.size)
        .chain(info.segment_results.iter().map(|segments| segments.size));
    proto::Egress {
        id: one.id.to_string(),
        room: one.room.name().to_owned(),
        kind: kind.to_owned(),
        status: status.to_lowercase(),
        error: shorten_urls(&info.error),
        started_at_ms: milliseconds(info.started_at),
        ended_at_ms: milliseconds(info.ended_at),
        outputs: files
            .chain(playlists)
            .chain(streams)
            .filter(|name| !name.is_empty())
            .map(|name| shorten_urls(&name))
            .collect(),
        bytes: sizes.fold(0, u64::saturating_add_signed),
        node: one
            .recording
            .as_ref()
            .and_then(|recording| one.stage.is_open().then_some(recording.node.0)),
    }
}

fn milliseconds(nanoseconds: i64) -> u64 {
    u64::try_from(nanoseconds / 1_000_000).unwrap_or(0)
}

/// Reduces each URL in `text` to its scheme, host and port. Any other part can be a stream key or a password.
fn shorten_urls(text: &str) -> String {
    let shorten = |word: &str| {
        let Some((scheme, rest)) = word.split_once("://") else {
            return word.to_owned();
        };
        let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        // LiveKit's short forms have the stream key in the place of the host. An unescaped password may also begin there.
        if scheme.ends_with("mux") || scheme.ends_with("twitch") || path.contains('@') {
            return format!("{scheme}://");
        }
        format!(
            "{scheme}://{}",
            authority.rsplit('@').next().unwrap_or_default()
        )
    };
    Vec::from_iter(text.split_whitespace().map(shorten)).join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_keep_only_their_scheme_and_host() {
        for (text, shown) in [
            ("rtmp://live.example/app/{abc...xyz}", "rtmp://live.example"),
            ("twitch://{abc...xyz}", "twitch://"),
            (
                "GET https://me:secret@store.example:9000/a?sig=secret failed",
                "GET https://store.example:9000 failed",
            ),
            (
                "srt://[::1]:9?streamid=secret\nwss://b.example#secret",
                "srt://[::1]:9 wss://b.example",
            ),
            ("rtmp://me:sec/ret@live.example/key", "rtmp://"),
            ("calls/monday.ogg", "calls/monday.ogg"),
        ] {
            assert_eq!(shorten_urls(text), shown);
        }
    }
}
