//! The failover checker. It derives media gaps, unexpected SDK events, and lost or duplicate
//! messages from the clients' observations. It does no I/O.

use std::collections::BTreeMap;

use serde::Serialize;

use super::agents::{Event, Kind, Media, Observations, Role, TimedMessage};
use super::backend;
use crate::balancer::{ConnectAttempt, RequestKind};
use crate::clock::Ms;

/// A client's identity, its home at the time of the fault, and its observations.
pub(crate) struct Client {
    pub(crate) index: usize,
    pub(crate) identity: String,
    pub(crate) kind: Kind,
    pub(crate) role: Role,
    pub(crate) home: u64,
    /// Publishers that the client subscribes to, or `None` for all.
    pub(crate) publishers: Option<Vec<String>>,
    pub(crate) seen: Observations,
}

/// The nodes or link that a fault affects.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FaultScope {
    /// No fault: the baseline.
    None,
    /// The fault affects this node and the clients that it serves.
    Node(u64),
    /// An inclusive range of node IDs (a region), with their clients.
    Nodes(u64, u64),
    /// The link between two nodes.
    Link(u64, u64),
    /// The fault affects all nodes and all clients.
    All,
}

impl FaultScope {
    fn hits(self, node: u64) -> bool {
        match self {
            Self::Node(hit) => node == hit,
            Self::Nodes(first, last) => (first..=last).contains(&node),
            Self::None | Self::Link(..) | Self::All => false,
        }
    }
}

/// Location of a stream's publisher and subscriber, relative to the failed node or link.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Path {
    /// From a client of the failed node to a client of another node.
    HitToOthers,
    /// From a client of another node to a client of the failed node.
    OthersToHit,
    /// Between two clients of the failed node.
    WithinHit,
    /// Between clients of two nodes that are partitioned from each other.
    AcrossLink,
    /// Between clients that the fault should not affect.
    Untouched,
}

impl Path {
    fn of(scope: FaultScope, from: u64, to: u64) -> Self {
        match scope {
            _ if scope.hits(from) && scope.hits(to) => Self::WithinHit,
            _ if scope.hits(from) => Self::HitToOthers,
            _ if scope.hits(to) => Self::OthersToHit,
            FaultScope::All => Self::WithinHit,
            FaultScope::Link(a, b) if (from, to) == (a, b) || (from, to) == (b, a) => {
                Self::AcrossLink
            }
            _ => Self::Untouched,
        }
    }
}

/// The longest interruption of one media stream at one receiver.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Gap {
    pub(crate) media: Media,
    pub(crate) path: Path,
    pub(crate) publisher: Kind,
    pub(crate) receiver: Kind,
    pub(crate) from: String,
    pub(crate) to: String,
    /// Start of the gap relative to the fault. Negative if the gap began earlier.
    pub(crate) begins_ms: Ms,
    /// Length of the media gap, minus the normal interval between the stream's timestamps.
    pub(crate) ms: Ms,
    /// Whether the stream was still stalled when the measurement ended.
    pub(crate) open: bool,
}

/// Counts of client-visible failures, such as lost messages and full reconnects. All should be
/// zero.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize)]
pub(crate) struct Counts {
    pub(crate) participants_lost: usize,
    pub(crate) tracks_lost: usize,
    pub(crate) streams_stalled: usize,
    pub(crate) joined_events: usize,
    pub(crate) left_events: usize,
    pub(crate) unpublished_events: usize,
    pub(crate) disconnected_events: usize,
    pub(crate) full_reconnects: usize,
    pub(crate) messages_duplicated: usize,
    pub(crate) messages_lost: usize,
    pub(crate) messages_reordered: usize,
    pub(crate) messages_refused: usize,
}

impl Counts {
    pub(crate) fn named(&self) -> [(&'static str, usize); 12] {
        [
            ("participants lost", self.participants_lost),
            ("tracks lost", self.tracks_lost),
            ("streams stalled", self.streams_stalled),
            ("joined events", self.joined_events),
            ("left events", self.left_events),
            ("unpublished events", self.unpublished_events),
            ("disconnected events", self.disconnected_events),
            ("full reconnects", self.full_reconnects),
            ("messages duplicated", self.messages_duplicated),
            ("messages lost", self.messages_lost),
            ("messages reordered", self.messages_reordered),
            ("messages refused", self.messages_refused),
        ]
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.participants_lost += other.participants_lost;
        self.tracks_lost += other.tracks_lost;
        self.streams_stalled += other.streams_stalled;
        self.joined_events += other.joined_events;
        self.left_events += other.left_events;
        self.unpublished_events += other.unpublished_events;
        self.disconnected_events += other.disconnected_events;
        self.full_reconnects += other.full_reconnects;
        self.messages_duplicated += other.messages_duplicated;
        self.messages_lost += other.messages_lost;
        self.messages_reordered += other.messages_reordered;
        self.messages_refused += other.messages_refused;
    }

    /// Describes each count that is a violation. A message that the SDK refused to send is not a
    /// violation, because the sender got an error.
    pub(crate) fn violated(&self) -> Vec<String> {
        self.named()
            .iter()
            .filter(|(name, count)| *count > 0 && *name != "messages refused")
            .map(|(name, count)| format!("{count} {name}"))
            .collect()
    }
}

/// The measurement window of one fault, with data from the load balancer and the cluster.
pub(crate) struct Window {
    pub(crate) scope: FaultScope,
    /// Injection time of the fault.
    pub(crate) fault: Ms,
    /// End time of the measurement.
    pub(crate) end: Ms,
    /// Connections that clients opened to the load balancer during the measurement.
    pub(crate) attempts: Vec<ConnectAttempt>,
    /// Participant identities that the cluster lists at the end of the measurement.
    pub(crate) listed: Vec<String>,
    /// The messages of the `SendData` calls that succeeded.
    pub(crate) from_backend: Vec<TimedMessage>,
}

/// Measurements of one client's reconnection.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Reconnection {
    pub(crate) kind: Kind,
    pub(crate) identity: String,
    /// Time from the fault to the client's first new signal connection.
    pub(crate) first_attempt_ms: Option<Ms>,
    pub(crate) first_attempt_node: Option<u64>,
    /// Number of resume attempts.
    pub(crate) resumes: usize,
    pub(crate) joins: usize,
    /// Time from the fault to the SDK's `reconnected` event, if there was one.
    pub(crate) reconnected_ms: Option<Ms>,
}

/// The media gaps, reconnections and anomalies found after one fault.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Analysis {
    pub(crate) gaps: Vec<Gap>,
    pub(crate) reconnections: Vec<Reconnection>,
    pub(crate) counts: Counts,
    /// SDK events by client identity, with times in milliseconds after the fault.
    pub(crate) events: Vec<(String, Event)>,
    pub(crate) lost: Vec<SentMessage>,
    /// The messages that arrived more than once.
    pub(crate) repeated: Vec<SentMessage>,
}

/// A message that the sender's SDK accepted, and one of its receivers.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct SentMessage {
    pub(crate) from: String,
    pub(crate) to: String,
    pub(crate) number: u64,
    /// Send time, relative to the fault.
    pub(crate) sent_ms: Ms,
    /// The time of each arrival at this receiver, relative to the fault.
    pub(crate) arrived_ms: Vec<Ms>,
}

/// A track is reported as lost if it has been stalled this long when the measurement ends.
const OPEN_AFTER: Ms = 2000.0;
/// A media gap this long between two partitioned nodes means that the detour failed. Keep this
/// threshold below the partition's duration of 4 s.
const STALLED_AFTER: Ms = 3000.0;
/// Messages sent this close to the end of a measurement are not checked for loss, because they may
/// still be in flight.
const IN_FLIGHT_MARGIN: Ms = 1500.0;
/// When a message arrives that its reader's home has sent in the instant of its failure. A busy reader notes it late.
const LAST_INSTANT: std::ops::Range<Ms> = -50.0..100.0;

/// Derives the media gaps, reconnections and lost messages of one fault from the clients'
/// observations.
pub(crate) fn analyze(window: &Window, clients: &[Client]) -> Analysis {
    let mut gaps = Vec::new();
    let mut lost = Vec::new();
    let mut repeated = Vec::new();
    let mut counts = Counts::default();
    for to in clients {
        for from in clients.iter().filter(|from| from.identity != to.identity) {
            let subscribed = to.publishers.as_ref();
            let is_subscribed =
                subscribed.is_none_or(|publishers| publishers.contains(&from.identity));
            if is_subscribed && [from.role, to.role] == [Role::Speaker; 2] {
                for media in Media::ALL {
                    let gap = gap_of(window, from, to, media);
                    counts.tracks_lost += usize::from(gap.open);
                    let is_stalled = gap.path == Path::AcrossLink && gap.ms >= STALLED_AFTER;
                    counts.streams_stalled += usize::from(is_stalled);
                    gaps.push(gap);
                }
            }
            let sender = Sender {
                name: &from.identity,
                sent: &from.seen.sent,
                shows_numbers: from.role == Role::Speaker,
            };
            count_messages(window, &sender, to, &mut counts, [&mut lost, &mut repeated]);
        }
        let sender = Sender {
            name: backend::NAME,
            sent: &window.from_backend,
            shows_numbers: false,
        };
        count_messages(window, &sender, to, &mut counts, [&mut lost, &mut repeated]);
        count_events(window, to, &mut counts);
        let listed = to.role == Role::Viewer || window.listed.contains(&to.identity);
        counts.participants_lost += usize::from(!listed);
    }
    counts.full_reconnects = window
        .attempts
        .iter()
        .filter(|attempt| attempt.request == RequestKind::Join && attempt.at >= window.fault)
        .count();
    Analysis {
        gaps,
        reconnections: reconnections(window, clients),
        counts,
        events: events(window, clients),
        lost,
        repeated,
    }
}

/// Returns all SDK events between the fault and the end of the measurement.
fn events(window: &Window, clients: &[Client]) -> Vec<(String, Event)> {
    let events_of = |client: &Client| {
        let events = client.seen.events.clone();
        let identity = client.identity.clone();
        events
            .into_iter()
            .filter(|event| event.at >= window.fault && event.at <= window.end)
            .map(move |event| {
                let at = event.at - window.fault;
                (identity.clone(), Event { at, ..event })
            })
    };
    clients.iter().flat_map(events_of).collect()
}

fn gap_of(window: &Window, from: &Client, to: &Client, media: Media) -> Gap {
    let none = Vec::new();
    let progress_times = to
        .seen
        .progress_times
        .get(&(media, from.identity.clone()))
        .unwrap_or(&none);
    let Silence { begins, ms, open } = longest_silence(progress_times, window.fault, window.end);
    Gap {
        media,
        path: Path::of(window.scope, from.home, to.home),
        publisher: from.kind,
        receiver: to.kind,
        from: from.identity.clone(),
        to: to.identity.clone(),
        begins_ms: begins - window.fault,
        ms: (ms - media.interval_ms()).max(0.0),
        open,
    }
}

/// An interval in which a subscriber received no new media on a stream.
struct Silence {
    /// The last time at which media was received before the gap.
    begins: Ms,
    ms: Ms,
    /// Whether the stream was still stalled when the measurement ended.
    open: bool,
}

/// Returns the longest gap in `progress_times`, ignoring gaps that ended before `fault`. A stream
/// that never made progress counts as stalled since the fault.
fn longest_silence(progress_times: &[Ms], fault: Ms, end: Ms) -> Silence {
    let mut last = progress_times
        .iter()
        .copied()
        .filter(|stamp| *stamp <= fault)
        .fold(f64::NAN, f64::max);
    if last.is_nan() {
        last = fault;
    }
    let mut longest = Silence {
        begins: last,
        ms: 0.0,
        open: false,
    };
    for stamp in progress_times
        .iter()
        .filter(|stamp| **stamp > fault && **stamp <= end)
    {
        if stamp - last > longest.ms {
            longest.ms = stamp - last;
            longest.begins = last;
        }
        last = *stamp;
    }
    longest.open = end - last > OPEN_AFTER;
    if longest.open && end - last > longest.ms {
        longest.ms = end - last;
        longest.begins = last;
    }
    longest
}

fn count_events(window: &Window, client: &Client, counts: &mut Counts) {
    for event in &client.seen.events {
        if event.at < window.fault || event.at > window.end {
            continue;
        }
        match &*event.name {
            "participant_connected" => counts.joined_events += 1,
            "participant_disconnected" => counts.left_events += 1,
            "track_unpublished" => counts.unpublished_events += 1,
            "disconnected" => counts.disconnected_events += 1,
            _ => {}
        }
    }
    counts.messages_refused += client.seen.unsent.len();
}

/// A client or the backend, with the messages that it has sent.
struct Sender<'a> {
    name: &'a str,
    sent: &'a [TimedMessage],
    /// Whether an SDK can drop a repeat of them.
    shows_numbers: bool,
}

/// Counts the lost, duplicate and reordered messages from one sender to one client.
fn count_messages(
    window: &Window,
    from: &Sender<'_>,
    to: &Client,
    counts: &mut Counts,
    [lost, repeated]: [&mut Vec<SentMessage>; 2],
) {
    // The place and the times of each message's arrivals.
    let mut arrivals: BTreeMap<u64, (usize, Vec<Ms>)> = BTreeMap::new();
    for (place, message) in to
        .seen
        .received
        .get(from.name)
        .into_iter()
        .flatten()
        .enumerate()
    {
        let (_, times) = arrivals
            .entry(message.number)
            .or_insert((place, Vec::new()));
        times.push(message.at - window.fault);
    }
    // A viewer resumes with a new association, which cannot tell what the old one has delivered.
    let has_resumed = to
        .seen
        .events
        .iter()
        .any(|event| event.name == "reconnecting");
    let may_repeat = to.role == Role::Viewer && has_resumed && !from.shows_numbers;
    // A home tells the standbys of such a message only after it has sent it.
    let may_repeat_last = window.scope.hits(to.home) && !from.shows_numbers;
    let mut last_place = None;
    for message in from.sent {
        if message.at < window.fault - IN_FLIGHT_MARGIN
            || message.at > window.end - IN_FLIGHT_MARGIN
        {
            continue;
        }
        let arrival = arrivals.get(&message.number);
        if let Some((place, _)) = arrival {
            counts.messages_reordered += usize::from(last_place.replace(place) > Some(place));
        }
        let arrived_ms = arrival.map_or(&[][..], |(_, times)| times);
        let record = || SentMessage {
            from: from.name.to_owned(),
            to: to.identity.clone(),
            number: message.number,
            sent_ms: message.at - window.fault,
            arrived_ms: arrived_ms.to_vec(),
        };
        match arrived_ms.len() {
            0 => {
                counts.messages_lost += 1;
                lost.push(record());
            }
            1 => {}
            _ if may_repeat => {}
            2 if may_repeat_last && LAST_INSTANT.contains(&arrived_ms[0]) => {
                repeated.push(record())
            }
            more => {
                counts.messages_duplicated += more - 1;
                repeated.push(record());
            }
        }
    }
}

/// Measures the reconnection of the target node's clients and of any other client that reconnected.
fn reconnections(window: &Window, clients: &[Client]) -> Vec<Reconnection> {
    clients
        .iter()
        .filter_map(|client| {
            let after = |name: &str| {
                client
                    .seen
                    .events
                    .iter()
                    .filter(|event| event.at >= window.fault && event.at <= window.end)
                    .find(|event| event.name == name)
                    .map(|event| event.at - window.fault)
            };
            let hit = window.scope.hits(client.home);
            let disturbed =
                after("reconnecting").is_some() || after("signal_reconnecting").is_some();
            let attempts = |request: RequestKind| {
                window
                    .attempts
                    .iter()
                    .filter(move |attempt| {
                        attempt.client == client.index && attempt.request == request
                    })
                    .filter(|attempt| attempt.at >= window.fault)
            };
            let first = attempts(RequestKind::Resume)
                .chain(attempts(RequestKind::Join))
                .min_by(|one, other| one.at.total_cmp(&other.at));
            (hit || disturbed || first.is_some()).then(|| Reconnection {
                kind: client.kind,
                identity: client.identity.clone(),
                first_attempt_ms: first.map(|attempt| attempt.at - window.fault),
                first_attempt_node: first.map(|attempt| attempt.node),
                resumes: attempts(RequestKind::Resume).count(),
                joins: attempts(RequestKind::Join).count(),
                reconnected_ms: after("reconnected"),
            })
        })
        .collect()
}

/// Percentiles of durations in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(crate) struct Percentiles {
    pub(crate) n: usize,
    pub(crate) p50: Ms,
    pub(crate) p99: Ms,
    pub(crate) max: Ms,
}

impl Percentiles {
    /// Computes nearest-rank percentiles. Returns `None` for empty input.
    pub(crate) fn of(values: impl IntoIterator<Item = Ms>) -> Option<Self> {
        let mut sorted: Vec<Ms> = values.into_iter().collect();
        sorted.sort_by(f64::total_cmp);
        let n = sorted.len();
        let rank = |percent: usize| (n * percent).div_ceil(100).max(1) - 1;
        Some(Self {
            n,
            p50: *sorted.get(rank(50))?,
            p99: *sorted.get(rank(99))?,
            max: *sorted.last()?,
        })
    }
}

#[cfg(test)]
mod tests;
