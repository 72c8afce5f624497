//! The table of `chaos matrix`: how often each kind of fault was injected, and for
//! how long writes and media stopped.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use serde::{Deserialize, Serialize};

use crate::nemesis::FaultClass;
use crate::run::executor::Outcome;
use crate::run::timeline::{Outcome as Installation, Percentiles};

/// Aggregated results for one fault class and one cluster size.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(crate) struct Row {
    pub(crate) fault: String,
    pub(crate) nodes: u64,
    /// Number of times that the fault was injected successfully.
    pub(crate) n: usize,
    /// Number of fault injections that failed and may have taken partial effect.
    pub(crate) indeterminate: usize,
    /// The reason why the fault could not be injected.
    pub(crate) missing: Option<String>,
    /// Longest time without an acknowledged write, in milliseconds, from the fault to the recovery.
    pub(crate) unavailable: Percentiles,
    /// Milliseconds from the end of the fault until every node serves reads and writes again.
    pub(crate) recovery: Percentiles,
    /// Longest gap in each test RTP stream, minus the packet interval, in milliseconds.
    pub(crate) media: Percentiles,
    /// Number of violations in the runs that included this fault.
    pub(crate) violations: usize,
}

/// Aggregates runs by fault class and cluster size. Overlapping faults share one row.
pub(crate) fn rows(outcomes: &[&Outcome]) -> Vec<Row> {
    let mut found: BTreeMap<(Option<FaultClass>, u64), Group> = BTreeMap::new();
    for outcome in outcomes {
        let violations: usize = outcome.results.iter().map(|one| one.count).sum();
        let mut keys = Vec::new();
        for (fault, gaps) in outcome.faults.iter().zip(&outcome.gaps_ms) {
            let key = ((!fault.combined).then_some(fault.class), outcome.plan.nodes);
            let group = found.entry(key).or_default();
            keys.push(key);
            match &fault.outcome {
                Installation::Installed => {
                    group
                        .unavailable
                        .push(fault.unavailable_ns(&outcome.operations) as f64 / 1e6);
                    let recovery = fault.recovered.saturating_sub(fault.healed);
                    group.recovery.push(recovery as f64 / 1e6);
                    group.media.extend(gaps);
                }
                Installation::Missing(why) => group.missing = Some(why.clone()),
                Installation::Indeterminate(_) => group.indeterminate += 1,
            }
        }
        keys.sort_unstable();
        keys.dedup();
        for key in keys {
            found.entry(key).or_default().violations += violations;
        }
    }
    found
        .into_iter()
        .map(|((class, nodes), group)| Row {
            fault: class.map_or_else(|| "combined".to_owned(), FaultClass::name),
            nodes,
            n: group.unavailable.len(),
            indeterminate: group.indeterminate,
            missing: if group.unavailable.is_empty() {
                group.missing
            } else {
                None
            },
            unavailable: Percentiles::of(group.unavailable),
            recovery: Percentiles::of(group.recovery),
            media: Percentiles::of(group.media),
            violations: group.violations,
        })
        .collect()
}

#[derive(Default)]
struct Group {
    unavailable: Vec<f64>,
    recovery: Vec<f64>,
    media: Vec<f64>,
    missing: Option<String>,
    indeterminate: usize,
    violations: usize,
}

fn percentiles(percentiles: Percentiles) -> String {
    format!(
        "{:.0} / {:.0} / {:.0}",
        percentiles.p50, percentiles.p99, percentiles.max
    )
}

/// Formats the rows as Markdown.
pub(crate) fn markdown(rows: &[Row]) -> String {
    let mut text = String::from(
        "| fault | nodes | n | no write acknowledged, ms (p50 / p99 / max) | recovery time, ms | media gap, ms \
         (n streams) | violations |\n|---|---|---|---|---|---|---|\n",
    );
    for row in rows {
        let _ = match &row.missing {
            Some(why) => writeln!(
                text,
                "| {} | {} | **not covered** | {why} | | | |",
                row.fault, row.nodes
            ),
            None => writeln!(
                text,
                "| {} | {} | {} | {} | {} | {} ({}) | {} |",
                row.fault,
                row.nodes,
                row.n,
                percentiles(row.unavailable),
                percentiles(row.recovery),
                percentiles(row.media),
                row.media.n,
                row.violations
            ),
        };
    }
    text
}

/// Formats the rows for a terminal.
pub(crate) fn text(rows: &[Row]) -> String {
    let head = |cells: [&str; 7]| {
        let [fault, nodes, n, unavailable, recovery, media, violations] = cells;
        format!(
            "{fault:18} {nodes:>5} {n:>4}  {unavailable:>20}  {recovery:>20}  {media:>20}  {violations}\n"
        )
    };
    let figures = "p50 / p99 / max, ms";
    let mut text = head([
        "fault",
        "nodes",
        "n",
        "no write for",
        "recovery time",
        "media gap",
        "violations",
    ]);
    text.push_str(&head(["", "", "", figures, figures, figures, ""]));
    for row in rows {
        match &row.missing {
            Some(why) => {
                let _ = writeln!(
                    text,
                    "{:18} {:>5}    -  NOT COVERED: {why}",
                    row.fault, row.nodes
                );
            }
            None => text.push_str(&head([
                &row.fault,
                &row.nodes.to_string(),
                &row.n.to_string(),
                &percentiles(row.unavailable),
                &percentiles(row.recovery),
                &percentiles(row.media),
                &row.violations.to_string(),
            ])),
        }
    }
    text
}
