//! Checks the documentation: relative links, the ADR index, and the tests that the compatibility
//! table cites.

use std::fs;
use std::path::{Path, PathBuf};

use crate::root;

#[test]
fn adr_index_lists_every_adr_with_its_status() {
    let folder = root().join("docs/adr");
    let index = read(&folder.join("README.md"));
    let mut errors = Vec::new();
    for path in files(&folder, "md") {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name == "README.md" {
            continue;
        }
        if !name
            .replace(char::is_numeric, "0")
            .starts_with("0000-00-00-")
        {
            errors.push(format!("{name}: the name must start with YYYY-MM-DD"));
        }
        let has_status = |status| index.contains(&format!("]({name}) | {status}"));
        if !["accepted", "amended", "superseded"]
            .into_iter()
            .any(has_status)
        {
            errors.push(format!(
                "{name}: no row with a status in docs/adr/README.md"
            ));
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
