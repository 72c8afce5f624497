//! Routes room events, data messages and speaker levels to local sessions and to other nodes.
//!
//! Inputs come from committed changes ([`crate::control`]), sessions, the server API, shards and
//! other nodes. Routing uses the same state revision that the sessions were last sent. This gives
//! messages and joins a single order. If this node applies a join late, it replays the missed
//! messages from a cache. The sans-IO routing logic is in [`rooms::Rooms`].

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use flotilla_model::State;
use flotilla_model::id::{
    Epoch, Identity, NodeId, ParticipantSid, Revision, RoomName, TrackSid, UnixMillis,
};
use flotilla_raft::Change;
use flotilla_signal::api::rpc::caller_of;
use flotilla_signal::data::DataOut;
use flotilla_signal::session::Departure;
use tokio::sync::{Notify, oneshot, watch};

use crate::clock::{sleep_until, wall_clock_ms};
use crate::inbox::{Inbox, Message};
use crate::mesh::{Body, Inbound, Mesh, proto};
use crate::receipt::Pending;
use crate::telemetry::Metrics;

pub mod calls;
pub mod rooms;
pub mod workers;

use rooms::{Now, Outgoing, Rooms};

/// Interval for checking whether backpressure on data message senders can be lifted. A higher value
/// leaves receivers idle; a lower one costs CPU.
const BACKPRESSURE_INTERVAL: Duration = Duration::from_millis(20);

/// The node's router for room events, data messages and speaker levels. Cheap to clone.
#[derive(Clone)]
pub struct Hub {
    shared: Arc<Shared>,
}

struct Shared {
    mesh: Mesh,
    metrics: Arc<Metrics>,
    calls: calls::Calls,
    workers: workers::Workers,
    /// Routing state of all rooms, shared by many tasks. Code must not block while holding the
    /// lock.
    rooms: Mutex<Rooms>,
    sessions_ended: AtomicU64,
    sessions_resumed: AtomicU64,
    /// Wakes the backpressure task when a sender is paused.
    paused: Notify,
    /// Notified while [`Rooms::awaits_log`] holds.
    awaits_log: Notify,
    /// The revision of the last change that the sessions have been sent.
    revision: watch::Sender<Revision>,
    /// Wakes the timer task when [`Rooms::deadline`] moves forward.
    rescheduled: Notify,
    /// Wakes the task that posts the viewers' webhooks.
    webhooks_changed: Notify,
}

impl Hub {
    /// Creates a message router with no rooms.
    #[must_use]
    pub fn new(node: NodeId, mesh: Mesh, metrics: Arc<Metrics>) -> Self {
        Self {
            shared: Arc::new(Shared {
                mesh,
                metrics,
                rooms: Mutex::new(Rooms::new(node)),
                calls: Default::default(),
                workers: Default::default(),
                sessions_ended: AtomicU64::new(0),
                sessions_resumed: AtomicU64::new(0),
                paused: Notify::new(),
                awaits_log: Notify::new(),
                revision: watch::Sender::default(),
                rescheduled: Notify::new(),
                webhooks_changed: Notify::new(),
            }),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Rooms> {
        self.shared
            .rooms
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `act` on the routing state, and queues the resulting messages for other nodes. Queuing
    /// under the lock preserves their order.
    fn change<T>(&self, act: impl FnOnce(&mut Rooms, Instant) -> T) -> T {
        let mut rooms = self.lock();
        let deadline = rooms.deadline();
        let result = act(&mut rooms, Instant::now());
        if rooms
            .deadline()
            .is_some_and(|new| deadline.is_none_or(|old| new < old))
        {
            self.shared.rescheduled.notify_one();
        }
        if rooms.awaits_log() {
            self.shared.awaits_log.notify_one();
        }
        if rooms.has_webhook_changes() {
            self.shared.webhooks_changed.notify_one();
        }
        for outgoing in rooms.take_outgoing() {
            let Outgoing {
                to,
                boot,
                body,
                reliable,
                receipt,
                share,
            } = outgoing;
            let mesh = &self.shared.mesh;
            mesh.send_to_boot(to, boot, body, reliable, receipt.as_ref());
            if let Some(share) = share {
                mesh.hold_while_congested(to, share);
            }
        }
        let metrics = &self.shared.metrics;
        let missed = rooms.take_drop_counts();
        metrics.mesh_malformed.inc_by(rooms.take_malformed());
        metrics.reliable_skipped.inc_by(missed.reliable);
        metrics.lossy_dropped.inc_by(missed.lossy);
        metrics.audience.count(rooms.take_limited().by_outcome());
        if rooms.has_paused() {
            self.shared.paused.notify_one();
        }
        result
    }

    /// Runs `act` on the routing state, for the methods of [`Rooms`] that concern viewers. `act` must
    /// not block.
    pub fn with_rooms<T>(&self, act: impl FnOnce(&mut Rooms, Now) -> T) -> T {
        let wall = UnixMillis(wall_clock_ms());
        self.change(|rooms, instant| act(rooms, Now { instant, wall }))
    }

    /// Runs forever, sending the batches of participant updates and the audience reports.
    pub async fn run_timers(&self) {
        loop {
            let deadline = self.lock().deadline();
            tokio::select! {
                () = self.shared.rescheduled.notified() => {}
                () = sleep_until(deadline) => self.with_rooms(Rooms::handle_timeout),
            }
        }
    }

    /// Waits until the webhook state of this node's viewers has changed.
    pub async fn webhooks_changed(&self) {
        self.shared.webhooks_changed.notified().await;
    }

    /// See [`Rooms::takeover_sources`].
    #[must_use]
    pub fn takeover_sources(
        &self,
        room: &RoomName,
        sid: &ParticipantSid,
        former: NodeId,
    ) -> BTreeSet<NodeId> {
        self.lock()
            .takeover_sources(Instant::now(), room, sid, former)
    }

    /// Registers a session before its join commits, so that it receives all later room events.
    pub fn register(
        &self,
        room: &RoomName,
        sid: &ParticipantSid,
        identity: &Identity,
        inbox: &Inbox,
    ) {
        self.lock().register(room, sid, identity, inbox);
    }

    /// Registers a session that takes over a participant from another node. Returns false if the
    /// sid is already registered.
    #[must_use]
    pub fn register_adopting(
        &self,
        room: &RoomName,
        sid: &ParticipantSid,
        identity: &Identity,
        inbox: &Inbox,
    ) -> bool {
        self.lock()
            .register_adopting(Instant::now(), room, sid, identity, inbox)
    }

    /// Returns whether any local session was taken over from another node less than `within` ago.
    #[must_use]
    pub fn has_recent_takeovers(&self, within: Duration) -> bool {
        self.lock().has_recent_takeovers(Instant::now(), within)
    }

    /// Returns whether this node has a session with this sid.
    #[must_use]
    pub fn has_session(&self, room: &RoomName, sid: &ParticipantSid) -> bool {
        self.lock().has_session(room, sid)
    }

    /// Returns the recent departures from a room.
    #[must_use]
    pub fn departures(&self, room: &RoomName) -> Vec<Departure> {
        self.lock().departures_of(room)
    }

    /// Links to other nodes.
    #[must_use]
    pub fn mesh(&self) -> &Mesh {
        &self.shared.mesh
    }

    /// Removes a session that has ended.
    pub fn unregister(&self, room: &RoomName, sid: &ParticipantSid, inbox: &Inbox) {
        self.change(|rooms, now| rooms.end_session(now, room, sid, inbox));
        self.shared.sessions_ended.fetch_add(1, Ordering::Release);
    }

    /// Counts a client that has resumed its session on this node.
    pub fn count_resume(&self) {
        self.shared.sessions_resumed.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of calls of [`Self::count_resume`].
    #[must_use]
    pub fn sessions_resumed(&self) -> u64 {
        self.shared.sessions_resumed.load(Ordering::Relaxed)
    }

    /// Returns the number of sessions that have ended on this node.
    #[must_use]
    pub fn sessions_ended(&self) -> u64 {
        self.shared.sessions_ended.load(Ordering::Acquire)
    }

    /// Finds the session to resume by `sid`, or the identity's current session if `sid` is `None`.
    #[must_use]
    pub fn find(
        &self,
        room: &RoomName,
        identity: &Identity,
        sid: Option<&ParticipantSid>,
    ) -> Option<Inbox> {
        self.lock().find(room, identity, sid)
    }

    /// Returns the number of local sessions.
    #[must_use]
    pub fn session_count(&self) -> usize {
        self.lock().session_count()
    }

    /// Returns whether any local session is stale: according to `state`, its participant has moved
    /// or left.
    #[must_use]
    pub fn has_stale_sessions(&self, state: &State) -> bool {
        self.lock().has_stale_sessions(state)
    }

    /// Delivers a message to every local session.
    pub fn broadcast(&self, message: impl Fn() -> Message) {
        self.lock().broadcast(message);
    }

    /// Dispatches a committed change to the local sessions. Must be called in log order. `log_time` is the present in
    /// the log's own time, by which the ages of its timestamps are measured.
    pub fn dispatch_change(&self, log_time: UnixMillis, change: &Arc<Change>) {
        self.change(|rooms, now| rooms.dispatch_change(now, log_time, change));
        self.shared.workers.wake_affected(change);
        self.shared.revision.send_replace(change.revision);
    }

    /// Resets routing to `state`, at startup or after this node missed committed changes. Each
    /// session receives `state` to resynchronize.
    pub fn restart(&self, log_time: UnixMillis, state: Arc<State>) {
        let revision = state.revision;
        self.change(|rooms, now| rooms.restart(now, log_time, state));
        self.shared.workers.wake_all();
        self.shared.revision.send_replace(revision);
    }

    /// Sends a data message from a local participant or the API to all its recipients.
    pub fn distribute(&self, name: &RoomName, message: Arc<DataOut>, pending: Pending) {
        if let Some((_, caller)) = caller_of(
            message.content,
            message.destinations.first().map(Identity::as_str),
        ) {
            self.calls().answer(&caller, message.payload.clone());
        }
        self.change(|rooms, now| rooms.distribute(now, name, message, pending));
    }

    /// Waits until the hub routes by `revision` or a later one. It follows the applied state in another task.
    pub async fn reach(&self, revision: Revision) {
        // This cannot fail, because `self` keeps the sender alive.
        let _ = self
            .shared
            .revision
            .subscribe()
            .wait_for(|own| *own >= revision)
            .await;
    }

    /// Waits until a message has arrived before the log entries that precede it.
    pub async fn awaits_log(&self) {
        self.shared.awaits_log.notified().await;
    }

    /// Returns the agent workers that are connected to this node.
    #[must_use]
    pub fn workers(&self) -> &workers::Workers {
        &self.shared.workers
    }

    /// Returns this node's pending `PerformRpc` calls.
    #[must_use]
    pub fn calls(&self) -> &calls::Calls {
        &self.shared.calls
    }

    /// Evicts expired entries from the replay caches. Call every few seconds.
    pub fn evict_expired(&self) {
        self.change(|rooms, now| rooms.evict_expired(now));
    }

    /// Records the nonce of a `SendData` API call. Returns false for a duplicate.
    #[must_use]
    pub fn is_new_nonce(&self, name: &RoomName, nonce: Option<[u8; 16]>) -> bool {
        self.lock().is_new_nonce(name, nonce)
    }

    /// Distributes the audio levels of locally published tracks.
    pub fn distribute_levels(&self, levels: &[(TrackSid, f32)]) {
        self.change(|rooms, _| rooms.distribute_levels(levels));
    }

    /// Handles a message from another node.
    pub fn receive(&self, inbound: Inbound) {
        if let Body::Data(data) = &inbound.body
            && let Some((_, caller)) =
                caller_of(data.content, data.destinations.first().map(String::as_str))
        {
            self.calls().answer(&caller, data.payload.clone());
        }
        self.change(|rooms, now| rooms.receive(now, inbound));
    }

    /// Runs forever, resuming paused senders once their receivers have caught up. Polls every
    /// [`BACKPRESSURE_INTERVAL`], but only while a sender is paused.
    pub async fn run_backpressure(&self) {
        loop {
            self.shared.paused.notified().await;
            tokio::time::sleep(BACKPRESSURE_INTERVAL).await;
            self.change(Rooms::poll_backpressure);
        }
    }

    /// Starts the reply to a takeover claim. Fills in the highest sequence numbers of the
    /// participant's reliable data messages that this node has received.
    #[must_use]
    pub fn claim_reply(&self, name: &RoomName, sid: &ParticipantSid) -> proto::ClaimReply {
        self.lock().claim_reply(Instant::now(), name, sid)
    }

    /// Ends the local session if its epoch is below `epoch`, and then signals `done`. Returns its inbox,
    /// if this node has such a session.
    #[must_use]
    pub fn release(
        &self,
        name: &RoomName,
        sid: &ParticipantSid,
        epoch: Epoch,
        done: oneshot::Sender<()>,
    ) -> Option<Inbox> {
        self.lock().release(name, sid, epoch, done)
    }
}

#[cfg(test)]
mod tests;
