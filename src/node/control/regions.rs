//! What the leader of a region does about the others: it imports their feeds, and reports on them.
//!
//! [`flotilla_control::mirror`] and [`flotilla_control::regions`] decide. Commands go only into the log
//! of the term in which they were made, so that a former leader writes nothing stale.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use flotilla_control::mirror::{BatchError, Mirror};
use flotilla_control::regions::{Observations, RegionJudge};
use flotilla_model::State;
use flotilla_model::encoding::decode_batch;
use flotilla_model::id::Region;
use flotilla_model::region::{Bootstrap, RegionCommand, RegionStatus, Report};
use flotilla_raft::beat::beat;
use flotilla_raft::{Lane, ProposeError, Role};
use futures_util::StreamExt as _;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{debug, error, info, warn};

use crate::mesh::proto;
use crate::proposal::new_request;
use crate::regions::service::HEARTBEAT;
use crate::regions::{Remote, client};
use crate::telemetry::Metrics;

/// How often a node looks whether it leads, and a leader at the regions.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);
/// Time without a message after which a feed is opened at another node.
const FEED_SILENCE_MAX: Duration = HEARTBEAT.saturating_mul(4);
/// Pause before that.
const REOPEN: Duration = Duration::from_millis(100);
/// Pause after a fault that an operator has to mend.
const REOPEN_REFUSED: Duration = Duration::from_secs(3);
/// Messages of a feed that are taken together, when this region's log is slower than the feed.
const PARTS_MAX: usize = 64;

/// The task that runs on every node of a cluster with regions.
#[derive(Clone)]
pub struct Lead {
    /// The group, and the way to the other regions.
    pub remote: Remote,
    /// Time without a batch after which a region is silent.
    pub detection: Duration,
    /// This region's URL and networks.
    pub profile: Report,
    /// Counters.
    pub metrics: Arc<Metrics>,
}

/// The import of one region. It ends when this is dropped.
struct Importer {
    bootstrap: Bootstrap,
    heard: watch::Receiver<Option<Instant>>,
    _task: JoinSet<()>,
}

impl Lead {
    /// Runs until the task is dropped.
    pub async fn run(self) {
        let mut look = beat(LOOK_INTERVAL);
        loop {
            look.tick().await;
            if let Some(term) = self.leading_term() {
                self.lead(term).await;
            }
        }
    }

    fn leading_term(&self) -> Option<u64> {
        let status = self.remote.group.status();
        (status.role == Role::Leader).then_some(status.term)
    }

    async fn lead(&self, term: u64) {
        // Imports of the former leader must be applied before records are compared with the state.
        if self.remote.group.read().await.is_err() {
            return;
        }
        let mut judge = RegionJudge::new(Instant::now(), self.detection, self.profile.clone());
        let mut importers: BTreeMap<Region, Importer> = BTreeMap::new();
        let mut look = beat(LOOK_INTERVAL);
        while self.leading_term() == Some(term) {
            let state = self.remote.group.state();
            importers.retain(|name, importer| {
                let is_running = importer.heard.has_changed().is_ok();
                is_running
                    && state
                        .region(name)
                        .is_ok_and(|record| record.bootstrap == importer.bootstrap)
            });
            for (name, record) in state.regions.others() {
                let start = || self.start_import(term, name, &record.bootstrap);
                importers.entry(name.clone()).or_insert_with(start);
            }
            let heard = importers
                .iter()
                .filter_map(|(name, importer)| Some((name.clone(), (*importer.heard.borrow())?)));
            let seen = Observations {
                heard: heard.collect(),
                round_trips: self.round_trips(&state),
            };
            for command in judge.look(Instant::now(), &state, &seen) {
                match self.propose(term, command.clone()).await {
                    Ok(()) => log(&command),
                    Err(error) => debug!(%error, "a decision about regions is not in the log"),
                }
            }
            look.tick().await;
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
        let (note_heard, heard) = watch::channel(None);
        let feed = Feed {
            lead: self.clone(),
            term,
            region: region.clone(),
            mirror: Mirror::new(region.clone(), bootstrap.clone()),
            heard: note_heard,
        };
        let mut task = JoinSet::new();
        task.spawn(feed.run(bootstrap.address.clone()));
        Importer {
            bootstrap: bootstrap.clone(),
            heard,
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
            warn!(%region, "a majority of the regions does not hear this one; it is lost");
        }
        RegionCommand::SetStatus { region, .. } => info!(%region, "the region serves again"),
        RegionCommand::Evict(region) => {
            warn!(%region, "the remaining participants of a silent region leave")
        }
        RegionCommand::Report(report) => {
            info!(silent = ?report.silent, "reported on the other regions")
        }
        _ => {}
    }
}

/// Follows one region.
struct Feed {
    lead: Lead,
    term: u64,
    region: Region,
    mirror: Mirror,
    heard: watch::Sender<Option<Instant>>,
}

impl Feed {
    async fn run(mut self, founder: String) {
        for attempt in 0_usize.. {
            let remote = &self.lead.remote;
            let state = remote.group.state();
            // What is known here of the region's nodes may be old: every other attempt ignores it.
            let answering = remote
                .answering(&state, &self.region)
                .pop()
                .filter(|_| attempt % 2 == 0);
            let address = answering.unwrap_or_else(|| {
                let nodes = state
                    .nodes_in(&self.region)
                    .map(|node| &node.cluster_address);
                let all: Vec<_> = nodes.chain([&founder]).collect();
                all[rand::random_range(..all.len())].clone()
            });
            drop(state);
            let Err(error) = self.follow(&address).await;
            let region = &self.region;
            if error.is::<BatchError>() {
                error!(%region, address, %error, "a region's feed is refused");
                self.lead.metrics.region_feeds_refused.inc();
                sleep(REOPEN_REFUSED).await;
            } else {
                debug!(%region, address, %error, "a region's feed has ended");
                sleep(REOPEN).await;
            }
        }
    }

    async fn follow(&mut self, address: &str) -> anyhow::Result<std::convert::Infallible> {
        let Remote { group, mesh } = self.lead.remote.clone();
        let request = proto::FeedRequest {
            cluster_id: mesh.cluster_id().to_owned(),
            after: self.mirror.revision().0,
        };
        let mut client = client(mesh.channels(), address, Lane::Bulk)?;
        let stream = timeout(FEED_SILENCE_MAX, client.feed(request)).await??;
        let mut stream = stream.into_inner().ready_chunks(PARTS_MAX);
        let mut bytes = Vec::new();
        loop {
            let parts = timeout(FEED_SILENCE_MAX, stream.next()).await?;
            let mut ended = Ok(());
            for part in parts.context("closed by the other node")? {
                match part {
                    Ok(part) => {
                        bytes.extend_from_slice(&part.data);
                        if !part.more {
                            let batch = decode_batch(&std::mem::take(&mut bytes))?;
                            self.mirror.take(Instant::now(), batch, &group.state())?;
                        }
                        self.heard.send_replace(Some(Instant::now()));
                    }
                    Err(status) => ended = Err(status),
                }
            }
            // Also the last words of a region that has just died.
            self.import().await?;
            ended?;
        }
    }

    async fn import(&mut self) -> Result<(), ProposeError> {
        let group = &self.lead.remote.group;
        while let Some(import) = self.mirror.next_import(group.time(), &group.state()) {
            let records = import.records.len() + import.withdrawn.len();
            if let Err(error) = self
                .lead
                .propose(self.term, RegionCommand::Import(import))
                .await
            {
                // It may still take effect. The next comparison has to see that.
                while group
                    .propose(new_request(), flotilla_model::command::Command::Noop)
                    .await
                    .is_err()
                {
                    sleep(REOPEN).await;
                }
                self.mirror.compare_all(&group.state());
                return Err(error);
            }
            self.lead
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
