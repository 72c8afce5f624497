//! The signal that ends a Raft group's tasks.

use tokio::sync::watch;

/// Resolves when the Raft group stops.
pub(crate) async fn stopped(stop: &mut watch::Receiver<bool>) {
    // An error means that the Raft group was dropped, which counts as stopped.
    let _ = stop.wait_for(|stopped| *stopped).await;
}
