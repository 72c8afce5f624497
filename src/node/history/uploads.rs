//! Takes what agents upload: checks the session, stores the rows on two voters, and sums up each job's turns.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use flotilla_history::erasure::Erasures;
use flotilla_history::insight::batch::Packer;
use flotilla_history::insight::otlp::Upload;
use flotilla_history::read::Source as _;
use flotilla_history::row::{Kind, Row, Rows, encode};
use flotilla_history::store::{Offer, Select, StoreError};
use flotilla_model::State;
use flotilla_model::id::{JobId, ProjectId};
use flotilla_raft::Lane;
use flotilla_raft::interval::aligned_interval;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep};

use super::copy::{FIRST_LOG_VERSION, client};
use super::{History, Inner, Reader};
use crate::clock::wall_clock_ms;
use crate::mesh::proto::OfferRequest;

/// How long a session stays admitted without a further query.
const ADMITTED_TIME: Duration = Duration::from_secs(30);
/// How long a session stays known, for the uploads that arrive while the store does not answer.
const KNOWN_TIME: Duration = Duration::from_mins(5);
/// Timeout for the query whether a known session is barred. Node's framework gives up on a request after 10 s.
const RECHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a read of the log, which an election delays.
const READ_TIMEOUT: Duration = Duration::from_millis(200);
/// The time in which another region stores a session that has just begun.
const NEW_SESSION_TIME: Duration = Duration::from_secs(2);
/// Timeout for another voter's copy.
const COPY_TIMEOUT: Duration = Duration::from_secs(4);
/// A voter that has not answered for this long gets a rival.
const HEDGE_DELAY: Duration = Duration::from_millis(300);
/// Interval at which the leader looks for jobs that have ended.
const TURNS_INTERVAL: Duration = Duration::from_secs(5);
/// The time in which a job's last spans and its caller's last statistics reach the leader.
const TURNS_DELAY_MS: u64 = 3_000;

/// Why an upload is not stored.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum UploadError {
    /// The job must send nothing more. Both frameworks look for these words.
    #[error("data recording is disabled: {0}")]
    Disabled(&'static str),
    /// The token's project has no such session.
    #[error("room_id {0:?} is no session of this project")]
    NoSession(String),
    /// The same request may succeed later.
    #[error("the upload cannot be stored now: {0}")]
    Unavailable(String),
}

impl UploadError {
    /// Storing such a job's data would keep what its owner wants removed.
    pub const REDACTION: Self =
        Self::Disabled("the job asks for redaction, which this server does not do");
    const ERASED: Self = Self::Disabled("the session, or one of its participants, is erased");
}

impl From<StoreError> for UploadError {
    fn from(error: StoreError) -> Self {
        Self::Unavailable(error.0)
    }
}

/// What a node remembers between uploads.
#[derive(Default)]
pub(super) struct Uploads {
    /// When each session was last checked, and against which erasures.
    admitted: HashMap<(ProjectId, String), (Instant, Arc<Erasures>)>,
    packer: Packer,
}

impl History {
    /// Returns a row with the session, project and region of an upload, and the present as its start.
    ///
    /// # Errors
    /// The project has no such session, or must not store its uploads.
    pub async fn admit(&self, project: &ProjectId, session: &str) -> Result<Row, UploadError> {
        if !self.is_on() {
            return Err(UploadError::Disabled("history.retention is 0"));
        }
        let unknown = || UploadError::NoSession(session.chars().take(64).collect());
        if session.len() > 64 || !session.chars().all(|letter| letter.is_ascii_graphic()) {
            return Err(unknown());
        }
        let erasures = self.erasures();
        if erasures.has_session(project.as_str(), session) {
            return Err(UploadError::ERASED);
        }
        let id = (project.clone(), session.to_owned());
        let admitted = self.uploads().admitted.get(&id).cloned();
        let is_fresh = |(at, seen): &(Instant, _)| {
            at.elapsed() < ADMITTED_TIME && Arc::ptr_eq(seen, &erasures)
        };
        if !admitted.as_ref().is_some_and(is_fresh) {
            let runs =
                |state: &State| (state.rooms_in(project)).any(|room| room.sid.as_str() == session);
            let mut is_known = admitted.is_some() || runs(&self.group().state());
            if !is_known {
                // This node may not have applied the room's creation yet.
                let state = tokio::time::timeout(READ_TIMEOUT, self.group().read()).await;
                is_known = state.is_ok_and(|state| state.is_ok_and(|state| runs(&state)));
            }
            if !is_known {
                self.find(project, session)
                    .await?
                    .then_some(())
                    .ok_or_else(unknown)?;
            } else if !erasures.ids().is_empty() {
                // The stores drop a barred session's rows in any case, so this answer only stops the agent.
                let barred = tokio::time::timeout(RECHECK_TIMEOUT, self.find(project, session));
                if barred.await == Ok(Err(UploadError::ERASED)) {
                    return Err(UploadError::ERASED);
                }
            }
            self.uploads()
                .admitted
                .insert(id, (Instant::now(), erasures));
        }
        Ok(Row {
            session: session.to_owned(),
            project: project.to_string(),
            region: self.parts.region.clone(),
            at: wall_clock_ms(),
            ..Row::default()
        })
    }

    /// Returns whether any region's history has a session, and fails if it is barred.
    async fn find(&self, project: &ProjectId, session: &str) -> Result<bool, UploadError> {
        let select = Select::Uploads(
            vec![session.to_owned()],
            vec![Kind::SESSION, Kind::BARRED],
            None,
        );
        let mut silent = None;
        for pause in [Duration::ZERO, NEW_SESSION_TIME] {
            sleep(pause).await;
            let reply = self.select(project.as_str(), select.clone()).await;
            let mut reply = reply.map_err(|error| UploadError::Unavailable(error.to_string()))?;
            if reply.rows.iter().any(|row| row.kind == Kind::BARRED) {
                return Err(UploadError::ERASED);
            }
            if !reply.rows.is_empty() {
                return Ok(true);
            }
            silent = reply.gaps.pop();
        }
        silent.map_or(Ok(false), |(_, gap)| {
            Err(UploadError::Unavailable(gap.reason))
        })
    }

    /// Stores a request's items of one session.
    ///
    /// # Errors
    /// See [`UploadError`].
    pub async fn take(
        &self,
        project: &ProjectId,
        session: &str,
        upload: Upload,
    ) -> Result<(), UploadError> {
        let like = self.admit(project, session).await?;
        if upload.wants_redaction {
            return Err(UploadError::REDACTION);
        }
        let period_ms = self.expiry_interval().as_millis() as u64;
        let (rows, next) = self.uploads().packer.pack(upload, &like, period_ms);
        self.keep(rows).await?;
        self.uploads().packer.stored(next);
        Ok(())
    }

    /// Runs `work` on the history's thread, also if its caller goes away.
    pub fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> tokio::task::JoinHandle<T> {
        self.parts.runtime.spawn(work)
    }

    /// Stores each job's turns once it has ended, while this node leads.
    pub(super) async fn close_turns(&self) {
        let mut ticker = aligned_interval(TURNS_INTERVAL);
        loop {
            ticker.tick().await;
            let now = wall_clock_ms();
            {
                let mut uploads = self.uploads();
                uploads.packer.forget(now);
                uploads
                    .admitted
                    .retain(|_, (at, _)| at.elapsed() < KNOWN_TIME);
            }
            let Some(store) = self
                .main()
                .take_if(|_| self.is_leader() && self.behind_since().is_none())
            else {
                continue;
            };
            // A row stays open after a failure, and other tasks report the store's faults.
            let open = store.open_turns(&self.parts.region, now - TURNS_DELAY_MS);
            let open = super::copy::within(TURNS_INTERVAL, open).await;
            let state = self.group().state();
            let mut ended = BTreeMap::<_, Vec<_>>::new();
            for row in open.unwrap_or_default() {
                if (state.job(&JobId(row.key.clone()))).is_none_or(|view| view.job.has_ended()) {
                    let id = (ProjectId::parse(&row.project), row.session.clone());
                    ended.entry(id).or_default().push(row);
                }
            }
            for ((project, session), rows) in ended {
                let close = async move |reader: Reader| reader.close_turns(&session, rows).await;
                self.queue
                    .push(self.read(&project, close).await.unwrap_or_default());
            }
        }
    }

    /// Runs `work` beside the history's thread, and one at a time, because a large request takes long and much memory.
    pub async fn parse<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, UploadError> {
        let _turn = self.parsing.lock().await;
        let done = self.parts.runtime.spawn_blocking(work).await;
        done.map_err(|error| UploadError::Unavailable(error.to_string()))
    }
}

impl Inner {
    fn uploads(&self) -> MutexGuard<'_, Uploads> {
        self.uploads.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stores rows on this node, and on two voters in all if that many are up. It needs no leader.
    pub(super) async fn keep(&self, rows: Vec<Row>) -> Result<(), UploadError> {
        let offer = Offer {
            rows: Rows::from_iter(rows).into_vec(),
            ..Offer::default()
        };
        self.writable()?
            .write(&offer.rows, &self.erasures())
            .await?;
        let mesh = &self.parts.remote.mesh;
        let mut others = Vec::from_iter(self.group().voters().1);
        let mut missing = if others.contains(&mesh.own_id()) {
            1
        } else {
            2
        };
        others.retain(|node| *node != mesh.own_id() && !mesh.is_unreachable(*node));
        let request = OfferRequest {
            offer: encode(&offer).into(),
            node: mesh.own_id().0,
        };
        let copy = |(index, node): (usize, _)| {
            let request = request.clone();
            async move {
                // Even a sleep of no time waits for the timer's next millisecond.
                if index >= missing {
                    sleep(HEDGE_DELAY * (index + 1 - missing) as u32).await;
                }
                let rpc = async |channel| client(channel).offer(request).await;
                mesh.call(node, Lane::Bulk, COPY_TIMEOUT, rpc)
                    .await
                    .map_err(|_| node)
            }
        };
        let mut copies = FuturesUnordered::from_iter(others.into_iter().enumerate().map(copy));
        let mut failed = Vec::new();
        while missing > 0
            && let Some(copied) = copies.next().await
        {
            missing -= usize::from(copied.is_ok());
            failed.extend(copied.err());
        }
        // A release without a history refuses all rows.
        let can_copy = self.group().state().all_read(FIRST_LOG_VERSION);
        match failed.into_iter().find(|node| !mesh.is_unreachable(*node)) {
            Some(node) if missing > 0 && can_copy => Err(UploadError::Unavailable(format!(
                "node {node} has not stored a copy"
            ))),
            _ => Ok(()),
        }
    }
}
