//! Recordings: the egresses that nodes produce themselves, and which node is responsible for each.
//!
//! The *recorder* is a hidden participant with the egress's id as identity. The log moves it like any other.

use std::collections::BTreeMap;
use std::sync::Arc;

use minicbor::{Decode, Encode};

use crate::State;
use crate::cluster::NodeState;
use crate::holders::RevocationKey;
use crate::id::{Identity, NodeId, RoomSid, TrackSid};
use crate::operation::{Operation, Stage};
use crate::participant::Participant;
use crate::room::Room;
use crate::routing::weight;
use crate::sealed::Sealed;
use crate::track::Source;

/// How many copied tracks count as one mix. Only a mix decodes and encodes.
pub const MIX_COST: usize = 8;

/// What another node needs to continue a recording.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Recording {
    /// The node that was last responsible.
    #[cbor(n(0), tag(17))]
    pub node: NodeId,
    /// A `livekit.EgressInfo` whose request has the store's credentials.
    #[cbor(n(1), tag(17))]
    pub request: Sealed,
    /// The room at the start.
    #[cbor(n(2), tag(17))]
    pub room: RoomSid,
    /// The track that names the file, once it is known. A mix has none.
    #[cbor(n(3), tag(17))]
    pub track: Option<RecordedTrack>,
    /// With alternating channels, whether each current track is on the right one.
    #[cbor(n(4), tag(17))]
    pub channels: BTreeMap<TrackSid, bool>,
    /// The node that has each local file.
    #[cbor(n(5), tag(17))]
    pub file_nodes: Vec<NodeId>,
    /// The nodes that have passed it on. Only a node itself knows whether its disk is full.
    #[cbor(n(6), tag(18))]
    pub full_nodes: Option<Vec<NodeId>>,
    /// Set if a participant can make it mix, by publishing a second audio track.
    #[cbor(n(7), tag(18))]
    pub may_mix: Option<bool>,
}

impl Recording {
    /// Returns what it takes of a node: 1 if it copies frames, and otherwise [`MIX_COST`].
    #[must_use]
    pub fn cost(&self) -> usize {
        match &self.track {
            Some(track) if self.may_mix.is_none() && !track.mime.starts_with("audio/pcm") => 1,
            _ => MIX_COST,
        }
    }
}

/// The details of a track that name its file and appear in its manifest.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct RecordedTrack {
    /// Its publisher.
    #[cbor(n(0), tag(17))]
    pub publisher: Identity,
    /// Its capture source.
    #[cbor(n(1), tag(17))]
    pub source: Source,
    /// The lower-case MIME type of its primary codec.
    #[cbor(n(2), tag(17))]
    pub mime: String,
}

impl State {
    /// Returns the room of a recording, and no later one of that name.
    pub fn recorded_room(&self, egress: &Operation) -> Option<&Arc<Room>> {
        let sid = &egress.recording.as_ref()?.room;
        // The sid changes if another region has created the room at the same time.
        self.rooms.get(&egress.room).filter(|room| {
            room.sid == *sid || (room.created_at.0 as i64) < egress.started_at_ns / 1_000_000
        })
    }

    /// Whether another region has stored a stop of this recording, or of the one that it continues.
    pub fn is_stopped(&self, egress: &Operation) -> bool {
        let mut ids = [&egress.id].into_iter().chain(egress.predecessor());
        !self.revocations.is_empty()
            && ids.any(|id| self.revocations.contains_key(&RevocationKey::of_egress(id)))
    }

    /// Returns the participant of a recording.
    pub fn recorder(&self, egress: &Operation) -> Option<&Arc<Participant>> {
        self.recorded_room(egress)?
            .participants
            .get(&Identity::from(egress.id.as_str()))
            .filter(|one| one.is_recorder())
    }

    /// Whether a participant is the recorder of a recording, and so has no session.
    pub fn is_node_recorder(&self, participant: &Participant) -> bool {
        participant.is_recorder()
            && self
                .operation(&participant.identity.as_str().into())
                .is_some_and(|egress| egress.recording.is_some())
    }

    /// Returns the node that must record or finish `egress`. `None` unless that is a node of this region.
    pub fn recording_node(&self, egress: &Operation) -> Option<NodeId> {
        let last = egress.recording.as_ref()?.node;
        if !self.regions.supervises(egress) {
            return None;
        }
        let runs = |id: &NodeId| self.nodes.get(id).is_some_and(|node| !node.state.is_lost());
        let home = match egress.stage {
            Stage::Ending => None,
            _ => self.recorder(egress).map(|recorder| recorder.home),
        };
        home.into_iter().chain([last]).find(runs).or_else(|| {
            self.nodes
                .keys()
                .copied()
                .filter(runs)
                .max_by_key(|id| weight(egress.room.placement_key(), *id))
        })
    }

    /// Returns the recordings besides `egress` that take media.
    pub fn other_recordings(&self, egress: &Operation) -> Vec<Arc<Operation>> {
        let open = self.open_operations();
        let others = open.values().filter(|other| {
            other.id != egress.id && other.stage < Stage::Ending && other.recording.is_some()
        });
        others.cloned().collect()
    }

    /// Returns the serving nodes that stay within `limit` mixes with `egress`. The one with most of its room's participants is first.
    pub fn free_recording_nodes(&self, egress: &Operation, limit: usize) -> Vec<NodeId> {
        let Some(own) = &egress.recording else {
            return Vec::new();
        };
        let mut costs = BTreeMap::<NodeId, usize>::new();
        for other in self.other_recordings(egress) {
            if let Some(recording) = &other.recording {
                *costs.entry(recording.node).or_default() += recording.cost();
            }
        }
        let serving = self
            .nodes
            .values()
            .filter(|node| node.state == NodeState::Serving)
            .map(|node| node.id);
        let mut free: Vec<_> = serving
            .filter(|id| !own.full_nodes.iter().flatten().any(|full| full == id))
            .filter(|id| costs.get(id).unwrap_or(&0) + own.cost() <= limit.saturating_mul(MIX_COST))
            .collect();
        let room = self.rooms.get(&egress.room);
        free.sort_by_key(|id| {
            std::cmp::Reverse((
                room.and_then(|room| room.homes.get(id)),
                weight(egress.room.placement_key(), *id),
            ))
        });
        free
    }
}
