//! Measures the CPU time and memory of an idle three-node cluster on loopback.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use serde_json::json;
use testkit::cluster::{Cluster, Node, NodeSpec};
use testkit::process::cpu_ns;

use crate::calibration::Calibration;
use crate::network::{CLIENT_CORE, SERVER_CORE};
use crate::runner::resident_bytes;
use crate::table::{Row, Table, Unit};

/// Warm-up time for leader election and for releasing startup memory.
const WARM_UP: Duration = Duration::from_secs(12);
/// Number of samples into which the measurement is divided.
const WINDOWS: u32 = 5;

/// Adds each build's idle memory and CPU usage to the table. The builds run concurrently, so that
/// machine load affects them equally.
pub(crate) fn measure(
    table: &mut Table,
    builds: &[(&'static str, &Path)],
    seconds: u64,
) -> Result<()> {
    let start = |(_, binary): &(&str, &Path)| {
        let spec = NodeSpec {
            binary: Some(binary.to_path_buf()),
            ..NodeSpec::here()
        };
        Cluster::start_at(&[spec.clone(), spec.clone(), spec], &json!({}))
    };
    let clusters: Vec<Cluster> = builds.iter().map(start).collect::<Result<_>>()?;
    std::thread::sleep(WARM_UP);
    // Keep both CPU cores busy during the measurement. A core that wakes from sleep is slower,
    // which would inflate the CPU time.
    let busy = [
        Calibration::start(SERVER_CORE)?,
        Calibration::start(CLIENT_CORE)?,
    ];
    for _ in 0..WINDOWS {
        let before: Vec<u64> = clusters.iter().map(spent).collect::<Result<_>>()?;
        std::thread::sleep(Duration::from_secs(seconds) / WINDOWS);
        for ((name, _), (cluster, before)) in builds.iter().zip(clusters.iter().zip(before)) {
            let cpu = Duration::from_nanos(spent(cluster)? - before);
            let share = 100.0 * cpu.as_secs_f64() * f64::from(WINDOWS) / seconds as f64;
            let share = share / cluster.nodes.len() as f64;
            let row = Row::new("processor time of an idle node", Unit::Percent);
            table.add(row, name, Some(share));
        }
    }
    for core in busy {
        core.finish()?;
    }
    for ((name, _), cluster) in builds.iter().zip(&clusters) {
        for process in processes(cluster) {
            let megabytes = resident_bytes(process)? as f64 / 1e6;
            let row = Row::new("memory of an idle node", Unit::Megabytes);
            table.add(row, name, Some(megabytes));
        }
    }
    Ok(())
}

fn processes(cluster: &Cluster) -> impl Iterator<Item = u32> {
    cluster.nodes.iter().filter_map(Node::pid)
}

/// Returns the total CPU time of all nodes so far, in nanoseconds.
fn spent(cluster: &Cluster) -> Result<u64> {
    let each = processes(cluster).map(|process| Ok(cpu_ns(process)?.values().sum::<u64>()));
    each.sum()
}
