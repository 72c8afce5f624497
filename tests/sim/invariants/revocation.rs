//! Invariant I8: no join succeeds with a revoked token, even after a leader change or restart.
//! Nodes stop sending to a removed participant within a bounded time.

use std::collections::BTreeMap;

use flotilla_model::command::{Command, LoggedCommand};
use flotilla_model::event::{Event, RoomEvent};
use flotilla_model::id::{Identity, ParticipantSid, RoomName, UnixMillis};

use super::Invariant;
use crate::observer::{Context, Fact, Packet};
use crate::time::{Time, secs};

/// Maximum time for which a node may keep sending to a removed participant. A node that reaches
/// every node except the leader can miss the removal for this long.
const REMOVAL_DELAY_MAX: u64 = secs(13);

/// Checks that no join uses a revoked token, and that nodes stop sending to removed participants.
#[derive(Default)]
pub struct Revocation {
    revoked: BTreeMap<(RoomName, Identity), UnixMillis>,
    removed: BTreeMap<ParticipantSid, Time>,
    seen: u64,
}

impl Revocation {
    fn apply(&mut self, context: &Context, fact: &Fact<'_>) -> Result<(), String> {
        let Fact::Applied { advance, .. } = fact else {
            return Ok(());
        };
        for (LoggedCommand { command, .. }, (_, result)) in
            advance.entry.commands.iter().zip(&advance.outcomes)
        {
            match command {
                Command::Leave {
                    room,
                    identity,
                    revoke_before: Some(before),
                    ..
                } => {
                    let key = (room.clone(), identity.clone());
                    let known = self.revoked.entry(key).or_default();
                    if result.is_ok() {
                        *known = (*known).max(*before);
                    }
                }
                Command::Join(join) if result.is_ok() => {
                    let key = (join.room.clone(), join.identity.clone());
                    if self
                        .revoked
                        .get(&key)
                        .is_some_and(|before| join.token_issued_at < *before)
                    {
                        return Err(format!("{} joined with a revoked token", join.sid));
                    }
                }
                _ => {}
            }
        }
        for event in advance.changes.iter().flat_map(|change| &change.events) {
            if let Event::Room {
                change: RoomEvent::ParticipantLeft { participant, .. },
                ..
            } = event
            {
                self.removed.insert(participant.sid.clone(), context.now);
            }
        }
        Ok(())
    }
}

impl Invariant for Revocation {
    fn name(&self) -> &'static str {
        "revocation"
    }

    fn observe(&mut self, context: &Context, fact: &Fact<'_>) -> Result<(), String> {
        match fact {
            Fact::Applied { advance, .. } => {
                if advance.entry.index > self.seen {
                    self.seen = advance.entry.index;
                    return self.apply(context, fact);
                }
                Ok(())
            }
            Fact::Sent(Packet {
                node, subscriber, ..
            }) => match self.removed.get(*subscriber) {
                Some(since) if context.now - *since > REMOVAL_DELAY_MAX => Err(format!(
                    "node {node} sends to {subscriber}, which left {} s ago",
                    (context.now - *since) / 1_000_000
                )),
                _ => Ok(()),
            },
            _ => Ok(()),
        }
    }
}
