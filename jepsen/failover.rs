//! `chaos failover`: clients on LiveKit's SDKs hold a call on three nodes while nodes are killed,
//! paused, partitioned or drained.
//!
//! No participant may leave, no message may be lost, and media must recover. Clients are behind NAT.
//! [`agents`] collects the clients' observations, [`checker`] analyzes them, and [`report`] prints
//! the results. [`mod@run`] runs the rounds and [`faults`] injects the faults, in the namespaces of
//! a [`Lab`](crate::lab::Lab).

pub(crate) mod agents;
mod backend;
pub(crate) mod checker;
mod detection;
mod faults;
mod firewall;
pub(crate) mod report;
pub(crate) mod run;
pub(crate) mod testbed;

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;

use crate::Validity;
use crate::lab::{self, Names};
use faults::Fault;
use firewall::MediaPath;
use testbed::ClientMix;

/// Options of `chaos failover`.
#[derive(Args, Clone, Debug)]
pub(crate) struct Options {
    /// Faults to inject, in order.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Fault::ALL)]
    faults: Vec<Fault>,
    /// Number of times that each fault is injected.
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    /// Number of clients on the Python SDK. Clients of each SDK are spread over the nodes.
    #[arg(long, default_value_t = 3)]
    python: usize,
    /// Number of clients on rtc-node.
    #[arg(long, default_value_t = 3)]
    node: usize,
    /// Number of clients in Chromium. For two of every three faults, the first Chromium client is
    /// on the failing node.
    #[arg(long, default_value_t = 1)]
    chromium: usize,
    /// Number of clients in Firefox.
    #[arg(long, default_value_t = 0)]
    firefox: usize,
    /// Number of publishers that each client subscribes to, or 0 for all. Decoding can saturate a
    /// small machine.
    #[arg(long = "hears", default_value_t = 3)]
    subscriptions: usize,
    /// Interval between a client's broadcast messages, in milliseconds.
    #[arg(long, default_value_t = 50)]
    pause: u64,
    /// Duration of the fault-free baseline at the start, in seconds.
    #[arg(long, default_value_t = 10.0)]
    quiet: f64,
    /// Report violations, but do not fail.
    #[arg(long)]
    report_only: bool,
    /// Path of the JSON report.
    #[arg(long, default_value = "artifacts/failover.json")]
    json: PathBuf,
    /// Turn colocation off, so that the call crosses relays.
    #[arg(long)]
    spread: bool,
    /// Duration of a freeze or of a node's cut, in seconds. Rounds use the values in turn. By default,
    /// clients reach their ping timeout first.
    #[arg(long, value_delimiter = ',', default_value = "20")]
    silence: Vec<u64>,
    /// Make the load balancer reset a silent node's connections after 300 ms. By default it resets
    /// nothing, and needs 5 s to notice.
    #[arg(long)]
    resets: bool,
    /// Force the clients onto this media transport with a firewall.
    #[arg(long, value_enum)]
    path: Option<MediaPath>,
    /// Skip the packet capture and its checks.
    #[arg(long)]
    no_capture: bool,
    /// ID of the run's network namespaces. `chaos` sets it when it re-executes itself there.
    #[arg(long, hide = true)]
    lab: Option<u32>,
}

impl Options {
    fn client_mix(&self) -> ClientMix {
        ClientMix {
            python: self.python,
            node: self.node,
            chromium: self.chromium,
            firefox: self.firefox,
            subscriptions: self.subscriptions,
            pause_ms: self.pause,
            has_unlisted: self.path.is_none(),
            ..ClientMix::default()
        }
    }
}

/// Runs `chaos failover`. The parent process first creates network namespaces and re-executes
/// itself in them.
pub(crate) async fn run(options: Options, out: Option<PathBuf>) -> Result<Validity> {
    match options.lab {
        Some(lab) => run::run(options, Names(lab), out).await,
        None => lab::reexec_bridged(options.client_mix().clients()).await,
    }
}
