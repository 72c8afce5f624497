//! Tests of relays across two and three nodes: layer requests, per-hop retransmission, epochs and
//! restarts.

use flotilla_model::id::Epoch;
use flotilla_model::track::{Kind, Quality};

use super::clients::{Publisher, Subscriber, track_info};
use super::world::{Network, World, node_id};
use crate::command::{PeerId, Settings};
use crate::discard::Discard;
use crate::event::Event;

const BAD: Network = Network {
    loss: 0.05,
    delay_ms: 30,
    jitter_ms: 20,
};

#[test]
fn relay_over_a_lossy_link_delivers_decodable_video() {
    for seed in [30, 31, 32] {
        let mut world = World::new(2, seed);
        world.node_network = BAD;
        let publisher = Publisher::video(1, "TR_v", true);
        let info = publisher.info.clone();
        world.publish(0, publisher);
        world.subscribe(1, Subscriber::new(2, "TR_v", Kind::Video, true));
        world.route(&info, 0, 1, 1);
        world.run_ms(10_000);
        world.node_network.loss = 0.0;
        world.run_ms(500);
        let subscriber = world.subscriber(2);
        assert!(
            subscriber.delivered() >= 0.999,
            "{}",
            subscriber.delivered()
        );
        assert!(subscriber.packets() > 1_800, "{}", subscriber.packets());
        subscriber.assert_decodable();
        assert_eq!(subscriber.layers().last(), Some(&2));
        assert!(subscriber.drift_ms(90_000) < 60);
        assert!(subscriber.sender_reports.len() > 5);
        let started = world.events(1).iter().filter(
            |event| matches!(event, Event::RelayStarted { from, .. } if *from == node_id(0)),
        );
        assert_eq!(started.count(), 1);
        let stats = world.nodes[1].router.stats(world.now);
        let rtt = stats.links[0].rtt.expect("measured");
        assert!((60..110).contains(&rtt.as_millis()), "{rtt:?}");
        assert!(stats.links[0].packets_lost > 0);
    }
}

#[test]
fn relay_sends_only_requested_layers() {
    let mut world = World::new(2, 33);
    let publisher = Publisher::video(1, "TR_v", true);
    let info = publisher.info.clone();
    world.publish(0, publisher);
    world.route(&info, 0, 1, 1);
    world.run_ms(2_000);
    let relays = world.nodes[0].router.stats(world.now).relays;
    assert_eq!(relays[0].packets, 0);
    assert!(!relays[0].is_active);
    world.subscribe(
        1,
        Subscriber::new(2, "TR_v", Kind::Video, true).with_quality(Quality::Low),
    );
    world.subscribe(
        1,
        Subscriber::new(3, "TR_v", Kind::Video, true).with_quality(Quality::Low),
    );
    world.run_ms(3_000);
    let relays = world.nodes[0].router.stats(world.now).relays;
    // Expect about one packet per frame, because the low layer is relayed only once for both
    // subscribers.
    assert!((80..130).contains(&relays[0].packets), "{relays:?}");
    assert_eq!(relays[0].wanted, Quality::Low);
    assert_eq!(world.subscriber(2).layers(), [0]);
    world.subscriber(3).assert_decodable();
    let now = world.now;
    for peer in [2, 3] {
        world.nodes[1]
            .router
            .unsubscribe(now, PeerId(peer), &"TR_v".into());
    }
    world.run_ms(100);
    let before = world.nodes[0].router.stats(world.now).relays[0].packets;
    world.run_ms(1_000);
    let after = world.nodes[0].router.stats(world.now).relays[0].packets;
    assert_eq!(before, after);
    world.run_ms(6_000);
    let wanted: Vec<Quality> = world
        .events(0)
        .iter()
        .filter_map(|event| match event {
            Event::QualityWanted { quality, .. } => Some(*quality),
            _ => None,
        })
        .collect();
    assert_eq!(wanted.last(), Some(&Quality::Off));
}

#[test]
fn relay_pauses_while_the_downstream_node_is_unreachable() {
    let mut world = World::new(2, 34);
    let publisher = Publisher::video(1, "TR_v", true);
    let info = publisher.info.clone();
    world.publish(0, publisher);
    world.subscribe(1, Subscriber::new(2, "TR_v", Kind::Video, true));
    world.route(&info, 0, 1, 1);
    world.run_ms(1_000);
    world.node_network.loss = 1.0;
    world.run_ms(4_000);
    let relays = world.nodes[0].router.stats(world.now).relays;
    assert!(!relays[0].is_active);
    world.node_network.loss = 0.0;
    world.run_ms(2_000);
    assert!(world.nodes[0].router.stats(world.now).relays[0].is_active);
    let packets = world.subscriber(2).packets();
    world.run_ms(500);
    assert!(world.subscriber(2).packets() > packets + 50);
}

#[test]
fn relayed_video_starts_at_once_with_a_new_key_frame_after_a_session_resume() {
    let mut world = World::new(2, 36);
    let publisher = Publisher::single(1, "TR_v");
    let info = publisher.info.clone();
    world.publish(0, publisher);
    world.subscribe(1, Subscriber::new(2, "TR_v", Kind::Video, true));
    world.route(&info, 0, 1, 1);
    world.run_ms(400);
    assert!(world.subscriber(2).packets() > 10);
    world.subscribe(1, Subscriber::new(3, "TR_v", Kind::Video, true));
    let now = world.now;
    world.nodes[1].router.peer_resumed(now, PeerId(3));
    world.run_ms(300);
    let frames = world.subscriber(3).assert_decodable();
    assert!(
        frames[0].captured_ms >= 400,
        "the client has shown the cached frames"
    );
}

#[test]
fn subscriber_keeps_a_track_whose_publisher_passes_through_its_node() {
    for (stay_ms, is_session_late) in [0, 1, 10, 25, 45, 200]
        .into_iter()
        .flat_map(|ms| [(ms, false), (ms, true)])
    {
        let mut world = World::new(3, 36);
        let first = Publisher::audio(1, "TR_a");
        let peer = first.peer;
        let info = first.info.clone();
        let section = first.section.clone();
        world.publish(0, first);
        world.subscribe(1, Subscriber::new(2, "TR_a", Kind::Audio, false));
        world.route(&info, 0, 1, 1);
        world.run_ms(500);
        let move_to = |world: &mut World, node: usize, epoch| {
            let now = world.now;
            let router = &mut world.nodes[node].router;
            assert!(router.publish(now, peer, &info, Epoch(epoch)));
            router.set_receive(now, peer, vec![section.clone()]);
            router.peer_connected(now, peer);
            world.publishers.get_mut(&peer).expect("has published").0 = node;
        };
        move_to(&mut world, 1, 2);
        world.run_ms(stay_ms);
        world.route(&info, 2, 1, 3);
        let now = world.now;
        let standby = &mut world.nodes[1].router;
        if is_session_late {
            standby.publish(now, peer, &info, Epoch(2));
        }
        standby.remove_peer(now, peer);
        world.run_ms(stay_ms);
        move_to(&mut world, 2, 3);
        let before = world.subscriber(2).packets();
        world.run_ms(1_000);
        let heard = world.subscriber(2).packets() - before;
        assert!(heard >= 35, "{heard} after {stay_ms} ms, {is_session_late}");
    }
}

#[test]
fn relay_is_repaired_after_a_former_home_applies_a_late_offer_without_nack() {
    let mut world = World::new(2, 37);
    world.node_network = BAD;
    let publisher = Publisher::video(1, "TR_v", true);
    let info = publisher.info.clone();
    let mut section = publisher.section.clone();
    section.feedback.nack = false;
    world.publish(0, publisher);
    world.subscribe(1, Subscriber::new(2, "TR_v", Kind::Video, true));
    world.route(&info, 0, 1, 1);
    let now = world.now;
    let former = &mut world.nodes[1].router;
    former.set_receive(now, PeerId(1), vec![section]);
    former.remove_peer(now, PeerId(1));
    world.run_ms(5_000);
    world.node_network.loss = 0.0;
    world.run_ms(500);
    let delivered = world.subscriber(2).delivered();
    assert!(delivered >= 0.999, "{delivered}");
}

#[test]
fn relay_packets_with_a_stale_publisher_epoch_are_refused() {
    let mut world = World::new(3, 35);
    let old = Publisher::audio(1, "TR_a");
    let info = old.info.clone();
    world.publish(0, old);
    world.subscribe(1, Subscriber::new(2, "TR_a", Kind::Audio, false));
    world.route(&info, 0, 1, 1);
    world.run_ms(500);
    assert!(world.subscriber(2).packets() > 10);
    // Move the publisher to node 2 with a higher epoch, without notifying its previous home, node
    // 0.
    let mut new = Publisher::audio(9, "TR_a");
    new.info = info.clone();
    let now = world.now;
    let router = &mut world.nodes[2].router;
    router.publish(now, new.peer, &new.info, Epoch(2));
    router.set_receive(now, new.peer, vec![new.section.clone()]);
    router.peer_connected(now, new.peer);
    world.publishers.insert(new.peer, (2, new));
    world.route(&info, 2, 1, 2);
    // A stale command that restores the old route must also be ignored.
    world.nodes[1]
        .router
        .relay_from(now, &info, node_id(0), Epoch(1));
    world.run_ms(1_000);
    let stats = world.nodes[1].router.stats(world.now);
    assert_eq!(stats.tracks[0].epoch, Epoch(2));
    assert!(stats.discards.get(Discard::StaleEpoch) > 0);
    let subscriber = world.subscriber(2);
    assert_eq!(subscriber.gaps(), 0);
    assert!(subscriber.packets() > 50);
}

#[test]
fn relay_resumes_after_the_downstream_node_restarts() {
    let mut world = World::new(2, 36);
    let publisher = Publisher::video(1, "TR_v", true);
    let info = publisher.info.clone();
    world.publish(0, publisher);
    world.subscribe(1, Subscriber::new(2, "TR_v", Kind::Video, true));
    world.route(&info, 0, 1, 1);
    world.run_ms(1_000);
    assert!(world.subscriber(2).packets() > 50);
    world.tap = Some(vec![]);
    world.run_ms(200);
    let old = world.tap.take().expect("tapped");
    world.subscribers.clear();
    world.reboot(1, 200);
    world.subscribe(1, Subscriber::new(3, "TR_v", Kind::Video, true));
    world.route(&info, 0, 1, 1);
    world.run_ms(1_500);
    assert!(world.subscriber(3).packets() > 100);
    world.subscriber(3).assert_decodable();
    // Check that packets encrypted with the keys from before the restart are refused.
    for mut bytes in old {
        let refused = world.inject_relay(1, &mut bytes);
        assert_eq!(refused, Err(Discard::UnknownLink));
    }
}

#[test]
fn replayed_and_tampered_relay_packets_are_refused() {
    let mut world = World::new(2, 37);
    let publisher = Publisher::audio(1, "TR_a");
    let info = publisher.info.clone();
    world.publish(0, publisher);
    world.subscribe(1, Subscriber::new(2, "TR_a", Kind::Audio, false));
    world.route(&info, 0, 1, 1);
    world.tap = Some(vec![]);
    world.run_ms(500);
    let tapped = world.tap.take().expect("tapped");
    assert!(tapped.len() > 20);
    let mut replayed = 0;
    for mut bytes in tapped.clone() {
        replayed += usize::from(world.inject_relay(1, &mut bytes) == Err(Discard::Replayed));
    }
    assert!(replayed > 15, "{replayed}");
    for mut bytes in tapped {
        let last = bytes.len() - 1;
        bytes[last] ^= 1;
        let refused = world.inject_relay(1, &mut bytes);
        assert!(
            matches!(
                refused,
                Err(Discard::Unauthenticated | Discard::UnknownLink)
            ),
            "{refused:?}"
        );
    }
}

#[test]
fn track_is_relayed_even_if_the_sending_node_learns_the_route_after_the_receiving_node() {
    let mut world = World::new(2, 38);
    let publisher = Publisher::video(1, "TR_v", true);
    let info = publisher.info.clone();
    world.publish(0, publisher);
    world.subscribe(1, Subscriber::new(2, "TR_v", Kind::Video, true));
    let now = world.now;
    // Configure the route on the downstream node first, and on the upstream node only later.
    world.nodes[1]
        .router
        .relay_from(now, &info, node_id(0), Epoch(1));
    world.run_ms(300);
    assert_eq!(world.nodes[0].router.stats(world.now).relays.len(), 0);
    let now = world.now;
    world.nodes[0].router.relay_to(now, &info.sid, node_id(1));
    world.run_ms(1_000);
    assert!(world.subscriber(2).packets() > 50);
    world.subscriber(2).assert_decodable();
}

#[test]
fn track_is_relayed_over_two_hops() {
    let mut world = World::new(3, 39);
    let publisher = Publisher::video(1, "TR_v", true);
    let info = publisher.info.clone();
    world.publish(0, publisher);
    world.route(&info, 0, 1, 1);
    world.route(&info, 1, 2, 1);
    world.subscribe(2, Subscriber::new(2, "TR_v", Kind::Video, true));
    world.run_ms(3_000);
    let subscriber = world.subscriber(2);
    subscriber.assert_decodable();
    assert_eq!(subscriber.layers().last(), Some(&2));
    assert!(subscriber.drift_ms(90_000) <= 20);
}

#[test]
fn mute_propagates_over_a_relay_and_suppresses_plis() {
    let mut world = World::new(2, 40);
    let publisher = Publisher::video(1, "TR_v", true);
    let info = publisher.info.clone();
    world.publish(0, publisher);
    world.subscribe(1, Subscriber::new(2, "TR_v", Kind::Video, true));
    world.route(&info, 0, 1, 1);
    world.run_ms(1_000);
    let now = world.now;
    world.nodes[0].router.set_muted(now, &info.sid, true);
    world.publisher_mut(1).is_stopped = true;
    world.run_ms(500);
    let plis = |world: &mut World| -> usize {
        world
            .publisher_mut(1)
            .encodings
            .iter()
            .map(|encoding| encoding.plis.len())
            .sum()
    };
    let before = plis(&mut world);
    world.subscriber_mut(2).pli_every = Some(std::time::Duration::from_millis(100));
    world.run_ms(3_000);
    assert_eq!(plis(&mut world), before);
    assert!(world.nodes[1].router.stats(world.now).tracks[0].is_muted);
    world.publisher_mut(1).is_stopped = false;
    let now = world.now;
    world.nodes[0].router.set_muted(now, &info.sid, false);
    world.run_ms(1_000);
    assert!(plis(&mut world) > before);
    world.subscriber(2).assert_decodable();
}

#[test]
fn relay_packets_of_an_unknown_track_create_no_state() {
    let mut world = World::new(2, 41);
    let publisher = Publisher::audio(1, "TR_a");
    let info = publisher.info.clone();
    world.publish(0, publisher);
    world.subscribe(1, Subscriber::new(2, "TR_a", Kind::Audio, false));
    world.route(&info, 0, 1, 1);
    world.run_ms(500);
    let now = world.now;
    let router = &mut world.nodes[1].router;
    router.unpublish(now, &info.sid);
    world.run_ms(300);
    let stats = world.nodes[1].router.stats(world.now);
    assert!(stats.tracks.is_empty());
    assert!(stats.discards.get(Discard::UnknownTrack) > 5);
    let other = track_info("TR_b", Kind::Audio);
    let now = world.now;
    world.nodes[1]
        .router
        .relay_from(now, &other, node_id(0), Epoch(3));
    assert_eq!(world.nodes[1].router.stats(now).tracks.len(), 1);
}

/// A router that is recreated after a panic derives the same relay keys, so it must not reuse
/// packet counters.
#[test]
fn relay_packets_from_a_restarted_node_pass_the_receivers_replay_protection() {
    for seed in 0..8 {
        let mut world = World::new(2, 80 + seed);
        let publisher = Publisher::video(1, "TR_v", true);
        let info = publisher.info.clone();
        world.publish(0, publisher);
        world.subscribe(1, Subscriber::new(2, "TR_v", Kind::Video, true));
        world.route(&info, 0, 1, 1);
        world.run_ms(2_000);
        world.reboot(0, 100);
        world.run_ms(5_000);
        let stats = world.nodes[1].router.stats(world.now);
        assert!(stats.links[0].is_up, "seed {seed}");
        let replayed = stats.discards.get(Discard::Replayed);
        assert_eq!(replayed, 0, "seed {seed}");
    }
}

#[test]
fn media_router_without_tracks_sleeps_until_the_next_ping_to_another_node() {
    let mut world = World::new(2, 1);
    world.run_ms(10_300);
    let router = &world.nodes[0].router;
    let rest = router.deadline().expect("it has a link") - world.now;
    assert!((500..=1_000).contains(&rest.as_millis()), "{rest:?}");
    assert!(router.stats(world.now).links[0].is_up);
}

#[test]
fn links_are_probed_only_while_they_lose_packets() {
    let mut world = World::new(3, 1);
    let mut probes_after = |loss, ms| {
        world.node_network.loss = loss;
        world.run_ms(ms);
        Vec::from_iter(world.nodes[0].router.probes())
    };
    assert_eq!(probes_after(0.0, 5_000), []);
    let lossy = probes_after(0.1, 20_000);
    assert_eq!(lossy.len(), 2);
    for (_, answered, gaps) in lossy {
        assert!(
            answered > 100 && (10..25).contains(&(100 * gaps / (answered + gaps))),
            "{gaps} of {answered}"
        );
    }
    assert_eq!(probes_after(0.0, 7_000), []);
}

#[test]
fn traffic_counters_survive_removal_of_subscriptions_relays_and_tracks() {
    let mut world = World::new(2, 42);
    let publisher = Publisher::audio(1, "TR_a");
    let info = publisher.info.clone();
    world.publish(0, publisher);
    world.route(&info, 0, 1, 1);
    for (node, peer) in [(0, 2), (0, 3), (1, 4)] {
        world.subscribe(node, Subscriber::new(peer, "TR_a", Kind::Audio, false));
    }
    world.run_ms(500);
    let now = world.now;
    let traffic = |world: &World| [0, 1].map(|node| world.nodes[node].router.stats(now).traffic);
    let before = traffic(&world);
    assert!(before[0].relayed_packets > 0 && before[1].sent_packets > 0);
    let router = &mut world.nodes[0].router;
    router.unsubscribe(now, PeerId(2), &info.sid);
    router.stop_relay_to(now, &info.sid, node_id(1));
    router.remove_peer(now, PeerId(1));
    router.remove_peer(now, PeerId(3));
    world.nodes[1].router.unpublish(now, &info.sid);
    assert_eq!(traffic(&world), before);
}

#[test]
fn publisher_learns_once_of_a_visible_subscriber_that_can_receive_at_any_depth() {
    for node in 0..3 {
        let mut world = World::new(3, 41);
        let publisher = Publisher::single(1, "TR_v");
        let info = publisher.info.clone();
        world.publish(0, publisher);
        world.route(&info, 0, 1, 1);
        world.route(&info, 1, 2, 1);
        let reports = |world: &mut World| {
            world.run_ms(1_000);
            let events = world.events(0).iter();
            events
                .filter(|one| matches!(one, Event::TrackSubscribed { .. }))
                .count()
        };
        let visible = Settings::default();
        world.nodes[node]
            .router
            .subscribe(world.now, PeerId(9), &info.sid, visible);
        assert_eq!(reports(&mut world), 0, "without a media section");
        world.subscribe(node, Subscriber::new(2, "TR_v", Kind::Video, true));
        for is_hidden in [true, false] {
            let settings = Settings {
                is_hidden: is_hidden.then_some(true),
                ..visible
            };
            world.nodes[node]
                .router
                .set_settings(world.now, PeerId(2), &info.sid, settings);
            assert_eq!(reports(&mut world), usize::from(!is_hidden));
        }
        world.subscribe(node, Subscriber::new(3, "TR_v", Kind::Video, true));
        assert_eq!(reports(&mut world), 1);
    }
}

#[test]
fn relay_carries_the_first_audio_of_a_publisher_that_has_waited_for_its_subscriber() {
    let mut world = World::new(2, 42);
    world.node_network.delay_ms = 75;
    let mut publisher = Publisher::audio(1, "TR_a");
    publisher.is_stopped = true;
    let info = publisher.info.clone();
    world.publish(0, publisher);
    world.route(&info, 0, 1, 1);
    world.subscribe(0, Subscriber::new(2, "TR_a", Kind::Audio, false));
    world.subscribe(1, Subscriber::new(3, "TR_a", Kind::Audio, false));
    for is_stopped in [true, false, true] {
        world.publisher_mut(1).is_stopped = is_stopped;
        world.run_ms(1_000);
    }
    assert!(world.subscriber(2).packets() >= 49);
    assert_eq!(world.subscriber(3).packets(), world.subscriber(2).packets());
}
