//! Runs the production `Session` and its inbox in the simulator. This module stands in for the
//! server's session task and for `api/rtc`, which accepts signal connections.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_model::command::Reply;
use flotilla_model::event::{Event, RoomEvent};
use flotilla_model::id::{Epoch, NodeId, ParticipantSid, RequestId, RoomName};
use flotilla_model::participant::{LeaveReason, Participant};
use flotilla_node::inbox::{Inbox, InboxReceiver, Message as InboxMessage};
use flotilla_node::mesh::{Body, proto as mesh};
use flotilla_rooms::{Route, Source, Update};
use flotilla_signal::connect::Connect;
use flotilla_signal::media;
use flotilla_signal::proto::{SignalResponse, signal_response};
use flotilla_signal::session::{
    Adopting, Claimed, Close, CommitError, Input, Joining, Output, Resuming, Session,
    resume_refusal,
};
use tokio::sync::oneshot;

use crate::bug::Bug;
use crate::message::{Association, Message};
use crate::net::Endpoint;
use crate::node::{Failure, Process, Waiter};
use crate::observer::Fact;
use crate::sacks::Sacks;
use crate::time::{Time, secs};
use crate::world::{SimEvent, World};

/// How long a client that was told to resume may take to close its connection.
const LINGER_TIMEOUT: u64 = secs(2);
/// A signal connection's stream id in the simulated network is this value plus its connection id.
const SIGNAL: u64 = 1 << 30;

/// The state of the simulated task that drives one session.
pub struct Task {
    /// The production session state machine.
    pub session: Session,
    /// Room name.
    pub room: RoomName,
    /// Participant sid.
    pub sid: ParticipantSid,
    /// Index of the client in `World::clients`.
    pub client: usize,
    /// Id of the client's most recent signal connection.
    pub connection: Option<u64>,
    /// The result of the takeover claim sent to the other nodes. Stored here until the session
    /// processes it.
    pub claimed: Option<Claimed>,
    /// The participant's home and epoch when the client's resume request arrived.
    pub former: (NodeId, Epoch),
    /// The inputs from the client and the engine that arrived during a stall.
    pub backlog: VecDeque<Input<'static>>,
    /// The client's receive log, and the SACKs that wait.
    pub sacks: Sacks,
    inbox: Inbox,
    receiver: InboxReceiver,
    outcomes: VecDeque<(RequestId, Result<Reply, CommitError>)>,
    /// The signal connection that waits for the join to commit.
    admission: Option<u64>,
    release_tx: Option<oneshot::Sender<()>>,
    ended: Option<LeaveReason>,
    lingering: Option<(u64, Time)>,
    queued_data: VecDeque<Bytes>,
    reported_serving: bool,
}

impl Task {
    /// Names the session's client to the rooms.
    #[must_use]
    pub fn source(&self, key: u64) -> Source {
        Source {
            room: self.room.clone(),
            sid: self.sid.clone(),
            session: key,
        }
    }
}

impl Process {
    /// Returns true if the session has queued outbound data messages.
    #[must_use]
    pub fn has_queued_data(&self, key: u64) -> bool {
        self.sessions
            .get(&key)
            .is_some_and(|task| !task.queued_data.is_empty())
    }

    /// Queues an outbound data message until the node's lease allows sending again.
    pub fn queue_data(&mut self, key: u64, payload: Bytes) {
        if let Some(task) = self.sessions.get_mut(&key) {
            task.queued_data.push_back(payload);
        }
    }
}

impl World {
    /// Handles a message from a client to a node.
    pub fn session_receives(&mut self, id: u64, client: usize, message: Message) {
        match message {
            Message::Open {
                connection,
                connect,
            } => self.admit(id, client, connection, connect),
            Message::Request {
                connection,
                request,
            } => {
                let key = self.key_of(id, connection);
                match key {
                    Some(key) => self.input(id, key, Input::Request(request)),
                    None => self.close_connection(id, client, connection),
                }
            }
            Message::Close { connection } => {
                if let Some(key) = self.key_of(id, connection) {
                    if let Some(task) = self.process(id).sessions.get_mut(&key) {
                        task.connection = None;
                    }
                    self.input(id, key, Input::SignalClosed);
                    if !self.process(id).holds {
                        self.input(id, key, Input::LeaseExpired);
                    }
                }
            }
            Message::Checked { association } if association.boot == self.process(id).boot => {
                self.engine_reached(id, association.key);
            }
            Message::Data {
                association,
                payload,
            } => {
                let process = self.process(id);
                let is_known = process.engine.peers.contains_key(&association.key);
                if association.boot == process.boot && is_known {
                    // Mark the media connection as established, because data has arrived on it.
                    self.engine_reached(id, association.key);
                    self.log_message(id, association.key, payload);
                }
            }
            Message::Packet {
                association,
                track,
                number,
            } if association.boot == self.process(id).boot => {
                self.engine_receives(id, association.key, track, number);
            }
            _ => {}
        }
    }

    fn key_of(&mut self, id: u64, connection: u64) -> Option<u64> {
        let sessions = self.process(id).sessions.iter();
        let mut found = sessions.filter(|(_, task)| task.connection == Some(connection));
        found.next().map(|(key, _)| *key)
    }

    /// Closes a signal connection from the node's side.
    pub fn close_connection(&mut self, id: u64, client: usize, connection: u64) {
        let message = Message::Close { connection };
        self.stream(
            Endpoint::Node(id),
            Endpoint::Client(client),
            SIGNAL + connection,
            message,
        );
    }

    fn deny(&mut self, id: u64, client: usize, connection: u64, status: u16) {
        let message = Message::Denied { connection, status };
        self.stream(
            Endpoint::Node(id),
            Endpoint::Client(client),
            SIGNAL + connection,
            message,
        );
    }

    fn respond(&mut self, id: u64, client: usize, connection: u64, response: Box<SignalResponse>) {
        let message = Message::Response {
            connection,
            response,
        };
        self.stream(
            Endpoint::Node(id),
            Endpoint::Client(client),
            SIGNAL + connection,
            message,
        );
    }

    /// Handles a WebSocket upgrade request as `api/rtc` does.
    fn admit(&mut self, id: u64, client: usize, connection: u64, mut connect: Box<Connect>) {
        if connect.parameters.reconnect.is_some()
            && self.bug == Some(Bug::ResumeMakesNewSession)
            && self.rng.per_mille(200)
        {
            connect.parameters.reconnect = None;
        }
        if connect.parameters.reconnect.is_some() {
            self.begin_resume(id, client, connection, connect);
        } else {
            self.join(id, client, connection, connect);
        }
    }

    /// Gives a resuming client's connection to its local session.
    pub fn resume_here(&mut self, id: u64, client: usize, connection: u64, connect: &Connect) {
        let process = self.process(id);
        let is_resumable = |task: &Task| {
            connect
                .parameters
                .reconnect
                .as_ref()
                .is_some_and(|reconnect| {
                    task.client == client
                        && reconnect.sid.as_ref() == Some(&task.sid)
                        && task.session.is_resumable_by(&connect.claims, reconnect)
                })
        };
        let mut sessions = process.sessions.iter_mut();
        let Some((&key, task)) = sessions.find(|(_, task)| is_resumable(task)) else {
            return self.refuse_resume(id, client, connection);
        };
        task.session
            .set_accepted(process.rooms.accepted(&task.room, &task.sid));
        let old = task.connection.replace(connection);
        task.lingering = None;
        if let Some(old) = old {
            self.close_connection(id, client, old);
        }
        self.observer.coverage.resumed_here += 1;
        self.opened(id, client, connection);
        let resuming = Resuming {
            claims: connect.claims.clone(),
            parameters: connect.parameters.clone(),
        };
        self.input(id, key, Input::Resume(Box::new(resuming)));
    }

    /// Tells a resuming client to join again.
    pub fn refuse_resume(&mut self, id: u64, client: usize, connection: u64) {
        self.observer.coverage.refused += 1;
        self.opened(id, client, connection);
        self.respond(id, client, connection, Box::new(resume_refusal()));
        self.close_connection(id, client, connection);
    }

    fn opened(&mut self, id: u64, client: usize, connection: u64) {
        let message = Message::Opened { connection };
        self.stream(
            Endpoint::Node(id),
            Endpoint::Client(client),
            SIGNAL + connection,
            message,
        );
    }

    fn join(&mut self, id: u64, client: usize, connection: u64, connect: Box<Connect>) {
        if !self.process(id).open {
            self.deny(id, client, connection, 503);
            return;
        }
        let now = self.instant();
        let wall = self.wall(id);
        let seed = self.rng.seed();
        let mut connect = *connect;
        if self.bug == Some(Bug::ProjectIgnored) {
            connect.claims.project = Default::default();
        }
        let process = self.process(id);
        let session = Session::join(
            now,
            Joining {
                config: process.config.shared_for(&connect.claims.project),
                connect,
                seed,
                wall,
            },
        );
        let (inbox, receiver) = Inbox::new();
        process.rooms.register(
            now,
            session.room(),
            session.sid(),
            session.identity(),
            &inbox,
        );
        let key = self.add_task(id, session, client, (inbox, receiver));
        if let Some(task) = self.process(id).sessions.get_mut(&key) {
            task.admission = Some(connection);
        }
        self.drain_outputs(id, key);
    }

    /// Takes a resuming client's session over. Returns false if the participant already has one here.
    pub fn adopt(
        &mut self,
        id: u64,
        client: usize,
        connection: u64,
        connect: Connect,
        participant: Arc<Participant>,
    ) -> bool {
        let now = self.instant();
        let wall = self.wall(id);
        let seed = self.rng.seed();
        let process = self.process(id);
        let Connect { claims, parameters } = connect;
        let former = (participant.home, participant.epoch);
        let session = Session::adopt(
            now,
            Adopting {
                config: Arc::clone(&process.config),
                resuming: Resuming { claims, parameters },
                participant,
                seed,
                wall,
            },
        );
        let (inbox, receiver) = Inbox::new();
        let room = session.room().clone();
        let sid = session.sid().clone();
        if !process
            .rooms
            .register_adopting(now, &room, &sid, session.identity(), &inbox)
        {
            return false;
        }
        let key = self.add_task(id, session, client, (inbox, receiver));
        if let Some(task) = self.process(id).sessions.get_mut(&key) {
            task.connection = Some(connection);
            task.former = former;
        }
        self.observer.coverage.adoptions += 1;
        self.opened(id, client, connection);
        self.drain_outputs(id, key);
        true
    }

    fn add_task(
        &mut self,
        id: u64,
        session: Session,
        client: usize,
        (inbox, receiver): (Inbox, InboxReceiver),
    ) -> u64 {
        let process = self.process(id);
        let key = process.next_key;
        process.next_key += 1;
        let task = Task {
            room: session.room().clone(),
            sid: session.sid().clone(),
            session,
            client,
            connection: None,
            claimed: None,
            former: Default::default(),
            backlog: VecDeque::new(),
            sacks: Sacks::default(),
            inbox,
            receiver,
            outcomes: VecDeque::new(),
            admission: None,
            release_tx: None,
            ended: None,
            lingering: None,
            queued_data: VecDeque::new(),
            reported_serving: false,
        };
        process.sessions.insert(key, task);
        key
    }

    fn is_stalled(&mut self, id: u64) -> bool {
        self.process(id).sessions_stalled_until.0 > self.now.0
    }

    /// Passes an input to a session and handles its outputs.
    fn input(&mut self, id: u64, key: u64, input: Input<'static>) {
        let now = self.instant();
        let is_stalled = self.is_stalled(id);
        if let Some(task) = self.process(id).sessions.get_mut(&key) {
            if is_stalled || !task.backlog.is_empty() {
                return task.backlog.push_back(input);
            }
            task.session.handle(now, input);
            self.drain_outputs(id, key);
        }
    }

    /// Passes a media engine event to a session.
    pub fn engine_event(&mut self, id: u64, key: u64, event: media::Event) {
        self.input(id, key, Input::Media(event));
    }

    /// Queues a proposal's result for its session.
    pub fn session_decided(
        &mut self,
        id: u64,
        key: u64,
        request: RequestId,
        result: Result<Reply, Failure>,
    ) {
        let result = result.map_err(|failure| match failure {
            Failure::Rejected(rejection) => CommitError::Rejected(rejection),
            Failure::Unavailable => CommitError::Unavailable("no answer".to_owned()),
        });
        if let Some(task) = self.process(id).sessions.get_mut(&key) {
            task.outcomes.push_back((request, result));
            self.sessions_soon(id);
        }
    }

    /// Schedules an event that lets the node's sessions process their queued inputs, unless that
    /// event is already scheduled.
    pub fn sessions_soon(&mut self, id: u64) {
        let wait = self.rng.range(10, 600);
        let process = self.process(id);
        if !process.sessions_due {
            process.sessions_due = true;
            let boot = process.boot;
            self.after(wait, SimEvent::Sessions(id, boot));
        }
    }

    /// Lets each session process its queued inputs. Randomly postpones some sessions, to model task
    /// scheduling.
    pub fn run_sessions(&mut self, id: u64) {
        self.process(id).sessions_due = false;
        if self.is_stalled(id) {
            return;
        }
        let keys: Vec<u64> = self.process(id).sessions.keys().copied().collect();
        let mut later = false;
        for key in keys {
            if self.rng.per_mille(80) {
                later = true;
                continue;
            }
            self.run_session(id, key);
        }
        self.answer_claims(id);
        if later {
            self.sessions_soon(id);
        }
    }

    fn run_session(&mut self, id: u64, key: u64) {
        self.drain_outputs(id, key);
        loop {
            let outcome_first = self.rng.per_mille(500);
            let now = self.instant();
            let Some(task) = self.process(id).sessions.get_mut(&key) else {
                return;
            };
            if task.ended.is_some() {
                return;
            }
            if let Some(input) = task.backlog.pop_front() {
                task.session.handle(now, input);
            } else if outcome_first && let Some((request, result)) = task.outcomes.pop_front() {
                task.session
                    .handle(now, Input::Committed { request, result });
            } else if let Some(message) = task.receiver.try_receive() {
                self.take(id, key, message);
            } else if let Some((request, result)) = task.outcomes.pop_front() {
                task.session
                    .handle(now, Input::Committed { request, result });
            } else if let Some(claimed) = task.claimed.take() {
                task.session.handle(now, Input::Claimed(Box::new(claimed)));
            } else {
                return;
            }
            self.drain_outputs(id, key);
        }
    }

    fn take(&mut self, id: u64, key: u64, message: InboxMessage) {
        let now = self.instant();
        let keeps_on = self.bug == Some(Bug::PreviousHomeKeepsServing);
        let Some(task) = self.process(id).sessions.get_mut(&key) else {
            return;
        };
        match message {
            InboxMessage::Room(update) => {
                if let Update::Event { change, index } = &update
                    && let Some(Event::Room {
                        change: RoomEvent::ParticipantMoved { participant, .. },
                        ..
                    }) = change.events.get(*index)
                    && keeps_on
                    && participant.sid == task.sid
                    && task.reported_serving
                {
                    return;
                }
                update.apply(now, &mut task.session);
            }
            InboxMessage::Release(epoch, gone) if task.session.yields_to(epoch) => {
                task.release_tx = Some(gone);
                let client = task.client;
                let connection = task.connection.take();
                task.ended = Some(LeaveReason::Unknown);
                if let Some(connection) = connection {
                    self.close_connection(id, client, connection);
                }
                self.end_session(id, key);
            }
            InboxMessage::Drain => task.session.handle(now, Input::Drain),
            InboxMessage::LeaseExpired => task.session.handle(now, Input::LeaseExpired),
            InboxMessage::LeaseRenewed => task.session.handle(now, Input::LeaseRenewed),
            InboxMessage::Shutdown => task.session.handle(now, Input::Shutdown),
            _ => {}
        }
    }

    /// Handles all pending outputs of a session.
    fn drain_outputs(&mut self, id: u64, key: u64) {
        if self.is_stalled(id) {
            return;
        }
        let until = self.now + LINGER_TIMEOUT;
        let state = Arc::clone(self.node(id).replica.state());
        while let Some(task) = self.process(id).sessions.get_mut(&key)
            && let Some(output) = task.session.poll()
        {
            let client = task.client;
            let connection = task.connection;
            let room = task.room.clone();
            match output {
                Output::Reply(response) => self.reply(id, key, response),
                Output::Encoded(response) => {
                    self.reply(id, key, flotilla_signal::wire::decode_response(&response))
                }
                Output::Propose { request, command } => {
                    let origin = task.session.origin();
                    if let Err(late) = state.check_origin(&origin, &command) {
                        let refused = CommitError::Rejected(late);
                        task.outcomes.push_back((request, Err(refused)));
                    } else {
                        let change = (command, Some(origin));
                        self.propose_as(id, request, change, Waiter::Session(key));
                    }
                }
                Output::Claim { epoch, replaced } => self.claim(id, key, epoch, replaced),
                Output::Read => unreachable!("simulated clients request no data blobs"),
                Output::Media(command) => self.media_command(id, key, client, command),
                Output::Data(command) => {
                    let sid = task.sid.clone();
                    let inbox = task.inbox.clone();
                    let route = Route {
                        shard: 0,
                        session: key,
                    };
                    let now = self.instant();
                    self.process(id).rooms.handle_command(
                        now,
                        (&room, &sid),
                        (&inbox, route),
                        command,
                    );
                    self.rooms_changed(id);
                }
                Output::Http { .. } => unreachable!("simulated clients have signal connections"),
                Output::Refuse(refusal) => {
                    if let Some(connection) = task.admission.take() {
                        self.deny(id, client, connection, refusal.status);
                    }
                }
                Output::Close(Close::Signal) => {
                    if let Some(connection) = task.connection.take() {
                        self.close_connection(id, client, connection);
                    }
                }
                Output::Close(Close::Graceful) => {
                    task.lingering = task.connection.take().map(|connection| (connection, until));
                }
                Output::Close(Close::Session { reason }) => {
                    task.ended = Some(reason);
                    task.connection = None;
                    if let Some(connection) = connection {
                        self.close_connection(id, client, connection);
                    }
                    self.end_session(id, key);
                    return;
                }
            }
        }
        let Some(task) = self.process(id).sessions.get_mut(&key) else {
            return;
        };
        if let Some(epoch) = task.session.epoch()
            && !task.reported_serving
        {
            task.reported_serving = true;
            let sid = task.sid.clone();
            self.fact(&Fact::Serves {
                node: id,
                sid: &sid,
                epoch,
            });
            self.checkpoint_session(id, key);
        }
        let Some(task) = self.process(id).sessions.get_mut(&key) else {
            return;
        };
        if task.session.take_snapshot_changed() {
            self.checkpoint_session(id, key);
        }
    }

    fn reply(&mut self, id: u64, key: u64, response: Box<SignalResponse>) {
        let Some(task) = self.process(id).sessions.get_mut(&key) else {
            return;
        };
        let client = task.client;
        if let Some(connection) = task.admission.take() {
            // The session's first response means that the join is committed, so accept the waiting
            // signal connection now.
            task.connection = Some(connection);
            self.opened(id, client, connection);
        }
        let Some(task) = self.process(id).sessions.get_mut(&key) else {
            return;
        };
        let lingering = task.lingering.map(|(connection, _)| connection);
        let is_leave = matches!(response.message, Some(signal_response::Message::Leave(_)));
        let connection = task.connection.or(if is_leave { lingering } else { None });
        if let Some(connection) = connection {
            self.respond(id, client, connection, response);
        }
    }

    fn end_session(&mut self, id: u64, key: u64) {
        self.offer_proxy(id, key);
        let now = self.instant();
        let process = self.process(id);
        let Some(task) = process.sessions.get_mut(&key) else {
            return;
        };
        let room = task.room.clone();
        let sid = task.sid.clone();
        let client = task.client;
        let release_tx = task.release_tx.take();
        let admission = task.admission.take();
        let lingering = task.lingering.take();
        process.rooms.unregister(now, &room, &sid);
        process.engine.peers.remove(&key);
        process.sessions.remove(&key);
        let is_last = process.sessions.values().all(|task| task.room != room);
        let association = Association {
            node: id,
            boot: process.boot,
            key,
        };
        self.net.close((
            Endpoint::Node(id),
            Endpoint::Client(client),
            association.stream_id(),
        ));
        if is_last && self.bug == Some(Bug::RoomClosedWhenLocallyEmpty) {
            let room = room.clone();
            self.propose(
                id,
                flotilla_model::command::Command::DeleteRoom { room },
                Waiter::Orphan,
            );
        }
        if let Some(release_tx) = release_tx {
            let _ = release_tx.send(());
        }
        if let Some(connection) = admission {
            self.deny(id, client, connection, 503);
        }
        if let Some((connection, _)) = lingering {
            self.close_connection(id, client, connection);
        }
        self.rooms_changed(id);
    }

    /// Fires the timeouts of rooms and sessions, closes lingering connections and sends queued data.
    pub fn sessions_tick(&mut self, id: u64) {
        let now = self.now;
        let instant = self.instant();
        let keys: Vec<u64> = self.process(id).sessions.keys().copied().collect();
        for key in &keys {
            self.sacks_tick(id, *key);
            let task = self.process(id).sessions.get_mut(key);
            for payload in task
                .map(|task| std::mem::take(&mut task.queued_data))
                .unwrap_or_default()
            {
                self.send_message(id, *key, payload);
            }
        }
        if self.is_stalled(id) {
            return;
        }
        if self
            .process(id)
            .rooms
            .deadline()
            .is_some_and(|at| at <= instant)
        {
            let wall = self.wall(id);
            self.process(id)
                .rooms
                .handle_timeout(flotilla_rooms::Now { instant, wall });
            self.rooms_changed(id);
        }
        for key in keys {
            let Some(task) = self.process(id).sessions.get_mut(&key) else {
                continue;
            };
            let client = task.client;
            if let Some((connection, at)) = task.lingering
                && at <= now
            {
                task.lingering = None;
                self.close_connection(id, client, connection);
            }
            let Some(task) = self.process(id).sessions.get_mut(&key) else {
                continue;
            };
            if task
                .session
                .deadline()
                .is_some_and(|deadline| deadline <= instant)
            {
                task.session.handle(instant, Input::Timeout);
                self.drain_outputs(id, key);
            }
        }
    }

    /// Sends a takeover checkpoint to the session's standby nodes. Unlike in production, the
    /// checkpoint is unencrypted and contains placeholder keys.
    fn checkpoint_session(&mut self, id: u64, key: u64) {
        let now = self.instant();
        let state = Arc::clone(self.node(id).replica.state());
        let process = self.process(id);
        let Some(task) = process.sessions.get_mut(&key) else {
            return;
        };
        let (Some(snapshot), Some(epoch)) = (task.session.snapshot(), task.session.epoch()) else {
            return;
        };
        let checkpoint = mesh::Checkpoint {
            room: task.room.key().to_owned(),
            sid: task.sid.0.clone(),
            epoch: epoch.0,
            publisher: "keys".into(),
            session: minicbor::to_vec(&snapshot).unwrap_or_default().into(),
            ..mesh::Checkpoint::default()
        };
        let checkpoint = process.checkpoints.put_local(now, checkpoint);
        let room = state.rooms.get(&task.room);
        let participant = room.and_then(|room| room.participants.get(task.session.identity()));
        let standbys: Vec<NodeId> = participant
            .into_iter()
            .flat_map(|participant| state.standbys(participant))
            .collect();
        for standby in standbys {
            self.send_frame(id, standby.0, None, Body::Checkpoint(checkpoint.clone()));
        }
    }
}
