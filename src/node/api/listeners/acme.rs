//! Keeps the cluster's certificate from an ACME authority: stores it in the catalog, serves it, and renews it.
//!
//! [`flotilla_control::acme`] decides when this node orders, and [`order`] talks to the authority.

use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use flotilla_config::AcmeConfig;
use flotilla_control::acme::{
    ORDER_MS_MAX, UNANSWERED_MAX, is_pausing, next_order_at, renewal_at, turn_ms, wasted_pause_ms,
};
use flotilla_history::time::format;
use flotilla_model::State;
use flotilla_model::catalog::{CatalogCommand, EntryKey, EntryKind, Value};
use flotilla_model::id::{NodeId, UnixMillis};
use flotilla_raft::Lane;
use flotilla_raft::interval::aligned_interval;
use flotilla_signal::seal::Cipher;
use futures_util::FutureExt as _;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::Digest as _;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Request, Response, Status};
use tracing::{info, warn};

use super::tls::{Certificates, TlsIdentity};
use crate::clock::wall_clock_ms;
use crate::mesh::proto::acme_client::AcmeClient;
use crate::mesh::proto::acme_server::Acme as Service;
use crate::mesh::proto::{ChallengesReply, ChallengesRequest};
use crate::proposal::new_request;
use crate::regions::Remote;
use crate::telemetry::Metrics;

mod order;

use order::{Authority, Cause, Failure};

const TICK: Duration = Duration::from_secs(1);
/// Timeout for a node's confirmation of the challenges.
const SHARE_TIMEOUT: Duration = Duration::from_secs(2);
/// The time in which the other nodes of a new cluster join. The name already leads to them.
const FIRST_ORDER_DELAY: Duration = Duration::from_secs(2);
/// How long a node tries to store a certificate. Another order would count toward the authority's limits.
const STORE_TIME: Duration = Duration::from_mins(10);
/// The names of the two entries of one configuration. Two regions that both order must not lose a certificate.
const CERTIFICATE: &str = "certificate";
const ORDERS: &str = "orders";

/// The entry with a certificate. This and [`Orders`] are stored formats, as sealed JSON.
#[derive(Clone, Serialize, Deserialize)]
struct Issued {
    /// In PEM.
    chain: String,
    key: String,
    /// In milliseconds since 1970.
    validity: Range<u64>,
}

/// The entry with the account, and with the orders since the last good certificate.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct Orders {
    /// The credentials of `instant_acme`, in JSON.
    account: Option<String>,
    attempts: u32,
    /// How many of them may have got a certificate.
    wasted: u32,
    next_at: u64,
    /// The node and the boot that order now, and when they have begun.
    running: Option<(u64, u64, u64)>,
    failure: Option<(Cause, String)>,
}

/// What the status shows of the certificate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Report {
    /// The value of `tls.acme.domains`.
    pub domains: Vec<String>,
    /// `None` until the first order has succeeded.
    pub expires_at: Option<u64>,
    /// Until then, the expiry of an earlier configuration's certificate, which is still in use.
    pub former_expires_at: Option<u64>,
    /// The time of the renewal, or of the next attempt.
    pub next_order_at: u64,
    /// Why the last order has failed.
    pub failure: Option<String>,
}

impl Report {
    /// Describes what needs attention.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        let names = self.domains.join(", ");
        let state = match self.expires_at {
            Some(at) => format!(
                "the certificate for {names} is valid until {}, and its renewal has failed",
                format(at)
            ),
            None if let Some(at) = self.former_expires_at => format!(
                "there is no certificate for {names} yet, and the former one is valid until {}",
                format(at)
            ),
            None => format!("there is no certificate for {names} yet"),
        };
        match &self.failure {
            Some(failure) => Some(format!(
                "{state}: {failure}. The next order is at {}",
                format(self.next_order_at)
            )),
            None => self.expires_at.is_none().then_some(state),
        }
    }
}

/// A node's part in the cluster's certificate. Cheap to clone.
#[derive(Clone)]
pub struct Acme {
    /// Without one, the node still answers the challenges of others.
    pub config: Option<AcmeConfig>,
    /// The Raft group, and the other nodes.
    pub remote: Remote,
    /// Seals the account and the key.
    pub cipher: Cipher,
    /// What the node's TLS ports serve.
    pub certificates: Arc<Certificates>,
    /// The node's metrics.
    pub metrics: Arc<Metrics>,
    /// Begins with its default.
    pub memory: Arc<Mutex<Memory>>,
}

/// What only this node knows.
#[derive(Default)]
pub struct Memory {
    /// The times of the catalog's entries that the TLS ports serve.
    served: Vec<UnixMillis>,
    /// The expiry of the preferred one of them.
    served_until: Option<u64>,
    /// Why the log has not taken the order that is due.
    write_error: Option<String>,
}

/// Each authority and set of names has its own entries, so nodes with different ones do not undo each other's orders.
fn key_of(config: &AcmeConfig, name: &str) -> EntryKey {
    let hash = sha2::Sha256::digest(format!(
        "{} {}",
        config.directory_url,
        config.domains.join(" ")
    ));
    let hash = u64::from_be_bytes(*hash.first_chunk().expect("SHA-256 has 32 bytes"));
    EntryKind::Acme.key(format!("{name}-{hash:016x}").into())
}

impl Acme {
    /// Checks the files of a configuration.
    ///
    /// # Errors
    /// `tls.acme.ca_file` has no certificate.
    pub fn check(config: Option<&AcmeConfig>) -> anyhow::Result<()> {
        config.map_or(Ok(()), |config| Ok(order::trust(config).map(drop)?))
    }

    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn open<T: DeserializeOwned>(&self, value: &Value) -> Option<T> {
        serde_json::from_str(&self.cipher.open::<String>(value.sealed())?).ok()
    }

    fn read<T: DeserializeOwned>(&self, state: &State, key: &EntryKey) -> Option<T> {
        self.open(state.entry(key)?.live()?)
    }

    /// Writes an entry, unless it has changed since `state`.
    async fn write(
        &self,
        state: &State,
        key: EntryKey,
        content: &(impl Serialize + Sync),
    ) -> anyhow::Result<()> {
        let known = state.entry(&key).map(|entry| entry.written_at);
        let value = Value::Opaque {
            name: key.id.to_string(),
            sealed: self.cipher.seal(&serde_json::to_string(content)?),
            key: key.clone(),
            index: Vec::new(),
            project: None,
        };
        let command = match known {
            Some(at) => CatalogCommand::Replace(value.clone(), at),
            None => CatalogCommand::Create(value.clone()),
        };
        let group = &self.remote.group;
        group.propose(new_request(), command.into()).await?;
        let state = group.read().await?;
        let is_ours = state.entry(&key).is_some_and(|entry| entry.value == value);
        anyhow::ensure!(is_ours, "another node has written the entry");
        Ok(())
    }

    /// Replaces an entry while `is_wanted`, and repeats that through an election. Returns whether it has done so.
    async fn store(
        &self,
        key: EntryKey,
        content: &(impl Serialize + Sync),
        is_wanted: impl Fn(&State) -> bool,
    ) -> anyhow::Result<bool> {
        let begun = Instant::now();
        loop {
            let state = self.remote.group.state();
            if !is_wanted(&state) {
                return Ok(false);
            }
            match self.write(&state, key.clone(), content).await {
                Err(_) if begun.elapsed() < STORE_TIME => sleep(TICK).await,
                result => return result.map(|()| true),
            }
        }
    }

    /// Returns the state of this node's certificate, if it orders one.
    #[must_use]
    pub fn report(&self) -> Option<Report> {
        let config = self.config.as_ref()?;
        let state = self.remote.group.state();
        let issued = self.read::<Issued>(&state, &key_of(config, CERTIFICATE));
        let orders: Orders = self
            .read(&state, &key_of(config, ORDERS))
            .unwrap_or_default();
        let expires_at = issued.as_ref().map(|one| one.validity.end);
        let former_expires_at = if expires_at.is_none() {
            self.memory().served_until
        } else {
            None
        };
        let seconds = expires_at.or(former_expires_at).unwrap_or(0) / 1000;
        self.metrics.certificate_expiry.set(seconds.cast_signed());
        let is_due =
            (issued.as_ref()).is_none_or(|one| renewal_at(&one.validity) <= wall_clock_ms());
        let unwritten = self.memory().write_error.clone();
        let unfinished = (orders.attempts > 1)
            .then(|| "the ordering node has stopped during the order".to_owned());
        let own = unwritten.or(unfinished).map(|text| (Cause::Cluster, text));
        // A node may have stopped between storing the certificate and noting its success.
        let failure = orders.failure.or(own).take_if(|_| is_due);
        for cause in Cause::ALL {
            let is_last = failure.as_ref().is_some_and(|(last, _)| *last == cause);
            let gauge = self
                .metrics
                .certificate_failures
                .with_label_values(&[cause.name()]);
            gauge.set(if is_last {
                orders.attempts.max(1).into()
            } else {
                0
            });
        }
        Some(Report {
            domains: config.domains.clone(),
            expires_at,
            former_expires_at,
            next_order_at: (issued.map_or(0, |one| renewal_at(&one.validity))).max(orders.next_at),
            failure: failure.map(|(_, text)| text),
        })
    }

    /// Serves the catalog's certificates. Those of earlier configurations serve until this one has its own.
    fn serve(&self) {
        let Some(config) = &self.config else {
            return;
        };
        let state = self.remote.group.state();
        let own = key_of(config, CERTIFICATE);
        let all = state.values_of(EntryKind::Acme);
        let all = Vec::from_iter(all.filter(|value| value.name().starts_with(CERTIFICATE)));
        let times = Vec::from_iter(
            all.iter()
                .filter_map(|value| Some(state.entry(&value.key())?.written_at)),
        );
        let mut memory = self.memory();
        if memory.served == times {
            return;
        }
        memory.served = times;
        let mut all = Vec::from_iter(
            all.into_iter()
                .filter_map(|value| Some((value.key() == own, self.open::<Issued>(value)?))),
        );
        all.sort_by_key(|(is_own, one)| std::cmp::Reverse((*is_own, one.validity.end)));
        memory.served_until = all.first().map(|(_, one)| one.validity.end);
        let identities = all.iter().filter_map(|(is_own, one)| {
            Some((*is_own, TlsIdentity::from_pem(&one.chain, &one.key).ok()?))
        });
        self.certificates.set_issued(identities.collect());
        if let Some((true, one)) = all.first() {
            info!(
                until = format(one.validity.end),
                "a certificate of the cluster is in use"
            );
        }
    }

    /// Follows the catalog, and orders when it is this node's turn, until the future is dropped.
    pub async fn run(self) {
        for cause in Cause::ALL {
            (self
                .metrics
                .certificate_failures
                .with_label_values(&[cause.name()]))
            .set(0);
        }
        let Some(config) = &self.config else {
            return std::future::pending().await;
        };
        let follow = async {
            let mut ticker = aligned_interval(TICK);
            loop {
                self.serve();
                drop(self.report());
                ticker.tick().await;
            }
        };
        let order = async {
            sleep(FIRST_ORDER_DELAY).await;
            let mut ticker = aligned_interval(TICK);
            let mut due_since = None;
            loop {
                ticker.tick().await;
                let state = self.remote.group.state();
                let orders = self.due(&state, config);
                self.memory().write_error.take_if(|_| orders.is_none());
                due_since = orders
                    .as_ref()
                    .map(|_| due_since.unwrap_or_else(Instant::now));
                if let Some((orders, since)) = orders.zip(due_since)
                    && since.elapsed() >= self.turn(&state)
                {
                    due_since = None;
                    let attempted = self.attempt(&state, config, orders).await;
                    let error = attempted
                        .as_ref()
                        .err()
                        .map(|error| format!("the log does not take the order: {error:#}"));
                    let known = std::mem::replace(&mut self.memory().write_error, error.clone());
                    if let Some(error) = error.filter(|error| known.as_ref() != Some(error)) {
                        info!("{error}");
                    }
                    // This pause also holds if another node, with a wrong clock, overwrites the stored one.
                    sleep(attempted.unwrap_or_default()).await;
                }
            }
        };
        tokio::join!(follow, order);
    }

    /// Returns the orders so far, if a further one is due.
    fn due(&self, state: &State, config: &AcmeConfig) -> Option<Orders> {
        let now = wall_clock_ms();
        let issued = self.read::<Issued>(state, &key_of(config, CERTIFICATE));
        let orders: Orders = self
            .read(state, &key_of(config, ORDERS))
            .unwrap_or_default();
        let is_running = orders.running.is_some_and(|(node, boot, since)| {
            let node = NodeId(node);
            now < since + ORDER_MS_MAX + STORE_TIME.as_millis() as u64
                && node != self.remote.mesh.own_id()
                && !self.remote.mesh.is_unreachable(node)
                && state
                    .node(node)
                    .is_some_and(|one| one.boot.0 == boot && !one.state.is_lost())
        });
        let is_due = issued.is_none_or(|one| renewal_at(&one.validity) <= now);
        (is_due && !is_running && !is_pausing(now, orders.next_at)).then_some(orders)
    }

    fn turn(&self, state: &State) -> Duration {
        let regions = &state.regions;
        let all = Vec::from_iter(
            regions
                .present()
                .map(|(name, _)| name)
                .filter(|name| !regions.is_unreachable(name)),
        );
        let own = all
            .iter()
            .position(|name| Some(*name) == regions.own_name());
        let is_leader = self.remote.group.voters().0 == Some(self.remote.mesh.own_id());
        Duration::from_millis(turn_ms(own.unwrap_or(0), all.len(), is_leader))
    }

    /// Orders once, and returns the pause before the next order.
    async fn attempt(
        &self,
        state: &State,
        config: &AcmeConfig,
        mut orders: Orders,
    ) -> anyhow::Result<Duration> {
        let own = self.remote.mesh.own_id();
        let begun = wall_clock_ms();
        orders.attempts = orders.attempts.saturating_add(1);
        orders.next_at = next_order_at(begun, orders.attempts, None);
        orders.running = state.node(own).map(|node| (own.0, node.boot.0, begun));
        self.write(state, key_of(config, ORDERS), &orders).await?;
        info!(domains = ?config.domains, attempt = orders.attempts, "this node orders the certificate");

        // While this node is frozen, another one takes over. Its account, pause and challenges must then stay.
        let running = orders.running;
        let is_ours = |state: &State| {
            let stored = self.read::<Orders>(state, &key_of(config, ORDERS));
            stored.is_some_and(|stored| stored.running == running)
        };
        let authority = Authority::new(config);
        let ordering = async {
            let had_account = orders.account.is_some();
            let account = authority.account(&mut orders.account).await?;
            if !had_account {
                let stored = self.store(key_of(config, ORDERS), &orders, &is_ours).await;
                stored.map_err(|error| Failure(Cause::Cluster, error.to_string()))?;
            }
            let share = async |challenges| {
                if !(self.remote.group.read().await).is_ok_and(|state| is_ours(&state)) {
                    let text = "the log does not confirm that this node still orders";
                    return Err(Failure(Cause::Cluster, text.to_owned()));
                }
                self.share(challenges).await
            };
            authority.order(&account, share).await
        };
        // No answer of an authority may stop a node, and each node in turn.
        let ordering = AssertUnwindSafe(ordering).catch_unwind().map(|ordered| {
            let text = "the authority gives no valid answer".to_owned();
            ordered.unwrap_or(Err(Failure(Cause::Unreachable, text)))
        });
        let ordered = timeout(Duration::from_millis(ORDER_MS_MAX), ordering).await;
        let late = || {
            Failure(
                Cause::Unreachable,
                format!(
                    "the authority has not finished within {} s",
                    ORDER_MS_MAX / 1000
                ),
            )
        };
        let failure = match ordered.unwrap_or_else(|_| Err(late())) {
            Ok(issued) => {
                self.store(key_of(config, CERTIFICATE), &issued, |_| true)
                    .await?;
                let text =
                    "the new certificate is already due for renewal: check this node's clock";
                (renewal_at(&issued.validity) <= wall_clock_ms())
                    .then(|| Failure(Cause::Cluster, text.to_owned()))
            }
            Err(failure) => Some(failure),
        };
        orders.running = None;
        match failure {
            Some(Failure(cause, text)) => {
                let mut pause_ms = authority.retry_after_ms();
                if authority.may_have_issued() {
                    orders.wasted = orders.wasted.saturating_add(1);
                    pause_ms = pause_ms.max(Some(wasted_pause_ms(orders.wasted)));
                }
                let attempts = if authority.has_answered() {
                    orders.attempts
                } else {
                    orders.attempts.min(UNANSWERED_MAX)
                };
                orders.next_at = next_order_at(wall_clock_ms(), attempts, pause_ms);
                warn!(
                    error = text,
                    next = format(orders.next_at),
                    "the order of the certificate has failed"
                );
                orders.account.take_if(|_| cause == Cause::Account);
                orders.failure = Some((cause, text));
            }
            None => {
                orders.attempts = 0;
                orders.wasted = 0;
                orders.next_at = next_order_at(begun, 1, None);
                orders.failure = None;
            }
        }
        if self
            .store(key_of(config, ORDERS), &orders, &is_ours)
            .await?
        {
            // Without challenges, the call also makes each node serve a new certificate at once.
            self.offer(&ChallengesRequest::default()).await;
        }
        Ok(Duration::from_millis(
            orders.next_at.saturating_sub(wall_clock_ms()),
        ))
    }

    /// Gives each reachable node of all regions the challenges. Returns those that have not confirmed.
    async fn offer(&self, request: &ChallengesRequest) -> Vec<NodeId> {
        let mesh = &self.remote.mesh;
        let state = self.remote.group.state();
        let is_up = |node: &NodeId| *node != mesh.own_id() && !mesh.is_unreachable(*node);
        let others = state
            .all_nodes()
            .filter(|node| !node.state.is_lost() && !state.regions.is_unreachable(&node.region));
        let others = others.map(|node| node.id).filter(is_up).collect();
        let rpc = async |_, channel| AcmeClient::new(channel).challenges(request.clone()).await;
        let here = self.challenges(Request::new(request.clone()));
        let (here, mut replies) = tokio::join!(
            here,
            mesh.call_each(others, Lane::Clients, SHARE_TIMEOUT, rpc)
        );
        replies.unreachable.retain(is_up);
        replies
            .unreachable
            .extend(here.err().map(|_| mesh.own_id()));
        replies.unreachable
    }

    /// Returns once each reachable node has the challenges, because the authority may ask any of them.
    async fn share(&self, request: ChallengesRequest) -> Result<(), Failure> {
        let mut missing = Vec::new();
        for _ in 0..10 {
            missing = self.offer(&request).await;
            if missing.is_empty() {
                return Ok(());
            }
            sleep(TICK).await;
        }
        Err(Failure(
            Cause::Cluster,
            format!("node {} does not take the challenge", missing[0]),
        ))
    }
}

#[tonic::async_trait]
impl Service for Acme {
    async fn challenges(
        &self,
        request: Request<ChallengesRequest>,
    ) -> Result<Response<ChallengesReply>, Status> {
        let digests = request.into_inner().digests;
        if digests.is_empty() {
            let _ = timeout(TICK, self.remote.group.read()).await;
            self.serve();
        }
        let set = self.certificates.set_challenges(
            digests
                .iter()
                .map(|(domain, digest)| (&**domain, &digest[..])),
        );
        set.map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(Response::new(ChallengesReply {}))
    }
}
