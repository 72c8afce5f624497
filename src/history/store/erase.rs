//! Deletes the rows of erased people and sessions, and their bytes in a local file.

use std::collections::BTreeSet;

use sqlx::Row as _;

use super::{Result, Sql, Store, StoreError, number};
use crate::erasure::{Erasures, Traces, blank_session};
use crate::row::{Kind, Row, Rows, Session, storable};

/// Number of identities that one query returns.
const NAMES_MAX: u64 = 5_000;

impl Store {
    /// Returns the ids of the erasures that this store has carried out.
    ///
    /// # Errors
    /// The store has failed.
    pub async fn erased(&self) -> Result<BTreeSet<String>> {
        let rows = self.fetch(Sql::new("SELECT id FROM erasures")).await?;
        rows.iter().map(|row| Ok(row.try_get(0)?)).collect()
    }

    /// Finds the rows of `erasures`. Without the `identity` of the only one, it hashes all identities of their projects.
    ///
    /// # Errors
    /// The store has failed.
    pub async fn find(&self, erasures: &Erasures, identity: Option<&str>) -> Result<Traces> {
        let mut found = Traces::default();
        for project in erasures.projects_with_people() {
            let names = match identity {
                Some(identity) => vec![storable(identity)],
                None => self.erased_names(erasures, project).await?,
            };
            for name in names {
                let until = erasures.person(project, &name).unwrap_or(0);
                let stays = "FROM records WHERE kind = 2 AND project = ? AND name = ? AND at <= ?";
                let of_person = |sql: Sql| sql.and(stays).text(project).text(&name).number(until);
                let sessions = Sql::rows(false)
                    .and("FROM records WHERE +kind = 1 AND session IN (SELECT session ");
                let sessions = self.fetch_rows(of_person(sessions).and(")")).await?;
                let rooms = sessions.iter().map(|row| row.name.clone()).collect();
                found
                    .rows
                    .extend(self.fetch_rows(of_person(Sql::rows(false))).await?);
                found.rows.extend(sessions);
                found.people.insert((project.to_owned(), name), rooms);
            }
        }
        for (project, session) in erasures.named() {
            let sql = Sql::rows(false)
                .and("FROM records WHERE session = ? AND +kind = 1 AND project = ?");
            for row in self.fetch_rows(sql.text(session).text(project)).await? {
                for identity in erasures.people_in(project, &row.name, row.at) {
                    let rooms = found.people.entry((project.to_owned(), identity));
                    rooms.or_default().insert(row.name.clone());
                }
                found.rows.push(row);
            }
        }
        for (project, session) in erasures.sessions() {
            let sql = Sql::rows(false)
                .and("FROM records WHERE session = ? AND +kind <= 2 AND project = ?");
            found
                .rows
                .extend(self.fetch_rows(sql.text(session).text(project)).await?);
        }
        Ok(found)
    }

    async fn erased_names(&self, erasures: &Erasures, project: &str) -> Result<Vec<String>> {
        let mut erased = Vec::new();
        let mut after = String::new();
        loop {
            let sql = "SELECT DISTINCT name FROM records WHERE kind = 2 AND project = ? AND name > ? ORDER BY name LIMIT ?";
            let rows = self
                .fetch(Sql::new(sql).text(project).text(&after).number(NAMES_MAX))
                .await?;
            for row in &rows {
                after = row.try_get(0)?;
                erased.extend(erasures.person(project, &after).map(|_| after.clone()));
            }
            if (rows.len() as u64) < NAMES_MAX {
                return Ok(erased);
            }
        }
    }

    /// Deletes what [`Self::find`] has found, and notes that `erasures` are carried out. `scope` follows each id.
    ///
    /// # Errors
    /// The store has failed. A further call finds the rest.
    pub async fn erase(&self, erasures: &Erasures, found: &Traces, scope: &str) -> Result<()> {
        for row in &found.rows {
            if let Some(blanked) = erasures.blanked(row) {
                self.rename(blanked).await?;
            }
        }
        let stays = || found.rows.iter().filter(|row| row.kind == Kind::STAY);
        let bars = Rows::from_iter(stays().map(|stay| erasures.bar(stay))).into_vec();
        // An agent keeps the sid that its room had before two regions merged theirs.
        let rooms = found.rows.iter().filter(|row| row.kind == Kind::SESSION);
        let linked = rooms.filter_map(|room| {
            let bar = &bars[bars
                .binary_search_by_key(&&room.session, |bar| &bar.session)
                .ok()?];
            let body: Session = room.body()?;
            let sids = body.former.into_iter().chain(body.merged_into);
            Some(sids.map(|session| Row {
                session,
                ..bar.clone()
            }))
        });
        let bars = Rows::from_iter(linked.flatten().chain(bars.iter().cloned()));
        self.write(&bars.into_vec(), erasures).await?;
        for stay in stays() {
            self.erase_stay(stay).await?;
        }
        for (project, session) in erasures.sessions() {
            let sql = Sql::new("DELETE FROM records WHERE session = ? AND project = ?");
            self.execute(sql.text(session).text(project)).await?;
        }
        for id in erasures.ids() {
            (self.execute(
                Sql::new("INSERT INTO erasures VALUES (?) ON CONFLICT DO NOTHING")
                    .text(&format!("{id}{scope}")),
            ))
            .await?;
        }
        Ok(())
    }

    /// Replaces the name and the body of a session's row, whatever its version.
    async fn rename(&self, row: Row) -> Result<()> {
        let sql = Sql::new(
            "UPDATE records SET name = ?, body = ? WHERE session = ? AND +kind = 1 AND key = ?",
        );
        let sql = sql.text(&row.name).bind(row.body).text(&row.session);
        self.execute(sql.text(&row.key)).await.map(drop)
    }

    /// Blanks a stay's identity in the name and the tags of its room, and deletes its rows.
    pub(super) async fn erase_stay(
        &self,
        Row {
            session,
            key,
            name: identity,
            ..
        }: &Row,
    ) -> Result<()> {
        let rooms = Sql::rows(false).and("FROM records WHERE session = ? AND +kind = 1");
        for row in self.fetch_rows(rooms.text(session)).await? {
            if let Some(blanked) = blank_session(&row, identity) {
                self.rename(blanked).await?;
            }
        }
        let sql = Sql::new(
            "DELETE FROM records WHERE session = ? AND kind IN (2, 4, 5) AND key >= ? AND key < ?",
        );
        // No character of a sid sorts before `0`, and the slash does.
        self.execute(sql.text(session).text(key).text(&format!("{key}0")))
            .await
            .map(drop)
    }

    /// Removes the bytes of deleted rows from a local store's files. `free` is the space that it may use meanwhile.
    ///
    /// `secure_delete` zeroes deleted cells, but a page that was split can keep a copy of one. Only `VACUUM` drops
    /// those, and it needs twice the file's size.
    ///
    /// # Errors
    /// The store has failed, the disk is too full, or a query still reads the old pages.
    pub async fn scrub(&self, free: u64) -> Result<()> {
        let has_space = 2 * self.size().await? < free;
        if has_space {
            self.execute(Sql::new("VACUUM")).await?;
        }
        let _turn = self.writer.lock().await;
        let result = self
            .query(Sql::new("PRAGMA wal_checkpoint(TRUNCATE)"))
            .fetch_one(&self.pool)
            .await?;
        match (has_space, number(&result, 0)?) {
            (true, 0) => Ok(()),
            (true, _) => Err(StoreError(
                "a long query keeps the history's file in use".to_owned(),
            )),
            (false, _) => Err(StoreError(
                "the disk has no space to rewrite the history's file".to_owned(),
            )),
        }
    }
}
