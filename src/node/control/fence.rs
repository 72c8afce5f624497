//! Self-fencing: renews the lease that allows this node to serve participants, and recovers after
//! the lease expires.
//!
//! Drives [`flotilla_control::liveness::fence::Guard`] on each ping response and timer tick.
//! Recovery performs a linearizable read, and registers the node again if it was declared lost. The
//! node serves again only after the sessions of moved participants have ended.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use flotilla_control::liveness::detector::View;
use flotilla_control::liveness::fence::{self, Action, Guard, GuardConfig};
use flotilla_control::liveness::lease::Lease;
use flotilla_model::cluster::Node;
use flotilla_model::command::Command;
use flotilla_raft::Group;
use tokio::task::JoinHandle;
use tracing::{debug, error, info, warn};

use super::detector::with_view;
use super::register;
use crate::hub::Hub;
use crate::inbox::Message;
use crate::mesh::{Mesh, Ticker};
use crate::proposal::new_request;
use crate::telemetry::Metrics;

/// Maximum wait for stale local sessions to end. A session is stale if its participant has moved to
/// another node.
const STALE_SESSIONS_TIMEOUT: Duration = Duration::from_secs(3);
/// Configuration of a [`Fence`].
pub struct FenceConfig {
    /// This node's entry in the replicated state. If the node is declared lost, it registers again
    /// with this entry.
    pub record: Node,
    /// Time without a response from this node after which other nodes may declare it lost.
    pub failure_timeout: Duration,
    /// This node may be declared lost after it has been unhealthy or cut off from the leader for
    /// this long.
    pub lost_after: Duration,
    /// Whether this node accepts participants. False once it is stopping.
    pub open: Arc<AtomicBool>,
    /// The node's metrics.
    pub metrics: Arc<Metrics>,
}

/// The task that renews this node's lease.
pub struct Fence {
    config: FenceConfig,
    group: Group,
    mesh: Mesh,
    hub: Hub,
    guard: Guard,
    /// The running attempt to recover from an expired lease, if any.
    recovery_task: Option<JoinHandle<bool>>,
    lease_held: bool,
}

impl Fence {
    /// Creates the lease renewal task. The lease is not valid yet.
    #[must_use]
    pub fn new(config: FenceConfig, group: Group, mesh: Mesh, hub: Hub, lease: Lease) -> Self {
        let guarded = GuardConfig {
            node: config.record.id,
            boot: config.record.boot,
            failure_timeout: config.failure_timeout,
            lost_after: config.lost_after,
        };
        Self {
            guard: Guard::new(guarded, lease, Instant::now()),
            config,
            group,
            mesh,
            hub,
            recovery_task: None,
            lease_held: false,
        }
    }

    /// Renews the lease until the task is dropped.
    pub async fn run(mut self) {
        let liveness = self.mesh.liveness().clone();
        let mut ticker = Ticker::new(&liveness, self.config.failure_timeout);
        loop {
            if !self.lease_held {
                ticker.run_soon();
            }
            tokio::select! {
                _ = ticker.tick() => self.tick(),
                () = liveness.answered() => self.tick(),
                returned = returned(&mut self.recovery_task) => self.finish_recovery(returned),
            }
        }
    }

    fn decide<T>(&mut self, decide: impl FnOnce(&mut Guard, &View<'_>) -> T) -> T {
        let guard = &mut self.guard;
        with_view(&self.group, &self.mesh, |view| decide(guard, view))
    }

    fn tick(&mut self) {
        match self.decide(Guard::tick) {
            Action::None => {}
            Action::Expired(reason) => self.handle_expiry(reason),
            Action::Read => self.start_recovery(),
            Action::ExpiredAndRead(reason) => {
                self.handle_expiry(reason);
                self.start_recovery();
            }
            Action::RedirectClients => {
                let count = self.hub.session_count();
                if count > 0 {
                    warn!(
                        count,
                        "the lease remains expired; clients are asked to resume elsewhere"
                    );
                }
                // Broadcast again, to reach the sessions created since the lease expired.
                self.hub.broadcast(|| Message::LeaseExpired);
                self.hub.broadcast(|| Message::Drain);
            }
        }
    }

    fn start_recovery(&mut self) {
        if self.recovery_task.is_none() {
            let recovery = Recovery {
                group: self.group.clone(),
                hub: self.hub.clone(),
                record: self.config.record.clone(),
                open: self.config.open.clone(),
            };
            self.recovery_task = Some(tokio::spawn(recovery.run()));
        }
    }

    fn handle_expiry(&mut self, reason: &str) {
        // A stopping node declares itself lost.
        if self.config.open.load(std::sync::atomic::Ordering::Relaxed) {
            warn!(
                reason,
                "the lease has expired; until it reaches a majority again, this node serves only clients that it still hears"
            );
        }
        self.config.metrics.lease_expirations.inc();
        self.config.metrics.lease_held.set(0);
        self.lease_held = false;
        self.hub.broadcast(|| Message::LeaseExpired);
    }

    fn finish_recovery(&mut self, may_serve: bool) {
        self.recovery_task = None;
        if may_serve && self.decide(Guard::finish_recovery) {
            info!("lease acquired");
            self.config.metrics.lease_held.set(1);
            self.lease_held = true;
            self.hub.with_rooms(|rooms, _| rooms.handle_lease_renewed());
            self.hub.broadcast(|| Message::LeaseRenewed);
        }
    }
}

async fn returned(under_way: &mut Option<JoinHandle<bool>>) -> bool {
    match under_way {
        Some(task) => task.await.unwrap_or(false),
        None => std::future::pending().await,
    }
}

/// The task that brings this node back into service after its lease has expired.
struct Recovery {
    group: Group,
    hub: Hub,
    record: Node,
    open: Arc<AtomicBool>,
}

impl Recovery {
    /// Makes one recovery attempt, and pauses after a failure. Returns whether this node may serve.
    async fn run(self) -> bool {
        /// Delay after a failed recovery attempt.
        const RETRY_DELAY: Duration = Duration::from_millis(100);
        let may_serve = self.attempt().await;
        if !may_serve {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        may_serve
    }

    async fn attempt(&self) -> bool {
        let state = match self.group.read().await {
            Ok(state) => state,
            Err(error) => {
                debug!(%error, "the log cannot be read; the lease remains expired");
                return false;
            }
        };
        let is_open = self.open.load(Ordering::Relaxed);
        match fence::recovery(&state, &self.record, is_open) {
            fence::Recovery::Serve => {
                if !self.commit_return().await {
                    return false;
                }
            }
            fence::Recovery::Wait => return false,
            fence::Recovery::Register => {
                if let Err(reason) = register::attempt(&self.group, &self.record).await {
                    debug!(%reason, "this node cannot return yet");
                    return false;
                }
                info!("this node was declared lost; it serves again");
            }
        }
        self.await_stale_sessions().await;
        true
    }

    /// Commits `NodeReturns`, which invalidates pending proposals to declare this node lost.
    /// Returns false if the commit fails, or if a concurrent `NodeLost` committed first.
    async fn commit_return(&self) -> bool {
        let node = self.record.id;
        let boot = self.record.boot;
        let returns = Command::NodeReturns { node, boot };
        let written = self.group.propose(new_request(), returns).await;
        if let Err(error) = written {
            debug!(%error, "the return is not in the log; the lease remains expired");
            return false;
        }
        let is_open = self.open.load(Ordering::Relaxed);
        let state = self.group.state();
        fence::recovery(&state, &self.record, is_open) == fence::Recovery::Serve
    }

    /// Waits for local sessions to end if their participants now have another home. Those sessions
    /// must not send under this node's new lease.
    async fn await_stale_sessions(&self) {
        const POLL_INTERVAL: Duration = Duration::from_millis(10);
        let begun = Instant::now();
        while self.hub.has_stale_sessions(&self.group.state()) {
            if begun.elapsed() > STALE_SESSIONS_TIMEOUT {
                error!(
                    "sessions still run here although other nodes have taken their participants over; restart this node if this repeats"
                );
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
