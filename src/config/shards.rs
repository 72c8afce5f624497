//! Chooses a node's number of media threads and their pace.

use std::time::Duration;

use super::{ConfigError, range};
use crate::value::Period;

/// Maximum number of shards of a node.
const SHARDS_MAX: u16 = 64;
/// Maximum of `rtc.read_interval`.
pub const READ_INTERVAL_MAX: Duration = Duration::from_millis(10);

/// Returns `rtc.shards` if given, and otherwise the number of cores.
pub(crate) fn count(given: Option<u16>) -> Result<u16, ConfigError> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let count = given.unwrap_or(cores.min(SHARDS_MAX.into()) as u16);
    Ok(range("rtc.shards", count.into(), 1, SHARDS_MAX.into())? as u16)
}

/// Checks `rtc.read_interval`.
pub(crate) fn read_interval(given: Option<Period>) -> Result<Duration, ConfigError> {
    let interval = given.map_or(Duration::from_millis(4), |period| period.0);
    if interval > READ_INTERVAL_MAX {
        return Err(ConfigError::value(
            "rtc.read_interval",
            "must be at most 10ms",
        ));
    }
    Ok(interval)
}
