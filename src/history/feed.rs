//! Turns the changes of the Raft log into rows. Each voter does so, and gets the same rows.
//!
//! A backup region sees the same joins, so only the region that serves a participant writes its rows.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Range;

use flotilla_control::takeover::Cause;
use flotilla_model::State;
use flotilla_model::agent::{Dispatch, Job, JobPhase};
use flotilla_model::encoding::digest;
use flotilla_model::event::{self, Change, RoomEvent};
use flotilla_model::holders::RoomHash;
use flotilla_model::id::{EntryId, ParticipantSid, Revision, RoomName};
use flotilla_model::map::changes;
use flotilla_model::operation::{Operation, OperationKind, Stage};
use flotilla_model::participant::{LeaveReason, Participant, ParticipantState};
use flotilla_model::room::Room;
use flotilla_model::track::Track;

use crate::row::{self, Coverage, Event, Kind, Phase, Row, Session, Stay, encode, storable};

/// After an outage, the log has found all lost homes by this time.
const RECOVERY_MS: u64 = 10_000;
/// An end that is missing this long after an outage has another cause.
const RETURN_MS: u64 = 300_000;

/// What a recorder knows of its node.
#[derive(Clone, Debug)]
pub struct Origin {
    /// The node's region.
    pub region: String,
    /// Tells this process from all others.
    pub writer: String,
    /// From the last time at which the node was known to run, until it has reached a quorum again. Empty for a new node.
    pub outage: Range<u64>,
    /// When this process has started.
    pub started_at: u64,
    /// Returns the status of an ended egress.
    pub status_of: fn(&Operation) -> String,
}

/// Follows one region's log.
#[derive(Debug)]
pub struct Recorder {
    origin: Origin,
    /// All rooms of the state. One log entry can close a room after its other events, and so the entry's states
    /// cannot name their session.
    rooms: HashMap<RoomName, Open>,
    /// The session of each running egress, which may outlast its room.
    egresses: BTreeMap<EntryId, String>,
    /// The participants that an outage has interrupted, and that have not resumed. Their time does not run.
    paused: HashMap<RoomName, HashSet<ParticipantSid>>,
    /// The row of the present coverage, without its body.
    span: Row,
    coverage: Coverage,
    rows: Vec<Row>,
}

#[derive(Clone, Debug)]
struct Open {
    sid: String,
    created_at: u64,
    body: Session,
    /// Whether this region has a row of the session. It has none of a mere copy.
    is_written: bool,
}

impl Open {
    fn of(room: &Room) -> Self {
        Self {
            sid: room.sid.to_string(),
            created_at: room.created_at.0,
            body: Session {
                tags: room.options.tags.clone(),
                ..Session::default()
            },
            is_written: false,
        }
    }
}

/// Returns the last revision that a coverage row has.
#[must_use]
pub fn covered_until(coverage: &Row) -> Option<Revision> {
    Some(Revision(coverage.body::<Coverage>()?.until))
}

fn is_own(participant: &Participant) -> bool {
    participant.presence.imported_from.is_none() && !participant.is_forwarded()
}

fn is_held(state: &State, room: &RoomName) -> bool {
    state.regions.own.is_none() || state.regions.holds.contains_key(&RoomHash::of(room))
}

impl Recorder {
    /// Begins at `state`, which the log has had `at`. The next change has the revision after `after`.
    /// The first rows describe all that runs, in case no voter has recorded it.
    #[must_use]
    pub fn new(mut origin: Origin, state: &State, after: Revision, at: u64) -> Self {
        // The log's last entries are applied only after an election, so the outage may have begun later than it seemed.
        let present = (state.rooms.values()).flat_map(|room| room.participants.values());
        let joins = present.map(|one| one.joined_at.0);
        let last_join = joins
            .filter(|at| origin.outage.contains(at) && *at < origin.started_at)
            .max();
        origin.outage.start = last_join.unwrap_or(origin.outage.start);
        let rooms = state.rooms.values();
        let mut recorder = Self {
            rooms: (rooms.map(|room| (room.name.clone(), Open::of(room)))).collect(),
            egresses: BTreeMap::new(),
            paused: HashMap::new(),
            span: Row {
                kind: Kind::COVERAGE,
                key: format!("{}/{}", origin.writer, after.0),
                region: origin.region.clone(),
                at,
                ..Row::default()
            },
            coverage: Coverage {
                after: after.0,
                until: after.0,
            },
            rows: Vec::new(),
            origin,
        };
        for room in state.rooms.values() {
            if is_held(state, &room.name) {
                recorder.session(&room.name, Phase::Open, room.created_at.0);
            }
            for one in room.participants.values().filter(|one| is_own(one)) {
                recorder.pause(&room.name, one, at);
                // The next change may have the same time, and its rows must win.
                recorder.stay(&room.name, one, at.saturating_sub(row::TICK_MS), None);
            }
        }
        for one in state.open_operations().values() {
            let session = recorder.rooms.get(&one.room).map(|open| open.sid.clone());
            (recorder.egresses).extend(session.map(|sid| (one.id.clone(), sid)));
        }
        recorder
    }

    /// Whether the region has a room, so that a crash would interrupt something.
    #[must_use]
    pub fn has_rooms(&self) -> bool {
        !self.rooms.is_empty()
    }

    /// Returns the new rows, and the coverage until `now`.
    pub fn take(&mut self, now: u64) -> Vec<Row> {
        self.span.version += 1;
        self.rows.push(Row {
            ended_at: Some(now.max(self.span.at)),
            body: encode(&self.coverage),
            ..self.span.clone()
        });
        std::mem::take(&mut self.rows)
    }

    /// Whether [`Self::take`] would return more than the coverage.
    #[must_use]
    pub const fn has_rows(&self) -> bool {
        !self.rows.is_empty()
    }

    /// Records the next change.
    pub fn handle(&mut self, change: &Change) {
        self.coverage.until = change.revision.0;
        // Other nodes have continued the log while this one was down.
        let outage = &mut self.origin.outage;
        if change.at.0 < self.origin.started_at && !outage.is_empty() {
            outage.start = outage.start.max(change.at.0);
        }
        for event in &change.events {
            if let event::Event::Room {
                room, change: what, ..
            } = event
            {
                self.handle_event(change, room, what);
            }
        }
        // The commands of one log entry share its two states.
        if change.revision == change.state.revision {
            self.compare_rooms(change);
            self.compare_egresses(change);
        }
    }

    fn handle_event(&mut self, change: &Change, room: &RoomName, what: &RoomEvent) {
        let at = change.at.0;
        match what {
            RoomEvent::Created(new) => {
                self.rooms.insert(room.clone(), Open::of(new));
                // A room that one entry has created and closed has no hold in either state.
                if is_held(&change.state, room) {
                    self.session(room, Phase::Open, at);
                }
            }
            RoomEvent::Updated | RoomEvent::AudienceNodesChanged => self.update(change, room),
            RoomEvent::Closed(closed) => {
                for dispatch in closed.services.dispatches.values() {
                    self.dispatch(room, Some(dispatch), None, at);
                }
                self.paused.remove(room);
                self.note_holders(&change.before, room);
                if self.rooms.get(room).is_some_and(|open| open.is_written) {
                    self.session(room, Phase::Ended, at);
                }
                self.rooms.remove(room);
            }
            RoomEvent::ParticipantJoined(one) if is_own(one) => self.stay(room, one, at, None),
            RoomEvent::ParticipantJoined(_) => self.update(change, room),
            RoomEvent::ParticipantUpdated {
                participant: one,
                before,
            } if is_own(one) => {
                if one.name != before.name {
                    self.stay(room, one, at, None);
                }
                if one.state == ParticipantState::Active && before.state != one.state {
                    self.event(room, format!("{}/a", one.sid), at, &Event::Active);
                }
            }
            RoomEvent::ParticipantMoved {
                participant: one, ..
            } if is_own(one) => self.takeover(change, room, one),
            RoomEvent::ParticipantLeft {
                participant,
                reason,
            } if !participant.is_forwarded() => self.departure(change, room, participant, *reason),
            RoomEvent::TrackPublished { publisher, track } => {
                self.track(room, publisher, (track, "p"), at, Event::Published);
            }
            RoomEvent::TrackUpdated {
                publisher,
                track,
                before,
            } => {
                if !before.announced {
                    self.track(room, publisher, (track, "p"), at, Event::Published);
                } else if before.muted != track.muted {
                    let key = format!("{at}{}", u8::from(track.muted));
                    let event = |named| Event::Muted(named, track.muted);
                    self.track(room, publisher, (track, &key), at, event);
                }
            }
            RoomEvent::TrackUnpublished { publisher, track } => {
                self.track(room, publisher, (track, "u"), at, Event::Unpublished);
            }
            _ => {}
        }
    }

    /// Returns whether the room has a new holder.
    fn note_holders(&mut self, state: &State, room: &RoomName) -> bool {
        let Some((open, _)) = self.rooms.get_mut(room).zip(state.regions.own_name()) else {
            return false;
        };
        let count = open.body.regions.len();
        let holders = state.regions.other_holders(RoomHash::of(room));
        (open.body.regions).extend(holders.iter().map(ToString::to_string));
        open.body.regions.len() > count
    }

    /// Follows a room's tags, its holders, and its sid, which changes when two regions merge their rooms.
    fn update(&mut self, change: &Change, name: &RoomName) {
        let at = change.at.0;
        let has_new_holder = self.note_holders(&change.state, name);
        let Some((room, open)) = change.state.rooms.get(name).zip(self.rooms.get_mut(name)) else {
            return;
        };
        let was_written = open.is_written;
        if open.sid != room.sid.as_str() {
            let mut new = Open::of(room);
            if was_written {
                new.body.former.clone_from(&open.body.former);
                new.body.former.insert(open.sid.clone());
                open.body.merged_into = Some(new.sid.clone());
                self.session(name, Phase::Ended, at);
            }
            self.rooms.insert(name.clone(), new);
        } else if was_written && !has_new_holder && open.body.tags == room.options.tags {
            return;
        } else {
            open.body.tags.clone_from(&room.options.tags);
        }
        if was_written || is_held(&change.state, name) {
            self.session(name, Phase::Open, at);
        }
        for one in room.participants.values().filter(|one| is_own(one)) {
            if (self.rooms.get(name)).is_some_and(|open| !open.body.former.is_empty()) {
                self.stay(name, one, at, None);
            }
        }
    }

    fn row(&self, room: &RoomName, kind: Kind, key: String) -> Row {
        Row {
            kind,
            key,
            project: room.project().to_string(),
            region: self.origin.region.clone(),
            ..Row::default()
        }
    }

    fn session(&mut self, room: &RoomName, phase: Phase, at: u64) {
        let plain = self.row(room, Kind::SESSION, self.origin.region.clone());
        let Some(open) = self.rooms.get_mut(room) else {
            return;
        };
        let is_merged = open.body.merged_into.is_some();
        if !std::mem::replace(&mut open.is_written, true) || is_merged {
            // A merged session moves out of every day that a query can name.
            let started_at = if is_merged { 0 } else { open.created_at };
            self.rows.push(Row {
                kind: Kind::METER,
                key: open.sid.clone(),
                // Two regions may both write it, and all stores must keep the same one.
                version: u64::from(is_merged) << 32 | digest(&plain.region) >> 32,
                name: row::ROOM.to_owned(),
                at: started_at,
                ended_at: Some(open.created_at),
                ..plain.clone()
            });
        }
        self.rows.push(Row {
            session: open.sid.clone(),
            version: row::version(0, phase, at.saturating_sub(open.created_at)),
            name: storable(room.name()),
            at: open.created_at,
            ended_at: (phase == Phase::Ended).then_some(at.max(open.created_at)),
            body: encode(&open.body),
            ..plain
        });
    }

    /// Writes a stay and its meter as of `at`, which is the end if it has one.
    fn stay(
        &mut self,
        room: &RoomName,
        one: &Participant,
        at: u64,
        end: Option<(Phase, LeaveReason)>,
    ) {
        let Some(open) = self.rooms.get(room) else {
            return;
        };
        let session = open.sid.clone();
        if !open.is_written {
            self.session(room, Phase::Open, at);
        }
        let (phase, reason) = end.unzip();
        let joined_at = one.joined_at.0;
        let paused_at = self
            .is_paused(room, one)
            .then_some(self.origin.outage.start);
        let body = Stay {
            reason,
            ..Stay::of(one)
        };
        let mut meter = Row {
            version: row::version(
                one.epoch.term(),
                phase.unwrap_or(Phase::Open),
                at.saturating_sub(joined_at),
            ),
            name: body.kind.clone(),
            at: joined_at,
            ended_at: paused_at.or(end.map(|_| at)).map(|at| at.max(joined_at)),
            ..self.row(room, Kind::METER, one.sid.to_string())
        };
        if let Some(region) = &one.presence.imported_from {
            meter.region = region.to_string();
        }
        self.rows.push(Row {
            session,
            kind: Kind::STAY,
            name: storable(one.identity.as_str()),
            body: encode(&body),
            ..meter.clone()
        });
        self.rows.push(meter);
    }

    fn is_paused(&self, room: &RoomName, one: &Participant) -> bool {
        one.presence.awaits_client
            && self
                .paused
                .get(room)
                .is_some_and(|all| all.contains(&one.sid))
    }

    /// Pauses a participant that has lost its home in this node's outage, and returns whether it has.
    fn pause(&mut self, room: &RoomName, one: &Participant, at: u64) -> bool {
        let outage = &self.origin.outage;
        one.presence.awaits_client
            && one.joined_at.0 <= outage.start
            && (self.origin.started_at..outage.end + RECOVERY_MS).contains(&at)
            && self
                .paused
                .entry(room.clone())
                .or_default()
                .insert(one.sid.clone())
    }

    fn departure(
        &mut self,
        change: &Change,
        room: &RoomName,
        one: &Participant,
        reason: LeaveReason,
    ) {
        let at = change.at.0;
        let regions = &change.state.regions;
        let (phase, at) = match &one.presence.imported_from {
            Some(from) if regions.serves(from) && !regions.is_silent(from) => return,
            // Its own region may never write the departure.
            Some(_) => (Phase::Presumed, at),
            None if self.is_paused(room, one) => (Phase::Presumed, self.origin.outage.start),
            // Another voter may know of an outage that has ended it earlier.
            None if one.presence.awaits_client => (Phase::Presumed, at),
            None => (Phase::Ended, at),
        };
        self.stay(room, one, at, Some((phase, reason)));
    }

    fn takeover(&mut self, change: &Change, room: &RoomName, one: &Participant) {
        let before = change.before.rooms.get(room);
        let before = before.and_then(|room| room.participants.with_sid(&one.sid));
        let from = before.map_or(one.home, |before| before.home);
        let event = Event::Takeover {
            from: from.0,
            to: one.home.0,
            cause: (Cause::of(&change.before, &change.state, from, one.home).name()).to_owned(),
        };
        if self.pause(room, one, change.at.0)
            || before.is_none_or(|before| before.epoch.term() != one.epoch.term())
        {
            self.stay(room, one, change.at.0, None);
        }
        self.event(
            room,
            format!("{}/e{}", one.sid, one.epoch.0),
            change.at.0,
            &event,
        );
    }

    fn track(
        &mut self,
        room: &RoomName,
        publisher: &Participant,
        (track, key): (&Track, &str),
        at: u64,
        event: impl FnOnce(row::Track) -> Event,
    ) {
        if is_own(publisher) && track.announced {
            let event = event(row::Track {
                sid: track.sid.to_string(),
                kind: track.kind,
                source: track.source,
                mime: (track.codecs.first().map(|one| one.mime.clone())).unwrap_or_default(),
            });
            self.event(
                room,
                format!("{}/{}{key}", publisher.sid, track.sid),
                at,
                &event,
            );
        }
    }

    fn event(&mut self, room: &RoomName, key: String, at: u64, event: &Event) {
        if let Some(open) = self.rooms.get(room) {
            self.event_in(open.sid.clone(), room, key, (at, event));
        }
    }

    fn event_in(
        &mut self,
        session: String,
        room: &RoomName,
        key: String,
        (at, event): (u64, &Event),
    ) {
        self.rows.push(Row {
            session,
            at,
            ended_at: Some(at),
            body: encode(event),
            ..self.row(room, Kind::EVENT, storable(&key))
        });
    }

    /// Records the changes of rooms that have no event: those of jobs, and the resumes of paused participants.
    fn compare_rooms(&mut self, change: &Change) {
        let at = change.at.0;
        for (name, before, after) in changes(&change.before.rooms, &change.state.rooms) {
            let Some(after) = after else {
                continue;
            };
            let known = before
                .map(|room| room.services.dispatches.clone())
                .unwrap_or_default();
            for (_, old, new) in changes(&known, &after.services.dispatches) {
                self.dispatch(name, old, new, at);
            }
            let mut resumed = Vec::new();
            if let Some(paused) = self.paused.get_mut(name) {
                paused.retain(|sid| {
                    let one = after.participants.with_sid(sid);
                    resumed.extend(one.filter(|one| !one.presence.awaits_client && is_own(one)));
                    one.is_some_and(|one| one.presence.awaits_client)
                });
            }
            resumed
                .into_iter()
                .for_each(|one| self.stay(name, one, at, None));
        }
    }

    fn dispatch(
        &mut self,
        room: &RoomName,
        old: Option<&Dispatch>,
        new: Option<&Dispatch>,
        at: u64,
    ) {
        let Some(own) = new.or(old).filter(|one| one.imported_from.is_none()) else {
            return;
        };
        let [old, new] = [old, new].map(|one| one.map(|one| one.jobs.clone()).unwrap_or_default());
        let has_run = |job: &Job| matches!(job.phase, JobPhase::Running(_) | JobPhase::Detached(_));
        for (_, old, new) in changes(&old, &new) {
            // Its room or its dispatch is gone, or a new attempt has replaced it.
            let dropped =
                old.filter(|old| has_run(old) && new.is_none_or(|new| new.attempt != old.attempt));
            let reported = new.and_then(|job| match job.phase {
                JobPhase::Running(_) => Some((job, None)),
                JobPhase::Succeeded => Some((job, Some("succeeded"))),
                JobPhase::Failed(_) => Some((job, Some("failed"))),
                _ => None,
            });
            for (job, status) in dropped
                .map(|job| (job, Some("ended")))
                .into_iter()
                .chain(reported)
            {
                // The first row with this key stays.
                let key = format!("{}/{}", job.id(), u8::from(status.is_some()));
                let event = Event::Job(
                    job.id().0,
                    own.request.agent_name.clone(),
                    status.map(str::to_owned),
                );
                self.event(room, key, at, &event);
            }
        }
    }

    fn compare_egresses(&mut self, change: &Change) {
        let [before, after] = [&change.before, &change.state].map(|state| state.operations());
        for (id, _, one) in changes(&before, &after) {
            let Some(one) = one.filter(|one| {
                one.kind == OperationKind::Egress
                    && one.region.as_str() == self.origin.region
                    && one.stage >= Stage::Starting
            }) else {
                continue;
            };
            let known = self.egresses.remove(id);
            let of_room = || Some(self.rooms.get(&one.room)?.sid.clone());
            let Some(session) = known.or_else(of_room) else {
                continue;
            };
            let status = (!one.stage.is_open()).then(|| (self.origin.status_of)(one));
            if status.is_none() {
                self.egresses.insert(id.clone(), session.clone());
            }
            let key = format!("{id}/{}", u8::from(status.is_some()));
            let event = Event::Egress(id.to_string(), status);
            self.event_in(session, &one.room, key, (change.at.0, &event));
        }
    }
}

/// Ends those of a region's `open` rows that its `state` no longer has, because no voter has recorded their end.
/// The rows must have been read before the state. `outage` is that of the node.
#[must_use]
pub fn end_missing(open: Vec<Row>, state: &State, outage: &Range<u64>, now: u64) -> Vec<Row> {
    let mut running = HashSet::new();
    for room in state.rooms.values() {
        running.insert(room.sid.as_str());
        running.extend(room.participants.values().map(|one| one.sid.as_str()));
    }
    let missing = open.into_iter().filter(|row| {
        let sid = if row.kind == Kind::SESSION {
            &row.session
        } else {
            &row.key
        };
        !running.contains(sid.as_str())
    });
    let end = |row: Row| {
        let is_of_outage = row.at <= outage.start && now < outage.end + RETURN_MS;
        row.presumed_ended(if is_of_outage { outage.start } else { now })
    };
    missing.map(end).collect()
}
