//! Tests that each hop's sample shows only that hop's loss, and the reason for its layer.

use std::time::Duration;

use flotilla_model::media::ConnectionQuality;
use flotilla_model::track::{Kind, Quality};

use super::clients::{Publisher, Subscriber};
use super::loss::{call, outages};
use super::world::World;
use crate::id::PeerId;
use crate::receive::report::to_ntp;
use crate::rtp::rtcp::{ReferenceTime, Writer};
use crate::stats::{HopSample, LayerReason};

/// Returns the samples of the uplink, the relay and the downlink.
fn take(world: &mut World) -> [HopSample; 3] {
    let nodes = world.nodes.iter_mut();
    let mut all: Vec<_> = nodes
        .flat_map(|node| node.router.take_samples(world.now))
        .collect();
    all.sort_by_key(|(hop, _)| *hop);
    let all: Vec<_> = all.into_iter().map(|(_, sample)| sample).collect();
    all.try_into().expect("three hops")
}

fn voice() -> World {
    call(
        2,
        Publisher::audio(1, "TR_a"),
        Subscriber::new(2, "TR_a", Kind::Audio, false),
    )
}

fn video() -> World {
    call(
        2,
        Publisher::video(1, "TR_a", true),
        Subscriber::new(2, "TR_a", Kind::Video, true),
    )
}

#[test]
fn loss_counts_before_repair_and_only_on_its_own_hop() {
    let red = || call(2, Publisher::red(1, "TR_a"), Subscriber::red(2, "TR_a"));
    for (name, start) in [
        ("Opus", voice as fn() -> World),
        ("RED", red),
        ("video", video),
    ] {
        for (lossy, uses_nack) in (0..3).flat_map(|hop| [(hop, true), (hop, false)]) {
            let mut world = start();
            world.subscriber_mut(2).uses_nack = uses_nack;
            take(&mut world);
            if lossy == 1 {
                world.node_network.loss = 0.1;
                world.run_ms(10_000);
            } else {
                outages(&mut world, 1 + lossy as u64 / 2, 40, 25);
            }
            let percent = take(&mut world)
                .map(|one| 100 * one.measured.counts.lost / one.measured.counts.expected);
            for (hop, found) in percent.iter().enumerate() {
                let expected = if hop == lossy { 6..16 } else { 0..1 };
                assert!(
                    expected.contains(found),
                    "{name}, hop {lossy}, NACK {uses_nack}: {percent:?}"
                );
            }
        }
    }
}

#[test]
fn each_hop_has_its_round_trip() {
    let mut world = voice();
    world.run_ms(3_000);
    let node = &mut world.nodes[0];
    let asked = world.now - world.start - Duration::from_millis(1_080);
    let to = ReferenceTime {
        ssrc: node.router.peers[&PeerId(1)].ssrc,
        time: (to_ntp(asked) >> 16) as u32,
    };
    let mut answer = [0; 24];
    Writer::new(&mut answer).dlrr(7, to, 1 << 16);
    assert_eq!(
        node.router
            .handle_rtcp(world.now, world.now, PeerId(1), &answer, &mut node.wire),
        Ok(())
    );
    for (sample, ms) in take(&mut world).iter().zip([80, 150, 100]) {
        assert!(
            sample
                .measured
                .rtt
                .expect("measured")
                .as_millis()
                .abs_diff(ms)
                <= 2,
            "{sample:?}"
        );
    }
}

#[test]
fn cut_relay_is_silent() {
    let mut world = voice();
    world.cut.insert((0, 1));
    for is_silent in [false, true] {
        world.run_ms(3_000);
        assert_eq!(
            take(&mut world).map(|one| one.measured.is_silent),
            [false, is_silent, false]
        );
    }
}

#[test]
fn hop_that_passes_only_rtcp_is_silent_and_counts_its_loss_afterwards() {
    for (peer, hop) in [(1, 0), (2, 2)] {
        let mut world = voice();
        world.outages.insert(PeerId(peer));
        let [.., last] = [(); 4].map(|()| {
            world.run_ms(5_000);
            take(&mut world)
        });
        assert_eq!(
            last.map(|one| one.measured.is_silent),
            [0, 1, 2].map(|one| one == hop)
        );
        world.outages.clear();
        world.run_ms(5_000);
        let after = take(&mut world)[hop].measured;
        assert!(!after.is_silent && after.counts.lost > 900, "{after:?}");
    }
}

#[test]
fn publisher_that_never_reaches_its_new_home_is_silent() {
    let mut world = voice();
    let (_, publisher) = world.publishers.remove(&PeerId(1)).expect("publishes");
    world.run_ms(100);
    let router = &mut world.nodes[0].router;
    router.remove_peer(world.now, PeerId(1));
    router.restore(world.now, PeerId(1), Vec::new());
    router.publish(
        world.now,
        PeerId(1),
        &publisher.info,
        flotilla_model::id::Epoch(1),
    );
    router.peer_connected(world.now, PeerId(1));
    for is_silent in [false, true] {
        world.run_ms(3_000);
        assert_eq!(take(&mut world)[0].measured.is_silent, is_silent);
    }
}

#[test]
fn publisher_that_stops_after_a_resume_is_lost() {
    for mut world in [voice(), video()] {
        world.nodes[0].router.peer_resumed(world.now, PeerId(1));
        world.run_ms(1_000);
        world.publishers.remove(&PeerId(1));
        world.run_ms(7_000);
        let [uplink, ..] = take(&mut world);
        assert_eq!(uplink.quality, Some(ConnectionQuality::LOST));
        assert!(uplink.measured.is_silent);
    }
}

#[test]
fn layer_has_its_reason() {
    let mut world = video();
    let downlink = |world: &mut World| {
        world.run_ms(6_000);
        let [.., sample] = take(world);
        (sample.tracks[0].layer, sample.tracks[0].reason)
    };
    assert_eq!(downlink(&mut world), (Quality::High, LayerReason::Highest));
    let mut settings = world.subscriber(2).settings;
    for (quality, expected) in [
        (Quality::Off, LayerReason::Disabled),
        (Quality::Medium, LayerReason::Requested),
    ] {
        settings.quality = quality;
        world.nodes[1]
            .router
            .set_settings(world.now, PeerId(2), &"TR_a".into(), settings);
        assert_eq!(downlink(&mut world), (quality, expected));
    }
    world.subscriber_mut(2).remb = Some(50_000);
    assert_eq!(downlink(&mut world).1, LayerReason::Bandwidth);
    world.nodes[0]
        .router
        .set_muted(world.now, &"TR_a".into(), true);
    assert_eq!(downlink(&mut world), (Quality::Off, LayerReason::Muted));
}

#[test]
fn packets_since_the_last_sample_survive_the_end_of_a_peer() {
    let mut world = voice();
    take(&mut world);
    world.run_ms(1_000);
    for (node, peer) in world.nodes.iter_mut().zip([1, 2].map(PeerId)) {
        node.router.remove_peer(world.now, peer);
        let last = node.router.take_last_samples(world.now, peer);
        assert_eq!(last[0].1.measured.counts.packets, 50);
        assert!(node.router.take_last_samples(world.now, peer).is_empty());
    }
}
