//! Joins the rows of one session, from all its regions, into what a response shows.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use flotilla_control::stats::diagnosis::Diagnosis;
use flotilla_control::stats::{Ends, HopHistory, SessionHistory, Subject};
use flotilla_model::id::{NodeId, ProjectId, RoomName, UnixMillis};
use flotilla_model::participant::LeaveReason;

use crate::gap::{self, Gap};
use crate::hops;
use crate::row::{self, Amount, Event, Kind, Row, Stay, Visit};

/// A running visit's row is at most this old: two samples, and the time to copy it.
const FRESH_MS: u64 = 15_000;
/// Time from a join or a takeover until a node measures. It allows for the difference between two clocks.
const ARRIVAL_MS: u64 = 3_000;

/// One session. Times are milliseconds since 1970.
#[derive(Clone, Debug, Default)]
pub struct Call {
    /// The room's sid.
    pub id: String,
    /// The sids under which it has rows.
    pub ids: Vec<String>,
    /// The room's name.
    pub room: String,
    /// When the room was created.
    pub started_at: u64,
    /// When the room was closed.
    pub ended_at: Option<u64>,
    /// The room's tags.
    pub tags: BTreeMap<String, String>,
    /// The regions that have held the room.
    pub regions: BTreeSet<String>,
    /// In the order of their joins.
    pub participants: Vec<Participant>,
    /// Number of viewers without rows of their own.
    pub unlisted: u64,
    /// The connection time of all participants and viewers.
    pub connection_ms: u64,
    /// Bytes from all clients.
    pub bytes_in: u64,
    /// Bytes to all clients.
    pub bytes_out: u64,
    /// In the order of time. A list of sessions has only the joins and departures.
    pub events: Vec<Timed>,
    /// The periods for which rows of the call are missing.
    pub gaps: Vec<Gap>,
    /// The time of the query.
    pub now: u64,
}

/// One stay of a participant.
#[derive(Clone, Debug)]
pub struct Participant {
    /// Its identity.
    pub identity: String,
    /// Its sid.
    pub sid: String,
    /// The region that has served it last.
    pub region: String,
    /// The time of its join.
    pub joined_at: u64,
    /// When its media has connected.
    pub active_at: Option<u64>,
    /// The time of its departure.
    pub left_at: Option<u64>,
    /// Its name, kind and client.
    pub stay: Stay,
    /// The kind of its last network path.
    pub path: Option<String>,
    /// Bytes from it.
    pub bytes_in: u64,
    /// Bytes to it.
    pub bytes_out: u64,
    /// The periods for which its statistics are missing.
    pub gaps: Vec<Gap>,
    /// As in [`Visit`].
    pub(crate) bad_ms: Option<u32>,
    /// The time of each takeover, with the previous home.
    takeovers: Vec<(u64, u64)>,
}

/// An event with its time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Timed {
    /// When it has happened.
    pub at: u64,
    /// Orders the events of one millisecond.
    key: String,
    /// An index into [`Call::participants`].
    pub participant: Option<usize>,
    /// What has happened.
    pub event: Event,
}

impl Timed {
    fn new(at: u64, key: &str, participant: Option<usize>, event: Event) -> Self {
        Self {
            at,
            key: format!("{}{key}", event.rank()),
            participant,
            event,
        }
    }

    /// Returns its place in the call's events.
    #[must_use]
    pub fn place(&self) -> (u64, String) {
        (self.at, self.key.clone())
    }
}

impl Call {
    /// Joins the rows of the session `id`, and of its former sids. Returns `None` without a row of the session.
    /// A region's open row counts only while it `answers`, or no other region has an end.
    pub(crate) fn new(
        id: &str,
        rows: &[&Row],
        answers: impl Fn(&str) -> bool,
        now: u64,
    ) -> Option<Self> {
        let of = |kind| rows.iter().copied().filter(move |row| row.kind == kind);
        let own = Vec::from_iter(of(Kind::SESSION).filter(|row| row.session == id));
        let first = own.first()?;
        let is_open = (own.iter()).any(|row| row.ended_at.is_none() && answers(&row.region));
        let ended_at = own.iter().filter_map(|row| row.ended_at).max();
        let mut call = Self {
            id: id.to_owned(),
            // One region may have erased a name that another has not.
            room: (own.iter().map(|row| &row.name))
                .find(|name| name.contains(crate::erasure::BLANK))
                .unwrap_or(&first.name)
                .clone(),
            started_at: first.at,
            ended_at: if is_open { None } else { ended_at },
            now,
            ..Self::default()
        };
        for row in of(Kind::SESSION) {
            let body: row::Session = row.body().unwrap_or_default();
            call.ids.push(row.session.clone());
            call.tags.extend(body.tags);
            call.regions.insert(row.region.clone());
            call.regions.extend(body.regions);
        }
        call.ids.dedup();
        let mut stays = Vec::from_iter(of(Kind::STAY));
        // A merge leaves an older version under the former sid.
        stays.sort_by_key(|row| (&row.key, std::cmp::Reverse(row.version)));
        stays.dedup_by_key(|row| &row.key);
        stays.sort_by_key(|row| row.at);
        call.participants = stays.into_iter().map(|row| call.participant(row)).collect();
        call.add_events(of(Kind::EVENT));
        call.add_visits(of(Kind::VISIT));
        for row in of(Kind::UNLISTED) {
            let amount: Amount = row.body().unwrap_or_default();
            call.unlisted += amount.count;
            call.connection_ms = call.connection_ms.saturating_add_signed(amount.ms);
            call.bytes_in += row.bytes_in;
            call.bytes_out += row.bytes_out;
        }
        Some(call)
    }

    fn participant(&self, row: &Row) -> Participant {
        let stay: Stay = row.body().unwrap_or_default();
        let is_watching = stay.kind == row::VIEWER
            && stay.reason.is_none()
            && row.ended_at.is_some_and(|at| self.now < at + FRESH_MS);
        Participant {
            identity: row.name.clone(),
            sid: row.key.clone(),
            region: row.region.clone(),
            joined_at: row.at,
            active_at: None,
            left_at: if is_watching { None } else { row.ended_at }.or(self.ended_at),
            stay,
            path: None,
            bytes_in: 0,
            bytes_out: 0,
            gaps: Vec::new(),
            bad_ms: None,
            takeovers: Vec::new(),
        }
    }

    fn add_events<'a>(&mut self, rows: impl Iterator<Item = &'a Row>) {
        let mut events = vec![Timed::new(self.started_at, "", None, Event::Created)];
        events.extend(
            self.ended_at
                .map(|at| Timed::new(at, "", None, Event::Ended)),
        );
        let mut indices = HashMap::new();
        for (index, one) in self.participants.iter().enumerate() {
            indices.insert(one.sid.clone(), index);
            events.push(Timed::new(
                one.joined_at,
                &one.sid,
                Some(index),
                Event::Joined,
            ));
            events.extend(
                one.left_at
                    .map(|at| Timed::new(at, &one.sid, Some(index), Event::Left)),
            );
        }
        let mut published = Vec::new();
        let mut unpublished = HashSet::new();
        for (row, event) in rows.filter_map(|row| Some((row, row.body::<Event>()?))) {
            let index = indices.get(row.sid()).copied();
            match (&event, index) {
                (Event::Egress(..) | Event::Job(..), _) => {}
                // Its participant is erased, or has expired.
                (_, None) => continue,
                (Event::Active, Some(index)) => self.participants[index].active_at = Some(row.at),
                (Event::Published(track), Some(index)) => published.push((index, track.clone())),
                (Event::Unpublished(track), _) => _ = unpublished.insert(track.sid.clone()),
                _ => {}
            }
            events.push(Timed::new(row.at, &row.key, index, event));
        }
        // A departure ends its tracks without further changes in the log.
        for (index, track) in published {
            if let Some(at) = self.participants[index].left_at
                && unpublished.insert(track.sid.clone())
            {
                events.push(Timed::new(
                    at,
                    &track.sid.clone(),
                    Some(index),
                    Event::Unpublished(track),
                ));
            }
        }
        events.sort_by_cached_key(Timed::place);
        self.events = events;
    }

    fn add_visits<'a>(&mut self, rows: impl Iterator<Item = &'a Row>) {
        let mut visits = HashMap::<_, Vec<_>>::new();
        for row in rows {
            visits.entry(row.sid()).or_default().push(row);
        }
        for one in &self.events {
            if let (Event::Takeover { from, .. }, Some(index)) = (&one.event, one.participant) {
                self.participants[index].takeovers.push((one.at, *from));
            }
        }
        for one in &mut self.participants {
            let mut own = visits.remove(one.sid.as_str()).unwrap_or_default();
            own.sort_by_key(|row| row.at);
            one.add_visits(&own, self.now);
            self.connection_ms += one.duration_ms(self.now);
            self.bytes_in += one.bytes_in;
            self.bytes_out += one.bytes_out;
        }
        let gaps = self.participants.iter().flat_map(|one| one.gaps.clone());
        self.add_gaps(gaps.collect());
    }

    /// Adds those of `gaps` that overlap the call.
    pub(crate) fn add_gaps(&mut self, mut gaps: Vec<Gap>) {
        gaps.append(&mut self.gaps);
        self.gaps = gap::within(gaps, &(self.started_at..self.ended_at.unwrap_or(self.now)));
    }

    /// Returns the connection time in whole seconds.
    #[must_use]
    pub const fn connection_seconds(&self) -> u64 {
        (self.connection_ms + 500) / 1000
    }

    /// Counts the distinct identities, with the unlisted viewers.
    #[must_use]
    pub fn count(&self) -> u64 {
        let identities: HashSet<_> = self.participants.iter().map(|one| &one.identity).collect();
        identities.len() as u64 + self.unlisted
    }

    /// Counts the listed participants that have not left.
    #[must_use]
    pub fn count_active(&self) -> u64 {
        self.participants
            .iter()
            .filter(|one| one.left_at.is_none())
            .count() as u64
    }

    /// Returns the latest time at which the call had a participant, or else its start.
    #[must_use]
    pub fn last_active(&self) -> u64 {
        let ends = self
            .participants
            .iter()
            .map(|one| one.left_at.unwrap_or(self.now));
        ends.max().unwrap_or(self.started_at)
    }

    /// Returns the participant with the longest problem.
    #[must_use]
    pub fn worst(&self) -> Option<&Participant> {
        let bad = self.participants.iter().filter(|one| one.bad_ms > Some(0));
        bad.max_by_key(|one| one.bad_ms)
    }

    /// Returns the result in one line. `details` has the visits of [`Self::worst`].
    #[must_use]
    pub fn diagnosis(&self, details: &[Row]) -> String {
        let has_media = self.participants.iter().any(|one| one.bad_ms.is_some());
        match (self.worst(), self.gaps.first()) {
            (Some(worst), _) => worst.diagnosis(&worst.hops(details, self.now)),
            (None, Some(gap)) => unknown(gap),
            (None, None) if has_media => "good: no hop shows a problem".to_owned(),
            (None, None) => "no media: no sample has a track".to_owned(),
        }
    }
}

/// Returns the diagnosis of a call that has `gap`, and no known problem.
#[must_use]
pub fn unknown(gap: &Gap) -> String {
    format!(
        "unknown: {} for {} s",
        gap.reason,
        gap.end.saturating_sub(gap.start).div_ceil(1000)
    )
}

impl Participant {
    /// Returns the time from the join until the departure, or until `now`.
    #[must_use]
    pub fn duration_ms(&self, now: u64) -> u64 {
        self.left_at.unwrap_or(now).saturating_sub(self.joined_at)
    }

    /// Returns the name of its `livekit.ParticipantInfo.Kind`.
    #[must_use]
    pub fn livekit_kind(&self) -> String {
        self.stay
            .kind
            .replace(row::VIEWER, "standard")
            .to_uppercase()
    }

    fn add_visits(&mut self, visits: &[&Row], now: u64) {
        // A home that has crashed before its first sample has left no row.
        let mut arrived_at = self.joined_at;
        for (at, from) in std::mem::take(&mut self.takeovers) {
            let is_of_home = |row: &&Row| {
                row.at <= at + ARRIVAL_MS && row.body::<Visit>().is_some_and(|one| one.node == from)
            };
            if !visits.iter().any(is_of_home) {
                self.add_gap(arrived_at, at, 0, Some(from));
            }
            arrived_at = at;
        }
        let mut covered = self
            .gaps
            .first()
            .filter(|gap| gap.start == self.joined_at)
            .map_or(self.joined_at, |gap| gap.end);
        let mut interrupted = None;
        for row in visits {
            let visit: Visit = row.body().unwrap_or_default();
            // Between two complete visits, the client was looking for its new home.
            let allowed = match interrupted {
                Some(_) => 0,
                None if covered == self.joined_at => ARRIVAL_MS,
                None => FRESH_MS,
            };
            self.add_gap(covered, row.at, allowed, interrupted);
            covered = covered.max(row.ended_at.unwrap_or(row.at));
            interrupted = visit.end.is_none().then_some(visit.node);
            self.bytes_in += row.bytes_in;
            self.bytes_out += row.bytes_out;
            self.bad_ms = self.bad_ms.max(visit.bad_ms);
            self.path = visit.path.or(self.path.take());
        }
        let is_interrupted = interrupted.is_some() || visits.is_empty() && self.active_at.is_some();
        match self.left_at {
            Some(at) if is_interrupted => self.add_gap(covered, at, 0, interrupted),
            // It has never connected, or its client has ended its last visit.
            Some(_) if self.active_at.is_none() => {}
            end => self.add_gap(covered, end.unwrap_or(now), FRESH_MS, interrupted),
        }
    }

    fn add_gap(&mut self, start: u64, end: u64, allowed_ms: u64, node: Option<u64>) {
        if end > start + allowed_ms {
            let reason = match node {
                Some(node) => format!("node {node} has stored no statistics"),
                None => "no node has stored statistics".to_owned(),
            };
            self.gaps.push(Gap { start, end, reason });
        }
    }

    /// Returns its visits among `details` as the nodes have measured them, each with the relays to its node.
    pub fn visits<'a>(
        &'a self,
        details: &'a [Row],
    ) -> impl Iterator<Item = (SessionHistory, Vec<(Ends, HopHistory)>)> {
        let own = details.iter().filter(|row| row.sid() == self.sid);
        own.filter_map(|row| {
            let visit: Visit = row.body()?;
            let hops = hops::unpack(&row.detail, row.at).ok()?;
            let node = NodeId(visit.node);
            let session = SessionHistory {
                subject: Subject {
                    room: RoomName::new(&ProjectId::parse(&row.project), ""),
                    identity: self.identity.as_str().into(),
                    sid: self.sid.as_str().into(),
                },
                node,
                began_at: UnixMillis(row.at),
                seen_at: UnixMillis(row.ended_at?),
                // A stored sample is never a current one.
                end: visit.end.or(Some(LeaveReason::Unknown)),
                path: visit.path.map(|kind| (kind, String::new())),
                uplink: hops.uplink,
                downlink: hops.downlink,
            };
            let relays = hops.relays.into_iter();
            Some((
                session,
                relays
                    .map(|(from, hop)| (Ends::Relay(from, node), hop))
                    .collect(),
            ))
        })
    }

    /// Returns its own hops among `details`, and the relays to its homes.
    #[must_use]
    pub fn hops(&self, details: &[Row], now: u64) -> Diagnosis {
        let (sessions, relays): (Vec<_>, Vec<_>) = self.visits(details).unzip();
        Diagnosis::of_hops(UnixMillis(now), sessions, relays.concat())
    }

    /// Returns the result of its [`Self::hops`] in one line.
    #[must_use]
    pub fn diagnosis(&self, hops: &Diagnosis) -> String {
        match self.gaps.first() {
            Some(gap) if hops.problems.is_empty() => unknown(gap),
            None if hops.sessions.is_empty() && self.active_at.is_some() => "no media".to_owned(),
            _ => hops.quality(),
        }
    }
}
