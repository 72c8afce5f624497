//! Runs the cluster and the call, and measures both during a scenario.
//!
//! This process has a high priority, the nodes a normal one and the attacker the lowest. Two CPUs
//! are therefore enough, and a busy attacker cannot starve a node.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::cluster::{Cluster, NodeSpec, binary, free_udp, wait};

use super::attack::{AttackConfig, Target};
use super::call::{Caller, ROOM, newcomer};
use super::media::{MediaCapture, StreamPath};
use super::process::limit_files;
use super::report::Measurements;
use super::resources::{MemorySampler, received_by};
use super::scenario::{
    GROWTH_MAX_MB, LOG_LINES_PER_SECOND_MAX, SIGNAL_BYTES_PER_SECOND_MAX, SILENCE_MAX_MS, Scenario,
    WRITE_PAUSE_MAX_MS,
};
use super::stalls::StallProbe;
use super::writer::{Writer, participants};
use super::{UnixSeconds, node_address, now};
use crate::lab::NODES;

/// Soft open file limit, as in a typical shell.
const OPEN_FILES_MAX: u64 = 1024;
/// Niceness of the nodes, relative to this process.
const NODE_NICENESS: &str = "10";
/// Niceness increment that gives the attacker the lowest priority.
const ATTACKER_NICENESS: &str = "39";
/// Memory growth of a node at which the attack is aborted.
const ABORT_GROWTH_MB: f64 = 500.0;
/// Time to keep measuring after an attack, to catch delayed effects.
const COOLDOWN: Duration = Duration::from_millis(1500);
/// Timeout for in-flight reliable messages to arrive after an attack.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a node to report three voters and a leader.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(10);
/// Length in seconds of a test machine stall that can explain a Raft election. Without such a
/// stall, an election during an attack is a violation.
const LEADER_STALL_MAX: f64 = 0.3;
/// Time by which the attacker may exceed its configured duration.
const ATTACKER_GRACE: Duration = Duration::from_secs(20);
/// Interval between Raft snapshots in the idle connections scenario.
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between the joins that probe availability during an attack.
const NEWCOMER_INTERVAL: Duration = Duration::from_millis(1500);

/// A three-node cluster with a running call, monitored for media gaps and machine stalls.
pub(super) struct Testbed {
    pub(super) cluster: Cluster,
    callers: Vec<Caller>,
    capture: MediaCapture,
    stalls: StallProbe,
    memory: Option<MemorySampler>,
    metrics_port: u16,
    /// Number of measurements so far. It gives each measurement unique room and participant names.
    observed: u32,
    pub(super) folder: TempDir,
}

impl Testbed {
    /// Starts the nodes, and a call with a participant at each.
    pub(super) fn start() -> Result<Self> {
        limit_files(OPEN_FILES_MAX)?;
        let folder = TempDir::with_prefix("flotilla-abuse-")?;
        let program = write_nice_wrapper(folder.path())?;
        let specs: Vec<NodeSpec> = (1..=NODES)
            .map(|id| NodeSpec {
                address: node_address(id).into(),
                binary: Some(program.clone()),
                ..NodeSpec::here()
            })
            .collect();
        let metrics_port = free_udp(1)?;
        let settings = json!({ "prometheus": { "port": metrics_port } });
        let capture = MediaCapture::start()?;
        let cluster = Cluster::start_at(&specs, &settings)?;
        let mut callers = Vec::new();
        for node in &cluster.nodes {
            callers.push(Caller::join(node.id, &node.url)?);
        }
        let others = callers.len() - 1;
        wait(
            Duration::from_secs(20),
            "each participant receives all others",
            || {
                Ok(callers
                    .iter()
                    .all(|caller| caller.observations().tracks.len() == others))
            },
        )?;
        Ok(Self {
            cluster,
            callers,
            capture,
            stalls: StallProbe::start(),
            memory: None,
            metrics_port,
            observed: 0,
            folder,
        })
    }

    fn urls(&self) -> Vec<String> {
        let nodes = self.cluster.nodes.iter();
        nodes.map(|node| node.url.clone()).collect()
    }

    /// Returns the listen addresses of all nodes.
    pub(super) fn targets(&self) -> Result<Vec<Target>> {
        let nodes = self.cluster.nodes.iter();
        nodes
            .map(|node| {
                Ok(Target {
                    http: node.client_address().parse()?,
                    cluster: node.cluster_address().parse()?,
                    admin: node.admin_arguments()[1].parse()?,
                    metrics: SocketAddr::new(node_address(node.id).into(), self.metrics_port),
                })
            })
            .collect()
    }

    /// Runs an attacker process for `time` and returns its summary.
    ///
    /// # Errors
    /// Fails if the attacker generated less load than the scenario requires.
    pub(super) fn run_attack(&mut self, scenario: Scenario, time: Duration) -> Result<Vec<String>> {
        let config = AttackConfig {
            scenario,
            seconds: time.as_secs_f64(),
            nodes: self.targets()?,
        };
        let mut attacker = Attacker::start(&config)?;
        let begin = Instant::now();
        let mut snapshots = 0;
        let mut snapshot_at = time / 3;
        loop {
            if attacker.process.try_wait()?.is_some() {
                let mut summary = attacker.report()?;
                if snapshots > 0 {
                    summary.push(format!("{snapshots} snapshots meanwhile"));
                }
                return Ok(summary);
            }
            if scenario == Scenario::IdleConnections && begin.elapsed() > snapshot_at {
                // Trigger Raft snapshots during the attack, as a busy cluster would every few
                // minutes.
                for id in 1..=NODES {
                    let taken = self.cluster.admin_of(id, &["snapshot"]);
                    snapshots += u32::from(taken.is_ok());
                }
                snapshot_at = begin.elapsed() + SNAPSHOT_INTERVAL;
            }
            let growth = self.memory.as_ref().map_or(0.0, MemorySampler::growth_mb);
            if growth > ABORT_GROWTH_MB {
                return Ok(vec![format!("stopped after {growth:.0} MB")]);
            }
            if self.cluster.nodes.iter_mut().any(|node| !node.is_running()) {
                return Ok(vec![format!(
                    "stopped after {:.1} s, when a node exited",
                    begin.elapsed().as_secs_f64()
                )]);
            }
            if begin.elapsed() > time + ATTACKER_GRACE {
                return Ok(vec!["the attacker was stopped".to_owned()]);
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Runs `action` while measuring the cluster and the call, then checks all limits.
    pub(super) fn observe(
        &mut self,
        scenario: Scenario,
        action: impl FnOnce(&mut Self),
    ) -> Measurements {
        self.observed += 1;
        let urls = self.urls();
        let pids = self.cluster.nodes.iter().filter_map(|node| node.pid());
        self.memory = Some(MemorySampler::of(pids.collect()));
        let lines = self.log_lines();
        let signals = self.signal_bytes();
        let term = self.term();
        let sent: Vec<u32> = self
            .callers
            .iter()
            .map(|caller| caller.observations().sent)
            .collect();
        let writer = Writer::start(format!("register-{}", self.observed), urls.clone());
        let newcomers = Newcomers::start(self.observed * 1000, urls);
        let begin = now();
        action(self);
        std::thread::sleep(COOLDOWN);
        let end = now();
        let signals = self.signal_bytes().into_iter().zip(signals);
        let per_second = signals.map(|(after, before)| after.saturating_sub(before) as f64);
        let signal_bytes_per_second = per_second.fold(0.0, f64::max) / (end - begin);

        let mut violations = Vec::new();
        let (joined, refused) = newcomers.stop();
        violations.extend(refused);
        violations.extend(self.check_participants());
        let (silence, gap_violations) = self.silence(begin, end);
        violations.extend(gap_violations);
        violations.extend(self.check_messages(&sent));
        let growth_mb = self.memory.take().map_or(0.0, |memory| memory.growth_mb());
        if growth_mb > GROWTH_MAX_MB {
            violations.push(format!("the memory of a node grew by {growth_mb:.0} MB"));
        }
        violations.extend(self.check_nodes());
        let stall = self.stalls.longest(begin, end);
        let elections = self
            .term()
            .zip(term)
            .map_or(0, |(after, before)| after - before);
        if elections > 0 && stall < LEADER_STALL_MAX {
            violations.push(format!("the nodes elected a leader {elections} times"));
        }
        let log_lines = self.log_lines().into_iter().zip(lines);
        let log_lines = log_lines.map(|(after, before)| after - before).max();
        let log_lines = log_lines.unwrap_or_default();
        if log_lines as f64 > LOG_LINES_PER_SECOND_MAX * (end - begin) {
            violations.push(format!("a node logged {log_lines} lines"));
        }
        if signal_bytes_per_second > SIGNAL_BYTES_PER_SECOND_MAX {
            let rate = signal_bytes_per_second / 1e6;
            violations.push(format!(
                "a participant was sent {rate:.1} MB/s of signal messages"
            ));
        }
        let written = writer.stop().unwrap_or_default();
        let write_pause_ms = written.longest_pause(begin, end) * 1e3;
        if write_pause_ms > WRITE_PAUSE_MAX_MS {
            let last = written.last_failure.clone().unwrap_or_default();
            violations.push(format!(
                "no write was acknowledged for {write_pause_ms:.0} ms: {last}"
            ));
        }
        for node in self.cluster.nodes.iter_mut() {
            // Skip nodes that exited, because their exit is already listed as a violation.
            if node.is_running() {
                violations.extend(written.missing_at(&node.url));
            }
        }
        Measurements {
            scenario,
            seconds: end - begin,
            silence_ms: silence.own * 1e3,
            silence_with_machine_ms: silence.whole * 1e3,
            stall_ms: stall * 1e3,
            growth_mb,
            writes: written.acknowledged.len(),
            write_pause_ms,
            newcomers: joined.len(),
            newcomer_ms: joined.into_iter().fold(0.0, f64::max),
            log_lines,
            signal_bytes_per_second,
            summary: Vec::new(),
            violations,
        }
    }

    /// Returns a violation for each participant that left, according to the clients or the server.
    fn check_participants(&self) -> Vec<String> {
        let mut found = Vec::new();
        for caller in &self.callers {
            let observations = caller.observations();
            if let Some(why) = &observations.ended {
                found.push(format!("{} left the call: {why}", caller.identity));
            }
            for gone in &observations.departures {
                found.push(format!("{} was notified that {gone} left", caller.identity));
            }
        }
        let running = self.urls().into_iter().next();
        let listed = running.and_then(|url| participants(&url, ROOM).ok());
        for (caller, listed) in self.callers.iter().zip(listed.iter().cycle()) {
            let sid = caller.observations().sid.clone();
            if !listed.contains(&(caller.identity.clone(), sid)) {
                found.push(format!("the server does not list {}", caller.identity));
            }
        }
        found
    }

    /// Returns the longest media gap, and a violation for each gap over the limit.
    fn silence(
        &self,
        begin: UnixSeconds,
        end: UnixSeconds,
    ) -> (super::media::MediaPause, Vec<String>) {
        let mut publishers = BTreeMap::new();
        for caller in &self.callers {
            publishers.insert(caller.observations().track.clone(), caller.address());
        }
        let publisher = |path: StreamPath| {
            let receiver = self
                .callers
                .iter()
                .find(|caller| caller.address() == path.to)?;
            let observations = receiver.observations();
            publishers
                .get(observations.tracks.get(&path.ssrc)?)
                .copied()
        };
        let silences = self.capture.silences(begin, end, &self.stalls, publisher);
        let mut worst = super::media::MediaPause::default();
        let mut found = Vec::new();
        for (path, silence) in &silences {
            worst.own = worst.own.max(silence.own);
            worst.whole = worst.whole.max(silence.whole);
            if silence.own * 1e3 > SILENCE_MAX_MS {
                let from = publisher(*path).map_or_else(String::new, |ip| format!(" from {ip}"));
                found.push(format!(
                    "media{from} to {} paused for {:.0} ms ({:.0} ms including machine stalls)",
                    path.to,
                    silence.own * 1e3,
                    silence.whole * 1e3
                ));
            }
        }
        let expected = self.callers.len() * (self.callers.len() - 1);
        if silences.len() != expected {
            found.push(format!(
                "{} of {expected} streams were active at the start",
                silences.len()
            ));
        }
        (worst, found)
    }

    /// Checks that reliable messages arrive completely and in order, and returns the violations.
    /// `since` holds each sender's message count at the start of the checked period.
    fn check_messages(&self, since: &[u32]) -> Vec<String> {
        let sent: Vec<u32> = self
            .callers
            .iter()
            .map(|caller| caller.observations().sent)
            .collect();
        let wrong = || {
            let mut found = Vec::new();
            for receiver in &self.callers {
                let observations = receiver.observations();
                for ((sender, from), to) in self.callers.iter().zip(since).zip(&sent) {
                    if sender.identity == receiver.identity {
                        continue;
                    }
                    let received = observations.received.get(&sender.identity);
                    let numbers = received.into_iter().flatten().map(|(number, _)| *number);
                    let numbers: Vec<u32> = numbers
                        .filter(|number| (from + 1..=*to).contains(number))
                        .collect();
                    if !numbers.iter().copied().eq(from + 1..=*to) {
                        found.push(format!(
                            "{} received {} of {} reliable messages of {}, or not in order",
                            receiver.identity,
                            numbers.len(),
                            to - from,
                            sender.identity
                        ));
                    }
                }
            }
            found
        };
        let deadline = Instant::now() + DELIVERY_TIMEOUT;
        loop {
            let found = wrong();
            if found.is_empty() || Instant::now() > deadline {
                return found;
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Returns a violation for each node that exited or does not report three voters and a leader.
    fn check_nodes(&mut self) -> Vec<String> {
        let mut found = Vec::new();
        for id in 1..=NODES {
            if !self.cluster.node(id).is_running() {
                let log = self.cluster.node(id).log();
                let last = log.lines().rev().find(|line| !line.trim().is_empty());
                let last: String = last.unwrap_or_default().chars().take(300).collect();
                found.push(format!("node {id} exited: {last}"));
                continue;
            }
            let whole = wait(MEMBERSHIP_TIMEOUT, "three voters and a leader", || {
                let status = self.cluster.admin_of(id, &["status"])?;
                let nodes = status["nodes"].as_array().context("a list of nodes")?;
                let voters = nodes.iter().filter(|node| node["role"] == "voter").count();
                Ok(status["leader"].is_u64() && voters as u64 == NODES)
            });
            if let Err(error) = whole {
                found.push(format!("node {id}: {error:#}"));
            }
        }
        found
    }

    /// Returns the highest Raft term that a node reports.
    fn term(&self) -> Option<u64> {
        let nodes = self.cluster.nodes.iter();
        let terms = nodes.filter_map(|node| {
            let status = self.cluster.admin_of(node.id, &["status"]).ok()?;
            status["term"].as_u64()
        });
        terms.max()
    }

    fn log_lines(&self) -> Vec<usize> {
        let nodes = self.cluster.nodes.iter();
        nodes.map(|node| node.log().lines().count()).collect()
    }

    fn signal_bytes(&self) -> Vec<u64> {
        let callers = self.callers.iter();
        callers
            .map(|caller| received_by(caller.address()))
            .collect()
    }

    /// Copies each node's log file into `folder`.
    pub(super) fn save_logs(&self, folder: &Path) -> Result<()> {
        std::fs::create_dir_all(folder)?;
        for node in &self.cluster.nodes {
            let log = node.log();
            // Truncate the log, because an attack can make it very large.
            let end = log
                .char_indices()
                .nth(5_000_000)
                .map_or(log.len(), |(at, _)| at);
            std::fs::write(folder.join(format!("node-{}.txt", node.id)), &log[..end])?;
        }
        Ok(())
    }
}

/// Joins new participants one at a time during an attack.
struct Newcomers {
    stop: Arc<AtomicBool>,
    thread: std::thread::JoinHandle<(Vec<f64>, Vec<String>)>,
}

impl Newcomers {
    fn start(first: u32, urls: Vec<String>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let thread = std::thread::spawn(move || {
            let mut joined = Vec::new();
            let mut refused = Vec::new();
            for (number, url) in (first..).zip(urls.iter().cycle()) {
                match newcomer(number, url) {
                    Ok(took) => joined.push(took),
                    Err(error) => {
                        refused.push(format!("a participant cannot join at {url}: {error:#}"))
                    }
                }
                std::thread::sleep(NEWCOMER_INTERVAL);
                if stopped.load(Ordering::Relaxed) {
                    break;
                }
            }
            (joined, refused)
        });
        Self { stop, thread }
    }

    /// Stops joining. Returns the join latencies in milliseconds and the errors of failed joins.
    fn stop(self) -> (Vec<f64>, Vec<String>) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap_or_default()
    }
}

/// The attacker process, killed on drop.
struct Attacker {
    process: Child,
}

impl Attacker {
    fn start(config: &AttackConfig) -> Result<Self> {
        let process = Command::new("nice")
            .args(["-n", ATTACKER_NICENESS])
            .arg(std::env::current_exe().context("cannot locate the current executable")?)
            .args(["attack", &serde_json::to_string(config)?])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        Ok(Self { process })
    }

    /// Waits for the attacker to exit and returns its summary.
    fn report(&mut self) -> Result<Vec<String>> {
        let status = self.process.wait()?;
        let mut printed = String::new();
        let mut error_output = String::new();
        if let Some(output) = &mut self.process.stdout {
            output.read_to_string(&mut printed)?;
        }
        if let Some(output) = &mut self.process.stderr {
            output.read_to_string(&mut error_output)?;
        }
        ensure!(
            status.success(),
            "the attacker failed: {}",
            error_output.trim()
        );
        let printed: Value = serde_json::from_str(&printed).context("the attacker's report")?;
        let printed = printed.as_array().context("a list")?;
        let lines = printed.iter().filter_map(Value::as_str);
        Ok(lines.map(str::to_owned).collect())
    }
}

impl Drop for Attacker {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Writes a script that runs the binary under test at the nodes' priority.
fn write_nice_wrapper(folder: &Path) -> Result<PathBuf> {
    let program = binary()?.canonicalize()?;
    let path = folder.join("flotilla");
    let text = format!(
        "#!/bin/sh\nexec nice -n {NODE_NICENESS} '{}' \"$@\"\n",
        program.display()
    );
    std::fs::write(&path, text)?;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755))?;
    Ok(path)
}
