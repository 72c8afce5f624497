//! Entry point of the `flotilla` binary.

mod allocator;
mod commands;
mod demo;

use std::process::ExitCode;

use allocator::{Allocator, use_small_pages};

/// The global allocator, based on mimalloc. Allocation speed matters, because each Raft commit
/// allocates hundreds of times per node. See `docs/adr/2026-11-24-mimalloc.md`.
#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> ExitCode {
    use_small_pages();
    match commands::run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            report(&error);
            ExitCode::FAILURE
        }
    }
}

#[expect(clippy::print_stderr, reason = "the command line's own output")]
fn report(error: &anyhow::Error) {
    eprintln!("flotilla: {error:#}");
}
