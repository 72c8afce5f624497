//! The `history` section: how long calls are kept, and where.

use std::time::Duration;

use serde::Deserialize;

use super::value::Period;
use super::{ConfigError, Secret, range};

const DAY: Duration = Duration::from_hours(24);

/// The settings of the history of calls.
#[derive(Clone, Debug)]
pub struct HistoryConfig {
    /// How long a call stays after its end. Zero turns the history off.
    pub retention: Duration,
    /// The limit of the local file, in bytes.
    pub bytes_max: u64,
    /// The PostgreSQL database that takes the place of the voters' files.
    pub database_url: Option<Secret>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
pub(crate) struct HistoryFile {
    history: Section,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Section {
    retention: Option<Period>,
    max_disk_mb: Option<u64>,
    database_url: Option<String>,
}

impl HistoryConfig {
    pub(crate) fn new(HistoryFile { history }: HistoryFile) -> Result<Self, ConfigError> {
        let retention = history.retention.map_or(7 * DAY, |period| period.0);
        if retention > 400 * DAY {
            return Err(ConfigError::value(
                "history.retention",
                "must be at most 400d",
            ));
        }
        let database_url = history.database_url.filter(|url| !url.is_empty());
        let is_postgres = |url: &String| {
            ["postgres://", "postgresql://"]
                .iter()
                .any(|scheme| url.starts_with(scheme))
        };
        if !database_url.iter().all(is_postgres) {
            return Err(ConfigError::value(
                "history.database_url",
                "must begin with postgres://; without it, the history is in SQLite",
            ));
        }
        let megabytes = history.max_disk_mb.unwrap_or(2048);
        Ok(Self {
            retention,
            bytes_max: range("history.max_disk_mb", megabytes, 1, 1 << 30)? << 20,
            database_url: database_url.map(Secret),
        })
    }
}
