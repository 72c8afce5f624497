//! Answers the workers' requests with `flotilla_signal::api::io_info`.
//!
//! LiveKit's servers take a lock in Redis for each request, which a dying server takes with it. Here the nodes
//! bid one after the other, and standbys replace a node that fails with the grant.

use std::time::{Duration, Instant};

use flotilla_control::workers::Bidder;
use flotilla_signal::api::Code;
use flotilla_signal::api::io_info::{self, Access, IoMethod};
use flotilla_signal::id_source::IdSource;
use flotilla_signal::psrpc::wire::{Bid, Request};
use flotilla_signal::psrpc::{self, Message};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::warn;

use super::{Replies, Runner, wall_clock_ns};

/// Maximum number of requests in progress, and of those in the queue. Further ones are dropped.
const REQUESTS_MAX: usize = 8192;
/// How long a node waits for the grant. A worker sends it within 1 s, or never.
const GRANT_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which a standby checks the node with the grant, and at which a failed commit is repeated.
const INTERVAL: Duration = Duration::from_millis(500);
/// Number of those checks. They end within the 3 s that most callers wait.
const STANDBY_CHECKS: u32 = 5;
/// How long a node keeps a report that it cannot commit.
const REPORT_TIME: Duration = Duration::from_secs(120);

pub(super) struct Incoming {
    pub(super) method: IoMethod,
    pub(super) request: Request,
    pub(super) grants: Replies,
}

impl Runner {
    /// Answers the workers' requests until the task is dropped.
    pub async fn serve_requests(self) {
        let (queue, mut requests) = mpsc::channel(REQUESTS_MAX);
        self.bus.0.requests.get_or_init(|| queue);
        let mut tasks = JoinSet::new();
        loop {
            tokio::select! {
                Some(incoming) = requests.recv(), if tasks.len() < REQUESTS_MAX => { let _ = tasks.spawn(self.clone().handle(incoming)); }
                Some(_) = tasks.join_next() => {}
            }
        }
    }

    async fn handle(self, mut incoming: Incoming) {
        let left_ns = incoming
            .request
            .expires_at_ns
            .saturating_sub(wall_clock_ns());
        let time = match u64::try_from(left_ns) {
            // Workers report some facts only once, so a node stores a report even after its request has expired.
            _ if incoming.method.access == Access::Report => REPORT_TIME,
            Ok(left_ns) => REPORT_TIME.min(Duration::from_nanos(left_ns)),
            Err(_) => {
                warn!(
                    late_ms = left_ns / -1_000_000,
                    "a worker's request has expired; synchronise the clocks of workers and nodes"
                );
                return self.bus.discard("expired");
            }
        };
        let deadline = Instant::now() + time;
        if !self.is_responsible(&mut incoming).await {
            return;
        }
        let Incoming {
            method, request, ..
        } = &incoming;
        let result = loop {
            // Another node may have committed the record that the request needs, and this node may not have applied
            // it yet.
            self.refresh().await;
            match self
                .run_own(|context| {
                    (method.handle)(context, &request.body, &mut IdSource::new(rand::random()))
                })
                .await
            {
                // The egress worker repeats a report after silence, but drops it after an error.
                Err(error) if error.code == Code::Unavailable && Instant::now() > deadline => {
                    return self.bus.discard("no_quorum");
                }
                Err(error) if error.code == Code::Unavailable => sleep(INTERVAL).await,
                result => break result,
            }
        };
        if let Err(error) = &result {
            warn!(method = method.address.method, %error, "refused a worker's request");
        }
        let response = io_info::response(request.id.clone(), self.config.node.livekit(), result);
        let _ = self
            .bus
            .send(
                psrpc::responses(&method.address.service, &request.caller),
                Message::Response(response),
            )
            .await;
    }

    /// Bids in this node's turn, and returns whether it must handle the request.
    async fn is_responsible(
        &self,
        Incoming {
            method,
            request,
            grants,
        }: &mut Incoming,
    ) -> bool {
        let own = self.config.node;
        let ranking = self.bus.ranking(&request.id);
        let bidder = Bidder::new(&ranking, own, self.is_fit());
        // The node bids only if no node of an earlier rank has got the grant by then. So a request usually costs one
        // bid.
        let mut grant = grants.next_before(Instant::now() + bidder.delay).await;
        if grant.is_none() {
            let bid = Bid {
                id: request.id.clone(),
                server: own.livekit(),
                affinity: 1.0,
            };
            let _ = self
                .bus
                .send(
                    psrpc::bids(&method.address.service, &request.caller),
                    Message::Bid(bid),
                )
                .await;
            grant = grants.next_before(Instant::now() + GRANT_TIMEOUT).await;
        }
        // A worker whose subscription has just broken gets no bids.
        let Some(Message::Grant(grant)) = grant else {
            return bidder.is_standby && method.access == Access::Report;
        };
        if grant.server == own.livekit() {
            return true;
        }
        if bidder.is_standby
            && let Some(chosen) = ranking
                .into_iter()
                .find(|node| node.livekit() == grant.server)
        {
            // The standby cannot see whether the chosen node has answered. All handlers are idempotent, so a second
            // run is safe.
            for _ in 0..STANDBY_CHECKS {
                sleep(INTERVAL).await;
                if self.remote().mesh.is_unreachable(chosen) {
                    return true;
                }
            }
        }
        false
    }
}
