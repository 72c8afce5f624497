//! The periods for which rows are missing.

use std::ops::Range;

use crate::row::{Coverage, Kind, Row};

/// A period for which rows are missing.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Gap {
    /// Its start.
    pub start: u64,
    /// Its end.
    pub end: u64,
    /// What is missing, and why.
    pub reason: String,
}

/// Returns the gaps in the rows of [`Kind::GAP`], and the changes that no [`Kind::COVERAGE`] has.
pub(crate) fn of_rows(rows: &[Row]) -> Vec<Gap> {
    let evicted = rows.iter().filter(|row| row.kind == Kind::GAP);
    let mut gaps = Vec::from_iter(evicted.map(|row| Gap {
        start: row.at,
        end: row.ended_at.unwrap_or(row.at),
        reason: row.name.clone(),
    }));
    let spans = rows.iter().filter(|row| row.kind == Kind::COVERAGE);
    let mut spans = Vec::from_iter(spans.filter_map(|row| Some((row, row.body::<Coverage>()?))));
    spans.sort_by_key(|(row, coverage)| (&row.region, coverage.after));
    for of_region in spans.chunk_by(|one, next| one.0.region == next.0.region) {
        let mut until = 0;
        let mut ended_at = 0;
        for (row, coverage) in of_region {
            if coverage.after > until && row.at > ended_at {
                gaps.push(Gap {
                    start: ended_at,
                    end: row.at,
                    reason: format!("no voter of region {} has recorded the calls", row.region),
                });
            }
            until = until.max(coverage.until);
            ended_at = ended_at.max(row.ended_at.unwrap_or(0));
        }
    }
    gaps
}

/// Returns the parts of `gaps` within `range`, in order. Overlapping ones with the same reason become one.
pub(crate) fn within(gaps: impl IntoIterator<Item = Gap>, range: &Range<u64>) -> Vec<Gap> {
    let overlapping =
        (gaps.into_iter()).filter(|gap| gap.start <= range.end && range.start < gap.end);
    let mut all = Vec::from_iter(overlapping.map(|gap| Gap {
        start: gap.start.max(range.start),
        end: gap.end.min(range.end),
        ..gap
    }));
    all.sort_by(|one, other| (&one.reason, one.start).cmp(&(&other.reason, other.start)));
    all.dedup_by(|next, one| {
        let is_joined = next.reason == one.reason && next.start <= one.end;
        if is_joined {
            one.end = one.end.max(next.end);
        }
        is_joined
    });
    all.sort();
    all
}
