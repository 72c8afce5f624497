//! Runs a query on one store of each region: the database, or a voter that has all rows.

use std::time::Duration;

use flotilla_history::gap::Gap;
use flotilla_history::read::{self, ReadError, Reply, Source};
use flotilla_history::row::{Row, encode};
use flotilla_history::store::{Select, StoreError};
use flotilla_history::time::END;
use flotilla_model::id::{NodeId, ProjectId};
use flotilla_raft::Lane;
use futures_util::future::join_all;

use super::copy::{DATABASE_TASK, Delivery, Sink, client, within};
use super::{History, Inner};
use crate::clock::wall_clock_ms;
use crate::mesh::proto::SelectRequest;
use crate::proposal::can_change;

/// Timeout for one store's answer. The console waits 8 s, and must get the cause before.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for another region's answer.
const REGION_TIMEOUT: Duration = Duration::from_secs(6);
/// Timeout for a backend's whole request.
const BACKEND_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for the usage in a backup.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(60);

/// Answers the questions about one project.
pub type Reader = read::Reader<History>;

/// One store's answer.
pub(super) struct Answer {
    pub(super) rows: Vec<Row>,
    /// The time from which the store may lack rows.
    pub(super) behind_since: Option<u64>,
}

fn unavailable(error: impl ToString) -> ReadError {
    ReadError::Unavailable(error.to_string())
}

impl History {
    /// Like [`Self::read`], for a project's backend. Backends leave one turn to the operators.
    ///
    /// # Errors
    /// As [`Self::read`], or `question` takes too long.
    pub async fn read_for_backend<
        T: Send + 'static,
        F: Future<Output = Result<T, ReadError>> + Send + 'static,
    >(
        &self,
        project: &ProjectId,
        question: impl FnOnce(Reader) -> F,
    ) -> Result<T, ReadError> {
        let read = async {
            let _turn = self.backend_queries.acquire().await;
            self.read(project, question).await
        };
        let late = |_| unavailable(format!("no answer within {BACKEND_TIMEOUT:?}"));
        (tokio::time::timeout(BACKEND_TIMEOUT, read).await).map_err(late)?
    }

    /// Runs `question` on the history's thread.
    ///
    /// # Errors
    /// The history is turned off, or `question` fails.
    pub async fn read<
        T: Send + 'static,
        F: Future<Output = Result<T, ReadError>> + Send + 'static,
    >(
        &self,
        project: &ProjectId,
        question: impl FnOnce(Reader) -> F,
    ) -> Result<T, ReadError> {
        if !self.is_on() {
            return Err(ReadError::Off);
        }
        let turn = tokio::time::timeout(REGION_TIMEOUT, self.queries.acquire()).await;
        let _turn = turn.map_err(|_| unavailable("too many queries are running"))?;
        let reader = Reader {
            source: self.clone(),
            project: project.to_string(),
            now: wall_clock_ms(),
            retention_ms: self.parts.config.retention.as_millis() as u64,
        };
        // A dropped set ends the query of a caller that has gone.
        let mut task = tokio::task::JoinSet::new();
        task.spawn_on(question(reader), &self.parts.runtime);
        task.join_next()
            .await
            .expect("the set has a task")
            .map_err(unavailable)?
    }

    /// Returns the other regions that do not answer, and so may have calls that have ended.
    #[must_use]
    pub fn silent_regions(&self) -> Vec<String> {
        let remote = &self.parts.remote;
        let state = remote.group.state();
        let others = state
            .regions
            .records
            .keys()
            .filter(|region| Some(*region) != state.regions.own_name());
        let silent =
            others.filter(|region| remote.reachable_nodes(&state, region).next().is_none());
        silent.map(ToString::to_string).collect()
    }

    /// Returns the usage of all projects, for a backup. It has none while the history is turned off.
    ///
    /// # Errors
    /// No store answers.
    pub async fn usage_rows(&self) -> Result<Vec<Row>, ReadError> {
        let all = async |reader: Reader| {
            let _ = reader.source.flush().await;
            let _ = tokio::time::timeout(super::BATCH_TIME, reader.source.await_copies()).await;
            Ok(reader.source.select("", Select::Backup).await?.rows)
        };
        match self.read(&ProjectId::DEFAULT, all).await {
            Err(ReadError::Off) => Ok(Vec::new()),
            rows => rows,
        }
    }
}

impl Source for History {
    async fn select(&self, project: &str, select: Select) -> Result<Reply, ReadError> {
        let state = self.group().state();
        // The database has all regions' rows, and each region has the others' usage.
        let is_spread = self.database.is_none()
            && !matches!(select, Select::Gaps | Select::Usage { .. } | Select::Backup);
        let select = &select;
        let ask = |region| {
            let nodes = Vec::from_iter(self.parts.remote.reachable_nodes(&state, region).take(2));
            async move {
                for node in nodes {
                    if let Ok(found) = self.select_at(node, project, select, false).await {
                        return (region.to_string(), Some(found));
                    }
                }
                (region.to_string(), None)
            }
        };
        let others = Vec::from_iter(
            state
                .regions
                .others()
                .take_while(|_| is_spread)
                .map(|(region, _)| ask(region)),
        );
        let (own, others) = tokio::join!(self.select_in_region(project, select), join_all(others));
        let own = (self.parts.region.clone(), Some(own.map_err(unavailable)?));
        let mut reply = Reply::default();
        for (region, found) in others.into_iter().chain([own]) {
            let (start, reason) = match found {
                Some(found) => {
                    reply.rows.extend(found.rows);
                    (found.behind_since, "has not stored all rows yet")
                }
                None => {
                    reply.silent.push(region.clone());
                    (Some(0), "does not answer")
                }
            };
            let gap = |start| Gap {
                start,
                end: END,
                reason: format!("region {region} {reason}"),
            };
            reply
                .gaps
                .extend(start.map(|start| (region.clone(), gap(start))));
        }
        let erasures = self.erasures();
        reply.rows.retain(|row| !erasures.covers(row));
        Ok(reply)
    }
}

fn timeout_of(select: &Select, usual: Duration) -> Duration {
    if matches!(select, Select::Backup) {
        BACKUP_TIMEOUT
    } else {
        usual
    }
}

impl Inner {
    /// Returns the time from which the store that this node reads may lack rows.
    pub(super) fn behind_since(&self) -> Option<u64> {
        let status = self.group().status();
        let is_current = match self.database {
            Some(_) => self.progress().sinks.get(&Sink::Database) != Some(&Delivery::Behind),
            None => self.has_caught_up(),
        };
        let progress = self.progress();
        let failing = ["write", DATABASE_TASK]
            .into_iter()
            .filter_map(|task| progress.faults.get(task));
        // A fault shows after its rows have waited.
        let failing = failing.map(|(since, _)| since.saturating_sub(2_000));
        (failing.chain((!is_current).then_some(progress.outage.start)))
            .chain((!can_change(&status)).then_some(status.applied_at.0))
            .min()
    }

    pub(super) async fn select_here(
        &self,
        project: &str,
        select: &Select,
    ) -> Result<Answer, StoreError> {
        let Some(store) = self.main().take_if(|_| self.is_on()) else {
            return Err(StoreError(ReadError::Off.to_string()));
        };
        // The task that copies tries again every few seconds, so a caller need not wait for the same failure.
        if let Some((_, error)) = self.progress().faults.get(DATABASE_TASK) {
            return Err(StoreError(error.clone()));
        }
        Ok(Answer {
            behind_since: self.behind_since(),
            rows: within(
                timeout_of(select, STORE_TIMEOUT),
                store.select(project, select),
            )
            .await?,
        })
    }

    /// Asks the voters in turn, beginning with this node, until one has all rows.
    pub(super) async fn select_in_region(
        &self,
        project: &str,
        select: &Select,
    ) -> Result<Answer, StoreError> {
        if self.database.is_some() {
            return self.select_here(project, select).await;
        }
        let own = self.parts.remote.mesh.own_id();
        let mut voters = Vec::from_iter(self.group().voters().1);
        voters.sort_by_key(|node| *node != own);
        let mut best: Result<Answer, _> = Err(StoreError("the region has no voter".to_owned()));
        for node in voters {
            let found = if node == own {
                self.select_here(project, select).await
            } else {
                self.select_at(node, project, select, true).await
            };
            best = match (best, found) {
                (_, Ok(found)) if found.behind_since.is_none() => return Ok(found),
                (Ok(best), Ok(found)) if found.behind_since <= best.behind_since => Ok(best),
                (Ok(best), Err(_)) => Ok(best),
                (_, found) => found,
            };
        }
        best
    }

    async fn select_at(
        &self,
        node: NodeId,
        project: &str,
        select: &Select,
        is_local: bool,
    ) -> Result<Answer, StoreError> {
        let request = SelectRequest {
            project: project.to_owned(),
            select: encode(select).into(),
            is_local,
        };
        let rpc = async |channel| client(channel).select(request).await;
        let timeout = timeout_of(
            select,
            if is_local {
                STORE_TIMEOUT
            } else {
                REGION_TIMEOUT
            },
        );
        let reply = self
            .parts
            .remote
            .mesh
            .call(node, Lane::Clients, timeout, rpc)
            .await;
        let reply = reply.map_err(|error| StoreError(error.to_string()))?;
        Ok(Answer {
            rows: minicbor::decode(&reply.rows).map_err(|error| StoreError(error.to_string()))?,
            behind_since: reply.behind_since_ms,
        })
    }
}
