//! Keeps the chunks that a store lacks in the data directory, where they outlast an outage and a crash.
//!
//! Each part has a folder with its [`Job`], its first chunk, and the chunks that wait. Nothing is synced, because a
//! store that works takes each chunk at once.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_model::id::EntryId;
use flotilla_model::recording::Recording;
use flotilla_record::{ChunkName, Edit};
use flotilla_signal::api::ApiError;
use flotilla_signal::config::SessionConfig;
use minicbor::{Decode, Encode};
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::output::{Queue, Queued};
use super::{internal, on_disk};

const JOB: &str = "job.cbor";
/// A file gets its name only once it is whole.
const PARTIAL: &str = "partial";
/// Exists once the store has had media of the part. The spool is then no longer the whole part.
const BEGUN: &str = "begun";
/// How long a part that could not be stored remains, for the next start or for the operator.
const KEPT_FOR: Duration = Duration::from_hours(7 * 24);

/// What a node needs to store a part when its egress may be gone. Later releases must read it.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub(super) struct Job {
    #[n(0)]
    pub(super) egress: EntryId,
    /// It has the store's credentials, sealed.
    #[n(1)]
    pub(super) recording: Recording,
    /// The path of the egress's first file.
    #[n(2)]
    pub(super) filename: String,
}

/// A chunk that waits for the store.
pub(super) struct Spooled {
    pub(super) name: ChunkName,
    /// See [`Edit::header`].
    pub(super) header: Vec<u8>,
    /// See [`flotilla_record::Chunk::index`].
    pub(super) index: Edit,
    /// Its media, unless that is read from the disk.
    pub(super) in_memory: Option<(Bytes, OwnedSemaphorePermit)>,
}

/// The folder of one part.
#[derive(Clone)]
pub(super) struct Spool {
    pub(super) folder: PathBuf,
}

/// Returns the first chunk of a part with another header.
pub(super) fn with_header(first: &[u8], header: &[u8]) -> Bytes {
    [header, &first[header.len()..]].concat().into()
}

impl Spool {
    /// Returns the parts that an earlier process has left in `root`. Blocks.
    pub(super) fn unfinished(root: &Path) -> Vec<(Self, Job)> {
        let open = |folder: PathBuf| {
            let job = minicbor::decode(&fs::read(folder.join(JOB)).ok()?);
            let spool = Self { folder };
            if job.is_err() {
                tracing::warn!(folder = %spool.folder.display(), "a recording's spool is damaged, and is not uploaded");
            }
            Some((spool, job.ok()?))
        };
        entries(root).filter_map(open).collect()
    }

    /// Returns a new spool in `root`. Its folder is made with the first chunk.
    pub(super) fn new(root: &Path, egress: &EntryId) -> Self {
        let folder = root.join(format!("{egress}-{:08x}", rand::random::<u32>()));
        Self { folder }
    }

    /// Deletes the old folders in `root`, except those of the egresses that are `in_use`. Blocks.
    pub(super) fn sweep(root: &Path, in_use: &[EntryId]) {
        let age = |folder: &Path| folder.metadata().ok()?.modified().ok()?.elapsed().ok();
        for folder in entries(root) {
            let name = folder.file_name().unwrap_or_default().to_string_lossy();
            let is_in_use = in_use.iter().any(|id| name.starts_with(id.as_str()));
            if !is_in_use && age(&folder) > Some(KEPT_FOR) {
                tracing::warn!(folder = %folder.display(), "deleting a recording that no store has taken");
                let _ = fs::remove_dir_all(&folder);
            }
        }
    }

    /// Moves each chunk of `queue` to the disk, if that has room, and hands it on. Ends with the queue.
    pub(super) async fn fill(
        &self,
        (job, config): (&Job, &Arc<SessionConfig>),
        mut queue: Queue,
        mut hand_on: impl FnMut(Spooled),
    ) {
        let mut first = None;
        let mut has_first = false;
        for index in 0.. {
            let Some(Queued {
                chunk,
                start,
                space,
            }) = queue.recv().await
            else {
                return;
            };
            let name = ChunkName {
                start_ms: start.0,
                index,
                duration_ms: chunk.duration.as_millis() as u32,
            };
            let Edit { bytes, header } = chunk.media;
            let (first_name, beginning) = first.get_or_insert_with(|| (name, bytes.clone()));
            if !header.is_empty() {
                *beginning = with_header(beginning, &header);
                has_first = false;
            }
            // No chunk can be read without the first.
            if !has_first {
                let job = minicbor::to_vec(job).unwrap_or_default();
                has_first = self.write(config, JOB.to_owned(), job.into()).await
                    && (self.write(config, first_name.to_string(), beginning.clone())).await;
            }
            let is_on_disk = has_first
                && index > 0
                && !bytes.is_empty()
                && self.write(config, name.to_string(), bytes.clone()).await;
            hand_on(Spooled {
                name,
                header,
                index: chunk.index,
                in_memory: (!is_on_disk).then_some((bytes, space)),
            });
        }
    }

    /// Returns whether the disk has taken the file.
    async fn write(&self, config: &Arc<SessionConfig>, name: String, bytes: Bytes) -> bool {
        let config = config.clone();
        let write = move |folder: &Path| {
            let disk = crate::disk::space_for(folder);
            if disk.is_some_and(|disk| !disk.can_spool(bytes.len(), &config.recording)) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(folder)?;
            fs::write(folder.join(PARTIAL), bytes)?;
            fs::rename(folder.join(PARTIAL), folder.join(name))
        };
        on_disk(&self.folder, write).await.is_ok()
    }

    /// Returns the names of the chunks, in order.
    pub(super) async fn list(&self) -> Vec<ChunkName> {
        let parse = |path: PathBuf| ChunkName::parse(path.file_name()?.to_str()?);
        let list = move |folder: &Path| Ok(Vec::from_iter(entries(folder).filter_map(parse)));
        let mut names = on_disk(&self.folder, list).await.unwrap_or_default();
        names.sort_unstable();
        names
    }

    pub(super) async fn read(&self, name: ChunkName) -> Result<Bytes, ApiError> {
        let path = self.folder.join(name.to_string());
        let read = tokio::fs::read(&path).await;
        read.map(Bytes::from)
            .map_err(|error| internal(format!("cannot read {}: {error}", path.display())))
    }

    /// Returns the media of a chunk.
    pub(super) async fn media(&self, chunk: &Spooled) -> Result<Bytes, ApiError> {
        match &chunk.in_memory {
            Some((bytes, _)) => Ok(bytes.clone()),
            None => self.read(chunk.name).await,
        }
    }

    /// Deletes a chunk that the store has, except the first.
    pub(super) async fn release(&self, name: ChunkName) {
        if name.index > 0 {
            let _ = tokio::fs::remove_file(self.folder.join(name.to_string())).await;
        }
    }

    /// Notes that the store has had media of the part.
    pub(super) async fn mark_begun(&self) {
        let _ = tokio::fs::write(self.folder.join(BEGUN), []).await;
    }

    pub(super) async fn has_begun(&self) -> bool {
        tokio::fs::metadata(self.folder.join(BEGUN)).await.is_ok()
    }

    /// Deletes the folder. The job goes first, so that no later process uploads a remainder.
    pub(super) async fn remove(&self) {
        let _ = tokio::fs::remove_file(self.folder.join(JOB)).await;
        let _ = tokio::fs::remove_dir_all(&self.folder).await;
    }
}

/// The chunks of a spool, in order.
pub(super) type Backlog = mpsc::UnboundedReceiver<Spooled>;

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn job_of_the_first_release_with_a_spool_opens() {
        let root = tempfile::tempdir().expect("is made");
        let folder = root.path().join("EG_a-1");
        fs::create_dir(&folder).expect("is made");
        let bytes = b"\x83dEG_a\x86\xd1\x02\xd1A\x07\xd1dRM_a\xd1\xf6\xd1\xa0\xd1\x80hcall.ogg";
        fs::write(folder.join(JOB), bytes).expect("is written");
        let [(_, job)] = &Spool::unfinished(root.path())[..] else {
            panic!("the job does not open")
        };
        assert_eq!((job.egress.as_str(), &*job.filename), ("EG_a", "call.ogg"));
        assert_eq!(job.recording.request.0, [7]);
    }

    #[test]
    fn only_folders_that_nothing_has_used_for_a_week_are_deleted() {
        let root = tempfile::tempdir().expect("is made");
        let folders = [("EG_old-1", 8), ("EG_new-1", 6), ("EG_waits-1", 8)];
        for (name, days) in folders {
            let folder = root.path().join(name);
            fs::create_dir(&folder).expect("is made");
            fs::write(folder.join(JOB), "damaged").expect("is written");
            let time = SystemTime::now() - Duration::from_hours(24 * days);
            let folder = fs::File::open(folder).expect("opens");
            folder.set_modified(time).expect("is set");
        }
        assert!(Spool::unfinished(root.path()).is_empty());
        Spool::sweep(root.path(), &["EG_waits".into()]);
        let remain = folders.map(|(name, _)| root.path().join(name).exists());
        assert_eq!(remain, [false, true, true]);
    }
}
