//! Stores a recording's chunks, and makes its final file and manifest.
//!
//! In a folder, each part is a file. In a store, the last node joins the temporary objects of all parts.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use flotilla_model::id::UnixMillis;
use flotilla_record::{Chunk, ChunkName, Container, Edit, Format, Joiner};
use flotilla_signal::api::egress::recording::{self, Change, FileInfo, Plan};
use flotilla_signal::api::{ApiError, Code};
use futures_util::{StreamExt as _, TryFutureExt as _, TryStreamExt as _, stream};
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::spool::Job;
use super::store::{Bucket, REQUESTS_MAX, Upload};
use super::{Egress, internal, on_disk};

/// A chunk on its way to the store.
pub(super) struct Queued {
    pub(super) chunk: Chunk,
    /// The time of the part's first sample.
    pub(super) start: UnixMillis,
    /// Counts the chunk's bytes against the limit of its queue.
    pub(super) space: OwnedSemaphorePermit,
}

pub(super) type Queue = mpsc::UnboundedReceiver<Queued>;

pub(super) struct Output {
    pub(super) egress: Egress,
    pub(super) plan: Plan,
    pub(super) job: Job,
    pub(super) format: Format,
    pub(super) bucket: Option<Bucket>,
    /// Whether this process has recorded a chunk.
    pub(super) has_media: AtomicBool,
    /// The last result of [`Self::measure_disk`].
    spare_bytes: Mutex<Option<u64>>,
}

fn file_info(
    filename: &str,
    start: UnixMillis,
    duration: Duration,
    size: u64,
    location: String,
) -> FileInfo {
    let started_at = start.0 as i64 * 1_000_000;
    let duration = duration.as_nanos() as i64;
    FileInfo {
        filename: filename.to_owned(),
        started_at,
        ended_at: if size > 0 { started_at + duration } else { 0 },
        duration,
        size: size as i64,
        location,
    }
}

impl Output {
    pub(super) fn new(egress: Egress, job: Job) -> Result<Self, ApiError> {
        recording::check_path(&job.filename)?;
        let plan = (egress.node.runner).decide(|context| Plan::open(context, &job.recording))?;
        let temporary = recording::sibling(&job.filename, &format!("{}.tmp", egress.id));
        let bucket = plan
            .store
            .as_ref()
            .map(|store| Bucket::new(egress.clone(), store, plan.has_default_store, &temporary))
            .transpose()?;
        let layout = plan.layout(job.recording.track.as_ref());
        let format = Format {
            container: Container::from_extension(layout.extension),
            has_audio: layout.has_audio,
            has_video: layout.has_video,
        };
        Ok(Self {
            egress,
            plan,
            job,
            format,
            bucket,
            has_media: AtomicBool::new(false),
            spare_bytes: Mutex::default(),
        })
    }

    /// Reads how much the file may still grow. `None` for a store.
    pub(super) async fn measure_disk(&self) -> Option<u64> {
        if self.bucket.is_some() {
            return None;
        }
        let path = self.local_path(&self.job.filename).ok()?;
        let spare = self.egress.node.spare_bytes(path).await;
        *self.spare_bytes.lock().ok()? = spare;
        spare
    }

    /// Returns the same as of the last chunk, and never waits for the disk.
    pub(super) fn spare_bytes(&self) -> Option<u64> {
        *self.spare_bytes.lock().ok()?
    }

    /// Stores this node's part, until its queue closes or an error ends the recording.
    pub(super) async fn write_part(self: Arc<Self>, queue: Queue) {
        let filename = recording::next_part(&self.egress.info());
        match &self.bucket {
            Some(bucket) => self.store_part(bucket, &filename, queue).await,
            None => _ = (self.egress.check(self.write_file(&filename, queue).await)).await,
        }
    }

    pub(super) fn report_start(&self, filename: &str, start: UnixMillis, location: String) {
        self.egress.report(Change::File(file_info(
            filename,
            start,
            Duration::ZERO,
            0,
            location,
        )));
    }

    fn local_path(&self, filename: &str) -> Result<PathBuf, ApiError> {
        let config = &self.egress.node.runner.config;
        let folder = config.recording.directory.as_ref().ok_or_else(|| {
            ApiError::new(
                Code::FailedPrecondition,
                format!("node {} has no `recording.directory`", config.node),
            )
        })?;
        Ok(folder.join(
            Path::new(filename)
                .strip_prefix(folder)
                .unwrap_or(filename.trim_start_matches('/').as_ref()),
        ))
    }

    async fn write_file(&self, filename: &str, mut queue: Queue) -> Result<(), ApiError> {
        let path = self.local_path(filename)?;
        let Some(mut queued) = queue.recv().await else {
            return Ok(());
        };
        let file = Arc::new(on_disk(&path, create).await?);
        let mut stored = FileInfo::default();
        let result = loop {
            let Queued {
                chunk,
                start,
                space: _space,
            } = queued;
            let offset = stored.size as u64;
            let grown = file_info(
                filename,
                start,
                chunk.duration,
                offset + (chunk.media.bytes.len() + chunk.index.bytes.len()) as u64,
                path.display().to_string(),
            );
            let file = file.clone();
            let append = move |_: &Path| {
                let end = edit_file(&file, offset, &chunk.media)?;
                edit_file(&file, end, &chunk.index)
            };
            if let Err(error) = on_disk(&path, append).await {
                break Err(error);
            }
            stored = grown;
            self.measure_disk().await;
            if offset == 0 {
                self.report_start(filename, start, stored.location.clone());
            }
            match queue.recv().await {
                Some(next) => queued = next,
                None => break Ok(()),
            }
        };
        if stored.size == 0 {
            return result.and(on_disk(&path, |path| fs::remove_file(path)).await);
        }
        let synced = on_disk(&path, move |_| file.sync_all()).await;
        self.egress.commit(Change::File(stored)).await;
        result.and(synced)
    }

    pub(super) async fn complete(
        &self,
        upload: Upload<'_>,
        filename: &str,
        start: UnixMillis,
        duration: Duration,
    ) -> Result<(), ApiError> {
        let (size, location) = upload.complete().await?;
        self.egress
            .commit(Change::File(file_info(
                filename, start, duration, size, location,
            )))
            .await;
        Ok(())
    }

    pub(super) fn is_joined(&self) -> bool {
        self.egress
            .info()
            .file_results
            .iter()
            .any(|file| file.size > 0)
    }

    /// Joins the chunks, and writes the manifest. Returns its location. Another node can repeat this after a crash at any point.
    pub(super) async fn finish(&self) -> Result<String, ApiError> {
        if let Some(bucket) = &self.bucket
            && bucket.can_join().await?
        {
            let names = bucket.list_settled_chunks().await?;
            // Chunks are deleted only after the file is in the log. So the list is complete if this read shows no file.
            if self.egress.own(&*self.egress.node.read().await).is_none() {
                return Ok(String::new());
            }
            if !self.is_joined() {
                self.egress.take_own_name(&self.plan).await;
                // If the beginning is gone, the file exists already, as after the restore of a backup.
                let info = self.egress.info();
                let is_later = info
                    .file_results
                    .first()
                    .zip(names.first())
                    .is_some_and(|(file, name)| name.start_ms as i64 > file.started_at / 1_000_000);
                let filename = match info.file_results.first() {
                    Some(first) if !is_later => first.filename.clone(),
                    _ => recording::next_part(&info),
                };
                (self.join(bucket, &filename, &names, |name| bucket.get_chunk(name))).await?;
            }
            // The file is complete, so remaining temporary objects do not fail the egress.
            if let Err(error) = bucket.clean_up(names).await {
                self.egress
                    .commit(Change::Warn(format!(
                        "temporary objects remain: {}",
                        error.msg
                    )))
                    .await;
            }
        }
        let info = recording::finished(self.egress.info(), self.egress.node.group().time());
        if !self.plan.has_manifest || info.file_results.is_empty() {
            return Ok(String::new());
        }
        let name = recording::sibling(&self.job.filename, &format!("{}.json", info.egress_id));
        let manifest = self.plan.manifest(&info, self.job.recording.track.as_ref());
        let Some(bucket) = &self.bucket else {
            return on_disk(&self.local_path(&name)?, move |path| {
                create(path)?
                    .write_all_at(manifest.as_bytes(), 0)
                    .map(|()| path.display().to_string())
            })
            .await;
        };
        let mut upload = bucket.upload(&name, "application/json")?;
        upload.write(manifest.as_bytes()).await?;
        Ok(upload.complete().await?.1)
    }

    /// Makes a file of the chunks that `read` returns.
    pub(super) async fn join<F: Future<Output = Result<Bytes, ApiError>>>(
        &self,
        bucket: &Bucket,
        filename: &str,
        names: &[ChunkName],
        read: impl Fn(ChunkName) -> F,
    ) -> Result<(), ApiError> {
        let Some(mut joiner) = Joiner::new(self.format, names) else {
            return Ok(());
        };
        let mut upload = bucket.upload(filename, self.format.container.content_type())?;
        let mut chunks = stream::iter(names.to_vec())
            .map(|name| read(name).map_ok(move |chunk| (name, chunk)))
            .buffered(REQUESTS_MAX);
        while let Some((name, chunk)) = chunks.try_next().await? {
            let edit;
            (edit, joiner) = self
                .egress
                .node
                .compute(move || (joiner.add(name, chunk), joiner))
                .await?;
            upload.edit(&edit.map_err(internal)?).await?;
        }
        let (last, joiner) = (self.egress.node.compute(move || (joiner.finish(), joiner))).await?;
        for edit in last.map_err(internal)? {
            upload.edit(&edit).await?;
        }
        if joiner.lacks_video {
            let text = "the file lacks video in another codec than its first";
            self.egress.report(Change::Warn(text.to_owned()));
        }
        self.egress.report(Change::Gap(joiner.missing()));
        if joiner.damaged > 0 {
            self.egress.report(Change::Warn(format!(
                "the file lacks {} temporary objects that were damaged",
                joiner.damaged
            )));
        }
        self.complete(
            upload,
            filename,
            UnixMillis(joiner.start_ms()),
            joiner.duration(),
        )
        .await
    }
}

/// Changes a file of this size, and returns its new size.
fn edit_file(file: &File, size: u64, edit: &Edit) -> io::Result<u64> {
    // A full disk must not leave half a chunk.
    file.write_all_at(&edit.bytes, size)
        .inspect_err(|_| _ = file.set_len(size))?;
    // The final header must not reach the disk before the index to which it refers.
    if !edit.header.is_empty() {
        file.sync_data()?;
    }
    file.write_all_at(&edit.header, 0)?;
    Ok(size + edit.bytes.len() as u64)
}

/// Creates a file with its folders, for the node's user and group only. It replaces an earlier one.
fn create(path: &Path) -> io::Result<File> {
    if let Some(folder) = path.parent() {
        DirBuilder::new()
            .recursive(true)
            .mode(0o750)
            .create(folder)?;
    }
    // Truncation would keep an earlier file's permissions, and follow a symbolic link. `create_new` reports a removal
    // that has failed.
    let _ = fs::remove_file(path);
    File::options()
        .write(true)
        .create_new(true)
        .mode(0o640)
        .open(path)
}
