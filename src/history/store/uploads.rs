//! The statements about what agents have uploaded.

use std::borrow::Cow;
use std::collections::BTreeSet;

use futures_util::TryStreamExt as _;
use sqlx::any::AnyRow;
use sqlx::{AnyConnection, Row as _};

use super::{REPLY_BYTES_MAX, Result, Sql, Store, decode, number};
use crate::row::{Kind, Row, storable};

/// Maximum number of jobs that a query for turns covers.
pub const JOBS_MAX: usize = 20_000;
/// An upload to the default store that is not complete after this time has failed.
const UPLOAD_MS_MAX: u64 = 3_600_000;

impl Store {
    async fn fetch_reply(&self, sql: Sql) -> Result<Vec<Row>> {
        self.prepare().await?;
        let mut found = self.query(sql).fetch(&self.pool);
        let mut rows = Vec::new();
        let mut bytes = 0;
        while bytes < REPLY_BYTES_MAX
            && let Some(row) = found.try_next().await?
        {
            let row = decode(&row)?;
            bytes += size_of::<Row>() + row.body.len() + row.detail.len();
            rows.push(row);
        }
        Ok(rows)
    }

    pub(super) async fn uploads(
        &self,
        project: &str,
        (sessions, kinds): (&[String], &[Kind]),
        keys: Option<&[String; 2]>,
    ) -> Result<Vec<Row>> {
        let sql = Sql::rows(true).and("FROM records WHERE session IN ");
        let sql = (sql.list(sessions).and(" AND project = ? AND kind IN (")).text(project);
        let sql = (kinds.iter()).fold(sql, |sql, kind| sql.and("?, ").number(kind.0.into()));
        let sql = match keys {
            Some([first, end]) => sql.and("0) AND key >= ? AND key < ?").text(first).text(end),
            None => sql.and("0)"),
        };
        self.fetch_reply(sql.and(" ORDER BY session, kind, key"))
            .await
    }

    pub(super) async fn first_upload(
        &self,
        project: &str,
        sessions: &[String],
    ) -> Result<Vec<Row>> {
        let sql = Sql::rows(false).and("FROM records WHERE session IN ");
        let sql = sql
            .list(sessions)
            .and(" AND +kind >= 16 AND project = ? LIMIT 1");
        self.fetch_rows(sql.text(project)).await
    }

    pub(super) async fn turns(
        &self,
        project: &str,
        agent: Option<&str>,
        [from, until]: [u64; 2],
    ) -> Result<Vec<Row>> {
        let sql = Sql::rows(false)
            .and("FROM records WHERE kind = 22 AND ended_at >= ? AND at < ? AND project = ?");
        let sql = sql.number(from).number(until).text(project);
        let sql = match agent {
            Some(agent) => sql.and(" AND name = ?").text(&storable(agent)),
            None => sql,
        };
        let sql = sql
            .and(" ORDER BY ended_at DESC LIMIT ?")
            .number(JOBS_MAX as u64);
        self.fetch_reply(sql).await
    }

    /// Returns a region's rows of the jobs that have finished a turn since their turns were stored, but none since `before`.
    ///
    /// # Errors
    /// The store has failed.
    pub async fn open_turns(&self, region: &str, before: u64) -> Result<Vec<Row>> {
        let sql = "FROM records WHERE kind = 22 AND ended_at IS NULL AND region = ? AND at < ?";
        (self.fetch_rows(Sql::rows(false).and(sql).text(region).number(before))).await
    }

    /// Returns some of a region's objects whose files are gone.
    ///
    /// # Errors
    /// The store has failed.
    pub async fn unused_objects(&self, region: &str, now: u64) -> Result<Vec<Row>> {
        let sql = "FROM records WHERE kind = 11 AND ended_at IS NULL AND region = ? AND at < ? AND NOT EXISTS \
                   (SELECT 1 FROM records AS file WHERE file.session = records.name AND file.kind = 20 AND file.key = records.key) \
                   LIMIT 500";
        let sql = Sql::rows(false).and(sql).text(region);
        (self.fetch_rows(sql.number(now.saturating_sub(UPLOAD_MS_MAX)))).await
    }

    /// Drops the uploads of the sessions that this store or `rows` bar.
    pub(super) async fn drop_barred(
        &self,
        connection: &mut AnyConnection,
        rows: &mut Vec<Cow<'_, Row>>,
    ) -> Result<()> {
        let sessions = |is: fn(Kind) -> bool| {
            let chosen = rows.iter().filter(|row| is(row.kind));
            BTreeSet::from_iter(chosen.map(|row| row.session.clone()))
        };
        let uploading = Vec::from_iter(sessions(|kind| kind > Kind::BARRED));
        if uploading.is_empty() {
            return Ok(());
        }
        let mut barred = sessions(|kind| kind == Kind::BARRED);
        let sql =
            Sql::new("SELECT session FROM records WHERE kind = 15 AND key = '' AND session IN ");
        for row in self
            .query(sql.list(&uploading))
            .fetch_all(connection)
            .await?
        {
            barred.insert(row.try_get(0)?);
        }
        rows.retain(|row| row.kind <= Kind::BARRED || !barred.contains(&row.session));
        Ok(())
    }

    /// Deletes a project's oldest audio, until a local store takes at most `bytes_max`. Returns the number of files.
    /// Audio that still arrives has no row of its file yet, and so stays.
    pub(super) async fn evict_audio(&self, project: &str, bytes_max: u64) -> Result<u64> {
        let oldest = "SELECT session, key FROM records AS file WHERE kind = 20 AND project = ? AND name = 'audio' AND EXISTS \
                      (SELECT 1 FROM records WHERE session = file.session AND kind = 21 AND key = file.key || '/000000') \
                      ORDER BY ended_at LIMIT 1";
        let delete = |row: &AnyRow| {
            let key: String = row.try_get(1)?;
            let sql = Sql::new(
                "DELETE FROM records WHERE session = ? AND kind IN (20, 21) AND key >= ? AND key < ?",
            );
            Ok(sql
                .text(row.try_get(0)?)
                .text(&key)
                .text(&format!("{key}0")))
        };
        self.evict_each(oldest, delete, project, bytes_max).await
    }

    /// Does the same with all uploads, also of sessions that still run, or that another region has.
    pub(super) async fn evict_uploads(&self, project: &str, bytes_max: u64) -> Result<u64> {
        let oldest = "SELECT session, ended_at FROM records WHERE kind >= 16 AND project = ? AND ended_at IS NOT NULL ORDER BY ended_at LIMIT 1";
        let delete = |row: &AnyRow| {
            let sql = Sql::new(
                "DELETE FROM records WHERE session = ? AND +kind >= 16 AND +ended_at <= ?",
            );
            Ok(sql.text(row.try_get(0)?).number(number(row, 1)?))
        };
        self.evict_each(oldest, delete, project, bytes_max).await
    }

    async fn evict_each(
        &self,
        oldest: &'static str,
        delete: impl Fn(&AnyRow) -> Result<Sql>,
        project: &str,
        bytes_max: u64,
    ) -> Result<u64> {
        let mut count = 0;
        while self.size().await? > bytes_max
            && let Some(row) = self.fetch(Sql::new(oldest).text(project)).await?.first()
        {
            self.execute(delete(row)?).await?;
            count += 1;
        }
        Ok(count)
    }
}
