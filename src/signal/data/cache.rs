//! Two caches that the node keeps for each room. One stores recent data messages for replay. The
//! other stores `SendData` nonces to detect retries.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_model::id::{ParticipantSid, UnixMillis};

use super::DataOut;

/// Maximum bytes of data messages cached for replay to joining participants. The oldest messages
/// are evicted first.
const JOIN_BYTES_MAX: usize = 100_000;
/// Capacity of the cache of data messages that are replayed after a takeover, in bytes per room and
/// node. If it is too small, busy rooms lose messages.
const TAKEOVER_BYTES_MAX: usize = 4 * 1024 * 1024;

/// A cached data message with its timestamps.
#[derive(Clone, Debug)]
pub struct CachedMessage {
    /// The local time at which the message was sent.
    pub at: Instant,
    /// The latest Raft log timestamp that the sender's node knew when the message was sent, or 0 if
    /// unknown.
    pub log_time: UnixMillis,
    /// The data message to replay.
    pub message: Arc<DataOut>,
}

impl CachedMessage {
    /// Returns whether the message was certainly sent before a participant joined. `joined` is the
    /// Raft log timestamp of that join.
    #[must_use]
    pub fn is_before(&self, joined: UnixMillis) -> bool {
        self.log_time.0 != 0 && self.log_time < joined
    }
}

/// A room's recent reliable data messages, for replay after a join or a takeover.
///
/// Deliver replayed messages before newer ones. A session drops a message unless its sequence
/// number is the highest so far from that sender.
#[derive(Clone, Debug)]
pub struct Cache {
    messages: VecDeque<CachedMessage>,
    /// The cached sequence numbers, per origin.
    numbers: BTreeMap<ParticipantSid, BTreeSet<u32>>,
    bytes: usize,
    age_max: Duration,
    bytes_max: usize,
}

impl Cache {
    /// How long data messages stay cached for joining participants. A participant whose join takes
    /// longer than this can miss messages.
    pub const JOIN_AGE_MAX: Duration = Duration::from_secs(10);
    /// How long data messages stay cached for participants that move to another node. Without
    /// a standby, the replay waits for the resume. Some SDKs resume only when a load
    /// balancer ends their old connection, commonly 60 s after their ping timeout.
    pub const TAKEOVER_AGE_MAX: Duration = Duration::from_secs(90);

    /// Creates a cache for replay to joining participants.
    #[must_use]
    pub fn for_joins() -> Self {
        Self::new(Self::JOIN_AGE_MAX, JOIN_BYTES_MAX)
    }

    /// Creates a cache for replay after a takeover. The replay recovers messages that the previous
    /// home had not yet delivered.
    #[must_use]
    pub fn for_takeovers() -> Self {
        Self::new(Self::TAKEOVER_AGE_MAX, TAKEOVER_BYTES_MAX)
    }

    fn new(age_max: Duration, bytes_max: usize) -> Self {
        Self {
            messages: VecDeque::new(),
            numbers: BTreeMap::new(),
            bytes: 0,
            age_max,
            bytes_max,
        }
    }

    /// Caches a message, unless it is a duplicate, is unreliable or has no sequence number.
    pub fn push(&mut self, sent: CachedMessage) {
        let at = sent.at;
        let message = &sent.message;
        if !message.is_replayable() {
            return;
        }
        let numbers = match self.numbers.get_mut(message.origin()) {
            Some(numbers) => numbers,
            None => self.numbers.entry(message.origin().clone()).or_default(),
        };
        if numbers.insert(message.sequence) {
            self.bytes += message.payload.len();
            self.messages.push_back(sent);
            self.expire(at);
        }
    }

    /// Returns the unexpired messages, oldest first.
    pub fn replay(&mut self, now: Instant) -> impl Iterator<Item = &CachedMessage> {
        self.expire(now);
        self.messages.iter()
    }

    /// Returns the cached sequence numbers as contiguous ranges `(sender, first, last)`. Yields at
    /// most `max` ranges per sender, those with the highest numbers.
    pub fn sequence_ranges(&self, max: usize) -> impl Iterator<Item = (&ParticipantSid, u32, u32)> {
        self.numbers.iter().flat_map(move |(sender, numbers)| {
            let mut numbers = numbers.iter().rev().copied().peekable();
            let sequence_ranges = std::iter::from_fn(move || {
                let last = numbers.next()?;
                let mut first = last;
                while let Some(number) = numbers.next_if(|number| number + 1 == first) {
                    first = number;
                }
                Some((sender, first, last))
            });
            sequence_ranges.take(max)
        })
    }

    /// Returns whether a message of this origin is cached.
    #[must_use]
    pub fn has(&self, origin: &ParticipantSid) -> bool {
        self.numbers.contains_key(origin)
    }

    /// Removes the messages that `sender` has numbered.
    pub fn forget(&mut self, sender: &ParticipantSid) {
        if self.numbers.remove(sender).is_some() {
            self.messages.retain(|sent| sent.message.origin() != sender);
            let sizes = self.messages.iter().map(|sent| sent.message.payload.len());
            self.bytes = sizes.sum();
        }
    }

    /// Evicts expired messages, and returns whether the cache is then empty.
    pub fn is_empty_by(&mut self, now: Instant) -> bool {
        self.expire(now);
        self.messages.is_empty()
    }

    fn expire(&mut self, now: Instant) {
        while let Some(CachedMessage { at, message, .. }) = self.messages.front() {
            if self.bytes <= self.bytes_max && now.saturating_duration_since(*at) <= self.age_max {
                break;
            }
            self.bytes -= message.payload.len();
            if let Some(numbers) = self.numbers.get_mut(message.origin()) {
                numbers.remove(&message.sequence);
                if numbers.is_empty() {
                    self.numbers.remove(message.origin());
                }
            }
            self.messages.pop_front();
        }
    }
}

/// Number of nonces that are kept at any age, as in LiveKit.
const NONCES_MIN: usize = 100;
/// Maximum number of stored nonces per room.
const NONCES_MAX: usize = 64 * 1024;
/// How long a nonce is kept. A call can take 8 s to fail, and its retries as long.
const NONCE_AGE_MAX: Duration = Duration::from_secs(60);

/// The nonces of recent `SendData` calls, for deduplicating retries.
#[derive(Clone, Debug, Default)]
pub struct Nonces {
    by_age: VecDeque<(Instant, [u8; 16])>,
    all: BTreeSet<[u8; 16]>,
}

impl Nonces {
    /// Stores a nonce and returns whether it is new. Returns true for `None`.
    pub fn insert(&mut self, now: Instant, nonce: Option<[u8; 16]>) -> bool {
        let Some(nonce) = nonce else {
            return true;
        };
        let is_new = self.all.insert(nonce);
        if is_new {
            self.by_age.push_back((now, nonce));
            self.evict(now);
        }
        is_new
    }

    /// Forgets the nonces that are too old or too many.
    pub fn evict(&mut self, now: Instant) {
        while let count @ NONCES_MIN.. = self.by_age.len().saturating_sub(1)
            && let Some((_, nonce)) = self
                .by_age
                .pop_front_if(|(at, _)| count >= NONCES_MAX || *at + NONCE_AGE_MAX < now)
        {
            self.all.remove(&nonce);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::media::Channel;
    use bytes::Bytes;

    fn message(sequence: u32, bytes: usize) -> Arc<DataOut> {
        Arc::new(DataOut {
            from: "PA_a".into(),
            from_identity: "a".into(),
            sequence,
            ..DataOut::new(Channel::Reliable, 2, Bytes::from(vec![0; bytes]))
        })
    }

    fn sent(at: Instant, message: &Arc<DataOut>) -> CachedMessage {
        CachedMessage {
            at,
            log_time: UnixMillis(0),
            message: Arc::clone(message),
        }
    }

    fn numbers(cache: &mut Cache, now: Instant) -> Vec<u32> {
        let messages = cache.replay(now);
        messages.map(|sent| sent.message.sequence).collect()
    }

    #[test]
    fn data_message_cache_lists_its_sequence_numbers_as_ranges_in_descending_order() {
        let now = crate::fixture::start();
        let mut cache = Cache::for_takeovers();
        for number in [1, 2, 4, 5, 6, 9] {
            cache.push(sent(now, &message(number, 1)));
        }
        let sequence_ranges = |max| -> Vec<(u32, u32)> {
            let sequence_ranges = cache.sequence_ranges(max);
            sequence_ranges
                .map(|(_, first, last)| (first, last))
                .collect()
        };
        assert_eq!(sequence_ranges(8), [(9, 9), (4, 6), (1, 2)]);
        assert_eq!(sequence_ranges(2), [(9, 9), (4, 6)]);
        assert_eq!(sequence_ranges(0), []);
    }

    #[test]
    fn cache_replays_the_last_ten_seconds_of_data_to_joiners_in_order() {
        let start = crate::fixture::start();
        let mut cache = Cache::for_joins();
        cache.push(sent(start, &message(1, 10)));
        cache.push(sent(start + Duration::from_millis(1500), &message(2, 10)));
        cache.push(sent(start + Duration::from_millis(1600), &message(0, 10)));
        assert_eq!(numbers(&mut cache, start + Cache::JOIN_AGE_MAX), [1, 2]);
        assert_eq!(
            numbers(
                &mut cache,
                start + Cache::JOIN_AGE_MAX + Duration::from_millis(1)
            ),
            [2]
        );
    }

    #[test]
    fn full_cache_evicts_the_oldest_messages() {
        let start = crate::fixture::start();
        let mut cache = Cache::for_joins();
        for sequence in 1..=5 {
            cache.push(sent(start, &message(sequence, 40_000)));
        }
        assert_eq!(numbers(&mut cache, start), [4, 5]);
    }

    #[test]
    fn cached_data_message_predates_a_join_only_if_its_raft_timestamp_is_set_and_earlier() {
        let start = crate::fixture::start();
        let mut cache = Cache::for_takeovers();
        for (sequence, log_time) in [(1, 700), (2, 0), (3, 900), (4, 1000)] {
            let log_time = UnixMillis(log_time);
            cache.push(CachedMessage {
                log_time,
                ..sent(start, &message(sequence, 10))
            });
        }
        let again = cache.replay(start);
        let again = again.filter(|sent| !sent.is_before(UnixMillis(900)));
        let again: Vec<u32> = again.map(|sent| sent.message.sequence).collect();
        assert_eq!(again, [2, 3, 4]);
        assert_eq!(numbers(&mut cache, start), [1, 2, 3, 4]);
    }

    #[test]
    fn duplicate_messages_are_cached_once() {
        let start = crate::fixture::start();
        let mut cache = Cache::for_takeovers();
        for sequence in [3, 4, 3, 2, 4] {
            cache.push(sent(start, &message(sequence, 10)));
        }
        let mut other = DataOut::clone(&message(3, 10));
        other.from = "PA_b".into();
        cache.push(sent(start + Duration::from_secs(1), &Arc::new(other)));
        assert_eq!(numbers(&mut cache, start), [3, 4, 2, 3]);
        let end = start + Cache::TAKEOVER_AGE_MAX + Duration::from_millis(1);
        assert_eq!(numbers(&mut cache, end), [3]);
        assert_eq!((cache.bytes, cache.numbers.len()), (10, 1));
        cache.push(sent(end, &message(9, 10)));
        cache.forget(&"PA_b".into());
        assert_eq!(numbers(&mut cache, end), [9]);
        assert_eq!((cache.bytes, cache.numbers.len()), (10, 1));
        assert!(cache.is_empty_by(end + Cache::TAKEOVER_AGE_MAX + Duration::from_secs(1)));
    }

    #[test]
    fn send_data_retry_is_detected_for_a_minute_or_among_the_last_100_nonces() {
        let mut nonces = Nonces::default();
        let nonce = |number: u8| Some([number; 16]);
        let start = crate::fixture::start();
        assert!(nonces.insert(start, None) && nonces.insert(start, None));
        assert!((0..=200).all(|number| nonces.insert(start, nonce(number))));
        nonces.evict(start + NONCE_AGE_MAX);
        assert!(!nonces.insert(start, nonce(0)));
        nonces.evict(start + 2 * NONCE_AGE_MAX);
        assert!(!nonces.insert(start, nonce(101)));
        assert!(nonces.insert(start, nonce(100)));
    }
}
