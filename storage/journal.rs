//! The write-ahead journal, which makes a commit durable with one write and one fdatasync.
//!
//! The writer thread fills two preallocated files alternately, so a commit changes no file
//! metadata. Each record holds one batch of database writes, a sequence number, and the checkpoint
//! position. All records below that position are durable in the database.
//!
//! Recovery reads the checkpoint position from the newest intact record and replays from there. A
//! torn last record was never acknowledged and is ignored. A missing record before an intact one is
//! corruption. A file is reused only after a durable record marks all its contents as checkpointed.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::database::Write;
use crate::disk::{Disk, DiskFile};
use crate::fault::{Activity, Corruption, HealthCell, OpenError, RecordError, StoreError};
use crate::identity::{Layout, failed, lost};
use crate::record::{self, HEADER, Kind};

/// Record alignment, in bytes. Records never share a sector or page, and recovery scans only
/// aligned offsets.
const BLOCK: usize = 4096;

/// Journal file size, in bytes. A larger file means fewer flushes to sled, a larger memtable and a
/// longer crash recovery. Tests use a small size to force rotation.
const SEGMENT: u64 = if cfg!(test) { 64 * 1024 } else { 16 << 20 };

/// Number of zero bytes preallocated each time a journal file grows. With a larger value, fewer
/// commits wait for preallocation, but each wait is longer.
const PREALLOCATION_BYTES: u64 = if cfg!(test) { 16 * 1024 } else { 2 << 20 };

/// Zeros that are written repeatedly to preallocate a journal file. A static buffer avoids a large
/// heap allocation that the allocator would retain.
static ZEROS: [u8; 64 * 1024] = [0; 64 * 1024];

/// Names of the two journal files.
pub(crate) const FILES: [&str; 2] = ["first", "second"];

/// The key included in the checksum of every journal record. The shared record format requires a
/// key, but journal records have none.
const NAME: &[u8] = b"journal";

/// Size in bytes of the two fields that start a journal record: its sequence number and the
/// checkpoint position.
const PREFIX: usize = 8 + 8;

/// The journal, open for appending.
#[derive(Debug)]
pub(crate) struct Journal {
    folder: PathBuf,
    health: Arc<HealthCell>,
    files: [Segment; 2],
    /// Index of the active file in `files`.
    current: usize,
    /// Sequence number of the next journal record.
    next: u64,
    /// The checkpoint position: journal records with a lower sequence number are durable in the
    /// database.
    checkpointed: u64,
    /// The value of `checkpointed` that was last persisted in a journal record.
    recorded: u64,
    /// File size that triggers rotation, in bytes.
    size: u64,
    /// Preallocation step, in bytes.
    step: u64,
    /// Reusable buffer for encoding records.
    buffer: Vec<u8>,
    #[cfg(any(test, feature = "planted-bugs"))]
    plant: Option<crate::fault::Plant>,
    #[cfg(any(test, feature = "planted-bugs"))]
    syncs: u64,
}

#[derive(Debug)]
struct Segment {
    file: DiskFile,
    /// File offset of the next journal record.
    position: u64,
    /// Length of the preallocated part of the file, in bytes.
    written: u64,
    /// Sequence number of the newest journal record in this file.
    last: Option<u64>,
}

/// A journal record with a valid checksum, found during recovery.
struct ScannedRecord<'a> {
    file: usize,
    start: usize,
    end: usize,
    checkpointed: u64,
    writes: &'a [u8],
}

impl Journal {
    /// Opens or creates the journal. Also returns the writes that recovery must replay, in order.
    ///
    /// If the data directory is `initialized`, a missing journal is reported as data loss.
    pub(crate) fn open(
        layout: &Layout,
        initialized: bool,
        health: Arc<HealthCell>,
    ) -> Result<(Self, Vec<Write>), OpenError> {
        let path = layout.journal();
        let disk = &layout.disk;
        let unfinished = layout.journal_in_creation();
        if disk.exists(&unfinished) {
            let removed = disk.remove_folder(&unfinished);
            removed.map_err(failed("cannot remove", &unfinished))?;
        }
        if !disk.exists(&path) {
            if initialized {
                return Err(lost(layout, "its folder `journal` is missing"));
            }
            create(disk, &unfinished).map_err(failed("cannot create", &unfinished))?;
            disk.rename(&unfinished, &path)
                .map_err(failed("cannot rename", &unfinished))?;
            disk.sync_folder(&layout.root)
                .map_err(failed("cannot sync", &layout.root))?;
        }
        let mut contents = Vec::new();
        for name in FILES {
            let file = path.join(name);
            match disk.read(&file) {
                Ok(bytes) => contents.push(bytes),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    return Err(lost(
                        layout,
                        &format!("the file `journal/{name}` is missing"),
                    ));
                }
                Err(error) => return Err(failed("cannot read", &file)(error)),
            }
        }
        let mut found = BTreeMap::new();
        for (file, bytes) in contents.iter().enumerate() {
            search(file, bytes, &mut found);
        }
        let corruption = |record: String, location: String, problem| {
            OpenError::Corrupt(Corruption {
                record,
                location,
                problem,
            })
        };
        // A new journal starts with an empty record, so a journal without any intact record is
        // corrupt.
        let Some((&last, newest)) = found.last_key_value() else {
            let location = path.display().to_string();
            return Err(corruption("journal".into(), location, RecordError::Missing));
        };
        let mut writes = Vec::new();
        let mut before: Option<&ScannedRecord<'_>> = None;
        for number in newest.checkpointed..=last {
            let Some(record) = found.get(&number) else {
                let location = match before {
                    Some(before) => format!(
                        "{}, byte {}, or the start of the other file",
                        path.join(FILES[before.file]).display(),
                        before.end
                    ),
                    None => path.display().to_string(),
                };
                let why = format!("it is missing or damaged, and record {last} after it is intact");
                return Err(corruption(
                    format!("record {number} of the journal"),
                    location,
                    RecordError::Contents(why),
                ));
            };
            decode_writes(record.writes, &mut writes).map_err(|problem| {
                let file = path.join(FILES[record.file]);
                corruption(
                    format!("record {number} of the journal"),
                    format!("{}, byte {}", file.display(), record.start),
                    problem,
                )
            })?;
            before = Some(record);
        }
        let current = newest.file;
        let checkpointed = newest.checkpointed;
        let mut files = Vec::new();
        for (index, bytes) in contents.iter().enumerate() {
            let mine = || found.iter().filter(|(_, record)| record.file == index);
            let newest = mine().next_back();
            files.push(Segment {
                file: open_file(disk, &path.join(FILES[index]))?,
                position: newest.map_or(0, |(_, record)| record.end as u64),
                written: (bytes.len() / BLOCK * BLOCK) as u64,
                last: newest.map(|(number, _)| *number),
            });
        }
        let files = <[Segment; 2]>::try_from(files).expect("there are two names");
        let journal = Self {
            folder: path,
            health,
            files,
            current,
            next: last + 1,
            checkpointed,
            recorded: checkpointed,
            size: segment(disk),
            step: step(disk),
            buffer: Vec::new(),
            #[cfg(any(test, feature = "planted-bugs"))]
            plant: None,
            #[cfg(any(test, feature = "planted-bugs"))]
            syncs: 0,
        };
        Ok((journal, writes))
    }

    /// Injects a fault for testing.
    #[cfg(any(test, feature = "planted-bugs"))]
    pub(crate) fn plant(&mut self, plant: crate::fault::Plant) {
        if let crate::fault::Plant::JournalSize(size) = plant {
            self.size = size;
        }
        self.plant = Some(plant);
    }

    /// Returns the sequence number of the next journal record. All earlier records are durable.
    pub(crate) fn next(&self) -> u64 {
        self.next
    }

    /// Marks the journal records with a sequence number less than `below` as durable in the
    /// database.
    pub(crate) fn mark_checkpointed(&mut self, below: u64) {
        self.checkpointed = self.checkpointed.max(below);
    }

    /// Returns whether `writes` fit into the active journal file.
    pub(crate) fn fits(&self, writes: &[Write]) -> bool {
        let position = self.files[self.current].position;
        position == 0 || position + padded(size(writes)) <= self.size
    }

    /// Prepares the inactive journal file for reuse, by durably recording that all its writes are
    /// in the database.
    pub(crate) fn release_other(&mut self) -> Result<(), StoreError> {
        let last = self.files[1 - self.current].last;
        let covers = |number: u64| last.is_none_or(|last| last < number);
        if !covers(self.checkpointed) {
            let why = "the journal is full, and its records are not checkpointed";
            return Err(StoreError::Failed(why.into()));
        }
        if !covers(self.recorded) {
            self.append(&[])?;
        }
        Ok(())
    }

    /// Continues writing at the start of the inactive journal file. Call [`Self::release_other`]
    /// first.
    pub(crate) fn rotate(&mut self) -> Result<(), StoreError> {
        let other = 1 - self.current;
        let segment = &mut self.files[other];
        assert!(
            segment.last.is_none_or(|last| last < self.recorded),
            "only checkpointed records may be overwritten"
        );
        segment.position = 0;
        self.current = other;
        if segment.written > self.size {
            // An oversized batch has extended the file, so shrink it again.
            Arc::clone(&self.health).repeat(Activity::Commit, || {
                let cut = self.files[other].file.set_len(self.size);
                cut.map_err(|error| self.failed("truncate", &error))?;
                let synced = self.fdatasync();
                synced.map_err(|error| self.failed("fdatasync", &error))
            })?;
            self.files[other].written = self.size;
        }
        Ok(())
    }

    /// Durably marks the journal as fully copied to the database, so that the next open replays
    /// nothing. Does so only if no write remains to be copied.
    pub(crate) fn close(&mut self) -> Result<(), StoreError> {
        if self.checkpointed == self.next && self.recorded != self.next {
            self.checkpointed += 1;
            self.append(&[])?;
        }
        Ok(())
    }

    /// Removes the bytes of all records. Call it right after [`Self::close`].
    ///
    /// One file always has the newest record, so a crash at any point leaves a valid journal.
    pub(crate) fn wipe(&mut self) -> Result<(), StoreError> {
        self.empty_other()?;
        self.rotate()?;
        self.checkpointed = self.next + 1;
        self.append(&[])?;
        self.empty_other()
    }

    fn empty_other(&mut self) -> Result<(), StoreError> {
        self.release_other()?;
        let other = 1 - self.current;
        Arc::clone(&self.health).repeat(Activity::Commit, || {
            let file = &self.files[other].file;
            let emptied = file.set_len(0).and_then(|()| file.sync_all());
            emptied.map_err(|error| self.failed("truncate", &error))
        })?;
        let segment = &mut self.files[other];
        segment.position = 0;
        segment.written = 0;
        segment.last = None;
        Ok(())
    }

    /// Appends `writes` as one journal record and syncs it. The record also notes how much of the
    /// journal is already in the database.
    pub(crate) fn append(&mut self, writes: &[Write]) -> Result<(), StoreError> {
        let mut buffer = std::mem::take(&mut self.buffer);
        encode(self.next, self.checkpointed, writes, &mut buffer);
        let end = self.files[self.current].position + buffer.len() as u64;
        // Linux marks pages as clean after a failed fdatasync, so a second one alone would write nothing.
        // Each attempt therefore writes the whole record again.
        let outcome = Arc::clone(&self.health).repeat(Activity::Commit, || {
            if end > self.files[self.current].written {
                self.grow(end)?;
            }
            let segment = &self.files[self.current];
            let written = segment.file.write_all_at(&buffer, segment.position);
            written.map_err(|error| self.failed("write", &error))?;
            let synced = self.fdatasync();
            synced.map_err(|error| self.failed("fdatasync", &error))
        });
        buffer.clear();
        buffer.shrink_to(4 * PREALLOCATION_BYTES as usize);
        self.buffer = buffer;
        outcome?;
        let segment = &mut self.files[self.current];
        segment.position = end;
        segment.last = Some(self.next);
        self.recorded = self.checkpointed;
        self.next += 1;
        Ok(())
    }

    /// Extends the active journal file with zeros, up to `step` bytes past `end`, and syncs it.
    /// Writing the next record then changes no file metadata.
    fn grow(&mut self, end: u64) -> Result<(), StoreError> {
        let segment = &self.files[self.current];
        let from = segment.written;
        let upto = (end + self.step).min(self.size).max(end);
        let mut at = from;
        while at < upto {
            let rest = usize::try_from(upto - at).unwrap_or(usize::MAX);
            let zeros = &ZEROS[..rest.min(ZEROS.len())];
            let grown = segment.file.write_all_at(zeros, at);
            grown.map_err(|error| self.failed("write", &error))?;
            at += zeros.len() as u64;
        }
        let synced = self.fdatasync();
        synced.map_err(|error| self.failed("fdatasync", &error))?;
        self.files[self.current].written = upto;
        Ok(())
    }

    #[cfg(any(test, feature = "planted-bugs"))]
    fn fdatasync(&mut self) -> io::Result<()> {
        use crate::fault::Plant;
        let sync = self.syncs;
        self.syncs += 1;
        match &self.plant {
            Some(Plant::SkipFdatasync) => Ok(()),
            Some(Plant::FailWhile(fails)) if fails.load(std::sync::atomic::Ordering::Relaxed) => {
                Err(io::Error::other("planted error"))
            }
            Some(Plant::FailFdatasync(planted)) if *planted == sync => {
                let segment = &self.files[self.current];
                segment.file.write_all_at(&[0; BLOCK], segment.position)?;
                Err(io::Error::other("planted error"))
            }
            _ => self.files[self.current].file.sync_data(),
        }
    }

    #[cfg(not(any(test, feature = "planted-bugs")))]
    fn fdatasync(&mut self) -> io::Result<()> {
        self.files[self.current].file.sync_data()
    }

    fn failed(&self, what: &str, error: &io::Error) -> StoreError {
        let file = self.folder.join(FILES[self.current]);
        StoreError::Io(format!("{what} of the journal {}: {error}", file.display()).into())
    }
}

/// Returns the journal file size for `disk`, in bytes.
fn segment(disk: &Disk) -> u64 {
    match disk {
        Disk::System => SEGMENT,
        #[cfg(feature = "simulation")]
        Disk::Simulated(_) => crate::simulation::SEGMENT,
    }
}

/// Returns the preallocation step for `disk`, in bytes.
fn step(disk: &Disk) -> u64 {
    match disk {
        Disk::System => PREALLOCATION_BYTES,
        #[cfg(feature = "simulation")]
        Disk::Simulated(_) => crate::simulation::PREALLOCATION_BYTES,
    }
}

fn open_file(disk: &Disk, path: &Path) -> Result<DiskFile, OpenError> {
    let file = disk.open_to_write(path);
    file.map_err(failed("cannot open", path))
}

/// Creates both journal files and writes an empty first record.
fn create(disk: &Disk, path: &Path) -> io::Result<()> {
    disk.create_folder(path)?;
    for (index, name) in FILES.into_iter().enumerate() {
        let mut bytes = Vec::new();
        if index == 0 {
            // Start the record sequence numbers at a random value. Clients then cannot craft a
            // payload that recovery mistakes for a journal record.
            let first = RandomState::new().hash_one(name) >> 2;
            encode(first, first + 1, &[], &mut bytes);
        }
        bytes.resize(step(disk) as usize, 0);
        let file = disk.create(&path.join(name))?;
        file.write_all_at(&bytes, 0)?;
        file.sync_all()?;
    }
    disk.sync_folder(path)
}

/// Returns the size in bytes of the journal record for `writes`, without padding.
fn size(writes: &[Write]) -> usize {
    let each = |(key, record): &Write| 2 + key.len() + 4 + record.as_ref().map_or(0, Vec::len);
    HEADER + PREFIX + writes.iter().map(each).sum::<usize>()
}

fn padded(size: usize) -> u64 {
    size.next_multiple_of(BLOCK) as u64
}

/// The length value that marks a deleted key.
const DELETED: u32 = u32::MAX;

/// Encodes a padded journal record into `buffer`, replacing its contents.
fn encode(number: u64, checkpointed: u64, writes: &[Write], buffer: &mut Vec<u8>) {
    buffer.clear();
    buffer.reserve(size(writes).next_multiple_of(BLOCK));
    record::begin_in(Kind::Journal, buffer);
    buffer.extend_from_slice(&number.to_le_bytes());
    buffer.extend_from_slice(&checkpointed.to_le_bytes());
    let length = |bytes: usize| u32::try_from(bytes).expect("a commit is far below 4 GiB");
    for (key, record) in writes {
        let key_length = u16::try_from(key.len()).expect("keys are short");
        buffer.extend_from_slice(&key_length.to_le_bytes());
        buffer.extend_from_slice(key);
        match record {
            None => buffer.extend_from_slice(&DELETED.to_le_bytes()),
            Some(record) => {
                buffer.extend_from_slice(&length(record.len()).to_le_bytes());
                buffer.extend_from_slice(record);
            }
        }
    }
    record::finish(buffer, NAME);
    buffer.resize(buffer.len().next_multiple_of(BLOCK), 0);
}

/// Collects a journal file's intact records by sequence number. Skips invalid blocks, because
/// intact records may follow them.
fn search<'a>(file: usize, bytes: &'a [u8], found: &mut BTreeMap<u64, ScannedRecord<'a>>) {
    let mut start = 0;
    while start < bytes.len() {
        let Some((number, checkpointed, writes)) = read(&bytes[start..]) else {
            start += BLOCK;
            continue;
        };
        let length = HEADER + PREFIX + writes.len();
        let end = start + length.next_multiple_of(BLOCK);
        found.insert(
            number,
            ScannedRecord {
                file,
                start,
                end,
                checkpointed,
                writes,
            },
        );
        start = end;
    }
}

/// Parses the journal record at the start of `bytes`. If it is intact, returns its sequence number,
/// checkpoint position and encoded writes.
fn read(bytes: &[u8]) -> Option<(u64, u64, &[u8])> {
    let header = bytes.first_chunk::<HEADER>()?;
    if header[1] != Kind::Journal as u8 {
        return None;
    }
    let length = record::announced_length(header);
    let frame = bytes.get(..HEADER.checked_add(length)?)?;
    let body = record::verify(Kind::Journal, NAME, frame).ok()?;
    let (number, rest) = body.split_first_chunk()?;
    let (checkpointed, writes) = rest.split_first_chunk()?;
    Some((
        u64::from_le_bytes(*number),
        u64::from_le_bytes(*checkpointed),
        writes,
    ))
}

/// Decodes the database writes in a journal record.
fn decode_writes(mut bytes: &[u8], writes: &mut Vec<Write>) -> Result<(), RecordError> {
    while !bytes.is_empty() {
        let short = || RecordError::Contents("a write is truncated".into());
        let (length, rest) = bytes.split_first_chunk::<2>().ok_or_else(short)?;
        let key = usize::from(u16::from_le_bytes(*length));
        let (key, rest) = rest.split_at_checked(key).ok_or_else(short)?;
        let (length, rest) = rest.split_first_chunk::<4>().ok_or_else(short)?;
        let length = u32::from_le_bytes(*length);
        let (record, rest) = if length == DELETED {
            (None, rest)
        } else {
            let (record, rest) = rest.split_at_checked(length as usize).ok_or_else(short)?;
            (Some(record.to_vec()), rest)
        };
        writes.push((sled::IVec::from(key), record));
        bytes = rest;
    }
    Ok(())
}
