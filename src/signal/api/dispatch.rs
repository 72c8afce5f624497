//! LiveKit's `AgentDispatchService`, which creates, lists and deletes the agent dispatches of a
//! room.

use flotilla_model::agent::{AgentCommand, Job, JobPhase, JobView};
use flotilla_model::id::{DispatchId, RoomName};
use livekit_protocol as proto;

use super::step::{Context, Step};
use super::{ApiError, ApiRequest, Call, Code, Scope, Service, check_size};
use crate::convert::{job_in_room, nanos};
use crate::id_source::IdSource;
use crate::json::describe;
use crate::room_config::agent_request;

pub(super) const SERVICE: Service = Service {
    name: "AgentDispatchService",
    methods: &[
        ("CreateDispatch", create),
        ("DeleteDispatch", delete),
        ("ListDispatch", list),
    ],
};

describe! {
    AgentDispatch CreateAgentDispatchRequest DeleteAgentDispatchRequest
    ListAgentDispatchRequest ListAgentDispatchResponse
}

/// Maximum length of a deployment name, as in LiveKit.
const DEPLOYMENT_BYTES_MAX: usize = 64;

/// The dispatches that a request names.
struct Selection {
    room: RoomName,
    /// The id of the agent dispatch. An empty id selects all dispatches of the room.
    id: DispatchId,
}

fn create(request: &ApiRequest<'_>, ids: &mut IdSource) -> Result<Call, ApiError> {
    let body: proto::CreateAgentDispatchRequest = request.read()?;
    let room = request.require_admin(&body.room)?;
    check_deployment(&body.deployment)?;
    request.check_metadata(&body.metadata)?;
    request.check_attributes(&body.attributes)?;
    let id = DispatchId(format!("AD_{:016x}", request.id_bits(ids)));
    let create = request.default_room(body.room, ids)?;
    let command = AgentCommand::CreateDispatch {
        room: room.clone(),
        create: request.config.auto_create.then_some(create),
        id: id.clone(),
        dispatches_max: request.config.limits.dispatches_max,
        request: agent_request(proto::RoomAgentDispatch {
            agent_name: body.agent_name,
            metadata: body.metadata,
            restart_policy: body.restart_policy,
            deployment: body.deployment,
            attributes: body.attributes,
            ..Default::default()
        }),
    };
    Selection { room, id }.propose(request, command)
}

/// Applies LiveKit's rules for deployment names.
fn check_deployment(name: &str) -> Result<(), ApiError> {
    if name.contains(|c: char| c == '_' || c == ' ' || c.is_ascii_control()) {
        let text = "a deployment name cannot contain underscores, spaces or control characters";
        return Err(ApiError::new(Code::InvalidArgument, text));
    }
    check_size("deployment name", name.len(), DEPLOYMENT_BYTES_MAX)
}

fn delete(request: &ApiRequest<'_>, _: &mut IdSource) -> Result<Call, ApiError> {
    let body: proto::DeleteAgentDispatchRequest = request.read()?;
    let room = request.require_admin(&body.room)?;
    let id = DispatchId(body.dispatch_id);
    let command = AgentCommand::DeleteDispatch(room.clone(), id.clone());
    Selection { room, id }.propose(request, command)
}

/// Handles `ListDispatch`, which returns an empty list for an unknown id.
fn list(request: &ApiRequest<'_>, _: &mut IdSource) -> Result<Call, ApiError> {
    let body: proto::ListAgentDispatchRequest = request.read()?;
    let selection = Selection {
        room: request.require_admin(&body.room)?,
        id: body.dispatch_id.into(),
    };
    request.query(Scope::Room(selection.room.clone()), move |context| {
        Ok(proto::ListAgentDispatchResponse {
            agent_dispatches: selection.find(context),
        })
    })
}

impl Selection {
    /// Proposes `command`, and responds with the dispatch. A deleted one is shown as it was before.
    fn propose(self, request: &ApiRequest<'_>, command: AgentCommand) -> Result<Call, ApiError> {
        request.change(Scope::Room(self.room.clone()), move |context| {
            let before = self.find(context).pop();
            Step::propose(command, move |context| {
                Ok(Step::Done(proto::AgentDispatch {
                    id: self.id.to_string(),
                    room: self.room.name().to_owned(),
                    ..self.find(context).pop().or(before).unwrap_or_default()
                }))
            })
        })
    }

    fn find(&self, context: Context<'_>) -> Vec<proto::AgentDispatch> {
        let Some(room) = context.state.rooms.get(&self.room) else {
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
                        context.config,
                    )
                });
            let body = &dispatch.request;
            proto::AgentDispatch {
                id: dispatch_id.to_string(),
                agent_name: body.agent_name.clone(),
                room: room.name.name().to_owned(),
                metadata: body.metadata.clone(),
                state: Some(proto::AgentDispatchState {
                    jobs: jobs.collect(),
                    created_at: nanos(dispatch.created_at),
                    ..Default::default()
                }),
                restart_policy: body.never_restarts.into(),
                deployment: body.deployment.clone(),
                attributes: body.attributes.clone().into_iter().collect(),
                ..Default::default()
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
