//! The rooms as this node serves them: which sessions are here, and how events, data messages and
//! speaker levels find them and the other nodes.
//!
//! The feed task ([`crate::control`]) brings changes of the log in order, sessions and the API bring
//! data, shards bring levels, the mesh brings what other nodes sent. The hub knows the state as of
//! the last change it has passed on, so that a message and a join are always in one order: whoever
//! was in the room before a message gets it, whoever joins right after gets it from the cache.
//! What follows from what is decided by [`rooms::Rooms`], which knows no lock and no clock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use flotilla_model::State;
use flotilla_model::id::{Epoch, Identity, NodeId, ParticipantSid, RoomName, TrackSid, UnixMillis};
use flotilla_raft::Change;
use flotilla_signal::api::rpc::caller_of;
use flotilla_signal::data::DataOut;
use tokio::sync::{Notify, oneshot};

use crate::clock::wall_clock_ms;
use crate::inbox::{Inbox, Message};
use crate::mesh::{Body, Inbound, Mesh, proto};
use crate::receipt::Pending;
use crate::telemetry::Metrics;

pub mod calls;
pub mod rooms;

use rooms::{Outgoing, Rooms};

/// How often the hub checks whether paused senders may go on. A higher value leaves readers idle, a
/// lower one costs processor time.
const PACE_INTERVAL: Duration = Duration::from_millis(20);

/// Cheap to clone.
#[derive(Clone)]
pub struct Hub {
    shared: Arc<Shared>,
}

struct Shared {
    mesh: Mesh,
    metrics: Arc<Metrics>,
    calls: calls::Calls,
    /// Touched by the feed task, by sessions and by the mesh; nothing waits while it is held.
    rooms: Mutex<Rooms>,
    sessions_ended: AtomicU64,
    /// A sender is paused.
    paused: Notify,
}

impl Hub {
    /// Without rooms.
    #[must_use]
    pub fn new(node: NodeId, mesh: Mesh, metrics: Arc<Metrics>) -> Self {
        Self {
            shared: Arc::new(Shared {
                mesh,
                metrics,
                rooms: Mutex::new(Rooms::new(node)),
                calls: Default::default(),
                sessions_ended: AtomicU64::new(0),
                paused: Notify::new(),
            }),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Rooms> {
        self.shared
            .rooms
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the rooms. What follows for other nodes is handed to the mesh before anybody else changes
    /// them, so that it goes out in the order in which it came about.
    fn change<T>(&self, act: impl FnOnce(&mut Rooms, Instant) -> T) -> T {
        let mut rooms = self.lock();
        let result = act(&mut rooms, Instant::now());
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
            mesh.send_to_start(to, boot, body, reliable, receipt.as_ref());
            if let Some(share) = share {
                mesh.keep_while_busy(to, share);
            }
        }
        let (metrics, missed) = (&self.shared.metrics, rooms.take_missed());
        metrics.mesh_malformed.inc_by(rooms.take_malformed());
        metrics.reliable_skipped.inc_by(missed.reliable);
        metrics.lossy_dropped.inc_by(missed.lossy);
        if rooms.has_paused() {
            self.shared.paused.notify_one();
        }
        result
    }

    /// A session begins, before its join: it hears every event of the room from now on.
    pub fn register(
        &self,
        room: &RoomName,
        sid: &ParticipantSid,
        identity: &Identity,
        inbox: &Inbox,
    ) {
        self.lock().register(room, sid, identity, inbox);
    }

    /// The same for a session that takes over a participant of another node. Refused (`false`) if
    /// one of this sid is here already.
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

    /// Whether somebody has come from another node within this time.
    #[must_use]
    pub fn has_newcomers(&self, within: Duration) -> bool {
        self.lock().has_newcomers(Instant::now(), within)
    }

    /// Whether a session of this sid is here.
    #[must_use]
    pub fn has_session(&self, room: &RoomName, sid: &ParticipantSid) -> bool {
        self.lock().has_session(room, sid)
    }

    /// Links to other nodes.
    #[must_use]
    pub fn mesh(&self) -> &Mesh {
        &self.shared.mesh
    }

    /// A session ended.
    pub fn unregister(&self, room: &RoomName, sid: &ParticipantSid) {
        self.lock().unregister(room, sid);
        self.shared.sessions_ended.fetch_add(1, Ordering::Release);
    }

    /// How many sessions have ended here.
    #[must_use]
    pub fn sessions_ended(&self) -> u64 {
        self.shared.sessions_ended.load(Ordering::Acquire)
    }

    /// The session to resume: the one with this sid, or without a sid the identity's present one.
    #[must_use]
    pub fn find(
        &self,
        room: &RoomName,
        identity: &Identity,
        sid: Option<&ParticipantSid>,
    ) -> Option<Inbox> {
        self.lock().find(room, identity, sid)
    }

    /// How many sessions are here.
    #[must_use]
    pub fn session_count(&self) -> usize {
        self.lock().session_count()
    }

    /// Whether a session is here whose participant has another home.
    #[must_use]
    pub fn has_strays(&self, state: &State) -> bool {
        self.lock().has_strays(state)
    }

    /// Every session here gets this message.
    pub fn broadcast(&self, message: impl Fn() -> Message) {
        self.lock().broadcast(message);
    }

    /// Passes a change on. Called in log order.
    pub fn pass_on(&self, change: &Arc<Change>) {
        self.change(|rooms, now| rooms.pass_on(now, UnixMillis(wall_clock_ms()), change));
    }

    /// The feed begins, or had a gap: sessions find out by themselves what they missed.
    pub fn restart(&self, state: Arc<State>) {
        self.change(|rooms, now| rooms.restart(now, UnixMillis(wall_clock_ms()), state));
    }

    /// Sends a message of a local participant, or of the API, to all its readers.
    pub fn distribute(&self, name: &RoomName, message: Arc<DataOut>, pending: Pending) {
        if let Some((_, caller)) = caller_of(
            message.content,
            message.destinations.first().map(Identity::as_str),
        ) {
            self.calls().answer(&caller, message.payload.clone());
        }
        self.change(|rooms, now| rooms.distribute(now, name, message, pending));
    }

    /// The `PerformRpc` calls that wait here.
    #[must_use]
    pub fn calls(&self) -> &calls::Calls {
        &self.shared.calls
    }

    /// Forgets what has been kept for long enough. To be called every few seconds.
    pub fn forget_old(&self) {
        self.change(|rooms, now| rooms.forget_old(now));
    }

    /// Remembers a nonce of the API's `SendData`; whether it is new.
    #[must_use]
    pub fn is_new_nonce(&self, name: &RoomName, nonce: Option<[u8; 16]>) -> bool {
        self.lock().is_new_nonce(name, nonce)
    }

    /// Passes on what a shard heard of tracks published here.
    pub fn speak(&self, levels: &[(TrackSid, f32)]) {
        self.change(|rooms, _| rooms.speak(levels));
    }

    /// Takes what another node sent.
    pub fn receive(&self, inbound: Inbound) {
        if let Body::Data(data) = &inbound.body
            && let Some((_, caller)) =
                caller_of(data.content, data.destinations.first().map(String::as_str))
        {
            self.calls().answer(&caller, data.payload.clone());
        }
        self.change(|rooms, now| rooms.receive(now, inbound));
    }

    /// Lets senders go on when their readers have caught up. Looks every [`PACE_INTERVAL`] while any is paused, and
    /// sleeps otherwise. Does not end.
    pub async fn pace(&self) {
        loop {
            self.shared.paused.notified().await;
            tokio::time::sleep(PACE_INTERVAL).await;
            self.change(Rooms::pace);
        }
    }

    /// The hub's part of a claim reply: the participant's reliable messages that this node has.
    #[must_use]
    pub fn claim_reply(&self, name: &RoomName, sid: &ParticipantSid) -> proto::ClaimReply {
        self.lock().claim_reply(Instant::now(), name, sid)
    }

    /// Ends the local session if its epoch is below `epoch`, and then signals `done`. Returns false
    /// if this node has no such session.
    #[must_use]
    pub fn release(
        &self,
        name: &RoomName,
        sid: &ParticipantSid,
        epoch: Epoch,
        done: oneshot::Sender<()>,
    ) -> bool {
        self.lock().let_go(name, sid, epoch, done)
    }
}

#[cfg(test)]
mod tests;
