//! The attacker process: reads its configuration as JSON, runs one attack and prints its counters.
//!
//! Attacks use only requests that LiveKit's protocol allows. [`connections`] needs no token.
//! [`signal`] uses a join token on a raw WebSocket. [`participant`] joins the call with media and
//! data.

mod connections;
mod participant;
pub(super) mod signal;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use serde::{Deserialize, Serialize};
use tokio::net::{TcpSocket, TcpStream};

use super::attacker_address;
use super::process::limit_files;
use super::scenario::Scenario;
use crate::{Validity, print_line};

/// Timeout for a TCP connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Options of `chaos attack`, which `chaos abuse` starts.
#[derive(Args, Clone, Debug)]
pub(crate) struct Options {
    /// The attack configuration, as JSON.
    config: String,
}

/// The scenario, duration and target nodes of an attack.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct AttackConfig {
    pub(super) scenario: Scenario,
    pub(super) seconds: f64,
    pub(super) nodes: Vec<Target>,
}

/// Listen addresses of a node.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Target {
    pub(super) http: SocketAddr,
    pub(super) cluster: SocketAddr,
    pub(super) admin: SocketAddr,
    pub(super) metrics: SocketAddr,
}

/// A counter shared by the attacker's tasks.
#[derive(Clone, Default)]
pub(super) struct Counter(Arc<AtomicU64>);

impl Counter {
    pub(super) fn add(&self, amount: usize) {
        self.0.fetch_add(amount as u64, Ordering::Relaxed);
    }

    pub(super) fn record_max(&self, value: u64) {
        self.0.fetch_max(value, Ordering::Relaxed);
    }

    pub(super) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Runs the configured attack and prints a summary as JSON.
pub(crate) async fn run(options: Options) -> Result<Validity> {
    let config: AttackConfig = serde_json::from_str(&options.config)?;
    limit_files(u64::MAX)?;
    let time = Duration::from_secs_f64(config.seconds);
    let nodes = &config.nodes;
    let summary = match config.scenario {
        Scenario::IdleConnections => connections::idle(nodes, time).await?,
        Scenario::MethodNames => connections::method_names(nodes, time).await?,
        Scenario::SlowBodies => connections::slow_bodies(nodes, time).await?,
        Scenario::UnreadReplies => signal::unread_replies(nodes, time).await?,
        Scenario::ForwardedStalls => signal::forwarded_stalls(nodes, time).await?,
        Scenario::LargeJoins => signal::large_joins(nodes, time).await?,
        Scenario::FastSender => participant::fast_sender(nodes, time).await?,
        Scenario::LargeWrites => participant::large_writes(nodes, time).await?,
        Scenario::MuteFlood => participant::mute_flood(nodes, time).await?,
        Scenario::Idle | Scenario::OpenSettings | Scenario::Replay | Scenario::LogLines => {
            Vec::new()
        }
    };
    print_line(&serde_json::to_string(&summary)?);
    Ok(Validity::Exit(Some(0)))
}

/// Connects from one of the attacker's addresses.
pub(super) async fn connect(number: u32, to: SocketAddr) -> Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(SocketAddr::new(attacker_address(number).into(), 0))?;
    Ok(tokio::time::timeout(CONNECT_TIMEOUT, socket.connect(to)).await??)
}

/// Formats a counter for the summary. Fails if it is below `minimum`, because the attack was then
/// too weak.
fn at_least(count: &Counter, minimum: u64, what: &str) -> Result<String> {
    let count = count.get();
    ensure!(
        count >= minimum,
        "only {count} {what}, expected at least {minimum}"
    );
    Ok(format!("{count} {what}"))
}
