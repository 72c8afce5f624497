//! `flotilla-load`: a load generator for Flotilla and for any other LiveKit-compatible server.
//!
//! Its clients are visible participants with real ICE, DTLS and SRTP. See `docs/load-testing.md`.

#![expect(clippy::print_stdout, reason = "prints progress and results")]

mod call;
mod data;
mod html;
mod participant;
mod profile;
mod report;
mod run;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::Parser;

use profile::Profile;

/// Fills rooms with participants that send and receive media, and reports what arrives.
#[derive(Parser)]
#[command(name = "flotilla-load", version)]
struct Arguments {
    /// The kind of rooms: voice, calls, meeting, livestream or flash-crowd.
    profile: String,
    /// The server: ws://, wss://, http:// or https://. Participants take several URLs in turn.
    #[arg(
        long,
        env = "LIVEKIT_URL",
        value_delimiter = ',',
        default_value = "ws://127.0.0.1:7880"
    )]
    url: Vec<String>,
    /// The API key that signs the participants' tokens.
    #[arg(long, env = "LIVEKIT_API_KEY", default_value = "devkey")]
    api_key: String,
    /// The secret of that key.
    #[arg(
        long,
        env = "LIVEKIT_API_SECRET",
        default_value = "secret",
        value_parser = clap::builder::NonEmptyStringValueParser::new(),
        hide_env_values = true
    )]
    api_secret: String,
    /// Number of rooms. The default depends on the profile.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    rooms: Option<u32>,
    /// Participants in each room, publishers included. The default depends on the profile.
    #[arg(long, value_parser = clap::value_parser!(u32).range(2..=100_000))]
    size: Option<u32>,
    /// Bitrate of each video track, in kbit/s. The default depends on the profile.
    #[arg(long, value_parser = clap::value_parser!(u32).range(50..=20_000))]
    video_kbps: Option<u32>,
    /// Joins per second. The default is 20, and all at once for flash-crowd.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    join_rate: Option<u32>,
    /// New calls per second, for the profile calls. The default is 10.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    call_rate: Option<u32>,
    /// Duration of each call in seconds, for the profile calls. The default is 2.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=3_600))]
    call_seconds: Option<u32>,
    /// Reliable messages of 200 bytes that each publisher sends to its room per second.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    message_rate: Option<u32>,
    /// RPCs that each publisher makes to another one per second. Each is three reliable messages.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    rpc_rate: Option<u32>,
    /// Duration of the measurement, which begins when all have joined, or the first calls have ended.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
    /// Path of the reports, without the endings .json and .html.
    #[arg(long, default_value = "flotilla-load")]
    output: PathBuf,
}

fn main() -> ExitCode {
    let arguments = match Arguments::try_parse() {
        Ok(arguments) => arguments,
        // clap's own status, 2, means here that the server does not deliver.
        Err(error) if error.use_stderr() => {
            eprint!("{error}");
            return ExitCode::FAILURE;
        }
        Err(help) => help.exit(),
    };
    match run(&arguments) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("flotilla-load: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: &Arguments) -> Result<ExitCode> {
    let profile = Profile::of(arguments)?;
    let [json, page] = ["json", "html"].map(|ending| arguments.output.with_added_extension(ending));
    let folder = std::path::absolute(&json)?;
    let folder = folder.parent().context("--output names no file")?;
    anyhow::ensure!(
        folder.is_dir(),
        "--output: the folder {} does not exist",
        folder.display()
    );
    flotilla_load::process::raise_open_files();
    let runtime = tokio::runtime::Runtime::new()?;
    let report = runtime.block_on(run::run(arguments, profile))?;
    for (path, text) in [
        (&json, serde_json::to_string_pretty(&report)?),
        (&page, html::render(&report)),
    ] {
        std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))?;
    }
    println!("\n{}", report.outcome.text);
    for (name, value) in report.rows() {
        println!("  {name:<36}{value}");
    }
    println!("Reports: {} and {}", json.display(), page.display());
    runtime.shutdown_background();
    Ok(ExitCode::from(report.outcome.exit_status))
}
