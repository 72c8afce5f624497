//! The `/agent` WebSocket endpoint for LiveKit agent workers. One task per connection runs a
//! [`WorkerSession`].
//!
//! A worker stays registered in the replicated state while it is connected. See `docs/agents.md`.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use axum::extract::ws::{Message as Frame, WebSocket, close_code};
use axum::extract::{RawQuery, State};
use axum::http::HeaderMap;
use axum::response::Response;
use flotilla_model::agent::{AgentCommand, JobUpdate, Load, Worker};
use flotilla_model::command::{Command, Rejection};
use flotilla_model::id::{UnixMillis, WorkerId};
use flotilla_raft::ProposeError;
use flotilla_signal::agent::{self, Step, WorkerSession, may_register, pong_for};
use flotilla_signal::api::Format;
use flotilla_signal::id_source::IdSource;
use flotilla_signal::proto::WorkerMessage;
use flotilla_signal::proto::server_message::Message;
use flotilla_signal::token::Claims;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{info, warn};

use super::{Shared, rtc, target, text};
use crate::clock::wall_clock_ms;
use crate::inbox::connection::close;
use crate::proposal::new_request;

/// Timeout for an agent worker's registration, as in LiveKit. Also applies to each WebSocket write.
const WORKER_TIMEOUT: Duration = Duration::from_secs(10);
/// Idle time after which the server pings an agent worker.
const PING_AFTER: Duration = Duration::from_secs(5);
/// Number of unanswered pings after which the server disconnects an agent worker.
const PINGS_MAX: u32 = 2;
/// Minimum interval between Raft proposals that update one agent worker's load.
const LOAD_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of an agent worker's job updates that may await their Raft commit.
const REPORTS_MAX: usize = 10_000;
/// Maximum number of messages that a worker may send while its registration is being committed.
const EARLY_MAX: usize = 64;
const REPORT_WITHIN: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_millis(250);

pub(super) async fn open(
    State(shared): State<Arc<Shared>>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
    upgrade: rtc::Upgrade,
) -> Response {
    let refuse = |status, reason: &str| {
        info!(status, reason, "agent worker refused");
        text(status, reason)
    };
    let upgrade = match upgrade {
        Ok(upgrade) => upgrade,
        Err(rejection) => return refuse(404, &rtc::no_upgrade(&rejection).text),
    };
    let claims = match shared
        .verify(&target::token(query.as_deref(), &headers))
        .await
    {
        Ok(claims) if may_register(&claims) => claims,
        Ok(_) => {
            return refuse(
                401,
                "a worker needs a token with the grant `agent`, and without `room` and `roomJoin`",
            );
        }
        Err(error) => return refuse(401, &error.to_string()),
    };
    if !shared.is_open() {
        return refuse(
            503,
            "this node or its region is out of service; connect to another node",
        );
    }
    if let Err(refusal) = shared.joins.take() {
        return refuse(refusal.status, &refusal.text);
    }
    let limit = shared.config.services.worker_message_bytes_max;
    let upgrade = upgrade.max_message_size(limit).max_frame_size(limit);
    upgrade.on_upgrade(move |socket| {
        WorkerTask {
            shared,
            socket,
            format: Format::Protobuf,
            early: Vec::new(),
            reports: JoinSet::new(),
        }
        .run(claims)
    })
}

struct WorkerTask {
    shared: Arc<Shared>,
    socket: WebSocket,
    /// The format of the worker's last message.
    format: Format,
    /// Messages that arrived while the registration was being committed.
    early: Vec<WorkerMessage>,
    /// Job updates that are being proposed to Raft. Each may yield a reply for the agent worker.
    /// They run concurrently, so that an update for an unreachable region does not delay the
    /// others.
    reports: JoinSet<Result<Option<Box<Message>>, ProposeError>>,
}

impl WorkerTask {
    async fn run(mut self, claims: Claims) {
        let id = WorkerId(IdSource::new(rand::random()).sid("AW_"));
        let error = match self.register(id.clone(), &claims).await {
            Ok(session) => {
                let Err(error) = self.serve(session).await;
                error
            }
            Err(error) => {
                warn!(error = format!("{error:#}"), "a worker could not register");
                // Delay the close: Python workers reconnect without backoff after a successful
                // WebSocket upgrade.
                sleep(LOAD_INTERVAL).await;
                error
            }
        };
        let reason = format!("{error:#}");
        info!(worker = %id, reason, "a worker's connection has ended");
        let Self {
            shared,
            mut socket,
            reports,
            ..
        } = self;
        shared.sessions.hub.workers().unregister(&id);
        let closing = async move { close(&mut socket, close_code::ERROR, &reason).await };
        let removing = async {
            // Commit pending job updates before unregistering the agent worker, because they would
            // be ignored afterwards.
            let _ = timeout(WORKER_TIMEOUT, reports.join_all()).await;
            remove(&shared, id).await;
        };
        tokio::join!(closing, removing);
    }

    async fn register(&mut self, id: WorkerId, claims: &Claims) -> anyhow::Result<WorkerSession> {
        let first = async {
            loop {
                let frame = self.socket.recv().await;
                if let Some(message) = self.answer_ping(frame).await? {
                    return anyhow::Ok(message);
                }
            }
        };
        let first = timeout(WORKER_TIMEOUT, first)
            .await
            .ok()
            .context("no registration within 10 s")??;
        let Shared {
            sessions,
            node,
            group,
            ..
        } = &*self.shared;
        let session = WorkerSession::register(
            id.clone(),
            claims,
            sessions.config.shared_for(&claims.project),
            first,
        )
        .map_err(anyhow::Error::msg)?;
        let boot = group
            .state()
            .nodes
            .get(node)
            .context("this node was removed")?
            .boot;
        let worker = Worker {
            node: *node,
            boot,
            pool: session.pool.clone(),
            load: Load::default(),
            restarts_failed_jobs: self
                .shared
                .config
                .services
                .restart_failed_agent_jobs
                .then_some(true),
        };
        // Replicate the agent worker's registration to the other regions, so that the worker can
        // accept their jobs.
        let remote = sessions.remote.clone();
        let adding = remote.propose(new_request(), AgentCommand::AddWorker(id, worker).into());
        self.answer_pings_during(adding).await??;
        info!(worker = %session.id, agent = session.pool.agent_name, kind = ?session.pool.kind, "a worker has registered");
        self.send(session.registered()).await?;
        Ok(session)
    }

    /// Awaits `work`, and meanwhile answers pings. Other messages wait in `early`.
    async fn answer_pings_during<T>(&mut self, work: impl Future<Output = T>) -> anyhow::Result<T> {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                result = &mut work => return Ok(result),
                frame = self.socket.recv() => if let Some(message) = self.answer_ping(frame).await? {
                    ensure!(self.early.len() < EARLY_MAX, "too many messages before the registration response");
                    self.early.push(message);
                },
            }
        }
    }

    /// Answers the frame if it is a ping. Returns any other message.
    async fn answer_ping(
        &mut self,
        frame: Option<Result<Frame, axum::Error>>,
    ) -> anyhow::Result<Option<WorkerMessage>> {
        let Some(message) = self.decode(frame)? else {
            return Ok(None);
        };
        match pong_for(&message, UnixMillis(wall_clock_ms())) {
            Some(pong) => self.send(pong).await.map(|()| None),
            None => Ok(Some(message)),
        }
    }

    async fn handle(
        &mut self,
        session: &mut WorkerSession,
        message: WorkerMessage,
    ) -> anyhow::Result<()> {
        let now = UnixMillis(wall_clock_ms());
        for step in session.handle(now, &self.shared.group.state(), message) {
            self.execute(step).await?;
        }
        Ok(())
    }

    /// Serves a registered worker. No branch of the loop waits for Raft, because workers reconnect
    /// if a pong takes 2 s.
    async fn serve(&mut self, mut session: WorkerSession) -> anyhow::Result<Infallible> {
        let group = self.shared.group.clone();
        let wakeup = self
            .shared
            .sessions
            .hub
            .workers()
            .register(session.id.clone());
        let mut ping_at = Instant::now() + PING_AFTER;
        let mut pings = 0;
        // Holds the load update in flight, if any.
        let mut load_update = JoinSet::new();
        for message in std::mem::take(&mut self.early) {
            self.handle(&mut session, message).await?;
        }
        loop {
            let state = group.state();
            ensure!(
                state.agents.workers.contains_key(&session.id),
                "this node is out of service"
            );
            for message in session.follow(&state) {
                self.send(message).await?;
            }
            for step in session.decline_without_key(&state) {
                self.execute(step).await?;
            }
            if load_update.is_empty()
                && let Some(load) = session.load_update(&state)
            {
                let group = group.clone();
                load_update.spawn(async move {
                    // Ignore a failed load update: a later loop iteration proposes it again.
                    let _ = group.propose(new_request(), load.into()).await;
                    sleep(LOAD_INTERVAL).await;
                });
            }
            drop(state);
            tokio::select! {
                frame = self.socket.recv() => {
                    if matches!(frame, Some(Ok(Frame::Close(_)))) {
                        for step in session.handle_close(&group.state()) {
                            self.execute(step).await?;
                        }
                    }
                    if let Some(message) = self.answer_ping(frame).await? {
                        self.handle(&mut session, message).await?;
                    }
                    ping_at = Instant::now() + PING_AFTER;
                    pings = 0;
                }
                // Close the connection if a Raft proposal failed. The agent worker reports its jobs
                // again when it reconnects.
                Some(reply) = self.reports.join_next() => if let Some(reply) = reply?? {
                    let next = session.after_reply(&group.state(), &reply);
                    self.send(*reply).await?;
                    if let Some(step) = next {
                        self.execute(step).await?;
                    }
                },
                () = wakeup.notified() => {}
                Some(_) = load_update.join_next() => {}
                () = sleep_until(ping_at) => {
                    ensure!(pings < PINGS_MAX, "the worker answers no ping");
                    ping_at = Instant::now() + PING_AFTER;
                    pings += 1;
                    self.write(Frame::Ping(Default::default())).await?;
                }
            }
        }
    }

    async fn execute(&mut self, step: Step) -> anyhow::Result<()> {
        match step {
            Step::Send(message) => self.send(*message).await?,
            Step::Propose { command, applied } => {
                ensure!(self.reports.len() < REPORTS_MAX, "too many reports at once");
                let shared = self.shared.clone();
                self.reports.spawn(async move {
                    match propose(&shared, command.clone()).await {
                        Ok(()) => Ok(applied),
                        Err(ProposeError::Rejected(rejection)) => Ok(agent::reply_to_rejected(
                            &shared.group.state(),
                            &command,
                            &rejection,
                        )),
                        Err(error) => Err(error),
                    }
                });
            }
            Step::Discard(reason) => {
                let discards = &self.shared.metrics.services.worker_discards;
                discards.with_label_values(&[reason]).inc();
            }
        }
        Ok(())
    }

    async fn send(&mut self, message: Message) -> anyhow::Result<()> {
        let payload =
            agent::encode(self.format, message).context("a message has no form in JSON")?;
        let frame = match self.format {
            Format::Protobuf => Frame::Binary(payload.into()),
            Format::Json => Frame::Text(String::from_utf8(payload)?.into()),
        };
        self.write(frame).await
    }

    async fn write(&mut self, frame: Frame) -> anyhow::Result<()> {
        Ok(timeout(WORKER_TIMEOUT, self.socket.send(frame))
            .await
            .ok()
            .context("the worker does not read")??)
    }

    fn decode(
        &mut self,
        frame: Option<Result<Frame, axum::Error>>,
    ) -> anyhow::Result<Option<WorkerMessage>> {
        let frame = frame.context("the connection was lost")??;
        self.format = match frame {
            Frame::Binary(_) => Format::Protobuf,
            Frame::Text(_) => Format::Json,
            Frame::Ping(_) | Frame::Pong(_) => return Ok(None),
            Frame::Close(_) => bail!("closed by the worker"),
        };
        Ok(Some(agent::decode(self.format, &frame.into_data())?))
    }
}

/// Proposes an agent worker's job update to the Raft group of the region that schedules the job.
async fn propose(shared: &Shared, command: AgentCommand) -> Result<(), ProposeError> {
    let is_claim = matches!(command, AgentCommand::UpdateJob(_, _, JobUpdate::Running));
    let command = Command::from(command);
    let mut request = new_request();
    let began = Instant::now();
    loop {
        let is_remote = shared.group.state().serving_region(&command).is_some();
        let result = if is_remote {
            shared
                .sessions
                .remote
                .propose(request, command.clone())
                .await
                .map(drop)
        } else {
            shared
                .group
                .propose(request, command.clone())
                .await
                .map(drop)
        };
        let is_unknown = is_claim
            && matches!(
                result,
                Err(ProposeError::Rejected(Rejection::DispatchNotFound))
            );
        let result = if is_unknown {
            shared
                .sessions
                .remote
                .claim_unknown_job(request, &command)
                .await
                .map_err(ProposeError::from)
        } else {
            result
        };
        match result {
            // Retry: the job's region may not have replicated the worker's registration yet.
            Err(ProposeError::Rejected(Rejection::StaleSession))
                if (is_remote || is_unknown) && is_claim && began.elapsed() < WORKER_TIMEOUT =>
            {
                request = new_request()
            }
            Ok(()) | Err(ProposeError::Rejected(_)) => return result,
            Err(_) if began.elapsed() > REPORT_WITHIN => return result,
            Err(_) => {}
        }
        sleep(RETRY_AFTER).await;
    }
}

/// Removes an agent worker from the replicated state. Call this after a timed-out registration too,
/// because the registration may have committed.
async fn remove(shared: &Shared, id: WorkerId) {
    let command = Command::from(AgentCommand::RemoveWorker(id));
    while let Err(error) = shared.group.propose(new_request(), command.clone()).await
        && !matches!(error, ProposeError::Stopped)
    {
        sleep(RETRY_AFTER).await;
    }
}
