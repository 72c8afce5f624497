//! `flotilla cluster`: bootstrap, join, status, node removal and disaster recovery.

use anyhow::bail;
use clap::{Args, Parser, Subcommand};
use flotilla_config::Config;
use flotilla_node::telemetry;

use super::admin::AdminArgs;
use super::{ConfigArgs, print, recovery, runtime};

#[derive(Subcommand)]
pub(super) enum ClusterCommand {
    /// Bootstrap a cluster in this node's data directory. Then run `flotilla start`.
    Init(ConfigArgs),
    /// Enroll this node in an existing cluster. Then run `flotilla start`. The first node of a new
    /// region bootstraps that region.
    Join(JoinArgs),
    /// Show the leader and voters, as seen by the configured node.
    Status(StatusArgs),
    /// Remove a stopped node from the Raft group and move its participants. A node that still runs
    /// joins again.
    Remove(RemoveArgs),
    /// Write the region's state to a new file. The configured node must be running.
    Backup(recovery::FileArgs),
    /// Make this stopped node the only voter of its region, with the state of a backup.
    Restore(recovery::RestoreArgs),
    /// Make this stopped node the only voter of its region, after the other voters have lost their
    /// data.
    Recover(ConfigArgs),
}

#[derive(Args)]
pub(super) struct JoinArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Cluster address of a running node; may be repeated. Defaults to `cluster.seeds`.
    #[arg(long, value_name = "HOST:PORT")]
    peer: Vec<String>,
}

#[derive(Args)]
pub(super) struct StatusArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
pub(super) struct RemoveArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// ID of the node to remove.
    node: u64,
}

/// Parser for the `flotilla admin` arguments that `administer` builds.
#[derive(Parser)]
struct Admin {
    #[command(flatten)]
    args: AdminArgs,
}

/// Runs `flotilla admin` with the arguments `words` against the configured node.
pub(super) fn administer(config: &Config, words: &[&str]) -> anyhow::Result<()> {
    runtime()?.block_on(super::admin::run(admin_args(config, words)?))
}

/// Returns the arguments `words` of `flotilla admin`, directed to the configured node.
pub(super) fn admin_args(config: &Config, words: &[&str]) -> anyhow::Result<AdminArgs> {
    let mut admin = Admin::try_parse_from(["flotilla"].iter().chain(words))?;
    admin.args.port.direct_to(config);
    Ok(admin.args)
}

pub(super) fn run(command: ClusterCommand) -> anyhow::Result<()> {
    match command {
        ClusterCommand::Status(args) => {
            let config = args.config.load(&[])?;
            let words: &[&str] = if args.json {
                &["--json", "status"]
            } else {
                &["status"]
            };
            administer(&config, words)
        }
        ClusterCommand::Remove(args) => {
            let config = args.config.load(&[])?;
            administer(&config, &["remove-node", &args.node.to_string()])
        }
        ClusterCommand::Backup(args) => recovery::backup(&args),
        ClusterCommand::Restore(args) => recovery::restore(&args),
        ClusterCommand::Recover(args) => recovery::recover(&args),
        ClusterCommand::Init(args) => {
            let config = args.load(&[])?;
            telemetry::logs::start_logging("warn", false)?;
            let id = runtime()?.block_on(flotilla_node::run::bootstrap_cluster(&config))?;
            print(&format!(
                "Cluster `{}` ({id}) is bootstrapped in {}.\nStart this node with `flotilla start`, then let the others join it.\n",
                config.cluster.name,
                config.data_dir.display(),
            ));
            Ok(())
        }
        ClusterCommand::Join(args) => {
            let config = args.config.load(&[])?;
            telemetry::logs::start_logging("warn", false)?;
            let seeds = if args.peer.is_empty() {
                config.seeds.clone()
            } else {
                args.peer
            };
            if seeds.is_empty() {
                bail!("no peer to join: pass --peer HOST:PORT or set cluster.seeds");
            }
            let (id, bootstrapped) =
                runtime()?.block_on(flotilla_node::run::join_cluster(&config, seeds))?;
            if bootstrapped {
                print(&format!(
                    "Region `{}` is new: this node has bootstrapped it.\n",
                    config.region
                ));
            }
            print(&format!(
                "Node {} is enrolled in cluster `{}` ({id}).\nStart it with `flotilla start`.\n",
                config.node_id, config.cluster.name,
            ));
            Ok(())
        }
    }
}
