//! LiveKit's `AgentDispatchService`, which creates, lists and deletes the agent dispatches of a
//! room.

use flotilla_model::State;
use flotilla_model::agent::{AgentCommand, Job, JobPhase, JobView};
use flotilla_model::command::Command;
use flotilla_model::encoding::digest;
use flotilla_model::id::{DispatchId, RoomName};
use livekit_protocol as proto;

use super::{ApiError, ApiRequest, Call, Code, check_size};
use crate::convert::{job_in_room, nanos};
use crate::id_source::IdSource;
use crate::room_config::agent_request;

/// The method names of `AgentDispatchService`.
pub const METHODS: &[&str] = &["CreateDispatch", "DeleteDispatch", "ListDispatch"];
/// Maximum length of a deployment name, as in LiveKit.
const DEPLOYMENT_BYTES_MAX: usize = 64;

/// A decoded `AgentDispatchService` request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DispatchCall {
    room: RoomName,
    /// The id of the agent dispatch. An empty id selects all dispatches of the room.
    id: DispatchId,
    /// The command to propose, or `None` for `ListDispatch`.
    pub command: Option<Command>,
}

pub(super) fn create(request: &ApiRequest<'_>, ids: &mut IdSource) -> Result<Call, ApiError> {
    let body: proto::CreateAgentDispatchRequest = request.read()?;
    let room = request.require_admin(&body.room)?;
    check_deployment(&body.deployment)?;
    request.check_metadata(&body.metadata)?;
    request.check_attributes(&body.attributes)?;
    // Derive the dispatch id from the request id, so that a retried request does not create a
    // second dispatch.
    let id = DispatchId(format!(
        "AD_{:016x}",
        digest(&request.request_id.unwrap_or_else(|| ids.request()))
    ));
    let command = AgentCommand::CreateDispatch {
        room: room.clone(),
        create: Some(request.default_room(body.room, ids)?).filter(|_| request.config.auto_create),
        id: id.clone(),
        dispatches_max: request.config.limits.dispatches_max,
        request: agent_request(proto::RoomAgentDispatch {
            agent_name: body.agent_name,
            metadata: body.metadata,
            restart_policy: body.restart_policy,
            deployment: body.deployment,
            attributes: body.attributes,
        }),
    };
    Ok(Call::Dispatch(DispatchCall {
        room,
        id,
        command: Some(command.into()),
    }))
}

/// Applies LiveKit's rules for deployment names.
fn check_deployment(name: &str) -> Result<(), ApiError> {
    if name.contains(|c: char| c == '_' || c == ' ' || c.is_ascii_control()) {
        let text = "a deployment name cannot contain underscores, spaces or control characters";
        return Err(ApiError::new(Code::InvalidArgument, text));
    }
    check_size("deployment name", name.len(), DEPLOYMENT_BYTES_MAX)
}

pub(super) fn delete(request: &ApiRequest<'_>) -> Result<Call, ApiError> {
    let body: proto::DeleteAgentDispatchRequest = request.read()?;
    let (room, id) = (
        request.require_admin(&body.room)?,
        DispatchId(body.dispatch_id),
    );
    let command = Some(AgentCommand::DeleteDispatch(room.clone(), id.clone()).into());
    Ok(Call::Dispatch(DispatchCall { room, id, command }))
}

pub(super) fn list(request: &ApiRequest<'_>) -> Result<Call, ApiError> {
    let body: proto::ListAgentDispatchRequest = request.read()?;
    Ok(Call::Dispatch(DispatchCall {
        room: request.require_admin(&body.room)?,
        id: body.dispatch_id.into(),
        command: None,
    }))
}

impl DispatchCall {
    /// Encodes the API response from the replicated state before and after the command.
    /// `ListDispatch` returns an empty list for an unknown dispatch id.
    #[must_use]
    pub fn finish(&self, request: &ApiRequest<'_>, before: &State, after: &State) -> Vec<u8> {
        let mut found = self.find(request, after);
        if self.command.is_none() {
            return request.format.write(&proto::ListAgentDispatchResponse {
                agent_dispatches: found,
            });
        }
        let dispatch = found.pop().unwrap_or_else(|| {
            let mut deleted = self.find(request, before).pop().unwrap_or_default();
            (deleted.id, deleted.room) = (self.id.to_string(), self.room.to_string());
            deleted
        });
        request.format.write(&dispatch)
    }

    fn find(&self, request: &ApiRequest<'_>, state: &State) -> Vec<proto::AgentDispatch> {
        let Some(room) = state.rooms.get(&self.room) else {
            return Vec::new();
        };
        let wanted = room
            .services
            .dispatches
            .iter()
            .filter(|(_, dispatch)| dispatch.deleted_at.is_none())
            .filter(|(id, _)| self.id.0.is_empty() || **id == self.id);
        let listed = wanted.map(|(dispatch_id, dispatch)| {
            let jobs = dispatch
                .jobs
                .values()
                .filter(|job| is_listed(job))
                .map(|job| {
                    job_in_room(
                        JobView {
                            room,
                            dispatch_id,
                            dispatch,
                            job,
                        },
                        request.config,
                    )
                });
            let body = &dispatch.request;
            proto::AgentDispatch {
                id: dispatch_id.to_string(),
                agent_name: body.agent_name.clone(),
                room: room.name.to_string(),
                metadata: body.metadata.clone(),
                state: Some(proto::AgentDispatchState {
                    jobs: jobs.collect(),
                    created_at: nanos(dispatch.created_at),
                    deleted_at: 0,
                }),
                restart_policy: body.never_restarts.into(),
                deployment: body.deployment.clone(),
                attributes: body.attributes.clone().into_iter().collect(),
            }
        });
        listed.collect()
    }
}

/// Returns whether a worker has taken the job. LiveKit lists only such jobs, so applications read
/// an empty list as "no agent is coming".
fn is_listed(job: &Job) -> bool {
    !job.identity.as_str().is_empty() || job.attempt > 1 || job.phase == JobPhase::Succeeded
}
