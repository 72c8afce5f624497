//! Admin RPCs for the named tokens of the admin port.

use flotilla_model::State;
use flotilla_model::catalog::{CatalogCommand, EntryKind, Value};
use flotilla_model::id::ProjectId;
use flotilla_model::project::{AdminToken, Role};
use tonic::Status;
use tracing::info;

use super::access::{Access, resolve};
use super::auth::{NAMED_PREFIX, hash_of};
use super::projects::check_name;
use super::proto;
use super::service::AdminService;
use crate::secret::random_text;

const fn role(role: Role) -> proto::AdminRole {
    match role {
        Role::Viewer => proto::AdminRole::Viewer,
        Role::Moderator => proto::AdminRole::Moderator,
        Role::Admin => proto::AdminRole::Admin,
    }
}

pub(super) fn describe_access(state: &State, access: &Access) -> proto::GetAccessResponse {
    let others = state.regions.others().map(|(region, _)| region);
    let regions = state.regions.own_name().into_iter().chain(others);
    proto::GetAccessResponse {
        regions: regions.map(ToString::to_string).collect(),
        name: access.name().to_owned(),
        role: role(access.role()).into(),
        project: access.project().map(ProjectId::to_string),
    }
}

fn describe(token: &AdminToken) -> proto::AdminToken {
    proto::AdminToken {
        name: token.name.clone(),
        role: role(token.role).into(),
        project: token.project.as_ref().map(ProjectId::to_string),
        token: String::new(),
    }
}

/// Returns the scope that a request names. Without a project, it is the caller's.
fn scope_of(state: &State, access: &Access, project: &str) -> Result<Option<ProjectId>, Status> {
    match project {
        "" => Ok(access.project().cloned()),
        given => resolve(state, access, given).map(Some),
    }
}

fn reachable<'a>(state: &'a State, access: &'a Access) -> impl Iterator<Item = &'a AdminToken> {
    (state.admin_tokens())
        .filter(|token| access.project().is_none() || token.project.as_ref() == access.project())
}

impl AdminService {
    pub(super) async fn new_token(
        &self,
        access: &Access,
        request: &proto::CreateAdminTokenRequest,
    ) -> Result<proto::AdminToken, Status> {
        check_name(&request.name)?;
        let mut roles = [Role::Viewer, Role::Moderator, Role::Admin].into_iter();
        let wanted = roles.find(|one| role(*one) == request.role());
        let token = format!("{NAMED_PREFIX}{}", random_text(44));
        let record = AdminToken {
            hash: hash_of(&token),
            name: request.name.clone(),
            role: wanted.ok_or_else(|| Status::invalid_argument("role is needed"))?,
            project: scope_of(&*self.read_catalog().await?, access, &request.project)?,
        };
        let described = describe(&record);
        self.change_catalog(CatalogCommand::Create(Value::AdminToken(record)))
            .await?;
        info!(name = described.name, role = ?described.role(), project = described.project, "admin token created by an operator");
        Ok(proto::AdminToken { token, ..described })
    }

    pub(super) async fn admin_tokens(
        &self,
        access: &Access,
        request: &proto::ListAdminTokensRequest,
    ) -> Result<proto::ListAdminTokensResponse, Status> {
        let state = self.applied(request.consistency).await?.state;
        let mut tokens = Vec::from_iter(reachable(&state, access).map(describe));
        tokens.sort_by(|one, other| (&one.project, &one.name).cmp(&(&other.project, &other.name)));
        Ok(proto::ListAdminTokensResponse { tokens })
    }

    pub(super) async fn end_token(
        &self,
        access: &Access,
        request: &proto::DeleteAdminTokenRequest,
    ) -> Result<proto::AdminToken, Status> {
        let state = self.read_catalog().await?;
        let name = &request.name;
        let scope = scope_of(&state, access, &request.project)?;
        let mut named =
            Vec::from_iter(reachable(&state, access).filter(|token| token.name == *name));
        // The name alone is enough while it tells one token.
        if scope.is_some() || named.len() > 1 && named.iter().any(|token| token.project.is_none()) {
            named.retain(|token| token.project == scope);
        }
        let first = *named
            .first()
            .ok_or_else(|| Status::not_found(format!("no admin token is called {name:?}")))?;
        if named.iter().any(|token| token.project != first.project) {
            return Err(Status::failed_precondition(format!(
                "several projects have a token {name:?}: name the project"
            )));
        }
        // Two regions may each have created one.
        for token in named {
            self.change_catalog(CatalogCommand::Delete(
                EntryKind::AdminToken.key(token.hash.clone()),
            ))
            .await?;
        }
        info!(name, project = ?first.project, "admin token deleted by an operator");
        Ok(describe(first))
    }
}
