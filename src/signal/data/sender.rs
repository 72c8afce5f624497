//! Checks a client's data packets, and stamps them with their sender and number.

use std::collections::BTreeSet;

use bytes::Bytes;
use flotilla_model::id::{Identity, ParticipantSid};
use flotilla_model::participant::Participant;
use flotilla_model::room::Room;
use livekit_protocol as proto;
use prost::Message as _;

use super::port::{Discards, Start};
use super::{Counter, DataOut, Delegation, Rewrite, RoutingFields, content, inspect, rewrite};
use crate::convert;
use crate::media::Channel;

/// What the node knows about a sender when its packet arrives.
pub struct SenderContext<'a> {
    /// The sender's current record.
    pub me: &'a Participant,
    /// Its room.
    pub room: Option<&'a Room>,
    /// Whether the sender is in the log, and not a viewer.
    pub is_logged: bool,
    /// Whether all nodes can replay every reliable message. Older ones do so only for visible, logged senders.
    pub numbers_all: bool,
    /// Finds a viewer's identity, for clients that name their recipients by sid.
    pub viewer_identity: &'a dyn Fn(&ParticipantSid) -> Option<Identity>,
}

#[derive(Debug)]
pub(super) struct Sender {
    pub(super) start: Start,
    /// The highest sequence number accepted from the client.
    pub(super) accepted: u32,
    /// Number of reliable messages that the client has not numbered.
    counted: u64,
}

impl Sender {
    pub(super) const fn new(start: Start) -> Self {
        Self {
            start,
            accepted: 0,
            counted: 0,
        }
    }

    pub(super) fn handle_packet(
        &mut self,
        channel: Channel,
        packet: Bytes,
        at: &SenderContext<'_>,
        discards: &mut Discards,
    ) -> Option<DataOut> {
        let me = at.me;
        let counter = if !me.permission.can_publish_data {
            &mut discards.refused
        } else if packet.len() > self.start.config.limits.data_message_bytes_max {
            &mut discards.malformed
        } else if channel == Channel::Custom {
            return self.handle_packet(Channel::Reliable, user_packet(&packet), at, discards);
        } else if channel == Channel::DataTrack {
            let message = DataOut {
                from: me.sid.clone(),
                from_identity: me.identity.clone(),
                ..DataOut::new(channel, 0, packet)
            };
            if at
                .room
                .is_some_and(|room| message.data_track(room).is_some())
            {
                return Some(message);
            }
            &mut discards.refused
        } else {
            match inspect(&packet) {
                Ok(routing) if !may_send(me, routing.content) => &mut discards.refused,
                Ok(routing) if !self.accept(channel, routing.sequence) => &mut discards.duplicate,
                Ok(routing) => match self.stamp(channel, &packet, routing, at) {
                    None => &mut discards.malformed,
                    stamped => return stamped,
                },
                Err(_) => &mut discards.malformed,
            }
        };
        *counter += 1;
        None
    }

    /// Records a packet's sequence number. Returns false if the client has sent it before.
    fn accept(&mut self, channel: Channel, sequence: u32) -> bool {
        let is_numbered = channel == Channel::Reliable && sequence != 0;
        if is_numbered && sequence > self.accepted {
            self.accepted = sequence;
            return true;
        }
        !is_numbered
    }

    /// Returns a reliable message's sequence number, and its counter if the client has not numbered it.
    fn number(&mut self, own: u32, at: &SenderContext<'_>) -> (u32, Option<Counter>) {
        if !at.numbers_all && (own == 0 || !at.is_logged || at.me.permission.hidden) {
            return (0, None);
        }
        if own != 0 {
            return (own.saturating_add(self.start.sequence_offset), None);
        }
        let Start {
            config, at: since, ..
        } = &self.start;
        let round = self.counted / u64::from(u32::MAX);
        let sequence = self.counted % u64::from(u32::MAX) + 1;
        self.counted += 1;
        let counter = Counter {
            origin: format!("{}/{}/{}", at.me.sid, config.node.0, since.0 + round).into(),
            time: (since.0 + round) * 1000,
        };
        (sequence as u32, Some(counter))
    }

    /// Rewrites the packet's sender, sequence number and destinations for delivery.
    fn stamp(
        &mut self,
        channel: Channel,
        packet: &[u8],
        mut routing: RoutingFields,
        at: &SenderContext<'_>,
    ) -> Option<DataOut> {
        let me = at.me;
        let hidden = me.permission.hidden;
        let destinations = take_destinations(&mut routing, at)?;
        let own = if hidden { "" } else { me.identity.as_str() };
        let delegation = is_delegated(me, &routing).then_some(Delegation {
            on_behalf_of: &routing.participant_identity,
            agent: own,
        });
        // An encrypted packet keeps its true sender, whose key the recipients need.
        let identity = match delegation {
            Some(delegation) if routing.is_text => delegation.on_behalf_of,
            _ => own,
        };
        let (sequence, counter) = match channel {
            Channel::Reliable => self.number(routing.sequence, at),
            _ => (0, None),
        };
        let with = Rewrite {
            lossy: channel != Channel::Reliable,
            identity,
            sid: if hidden { "" } else { me.sid.as_str() },
            sequence: if hidden || counter.is_some() {
                0
            } else {
                sequence
            },
            destinations: &destinations,
            delegation,
        };
        let payload = rewrite(packet, &with).ok()?;
        let has_audience = !at.is_logged
            || at
                .room
                .is_some_and(|room| !room.audience_nodes().is_empty());
        let sender = if has_audience && !me.is_on_stage() && !hidden {
            let info = convert::introduction(me, &self.start.config.region);
            info.encode_to_vec().into()
        } else {
            Bytes::new()
        };
        Some(DataOut {
            from: me.sid.clone(),
            from_identity: me.identity.clone(),
            channel,
            destinations,
            sequence,
            counter,
            is_anonymous: hidden,
            content: routing.content,
            payload,
            sender,
        })
    }
}

const fn may_send(me: &Participant, content: u32) -> bool {
    match content {
        content::SPEAKER => false,
        content::TRANSCRIPTION => me.permission.agent,
        _ => true,
    }
}

/// Returns whether an agent sends the packet for another participant, as it does with a transcript.
fn is_delegated(me: &Participant, routing: &RoutingFields) -> bool {
    me.permission.agent
        && !["", me.identity.as_str()].contains(&routing.participant_identity.as_str())
        && (routing.is_text || routing.content == content::ENCRYPTED)
}

/// Returns the recipients' identities, or `None` if all that the packet names by sid have left.
fn take_destinations(routing: &mut RoutingFields, at: &SenderContext<'_>) -> Option<Vec<Identity>> {
    if !routing.destinations.is_empty() || routing.destination_sids.is_empty() {
        return Some(std::mem::take(&mut routing.destinations));
    }
    let sids: BTreeSet<_> = routing
        .destination_sids
        .drain(..)
        .map(ParticipantSid)
        .collect();
    let identity = |sid| {
        let logged = at.room.and_then(|room| room.participants.with_sid(sid));
        logged
            .map(|one| one.identity.clone())
            .or_else(|| (at.viewer_identity)(sid))
    };
    let found: Vec<_> = sids.iter().filter_map(identity).collect();
    // An empty list would mean all participants.
    (!found.is_empty()).then_some(found)
}

/// Wraps the payload of a custom data channel in a user packet, as LiveKit does.
fn user_packet(payload: &[u8]) -> Bytes {
    let user = proto::UserPacket {
        payload: payload.to_vec(),
        ..proto::UserPacket::default()
    };
    let packet = proto::DataPacket {
        value: Some(proto::data_packet::Value::User(user)),
        ..proto::DataPacket::default()
    };
    packet.encode_to_vec().into()
}
