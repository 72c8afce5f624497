//! Copies a client's receive logs to its standbys, and tells the engine when its SACKs may leave.

use std::time::{Duration, Instant};

use flotilla_control::takeover::replicas::{Action, choose};
use flotilla_media::command::Command;
use flotilla_media::peer::sctp::{Confirmation, LogUpdate, Unreplicated};
use flotilla_media::peer::snapshot::encode;
use flotilla_signal::media::Target;
use tokio::runtime::Handle;

use super::task::Task;
use crate::mesh::{Body, proto};
use crate::receipt::Receipt;
use crate::shard::ShardCommand;

/// How long a message stays in the receive log after one of its destinations has failed. The standbys have it
/// meanwhile, and the recipients' new homes ask for it.
const FAILED_RETENTION: Duration = Duration::from_secs(1);

/// Releases a message late, unless its guard was taken.
struct LateRelease(Option<Unreplicated>);

impl Drop for LateRelease {
    fn drop(&mut self) {
        if let Some(guard) = self.0.take()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(async move {
                tokio::time::sleep(FAILED_RETENTION).await;
                drop(guard);
            });
        }
    }
}

/// Returns a receipt that keeps a message in its sender's receive log until its destinations have it.
pub(super) fn receipt_for(guard: Unreplicated) -> Receipt {
    let release = LateRelease(Some(guard));
    Receipt::new(move || drop({ release }.0.take()))
}

impl Task {
    pub(super) fn copy_log(&mut self, now: Instant, target: Target, update: &LogUpdate) {
        let confirm = self.confirmer(target);
        let state = self.node.group.state();
        let replicas = self.replicas[target as usize].get_or_insert_default();
        let (Some(me), Some(_other_node)) = (self.session.movable(), state.all_nodes().nth(1))
        else {
            replicas.reset();
            return confirm(Confirmation::Needless);
        };
        // The session may lag behind the log, and must acknowledge nothing after its participant's move.
        let present = state
            .rooms
            .get(self.session.room())
            .and_then(|room| room.participants.get(&me.identity));
        let Some(me) = present.filter(|one| one.sid == me.sid && one.home == me.home) else {
            return replicas.reset();
        };
        let mesh = self.node.hub.mesh();
        let lease = self.node.shards.lease().clone();
        let has_lease = lease.holds(now);
        let chosen = choose(&state, me, |node| mesh.is_down(node));
        let nodes = match replicas.handle_update(now, chosen, update.is_complete, has_lease) {
            Action::Copy(nodes) => nodes,
            Action::RequestAll => return confirm(Confirmation::Incomplete),
            Action::Wait => return,
        };
        if nodes.is_empty() && state.nodes.len() > 1 {
            self.node.metrics.acknowledged_alone.inc();
        }
        let stored = Confirmation::Stored(update.number);
        let receipt = Receipt::new(move || {
            // After a freeze of this node, the copy may have arrived later than a new home's claim.
            if !has_lease || lease.holds(Instant::now()) {
                confirm(stored);
            }
        });
        for node in nodes {
            let copy = proto::LogCopy {
                sid: me.sid.0.clone(),
                epoch: me.epoch.0,
                is_subscriber: target == Target::Subscriber,
                log: encode(&update.log).into(),
                is_urgent: update.is_urgent,
            };
            if !mesh.send_with_receipt(node, Body::LogCopy(copy), &receipt) {
                replicas.reset();
            }
        }
    }

    /// Gives a new standby the log of a connection that sends no reliable message now.
    pub(super) fn check_replicas(&self, target: Target) {
        if let Some((replicas, me)) = self.replicas[target as usize]
            .as_ref()
            .zip(self.session.movable())
            && !replicas.covers(&choose(&self.node.group.state(), me, |node| {
                self.node.hub.mesh().is_down(node)
            }))
        {
            self.confirmer(target)(Confirmation::Incomplete);
        }
    }

    /// Returns a function that answers an update. A full queue may drop the answer, because the engine asks again.
    fn confirmer(&self, target: Target) -> impl FnOnce(Confirmation) + use<> {
        let shard = self.shard.handle.clone();
        let peer = self.key.peer(target);
        move |confirmation| {
            _ = shard.offer(ShardCommand::Engine(Command::ConfirmLog {
                peer,
                confirmation,
            }))
        }
    }
}
