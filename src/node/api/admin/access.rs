//! Decides which caller may make which admin call, and for which project.
//!
//! [`authorize`] runs on the node that the caller has reached. The methods then trust the metadata [`PROJECT`].

use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::HeaderValue;
use axum::middleware::Next;
use axum::response::Response;
use flotilla_model::id::ProjectId;
use flotilla_model::project::{AdminToken, Role};
use flotilla_raft::Group;
use tonic::Status;

/// The metadata with the name or the id of the project that a call is about.
pub const PROJECT: &str = "flotilla-project";
/// How long the search for a project waits for changes that this node has not applied yet.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// The credential of a call.
#[derive(Clone, Debug)]
pub(super) enum Access {
    /// The holder of `admin.token` or of a client certificate, or another node.
    Root,
    Named(AdminToken),
}

impl Access {
    pub(super) fn of<T>(request: &tonic::Request<T>) -> Self {
        request.extensions().get().cloned().unwrap_or(Self::Root)
    }

    pub(super) fn name(&self) -> &str {
        match self {
            Self::Root => "admin.token",
            Self::Named(token) => &token.name,
        }
    }

    pub(super) const fn role(&self) -> Role {
        match self {
            Self::Root => Role::Admin,
            Self::Named(token) => token.role,
        }
    }

    /// Returns the only project that the caller reaches, if there is such a limit.
    pub(super) const fn project(&self) -> Option<&ProjectId> {
        match self {
            Self::Root => None,
            Self::Named(token) => token.project.as_ref(),
        }
    }

    /// Whether the caller is an admin of all projects.
    pub(super) fn is_operator(&self) -> bool {
        self.role() == Role::Admin && self.project().is_none()
    }
}

/// What a method needs of its caller.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Need {
    Role(Role),
    Operator,
}

/// Whether another node may answer a method, on behalf of the one that has checked the caller.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Where {
    AnyNode,
    ThisNode,
}

/// All methods. One without a row is refused.
const METHODS: &[(Need, Where, &str)] = &[
    (
        Need::Role(Role::Viewer),
        Where::AnyNode,
        "ListRooms GetRoom ListParticipants ListViewers GetParticipant GetParticipantStats ListTracks ListRoutes \
         ListTakeovers ListRecentTakeovers ListAgentWorkers ListAgentJobs ListIngresses ListEgresses ListAudience \
         ListWebhooks ListSessions GetSession ListSessionParticipants ListSessionEvents GetUsage \
         GetAgentDelays",
    ),
    (
        Need::Role(Role::Viewer),
        Where::ThisNode,
        "GetAccess ListProjects GetProject Watch",
    ),
    (
        Need::Role(Role::Moderator),
        Where::AnyNode,
        "CloseRoom RemoveParticipant MuteTrack ResendWebhooks GetConversation ListAgentRecords",
    ),
    (
        Need::Role(Role::Admin),
        Where::ThisNode,
        "UpdateProject CreateApiKey ListApiKeys DeleteApiKey AddProjectWebhook ListProjectWebhooks \
         TestProjectWebhook DeleteProjectWebhook CreateAdminToken ListAdminTokens DeleteAdminToken Erase",
    ),
    (
        Need::Operator,
        Where::AnyNode,
        "GetStatus ListNodes GetNodeReport ListRegions GetStateHash DrainNode ResumeNode",
    ),
    (
        Need::Operator,
        Where::ThisNode,
        "CheckNodes TriggerSnapshot Backup TransferLeader AddNode RemoveNode SetRegionStatus CreateProject \
         SuspendProject ResumeProject DeleteProject",
    ),
];

fn row_of(method: &str) -> Option<(Need, Where)> {
    let mut rows = METHODS.iter();
    rows.find_map(|(need, place, names)| {
        names
            .split(' ')
            .any(|name| name == method)
            .then_some((*need, *place))
    })
}

pub(super) fn method_of(request: &Request) -> &str {
    request.uri().path().rsplit('/').next().unwrap_or_default()
}

pub(super) fn may_be_forwarded(method: &str) -> bool {
    row_of(method).is_some_and(|(_, place)| place == Where::AnyNode)
}

/// Checks the caller's role, and replaces [`PROJECT`] by the id of a project that it may reach.
pub(super) async fn authorize(
    State(group): State<Group>,
    mut request: Request,
    next: Next,
) -> Response {
    let access = request.extensions().get::<Access>().cloned();
    let method = method_of(&request).to_owned();
    let given = request.headers().get(PROJECT).map(HeaderValue::as_bytes);
    let given = String::from_utf8_lossy(given.unwrap_or_default()).into_owned();
    let checked = async {
        let access = access.ok_or_else(|| Status::unauthenticated("admin token required"))?;
        check_role(&access, &method)?;
        let project = match resolve(&group.state(), &access, &given) {
            Err(_) => {
                let _ = tokio::time::timeout(READ_TIMEOUT, group.read()).await;
                resolve(&group.state(), &access, &given)?
            }
            Ok(project) => project,
        };
        HeaderValue::try_from(project.as_str()).map_err(|error| Status::internal(error.to_string()))
    };
    match checked.await {
        Ok(project) => {
            request.headers_mut().insert(PROJECT, project);
            next.run(request).await
        }
        Err(status) => status.into_http(),
    }
}

fn check_role(access: &Access, method: &str) -> Result<(), Status> {
    let needed = match row_of(method) {
        None => return Err(Status::unimplemented(format!("no method {method:?}"))),
        Some((Need::Role(role), _)) if access.role() < role => format!("the role {role}"),
        Some((Need::Operator, _)) if !access.is_operator() => "an admin of all projects".to_owned(),
        Some(_) => return Ok(()),
    };
    Err(Status::permission_denied(format!(
        "the token {:?} may not call {method}, which needs {needed}",
        access.name()
    )))
}

/// Finds a project by its name or id. Without either, it is the caller's own, or else the default one.
pub(super) fn resolve(
    state: &flotilla_model::State,
    access: &Access,
    given: &str,
) -> Result<ProjectId, Status> {
    if given.is_empty() {
        return Ok(access.project().cloned().unwrap_or_default());
    }
    let id = ProjectId::parse(given);
    let mut found = if id.is_default() || state.project(&id).is_some() {
        vec![id]
    } else {
        let named = state.projects().filter(|one| one.name == given);
        named.map(|one| one.id.clone()).collect()
    };
    found.retain(|id| access.project().is_none_or(|own| own == id));
    match &found[..] {
        [] => Err(Status::not_found(format!(
            "project {given:?} does not exist"
        ))),
        [id] => Ok(id.clone()),
        _ => Err(Status::failed_precondition(format!(
            "two regions have each created a project {given:?}: use its id"
        ))),
    }
}

/// Returns the project that a call is about, and its message.
pub(super) fn scoped<T>(request: tonic::Request<T>) -> (ProjectId, T) {
    let id = request
        .metadata()
        .get(PROJECT)
        .and_then(|id| id.to_str().ok());
    (
        id.map(ProjectId::parse).unwrap_or_default(),
        request.into_inner(),
    )
}

/// Returns a call to another node about `project`.
pub(super) fn about<T>(project: &ProjectId, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    let id = project.as_str().parse().expect("an id is ASCII");
    request.metadata_mut().insert(PROJECT, id);
    request
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_method_has_one_row() {
        let proto = include_str!("../../proto/admin.proto").lines();
        let mut methods =
            Vec::from_iter(proto.filter_map(|line| line.strip_prefix("  rpc ")?.split('(').next()));
        let mut rows = Vec::from_iter(METHODS.iter().flat_map(|(.., names)| names.split(' ')));
        methods.sort_unstable();
        rows.sort_unstable();
        assert_eq!(methods, rows);
    }
}
