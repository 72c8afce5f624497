//! Copies the local store's rows to its sinks, and serves the `History` service of the cluster port.
//!
//! Every node offers all its rows to the voters, or to the database. The leader also offers the usage to one node
//! of each other region. A sink offers on what was new to it, so a row that one voter has reaches all.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_history::row::encode;
use flotilla_history::store::{Offer, Receipt, StoreError};
use flotilla_model::id::{BootId, NodeId};
use flotilla_raft::interval::aligned_interval;
use flotilla_raft::{Lane, PeerChannel};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Request, Response, Status};

use super::{BATCH_TIME, History, Inner};
use crate::mesh::proto::history_client::HistoryClient;
use crate::mesh::proto::history_server::History as Service;
use crate::mesh::proto::{
    OfferReply, OfferRequest, ScrubReply, ScrubRequest, SelectReply, SelectRequest,
};

/// Maximum size of an offer or of a query's reply.
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// The name of the task for [`Sink::Database`] in messages.
pub(super) const DATABASE_TASK: &str = "copy to its database";
/// The log's version in the first release with a history.
pub(super) const FIRST_LOG_VERSION: u8 = 19;
/// Timeout for one offer.
const OFFER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a stopping node waits for a sink that takes no rows. A new voter may refuse its first offers.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(4);
/// Time after the start in which the other voters begin to offer what this one has missed.
const FIRST_OFFERS_TIME: Duration = Duration::from_secs(5);

/// A store that gets this node's rows. A new process may have a new store, so it is a new sink.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Sink {
    Database,
    Voter(NodeId, BootId),
    /// A node of another region.
    Region(NodeId, BootId),
}

/// How far a sink has got.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Delivery {
    /// It has more than one offer to catch up on.
    Behind,
    /// It had all rows up to this sequence number at the last offer.
    Current(u64),
    Failing,
}

pub(super) fn client(channel: PeerChannel) -> HistoryClient<PeerChannel> {
    HistoryClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

impl History {
    /// Keeps one task for each sink.
    pub(super) async fn copy(&self) {
        let mut tasks = JoinSet::new();
        let mut running = BTreeMap::new();
        let mut ticker = aligned_interval(BATCH_TIME);
        self.progress().has_begun_to_copy = true;
        loop {
            let wanted = self.sinks();
            for (sink, task) in running.extract_if(.., |sink, _| !wanted.contains(sink)) {
                tokio::task::AbortHandle::abort(&task);
                self.progress().sinks.remove(&sink);
            }
            for sink in wanted {
                running.entry(sink).or_insert_with(|| {
                    self.progress().sinks.insert(sink, Delivery::Behind);
                    tasks.spawn(self.clone().copy_to(sink))
                });
            }
            while tasks.try_join_next().is_some() {}
            ticker.tick().await;
        }
    }

    async fn copy_to(self, sink: Sink) {
        let Some(local) = &self.local else {
            return;
        };
        let mut written = local.watch();
        let mut cursor = None;
        loop {
            let is_stopping = self.is_stopping.notified();
            written.mark_unchanged();
            let is_region = matches!(sink, Sink::Region(..));
            let sent = local.copy(cursor, is_region, |offer| self.send(sink, offer));
            let sent = sent.await.map(|(confirmed, end)| {
                cursor = Some(confirmed);
                end
            });
            let delivery = match sent {
                Ok(Some(until)) => Delivery::Current(until),
                Ok(None) => Delivery::Behind,
                Err(_) => Delivery::Failing,
            };
            self.progress().sinks.insert(sink, delivery);
            if sink == Sink::Database {
                self.note(DATABASE_TASK, sent.map(drop));
            }
            if delivery != Delivery::Behind {
                let _ = timeout(BATCH_TIME, is_stopping).await;
            }
            if matches!(delivery, Delivery::Current(_)) {
                let _ = written.changed().await;
            }
        }
    }
}

impl Inner {
    pub(super) fn sinks(&self) -> BTreeSet<Sink> {
        if self.database.is_some() {
            return [Sink::Database].into();
        }
        let remote = &self.parts.remote;
        let state = remote.group.state();
        let boot = |node| Some((node, state.node(node)?.boot));
        let voters = remote
            .group
            .voters()
            .1
            .into_iter()
            .filter(|node| *node != remote.mesh.own_id());
        let mut sinks = BTreeSet::from_iter(
            voters
                .filter_map(boot)
                .map(|(node, boot)| Sink::Voter(node, boot)),
        );
        if self.is_leader() {
            let others = state.regions.others();
            let nodes = others
                .filter_map(|(region, _)| boot(remote.reachable_nodes(&state, region).min()?));
            sinks.extend(nodes.map(|(node, boot)| Sink::Region(node, boot)));
        }
        sinks
    }

    async fn send(&self, sink: Sink, offer: Offer) -> Result<Receipt, StoreError> {
        let mesh = &self.parts.remote.mesh;
        match (sink, &self.database) {
            (Sink::Voter(node, _) | Sink::Region(node, _), _) => {
                let request = OfferRequest {
                    offer: encode(&offer).into(),
                    node: mesh.own_id().0,
                };
                let rpc = async |channel| client(channel).offer(request).await;
                let reply = mesh.call(node, Lane::Bulk, OFFER_TIMEOUT, rpc).await;
                let OfferReply { cursor, lacks } =
                    reply.map_err(|error| StoreError(error.to_string()))?;
                Ok(Receipt { cursor, lacks })
            }
            (Sink::Database, Some(database)) => {
                within(OFFER_TIMEOUT, database.accept(offer, &self.erasures())).await
            }
            (Sink::Database, None) => Err(StoreError("no database is configured".to_owned())),
        }
    }

    /// Whether the database or a voter lacks more than the last second of this node's rows. A voter that refuses
    /// them counts only while it answers pings, and no other one that answers has them.
    #[must_use]
    pub fn is_copying(&self) -> bool {
        let progress = self.progress();
        let answers = |node| !self.parts.remote.mesh.is_unreachable(node);
        let has_copy = (progress.sinks.iter()).any(
            |one| matches!(one, (Sink::Voter(node, _), Delivery::Current(_)) if answers(*node)),
        );
        // A release without a history refuses all rows.
        let is_excused = has_copy || !self.group().state().all_read(FIRST_LOG_VERSION);
        let mut sinks = self.sinks().into_iter().take_while(|_| self.is_on());
        sinks.any(|sink| match (sink, progress.sinks.get(&sink)) {
            (Sink::Region(..), _) | (_, Some(Delivery::Current(_))) => false,
            (Sink::Voter(node, _), Some(Delivery::Failing)) => !is_excused && answers(node),
            _ => true,
        })
    }

    /// Waits for the end of [`Self::is_copying`], and returns whether it has come in time.
    ///
    /// In a replacement of all machines, this node may be the last one with the older rows.
    pub(super) async fn hand_over(&self, until: Instant) -> bool {
        let mut deadline = Instant::now() + REFUSAL_TIMEOUT;
        // A node that has not reached a quorum since its start offers nothing.
        let has_begun = self.progress().has_begun_to_copy;
        while has_begun && self.is_copying() {
            let now = Instant::now();
            if (self.progress().sinks.values()).any(|one| *one == Delivery::Behind) {
                deadline = deadline.max(until.min(now + REFUSAL_TIMEOUT));
            }
            if now > deadline {
                return false;
            }
            sleep(Duration::from_millis(20)).await;
        }
        true
    }

    /// Waits until each sink has all rows, or fails.
    pub(super) async fn await_copies(&self) {
        let last = self
            .local
            .as_ref()
            .map_or(0, |local| *local.watch().borrow());
        let lacks_rows = |delivery: &Delivery| match delivery {
            Delivery::Behind => true,
            Delivery::Current(until) => *until < last,
            Delivery::Failing => false,
        };
        while self.progress().sinks.values().any(lacks_rows) {
            self.is_stopping.notify_waiters();
            sleep(Duration::from_millis(5)).await;
        }
    }

    /// Whether the other voters have offered what this one has missed before its start.
    pub(super) fn has_caught_up(&self) -> bool {
        let mesh = &self.parts.remote.mesh;
        let sources = &self.progress().sources;
        let is_offering = |at: &Option<Instant>| at.is_some_and(|at| at.elapsed() < OFFER_TIMEOUT);
        let has_offered = |node: &NodeId| {
            *node == mesh.own_id() || mesh.is_unreachable(*node) || sources.contains_key(&node.0)
        };
        !sources.values().any(is_offering)
            && (self.started.elapsed() > FIRST_OFFERS_TIME
                || self.group().voters().1.iter().all(has_offered))
    }
}

/// Gives up on a store that does not answer.
pub(super) async fn within<T>(
    time: Duration,
    work: impl Future<Output = Result<T, StoreError>>,
) -> Result<T, StoreError> {
    let silent = || StoreError(format!("the database has not answered for {time:?}"));
    timeout(time, work).await.unwrap_or_else(|_| Err(silent()))
}

fn decode<T: for<'a> minicbor::Decode<'a, ()>>(bytes: &[u8]) -> Result<T, Status> {
    minicbor::decode(bytes).map_err(|error| Status::invalid_argument(error.to_string()))
}

fn unavailable(error: impl ToString) -> Status {
    Status::unavailable(error.to_string())
}

impl History {
    /// Runs `work` on the history's thread, because the cluster port's also runs Raft.
    async fn serve<T: Send + 'static, F: Future<Output = Result<T, Status>> + Send + 'static>(
        &self,
        work: impl FnOnce(Self) -> F,
    ) -> Result<Response<T>, Status> {
        let done = self.parts.runtime.spawn(work(self.clone())).await;
        done.map_err(unavailable)?.map(Response::new)
    }
}

#[tonic::async_trait]
impl Service for History {
    async fn offer(&self, request: Request<OfferRequest>) -> Result<Response<OfferReply>, Status> {
        let OfferRequest { offer, node } = request.into_inner();
        let accept = async move |this: Self| {
            let offer: Offer = decode(&offer)?;
            let end = offer.is_last.then_some(offer.until);
            let is_ahead = offer.source.is_empty();
            let local = this.writable().map_err(unavailable)?;
            let Receipt { cursor, lacks } = local
                .accept(offer, &this.erasures())
                .await
                .map_err(unavailable)?;
            if is_ahead {
                return Ok(OfferReply { cursor, lacks });
            }
            let mut progress = this.progress();
            let offered_at = progress
                .sources
                .entry(node)
                .or_insert_with(|| Some(Instant::now()));
            let is_complete = offered_at.is_none() || end.is_some_and(|end| end <= cursor);
            *offered_at = (!is_complete).then(Instant::now);
            Ok(OfferReply { cursor, lacks })
        };
        self.serve(accept).await
    }

    async fn select(
        &self,
        request: Request<SelectRequest>,
    ) -> Result<Response<SelectReply>, Status> {
        let request = request.into_inner();
        let select = async move |this: Self| {
            let select = decode(&request.select)?;
            let found = if request.is_local {
                this.select_here(&request.project, &select).await
            } else {
                this.select_in_region(&request.project, &select).await
            };
            let found = found.map_err(unavailable)?;
            Ok(SelectReply {
                rows: encode(&found.rows).into(),
                behind_since_ms: found.behind_since,
            })
        };
        self.serve(select).await
    }

    async fn scrub(&self, request: Request<ScrubRequest>) -> Result<Response<ScrubReply>, Status> {
        let id = request.into_inner().erasure;
        let scrub = async move |this: Self| this.scrub_for(&id).await.map_err(unavailable);
        Ok(self.serve(scrub).await?.map(|()| ScrubReply {}))
    }
}
