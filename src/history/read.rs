//! Answers the questions of the admin service and of the session API, from the rows of all regions.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use thiserror::Error;

use crate::call::{Call, Participant};
use crate::gap::{self, Gap};
use crate::row::{self, Kind, Row, Rows};
use crate::store::{Filter, ROWS_MAX, Select};
use crate::time::END;
use crate::usage::{self, Day};

/// Maximum number of sessions in a page.
pub const PAGE_MAX: usize = 100;
/// Number of pages that one request reads while too few sessions pass its own test.
const ROUNDS_MAX: usize = 20;

/// Why a question has no answer.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum ReadError {
    /// The node keeps no history.
    #[error("history is turned off, because history.retention is 0")]
    Off,
    /// The store has failed, or does not answer.
    #[error("history is unavailable: {0}")]
    Unavailable(String),
    /// No region that answers has the session.
    #[error("session {0:?} is not in the history{hint}", hint = if .0.starts_with("RM_") { "" } else { "; a session's id is a room's sid, which begins with RM_" })]
    NotFound(String),
    /// The project stores no uploads, and the session has none.
    #[error("this project stores no uploads of agents: turn on its user data recording")]
    NoUploads,
    /// The session lacks the file.
    #[error("the session has no such recording")]
    NoFile,
    /// The request is wrong.
    #[error("{0}")]
    Invalid(String),
}

/// The rows that a [`Source`] has found.
#[derive(Debug, Default)]
pub struct Reply {
    /// The rows of all stores. Two may have the same id.
    pub rows: Vec<Row>,
    /// The regions whose stores lack rows.
    pub gaps: Vec<(String, Gap)>,
    /// The regions that have not answered.
    pub silent: Vec<String>,
}

/// Runs queries: on the stores of all regions, or in tests on one.
pub trait Source: Sync {
    /// Runs a query in a project.
    fn select(
        &self,
        project: &str,
        select: Select,
    ) -> impl Future<Output = Result<Reply, ReadError>> + Send;
}

/// One page of sessions.
#[derive(Debug, Default)]
pub struct Page {
    /// The sessions, without their events.
    pub calls: Vec<Call>,
    /// The cursor of the next page.
    pub next: Option<String>,
    /// The periods of the filter's range for which sessions may be missing.
    pub gaps: Vec<Gap>,
}

/// The questions about one project at one time.
#[derive(Debug)]
pub struct Reader<S> {
    /// Where the rows are.
    pub source: S,
    /// The project's id.
    pub project: String,
    /// The present.
    pub now: u64,
    /// The value of `history.retention`.
    pub retention_ms: u64,
}

/// A list with pages. An item's *place* in it is a time and a unique text.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum List {
    /// A project's sessions.
    Sessions,
    /// A session's participants.
    Participants,
    /// A session's events.
    Events,
    /// A session's transcript.
    Transcript,
    /// The spans of its agents.
    Spans,
    /// Their log records.
    Logs,
    /// Their metric points.
    Metrics,
}

impl List {
    const fn letter(self) -> char {
        match self {
            Self::Sessions => 's',
            Self::Participants => 'p',
            Self::Events => 'e',
            Self::Transcript => 'c',
            Self::Spans => 't',
            Self::Logs => 'l',
            Self::Metrics => 'm',
        }
    }

    pub(crate) fn cursor(self, (at, key): &(u64, String)) -> String {
        format!("{}{at}.{key}", self.letter())
    }

    /// Returns the place in a cursor. An empty one begins the list.
    ///
    /// # Errors
    /// The text is no cursor of this list.
    pub fn parse(self, cursor: &str) -> Result<Option<(u64, String)>, ReadError> {
        if cursor.is_empty() {
            return Ok(None);
        }
        let parts = cursor
            .strip_prefix(self.letter())
            .and_then(|rest| rest.split_once('.'));
        let place = parts.and_then(|(at, key)| Some((at.parse().ok()?, key.to_owned())));
        let wrong =
            || ReadError::Invalid("the cursor is not one that this list has given out".to_owned());
        place
            .filter(|(at, _)| *at <= END)
            .map(Some)
            .ok_or_else(wrong)
    }

    /// Returns up to `size` of `items` after a cursor, and the next cursor.
    ///
    /// # Errors
    /// The cursor is wrong.
    pub fn page<T>(
        self,
        items: impl IntoIterator<Item = T>,
        place: impl Fn(&T) -> (u64, String),
        (cursor, size): (&str, usize),
        is_ascending: bool,
    ) -> Result<(Vec<T>, Option<String>), ReadError> {
        let after = self.parse(cursor)?;
        let mut rest = Vec::from_iter(items.into_iter().map(|item| (place(&item), item)));
        rest.retain(|(place, _)| {
            after
                .as_ref()
                .is_none_or(|after| place != after && (place > after) == is_ascending)
        });
        rest.sort_by(|one, other| one.0.cmp(&other.0));
        if !is_ascending {
            rest.reverse();
        }
        let has_more = rest.len() > size;
        rest.truncate(size);
        let last = if has_more { rest.last() } else { None };
        let next = last.map(|(place, _)| self.cursor(place));
        Ok((rest.into_iter().map(|(_, item)| item).collect(), next))
    }
}

impl<S: Source> Reader<S> {
    async fn select(&self, select: Select) -> Result<Reply, ReadError> {
        self.source.select(&self.project, select).await
    }

    /// Returns the gaps that the stores know of, each with its region.
    async fn stored_gaps(&self) -> Result<Vec<(String, Gap)>, ReadError> {
        let mut rows = self.select(Select::Gaps).await?.rows;
        rows.sort_by(|one, other| one.region.cmp(&other.region));
        let regions = rows.chunk_by(|one, next| one.region == next.region);
        let of_region = |rows: &[Row]| {
            Vec::from_iter(
                gap::of_rows(rows)
                    .into_iter()
                    .map(|gap| (rows[0].region.clone(), gap)),
            )
        };
        Ok(regions.flat_map(of_region).collect())
    }

    /// Returns up to `size` of the sessions that pass `filter` and `is_wanted`, which must not look at participants.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn sessions(
        &self,
        mut filter: Filter,
        size: usize,
        is_wanted: impl Fn(&Call) -> bool + Send + Sync,
    ) -> Result<Page, ReadError> {
        let size = size.clamp(1, PAGE_MAX);
        let mut page = Page::default();
        let mut gaps = self.stored_gaps().await?;
        // Only a participant or a sid can lead to a former session that its survivor does not also match.
        let follows_merges = filter.identity.is_some() || filter.search.is_some();
        for round in 0..ROUNDS_MAX {
            let count = if round == 0 { size } else { PAGE_MAX };
            let mut reply = self
                .select(Select::Sessions(filter.clone(), count as u64 + 1))
                .await?;
            gaps.append(&mut reply.gaps);
            let places =
                BTreeSet::from_iter(reply.rows.into_iter().map(|row| (row.at, row.session)));
            let (places, mut next) =
                List::Sessions.page(places, Clone::clone, ("", count), filter.is_ascending)?;
            let mut ids = Vec::from_iter(places.iter().map(|(_, id)| id.clone()));
            if round > 0 {
                // Few sessions pass, so their participants are not worth reading before the test.
                let bare = self.calls(&ids, Kind::SESSION).await?;
                ids.retain(|id| bare.get(id).is_some_and(&is_wanted));
            }
            let mut calls = self.calls(&ids, Kind::VISIT).await?;
            for (index, place @ (_, id)) in places.iter().enumerate() {
                let call = calls.remove(id).filter(|call| {
                    (follows_merges || call.id == *id)
                        && call.ended_at.is_none_or(|end| end >= filter.ended_from)
                        && !page.calls.iter().any(|known| known.id == call.id)
                        && is_wanted(call)
                });
                page.calls.extend(call);
                if page.calls.len() == size && index + 1 < places.len() {
                    next = Some(List::Sessions.cursor(place));
                    break;
                }
            }
            page.next = next;
            filter.after = List::Sessions.parse(page.next.as_deref().unwrap_or_default())?;
            if page.next.is_none() || page.calls.len() == size {
                break;
            }
        }
        let oldest = self.now.saturating_sub(self.retention_ms);
        // An open range would name the time before the cluster's first start.
        let start = filter
            .started_from
            .max(filter.ended_from.min(self.now))
            .max(oldest);
        let range = start..filter.started_before.unwrap_or(END).min(self.now);
        page.gaps = gap::within(gaps.into_iter().map(|(_, gap)| gap), &range);
        Ok(page)
    }

    /// Reads sessions with their rows up to the kind `last`. A merged one's id leads to the survivor.
    async fn calls(&self, ids: &[String], last: Kind) -> Result<BTreeMap<String, Call>, ReadError> {
        let mut all = Reply::default();
        let mut asked = BTreeSet::from_iter(ids.iter().cloned());
        let mut wanted = ids.to_vec();
        let mut survivors = BTreeMap::new();
        let mut is_cut = false;
        while !wanted.is_empty() {
            let mut reply = self
                .select(Select::Rows(std::mem::take(&mut wanted), last))
                .await?;
            is_cut |= reply.rows.len() >= ROWS_MAX;
            for row in reply.rows.iter().filter(|row| row.kind == Kind::SESSION) {
                let body: row::Session = row.body().unwrap_or_default();
                let linked = body.former.iter().chain(&body.merged_into);
                wanted.extend(linked.filter(|id| asked.insert((*id).clone())).cloned());
                survivors.extend(body.merged_into.map(|id| (row.session.clone(), id)));
            }
            all.rows.append(&mut reply.rows);
            all.gaps.append(&mut reply.gaps);
            all.silent.append(&mut reply.silent);
        }
        if is_cut && ids.len() > 1 {
            let (first, second) = ids.split_at(ids.len() / 2);
            drop(all);
            let mut calls = Box::pin(self.calls(first, last)).await?;
            calls.append(&mut Box::pin(self.calls(second, last)).await?);
            return Ok(calls);
        }
        // The bound ends a cycle, which two regions that disagree can write.
        let survivor = |id| {
            std::iter::successors(Some(id), |id| survivors.get(*id))
                .take(8)
                .last()
        };
        let rows = Rows::from_iter(all.rows).into_vec();
        let mut by_call = BTreeMap::<_, Vec<_>>::new();
        for row in &rows {
            by_call.entry(survivor(&row.session)).or_default().push(row);
        }
        let call = |id| {
            let id = survivor(id)?;
            let answers = |region: &str| !all.silent.iter().any(|silent| silent == region);
            let mut call = Call::new(id, by_call.get(&Some(id))?, answers, self.now)?;
            self.add_gaps(&mut call, &all.gaps);
            if is_cut {
                call.add_gaps(vec![Gap {
                    start: 0,
                    end: END,
                    reason: format!("a response has only {ROWS_MAX} rows of a session"),
                }]);
            }
            Some(call)
        };
        Ok(ids
            .iter()
            .filter_map(|id| Some((id.clone(), call(id)?)))
            .collect())
    }

    fn add_gaps(&self, call: &mut Call, gaps: &[(String, Gap)]) {
        let own = gaps
            .iter()
            .filter(|(region, _)| call.regions.contains(region));
        let expired = Gap {
            start: 0,
            end: self.now.saturating_sub(self.retention_ms),
            reason: "the rows are older than history.retention".to_owned(),
        };
        call.add_gaps(own.map(|(_, gap)| gap.clone()).chain([expired]).collect());
    }

    /// Reads one session with its events.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn call(&self, id: &str) -> Result<Call, ReadError> {
        let id = row::storable(id);
        // The lasting kinds have an empty session.
        let wanted = Vec::from_iter((!id.is_empty()).then(|| id.clone()));
        let Some(mut call) = self.calls(&wanted, Kind::EVENT).await?.remove(&id) else {
            return Err(
                match self
                    .select(Select::Rows(wanted, Kind::SESSION))
                    .await?
                    .silent
                    .first()
                {
                    Some(region) => ReadError::Unavailable(format!(
                        "region {region} does not answer, and may have session {id:?}"
                    )),
                    None => ReadError::NotFound(id),
                },
            );
        };
        let mut gaps = self.stored_gaps().await?;
        // An eviction takes whole sessions, so it has spared this one.
        gaps.retain(|(_, gap)| gap.reason != crate::store::EVICTED);
        self.add_gaps(&mut call, &gaps);
        Ok(call)
    }

    /// Reads the hops of up to [`PAGE_MAX`] participants of a call, for [`Participant::hops`].
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn details(
        &self,
        call: &Call,
        participants: &[&Participant],
    ) -> Result<Vec<Row>, ReadError> {
        if participants.is_empty() {
            return Ok(Vec::new());
        }
        let sids = participants
            .iter()
            .take(PAGE_MAX)
            .map(|one| one.sid.clone());
        let reply = self
            .select(Select::Details(call.ids.clone(), sids.collect()))
            .await?;
        Ok(Rows::from_iter(reply.rows).into_vec())
    }

    /// Counts the sessions of an identity, and returns those whose room has it in its name or tags.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn sessions_of(
        &self,
        identity: &str,
    ) -> Result<(usize, BTreeSet<String>), ReadError> {
        let filter = Filter {
            identity: Some(identity.to_owned()),
            ..Filter::default()
        };
        let all = self
            .select(Select::Sessions(filter, ROWS_MAX as u64))
            .await?
            .rows;
        let all = Vec::from_iter(BTreeSet::from_iter(all.into_iter().map(|row| row.session)));
        let mut named = BTreeSet::new();
        for part in all.chunks(10 * PAGE_MAX) {
            let rows = self
                .select(Select::Rows(part.to_vec(), Kind::SESSION))
                .await?
                .rows
                .into_iter();
            named.extend(
                rows.filter(|row| crate::erasure::blank_session(row, identity).is_some())
                    .map(|row| row.session),
            );
        }
        Ok((all.len(), named))
    }

    /// Returns the result of a call in one line.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn diagnosis(&self, call: &Call) -> Result<String, ReadError> {
        Ok(call.diagnosis(&self.details(call, call.worst().as_slice()).await?))
    }

    /// Returns the usage of `days`, and its gaps. The open meters of `silent` regions do not run.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn usage(
        &self,
        days: Range<u64>,
        silent: Vec<String>,
    ) -> Result<(Vec<Day>, Vec<Gap>), ReadError> {
        let coverage = self.select(Select::Gaps).await?.rows;
        let mut gaps = gap::of_rows(&coverage);
        gaps.retain(|gap| gap.reason != crate::store::EVICTED);
        gaps.extend(silent.iter().map(|region| {
            let own = coverage
                .iter()
                .filter(|row| row.kind == Kind::COVERAGE && row.region == *region);
            Gap {
                start: own.filter_map(|row| row.ended_at).max().unwrap_or(0),
                end: END,
                reason: format!("region {region} does not answer"),
            }
        }));
        let select = Select::Usage {
            from: days.start,
            until: days.end,
            now: self.now,
            silent,
        };
        let reply = self.select(select).await?;
        gaps.extend(reply.gaps.into_iter().map(|(_, gap)| gap));
        Ok((
            usage::days(&reply.rows),
            gap::within(gaps, &(days.start..days.end.min(self.now))),
        ))
    }
}
