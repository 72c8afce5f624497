//! `flotilla admin`: calls a node's admin service and prints the response as tables or JSON.
//!
//! The JSON is stable: fields are only ever added.

use std::io::{self, IsTerminal as _, Write as _};
use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use flotilla_config::Config;
use flotilla_node::api::admin::proto::{self, LogId, RegionStatus};
use flotilla_node::api::admin::{NAMED_PREFIX, Starting};

use self::client::Client;
pub(super) use self::client::TlsFiles;

mod client;
pub(super) mod history;
mod json;
mod participant;
pub(super) mod project;
mod table;
#[cfg(test)]
mod tests;
mod token;
mod tree;
mod watch;

pub(super) use table::describe_certificate;

/// Inspect or change a cluster through a node's admin port.
#[derive(Args, Clone)]
pub(crate) struct AdminArgs {
    #[command(flatten)]
    pub(super) port: PortArgs,
    /// Name or id of the project whose rooms are meant. By default the token's project, or else `default`.
    #[arg(long, global = true)]
    project: Option<String>,
    #[command(subcommand)]
    command: AdminCommand,
}

// How a command reaches an admin port. A doc comment would become the command's description.
#[derive(Args, Clone)]
pub(crate) struct PortArgs {
    /// Admin address of a node: `host:port`, or `https://host:port` for TLS.
    #[arg(
        long,
        global = true,
        value_name = "HOST:PORT",
        env = "FLOTILLA_ADMIN_ADDRESS",
        default_value = "127.0.0.1:7891"
    )]
    address: String,
    /// The node's `admin.token`, or a named token. On the node's machine, the command finds a generated token by itself.
    #[arg(
        long,
        global = true,
        env = "FLOTILLA_ADMIN_TOKEN",
        hide_env_values = true
    )]
    token: Option<String>,
    /// A node's configuration file, from which the address and the token are taken.
    #[arg(long, global = true, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Print JSON.
    #[arg(long, global = true)]
    json: bool,
    /// Consistency level for reads of the replicated state.
    #[arg(long, global = true, value_enum, default_value_t = Consistency::Linearizable)]
    consistency: Consistency,
    #[command(flatten)]
    tls: TlsFiles,
}

impl PortArgs {
    /// Creates a client for the node at `--address`, or for that of `--config`.
    async fn connect(&self, project: Option<&str>) -> anyhow::Result<Client> {
        let mut args = self.clone();
        if self.config.is_some() {
            let source = super::ConfigArgs {
                config: self.config.clone(),
                ..Default::default()
            };
            args.direct_to(&source.load(&[])?);
            // A named token must not silently gain the rights of the one in the file.
            args.token = self
                .token
                .clone()
                .filter(|token| token.starts_with(NAMED_PREFIX))
                .or(args.token);
        }
        let consistency = match args.consistency {
            Consistency::Linearizable => proto::Consistency::Linearizable,
            Consistency::Stale => proto::Consistency::Stale,
        };
        let client = Client::new(&args.address, args.token.as_deref(), &args.tls, consistency);
        client.await?.about(project)
    }

    fn print(&self, (json, text): (serde_json::Value, String)) -> anyhow::Result<()> {
        emit(&if self.json {
            format!("{json:#}\n")
        } else {
            text
        })
    }

    /// Takes the address and the token from a node's configuration.
    pub(super) fn direct_to(&mut self, config: &Config) {
        let scheme = if config.admin_tls.is_some() {
            "https://"
        } else {
            ""
        };
        let address = config.admin_bind;
        self.address = match &config.admin_advertise {
            Some(address) => format!("{scheme}{address}"),
            None if address.ip().is_unspecified() => {
                format!("{scheme}127.0.0.1:{}", address.port())
            }
            None => format!("{scheme}{address}"),
        };
        if let Some(token) = &config.admin_token {
            self.token = Some(token.0.clone());
        }
    }
}

/// The error of a command that has printed its result, but must exit with this status.
#[derive(Debug)]
pub(crate) struct ExitStatus(pub(crate) u8);

impl std::fmt::Display for ExitStatus {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "exit status {}", self.0)
    }
}

impl std::error::Error for ExitStatus {}

/// The consistency level of a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Consistency {
    /// Include all acknowledged writes. Needs a quorum.
    Linearizable,
    /// Read the queried node's local state. Works without a quorum.
    Stale,
}

#[derive(Subcommand, Clone)]
enum AdminCommand {
    /// Show the region's health, leader, voters, log positions and replication lag. Exit
    /// with 2 if it is degraded, and with 3 if it is unavailable.
    Status,
    /// Print a link to the console that signs in. It has the admin token, so do not share it.
    Console,
    /// Create, list or delete the named tokens of the admin port.
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// List nodes with their state and load.
    Nodes,
    /// List regions with their status, lag and RTT.
    Regions,
    /// List rooms.
    Rooms,
    /// Show a room with its participants, tracks and routes.
    Room {
        /// Name of the room to show.
        name: String,
    },
    /// List the participants of a room.
    Participants {
        /// Room name.
        room: String,
    },
    /// Say which hop makes a participant's media bad, and show its statistics. Works for an hour after it has left.
    Participant {
        /// Room name.
        room: String,
        /// Participant identity.
        identity: String,
        /// Also show each hop over time.
        #[arg(long)]
        history: bool,
    },
    /// List the tracks of a room.
    Tracks {
        /// Room name.
        room: String,
    },
    /// List the tracks that are relayed between nodes, and draw the tree of each room with viewers.
    Routes {
        /// Show only the routes of this room.
        room: Option<String>,
    },
    /// List the participant takeovers that the queried node has recorded.
    Takeovers,
    /// List undelivered webhook events, both queued and refused.
    Webhooks {
        /// Show only the events of this room.
        room: Option<String>,
    },
    /// Send refused webhook events again.
    ResendWebhooks {
        /// Event numbers, as `webhooks` lists them.
        #[arg(required_unless_present = "all", conflicts_with = "all")]
        numbers: Vec<u64>,
        /// Resend all refused events.
        #[arg(long)]
        all: bool,
        /// Resend only events of this room.
        #[arg(long)]
        room: Option<String>,
    },
    /// Print a hash of the replicated state, for comparison between nodes.
    Hash {
        /// Hash the state at this Raft log index instead of the latest state.
        #[arg(
            long,
            value_name = "LOG INDEX",
            default_value_t = 0,
            hide_default_value = true
        )]
        at: u64,
    },
    /// Print the replicated state, then stream every change. Reconnects automatically.
    Watch {
        /// Show only the changes of this room.
        room: Option<String>,
        /// Stream only the changes after this state revision, and skip the initial state.
        #[arg(long, value_name = "REVISION")]
        after: Option<u64>,
    },
    /// Build a Raft snapshot on the queried node.
    Snapshot {
        /// Also purge the log up to the snapshot. Lagging nodes then catch up from the snapshot.
        #[arg(long)]
        purge_log: bool,
    },
    /// Transfer leadership to another voter.
    TransferLeader {
        /// ID of the voter that becomes the leader.
        node: u64,
    },
    /// Add a node with a manually prepared data directory. Prefer `flotilla cluster join`.
    AddNode {
        /// ID of the node to add.
        node: u64,
        /// Address of the node's cluster port.
        #[arg(value_name = "HOST:PORT")]
        cluster_address: String,
        /// Content of the file `raft/incarnation` in the node's data directory.
        incarnation: u64,
    },
    /// Drain a node: refuse joins and move its participants.
    DrainNode {
        /// ID of the node to drain.
        node: u64,
    },
    /// Return a draining node to service.
    ResumeNode {
        /// ID of the draining node.
        node: u64,
    },
    /// Remove a node permanently and move its participants, as `flotilla cluster remove` does.
    RemoveNode {
        /// ID of the node to remove.
        node: u64,
    },
    /// Take a region out of service.
    FailRegion {
        /// Name of the region to take out of service.
        region: String,
    },
    /// Return a failed region to service.
    ReturnRegion {
        /// Name of the region to return to service.
        region: String,
    },
    /// Remove a failed or lost region permanently.
    RemoveRegion {
        /// Name of the region to remove.
        region: String,
    },
    /// Close a room and disconnect its participants.
    CloseRoom {
        /// Name of the room to close.
        room: String,
    },
    /// Remove a participant from a room.
    RemoveParticipant {
        /// Name of the participant's room.
        room: String,
        /// Participant identity.
        identity: String,
        /// Also revoke the participant's existing tokens.
        #[arg(long)]
        revoke_tokens: bool,
    },
}

/// Runs an admin subcommand.
///
/// # Errors
/// Fails if the node is unreachable or returns an error.
pub(crate) async fn run(args: AdminArgs) -> anyhow::Result<()> {
    let port = &args.port;
    let mut client = port.connect(args.project.as_deref()).await?;
    let print = |output| port.print(output);
    match args.command {
        AdminCommand::Watch { room, after } => {
            return watch::run(&mut client, room.unwrap_or_default(), after, port.json).await;
        }
        AdminCommand::Token(command) => {
            return print(
                token::execute(&client, command, args.project.unwrap_or_default()).await?,
            );
        }
        _ => {}
    }
    if !matches!(args.command, AdminCommand::Status) {
        return print(execute(&mut client, args.command).await?);
    }
    let (health, (json, mut text)) = status(&mut client).await?;
    // The link has the token, so it must not reach a log or a ticket.
    if io::stdout().is_terminal() {
        text += &format!("\nThe console is at {}\n", client.console_link());
    }
    print((json, text))?;
    match health {
        proto::Health::Degraded => Err(ExitStatus(2).into()),
        proto::Health::Unavailable => Err(ExitStatus(3).into()),
        proto::Health::Healthy | proto::Health::Unspecified => Ok(()),
    }
}

/// Returns the region's health, and the output of `status` as JSON and as text.
async fn status(
    client: &mut Client,
) -> anyhow::Result<(proto::Health, (serde_json::Value, String))> {
    match client.status().await {
        Ok(view) => Ok((
            view.status.health(),
            (json::status(&view), table::status(&view)),
        )),
        Err(error) if error.is::<Starting>() => {
            let json =
                serde_json::json!({ "health": "unavailable", "problems": [error.to_string()] });
            Ok((
                proto::Health::Unavailable,
                (json, format!("unavailable: {error}\n")),
            ))
        }
        Err(error) => Err(error),
    }
}

/// Returns the bytes of a backup file from the node that `args` names.
pub(super) async fn download_backup(args: &AdminArgs) -> anyhow::Result<Vec<u8>> {
    args.port.connect(None).await?.backup().await
}

/// Returns the health of a node's region, and that node's checks of all nodes.
pub(super) async fn check_nodes(
    address: &str,
    token: Option<&str>,
    tls: &TlsFiles,
) -> anyhow::Result<(proto::GetStatusResponse, proto::CheckNodesResponse)> {
    let mut client = Client::new(address, token, tls, proto::Consistency::Stale).await?;
    Ok((client.status().await?.status, client.check_nodes().await?))
}

/// Executes a command and returns its output as JSON and as text.
async fn execute(
    client: &mut Client,
    command: AdminCommand,
) -> anyhow::Result<(serde_json::Value, String)> {
    Ok(match command {
        AdminCommand::Status => status(client).await?.1,
        AdminCommand::Console => {
            // Without this call, a wrong token or address would show only in the browser.
            let request = proto::GetAccessRequest {};
            client
                .call(request, async |mut to, request| {
                    to.get_access(request).await
                })
                .await?;
            let link = client.console_link();
            (serde_json::json!({ "url": link }), format!("{link}\n"))
        }
        AdminCommand::Nodes => {
            let nodes = client.nodes().await?;
            (json::nodes(&nodes), table::nodes(&nodes.nodes))
        }
        AdminCommand::Regions => {
            let regions = client.regions().await?;
            (json::regions(&regions), table::regions(&regions))
        }
        AdminCommand::Rooms => {
            let (rooms, position) = client.rooms().await?;
            (json::rooms(&rooms, position), table::rooms(&rooms))
        }
        AdminCommand::Room { name } => room(client, &name).await?,
        AdminCommand::Participants { room } => {
            let list = client.participants(&room).await?;
            (
                json::participants(&list),
                table::participants(&list.entries),
            )
        }
        AdminCommand::Participant {
            room,
            identity,
            history,
        } => {
            let stats = client.participant_stats(room, identity).await?;
            (
                json::render("GetParticipantStatsResponse", &stats),
                participant::report(&stats, history),
            )
        }
        AdminCommand::Tracks { room } => {
            let list = client.tracks(&room).await?;
            (json::tracks(&list), table::tracks(&list.entries))
        }
        AdminCommand::Routes { room } => {
            let list = client.routes(room.as_deref().unwrap_or_default()).await?;
            let audience = client.audience(room.as_deref().unwrap_or_default()).await?;
            let text = table::routes(&list.entries) + &tree::trees(&list.entries, &audience);
            (json::routes(&list, &audience), text)
        }
        AdminCommand::Takeovers => {
            let list = client.takeovers().await?;
            (json::takeovers(&list), table::takeovers(&list.entries))
        }
        AdminCommand::Webhooks { room } => {
            let list = client.webhooks(room.as_deref().unwrap_or_default()).await?;
            (json::webhooks(&list), table::webhooks(&list.entries))
        }
        AdminCommand::ResendWebhooks { numbers, all, room } => {
            let room = room.unwrap_or_default();
            let request = proto::ResendWebhooksRequest { numbers, all, room };
            let done = client.resend_webhooks(request).await?;
            let text = format!(
                "Events queued again: {}. Already queued: {}.\n",
                done.resent, done.already_queued
            );
            (json::resent(&done), text)
        }
        AdminCommand::Hash { at } => {
            let hash = client.hash(at).await?;
            (json::hash(&hash), table::hash(&hash))
        }
        command => change(client, command).await?,
    })
}

async fn room(client: &mut Client, name: &str) -> anyhow::Result<(serde_json::Value, String)> {
    let response = client.room(name).await?;
    let room = response.room.unwrap_or_default();
    let participants = client.participants(name).await?;
    let tracks = client.tracks(name).await?;
    let whole = table::room(&room, &participants.entries, &tracks.entries);
    let json = json::whole_room(&room, &participants, &tracks, response.position);
    Ok((json, whole))
}

async fn change(
    client: &mut Client,
    command: AdminCommand,
) -> anyhow::Result<(serde_json::Value, String)> {
    Ok(match command {
        AdminCommand::Snapshot { purge_log } => {
            let built = client.trigger_snapshot(purge_log).await?;
            let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
            let mut text = format!(
                "The newest snapshot ends at log index {}.\n",
                index(built.snapshot)
            );
            if purge_log {
                text += &format!("The log begins after index {}.\n", index(built.purged));
            }
            (json::snapshot(&built), text)
        }
        AdminCommand::TransferLeader { node } => {
            let moved = client.transfer_leader(node).await?;
            let text = format!("Node {} leads in term {}.\n", moved.leader, moved.term);
            (json::leader(&moved), text)
        }
        AdminCommand::AddNode {
            node,
            cluster_address,
            incarnation,
        } => {
            let added = client.add_node(node, cluster_address, incarnation).await?;
            let text = format!("Node {node} is a member now.\n");
            (json::done(added.position, None), text)
        }
        AdminCommand::DrainNode { node } => {
            let drained = client.drain_node(node).await?;
            let text = format!(
                "Node {node} is draining; its participants move to other nodes.\n\
                 It is safe to stop once `flotilla cluster status` shows it as drained.\n"
            );
            (json::done(drained.position, None), text)
        }
        AdminCommand::ResumeNode { node } => {
            let resumed = client.resume_node(node).await?;
            let text = format!("Node {node} accepts participants again.\n");
            (json::done(resumed.position, None), text)
        }
        AdminCommand::RemoveNode { node } => {
            let removed = client.remove_node(node).await?;
            (
                json::removed(&removed),
                format!("Node {node} is removed.\n"),
            )
        }
        AdminCommand::FailRegion { region } => {
            set_status(client, &region, RegionStatus::Failed).await?
        }
        AdminCommand::ReturnRegion { region } => {
            set_status(client, &region, RegionStatus::Serving).await?
        }
        AdminCommand::RemoveRegion { region } => {
            set_status(client, &region, RegionStatus::Removed).await?
        }
        AdminCommand::CloseRoom { room } => {
            let closed = client.close_room(&room).await?;
            let text = format!("Room {room} is closed.\n");
            (json::done(closed.position, Some(closed.room_version)), text)
        }
        AdminCommand::RemoveParticipant {
            room,
            identity,
            revoke_tokens,
        } => {
            let removed = client
                .remove_participant(&room, &identity, revoke_tokens)
                .await?;
            let text = if removed.was_absent {
                format!("{identity} is not in room {room}. Its tokens are revoked.\n")
            } else {
                format!("{identity} is removed from room {room}.\n")
            };
            (
                json::done(removed.position, Some(removed.room_version)),
                text,
            )
        }
        AdminCommand::Status
        | AdminCommand::Console
        | AdminCommand::Token(_)
        | AdminCommand::Nodes
        | AdminCommand::Regions
        | AdminCommand::Rooms
        | AdminCommand::Room { .. }
        | AdminCommand::Participants { .. }
        | AdminCommand::Participant { .. }
        | AdminCommand::Tracks { .. }
        | AdminCommand::Routes { .. }
        | AdminCommand::Takeovers
        | AdminCommand::Webhooks { .. }
        | AdminCommand::ResendWebhooks { .. }
        | AdminCommand::Hash { .. }
        | AdminCommand::Watch { .. } => unreachable!("the caller handles these commands"),
    })
}

async fn set_status(
    client: &mut Client,
    region: &str,
    status: RegionStatus,
) -> anyhow::Result<(serde_json::Value, String)> {
    let set = client.set_region_status(region, status).await?;
    let text = format!("Region {region} is {} now.\n", json::region_status(status));
    Ok((json::done(set.position, None), text))
}

/// Writes to stdout. Exits quietly on a broken pipe, for example after `| head`.
pub(super) fn emit(text: &str) -> anyhow::Result<()> {
    let mut output = io::stdout().lock();
    match output
        .write_all(text.as_bytes())
        .and_then(|()| output.flush())
    {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => std::process::exit(0),
        written => Ok(written?),
    }
}
