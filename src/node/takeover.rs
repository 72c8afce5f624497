//! Moves participants' sessions between nodes. See `docs/internals/takeover.md`.
//!
//! A home sends encrypted checkpoints to each participant's standbys. When the client resumes on
//! another node, that node claims the checkpoints. The standby of a lost node restores
//! connections from the checkpoints that it already stores.
//!
//! [`flotilla_control::takeover`] chooses the takeover mode, and [`history`] records it. [`Store`]
//! owns each participant's takeover state.

use std::sync::{Arc, OnceLock, Weak};

use flotilla_media::command::{Command, PeerRole};
use flotilla_media::peer::snapshot::ConnectionSnapshot;
use flotilla_model::State;
use flotilla_model::id::{Epoch, Identity, NodeId, ParticipantSid, RoomName};
use flotilla_model::participant::Participant;

use flotilla_model::routing::is_subscribed;
use flotilla_raft::Group;
use flotilla_signal::media::Target;
use flotilla_signal::quirks::quirks;
use flotilla_signal::session::RestoredTracks;

use crate::hub::Hub;
use crate::peers::SessionKey;
use crate::shard::{ShardHandle, Shards};

pub(crate) mod checkpoint;
mod cipher;
pub(crate) mod claim;

pub mod history;
pub(crate) mod proxy;
mod region;
pub(crate) mod standby;
pub mod store;

use cipher::SnapshotCipher;

use history::History;
use store::Store;

/// A session's two peer connections, in the order that all per-connection arrays use.
const TARGETS: [Target; 2] = [Target::Publisher, Target::Subscriber];
/// The first LiveKit protocol version in which `/rtc/v1` clients use data channels with fixed ids.
const FIXED_CHANNELS_SINCE: u32 = 18;

/// The node's takeover logic and state for all three roles: previous home, standby and new home.
pub struct Takeover {
    node: NodeId,
    group: Group,
    hub: Hub,
    cipher: SnapshotCipher,

    /// The takeover state of each participant.
    pub store: Store,
    /// Unset until the shards start, which is after the cluster port opens.
    shards: OnceLock<Weak<Shards>>,
    /// Recent takeovers, for metrics and the admin API.
    pub history: History,
}

impl Takeover {
    /// Creates the takeover state with no checkpoints. The keys that encrypt checkpoints derive from
    /// `secrets`.
    #[must_use]
    pub fn new(
        node: NodeId,
        group: Group,
        hub: Hub,
        secrets: crate::secret::Secrets,
        history: History,
    ) -> Arc<Self> {
        Arc::new(Self {
            node,
            group,
            hub,
            cipher: SnapshotCipher::new(secrets),

            store: Store::new(node),
            shards: OnceLock::new(),
            history,
        })
    }

    /// Lets this node act as a standby on `shards`.
    pub fn start(&self, shards: &Arc<Shards>) {
        self.shards.get_or_init(|| Arc::downgrade(shards));
    }
}

/// Identifies a participant at one epoch, and its connections on this node.
#[derive(Clone)]
pub(crate) struct SessionRef {
    pub(crate) room: RoomName,
    pub(crate) identity: Identity,
    pub(crate) sid: ParticipantSid,
    pub(crate) epoch: Epoch,
    /// See [`flotilla_model::participant::Presence::is_spread`]. False until the session is live.
    pub(crate) is_spread: bool,
    pub(crate) key: SessionKey,
    pub(crate) shard: ShardHandle,
}

impl SessionRef {
    /// Looks up the participant in the replicated state. Returns `None` if it has left.
    fn participant<'a>(&self, state: &'a State) -> Option<&'a Arc<Participant>> {
        let participant = state
            .rooms
            .get(&self.room)?
            .participants
            .get(&self.identity)?;
        (participant.sid == self.sid).then_some(participant)
    }

    /// Restores peer connections in their existing ICE sessions, and publishes the
    /// participant's tracks again. Returns `None` if there is no connection, or the participant has moved on.
    async fn restore(
        &self,
        state: &State,
        proxy: Option<NodeId>,
        connections: Vec<(Target, ConnectionSnapshot)>,
    ) -> Option<RestoredTracks> {
        if connections.is_empty() {
            return None;
        }
        let room = state.rooms.get(&self.room)?;
        // A later epoch has its own range of DTLS record numbers.
        let participant = self
            .participant(state)
            .filter(|one| one.epoch == self.epoch)?;
        let mut tracks = RestoredTracks::default();
        let client = &participant.client;
        let single = client.single_peer_connection;
        for (target, snapshot) in connections {
            if let Some(descriptions) = &snapshot.descriptions {
                tracks.exchanges.offer(target, &descriptions.offer);
                tracks.exchanges.answer(target, &descriptions.answer);
            }
            let Some(mut snapshot) = snapshot.parse() else {
                continue;
            };
            snapshot
                .transport
                .select_record_range(participant.presence.moves, participant.client.is_firefox());
            snapshot.drop_ceiling_of(participant.home);
            let peer = self.key.peer(target);
            tracks.subscribed.extend(snapshot.retain_tracks(|sid| {
                room.track(sid)
                    .is_some_and(|(publisher, track)| is_subscribed(participant, publisher, track))
            }));
            let restore = Command::RestorePeer {
                peer,
                role: match target {
                    _ if single => PeerRole::Single,
                    Target::Publisher => PeerRole::Publisher,
                    Target::Subscriber => PeerRole::Subscriber,
                },
                negotiated_channels: single && client.protocol >= FIXED_CHANNELS_SINCE,
                quirks: quirks(client, "", participant.permission.recorder),
                proxy,
                from: Box::new(snapshot),
            };
            self.shard.command(restore).await;
        }
        for track in participant.tracks.values() {
            let publish = Command::Publish {
                peer: self.key.peer(Target::Publisher),
                track: Box::new((**track).clone()),
                epoch: participant.epoch,
            };
            self.shard.command(publish).await;
            tracks.published.push(track.sid.clone());
        }
        Some(tracks)
    }
}
