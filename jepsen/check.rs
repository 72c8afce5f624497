//! The checkers, which find violations in the observations of clients and the admin API.
//!
//! Each checker is a pure function, called by [`crate::run`]. Its tests use one valid synthetic
//! history, and one for each kind of violation.

pub(crate) mod convergence;
pub(crate) mod coverage;
pub(crate) mod data;
pub(crate) mod durability;
pub(crate) mod feed;
pub(crate) mod leak;
pub(crate) mod media;
pub(crate) mod owner;
pub(crate) mod registers;
pub(crate) mod revocation;
pub(crate) mod sets;
pub(crate) mod versioned;

use serde::Serialize;

/// Maximum number of violations listed per checker. Further ones are only counted.
const LISTED_MAX: usize = 20;

/// One checker's result for a run.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize)]
pub(crate) struct CheckResult {
    /// Name of the checker.
    pub(crate) checker: &'static str,
    /// Summary of the checked data, such as "12,000 operations on 90 keys".
    pub(crate) summary: String,
    /// The first violations, up to `LISTED_MAX`.
    pub(crate) violations: Vec<String>,
    /// Total number of violations.
    pub(crate) count: usize,
    /// Reasons why the check was inconclusive. Any entry prevents the run from passing.
    pub(crate) undecided: Vec<String>,
}

impl CheckResult {
    /// Creates a result without violations.
    pub(crate) fn new(checker: &'static str) -> Self {
        Self {
            checker,
            ..Self::default()
        }
    }

    /// Counts a violation, and stores its description unless `LISTED_MAX` is reached.
    pub(crate) fn violated(&mut self, what: String) {
        self.count += 1;
        if self.violations.len() < LISTED_MAX {
            self.violations.push(what);
        }
    }

    /// Adds several violations.
    pub(crate) fn extend(&mut self, violations: impl IntoIterator<Item = String>) {
        for violation in violations {
            self.violated(violation);
        }
    }
}

/// Formats nanoseconds as seconds with three decimals.
pub(crate) fn seconds(ns: u64) -> String {
    format!("{:.3} s", ns as f64 / 1e9)
}
