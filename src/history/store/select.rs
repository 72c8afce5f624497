//! The queries that a node sends to one store of each region. All of them return rows.
//!
//! A kind is a literal in each statement, because only then do the engines use its partial indexes.

use std::collections::BTreeMap;
use std::ops::Range;

use minicbor::{Decode, Encode};
use sqlx::Row as _;

use super::{Result, Sql, Store, number, optional_number};
use crate::row::{Kind, Row, storable};
use crate::time::{DAY_MS, END};
use crate::usage::Meters;

/// Maximum number of rows that a query returns.
pub const ROWS_MAX: usize = 100_000;

/// Selects sessions. All conditions must hold.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct Filter {
    /// The identity of one of its participants.
    #[n(0)]
    pub identity: Option<String>,
    /// The room's name.
    #[n(1)]
    pub room: Option<String>,
    /// The beginning of the room's name.
    #[n(2)]
    pub room_prefix: Option<String>,
    /// An identity, the beginning of the room's name, or the sid of the room or of a participant.
    #[n(3)]
    pub search: Option<String>,
    /// It has started at or after this time.
    #[n(4)]
    pub started_from: u64,
    /// It has started before this time.
    #[n(5)]
    pub started_before: Option<u64>,
    /// It has not ended before this time.
    #[n(6)]
    pub ended_from: u64,
    /// Whether the oldest comes first.
    #[n(7)]
    pub is_ascending: bool,
    /// The start and the id of the previous page's last session.
    #[n(8)]
    pub after: Option<(u64, String)>,
}

/// A query within one project.
#[derive(Clone, Encode, Decode, Debug)]
pub enum Select {
    /// Up to this many sessions in order, as rows with only their id and their start.
    #[n(0)]
    Sessions(#[n(0)] Filter, #[n(1)] u64),
    /// The rows of these sessions up to a kind, without their detail.
    #[n(1)]
    Rows(#[n(0)] Vec<String>, #[n(1)] Kind),
    /// The visits of these sessions and participant sids, with their detail.
    #[n(2)]
    Details(#[n(0)] Vec<String>, #[n(1)] Vec<String>),
    /// The rows from which gaps follow.
    #[n(3)]
    Gaps,
    /// The usage rows of some days until `now`.
    #[n(4)]
    Usage {
        /// The first day's start.
        #[n(0)]
        from: u64,
        /// The last day's end.
        #[n(1)]
        until: u64,
        /// The time until which open meters run.
        #[n(2)]
        now: u64,
        /// The regions that do not answer. Their open meters run until their last row.
        #[n(3)]
        silent: Vec<String>,
    },
    /// The rows from which the usage of all projects follows, in the order of their ids.
    #[n(5)]
    Backup,
    /// The rows of these sessions and kinds with their detail, if need be from one key up to another.
    #[n(6)]
    Uploads(
        #[n(0)] Vec<String>,
        #[n(1)] Vec<Kind>,
        #[n(2)] Option<[String; 2]>,
    ),
    /// Any one row that an agent has uploaded for these sessions.
    #[n(7)]
    FirstUpload(#[n(0)] Vec<String>),
    /// The turns of one agent or of all, from one time until another.
    #[n(8)]
    Turns(#[n(0)] Option<String>, #[n(1)] u64, #[n(2)] u64),
}

impl Store {
    /// Runs a query.
    ///
    /// # Errors
    /// The store has failed.
    pub async fn select(&self, project: &str, select: &Select) -> Result<Vec<Row>> {
        match select {
            Select::Sessions(filter, limit) => self.sessions(project, filter, *limit).await,
            Select::Rows(sessions, last) => {
                let sql = Sql::rows(false)
                    .and("FROM records WHERE session IN ")
                    .list(sessions);
                let sql =
                    sql.and(" AND +kind <= ? AND project = ? ORDER BY session, kind, key LIMIT ?");
                (self.fetch_rows(
                    sql.number(last.0.into())
                        .text(project)
                        .number(ROWS_MAX as u64),
                ))
                .await
            }
            Select::Details(sessions, sids) => {
                let sql = Sql::rows(true)
                    .and("FROM records WHERE session IN ")
                    .list(sessions);
                let mut sql = sql
                    .and(" AND kind = 4 AND project = ? AND (1 = 0")
                    .text(project);
                for sid in sids {
                    sql = sql.and(" OR ").key_under(sid);
                }
                self.fetch_rows(sql.and(") ORDER BY session, key LIMIT 1000"))
                    .await
            }
            Select::Gaps => {
                let sql =
                    "FROM records WHERE session = '' AND kind IN (6, 10) AND project IN ('', ?)";
                self.fetch_rows(Sql::rows(false).and(sql).text(project))
                    .await
            }
            Select::Backup => {
                let sql =
                    "FROM records WHERE session = '' AND kind BETWEEN 7 AND 10 ORDER BY kind, key";
                self.fetch_rows(Sql::rows(true).and(sql)).await
            }
            Select::Uploads(sessions, kinds, keys) => {
                self.uploads(project, (sessions, kinds), keys.as_ref())
                    .await
            }
            Select::FirstUpload(sessions) => self.first_upload(project, sessions).await,
            Select::Turns(agent, from, until) => {
                self.turns(project, agent.as_deref(), [*from, *until]).await
            }
            Select::Usage {
                from,
                until,
                now,
                silent,
            } => self.usage(project, *from..*until, *now, silent).await,
        }
    }

    async fn sessions(&self, project: &str, filter: &Filter, limit: u64) -> Result<Vec<Row>> {
        let of_person = |sql: Sql, identity: &str| {
            let sql = sql.and(
                "SELECT session AS id FROM records WHERE kind = 2 AND project = ? AND name = ?",
            );
            sql.text(project).text(&storable(identity))
        };
        let of_rooms = |sql: Sql, first: &str, suffix: &str| {
            let sql = sql.and("SELECT session AS id FROM records WHERE kind = 1 AND project = ? AND name BETWEEN ? AND ?");
            let first = storable(first);
            sql.text(project).text(&first).text(&(first + suffix))
        };
        const LAST: &str = "\u{10ffff}";
        let mut sql = Sql::new("SELECT DISTINCT at, session FROM ");
        let mut joiner = "(";
        let mut next = |sql: Sql| sql.and(std::mem::replace(&mut joiner, " INTERSECT "));
        if let Some(text) = &filter.search {
            sql = of_person(next(sql).and("SELECT id FROM ("), text);
            sql = of_rooms(sql.and(" UNION "), text, LAST)
                .and(" UNION SELECT session FROM records WHERE kind = 2 AND key = ?")
                .and(" UNION SELECT session FROM records WHERE kind = 1 AND session = ?) AS found")
                .text(&storable(text))
                .text(&storable(text));
        }
        if let Some(identity) = &filter.identity {
            sql = of_person(next(sql), identity);
        }
        for (name, suffix) in [(&filter.room, ""), (&filter.room_prefix, LAST)] {
            if let Some(name) = name {
                sql = of_rooms(next(sql), name, suffix);
            }
        }
        // SQLite keeps the order of a cross join, and so starts with the few sessions that have the name.
        sql = sql.and(if joiner == "(" {
            "records WHERE project = ? AND at >= ? AND at < ?"
        } else {
            ") AS named CROSS JOIN records WHERE session = id AND project || '' = ? AND +at >= ? AND +at < ?"
        });
        let mut range = filter.started_from..filter.started_before.unwrap_or(END);
        match &filter.after {
            Some((at, _)) if filter.is_ascending => range.start = range.start.max(*at),
            Some((at, _)) => range.end = range.end.min(at.saturating_add(1)),
            None => {}
        }
        sql = (sql.text(project).number(range.start).number(range.end))
            .and(" AND kind = 1 AND coalesce(ended_at, ?) >= ?")
            .number(END)
            .number(filter.ended_from);
        if let Some((at, id)) = &filter.after {
            let beyond = if filter.is_ascending {
                " AND (at <> ? OR session > ?)"
            } else {
                " AND (at <> ? OR session < ?)"
            };
            sql = sql.and(beyond).number(*at).text(&storable(id));
        }
        let order = if filter.is_ascending {
            " ORDER BY at, session"
        } else {
            " ORDER BY at DESC, session DESC"
        };
        let found = self
            .fetch(sql.and(order).and(" LIMIT ?").number(limit))
            .await?;
        let thin = |row| {
            Ok(Row {
                at: number(row, 0)?,
                session: row.try_get(1)?,
                project: project.to_owned(),
                ..Row::default()
            })
        };
        found.iter().map(thin).collect()
    }

    /// Returns the last end of one kind for each region.
    pub(super) async fn ends_by_region(&self, kind: Kind) -> Result<BTreeMap<String, u64>> {
        let sql = Sql::new(
            "SELECT region, max(ended_at) FROM records WHERE session = '' AND kind = ? GROUP BY region",
        );
        let found = self.fetch(sql.number(kind.0.into())).await?;
        found
            .iter()
            .map(|row| Ok((row.try_get(0)?, number(row, 1)?)))
            .collect()
    }

    async fn usage(
        &self,
        project: &str,
        days: Range<u64>,
        now: u64,
        silent: &[String],
    ) -> Result<Vec<Row>> {
        let sealed = self.ends_by_region(Kind::SEALED).await?;
        let sealed = |region: &String| sealed.get(region).copied().unwrap_or(0);
        let heard = self.ends_by_region(Kind::COVERAGE).await?;
        let sums = Sql::rows(true)
            .and("FROM records WHERE kind = 8 AND project = ? AND at >= ? AND at < ?");
        let mut rows = self
            .fetch_rows(sums.text(project).number(days.start).number(days.end))
            .await?;
        rows.retain(|row| row.detail.is_empty() || row.at < sealed(&row.region));
        let meters = self.meters(("project = ?", project), &days).await?;
        rows.extend(crate::usage::add_up(meters.iter().flat_map(|group| {
            let last = heard.get(&group.region).copied().unwrap_or(0);
            let now = if silent.contains(&group.region) {
                last.min(now)
            } else {
                now
            };
            group.rows(days.start.max(sealed(&group.region))..days.end, now)
        })));
        Ok(rows)
    }

    /// Groups the meters that overlap `days`, so that the answer is small however many there are.
    pub(super) async fn meters(
        &self,
        (scope, value): (&'static str, &str),
        days: &Range<u64>,
    ) -> Result<Vec<Meters>> {
        let mut all = Vec::new();
        // With `OR`, SQLite would read the project's meters of all days.
        for is_open in [false, true] {
            let mut sql = Sql::new(
                "SELECT project, region, name, count(*), at / 86400000, CAST(sum(at % 86400000) AS BIGINT), \
                 ended_at / 86400000, CAST(sum(ended_at % 86400000) AS BIGINT) FROM records WHERE kind = 7 AND ",
            );
            sql = sql
                .and(scope)
                .text(value)
                .and(" AND at > 0 AND at < ? AND ")
                .number(days.end);
            sql = if is_open {
                sql.and("ended_at IS NULL")
            } else {
                sql.and("ended_at >= ?").number(days.start)
            };
            for row in &self.fetch(sql.and(" GROUP BY 1, 2, 3, 5, 7")).await? {
                all.push(Meters {
                    project: row.try_get(0)?,
                    region: row.try_get(1)?,
                    kind: row.try_get(2)?,
                    count: number(row, 3)?,
                    start: (number(row, 4)? * DAY_MS, number(row, 5)?),
                    end: (optional_number(row, 6)?.map(|day| day * DAY_MS))
                        .zip(optional_number(row, 7)?),
                });
            }
        }
        Ok(all)
    }

    /// Returns the newest coverage of a node's earlier processes, whose writers begin with `node/`.
    ///
    /// # Errors
    /// The store has failed.
    pub async fn last_coverage(&self, node: &str) -> Result<Option<Row>> {
        let sql = Sql::rows(false).and("FROM records WHERE session = '' AND kind = 10 AND ");
        let rows = self.fetch_rows(sql.key_under(node).and(" ORDER BY ended_at DESC LIMIT 1"));
        Ok(rows.await?.pop())
    }
}

impl Sql {
    /// Appends the condition that the key is `prefix`, a slash and more.
    pub(super) fn key_under(self, prefix: &str) -> Self {
        // `0` follows the slash.
        (self.and("key > ? AND key < ?").text(&format!("{prefix}/"))).text(&format!("{prefix}0"))
    }
}
