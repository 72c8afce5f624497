//! Invariant I4: a room's epochs never decrease, and a participant's epochs strictly increase. Each
//! epoch therefore identifies one owner.

use std::collections::BTreeMap;

use flotilla_model::event::{Event, RoomEvent};
use flotilla_model::id::{Epoch, ParticipantSid, RoomName};

use super::Invariant;
use crate::observer::{Context, Fact};

/// Tracks the highest epoch of each room and participant.
#[derive(Default)]
pub struct SingleOwner {
    rooms: BTreeMap<RoomName, Epoch>,
    participants: BTreeMap<ParticipantSid, Epoch>,
    seen: u64,
}

impl Invariant for SingleOwner {
    fn name(&self) -> &'static str {
        "one-owner"
    }

    fn observe(&mut self, _context: &Context, fact: &Fact<'_>) -> Result<(), String> {
        let Fact::Applied { advance, .. } = fact else {
            return Ok(());
        };
        if advance.entry.index <= self.seen {
            return Ok(());
        }
        self.seen = advance.entry.index;
        for event in advance.changes.iter().flat_map(|change| &change.events) {
            let Event::Room { room, change, .. } = event else {
                continue;
            };
            let (RoomEvent::ParticipantJoined(of)
            | RoomEvent::ParticipantMoved {
                participant: of, ..
            }) = change
            else {
                continue;
            };
            let highest = self.rooms.entry(room.clone()).or_default();
            let own = self.participants.get(&of.sid);
            if of.epoch < *highest || own.is_some_and(|own| *own >= of.epoch) {
                return Err(format!(
                    "{} has epoch {} after {own:?}, {highest} in {room}",
                    of.sid, of.epoch
                ));
            }
            self.participants.insert(of.sid.clone(), of.epoch);
            *highest = of.epoch;
        }
        Ok(())
    }
}
