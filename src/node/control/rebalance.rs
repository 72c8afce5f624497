//! Moves the rooms of an overloaded or sick node, and the leadership of a sick one.
//!
//! The decision logic is in [`flotilla_control::rebalance`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use flotilla_control::pressure::Cause;
use flotilla_control::rebalance::{Reason, STEP, targets};
use flotilla_model::id::RoomName;
use flotilla_raft::interval::aligned_interval;
use tokio::task::JoinSet;
use tracing::info;

use crate::inbox::Message;
use crate::session::Sessions;
use crate::shard::load::LoadReport;

/// Runs until the task is dropped. `drain_others` moves viewers and forwarded connections.
pub async fn watch(node: Arc<Sessions>, drain_others: impl Fn()) {
    let id = node.config.node;
    let of_shards = |rooms: fn(&LoadReport) -> &[RoomName]| {
        let shards = node.shards.handles().iter();
        Vec::from_iter(shards.flat_map(|shard| rooms(&shard.load().report()).to_vec()))
    };
    let mut transfer = JoinSet::new();
    let mut step = aligned_interval(STEP);
    loop {
        // The planned time keeps the steps whole seconds apart.
        let now = step.tick().await.into_std().max(Instant::now() - STEP / 2);
        let state = node.group.state();
        let pressure_of = node.pressures();
        let own = pressure_of(id).unwrap_or_default();
        // Such a node still serves clients on TCP, and reaches the other nodes.
        let lacks_udp = own.cause == Cause::UdpPort;
        let (reason, rooms) = if !own.is_sick() {
            let paused = of_shards(|report| &report.paused_rooms);
            let reason = if paused.is_empty() {
                Reason::Load
            } else {
                Reason::Pause
            };
            if targets(&state, id, Reason::Load, &pressure_of)
                .next()
                .is_some()
            {
                (reason, of_shards(|report| &report.rooms_to_move))
            } else {
                (reason, paused)
            }
        } else if lacks_udp {
            (Reason::Sickness, of_shards(|report| &report.silent_rooms))
        } else {
            (
                Reason::Sickness,
                state.rooms_at(id).map(|room| room.name.clone()).collect(),
            )
        };
        let chosen = node
            .rebalance()
            .pick(now, &state, (reason, &rooms), pressure_of);
        for one in &chosen {
            if let Some(session) = node.hub.find(&one.room, &one.identity, Some(&one.sid)) {
                session.deliver(Message::Drain);
            }
        }
        for room in BTreeSet::from_iter(chosen.iter().map(|one| &one.room)) {
            node.metrics.rooms_moved.inc();
            info!(%room, cause = own.cause.name(), "a room is asked to move to another node");
        }
        if lacks_udp || !node.rebalance().is_draining(now) {
            continue;
        }
        drain_others();
        while transfer.try_join_next().is_some() {}
        let (leader, voters) = node.group.voters();
        if leader == Some(id)
            && transfer.is_empty()
            && let Some(successor) =
                targets(&state, id, reason, pressure_of).find(|peer| voters.contains(peer))
        {
            let group = node.group.clone();
            transfer.spawn(async move {
                let outcome = group.transfer_leader(successor).await;
                info!(%successor, ?outcome, "this sick node has asked another node to lead");
            });
        }
    }
}
