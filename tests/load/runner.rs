//! The controller of `bench-forward`: starts servers and clients, samples the servers' CPU time,
//! and prints the results.

use std::fs;
use std::io::{BufRead as _, BufReader, Lines, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use testkit::process::cpu_ns;
use testkit::token::{KEY, SECRET};

use crate::Arguments;
use crate::calibration::Calibration;
use crate::idle;
use crate::measure::{MORE_TRACKS, Report};
use crate::network::{End, Network, SERVER_ADDRESS, SERVER_CORE};
use crate::scenario::{Access, Scenario};
use crate::table::{Cost, Measurement, Table};

const PORT: u16 = 7880;
const UDP_PORT: u16 = 7882;
pub(crate) const TCP_PORT: u16 = 7881;
pub(crate) const TLS_PORT: u16 = 443;
pub(crate) const DOMAIN: &str = "turn.flotilla.test";
/// Label of this build in the results.
pub(crate) const OURS: &str = "flotilla";
/// Label of the baseline build in the results.
pub(crate) const BEFORE: &str = "before";
/// Label of LiveKit's server in the results.
pub(crate) const LIVEKIT: &str = "livekit";

/// A server process under measurement, killed on drop.
pub(crate) struct Server {
    pub(crate) process: Child,
}

impl Server {
    pub(crate) fn start(network: &Network, kind: &Kind) -> Result<Self> {
        let log = std::env::temp_dir().join(format!("bench-forward-{}.log", kind.name));
        let log = fs::File::create(log)?;
        let process = network
            .command(End::Server, &kind.binary)
            .args(&kind.arguments)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .with_context(|| format!("{} does not start", kind.binary.display()))?;
        Ok(Self { process })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Resident memory of a process.
pub(crate) fn resident_bytes(process: u32) -> Result<u64> {
    let text = fs::read_to_string(format!("/proc/{process}/status"))?;
    let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kilobytes = line.and_then(|line| line.trim().strip_suffix(" kB"));
    let kilobytes: u64 = kilobytes.context("VmRSS")?.parse()?;
    Ok(kilobytes * 1024)
}

/// A server implementation to benchmark, with its binary and configuration.
pub(crate) struct Kind {
    pub(crate) name: &'static str,
    pub(crate) binary: PathBuf,
    pub(crate) arguments: Vec<String>,
    /// Folder of the server's TLS certificate.
    pub(crate) certificate: PathBuf,
}

/// Runs all scenarios and prints the table. Failures are reported after the table, so that other
/// results are not lost.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    ensure!(
        fs::metadata("/proc/self/ns/net").is_ok() && is_root(),
        "bench-forward needs root and network namespaces"
    );
    if arguments.room_rounds > 0 {
        crate::rooms::measure(arguments)?;
    }
    if arguments.rooms_only {
        return Ok(());
    }
    let folder = tempfile::tempdir()?;
    let mut table = Table::default();
    let mut failures = Vec::new();
    println!("{}", Measurement::HEAD);
    for scenario in &arguments.scenes {
        let mut kinds = kinds(arguments, scenario.access(), folder.path())?;
        if arguments.livekit_video_only && matches!(scenario, Scenario::Audio(_)) {
            kinds.retain(|kind| kind.name != LIVEKIT);
        }
        if let Err(error) = measure(arguments, &kinds, *scenario, &mut table) {
            failures.push(format!("{scenario}: {error:#}"));
        }
    }
    let kinds = kinds(arguments, Access::Udp, folder.path())?;
    let builds = kinds.iter().filter(|kind| kind.name != LIVEKIT);
    let builds: Vec<_> = builds.map(|kind| (kind.name, &*kind.binary)).collect();
    if arguments.idle > 0 {
        idle::measure(&mut table, &builds, arguments.idle)?;
    }
    print!("{table}");
    ensure!(
        failures.is_empty(),
        "scenarios failed: {}",
        failures.join("; ")
    );
    Ok(())
}

fn kinds(arguments: &Arguments, access: Access, folder: &Path) -> Result<Vec<Kind>> {
    let mut config = json!({
        "port": PORT,
        "bind_addresses": [SERVER_ADDRESS],
        "keys": { KEY: SECRET },
        "logging": { "level": "info" },
        "rtc": { "udp_port": UDP_PORT, "tcp_port": TCP_PORT, "node_ip": SERVER_ADDRESS },
    });
    if access == Access::Tls {
        config["turn"] = json!({
            "enabled": true,
            "domain": DOMAIN,
            "tls_port": TLS_PORT,
            "allow_restricted_peer_cidrs": ["10.0.0.0/8"],
        });
        merge(
            &mut config["turn"],
            testkit::tls::issue(folder, &format!("DNS:{DOMAIN}"))?,
        );
    }
    let body = config.to_string();
    let own = ["dev", "--bind", SERVER_ADDRESS, "--config-body", &body];
    let flotilla = |name, binary| Kind {
        name,
        binary,
        certificate: folder.to_owned(),
        arguments: own.map(str::to_owned).into(),
    };
    let mut kinds = vec![flotilla(OURS, testkit::cluster::binary()?)];
    // Run the baseline build only in UDP scenarios, because it may not support TCP.
    if let Some(binary) = &arguments.against
        && access == Access::Udp
    {
        kinds.push(flotilla(BEFORE, binary.clone()));
    }
    if let Some(binary) = &arguments.livekit {
        let mut config = config;
        if !arguments.livekit_config.is_empty() {
            let more = serde_json::from_str(&arguments.livekit_config)
                .context("--livekit-config is not a JSON object")?;
            merge(&mut config, more);
        }
        kinds.push(Kind {
            name: LIVEKIT,
            binary: binary.clone(),
            certificate: folder.to_owned(),
            arguments: vec!["--config-body".to_owned(), config.to_string()],
        });
    }
    Ok(kinds)
}

/// Merges `more` recursively into `config`. A `null` removes the key.
fn merge(config: &mut Value, more: Value) {
    match (config, more) {
        (Value::Object(config), Value::Object(more)) => {
            for (key, value) in more {
                if value.is_null() {
                    config.remove(&key);
                } else {
                    merge(config.entry(key).or_insert(Value::Null), value);
                }
            }
        }
        (config, more) => *config = more,
    }
}

/// Starts all servers with their clients, then measures one server at a time, round-robin.
fn measure(
    arguments: &Arguments,
    kinds: &[Kind],
    scenario: Scenario,
    table: &mut Table,
) -> Result<()> {
    let sides = kinds.iter().enumerate();
    let sides = sides.map(|(number, kind)| Side::start(arguments, number, kind, scenario));
    let mut sides: Vec<Side> = sides.collect::<Result<_>>()?;
    // Use one thread per server. Each thread samples its server's memory as soon as that server's
    // clients have joined.
    let joined: Vec<Result<f64>> = std::thread::scope(|scope| {
        let joining = sides
            .iter_mut()
            .map(|side| scope.spawn(|| side.join(scenario)));
        let joining: Vec<_> = joining.collect();
        let joined = joining.into_iter().map(std::thread::ScopedJoinHandle::join);
        joined
            .map(|side| side.unwrap_or_else(|_| bail!("a thread panicked")))
            .collect()
    });
    for (side, bytes) in sides.iter().zip(joined) {
        table.add_memory("a subscriber", scenario, side.name, bytes?);
    }
    for _ in 0..arguments.turns {
        for side in &mut sides {
            let (report, cost) = side.turn()?;
            let measurement = Measurement::new(side.name, scenario, arguments.rate, &report, cost);
            println!("{measurement}");
            table.add_measurement(&measurement);
        }
    }
    for mut side in sides {
        if matches!(scenario, Scenario::Video(_, Access::Udp)) && side.name != LIVEKIT {
            let bytes = side.add_tracks(scenario)?;
            table.add_memory("a further subscription", scenario, side.name, bytes);
        }
        side.finish()?;
    }
    Ok(())
}

/// One of the compared servers, with its client process and network namespaces.
struct Side {
    name: &'static str,
    server: Server,
    client: Child,
    lines: Lines<BufReader<ChildStdout>>,
    /// The network namespaces. The field is last, so that it is dropped after the processes that
    /// run in them.
    _network: Network,
}

impl Side {
    fn start(
        arguments: &Arguments,
        number: usize,
        kind: &Kind,
        scenario: Scenario,
    ) -> Result<Self> {
        let network = Network::new(number, arguments.realtime)?;
        let server = Server::start(&network, kind)?;
        let mut client = network.command(End::Client, &std::env::current_exe()?);
        if arguments.bare {
            client.arg("--bare");
        }
        if arguments.frequent_reports {
            client.arg("--frequent-reports");
        }
        let mut client = client
            .args(["--client", &format!("http://{SERVER_ADDRESS}:{PORT}")])
            .arg("--certificate")
            .arg(&kind.certificate)
            .args(["--scenes", &scenario.to_string()])
            .args(["--rate", &arguments.rate.to_string()])
            .args(["--seconds", &arguments.seconds.to_string()])
            .args(["--warmup-ms", &arguments.warmup_ms.to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        Ok(Self {
            name: kind.name,
            server,
            lines: BufReader::new(client.stdout.take().context("piped")?).lines(),
            client,
            _network: network,
        })
    }

    fn line(&mut self) -> Result<String> {
        let ended = || format!("the clients of {} ended", self.name);
        Ok(self.lines.next().with_context(ended)??)
    }

    fn expect(&mut self, expected: &str) -> Result<()> {
        let line = self.line()?;
        ensure!(line == expected, "{line} instead of {expected}");
        Ok(())
    }

    /// Waits until all subscribers receive media. Returns the server's marginal memory per
    /// subscriber, in bytes.
    fn join(&mut self, scenario: Scenario) -> Result<f64> {
        let line = self.line()?;
        let few: usize = line.strip_prefix("few ").context("few")?.parse()?;
        self.memory_of_each(scenario.subscribers().saturating_sub(few))
    }

    /// Publishes more tracks. Returns the server's memory per new subscription, in bytes.
    fn add_tracks(&mut self, scenario: Scenario) -> Result<f64> {
        self.send_line("more")?;
        self.memory_of_each(scenario.subscribers() * MORE_TRACKS)
    }

    /// Waits until the clients are ready. Returns the growth of the server's resident memory during
    /// the wait, in bytes, divided by `count`.
    fn memory_of_each(&mut self, count: usize) -> Result<f64> {
        let before = resident_bytes(self.server.process.id())?;
        self.expect("ready")?;
        let after = resident_bytes(self.server.process.id())?;
        Ok(after.saturating_sub(before) as f64 / count.max(1) as f64)
    }

    fn send_line(&mut self, line: &str) -> Result<()> {
        let stdin = self.client.stdin.as_mut().context("piped")?;
        Ok(writeln!(stdin, "{line}")?)
    }

    fn turn(&mut self) -> Result<(Report, Cost)> {
        let process = self.server.process.id();
        self.send_line("turn")?;
        self.expect("begin")?;
        let calibration = Calibration::start(SERVER_CORE)?;
        let begin = cpu_ns(process)?;
        self.expect("end")?;
        let end = cpu_ns(process)?;
        let report = serde_json::from_str(&self.line()?)?;
        // This misses the CPU time of threads that exited during the measurement. That is
        // acceptable, because the servers' threads are long-lived.
        let spent = |(thread, ns): (&String, &u64)| {
            ns.saturating_sub(begin.get(thread).copied().unwrap_or(0))
        };
        let cost = Cost {
            cpu: Duration::from_nanos(end.iter().map(spent).sum()),
            calibration_ns: calibration.finish()?,
        };
        Ok((report, cost))
    }

    fn finish(mut self) -> Result<()> {
        drop(self.client.stdin.take());
        let status = self.client.wait()?;
        ensure!(status.success(), "the clients of {} failed", self.name);
        Ok(())
    }
}

impl Drop for Side {
    fn drop(&mut self) {
        let _ = self.client.kill();
        let _ = self.client.wait();
    }
}

fn is_root() -> bool {
    fs::read_to_string("/proc/self/status")
        .is_ok_and(|text| text.lines().any(|line| line.starts_with("Uid:\t0\t")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_merge_combines_nested_objects_recursively() {
        let mut config = json!({ "rtc": { "udp_port": 1, "node_ip": "a" }, "port": 2 });
        merge(
            &mut config,
            json!({ "rtc": { "udp_port": null, "x": { "y": 3 } } }),
        );
        assert_eq!(
            config,
            json!({ "rtc": { "node_ip": "a", "x": { "y": 3 } }, "port": 2 })
        );
    }
}
