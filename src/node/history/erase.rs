//! Carries out the erasures of the catalog: at once in the stores and the state, and within an hour in all files.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use flotilla_history::erasure::{Erasures, Traces, hash, leftovers};
use flotilla_history::store::{Store, StoreError};
use flotilla_history::time::DAY_MS;
use flotilla_model::catalog::{Entry, EntryKey, EntryKind};
use flotilla_model::command::Command;
use flotilla_model::erasure::{Erasure, Forget, Subject};
use flotilla_model::id::{NodeId, ProjectId};
use flotilla_model::map::{Map, changes};
use flotilla_model::operation::{Operation, OperationKind};
use flotilla_raft::interval::aligned_interval;
use flotilla_raft::{Lane, SCRUBBED};
use flotilla_signal::api::egress;
use serde_json::Value;
use tokio::time::Instant;
use tracing::info;

use super::copy::{client, within};
use super::{BATCH_TIME, History, Inner};
use crate::data_dir::SET_ASIDE;
use crate::mesh::proto::ScrubRequest;
use crate::proposal::new_request;

/// How long an erasure waits for others, with which it shares the rewrite of the files.
const SCRUB_DELAY: Duration = Duration::from_mins(50);
/// Pause after a rewrite that has failed. It doubles up to [`SCRUB_DELAY`], because each attempt purges the log.
const SCRUB_RETRY: Duration = Duration::from_secs(10);
/// How long the admin service waits for the nodes' rewrites. It is below the timeout of its calls.
const SCRUB_TIMEOUT: Duration = Duration::from_secs(70);
/// Timeout for the search of the database.
const DATABASE_TIMEOUT: Duration = Duration::from_mins(10);
/// Maximum number of sessions that an erasure lists. The regions that have served the person need no list.
const NAMED_MAX: usize = 1_000;
/// A node that learns of an erasure later than this was down or cut off.
const LATE_MS: u64 = 10_000;
/// An erasure stays at least this long, so that it reaches a node that was down.
const KEPT_MS_MIN: u64 = 30 * DAY_MS;

/// The erasures of a catalog.
#[derive(Default)]
pub(super) struct Opened(Map<EntryKey, Arc<Entry>>, Arc<Erasures>);

fn failed(error: impl ToString) -> StoreError {
    StoreError(error.to_string())
}

impl History {
    /// Returns a new erasure of an identity, or else of a session. The rooms of `named` have the identity in their names.
    #[must_use]
    pub fn new_erasure(
        &self,
        project: &ProjectId,
        [identity, session]: [&str; 2],
        named: BTreeSet<String>,
    ) -> Erasure {
        let key =
            (self.erasures().key()).map_or_else(|| rand::random::<[u8; 32]>().to_vec(), Vec::from);
        let at = self.group().time();
        let retention_ms = self.parts.config.retention.as_millis() as u64;
        Erasure {
            id: format!("ER_{:016x}", rand::random::<u64>()).into(),
            project: project.clone(),
            subject: match identity {
                "" => Subject::Session(session.into()),
                identity => hash(&key, project, identity),
            },
            at,
            until: at.after(KEPT_MS_MIN.max(retention_ms + DAY_MS)),
            key: self.parts.cipher.seal(&key),
            named: named.into_iter().take(NAMED_MAX).map(Into::into).collect(),
        }
    }

    /// Carries out a committed erasure on this node and in the database. With `wait`, all nodes then rewrite
    /// their files. Returns those that have not.
    ///
    /// # Errors
    /// A store has failed. The erasure is carried out later.
    pub async fn finish_erasure(
        &self,
        id: &str,
        identity: &str,
        wait: bool,
    ) -> Result<Vec<NodeId>, StoreError> {
        let this = self.clone();
        let known = [id, identity].map(str::to_owned);
        let erase = self
            .parts
            .runtime
            .spawn(async move { this.erase_pending(Some(&known)).await });
        within(SCRUB_TIMEOUT / 5, async { erase.await.map_err(failed)? }).await?;
        if !wait {
            return Ok(Vec::new());
        }
        let mesh = &self.parts.remote.mesh;
        let own = mesh.own_id();
        let others = Vec::from_iter(
            self.group()
                .state()
                .all_nodes()
                .map(|node| node.id)
                .filter(|node| *node != own),
        );
        let request = || ScrubRequest {
            erasure: id.to_owned(),
        };
        let rpc = async |_, channel| client(channel).scrub(request()).await;
        let here = crate::mesh::proto::history_server::History::scrub(
            self,
            tonic::Request::new(request()),
        );
        let (here, replies) = tokio::join!(
            tokio::time::timeout(SCRUB_TIMEOUT, here),
            mesh.call_each(others, Lane::Clients, SCRUB_TIMEOUT, rpc)
        );
        let mut pending = replies.unreachable;
        pending.extend((!matches!(here, Ok(Ok(_)))).then_some(own));
        pending.sort();
        Ok(pending)
    }
}

impl Inner {
    /// Returns the erasures that this node knows of.
    #[must_use]
    pub fn erasures(&self) -> Arc<Erasures> {
        let state = self.group().state();
        let catalog = state.catalog();
        let mut opened = self.erasures.lock().unwrap_or_else(PoisonError::into_inner);
        if changes(&opened.0, &catalog).any(|(key, ..)| key.kind == EntryKind::Erasure) {
            opened.1 = Arc::new(self.open(state.erasures()));
        }
        opened.0 = catalog;
        opened.1.clone()
    }

    fn open<'a>(&self, erasures: impl IntoIterator<Item = &'a Erasure>) -> Erasures {
        Erasures::new(erasures, |key| self.parts.cipher.open(key))
    }

    /// Follows the catalog's erasures. A node that has missed one rewrites its files at once.
    pub(super) async fn erase(&self) {
        let mut ticker = aligned_interval(BATCH_TIME);
        let mut seen = Arc::<Erasures>::default();
        let mut was_leader = self.is_leader();
        let mut scrub_at: Option<Instant> = None;
        let mut pause = SCRUB_RETRY;
        loop {
            let present = self.erasures();
            // A new leader takes over the database.
            if !Arc::ptr_eq(&seen, &present) || self.is_leader() != was_leader {
                let is_leader = self.is_leader();
                let late_before = self.started_at.max(crate::clock::wall_clock_ms() - LATE_MS);
                let state = self.group().state();
                for one in state
                    .erasures()
                    .filter(|one| !seen.ids().contains(one.id.as_str()))
                {
                    let due = Instant::now()
                        + if one.at.0 < late_before {
                            Duration::ZERO
                        } else {
                            SCRUB_DELAY
                        };
                    scrub_at = Some(scrub_at.map_or(due, |at| at.min(due)));
                }
                if self.note("erase", self.erase_pending(None).await) {
                    seen = present;
                    was_leader = is_leader;
                    let deleted = within(SCRUB_TIMEOUT, self.delete_objects()).await;
                    self.note(super::upkeep::OBJECTS_TASK, deleted);
                }
            }
            if scrub_at.is_some_and(|at| at <= Instant::now()) {
                let is_done = self.note("rewrite its files", self.scrub().await);
                scrub_at = (!is_done).then(|| Instant::now() + pause);
                pause = scrub_at.map_or(SCRUB_RETRY, |_| SCRUB_DELAY.min(2 * pause));
            }
            ticker.tick().await;
        }
    }

    /// Deletes what the new erasures name. `known` has the id and the identity of one of them, which saves a search.
    async fn erase_pending(&self, known: Option<&[String; 2]>) -> Result<(), StoreError> {
        self.erase_here(known).await?;
        let _turn = self.erasing.lock().await;
        match &self.database {
            Some(database) if known.is_some() || self.is_leader() => {
                // Each region searches once, because it may have written rows before it knew of the erasure.
                let scope = format!("/{}", self.parts.region);
                within(DATABASE_TIMEOUT, self.erase_in(database, &scope, known)).await
            }
            _ => Ok(()),
        }
    }

    /// Does the part of [`Self::erase_pending`] that needs no database.
    pub(super) async fn erase_here(&self, known: Option<&[String; 2]>) -> Result<(), StoreError> {
        let _turn = self.erasing.lock().await;
        let all = self.erasures();
        if all.ids().is_empty() {
            return Ok(());
        }
        // The `stats` task waits for the statistics' lock, so the hashes are computed without it.
        let mut ended = self.parts.stats.ended();
        ended.retain(|(one, began_at)| {
            all.person(one.room.project().as_str(), one.identity.as_str()) >= Some(began_at.0)
        });
        let sids = ended.iter().map(|(one, _)| one.sid.as_str());
        self.parts.stats.erase(&sids.collect());
        // A full disk must not keep the stored rows from being deleted.
        let _ = self.flush().await;
        self.forget(&Traces::default()).await?;
        match &self.local {
            Some(local) => self.erase_in(local, "", known).await,
            None => Ok(()),
        }
    }

    /// The store notes an erasure as done under its id and `scope`.
    async fn erase_in(
        &self,
        store: &Store,
        scope: &str,
        known: Option<&[String; 2]>,
    ) -> Result<(), StoreError> {
        if self.erasures().ids().is_empty() {
            return Ok(());
        }
        let done = store.erased().await?;
        let state = self.group().state();
        let pending = (state.erasures()).filter(|one| {
            !done.contains(&format!("{}{scope}", one.id))
                && known.is_none_or(|[id, _]| one.id.as_str() == id)
        });
        let pending = self.open(pending);
        if pending.ids().is_empty() {
            return Ok(());
        }
        let found = store
            .find(&pending, known.map(|[_, identity]| identity.as_str()))
            .await?;
        // Only the rows tell which rooms a person was in, so they go last.
        self.forget(&found).await?;
        let sids = found.rows.iter().map(|row| row.key.as_str());
        self.parts.stats.erase(&sids.collect());
        store.erase(&pending, &found, scope).await
    }

    /// Removes what the replicated state still has of the erased people and sessions.
    async fn forget(&self, found: &Traces) -> Result<(), StoreError> {
        let rest = leftovers(&self.group().state(), &self.erasures(), found, texts_of);
        if rest != Forget::default() {
            let proposed = self
                .group()
                .propose(new_request(), Command::Forget(Box::new(rest)));
            proposed.await.map_err(failed)?;
        }
        Ok(())
    }

    /// Rewrites this node's files once it has the erasure `id`.
    pub(super) async fn scrub_for(&self, id: &str) -> Result<(), StoreError> {
        let key = EntryKind::Erasure.key(id.into());
        self.parts.remote.read().await.map_err(failed)?;
        let arrived = self.group().wait_for(|state| state.entry(&key).is_some());
        (tokio::time::timeout(SCRUB_RETRY, arrived).await)
            .map_err(|_| failed("the erasure has not arrived"))?;
        let scrubbed = self.scrub().await;
        self.note("rewrite its files", scrubbed.clone());
        scrubbed?;
        // Another region may have uploads of her sessions, and learns of those only from this one's rows.
        let _ = tokio::time::timeout(SCRUB_RETRY, self.await_copies()).await;
        self.delete_objects().await
    }

    /// Rewrites this node's files, unless it has since the last erasure.
    async fn scrub(&self) -> Result<(), StoreError> {
        let erasures = self.erasures();
        let has_all = |note: &str| {
            let noted = BTreeSet::from_iter(note.lines());
            erasures.ids().iter().all(|id| noted.contains(id.as_str()))
        };
        if has_all(&self.group().scrubbed()) {
            return Ok(());
        }
        self.group().read().await.map_err(failed)?;
        self.erase_pending(None).await?;
        let _turn = self.erasing.lock().await;
        if let Some(local) = &self.local {
            local.scrub(self.spare_bytes()).await?;
        }
        remove_set_aside(&self.parts.data_dir, has_all).map_err(failed)?;
        let note = Vec::from_iter(erasures.ids().iter().map(String::as_str)).join("\n");
        self.group().scrub(note).await.map_err(failed)?;
        info!("the files of this node are rewritten after an erasure");
        Ok(())
    }
}

/// Deletes each former log whose note of its last rewrite is not `is_clean`.
fn remove_set_aside(data_dir: &Path, is_clean: impl Fn(&str) -> bool) -> std::io::Result<()> {
    for entry in std::fs::read_dir(data_dir)? {
        let entry = entry?;
        let note = || std::fs::read_to_string(entry.path().join(SCRUBBED)).unwrap_or_default();
        if entry.file_name().to_string_lossy().starts_with(SET_ASIDE) && !is_clean(&note()) {
            std::fs::remove_dir_all(entry.path())?;
            info!(path = %entry.path().display(), "a former log is deleted after an erasure");
        }
    }
    Ok(())
}

/// Returns every text of an egress or of an ingress stream.
fn texts_of(operation: &Operation) -> Vec<String> {
    let info = match operation.kind {
        OperationKind::Egress => serde_json::to_value(egress::info_of(operation)),
        _ => serde_json::to_value(
            <flotilla_signal::proto::IngressInfo as prost::Message>::decode(&operation.info[..])
                .ok(),
        ),
    };
    let mut texts = Vec::new();
    let mut open = vec![info.unwrap_or_default()];
    while let Some(value) = open.pop() {
        match value {
            Value::String(text) => texts.push(text),
            Value::Array(items) => open.extend(items),
            Value::Object(fields) => open.extend(fields.into_values()),
            _ => {}
        }
    }
    let recorded = operation.automatic.as_ref().map(|one| &one.recorded);
    if let Some(flotilla_model::operation::Recorded::Participant(identity, _)) = recorded {
        texts.push(identity.to_string());
    }
    texts
}
