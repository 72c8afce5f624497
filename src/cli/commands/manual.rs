//! Renders `docs/commands.md` from the definitions of the commands, and checks the stored page.

use std::fmt::Write as _;

use clap::{Arg, Args as _, Command, CommandFactory as _};

use super::{Cli, ConfigArgs};

const INTRODUCTION: &str = "# Commands

A test in `src/cli/commands/manual.rs` generates this page. `UPDATE_DOCS=1 make check` rewrites it.

Without a command, `flotilla` takes the arguments of `livekit-server`.
The options of a command also apply to its subcommands.
[load-testing.md](load-testing.md) describes the separate program `flotilla-load`.

## Configuration options

These options select and override a node's [configuration](config.md).
";

fn render() -> String {
    let shared = ConfigArgs::augment_args(Command::new("flotilla"));
    let shared: Vec<_> = shared.get_arguments().map(row).collect();
    let mut page = format!("{INTRODUCTION}{}", table(&shared));
    for command in Cli::command().get_subcommands() {
        describe(&mut page, "flotilla", command, &shared);
    }
    page
}

/// Appends the sections of a command and of its subcommands.
fn describe(page: &mut String, parent: &str, command: &Command, shared: &[String]) {
    if command.is_hide_set() {
        return;
    }
    let name = format!("{parent} {}", command.get_name());
    let level = if parent == "flotilla" { "##" } else { "###" };
    let about = sentence(command.get_about());
    let _ = write!(page, "\n{level} {name}\n\n{about}\n");
    let visible = command.get_arguments().filter(|one| !one.is_hide_set());
    let mut rows: Vec<_> = visible.map(row).collect();
    if shared.iter().all(|one| rows.contains(one)) {
        rows.retain(|one| !shared.contains(one));
        page.push_str("It takes the [configuration options](#configuration-options).\n");
    }
    if !rows.is_empty() {
        page.push_str(&table(&rows));
    }
    for subcommand in command.get_subcommands() {
        describe(page, &name, subcommand, shared);
    }
}

fn table(rows: &[String]) -> String {
    format!("\n| argument | meaning |\n|---|---|\n{}", rows.concat())
}

fn row(argument: &Arg) -> String {
    let takes_value = argument.get_action().takes_values();
    let value = match argument.get_value_names() {
        Some([name, ..]) => name.to_string(),
        _ => argument.get_id().as_str().to_uppercase(),
    };
    let usage = match argument.get_long() {
        Some(long) if takes_value => format!("--{long} {value}"),
        Some(long) => format!("--{long}"),
        None => value,
    };
    let mut meaning = sentence(argument.get_help());
    if takes_value && let [default] = argument.get_default_values() {
        let _ = write!(meaning, " Default: `{}`.", default.display());
    }
    if let Some(variable) = argument.get_env() {
        let _ = write!(meaning, " Variable: `{}`.", variable.display());
    }
    let [usage, meaning] = [usage, meaning].map(|cell| cell.replace('|', "\\|"));
    format!("| `{usage}` | {} |\n", meaning.trim())
}

/// Returns a help text on one line, with the final period that clap removes.
fn sentence(help: Option<&clap::builder::StyledStr>) -> String {
    help.map_or_else(String::new, |help| {
        let text = help.to_string().replace('\n', " ");
        format!("{}.", text.trim_end_matches('.'))
    })
}

#[test]
fn command_reference_is_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/commands.md");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(path, render()).expect("is writable");
    }
    let stored = std::fs::read_to_string(path).expect("is readable");
    assert!(stored == render(), "run this test with UPDATE_DOCS=1");
}
