//! Invariants I2, I15: the cluster never drops a participant that is connected or within its
//! reconnect grace period. Clients see a participant leave only after the departure is committed
//! through Raft.

use std::collections::BTreeSet;

use flotilla_model::event::{Event, RoomEvent};
use flotilla_model::id::ParticipantSid;
use flotilla_model::participant::LeaveReason;

use super::Invariant;
use crate::observer::{Context, Fact};
use crate::time::secs;

/// Minimum time for which a client must be disconnected before the cluster may remove it. A session
/// without media times out after 5 s, so this value is slightly lower.
const GRACE_MIN: u64 = secs(4);

/// Checks that a participant is removed only on request or after its grace period.
#[derive(Default)]
pub struct Presence {
    left: BTreeSet<ParticipantSid>,
    willing: BTreeSet<ParticipantSid>,
    seen: u64,
}

impl Invariant for Presence {
    fn name(&self) -> &'static str {
        "presence"
    }

    fn observe(&mut self, _context: &Context, fact: &Fact<'_>) -> Result<(), String> {
        match fact {
            Fact::Applied { advance, .. } if advance.entry.index > self.seen => {
                self.seen = advance.entry.index;
                for event in advance.changes.iter().flat_map(|change| &change.events) {
                    if let Event::Room {
                        change: RoomEvent::ParticipantLeft { participant, .. },
                        ..
                    } = event
                    {
                        self.left.insert(participant.sid.clone());
                    }
                }
            }
            Fact::Leaves { sid, .. } => {
                self.willing.insert((*sid).clone());
            }
            Fact::LeftInLog {
                client,
                sid,
                reason,
                outage,
            } => {
                let is_requested = matches!(
                    reason,
                    LeaveReason::ClientInitiated
                        | LeaveReason::DuplicateIdentity
                        | LeaveReason::ParticipantRemoved
                        | LeaveReason::RoomDeleted
                );
                let too_soon = outage.is_none_or(|outage| outage < GRACE_MIN);
                if !is_requested && too_soon && !self.willing.contains(*sid) {
                    let outage = outage.unwrap_or(0) / 1000;
                    return Err(format!(
                        "client {client} was dropped ({reason:?}) after an outage of {outage} ms"
                    ));
                }
            }
            Fact::SeenLeaving { client, sid } if !self.left.contains(*sid) => {
                return Err(format!(
                    "client {client} sees {sid} leave, but the log has no such departure"
                ));
            }
            _ => {}
        }
        Ok(())
    }
}
