//! Fuzzes a room's sessions on a virtual clock, with requests, state changes, resumes, takeovers
//! and timeouts in any order.
//!
//! Commands are applied to the real state machine. A session must not panic, spin on a timer or
//! emit output after closing. It may have only one proposal in flight, and every response must be
//! encodable.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_model::State;
use flotilla_model::command::{Command, LoggedCommand, ParticipantUpdate, Rehome};
use flotilla_model::event::Event;
use flotilla_model::fixture;
use flotilla_model::id::{Epoch, Identity, NodeId, RequestId, RoomName, TrackSid, UnixMillis};
use flotilla_model::participant::LeaveReason;
use flotilla_model::track::{Layer, Quality, TrackCodec};
use flotilla_signal::config::SessionConfig;
use flotilla_signal::connect::{Connect, JoinParameters, Reconnect};
use flotilla_signal::data::{DataOut, Discards, Host, Incoming, Port, SenderContext};
use flotilla_signal::media;
use flotilla_signal::proto;
use flotilla_signal::proto::signal_request::Message as Request;
use flotilla_signal::session::{
    Adopting, Claimed, Close, CommitError, Input, Joining, Output, Resuming, Session,
};
use flotilla_signal::token::{Claims, VideoGrant};
use flotilla_signal::wire;

use super::draw::Draw;
use super::requests;

const ROOM: &str = "room";
const IDENTITIES: [&str; 4] = ["a", "b", "c", "d"];
const SESSIONS_MAX: usize = 6;
/// Maximum number of outputs and timeouts per step. Exceeding it indicates an infinite loop.
const OUTPUTS_MAX: usize = 20_000;

struct Slot {
    session: Session,
    proposed: Option<RequestId>,
    closed: bool,
    port: Port<()>,
    host: Asked,
}

/// The senders that a port has asked its session to announce.
#[derive(Default)]
struct Asked(Vec<Arc<DataOut>>, Discards);

impl Host<()> for Asked {
    fn may_be_unlisted(&self, _: &DataOut) -> bool {
        true
    }

    fn announce(&mut self, message: &Arc<DataOut>) {
        self.0.push(Arc::clone(message));
    }

    fn send(&mut self, _: media::Target, incoming: Incoming<()>) {
        drop(incoming.payload());
    }

    fn overrun(&mut self) {}

    fn discards(&mut self) -> &mut Discards {
        &mut self.1
    }
}

struct World {
    now: Instant,
    wall: u64,
    state: State,
    config: Arc<SessionConfig>,
    slots: Vec<Slot>,
    proposals: VecDeque<(Option<usize>, RequestId, Command)>,
    /// Whether quorum is lost, so that all proposals fail.
    minority: bool,
    outcome_first: bool,
    requests: u128,
    outputs: usize,
    joined: u8,
    codec: wire::Codec,
}

/// Entry point of the `session` fuzz target.
pub(crate) fn run(bytes: &[u8]) {
    let mut draw = Draw::new(bytes);
    let mut world = World::new();
    while !draw.is_empty() {
        world.step(&mut draw);
        world.settle();
    }
}

impl World {
    fn new() -> Self {
        let mut world = Self {
            now: Instant::now(),
            wall: 1_700_000_000_000,
            state: State::default(),
            config: Arc::new(SessionConfig::new(NodeId(1), super::keys())),
            slots: Vec::new(),
            proposals: VecDeque::new(),
            minority: false,
            outcome_first: false,
            requests: 0,
            outputs: 0,
            joined: 1,
            codec: wire::Codec::new(1 << 20),
        };
        for id in [1, 2] {
            world.command(Command::PutNode(fixture::node(id)));
        }
        world.settle();
        world
    }

    fn command(&mut self, command: Command) {
        self.requests += 1;
        let request = RequestId(self.requests);
        self.proposals.push_back((None, request, command));
    }

    fn step(&mut self, draw: &mut Draw<'_>) {
        match draw.byte() % 16 {
            0 if self.has_capacity() => self.join(draw),
            0..=4 => self.request(draw),
            5 | 6 => self.engine(draw),
            7 => self.time(Duration::from_millis(u64::from(draw.u16()))),
            8 => self.connection(draw),
            9 => self.adopt(draw),
            10 | 11 => self.outside(draw),
            12 => self.minority = !self.minority && draw.flag(),
            13 => self.outcome_first = draw.flag(),
            14 => self.data(draw),
            _ => self.rare(draw),
        }
    }

    fn join(&mut self, draw: &mut Draw<'_>) {
        let claims = claims(draw);
        let parameters = parameters(draw);
        let session = Session::join(
            self.now,
            Joining {
                config: Arc::clone(&self.config),
                connect: Connect { claims, parameters },
                seed: [self.joined; 32],
                wall: UnixMillis(self.wall),
            },
        );
        self.add_session(session);
    }

    /// Returns true if another session can be added within `SESSIONS_MAX`, not counting closed
    /// sessions.
    fn has_capacity(&self) -> bool {
        self.slots.len() < SESSIONS_MAX || self.slots.iter().any(|index| index.closed)
    }

    fn add_session(&mut self, session: Session) {
        self.slots.retain(|index| !index.closed);
        self.joined = self.joined.wrapping_add(1);
        self.slots.push(Slot {
            session,
            proposed: None,
            closed: false,
            port: Port::new(self.now),
            host: Asked::default(),
        });
    }

    fn index(&self, draw: &mut Draw<'_>) -> Option<usize> {
        (!self.slots.is_empty()).then(|| draw.number(self.slots.len()))
    }

    fn input(&mut self, index: usize, input: Input<'_>) {
        let slot = &mut self.slots[index];
        slot.session.handle(self.now, input);
        if slot.closed {
            assert!(slot.session.poll().is_none(), "output after close");
        }
    }

    fn request(&mut self, draw: &mut Draw<'_>) {
        let Some(index) = self.index(draw) else {
            return;
        };
        let tracks = self.tracks();
        let message = requests::any(draw, &tracks, &IDENTITIES);
        let request = proto::SignalRequest { message };
        self.input(index, Input::Request(Box::new(request)));
    }

    /// Returns the sids of all published tracks, plus one unknown sid.
    fn tracks(&self) -> Vec<String> {
        let room = self.state.rooms.get(&RoomName::from(ROOM));
        let mut tracks: Vec<String> = room
            .map(|room| {
                room.publishers
                    .iter()
                    .map(|(sid, _)| sid.to_string())
                    .collect()
            })
            .unwrap_or_default();
        tracks.push("TR_none".to_owned());
        tracks
    }

    fn engine(&mut self, draw: &mut Draw<'_>) {
        let Some(index) = self.index(draw) else {
            return;
        };
        let tracks = self.tracks();
        let track = TrackSid(draw.pick(&tracks).clone());
        let target = *draw.pick(&[media::Target::Publisher, media::Target::Subscriber]);
        let channel = *draw.pick(&[
            media::Channel::Reliable,
            media::Channel::Lossy,
            media::Channel::DataTrack,
        ]);
        let quality = *draw.pick(&[Quality::Low, Quality::Medium, Quality::High, Quality::Off]);
        let mids = [("0".to_owned(), track.clone())].into();
        let event = match draw.byte() % 13 {
            0 => media::Event::Answer {
                target,
                id: draw.u32(),
                sdp: draw.text(),
                mid_to_track: mids,
            },
            1 => media::Event::Offer {
                target,
                id: draw.u32(),
                sdp: draw.text(),
                mid_to_track: mids,
            },
            2 => media::Event::SectionsNeeded {
                audio: u32::from(draw.byte()),
                video: u32::from(draw.byte()),
            },
            3 => media::Event::DescriptionRefused {
                target,
                reason: draw.text(),
            },
            4 => media::Event::Connected { target },
            5 => media::Event::Failed {
                target,
                reason: "fuzz",
            },
            6 => media::Event::TrackDescribed {
                track,
                codecs: vec![codec(draw)],
            },
            7 => media::Event::TrackStarted { track },
            8 => media::Event::TrackEnded { track },
            9 => media::Event::SubscriptionStarted { track },
            10 => media::Event::ChannelOpen { target, channel },
            11 => return self.packet(index, channel, draw.bytes()),
            _ => media::Event::QualityWanted {
                track,
                role: *draw.pick(&flotilla_model::track::CodecRole::ALL),
                quality,
            },
        };
        self.input(index, Input::Media(event));
    }

    fn connection(&mut self, draw: &mut Draw<'_>) {
        let Some(index) = self.index(draw) else {
            return;
        };
        if draw.flag() {
            self.input(index, Input::SignalClosed);
            return;
        }
        let mut parameters = parameters(draw);
        let session = &self.slots[index].session;
        let reconnect = Reconnect {
            sid: draw.flag().then(|| session.sid().clone()),
            reason: 0,
        };
        let claims = claims_of(session.identity().as_str());
        if draw.flag() {
            parameters.sync_state = Some(requests::sync_state(draw, &self.tracks()));
        }
        if session.is_resumable_by(&claims, &reconnect) {
            parameters.reconnect = Some(reconnect);
            let resuming = Resuming { claims, parameters };
            self.input(index, Input::Resume(Box::new(resuming)));
        }
    }

    fn adopt(&mut self, draw: &mut Draw<'_>) {
        let room = self.state.rooms.get(&RoomName::from(ROOM));
        let identity = Identity::from(*draw.pick(&IDENTITIES));
        let participant = room
            .and_then(|room| room.participants.get(&identity))
            .cloned();
        let (Some(participant), true) = (participant, self.has_capacity()) else {
            return;
        };
        let mut parameters = parameters(draw);
        parameters.reconnect = Some(Reconnect {
            sid: Some(participant.sid.clone()),
            reason: 0,
        });
        if draw.flag() {
            parameters.sync_state = Some(requests::sync_state(draw, &self.tracks()));
        }
        let mut config = SessionConfig::clone(&self.config);
        config.node = NodeId(2);
        let session = Session::adopt(
            self.now,
            Adopting {
                config: Arc::new(config),
                resuming: Resuming {
                    claims: claims_of(identity.as_str()),
                    parameters,
                },
                participant,
                seed: [self.joined; 32],
                wall: UnixMillis(self.wall),
            },
        );
        self.add_session(session);
    }

    /// Proposes a command from outside the sessions, such as a server API call.
    fn outside(&mut self, draw: &mut Draw<'_>) {
        let room = RoomName::from(ROOM);
        let identity = Identity::from(*draw.pick(&IDENTITIES));
        let present = self.state.rooms.get(&room);
        let present = present.and_then(|room| room.participants.get(&identity));
        let command = match (draw.byte() % 8, present) {
            (0, _) => Command::DeleteRoom { room },
            (1, _) => Command::SetRoomMetadata {
                room,
                metadata: draw.text(),
            },
            (2, _) => Command::Leave {
                room,
                identity,
                sid: None,
                reason: LeaveReason::ParticipantRemoved,
                revoke_before: draw.flag().then_some(UnixMillis(self.wall)),
                epoch: None,
            },
            (3, Some(present)) => {
                let mut permission = present.permission.clone();
                permission.can_publish = draw.flag();
                permission.can_subscribe = draw.flag();
                permission.hidden = draw.flag();
                permission.can_publish_data = draw.flag();
                Command::UpdateParticipant {
                    room,
                    identity,
                    update: ParticipantUpdate {
                        permission: Some(permission),
                        name: draw.flag().then(|| draw.text()),
                        ..ParticipantUpdate::default()
                    },
                }
            }
            (4, _) => Command::SetTrackMuted {
                room,
                identity,
                track: TrackSid(draw.pick(&self.tracks()).clone()),
                muted: draw.flag(),
            },
            (5, _) => Command::UpdateSubscriptions {
                room,
                identity,
                tracks: [(TrackSid(draw.pick(&self.tracks()).clone()), draw.flag())].into(),
            },
            (6, Some(present)) => Command::Rehome {
                moves: vec![Rehome {
                    room,
                    identity,
                    sid: present.sid.clone(),
                    epoch: Epoch(present.epoch.0.wrapping_sub(u64::from(draw.flag()))),
                    home: NodeId(1 + u64::from(draw.flag())),
                }],
            },
            _ => Command::Expire,
        };
        self.command(command);
    }

    fn data(&mut self, draw: &mut Draw<'_>) {
        let Some(index) = self.index(draw) else {
            return;
        };
        let data = DataOut {
            from: "PA_other".into(),
            from_identity: Identity::from(*draw.pick(&IDENTITIES)),
            sender: Default::default(),
            counter: None,
            is_anonymous: false,
            channel: *draw.pick(&[media::Channel::Reliable, media::Channel::Lossy]),
            destinations: Vec::new(),
            sequence: u32::from(draw.byte()),
            content: u32::from(draw.byte()),
            payload: draw.bytes().to_vec().into(),
        };
        self.receive(index, &Arc::new(data));
    }

    fn packet(&mut self, index: usize, channel: media::Channel, packet: &[u8]) {
        let slot = &mut self.slots[index];
        let Some(me) = slot.port.start().map(|start| Arc::clone(&start.me)) else {
            return;
        };
        let context = SenderContext {
            me: &me,
            room: self.state.rooms.get(slot.session.room()).map(Arc::as_ref),
            is_logged: true,
            numbers_all: true,
            viewer_identity: &|_| None,
        };
        let packet = packet.to_vec().into();
        if let Some(message) = slot
            .port
            .handle_packet(channel, packet, &context, &mut slot.host.1)
            .map(Arc::new)
        {
            (0..self.slots.len()).for_each(|other| self.receive(other, &message));
        }
    }

    fn receive(&mut self, index: usize, message: &Arc<DataOut>) {
        let Slot { port, host, .. } = &mut self.slots[index];
        port.reader.handle_timeout(self.now, host);
        port.reader
            .handle_message(self.now, Incoming::new(Arc::clone(message), None), host);
        for message in std::mem::take(&mut host.0) {
            if !self.slots[index].closed {
                self.input(index, Input::Announce(message));
            }
        }
    }

    fn rare(&mut self, draw: &mut Draw<'_>) {
        let Some(index) = self.index(draw) else {
            return;
        };
        let state = self.state.clone();
        let room = state.rooms.get(self.slots[index].session.room());
        match draw.byte() % 8 {
            0 => self.input(index, Input::Drain),
            1 => self.input(index, Input::Shutdown),
            2 => self.input(index, Input::Snapshot { room }),
            3 if draw.byte().is_multiple_of(2) => self.input(index, Input::LeaseExpired),
            3 => self.input(index, Input::LeaseRenewed),
            4 => self.input(index, Input::Media(media::Event::Lost)),
            5 => {
                let claimed = Claimed {
                    snapshot: None,
                    last_sequence: draw.u32(),
                    acknowledged: u32::from(draw.byte()),
                    ..Claimed::default()
                };
                self.input(index, Input::Claimed(Box::new(claimed)));
            }
            6 => {
                let levels: Vec<(TrackSid, f32)> = self
                    .tracks()
                    .into_iter()
                    .map(|track| (TrackSid(track), f32::from(draw.byte()) / 255.0))
                    .collect();
                self.input(index, Input::Speakers(&levels));
            }
            _ => {
                let request = RequestId(u128::from(draw.u32()));
                let result = Err(CommitError::Unavailable("fuzz".to_owned()));
                self.input(index, Input::Committed { request, result });
            }
        }
    }

    /// Advances the clock and fires the sessions' timeouts.
    fn time(&mut self, by: Duration) {
        let end = self.now + by;
        loop {
            let due = self
                .slots
                .iter()
                .filter_map(|index| index.session.deadline());
            let Some(due) = due.filter(|due| *due <= end).min() else {
                break;
            };
            let step = due.saturating_duration_since(self.now);
            self.wall += u64::try_from(step.as_millis()).unwrap_or(0);
            self.now = self.now.max(due);
            for index in 0..self.slots.len() {
                let deadline = self.slots[index].session.deadline();
                if deadline.is_some_and(|deadline| deadline <= self.now) {
                    self.outputs += 1;
                    self.input(index, Input::Timeout);
                }
            }
            self.settle_more();
        }
        self.wall += u64::try_from((end - self.now).as_millis()).unwrap_or(0);
        self.now = end;
        if self
            .state
            .next_deadline()
            .is_some_and(|at| at.0 <= self.wall)
        {
            self.command(Command::Expire);
        }
    }

    fn settle(&mut self) {
        self.outputs = 0;
        self.settle_more();
    }

    /// Handles session outputs and commits proposals until none are left.
    fn settle_more(&mut self) {
        loop {
            let mut idle = true;
            for index in 0..self.slots.len() {
                while let Some(output) = self.slots[index].session.poll() {
                    idle = false;
                    self.outputs += 1;
                    assert!(self.outputs < OUTPUTS_MAX, "unbounded output");
                    self.handle_output(index, output);
                }
            }
            while let Some((index, request, command)) = self.proposals.pop_front() {
                idle = false;
                self.commit(index, request, command);
            }
            if idle {
                return;
            }
        }
    }

    fn handle_output(&mut self, index: usize, output: Output) {
        let slot = &mut self.slots[index];
        assert!(!slot.closed, "output after close: {output:?}");
        match output {
            Output::Reply(response) => {
                let _ = self.codec.encode(&response);
            }
            Output::Encoded(response) => _ = flotilla_signal::wire::decode_response(&response),
            Output::Propose { request, command } => {
                let before = slot.proposed.replace(request);
                assert_eq!(before, None, "one proposal at a time");
                self.proposals.push_back((Some(index), request, command));
            }
            Output::Data(command) => slot.port.handle_command(self.now, command, &mut slot.host),
            Output::Read => {
                let state = self.state.clone();
                self.input(index, Input::Read(Ok(&state)));
            }
            Output::Close(Close::Session { .. }) => slot.closed = true,
            Output::Claim { .. }
            | Output::Media(_)
            | Output::Refuse(_)
            | Output::Close(_)
            | Output::Http { .. } => {}
        }
    }

    fn commit(&mut self, index: Option<usize>, request: RequestId, command: Command) {
        if let Some(index) = index {
            self.slots[index].proposed = None;
        }
        if self.minority {
            if let Some(index) = index {
                let result = Err(CommitError::Unavailable("no leader".to_owned()));
                self.input(index, Input::Committed { request, result });
            }
            return;
        }
        let applied = self.state.apply(&LoggedCommand {
            at: UnixMillis(self.wall),
            request,
            command,
            origin: None,
        });
        let result = applied.result.map_err(CommitError::Rejected);
        let outcome = Input::Committed { request, result };
        match index {
            Some(index) if self.outcome_first => {
                self.input(index, outcome);
                self.deliver(&applied.events);
            }
            Some(index) => {
                self.deliver(&applied.events);
                self.input(index, outcome);
            }
            None => self.deliver(&applied.events),
        }
    }

    fn deliver(&mut self, events: &[Event]) {
        let state = self.state.clone();
        for event in events {
            let Event::Room { room, change, .. } = event else {
                continue;
            };
            let room = state.rooms.get(room);
            for index in 0..self.slots.len() {
                self.input(index, Input::Event { change, room });
            }
        }
    }
}

fn claims_of(identity: &str) -> Claims {
    Claims {
        sub: identity.to_owned(),
        exp: Some(2_000_000_000),
        video: Some(VideoGrant {
            room_join: true,
            room: ROOM.to_owned(),
            can_update_own_metadata: Some(true),
            ..VideoGrant::default()
        }),
        ..Claims::default()
    }
}

fn claims(draw: &mut Draw<'_>) -> Claims {
    let mut claims = claims_of(draw.pick::<&str>(&IDENTITIES));
    let choices = draw.byte();
    if let Some(video) = &mut claims.video {
        video.hidden = choices & 1 == 1;
        video.can_publish = (choices & 2 == 2).then_some(choices & 4 == 4);
        video.can_subscribe = (choices & 8 == 8).then_some(choices & 16 == 16);
    }
    claims
}

fn parameters(draw: &mut Draw<'_>) -> JoinParameters {
    let choices = draw.byte();
    JoinParameters {
        client: proto::ClientInfo {
            protocol: i32::from(choices & 31),
            ..Default::default()
        },
        single_peer_connection: choices & 32 == 32,
        auto_subscribe: choices & 64 == 64,
        adaptive_stream: choices & 128 == 128,
        ..JoinParameters::default()
    }
}

fn codec(draw: &mut Draw<'_>) -> TrackCodec {
    let layer = Layer {
        quality: *draw.pick(&[Quality::Low, Quality::Medium, Quality::High]),
        size: Default::default(),
        bitrate_bps: draw.u32(),
        rid: draw.pick(&["", "q", "h", "f"]).to_string(),
        ssrc: draw.u32(),
        repair_ssrc: 0,
    };
    TrackCodec {
        mime: draw.pick(&["audio/opus", "video/vp8", "", "x"]).to_string(),
        fmtp: String::new(),
        cid: draw.pick(&["mic", "cam"]).to_string(),
        mid: "0".to_owned(),
        layers: vec![layer],
    }
}

/// Returns a ping request, which is valid for any client. [`requests::any`] uses it as a fallback.
pub(crate) fn ping() -> Option<Request> {
    Some(Request::PingReq(proto::Ping::default()))
}
