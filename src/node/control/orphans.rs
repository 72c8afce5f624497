//! Removes orphans: participants whose home is this node, but that have had no session for too
//! long.
//!
//! The decision logic is in [`flotilla_control::orphans`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_control::orphans::{Orphan, Orphans};
use flotilla_model::command::Command;
use flotilla_model::participant::LeaveReason;
use flotilla_raft::Group;
use flotilla_raft::interval::aligned_interval;
use flotilla_signal::config::SessionConfig;
use tracing::{debug, info, warn};

use crate::hub::Hub;
use crate::proposal::new_request;

use crate::telemetry::Metrics;

/// Interval between scans for orphaned participants.
const TICK_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of participants without a session that one scan removes.
const LEAVES_MAX: usize = 256;

/// Removes local participants that have had no session for their resume timeout. Runs until the task is
/// dropped.
pub async fn watch(config: Arc<SessionConfig>, group: Group, hub: Hub, metrics: Arc<Metrics>) {
    let node = config.node;
    let mut orphans = Orphans::new(node, config.resume_timeout)
        .with_backup(move |client| config.resume_timeout_with_backup(client));
    let mut interval = aligned_interval(TICK_INTERVAL);
    let mut seen = None;
    loop {
        interval.tick().await;
        // Skip needless scans: a participant is orphaned only when the state changes or a session
        // ends.
        let state = group.state();
        let present = (state.revision, hub.sessions_ended());
        if seen.replace(present) == Some(present) && orphans.count() == 0 {
            continue;
        }
        let mut due = orphans.tick(Instant::now(), &state, |room, sid| {
            hub.has_session(room, sid)
        });
        let count = i64::try_from(orphans.count()).unwrap_or(i64::MAX);
        metrics.orphans.set(count);

        if due.is_empty() {
            continue;
        }
        due.truncate(LEAVES_MAX);
        // Confirm with a linearizable read, because another node may already have taken these
        // participants over.
        let state = match group.read().await {
            Ok(state) => state,
            Err(error) => {
                debug!(%error, "orphans stay until the log can be read");
                continue;
            }
        };
        for orphan in due {
            if orphan.is_unchanged(&state, node) && !hub.has_session(&orphan.room, &orphan.sid) {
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
            "session was not resumed; the participant left"
        ),
        Err(error) => {
            warn!(participant = %orphan.sid, %error, "cannot remove a participant whose client did not resume; retrying")
        }
    }
}
