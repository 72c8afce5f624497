//! Checks the repository's structure and language by reading its sources as text.
//!
//! This file enforces the crate layers of `docs/internals/architecture.md`, the purity of the
//! sans-IO crates,
//! module headers and the changelog's format. Run it with `make check`.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

#[path = "tidy/docs.rs"]
mod docs;
#[path = "tidy/features.rs"]
mod features;
#[path = "tidy/imports.rs"]
mod imports;
#[path = "tidy/style.rs"]
mod style;
#[path = "tidy/words.rs"]
mod words;

/// The dependency rules of one crate.
struct Layer {
    folder: &'static str,
    ours: &'static [&'static str],
    external: External,
    pure: bool,
}

/// Third-party dependencies: an allowlist or a denylist.
enum External {
    Only(&'static [&'static str]),
    Not(&'static [&'static str]),
}

const LAYERS: &[Layer] = &[
    Layer {
        folder: "src/model",
        ours: &[],
        external: External::Only(&["serde", "thiserror", "sha2", "imbl", "minicbor"]),
        pure: true,
    },
    Layer {
        folder: "src/signal",
        ours: &["flotilla-model"],
        external: External::Not(&["tokio", "axum", "openraft", "sled", "tonic", "webrtc"]),
        pure: true,
    },
    Layer {
        folder: "src/media",
        ours: &["flotilla-model"],
        external: External::Not(&[
            "tokio",
            "axum",
            "openraft",
            "sled",
            "tonic",
            "prost",
            "livekit-protocol",
            "webrtc",
        ]),
        pure: true,
    },
    Layer {
        folder: "src/control",
        ours: &["flotilla-model", "flotilla-media"],
        external: External::Only(&["ipnet", "minicbor", "thiserror", "tracing"]),
        pure: true,
    },
    Layer {
        folder: "src/rooms",
        ours: &[
            "flotilla-model",
            "flotilla-media",
            "flotilla-signal",
            "flotilla-control",
        ],
        external: External::Not(&["tokio", "axum", "openraft", "sled", "tonic", "webrtc"]),
        pure: true,
    },
    Layer {
        folder: "src/record",
        ours: &["flotilla-media"],
        external: External::Not(&["tokio", "object_store", "prost"]),
        pure: true,
    },
    Layer {
        folder: "src/history",
        ours: &["flotilla-model", "flotilla-control"],
        external: External::Not(&["openraft", "sled", "tonic", "axum"]),
        pure: false,
    },
    Layer {
        folder: "storage",
        ours: &[],
        external: External::Not(&["tonic", "axum", "webrtc", "prost"]),
        pure: false,
    },
    Layer {
        folder: "raft",
        ours: &["flotilla-model", "flotilla-storage"],
        external: External::Not(&["axum", "webrtc", "sled", "livekit-protocol"]),
        pure: false,
    },
    Layer {
        folder: "src/net",
        ours: &["flotilla-media"],
        external: External::Not(&["openraft", "sled", "webrtc"]),
        pure: false,
    },
    Layer {
        folder: "src/config",
        ours: &[
            "flotilla-net",
            "flotilla-model",
            "flotilla-signal",
            "flotilla-media",
        ],
        external: External::Not(&["openraft", "sled", "webrtc"]),
        pure: false,
    },
    Layer {
        folder: "src/client",
        ours: &["flotilla-media"],
        external: External::Not(&["openraft", "sled", "tonic"]),
        pure: false,
    },
    Layer {
        folder: "src/load",
        ours: &["flotilla-client"],
        external: External::Not(&["openraft", "sled", "tonic"]),
        pure: false,
    },
    Layer {
        folder: "src/cli",
        ours: &[
            "flotilla-client",
            "flotilla-media",
            "flotilla-config",
            "flotilla-history",
            "flotilla-node",
            "flotilla-signal",
        ],
        external: External::Not(&["openraft", "sled", "webrtc"]),
        pure: false,
    },
    Layer {
        folder: "src/node",
        ours: &[
            "flotilla-config",
            "flotilla-net",
            "flotilla-model",
            "flotilla-control",
            "flotilla-signal",
            "flotilla-media",
            "flotilla-rooms",
            "flotilla-record",
            "flotilla-history",
            "flotilla-raft",
            "flotilla-storage",
        ],
        external: External::Not(&["openraft", "sled", "webrtc"]),
        pure: false,
    },
    Layer {
        folder: "tests/sim",
        ours: &[
            "flotilla-model",
            "flotilla-control",
            "flotilla-signal",
            "flotilla-media",
            "flotilla-rooms",
            "flotilla-raft",
            "flotilla-node",
        ],
        external: External::Not(&["openraft", "sled", "axum", "tonic", "rand", "webrtc"]),
        pure: false,
    },
    Layer {
        folder: "jepsen",
        ours: &["testkit"],
        external: External::Not(&["openraft", "sled"]),
        pure: false,
    },
];

/// Names that the code of sans-IO crates must not use, each with the reason for the ban.
const IMPURE: &[(&str, &str)] = &[
    ("Instant::now", "time is an argument"),
    ("SystemTime::now", "time is an argument"),
    ("std::thread", "threads belong to the shell"),
    ("std::net::UdpSocket", "sockets belong to the shell"),
    ("std::net::Tcp", "sockets belong to the shell"),
    ("std::sync::Mutex", "state has one owner"),
    ("std::sync::RwLock", "state has one owner"),
    ("thread_rng", "randomness is an argument"),
    ("rand::rng()", "randomness is an argument"),
    ("rand::random", "randomness is an argument"),
    ("std::env::", "configuration is an argument"),
    ("std::fs::", "files belong to the shell"),
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn sources(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut open = vec![folder.to_path_buf()];
    while let Some(next) = open.pop() {
        for entry in fs::read_dir(&next).expect("folder of the repository is readable") {
            let path = entry.expect("entry is readable").path();
            let name = path
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            if path.is_dir() {
                let nested_crate = path.join("Cargo.toml").exists();
                if !nested_crate && !["node_modules", "target", ".venv"].contains(&&*name) {
                    open.push(path);
                }
            } else if name.ends_with(".rs") {
                found.push(path);
            }
        }
    }
    found.sort();
    found
}

fn dependencies(manifest: &str) -> BTreeSet<String> {
    let mut inside = false;
    let mut found = BTreeSet::new();
    for line in manifest.lines() {
        let line = line.trim();
        if line.starts_with('[') {
            inside = line == "[dependencies]";
        } else if inside && !line.is_empty() && !line.starts_with('#') {
            let name = line.split(['.', ' ', '=']).next().unwrap_or_default();
            found.insert(name.to_owned());
        }
    }
    found
}

#[test]
fn crates_depend_only_on_lower_layers() {
    let mut violations = Vec::new();
    for layer in LAYERS {
        let manifest = fs::read_to_string(root().join(layer.folder).join("Cargo.toml"))
            .expect("every layer has a manifest");
        for name in dependencies(&manifest) {
            let ours = name.starts_with("flotilla-") || name == "testkit" || name == "jepsen";
            let allowed = if ours {
                layer.ours.contains(&&*name)
            } else {
                match layer.external {
                    External::Only(list) => list.contains(&&*name),
                    External::Not(list) => !list.contains(&&*name),
                }
            };
            if !allowed {
                violations.push(format!("{} must not depend on {name}", layer.folder));
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn sans_io_crates_use_no_clock_socket_thread_or_lock() {
    let mut violations = Vec::new();
    for layer in LAYERS.iter().filter(|layer| layer.pure) {
        for path in sources(&root().join(layer.folder)) {
            let path_text = path.display().to_string();
            if path_text.contains("/benches/")
                || path_text.contains("/tests/")
                || path_text.ends_with("tests.rs")
            {
                continue;
            }
            let text = fs::read_to_string(&path).expect("source is readable");
            let body = text
                .split("#[cfg(test)]\nmod tests {")
                .next()
                .unwrap_or_default();
            for (number, line) in body.lines().enumerate() {
                let code = line.split("//").next().unwrap_or_default();
                for (name, reason) in IMPURE {
                    if code.contains(name) {
                        violations.push(format!("{path_text}:{}: {name}: {reason}", number + 1));
                    }
                }
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn every_file_has_a_module_header_and_at_most_900_lines() {
    let mut violations = Vec::new();
    for folder in [
        "src/model",
        "src/control",
        "src/signal",
        "src/media",
        "src/rooms",
        "src/record",
        "src/history",
        "src/client",
        "src/net",
        "src/config",
        "src/node",
        "src/cli",
        "src/load",
        "storage",
        "raft",
        "tests",
        "tests/bench",
        "tests/load",
        "tests/powercut",
        "tests/sim",
        "jepsen",
    ] {
        for path in sources(&root().join(folder)) {
            let text = fs::read_to_string(&path).expect("source is readable");
            if !text.starts_with("//!") {
                violations.push(format!("{}: does not open with //!", path.display()));
            }
            if text.lines().count() > 900 {
                violations.push(format!("{}: over 900 lines", path.display()));
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn every_file_is_declared_as_a_module() {
    let mut violations = Vec::new();
    for layer in LAYERS {
        let files = sources(&root().join(layer.folder));
        let all: String = files
            .iter()
            .map(|path| fs::read_to_string(path).expect("source is readable"))
            .collect::<Vec<_>>()
            .join("\n");
        let manifest = fs::read_to_string(root().join(layer.folder).join("Cargo.toml"))
            .expect("every layer has a manifest");
        for path in files {
            let stem = path
                .file_stem()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            let folder = path.parent().and_then(Path::file_name).unwrap_or_default();
            let name = if stem == "mod" {
                folder.to_string_lossy().into_owned()
            } else {
                stem.clone()
            };
            let entry = ["lib", "main", "build"].contains(&&*stem)
                || manifest.contains(&format!("{stem}.rs"));
            let named =
                all.contains(&format!("mod {name};")) || all.contains(&format!("mod {name} {{"));
            let standalone = path.components().any(|part| {
                ["benches", "examples", "tests"].contains(&&*part.as_os_str().to_string_lossy())
            });
            if !entry && !named && !standalone {
                violations.push(format!("{}: no `mod` names it", path.display()));
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn sources_contain_no_machine_specific_paths() {
    let mut violations = Vec::new();
    let folders = ["src", "storage", "raft", "tests", "jepsen", "docs"];
    for folder in folders {
        for path in sources(&root().join(folder)) {
            if path.ends_with("tidy.rs") {
                continue;
            }
            let text = fs::read_to_string(&path).expect("source is readable");
            for mark in ["/root/", "/work/", "/home/"] {
                if text.contains(mark) {
                    violations.push(format!("{}: names {mark}", path.display()));
                }
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn changelog_entries_are_one_short_line() {
    let text = fs::read_to_string(root().join("CHANGELOG.md")).expect("the changelog is readable");
    let violations: Vec<_> = text
        .lines()
        .filter(|line| line.starts_with("  ") || line.chars().count() > 160)
        .collect();
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}
