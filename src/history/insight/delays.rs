//! The delays of an agent over many calls, from the rows with each job's turns.

use std::collections::BTreeSet;
use std::ops::Range;

use super::turn::{Part, Turn};
use crate::row::Row;

/// Number of periods that a range is divided into.
const PERIODS: u64 = 48;
/// Number of the slowest turns.
const SLOWEST_MAX: usize = 20;

/// The milliseconds of each [`Part`], and of the whole pause.
pub type Figures = ([u32; 7], u32);

/// The turns of one period.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Period {
    /// In milliseconds since 1970.
    pub time: Range<u64>,
    /// Their number.
    pub turns: usize,
    /// Each figure has its own median, so they do not add up.
    pub median: Figures,
    /// The same for the 95th percentile.
    pub p95: Figures,
}

impl Period {
    fn of(time: Range<u64>, turns: &[(&Row, Turn)]) -> Self {
        let at = |percent: usize| {
            let of = |figure: &dyn Fn(&Turn) -> Option<u32>| {
                let mut all = Vec::from_iter(turns.iter().filter_map(|(_, turn)| figure(turn)));
                match (all.len() * percent).div_ceil(100) {
                    0 => 0,
                    rank => *all.select_nth_unstable(rank - 1).1,
                }
            };
            let parts = Part::ALL.map(|part| {
                of(&|turn| {
                    (part != Part::Network || turn.has_network).then_some(turn.parts[part as usize])
                })
            });
            (parts, of(&|turn| Some(turn.total_ms())))
        };
        Self {
            time,
            turns: turns.len(),
            median: at(50),
            p95: at(95),
        }
    }
}

/// A slow turn with its place.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Slow {
    /// The room's sid.
    pub session: String,
    /// The job's id.
    pub job: String,
    /// The agent's name.
    pub agent: String,
    /// The turn.
    pub turn: Turn,
}

/// What an agent's page shows.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Delays {
    /// The names of the agents that have turns.
    pub agents: BTreeSet<String>,
    /// The whole range.
    pub all: Period,
    /// Those of its periods that have turns.
    pub periods: Vec<Period>,
    /// The slowest first.
    pub slowest: Vec<Slow>,
}

impl Delays {
    pub(super) fn of(rows: &[Row], range: Range<u64>) -> Self {
        let of_row = |row| {
            let turns: Vec<Turn> = Row::body(row).unwrap_or_default();
            turns.into_iter().map(move |turn| (row, turn))
        };
        let all = rows.iter().flat_map(of_row);
        let mut turns = Vec::from_iter(all.filter(|(_, turn)| range.contains(&turn.start)));
        turns.sort_by_key(|(_, turn)| turn.start);
        let length = (range.end - range.start).div_ceil(PERIODS);
        let start_of = |(_, turn): &(&Row, Turn)| turn.start - (turn.start - range.start) % length;
        let periods = turns.chunk_by(|one, next| start_of(one) == start_of(next));
        let periods =
            periods.map(|all| Period::of(start_of(&all[0])..start_of(&all[0]) + length, all));
        let mut delays = Self {
            agents: turns.iter().map(|(row, _)| row.name.clone()).collect(),
            periods: periods.collect(),
            all: Period::of(range.clone(), &turns),
            slowest: Vec::new(),
        };
        turns.sort_by_key(|(_, turn)| std::cmp::Reverse(turn.total_ms()));
        let slowest = turns.into_iter().take(SLOWEST_MAX);
        delays.slowest.extend(slowest.map(|(row, turn)| Slow {
            session: row.session.clone(),
            job: row.key.clone(),
            agent: row.name.clone(),
            turn,
        }));
        delays
    }
}
