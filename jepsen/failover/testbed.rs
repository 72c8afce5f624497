//! Testbed for tests with real SDKs: a cluster in namespaces, a load balancer and the client
//! processes.
//!
//! It places clients, waits for recovery and runs the checker. Its users ([`super::run()`],
//! [`crate::rolling`]) inject the faults.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use futures_util::future::join_all;
use serde_json::json;
use tempfile::TempDir;
use testkit::cluster::{Cluster, NodeSpec, merge, spread, wait};
use testkit::token;

use super::agents::{Agent, Kind, Media, Role};
use super::backend::Backend;
use super::checker::{Analysis, Client, FaultScope, Window, analyze};
use super::firewall::MediaPath;
use super::report::{self, Baseline, Report};
use crate::balancer::LoadBalancer;
use crate::clock::{Ms, now_ms};
use crate::lab::{NODES, Names, Network, SWITCH_ADDRESS, node_address};
use crate::{Validity, print_line};

/// The room that all clients join.
pub(crate) const ROOM: &str = "failover";
/// Timeout for all subscribed streams to flow before a fault.
pub(crate) const MEDIA_TIMEOUT: Duration = Duration::from_secs(45);
/// Minimum measurement time after a fault is injected or healed. It must cover the 2 s or more that
/// the browser SDK takes to report `reconnected`.
const WINDOW_MIN: Ms = 5_000.0;
/// Maximum measurement time after a fault is injected or healed.
const WINDOW_MAX: Ms = 25_000.0;
/// Time for which all media streams must flow again before a measurement ends.
const STABLE_FLOW_MIN: Ms = 1_500.0;
/// Timeout for in-flight data messages to arrive after a measurement ends.
const DELIVERY_TIMEOUT: Ms = 5_000.0;
/// Time for which client observations are recorded before a fault.
pub(crate) const PRE_FAULT_WINDOW: Ms = 3_000.0;
/// Time to wait for the client processes to report their observations, which they do every 250 ms.
const REPORT_DELAY: Duration = Duration::from_millis(600);

/// The number of clients per SDK, and their load.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct ClientMix {
    /// Clients on the Python SDK.
    pub(crate) python: usize,
    /// Number of clients on the Node.js SDK (rtc-node).
    pub(crate) node: usize,
    /// Clients in Chromium.
    pub(crate) chromium: usize,
    /// Clients in Firefox.
    pub(crate) firefox: usize,
    /// Clients on the Python SDK that `livekit-agents` uses.
    pub(crate) agents: usize,
    /// Stand-ins for the Swift SDK.
    pub(crate) swift: usize,
    /// Number of publishers that each client subscribes to, or 0 for all.
    pub(crate) subscriptions: usize,
    /// Milliseconds between two messages of a client.
    pub(crate) pause_ms: u64,
    /// Whether a hidden participant, a viewer and a backend take part too.
    pub(crate) has_unlisted: bool,
}

impl ClientMix {
    /// Returns the total number of clients.
    pub(crate) fn clients(self) -> usize {
        self.speakers() + 2 * usize::from(self.has_unlisted)
    }

    fn speakers(self) -> usize {
        self.python + self.node + self.chromium + self.firefox + self.agents + self.swift
    }
}

/// Returns the address and namespace of each node. All nodes run `binary`.
pub(crate) fn specs(names: Names, binary: Option<&Path>) -> Vec<NodeSpec> {
    (1..=NODES)
        .map(|id| NodeSpec {
            binary: binary.map(Path::to_owned),

            ..spec(names, id)
        })
        .collect()
}

/// Returns the address and namespace of one node.
pub(crate) fn spec(names: Names, id: u64) -> NodeSpec {
    NodeSpec {
        address: node_address(id).into(),
        namespace: Some(names.node(id)),
        ..NodeSpec::here()
    }
}

/// A cluster with its load balancer and clients.
pub(crate) struct Testbed {
    pub(crate) cluster: Cluster,
    pub(crate) network: Network,
    pub(crate) names: Names,
    pub(crate) balancer: LoadBalancer,
    pub(crate) agents: Vec<Agent>,
    /// The node that each client connects to. Without colocation, that is its home.
    pub(crate) homes: Vec<u64>,
    pub(super) colocates: bool,
    /// With colocation, each identity's home before the fault.
    pub(super) placed: Vec<(String, u64)>,
    client_mix: ClientMix,
    backend: Backend,
    pub(crate) folder: TempDir,
}

impl Testbed {
    /// Starts the nodes without colocation, and the client processes. The clients do not join yet.
    pub(crate) async fn start(
        client_mix: ClientMix,
        names: Names,
        specs: &[NodeSpec],
    ) -> Result<Self> {
        Self::start_on_path(None, false, client_mix, names, specs.to_vec()).await
    }

    /// Starts the nodes and clients. If `path` is set, a firewall forces the clients onto that
    /// media transport.
    pub(super) async fn start_on_path(
        path: Option<MediaPath>,
        colocates: bool,
        client_mix: ClientMix,
        names: Names,
        mut specs: Vec<NodeSpec>,
    ) -> Result<Self> {
        let folder = TempDir::new()?;
        let settings = path.map_or(Ok(json!({})), |path| {
            path.settings(&mut specs, folder.path())
        })?;
        let mut settings = if colocates {
            settings
        } else {
            spread(settings)
        };
        if client_mix.has_unlisted {
            merge(&mut settings, &json!({ "room": { "audience_after": 1 } }));
        }
        let cluster = tokio::task::block_in_place(|| Cluster::start_at(&specs, &settings))?;
        let homes = (1..=NODES).cycle().take(client_mix.clients()).collect();
        let mut testbed = Self::with_cluster((cluster, folder), client_mix, names, homes).await?;
        testbed.colocates = colocates;
        path.map_or(Ok(()), |path| path.enforce(&testbed))?;
        Ok(testbed)
    }

    /// Starts the load balancer and the clients for a running cluster. `homes` assigns a node to
    /// each client.
    pub(crate) async fn with_cluster(
        (cluster, folder): (Cluster, TempDir),
        client_mix: ClientMix,
        names: Names,
        homes: Vec<u64>,
    ) -> Result<Self> {
        let kinds: Vec<(Kind, usize)> = [
            (Kind::Python, client_mix.python),
            (Kind::Node, client_mix.node),
            (Kind::Chromium, client_mix.chromium),
            (Kind::Firefox, client_mix.firefox),
            (Kind::Agents, client_mix.agents),
            (Kind::Swift, client_mix.swift),
        ]
        .into_iter()
        .flat_map(|(kind, count)| (0..count).map(move |index| (kind, index)))
        .collect();
        let addresses: Vec<SocketAddr> = cluster
            .nodes
            .iter()
            .map(|node| node.client_address().parse())
            .collect::<Result<_, _>>()?;
        let balancer = LoadBalancer::open(SWITCH_ADDRESS.into(), addresses, homes.clone()).await?;
        let mut agents = Vec::new();
        for (index, (kind, number)) in kinds.into_iter().enumerate() {
            let identity = format!("{}-{}", kind.name(), number + 1);
            let kind = (kind, Role::Speaker);
            agents.push(Agent::start(names, index, kind, identity, folder.path()).await?);
        }
        let mut backend = Backend::default();
        if client_mix.has_unlisted {
            for (role, identity) in [(Role::Hidden, "hidden"), (Role::Viewer, "viewer")] {
                let kind = (Kind::Python, role);
                agents.push(
                    Agent::start(names, agents.len(), kind, identity.into(), folder.path()).await?,
                );
            }
            let urls: Vec<_> = cluster.nodes.iter().map(|node| node.url.clone()).collect();
            backend = Backend::start(&urls, Duration::from_millis(client_mix.pause_ms));
        }
        Ok(Self {
            cluster,
            network: Network::new(names),
            names,
            balancer,
            agents,
            homes,
            client_mix,
            backend,
            colocates: false,
            placed: Vec::new(),
            folder,
        })
    }

    /// Starts a measurement window by discarding observations older than `from`.
    pub(crate) fn record_from(&self, from: Ms) {
        for agent in &self.agents {
            agent.discard_before(from);
        }
        self.backend.sent().retain(|message| message.at >= from);
    }

    /// Waits for recovery from a fault injected at `at` and healed at `healed`. Then analyzes the
    /// clients' observations.
    pub(crate) async fn observe(&self, scope: FaultScope, at: Ms, healed: Ms) -> Analysis {
        self.wait_for_recovery(healed).await;
        let end = now_ms() - REPORT_DELAY.as_secs_f64() * 1e3;
        self.analyze_settled(scope, at, end).await
    }

    /// Whether a client has yet to finish its resume. With a standby, its media flows meanwhile.
    fn is_any_resuming(&self) -> bool {
        self.agents.iter().any(|agent| {
            agent.with(|seen| {
                let mut names = seen.events.iter().map(|event| event.name.as_str());
                names
                    .rfind(|name| name.contains("reconnect") || *name == "disconnected")
                    .is_some_and(|name| name.ends_with("reconnecting"))
            })
        })
    }

    /// Waits until all clients have resumed and all media streams flow steadily, but at most
    /// `WINDOW_MAX` after `healed`.
    async fn wait_for_recovery(&self, healed: Ms) {
        let mut flowing_since = None;
        while now_ms() < healed + WINDOW_MAX {
            let flowing = now_ms() > healed + WINDOW_MIN && self.silent().is_empty();
            flowing_since = if flowing {
                flowing_since.or(Some(now_ms()))
            } else {
                None
            };
            if flowing_since.is_some_and(|since| now_ms() > since + STABLE_FLOW_MIN)
                && !self.is_any_resuming()
            {
                return;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Analyzes the clients' observations from `at` to `end`, once in-flight messages have arrived
    /// or timed out.
    async fn analyze_settled(&self, scope: FaultScope, at: Ms, end: Ms) -> Analysis {
        let deadline = now_ms() + DELIVERY_TIMEOUT;
        loop {
            let analysis = self.analyze(scope, at, end);
            if analysis.counts.messages_lost == 0 || now_ms() > deadline {
                return analysis;
            }
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
    }

    fn analyze(&self, scope: FaultScope, at: Ms, end: Ms) -> Analysis {
        let clients: Vec<Client> = self
            .agents
            .iter()
            .map(|agent| Client {
                index: agent.index,
                identity: agent.identity.clone(),
                kind: agent.kind,
                role: agent.role,
                home: self
                    .placed
                    .iter()
                    .find(|(identity, _)| *identity == agent.identity)
                    .map_or(self.homes[agent.index], |(_, home)| *home),
                publishers: self.publishers(agent.index),
                seen: agent.with(Clone::clone),
            })
            .collect();
        let window = Window {
            scope,
            fault: at,
            end,
            attempts: self.balancer.attempts_since(at),
            listed: self
                .served()
                .map(|served| served.into_iter().map(|(identity, _)| identity).collect())
                .unwrap_or_default(),
            from_backend: self.backend.sent().clone(),
        };
        analyze(&window, &clients)
    }

    /// Measures media gaps and timer delays without a fault.
    pub(crate) async fn quiet(&mut self, seconds: f64) -> Result<Baseline> {
        self.record_from(now_ms());
        // Clients report in batches, so let their first reports arrive before the measurement
        // starts.
        tokio::time::sleep(Duration::from_millis(PRE_FAULT_WINDOW as u64)).await;
        let at = now_ms();
        let mut lateness = Vec::new();
        let step = Duration::from_millis(5);
        while now_ms() < at + seconds * 1e3 {
            let before = now_ms();
            tokio::time::sleep(step).await;
            lateness.push(now_ms() - before - step.as_secs_f64() * 1e3);
        }
        tokio::time::sleep(REPORT_DELAY).await;
        let end = at + seconds * 1e3;
        let analysis = self.analyze_settled(FaultScope::None, at, end).await;
        Ok(Baseline::new(seconds, lateness, &analysis))
    }

    /// Returns each participant's identity and home, as reported by a healthy node.
    pub(crate) fn served(&self) -> Result<Vec<(String, u64)>> {
        let mut nodes = (1..=self.cluster.nodes.len() as u64)
            .filter(|id| self.balancer.is_up(*id))
            .peekable();
        nodes.peek().context("no node is healthy")?;
        // The room does not exist before the first join, and not in every region.
        let listed = tokio::task::block_in_place(|| {
            nodes.find_map(|node| {
                self.cluster
                    .admin_of(node, &["participants", ROOM, "--consistency", "stale"])
                    .ok()
            })
        });
        let listed = listed.unwrap_or_default();
        Ok(listed["participants"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|one| Some((one["identity"].as_str()?.to_owned(), one["home"].as_u64()?)))
            .collect())
    }

    /// Rejoins each client that is not on its intended node or has a stalled stream.
    pub(crate) async fn place_clients(&mut self) -> Result<()> {
        let served = self.served()?;
        let silent = self.silent();
        let misplaced: Vec<bool> = self
            .agents
            .iter()
            .map(|agent| {
                let home = served
                    .iter()
                    .find(|(identity, _)| *identity == agent.identity);
                home.map(|(_, node)| *node) != Some(self.homes[agent.index])
                    || silent.iter().any(|(_, to)| *to == agent.identity)
            })
            .collect();
        self.join(&misplaced).await
    }

    /// Makes all clients leave and join again.
    pub(crate) async fn rejoin_all(&mut self) -> Result<()> {
        let all = vec![true; self.agents.len()];
        self.join(&all).await?;
        self.wait_until_live(MEDIA_TIMEOUT).await
    }

    async fn join(&mut self, which: &[bool]) -> Result<()> {
        // A room's first participant is never a viewer.
        self.join_of(which, |role| role != Role::Viewer).await?;
        self.join_of(which, |role| role == Role::Viewer).await
    }

    async fn join_of(&mut self, which: &[bool], has_turn: impl Fn(Role) -> bool) -> Result<()> {
        let publishers: Vec<_> = (0..self.agents.len())
            .map(|index| self.publishers(index))
            .collect();
        let balancer = &self.balancer;
        let homes = &self.homes;
        let pause_ms = self.client_mix.pause_ms;
        let joining = self
            .agents
            .iter_mut()
            .filter(|agent| which[agent.index] && has_turn(agent.role))
            .map(async |agent| {
                agent.leave().await?;
                balancer.set_preferred(agent.index, homes[agent.index]);
                let url = format!("http://{SWITCH_ADDRESS}:{}", balancer.port(agent.index));
                let token = token::join(ROOM, &agent.identity, &agent.role.grants());
                agent
                    .join(&url, &token, publishers[agent.index].as_deref(), pause_ms)
                    .await
            });
        join_all(joining).await.into_iter().collect()
    }

    /// Returns the publishers that client `index` subscribes to, or `None` for all. These are
    /// clients `index + 1`, `index + 2` and so on, wrapping around. Every publisher thus has a
    /// subscriber.
    fn publishers(&self, index: usize) -> Option<Vec<String>> {
        let count = self.client_mix.speakers();
        (self.client_mix.subscriptions > 0 && self.client_mix.subscriptions < count - 1).then(
            || {
                (1..=self.client_mix.subscriptions)
                    .map(|step| self.agents[(index + step) % count].identity.clone())
                    .collect()
            },
        )
    }

    /// Returns publisher and receiver of each stream that made no progress in the last second.
    pub(crate) fn silent(&self) -> Vec<(String, String)> {
        let now = now_ms();
        let mut found = Vec::new();
        let speakers = &self.agents[..self.client_mix.speakers()];
        for to in speakers {
            let publishers = self.publishers(to.index);
            let is_subscribed = |from: &Agent| {
                publishers
                    .as_ref()
                    .is_none_or(|publishers| publishers.contains(&from.identity))
            };
            let others = speakers.iter().filter(|from| from.index != to.index);
            for from in others.filter(|from| is_subscribed(from)) {
                let is_silent = to.with(|seen| {
                    Media::ALL.iter().any(|media| {
                        let last = seen.last(*media, &from.identity);
                        last.is_none_or(|last| now - last > 1000.0)
                    })
                });
                if is_silent {
                    found.push((from.identity.clone(), to.identity.clone()));
                }
            }
        }
        found
    }

    /// Waits until every client receives audio and video on all its subscriptions.
    pub(crate) async fn wait_until_live(&self, limit: Duration) -> Result<()> {
        let deadline = now_ms() + limit.as_secs_f64() * 1e3;
        loop {
            let silent = self.silent();
            if silent.is_empty() {
                return Ok(());
            }
            if now_ms() > deadline {
                let diagnostics = self.diagnostics(&silent);
                bail!("streams are still stalled after {limit:?}: {silent:?}\n{diagnostics}");
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Formats diagnostics for stalled streams: the clients' SDK events and counters, and the
    /// cluster's state.
    fn diagnostics(&self, silent: &[(String, String)]) -> String {
        let mut lines = Vec::new();
        let concerns = |agent: &&Agent| {
            let mut pairs = silent.iter();
            pairs.any(|(from, to)| [from, to].contains(&&agent.identity))
        };
        for agent in self.agents.iter().filter(concerns) {
            lines.push(agent.with(|seen| {
                let progress_times: Vec<_> = seen
                    .progress_times
                    .iter()
                    .map(|((media, from), progress_times)| (media, from, progress_times.len()))
                    .collect();
                let received: Vec<_> = seen
                    .received
                    .iter()
                    .map(|(from, messages)| (from, messages.len()))
                    .collect();
                format!(
                    "{}: events {:?}; streams {progress_times:?}; messages sent {} refused {} received {received:?}",
                    agent.identity,
                    seen.events,
                    seen.sent.len(),
                    seen.unsent.len(),
                )
            }));
        }
        for what in ["participants", "tracks", "routes"] {
            let output = tokio::task::block_in_place(|| self.cluster.admin(&[what, ROOM]));
            lines.push(match output {
                Ok(output) => format!("{what}: {output}"),
                Err(error) => format!("{what}: {error:#}"),
            });
        }
        lines.join("\n")
    }

    /// Waits for a Raft leader and returns its ID.
    pub(crate) fn leader(&self) -> Result<u64> {
        tokio::task::block_in_place(|| {
            let mut leader = None;
            wait(Duration::from_secs(10), "the cluster has a leader", || {
                leader = Some(self.cluster.leader()?);
                Ok(true)
            })?;
            leader.context("a leader was found")
        })
    }

    /// Waits until all nodes pass their health checks and agree on leader, applied index and state
    /// hash.
    pub(crate) fn wait_until_recovered(&self) -> Result<()> {
        tokio::task::block_in_place(|| {
            wait(Duration::from_secs(30), "the cluster has converged", || {
                let mut seen = std::collections::BTreeSet::new();
                for id in 1..=NODES {
                    let hash = self.cluster.admin_of(id, &["hash"])?;
                    let leader = self.cluster.admin_of(id, &["status"])?["leader"].clone();
                    seen.insert(format!(
                        "{} {} {leader}",
                        hash["applied"], hash["state_hash"]
                    ));
                }
                Ok(seen.len() == 1 && (1..=NODES).all(|id| self.balancer.is_up(id)))
            })
        })
    }

    /// Stops the testbed, then writes and prints the report. Saves the logs on failure or if
    /// `wants_logs` is set.
    pub(crate) async fn finish(
        self,
        outcome: Result<(Report, Vec<String>)>,
        json: &Path,
        wants_logs: bool,
        report_only: bool,
    ) -> Result<Validity> {
        if let Err(failure) = &outcome {
            print_line(&format!("the run failed: {failure:#}"));
        }
        let passed = matches!(&outcome, Ok((_, violations)) if violations.is_empty());
        if wants_logs || !passed {
            self.save_logs(json)?;
        }
        let stopped = self.shutdown().await;
        let (report, violations) = outcome?;
        stopped?;
        report.write(json)?;
        report::print(&report);
        Ok(Validity::of(violations, report_only))
    }

    /// Copies the logs of the nodes and SDK clients next to the report.
    pub(crate) fn save_logs(&self, beside: &Path) -> Result<()> {
        let folder = beside.with_extension("logs");
        std::fs::create_dir_all(&folder)?;
        for node in &self.cluster.nodes {
            std::fs::write(folder.join(format!("node-{}.txt", node.id)), node.log())?;
        }
        let agents = self.folder.path().join("agents.txt");
        std::fs::copy(agents, folder.join("agents.txt"))?;
        print_line(&format!("logs are in {}", folder.display()));
        Ok(())
    }

    /// Stops all clients and nodes.
    pub(crate) async fn shutdown(self) -> Result<()> {
        let _ = self.network.heal();
        join_all(self.agents.into_iter().map(Agent::quit)).await;
        let mut cluster = self.cluster;
        for node in &mut cluster.nodes {
            let _ = node.thaw();
        }
        tokio::task::block_in_place(|| cluster.stop())
    }
}
