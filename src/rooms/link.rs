//! What nodes send each other over their links.

use std::time::{Duration, Instant};

use flotilla_media::backlog::Share;
use flotilla_model::State;
use flotilla_model::id::{BootId, Identity, NodeId, ParticipantSid, Revision, RoomName};
use flotilla_signal::data::{CachedMessage, Counter, DataOut};
use flotilla_signal::media::Channel;

use crate::receipt::Receipt;

/// Generated from `proto/link.proto`.
#[expect(missing_docs, reason = "generated code")]
pub mod proto {
    include!(concat!(env!("OUT_DIR"), "/flotilla.link.v1.rs"));
}

pub use proto::frame::Body;

impl proto::Data {
    /// Returns whether the message is only for the cache of its room's data standby. Such a copy names its own
    /// origin as the recipient.
    #[must_use]
    pub fn is_standby_copy(&self) -> bool {
        !self.only.is_empty() && (self.only == self.from || self.only == self.counter)
    }

    /// Returns whether a call of the server API may wait for this frame's acknowledgement.
    #[must_use]
    pub fn is_awaited(&self) -> bool {
        self.from.is_empty()
            && self.sequence != 0
            && (self.only.is_empty() || self.is_standby_copy())
    }
}

/// A message received from another node.
#[derive(Debug)]
pub struct Inbound {
    /// The sending node.
    pub from: NodeId,
    /// The sending node's process incarnation, which may not be registered in the replicated state
    /// yet.
    pub boot: BootId,
    /// Message content.
    pub body: Body,
}

/// A message to send to another node.
#[derive(Debug)]
pub struct Outgoing {
    /// Destination node.
    pub to: NodeId,
    /// The boot id of the destination process.
    pub boot: BootId,
    /// Message content.
    pub body: Body,
    /// Whether the message needs reliable, ordered delivery.
    pub reliable: bool,
    /// Lives until the destination node has the message, or is down.
    pub receipt: Option<Receipt>,
    /// Backpressure guard. While the message waits on a congested inter-node link, its bytes count
    /// against the sending client's flow control limit.
    pub share: Option<Share>,
}

impl Outgoing {
    /// Creates a message for node `to`, addressed to that node's boot id in `state`.
    pub(crate) fn new(state: &State, to: NodeId, mut body: Body, reliable: bool) -> Self {
        // The receiver defers a message until it has reached the message's revision. Another region
        // may never see the revisions of other rooms or of imports. So use the revision of the last
        // change that concerns that region.
        if let Some(remote) = state.regions.nodes.get(&to)
            && let Body::Data(proto::Data { revision, .. })
            | Body::ReplayRequest(proto::ReplayRequest { revision, .. }) = &mut body
        {
            *revision = state.regions.changed_for(&remote.region).0;
        }
        Self {
            to,
            boot: boot_of(state, to),
            body,
            reliable,
            receipt: None,
            share: None,
        }
    }
}

/// Returns the id of the node's process incarnation in `state`, or the default for an unknown node.
pub(crate) fn boot_of(state: &State, node: NodeId) -> BootId {
    state
        .node(node)
        .map(|record| record.boot)
        .unwrap_or_default()
}

/// Returns the milliseconds from `earlier` to `now`.
pub(crate) fn age_ms(now: Instant, earlier: Instant) -> u32 {
    let age = now.saturating_duration_since(earlier);
    u32::try_from(age.as_millis()).unwrap_or(u32::MAX)
}

/// The inverse of [`age_ms`]. Returns `None` for a time before this machine's clock began.
pub(crate) fn ago(now: Instant, age_ms: u32) -> Option<Instant> {
    now.checked_sub(Duration::from_millis(age_ms.into()))
}

pub(crate) fn to_proto(
    now: Instant,
    room: &RoomName,
    sent: &CachedMessage,
    only: Option<&ParticipantSid>,
    revision: Revision,
) -> proto::Data {
    let message = &sent.message;
    let counter = message.counter.as_ref();
    proto::Data {
        room: room.key().to_owned(),
        channel: match message.channel {
            Channel::Reliable | Channel::Custom => 0,
            Channel::Lossy => 1,
            Channel::DataTrack => 2,
        },
        from: message.from.0.clone(),
        from_identity: message.from_identity.0.clone(),
        destinations: message
            .destinations
            .iter()
            .map(|identity| identity.0.clone())
            .collect(),
        sequence: message.sequence,
        content: message.content,
        payload: message.payload.clone(),
        only: only.map(|sid| sid.0.clone()).unwrap_or_default(),
        revision: revision.0,
        awaited_revision: None,
        age_ms: age_ms(now, sent.at),
        counter: counter.map(|one| one.origin.0.clone()).unwrap_or_default(),
        counter_time: counter.map_or(0, |one| one.time),
        is_anonymous: message.is_anonymous,
        log_time: sent.log_time.0,
        sender: message.sender.clone(),
        ..proto::Data::default()
    }
}

pub(crate) fn from_proto(data: proto::Data) -> Option<DataOut> {
    Some(DataOut {
        from: ParticipantSid(data.from),
        from_identity: Identity(data.from_identity),
        channel: match data.channel {
            0 => Channel::Reliable,
            1 => Channel::Lossy,
            2 => Channel::DataTrack,
            _ => return None,
        },
        destinations: data.destinations.into_iter().map(Identity).collect(),
        sequence: data.sequence,
        counter: (!data.counter.is_empty()).then_some(Counter {
            origin: ParticipantSid(data.counter),
            time: data.counter_time,
        }),
        is_anonymous: data.is_anonymous,
        content: data.content,
        payload: data.payload,
        // Sessions keep this for long, so it must not pin the frame's buffer.
        sender: data.sender.to_vec().into(),
    })
}
