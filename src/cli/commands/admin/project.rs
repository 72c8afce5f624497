//! `flotilla project`: manages projects with their settings, API keys and webhooks.

use std::io::{self, IsTerminal as _};
use std::path::PathBuf;

use anyhow::{bail, ensure};
use clap::{Args, Subcommand};
use flotilla_config::files;
use flotilla_node::api::admin::proto;
use serde_json::Value;

use super::client::Client;
use super::{PortArgs, json, table};

mod records;

/// Manage projects, whose rooms, agents and recordings are apart from each other's.
#[derive(Args)]
pub(crate) struct ProjectArgs {
    #[command(flatten)]
    port: PortArgs,
    #[command(subcommand)]
    command: ProjectCommand,
}

#[derive(Args)]
struct Named {
    /// Name or id of the project.
    project: String,
}

impl Named {
    async fn connect(&self, port: &PortArgs) -> anyhow::Result<Client> {
        port.connect(Some(&self.project)).await
    }
}

#[derive(Subcommand)]
enum ProjectCommand {
    /// Create a project. It needs a key next.
    Create {
        /// Up to 64 ASCII letters, digits and `._-@`.
        name: String,
    },
    /// List the projects, and what they use in this region.
    List,
    /// Show a project's settings, and what it uses in this region.
    Show(Named),
    /// Change a project's limits and settings.
    Set(Settings),
    /// Close a project's rooms, and refuse its keys. Its records stay.
    Suspend(Named),
    /// End a project's suspension.
    Resume(Named),
    /// Delete a project with its keys, tokens and records.
    Delete {
        #[command(flatten)]
        named: Named,
        /// Do not ask, even if that ends calls.
        #[arg(long, short)]
        yes: bool,
    },
    /// Create, import, list or delete a project's API keys.
    #[command(subcommand)]
    Key(records::KeyCommand),
    /// Add, list, test or delete a project's webhooks.
    #[command(subcommand)]
    Webhook(records::WebhookCommand),
}

#[derive(Args)]
struct Settings {
    #[command(flatten)]
    named: Named,
    /// Concurrent participants in each region. 0 removes the limit.
    #[arg(long, value_name = "N")]
    max_participants: Option<u32>,
    /// Concurrent rooms in each region. 0 removes the limit.
    #[arg(long, value_name = "N")]
    max_rooms: Option<u32>,
    /// Concurrent recordings and other egresses in each region. 0 removes the limit.
    #[arg(long, value_name = "N")]
    max_recordings: Option<u32>,
    /// Bytes of rooms, metadata and records in each region. 0 means half of `limit.max_state_size`.
    #[arg(long, value_name = "N")]
    max_state_bytes: Option<u64>,
    /// Changes by the server API on each node. 0 means half of the node's limit.
    #[arg(long, value_name = "N")]
    max_changes_per_second: Option<u32>,
    /// Whether the first join creates a missing room.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    auto_create: Option<bool>,
    /// Whether the server API may unmute tracks.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    remote_unmute: Option<bool>,
    /// Whether the history stores the transcripts, traces, logs and audio that its agents upload.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    user_data_recording: Option<bool>,
    /// A JSON file with a LiveKit `RoomConfiguration` for each name. It replaces all presets.
    #[arg(long, value_name = "FILE")]
    room_presets: Option<PathBuf>,
    /// Whether its webhooks and stores may have private addresses.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    allow_private_addresses: Option<bool>,
    /// Whether it may use LiveKit's workers for egress, URL ingress and outbound calls. They reach any address.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    allow_workers: Option<bool>,
    /// The phone numbers to reserve for its inbound trunks, with commas between them. They replace the earlier ones.
    #[arg(long, value_name = "NUMBERS")]
    sip_numbers: Option<String>,
}

impl Settings {
    fn request(&self) -> anyhow::Result<proto::UpdateProjectRequest> {
        let numbers = |list: &str| {
            let numbers = list.split(',').map(str::trim).filter(|one| !one.is_empty());
            proto::SipNumbers {
                numbers: numbers.map(str::to_owned).collect(),
            }
        };
        let request = proto::UpdateProjectRequest {
            auto_create: self.auto_create,
            remote_unmute: self.remote_unmute,
            user_data_recording: self.user_data_recording,
            room_presets: self.room_presets.as_deref().map(files::text).transpose()?,
            max_participants: self.max_participants,
            max_rooms: self.max_rooms,
            max_recordings: self.max_recordings,
            max_state_bytes: self.max_state_bytes,
            max_changes_per_second: self.max_changes_per_second,
            allow_private_addresses: self.allow_private_addresses,
            allow_workers: self.allow_workers,
            sip_numbers: self.sip_numbers.as_deref().map(numbers),
        };
        ensure!(
            request != Default::default(),
            "name a setting: `flotilla project set --help` lists them"
        );
        Ok(request)
    }
}

/// Runs a project subcommand.
///
/// # Errors
/// Fails if the node is unreachable or returns an error.
pub(crate) async fn run(ProjectArgs { port, command }: ProjectArgs) -> anyhow::Result<()> {
    port.print(execute(&port, command).await?)
}

async fn execute(port: &PortArgs, command: ProjectCommand) -> anyhow::Result<(Value, String)> {
    let (project, text) = match command {
        ProjectCommand::Key(command) => return records::key(port, command).await,
        ProjectCommand::Webhook(command) => return records::webhook(port, command).await,
        ProjectCommand::List => {
            let projects = port.connect(None).await?.projects().await?;
            let header = ["name", "id", "state", "rooms", "participants", "recordings"];
            let text = table::list(header, projects.iter().map(summary), "No projects.");
            let list = proto::ListProjectsResponse {
                projects,
                ..Default::default()
            };
            return Ok((json::render("ListProjectsResponse", &list), text));
        }
        ProjectCommand::Create { name } => {
            let client = port.connect(None).await?;
            let request = proto::CreateProjectRequest { name };
            let new = client
                .call(request, async |mut to, request| {
                    to.create_project(request).await
                })
                .await?;
            let text = format!(
                "Project {0} has the id {1}. Give it a key:\n    flotilla project key create {0}\n",
                new.name, new.id
            );
            (new, text)
        }
        ProjectCommand::Show(named) => {
            let client = named.connect(port).await?;
            let request = proto::GetProjectRequest {};
            with_details(
                client
                    .call(request, async |mut to, request| {
                        to.get_project(request).await
                    })
                    .await?,
            )
        }
        ProjectCommand::Set(settings) => {
            let request = settings.request()?;
            let client = settings.named.connect(port).await?;
            with_details(
                client
                    .call(request, async |mut to, request| {
                        to.update_project(request).await
                    })
                    .await?,
            )
        }
        ProjectCommand::Suspend(named) => {
            let client = named.connect(port).await?;
            let request = proto::SuspendProjectRequest {};
            let project = client
                .call(request, async |mut to, request| {
                    to.suspend_project(request).await
                })
                .await?;
            (
                project,
                format!(
                    "Project {} is suspended: its rooms are closed, and its keys admit nobody.\n",
                    named.project
                ),
            )
        }
        ProjectCommand::Resume(named) => {
            let client = named.connect(port).await?;
            let request = proto::ResumeProjectRequest {};
            let project = client
                .call(request, async |mut to, request| {
                    to.resume_project(request).await
                })
                .await?;
            (project, format!("Project {} is active.\n", named.project))
        }
        ProjectCommand::Delete { named, yes } => {
            let project = delete(&named.connect(port).await?, yes).await?;
            (project, format!("Project {} is deleted.\n", named.project))
        }
    };
    Ok((json::render("Project", &project), text))
}

async fn delete(client: &Client, mut end_calls: bool) -> anyhow::Result<proto::Project> {
    loop {
        let request = proto::DeleteProjectRequest { end_calls };
        let calls = match client
            .try_call(request, async |mut to, request| {
                to.delete_project(request).await
            })
            .await
        {
            Err(status) if status.code() == tonic::Code::Aborted && !end_calls => status,
            result => return result.map_err(|status| client.explain(&status)),
        };
        if !io::stdin().is_terminal() {
            bail!("{}; confirm with --yes", calls.message());
        }
        eprint!("The {}. Delete it? [y/N] ", calls.message());
        let answer = io::stdin().lines().next().transpose()?.unwrap_or_default();
        end_calls = ["y", "yes"].contains(&&*answer.trim().to_lowercase());
        ensure!(end_calls, "the project stays");
    }
}

fn of_limit(used: u32, max: u32) -> String {
    if max == 0 {
        used.to_string()
    } else {
        format!("{used} of {max}")
    }
}

fn summary(project: &proto::Project) -> [String; 6] {
    [
        project.name.clone(),
        project.id.clone(),
        if project.suspended {
            "suspended"
        } else {
            "active"
        }
        .to_owned(),
        of_limit(project.rooms, project.max_rooms),
        of_limit(project.participants, project.max_participants),
        of_limit(project.recordings, project.max_recordings),
    ]
}

fn with_details(project: proto::Project) -> (proto::Project, String) {
    let [name, id, state, rooms, participants, recordings] = summary(&project);
    let setting =
        |value: Option<bool>| value.map_or("as configured".to_owned(), |value| value.to_string());
    let max = |max: u64| match max {
        0 if project.id == "default" => "the configured limit".to_owned(),
        0 => "half of the configured limit".to_owned(),
        max => max.to_string(),
    };
    let rows = [
        ("id", id),
        ("state", state),
        ("rooms", rooms),
        ("participants", participants),
        ("recordings", recordings),
        (
            "state bytes",
            format!(
                "{}; limit: {}",
                project.state_bytes,
                max(project.max_state_bytes)
            ),
        ),
        (
            "changes per second",
            max(project.max_changes_per_second.into()),
        ),
        ("auto create", setting(project.auto_create)),
        ("remote unmute", setting(project.remote_unmute)),
        ("user data recording", setting(project.user_data_recording)),
        ("room presets", project.room_presets.join(", ")),
        (
            "allow private addresses",
            project.allow_private_addresses.to_string(),
        ),
        ("allow workers", project.allow_workers.to_string()),
        ("SIP numbers", project.sip_numbers.join(", ")),
    ];
    let rows = rows
        .into_iter()
        .map(|(what, value)| [what.to_owned(), value]);
    (project, table::list(["project", &name], rows, ""))
}
