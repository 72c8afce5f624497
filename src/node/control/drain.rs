//! Moves the participants of a draining node.
//!
//! The decision logic is in [`flotilla_control::drain`].

use std::time::Instant;

use flotilla_control::drain::Plan;
use flotilla_model::command::{Command, Rehome};
use flotilla_model::id::NodeId;
use flotilla_raft::Group;
use flotilla_raft::interval::next_aligned_tick;
use tokio::sync::mpsc;
use tracing::{info, warn};

use crate::hub::Hub;
use crate::inbox::Message;
use crate::proposal::new_request;
/// Capacity of the queue of planned participant moves. A full queue pauses the drain planner.
pub const MOVE_QUEUE_MAX: usize = 256;

/// Plans participant moves while this node is draining, and sends them to `moves`. Runs until the
/// task is dropped. `drain_others` moves clients that the log does not list on this node.
pub async fn watch(
    mut plan: Plan,
    group: Group,
    drain_others: impl Fn(usize) -> usize,
    moves: mpsc::Sender<Vec<Rehome>>,
) {
    loop {
        // A node that is alone has no successor.
        group
            .watch_until(|state| state.all_nodes().nth(1).is_some())
            .await;
        tokio::time::sleep_until(next_aligned_tick(plan.period())).await;
        let state = group.state();
        let picked = plan.pick(Instant::now(), &state);
        plan.pick_viewers(&state, &drain_others);
        if !picked.is_empty() && moves.send(picked).await.is_err() {
            return;
        }
    }
}

/// Moves participants off this draining node. Connected clients are asked to resume elsewhere while
/// their media still flows here. Participants without a local session are assigned a new home
/// through Raft.
pub async fn execute(node: NodeId, group: Group, hub: Hub, mut moves: mpsc::Receiver<Vec<Rehome>>) {
    while let Some(mut moves) = moves.recv().await {
        moves.retain(|rehome| {
            let session = hub.find(&rehome.room, &rehome.identity, Some(&rehome.sid));
            if let Some(session) = &session {
                session.deliver(Message::Drain);
            }
            session.is_none() && rehome.home != node
        });
        if moves.is_empty() {
            continue;
        }
        let count = moves.len();
        let command = Command::Rehome { moves };
        match group.propose(new_request(), command).await {
            Ok(_) => info!(count, "participants moved off this node"),
            Err(error) => {
                warn!(count, %error, "cannot commit the move of participants off this node; retrying")
            }
        }
    }
}
