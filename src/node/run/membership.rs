//! Establishes cluster membership at startup. A node bootstraps a new cluster, joins through a seed
//! node, or restarts as an existing member.

use std::slice;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use flotilla_config::Config;
use flotilla_media::peer::dtls::Certificate;
use flotilla_model::id::BootId;
use flotilla_raft::{Channels, Group};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tracing::{debug, info};

use super::{BootstrapMode, SEED_RETRY_DELAY, SEED_TIMEOUT};
use crate::data_dir::DataDir;
use crate::mesh::enroll::{self, EnrollError, Enrolled};
use crate::mesh::proto::EnrollRequest;
use crate::mesh::software_version;

/// Timeout for the compatibility check that a restarting node requests from another member. A
/// longer timeout catches more mismatches, but slows a full cluster restart.
const REENROLL_TIMEOUT: Duration = Duration::from_millis(500);

/// The inputs that this node needs to bootstrap, join or rejoin a cluster.
pub(super) struct Membership<'a> {
    pub(super) config: &'a Config,
    pub(super) boot: BootId,
    pub(super) address: &'a str,
    pub(super) secret: &'a str,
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
        if !self.group.is_initialized() && bootstrap == BootstrapMode::IfNew {
            self.group.bootstrap().await?;
            info!("bootstrapped a cluster");
        }
        if self.group.is_member() {
            return self.restart_as_member(certificate).await;
        }
        let mut seeds = self.config.seeds.clone();
        for seed in self.data.seeds() {
            if !seeds.contains(seed) {
                seeds.push(seed.clone());
            }
        }
        if seeds.is_empty() {
            // This node may have restarted while it was joining the cluster. Its Raft log then
            // already lists the other members.
            if self.group.is_initialized() {
                return self.restart_as_member(certificate).await;
            }
            bail!(
                "this node is in no cluster. Create one with `flotilla cluster init`, or join one with \
                 `flotilla cluster join --peer HOST:PORT` (or set cluster.seeds)"
            );
        }
        let enrolled = self.enroll_with_retry(&seeds).await?;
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

    /// Enrolls, retrying while the seeds are unreachable, because nodes often start together.
    async fn enroll_with_retry(&self, seeds: &[String]) -> anyhow::Result<Enrolled> {
        let begun = Instant::now();
        loop {
            match enroll_at(self, seeds, String::new()).await {
                Err(error) if !is_refusal(&error) && begun.elapsed() < SEED_TIMEOUT => {
                    info!(%error, "waiting for a seed");
                    tokio::time::sleep(SEED_RETRY_DELAY).await;
                }
                result => return result,
            }
        }
    }

    /// Checks compatibility with the other members, and restores a missing certificate.
    async fn restart_as_member(&self, certificate: Option<String>) -> anyhow::Result<Joined> {
        let cluster_id = self.group.cluster_id().unwrap_or_default();
        let others: Vec<String> = self
            .group
            .status()
            .members
            .into_iter()
            .filter(|member| member.node.0 != self.config.node_id)
            .map(|member| member.address)
            .collect();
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

/// Waits until one node accepts or refuses the enrollment, and returns that response. Returns a
/// connection error only if no node is reachable.
async fn first_response<T>(
    requests: FuturesUnordered<impl Future<Output = anyhow::Result<T>>>,
) -> anyhow::Result<T> {
    let mut requests = requests;
    let mut unreachable = None;
    while let Some(answer) = requests.next().await {
        match answer {
            Err(error) if !is_refusal(&error) => unreachable = Some(error),
            answer => return answer,
        }
    }
    Err(unreachable.unwrap_or_else(|| anyhow!("no node to contact")))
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
    Ok(enroll::enroll(member.channels, member.secret, seeds, &request).await?)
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
}
