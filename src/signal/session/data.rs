//! Routes data messages between the client and the room.
//!
//! The client's messages are stamped with its identity and sequence number. Messages from other
//! participants are filtered, deduplicated and passed to the media engine. They are queued until
//! the client's data channel opens.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_model::id::{Identity, ParticipantSid};
use livekit_protocol as proto;
use prost::Message as _;

use super::core::Core;
use super::live::Live;
use super::{Output, rejoin};
use crate::data::{DataOut, Delegation, Rewrite, RoutingFields, content, inspect, rewrite};
use crate::media::{self, Channel, Target};

/// The send queues and sequence numbers of a client's data channels.
#[derive(Debug)]
pub(super) struct Channels {
    queues: [Queue; 3],
    queue_bytes_max: usize,
    /// Highest data message sequence number accepted from the client.
    sequence: u32,
    /// Highest number that every node of the room had at the takeover. A lower one may still be missing
    /// for a recipient on the previous home, so only recipients drop repeats of those.
    forwarded: u32,
    /// Highest data message sequence number that a previous home may have acknowledged to the
    /// client.
    acknowledged: u32,
    /// Highest data message sequence number delivered to the client, per sender.
    received: BTreeMap<ParticipantSid, u32>,
}

/// Messages waiting for a data channel to open. A full queue drops the oldest.
#[derive(Debug, Default)]
struct Queue {
    open: bool,
    waiting: VecDeque<(Instant, Bytes)>,
    bytes: usize,
}

/// Longest wait of a lossy message for its data channel to open.
const LOSSY_WAIT_MAX: Duration = Duration::from_secs(1);

/// When the map of per-sender sequence numbers exceeds the room's size by this much, the session
/// evicts senders that have left the room.
const SENDERS_MAX: usize = 1024;

impl Channels {
    pub(super) fn new(queue_bytes_max: usize) -> Self {
        Self {
            queues: Default::default(),
            queue_bytes_max,
            sequence: 0,
            forwarded: 0,
            acknowledged: 0,
            received: BTreeMap::new(),
        }
    }

    /// Whether any channel to the client has opened.
    pub(super) fn is_open(&self) -> bool {
        self.queues.iter().any(|queue| queue.open)
    }

    fn queue(&mut self, channel: Channel) -> &mut Queue {
        let [reliable, lossy, data_track] = &mut self.queues;
        match channel {
            Channel::Reliable | Channel::Custom => reliable,
            Channel::Lossy => lossy,
            Channel::DataTrack => data_track,
        }
    }

    /// Returns the highest sequence number accepted from the client. The client retransmits later
    /// messages after a resume.
    pub(super) fn last_sequence(&self) -> u32 {
        self.sequence.max(self.forwarded)
    }

    /// Returns the sender's highest sequence number delivered to the client, or 0 if there is none.
    pub(super) fn last_received(&self, sender: &ParticipantSid) -> u32 {
        self.received.get(sender).copied().unwrap_or_default()
    }

    /// Returns the highest data message sequence number that may have been acknowledged to the
    /// client.
    pub(super) fn acknowledged(&self) -> u32 {
        self.acknowledged.max(self.last_sequence())
    }

    /// Restores the data message sequence numbers after a takeover: the highest that the previous
    /// home accepted, and the highest that it acknowledged.
    pub(super) fn restore(&mut self, sequence: u32, acknowledged: u32) {
        self.forwarded = sequence;
        self.acknowledged = acknowledged;
    }
}

impl Live {
    /// Validates a data message from the client and forwards it to the room.
    pub(super) fn handle_data(&mut self, core: &mut Core, channel: Channel, payload: &[u8]) {
        if !self.me.permission.can_publish_data {
            core.discards.refused_data += 1;
            return;
        }
        if payload.len() > core.config.limits.data_message_bytes_max {
            core.discards.malformed_data += 1;
            return;
        }
        match channel {
            Channel::DataTrack => return self.send_track_packet(core, payload),
            Channel::Custom => {
                return self.handle_data(core, Channel::Reliable, &user_packet(payload));
            }
            Channel::Reliable | Channel::Lossy => {}
        }
        let Ok(routing) = inspect(payload) else {
            core.discards.malformed_data += 1;
            return;
        };
        if !self.may_send(routing.content) {
            core.discards.refused_data += 1;
            return;
        }
        if channel == Channel::Reliable && routing.sequence != 0 {
            if routing.sequence <= self.channels.sequence {
                core.discards.duplicate_data += 1;
                return;
            }
            tracing::trace!(sequence = routing.sequence, "data message received");
            let last = self.channels.last_sequence();
            self.channels.sequence = routing.sequence;
            if last
                .checked_add(1)
                .is_some_and(|next| next < routing.sequence)
            {
                tracing::debug!(room = %core.room, participant = %core.sid, last, sequence = routing.sequence,
                    "gap in the client's data sequence numbers");
            }
        }
        match self.rewrite_for_delivery(core, channel, payload, routing) {
            Some(out) => core.output(Output::Data(Arc::new(out))),
            None => core.discards.malformed_data += 1,
        }
    }

    fn may_send(&self, content: u32) -> bool {
        match content {
            content::SPEAKER => false,
            content::TRANSCRIPTION => self.me.permission.agent,
            _ => true,
        }
    }

    /// Rewrites the packet's sender, sequence number and destinations for delivery.
    fn rewrite_for_delivery(
        &self,
        core: &Core,
        channel: Channel,
        payload: &[u8],
        routing: RoutingFields,
    ) -> Option<DataOut> {
        let hidden = self.me.permission.hidden;
        let destinations = self.destinations(&routing);
        // Drop the packet if none of its recipients is in the room, because an empty destination
        // list would mean broadcast.
        let to_sids_only = routing.destinations.is_empty() && !routing.destination_sids.is_empty();
        if to_sids_only && destinations.is_empty() {
            return None;
        }
        let own = if hidden {
            ""
        } else {
            self.me.identity.as_str()
        };
        let delegation = self.is_delegated(&routing).then_some(Delegation {
            on_behalf_of: &routing.participant_identity,
            agent: own,
        });
        // An encrypted packet keeps its true sender, whose key the recipients need.
        let identity = match delegation {
            Some(delegation) if routing.is_text => delegation.on_behalf_of,
            _ => own,
        };
        // A message without a number is never cached or replayed.
        let is_unnumbered = hidden || !core.kind.replays_data() || channel != Channel::Reliable;
        let sequence = if is_unnumbered || routing.sequence == 0 {
            0
        } else {
            routing
                .sequence
                .saturating_add(rejoin::sequence_offset(&self.me))
        };
        let with = Rewrite {
            lossy: channel != Channel::Reliable,
            identity,
            sid: if hidden { "" } else { self.me.sid.as_str() },
            sequence,
            destinations: &destinations,
            delegation,
        };
        let payload = rewrite(payload, &with).ok()?;
        Some(DataOut {
            from: self.me.sid.clone(),
            from_identity: self.me.identity.clone(),
            channel,
            destinations,
            sequence,
            content: routing.content,
            payload,
            sender: self.introduction(core),
        })
    }

    /// Returns whether an agent sends the packet for another participant, as it does with a transcript.
    fn is_delegated(&self, routing: &RoutingFields) -> bool {
        self.me.permission.agent
            && !["", self.me.identity.as_str()].contains(&routing.participant_identity.as_str())
            && (routing.is_text || routing.content == content::ENCRYPTED)
    }

    fn destinations(&self, routing: &RoutingFields) -> Vec<Identity> {
        if !routing.destinations.is_empty() || routing.destination_sids.is_empty() {
            return routing.destinations.clone();
        }
        let sids: BTreeSet<_> = routing
            .destination_sids
            .iter()
            .map(String::as_str)
            .collect();
        let present = &self.room.participants;
        let logged = sids
            .iter()
            .filter_map(|sid| present.with_sid(&(*sid).into()));
        let introduced = self.introduced().filter(|info| sids.contains(&*info.sid));
        let logged = logged.map(|one| one.identity.clone());
        logged
            .chain(introduced.map(|info| Identity(info.identity)))
            .collect()
    }

    /// Filters a data message from the room and delivers it to the client in order.
    pub(super) fn handle_room_data(&mut self, core: &mut Core, message: &Arc<DataOut>) {
        if message.from == core.sid
            || !message.is_for(&core.identity)
            || !core.kind.has_signalling()
        {
            return;
        }
        if message.content == content::METRICS && !self.me.permission.can_subscribe_metrics {
            return;
        }
        if message.channel == Channel::DataTrack {
            if let Some(packet) = self.track_packet_for_client(message) {
                self.send_data(core, Channel::DataTrack, packet.into());
            }
        } else if message.sequence == 0 {
            self.deliver_data(core, message);
        } else if !self.buffer_if_out_of_order(core, message) {
            self.deliver_data(core, message);
            self.release_next(core, &message.from);
        }
    }

    /// Passes a message to the media engine unless it is a duplicate.
    pub(super) fn deliver_data(&mut self, core: &mut Core, message: &DataOut) {
        if message.sequence != 0 && !self.accept(message) {
            core.discards.duplicate_data += 1;
            return;
        }
        tracing::trace!(from = %message.from, sequence = message.sequence, "delivering data message");
        let sender = self
            .room
            .participants
            .get(&message.from_identity)
            .filter(|sender| sender.sid == message.from && self.is_visible(core, sender));
        let Some(sender) = sender.map(Arc::clone) else {
            return self.send_with_introduction(core, message);
        };
        self.ensure_announced(core, &sender);
        self.send_data(core, message.channel, message.payload.clone());
    }

    /// Records the message's sequence number. Returns false if the client already has an equal or
    /// higher number from this sender.
    fn accept(&mut self, message: &DataOut) -> bool {
        let received = &mut self.channels.received;
        let present = &self.room.participants;
        if received.len() >= SENDERS_MAX + present.len() && !received.contains_key(&message.from) {
            received.retain(|sid, _| present.with_sid(sid).is_some());
        }
        let last = received.entry(message.from.clone()).or_default();
        if message.sequence <= *last {
            return false;
        }
        *last = message.sequence;
        true
    }

    pub(super) fn send_data(&mut self, core: &mut Core, channel: Channel, payload: Bytes) {
        let bytes_max = self.channels.queue_bytes_max;
        let queue = self.channels.queue(channel);
        if queue.open {
            core.media(media::Command::SendData {
                target: core.primary(),
                channel,
                payload,
            });
            return;
        }
        queue.bytes += payload.len();
        queue.waiting.push_back((core.now, payload));
        while queue.bytes > bytes_max
            && let Some((_, oldest)) = queue.waiting.pop_front()
        {
            queue.bytes -= oldest.len();
            core.discards.overflowed_data += 1;
        }
    }

    /// Sends the messages that were queued before the data channel opened. Clients receive data
    /// only on their primary peer connection.
    pub(super) fn handle_channel_open(
        &mut self,
        core: &mut Core,
        target: Target,
        channel: Channel,
    ) {
        if target != core.primary() {
            return;
        }
        let queue = self.channels.queue(channel);
        tracing::trace!(
            ?channel,
            waiting = queue.waiting.len(),
            "data channel opened"
        );
        queue.open = true;
        queue.bytes = 0;
        for (at, payload) in std::mem::take(&mut queue.waiting) {
            if channel.is_lossy() && at + LOSSY_WAIT_MAX < core.now {
                core.discards.overflowed_data += 1;
                continue;
            }
            core.media(media::Command::SendData {
                target: core.primary(),
                channel,
                payload,
            });
        }
    }

    /// Records the last sequence number that a resuming client received from `sender`. This
    /// includes senders that have left the room, because their messages may still be replayed.
    pub(super) fn note_received(&mut self, sender: ParticipantSid, sequence: u32) {
        let received = &mut self.channels.received;
        let is_present = || self.room.participants.with_sid(&sender).is_some();
        if received.len() < SENDERS_MAX || is_present() {
            let last = received.entry(sender).or_default();
            *last = sequence.max(*last);
        }
    }
}

/// Wraps the payload of a custom data channel in a user packet, as LiveKit does.
fn user_packet(payload: &[u8]) -> Vec<u8> {
    let user = proto::UserPacket {
        payload: payload.to_vec(),
        ..proto::UserPacket::default()
    };
    proto::DataPacket {
        value: Some(proto::data_packet::Value::User(user)),
        ..proto::DataPacket::default()
    }
    .encode_to_vec()
}
