//! Renders a run as Markdown: statistics, checker results and faults.

use std::fmt::Write as _;

use super::table;
use crate::run::executor::Outcome;
use crate::run::timeline::Outcome as Installation;

/// Renders the Markdown report.
pub(crate) fn of(outcome: &Outcome) -> String {
    let plan = &outcome.plan;
    let mut text = format!(
        "# Run {}\n\nSeed {}, {} nodes, {} faults planned, {:.0} s; {:.0} operations per second before the first \
         fault. Reproduce with `chaos run --plan plan.json`.\n\n",
        plan.name,
        plan.seed,
        plan.nodes,
        plan.steps().count(),
        outcome.lasted_s,
        outcome.baseline_rate
    );
    text.push_str(&table::markdown(&table::rows(&[outcome])));
    text.push_str("\n| checker | checked | violations | undecided |\n|---|---|---|---|\n");
    for result in &outcome.results {
        let _ = writeln!(
            text,
            "| {} | {} | {} | {} |",
            result.checker,
            result.summary,
            result.count,
            result.undecided.len()
        );
    }
    for result in &outcome.results {
        for violation in &result.violations {
            let _ = writeln!(text, "\n- **violated** ({}): {violation}", result.checker);
        }
        for undecided in &result.undecided {
            let _ = writeln!(text, "\n- undecided ({}): {undecided}", result.checker);
        }
    }
    text.push_str("\n| fault | for, s | recovery time, s | remarks |\n|---|---|---|---|\n");
    for fault in &outcome.faults {
        let seconds = |from: u64, to: u64| to.saturating_sub(from) as f64 / 1e9;
        let mut remarks = fault.remarks.clone();
        match &fault.outcome {
            Installation::Installed => {}
            Installation::Missing(why) => remarks.push(format!("not covered: {why}")),
            Installation::Indeterminate(why) => {
                remarks.push(format!("injection unconfirmed: {why}"))
            }
        }
        let _ = writeln!(
            text,
            "| {} | {:.2} | {:.2} | {} |",
            fault.description,
            seconds(fault.at, fault.healed),
            seconds(fault.healed, fault.recovered),
            remarks.join("; ").replace('|', "\\|")
        );
    }
    for (error, times) in &outcome.errors {
        let _ = writeln!(text, "\n- logged as an error, {times} times: {error}");
    }
    for fault in &outcome.not_covered {
        let _ = writeln!(text, "\n- not covered here: {fault}");
    }
    text
}
