//! The simulated network between nodes and clients: delay, loss and cut links.
//!
//! Datagrams may be lost, duplicated or reordered. Streams are reliable and ordered like TCP and
//! SCTP, so a cut or loss only delays them. Cuts are directed, but a stream also stalls soon after
//! its reverse direction is cut.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::message::Message;
use crate::rng::Rng;
use crate::time::{Time, ms};

/// A network endpoint.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Endpoint {
    /// A server node, identified by its node id.
    Node(u64),
    /// A client, identified by its index in `World::clients`.
    Client(usize),
}

/// Identifies an ordered stream by sender, receiver and stream id.
pub type StreamKey = (Endpoint, Endpoint, u64);

/// Delay, loss and duplication, applied to all links.
#[derive(Clone, Debug)]
pub struct Conditions {
    /// Minimum and maximum one-way delay, in microseconds.
    pub delay: (u64, u64),
    /// Loss rate, per mille.
    pub loss: u64,
    /// Duplication rate, per mille.
    pub double: u64,
    /// Share of datagrams that get an extra delay of up to three seconds, per mille.
    pub late: u64,
}

/// Maximum extra delay of a late datagram.
const LATE_MAX: u64 = ms(3_000);
/// A TCP sender stalls after this long without acknowledgements. Small messages take about this
/// long to fill the initial window of ten segments (RFC 6928).
const STALL_AFTER: u64 = ms(500);

/// Network conditions without faults.
pub const NORMAL: Conditions = Conditions {
    delay: (300, 4_000),
    loss: 1,
    double: 1,
    late: 0,
};

#[derive(Debug, Default)]
struct Stream {
    /// Scheduled arrival time of the most recently sent message. Later messages must not arrive
    /// before it.
    last: Time,
    held: VecDeque<Message>,
    flush_due: bool,
}

/// The outage of one directed link: how many active faults cut it, and since when.
#[derive(Clone, Copy, Debug)]
struct Cut {
    count: u32,
    since: Time,
}

/// The state of the simulated network: delay and loss settings, cut links and ordered streams.
#[derive(Debug)]
pub struct Net {
    /// Current network conditions.
    pub conditions: Conditions,
    cut: BTreeMap<(Endpoint, Endpoint), Cut>,
    streams: BTreeMap<StreamKey, Stream>,
    /// Streams that were closed with undelivered messages. They deliver nothing more.
    broken: BTreeSet<StreamKey>,
    /// Time of each endpoint's last power loss.
    power_lost_at: BTreeMap<Endpoint, Time>,
    /// Arrival time of the last detoured message for each sender and receiver.
    detoured: BTreeMap<(Endpoint, Endpoint), Time>,
}

impl Default for Net {
    fn default() -> Self {
        Self {
            conditions: NORMAL,
            cut: BTreeMap::new(),
            streams: BTreeMap::new(),
            broken: BTreeSet::new(),
            power_lost_at: BTreeMap::new(),
            detoured: BTreeMap::new(),
        }
    }
}

impl Net {
    /// Cuts a directed link. A link that is cut several times stays down until every cut is
    /// reverted.
    pub fn cut(&mut self, now: Time, from: Endpoint, to: Endpoint) {
        let fresh = Cut {
            count: 0,
            since: now,
        };
        self.cut.entry((from, to)).or_insert(fresh).count += 1;
    }

    /// Reverts one cut of a directed link.
    pub fn restore(&mut self, from: Endpoint, to: Endpoint) {
        if let Some(cut) = self.cut.get_mut(&(from, to)) {
            cut.count -= 1;
            if cut.count == 0 {
                self.cut.remove(&(from, to));
            }
        }
    }

    /// Restores all links.
    pub fn restore_all(&mut self) {
        self.cut.clear();
    }

    /// Returns true if the directed link is cut.
    #[must_use]
    pub fn is_cut(&self, from: Endpoint, to: Endpoint) -> bool {
        !self.cut.is_empty() && self.cut.contains_key(&(from, to))
    }

    /// Returns true if a cut in either direction blocks reliable streams on this link.
    #[must_use]
    pub fn is_stalled(&self, now: Time, from: Endpoint, to: Endpoint) -> bool {
        let unanswered = |cut: &Cut| now - cut.since >= STALL_AFTER;
        self.is_cut(from, to) || self.cut.get(&(to, from)).is_some_and(unanswered)
    }

    /// Returns true if no link is cut.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.cut.is_empty()
    }

    /// Returns the arrival times of a datagram sent now: none if it is lost, two if it is
    /// duplicated.
    pub fn datagram(
        &mut self,
        now: Time,
        rng: &mut Rng,
        from: Endpoint,
        to: Endpoint,
    ) -> Vec<Time> {
        if self.is_cut(from, to) || rng.per_mille(self.conditions.loss) {
            return Vec::new();
        }
        let copies = 1 + usize::from(rng.per_mille(self.conditions.double));
        let (low, high) = self.conditions.delay;
        let late = self.conditions.late;
        (0..copies)
            .map(|_| {
                let is_late = late > 0 && rng.per_mille(late);
                let extra_delay = if is_late { rng.range(0, LATE_MAX) } else { 0 };
                now + rng.range(low, high) + extra_delay
            })
            .collect()
    }

    /// Picks the arrival time of a stream message. A message never arrives before earlier messages
    /// of its stream.
    pub fn stream(&mut self, now: Time, rng: &mut Rng, key: StreamKey) -> Time {
        let (low, high) = self.conditions.delay;
        let mut due = now + rng.range(low, high);
        if rng.per_mille(self.conditions.loss) {
            due = due + ms(rng.range(50, 250));
        }
        let last = &mut self.streams.entry(key).or_default().last;
        *last = due.max(*last);
        *last
    }

    /// Returns the arrival time of a message that takes a two-hop detour. It never overtakes an
    /// earlier detoured message.
    pub fn detoured(&mut self, now: Time, rng: &mut Rng, from: Endpoint, to: Endpoint) -> Time {
        let (low, high) = self.conditions.delay;
        let mut due = now + rng.range(low, high) + rng.range(low, high);
        if rng.per_mille(self.conditions.loss) {
            due = due + ms(rng.range(50, 250));
        }
        let last = self.detoured.entry((from, to)).or_default();
        *last = due.max(*last);
        *last
    }

    /// Queues an arriving message if its stream is stalled or has a backlog. Returns the message if
    /// it can be delivered now.
    pub fn hold(&mut self, now: Time, key: StreamKey, message: Message) -> Option<Message> {
        if self.broken.contains(&key) {
            return None;
        }
        let is_stalled = self.is_stalled(now, key.0, key.1);
        let stream = self.streams.entry(key).or_default();
        if is_stalled || !stream.held.is_empty() {
            stream.held.push_back(message);
            None
        } else {
            Some(message)
        }
    }

    /// Records an endpoint's power loss and drops the messages that it would have retransmitted.
    pub fn power_off(&mut self, now: Time, end: Endpoint) {
        self.power_lost_at.insert(end, now);
        for ((from, ..), stream) in &mut self.streams {
            if *from == end {
                stream.held.clear();
            }
        }
    }

    /// Returns true if a message on a reliable stream is lost. That happens when the sender loses
    /// power before it can retransmit.
    #[must_use]
    pub fn is_lost(&self, now: Time, from: Endpoint, sent: Time) -> bool {
        let lost_at = self.power_lost_at.get(&from);
        lost_at.is_some_and(|lost_at| sent <= *lost_at && *lost_at + self.conditions.delay.1 < now)
    }

    /// Returns the streams that have queued messages and are no longer blocked by a cut link. The
    /// caller must call `flush` once for each.
    pub fn freed(&mut self, now: Time) -> Vec<StreamKey> {
        let waits = |(key, stream): (&StreamKey, &Stream)| {
            let is_due = !stream.held.is_empty() && !stream.flush_due;
            (is_due && !self.is_stalled(now, key.0, key.1)).then_some(*key)
        };
        let freed: Vec<StreamKey> = self.streams.iter().filter_map(waits).collect();
        for key in &freed {
            if let Some(stream) = self.streams.get_mut(key) {
                stream.flush_due = true;
            }
        }
        freed
    }

    /// Removes and returns a stream's queued messages, in order. Returns nothing while a cut link
    /// blocks the stream.
    pub fn flush(&mut self, now: Time, key: StreamKey) -> Vec<Message> {
        let is_stalled = self.is_stalled(now, key.0, key.1);
        let Some(stream) = self.streams.get_mut(&key) else {
            return Vec::new();
        };
        stream.flush_due = false;
        if is_stalled {
            return Vec::new();
        }
        stream.held.drain(..).collect()
    }

    /// Closes a stream and drops its queued messages. If any were queued, messages in flight are
    /// dropped too, so that the receiver sees no gap.
    pub fn close(&mut self, key: StreamKey) {
        let closed = self.streams.remove(&key);
        if closed.is_some_and(|stream| !stream.held.is_empty()) {
            self.broken.insert(key);
        }
    }
}
