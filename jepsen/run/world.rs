//! The system under test: the cluster with its network, disks and clocks.
//!
//! Each node is a `flotilla` process in its own network namespace. An `LD_PRELOAD` shim injects
//! clock and disk faults. A node's data is on a separate ext4 image if the machine supports that.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::cluster::{Cluster, NodeSpec, panics, spread, wait};
use testkit::disk::DiskSet;

use crate::api::{Api, CallOutcome};
use crate::lab::Names;
use crate::nemesis::Role;
use crate::net::Host;
use crate::net::emulator::{Control, Emulator, Rng};
use crate::shim::{Page, Shim};

/// Timeout for a node to recover after a fault is healed.
pub(crate) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(40);
/// Timeout for finding a Raft log index at which every node can report its state hash.
const HASHES_TIMEOUT: Duration = Duration::from_secs(15);
/// Number of client addresses in the emulated network.
pub(crate) const CLIENTS: usize = 140;

/// A cluster and the handles that inject faults into it.
pub(crate) struct World {
    pub(crate) cluster: Cluster,
    pub(crate) control: Control,
    /// The nodes whose links have lost packets in a fault. They may count as full for minutes afterwards.
    pub(crate) lossy: BTreeSet<u64>,
    names: Names,
    count: u64,
    pages: Vec<Arc<Page>>,
    rack: Option<DiskSet>,
    _folder: TempDir,
    // Declared after `cluster` so that it is dropped later: nodes need the network to shut down
    // gracefully.
    _emulator: Emulator,
}

/// Returns true if the error means that the node no longer retains the state at the requested Raft
/// log index.
fn is_compacted(error: &anyhow::Error) -> bool {
    format!("{error:#}").contains("is no longer kept on this node")
}

impl World {
    /// Starts the cluster of `plan` in existing namespaces.
    ///
    /// # Errors
    /// Fails if the emulator, the shim, a disk or a node cannot be set up.
    pub(crate) fn new(names: Names, plan: &super::plan::Plan) -> Result<Self> {
        let count = plan.nodes;
        let folder = TempDir::with_prefix("flotilla-chaos-")?;
        let mut namespaces: Vec<(String, Vec<Host>)> = (1..=count)
            .map(|id| (names.node(id), vec![Host::node(id)]))
            .collect();
        let mut here = vec![Host::HARNESS];
        here.extend((0..CLIENTS).map(Host::client));
        namespaces.push((names.switch(), here));
        let emulator = Emulator::start(&namespaces, plan.seed)?;
        let shim = Shim::build(folder.path())?;
        let mut rack = match crate::nemesis::disk_available() {
            Ok(()) => Some(DiskSet::new(usize::try_from(count)?)?),
            Err(_) => None,
        };
        let mut specs = Vec::new();
        let mut pages = Vec::new();
        for id in 1..=count {
            let page = shim.page(id)?;
            let disk = match &mut rack {
                Some(rack) => rack.disks()[usize::try_from(id - 1)?]
                    .mount_point()
                    .to_owned(),
                None => folder.path().join(format!("disk-{id}")),
            };
            specs.push(NodeSpec {
                address: Host::node(id).address().into(),
                namespace: Some(names.node(id)),
                data: Some(disk.join("data")),
                environment: shim.environment(&page, &disk),
                ..NodeSpec::here()
            });
            pages.push(Arc::new(page));
        }
        // Other plans must not depend on the machine's load.
        let mut steps = plan.parts.iter().flat_map(|part| &part.steps);
        let fills_nodes = steps.any(|step| step.class == crate::nemesis::FaultClass::KillWhenFull);
        let settings = json!({
            "limit": { "shard_load_percent": if fills_nodes { 85 } else { 0 } },
            "cluster": { "voters": if count >= 5 { 5 } else { 3 } },
            "room": { "revoke_tokens_on_removal": true, "audience_after": u32::from(plan.viewers) },
            "signal": { "ping_interval": 1, "ping_timeout": 3 },
        });
        let settings = if plan.colocate {
            settings
        } else {
            spread(settings)
        };
        let cluster = Cluster::start_at(&specs, &settings)?;
        Ok(Self {
            cluster,
            control: emulator.control(),
            lossy: BTreeSet::new(),
            names,
            count,
            pages,
            rack,
            _folder: folder,
            _emulator: emulator,
        })
    }

    /// Returns the number of nodes.
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// Returns all node IDs.
    pub(crate) fn ids(&self) -> impl Iterator<Item = u64> + use<> {
        1..=self.count
    }

    /// Returns all hosts of the emulated network.
    pub(crate) fn hosts(&self) -> Vec<Host> {
        let mut hosts: Vec<Host> = self.ids().map(Host::node).collect();
        hosts.extend(self.client_hosts());
        hosts
    }

    /// Returns the hosts of the clients and the harness.
    pub(crate) fn client_hosts(&self) -> Vec<Host> {
        let mut hosts = vec![Host::HARNESS];
        hosts.extend((0..CLIENTS).map(Host::client));
        hosts
    }

    fn index(id: u64) -> usize {
        usize::try_from(id).unwrap_or(1) - 1
    }

    /// A node's base URL.
    pub(crate) fn url(&self, id: u64) -> String {
        self.cluster.nodes[Self::index(id)].url.clone()
    }

    /// Returns the ID and base URL of every node.
    pub(crate) fn urls(&self) -> Vec<(u64, String)> {
        self.ids().map(|id| (id, self.url(id))).collect()
    }

    /// Process id of a running node.
    pub(crate) fn pid(&self, id: u64) -> Option<u32> {
        self.cluster.nodes[Self::index(id)].pid()
    }

    /// Returns true if the node's process is running.
    pub(crate) fn is_running(&mut self, id: u64) -> bool {
        self.cluster.node(id).is_running()
    }

    /// Sends SIGKILL to a node and waits for it to exit.
    pub(crate) fn kill(&mut self, id: u64) -> Result<()> {
        self.cluster.node(id).kill()
    }

    /// Sends SIGTERM to a node and waits for it to exit.
    pub(crate) fn terminate(&mut self, id: u64) -> Result<()> {
        self.cluster.node(id).terminate()
    }

    /// Starts a node unless it is running.
    pub(crate) fn start(&mut self, id: u64) -> Result<()> {
        if self.is_running(id) {
            return Ok(());
        }
        // Reap the process if it exited by itself.
        self.cluster.node(id).kill()?;
        self.cluster.node(id).start()
    }

    /// Waits until the node serves API requests. Fails at once if its process exits.
    pub(crate) fn wait_until_answers(&mut self, id: u64) -> Result<()> {
        let api = Api::new(&self.url(id));
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        while Instant::now() < deadline {
            if !self.is_running(id) {
                bail!("node {id} exited: {}", self.log_tail(id));
            }
            if matches!(
                api.call("ListRooms", "", &json!({ "names": ["-"] })),
                CallOutcome::Done(_)
            ) {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(30));
        }
        bail!("node {id} does not respond within {RECOVERY_TIMEOUT:?}")
    }

    /// Returns the last lines of a node's log, to explain an exit.
    pub(crate) fn log_tail(&self, id: u64) -> String {
        let log = self.cluster.nodes[Self::index(id)].log();
        let lines = log.lines().rev().filter(|line| !line.trim().is_empty());
        let mut text: Vec<&str> = lines.take(3).collect();
        text.reverse();
        let text = text.join(" / ");
        text.chars().take(600).collect()
    }

    /// Queries the admin API of all nodes in parallel, because any may be unreachable. Returns the
    /// first success.
    ///
    /// # Errors
    /// Returns the last error if all nodes fail.
    pub(crate) fn admin_any(&self, arguments: &[&str]) -> Result<Value> {
        let (sender, results) = std::sync::mpsc::channel();
        for node in self
            .cluster
            .nodes
            .iter()
            .filter(|node| node.pid().is_some())
        {
            let mut all = vec!["admin".to_owned()];
            all.extend(node.admin_arguments().map(str::to_owned));
            all.push("--json".to_owned());
            all.extend(arguments.iter().map(|one| (*one).to_owned()));
            let sender = sender.clone();
            // The thread is detached. A query to an unresponsive node ends at its own timeout.
            std::thread::spawn(move || {
                let all: Vec<&str> = all.iter().map(String::as_str).collect();
                let _ = sender.send(testkit::cluster::flotilla(&all));
            });
        }
        drop(sender);
        let mut last = None;
        for response in results {
            match response {
                Ok(response) => return Ok(serde_json::from_str(&response)?),
                Err(failure) => last = Some(failure),
            }
        }
        Err(last.unwrap_or_else(|| anyhow::anyhow!("no node runs")))
    }

    /// Runs an admin command at any node except `not`.
    pub(crate) fn admin_elsewhere(&self, not: u64, arguments: &[&str]) -> Result<Value> {
        let mut last = None;
        for id in self.ids().filter(|id| *id != not) {
            match self.cluster.admin_of(id, arguments) {
                Ok(response) => return Ok(response),
                Err(failure) => last = Some(failure),
            }
        }
        Err(last.unwrap_or_else(|| anyhow::anyhow!("there is no other node")))
    }

    /// Returns any node ID except `not`.
    pub(crate) fn another(&self, not: u64) -> Result<u64> {
        self.ids().find(|id| *id != not).context("another node")
    }

    /// Returns the index of the last Raft log entry that a node has applied.
    pub(crate) fn applied(&self, id: u64) -> Result<u64> {
        let hash = self.cluster.admin_of(id, &["hash"])?;
        hash["applied"].as_u64().context("applied")
    }

    /// Returns the number of participants on a node, as reported by another node.
    pub(crate) fn participants_of(&self, id: u64) -> Result<u64> {
        let nodes = self.admin_elsewhere(id, &["nodes"])?;
        let nodes = nodes["nodes"].as_array().context("a list")?;
        let node = nodes.iter().find(|node| node["id"] == id);
        node.and_then(|node| node["participants"].as_u64())
            .context("the node's participants")
    }

    /// Picks a random node with `role`, or any node if none has it.
    ///
    /// # Errors
    /// Fails if the cluster reports no leader.
    pub(crate) fn find(&self, role: Role, rng: &mut Rng) -> Result<u64> {
        let leader = self.leader()?;
        let ids: Vec<u64> = self.ids().collect();
        let found = match role {
            Role::Leader => vec![leader],
            Role::Standby => ids.iter().copied().filter(|id| *id != leader).collect(),
            Role::Home => {
                let nodes = self.admin_any(&["nodes", "--consistency", "stale"])?;
                let nodes = nodes["nodes"].as_array().context("a list")?;
                let count = |node: &&Value| node["participants"].as_u64().unwrap_or(0);
                let most = nodes.iter().max_by_key(count);
                most.and_then(|node| node["id"].as_u64())
                    .into_iter()
                    .collect()
            }
            Role::Relay => {
                let routes = self.admin_any(&["routes", "--consistency", "stale"])?;
                let routes = routes["routes"].as_array().context("a list")?;
                routes
                    .iter()
                    .filter_map(|route| route["from"].as_u64())
                    .collect()
            }
        };
        let known: Vec<u64> = found.into_iter().filter(|id| ids.contains(id)).collect();
        Ok(*rng.pick(if known.is_empty() { &ids } else { &known }))
    }

    /// Waits for a Raft leader and returns its ID.
    pub(crate) fn leader(&self) -> Result<u64> {
        let mut leader = None;
        wait(Duration::from_secs(10), "the cluster has a leader", || {
            leader = self.admin_any(&["status"])?["leader"].as_u64();
            Ok(leader.is_some())
        })?;
        leader.context("a leader was found")
    }

    /// Returns the shared memory page that controls a node's clock and disk faults.
    pub(crate) fn page(&self, id: u64) -> Result<Arc<Page>> {
        self.pages.get(Self::index(id)).cloned().context("a page")
    }

    /// Returns a cgroup name that is unique to this run.
    pub(crate) fn group_name(&self, id: u64, what: &str) -> String {
        format!("flotilla-chaos-{}-{what}", self.names.node(id))
    }

    /// Returns a node's data directory.
    pub(crate) fn data(&self, id: u64) -> PathBuf {
        let text = std::fs::read(self.cluster.nodes[Self::index(id)].config()).unwrap_or_default();
        let config: Value = serde_json::from_slice(&text).unwrap_or_default();
        PathBuf::from(config["cluster"]["data_dir"].as_str().unwrap_or_default())
    }

    /// Returns the mount point of a node's disk.
    pub(crate) fn disk(&self, id: u64) -> Result<PathBuf> {
        ensure!(self.rack.is_some(), "the nodes have no disks of their own");
        Ok(self.data(id).parent().context("a folder")?.to_owned())
    }

    /// Cuts the power of a node's disk, which discards unsynced writes.
    pub(crate) fn cut_power(&mut self, id: u64) -> Result<()> {
        let rack = self
            .rack
            .as_mut()
            .context("the nodes have no disks of their own")?;
        rack.disks()[Self::index(id)].cut_power()
    }

    /// Remounts a node's disk after a power loss.
    pub(crate) fn remount(&mut self, id: u64) -> Result<()> {
        let rack = self
            .rack
            .as_mut()
            .context("the nodes have no disks of their own")?;
        rack.disks()[Self::index(id)].remount()
    }

    /// Waits until every node acknowledges a write.
    ///
    /// # Errors
    /// Fails if a node exits or does not recover within `limit`.
    pub(crate) fn wait_until_recovered(&mut self, limit: Duration) -> Result<()> {
        let deadline = Instant::now() + limit;
        for id in self.ids() {
            let api = Api::new(&self.url(id));
            let name = format!("health-{id}");
            let body = json!({ "name": name, "metadata": "whole", "emptyTimeout": 7200 });
            loop {
                let last = match api.call("CreateRoom", &name, &body) {
                    CallOutcome::Done(_) => break,
                    CallOutcome::Refused(code, text) => format!("{code}: {text}"),
                    CallOutcome::Unknown(text) => text,
                };
                if !self.is_running(id) {
                    bail!("node {id} exited: {}", self.log_tail(id));
                }
                if Instant::now() > deadline {
                    bail!("node {id} does not write again within {limit:?}: {last}");
                }
                std::thread::sleep(Duration::from_millis(20));
            }
        }
        Ok(())
    }

    /// Returns a log index and every node's state hash at that index.
    ///
    /// # Errors
    /// Fails if a node does not reach the index in time.
    pub(crate) fn hashes(&self) -> Result<(u64, Vec<(u64, String)>)> {
        // Retry at a newer log index, because a node that installed a Raft snapshot cannot hash
        // earlier states.
        let deadline = Instant::now() + HASHES_TIMEOUT;
        loop {
            match self.hashes_at_present() {
                Err(error) if is_compacted(&error) && Instant::now() < deadline => {}
                hashes => return hashes,
            }
        }
    }

    fn hashes_at_present(&self) -> Result<(u64, Vec<(u64, String)>)> {
        let mut target = 0;
        for id in self.ids() {
            target = target.max(self.applied(id)?);
        }
        let at = target.to_string();
        let mut hashes = Vec::new();
        for id in self.ids() {
            wait(
                Duration::from_secs(15),
                "a node has applied what others have",
                || Ok(self.applied(id)? >= target),
            )
            .with_context(|| format!("node {id}, entry {target}"))?;
            let hash = self.cluster.admin_of(id, &["hash", "--at", &at])?;
            let hash = hash["state_hash"].as_str().unwrap_or_default();
            hashes.push((id, hash.to_owned()));
        }
        Ok((target, hashes))
    }

    /// Describes the faults that are still active after healing.
    pub(crate) fn leftovers(&mut self) -> Result<Vec<String>> {
        let mut found = Vec::new();
        if !self.control.is_fault_free() {
            found.push("a link is still impaired".to_owned());
        }
        for id in self.ids() {
            if !self.page(id)?.is_fault_free()? {
                found.push(format!("node {id}'s clock or disk fault is still active"));
            }
            if !self.is_running(id) {
                found.push(format!("node {id} is not running"));
            }
        }
        Ok(found)
    }

    /// Copies each node's log file into `folder`.
    pub(crate) fn save_logs(&self, folder: &std::path::Path) -> Result<()> {
        std::fs::create_dir_all(folder)?;
        for node in &self.cluster.nodes {
            std::fs::write(folder.join(format!("node-{}.txt", node.id)), node.log())?;
        }
        Ok(())
    }

    /// Returns the node log lines that report a panic.
    pub(crate) fn panics(&self) -> Vec<String> {
        let nodes = self.cluster.nodes.iter();
        nodes
            .flat_map(|node| {
                panics(&node.log())
                    .into_iter()
                    .map(|line| format!("node {}: {line}", node.id))
                    .collect::<Vec<_>>()
            })
            .collect()
    }

    /// Returns each distinct error in the node logs, with its count.
    pub(crate) fn errors(&self) -> Vec<(String, usize)> {
        let mut found: std::collections::BTreeMap<String, usize> =
            std::collections::BTreeMap::new();
        for node in &self.cluster.nodes {
            for line in node.log().lines() {
                let Some((_, text)) = line.split_once(" ERROR ") else {
                    continue;
                };
                // Strip the variable fields, so that equal errors are grouped.
                let text: String = text.chars().take(140).collect();
                let text = text.split(" error=").next().unwrap_or_default();
                *found
                    .entry(format!("node {}: {text}", node.id))
                    .or_default() += 1;
            }
        }
        found.into_iter().collect()
    }

    /// Stops all nodes gracefully.
    pub(crate) fn stop(self) -> Result<()> {
        let Self { cluster, .. } = self;
        cluster.stop()
    }
}

#[cfg(test)]
mod tests {
    use super::panics;

    #[test]
    fn only_a_panic_of_sled_that_ends_in_a_refusal_is_expected() {
        let sled = "thread 'flotilla' panicked at src/sled-0.34.7/src/lib.rs:1:1:";
        let own = "thread 'flotilla' panicked at storage/lib.rs:1:1:";
        let refusal = "flotilla: the data directory data: it panicked";
        for (log, count) in [
            (&[sled, refusal][..], 0),
            (&[sled], 1),
            (&[sled, sled, refusal], 1),
            (&[own, refusal], 2),
        ] {
            assert_eq!(panics(&log.join("\n")).len(), count, "{log:?}");
        }
    }
}
