//! Wall clock faults. The monotonic clock stays unchanged, as on a real kernel.

use std::sync::Arc;

use anyhow::Result;

use super::Injected;
use crate::clock::now_ms;
use crate::net::emulator::Rng;
use crate::run::world::World;
use crate::shim::{Field, Page};

/// Clock jumps in seconds: a second, a minute, an hour and a day, in both directions.
const JUMPS_S: [i64; 8] = [1, -1, 60, -60, 3600, -3600, 86_400, -86_400];
/// Clock drift rates to choose from, in ppm: ±0.5% for a bad oscillator and ±20% as an extreme
/// case.
const DRIFTS_PPM: [i64; 4] = [5_000, -5_000, 200_000, -200_000];

/// Restores a node's wall clock on drop.
struct ClockGuard(Arc<Page>);

impl Drop for ClockGuard {
    fn drop(&mut self) {
        let _ = self.0.set(Field::WallDriftPpm, 0);
        let _ = self.0.set(Field::WallOffsetNs, 0);
    }
}

/// Shifts a node's wall clock until the fault is healed.
pub(super) fn jump(world: &World, target: u64, rng: &mut Rng) -> Result<Injected> {
    let page = world.page(target)?;
    let by = *rng.pick(&JUMPS_S);
    page.set(Field::WallOffsetNs, by * 1_000_000_000)?;
    Ok(Injected::of(vec![target], format!("{target}: {by:+} s")).with_guard(ClockGuard(page)))
}

/// Makes a node's wall clock run fast or slow.
pub(super) fn drift(world: &World, target: u64, rng: &mut Rng) -> Result<Injected> {
    let page = world.page(target)?;
    let ppm = *rng.pick(&DRIFTS_PPM);
    page.set(Field::WallDriftSinceNs, (now_ms() * 1e6) as i64)?;
    page.set(Field::WallDriftPpm, ppm)?;
    Ok(Injected::of(vec![target], format!("{target}: {ppm:+} ppm")).with_guard(ClockGuard(page)))
}
