//! Limits the data messages of clients outside the stage, and delivers messages to viewers.
//!
//! One broadcast costs a full node a write per viewer. All clients outside the stage therefore share
//! one rate of broadcasts to the audience. Their further broadcasts reach fewer participants.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_control::audience::IdentityHash;
use flotilla_model::id::{NodeId, ParticipantSid, RoomName};
use flotilla_model::media::Channel;
use flotilla_model::rate::{RateLimiter, cost};
use flotilla_signal::api::rpc::caller_of;
use flotilla_signal::data::{DataOut, content};

use super::super::Rooms;
use super::Viewer;
use crate::inbox::Message;
use crate::mesh::proto::Reach;

/// Data messages per second that one viewer may send.
const VIEWER_PER_SECOND: u32 = 50;
/// Data messages per second that the viewers of one room and node may send together.
const NODE_PER_SECOND: u32 = 1000;
/// Broadcasts per second with which one client may compete for the audience's rate.
const SENDER_BROADCASTS_PER_SECOND: u32 = 2;
/// For how long a sender may exceed its rates after a pause.
const SENDER_BURST: Duration = Duration::from_secs(4);
/// Number of chunks and trailers that follow the header of a data stream to the audience.
const STREAM_PACKETS_MAX: u32 = 8;
/// A message with more destinations than this counts as a broadcast.
const DESTINATIONS_MAX: usize = 16;

/// The limits of one room on one node.
#[derive(Default)]
pub(super) struct Limits {
    from_viewers: RateLimiter,
    /// Bounds what all nodes admit together in the second before their reports agree.
    to_viewers: RateLimiter,
    /// The senders that are in the log but not on the stage.
    logged: BTreeMap<ParticipantSid, Sender>,
}

impl Limits {
    /// Forgets the logged senders that have been silent for a while.
    pub(super) fn evict_idle(&mut self, now: Instant) {
        self.logged.retain(|_, one| !one.messages.is_idle(now));
    }
}

/// The limits of one client outside the stage.
pub(super) struct Sender {
    messages: RateLimiter,
    broadcasts: RateLimiter,
    /// Number of packets of its admitted data streams that may still reach the audience.
    stream_packets: u32,
}

impl Default for Sender {
    fn default() -> Self {
        Self {
            messages: RateLimiter::new(SENDER_BURST),
            broadcasts: RateLimiter::new(SENDER_BURST),
            stream_packets: 0,
        }
    }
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
            let (own, all) = (&mut viewer.chat.messages, &mut audience.chat.from_viewers);
            if own.try_take(now, cost(1, VIEWER_PER_SECOND)).is_err()
                || all.try_take(now, cost(1, NODE_PER_SECOND)).is_err()
            {
                self.limited.dropped += 1;
                return None;
            }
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
            // This only marks the sender as recent.
            let _ = sender.messages.try_take(now, SENDER_BURST);
            (sender, Reach::Logged)
        } else {
            return Some(Reach::All);
        };
        if (1..=DESTINATIONS_MAX).contains(&message.destinations.len()) {
            return Some(Reach::All);
        }
        let per_second = self.audiences.messages_per_second;
        let is_admitted = if per_second == 0 {
            true
        } else if matches!(
            message.content,
            content::STREAM_CHUNK | content::STREAM_TRAILER
        ) {
            let left = sender.stream_packets.checked_sub(1);
            sender.stream_packets = left.unwrap_or(0);
            left.is_some()
        } else {
            let own_rate = cost(1, SENDER_BROADCASTS_PER_SECOND.max(per_second / 2));
            let is_admitted = sender.broadcasts.try_take(now, own_rate).is_ok()
                && audience.reports.admit_broadcast(per_second);
            if message.content == content::STREAM_HEADER && is_admitted {
                let left = sender.stream_packets.min(STREAM_PACKETS_MAX);
                sender.stream_packets = left + STREAM_PACKETS_MAX;
            }
            is_admitted
        };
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
    pub(in crate::hub::rooms) fn deliver_to_viewers(
        &mut self,
        now: Instant,
        name: &RoomName,
        message: &Arc<DataOut>,
        reach: Reach,
    ) {
        let audience = self
            .rooms
            .get_mut(name)
            .and_then(|local| local.audience.as_mut());
        let Some(audience) = audience.filter(|one| one.len() > 0 && reaches_viewers(reach)) else {
            return;
        };
        let packets_per_second = self
            .audiences
            .messages_per_second
            .saturating_mul(1 + STREAM_PACKETS_MAX);
        if reach == Reach::Chat
            && audience
                .chat
                .to_viewers
                .try_take(now, cost(1, packets_per_second))
                .is_err()
        {
            self.limited.withheld += 1;
            return;
        }
        let is_of_track = message.channel == Channel::DataTrack;
        let room = self.state.rooms.get(name).filter(|_| is_of_track);
        let source = room.and_then(|room| message.data_track(room));
        let deliver = |viewer: &Viewer| {
            let handle = || source.and_then(|(from, track)| viewer.record.data_handle(from, track));
            if let Some(inbox) = viewer
                .inbox
                .as_ref()
                .filter(|_| !is_of_track || handle().is_some())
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
