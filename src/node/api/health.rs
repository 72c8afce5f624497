//! The health checks: `/livez` for supervisors, and `/readyz` and LiveKit's `/` for load balancers.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::State;
use axum::response::Response;
use axum::routing::any;
use flotilla_model::cluster::NodeState;
use flotilla_raft::Group;

use super::{ELECTION_WAIT_MAX, Shared, text};
use crate::clock::wait_until;
use crate::proposal::can_change;

/// The beginning of the reason that a node gives until its start has finished.
pub(crate) const STARTING: &str = "this node is starting";
/// The reason of a node that the leader has removed, until it restarts.
pub(super) const REMOVED: &str =
    "this node was removed from the cluster, and joins again as a learner unless you stop it";
/// How long a linearizable read counts as proof that this node replicates the log.
const CONFIRMATION_LIFETIME: Duration = Duration::from_secs(1);
/// Timeout of that read, with the wait for a leader. After two seconds, HAProxy counts the node as dead.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long a node without a quorum waits to hear that it was removed. It delays the answer.
const REMOVAL_TIMEOUT: Duration = Duration::from_millis(200);

/// When a linearizable read last succeeded on this node.
#[derive(Default)]
pub struct Confirmation(Mutex<Option<Instant>>);

impl Confirmation {
    /// Returns whether a quorum confirms the leader, and this node has applied its log. Waits for a
    /// running election, because a load balancer would otherwise find no ready node.
    pub(super) async fn replicates(&self, group: &Group) -> bool {
        let deadline = tokio::time::Instant::now() + CONFIRMATION_TIMEOUT;
        let confirmed_at = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if !wait_until(ELECTION_WAIT_MAX, || can_change(&group.status())).await {
            return false;
        }
        if confirmed_at().is_some_and(|at| at.elapsed() < CONFIRMATION_LIFETIME) {
            return true;
        }
        let read = tokio::time::timeout_at(deadline, group.read()).await;
        let is_confirmed = matches!(read, Ok(Ok(_)));
        *confirmed_at() = is_confirmed.then(Instant::now);
        is_confirmed
    }
}

pub(super) fn routes() -> Router<Arc<Shared>> {
    let check = |status| {
        any(
            async move |State(shared): State<Arc<Shared>>| match obstacle(&shared).await {
                Some(reason) => not_ready(status, reason),
                None => text(200, "OK"),
            },
        )
    };
    Router::new()
        .route("/", check(406))
        .route("/readyz", check(503))
        // A node whose tasks fail exits, so any response shows that it lives.
        .route("/livez", any(async || text(200, "OK")))
}

/// Whether `path` is that of a health check.
#[must_use]
pub fn is_probe(path: &str) -> bool {
    matches!(path, "/" | "/readyz" | "/livez")
}

/// Returns the response of a node that has not finished its start. `activity` is what it does.
#[must_use]
pub fn while_starting(path: &str, activity: &str) -> Response {
    let reason = format!("{STARTING}: {activity}");
    match path {
        "/livez" => text(200, "OK"),
        "/" => not_ready(406, &reason),
        _ => not_ready(503, &reason),
    }
}

fn not_ready(status: u16, reason: &str) -> Response {
    text(status, format!("Not Ready: {reason}"))
}

/// Whether a started node lacks a quorum because it was removed.
pub(super) async fn was_removed(group: &Group) -> bool {
    tokio::time::timeout(REMOVAL_TIMEOUT, group.is_removed()).await == Ok(true)
}

/// Returns why this node should get no new clients.
async fn obstacle(shared: &Shared) -> Option<&'static str> {
    let state = shared.group.state();
    let own = state.nodes.get(&shared.node).map(|own| own.state);
    Some(if !shared.open.load(Ordering::Relaxed) {
        "this node is stopping"
    } else if own == Some(NodeState::Draining) {
        "this node is draining; `flotilla node resume` ends that"
    } else if own.is_some_and(NodeState::is_lost) {
        "the other nodes have declared this node lost"
    } else if state.regions.is_closed() {
        "this region is out of service; see `flotilla admin regions`"
    } else if !shared.confirmation.replicates(&shared.group).await {
        if was_removed(&shared.group).await {
            REMOVED
        } else {
            "the region's group has no leader with a majority that this node reaches"
        }
    } else if shared.sessions.shards.relay_health().is_isolated() {
        "no other node answers this node's relays; open the media UDP ports between the nodes"
    } else {
        return None;
    })
}
