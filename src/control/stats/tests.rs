//! Tests of the diagnosis and of the history's bounds.
//!
//! Anna publishes on node 1. Her track reaches Ben on node 3 through node 2, and node 4 directly.

use std::net::SocketAddr;

use flotilla_media::id::PeerId;
use flotilla_media::stats::{Counts, Measured, TrackSample};

use super::diagnosis::{Diagnosis, tracks_of};
use super::*;

const UP: Hop = Hop::Uplink(PeerId(0));
const DOWN: Hop = Hop::Downlink(PeerId(0));
/// Each hop with the index of the node that measures it.
const HOPS: [(usize, Hop); 5] = [
    (0, UP),
    (1, Hop::Relay(NodeId(1))),
    (2, Hop::Relay(NodeId(2))),
    (2, DOWN),
    (3, Hop::Relay(NodeId(1))),
];

fn sample(tracks: impl IntoIterator<Item = u64>, lost: u64) -> HopSample {
    let counts = Counts {
        packets: 250,
        bytes: 20_000,
        expected: 250,
        lost,
        ..Counts::default()
    };
    let measured = Measured {
        counts,
        ..Measured::default()
    };
    let tracks = tracks.into_iter().map(|number| TrackSample {
        track: format!("TR_{number:012}").into(),
        kind: Kind::Audio,
        source: Source::Microphone,
        measured,
        layer: Quality::High,
        reason: LayerReason::Highest,
        has_ended: false,
    });
    HopSample {
        measured,
        tracks: tracks.collect(),
        ..HopSample::default()
    }
}

fn subject(identity: &str) -> Subject {
    Subject {
        room: "call".into(),
        identity: identity.into(),
        sid: "PA_1".into(),
    }
}

fn period(number: u64) -> Range<UnixMillis> {
    UnixMillis(number * 5_000)..UnixMillis(number * 5_000 + 5_000)
}

struct Call {
    nodes: [History; 4],
    samples: u64,
}

impl Call {
    fn new() -> Self {
        let mut call = Self {
            nodes: [1, 2, 3, 4].map(|id| History::new(NodeId(id))),
            samples: 0,
        };
        call.join(0, "anna");
        call
    }

    fn now(&self) -> UnixMillis {
        period(self.samples).start
    }

    fn join(&mut self, node: usize, identity: &str) {
        let now = self.now();
        self.nodes[node].begin(now, 1, subject(identity));
        self.nodes[node].record_path(now, 1, SocketAddr::from(([192, 0, 2, 1], 9)).into());
    }

    /// Takes `count` samples, with 20 % loss on one of [`HOPS`].
    fn run(&mut self, count: u64, lossy: Option<usize>) {
        for period in (self.samples..self.samples + count).map(period) {
            for (index, (node, hop)) in HOPS.into_iter().enumerate() {
                let sample = sample([1], if lossy == Some(index) { 50 } else { 0 });
                match hop {
                    Hop::Relay(from) => {
                        _ = self.nodes[node].record_relay(&period, from, 0, &sample)
                    }
                    _ => _ = self.nodes[node].record_client(&period, 1, hop, &sample),
                }
                self.nodes[node].expire(period.end);
            }
        }
        self.samples += count;
    }

    fn diagnose(&self, identity: &str) -> Diagnosis {
        let sessions: Vec<_> = self
            .nodes
            .iter()
            .flat_map(|node| node.sessions_of(&"call".into(), &identity.into()))
            .collect();
        let sources: Vec<_> = self
            .nodes
            .iter()
            .flat_map(|node| node.sources_of(&tracks_of(&sessions)))
            .collect();
        Diagnosis::new(self.now(), sessions, &sources)
    }
}

#[test]
fn diagnosis_follows_the_loss_from_hop_to_hop() {
    let mut call = Call::new();
    call.join(2, "ben");
    let names = [
        "uplink from anna to node 1",
        "relay from node 1 to node 2",
        "relay from node 2 to node 3",
        "downlink from node 3 to ben",
    ];
    for (hop, name) in names.into_iter().enumerate() {
        call.run(1, Some(hop));
        assert_eq!(
            call.diagnose("ben").to_string(),
            format!("bad {name}: up to 20 % loss for 5 s so far")
        );
    }
    call.run(1, Some(1));
    call.run(2, None);
    assert_eq!(
        call.diagnose("ben").to_string(),
        "good now, after a bad relay from node 1 to node 2: up to 20 % loss for 10 s, until 10 s ago"
    );
}

#[test]
fn subscriber_is_not_affected_by_other_branches_or_other_times() {
    let mut call = Call::new();
    call.run(3, Some(0));
    call.join(2, "ben");
    call.run(3, Some(4));
    assert!(
        call.diagnose("anna")
            .to_string()
            .starts_with("bad relay from node 1 to node 4")
    );
    call.nodes[2].end(period(6).start, 1, LeaveReason::ClientInitiated);
    call.run(3, Some(2));
    assert_eq!(
        call.diagnose("ben").to_string(),
        "good: no hop shows a problem"
    );
}

#[test]
fn early_loss_in_a_long_call_is_known_until_an_hour_after_its_end() {
    let mut call = Call::new();
    call.join(2, "ben");
    call.run(4, Some(2));
    call.run(716, None);
    let summary = call.nodes[2]
        .end(period(720).start, 1, LeaveReason::ClientInitiated)
        .expect("known");
    assert_eq!(
        summary.quality,
        "bad relay from node 2 to node 3: up to 20 % loss for 20 s"
    );
    assert_eq!(
        summary.downlink.expect("received").to_string(),
        "32 kbit/s, loss 0.0 %"
    );
    call.run(720, None);
    assert!(
        call.diagnose("ben")
            .to_string()
            .starts_with(&summary.quality)
    );
    call.run(1, None);
    assert!(call.diagnose("ben").sessions.is_empty());
}

#[test]
fn client_without_a_connection_or_tracks_is_not_called_good() {
    let mut call = Call::new();
    call.nodes[2].begin(UnixMillis(0), 1, subject("ben"));
    assert!(
        call.diagnose("ben")
            .to_string()
            .starts_with("not connected: ")
    );
    assert!(call.diagnose("anna").to_string().starts_with("no media: "));
}

#[test]
fn stall_is_the_nodes_problem_and_a_hops_total_has_its_longest_symptom() {
    let mut call = Call::new();
    call.run(1, Some(0));
    for (number, hop) in [(1, UP), (2, UP), (2, DOWN)] {
        call.nodes[0].record_client(
            &period(number),
            1,
            hop,
            &HopSample {
                has_stalled: true,
                ..sample([1], 50)
            },
        );
    }
    let diagnosis = call.diagnose("anna");
    assert_eq!(
        diagnosis.to_string(),
        "bad node 1: stalls of its media thread for 10 s so far"
    );
    assert_eq!(diagnosis.problems.len(), 2);
    assert_eq!(
        diagnosis.hops[0].1.total().expect("sampled").symptom,
        Some(Symptom::Stall)
    );
}

#[test]
fn worst_symptom_of_a_sample_counts() {
    let mut sample = sample([1], 4);
    let symptom = |sample: &HopSample| Interval::of_hop(&period(0), UP, sample).symptom;
    assert_eq!(symptom(&sample), None);
    for expected in Symptom::ALL {
        match expected {
            Symptom::Jitter => sample.measured.jitter = Some(Duration::from_millis(50)),
            Symptom::Delay => sample.measured.rtt = Some(Duration::from_millis(400)),
            Symptom::StoppedLayers => sample.tracks[0].reason = LayerReason::Stopped,
            Symptom::Bandwidth => sample.tracks[0].reason = LayerReason::Bandwidth,
            Symptom::Loss => sample.measured.counts.lost = 5,
            Symptom::Silence => sample.measured.is_silent = true,
            Symptom::Stall => sample.has_stalled = true,
        }
        assert_eq!(symptom(&sample), Some(expected));
    }
}

#[test]
fn hour_of_a_video_call_takes_under_10_kb_and_keeps_every_packet() {
    let mut history = History::new(NodeId(1));
    history.begin(UnixMillis(0), 1, subject("anna"));
    for number in 0..720 {
        history.record_client(&period(number), 1, UP, &sample(0..2, 0));
        history.record_client(&period(number), 1, DOWN, &sample(2..4, 0));
    }
    let session = &history.sessions[&1];
    assert!(session.bytes() < 9_000, "{}", session.bytes());
    assert_eq!(session.uplink.total().expect("sampled").packets, 720 * 250);
    assert!(
        session
            .uplink
            .series
            .iter()
            .rev()
            .take(10)
            .all(|one| one.duration_ms == 5_000)
    );
}

#[test]
fn clients_cannot_grow_the_history_with_tracks_or_joins() {
    let mut history = History::new(NodeId(1));
    history.begin(UnixMillis(0), 0, subject("anna"));
    for number in 0..200 {
        let sample = sample(10 * number..10 * number + 10, 0);
        history.record_client(&period(number), 0, UP, &sample);
        history.record_relay(&period(number), NodeId(2), 0, &sample);
    }
    assert_eq!(
        history.sessions[&0].uplink.tracks.len(),
        10 + CLIENT_TRACKS_MAX
    );
    assert_eq!(
        history.relays[&(NodeId(2), 0)].tracks.len(),
        10 + RELAY_TRACKS_MAX
    );
    let long = "a".repeat(1 << 20);
    for session in 1..100 {
        history.begin(UnixMillis(0), session, subject(&long));
        history.end(UnixMillis(0), session, LeaveReason::ClientInitiated);
    }
    assert_eq!(history.ended.len(), 31);
    assert_eq!(
        history.sessions_of(&"call".into(), &long.into()).len(),
        SESSIONS_MAX
    );
}

#[test]
fn good_relay_is_not_current_once_its_sender_has_died_or_restarted() {
    let mut call = Call::new();
    call.join(2, "ben");
    call.run(2, None);
    let current = |call: &Call| {
        let diagnosis = call.diagnose("ben");
        let hops = diagnosis.hops.iter().filter(|(ends, history)| {
            diagnosis.is_current(ends, history.series.last().expect("has a sample"))
        });
        hops.map(|(ends, _)| ends.clone()).collect::<Vec<_>>()
    };
    assert_eq!(current(&call).len(), 4);
    call.nodes[1] = History::new(NodeId(2));
    assert_eq!(
        current(&call),
        [
            Ends::Uplink("anna".into(), NodeId(1)),
            Ends::Downlink("ben".into(), NodeId(3))
        ]
    );
}
