//! The gRPC methods of the admin service. Each delegates to a sibling module.

use flotilla_model::id::{ProjectId, RoomName};
use flotilla_raft::Applied;
use futures_util::stream::BoxStream;
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use super::access::{Access, scoped};
use super::proto::admin_server::Admin;
use super::stream::{Changes, Streams};
use super::{AdminContext, error, proto};

/// By this time, the held changes have arrived even without a read.
const CATCH_UP_TIMEOUT: std::time::Duration = std::time::Duration::from_millis(300);

/// Size of one message of a backup. gRPC clients accept 4 MiB by default.
const BACKUP_CHUNK_BYTES: usize = 1 << 20;

/// The fully qualified name of the gRPC service.
pub(super) const NAME: &str = "flotilla.admin.v1.Admin";

pub(super) struct AdminService {
    pub(super) context: AdminContext,
    pub(super) streams: Streams,
}

impl AdminService {
    /// Creates the service. Watch streams end when `stopping` becomes true.
    pub(super) fn new(context: AdminContext, stopping: watch::Receiver<bool>) -> Self {
        Self {
            context,
            streams: Streams::new(stopping),
        }
    }

    /// Fetches the changes that the leader holds back for this node. Without a quorum, it gives up after
    /// [`CATCH_UP_TIMEOUT`].
    pub(super) async fn catch_up(&self) {
        let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, self.context.group.read()).await;
    }

    /// Returns the applied state. Unless `consistency` allows stale reads, it first waits for a
    /// linearizable read.
    pub(super) async fn applied(&self, consistency: i32) -> Result<Applied, Status> {
        match proto::Consistency::try_from(consistency) {
            Ok(proto::Consistency::Stale) => {}
            Ok(proto::Consistency::Unspecified | proto::Consistency::Linearizable) => {
                let read = self.context.group.read().await;
                read.map_err(|error| error::of_read(&error))?;
            }
            Err(_) => return Err(Status::invalid_argument("unknown consistency")),
        }
        Ok(self.context.group.applied())
    }

    pub(super) fn position(&self, applied: &Applied) -> Option<proto::Position> {
        Some(proto::Position {
            node: self.context.node.0,
            log_index: applied.log_index.unwrap_or(0),
            revision: applied.state.revision.0,
            applied_at_ms: applied.at.0,
        })
    }

    /// Returns the applied Raft log position, which covers every proposal that has completed on
    /// this node.
    pub(super) fn position_now(&self) -> Option<proto::Position> {
        self.position(&self.context.group.applied())
    }
}

/// Rejects an empty required field.
pub(super) fn required<'a>(what: &str, value: &'a str) -> Result<&'a str, Status> {
    if value.is_empty() {
        return Err(Status::invalid_argument(format!("{what} is needed")));
    }
    Ok(value)
}

/// Returns the room that a request must name.
pub(super) fn required_room(project: &ProjectId, name: &str) -> Result<RoomName, Status> {
    Ok(RoomName::new(project, required("room", name)?))
}

#[tonic::async_trait]
impl Admin for AdminService {
    type WatchStream = Changes;
    type BackupStream = BoxStream<'static, Result<proto::BackupResponse, Status>>;

    async fn backup(
        &self,
        _request: Request<proto::BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        let (bytes, _) = self.context.take_backup().await?;
        tracing::info!(bytes = bytes.len(), "backup taken by an operator");
        let chunks = (0..bytes.len())
            .step_by(BACKUP_CHUNK_BYTES)
            .map(move |start| {
                let chunk = bytes.slice(start..bytes.len().min(start + BACKUP_CHUNK_BYTES));
                Ok(proto::BackupResponse { chunk })
            });
        Ok(Response::new(Box::pin(tokio_stream::iter(chunks))))
    }

    async fn get_status(
        &self,
        _request: Request<proto::GetStatusRequest>,
    ) -> Result<Response<proto::GetStatusResponse>, Status> {
        Ok(Response::new(self.status().await))
    }

    async fn get_node_report(
        &self,
        _request: Request<proto::GetNodeReportRequest>,
    ) -> Result<Response<proto::GetNodeReportResponse>, Status> {
        Ok(Response::new(self.report()))
    }

    async fn list_nodes(
        &self,
        request: Request<proto::ListNodesRequest>,
    ) -> Result<Response<proto::ListNodesResponse>, Status> {
        self.nodes(request.into_inner()).await.map(Response::new)
    }

    async fn list_rooms(
        &self,
        request: Request<proto::ListRoomsRequest>,
    ) -> Result<Response<proto::ListRoomsResponse>, Status> {
        self.rooms(scoped(request)).await.map(Response::new)
    }

    async fn get_room(
        &self,
        request: Request<proto::GetRoomRequest>,
    ) -> Result<Response<proto::GetRoomResponse>, Status> {
        self.room(scoped(request)).await.map(Response::new)
    }

    async fn list_participants(
        &self,
        request: Request<proto::ListParticipantsRequest>,
    ) -> Result<Response<proto::ListParticipantsResponse>, Status> {
        self.participants(scoped(request)).await.map(Response::new)
    }

    async fn get_participant_stats(
        &self,
        request: Request<proto::GetParticipantStatsRequest>,
    ) -> Result<Response<proto::GetParticipantStatsResponse>, Status> {
        self.participant_stats(scoped(request))
            .await
            .map(Response::new)
    }

    async fn check_nodes(
        &self,
        _request: Request<proto::CheckNodesRequest>,
    ) -> Result<Response<proto::CheckNodesResponse>, Status> {
        Ok(Response::new(self.node_checks().await))
    }

    async fn list_tracks(
        &self,
        request: Request<proto::ListTracksRequest>,
    ) -> Result<Response<proto::ListTracksResponse>, Status> {
        self.tracks(scoped(request)).await.map(Response::new)
    }

    async fn list_audience(
        &self,
        request: Request<proto::ListAudienceRequest>,
    ) -> Result<Response<proto::ListAudienceResponse>, Status> {
        Ok(Response::new(self.audience(scoped(request))))
    }

    async fn list_routes(
        &self,
        request: Request<proto::ListRoutesRequest>,
    ) -> Result<Response<proto::ListRoutesResponse>, Status> {
        self.routes(scoped(request)).await.map(Response::new)
    }

    async fn get_state_hash(
        &self,
        request: Request<proto::GetStateHashRequest>,
    ) -> Result<Response<proto::GetStateHashResponse>, Status> {
        self.state_hash(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn list_takeovers(
        &self,
        request: Request<proto::ListTakeoversRequest>,
    ) -> Result<Response<proto::ListTakeoversResponse>, Status> {
        self.takeovers(scoped(request)).map(Response::new)
    }

    async fn list_viewers(
        &self,
        request: Request<proto::ListViewersRequest>,
    ) -> Result<Response<proto::ListViewersResponse>, Status> {
        self.viewers(scoped(request)).await.map(Response::new)
    }

    async fn get_participant(
        &self,
        request: Request<proto::GetParticipantRequest>,
    ) -> Result<Response<proto::GetParticipantResponse>, Status> {
        self.participant(scoped(request)).await.map(Response::new)
    }

    async fn list_recent_takeovers(
        &self,
        request: Request<proto::ListRecentTakeoversRequest>,
    ) -> Result<Response<proto::ListRecentTakeoversResponse>, Status> {
        self.recent_takeovers(scoped(request))
            .await
            .map(Response::new)
    }

    async fn list_agent_workers(
        &self,
        request: Request<proto::ListRequest>,
    ) -> Result<Response<proto::ListAgentWorkersResponse>, Status> {
        self.agent_workers(scoped(request)).await.map(Response::new)
    }

    async fn list_agent_jobs(
        &self,
        request: Request<proto::ListRequest>,
    ) -> Result<Response<proto::ListAgentJobsResponse>, Status> {
        self.agent_jobs(scoped(request)).await.map(Response::new)
    }

    async fn list_ingresses(
        &self,
        request: Request<proto::ListRequest>,
    ) -> Result<Response<proto::ListIngressesResponse>, Status> {
        self.ingresses(scoped(request)).await.map(Response::new)
    }

    async fn list_egresses(
        &self,
        request: Request<proto::ListRequest>,
    ) -> Result<Response<proto::ListEgressesResponse>, Status> {
        self.egresses(scoped(request)).await.map(Response::new)
    }

    async fn mute_track(
        &self,
        request: Request<proto::MuteTrackRequest>,
    ) -> Result<Response<proto::MuteTrackResponse>, Status> {
        self.mute(scoped(request)).await.map(Response::new)
    }

    async fn list_webhooks(
        &self,
        request: Request<proto::ListWebhooksRequest>,
    ) -> Result<Response<proto::ListWebhooksResponse>, Status> {
        self.webhooks(scoped(request)).await.map(Response::new)
    }

    async fn resend_webhooks(
        &self,
        request: Request<proto::ResendWebhooksRequest>,
    ) -> Result<Response<proto::ResendWebhooksResponse>, Status> {
        self.resend(scoped(request)).await.map(Response::new)
    }

    async fn watch(
        &self,
        request: Request<proto::WatchRequest>,
    ) -> Result<Response<Changes>, Status> {
        // A watcher that reconnects must not get an older state than it has.
        if self
            .context
            .is_starting
            .load(std::sync::atomic::Ordering::Relaxed)
        {
            return Err(super::Starting(crate::api::health::STARTING.to_owned()).into());
        }
        self.catch_up().await;
        self.changes(Access::of(&request), scoped(request))
            .map(Response::new)
    }

    async fn trigger_snapshot(
        &self,
        request: Request<proto::TriggerSnapshotRequest>,
    ) -> Result<Response<proto::TriggerSnapshotResponse>, Status> {
        let built = self.build_snapshot(request.into_inner()).await;
        built.map(Response::new)
    }

    async fn transfer_leader(
        &self,
        request: Request<proto::TransferLeaderRequest>,
    ) -> Result<Response<proto::TransferLeaderResponse>, Status> {
        self.move_leader(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn add_node(
        &self,
        request: Request<proto::AddNodeRequest>,
    ) -> Result<Response<proto::AddNodeResponse>, Status> {
        self.add_learner(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn list_regions(
        &self,
        request: Request<proto::ListRegionsRequest>,
    ) -> Result<Response<proto::ListRegionsResponse>, Status> {
        self.regions(request.into_inner()).await.map(Response::new)
    }

    async fn set_region_status(
        &self,
        request: Request<proto::SetRegionStatusRequest>,
    ) -> Result<Response<proto::SetRegionStatusResponse>, Status> {
        self.set_status(&request.into_inner())
            .await
            .map(Response::new)
    }

    async fn drain_node(
        &self,
        request: Request<proto::DrainNodeRequest>,
    ) -> Result<Response<proto::DrainNodeResponse>, Status> {
        self.drain(&request.into_inner()).await.map(Response::new)
    }

    async fn resume_node(
        &self,
        request: Request<proto::ResumeNodeRequest>,
    ) -> Result<Response<proto::ResumeNodeResponse>, Status> {
        self.resume(&request.into_inner()).await.map(Response::new)
    }

    async fn remove_node(
        &self,
        request: Request<proto::RemoveNodeRequest>,
    ) -> Result<Response<proto::RemoveNodeResponse>, Status> {
        self.remove_member(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn close_room(
        &self,
        request: Request<proto::CloseRoomRequest>,
    ) -> Result<Response<proto::CloseRoomResponse>, Status> {
        self.end_room(scoped(request)).await.map(Response::new)
    }

    async fn remove_participant(
        &self,
        request: Request<proto::RemoveParticipantRequest>,
    ) -> Result<Response<proto::RemoveParticipantResponse>, Status> {
        self.evict_participant(scoped(request))
            .await
            .map(Response::new)
    }

    async fn list_sessions(
        &self,
        request: Request<proto::ListSessionsRequest>,
    ) -> Result<Response<proto::ListSessionsResponse>, Status> {
        self.sessions(scoped(request)).await.map(Response::new)
    }

    async fn get_session(
        &self,
        request: Request<proto::GetSessionRequest>,
    ) -> Result<Response<proto::GetSessionResponse>, Status> {
        self.session(scoped(request)).await.map(Response::new)
    }

    async fn list_session_participants(
        &self,
        request: Request<proto::ListSessionParticipantsRequest>,
    ) -> Result<Response<proto::ListSessionParticipantsResponse>, Status> {
        self.session_participants(scoped(request))
            .await
            .map(Response::new)
    }

    async fn list_session_events(
        &self,
        request: Request<proto::ListSessionEventsRequest>,
    ) -> Result<Response<proto::ListSessionEventsResponse>, Status> {
        self.session_events(scoped(request))
            .await
            .map(Response::new)
    }

    async fn get_conversation(
        &self,
        request: Request<proto::GetConversationRequest>,
    ) -> Result<Response<proto::GetConversationResponse>, Status> {
        self.conversation(scoped(request)).await.map(Response::new)
    }

    async fn list_agent_records(
        &self,
        request: Request<proto::ListAgentRecordsRequest>,
    ) -> Result<Response<proto::ListAgentRecordsResponse>, Status> {
        self.agent_records(scoped(request)).await.map(Response::new)
    }

    async fn get_agent_delays(
        &self,
        request: Request<proto::GetAgentDelaysRequest>,
    ) -> Result<Response<proto::GetAgentDelaysResponse>, Status> {
        self.agent_delays(scoped(request)).await.map(Response::new)
    }

    async fn get_usage(
        &self,
        request: Request<proto::GetUsageRequest>,
    ) -> Result<Response<proto::GetUsageResponse>, Status> {
        self.usage(scoped(request)).await.map(Response::new)
    }

    async fn erase(
        &self,
        request: Request<proto::EraseRequest>,
    ) -> Result<Response<proto::EraseResponse>, Status> {
        self.erase_subject(scoped(request)).await.map(Response::new)
    }

    async fn get_access(
        &self,
        request: Request<proto::GetAccessRequest>,
    ) -> Result<Response<proto::GetAccessResponse>, Status> {
        Ok(Response::new(super::tokens::describe_access(
            &self.context.group.state(),
            &Access::of(&request),
        )))
    }

    async fn list_projects(
        &self,
        request: Request<proto::ListRequest>,
    ) -> Result<Response<proto::ListProjectsResponse>, Status> {
        self.projects(&Access::of(&request), request.get_ref())
            .await
            .map(Response::new)
    }

    async fn get_project(
        &self,
        request: Request<proto::GetProjectRequest>,
    ) -> Result<Response<proto::Project>, Status> {
        self.project(&scoped(request).0).await.map(Response::new)
    }

    async fn create_project(
        &self,
        request: Request<proto::CreateProjectRequest>,
    ) -> Result<Response<proto::Project>, Status> {
        self.new_project(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn update_project(
        &self,
        request: Request<proto::UpdateProjectRequest>,
    ) -> Result<Response<proto::Project>, Status> {
        self.change_project(&Access::of(&request), scoped(request))
            .await
            .map(Response::new)
    }

    async fn suspend_project(
        &self,
        request: Request<proto::SuspendProjectRequest>,
    ) -> Result<Response<proto::Project>, Status> {
        self.set_suspended(&scoped(request).0, true)
            .await
            .map(Response::new)
    }

    async fn resume_project(
        &self,
        request: Request<proto::ResumeProjectRequest>,
    ) -> Result<Response<proto::Project>, Status> {
        self.set_suspended(&scoped(request).0, false)
            .await
            .map(Response::new)
    }

    async fn delete_project(
        &self,
        request: Request<proto::DeleteProjectRequest>,
    ) -> Result<Response<proto::Project>, Status> {
        self.end_project(scoped(request)).await.map(Response::new)
    }

    async fn create_api_key(
        &self,
        request: Request<proto::CreateApiKeyRequest>,
    ) -> Result<Response<proto::ApiKey>, Status> {
        self.new_key(scoped(request)).await.map(Response::new)
    }

    async fn list_api_keys(
        &self,
        request: Request<proto::ListApiKeysRequest>,
    ) -> Result<Response<proto::ListApiKeysResponse>, Status> {
        self.api_keys(scoped(request)).await.map(Response::new)
    }

    async fn delete_api_key(
        &self,
        request: Request<proto::DeleteApiKeyRequest>,
    ) -> Result<Response<proto::ApiKey>, Status> {
        self.end_key(scoped(request)).await.map(Response::new)
    }

    async fn add_project_webhook(
        &self,
        request: Request<proto::AddProjectWebhookRequest>,
    ) -> Result<Response<proto::ProjectWebhook>, Status> {
        self.new_webhook(scoped(request)).await.map(Response::new)
    }

    async fn list_project_webhooks(
        &self,
        request: Request<proto::ListProjectWebhooksRequest>,
    ) -> Result<Response<proto::ListProjectWebhooksResponse>, Status> {
        self.project_webhooks(scoped(request))
            .await
            .map(Response::new)
    }

    async fn test_project_webhook(
        &self,
        request: Request<proto::TestProjectWebhookRequest>,
    ) -> Result<Response<proto::TestProjectWebhookResponse>, Status> {
        self.test_webhook(scoped(request)).await.map(Response::new)
    }

    async fn delete_project_webhook(
        &self,
        request: Request<proto::DeleteProjectWebhookRequest>,
    ) -> Result<Response<proto::ProjectWebhook>, Status> {
        self.end_webhook(scoped(request)).await.map(Response::new)
    }

    async fn create_admin_token(
        &self,
        request: Request<proto::CreateAdminTokenRequest>,
    ) -> Result<Response<proto::AdminToken>, Status> {
        self.new_token(&Access::of(&request), request.get_ref())
            .await
            .map(Response::new)
    }

    async fn list_admin_tokens(
        &self,
        request: Request<proto::ListAdminTokensRequest>,
    ) -> Result<Response<proto::ListAdminTokensResponse>, Status> {
        self.admin_tokens(&Access::of(&request), request.get_ref())
            .await
            .map(Response::new)
    }

    async fn delete_admin_token(
        &self,
        request: Request<proto::DeleteAdminTokenRequest>,
    ) -> Result<Response<proto::AdminToken>, Status> {
        self.end_token(&Access::of(&request), request.get_ref())
            .await
            .map(Response::new)
    }
}
