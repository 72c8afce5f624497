//! Runs the failure detector ([`flotilla_control::liveness::detector`]) on every node.
//!
//! The detector confirms a suspected failure with indirect pings. The Raft leader then proposes
//! `NodeLost`. If the failed node is the leader, another node starts an election.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use flotilla_control::liveness::detector::{
    FailureConfig, FailureDetector, RECHECK_DELAY, Step, View,
};
use flotilla_control::liveness::quorum::Suspicion;
use flotilla_model::command::{Command, Rejection};
use flotilla_model::id::{BootId, NodeId};
use flotilla_raft::{Group, ProposeError};
use tokio::task::JoinSet;
use tracing::{info, warn};

use crate::mesh::{Mesh, Ticker};
use crate::proposal::new_request;
use crate::takeover::history::History;

/// The task that drives the failure detector.
pub struct DetectorTask {
    group: Group,
    mesh: Mesh,
    takeovers: History,
    detector: FailureDetector,
    ticker: Ticker,
    /// In-flight indirect pings, with one task per suspected node.
    probes: JoinSet<Suspicion>,
    /// Tasks that propose `NodeLost` or wait before a recheck. Each returns the suspected node's
    /// id.
    steps: JoinSet<NodeId>,
    /// The last declared loss of each node: its boot id, its returns and the Raft term. Retries log nothing.
    declared: BTreeMap<NodeId, (BootId, u32, u64)>,
}

impl DetectorTask {
    /// Creates the detector task for `node`.
    #[must_use]
    pub fn new(
        node: NodeId,
        group: Group,
        mesh: Mesh,
        takeovers: History,
        config: FailureConfig,
    ) -> Self {
        Self {
            ticker: Ticker::new(mesh.liveness(), config.failure_timeout),
            group,
            mesh,
            takeovers,
            detector: FailureDetector::new(node, config),
            probes: JoinSet::new(),
            steps: JoinSet::new(),
            declared: BTreeMap::new(),
        }
    }

    /// Runs the detector until the task is dropped.
    pub async fn run(mut self) {
        let liveness = self.mesh.liveness().clone();
        loop {
            tokio::select! {
                planned = self.ticker.tick() => liveness.tick(Instant::now(), planned),
                () = liveness.changed() => {}
                Some(answer) = self.probes.join_next() => {
                    if let Ok(suspicion) = answer {
                        let steps = self.decide(|detector, view| detector.decide(view, suspicion));
                        self.execute(steps).await;
                    }
                    continue;
                }
                Some(step) = self.steps.join_next() => {
                    if let Ok(suspect) = step {
                        self.detector.allow_recheck(suspect);
                    }
                    continue;
                }
            }
            let steps = self.decide(FailureDetector::tick);
            self.execute(steps).await;
        }
    }

    fn decide(
        &mut self,
        decide: impl FnOnce(&mut FailureDetector, &View<'_>) -> Vec<Step>,
    ) -> Vec<Step> {
        let detector = &mut self.detector;
        with_view(&self.group, &self.mesh, |view| decide(detector, view))
    }

    async fn execute(&mut self, steps: Vec<Step>) {
        for step in steps {
            match step {
                Step::IndirectPing { suspicion, within } => self.ping_indirectly(suspicion, within),
                step @ Step::DeclareLost { .. } => self.declare_lost(step),
                Step::Pause(suspect) => {
                    self.steps.spawn(async move {
                        tokio::time::sleep(RECHECK_DELAY).await;
                        suspect
                    });
                }
                Step::Campaign(leader) => {
                    info!(peer = %leader, "the leader's process is gone; starting an election");
                    if let Err(error) = self.group.campaign(leader).await {
                        warn!(%error, "cannot start an election after the leader failed; Raft starts one after its timeout");
                    }
                }
            }
        }
    }

    fn ping_indirectly(&mut self, mut suspicion: Suspicion, within: Duration) {
        let mesh = self.mesh.clone();
        self.probes.spawn(async move {
            let mut pings = JoinSet::new();
            for witness in suspicion.witnesses() {
                let mesh = mesh.clone();
                let suspect = suspicion.suspect;
                let boot = suspicion.epoch.boot;
                pings.spawn(async move {
                    let finding = mesh.indirect_ping(witness, suspect, boot, within).await;
                    (witness, finding)
                });
            }
            while let Some(answer) = pings.join_next().await {
                if let Ok((witness, Some(finding))) = answer {
                    suspicion.findings.insert(witness, finding);
                }
                if suspicion.is_conclusive() {
                    break;
                }
            }
            suspicion
        });
    }

    fn declare_lost(&mut self, step: Step) {
        let Step::DeclareLost {
            suspect,
            epoch,
            cause,
            last_seen,
        } = step
        else {
            return;
        };
        self.takeovers.detected(suspect, cause, last_seen);
        let group = self.group.clone();
        // Propose in the current Raft term only: after a leader change, the evidence of the failure
        // may be stale.
        let term = group.status().term;
        let loss = (epoch.boot, epoch.returns, term);
        let is_retry = self.declared.insert(suspect, loss) == Some(loss);
        if !is_retry {
            info!(
                peer = %suspect,
                cause = cause.name(),
                silent_ms = last_seen.elapsed().as_millis(),
                "node is lost; its participants move"
            );
        }
        self.steps.spawn(async move {
            let lost = Command::NodeLost {
                node: suspect,
                boot: epoch.boot,
                returns: Some(epoch.returns),
                cause,
            };
            let begun = Instant::now();
            match group.propose_in_term(term, new_request(), lost).await {
                Ok(_) => info!(
                    peer = %suspect,
                    cause = cause.name(),
                    decided_ms = begun.elapsed().as_millis(),
                    "a lost node's participants have new homes"
                ),
                // Ignore this rejection, because it means that the suspected node has recovered.
                Err(ProposeError::Rejected(Rejection::StaleEpoch)) => {}
                Err(_) if is_retry => {}
                Err(error) => warn!(peer = %suspect, %error, "cannot commit the loss of a node; retrying while a majority of the voters is reachable"),
            }
            suspect
        });
    }
}

/// Calls `decide` with this node's current view of the cluster.
pub(super) fn with_view<T>(group: &Group, mesh: &Mesh, decide: impl FnOnce(&View<'_>) -> T) -> T {
    let (leader, voters) = group.voters();
    decide(&View {
        now: Instant::now(),
        leader,
        voters: &voters,
        state: &group.state(),
        liveness: &mesh.liveness().table(),
    })
}
