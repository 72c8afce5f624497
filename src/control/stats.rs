//! One node's bounded history of its clients' hops, and of the relays that reach it.
//!
//! The node's `stats` task owns the [`History`], and passes in the samples of the shards. A query
//! collects parts of it from all nodes, and [`diagnosis`] names the bad hop. Nothing enters the Raft log.
//! See `docs/adr/call-statistics.md`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use flotilla_media::stats::{Hop, HopSample, LayerReason};
use flotilla_model::id::{Identity, NodeId, ParticipantSid, RoomName, TrackSid, UnixMillis};
use flotilla_model::participant::LeaveReason;
use flotilla_model::track::{Kind, Quality, Source};
use minicbor::{Decode, Encode};

pub mod diagnosis;
mod series;
#[cfg(test)]
mod tests;

pub use series::{Interval, Symptom};

/// Time between two samples.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// How long a session or relay stays after its last sample, in milliseconds.
const RETENTION_MS: u64 = 3_600_000;
/// Memory for ended sessions. The oldest are dropped first.
const ENDED_BYTES_MAX: usize = 32 << 20;
/// Maximum number of ended tracks of a client's hop, and of a relay.
const CLIENT_TRACKS_MAX: usize = 32;
const RELAY_TRACKS_MAX: usize = 1024;
/// Maximum number of one identity's sessions in an answer.
const SESSIONS_MAX: usize = 8;

/// Maximum number of tracks of a hop in [`Hops`].
const STORED_TRACKS_MAX: usize = 16;

/// The participant of a session.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Subject {
    /// Its room.
    #[n(0)]
    pub room: RoomName,
    /// Its identity.
    #[n(1)]
    pub identity: Identity,
    /// Its sid.
    #[n(2)]
    pub sid: ParticipantSid,
}

/// One track on one hop.
#[derive(Clone, Encode, Decode, Debug)]
pub struct TrackHistory {
    /// The track's sid.
    #[n(0)]
    pub track: TrackSid,
    /// Audio or video.
    #[n(1)]
    pub kind: Kind,
    /// The capture source.
    #[n(2)]
    pub source: Source,
    /// The highest layer in the latest sample.
    #[n(3)]
    pub layer: Quality,
    /// Why it was no higher one.
    #[n(4)]
    pub reason: LayerReason,
    /// The latest sample.
    #[n(5)]
    pub latest: Interval,
    /// All samples.
    #[n(6)]
    pub total: Interval,
}

/// One hop over time.
#[derive(Clone, Encode, Decode, Debug, Default)]
pub struct HopHistory {
    /// The hop's measurements, oldest first.
    #[n(0)]
    pub series: Vec<Interval>,
    /// Its tracks, in order of their sids.
    #[n(1)]
    pub tracks: Vec<TrackHistory>,
}

impl HopHistory {
    /// Returns all intervals as one, or `None` if the hop has carried no track.
    #[must_use]
    pub fn total(&self) -> Option<Interval> {
        let total = self.series.iter().copied().reduce(Interval::merge)?;
        let time = |symptom: &Symptom| -> u64 {
            self.series
                .iter()
                .filter(|one| one.symptom == Some(*symptom))
                .map(|one| u64::from(one.bad_ms))
                .sum()
        };
        Some(Interval {
            symptom: total.symptom.and(Symptom::ALL.into_iter().max_by_key(time)),
            ..total
        })
    }

    fn position(&self, track: &TrackSid) -> Result<usize, usize> {
        self.tracks.binary_search_by(|one| one.track.cmp(track))
    }

    fn track(&self, track: &TrackSid) -> Option<&TrackHistory> {
        Some(&self.tracks[self.position(track).ok()?])
    }

    /// Returns a copy with only these tracks, or `None` if the hop has carried none of them.
    fn with_only(&self, tracks: &BTreeSet<TrackSid>) -> Option<Self> {
        if self.tracks.is_empty() {
            return None;
        }
        let tracks: Vec<_> = tracks
            .iter()
            .filter_map(|sid| self.track(sid).cloned())
            .collect();
        (!tracks.is_empty()).then(|| Self {
            series: self.series.clone(),
            tracks,
        })
    }

    fn record(&mut self, period: &Range<UnixMillis>, hop: Hop, sample: &HopSample) -> Interval {
        let interval = Interval::of_hop(period, hop, sample);
        series::push(&mut self.series, interval);
        for one in &sample.tracks {
            let latest = Interval::new(period, &one.measured);
            let history = |total| TrackHistory {
                track: one.track.clone(),
                kind: one.kind,
                source: one.source,
                layer: one.layer,
                reason: one.reason,
                latest,
                total,
            };
            match self.position(&one.track) {
                Ok(at) => self.tracks[at] = history(self.tracks[at].total.merge(latest)),
                Err(at) => self.tracks.insert(at, history(latest)),
            }
        }
        let ended_max = if matches!(hop, Hop::Relay(_)) {
            RELAY_TRACKS_MAX
        } else {
            CLIENT_TRACKS_MAX
        };
        let kept = sample.tracks.len() + ended_max;
        if self.tracks.len() > kept {
            self.tracks
                .sort_by_key(|one| std::cmp::Reverse(one.latest.end));
            self.tracks.truncate(kept);
            self.tracks
                .sort_by(|one, other| one.track.cmp(&other.track));
        }
        interval
    }

    /// Returns a copy with only the tracks that have carried the most.
    fn with_largest(&self) -> Self {
        let mut tracks = Vec::from_iter(&self.tracks);
        tracks.sort_by_key(|one| std::cmp::Reverse(one.total.bytes));
        tracks.truncate(STORED_TRACKS_MAX);
        tracks.sort_by_key(|one| &one.track);
        Self {
            series: self.series.clone(),
            tracks: tracks.into_iter().cloned().collect(),
        }
    }

    fn heap_bytes(&self) -> usize {
        let sids: usize = self.tracks.iter().map(|one| one.track.0.len()).sum();
        self.series.capacity() * size_of::<Interval>()
            + self.tracks.capacity() * size_of::<TrackHistory>()
            + sids
    }
}

/// The time that a participant has spent on one node.
#[derive(Clone, Encode, Decode, Debug)]
pub struct SessionHistory {
    /// The participant.
    #[n(0)]
    pub subject: Subject,
    /// Its home.
    #[n(1)]
    pub node: NodeId,
    /// When the session began.
    #[n(2)]
    pub began_at: UnixMillis,
    /// The time of its last sample, or of its end.
    #[n(3)]
    pub seen_at: UnixMillis,
    /// Why it has ended. `Unknown` stands for a move to another node.
    #[n(4)]
    pub end: Option<LeaveReason>,
    /// The kind of its last path, and the client's address. `None` if no peer connection was established.
    #[n(5)]
    pub path: Option<(String, String)>,
    /// What it has published.
    #[n(6)]
    pub uplink: HopHistory,
    /// What it has received.
    #[n(7)]
    pub downlink: HopHistory,
}

impl SessionHistory {
    /// Returns about the memory that the session takes.
    fn bytes(&self) -> usize {
        const INDEX_AND_SHORT_TEXTS: usize = 160;
        let names = self.subject.room.key().len() + self.subject.identity.0.len();
        size_of::<Self>()
            + INDEX_AND_SHORT_TEXTS
            + names
            + self.uplink.heap_bytes()
            + self.downlink.heap_bytes()
    }
}

/// What the history of calls keeps of a session's hops.
#[derive(Clone, Debug, Default)]
pub struct Hops {
    /// What it has published.
    pub uplink: HopHistory,
    /// What it has received.
    pub downlink: HopHistory,
    /// The relays that have brought its subscriptions, each with its sender.
    pub relays: Vec<(NodeId, HopHistory)>,
}

impl Hops {
    /// Returns the longest time with a symptom on one hop, or `None` if none has carried a track.
    #[must_use]
    pub fn bad_ms(&self) -> Option<u32> {
        let relays = self.relays.iter().map(|(_, hop)| hop);
        let all = [&self.uplink, &self.downlink].into_iter().chain(relays);
        all.filter_map(|hop| Some(hop.total()?.bad_ms)).max()
    }
}

/// The two ends of a hop.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Debug)]
pub enum Ends {
    /// From a publisher to its home.
    #[n(0)]
    Uplink(#[n(0)] Identity, #[n(1)] NodeId),
    /// From the first node to the second.
    #[n(1)]
    Relay(#[n(0)] NodeId, #[n(1)] NodeId),
    /// To a subscriber from its home.
    #[n(2)]
    Downlink(#[n(0)] Identity, #[n(1)] NodeId),
}

impl Ends {
    /// Returns the node that measures the hop.
    const fn node(&self) -> NodeId {
        let (Self::Uplink(_, node) | Self::Relay(_, node) | Self::Downlink(_, node)) = self;
        *node
    }
}

/// The statistics of one node. The caller numbers the sessions.
pub struct History {
    node: NodeId,
    sessions: BTreeMap<u64, Box<SessionHistory>>,
    /// Oldest first.
    ended: VecDeque<SessionHistory>,
    ended_bytes: usize,
    /// By the sending node and the receiving shard.
    relays: BTreeMap<(NodeId, usize), HopHistory>,
}

impl History {
    /// Creates the empty history of `node`.
    #[must_use]
    pub const fn new(node: NodeId) -> Self {
        Self {
            node,
            sessions: BTreeMap::new(),
            ended: VecDeque::new(),
            ended_bytes: 0,
            relays: BTreeMap::new(),
        }
    }

    /// Begins a session, unless it exists.
    pub fn begin(&mut self, now: UnixMillis, session: u64, subject: Subject) {
        self.sessions.entry(session).or_insert_with(|| {
            Box::new(SessionHistory {
                subject,
                node: self.node,
                began_at: now,
                seen_at: now,
                end: None,
                path: None,
                uplink: HopHistory::default(),
                downlink: HopHistory::default(),
            })
        });
    }

    /// Records that a session is connected over `path`.
    pub fn record_path(&mut self, now: UnixMillis, session: u64, path: flotilla_media::path::Path) {
        if let Some(session) = self.sessions.get_mut(&session) {
            session.seen_at = now;
            session.path = Some((path.kind.name().to_owned(), path.remote().to_string()));
        }
    }

    /// Returns the project of a session.
    #[must_use]
    pub fn project_of(&self, session: u64) -> Option<flotilla_model::id::ProjectId> {
        Some(self.sessions.get(&session)?.subject.room.project())
    }

    /// Records a sample of a session's uplink or downlink. Returns `None` for an unknown session.
    pub fn record_client(
        &mut self,
        period: &Range<UnixMillis>,
        session: u64,
        hop: Hop,
        sample: &HopSample,
    ) -> Option<Interval> {
        let session = self.sessions.get_mut(&session)?;
        session.seen_at = period.end;
        let history = if matches!(hop, Hop::Uplink(_)) {
            &mut session.uplink
        } else {
            &mut session.downlink
        };
        Some(history.record(
            &(period.start.max(session.began_at)..period.end),
            hop,
            sample,
        ))
    }

    /// Records a sample of the relay from a node to a shard.
    pub fn record_relay(
        &mut self,
        period: &Range<UnixMillis>,
        from: NodeId,
        shard: usize,
        sample: &HopSample,
    ) -> Interval {
        self.relays
            .entry((from, shard))
            .or_default()
            .record(period, Hop::Relay(from), sample)
    }

    /// Whether the latest sample of a session's uplink or downlink has a symptom.
    #[must_use]
    pub fn is_bad_now(&self, session: u64) -> bool {
        let hops = self.sessions.get(&session).into_iter();
        let mut latest = hops
            .flat_map(|one| [&one.uplink, &one.downlink])
            .filter_map(|hop| hop.series.last());
        latest.any(|interval| interval.symptom.is_some())
    }

    /// Returns the kind of a running session's path, and its hops.
    #[must_use]
    pub fn hops_of(&self, session: u64) -> Option<(Option<String>, Hops)> {
        let session = self.sessions.get(&session)?;
        let downlink = session.downlink.with_largest();
        let tracks = downlink
            .tracks
            .iter()
            .map(|one| one.track.clone())
            .collect();
        let relays = self.relays.iter().filter_map(|((from, _), relay)| {
            let mut relay = relay.with_only(&tracks)?;
            let carried = relay
                .tracks
                .iter()
                .map(|one| one.total)
                .reduce(Interval::merge)?;
            (relay.series).retain(|one| session.began_at < one.end && one.overlaps(&carried));
            Some((*from, relay))
        });
        let hops = Hops {
            uplink: session.uplink.with_largest(),
            relays: relays.collect(),
            downlink,
        };
        Some((session.path.as_ref().map(|(kind, _)| kind.clone()), hops))
    }

    /// Returns the ended sessions, each with its start.
    pub fn ended(&self) -> impl Iterator<Item = (Subject, UnixMillis)> {
        (self.ended.iter()).map(|one| (one.subject.clone(), one.began_at))
    }

    /// Drops the ended sessions with these sids.
    pub fn erase(&mut self, sids: &std::collections::HashSet<&str>) {
        (self.ended).retain(|one| !sids.contains(one.subject.sid.as_str()));
        self.ended_bytes = self.ended.iter().map(SessionHistory::bytes).sum();
    }

    /// Ends a session. Returns its summary, or `None` if it is unknown.
    pub fn end(
        &mut self,
        now: UnixMillis,
        session: u64,
        reason: LeaveReason,
    ) -> Option<diagnosis::Summary> {
        let mut session = *self.sessions.remove(&session)?;
        session.seen_at = now;
        session.end = Some(reason);
        let tracks = diagnosis::tracks_of(std::slice::from_ref(&session));
        let summary = diagnosis::Summary::of(&session, self.relays_of(&tracks).collect());
        self.ended_bytes += session.bytes();
        self.ended.push_back(session);
        self.drop_ended(now);
        Some(summary)
    }

    /// Drops what has had no sample for an hour.
    pub fn expire(&mut self, now: UnixMillis) {
        self.sessions
            .retain(|_, session| !is_expired(session.seen_at, now));
        self.relays.retain(|_, relay| {
            relay
                .series
                .last()
                .is_some_and(|last| !is_expired(last.end, now))
        });
        self.drop_ended(now);
    }

    fn drop_ended(&mut self, now: UnixMillis) {
        while let Some(oldest) = self.ended.pop_front_if(|oldest| {
            self.ended_bytes > ENDED_BYTES_MAX || is_expired(oldest.seen_at, now)
        }) {
            self.ended_bytes -= oldest.bytes();
        }
    }

    /// Returns the newest sessions of an identity. Visits every session.
    #[must_use]
    pub fn sessions_of(&self, room: &RoomName, identity: &Identity) -> Vec<SessionHistory> {
        let own = self
            .newest_first()
            .filter(|one| one.subject.room == *room && one.subject.identity == *identity);
        own.take(SESSIONS_MAX).cloned().collect()
    }

    /// Returns the uplinks and relays on which these tracks have reached this node. Visits every session.
    #[must_use]
    pub fn sources_of(&self, tracks: &BTreeSet<TrackSid>) -> Vec<(Ends, HopHistory)> {
        let uplinks = self.newest_first().filter_map(|one| {
            let history = one.uplink.with_only(tracks)?;
            Some((
                Ends::Uplink(one.subject.identity.clone(), self.node),
                history,
            ))
        });
        uplinks
            .take(diagnosis::TRACKS_MAX)
            .chain(self.relays_of(tracks))
            .collect()
    }

    fn relays_of(&self, tracks: &BTreeSet<TrackSid>) -> impl Iterator<Item = (Ends, HopHistory)> {
        self.relays.iter().filter_map(|((from, _), relay)| {
            Some((Ends::Relay(*from, self.node), relay.with_only(tracks)?))
        })
    }

    fn newest_first(&self) -> impl Iterator<Item = &SessionHistory> {
        self.ended
            .iter()
            .chain(self.sessions.values().map(Box::as_ref))
            .rev()
    }
}

const fn is_expired(seen_at: UnixMillis, now: UnixMillis) -> bool {
    seen_at.0 + RETENTION_MS < now.0
}
