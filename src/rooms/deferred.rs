//! Defers messages from nodes that are ahead of this node in applying the Raft log.
//!
//! This node can determine a message's recipients only after it has applied the changes that the
//! message depends on. [`Rooms`] owns the queues.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use flotilla_model::event::{Event, RoomEvent};
use flotilla_model::id::{BootId, NodeId, Revision, RoomName};
use prost::Message as _;

use crate::Rooms;
use crate::inbox::Inbox;
use crate::link::{Body, proto};

/// Deferred messages from one node, oldest first.
#[derive(Default)]
pub(super) struct DeferredQueue {
    waiting: VecDeque<(Instant, Deferred)>,
    bytes: usize,
    /// The times of the waiting messages of the server API.
    calls: VecDeque<u64>,
}

/// A message that is deferred until this node reaches the sender's revision.
pub(super) enum Deferred {
    Data(proto::Data),
    ReplayRequest(proto::ReplayRequest),
    /// Marks the end of a data message replay. It is queued only so that it cannot overtake the
    /// replayed messages.
    ReplayEnd(BootId, proto::ReplayEnd),
}

impl Deferred {
    fn revision(&self) -> u64 {
        match self {
            Self::Data(data) => data.awaited_revision.unwrap_or(data.revision),
            Self::ReplayRequest(request) => request.revision,
            Self::ReplayEnd(..) => 0,
        }
    }

    /// Returns the time of a message of the server API.
    fn call_time(&self) -> Option<u64> {
        match self {
            Self::Data(data) if data.is_awaited() => Some(data.counter_time),
            _ => None,
        }
    }

    /// Returns the approximate size in bytes.
    fn len(&self) -> usize {
        match self {
            Self::Data(data) => data.payload.len(),
            Self::ReplayRequest(request) => request.encoded_len(),
            Self::ReplayEnd(_, end) => end.encoded_len(),
        }
    }
}

/// Maximum bytes of deferred messages per sending node. A message normally waits until this node
/// reaches the sender's state revision. Above this limit, the oldest messages stop waiting.
const DEFERRED_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum time to defer a message from another region. That region may fail before this node has
/// imported the message's revision.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(1);

impl DeferredQueue {
    pub(super) fn push(&mut self, now: Instant, waiting: Deferred) {
        self.bytes += waiting.len();
        self.calls.extend(waiting.call_time());
        self.waiting.push_back((now, waiting));
    }

    /// Pops the oldest message once `revision` has reached the state revision at which the message
    /// was sent. Pops it earlier if the queue is too large, or if [`IMPORT_TIMEOUT`] has passed by
    /// `now`. A message of the server API also waits for the `earliest` one of all queues.
    pub(super) fn pop(
        &mut self,
        revision: u64,
        now: Option<Instant>,
        earliest: Option<u64>,
    ) -> Option<Deferred> {
        let (since, first) = self.waiting.front()?;
        let is_due = first.revision() <= revision || now >= Some(*since + IMPORT_TIMEOUT);
        let is_due = is_due && first.call_time() <= earliest;
        if !is_due && self.bytes <= DEFERRED_BYTES_MAX {
            return None;
        }
        let (_, waiting) = self.waiting.pop_front()?;
        self.bytes -= waiting.len();
        self.calls.pop_front_if(|_| waiting.call_time().is_some());
        Some(waiting)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }
}

/// The revisions that the messages of each room depend on. The leader sends those at once to the messages'
/// receivers. Waiting for any later one would stop messages while the region has no leader.
#[derive(Default)]
pub(super) struct Dependencies {
    /// The last change of a node, or the last gap in the feed.
    floor: Revision,
    /// The rooms that have changed since the last gap.
    rooms: HashMap<RoomName, RoomRevisions>,
}

#[derive(Clone, Copy, Default)]
struct RoomRevisions {
    changed: Revision,
    /// The last join or move. A standby needs no more.
    entered: Revision,
}

impl Dependencies {
    pub(super) fn after_gap(floor: Revision) -> Self {
        Self {
            floor,
            rooms: HashMap::new(),
        }
    }

    pub(super) fn record(&mut self, revision: Revision, event: &Event) {
        match event {
            Event::NodeChanged(_) | Event::NodeRemoved(_) => self.floor = revision,
            Event::Room {
                room,
                change: RoomEvent::Closed(_),
                ..
            } => _ = self.rooms.remove(room),
            Event::Room { room, change, .. } => {
                let revisions = self.rooms.entry(room.clone()).or_default();
                revisions.changed = revision;
                if matches!(
                    change,
                    RoomEvent::ParticipantJoined(_) | RoomEvent::ParticipantMoved { .. }
                ) {
                    revisions.entered = revision;
                }
            }
        }
    }

    /// Lowers the revision for which a node of this region defers a message.
    pub(super) fn apply(&self, body: &mut Body) {
        let awaited = |room: &str, is_copy| {
            let revisions = self
                .rooms
                .get(&RoomName::from_key(room))
                .copied()
                .unwrap_or_default();
            self.floor
                .max(if is_copy {
                    revisions.entered
                } else {
                    revisions.changed
                })
                .0
        };
        match body {
            Body::Data(data) => {
                data.awaited_revision = Some(
                    data.revision
                        .min(awaited(&data.room, data.is_standby_copy())),
                )
            }
            Body::ReplayRequest(request) => {
                request.revision = request.revision.min(awaited(&request.room, false))
            }
            _ => {}
        }
    }
}

impl<I: Inbox> Rooms<I> {
    /// Returns whether a message is deferred. The leader may be holding back its revision, for example
    /// that of an import from another region.
    #[must_use]
    pub fn awaits_log(&self) -> bool {
        !self.deferred.is_empty()
    }

    /// Defers a message until this node has applied the revision that the message depends on.
    pub(super) fn defer(&mut self, now: Instant, from: NodeId, waiting: Deferred) {
        self.deferred.entry(from).or_default().push(now, waiting);
        self.process_deferred(now);
    }

    /// Handles the deferred messages whose revision this node has reached.
    pub(super) fn process_deferred(&mut self, now: Instant) {
        while let Some((from, due)) = self.pop_deferred(now) {
            match due {
                Deferred::Data(data) => self.handle_data(now, from, data),
                Deferred::ReplayRequest(request) => self.handle_replay_request(now, from, request),
                Deferred::ReplayEnd(boot, end) => {
                    self.complete_replay_request(now, from, boot, end)
                }
            }
        }
    }

    fn pop_deferred(&mut self, now: Instant) -> Option<(NodeId, Deferred)> {
        // Consecutive calls of the server API may have gone through different nodes.
        let earliest = self
            .deferred
            .values()
            .filter_map(|queue| queue.calls.front())
            .min()
            .copied();
        let mut deferred = std::mem::take(&mut self.deferred);
        let due = deferred.iter_mut().find_map(|(from, queue)| {
            let (revision, now_if_remote) = if self.is_remote(*from) {
                (self.imported_of(*from), Some(now))
            } else {
                (self.revision, None)
            };
            Some((*from, queue.pop(revision.0, now_if_remote, earliest)?))
        });
        deferred.retain(|_, queue| !queue.is_empty());
        self.deferred = deferred;
        due
    }

    /// Returns the last revision imported from `node`'s region and dispatched to local sessions.
    fn imported_of(&self, node: NodeId) -> Revision {
        if self.revision != self.state.revision {
            return Revision(0);
        }
        self.state.node(node).map_or(Revision(0), |node| {
            self.state.regions.imported(&node.region)
        })
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::id::Version;

    use super::*;

    #[test]
    fn message_waits_for_its_own_room_and_the_nodes_but_not_for_other_rooms() {
        let update = |room: &str| Event::Room {
            room: room.into(),
            version: Version(1),
            change: RoomEvent::Updated,
        };
        let mut dependencies = Dependencies::after_gap(Revision(1));
        for (revision, event, expected) in [
            (2, update("other"), [1, 1]),
            (3, update("r"), [3, 1]),
            (4, update("other"), [3, 1]),
            (5, Event::NodeChanged(NodeId(1)), [5, 5]),
        ] {
            dependencies.record(Revision(revision), &event);
            let awaited = ["", "PA_sender"].map(|only| {
                let mut body = Body::Data(proto::Data {
                    room: "r".into(),
                    from: "PA_sender".into(),
                    only: only.into(),
                    revision,
                    ..Default::default()
                });
                dependencies.apply(&mut body);
                let Body::Data(data) = body else {
                    unreachable!("the kind stays")
                };
                Deferred::Data(data).revision()
            });
            assert_eq!(awaited, expected, "{event:?}");
        }
    }
}
