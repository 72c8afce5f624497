//! The multi-region workload: server API calls, and clients that join, publish, write, move and
//! leave.

use flotilla_control::holders::search::{self, Findings, Intent, Search, Step};
use flotilla_model::command::{Command, CreateRoom, Join, ParticipantUpdate, Rejection};
use flotilla_model::event::RoomEvent;
use flotilla_model::fixture;
use flotilla_model::holders::RoomHash;
use flotilla_model::id::ParticipantSid;
use flotilla_model::id::{Region, RoomName, UnixMillis};
use flotilla_model::participant::LeaveReason;
use flotilla_model::region::RegionCommand;

use super::restrictions::Restriction;
use super::{FAULTS_END, Ms, RegionBug, Simulation};

pub(super) const COUNT: usize = 20;
/// Number of identities. It is below the number of clients, so that identities collide.
const IDENTITIES: usize = 18;
/// The room of each client, repeated. Large rooms reach most regions, and small ones few.
pub(super) const ROOMS: [&str; 9] = [
    "hall", "stage", "hall", "porch", "stage", "hall", "booth", "den", "porch",
];
/// The room that has a limit of participants. The limit is never reached.
const CONTROLLED_ROOM: &str = "porch";
/// How long a client waits for its region's import of a room: the longest round trip, and two steps.
const IMPORT_TIME: Ms = 360;

pub(super) struct Client {
    pub(super) room: &'static str,
    pub(super) identity: String,
    pub(super) session: Option<Session>,
    acts_at: Ms,
    /// The region that is importing the room for this client, and its search.
    waits_in: Option<(usize, Search)>,
    /// When the client's token was issued. It keeps a token for several joins.
    token: Option<UnixMillis>,
}

pub(super) struct Session {
    pub(super) sid: ParticipantSid,
    /// The region that serves the session, or last served it.
    pub(super) region: usize,
    pub(super) is_connected: bool,
    /// Time of the last connect or disconnect.
    pub(super) since: Ms,
    /// The client's previous region. Set only if the client spent over three seconds there and
    /// moved without an outage.
    pub(super) came_from: Option<usize>,
    /// The highest `term` that the participant has had. This fencing token increases with each
    /// takeover by another region.
    pub(super) term_max: u64,
    /// Whether a region resumed this session from a stale participant record. The session's new
    /// `term` then does not exceed `term_max`.
    pub(super) is_outdated: bool,
    /// Number of rejoins, as recorded in the client's token. A region refuses a resume if its
    /// replicated copy of the participant has a lower count.
    rejoins: u8,
}

impl Client {
    pub(super) fn new(number: usize) -> Self {
        Self {
            room: ROOMS[number % ROOMS.len()],
            identity: format!("p{}", number % IDENTITIES),
            session: None,
            acts_at: 0,
            waits_in: None,
            token: None,
        }
    }

    pub(super) fn is_at(&self, region: usize, sid: &ParticipantSid) -> bool {
        let session = self.session.as_ref();
        session.is_some_and(|session| {
            session.is_connected && session.region == region && session.sid == *sid
        })
    }
}

impl Simulation {
    pub(super) fn step_clients(&mut self) {
        for index in 0..COUNT {
            let client = &mut self.clients[index];
            if client.acts_at > self.now {
                continue;
            }
            client.acts_at = self.now + self.rng.range(100, 12_000);
            let is_connected = client.session.as_ref().map(|session| session.is_connected);
            let waited_in = client.waits_in.as_ref().map(|(at, _)| *at);
            let at = waited_in.unwrap_or_else(|| self.any_region());
            match is_connected {
                Some(false) => self.connect(index, at),
                _ if waited_in.is_some() => self.connect(index, at),
                _ if self.now >= FAULTS_END => {}
                Some(true) => self.act(index, at),
                None => self.connect(index, at),
            }
        }
    }

    fn reaches(&self, from: usize, to: &Region) -> bool {
        let to = self.index_of(to);
        self.regions[to].is_up()
            && self.now
                >= self.feeds[from][to]
                    .cut_until
                    .max(self.feeds[to][from].cut_until)
    }

    /// Joins or resumes through region `at`, in the region that its search finds.
    fn connect(&mut self, index: usize, at: usize) {
        let client = &mut self.clients[index];
        let is_resume = client.session.is_some();
        let search = match client.waits_in.take() {
            Some((_, mut search)) => {
                search.handle_findings(self.ask_all(at, &search.client().room));
                search
            }
            None => Search::new(search::Client {
                room: client.room.into(),
                identity: client.identity.as_str().into(),
                intent: client.session.as_ref().map_or(Intent::Join, |session| {
                    Intent::Resume(Some(session.sid.clone()))
                }),
                is_viewer: false,
                may_create: true,
            }),
        };
        let serving = if self.regions[at].is_up() {
            self.search(index, at, search)
        } else {
            Some(at)
        };
        match serving {
            Some(serving) if is_resume => self.reconnect(index, serving),
            Some(serving) => self.join(index, serving),
            None => {}
        }
    }

    /// Executes the steps of a search in region `at`. Returns the region that serves the client, unless that must wait.
    fn search(&mut self, index: usize, at: usize, mut search: Search) -> Option<usize> {
        let name = search.client().room.clone();
        loop {
            let state = &self.regions[at].site.state;
            match search.poll(state, |region| self.reaches(at, region)) {
                Step::Read => {}
                Step::Locate => search.handle_findings(self.ask_all(at, &name)),
                Step::Import => {
                    let is_announced =
                        !state.rooms.contains_key(&name) && !state.is_held_elsewhere(&name);
                    self.regions[at].site.done(RegionCommand::Hold {
                        room: name,
                        is_announced,
                    });
                    self.clients[index].waits_in = Some((at, search));
                    self.clients[index].acts_at = self.now + IMPORT_TIME;
                    self.cover("room imported");
                    return None;
                }
                Step::Offer(region, _) if !self.reaches(at, &region) => {}
                Step::Offer(region, expected) => {
                    let other = self.index_of(&region);
                    if search
                        .client()
                        .finds(expected, &self.regions[other].site.state)
                    {
                        self.cover("client passed on");
                        return Some(other);
                    }
                    search.handle_declined(region);
                }
                Step::Serve => return Some(at),
                Step::Refuse => {
                    self.clients[index].acts_at = self.now + IMPORT_TIME;
                    self.cover("room out of reach");
                    return None;
                }
            }
        }
    }

    /// Returns what the regions that `at` reaches know of a room.
    fn ask_all(&self, at: usize, name: &RoomName) -> Findings {
        let room = RoomHash::of(name);
        let select = |has: &dyn Fn(&flotilla_model::State) -> bool| {
            let others = self.regions[at].site.state.regions.others();
            let reached = others
                .map(|(region, _)| region)
                .filter(|region| self.reaches(at, region));
            let selected =
                reached.filter(|region| has(&self.regions[self.index_of(region)].site.state));
            selected.cloned().collect::<Vec<_>>()
        };
        Findings {
            answered: select(&|_| true).into_iter().collect(),
            having: [
                select(&|state| state.held_room(room).is_some()),
                select(&|state| state.regions.backs_up(room)),
            ]
            .concat(),
            remembering: select(&|state| state.regions.remembers_deletion(room)),
        }
    }

    /// Disconnects a share of a region's clients. Most reconnect soon, and some never do.
    pub(super) fn disconnect(&mut self, region: usize, per_mille: u64) {
        for index in 0..COUNT {
            let client = &mut self.clients[index];
            if let Some(session) = &mut client.session
                && session.region == region
                && self.rng.per_mille(per_mille)
            {
                session.is_connected = false;
                session.since = self.now;
                let longest = if self.rng.per_mille(200) {
                    43_000
                } else {
                    3_000
                };
                client.acts_at = FAULTS_END.min(self.now + self.rng.range(20, longest));
                if self.rng.per_mille(200) {
                    self.end_session(index);
                    self.clients[index].acts_at = FAULTS_END;
                }
            }
        }
    }

    fn end_session(&mut self, index: usize) {
        if let Some(session) = self.clients[index].session.take() {
            self.history.ended.insert(session.sid, self.now);
        }
    }

    fn join_of(&mut self, index: usize, at: usize, sid: ParticipantSid) -> Box<Join> {
        let client = &mut self.clients[index];
        let site = &self.regions[at].site;
        let home = site.nodes[self.rng.below(3) as usize];
        let mut create = CreateRoom {
            sid: format!("RM_{sid}").into(),
            ..fixture::create(client.room)
        };
        if client.room == CONTROLLED_ROOM {
            create.options.max_participants = COUNT as u32;
        }
        Box::new(Join {
            sid,
            create: Some(create),
            token_issued_at: *client.token.get_or_insert(site.clock),
            ..fixture::join_of(client.room, &client.identity, home.0)
        })
    }

    fn join(&mut self, index: usize, at: usize) {
        let sid = ParticipantSid::from(format!("PA_{index}_{}", self.now));
        let join = self.join_of(index, at, sid.clone());
        let room = join.room.clone();
        let identity = join.identity.clone();
        let region = &mut self.regions[at];
        if !region.is_up() {
            return;
        }
        let mut result = region.site.apply(Command::Join(join.clone())).result;
        // The holders are out of reach, so this region creates the room anew.
        if result == Err(Rejection::RoomNotFound) {
            region.site.hold(room.name());
            result = region.site.apply(Command::Join(join)).result;
        }
        if result.is_err() {
            self.clients[index].token = None;
            return self.cover("token refused");
        }
        region.site.done(Command::Activate {
            room,
            identity,
            sid: sid.clone(),
        });
        let since = self.now;
        self.clients[index].session = Some(Session {
            sid,
            region: at,
            is_connected: true,
            since,
            came_from: None,
            term_max: 0,
            is_outdated: false,
            rejoins: 0,
        });
    }

    /// Resumes a client in region `at`, or rejoins there with the same sid.
    fn reconnect(&mut self, index: usize, at: usize) {
        let Some(sid) = self.clients[index]
            .session
            .as_ref()
            .map(|session| session.sid.clone())
        else {
            return;
        };
        if !self.regions[at].is_up() {
            self.clients[index].acts_at = self.now + 300;
            return;
        }
        let join = self.join_of(index, at, sid.clone());
        let Client {
            room,
            identity,
            session: Some(session),
            ..
        } = &mut self.clients[index]
        else {
            return;
        };
        let rejoins = !self.regions[session.region].is_up() && self.rng.per_mille(500);
        let site = &mut self.regions[at].site;
        let is_taken = site.participant(room, identity).is_some_and(|present| {
            present.sid == sid && (rejoins || !present.presence.is_stale_import(session.rejoins))
        }) && if rejoins {
            site.apply(Command::Rejoin(join)).result.is_ok()
        } else {
            site.resume(room, identity, join.home)
        };
        let Some(present) = site.participant(room, identity) else {
            return self.end_session(index);
        };
        if !is_taken {
            return self.end_session(index);
        }
        let term = present.epoch.term();
        session.rejoins = present.presence.rejoins;
        if present.needs_activation() {
            site.done(Command::Activate {
                room: (*room).into(),
                identity: identity.as_str().into(),
                sid,
            });
        }
        if session.region != at || term > session.term_max {
            session.is_outdated = term <= session.term_max;
        }
        session.term_max = session.term_max.max(term);
        session.came_from =
            (session.is_connected && self.now > session.since + 3_000).then_some(session.region);
        session.region = at;
        session.is_connected = true;
        session.since = self.now;
        self.cover(if rejoins { "rejoin" } else { "resume" });
    }

    fn act(&mut self, index: usize, asked: usize) {
        let client = &self.clients[index];
        let Some(session) = &client.session else {
            return;
        };
        let room = client.room.into();
        let identity = client.identity.as_str().into();
        let own = session.region;
        // An API call goes to a region that has the room.
        let state = &self.regions[asked].site.state;
        let replica = state
            .regions
            .replicas(RoomHash::of(&room))
            .into_iter()
            .find(|region| self.reaches(asked, region));
        let is_out_of_reach = replica.is_none() && state.is_held_elsewhere(&room);
        let other = match replica {
            Some(replica) if state.held_room(RoomHash::of(&room)).is_none() => {
                self.index_of(replica)
            }
            _ => asked,
        };
        let sid = session.sid.clone();
        let action = match self.rng.below(100) {
            // A room is seldom out of reach, and only restrictions have an effect then.
            action @ 35.. if is_out_of_reach => 45 + action % 3,
            action => action,
        };
        let (at, command) = match action {
            0..20 => return self.connect(index, asked),
            20..25 => (own, fixture::leave(client.room, &client.identity)),
            25..35 => {
                let track = Box::new(fixture::track(&format!("TR_{index}_{}", self.now)));
                (
                    own,
                    Command::PublishTrack {
                        room,
                        identity,
                        sid,
                        track,
                    },
                )
            }
            35..45 => (
                other,
                Command::SetRoomMetadata {
                    room,
                    metadata: self.now.to_string(),
                },
            ),
            45..47 => {
                let revoke_before = Some(self.regions[other].site.clock);
                (
                    other,
                    Command::Leave {
                        room,
                        identity,
                        sid: None,
                        reason: LeaveReason::ParticipantRemoved,
                        revoke_before,
                        epoch: None,
                    },
                )
            }
            47 if self.rng.per_mille(300) => (other, Command::DeleteRoom { room }),
            _ => {
                let update = ParticipantUpdate {
                    metadata: Some(self.now.to_string()),
                    ..ParticipantUpdate::default()
                };
                self.history.writes.push_back((self.now, index));
                (
                    own,
                    Command::UpdateParticipant {
                        room,
                        identity,
                        update,
                    },
                )
            }
        };
        if self.regions[at].is_up() {
            self.execute(at, command, is_out_of_reach);
        }
    }

    /// Executes a command in region `at`. If that cannot reach the room, it stores only a restriction.
    fn execute(&mut self, at: usize, command: Command, is_out_of_reach: bool) {
        let forgets = self.has(RegionBug::RestrictionNotStored);
        let site = &mut self.regions[at].site;
        let Some(stored) = command.restriction(site.clock) else {
            site.apply(command);
            return;
        };
        let restriction = Restriction::of(&command, site, (at, self.now));
        if !is_out_of_reach {
            if site.apply(command).result.is_err() {
                return;
            }
        } else if !forgets {
            site.done(stored);
            self.cover("restriction stored");
        }
        self.history.restrictions.extend(restriction);
    }

    /// Ends a client's session if its participant left. Makes the client resume if its participant
    /// moved.
    pub(super) fn notify_client(&mut self, at: usize, event: &RoomEvent) {
        let (RoomEvent::ParticipantLeft { participant, .. }
        | RoomEvent::ParticipantMoved { participant, .. }) = event
        else {
            return;
        };
        let Some(index) = self
            .clients
            .iter()
            .position(|client| client.is_at(at, &participant.sid))
        else {
            return;
        };
        if matches!(event, RoomEvent::ParticipantLeft { .. }) {
            self.end_session(index);
        } else if participant.presence.awaits_client || participant.presence.imported_from.is_some()
        {
            self.reconnect(index, at);
        }
    }
}
