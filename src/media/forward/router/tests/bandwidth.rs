//! Tests of the estimator and the allocator on simulated links.
//!
//! The publishers send 115 kbit/s of audio, and simulcast layers of 170, 370 and 1,800 kbit/s.

use std::ops::Range;
use std::time::Duration;

use flotilla_model::media::{ConnectionQuality, QualityLevel, Settings};
use flotilla_model::track::Kind;

use super::clients::{IDS, Publisher, Subscriber};
use super::viewer::{Link, Viewer};
use super::world::World;
use crate::event::Event;
use crate::id::PeerId;

const VIEWER: PeerId = PeerId(9);

/// A viewer of one audio track and some video tracks, which are published on node 0.
struct Call {
    world: World,
    settings: Settings,
}

impl Call {
    fn new(link: Link, videos: u64) -> Self {
        Self::with(link, videos, 1, Settings::default())
    }

    /// The viewer joins the second of several nodes, or the only one.
    fn with(link: Link, videos: u64, nodes: usize, settings: Settings) -> Self {
        let mut world = World::new(nodes, 1);
        let mut sections = vec![];
        for number in 0..=videos {
            let sid = format!("TR_{number}");
            let mut publisher = match number {
                0 => Publisher::audio(1, &sid),
                _ => Publisher::video(1 + number, &sid, true),
            };
            publisher.is_realistic = true;
            let mut section = Subscriber::new(20 + number, &sid, publisher.info.kind, true).section;
            section.extensions = IDS;
            sections.push(section);
            let info = publisher.info.clone();
            world.publish(0, publisher);
            (1..nodes).for_each(|node| world.route(&info, 0, node, 1));
        }
        world.run_ms(2_000);
        let node = usize::from(nodes > 1);
        world.viewers.insert(
            VIEWER,
            (node, Viewer::new(world.now, link, sections, link.kbit)),
        );
        let mut call = Self { world, settings };
        call.connect();
        call
    }

    fn connect(&mut self) {
        let now = self.world.now;
        let (node, viewer) = &self.world.viewers[&VIEWER];
        let router = &mut self.world.nodes[*node].router;
        for section in &viewer.sections {
            router.subscribe(now, VIEWER, &section.track, self.settings);
        }
        router.set_send(now, VIEWER, viewer.sections.clone());
        router.peer_connected(now, VIEWER);
    }

    /// Moves the viewer from the second node to the third, with `percent` of the rates in its checkpoint.
    fn take_over(&mut self, percent: u32) {
        let now = self.world.now;
        let previous = &mut self.world.nodes[1].router;
        let streams = previous.sent(now, VIEWER);
        let mut bandwidth = previous.bandwidth(now, VIEWER);
        if let Some(snapshot) = &mut bandwidth {
            snapshot.allocated_bps = snapshot.allocated_bps / 100 * percent;
            snapshot.estimate_bps = snapshot.estimate_bps / 100 * percent;
        }
        previous.remove_peer(now, VIEWER);
        self.world.nodes[2].router.restore(now, VIEWER, streams);
        self.world.nodes[2]
            .router
            .restore_bandwidth(now, VIEWER, bandwidth);
        self.world
            .viewers
            .entry(VIEWER)
            .and_modify(|(node, _)| *node = 2);
        self.connect();
        self.world.nodes[2].router.peer_resumed(now, VIEWER);
    }

    fn viewer(&self) -> &Viewer {
        &self.world.viewers[&VIEWER].1
    }

    /// Runs on `link`, and returns what the viewer saw meanwhile.
    fn run(&mut self, link: Link, seconds: u64) -> Seen {
        let from = self.world.now;
        self.world
            .viewers
            .entry(VIEWER)
            .and_modify(|(_, viewer)| viewer.link = link);
        self.world.run_ms(seconds * 1_000);
        let viewer = self.viewer();
        let to = self.world.now;
        let videos = viewer
            .sections
            .iter()
            .filter(|one| one.kind == Kind::Video)
            .count();
        assert_eq!(viewer.decoders.len(), videos);
        let mut seen = Seen::default();
        for decoder in viewer.decoders.values() {
            let frames: Vec<_> = decoder
                .frames
                .iter()
                .filter(|(at, _)| *at >= from)
                .collect();
            let times: Vec<_> = [from]
                .into_iter()
                .chain(frames.iter().map(|(at, _)| *at))
                .chain([to])
                .collect();
            let gaps = times.windows(2).map(|pair| (pair[1] - pair[0]).as_millis());
            seen.frozen_ms = seen.frozen_ms.max(gaps.filter(|gap| *gap > 300).sum());
            let second = |second| {
                let start = from + Duration::from_secs(second);
                let within = || {
                    frames
                        .iter()
                        .filter(move |(at, _)| (start..start + Duration::from_secs(1)).contains(at))
                };
                within().next_back().map_or(('-', 0), |(_, layer)| {
                    (['L', 'M', 'H'][usize::from(*layer)], within().count())
                })
            };
            let (layers, fps) = (0..seconds).map(second).unzip();
            seen.layers.push(layers);
            seen.fps.push(fps);
        }
        seen.audio_losses = viewer.audio_losses.iter().filter(|at| **at >= from).count();
        seen
    }

    /// Returns the changes of the viewer's stream states on `node`; true is a pause.
    fn pauses(&self, node: usize) -> Vec<bool> {
        let states = self
            .world
            .events(node)
            .iter()
            .filter_map(|event| match event {
                Event::StreamState { is_paused, .. } => Some(*is_paused),
                _ => None,
            });
        states.collect()
    }
}

#[derive(Debug, Default)]
struct Seen {
    /// For each track and second, the initial of the last frame's layer, or `-` without a frame.
    layers: Vec<String>,
    /// For each track and second, the number of frames.
    fps: Vec<Vec<usize>>,
    /// The longest total of gaps above 300 ms on any track.
    frozen_ms: u128,
    audio_losses: usize,
}

impl Seen {
    /// Asserts that every track shows one of the layers `allowed` during these seconds.
    #[track_caller]
    fn shows(&self, seconds: Range<usize>, allowed: &str) -> &Self {
        let is_allowed = |layers: &String| {
            layers[seconds.clone()]
                .chars()
                .all(|layer| allowed.contains(layer))
        };
        assert!(self.layers.iter().all(is_allowed), "{self:?}");
        self
    }

    #[track_caller]
    fn freezes_at_most(&self, ms: u128) -> &Self {
        assert!(self.frozen_ms <= ms, "{self:?}");
        self
    }

    #[track_caller]
    fn loses_audio_at_most(&self, packets: usize) {
        assert!(self.audio_losses <= packets, "{self:?}");
    }
}

#[test]
fn wide_link_gets_the_top_layer_in_the_first_seconds_and_then_no_probes() {
    let link = Link::of(50_000);
    let mut call = Call::new(link, 1);
    call.run(link, 2).shows(0..2, "H").freezes_at_most(0);
    let padding = call.viewer().padding_bytes;
    call.run(link, 8).shows(0..8, "H").freezes_at_most(0);
    assert_eq!(call.viewer().padding_bytes, padding);
}

#[test]
fn overloaded_shard_forwards_the_lowest_layer_and_then_the_top_one_again() {
    let link = Link::of(50_000);
    let mut call = Call::new(link, 1);
    call.run(link, 3).shows(2..3, "H");
    for (is_on, layer) in [(true, "L"), (false, "H")] {
        call.world.nodes[0].router.set_lowest_layers(is_on);
        call.run(link, 8).shows(4..8, layer).freezes_at_most(0);
    }
}

#[test]
fn new_subscriber_switches_layers_once_despite_jitter() {
    let switches: Vec<_> = (0..8)
        .map(|seed| {
            let link = Link {
                delay_ms: 30,
                jitter_ms: 80,
                ..Link::of(3_000 + 50 * seed)
            };
            let mut call = Call::new(link, 1);
            call.run(link, 6);
            let frames = call.viewer().decoders.values().flat_map(|one| &one.frames);
            let mut layers: Vec<_> = frames.map(|(_, layer)| *layer).collect();
            layers.dedup();
            layers
        })
        .collect();
    assert!(
        switches.iter().all(|layers| *layers == [0, 2]),
        "{switches:?}"
    );
}

#[test]
fn layers_follow_a_step_down_and_up() {
    for (delay_ms, queue_ms, frozen_ms) in [
        (20, 200, 1_000),
        (20, 40, 1_500),
        (20, 1_000, 2_500),
        (150, 200, 1_800),
    ] {
        let link = |kbit| Link {
            delay_ms,
            queue_ms,
            ..Link::of(kbit)
        };
        let mut call = Call::new(link(3_000), 1);
        call.run(link(3_000), 6).shows(5..6, "H");
        call.run(link(400), 12)
            .shows(3..12, "LM")
            .freezes_at_most(frozen_ms);
        call.run(link(3_000), 7).shows(5..7, "H").freezes_at_most(0);
    }
}

#[test]
fn video_pauses_for_audio_and_resumes_when_the_link_widens() {
    let mut call = Call::with(Link::of(3_000), 1, 2, Settings::default());
    call.run(Link::of(3_000), 3);
    call.run(Link::of(140), 4).loses_audio_at_most(40);
    let relayed = call.world.relayed.1;
    call.run(Link::of(140), 10)
        .shows(0..10, "-")
        .loses_audio_at_most(0);
    assert!(
        call.world.relayed.1 - relayed < 200_000,
        "only audio is relayed"
    );
    let is_poor = |event: &Event| matches!(event, Event::ConnectionQuality { peer: VIEWER, quality } if quality.level() == QualityLevel::Poor);
    assert!(call.world.events(1).iter().any(is_poor));
    call.run(Link::of(3_000), 6).shows(5..6, "H");
    assert_eq!(call.pauses(1), [true, false]);
}

#[test]
fn video_pauses_if_none_of_its_packets_passes() {
    let mut call = Call::new(Link::of(3_000), 1);
    call.run(Link::of(3_000), 3);
    call.run(
        Link {
            len_max: 280,
            ..Link::of(150)
        },
        3,
    );
    assert_eq!(call.pauses(0), [true]);
}

#[test]
fn video_does_not_pause_if_the_client_forbids_it() {
    let settings = Settings {
        never_pauses: true,
        ..Settings::default()
    };
    let mut call = Call::with(Link::of(140), 1, 1, settings);
    call.run(Link::of(140), 8);
    assert_eq!(call.pauses(0), []);
}

#[test]
fn three_tracks_share_a_narrow_link_from_the_start() {
    let link = Link::of(1_000);
    Call::new(link, 3)
        .run(link, 12)
        .shows(3..12, "M")
        .freezes_at_most(500)
        .loses_audio_at_most(5);
}

#[test]
fn random_loss_and_jitter_keep_the_top_layer() {
    let lossy = Link {
        loss: 0.05,
        delay_ms: 50,
        ..Link::of(50_000)
    };
    let jittery = Link {
        jitter_ms: 60,
        ..Link::of(3_000)
    };
    for link in [lossy, jittery] {
        Call::new(link, 1)
            .run(link, 15)
            .shows(6..15, "H")
            .freezes_at_most(1_000);
    }
}

#[test]
fn outage_of_a_second_keeps_the_layer() {
    let link = Link {
        queue_ms: 2_000,
        ..Link::of(10_000)
    };
    // The link either drops all packets, or holds them back.
    for drops in [true, false] {
        let mut call = Call::new(link, 1);
        call.run(link, 5);
        if !drops {
            let end = call.world.now + Duration::from_secs(1);
            call.world
                .viewers
                .entry(VIEWER)
                .and_modify(|(_, viewer)| viewer.idle_at = end);
        }
        call.run(
            Link {
                loss: drops.into(),
                ..link
            },
            1,
        );
        call.run(link, 4).shows(0..4, "H").freezes_at_most(500);
    }
}

#[test]
fn failed_upgrades_behind_a_policer_become_rare() {
    let link = Link {
        bucket: 64_000,
        ..Link::of(600)
    };
    let mut call = Call::new(link, 1);
    call.run(link, 30).freezes_at_most(3_000);
    call.run(link, 15).freezes_at_most(1_000);
}

#[test]
fn requested_frame_rate_drops_temporal_layers_despite_uplink_loss() {
    let link = Link::of(50_000);
    let settings = Settings {
        fps_max: 15,
        ..Settings::default()
    };
    let mut call = Call::with(link, 1, 1, settings);
    call.run(link, 2);
    let seen = call.run(link, 2);
    assert!(
        seen.shows(0..2, "H").fps[0]
            .iter()
            .all(|fps| (15..=16).contains(fps)),
        "{seen:?}"
    );
    call.world.client_network.loss = 0.03;
    let seen = call.run(link, 8);
    assert!(
        seen.freezes_at_most(0).fps[0]
            .iter()
            .all(|fps| (13..=20).contains(fps)),
        "{seen:?}"
    );
}

#[test]
fn viewer_behind_a_relay_keeps_its_layer_through_a_takeover() {
    // A checkpoint's rates can be a fifth too low, and a key frame raises those on the new home.
    for (kbit, layer, percent) in [(700, "M", 100), (700, "M", 50), (3_000, "H", 100)] {
        let link = Link::of(kbit);
        let mut call = Call::with(link, 1, 3, Settings::default());
        call.run(link, 6).shows(4..6, layer);
        let now = call.world.now;
        call.take_over(percent);
        call.run(link, 6)
            .freezes_at_most(400)
            .loses_audio_at_most(0);
        let frames = call.viewer().decoders[&1]
            .frames
            .iter()
            .filter(|(at, _)| *at >= now);
        let layers = frames.map(|(_, index)| ["L", "M", "H"][usize::from(*index)]);
        assert!(layers.into_iter().all(|shown| shown == layer));
    }
}

#[test]
fn video_that_is_paused_at_a_takeover_continues_on_a_wider_link() {
    let mut call = Call::with(Link::of(3_000), 1, 3, Settings::default());
    call.run(Link::of(3_000), 3);
    call.run(Link::of(60), 5);
    call.take_over(100);
    call.run(Link::of(3_000), 15).shows(13..15, "H");
}

#[test]
fn publishers_quality_reaches_a_subscriber_behind_a_relay() {
    let link = Link::of(50_000);
    let mut call = Call::with(link, 1, 2, Settings::default());
    call.run(link, 2);
    call.world.nodes[0]
        .router
        .set_participant_quality(PeerId(2), ConnectionQuality::WORST);
    call.run(link, 3);
    let reported = call.world.events(1).iter().filter_map(|event| match event {
        Event::PublisherQuality { track, quality, .. } if track.as_str() == "TR_1" => {
            Some(*quality)
        }
        _ => None,
    });
    assert!(reported.eq([ConnectionQuality::BEST, ConnectionQuality::WORST]));
}
