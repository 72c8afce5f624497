//! Runs the node's [`Rooms`] behind one lock, and carries out what they decide.
//!
//! Inputs come from committed changes ([`crate::control`]), sessions, the server API, shards and other nodes. Each
//! is handled on the thread that has it, so a data message wakes no task. A shard never waits for the lock: it leaves
//! its input to the holder.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, TryLockError};
use std::time::{Duration, Instant};

use flotilla_control::liveness::lease::Lease;
use flotilla_model::State;
use flotilla_model::id::{
    Epoch, Identity, NodeId, ParticipantSid, Revision, RoomName, TrackSid, UnixMillis,
};
use flotilla_raft::Change;
use flotilla_rooms::link::Outgoing;
use flotilla_rooms::receipt::Receipt;
use flotilla_rooms::{Fanout, Now, Reached};
use flotilla_signal::api::rpc::caller_of;
use flotilla_signal::data::DataOut;
use flotilla_signal::session::Departure;
use tokio::sync::{Notify, oneshot, watch};

use crate::clock::{sleep_until, wall_clock_ms};
use crate::fanouts::FanoutQueue;
use crate::inbox::{Inbox, Message};
use crate::mesh::{Body, Inbound, Mesh};
use crate::telemetry::Metrics;

pub mod calls;
mod data;
pub mod workers;

pub use data::{ClientEvent, ClientInput, Confirm};

/// The routing state of this node's rooms.
pub type Rooms = flotilla_rooms::Rooms<Inbox>;

/// What the hub needs of the node's media side.
pub struct Media {
    /// Each shard's queue, by index.
    pub queues: Vec<Arc<FanoutQueue>>,
    /// The lease that shards check before sending.
    pub lease: Lease,
    /// Returns the newest applied state.
    pub state: Box<dyn Fn() -> Arc<State> + Send + Sync>,
    /// Runs the timers that start on a shard.
    pub runtime: tokio::runtime::Handle,
}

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
    /// The inputs of shards that have found `rooms` locked. They precede any later input.
    submitted: Mutex<Vec<ClientInput>>,
    media: OnceLock<Media>,
    sessions_ended: AtomicU64,
    sessions_resumed: AtomicU64,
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
                submitted: Mutex::default(),
                media: OnceLock::new(),
                calls: Default::default(),
                workers: Default::default(),
                sessions_ended: AtomicU64::new(0),
                sessions_resumed: AtomicU64::new(0),
                awaits_log: Notify::new(),
                revision: watch::Sender::default(),
                rescheduled: Notify::new(),
                webhooks_changed: Notify::new(),
            }),
        }
    }

    /// Connects the shards. Clients can join only afterwards.
    pub fn connect(&self, media: Media) {
        _ = self.shared.media.set(media);
    }

    fn submitted(&self) -> MutexGuard<'_, Vec<ClientInput>> {
        self.shared
            .submitted
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `act` on the routing state, and carries out the result.
    fn change<T>(&self, act: impl FnOnce(&mut Rooms, Instant) -> T) -> T {
        let rooms = self.shared.rooms.lock();
        let result = self.run(rooms.unwrap_or_else(PoisonError::into_inner), None, act);
        self.run_submitted(None);
        result
    }

    /// Takes the inputs of the shard with this index, without waiting. That shard must check its queue afterwards.
    pub fn submit(&self, shard: usize, inputs: &mut Vec<ClientInput>) {
        self.submitted().append(inputs);
        self.run_submitted(Some(shard));
    }

    /// Handles the shards' inputs, unless another thread holds the lock. Each holder calls this after its release.
    fn run_submitted(&self, own_shard: Option<usize>) {
        for pass in 0.. {
            if self.submitted().is_empty() {
                return;
            }
            // Another shard's flood must not capture this thread, so the timer task continues.
            if pass == 2 {
                return self.shared.rescheduled.notify_one();
            }
            let rooms = match self.shared.rooms.try_lock() {
                Ok(rooms) => rooms,
                Err(TryLockError::Poisoned(error)) => error.into_inner(),
                Err(TryLockError::WouldBlock) => return,
            };
            self.run(rooms, own_shard, |_, _| {});
        }
    }

    /// Queues the outputs under the lock, which preserves their order.
    fn run<T>(
        &self,
        mut rooms: MutexGuard<'_, Rooms>,
        own_shard: Option<usize>,
        act: impl FnOnce(&mut Rooms, Instant) -> T,
    ) -> T {
        let deadline = rooms.deadline();
        let now = Instant::now();
        let inputs = std::mem::take(&mut *self.submitted());
        self.handle_inputs(&mut rooms, now, inputs);
        let result = act(&mut rooms, now);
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
        self.send_outgoing(&mut rooms);
        self.send_fanouts(&mut rooms, own_shard);
        let metrics = &self.shared.metrics;
        metrics.mesh_malformed.inc_by(rooms.take_malformed());
        metrics.audience.count(rooms.take_limited().by_outcome());
        for (reason, count) in rooms.take_discards().by_reason() {
            if count > 0 {
                metrics
                    .session_discards
                    .with_label_values(&[reason])
                    .inc_by(count);
            }
        }
        result
    }

    /// Queues the frames for other nodes. Returns whether their links have taken all of them.
    fn send_outgoing(&self, rooms: &mut Rooms) -> bool {
        let mesh = &self.shared.mesh;
        let mut are_taken = true;
        for outgoing in rooms.take_outgoing() {
            let Outgoing {
                to,
                boot,
                body,
                reliable,
                receipt,
                share,
            } = outgoing;
            are_taken &= mesh.send_to_boot(to, boot, body, reliable, receipt.as_ref());
            if let Some(share) = share {
                mesh.hold_while_congested(to, share);
            }
        }
        are_taken
    }

    fn send_fanouts(&self, rooms: &mut Rooms, own_shard: Option<usize>) {
        let queues = self.shared.media.get().map_or(&[][..], |one| &one.queues);
        let mut refused = Vec::new();
        let mut fanouts = rooms.take_fanouts().peekable();
        while let Some(fanout) = fanouts.next() {
            let shard = fanout.shard;
            let Some(queue) = queues.get(usize::from(shard)) else {
                continue;
            };
            // The shard may make room meanwhile, but no message may follow a refused one.
            let follows_gap = refused.last().is_some_and(|last: &Fanout| {
                (last.shard, last.room, last.channel) == (shard, fanout.room, fanout.channel)
            });
            refused.extend(if follows_gap {
                Some(fanout)
            } else {
                queue.push(fanout)
            });
            if own_shard != Some(shard.into())
                && fanouts.peek().is_none_or(|next| next.shard != shard)
            {
                queue.wake();
            }
        }
        drop(fanouts);
        let (lossy, reliable): (Vec<_>, Vec<_>) =
            refused.into_iter().partition(|one| one.channel.is_lossy());
        let metrics = &self.shared.metrics;
        metrics
            .lossy_dropped
            .inc_by(lossy.iter().map(|one| one.to.len() as u64).sum());
        metrics
            .reliable_skipped
            .inc_by(reliable.iter().map(|one| one.to.len() as u64).sum());
        rooms.handle_refused(&reliable);
    }

    /// Runs `act` on the routing state, with both clocks. `act` must not block.
    pub fn with_rooms<T>(&self, act: impl FnOnce(&mut Rooms, Now) -> T) -> T {
        let wall = UnixMillis(wall_clock_ms());
        self.change(|rooms, instant| act(rooms, Now { instant, wall }))
    }

    /// Runs forever, sending the batches, reports and waiting messages that are due.
    pub async fn run_timers(&self) {
        loop {
            let deadline = self.change(|rooms, _| rooms.deadline());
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
        self.change(|rooms, now| rooms.takeover_sources(now, room, sid, former))
    }

    /// Registers a session before its join commits, so that it receives all later room events.
    pub fn register(
        &self,
        room: &RoomName,
        sid: &ParticipantSid,
        identity: &Identity,
        inbox: &Inbox,
    ) {
        self.change(|rooms, now| rooms.register(now, room, sid, identity, inbox));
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
        self.change(|rooms, now| rooms.register_adopting(now, room, sid, identity, inbox))
    }

    /// Returns whether any local session was taken over from another node less than `within` ago.
    #[must_use]
    pub fn has_recent_takeovers(&self, within: Duration) -> bool {
        self.change(|rooms, now| rooms.has_recent_takeovers(now, within))
    }

    /// Returns whether this node has a session with this sid.
    #[must_use]
    pub fn has_session(&self, room: &RoomName, sid: &ParticipantSid) -> bool {
        self.change(|rooms, _| rooms.has_session(room, sid))
    }

    /// Returns the recent departures from a room.
    #[must_use]
    pub fn departures(&self, room: &RoomName) -> Vec<Departure> {
        self.change(|rooms, _| rooms.departures_of(room))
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
        self.change(|rooms, _| rooms.find(room, identity, sid))
    }

    /// Returns the number of local sessions.
    #[must_use]
    pub fn session_count(&self) -> usize {
        self.change(|rooms, _| rooms.session_count())
    }

    /// Returns whether any local session is stale: according to `state`, its participant has moved
    /// or left.
    #[must_use]
    pub fn has_stale_sessions(&self, state: &State) -> bool {
        self.change(|rooms, _| rooms.has_stale_sessions(state))
    }

    /// Delivers a message to every local session.
    pub fn broadcast(&self, message: impl Fn() -> Message) {
        self.change(|rooms, _| rooms.inboxes().for_each(|inbox| inbox.deliver(message())));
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

    /// See [`Rooms::send_from_api`].
    pub fn send_from_api(
        &self,
        name: &RoomName,
        message: DataOut,
        receipt_for: impl FnMut(NodeId) -> Option<Receipt>,
    ) {
        let since_epoch = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
        let wall_us = since_epoch.as_micros() as u64;
        self.change(|rooms, now| rooms.send_from_api((now, wall_us), name, message, receipt_for));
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

    /// Starts the reply to a takeover claim. Fills in the highest sequence numbers of the
    /// participant's reliable data messages that this node has received.
    #[must_use]
    pub fn claim_reply(&self, name: &RoomName, sid: &ParticipantSid) -> Reached {
        self.change(|rooms, now| rooms.claim_reply(now, name, sid))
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
        self.change(|rooms, _| {
            let inbox = rooms.inbox_of(name, sid)?;
            inbox.deliver(Message::Release(epoch, done));
            Some(inbox.clone())
        })
    }
}
