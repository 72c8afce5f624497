//! Admin RPCs that list regions and set their status.

use flotilla_model::State;
use flotilla_model::holders::BackupState;
use flotilla_model::id::Region;
use flotilla_model::region::{RegionCommand, RegionStatus};
use tonic::Status;
use tracing::info;

use super::proto;
use super::service::{AdminService, required};

impl AdminService {
    pub(super) async fn regions(
        &self,
        request: proto::ListRegionsRequest,
    ) -> Result<proto::ListRegionsResponse, Status> {
        let before = self.context.group.state();
        let answers = self.remote().synchronize_all().await;
        let applied = self.applied(request.consistency).await?;
        let state = &applied.state;
        let group = self.context.group.status();
        let own = state.nodes.get(&self.context.node).map(|node| &node.region);
        let names = own
            .into_iter()
            .chain(state.regions.others().map(|(name, _)| name));
        let regions = names.map(|name| {
            let mut region = region(state, name);
            if Some(name) == own {
                region.own = true;
                region.leader = group.leader.map(|leader| leader.0);
                region.raft_term = Some(group.term);
            } else if let Some(answer) = answers.get(name) {
                region.leader = Some(answer.leader);
                region.participants = answer.participants;
                region.raft_term = Some(answer.raft_term);
                region.import_lag = Some(
                    answer
                        .changed
                        .saturating_sub(state.regions.imported(name).0),
                );
                region.export_lag = Some(
                    before
                        .regions
                        .changed_for(name)
                        .0
                        .saturating_sub(answer.imported),
                );
            }
            region
        });
        let conflicts = state
            .regions
            .conflicts
            .iter()
            .map(|conflict| proto::Conflict {
                room: conflict.room.to_string(),
                setting: conflict.setting.clone(),
                value: conflict.value.clone(),
                written_at_ms: conflict.written_at.0,
            });
        Ok(proto::ListRegionsResponse {
            position: self.position(&applied),
            regions: regions.collect(),
            conflicts: conflicts.collect(),
        })
    }

    pub(super) async fn set_status(
        &self,
        request: &proto::SetRegionStatusRequest,
    ) -> Result<proto::SetRegionStatusResponse, Status> {
        let region = Region::from(required("region", &request.region)?);
        let status = match request.status() {
            proto::RegionStatus::Serving => RegionStatus::Serving,
            proto::RegionStatus::Failed => RegionStatus::Failed,
            proto::RegionStatus::Removed => RegionStatus::Removed,
            proto::RegionStatus::Lost | proto::RegionStatus::Unspecified => {
                return Err(Status::invalid_argument(
                    "status must be serving, failed or removed",
                ));
            }
        };
        self.remote().catch_up().await;
        let state = self.context.group.state();
        if state.regions.own.is_none() {
            return Err(Status::failed_precondition(
                "this cluster has only one region",
            ));
        }
        let term = state.region(&region).map_or(0, |record| record.term);
        let command = RegionCommand::SetStatus {
            region: region.clone(),
            term,
            status,
        };
        self.execute(command.into()).await?;
        info!(%region, status = status.name(), "an operator changed a region's status");
        Ok(proto::SetRegionStatusResponse {
            position: self.position_now(),
        })
    }
}

/// Builds a region's admin protobuf message from the replicated state.
fn region(state: &State, name: &Region) -> proto::Region {
    let record = state.regions.records.get(name);
    let report = state.regions.reports.get(name).cloned().unwrap_or_default();
    let status = match record.map(|record| record.status) {
        None | Some(RegionStatus::Serving) => proto::RegionStatus::Serving,
        Some(RegionStatus::Lost) => proto::RegionStatus::Lost,
        Some(RegionStatus::Failed) => proto::RegionStatus::Failed,
        Some(RegionStatus::Removed) => proto::RegionStatus::Removed,
    };
    let round_trips = report
        .round_trips_ms
        .iter()
        .filter(|(to, _)| state.region(to).is_ok());
    let backup_state = match state.regions.backup_state(name) {
        _ if state.regions.others().next().is_none() => proto::BackupState::Unspecified,
        BackupState::Degraded => proto::BackupState::Degraded,
        BackupState::Copying => proto::BackupState::Copying,
        BackupState::Complete => proto::BackupState::Complete,
    };
    let rooms = match &state.regions.own {
        Some(_) => state.regions.index.get(name).map_or(0, |rooms| rooms.len()),
        None => state.rooms.len(),
    };
    let text =
        |region: &Option<Region>| region.as_ref().map(ToString::to_string).unwrap_or_default();
    proto::Region {
        name: name.to_string(),
        backup: text(&report.backup),
        former_backup: text(&report.former_backup),
        backup_state: backup_state.into(),
        rooms: u32::try_from(rooms).unwrap_or(u32::MAX),
        status: status.into(),
        term: record.map_or(1, |record| record.term),
        url: report.url.clone(),
        nodes: state.nodes_in(name).map(|node| node.id.0).collect(),
        participants: state.participants_in(name),
        round_trips_ms: round_trips
            .map(|(to, time)| (to.to_string(), *time))
            .collect(),
        silent: report.silent.iter().map(ToString::to_string).collect(),
        ..proto::Region::default()
    }
}
