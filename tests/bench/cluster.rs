//! Starts a cluster of Flotilla or etcd on free loopback ports.

use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::ValueEnum;
use tonic::transport::{Channel, Endpoint};

use crate::kv::Client;

/// Timeout for the cluster to elect a leader.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The system under test.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum, Debug)]
pub(crate) enum Kind {
    /// This build of Flotilla.
    Flotilla,
    /// Another build of Flotilla, passed with `--against` as a baseline.
    Before,
    /// etcd, the reference system that Flotilla is compared with.
    Etcd,
}

impl Kind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Flotilla => "flotilla",
            Self::Before => "before",
            Self::Etcd => "etcd",
        }
    }
}

/// A running cluster. Dropping it kills its processes.
pub(crate) struct Cluster {
    pub(crate) kind: Kind,
    children: Vec<Child>,
    pub(crate) clients: Vec<String>,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in &mut self.children {
            // Ignore errors, because the process may already have exited.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Cluster {
    pub(crate) async fn start(kind: Kind, program: &Path, data: &Path, nodes: u64) -> Result<Self> {
        let peers = free_addresses(nodes)?;
        let clients = free_addresses(nodes)?;
        let mut cluster = Self {
            kind,
            children: Vec::new(),
            clients: clients.clone(),
        };
        for id in 1..=nodes {
            let index = usize::try_from(id - 1)?;
            let folder = data.join(format!("node-{id}"));
            std::fs::create_dir_all(&folder)?;
            let mut command = match kind {
                Kind::Flotilla | Kind::Before => {
                    ours(program, id, &peers, &clients[index], &folder)?
                }
                Kind::Etcd => etcd(program, index, &peers, &clients[index], &folder),
            };
            let child = command.stdin(Stdio::piped()).stdout(Stdio::null());
            let child = child.spawn();
            let child = child.with_context(|| format!("{:?}", command.get_program()))?;
            cluster.children.push(child);
        }
        for address in &clients {
            let deadline = Instant::now() + TIMEOUT;
            while Client::new(connect(address)?).status().await.is_err()
                && Instant::now() < deadline
            {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
        cluster.leader().await?;
        Ok(cluster)
    }

    /// Waits for a leader and returns its client address.
    pub(crate) async fn leader(&self) -> Result<String> {
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            for address in &self.clients {
                let client = Client::new(connect(address)?);
                let status = tokio::time::timeout(Duration::from_secs(1), client.status());
                if let Ok(Ok(status)) = status.await
                    && status.leader != 0
                    && status.header.is_some_and(|h| h.member == status.leader)
                {
                    return Ok(address.clone());
                }
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        bail!("{} has no leader after {TIMEOUT:?}", self.kind.name());
    }
}

pub(crate) fn connect(address: &str) -> Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
    Ok(endpoint.tcp_nodelay(true).connect_lazy())
}

/// Returns one free address per node. All ports are bound at the same time, so they are distinct.
fn free_addresses(nodes: u64) -> Result<Vec<String>> {
    let listeners: Vec<TcpListener> = (0..nodes)
        .map(|_| TcpListener::bind("127.0.0.1:0"))
        .collect::<std::io::Result<_>>()?;
    let addresses = listeners.iter().map(TcpListener::local_addr);
    let addresses: std::io::Result<Vec<_>> = addresses.collect();
    Ok(addresses?.iter().map(ToString::to_string).collect())
}

fn ours(program: &Path, id: u64, peers: &[String], client: &str, folder: &Path) -> Result<Command> {
    let index = usize::try_from(id - 1)?;
    let mut command = Command::new(program);
    command
        .args(["node", "--id", &id.to_string()])
        .args(["--cluster", &peers[index], "--client", client])
        .arg("--data")
        .arg(folder);
    if id > 1 {
        command.args(["--seed", &peers[0]]);
    }
    Ok(command)
}

fn etcd(program: &Path, index: usize, peers: &[String], client: &str, folder: &Path) -> Command {
    let name = |index: usize| format!("node-{index}");
    let members: Vec<String> = peers
        .iter()
        .enumerate()
        .map(|(index, peer)| format!("{}=http://{peer}", name(index)))
        .collect();
    let peer = format!("http://{}", peers[index]);
    let client = format!("http://{client}");
    let mut command = Command::new(program);
    command
        .args(["--name", &name(index), "--log-level", "error"])
        .args(["--listen-peer-urls", &peer])
        .args(["--initial-advertise-peer-urls", &peer])
        .args(["--listen-client-urls", &client])
        .args(["--advertise-client-urls", &client])
        .args(["--initial-cluster", &members.join(",")])
        .args(["--initial-cluster-state", "new"])
        .arg("--data-dir")
        .arg(folder)
        .stderr(Stdio::null());
    command
}
