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
pub enum End {
    /// A node.
    Node(u64),
    /// A client.
    Client(usize),
}

/// Identifies an ordered stream by sender, receiver and stream id.
pub type Lane = (End, End, u64);

/// Delay, loss and duplication, applied to all links.
#[derive(Clone, Debug)]
pub struct Weather {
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
/// Time for which TCP keeps sending while the reverse direction is cut. The initial window is ten
/// segments and the first timeout 200 ms (RFC 6928, RFC 6298). Each small message takes one
/// segment.
const WINDOW: u64 = ms(500);

/// Network conditions without faults.
pub const CLEAR: Weather = Weather {
    delay: (300, 4_000),
    loss: 1,
    double: 1,
    late: 0,
};

#[derive(Debug, Default)]
struct Stream {
    /// Arrival time of the last message sent.
    last: Time,
    held: VecDeque<Message>,
    flush_due: bool,
}

/// The overlapping cuts of one directed link.
#[derive(Clone, Copy, Debug)]
struct Cut {
    count: u32,
    since: Time,
}

/// The network.
#[derive(Debug)]
pub struct Net {
    /// Current network conditions.
    pub weather: Weather,
    cut: BTreeMap<(End, End), Cut>,
    streams: BTreeMap<Lane, Stream>,
    /// Streams that were closed with undelivered messages. They deliver nothing more.
    broken: BTreeSet<Lane>,
    /// Time of each endpoint's last power loss.
    dark: BTreeMap<End, Time>,
    /// Arrival time of the last detoured message for each sender and receiver.
    carried: BTreeMap<(End, End), Time>,
}

impl Default for Net {
    fn default() -> Self {
        Self {
            weather: CLEAR,
            cut: BTreeMap::new(),
            streams: BTreeMap::new(),
            broken: BTreeSet::new(),
            dark: BTreeMap::new(),
            carried: BTreeMap::new(),
        }
    }
}

impl Net {
    /// Cuts a directed link. Overlapping cuts are counted.
    pub fn cut(&mut self, now: Time, from: End, to: End) {
        let fresh = Cut {
            count: 0,
            since: now,
        };
        self.cut.entry((from, to)).or_insert(fresh).count += 1;
    }

    /// Reverts one cut of a directed link.
    pub fn mend(&mut self, from: End, to: End) {
        if let Some(cut) = self.cut.get_mut(&(from, to)) {
            cut.count -= 1;
            if cut.count == 0 {
                self.cut.remove(&(from, to));
            }
        }
    }

    /// Restores all links.
    pub fn mend_all(&mut self) {
        self.cut.clear();
    }

    /// Returns true if the directed link is cut.
    #[must_use]
    pub fn is_cut(&self, from: End, to: End) -> bool {
        !self.cut.is_empty() && self.cut.contains_key(&(from, to))
    }

    /// Returns true if a cut in either direction blocks reliable streams on this link.
    #[must_use]
    pub fn is_stalled(&self, now: Time, from: End, to: End) -> bool {
        let unanswered = |cut: &Cut| now - cut.since >= WINDOW;
        self.is_cut(from, to) || self.cut.get(&(to, from)).is_some_and(unanswered)
    }

    /// Returns true if no link is cut.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.cut.is_empty()
    }

    /// Returns true if no link between two nodes is cut.
    #[must_use]
    pub fn joins_nodes(&self) -> bool {
        let between = |(from, to): &(End, End)| matches!((from, to), (End::Node(_), End::Node(_)));
        !self.cut.keys().any(between)
    }

    /// Returns the arrival times of a datagram sent now: none if it is lost, two if it is
    /// duplicated.
    pub fn datagram(&mut self, now: Time, rng: &mut Rng, from: End, to: End) -> Vec<Time> {
        if self.is_cut(from, to) || rng.per_mille(self.weather.loss) {
            return Vec::new();
        }
        let copies = 1 + usize::from(rng.per_mille(self.weather.double));
        let (low, high) = self.weather.delay;
        let late = self.weather.late;
        (0..copies)
            .map(|_| {
                let is_late = late > 0 && rng.per_mille(late);
                let wanders = if is_late { rng.range(0, LATE_MAX) } else { 0 };
                now + rng.range(low, high) + wanders
            })
            .collect()
    }

    /// Returns the in-order arrival time of a stream message. [`Self::hold`] queues the message if
    /// the link is cut by then.
    pub fn stream(&mut self, now: Time, rng: &mut Rng, lane: Lane) -> Time {
        let (low, high) = self.weather.delay;
        let mut due = now + rng.range(low, high);
        if rng.per_mille(self.weather.loss) {
            due = due + ms(rng.range(50, 250));
        }
        let last = &mut self.streams.entry(lane).or_default().last;
        *last = due.max(*last);
        *last
    }

    /// Returns the in-order arrival time of a detoured message, which takes two hops.
    pub fn carried(&mut self, now: Time, rng: &mut Rng, from: End, to: End) -> Time {
        let (low, high) = self.weather.delay;
        let mut due = now + rng.range(low, high) + rng.range(low, high);
        if rng.per_mille(self.weather.loss) {
            due = due + ms(rng.range(50, 250));
        }
        let last = self.carried.entry((from, to)).or_default();
        *last = due.max(*last);
        *last
    }

    /// Queues an arriving message if its stream is stalled or has a backlog. Returns the message if
    /// it can be delivered now.
    pub fn hold(&mut self, now: Time, lane: Lane, message: Message) -> Option<Message> {
        if self.broken.contains(&lane) {
            return None;
        }
        let is_stalled = self.is_stalled(now, lane.0, lane.1);
        let stream = self.streams.entry(lane).or_default();
        if is_stalled || !stream.held.is_empty() {
            stream.held.push_back(message);
            None
        } else {
            Some(message)
        }
    }

    /// Records an endpoint's power loss and drops the messages that it would have retransmitted.
    pub fn darken(&mut self, now: Time, end: End) {
        self.dark.insert(end, now);
        for ((from, ..), stream) in &mut self.streams {
            if *from == end {
                stream.held.clear();
            }
        }
    }

    /// Returns true if a stream message arriving now would have needed a retransmission after its
    /// sender lost power.
    #[must_use]
    pub fn is_lost(&self, now: Time, from: End, sent: Time) -> bool {
        let gone = self.dark.get(&from);
        gone.is_some_and(|gone| sent <= *gone && *gone + self.weather.delay.1 < now)
    }

    /// Returns the streams that have a backlog and are no longer stalled. The caller must flush
    /// each once.
    pub fn freed(&mut self, now: Time) -> Vec<Lane> {
        let waits = |(lane, stream): (&Lane, &Stream)| {
            let is_due = !stream.held.is_empty() && !stream.flush_due;
            (is_due && !self.is_stalled(now, lane.0, lane.1)).then_some(*lane)
        };
        let freed: Vec<Lane> = self.streams.iter().filter_map(waits).collect();
        for lane in &freed {
            if let Some(stream) = self.streams.get_mut(lane) {
                stream.flush_due = true;
            }
        }
        freed
    }

    /// Takes a stream's backlog, in order. Returns nothing if the stream has stalled again.
    pub fn flush(&mut self, now: Time, lane: Lane) -> Vec<Message> {
        let is_stalled = self.is_stalled(now, lane.0, lane.1);
        let Some(stream) = self.streams.get_mut(&lane) else {
            return Vec::new();
        };
        stream.flush_due = false;
        if is_stalled {
            return Vec::new();
        }
        stream.held.drain(..).collect()
    }

    /// Closes a stream. Messages in flight still arrive, unless the dropped backlog would leave a
    /// gap before them.
    pub fn close(&mut self, lane: Lane) {
        let closed = self.streams.remove(&lane);
        if closed.is_some_and(|stream| !stream.held.is_empty()) {
            self.broken.insert(lane);
        }
    }
}
