//! Registers this node in the replicated state at startup. Participants that it served before a
//! restart get a new epoch, and are removed unless they resume ([`super::orphans`]).

use std::time::{Duration, Instant};

use anyhow::bail;
use flotilla_model::cluster::Node;
use flotilla_model::command::Command;
use flotilla_raft::{Group, ProposeError};
use tracing::{info, warn};

use crate::proposal::new_request;

/// Delay between registration attempts while the Raft group has no leader.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Minimum interval between two warnings about failed attempts.
const WARNING_INTERVAL: Duration = Duration::from_secs(5);

/// Registers this node in the replicated state, retrying until the proposal commits.
///
/// # Errors
/// Fails if this version is too old for the cluster, or a setting is out of range.
pub async fn register(group: &Group, record: Node) -> anyhow::Result<()> {
    let mut warned_at: Option<Instant> = None;
    loop {
        match attempt(group, &record).await {
            Ok(()) => {
                info!(node = %record.id, "registered");
                return Ok(());
            }
            Err(ProposeError::Rejected(reason)) => {
                bail!("the cluster does not take this node: {reason}");
            }
            Err(reason) => {
                if warned_at.is_none_or(|at| at.elapsed() > WARNING_INTERVAL) {
                    warned_at = Some(Instant::now());
                    warn!(%reason, "this node cannot register in the log yet: start a majority of the voters; \
                        if their data is lost, see docs/runbook.md");
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Makes one attempt to register this node in the replicated state.
pub(super) async fn attempt(group: &Group, record: &Node) -> Result<(), ProposeError> {
    let command = Command::PutNode(record.clone());
    group.propose(new_request(), command).await.map(drop)
}
