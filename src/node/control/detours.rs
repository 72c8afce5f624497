//! Sends packets and connections through a third node while a link is cut.
//!
//! [`flotilla_control::detours`] decides.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_control::detours::{CONFIRM_INTERVAL, Detours, Peer, Step};
use flotilla_control::liveness::table::Finding;
use flotilla_media::command::Command;
use flotilla_model::id::{BootId, NodeId};
use flotilla_raft::Group;
use flotilla_raft::beat::beat;
use prometheus::IntGauge;
use tokio::task::JoinSet;
use tracing::info;

use crate::mesh::{Looks, Mesh, Signs};
use crate::shard::Shards;

/// Keeps ways round bad links to the nodes of `signs`, until the task is dropped. `bound`: silence that makes a node
/// unreachable.
pub async fn watch(
    group: Group,
    mesh: Mesh,
    shards: Arc<Shards>,
    count: IntGauge,
    (signs, bound): (Signs, Duration),
) {
    let mut detours = Detours::new(bound);
    let mut questions = JoinSet::new();
    let mut look = Looks::new(&signs, bound);
    let mut tell = beat(CONFIRM_INTERVAL);
    loop {
        let steps = tokio::select! {
            _ = look.tick() => {
                if detours.is_idle() && look.is_calm() {
                    continue;
                }
                detours.look(Instant::now(), &peers(&group, &mesh, &signs))
            }
            Some(answer) = questions.join_next() => match answer {
                Ok(answer) => {
                    let (node, hearing): (NodeId, Vec<NodeId>) = answer;
                    detours.heard(Instant::now(), node, &hearing)
                }
                Err(_) => continue,
            },
            _ = tell.tick() => {
                let ways = detours.ways();
                ways.map(|(node, via)| Step::Packets(node, Some(via))).collect()
            }
        };
        for step in steps {
            match step {
                Step::Ask(node, others) => {
                    let Some(boot) = group.state().node(node).map(|node| node.boot) else {
                        detours.heard(Instant::now(), node, &[]);
                        continue;
                    };
                    questions.spawn(ask(mesh.clone(), node, boot, others, bound / 2));
                }
                Step::Packets(node, via) => {
                    for shard in shards.handles() {
                        shard.command(Command::SetDetour { node, via }).await;
                    }
                }
                Step::Connections(node, via) => {
                    match via {
                        Some(via) => info!(peer = %node, %via, "the link is cut; going round it"),
                        None => info!(peer = %node, "the direct link is used again"),
                    }
                    mesh.set_detour(node, via);
                }
            }
        }
        count.set(i64::try_from(detours.ways().count()).unwrap_or(i64::MAX));
    }
}

fn peers(group: &Group, mesh: &Mesh, signs: &Signs) -> BTreeMap<NodeId, Peer> {
    let (state, health, now) = (group.state(), mesh.health(), Instant::now());
    let signs = signs.book();
    signs
        .all()
        .iter()
        .filter_map(|(node, sign)| {
            state.node(*node)?;
            let peer = Peer {
                silence: signs.silence(sign, now),
                is_gone: sign.is_gone(now),
                round_trip: health
                    .get(node)
                    .and_then(|health| health.round_trip)
                    .unwrap_or(Duration::MAX),
            };
            Some((*node, peer))
        })
        .collect()
}

/// Who of `others` hears this start of a node, in their order.
async fn ask(
    mesh: Mesh,
    node: NodeId,
    boot: BootId,
    others: Vec<NodeId>,
    within: Duration,
) -> (NodeId, Vec<NodeId>) {
    let asked = others.into_iter().map(|other| {
        let mesh = mesh.clone();
        async move {
            let finding = mesh.inquire(other, node, boot, within).await;
            (finding == Some(Finding::Heard)).then_some(other)
        }
    });
    let hearing = futures_util::future::join_all(asked).await;
    (node, hearing.into_iter().flatten().collect())
}
