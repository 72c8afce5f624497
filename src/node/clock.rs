//! Time helpers. The wall clock is for timestamps that are displayed or compared between nodes.
//! Timers use `Instant`.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Interval at which a waiting request checks its condition.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Milliseconds since the Unix epoch.
#[must_use]
pub fn wall_clock_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| {
            u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
        })
}

/// Polls a condition until it holds or `limit` elapses. Returns whether it holds.
pub async fn wait_until(limit: Duration, holds: impl Fn() -> bool) -> bool {
    let polled = async {
        while !holds() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(limit, polled).await.is_ok()
}

/// Sleeps until `wake`, or forever if it is `None`.
pub(crate) async fn sleep_until(wake: Option<Instant>) {
    match wake {
        Some(wake) => tokio::time::sleep_until(wake.into()).await,
        None => std::future::pending().await,
    }
}
