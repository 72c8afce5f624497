//! The health checks: `/livez` for supervisors, and `/readyz` and LiveKit's `/` for load balancers.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::State;
use axum::response::Response;
use axum::routing::any;
use flotilla_control::pressure::Pressure;
use flotilla_control::rebalance::{Reason, targets};
use flotilla_model::cluster::NodeState;
use flotilla_raft::Group;
use tokio::sync::watch;

use super::{ELECTION_WAIT_MAX, Shared, text};
use crate::clock::wait_until;
use crate::proposal::can_change;

/// The beginning of the reason that a node gives until its start has finished.
pub(crate) const STARTING: &str = "this node is starting";
/// The reason of a node that the leader has removed, until it restarts.
pub(super) const REMOVED: &str =
    "this node was removed from the cluster, and joins again as a learner unless you stop it";
const NO_QUORUM: &str = "the region's group has no leader with a majority that this node reaches";
/// Age from which a health check starts the next linearizable read.
const CONFIRMATION_INTERVAL: Duration = Duration::from_secs(1);
/// Age up to which a result answers health checks while the next read runs.
const CONFIRMATION_LIFETIME: Duration = Duration::from_secs(4);
/// How long such a check waits for that read. A load balancer takes a slow answer for a frozen node.
const ANSWER_DELAY_MAX: Duration = Duration::from_millis(50);
/// Timeout of that read, with the wait for a leader.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long a node that reaches a majority stays ready without a confirmed log. A slow election would otherwise make
/// all nodes unready just when clients resume, and a native SDK joins again after one refused resume.
const ELECTION_GRACE: Duration = Duration::from_secs(5);
/// How long a node without a quorum waits to hear that it was removed.
const REMOVAL_TIMEOUT: Duration = Duration::from_millis(200);

/// Whether this node replicates the log, as last found by a read in the background.
#[derive(Default)]
pub struct Confirmation(watch::Sender<Replication>);

#[derive(Default)]
struct Replication {
    /// When the last read ended, and the reason if it failed.
    last: Option<(Instant, Option<&'static str>)>,
    is_reading: bool,
    /// When the first read since the last successful one began.
    unconfirmed_since: Option<Instant>,
}

impl Confirmation {
    /// Returns why this node does not replicate the log. Only a rare health check waits for a whole read.
    async fn obstacle(
        &self,
        group: &Group,
        reaches_majority: impl Fn() -> bool,
    ) -> Option<&'static str> {
        let last = self
            .0
            .borrow()
            .last
            .filter(|(at, _)| at.elapsed() < CONFIRMATION_LIFETIME);
        if last.is_some_and(|(at, reason)| reason.is_none() && at.elapsed() < CONFIRMATION_INTERVAL)
            && can_change(&group.status())
        {
            return None;
        }
        let starts_read = self.0.send_if_modified(|known| {
            known.unconfirmed_since.get_or_insert_with(Instant::now);
            !std::mem::replace(&mut known.is_reading, true)
        });
        if starts_read {
            let result = self.0.clone();
            let group = group.clone();
            tokio::spawn(async move {
                let reason = confirm(&group).await;
                result.send_modify(|known| {
                    known.last = Some((Instant::now(), reason));
                    known.is_reading = false;
                    known.unconfirmed_since.take_if(|_| reason.is_none());
                });
            });
        }
        let may_be_electing = || {
            let since = self.0.borrow().unconfirmed_since;
            since.is_some_and(|since| since.elapsed() < ELECTION_GRACE) && reaches_majority()
        };
        let wait = if last.is_some() {
            ANSWER_DELAY_MAX
        } else if may_be_electing() {
            ELECTION_WAIT_MAX
        } else {
            CONFIRMATION_LIFETIME
        };
        // Any change ends a read. The next one may have begun before this task runs.
        let before = self.0.borrow().last;
        let _ = tokio::time::timeout(
            wait,
            self.0
                .subscribe()
                .wait_for(|known| !known.is_reading || known.last != before),
        )
        .await;
        let newest = self.0.borrow().last;
        newest
            .filter(|(at, _)| last.is_some() || at.elapsed() < CONFIRMATION_LIFETIME)
            .map_or(Some(NO_QUORUM), |(_, reason)| reason)
            .filter(|reason| *reason != NO_QUORUM || !may_be_electing())
    }
}

/// Waits for a running election, because a load balancer would otherwise find no ready node.
async fn confirm(group: &Group) -> Option<&'static str> {
    let deadline = tokio::time::Instant::now() + CONFIRMATION_TIMEOUT;
    if wait_until(ELECTION_WAIT_MAX, || can_change(&group.status())).await
        && matches!(
            tokio::time::timeout_at(deadline, group.read()).await,
            Ok(Ok(_))
        )
    {
        return None;
    }
    Some(if was_removed(group).await {
        REMOVED
    } else {
        NO_QUORUM
    })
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
    let pressure_of = shared.sessions.pressures();
    // A node whose UDP port is blocked still passes clients on. If all nodes are sick, all stay ready.
    let is_sick = pressure_of(shared.node).is_some_and(Pressure::drains_all)
        && targets(&state, shared.node, Reason::Sickness, pressure_of)
            .next()
            .is_some();
    let shards = &shared.sessions.shards;
    // The lease shows that the majority hears this node too, and that no other node has its clients.
    let reaches_majority = || shared.hears_majority() && shards.lease().holds(Instant::now());
    let confirmation = shared
        .confirmation
        .obstacle(&shared.group, reaches_majority);
    Some(if !shared.open.load(Ordering::Relaxed) {
        "this node is stopping"
    } else if own == Some(NodeState::Draining) {
        "this node is draining; `flotilla node resume` ends that"
    } else if own.is_some_and(NodeState::is_lost) {
        "the other nodes have declared this node lost"
    } else if is_sick {
        "this node is sick; see `flotilla cluster status`"
    } else if state.regions.is_closed() {
        "this region is out of service; see `flotilla admin regions`"
    } else if let Some(reason) = confirmation.await {
        reason
    } else if shards.relay_health().is_isolated() {
        "no other node answers this node's relays; open the media UDP ports between the nodes"
    } else {
        return None;
    })
}
