//! `bench-forward`: what forwarding and idle nodes cost, measured from outside.
//!
//! Two network namespaces joined by a veth pair: a server pinned to one core in one, one publisher
//! and N subscribers (the test client, real ICE, DTLS and SRTP) pinned to the other core in the
//! other. The server's CPU time is read from the scheduler, packets are counted where they arrive; the
//! clients' CPU time, and the kernel's for them, is not part of any figure. Beside each run a loop of
//! sealed packets tells how fast the server's core is, because shared machines change their speed.
//!
//! Another build of Flotilla (`--against PATH`) and LiveKit's server (`--livekit PATH`) take turns of a
//! second with this one, with the same clients, the same packets and the same rates.

mod idle;
#[expect(clippy::print_stdout, reason = "the table is what the program is for")]
mod lab;
mod measure;
mod network;
mod scene;
mod sealing;
mod table;

use std::path::PathBuf;

use anyhow::Result;
use clap::Parser;

use scene::Scene;

/// What to measure.
#[derive(Parser)]
struct Arguments {
    /// What is published to how many. `tcp` and `tls` are video over ICE-TCP and over TURN with TLS.
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "video:250,audio:500,tcp:250,tls:250"
    )]
    scenes: Vec<Scene>,
    /// Video packets delivered per second, all subscribers together.
    #[arg(long, default_value_t = 40_000)]
    rate: usize,
    /// Turns that each server has in a scene. A turn is short, so that all servers have their share of the
    /// moments in which a shared machine is slow.
    #[arg(long, default_value_t = 40)]
    turns: usize,
    /// Seconds measured in a turn.
    #[arg(long, default_value_t = 1)]
    seconds: u64,
    /// Milliseconds of traffic before that.
    #[arg(long, default_value_t = 200)]
    warmup_ms: u64,
    /// Seconds for which three idle nodes are measured; 0: not at all.
    #[arg(long, default_value_t = 10)]
    idle: u64,
    /// Runs servers and clients alike in the real-time class, for machines that others use: packets are
    /// lost and batches grow where either waits for its core.
    #[arg(long)]
    realtime: bool,
    /// Clients that agree to no feedback: neither NACK nor transport-wide numbers, which browsers and
    /// SDKs all have. Cheaper for servers that use them.
    #[arg(long)]
    bare: bool,
    /// Subscribers send five receiver reports a second, not one. The Python SDK sends about as many.
    #[arg(long)]
    frequent_reports: bool,
    /// Binary of another build of Flotilla to measure beside.
    #[arg(long)]
    against: Option<PathBuf>,
    /// Binary of a LiveKit server to measure beside.
    #[arg(long, env = "LIVEKIT_SERVER")]
    livekit: Option<PathBuf>,
    /// JSON merged into that server's configuration; `null` takes a key out.
    #[arg(long, default_value = "")]
    livekit_config: String,
    /// Leaves the LiveKit server out of audio scenes, which shortens the run.
    #[arg(long)]
    livekit_video_only: bool,
    /// Used by the program itself: run the clients in this process.
    #[arg(long, hide = true)]
    client: Option<String>,
    /// Used by the program itself: the folder of the server's certificate.
    #[arg(long, hide = true)]
    certificate: Option<PathBuf>,
    /// Used by the program itself: time sealed packets until the input ends.
    #[arg(long, hide = true)]
    sealing: bool,
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    if arguments.sealing {
        return sealing::run();
    }
    match &arguments.client {
        Some(url) => measure::clients(url, &arguments),
        None => lab::run(&arguments),
    }
}
