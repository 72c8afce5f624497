//! The threads on which everything runs whose amount clients choose.
//!
//! Consensus, leases and the links between nodes have the runtime that the node is started on. A
//! flood of requests fills these threads only, so that heartbeats leave in time.

use std::future::Future;

use anyhow::Context as _;
use flotilla_net::priority::{niceness, set_niceness};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::JoinSet;

/// Steps of niceness by which these threads stand behind the node's other threads, and behind
/// processes of normal priority. Where processors are scarce, consensus and media go first.
const STAND_BACK: i32 = 3;

/// A runtime for HTTP, sessions and the data that other nodes send to them. It ends when this is
/// dropped.
pub(super) struct ClientRuntime(Option<Runtime>);

impl ClientRuntime {
    pub(super) fn start() -> anyhow::Result<Self> {
        let behind = niceness().max(0) + STAND_BACK;
        let runtime = Builder::new_multi_thread()
            .enable_all()
            .thread_name("clients")
            .on_thread_start(move || set_niceness(behind))
            .build();
        let runtime = runtime.context("starting the threads for clients")?;
        Ok(Self(Some(runtime)))
    }

    /// Runs a part of the node here.
    pub(super) fn spawn(
        &self,
        tasks: &mut JoinSet<anyhow::Result<()>>,
        part: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) {
        tasks.spawn_on(part, self.handle());
    }

    fn handle(&self) -> &Handle {
        let runtime = self.0.as_ref();
        runtime.expect("it is there until it is dropped").handle()
    }
}

impl Drop for ClientRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            // A runtime may not be waited for on another one's threads.
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn clients_stand_behind_a_node_that_starts_with_a_low_priority() {
        let started = std::thread::spawn(|| {
            set_niceness(16);
            ClientRuntime::start()
        });
        let clients = started.join().expect("no panic").expect("threads");
        let seen = clients.handle().spawn(async { niceness() });
        assert_eq!(seen.await.expect("it ran"), 19);
    }

    #[tokio::test]
    async fn clients_that_fill_their_threads_leave_the_others_free() {
        let clients = ClientRuntime::start().expect("threads");
        let threads = clients.handle().metrics().num_workers();
        let (busy, is_over) = (
            Arc::new(AtomicUsize::new(0)),
            Arc::new(AtomicBool::new(false)),
        );
        let mut tasks = JoinSet::new();
        for _ in 0..2 * threads {
            let (busy, is_over) = (Arc::clone(&busy), Arc::clone(&is_over));
            clients.spawn(&mut tasks, async move {
                busy.fetch_add(1, Ordering::Relaxed);
                while !is_over.load(Ordering::Relaxed) {
                    std::thread::sleep(Duration::from_millis(1));
                }
                Ok(())
            });
        }
        while busy.load(Ordering::Relaxed) < threads {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        // What the node itself does still gets its turn.
        let own = tokio::spawn(async { 1 });
        assert_eq!(own.await.expect("it ran"), 1);
        is_over.store(true, Ordering::Relaxed);
        while let Some(ended) = tasks.join_next().await {
            ended.expect("no panic").expect("no error");
        }
    }
}
