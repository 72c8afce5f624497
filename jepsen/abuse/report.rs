//! Reports the measurements of abuse scenarios, as a table and as JSON.

use std::fmt::Write as _;
use std::path::Path;

use anyhow::{Context, Result};
use serde::Serialize;

use super::scenario::Scenario;

/// One scenario's measurements.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Measurements {
    pub(super) scenario: Scenario,
    /// Duration of the measurement, in seconds.
    pub(super) seconds: f64,
    /// Longest media gap at a participant, excluding machine stalls and sender pauses.
    pub(super) silence_ms: f64,
    /// Longest media gap, including machine stalls and sender pauses.
    pub(super) silence_with_machine_ms: f64,
    /// Longest time for which the test machine itself stalled, such as a descheduled VM.
    pub(super) stall_ms: f64,
    /// Greatest growth of a node's resident memory.
    pub(super) growth_mb: f64,
    /// Number of room metadata writes that the cluster acknowledged during the scenario.
    pub(super) writes: usize,
    /// Longest interval between acknowledged writes.
    pub(super) write_pause_ms: f64,
    /// Number of participants that joined during the scenario.
    pub(super) newcomers: usize,
    /// Highest join latency.
    pub(super) newcomer_ms: f64,
    /// Highest number of lines logged by one node.
    pub(super) log_lines: usize,
    /// Highest receive rate of a participant's signal connection.
    pub(super) signal_bytes_per_second: f64,
    /// Summary of the attacker's counters.
    pub(super) summary: Vec<String>,
    /// Descriptions of the failed checks.
    pub(super) violations: Vec<String>,
}

impl Measurements {
    /// Formats the result for the terminal.
    pub(super) fn line(&self) -> String {
        let validity = match self.violations.len() {
            0 => "passed".to_owned(),
            count => format!("VIOLATED ({count})"),
        };
        let mut text = format!(
            "{:17} {validity:13} {}",
            self.scenario.name(),
            self.summary.join(", ")
        );
        for violation in &self.violations {
            let _ = write!(text, "\n    {violation}");
        }
        text
    }
}

/// The measurements of all scenarios in one `chaos abuse` run.
#[derive(Debug, Default, Serialize)]
pub(super) struct AbuseReport {
    pub(super) results: Vec<Measurements>,
}

impl AbuseReport {
    pub(super) fn write(&self, path: &Path) -> Result<()> {
        std::fs::write(path, serde_json::to_vec_pretty(self)?)
            .with_context(|| path.display().to_string())
    }

    /// Returns all violations, each labeled with its scenario's name.
    pub(super) fn violations(&self) -> Vec<String> {
        let results = self.results.iter();
        results
            .flat_map(|result| {
                let name = result.scenario.name();
                let violations = result.violations.iter();
                violations.map(move |violation| format!("{name}: {violation}"))
            })
            .collect()
    }

    /// Formats all results as a Markdown table.
    pub(super) fn table(&self) -> String {
        let mut text = String::from(
            "\n| scenario          | media gap, ms    | memory, MB | writes | longest pause, ms | joins, longest ms | log lines | signal, kB/s | result  |\
             \n|-------------------|------------------|------------|--------|-------------------|-------------------|-----------|--------------|----------|\n",
        );
        for result in &self.results {
            let validity = if result.violations.is_empty() {
                "passed"
            } else {
                "VIOLATED"
            };
            let joins = format!("{}, {:.0}", result.newcomers, result.newcomer_ms);
            let _ = writeln!(
                text,
                "| {:17} | {:16.0} | {:10.0} | {:6} | {:17.0} | {joins:>17} | {:9} | {:12.0} | {validity:8} |",
                result.scenario.name(),
                result.silence_ms,
                result.growth_mb,
                result.writes,
                result.write_pause_ms,
                result.log_lines,
                result.signal_bytes_per_second / 1e3,
            );
        }
        text
    }
}
