//! `flotilla admin token`: manages the named tokens of the admin port.

use clap::{Subcommand, ValueEnum};
use flotilla_node::api::admin::proto::{self, AdminRole};
use serde_json::Value;

use super::client::Client;
use super::{json, table};

#[derive(Subcommand, Clone)]
pub(super) enum TokenCommand {
    /// Create a token for the project of `--project`, or else for all projects. It is shown once.
    Create {
        /// The name that the log shows for its changes.
        name: String,
        /// What it may do.
        #[arg(long, value_enum)]
        role: Role,
    },
    /// List the tokens.
    List,
    /// Delete a token.
    Delete {
        /// Its name.
        name: String,
    },
}

#[derive(Clone, Copy, ValueEnum)]
pub(super) enum Role {
    /// Read rooms and calls.
    Viewer,
    /// Also mute and remove participants, close rooms, and resend webhooks.
    Moderator,
    /// Also manage keys, webhooks and tokens. For all projects, also limits, nodes, regions and backups.
    Admin,
}

fn cells(token: &proto::AdminToken) -> [String; 3] {
    let role = json::name(token.role().as_str_name(), "ADMIN_ROLE_");
    [
        token.name.clone(),
        role,
        token.project.as_deref().unwrap_or("all").to_owned(),
    ]
}

/// Executes a command and returns its output as JSON and as text.
pub(super) async fn execute(
    client: &Client,
    command: TokenCommand,
    project: String,
) -> anyhow::Result<(Value, String)> {
    Ok(match command {
        TokenCommand::Create { name, role } => {
            let role = match role {
                Role::Viewer => AdminRole::Viewer,
                Role::Moderator => AdminRole::Moderator,
                Role::Admin => AdminRole::Admin,
            };
            let request = proto::CreateAdminTokenRequest {
                name,
                role: role.into(),
                project,
            };
            let token = client
                .call(request, async |mut to, request| {
                    to.create_admin_token(request).await
                })
                .await?;
            let [name, role, project] = cells(&token);
            let text = format!(
                "Token {name} (role: {role}, project: {project}) is shown only now:\n{}\n",
                token.token
            );
            (json::render("AdminToken", &token), text)
        }
        TokenCommand::List => {
            let request = proto::ListAdminTokensRequest {
                consistency: client.consistency.into(),
            };
            let list = client
                .call(request, async |mut to, request| {
                    to.list_admin_tokens(request).await
                })
                .await?;
            let text = table::list(
                ["name", "role", "project"],
                list.tokens.iter().map(cells),
                "No named tokens.",
            );
            (json::render("ListAdminTokensResponse", &list), text)
        }
        TokenCommand::Delete { name } => {
            let request = proto::DeleteAdminTokenRequest { name, project };
            let token = client
                .call(request, async |mut to, request| {
                    to.delete_admin_token(request).await
                })
                .await?;
            (
                json::render("AdminToken", &token),
                format!(
                    "Token {} (project: {}) is deleted.\n",
                    token.name,
                    cells(&token)[2]
                ),
            )
        }
    })
}
