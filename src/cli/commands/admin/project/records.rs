//! `flotilla project key` and `flotilla project webhook`.

use std::path::PathBuf;

use anyhow::ensure;
use clap::Subcommand;
use flotilla_config::files;
use flotilla_node::api::admin::proto;
use serde_json::Value;

use super::Named;
use crate::commands::admin::{PortArgs, json, table};

#[derive(Subcommand)]
pub(super) enum KeyCommand {
    /// Create a key, or import one. Its secret is shown once.
    Create {
        #[command(flatten)]
        named: Named,
        /// An existing key to import.
        #[arg(long, value_name = "KEY", requires = "secret_file")]
        api_key: Option<String>,
        /// A file with that key's secret.
        #[arg(long, value_name = "FILE", requires = "api_key")]
        secret_file: Option<PathBuf>,
    },
    /// List the keys, oldest first.
    List(Named),
    /// Delete a key. Its running calls stay.
    Delete {
        #[command(flatten)]
        named: Named,
        /// The API key.
        key: String,
    },
}

#[derive(Subcommand)]
pub(super) enum WebhookCommand {
    /// Add a receiver for the project's events.
    Add {
        #[command(flatten)]
        named: Named,
        /// The receiver's URL.
        url: String,
        /// The project's key that signs the events. By default its oldest.
        #[arg(long, value_name = "KEY")]
        signing_key: Option<String>,
        /// Send only these events.
        #[arg(
            long,
            value_name = "EVENTS",
            value_delimiter = ',',
            conflicts_with = "exclude"
        )]
        include: Vec<String>,
        /// Send all but these events.
        #[arg(long, value_name = "EVENTS", value_delimiter = ',')]
        exclude: Vec<String>,
    },
    /// List the receivers.
    List(Named),
    /// Post a signed `room_started` for the room `flotilla-webhook-test`, and fail unless it is accepted.
    Test {
        #[command(flatten)]
        named: Named,
        /// The webhook's id.
        id: String,
    },
    /// Delete a receiver, and its undelivered events.
    Delete {
        #[command(flatten)]
        named: Named,
        /// The webhook's id.
        id: String,
    },
}

pub(super) async fn key(port: &PortArgs, command: KeyCommand) -> anyhow::Result<(Value, String)> {
    Ok(match command {
        KeyCommand::Create {
            named,
            api_key,
            secret_file,
        } => {
            ensure!(api_key.as_deref() != Some(""), "--api-key is empty");
            let secret = secret_file.as_deref().map(files::text).transpose()?;
            let request = proto::CreateApiKeyRequest {
                api_key: api_key.unwrap_or_default(),
                secret: secret.as_deref().unwrap_or_default().trim().to_owned(),
            };
            let client = named.connect(port).await?;
            let key = client
                .call(request, async |mut to, request| {
                    to.create_api_key(request).await
                })
                .await?;
            let text = match secret {
                Some(_) => format!("Key {} is imported.\n", key.api_key),
                None => format!(
                    "LIVEKIT_API_KEY={}\nLIVEKIT_API_SECRET={}\n",
                    key.api_key, key.secret
                ),
            };
            (json::render("ApiKey", &key), text)
        }
        KeyCommand::List(named) => {
            let client = named.connect(port).await?;
            let request = proto::ListApiKeysRequest {
                consistency: client.consistency.into(),
            };
            let list = client
                .call(request, async |mut to, request| {
                    to.list_api_keys(request).await
                })
                .await?;
            let rows = list.keys.iter().map(|key| {
                let created = if key.configured {
                    "in the configuration".to_owned()
                } else {
                    table::ago(key.created_at_ms)
                };
                [key.api_key.clone(), created]
            });
            (
                json::render("ListApiKeysResponse", &list),
                table::list(["key", "created"], rows, "No keys."),
            )
        }
        KeyCommand::Delete { named, key } => {
            let client = named.connect(port).await?;
            let request = proto::DeleteApiKeyRequest { api_key: key };
            let key = client
                .call(request, async |mut to, request| {
                    to.delete_api_key(request).await
                })
                .await?;
            (
                json::render("ApiKey", &key),
                format!("Key {} is deleted. Its running calls stay.\n", key.api_key),
            )
        }
    })
}

pub(super) async fn webhook(
    port: &PortArgs,
    command: WebhookCommand,
) -> anyhow::Result<(Value, String)> {
    Ok(match command {
        WebhookCommand::Add {
            named,
            url,
            signing_key,
            include,
            exclude,
        } => {
            let request = proto::AddProjectWebhookRequest {
                url,
                signing_key: signing_key.unwrap_or_default(),
                include_events: include,
                exclude_events: exclude,
            };
            let client = named.connect(port).await?;
            let added = client
                .call(request, async |mut to, request| {
                    to.add_project_webhook(request).await
                })
                .await?;
            let text = format!(
                "Webhook {1} is added. Try it:\n    flotilla project webhook test {0} {1}\n",
                named.project, added.id
            );
            (json::render("ProjectWebhook", &added), text)
        }
        WebhookCommand::List(named) => {
            let client = named.connect(port).await?;
            let request = proto::ListProjectWebhooksRequest {
                consistency: client.consistency.into(),
            };
            let list = client
                .call(request, async |mut to, request| {
                    to.list_project_webhooks(request).await
                })
                .await?;
            let text = table::list(
                ["id", "URL", "signing key", "events"],
                list.webhooks.iter().map(cells),
                "No webhooks.",
            );
            (json::render("ListProjectWebhooksResponse", &list), text)
        }
        WebhookCommand::Test { named, id } => {
            let client = named.connect(port).await?;
            let request = proto::TestProjectWebhookRequest { id };
            let test = client
                .call(request, async |mut to, request| {
                    to.test_project_webhook(request).await
                })
                .await?;
            ensure!(
                test.delivered,
                "the event was not delivered: {}",
                test.result
            );
            (
                json::render("TestProjectWebhookResponse", &test),
                format!("The receiver has answered {}.\n", test.result),
            )
        }
        WebhookCommand::Delete { named, id } => {
            let client = named.connect(port).await?;
            let request = proto::DeleteProjectWebhookRequest { id };
            let last = client
                .call(request, async |mut to, request| {
                    to.delete_project_webhook(request).await
                })
                .await?;
            (
                json::render("ProjectWebhook", &last),
                format!("Webhook {} is deleted.\n", last.id),
            )
        }
    })
}

fn cells(webhook: &proto::ProjectWebhook) -> [String; 4] {
    let events = match (&webhook.include_events[..], &webhook.exclude_events[..]) {
        ([], []) => "all".to_owned(),
        ([], excluded) => format!("all but {}", excluded.join(", ")),
        (included, _) => included.join(", "),
    };
    let key = Some(&*webhook.signing_key).filter(|key| !key.is_empty());
    [
        webhook.id.clone(),
        webhook.url.clone(),
        key.unwrap_or("the oldest").to_owned(),
        events,
    ]
}
