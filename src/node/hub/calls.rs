//! Pending `PerformRpc` calls of this node, each awaiting a participant's response.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use flotilla_model::id::Identity;
use tokio::sync::oneshot;

type PendingCalls = HashMap<Identity, oneshot::Sender<Bytes>>;

/// Pending `PerformRpc` calls, shared by API handlers and sessions. Each call has its own sender
/// identity, which is its key here. Only the called participant learns that identity.
#[derive(Default)]
pub struct Calls(Mutex<PendingCalls>);

impl Calls {
    /// Registers a call and returns a receiver for its response packet. Dropping the receiver
    /// cancels the call.
    pub fn expect(&self, caller: Identity) -> oneshot::Receiver<Bytes> {
        let (answer, answered) = oneshot::channel();
        let mut all = self.lock();
        all.retain(|_, waiting| !waiting.is_closed());
        all.insert(caller, answer);
        answered
    }

    pub(super) fn answer(&self, caller: &Identity, packet: Bytes) {
        if let Some(waiting) = self.lock().remove(caller) {
            let _ = waiting.send(packet);
        }
    }

    fn lock(&self) -> MutexGuard<'_, PendingCalls> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
