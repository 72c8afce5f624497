//! How a node stops: its participants move to other nodes, it leaves the log, then its parts end.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use flotilla_control::drain;
use flotilla_model::cluster::{LossCause, NodeState};
use flotilla_model::command::Command;
use flotilla_signal::session::RESUME_SETTLE;
use tracing::{debug, info, warn};

use super::Node;
use crate::inbox::Message;
use crate::proposal;
use crate::proposal::new_request;

/// How long clients that were asked to move may take before whoever is left moves at once.
const STRAGGLERS_MAX: Duration = Duration::from_secs(3);
/// How long a stopping node passes on what clients send that have just moved away.
const PROXY_WAIT_MAX: Duration = Duration::from_secs(3);
/// A drain is given up after so long without a leader: the other nodes are stopping as well.
const UNLED_MAX: Duration = Duration::from_secs(2);
/// Longest wait for sessions to take leave when the node stops.
const LEAVE_MAX: Duration = Duration::from_secs(3);
/// How long clients get to come back elsewhere before what they left behind here is removed.
const REJOIN_MAX: Duration = Duration::from_millis(1500);

impl Node {
    /// Stops gracefully: clients are sent elsewhere, the group's lead is handed over.
    pub async fn stop(mut self) {
        info!(node = %self.id, "stopping");
        self.open.store(false, Ordering::Relaxed);
        self.drain().await;
        let begun = Instant::now();
        // Whom the log has moved is let go by the session itself, as soon as it hears of it.
        while self.hub.session_count() > 0
            && drain::is_empty(&self.group.state(), self.id)
            && begun.elapsed() < LEAVE_MAX
        {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        self.hub.broadcast(|| Message::Shutdown);
        let begun = Instant::now();
        while self.hub.session_count() > 0 && begun.elapsed() < LEAVE_MAX {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        self.wait_for_proxied_paths().await;
        self.leave_nobody_behind().await;
        // Other nodes now ask the clients of this node's TURN allocations to resume.
        self.wait_for_proxied_paths().await;
        self.group.shutdown().await;
        self.mesh.stop();
        let ports = [self.stop_cluster_port.take(), self.stop_admin_port.take()];
        for stop in ports.into_iter().flatten() {
            let _ = stop.send(());
        }
        self.tasks.shutdown().await;
        self.hub.broadcast(|| Message::Shutdown);
        match Arc::try_unwrap(self.shards) {
            Ok(shards) => shards.stop().await,
            Err(_) => debug!("shards end with the process"),
        }
        info!(node = %self.id, name = self.config.cluster.name, "stopped");
    }

    /// Moves everybody to other nodes at the configured rate, if there are any.
    async fn drain(&self) {
        let is_empty = || drain::is_empty(&self.group.state(), self.id);
        if is_empty() || self.is_alone() {
            return;
        }
        let begun = Instant::now();
        let draining = Command::SetNodeState {
            node: self.id,
            state: NodeState::Draining,
        };
        let proposal = self
            .group
            .propose_within(new_request(), draining, Duration::from_secs(2));
        if let Err(error) = proposal.await {
            warn!(%error, "this node stops without moving its participants");
            return;
        }
        // Clients that are there move when they are asked; others would be waited for in vain.
        let moving = self.hub.session_count() as f64 / f64::from(self.config.drain_per_second);
        let mut patience =
            self.config.drain_notice + Duration::from_secs_f64(moving) + STRAGGLERS_MAX;
        if self.hub.has_newcomers(RESUME_SETTLE) {
            patience += RESUME_SETTLE;
        }
        let patience = patience.min(self.config.drain_timeout);
        // When this node last knew a leader with a majority: without one nobody moves.
        let mut led = Instant::now();
        while !is_empty() {
            if proposal::can_change(&self.group.status()) {
                led = Instant::now();
            }
            if self.is_alone() || led.elapsed() > UNLED_MAX {
                warn!("no other node can take participants any more");
                return;
            }
            if begun.elapsed() > patience {
                warn!("not everybody moved in time");
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        info!(
            took_ms = begun.elapsed().as_millis(),
            "everybody moved to other nodes"
        );
    }

    /// Whether no other node and no other region can take participants.
    fn is_alone(&self) -> bool {
        let state = self.group.state();
        !drain::has_successor(&state, self.id) && !state.regions.has_alternative()
    }

    /// Clients that have just moved still send by this node, until they have restarted ICE.
    async fn wait_for_proxied_paths(&self) {
        let begun = Instant::now();
        while begun.elapsed() < PROXY_WAIT_MAX {
            let mut proxied = 0;
            for shard in self.shards.handles() {
                proxied += shard
                    .inspect()
                    .await
                    .map_or(0, |view| view.stats.paths_proxied);
            }
            if proxied == 0 {
                return;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        info!("clients still use paths by this node");
    }

    /// Whom this node still serves after a moment moves to other nodes and waits there for its client.
    /// If there is no other node, it stays and waits for this one.
    async fn leave_nobody_behind(&self) {
        if !drain::has_successor(&self.group.state(), self.id) {
            return;
        }
        let begun = Instant::now();
        while !drain::is_empty(&self.group.state(), self.id) && begun.elapsed() < REJOIN_MAX {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let lost = Command::node_lost(self.id, self.boot, LossCause::Stopped);
        let proposal = self
            .group
            .propose_within(new_request(), lost, Duration::from_secs(2));
        if let Err(error) = proposal.await {
            warn!(%error, "participants of this node remain in the log for a while");
        }
    }
}
