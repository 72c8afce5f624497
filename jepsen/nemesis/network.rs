//! Network faults: partitions and link impairments.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Result, bail};

use super::{FaultClass, Injected};
use crate::net::Host;
use crate::net::emulator::{Control, Rng};
use crate::net::impairment::{Impairment, Pairs, between};
use crate::run::world::World;

const MS: u64 = 1_000_000;

/// Injects a network fault.
pub(super) fn inject(
    class: FaultClass,
    world: &mut World,
    target: u64,
    rng: &mut Rng,
) -> Result<Injected> {
    let (pairs, hit, description) = affected_links(class, world, target, rng)?;
    let mut injected = Injected::of(hit, description);
    match class {
        FaultClass::NodeLoss => _ = world.lossy.insert(target),
        FaultClass::Loss | FaultClass::Corruption => world.lossy = world.ids().collect(),
        _ => {}
    }
    // No room moves to a node that was sick a short time ago, so that rooms do not move back and forth.
    if class == FaultClass::NodeLoss
        && world.ids().any(|id| !world.lossy.contains(&id))
        && world.participants_of(target)? > 0
    {
        injected.undo.push(super::Undo::ExpectEmpty(target));
    }
    if class == FaultClass::Flapping {
        let flapper = Flapper::start(world.control.clone(), pairs, rng.next());
        return Ok(injected.with_guard(flapper));
    }
    let guard = world.control.impair(pairs, impairment(class, rng));
    Ok(injected.with_guard(guard))
}

/// Returns the link impairment for a fault class, with random parameters.
fn impairment(class: FaultClass, rng: &mut Rng) -> Impairment {
    let unimpaired = Impairment::default();
    match class {
        FaultClass::Delay => Impairment {
            delay_ns: (20 + rng.below(80)) * MS,
            ..unimpaired
        },
        FaultClass::Jitter => Impairment {
            delay_ns: 20 * MS,
            jitter_ns: (10 + rng.below(30)) * MS,
            ..unimpaired
        },
        FaultClass::Loss => Impairment {
            loss: 0.02 + rng.uniform() * 0.18,
            ..unimpaired
        },
        FaultClass::NodeLoss => Impairment {
            loss: 0.1,
            ..unimpaired
        },
        FaultClass::Duplication => Impairment {
            duplicate: 0.05 + rng.uniform() * 0.3,
            ..unimpaired
        },
        FaultClass::Reorder => Impairment {
            delay_ns: 5 * MS,
            reorder: 0.05 + rng.uniform() * 0.2,
            ..unimpaired
        },
        FaultClass::Corruption => Impairment {
            corrupt: 0.01 + rng.uniform() * 0.05,
            ..unimpaired
        },
        FaultClass::Bandwidth => Impairment {
            rate_bps: 300_000 + rng.below(1_700_000),
            ..unimpaired
        },
        _ => Impairment::CUT,
    }
}

/// Returns a fault's affected links (one per direction), its affected nodes and its description.
fn affected_links(
    class: FaultClass,
    world: &World,
    target: u64,
    rng: &mut Rng,
) -> Result<(Pairs, Vec<u64>, String)> {
    let ids: Vec<u64> = world.ids().collect();
    let host = |ids: &[u64]| -> Vec<Host> { ids.iter().map(|id| Host::node(*id)).collect() };
    let others: Vec<u64> = ids.iter().copied().filter(|id| *id != target).collect();
    // All nodes in ring order, starting at the target.
    let ring: Vec<u64> = (0..ids.len())
        .map(|step| ids[(usize::try_from(target - 1).unwrap_or(0) + step) % ids.len()])
        .collect();
    let minority = ids.len() / 2;
    let clients = world.client_hosts();
    Ok(match class {
        FaultClass::Halves => {
            // Put the leader in the minority or the majority at random.
            let few = if rng.below(2) == 0 {
                ring[..minority].to_vec()
            } else {
                ring[ids.len() - minority..].to_vec()
            };
            let many: Vec<u64> = ids.iter().copied().filter(|id| !few.contains(id)).collect();
            let description = format!("{few:?} | {many:?}");
            (between(&host(&few), &host(&many)), few, description)
        }
        FaultClass::Ring => {
            let count = ring.len();
            let mut pairs = Pairs::new();
            for one in 0..count {
                for two in one + 1..count {
                    let apart = (two - one).min(count - (two - one));
                    if apart > count / 4 {
                        pairs.extend(between(&host(&[ring[one]]), &host(&[ring[two]])));
                    }
                }
            }
            (pairs, Vec::new(), format!("ring {ring:?}"))
        }
        FaultClass::Bridge => {
            let side = (ring.len() - 1) / 2;
            let left = &ring[1..=side];
            let right = &ring[side + 1..];
            let description = format!("{left:?} - {target} - {right:?}");
            (between(&host(left), &host(right)), Vec::new(), description)
        }
        FaultClass::OneWay => {
            let pairs = others
                .iter()
                .map(|id| (Host::node(*id), Host::node(target)));
            (
                pairs.collect(),
                vec![target],
                format!("{target} receives from no node"),
            )
        }
        FaultClass::Link => {
            let other = *rng.pick(&others);
            let pairs = between(&host(&[target]), &host(&[other]));
            (pairs, Vec::new(), format!("{target} -/- {other}"))
        }
        FaultClass::Flapping => {
            let pairs = between(&host(&[target]), &host(&others));
            (pairs, vec![target], format!("{target} is flapping"))
        }
        FaultClass::ClientCut => {
            // Exclude the test harness from the partition, so that it still reaches the admin and
            // server APIs.
            let participants: Vec<Host> = clients
                .iter()
                .copied()
                .filter(|host| *host != Host::HARNESS)
                .collect();
            let pairs = between(&host(&[target]), &participants);
            (pairs, Vec::new(), format!("{target} -/- clients"))
        }
        FaultClass::Bandwidth | FaultClass::NodeLoss => {
            let mut all = host(&others);
            all.extend(&clients);
            let pairs = between(&host(&[target]), &all);
            (pairs, vec![target], format!("all links of {target}"))
        }
        FaultClass::Delay
        | FaultClass::Jitter
        | FaultClass::Loss
        | FaultClass::Duplication
        | FaultClass::Reorder
        | FaultClass::Corruption => {
            let mut all = host(&ids);
            let mut description = "between nodes".to_owned();
            if rng.below(2) == 0 {
                all.extend(&clients);
                "between all".clone_into(&mut description);
            }
            (between(&host(&ids), &all), Vec::new(), description)
        }
        other => bail!("{} is not a network fault", other.name()),
    })
}

/// Repeatedly cuts and heals links until dropped.
struct Flapper {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Flapper {
    fn start(control: Control, pairs: Pairs, seed: u64) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let mut rng = Rng(seed);
        let thread = std::thread::spawn(move || {
            while !stopped.load(Ordering::Relaxed) {
                let guard = control.impair(pairs.clone(), Impairment::CUT);
                std::thread::sleep(Duration::from_millis(50 + rng.below(400)));
                drop(guard);
                std::thread::sleep(Duration::from_millis(50 + rng.below(400)));
            }
        });
        Self {
            stop,
            thread: Some(thread),
        }
    }
}

impl Drop for Flapper {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
