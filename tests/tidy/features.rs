//! Checks that no shipped or benchmarked program has a feature that is meant for tests.
//!
//! Cargo unifies features over all packages of one build, so these tests ask Cargo for the result.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use crate::root;

/// Flotilla's own test features, and tokio's virtual clock.
const TEST_FEATURES: &[&str] = &[
    "fixture",
    "fuzzing",
    "planted-bugs",
    "simulation",
    "test-util",
];

/// Returns each test feature that one build of these packages enables, as `crate/feature`.
fn test_features<'a>(packages: impl IntoIterator<Item = &'a str>) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--locked", "--edges=normal", "--prefix=none"])
        .arg("--format={lib} {f}")
        .args(packages.into_iter().flat_map(|name| ["--package", name]))
        .current_dir(root())
        .output()
        .expect("Cargo starts");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    let tree = String::from_utf8_lossy(&output.stdout);
    let mut found = BTreeSet::new();
    for (name, features) in tree.lines().filter_map(|line| line.split_once(' ')) {
        for feature in features.split([',', ' ']) {
            if TEST_FEATURES.contains(&feature) {
                found.insert(format!("{name}/{feature}"));
            }
        }
    }
    found
}

fn makefile() -> String {
    fs::read_to_string(root().join("Makefile")).expect("the Makefile is readable")
}

#[test]
fn release_builds_enable_no_test_feature() {
    let makefile = makefile();
    let packages = makefile
        .lines()
        .find_map(|line| line.strip_prefix("RELEASE_PACKAGES := "))
        .expect("the Makefile lists the packages of a release");
    assert_eq!(test_features(packages.split(' ')), BTreeSet::new());
}

#[test]
fn the_makefile_has_one_command_for_release_builds() {
    let makefile = makefile();
    let commands: Vec<_> = makefile
        .lines()
        .filter(|line| line.contains("cargo build") && line.contains("--release"))
        .collect();
    assert!(
        matches!(commands[..], [only] if only.contains("$(RELEASE_PACKAGES)")),
        "{commands:#?}"
    );
}

#[test]
fn a_test_feature_from_another_package_of_the_build_is_detected() {
    let found = test_features(["flotilla-cli", "powercut"]);
    assert!(found.contains("flotilla_storage/planted-bugs"), "{found:?}");
}
