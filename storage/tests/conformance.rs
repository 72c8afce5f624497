//! Runs openraft's storage test suite, with and without reopening the store after each write.

use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::sync::{Arc, Mutex};

use futures_util::{Stream, StreamExt};
use openraft::storage::{
    EntryResponder, IOFlushed, LogState, RaftLogStorage, RaftSnapshotBuilder, RaftStateMachine,
};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::type_config::alias::{
    EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf,
};
use openraft::{EntryPayload, OptionalSend, RaftLogReader, StorageError};
use tempfile::TempDir;

use super::support::{self, Log, Types};
use crate::{SnapshotStore, Storage};

#[tokio::test]
async fn store_passes_the_openraft_suite() {
    Suite::test_all(Direct).await.expect("openraft's suite");
}

#[tokio::test]
async fn store_passes_the_openraft_suite_when_reopened_after_every_write() {
    Suite::test_all(WithReopening)
        .await
        .expect("openraft's suite");
}

/// A store that tests can reopen while openraft's suite uses it.
struct Session {
    folder: TempDir,
    open: Mutex<Option<(Storage, Log, SnapshotStore)>>,
}

impl Session {
    fn new() -> Arc<Self> {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let open = Mutex::new(Some(support::open(folder.path())));
        Arc::new(Self { folder, open })
    }

    fn log(&self) -> Log {
        let open = self.open.lock().expect("no test panicked");
        open.as_ref().expect("the store is open").1.clone()
    }

    fn snapshots(&self) -> SnapshotStore {
        let open = self.open.lock().expect("no test panicked");
        open.as_ref().expect("the store is open").2.clone()
    }

    fn reopen(&self) {
        let mut open = self.open.lock().expect("no test panicked");
        *open = None;
        *open = Some(support::open(self.folder.path()));
    }
}

struct Direct;

impl StoreBuilder<Types, Log, Machine, Arc<Session>> for Direct {
    async fn build(&self) -> Result<(Arc<Session>, Log, Machine), StorageError<Types>> {
        let session = Session::new();
        let log = session.log();
        Ok((Arc::clone(&session), log, Machine::new(session)))
    }
}

struct WithReopening;

impl StoreBuilder<Types, Reopening, Machine, Arc<Session>> for WithReopening {
    async fn build(&self) -> Result<(Arc<Session>, Reopening, Machine), StorageError<Types>> {
        let session = Session::new();
        let log = Reopening(Arc::clone(&session));
        Ok((Arc::clone(&session), log, Machine::new(session)))
    }
}

/// The log of a store that is reopened after every write.
#[derive(Clone)]
struct Reopening(Arc<Session>);

impl RaftLogReader<Types> for Reopening {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<EntryOf<Types>>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        self.0.log().try_get_log_entries(range).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        self.0.log().read_vote().await
    }
}

impl RaftLogStorage<Types> for Reopening {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        self.0.log().get_log_state().await
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        self.0.log().save_vote(vote).await?;
        self.0.reopen();
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf<Types>>) -> io::Result<()> {
        self.0.log().save_committed(committed).await?;
        self.0.reopen();
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogIdOf<Types>>> {
        self.0.log().read_committed().await
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<Types>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = entries.into_iter().collect();
        support::append(&mut self.0.log(), entries).await?;
        self.0.reopen();
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<Types>>) -> io::Result<()> {
        self.0.log().truncate_after(last).await?;
        self.0.reopen();
        Ok(())
    }

    async fn purge(&mut self, upto: LogIdOf<Types>) -> io::Result<()> {
        self.0.log().purge(upto).await?;
        self.0.reopen();
        Ok(())
    }
}

type AppliedState = (Option<LogIdOf<Types>>, StoredMembershipOf<Types>);

/// A state machine that tracks only the applied log id and the membership.
#[derive(Clone)]
struct Machine {
    session: Arc<Session>,
    applied: Arc<Mutex<AppliedState>>,
}

impl Machine {
    fn new(session: Arc<Session>) -> Self {
        Self {
            session,
            applied: Arc::default(),
        }
    }

    fn applied(&self) -> AppliedState {
        self.applied.lock().expect("no test panicked").clone()
    }
}

impl RaftSnapshotBuilder<Types> for Machine {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types, Vec<u8>>> {
        let (last_log_id, last_membership) = self.applied();
        let meta = SnapshotMetaOf::<Types> {
            last_log_id,
            last_membership,
        };
        let bytes = postcard::to_vec(&meta).map_err(io::Error::other)?;
        self.session.snapshots().save(&bytes, &b"data"[..])?;
        Ok(SnapshotOf::<Types, Vec<u8>> {
            meta,
            snapshot: b"data".to_vec(),
        })
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<AppliedState> {
        Ok(self.applied())
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            let mut applied = self.applied.lock().expect("no test panicked");
            applied.0 = Some(entry.log_id);
            if let EntryPayload::Membership(membership) = entry.payload {
                applied.1 = StoredMembershipOf::<Types>::new(Some(entry.log_id), membership);
            }
            if let Some(responder) = responder {
                responder.send(String::new());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<Types>,
        snapshot: Vec<u8>,
    ) -> io::Result<()> {
        let bytes = postcard::to_vec(meta).map_err(io::Error::other)?;
        self.session.snapshots().save(&bytes, &snapshot[..])?;
        let mut applied = self.applied.lock().expect("no test panicked");
        *applied = (meta.last_log_id, meta.last_membership.clone());
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Types, Vec<u8>>>> {
        let Some(mut stored) = self.session.snapshots().load()? else {
            return Ok(None);
        };
        let meta = postcard::from_bytes(&stored.meta).map_err(io::Error::other)?;
        let mut snapshot = Vec::new();
        io::Read::read_to_end(&mut stored.data, &mut snapshot)?;
        Ok(Some(SnapshotOf::<Types, Vec<u8>> { meta, snapshot }))
    }
}
