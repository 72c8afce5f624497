//! Wakes the task of an agent worker only when its own jobs change, and not for every log entry.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use flotilla_model::id::WorkerId;
use flotilla_raft::Change;
use tokio::sync::Notify;

/// The agent workers that are connected to this node. Their tasks write the table, and the hub reads it.
#[derive(Default)]
pub struct Workers(Mutex<HashMap<WorkerId, Arc<Notify>>>);

impl Workers {
    /// Returns the signal for later changes of a worker's jobs, and for its removal.
    pub fn register(&self, id: WorkerId) -> Arc<Notify> {
        Arc::clone(self.lock().entry(id).or_default())
    }

    /// Forgets a worker whose connection has ended.
    pub fn unregister(&self, id: &WorkerId) {
        self.lock().remove(id);
    }

    pub(super) fn wake_affected(&self, change: &Change) {
        let workers = self.lock();
        if !workers.is_empty() {
            let affected = change.state.agents.affected_since(&change.before.agents);
            affected
                .filter_map(|id| workers.get(id))
                .for_each(|one| one.notify_one());
        }
    }

    pub(super) fn wake_all(&self) {
        self.lock().values().for_each(|one| one.notify_one());
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<WorkerId, Arc<Notify>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
