//! The outbox of webhook events that await delivery.
//!
//! [`crate::apply`] queues each event atomically with the change that causes it. The region's
//! leader posts the events and proposes [`WebhookCommand::Confirm`] or [`WebhookCommand::Refuse`].

use std::collections::BTreeSet;
use std::sync::Arc;

use minicbor::{Decode, Encode};

use crate::agent::{AgentRequest, Job, JobPhase};
use crate::encoding::adapter;
use crate::id::{DispatchId, Identity, NodeId, ParticipantSid, ProjectId, RoomName, UnixMillis};
use crate::ingress::Ingress;
use crate::limit::{OUTBOX_BYTES_MAX, RECEIVERS_MAX};
use crate::map::Map;
use crate::operation::Operation;
use crate::participant::{LeaveReason, Participant};
use crate::project::heaviest;
use crate::room::RoomSummary;
use crate::track::Track;

/// Maximum bytes of one room's events in one receiver's queue. Further events of that room are
/// dropped, so that they cannot evict the events of other rooms.
const ROOM_BYTES_MAX: usize = OUTBOX_BYTES_MAX / 4;
/// Maximum total size of a region's refused events. The oldest are dropped first.
const REFUSED_BYTES_MAX: usize = 8 << 20;

/// The destination of webhook events.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Debug)]
pub struct Receiver {
    /// An `http` or `https` URL.
    #[n(0)]
    pub url: String,
    /// The API key that signs the events. If empty, the node chooses the key.
    #[n(1)]
    pub api_key: String,
    /// The project of the events, unless that is the default one. [`Webhook::within`] sets it.
    #[cbor(n(2), tag(19))]
    pub project: Option<ProjectId>,
}

/// A webhook receiver with its event filter.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Debug)]
pub struct Webhook {
    /// Destination of the events.
    #[n(0)]
    pub receiver: Receiver,
    /// Event names to send. If empty, `exclude` applies.
    #[n(1)]
    pub include: BTreeSet<String>,
    /// Event names to omit, if `include` is empty.
    #[n(2)]
    pub exclude: BTreeSet<String>,
    /// Whether track events carry the full room, rather than only its name and sid.
    #[n(3)]
    pub has_full_room: bool,
}

impl Webhook {
    /// Returns this webhook for the events of `project`, which has its own queue and its own keys.
    #[must_use]
    pub fn within(&self, project: &ProjectId) -> Self {
        let mut webhook = self.clone();
        webhook.receiver.project = project.stored();
        webhook
    }

    /// Whether the filter selects the event with this name.
    #[must_use]
    pub fn wants(&self, event: &str) -> bool {
        self.include.contains(event) || self.include.is_empty() && !self.exclude.contains(event)
    }
}

/// Payload of the webhook event for a job's status change.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct JobNotice {
    /// Id of the job's dispatch.
    #[n(0)]
    pub dispatch: DispatchId,
    /// The request that specifies which agent the job runs.
    #[cbor(n(1), with = "adapter")]
    pub request: Arc<AgentRequest>,
    /// The job after the change.
    #[n(2)]
    pub job: Job,
}

/// Kind and payload of a webhook event.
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
    /// An active participant left.
    #[n(4)]
    Left(
        #[cbor(n(0), with = "adapter")] Arc<Participant>,
        #[n(1)] LeaveReason,
    ),
    /// A participant left before its media connected.
    #[n(5)]
    Aborted(
        #[cbor(n(0), with = "adapter")] Arc<Participant>,
        #[n(1)] LeaveReason,
    ),
    /// A participant published a track.
    #[n(6)]
    Published(
        #[n(0)] Identity,
        #[n(1)] ParticipantSid,
        #[cbor(n(2), with = "adapter")] Arc<Track>,
    ),
    /// A participant unpublished a track.
    #[n(7)]
    Unpublished(
        #[n(0)] Identity,
        #[n(1)] ParticipantSid,
        #[cbor(n(2), with = "adapter")] Arc<Track>,
    ),
    /// An agent job is pending, has started or has ended.
    #[n(8)]
    Job(#[n(0)] Box<JobNotice>),
    /// The publisher of an ingress has connected, or has left for a reason. The stream key is empty.
    #[cbor(n(9), tag(14))]
    Ingress(
        #[cbor(n(0), tag(14))] Box<Ingress>,
        #[cbor(n(1), tag(14), with = "adapter")] Arc<Participant>,
        #[cbor(n(2), tag(14))] Option<LeaveReason>,
    ),
    /// A worker's egress or ingress stream has changed.
    #[cbor(n(10), tag(17))]
    Operation(#[cbor(n(0), tag(17), with = "adapter")] Arc<Operation>),
}

impl Notice {
    /// All results of [`Self::name`].
    pub const NAMES: [&str; 15] = [
        "room_started",
        "room_finished",
        "participant_joined",
        "participant_left",
        "participant_connection_aborted",
        "track_published",
        "track_unpublished",
        "agent_job_pending",
        "agent_job_started",
        "agent_job_ended",
        "egress_started",
        "egress_updated",
        "egress_ended",
        "ingress_started",
        "ingress_ended",
    ];

    /// Returns the identities that the event has, beginning with that of its participant.
    pub fn identities(&self) -> impl Iterator<Item = &Identity> {
        let both = match self {
            Self::Joined(one)
            | Self::Left(one, _)
            | Self::Aborted(one, _)
            | Self::Ingress(_, one, _) => [Some(&one.identity), None],
            Self::Published(identity, ..) | Self::Unpublished(identity, ..) => {
                [Some(identity), None]
            }
            Self::Job(of) => [
                of.job.target.as_ref().map(|(target, _)| target),
                Some(&of.job.identity),
            ],
            Self::RoomStarted | Self::RoomDeleted | Self::RoomExpired | Self::Operation(_) => {
                [None; 2]
            }
        };
        both.into_iter().flatten()
    }

    /// LiveKit's name of the event.
    #[must_use]
    pub fn name(&self) -> &'static str {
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
            Self::Operation(operation) => operation.event(),
            Self::Ingress(.., None) => "ingress_started",
            Self::Ingress(.., Some(_)) => "ingress_ended",
        }
    }
}

/// A queued webhook event. It is stored encoded, so that it holds no `Arc` to a room or participant
/// record.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct QueuedEvent {
    /// Room that the event belongs to.
    #[n(0)]
    pub room: RoomName,
    /// Time of the event.
    #[n(1)]
    pub at: UnixMillis,
    #[cbor(n(2), with = "minicbor::bytes")]
    bytes: Vec<u8>,
}

impl QueuedEvent {
    /// Encodes a room's event for queueing.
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

    /// Decodes the event. Returns `None` if the bytes are malformed.
    #[must_use]
    pub fn content(&self) -> Option<(RoomSummary, Notice)> {
        minicbor::decode(&self.bytes).ok()
    }

    /// Returns the event's size in bytes, including an estimate of the queue's overhead.
    fn size(&self) -> usize {
        self.bytes.len() + self.room.name().len() + 128
    }
}

/// The undelivered events of one webhook receiver. Never empty.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct EventQueue {
    /// Events by sequence number, oldest first.
    #[cbor(n(0), with = "adapter")]
    pub events: Map<u64, Arc<QueuedEvent>>,
    #[n(1)]
    bytes: usize,
    #[cbor(n(2), with = "adapter")]
    bytes_by_room: Map<RoomName, usize>,
}

/// An event that is no longer retried. It is kept so that an operator can resend it.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct RefusedEvent {
    /// The receiver that did not accept the event.
    #[cbor(n(0), tag(11))]
    pub receiver: Receiver,
    /// The event as it was queued.
    #[cbor(n(1), tag(11), with = "adapter")]
    pub event: Arc<QueuedEvent>,
    /// The HTTP status or the error of the last attempt.
    #[cbor(n(2), tag(11))]
    pub reason: String,
}

impl RefusedEvent {
    fn size(&self) -> usize {
        self.event.size()
            + self.receiver.url.len()
            + self.receiver.api_key.len()
            + self.reason.len()
    }
}

#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
struct RefusedEvents {
    #[cbor(n(0), tag(11), with = "adapter")]
    events: Map<u64, Arc<RefusedEvent>>,
    #[cbor(n(1), tag(11))]
    bytes: usize,
}

impl RefusedEvents {
    fn oldest_of_heaviest(&self) -> Option<u64> {
        let heaviest = heaviest(
            self.events
                .values()
                .map(|one| (&one.receiver.project, one.size())),
        )?;
        let mut events = self.events.iter();
        events.find_map(|(number, one)| (one.receiver.project == *heaviest).then_some(*number))
    }

    fn remove(&mut self, number: u64) {
        if let Some(event) = self.events.remove(&number) {
            self.bytes = self.bytes.saturating_sub(event.size());
        }
    }
}

/// The replicated queues of undelivered webhook events.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct Outbox {
    /// The webhooks in each node's configuration. A receiver gets events as long as at least one
    /// node's configuration lists it.
    #[cbor(n(0), with = "adapter")]
    pub configured: Map<NodeId, Arc<BTreeSet<Webhook>>>,
    /// Undelivered events by receiver.
    #[cbor(n(1), with = "adapter")]
    pub queues: Map<Receiver, EventQueue>,
    /// Total size of the queued events.
    #[n(2)]
    pub bytes: usize,
    /// Number of events dropped because the outbox or the list of refused events was full.
    #[n(3)]
    pub dropped: u64,
    #[n(4)]
    last_number: u64,
    #[cbor(n(5), tag(11))]
    refused: Option<RefusedEvents>,
}

impl Outbox {
    /// Returns whether a room's queued webhook events exceed half of [`ROOM_BYTES_MAX`]. To save
    /// space, further events then include only the room's name and sid.
    pub(crate) fn is_near_quota(&self, receiver: &Receiver, room: &RoomName) -> bool {
        self.bytes_of(receiver, room) > ROOM_BYTES_MAX / 2
    }

    fn bytes_of(&self, receiver: &Receiver, room: &RoomName) -> usize {
        let queue = self.queues.get(receiver);
        queue
            .and_then(|queue| queue.bytes_by_room.get(room).copied())
            .unwrap_or(0)
    }

    /// Returns whether any node's configuration lists the receiver.
    #[must_use]
    pub fn is_configured(&self, receiver: &Receiver) -> bool {
        self.configured
            .values()
            .flat_map(|all| &**all)
            .any(|one| one.receiver == *receiver)
    }

    /// Queues an event. A full outbox drops the oldest events of the longest queue of the project with the most,
    /// so an unreachable receiver does not affect other receivers.
    pub fn push(&mut self, receiver: &Receiver, event: Arc<QueuedEvent>) {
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
        self.trim(OUTBOX_BYTES_MAX);
    }

    /// Drops the oldest events of the longest queues, until the outbox is within its limits.
    pub(crate) fn trim(&mut self, bytes_max: usize) {
        while let Some((receiver, numbers)) = self.surplus(bytes_max) {
            self.remove(&receiver, &numbers);
            self.dropped += numbers.len() as u64;
        }
    }

    fn surplus(&self, bytes_max: usize) -> Option<(Receiver, Vec<u64>)> {
        let of_heaviest = |weight: fn(&EventQueue) -> usize| {
            let weights = self
                .queues
                .iter()
                .map(|(to, queue)| (&to.project, weight(queue)));
            let heaviest = heaviest(weights);
            (self.queues.iter()).filter(move |(to, _)| Some(&to.project) == heaviest)
        };
        let ((receiver, queue), count) = if self.bytes > bytes_max {
            let queues = of_heaviest(|queue| queue.bytes);
            (queues.max_by_key(|(_, queue)| queue.bytes)?, 1)
        } else if self.queues.len() > RECEIVERS_MAX {
            let of_rooms = of_heaviest(|_| 1).filter(|(receiver, _)| !self.is_configured(receiver));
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

    /// Removes events from a receiver's queue, by sequence number.
    pub fn remove(&mut self, receiver: &Receiver, numbers: &[u64]) {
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

    /// Sets a node's webhooks, and drops the events of receivers that no node configures any more.
    pub(crate) fn configure(&mut self, node: NodeId, webhooks: &BTreeSet<Webhook>) {
        let before = self.configured.remove(&node).unwrap_or_default();
        if !webhooks.is_empty() {
            self.configured.insert(node, Arc::new(webhooks.clone()));
        }
        for Webhook { receiver, .. } in &*before {
            if !self.is_configured(receiver) {
                self.discard(|other| other == receiver);
            }
        }
    }

    /// Drops the queued and the refused events of the receivers that `is_gone` selects.
    pub(crate) fn discard(&mut self, is_gone: impl Fn(&Receiver) -> bool) {
        for (receiver, queue) in &self.queues.clone() {
            if is_gone(receiver) {
                self.queues.remove(receiver);
                self.bytes = self.bytes.saturating_sub(queue.bytes);
            }
        }
        if let Some(refused) = &mut self.refused {
            for (number, one) in &refused.events.clone() {
                if is_gone(&one.receiver) {
                    refused.remove(*number);
                }
            }
        }
    }

    /// Drops the queued and the refused events with these numbers.
    pub(crate) fn forget(&mut self, numbers: &[u64]) {
        for receiver in self.queues.clone().keys() {
            self.remove(receiver, numbers);
        }
        if let Some(refused) = &mut self.refused {
            numbers.iter().for_each(|number| refused.remove(*number));
        }
    }

    /// Returns the refused events with their sequence numbers, oldest first.
    pub fn refused(&self) -> impl Iterator<Item = (u64, &RefusedEvent)> {
        let events = self.refused.iter().flat_map(|refused| &refused.events);
        events.map(|(number, event)| (*number, &**event))
    }

    pub(crate) fn refuse(&mut self, receiver: &Receiver, number: u64, reason: &str) {
        let queue = self.queues.get(receiver);
        let Some(event) = queue.and_then(|queue| queue.events.get(&number).cloned()) else {
            return;
        };
        self.remove(receiver, &[number]);
        let event = RefusedEvent {
            receiver: receiver.clone(),
            event,
            reason: reason.to_owned(),
        };
        let refused = self.refused.get_or_insert_default();
        refused.bytes += event.size();
        refused.events.insert(number, Arc::new(event));
        while refused.bytes > REFUSED_BYTES_MAX
            && let Some(oldest) = refused.oldest_of_heaviest()
        {
            refused.remove(oldest);
            self.dropped += 1;
        }
    }

    pub(crate) fn resend(&mut self, number: u64) {
        let refused = self.refused.as_ref();
        if let Some(one) = refused.and_then(|refused| refused.events.get(&number).cloned())
            && self.bytes + one.event.size() <= OUTBOX_BYTES_MAX
            && self.bytes_of(&one.receiver, &one.event.room) + one.event.size() <= ROOM_BYTES_MAX
            && let Some(refused) = &mut self.refused
        {
            refused.remove(number);
            self.push(&one.receiver, Arc::clone(&one.event));
        }
    }
}

/// A command for the replicated queue of undelivered webhook events.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub enum WebhookCommand {
    /// Sets the webhooks from a node's configuration.
    #[n(0)]
    Configure(#[n(0)] NodeId, #[n(1)] BTreeSet<Webhook>),
    /// Removes events by sequence number, once they are delivered.
    #[n(1)]
    Confirm(#[n(0)] Receiver, #[n(1)] Vec<u64>),
    /// Moves events from the queue to the list of refused events. Each number has its reason.
    #[cbor(n(2), tag(11))]
    Refuse(
        #[cbor(n(0), tag(11))] Receiver,
        #[cbor(n(1), tag(11))] Vec<(u64, String)>,
    ),
    /// Queues refused events again, under new numbers. An event stays refused if it does not fit.
    #[cbor(n(3), tag(11))]
    Resend(#[cbor(n(0), tag(11))] Vec<u64>),
}
