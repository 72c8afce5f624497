//! Delays SACKs until the messages that they acknowledge are replicated to other nodes.
//!
//! A client retransmits unacknowledged data, also to a new home (`takeover::restore`). Acknowledged
//! data that no other node has is lost in a crash. So each reliable message gets a number, and a
//! SACK is delayed until all earlier messages are replicated. `Sctp` owns this state.
//!
//! The delay has a timeout, because a recipient node may have failed. The timeout is suspended
//! while this node may be partitioned from the cluster. Afterwards it is extended, so that the
//! inter-node TCP connections can retransmit.

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::peer::sctp::wire::{self, SACK};
use crate::reachability::Reachability;

/// Interval at which cluster reachability is rechecked while this node is partitioned.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum extra time that a SACK waits for replication after a network partition heals.
/// Replication does not continue at once, because TCP has backed off during the partition.
const EXTENSION_MAX: Duration = Duration::from_secs(3);

/// Outgoing SACK packets that wait for earlier messages to be replicated.
pub(crate) struct SackHold {
    /// Maximum time that a SACK waits for replication. Zero disables the wait.
    max: Duration,
    /// Reports whether this node can reach the cluster. A delayed SACK does not time out while this
    /// node is partitioned.
    reachability: Option<Reachability>,
    /// The number that `register` assigned to the most recently received message.
    last_number: u64,
    /// Numbers of the messages that are not replicated yet.
    unreplicated: BTreeSet<u64>,
    waiting: VecDeque<HeldSack>,
}

struct HeldSack {
    /// The SACK is sent once all data messages up to this number are replicated.
    after: u64,
    since: Instant,
    deadline: Instant,
    /// Whether this node was partitioned from the cluster at the last reachability check.
    isolated: bool,
    packet: Bytes,
}

impl SackHold {
    pub(crate) const fn new(max: Duration, reachability: Option<Reachability>) -> Self {
        Self {
            max,
            reachability,
            last_number: 0,
            unreplicated: BTreeSet::new(),
            waiting: VecDeque::new(),
        }
    }

    /// Registers a received message as not yet replicated. Returns its message number, starting at
    /// 1, or 0 if delaying SACKs is disabled.
    pub(crate) fn register(&mut self) -> u64 {
        if self.max.is_zero() {
            return 0;
        }
        self.last_number += 1;
        self.unreplicated.insert(self.last_number);
        self.last_number
    }

    /// Marks a message as replicated.
    pub(crate) fn mark_replicated(&mut self, number: u64) {
        self.unreplicated.remove(&number);
    }

    /// Marks all messages as replicated.
    pub(crate) fn mark_all_replicated(&mut self) {
        self.unreplicated.clear();
    }

    /// Returns `packet` if it can be sent now. Otherwise queues the packet for [`SackHold::poll`].
    pub(crate) fn pass(&mut self, now: Instant, packet: Bytes) -> Option<Bytes> {
        if self.unreplicated.is_empty() || !wire::chunks(&packet).any(|chunk| chunk.kind == SACK) {
            return Some(packet);
        }
        self.waiting.push_back(HeldSack {
            after: self.last_number,
            since: now,
            deadline: now + self.max,
            isolated: false,
            packet,
        });
        None
    }

    /// Returns the next delayed SACK packet that may now be sent.
    pub(crate) fn poll(&mut self) -> Option<Bytes> {
        let after = self.waiting.front()?.after;
        if self
            .unreplicated
            .first()
            .is_some_and(|unreplicated| *unreplicated <= after)
        {
            return None;
        }
        self.waiting.pop_front().map(|waiting| waiting.packet)
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.waiting.front().map(|waiting| waiting.deadline)
    }

    /// Returns whether other nodes may lack the client's latest messages. That is the case if a
    /// SACK has waited too long for replication. With `was_isolated`, any unreplicated message
    /// counts.
    pub(crate) fn may_lose(&self, now: Instant, was_isolated: bool) -> bool {
        let first = self.waiting.front();
        let is_late = |waiting: &HeldSack| waiting.isolated || waiting.since + self.max < now;
        first.is_some_and(is_late) || was_isolated && !self.unreplicated.is_empty()
    }

    /// Releases the SACKs whose wait for replication has timed out, unless this node may be
    /// isolated.
    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        let reachability = self.reachability.as_ref();
        let is_reachable =
            |since| reachability.is_none_or(|reachability| reachability.is_confirmed_since(since));
        let mut expired = 0;
        for waiting in &mut self.waiting {
            if waiting.deadline > now {
                break;
            }
            if !is_reachable(waiting.since) {
                waiting.isolated = true;
                waiting.deadline = now + CHECK_INTERVAL;
            } else if std::mem::take(&mut waiting.isolated) {
                let isolated = now.saturating_duration_since(waiting.since);
                waiting.deadline = now + isolated.min(EXTENSION_MAX);
            } else {
                expired = waiting.after;
            }
        }
        if expired > 0 {
            self.unreplicated = self.unreplicated.split_off(&(expired + 1));
        }
    }

    /// Drops all delayed SACK packets. Called when the SCTP association closes.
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
        packet.finish().expect("it has a chunk")
    }

    fn polled(hold: &mut SackHold) -> Vec<Bytes> {
        std::iter::from_fn(|| hold.poll()).collect()
    }

    #[test]
    fn sack_is_delayed_until_earlier_messages_are_replicated() {
        let now = crate::test_epoch();
        let mut hold = SackHold::new(MAX, None);
        let sacks = [packet(SACK, 1), packet(SACK, 2)];
        assert_eq!(hold.pass(now, sacks[0].clone()), Some(sacks[0].clone()));
        assert_eq!((hold.register(), hold.register()), (1, 2));
        assert_eq!(hold.pass(now, sacks[0].clone()), None);
        let other = packet(wire::DATA, 3);
        assert_eq!(hold.pass(now, other.clone()), Some(other));
        assert_eq!(hold.register(), 3);
        assert_eq!(hold.pass(now, sacks[1].clone()), None);
        hold.mark_replicated(2);
        assert_eq!(polled(&mut hold), [] as [Bytes; 0], "1 is not safe");
        hold.mark_replicated(1);
        assert_eq!(polled(&mut hold), sacks[..1]);
        hold.mark_replicated(3);
        assert_eq!(polled(&mut hold), sacks[1..]);
        assert_eq!(hold.deadline(), None);
    }

    #[test]
    fn withheld_sctp_sack_is_sent_after_a_timeout_even_if_its_message_is_not_yet_replicated() {
        let now = crate::test_epoch();
        let mut hold = SackHold::new(MAX, None);
        let sack = packet(SACK, 1);
        let one = std::slice::from_ref(&sack);
        assert_eq!((hold.register(), hold.pass(now, sack.clone())), (1, None));
        let later = now + MAX / 2;
        assert_eq!((hold.register(), hold.pass(later, sack.clone())), (2, None));
        assert_eq!(hold.deadline(), Some(now + MAX));
        hold.handle_timeout(now + MAX);
        assert_eq!(polled(&mut hold), one);
        assert_eq!(hold.deadline(), Some(later + MAX));
        // Marking a message as replicated after its timeout has no effect.
        hold.mark_replicated(1);
        hold.mark_replicated(2);
        assert_eq!(polled(&mut hold), one);
        let mut off = SackHold::new(Duration::ZERO, None);
        assert_eq!(
            (off.register(), off.pass(now, sack.clone())),
            (0, Some(sack))
        );
    }

    #[test]
    fn partitioned_node_withholds_the_sack_for_unreplicated_data_even_after_the_timeout() {
        let now = crate::test_epoch();
        let reachability = Reachability::new(now);
        let mut hold = SackHold::new(MAX, Some(reachability.clone()));
        let sack = packet(SACK, 1);
        let later = now + MAX / 2;
        assert_eq!((hold.register(), hold.pass(later, sack.clone())), (1, None));
        reachability.confirm(later - MAX / 4);
        hold.handle_timeout(later + MAX);
        assert_eq!(polled(&mut hold), [] as [Bytes; 0]);
        assert_eq!(hold.deadline(), Some(later + MAX + CHECK_INTERVAL));
        // Even on an isolated node, a delayed SACK is sent once its data is replicated.
        assert_eq!(
            (hold.register(), hold.pass(later + MAX, sack.clone())),
            (2, None)
        );
        hold.mark_replicated(1);
        assert_eq!(polled(&mut hold), std::slice::from_ref(&sack));
        reachability.confirm(later + MAX);
        hold.handle_timeout(later + MAX * 2);
        assert_eq!(polled(&mut hold), [sack]);
        assert_eq!(hold.deadline(), None);
    }

    #[test]
    fn sack_waits_longer_for_message_replication_after_a_network_partition_heals() {
        let now = crate::test_epoch();
        let reachability = Reachability::new(now);
        let mut hold = SackHold::new(MAX, Some(reachability.clone()));
        let sack = packet(SACK, 1);
        let sent = now + MAX;
        assert_eq!((hold.register(), hold.pass(sent, sack.clone())), (1, None));
        assert!(
            !hold.may_lose(sent + MAX / 2, false),
            "still within the hold time"
        );
        assert!(hold.may_lose(sent + MAX / 2, true));
        hold.handle_timeout(sent + MAX);
        assert!(hold.may_lose(sent + MAX, false));
        let back = sent + MAX * 10;
        reachability.confirm(back);
        hold.handle_timeout(back);
        assert!(hold.may_lose(back, false), "replication is still in flight");
        assert_eq!(hold.deadline(), Some(back + MAX * 10));
        hold.handle_timeout(back + MAX * 10);
        assert_eq!(polled(&mut hold), std::slice::from_ref(&sack));
        assert!(!hold.may_lose(back + MAX * 10, true));

        // After a long partition heals, the SACK waits at most `EXTENSION_MAX` longer. Replicating
        // the message releases the SACK at once.
        let sent = back + MAX * 20;
        assert_eq!((hold.register(), hold.pass(sent, sack.clone())), (2, None));
        hold.handle_timeout(sent + MAX);
        let back = sent + MAX * 100;
        reachability.confirm(back);
        hold.handle_timeout(back);
        assert_eq!(hold.deadline(), Some(back + EXTENSION_MAX));
        hold.mark_replicated(2);
        assert_eq!(polled(&mut hold), [sack]);
        assert!(!hold.may_lose(back, true));
    }
}
