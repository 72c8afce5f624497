//! Startup steps for LiveKit's workers: the cipher for their credentials, and the tasks of the bus.

use std::time::Duration;

use flotilla_config::{BusConfig, Config};
use flotilla_model::command::Command;
use flotilla_net::tcp::Port;
use flotilla_raft::{Group, ProposeError};
use flotilla_signal::seal::Cipher;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use tracing::info;

use super::{ClientRuntime, Tasks};
use crate::bus::Runner;
use crate::data_dir::DataDir;
use crate::proposal::new_request;
use crate::secret::Secrets;

/// Number of records that are resealed concurrently.
const RESEALS_MAX: usize = 256;

/// Returns the node's secrets, and the cipher for stored credentials. A node without `cluster.secret` uses one
/// from its data directory instead of `given`, so that its credentials and backups outlast a restart.
pub(super) fn lasting_secrets(
    config: &Config,
    given: Secrets,
    data: &DataDir,
) -> anyhow::Result<(Secrets, Cipher)> {
    let (secrets, former) = match data
        .local_secret(!config.has_lasting_secret)?
        .as_deref()
        .map(Secrets::from)
    {
        Some(local) if !config.has_lasting_secret => (local, None),
        local => (given, local),
    };
    let cipher = secrets.credentials(former.as_ref());
    Ok((secrets, cipher))
}

/// Moves all credentials under a previous secret to the current one. After the last node has restarted with
/// a new secret, nothing needs the old one.
pub(super) async fn reseal(group: &Group, cipher: &Cipher) -> Result<(), ProposeError> {
    let mut changes = group.state().reseals(|sealed| cipher.reseal(sealed));
    let records = changes.len();
    while !changes.is_empty() {
        let part = changes.split_off(changes.len().saturating_sub(RESEALS_MAX));
        let results =
            join_all(part.iter().map(|change| {
                group.propose(new_request(), Command::Reseal(Box::new(change.clone())))
            }))
            .await;
        match results.into_iter().find_map(Result::err) {
            None => {}
            Some(stopped @ ProposeError::Stopped) => return Err(stopped),
            Some(_) => {
                changes.extend(part);
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
    if records > 0 {
        info!(
            records,
            "sealed stored credentials with the current cluster secret"
        );
    }
    Ok(())
}

/// Starts the tasks of the bus. They run without a configured bus too, so that automatic egress reports its failure.
pub(super) fn start(
    runner: &Runner,
    (config, port): (&Config, Option<Port>),
    clients: &ClientRuntime,
    tasks: &mut Tasks,
) {
    clients.spawn(tasks, runner.clone().serve_requests().map(Ok));
    clients.spawn(
        tasks,
        runner
            .bus
            .clone()
            .follow_redis(runner.open.clone())
            .map(Err),
    );
    clients.spawn(tasks, runner.clone().start_automatic_egresses().map(Ok));
    clients.spawn(tasks, runner.clone().watch_workers().map(Ok));
    if let (Some(port), Some(BusConfig::Embedded { password, .. })) = (port, &config.bus) {
        clients.spawn(
            tasks,
            runner.clone().serve_port(port, password.0.clone()).map(Ok),
        );
    }
}
