//! Limits the data messages of clients outside the stage.
//!
//! One broadcast costs a full node a write per viewer. All clients outside the stage therefore share one rate of
//! broadcast packets, which falls as the audience grows. Above it, reliable messages wait at their sender's home,
//! which closes that sender's SCTP window. Lossy ones reach fewer participants.
//!
//! That rate is `room.audience_deliveries_per_second` divided by a packet's cost, and at least four
//! a second. The cost is the sum of the most viewers on one shard, the most logged participants on
//! one node, and the audience nodes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_control::audience::reports::Reports;
use flotilla_model::id::{NodeId, ParticipantSid, RoomName};
use flotilla_model::participant::LeaveReason;
use flotilla_model::rate::{RateLimiter, cost};
use flotilla_signal::api::rpc::caller_of;
use flotilla_signal::data::DataOut;

use crate::Rooms;
use crate::inbox::Inbox;
use crate::link::proto::Reach;
use crate::receipt::Pending;

/// Data messages per second that one viewer may send.
const VIEWER_PER_SECOND: u32 = 100;
/// Data messages per second that the viewers of one room and node may send together.
const NODE_PER_SECOND: u32 = 1000;
/// For how long a sender may exceed its rates after a pause.
const SENDER_BURST: Duration = Duration::from_secs(4);
/// Payload bytes that count as one packet.
pub(super) const PACKET_BYTES: usize = 1200;
/// A message with more destinations than this counts as a broadcast.
const DESTINATIONS_MAX: usize = 16;
/// Number of packets that wait for senders which have left, in one room. Their windows no longer bound those.
const ORPHANED_PACKETS_MAX: u32 = 16 * 1024;

/// The limits of one room on one node.
pub(super) struct Limits {
    rates: Rates,
    /// Bounds the lossy broadcasts that all nodes admit together in the second before their reports agree.
    to_viewers: RateLimiter,
    senders: BTreeMap<ParticipantSid, Sender>,
    /// The senders with waiting messages. Each turn pays for one packet, so a large message delays only its sender.
    turns: VecDeque<ParticipantSid>,
}

/// The rates that a room's senders on one node share.
#[derive(Default)]
struct Rates {
    from_viewers: RateLimiter,
    broadcasts: RateLimiter,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            rates: Rates::default(),
            to_viewers: RateLimiter::new(Duration::from_secs(2)),
            senders: BTreeMap::new(),
            turns: VecDeque::new(),
        }
    }
}

impl Limits {
    /// Forgets idle senders. Returns the number of waiting packets.
    pub(super) fn tick(&mut self, now: Instant) -> u32 {
        self.senders.retain(|_, one| {
            !one.waiting.is_empty() || !one.messages.is_idle(now) || !one.lossy.is_idle(now)
        });
        self.senders
            .values()
            .fold(0, |sum, one| one.packets.saturating_add(sum))
    }

    pub(super) fn has_waiting(&self) -> bool {
        !self.turns.is_empty()
    }
}

/// The limits of one client outside the stage.
struct Sender {
    is_viewer: bool,
    messages: RateLimiter,
    lossy: RateLimiter,
    waiting: VecDeque<(Arc<DataOut>, Pending)>,
    /// Number of packets in `waiting`.
    packets: u32,
    /// Number of packets of the next message that the room's rate has covered.
    paid: u32,
}

impl Default for Sender {
    fn default() -> Self {
        Self {
            is_viewer: false,
            messages: RateLimiter::new(SENDER_BURST),
            lossy: RateLimiter::new(SENDER_BURST),
            waiting: VecDeque::new(),
            packets: 0,
            paid: 0,
        }
    }
}

impl Sender {
    /// Counts a viewer's message against its own rate and that of its node. Returns false if either refuses it.
    fn take_message(&mut self, now: Instant, is_lossy: bool, rates: &mut Rates) -> bool {
        if !self.is_viewer {
            return true;
        }
        let limiters = [
            (&mut self.messages, VIEWER_PER_SECOND),
            (&mut rates.from_viewers, NODE_PER_SECOND),
        ];
        let is_allowed = limiters
            .iter()
            .all(|(limiter, _)| allows(limiter, now, is_lossy));
        if is_allowed {
            for (limiter, rate) in limiters {
                limiter.take(now, cost(1, rate));
            }
        }
        is_allowed
    }

    /// Pays for at most `packets_max` packets of the next reliable message. Returns whether that may leave now.
    /// `rate` is the room's, or `None` if the message is no limited broadcast.
    fn pay(
        &mut self,
        now: Instant,
        (packets, packets_max): (u32, u32),
        rate: Option<u32>,
        (rates, reports): (&mut Rates, &mut Reports),
    ) -> bool {
        if let Some(rate) = rate {
            for _ in 0..packets.saturating_sub(self.paid).min(packets_max) {
                if rates
                    .broadcasts
                    .try_take(now, reports.packet_interval(rate))
                    .is_err()
                {
                    break;
                }
                reports.note_reliable();
                self.paid += 1;
            }
        }
        let may_leave =
            (rate.is_none() || self.paid >= packets) && self.take_message(now, false, rates);
        if may_leave {
            self.paid = 0;
        }
        may_leave
    }
}

fn packets_of(message: &DataOut) -> u32 {
    1 + (message.payload.len() / PACKET_BYTES) as u32
}

fn is_broadcast(message: &DataOut) -> bool {
    !(1..=DESTINATIONS_MAX).contains(&message.destinations.len())
}

/// Returns whether `limiter` passes a message. Lossy ones leave half of its burst to reliable ones.
fn allows(limiter: &RateLimiter, now: Instant, is_lossy: bool) -> bool {
    (!is_lossy || limiter.has_headroom(now)) && limiter.blocked_until(now).is_none()
}

fn take_lossy(limiter: &mut RateLimiter, now: Instant, message: &DataOut, rate: u32) -> bool {
    limiter
        .try_take(now, cost(packets_of(message) as usize, rate))
        .is_ok()
}

/// Counts of the data messages that the limits for audiences have affected.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Limited {
    /// Reliable messages that had to wait.
    pub delayed: u64,
    /// Lossy broadcasts that did not reach the viewers.
    pub withheld: u64,
    /// Messages that reached no participant.
    pub dropped: u64,
}

impl Limited {
    /// Returns the counts with their metric labels.
    #[must_use]
    pub const fn by_outcome(self) -> [(&'static str, u64); 3] {
        [
            ("delayed", self.delayed),
            ("withheld", self.withheld),
            ("dropped", self.dropped),
        ]
    }
}

impl<I: Inbox> Rooms<I> {
    /// Selects the recipients of a message from a local client or the API. Returns `None` if it waits or is dropped.
    pub(crate) fn admit(
        &mut self,
        now: Instant,
        name: &RoomName,
        message: &Arc<DataOut>,
        pending: Pending,
    ) -> Option<(Reach, Pending)> {
        let audience = self
            .rooms
            .get_mut(name)
            .and_then(|local| local.audience.as_deref_mut());
        let (Some(audience), Some(room)) = (audience, self.state.rooms.get(name)) else {
            return Some((Reach::All, pending));
        };
        let viewer = audience.viewers.get_mut(&message.from);
        let is_viewer = viewer
            .map(|one| one.may_be_listed |= !message.sender.is_empty())
            .is_some();
        let is_limited = is_viewer
            || !room.audience_nodes().is_empty()
                && room
                    .participants
                    .with_sid(&message.from)
                    .is_some_and(|one| !one.is_on_stage());
        let Limits {
            rates,
            senders,
            turns,
            ..
        } = &mut audience.chat;
        let is_lossy = message.channel.is_lossy();
        let must_follow = !is_lossy
            && senders
                .get(&message.from)
                .is_some_and(|one| !one.waiting.is_empty());
        if !is_limited && !must_follow {
            return Some((Reach::All, pending));
        }
        let sender = senders.entry(message.from.clone()).or_default();
        sender.is_viewer = is_viewer;
        let reports = &mut audience.reports;
        let deliveries = self.audiences.deliveries_per_second;
        let rate =
            (deliveries > 0 && is_broadcast(message)).then(|| reports.packet_rate(deliveries));
        let packets = packets_of(message);
        if is_lossy {
            if !sender.take_message(now, true, rates) {
                self.limited.dropped += 1;
                return None;
            }
            let Some(rate) = rate else {
                return Some((Reach::All, pending));
            };
            // One client may compete for half of the rate. A huge message must not displace seconds of chat.
            let is_admitted = packets / 2 <= rate
                && take_lossy(&mut sender.lossy, now, message, rate / 2)
                && reports.admit_lossy(packets, rate);
            self.limited.withheld += u64::from(!is_admitted);
            let otherwise = if is_viewer {
                Reach::Stage
            } else {
                Reach::Logged
            };
            return Some((if is_admitted { Reach::Chat } else { otherwise }, pending));
        }
        let packets_max = if turns.is_empty() { packets } else { 0 };
        if !must_follow && sender.pay(now, (packets, packets_max), rate, (rates, reports)) {
            return Some((Reach::All, pending));
        }
        if !must_follow {
            turns.push_back(message.from.clone());
        }
        sender.packets += packets;
        sender.waiting.push_back((Arc::clone(message), pending));
        self.limited.delayed += 1;
        self.polled.add(now, name);
        None
    }

    /// Sends the waiting messages that a room's rates now allow. Returns whether any still waits.
    pub(crate) fn poll_chat(&mut self, now: Instant, name: &RoomName) -> bool {
        let audience = self
            .rooms
            .get_mut(name)
            .and_then(|local| local.audience.as_deref_mut());
        let (Some(audience), Some(room)) = (audience, self.state.rooms.get(name)) else {
            return false;
        };
        let Limits {
            rates,
            senders,
            turns,
            ..
        } = &mut audience.chat;
        let deliveries = self.audiences.deliveries_per_second;
        let has_budget = deliveries > 0 && !room.audience_nodes().is_empty();
        let mut orphaned = 0;
        for sid in turns.iter() {
            let viewer = audience.viewers.get(sid).map(|one| &one.record);
            let record = viewer.or_else(|| room.participants.with_sid(sid));
            let Some(sender) = senders.get_mut(sid) else {
                continue;
            };
            orphaned += record.map_or(sender.packets, |_| 0);
            if record.map_or(orphaned > ORPHANED_PACKETS_MAX, |one| {
                !one.permission.can_publish_data
            }) {
                self.limited.dropped += std::mem::take(sender).waiting.len() as u64;
            }
        }
        let mut due = Vec::new();
        // These keep their places, so that the next packet of the rate goes to the sender that has waited longest.
        let mut blocked = Vec::new();
        while let Some(sid) = turns.pop_front() {
            let Some(sender) = senders.get_mut(&sid) else {
                continue;
            };
            let Some((message, _)) = sender.waiting.front() else {
                continue;
            };
            let is_on_stage = room
                .participants
                .with_sid(&sid)
                .is_some_and(|one| one.is_on_stage());
            let rate = (has_budget && !is_on_stage && is_broadcast(message))
                .then(|| audience.reports.packet_rate(deliveries));
            let packets = packets_of(message);
            let paid = sender.paid;
            if sender.pay(now, (packets, 1), rate, (rates, &mut audience.reports)) {
                sender.packets -= packets;
                due.extend(sender.waiting.pop_front());
            } else if sender.paid == paid {
                blocked.push(sid);
                continue;
            }
            turns.push_back(sid);
        }
        turns.extend(blocked);
        let has_waiting = !turns.is_empty();
        for (message, pending) in due {
            self.route(now, name, &message, Reach::All, pending);
        }
        has_waiting
    }

    fn take_waiting(
        &mut self,
        name: &RoomName,
        sid: &ParticipantSid,
    ) -> VecDeque<(Arc<DataOut>, Pending)> {
        let audience = self
            .rooms
            .get_mut(name)
            .and_then(|local| local.audience.as_mut());
        let sender = audience.and_then(|one| {
            one.chat.turns.retain(|other| other != sid);
            one.chat.senders.remove(sid)
        });
        sender.map(|one| one.waiting).unwrap_or_default()
    }

    /// Sends all waiting messages of one sender at once.
    pub(super) fn flush_chat(&mut self, now: Instant, name: &RoomName, sid: &ParticipantSid) {
        for (message, pending) in self.take_waiting(name, sid) {
            self.route(now, name, &message, Reach::All, pending);
        }
    }

    /// Sends the waiting messages of all rooms at once, because this node stops.
    pub fn flush_all_chat(&mut self, now: Instant) {
        for name in self.polled.rooms.clone() {
            let turns = self.audience(&name).map(|one| one.chat.turns.clone());
            for sid in turns.into_iter().flatten() {
                self.flush_chat(now, &name, &sid);
            }
        }
    }

    /// A moderator that removes a sender wants its flood to end.
    pub(crate) fn discard_chat_if_removed(
        &mut self,
        name: &RoomName,
        sid: &ParticipantSid,
        reason: LeaveReason,
    ) {
        if reason == LeaveReason::ParticipantRemoved {
            self.limited.dropped += self.take_waiting(name, sid).len() as u64;
        }
    }

    /// Returns the other nodes on which a viewer may be a recipient of `message`.
    pub(crate) fn audience_nodes_for(
        &self,
        name: &RoomName,
        message: &DataOut,
        reach: Reach,
    ) -> BTreeSet<NodeId> {
        let room = self.state.rooms.get(name);
        let Some(room) = room.filter(|room| !room.audience_nodes().is_empty()) else {
            return BTreeSet::new();
        };
        let is_elsewhere = |identity| {
            !room.participants.contains_key(identity)
                && self.viewer_of(name, identity).is_none()
                && caller_of(message.content, Some(identity.as_str())).is_none()
        };
        let named = &message.destinations;
        let is_needed =
            reaches_viewers(reach) && (named.is_empty() || named.iter().any(is_elsewhere));
        let nodes = room.audience_nodes().iter().copied();
        nodes
            .filter(|node| is_needed && *node != self.node)
            .collect()
    }

    /// Follows the sender of a message, and returns whether that is for the local viewers too. `home` is the node of a
    /// sender that is a viewer.
    pub(crate) fn note_for_audience(
        &mut self,
        now: Instant,
        name: &RoomName,
        message: &DataOut,
        reach: Reach,
        home: Option<NodeId>,
    ) -> bool {
        let Some(audience) = self
            .rooms
            .get_mut(name)
            .and_then(|local| local.audience.as_mut())
        else {
            return false;
        };
        audience.senders.handle_message(now, message, home);
        let deliveries = self.audiences.deliveries_per_second;
        let rate = audience.reports.packet_rate(deliveries).saturating_mul(2);
        let is_withheld = reach == Reach::Chat
            && message.channel.is_lossy()
            && deliveries > 0
            && audience.len() > 0
            && !take_lossy(&mut audience.chat.to_viewers, now, message, rate);
        self.limited.withheld += u64::from(is_withheld);
        reaches_viewers(reach) && !is_withheld
    }
}

const fn reaches_viewers(reach: Reach) -> bool {
    matches!(reach, Reach::All | Reach::Chat)
}
