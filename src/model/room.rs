//! A room with its options, participants and relay routes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use minicbor::{Decode, Encode};

use crate::agent::{AgentRequest, Dispatch, Job};
use crate::encoding::adapter;
use crate::id::{
    DispatchId, Epoch, Identity, NodeId, RoomName, RoomSid, TrackSid, UnixMillis, Version,
};
use crate::map::Map;
use crate::operation::AutoEgress;
use crate::participant::{FORWARDED_HOME, Participant};
use crate::participants::Participants;
use crate::region::{Stamp, Stamps};
use crate::track::Track;
use crate::webhook::Webhook;

/// Options of a room (`CreateRoomRequest`, `RoomConfiguration`).
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Debug)]
pub struct RoomOptions {
    /// The room closes if no participant joins within this time after its creation.
    #[n(0)]
    pub empty_timeout_ms: u64,
    /// Timeout for closing the room after the last participant has left.
    #[n(1)]
    pub departure_timeout_ms: u64,
    /// Maximum number of participants, excluding agents and recorders; 0 means unlimited.
    #[n(2)]
    pub max_participants: u32,
    /// Application's tags.
    #[n(3)]
    pub tags: BTreeMap<String, String>,
    /// Minimum playout delay in milliseconds.
    #[n(4)]
    pub min_playout_delay_ms: u32,
    /// Maximum playout delay in milliseconds; 0 means unset.
    #[n(5)]
    pub max_playout_delay_ms: u32,
    /// Whether a participant's audio and video share one media stream, for synchronised playback.
    #[n(6)]
    pub sync_streams: bool,
}

/// A desired relay of one track between two nodes. Both nodes set up the relay from this record.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Debug)]
pub struct Route {
    /// Sending node.
    #[n(0)]
    pub from: NodeId,
    /// Receiving node.
    #[n(1)]
    pub to: NodeId,
    /// Epoch of the track's publisher.
    #[n(2)]
    pub epoch: Epoch,
}

/// The replicated record of a room.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Room {
    /// Name of the room, unique within the cluster.
    #[n(0)]
    pub name: RoomName,
    /// Distinguishes this room from earlier rooms with the same name.
    #[n(1)]
    pub sid: RoomSid,
    /// The room's timeouts, limits and other options.
    #[n(2)]
    pub options: RoomOptions,
    /// Application's metadata.
    #[n(3)]
    pub metadata: String,
    /// Creation time.
    #[n(4)]
    pub created_at: UnixMillis,
    /// Deadline for closing the empty room. `None` while the room has any participant other than
    /// dispatched agents.
    #[n(5)]
    pub close_at: Option<UnixMillis>,
    /// Number of changes applied to the room.
    #[n(6)]
    pub version: Version,
    /// The participants in the log. Viewers are not among them.
    #[n(7)]
    pub participants: Participants,
    /// Number of participants per home node. Nodes without participants are absent.
    #[n(8)]
    pub homes: BTreeMap<NodeId, u32>,
    /// Publisher of each track.
    #[cbor(n(9), with = "adapter")]
    pub publishers: Map<TrackSid, Identity>,
    /// Relay routes per track, derived from homes and subscriptions as [`crate::routing`]
    /// defines. Between regions, packets pass through a gateway: see [`crate::State::relays`].
    #[cbor(n(10), with = "adapter")]
    pub routes: Map<TrackSid, BTreeSet<Route>>,
    /// Highest participant epoch assigned in the room. Its initial value is the `State::revision`
    /// at which the room was created. It therefore exceeds all epochs of earlier rooms with this
    /// name.
    #[n(11)]
    pub epoch_max: Epoch,
    /// Write timestamps of the options and metadata. Read them with [`Room::stamps`].
    #[cbor(n(12), with = "adapter")]
    pub(crate) written: Option<Arc<Stamps>>,
    /// The room's agent dispatches and webhooks.
    #[n(13)]
    pub services: RoomServices,
    /// See [`Room::audience_nodes`]. Never an empty set.
    #[cbor(n(14), tag(13))]
    pub(crate) audience: Option<BTreeSet<NodeId>>,
}

/// A room's agent dispatches, and the webhooks configured for this room only.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct RoomServices {
    /// Agent dispatches by id.
    #[cbor(n(0), with = "adapter")]
    pub dispatches: Map<DispatchId, Dispatch>,
    /// Webhooks for this room only, in addition to the webhooks configured on the nodes.
    #[n(1)]
    pub webhooks: BTreeSet<Webhook>,
    /// What is recorded without a request.
    #[cbor(n(2), tag(17), with = "adapter")]
    pub egress: Option<Arc<AutoEgress>>,
}

/// The agents and webhooks that a token or API request adds to a room's [`RoomServices`].
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct RoomSetup {
    /// Agents to dispatch.
    #[cbor(n(0), with = "adapter")]
    pub agents: Vec<Arc<AgentRequest>>,
    /// Whether the caller may have requested these agents before. If so, they are dispatched only
    /// if the room is new.
    #[n(1)]
    pub is_repeated: bool,
    /// Webhooks to add.
    #[n(2)]
    pub webhooks: BTreeSet<Webhook>,
    /// Automatic egress. As in LiveKit, it applies only if the room is new.
    #[cbor(n(3), tag(17), with = "adapter")]
    pub egress: Option<Arc<AutoEgress>>,
}

/// The room fields that clients and backends see.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct RoomSummary {
    /// Name of the room, unique within the cluster.
    #[n(0)]
    pub name: RoomName,
    /// Server-assigned id of the room (`RM_…`).
    #[n(1)]
    pub sid: RoomSid,
    /// The room's options, metadata and counts. Some webhook events omit them.
    #[n(2)]
    pub details: Option<RoomDetails>,
}

/// A room's options, metadata and counts, which a [`RoomSummary`] may omit.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct RoomDetails {
    /// Room options, without tags.
    #[n(0)]
    pub options: RoomOptions,
    /// Application metadata.
    #[n(1)]
    pub metadata: String,
    /// Creation time.
    #[n(2)]
    pub created_at: UnixMillis,
    /// Number of changes applied to the room.
    #[n(3)]
    pub version: Version,
    /// Number of participants, without agents, recorders and hidden ones.
    #[n(4)]
    pub participants: u32,
    /// Number of participants that publish tracks, without hidden ones.
    #[n(5)]
    pub publishers: u32,
    /// `Some(true)` if a recorder is in the room, otherwise `None`.
    #[cbor(n(6), tag(11))]
    pub is_recorded: Option<bool>,
}

impl RoomSummary {
    /// Returns the summary without its details.
    #[must_use]
    pub fn name_only(&self) -> Self {
        Self {
            name: self.name.clone(),
            sid: self.sid.clone(),
            details: None,
        }
    }
}

impl Default for RoomOptions {
    /// Returns LiveKit's defaults: an empty timeout of 5 minutes and a departure timeout of 20
    /// seconds.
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
    /// Returns these options, with zero values replaced from `others`. Tags are merged.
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
    /// Creates an empty room and starts its empty timeout.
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
            participants: Participants::default(),
            homes: BTreeMap::new(),
            publishers: Map::new(),
            routes: Map::new(),
            epoch_max: Epoch(0),
            written: None,
            services: RoomServices::default(),
            audience: None,
        }
    }

    /// Returns the nodes of all regions that serve viewers of this room. Each counts as a subscriber
    /// of every track, and keeps the room open.
    #[must_use]
    pub fn audience_nodes(&self) -> &BTreeSet<NodeId> {
        const NONE: &BTreeSet<NodeId> = &BTreeSet::new();
        self.audience.as_ref().unwrap_or(NONE)
    }

    /// Returns the nodes that serve a participant or a viewer of this room, each once.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        let homes = self.homes.keys().filter(|home| **home != FORWARDED_HOME);
        let others = self.audience_nodes().iter();
        let others = others.filter(|node| !self.homes.contains_key(node));
        homes.chain(others).copied()
    }

    /// Whether `node` serves a participant or a viewer of this room.
    #[must_use]
    pub fn is_served_by(&self, node: NodeId) -> bool {
        self.homes.contains_key(&node) || self.audience_nodes().contains(&node)
    }

    /// Returns the room of origin of each participant that this region forwards into the room.
    pub(crate) fn own_forwarded_from(&self) -> impl Iterator<Item = &RoomName> {
        let own = self
            .participants
            .at(FORWARDED_HOME)
            .filter(|one| one.presence.imported_from.is_none());
        own.filter_map(|one| one.forwarded_from.as_ref())
    }

    /// Whether a viewer or a participant other than agents and recorders keeps the room open.
    pub(crate) fn is_used(&self) -> bool {
        self.participants.counts().seats > 0 || self.audience.is_some()
    }

    /// Returns the room's summary. `viewers` is added to the number of participants.
    #[must_use]
    pub fn summary(&self, viewers: u32) -> RoomSummary {
        let counts = self.participants.counts();
        let details = RoomDetails {
            options: RoomOptions {
                tags: BTreeMap::new(),
                ..self.options
            },
            metadata: self.metadata.clone(),
            created_at: self.created_at,
            version: self.version,
            participants: counts.visible.saturating_add(viewers),
            publishers: counts.visible_publishers,
            is_recorded: (counts.recorders > 0).then_some(true),
        };
        RoomSummary {
            name: self.name.clone(),
            sid: self.sid.clone(),
            details: Some(details),
        }
    }

    /// Whether the room contains the agent participant started by the job's current attempt.
    #[must_use]
    pub fn has_agent_of(&self, job: &Job) -> bool {
        self.participants
            .get(&job.identity)
            .is_some_and(|one| one.job == Some(job.id()))
    }

    /// Returns the participant that an agent job was started for, if that participant is still in
    /// the room.
    #[must_use]
    pub fn target_of(&self, job: &Job) -> Option<&Arc<Participant>> {
        let (identity, sid) = job.target.as_ref()?;
        self.participants
            .get(identity)
            .filter(|one| one.sid == *sid)
    }

    /// Returns the publish-only participants that the token of `owner` opened.
    pub fn owned_by<'a>(&'a self, owner: &'a Identity) -> impl Iterator<Item = &'a Participant> {
        // `$` follows `#`, so the range holds all identities that start with `OWNER#`.
        let named = Identity(format!("{}#", owner.0))..Identity(format!("{}$", owner.0));
        let candidates = self.participants.range(named).map(|(_, one)| &**one);
        candidates.filter(move |one| one.owner.as_ref() == Some(owner))
    }

    /// Returns the write timestamps of the room's options and metadata.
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

    /// Looks up a track and its publisher, even if the track is not yet visible to other
    /// participants.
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

    /// Whether `max_participants` allows one more participant beside `viewers`, not counting
    /// `leaving`.
    #[must_use]
    pub fn has_free_seat(&self, leaving: &Identity, viewers: u32) -> bool {
        let limit = self.options.max_participants;
        let leaves = self.participants.get(leaving);
        let freed = u32::from(leaves.is_some_and(|one| one.needs_seat()));
        limit == 0 || (self.participants.counts().seats - freed).saturating_add(viewers) < limit
    }
}
