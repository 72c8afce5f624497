//! Handles expired deadlines, using the leader's timestamp on the command.

use std::collections::BTreeMap;

use super::{Context, State};
use crate::command::{Outcome, Reply};
use crate::deadline::Due;
use crate::id::{Identity, RoomName, Version};
use crate::limit::EXPIRED_MAX;
use crate::participant::LeaveReason;

impl State {
    /// Moves the joins that lie ahead to the command's timestamp. Otherwise a takeover would take new messages
    /// for ones from before the join, and replay none of them.
    pub(super) fn step_clock_back(&mut self, context: &mut Context<'_>) -> Reply {
        let at = context.at;
        for (name, room) in &self.rooms.clone() {
            for one in room.participants.values().filter(|one| one.joined_at > at) {
                let mut edit = self.edit(name, at);
                edit.participant_unversioned(&one.identity, |one| one.joined_at = at);
                edit.finish(context);
            }
        }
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
