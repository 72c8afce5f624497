//! Workers are the clients of a test run. They call the public API and record each operation in the
//! history.
//!
//! A worker runs one operation at a time against one node. If no response arrives, the operation's
//! outcome is unknown, and the worker continues under a new Jepsen process id.

pub(crate) mod churn;
pub(crate) mod registers;
pub(crate) mod revoke;
pub(crate) mod stream;
pub(crate) mod watch;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::history::{Action, History, Kind};

/// The operation history and stop signals shared by all workload clients of a run.
#[derive(Clone)]
pub(crate) struct WorkerContext {
    pub(crate) history: History,
    stop: Arc<AtomicBool>,
    release: Arc<AtomicBool>,
    /// Number of workload clients that may still join or leave a room.
    busy: Arc<AtomicU64>,
    processes: Arc<AtomicU64>,
    viewers: Arc<AtomicU64>,
}

impl WorkerContext {
    pub(crate) fn new(history: History) -> Self {
        Self {
            history,
            stop: Arc::default(),
            release: Arc::default(),
            busy: Arc::default(),
            processes: Arc::default(),
            viewers: Arc::default(),
        }
    }

    /// Counts a session that has just joined, if its node has made it a viewer.
    pub(crate) fn count_if_viewer(&self, client: &testkit::client::Client) {
        let is_viewer = testkit::token::is_of_viewer(&client.token.borrow());
        self.viewers.fetch_add(is_viewer.into(), Ordering::Relaxed);
    }

    /// Returns the number of viewers' sessions so far.
    pub(crate) fn viewers(&self) -> u64 {
        self.viewers.load(Ordering::Relaxed)
    }

    /// Returns true until the workload is stopped.
    pub(crate) fn is_running(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    /// Signals all workload clients to stop after their current operation.
    pub(crate) fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Registers a workload client. The run waits for all registered clients before it reads the
    /// final cluster state.
    pub(crate) fn register_worker(&self) {
        self.busy.fetch_add(1, Ordering::AcqRel);
    }

    /// Records that a client registered with `register_worker` has made its last change.
    pub(crate) fn finish_worker(&self) {
        self.busy.fetch_sub(1, Ordering::AcqRel);
    }

    /// Returns true once all registered workload clients have made their last change.
    pub(crate) fn is_quiet(&self) -> bool {
        self.busy.load(Ordering::Acquire) == 0
    }

    /// Signals all clients to leave their rooms.
    pub(crate) fn release(&self) {
        self.release.store(true, Ordering::Relaxed);
    }

    /// Returns true once clients should leave their rooms.
    pub(crate) fn is_released(&self) -> bool {
        self.release.load(Ordering::Relaxed)
    }

    /// Waits for the signal to leave the rooms.
    pub(crate) async fn released(&self) {
        while !self.is_released() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Creates a Jepsen process: a sequential client whose operations are recorded against `node`.
    pub(crate) fn process(&self, node: u64) -> Process {
        let mut process = Process {
            context: self.clone(),
            name: String::new(),
            node,
        };
        process.rename();
        process
    }

    /// Sleeps for `time`, or until the workload is stopped.
    pub(crate) fn pause(&self, time: Duration) {
        let until = std::time::Instant::now() + time;
        while self.is_running() {
            let left = until.saturating_duration_since(std::time::Instant::now());
            if left.is_zero() {
                return;
            }
            std::thread::sleep(left.min(Duration::from_millis(50)));
        }
    }
}

/// Runs an async worker on its own thread and runtime, so that a busy worker cannot delay the
/// others.
pub(crate) fn on_thread<T, F>(
    name: String,
    work: impl FnOnce() -> F + Send + 'static,
) -> std::io::Result<std::thread::JoinHandle<anyhow::Result<T>>>
where
    T: Send + 'static,
    F: Future<Output = T>,
{
    std::thread::Builder::new().name(name).spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        Ok(runtime.block_on(work()))
    })
}

/// A Jepsen process, which runs one operation at a time. It gets a new name after an operation with
/// an unknown outcome.
pub(crate) struct Process {
    context: WorkerContext,
    name: String,
    node: u64,
}

impl Process {
    fn rename(&mut self) {
        let number = self.context.processes.fetch_add(1, Ordering::Relaxed);
        self.name = number.to_string();
    }

    /// Sets the node recorded for later operations.
    pub(crate) fn set_node(&mut self, node: u64) {
        self.node = node;
    }

    /// Records the start of an operation in the Jepsen history.
    pub(crate) fn begin(&self, f: &'static str, key: &str, value: &str) -> Action {
        let action = Action {
            process: self.name.clone(),
            f,
            key: key.to_owned(),
            value: value.to_owned(),
            node: self.node,
        };
        self.context.history.invoke(&action);
        action
    }

    /// Records the outcome of an operation in the Jepsen history.
    pub(crate) fn end(
        &mut self,
        action: &Action,
        kind: Kind,
        version: Option<u64>,
        error: Option<String>,
    ) {
        self.context.history.add(action, kind, version, error);
        if kind == Kind::Info {
            self.rename();
        }
    }
}
