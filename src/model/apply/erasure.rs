//! Lists the erasures, and drops what the state keeps of participants that have left.

use std::sync::Arc;

use super::{State, done};
use crate::agent::Job;
use crate::catalog::{EntryKind, Value};
use crate::command::Reply;
use crate::erasure::{Erasure, Forget};
use crate::holders::RevocationKey;
use crate::id::{Identity, RoomName, UnixMillis, Version};
use crate::region::Subject;

impl State {
    /// Returns the erasures of all projects.
    pub fn erasures(&self) -> impl Iterator<Item = &Erasure> {
        (self.values_of(EntryKind::Erasure)).filter_map(|value| match value {
            Value::Erasure(erasure) => Some(erasure),
            _ => None,
        })
    }

    /// Returns the identities that outlast their participants: in tombstones, fallbacks, reserved seats and ended
    /// jobs. Each comes with its room, and with a time during its call.
    pub fn remembered(&self) -> impl Iterator<Item = (&RoomName, &Identity, UnixMillis)> {
        let tombstones = self.regions.tombstones.iter();
        let tombstones = tombstones.filter_map(|((_, subject), tombstone)| match subject {
            Subject::Session { room, identity, .. } => Some((room, identity, tombstone.created_at)),
            Subject::Room(_) | Subject::EmptyRoom(_) => None,
        });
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
        tombstones.chain(seats).chain(self.fallbacks()).chain(jobs)
    }

    pub(super) fn forget(&mut self, forget: &Forget) -> Reply {
        self.outbox.forget(&forget.events);
        for id in &forget.operations {
            if self.operation(id).is_some_and(|one| !one.stage.is_open()) {
                self.end_operation(id);
            }
        }
        let is_named = |room: &RoomName, identity: &Identity| {
            forget.people.contains(&RevocationKey::of(room, identity))
        };
        for (_, subject) in self.regions.tombstones.clone().keys() {
            if matches!(subject, Subject::Session { room, identity, .. } if is_named(room, identity))
            {
                self.end_tombstone(subject);
            }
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

/// Returns the identities that an ended job has.
fn named_by(job: &Job) -> impl Iterator<Item = &Identity> {
    let target = job.target.iter().map(|(identity, _)| identity);
    (target.chain([&job.identity])).filter(|identity| job.has_ended() && !identity.0.is_empty())
}
