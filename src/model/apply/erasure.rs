//! Lists the erasures, and drops what the state keeps of participants that have left.

use std::sync::Arc;

use super::{State, done};
use crate::agent::Job;
use crate::catalog::{EntryKind, Value};
use crate::command::Reply;
use crate::erasure::{Erasure, Forget};
use crate::holders::RevocationKey;
use crate::id::{Identity, RoomName, UnixMillis, Version};
use crate::permission::Revocation;
use crate::region::Subject;

static NONE: Identity = Identity(String::new());

impl State {
    /// Returns the erasures of all projects.
    pub fn erasures(&self) -> impl Iterator<Item = &Erasure> {
        (self.values_of(EntryKind::Erasure)).filter_map(|value| match value {
            Value::Erasure(erasure) => Some(erasure),
            _ => None,
        })
    }

    /// Returns the identities that outlast their participants: in tombstones, fallbacks, reserved seats and ended
    /// jobs. Each comes with its room, and with a time during its call, or 0. An empty identity stands for what
    /// outlasts a closed room.
    pub fn remembered(&self) -> impl Iterator<Item = (&RoomName, &Identity, UnixMillis)> {
        let tombstones = self
            .regions
            .tombstones
            .iter()
            .map(|((_, subject), tombstone)| {
                let (room, identity) = names_of(subject);
                (room, identity, tombstone.created_at)
            });
        let holds = self.regions.holds.values().map(|hold| &hold.name);
        let closed = (holds.chain(self.regions.conflicts.iter().map(|one| &one.room)))
            .filter(|room| !self.rooms.contains_key(*room))
            .map(|room| (room, &NONE, UnixMillis(0)));
        let seats = self.regions.seats.iter().map(|((room, identity), until)| {
            (
                room,
                identity,
                UnixMillis(until.0.saturating_sub(crate::limit::SEAT_MS)),
            )
        });
        let jobs = self.rooms.values().flat_map(|room| {
            let jobs = (room.services.dispatches.values()).flat_map(|one| one.jobs.values());
            jobs.flat_map(|job| {
                named_by(job).map(|identity| (&room.name, identity, job.started_at))
            })
        });
        tombstones
            .chain(closed)
            .chain(seats)
            .chain(self.fallbacks())
            .chain(jobs)
    }

    pub(super) fn forget(&mut self, at: UnixMillis, forget: &Forget) -> Reply {
        self.outbox.forget(&forget.events);
        for id in &forget.operations {
            if self.operation(id).is_some_and(|one| !one.stage.is_open()) {
                self.end_operation(id);
            }
        }
        let is_named = |room: &RoomName, identity: &Identity| {
            forget.people.contains(&RevocationKey::of(room, identity))
        };
        for ((_, subject), tombstone) in &self.regions.tombstones.clone() {
            let (room, identity) = names_of(subject);
            // Only this tombstone tells a silent region that a participant is removed. It expires after that outage.
            let is_awaited = matches!(subject, Subject::Session { .. })
                && super::outage::is_needed(&self.regions, subject, tombstone);
            if is_named(room, identity) && !is_awaited {
                self.end_tombstone(subject);
                // A restriction has no name, and keeps a silent region from bringing the room back just as well.
                if let Subject::Room(_) = subject {
                    let deletion = Revocation {
                        before: tombstone.created_at.after(1),
                        ..Revocation::until(tombstone.until)
                    };
                    self.revoke(RevocationKey::of_room(room), deletion);
                }
            }
        }
        let open = self.rooms.clone();
        let is_closed = |room: &RoomName| is_named(room, &NONE) && !open.contains_key(room);
        if let Some(own) = self.regions.own_name().cloned() {
            for hold in self
                .regions
                .holds
                .clone()
                .values()
                .filter(|hold| is_closed(&hold.name))
            {
                self.put_hold(at, &hold.name, &own, None);
            }
            Arc::make_mut(&mut self.regions.conflicts).retain(|one| !is_closed(&one.room));
        }
        for key in self.regions.seats.clone().keys() {
            if is_named(&key.0, &key.1) {
                self.regions.seats.remove(key);
            }
        }
        self.forget_fallbacks(is_named);
        for (name, room) in &self.rooms.clone() {
            for (id, dispatch) in &room.services.dispatches {
                for (number, job) in &dispatch.jobs {
                    if named_by(job).any(|identity| is_named(name, identity))
                        && let Some(room) = self.rooms.get_mut(name).map(Arc::make_mut)
                        && let Some(dispatch) = room.services.dispatches.get_mut(id)
                        && let Some(job) = dispatch.jobs.get_mut(number).map(Arc::make_mut)
                    {
                        let target = job.target.as_mut().map(|(identity, _)| identity);
                        for identity in target.into_iter().chain([&mut job.identity]) {
                            if is_named(name, identity) {
                                identity.0.clear();
                            }
                        }
                    }
                }
            }
        }
        done(Version(0))
    }
}

fn names_of(subject: &Subject) -> (&RoomName, &Identity) {
    match subject {
        Subject::Session { room, identity, .. } => (room, identity),
        Subject::Room(room) | Subject::EmptyRoom(room) => (room, &NONE),
    }
}

/// Returns the identities that an ended job has.
fn named_by(job: &Job) -> impl Iterator<Item = &Identity> {
    let target = job.target.iter().map(|(identity, _)| identity);
    (target.chain([&job.identity])).filter(|identity| job.has_ended() && !identity.0.is_empty())
}
