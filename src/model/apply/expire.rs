//! Handles expired deadlines, using the leader's timestamp on the command.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Context, State};
use crate::command::{Outcome, Reply};
use crate::deadline::Due;
use crate::id::{Identity, RoomName, Version};
use crate::limit::{ACTIVATION_MS, EXPIRED_MAX};
use crate::participant::{LeaveReason, Participant};

impl State {
    /// Moves the times that lie ahead to the command's timestamp. Otherwise a takeover would take new messages for
    /// ones from before the join, empty rooms would stay, and new tokens would count as revoked.
    pub(super) fn step_clock_back(&mut self, context: &mut Context<'_>) -> Reply {
        let at = context.at;
        let activate_by = Some(at.after(ACTIVATION_MS));
        for (name, room) in &self.rooms.clone() {
            let is_ahead =
                |one: &&Arc<Participant>| one.joined_at > at || one.activate_by > activate_by;
            let mut ahead = room.participants.values().filter(is_ahead).peekable();
            let timeout_ms = room
                .options
                .empty_timeout_ms
                .max(room.options.departure_timeout_ms);
            let close_at = room.close_at.min(Some(at.after(timeout_ms)));
            if ahead.peek().is_none() && close_at == room.close_at {
                continue;
            }
            let mut edit = self.edit(name, at);
            for one in ahead {
                edit.participant_unversioned(&one.identity, |one| {
                    one.joined_at = one.joined_at.min(at);
                    one.activate_by = one.activate_by.min(activate_by);
                });
            }
            edit.set_close_at(close_at);
            edit.finish(context);
        }
        self.limit_permission_changes(at);
        super::done(Version(0))
    }

    /// Handles up to `EXPIRED_MAX` deadlines at or before the command's timestamp.
    pub(super) fn expire(&mut self, context: &mut Context<'_>) -> Reply {
        let due: Vec<Due> = self
            .deadlines
            .due(context.at)
            .take(EXPIRED_MAX)
            .cloned()
            .collect();
        let mut late: BTreeMap<RoomName, Vec<Identity>> = BTreeMap::new();
        let mut rooms = 0;
        let mut participants = 0;
        for due in due {
            if self.keep_for_unreachable_region(context.at, &due) {
                continue;
            }
            match due {
                Due::Participant(room, identity) => late.entry(room).or_default().push(identity),
                Due::Room(room) => {
                    self.close_room(context, &room, LeaveReason::RoomClosed);
                    rooms += 1;
                }
                Due::Dispatch(room, _) => _ = context.to_schedule.insert(room),
                Due::Operation(id) => self.end_operation(&id),
                Due::Entry(key) => self.end_entry(&key),
                Due::Tombstone(subject) => self.end_tombstone(&subject),
                Due::Revocation(key) => self.end_revocation(key),
                Due::Hold(room) => context.expired_holds.push(room),
            }
        }
        // Skip rooms that the loop above has closed. A room can expire while agents are still in
        // it.
        late.retain(|room, _| self.rooms.contains_key(room));
        for (room, identities) in late {
            participants += identities.len() as u32;
            let (homeless, inactive): (Vec<_>, Vec<_>) =
                identities.into_iter().partition(|identity| {
                    self.present(&room, identity)
                        .is_ok_and(|(_, one)| self.awaits_home(one))
                });
            let mut edit = self.edit(&room, context.at);
            for (identities, reason) in [
                (homeless, LeaveReason::ConnectionTimeout),
                (inactive, LeaveReason::JoinFailure),
            ] {
                if !identities.is_empty() {
                    edit.remove_all(&identities, reason);
                }
            }
            edit.finish(context);
        }
        Reply {
            version: Version(0),
            outcome: Outcome::Expired {
                rooms,
                participants,
            },
        }
    }
}
