//! Takes backups: for an operator, and on a schedule.
//!
//! The schedule has no state but the names of the files. So it outlasts restarts and elections, and nodes that share
//! a folder take turns.

use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use flotilla_config::BackupConfig;
use flotilla_history::time;
use flotilla_raft::interval::aligned_interval;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _};
use sha2::Digest as _;
use tokio::time::{sleep, timeout};
use tonic::Status;
use tracing::{info, warn};

use super::{AdminContext, error};
use crate::backup;
use crate::clock::wall_clock_ms;
use crate::record::{describe, unless_absent};
use crate::telemetry::Metrics;

/// The longest interval between two looks at the backups, and so between two attempts.
const CHECK_INTERVAL_MAX: Duration = Duration::from_mins(1);
const CHECK_TIMEOUT: Duration = Duration::from_mins(10);
/// The folder in the default store.
const FOLDER: &str = "flotilla-backups";

impl AdminContext {
    /// Returns a backup of this region, and whether it has the usage.
    pub(super) async fn take_backup(&self) -> Result<(Bytes, bool), Status> {
        let image = self.group.image().await;
        let image = image.map_err(|error| error::of_read(&error))?;
        // The state is what brings a cluster back, so a database that is down must not prevent its backup.
        let usage = self.history.usage_rows().await;
        let usage = usage.inspect_err(|error| warn!(%error, "a backup lacks the usage"));
        let has_usage = usage.is_ok();
        let source = backup::Source {
            usage: usage.ok(),
            ..self.backup_source.clone()
        };
        let keyring = self.keyring.clone();
        let cipher = self.cipher.clone();
        let taken_at_ms = self.group.time().0;
        let encode = move || backup::encode(source, taken_at_ms, image, &cipher, &keyring);
        let encoded = tokio::task::spawn_blocking(encode).await;
        let bytes = encoded.map_err(|error| Status::internal(error.to_string()))?;
        Ok((bytes.into(), has_usage))
    }
}

/// The scheduled backups of one node.
pub struct Schedule {
    /// The node.
    pub context: AdminContext,
    /// The `backup` section.
    pub config: BackupConfig,
    /// The default store, unless the configuration has a folder.
    pub objects: Option<Arc<dyn ObjectStore>>,
    /// The node's metrics.
    pub metrics: Arc<Metrics>,
}

/// Returns a time as in a backup's name: `20270131T090000Z`.
fn stamp(at: u64) -> String {
    time::format(at)[..19].replace(['-', ':'], "") + "Z"
}

fn parse_stamp(text: &str) -> Option<u64> {
    let parts = [0..4, 4..6, 6..11, 11..13, 13..16].map(|range| text.get(range));
    let [year, month, day_and_hour, minute, rest] = parts.map(Option::unwrap_or_default);
    let at = time::parse(&format!("{year}-{month}-{day_and_hour}:{minute}:{rest}"))?;
    (stamp(at) == text).then_some(at)
}

impl Schedule {
    /// Takes each backup when it is due, until the future is dropped.
    pub async fn run(self) {
        let tick = (self.config.interval / 4).min(CHECK_INTERVAL_MAX);
        let mut ticker = aligned_interval(tick);
        // Without any backup, the age counts from 1970.
        let mut newest = 0;
        loop {
            ticker.tick().await;
            let (leader, voters) = self.context.group.voters();
            let own = self.context.node;
            // A folder may be on the node's own disk, so each voter keeps copies.
            let is_ours = leader == Some(own) || self.objects.is_none() && voters.contains(&own);
            let is_ours = is_ours && !self.context.is_starting.load(Ordering::Relaxed);
            // All nodes tick together, and each must see the file of the one before.
            let rank = voters.iter().position(|node| *node == own).unwrap_or(0);
            sleep(tick * rank as u32 / (voters.len() as u32 + 1)).await;
            let result = if is_ours {
                let checked = timeout(CHECK_TIMEOUT, self.check(&mut newest)).await;
                checked.context("its place does not answer").flatten()
            } else {
                Ok(())
            };
            let problem = result.err().map(|error| {
                let age = match newest {
                    0 => "It has found no earlier one".to_owned(),
                    at => format!("The newest is that of {}", time::format(at)),
                };
                format!("node {own} cannot finish its scheduled backup: {error:#}. {age}")
            });
            let mut known = self
                .context
                .backup_problem
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            if let Some(problem) = problem
                .as_ref()
                .filter(|problem| known.as_ref() != Some(problem))
            {
                warn!("{problem}");
            }
            *known = problem;
            let seconds = |ms: u64| {
                if is_ours {
                    (ms / 1000).cast_signed()
                } else {
                    0
                }
            };
            self.metrics
                .backup_age
                .set(seconds(wall_clock_ms().saturating_sub(newest)));
            (self.metrics.backup_interval).set(self.config.interval.as_secs().cast_signed());
        }
    }

    async fn open(&self) -> anyhow::Result<(Arc<dyn ObjectStore>, Path)> {
        if let Some(objects) = &self.objects {
            return Ok((objects.clone(), FOLDER.into()));
        }
        let folder = (self.config.directory.clone()).context("backup.directory is not set")?;
        // A network folder can hang, and this thread also runs the history.
        let open = move || {
            crate::data_dir::create_folder(&folder)
                .with_context(|| format!("cannot create {}", folder.display()))?;
            anyhow::Ok(LocalFileSystem::new_with_prefix(folder)?.with_fsync(true))
        };
        let files = tokio::task::spawn_blocking(open).await??;
        Ok((Arc::new(files), Path::default()))
    }

    /// Takes a backup if the newest is too old, and then deletes the oldest.
    async fn check(&self, newest: &mut u64) -> anyhow::Result<()> {
        let failed = |error: object_store::Error| match self.objects {
            Some(_) => anyhow::anyhow!(describe(&error)),
            None => {
                let folder = self.config.directory.clone().unwrap_or_default();
                anyhow::anyhow!(
                    "{}: {}",
                    folder.display(),
                    anyhow::Error::from(error).root_cause()
                )
            }
        };
        let (objects, folder) = self.open().await?;
        let source = &self.context.backup_source;
        let plain = |name: &str| {
            name.replace(
                |letter: char| !letter.is_ascii_alphanumeric() && letter != '-',
                "_",
            )
        };
        let prefix = format!("{}.{}.", plain(&source.cluster_name), plain(&source.region));
        // Two clusters with the same name may share a place, and so may a lost one and its empty successor.
        let cluster = (self.context.group.cluster_id()).context("the node is in no cluster")?;
        let hash = sha2::Sha256::digest(format!("{cluster} {}", source.region));
        let id = u32::from_be_bytes(*hash.first_chunk().expect("SHA-256 has 32 bytes"));
        let suffix = format!(".{id:08x}.backup");
        let listed = objects
            .list_with_delimiter(Some(&folder))
            .await
            .map_err(failed)?;
        let mut times = Vec::from_iter(listed.objects.iter().filter_map(|one| {
            parse_stamp(
                one.location
                    .filename()?
                    .strip_prefix(&prefix)?
                    .strip_suffix(&suffix)?,
            )
        }));
        let now = wall_clock_ms();
        // A file from a clock that was far ahead must neither stop the backups, nor take the place of one.
        times.retain(|at| *at <= now + CHECK_INTERVAL_MAX.as_millis() as u64);
        times.sort_unstable();
        *newest = times.last().copied().unwrap_or(0);
        let path = |at: u64| {
            folder
                .clone()
                .join(format!("{prefix}{}{suffix}", stamp(at)))
        };
        if *newest + self.config.interval.as_millis() as u64 <= now {
            let taken = self.context.take_backup().await;
            let (bytes, has_usage) =
                taken.map_err(|status| anyhow::anyhow!(status.message().to_owned()))?;
            let size = bytes.len();
            objects
                .put(&path(now), bytes.into())
                .await
                .map_err(failed)?;
            info!(file = %path(now), bytes = size, has_usage, "a scheduled backup is stored");
            *newest = now;
            times.push(now);
        }
        for at in &times[..times.len().saturating_sub(self.config.keep)] {
            unless_absent(objects.delete(&path(*at)).await).map_err(failed)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_that_the_schedule_gives_has_a_time() {
        let at = 1_801_386_005_000;
        assert_eq!(
            (stamp(at + 999).as_str(), parse_stamp("20270131T090005Z")),
            ("20270131T090005Z", Some(at))
        );
        for other in [
            "20270131T090005Z-copy",
            "20270131t090005z",
            "20271331T090005Z",
            "é0270131T090005Z",
            "",
        ] {
            assert_eq!(parse_stamp(other), None, "{other}");
        }
    }
}
