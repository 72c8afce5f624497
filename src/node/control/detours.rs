//! Routes packets and connections through a third node while a direct link is down.
//!
//! The decision logic is in [`flotilla_control::detours`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_control::detours::{CONFIRM_INTERVAL, Detours, Peer, Step};
use flotilla_control::liveness::table::Finding;
use flotilla_media::command::Command;
use flotilla_model::id::{BootId, NodeId};
use flotilla_raft::Group;
use flotilla_raft::interval::aligned_interval;
use prometheus::IntGauge;
use tokio::task::JoinSet;
use tracing::info;

use crate::mesh::{Mesh, SharedLiveness, Ticker};
use crate::shard::Shards;

/// Maintains detours around failed inter-node links until the task is dropped. A node is
/// unreachable if it has not responded for `bound`.
pub async fn watch(
    group: Group,
    mesh: Mesh,
    shards: Arc<Shards>,
    count: IntGauge,
    (liveness, bound): (SharedLiveness, Duration),
) {
    let mut detours = Detours::new(bound);
    let mut pings = JoinSet::new();
    let mut ticker = Ticker::new(&liveness, bound);
    let mut refresh = aligned_interval(CONFIRM_INTERVAL);
    loop {
        let steps = tokio::select! {
            _ = ticker.tick() => {
                if detours.is_idle() && ticker.all_answer() {
                    continue;
                }
                detours.tick(Instant::now(), &peers(&group, &mesh, &liveness))
            }
            Some(answer) = pings.join_next() => match answer {
                Ok(answer) => {
                    let (node, ping_results): (NodeId, Vec<NodeId>) = answer;
                    detours.handle_ping_result(Instant::now(), node, &ping_results)
                }
                Err(_) => continue,
            },
            _ = refresh.tick() => {
                let routes = detours.routes();
                routes.map(|(node, via)| Step::Packets(node, Some(via))).collect()
            }
        };
        for step in steps {
            match step {
                Step::IndirectPing(node, mut others) => {
                    let state = group.state();
                    let Some(target) = state.node(node) else {
                        detours.handle_ping_result(Instant::now(), node, &[]);
                        continue;
                    };
                    // A node can forward the packets only of the shards that it has itself.
                    let needed = target.relay_addresses.len().min(shards.handles().len());
                    let is_small = |id: &NodeId| {
                        state
                            .node(*id)
                            .is_none_or(|via| via.relay_addresses.len() < needed)
                    };
                    if !others.iter().all(is_small) {
                        others.retain(|other| !is_small(other));
                    }
                    pings.spawn(ping_indirectly(
                        mesh.clone(),
                        node,
                        target.boot,
                        others,
                        bound / 2,
                    ));
                }
                Step::Packets(node, via) => {
                    for shard in shards.handles() {
                        shard.command(Command::SetDetour { node, via }).await;
                    }
                }
                Step::Connections(node, via) => {
                    match via {
                        Some(via) => info!(peer = %node, %via, "link is down; using a detour"),
                        None => info!(peer = %node, "the direct link is used again"),
                    }
                    mesh.set_detour(node, via);
                }
            }
        }
        count.set(i64::try_from(detours.routes().count()).unwrap_or(i64::MAX));
    }
}

fn peers(group: &Group, mesh: &Mesh, liveness: &SharedLiveness) -> BTreeMap<NodeId, Peer> {
    let state = group.state();
    let health = mesh.health();
    let now = Instant::now();
    let liveness = liveness.table();
    liveness
        .all()
        .iter()
        .filter_map(|(node, entry)| {
            state.node(*node)?;
            let peer = Peer {
                silence: liveness.silence(entry, now),
                is_gone: entry.is_gone(now),
                round_trip: health
                    .get(node)
                    .and_then(|health| health.round_trip)
                    .unwrap_or(Duration::MAX),
            };
            Some((*node, peer))
        })
        .collect()
}

/// Pings `node` indirectly through each of `others`. Returns those that got a response, in the
/// given order.
async fn ping_indirectly(
    mesh: Mesh,
    node: NodeId,
    boot: BootId,
    others: Vec<NodeId>,
    within: Duration,
) -> (NodeId, Vec<NodeId>) {
    let pings = others.into_iter().map(|other| {
        let mesh = mesh.clone();
        async move {
            let finding = mesh.indirect_ping(other, node, boot, within).await;
            (finding == Some(Finding::Heard)).then_some(other)
        }
    });
    let ping_results = futures_util::future::join_all(pings).await;
    (node, ping_results.into_iter().flatten().collect())
}
