//! The webhook events of a node's viewers, and their copy on a standby.
//!
//! The viewers' node posts their events from its own bounded queue. Its standby holds a copy of that
//! queue, and each viewer's `participant_left`. When the node is lost, the standby posts the queue.
//! After a minute it posts the departure of each viewer that has not resumed anywhere.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_model::State;
use flotilla_model::cluster::NodeState;
use flotilla_model::id::{BootId, NodeId, RoomName, UnixMillis};
use flotilla_model::map::{Map, changes};
use flotilla_model::participant::{LeaveReason, Participant, ParticipantState};
use flotilla_model::room::{Room, RoomSummary};
use flotilla_model::webhook::{EventQueue, Notice, Outbox, QueuedEvent, Receiver};

use super::{Arrival, IdentityHash};

/// How long the viewers of a lost node have to resume before their departure is posted.
pub const RESUME_WINDOW: Duration = Duration::from_secs(60);
/// Queue size above which further events carry only the room's name and sid, in bytes.
const FULL_ROOM_BYTES_MAX: usize = 16 << 20;

/// Events with their receivers.
pub type Events = Vec<(Receiver, Arc<QueuedEvent>)>;
/// A process of a node.
pub type Process = (NodeId, BootId);

/// A present viewer, and the events to post if it disappears with its node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Presence {
    /// The viewer's arrival on its node.
    pub arrival: Arrival,
    /// The viewer's departure, once for each receiver.
    pub departure: Events,
}

/// A change to the copy on the standby.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// Discard the copy.
    Reset,
    /// A viewer is present.
    Present(Arc<Presence>),
    /// A viewer is no longer present on the node.
    Absent(IdentityHash),
    /// An event with this sequence number awaits delivery.
    Queued(u64, Receiver, Arc<QueuedEvent>),
    /// The event with this sequence number no longer awaits delivery.
    Posted(u64),
}

/// Another node's state, as its standby holds it.
#[derive(Default)]
struct Backup {
    present: BTreeMap<IdentityHash, Arc<Presence>>,
    events: BTreeMap<u64, (Receiver, Arc<QueuedEvent>)>,
    /// Since when the node's region has been unreachable.
    unreachable_since: Option<Instant>,
}

/// The viewers' webhook state on one node, for all rooms.
pub struct ViewerWebhooks {
    node: NodeId,
    outbox: Outbox,
    /// This node's viewers, and those of lost nodes that may still resume.
    present: Map<IdentityHash, Arc<Presence>>,
    /// The viewers of lost nodes, each with the time at which it counts as gone.
    orphans: VecDeque<(Instant, Arrival)>,
    standby: Option<Process>,
    /// `present` and the outbox's queues as the standby has them.
    copied: (Map<IdentityHash, Arc<Presence>>, Map<Receiver, EventQueue>),
    backups: BTreeMap<Process, Backup>,
}

impl ViewerWebhooks {
    /// Creates an empty queue for `node`.
    #[must_use]
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            outbox: Outbox::default(),
            present: Map::new(),
            orphans: VecDeque::new(),
            standby: None,
            copied: Default::default(),
            backups: BTreeMap::new(),
        }
    }

    /// Returns the events that await delivery. Each has `ROOM/SID` as its room, so that a
    /// [`crate::webhooks::Delivery`] orders them per viewer.
    #[must_use]
    pub const fn outbox(&self) -> &Outbox {
        &self.outbox
    }

    /// Removes an event that was delivered or refused.
    pub fn confirm(&mut self, receiver: &Receiver, number: u64) {
        self.outbox.remove(receiver, &[number]);
    }

    /// Queues an event about a viewer of `room`, which has `viewers` in all.
    pub fn queue(
        &mut self,
        at: UnixMillis,
        state: &State,
        room: &Room,
        viewers: u32,
        notice: &Notice,
    ) {
        let mut summary = room.summary(viewers);
        if self.outbox.bytes > FULL_ROOM_BYTES_MAX {
            summary = summary.name_only();
        }
        for (receiver, event) in events(at, state, room, &summary, notice) {
            self.outbox.push(&receiver, event);
        }
    }

    /// Records that a viewer is present on this node with this record.
    pub fn put(&mut self, state: &State, room: &Room, arrival: Arrival, viewer: &Participant) {
        if state.webhooks_of(room).is_empty() {
            return;
        }
        let notice = departure_of(viewer, LeaveReason::SignalClose);
        let summary = room.summary(0).name_only();
        let departure = events(arrival.arrived_at, state, room, &summary, &notice);
        let presence = Arc::new(Presence { arrival, departure });
        self.present.insert(arrival.identity, presence);
    }

    /// Records that the viewer of `arrival` is no longer present on this node.
    pub fn remove(&mut self, arrival: &Arrival) {
        self.take_if(arrival.identity, |known| known == arrival);
    }

    fn take_if(
        &mut self,
        identity: IdentityHash,
        applies: impl Fn(&Arrival) -> bool,
    ) -> Option<Arc<Presence>> {
        self.present
            .get(&identity)
            .filter(|one| applies(&one.arrival))?;
        self.present.remove(&identity)
    }

    /// Waits [`RESUME_WINDOW`] for a viewer to arrive on any node, and otherwise posts its departure.
    pub fn await_resume(&mut self, now: Instant, arrival: Arrival) {
        self.orphans.push_back((now + RESUME_WINDOW, arrival));
    }

    /// Handles a viewer's arrival on any node. The caller has ended an older local session.
    pub fn handle_arrival(&mut self, at: UnixMillis, arrival: &Arrival) {
        let is_resumed = |known: &Arrival| known.session == arrival.session && known < arrival;
        for backup in self.backups.values_mut() {
            let known = backup.present.get(&arrival.identity);
            if known.is_some_and(|known| is_resumed(&known.arrival)) {
                backup.present.remove(&arrival.identity);
            }
        }
        if let Some(orphan) = self.take_if(arrival.identity, |known| known < arrival)
            && !is_resumed(&orphan.arrival)
        {
            self.post_departure(at, &orphan);
        }
    }

    fn post_departure(&mut self, at: UnixMillis, presence: &Presence) {
        for (receiver, event) in &presence.departure {
            let mut event = Arc::clone(event);
            Arc::make_mut(&mut event).at = at;
            self.outbox.push(receiver, event);
        }
    }

    /// Applies the changes that another node sends to this node as its standby.
    pub fn handle_changes(&mut self, from: Process, changes: impl IntoIterator<Item = Change>) {
        let backup = self.backups.entry(from).or_default();
        for change in changes {
            match change {
                Change::Reset => *backup = Backup::default(),
                Change::Present(one) => _ = backup.present.insert(one.arrival.identity, one),
                Change::Absent(identity) => _ = backup.present.remove(&identity),
                Change::Queued(number, to, event) => _ = backup.events.insert(number, (to, event)),
                Change::Posted(number) => _ = backup.events.remove(&number),
            }
        }
        if backup.present.is_empty() && backup.events.is_empty() {
            self.backups.remove(&from);
        }
    }

    /// Takes over the copies of lost nodes, and posts the departures that are due.
    pub fn tick(&mut self, now: Instant, at: UnixMillis, state: &State) {
        if state.node(self.node).is_some_and(|own| own.state.is_lost()) {
            // The other nodes have chosen another standby.
            self.backups.clear();
        }
        self.watch_unreachable(now, at, state);
        let lost = self
            .backups
            .extract_if(.., |process, _| is_gone(state, *process));
        for (_, backup) in lost.collect::<Vec<_>>() {
            for (receiver, event) in backup.events.into_values() {
                self.outbox.push(&receiver, event);
            }
            for (identity, presence) in backup.present {
                if self.present.contains_key(&identity) {
                    // The identity has joined again on this node.
                    self.post_departure(at, &presence);
                } else {
                    self.await_resume(now, presence.arrival);
                    self.present.insert(identity, presence);
                }
            }
        }
        while let Some((_, arrival)) = self.orphans.pop_front_if(|(due, _)| *due <= now) {
            if let Some(orphan) = self.take_if(arrival.identity, |known| *known == arrival) {
                self.post_departure(at, &orphan);
            }
        }
    }

    /// Posts the events of the nodes in unreachable regions. Their viewers may still be connected, so
    /// the copy stays until [`RESUME_WINDOW`] has passed.
    fn watch_unreachable(&mut self, now: Instant, at: UnixMillis, state: &State) {
        let mut departed = Vec::new();
        self.backups.retain(|(node, _), backup| {
            if !is_unreachable(state, *node) {
                backup.unreachable_since = None;
                return true;
            }
            for (receiver, event) in std::mem::take(&mut backup.events).into_values() {
                self.outbox.push(&receiver, event);
            }
            if *backup.unreachable_since.get_or_insert(now) + RESUME_WINDOW <= now {
                departed.extend(std::mem::take(&mut backup.present).into_values());
            }
            !backup.present.is_empty()
        });
        for presence in departed {
            self.post_departure(at, &presence);
        }
    }

    /// Whether [`Self::tick`] has nothing to watch.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.backups.is_empty() && self.present.is_empty() && self.outbox.queues.is_empty()
    }

    /// Whether [`Self::take_changes`] has work to do.
    #[must_use]
    pub fn has_changes(&self, state: &State) -> bool {
        let needs_standby = || {
            let is_missing = self.standby.is_none_or(|standby| !serves(state, standby));
            is_missing && !self.present.is_empty() && state.audience_standby(self.node).is_some()
        };
        !self.copied.0.ptr_eq(&self.present)
            || !self.copied.1.ptr_eq(&self.outbox.queues)
            || needs_standby()
    }

    /// Returns the changes to send since the last call, by recipient. A new standby gets everything.
    pub fn take_changes(&mut self, state: &State) -> Vec<(Process, Vec<Change>)> {
        let mut messages = Vec::new();
        let mut all = Vec::new();
        let current = (self.present.clone(), self.outbox.queues.clone());
        let (mut present, mut queues) = std::mem::replace(&mut self.copied, current);
        if self.standby.is_none_or(|standby| !serves(state, standby)) {
            messages.extend(self.standby.map(|former| (former, vec![Change::Reset])));
            let standby = state.audience_standby(self.node);
            self.standby = standby.and_then(|id| Some((id, state.node(id)?.boot)));
            (present, queues) = Default::default();
            all.push(Change::Reset);
        }
        for (receiver, old, new) in changes(&queues, &self.outbox.queues) {
            let [old, new] = [old, new].map(|one| one.map(|one| one.events.clone()));
            let [old, new] = [old.unwrap_or_default(), new.unwrap_or_default()];
            all.extend(changes(&old, &new).map(|(number, _, event)| match event {
                Some(event) => Change::Queued(*number, receiver.clone(), Arc::clone(event)),
                None => Change::Posted(*number),
            }));
        }
        all.extend(
            changes(&present, &self.present).map(|(identity, _, new)| match new {
                Some(new) => Change::Present(Arc::clone(new)),
                None => Change::Absent(*identity),
            }),
        );
        messages.extend(self.standby.map(|standby| (standby, all)));
        messages
    }
}

/// Returns the event for a viewer that leaves.
#[must_use]
pub fn departure_of(viewer: &Participant, reason: LeaveReason) -> Notice {
    let last = Arc::new(Participant {
        state: ParticipantState::Disconnected,
        version: viewer.version.saturating_add(1),
        ..viewer.clone()
    });
    if viewer.state == ParticipantState::Active {
        Notice::Left(last, reason)
    } else {
        Notice::Aborted(last, reason)
    }
}

fn events(
    at: UnixMillis,
    state: &State,
    room: &Room,
    summary: &RoomSummary,
    notice: &Notice,
) -> Events {
    let (Notice::Joined(viewer) | Notice::Left(viewer, _) | Notice::Aborted(viewer, _)) = notice
    else {
        return Vec::new();
    };
    let webhooks = state.webhooks_of(room).into_iter();
    let wanting = webhooks.filter(|webhook| webhook.wants(notice.name()));
    let mut receivers: Vec<_> = wanting.map(|webhook| webhook.receiver).collect();
    receivers.dedup();
    if receivers.is_empty() {
        return Vec::new();
    }
    let mut event = QueuedEvent::new(at, summary, notice);
    Arc::make_mut(&mut event).room =
        RoomName::from_key(format!("{}/{}", room.name.key(), viewer.sid));
    let pairs = receivers.into_iter();
    pairs.map(|to| (to, Arc::clone(&event))).collect()
}

/// Whether a process has ended, or its node is declared lost.
fn is_gone(state: &State, (node, boot): Process) -> bool {
    let node = state.node(node);
    node.is_none_or(|node| node.boot != boot || node.state.is_lost())
}

fn is_unreachable(state: &State, node: NodeId) -> bool {
    let node = state.node(node);
    node.is_some_and(|node| state.regions.is_unreachable(&node.region))
}

fn serves(state: &State, process: Process) -> bool {
    let node = state.node(process.0);
    !is_gone(state, process)
        && !is_unreachable(state, process.0)
        && node.is_some_and(|node| node.state == NodeState::Serving)
}

#[cfg(test)]
mod tests;
