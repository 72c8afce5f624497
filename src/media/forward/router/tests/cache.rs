//! Tests of the key frame cache.

use std::time::Duration;

use flotilla_model::track::Kind;

use super::clients::{Publisher, Subscriber};
use super::world::World;

/// A publisher on node 0 and one subscriber on the last node, `running_ms` after their start.
fn stream(nodes: usize, running_ms: u64) -> World {
    let mut world = World::new(nodes, 59);
    let publisher = Publisher::single(1, "TR_v");
    let info = publisher.info.clone();
    world.publish(0, publisher);
    subscribe(&mut world, 2);
    (1..nodes).for_each(|node| world.route(&info, 0, node, 1));
    world.run_ms(running_ms);
    world
}

fn subscribe(world: &mut World, peer: u64) {
    let node = world.nodes.len() - 1;
    world.subscribe(node, Subscriber::new(peer, "TR_v", Kind::Video, true));
}

fn plis(world: &mut World) -> usize {
    world.publisher_mut(1).encodings[0].plis.len()
}

#[test]
fn late_subscriber_starts_without_a_pli_and_catches_up() {
    for nodes in [1, 2] {
        let mut world = stream(nodes, 900);
        let before = plis(&mut world);
        let subscribed_at = world.now;
        subscribe(&mut world, 3);
        world.run_ms(1_000);
        assert_eq!(plis(&mut world), before);
        let late = world.subscriber(3);
        assert!(late.arrived[0].0 < subscribed_at + Duration::from_millis(20));
        assert_eq!((late.gaps(), late.repeated), (0, 0));
        let newest = |peer| {
            let frames = world.subscriber(peer).assert_decodable();
            frames.last().map(|frame| frame.number)
        };
        assert_eq!(newest(3), newest(2));
    }
}

#[test]
fn cached_packets_are_paced() {
    let mut world = stream(1, 900);
    subscribe(&mut world, 3);
    world.run_ms(100);
    let frames = world.subscriber(3).assert_decodable().len();
    assert!((8..16).contains(&frames), "{frames} of 30 frames");
}

#[test]
fn subscriber_gets_a_new_key_frame_if_the_cached_one_is_old() {
    let mut world = stream(1, 5_000);
    subscribe(&mut world, 3);
    world.run_ms(500);
    assert!(world.subscriber(3).assert_decodable()[0].captured_ms >= 5_000);
}

#[test]
fn steady_arrivals_cause_few_plis() {
    let mut world = stream(2, 500);
    let before = plis(&mut world);
    for peer in 3..63 {
        subscribe(&mut world, peer);
        world.run_ms(100);
    }
    world.run_ms(1_000);
    let plis = plis(&mut world) - before;
    assert!(plis <= 4, "{plis} PLIs for 60 arrivals in 6 s");
    for peer in 3..63 {
        assert!(world.subscriber(peer).assert_decodable().len() > 25);
    }
}

/// An encoder on node 0 that ignores PLIs and sends a key frame every 8.25 s, `running_ms` later.
fn encoder(nodes: usize, is_known: bool, running_ms: u64) -> World {
    let mut world = World::new(nodes, 64);
    let mut publisher = Publisher::single(1, "TR_v");
    publisher.key_frame_interval = Some(250);
    publisher.is_realistic = true;
    publisher.section.feedback.may_ignore_pli = is_known;
    world.publish(0, publisher);
    world.run_ms(running_ms);
    world
}

/// Subscribes, and asserts that the picture appears at once and is live after four seconds.
fn assert_starts_at_once(world: &mut World, peer: u64, running_ms: u64) {
    let subscribed_at = world.now;
    subscribe(world, peer);
    let info = world.publisher_mut(1).info.clone();
    (1..world.nodes.len()).for_each(|node| world.route(&info, 0, node, 1));
    world.run_ms(4_000);
    let late = world.subscriber(peer);
    assert!(late.arrived[0].0 < subscribed_at + Duration::from_millis(200));
    assert_eq!((late.gaps(), late.repeated), (0, 0));
    let newest = late.assert_decodable().pop().expect("a frame");
    assert!(u64::from(newest.captured_ms) > running_ms + 3_800);
}

#[test]
fn late_subscribers_of_an_encoder_start_at_its_last_key_frame_on_any_node() {
    for nodes in [1, 2] {
        let mut world = encoder(nodes, true, 3_500);
        assert_starts_at_once(&mut world, 2, 3_500);
        assert_starts_at_once(&mut world, 3, 7_500);
    }
}

#[test]
fn subscriber_of_an_encoder_continues_from_the_cache_after_a_pause() {
    // The last pause outlasts a key frame.
    for (nodes, pause_ms) in [(1, 30), (2, 30), (1, 2_000), (2, 2_000), (1, 6_000)] {
        let mut world = encoder(nodes, true, 3_000);
        subscribe(&mut world, 2);
        let info = world.publisher_mut(1).info.clone();
        (1..nodes).for_each(|node| world.route(&info, 0, node, 1));
        for (before_ms, enabled) in [(100, false), (pause_ms, true)] {
            world.run_ms(before_ms);
            let mut settings = world.subscriber(2).settings;
            settings.enabled = enabled;
            let router = &mut world.nodes[nodes - 1].router;
            router.set_settings(
                world.now,
                crate::command::PeerId(2),
                &"TR_v".into(),
                settings,
            );
        }
        world.run_ms(2_500);
        let late = world.subscriber(2);
        assert_eq!((late.gaps(), late.repeated), (0, 0));
        let newest = u64::from(late.assert_decodable().pop().expect("a frame").captured_ms);
        assert!(
            newest > 5_400 + pause_ms,
            "{newest} after {pause_ms} ms on {nodes} nodes"
        );
    }
}

#[test]
fn node_learns_that_a_publisher_ignores_plis() {
    let mut world = encoder(1, false, 4_000);
    subscribe(&mut world, 2);
    world.run_ms(11_000);
    assert_starts_at_once(&mut world, 3, 15_000);
}

#[test]
fn early_plis_repeat_the_first_key_frame_of_an_encoder_twice() {
    for nodes in [1, 2] {
        let mut world = encoder(nodes, true, 0);
        let mut subscriber = Subscriber::new(2, "TR_v", Kind::Video, true);
        subscriber.pli_every = Some(Duration::from_millis(200));
        world.subscribe(nodes - 1, subscriber);
        let info = world.publisher_mut(1).info.clone();
        (1..nodes).for_each(|node| world.route(&info, 0, node, 1));
        world.run_ms(5_000);
        let frames = world.subscriber(2).frames();
        assert_eq!(frames.iter().filter(|frame| frame.number == 1).count(), 3);
    }
}

#[test]
fn subscriber_gets_no_frame_from_before_its_permission() {
    for nodes in [1, 2] {
        for mut world in [stream(nodes, 900), encoder(nodes, true, 900)] {
            let mut subscriber = Subscriber::new(3, "TR_v", Kind::Video, true);
            subscriber.pli_every = Some(Duration::from_millis(200));
            subscriber.settings.not_before = Some(world.now);
            world.subscribe(nodes - 1, subscriber);
            let info = world.publisher_mut(1).info.clone();
            (1..nodes).for_each(|node| world.route(&info, 0, node, 1));
            world.run_ms(9_000);
            let frames = world.subscriber(3).frames();
            let oldest = frames.iter().map(|frame| frame.captured_ms).min();
            assert!(oldest >= Some(900), "{oldest:?} on {nodes} nodes");
        }
    }
}
