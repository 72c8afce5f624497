//! Invariant I11: reliable data messages reach every participant in order and without gaps, across
//! takeovers. That includes those of hidden participants and of the server API.
//!
//! The guarantee has three limits, which the check allows:
//!
//! - Nodes buffer messages for a disconnected client for only twenty seconds.
//! - A sender's paused or new home may deliver an old message to a client that has just joined.
//! - A message is lost if all nodes that hold it crash, or some crash while the others are cut off from the majority.
//!   That takes two nodes, or one if there was no quorum when it was sent. It is also lost if at least two nodes hold
//!   it, and all are cut off and declared lost.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::event::{Event, RoomEvent};
use flotilla_model::id::{ParticipantSid, Revision};

use super::Invariant;
use crate::backend::label_of;
use crate::client::Phase;
use crate::observer::{Context, Fact};
use crate::time::{Time, ms, secs};
use crate::world::World;

/// Time after a join during which a client may receive messages from before the join.
const JOIN_WINDOW: u64 = secs(5);
/// Maximum delay before the simulator's periodic check detects a loss of quorum.
const QUORUM_SAMPLE_AGE: u64 = ms(500);

/// Checks that clients receive each reliable data message exactly once and in order.
#[derive(Default)]
pub struct ExactlyOnce {
    joined: BTreeMap<ParticipantSid, Time>,
    /// The revision of the replicated state at which each participant joined, and when a node first applied it.
    listed: BTreeMap<ParticipantSid, (Revision, Time)>,
    homes: BTreeMap<ParticipantSid, u64>,
    messages: BTreeMap<(ParticipantSid, u32), Copies>,
}

/// Tracks which nodes have a copy of one data message.
#[derive(Default)]
struct Copies {
    /// Nodes that received the message and have not restarted since.
    holders: BTreeSet<u64>,
    /// Whether the message was sufficiently replicated, which means that two nodes received it.
    /// Also true if the cluster had no quorum when the message was sent.
    enough: bool,
    /// When a node last crashed with its copy.
    crashed_at: Option<Time>,
    /// Holders that the log has declared lost since they received the message.
    declared_lost: BTreeSet<u64>,
    /// Whether all holders, and at least two, were once cut off and declared lost.
    have_failed_together: bool,
    sent: Time,
    /// The state revision that the sender's home had applied when it forwarded the message to other
    /// nodes.
    revision: Revision,
}

impl Copies {
    fn add(&mut self, node: u64) {
        self.holders.insert(node);
        self.enough |= self.holders.len() >= 2;
    }

    /// With four nodes or more, a home and its standby can both be on the side without a quorum.
    /// The others then stop waiting for the message, so a copy that arrives later is too late.
    fn note_declared_lost(&mut self, context: &Context, node: u64) {
        if self.holders.contains(&node) {
            self.declared_lost.insert(node);
            self.have_failed_together |= self.holders.len() >= 2
                && self.declared_lost == self.holders
                && self.were_all_isolated(context, context.now);
        }
    }

    /// Whether each holder was cut off from the majority at `since`, or later.
    fn were_all_isolated(&self, context: &Context, since: Time) -> bool {
        self.holders.iter().all(|node| {
            context.last_isolated[*node as usize].is_some_and(|at| at + QUORUM_SAMPLE_AGE >= since)
        })
    }

    fn is_cut_off(&self, context: &Context) -> bool {
        self.have_failed_together
            || self.enough
                && self
                    .crashed_at
                    .is_some_and(|at| self.were_all_isolated(context, at))
    }

    fn is_gone(&self) -> bool {
        self.enough && self.holders.is_empty()
    }
}

impl ExactlyOnce {
    fn note(&mut self, context: &Context, fact: &Fact<'_>) {
        match fact {
            Fact::Joined { sid, .. } => {
                self.joined.insert((*sid).clone(), context.now);
            }
            Fact::Applied { advance, .. } => {
                for change in &advance.changes {
                    for sid in change.events.iter().filter_map(joiner) {
                        self.listed
                            .entry(sid)
                            .or_insert((change.revision, context.now));
                    }
                }
            }
            Fact::Serves { node, sid, .. } => {
                self.homes.insert((*sid).clone(), *node);
            }
            Fact::SentData { sid, sequence, .. } => {
                let message = ((*sid).clone(), *sequence);
                let copies = self.messages.entry(message).or_default();
                copies.enough |= !context.had_quorum_for(QUORUM_SAMPLE_AGE);
                copies.sent = context.now;
                if let Some(home) = self.homes.get(*sid) {
                    copies.add(*home);
                }
            }
            Fact::NodeReceivedData { node, from, data } => {
                let Some((sender, sequence, _)) = label_of(&data.payload) else {
                    return;
                };
                let copies = self.messages.entry((sender, sequence)).or_default();
                copies.add(*from);
                copies.add(*node);
                if data.only.is_empty() {
                    copies.revision = Revision(data.revision);
                }
            }
            Fact::DeclaredLost { node, .. } => {
                for copies in self.messages.values_mut() {
                    copies.note_declared_lost(context, *node);
                }
            }
            // Discard the node's message copies when its process exits. Repeat this at startup,
            // because messages sent during the downtime never arrived.
            Fact::Ended { node, .. } | Fact::Started { node, .. } => {
                for copies in self.messages.values_mut() {
                    if copies.holders.remove(node) {
                        copies.crashed_at = Some(context.now);
                    }
                }
            }
            _ => {}
        }
    }

    /// Returns whether the receiver may miss a message: either all nodes with a copy crashed, or
    /// the message predates the receiver's join.
    fn is_excused(&self, own: &ParticipantSid, sender: &ParticipantSid, sequence: u32) -> bool {
        let Some(copies) = self.messages.get(&(sender.clone(), sequence)) else {
            return false;
        };
        copies.is_gone() || self.joined.get(own).is_some_and(|at| copies.sent < *at)
    }

    /// Returns true if participant `own` must receive the data message. That requires two
    /// conditions. The sender's home knew of `own` when it sent the message, and some node still
    /// stores the message.
    fn is_owed(&self, own: &ParticipantSid, sender: &ParticipantSid, sequence: u32) -> bool {
        let copies = self.messages.get(&(sender.clone(), sequence));
        copies
            .zip(self.listed.get(own))
            .is_some_and(|(copies, (listed, at))| {
                // A new home forwards old messages again, under its own revision.
                copies.revision >= *listed && copies.sent + secs(1) >= *at && !copies.is_gone()
            })
    }
}

fn joiner(event: &Event) -> Option<ParticipantSid> {
    match event {
        Event::Room {
            change: RoomEvent::ParticipantJoined(participant),
            ..
        } => Some(participant.sid.clone()),
        _ => None,
    }
}

impl Invariant for ExactlyOnce {
    fn name(&self) -> &'static str {
        "data-once"
    }

    fn observe(&mut self, context: &Context, fact: &Fact<'_>) -> Result<(), String> {
        self.note(context, fact);
        let Fact::Received {
            client,
            own,
            sender,
            sequence,
            last,
            away,
        } = fact
        else {
            return Ok(());
        };
        let is_new = self
            .joined
            .get(*own)
            .is_none_or(|at| context.now - *at < JOIN_WINDOW);
        // Nodes cache messages for 20 s, so a client may miss some after a longer outage. The
        // threshold is 18 s, because a client notices an outage only after a delay.
        let was_away = *away >= secs(18);
        // A message from before the join, which a new home has repeated, promises none of those after it.
        let is_first = last.is_none_or(|last| {
            let copies = self.messages.get(&((*sender).clone(), last));
            copies
                .zip(self.joined.get(*own))
                .is_some_and(|(copies, at)| copies.sent < *at)
        });
        let last = last.unwrap_or(0);
        let is_lost = |missing| {
            if self
                .messages
                .get(&((*sender).clone(), missing))
                .is_some_and(|copies| copies.is_cut_off(context))
            {
                false
            } else if is_new || is_first {
                self.is_owed(own, sender, missing)
            } else {
                !self.is_excused(own, sender, missing)
            }
        };
        if was_away || !(last + 1..*sequence).any(is_lost) {
            return Ok(());
        }
        Err(format!(
            "client {client} got message {sequence} of {sender} after {last}"
        ))
    }

    fn end(&mut self, world: &World) -> Result<(), String> {
        let present = || {
            world
                .clients
                .iter()
                .filter(|client| matches!(client.phase, Phase::In(..)))
        };
        for receiver in present() {
            for sender in present().filter(|other| other.room == receiver.room) {
                let (Some(sid), Some((last, _))) = (&sender.sid, sender.sent.last()) else {
                    continue;
                };
                match receiver.received.get(sid) {
                    Some(got) if got + 2 < *last => {
                        return Err(format!(
                            "client {} has {got} of {last} messages of client {}",
                            receiver.number, sender.number
                        ));
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cut_that_has_healed_excuses_no_loss() {
        let at = |seconds| Time(secs(seconds));
        // When node 2 was last cut off. The message is sent at 1 s, and its other copy is lost at 9 s.
        for (isolated, is_excused) in [(None, false), (Some(5), false), (Some(9), true)] {
            let mut context = Context {
                now: at(9),
                ..Context::default()
            };
            context.last_isolated[1] = Some(at(9));
            context.last_isolated[2] = isolated.map(at);
            let copies = |holders: &[u64]| Copies {
                holders: holders.iter().copied().collect(),
                enough: true,
                sent: at(1),
                ..Copies::default()
            };
            let crashed = Copies {
                crashed_at: Some(at(9)),
                ..copies(&[2])
            };
            assert_eq!(crashed.is_cut_off(&context), is_excused);
            let mut lost = copies(&[1, 2]);
            lost.note_declared_lost(&context, 1);
            lost.note_declared_lost(&context, 2);
            assert_eq!(lost.is_cut_off(&context), is_excused);
        }
    }
}
