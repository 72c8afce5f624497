//! Holds SACKs until the messages that they acknowledge are replicated to other nodes.
//!
//! A client retransmits unacknowledged data, also to a new home (`takeover::restore`). Acknowledged
//! data that no other node has is lost in a crash. So each reliable message gets a number, and a
//! SACK waits until all earlier numbers are marked safe. `Sctp` owns this state.
//!
//! The wait has a timeout, because a recipient node may have failed. The timeout is suspended while
//! this node may be isolated, and extended afterwards so that TCP can retransmit.

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::peer::sctp::wire::{self, SACK};
use crate::reach::Reachability;

/// Interval of reachability checks while this node is isolated.
const LOOK: Duration = Duration::from_millis(20);
/// Maximum extra hold time after isolation ends. TCP's backoff can delay retransmission by the
/// length of the outage, but nodes reconnect after this much silence.
const AGAIN_MAX: Duration = Duration::from_secs(3);

/// Outgoing SACK packets that wait for earlier messages to be replicated.
pub(crate) struct Hold {
    /// Maximum hold time. Zero disables holding.
    max: Duration,
    /// Suspends a packet's timeout until this node is confirmed reachable after the packet was
    /// queued.
    reach: Option<Reachability>,
    /// Number of the last registered message.
    given: u64,
    /// Numbers of the messages that are not replicated yet.
    open: BTreeSet<u64>,
    waiting: VecDeque<Waiting>,
}

struct Waiting {
    /// The packet is released when all messages up to this number are replicated.
    after: u64,
    since: Instant,
    by: Instant,
    /// Whether this node was isolated at the last check.
    unheard: bool,
    packet: Bytes,
}

impl Hold {
    pub(crate) const fn new(max: Duration, reach: Option<Reachability>) -> Self {
        Self {
            max,
            reach,
            given: 0,
            open: BTreeSet::new(),
            waiting: VecDeque::new(),
        }
    }

    /// Registers a received message. Returns its number, starting at 1, or 0 if holding is
    /// disabled.
    pub(crate) fn give(&mut self) -> u64 {
        if self.max.is_zero() {
            return 0;
        }
        self.given += 1;
        self.open.insert(self.given);
        self.given
    }

    /// Marks a message as replicated.
    pub(crate) fn take(&mut self, number: u64) {
        self.open.remove(&number);
    }

    /// Marks all messages as replicated.
    pub(crate) fn take_all(&mut self) {
        self.open.clear();
    }

    /// Returns an outgoing packet if it can be sent now. Otherwise [`Hold::poll`] returns it later.
    pub(crate) fn pass(&mut self, now: Instant, packet: Bytes) -> Option<Bytes> {
        if self.open.is_empty() || !wire::chunks(&packet).any(|chunk| chunk.kind == SACK) {
            return Some(packet);
        }
        self.waiting.push_back(Waiting {
            after: self.given,
            since: now,
            by: now + self.max,
            unheard: false,
            packet,
        });
        None
    }

    /// Returns the next held packet that is ready to be sent.
    pub(crate) fn poll(&mut self) -> Option<Bytes> {
        let after = self.waiting.front()?.after;
        if self.open.first().is_some_and(|open| *open <= after) {
            return None;
        }
        self.waiting.pop_front().map(|waiting| waiting.packet)
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.waiting.front().map(|waiting| waiting.by)
    }

    /// Returns whether other nodes may lack the client's latest messages. This is true if a held
    /// SACK is overdue, or if a message is unreplicated and `was_cut_off` is set.
    pub(crate) fn may_lose(&self, now: Instant, was_cut_off: bool) -> bool {
        let first = self.waiting.front();
        let is_late = |waiting: &Waiting| waiting.unheard || waiting.since + self.max < now;
        first.is_some_and(is_late) || was_cut_off && !self.open.is_empty()
    }

    /// Stops waiting for messages whose hold time has expired, unless this node may be isolated.
    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        let reach = self.reach.as_ref();
        let is_heard = |since| reach.is_none_or(|reach| reach.is_confirmed_since(since));
        let mut given_up = 0;
        for waiting in &mut self.waiting {
            if waiting.by > now {
                break;
            }
            if !is_heard(waiting.since) {
                waiting.unheard = true;
                waiting.by = now + LOOK;
            } else if std::mem::take(&mut waiting.unheard) {
                let unheard = now.saturating_duration_since(waiting.since);
                waiting.by = now + unheard.min(AGAIN_MAX);
            } else {
                given_up = waiting.after;
            }
        }
        if given_up > 0 {
            self.open = self.open.split_off(&(given_up + 1));
        }
    }

    /// Drops all held packets when the association ends.
    pub(crate) fn clear(&mut self) {
        self.waiting.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX: Duration = Duration::from_millis(100);

    fn packet(kind: u8, value: u8) -> Bytes {
        let mut packet = wire::Packet::new(7);
        packet.push(kind, &[value; 12]);
        packet.seal().expect("it has a chunk")
    }

    fn polled(hold: &mut Hold) -> Vec<Bytes> {
        std::iter::from_fn(|| hold.poll()).collect()
    }

    #[test]
    fn sack_is_held_until_earlier_messages_are_replicated() {
        let now = crate::test_epoch();
        let mut hold = Hold::new(MAX, None);
        let sacks = [packet(SACK, 1), packet(SACK, 2)];
        assert_eq!(hold.pass(now, sacks[0].clone()), Some(sacks[0].clone()));
        assert_eq!((hold.give(), hold.give()), (1, 2));
        assert_eq!(hold.pass(now, sacks[0].clone()), None);
        let other = packet(wire::DATA, 3);
        assert_eq!(hold.pass(now, other.clone()), Some(other));
        assert_eq!(hold.give(), 3);
        assert_eq!(hold.pass(now, sacks[1].clone()), None);
        hold.take(2);
        assert_eq!(polled(&mut hold), [] as [Bytes; 0], "1 is not safe");
        hold.take(1);
        assert_eq!(polled(&mut hold), sacks[..1]);
        hold.take(3);
        assert_eq!(polled(&mut hold), sacks[1..]);
        assert_eq!(hold.deadline(), None);
    }

    #[test]
    fn held_sack_is_released_on_timeout() {
        let now = crate::test_epoch();
        let mut hold = Hold::new(MAX, None);
        let sack = packet(SACK, 1);
        let one = std::slice::from_ref(&sack);
        assert_eq!((hold.give(), hold.pass(now, sack.clone())), (1, None));
        let later = now + MAX / 2;
        assert_eq!((hold.give(), hold.pass(later, sack.clone())), (2, None));
        assert_eq!(hold.deadline(), Some(now + MAX));
        hold.handle_timeout(now + MAX);
        assert_eq!(polled(&mut hold), one);
        assert_eq!(hold.deadline(), Some(later + MAX));
        // Marking a message safe after its timeout has no effect.
        hold.take(1);
        hold.take(2);
        assert_eq!(polled(&mut hold), one);
        let mut off = Hold::new(Duration::ZERO, None);
        assert_eq!((off.give(), off.pass(now, sack.clone())), (0, Some(sack)));
    }

    #[test]
    fn hold_timeout_is_suspended_while_isolated() {
        let now = crate::test_epoch();
        let reach = Reachability::new(now);
        let mut hold = Hold::new(MAX, Some(reach.clone()));
        let sack = packet(SACK, 1);
        let later = now + MAX / 2;
        assert_eq!((hold.give(), hold.pass(later, sack.clone())), (1, None));
        reach.confirm(later - MAX / 4);
        hold.handle_timeout(later + MAX);
        assert_eq!(polled(&mut hold), [] as [Bytes; 0]);
        assert_eq!(hold.deadline(), Some(later + MAX + LOOK));
        // Replication still releases a SACK while the node is isolated.
        assert_eq!(
            (hold.give(), hold.pass(later + MAX, sack.clone())),
            (2, None)
        );
        hold.take(1);
        assert_eq!(polled(&mut hold), std::slice::from_ref(&sack));
        reach.confirm(later + MAX);
        hold.handle_timeout(later + MAX * 2);
        assert_eq!(polled(&mut hold), [sack]);
        assert_eq!(hold.deadline(), None);
    }

    #[test]
    fn hold_is_extended_by_the_duration_of_isolation() {
        let now = crate::test_epoch();
        let reach = Reachability::new(now);
        let mut hold = Hold::new(MAX, Some(reach.clone()));
        let sack = packet(SACK, 1);
        let sent = now + MAX;
        assert_eq!((hold.give(), hold.pass(sent, sack.clone())), (1, None));
        assert!(
            !hold.may_lose(sent + MAX / 2, false),
            "still within the hold time"
        );
        assert!(hold.may_lose(sent + MAX / 2, true));
        hold.handle_timeout(sent + MAX);
        assert!(hold.may_lose(sent + MAX, false));
        let back = sent + MAX * 10;
        reach.confirm(back);
        hold.handle_timeout(back);
        assert!(
            hold.may_lose(back, false),
            "replication is still in flight"
        );
        assert_eq!(hold.deadline(), Some(back + MAX * 10));
        hold.handle_timeout(back + MAX * 10);
        assert_eq!(polled(&mut hold), std::slice::from_ref(&sack));
        assert!(!hold.may_lose(back + MAX * 10, true));

        // The extension is at most three seconds, and ends when the message is replicated.
        let sent = back + MAX * 20;
        assert_eq!((hold.give(), hold.pass(sent, sack.clone())), (2, None));
        hold.handle_timeout(sent + MAX);
        let back = sent + MAX * 100;
        reach.confirm(back);
        hold.handle_timeout(back);
        assert_eq!(hold.deadline(), Some(back + AGAIN_MAX));
        hold.take(2);
        assert_eq!(polled(&mut hold), [sack]);
        assert!(!hold.may_lose(back, true));
    }
}
