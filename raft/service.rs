//! The gRPC server side of Raft. Checks each RPC's group and receiver, then dispatches it to
//! openraft or [`crate::membership`].

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use flotilla_model::encoding::decode_entry;
use flotilla_model::id::NodeId;
use futures_util::StreamExt;
use futures_util::stream::{BoxStream, FuturesUnordered};
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::{AppendEntriesRequest, AppendError, SnapshotResponse};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

use crate::envelope;
use crate::group::{Core, Group};
use crate::groups::Groups;
use crate::interval::next_aligned_tick;
use crate::leader_stream::{AppendOutcome, enqueue};
use crate::machine::Raft;
use crate::network::sleep_until;
use crate::proposer::{BATCH_BYTES, BATCH_COMMANDS_MAX, COMMAND_MAX};
use crate::proto;
use crate::proto::append_response::Result as AppendResult;
use crate::proto::consensus_server::Consensus;
use crate::proto::membership_server::Membership;
use crate::proto::propose_response::Outcome;
use crate::proto::snapshot_chunk::Part;
use crate::reader::confirmed_index;
use crate::stop::stopped;
use crate::types::{Snapshot, TypeConfig, Vote};

/// Maximum number of in-flight forwarded batches per follower. Further batches wait in the stream.
const FORWARDED_MAX: usize = 16;
/// Interval between the reports of applied batches. A follower needs them only if a Raft snapshot has
/// replaced their entries.
const APPLIED_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for the next chunk of a Raft snapshot.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of bytes preallocated for an incoming Raft snapshot.
const SNAPSHOT_RESERVE: usize = 64 << 20;

/// Installs the leader's Raft snapshot. A crash meanwhile loses no entry before the snapshot's last index.
///
/// If the log conflicts at that index, openraft 0.10.2 truncates it to the commit index before the
/// snapshot is durable. After a restart, that index can precede membership changes that this node has
/// acknowledged. An empty `AppendEntries` request first removes only the entries from the conflict on (Raft §5.3).
async fn install(
    raft: &Raft,
    vote: Vote,
    snapshot: Snapshot,
) -> Result<SnapshotResponse<TypeConfig>, Status> {
    let consistency_check = AppendEntriesRequest {
        vote,
        prev_log_id: snapshot.meta.last_log_id,
        entries: Vec::new(),
        leader_commit: None,
    };
    // A conflict is the usual result. The installation itself refuses an outdated vote.
    let _result = raft
        .append_entries(consistency_check)
        .await
        .map_err(fatal)?;
    raft.install_full_snapshot(vote, snapshot)
        .await
        .map_err(fatal)
}

/// The gRPC service for all Raft groups of this node.
#[derive(Clone)]
pub(crate) struct Service {
    groups: Groups,
}

impl Service {
    pub(crate) fn new(groups: Groups) -> Self {
        Self { groups }
    }

    fn group(&self, metadata: &MetadataMap) -> Result<Group, Status> {
        let name = envelope::group(metadata)?;
        let group = self.groups.named(name);
        group.ok_or_else(|| Status::not_found(format!("this node has no group {name}")))
    }

    /// Checks that an RPC is addressed to this node, and returns its Raft group and sender.
    fn addressed(&self, metadata: &MetadataMap) -> Result<(Arc<Core>, NodeId), Status> {
        let core = self.group(metadata)?.core;
        let from = core.local.check(metadata)?;
        Ok((core, from))
    }
}

fn fatal(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("the group stopped on this node: {error}"))
}

#[tonic::async_trait]
impl Consensus for Service {
    type AppendStream = BoxStream<'static, Result<proto::AppendResponse, Status>>;
    type ProposeStream = BoxStream<'static, Result<proto::ProposeResponse, Status>>;

    async fn append(
        &self,
        request: Request<Streaming<proto::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let (core, from) = self.addressed(request.metadata())?;
        let receiver = Arc::clone(&core);
        // One flag per request in openraft's pipeline, which bounds their number.
        let (flag, flags) = std::sync::mpsc::channel();
        let requests = tokio_stream::StreamExt::map_while(request.into_inner(), move |request| {
            let request = request.ok()?;
            flag.send(request.is_commit_only).ok()?;
            receiver.has_heard_leader.store(true, Ordering::Relaxed);
            AppendEntriesRequest::<TypeConfig>::try_from(request)
                .inspect_err(|error| tracing::warn!(peer = %from, %error, "this node refused log entries from another node; check that both are of one cluster and version"))
                .ok()
        });
        let results = core.raft.stream_append(requests);
        let results = results.filter(move |result| {
            let is_commit_only = flags.try_recv() == Ok(true);
            std::future::ready(!(is_commit_only && matches!(result, Ok(Ok(_)))))
        });
        let responses = results.map(|result| result.map(append_response).map_err(fatal));
        Ok(Response::new(responses.boxed()))
    }

    async fn vote(
        &self,
        request: Request<proto::VoteRequest>,
    ) -> Result<Response<proto::VoteResponse>, Status> {
        let (core, _) = self.addressed(request.metadata())?;
        let request = request.into_inner().try_into()?;
        let response = core.raft.vote(request).await.map_err(fatal)?;
        Ok(Response::new(response.into()))
    }

    async fn pre_vote(
        &self,
        request: Request<proto::VoteRequest>,
    ) -> Result<Response<proto::VoteResponse>, Status> {
        let (core, _) = self.addressed(request.metadata())?;
        let request = request.into_inner().try_into()?;
        let response = core.raft.pre_vote(request).await.map_err(fatal)?;
        Ok(Response::new(response.into()))
    }

    async fn transfer_leader(
        &self,
        request: Request<proto::TransferRequest>,
    ) -> Result<Response<proto::TransferResponse>, Status> {
        let (core, _) = self.addressed(request.metadata())?;
        let request = request.into_inner().try_into()?;
        let transferred = core.raft.handle_transfer_leader(request).await;
        let refused = match transferred.map_err(fatal)? {
            Ok(()) => String::new(),
            Err(error) => error.to_string(),
        };
        Ok(Response::new(proto::TransferResponse { refused }))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<proto::SnapshotChunk>>,
    ) -> Result<Response<proto::SnapshotResponse>, Status> {
        let (core, from) = self.addressed(request.metadata())?;
        let Ok(_one_at_a_time) = core.receiving.try_lock() else {
            return Err(Status::unavailable("snapshot transfer already in progress"));
        };
        let (header, data) =
            receive_snapshot(request.into_inner(), core.config.snapshot_bytes_max).await?;
        let (vote, meta) = header.into_parts()?;
        tracing::info!(peer = %from, bytes = data.len(), "snapshot received");
        let snapshot = Snapshot {
            meta,
            snapshot: data.freeze(),
        };
        let installed = install(&core.raft, vote, snapshot).await?;
        Ok(Response::new(installed.into()))
    }

    async fn propose(
        &self,
        request: Request<Streaming<proto::ProposeRequest>>,
    ) -> Result<Response<Self::ProposeStream>, Status> {
        let (core, from) = self.addressed(request.metadata())?;
        let (responses, stream) = mpsc::channel(FORWARDED_MAX);
        tokio::spawn(serve_forwarded(core, from, request.into_inner(), responses));
        Ok(Response::new(ReceiverStream::new(stream).boxed()))
    }

    async fn read_index(
        &self,
        request: Request<proto::ReadIndexRequest>,
    ) -> Result<Response<proto::ReadIndexResponse>, Status> {
        let (core, from) = self.addressed(request.metadata())?;
        let index = confirmed_index(&core.raft, core.config.call_timeout).await?;
        core.network.demand.raise(from, index);
        Ok(Response::new(proto::ReadIndexResponse { index }))
    }

    async fn expedite(
        &self,
        request: Request<proto::ExpediteRequest>,
    ) -> Result<Response<proto::ExpediteResponse>, Status> {
        let (core, from) = self.addressed(request.metadata())?;
        core.network.demand.expedite(from);
        Ok(Response::new(proto::ExpediteResponse {}))
    }
}

fn append_response(
    result: Result<Option<crate::types::LogId>, AppendError<TypeConfig>>,
) -> proto::AppendResponse {
    let result = match result {
        Ok(id) => AppendResult::Matched(proto::Matched {
            id: id.map(Into::into),
        }),
        Err(AppendError::Conflict { log_id, .. }) => AppendResult::Conflict(log_id.into()),
        Err(AppendError::HigherVote(vote)) => AppendResult::HigherVote(vote.into()),
    };
    proto::AppendResponse {
        result: Some(result),
    }
}

async fn receive_snapshot(
    mut chunks: Streaming<proto::SnapshotChunk>,
    bytes_max: u64,
) -> Result<(proto::SnapshotHeader, BytesMut), Status> {
    let malformed = || Status::invalid_argument("snapshot does not match its header");
    let Some(Part::Header(header)) = next_part(&mut chunks).await? else {
        return Err(malformed());
    };
    if header.length > bytes_max {
        return Err(Status::resource_exhausted(format!(
            "snapshot has {} bytes, at most {bytes_max} are accepted",
            header.length
        )));
    }
    let length = usize::try_from(header.length).map_err(|_| malformed())?;
    let mut data = BytesMut::with_capacity(length.min(SNAPSHOT_RESERVE));
    while let Some(part) = next_part(&mut chunks).await? {
        let Part::Data(chunk) = part else {
            return Err(malformed());
        };
        if chunk.len() > length - data.len() {
            return Err(malformed());
        }
        data.extend_from_slice(&chunk);
    }
    if data.len() < length {
        return Err(malformed());
    }
    Ok((header, data))
}

async fn next_part(chunks: &mut Streaming<proto::SnapshotChunk>) -> Result<Option<Part>, Status> {
    match timeout(CHUNK_TIMEOUT, chunks.message()).await {
        Ok(chunk) => Ok(chunk?.and_then(|chunk| chunk.part)),
        Err(_) => Err(Status::deadline_exceeded(
            "timed out waiting for a snapshot chunk",
        )),
    }
}

/// Appends a follower's forwarded batches in order, and responds with each outcome.
async fn serve_forwarded(
    core: Arc<Core>,
    from: NodeId,
    mut requests: Streaming<proto::ProposeRequest>,
    responses: mpsc::Sender<Result<proto::ProposeResponse, Status>>,
) {
    let mut stop = core.stop.subscribe();
    let mut in_flight = FuturesUnordered::new();
    let mut open = true;
    let mut unsent = Vec::new();
    let mut send_at = None;
    while open || !in_flight.is_empty() || !unsent.is_empty() {
        let done = tokio::select! {
            biased;
            () = stopped(&mut stop) => return,
            () = responses.closed() => return,
            () = sleep_until(send_at) => None,
            Some(done) = in_flight.next(), if !in_flight.is_empty() => Some(done),
            request = requests.message(), if open && in_flight.len() < FORWARDED_MAX => {
                let Ok(Some(request)) = request else {
                    open = false;
                    continue;
                };
                let sequence = request.sequence;
                match admit(&core, from, &request) {
                    Ok(()) => {
                        let outcome = enqueue(&core.appender, from, request.commands, request.may_wait).await;
                        in_flight.push(async move { (sequence, outcome.await) });
                        continue;
                    }
                    Err(reason) => Some((sequence, AppendOutcome::Invalid(reason))),
                }
            }
        };
        let is_applied = matches!(done, Some((_, AppendOutcome::Applied)));
        unsent.extend(done);
        if is_applied {
            send_at.get_or_insert_with(|| next_aligned_tick(APPLIED_INTERVAL));
            continue;
        }
        send_at = None;
        for (sequence, outcome) in unsent.drain(..) {
            if responses
                .send(Ok(respond(sequence, outcome)))
                .await
                .is_err()
            {
                return;
            }
        }
    }
}

/// Validates the sender, size and encoding of a forwarded batch.
fn admit(core: &Core, from: NodeId, request: &proto::ProposeRequest) -> Result<(), String> {
    let metrics = core.raft.server_metrics();
    if metrics
        .borrow_watched()
        .membership_config
        .get_node(&from)
        .is_none()
    {
        return Err(format!("node {from} is not a member of the cluster"));
    }
    if request.commands.is_empty() || request.commands.len() > BATCH_COMMANDS_MAX {
        return Err(format!("batch of {} commands", request.commands.len()));
    }
    let size: usize = request.commands.iter().map(Bytes::len).sum();
    if size > BATCH_BYTES + COMMAND_MAX {
        return Err(format!("batch of {size} bytes"));
    }
    for command in &request.commands {
        decode_entry(command).map_err(|error| error.to_string())?;
    }
    Ok(())
}

fn respond(sequence: u64, outcome: AppendOutcome) -> proto::ProposeResponse {
    let (outcome, reason) = match outcome {
        AppendOutcome::Applied => (Outcome::Applied, String::new()),
        AppendOutcome::Refused => (Outcome::Refused, String::new()),
        AppendOutcome::Unknown => (Outcome::Unknown, String::new()),
        AppendOutcome::Invalid(reason) => (Outcome::Invalid, reason),
    };
    proto::ProposeResponse {
        sequence,
        outcome: outcome.into(),
        reason,
    }
}

#[tonic::async_trait]
impl Membership for Service {
    async fn hello(
        &self,
        request: Request<proto::HelloRequest>,
    ) -> Result<Response<proto::HelloResponse>, Status> {
        let core = self.group(request.metadata())?.core;
        Ok(Response::new(proto::HelloResponse {
            node: core.config.node.0,
            cluster: core
                .local
                .cluster
                .id()
                .map(|id| id.to_string())
                .unwrap_or_default(),
            clock_ms: core.config.clock.now().0,
            leader_address: core.leader_address(),
            incarnation: core.local.incarnation,
            started_at_ms: core.started_at.0,
            generation: core.generation.get(),
        }))
    }

    async fn inspect(
        &self,
        request: Request<proto::InspectRequest>,
    ) -> Result<Response<proto::InspectResponse>, Status> {
        let core = self.group(request.metadata())?.core;
        let asking = NodeId(request.into_inner().node);
        Ok(Response::new(core.describe_to(asking).await))
    }

    async fn join(
        &self,
        request: Request<proto::JoinRequest>,
    ) -> Result<Response<proto::ChangeResponse>, Status> {
        let core = self.group(request.metadata())?.core;
        Ok(Response::new(core.add_member(request.into_inner()).await))
    }

    async fn change(
        &self,
        request: Request<proto::ChangeRequest>,
    ) -> Result<Response<proto::ChangeResponse>, Status> {
        let (core, _) = self.addressed(request.metadata())?;
        let change = request.into_inner().change;
        let change = change.ok_or_else(|| Status::invalid_argument("empty change request"))?;
        let done = core.change(change).await;
        Ok(Response::new(core.respond(done)))
    }
}

#[cfg(test)]
mod tests {
    use openraft::entry::RaftEntry as _;
    use openraft::vote::RaftLeaderId as _;

    use super::*;
    use crate::types::{Entry, LeaderId, LogId, SnapshotMeta, StoredMembership};
    use crate::{Channels, GroupConfig, Tls};

    #[tokio::test]
    async fn interrupted_snapshot_installation_keeps_the_entries_before_the_conflict() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let config = GroupConfig::new(NodeId(1), "127.0.0.1:1", folder.path().to_owned());
        let channels = Channels::new(Tls::from_secrets("a secret of the tests", &[]));
        let start = || Group::start(config.clone(), channels.clone());
        let leader = NodeId(2);
        let id = |term, index| LogId::new(LeaderId::new(term, leader), index);

        let follower = start().await.expect("starts");
        let ten_entries = AppendEntriesRequest {
            vote: Vote::new_committed(1, leader),
            prev_log_id: None,
            entries: (0..10)
                .map(|index| Entry::new_blank(id(1, index)))
                .collect(),
            leader_commit: Some(id(1, 2)),
        };
        let raft = &follower.core.raft;
        let appended = raft.append_entries(ten_entries).await;
        assert!(appended.expect("runs").is_ok());

        // The state machine refuses empty data, so the group stops before the snapshot is durable.
        let snapshot = Snapshot {
            meta: SnapshotMeta {
                last_log_id: Some(id(2, 8)),
                last_membership: StoredMembership::default(),
            },
            snapshot: Bytes::new(),
        };
        let installed = install(raft, Vote::new_committed(2, leader), snapshot).await;
        assert!(installed.is_err());
        follower.shutdown().await;
        drop(follower);

        let restarted = start().await.expect("starts");
        assert_eq!(restarted.status().last_log, Some(7));
    }
}
