//! A simulated client that behaves like LiveKit's SDKs.
//!
//! The client joins, publishes and sends numbered data messages, which it buffers for
//! retransmission. It resumes on the node that the load balancer picks. It rejoins only on request
//! or after its resume attempts fail.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flotilla_model::id::{ParticipantSid, TrackSid};
use flotilla_signal::proto;
use flotilla_signal::proto::client_info::Sdk;
use flotilla_signal::proto::leave_request::Action;
use flotilla_signal::proto::signal_request::Message as Request;
use flotilla_signal::proto::signal_response::Message as Response;

use crate::backend::{Backend, label_of, packet};
use crate::message::{Association, Message};
use crate::net::Endpoint;
use crate::observer::Fact;
use crate::rng::Rng;
use crate::time::{Time, ms, secs};
use crate::world::{SimEvent, World};

mod requests;

/// First simulated stream id for signal connections. A connection's stream id is this value plus
/// its connection id.
const SIGNAL: u64 = 1 << 30;
/// Interval at which a simulated client checks its connectivity and performs a random action.
const TICK_INTERVAL: u64 = ms(400);
/// Timeout for one attempt to connect or resume.
const CONNECT_TIMEOUT: u64 = secs(5);
/// Number of failed resume attempts after which the client rejoins.
const ATTEMPTS: u32 = 10;
/// Number of ticks without connectivity after which the media connection has failed.
const MISSED_TICKS_MAX: u32 = 6;
/// Idle timeout of the signal connection.
const SIGNAL_TIMEOUT: u64 = secs(15);

/// How long clients keep sending signal requests after the faults have healed.
const REQUESTS_END: u64 = secs(32);
const DATA_END: u64 = secs(39);

/// The action that a simulated client performs when a timer fires.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Timer {
    /// The client joins its room.
    Join,
    /// The periodic tick, which checks connectivity and performs a random action.
    Tick,
    /// Retries the connection. Holds the client's retry counter at scheduling time; the timer is
    /// ignored if the counter has changed.
    Retry(u64),
    /// The connection attempt with this id timed out.
    Timeout(u64),
    /// The load balancer resets the signal connection.
    Reset,
}

/// The state of a client's signal connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Phase {
    /// Not in the room and not connecting.
    Out,
    /// Connecting. Holds the connection id, the node id and whether this is a resume.
    Opening(u64, u64, bool),
    /// In the room. Holds the connection id and the node id.
    In(u64, u64),
    /// Disconnected and waiting to retry.
    Broken,
}

/// A simulated SDK client.
#[derive(Debug)]
pub struct Client {
    /// Index in [`World::clients`].
    pub number: usize,
    /// Participant identity.
    pub identity: String,
    /// Room name.
    pub room: flotilla_model::id::RoomName,
    /// State of the signal connection.
    pub phase: Phase,
    /// Participant sid of the current session.
    pub sid: Option<ParticipantSid>,
    /// The current media connection.
    pub association: Option<Association>,
    /// Issue time of the access token, in seconds since the run started.
    pub issued_at: u64,
    /// Whether the client tries to join the room.
    pub wants_to_join: bool,
    /// Start of the current signal or media outage. `None` while connected.
    pub disconnected_since: Option<Time>,
    /// End of the last outage.
    pub connected_since: Time,
    /// Start of the last outage that has ended.
    pub last_outage_start: Time,
    /// Whether the client gave up on its session, either on its own or at the server's request.
    pub gave_up: bool,
    /// Number of packets sent on each published track.
    pub tracks: BTreeMap<TrackSid, u64>,
    /// Sent data messages with their sequence numbers, buffered for retransmission.
    pub sent: Vec<(u32, Bytes)>,
    /// The last of them that a SACK has covered.
    pub acknowledged: u32,
    /// Last sequence number received from each sender.
    pub received: BTreeMap<ParticipantSid, u32>,
    /// Identities of the remote participants.
    pub others: BTreeMap<ParticipantSid, String>,
    /// Arrival time of the last packet of each track.
    pub last_packet_at: BTreeMap<TrackSid, Time>,
    /// Whether its last takeover had a checkpoint. The model of a late `SyncState` applies only then,
    /// because those SDKs otherwise join again.
    pub has_checkpoint: bool,
    /// Sends messages to the client's room through the server API.
    pub backend: Backend,
    /// The senders in `received` whose messages show no number to the SDK.
    anonymous: BTreeSet<ParticipantSid>,
    sdk: Sdk,
    /// Whether `SyncState` waits for the media connection.
    owes_sync_state: bool,
    turn: u64,
    attempts: u32,
    misses: u32,
    signal_heard: Time,
    asked_tracks: u32,
    next_sequence: u32,
    resend_above: Option<u32>,
    rng: Rng,
}

impl Client {
    /// Creates a client that has not joined yet.
    #[must_use]
    pub fn new(number: usize, project: &flotilla_model::id::ProjectId, rng: &mut Rng) -> Self {
        let rooms = 1 + number / 6;
        Self {
            number,
            identity: format!("c{number}"),
            room: flotilla_model::id::RoomName::new(
                project,
                &format!("r{}", rng.below(rooms as u64)),
            ),
            phase: Phase::Out,
            sid: None,
            association: None,
            issued_at: 0,
            wants_to_join: true,
            disconnected_since: Some(Time(0)),
            connected_since: Time(0),
            last_outage_start: Time(0),
            gave_up: false,
            tracks: BTreeMap::new(),
            sent: Vec::new(),
            received: BTreeMap::new(),
            others: BTreeMap::new(),
            last_packet_at: BTreeMap::new(),
            has_checkpoint: true,
            backend: Backend::default(),
            anonymous: BTreeSet::new(),
            owes_sync_state: false,
            sdk: if rng.per_mille(400) {
                [Sdk::Rust, Sdk::Go, Sdk::Swift][number % 3]
            } else {
                [Sdk::Js, Sdk::Android, Sdk::Flutter][number % 3]
            },
            turn: 0,
            attempts: 0,
            misses: 0,
            signal_heard: Time(0),
            asked_tracks: 0,
            next_sequence: 1,
            acknowledged: 0,
            resend_above: None,
            rng: rng.fork(number as u64 + 100),
        }
    }

    /// Returns the longest time that the SDK waits before it resumes.
    const fn resume_delay(&self) -> u64 {
        match self.sdk {
            Sdk::Rust | Sdk::Go | Sdk::Swift => ms(30),
            _ => ms(500),
        }
    }

    /// Returns true if the client considers itself in the room.
    #[must_use]
    pub const fn is_in(&self) -> bool {
        matches!(self.phase, Phase::In(..))
    }

    /// Records a media packet if it arrives on the current media connection.
    pub fn receive_packet(&mut self, now: Time, association: Association, track: &TrackSid) {
        if self.association == Some(association) {
            self.last_packet_at.insert(track.clone(), now);
        }
    }

    /// Returns the duration of the client's current outage, or of an outage that ended in the last
    /// five seconds.
    fn away(&self, now: Time) -> u64 {
        const MOMENT: u64 = secs(5);
        match self.disconnected_since {
            Some(since) => now - since,
            None if now - self.connected_since < MOMENT => {
                self.connected_since - self.last_outage_start
            }
            None => 0,
        }
    }

    fn forget_session(&mut self) {
        self.sid = None;
        self.association = None;
        self.tracks.clear();
        self.sent.clear();
        self.acknowledged = 0;
        self.received.clear();
        self.others.clear();
        self.last_packet_at.clear();
        self.next_sequence = 1;
        self.asked_tracks = 0;
        self.resend_above = None;
        self.owes_sync_state = false;
    }
}

impl World {
    /// Handles a client's expired timer.
    pub fn client_timer(&mut self, number: usize, timer: Timer) {
        match timer {
            Timer::Join => {
                let now = self.now;
                let client = &mut self.clients[number];
                if client.phase == Phase::Out && client.wants_to_join {
                    client.forget_session();
                    client.issued_at = client.issued_at.max(now.0 / 1_000_000);
                    client.gave_up = false;
                    self.open(number, false);
                }
            }
            Timer::Retry(turn) => {
                let client = &self.clients[number];
                if client.turn == turn && client.phase == Phase::Broken {
                    let resume = client.sid.is_some() && !client.gave_up;
                    self.open(number, resume);
                }
            }
            Timer::Timeout(connection) => {
                if matches!(self.clients[number].phase, Phase::Opening(own, ..) if own == connection)
                {
                    self.attempt_failed(number);
                }
            }
            Timer::Reset if self.clients[number].is_in() => self.broken(number, ms(100)),
            Timer::Reset => {}
            Timer::Tick => {
                self.after(TICK_INTERVAL, SimEvent::Client(number, Timer::Tick));
                self.client_tick(number);
                if number.is_multiple_of(3) && self.now.0 < ms(self.plan.heal_ms()) + DATA_END {
                    self.backend_tick(number);
                }
            }
        }
    }

    /// Picks a random node as a load balancer would, preferring ready nodes.
    pub(crate) fn balance(&mut self) -> Option<u64> {
        let up = |id: &u64| self.nodes[id].process.is_some() && !self.nodes[id].removed;
        let all: Vec<u64> = self.nodes.keys().copied().filter(up).collect();
        let ready: Vec<u64> = all
            .iter()
            .copied()
            .filter(|id| self.nodes[id].runs() && self.is_serving(*id) && self.may_send(*id))
            .collect();
        let from = if ready.is_empty() { &all } else { &ready };
        self.rng.pick(from).copied()
    }

    fn open(&mut self, number: usize, resume: bool) {
        self.clients[number].turn += 1;
        let Some(node) = self.balance() else {
            self.clients[number].phase = Phase::Broken;
            self.again(number, ms(500));
            return;
        };
        self.connections += 1;
        let connection = self.connections;
        let client = &mut self.clients[number];
        client.phase = Phase::Opening(connection, node, resume);
        client.disconnected_since.get_or_insert(self.now);
        let connect = Box::new(client.connect(resume));
        let message = Message::Open {
            connection,
            connect,
        };
        self.stream(
            Endpoint::Client(number),
            Endpoint::Node(node),
            SIGNAL + connection,
            message,
        );
        self.after(
            CONNECT_TIMEOUT,
            SimEvent::Client(number, Timer::Timeout(connection)),
        );
    }

    fn again(&mut self, number: usize, after: u64) {
        let turn = self.clients[number].turn;
        self.after(after, SimEvent::Client(number, Timer::Retry(turn)));
    }

    fn attempt_failed(&mut self, number: usize) {
        if let Phase::Opening(connection, node, _) = self.clients[number].phase {
            let message = Message::Close { connection };
            self.stream(
                Endpoint::Client(number),
                Endpoint::Node(node),
                SIGNAL + connection,
                message,
            );
        }
        let client = &mut self.clients[number];
        client.phase = Phase::Broken;
        client.turn += 1;
        client.attempts += 1;
        if client.attempts >= ATTEMPTS && client.sid.is_some() {
            client.gave_up = true;
            client.attempts = 0;
        }
        let client = &mut self.clients[number];
        if client.gave_up {
            client.forget_session();
        }
        let most = [300, 1200, 2700, 4800, 7000][client.attempts.min(4) as usize];
        let wait = ms(client.rng.range(most / 2, most));
        self.again(number, wait);
    }

    /// Closes the signal connection after a signal or media failure, and schedules a resume.
    fn broken(&mut self, number: usize, within: u64) {
        let client = &mut self.clients[number];
        if let Phase::In(connection, node) = client.phase {
            let message = Message::Close { connection };
            self.stream(
                Endpoint::Client(number),
                Endpoint::Node(node),
                SIGNAL + connection,
                message,
            );
        }
        let client = &mut self.clients[number];
        client.phase = Phase::Broken;
        client.turn += 1;
        client.attempts = 0;
        client.disconnected_since.get_or_insert(self.now);
        let wait = client.rng.range(ms(5), within);
        self.again(number, wait);
    }

    /// Handles a message that arrives at a client.
    pub fn client_receives(&mut self, number: usize, from: Endpoint, message: Message) {
        let Endpoint::Node(node) = from else {
            return;
        };
        let now = self.now;
        let client = &mut self.clients[number];
        let current = match client.phase {
            Phase::Opening(connection, ..) | Phase::In(connection, _) => Some(connection),
            Phase::Out | Phase::Broken => None,
        };
        match message {
            Message::Opened { connection } if current != Some(connection) => {
                let message = Message::Close { connection };
                self.stream(Endpoint::Client(number), from, SIGNAL + connection, message);
            }
            Message::Denied { connection, status } if current == Some(connection) => {
                self.net
                    .close((Endpoint::Client(number), from, SIGNAL + connection));
                match status {
                    // The connection was refused, so the load balancer tries another node.
                    0 => {
                        client.phase = Phase::Broken;
                        client.turn += 1;
                        let wait = client.rng.range(ms(20), ms(200));
                        self.again(number, wait);
                    }
                    401 | 403 | 404 => self.ended(number),
                    _ => self.attempt_failed(number),
                }
            }
            Message::Close { connection } => {
                self.net
                    .close((Endpoint::Client(number), from, SIGNAL + connection));
                self.net
                    .close((from, Endpoint::Client(number), SIGNAL + connection));
                if current == Some(connection) {
                    if client.is_in() {
                        let within = client.resume_delay();
                        self.broken(number, within);
                    } else {
                        self.attempt_failed(number);
                    }
                }
            }
            Message::Response {
                connection,
                response,
            } if current == Some(connection) => {
                client.signal_heard = now;
                if let Some(message) = response.message {
                    self.handle_response(number, node, connection, message);
                }
            }
            Message::Check { association } => {
                if matches!(client.phase, Phase::In(_, own) if own == association.node) {
                    let is_new = client.association != Some(association);
                    client.association = Some(association);
                    client.misses = 0;
                    self.datagram(
                        Endpoint::Client(number),
                        from,
                        Message::Checked { association },
                    );
                    if is_new {
                        self.retransmit(number);
                    }
                    if std::mem::take(&mut self.clients[number].owes_sync_state) {
                        self.send_request(
                            number,
                            Request::SyncState(self.clients[number].sync_state()),
                        );
                    }
                }
            }
            Message::Data {
                association,
                payload,
            } if client.association == Some(association) => self.client_data(number, &payload),
            _ => {}
        }
    }

    fn handle_response(&mut self, number: usize, node: u64, connection: u64, message: Response) {
        match message {
            Response::Join(join) => {
                let client = &mut self.clients[number];
                let Some(me) = join.participant else {
                    return;
                };
                let resumed =
                    client.sid.is_some() && matches!(client.phase, Phase::Opening(_, _, true));
                let before = client.sid.clone();
                client.forget_session();
                let sid = ParticipantSid(me.sid);
                client.sid = Some(sid.clone());
                client.phase = Phase::In(connection, node);
                client.attempts = 0;
                client.gave_up = false;
                for other in join.other_participants {
                    client
                        .others
                        .insert(ParticipantSid(other.sid), other.identity);
                }
                let project = &self.clients[number].room.project();
                self.fact(&Fact::Joined {
                    client: number,
                    project,
                    sid: &sid,
                    instead_of: if resumed { before.as_ref() } else { None },
                });
                self.observer.coverage.joins += 1;
            }
            Response::Reconnect(reconnect) => {
                let client = &mut self.clients[number];
                client.phase = Phase::In(connection, node);
                client.attempts = 0;
                client.misses = 0;
                client.resend_above = Some(reconnect.last_message_seq);
                let state = client.sync_state();
                let sid = client.sid.clone();
                let association = client.association;
                let keeps_transport = association.is_some_and(|association| {
                    association.node == node && self.has_peer(association)
                });
                if !keeps_transport {
                    self.clients[number].association = None;
                }
                let client = &mut self.clients[number];
                client.owes_sync_state = matches!(client.sdk, Sdk::Swift | Sdk::Go)
                    && client.has_checkpoint
                    && !keeps_transport;
                if !client.owes_sync_state {
                    self.send_request(number, Request::SyncState(state));
                }
                if self.clients[number].association.is_some() {
                    self.retransmit(number);
                }
                if let Some(sid) = sid {
                    self.fact(&Fact::Resumed {
                        client: number,
                        node,
                        sid: &sid,
                    });
                }
                self.observer.coverage.resumes += 1;
            }
            Response::Leave(leave) => self.handle_leave(number, &leave),
            Response::Update(update) => {
                for info in update.participants {
                    self.handle_participant_update(number, info);
                }
            }
            Response::TrackPublished(published) => {
                if let Some(track) = published.track {
                    let client = &mut self.clients[number];
                    client.tracks.entry(TrackSid(track.sid)).or_insert(0);
                }
            }
            _ => {}
        }
    }

    fn handle_participant_update(&mut self, number: usize, info: proto::ParticipantInfo) {
        let sid = ParticipantSid(info.sid.clone());
        if self.clients[number].sid.as_ref() == Some(&sid) {
            return;
        }
        if info.state() == proto::participant_info::State::Disconnected {
            if self.clients[number].others.remove(&sid).is_some() {
                self.fact(&Fact::SeenLeaving {
                    client: number,
                    sid: &sid,
                });
            }
        } else {
            self.clients[number].others.insert(sid, info.identity);
        }
    }

    fn handle_leave(&mut self, number: usize, leave: &proto::LeaveRequest) {
        match (leave.action(), self.clients[number].sdk) {
            // The Android SDK waits for the end of the connection, and the Flutter SDK joins again.
            (Action::Resume, Sdk::Android) => {}
            (Action::Resume, Sdk::Flutter) | (Action::Reconnect, _) => {
                let sid = self.clients[number].sid.clone();
                let outage = self.clients[number].disconnected_since;
                if let Some(sid) = sid {
                    self.fact(&Fact::RejoinRequested {
                        client: number,
                        sid: &sid,
                        disconnected_since: outage,
                    });
                }
                self.clients[number].gave_up = true;
                self.broken(number, ms(400));
                self.clients[number].forget_session();
            }
            (Action::Resume, _) => self.broken(number, self.clients[number].resume_delay()),
            (Action::Disconnect, _) => self.ended(number),
        }
    }

    /// Ends the client's session and schedules a new join in one to four seconds.
    fn ended(&mut self, number: usize) {
        let client = &mut self.clients[number];
        client.phase = Phase::Out;
        client.turn += 1;
        client.disconnected_since.get_or_insert(self.now);
        client.gave_up = true;
        client.forget_session();
        let wait = client.rng.range(secs(1), secs(4));
        let issued = (self.now.0 + wait) / 1_000_000 + 1;
        self.clients[number].issued_at = issued;
        self.after(wait, SimEvent::Client(number, Timer::Join));
    }

    fn send_request(&mut self, number: usize, message: Request) {
        let Phase::In(connection, node) = self.clients[number].phase else {
            return;
        };
        let request = Box::new(proto::SignalRequest {
            message: Some(message),
        });
        let message = Message::Request {
            connection,
            request,
        };
        self.stream(
            Endpoint::Client(number),
            Endpoint::Node(node),
            SIGNAL + connection,
            message,
        );
    }

    fn client_data(&mut self, number: usize, payload: &Bytes) {
        let Some((sender, sequence, is_shown)) = label_of(payload) else {
            return;
        };
        let client = &mut self.clients[number];
        if !is_shown {
            client.anonymous.insert(sender.clone());
        }
        let last = client.received.get(&sender).copied();
        // Each takeover makes a new association here, after which any message may repeat.
        if last.is_some_and(|last| sequence <= last) {
            self.observer.coverage.repeats_dropped += 1;
            return;
        }
        client.received.insert(sender.clone(), sequence);
        let own = client.sid.clone();
        let away = client.away(self.now);
        self.mark(u64::from(sequence) << 8 | number as u64);
        if let Some(own) = own {
            self.fact(&Fact::Received {
                client: number,
                own: &own,
                sender: &sender,
                sequence,
                last,
                away,
            });
        }
    }

    fn send_data(&mut self, number: usize) {
        let client = &mut self.clients[number];
        let sequence = client.next_sequence;
        client.next_sequence += 1;
        let payload = Bytes::from(packet(
            client.sid.as_ref().unwrap_or(&"".into()),
            sequence,
            sequence,
        ));
        client.sent.push((sequence, payload.clone()));
        let sid = client.sid.clone();
        let association = client.association;
        let ready = client.resend_above.is_none();
        if let Some(sid) = sid {
            self.fact(&Fact::SentData {
                client: number,
                sid: &sid,
                sequence,
            });
        }
        if let Some(association) = association
            && ready
        {
            self.transmit(number, association, payload);
        }
    }

    fn transmit(&mut self, number: usize, association: Association, payload: Bytes) {
        let message = Message::Data {
            association,
            payload,
        };
        let stream_id = association.stream_id();
        self.stream(
            Endpoint::Client(number),
            Endpoint::Node(association.node),
            stream_id,
            message,
        );
    }

    /// Retransmits the data messages that the node did not acknowledge in its resume response.
    fn retransmit(&mut self, number: usize) {
        let client = &mut self.clients[number];
        let (Some(above), Some(association)) = (client.resend_above.take(), client.association)
        else {
            return;
        };
        let again: Vec<Bytes> = client
            .sent
            .iter()
            .filter(|(sequence, _)| *sequence > above.max(client.acknowledged))
            .map(|(_, payload)| payload.clone())
            .collect();
        let acknowledged = client.acknowledged;
        self.fact(&Fact::Resends {
            client: number,
            last_received: above,
            acknowledged,
        });
        for payload in again {
            self.transmit(number, association, payload);
        }
    }

    /// Returns true if this media connection still exists in the node's media engine.
    fn has_peer(&self, association: Association) -> bool {
        let node = self.nodes.get(&association.node);
        let process = node.and_then(|node| node.process.as_ref());
        process.is_some_and(|process| {
            process.boot == association.boot && process.engine.peers.contains_key(&association.key)
        })
    }

    /// Returns true if ICE consent checks between the client and its node would succeed.
    fn has_media(&self, number: usize) -> bool {
        let Some(association) = self.clients[number].association else {
            return false;
        };
        let Some(node) = self.nodes.get(&association.node) else {
            return false;
        };
        let own = Endpoint::Client(number);
        let other = Endpoint::Node(association.node);
        self.has_peer(association)
            && node.runs()
            && self.may_send(association.node)
            && !self.net.is_cut(own, other)
            && !self.net.is_cut(other, own)
    }

    fn client_tick(&mut self, number: usize) {
        let now = self.now;
        if number == 0 {
            self.note_quorum();
            self.administrate();
        }
        let reaches = self.has_media(number);
        let client = &mut self.clients[number];
        let connected = reaches && client.is_in();
        if connected {
            if let Some(since) = client.disconnected_since.take() {
                client.connected_since = now;
                client.last_outage_start = since;
            }
        } else {
            client.disconnected_since.get_or_insert(now);
        }
        if !client.is_in() {
            return;
        }
        if reaches {
            client.misses = 0;
        } else {
            client.misses += 1;
        }
        if client.misses >= MISSED_TICKS_MAX * 2
            || (client.misses >= MISSED_TICKS_MAX && client.association.is_some())
        {
            client.misses = 0;
            self.broken(number, ms(100));
            return;
        }
        if now - client.signal_heard > SIGNAL_TIMEOUT {
            self.broken(number, ms(100));
            return;
        }
        self.work(number);
    }

    /// Sends a packet on each published track and performs a random action.
    fn work(&mut self, number: usize) {
        let client = &mut self.clients[number];
        let roll = client.rng.below(1000);
        let association = client.association;
        let packets: Vec<(TrackSid, u64)> = client
            .tracks
            .iter_mut()
            .map(|(sid, count)| {
                *count += 1;
                (sid.clone(), *count)
            })
            .collect();
        if let Some(association) = association {
            let own = Endpoint::Client(number);
            let node = Endpoint::Node(association.node);
            for (track, count) in packets {
                let message = Message::Packet {
                    association,
                    track,
                    number: count,
                };
                self.datagram(own, node, message);
            }
        }
        let since_heal = self.now.0.saturating_sub(ms(self.plan.heal_ms()));
        let roll = match since_heal {
            // Stop sending shortly before the simulation ends, so that in-flight requests and data
            // messages can complete.
            REQUESTS_END.. if roll >= 400 => return,
            DATA_END.. => return,
            _ => roll,
        };
        let client = &mut self.clients[number];
        match roll {
            // Occasionally send a burst of data messages.
            0..30 if association.is_some() => {
                for _ in 0..5 {
                    self.send_data(number);
                }
            }
            0..400 if association.is_some() => self.send_data(number),
            400..500 => {
                let ping = proto::Ping::default();
                self.send_request(number, Request::PingReq(ping));
            }
            500..560 if client.asked_tracks < 2 => {
                client.asked_tracks += 1;
                let cid = format!("cid-{}", client.asked_tracks);
                let request = proto::AddTrackRequest {
                    cid,
                    source: proto::TrackSource::Microphone as i32,
                    ..proto::AddTrackRequest::default()
                };
                self.send_request(number, Request::AddTrack(request));
            }
            560..568 => {
                if let Some(track) = client.tracks.keys().next() {
                    let request = proto::MuteTrackRequest {
                        sid: track.0.clone(),
                        muted: roll % 2 == 0,
                    };
                    self.send_request(number, Request::Mute(request));
                }
            }
            568..576 => {
                let request = proto::UpdateParticipantMetadata {
                    metadata: format!("m{}", self.now.0),
                    request_id: 1,
                    ..proto::UpdateParticipantMetadata::default()
                };
                self.send_request(number, Request::UpdateMetadata(request));
            }
            576..584 => {
                if let Some(track) = client.last_packet_at.keys().next() {
                    let request = proto::UpdateSubscription {
                        track_sids: vec![track.0.clone()],
                        subscribe: roll % 2 == 0,
                        ..proto::UpdateSubscription::default()
                    };
                    self.send_request(number, Request::Subscription(request));
                }
            }
            584..587 if !self.healed => self.leave(number),
            _ => {}
        }
    }

    /// Makes the client leave voluntarily. It joins again later.
    fn leave(&mut self, number: usize) {
        let request = proto::LeaveRequest {
            reason: proto::DisconnectReason::ClientInitiated as i32,
            action: Action::Disconnect as i32,
            ..proto::LeaveRequest::default()
        };
        self.send_request(number, Request::Leave(request));
        if let Some(sid) = self.clients[number].sid.clone() {
            self.fact(&Fact::Leaves {
                client: number,
                sid: &sid,
            });
        }
        self.ended(number);
    }
}
