//! This node's record of recent takeovers: their cause, their mode, and the time of each step. It
//! feeds the `ListTakeovers` admin call, the metrics and the log.
//!
//! Every node records each committed takeover. Only the node that detected the failure records the
//! detection time. Only the new home records the resume and the first media packet.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use flotilla_control::takeover::{Cause, Mode, Trigger, choose_mode};
use flotilla_model::State;
use flotilla_model::cluster::LossCause;
use flotilla_model::event::{Event, RoomEvent};
use flotilla_model::id::{Epoch, Identity, NodeId, ParticipantSid, RoomName, UnixMillis};
use flotilla_model::participant::Participant;
use tracing::info;

use crate::clock::wall_clock_ms;
use crate::telemetry::{Histograms, Metrics};

/// Maximum number of stored takeovers. The oldest are dropped first.
pub const TAKEOVERS_MAX: usize = 10_000;
/// Maximum number of failed nodes whose detection time is stored.
const DETECTIONS_MAX: usize = 256;
/// Longest time between the detection of a loss and its commit.
const DETECTION_AGE_MAX: Duration = Duration::from_secs(30);

/// One participant's takeover. Times are wall clock, milliseconds since the Unix epoch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TakeoverRecord {
    /// Sequence number of the takeover on this node.
    pub number: u64,
    /// The participant's room.
    pub room: RoomName,
    /// The participant's sid.
    pub sid: ParticipantSid,
    /// The participant's identity.
    pub identity: Identity,
    /// The cause of the takeover.
    pub cause: Cause,
    /// Previous home.
    pub from: NodeId,
    /// New home.
    pub to: NodeId,
    /// The participant's epoch after the takeover.
    pub epoch: Epoch,
    /// Time of the last contact with the previous home. Set only on the node that detected the
    /// failure.
    pub heard_at: Option<UnixMillis>,
    /// When the previous home's failure was confirmed. Set only on the node that detected the
    /// failure.
    pub detected_at: Option<UnixMillis>,
    /// When this node applied the move.
    pub decided_at: UnixMillis,
    /// When the new home adopted the session, and in which takeover mode. Set only on the new home.
    pub adopted: Option<(UnixMillis, Mode)>,
    /// Time of the first media packet after the takeover. Set only on the new home.
    pub first_packet_at: Option<UnixMillis>,
}

/// The history of recent takeovers. Cheap to clone.
#[derive(Clone)]
pub struct History {
    node: NodeId,
    metrics: Arc<Metrics>,
    /// The recorded takeovers and node failures. Written by the `Follower` task, the failure
    /// detector and sessions; read by the admin service.
    record: Arc<Mutex<Inner>>,
}

#[derive(Default)]
struct Inner {
    next: u64,
    recent: VecDeque<Entry>,
    by_epoch: HashMap<(ParticipantSid, Epoch), u64>,
    detections: BTreeMap<NodeId, Detection>,
}

struct Entry {
    takeover: TakeoverRecord,
    decided: Instant,
}

#[derive(Clone, Copy)]
struct Detection {
    last_contact: UnixMillis,
    detected: UnixMillis,
    at: Instant,
}

impl Inner {
    fn get(&mut self, sid: &ParticipantSid, epoch: Epoch) -> Option<&mut Entry> {
        let number = *self.by_epoch.get(&(sid.clone(), epoch))?;
        let first = self.recent.front()?.takeover.number;
        self.recent
            .get_mut(usize::try_from(number.checked_sub(first)?).ok()?)
    }

    fn push(&mut self, mut takeover: TakeoverRecord, decided: Instant) {
        takeover.number = self.next;
        self.next += 1;
        if self.recent.len() >= TAKEOVERS_MAX
            && let Some(Entry { takeover, .. }) = self.recent.pop_front()
        {
            self.by_epoch.remove(&(takeover.sid, takeover.epoch));
        }
        let key = (takeover.sid.clone(), takeover.epoch);
        self.by_epoch.insert(key, takeover.number);
        self.recent.push_back(Entry { takeover, decided });
    }
}

impl History {
    /// Creates an empty takeover history.
    #[must_use]
    pub fn new(node: NodeId, metrics: Arc<Metrics>) -> Self {
        Self {
            node,
            metrics,
            record: Arc::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that this node detected the loss of `node`, which last responded at `last_contact`.
    pub fn detected(&self, node: NodeId, cause: LossCause, last_contact: Instant) {
        let now = Instant::now();
        let silent = now.saturating_duration_since(last_contact);
        let wall = wall_clock_ms();
        observe(&self.metrics.takeover_detection, cause.name(), silent);
        let mut record = self.lock();
        if record.detections.len() >= DETECTIONS_MAX {
            record.detections.pop_first();
        }
        let silent = u64::try_from(silent.as_millis()).unwrap_or(u64::MAX);
        let detection = Detection {
            last_contact: UnixMillis(wall.saturating_sub(silent)),
            detected: UnixMillis(wall),
            at: now,
        };
        record.detections.insert(node, detection);
    }

    /// Records a takeover for each participant move in `events`. `before` is the state before those
    /// events.
    pub fn decided(&self, before: &State, after: &State, events: &[Event]) {
        let moved = events.iter().filter_map(|event| match event {
            Event::Room {
                room,
                change: RoomEvent::ParticipantMoved { participant, .. },
                ..
            } => Some((room, participant)),
            _ => None,
        });
        for (room, participant) in moved {
            self.decided_one(before, after, room, participant);
        }
    }

    fn decided_one(&self, before: &State, after: &State, room: &RoomName, moved: &Participant) {
        let earlier = before.rooms.get(room);
        let earlier = earlier.and_then(|room| room.participants.get(&moved.identity));
        let from = earlier.map_or(moved.home, |earlier| earlier.home);
        let cause = Cause::of(before, after, from, moved.home);
        let now = Instant::now();
        let mut record = self.lock();
        let detection = match cause {
            Cause::Lost(_) => record.detections.get(&from).copied(),
            _ => None,
        };
        // An older detection belongs to an earlier loss, or to an earlier leader. Each retry renews it.
        let detection = detection.filter(|one| now < one.at + DETECTION_AGE_MAX);
        let label = &[cause.name()];
        self.metrics.takeovers.with_label_values(label).inc();
        if let Some(detection) = detection {
            let took = now.saturating_duration_since(detection.at);
            observe(&self.metrics.takeover_decision, cause.name(), took);
        }
        record.push(
            TakeoverRecord {
                number: 0,
                room: room.clone(),
                sid: moved.sid.clone(),
                identity: moved.identity.clone(),
                cause,
                from,
                to: moved.home,
                epoch: moved.epoch,
                heard_at: detection.map(|detection| detection.last_contact),
                detected_at: detection.map(|detection| detection.detected),
                decided_at: UnixMillis(wall_clock_ms()),
                adopted: None,
                first_packet_at: None,
            },
            now,
        );
        drop(record);
        if moved.home == self.node || from == self.node {
            info!(
                room = %room,
                participant = %moved.sid,
                epoch = moved.epoch.0,
                cause = cause.name(),
                from = from.0,
                to = moved.home.0,
                identity = moved.identity.as_str(),
                "participant has a new home");
        }
        let has_rejoined =
            earlier.is_some_and(|earlier| earlier.presence.rejoins < moved.presence.rejoins);
        if has_rejoined && moved.home == self.node {
            // A rejoin fetches no state from other nodes, so the takeover is complete once it
            // commits.
            let mode = choose_mode(moved.epoch, Trigger::Rejoin, &[]).mode;
            self.adopted(&moved.sid, moved.epoch, mode);
        }
    }

    /// Records that this node has taken a session over. Repeated calls for the same epoch are
    /// ignored.
    pub fn adopted(&self, sid: &ParticipantSid, epoch: Epoch, how: Mode) {
        let mut record = self.lock();
        let Some(entry) = record.get(sid, epoch) else {
            return;
        };
        if entry.takeover.adopted.is_some() {
            return;
        }
        entry.takeover.adopted = Some((UnixMillis(wall_clock_ms()), how));
        let took = entry.decided.elapsed();
        let room = entry.takeover.room.clone();
        let cause = entry.takeover.cause;
        drop(record);
        observe(&self.metrics.takeover_adoption, how.name(), took);
        info!(
            room = %room,
            participant = %sid,
            epoch = epoch.0,
            cause = cause.name(),
            how = how.name(),
            after_ms = took.as_millis(),
            "session adopted"
        );
    }

    /// Records the time of a session's first media packet after a takeover.
    pub fn first_packet(&self, sid: &ParticipantSid, epoch: Epoch) {
        let mut record = self.lock();
        let Some(entry) = record.get(sid, epoch) else {
            return;
        };
        if entry.takeover.first_packet_at.is_some() {
            return;
        }
        entry.takeover.first_packet_at = Some(UnixMillis(wall_clock_ms()));
        let took = entry.decided.elapsed();
        let cause = entry.takeover.cause;
        drop(record);
        observe(&self.metrics.takeover_first_packet, cause.name(), took);
        info!(
            participant = %sid,
            epoch = epoch.0,
            after_ms = took.as_millis(),
            "first packet after a takeover"
        );
    }

    /// Returns the takeovers numbered above `after`, oldest first.
    #[must_use]
    pub fn list(&self, after: Option<u64>) -> Vec<TakeoverRecord> {
        let record = self.lock();
        let entry = record.recent.iter().map(|entry| &entry.takeover);
        entry
            .filter(|takeover| after.is_none_or(|after| takeover.number > after))
            .cloned()
            .collect()
    }
}

fn observe(histogram: &Histograms, label: &'static str, took: Duration) {
    histogram
        .with_label_values(&[label])
        .observe(took.as_secs_f64() * 1000.0);
}

#[cfg(test)]
mod tests {
    use flotilla_model::cluster::NodeState;
    use flotilla_model::command::Command;

    use super::*;
    use flotilla_control::fixture::World;

    fn takeovers() -> History {
        History::new(NodeId(1), Metrics::new(NodeId(1)).expect("no clash"))
    }

    fn takeover(sid: &str, epoch: u64) -> TakeoverRecord {
        TakeoverRecord {
            identity: "a".into(),
            number: 0,
            room: "r".into(),
            sid: sid.into(),
            cause: Cause::Moved,
            from: NodeId(1),
            to: NodeId(2),
            epoch: Epoch(epoch),
            heard_at: None,
            detected_at: None,
            decided_at: UnixMillis(1),
            adopted: None,
            first_packet_at: None,
        }
    }

    #[test]
    fn each_takeover_is_recorded_with_its_cause() {
        let takeovers = takeovers();
        let mut world = World::new();
        let decided = |world: &mut World, command: Command| {
            let before = world.state.clone();
            let events = world.apply(command);
            takeovers.decided(&before, &world.state, &events);
            let last = takeovers.list(None).pop().expect("a takeover is recorded");
            (last.cause, last.from.0, last.to.0)
        };
        let node = |world: &World, id| {
            let node = world.state.nodes.get(&NodeId(id)).expect("exists");
            flotilla_model::cluster::Node::clone(node)
        };
        let lost = |boot, cause| Command::node_lost(NodeId(1), boot, cause);
        let boot = node(&world, 1).boot;
        takeovers.detected(NodeId(1), LossCause::Unreachable, Instant::now());
        let found = decided(&mut world, lost(boot, LossCause::Unreachable));
        assert_eq!(found, (Cause::Lost(LossCause::Unreachable), 1, 2));
        let last = takeovers.list(None).pop().expect("noted");
        assert!(last.heard_at <= last.detected_at && last.detected_at.is_some());

        let mut again = node(&world, 2);
        again.boot.0 += 1;
        let found = decided(&mut world, Command::PutNode(again));
        assert_eq!(found, (Cause::Restarted, 2, 2));

        let mut back = node(&world, 1);
        back.state = NodeState::Serving;
        world.apply(Command::PutNode(back));
        world.apply(Command::SetNodeState {
            node: NodeId(2),
            state: NodeState::Draining,
        });
        let before = world.state.clone();
        let events = world.rehome(1);
        takeovers.decided(&before, &world.state, &events);
        let last = takeovers.list(None).pop().expect("noted");
        assert_eq!((last.cause, last.detected_at), (Cause::Drained, None));
        world.apply(Command::SetNodeState {
            node: NodeId(2),
            state: NodeState::Serving,
        });
        let found = decided(&mut world, Command::RemoveNode { node: NodeId(1) });
        assert_eq!(found, (Cause::Removed, 1, 2));
        assert_eq!(takeovers.list(None).len(), 4);
        let text = takeovers.metrics.render();
        assert!(text.contains("flotilla_takeover_decision_ms_count{cause=\"unreachable\""));
    }

    #[test]
    fn takeover_history_ignores_a_second_completion_of_the_same_takeover() {
        let takeovers = takeovers();
        takeovers.lock().push(takeover("PA_a", 3), Instant::now());
        takeovers.lock().push(takeover("PA_a", 4), Instant::now());
        takeovers.adopted(&"PA_a".into(), Epoch(5), Mode::Handshake);
        takeovers.adopted(&"PA_a".into(), Epoch(4), Mode::IceRestart);
        takeovers.adopted(&"PA_a".into(), Epoch(4), Mode::Handshake);
        takeovers.first_packet(&"PA_a".into(), Epoch(4));
        let list = takeovers.list(None);
        assert_eq!(list.len(), 2);
        assert_eq!((list[0].adopted, list[0].first_packet_at), (None, None));
        assert!(matches!(list[1].adopted, Some((_, Mode::IceRestart))));
        assert!(list[1].first_packet_at.is_some());
        let text = takeovers.metrics.render();
        let count = "flotilla_takeover_adoption_ms_count{mode=\"ice_restart\"";
        assert!(text.contains(count), "{text}");
    }

    #[test]
    fn takeover_history_at_capacity_evicts_its_oldest_records_without_renumbering_the_rest() {
        let takeovers = takeovers();
        let last = TAKEOVERS_MAX as u64 + 4;
        for epoch in 0..=last {
            takeovers
                .lock()
                .push(takeover("PA_a", epoch), Instant::now());
        }
        let list = takeovers.list(None);
        assert_eq!(list.len(), TAKEOVERS_MAX);
        assert_eq!((list[0].number, list[0].epoch), (5, Epoch(5)));
        assert_eq!(takeovers.list(Some(last - 1)).len(), 1);
        assert_eq!(takeovers.lock().by_epoch.len(), TAKEOVERS_MAX);
        takeovers.adopted(&"PA_a".into(), Epoch(4), Mode::Handshake);
        takeovers.adopted(&"PA_a".into(), Epoch(last), Mode::Handshake);
        let adopted = takeovers.list(None);
        let adopted = adopted.iter().filter(|takeover| takeover.adopted.is_some());
        assert_eq!(adopted.count(), 1);
    }
}
