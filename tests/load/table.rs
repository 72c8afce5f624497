//! Validates benchmark measurements and formats the table that compares the servers.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use crate::measure::Report;
use crate::runner::OURS;
use crate::scenario::{Access, Scenario};

/// Minimum share of the target packet rate that the publisher must reach for a valid measurement.
const SENT_SHARE_MIN: f64 = 0.95;
/// Fraction of packets that the server is expected to forward. A lower fraction prints a warning,
/// but the measurement stays valid.
const FORWARDED_SHARE_MIN: f64 = 0.98;
/// Maximum packet loss ratio of a valid measurement.
const LOST_SHARE_MAX: f64 = 0.001;
/// The CPU core's full speed is taken from this quantile of the AES-GCM calibration timings.
const FAST_SHARE: f64 = 0.2;
/// The summary excludes a measurement if the CPU core ran more than this fraction below its full
/// speed.
const SPEED_CHANGE_MAX: f64 = 0.1;

/// A server's CPU usage in one measurement interval.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cost {
    /// CPU time of the server process.
    pub(crate) cpu: Duration,
    /// Time that the calibration loop needed to encrypt one packet on the server's core, in
    /// nanoseconds.
    pub(crate) calibration_ns: f64,
}

/// The results of one server in one measurement interval.
#[derive(Clone, Debug)]
pub(crate) struct Measurement {
    server: &'static str,
    scenario: Scenario,
    cost: Cost,
    delivered_per_second: f64,
    packet_bytes: f64,
    lost: i64,
    lost_share: f64,
    per_packet_us: f64,
    server_share: f64,
    client_share: f64,
    sent_share: f64,
    forwarded_share: f64,
    latency_us: (u64, u64),
    joined_ms: f64,
}

impl Measurement {
    pub(crate) const HEAD: &str = "server   scene         delivered/s  bytes  lost CPU us/pkt pkt/core-sec  seal ns    server   clients  p50 us   p99 us  join ms";

    pub(crate) fn new(
        server: &'static str,
        scenario: Scenario,
        rate: usize,
        report: &Report,
        cost: Cost,
    ) -> Self {
        let subscribers = scenario.subscribers();
        let delivered = report.delivered.max(1) as f64;
        let intended = scenario.published_rate(rate) * subscribers as f64 * report.seconds;
        Self {
            server,
            scenario,
            cost,
            delivered_per_second: report.delivered as f64 / report.seconds,
            packet_bytes: report.bytes as f64 / delivered,
            lost: report.lost,
            lost_share: report.lost.max(0) as f64 / delivered,
            per_packet_us: cost.cpu.as_secs_f64() * 1e6 / delivered,
            server_share: cost.cpu.as_secs_f64() / report.seconds,
            client_share: report.client_cpu_seconds / report.seconds,
            forwarded_share: delivered / (report.sent.max(1) * subscribers as u64) as f64,
            sent_share: (report.sent * subscribers as u64) as f64 / intended,
            latency_us: (report.latency_us_p50, report.latency_us_p99),
            joined_ms: report.joined_ms_p50,
        }
    }

    fn per_core_second(&self) -> f64 {
        1e6 / self.per_packet_us
    }

    /// Returns the reason why this measurement is invalid, or `None` if it is valid.
    fn invalid_reason(&self) -> Option<String> {
        if self.lost_share > LOST_SHARE_MAX {
            Some(format!("{} packets lost", self.lost))
        } else if self.sent_share < SENT_SHARE_MIN {
            Some(format!(
                "the publisher sent {:.0} % of the target rate",
                self.sent_share * 100.0
            ))
        } else {
            None
        }
    }
}

impl fmt::Display for Measurement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:<9}{:<15}{:>10.0}{:>7.0}{:>6}{:>11.2}{:>13.0}{:>9.0}{:>8.0} %{:>8.0} %{:>8}{:>9}{:>9.0}",
            self.server,
            self.scenario,
            self.delivered_per_second,
            self.packet_bytes,
            self.lost,
            self.per_packet_us,
            self.per_core_second(),
            self.cost.calibration_ns,
            self.server_share * 100.0,
            self.client_share * 100.0,
            self.latency_us.0,
            self.latency_us.1,
            self.joined_ms,
        )?;
        match self.invalid_reason() {
            Some(invalid_reason) => write!(f, "  invalid: {invalid_reason}"),
            None if self.forwarded_share < FORWARDED_SHARE_MIN => write!(
                f,
                "  the server left out {:.0} %",
                100.0 - self.forwarded_share * 100.0
            ),
            None => Ok(()),
        }
    }
}

/// The unit of a table row.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Unit {
    PerSecond,
    Percent,
    Megabytes,
    Kilobytes,
}

impl Unit {
    fn write(self, value: f64) -> String {
        match self {
            Self::PerSecond => format!("{value:.0}"),
            Self::Percent => format!("{value:.2} %"),
            Self::Megabytes => format!("{value:.1} MB"),
            Self::Kilobytes => format!("{value:.1} kB"),
        }
    }
}

/// Identifies one row of the benchmark's summary table.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Row {
    name: String,
    unit: Unit,
}

impl Row {
    pub(crate) fn new(name: &str, unit: Unit) -> Self {
        Self {
            name: name.to_owned(),
            unit,
        }
    }
}

/// The result of one measurement interval, with the CPU core's speed during that interval, if
/// known.
#[derive(Clone, Copy, Debug)]
struct Value {
    value: Option<f64>,
    calibration_ns: Option<f64>,
}

/// All results of a benchmark run, by table row, server and measurement interval.
#[derive(Default)]
pub(crate) struct Table {
    rows: BTreeMap<Row, BTreeMap<&'static str, Vec<Value>>>,
}

impl Table {
    /// Appends a server's next result to `row`. `None` marks an invalid measurement.
    pub(crate) fn add(&mut self, row: Row, server: &'static str, value: Option<f64>) {
        let calibration_ns = None;
        self.push(
            row,
            server,
            Value {
                value,
                calibration_ns,
            },
        );
    }

    pub(crate) fn add_measurement(&mut self, measurement: &Measurement) {
        let count = measurement.scenario.subscribers();
        let what = match measurement.scenario {
            Scenario::Video(_, Access::Udp) => "packets per core-second",
            Scenario::Video(_, Access::Tcp) => "packets per core-second over TCP",
            Scenario::Video(_, Access::Tls) => "packets per core-second over TURN and TLS",
            Scenario::Audio(_) => "lone packets per core-second",
        };
        let value = Value {
            value: measurement
                .invalid_reason()
                .is_none()
                .then(|| measurement.per_core_second()),
            calibration_ns: Some(measurement.cost.calibration_ns),
        };
        let row = Row::new(&format!("{what}, {count} subscribers"), Unit::PerSecond);
        self.push(row, measurement.server, value);
    }

    /// Records a server's resident memory per subscriber or per subscription.
    pub(crate) fn add_memory(
        &mut self,
        what: &str,
        scenario: Scenario,
        server: &'static str,
        bytes: f64,
    ) {
        let row = Row::new(&format!("memory of {what}, {scenario}"), Unit::Kilobytes);
        self.add(row, server, Some(bytes / 1e3));
    }

    fn push(&mut self, row: Row, server: &'static str, value: Value) {
        let servers = self.rows.entry(row).or_default();
        servers.entry(server).or_default().push(value);
    }
}

/// Returns each server's values, excluding those measured while the CPU core was slow. The same
/// speed threshold applies to all servers.
fn counted(servers: &BTreeMap<&'static str, Vec<Value>>) -> BTreeMap<&'static str, Vec<f64>> {
    let speeds = servers.values().flatten();
    let speeds = speeds.filter_map(|value| value.calibration_ns).collect();
    let fast = quantile(speeds, FAST_SHARE);
    let is_fast = |value: &&Value| match (fast, value.calibration_ns) {
        (Some(fast), Some(ns)) => ns <= fast * (1.0 + SPEED_CHANGE_MAX),
        _ => true,
    };
    let values = |all: &Vec<Value>| -> Vec<f64> {
        let fast = all.iter().filter(is_fast);
        fast.filter_map(|value| value.value).collect()
    };
    servers
        .iter()
        .map(|(server, all)| (*server, values(all)))
        .collect()
}

/// Returns the `share` quantile, with linear interpolation.
fn quantile(mut values: Vec<f64>, share: f64) -> Option<f64> {
    values.sort_unstable_by(f64::total_cmp);
    let at = values.len().saturating_sub(1) as f64 * share;
    let below = values.get(at.floor() as usize)?;
    let above = values.get(at.ceil() as usize)?;
    Some(below + (above - below) * at.fract())
}

/// Formats the median and quartiles of the ratios `ours / others` of paired measurements. Skips
/// pairs that were measured at different CPU speeds.
fn ratio(ours: &[Value], others: &[Value]) -> Option<String> {
    let pairs = ours.iter().zip(others).filter_map(|(ours, other)| {
        let speeds = ours.calibration_ns.zip(other.calibration_ns);
        let is_steady = speeds.is_none_or(|(a, b)| a.max(b) <= a.min(b) * (1.0 + SPEED_CHANGE_MAX));
        is_steady.then_some(ours.value? / other.value?)
    });
    let pairs: Vec<f64> = pairs.collect();
    let at = |share| quantile(pairs.clone(), share);
    Some(match pairs[..] {
        [only] => format!("{only:.2}"),
        _ => format!("{:.2} ({:.2} to {:.2})", at(0.5)?, at(0.25)?, at(0.75)?),
    })
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "\nMedians over the turns, without those in which the core was slow. The ratio is this build's figure \
             divided by the other's: median and quartiles over the rounds in which the core kept its speed.\n"
        )?;
        writeln!(f, "| what | server | figure | quartiles | turns | ratio |")?;
        writeln!(f, "|---|---|---|---|---|---|")?;
        for (row, servers) in &self.rows {
            let values = counted(servers);
            let ours = servers.get(OURS);
            for (server, all) in servers {
                let values = &values[server];
                let write = |share| {
                    let value = quantile(values.clone(), share);
                    value.map_or_else(|| "none".to_owned(), |value| row.unit.write(value))
                };
                let ours = if *server == OURS { None } else { ours };
                let ratio = ours.and_then(|ours| ratio(ours, all)).unwrap_or_default();
                writeln!(
                    f,
                    "| {} | {server} | {} | {} to {} | {} of {} | {ratio} |",
                    row.name,
                    write(0.5),
                    write(0.25),
                    write(0.75),
                    values.len(),
                    all.len(),
                )?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runner::{BEFORE, LIVEKIT};

    fn measurement(
        server: &'static str,
        cpu_ms: u64,
        lost: i64,
        calibration_ns: f64,
    ) -> Measurement {
        let report = Report {
            sent: 10_000,
            delivered: 500_000,
            bytes: 600_000_000,
            lost,
            seconds: 10.0,
            client_cpu_seconds: 3.0,
            joined_ms_p50: 1.0,
            latency_us_p50: 1,
            latency_us_p99: 1,
        };
        let cost = Cost {
            cpu: Duration::from_millis(cpu_ms),
            calibration_ns,
        };
        Measurement::new(
            server,
            Scenario::Video(50, Access::Udp),
            50_000,
            &report,
            cost,
        )
    }

    #[test]
    fn load_test_summary_excludes_runs_with_packet_loss_or_an_unusually_slow_cpu() {
        let mut table = Table::default();
        for (before, lost, calibration) in [
            (2_000, 0, 300.0),
            (9_000, 50_000, 300.0),
            (9_000, 0, 500.0),
            (3_000, 0, 310.0),
            (4_000, 0, 305.0),
        ] {
            table.add_measurement(&measurement(OURS, 1_000, 0, 300.0));
            table.add_measurement(&measurement(BEFORE, before, lost, calibration));
        }
        let text = table.to_string();
        let expected = "| before | 166667 | 145833 to 208333 | 3 of 5 | 3.00 (2.50 to 3.50) |";
        assert!(text.contains(expected), "{text}");
        assert!(text.contains("| flotilla | 500000 |"), "{text}");
    }

    #[test]
    fn load_test_result_is_marked_invalid_on_high_packet_loss_or_a_low_publisher_send_rate() {
        assert_eq!(measurement(LIVEKIT, 1_000, 3, 300.0).invalid_reason(), None);
        let lost = measurement(LIVEKIT, 1_000, 5_000, 300.0);
        assert!(lost.to_string().ends_with("5000 packets lost"), "{lost}");
        let mut slow = measurement(LIVEKIT, 1_000, 0, 300.0);
        slow.sent_share = 0.5;
        slow.forwarded_share = 0.9;
        assert!(
            slow.invalid_reason()
                .is_some_and(|invalid_reason| invalid_reason.contains("50 %"))
        );
        slow.sent_share = 1.0;
        assert!(slow.invalid_reason().is_none());
        assert!(slow.to_string().ends_with("left out 10 %"), "{slow}");
    }
}
