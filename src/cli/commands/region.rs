//! `flotilla region`: lists regions, takes one out of service and back. It asks the node that the
//! configuration describes.

use clap::{Args, Subcommand};

use super::ConfigArgs;
use super::cluster::administer;

#[derive(Subcommand)]
pub(super) enum RegionCommand {
    /// Shows all regions with their status, lag and round trips.
    List(ConfigArgs),
    /// Takes a region out of service. If it runs, its clients are asked to resume elsewhere.
    Fail(RegionArgs),
    /// Has a failed region take participants again.
    Return(RegionArgs),
    /// Removes a failed or lost region for good.
    Remove(RegionArgs),
}

#[derive(Args)]
pub(super) struct RegionArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Name of the region.
    name: String,
}

pub(super) fn run(command: RegionCommand) -> anyhow::Result<()> {
    let (word, args) = match command {
        RegionCommand::List(config) => return administer(&config.load(&[])?, &["regions"]),
        RegionCommand::Fail(args) => ("fail-region", args),
        RegionCommand::Return(args) => ("return-region", args),
        RegionCommand::Remove(args) => ("remove-region", args),
    };
    administer(&args.config.load(&[])?, &[word, &args.name])
}
