//! The engine's periodic tick.
//!
//! The router's timers and all peers' checkpoints share one tick, because a wakeup costs more than
//! one peer's work.

use std::time::{Duration, Instant};

/// Tick interval. Each tick sends TWCC feedback, which publishers need every 20–100 ms.
pub(crate) const TICK: Duration = Duration::from_millis(50);

/// How early a tick may run if the shard is already awake: one frame at 30 fps. Ticks are then 15
/// to 85 ms apart.
pub(crate) const LEAD: Duration = Duration::from_millis(35);

/// The last tick at or before `now`, of an engine that started at `epoch`.
pub(crate) fn last_tick(epoch: Instant, now: Instant) -> Instant {
    let since = now.saturating_duration_since(epoch).as_nanos() % TICK.as_nanos();
    now - Duration::from_nanos_u128(since)
}
