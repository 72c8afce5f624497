//! Checks the documentation: relative links, the pages that code names, dates, the ADR index, and
//! the tests that the compatibility table cites.

use std::fs;
use std::path::{Path, PathBuf};

use crate::root;

#[test]
fn adr_index_lists_every_adr_by_an_undated_name() {
    let folder = root().join("docs/adr");
    let index = read(&folder.join("README.md"));
    let mut errors = Vec::new();
    for path in files(&folder, "md") {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name == "README.md" {
            continue;
        }
        if name.starts_with(char::is_numeric) || has_date(&name) {
            errors.push(format!("{name}: name the subject, without a date"));
        }
        if !index.contains(&format!("]({name}) | ")) {
            errors.push(format!("{name}: no row in docs/adr/README.md"));
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

#[test]
fn only_the_changelog_has_dates() {
    assert!(has_date("on 2001-02-03.") && !has_date("ports 7882-7884"));
    let mut errors = Vec::new();
    for page in files(&root(), "md") {
        if page.ends_with("CHANGELOG.md") {
            continue;
        }
        for (number, line) in (1..).zip(read(&page).lines()) {
            if has_date(line) {
                errors.push(format!("{}:{number}: has a date", page.display()));
            }
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

#[test]
fn pages_named_in_code_resolve() {
    let paths = "rs proto toml py mjs ts tsx go sh yml yaml txt"
        .split(' ')
        .flat_map(|extension| files(&root(), extension));
    let mut errors = Vec::new();
    for path in paths.chain([root().join("Makefile")]) {
        // The descriptions of keys are part of `docs/config.md`, and name its neighbours directly.
        let describes_keys = path.to_string_lossy().contains("src/config/keys");
        let text = read(&path);
        for word in text.split(|c: char| !c.is_ascii_alphanumeric() && !"_-./#".contains(c)) {
            let link = word.trim_matches(['.', '/']);
            if !link.contains(".md") {
                continue;
            }
            let exists = |index| resolves(&root().join(index), link);
            let is_path = link.starts_with("docs/") || link.ends_with("/README.md");
            if (is_path || describes_keys) && !exists("README.md") && !exists("docs/README.md") {
                errors.push(format!("{}: no page {link}", path.display()));
            }
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

#[test]
fn relative_markdown_links_resolve() {
    let mut errors = Vec::new();
    for page in files(&root(), "md") {
        for rest in read(&page).split("](").skip(1) {
            let link = rest.split(')').next().unwrap_or_default();
            if !link.contains(':') && !resolves(&page, link) {
                errors.push(format!("{}: broken link {link}", page.display()));
            }
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

#[test]
fn compatibility_table_cites_only_existing_tests() {
    let sources = [
        files(&root(), "rs"),
        files(&root(), "py"),
        files(&root(), "go"),
    ]
    .concat();
    let code: String = sources.iter().map(|path| read(path)).collect();
    let functions: Vec<_> = code
        .lines()
        .filter_map(|line| line.split_once('(')?.0.rsplit_once(' '))
        .filter(|(keywords, _)| keywords.ends_with("fn") || keywords.ends_with("def"))
        .map(|(_, name)| name)
        .chain(
            code.split("scenarios[\"")
                .skip(1)
                .filter_map(|rest| rest.split('"').next()),
        )
        .collect();
    let rows = read(&root().join("tests/compatibility/rows.txt"));
    let missing: Vec<_> = rows
        .lines()
        .skip(1)
        .filter_map(|row| row.split('|').nth(1))
        .flat_map(str::split_whitespace)
        // Names that start with `Test` belong to LiveKit's suite, which is not in this repository.
        .filter(|name| !name.starts_with("Test") && !functions.contains(name))
        .collect();
    assert!(missing.is_empty(), "unknown tests in rows.txt: {missing:?}");
}

/// Returns whether `text` has a date in the form of ISO 8601.
fn has_date(text: &str) -> bool {
    text.replace(char::is_numeric, "0").contains("0000-00-00")
}

/// Returns whether the target file of a link on `page` exists and has the linked heading.
fn resolves(page: &Path, link: &str) -> bool {
    let (file, fragment) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() {
        page.to_owned()
    } else {
        page.with_file_name(file)
    };
    let is_linked = |line: &str| line.starts_with('#') && anchor(line) == fragment;
    target.exists() && (fragment.is_empty() || read(&target).lines().any(is_linked))
}

/// Returns the URL fragment that GitHub generates for a Markdown heading.
fn anchor(heading: &str) -> String {
    let mut text = heading.to_lowercase();
    text.retain(|c| c.is_alphanumeric() || " -_".contains(c));
    text.trim().replace(' ', "-")
}

/// Lists files by extension recursively, leaving out hidden and generated folders.
pub(crate) fn files(folder: &Path, extension: &str) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(folder).expect("folder is readable") {
        let path = entry.expect("entry is readable").path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.starts_with('.')
            || [
                "artifacts",
                "node_modules",
                "proptest-regressions",
                "target",
            ]
            .contains(&&*name)
        {
            continue;
        }
        if path.is_dir() {
            paths.extend(files(&path, extension));
        } else if path.extension().is_some_and(|actual| actual == extension) {
            paths.push(path);
        }
    }
    paths
}

pub(crate) fn read(path: &Path) -> String {
    fs::read_to_string(path).expect("file is readable")
}
