//! The gRPC client side of openraft's network interface.
//!
//! openraft creates one [`Connection`] per peer and purpose, all backed by [`crate::channels`].
//! Replication uses one pipelined stream per peer. Heartbeats, votes and leadership transfers use a
//! second connection, so they never queue behind appends. Snapshot chunks use a third. Every RPC
//! has a timeout and each peer has its own task, so a slow peer delays no other.

use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::pin::pin;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use bytes::Bytes;
use flotilla_model::id::NodeId;
use futures_util::{Stream, StreamExt, stream};
use openraft::errors::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::{
    Backoff, RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential,
};
use openraft::raft::{
    AppendEntriesRequest, AppendError, SnapshotResponse, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{EntryPayload, OptionalSend};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::channels::{Channels, Lane};
use crate::demand::{Demand, Need, Throttle};
use crate::envelope::Local;
use crate::proto;
use crate::proto::consensus_client::ConsensusClient;
use crate::tls::PeerChannel;
use crate::types::{LogId, Member, Snapshot, TypeConfig, Vote};

/// Maximum number of unacknowledged appends per peer.
const APPENDS_IN_FLIGHT_MAX: usize = 32;
/// Maximum bytes of commands in flight to one peer. Replication to that peer pauses at this limit.
const APPEND_BYTES_IN_FLIGHT: usize = 8 << 20;
/// Size of the chunks in which a Raft snapshot is sent, in bytes.
const SNAPSHOT_CHUNK: usize = 256 << 10;
/// Maximum gRPC message size between nodes, in bytes. It fits a full append request of the largest
/// commands.
pub(crate) const MESSAGE_MAX: usize = 32 << 20;
/// Initial and maximum retry delay for an unreachable peer.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(250));

/// A peer that has been unreachable this long gets heartbeats only after the longest [`BACKOFF`].
/// Each would open a connection, while the survivors need their CPU time for a takeover.
const DOWN_AFTER: Duration = Duration::from_secs(1);

/// How long a member's answer at another address overrides its record. The member may move again.
const CORRECTION_LIFETIME: Duration = Duration::from_secs(10);

/// Timeouts for RPCs between members.
#[derive(Clone, Debug)]
pub(crate) struct Timeouts {
    /// Timeout for unary RPCs and for opening a stream.
    pub(crate) call: Duration,
    /// Timeout for a heartbeat's acknowledgement. The next heartbeat waits for it, so it must end before
    /// the follower's election timer, which adds the leader's lease to the election timeout.
    pub(crate) heartbeat: Duration,
    /// How long a follower whose election timer has fired still waits for its leader.
    pub(crate) pre_vote_delay: Duration,
    /// Timeout for an append's acknowledgement, including the peer's disk write.
    pub(crate) append: Duration,
    /// Timeout for a whole Raft snapshot transfer.
    pub(crate) snapshot: Duration,
}

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;
type AppendResult = Result<Option<LogId>, AppendError<TypeConfig>>;

/// Makes connections to the members of one Raft group.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) local: Local,
    pub(crate) channels: Channels,
    pub(crate) timeouts: Arc<Timeouts>,
    pub(crate) addresses: Addresses,
    pub(crate) demand: Arc<Demand>,
}

/// The current address of each member, updated by the membership watcher. RPCs look addresses up
/// here, because openraft does not recreate a connection when an address changes.
#[derive(Clone, Default)]
pub(crate) struct Addresses {
    members: Arc<RwLock<BTreeMap<NodeId, Member>>>,
    corrections: Arc<RwLock<BTreeMap<NodeId, Correction>>>,
}

/// A member's outdated record, the address at which it has answered, and when that expires.
type Correction = (Member, String, Instant);

impl Addresses {
    /// Replaces the table with `members`.
    pub(crate) fn set<'a>(&self, members: impl Iterator<Item = (&'a NodeId, &'a Member)>) {
        let fresh = members.map(|(id, member)| (*id, member.clone())).collect();
        *self.members.write().unwrap_or_else(PoisonError::into_inner) = fresh;
    }

    /// Uses `address` for a member until its record differs from `recorded`.
    pub(crate) fn correct(&self, member: NodeId, recorded: Member, address: String) {
        let mut corrections = self
            .corrections
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        corrections.insert(
            member,
            (recorded, address, Instant::now() + CORRECTION_LIFETIME),
        );
    }

    /// Returns the current address of `member`, falling back to the address in `known`.
    pub(crate) fn of(&self, member: NodeId, known: &Member) -> String {
        let members = self.members.read().unwrap_or_else(PoisonError::into_inner);
        let current = members.get(&member);
        // Ignore the new address if the node id now belongs to a node with a different data
        // directory.
        let current = current.filter(|current| current.incarnation == known.incarnation);
        let current = current.unwrap_or(known);
        let corrections = self
            .corrections
            .read()
            .unwrap_or_else(PoisonError::into_inner);
        let correction = corrections
            .get(&member)
            .filter(|(recorded, _, until)| recorded == current && Instant::now() < *until);
        correction
            .map_or(&current.address, |(_, address, _)| address)
            .clone()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Replication,
    Heartbeat,
    Snapshot,
}

/// openraft's client for one peer and one [`Purpose`].
pub(crate) struct Connection {
    network: Network,
    target: NodeId,
    member: Member,
    purpose: Purpose,
    /// The gRPC stream to reuse for the next heartbeat. Set only if the follower accepted the
    /// previous heartbeat.
    heartbeats: Option<AppendStream>,
    outage: Outage,
}

/// When the first and the newest of consecutive heartbeats found a peer unreachable.
#[derive(Default)]
struct Outage(Option<(Instant, Instant)>);

impl Outage {
    fn record(&mut self, now: Instant, is_unreachable: bool) {
        self.0 = is_unreachable.then(|| (self.0.map_or(now, |(first, _)| first), now));
    }

    fn allows_attempt(&self, now: Instant, backoff: Duration) -> bool {
        self.0
            .is_none_or(|(first, newest)| newest < first + DOWN_AFTER || now >= newest + backoff)
    }
}

/// Both directions of an `Append` RPC.
struct AppendStream {
    outgoing: mpsc::Sender<proto::AppendRequest>,
    responses: Streaming<proto::AppendResponse>,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: NodeId, member: &Member) -> Connection {
        self.connection(target, member, Purpose::Replication)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, member: &Member) -> Connection {
        self.connection(target, member, Purpose::Heartbeat)
    }

    async fn new_snapshot_client(&mut self, target: NodeId, member: &Member) -> Connection {
        self.connection(target, member, Purpose::Snapshot)
    }
}

impl Network {
    fn connection(&self, target: NodeId, member: &Member, purpose: Purpose) -> Connection {
        Connection {
            network: self.clone(),
            target,
            member: member.clone(),
            purpose,
            heartbeats: None,
            outage: Outage::default(),
        }
    }

    /// A client of the consensus service at `address`.
    pub(crate) fn client(
        &self,
        address: &str,
        lane: Lane,
    ) -> Result<ConsensusClient<PeerChannel>, Status> {
        let channel = self
            .channels
            .get(address, lane)
            .map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(ConsensusClient::new(channel)
            .max_decoding_message_size(MESSAGE_MAX)
            .max_encoding_message_size(MESSAGE_MAX))
    }
}

/// Awaits an RPC with a timeout.
pub(crate) async fn with_timeout<T>(
    deadline: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Status> {
    match tokio::time::timeout(deadline, call).await {
        Ok(result) => result.map(Response::into_inner),
        Err(_) => Err(Status::deadline_exceeded(format!(
            "no response within {deadline:?}"
        ))),
    }
}

impl Connection {
    fn client(&self) -> Result<ConsensusClient<PeerChannel>, Status> {
        let lane = match self.purpose {
            Purpose::Replication => Lane::Consensus,
            Purpose::Heartbeat => Lane::Heartbeat,
            Purpose::Snapshot => Lane::Bulk,
        };
        self.client_on(lane)
    }

    fn client_on(&self, lane: Lane) -> Result<ConsensusClient<PeerChannel>, Status> {
        let address = self.network.addresses.of(self.target, &self.member);
        self.network.client(&address, lane)
    }

    fn request<T>(&self, body: T) -> Request<T> {
        self.network.local.request(self.target, &self.member, body)
    }

    fn failed(&self, action: RPCTypes, timeout: Duration, status: &Status) -> RPCError<TypeConfig> {
        match status.code() {
            Code::DeadlineExceeded => Timeout {
                action,
                id: self.network.local.node,
                target: self.target,
                timeout,
            }
            .into(),
            Code::Cancelled => NetworkError::new(status).into(),
            _ => Unreachable::from_string(format!("{:?}: {}", status.code(), status.message()))
                .into(),
        }
    }

    async fn open(&self, first: AppendEntriesRequest<TypeConfig>) -> Result<AppendStream, Status> {
        let mut client = self.client()?;
        let (outgoing, body) = mpsc::channel(APPENDS_IN_FLIGHT_MAX);
        // This send cannot fail: the channel is empty and `body` is its receiver.
        let _ = outgoing.send(first.into()).await;
        let opening = client.append(self.request(ReceiverStream::new(body)));
        let responses = with_timeout(self.network.timeouts.call, opening).await?;
        Ok(AppendStream {
            outgoing,
            responses,
        })
    }

    /// Sends a heartbeat, reusing the stream to save headers. A failed or
    /// cancelled heartbeat drops the stream, so a late response cannot acknowledge a later
    /// heartbeat.
    async fn heartbeat(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendResult, Status> {
        let mut stream = match self.heartbeats.take() {
            Some(stream) => {
                // Ignore a send error: if the stream has closed, reading the response reports the
                // cause.
                let _ = stream.outgoing.send(request.into()).await;
                stream
            }
            None => self.open(request).await?,
        };
        let result = append_result(stream.responses.message().await?)?;
        self.heartbeats = result.is_ok().then_some(stream);
        Ok(result)
    }

    /// Waits for the first request, then opens the replication stream. Yields the responses in
    /// order.
    ///
    /// After a failure, openraft backs off by delaying its next request. Connecting earlier would
    /// bypass that backoff.
    async fn pipeline<S>(
        &mut self,
        mut requests: S,
    ) -> RpcResult<stream::BoxStream<'_, RpcResult<AppendResult>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let need = self.network.demand.watch(self.target);
        let Some(first) = requests.next().await else {
            return Ok(stream::empty().boxed());
        };
        let timeouts = Arc::clone(&self.network.timeouts);
        let failed =
            |status: &Status| self.failed(RPCTypes::AppendEntries, timeouts.append, status);
        let mut in_flight = VecDeque::with_capacity(APPENDS_IN_FLIGHT_MAX);
        in_flight.push_back(InFlight::new(&first));
        let AppendStream {
            outgoing,
            responses,
        } = self.open(first).await.map_err(|status| failed(&status))?;
        let pipeline = Pipeline {
            requests: Some(requests),
            outgoing: Some(outgoing),
            responses,
            in_flight,
            deadline: timeouts.append,
            need,
            throttle: Throttle::default(),
            commit: None,
        };
        let this = &*self;
        Ok(stream::unfold(Some(pipeline), move |pipeline| async move {
            let mut pipeline = pipeline?;
            match pipeline.next().await? {
                Ok(result) => {
                    let last = result.is_err();
                    Some((Ok(result), (!last).then_some(pipeline)))
                }
                Err(status) => {
                    let error = this.failed(RPCTypes::AppendEntries, pipeline.deadline, &status);
                    Some((Err(error), None))
                }
            }
        })
        .boxed())
    }
}

/// A replication stream to one peer. It pulls append requests from openraft only when polled. No
/// background task can therefore consume requests after the stream is dropped.
struct Pipeline<S> {
    requests: Option<S>,
    outgoing: Option<mpsc::Sender<proto::AppendRequest>>,
    responses: Streaming<proto::AppendResponse>,
    in_flight: VecDeque<InFlight>,
    deadline: Duration,
    need: watch::Receiver<Need>,
    throttle: Throttle,
    /// An unsent request without entries. Any later request replaces it.
    commit: Option<AppendEntriesRequest<TypeConfig>>,
}

/// An unacknowledged append.
struct InFlight {
    sent: Instant,
    bytes: usize,
}

impl InFlight {
    fn new(request: &AppendEntriesRequest<TypeConfig>) -> Self {
        let bytes = request.entries.iter().map(|entry| match &entry.payload {
            EntryPayload::Normal(batch) => batch.size(),
            _ => 0,
        });
        Self {
            sent: Instant::now(),
            bytes: bytes.sum(),
        }
    }
}

impl<S> Pipeline<S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    /// Returns the next response, or `None` once the requests have ended and all are answered.
    async fn next(&mut self) -> Option<Result<AppendResult, Status>> {
        loop {
            let now = Instant::now();
            let need = *self.need.borrow_and_update();
            if (self.requests.is_none() || !self.throttle.holds_commit(now, need))
                && let Some(commit) = self.commit.take()
                && let Err(status) = self.send(commit).await
            {
                return Some(Err(status));
            }
            let paused_until = self.throttle.paused_until(now, need);
            if self.requests.is_none() {
                // Close the request stream, because no further appends will be sent.
                self.outgoing = None;
                if self.in_flight.is_empty() {
                    return None;
                }
            }
            let overdue = self
                .in_flight
                .front()
                .map(|first| first.sent + self.deadline);
            let bytes: usize = self.in_flight.iter().map(|append| append.bytes).sum();
            let has_capacity =
                self.in_flight.len() < APPENDS_IN_FLIGHT_MAX && bytes < APPEND_BYTES_IN_FLIGHT;
            tokio::select! {
                biased;
                response = self.responses.message() => return Some(self.handle_response(response)),
                () = sleep_until(overdue) => {
                    return Some(Err(Status::deadline_exceeded("append timed out")));
                }
                request = next(&mut self.requests), if has_capacity && paused_until.is_none() => match request {
                    None => self.requests = None,
                    Some(request) if request.entries.is_empty() => self.commit = Some(request),
                    Some(request) => if let Err(status) = self.send(request).await {
                        return Some(Err(status));
                    },
                },
                Ok(()) = self.need.changed(), if paused_until.is_some() || self.commit.is_some() => {}
                () = sleep_until(paused_until) => {}
            }
        }
    }

    /// Sends a request after the stream's first. Only one with entries awaits a response.
    async fn send(&mut self, request: AppendEntriesRequest<TypeConfig>) -> Result<(), Status> {
        let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
        let last = request
            .entries
            .last()
            .map(|entry| entry.log_id)
            .or(request.prev_log_id);
        self.throttle
            .sent(Instant::now(), index(last), index(request.leader_commit));
        self.commit = None;
        let is_commit_only = request.entries.is_empty();
        if !is_commit_only {
            self.in_flight.push_back(InFlight::new(&request));
        }
        if let Some(outgoing) = &self.outgoing {
            let sending = outgoing.send(proto::AppendRequest {
                is_commit_only,
                ..request.into()
            });
            // Ignore a closed stream, because its responses end with the cause.
            let _ = tokio::time::timeout(self.deadline, sending)
                .await
                .map_err(|_| Status::deadline_exceeded("the peer reads no appends"))?;
        }
        Ok(())
    }

    fn handle_response(
        &mut self,
        response: Result<Option<proto::AppendResponse>, Status>,
    ) -> Result<AppendResult, Status> {
        self.in_flight.pop_front();
        append_result(response?)
    }
}

async fn next<S: Stream + Unpin>(stream: &mut Option<S>) -> Option<S::Item> {
    match stream {
        Some(stream) => stream.next().await,
        None => std::future::pending().await,
    }
}

/// Sleeps until `deadline`, or forever if there is none.
pub(crate) async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

fn append_result(response: Option<proto::AppendResponse>) -> Result<AppendResult, Status> {
    use proto::append_response::Result as Wire;
    let response = response.ok_or_else(|| Status::unavailable("peer ended the stream"))?;
    match response.result {
        Some(Wire::Matched(matched)) => Ok(Ok(matched.id.map(Into::into))),
        Some(Wire::Conflict(id)) => Ok(Err(AppendError::Conflict {
            log_id: id.into(),
            hint: None,
        })),
        Some(Wire::HigherVote(vote)) => Ok(Err(AppendError::HigherVote(vote.into()))),
        None => Err(Status::data_loss("append response without result")),
    }
}

impl RaftNetworkV2<TypeConfig> for Connection {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult<AppendResult> {
        // openraft proposes one heartbeat interval, but accepts a later response. Without it, no read is confirmed.
        let deadline = self.network.timeouts.heartbeat;
        if !self.outage.allows_attempt(Instant::now(), BACKOFF.1) {
            return Err(Unreachable::from_string("the peer is down").into());
        }
        let call = async { self.heartbeat(request).await.map(Response::new) };
        let result = with_timeout(deadline, call).await;
        let result =
            result.map_err(|status| self.failed(RPCTypes::AppendEntries, deadline, &status));
        let is_unreachable = matches!(result, Err(RPCError::Unreachable(_)));
        self.outage.record(Instant::now(), is_unreachable);
        result
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> openraft::base::BoxFuture<
        's,
        RpcResult<openraft::base::BoxStream<'s, RpcResult<AppendResult>>>,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        if self.purpose == Purpose::Heartbeat {
            return stream_append_sequential(self, input, option);
        }
        Box::pin(self.pipeline(input))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let deadline = option.soft_ttl();
        let call = async {
            let request = self.request(proto::VoteRequest::from(request));
            let response =
                with_timeout(deadline, self.client_on(Lane::Heartbeat)?.vote(request)).await?;
            response.try_into()
        };
        call.await
            .map_err(|status: Status| self.failed(RPCTypes::Vote, deadline, &status))
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        // After a pause of the whole host, all election timers fire at once. The leader's next heartbeat
        // then makes the voters refuse, and spares them an election between two candidates.
        tokio::time::sleep(self.network.timeouts.pre_vote_delay).await;
        let deadline = option.soft_ttl();
        let call = async {
            let request = self.request(proto::VoteRequest::from(request));
            let response =
                with_timeout(deadline, self.client_on(Lane::Heartbeat)?.pre_vote(request)).await?;
            response.try_into()
        };
        call.await
            .map_err(|status: Status| self.failed(RPCTypes::Vote, deadline, &status))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let deadline = self.network.timeouts.snapshot;
        let mut cancel = pin!(cancel);
        let call = async {
            let chunks = self.request(stream::iter(chunks(vote, snapshot)));
            let response = with_timeout(deadline, self.client()?.install_snapshot(chunks)).await?;
            response.try_into()
        };
        tokio::select! {
            closed = &mut cancel => Err(closed.into()),
            result = call => result.map_err(|status: Status| {
                self.failed(RPCTypes::InstallSnapshot, deadline, &status).into()
            }),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        let deadline = option.soft_ttl();
        let wire = self.request(proto::TransferRequest::from(&request));
        let call = async {
            let mut client = self.client_on(Lane::Heartbeat)?;
            with_timeout(deadline, client.transfer_leader(wire)).await
        };
        match call.await {
            Ok(response) if response.refused.is_empty() => Ok(Ok(())),
            Ok(response) => {
                tracing::warn!(
                    peer = %self.target,
                    reason = response.refused,
                    "the chosen voter refused the leadership; this node stays leader"
                );
                // Any error variant will do: openraft only distinguishes success from failure.
                Ok(Err(TransferLeaderError::LogNotFlushed {
                    expected: request.last_log_id().copied(),
                    actual: None,
                }))
            }
            Err(status) => Err(self.failed(RPCTypes::TransferLeader, deadline, &status)),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new((0..).map(|try_number: u32| {
            (BACKOFF.0.saturating_mul(1 << try_number.min(10))).min(BACKOFF.1)
        })))
    }
}

/// Splits a Raft snapshot into a header message and data chunks.
fn chunks(vote: Vote, snapshot: Snapshot) -> impl Iterator<Item = proto::SnapshotChunk> + Send {
    use proto::snapshot_chunk::Part;
    let data = snapshot.snapshot;
    let length = data.len();
    let header = proto::SnapshotHeader::new(
        vote,
        &snapshot.meta,
        u64::try_from(length).unwrap_or(u64::MAX),
    );
    let bodies = (0..length)
        .step_by(SNAPSHOT_CHUNK)
        .map(move |start| Part::Data(data.slice(start..length.min(start + SNAPSHOT_CHUNK))));
    std::iter::once(Part::Header(header))
        .chain(bodies)
        .map(|part| proto::SnapshotChunk { part: Some(part) })
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::path::Path;
    use std::sync::atomic::{AtomicU32, Ordering};

    use flotilla_storage::{Identity, Storage};
    use futures_util::FutureExt;

    use super::*;
    use crate::channels::Dialer;
    use crate::config::GroupConfig;
    use crate::envelope::Cluster;
    use crate::types::SnapshotMeta;

    #[test]
    fn heartbeats_to_an_unreachable_peer_back_off_after_a_second_and_until_it_answers() {
        let start = Instant::now();
        let mut outage = Outage::default();
        let mut attempts = Vec::new();
        for ms in (0..=2_100).step_by(100) {
            let now = start + Duration::from_millis(ms);
            if outage.allows_attempt(now, BACKOFF.1) {
                outage.record(now, ms < 1_700);
                attempts.push(ms);
            }
        }
        assert_eq!(
            attempts[9..],
            [900, 1_000, 1_300, 1_600, 1_900, 2_000, 2_100]
        );
    }

    /// Returns a connection to a peer that refuses it after `delay`, and the count of its attempts.
    fn refused_connection(
        folder: &Path,
        purpose: Purpose,
        delay: Duration,
    ) -> (Connection, Arc<AtomicU32>) {
        let identity = Identity {
            cluster: None,
            node: 1,
        };
        let storage = Storage::open(folder, identity).expect("opens");
        let calls = Arc::new(AtomicU32::new(0));
        let counted = Arc::clone(&calls);
        let dialer: Dialer = Arc::new(move |_| {
            counted.fetch_add(1, Ordering::Relaxed);
            Box::pin(async move {
                tokio::time::sleep(delay).await;
                Err(io::ErrorKind::ConnectionRefused.into())
            })
        });
        let network = Network {
            local: Local {
                node: NodeId(1),
                group: Arc::from("region-default"),
                incarnation: 1,
                cluster: Cluster::new(storage),
            },
            channels: Channels::with_dialer(dialer),
            timeouts: Arc::new(GroupConfig::new(NodeId(1), "n1:1", folder).timeouts()),
            addresses: Addresses::default(),
            demand: Arc::default(),
        };
        let member = Member {
            address: "n2:1".to_owned(),
            incarnation: 2,
        };
        (network.connection(NodeId(2), &member, purpose), calls)
    }

    fn empty_append() -> AppendEntriesRequest<TypeConfig> {
        AppendEntriesRequest {
            vote: Vote::new_committed(1, NodeId(1)),
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn heartbeat_waits_longer_than_its_interval_but_not_until_the_follower_campaigns() {
        for (delay_ms, times_out) in [(250, false), (350, true)] {
            let folder = tempfile::tempdir().expect("a temporary folder");
            let delay = Duration::from_millis(delay_ms);
            let (mut connection, _) = refused_connection(folder.path(), Purpose::Heartbeat, delay);
            let interval = RPCOption::new(Duration::from_millis(50));
            let result = connection.append_entries(empty_append(), interval).await;
            let has_timed_out = matches!(result, Err(RPCError::Timeout(_)));
            assert_eq!(has_timed_out, times_out, "{result:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn raft_client_does_not_dial_another_node_until_it_sends_the_first_rpc() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let (mut connection, calls) =
            refused_connection(folder.path(), Purpose::Replication, Duration::ZERO);
        let (requests, waiting) = mpsc::channel(1);
        let mut opening = Box::pin(connection.pipeline(ReceiverStream::new(waiting)));
        for _ in 0..100 {
            assert!((&mut opening).now_or_never().is_none(), "no request came");
            tokio::task::yield_now().await;
        }
        assert_eq!(calls.load(Ordering::Relaxed), 0);
        requests
            .send(empty_append())
            .await
            .expect("receiver is open");
        let refused = opening.await.err();
        assert!(
            matches!(refused, Some(RPCError::Unreachable(_))),
            "{refused:?}"
        );
        assert_eq!(calls.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn raft_snapshot_chunks_reassemble_to_the_original_bytes() {
        let bytes: Vec<u8> = (0..SNAPSHOT_CHUNK * 2 + 17).map(|n| n as u8).collect();
        let snapshot = Snapshot {
            meta: SnapshotMeta::default(),
            snapshot: Bytes::from(bytes.clone()),
        };
        let vote = Vote::new_committed(1, NodeId(1));
        let mut joined = Vec::new();
        let mut headers = 0;
        for chunk in chunks(vote, snapshot) {
            match chunk.part.expect("never empty") {
                proto::snapshot_chunk::Part::Header(header) => {
                    assert_eq!(header.length, bytes.len() as u64);
                    headers += 1;
                }
                proto::snapshot_chunk::Part::Data(data) => joined.extend_from_slice(&data),
            }
        }
        assert_eq!(headers, 1);
        assert_eq!(joined, bytes);
    }
}
