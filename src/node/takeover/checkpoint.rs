//! Seals a session's snapshots, stores them on this node, and sends them to its standbys.
//!
//! A checkpoint has only the parts that changed. A new or restarted standby receives all parts.

use std::sync::Arc;
use std::time::Instant;

use flotilla_media::takeover::snapshot::ConnectionSnapshot;
use flotilla_model::id::{BootId, NodeId};
use flotilla_signal::media::Target;
use flotilla_signal::session::SessionSnapshot;
use tracing::debug;

use super::{SessionRef, Takeover};
use crate::clock::wall_clock_ms;
use crate::mesh::{Body, proto};

/// Sends the checkpoints of one session.
pub(crate) struct CheckpointSender {
    takeover: Arc<Takeover>,
    /// The standby processes that were sent every part.
    synced: Vec<(NodeId, Option<BootId>)>,
}

impl CheckpointSender {
    pub(crate) const fn new(takeover: Arc<Takeover>) -> Self {
        Self {
            takeover,
            synced: Vec::new(),
        }
    }

    pub(crate) fn send_connection(
        &mut self,
        session: &SessionRef,
        target: Target,
        mut snapshot: ConnectionSnapshot,
    ) {
        // Only a path on a floating IP can be restored from a checkpoint.
        snapshot.path = snapshot.path.and_then(|mut path| {
            path.floating_ip = Some(self.takeover.floating_ips.address(path.local()?)?);
            Some(path)
        });
        let (cipher, sid, wall) = (&self.takeover.cipher, &session.sid, wall_clock_ms());
        // Descriptions are large and rarely change. Sealed separately, they outlive the next snapshot.
        let descriptions = snapshot.descriptions.take();
        let descriptions = descriptions.map(|changed| cipher.seal(sid, &changed, wall));
        let sealed = (
            cipher.seal(sid, &snapshot, wall),
            descriptions.unwrap_or_default(),
        );
        let mut parts = proto::Checkpoint::default();
        match target {
            Target::Publisher => (parts.publisher, parts.publisher_descriptions) = sealed,
            Target::Subscriber => (parts.subscriber, parts.subscriber_descriptions) = sealed,
        }
        self.send(session, parts);
    }

    pub(crate) fn send_session(&mut self, session: &SessionRef, snapshot: &SessionSnapshot) {
        let cipher = &self.takeover.cipher;
        let parts = proto::Checkpoint {
            session: cipher.seal(&session.sid, snapshot, wall_clock_ms()),
            ..proto::Checkpoint::default()
        };
        self.send(session, parts);
    }

    fn send(&mut self, session: &SessionRef, parts: proto::Checkpoint) {
        let Takeover {
            group, hub, store, ..
        } = &*self.takeover;
        let checkpoint = proto::Checkpoint {
            sid: session.sid.0.clone(),
            epoch: session.epoch.0,
            ..parts
        };
        let checkpoint = store.put_local(Instant::now(), checkpoint);
        let state = group.state();
        let synced = std::mem::take(&mut self.synced);
        let Some(participant) = session.participant(&state) else {
            return;
        };
        for standby in state.standbys(participant) {
            let process = (standby, state.node(standby).map(|node| node.boot));
            let full = (!synced.contains(&process)).then(|| store.checkpoint(&session.sid));
            let parts = full
                .flatten()
                .map_or_else(|| checkpoint.clone(), |full| full.parts);
            if hub.mesh().send(standby, Body::Checkpoint(parts), true) {
                self.synced.push(process);
            } else {
                debug!(%standby, "cannot queue a checkpoint for a standby");
            }
        }
    }
}
