//! Checks a sample of a run's keys with Porcupine, an independent linearizability checker written
//! in Go.
//!
//! Porcupine is built before the run enters its network namespaces, because they cannot reach the
//! Go module proxy.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::check::CheckResult;

/// Number of registers that Porcupine checks in each operation history.
const KEYS: &str = "60";

fn program() -> Result<PathBuf> {
    let own = std::env::current_exe().context("cannot locate the current executable")?;
    Ok(own.with_file_name("chaos-porcupine"))
}

/// Builds the Porcupine checker next to this executable.
///
/// # Errors
/// Fails if Go is missing or the build fails.
pub(crate) fn build() -> Result<()> {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("porcupine");
    let done = Command::new("go")
        .args(["build", "-o"])
        .arg(program()?)
        .arg(".")
        .current_dir(source)
        .output()
        .context("Go is needed for Porcupine, the independent checker")?;
    let printed = String::from_utf8_lossy(&done.stderr);
    ensure!(done.status.success(), "go build: {printed}");
    Ok(())
}

/// Checks the registers of a history file with Porcupine.
pub(crate) fn check(history: &Path) -> CheckResult {
    let mut result = CheckResult::new("Porcupine");
    let output = program().and_then(|program| {
        let mut command = Command::new(program);
        command.args(["-keys", KEYS]).arg(history);
        command.output().context("Porcupine was not built")
    });
    let done = match output {
        Ok(done) => done,
        Err(failure) => {
            result.undecided.push(format!("{failure:#}"));
            return result;
        }
    };
    let printed = String::from_utf8_lossy(&done.stdout);
    let lines = || printed.lines().map(str::to_owned);
    match done.status.code() {
        Some(0) => {
            let summary = printed.trim();
            result.summary = summary
                .strip_prefix("linearizable: ")
                .unwrap_or(summary)
                .to_owned();
        }
        Some(1) => result.extend(lines()),
        _ => {
            result.undecided.extend(lines());
            let error = String::from_utf8_lossy(&done.stderr);
            result.undecided.extend(error.lines().map(str::to_owned));
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Action, History, Kind};

    fn history(read: &str) -> History {
        let history = History::new();
        let mut action = Action {
            process: "0".to_owned(),
            f: "write",
            key: "room a".to_owned(),
            value: "x".to_owned(),
            node: 1,
        };
        for value in ["x", "y"] {
            value.clone_into(&mut action.value);
            history.invoke(&action);
            history.add(&action, Kind::Ok, None, None);
        }
        action.f = "read";
        action.value.clear();
        history.invoke(&action);
        read.clone_into(&mut action.value);
        history.add(&action, Kind::Ok, None, None);
        history
    }

    /// This test needs the Go toolchain to build Porcupine.
    #[test]
    fn porcupine_accepts_a_linearizable_history_and_detects_a_stale_read() -> Result<()> {
        build()?;
        let folder = tempfile::TempDir::new()?;
        let file = folder.path().join("history.jsonl");
        history("y").write(&file)?;
        let result = check(&file);
        assert_eq!((result.count, result.undecided.len()), (0, 0), "{result:?}");
        assert_eq!(result.summary, "3 operations on 1 keys");
        history("x").write(&file)?;
        assert_eq!(check(&file).count, 1);
        std::fs::write(&file, "no history")?;
        assert!(!check(&file).undecided.is_empty());
        Ok(())
    }
}
