//! Converts agent jobs to protobuf, for workers, the dispatch API and webhooks.

use flotilla_model::agent::{AgentRequest, Job, JobPhase, JobView};
use flotilla_model::id::DispatchId;
use livekit_protocol as proto;

use super::nanos;
use crate::config::SessionConfig;

/// Converts a job to protobuf, with the current state of its room and participant.
pub(crate) fn job_in_room(view: JobView<'_>, config: &SessionConfig) -> proto::Job {
    let room = super::room(view.room, 0, &config.enabled_codecs);
    let mut job = job_info(
        Some(room),
        (view.dispatch_id, &view.dispatch.request),
        view.job,
    );
    job.participant = view
        .room
        .target_of(view.job)
        .map(|one| super::participant_info(one, &config.region))
        .or(job.participant);
    job
}

#[expect(deprecated, reason = "older workers have namespaces")]
pub(crate) fn job_info(
    room: Option<proto::Room>,
    (dispatch, request): (&DispatchId, &AgentRequest),
    job: &Job,
) -> proto::Job {
    let (status, error) = match &job.phase {
        JobPhase::Pending | JobPhase::Offered(_) => (proto::JobStatus::JsPending, ""),
        JobPhase::Running(_) | JobPhase::Detached(_) => (proto::JobStatus::JsRunning, ""),
        JobPhase::Succeeded => (proto::JobStatus::JsSuccess, ""),
        JobPhase::Failed(error) => (proto::JobStatus::JsFailed, error.as_str()),
    };
    proto::Job {
        id: job.id().0,
        dispatch_id: dispatch.to_string(),
        r#type: job.pool.kind as i32,
        room,
        participant: job
            .target
            .as_ref()
            .map(|(identity, sid)| super::named_info(identity, sid)),
        namespace: job.pool.namespace.clone(),
        metadata: request.metadata.clone(),
        agent_name: request.agent_name.clone(),
        deployment: request.deployment.clone(),
        attributes: request.attributes.clone().into_iter().collect(),
        state: Some(proto::JobState {
            status: status as i32,
            error: error.to_owned(),
            started_at: nanos(job.started_at),
            ended_at: if job.has_ended() {
                nanos(job.updated_at)
            } else {
                0
            },
            updated_at: nanos(job.updated_at),
            participant_identity: job.identity.to_string(),
            worker_id: job.worker().map(ToString::to_string).unwrap_or_default(),
            ..proto::JobState::default()
        }),
        ..proto::Job::default()
    }
}
