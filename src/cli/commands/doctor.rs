//! `flotilla doctor`: tests a deployment from outside, and says what to do about each failure.
//!
//! [`signalling`] follows a client up to its join, [`media`] makes a call on each path, and [`nodes`] uses the admin port.

use std::time::Duration;

use anyhow::anyhow;
use clap::Args;
use flotilla_client::Options;
use flotilla_signal::token::{self, Claims};
use serde_json::json;

use super::admin::{ExitStatus, TlsFiles, emit};
use super::dev::{DEV_KEY, DEV_SECRET};

mod media;
mod nodes;
mod signalling;

/// Timeout for an answer from a port.
const PORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a step with several round trips.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Args)]
pub(super) struct DoctorArgs {
    /// The URL that clients get, such as `wss://rtc.example.org`.
    #[arg(env = "LIVEKIT_URL")]
    url: String,
    /// API key.
    #[arg(long, env = "LIVEKIT_API_KEY", default_value = DEV_KEY)]
    api_key: String,
    /// API secret.
    #[arg(long, env = "LIVEKIT_API_SECRET", hide_env_values = true, default_value = DEV_SECRET)]
    api_secret: String,
    /// The nodes' `admin.token`. With it or with --address, every node is checked too.
    #[arg(long, env = "FLOTILLA_ADMIN_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// Admin address of any node. Defaults to port 7891 of this host.
    #[arg(long, value_name = "HOST:PORT", env = "FLOTILLA_ADMIN_ADDRESS")]
    address: Option<String>,
    #[command(flatten)]
    tls: TlsFiles,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Status {
    Ok,
    Skipped,
    Warning,
    Failed,
}

/// The result of one check.
#[derive(Debug)]
struct Outcome {
    status: Status,
    detail: String,
    /// What to do. Only a warning and a failure have one.
    remedy: Option<String>,
}

impl Outcome {
    fn ok(detail: impl Into<String>) -> Self {
        Self {
            status: Status::Ok,
            detail: detail.into(),
            remedy: None,
        }
    }

    fn skipped(detail: impl Into<String>) -> Self {
        Self {
            status: Status::Skipped,
            ..Self::ok(detail)
        }
    }

    fn failed(detail: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self {
            status: Status::Failed,
            detail: detail.into(),
            remedy: Some(remedy.into()),
        }
    }

    fn warning(detail: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self {
            status: Status::Warning,
            ..Self::failed(detail, remedy)
        }
    }
}

/// One run of the command.
struct Doctor {
    args: DoctorArgs,
    room: String,
    results: Vec<(String, Outcome)>,
}

pub(super) async fn run(args: DoctorArgs) -> anyhow::Result<()> {
    let uri = signalling::parse(&args.url)?;
    let room = format!("flotilla-doctor-{:08x}", rand::random::<u32>());
    let mut doctor = Doctor {
        args,
        room,
        results: Vec::new(),
    };
    match doctor.check_signalling(&uri).await {
        Some(offered) => doctor.check_media(offered).await,
        None => doctor.report("media", Outcome::skipped("it needs a join")),
    }
    doctor.check_nodes().await;
    doctor.finish()
}

impl Doctor {
    fn report(&mut self, name: &str, outcome: Outcome) {
        if !self.args.json {
            let status = match outcome.status {
                Status::Ok => "ok",
                Status::Skipped => "skipped",
                Status::Warning => "WARNING",
                Status::Failed => "FAILED",
            };
            // The server's texts are untrusted.
            let line = |status: &str, name: &str, text: &str| {
                format!(
                    "{status:<8} {name:<15} {}\n",
                    text.replace(char::is_control, " ")
                )
            };
            let remedy = outcome.remedy.as_ref().map(|text| line("", "", text));
            // `finish` reports a failure of the output.
            let _ = emit(&(line(status, name, &outcome.detail) + &remedy.unwrap_or_default()));
        }
        self.results.push((name.to_owned(), outcome));
    }

    /// Reports a check that later ones depend on, and returns its value.
    fn require<T>(&mut self, name: &str, result: Result<(T, Outcome), Outcome>) -> Option<T> {
        let (value, outcome) = result.map_or_else(
            |failure| (None, failure),
            |(value, outcome)| (Some(value), outcome),
        );
        self.report(name, outcome);
        value
    }

    fn finish(&self) -> anyhow::Result<()> {
        let count = |status| {
            self.results
                .iter()
                .filter(|(_, one)| one.status == status)
                .count()
        };
        let failed = count(Status::Failed);
        if self.args.json {
            let checks = self.results.iter().map(|(name, one)| {
                let status = format!("{:?}", one.status).to_lowercase();
                json!({ "name": name, "status": status, "detail": one.detail, "remedy": one.remedy })
            });
            emit(&format!(
                "{:#}\n",
                json!({ "checks": checks.collect::<Vec<_>>() })
            ))?;
        } else {
            emit(&format!(
                "\nFailed: {failed}. Warnings: {}. Passed: {}.\n",
                count(Status::Warning),
                count(Status::Ok)
            ))?;
        }
        if failed > 0 {
            Err(ExitStatus(2).into())
        } else {
            Ok(())
        }
    }

    /// Returns the options of a new participant in the doctor's room.
    fn participant(&self) -> anyhow::Result<Options> {
        let claims: Claims = serde_json::from_value(json!({
            "sub": format!("doctor-{:08x}", rand::random::<u32>()),
            "exp": flotilla_node::clock::wall_clock_ms() / 1000 + 600,
            "video": { "room": self.room, "roomJoin": true, "roomCreate": true },
            // A named agent keeps the automatic ones out of the room.
            "roomConfig": { "agents": [{ "agentName": "flotilla-doctor" }], "maxParticipants": 16 },
        }))?;
        let token = token::create(claims, &self.args.api_key, &self.args.api_secret)?;
        Ok(Options {
            bind: "0.0.0.0:0".to_owned(),
            timeout: STEP_TIMEOUT,
            ..Options::new(&self.args.url, token)
        })
    }
}

async fn within<T, E: Into<anyhow::Error>>(
    limit: Duration,
    step: impl Future<Output = Result<T, E>>,
) -> anyhow::Result<T> {
    match tokio::time::timeout(limit, step).await {
        Ok(result) => result.map_err(Into::into),
        Err(_) => Err(anyhow!("no answer within {} s", limit.as_secs())),
    }
}

fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    let items: Vec<_> = items.into_iter().map(|one| one.to_string()).collect();
    items.join(", ")
}
