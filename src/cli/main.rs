//! Entry point of the `flotilla` binary.

mod allocator;
mod commands;
mod demo;

use std::process::ExitCode;

use allocator::Allocator;

/// The global allocator, based on mimalloc. Allocation speed matters, because each Raft commit
/// allocates hundreds of times per node. See [`allocator`].
#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// The exit status with which systemd's unit does not start the node again (sysexits.h).
const EX_CONFIG: u8 = 78;

fn main() -> ExitCode {
    match commands::run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            if let Some(commands::admin::ExitStatus(status)) = error.downcast_ref() {
                return ExitCode::from(*status);
            }
            report(&error);
            // A file that cannot be read may be on a disk that is not mounted yet.
            if error
                .downcast_ref()
                .is_some_and(|error| !matches!(error, flotilla_config::ConfigError::Read { .. }))
                && std::env::var_os("NOTIFY_SOCKET").is_some()
            {
                return ExitCode::from(EX_CONFIG);
            }
            ExitCode::FAILURE
        }
    }
}

#[expect(clippy::print_stderr, reason = "the command line's own output")]
fn report(error: &anyhow::Error) {
    eprintln!("flotilla: {}", describe(error));
}

/// Formats an error with its causes. Skips a cause that an outer message already quotes.
fn describe(error: &anyhow::Error) -> String {
    let mut text = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    #[test]
    fn error_output_shows_each_cause_once() {
        let error = anyhow::anyhow!("disk full")
            .context("cannot write: disk full; free some space")
            .context("cannot start");
        assert_eq!(
            super::describe(&error),
            "cannot start: cannot write: disk full; free some space"
        );
    }
}
