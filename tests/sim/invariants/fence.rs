//! Invariant I5: the epochs of the packets sent to a subscriber never decrease. This applies to
//! both the publisher's epoch and the subscriber's epoch.

use std::collections::BTreeMap;

use flotilla_model::id::{Epoch, ParticipantSid, TrackSid};

use super::Invariant;
use crate::observer::{Context, Fact, Packet};

/// Checks the packets sent to each subscriber: neither the subscriber's epoch nor the publisher's
/// epoch may decrease.
#[derive(Default)]
pub struct EpochOrder {
    own: BTreeMap<ParticipantSid, (Epoch, u64)>,
    tracks: BTreeMap<(ParticipantSid, TrackSid), (Epoch, u64)>,
}

impl Invariant for EpochOrder {
    fn name(&self) -> &'static str {
        "fence"
    }

    fn observe(&mut self, _context: &Context, fact: &Fact<'_>) -> Result<(), String> {
        let Fact::Sent(Packet {
            node,
            subscriber,
            own_epoch,
            track,
            epoch,
            ..
        }) = fact
        else {
            return Ok(());
        };
        if let Some(own) = own_epoch {
            match self.own.get_mut(*subscriber) {
                Some((highest, by)) if own < highest => {
                    return Err(format!(
                        "node {node} sends to {subscriber} under epoch {own} after node {by} did under {highest}"
                    ));
                }
                Some(highest) => *highest = (*own, *node),
                None => {
                    self.own.insert((*subscriber).clone(), (*own, *node));
                }
            }
        }
        let key = ((*subscriber).clone(), (*track).clone());
        let (highest, by) = self.tracks.entry(key).or_insert((*epoch, *node));
        if epoch < highest {
            return Err(format!(
                "node {node} sends {track} of epoch {epoch} to {subscriber} after node {by} sent epoch {highest}"
            ));
        }
        *highest = *epoch;
        *by = *node;
        Ok(())
    }
}
