//! Multi-region invariants, checked at every step and at the end of a run.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;

use flotilla_model::event::{Event, RoomEvent};
use flotilla_model::holders::{BackupState, RoomHash};
use flotilla_model::id::{ParticipantSid, Region, RoomName};
use flotilla_model::participant::{LeaveReason, Participant};
use flotilla_model::region::{RegionCommand, RegionStatus};

use super::clients::ROOMS;
use super::restrictions::Restriction;
use super::{Ms, RegionBug, Simulation};

/// Guaranteed maximum replication lag between regions.
const LAG_MAX: Ms = 300;
/// Guaranteed time that participants of an unreachable region have to reconnect.
const GRACE: Ms = 60_000;
/// A cross-region replication stream is assumed to have caught up once it has run uninterrupted for
/// this long.
pub(super) const CATCH_UP_TIME: Ms = 3_000;
/// Every region must expire a session within this time after the client leaves. Does not apply if
/// the client's region was down meanwhile.
const SESSION_EXPIRY_MAX: Ms = 25_000;

/// A violation of a multi-region invariant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// Name of the invariant.
    pub invariant: &'static str,
    at: Ms,
    text: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {} ms: {}", self.invariant, self.at, self.text)
    }
}

/// Past client writes and departures, recorded for the invariant checks.
#[derive(Default)]
pub(super) struct History {
    /// Time at which each session's client left permanently.
    pub(super) ended: BTreeMap<ParticipantSid, Ms>,
    /// The time and the client index of each recent write. The time also serves as the written
    /// value.
    pub(super) writes: VecDeque<(Ms, usize)>,
    /// Pairs of region index and participant sid. The region has seen that participant leave
    /// permanently.
    departed: BTreeSet<(usize, ParticipantSid)>,
    /// For each region, the last backup region that has confirmed a complete copy.
    backups: BTreeMap<usize, usize>,
    pub(super) restrictions: Vec<Restriction>,
}

impl Simulation {
    pub(super) fn check(
        &self,
        invariant: &'static str,
        holds: bool,
        text: impl FnOnce() -> String,
    ) -> Result<(), Violation> {
        holds.then_some(()).ok_or_else(|| Violation {
            invariant,
            at: self.now,
            text: text(),
        })
    }

    pub(super) fn is_steady(&self, from: usize, to: usize) -> bool {
        from == to || self.now > self.feeds[from][to].broken_at + CATCH_UP_TIME
    }

    pub(super) fn index_of(&self, name: &Region) -> usize {
        self.regions
            .iter()
            .position(|region| region.site.name == *name)
            .expect("is a region")
    }

    pub(super) fn follow_events(&mut self, at: usize) -> Result<(), Violation> {
        let mut has_new_routes = false;
        for event in std::mem::take(&mut self.regions[at].site.events) {
            let Event::Room { room, change, .. } = event else {
                continue;
            };
            self.check_restrictions(at, &room, &change)?;
            match &change {
                RoomEvent::ParticipantLeft {
                    participant,
                    reason,
                } => self.check_departure(at, &room, participant, *reason)?,
                RoomEvent::ParticipantJoined(participant) => {
                    self.check_arrival(at, &participant.sid)?
                }
                RoomEvent::RoutesChanged => has_new_routes = true,
                _ => {}
            }
            self.notify_client(at, &change);
        }
        if !has_new_routes {
            return Ok(());
        }
        let site = &self.regions[at].site;
        let checked = site.check_routes(|room, track| match self.bug {
            Some(RegionBug::NoGateway) => room.routes.get(track).cloned().unwrap_or_default(),
            _ => site.state.relays(room, track).into_owned(),
        });
        checked.or_else(|text| self.check("routes", false, || text))
    }

    /// Checks that region `at` was right to remove a participant. It may drop a connected
    /// participant only if replication from that participant's region is interrupted.
    fn check_departure(
        &mut self,
        at: usize,
        room: &RoomName,
        left: &Participant,
        reason: LeaveReason,
    ) -> Result<(), Violation> {
        use LeaveReason::{ClientInitiated, DuplicateIdentity, ParticipantRemoved, RoomDeleted};
        if matches!(
            reason,
            ClientInitiated | DuplicateIdentity | ParticipantRemoved | RoomDeleted
        ) {
            self.history.departed.insert((at, left.sid.clone()));
            return Ok(());
        }
        // A region may drop its copy of a room in which it has no client.
        let mut present = self
            .clients
            .iter()
            .filter(|client| client.room == room.name())
            .filter_map(|client| client.session.as_ref());
        if !present.any(|one| one.region == at && one.is_connected) {
            return Ok(());
        }
        let mut sessions = self
            .clients
            .iter()
            .filter_map(|client| client.session.as_ref());
        let is_served = sessions.any(|session| {
            let is_in_time = self.now > session.since + CATCH_UP_TIME
                || session
                    .came_from
                    .is_some_and(|from| self.is_steady(from, at));
            session.sid == left.sid
                && session.is_connected
                && !session.is_outdated
                && is_in_time
                && self.is_steady(session.region, at)
                && self.is_steady(at, session.region)
        });
        self.check("presence", !is_served, || {
            format!("r{at} saw {} leave: {reason:?}", left.sid)
        })
    }

    /// Checks that a participant whose session has ended does not reappear in region `at`.
    fn check_arrival(&self, at: usize, sid: &ParticipantSid) -> Result<(), Violation> {
        let is_forgotten = self
            .history
            .ended
            .get(sid)
            .is_some_and(|ended| self.now > ended + SESSION_EXPIRY_MAX);
        let is_ghost = is_forgotten || self.history.departed.contains(&(at, sid.clone()));
        self.check("ghosts", !is_ghost, || {
            format!("r{at} saw {sid} join after its end")
        })
    }

    /// Checks that a region is declared lost only by a majority. Its participants may be evicted
    /// only after it has been unreachable for a minute.
    pub(super) fn check_decision(
        &mut self,
        at: usize,
        command: &RegionCommand,
    ) -> Result<(), Violation> {
        match command {
            RegionCommand::SetStatus {
                region,
                status: RegionStatus::Lost,
                ..
            } => {
                self.cover("region-loss");
                let of = self.index_of(region);
                // Count the regions that may rightly report region `of` as unreachable. A region
                // counts if its replication stream from `of` broke in the last 7 s.
                let missed =
                    |to: &usize| *to != of && self.now < self.feeds[of][*to].broken_at + 7_000;
                let count = (0..self.regions.len()).filter(missed).count();
                self.check("region-loss", count * 2 > self.regions.len(), || {
                    format!("r{at} declared {region} lost, which {count} missed")
                })
            }
            RegionCommand::Evict(region) => {
                self.cover("eviction");
                let silence = self.now - self.feeds[self.index_of(region)][at].heard_at;
                self.check("grace", silence >= GRACE, || {
                    format!("r{at} evicted {region} after {silence} ms")
                })
            }
            _ => Ok(()),
        }
    }

    /// Checks that the last confirmed backup region of `at` has the rooms of its clients, also while a new one copies them.
    pub(super) fn check_backup(&mut self, at: usize) -> Result<(), Violation> {
        let site = &self.regions[at].site;
        if let Some(backup) = site.state.regions.backup(&site.name)
            && site.state.regions.is_copied(&site.name)
        {
            let backup = self.index_of(backup);
            if self
                .history
                .backups
                .insert(at, backup)
                .is_some_and(|former| former != backup)
            {
                self.cover("backup changed");
            }
        }
        let Some(&backup) = self
            .history
            .backups
            .get(&at)
            .filter(|backup| self.is_steady(at, **backup))
        else {
            return Ok(());
        };
        for client in &self.clients {
            if let Some(session) = &client.session
                && client.is_at(at, &session.sid)
                && session.since + CATCH_UP_TIME < self.now
                && !session.is_outdated
            {
                let state = &self.regions[backup].site.state;
                let room = client.room.into();
                let has_it = state
                    .regions
                    .has_part_of(&self.regions[at].site.name, &room);
                self.check(
                    "backup",
                    has_it || state.deleted_up_to(&room).is_some(),
                    || format!("r{backup} lacks {room} of r{at}"),
                )?;
            }
        }
        Ok(())
    }

    /// Checks that every index lists a room's holders, that only its replicas have it, and that they agree.
    fn check_replicas(&self, room: &str) -> Result<(), Violation> {
        let name = RoomName::from(room);
        let hash = RoomHash::of(&name);
        let sites = || self.regions.iter().map(|region| &region.site);
        let holders = || sites().filter(|site| site.state.regions.holds.contains_key(&hash));
        for site in sites() {
            let regions = &site.state.regions;
            let listed: BTreeSet<_> = regions.holders(hash).into_iter().collect();
            self.check(
                "index",
                listed == holders().map(|holder| &holder.name).collect(),
                || format!("{} lists {listed:?} for {room}", site.name),
            )?;
            let is_replica = regions.replicas(hash).contains(&&site.name);
            self.check(
                "copies",
                is_replica || !site.state.rooms.contains_key(&name),
                || format!("{} has {room}", site.name),
            )?;
            let compared = if is_replica { room } else { "" };
            let first = holders().next().unwrap_or(&self.regions[0].site);
            let [view, expected] = [site, first].map(|site| site.shared_view(compared));
            self.check("agreement", view == expected, || {
                format!(
                    "{} and {} differ in {:?}",
                    first.name,
                    site.name,
                    view.symmetric_difference(&expected).last()
                )
            })?;
        }
        Ok(())
    }

    /// Checks that writes reach the room's other replicas within `LAG_MAX`. This bounds the data loss when
    /// a region fails.
    pub(super) fn check_lag(&mut self) -> Result<(), Violation> {
        while let Some((written, index)) = self
            .history
            .writes
            .pop_front_if(|(at, _)| *at + LAG_MAX <= self.now)
        {
            let client = &self.clients[index];
            let Some(session) = client
                .session
                .as_ref()
                .filter(|session| session.since + CATCH_UP_TIME < written && !session.is_outdated)
            else {
                continue;
            };
            for (to, region) in self
                .regions
                .iter()
                .enumerate()
                .filter(|(to, _)| self.is_steady(session.region, *to))
            {
                let replicas = self.regions[session.region]
                    .site
                    .state
                    .regions
                    .replicas(RoomHash::of(&client.room.into()));
                if !replicas.contains(&&region.site.name) {
                    continue;
                }
                let copy = region
                    .site
                    .participant(client.room, &client.identity)
                    .filter(|copy| {
                        copy.sid == session.sid
                            && region.site.state.regions.has_part_of(
                                &self.regions[session.region].site.name,
                                &client.room.into(),
                            )
                    });
                let has_it = copy.is_none_or(|copy| copy.metadata.parse().ok() >= Some(written));
                self.check("lag", has_it, || {
                    format!("r{to} lacks the write of {} at {written} ms", session.sid)
                })?;
            }
        }
        Ok(())
    }

    /// Checks at the end of a run that all regions are serving and have the same shared state. Each
    /// participant must be served only by the region that its client is connected to.
    pub(super) fn check_agreement(&self) -> Result<(), Violation> {
        self.check_restrictions_hold()?;
        BTreeSet::from(ROOMS)
            .into_iter()
            .try_for_each(|room| self.check_replicas(room))?;
        for (at, region) in self.regions.iter().enumerate() {
            let state = &region.site.state;
            let backup = state.regions.backup_state(&region.site.name);
            self.check("backup", backup == BackupState::Complete, || {
                format!("the copy of r{at} is {backup:?}")
            })?;
            let serving = state.regions.serving().count();
            self.check("return", serving == self.regions.len(), || {
                format!("only {serving} regions serve")
            })?;
            let all = state
                .rooms
                .values()
                .flat_map(|room| room.participants.values());
            let served: BTreeSet<_> = all
                .filter(|p| p.presence.imported_from.is_none())
                .map(|p| &p.sid)
                .collect();
            let sessions = self
                .clients
                .iter()
                .filter_map(|client| client.session.as_ref());
            let connected = sessions
                .filter(|session| session.region == at)
                .map(|session| &session.sid)
                .collect();
            self.check("homes", served == connected, || {
                format!("r{at} serves {served:?}, but has the clients {connected:?}")
            })?;
        }
        Ok(())
    }
}
