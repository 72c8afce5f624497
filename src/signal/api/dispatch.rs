//! LiveKit's `AgentDispatchService`: asks for an agent in a room, lists such requests, and ends one.

use flotilla_model::State;
use flotilla_model::agent::{AgentCommand, JobView};
use flotilla_model::command::{Command, Rejection};
use flotilla_model::encoding::digest;
use flotilla_model::id::{DispatchId, RoomName};
use livekit_protocol as proto;

use super::{ApiError, ApiRequest, Call, check};
use crate::agent::{job_in_room, nanos};
use crate::id_source::IdSource;
use crate::room_config::agent_request;

/// The service's methods.
pub const METHODS: &[&str] = &["CreateDispatch", "DeleteDispatch", "ListDispatch"];

/// A call of this service.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DispatchCall {
    room: RoomName,
    /// Empty: all.
    id: DispatchId,
    /// What to propose; `None` for a list.
    pub command: Option<Command>,
}

pub(super) fn create(request: &ApiRequest<'_>, ids: &mut IdSource) -> Result<Call, ApiError> {
    let asked: proto::CreateAgentDispatchRequest = request.read()?;
    let room = request.require_admin(&asked.room)?;
    request.check_metadata(&asked.metadata)?;
    let bytes = asked
        .attributes
        .iter()
        .map(|(key, value)| key.len() + value.len())
        .sum();
    check(
        "attribute size",
        bytes,
        request.config.limits.attributes_bytes_max,
    )?;
    // A repeated call finds the dispatch of its first attempt.
    let id = DispatchId(format!(
        "AD_{:016x}",
        digest(&request.request_id.unwrap_or_else(|| ids.request()))
    ));
    let command = AgentCommand::CreateDispatch {
        room: room.clone(),
        create: Some(request.default_room(asked.room, ids)?).filter(|_| request.config.auto_create),
        id: id.clone(),
        request: agent_request(proto::RoomAgentDispatch {
            agent_name: asked.agent_name,
            metadata: asked.metadata,
            restart_policy: asked.restart_policy,
            deployment: asked.deployment,
            attributes: asked.attributes,
        }),
    };
    Ok(Call::Dispatch(DispatchCall {
        room,
        id,
        command: Some(command.into()),
    }))
}

pub(super) fn delete(request: &ApiRequest<'_>) -> Result<Call, ApiError> {
    let asked: proto::DeleteAgentDispatchRequest = request.read()?;
    let (room, id) = (
        request.require_admin(&asked.room)?,
        DispatchId(asked.dispatch_id),
    );
    let command = Some(AgentCommand::DeleteDispatch(room.clone(), id.clone()).into());
    Ok(Call::Dispatch(DispatchCall { room, id, command }))
}

pub(super) fn list(request: &ApiRequest<'_>) -> Result<Call, ApiError> {
    let asked: proto::ListAgentDispatchRequest = request.read()?;
    Ok(Call::Dispatch(DispatchCall {
        room: request.require_admin(&asked.room)?,
        id: asked.dispatch_id.into(),
        command: None,
    }))
}

impl DispatchCall {
    /// The response, from the states before and after the command.
    ///
    /// # Errors
    /// `not_found` for a list of one dispatch that does not exist.
    pub fn finish(
        &self,
        request: &ApiRequest<'_>,
        before: &State,
        after: &State,
    ) -> Result<Vec<u8>, ApiError> {
        let mut found = self.find(request, after);
        if self.command.is_none() {
            if found.is_empty() && !self.id.0.is_empty() {
                return Err(ApiError::rejected(&Rejection::DispatchNotFound));
            }
            return Ok(request.format.write(&proto::ListAgentDispatchResponse {
                agent_dispatches: found,
            }));
        }
        let dispatch = found.pop().unwrap_or_else(|| {
            let mut deleted = self.find(request, before).pop().unwrap_or_default();
            (deleted.id, deleted.room) = (self.id.to_string(), self.room.to_string());
            deleted.state.get_or_insert_default().deleted_at = nanos(request.now);
            deleted
        });
        Ok(request.format.write(&dispatch))
    }

    fn find(&self, request: &ApiRequest<'_>, state: &State) -> Vec<proto::AgentDispatch> {
        let Some(room) = state.rooms.get(&self.room) else {
            return Vec::new();
        };
        let wanted = room
            .services
            .dispatches
            .iter()
            .filter(|(id, _)| self.id.0.is_empty() || **id == self.id);
        let listed = wanted.map(|(dispatch_id, dispatch)| {
            let jobs = dispatch.jobs.values().map(|job| {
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
            let asked = &dispatch.request;
            proto::AgentDispatch {
                id: dispatch_id.to_string(),
                agent_name: asked.agent_name.clone(),
                room: room.name.to_string(),
                metadata: asked.metadata.clone(),
                state: Some(proto::AgentDispatchState {
                    jobs: jobs.collect(),
                    created_at: nanos(dispatch.created_at),
                    deleted_at: 0,
                }),
                restart_policy: asked.never_restarts.into(),
                deployment: asked.deployment.clone(),
                attributes: asked.attributes.clone().into_iter().collect(),
            }
        });
        listed.collect()
    }
}
