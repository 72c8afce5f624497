//! Admin RPCs for projects and their settings. [`keys`] and [`webhooks`] have those for a project's records.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use flotilla_model::State;
use flotilla_model::catalog::{CatalogCommand, EntryKind, Value};
use flotilla_model::id::ProjectId;
use flotilla_model::project::{Limits, Project};
use flotilla_model::sealed::Sealed;
use flotilla_signal::config::parse_presets;
use tonic::Status;
use tracing::info;

use super::access::Access;
use super::convert::count;
use super::page::Pager;
use super::proto;
use super::service::AdminService;

mod keys;
mod webhooks;

/// Maximum length of the name of a project or a token.
const NAME_LEN_MAX: usize = 64;

/// Refuses a name that a shell, a header or a log would have to escape.
pub(super) fn check_name(name: &str) -> Result<(), Status> {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "._-@".contains(letter);
    if name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.len() <= NAME_LEN_MAX
        && name.chars().all(is_plain)
    {
        return Ok(());
    }
    Err(Status::invalid_argument(format!(
        "a name has 1 to {NAME_LEN_MAX} ASCII letters, digits and `._-@`, and begins with a letter or a digit"
    )))
}

fn check_project_name(name: &str) -> Result<(), Status> {
    if name == ProjectId::DEFAULT_NAME || name.starts_with(ProjectId::PREFIX) {
        return Err(Status::invalid_argument(
            "the name `default` and those that begin with `p_` are reserved",
        ));
    }
    check_name(name)
}

fn record_of<'a>(state: &'a State, id: &ProjectId) -> Result<&'a Project, Status> {
    if id.is_default() {
        return Err(Status::failed_precondition(
            "the configuration file defines the default project",
        ));
    }
    (state.project(id))
        .ok_or_else(|| Status::not_found(format!("project {:?} does not exist", id.as_str())))
}

impl AdminService {
    /// Returns a state with all acknowledged changes of the catalog, also those of the other reachable regions.
    pub(super) async fn read_catalog(&self) -> Result<Arc<State>, Status> {
        let read = self.remote().read().await;
        read.map_err(|error| Status::unavailable(format!("the call had no effect: {error}")))
    }

    /// Commits a change, and returns once each reachable node of the region acts on it.
    pub(super) async fn change_catalog(&self, change: CatalogCommand) -> Result<(), Status> {
        if self.context.is_starting.load(Ordering::Relaxed) {
            return Err(super::Starting(crate::api::health::STARTING.to_owned()).into());
        }
        let copy = self.context.late.catalog.get();
        if let Some(copy) = copy {
            copy.prepare(&change)
                .await
                .map_err(|error| Status::failed_precondition(error.msg))?;
        }
        self.execute(change.into()).await?;
        if let Some(copy) = copy {
            copy.confirm()
                .await
                .map_err(|error| Status::unavailable(error.msg))?;
        }
        // The leader holds changes back from idle nodes. Any linearizable read makes one fetch them.
        let state = self.context.group.state();
        let nodes = state.nodes.values().filter(|node| !node.state.is_lost());
        let read = || proto::ListRequest {
            page: Some(proto::Page {
                size: 1,
                ..Default::default()
            }),
            ..Default::default()
        };
        let nodes = nodes.map(|node| node.id).collect();
        self.ask_others(nodes, |mut client| async move {
            client.list_ingresses(read()).await
        })
        .await;
        Ok(())
    }

    fn describe(&self, state: &State, id: &ProjectId) -> proto::Project {
        let default = Project {
            name: ProjectId::DEFAULT_NAME.to_owned(),
            may_reach_private_addresses: true,
            may_use_workers: true,
            ..Project::default()
        };
        let project = state.project(id).cloned().unwrap_or(default);
        let presets = self.context.cipher.open::<String>(&project.presets);
        let presets = presets.and_then(|json| parse_presets(&json).ok());
        proto::Project {
            id: id.to_string(),
            name: project.name,
            suspended: project.is_suspended,
            auto_create: project.auto_create,
            remote_unmute: project.remote_unmute,
            user_data_recording: project.user_data_recording,
            room_presets: presets.unwrap_or_default().into_keys().collect(),
            max_participants: project.limits.participants,
            max_rooms: project.limits.rooms,
            max_recordings: project.limits.recordings,
            max_state_bytes: project.limits.state_bytes,
            max_changes_per_second: project.limits.changes_per_second,
            allow_private_addresses: project.may_reach_private_addresses,
            allow_workers: project.may_use_workers,
            sip_numbers: project.sip_numbers,
            participants: state.participants_of(id),
            rooms: count(state.rooms_in(id).count()),
            recordings: count(state.recordings_in(id)),
            state_bytes: self.context.group.state_bytes_of(id) as u64,
        }
    }

    pub(super) async fn projects(
        &self,
        access: &Access,
        request: &proto::ListRequest,
    ) -> Result<proto::ListProjectsResponse, Status> {
        let pager = Pager::new(request.page.as_ref())?;
        let state = self.applied(request.consistency).await?.state;
        let default = ProjectId::DEFAULT;
        let others = state.projects().map(|one| (&*one.name, &one.id));
        // The empty name puts the default project first.
        let mut all = Vec::from_iter(others.chain([("", &default)]).filter(|(name, id)| {
            access.project().is_none_or(|own| own == *id)
                && pager.is_after(&[name, id.as_str()])
                && pager.matches(&[name, id.as_str()])
        }));
        all.sort_unstable();
        let entries = all.into_iter().map(|(name, id)| {
            (
                vec![name.to_owned(), id.to_string()],
                self.describe(&state, id),
            )
        });
        let (projects, next_page_token) = pager.take(entries);
        Ok(proto::ListProjectsResponse {
            projects,
            next_page_token,
        })
    }

    pub(super) async fn project(&self, id: &ProjectId) -> Result<proto::Project, Status> {
        self.catch_up().await;
        Ok(self.describe(&self.context.group.state(), id))
    }

    pub(super) async fn new_project(
        &self,
        request: proto::CreateProjectRequest,
    ) -> Result<proto::Project, Status> {
        check_project_name(&request.name)?;
        self.read_catalog().await?;
        let id = ProjectId::generate(rand::random());
        let project = Project {
            id: id.clone(),
            name: request.name.clone(),
            ..Project::default()
        };
        self.change_catalog(CatalogCommand::Create(Value::Project(project)))
            .await?;
        info!(project = %id, name = request.name, "project created by an operator");
        Ok(self.describe(&self.context.group.state(), &id))
    }

    async fn edit_project(
        &self,
        (id, is_by_operator): (&ProjectId, bool),
        edit: impl FnOnce(&mut Project),
    ) -> Result<proto::Project, Status> {
        let state = self.read_catalog().await?;
        let mut project = record_of(&state, id)?.clone();
        edit(&mut project);
        if is_by_operator {
            project.governed_at = self.context.group.time().above(Some(project.governed_at));
        }
        let value = Value::Project(project);
        let written_at = state.entry(&value.key()).map(|entry| entry.written_at);
        self.change_catalog(CatalogCommand::Replace(
            value,
            written_at.unwrap_or_default(),
        ))
        .await?;
        Ok(self.describe(&self.context.group.state(), id))
    }

    pub(super) async fn change_project(
        &self,
        access: &Access,
        (id, request): (ProjectId, proto::UpdateProjectRequest),
    ) -> Result<proto::Project, Status> {
        let own = proto::UpdateProjectRequest {
            auto_create: request.auto_create,
            remote_unmute: request.remote_unmute,
            user_data_recording: request.user_data_recording,
            room_presets: request.room_presets.clone(),
            ..Default::default()
        };
        if request != own && !access.is_operator() {
            return Err(Status::permission_denied(
                "limits, permissions and numbers need an admin of all projects",
            ));
        }
        let presets = request
            .room_presets
            .as_ref()
            .map(|json| match parse_presets(json) {
                Ok(presets) if presets.is_empty() => Ok(Sealed::default()),
                Ok(_) => Ok(self.context.cipher.seal(json)),
                Err(why) => Err(Status::invalid_argument(format!(
                    "the room presets are not valid: {why}"
                ))),
            });
        let presets = presets.transpose()?;
        let edit = |project: &mut Project| {
            let limits = project.limits;
            project.limits = Limits {
                participants: request.max_participants.unwrap_or(limits.participants),
                rooms: request.max_rooms.unwrap_or(limits.rooms),
                recordings: request.max_recordings.unwrap_or(limits.recordings),
                state_bytes: request.max_state_bytes.unwrap_or(limits.state_bytes),
                changes_per_second: request
                    .max_changes_per_second
                    .unwrap_or(limits.changes_per_second),
            };
            project.auto_create = request.auto_create.or(project.auto_create);
            project.remote_unmute = request.remote_unmute.or(project.remote_unmute);
            project.user_data_recording =
                request.user_data_recording.or(project.user_data_recording);
            project.may_reach_private_addresses = request
                .allow_private_addresses
                .unwrap_or(project.may_reach_private_addresses);
            project.may_use_workers = request.allow_workers.unwrap_or(project.may_use_workers);
            if let Some(presets) = presets {
                project.presets = presets;
            }
            if let Some(given) = request.sip_numbers {
                project.sip_numbers = given.numbers;
            }
        };
        let project = self.edit_project((&id, access.is_operator()), edit).await?;
        info!(project = %id, "project changed by an operator");
        Ok(project)
    }

    pub(super) async fn set_suspended(
        &self,
        id: &ProjectId,
        is_suspended: bool,
    ) -> Result<proto::Project, Status> {
        let project = self
            .edit_project((id, true), |project| project.is_suspended = is_suspended)
            .await?;
        info!(project = %id, is_suspended, "project changed by an operator");
        Ok(project)
    }

    pub(super) async fn end_project(
        &self,
        (id, request): (ProjectId, proto::DeleteProjectRequest),
    ) -> Result<proto::Project, Status> {
        let state = self.read_catalog().await?;
        let is_suspended = record_of(&state, &id)?.is_suspended;
        let last = self.describe(&state, &id);
        // A region does not know the projects of the rooms that only other regions store.
        let calls = match last.rooms {
            0 if state.regions.others().next().is_none() || is_suspended => None,
            0 => Some("may have calls in other regions".to_owned()),
            rooms => Some(format!("has open rooms ({rooms})")),
        };
        if let Some(calls) = calls
            && !request.end_calls
        {
            return Err(Status::aborted(format!(
                "project {} {calls}, which its deletion ends",
                last.name
            )));
        }
        self.change_catalog(CatalogCommand::Delete(
            EntryKind::Project.key(id.as_str().into()),
        ))
        .await?;
        info!(project = %id, name = last.name, "project deleted by an operator");
        Ok(last)
    }
}
