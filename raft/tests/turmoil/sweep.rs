//! Runs each seed in a child process and summarizes the reports.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write as _;
use std::io::Read as _;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, ExitCode, Stdio};
use std::sync::{Mutex, PoisonError, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use clap::ValueEnum as _;
use serde::{Deserialize, Serialize};

use crate::Options;
use crate::world::Outcome;

/// CPU time limit per seed, about 100 times the usual cost. Exceeding it fails the seed.
pub(crate) const CPU_TIME_MAX: Duration = Duration::from_secs(300);
/// Wall-clock timeout per seed, generous enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(3600);
/// Simulated duration of the determinism check, in seconds.
const DETERMINISM_SECONDS: u64 = 12;
/// Minimum number of trace lines for a meaningful determinism check.
const DETERMINISM_LINES_MIN: u64 = 10_000;
/// The seeds that are simulated with disks that ignore `fsync`. At least one seed must report a
/// violation.
const LYING_DISK_SEEDS: std::ops::Range<u64> = 1..9;
/// The random seeds to simulate when `--seeds` is not given.
const SEEDS: std::ops::Range<u64> = 1..51;
/// The seeds that `make test` simulates with unoptimised code.
const FIRST_SEEDS: std::ops::Range<u64> = 1..3;

/// Returns whether a check passed.
type Check = fn(&Options) -> bool;

/// The default checks, with the names that libtest's filters select.
const CHECKS: [(&str, Check); 6] = [
    ("turmoil::late_snapshot", |options| {
        check_script("late-snapshot", options)
    }),
    ("turmoil::clock_step", |options| {
        check_script("clock-step", options)
    }),
    ("turmoil::system::determinism", check_determinism),
    ("turmoil::first_seeds", |options| {
        check_seeds(FIRST_SEEDS, options)
    }),
    ("turmoil::system::lying_disks", lying_disks_are_found),
    ("turmoil::system::seeds", |options| {
        check_seeds(SEEDS, options)
    }),
];

/// The result of one seed, which its child process prints as JSON.
#[derive(Serialize, Deserialize, Debug)]
pub(crate) struct Report {
    seed: u64,
    violations: Vec<String>,
    digest: u64,
    lines: u64,
    simulated_ms: u64,
    cpu_ms: u64,
    stats: BTreeMap<String, u64>,
}

impl Report {
    pub(crate) fn new(seed: u64, outcome: &Outcome, cpu: Duration) -> Self {
        let stats = &outcome.stats;
        let disk = &outcome.disk;
        let mut named: BTreeMap<String, u64> = [
            ("writes", stats.writes),
            ("writes of unknown outcome", stats.unknown),
            ("definitely failed writes", stats.refused),
            ("linearizable reads", stats.reads),
            ("failed reads", stats.reads_failed),
            ("changes on feeds", stats.changes),
            ("feeds that lagged", stats.lags),
            ("node starts", stats.starts),
            ("leaders", stats.leaders),
            ("additional leaders in a term", stats.repeat_leaders),
            ("members removed", stats.membership),
            ("sessions", stats.sessions),
            ("signal responses", stats.replies),
            ("disk operations", disk.operations),
            ("power cuts", disk.cuts),
            ("power cuts inside an operation", disk.cuts_inside),
            ("unsynced sectors lost", disk.sectors_lost),
            ("unsynced sectors kept", disk.sectors_kept),
            ("unsynced names lost", disk.names_lost),
            ("unsynced records lost", disk.records_lost),
        ]
        .map(|(name, count)| (name.to_owned(), count))
        .into();
        for (kind, count) in &stats.faults {
            named.insert(format!("fault: {kind}"), *count);
        }
        Self {
            seed,
            violations: outcome.violations.clone(),
            digest: outcome.digest,
            lines: outcome.lines,
            simulated_ms: millis(outcome.simulated),
            cpu_ms: millis(cpu),
            stats: named,
        }
    }

    pub(crate) fn to_line(&self) -> String {
        serde_json::to_string(self).expect("numbers and texts are JSON")
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Runs the requested seeds, or the default checks if none are given.
pub(crate) fn run(options: &Options) -> ExitCode {
    let good = match &options.seeds {
        Some(seeds) => check_seeds(seeds.clone(), options),
        None => {
            let selected = CHECKS.iter().filter(|(name, _)| options.selects(name));
            let results: Vec<bool> = selected.map(|(_, check)| check(options)).collect();
            let passed = results.iter().filter(|passed| **passed).count();
            let failed = results.len() - passed;
            print_line(&format!("{passed} passed; {failed} failed"));
            failed == 0
        }
    };
    if good {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Checks that two runs of one seed produce identical logs, with all log levels enabled.
fn check_determinism(options: &Options) -> bool {
    let seed = SEEDS.start;
    let reports = sweep([seed, seed], DETERMINISM_SECONDS, options, &["--logs"]);
    let [one, two] = &reports[..] else {
        print_line("determinism: a run did not report");
        return false;
    };
    let same = (one.digest, one.lines) == (two.digest, two.lines);
    let enough = one.lines >= DETERMINISM_LINES_MIN;
    print_line(&format!(
        "determinism: seed {seed} twice, {} and {} lines, digests {:016x} and {:016x}: {}",
        one.lines,
        two.lines,
        one.digest,
        two.digest,
        match (same, enough) {
            (true, true) => "the same",
            (true, false) => "TOO FEW LINES",
            (false, _) => "NOT THE SAME",
        }
    ));
    same && enough && one.violations.is_empty()
}

/// Checks that the simulation detects disks that ignore syncs.
fn lying_disks_are_found(options: &Options) -> bool {
    let reports = sweep(
        LYING_DISK_SEEDS,
        options.seconds,
        options,
        &["--lying-disks"],
    );
    let found: Vec<&Report> = reports
        .iter()
        .filter(|report| !report.violations.is_empty())
        .collect();
    print_line(&format!(
        "lying disks: found with {} of {} seeds{}",
        found.len(),
        reports.len(),
        found
            .first()
            .and_then(|report| report.violations.first())
            .map(|violation| format!(", first: {violation}"))
            .unwrap_or_default()
    ));
    !found.is_empty()
}

fn check_seeds(seeds: std::ops::Range<u64>, options: &Options) -> bool {
    let reports = sweep(seeds, options.seconds, options, &[]);
    summary(&reports)
}

fn check_script(name: &str, options: &Options) -> bool {
    summary(&sweep(
        FIRST_SEEDS,
        options.seconds,
        options,
        &["--script", name],
    ))
}

/// Runs seeds in parallel and returns their reports in seed order.
fn sweep(
    seeds: impl IntoIterator<Item = u64>,
    seconds: u64,
    options: &Options,
    more: &[&str],
) -> Vec<Report> {
    let jobs = options
        .jobs
        .unwrap_or_else(|| thread::available_parallelism().map_or(2, usize::from));
    let waiting: Mutex<VecDeque<u64>> = Mutex::new(seeds.into_iter().collect());
    let (sender, reports) = mpsc::channel();
    thread::scope(|scope| {
        for _ in 0..jobs {
            let sender = sender.clone();
            let waiting = &waiting;
            scope.spawn(move || {
                loop {
                    let next = waiting
                        .lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .pop_front();
                    let Some(seed) = next else { return };
                    // The send cannot fail, because the receiver outlives the scoped threads.
                    let _ = sender.send(child(seed, seconds, options, more));
                }
            });
        }
        drop(sender);
        let mut all: Vec<Report> = reports.iter().inspect(progress).collect();
        all.sort_by_key(|report| report.seed);
        all
    })
}

/// Prints the result of one seed.
fn progress(report: &Report) {
    print_line(&format!(
        "seed {}: digest {:016x}, {} lines, {:.1} s simulated in {:.1} CPU seconds, {} violations",
        report.seed,
        report.digest,
        report.lines,
        report.simulated_ms as f64 / 1000.0,
        report.cpu_ms as f64 / 1000.0,
        report.violations.len()
    ));
    for violation in report.violations.iter().take(5) {
        print_line(&format!("  {violation}"));
    }
}

fn child(seed: u64, seconds: u64, options: &Options, more: &[&str]) -> Report {
    let failed = |why: String| Report {
        seed,
        violations: vec![why],
        digest: 0,
        lines: 0,
        simulated_ms: 0,
        cpu_ms: 0,
        stats: BTreeMap::new(),
    };
    let program = match std::env::current_exe() {
        Ok(program) => program,
        Err(error) => return failed(format!("cannot find the test executable: {error}")),
    };
    let mut command = Command::new(program);
    command
        .args(["--child", &seed.to_string()])
        .args(["--seconds", &seconds.to_string()])
        .args(more)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    if options.logs {
        command.arg("--logs");
    }
    if options.lying_disks {
        command.arg("--lying-disks");
    }
    if let Some(script) = options.script.and_then(|script| script.to_possible_value()) {
        command.args(["--script", script.get_name()]);
    }
    if let Some(trace) = &options.trace {
        command.arg("--trace").arg(trace);
    }
    let mut process = match command.spawn() {
        Ok(process) => process,
        Err(error) => return failed(format!("cannot spawn child: {error}")),
    };
    let mut out = process.stdout.take().expect("it is piped");
    let mut err = process.stderr.take().expect("it is piped");
    let reading = thread::spawn(move || {
        let mut text = String::new();
        let _ = out.read_to_string(&mut text);
        text
    });
    let stderr = thread::spawn(move || {
        let mut text = String::new();
        let _ = err.read_to_string(&mut text);
        text
    });
    let deadline = Instant::now() + TIMEOUT;
    let status = loop {
        match process.try_wait() {
            Ok(Some(status)) => break status,
            Ok(None) if Instant::now() < deadline => thread::sleep(Duration::from_millis(5)),
            _ => {
                // Ignore errors: the child may have exited since the last poll.
                let _ = process.kill();
                let _ = process.wait();
                return failed(format!("timed out after {TIMEOUT:?}"));
            }
        }
    };
    let text = reading.join().unwrap_or_default();
    let stderr = stderr.join().unwrap_or_default();
    let report = text
        .lines()
        .find_map(|line| serde_json::from_str(line).ok());
    report.unwrap_or_else(|| match status.signal() {
        Some(libc::SIGKILL | libc::SIGXCPU) => failed(format!(
            "killed by {status}; the CPU time limit is {CPU_TIME_MAX:?}"
        )),
        _ => failed(format!("{status}: {}", stderr.trim())),
    })
}

/// Prints the totals. Returns true if no seed failed and the required coverage was reached.
fn summary(reports: &[Report]) -> bool {
    let mut stats: BTreeMap<&str, u64> = BTreeMap::new();
    let mut simulated = 0;
    let mut cpu = 0;
    for report in reports {
        simulated += report.simulated_ms;
        cpu += report.cpu_ms;
        for (name, count) in &report.stats {
            *stats.entry(name).or_default() += count;
        }
    }
    let failed: Vec<u64> = reports
        .iter()
        .filter(|report| !report.violations.is_empty())
        .map(|report| report.seed)
        .collect();
    let mut text = format!(
        "{} seeds, {} simulated seconds, {:.1} per CPU second, failed: {failed:?}\n",
        reports.len(),
        simulated / 1000,
        simulated as f64 / (cpu as f64).max(1.0),
    );
    for (name, count) in &stats {
        let _ = writeln!(text, "{count:>10} {name}");
    }
    print_line(&text);
    let happened = |name: &str| stats.get(name).is_some_and(|count| *count > 0);
    let vacuous: Vec<&str> = REQUIRED_COUNTERS
        .into_iter()
        .filter(|name| !happened(name))
        .collect();
    let enough = reports.len() < SEEDS.clone().count() || vacuous.is_empty();
    if !enough {
        print_line(&format!("insufficient coverage: none of {vacuous:?}"));
    }
    failed.is_empty() && enough
}

/// Counters that must be nonzero after all seeds have run. A zero means that the simulation never
/// exercised that scenario.
const REQUIRED_COUNTERS: [&str; 9] = [
    "writes",
    "writes of unknown outcome",
    "linearizable reads",
    "feeds that lagged",
    "members removed",
    "power cuts inside an operation",
    "unsynced sectors lost",
    "fault: partition",
    "fault: power cut of all",
];

#[expect(clippy::print_stdout, reason = "test report on stdout")]
pub(crate) fn print_line(text: &str) {
    println!("{text}");
}
