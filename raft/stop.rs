//! The signal that ends a group's tasks.

use tokio::sync::watch;

/// Resolves when the group stops.
pub(crate) async fn stopped(stop: &mut watch::Receiver<bool>) {
    // An error means that the group was dropped, which counts as stopped.
    let _ = stop.wait_for(|stopped| *stopped).await;
}
