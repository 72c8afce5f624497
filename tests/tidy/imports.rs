//! Checks that each top-level module of `src/node`, `src/media` and `src/signal` imports only from
//! lower layers, which prevents import cycles.

use std::fs;

use super::{root, sources};

/// The top-level modules of `src/node`, highest layer first. A module may import only the modules
/// listed after it.
const NODE: &[&str] = &[
    "run",
    "api",
    "control",
    "session",
    "takeover",
    "history",
    "record",
    "bus",
    "executor",
    "audience",
    "regions",
    "stats",
    "shard",
    "hub",
    "fanouts",
    "inbox",
    "data_dir",
    "backup",
    "mesh",
    "telemetry",
    "peers",
    "budget",
    "proposal",
    "keyring",
    "secret",
    "connector",
    "disk",
    "tls",
    "clock",
];

/// The same for `src/media`.
const MEDIA: &str = "engine flow forward event stats command turn bwe send relay receive peer wire quota \
    rtp codec parameters transmit outbox lossy backlog framing path index tick prefetch \
    contain id discard test_epoch";

/// The same for `src/signal`.
const SIGNAL: &str = "agent api session whip roster connect wire room_config data convert psrpc fixture \
    config ice_servers token json resp seal id_source media quirks proto";

#[test]
fn node_crate_modules_import_only_from_lower_layers() {
    check_crate("src/node", NODE);
}

#[test]
fn media_crate_modules_import_only_from_lower_layers() {
    check_crate("src/media", &MEDIA.split_whitespace().collect::<Vec<_>>());
}

#[test]
fn signal_crate_modules_import_only_from_lower_layers() {
    check_crate("src/signal", &SIGNAL.split_whitespace().collect::<Vec<_>>());
}

fn check_crate(folder: &str, ranks: &[&str]) {
    let folder = root().join(folder);
    let mut breaches = Vec::new();
    for path in sources(&folder) {
        let file = path
            .strip_prefix(&folder)
            .expect("is in the folder")
            .to_string_lossy();
        // Skip the crate root, build script and benchmarks, because they belong to no layer.
        if file != "lib.rs" && file != "build.rs" && !file.starts_with("benches/") {
            breaches.extend(check(
                ranks,
                &file,
                &fs::read_to_string(&path).expect("source is readable"),
            ));
        }
    }
    assert!(breaches.is_empty(), "{}", breaches.join("\n"));
}

#[test]
fn import_check_detects_imports_from_higher_layers() {
    for (file, text, count) in [
        ("hub.rs", "use crate::session::Task;", 1),
        (
            "hub.rs",
            "fn f<'a>() { ('\"', '\\'', \"//\\\"\", crate::run::x()) }",
            1,
        ),
        (
            "hub.rs",
            "use crate::{mesh::{a, run}, api::{b, c},\n run,};",
            2,
        ),
        ("hub.rs", "mod tests { use crate::api; }", 1),
        ("hub.rs", "mod a { fn f() {} } use super::api;", 1),
        ("hub/a.rs", "use super::super::api;", 1),
        ("hub/a.rs", "use super::{run, super::api};", 1),
        ("hub/mod.rs", "use super::api;", 1),
        ("hub.rs", "use crate::*; use crate as root;", 2),
        ("hub.rs", "use crate::Reexport;", 1),
        ("unranked.rs", "", 1),
        ("hub.rs", "pub(crate) use crate::{hub::A, mesh};", 0),
        ("hub.rs", "mod tests { use super::*; } // crate::run", 0),
        ("hub.rs", "r#\"\" crate::run \"#; /* crate::run */", 0),
        ("hub/a.rs", "pub(super) use super::api;", 0),
    ] {
        assert_eq!(check(NODE, file, text).len(), count, "{file}: {text}");
    }
}

/// Returns one message per forbidden import. `file` is relative to the crate's folder.
fn check(ranks: &[&str], file: &str, text: &str) -> Vec<String> {
    let module: Vec<_> = file
        .trim_end_matches("/mod.rs")
        .trim_end_matches(".rs")
        .split('/')
        .collect();
    let Some(rank) = ranks.iter().position(|name| *name == module[0]) else {
        return vec![format!("{file}: `{}` has no rank", module[0])];
    };
    let tokens = tokens(text);
    let mut rest = &tokens[..];
    let mut used = Vec::new();
    // A stack with one entry per unclosed brace: the module nesting depth inside that brace.
    let mut depths = Vec::new();
    while !rest.is_empty() {
        let depth = depths.last().copied().unwrap_or(module.len());
        match rest {
            ["crate" | "super", ..] => {
                rest = resolve(rest, Some(depth), &mut used);
                continue;
            }
            ["mod", _, "{", ..] => {
                depths.push(depth + 1);
                rest = &rest[2..];
            }
            ["{", ..] => depths.push(depth),
            ["}", ..] => _ = depths.pop(),
            _ => {}
        }
        rest = &rest[1..];
    }
    used.retain(|name| !ranks[rank..].contains(name));
    used.iter()
        .map(|name| format!("{file}: must not use `crate::{name}`"))
        .collect()
}

/// Parses one Rust path or `use` tree, and adds the top-level modules that it imports to `used`.
/// Returns the remaining tokens.
///
/// `depth` is how far below the crate root the path currently points. It is `None` after the path
/// has named a module.
fn resolve<'a>(
    tokens: &'a [&'a str],
    depth: Option<usize>,
    used: &mut Vec<&'a str>,
) -> &'a [&'a str] {
    let mut rest = &tokens[1..];
    let depth = match tokens[0] {
        "{" => {
            while rest[0] != "}" {
                rest = if rest[0] == "," {
                    &rest[1..]
                } else {
                    resolve(rest, depth, used)
                };
            }
            return &rest[1..];
        }
        "crate" => Some(0),
        "super" => depth.map(|depth| depth.saturating_sub(1)),
        name => {
            used.extend((depth == Some(0)).then_some(name));
            None
        }
    };
    match rest {
        [":", ":", rest @ ..] => resolve(rest, depth, used),
        ["as", _, rest @ ..] => {
            used.extend((depth == Some(0)).then_some("self"));
            rest
        }
        _ => rest,
    }
}

/// Splits Rust source into words and punctuation. Each comment or literal is one token.
pub(crate) fn tokens(text: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    let mut rest = text.trim_start();
    while let Some(first) = rest.chars().next() {
        let through = |from: usize, end: &str| {
            rest[from..]
                .find(end)
                .map_or(rest.len(), |at| from + at + end.len())
        };
        let word = rest
            .find(|c: char| !c.is_alphanumeric() && c != '_')
            .unwrap_or(rest.len());
        let quote = rest.len() - rest[word..].trim_start_matches('#').len();
        let len = match rest.as_bytes() {
            [b'/', b'/', ..] => through(2, "\n"),
            [b'/', b'*', ..] => through(2, "*/"),
            [b'\'', b'\\', ..] => through(3, "'"),
            [b'\'', _, b'\'', ..] => 3,
            bytes @ [b'"', ..] => {
                let mut at = 1;
                while bytes[at] != b'"' {
                    at += 1 + usize::from(bytes[at] == b'\\');
                }
                at + 1
            }
            _ if matches!(&rest[..word], "r" | "br") && rest[quote..].starts_with('"') => {
                through(quote + 1, &format!("\"{}", &rest[word..quote]))
            }
            _ => word.max(first.len_utf8()),
        };
        tokens.push(&rest[..len]);
        rest = rest[len..].trim_start();
    }
    tokens
}
