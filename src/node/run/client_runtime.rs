//! A separate tokio runtime for client-driven work.
//!
//! Raft, lease renewal and inter-node links stay on the main runtime, so a flood of requests cannot
//! delay heartbeats.

use std::future::Future;

use anyhow::Context as _;
use flotilla_net::priority::{niceness, set_niceness};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::JoinSet;

/// Niceness added to client threads, so that consensus and media get the CPU first.
const NICE_INCREMENT: i32 = 3;

/// The tokio runtime for HTTP, sessions and data messages from other nodes. It shuts down on drop.
pub(super) struct ClientRuntime(Option<Runtime>);

impl ClientRuntime {
    pub(super) fn start() -> anyhow::Result<Self> {
        Self::build(
            Builder::new_multi_thread().thread_name("clients"),
            NICE_INCREMENT,
        )
    }

    /// Starts one thread that yields even to the sessions.
    pub(super) fn for_history() -> anyhow::Result<Self> {
        let mut builder = Builder::new_multi_thread();
        Self::build(
            builder.worker_threads(1).thread_name("history"),
            2 * NICE_INCREMENT,
        )
    }

    fn build(builder: &mut Builder, increment: i32) -> anyhow::Result<Self> {
        let behind = niceness() + increment;
        let runtime = builder
            .enable_all()
            .on_thread_start(move || set_niceness(behind))
            .build();
        let runtime = runtime.context("starting the threads for clients")?;
        Ok(Self(Some(runtime)))
    }

    /// Spawns one of the node's tasks on this runtime.
    pub(super) fn spawn(
        &self,
        tasks: &mut JoinSet<anyhow::Result<()>>,
        part: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) {
        tasks.spawn_on(part, self.handle());
    }

    pub(super) fn handle(&self) -> &Handle {
        let runtime = self.0.as_ref();
        runtime.expect("it is there until it is dropped").handle()
    }
}

impl Drop for ClientRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            // Shut down in the background, because tokio forbids a blocking shutdown inside another
            // runtime.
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
    async fn client_thread_niceness_is_relative_to_the_process_niceness() {
        // Only a privileged run gets a negative niceness. Any other run keeps the one that it has.
        for wanted in [-10, 16] {
            let started = std::thread::spawn(move || {
                set_niceness(wanted);
                (niceness(), ClientRuntime::start().expect("threads"))
            });
            let (process, clients) = started.join().expect("no panic");
            let seen = clients.handle().spawn(async { niceness() });
            assert_eq!(seen.await.expect("it ran"), (process + 3).min(19));
        }
    }

    #[tokio::test]
    async fn main_tokio_runtime_keeps_running_while_all_threads_serving_clients_are_blocked() {
        let clients = ClientRuntime::start().expect("threads");
        let threads = clients.handle().metrics().num_workers();
        let busy = Arc::new(AtomicUsize::new(0));
        let is_over = Arc::new(AtomicBool::new(false));
        let mut tasks = JoinSet::new();
        for _ in 0..2 * threads {
            let busy = Arc::clone(&busy);
            let is_over = Arc::clone(&is_over);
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
        // Tasks on the main runtime still run.
        let own = tokio::spawn(async { 1 });
        assert_eq!(own.await.expect("it ran"), 1);
        is_over.store(true, Ordering::Relaxed);
        while let Some(ended) = tasks.join_next().await {
            ended.expect("no panic").expect("no error");
        }
    }
}
