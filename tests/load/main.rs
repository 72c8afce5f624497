//! `bench-forward`: a black-box benchmark of forwarding cost and idle cost.
//!
//! The server and its clients run on separate cores, in two network namespaces joined by a veth
//! pair. One publisher and N subscribers use real ICE, DTLS and SRTP. The benchmark counts the
//! server's CPU time and the delivered packets. An AES-GCM loop measures the core's current speed,
//! which varies on shared machines.
//!
//! Another build (`--against PATH`) and LiveKit's server (`--livekit PATH`) can run the same
//! workload. The servers are then measured alternately, for one second at a time.

mod calibration;
mod idle;
mod measure;
mod network;
#[expect(clippy::print_stdout, reason = "prints the results")]
mod rooms;
#[expect(clippy::print_stdout, reason = "prints the results")]
mod runner;
mod scenario;
mod table;

use std::path::PathBuf;

use anyhow::Result;
use clap::Parser;

use scenario::Scenario;

/// Measures the CPU and memory cost of forwarding and of idle nodes.
#[derive(Parser)]
struct Arguments {
    /// Scenarios, as `kind:subscribers`. `tcp` and `tls` are video over ICE-TCP and over TURN with
    /// TLS.
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "video:250,audio:500,tcp:250,tls:250"
    )]
    scenes: Vec<Scenario>,
    /// Rounds of voice calls and meetings with `flotilla-load`, before the scenarios. 0 skips them.
    #[arg(long, default_value_t = 3)]
    room_rounds: u32,
    /// Measures only voice calls and meetings.
    #[arg(long)]
    rooms_only: bool,
    /// Video packets delivered per second, all subscribers together.
    #[arg(long, default_value_t = 40_000)]
    rate: usize,
    /// Number of measurement intervals (turns) per server and scenario. The servers alternate, so
    /// background load affects them equally.
    #[arg(long, default_value_t = 40)]
    turns: usize,
    /// Duration of each measurement interval, in seconds.
    #[arg(long, default_value_t = 1)]
    seconds: u64,
    /// Warm-up before each measurement interval, in milliseconds.
    #[arg(long, default_value_t = 200)]
    warmup_ms: u64,
    /// Duration of the idle measurement, in seconds. 0 skips it.
    #[arg(long, default_value_t = 10)]
    idle: u64,
    /// Runs servers and clients with real-time priority, so that other processes on the machine do
    /// not distort the results.
    #[arg(long)]
    realtime: bool,
    /// Disables NACK and transport-wide feedback in the clients. This is cheaper for the server,
    /// but unlike browsers and SDKs.
    #[arg(long)]
    bare: bool,
    /// Subscribers send five receiver reports a second, not one. The Python SDK sends about as many.
    #[arg(long)]
    frequent_reports: bool,
    /// Binary of another Flotilla build to compare with.
    #[arg(long)]
    against: Option<PathBuf>,
    /// Binary of a LiveKit server to compare with.
    #[arg(long, env = "LIVEKIT_SERVER")]
    livekit: Option<PathBuf>,
    /// JSON to merge into the LiveKit server's configuration. `null` removes a key.
    #[arg(long, default_value = "")]
    livekit_config: String,
    /// Skips the audio scenarios for the LiveKit server, which shortens the run.
    #[arg(long)]
    livekit_video_only: bool,
    /// Internal: runs the benchmark's clients in this process.
    #[arg(long, hide = true)]
    client: Option<String>,
    /// Internal: the directory that contains the server's TLS certificate.
    #[arg(long, hide = true)]
    certificate: Option<PathBuf>,
    /// Internal: runs the AES-GCM calibration loop until standard input closes.
    #[arg(long, hide = true)]
    calibration: bool,
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    if arguments.calibration {
        return calibration::run();
    }
    match &arguments.client {
        Some(url) => measure::clients(url, &arguments),
        None => runner::run(&arguments),
    }
}
