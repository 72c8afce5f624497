//! A participant's task: runs one `flotilla_signal::session::Session` and executes its outputs.
//!
//! The task's inbox receives signal requests, room events and media events. The task sends replies to the client,
//! proposals to Raft, commands to the room's shard, and commands for its data port to the hub.

use std::fmt;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_control::stats::Subject;
use flotilla_control::stats::diagnosis::Summary;
use flotilla_model::State;
use flotilla_model::cluster::NodeState;
use flotilla_model::command::{Command, Reply};
use flotilla_model::event::{Event, RoomEvent};
use flotilla_model::id::{Epoch, NodeId, RequestId, UnixMillis};
use flotilla_model::participant::{Client, LeaveReason};
use flotilla_raft::{Change, ReadError};
use flotilla_rooms::{Route, Update};
use flotilla_signal::media as signal_media;
use flotilla_signal::proto::signal_request::Message as RequestMessage;
use flotilla_signal::session::{
    Claimed, Close, CommitError, Discards, Input, Output, Resuming, Session, resume_refusal,
};
use flotilla_signal::whip;
use futures_util::FutureExt as _;
use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tracing::{Instrument as _, debug, error, info, trace, warn};

use super::Sessions;
use super::link::Link;
use super::restores::Restore;
use crate::budget::WriteBudget;
use crate::clock::sleep_until;
use crate::inbox::connection::{Connection, OUTGOING_MAX};
use crate::inbox::{Inbox, InboxReceiver, Message};
use crate::peers::{self, SessionKey, Transports};
use crate::proposal::new_request;
use crate::shard::{Assignment, ShardCommand};
use crate::takeover::checkpoint::CheckpointSender;
use crate::telemetry::sessions::SessionMeter;

mod proposals;

/// How long a client that was told to resume may take to close its connection.
const GRACEFUL_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the log line of a departure waits for the session's statistics.
const SUMMARY_TIMEOUT: Duration = Duration::from_secs(2);

/// A forwarding node counts as failed after this silence. Its connections end after at least 1.5 s.
const FORWARDER_SILENCE: Duration = Duration::from_millis(1400);

pub(super) type PendingClaim = Pin<Box<dyn Future<Output = (Claimed, Transports)> + Send>>;
type Read = Pin<Box<dyn Future<Output = Result<Arc<State>, ReadError>> + Send>>;
type Proposal = Pin<Box<dyn Future<Output = (RequestId, Result<Reply, CommitError>)> + Send>>;

struct Delayed {
    until: Instant,
    request: RequestId,
    command: Command,
}

pub(super) struct Task {
    pub(super) node: Arc<Sessions>,
    pub(super) session: Session,
    pub(super) key: SessionKey,
    pub(super) shard: Assignment,
    /// The shard that a joining client gets if it becomes a viewer.
    viewer_shard: Option<Assignment>,
    /// The join's turn, until its subscriptions are on their way to the shard.
    pub(super) turn: Option<OwnedSemaphorePermit>,
    /// Set until a standby has restored the session's connections.
    pub(super) restore: Option<Restore>,
    single: bool,
    pub(super) inbox: Inbox,
    pub(super) link: Link,
    proposal: Option<Proposal>,
    /// The linearizable read in flight.
    read: Option<Read>,
    /// Rate limiter for this session's Raft log writes.
    budget: WriteBudget,
    /// A proposal delayed by the rate limit.
    delayed: Option<Delayed>,
    /// Whether the last proposal's outcome is unknown, so that it may still commit.
    is_unsettled: bool,
    /// The takeover claim in flight.
    claim: Option<PendingClaim>,
    /// The epoch at which this node took the session over. Cleared at the first media packet.
    pub(super) adopted: Option<Epoch>,
    /// The participant's home and epoch before this node took the session over.
    pub(super) former: (NodeId, Epoch),
    /// Transport keys from the previous home. The task stores them until it creates the peer
    /// connections.
    transports: Transports,
    pub(super) checkpoints: CheckpointSender,
    /// Set when another node claims this session. The task that handles the claim waits on this
    /// channel until the session has ended.
    on_release: Option<oneshot::Sender<()>>,
    /// Whether the session has registered its inbox with its shard.
    pub(super) attached: bool,
    /// The session's discard counters at the last metrics update.
    discards: Discards,
    meter: SessionMeter,
    ended: Option<LeaveReason>,
}

impl Task {
    pub(super) fn new(
        node: &Arc<Sessions>,
        session: Session,
        client: &Client,
        inbox: Inbox,
        link: Link,
    ) -> Self {
        Self {
            node: node.clone(),
            key: node.shards.new_session_key(),
            shard: node
                .shards
                .assign(node.shards.of_room(session.room()).index),
            viewer_shard: None,
            turn: None,
            restore: None,
            session,
            single: client.single_peer_connection,
            meter: SessionMeter::new(node.metrics.clone(), client),
            inbox,
            link,
            budget: WriteBudget::new(node.writes.session, Instant::now()),
            delayed: None,
            is_unsettled: false,
            proposal: None,
            read: None,
            claim: None,
            adopted: None,
            former: Default::default(),
            transports: Transports::default(),
            checkpoints: CheckpointSender::new(node.takeover.clone()),
            on_release: None,
            attached: false,
            discards: Discards::default(),
            ended: None,
        }
    }

    pub(super) fn spawn(mut self, receiver: InboxReceiver) {
        let sid = self.session.sid();
        let room = self.session.room();
        let identity = self.session.identity().as_str();
        let span = tracing::info_span!("session", room = %room, identity, participant = %sid);
        // `run` borrows `self`, because taking it by value would store two copies in the future.
        tokio::spawn(async move { self.run(receiver).await }.instrument(span));
    }

    async fn run(&mut self, mut receiver: InboxReceiver) {
        let node = self.node.clone();
        let room = self.session.room().clone();
        let sid = self.session.sid().clone();
        let identity = self.session.identity().clone();
        let started = Instant::now();
        let outcome = AssertUnwindSafe(self.event_loop(&mut receiver))
            .catch_unwind()
            .await;
        if outcome.is_ok() {
            self.start_proxy().await;
        }
        self.turn = None;
        self.restore = None;
        node.hub.unregister(&room, &sid, &self.inbox);
        let reason = self.ended.unwrap_or(LeaveReason::StateMismatch);
        self.meter.handle_end(reason);
        let (reply, summary) = oneshot::channel();
        self.shard
            .handle
            .send(ShardCommand::Detach(self.key, Some((reason, reply))))
            .await;
        self.shard.release();
        // Unblock any takeover claim that waits for this session to end.
        drop(receiver);
        if let Some(on_release) = self.on_release.take() {
            let _ = on_release.send(());
        }
        let left_in_log = match outcome {
            Ok(Some(reason)) => {
                log_departure(reason, started.elapsed(), summary).await;
                false
            }
            Ok(None) => {
                warn!(
                    "a session fell too far behind its room, so its client must rejoin; check the CPU load of this node"
                );
                node.metrics.session_overruns.inc();
                true
            }
            Err(_) => {
                error!(
                    "a session panicked, and its participant leaves; this is a bug in Flotilla, please report it"
                );
                node.metrics.session_panics.inc();
                true
            }
        };

        if left_in_log {
            let reason = LeaveReason::StateMismatch;
            let leave = Command::Leave {
                room,
                identity,
                sid: Some(sid),
                reason,
                revoke_before: None,
                epoch: self.session.epoch(),
            };
            if let Err(error) = self.commit(new_request(), &leave).run(leave).await {
                debug!(%error, "leaving failed");
            }
        }
    }

    /// Runs until the session ends. Returns the leave reason, or `None` if the inbox overflowed.
    async fn event_loop(&mut self, receiver: &mut InboxReceiver) -> Option<LeaveReason> {
        self.drain().await;
        loop {
            if let Some(reason) = self.ended {
                return Some(reason);
            }
            let wake = match (self.session.deadline(), self.link.deadline()) {
                (Some(a), Some(b)) => Some(a.min(b)),
                (a, b) => a.or(b),
            };
            let kind_before = self.session.kind();
            let wall = UnixMillis(crate::clock::wall_clock_ms());
            self.session.set_wall_clock(Instant::now(), wall);
            tokio::select! {
                message = receiver.receive() => match message {
                    Some(message) => self.handle_message(message).await,
                    None => {
                        self.request_full_reconnect();
                        return None;
                    }
                },
                (request, result) = finish(&mut self.proposal) => {
                    self.proposal = None;
                    self.handle_committed(request, result);
                }
                (claimed, transports) = finish(&mut self.claim) => {
                    self.claim = None;
                    self.transports = transports;
                    self.pass_departures(Instant::now());
                    self.session.handle(Instant::now(), Input::Claimed(Box::new(claimed)));
                }
                result = finish(&mut self.read) => {
                    self.read = None;
                    let state = result.as_deref();
                    let state = state.map_err(|error| CommitError::Unavailable(error.to_string()));
                    self.session.handle(Instant::now(), Input::Read(state));
                }
                () = sleep_until(wake) => self.timeout(),
                () = sleep_until(self.delayed.as_ref().map(|delayed| delayed.until)) => {
                    self.propose_delayed();
                }
            }
            self.drain().await;
            if let Some(turn) = self.turn.take_if(|_| self.attached) {
                self.shard.handle.send(ShardCommand::EndTurn(turn)).await;
            }
            if self.session.is_leaving() {
                // The participant is leaving. Propose any command that the rate limit holds back,
                // because the leave would have to wait behind it.
                self.propose_delayed();
            }
            self.inbox
                .set_has_socket(matches!(self.link, Link::Open(_)));
            self.count_discards();
            // The history must learn that the log now counts a promoted viewer's time.
            if !kind_before.is_logged()
                && self.session.kind().is_logged()
                && std::mem::take(&mut self.attached)
            {
                self.attach().await;
            }
            if !self.session.kind().checkpoints_session() {
                continue;
            }
            if !kind_before.checkpoints_session() {
                self.begin_checkpoints().await;
            } else if self.session.take_snapshot_changed() {
                self.checkpoint_session();
            }
        }
    }

    fn count_discards(&mut self) {
        let present = self.session.discards();
        if present == self.discards {
            return;
        }
        let counted = std::mem::replace(&mut self.discards, present);
        let counts = present.by_reason().into_iter().zip(counted.by_reason());
        for ((reason, count), (_, before)) in counts {
            let counter = &self.node.metrics.session_discards;
            counter
                .with_label_values(&[reason])
                .inc_by(count.saturating_sub(before));
        }
    }

    fn timeout(&mut self) {
        let now = Instant::now();
        if self.link.deadline().is_some_and(|by| by <= now) {
            return self.lose_connection(now);
        }
        let input = match self.session.former_forwarder(now) {
            Some(node) if self.has_failed(node) => Input::ForwarderLost,
            _ => Input::Timeout,
        };
        self.session.handle(now, input);
    }

    fn has_failed(&self, forwarder: NodeId) -> bool {
        !self.node.hub.mesh().is_alive(forwarder, FORWARDER_SILENCE)
    }

    async fn handle_message(&mut self, message: Message) {
        let now = Instant::now();
        if let Link::Open(connection) = &self.link {
            self.session.set_signal_activity(connection.activity());
        }
        match message {
            Message::Room(update) => {
                if let Update::Event { change, index } = &update {
                    self.log_event(change, *index);
                }
                update.apply(now, &mut self.session);
            }
            Message::Media(event) => {
                trace!(event = variant(&event), "from media");
                self.record_first_packet(&event);
                let room = || {
                    self.node
                        .group
                        .state()
                        .rooms
                        .get(self.session.room())
                        .cloned()
                };
                self.meter
                    .handle_event(&event, self.session.identity(), room);
                self.session.handle(now, Input::Media(event));
            }
            Message::Request {
                connection,
                request,
                number,
            } => {
                let leaves = matches!(request.message, Some(RequestMessage::Leave(_)));
                let is_current = match &self.link {
                    Link::Open(current) => current.id() == connection,
                    Link::Closed { last } => *last == connection && leaves,
                    _ => false,
                };
                if is_current {
                    trace!(message = variant(&request.message), "from the client");
                    self.node.metrics.sessions.requests.inc();
                    if let Link::Open(current) = &mut self.link {
                        current.handled = number;
                    }
                    self.session.handle(now, Input::Request(request));
                }
            }
            Message::Echo(peer) => {
                let echo = flotilla_media::command::Command::Echo { peer };
                self.shard.handle.command(echo).await;
            }
            Message::Patch(patch, responder) => {
                if let Some(id) = self.link.add_request(responder) {
                    self.session.handle(now, Input::Patch { id, patch: *patch });
                }
            }
            Message::Connected(connection) => {
                let before = std::mem::replace(&mut self.link, Link::Open(connection.clone()));
                if let Link::Upgrading { early, .. } = before
                    && !early.into_iter().all(|one| connection.send_encoded(one))
                {
                    self.lose_connection(now);
                }
            }
            Message::Resume(resuming, connection) => self.resume(now, resuming, connection),
            Message::SignalClosed { connection } => {
                let is_current = match &self.link {
                    Link::Open(current) => current.id() == connection,
                    _ => connection == 0,
                };
                if is_current {
                    self.lose_connection(now);
                }
            }
            Message::Checkpoint {
                target,
                snapshot,
                credit,
                urgency,
            } => {
                self.checkpoint_connection(target, snapshot, credit, urgency)
                    .await
            }
            Message::Release(epoch, gone) => {
                if self.session.yields_to(epoch) {
                    self.on_release = Some(gone);
                    self.link.close();
                    self.ended = Some(LeaveReason::Unknown);
                }
            }
            Message::EngineLost { is_cause } => {
                self.attached = false;
                // Do not restore the connection that crashed the engine: it could crash the new
                // engine too.
                let lost = if is_cause {
                    signal_media::Event::Lost
                } else {
                    signal_media::Event::Restarted
                };
                self.session.handle(now, Input::Media(lost));
            }
            // Rebalancing and an expired lease also ask clients to move. WHIP and WHEP clients cannot.
            Message::Drain if !self.session.kind().has_signalling() && !self.is_draining() => {}
            Message::Drain => self.session.handle(now, Input::Drain),
            Message::LeaseExpired => self.session.handle(now, Input::LeaseExpired),
            Message::LeaseRenewed => self.session.handle(now, Input::LeaseRenewed),
            Message::Stopping if !self.session.outlasts_drain() => {}
            Message::Stopping | Message::Shutdown => self.session.handle(now, Input::Shutdown),
        }
    }

    fn is_draining(&self) -> bool {
        let state = self.node.group.state();
        let own = state.nodes.get(&self.node.config.node);
        own.is_some_and(|own| own.state == NodeState::Draining)
    }

    fn log_event(&self, change: &Change, index: usize) {
        if let Some(Event::Room {
            change: RoomEvent::TrackPublished { publisher, track },
            ..
        }) = change.events.get(index)
            && publisher.sid == *self.session.sid()
        {
            info!(track = %track.sid, kind = ?track.kind, source = ?track.source, "track published");
        }
    }

    /// Handles a resume. An unauthorized resume is refused and leaves the session unchanged.
    fn resume(&mut self, now: Instant, resuming: Box<Resuming>, connection: Connection) {
        let may_have = resuming
            .parameters
            .reconnect
            .as_ref()
            .is_some_and(|reconnect| self.session.is_resumable_by(&resuming.claims, reconnect));
        if resuming.parameters.reattaches.is_some()
            && (!may_have || !matches!(self.link, Link::Closed { .. }))
        {
            return connection.close();
        }
        if !may_have {
            let _ = connection.send(&resume_refusal());
            connection.close();
            return;
        }
        self.link.close();
        self.link = Link::Open(connection);
        if resuming.parameters.reattaches.is_none() {
            self.node.hub.count_resume();
            info!("participant resumed");
        }
        self.pass_departures(now);
        let accepted = self
            .node
            .hub
            .with_rooms(|rooms, _| rooms.accepted(self.session.room(), self.session.sid()));
        self.session.set_accepted(accepted);
        self.session.handle(now, Input::Resume(resuming));
    }

    fn pass_departures(&mut self, now: Instant) {
        let departures = self.node.hub.departures(self.session.room());
        self.session.handle(now, Input::Departures(departures));
        self.pass_roster();
    }

    fn lose_connection(&mut self, now: Instant) {
        if self.link.take_connection().is_none() && self.link.deadline().is_some() {
            self.link = Link::Closed { last: 0 };
        }
        let input = match self.session.forwarder() {
            Some(node) if self.has_failed(node) => Input::ForwarderLost,
            _ => Input::SignalClosed,
        };
        self.session.handle(now, input);
        if !self.node.shards.lease().holds(now) {
            self.session.handle(now, Input::LeaseExpired);
        }
    }

    /// Executes the session's outputs. A forwarder learns of an open negotiation before them, and of its end after them.
    async fn drain(&mut self) {
        if let Link::Open(connection) = &mut self.link {
            connection.revoke_unless(|| self.session.reattach_digest());
        }
        self.execute_outputs().await;
        let is_idle = self.proposal.is_none() && self.delayed.is_none() && self.read.is_none();
        if let Link::Open(connection) = &mut self.link {
            connection.confirm(is_idle, || self.session.reattach_digest());
        }
    }

    async fn execute_outputs(&mut self) {
        while let Some(output) = self.session.poll() {
            match output {
                Output::Reply(response) => {
                    trace!(message = variant(&response.message), "to the client");
                    self.reply(response.encode_to_vec().into());
                }
                Output::Encoded(response) => self.reply(response),
                Output::Propose {
                    request,
                    mut command,
                } => {
                    let state = self.node.group.state();
                    command.fit_format(&state);
                    if let Command::Join(join) = &mut command {
                        join.spread_in(&state);
                    }
                    self.propose(request, command);
                }
                Output::Claim { epoch, replaced } => {
                    self.claim = Some(self.claim(epoch, replaced).await);
                }
                Output::Read => {
                    let remote = self.node.remote.clone();
                    let room = self.session.room().clone();
                    self.read = Some(Box::pin(async move { remote.read_room(&room).await }));
                }
                Output::Media(command) => self.send_media_command(command).await,
                Output::Data(command) => {
                    let client = (self.session.room(), self.session.sid());
                    let route = Route {
                        shard: self.shard.handle.index as u16,
                        session: self.key.0,
                    };
                    self.node.hub.with_rooms(|rooms, now| {
                        rooms.handle_command(now.instant, client, (&self.inbox, route), command)
                    });
                }
                Output::Http { id, result } => {
                    if matches!(result, Ok(whip::Response::Created { .. })) {
                        info!(kind = ?self.session.kind(), "participant joined");
                        self.meter.handle_joined();
                    }
                    self.link.respond(id, result);
                }
                Output::Refuse(refusal) if !self.session.kind().has_signalling() => {
                    self.link.respond(0, Err(refusal))
                }
                Output::Refuse(refusal) => _ = self.link.admit(Err(refusal)),
                Output::Close(Close::Signal) => self.link.close(),
                Output::Close(Close::Graceful) => {
                    if let Some(connection) = self.link.take_connection() {
                        tokio::spawn(async move {
                            tokio::time::sleep(GRACEFUL_CLOSE_TIMEOUT).await;
                            connection.close();
                        });
                    }
                }
                Output::Close(Close::Session { reason }) => {
                    self.link.close();
                    self.ended = Some(reason);
                    return;
                }
            }
        }
    }

    fn reply(&mut self, response: Bytes) {
        self.node.metrics.sessions.responses.inc();
        // The first signalling response means that the join has committed.
        match self.link.admit(Ok(())) {
            Some(true) => {
                info!(kind = ?self.session.kind(), "participant joined");
                self.meter.handle_joined();
                self.link = Link::upgrading(Instant::now());
            }
            Some(false) => self.inbox.deliver(Message::SignalClosed { connection: 0 }),
            None => {}
        }
        match &mut self.link {
            Link::Open(connection) => {
                let is_queued = connection.send_encoded(response);
                if !is_queued {
                    let connection = connection.id();
                    debug!("the client does not read; cutting it off");
                    self.node.metrics.slow_sockets.inc();
                    self.node.metrics.sessions.responses_failed.inc();
                    self.inbox.deliver(Message::SignalClosed { connection });
                }
            }
            Link::Upgrading { early, .. } if early.len() < OUTGOING_MAX => {
                early.push(response);
            }
            _ => {}
        }
    }

    fn pass_roster(&mut self) {
        let room = self.session.room();
        let (infos, viewers) = self.node.hub.with_rooms(|rooms, _| rooms.roster(room));
        self.session.set_roster(infos, viewers);
    }

    /// Registers the session's inbox with its shard, unless already registered.
    pub(super) async fn attach(&mut self) {
        if !std::mem::replace(&mut self.attached, true) {
            let subject = Subject {
                room: self.session.room().clone(),
                identity: self.session.identity().clone(),
                sid: self.session.sid().clone(),
            };
            let state = self.node.group.state();
            let known = state
                .rooms
                .get(&subject.room)
                .zip(self.session.participant());
            let client = known.map(|(room, participant)| {
                Box::new(flotilla_history::measure::Client {
                    room: room.name.clone(),
                    session: room.sid.clone(),
                    participant: participant.clone(),
                    is_viewer: !self.session.kind().is_logged(),
                })
            });
            let attach =
                ShardCommand::Attach(self.key, Box::new(subject), client, self.inbox.clone());
            self.shard.handle.send(attach).await;
        }
    }

    async fn send_media_command(&mut self, command: signal_media::Command) {
        self.attach().await;
        self.meter.handle_command(&command);
        let creates_peers = matches!(command, signal_media::Command::CreatePeers { .. });
        for command in peers::command(self.key, self.single, command, &mut self.transports) {
            self.shard.handle.command(command).await;
        }
        if creates_peers {
            self.update_standby(true).await;
        }
    }

    /// Tells the client to join again, and closes the signal connection.
    fn request_full_reconnect(&mut self) {
        if let Some(connection) = self.link.take_connection() {
            let _ = connection.send(&resume_refusal());
            connection.close();
        }
    }
}

async fn log_departure(
    reason: LeaveReason,
    duration: Duration,
    summary: oneshot::Receiver<Summary>,
) {
    let summary = tokio::time::timeout(SUMMARY_TIMEOUT, summary)
        .await
        .ok()
        .and_then(Result::ok);
    let summary = summary.as_ref();
    let seconds = duration.as_secs();
    let quality = summary.map(|one| one.quality.as_str());
    let uplink = summary.and_then(|one| Some(one.uplink?.to_string()));
    let downlink = summary.and_then(|one| Some(one.downlink?.to_string()));
    // A session that moves to another node ends without a reason.
    if reason == LeaveReason::Unknown {
        info!(
            seconds,
            quality, uplink, downlink, "session ended on this node"
        );
    } else {
        info!(
            ?reason,
            seconds, quality, uplink, downlink, "participant left"
        );
    }
}

/// Awaits the future if there is one. Otherwise never resolves.
async fn finish<T>(pending: &mut Option<Pin<Box<dyn Future<Output = T> + Send>>>) -> T {
    match pending {
        Some(pending) => pending.await,
        None => std::future::pending().await,
    }
}

/// Returns an enum variant's name for logging, without its fields, which may be secret or long.
fn variant(value: &impl fmt::Debug) -> String {
    let text = format!("{value:?}");
    let text = text.strip_prefix("Some(").unwrap_or(&text);
    text.split(['(', ' ']).next().unwrap_or_default().to_owned()
}
