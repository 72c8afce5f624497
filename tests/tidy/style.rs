//! Rejects two idioms that clippy has no lint for: a `let` that pairs values only to name them, and a
//! `filter` that ignores its item.

use crate::docs::{files, read};
use crate::imports::tokens;
use crate::root;

#[test]
fn sources_bind_one_value_per_let_and_write_an_if_for_a_condition() {
    let mut errors = Vec::new();
    for path in files(&root(), "rs") {
        let found = check(&read(&path));
        errors.extend(found.iter().map(|one| format!("{}:{one}", path.display())));
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

#[test]
fn style_check_detects_both_idioms_and_nothing_else() {
    for (text, count) in [
        ("let (a, mut b) = (f(1), 2);", 1),
        ("let (a, b) = pair;", 0),
        ("let (a, b) = (c + 1).split();", 0),
        ("let (Some(a), Some(b)) = (c, d) else { return };", 0),
        ("a.filter(|_| b);", 1),
        ("a.filter(|one| one.b);", 0),
        ("(0..9).filter(|_| random());", 0),
    ] {
        assert_eq!(check(text).len(), count, "{text}");
    }
}

/// Returns the line number and the remedy for each occurrence.
fn check(text: &str) -> Vec<String> {
    let tokens = tokens(text);
    let mut found = Vec::new();
    for at in 0..tokens.len() {
        // After a range, a closure without an argument repeats a trial.
        let follows_range = matches!(tokens[..at], [.., ".", "." | "=", _, ")"]);
        let remedy = match &tokens[at..] {
            ["let", rest @ ..] if is_paired(rest) => "bind one value per `let`",
            [".", "filter", "(", "|", "_", "|", ..] if !follows_range => "write an `if`",
            _ => continue,
        };
        let offset = tokens[at].as_ptr().addr() - text.as_ptr().addr();
        found.push(format!("{}: {remedy}", text[..=offset].lines().count()));
    }
    found
}

fn is_paired(binding: &[&str]) -> bool {
    let value = after_parentheses(binding).strip_prefix(&["="]);
    value.is_some_and(|value| after_parentheses(value).starts_with(&[";"]))
}

/// Returns the tokens after a leading group in parentheses, or none if there is no such group.
fn after_parentheses<'a>(tokens: &'a [&'a str]) -> &'a [&'a str] {
    let mut depth = 0;
    let end = tokens.iter().position(|token| {
        depth += i32::from(*token == "(") - i32::from(*token == ")");
        depth <= 0
    });
    match end {
        Some(end @ 1..) => &tokens[end + 1..],
        _ => &[],
    }
}
