//! Removes participants that have had no session on this node for too long.
//!
//! [`flotilla_control::orphans`] decides.

use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_control::orphans::{Orphan, Orphans};
use flotilla_model::command::Command;
use flotilla_model::id::NodeId;
use flotilla_model::participant::LeaveReason;
use flotilla_raft::Group;
use flotilla_raft::beat::beat;
use tracing::{debug, info, warn};

use crate::hub::Hub;
use crate::proposal::new_request;
use crate::telemetry::Metrics;

/// How often the participants at home here are looked at.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// Orphans that leave after one look; the others at the next.
const LEAVES_MAX: usize = 256;

/// Watches until the task is dropped.
pub async fn watch(node: NodeId, group: Group, hub: Hub, timeout: Duration, metrics: Arc<Metrics>) {
    let mut orphans = Orphans::new(node, timeout);
    let mut look = beat(LOOK_INTERVAL);
    let mut seen = None;
    loop {
        look.tick().await;
        // Only a change of the state or the end of a session makes an orphan.
        let state = group.state();
        let present = (state.revision, hub.sessions_ended());
        if seen.replace(present) == Some(present) && orphans.count() == 0 {
            continue;
        }
        let mut due = orphans.look(Instant::now(), &state, |room, sid| {
            hub.has_session(room, sid)
        });
        let count = i64::try_from(orphans.count()).unwrap_or(i64::MAX);
        metrics.orphans.set(count);
        if due.is_empty() {
            continue;
        }
        due.truncate(LEAVES_MAX);
        // What is old here may be decided otherwise by now: somebody else may have adopted them.
        let state = match group.read().await {
            Ok(state) => state,
            Err(error) => {
                debug!(%error, "orphans stay until the log can be read");
                continue;
            }
        };
        for orphan in due {
            if orphan.is_still(&state, node) && !hub.has_session(&orphan.room, &orphan.sid) {
                leave(&group, orphan).await;
            }
        }
    }
}

async fn leave(group: &Group, orphan: Orphan) {
    let command = Command::Leave {
        room: orphan.room.clone(),
        identity: orphan.identity,
        sid: Some(orphan.sid.clone()),
        epoch: Some(orphan.epoch),
        reason: LeaveReason::SignalClose,
        revoke_before: None,
    };
    match group.propose(new_request(), command).await {
        Ok(_) => info!(
            room = %orphan.room,
            participant = %orphan.sid,
            epoch = orphan.epoch.0,
            "nobody resumed this session; the participant left"
        ),
        Err(error) => warn!(participant = %orphan.sid, %error, "an orphan remains"),
    }
}
