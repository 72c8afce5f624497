//! `flotilla region`: lists regions and changes their status through the configured node's admin
//! port.

use clap::{Args, Subcommand};

use super::ConfigArgs;
use super::cluster::administer;

#[derive(Subcommand)]
pub(super) enum RegionCommand {
    /// List regions with their status, lag and RTT.
    List(ConfigArgs),
    /// Take a region out of service. If it is running, its clients resume in other regions.
    Fail(RegionArgs),
    /// Return a failed region to service.
    Return(RegionArgs),
    /// Remove a failed or lost region permanently.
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
