//! Stores rows in SQLite or PostgreSQL, with the same statements for both.

use std::borrow::Cow;
use std::path::Path;
use std::time::Duration;

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use sqlx::any::{AnyArguments, AnyPoolOptions, AnyRow};
use sqlx::migrate::{Migration, MigrationType, Migrator};
use sqlx::{
    Any, AnyConnection, AnyPool, Arguments as _, AssertSqlSafe, Connection as _, Executor,
    Row as _, SqlSafeStr as _,
};
use tokio::sync::{Mutex, OnceCell, watch};

use crate::erasure::{Erasures, blank_session};
use crate::row::{Kind, Row, Rows};
use crate::time::END;

mod copy;
mod erase;
mod select;
mod upkeep;
mod uploads;

pub use copy::{Offer, Receipt};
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
/// The answer to a query for uploads ends with the row that fills this.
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

/// A connection pool.
#[derive(Debug)]
pub struct Store {
    pool: AnyPool,
    is_local: bool,
    /// Set once the tables exist. It has the id of a local store.
    id: OnceCell<String>,
    /// Each write holds it, so the sequence numbers commit in order.
    writer: Mutex<Writer>,
    /// The last committed sequence number.
    written: watch::Sender<u64>,
}

#[derive(Debug)]
struct Writer {
    /// The next sequence number.
    next: u64,
    /// A local store keeps it outside the pool. SQLite drops a connection's cache when another one has written,
    /// and each return to the pool costs a wakeup of the connection's thread.
    connection: Option<AnyConnection>,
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
            writer: Mutex::new(Writer {
                next: first.unwrap_or(0),
                connection: None,
            }),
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
            let mut writer = self.writer.lock().await;
            writer.next = writer.next.max(last + 1);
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
        let _turn = self.writer.lock().await;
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
        let mut writer = self.writer.lock().await;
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
        let Writer { next, connection } = &mut *writer;
        if self.is_local {
            let own = match connection {
                Some(own) => own,
                None => connection.insert(self.pool.acquire().await?.detach()),
            };
            let inserted = self.insert(own, rows, next, also).await;
            inserted.inspect_err(|_| *connection = None)?;
        } else {
            let mut pooled = self.pool.acquire().await?;
            self.insert(&mut pooled, rows, next, also).await?;
        }
        drop(writer);
        for stay in &late {
            self.erase_stay(stay).await?;
        }
        Ok(())
    }

    /// Stores `rows` under the sequence numbers from `next` on, in one transaction with `also`.
    async fn insert(
        &self,
        connection: &mut AnyConnection,
        mut rows: Vec<Cow<'_, Row>>,
        next: &mut u64,
        also: Option<Sql>,
    ) -> Result<()> {
        self.drop_barred(connection, &mut rows).await?;
        let bars = Vec::from_iter(rows.iter().filter(|row| row.kind == Kind::BARRED));
        // A single statement is a transaction, and saves two round trips.
        let is_single = rows.len().is_power_of_two() && rows.len() <= STATEMENT_ROWS_MAX;
        let (changed, has_barred) = if is_single && bars.is_empty() && also.is_none() {
            (self.upsert_all(connection, &rows, next).await?, false)
        } else {
            let mut transaction = connection.begin().await?;
            let changed = self.upsert_all(&mut transaction, &rows, next).await?;
            let mut has_barred = false;
            for bar in bars {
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
            (changed, has_barred)
        };
        if changed > 0 {
            self.written.send_replace(*next - 1);
        }
        if has_barred && self.is_local {
            // Another region's bar may come after this node has rewritten its files.
            connection
                .execute("PRAGMA wal_checkpoint(TRUNCATE)")
                .await?;
        }
        Ok(())
    }

    /// Returns the number of rows that were new or newer.
    async fn upsert_all(
        &self,
        connection: &mut AnyConnection,
        mut rows: &[Cow<'_, Row>],
        next: &mut u64,
    ) -> Result<u64> {
        let mut changed = 0;
        while let Some(power) = rows.len().min(STATEMENT_ROWS_MAX).checked_ilog2() {
            let part = rows.split_off(..1 << power).unwrap_or_default();
            let upsert = self.query(upsert(part, *next));
            *next += part.len() as u64;
            changed += upsert.execute(&mut *connection).await?.rows_affected();
        }
        Ok(changed)
    }

    /// Follows the last sequence number of a local store.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.written.subscribe()
    }

    /// Closes the connections, which moves SQLite's write-ahead log into its file.
    pub async fn close(&self) {
        if let Some(own) = self.writer.lock().await.connection.take() {
            // After a failure, the next start reads that log.
            let _ = own.close().await;
        }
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
