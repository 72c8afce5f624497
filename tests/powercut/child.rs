//! The workload that the power cut interrupts: two Raft groups that write to one store at full
//! speed.
//!
//! Each group's task mixes concurrent appends with truncations, purges and votes. A thread per
//! group saves snapshots. The process prints a line when an operation begins and when it is
//! acknowledged. See [`crate::verify::History`] for the format.

use std::collections::VecDeque;
use std::io::Write;
use std::path::Path;

use anyhow::Context;
use flotilla_storage::fault::Plant;
use flotilla_storage::probe::{Contents, Entry, Probe};
use flotilla_storage::{Identity, Storage};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Names of the Raft groups that write to the store.
pub(crate) const GROUPS: [&str; 2] = ["east", "west"];

/// Reduced journal file size in bytes, used in a third of the runs.
const SMALL_JOURNAL: u64 = 256 * 1024;

/// Maximum number of concurrent appends per Raft group.
const IN_FLIGHT_MAX: usize = 8;

/// Runs the workload until the process is killed or the power cut makes the store fail.
pub(crate) fn work(folder: &Path, seed: u64, no_fdatasync: bool) -> anyhow::Result<()> {
    let storage = if no_fdatasync {
        Storage::open_planted(folder, identity(), Plant::SkipFdatasync)?
    } else if seed.is_multiple_of(3) {
        // Use small journal files, because a run is too short to fill one of the default size.
        Storage::open_planted(folder, identity(), Plant::JournalSize(SMALL_JOURNAL))?
    } else {
        Storage::open(folder, identity())?
    };
    let mut probes = Vec::new();
    for group in GROUPS {
        probes.push(Probe::open(&storage, group)?);
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .build()?;
    let mut tasks = Vec::new();
    for ((group, mut probe), salt) in GROUPS.into_iter().zip(probes).zip(0..) {
        let contents = runtime.block_on(probe.contents())?;
        let snapshots = probe.clone();
        let random = StdRng::seed_from_u64(seed ^ salt ^ 0x5eed);
        // On ext4, a snapshot's fsync also flushes the log's blocks and could hide a missing log
        // sync. Half of the runs therefore save no snapshots.
        if seed.is_multiple_of(2) {
            std::thread::spawn(move || save_snapshots(group, &snapshots, random));
        }
        let rng = StdRng::seed_from_u64(seed ^ salt);
        let worker = Worker::new(group, probe, &contents, rng);
        tasks.push(runtime.spawn(worker.run()));
    }
    print_line("ready");
    for task in tasks {
        // Wait for the Raft group's writer task, which ends with an I/O error when the power is
        // cut.
        let ended = runtime.block_on(task).context("a worker panicked")?;
        if let Err(error) = ended {
            eprintln!("{error}");
        }
    }
    Ok(())
}

pub(crate) fn identity() -> Identity {
    Identity {
        cluster: Some("powercut".into()),
        node: 1,
    }
}

/// Returns a log entry's payload, derived from its Raft group, index and term.
pub(crate) fn text(group: &str, index: u64, term: u64) -> String {
    let mut rng = StdRng::seed_from_u64(index.wrapping_mul(0x9e37_79b9).wrapping_add(term << 40));
    let length = match rng.random_range(0..200) {
        0 => rng.random_range(20_000..90_000),
        1..10 => rng.random_range(1_000..12_000),
        _ => rng.random_range(10..400),
    };
    let mut text = format!("{group} {index} {term} ");
    let letter = char::from(rng.random_range(b'a'..=b'z'));
    text.extend(std::iter::repeat_n(letter, length));
    text
}

/// Returns the contents of a Raft snapshot, derived from its sequence number.
pub(crate) fn snapshot_data(number: u64) -> Vec<u8> {
    let mut rng = StdRng::seed_from_u64(number);
    let length = rng.random_range(0..1_500_000);
    let mut data = vec![0; length];
    rng.fill(&mut data[..]);
    data
}

/// Writes one whole line to the parent process.
fn print_line(line: &str) {
    let mut output = std::io::stdout().lock();
    // Ignore write errors, which occur only if the parent process has exited.
    writeln!(output, "{line}")
        .and_then(|()| output.flush())
        .ok();
}

fn save_snapshots(group: &str, probe: &Probe, mut rng: StdRng) {
    loop {
        let number: u64 = rng.random_range(1..u64::MAX);
        print_line(&format!("{group} snapshot+ {number}"));
        let data = snapshot_data(number);
        if probe
            .snapshots()
            .save(number.to_string().as_bytes(), &data[..])
            .is_err()
        {
            return;
        }
        print_line(&format!("{group} snapshot! {number}"));
        std::thread::sleep(std::time::Duration::from_millis(rng.random_range(0..100)));
    }
}

/// Generates the log operations of one Raft group, numbered from 0. The store writes them in that
/// order.
struct Worker {
    group: &'static str,
    probe: Probe,
    rng: StdRng,
    operation: u64,
    /// The term of each entry in the log, starting at log index `first`.
    terms: VecDeque<u64>,
    first: u64,
    purged: Option<(u64, u64)>,
    term: u64,
}

impl Worker {
    fn new(group: &'static str, probe: Probe, contents: &Contents, rng: StdRng) -> Self {
        let newest = contents.entries.iter().map(|entry| entry.term);
        let newest = newest
            .chain(contents.vote)
            .chain(contents.purged.map(|(term, _)| term));
        Self {
            group,
            probe,
            rng,
            operation: 0,
            terms: contents.entries.iter().map(|entry| entry.term).collect(),
            first: contents.purged.map_or(0, |(_, index)| index + 1),
            purged: contents.purged,
            term: newest.max().unwrap_or(0) + 1,
        }
    }

    async fn run(mut self) -> std::io::Result<()> {
        let mut in_flight = tokio::task::JoinSet::new();
        loop {
            match self.rng.random_range(0..100) {
                0..4 => self.truncate().await?,
                4..10 => self.purge().await?,
                10..14 => self.vote().await?,
                14..30 => {
                    if let Some((term, index)) = self.last() {
                        self.probe.commit(term, index).await?;
                    }
                }
                _ => {
                    let (operation, entries) = self.next_append();
                    let queued = self.probe.append(entries).await?;
                    let group = self.group;
                    in_flight.spawn(async move {
                        if queued.await.is_ok() {
                            print_line(&format!("{group} done {operation}"));
                        }
                    });
                }
            }
            while in_flight.len() >= IN_FLIGHT_MAX {
                in_flight.join_next().await;
            }
        }
    }

    fn next_append(&mut self) -> (u64, Vec<Entry>) {
        let count = match self.rng.random_range(0..10) {
            0 => self.rng.random_range(30..200),
            1..4 => self.rng.random_range(2..30),
            _ => 1,
        };
        let first = self.next();
        let group = self.group;
        let term = self.term;
        let entries = (first..first + count)
            .map(|index| Entry {
                index,
                term,
                text: text(group, index, term),
            })
            .collect();
        self.terms.extend((0..count).map(|_| term));
        (
            self.begin(&format!("append {first} {count} {term}")),
            entries,
        )
    }

    async fn truncate(&mut self) -> std::io::Result<()> {
        // Skip empty truncations. They return immediately, without making earlier writes durable.
        let back = self.rng.random_range(1..30).min(self.terms.len() as u64);
        if back == 0 {
            return Ok(());
        }
        self.terms.truncate(self.terms.len() - back as usize);
        self.term += 1;
        let operation = self.begin(&format!("truncate {}", self.next()));
        self.probe.truncate_after(self.last()).await?;
        self.done(operation);
        Ok(())
    }

    async fn purge(&mut self) -> std::io::Result<()> {
        let keep = match self.rng.random_range(0..20) {
            0 => 0,
            1..10 => self.rng.random_range(0..100),
            _ => self.rng.random_range(200..2_000),
        };
        let Some(gone) = (self.terms.len() as u64)
            .checked_sub(keep)
            .filter(|gone| *gone > 0)
        else {
            return Ok(());
        };
        let term = self
            .terms
            .drain(..gone as usize)
            .next_back()
            .unwrap_or(self.term);
        self.first += gone;
        let upto = self.first - 1;
        self.purged = Some((term, upto));
        // Report the purge as started but never as acknowledged, because a purge is not yet durable
        // when the call returns.
        self.begin(&format!("purge {upto} {term}"));
        self.probe.purge(term, upto).await
    }

    async fn vote(&mut self) -> std::io::Result<()> {
        self.term += 1;
        let operation = self.begin(&format!("vote {}", self.term));
        self.probe.vote(self.term).await?;
        self.done(operation);
        Ok(())
    }

    fn begin(&mut self, what: &str) -> u64 {
        let operation = self.operation;
        self.operation += 1;
        print_line(&format!("{} begin {operation} {what}", self.group));
        operation
    }

    fn done(&self, operation: u64) {
        print_line(&format!("{} done {operation}", self.group));
    }

    fn next(&self) -> u64 {
        self.first + self.terms.len() as u64
    }

    fn last(&self) -> Option<(u64, u64)> {
        let term = self.terms.back().map(|term| (*term, self.next() - 1));
        term.or(self.purged)
    }
}
