//! The figures of a run, and its outcome.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::Serialize;

use crate::data::Deliveries;
use crate::participant::Events;
use crate::profile::Profile;

/// The generator is the bottleneck above this share of its cores.
const CPU_PERCENT_MAX: f64 = 85.0;
/// The generator is also the bottleneck if it sends this share of its frames late.
const LATE_PERCENT_MAX: f64 = 2.0;
/// A server keeps up if this share of the packets arrives.
const DELIVERED_PERCENT_MIN: f64 = 99.0;
/// A server sustains a rate of calls only if 99 % have media this soon. Otherwise a queue is growing.
const CALL_SETUP_MS_MAX: f64 = 3000.0;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Phase {
    Joining,
    WarmUp,
    Measuring,
    Ending,
}

/// The median and the 99th percentile, in milliseconds. Both are 0 without values.
#[derive(Clone, Copy, Default, Debug, Serialize)]
pub(crate) struct Percentiles {
    pub(crate) p50: f64,
    pub(crate) p99: f64,
}

impl Percentiles {
    pub(crate) fn of(times: &mut [Duration]) -> Self {
        times.sort_unstable();
        let at = |percent: usize| {
            let time = times.get(times.len() * percent / 100);
            time.map_or(0.0, |time| time.as_secs_f64() * 1000.0)
        };
        Self {
            p50: at(50),
            p99: at(99),
        }
    }
}

impl fmt::Display for Percentiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.p99 == 0.0 {
            return f.pad("- / -");
        }
        f.pad(&format!("{:.1} / {:.1}", self.p50, self.p99))
    }
}

/// The messages or the RPCs of the measurement.
#[derive(Debug, Serialize)]
struct DataReport {
    expected: usize,
    arrived: usize,
    delay_ms: Percentiles,
}

impl DataReport {
    fn of(deliveries: &mut Deliveries) -> Option<Self> {
        (deliveries.expected > 0).then(|| Self {
            expected: deliveries.expected,
            arrived: deliveries.times.len(),
            delay_ms: Percentiles::of(&mut deliveries.times),
        })
    }
}

/// One second of a run.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Sample {
    pub(crate) second: usize,
    pub(crate) phase: Phase,
    pub(crate) connected: u64,
    pub(crate) failed: usize,
    pub(crate) sent_per_second: f64,
    pub(crate) received_per_second: f64,
    /// Gaps in the received sequence numbers.
    pub(crate) lost_per_second: f64,
    pub(crate) received_mbps: f64,
    pub(crate) latency_ms: Percentiles,
    pub(crate) generator_cpu_percent: f64,
    pub(crate) late_frames_percent: f64,
}

impl Sample {
    pub(crate) const HEAD: &str = "    s  phase      connected  failed    sent/s  received/s  lost/s  Mbit/s  latency p50 / p99, ms  own CPU";
}

impl fmt::Display for Sample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let phase = match self.phase {
            Phase::Joining => "joining",
            Phase::WarmUp => "warm-up",
            Phase::Measuring => "measuring",
            Phase::Ending => "ending",
        };
        write!(
            f,
            "{:>5}  {phase:<9}  {:>9}  {:>6}  {:>8.0}  {:>10.0}  {:>6.0}  {:>6.1}  {:>21}  {:>5.0} %",
            self.second,
            self.connected,
            self.failed,
            self.sent_per_second,
            self.received_per_second,
            self.lost_per_second,
            self.received_mbps,
            self.latency_ms,
            self.generator_cpu_percent,
        )
    }
}

/// What a run says about the server.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub(crate) struct Outcome {
    pub(crate) name: &'static str,
    pub(crate) text: &'static str,
    pub(crate) exit_status: u8,
}

/// The result of a run. Rates are means of the measurement.
#[derive(Debug, Serialize)]
pub(crate) struct Report {
    pub(crate) outcome: Outcome,
    pub(crate) profile: Profile,
    /// Participants that have received a packet of each of their tracks.
    complete: u64,
    calls_begun: u32,
    calls_completed: u32,
    /// Each error, with the number of participants that had it.
    errors: BTreeMap<String, usize>,
    received_per_second: f64,
    received_mbps: f64,
    /// Received packets against those that the publishers' packets should have caused.
    delivered_percent: f64,
    latency_ms: Percentiles,
    join_ms: Percentiles,
    first_packet_ms: Percentiles,
    /// Time until a caller saw a change of its agent's attribute.
    change_ms: Percentiles,
    messages: Option<DataReport>,
    rpcs: Option<DataReport>,
    generator_cpu_percent: f64,
    late_frames_percent: f64,
    pub(crate) samples: Vec<Sample>,
}

impl Report {
    pub(crate) fn new(
        profile: &Profile,
        samples: Vec<Sample>,
        latencies: &mut [Duration],
        events: &mut Events,
    ) -> Self {
        let mean = |of: fn(&Sample) -> f64| {
            let measured = || samples.iter().filter(|one| one.phase == Phase::Measuring);
            measured().map(of).fold(0.0, |sum, one| sum + one) / measured().count().max(1) as f64
        };
        let received = mean(|one| one.received_per_second);
        let expected = mean(|one| one.sent_per_second) * f64::from(profile.size - 1);
        // Padding and retransmissions count as received, so gaps limit the figure too.
        let without_gaps =
            received / (received + mean(|one| one.lost_per_second).max(0.0)).max(1.0);
        // A participant that has failed sends nothing, so `expected` misses its packets.
        let present = mean(|one| one.connected as f64) / profile.participants() as f64;
        // A caller also sends before its agent has subscribed, so only gaps count.
        let of_expected = if profile.calls.is_some() {
            1.0
        } else {
            present * received / expected.max(1.0)
        };
        let delivered_percent = 100.0 * without_gaps.min(of_expected);
        let generator_cpu_percent = mean(|one| one.generator_cpu_percent);
        let late_frames_percent = mean(|one| one.late_frames_percent);
        let mut errors = BTreeMap::new();
        for error in &events.errors {
            *errors.entry(error.clone()).or_default() += 1;
        }
        let first_packet_ms = Percentiles::of(&mut events.first_packet_times);
        let is_served = errors.is_empty()
            && events.has_all_data()
            && events.complete == profile.participants()
            && (profile.calls.is_none() || first_packet_ms.p99 <= CALL_SETUP_MS_MAX);
        Self {
            outcome: Outcome::of(
                generator_cpu_percent > CPU_PERCENT_MAX || late_frames_percent > LATE_PERCENT_MAX,
                is_served && delivered_percent >= DELIVERED_PERCENT_MIN,
            ),
            profile: profile.clone(),
            complete: events.complete,
            calls_begun: events.calls_begun,
            calls_completed: events.calls_completed,
            errors,
            received_per_second: received,
            received_mbps: mean(|one| one.received_mbps),
            delivered_percent,
            latency_ms: Percentiles::of(latencies),
            join_ms: Percentiles::of(&mut events.join_times),
            first_packet_ms,
            change_ms: Percentiles::of(&mut events.change_times),
            messages: DataReport::of(&mut events.messages),
            rpcs: DataReport::of(&mut events.rpcs),
            generator_cpu_percent,
            late_frames_percent,
            samples,
        }
    }

    /// Returns the summary as names and values.
    pub(crate) fn rows(&self) -> Vec<(&'static str, String)> {
        let mut rows = vec![
            (
                "participants with all their tracks",
                format!("{} of {}", self.complete, self.profile.participants()),
            ),
            (
                "received",
                format!(
                    "{:.0} packets/s, {:.1} Mbit/s",
                    self.received_per_second, self.received_mbps
                ),
            ),
            (
                "packets delivered",
                format!("{:.2} %", self.delivered_percent),
            ),
            ("latency, p50 / p99", format!("{} ms", self.latency_ms)),
            ("join, p50 / p99", format!("{} ms", self.join_ms)),
            (
                "first packet, p50 / p99",
                format!("{} ms", self.first_packet_ms),
            ),
            (
                "generator's CPU",
                format!("{:.0} % of its cores", self.generator_cpu_percent),
            ),
            (
                "frames that it sent late",
                format!("{:.1} %", self.late_frames_percent),
            ),
        ];
        if let Some(calls) = self.profile.calls {
            let failed: usize = self.errors.values().sum();
            rows[0] = (
                "calls",
                format!(
                    "{} a second: {} begun, {} completed, {failed} failed",
                    calls.per_second, self.calls_begun, self.calls_completed
                ),
            );
            rows.push((
                "attribute change, p50 / p99",
                format!("{} ms", self.change_ms),
            ));
        }
        for (name, data) in [
            ("messages; delay, p50 / p99", &self.messages),
            ("RPCs; round trip, p50 / p99", &self.rpcs),
        ] {
            rows.extend(data.iter().map(|data| {
                (
                    name,
                    format!(
                        "{} of {}; {} ms",
                        data.arrived, data.expected, data.delay_ms
                    ),
                )
            }));
        }
        let errors = self.errors.iter();
        rows.extend(errors.map(|(error, count)| ("error", format!("{count} × {error}"))));
        rows
    }
}

impl Outcome {
    pub(crate) const INTERRUPTED: Self = Self {
        name: "interrupted",
        text: "The run was interrupted. These figures cover only what was measured until then.",
        exit_status: 1,
    };

    const fn of(is_saturated: bool, is_delivered: bool) -> Self {
        let (name, text, exit_status) = match (is_saturated, is_delivered) {
            (true, _) => (
                "generator_saturated",
                "The load generator is the bottleneck, so these figures do not describe the server. Use less load, or more machines.",
                3,
            ),
            (_, true) => ("delivered", "The server delivers this load.", 0),
            _ => (
                "not_delivered",
                "The server or the network does not deliver this load.",
                2,
            ),
        };
        Self {
            name,
            text,
            exit_status,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the outcome of one call of two, with 100 packets sent in its one second.
    fn outcome(change: impl Fn(&mut Sample, &mut Events)) -> &'static str {
        let profile = Profile {
            name: "voice".into(),
            rooms: 1,
            size: 2,
            publishers: 2,
            video_kbps: None,
            join_rate: None,
            calls: None,
            message_rate: None,
            rpc_rate: None,
        };
        let mut sample = Sample {
            second: 1,
            phase: Phase::Measuring,
            connected: 2,
            failed: 0,
            sent_per_second: 100.0,
            received_per_second: 100.0,
            lost_per_second: 0.0,
            received_mbps: 0.1,
            latency_ms: Percentiles::default(),
            generator_cpu_percent: 10.0,
            late_frames_percent: 0.0,
        };
        let mut events = Events {
            complete: 2,
            ..Events::default()
        };
        change(&mut sample, &mut events);
        Report::new(&profile, vec![sample], &mut [], &mut events)
            .outcome
            .name
    }

    #[test]
    fn outcome_blames_the_generator_before_the_server() {
        assert_eq!(outcome(|_, _| {}), "delivered");
        assert_eq!(
            outcome(|one, _| one.received_per_second = 95.0),
            "not_delivered"
        );
        assert_eq!(outcome(|one, _| one.lost_per_second = 5.0), "not_delivered");
        assert_eq!(outcome(|_, events| events.complete = 1), "not_delivered");
        assert_eq!(outcome(|one, _| one.connected = 1), "not_delivered");
        assert_eq!(
            outcome(|_, events| events.messages.expected = 1),
            "not_delivered"
        );
        let is_late = |one: &mut Sample, _: &mut Events| {
            one.late_frames_percent = 10.0;
            one.received_per_second = 50.0;
        };
        assert_eq!(outcome(is_late), "generator_saturated");
    }
}
