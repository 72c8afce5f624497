//! Runs disk I/O and CPU-heavy work outside the async runtime's worker threads.

use flotilla_storage::Storage;
use tokio::task::JoinError;

/// Runs `work` on a blocking thread. With simulated storage it runs inline, to stay deterministic.
pub(crate) async fn blocking<T: Send + 'static>(
    storage: &Storage,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    if storage.is_simulated() {
        if let Some(stall) = storage.take_simulated_stall() {
            tokio::time::sleep(stall).await;
        }
        return Ok(work());
    }
    tokio::task::spawn_blocking(work).await
}
