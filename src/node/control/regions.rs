//! Cross-region tasks of the Raft leader: it imports the other regions' replication streams and
//! reports which regions are reachable.
//!
//! The decision logic is in [`flotilla_control::mirror`] and [`flotilla_control::regions`].
//! Commands commit only in the Raft term that created them, so a former leader cannot write stale
//! data.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use flotilla_control::backup_region;
use flotilla_control::mirror::{BatchError, Mirror};
use flotilla_control::regions::{Observations, RegionDetector};
use flotilla_model::State;
use flotilla_model::encoding::decode_batch;
use flotilla_model::id::Region;
use flotilla_model::region::{Bootstrap, RegionCommand, RegionStatus, Report};
use flotilla_raft::interval::aligned_interval;
use flotilla_raft::{Lane, ProposeError, Role};
use futures_util::StreamExt as _;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{debug, error, info, warn};

use crate::mesh::proto;
use crate::proposal::new_request;
use crate::regions::service::HEARTBEAT;
use crate::regions::{Remote, client, encode};
use crate::telemetry::Metrics;

/// Interval for checking Raft leadership and running the failure detector for regions.
const TICK_INTERVAL: Duration = Duration::from_millis(200);
/// Idle timeout of a cross-region replication stream. On timeout, the stream is reopened at a
/// different node.
const FEED_TIMEOUT: Duration = HEARTBEAT.saturating_mul(4);
/// Delay before reopening a cross-region replication stream.
const REOPEN_DELAY: Duration = Duration::from_millis(100);
/// Delay before reopening a cross-region replication stream after an error that only an operator
/// can fix.
const REOPEN_DELAY_AFTER_REFUSAL: Duration = Duration::from_secs(3);
/// Maximum number of messages from a cross-region replication stream that are imported together.
const PARTS_MAX: usize = 64;

/// Replicates the other regions' state and monitors their reachability while this node is the Raft
/// leader.
#[derive(Clone)]
pub struct RegionLeader {
    /// The local Raft group and the links to other regions.
    pub remote: Remote,
    /// Time without data on a region's replication stream after which that region is considered
    /// unreachable.
    pub detection: Duration,
    /// The URL and IP networks that this region reports to other regions.
    pub profile: Report,
    /// The value of `cluster.backup_regions`.
    pub backups: Vec<Region>,
    /// The node's metrics.
    pub metrics: Arc<Metrics>,
}

/// Handle of the task that imports another region's state. Dropping it stops the task.
struct Importer {
    bootstrap: Bootstrap,
    last_batch: watch::Receiver<Option<Instant>>,
    _task: JoinSet<()>,
}

impl RegionLeader {
    /// Imports the other regions' state whenever this node is the Raft leader. Runs until the task
    /// is dropped.
    pub async fn run(self) {
        let mut interval = aligned_interval(TICK_INTERVAL);
        loop {
            interval.tick().await;
            if let Some(term) = self.leading_term() {
                self.run_term(term).await;
            }
        }
    }

    fn leading_term(&self) -> Option<u64> {
        let status = self.remote.group.status();
        (status.role == Role::Leader).then_some(status.term)
    }

    async fn run_term(&self, term: u64) {
        // Perform a linearizable read first. Cross-region imports are diffs against the local
        // state, which must include the previous leader's imports.
        if self.remote.group.read().await.is_err() {
            return;
        }
        let mut detector =
            RegionDetector::new(Instant::now(), self.detection, self.profile.clone())
                .with_backups(self.backups.clone());
        let mut backup_problem = None;
        let mut importers: BTreeMap<Region, Importer> = BTreeMap::new();
        let mut interval = aligned_interval(TICK_INTERVAL);
        while self.leading_term() == Some(term) {
            let state = self.remote.group.state();
            // A new region has yet to choose its first backup region.
            let has_chosen = state
                .regions
                .own_name()
                .is_some_and(|own| state.regions.backup(own).is_some());
            let problem = backup_region::problem(&state.regions);
            if let Some(problem) = &problem
                && has_chosen
                && backup_problem.is_none()
            {
                warn!("{problem}");
            }
            backup_problem = problem;
            importers.retain(|name, importer| {
                let is_running = importer.last_batch.has_changed().is_ok();
                is_running
                    && state
                        .region(name)
                        .is_ok_and(|record| record.bootstrap == importer.bootstrap)
            });
            for (name, record) in state.regions.others() {
                let start = || self.start_import(term, name, &record.bootstrap);
                importers.entry(name.clone()).or_insert_with(start);
            }
            let last_batch = importers.iter().filter_map(|(name, importer)| {
                Some((name.clone(), (*importer.last_batch.borrow())?))
            });
            let seen = Observations {
                last_batch_at: last_batch.collect(),
                round_trips: self.round_trips(&state),
            };
            for command in detector.tick(Instant::now(), &state, &seen) {
                match self.propose(term, command.clone()).await {
                    Ok(()) => log(&command),
                    Err(error) => debug!(%error, "a decision about regions is not in the log"),
                }
            }
            interval.tick().await;
        }
    }

    async fn propose(&self, term: u64, command: RegionCommand) -> Result<(), ProposeError> {
        let proposal = self
            .remote
            .group
            .propose_in_term(term, new_request(), command.into());
        proposal.await.map(drop)
    }

    fn round_trips(&self, state: &State) -> BTreeMap<Region, Duration> {
        let links = self.remote.mesh.health();
        let shortest = |region| {
            let links = state
                .nodes_in(region)
                .filter_map(|node| links.get(&node.id));
            links
                .filter(|link| link.connected)
                .filter_map(|link| link.round_trip)
                .min()
        };
        state
            .regions
            .others()
            .filter_map(|(name, _)| Some((name.clone(), shortest(name)?)))
            .collect()
    }

    fn start_import(&self, term: u64, region: &Region, bootstrap: &Bootstrap) -> Importer {
        let (last_batch_sender, last_batch) = watch::channel(None);
        let feed = Feed {
            leader: self.clone(),
            term,
            region: region.clone(),
            mirror: Mirror::new(region.clone(), bootstrap.clone()),
            last_batch: last_batch_sender,
        };
        let mut task = JoinSet::new();
        task.spawn(feed.run(bootstrap.address.clone()));
        Importer {
            bootstrap: bootstrap.clone(),
            last_batch,
            _task: task,
        }
    }
}

fn log(command: &RegionCommand) {
    match command {
        RegionCommand::SetStatus {
            region,
            status: RegionStatus::Lost,
            ..
        } => {
            warn!(%region, "a region is lost, because a majority of the regions does not hear it");
        }
        RegionCommand::SetStatus { region, .. } => info!(%region, "the region serves again"),
        RegionCommand::Evict(region) => {
            warn!(%region, "a region has been unreachable for a minute, so its participants that did not resume leave their rooms")
        }
        RegionCommand::Report(report) => {
            info!(silent = ?report.silent, backup = report.backup.as_ref().map(Region::as_str), "reported on the other regions")
        }
        _ => {}
    }
}

/// Reads one remote region's replication stream and commits its changes to the local Raft group.
struct Feed {
    leader: RegionLeader,
    term: u64,
    region: Region,
    mirror: Mirror,
    last_batch: watch::Sender<Option<Instant>>,
}

impl Feed {
    async fn run(mut self, bootstrap_address: String) {
        for is_first_choice in [true, false].into_iter().cycle() {
            let remote = &self.leader.remote;
            let state = remote.group.state();
            // The list of reachable nodes may be stale. Every other attempt therefore picks a
            // random node of the remote region.
            let contact = if is_first_choice {
                remote.reachable_nodes(&state, &self.region).next()
            } else {
                None
            };
            let node = contact.or_else(|| {
                let all: Vec<_> = state.nodes_in(&self.region).collect();
                Some(all.get(rand::random_range(..=all.len()))?.id)
            });
            let address = node
                .and_then(|node| remote.mesh.address(node))
                .unwrap_or_else(|| bootstrap_address.clone());
            drop(state);
            let Err(error) = self.follow(&address).await;
            let region = &self.region;
            if error.is::<BatchError>() {
                error!(%region, address, %error, "this region refuses the state of another region; compare their versions and `flotilla admin regions`");
                self.leader.metrics.region_feeds_refused.inc();
                sleep(REOPEN_DELAY_AFTER_REFUSAL).await;
            } else {
                debug!(%region, address, %error, "a region's feed has ended");
                sleep(REOPEN_DELAY).await;
            }
        }
    }

    async fn follow(&mut self, address: &str) -> anyhow::Result<std::convert::Infallible> {
        let Remote { group, mesh, .. } = self.leader.remote.clone();
        let introduction = group.state().introduction(self.region.clone());
        let request = proto::FeedRequest {
            region: group
                .state()
                .regions
                .own_name()
                .map(ToString::to_string)
                .unwrap_or_default(),
            introduction: encode(new_request(), introduction.into()).into(),
            cluster_id: mesh.cluster_id().to_owned(),
            after: self.mirror.revision().0,
        };
        let mut client = client(mesh.channels(), address, Lane::Bulk)?;
        let stream = timeout(FEED_TIMEOUT, client.feed(request)).await??;
        let mut stream = stream.into_inner().ready_chunks(PARTS_MAX);
        let mut bytes = Vec::new();
        loop {
            let parts = timeout(FEED_TIMEOUT, stream.next()).await?;
            let mut ended = Ok(());
            for part in parts.context("closed by the other node")? {
                match part {
                    Ok(part) => {
                        bytes.extend_from_slice(&part.data);
                        if !part.more {
                            let batch = decode_batch(&std::mem::take(&mut bytes))?;
                            self.mirror.take(Instant::now(), batch, &group.state())?;
                        }
                        self.last_batch.send_replace(Some(Instant::now()));
                    }
                    Err(status) => ended = Err(status),
                }
            }
            // Import the received batches even if the stream has failed.
            self.import().await?;
            ended?;
        }
    }

    async fn import(&mut self) -> Result<(), ProposeError> {
        let group = &self.leader.remote.group;
        while let Some(import) = self.mirror.next_import(group.time(), &group.state()) {
            let records = import.records.len() + import.withdrawn.len();
            if let Err(error) = self
                .leader
                .propose(self.term, RegionCommand::Import(import))
                .await
            {
                // The import may still commit despite the error. Once a later no-op commits, the
                // outcome is final and the state can be compared again.
                while group
                    .propose(new_request(), flotilla_model::command::Command::Noop)
                    .await
                    .is_err()
                {
                    sleep(REOPEN_DELAY).await;
                }
                self.mirror.compare_all(&group.state());
                return Err(error);
            }
            self.leader
                .metrics
                .region_records_imported
                .inc_by(records as u64);
        }
        for node in self.mirror.duplicate_nodes(&group.state()) {
            error!(region = %self.region, %node, "two regions use one node id: remove one node and let it join under another id");
        }
        Ok(())
    }
}
