//! Moves the participants of a draining node.
//!
//! The decision logic is in [`flotilla_control::drain`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use flotilla_control::drain::{Closer, Plan, Remaining};
use flotilla_model::State;
use flotilla_model::command::{Command, Rehome};
use flotilla_model::id::NodeId;
use flotilla_raft::Group;
use flotilla_raft::interval::next_aligned_tick;
use tokio::sync::{mpsc, watch};
use tracing::{info, warn};

use crate::hub::Hub;
use crate::inbox::Message;
use crate::proposal::new_request;
/// Capacity of the queue of planned participant moves. A full queue pauses the drain planner.
pub const MOVE_QUEUE_MAX: usize = 256;

/// What this node still serves during a drain. Cheap to clone.
#[derive(Clone)]
pub struct Progress {
    hub: Hub,
    forwarded: Arc<dyn Fn() -> usize + Send + Sync>,
    /// Each recording on this node has a receiver.
    pub(crate) recordings: watch::Sender<bool>,
    is_closed: Arc<AtomicBool>,
}

impl Progress {
    /// Creates the view. `forwarded` counts the WebSockets that this node forwards.
    pub fn new(hub: Hub, forwarded: impl Fn() -> usize + Send + Sync + 'static) -> Self {
        Self {
            hub,
            forwarded: Arc::new(forwarded),
            recordings: watch::Sender::new(false),
            is_closed: Arc::default(),
        }
    }

    /// Whether the node has moved its clients, and takes no resume any more.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    /// Counts the clients. It visits every room.
    #[must_use]
    pub fn remaining(&self) -> Remaining {
        Remaining {
            is_closed: self.is_closed(),
            sessions: self.hub.session_count(),
            forwarded: (self.forwarded)(),
            recordings: self.recordings.receiver_count(),
            copies_history: false,
        }
    }

    /// Applies the decision of `closer`. A node that `is_stopping` closes its ports by its own schedule.
    pub fn update(&self, closer: &mut Closer, state: &State, is_stopping: bool) {
        let has_clients = || {
            let remaining = self.remaining();
            remaining.sessions + remaining.forwarded > 0
        };
        if !is_stopping {
            let is_closed = closer.is_closed(Instant::now(), state, has_clients);
            self.is_closed.store(is_closed, Ordering::Relaxed);
        }
    }
}

/// Plans participant moves while this node is draining, and sends them to `moves`. Runs until the
/// task is dropped. `drain_others` moves clients that the log does not list on this node. `after_step` sees
/// each state that was planned for.
pub async fn watch(
    mut plan: Plan,
    group: Group,
    drain_others: impl Fn(usize) -> usize,
    mut after_step: impl FnMut(&State),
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
        after_step(&state);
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
