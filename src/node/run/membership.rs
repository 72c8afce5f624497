//! Establishes cluster membership at startup. A node bootstraps a new cluster, joins through a seed
//! node, or restarts as an existing member.

use std::slice;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use flotilla_config::Config;
use flotilla_control::bootstrap::{Obstacle, Step};
use flotilla_media::peer::dtls::Certificate;
use flotilla_model::id::BootId;
use flotilla_raft::{Channels, Group};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;
use tracing::{debug, info, warn};

use super::discovery::{Discovery, ask_seeds, resolve_seeds};
use super::{BootstrapMode, SEED_RETRY_DELAY, SEED_TIMEOUT};
use crate::data_dir::DataDir;
use crate::mesh::enroll::{self, EnrollError, Enrolled};
use crate::mesh::proto::EnrollRequest;
use crate::mesh::software_version;
use crate::secret::Secrets;

/// Timeout for the compatibility check that a restarting node requests from another member. A
/// longer timeout catches more mismatches, but slows a full cluster restart.
const REENROLL_TIMEOUT: Duration = Duration::from_millis(500);

/// Interval at which a node without a cluster asks its seeds.
const DISCOVERY_INTERVAL: Duration = Duration::from_millis(100);
/// Interval at which such a node logs what it waits for.
const WAITING_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// The inputs that this node needs to bootstrap, join or rejoin a cluster.
pub(super) struct Membership<'a> {
    pub(super) config: &'a Config,
    pub(super) boot: BootId,
    pub(super) discovery: &'a Discovery,
    /// What the node is doing, for the health checks.
    pub(super) activity: &'a watch::Sender<String>,
    pub(super) address: &'a str,
    pub(super) secrets: &'a Secrets,
    pub(super) channels: &'a Channels,
    pub(super) data: &'a DataDir,
    pub(super) group: &'a Group,
}

/// The cluster's id and certificate, and the seed nodes to contact if this node still has to join.
pub(super) struct Joined {
    pub(super) cluster_id: String,
    pub(super) certificate: String,
    /// Seeds for the join request. Empty if this node is a member already.
    seeds: Vec<String>,
}

impl Membership<'_> {
    /// Bootstraps a cluster, enrolls at a seed, or restarts as a member.
    pub(super) async fn prepare(&self, bootstrap: BootstrapMode) -> anyhow::Result<Joined> {
        let certificate = self.data.certificate()?;
        // Stored seeds show that this node has known a cluster, so it must not bootstrap another.
        let is_new = !self.group.is_initialized() && self.data.seeds().is_empty();
        let discovers = is_new && self.config.bootstrap_expect.is_some();
        if discovers
            && !self.config.seeds.is_empty()
            && let Some((enrolled, seeds)) = self.discover().await?
        {
            return self.accept(enrolled, seeds);
        }
        if discovers || is_new && bootstrap == BootstrapMode::IfNew {
            self.group.bootstrap().await?;
            info!("bootstrapped a cluster");
        }
        if self.group.is_member() {
            return self.restart_as_member(certificate).await;
        }
        let seeds = self.data.seeds_with(&self.config.seeds);
        if seeds.is_empty() {
            // This node may have restarted while it was joining the cluster. Its Raft log then
            // already lists the other members.
            if self.group.is_initialized() {
                return self.restart_as_member(certificate).await;
            }
            bail!(
                "this node is in no cluster. Set cluster.seeds and cluster.bootstrap_expect on all nodes, \
                 or run `flotilla cluster init` or `flotilla cluster join --peer HOST:PORT` first"
            );
        }
        self.activity.send_replace(format!(
            "it waits for a seed with a cluster: {}",
            seeds.join(", ")
        ));
        let (enrolled, seeds) = enroll_with_retry(&seeds, SEED_TIMEOUT, async |seeds| {
            enroll_at(self, seeds, String::new()).await
        })
        .await?;
        self.accept(enrolled, seeds)
    }

    /// Asks the seeds until one enrolls this node. Returns `None` if this node must bootstrap.
    async fn discover(&self) -> anyhow::Result<Option<(Enrolled, Vec<String>)>> {
        let mut logged_at = Instant::now();
        let mut obstacle_since = None;
        let begun = Instant::now();
        loop {
            let listened = begun.elapsed();
            let mut known = self.config.seeds.clone();
            known.extend(self.discovery.members().keys().cloned());
            let (seeds, replies): (Vec<_>, Vec<_>) = ask_seeds(self.config, self.channels, &known)
                .await?
                .into_iter()
                .unzip();
            let seeds_where = |is_meant: fn(Option<bool>) -> bool| -> Vec<String> {
                let all = seeds.iter().zip(&replies);
                let meant =
                    all.filter(|(_, reply)| is_meant(reply.as_ref().map(|one| one.has_cluster)));
                meant.map(|(seed, _)| seed.clone()).collect()
            };
            let step = self.discovery.own().decide(&replies, listened)?;
            let reason = match step {
                Step::Bootstrap => return Ok(None),
                Step::Join => {
                    let members = seeds_where(|has_cluster| has_cluster == Some(true));
                    match enroll_at(self, &members, String::new()).await {
                        Err(error) if !is_refusal(&error) => {
                            self.discovery.own().has_cluster = false;
                            error.to_string()
                        }
                        enrolled => return Ok(Some((enrolled?, members))),
                    }
                }
                Step::Wait(obstacle @ Obstacle::Silent) => {
                    obstacle_since = None;
                    let silent = seeds_where(|reply| reply.is_none()).join(", ");
                    format!(
                        "{obstacle}; no answer from {}",
                        if silent.is_empty() {
                            "a node found earlier"
                        } else {
                            &silent
                        }
                    )
                }
                // All seeds run, so only a slow start or a wrong configuration explains this.
                Step::Wait(obstacle)
                    if obstacle_since.get_or_insert_with(Instant::now).elapsed() > SEED_TIMEOUT =>
                {
                    bail!("no cluster has formed within {SEED_TIMEOUT:?}: {obstacle}")
                }
                Step::Wait(obstacle) => obstacle.to_string(),
            };
            if logged_at.elapsed() > WAITING_LOG_INTERVAL {
                logged_at = Instant::now();
                info!(reason, "waiting for a cluster");
            }
            self.activity.send_replace(reason);
            tokio::time::sleep(DISCOVERY_INTERVAL).await;
        }
    }

    /// Stores the certificate of the cluster that has enrolled this node.
    fn accept(&self, enrolled: Enrolled, seeds: Vec<String>) -> anyhow::Result<Joined> {
        let Some(seeds) = seeds_in_region(self.config, &enrolled, seeds) else {
            bail!(
                "the cluster has no region `{}`: correct cluster.region, or create the region with \
                 `flotilla cluster join --peer HOST:PORT`",
                self.config.region
            );
        };
        let certificate = pem(&enrolled)?;
        self.data.set_certificate(&certificate)?;
        Ok(Joined {
            cluster_id: enrolled.cluster_id,
            certificate,
            seeds,
        })
    }

    /// Checks compatibility with the other members, and restores a missing certificate.
    async fn restart_as_member(&self, certificate: Option<String>) -> anyhow::Result<Joined> {
        let cluster_id = self.group.cluster_id().unwrap_or_default();
        let others = self.group.peer_addresses();
        if !others.is_empty() {
            match self
                .enroll_again(&others, &cluster_id, certificate.is_some())
                .await
            {
                Ok(enrolled) if certificate.is_none() => {
                    let pem = pem(&enrolled)?;
                    self.data.set_certificate(&pem)?;
                    return Ok(self.member(cluster_id, pem));
                }
                Ok(_) => {}
                Err(error) if is_refusal(&error) => return Err(error),
                Err(error) => debug!(%error, "no other node answers yet"),
            }
        }
        let pem = match certificate {
            Some(pem) => pem,
            None if others.is_empty() => {
                let pem = Certificate::generate()?.to_pem()?;
                self.data.set_certificate(&pem)?;
                pem
            }
            None => bail!(
                "dtls.pem is missing from the data directory and no other node answers to give it again: \
                 start another node first"
            ),
        };
        Ok(self.member(cluster_id, pem))
    }

    /// Sends an enrollment request to all members concurrently.
    ///
    /// A node that already has the DTLS certificate waits at most [`REENROLL_TIMEOUT`]. Otherwise
    /// nodes that restart together would wait for each other.
    async fn enroll_again(
        &self,
        others: &[String],
        cluster_id: &str,
        has_certificate: bool,
    ) -> anyhow::Result<Enrolled> {
        let requests = others.iter().map(|other| {
            Box::pin(enroll_at(
                self,
                slice::from_ref(other),
                cluster_id.to_owned(),
            ))
        });
        let answered = first_response(requests.collect());
        if !has_certificate {
            return answered.await;
        }
        let within = tokio::time::timeout(REENROLL_TIMEOUT, answered).await;
        within.unwrap_or_else(|_| {
            let tried = format!("{}: no answer yet", others.join(", "));
            Err(EnrollError::Unreachable { tried }.into())
        })
    }

    fn member(&self, cluster_id: String, certificate: String) -> Joined {
        Joined {
            cluster_id,
            certificate,
            seeds: Vec::new(),
        }
    }

    /// Joins the Raft group unless this node is already a member. Start the server on the cluster
    /// port before calling this.
    pub(super) async fn join(&self, joined: &Joined) -> anyhow::Result<()> {
        if joined.seeds.is_empty() {
            return Ok(());
        }
        info!(seeds = joined.seeds.join(", "), "joining");
        self.group.join(&joined.seeds).await?;
        info!("joined the cluster");
        Ok(())
    }
}

/// Enrolls, retrying for `timeout` while the seeds are unreachable, because nodes often start
/// together. Also returns the addresses of the seeds.
pub(super) async fn enroll_with_retry(
    seeds: &[String],
    timeout: Duration,
    enroll: impl AsyncFn(&[String]) -> anyhow::Result<Enrolled>,
) -> anyhow::Result<(Enrolled, Vec<String>)> {
    let begun = Instant::now();
    loop {
        let addresses = resolve_seeds(seeds).await;
        match enroll(&addresses).await {
            Err(error) if !is_refusal(&error) && begun.elapsed() < timeout => {
                info!(%error, "waiting for a seed with a cluster");
                tokio::time::sleep(SEED_RETRY_DELAY).await;
            }
            result => return Ok((result?, addresses)),
        }
    }
}

/// Waits until one member accepts the enrollment, or the cluster refuses it.
///
/// An incompatible member may itself be at fault. That is an error only for most of the members;
/// fewer count as unreachable.
async fn first_response<T>(
    mut requests: FuturesUnordered<impl Future<Output = anyhow::Result<T>>>,
) -> anyhow::Result<T> {
    let mut tolerated = requests.len() / 2;
    let mut failures = Vec::new();
    while let Some(answer) = requests.next().await {
        match answer.as_ref().map_err(anyhow::Error::downcast_ref) {
            Err(Some(EnrollError::Unreachable { tried })) => failures.push(tried.clone()),
            Err(Some(error @ EnrollError::Incompatible { .. })) if tolerated > 0 => {
                warn!(%error, "a member is incompatible with this node; asking the others");
                tolerated -= 1;
                failures.push(error.to_string());
            }
            _ => return answer,
        }
    }
    let tried = failures.join(", ");
    Err(EnrollError::Unreachable { tried }.into())
}

fn is_refusal(error: &anyhow::Error) -> bool {
    !matches!(
        error.downcast_ref::<EnrollError>(),
        Some(EnrollError::Unreachable { .. })
    )
}

async fn enroll_at(
    member: &Membership<'_>,
    seeds: &[String],
    cluster_id: String,
) -> anyhow::Result<Enrolled> {
    let request = EnrollRequest {
        boot: member.boot.0,
        cluster_id,
        ..enroll_request(member.config, member.address)
    };
    Ok(enroll::enroll(member.channels, member.secrets, seeds, &request).await?)
}

pub(super) fn pem(enrolled: &Enrolled) -> anyhow::Result<String> {
    String::from_utf8(enrolled.certificate.clone()).context("the cluster's certificate")
}

/// Returns the seeds of this node's region, or `None` if the region must be bootstrapped.
pub(super) fn seeds_in_region(
    config: &Config,
    enrolled: &Enrolled,
    seeds: Vec<String>,
) -> Option<Vec<String>> {
    if enrolled.region == config.region {
        return Some(seeds);
    }
    (!enrolled.members.is_empty()).then(|| enrolled.members.clone())
}

pub(super) fn enroll_request(config: &Config, address: &str) -> EnrollRequest {
    EnrollRequest {
        mesh_version: crate::mesh::VERSION.into(),
        cluster: config.cluster.name.clone(),
        node: config.node_id,
        region: config.region.clone(),
        config_hash: config.cluster.hash().to_vec().into(),
        settings: config.cluster.describe(),
        version: software_version(),
        address: address.to_owned(),
        ..EnrollRequest::default()
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::pin::Pin;

    use super::*;

    type PendingResponse = Pin<Box<dyn Future<Output = anyhow::Result<u8>>>>;

    fn silent() -> PendingResponse {
        Box::pin(pending())
    }

    fn responds(answer: anyhow::Result<u8>) -> PendingResponse {
        Box::pin(ready(answer))
    }

    fn unreachable() -> PendingResponse {
        let tried = "there: refused".to_owned();
        responds(Err(EnrollError::Unreachable { tried }.into()))
    }

    async fn first(requests: Vec<PendingResponse>) -> Result<u8, String> {
        let answer = first_response(requests.into_iter().collect()).await;
        answer.map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn node_joining_the_cluster_uses_the_first_seed_node_that_responds() {
        assert_eq!(
            first(vec![silent(), unreachable(), responds(Ok(3))]).await,
            Ok(3)
        );
        let refused = EnrollError::Refused {
            seed: "there".to_owned(),
            reason: "too old".to_owned(),
        };
        let refused = first(vec![silent(), responds(Err(refused.into()))]).await;
        assert_eq!(refused, Err("there: too old".to_owned()));
        let all_unreachable = first(vec![unreachable(), unreachable()]).await;
        assert!(all_unreachable.is_err_and(|text| text.contains("there: refused")));
    }

    #[tokio::test]
    async fn restarting_member_fails_only_if_most_other_members_are_incompatible() {
        let wrong = || {
            let seed = "there".to_owned();
            let reason = "wrong secret".to_owned();
            responds(Err(EnrollError::Incompatible { seed, reason }.into()))
        };
        let fails = async |requests: Vec<PendingResponse>| {
            let answer = first_response(requests.into_iter().collect()).await;
            answer.is_err_and(|error| is_refusal(&error))
        };
        assert_eq!(first(vec![wrong(), responds(Ok(3))]).await, Ok(3));
        assert!(!fails(vec![wrong(), unreachable()]).await);
        assert!(!fails(vec![wrong(), wrong(), unreachable(), unreachable()]).await);
        assert!(fails(vec![wrong()]).await);
        assert!(fails(vec![wrong(), wrong()]).await);
        assert!(fails(vec![silent(), wrong(), wrong(), wrong()]).await);
    }
}
