//! Moves the participants of a draining node.
//!
//! [`flotilla_control::drain`] decides.

use std::time::Instant;

use flotilla_control::drain::Plan;
use flotilla_model::command::{Command, Rehome};
use flotilla_model::id::NodeId;
use flotilla_raft::Group;
use flotilla_raft::beat::next_beat;
use tokio::sync::mpsc;
use tracing::{info, warn};

use crate::hub::Hub;
use crate::inbox::Message;
use crate::proposal::new_request;
/// Moves that wait for whoever carries them out. When it is full, picking waits.
pub const MOVES_WAITING_MAX: usize = 256;

/// Picks moves while this node is draining and gives them to `moves`, until the task is dropped.
pub async fn watch(mut plan: Plan, group: Group, moves: mpsc::Sender<Vec<Rehome>>) {
    loop {
        tokio::time::sleep_until(next_beat(plan.period())).await;
        let picked = plan.pick(Instant::now(), &group.state());
        if !picked.is_empty() && moves.send(picked).await.is_err() {
            return;
        }
    }
}

/// Carries moves out. Clients that are connected are asked to resume, which takes them to another
/// node while their media goes on here; who has no session here is moved in the log.
pub async fn carry_out(
    node: NodeId,
    group: Group,
    hub: Hub,
    mut moves: mpsc::Receiver<Vec<Rehome>>,
) {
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
            Err(error) => warn!(count, %error, "participants stay for now"),
        }
    }
}
