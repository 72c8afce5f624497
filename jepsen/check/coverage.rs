//! Checks that a run had enough operations and faults to be meaningful.

use super::Opinion;

/// A minimum count that a run must reach.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Need {
    /// Name of the count, such as "acknowledged writes during faults".
    pub(crate) what: String,
    pub(crate) least: u64,
    pub(crate) seen: u64,
}

/// Marks the run as undecided for each requirement that it misses.
pub(crate) fn judge(needs: &[Need]) -> Opinion {
    let mut opinion = Opinion::new("coverage");
    let counts: Vec<String> = needs
        .iter()
        .map(|need| format!("{} {}", need.seen, need.what))
        .collect();
    opinion.looked_at = counts.join(", ");
    for need in needs.iter().filter(|need| need.seen < need.least) {
        opinion.undecided.push(format!(
            "only {} {}, {} are needed",
            need.seen, need.what, need.least
        ));
    }
    opinion
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_below_minimum_coverage_is_undecided() {
        let need = |seen| Need {
            what: "writes".to_owned(),
            least: 10,
            seen,
        };
        assert!(judge(&[need(10)]).undecided.is_empty());
        assert_eq!(judge(&[need(9), need(0), need(11)]).undecided.len(), 2);
    }
}
