//! `chaos export`: merges history files for external checkers, as JSON lines or EDN.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::Args;

use crate::history::{self, edn};
use crate::{Validity, print_line};

/// Options of `chaos export`.
#[derive(Args, Clone, Debug)]
pub(crate) struct Options {
    /// The operation history files of one run, as JSON lines.
    #[arg(required = true)]
    histories: Vec<PathBuf>,
    /// Write EDN, the input format of Knossos and Elle.
    #[arg(long)]
    edn: bool,
    /// Export only operations with these names (the history's `f` field).
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Output file.
    #[arg(long)]
    to: PathBuf,
}

/// Merges the histories and writes the output file.
pub(crate) fn run(options: &Options) -> Result<Validity> {
    let read: Result<Vec<_>> = options
        .histories
        .iter()
        .map(|path| history::read(path))
        .collect();
    let mut merged = history::merge(read?);
    if !options.only.is_empty() {
        merged.retain(|operation| options.only.iter().any(|f| *f == operation.f));
    }
    ensure!(!merged.is_empty(), "there is nothing to export");
    if options.edn {
        std::fs::write(&options.to, edn::of(&merged))?;
    } else {
        history::write(&options.to, &merged)?;
    }
    print_line(&format!(
        "{} lines in {}",
        merged.len(),
        options.to.display()
    ));
    Ok(Validity::Exit(Some(0)))
}
