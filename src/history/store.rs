//! Stores rows in SQLite or PostgreSQL, with the same statements for both.
//!
//! Each write gives a row the next *sequence number* of its store. A node copies by offering the rows after a
//! sink's cursor, which the sink moves in the transaction that stores them.

use std::borrow::Cow;
use std::path::Path;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use minicbor::{Decode, Encode};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use sqlx::any::{AnyArguments, AnyPoolOptions, AnyRow};
use sqlx::migrate::{Migration, MigrationType, Migrator};
use sqlx::{Any, AnyPool, Arguments as _, AssertSqlSafe, Executor, Row as _, SqlSafeStr as _};
use tokio::sync::{Mutex, OnceCell, watch};

use crate::erasure::{Erasures, blank_session};
use crate::row::{Kind, Row, Rows};
use crate::time::END;

mod erase;
mod select;
mod upkeep;
mod uploads;

pub use select::{Filter, ROWS_MAX, Select};
pub use uploads::JOBS_MAX;

/// The reason of the gap that an eviction leaves.
pub(crate) const EVICTED: &str = "sessions were evicted at history.max_disk_mb";
/// The name of the local file.
const FILE: &str = "history.db";
/// All columns of a [`Row`] but the last one, `detail`.
const COLUMNS: &str =
    "session, kind, key, version, project, region, name, at, ended_at, bytes_in, bytes_out, body";
/// Maximum number of rows in one statement. Each power of two up to it is one prepared statement.
const STATEMENT_ROWS_MAX: usize = 64;
/// Maximum number of rows in one offer. A visit takes up to 20 kB, and usually 2.
const OFFER_ROWS_MAX: u64 = 512;
/// An offer ends with the row that fills this.
const OFFER_BYTES_MAX: usize = 2 << 20;
/// The same for the answer to a query for uploads.
pub(crate) const REPLY_BYTES_MAX: usize = 24 << 20;
/// Time to wait for a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The store has failed, or does not answer.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct StoreError(pub String);

impl From<sqlx::Error> for StoreError {
    fn from(error: sqlx::Error) -> Self {
        Self(match error {
            sqlx::Error::PoolTimedOut => "the database accepts no connection".to_owned(),
            error => error.to_string(),
        })
    }
}

type Result<T> = std::result::Result<T, StoreError>;

/// The rows of one store after a cursor.
#[derive(Clone, Encode, Decode, Debug)]
pub struct Offer {
    /// The id of the store that has them. Without one, the rows come ahead of their turn, and move no cursor.
    #[n(0)]
    pub source: String,
    /// The cursor that the sink must have. With a later one than it can have, the offer only asks for its cursor.
    #[n(1)]
    pub after: u64,
    /// The sink's next cursor.
    #[n(2)]
    pub until: u64,
    /// Whether the source has no further rows.
    #[n(3)]
    pub is_last: bool,
    /// The rows.
    #[n(4)]
    pub rows: Vec<Row>,
}

/// A connection pool.
#[derive(Debug)]
pub struct Store {
    pool: AnyPool,
    is_local: bool,
    /// Set once the tables exist. It has the id of a local store.
    id: OnceCell<String>,
    /// The next sequence number. A writer holds it, so the numbers commit in order.
    next: Mutex<u64>,
    /// The last committed sequence number.
    written: watch::Sender<u64>,
}

/// A statement with its parameters. Only `&'static str` enters its text, so no name can.
#[derive(Default)]
struct Sql {
    text: String,
    arguments: AnyArguments,
}

impl Sql {
    fn new(text: &'static str) -> Self {
        Self::default().and(text)
    }

    /// Begins a query for rows, with or without their detail.
    fn rows(has_detail: bool) -> Self {
        Self::new("SELECT ")
            .and(COLUMNS)
            .and(if has_detail { ", detail " } else { " " })
    }

    fn and(mut self, text: &'static str) -> Self {
        self.text += text;
        self
    }

    fn bind<T: for<'a> sqlx::Encode<'a, Any> + sqlx::Type<Any>>(mut self, value: T) -> Self {
        (self.arguments.add(value)).expect("numbers, texts and bytes have an encoding");
        self
    }

    fn text(self, text: &str) -> Self {
        self.bind(text.to_owned())
    }

    fn number(self, number: u64) -> Self {
        self.bind(number.min(END).cast_signed())
    }

    /// Appends `(?, ?, …)`.
    fn list(self, texts: &[String]) -> Self {
        let all = texts
            .iter()
            .fold(self.and("("), |sql, one| sql.and("?, ").text(one));
        // SQL has no empty list, and no key is NULL.
        all.and("NULL)")
    }
}

fn number(row: &AnyRow, column: usize) -> Result<u64> {
    Ok(row.try_get::<i64, _>(column)?.max(0).cast_unsigned())
}

fn optional_number(row: &AnyRow, column: usize) -> Result<Option<u64>> {
    Ok(row
        .try_get::<Option<i64>, _>(column)?
        .map(i64::cast_unsigned))
}

fn decode(row: &AnyRow) -> Result<Row> {
    Ok(Row {
        session: row.try_get(0)?,
        kind: Kind(number(row, 1)? as u8),
        key: row.try_get(2)?,
        version: number(row, 3)?,
        project: row.try_get(4)?,
        region: row.try_get(5)?,
        name: row.try_get(6)?,
        at: number(row, 7)?,
        ended_at: optional_number(row, 8)?,
        bytes_in: number(row, 9)?,
        bytes_out: number(row, 10)?,
        body: row.try_get(11)?,
        detail: if row.len() > 12 {
            row.try_get(12)?
        } else {
            Vec::new()
        },
    })
}

impl Store {
    /// Whether `folder` has a local store.
    #[must_use]
    pub fn exists_in(folder: &Path) -> bool {
        folder.join(FILE).exists()
    }

    /// Uses the SQLite file in `folder`. The first statement creates it. `now` is the wall clock in milliseconds.
    ///
    /// # Errors
    /// The path is no text.
    pub fn local(folder: &Path, now: u64) -> Result<Self> {
        let path = folder.join(FILE);
        let path = percent_encode(path.as_os_str().as_encoded_bytes(), NON_ALPHANUMERIC);
        // A power cut may cost the last transactions, which the other voters have. Temporary files would
        // otherwise lie outside the data directory, where an image has no writable folder.
        let pragmas = format!(
            "PRAGMA auto_vacuum = INCREMENTAL; PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; \
             PRAGMA secure_delete = ON; PRAGMA journal_size_limit = 4194304; PRAGMA temp_store_directory = '{}'",
            folder.to_string_lossy().replace('\'', "''")
        );
        let options = AnyPoolOptions::new().test_before_acquire(false);
        let options = options.after_connect(move |connection, _| {
            let pragmas = AssertSqlSafe(pragmas.clone());
            Box::pin(async move { connection.execute(pragmas).await.map(drop) })
        });
        // After such a loss, the clock keeps the numbers above the sinks' cursors.
        Self::new(
            options,
            &format!("sqlite:{path}?mode=rwc"),
            Some(now * 1000),
        )
    }

    /// Uses a PostgreSQL database. It need not be up.
    ///
    /// # Errors
    /// The URL is not valid.
    pub fn remote(url: &str) -> Result<Self> {
        url.parse::<sqlx::postgres::PgConnectOptions>()?;
        let options = AnyPoolOptions::new().after_connect(|connection, _| {
            // A frozen node must not keep the other nodes' rows locked.
            let limits =
                "SET idle_in_transaction_session_timeout = '10s'; SET lock_timeout = '15s'";
            Box::pin(async move { connection.execute(limits).await.map(drop) })
        });
        Self::new(options, url, None)
    }

    fn new(options: AnyPoolOptions, url: &str, first: Option<u64>) -> Result<Self> {
        sqlx::any::install_default_drivers();
        let options = options.max_connections(6).acquire_timeout(CONNECT_TIMEOUT);
        Ok(Self {
            pool: options
                .idle_timeout(Duration::from_secs(60))
                .connect_lazy(url)?,
            is_local: first.is_some(),
            id: OnceCell::new(),
            next: Mutex::new(first.unwrap_or(0)),
            written: watch::Sender::new(0),
        })
    }

    /// Migrates the tables once, and returns the id of a local store.
    async fn prepare(&self) -> Result<&str> {
        let id = self.id.get_or_try_init(async || {
            let [sequence, text, bytes] = if self.is_local {
                ["INTEGER PRIMARY KEY", "TEXT", "BLOB"]
            } else {
                ["BIGINT NOT NULL", "TEXT COLLATE \"C\"", "BYTEA"]
            };
            let schema = include_str!("store/schema.sql").replace("{sequence}", sequence);
            let schema = AssertSqlSafe(schema.replace("{text}", text).replace("{bytes}", bytes));
            let first = Migration::new(1, "records".into(), MigrationType::Simple, schema.into_sql_str(), false);
            let mut migrator = Migrator::with_migrations(vec![first]);
            // Consecutive releases share a database while they upgrade, so a migration only adds.
            migrator.set_ignore_missing(true);
            let mut connection = self.pool.acquire().await?;
            // A cancelled migration would keep its lock in a pooled connection.
            connection.close_on_drop();
            (migrator.run_direct(None, &mut *connection, false).await).map_err(|error| StoreError(error.to_string()))?;
            if !self.is_local {
                return Ok::<_, StoreError>(String::new());
            }
            let own = "INSERT INTO cursors SELECT hex(randomblob(8)), -1 WHERE NOT EXISTS (SELECT 1 FROM cursors WHERE seq < 0)";
            connection.execute(own).await?;
            let known = "SELECT source, (SELECT max(seq) FROM records) FROM cursors WHERE seq < 0";
            let known = connection.fetch_one(known).await?;
            let last = optional_number(&known, 1)?.unwrap_or(0);
            let mut next = self.next.lock().await;
            *next = (*next).max(last + 1);
            self.written.send_replace(last);
            Ok(known.try_get(0)?)
        });
        Ok(id.await?)
    }

    fn query(&self, sql: Sql) -> sqlx::query::Query<'static, Any, AnyArguments> {
        let mut text = sql.text;
        if !self.is_local {
            let mut parts = text.split('?');
            let first = parts.next().unwrap_or_default().to_owned();
            text = (parts.zip(1..)).fold(first, |all, (part, n)| all + &format!("${n}{part}"));
        }
        sqlx::query_with(AssertSqlSafe(text), sql.arguments)
    }

    async fn fetch(&self, sql: Sql) -> Result<Vec<AnyRow>> {
        self.prepare().await?;
        Ok(self.query(sql).fetch_all(&self.pool).await?)
    }

    /// Fetches rows until they take `bytes_max`, and returns whether that has ended the query.
    async fn fetch_within(&self, sql: Sql, bytes_max: usize) -> Result<(Vec<AnyRow>, bool)> {
        self.prepare().await?;
        let mut found = self.query(sql).fetch(&self.pool);
        let mut rows = Vec::new();
        let mut bytes = 0;
        while bytes < bytes_max
            && let Some(row) = found.try_next().await?
        {
            bytes += size_of::<Row>() + row.try_get::<&[u8], _>(11)?.len();
            bytes += row.try_get::<&[u8], _>(12).map_or(0, <[u8]>::len);
            rows.push(row);
        }
        Ok((rows, bytes >= bytes_max))
    }

    async fn fetch_rows(&self, sql: Sql) -> Result<Vec<Row>> {
        self.fetch(sql).await?.iter().map(decode).collect()
    }

    /// Returns the first column of the first row.
    async fn fetch_number(&self, sql: Sql) -> Result<Option<u64>> {
        let rows = self.fetch(sql).await?;
        rows.first().map_or(Ok(None), |row| optional_number(row, 0))
    }

    /// Runs a statement between the other writes, and returns the number of changed rows.
    async fn execute(&self, sql: Sql) -> Result<u64> {
        self.prepare().await?;
        let _turn = self.next.lock().await;
        Ok(self.query(sql).execute(&self.pool).await?.rows_affected())
    }

    /// Stores the rows that are new or newer, except erased ones.
    ///
    /// # Errors
    /// The store has failed, and has stored none.
    pub async fn write(&self, rows: &[Row], erasures: &Erasures) -> Result<()> {
        self.commit(rows, erasures, None).await
    }

    /// `rows` must have distinct ids, in order. Two transactions then cannot deadlock.
    async fn commit(&self, rows: &[Row], erasures: &Erasures, also: Option<Sql>) -> Result<()> {
        self.prepare().await?;
        let mut next = self.next.lock().await;
        let (erased, mut rows): (Vec<_>, Vec<_>) = rows
            .iter()
            .map(Cow::Borrowed)
            .partition(|row| erasures.covers(row));
        // An erased stay that arrives late may be all that tells this store whose number a room's name has.
        let late = Vec::from_iter(erased.into_iter().filter(|row| row.kind == Kind::STAY));
        for stay in &late {
            for row in rows
                .iter_mut()
                .filter(|row| row.kind == Kind::SESSION && row.session == stay.session)
            {
                if let Some(blanked) = blank_session(row, &stay.name) {
                    *row = Cow::Owned(blanked);
                }
            }
        }
        for row in &mut rows {
            if let Some(blanked) = erasures.blanked(row) {
                *row = Cow::Owned(blanked);
            }
        }
        if !late.is_empty() {
            let bars = late.iter().map(|stay| erasures.bar(stay));
            let all = Rows::from_iter(rows.into_iter().map(Cow::into_owned).chain(bars));
            rows = all.into_vec().into_iter().map(Cow::Owned).collect();
        }
        self.drop_barred(&mut rows).await?;
        let mut rest = &rows[..];
        let mut transaction = self.pool.begin().await?;
        let mut changed = 0;
        while let Some(power) = rest.len().min(STATEMENT_ROWS_MAX).checked_ilog2() {
            let part = rest.split_off(..1 << power).unwrap_or_default();
            let upsert = self.query(upsert(part, *next));
            *next += part.len() as u64;
            changed += upsert.execute(&mut *transaction).await?.rows_affected();
        }
        let mut has_barred = false;
        for bar in rows.iter().filter(|row| row.kind == Kind::BARRED) {
            let sql = Sql::new("DELETE FROM records WHERE session = ? AND +kind > 15");
            let deleted = self
                .query(sql.text(&bar.session))
                .execute(&mut *transaction);
            has_barred |= deleted.await?.rows_affected() > 0;
        }
        if let Some(sql) = also {
            self.query(sql).execute(&mut *transaction).await?;
        }
        transaction.commit().await?;
        if changed > 0 {
            self.written.send_replace(*next - 1);
        }
        if has_barred && self.is_local {
            // Another region's bar may come after this node has rewritten its files.
            (self.pool.execute("PRAGMA wal_checkpoint(TRUNCATE)")).await?;
        }
        drop(next);
        for stay in &late {
            self.erase_stay(stay).await?;
        }
        Ok(())
    }

    /// Follows the last sequence number of a local store.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.written.subscribe()
    }

    /// Returns the rows after a sink's cursor, or without one an offer that asks for it. Another region
    /// gets `only_shared` kinds: those of the usage, and the bars.
    ///
    /// # Errors
    /// The store has failed.
    pub async fn offer(&self, after: Option<u64>, only_shared: bool) -> Result<Offer> {
        let mut offer = Offer {
            source: self.prepare().await?.to_owned(),
            after: after.unwrap_or(END),
            until: END,
            is_last: false,
            rows: Vec::new(),
        };
        let Some(after) = after else {
            return Ok(offer);
        };
        let last = *self.written.borrow();
        let sql = Sql::rows(true).and(", seq FROM records WHERE seq > ? AND seq <= ?");
        // The plus keeps SQLite from the index by kind.
        let sql = sql.and(if only_shared {
            " AND +kind IN (7, 8, 9, 10, 15)"
        } else {
            ""
        });
        let sql = sql.and(" ORDER BY seq LIMIT ?").number(after).number(last);
        let found = self.fetch_within(sql.number(OFFER_ROWS_MAX), OFFER_BYTES_MAX);
        let (found, is_full) = found.await?;
        offer.is_last = !is_full && (found.len() as u64) < OFFER_ROWS_MAX;
        offer.until = match found.last() {
            Some(row) if !offer.is_last => number(row, 13)?,
            _ => last.max(after),
        };
        offer.rows = found.iter().map(decode).collect::<Result<_>>()?;
        Ok(offer)
    }

    /// Stores an offer unless rows before it are missing. Returns the cursor for its source.
    ///
    /// # Errors
    /// The store has failed.
    pub async fn accept(&self, offer: Offer, erasures: &Erasures) -> Result<u64> {
        if offer.source.is_empty() {
            let rows = Rows::from_iter(offer.rows).into_vec();
            return self.write(&rows, erasures).await.map(|()| 0);
        }
        let sql = Sql::new("SELECT seq FROM cursors WHERE source = ?").text(&offer.source);
        let cursor = self.fetch_number(sql).await?.unwrap_or(0);
        if cursor < offer.after || cursor >= offer.until {
            return Ok(cursor);
        }
        let advance = Sql::new(
            "INSERT INTO cursors VALUES (?, ?) ON CONFLICT (source) DO UPDATE SET seq = excluded.seq",
        );
        let advance = advance.text(&offer.source).number(offer.until);
        let rows = Rows::from_iter(offer.rows).into_vec();
        self.commit(&rows, erasures, Some(advance)).await?;
        Ok(offer.until)
    }

    /// Closes the connections, which moves SQLite's write-ahead log into its file.
    pub async fn close(&self) {
        self.pool.close().await;
    }
}

fn upsert(rows: &[Cow<'_, Row>], first: u64) -> Sql {
    let mut sql = Sql::new("INSERT INTO records (")
        .and(COLUMNS)
        .and(", detail, seq) VALUES ");
    for (row, seq) in rows.iter().zip(first..) {
        sql = (sql.and(if seq == first { "" } else { ", " }))
            .and("(?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)")
            .text(&row.session)
            .number(row.kind.0.into())
            .text(&row.key)
            .number(row.version)
            .text(&row.project)
            .text(&row.region)
            .text(&row.name)
            .number(row.at)
            .bind(row.ended_at.map(|at| at.min(END).cast_signed()))
            .number(row.bytes_in)
            .number(row.bytes_out)
            .bind(row.body.clone())
            .bind(row.detail.clone())
            .number(seq);
    }
    sql.and(
        " ON CONFLICT (session, kind, key) DO UPDATE SET seq = excluded.seq, version = excluded.version, \
         region = excluded.region, at = excluded.at, ended_at = excluded.ended_at, bytes_in = excluded.bytes_in, \
         bytes_out = excluded.bytes_out, body = excluded.body, detail = excluded.detail \
         WHERE excluded.version > records.version",
    )
}
