//! The `backup` section: how often the nodes take a backup, and where they keep it.

use std::path::PathBuf;
use std::time::Duration;

use serde::Deserialize;

use super::value::Period;
use super::{ConfigError, range};

/// The settings of scheduled backups.
#[derive(Clone, Debug)]
pub struct BackupConfig {
    /// The age of the newest backup at which the next one is taken.
    pub interval: Duration,
    /// An absolute path. Without one, the backups go to the default store.
    pub directory: Option<PathBuf>,
    /// Number of backups that stay.
    pub keep: usize,
}

#[derive(Deserialize, Default)]
#[serde(default)]
pub(crate) struct BackupFile {
    backup: Section,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Section {
    interval: Option<Period>,
    directory: Option<PathBuf>,
    keep: Option<u64>,
}

impl BackupConfig {
    /// Returns `None` if no backups are scheduled. `has_store` says whether `recording.storage` is set.
    pub(crate) fn new(
        BackupFile { backup }: BackupFile,
        has_store: bool,
    ) -> Result<Option<Self>, ConfigError> {
        let daily = backup.directory.as_ref().map(|_| Duration::from_hours(24));
        let interval = backup.interval.map(|period| period.0).or(daily);
        let Some(interval) = interval.filter(|interval| !interval.is_zero()) else {
            return Ok(None);
        };
        if !(Duration::from_secs(1)..=Duration::from_hours(24 * 366)).contains(&interval) {
            return Err(ConfigError::value(
                "backup.interval",
                "must be 0, or from 1s to 366d",
            ));
        }
        if backup.directory.is_none() && !has_store {
            return Err(ConfigError::value(
                "backup.interval",
                "needs backup.directory or recording.storage",
            ));
        }
        let directory = backup.directory.map(std::path::absolute).transpose();
        Ok(Some(Self {
            interval,
            directory: directory
                .map_err(|why| ConfigError::value("backup.directory", why.to_string()))?,
            keep: range("backup.keep", backup.keep.unwrap_or(7), 1, 10_000)? as usize,
        }))
    }
}
