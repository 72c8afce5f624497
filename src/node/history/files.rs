//! Writes, reads and deletes the files of agents' recordings, and makes their short-lived addresses.

use std::ops::Range;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use flotilla_history::insight::file::{self, AUDIO, CHUNK_BYTES, File};
use flotilla_history::read::ReadError;
use flotilla_history::row::Row;
use flotilla_history::store::StoreError;
use flotilla_model::id::ProjectId;
use flotilla_model::sealed::Sealed;
use object_store::buffered::BufWriter;
use object_store::path::Path;
use object_store::{Attribute, Attributes, ObjectStoreExt as _};
use tokio::io::AsyncWriteExt as _;
use tokio::sync::SemaphorePermit;

use super::{History, Inner, Reader, UploadError};
use crate::clock::wall_clock_ms;
use crate::record::{describe, unless_absent};

/// The route of the addresses, on the client port and the admin port.
pub const FILES_PATH: &str = "/observability/files";
/// The bytes of one transaction, and of one query.
pub const PIECE_BYTES: usize = 16 * CHUNK_BYTES;
/// The smallest part that S3 takes.
const PART_BYTES: usize = 5 << 20;

/// The memory for the buffers of all recordings that arrive.
pub(super) const MEMORY_BYTES_MAX: usize = 64 << 20;
/// How long a recording waits for that memory. The frameworks wait a quarter of an hour for their answer.
const MEMORY_TIMEOUT: Duration = Duration::from_mins(2);
/// The longest time for a file. After an hour, the leader takes its object for that of a failed upload.
const UPLOAD_MS_MAX: u64 = 45 * 60_000;

/// One file while it arrives.
pub struct FileWriter {
    history: History,
    row: Row,
    buffer: Vec<u8>,
    object: Option<BufWriter>,
}

fn failed(error: &object_store::Error) -> String {
    format!("the default store fails: {}", describe(error))
}

impl History {
    /// Waits until the buffers of a recording of `length` bytes fit into the memory of all.
    ///
    /// # Errors
    /// That has taken too long.
    pub async fn reserve_file(&self, length: u64) -> Result<SemaphorePermit<'_>, UploadError> {
        let most = if self.parts.objects.is_some() {
            3 * PART_BYTES
        } else {
            4 * PIECE_BYTES
        };
        let permits = self
            .file_memory
            .acquire_many(length.min(most as u64) as u32);
        let permits = tokio::time::timeout(MEMORY_TIMEOUT, permits).await;
        let busy = || UploadError::Unavailable("this node receives too many recordings".to_owned());
        permits.ok().and_then(Result::ok).ok_or_else(busy)
    }

    /// Begins a file. `like` is what [`Self::admit`] has returned.
    ///
    /// # Errors
    /// See [`UploadError`].
    pub async fn begin_file(
        &self,
        name: &str,
        (mut file, started_at): (File, u64),
        like: &Row,
    ) -> Result<FileWriter, UploadError> {
        let objects = self
            .parts
            .objects
            .as_ref()
            .take_if(|_| name == AUDIO)
            .cloned();
        let folder = (!ProjectId::parse(&like.project).is_default()).then_some(&*like.project);
        let job = file.job.replace(
            |letter: char| !letter.is_ascii_alphanumeric() && letter != '-',
            "_",
        );
        let filename = format!("{job}-{started_at}.ogg");
        let path =
            Path::from_iter(
                folder
                    .into_iter()
                    .chain(["agent-audio", &like.session, &filename]),
            );
        file.object = objects.as_ref().map(|_| path.to_string());
        let row = file.row(name, started_at, like);
        if objects.is_some() {
            self.keep(vec![file::object_row(&row, false)]).await?;
        }
        let object = objects.map(|objects| {
            let attributes = Attributes::from_iter([(Attribute::ContentType, "audio/ogg")]);
            let writer = BufWriter::with_capacity(objects, path, PART_BYTES);
            writer.with_max_concurrency(1).with_attributes(attributes)
        });
        Ok(FileWriter {
            history: self.clone(),
            row,
            buffer: Vec::new(),
            object,
        })
    }

    /// Returns the path under which anyone can read a file until `expires_at`.
    #[must_use]
    pub fn path_of(&self, file: &Row, expires_at: u64) -> String {
        let ticket =
            serde_json::json!([FILES_PATH, file.project, file.session, file.key, expires_at]);
        let sealed = self.parts.cipher.seal(&ticket.to_string());
        format!("{FILES_PATH}/{}", URL_SAFE_NO_PAD.encode(sealed.0))
    }

    /// Returns the file for the end of such a path, or `None` if that is wrong or has expired.
    pub async fn open_file(&self, ticket: &str) -> Option<Result<Row, ReadError>> {
        let ticket: String = self
            .parts
            .cipher
            .open(&Sealed(URL_SAFE_NO_PAD.decode(ticket).ok()?))?;
        let (purpose, project, session, key, expires_at): (String, String, String, String, u64) =
            serde_json::from_str(&ticket).ok()?;
        if purpose != FILES_PATH || expires_at <= wall_clock_ms() {
            return None;
        }
        let find =
            async move |reader: Reader| reader.file(&session, &key).await?.ok_or(ReadError::NoFile);
        Some(
            self.read_for_backend(&ProjectId::parse(&project), find)
                .await,
        )
    }

    /// Returns some bytes of a file.
    ///
    /// # Errors
    /// Its store has failed, or lacks them.
    pub async fn read_file(&self, file: Row, range: Range<u64>) -> Result<Bytes, ReadError> {
        let Some(path) = file.body::<File>().and_then(|body| body.object) else {
            let project = ProjectId::parse(&file.project);
            let read = async move |reader: Reader| reader.bytes(&file, range).await;
            return self.read_for_backend(&project, read).await.map(Bytes::from);
        };
        let unset = || {
            ReadError::Unavailable(
                "the audio is in recording.storage, which this node lacks".to_owned(),
            )
        };
        let objects = self.parts.objects.as_ref().ok_or_else(unset)?;
        let path = Path::parse(path).or(Err(ReadError::NoFile))?;
        (objects.get_range(&path, range).await)
            .map_err(|error| ReadError::Unavailable(failed(&error)))
    }
}

impl FileWriter {
    /// Adds the next bytes.
    ///
    /// # Errors
    /// See [`UploadError`]. Call [`Self::abort`] then.
    pub async fn write(&mut self, bytes: Bytes) -> Result<(), UploadError> {
        if self.row.ended_at < wall_clock_ms().checked_sub(UPLOAD_MS_MAX) {
            return Err(UploadError::Unavailable("it takes too long".to_owned()));
        }
        if let Some(object) = &mut self.object {
            self.row.bytes_out += bytes.len() as u64;
            return (object.put(bytes).await)
                .map_err(|error| UploadError::Unavailable(failed(&error)));
        }
        self.buffer.extend_from_slice(&bytes);
        while self.buffer.len() >= PIECE_BYTES {
            let chunks = file::append(&mut self.row, &self.buffer[..PIECE_BYTES]);
            self.buffer.drain(..PIECE_BYTES);
            self.history.keep(chunks).await?;
        }
        Ok(())
    }

    /// Makes the file visible.
    ///
    /// # Errors
    /// See [`UploadError`].
    pub async fn finish(mut self) -> Result<(), UploadError> {
        if let Some(object) = &mut self.object {
            object.shutdown().await.map_err(|error| {
                let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
                UploadError::Unavailable(cause.map_or("the default store fails".to_owned(), failed))
            })?;
        }
        let mut rows = file::append(&mut self.row, &self.buffer);
        rows.push(self.row.clone());
        self.history.keep(rows).await?;
        // This row takes the usual way, so that no store has it before the file's.
        (self.history.queue).push(Vec::from_iter(
            self.object.map(|_| file::object_row(&self.row, true)),
        ));
        Ok(())
    }

    /// Frees the parts that the default store has got.
    pub async fn abort(self) {
        if let Some(mut object) = self.object {
            // A bucket's rule for incomplete uploads must free them otherwise.
            let _ = object.abort().await;
        }
    }
}

impl Inner {
    /// Deletes the region's audio in the default store whose rows have expired, or are erased or evicted.
    pub(super) async fn delete_objects(&self) -> Result<(), StoreError> {
        let Some((objects, store)) = self.parts.objects.as_ref().zip(self.main()) else {
            return Ok(());
        };
        // A store that lacks rows would take their objects for unused.
        while self.is_leader() && self.behind_since().is_none() {
            let now = wall_clock_ms();
            let mut unused = store.unused_objects(&self.parts.region, now).await?;
            if unused.is_empty() {
                break;
            }
            for row in &mut unused {
                if let Some(Ok(path)) = row
                    .body::<File>()
                    .and_then(|body| body.object)
                    .map(Path::parse)
                {
                    unless_absent(objects.delete(&path).await)
                        .map_err(|error| StoreError(failed(&error)))?;
                }
                row.version += 2;
                row.ended_at = Some(now);
            }
            unused.sort_by(|one, other| one.key.cmp(&other.key));
            store.write(&unused, &self.erasures()).await?;
        }
        Ok(())
    }
}
