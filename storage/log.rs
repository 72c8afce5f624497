//! The openraft log storage of one Raft group.
//!
//! A [`LogStore`] encodes each entry once and queues it for the writer thread. It serves recent
//! entries, the vote and the log bounds from memory, and older entries from the database. The
//! openraft core, replication and apply tasks share its state through one lock, which is never held
//! during I/O.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::type_config::alias::{LogIdOf, VoteOf};
use openraft::{OptionalSend, RaftLogReader, RaftTypeConfig};

use crate::Inner;
use crate::database;
use crate::fault::{Activity, HealthCell, RETRY_BACKOFF, RecordError, StoreError, corruption};
use crate::keys::{GroupId, Key, Slot};
use crate::queue::{Callback, Encoded, Job, Op, Progress};
use crate::record::{self, Kind};
use crate::run::{decode, encode, read_run};
use crate::writer::ENTRY_MAX;

/// Capacity of the log entry cache, in encoded bytes. Older entries are read from the database.
///
/// Tests use a small capacity, so that a single read uses both the cache and the database.
const CACHE_BYTES: usize = if cfg!(test) { 4096 } else { 8 * 1024 * 1024 };

/// Maximum encoded bytes returned by `limited_get_log_entries`.
const READ_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The log of one Raft group. Clones share it.
pub struct LogStore<C: RaftTypeConfig> {
    pub(crate) shared: Arc<Shared<C>>,
}

impl<C: RaftTypeConfig> Clone for LogStore<C> {
    fn clone(&self) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
        }
    }
}

impl<C: RaftTypeConfig> Debug for LogStore<C> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogStore")
            .field("group", &self.shared.guard.name)
            .finish_non_exhaustive()
    }
}

/// Marks a Raft group as open until its last handle is dropped.
#[derive(Debug)]
pub(crate) struct GroupGuard {
    pub(crate) inner: Arc<Inner>,
    pub(crate) group: GroupId,
    pub(crate) name: String,
}

impl Drop for GroupGuard {
    fn drop(&mut self) {
        self.inner.release(self.group);
    }
}

pub(crate) struct Shared<C: RaftTypeConfig> {
    pub(crate) guard: Arc<GroupGuard>,
    pub(crate) progress: Arc<Progress>,
    pub(crate) state: Mutex<State<C>>,
}

/// The log's in-memory metadata and entry cache.
pub(crate) struct State<C: RaftTypeConfig> {
    pub(crate) vote: Option<VoteOf<C>>,
    pub(crate) committed: Option<LogIdOf<C>>,
    pub(crate) purged: Option<LogIdOf<C>>,
    /// The id of the last entry, or the last purged id if the log is empty.
    pub(crate) last: Option<LogIdOf<C>>,
    /// Index of the first entry. Meaningless while the log is empty.
    pub(crate) first: u64,
    /// The newest log entries, with consecutive indices.
    cache: VecDeque<Cached<C>>,
    cache_bytes: usize,
    /// Number of log truncations and purges so far. A read is retried if this counter changes while
    /// it runs.
    removals: u64,
}

struct Cached<C: RaftTypeConfig> {
    size: usize,
    entry: C::Entry,
}

impl<C: RaftTypeConfig> State<C> {
    pub(crate) fn new(
        vote: Option<VoteOf<C>>,
        committed: Option<LogIdOf<C>>,
        purged: Option<LogIdOf<C>>,
        last: Option<LogIdOf<C>>,
        first: u64,
    ) -> Self {
        let cache = VecDeque::new();
        Self {
            vote,
            committed,
            purged,
            last,
            first,
            cache,
            cache_bytes: 0,
            removals: 0,
        }
    }

    /// Returns the index after the last entry, or `None` if the log has never had an entry.
    fn next(&self) -> Option<u64> {
        self.last.as_ref().map(|last| last.index + 1)
    }

    fn cache_first(&self) -> u64 {
        match self.cache.front() {
            Some(cached) => cached.entry.index(),
            None => self.next().unwrap_or(0),
        }
    }

    fn pop_front(&mut self) {
        if let Some(cached) = self.cache.pop_front() {
            self.cache_bytes -= cached.size;
        }
    }

    fn pop_back(&mut self) {
        if let Some(cached) = self.cache.pop_back() {
            self.cache_bytes -= cached.size;
        }
    }
}

impl<C: RaftTypeConfig> LogStore<C> {
    fn state(&self) -> MutexGuard<'_, State<C>> {
        self.shared
            .state
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn inner(&self) -> &Inner {
        &self.shared.guard.inner
    }

    fn group(&self) -> GroupId {
        self.shared.guard.group
    }

    /// Queues an operation and waits until it is durable.
    async fn write_durably(&self, op: Op) -> Result<(), StoreError> {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let done: Callback = Box::new(move |outcome| {
            // Sending fails only if the caller was cancelled.
            let _ = sender.send(outcome);
        });
        self.inner().queue.push(Job {
            op,
            durable: true,
            done: Some(done),
            permit: None,
        })?;
        receiver.await.unwrap_or(Err(StoreError::Closed))
    }

    /// Reads the entries `[from, to)` from the database, up to about `limit` bytes.
    fn read_database(&self, from: u64, to: u64, limit: usize) -> Result<Vec<C::Entry>, StoreError> {
        let tree = self.inner().reader()?;
        let group = self.group();
        let failed = |error: sled::Error| database::sled_failed("read", &error);
        let start = Key::Run {
            group,
            first: from,
            part: u16::MAX,
        }
        .encode();
        let prefix = Key::runs_prefix(group);
        let mut first = from;
        if let Some(found) = tree.range(&prefix[..]..=&start[..]).next_back() {
            let (key, _) = found.map_err(failed)?;
            if let Some(Key::Run { first: head, .. }) = Key::decode(&key) {
                first = head;
            }
        }
        let mut entries = Vec::new();
        let mut size = 0;
        let start = Key::Run {
            group,
            first,
            part: 0,
        }
        .encode();
        let end = Key::Run {
            group,
            first: to,
            part: 0,
        }
        .encode();
        let mut records = tree.range(&start[..]..&end[..]);
        while let Some(found) = records.next() {
            let (bytes, value) = found.map_err(failed)?;
            let run = read_run(&bytes, &value, || {
                records.next().transpose().map_err(failed)
            })?;
            for (index, entry) in (run.first..).zip(run.entries()) {
                let entry = entry.map_err(|problem| corruption(&run.key, problem))?;
                if (from..to).contains(&index) {
                    if size > 0 && size + entry.len() > limit {
                        return Ok(entries);
                    }
                    size += entry.len();
                    entries.push(decode(&run.key, entry)?);
                }
            }
        }
        Ok(entries)
    }

    /// Like [`Self::read_once`], but waits for the disk after an I/O error.
    async fn read(
        &self,
        range: impl RangeBounds<u64> + Clone,
        limit: usize,
    ) -> Result<Vec<C::Entry>, StoreError>
    where
        C::Entry: Clone,
    {
        let health = &self.inner().health;
        let mut interruption = None;
        loop {
            let outcome = self.read_once(range.clone(), limit);
            if outcome.is_ok() && interruption.is_none()
                || !health.must_repeat(Activity::Read, &outcome)
            {
                return outcome;
            }
            interruption.get_or_insert_with(|| Interruption(health));
            tokio::time::sleep(RETRY_BACKOFF.1).await;
        }
    }

    fn read_once(
        &self,
        range: impl RangeBounds<u64>,
        limit: usize,
    ) -> Result<Vec<C::Entry>, StoreError>
    where
        C::Entry: Clone,
    {
        let from = match range.start_bound() {
            Bound::Included(&from) => from,
            Bound::Excluded(&from) => from.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(&to) => to.saturating_add(1),
            Bound::Excluded(&to) => to,
            Bound::Unbounded => u64::MAX,
        };
        self.inner().health.check()?;
        loop {
            let state = self.state();
            let from = from.max(state.first);
            let to = to.min(state.next().unwrap_or(0));
            if from >= to {
                return Ok(Vec::new());
            }
            let boundary = state.cache_first();
            if from >= boundary {
                return Ok(cached_entries(&state, from, to, limit));
            }
            let removals = state.removals;
            drop(state);

            let cold_to = to.min(boundary);
            let mut entries = self.read_database(from, cold_to, limit)?;
            let state = self.state();
            if state.removals != removals {
                continue;
            }
            let read_to = from + entries.len() as u64;
            if read_to < cold_to && (limit == usize::MAX || entries.is_empty()) {
                // No truncation or purge happened during the read, so the missing entry is
                // corruption.
                let key = Key::Run {
                    group: self.group(),
                    first: read_to,
                    part: 0,
                };
                return Err(corruption(&key, RecordError::Missing));
            }
            if read_to == cold_to && cold_to < to && limit == usize::MAX {
                if state.cache_first() > cold_to {
                    // The cache evicted entries during the database read, so retry.
                    continue;
                }
                entries.extend(cached_entries(&state, cold_to, to, limit));
            }
            return Ok(entries);
        }
    }
}

/// Withdraws a read's error from the health report, also if the read is cancelled.
struct Interruption<'a>(&'a HealthCell);

impl Drop for Interruption<'_> {
    fn drop(&mut self) {
        self.0
            .must_repeat(Activity::Read, &Err::<(), _>(StoreError::Closed));
    }
}

fn cached_entries<C: RaftTypeConfig>(
    state: &State<C>,
    from: u64,
    to: u64,
    limit: usize,
) -> Vec<C::Entry>
where
    C::Entry: Clone,
{
    let skip = usize::try_from(from - state.cache_first()).unwrap_or(usize::MAX);
    let count = usize::try_from(to - from).unwrap_or(usize::MAX);
    let mut size = 0usize;
    state
        .cache
        .iter()
        .skip(skip)
        .take(count)
        .take_while(|cached| {
            let first = size == 0;
            size = size.saturating_add(cached.size);
            first || size <= limit
        })
        .map(|cached| cached.entry.clone())
        .collect()
}

impl<C> RaftLogReader<C> for LogStore<C>
where
    C: RaftTypeConfig,
    C::Entry: Clone,
{
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> Result<Vec<C::Entry>, io::Error>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        Ok(self.read(range, usize::MAX).await?)
    }

    async fn read_vote(&mut self) -> Result<Option<VoteOf<C>>, io::Error> {
        self.inner().health.check()?;
        Ok(self.state().vote.clone())
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<C::Entry>, io::Error> {
        Ok(self.read(start..end, READ_BYTES_MAX).await?)
    }
}

impl<C> RaftLogStorage<C> for LogStore<C>
where
    C: RaftTypeConfig,
    C::Entry: Clone,
{
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<C>, io::Error> {
        self.inner().health.check()?;
        let state = self.state();
        Ok(LogState {
            last_purged_log_id: state.purged.clone(),
            last_log_id: state.last.clone(),
        })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<C>) -> Result<(), io::Error> {
        let key = Key::Slot(self.group(), Slot::Vote).encode();
        let mut record = record::begin(Kind::Vote, 16);
        encode(vote, &mut record)?;
        record::finish(&mut record, &key);
        self.write_durably(Op::Put { key, record }).await?;
        self.state().vote = Some(vote.clone());
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf<C>>) -> Result<(), io::Error> {
        self.inner().health.check()?;
        {
            let progress = &self.shared.progress;
            let mut lazy = progress
                .committed
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            lazy.0.clear();
            encode(&committed, &mut lazy.0)?;
            lazy.1 = true;
        }
        self.state().committed = committed;
        self.inner().queue.mark_committed_dirty();
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogIdOf<C>>, io::Error> {
        self.inner().health.check()?;
        Ok(self.state().committed.clone())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<C>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = C::Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut encoded = Encoded::default();
        let mut fresh: Vec<Cached<C>> = Vec::new();
        for entry in entries {
            let start = encoded.bytes.len();
            encoded.bytes.extend_from_slice(&[0; 4]);
            encode(&entry, &mut encoded.bytes)?;
            let size = encoded.bytes.len() - start - 4;
            let length = match u32::try_from(size) {
                Ok(length) if size <= ENTRY_MAX => length,
                _ => {
                    return Err(StoreError::TooLarge {
                        size,
                        limit: ENTRY_MAX,
                    }
                    .into());
                }
            };
            encoded.bytes[start..start + 4].copy_from_slice(&length.to_le_bytes());
            encoded.ends.push(encoded.bytes.len());
            fresh.push(Cached { size, entry });
        }
        let Some((first, last)) = fresh.first().zip(fresh.last()) else {
            callback.io_completed(Ok(()));
            return Ok(());
        };
        encoded.first = first.entry.index();
        let last = last.entry.log_id();
        let permit = self.inner().queue.reserve(encoded.bytes.len()).await?;
        let done: Callback =
            Box::new(move |outcome| callback.io_completed(outcome.map_err(io::Error::from)));

        let mut state = self.state();
        check_order(&state, &fresh)?;
        let op = Op::Append {
            group: self.group(),
            entries: encoded,
        };
        self.inner().queue.push(Job {
            op,
            durable: true,
            done: Some(done),
            permit: Some(permit),
        })?;
        if state.last.is_none() {
            state.first = fresh.first().map_or(0, |cached| cached.entry.index());
        }
        state.last = Some(last);
        state.cache_bytes += fresh.iter().map(|cached| cached.size).sum::<usize>();
        state.cache.extend(fresh);
        let applied = self.shared.progress.applied.load(Ordering::Acquire);
        while state.cache_bytes > CACHE_BYTES
            && state
                .cache
                .front()
                .is_some_and(|cached| cached.entry.index() < applied)
        {
            state.pop_front();
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogIdOf<C>>) -> Result<(), io::Error> {
        let from = {
            let mut state = self.state();
            let purged = state.purged.as_ref().map_or(0, |purged| purged.index + 1);
            let from = last_log_id
                .as_ref()
                .map_or(0, |last| last.index + 1)
                .max(purged);
            if state.next().is_none_or(|next| from >= next) {
                return Ok(());
            }
            while state
                .cache
                .back()
                .is_some_and(|cached| cached.entry.index() >= from)
            {
                state.pop_back();
            }
            state.last = if from > purged {
                last_log_id
            } else {
                state.purged.clone()
            };
            state.removals += 1;
            from
        };
        Ok(self
            .write_durably(Op::Truncate {
                group: self.group(),
                from,
            })
            .await?)
    }

    async fn purge(&mut self, log_id: LogIdOf<C>) -> Result<(), io::Error> {
        let key = Key::Slot(self.group(), Slot::Purged).encode();
        let mut record = record::begin(Kind::Purged, 16);
        encode(&log_id, &mut record)?;
        record::finish(&mut record, &key);

        let upto = log_id.index;
        let mut state = self.state();
        if state
            .purged
            .as_ref()
            .is_some_and(|purged| purged.index >= upto)
        {
            return Ok(());
        }
        // The queue preserves write order, so the caller need not wait for the purge.
        let op = Op::Purge {
            group: self.group(),
            upto,
            record,
        };
        self.inner().queue.push(Job {
            op,
            durable: false,
            done: None,
            permit: None,
        })?;
        while state
            .cache
            .front()
            .is_some_and(|cached| cached.entry.index() <= upto)
        {
            state.pop_front();
        }
        if state.next().is_none_or(|next| upto >= next) {
            state.last = Some(log_id.clone());
        }
        state.first = state.first.max(upto + 1);
        state.purged = Some(log_id);
        state.removals += 1;
        Ok(())
    }
}

/// Checks that the new entries extend the log with consecutive indices.
fn check_order<C: RaftTypeConfig>(state: &State<C>, fresh: &[Cached<C>]) -> Result<(), StoreError> {
    let mut expected = state.next();
    for cached in fresh {
        let found = cached.entry.index();
        match expected {
            Some(expected) if expected != found => {
                return Err(StoreError::Hole { expected, found });
            }
            _ => expected = Some(found + 1),
        }
    }
    Ok(())
}
