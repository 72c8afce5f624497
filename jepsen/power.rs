//! `chaos power-loss`: cuts the power of all nodes for a few seconds, during a write workload and a
//! call on three SDKs.
//!
//! Every acknowledged write must survive. Clients must resume their sessions, and no participant
//! may be reported as having left. The disks lose unsynced data ([`testkit::disk`]), and the
//! network drops all packets. By default the load balancer loses power too.
//!
//! The checks are those of [`crate::failover`], except that messages buffered in memory may be
//! lost.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use serde_json::{Value, json};
use testkit::client::Client;
use testkit::disk::{self, DiskSet};
use testkit::room_service;
use tokio::task::JoinHandle;

use crate::clock::now_ms;
use crate::failover::checker::FaultScope;
use crate::failover::report::{self, Report, Round};
use crate::failover::testbed::{ClientMix, MEDIA_TIMEOUT, PRE_FAULT_WINDOW, ROOM, Testbed, specs};
use crate::history::{History, Kind};
use crate::lab::{self, NODES, Names, SWITCH_ADDRESS};
use crate::workload::{FinalState, Worker};
use crate::{Validity, check::durability, print_line};

/// Duration of the write workload before the power loss.
const WARM_UP: Duration = Duration::from_secs(3);
/// Minimum number of acknowledged writes for a power loss test to be conclusive.
const WRITES_MIN: usize = 20;

/// Options of `chaos power-loss`.
#[derive(Args, Clone, Debug)]
pub(crate) struct Options {
    /// Number of power losses.
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    /// Seconds without power.
    #[arg(long, default_value_t = 3.0)]
    dark: f64,
    /// Only this node loses its power.
    #[arg(long)]
    only: Option<u64>,
    /// Keep the load balancer powered, so that it resets its connections at once.
    #[arg(long)]
    balancer_stays: bool,
    /// Number of clients on the Python SDK. Clients of each SDK are spread over the nodes.
    #[arg(long, default_value_t = 2)]
    python: usize,
    /// Number of clients on rtc-node.
    #[arg(long, default_value_t = 2)]
    node: usize,
    /// Number of clients in Chromium.
    #[arg(long, default_value_t = 1)]
    chromium: usize,
    /// Number of publishers that each client subscribes to, or 0 for all. Decoding can saturate a
    /// small machine.
    #[arg(long = "hears", default_value_t = 2)]
    subscriptions: usize,
    /// Interval between a client's broadcast messages, in milliseconds.
    #[arg(long, default_value_t = 50)]
    pause: u64,
    /// Report violations, but do not fail.
    #[arg(long)]
    report_only: bool,
    /// Path of the JSON report.
    #[arg(long, default_value = "artifacts/power-loss.json")]
    json: PathBuf,
    /// Internal: ID of the run's network namespaces. `chaos` passes this option to the copy of
    /// itself that runs inside them.
    #[arg(long, hide = true)]
    lab: Option<u32>,
}

impl Options {
    fn client_mix(&self) -> ClientMix {
        ClientMix {
            python: self.python,
            node: self.node,
            chromium: self.chromium,
            subscriptions: self.subscriptions,
            pause_ms: self.pause,
            ..ClientMix::default()
        }
    }

    fn hit(&self) -> Vec<u64> {
        self.only
            .map_or_else(|| (1..=NODES).collect(), |only| vec![only])
    }
}

/// Runs `chaos power-loss`. The parent process first creates network namespaces and re-executes
/// itself in them.
pub(crate) async fn run(options: Options, out: Option<PathBuf>) -> Result<Validity> {
    if let Err(missing) = disk::available() {
        return Ok(Validity::Inconclusive(missing));
    }
    let Some(lab) = options.lab else {
        return lab::reexec_bridged(options.client_mix().clients()).await;
    };
    let names = Names(lab);
    let mut disks = DiskSet::new(usize::try_from(NODES)?)?;
    let mut specs = specs(names, None);
    for (spec, disk) in specs.iter_mut().zip(disks.disks()) {
        spec.data = Some(disk.mount_point().join("data"));
    }
    let mut testbed = Testbed::start(options.client_mix(), names, &specs).await?;
    let outcome = run_plan(&mut testbed, &mut disks, &options, out.as_deref()).await;
    testbed
        .finish(outcome, &options.json, false, options.report_only)
        .await
}

async fn run_plan(
    testbed: &mut Testbed,
    disks: &mut DiskSet,
    options: &Options,
    out: Option<&Path>,
) -> Result<(Report, Vec<String>)> {
    testbed.place_clients().await?;
    testbed.wait_until_live(MEDIA_TIMEOUT).await?;
    let mut report = Report::new(testbed.quiet(3.0).await?);
    let mut rounds = Vec::new();
    let mut violations = Vec::new();
    for number in 0..options.rounds {
        let history = History::new();
        let (round, found) = round(testbed, disks, options, number, &history).await?;
        report::print_round("power loss", &round);
        for violation in &found {
            print_line(&format!("  {violation}"));
        }
        round.write(out, &format!("power-{number}"))?;
        if let Some(out) = out {
            history.write(&out.join(format!("power-{number}.jsonl")))?;
        }
        rounds.push(round);
        violations.extend(found);
    }
    report.add("power loss", rounds, None);
    Ok((report, violations))
}

/// Runs one power loss, waits for recovery and checks the result.
async fn round(
    testbed: &mut Testbed,
    disks: &mut DiskSet,
    options: &Options,
    number: u32,
    history: &History,
) -> Result<(Round, Vec<String>)> {
    testbed.place_clients().await?;
    testbed.wait_until_live(MEDIA_TIMEOUT).await?;
    let leader = testbed.leader()?;
    let hit = options.hit();
    let writers = Writers::start(testbed, &hit, number, history);
    tokio::time::sleep(WARM_UP).await;
    let before = present(testbed, hit[0])?;
    testbed.record_from(now_ms() - PRE_FAULT_WINDOW);
    let at = now_ms();
    cut(testbed, disks, options, &hit)?;
    tokio::time::sleep(Duration::from_secs_f64(options.dark)).await;
    // Stop the writers, because further requests would only time out and delay the final read.
    writers.stop.store(true, Ordering::Relaxed);
    tokio::task::block_in_place(|| restore(testbed, disks, &hit))?;
    let healed = now_ms();
    tokio::task::block_in_place(|| {
        hit.iter()
            .try_for_each(|id| testbed.cluster.wait_until_answers(*id))
    })?;
    let responsive = now_ms();
    // Wait before the final read: in-flight requests may still complete, and nodes may still be
    // applying their logs.
    let room = writers.room.clone();
    let clients = writers.end().await?;
    testbed.wait_until_recovered()?;
    let url = testbed.cluster.node(hit[0]).url.clone();
    let final_state = tokio::task::block_in_place(|| FinalState::read(&url, &room))?;
    let after = present(testbed, hit[0])?;
    let operations = history.operations();
    let mut violations = final_state.check(&operations);
    violations.extend(lost_participants(&before, &after));
    violations.extend(lost_counter_write(
        &operations,
        &after,
        &testbed.agents[0].identity,
    ));
    let [joins, publishes, writes, numbers] =
        ["join", "publish", "write", "metadata"].map(|f| durability::acknowledged(&operations, f));
    if joins == 0 || publishes == 0 || writes < WRITES_MIN || numbers < WRITES_MIN {
        violations.push(format!(
            "only {joins} joins, {publishes} publishes, {writes} rooms and {numbers} changes of metadata were \
             acknowledged: inconclusive"
        ));
    }
    let scope = match options.only {
        Some(only) => FaultScope::Node(only),
        None => FaultScope::All,
    };
    let analysis = testbed.observe(scope, at, healed).await;
    drop(clients);
    print_line(&format!(
        "{} node(s) without power for {:.1} s, all respond {:.1} s after it is back; {joins} joins, \
         {publishes} publishes, {writes} rooms, {numbers} changes of metadata acknowledged",
        hit.len(),
        (healed - at) / 1e3,
        (responsive - healed) / 1e3,
    ));
    let mut promised = analysis.counts;
    promised.messages_lost = 0;
    violations.extend(promised.violated());
    let round = Round {
        number,
        hit: options.only,
        leader,
        detection_ms: None,
        balancer_ms: None,
        analysis,
    };
    Ok((round, violations))
}

/// Cuts the power. The network is cut first, so that no packet escapes from a dying node.
fn cut(testbed: &mut Testbed, disks: &mut DiskSet, options: &Options, hit: &[u64]) -> Result<()> {
    match options.only {
        None => testbed.network.cut_all()?,
        Some(only) => testbed.network.cut_node(only)?,
    }
    if options.only.is_none() && !options.balancer_stays {
        testbed.balancer.set_power(false);
    }
    for id in hit {
        disks.disks()[usize::try_from(id - 1)?].cut_power()?;
    }
    hit.iter()
        .try_for_each(|id| testbed.cluster.node(*id).kill())
}

fn restore(testbed: &mut Testbed, disks: &mut DiskSet, hit: &[u64]) -> Result<()> {
    for id in hit {
        disks.disks()[usize::try_from(id - 1)?].remount()?;
    }
    testbed.network.heal()?;
    hit.iter()
        .try_for_each(|id| testbed.cluster.node(*id).start())?;
    testbed.balancer.set_power(true);
    Ok(())
}

/// The sid, track sids and metadata of each participant, by identity.
type ParticipantStates = BTreeMap<String, (String, Vec<String>, String)>;

fn present(testbed: &mut Testbed, node: u64) -> Result<ParticipantStates> {
    let url = testbed.cluster.node(node).url.clone();
    let body = json!({ "room": ROOM });
    let listed =
        tokio::task::block_in_place(|| room_service::call(&url, "ListParticipants", ROOM, &body))?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let participants = listed["participants"].as_array().context("a list")?;
    Ok(participants
        .iter()
        .map(|one| {
            let tracks = one["tracks"].as_array().into_iter().flatten();
            let mut tracks: Vec<String> = tracks.map(|track| text(&track["sid"])).collect();
            tracks.sort();
            let what = (text(&one["sid"]), tracks, text(&one["metadata"]));
            (text(&one["identity"]), what)
        })
        .collect())
}

fn lost_participants(before: &ParticipantStates, after: &ParticipantStates) -> Vec<String> {
    before
        .iter()
        .filter_map(|(identity, (sid, tracks, _))| match after.get(identity) {
            None => Some(format!("{identity} is not in the room any more")),
            Some((now, ..)) if now != sid => Some(format!("{identity} was {sid}, is {now}")),
            Some((_, now, _)) if now != tracks => {
                Some(format!("{identity} published {tracks:?}, now {now:?}"))
            }
            Some(_) => None,
        })
        .collect()
}

/// Returns a violation if the counter in a participant's metadata is below its highest acknowledged
/// value.
fn lost_counter_write(
    operations: &[crate::history::Operation],
    after: &ParticipantStates,
    identity: &str,
) -> Option<String> {
    let acknowledged = operations
        .iter()
        .filter(|operation| operation.f == "metadata" && operation.kind == Kind::Ok)
        .map(|operation| &operation.value)
        .max()?;
    let (_, _, found) = after.get(identity)?;
    (found < acknowledged)
        .then(|| format!("{identity}'s metadata is {found}, but {acknowledged} was acknowledged"))
}

/// The running workers that join participants and write through the server API.
struct Writers {
    stop: Arc<AtomicBool>,
    room: String,
    joiners: Vec<JoinHandle<Vec<Client>>>,
    writers: Vec<JoinHandle<()>>,
}

impl Writers {
    /// Starts writing through every node that will lose power. Each of those nodes then
    /// acknowledges writes until just before the power cut.
    fn start(testbed: &mut Testbed, hit: &[u64], number: u32, history: &History) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let room = format!("power-{number}");
        let mut joiners = Vec::new();
        let mut writers = Vec::new();
        let counted = testbed.agents[0].identity.clone();
        for id in hit {
            let worker = Worker {
                node: *id,
                url: testbed.cluster.node(*id).url.clone(),
                bind: format!("{SWITCH_ADDRESS}:0"),
                room: room.clone(),
                history: history.clone(),
                stop: stop.clone(),
            };
            joiners.push(tokio::spawn(worker.clone().join_and_publish()));
            if *id == hit[0] {
                let worker = worker.clone();
                let counted = counted.clone();
                writers.push(tokio::task::spawn_blocking(move || {
                    worker.count_up(ROOM, &counted);
                }));
            }
            writers.push(tokio::task::spawn_blocking(move || worker.write()));
        }
        Self {
            stop,
            room,
            joiners,
            writers,
        }
    }

    /// Waits for all workers and returns the clients that they connected.
    async fn end(self) -> Result<Vec<Client>> {
        let mut clients = Vec::new();
        for joiner in self.joiners {
            clients.extend(joiner.await?);
        }
        for writer in self.writers {
            writer.await?;
        }
        Ok(clients)
    }
}
