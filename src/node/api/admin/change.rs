//! Admin RPCs that change the cluster.

use flotilla_control::drain;
use flotilla_model::State;
use flotilla_model::cluster::NodeState;
use flotilla_model::command::{Command, Rejection, Reply};
use flotilla_model::id::{Identity, NodeId, ProjectId, UnixMillis};
use flotilla_model::participant::{LeaveReason, Participant};
use flotilla_raft::{CompactError, Member, ProposeError};
use tonic::Status;
use tracing::info;

use super::read::log_id;
use super::service::{AdminService, required, required_room};
use super::{error, proto};
use crate::executor::{Durability, ExecuteError, Executor};
use crate::proposal::new_request;
use crate::regions::Remote;

impl AdminService {
    pub(super) async fn build_snapshot(
        &self,
        request: proto::TriggerSnapshotRequest,
    ) -> Result<proto::TriggerSnapshotResponse, Status> {
        let group = &self.context.group;
        let snapshot = group.compact(request.purge_log).await;
        let snapshot = snapshot.map_err(|error| match error {
            CompactError::Proposal(error) => error::of_proposal(&error),
            error => Status::deadline_exceeded(error.to_string()),
        })?;
        info!(
            purges = request.purge_log,
            "snapshot built, as an operator asked"
        );
        Ok(proto::TriggerSnapshotResponse {
            position: self.position_now(),
            snapshot: snapshot.map(log_id),
            purged: group.status().purged.map(log_id),
        })
    }

    pub(super) async fn move_leader(
        &self,
        request: proto::TransferLeaderRequest,
    ) -> Result<proto::TransferLeaderResponse, Status> {
        let to = node_id(request.node)?;
        let group = &self.context.group;
        let moved = group.transfer_leader(to).await;
        moved.map_err(|error| error::of_change(&error))?;
        info!(node = %to, "leader moved by an operator");
        Ok(proto::TransferLeaderResponse {
            position: self.position_now(),
            leader: to.0,
            term: group.status().term,
        })
    }

    pub(super) async fn add_learner(
        &self,
        request: proto::AddNodeRequest,
    ) -> Result<proto::AddNodeResponse, Status> {
        let node = node_id(request.node)?;
        let address = required("cluster_address", &request.cluster_address)?.to_owned();
        if request.incarnation == 0 {
            return Err(Status::invalid_argument(
                "incarnation is needed: the file `raft/incarnation` in the node's data directory holds it. \
                 A node that runs joins by itself (`flotilla cluster join`)",
            ));
        }
        let member = Member {
            address,
            incarnation: request.incarnation,
        };
        let added = self.context.group.add_learner(node, member).await;
        added.map_err(|error| error::of_change(&error))?;
        info!(%node, "node added by an operator");
        Ok(proto::AddNodeResponse {
            position: self.position_now(),
        })
    }

    pub(super) async fn drain(
        &self,
        request: &proto::DrainNodeRequest,
    ) -> Result<proto::DrainNodeResponse, Status> {
        let node = node_id(request.node)?;
        if !drain::has_successor(&self.context.group.state(), node) {
            return Err(Status::failed_precondition(format!(
                "node {node} cannot be drained: no other node of its region serves"
            )));
        }
        self.set_state(node, NodeState::Draining).await?;
        info!(%node, "node drained by an operator");
        Ok(proto::DrainNodeResponse {
            position: self.position_now(),
        })
    }

    pub(super) async fn resume(
        &self,
        request: &proto::ResumeNodeRequest,
    ) -> Result<proto::ResumeNodeResponse, Status> {
        let node = node_id(request.node)?;
        self.set_state(node, NodeState::Serving).await?;
        info!(%node, "node resumed by an operator");
        Ok(proto::ResumeNodeResponse {
            position: self.position_now(),
        })
    }

    async fn set_state(&self, node: NodeId, state: NodeState) -> Result<(), Status> {
        self.execute(Command::SetNodeState { node, state }).await?;
        Ok(())
    }

    /// Removes a node from the Raft group and then from the replicated state. This order keeps the
    /// node from registering again.
    pub(super) async fn remove_member(
        &self,
        request: proto::RemoveNodeRequest,
    ) -> Result<proto::RemoveNodeResponse, Status> {
        let node = node_id(request.node)?;
        if node == self.context.node {
            return Err(Status::failed_precondition(format!(
                "node {node} cannot remove itself: ask another node"
            )));
        }
        let group = &self.context.group;
        let was_member = group
            .status()
            .members
            .iter()
            .any(|member| member.node == node);
        if was_member {
            let removed = group.remove_node(node).await;
            removed.map_err(|error| error::of_change(&error))?;
        }
        let was_registered = match self.execute(Command::RemoveNode { node }).await {
            Ok(_) => true,
            Err(ExecuteError::Proposal(ProposeError::Rejected(Rejection::NodeNotFound))) => false,
            Err(error) => return Err(error.into()),
        };
        if !was_member && !was_registered {
            return Err(Status::not_found(format!("node {node} does not exist")));
        }
        info!(%node, "node removed by an operator");
        Ok(proto::RemoveNodeResponse {
            position: self.position_now(),
            was_member,
            was_registered,
        })
    }

    pub(super) async fn end_room(
        &self,
        (project, request): (ProjectId, proto::CloseRoomRequest),
    ) -> Result<proto::CloseRoomResponse, Status> {
        let room = required_room(&project, &request.room)?;
        let reply = self
            .execute(Command::DeleteRoom { room: room.clone() })
            .await?;
        info!(%room, "room closed by an operator");
        Ok(proto::CloseRoomResponse {
            position: self.position_now(),
            room_version: reply.version.0,
        })
    }

    pub(super) async fn evict_participant(
        &self,
        (project, request): (ProjectId, proto::RemoveParticipantRequest),
    ) -> Result<proto::RemoveParticipantResponse, Status> {
        let room = required_room(&project, &request.room)?;
        let identity = Identity::from(required("identity", &request.identity)?);
        let leave = Command::Leave {
            room: room.clone(),
            identity,
            sid: None,
            reason: LeaveReason::ParticipantRemoved,
            revoke_before: self.revocation_time(request.revoke_tokens),
            epoch: None,
        };
        let removed = self.execute(leave).await;
        let was_absent = removed.is_err();
        let room_version = match removed {
            Err(error) if error.is_not_found() && request.revoke_tokens => {
                let state = self.context.group.state();
                state.rooms.get(&room).map_or(0, |room| room.version.0)
            }
            removed => removed?.version.0,
        };
        info!(
            %room,
            identity = request.identity,
            revokes_tokens = request.revoke_tokens,
            "participant removed by an operator"
        );
        Ok(proto::RemoveParticipantResponse {
            position: self.position_now(),
            room_version,
            was_absent,
        })
    }

    pub(super) async fn mute(
        &self,
        (project, request): (ProjectId, proto::MuteTrackRequest),
    ) -> Result<proto::MuteTrackResponse, Status> {
        let room = required_room(&project, &request.room)?;
        let identity = Identity::from(required("identity", &request.identity)?);
        let state = self.context.group.state();
        let publisher = state
            .rooms
            .get(&room)
            .and_then(|room| room.participants.get(&identity));
        if request.unmute && !self.may_unmute(&state, &project, publisher.map(|one| &**one)) {
            return Err(Status::failed_precondition(
                "only its publisher may unmute this track, unless room.enable_remote_unmute is set",
            ));
        }
        let command = Command::SetTrackMuted {
            room: room.clone(),
            identity,
            track: required("track", &request.track)?.into(),
            muted: !request.unmute,
        };
        let reply = self.execute(command).await?;
        info!(
            %room,
            identity = request.identity,
            track = request.track,
            muted = !request.unmute,
            "track changed by an operator"
        );
        Ok(proto::MuteTrackResponse {
            position: self.position_now(),
            room_version: reply.version.0,
        })
    }

    pub(super) fn may_unmute(
        &self,
        state: &State,
        project: &ProjectId,
        publisher: Option<&Participant>,
    ) -> bool {
        // An encoder can neither mute nor unmute itself.
        let is_encoder =
            publisher.is_some_and(|one| !one.has_signalling() || one.ingress.is_some());
        let of_project = state.project(project).and_then(|own| own.remote_unmute);
        is_encoder || of_project.unwrap_or(self.context.may_unmute)
    }

    /// Token timestamps are whole seconds. The setting alone spares those of this second, as in RoomService.
    fn revocation_time(&self, is_requested: bool) -> Option<UnixMillis> {
        let seconds = self.context.group.time().0 / 1000 + u64::from(is_requested);
        (is_requested || self.context.revokes_on_removal).then_some(UnixMillis(seconds * 1000))
    }

    pub(super) fn remote(&self) -> Remote {
        Remote::new(self.context.group.clone(), self.context.mesh.clone())
    }

    pub(super) async fn execute(&self, command: Command) -> Result<Reply, ExecuteError> {
        let executor = Executor::new(self.remote(), self.context.audience.clone());
        let restriction = command.restriction(self.context.group.time());
        if let Some(room) = command.room()
            && let Err(error) = executor.import(room).await
        {
            if let Some(restriction) = restriction {
                executor.restrict(restriction).await;
            }
            return Err(error.into());
        }
        executor
            .execute(new_request(), command, Durability::OneRegion)
            .await
    }
}

fn node_id(id: u64) -> Result<NodeId, Status> {
    if id == 0 {
        return Err(Status::invalid_argument(
            "node is needed: its number, from 1 up",
        ));
    }
    Ok(NodeId(id))
}
