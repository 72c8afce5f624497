//! Storage for the state machine's snapshots, which are opaque bytes.
//!
//! Each snapshot is an immutable file of checksummed chunks. A database record points to the
//! current file. Storing the data in sled would amplify writes four to five times, slow down
//! startup, and stall log writes.
//!
//! A save writes the file, syncs it, renames it, syncs the directory, and commits the pointer. Only
//! then is the snapshot acknowledged and the previous file removed.

use std::io::{self, BufReader, Read, Write};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::disk::{Disk, DiskFile};
use crate::fault::{Corruption, OpenError, RecordError, StoreError};
use crate::fd_reserve;
use crate::identity::failed;
use crate::keys::{Key, Slot};
use crate::log::GroupGuard;
use crate::queue::Op;
use crate::record::{self, HEADER, Kind};
use crate::run::encode;

/// Size of a data chunk, in bytes. Larger chunks need fewer checksums but more memory.
const CHUNK_BYTES: usize = 256 * 1024;

/// Maximum size of snapshot metadata, in bytes.
const META_MAX: usize = 1024 * 1024;

/// Number of bytes written between two syncs of a snapshot file. A larger value makes each sync
/// slower, which delays the fdatasync of the Raft log.
const SYNC_EVERY: u64 = 4 * 1024 * 1024;

/// Initial and maximum delay between retries of a failed snapshot save or load.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(10));

/// Interval between checks for a closed store while a snapshot operation waits to retry.
const RETRY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Saves and loads the snapshots of one Raft group. Clones share the store.
#[derive(Clone, Debug)]
pub struct SnapshotStore {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    guard: Arc<GroupGuard>,
    folder: PathBuf,
    /// The store's mutable state. The lock prevents replacing the current snapshot while a reader
    /// opens it.
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    current: Option<Pointer>,
    next: u64,
}

/// The database record that identifies the current snapshot file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Pointer {
    sequence: u64,
    /// The data length in bytes, excluding frame headers.
    length: u64,
}

/// The trailer of a snapshot file.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Trailer {
    chunks: u64,
    length: u64,
}

/// A stored snapshot, opened for reading.
#[derive(Debug)]
pub struct StoredSnapshot {
    /// The metadata saved with the snapshot.
    pub meta: Vec<u8>,
    /// The data length, in bytes.
    pub length: u64,
    /// A reader that verifies each chunk before returning its bytes.
    pub data: SnapshotReader,
}

impl SnapshotStore {
    /// Opens a Raft group's snapshot store. Verifies the current snapshot, and removes partial and
    /// superseded files.
    pub(crate) fn open(
        guard: Arc<GroupGuard>,
        current: Option<Pointer>,
    ) -> Result<Self, OpenError> {
        let layout = &guard.inner.layout;
        let disk = &layout.disk;
        let folder = layout.snapshots();
        if !disk.exists(&folder) {
            let made = disk.create_folder(&folder);
            made.map_err(failed("cannot create", &folder))?;
            let synced = disk.sync_folder(&layout.root);
            synced.map_err(failed("cannot sync", &layout.root))?;
        }
        let mut next = current.as_ref().map_or(1, |pointer| pointer.sequence + 1);
        for path in disk.list(&folder).map_err(failed("cannot list", &folder))? {
            let name = path
                .file_name()
                .and_then(|name| name.to_str())
                .unwrap_or_default();
            let Some(sequence) = sequence_of(name, &guard.name) else {
                continue;
            };
            next = next.max(sequence + 1);
            let keep = current
                .as_ref()
                .is_some_and(|pointer| name == file_name(&guard.name, pointer.sequence));
            if !keep {
                let removed = disk.remove_file(&path);
                removed.map_err(failed("cannot remove", &path))?;
            }
        }
        let state = Mutex::new(State { current, next });
        let store = Self {
            shared: Arc::new(Shared {
                guard,
                folder,
                state,
            }),
        };
        store.verify()?;
        Ok(store)
    }

    /// Durably saves a snapshot and makes it the current one.
    ///
    /// Blocks on disk I/O. Retries file errors until the save succeeds or the store closes.
    /// Meanwhile the node keeps running and its log grows.
    pub fn save(&self, meta: &[u8], data: &[u8]) -> Result<(), StoreError> {
        let save = || {
            let mut writer = self.create(meta)?;
            let written = writer.write_all(data);
            written.map_err(|error| writer.failed(&error))?;
            writer.commit()
        };
        self.retry(save, |fault| {
            matches!(
                fault,
                StoreError::ResourceExhausted { .. } | StoreError::File { .. }
            )
        })
    }

    /// Retries `work` with exponential backoff while it fails with a transient error.
    fn retry<T>(
        &self,
        work: impl Fn() -> Result<T, StoreError>,
        is_transient: impl Fn(&StoreError) -> bool,
    ) -> Result<T, StoreError> {
        let inner = &self.shared.guard.inner;
        let (mut backoff, longest) = RETRY_BACKOFF;
        loop {
            let outcome = work();
            let is_simulated = inner.layout.disk.is_simulated();
            if !is_simulated {
                fd_reserve::reserve();
            }
            // Do not retry under simulation, where a thread must not sleep.
            let fault = match &outcome {
                Err(fault) if is_transient(fault) && !is_simulated => fault,
                _ => return outcome,
            };
            tracing::warn!(%fault, ?backoff, "snapshot I/O failed, retrying");
            inner.health.retried();
            let mut waited = Duration::ZERO;
            while waited < backoff {
                if !inner.is_open() {
                    return outcome;
                }
                std::thread::sleep(RETRY_POLL_INTERVAL);
                waited += RETRY_POLL_INTERVAL;
            }
            backoff = (backoff * 2).min(longest);
        }
    }

    /// Starts a streamed snapshot. Dropping the writer without a commit discards the snapshot.
    pub fn create(&self, meta: &[u8]) -> Result<SnapshotWriter, StoreError> {
        self.shared.guard.inner.health.check()?;
        if meta.len() > META_MAX {
            return Err(StoreError::TooLarge {
                size: meta.len(),
                limit: META_MAX,
            });
        }
        let sequence = {
            let mut state = self.state();
            state.next += 1;
            state.next - 1
        };
        let name = file_name(&self.shared.guard.name, sequence);
        let path = self.shared.folder.join(format!("{name}.new"));
        let file = self.disk().create(&path).map_err(|error| {
            StoreError::file(format!("cannot create {}", path.display()), &error)
        })?;
        let mut writer = SnapshotWriter {
            store: self.clone(),
            file,
            name,
            path,
            sequence,
            frame: record::begin(Kind::SnapshotMeta, meta.len()),
            chunks: 0,
            length: 0,
            unsynced: 0,
            committed: false,
        };
        writer.frame.extend_from_slice(meta);
        writer
            .write_frame(Kind::SnapshotData)
            .map_err(|error| writer.failed(&error))?;
        Ok(writer)
    }

    /// Opens the current snapshot, if any. Retries while resources such as file descriptors are
    /// exhausted.
    pub fn load(&self) -> Result<Option<StoredSnapshot>, StoreError> {
        self.retry(
            || self.open_current(),
            |fault| matches!(fault, StoreError::ResourceExhausted { .. }),
        )
    }

    fn open_current(&self) -> Result<Option<StoredSnapshot>, StoreError> {
        self.shared.guard.inner.health.check()?;
        let state = self.state();
        let Some(pointer) = state.current.clone() else {
            return Ok(None);
        };
        let name = file_name(&self.shared.guard.name, pointer.sequence);
        let path = self.shared.folder.join(&name);
        let opened = self.disk().open_to_read(&path);
        let file = opened.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => {
                StoreError::Corrupt(self.corruption(&name, RecordError::Missing))
            }
            _ => StoreError::file(format!("cannot open {}", path.display()), &error),
        })?;
        drop(state);
        let mut data = SnapshotReader {
            file: BufReader::with_capacity(CHUNK_BYTES + HEADER, file),
            group: self.shared.guard.name.clone(),
            name,
            frames: 0,
            expected: pointer.length,
            seen: 0,
            chunk: Vec::new(),
            position: 0,
            ended: false,
        };
        let failed = |error: io::Error| match error.downcast::<Corruption>() {
            Ok(corruption) => StoreError::Corrupt(corruption),
            Err(error) => StoreError::file(format!("cannot read {}", path.display()), &error),
        };
        if data.next_frame().map_err(failed)? != Kind::SnapshotMeta as u8 {
            let problem = RecordError::Contents("it does not begin with its metadata".into());
            return Err(StoreError::Corrupt(data.corruption(problem)));
        }
        let meta = std::mem::take(&mut data.chunk);
        Ok(Some(StoredSnapshot {
            meta,
            length: pointer.length,
            data,
        }))
    }

    fn verify(&self) -> Result<(), OpenError> {
        let Some(mut snapshot) = self.load().map_err(open_error)? else {
            return Ok(());
        };
        match io::copy(&mut snapshot.data, &mut io::sink()) {
            Ok(_) => Ok(()),
            Err(error) => Err(match error.downcast::<Corruption>() {
                Ok(corruption) => OpenError::Corrupt(corruption),
                Err(source) => failed("cannot read a snapshot in", &self.shared.folder)(source),
            }),
        }
    }

    fn corruption(&self, name: &str, problem: RecordError) -> Corruption {
        corruption(&self.shared.guard.name, name, problem)
    }

    fn disk(&self) -> &Disk {
        &self.shared.guard.inner.layout.disk
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.shared
            .state
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

/// Converts a runtime error into an [`OpenError`], mapping corruption to its own variant.
pub(crate) fn open_error(fault: StoreError) -> OpenError {
    match fault {
        StoreError::Corrupt(corruption) => OpenError::Corrupt(corruption),
        other => OpenError::StoreError(other),
    }
}

/// Writes the data of a new snapshot.
#[derive(Debug)]
pub struct SnapshotWriter {
    store: SnapshotStore,
    file: DiskFile,
    name: String,
    path: PathBuf,
    sequence: u64,
    /// Buffer for the next checksummed frame of the snapshot file.
    frame: Vec<u8>,
    /// Number of frames written to the snapshot file.
    chunks: u64,
    length: u64,
    unsynced: u64,
    /// Whether the database record that points to this file may be durable. If so, the file must
    /// not be deleted.
    committed: bool,
}

impl SnapshotWriter {
    /// Durably completes the snapshot and makes it the current one.
    pub fn commit(mut self) -> Result<(), StoreError> {
        self.finish_file().map_err(|error| self.failed(&error))?;
        let shared = &self.store.shared;
        let inner = &shared.guard.inner;
        let key = Key::Slot(shared.guard.group, Slot::Snapshot).encode();
        let pointer = Pointer {
            sequence: self.sequence,
            length: self.length,
        };
        let mut record = record::begin(Kind::Snapshot, 16);
        encode(&pointer, &mut record)?;
        record::finish(&mut record, &key);

        let mut state = self.store.state();
        // Do not delete the snapshot file after this point. Even a failed database write may leave
        // a durable reference to the file.
        self.committed = true;
        inner.run(Op::Put { key, record })?;
        let previous = state.current.replace(pointer);
        drop(state);
        if let Some(previous) = previous {
            let path = shared
                .folder
                .join(file_name(&shared.guard.name, previous.sequence));
            if let Err(error) = self.store.disk().remove_file(&path) {
                // Only warn: the old snapshot file merely wastes space, and the next open removes
                // it.
                tracing::warn!(path = %path.display(), %error, "cannot remove the previous snapshot");
            }
        }
        Ok(())
    }

    fn finish_file(&mut self) -> io::Result<()> {
        if self.frame.len() > HEADER {
            self.write_frame(Kind::SnapshotEnd)?;
        } else {
            self.frame = record::begin(Kind::SnapshotEnd, 16);
        }
        let end = Trailer {
            chunks: self.chunks,
            length: self.length,
        };
        encode(&end, &mut self.frame).map_err(io::Error::from)?;
        self.write_frame(Kind::SnapshotEnd)?;
        self.file.sync_all()?;
        let path = self.store.shared.folder.join(&self.name);
        let disk = self.store.disk();
        disk.rename(&self.path, &path)?;
        self.path = path;
        disk.sync_folder(&self.store.shared.folder)
    }

    /// Writes the buffered frame to the snapshot file, and starts a new frame of kind `next`.
    fn write_frame(&mut self, next: Kind) -> io::Result<()> {
        record::finish(&mut self.frame, &frame_key(&self.name, self.chunks));
        self.file.write_all(&self.frame)?;
        self.chunks += 1;
        self.unsynced += self.frame.len() as u64;
        if self.unsynced >= SYNC_EVERY {
            self.file.sync_data()?;
            self.unsynced = 0;
        }
        self.frame = record::begin(
            next,
            if next == Kind::SnapshotData {
                CHUNK_BYTES
            } else {
                16
            },
        );
        Ok(())
    }

    fn failed(&self, error: &io::Error) -> StoreError {
        StoreError::file(format!("cannot write {}", self.path.display()), error)
    }
}

impl Write for SnapshotWriter {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let free = HEADER + CHUNK_BYTES - self.frame.len();
        let taken = &data[..free.min(data.len())];
        self.frame.extend_from_slice(taken);
        self.length += taken.len() as u64;
        if self.frame.len() == HEADER + CHUNK_BYTES {
            self.write_frame(Kind::SnapshotData)?;
        }
        Ok(taken.len())
    }

    /// Does nothing: only [`SnapshotWriter::commit`] makes anything durable.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for SnapshotWriter {
    fn drop(&mut self) {
        if !self.committed {
            // Ignore errors, because the next open also removes unfinished snapshot files.
            let _ = self.store.disk().remove_file(&self.path);
        }
    }
}

/// Reads a snapshot's data. Corrupt data yields an `InvalidData` error that wraps a [`Corruption`].
#[derive(Debug)]
pub struct SnapshotReader {
    file: BufReader<DiskFile>,
    group: String,
    name: String,
    frames: u64,
    expected: u64,
    seen: u64,
    chunk: Vec<u8>,
    position: usize,
    ended: bool,
}

impl SnapshotReader {
    /// Reads and checks the next frame into `chunk`; returns its type.
    fn next_frame(&mut self) -> io::Result<u8> {
        let mut header = [0; HEADER];
        self.read_exact_or_corruption(&mut header)?;
        let length = record::announced_length(&header);
        let limit = CHUNK_BYTES.max(META_MAX);
        if length > limit {
            let problem = RecordError::Length {
                expected: limit,
                found: length,
            };
            return Err(self.error(problem));
        }
        let mut frame = header.to_vec();
        frame.resize(HEADER + length, 0);
        self.read_exact_or_corruption(&mut frame[HEADER..])?;
        let key = frame_key(&self.name, self.frames);
        let kind = match record::verify_any(&key, &frame) {
            Ok((kind, _)) => kind,
            Err(problem) => return Err(self.error(problem)),
        };
        self.frames += 1;
        frame.drain(..HEADER);
        self.chunk = frame;
        self.position = 0;
        Ok(kind)
    }

    fn read_exact_or_corruption(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        let result = self.file.read_exact(buffer);
        result.map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => {
                self.error(RecordError::Contents("the file ends too early".into()))
            }
            _ => error,
        })
    }

    fn finish(&mut self) -> io::Result<()> {
        let end: Result<Trailer, _> = postcard::from_bytes(&self.chunk);
        let end = end.map_err(|error| self.error(RecordError::Contents(error.to_string())))?;
        let found = Trailer {
            chunks: self.frames - 1,
            length: self.seen,
        };
        if end != found || self.seen != self.expected {
            let why = format!("expected {} bytes, {end:?}, found {found:?}", self.expected);
            return Err(self.error(RecordError::Contents(why)));
        }
        if self.file.read(&mut [0])? != 0 {
            return Err(self.error(RecordError::Contents("bytes follow its end".into())));
        }
        self.ended = true;
        self.chunk.clear();
        Ok(())
    }

    fn corruption(&self, problem: RecordError) -> Corruption {
        corruption(
            &self.group,
            &format!("{}, frame {}", self.name, self.frames),
            problem,
        )
    }

    fn error(&self, problem: RecordError) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, self.corruption(problem))
    }
}

impl Read for SnapshotReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if buffer.is_empty() {
            return Ok(0);
        }
        while self.position == self.chunk.len() && !self.ended {
            let kind = self.next_frame()?;
            if kind == Kind::SnapshotEnd as u8 {
                self.finish()?;
            } else if kind == Kind::SnapshotData as u8 {
                self.seen += self.chunk.len() as u64;
            } else {
                let expected = Kind::SnapshotData as u8;
                return Err(self.error(RecordError::Type {
                    expected,
                    found: kind,
                }));
            }
        }
        let rest = &self.chunk[self.position..];
        let count = rest.len().min(buffer.len());
        buffer[..count].copy_from_slice(&rest[..count]);
        self.position += count;
        Ok(count)
    }
}

fn file_name(group: &str, sequence: u64) -> String {
    format!("{group}.{sequence:016x}.snapshot")
}

/// The sequence number in the name of a finished or unfinished snapshot file of `group`.
fn sequence_of(name: &str, group: &str) -> Option<u64> {
    let name = name.strip_suffix(".new").unwrap_or(name);
    let digits = name
        .strip_suffix(".snapshot")?
        .strip_prefix(group)?
        .strip_prefix('.')?;
    if digits.len() != 16 {
        return None;
    }
    u64::from_str_radix(digits, 16).ok()
}

fn frame_key(name: &str, frame: u64) -> Vec<u8> {
    let mut key = name.as_bytes().to_vec();
    key.extend_from_slice(&frame.to_le_bytes());
    key
}

fn corruption(group: &str, location: &str, problem: RecordError) -> Corruption {
    Corruption {
        record: format!("snapshot of group `{group}`"),
        location: location.into(),
        problem,
    }
}
