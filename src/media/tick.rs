//! The moments at which an engine does its periodic work.
//!
//! The router's timers and the checkpoints of all peers share them, because waking up for one peer
//! costs more than the work for it.

use std::time::{Duration, Instant};

/// Time between ticks. Arrival feedback goes out with each: publishers' estimators want 20–100 ms.
pub(crate) const TICK: Duration = Duration::from_millis(50);

/// How much too early a tick may run, on a shard that is awake: a frame's time at 30 per second.
/// Two ticks are then 15 to 85 ms apart.
pub(crate) const LEAD: Duration = Duration::from_millis(35);

/// The last tick at or before `now`, of an engine that started at `epoch`.
pub(crate) fn last_tick(epoch: Instant, now: Instant) -> Instant {
    let since = now.saturating_duration_since(epoch).as_nanos() % TICK.as_nanos();
    now - Duration::from_nanos_u128(since)
}
