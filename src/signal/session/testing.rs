//! Test harness that runs the sessions of one room against a real state machine, without a node.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_model::State;
use flotilla_model::command::{Command, LoggedCommand};
use flotilla_model::event::Event;
use flotilla_model::fixture;
use flotilla_model::id::{Epoch, Identity, NodeId, RequestId, RoomName, TrackSid, UnixMillis};
use flotilla_model::participant::Participant;
use flotilla_model::room::Room;
use flotilla_model::track::{Layer, Quality, TrackCodec};
use livekit_protocol as proto;
use proto::signal_request::Message as ClientMessage;
use proto::signal_response::Message;

use super::{Adopting, Claimed, Close, CommitError, Input, Joining, Output, Resuming, Session};
use crate::config::SessionConfig;
use crate::connect::{Connect, HttpError, JoinParameters};
use crate::data::{DataOut, Discards, Host, Incoming, Port, SenderContext};
pub(crate) use crate::fixture::{WALL, claims, config, start};
use crate::media;
use crate::roster::{Recipients, Roster};
use crate::token::Claims;
use crate::wire::decode_response;

pub(crate) fn parameters(single: bool) -> JoinParameters {
    JoinParameters {
        client: proto::ClientInfo {
            protocol: 16,
            ..proto::ClientInfo::default()
        },
        single_peer_connection: single,
        auto_subscribe: true,
        ..JoinParameters::default()
    }
}

/// A session under test and its recorded outputs.
#[derive(Debug)]
pub(crate) struct TestClient {
    pub(crate) session: Session,
    pub(crate) replies: Vec<Message>,
    pub(crate) media: Vec<media::Command>,
    pub(crate) closed: Vec<Close>,
    pub(crate) refused: Option<HttpError>,
    /// The participant's new epoch from `Output::Claim`, if the session started a takeover.
    pub(crate) claimed: Option<Epoch>,
    /// The participant's epoch before the takeover, from `Output::Claim`.
    pub(crate) replaced: Option<Epoch>,
    /// Whether the signal connection is open.
    pub(crate) connected: bool,
    pub(crate) port: Port<()>,
    pub(crate) host: TestHost,
}

/// Records what a port does. The session hears of every sender.
#[derive(Debug, Default)]
pub(crate) struct TestHost {
    pub(crate) sent: Vec<(media::Channel, Bytes)>,
    pub(crate) discards: Discards,
    pub(crate) is_overrun: bool,
    unannounced: Vec<Arc<DataOut>>,
}

impl Host<()> for TestHost {
    fn may_be_unlisted(&self, _: &DataOut) -> bool {
        true
    }

    fn announce(&mut self, message: &Arc<DataOut>) {
        self.unannounced.push(Arc::clone(message));
    }

    fn send(&mut self, _: media::Target, incoming: Incoming<()>) {
        self.sent
            .push((incoming.message.channel, incoming.payload()));
    }

    fn overrun(&mut self) {
        self.is_overrun = true;
    }

    fn discards(&mut self) -> &mut Discards {
        &mut self.discards
    }
}

impl TestClient {
    /// Returns the signal responses sent to the client since the last call.
    pub(crate) fn take(&mut self) -> Vec<Message> {
        std::mem::take(&mut self.replies)
    }

    /// Returns the media engine commands since the last call.
    pub(crate) fn take_media(&mut self) -> Vec<media::Command> {
        std::mem::take(&mut self.media)
    }

    /// Returns the participant updates since the last call and discards other responses.
    pub(crate) fn take_updates(&mut self) -> Vec<proto::ParticipantInfo> {
        let updates = self.take().into_iter().filter_map(|reply| match reply {
            Message::Update(update) => Some(update.participants),
            _ => None,
        });
        updates.flatten().collect()
    }
}

/// A test fixture with the sessions of one room and a simulated Raft log.
#[derive(Debug)]
pub(crate) struct World {
    pub(crate) now: Instant,
    pub(crate) state: State,
    pub(crate) config: Arc<SessionConfig>,
    pub(crate) clients: Vec<TestClient>,
    /// Simulates a lost quorum: all proposals fail.
    pub(crate) no_quorum: bool,
    /// While true, proposals are queued instead of committed. They are later applied together as
    /// one log entry.
    pub(crate) commits_paused: bool,
    /// Whether a session receives a proposal's result before the room events that the proposal
    /// caused.
    pub(crate) outcome_first: bool,
    /// If true, sessions receive all room events of a log entry first, and the results of their
    /// proposals afterwards.
    pub(crate) outcome_last: bool,
    started: Instant,
    requests: u128,
    joined: u8,
    proposals: VecDeque<(Option<usize>, RequestId, Command)>,
    /// All data messages that the sessions have sent.
    pub(crate) data: Vec<Arc<DataOut>>,
    /// Decides which sessions get a room event at once, as on a node.
    pub(crate) roster: Roster,
}

impl World {
    pub(crate) fn new() -> Self {
        Self::with(config())
    }

    pub(crate) fn with(config: SessionConfig) -> Self {
        let now = start();
        let mut world = Self {
            now,
            state: State::default(),
            config: Arc::new(config),
            clients: Vec::new(),
            no_quorum: false,
            commits_paused: false,
            outcome_first: false,
            outcome_last: false,
            started: now,
            requests: 0,
            joined: 0,
            proposals: VecDeque::new(),
            data: Vec::new(),
            roster: Roster::default(),
        };
        for id in [1, 2] {
            world.command(Command::PutNode(fixture::node(id)));
        }
        world
    }

    pub(crate) fn room(&self) -> &Arc<Room> {
        self.state
            .rooms
            .get(&RoomName::from("room"))
            .expect("the room is there")
    }

    /// Joins a client and runs until all sessions are idle. Returns the client's index.
    pub(crate) fn join(&mut self, claims: Claims, parameters: JoinParameters) -> usize {
        let client_id = self.begin_join(claims, parameters);
        self.run();
        client_id
    }

    pub(crate) fn begin_join(&mut self, claims: Claims, parameters: JoinParameters) -> usize {
        self.begin_join_as(Connect { claims, parameters }, None)
    }

    /// Joins a new client that reuses the sid of session `former`.
    pub(crate) fn rejoin(&mut self, former: usize) -> usize {
        let former = self.room().participants[self.clients[former].session.identity()].clone();
        let connect = Connect {
            claims: claims(former.identity.as_str()),
            parameters: JoinParameters {
                auto_subscribe: former.subscriptions.auto,
                ..parameters(true)
            },
        };
        let client_id = self.begin_join_as(connect, Some(&former));
        self.run();
        client_id
    }

    fn begin_join_as(&mut self, connect: Connect, former: Option<&Participant>) -> usize {
        let client_id = self.clients.len();
        self.joined = self.joined.wrapping_add(1);
        let session = Session::join_as(
            self.now,
            Joining {
                config: Arc::clone(&self.config),
                connect,
                seed: [self.joined; 32],
                wall: self.wall(),
            },
            former,
        );
        self.clients.push(TestClient {
            session,
            replies: Vec::new(),
            media: Vec::new(),
            closed: Vec::new(),
            refused: None,
            claimed: None,
            replaced: None,
            connected: true,
            port: Port::new(self.now),
            host: TestHost::default(),
        });
        client_id
    }

    /// Starts a takeover of a participant's session by node 2.
    pub(crate) fn begin_adopt(&mut self, identity: &str, parameters: JoinParameters) -> usize {
        let participant = self.room().participants[&Identity::from(identity)].clone();
        self.begin_adopt_as(participant, claims(identity), parameters)
    }

    /// Like [`Self::begin_adopt`], with the client's token and the record that node 2 has read.
    pub(crate) fn begin_adopt_as(
        &mut self,
        participant: Arc<Participant>,
        claims: Claims,
        parameters: JoinParameters,
    ) -> usize {
        let client_id = self.begin_join(claims.clone(), parameters.clone());
        let mut config = SessionConfig::clone(&self.config);
        config.node = NodeId(2);
        self.clients[client_id].session = Session::adopt(
            self.now,
            Adopting {
                config: Arc::new(config),
                resuming: Resuming { claims, parameters },
                participant,
                seed: [self.joined; 32],
                wall: self.wall(),
            },
        );
        client_id
    }

    /// Declares node 1 lost, and starts the standby's session for `former` on node 2. Returns its index.
    pub(crate) fn restore_on_standby(
        &mut self,
        former: usize,
        restored: super::RestoredTracks,
    ) -> usize {
        let session = &self.clients[former].session;
        let snapshot = session.snapshot();
        let participant = self.room().participants[session.identity()].clone();
        let replaced = participant.epoch;
        let mut claims = Claims::default();
        claims.video.get_or_insert_default().room = "room".into();
        let next = self.begin_join(claims.clone(), parameters(true));
        let adopting = Adopting {
            config: Arc::new(SessionConfig {
                node: NodeId(2),
                ..SessionConfig::clone(&self.config)
            }),
            resuming: Resuming {
                claims,
                parameters: JoinParameters::default(),
            },
            participant,
            seed: [self.joined; 32],
            wall: self.wall(),
        };
        self.clients[next].session = Session::adopt_as_standby(self.now, adopting, replaced);
        let cause = flotilla_model::cluster::LossCause::Unreachable;
        self.command(Command::node_lost(NodeId(1), fixture::node(1).boot, cause));
        assert_eq!(self.clients[next].replaced, Some(replaced));
        let claimed = Claimed {
            snapshot,
            has_checkpoint: true,
            restored: Some(restored),
            ..Claimed::default()
        };
        self.input(next, Input::Claimed(Box::new(claimed)));
        next
    }

    /// Takes over a session on node 2 and runs until the client has its response.
    pub(crate) fn adopt(&mut self, identity: &str, parameters: JoinParameters) -> usize {
        let client_id = self.begin_adopt(identity, parameters);
        self.run();
        assert!(
            self.clients[client_id].claimed.is_some(),
            "nothing was claimed"
        );
        self.input(
            client_id,
            Input::Claimed(Box::new(Claimed {
                snapshot: None,
                last_sequence: 7,
                acknowledged: 9,
                ..Claimed::default()
            })),
        );
        client_id
    }

    /// Joins `identity` with default claims and a single peer connection.
    pub(crate) fn join_default(&mut self, identity: &str) -> usize {
        self.join(claims(identity), parameters(true))
    }

    pub(crate) fn wall(&self) -> UnixMillis {
        let elapsed = self.now.saturating_duration_since(self.started);
        UnixMillis(WALL.0 + elapsed.as_millis() as u64)
    }

    pub(crate) fn input(&mut self, client_id: usize, input: Input<'_>) {
        let now = self.now;
        match input {
            Input::SignalClosed | Input::ForwarderLost => self.clients[client_id].connected = false,
            Input::Resume(_) => self.clients[client_id].connected = true,
            _ => {}
        }
        self.clients[client_id].session.handle(now, input);
        self.run();
    }

    pub(crate) fn send_request(&mut self, client_id: usize, message: ClientMessage) {
        let request = proto::SignalRequest {
            message: Some(message),
        };
        self.input(client_id, Input::Request(Box::new(request)));
    }

    pub(crate) fn media(&mut self, client_id: usize, event: media::Event) {
        self.input(client_id, Input::Media(event));
    }

    /// Passes a client's packet to its port, and the resulting message to all other ports.
    pub(crate) fn send_packet(&mut self, client_id: usize, channel: media::Channel, packet: Bytes) {
        let client = &mut self.clients[client_id];
        let room = self.state.rooms.get(client.session.room()).map(Arc::as_ref);
        let Some(me) = room.and_then(|room| room.participants.with_sid(client.session.sid()))
        else {
            return;
        };
        let context = SenderContext {
            me,
            room,
            is_logged: true,
            numbers_all: true,
            viewer_identity: &|_| None,
        };
        let message =
            client
                .port
                .handle_packet(channel, packet, &context, &mut client.host.discards);
        client.session.set_accepted(client.port.accepted());
        if let Some(message) = message.map(Arc::new) {
            self.data.push(Arc::clone(&message));
            for other in 0..self.clients.len() {
                self.offer_data(other, &message);
            }
            self.run();
        }
    }

    /// Passes a message to a client's port, without running the sessions.
    pub(crate) fn offer_data(&mut self, client_id: usize, message: &Arc<DataOut>) {
        let client = &mut self.clients[client_id];
        if message.is_for(client.session.identity()) {
            let incoming = Incoming::new(Arc::clone(message), None);
            client
                .port
                .reader
                .handle_message(self.now, incoming, &mut client.host);
        }
    }

    pub(crate) fn receive_data(&mut self, client_id: usize, message: &Arc<DataOut>) {
        self.offer_data(client_id, message);
        self.run();
    }

    pub(crate) fn resume(&mut self, client_id: usize, parameters: JoinParameters) {
        let claims = claims(self.clients[client_id].session.identity().as_str());
        let resuming = Resuming { claims, parameters };
        self.input(client_id, Input::Resume(Box::new(resuming)));
    }

    /// Applies a command that no session proposed, as the server API does.
    pub(crate) fn command(&mut self, command: Command) {
        self.requests += 1;
        let request = RequestId(self.requests);
        self.proposals.push_back((None, request, command));
        self.run();
    }

    /// Advances the clock and fires the sessions' timeouts.
    pub(crate) fn advance(&mut self, by: Duration) {
        let end = self.now + by;
        loop {
            let due = self
                .clients
                .iter()
                .flat_map(|one| [one.session.deadline(), one.port.reader.deadline()])
                .flatten()
                .chain(self.roster.deadline())
                .filter(|deadline| *deadline <= end)
                .min();
            let Some(due) = due else { break };
            self.now = due.max(self.now);
            if self.roster.deadline().is_some_and(|due| due <= self.now) {
                let room = Arc::clone(self.room());
                let batch = self.roster.take_batch(&room, &self.config.region);
                for client in &mut self.clients {
                    client.session.handle(self.now, Input::Batch(&batch));
                }
            }
            for client_id in 0..self.clients.len() {
                let TestClient { port, host, .. } = &mut self.clients[client_id];
                port.reader.handle_timeout(self.now, host);
                let deadline = self.clients[client_id].session.deadline();
                if deadline.is_some_and(|deadline| deadline <= self.now) {
                    let now = self.now;
                    self.clients[client_id].session.handle(now, Input::Timeout);
                }
            }
            self.run();
        }
        self.now = end;
    }

    /// Processes outputs until all sessions are idle.
    pub(crate) fn run(&mut self) {
        loop {
            let mut idle = true;
            for client_id in 0..self.clients.len() {
                let client = &mut self.clients[client_id];
                for message in client.host.unannounced.drain(..) {
                    client.session.handle(self.now, Input::Announce(message));
                }
                while let Some(output) = self.clients[client_id].session.poll() {
                    idle = false;
                    self.perform(client_id, output);
                }
            }
            if !self.commits_paused && !self.proposals.is_empty() {
                idle = false;
                self.commit();
            }
            if idle {
                return;
            }
        }
    }

    fn perform(&mut self, client_id: usize, output: Output) {
        let client = &mut self.clients[client_id];
        match output {
            Output::Reply(response) => client.replies.extend(response.message),
            Output::Encoded(response) => client.replies.extend(decode_response(&response).message),
            Output::Propose { request, command } => {
                self.proposals
                    .push_back((Some(client_id), request, command));
            }
            Output::Read => {
                let result = if self.no_quorum {
                    Err(CommitError::Unavailable("no leader".into()))
                } else {
                    Ok(&self.state)
                };
                client.session.handle(self.now, Input::Read(result));
            }
            Output::Media(command) => client.media.push(command),
            Output::Data(command) => {
                client
                    .port
                    .handle_command(self.now, command, &mut client.host)
            }
            Output::Claim { epoch, replaced } => {
                (client.claimed, client.replaced) = (Some(epoch), replaced)
            }
            Output::Http { .. } => unreachable!("these clients have signal connections"),
            Output::Refuse(error) => client.refused = Some(error),
            Output::Close(close) => {
                client.connected = false;
                client.closed.push(close);
            }
        }
    }

    /// Applies the queued proposals as one log entry. Every event carries the state after the whole
    /// entry.
    fn commit(&mut self) {
        let at = self.wall();
        let mut applied = Vec::new();
        for (client_id, request, command) in std::mem::take(&mut self.proposals) {
            let (result, events) = if self.no_quorum {
                let refusal = CommitError::Unavailable("no leader".into());
                (Err(refusal), Vec::new())
            } else {
                let entry = LoggedCommand {
                    at,
                    request,
                    command,
                    origin: None,
                };
                let applied = self.state.apply(&entry);
                (
                    applied.result.map_err(CommitError::Rejected),
                    applied.events,
                )
            };
            applied.push((client_id, Input::Committed { request, result }, events));
        }
        let now = self.now;
        if self.outcome_last {
            for (_, _, events) in &mut applied {
                self.deliver(&std::mem::take(events));
            }
        }
        for (client_id, input, events) in applied {
            if !self.outcome_first {
                self.deliver(&events);
            }
            if let Some(client_id) = client_id {
                self.clients[client_id].session.handle(now, input);
            }
            if self.outcome_first {
                self.deliver(&events);
            }
        }
    }

    fn deliver(&mut self, events: &[Event]) {
        let now = self.now;
        for event in events {
            if let Event::Room { room, change, .. } = event {
                let room = self.state.rooms.get(room);
                let recipients = self.roster.handle_event(now, change, room.map(Arc::as_ref));
                for client in &mut self.clients {
                    let own = Recipients::Subject(client.session.sid());
                    if [Recipients::All, own].contains(&recipients) {
                        client.session.handle(now, Input::Event { change, room });
                    }
                }
            }
        }
    }

    /// Publishes a track and runs the sessions until other participants can see it.
    pub(crate) fn publish(
        &mut self,
        client_id: usize,
        request: proto::AddTrackRequest,
    ) -> TrackSid {
        let video = request.r#type == proto::TrackType::Video as i32;
        let codecs = described(&request.cid, video);
        self.send_request(client_id, ClientMessage::AddTrack(request));
        let published =
            self.clients[client_id]
                .replies
                .iter()
                .rev()
                .find_map(|reply| match reply {
                    Message::TrackPublished(published) => published.track.clone(),
                    _ => None,
                });
        let sid = TrackSid(published.expect("the track is published").sid);
        let track = sid.clone();
        self.media(client_id, media::Event::TrackDescribed { track, codecs });
        sid
    }
}

/// Returns the codecs that the media engine reports for a simulcast video track or an audio track.
pub(crate) fn described(cid: &str, video: bool) -> Vec<TrackCodec> {
    let layer = |quality, rid: &str, ssrc| Layer {
        quality,
        size: Default::default(),
        bitrate_bps: 0,
        rid: rid.into(),
        ssrc,
        repair_ssrc: 0,
    };
    if !video {
        return vec![TrackCodec {
            mime: "audio/opus".into(),
            fmtp: "minptime=10;useinbandfec=1".into(),
            cid: cid.into(),
            mid: "6".into(),
            layers: vec![layer(Quality::High, "", 9)],
        }];
    }
    vec![TrackCodec {
        mime: "video/VP8".into(),
        fmtp: String::new(),
        cid: cid.into(),
        mid: "7".into(),
        layers: vec![
            layer(Quality::Low, "q", 1),
            layer(Quality::Medium, "h", 2),
            layer(Quality::High, "f", 3),
        ],
    }]
}

pub(crate) fn camera() -> proto::AddTrackRequest {
    let layer = |quality: proto::VideoQuality, width, height| proto::VideoLayer {
        quality: quality as i32,
        width,
        height,
        ..proto::VideoLayer::default()
    };
    proto::AddTrackRequest {
        cid: "cam".into(),
        name: "camera".into(),
        r#type: proto::TrackType::Video as i32,
        source: proto::TrackSource::Camera as i32,
        width: 1280,
        height: 720,
        layers: vec![
            layer(proto::VideoQuality::Low, 320, 180),
            layer(proto::VideoQuality::Medium, 640, 360),
            layer(proto::VideoQuality::High, 1280, 720),
        ],
        simulcast_codecs: vec![proto::SimulcastCodec {
            codec: "vp8".into(),
            cid: "cam".into(),
            ..proto::SimulcastCodec::default()
        }],
        ..proto::AddTrackRequest::default()
    }
}

pub(crate) fn microphone() -> proto::AddTrackRequest {
    proto::AddTrackRequest {
        cid: "mic".into(),
        source: proto::TrackSource::Microphone as i32,
        ..proto::AddTrackRequest::default()
    }
}
