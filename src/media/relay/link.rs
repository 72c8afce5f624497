//! A relay link to another node: address, keys, counters, RTT and liveness.
//!
//! The link encrypts and decrypts packets. The router owns it and interprets the messages.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use flotilla_model::id::{BootId, NodeId};

use crate::discard::Discard;
use crate::relay::fec::{LossMeter, Protection};
use crate::relay::keys::{self, DirectionKey, HEAD_LEN, LinkEnd, ReplayWindow, TAG_LEN};
use crate::relay::message;
use crate::relay::probes::ProbeCounts;
use crate::relay::transit::Detour;
use crate::wire::Wire;

/// Interval between the pings that measure a relay link's RTT.
pub const PING_INTERVAL: Duration = Duration::from_secs(1);
/// A link is down after this long without an authenticated packet.
const LINK_TIMEOUT: Duration = Duration::from_secs(4);
/// RTT assumed before the first measurement.
const RTT_DEFAULT: Duration = Duration::from_millis(50);

/// A larger gap in the packet counter is no loss: the sender's engine has restarted.
const GAP_MAX: u64 = 1 << 24;
/// Limits the effect of one late ping on the jitter.
const JITTER_STEP_MAX: Duration = Duration::from_millis(200);

/// The local inputs to a link's key derivation.
#[derive(Clone, Copy)]
pub struct Local<'a> {
    /// This node's id and process incarnation.
    pub end: LinkEnd,
    /// The local shard's index.
    pub shard: u16,
    /// The cluster's relay secrets.
    pub secrets: &'a keys::RelaySecrets,
}

/// The highest id of a real node. Higher values are pseudo node ids for this node's own shards (see
/// [`sibling`]).
pub const NODE_ID_MAX: u64 = u64::MAX - (1 << 16);

/// Returns the pseudo node id of `shard` on this node. A track forwarded to another room may need a
/// relay between two local shards, which uses these ids.
#[must_use]
pub const fn sibling(shard: u16) -> NodeId {
    NodeId(u64::MAX - shard as u64)
}

impl Local<'_> {
    /// Returns this end's key derivation inputs for a link to `node`. A link between two local
    /// shards uses pseudo node ids ([`sibling`]) at both ends.
    #[must_use]
    pub const fn towards(mut self, node: NodeId) -> Self {
        if node.0 > NODE_ID_MAX {
            self.end.node = sibling(self.shard);
            self.shard = 0;
        }
        self
    }
}

/// A link to another node.
pub struct Link {
    /// The remote node's id and process incarnation.
    pub remote: LinkEnd,
    /// The remote node's relay address.
    pub address: SocketAddr,
    /// Whether the remote node was removed. The link keeps its keys and counters, to prevent nonce
    /// reuse if that node is added again.
    pub is_removed: bool,
    /// The detour through a third node, used while the direct link is down.
    pub detour: Option<Detour>,
    /// Number of relay packets sent on this link.
    pub packets_sent: u64,
    /// Number of relay packets received on this link that passed authentication.
    pub packets_received: u64,
    /// The loss of incoming packets.
    pub loss: LossMeter,
    /// The loss in both directions together.
    pub probes: ProbeCounts,
    /// The redundancy of outgoing media.
    pub protection: Protection,
    /// The smoothed difference between the RTTs of consecutive pings.
    pub jitter: Option<Duration>,
    latest_rtt: Option<Duration>,
    /// The packets received and lost before the current sample.
    sampled: (u64, u64),
    created_at: Instant,
    sealing: DirectionKey,
    /// One key for each accepted secret.
    opening: Vec<DirectionKey>,
    counter: u64,
    replay: ReplayWindow,
    first_received: Option<u64>,
    /// When a ping was last answered.
    last_pong: Option<Instant>,
    rtt: Option<Duration>,
    ping: Option<(u64, Instant)>,
    next_ping: Instant,
}

impl Link {
    /// Creates a link. The initial nonce `counter` must exceed all counters used on this link since
    /// either node last restarted.
    #[must_use]
    pub fn new(
        now: Instant,
        local: Local<'_>,
        node: NodeId,
        boot: BootId,
        address: SocketAddr,
        counter: u64,
    ) -> Self {
        let remote = LinkEnd { node, boot };
        Self {
            remote,
            address,
            is_removed: false,
            detour: None,
            packets_sent: 0,
            packets_received: 0,
            loss: LossMeter::default(),
            probes: ProbeCounts::default(),
            protection: Protection::default(),
            jitter: None,
            latest_rtt: None,
            sampled: (0, 0),
            created_at: now,
            sealing: DirectionKey::derive(&local.secrets.current, local.shard, local.end, remote),
            opening: (local.secrets.accepted())
                .map(|secret| DirectionKey::derive(secret, local.shard, remote, local.end))
                .collect(),
            counter,
            replay: ReplayWindow::default(),
            first_received: None,
            last_pong: None,
            rtt: None,
            ping: None,
            next_ping: now,
        }
    }

    /// Returns the key identifiers that incoming packets may have.
    pub fn tags(&self) -> impl Iterator<Item = u32> {
        self.opening.iter().map(|key| key.tag)
    }

    /// Returns the smoothed RTT, or a default before the first measurement.
    #[must_use]
    pub fn rtt(&self) -> Duration {
        self.rtt.unwrap_or(RTT_DEFAULT)
    }

    /// Returns the smoothed RTT, if measured.
    #[must_use]
    pub fn measured_rtt(&self) -> Option<Duration> {
        self.rtt
    }

    /// Returns whether a ping was answered recently, so that both directions work.
    #[must_use]
    pub fn is_up(&self, now: Instant) -> bool {
        self.last_pong
            .is_some_and(|last_pong| now.saturating_duration_since(last_pong) < LINK_TIMEOUT)
    }

    /// Returns the number of lost incoming packets, from gaps in the counter.
    #[must_use]
    pub fn packets_lost(&self) -> u64 {
        let sent = match (self.first_received, self.replay.highest()) {
            (Some(first), Some(highest)) => highest.saturating_sub(first) + 1,
            _ => 0,
        };
        sent.saturating_sub(self.packets_received)
    }

    /// Returns whether the link is down, and has had time to come up.
    #[must_use]
    pub fn has_timed_out(&self, now: Instant) -> bool {
        !self.is_up(now) && now >= self.created_at + LINK_TIMEOUT
    }

    /// Returns the numbers of expected and of lost packets since [`Self::start_sample`].
    #[must_use]
    pub fn sampled_loss(&self) -> (u64, u64) {
        let gap = self.packets_lost().saturating_sub(self.sampled.1);
        let lost = if gap > GAP_MAX { 0 } else { gap };
        (self.packets_received - self.sampled.0 + lost, lost)
    }

    /// Begins the interval of [`Self::sampled_loss`].
    pub fn start_sample(&mut self) {
        self.sampled = (self.packets_received, self.packets_lost());
    }

    /// Encrypts and sends the message that `write` builds. Does nothing if the message is empty or
    /// the remote node was removed.
    pub fn send<W: Wire>(&mut self, wire: &mut W, write: impl FnOnce(&mut [u8]) -> usize) {
        if self.is_removed {
            return;
        }
        let counter = self.counter;
        let key = &self.sealing;
        let mut is_sent = false;
        let seal = |buffer: &mut [u8]| {
            let end = buffer.len().saturating_sub(TAG_LEN);
            let len = match buffer.get_mut(HEAD_LEN..end) {
                Some(room) => write(room),
                None => 0,
            };
            if len == 0 {
                return 0;
            }
            is_sent = true;
            key.seal(buffer, len, counter)
        };
        match &mut self.detour {
            None => wire.send_relay(self.address, seal),
            Some(detour) => wire.send_relay(detour.address, |buffer| detour.wrap(buffer, seal)),
        }
        if is_sent {
            self.counter += 1;
            self.packets_sent += 1;
        }
    }

    /// Authenticates and decrypts a relay packet in place.
    ///
    /// # Errors
    /// `Unauthenticated` or `Replayed`.
    pub fn open<'a>(&mut self, packet: &'a mut [u8]) -> Result<&'a [u8], Discard> {
        let (tag, _) = keys::head(packet)?;
        let key = self.opening.iter().find(|key| key.tag == tag);
        let (counter, plain) = key.ok_or(Discard::Unauthenticated)?.open(packet)?;
        self.replay.accept(counter)?;
        self.first_received = Some(
            self.first_received
                .map_or(counter, |first| first.min(counter)),
        );
        self.packets_received += 1;
        Ok(plain)
    }

    /// When the next ping is due.
    #[must_use]
    pub fn next_ping(&self) -> Instant {
        self.next_ping
    }

    /// Whether the next ping is due, and the last one has no answer.
    #[must_use]
    pub fn has_lost_ping(&self, now: Instant) -> bool {
        now >= self.next_ping && self.ping.is_some()
    }

    /// Sends a ping if one is due. Lost pings are not retransmitted.
    pub fn ping<W: Wire>(&mut self, now: Instant, wire: &mut W) {
        if now < self.next_ping || self.is_removed {
            return;
        }
        self.next_ping = now + PING_INTERVAL;
        self.loss.sample(self.packets_received, self.packets_lost());
        let number = self.counter;
        self.ping = Some((number, now));
        self.send(wire, |buffer| message::write_ping(buffer, number));
    }

    /// Updates the RTT if the pong matches the outstanding ping.
    pub fn pong(&mut self, now: Instant, number: u64) {
        self.probes.handle_pong(number);
        if let Some((_, sent)) = self.ping.take_if(|(expected, _)| *expected == number) {
            self.last_pong = Some(now);
            let sample = now.saturating_duration_since(sent);
            if let Some(before) = self.latest_rtt.replace(sample) {
                self.jitter = Some(
                    (self.jitter.unwrap_or_default() * 15
                        + sample.abs_diff(before).min(JITTER_STEP_MAX))
                        / 16,
                );
            }
            self.rtt = Some(self.rtt.map_or(sample, |rtt| (rtt * 7 + sample) / 8));
        }
    }
}
