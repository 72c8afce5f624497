//! Joins the histories of all nodes into the hops of one participant, and names the bad ones.
//!
//! The hops are its uplink and downlink, the relays of its own tracks, and the whole path of each track that it receives.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt;

use flotilla_media::stats::LayerReason;
use flotilla_model::id::{NodeId, TrackSid, UnixMillis};

use super::{Ends, HopHistory, Interval, SESSIONS_MAX, SessionHistory, Symptom, TrackHistory};

/// Maximum number of tracks whose path is followed.
pub(super) const TRACKS_MAX: usize = 256;
/// A hop without a sample for this long is out of use. It allows for the difference between two clocks.
const IN_USE_MS: u64 = 12_000;

/// One symptom of one hop.
#[derive(Clone, Copy, Debug)]
pub struct Problem {
    /// An index into [`Diagnosis::hops`].
    pub hop: usize,
    /// What is wrong.
    pub symptom: Symptom,
    /// Whether the latest measurement of a hop in use has it.
    pub is_current: bool,
    /// The intervals with this symptom, merged.
    pub interval: Interval,
}

/// A participant's hops and their problems. `Display` gives the result in one line.
#[derive(Debug)]
pub struct Diagnosis {
    /// Oldest first.
    pub sessions: Vec<SessionHistory>,
    /// Uplinks, relays and downlinks, each limited to the time in which it served the participant.
    pub hops: Vec<(Ends, HopHistory)>,
    /// The current problems, worst first, and then the former ones, longest first.
    pub problems: Vec<Problem>,
    now: UnixMillis,
}

/// Returns the newest tracks that the sessions have published or wanted.
#[must_use]
pub fn tracks_of(sessions: &[SessionHistory]) -> BTreeSet<TrackSid> {
    let mut all: Vec<_> = sessions
        .iter()
        .flat_map(|one| one.uplink.tracks.iter().chain(wanted(one)))
        .collect();
    all.sort_by_key(|one| Reverse(one.latest.end));
    all.iter()
        .take(TRACKS_MAX)
        .map(|one| one.track.clone())
        .collect()
}

fn wanted(session: &SessionHistory) -> impl Iterator<Item = &TrackHistory> {
    let tracks = session.downlink.tracks.iter();
    tracks.filter(|one| one.total.packets > 0 || one.reason != LayerReason::Disabled)
}

impl Diagnosis {
    /// Diagnoses one identity's `sessions`. `sources` are the nodes' hops for [`tracks_of`].
    #[must_use]
    pub fn new(
        now: UnixMillis,
        mut sessions: Vec<SessionHistory>,
        sources: &[(Ends, HopHistory)],
    ) -> Self {
        sessions.sort_by_key(|one| one.began_at);
        sessions.drain(..sessions.len().saturating_sub(SESSIONS_MAX));
        let shared = shared_hops(&sessions, sources);
        Self::of_hops(now, sessions, shared)
    }

    /// Diagnoses `sessions` together with `hops`, which have served them.
    #[must_use]
    pub fn of_hops(
        now: UnixMillis,
        mut sessions: Vec<SessionHistory>,
        mut hops: Vec<(Ends, HopHistory)>,
    ) -> Self {
        sessions.sort_by_key(|one| one.began_at);
        for one in &sessions {
            let identity = &one.subject.identity;
            hops.push((Ends::Uplink(identity.clone(), one.node), one.uplink.clone()));
            hops.push((
                Ends::Downlink(identity.clone(), one.node),
                one.downlink.clone(),
            ));
        }
        hops.retain(|(_, history)| !history.series.is_empty());
        hops.sort_by(|one, other| one.0.cmp(&other.0));
        let mut diagnosis = Self {
            sessions,
            hops,
            problems: Vec::new(),
            now,
        };
        diagnosis.problems = diagnosis.find_problems();
        diagnosis
    }

    /// Whether a hop or track whose newest interval is `latest` still serves the participant.
    #[must_use]
    pub fn is_in_use(&self, latest: &Interval) -> bool {
        let present = self.sessions.last().filter(|one| one.end.is_none());
        present.is_some_and(|one| one.began_at < latest.end)
            && self.now.0 < latest.end.0 + IN_USE_MS
    }

    /// Like [`Self::is_in_use`], but a good relay also needs a sender that reports a source of its media.
    /// A dead or restarted sender reports none, while the receiver's last sample is still recent.
    #[must_use]
    pub fn is_current(&self, ends: &Ends, latest: &Interval) -> bool {
        let has_sender = match ends {
            Ends::Relay(from, _) => self.receives_media(*from),
            Ends::Uplink(..) | Ends::Downlink(..) => true,
        };
        self.is_in_use(latest) && (latest.symptom.is_some() || has_sender)
    }

    /// Whether an uplink or relay that is in use ends at `node`.
    fn receives_media(&self, node: NodeId) -> bool {
        self.hops.iter().any(|(ends, history)| {
            matches!(ends, Ends::Uplink(_, to) | Ends::Relay(_, to) if *to == node)
                && history.series.last().is_some_and(|one| self.is_in_use(one))
        })
    }

    fn find_problems(&self) -> Vec<Problem> {
        let mut ranked = Vec::new();
        for (hop, (_, HopHistory { series, .. })) in self.hops.iter().enumerate() {
            let recent_count = match series.last() {
                Some(last) if !self.is_in_use(last) => 0,
                // Browsers report on audio only every five seconds, so one sample can lack a report.
                Some(last) if last.expected == 0 => 2,
                _ => 1,
            };
            for symptom in Symptom::ALL {
                let has = |one: &&Interval| one.symptom == Some(symptom);
                let Some(interval) = series.iter().filter(has).copied().reduce(Interval::merge)
                else {
                    continue;
                };
                let mut recent = series.iter().rev().take(recent_count).enumerate();
                let severity = recent
                    .find(|(_, one)| has(one))
                    .map(|(age, one)| (symptom, Reverse(age), one.loss_permille_max));
                let problem = Problem {
                    hop,
                    symptom,
                    is_current: severity.is_some(),
                    interval,
                };
                ranked.push((
                    Reverse((severity, (interval.bad_ms + 500) / 1000, symptom)),
                    problem,
                ));
            }
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        let mut stalled = BTreeSet::new();
        ranked.retain(|(_, one)| {
            one.symptom != Symptom::Stall || stalled.insert(self.hops[one.hop].0.node())
        });
        ranked.into_iter().map(|(_, problem)| problem).collect()
    }

    /// Describes a problem in one line that begins with the kind of its hop.
    #[must_use]
    pub fn describe(&self, problem: &Problem) -> String {
        let text = self.describe_without_time(problem);
        if problem.is_current {
            format!("{text} so far")
        } else {
            format!(
                "{text}, until {} ago",
                span(self.now.0.saturating_sub(problem.interval.end.0))
            )
        }
    }

    /// Returns the worst problem, or else `good`, `no media` or `not connected`. Unlike `Display`, it does not
    /// depend on the present.
    #[must_use]
    pub fn quality(&self) -> String {
        match self.problems.first() {
            Some(worst) => format!("bad {}", self.describe_without_time(worst)),
            None => self.describe_without_problems().to_owned(),
        }
    }

    fn describe_without_time(&self, problem: &Problem) -> String {
        let hop = match &self.hops[problem.hop].0 {
            ends if problem.symptom == Symptom::Stall => format!("node {}", ends.node()),
            Ends::Uplink(identity, node) => format!("uplink from {identity} to node {node}"),
            Ends::Relay(from, to) => format!("relay from node {from} to node {to}"),
            Ends::Downlink(identity, node) => format!("downlink from node {node} to {identity}"),
        };
        let interval = &problem.interval;
        let symptom = match (problem.symptom, interval.estimate_bps) {
            (Symptom::Jitter, _) => {
                format!("up to {} ms of jitter", interval.jitter_ms.unwrap_or(0))
            }
            (Symptom::Delay, _) => {
                format!("a round trip of up to {} ms", interval.rtt_ms.unwrap_or(0))
            }
            (Symptom::StoppedLayers, _) => "video layers stopped by the client".to_owned(),
            (Symptom::Bandwidth, Some(bps)) => {
                format!("video reduced to fit {} kbit/s", bps / 1000)
            }
            (Symptom::Bandwidth, None) => "video reduced to fit the bandwidth".to_owned(),
            (Symptom::Loss, _) => format!("up to {} % loss", (interval.loss_permille_max + 5) / 10),
            (Symptom::Stall, _) => "stalls of its media thread".to_owned(),
            (Symptom::Silence, _) => "no packets".to_owned(),
        };
        format!("{hop}: {symptom} for {}", span(interval.bad_ms.into()))
    }

    fn describe_without_problems(&self) -> &'static str {
        if self.sessions.last().is_none_or(|one| one.path.is_none()) {
            "not connected"
        } else if self.hops.is_empty() {
            "no media"
        } else {
            "good"
        }
    }
}

impl fmt::Display for Diagnosis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let last = self.sessions.last();
        let state = self.describe_without_problems();
        match self.problems.first() {
            Some(worst) if worst.is_current || last.is_some_and(|one| one.end.is_some()) => {
                write!(f, "bad {}", self.describe(worst))
            }
            Some(worst) => write!(f, "{state} now, after a bad {}", self.describe(worst)),
            None if last.is_some_and(|one| one.path.is_none()) => write!(
                f,
                "{state}: the client has reached no media port; if that lasts, run `flotilla doctor` from its network"
            ),
            None if self.hops.is_empty() => write!(
                f,
                "{state}: no sample has a track; a node takes one every 5 s"
            ),
            None => write!(f, "{state}: no hop shows a problem"),
        }
    }
}

fn span(ms: u64) -> String {
    match (ms + 500) / 1000 {
        seconds @ 0..120 => format!("{seconds} s"),
        seconds => format!("{} min", seconds / 60),
    }
}

/// Returns the parts of `sources` that have carried a track to or from the sessions.
fn shared_hops(
    sessions: &[SessionHistory],
    sources: &[(Ends, HopHistory)],
) -> Vec<(Ends, HopHistory)> {
    let mut uses = vec![Vec::new(); sources.len()];
    for session in sessions {
        let published = session.uplink.tracks.iter().map(|track| (track, None));
        for (track, home) in
            published.chain(wanted(session).map(|track| (track, Some(session.node))))
        {
            for index in path(sources, track, home) {
                uses[index].push((track, session.end.is_none()));
            }
        }
    }
    let hops = sources.iter().zip(uses).map(|((ends, history), uses)| {
        let mut shared = history.clone();
        shared
            .tracks
            .retain(|one| uses.iter().any(|(own, _)| own.track == one.track));
        shared.series.retain(|interval| {
            uses.iter().any(|(own, is_present)| {
                // The hop's node may have sampled more recently than the participant's home.
                let end = UnixMillis(own.total.end.0 + if *is_present { IN_USE_MS } else { 0 });
                interval.overlaps(&Interval { end, ..own.total })
                    && history
                        .track(&own.track)
                        .is_some_and(|one| interval.overlaps(&one.total))
            })
        });
        (ends.clone(), shared)
    });
    hops.collect()
}

/// Returns the indices of the sources that lead a track to `home`. Without a home, returns all its relays.
fn path(sources: &[(Ends, HopHistory)], track: &TrackHistory, home: Option<NodeId>) -> Vec<usize> {
    let mut rest: Vec<_> = (0..sources.len())
        .filter(|index| sources[*index].1.track(&track.track).is_some())
        .collect();
    let Some(home) = home else {
        rest.retain(|index| matches!(sources[*index].0, Ends::Relay(..)));
        return rest;
    };
    let mut found: Vec<_> = rest
        .extract_if(.., |index| matches!(sources[*index].0, Ends::Uplink(..)))
        .collect();
    let mut nodes = vec![home];
    while let Some(node) = nodes.pop() {
        found.extend(rest.extract_if(.., |index| match sources[*index].0 {
            Ends::Relay(from, to) if to == node => {
                nodes.push(from);
                true
            }
            _ => false,
        }));
    }
    found
}

/// What the log says about an ended session.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// The longest problem of its own hops and of the relays to its node, or `good`, `no media` or `not connected`.
    pub quality: String,
    /// All of its uplink.
    pub uplink: Option<Interval>,
    /// All of its downlink.
    pub downlink: Option<Interval>,
}

impl Summary {
    pub(super) fn of(session: &SessionHistory, relays: Vec<(Ends, HopHistory)>) -> Self {
        let diagnosis = Diagnosis::new(session.seen_at, vec![session.clone()], &relays);
        Self {
            quality: diagnosis.quality(),
            uplink: session.uplink.total(),
            downlink: session.downlink.total(),
        }
    }
}
