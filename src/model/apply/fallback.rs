//! Stores a participant's fallback from UDP, so that any node applies it to a resume or a new join.

use minicbor::{Decode, Encode};

use super::{Context, State, done};
use crate::command::{Join, Rejection, Reply};
use crate::encoding::adapter;
use crate::id::{Identity, RoomName, UnixMillis};
use crate::limit::{FALLBACK_MS, FALLBACKS_MAX};
use crate::map::Map;
use crate::media::CandidateProtocol;
use crate::project::heaviest;

/// Protocols and their expiry times. An expired entry stays until a new entry evicts it.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub(super) struct Fallbacks(
    #[cbor(n(0), with = "adapter")] Map<(RoomName, Identity), (CandidateProtocol, UnixMillis)>,
);

impl State {
    pub(super) fn set_candidate_protocol(
        &mut self,
        context: &mut Context<'_>,
        room: &RoomName,
        identity: &Identity,
        protocol: CandidateProtocol,
    ) -> Result<Reply, Rejection> {
        self.present(room, identity)?;
        let fallback = (protocol != CandidateProtocol::Udp).then_some(protocol);
        let Fallbacks(recent) = self.fallbacks.get_or_insert_default();
        let key = (room.clone(), identity.clone());
        recent.remove(&key);
        if fallback.is_some() {
            if recent.len() >= FALLBACKS_MAX {
                let heaviest = heaviest(recent.keys().map(|(room, _)| (room.project(), 1)));
                let heaviest = heaviest.unwrap_or_default();
                let own = recent.iter().filter(|((room, _), _)| room.is_in(&heaviest));
                let oldest = own.min_by_key(|(_, (_, until))| *until);
                if let Some(oldest) = oldest.map(|(key, _)| key.clone()) {
                    recent.remove(&oldest);
                }
            }
            recent.insert(key, (protocol, context.at.after(FALLBACK_MS)));
        }
        let mut edit = self.edit(room, context.at);
        edit.participant_unversioned(identity, |participant| {
            participant.client.fallback = fallback;
        });
        Ok(done(edit.finish(context)))
    }

    /// Returns each participant with a fallback, and when it has got it.
    pub(super) fn fallbacks(&self) -> impl Iterator<Item = (&RoomName, &Identity, UnixMillis)> {
        let all = self.fallbacks.iter().flat_map(|Fallbacks(recent)| recent);
        all.map(|((room, identity), (_, until))| {
            (
                room,
                identity,
                UnixMillis(until.0.saturating_sub(FALLBACK_MS)),
            )
        })
    }

    pub(super) fn forget_fallbacks(&mut self, is_named: impl Fn(&RoomName, &Identity) -> bool) {
        if let Some(Fallbacks(recent)) = &mut self.fallbacks {
            for key in recent.clone().keys().filter(|key| is_named(&key.0, &key.1)) {
                recent.remove(key);
            }
        }
    }

    /// Returns the fallback that applies to a join at time `at`.
    pub(super) fn fallback_for(&self, join: &Join, at: UnixMillis) -> Option<CandidateProtocol> {
        let Fallbacks(recent) = self.fallbacks.as_ref()?;
        let (protocol, until) = recent.get(&(join.room.clone(), join.identity.clone()))?;
        (at < *until).then_some(*protocol)
    }
}
