//! The request deduplication cache, which makes each command apply at most once.
//!
//! If a command's outcome is unknown, the proposer retries it with the same request id.
//! [`crate::apply`] answers the retry from this cache. The cache does not store the room,
//! participant or track of a reply. That record is read from the current state, and may have
//! changed since the first reply.

use minicbor::{Decode, Decoder, Encode, Encoder, decode, encode};

use crate::command::{Outcome, Rejection, Reply};
use crate::id::{RequestId, Revision, UnixMillis, Version};
use crate::limit::{REQUEST_AGE_MAX_MS, REQUESTS_MAX};
use crate::map::Map;

/// Maximum number of cache entries evicted per command, to bound latency. Each command adds one
/// entry, so the value must exceed 1 for the cache to shrink.
const EVICTIONS_MAX: usize = 16;

/// For how long a proposer's retry is still recognised after the log's time has jumped.
const RETRY_MS: u64 = 60_000;

/// The compact form of a command's result in the deduplication cache.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub enum CachedReply {
    /// The command was refused.
    #[n(0)]
    Refused(#[n(0)] Rejection),
    /// The command succeeded.
    #[n(1)]
    Done {
        /// The room's version after the command.
        #[n(0)]
        version: Version,
        /// Kind of the reply's payload.
        #[n(1)]
        kind: OutcomeKind,
    },
}

/// An [`Outcome`] without its room, participant or track.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode, Debug)]
pub enum OutcomeKind {
    /// No payload.
    #[n(0)]
    Nothing,
    /// The reply contained a room.
    #[n(1)]
    Room,
    /// The reply contained a room and the participant that joined it.
    #[n(2)]
    Joined,
    /// The reply contained a participant.
    #[n(3)]
    Participant,
    /// The reply contained a track.
    #[n(4)]
    Track,
    /// Numbers of rooms and participants that expired.
    #[n(5)]
    Expired {
        /// Number of empty rooms that timed out and were closed.
        #[n(0)]
        rooms: u32,
        /// Number of participants removed because their deadline passed.
        #[n(1)]
        participants: u32,
    },
}

impl CachedReply {
    /// Converts a result to its cached form.
    #[must_use]
    pub fn of(result: &Result<Reply, Rejection>) -> Self {
        let reply = match result {
            Ok(reply) => reply,
            Err(rejection) => return Self::Refused(rejection.clone()),
        };
        let kind = match &reply.outcome {
            Outcome::Done => OutcomeKind::Nothing,
            Outcome::Room(_) => OutcomeKind::Room,
            Outcome::Joined { .. } => OutcomeKind::Joined,
            Outcome::Participant(_) => OutcomeKind::Participant,
            Outcome::Track(_) => OutcomeKind::Track,
            Outcome::Expired {
                rooms,
                participants,
            } => OutcomeKind::Expired {
                rooms: *rooms,
                participants: *participants,
            },
        };
        Self::Done {
            version: reply.version,
            kind,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
struct Record {
    #[n(0)]
    revision: Revision,
    #[n(1)]
    id: RequestId,
    #[n(2)]
    at: UnixMillis,
    #[n(3)]
    cached: CachedReply,
}

/// Recently applied requests, bounded by age and count.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Requests {
    revisions: Map<RequestId, Revision>,
    records: Map<Revision, Record>,
}

impl Requests {
    /// Returns the cached reply to a request, if any.
    #[must_use]
    pub fn cached(&self, id: RequestId) -> Option<&CachedReply> {
        let record = self.records.get(self.revisions.get(&id)?)?;
        Some(&record.cached)
    }

    /// Keeps the newest replies for [`RETRY_MS`] more, if a step of the clock to `at` would expire them sooner.
    pub(crate) fn survive_step(&mut self, at: UnixMillis) {
        let oldest_kept = UnixMillis(at.0.saturating_sub(REQUEST_AGE_MAX_MS - RETRY_MS));
        let newest = self.records.get_max().map(|(_, record)| record.at);
        let Some(newest) = newest.filter(|newest| *newest < oldest_kept) else {
            return;
        };
        let before = self.records.clone();
        for (revision, record) in before
            .iter()
            .rev()
            .take_while(|(_, one)| one.at.after(RETRY_MS) >= newest)
        {
            self.records.insert(
                *revision,
                Record {
                    at: oldest_kept,
                    ..record.clone()
                },
            );
        }
    }

    /// Caches a reply and evicts old replies. `revision` must increase, and `id` must be new.
    pub fn record(
        &mut self,
        revision: Revision,
        id: RequestId,
        at: UnixMillis,
        cached: CachedReply,
    ) {
        self.insert(Record {
            revision,
            id,
            at,
            cached,
        });
        for _ in 0..EVICTIONS_MAX {
            let Some((_, oldest)) = self.records.get_min() else {
                return;
            };
            let too_old = oldest.at.0.saturating_add(REQUEST_AGE_MAX_MS) < at.0;
            if self.records.len() <= REQUESTS_MAX && !too_old {
                return;
            }
            let revision = oldest.revision;
            let id = oldest.id;
            self.records.remove(&revision);
            self.revisions.remove(&id);
        }
    }

    /// Returns the number of cached requests.
    #[must_use]
    pub fn len(&self) -> usize {
        self.records.len()
    }

    /// Whether the cache is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    fn insert(&mut self, record: Record) {
        self.revisions.insert(record.id, record.revision);
        self.records.insert(record.revision, record);
    }
}

impl<C> Encode<C> for Requests {
    fn encode<W: encode::Write>(
        &self,
        encoder: &mut Encoder<W>,
        _: &mut C,
    ) -> Result<(), encode::Error<W::Error>> {
        encoder.array(self.len() as u64)?;
        self.records
            .values()
            .try_for_each(|record| encoder.encode(record)?.ok())
    }
}

impl<C> Decode<'_, C> for Requests {
    fn decode(decoder: &mut Decoder<'_>, _: &mut C) -> Result<Self, decode::Error> {
        let mut requests = Self::default();
        for record in decoder.array_iter()? {
            requests.insert(record?);
        }
        Ok(requests)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(requests: &mut Requests, number: u64, at: u64) {
        let cached = CachedReply::Refused(Rejection::RoomNotFound);
        let id = RequestId(u128::from(number).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060));
        requests.record(Revision(number), id, UnixMillis(at), cached);
    }

    #[test]
    fn request_deduplication_cache_evicts_entries_beyond_its_capacity_or_maximum_age() {
        let mut requests = Requests::default();
        for number in 1..=REQUESTS_MAX as u64 + 100 {
            record(&mut requests, number, 1000);
        }
        assert_eq!(requests.len(), REQUESTS_MAX);
        let (first, _) = requests.records.get_min().expect("is not empty");
        assert_eq!(*first, Revision(101));

        let later = 1001 + REQUEST_AGE_MAX_MS;
        for number in 0..REQUESTS_MAX as u64 / 8 {
            record(&mut requests, 200_000 + number, later);
        }
        assert!(requests.records.values().all(|record| record.at.0 == later));
        assert_eq!(requests.revisions.len(), requests.records.len());
    }

    #[test]
    fn step_of_the_clock_keeps_the_last_minutes_replies_for_one_more() {
        let mut requests = Requests::default();
        let mut add = |number, at| {
            requests.survive_step(UnixMillis(at));
            record(&mut requests, number, at);
            requests
                .records
                .keys()
                .map(|revision| revision.0)
                .collect::<Vec<_>>()
        };
        add(1, 0);
        add(2, 100_000);
        assert_eq!(add(3, 9_000_000), [2, 3]);
        assert_eq!(add(4, 9_000_000 + RETRY_MS), [2, 3, 4]);
        assert_eq!(add(5, 9_000_001 + RETRY_MS), [3, 4, 5]);
    }

    #[test]
    fn request_cache_round_trips_through_cbor() {
        let mut requests = Requests::default();
        for number in 1..100 {
            record(&mut requests, number, 1000);
        }
        let bytes = minicbor::to_vec(&requests).expect("encodes");
        let decoded: Requests = minicbor::decode(&bytes).expect("decodes");
        assert_eq!(decoded, requests);
    }
}
