//! Admin RPCs for a project's webhooks.

use flotilla_control::webhooks::Outcome;
use flotilla_model::State;
use flotilla_model::catalog::{CatalogCommand, EntryKind, Value};
use flotilla_model::id::{ProjectId, RoomName};
use flotilla_model::project::ProjectWebhook;
use flotilla_model::room::RoomSummary;
use flotilla_model::webhook::{Notice, QueuedEvent, Webhook};
use flotilla_signal::id_source::format_sid;
use flotilla_signal::token::WebhookConfig;
use tonic::Status;
use tracing::info;

use crate::api::admin::proto;
use crate::api::admin::service::AdminService;

/// The room of the event that tests a webhook.
const TEST_ROOM: &str = "flotilla-webhook-test";

fn describe(one: &ProjectWebhook) -> proto::ProjectWebhook {
    let Webhook {
        receiver,
        include,
        exclude,
        ..
    } = one.webhook.clone();
    proto::ProjectWebhook {
        id: one.id.to_string(),
        url: receiver.url,
        signing_key: receiver.api_key,
        include_events: include.into_iter().collect(),
        exclude_events: exclude.into_iter().collect(),
    }
}

fn find(state: &State, project: &ProjectId, id: &str) -> Result<ProjectWebhook, Status> {
    let found = state
        .webhooks_in(project)
        .find(|one| one.id.as_str() == id)
        .cloned();
    found.ok_or_else(|| Status::not_found(format!("the project has no webhook {id:?}")))
}

impl AdminService {
    pub(in crate::api::admin) async fn new_webhook(
        &self,
        (project, request): (ProjectId, proto::AddProjectWebhookRequest),
    ) -> Result<proto::ProjectWebhook, Status> {
        let mut events = request.include_events.iter().chain(&request.exclude_events);
        if let Some(unknown) = events.find(|event| !Notice::NAMES.contains(&event.as_str())) {
            let names = Notice::NAMES.join(", ");
            return Err(Status::invalid_argument(format!(
                "no event is called {unknown:?}; there are {names}"
            )));
        }
        let config = WebhookConfig {
            url: request.url,
            signing_key: request.signing_key,
            filter_params: Default::default(),
        };
        let webhook = Webhook {
            include: request.include_events.into_iter().collect(),
            exclude: request.exclude_events.into_iter().collect(),
            ..Webhook::try_from(config).map_err(Status::invalid_argument)?
        };
        self.read_catalog().await?;
        if self
            .context
            .keys
            .signer(&project, &webhook.receiver.api_key)
            .is_none()
        {
            return Err(Status::failed_precondition(
                match &*webhook.receiver.api_key {
                    "" => "the project needs an API key first, which signs the events".to_owned(),
                    key => format!("the project lacks the API key {key:?}"),
                },
            ));
        }
        let added = ProjectWebhook {
            id: format_sid("WH_", rand::random()).into(),
            project,
            webhook,
        };
        self.change_catalog(CatalogCommand::Create(Value::Webhook(added.clone())))
            .await?;
        info!(project = %added.project, webhook = %added.id, "webhook added by an operator");
        Ok(describe(&added))
    }

    pub(in crate::api::admin) async fn project_webhooks(
        &self,
        (project, request): (ProjectId, proto::ListProjectWebhooksRequest),
    ) -> Result<proto::ListProjectWebhooksResponse, Status> {
        let project = &project;
        let state = self.applied(request.consistency).await?.state;
        let webhooks = state.webhooks_in(project).map(describe).collect();
        Ok(proto::ListProjectWebhooksResponse { webhooks })
    }

    pub(in crate::api::admin) async fn test_webhook(
        &self,
        (project, request): (ProjectId, proto::TestProjectWebhookRequest),
    ) -> Result<proto::TestProjectWebhookResponse, Status> {
        let webhook = find(&*self.read_catalog().await?, &project, &request.id)?.webhook;
        let poster = self
            .context
            .late
            .poster
            .get()
            .and_then(std::sync::Weak::upgrade);
        let poster = poster.ok_or_else(|| Status::unavailable(crate::api::health::STARTING))?;
        let room = RoomSummary {
            name: RoomName::new(&project, TEST_ROOM),
            sid: format_sid("RM_", rand::random()).into(),
            details: None,
        };
        let event = QueuedEvent::new(self.context.group.time(), &room, &Notice::RoomStarted);
        let (outcome, result) = poster
            .post(&webhook.within(&project).receiver, &event, true)
            .await;
        let delivered = outcome == Outcome::Delivered;
        Ok(proto::TestProjectWebhookResponse { delivered, result })
    }

    pub(in crate::api::admin) async fn end_webhook(
        &self,
        (project, request): (ProjectId, proto::DeleteProjectWebhookRequest),
    ) -> Result<proto::ProjectWebhook, Status> {
        let last = find(&*self.read_catalog().await?, &project, &request.id)?;
        self.change_catalog(CatalogCommand::Delete(
            EntryKind::Webhook.key(last.id.clone()),
        ))
        .await?;
        info!(%project, webhook = %last.id, "webhook deleted by an operator");
        Ok(describe(&last))
    }
}
