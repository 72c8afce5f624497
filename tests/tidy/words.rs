//! Rejects the terms listed in `retired.words` in all sources, documents and file names. Also
//! rejects vague pronouns in comments, which should name the component instead.

use std::collections::BTreeSet;

use crate::docs::{files, read};
use crate::imports::tokens;
use crate::root;

const EXTENSIONS: &str = "rs proto md py mjs ts tsx css html go c sh toml yml plan txt";
const PRONOUNS: [&str; 7] = [
    "who",
    "whom",
    "whoever",
    "somebody",
    "nobody",
    "everybody",
    "anybody",
];

#[test]
fn repository_contains_no_banned_terms() {
    let paths = EXTENSIONS
        .split(' ')
        .flat_map(|extension| files(&root(), extension));
    let mut errors = Vec::new();
    for path in paths.chain([root().join("Makefile")]) {
        let name = path
            .strip_prefix(root())
            .expect("the file is in the repository");
        errors.extend(check(&name.to_string_lossy(), &read(&path)));
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

#[test]
fn terminology_check_detects_every_banned_term() {
    for (term, _) in retired() {
        let word = term.trim_matches(['*', '`']).replace(' ', "_");
        assert!(
            !check("a.rs", &format!("fn {word}() {{}}")).is_empty(),
            "{term}"
        );
        if !term.starts_with('`') {
            let camel = format!("Is{}{}Set", word[..1].to_uppercase(), &word[1..]);
            assert!(!check("a.md", &camel).is_empty(), "{camel}");
            assert!(!check(&format!("src/{word}.rs"), "").is_empty(), "{term}");
        }
    }
    let comment = format!("f(); // Waits for {}.", PRONOUNS[3]);
    assert_eq!(check("a.rs", &comment).len(), 1);
    assert_eq!(
        check("a.rs", "silent.elapsed(); // Order of the whole batch."),
        [""; 0]
    );
}

/// Returns each term that `retired.words` bans, with its replacements.
fn retired() -> impl Iterator<Item = (&'static str, &'static str)> {
    let rows = include_str!("retired.words")
        .lines()
        .filter(|row| !row.starts_with('#'));
    rows.flat_map(|row| {
        let (terms, standard) = row.split_once(": ").expect("each row has a colon");
        terms.split(", ").map(move |term| (term, standard))
    })
}

/// Returns an error message for each banned term and vague pronoun in a file.
fn check(name: &str, text: &str) -> Vec<String> {
    let prose = words(&format!("{name}\n{text}"));
    let code = if name.ends_with(".rs") { text } else { "" };
    let identifiers: BTreeSet<_> = tokens(code).into_iter().collect();
    // Collect the file's distinct words, so that most banned terms can be ruled out without
    // scanning the whole text.
    let vocabulary: BTreeSet<_> = prose.split(' ').collect();
    let matches = |term: &str| {
        if term.starts_with('`') {
            return identifiers.contains(term.trim_matches('`'));
        }
        let first = term.split([' ', '*']).next().unwrap_or_default();
        vocabulary
            .range(first..)
            .next()
            .is_some_and(|word| word.starts_with(first))
            && prose.contains(format!(" {term} ").trim_end_matches("* "))
    };
    let mut errors: Vec<_> = retired()
        .filter(|(term, _)| matches(term))
        .map(|(term, standard)| format!("{name}: replace \"{term}\" with: {standard}"))
        .collect();
    for (number, line) in (1..).zip(text.lines()) {
        let comment = ["// ", "//! ", "# "]
            .iter()
            .find_map(|marker| line.split_once(marker));
        let comment = words(comment.unwrap_or_default().1);
        if let Some(word) = comment.split(' ').find(|word| PRONOUNS.contains(word)) {
            errors.push(format!("{name}:{number}: replace \"{word}\" with a noun"));
        }
    }
    errors
}

/// Splits prose and identifiers into lowercase words, with a space before and after each.
fn words(text: &str) -> String {
    let mut words = String::from(" ");
    let mut previous = b' ';
    for byte in text.bytes() {
        if previous.is_ascii_lowercase() && byte.is_ascii_uppercase() {
            words.push(' ');
        }
        let letter = if byte.is_ascii_alphabetic() {
            byte
        } else {
            b' '
        };
        words.push(letter.to_ascii_lowercase().into());
        previous = byte;
    }
    words + " "
}
