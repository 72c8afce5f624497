//! `flotilla node`: drains or resumes a node through the configured node's admin port.

use clap::{Args, Subcommand};

use super::ConfigArgs;
use super::cluster::administer;

#[derive(Subcommand)]
pub(super) enum NodeCommand {
    /// Drain a node: refuse joins and move its participants.
    Drain(NodeArgs),
    /// Return a draining node to service.
    Resume(NodeArgs),
}

#[derive(Args)]
pub(super) struct NodeArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Node ID. Defaults to the configured node.
    #[arg(long, value_name = "NUMBER")]
    node: Option<u64>,
}

pub(super) fn run(command: NodeCommand) -> anyhow::Result<()> {
    let (word, args) = match command {
        NodeCommand::Drain(args) => ("drain-node", args),
        NodeCommand::Resume(args) => ("resume-node", args),
    };
    let config = args.config.load(&[])?;
    let node = args.node.unwrap_or(config.node_id);
    administer(&config, &[word, &node.to_string()])
}
