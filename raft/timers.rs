//! Heartbeats and election timeouts, without openraft's ticks while the group has a leader.
//!
//! openraft looks at its timers five times per heartbeat. Here a leader sends its heartbeats on the
//! node's [`crate::beat`], and a follower lets openraft tick only when its leader is silent.
//! [`crate::service`] notes each message of a leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use openraft::async_runtime::WatchReceiver as _;
use tokio::time::sleep_until;

use crate::beat::next_beat;
use crate::group::Core;

/// Heartbeats between two looks of a follower. It notices silence within twice as many. No election
/// is due before that: openraft waits for two election timeouts, of two heartbeats or more each.
const HEARTBEATS_PER_LOOK: u32 = 2;

/// Whether this node has accepted a message of a leader since the last look.
#[derive(Clone, Default)]
pub(crate) struct LeaderContact(Arc<AtomicBool>);

impl LeaderContact {
    pub(crate) fn note(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    fn take(&self) -> bool {
        self.0.swap(false, Ordering::Relaxed)
    }
}

/// Runs until openraft stops.
pub(crate) async fn run(core: &Core) {
    let (raft, heartbeat) = (&core.raft, core.config.heartbeat);
    let mut roles = raft.server_metrics();
    loop {
        let (leads, is_alone) = {
            let role = roles.borrow_watched();
            let members = role.membership_config.nodes();
            let mut members = members.map(|(id, _)| *id);
            let is_alone = members.all(|id| id == core.config.node);
            (role.state.is_leader(), is_alone)
        };
        let is_led = core.leader_contact.take();
        raft.runtime_config().tick(!leads && !is_led);
        if leads && raft.trigger().heartbeat().await.is_err() {
            return;
        }
        let period = heartbeat * if leads { 1 } else { HEARTBEATS_PER_LOOK };
        tokio::select! {
            () = sleep_until(next_beat(period)), if !(leads && is_alone) => {}
            changed = roles.changed() => if changed.is_err() {
                return;
            },
        }
    }
}
