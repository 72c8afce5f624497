//! Starts automatic egresses, and ends the operations of dead workers. Only the region's leader acts.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_control::workers::{Absences, POLL_INTERVAL};
use flotilla_model::command::Command;
use flotilla_model::id::EntryId;
use flotilla_model::map::{Map, changes};
use flotilla_model::operation::{Operation, OperationCommand, OperationKind, Stage};
use flotilla_signal::api::{egress, worker};
use futures_util::future::join_all;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::warn;

use super::Runner;
use crate::proposal::leads;

/// Interval at which a node with a pending egress checks whether it has become the leader.
const LEADER_INTERVAL: Duration = Duration::from_millis(250);
/// Time in which a grant of a previous leader or attempt reaches its worker.
const SETTLE_TIME: Duration = Duration::from_millis(500);

/// How long a node watches for the return of a worker, in milliseconds.
const RETURN_MS: u64 = 60 * 60 * 1000;

impl Runner {
    /// Follows each pending egress until the task is dropped.
    pub async fn start_automatic_egresses(self) {
        let mut tasks = JoinSet::new();
        let mut known = Map::new();
        // This process may have been restarted after a grant.
        let mut may_be_granted = true;
        loop {
            let open = self.state().open_operations();
            for new in changes(&known, &open)
                .filter_map(|(.., new)| new)
                .filter(|new| new.stage < Stage::Starting)
            {
                tasks.spawn(self.clone().start(new.clone(), may_be_granted));
            }
            known = open;
            may_be_granted = false;
            while tasks.try_join_next().is_some() {}
            self.remote()
                .group
                .watch_until(|state| changes(&known, &state.open_operations()).next().is_some())
                .await;
        }
    }

    /// Offers one egress while this node leads, until a worker has reported it or it has failed.
    async fn start(self, pending: Arc<Operation>, mut may_be_granted: bool) {
        let is_responsible =
            || leads(&self.remote().group) && self.state().regions.supervises(&pending);
        let mut attempts = 0;
        while self.state().operation(&pending.id) == Some(&pending) {
            sleep(self.decide(|context| egress::pending_delay(context, &pending, attempts))).await;
            // An earlier attempt or leader may have started the egress. A second offer would record twice, so the
            // node first asks the workers.
            if std::mem::replace(&mut may_be_granted, true) && is_responsible() {
                sleep(SETTLE_TIME).await;
                if self
                    .bus
                    .unlisted(OperationKind::Egress, [pending.id.clone()].into())
                    .await
                    .is_ok_and(|unlisted| unlisted.is_empty())
                {
                    continue;
                }
            }
            // A node that was frozen may wrongly believe that it leads. The read also shows the worker's report.
            if !is_responsible() || self.remote().group.read().await.is_err() || !is_responsible() {
                sleep(LEADER_INTERVAL).await;
                continue;
            }
            attempts += 1;
            if let Err(error) = self
                .run_own(|context| egress::start_pending(context, &pending))
                .await
                && let Some(failure) =
                    self.decide(|context| egress::fail_pending(context, &pending, &error, attempts))
                && self.propose(failure).await.is_ok()
            {
                // A worker's text may quote the request.
                warn!(egress = %pending.id, room = %pending.room, code = ?error.code, "an automatic egress has failed; ListEgress has the reason");
            }
        }
    }

    /// Asks the workers what they run, while this node is a voter and any operation is open.
    pub async fn watch_workers(self) {
        let group = &self.remote().group;
        let mut absences = Absences::default();
        let mut abandoned = Vec::new();
        loop {
            let next_poll = sleep(POLL_INTERVAL);
            let (egresses, streams, ()) = tokio::join!(
                self.absent(OperationKind::Egress),
                self.absent(OperationKind::Ingress),
                self.reopen(&mut abandoned)
            );
            // Each voter tracks the absences, although only the leader acts. So an election restarts no timer.
            let overdue = absences.handle_poll(Instant::now(), egresses.into_iter().chain(streams));
            if leads(group) {
                abandoned.extend(
                    join_all(overdue.iter().map(|id| self.abandon(id)))
                        .await
                        .into_iter()
                        .flatten(),
                );
            }
            next_poll.await;
        }
    }

    async fn absent(&self, kind: OperationKind) -> BTreeSet<EntryId> {
        if !self.remote().group.voters().1.contains(&self.config.node) {
            return BTreeSet::new();
        }
        let state = self.state();
        let open = state.open_operations();
        let watched = open.values().filter(|one| {
            one.kind == kind
                && one.recording.is_none()
                && one.stage >= Stage::Starting
                && state.regions.supervises(one)
        });
        let ids = watched.map(|one| one.id.clone()).collect();
        // An outage of the bus says nothing about the workers, so a failed poll finds no operation absent.
        let mut absent = self.bus.unlisted(kind, ids).await.unwrap_or_default();
        // A report during the poll shows a living worker too.
        let later = self.state();
        absent.retain(|id| later.operation(id) == state.operation(id));
        absent
    }

    /// Fails an operation, and returns its last state before that.
    async fn abandon(&self, id: &EntryId) -> Option<Arc<Operation>> {
        let last = self.state().open_operations().get(id)?.clone();
        // The command replaces only the version that this node has read, so a concurrent report of the worker wins.
        let failure = worker::abandon(&last, self.remote().group.time());
        self.propose(Command::Operation(OperationCommand::Replace(
            failure.into(),
            Some(last.written_at),
        )))
        .await
        .ok()?;
        warn!(%id, room = %last.room, "an egress or ingress has failed, because no worker lists it any more");
        Some(last)
    }

    /// Restores those of the operations that this node has `abandoned` whose workers have returned.
    async fn reopen(&self, abandoned: &mut Vec<Arc<Operation>>) {
        let now = self.remote().group.time();
        abandoned.retain(|last| {
            self.state().operation(&last.id).is_some_and(|one| {
                one.stage == Stage::Abandoned && now < one.written_at.after(RETURN_MS)
            })
        });
        for kind in [OperationKind::Egress, OperationKind::Ingress] {
            let of_kind: Vec<_> = abandoned.iter().filter(|last| last.kind == kind).collect();
            let ids = of_kind.iter().map(|last| last.id.clone()).collect();
            let Ok(unlisted) = self.bus.unlisted(kind, ids).await else {
                return;
            };
            for last in of_kind {
                // The restored record needs a later report time, or the abandoned one would win the merge. The next
                // poll repeats a failed proposal.
                if !unlisted.contains(&last.id) {
                    let _ = self
                        .propose(
                            Operation {
                                updated_at_ns: last.updated_at_ns.saturating_add(1),
                                ..Operation::clone(last)
                            }
                            .into(),
                        )
                        .await;
                }
            }
        }
    }
}
