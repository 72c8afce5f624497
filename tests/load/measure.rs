//! The client side of `bench-forward`: one publisher, N subscribers, every packet counted.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use flotilla_media::framing::Framing;
use futures_util::StreamExt as _;
use serde::{Deserialize, Serialize};
use serde_json::json;
use testkit::client::{Client, Options, Sender, Tap};
use testkit::tunnel::Tunnel;
use testkit::{synthetic, token};
use tokio::time::MissedTickBehavior;

use crate::Arguments;
use crate::network::{CLIENT_ADDRESS, SERVER_ADDRESS};
use crate::runner::{DOMAIN, TCP_PORT, TLS_PORT};
use crate::scenario::{Access, Scenario};

/// Maximum number of concurrent joins.
const JOINS: usize = 8;
/// Timeout for all subscribers to receive their first packets.
const START_MAX: Duration = Duration::from_secs(120);
/// One in this many subscribers joins before the server's baseline memory is sampled. Measuring
/// growth from that baseline excludes fixed costs.
const FIRST_SHARE: usize = 10;
/// The publisher divides its frame rate by this factor between measurements.
const THROTTLE_FACTOR: u32 = 10;
/// Number of tracks added at the end, to measure the memory per subscription.
pub(crate) const MORE_TRACKS: usize = 4;
/// Delay between the first subscribers' joins and the baseline memory sample.
const BASELINE_DELAY: Duration = Duration::from_secs(1);

/// The clients' results for one measurement interval.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Report {
    /// Packets that the publisher sent.
    pub(crate) sent: u64,
    /// Packets that arrived, all subscribers together.
    pub(crate) delivered: u64,
    /// Total size of the delivered datagrams, in bytes.
    pub(crate) bytes: u64,
    /// Packets that did not arrive.
    pub(crate) lost: i64,
    /// Duration of the measurement.
    pub(crate) seconds: f64,
    /// CPU time used by the publisher and all subscribers.
    pub(crate) client_cpu_seconds: f64,
    /// Median time to join and establish the transport.
    pub(crate) joined_ms_p50: f64,
    /// Median latency of sampled packets, from the publisher's write to decryption at the
    /// subscriber.
    pub(crate) latency_us_p50: u64,
    /// 99th percentile of the publisher-to-subscriber latency.
    pub(crate) latency_us_p99: u64,
}

/// Runs the benchmark's clients, controlled through standard input and output.
///
/// Prints `few N` after the first N subscribers, and `ready` when all receive media. The input line
/// `more` adds [`MORE_TRACKS`] tracks and prints `ready`. Any other line runs one measurement and
/// prints `begin`, `end` and a report. The publisher is throttled between measurements.
pub(crate) fn clients(url: &str, arguments: &Arguments) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(run(url, arguments))
}

/// Settings and counters shared by all clients.
struct Load {
    url: String,
    is_bare: bool,
    tap: Arc<Tap>,
    tunnel: Option<Tunnel>,
}

fn options(load: &Load, identity: &str, publishes: bool) -> Options {
    // Hide the subscribers, because announcing them to each other has quadratic cost.
    let grants = json!({ "hidden": !publishes, "canPublish": publishes });
    let mut options = Options::new(&load.url, token::join("load", identity, &grants));
    options.bind = format!("{CLIENT_ADDRESS}:0");
    options.feedback = !load.is_bare;
    options.publishes = publishes;
    options.tap = Some(load.tap.clone());
    options.tunnel = if publishes { None } else { load.tunnel.clone() };
    options.timeout = Duration::from_secs(60);
    options
}

fn tunnel(access: Access, arguments: &Arguments) -> Result<Option<Tunnel>> {
    let server: std::net::IpAddr = SERVER_ADDRESS.parse()?;
    Ok(match access {
        Access::Udp => None,
        Access::Tcp => Some(Tunnel::new((server, TCP_PORT).into(), Framing::Ice)),
        Access::Tls => {
            let folder = arguments.certificate.as_ref().context("--certificate")?;
            let tls = Some((testkit::tls::client(folder)?, DOMAIN.to_owned()));
            Some(Tunnel {
                tls,
                ..Tunnel::new((server, TLS_PORT).into(), Framing::Turn)
            })
        }
    })
}

async fn run(url: &str, arguments: &Arguments) -> Result<()> {
    let scenario = *arguments.scenes.first().context("a scenario")?;
    let count = scenario.subscribers();
    reachable(url).await?;
    let load = Load {
        url: url.to_owned(),
        is_bare: arguments.bare,
        tap: Arc::new(Tap::new(arguments.frequent_reports)),
        tunnel: tunnel(scenario.access(), arguments)?,
    };
    let tap = &load.tap;
    let publisher = Client::connect(options(&load, "publisher", true)).await?;
    let (_, sender) = publisher.publish("load", scenario.mime()).await?;
    let sent = Arc::new(AtomicU64::new(0));
    let rate = scenario.published_rate(arguments.rate);
    let throttled = Arc::new(AtomicBool::new(false));
    let sending = tokio::spawn(publish(
        scenario,
        sender,
        rate,
        throttled.clone(),
        sent.clone(),
    ));

    let running = Arc::new(AtomicU64::new(0));
    let (latencies, mut samples) = tokio::sync::mpsc::channel(1 << 16);
    let few = count.div_ceil(FIRST_SHARE);
    let mut joins = Vec::new();
    for numbers in [0..few, few..count] {
        let wanted = numbers.end as u64;
        let mut joining = futures_util::stream::iter(numbers)
            .map(|number| join(&load, number))
            .buffer_unordered(JOINS);
        while let Some(joined) = joining.next().await {
            let (client, took) = joined?;
            joins.push(took);
            let running = running.clone();
            let latencies = latencies.clone();
            tokio::spawn(receive(client, running, latencies));
        }
        all_receive(&running, wanted).await?;
        if wanted == few as u64 {
            tokio::time::sleep(BASELINE_DELAY).await;
            print_line(&format!("few {few}"));
        }
    }
    joins.sort_unstable();
    let joined_ms_p50 = joins[joins.len() / 2].as_secs_f64() * 1000.0;
    print_line("ready");
    let (turn, mut turns) = tokio::sync::mpsc::channel(1);
    std::thread::spawn(move || {
        let mut lines = std::io::stdin().lines();
        while let Some(Ok(line)) = lines.next()
            && turn.blocking_send(line).is_ok()
        {}
    });
    loop {
        throttled.store(true, Ordering::Relaxed);
        let Some(line) = turns.recv().await else {
            return Ok(());
        };
        if line == "more" {
            for tracks in 2..=1 + MORE_TRACKS {
                let (_, sender) = publisher.publish("more", scenario.mime()).await?;
                tokio::spawn(publish(
                    scenario,
                    sender,
                    rate,
                    throttled.clone(),
                    Arc::default(),
                ));
                all_receive(&running, (count * tracks) as u64).await?;
            }
            print_line("ready");
            continue;
        }
        throttled.store(false, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(arguments.warmup_ms)).await;
        while samples.try_recv().is_ok() {}
        let before = tap.read();
        let sent_before = sent.load(Ordering::Relaxed);
        let cpu_before = cpu()?;
        let started = Instant::now();
        print_line("begin");
        tokio::time::sleep(Duration::from_secs(arguments.seconds)).await;
        print_line("end");
        let seconds = started.elapsed().as_secs_f64();
        let after = tap.read();
        let cpu_after = cpu()?;
        let sent = sent.load(Ordering::Relaxed) - sent_before;
        ensure!(!sending.is_finished(), "the publisher stopped");
        ensure!(
            running.load(Ordering::Relaxed) == count as u64,
            "a subscriber was disconnected"
        );
        let mut latencies = Vec::new();
        while let Ok(sample) = samples.try_recv() {
            latencies.push(sample);
        }
        latencies.sort_unstable();
        let at = |share: usize| latencies.get(latencies.len() * share / 100).copied();
        let (Some(p50), Some(p99)) = (at(50), at(99)) else {
            bail!("no packet could be decrypted");
        };
        let report = Report {
            sent,
            delivered: after.packets - before.packets,
            bytes: after.bytes - before.bytes,
            lost: after.missing - before.missing,
            seconds,
            client_cpu_seconds: cpu_after - cpu_before,
            joined_ms_p50,
            latency_us_p50: p50,
            latency_us_p99: p99,
        };
        print_line(&serde_json::to_string(&report)?);
    }
}

/// Waits until `wanted` subscriptions have each received a packet.
async fn all_receive(running: &AtomicU64, wanted: u64) -> Result<()> {
    let deadline = Instant::now() + START_MAX;
    loop {
        let running = running.load(Ordering::Relaxed);
        if running >= wanted {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "only {running} of {wanted} subscriptions receive"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn join(load: &Load, number: usize) -> Result<(Client, Duration)> {
    let started = Instant::now();
    let client = Client::connect(options(load, &format!("s{number}"), false))
        .await
        .with_context(|| format!("subscriber {number}"))?;
    Ok((client, started.elapsed()))
}

/// Sends one burst of packets per frame. While throttled, sends only enough frames to keep the
/// track alive.
async fn publish(
    scenario: Scenario,
    sender: Sender,
    packets_per_second: f64,
    throttled: Arc<AtomicBool>,
    sent: Arc<AtomicU64>,
) -> Result<()> {
    let burst = scenario.burst();
    let period = Duration::from_secs_f64(burst as f64 / packets_per_second);
    let ticks = (period.as_secs_f64() * scenario.clock_rate()) as u32;
    let mut tick = tokio::time::interval(period);
    // Skip missed ticks, because catching up would create unrealistically large bursts. The report
    // shows if the send rate fell below its target.
    tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
    for frame in 0_u32.. {
        tick.tick().await;
        if throttled.load(Ordering::Relaxed) && frame % THROTTLE_FACTOR != 0 {
            continue;
        }
        let picture = (frame & 0x7fff) as u16;
        for part in 0..burst {
            let mut payload = synthetic::payload(scenario.payload_len());
            if matches!(scenario, Scenario::Video(..)) {
                // Every frame is a key frame, so subscribers can start at once.
                synthetic::describe_vp8(&mut payload, picture, part == 0, true);
            }
            let timestamp = frame.wrapping_mul(ticks);
            sender
                .write(timestamp, part == burst - 1, payload.into())
                .await?;
            sent.fetch_add(1, Ordering::Relaxed);
        }
    }
    Ok(())
}

/// Counts a subscriber's active tracks and reports the latency of sampled packets.
async fn receive(
    mut client: Client,
    running: Arc<AtomicU64>,
    latencies: tokio::sync::mpsc::Sender<u64>,
) {
    let mut tracks = HashSet::new();
    while let Some(packet) = client.packets.recv().await {
        if tracks.insert(packet.track) {
            running.fetch_add(1, Ordering::Relaxed);
        }
        if let Some(age) = synthetic::age(&packet.payload) {
            let _ = latencies.try_send(age.as_micros() as u64);
        }
    }
    running.fetch_sub(tracks.len() as u64, Ordering::Relaxed);
}

/// Returns the CPU time of this process so far, in seconds.
fn cpu() -> Result<f64> {
    Ok(testkit::process::cpu_time(std::process::id())?.as_secs_f64())
}

async fn reachable(url: &str) -> Result<()> {
    let host = url.trim_start_matches("http://");
    let deadline = Instant::now() + Duration::from_secs(30);
    while tokio::net::TcpStream::connect(host).await.is_err() {
        ensure!(Instant::now() < deadline, "{url} does not answer");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

#[expect(clippy::print_stdout, reason = "the parent process reads these lines")]
fn print_line(line: &str) {
    println!("{line}");
}
