//! Passes a room's messages to one client, once and in order.
//!
//! A message can wait in three places, one after the other:
//!
//! 1. until the channel is open, and the session knows which messages the client has;
//! 2. after a takeover, behind a gap that a replay may still fill;
//! 3. until the session has told the client of its sender.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_model::id::{ParticipantSid, fnv1a};
use flotilla_model::participant::Participant;
use flotilla_model::room::Room;

use super::port::{Discards, Listing, Start};
use super::{Cache, DataOut, Nonces, TRACK_HANDLE, content};
use crate::media::{Channel, Target};

/// Maximum bytes of waiting messages in each place. Readers share their payloads.
const WAITING_BYTES_MAX: usize = 16 << 20;
/// What a waiting message costs beyond its payload, in bytes.
const ENTRY_BYTES: usize = 256;
/// Longest wait of a lossy message for its channel to open.
const LOSSY_WAIT_MAX: Duration = Duration::from_secs(1);
/// Minimum wait behind a gap. It applies even if no replay is pending, because a failed node's last messages may
/// still arrive.
const REORDER_WINDOW_MIN: Duration = Duration::from_millis(700);
/// Maximum wait behind a gap. The missing message may have been for other participants, so the wait must end.
const REORDER_WINDOW_MAX: Duration = Duration::from_secs(5);
/// Seconds after which the session hears of an introduced sender again. It lists only the most recent ones.
const INTRODUCTION_SECONDS: u32 = 5;
/// Number of origins from which those without cached messages are forgotten.
const ORIGINS_MIN: usize = 1024;

/// Connects a reader to its client's session and media engine.
pub trait Host<G> {
    /// Returns whether the client may not know the sender of `message`.
    fn may_be_unlisted(&self, message: &DataOut) -> bool;
    /// Asks the session to tell the client of the sender. It answers with [`super::Command::Announced`].
    fn announce(&mut self, message: &Arc<DataOut>);
    /// Sends a message on the connection `target`.
    fn send(&mut self, target: Target, incoming: Incoming<G>);
    /// The client has missed a reliable message, and must join again.
    fn overrun(&mut self);
    /// Returns the node's counters.
    fn discards(&mut self) -> &mut Discards;
}

/// A message on its way to readers.
#[derive(Clone, Debug)]
pub struct Incoming<G> {
    /// The message.
    pub message: Arc<DataOut>,
    /// Slows the sender while it lives.
    pub guard: Option<G>,
    /// The reader's handle of the data track.
    pub handle: Option<u16>,
    /// Hashes of the origin, the sender's sid and its introduction, which many readers look up.
    origin: u64,
    from: u64,
    introduction: u32,
}

impl<G> Incoming<G> {
    /// Prepares a message for any number of readers.
    #[must_use]
    pub fn new(message: Arc<DataOut>, guard: Option<G>) -> Self {
        Self {
            origin: key_of(message.origin()),
            from: key_of(&message.from),
            introduction: fnv1a(&message.sender) as u32,
            handle: None,
            guard,
            message,
        }
    }

    /// Returns whether [`Self::restrict_to`] is needed.
    #[must_use]
    pub fn is_restricted(&self) -> bool {
        self.message.channel == Channel::DataTrack || self.message.content == content::METRICS
    }

    /// Returns the message as `reader` gets it, unless it lacks the permission or the subscription.
    #[must_use]
    pub fn restrict_to(mut self, reader: &Participant, room: Option<&Room>) -> Option<Self> {
        if self.message.channel == Channel::DataTrack {
            let (publisher, track) = self.message.data_track(room?)?;
            self.handle = Some(reader.data_handle(publisher, track)?);
        }
        (self.message.content != content::METRICS || reader.permission.can_subscribe_metrics)
            .then_some(self)
    }

    /// Returns the bytes for the client.
    #[must_use]
    pub fn payload(&self) -> Bytes {
        let payload = &self.message.payload;
        match self.handle.map(u16::to_be_bytes) {
            Some(handle) if payload[TRACK_HANDLE] != handle => {
                let mut packet = payload.to_vec();
                packet[TRACK_HANDLE].copy_from_slice(&handle);
                packet.into()
            }
            _ => payload.clone(),
        }
    }

    fn size(&self) -> usize {
        self.message.payload.len() + ENTRY_BYTES
    }

    /// Sorts each origin's messages by number, and those of different counters by time.
    fn rank(&self) -> (u64, u32) {
        let counter = self.message.counter.as_ref();
        (counter.map_or(0, |one| one.time), self.message.sequence)
    }
}

fn key_of(sid: &ParticipantSid) -> u64 {
    fnv1a(sid.as_str().as_bytes())
}

/// What the client has of one origin or sender. Times are seconds since the reader's start.
#[derive(Clone, Copy, Debug, Default)]
struct Origin {
    last: u32,
    used_at: u32,
    listed_until: u32,
    introduction: u32,
}

#[derive(Debug)]
struct Reorder<G> {
    since: Instant,
    waiting: BTreeMap<(u64, u32), Incoming<G>>,
    bytes: usize,
}

/// One client's side as a recipient.
#[derive(Debug)]
pub struct Reader<G> {
    started: Instant,
    /// The connection of each open channel.
    open: [Option<Target>; 3],
    is_released: bool,
    is_moved: bool,
    /// Set for a client without data channels, or one that has missed a message.
    is_closed: bool,
    held: VecDeque<(Instant, Incoming<G>)>,
    held_bytes: usize,
    /// Each origin's last message that did not fit into `held`.
    evicted: BTreeMap<u64, u32>,
    reorder: Option<Reorder<G>>,
    awaits_replay: bool,
    /// The messages that wait for their senders' announcements.
    unannounced: BTreeMap<u64, VecDeque<Incoming<G>>>,
    unannounced_bytes: usize,
    origins: BTreeMap<u64, Origin>,
    origins_max: usize,
    written: u64,
    /// For a client that has moved: its new node may have seen a `SendData` call only in a replay.
    nonces: Option<Box<Nonces>>,
}

impl<G> Reader<G> {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            started: now,
            open: [None; 3],
            is_released: false,
            is_moved: false,
            is_closed: false,
            held: VecDeque::new(),
            held_bytes: 0,
            evicted: BTreeMap::new(),
            reorder: None,
            awaits_replay: false,
            unannounced: BTreeMap::new(),
            unannounced_bytes: 0,
            origins: BTreeMap::new(),
            origins_max: ORIGINS_MIN,
            written: 0,
            nonces: None,
        }
    }

    pub(super) fn start(&mut self, now: Instant, start: &Start) {
        if !start.me.has_signalling() {
            return self.close();
        }
        self.is_moved = start.is_moved;
        if start.is_moved {
            self.nonces.get_or_insert_default();
            self.start_reordering(now);
        }
    }

    /// Discards all waiting and later messages.
    pub fn close(&mut self) {
        *self = Self {
            is_closed: true,
            ..Self::new(self.started)
        };
    }

    pub(super) fn open(
        &mut self,
        now: Instant,
        target: Target,
        channel: Channel,
        host: &mut impl Host<G>,
    ) {
        if let Some(open) = self.open.get_mut(channel as usize) {
            *open = Some(target);
            self.flush_held(now, host);
        }
    }

    pub(super) fn release(&mut self, now: Instant, host: &mut impl Host<G>) {
        self.is_released = true;
        self.flush_held(now, host);
    }

    pub(super) fn note_received(&mut self, now: Instant, received: &[(ParticipantSid, u32)]) {
        // Once messages flow, a wrong number would only block their sender.
        if !self.flows(Channel::Reliable) {
            for (origin, last) in received {
                let entry = self.origin(now, key_of(origin));
                entry.last = entry.last.max(*last);
            }
        }
    }

    pub(super) fn forget(&mut self, sender: &ParticipantSid) {
        if let Some(entry) = self.origins.get_mut(&key_of(sender)) {
            entry.listed_until = 0;
        }
    }

    /// Sets whether other nodes still have to replay messages. A gap is then worth a longer wait.
    pub fn set_awaits_replay(&mut self, now: Instant, awaits_replay: bool) {
        if awaits_replay && !self.awaits_replay {
            self.start_reordering(now);
        }
        self.awaits_replay = awaits_replay;
    }

    /// Takes a message that is meant for the client.
    pub fn handle_message(&mut self, now: Instant, incoming: Incoming<G>, host: &mut impl Host<G>) {
        if self.is_closed {
        } else if self.flows(incoming.message.channel) {
            self.order(now, incoming, host);
        } else if incoming.message.channel.is_lossy() && !self.is_released {
            host.discards().overflowed += 1;
        } else {
            self.hold(now, incoming, host);
        }
    }

    /// Takes a message from a node that did not know of the client's takeover. That node replays it later, so it
    /// passes only if it is next.
    pub fn handle_early(&mut self, now: Instant, incoming: Incoming<G>, host: &mut impl Host<G>) {
        if self.flows(Channel::Reliable)
            && incoming.message.sequence == self.next_of(incoming.origin)
        {
            self.order(now, incoming, host);
        }
    }

    /// Returns when [`Self::handle_timeout`] is due.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        let wait = if self.awaits_replay {
            REORDER_WINDOW_MAX
        } else {
            REORDER_WINDOW_MIN
        };
        self.reorder.as_ref().map(|reorder| reorder.since + wait)
    }

    /// Stops waiting behind gaps, if that is due.
    pub fn handle_timeout(&mut self, now: Instant, host: &mut impl Host<G>) {
        if self.deadline().is_some_and(|at| at <= now) {
            self.stop_reordering(now, host);
        }
    }

    /// Returns the number of numbered messages sent so far, unless any reliable one may still wait here.
    #[must_use]
    pub fn written(&self) -> Option<u64> {
        let is_empty =
            self.flows(Channel::Reliable) && self.reorder.is_none() && self.unannounced.is_empty();
        is_empty.then_some(self.written)
    }

    fn flows(&self, channel: Channel) -> bool {
        self.is_released && self.open.get(channel as usize).is_some_and(Option::is_some)
    }

    fn next_of(&self, origin: u64) -> u32 {
        self.origins
            .get(&origin)
            .map_or(1, |one| one.last.saturating_add(1))
    }

    fn seconds(&self, now: Instant) -> u32 {
        now.saturating_duration_since(self.started).as_secs() as u32
    }

    fn origin(&mut self, now: Instant, key: u64) -> &mut Origin {
        let seconds = self.seconds(now);
        if self.origins.len() >= self.origins_max {
            let age_max = Cache::TAKEOVER_AGE_MAX.as_secs() as u32;
            self.origins
                .retain(|_, one| seconds <= one.used_at + age_max);
            self.origins_max = ORIGINS_MIN.max(2 * self.origins.len());
        }
        let origin = self.origins.entry(key).or_default();
        origin.used_at = seconds;
        origin
    }

    fn hold(&mut self, now: Instant, mut incoming: Incoming<G>, host: &mut impl Host<G>) {
        incoming.guard = None;
        self.held_bytes += incoming.size();
        self.held.push_back((now, incoming));
        let is_stale = |at: Instant, one: &Incoming<G>| {
            one.message.channel.is_lossy() && at + LOSSY_WAIT_MAX < now
        };
        while let Some((_, oldest)) = self
            .held
            .pop_front_if(|(at, one)| self.held_bytes > WAITING_BYTES_MAX || is_stale(*at, one))
        {
            self.held_bytes -= oldest.size();
            host.discards().overflowed += 1;
            if !oldest.message.channel.is_lossy() && !self.flows(Channel::Reliable) {
                let last = self.evicted.entry(oldest.origin).or_default();
                *last = oldest.message.sequence.max(*last);
            }
            if self.evicted.len() > ORIGINS_MIN && !self.is_moved {
                self.evicted.clear();
            }
        }
    }

    fn flush_held(&mut self, now: Instant, host: &mut impl Host<G>) {
        if self.flows(Channel::Reliable) {
            let evicted = std::mem::take(&mut self.evicted);
            // A new client merely starts with a later message.
            if self.is_moved
                && evicted
                    .iter()
                    .any(|(origin, last)| *last >= self.next_of(*origin))
            {
                self.close();
                return host.overrun();
            }
        }
        let (mut due, held): (VecDeque<_>, _) = std::mem::take(&mut self.held)
            .into_iter()
            .partition(|(_, one)| self.flows(one.message.channel));
        self.held = held;
        self.held_bytes -= due.iter().map(|(_, one)| one.size()).sum::<usize>();
        if self.is_moved {
            // A replayed message can arrive after newer ones, and would then count as a duplicate.
            due.make_contiguous().sort_by_key(|(_, one)| one.rank());
        }
        for (at, incoming) in due {
            if incoming.message.channel.is_lossy() && at + LOSSY_WAIT_MAX < now {
                host.discards().overflowed += 1;
            } else {
                self.order(now, incoming, host);
            }
        }
    }

    fn start_reordering(&mut self, now: Instant) {
        let reorder = self.reorder.get_or_insert_with(|| Reorder {
            since: now,
            waiting: BTreeMap::new(),
            bytes: 0,
        });
        reorder.since = now;
    }

    fn stop_reordering(&mut self, now: Instant, host: &mut impl Host<G>) {
        let reorder = self.reorder.take().into_iter();
        let mut waiting: Vec<_> = reorder.flat_map(|one| one.waiting.into_values()).collect();
        waiting.sort_by_key(Incoming::rank);
        for incoming in waiting {
            self.accept(now, incoming, host);
        }
    }

    /// Passes a message on, unless older ones may still arrive.
    fn order(&mut self, now: Instant, mut incoming: Incoming<G>, host: &mut impl Host<G>) {
        let origin = incoming.origin;
        let sequence = incoming.message.sequence;
        let next = self.reorder.as_ref().map(|_| self.next_of(origin));
        let Some((reorder, next)) = self.reorder.as_mut().zip(next) else {
            return self.accept(now, incoming, host);
        };
        // Each node counts its calls of the server API, so no gap shows that an earlier call is missing.
        let has_siblings = incoming.message.counter.is_some();
        if sequence > next || sequence == next && has_siblings {
            incoming.guard = None;
            reorder.bytes += incoming.size();
            if let Some(repeat) = reorder.waiting.insert((origin, sequence), incoming) {
                reorder.bytes -= repeat.size();
            }
            if reorder.bytes > WAITING_BYTES_MAX {
                self.stop_reordering(now, host);
            }
            return;
        }
        let mut due = Some(incoming);
        while let Some(incoming) = due.take() {
            self.accept(now, incoming, host);
            let next = (origin, self.next_of(origin));
            if !has_siblings && let Some(reorder) = &mut self.reorder {
                due = reorder.waiting.remove(&next);
                reorder.bytes -= due.as_ref().map_or(0, Incoming::size);
            }
        }
    }

    /// Passes a message on, unless the client has it.
    fn accept(&mut self, now: Instant, incoming: Incoming<G>, host: &mut impl Host<G>) {
        let sequence = incoming.message.sequence;
        let nonces = self.nonces.as_mut();
        let mut is_new = nonces.is_none_or(|all| all.insert(now, incoming.message.api_nonce()));
        if sequence != 0 {
            let origin = self.origin(now, incoming.origin);
            is_new &= sequence > origin.last;
            origin.last = sequence.max(origin.last);
        }
        if !is_new {
            return host.discards().duplicate += 1;
        }
        self.announce_and_send(now, incoming, host);
    }

    fn announce_and_send(&mut self, now: Instant, incoming: Incoming<G>, host: &mut impl Host<G>) {
        let message = &incoming.message;
        if !self.unannounced.contains_key(&incoming.from) {
            if message.is_anonymous
                || message.from.as_str().is_empty()
                || self.is_listed(now, &incoming)
            {
                return self.send(incoming, host);
            }
            if !host.may_be_unlisted(message) {
                self.note_listed(now, &incoming, Listing::Member);
                return self.send(incoming, host);
            }
            host.announce(message);
        }
        let is_full = self.unannounced_bytes > WAITING_BYTES_MAX;
        let waiting = self.unannounced.entry(incoming.from).or_default();
        if !is_full {
            self.unannounced_bytes += incoming.size();
            waiting.push_back(incoming);
        } else if message.channel.is_lossy() {
            host.discards().overflowed += 1;
        } else {
            self.close();
            host.overrun();
        }
    }

    fn is_listed(&self, now: Instant, incoming: &Incoming<G>) -> bool {
        self.origins.get(&incoming.from).is_some_and(|one| {
            one.introduction == incoming.introduction && self.seconds(now) < one.listed_until
        })
    }

    fn note_listed(&mut self, now: Instant, incoming: &Incoming<G>, listing: Listing) {
        let sender = self.origin(now, incoming.from);
        sender.introduction = incoming.introduction;
        sender.listed_until = match listing {
            Listing::Member => u32::MAX,
            Listing::Introduced => sender.used_at + INTRODUCTION_SECONDS,
            Listing::Unlisted => 0,
        };
    }

    pub(super) fn handle_announced(
        &mut self,
        now: Instant,
        message: Arc<DataOut>,
        listing: Listing,
        host: &mut impl Host<G>,
    ) {
        let announced = Incoming::new(message, None);
        self.note_listed(now, &announced, listing);
        for incoming in self
            .unannounced
            .remove(&announced.from)
            .into_iter()
            .flatten()
        {
            self.unannounced_bytes = self.unannounced_bytes.saturating_sub(incoming.size());
            if listing == Listing::Unlisted {
                self.send(incoming, host);
            } else {
                self.announce_and_send(now, incoming, host);
            }
        }
    }

    fn send(&mut self, incoming: Incoming<G>, host: &mut impl Host<G>) {
        if let Some(Some(target)) = self.open.get(incoming.message.channel as usize) {
            self.written += u64::from(incoming.message.sequence != 0);
            host.send(*target, incoming);
        }
    }
}
