//! Cuts the power under a store at full write load, and verifies the recovered state.
//!
//! A child process writes to a store on a loop-mounted ext4 file system, and reports each operation
//! through a pipe. The parent shuts the file system down, which drops all unsynced data. It then
//! kills the child and remounts. The store must open with every acknowledged operation and no
//! partial one.
//!
//! `--broken no-fdatasync` tests this harness. The store then skips its journal sync, and the
//! harness must detect the data loss.
#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a command-line program"
)]

mod child;
mod inspect;
mod verify;

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use clap::{Parser, Subcommand, ValueEnum};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use testkit::disk::{self, Disk};

use crate::verify::{History, Recovered};

/// Timeout for opening the store after a power cut.
const INSPECT_MAX: Duration = Duration::from_secs(60);

#[derive(Parser)]
#[command(about = "Cuts the power under a busy store and verifies the recovered state")]
struct Arguments {
    #[command(subcommand)]
    part: Option<Part>,
    /// Number of power cuts.
    #[arg(long, default_value_t = 20)]
    cuts: u32,
    /// Random seed for the storage operations and the timing of the power cuts. Every run prints
    /// its seed.
    #[arg(long)]
    seed: Option<u64>,
    /// Enables a deliberate bug in the store. The run then succeeds only if verification detects
    /// the bug.
    #[arg(long)]
    broken: Option<Broken>,
    /// Where the image of the disk is kept during the run; a temporary folder by default.
    #[arg(long)]
    folder: Option<PathBuf>,
    /// Folder that receives a pre-recovery copy of each store that fails verification.
    #[arg(long)]
    keep: Option<PathBuf>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Broken {
    /// The store acknowledges writes without calling `fdatasync` on its journal.
    NoFdatasync,
}

#[derive(Subcommand)]
enum Part {
    /// Internal: writes to a store until killed.
    #[command(hide = true)]
    Child {
        folder: PathBuf,
        seed: u64,
        #[arg(long)]
        no_fdatasync: bool,
    },
    /// Internal: prints the contents of a store.
    #[command(hide = true)]
    Inspect { folder: PathBuf },
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let outcome = match &arguments.part {
        Some(Part::Child {
            folder,
            seed,
            no_fdatasync,
        }) => child::work(folder, *seed, *no_fdatasync).map(|()| ExitCode::SUCCESS),
        Some(Part::Inspect { folder }) => inspect::print(folder).map(|()| ExitCode::SUCCESS),
        None => {
            if let Err(missing) = disk::available() {
                eprintln!("powercut: CANNOT RUN HERE, NOTHING WAS TESTED: {missing}");
                return ExitCode::from(2);
            }
            campaign(&arguments)
        }
    };
    outcome.unwrap_or_else(|error| {
        eprintln!("powercut: {error:#}");
        ExitCode::FAILURE
    })
}

/// Totals over all power cuts.
#[derive(Default)]
struct Totals {
    acknowledged: u64,
    lost: u32,
    refused: u32,
    unreached: u32,
}

fn campaign(arguments: &Arguments) -> anyhow::Result<ExitCode> {
    let seed = arguments
        .seed
        .unwrap_or_else(|| rand::rng().random_range(0..1_000_000));
    let mut rng = StdRng::seed_from_u64(seed);
    let folder = match &arguments.folder {
        Some(folder) => tempfile::tempdir_in(folder),
        None => tempfile::tempdir(),
    };
    let folder = folder.context("no temporary folder")?;
    let broken = matches!(arguments.broken, Some(Broken::NoFdatasync));
    println!(
        "powercut: {} cuts, seed {seed}{}",
        arguments.cuts,
        if broken { ", no fdatasync" } else { "" }
    );

    let began = Instant::now();
    let mut totals = Totals::default();
    let mut disk: Option<Disk> = None;
    let mut recovered = Recovered::default();
    for cut in 1..=arguments.cuts {
        // Occasionally use a fresh disk, to test store creation. Otherwise reuse the disk, to test
        // repeated recovery and space reuse.
        let fresh = disk.is_none() || rng.random_ratio(1, 6);
        if fresh {
            drop(disk.take());
            recovered = Recovered::default();
        }
        let mut mounted = match disk.take() {
            Some(disk) => disk,
            None => Disk::create(folder.path())?,
        };
        let as_left = folder.path().join("as-left");
        let keep = arguments.keep.as_ref().map(|_| as_left.as_path());
        let result = one_cut(&mut mounted, &mut recovered, &mut rng, broken, keep)?;
        if let (Some(keep), Outcome::Lost(_) | Outcome::Refused(_)) =
            (&arguments.keep, &result.outcome)
        {
            disk::copy_folder(&as_left, &keep.join(format!("seed{seed}-cut{cut}")))?;
        }
        let summary = match &result.outcome {
            Outcome::Intact => "nothing lost".to_owned(),
            Outcome::Unreached => {
                totals.unreached += 1;
                "cut before the store was open, opens cleanly".to_owned()
            }
            Outcome::Lost(what) => {
                totals.lost += 1;
                format!("LOST: {what}")
            }
            Outcome::Refused(what) => {
                totals.refused += 1;
                format!("REFUSED TO OPEN: {what}")
            }
        };
        totals.acknowledged += result.acknowledged;
        println!(
            "cut {cut:>3} {} after {:>4} ms, {:>6} acknowledged, {:>3} in flight: {summary}",
            if fresh { "new disk" } else { "old disk" },
            result.after.as_millis(),
            result.acknowledged,
            result.in_flight,
        );
        // Reuse the disk only if its store passed verification.
        if matches!(result.outcome, Outcome::Intact | Outcome::Unreached) {
            disk = Some(mounted);
        }
    }
    println!(
        "powercut: {} cuts in {:.0} s, {} operations acknowledged, {} cuts lost acknowledged work, \
         {} refused to open, {} came before the store was open; seed {seed}",
        arguments.cuts,
        began.elapsed().as_secs_f64(),
        totals.acknowledged,
        totals.lost,
        totals.refused,
        totals.unreached,
    );
    let found = totals.lost + totals.refused > 0;
    if broken {
        println!(
            "powercut: the planted defect was {}",
            if found { "found" } else { "NOT FOUND" }
        );
    }
    Ok(if found == broken {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

struct CutResult {
    after: Duration,
    acknowledged: u64,
    in_flight: u64,
    outcome: Outcome,
}

enum Outcome {
    Intact,
    /// The power was cut before the child had opened the store.
    Unreached,
    Lost(String),
    Refused(String),
}

fn one_cut(
    disk: &mut Disk,
    recovered: &mut Recovered,
    rng: &mut StdRng,
    broken: bool,
    keep: Option<&Path>,
) -> anyhow::Result<CutResult> {
    let data = disk.mount_point().join("data");
    let mut child = start_child(&data, rng.random(), broken)?;
    let output = child.stdout.take().context("the child has no output")?;
    let (ready_sender, ready) = mpsc::channel();
    let reader = std::thread::spawn(move || read_history(output, &ready_sender));

    // Cut the power early in one of five runs, to interrupt store creation or recovery instead of
    // the workload.
    let early = rng.random_ratio(1, 5);
    if !early && ready.recv_timeout(INSPECT_MAX).is_err() {
        child.kill().ok();
        child.wait()?;
        bail!(
            "the child did not open its store: {}",
            child_errors(&mut child)
        );
    }
    let after = Duration::from_millis(rng.random_range(if early { 0..80 } else { 20..1200 }));
    std::thread::sleep(after);
    disk.cut_power()?;
    // Keep the child process running briefly, to detect writes that it wrongly acknowledges after
    // the power cut.
    std::thread::sleep(Duration::from_millis(rng.random_range(0..30)));
    child.kill()?;
    child.wait()?;
    let history = match reader.join() {
        Ok(history) => history?,
        Err(_) => bail!("the reader of the child's output panicked"),
    };
    disk.remount()?;
    if let Some(keep) = keep {
        disk::copy_folder(&data, keep)?;
    }

    let acknowledged = history.acknowledged();
    let in_flight = history.begun() - acknowledged;
    let outcome = match inspect(&data)? {
        Err(refusal) => Outcome::Refused(refusal),
        Ok(now) => match verify::check(recovered, &history, &now) {
            Err(what) => Outcome::Lost(what),
            Ok(()) => {
                *recovered = now;
                if history.ready {
                    Outcome::Intact
                } else {
                    Outcome::Unreached
                }
            }
        },
    };
    Ok(CutResult {
        after,
        acknowledged,
        in_flight,
        outcome,
    })
}

fn start_child(data: &Path, seed: u64, broken: bool) -> anyhow::Result<Child> {
    let mut command =
        Command::new(std::env::current_exe().context("cannot locate this executable")?);
    command.arg("child").arg(data).arg(seed.to_string());
    if broken {
        command.arg("--no-fdatasync");
    }
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command.spawn().context("cannot start the child")
}

fn child_errors(child: &mut Child) -> String {
    let mut text = String::new();
    if let Some(mut errors) = child.stderr.take() {
        // Best effort, because the text is only used in an error message.
        std::io::Read::read_to_string(&mut errors, &mut text).ok();
    }
    text
}

/// Reads the child's lines until the pipe ends. The last line may be cut short by the kill.
fn read_history(output: impl std::io::Read, ready: &mpsc::Sender<()>) -> anyhow::Result<History> {
    let mut history = History::default();
    let mut lines = BufReader::new(output);
    let mut line = String::new();
    loop {
        line.clear();
        if lines.read_line(&mut line)? == 0 || !line.ends_with('\n') {
            return Ok(history);
        }
        history.read(line.trim_end())?;
        if history.ready {
            // Ignore a send error: the parent does not wait for `ready` when it cuts the power
            // during startup.
            ready.send(()).ok();
        }
    }
}

/// Reads the store in a subprocess, because recovery may fail, panic or hang.
fn inspect(data: &Path) -> anyhow::Result<Result<Recovered, String>> {
    let mut child = Command::new(std::env::current_exe().context("cannot locate this executable")?)
        .arg("inspect")
        .arg(data)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .context("cannot start the inspection")?;
    let mut output = child
        .stdout
        .take()
        .context("the inspection has no output")?;
    let reader = std::thread::spawn(move || {
        let mut text = String::new();
        std::io::Read::read_to_string(&mut output, &mut text).map(|_| text)
    });
    let began = Instant::now();
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if began.elapsed() > INSPECT_MAX {
            child.kill()?;
            child.wait()?;
            return Ok(Err(format!(
                "it did not open within {} s",
                INSPECT_MAX.as_secs()
            )));
        }
        std::thread::sleep(Duration::from_millis(5));
    };
    let text = match reader.join() {
        Ok(text) => text?,
        Err(_) => bail!("the reader of the inspection panicked"),
    };
    if !status.success() {
        return Ok(Err(child_errors(&mut child).trim().to_owned()));
    }
    Ok(Recovered::parse(&text).map_err(|error| format!("{error:#}")))
}
