//! Reports a run's results in the terminal and as Markdown, HTML and JSON.

pub(crate) mod html;
pub(crate) mod markdown;
pub(crate) mod table;

use std::path::Path;

use anyhow::{Context, Result};

use crate::print_line;
use crate::run::executor::Outcome;

/// Writes the JSON, HTML and Markdown reports to `folder`.
pub(crate) fn write(folder: &Path, outcome: &Outcome) -> Result<()> {
    let write = |name: &str, bytes: &[u8]| {
        let path = folder.join(name);
        std::fs::write(&path, bytes).with_context(|| path.display().to_string())
    };
    write("report.json", &serde_json::to_vec_pretty(outcome)?)?;
    write("report.html", html::of(outcome).as_bytes())?;
    write("report.md", markdown::of(outcome).as_bytes())
}

/// Prints the run's summary.
pub(crate) fn print(outcome: &Outcome, folder: &Path) {
    print_line("");
    print_line(&table::text(&table::rows(&[outcome])));
    for result in &outcome.results {
        let status = match (result.count, result.undecided.len()) {
            (0, 0) => "passed".to_owned(),
            (0, undecided) => format!("UNDECIDED ({undecided})"),
            (count, _) => format!("VIOLATED ({count})"),
        };
        print_line(&format!(
            "{:22} {status:14} {}",
            result.checker, result.summary
        ));
    }
    for (error, times) in &outcome.errors {
        print_line(&format!("logged as an error, {times} times: {error}"));
    }
    for fault in &outcome.not_covered {
        print_line(&format!("NOT COVERED here: {fault}"));
    }
    print_line(&format!("report: {}", folder.display()));
}
