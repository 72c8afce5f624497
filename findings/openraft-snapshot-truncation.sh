#!/bin/bash
# openraft 0.10.0-alpha.37: if a follower's log conflicts with a snapshot at the snapshot's last index, the follower
# removes all entries after its commit index. It does so before the state machine has the snapshot.
# A failed installation thus also loses acknowledged entries that precede the conflict.
#
# The follower has the entries 0 to 9, and its commit index is 2. The snapshot ends at index 8, in a newer term.
# The state machine's write of the snapshot fails, as on a full disk.
#
# Output seen:
#   before: last index 9
#   installation failed: true
#   after: last index 2
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
mkdir src
cat >Cargo.toml <<'END'
[package]
name = "finding"
edition = "2021"

[dependencies]
futures-util = "0.3"
openraft = "=0.10.0-alpha.37"
openraft-legacy = "=0.10.0-alpha.37"
openraft-macros = "=0.10.0-alpha.37"
openraft-memstore = "=0.10.0-alpha.37"
openraft-rt = "=0.10.0-alpha.37"
openraft-rt-tokio = "=0.10.0-alpha.37"
tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
END
cat >src/main.rs <<'END'
use std::future::{pending, Future};
use std::io::{self, Cursor};
use std::sync::Arc;

use openraft::alias::*;
use openraft::entry::RaftEntry;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError};
use openraft::network::{RPCOption, RaftNetworkV2};
use openraft::raft::*;
use openraft::storage::{EntryResponder, RaftLogStorage, RaftStateMachine};
use openraft::vote::RaftLeaderId;
use openraft::{Config, LogId, Raft, RaftNetworkFactory, Vote};
use openraft_memstore::{new_mem_store, MemStateMachine, TypeConfig as C};

type Data = Cursor<Vec<u8>>;

/// A follower sends no requests.
struct Silent;

impl RaftNetworkFactory<C> for Silent {
    type Network = Self;
    async fn new_client(&mut self, _: u64, _: &()) -> Self { Self }
}

impl RaftNetworkV2<C> for Silent {
    type SnapshotData = Data;
    async fn append_entries(&mut self, _: AppendEntriesRequest<C>, _: RPCOption)
        -> Result<AppendEntriesResponse<C>, RPCError<C>> { pending().await }
    async fn vote(&mut self, _: VoteRequest<C>, _: RPCOption) -> Result<VoteResponse<C>, RPCError<C>> { pending().await }
    async fn full_snapshot(&mut self, _: VoteOf<C>, _: SnapshotOf<C, Data>, _: impl Future<Output = ReplicationClosed> + Send, _: RPCOption)
        -> Result<SnapshotResponse<C>, StreamingError<C>> { pending().await }
}

/// A state machine that cannot store a snapshot.
struct FullDisk(Arc<MemStateMachine>);

impl RaftStateMachine<C> for FullDisk {
    type SnapshotData = Data;
    type SnapshotBuilder = Arc<MemStateMachine>;
    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<C>>, StoredMembershipOf<C>)> { self.0.applied_state().await }
    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where S: futures_util::Stream<Item = io::Result<EntryResponder<C>>> + Unpin + Send { self.0.apply(entries).await }
    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder { self.0.clone() }
    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<C, Data>>> { Ok(None) }
    async fn install_snapshot(&mut self, _: &SnapshotMetaOf<C>, _: Data) -> io::Result<()> { Err(io::ErrorKind::StorageFull.into()) }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (mut log, machine) = new_mem_store();
    let follower = Raft::new(1, Arc::new(Config::default()), Silent, log.clone(), FullDisk(machine)).await?;
    let id = |term, index| LogId::new(LeaderIdOf::<C>::new(term, 2).to_committed(), index);
    let entries = (0..10).map(|index| EntryOf::<C>::new_blank(id(1, index))).collect();
    let (vote, leader_commit) = (Vote::new_committed(1, 2), Some(id(1, 2)));
    follower.append_entries(AppendEntriesRequest { vote, prev_log_id: None, entries, leader_commit }).await?;
    println!("before: last index {}", log.get_log_state().await?.last_log_id.unwrap().index);

    let meta = SnapshotMetaOf::<C> { last_log_id: Some(id(2, 8)), ..Default::default() };
    let snapshot = SnapshotOf::<C, Data> { meta, snapshot: Data::default() };
    let installed = follower.install_full_snapshot(Vote::new_committed(2, 2), snapshot).await;
    println!("installation failed: {}", installed.is_err());
    println!("after: last index {}", log.get_log_state().await?.last_log_id.unwrap().index);
    Ok(())
}
END
cargo run --quiet | tee /dev/stderr | diff - <(printf 'before: last index 9\ninstallation failed: true\nafter: last index 2\n')
