//! The replicated state machine, the sole owner of the [`State`].
//!
//! openraft calls [`Machine::apply`] with committed entries in log order. After each batch, the
//! machine publishes to [`crate::feed`] and replies through [`crate::pending`]. The state lives in
//! memory. A restart loads the last snapshot from `flotilla-storage` and replays the log after it.

use std::collections::VecDeque;
use std::fmt::Display;
use std::io::{self, Read};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use arc_swap::ArcSwap;
use bytes::Bytes;
use flotilla_model::command::{Command, LoggedCommand};
use flotilla_model::encoding::{append_snapshot, decode_entry, decode_snapshot};
use flotilla_model::id::{RequestId, UnixMillis};
use flotilla_model::interest::Interest;
use flotilla_model::request::Requests;
use flotilla_model::{State, size};
use flotilla_storage::{SnapshotStore, Storage};
use futures_util::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use prost::Message;
use tonic::Status;

use crate::blocking::blocking;
use crate::demand::Demand;
use crate::feed::{Applied, Change, History, SizedChange};
use crate::pending::{CommandResult, Pending};
use crate::proto;
use crate::types::{
    Batch, LogId, Membership, Snapshot, SnapshotMeta, StoredMembership, TypeConfig,
};
use crate::weight::weight;

/// Number of commands applied before their results are published. Higher values speed up catch-up,
/// lower values reduce latency.
const UNPUBLISHED_MAX: usize = 512;
/// Version of the Raft snapshot header, stored in its first byte.
const SNAPSHOT_VERSION: u8 = 1;

/// openraft's handle of a Raft group.
pub(crate) type Raft = openraft::Raft<TypeConfig, Machine>;

/// Log size counters that the state machine shares with the maintenance task.
#[derive(Default)]
pub(crate) struct Progress {
    /// Bytes of commands applied since the last Raft snapshot; decides when the next is built.
    pub(crate) bytes_since_snapshot: AtomicU64,
    /// The estimated memory of the published state. Only the state machine writes it.
    pub(crate) state_sizes: ArcSwap<size::Sizes>,
    /// Cumulative command sizes by log index. The state machine writes them, and the log purge task
    /// reads them.
    sizes: Mutex<Sizes>,
}

/// Samples the running total of command bytes, to estimate the size of a range of Raft log entries.
#[derive(Default)]
struct Sizes {
    total: u64,
    /// Pairs of a log index and the total bytes up to that index. A pair is added about every
    /// [`Sizes::STEP`] bytes.
    marks: VecDeque<(u64, u64)>,
}

impl Sizes {
    const STEP: u64 = 1 << 20;
    const MARKS_MAX: usize = 1024;

    fn add(&mut self, index: u64, bytes: u64) {
        self.total += bytes;
        let marked = self.marks.back().map_or(0, |(_, total)| *total);
        if self.total - marked >= Self::STEP {
            self.marks.push_back((index, self.total));
        }
        if self.marks.len() > Self::MARKS_MAX {
            self.marks.pop_front();
        }
    }

    /// Returns the highest index in `marks` up to which the log can be purged while at least
    /// `bytes` of commands remain.
    fn purge_index(&self, bytes: u64) -> Option<u64> {
        let is_behind = |(_, total): &(u64, u64)| self.total - total >= bytes;
        let marks = self.marks.partition_point(is_behind);
        self.marks
            .get(marks.checked_sub(1)?)
            .map(|(index, _)| *index)
    }
}

impl Progress {
    fn sizes(&self) -> MutexGuard<'_, Sizes> {
        self.sizes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the index through which the log can be purged while retaining `bytes` of commands.
    pub(crate) fn purge_index(&self, bytes: u64) -> Option<u64> {
        self.sizes().purge_index(bytes)
    }
}

pub(crate) struct Machine {
    history: Arc<History>,
    pending: Arc<Pending>,
    progress: Arc<Progress>,
    demand: Arc<Demand>,
    snapshots: Snapshots,
    state: State,
    at: UnixMillis,
    applied: Option<LogId>,
    membership: StoredMembership,
}

/// Changes and results of applied commands that readers and proposers cannot see yet.
#[derive(Default)]
struct Unpublished {
    /// Whether an entry changes the leader or the membership.
    has_raft_entry: bool,
    changes: Vec<SizedChange>,
    results: Vec<(RequestId, CommandResult)>,
    responders: Vec<openraft::storage::ApplyResponder<TypeConfig>>,
}

impl Unpublished {
    /// Returns the state after the most recent change, whether or not that change is published to
    /// readers yet.
    fn state(&self, history: &History) -> Arc<State> {
        let last = self.changes.last();
        last.map_or_else(|| history.state(), |last| Arc::clone(&last.change.state))
    }
}

impl Machine {
    pub(crate) fn new(
        history: Arc<History>,
        pending: Arc<Pending>,
        progress: Arc<Progress>,
        demand: Arc<Demand>,
        snapshots: SnapshotStore,
        storage: Storage,
    ) -> Self {
        Self {
            history,
            pending,
            progress,
            demand,
            snapshots: Snapshots {
                store: snapshots,
                storage,
                newest: Arc::default(),
            },
            state: State::default(),
            at: UnixMillis(0),
            applied: None,
            membership: StoredMembership::default(),
        }
    }

    fn apply_batch(
        &mut self,
        id: LogId,
        batch: &Batch,
        unpublished: &mut Unpublished,
    ) -> io::Result<()> {
        // Keep command timestamps monotonic. All replicas get the same result, because snapshots
        // include `self.at`.
        self.at = self.at.max(batch.at);
        let mut events = Vec::with_capacity(batch.commands.len());
        for command in &batch.commands {
            let mut entry = read(id, command)?;
            if entry.command == Command::StepClockBack {
                self.at = batch.at;
            }
            entry.at = self.at;
            let applied = self.state.apply(&entry);
            let bytes = command.len() + weight(&self.state, &entry.command, &applied.events);
            events.push((self.state.revision, applied.events, bytes));
            unpublished.results.push((entry.request, applied.result));
        }
        let before = unpublished.state(&self.history);
        // Clone the state once per log entry, not per command. Each clone makes the next update of
        // a copy-on-write map more expensive.
        let state = Arc::new(published_state(&self.state));
        unpublished
            .changes
            .extend(
                events
                    .into_iter()
                    .map(|(revision, events, bytes)| SizedChange {
                        change: Arc::new(Change {
                            revision,
                            log_index: id.index,
                            at: self.at,
                            events,
                            before: Arc::clone(&before),
                            state: Arc::clone(&state),
                        }),
                        bytes,
                    }),
            );
        let size = u64::try_from(batch.size()).unwrap_or(u64::MAX);
        self.progress
            .bytes_since_snapshot
            .fetch_add(size, Ordering::Relaxed);
        self.progress.sizes().add(id.index, size);
        Ok(())
    }

    /// Makes the new state visible to readers, and then replies to the proposers. This order lets
    /// proposers read their own writes.
    fn publish(&self, unpublished: &mut Unpublished) {
        let state = unpublished.state(&self.history);
        let mut sizes = size::Sizes::clone(&self.progress.state_sizes.load());
        sizes.update(&self.history.state(), &state);
        self.progress.state_sizes.store(sizes.into());
        self.demand
            .raise_interested(self.applied.map_or(0, |id| id.index), || {
                let events = unpublished
                    .changes
                    .iter()
                    .flat_map(|one| &one.change.events);
                let mut interest = Interest::of(&self.history.state(), &state, events);
                interest.is_global |= unpublished.has_raft_entry;
                interest
            });

        let applied = Applied {
            state,
            log_index: self.applied.map(|id| id.index),
            at: self.at,
        };
        self.history
            .publish(std::mem::take(&mut unpublished.changes), applied);
        self.pending.complete(unpublished.results.drain(..));
        for responder in unpublished.responders.drain(..) {
            responder.send(());
        }
    }

    fn meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: self.applied,
            last_membership: self.membership.clone(),
        }
    }
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotData = Bytes;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut unpublished = Unpublished::default();
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            match &entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(batch) => {
                    self.apply_batch(entry.log_id, batch, &mut unpublished)?;
                }
                EntryPayload::Membership(membership) => {
                    self.set_membership(entry.log_id, membership);
                }
            }
            self.applied = Some(entry.log_id);
            unpublished.has_raft_entry |= !matches!(entry.payload, EntryPayload::Normal(_));
            unpublished.responders.extend(responder);
            if unpublished.results.len() >= UNPUBLISHED_MAX {
                self.publish(&mut unpublished);
            }
        }
        self.publish(&mut unpublished);
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        self.progress
            .bytes_since_snapshot
            .store(0, Ordering::Relaxed);
        Builder {
            state: self.state.clone(),
            at: self.at,
            meta: self.meta(),
            snapshots: self.snapshots.clone(),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, data: Bytes) -> io::Result<()> {
        let encoded = data.clone();
        let (at, state) = self
            .snapshots
            .run_blocking(move || decode(&encoded))
            .await?;
        self.snapshots.save(meta.clone(), data).await?;
        self.progress
            .bytes_since_snapshot
            .store(0, Ordering::Relaxed);
        self.state = state;
        self.at = at;
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        let mut sizes = size::Sizes::default();
        sizes.update(&State::default(), &self.state);
        self.progress.state_sizes.store(sizes.into());
        self.history.replace(Applied {
            state: Arc::new(published_state(&self.state)),
            log_index: self.applied.map(|id| id.index),
            at,
        });
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        self.snapshots.load().await
    }
}

impl Machine {
    fn set_membership(&mut self, id: LogId, membership: &Membership) {
        self.membership = StoredMembership::new(Some(id), membership.clone());
    }
}

/// Decodes a command. An error stops the Raft group, because skipping the command would make
/// replicas diverge.
fn read(id: impl Display, command: &[u8]) -> io::Result<LoggedCommand> {
    decode_entry(command).map_err(|error| {
        io::Error::new(
            io::ErrorKind::InvalidData,
            format!("log entry {id} cannot be read by this program: {error}"),
        )
    })
}

/// Builds a Raft snapshot from a copy of the state, while the machine keeps applying entries.
pub(crate) struct Builder {
    state: State,
    at: UnixMillis,
    meta: SnapshotMeta,
    snapshots: Snapshots,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let at = self.at;
        let state = self.state.clone();
        let data = self
            .snapshots
            .run_blocking(move || Ok(encode(at, &state)))
            .await?;
        self.snapshots.save(self.meta.clone(), data.clone()).await?;
        tracing::info!(
            index = self.meta.last_log_id.map(|id| id.index),
            bytes = data.len(),
            "snapshot built"
        );
        Ok(Snapshot {
            meta: self.meta.clone(),
            snapshot: data,
        })
    }
}

/// Clones the state for readers, without the request deduplication table. If readers shared that
/// table, every command would trigger a copy-on-write.
fn published_state(state: &State) -> State {
    let mut published_state = state.clone();
    published_state.requests = Requests::default();
    published_state
}

/// Async access to the Raft snapshot store.
#[derive(Clone)]
struct Snapshots {
    store: SnapshotStore,
    storage: Storage,
    /// The last log id of the stored snapshot, if there is one. openraft builds a snapshot in one task
    /// while it installs the leader's in another, so each save holds this lock.
    newest: Arc<Mutex<Option<Option<LogId>>>>,
}

impl Snapshots {
    /// Runs `work` on a blocking thread.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        blocking(&self.storage, work)
            .await
            .map_err(io::Error::other)?
    }

    /// Stores a snapshot, unless the stored one is as new. The log may be purged up to that one.
    async fn save(&self, meta: SnapshotMeta, data: Bytes) -> io::Result<()> {
        let Self { store, newest, .. } = self.clone();
        self.run_blocking(move || {
            let mut newest = newest.lock().unwrap_or_else(PoisonError::into_inner);
            if *newest < Some(meta.last_log_id) {
                store.save(&proto::SnapshotMeta::from(&meta).encode_to_vec(), &data)?;
                *newest = Some(meta.last_log_id);
            }
            Ok(())
        })
        .await
    }

    async fn load(&self) -> io::Result<Option<Snapshot>> {
        let Self { store, newest, .. } = self.clone();
        self.run_blocking(move || {
            let snapshot = read_snapshot(&store)?;
            // A save that holds the lock records a newer id itself, and may take long.
            if let Ok(mut newest) = newest.try_lock() {
                *newest = (*newest).max(snapshot.as_ref().map(|one| one.meta.last_log_id));
            }
            Ok(snapshot)
        })
        .await
    }
}

fn read_snapshot(store: &SnapshotStore) -> io::Result<Option<Snapshot>> {
    let Some(mut stored) = store.load()? else {
        return Ok(None);
    };
    let meta = proto::SnapshotMeta::decode(&stored.meta[..])
        .map_err(io::Error::other)?
        .try_into()
        .map_err(|status: Status| io::Error::other(status.message().to_owned()))?;
    let mut data = Vec::with_capacity(usize::try_from(stored.length).unwrap_or_default());
    stored.data.read_to_end(&mut data)?;
    Ok(Some(Snapshot {
        meta,
        snapshot: Bytes::from(data),
    }))
}

pub(crate) fn encode(at: UnixMillis, state: &State) -> Bytes {
    let header = [&[SNAPSHOT_VERSION][..], &at.0.to_be_bytes()].concat();
    append_snapshot(header, state).into()
}

fn decode(bytes: &[u8]) -> io::Result<(UnixMillis, State)> {
    let invalid = |text: String| io::Error::new(io::ErrorKind::InvalidData, text);
    let Some((head, body)) = bytes.split_at_checked(9) else {
        return Err(invalid("snapshot is too short".to_owned()));
    };
    if head[0] != SNAPSHOT_VERSION {
        return Err(invalid(format!(
            "snapshot has version {}, this program reads {SNAPSHOT_VERSION}",
            head[0]
        )));
    }
    let mut at = [0; 8];
    at.copy_from_slice(&head[1..]);
    let state = decode_snapshot(body).map_err(|error| invalid(format!("snapshot: {error}")))?;
    Ok((UnixMillis(u64::from_be_bytes(at)), state))
}

#[cfg(test)]
mod tests {
    use flotilla_model::encoding::{VERSION, encode_entry};

    use super::*;

    #[test]
    fn log_purge_retains_the_configured_number_of_bytes() {
        let mut sizes = Sizes::default();
        assert_eq!(sizes.purge_index(0), None);
        for index in 1..=100 {
            sizes.add(index, Sizes::STEP / 2);
        }
        assert_eq!(sizes.purge_index(10 * Sizes::STEP), Some(80));
        assert_eq!(sizes.purge_index(100 * Sizes::STEP), None);
        sizes.add(101, 20 * Sizes::STEP);
        assert_eq!(sizes.purge_index(10 * Sizes::STEP), Some(100));
    }

    #[test]
    fn command_in_a_newer_log_format_fails_with_a_version_error() {
        let entry = LoggedCommand {
            at: UnixMillis(1),
            request: RequestId(1),
            command: Command::Noop,
            origin: None,
        };
        let mut bytes = encode_entry(&entry);
        assert_eq!(read("T1-N1.7", &bytes).expect("is known"), entry);
        bytes[0] = VERSION + 1;
        let error = read("T1-N1.7", &bytes).expect_err("is not known");
        let text = error.to_string();
        assert!(
            text.contains("T1-N1.7 cannot be read by this program"),
            "{text}"
        );
        assert!(
            text.contains(&format!("version {} is not known", VERSION + 1)),
            "{text}"
        );
    }

    #[test]
    fn raft_snapshot_in_a_newer_format_fails_with_a_version_error() {
        let mut bytes = encode(UnixMillis(7), &State::default()).to_vec();
        assert_eq!(decode(&bytes).expect("is known").0, UnixMillis(7));
        bytes[9] = VERSION + 1;
        let error = decode(&bytes).expect_err("is not known");
        assert!(error.to_string().contains("is not known"), "{error}");
    }
}
