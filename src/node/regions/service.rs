//! Server side of the RPCs between regions. Every node runs it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_model::State;
use flotilla_model::agent::AgentCommand;
use flotilla_model::command::{Command, Rejection};
use flotilla_model::encoding::{decode_entry, encode_batch, encode_reply};
use flotilla_model::export::Key;
use flotilla_model::holders::RoomHash;
use flotilla_model::id::{NodeId, Region, Revision};
use flotilla_model::region::RegionCommand;
use flotilla_raft::ProposeError;
use flotilla_raft::interval::next_aligned_tick;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use tracing::info;

use super::{CALL_TIMEOUT, Remote, encode};
use crate::mesh::proto;
use crate::mesh::proto::regions_server::Regions;
use crate::proposal::{can_change, new_request};

/// Minimum interval between batches on a cross-region replication stream. Each batch costs the
/// importing region one Raft log entry.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);
/// Minimum interval between batches that no caller waits for. To most regions, they carry only index records.
const INDEX_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum interval between batches on a cross-region replication stream. Empty batches serve as
/// heartbeats.
pub(crate) const HEARTBEAT: Duration = Duration::from_millis(500);
/// Maximum size of one message on a cross-region replication stream, in bytes.
const PART_BYTES: usize = 256 * 1024;
/// After startup, exports wait at most this long for restarted nodes to register in the replicated
/// state.
const SETTLE_MAX: Duration = Duration::from_secs(5);

type Parts = mpsc::Sender<Result<proto::FeedPart, Status>>;

/// The gRPC service that streams this region's changes to other regions and accepts their
/// proposals.
#[derive(Clone)]
pub struct RegionService {
    remote: Remote,
    started: Instant,
}

fn unavailable(error: impl ToString) -> Status {
    Status::unavailable(error.to_string())
}

impl RegionService {
    /// Creates the service. Call at node startup.
    #[must_use]
    pub fn new(remote: Remote) -> Self {
        Self {
            remote,
            started: Instant::now(),
        }
    }

    fn check(&self, cluster_id: &str) -> Result<(), Status> {
        if cluster_id == self.remote.mesh.cluster_id() {
            return Ok(());
        }
        Err(Status::failed_precondition(
            "this node belongs to another cluster",
        ))
    }

    /// Returns whether the region's state is ready to export.
    ///
    /// After a restart, the state has stale participants until every live node has registered
    /// again. The wait for those registrations ends after [`SETTLE_MAX`].
    fn is_settled(&self, state: &State) -> bool {
        let mut alive = state.nodes.values().filter(|node| !node.state.is_lost());
        self.started.elapsed() > SETTLE_MAX
            || alive.all(|node| self.remote.mesh.boot_of(node.id) == Some(node.boot))
    }

    /// Records the caller's region if it is new here, as after a restore from an older backup.
    async fn learn_caller(&self, request: &proto::FeedRequest) -> Result<(), Status> {
        let group = &self.remote.group;
        let state = group.state();
        let command = decode_entry(&request.introduction)
            .map_err(unavailable)?
            .command;
        if let Command::Region(enter) = &command
            && let RegionCommand::Enter { own, records, .. } = &**enter
            && state.nodes.values().any(|node| node.region == *own)
            && let Some((caller, record)) = records
                .iter()
                .find(|(name, _)| name.as_str() == request.region)
            && state
                .regions
                .records
                .get(caller)
                .is_none_or(|known| known.bootstrap != record.bootstrap && known.term < record.term)
        {
            group
                .propose(new_request(), command)
                .await
                .map_err(unavailable)?;
            info!(
                region = request.region,
                "another region of this cluster has introduced itself"
            );
        }
        Ok(())
    }

    /// Streams this region's changes in batches until the caller disconnects or this node has no
    /// Raft leader.
    async fn export(&self, to: Region, mut sent: Arc<State>, parts: &Parts) -> Result<(), Status> {
        let group = &self.remote.group;
        let mut records_at = Instant::now();
        let mut heartbeat_at = records_at;
        while can_change(&group.status()) {
            let state = group.state();
            let before = Arc::clone(&sent);
            let after = Arc::clone(&state);
            let region = to.clone();
            // A new backup region gets all rooms in one batch.
            let may_be_large = !before.regions.reports.ptr_eq(&after.regions.reports);
            let encode = move || {
                let batch = after.export_since(&before, &region)?;
                // The index record of a closed room does no harm until the next batch.
                let has_news = batch.changed > batch.after
                    || !batch.records.is_empty()
                    || batch
                        .withdrawn
                        .iter()
                        .any(|key| !matches!(key, Key::Index(_)));
                Some((encode_batch(&batch), has_news))
            };
            let encoded = if may_be_large {
                tokio::task::spawn_blocking(encode)
                    .await
                    .map_err(unavailable)?
            } else {
                encode()
            };
            let (bytes, has_news) =
                encoded.ok_or_else(|| unavailable("this region knows no other yet"))?;
            let now = Instant::now();
            if has_news {
                records_at = now;
            }
            if has_news || now >= heartbeat_at {
                send(bytes.into(), parts).await?;
                sent = Arc::clone(&state);
                heartbeat_at = if has_news {
                    now + HEARTBEAT
                } else {
                    next_aligned_tick(HEARTBEAT)
                };
            }
            sleep(BATCH_INTERVAL).await;
            group.expedite();
            let changed = async {
                let urgent =
                    group.watch_until(|next| next.regions.changed_for(&to) > state.revision);
                if timeout_at(records_at + INDEX_INTERVAL, urgent)
                    .await
                    .is_err()
                {
                    group
                        .watch_until(|next| next.revision > state.revision)
                        .await;
                }
            };
            let _ = timeout_at(heartbeat_at, changed).await;
        }
        Err(unavailable("this node has no leader with a majority"))
    }
}

async fn send(mut batch: Bytes, parts: &Parts) -> Result<(), Status> {
    while !batch.is_empty() {
        let data = batch.split_to(batch.len().min(PART_BYTES));
        let part = proto::FeedPart {
            data,
            more: !batch.is_empty(),
        };
        parts.send(Ok(part)).await.map_err(unavailable)?;
    }
    Ok(())
}

/// Returns the answer to a report about a job that this region does not have. It needs no log entry.
fn refuse_unknown_job(state: &State, command: &Command) -> Option<Rejection> {
    let Command::Agent(command) = command else {
        return None;
    };
    match &**command {
        AgentCommand::UpdateJob(_, job, _) if state.is_superseded(job) => {
            Some(Rejection::TokenRevoked)
        }
        AgentCommand::UpdateJob(_, job, _) if state.job(job).is_none() => {
            Some(Rejection::DispatchNotFound)
        }
        _ => None,
    }
}

#[tonic::async_trait]
impl Regions for RegionService {
    type FeedStream = ReceiverStream<Result<proto::FeedPart, Status>>;

    async fn feed(
        &self,
        request: Request<proto::FeedRequest>,
    ) -> Result<Response<Self::FeedStream>, Status> {
        let request = request.into_inner();
        self.check(&request.cluster_id)?;
        let group = &self.remote.group;
        if !self.is_settled(&*group.read().await.map_err(unavailable)?) {
            return Err(unavailable("this region is starting"));
        }
        self.learn_caller(&request).await?;
        let known = group.state_at(Revision(request.after)).unwrap_or_default();
        let (parts, stream) = mpsc::channel(1);
        let service = self.clone();
        tokio::spawn(async move {
            if let Err(status) = service.export(Region(request.region), known, &parts).await {
                let _ = parts.send(Err(status)).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn synchronize(
        &self,
        request: Request<proto::SynchronizeRequest>,
    ) -> Result<Response<proto::SynchronizeReply>, Status> {
        let request = request.into_inner();
        self.check(&request.cluster_id)?;
        let group = &self.remote.group;
        let caller = Region(request.region);
        let imported =
            group.wait_for(|state| state.regions.imported(&caller).0 >= request.revision);
        timeout(CALL_TIMEOUT, imported).await.map_err(unavailable)?;
        let state = group.read().await.map_err(unavailable)?;
        let status = group.status();
        let regions = &state.regions;
        let select = |has: &dyn Fn(RoomHash) -> bool| {
            request
                .rooms
                .iter()
                .filter(|hash| hash.as_array().is_some_and(|hash| has(RoomHash(*hash))))
                .cloned()
                .collect()
        };
        Ok(Response::new(proto::SynchronizeReply {
            held: select(&|room| state.held_room(room).is_some()),
            copied: select(&|room| regions.backs_up(room)),
            deleted: select(&|room| regions.remembers_deletion(room)),
            changed: regions.changed_for(&caller).0,
            imported: state.regions.imported(&caller).0,
            leader: status.leader.map_or(0, |leader| leader.0),
            raft_term: status.term,
            participants: state
                .nodes
                .keys()
                .map(|node| state.participants_at(*node))
                .sum(),
        }))
    }

    async fn propose(
        &self,
        request: Request<proto::ProposeRequest>,
    ) -> Result<Response<proto::ProposeReply>, Status> {
        let request = request.into_inner();
        self.check(&request.cluster_id)?;
        let entry = decode_entry(&request.entry);
        let entry = entry.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let group = &self.remote.group;
        let result = if matches!(entry.command, Command::Region(_)) {
            // Do not wait for cross-region replication. Room capacity reservations are not
            // exported, so waiting would only delay the join.
            group.propose(entry.request, entry.command).await
        } else if let Some(rejection) =
            refuse_unknown_job(&*group.read().await.map_err(unavailable)?, &entry.command)
        {
            Err(rejection.into())
        } else {
            self.remote
                .import_destination(&entry.command)
                .await
                .map_err(unavailable)?;
            let proposal = self.remote.propose_here(entry.request, entry.command);
            proposal.await.map(|(reply, _)| reply)
        };
        let result = match result {
            Ok(reply) => Ok(reply),
            Err(ProposeError::Rejected(rejection)) => Err(rejection),
            Err(error) => return Err(unavailable(error)),
        };
        Ok(Response::new(proto::ProposeReply {
            result: encode_reply(&result).into(),
            changed: group.state().regions.changed_for(&Region(request.region)).0,
        }))
    }

    async fn bootstrap(
        &self,
        request: Request<proto::BootstrapRequest>,
    ) -> Result<Response<proto::BootstrapReply>, Status> {
        let request = request.into_inner();
        self.check(&request.cluster_id)?;
        let region = Region(request.region);
        let node = NodeId(request.node);
        let add = RegionCommand::Add {
            region: region.clone(),
            node,
            address: request.address,
        };
        let added = self.remote.propose(new_request(), add.into()).await;
        added.map_err(|error| Status::failed_precondition(error.to_string()))?;
        info!(%region, first_node = %node, "a region was added");
        let enter = self.remote.group.state().introduction(region);
        Ok(Response::new(proto::BootstrapReply {
            entry: encode(new_request(), enter.into()).into(),
        }))
    }
}
