//! The writer thread. It batches the queued jobs of all Raft groups into one journal record, syncs
//! that record, and acknowledges the jobs. A later checkpoint copies the writes to the database.
//!
//! Consecutive log entries are stored under one key, called a run. Purged runs are deleted without
//! a journal record, because opening a group deletes any that remain. The committed index is
//! written at most once per [`FLUSH_DELAY`].
//!
//! If both journal files are full, commits wait for the checkpoint and the queue applies
//! backpressure. An I/O error delays a commit in the same way. After any other failure, the writer rejects all jobs.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use sled::IVec;

use crate::checkpoint::{Backlog, CheckpointMark};
use crate::database::{VALUE_MAX, Write, panic_text};
use crate::fault::{Activity, HealthCell, RecordError, StoreError, corruption};
use crate::journal::Journal;
use crate::keys::{GroupId, Key, Slot};
use crate::queue::{Batch, Encoded, Job, Op, Progress, Queue, Run};
use crate::record::{self, HEADER, Kind, split_entry};

/// Maximum delay before the committed index and purges are persisted. After a crash, the node
/// recovers the committed index from its peers.
const FLUSH_DELAY: Duration = Duration::from_millis(500);

/// Maximum body size of a record of log entries, in bytes. A larger entry is split into parts.
const RUN_BODY_MAX: usize = VALUE_MAX - HEADER;
const PART_MAX: usize = RUN_BODY_MAX - 2;

/// Maximum encoded size of a log entry, in bytes. It bounds the memory and duration of a commit.
pub(crate) const ENTRY_MAX: usize = 8 * 1024 * 1024;

/// The writer's state for one Raft group.
#[derive(Default)]
struct GroupLog {
    progress: Arc<Progress>,
    runs: BTreeMap<u64, Run>,
    open_run: Option<OpenRun>,
    /// Log index after the last entry that was prepared for the journal.
    next: u64,
    /// Exclusive end index of the log entries that are durable in the journal. Truncating the log
    /// lowers it.
    logged: u64,
}

/// A partly filled batch of consecutive log entries, which will be stored under one database key.
struct OpenRun {
    first: u64,
    count: u64,
    record: Vec<u8>,
}

/// The writer thread's state.
pub(crate) struct Writer {
    queue: Arc<Queue>,
    health: Arc<HealthCell>,
    journal: Journal,
    backlog: Backlog,
    groups: BTreeMap<GroupId, GroupLog>,
    /// The ordered writes for the next journal record.
    staged: Vec<Write>,
    /// Database keys of purged log entries, waiting for deletion. These keys are never written
    /// again.
    garbage: Vec<IVec>,
    /// Deadline for writing a new commit index or a log purge to disk. `None` if neither is
    /// pending.
    flush_deadline: Option<Instant>,
}

impl std::fmt::Debug for Writer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Writer").finish_non_exhaustive()
    }
}

impl Writer {
    pub(crate) fn new(
        journal: Journal,
        backlog: Backlog,
        queue: Arc<Queue>,
        health: Arc<HealthCell>,
    ) -> Self {
        Self {
            queue,
            health,
            journal,
            backlog,
            groups: BTreeMap::new(),
            staged: Vec::new(),
            garbage: Vec::new(),
            flush_deadline: None,
        }
    }

    /// Commits batches until the queue is closed and empty.
    pub(crate) fn run(mut self) {
        loop {
            let batch = self
                .queue
                .take(self.flush_deadline, self.flush_deadline.is_some());
            if self.process_batch(batch, Instant::now()) {
                return;
            }
        }
    }

    /// Commits one batch at the virtual time `now`, without blocking. Returns true once the queue
    /// is closed and empty.
    #[cfg(feature = "simulation")]
    pub(crate) fn run_once(&mut self, now: Instant) -> bool {
        let batch = self.queue.take(Some(Instant::now()), true);
        self.process_batch(batch, now)
    }

    /// Returns the deadline for persisting deferred writes, if any.
    #[cfg(feature = "simulation")]
    pub(crate) fn flush_deadline(&self) -> Option<Instant> {
        self.flush_deadline
    }

    fn process_batch(&mut self, batch: Batch, now: Instant) -> bool {
        if batch.committed_dirty {
            self.flush_deadline.get_or_insert(now + FLUSH_DELAY);
        }
        self.process_jobs(batch.jobs, batch.closed, now);
        batch.closed
    }

    /// Commits `jobs`, calls their callbacks, and starts a journal checkpoint if one is due.
    fn process_jobs(&mut self, mut jobs: Vec<Job>, closed: bool, now: Instant) {
        let wipes = jobs.iter().any(|job| matches!(job.op, Op::WipeJournal));
        let checkpoint = closed || wipes || jobs.iter().any(|job| matches!(job.op, Op::Checkpoint));
        let outcome = self.guarded(|writer| {
            writer.commit(&mut jobs, checkpoint, now)?;
            if checkpoint {
                writer.checkpoint()?;
            }
            if wipes {
                writer.journal.wipe()?;
            }
            Ok(())
        });
        for job in jobs {
            job.finish(outcome.clone());
        }
        if outcome.is_ok() {
            // Discard the result, because no job waits for it. `guarded` already marks the store as
            // failed on an error.
            self.guarded(Self::maybe_checkpoint).ok();
        }
    }

    /// Runs `work` unless the store has failed. An error or panic marks the store as failed.
    fn guarded(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        self.health.check()?;
        let result = catch_unwind(AssertUnwindSafe(|| work(self))).unwrap_or_else(|panic| {
            Err(StoreError::Failed(
                format!("the writer panicked: {}", panic_text(&*panic)).into(),
            ))
        });
        result.map_err(|fault| {
            tracing::error!(%fault, "storage failed, refusing all further work");
            let fault = fault.into_fatal();
            self.health.fail(&fault);
            fault
        })
    }

    fn commit(
        &mut self,
        jobs: &mut [Job],
        checkpoint: bool,
        now: Instant,
    ) -> Result<(), StoreError> {
        let committed_dirty = checkpoint || self.flush_deadline.is_some_and(|due| due <= now);
        let durable = committed_dirty || jobs.iter().any(|job| job.durable);
        if durable {
            self.health.commit_began(now);
        }
        for job in jobs.iter_mut() {
            // Take the operation and leave a placeholder, because the job's callback is still
            // needed.
            let op = std::mem::replace(&mut job.op, Op::Checkpoint);
            self.stage(op)?;
        }
        if committed_dirty {
            self.stage_committed();
        }
        self.close_runs();
        if durable {
            self.write()?;
            self.flush_deadline = None;
            self.health.commit_ended(now, Instant::now());
        } else if !jobs.is_empty() {
            self.flush_deadline.get_or_insert(now + FLUSH_DELAY);
        }
        Ok(())
    }

    /// Writes the staged records to the journal, atomically and durably.
    fn write(&mut self) -> Result<(), StoreError> {
        if !self.staged.is_empty() {
            if !self.journal.fits(&self.staged) {
                self.poll_checkpoint(true)?;
                self.journal.release_other()?;
                self.freeze()?;
                self.journal.rotate()?;
            }
            self.journal.append(&self.staged)?;
        }
        self.backlog.add(self.staged.drain(..));
        self.backlog
            .add(self.garbage.drain(..).map(|key| (key, None)));
        for log in self.groups.values_mut() {
            log.logged = log.next;
        }
        Ok(())
    }

    /// Waits for the running memtable flush, then starts flushing the active memtable to the
    /// database.
    fn freeze(&mut self) -> Result<(), StoreError> {
        self.poll_checkpoint(true)?;
        if self.backlog.is_empty() {
            self.journal.mark_checkpointed(self.journal.next());
        } else {
            let next = self.groups.iter().map(|(&group, log)| (group, log.logged));
            self.backlog.freeze(CheckpointMark {
                journal: self.journal.next(),
                next: next.collect(),
            });
        }
        Ok(())
    }

    /// Copies all journaled writes into the database, and blocks until they are durable there.
    fn checkpoint(&mut self) -> Result<(), StoreError> {
        self.freeze()?;
        self.poll_checkpoint(true)?;
        // Mark the whole journal as copied to the database. A memtable flush alone would not cover
        // the empty records that `Journal::release_other` writes.
        self.journal.mark_checkpointed(self.journal.next());
        self.journal.close()
    }

    /// Handles a completed memtable flush, and starts the next flush if the active memtable is too
    /// large.
    fn maybe_checkpoint(&mut self) -> Result<(), StoreError> {
        self.poll_checkpoint(false)?;
        if self.backlog.is_due() {
            self.freeze()?;
        }
        Ok(())
    }

    /// If a checkpoint has completed, records how much of the journal and of each Raft log is now
    /// in the database. With `wait`, blocks until the checkpoint completes.
    fn poll_checkpoint(&mut self, wait: bool) -> Result<(), StoreError> {
        if let Some(mark) = self.backlog.poll_checkpoint(wait)? {
            self.journal.mark_checkpointed(mark.journal);
            for (group, next) in mark.next {
                if let Some(log) = self.groups.get(&group) {
                    log.progress.applied.store(next, Ordering::Release);
                }
            }
        }
        Ok(())
    }

    fn stage(&mut self, op: Op) -> Result<(), StoreError> {
        match op {
            Op::Append { group, entries } => self.stage_append(group, &entries),
            Op::Truncate { group, from } => self.stage_truncate(group, from)?,
            Op::Purge {
                group,
                upto,
                record,
            } => self.stage_purge(group, upto, record),
            Op::Put { key, record } => self.insert(key, record),
            Op::Register {
                group,
                progress,
                runs,
                garbage,
            } => {
                let next = runs
                    .last_key_value()
                    .map_or(0, |(first, run)| first + run.count);
                progress.applied.store(next, Ordering::Release);
                self.garbage.extend(garbage);
                let log = GroupLog {
                    progress,
                    runs,
                    open_run: None,
                    next,
                    logged: next,
                };
                self.groups.insert(group, log);
            }
            Op::Checkpoint | Op::WipeJournal => {}
        }
        Ok(())
    }

    fn stage_append(&mut self, group: GroupId, entries: &Encoded) {
        let mut start = 0;
        for (index, &end) in (entries.first..).zip(&entries.ends) {
            let entry = &entries.bytes[start..end];
            start = end;
            if entry.len() > RUN_BODY_MAX {
                self.close_run(group);
                self.stage_long(group, index, entry);
            } else {
                self.stage_short(group, index, entry);
            }
        }
    }

    fn stage_short(&mut self, group: GroupId, index: u64, entry: &[u8]) {
        let log = self.groups.entry(group).or_default();
        let full = |run: &mut OpenRun| run.record.len() + entry.len() > VALUE_MAX;
        if log.open_run.as_mut().is_some_and(full) {
            self.close_run(group);
        }
        let log = self.groups.entry(group).or_default();
        let run = log.open_run.get_or_insert_with(|| OpenRun {
            first: index,
            count: 0,
            record: record::begin(Kind::Run, entry.len()),
        });
        debug_assert_eq!(run.first + run.count, index, "appends follow each other");
        run.record.extend_from_slice(entry);
        run.count += 1;
        log.next = index + 1;
    }

    /// Splits an oversized log entry into several database records, and adds them to the next
    /// journal write.
    fn stage_long(&mut self, group: GroupId, index: u64, entry: &[u8]) {
        let parts = entry.len().div_ceil(PART_MAX);
        let parts = u16::try_from(parts).expect("ENTRY_MAX keeps entries below 65,536 parts");
        for (part, piece) in (0..parts).zip(entry.chunks(PART_MAX)) {
            let key = Key::Run {
                group,
                first: index,
                part,
            }
            .encode();
            let kind = if part == 0 {
                Kind::RunHead
            } else {
                Kind::RunPart
            };
            let mut record = record::begin(kind, 2 + piece.len());
            record.extend_from_slice(&parts.to_le_bytes());
            record.extend_from_slice(piece);
            record::finish(&mut record, &key);
            self.insert(key, record);
        }
        let log = self.groups.entry(group).or_default();
        log.runs.insert(index, Run { count: 1, parts });
        log.next = index + 1;
    }

    fn close_run(&mut self, group: GroupId) {
        let log = self.groups.entry(group).or_default();
        let Some(mut run) = log.open_run.take() else {
            return;
        };
        log.runs.insert(
            run.first,
            Run {
                count: run.count,
                parts: 1,
            },
        );
        let key = Key::Run {
            group,
            first: run.first,
            part: 0,
        }
        .encode();
        record::finish(&mut run.record, &key);
        self.insert(key, run.record);
    }

    /// Adds the removal of all log entries from index `from` onward to the next journal write.
    fn stage_truncate(&mut self, group: GroupId, from: u64) -> Result<(), StoreError> {
        self.close_run(group);
        self.backlog.truncated(group, from);
        let log = self.groups.entry(group).or_default();
        log.next = log.next.min(from);
        log.logged = log.logged.min(from);
        log.progress.applied.fetch_min(from, Ordering::AcqRel);
        let removed = log.runs.split_off(&from);
        let cut = match log.runs.last_entry() {
            Some(mut last) if last.key() + last.get().count > from => {
                let first = *last.key();
                last.get_mut().count = from - first;
                Some(first)
            }
            _ => None,
        };
        for (first, run) in removed {
            for part in 0..run.parts {
                self.remove(Key::Run { group, first, part }.encode());
            }
        }
        if let Some(first) = cut {
            let key = Key::Run {
                group,
                first,
                part: 0,
            };
            let record = self.shortened(&key, from - first)?;
            self.insert(key.encode(), record);
        }
        Ok(())
    }

    /// Returns the stored batch of log entries under `key`, truncated to its first `count` entries.
    fn shortened(&self, key: &Key, count: u64) -> Result<Vec<u8>, StoreError> {
        let bytes = key.encode();
        let corrupt = |problem| corruption(key, problem);
        let staged = self.staged.iter().rev().find(|(key, _)| *key == bytes);
        let record = match staged {
            Some((_, record)) => record.as_deref().map(IVec::from),
            None => self
                .health
                .repeat(Activity::Commit, || self.backlog.get(&bytes))?,
        };
        let record = record.ok_or_else(|| corrupt(RecordError::Missing))?;
        let body = record::verify(Kind::Run, &bytes, &record).map_err(corrupt)?;
        let mut rest = body;
        for _ in 0..count {
            (_, rest) = split_entry(rest).map_err(corrupt)?;
        }
        let kept = &body[..body.len() - rest.len()];
        Ok(record::frame(Kind::Run, &bytes, kept))
    }

    fn stage_purge(&mut self, group: GroupId, upto: u64, record: Vec<u8>) {
        self.close_run(group);
        let log = self.groups.entry(group).or_default();
        while let Some(run) = log.runs.first_entry() {
            if run.key() + run.get().count - 1 > upto {
                break;
            }
            let (first, run) = run.remove_entry();
            let keys = (0..run.parts).map(|part| Key::Run { group, first, part }.encode());
            self.garbage.extend(keys);
        }
        log.next = log.next.max(upto + 1);
        self.insert(Key::Slot(group, Slot::Purged).encode(), record);
    }

    fn stage_committed(&mut self) {
        self.queue.clear_committed_dirty();
        let mut records = Vec::new();
        for (&group, log) in &self.groups {
            let mut committed = log
                .progress
                .committed
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            let (body, fresh) = &mut *committed;
            if std::mem::take(fresh) {
                let key = Key::Slot(group, Slot::Committed).encode();
                let record = record::frame(Kind::Committed, &key, body);
                records.push((key, record));
            }
        }
        for (key, record) in records {
            self.insert(key, record);
        }
    }

    fn insert(&mut self, key: IVec, record: Vec<u8>) {
        debug_assert!(
            record.len() <= VALUE_MAX,
            "larger values leave the database file"
        );
        self.staged.push((key, Some(record)));
    }

    fn remove(&mut self, key: IVec) {
        self.staged.push((key, None));
    }

    /// Finishes each Raft group's partly filled batch of log entries (run), and adds it to the next
    /// journal record.
    fn close_runs(&mut self) {
        let open = self.groups.iter();
        let open = open.filter_map(|(&group, log)| log.open_run.is_some().then_some(group));
        for group in open.collect::<Vec<_>>() {
            self.close_run(group);
        }
    }
}
