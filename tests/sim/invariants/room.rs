//! Invariant I16: at most one room per name is open, and no room closes while it has participants.
//! Source: LiveKit #4316, #3317.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::command::{Command, LoggedCommand};
use flotilla_model::event::{Event, RoomEvent};
use flotilla_model::id::{ParticipantSid, RoomName, RoomSid};

use super::Invariant;
use crate::observer::{Context, Fact};

/// Tracks open rooms and their participants.
#[derive(Default)]
pub struct SingleRoom {
    open: BTreeMap<RoomName, (RoomSid, BTreeSet<ParticipantSid>)>,
    seen: u64,
}

impl Invariant for SingleRoom {
    fn name(&self) -> &'static str {
        "one-room"
    }

    fn observe(&mut self, _context: &Context, fact: &Fact<'_>) -> Result<(), String> {
        let Fact::Applied { advance, .. } = fact else {
            return Ok(());
        };
        if advance.entry.index <= self.seen {
            return Ok(());
        }
        self.seen = advance.entry.index;
        let commands = advance.entry.commands.iter();
        for (LoggedCommand { command, .. }, change) in commands.zip(&advance.changes) {
            for event in &change.events {
                let Event::Room { room, change, .. } = event else {
                    continue;
                };
                match change {
                    RoomEvent::Created(created) => {
                        let new = (created.sid.clone(), BTreeSet::new());
                        if let Some((old, _)) = self.open.insert(room.clone(), new) {
                            return Err(format!("{room} is created while {old} is open"));
                        }
                    }
                    RoomEvent::ParticipantJoined(joined) => {
                        if let Some((_, participants)) = self.open.get_mut(room) {
                            participants.insert(joined.sid.clone());
                        }
                    }
                    RoomEvent::ParticipantLeft { participant, .. } => {
                        if let Some((_, participants)) = self.open.get_mut(room) {
                            participants.remove(&participant.sid);
                        }
                        // Treat a removal by `DeleteRoom` as a violation, because the simulated
                        // workload never deletes rooms.
                        if matches!(command, Command::DeleteRoom { .. }) {
                            return Err(format!(
                                "{room} was closed with participant {}",
                                participant.sid
                            ));
                        }
                    }
                    RoomEvent::Closed(_) => {
                        if let Some((_, participants)) = self.open.remove(room)
                            && !participants.is_empty()
                        {
                            return Err(format!(
                                "{room} was closed with {} participants",
                                participants.len()
                            ));
                        }
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }
}
