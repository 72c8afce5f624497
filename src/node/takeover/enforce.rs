//! Enforces mutes and permissions between a takeover and the client's resume.
//!
//! During that time, the restored peer connections already carry media. Their subscriptions come
//! from a snapshot that may be outdated. One task per participant keeps the connections in sync
//! with the room state.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use flotilla_media::command::{Command, PeerId, Settings};
use flotilla_model::State;
use flotilla_model::id::TrackSid;
use flotilla_model::participant::Participant;
use flotilla_model::room::Room;
use flotilla_model::routing::is_subscribed;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::{SessionRef, Takeover};
use crate::peers::SessionKey;

type Tasks = HashMap<SessionKey, (oneshot::Sender<()>, JoinHandle<()>)>;

/// The tasks that enforce mutes and permissions on restored peer connections. The lock is needed
/// because a takeover starts each task and a session stops it.
#[derive(Default)]
pub(super) struct Enforcers(Mutex<Tasks>);

impl Enforcers {
    fn lock(&self) -> MutexGuard<'_, Tasks> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Takeover {
    /// Starts a task that enforces the room's mutes and permissions on restored connections.
    pub(super) fn start_enforcing(&self, session: SessionRef, mut media: RestoredMedia) {
        let group = self.group.clone();
        let node = self.node;
        let key = session.key;
        let (stop, mut stopped) = oneshot::channel();
        let task = tokio::spawn(async move {
            let room_in = |state: &State| state.rooms.get(&session.room).map(Arc::clone);
            let mut is_last_pass = false;
            while let Some(room) = room_in(&group.state())
                && let Some(participant) = room.participants.get(&session.identity)
                && (&participant.sid, participant.home) == (&session.sid, node)
                && participant.presence.rejoins == media.rejoins
            {
                for command in media.reconcile(&room, participant) {
                    session.shard.command(command).await;
                }
                if is_last_pass {
                    break;
                }
                let changed = group.watch_until(|state| {
                    room_in(state).is_none_or(|new| !Arc::ptr_eq(&new, &room))
                });
                tokio::select! {
                    () = changed => {}
                    _ = &mut stopped => is_last_pass = true,
                }
            }
        });
        let mut tasks = self.enforcers.lock();
        tasks.retain(|_, (_, task)| !task.is_finished());
        tasks.insert(key, (stop, task));
    }

    /// Stops the task that enforces mutes and permissions on the restored connections, after one
    /// final pass. The resumed session enforces them from then on.
    pub(crate) async fn stop_enforcing(&self, key: SessionKey) {
        let enforcer = self.enforcers.lock().remove(&key);
        if let Some((stop, task)) = enforcer {
            drop(stop);
            let _ = task.await;
        }
    }
}

/// The tracks that a participant's restored connections send and receive.
pub(super) struct RestoredMedia {
    /// The participant's rejoin count when its connections were restored. A different count means
    /// that a rejoin has replaced them.
    rejoins: u8,
    /// Mute flag of each published track.
    published: BTreeMap<TrackSid, bool>,
    pub(super) subscribed: Vec<(PeerId, TrackSid)>,
}

impl RestoredMedia {
    pub(super) fn new(participant: &Participant) -> Self {
        let tracks = participant.tracks.values();
        Self {
            rejoins: participant.presence.rejoins,
            published: tracks
                .map(|track| (track.sid.clone(), track.muted))
                .collect(),
            subscribed: Vec::new(),
        }
    }

    /// Returns the engine commands that apply the room's mutes and permissions.
    fn reconcile(&mut self, room: &Room, participant: &Participant) -> Vec<Command> {
        let mut commands = Vec::new();
        self.published.retain(|sid, muted| {
            let Some(track) = participant.tracks.get(sid) else {
                commands.push(Command::Unpublish { track: sid.clone() });
                return false;
            };
            if std::mem::replace(muted, track.muted) != track.muted {
                commands.push(Command::SetMuted {
                    track: sid.clone(),
                    muted: track.muted,
                });
            }
            true
        });
        let revoked = self.subscribed.extract_if(.., |(_, sid)| {
            room.track(sid)
                .is_none_or(|(publisher, track)| !is_subscribed(participant, publisher, track))
        });
        // Disable the subscription instead of removing it. Removal needs SDP renegotiation, and
        // there is no signal connection yet.
        let settings = Settings {
            enabled: false,
            ..Settings::default()
        };
        commands.extend(revoked.map(|(peer, track)| Command::SetSettings {
            peer,
            track,
            settings,
        }));
        commands
    }
}
