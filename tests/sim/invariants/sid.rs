//! A client that resumes keeps its sid. The server requests a rejoin only after a long outage or a
//! loss of quorum.

use std::collections::BTreeSet;

use flotilla_model::event::{Event, RoomEvent};
use flotilla_model::id::ParticipantSid;

use super::Invariant;
use crate::time::secs;
use crate::witness::{Fact, Scene};

/// Time for which a quorum must have been available before this invariant applies.
const DECIDED: u64 = secs(25);
/// A resume must succeed after an outage shorter than this.
const AWAY: u64 = secs(15);

/// Checks that resumes keep their sid. Exempts departed participants, which [`super::presence`]
/// checks.
#[derive(Default)]
pub struct Stable(BTreeSet<ParticipantSid>);

impl Invariant for Stable {
    fn name(&self) -> &'static str {
        "sid-stable"
    }

    fn see(&mut self, scene: &Scene, fact: &Fact<'_>) -> Result<(), String> {
        match fact {
            Fact::Applied { advance, .. } => {
                for event in advance.changes.iter().flat_map(|change| &change.events) {
                    if let Event::Room {
                        change: RoomEvent::ParticipantLeft { participant, .. },
                        ..
                    } = event
                    {
                        self.0.insert(participant.sid.clone());
                    }
                }
                Ok(())
            }
            Fact::Joined {
                client,
                sid,
                instead_of: Some(before),
            } => Err(format!("client {client} resumed {before} and is {sid} now")),
            Fact::ToldToRejoin {
                client,
                sid,
                unwell_since,
            } => {
                let away = unwell_since.map_or(0, |since| scene.now - since);
                if scene.had_quorum_for(DECIDED) && away < AWAY && !self.0.contains(*sid) {
                    return Err(format!(
                        "client {client} ({sid}) was asked to rejoin after {} ms",
                        away / 1000
                    ));
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
