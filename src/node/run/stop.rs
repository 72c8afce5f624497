//! Graceful shutdown: drains participants, marks the node as stopped in the replicated state, and
//! stops its tasks.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use flotilla_control::{autopilot, drain};
use flotilla_model::cluster::{LossCause, NodeState};
use flotilla_model::command::Command;
use flotilla_signal::session::RESUME_SETTLE;
use tracing::{debug, info, warn};

use super::Node;
use crate::clock::wait_until;
use crate::inbox::Message;
use crate::proposal;
use crate::proposal::new_request;

/// Extra time in a drain for clients to resume on other nodes. Participants that remain afterwards
/// get new homes through Raft.
const DRAIN_GRACE: Duration = Duration::from_secs(3);
/// How long a client takes to come back after this node has closed its forwarded WebSocket.
const RETURN_DELAY: Duration = Duration::from_millis(700);
/// A stopping node forwards the packets of moved clients to their new homes for at most this long.
const PROXY_WAIT_MAX: Duration = Duration::from_secs(3);
/// Time without a Raft leader after which a drain is abandoned, because the other nodes are
/// presumably stopping too.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a learner to take this node's vote.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long after `drain.timeout` the history may still be copied. With the defaults, that is within the 45 s
/// after which the deployment files kill a node.
const COPY_GRACE: Duration = Duration::from_secs(12);
/// How long the last steps wait for a quorum.
const ELECTION_TIME: Duration = Duration::from_millis(750);
/// Timeout for sessions to end at shutdown.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

impl Node {
    /// Stops gracefully: moves clients to other nodes and hands over its vote and leadership.
    pub async fn stop(mut self) {
        info!(node = %self.id, "stopping");
        let copy_until = Instant::now() + self.config.drain_timeout + COPY_GRACE;
        self.open.store(false, Ordering::Relaxed);
        self.hub.broadcast(|| Message::Stopping);
        self.drain().await;
        self.hub
            .with_rooms(|rooms, now| rooms.flush_all_chat(now.instant));
        self.hand_over_remaining().await;
        self.recordings.stop().await;
        let begun = Instant::now();
        // Wait for the sessions of moved participants, which end when they receive the move event.
        while self.hub.session_count() > 0
            && drain::is_empty(&self.group.state(), self.id)
            && begun.elapsed() < LEAVE_TIMEOUT
        {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        self.hub.broadcast(|| Message::Shutdown);
        let begun = Instant::now();
        // If all nodes stop together, each further wait for a commit would only delay their restart.
        let has_quorum = || proposal::can_change(&self.group.status());
        while self.hub.session_count() > 0
            && begun.elapsed()
                < if has_quorum() {
                    LEAVE_TIMEOUT
                } else {
                    ELECTION_TIME
                }
        {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        if !self.is_lost() && wait_until(ELECTION_TIME, has_quorum).await {
            self.wait_for_proxied_paths().await;
            self.declare_stopped().await;
        }
        // Clients of other nodes may still use this node's TURN server. Keep forwarding their
        // packets while their homes ask them to resume.
        self.wait_for_proxied_paths().await;
        self.wait_for_handover().await;
        self.history.stop(copy_until.into()).await;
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

    /// Moves all participants to other nodes at the configured rate, if other nodes exist.
    async fn drain(&self) {
        let is_empty =
            || drain::is_empty(&self.group.state(), self.id) && self.forwarding.count() == 0;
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
            warn!(%error, "cannot commit the drain, so this node stops without moving its participants");
            return;
        }
        // The drain moves sessions at a fixed rate, so the timeout grows with their number.
        let moving = (self.hub.session_count() + self.forwarding.count()) as f64
            / f64::from(self.config.drain_per_second);
        let mut timeout = self.config.drain_notice + Duration::from_secs_f64(moving) + DRAIN_GRACE;
        if self.hub.has_recent_takeovers(RESUME_SETTLE) || self.forwarding.count() > 0 {
            timeout += RESUME_SETTLE;
        }
        // A client needs this long after a resume here, before it is asked again and has moved.
        let move_time = RESUME_SETTLE + drain::RETRY_INTERVAL + DRAIN_GRACE;
        let refuse_after = self.config.drain_timeout.saturating_sub(move_time);
        let refuse_after = refuse_after.max(self.config.drain_notice / 2);
        let mut resumed = self.hub.sessions_resumed();
        // Moving participants needs a Raft leader with a quorum, so track when one was last seen.
        let mut leader_seen_at = Instant::now();
        let mut returned_at = None;
        // The one resume of a native SDK must not reach this node while it exits.
        let mut may_return_until = begun;
        while !is_empty() || Instant::now() < may_return_until {
            if self.forwarding.count() > 0 {
                may_return_until = Instant::now() + RETURN_DELAY;
            }
            if proposal::can_change(&self.group.status()) {
                leader_seen_at = Instant::now();
            }
            if self.is_alone() || leader_seen_at.elapsed() > LEADERLESS_TIMEOUT {
                warn!(
                    "the drain ends early, because no other node with a quorum can take participants"
                );
                return;
            }
            // A load balancer that has not noticed the drain leads clients back here. Ask them again.
            if std::mem::replace(&mut resumed, self.hub.sessions_resumed()) != resumed {
                timeout = timeout.max(begun.elapsed() + move_time);
                returned_at = Some(Instant::now());
            }
            // DNS leads forwarded clients back each time, and only a refusal makes them try the next address.
            let only_forwards = drain::is_empty(&self.group.state(), self.id)
                && begun.elapsed() > self.config.drain_notice
                && returned_at.is_some_and(|at| at.elapsed() > RESUME_SETTLE - RETURN_DELAY);
            // An SDK that loses its node right after a resume rejoins, so accept no resume that late.
            if only_forwards || begun.elapsed() > refuse_after {
                self.stop_client_ports.send_replace(());
            }
            if begun.elapsed() > timeout.min(self.config.drain_timeout) {
                let sessions = self.hub.session_count();
                warn!(
                    sessions,
                    "clients did not move in time, and resume as after a crash; check that load balancers use /readyz"
                );
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        info!(
            took_ms = begun.elapsed().as_millis(),
            "all participants moved to other nodes"
        );
    }

    /// Waits until the autopilot has given this node's vote to a learner, if there is one.
    async fn wait_for_handover(&self) {
        let begun = Instant::now();
        let target = usize::from(self.config.cluster.voters);
        let mut leader_seen_at = begun;
        loop {
            let status = self.group.status();
            let (_, voters) = self.group.voters();
            let state = self.group.state();
            let waits = autopilot::awaits_handover(self.id, &voters, target, &state);
            if !self.is_lost() || !(waits || status.changing) {
                return;
            }
            if proposal::can_change(&status) {
                leader_seen_at = Instant::now();
            }
            if begun.elapsed() > HANDOVER_TIMEOUT || leader_seen_at.elapsed() > LEADERLESS_TIMEOUT {
                warn!(
                    "no learner has taken this node's vote; check `flotilla cluster status` before you stop another node"
                );
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Returns true if no other node, in any region, can take over this node's participants.
    fn is_alone(&self) -> bool {
        let state = self.group.state();
        !drain::has_successor(&state, self.id) && !state.regions.has_alternative()
    }

    /// Waits until this node has stopped forwarding packets for clients that moved to a new home.
    /// Each such client needs the forwarding until its ICE restart.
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
        info!("stopping while paths are still proxied");
    }

    /// Lets the clients that the drain has not moved resume as after a crash: this node refuses
    /// connections, and their participants get new homes.
    async fn hand_over_remaining(&self) {
        let state = self.group.state();
        if !drain::is_empty(&state, self.id) && drain::has_successor(&state, self.id) {
            self.stop_client_ports.send_replace(());
            self.declare_stopped().await;
        }
    }

    fn is_lost(&self) -> bool {
        let state = self.group.state();
        state
            .nodes
            .get(&self.id)
            .is_some_and(|own| own.state.is_lost())
    }

    /// Declares this node lost, unless no other node can serve its participants.
    async fn declare_stopped(&self) {
        if !drain::has_successor(&self.group.state(), self.id) {
            return;
        }
        let lost = Command::node_lost(self.id, self.boot, LossCause::Stopped);
        let proposal = self
            .group
            .propose_within(new_request(), lost, Duration::from_secs(2));
        if let Err(error) = proposal.await {
            warn!(%error, "cannot commit that this node has stopped; the others detect its exit themselves");
        }
    }
}
