//! A room: its options, its people and the routes between nodes that carry its tracks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use minicbor::{Decode, Encode};

use crate::agent::{AgentRequest, Dispatch, Job};
use crate::encoding::adapter;
use crate::id::{
    DispatchId, Epoch, Identity, NodeId, RoomName, RoomSid, TrackSid, UnixMillis, Version,
};
use crate::map::Map;
use crate::participant::Participant;
use crate::region::{Stamp, Stamps};
use crate::track::Track;
use crate::webhook::Webhook;

/// Options of a room (`CreateRoomRequest`, `RoomConfiguration`).
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Debug)]
pub struct RoomOptions {
    /// Milliseconds that a room nobody ever joined is kept.
    #[n(0)]
    pub empty_timeout_ms: u64,
    /// Milliseconds that a room is kept after the last participant left.
    #[n(1)]
    pub departure_timeout_ms: u64,
    /// Most participants, agents and recorders not counted; 0: no limit.
    #[n(2)]
    pub max_participants: u32,
    /// Application's tags.
    #[n(3)]
    pub tags: BTreeMap<String, String>,
    /// Least playout delay, milliseconds.
    #[n(4)]
    pub min_playout_delay_ms: u32,
    /// Greatest playout delay, milliseconds; 0: not set.
    #[n(5)]
    pub max_playout_delay_ms: u32,
    /// Audio and video of a participant share a stream.
    #[n(6)]
    pub sync_streams: bool,
}

/// One track on its way from one node to another. Intent: the nodes on both ends act on it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Debug)]
pub struct Route {
    /// Sends.
    #[n(0)]
    pub from: NodeId,
    /// Receives.
    #[n(1)]
    pub to: NodeId,
    /// Epoch of the track's publisher.
    #[n(2)]
    pub epoch: Epoch,
}

/// A room, as replicated.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Room {
    /// Its name.
    #[n(0)]
    pub name: RoomName,
    /// This incarnation.
    #[n(1)]
    pub sid: RoomSid,
    /// Its options.
    #[n(2)]
    pub options: RoomOptions,
    /// Application's metadata.
    #[n(3)]
    pub metadata: String,
    /// When it was created.
    #[n(4)]
    pub created_at: UnixMillis,
    /// When it is to be closed for want of people; `None` while it has a participant that is no job's agent.
    #[n(5)]
    pub close_at: Option<UnixMillis>,
    /// Changes applied to it so far.
    #[n(6)]
    pub version: Version,
    /// Who is in it.
    #[cbor(n(7), with = "adapter")]
    pub participants: Map<Identity, Arc<Participant>>,
    /// How many of them each node serves; nodes that serve none are absent.
    #[n(8)]
    pub homes: BTreeMap<NodeId, u32>,
    /// Who publishes each track.
    #[cbor(n(9), with = "adapter")]
    pub publishers: Map<TrackSid, Identity>,
    /// Which node relays which track to which; a function of homes and subscriptions, kept up by
    /// [`crate::placement`] as part of every change. Between regions the packets pass a gateway:
    /// see [`crate::State::relays`].
    #[cbor(n(10), with = "adapter")]
    pub routes: Map<TrackSid, BTreeSet<Route>>,
    /// Highest epoch given out in the room. Starts at the revision that created the room, so that
    /// it is above every epoch of an earlier incarnation.
    #[n(11)]
    pub epoch_max: Epoch,
    /// See [`Room::stamps`].
    #[cbor(n(12), with = "adapter")]
    pub(crate) written: Option<Arc<Stamps>>,
    /// The room's agent dispatches and webhooks.
    #[n(13)]
    pub services: RoomServices,
}

/// A room's agents and its own webhooks.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct RoomServices {
    /// Its dispatches.
    #[cbor(n(0), with = "adapter")]
    pub dispatches: Map<DispatchId, Dispatch>,
    /// They get its events, besides the webhooks of the nodes.
    #[n(1)]
    pub webhooks: BTreeSet<Webhook>,
}

/// What a token or a request adds to a room's [`RoomServices`].
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct RoomSetup {
    /// Agents to dispatch.
    #[cbor(n(0), with = "adapter")]
    pub agents: Vec<Arc<AgentRequest>>,
    /// The client has asked for them before, so only a new room gets them.
    #[n(1)]
    pub is_repeated: bool,
    /// Webhooks to add.
    #[n(2)]
    pub webhooks: BTreeSet<Webhook>,
}

/// What clients and backends see of a room.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct RoomSummary {
    /// Its name.
    #[n(0)]
    pub name: RoomName,
    /// Its sid.
    #[n(1)]
    pub sid: RoomSid,
    /// The rest, which some events leave out.
    #[n(2)]
    pub details: Option<RoomDetails>,
}

/// See [`RoomSummary`].
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct RoomDetails {
    /// Its options, without tags.
    #[n(0)]
    pub options: RoomOptions,
    /// Its metadata.
    #[n(1)]
    pub metadata: String,
    /// When it was created.
    #[n(2)]
    pub created_at: UnixMillis,
    /// Its version.
    #[n(3)]
    pub version: Version,
    /// Participants that count toward its limit.
    #[n(4)]
    pub participants: u32,
    /// Participants with tracks.
    #[n(5)]
    pub publishers: u32,
}

impl RoomSummary {
    pub(crate) fn name_only(&self) -> Self {
        Self {
            name: self.name.clone(),
            sid: self.sid.clone(),
            details: None,
        }
    }
}

impl Default for RoomOptions {
    /// LiveKit's defaults: 5 minutes for somebody to come, 20 seconds after the last one left.
    fn default() -> Self {
        Self {
            empty_timeout_ms: 300_000,
            departure_timeout_ms: 20_000,
            max_participants: 0,
            tags: BTreeMap::new(),
            min_playout_delay_ms: 0,
            max_playout_delay_ms: 0,
            sync_streams: false,
        }
    }
}

impl RoomOptions {
    /// These options where they say something, and `others` where they are zero. Tags are merged.
    #[must_use]
    pub fn or(&self, others: &Self) -> Self {
        const fn pick(given: u64, other: u64) -> u64 {
            if given == 0 { other } else { given }
        }
        const fn pick_short(given: u32, other: u32) -> u32 {
            if given == 0 { other } else { given }
        }
        let mut tags = others.tags.clone();
        tags.extend(self.tags.clone());
        Self {
            empty_timeout_ms: pick(self.empty_timeout_ms, others.empty_timeout_ms),
            departure_timeout_ms: pick(self.departure_timeout_ms, others.departure_timeout_ms),
            max_participants: pick_short(self.max_participants, others.max_participants),
            tags,
            min_playout_delay_ms: pick_short(
                self.min_playout_delay_ms,
                others.min_playout_delay_ms,
            ),
            max_playout_delay_ms: pick_short(
                self.max_playout_delay_ms,
                others.max_playout_delay_ms,
            ),
            sync_streams: self.sync_streams || others.sync_streams,
        }
    }
}

impl Room {
    /// A room nobody has joined yet.
    #[must_use]
    pub fn new(name: RoomName, sid: RoomSid, options: RoomOptions, created_at: UnixMillis) -> Self {
        let close_at = UnixMillis(created_at.0.saturating_add(options.empty_timeout_ms));
        Self {
            name,
            sid,
            options,
            metadata: String::new(),
            created_at,
            close_at: Some(close_at),
            version: Version(0),
            participants: Map::new(),
            homes: BTreeMap::new(),
            publishers: Map::new(),
            routes: Map::new(),
            epoch_max: Epoch(0),
            written: None,
            services: RoomServices::default(),
        }
    }

    /// Costs a walk over its participants.
    #[must_use]
    pub fn summary(&self) -> RoomSummary {
        let count = |counts: fn(&Participant) -> bool| {
            self.participants.values().filter(|one| counts(one)).count() as u32
        };
        let details = RoomDetails {
            options: RoomOptions {
                tags: BTreeMap::new(),
                ..self.options
            },
            metadata: self.metadata.clone(),
            created_at: self.created_at,
            version: self.version,
            participants: count(Participant::takes_place),
            publishers: count(|one| !one.tracks.is_empty()),
        };
        RoomSummary {
            name: self.name.clone(),
            sid: self.sid.clone(),
            details: Some(details),
        }
    }

    /// Whether the agent of a job's present attempt is in the room.
    #[must_use]
    pub fn has_agent_of(&self, job: &Job) -> bool {
        self.participants
            .get(&job.identity)
            .is_some_and(|one| one.job == Some(job.id()))
    }

    /// The participant that a job is for, while it is in the room.
    #[must_use]
    pub fn target_of(&self, job: &Job) -> Option<&Arc<Participant>> {
        let (identity, sid) = job.target.as_ref()?;
        self.participants
            .get(identity)
            .filter(|one| one.sid == *sid)
    }

    /// When its options and its metadata were written.
    #[must_use]
    pub fn stamps(&self) -> Stamps {
        let created = || Stamp {
            created_at: self.created_at,
            writes: BTreeMap::new(),
        };
        let written = self.written.as_deref().cloned();
        written.unwrap_or_else(|| Stamps {
            options: created(),
            metadata: created(),
        })
    }

    /// Publisher of a track and the track, announced or not.
    #[must_use]
    pub fn track(&self, sid: &TrackSid) -> Option<(&Arc<Participant>, &Arc<Track>)> {
        let publisher = self.participants.get(self.publishers.get(sid)?)?;
        Some((publisher, publisher.tracks.get(sid)?))
    }

    /// Every track in the room with its publisher, in order of track sids.
    pub fn tracks(&self) -> impl Iterator<Item = (&Arc<Participant>, &Arc<Track>)> {
        self.publishers.iter().filter_map(|(sid, identity)| {
            let publisher = self.participants.get(identity)?;
            Some((publisher, publisher.tracks.get(sid)?))
        })
    }

    /// Whether one more participant that counts toward the limit may come, when `leaving` goes.
    #[must_use]
    pub fn has_place(&self, leaving: Option<&Identity>) -> bool {
        let limit = self.options.max_participants as usize;
        if limit == 0 || self.participants.len() < limit {
            return true;
        }
        let counted = self
            .participants
            .values()
            .filter(|present| present.takes_place() && Some(&present.identity) != leaving)
            .count();
        counted < limit
    }
}
