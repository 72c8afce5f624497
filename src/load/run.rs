//! Starts the participants, samples the counters each second, and prints the progress.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Result;
use flotilla_client::Reading;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::{JoinHandle, JoinSet};

use crate::Arguments;
use crate::participant::Load;
use crate::profile::{Calls, Profile};
use crate::report::{Outcome, Percentiles, Phase, Report, Sample};

/// Seconds that the measurement waits after the last join, for every track to arrive.
const SETTLE_SECONDS_MAX: u32 = 15;
/// Seconds that it then waits for bandwidth estimates to rise.
const WARM_UP_SECONDS: u32 = 2;
/// Seconds after the measurement within which its messages must arrive.
const DATA_SECONDS_MAX: u32 = 5;
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The cumulative counters at one time.
struct Counters {
    at: Instant,
    cpu: Duration,
    sent: u64,
    frames: u64,
    late: u64,
    received: Reading,
}

impl Counters {
    fn read(load: &Load) -> Self {
        Self {
            at: Instant::now(),
            cpu: flotilla_load::process::cpu_time(std::process::id()).unwrap_or_default(),
            sent: load.sent_packets.load(Ordering::Relaxed),
            frames: load.sent_frames.load(Ordering::Relaxed),
            late: load.late_frames.load(Ordering::Relaxed),
            received: load.tap.read(),
        }
    }
}

struct Sampler {
    load: Arc<Load>,
    ticks: tokio::time::Interval,
    previous: Counters,
    samples: Vec<Sample>,
    /// The latencies of the measurement.
    latencies: Vec<Duration>,
}

impl Sampler {
    /// Waits for the end of the current second, and records it.
    async fn sample(&mut self, phase: Phase) {
        self.ticks.tick().await;
        let before = std::mem::replace(&mut self.previous, Counters::read(&self.load));
        let now = &self.previous;
        let mut events = self.load.events();
        let seconds = (now.at - before.at).as_secs_f64();
        let mut latencies = std::mem::take(&mut events.latencies);
        let cores = std::thread::available_parallelism().map_or(1, usize::from) as f64;
        let sample = Sample {
            second: self.samples.len() + 1,
            phase,
            connected: events.connected,
            failed: events.errors.len(),
            sent_per_second: (now.sent - before.sent) as f64 / seconds,
            received_per_second: (now.received.packets - before.received.packets) as f64 / seconds,
            lost_per_second: (now.received.missing - before.received.missing) as f64 / seconds,
            received_mbps: (now.received.bytes - before.received.bytes) as f64 * 8e-6 / seconds,
            latency_ms: Percentiles::of(&mut latencies),
            generator_cpu_percent: 100.0 * now.cpu.saturating_sub(before.cpu).as_secs_f64()
                / seconds
                / cores,
            late_frames_percent: 100.0 * (now.late - before.late) as f64
                / (now.frames - before.frames).max(1) as f64,
        };
        drop(events);
        println!("{sample}");
        self.samples.push(sample);
        if phase == Phase::Measuring {
            self.latencies.append(&mut latencies);
        }
    }

    async fn run(&mut self, seconds: u32, participants: &JoinHandle<()>) {
        let calls = self.load.profile.calls;
        if calls.is_none() {
            self.await_joins().await;
        }
        let warm_up = calls.map_or(WARM_UP_SECONDS, Calls::warm_up_seconds);
        for (phase, seconds) in [(Phase::WarmUp, warm_up), (Phase::Measuring, seconds)] {
            self.load.events().is_measuring = phase == Phase::Measuring;
            for _ in 0..seconds {
                self.sample(phase).await;
            }
        }
        self.load.events().is_measuring = false;
        for _ in 0..DATA_SECONDS_MAX {
            if self.load.events().has_all_data() {
                break;
            }
            self.sample(Phase::Ending).await;
        }
        while calls.is_some() && !participants.is_finished() {
            self.sample(Phase::Ending).await;
        }
    }

    async fn await_joins(&mut self) {
        let load = self.load.clone();
        let total = self.load.profile.participants();
        let is_pending = |done: fn(&crate::participant::Events) -> u64| {
            let events = load.events();
            done(&events) + (events.errors.len() as u64) < total
        };
        while is_pending(|events| events.connected) {
            self.sample(Phase::Joining).await;
        }
        for _ in (0..SETTLE_SECONDS_MAX).take_while(|_| is_pending(|events| events.complete)) {
            self.sample(Phase::Joining).await;
        }
    }
}

/// Starts each participant or call at its time. Ends when all have left.
async fn start_participants(load: Arc<Load>) {
    let start = tokio::time::Instant::now();
    let mut participants = JoinSet::new();
    let profile = &load.profile;
    let (count, rate) = match profile.calls {
        Some(calls) => (profile.rooms.into(), Some(calls.per_second)),
        None => (profile.participants(), profile.join_rate),
    };
    for number in 0..count {
        if let Some(rate) = rate {
            let delay = Duration::from_secs_f64(number as f64 / f64::from(rate));
            tokio::time::sleep_until(start + delay).await;
        }
        if *load.stop.borrow() {
            break;
        }
        match profile.calls {
            Some(calls) => participants.spawn(load.clone().call(calls, number)),
            None => participants.spawn(load.clone().participate(number)),
        };
        while participants.try_join_next().is_some() {}
    }
    participants.join_all().await;
}

pub(crate) async fn run(arguments: &Arguments, profile: Profile) -> Result<Report> {
    let load = Arc::new(Load::new(arguments, profile).await?);
    load.probe().await?;
    let Profile {
        name, rooms, size, ..
    } = &load.profile;
    println!("{name}: {rooms} × {size} participants\n{}", Sample::HEAD);
    let participants = tokio::spawn(start_participants(load.clone()));
    let second = Duration::from_secs(1);
    let mut sampler = Sampler {
        load: load.clone(),
        ticks: tokio::time::interval_at(tokio::time::Instant::now() + second, second),
        previous: Counters::read(&load),
        samples: Vec::new(),
        latencies: Vec::new(),
    };
    (sampler.ticks).set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut terminate = signal(SignalKind::terminate())?;
    let is_complete = tokio::select! {
        () = sampler.run(arguments.seconds, &participants) => true,
        _ = tokio::signal::ctrl_c() => false,
        _ = terminate.recv() => false,
    };
    let mut report = Report::new(
        &load.profile,
        sampler.samples,
        &mut sampler.latencies,
        &mut load.events(),
    );
    if !is_complete {
        report.outcome = Outcome::INTERRUPTED;
    }
    load.stop.send_replace(true);
    let _ = tokio::time::timeout(LEAVE_TIMEOUT, participants).await;
    Ok(report)
}
