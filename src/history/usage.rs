//! Adds up what a project has used on each day.
//!
//! Nodes count bytes and the time of viewers. The other connection time comes from the log's meters, which all
//! regions store under the participant's sid. Six hours after a day, each region *seals* it: it replaces its
//! meters by their sums.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::row::{self, Amount, Kind, Row, encode};
use crate::time::{DAY_MS, day_of, format_day};

/// How long usage stays.
pub const KEPT_MS: u64 = 400 * DAY_MS;
/// Time for the last rows of a day to arrive, before it is sealed.
pub(crate) const SEAL_DELAY_MS: u64 = DAY_MS / 4;

/// The meters of one project, region and kind that begin on the same day, and end on the same day.
#[derive(Clone, Debug)]
pub(crate) struct Meters {
    pub(crate) project: String,
    pub(crate) region: String,
    pub(crate) kind: String,
    pub(crate) count: u64,
    /// The first day, and the sum of the times since its start.
    pub(crate) start: (u64, u64),
    /// The same for the ends.
    pub(crate) end: Option<(u64, u64)>,
}

impl Meters {
    /// Returns the usage rows of `days`. Open meters run until `now`.
    pub(crate) fn rows(&self, days: Range<u64>, now: u64) -> impl Iterator<Item = Row> {
        let (first, before) = self.start;
        let (last, until) = self
            .end
            .unwrap_or((day_of(now), self.count * (now % DAY_MS)));
        let is_session = self.kind == row::ROOM;
        let last_counted = if is_session { first } else { last };
        let days = days.start.max(first)..days.end.min(last_counted + 1);
        days.step_by(DAY_MS as usize).map(move |day| {
            let end = if day == last {
                until
            } else {
                self.count * DAY_MS
            };
            let ms = end.saturating_sub(if day == first { before } else { 0 });
            Row {
                kind: Kind::USAGE,
                key: format!(
                    "{}/{}/{}/{}",
                    self.project,
                    day / DAY_MS,
                    self.kind,
                    self.region
                ),
                version: 1,
                project: self.project.clone(),
                region: self.region.clone(),
                name: self.kind.clone(),
                at: day,
                ended_at: Some(day + DAY_MS),
                body: encode(&Amount {
                    ms: if is_session { 0 } else { ms.cast_signed() },
                    count: if is_session { self.count } else { 0 },
                }),
                // It marks the row as a region's, which counts only once its day is sealed.
                detail: vec![1],
                ..Row::default()
            }
        })
    }
}

/// Adds up the rows with the same key.
pub(crate) fn add_up(rows: impl Iterator<Item = Row>) -> Vec<Row> {
    let mut sums = BTreeMap::<_, (Row, Amount)>::new();
    for row in rows {
        let amount: Amount = row.body().unwrap_or_default();
        let (_, sum) = sums
            .entry(row.key.clone())
            .or_insert((row, Amount::default()));
        sum.ms += amount.ms;
        sum.count += amount.count;
    }
    let with_body = |(row, sum)| Row {
        body: encode(&sum),
        ..row
    };
    sums.into_values().map(with_body).collect()
}

/// What was used.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Used {
    /// The connection time. Each day and kind is rounded, so that all sums agree.
    pub seconds: u64,
    /// Bytes from clients.
    pub bytes_in: u64,
    /// Bytes to clients.
    pub bytes_out: u64,
    /// The sessions that have started. A kind of participant has none.
    pub sessions: u64,
}

impl std::iter::Sum for Used {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, one| Self {
            seconds: sum.seconds + one.seconds,
            bytes_in: sum.bytes_in + one.bytes_in,
            bytes_out: sum.bytes_out + one.bytes_out,
            sessions: sum.sessions + one.sessions,
        })
    }
}

/// One day's usage.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Day {
    /// The day's start.
    pub at: u64,
    /// The sum of all kinds.
    pub total: Used,
    /// By kind of participant.
    pub kinds: BTreeMap<String, Used>,
}

/// Returns the days of a project's usage rows, oldest first.
pub(crate) fn days(rows: &[Row]) -> Vec<Day> {
    let mut days = BTreeMap::<_, BTreeMap<_, (i64, Used)>>::new();
    for row in rows.iter().filter(|row| row.kind == Kind::USAGE) {
        let amount: Amount = row.body().unwrap_or_default();
        let (ms, used) = days
            .entry(row.at)
            .or_default()
            .entry(&row.name)
            .or_default();
        *ms += amount.ms;
        used.seconds = ((*ms).max(0).cast_unsigned() + 500) / 1000;
        used.bytes_in += row.bytes_in;
        used.bytes_out += row.bytes_out;
        used.sessions += amount.count;
    }
    let day = |(at, kinds): (u64, BTreeMap<&String, (i64, Used)>)| Day {
        at,
        total: kinds.values().map(|(_, used)| *used).sum(),
        kinds: (kinds.into_iter())
            .filter(|(kind, _)| *kind != row::ROOM)
            .map(|(kind, (_, used))| (kind.clone(), used))
            .collect(),
    };
    days.into_iter().map(day).collect()
}

/// Renders the days of the project with this name as CSV (RFC 4180).
#[must_use]
pub fn csv(project: &str, days: &[Day]) -> String {
    const HEADER: [&str; 7] = [
        "project",
        "day",
        "kind",
        "connection_seconds",
        "bytes_in",
        "bytes_out",
        "sessions",
    ];
    // Spreadsheets run a cell with such a beginning as a formula, even in quotes.
    let is_formula = project.starts_with(['=', '+', '-', '@', '\t', '\r']);
    let project = format!("{}{project}", if is_formula { "'" } else { "" });
    let write = || -> Result<Vec<u8>, Box<dyn std::error::Error>> {
        let mut to = csv::Writer::from_writer(Vec::new());
        to.write_record(HEADER)?;
        for day in days {
            let kinds = day.kinds.iter().map(|(kind, used)| (kind.as_str(), used));
            for (kind, used) in std::iter::once(("all", &day.total)).chain(kinds) {
                let figures = [used.seconds, used.bytes_in, used.bytes_out, used.sessions];
                let names = [project.clone(), format_day(day.at), kind.to_owned()];
                to.write_record(names.into_iter().chain(figures.map(|one| one.to_string())))?;
            }
        }
        Ok(to.into_inner()?)
    };
    let bytes = write().expect("writing to memory cannot fail");
    String::from_utf8(bytes).expect("all cells are text")
}
