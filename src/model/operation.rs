//! Operations: what LiveKit's workers do for the cluster. Each is an egress, an ingress stream or an API request.
//!
//! Nodes turn the workers' reports into [`OperationCommand`]s. An operation belongs to one region, which orders
//! the reports and queues the webhooks. See `docs/adr/workers.md`.

use std::collections::BTreeSet;
use std::sync::Arc;

use minicbor::{Decode, Encode};

use crate::encoding::{adapter, digest};
use crate::id::{
    EntryId, Identity, ParticipantSid, Region, RoomName, RoomSid, TrackSid, UnixMillis,
};
use crate::limit::{OPERATION_MS, WORKER_REQUEST_MS};
use crate::recording::Recording;
use crate::region::Regions;
use crate::room::Room;
use crate::sealed::Sealed;
use crate::webhook::Webhook;

/// The type of an operation, and of its [`Operation::info`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Debug)]
pub enum OperationKind {
    /// A `livekit.EgressInfo`.
    #[cbor(n(0), tag(17))]
    Egress,
    /// The latest stream of an ingress, as a `livekit.IngressInfo`.
    #[cbor(n(1), tag(17))]
    Ingress,
    /// An API request that must not reach two workers. For SIP it has the worker's psrpc response.
    #[cbor(n(2), tag(17))]
    Request,
}

/// The progress of an operation, in order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Debug)]
pub enum Stage {
    /// An automatic egress in the room with this sid, which no worker has taken yet.
    #[cbor(n(0), tag(17))]
    Pending(
        #[cbor(n(0), tag(17))] RoomSid,
        #[cbor(n(1), tag(17))] Recorded,
    ),
    /// A worker prepares it.
    #[cbor(n(1), tag(17))]
    Starting,
    /// Media flows.
    #[cbor(n(2), tag(17))]
    Active,
    /// The worker finishes its output.
    #[cbor(n(3), tag(17))]
    Ending,
    /// A node has given it up. A worker's later report replaces this stage.
    #[cbor(n(4), tag(17))]
    Abandoned,
    /// The worker has reported the result.
    #[cbor(n(5), tag(17))]
    Ended,
}

impl Stage {
    /// Whether the operation has neither a result nor been abandoned.
    #[must_use]
    pub fn is_open(&self) -> bool {
        *self < Self::Abandoned
    }
}

/// What an automatic egress records.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Debug)]
pub enum Recorded {
    /// The whole room.
    #[cbor(n(0), tag(17))]
    Room,
    /// One session of a publisher.
    #[cbor(n(1), tag(17))]
    Participant(
        #[cbor(n(0), tag(17))] Identity,
        #[cbor(n(1), tag(17))] ParticipantSid,
    ),
    /// One track.
    #[cbor(n(2), tag(17))]
    Track(#[cbor(n(0), tag(17))] TrackSid),
}

impl Recorded {
    /// Whether `room` still has it.
    #[must_use]
    pub fn exists_in(&self, room: &Room) -> bool {
        match self {
            Self::Room => true,
            Self::Participant(_, sid) => room.participants.with_sid(sid).is_some(),
            Self::Track(sid) => room.track(sid).is_some(),
        }
    }
}

/// A room's automatic egress. Of two regions' values, the greater wins.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Debug)]
pub struct AutoEgress {
    /// How often `sealed` has changed its key.
    #[cbor(n(0), tag(17))]
    pub reseals: u32,
    /// A `livekit.RoomEgress`.
    #[cbor(n(1), tag(17))]
    pub sealed: Sealed,
    /// Whether it has a room composite.
    #[cbor(n(2), tag(17))]
    pub records_room: bool,
    /// Whether each publisher gets an egress.
    #[cbor(n(3), tag(17))]
    pub records_participants: bool,
    /// Whether each track gets an egress.
    #[cbor(n(4), tag(17))]
    pub records_tracks: bool,
    /// Keeps participants from guessing the ids of its egresses. The state machine sets it.
    #[cbor(n(5), tag(18))]
    pub salt: Option<u64>,
}

/// What the cluster needs to keep an automatic egress running.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Automatic {
    /// What it records.
    #[cbor(n(0), tag(18))]
    pub recorded: Recorded,
    /// The interrupted egress that it continues.
    #[cbor(n(1), tag(18))]
    pub predecessor: Option<EntryId>,
    /// How many egresses before it have each failed within a minute.
    #[cbor(n(2), tag(18))]
    pub failures: u8,
}

/// The last known state of an operation.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Operation {
    /// LiveKit's id of the egress, ingress or call.
    #[cbor(n(0), tag(17))]
    pub id: EntryId,
    /// The type of the operation.
    #[cbor(n(1), tag(17))]
    pub kind: OperationKind,
    /// The region that it belongs to.
    #[cbor(n(2), tag(17))]
    pub region: Region,
    /// Its room. Empty for an egress of a web page.
    #[cbor(n(3), tag(17))]
    pub room: RoomName,
    /// Its progress.
    #[cbor(n(4), tag(17))]
    pub stage: Stage,
    /// The start by the worker's clock, in nanoseconds since 1970.
    #[cbor(n(5), tag(17))]
    pub started_at_ns: i64,
    /// The time of the report by the worker's clock, in nanoseconds since 1970.
    #[cbor(n(6), tag(17))]
    pub updated_at_ns: i64,
    /// The time of the last change. The state machine sets it.
    #[cbor(n(7), tag(17))]
    pub written_at: UnixMillis,
    /// The protobuf message that `kind` names, without credentials. Empty before the worker's first report.
    #[cbor(n(8), tag(17), with = "minicbor::bytes")]
    pub info: Vec<u8>,
    /// Receivers of its events, besides those of the nodes. The state machine adds the room's, which may close first.
    #[cbor(n(9), tag(17))]
    pub webhooks: BTreeSet<Webhook>,
    /// Set while nodes, and no worker, produce this egress.
    #[cbor(n(10), tag(17))]
    pub recording: Option<Box<Recording>>,
    /// Set for an automatic egress. The state machine keeps it through all changes.
    #[cbor(n(11), tag(18))]
    pub automatic: Option<Box<Automatic>>,
}

impl Operation {
    /// Creates an operation that no worker has reported yet.
    #[must_use]
    pub const fn new(id: EntryId, kind: OperationKind, region: Region, room: RoomName) -> Self {
        Self {
            id,
            kind,
            region,
            room,
            stage: Stage::Starting,
            started_at_ns: 0,
            updated_at_ns: 0,
            written_at: UnixMillis(0),
            info: Vec::new(),
            webhooks: BTreeSet::new(),
            recording: None,
            automatic: None,
        }
    }

    /// Returns the interrupted automatic egress that this one continues.
    #[must_use]
    pub fn predecessor(&self) -> Option<&EntryId> {
        self.automatic.as_ref()?.predecessor.as_ref()
    }

    /// Orders reports, which can arrive late or twice. A result is final, except that an ingress has further streams.
    pub(crate) fn rank(&self) -> impl Ord + '_ {
        let major = match self.kind {
            OperationKind::Ingress => self.started_at_ns,
            _ => i64::from(self.stage == Stage::Ended),
        };
        (major, self.updated_at_ns, &self.stage)
    }

    /// Orders the copies of two regions.
    pub(crate) fn supersedes(&self, other: &Self) -> bool {
        let order = (self.rank(), self.written_at).cmp(&(other.rank(), other.written_at));
        self != other && order.then_with(|| digest(self).cmp(&digest(other))).is_gt()
    }

    pub(crate) fn expires_at(&self) -> Option<UnixMillis> {
        match self.kind {
            OperationKind::Request => Some(self.written_at.after(WORKER_REQUEST_MS)),
            _ => (!self.stage.is_open()).then(|| self.written_at.after(OPERATION_MS)),
        }
    }

    /// Returns LiveKit's name of the webhook event for this stage. It is empty if there is none.
    #[must_use]
    pub const fn event(&self) -> &'static str {
        match (self.kind, &self.stage) {
            (OperationKind::Egress, Stage::Starting) => "egress_started",
            (OperationKind::Egress, Stage::Active | Stage::Ending) => "egress_updated",
            (OperationKind::Egress, Stage::Abandoned | Stage::Ended) => "egress_ended",
            (OperationKind::Ingress, Stage::Active) => "ingress_started",
            (OperationKind::Ingress, Stage::Abandoned | Stage::Ended) => "ingress_ended",
            _ => "",
        }
    }
}

/// A change to an operation.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub enum OperationCommand {
    /// Stores a report, unless a later one is stored.
    #[cbor(n(0), tag(17))]
    Report(#[cbor(n(0), tag(17), with = "adapter")] Arc<Operation>),
    /// Replaces the record that was written at this time, or creates one for `None`. Otherwise it fails with
    /// [`crate::command::Rejection::ConcurrentChange`].
    #[cbor(n(1), tag(17))]
    Replace(
        #[cbor(n(0), tag(17), with = "adapter")] Arc<Operation>,
        #[cbor(n(1), tag(17))] Option<UnixMillis>,
    ),
    /// Like [`Self::Replace`], for an automatic egress that stops recording although it should run. While its
    /// source exists, the same entry creates its successor. So exactly one of them records.
    #[cbor(n(2), tag(18))]
    Interrupt(
        #[cbor(n(0), tag(18), with = "adapter")] Arc<Operation>,
        #[cbor(n(1), tag(18))] Option<UnixMillis>,
        /// The successor's [`Automatic::failures`].
        #[cbor(n(2), tag(18))]
        u8,
    ),
}

impl OperationCommand {
    /// Returns the operation to store.
    #[must_use]
    pub fn operation(&self) -> &Operation {
        let (Self::Report(operation)
        | Self::Replace(operation, _)
        | Self::Interrupt(operation, ..)) = self;
        operation
    }
}

/// Returns an id of LiveKit's form: `EG_`, three letters for `region`, and nine for `bits`. Any node can thus
/// find the record without an index.
#[must_use]
pub fn egress_id(region: &Region, bits: u64) -> EntryId {
    EntryId(format!("{}{}", egress_prefix(region), base62(bits, 9)))
}

fn egress_prefix(region: &Region) -> String {
    format!("EG_{}", base62(digest(region), 3))
}

fn base62(bits: u64, digits: u32) -> String {
    const DIGITS: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    (0..digits)
        .map(|at| char::from(DIGITS[(bits / 62u64.pow(at) % 62) as usize]))
        .collect()
}

impl Regions {
    /// Returns the region that an [`egress_id`] names. `None` in a single-region cluster, and for other ids.
    #[must_use]
    pub fn of_egress(&self, id: &EntryId) -> Option<&Region> {
        self.present()
            .map(|(region, _)| region)
            .find(|region| id.0.starts_with(&egress_prefix(region)))
    }

    /// Whether `region` stores `operation`. All regions have the ingresses, and so their streams.
    #[must_use]
    pub fn stores(&self, region: &Region, operation: &Operation) -> bool {
        operation.kind == OperationKind::Ingress
            || self
                .holder_and_backups(&operation.region)
                .any(|one| one == region)
    }

    /// Whether this region starts `operation` and watches its worker. A backup region does so while the
    /// operation's own is out of service.
    #[must_use]
    pub fn supervises(&self, operation: &Operation) -> bool {
        let serving = self
            .holder_and_backups(&operation.region)
            .find(|region| self.serves(region));
        serving.is_none_or(|region| Some(region) == self.own_name())
    }
}
