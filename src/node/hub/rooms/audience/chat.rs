//! Limits the data messages of clients outside the stage, and delivers messages to viewers.
//!
//! One broadcast costs a full node a write per viewer. All clients outside the stage therefore share
//! one rate of broadcast packets, which falls as the audience grows. Their further broadcasts reach
//! fewer participants. Each limit drops lossy packets first.
//!
//! That rate is `room.audience_deliveries_per_second` divided by a packet's cost, and at least four
//! a second. The cost is the sum of the most viewers on one shard, the most logged participants on
//! one node, and the audience nodes. One node delivers at most twice that rate to its viewers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_control::audience::IdentityHash;
use flotilla_control::audience::reports::Reports;
use flotilla_model::id::{NodeId, ParticipantSid, RoomName};
use flotilla_model::media::Channel;
use flotilla_model::rate::{RateLimiter, cost};
use flotilla_model::room::Room;
use flotilla_signal::api::rpc::caller_of;
use flotilla_signal::data::{DataOut, content};

use super::super::Rooms;
use super::Viewer;
use crate::inbox::Message;
use crate::mesh::proto::Reach;

/// Data messages per second that one viewer may send.
const VIEWER_PER_SECOND: u32 = 100;
/// Data messages per second that the viewers of one room and node may send together.
const NODE_PER_SECOND: u32 = 1000;

/// For how long a sender may exceed its rates after a pause.
const SENDER_BURST: Duration = Duration::from_secs(4);
/// Number of packets that are admitted together with the header of a data stream: a chunk and the
/// trailer.
const STREAM_TAIL: u32 = 2;
/// Number of further packets that an admitted stream may send above the rate.
const STREAM_CREDIT: u32 = 8;
/// Payload bytes that count as one packet.
pub(super) const PACKET_BYTES: usize = 1200;
/// A message with more destinations than this counts as a broadcast.
const DESTINATIONS_MAX: usize = 16;

/// The limits of one room on one node.
pub(super) struct Limits {
    from_viewers: RateLimiter,
    /// Bounds what all nodes admit together in the second before their reports agree.
    to_viewers: RateLimiter,
    /// The senders that are in the log but not on the stage.
    logged: BTreeMap<ParticipantSid, Sender>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            from_viewers: RateLimiter::default(),
            to_viewers: RateLimiter::new(Duration::from_secs(2)),
            logged: BTreeMap::new(),
        }
    }
}

impl Limits {
    /// Forgets the logged senders that have left.
    pub(super) fn evict_absent(&mut self, room: &Room) {
        self.logged
            .retain(|sid, _| room.participants.with_sid(sid).is_some());
    }
}

/// The limits of one client outside the stage.
pub(super) struct Sender {
    messages: RateLimiter,
    broadcasts: RateLimiter,
    /// Number of its admitted data streams that have no trailer yet.
    open_streams: u32,
    /// Number of their chunks that were admitted with their headers.
    prepaid: u32,
    /// What remains of their [`STREAM_CREDIT`].
    credit: u32,
}

impl Default for Sender {
    fn default() -> Self {
        Self {
            messages: RateLimiter::new(SENDER_BURST),
            broadcasts: RateLimiter::new(SENDER_BURST),
            open_streams: 0,
            prepaid: 0,
            credit: 0,
        }
    }
}

impl Sender {
    /// Returns whether a broadcast reaches the audience, which takes `rate` packets per second.
    fn admit(&mut self, now: Instant, message: &DataOut, reports: &mut Reports, rate: u32) -> bool {
        let mut packets = packets_of(message);
        if matches!(
            message.content,
            content::STREAM_CHUNK | content::STREAM_TRAILER
        ) {
            if self.open_streams == 0 {
                return false;
            }
            if message.content == content::STREAM_TRAILER {
                self.open_streams -= 1;
                packets -= 1;
            } else if self.prepaid > 0 {
                self.prepaid -= 1;
                packets -= 1;
            }
        }
        let is_header = message.content == content::STREAM_HEADER;
        packets += STREAM_TAIL * u32::from(is_header);
        // One client may compete for half of the rate. A huge message must not displace seconds of chat.
        let is_admitted = packets == 0
            || packets / 2 <= rate
                && take(
                    &mut self.broadcasts,
                    now,
                    message,
                    cost(packets as usize, rate / 2),
                )
                && reports.admit_broadcast(packets, message.channel.is_lossy(), rate);
        if is_header && is_admitted {
            self.open_streams = (self.open_streams + 1).min(rate);
            self.prepaid = (self.prepaid + 1).min(self.open_streams);
            self.credit = STREAM_CREDIT;
        }
        if message.content == content::STREAM_CHUNK && !is_admitted {
            if let Some(credit) = self.credit.checked_sub(packets) {
                self.credit = credit;
                return true;
            }
            // With its trailer, the stream would look complete.
            self.open_streams = 0;
        }
        is_admitted
    }
}

fn packets_of(message: &DataOut) -> u32 {
    1 + (message.payload.len() / PACKET_BYTES) as u32
}

/// Returns whether `limiter` passes a message. Lossy ones leave half of its burst to reliable ones.
fn take(limiter: &mut RateLimiter, now: Instant, message: &DataOut, cost: Duration) -> bool {
    (!message.channel.is_lossy() || limiter.has_headroom(now))
        && limiter.try_take(now, cost).is_ok()
}

/// Counts of the data messages that the limits for audiences have affected.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Limited {
    /// Broadcasts that did not reach the viewers.
    pub withheld: u64,
    /// Messages from viewers that reached no participant.
    pub dropped: u64,
}

impl Limited {
    /// Returns the counts with their metric labels.
    #[must_use]
    pub const fn by_outcome(self) -> [(&'static str, u64); 2] {
        [("withheld", self.withheld), ("dropped", self.dropped)]
    }
}

impl Rooms {
    /// Selects the recipients of a message from a local client or the API. Returns `None` to drop it.
    pub(in crate::hub::rooms) fn reach(
        &mut self,
        now: Instant,
        name: &RoomName,
        message: &DataOut,
    ) -> Option<Reach> {
        let audience = self
            .rooms
            .get_mut(name)
            .and_then(|local| local.audience.as_mut());
        let (Some(audience), Some(room)) = (audience, self.state.rooms.get(name)) else {
            return Some(Reach::All);
        };
        let (sender, otherwise) = if let Some(viewer) = audience.viewers.get_mut(&message.from) {
            let own = &mut viewer.chat.messages;
            let all = &mut audience.chat.from_viewers;
            if !take(own, now, message, cost(1, VIEWER_PER_SECOND))
                || !take(all, now, message, cost(1, NODE_PER_SECOND))
            {
                self.limited.dropped += 1;
                return None;
            }
            viewer.may_be_listed |= !message.sender.is_empty();
            (&mut viewer.chat, Reach::Stage)
        } else if room
            .participants
            .with_sid(&message.from)
            .is_some_and(|one| !one.is_on_stage())
            && !room.audience_nodes().is_empty()
        {
            let sender = audience
                .chat
                .logged
                .entry(message.from.clone())
                .or_default();

            (sender, Reach::Logged)
        } else {
            return Some(Reach::All);
        };
        if (1..=DESTINATIONS_MAX).contains(&message.destinations.len()) {
            return Some(Reach::All);
        }
        let deliveries = self.audiences.deliveries_per_second;
        if deliveries == 0 {
            return Some(Reach::All);
        }
        let rate = audience.reports.packet_rate(deliveries);
        let is_admitted = sender.admit(now, message, &mut audience.reports, rate);
        self.limited.withheld += u64::from(!is_admitted);
        Some(if is_admitted { Reach::Chat } else { otherwise })
    }

    /// Returns the other nodes on which a viewer may be a recipient of `message`.
    pub(in crate::hub::rooms) fn audience_nodes_for(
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

    /// Delivers a data message to its recipients among the local viewers. They never pause the sender.
    /// `home` is the node of a sender that is a viewer.
    pub(in crate::hub::rooms) fn deliver_to_viewers(
        &mut self,
        now: Instant,
        name: &RoomName,
        message: &Arc<DataOut>,
        reach: Reach,
        home: Option<NodeId>,
    ) {
        let audience = self
            .rooms
            .get_mut(name)
            .and_then(|local| local.audience.as_mut());
        let Some(audience) = audience else {
            return;
        };
        audience.senders.handle_message(now, message, home);
        if audience.len() == 0 || !reaches_viewers(reach) {
            return;
        }
        let deliveries = self.audiences.deliveries_per_second;
        let rate = audience.reports.packet_rate(deliveries).saturating_mul(2);
        let cost = cost(packets_of(message) as usize, rate);
        if reach == Reach::Chat
            && deliveries > 0
            && !take(&mut audience.chat.to_viewers, now, message, cost)
        {
            self.limited.withheld += 1;
            return;
        }
        let is_of_track = message.channel == Channel::DataTrack;
        let room = if is_of_track {
            self.state.rooms.get(name)
        } else {
            None
        };
        let source = room.and_then(|room| message.data_track(room));
        let deliver = |viewer: &Viewer| {
            let handle = || source.and_then(|(from, track)| viewer.record.data_handle(from, track));
            if let Some(inbox) = viewer.inbox.as_ref()
                && (!is_of_track || handle().is_some())
            {
                let data = Message::Data(Arc::clone(message), None);
                self.missed.pass(inbox, message.channel, data);
            }
        };
        if message.destinations.is_empty() {
            audience.viewers.values().for_each(deliver);
        } else {
            let named = message
                .destinations
                .iter()
                .map(|one| IdentityHash::of(name, one));
            let named: BTreeSet<_> = named.collect();
            named
                .into_iter()
                .filter_map(|one| audience.with_hash(one))
                .for_each(deliver);
        }
    }
}

const fn reaches_viewers(reach: Reach) -> bool {
    matches!(reach, Reach::All | Reach::Chat)
}
