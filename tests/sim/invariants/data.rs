//! I11: numbered messages of a sender reach everybody who was there, without a gap and in order, whatever
//! becomes of homes on the way.
//!
//! Four limits of the promise are left out:
//!
//! - Nodes keep messages for twenty seconds for clients that are away.
//! - A former home that slept may hand on a message late, to a client that has just joined.
//! - A way between nodes that was cut until a moment ago can leave a gap.
//! - A message is gone with the processes of all nodes that had it: two at least, or one if no majority ran when it was sent.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::event::{Event, RoomEvent};
use flotilla_model::id::{ParticipantSid, Revision};

use super::Invariant;
use crate::client::Phase;
use crate::time::{Time, ms, secs};
use crate::witness::{Fact, Scene};
use crate::world::World;

/// Whoever joined so recently may get something older first.
const JOINED: u64 = secs(5);
/// For so long messages are kept for those who move, and somewhat longer they are on their way.
const KEPT: u64 = secs(25);

/// A majority that was seen so long ago may have ended.
const SEEN: u64 = ms(500);

/// Looks at what clients get.
#[derive(Default)]
pub struct ExactlyOnce {
    joined: BTreeMap<ParticipantSid, Time>,
    /// The state that first had each participant.
    listed: BTreeMap<ParticipantSid, Revision>,
    homes: BTreeMap<ParticipantSid, u64>,
    messages: BTreeMap<(ParticipantSid, u32), Copies>,
}

/// Who has a message.
#[derive(Default)]
struct Copies {
    /// Nodes whose processes have had it since they started.
    holders: BTreeSet<u64>,
    /// It was on as many nodes as can be expected.
    enough: bool,
    sent: Time,
    /// The state of the sender's home when it sent the message to other nodes.
    revision: Revision,
}

impl Copies {
    fn add(&mut self, node: u64) {
        self.holders.insert(node);
        self.enough |= self.holders.len() >= 2;
    }

    fn is_gone(&self) -> bool {
        self.enough && self.holders.is_empty()
    }
}

impl ExactlyOnce {
    fn note(&mut self, scene: &Scene, fact: &Fact<'_>) {
        match fact {
            Fact::Joined { sid, .. } => {
                self.joined.insert((*sid).clone(), scene.now);
            }
            Fact::Applied { advance, .. } => {
                for change in &advance.changes {
                    let joined = change.events.iter().filter_map(joiner);
                    self.listed.extend(joined.map(|sid| (sid, change.revision)));
                }
            }
            Fact::Serves { node, sid, .. } => {
                self.homes.insert((*sid).clone(), *node);
            }
            Fact::SentData { sid, sequence, .. } => {
                let message = ((*sid).clone(), *sequence);
                let copies = self.messages.entry(message).or_default();
                copies.enough |= !scene.had_quorum_for(SEEN);
                copies.sent = scene.now;
                if let Some(home) = self.homes.get(*sid) {
                    copies.add(*home);
                }
            }
            Fact::TakesData { node, from, data } if data.sequence != 0 => {
                let message = (ParticipantSid(data.from.clone()), data.sequence);
                let copies = self.messages.entry(message).or_default();
                copies.add(*from);
                copies.add(*node);
                if data.only.is_empty() {
                    copies.revision = Revision(data.revision);
                }
            }
            // What was sent to a home that had gone is not with its next process either.
            Fact::Ended { node, .. } | Fact::Started { node, .. } => {
                for copies in self.messages.values_mut() {
                    copies.holders.remove(node);
                }
            }
            _ => {}
        }
    }

    /// Whether a message need not come: all who had it are gone, or it was sent before the receiver joined.
    fn is_excused(&self, own: &ParticipantSid, sender: &ParticipantSid, sequence: u32) -> bool {
        let Some(copies) = self.messages.get(&(sender.clone(), sequence)) else {
            return false;
        };
        copies.is_gone() || self.joined.get(own).is_some_and(|at| copies.sent < *at)
    }

    /// Whether the sender's home knew of the receiver when it sent a message that a node still has.
    fn is_owed(&self, own: &ParticipantSid, sender: &ParticipantSid, sequence: u32) -> bool {
        let copies = self.messages.get(&(sender.clone(), sequence));
        copies
            .zip(self.listed.get(own))
            .is_some_and(|(copies, listed)| copies.revision >= *listed && !copies.is_gone())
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

    fn see(&mut self, scene: &Scene, fact: &Fact<'_>) -> Result<(), String> {
        self.note(scene, fact);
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
            .is_none_or(|at| scene.now - *at < JOINED);
        let was_cut = scene.last_cut.is_some_and(|at| scene.now - at < KEPT);
        // It may have been told of less than it was away: its client looks several times a second.
        let was_away = *away >= secs(18);
        let (is_first, last) = (last.is_none(), last.unwrap_or(0));
        let is_lost = |missing| {
            if is_new || is_first {
                self.is_owed(own, sender, missing)
            } else {
                !self.is_excused(own, sender, missing)
            }
        };
        if was_cut || was_away || !(last + 1..*sequence).any(is_lost) {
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
