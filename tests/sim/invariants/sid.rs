//! Invariant: a client that resumes keeps its sid. The server may ask it to rejoin only after a
//! long outage or a loss of quorum.

use std::collections::BTreeSet;

use flotilla_model::event::{Event, RoomEvent};
use flotilla_model::id::ParticipantSid;

use super::Invariant;
use crate::observer::{Context, Fact};
use crate::time::secs;

/// Forcing a client to rejoin is a violation only if the cluster has had a quorum for this long.
const QUORUM_DURATION_MIN: u64 = secs(25);
/// A resume must succeed after an outage shorter than this.
const RESUMABLE_OUTAGE: u64 = secs(15);

/// Checks that a resuming client keeps its participant sid. Participants that have left the room
/// are exempt; [`super::presence`] checks those.
#[derive(Default)]
pub struct Stable(BTreeSet<ParticipantSid>);

impl Invariant for Stable {
    fn name(&self) -> &'static str {
        "sid-stable"
    }

    fn observe(&mut self, context: &Context, fact: &Fact<'_>) -> Result<(), String> {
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
                ..
            } => Err(format!("client {client} resumed {before} and is {sid} now")),
            Fact::RejoinRequested {
                client,
                sid,
                disconnected_since,
            } => {
                let away = disconnected_since.map_or(0, |since| context.now - since);
                if context.had_quorum_for(QUORUM_DURATION_MIN)
                    && away < RESUMABLE_OUTAGE
                    && !self.0.contains(*sid)
                {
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
