//! The outbox: webhook events that their receivers have not confirmed yet.
//!
//! [`crate::apply`] queues an event in the entry that causes it, so no failure can come between the two.
//! The region's leader posts them and proposes [`WebhookCommand::Confirm`].

use std::collections::BTreeSet;
use std::sync::Arc;

use minicbor::{Decode, Encode};

use crate::agent::{AgentRequest, Job, JobPhase};
use crate::encoding::adapter;
use crate::id::{DispatchId, Identity, NodeId, ParticipantSid, RoomName, UnixMillis};
use crate::limit::{OUTBOX_BYTES_MAX, RECEIVERS_MAX};
use crate::map::Map;
use crate::participant::{LeaveReason, Participant};
use crate::room::RoomSummary;
use crate::track::Track;

/// A room's share of a queue. Its further events are dropped, so it cannot push out those of other rooms.
const ROOM_BYTES_MAX: usize = OUTBOX_BYTES_MAX / 4;

/// Where events go.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Debug)]
pub struct Receiver {
    /// An `http` or `https` URL.
    #[n(0)]
    pub url: String,
    /// The API key that signs them; empty: the node's choice.
    #[n(1)]
    pub api_key: String,
}

/// A receiver, and the events that it wants.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Debug)]
pub struct Webhook {
    /// The receiver.
    #[n(0)]
    pub receiver: Receiver,
    /// If not empty: only these.
    #[n(1)]
    pub include: BTreeSet<String>,
    /// Otherwise: all but these.
    #[n(2)]
    pub exclude: BTreeSet<String>,
    /// Events of tracks have the whole room, not only its name and sid.
    #[n(3)]
    pub has_full_room: bool,
}

impl Webhook {
    pub(crate) fn wants(&self, event: &str) -> bool {
        self.include.contains(event) || self.include.is_empty() && !self.exclude.contains(event)
    }
}

/// A job at a change of its status.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct JobNotice {
    /// Its dispatch.
    #[n(0)]
    pub dispatch: DispatchId,
    /// That dispatch's request.
    #[cbor(n(1), with = "adapter")]
    pub request: Arc<AgentRequest>,
    /// The job.
    #[n(2)]
    pub job: Job,
}

/// What an event tells.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub enum Notice {
    /// The room was created.
    #[n(0)]
    RoomStarted,
    /// The room was deleted through the API.
    #[n(1)]
    RoomDeleted,
    /// The room was empty for too long.
    #[n(2)]
    RoomExpired,
    /// A participant's media is connected.
    #[n(3)]
    Joined(#[cbor(n(0), with = "adapter")] Arc<Participant>),
    /// It has left after that.
    #[n(4)]
    Left(
        #[cbor(n(0), with = "adapter")] Arc<Participant>,
        #[n(1)] LeaveReason,
    ),
    /// It has left before that.
    #[n(5)]
    Aborted(
        #[cbor(n(0), with = "adapter")] Arc<Participant>,
        #[n(1)] LeaveReason,
    ),
    /// A participant has a new track.
    #[n(6)]
    Published(
        #[n(0)] Identity,
        #[n(1)] ParticipantSid,
        #[cbor(n(2), with = "adapter")] Arc<Track>,
    ),
    /// That track has ended.
    #[n(7)]
    Unpublished(
        #[n(0)] Identity,
        #[n(1)] ParticipantSid,
        #[cbor(n(2), with = "adapter")] Arc<Track>,
    ),
    /// A job waits, has started or has ended.
    #[n(8)]
    Job(#[n(0)] Box<JobNotice>),
}

impl Notice {
    /// LiveKit's name of the event.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::RoomStarted => "room_started",
            Self::RoomDeleted | Self::RoomExpired => "room_finished",
            Self::Joined(_) => "participant_joined",
            Self::Left(..) => "participant_left",
            Self::Aborted(..) => "participant_connection_aborted",
            Self::Published(..) => "track_published",
            Self::Unpublished(..) => "track_unpublished",
            Self::Job(notice) if notice.job.has_ended() => "agent_job_ended",
            Self::Job(notice) if matches!(notice.job.phase, JobPhase::Pending) => {
                "agent_job_pending"
            }
            Self::Job(_) => "agent_job_started",
        }
    }
}

/// An event in a queue. It is kept encoded, so it holds on to no record of the state.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct QueuedEvent {
    /// Its room.
    #[n(0)]
    pub room: RoomName,
    /// When it happened.
    #[n(1)]
    pub at: UnixMillis,
    #[cbor(n(2), with = "minicbor::bytes")]
    bytes: Vec<u8>,
}

impl QueuedEvent {
    /// An event of a room.
    #[must_use]
    pub fn new(at: UnixMillis, room: &RoomSummary, notice: &Notice) -> Arc<Self> {
        let mut bytes = minicbor::to_vec((room, notice)).expect("every value has an encoding");
        bytes.shrink_to_fit();
        Arc::new(Self {
            room: room.name.clone(),
            at,
            bytes,
        })
    }

    /// What it was made from.
    #[must_use]
    pub fn content(&self) -> Option<(RoomSummary, Notice)> {
        minicbor::decode(&self.bytes).ok()
    }

    /// With its place in a queue.
    fn size(&self) -> usize {
        self.bytes.len() + self.room.as_str().len() + 128
    }
}

/// What one receiver is owed. Never empty.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct EventQueue {
    /// By their numbers, oldest first.
    #[cbor(n(0), with = "adapter")]
    pub events: Map<u64, Arc<QueuedEvent>>,
    #[n(1)]
    bytes: usize,
    #[cbor(n(2), with = "adapter")]
    bytes_by_room: Map<RoomName, usize>,
}

/// See the module's documentation.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct Outbox {
    /// The webhooks in each node's configuration. A receiver gets events while any node names it.
    #[cbor(n(0), with = "adapter")]
    pub configured: Map<NodeId, Arc<BTreeSet<Webhook>>>,
    /// The events that wait.
    #[cbor(n(1), with = "adapter")]
    pub queues: Map<Receiver, EventQueue>,
    /// Their size.
    #[n(2)]
    pub bytes: usize,
    /// Events that were dropped because the outbox was full.
    #[n(3)]
    pub dropped: u64,
    #[n(4)]
    last_number: u64,
}

impl Outbox {
    /// Whether a room has used half its share. Its events then have only its name and sid.
    pub(crate) fn is_crowded_by(&self, receiver: &Receiver, room: &RoomName) -> bool {
        self.bytes_of(receiver, room) > ROOM_BYTES_MAX / 2
    }

    fn bytes_of(&self, receiver: &Receiver, room: &RoomName) -> usize {
        let queue = self.queues.get(receiver);
        queue
            .and_then(|queue| queue.bytes_by_room.get(room).copied())
            .unwrap_or(0)
    }

    fn is_configured(&self, receiver: &Receiver) -> bool {
        self.configured
            .values()
            .flat_map(|all| &**all)
            .any(|one| one.receiver == *receiver)
    }

    /// A full outbox drops the oldest events of the longest queue, so one dead receiver costs the others nothing.
    pub(crate) fn push(&mut self, receiver: &Receiver, event: Arc<QueuedEvent>) {
        let of_room = self.bytes_of(receiver, &event.room) + event.size();
        if of_room > ROOM_BYTES_MAX {
            self.dropped += 1;
            return;
        }
        let mut queue = self.queues.remove(receiver).unwrap_or_default();
        queue.bytes_by_room.insert(event.room.clone(), of_room);
        self.last_number += 1;
        self.bytes += event.size();
        queue.bytes += event.size();
        queue.events.insert(self.last_number, event);
        self.queues.insert(receiver.clone(), queue);
        while let Some((receiver, numbers)) = self.surplus() {
            self.remove(&receiver, &numbers);
            self.dropped += numbers.len() as u64;
        }
    }

    fn surplus(&self) -> Option<(Receiver, Vec<u64>)> {
        let ((receiver, queue), count) = if self.bytes > OUTBOX_BYTES_MAX {
            (self.queues.iter().max_by_key(|(_, queue)| queue.bytes)?, 1)
        } else if self.queues.len() > RECEIVERS_MAX {
            let of_rooms = self
                .queues
                .iter()
                .filter(|(receiver, _)| !self.is_configured(receiver));
            (
                of_rooms.min_by_key(|(_, queue)| queue.events.keys().next().copied())?,
                usize::MAX,
            )
        } else {
            return None;
        };
        Some((
            receiver.clone(),
            queue.events.keys().take(count).copied().collect(),
        ))
    }

    pub(crate) fn remove(&mut self, receiver: &Receiver, numbers: &[u64]) {
        let Some(queue) = self.queues.get_mut(receiver) else {
            return;
        };
        for event in numbers
            .iter()
            .filter_map(|number| queue.events.remove(number))
        {
            let of_room = queue.bytes_by_room.remove(&event.room).unwrap_or(0);
            if of_room > event.size() {
                queue
                    .bytes_by_room
                    .insert(event.room.clone(), of_room - event.size());
            }
            queue.bytes = queue.bytes.saturating_sub(event.size());
            self.bytes = self.bytes.saturating_sub(event.size());
        }
        if queue.events.is_empty() {
            self.queues.remove(receiver);
        }
    }

    /// The events for a URL that no node names any more are dropped.
    pub(crate) fn configure(&mut self, node: NodeId, webhooks: &BTreeSet<Webhook>) {
        let before = self.configured.remove(&node).unwrap_or_default();
        if !webhooks.is_empty() {
            self.configured.insert(node, Arc::new(webhooks.clone()));
        }
        for Webhook { receiver, .. } in &*before {
            if !self.is_configured(receiver)
                && let Some(queue) = self.queues.remove(receiver)
            {
                self.bytes = self.bytes.saturating_sub(queue.bytes);
            }
        }
    }
}

/// A change of the outbox.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub enum WebhookCommand {
    /// A node names the webhooks of its configuration.
    #[n(0)]
    Configure(#[n(0)] NodeId, #[n(1)] BTreeSet<Webhook>),
    /// These events are delivered, or given up.
    #[n(1)]
    Confirm(#[n(0)] Receiver, #[n(1)] Vec<u64>),
}
