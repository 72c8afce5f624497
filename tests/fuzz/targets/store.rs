//! Fuzzes the Raft storage on a simulated disk. Power cuts interrupt appends, truncations, votes
//! and snapshots. Finally, bytes on the disk are corrupted.
//!
//! Acknowledged writes must survive a power cut; unacknowledged writes may be lost. Neither a power
//! cut nor corruption may produce an entry that was never written.

use std::collections::BTreeMap;

use flotilla_storage::probe::{Entry, Probe};
use flotilla_storage::simulation::SimulatedDisk;
use flotilla_storage::{Identity, Storage};
use tokio::runtime::Runtime;

use super::draw::Draw;

/// The payloads of all attempted appends, by term and index.
type Written = BTreeMap<(u64, u64), Vec<String>>;

/// The expected contents of a Raft group's store.
#[derive(Clone, Default, PartialEq, Debug)]
struct Expected {
    entries: BTreeMap<u64, (u64, String)>,
    purged: u64,
    vote: Option<u64>,
    snapshot: Option<Vec<u8>>,
}

impl Expected {
    fn last(&self) -> u64 {
        let last = self.entries.last_key_value().map_or(0, |(index, _)| *index);
        last.max(self.purged)
    }
}

/// Entry point of the `store` fuzz target.
pub(crate) fn run(bytes: &[u8]) {
    thread_local! {
        static RUNTIME: Runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .expect("a runtime");
    }
    RUNTIME.with(|runtime| runtime.block_on(play(Draw::new(bytes))));
}

fn open(disk: &SimulatedDisk) -> Result<(Storage, Probe), String> {
    let identity = Identity {
        cluster: None,
        node: 1,
    };
    let storage = Storage::open_simulated("data", disk, identity);
    let storage = storage.map_err(|error| error.to_string())?;
    let probe = Probe::open(&storage, "home").map_err(|error| error.to_string())?;
    Ok((storage, probe))
}

async fn play(mut draw: Draw<'_>) {
    let disk = SimulatedDisk::new(u64::from(draw.u16()));
    let mut expected = Expected::default();
    // `possible` is `expected` plus the operation that a power cut interrupted. Recovery may yield
    // either state.
    let mut possible = expected.clone();
    let mut seen = Written::new();
    for _ in 0..64 {
        if draw.is_empty() {
            break;
        }
        if draw.byte().is_multiple_of(3) {
            disk.cut_after(u64::from(draw.byte() % 40));
        }
        let opened = open(&disk);
        let alive = disk.is_on();
        match opened {
            Ok((storage, mut probe)) => {
                check(&mut probe, &expected, &possible, alive).await;
                let mut more = true;
                while more && !draw.is_empty() {
                    let mut after = expected.clone();
                    let done = operation(&mut draw, &mut probe, &mut after, &mut seen).await;
                    match done {
                        Ok(keep_open) => {
                            expected = after.clone();
                            possible = after;
                            more = keep_open;
                        }
                        Err(_) => {
                            assert!(!disk.is_on(), "an operation failed on a working disk");
                            possible = after;
                            more = false;
                        }
                    }
                }
                if draw.flag() {
                    disk.cut();
                }
                drop(probe);
                storage.close();
            }
            Err(error) => assert!(!alive, "a store does not open: {error}"),
        }
        disk.halt();
        disk.power_on();
        // The interrupted operation may or may not have taken effect. Reopen the store, and use the
        // recovered state as the expected state.
        if let Ok((storage, mut probe)) = open(&disk) {
            check(&mut probe, &expected, &possible, true).await;
            expected = found(&mut probe, &expected, &possible).await;
            possible = expected.clone();
            storage.close();
        } else {
            panic!("a store does not open after a power cut");
        }
    }
    tamper(&mut draw, &disk, &seen).await;
}

/// Returns a pseudo-random payload that is unique to one log entry. With identical payloads, two
/// torn writes could combine into a valid journal record and cause a false failure.
fn filler(of: u64, size: usize) -> String {
    let mut random = of;
    let letters = std::iter::repeat_with(|| {
        // A linear congruential generator with Knuth's MMIX constants.
        random = random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        char::from(b'a' + (random >> 60) as u8)
    });
    letters.take(size).collect()
}

/// Performs one random operation. Returns false if the store should be reopened.
async fn operation(
    draw: &mut Draw<'_>,
    probe: &mut Probe,
    after: &mut Expected,
    seen: &mut Written,
) -> std::io::Result<bool> {
    match draw.byte() % 12 {
        0..=4 => {
            let term = after.vote.unwrap_or(1);
            let size = match draw.byte() % 64 {
                0 => 30_000,
                1 => 6_000,
                small => usize::from(small) * 20,
            };
            let count = 1 + draw.number(6);
            let first = after.last() + 1;
            let mut entries = Vec::new();
            for index in (first..).take(count) {
                let written = seen.values().map(Vec::len).sum::<usize>();
                let text = format!("{term}.{index}.{}", filler(written as u64, size));
                seen.entry((term, index)).or_default().push(text.clone());
                after.entries.insert(index, (term, text.clone()));
                entries.push(Entry { index, term, text });
            }
            probe.append(entries).await?.await?;
        }
        5 => {
            let last = after.last();
            let keep = last - (u64::from(draw.byte()) % 5).min(last - after.purged);
            let id = after.entries.get(&keep).map(|(term, _)| (*term, keep));
            if id.is_some() {
                after.entries.retain(|index, _| *index <= keep);
                // Increment the term, because entries that replace truncated entries must have a
                // newer term.
                after.vote = Some(after.vote.unwrap_or(1) + 1);
                let term = after.vote.unwrap_or(1);
                probe.vote(term).await?;
                probe.truncate_after(id).await?;
            }
        }
        6 => {
            let last = after.last();
            let upto = (after.purged + u64::from(draw.byte()) % 6).min(last);
            if let Some((term, _)) = after.entries.get(&upto).cloned() {
                after.entries.retain(|index, _| *index > upto);
                after.purged = upto;
                probe.purge(term, upto).await?;
            }
        }
        7 => {
            let term = after.vote.unwrap_or(1) + 1;
            after.vote = Some(term);
            probe.vote(term).await?;
        }
        8 => {
            if let Some((index, (term, _))) = after.entries.last_key_value() {
                probe.commit(*term, *index).await?;
            }
        }
        9 => {
            let data = vec![draw.byte(); usize::from(draw.u16())];
            after.snapshot = Some(data.clone());
            probe.snapshots().save(b"meta", &data[..])?;
        }
        10 => tokio::time::sleep(std::time::Duration::from_millis(600)).await,
        _ => return Ok(false),
    }
    Ok(true)
}

/// Checks the store's contents against the acknowledged state and the interrupted operation.
async fn check(probe: &mut Probe, expected: &Expected, possible: &Expected, alive: bool) {
    let contents = match probe.contents().await {
        Ok(contents) => contents,
        Err(error) => {
            assert!(!alive, "it cannot be read: {error}");
            return;
        }
    };
    let votes = [expected.vote, possible.vote];
    assert!(votes.contains(&contents.vote), "{contents:?} {votes:?}");
    let purged = contents.purged.map_or(0, |(_, index)| index);
    assert!(purged <= possible.purged.max(expected.purged));
    let last = contents.last.map_or(0, |(_, index)| index);
    let lasts = [expected.last(), possible.last()];
    assert!(lasts.contains(&last), "{last} is none of {lasts:?}");
    for (index, (term, text)) in &expected.entries {
        // The interrupted operation may have taken effect, so an entry that it removes may be
        // missing.
        let kept = possible.entries.get(index) == Some(&(*term, text.clone()));
        let found = contents.entries.iter().find(|entry| entry.index == *index);
        match found {
            Some(entry) => assert_eq!((entry.term, &entry.text), (*term, text)),
            None => assert!(!kept || *index <= purged, "entry {index} is gone"),
        }
    }
    for entry in &contents.entries {
        let known = [expected, possible].into_iter().any(|known| {
            let known_entry = known.entries.get(&entry.index);
            known_entry == Some(&(entry.term, entry.text.clone())) || entry.index <= known.purged
        });
        assert!(
            known,
            "entry {}.{} was never written",
            entry.term, entry.index
        );
    }
}

/// Reads the store's state after recovery and checks its Raft snapshot.
async fn found(probe: &mut Probe, expected: &Expected, possible: &Expected) -> Expected {
    let contents = probe.contents().await.expect("it was read before");
    let purged = contents.purged.map_or(0, |(_, index)| index);
    let snapshot = probe
        .snapshots()
        .load()
        .expect("a sound snapshot")
        .map(|mut stored| {
            let mut data = Vec::new();
            std::io::Read::read_to_end(&mut stored.data, &mut data).expect("a sound snapshot");
            data
        });
    let snapshots = [&expected.snapshot, &possible.snapshot];
    assert!(snapshots.contains(&&snapshot), "another snapshot");
    Expected {
        entries: contents
            .entries
            .into_iter()
            .map(|entry| (entry.index, (entry.term, entry.text)))
            .collect(),
        purged,
        vote: contents.vote,
        snapshot,
    }
}

async fn tamper(draw: &mut Draw<'_>, disk: &SimulatedDisk, seen: &Written) {
    if draw.is_empty() {
        return;
    }
    let mut edit = |bytes: &mut Vec<u8>| {
        if bytes.is_empty() || !draw.byte().is_multiple_of(4) {
            return;
        }
        let at = (draw.u32() as usize) % bytes.len();
        match draw.byte() % 4 {
            0 => bytes.truncate(at),
            1 => bytes[at] ^= draw.byte(),
            2 => {
                let new = draw.bytes();
                let end = bytes.len().min(at + new.len());
                bytes[at..end].copy_from_slice(&new[..end - at]);
            }
            _ => {
                // Copy a block to another offset, like a misdirected write.
                let from = (draw.u16() as usize * 512) % bytes.len();
                let end = bytes.len().min(from + 4096);
                let block = bytes[from..end].to_vec();
                let to = at / 512 * 512;
                let end = bytes.len().min(to + block.len());
                bytes[to..end].copy_from_slice(&block[..end - to]);
            }
        }
    };
    disk.damage(|_, bytes| edit(bytes));
    disk.damage_records(|_, bytes| edit(bytes));
    let Ok((_storage, mut probe)) = open(disk) else {
        return;
    };
    let Ok(contents) = probe.contents().await else {
        return;
    };
    for entry in contents.entries {
        let known = seen.get(&(entry.term, entry.index));
        let known = known.is_some_and(|known| known.contains(&entry.text));
        assert!(
            known,
            "entry {}.{} was never written",
            entry.term, entry.index
        );
    }
}
