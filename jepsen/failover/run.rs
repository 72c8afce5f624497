//! Runs failover rounds: place the clients, wait for media, inject a fault, measure, and repair the
//! cluster.

use std::path::Path;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};

use super::Options;
use super::agents::Kind;
use super::checker::FaultScope;
use super::detection;
use super::faults::Fault;
use super::report::{self, Report, Round};
use super::testbed::{MEDIA_TIMEOUT, PRE_FAULT_WINDOW, Testbed, specs};
use crate::clock::{now_ms, wall_ms};
use crate::lab::{NODES, Names, Network, node_address};
use crate::wire::capture::{Capture, Reader};
use crate::wire::checker::{CutOff, Findings, WireChecker};
use crate::{Validity, print_line};

/// Injects and measures all configured faults. Runs inside the network namespaces.
pub(super) async fn run(options: Options, names: Names, out: Option<PathBuf>) -> Result<Validity> {
    let faults: Vec<Fault> = options
        .faults
        .iter()
        .copied()
        .filter(|fault| match fault.missing() {
            None => true,
            Some(why) => {
                print_line(&format!("SKIPPED {}: {why}", fault.name()));
                false
            }
        })
        .collect();
    if faults.is_empty() || options.rounds == 0 {
        return Ok(Validity::Inconclusive("no fault was injected".to_owned()));
    }
    let mut testbed = Testbed::start_on_path(
        options.path,
        !options.spread,
        options.client_mix(),
        names,
        specs(names, None),
    )
    .await?;
    let outcome = testbed.run_plan(&options, &faults, out.as_deref()).await;
    let outcome = outcome.map(Report::with_violations);
    let wants_logs = out.is_some();
    testbed
        .finish(outcome, &options.json, wants_logs, options.report_only)
        .await
}

impl Testbed {
    async fn run_plan(
        &mut self,
        options: &Options,
        faults: &[Fault],
        out: Option<&Path>,
    ) -> Result<Report> {
        self.balancer.set_resetting(options.resets);
        for agent in &self.agents {
            Network::add_nat(self.names, agent.index)?;
        }
        self.place_clients().await?;
        self.wait_until_live(MEDIA_TIMEOUT).await?;
        let quiet = self.quiet(options.quiet).await?;
        report::print_baseline(&quiet);
        let mut report = Report::new(quiet);
        for fault in faults {
            // Capture before the sessions start, so that the checker sees every DTLS handshake.
            let capture = if options.no_capture || options.path.is_some() {
                None
            } else {
                let file = self.folder.path().join(format!("{}.pcap", fault.name()));
                Some(Capture::start(self.names, &file)?)
            };
            self.rejoin_all().await?;
            let mut rounds = Vec::new();
            let mut cuts = Vec::new();
            for (number, silence) in (0..options.rounds).zip(options.silence.iter().cycle()) {
                let began = wall_ms(now_ms()) / 1e3;
                let round = self
                    .round(*fault, number, Duration::from_secs(*silence))
                    .await?;
                if let (Some(node), Fault::Freeze | Fault::CutNode | Fault::CutLink) =
                    (round.hit, fault)
                {
                    let during = began..=wall_ms(now_ms()) / 1e3;
                    cuts.push(CutOff { node, during });
                }
                report::print_round(fault.name(), &round);
                round.write(out, &format!("failover-{}-{number}", fault.name()))?;
                rounds.push(round);
                options.path.map_or(Ok(()), |path| path.confirm(self))?;
            }
            let wire = capture
                .map(|capture| check_capture(capture, &cuts, out))
                .transpose()?;
            report.add(fault.name(), rounds, wire);
        }
        Ok(report)
    }

    /// Injects one fault, measures its effect, and waits until the cluster has recovered.
    async fn round(&mut self, fault: Fault, number: u32, silence: Duration) -> Result<Round> {
        self.balancer
            .expect_silence(matches!(fault, Fault::Freeze | Fault::CutNode));
        let scope = if self.colocates {
            self.prepare_colocated(fault, number).await?
        } else {
            let scope = fault.target(number, self.leader()?);
            self.place_browsers(scope, number);
            self.place_clients().await?;
            scope
        };
        let leader = self.leader()?;
        self.wait_until_live(MEDIA_TIMEOUT).await?;
        tokio::time::sleep(Duration::from_millis(PRE_FAULT_WINDOW as u64)).await;
        self.record_from(now_ms() - PRE_FAULT_WINDOW);
        let at = fault.inject(scope, &mut self.cluster, &self.network)?;
        let mut healed = at;
        if let Some(lasts) = fault.lasts(silence) {
            tokio::time::sleep(lasts).await;
            fault.undo(scope, &mut self.cluster, &self.network)?;
            healed = now_ms();
        }
        let analysis = self.observe(scope, at, healed).await;
        let hit = match scope {
            FaultScope::Node(id) => Some(id),
            _ => None,
        };
        let logs: Vec<String> = self
            .cluster
            .nodes
            .iter()
            .filter(|node| Some(node.id) != hit)
            .map(|node| node.log())
            .collect();
        let round = Round {
            number,
            hit,
            leader,
            detection_ms: hit.and_then(|id| detection::from_logs(&logs, id, at)),
            balancer_ms: hit
                .and_then(|id| self.balancer.marked_down_since(id, at))
                .map(|marked| marked - at),
            analysis,
        };
        tokio::task::block_in_place(|| fault.repair(scope, &mut self.cluster, &self.network))?;
        self.wait_until_recovered()?;
        Ok(round)
    }

    /// Lets clients connect through every node, and returns the fault's target. That is the room's node,
    /// and in every third round a node that only forwards signalling.
    async fn prepare_colocated(&mut self, fault: Fault, round: u32) -> Result<FaultScope> {
        if round > 0 {
            // Each client is a direct client of the room's node in turn.
            let shift = u64::from(round % 3 != 2);
            for home in &mut self.homes {
                *home = (*home + shift - 1) % NODES + 1;
            }
            self.rejoin_all().await?;
        }
        self.placed = self.served()?;
        let (_, home) = *self.placed.first().context("the room is empty")?;
        let other = (home + u64::from(round % 2)) % NODES + 1;
        let hit = if round % 3 == 2 { other } else { home };
        let leader = self.leader()?;
        let next = match fault {
            Fault::CutLink => return Ok(FaultScope::Link(home, other)),
            Fault::KillLeader => hit,
            Fault::KillFollower if leader == hit => hit % NODES + 1,
            _ => leader,
        };
        if next != leader {
            tokio::task::block_in_place(|| {
                self.cluster.admin(&["transfer-leader", &next.to_string()])
            })?;
        }
        Ok(FaultScope::Node(hit))
    }

    /// Assigns the browser clients to consecutive nodes. The first browser is on the failing node,
    /// except in every third round.
    fn place_browsers(&mut self, scope: FaultScope, round: u32) {
        let first = match scope {
            FaultScope::Node(id) | FaultScope::Link(id, _) => id,
            FaultScope::None | FaultScope::Nodes(..) | FaultScope::All => 1,
        };
        let browsers = self
            .agents
            .iter()
            .filter(|agent| matches!(agent.kind, Kind::Chromium | Kind::Firefox));
        let shift = u64::from(round % 3 == 2);
        for (step, agent) in (shift..).zip(browsers) {
            self.homes[agent.index] = (first - 1 + step) % NODES + 1;
        }
    }
}

/// Stops a capture and checks its packets. Saves the file to `out` only if there is a violation.
pub(crate) fn check_capture(
    capture: Capture,
    cuts: &[CutOff],
    out: Option<&Path>,
) -> Result<Findings> {
    let file = capture.stop()?;
    let mut reader = Reader::open(&file)?;
    let mut checker = WireChecker::new(|address| (1..=NODES).any(|id| node_address(id) == address));
    while let Some(datagram) = reader.next()? {
        checker.handle(&datagram);
    }
    let findings = checker.findings().with_faults(cuts);
    if let (false, Some(out)) = (findings.passed(), out) {
        std::fs::copy(&file, out.join(file.file_name().context("a file")?))?;
    }
    std::fs::remove_file(&file)?;
    Ok(findings)
}
