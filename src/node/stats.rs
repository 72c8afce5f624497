//! Keeps this node's call statistics, and collects those of all nodes for the admin service.
//!
//! The shards report samples, which [`Stats::run`] adds to the history and to the metrics.
//! The decisions are in [`flotilla_control::stats`].

use std::collections::{BTreeMap, HashSet};

use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use flotilla_control::stats::diagnosis::{Diagnosis, tracks_of};
use flotilla_control::stats::{Ends, History, HopHistory, SAMPLE_INTERVAL, SessionHistory};
use flotilla_history::measure::Measurer;
use flotilla_history::queue::Queue;
use flotilla_media::peer::ice::Candidate;
use flotilla_media::relay::link::NODE_ID_MAX;
use flotilla_media::stats::{Hop, HopSample};
use flotilla_model::id::{NodeId, UnixMillis};
use flotilla_model::participant::LeaveReason;
use flotilla_raft::{Group, Lane, PeerChannel};
use futures_util::future::join_all;
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;
use tonic::{Request, Response, Status};

use crate::clock::wall_clock_ms;
use crate::mesh::proto::stats_client::StatsClient;
use crate::mesh::proto::stats_server::Stats as Service;
use crate::mesh::proto::{
    CheckReply, CheckRequest, Histories, InUseReply, InUseRequest, PathInUse, SessionsRequest,
    SourcesRequest,
};
use crate::mesh::{Mesh, Replies};
use crate::peers::SessionKey;
use crate::shard::samples::{Change, Report};
use crate::shard::{ShardCommand, ShardHandle, ShardView};
use crate::telemetry::Metrics;
use crate::telemetry::hops::Subscriptions;

/// Capacity of the queue from the shards. It holds the end of every session of a large node.
pub const REPORTS_MAX: usize = 3 * 64 * 1024;
/// Timeout for the paths in a list of participants.
const PATHS_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for other calls. It allows for a new connection to another continent.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

type Reply<T> = Result<Response<T>, Status>;

/// Client and server of the `Stats` gRPC service. Cheap to clone.
#[derive(Clone)]
pub struct Stats {
    group: Group,
    mesh: Mesh,
    /// [`Self::run`] writes it, and queries read it.
    history: Arc<Mutex<History>>,
    /// Unset until the shards start, which is after the cluster port opens.
    media: Arc<OnceLock<(Vec<ShardHandle>, Vec<Candidate>)>>,
}

impl Stats {
    /// Creates the service with an empty history.
    #[must_use]
    pub fn new(group: Group, mesh: Mesh) -> Self {
        let history = Arc::new(Mutex::new(History::new(mesh.own_id())));
        Self {
            group,
            mesh,
            history,
            media: Arc::default(),
        }
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Samples the shards until they stop. `candidates` are the node's, with any UDP port.
    pub async fn run(
        self,
        shards: Vec<ShardHandle>,
        candidates: Vec<Candidate>,
        mut reports: mpsc::Receiver<Report>,
        metrics: Arc<Metrics>,
        mut calls: Option<(Measurer, Arc<Queue>)>,
    ) {
        let (shards, _) = self.media.get_or_init(|| (shards, candidates));
        let mut subscriptions = vec![Subscriptions::default(); shards.len()];
        let mut ticker = tokio::time::interval(SAMPLE_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                report = reports.recv() => match report {
                    Some(report) => {
                        let measurer = calls.as_mut().map(|(measurer, _)| measurer);
                        self.handle(&mut subscriptions[report.shard], report, &metrics, measurer).await;
                        if let Some((measurer, queue)) = &mut calls {
                            queue.push(measurer.take_visits());
                            if reports.is_empty() {
                                queue.push(measurer.take_sums(wall_clock_ms()));
                            }
                        }
                    }
                    None => return,
                },
                _ = ticker.tick() => {
                    self.history().expire(UnixMillis(wall_clock_ms()));
                    for shard in shards {
                        shard.offer(ShardCommand::Sample);
                    }
                }
            }
        }
    }

    async fn handle(
        &self,
        subscriptions: &mut Subscriptions,
        report: Report,
        metrics: &Metrics,
        mut measurer: Option<&mut Measurer>,
    ) {
        let Report {
            shard,
            period,
            change,
        } = report;
        match change {
            Change::Began(session, subject, client) => {
                self.history().begin(period.end, session.0, *subject);
                if let Some((measurer, client)) = measurer.zip(client) {
                    measurer.begin(period.end.0, session.0, shard, &client);
                }
            }
            Change::Transferred(all) => {
                if let Some(measurer) = measurer {
                    for (peer, bytes) in all {
                        measurer.count(SessionKey::of(peer).0, bytes.received, bytes.sent_data);
                    }
                }
            }
            Change::Paths(paths) => {
                for (peer, path) in paths {
                    self.history()
                        .record_path(period.end, SessionKey::of(peer).0, path);
                    tokio::task::consume_budget().await;
                }
            }
            Change::Sampled(samples) => {
                self.record(shard, &period, &samples, metrics).await;
                metrics.hops.observe_shard(subscriptions, &samples);
                if let Some(measurer) = &mut measurer {
                    count_sent(measurer, &samples);
                    for key in measurer.visits_of(shard) {
                        measurer.sample(period.end.0, key, &self.history(), None);
                        tokio::task::consume_budget().await;
                    }
                }
            }
            Change::Ended(session, samples, departure) => {
                self.record(shard, &period, &samples, metrics).await;
                let (reason, reply) = departure.unzip();
                let reason = reason.unwrap_or(LeaveReason::Unknown);
                if let Some(measurer) = measurer {
                    count_sent(measurer, &samples);
                    measurer.sample(period.end.0, session.0, &self.history(), Some(reason));
                }
                let summary = self.history().end(period.end, session.0, reason);
                if let Some((reply, summary)) = reply.zip(summary) {
                    let _ = reply.send(summary);
                }
            }
        }
    }

    async fn record(
        &self,
        shard: usize,
        period: &Range<UnixMillis>,
        samples: &[(Hop, HopSample)],
        metrics: &Metrics,
    ) {
        for (hop, sample) in samples {
            let interval = match *hop {
                Hop::Relay(from) => Some(self.history().record_relay(period, from, shard, sample)),
                Hop::Uplink(peer) | Hop::Downlink(peer) => {
                    self.history()
                        .record_client(period, SessionKey::of(peer).0, *hop, sample)
                }
            };
            if let Some(interval) = interval {
                metrics.hops.observe(*hop, sample, &interval);
                if let Hop::Uplink(peer) | Hop::Downlink(peer) = *hop
                    && let Some(project) = self.history().project_of(SessionKey::of(peer).0)
                {
                    metrics.projects.count_bytes(&project, *hop, sample);
                }
            }
            tokio::task::consume_budget().await;
        }
    }

    /// Returns the ended sessions in memory, each with its start.
    #[must_use]
    pub fn ended(
        &self,
    ) -> Vec<(
        flotilla_control::stats::Subject,
        flotilla_model::id::UnixMillis,
    )> {
        self.history().ended().collect()
    }

    /// Drops the ended sessions with these sids.
    pub fn erase(&self, sids: &std::collections::HashSet<&str>) {
        self.history().erase(sids);
    }

    /// Queries each home for the ICE candidate pairs of the participants with these sids.
    pub async fn paths_of(&self, sids: BTreeMap<NodeId, Vec<String>>) -> Replies<InUseReply> {
        let request = |home| {
            Request::new(InUseRequest {
                sids: sids.get(&home).cloned().unwrap_or_default(),
            })
        };
        let rpc =
            |home, channel| async move { StatsClient::new(channel).in_use(request(home)).await };
        self.ask(
            sids.keys().copied().collect(),
            PATHS_TIMEOUT,
            self.in_use(request(self.mesh.own_id())),
            rpc,
        )
        .await
    }

    /// Collects an identity's hops from all nodes. Also returns the nodes that did not answer.
    /// The `stored` sessions and sources of the history stand in for those that no node has any more.
    pub async fn diagnose(
        &self,
        room: &str,
        identity: &str,
        mut stored: Vec<SessionHistory>,
        mut stored_sources: Vec<(Ends, HopHistory)>,
    ) -> (Diagnosis, Vec<NodeId>) {
        let mut unreachable = Vec::new();
        let mut nodes = self.all_nodes();
        let request = || {
            Request::new(SessionsRequest {
                room: room.to_owned(),
                identity: identity.to_owned(),
            })
        };
        let rpc = |_, channel| async move { StatsClient::new(channel).sessions(request()).await };
        let replies = self
            .ask(nodes.clone(), CALL_TIMEOUT, self.sessions(request()), rpc)
            .await;
        let mut sessions: Vec<SessionHistory> = decode(replies, &mut unreachable);
        stored.retain(|one| {
            !sessions
                .iter()
                .any(|known| (known.node, known.began_at) == (one.node, one.began_at))
        });
        sessions.append(&mut stored);

        let tracks: &Vec<_> = &tracks_of(&sessions).into_iter().map(|sid| sid.0).collect();
        nodes.retain(|node| !tracks.is_empty() && !unreachable.contains(node));
        let request = || {
            Request::new(SourcesRequest {
                tracks: tracks.clone(),
            })
        };
        let rpc = |_, channel| async move { StatsClient::new(channel).sources(request()).await };
        let replies = self
            .ask(nodes, CALL_TIMEOUT, self.sources(request()), rpc)
            .await;
        let mut sources: Vec<(Ends, HopHistory)> = decode(replies, &mut unreachable);
        stored_sources.retain(|(ends, stored)| {
            let known = sources.iter().filter(|(known, _)| known == ends);
            !(known.filter_map(|(_, hop)| hop.total().zip(stored.total())))
                .any(|(known, stored)| known.overlaps(&stored))
        });
        sources.append(&mut stored_sources);
        unreachable.sort();
        (
            Diagnosis::new(UnixMillis(wall_clock_ms()), sessions, &sources),
            unreachable,
        )
    }

    /// Checks all nodes. Each reply comes with the milliseconds by which that node's clock is at least ahead.
    pub async fn check_all(&self) -> Replies<(CheckReply, i64)> {
        let rpc = |_, channel| {
            with_clock_offset(async { StatsClient::new(channel).check(CheckRequest {}).await })
        };
        let own = with_clock_offset(self.check(Request::new(CheckRequest {})));
        self.ask(self.all_nodes(), CALL_TIMEOUT, own, rpc).await
    }

    fn all_nodes(&self) -> Vec<NodeId> {
        self.group.state().all_nodes().map(|node| node.id).collect()
    }

    /// Calls `rpc` on each of `nodes`, but runs `own` for this node.
    async fn ask<T, F: Future<Output = Reply<T>>>(
        &self,
        mut nodes: Vec<NodeId>,
        timeout: Duration,
        own: impl Future<Output = Reply<T>>,
        rpc: impl Fn(NodeId, PeerChannel) -> F,
    ) -> Replies<T> {
        let id = self.mesh.own_id();
        let asks_own = nodes.contains(&id);
        nodes.retain(|node| *node != id);
        let mut replies = self.mesh.call_each(nodes, Lane::Mesh, timeout, rpc).await;
        if asks_own {
            match own.await {
                Ok(reply) => replies.answered.push((id, reply.into_inner())),
                Err(_) => replies.unreachable.push(id),
            }
        }
        replies
    }

    fn media(&self) -> Result<&(Vec<ShardHandle>, Vec<Candidate>), Status> {
        self.media
            .get()
            .ok_or_else(|| Status::unavailable("this node is starting"))
    }

    async fn inspect(&self) -> Result<impl Iterator<Item = ShardView>, Status> {
        let views = join_all(self.media()?.0.iter().map(ShardHandle::inspect)).await;
        Ok(views.into_iter().flatten())
    }
}

fn count_sent(measurer: &mut Measurer, samples: &[(Hop, HopSample)]) {
    for (hop, sample) in samples {
        if let Hop::Downlink(peer) = *hop {
            let counts = &sample.measured.counts;
            measurer.count(
                SessionKey::of(peer).0,
                0,
                counts.bytes + counts.retransmitted_bytes,
            );
        }
    }
}

/// The other node reads its clock during the call, so only a time outside the call shows an offset.
async fn with_clock_offset(
    call: impl Future<Output = Reply<CheckReply>>,
) -> Reply<(CheckReply, i64)> {
    let before = wall_clock_ms();
    let reply = call.await?.into_inner();
    let nearest = reply.wall_clock_ms.max(before).min(wall_clock_ms());
    let offset = reply.wall_clock_ms.wrapping_sub(nearest).cast_signed();
    Ok(Response::new((reply, offset)))
}

fn encode<T: minicbor::Encode<()>>(list: Vec<T>) -> Reply<Histories> {
    let list = minicbor::to_vec(list).map_err(|error| Status::internal(error.to_string()))?;
    Ok(Response::new(Histories { list: list.into() }))
}

/// Joins the nodes' lists. Adds each node without a readable one to `unreachable`.
fn decode<T: for<'a> minicbor::Decode<'a, ()>>(
    replies: Replies<Histories>,
    unreachable: &mut Vec<NodeId>,
) -> Vec<T> {
    unreachable.extend(replies.unreachable);
    let mut all = Vec::new();
    for (node, reply) in replies.answered {
        match minicbor::decode::<Vec<T>>(&reply.list) {
            Ok(list) => all.extend(list),
            Err(_) => unreachable.push(node),
        }
    }
    all
}

/// Returns the mean time of the recent writes to the disk, or that of a slower one in progress.
#[must_use]
pub fn fsync_time(group: &Group) -> Duration {
    let health = group.health();
    health.latency_mean.max(health.pending.unwrap_or_default())
}

#[tonic::async_trait]
impl Service for Stats {
    async fn in_use(&self, request: Request<InUseRequest>) -> Reply<InUseReply> {
        let sids: HashSet<_> = request.into_inner().sids.into_iter().collect();
        let paths = self.inspect().await?.flat_map(|view| view.paths);
        let paths = paths
            .filter(|(sid, _)| sids.contains(&sid.0))
            .map(|(sid, path)| PathInUse {
                sid: sid.0,
                kind: path.kind.name().to_owned(),
                address: path.remote().to_string(),
            });
        Ok(Response::new(InUseReply {
            paths: paths.collect(),
        }))
    }

    async fn sessions(&self, request: Request<SessionsRequest>) -> Reply<Histories> {
        let SessionsRequest { room, identity } = request.into_inner();
        encode(self.history().sessions_of(
            &flotilla_model::id::RoomName::from_key(room),
            &identity.into(),
        ))
    }

    async fn sources(&self, request: Request<SourcesRequest>) -> Reply<Histories> {
        let tracks = request
            .into_inner()
            .tracks
            .into_iter()
            .map(Into::into)
            .collect();
        encode(self.history().sources_of(&tracks))
    }

    async fn check(&self, _: Request<CheckRequest>) -> Reply<CheckReply> {
        let mut reply = CheckReply {
            wall_clock_ms: wall_clock_ms(),
            fsync_us: fsync_time(&self.group).as_micros() as u64,
            ..CheckReply::default()
        };
        let (_, candidates) = self.media()?;
        for candidate in candidates {
            match candidate {
                Candidate::Tcp(address) => reply.tcp_addresses.push(address.to_string()),
                Candidate::Udp(address) | Candidate::Ranked { address, .. } => {
                    reply.udp_addresses.push(address.to_string())
                }
            }
        }
        let links = self
            .inspect()
            .await?
            .flat_map(|view| view.stats.router.links);
        for link in links.filter(|link| link.node.0 <= NODE_ID_MAX) {
            if link.has_timed_out {
                reply
                    .relays_down
                    .insert(link.node.0, link.address.to_string());
            } else if link.is_up && !reply.relays_up.contains(&link.node.0) {
                reply.relays_up.push(link.node.0);
            }
        }
        reply
            .relays_up
            .retain(|node| !reply.relays_down.contains_key(node));
        Ok(Response::new(reply))
    }
}
