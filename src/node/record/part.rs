//! Takes this node's part of a recording from its spool to the store, also after a restart.
//!
//! Each chunk becomes a temporary object. If the bucket or its credentials permit none, the part is one upload.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use flotilla_model::id::UnixMillis;
use flotilla_model::operation::Stage;
use flotilla_record::{ChunkName, Edit};
use flotilla_signal::api::ApiError;
use flotilla_signal::api::egress::recording::{self, Change};
use tokio::sync::mpsc;

use super::internal;
use super::output::{Output, Queue};
use super::spool::{Backlog, Spool, with_header};
use super::store::Bucket;

/// Number of chunks that a previous node may add without getting a file of its own.
const LATE_CHUNKS_MAX: usize = 3;
/// How much of an unfinished upload also stays in the spool: over four hours of audio.
const UPLOADED_BYTES_MAX: usize = 256 << 20;

impl Output {
    /// Stores the chunks of `queue`. `filename` is the part's, if that becomes a file of its own.
    pub(super) async fn store_part(&self, bucket: &Bucket, filename: &str, queue: Queue) {
        let node = &self.egress.node;
        let spool = Spool::new(&node.spools, &self.egress.id);
        let is_announced = &AtomicBool::new(false);
        let (spooled, backlog) = mpsc::unbounded_channel();
        let fill = spool.fill((&self.job, &node.runner.config), queue, move |chunk| {
            // The egress becomes active although its store is down.
            if chunk.name.index == 1 && filename == self.job.filename {
                is_announced.store(true, Ordering::Relaxed);
                self.report_start(filename, UnixMillis(chunk.name.start_ms), String::new());
            }
            let _ = spooled.send(chunk);
        });
        let upload = async {
            let result = match bucket.can_join().await {
                Ok(true) => self.write_chunks(bucket, &spool, backlog).await,
                // In an outage, a later node may have chosen the same name for its part.
                Ok(false)
                    if bucket.has_waited()
                        && backlog.is_closed()
                        && !is_announced.load(Ordering::Relaxed) =>
                {
                    let own =
                        recording::with_suffix(filename, &format!("{:08x}", rand::random::<u32>()));
                    self.write_object(bucket, &spool, &own, backlog).await
                }
                Ok(false) => self.write_object(bucket, &spool, filename, backlog).await,
                Err(error) => Err(error),
            };
            // This ends the recording, and with it the queue.
            self.egress.check(result).await.is_some()
        };
        let ((), is_stored) = tokio::join!(fill, upload);
        self.close(&spool, is_stored).await;
    }

    /// Stores what an earlier process has left in `spool`.
    pub(super) async fn store_spool(&self, spool: Spool) {
        let names = spool.list().await;
        let result = match &self.bucket {
            _ if names.is_empty() => Ok(()),
            Some(bucket) => self.recover(bucket, &spool, &names).await,
            None => Err(internal("`recording.storage` is no longer set")),
        };
        if let Err(error) = &result {
            tracing::warn!(error = error.msg, "cannot upload a recording's spool");
        }
        self.close(&spool, result.is_ok()).await;
    }

    async fn close(&self, spool: &Spool, is_stored: bool) {
        if is_stored || spool.list().await.len() <= LATE_CHUNKS_MAX {
            return spool.remove().await;
        }
        let node = self.egress.node.runner.config.node;
        let text = format!(
            "what the store lacks remains in {} on node {node} for a week",
            spool.folder.display()
        );
        tracing::warn!("{text}");
        self.egress.commit(Change::Omit(text)).await;
    }

    async fn recover(
        &self,
        bucket: &Bucket,
        spool: &Spool,
        names: &[ChunkName],
    ) -> Result<(), ApiError> {
        let first = names[0];
        tracing::info!(chunks = names.len(), "uploading a recording's spool");
        let has_begun = spool.has_begun().await;
        if bucket.can_join().await? {
            // A first chunk that is gone shows that the file exists, so that no node makes it again.
            let is_gone = has_begun && !bucket.list_chunks().await?.contains(&first);
            for name in &names[usize::from(is_gone)..] {
                bucket.put_chunk(*name, spool.read(*name).await?).await?;
                if *name == first {
                    spool.mark_begun().await;
                }
                spool.release(*name).await;
            }
            let beginning = spool.read(first).await?;
            return self.store_rest(bucket, first, beginning).await;
        }
        self.egress.node.read().await;
        let files = self.egress.info().file_results;
        let own = (files.iter()).find(|file| file.started_at / 1_000_000 == first.start_ms as i64);
        // Only the whole part may replace an upload that has perhaps completed.
        let filename = match own {
            Some(file) if !has_begun && file.size > 0 => return Ok(()),
            Some(file) if !has_begun => file.filename.clone(),
            _ if names.len() == 1 => return Ok(()),
            _ => self.rest_name(first),
        };
        (self.join(bucket, &filename, names, |name| spool.read(name))).await
    }

    /// Returns a path that replaces no other file.
    fn rest_name(&self, first: ChunkName) -> String {
        recording::with_suffix(&self.job.filename, &format!("rest{}", first.start_ms))
    }

    async fn write_chunks(
        &self,
        bucket: &Bucket,
        spool: &Spool,
        mut backlog: Backlog,
    ) -> Result<(), ApiError> {
        let mut first = None::<(ChunkName, Bytes)>;
        while let Some(chunk) = backlog.recv().await
            && let bytes = spool.media(&chunk).await?
            && !bytes.is_empty()
        {
            // The header changes when a track begins late. The joiner reads it from the first chunk, so that object
            // is written again.
            if let Some((name, beginning)) = &mut first
                && !chunk.header.is_empty()
            {
                *beginning = with_header(beginning, &chunk.header);
                bucket.put_chunk(*name, beginning.clone()).await?;
            }
            bucket.put_chunk(chunk.name, bytes.clone()).await?;
            spool.release(chunk.name).await;
            if first.is_none() {
                spool.mark_begun().await;
                first = Some((chunk.name, bytes));
                let start = UnixMillis(chunk.name.start_ms);
                self.report_start(&self.job.filename, start, String::new());
            }
        }
        match first {
            Some((name, bytes)) => self.store_rest(bucket, name, bytes).await,
            None => Ok(()),
        }
    }

    /// Handles the chunks that this node has added after another has ended the egress. A frozen node adds a
    /// few, which are deleted. A spool or an isolated region can add a whole call, which gets its own file.
    async fn store_rest(
        &self,
        bucket: &Bucket,
        first: ChunkName,
        header: Bytes,
    ) -> Result<(), ApiError> {
        // While another node finishes the recording, it may still join this part's chunks. So this node waits, and
        // then handles those that remain.
        let egress = &self.egress;
        let stage =
            |state: &flotilla_model::State| Some(state.operation(&egress.id)?.stage.clone());
        egress.node.read().await;
        (egress.node.group())
            .watch_until(|state| egress.own(state).is_some() || stage(state) != Some(Stage::Ending))
            .await;
        let is_open = stage(&egress.node.runner.state()).is_some_and(|stage| stage.is_open());
        let is_joined_later = is_open && !self.is_joined();
        let mut names = bucket.list_chunks().await?;
        names.retain(|name| name.start_ms == first.start_ms);
        // The other node deletes the chunks that it has joined.
        let has_header = names.first() == Some(&first);
        if has_header && is_joined_later {
            return Ok(());
        }
        if names.len() > LATE_CHUNKS_MAX {
            // The joiner can read a part only with its first chunk, which has the container's header.
            if !has_header {
                bucket.put_chunk(first, header).await?;
                names.insert(0, first);
            }
            let filename = self.rest_name(first);
            tracing::warn!(
                filename,
                "another node has ended this recording; the rest gets its own file"
            );
            (self.join(bucket, &filename, &names, |name| bucket.get_chunk(name))).await?;
        }
        bucket.delete_chunks(names).await
    }

    async fn write_object(
        &self,
        bucket: &Bucket,
        spool: &Spool,
        filename: &str,
        mut backlog: Backlog,
    ) -> Result<(), ApiError> {
        let mut upload = bucket.upload(filename, self.format.container.content_type())?;
        upload.check().await?;
        tracing::warn!(
            "the bucket or its credentials permit no temporary objects, so this node's part is lost with its disk"
        );
        let mut last = None;
        let mut uploaded = Vec::new();
        let mut uploaded_bytes = 0;
        while let Some(chunk) = backlog.recv().await {
            if last.replace(chunk.name).is_none() {
                self.report_start(filename, UnixMillis(chunk.name.start_ms), String::new());
            }
            let bytes = spool.media(&chunk).await?;
            let is_disk_full =
                chunk.name.index > 0 && chunk.in_memory.is_some() && !bytes.is_empty();
            uploaded.push(chunk.name);
            uploaded_bytes += bytes.len();
            let header = chunk.header;
            upload.edit(&Edit { bytes, header }).await?;
            upload.edit(&chunk.index).await?;
            if is_disk_full || uploaded_bytes > UPLOADED_BYTES_MAX {
                uploaded_bytes = 0;
                spool.mark_begun().await;
                for name in uploaded.drain(..) {
                    spool.release(name).await;
                }
            }
        }
        let Some(last) = last else {
            return Ok(());
        };
        let duration = Duration::from_millis(last.duration_ms.into());
        (self.complete(upload, filename, UnixMillis(last.start_ms), duration)).await
    }
}
