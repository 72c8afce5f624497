//! Invariant I14: departed participants and timed-out requests leak no resources. This covers
//! sessions, media connections, takeover checkpoints, Raft proposals, reads and inter-node frames.

use std::collections::BTreeSet;

use super::Invariant;
use crate::observer::{Context, Fact};
use crate::time::{ms, secs};
use crate::world::World;

/// Checks at the end of the run that no node has leaked sessions, media connections or pending
/// requests.
#[derive(Default)]
pub struct NoLeaks;

impl Invariant for NoLeaks {
    fn name(&self) -> &'static str {
        "leaks"
    }

    fn observe(&mut self, _context: &Context, _fact: &Fact<'_>) -> Result<(), String> {
        Ok(())
    }

    fn end(&mut self, world: &World) -> Result<(), String> {
        for node in world.nodes.values() {
            let Some(process) = &node.process else {
                continue;
            };
            let state = &process.fed_state;
            let participants: BTreeSet<_> = state
                .rooms
                .values()
                .flat_map(|room| {
                    room.participants
                        .values()
                        .map(|participant| &participant.sid)
                })
                .collect();
            let id = node.id;
            let strays = process
                .sessions
                .values()
                .filter(|task| task.session.epoch().is_some() && !participants.contains(&task.sid))
                .count();
            if strays > 0 {
                return Err(format!(
                    "node {id} has {strays} sessions of departed participants"
                ));
            }
            let peers = process.engine.peers.keys();
            if let Some(key) = peers
                .into_iter()
                .find(|key| !process.sessions.contains_key(key))
            {
                return Err(format!(
                    "node {id} has a peer of session {key}, which is gone"
                ));
            }
            if process.checkpoints.checkpoint_count() > participants.len() {
                return Err(format!(
                    "node {id} stores {} checkpoints for {} participants",
                    process.checkpoints.checkpoint_count(),
                    participants.len()
                ));
            }
            if process.rooms.count() > state.rooms.len() + 1 {
                return Err(format!("node {id} keeps {} rooms", process.rooms.count()));
            }
            let old = process
                .pending
                .values()
                .any(|pending| pending.deadline + ms(200) < world.now);
            let reads = process.reads.values();
            let reads = reads
                .into_iter()
                .any(|read| read.deadline + ms(200) < world.now);
            if old || reads {
                return Err(format!(
                    "node {id} has proposals or reads past their deadline"
                ));
            }
            let unacked: usize = process.links.values().map(|link| link.unacked.len()).sum();
            let quiet = world.now - process.started > secs(5);
            if quiet && unacked > 200 {
                return Err(format!("node {id} keeps {unacked} frames"));
            }
        }
        Ok(())
    }
}
