//! Keeps a store small: retention, the limit of its file, and the sealing of usage.

use std::collections::BTreeSet;

use sqlx::Row as _;

use super::{Result, Sql, Store, number};
use crate::erasure::Erasures;
use crate::row::{Kind, Row, Rows, encode};
use crate::time::{DAY_MS, day_of};
use crate::usage::{self, KEPT_MS, SEAL_DELAY_MS};

/// Number of rows that one statement deletes. Other writes wait for it.
const DELETED_MAX: u64 = 2_000;
/// Number of sessions that one statement evicts.
const EVICTED_MAX: u64 = 200;

impl Store {
    /// Deletes the rows for which the condition holds that `condition` appends.
    async fn delete(&self, condition: impl Fn(Sql) -> Sql) -> Result<()> {
        loop {
            let sql = Sql::new(
                "DELETE FROM records WHERE (session, kind, key) IN (SELECT session, kind, key FROM records WHERE ",
            );
            if self
                .execute(condition(sql).and(" LIMIT ?)").number(DELETED_MAX))
                .await?
                < DELETED_MAX
            {
                return Ok(());
            }
        }
    }

    /// Deletes what has ended longer ago than its kind stays, and the meters of sealed days.
    ///
    /// # Errors
    /// The store has failed.
    pub async fn expire(&self, now: u64, retention_ms: u64) -> Result<()> {
        for kind in 1..=Kind::TURNS.0 {
            let kept_ms = if Kind(kind).is_lasting() {
                KEPT_MS
            } else {
                retention_ms
            };
            let before = now.saturating_sub(kept_ms);
            (self.delete(|sql| {
                sql.and("kind = ? AND ended_at < ?")
                    .number(kind.into())
                    .number(before)
            }))
            .await?;
        }
        // In a shared database, one node may write an upload while another writes its bar.
        let barred = "+kind > 15 AND session IN (SELECT session FROM records WHERE kind = 15)";
        self.delete(|sql| sql.and(barred)).await?;
        // A meter with a term may have come from another region, which must still learn that it has lost it.
        let sealed = "kind = 7 AND ended_at < ? AND region = ? AND version < 4294967296";
        for (region, until) in self.ends_by_region(Kind::SEALED).await? {
            self.delete(|sql| sql.and(sealed).number(until).text(&region))
                .await?;
        }
        Ok(())
    }

    /// Replaces a region's meters of the days before `now` by their sums. The store must have all of them.
    ///
    /// # Errors
    /// The store has failed.
    pub async fn seal(&self, region: &str, now: u64) -> Result<()> {
        let sealed = self.ends_by_region(Kind::SEALED).await?.remove(region);
        let until = day_of(now.saturating_sub(SEAL_DELAY_MS));
        let days = sealed.unwrap_or(0).max(until.saturating_sub(KEPT_MS))..until;
        if days.is_empty() {
            return Ok(());
        }
        let meters = self.meters(("region = ?", region), &days).await?;
        let mut rows = usage::add_up(
            meters
                .iter()
                .flat_map(|group| group.rows(days.clone(), now)),
        );
        let running = self.open_meters(region, until).await?;
        // Its kind sorts last, so no sink gets it before the sums.
        rows.push(Row {
            kind: Kind::SEALED,
            key: region.to_owned(),
            version: until,
            region: region.to_owned(),
            at: until,
            ended_at: Some(until),
            body: encode(&running),
            ..Row::default()
        });
        self.write(&rows, &Erasures::default()).await
    }

    /// Returns the keys of a region's open meters that have begun before `before`, except those with a term.
    async fn open_meters(&self, region: &str, before: u64) -> Result<BTreeSet<String>> {
        let sql = "SELECT key FROM records WHERE kind = 7 AND ended_at IS NULL AND region = ? AND at < ? AND version < 4294967296";
        let found = self.fetch(Sql::new(sql).text(region).number(before));
        (found.await?.iter().map(|row| Ok(row.try_get(0)?))).collect()
    }

    /// Deletes the open meters that their region no longer had when it sealed. This store was away while they
    /// ended, and the others have since deleted them, so no end will arrive.
    ///
    /// # Errors
    /// The store has failed.
    pub async fn drop_stale_meters(&self) -> Result<()> {
        let seals = Sql::rows(false).and("FROM records WHERE session = '' AND kind = 9");
        for seal in self.fetch_rows(seals).await? {
            let Some(running) = seal.body::<BTreeSet<String>>() else {
                continue;
            };
            let open = self.open_meters(&seal.region, seal.at).await?;
            let stale = Vec::from_iter(open.difference(&running).cloned());
            for keys in stale.chunks(DELETED_MAX as usize) {
                let sql = "DELETE FROM records WHERE session = '' AND kind = 7 AND key IN ";
                self.execute(Sql::new(sql).list(keys)).await?;
            }
        }
        Ok(())
    }

    /// Returns a region's rows that have begun before `before`, and have no end.
    ///
    /// # Errors
    /// The store has failed.
    pub async fn open_rows(&self, region: &str, before: u64) -> Result<Vec<Row>> {
        let sql =
            "FROM records WHERE kind IN (1, 2, 7) AND ended_at IS NULL AND region = ? AND at < ?";
        let rows = self.fetch_rows(Sql::rows(false).and(sql).text(region).number(before));
        Ok(Rows::from_iter(rows.await?).into_vec())
    }

    /// Returns the bytes that the rows of a local store take.
    ///
    /// # Errors
    /// The store has failed.
    pub async fn size(&self) -> Result<u64> {
        let sql = "SELECT (page_count - freelist_count) * page_size FROM pragma_page_count, pragma_freelist_count, pragma_page_size";
        Ok(self.fetch_number(Sql::new(sql)).await?.unwrap_or(0))
    }

    /// Returns free pages of a local store to the file system, if there are more than it will soon use.
    ///
    /// # Errors
    /// The store has failed.
    pub async fn shrink(&self, bytes_max: u64) -> Result<()> {
        let spare = "SELECT page_count * page_size > ? OR freelist_count * 4 > page_count, freelist_count \
                     FROM pragma_page_count, pragma_freelist_count, pragma_page_size";
        while let Some(row) = self.fetch(Sql::new(spare).number(bytes_max)).await?.first()
            && number(row, 0)? > 0
            && number(row, 1)? > 16
        {
            self.execute(Sql::new("PRAGMA incremental_vacuum(1000)"))
                .await?;
        }
        Ok(())
    }

    /// Deletes the oldest audio of the largest project, and then its oldest sessions, until a local store takes at
    /// most `bytes_max`. Returns the number of those sessions.
    ///
    /// # Errors
    /// The store has failed.
    pub async fn evict(&self, bytes_max: u64) -> Result<u64> {
        let mut count = 0;
        while self.size().await? > bytes_max {
            // A session or a stay stands for its other rows, which take about 2 kB.
            let projects = "SELECT project FROM (SELECT project, 2000 AS size FROM records WHERE kind = 2 \
                            UNION ALL SELECT project, 2000 FROM records WHERE kind = 1 \
                            UNION ALL SELECT project, bytes_in + 200 FROM records WHERE kind >= 16) GROUP BY 1 ORDER BY sum(size) DESC";
            let before = count;
            for project in self.fetch(Sql::new(projects)).await? {
                let project: String = project.try_get(0)?;
                let goal = bytes_max - bytes_max / 10;
                count += self.evict_audio(&project, goal).await?;
                if count == before {
                    count += self.evict_day(project.clone(), bytes_max).await?;
                }
                // One room that stays open must not make the other projects pay.
                if count == before {
                    count += self.evict_uploads(&project, goal).await?;
                }
                if count > before {
                    break;
                }
            }
            // Only running calls and usage are left.
            if count == before {
                break;
            }
        }
        Ok(count)
    }

    /// Deletes a project's ended sessions of its oldest day, but stops a tenth below `bytes_max`.
    async fn evict_day(&self, project: String, bytes_max: u64) -> Result<u64> {
        let mut count = 0;
        let mut day = None;
        while self.size().await? > bytes_max - bytes_max / 10 {
            let sql = Sql::rows(false)
                .and("FROM records WHERE kind = 1 AND project = ? AND +ended_at IS NOT NULL");
            let mut oldest = (self.fetch_rows(
                sql.and(" ORDER BY at LIMIT ?")
                    .text(&project)
                    .number(EVICTED_MAX),
            ))
            .await?;
            let day = *day.get_or_insert(oldest.first().map_or(0, |row| day_of(row.at)));
            oldest.retain(|row| row.at < day + DAY_MS);
            let Some(last) = oldest.last() else {
                break;
            };
            let gap = Row {
                kind: Kind::GAP,
                key: format!("{project}/{}/{}", day / DAY_MS, last.region),
                version: last.at,
                project: project.clone(),
                region: last.region.clone(),
                name: super::EVICTED.to_owned(),
                at: day,
                ended_at: Some(last.at + 1),
                ..Row::default()
            };
            let ids = Vec::from_iter(oldest.into_iter().map(|row| row.session));
            let delete = Sql::new("DELETE FROM records WHERE session IN ").list(&ids);
            self.commit(&[gap], &Erasures::default(), Some(delete))
                .await?;
            count += ids.len() as u64;
        }
        Ok(count)
    }

    /// Deletes the rows that the database or the voters have got from this buffer, except the coverage for the next start.
    /// The rows of other nodes go too, so their cursors start again.
    ///
    /// # Errors
    /// The store has failed.
    pub async fn trim(&self, until: u64) -> Result<()> {
        let restart = || self.execute(Sql::new("DELETE FROM cursors WHERE seq >= 0"));
        restart().await?;
        self.delete(|sql| sql.and("seq <= ? AND +kind <> 10").number(until))
            .await?;
        // An offer in between has moved its cursor past rows that are gone now.
        restart().await.map(drop)
    }
}
