//! Tests of delayed audio copies, uplink repair in order, and redundancy on relays.
//!
//! Every simulated subscriber also panics if two different packets share a sequence number.

use std::time::Duration;

use flotilla_model::track::Kind;

use super::clients::{Publisher, Subscriber};
use super::world::{Network, Node, PERFECT, World};
use crate::command::PeerId;
use crate::discard::Discard;
use crate::relay::fec::Group;
use crate::relay::message::{Parity, write_parity};
use crate::stats::Traffic;

const SPEAKER: u64 = 1;
const LISTENER: u64 = 2;

/// Starts a call with a round trip of 100 ms. The listener is on the last of `nodes`.
pub(super) fn call(nodes: usize, mut publisher: Publisher, listener: Subscriber) -> World {
    let mut world = World::new(nodes, 1);
    world.client_network.delay_ms = 50;
    world.node_network.delay_ms = 75;
    publisher.is_realistic = true;
    let info = publisher.info.clone();
    world.publish(0, publisher);
    (1..nodes).for_each(|node| world.route(&info, node - 1, node, 1));
    world.subscribe(nodes - 1, listener);
    world.run_ms(2_000);
    world
}

fn plain() -> Subscriber {
    Subscriber::new(LISTENER, "TR_a", Kind::Audio, false)
}

fn voice(listener: Subscriber) -> World {
    call(1, Publisher::audio(SPEAKER, "TR_a"), listener)
}

/// Runs `count` periods of 400 ms, of which the peer loses the first `lost_ms`.
pub(super) fn outages(world: &mut World, peer: u64, lost_ms: u64, count: u32) {
    for _ in 0..count {
        world.outages.insert(PeerId(peer));
        world.run_ms(lost_ms);
        world.outages.clear();
        world.run_ms(400 - lost_ms);
    }
}

fn traffic(world: &World, node: usize) -> Traffic {
    world.nodes[node].router.stats(world.now).traffic
}

/// Returns the number of copies that node 0 sends during `run`.
fn copies(world: &mut World, run: impl FnOnce(&mut World)) -> u64 {
    let before = traffic(world, 0).sent_audio_copies;
    run(world);
    traffic(world, 0).sent_audio_copies - before
}

#[test]
fn copies_replace_late_retransmissions_while_losses_come_in_bursts() {
    for (listener, per_second) in [(plain(), 50), (Subscriber::red(LISTENER, "TR_a"), 25)] {
        let mut world = voice(listener);
        outages(&mut world, LISTENER, 80, 5);
        let retransmitted = traffic(&world, 0).sent_retransmissions;
        let sent = copies(&mut world, |world| outages(world, LISTENER, 80, 50));
        assert!(sent.abs_diff(20 * per_second) <= 2, "{sent}");
        assert_eq!(traffic(&world, 0).sent_retransmissions, retransmitted);
        let mut heard = world.subscriber(LISTENER).capture_times_ms();
        heard.retain(|ms| *ms > 4_000);
        heard.sort_unstable();
        assert!(heard.windows(2).all(|pair| pair[1] - pair[0] <= 20));

        world.run_ms(16_000);
        assert_eq!(copies(&mut world, |world| world.run_ms(1_000)), 0);
    }
}

#[test]
fn single_losses_one_outage_and_the_publishers_outages_start_no_copies() {
    for (peer, lost_ms, count) in [(LISTENER, 20, 50), (LISTENER, 300, 1), (SPEAKER, 80, 50)] {
        let mut world = voice(plain());
        outages(&mut world, peer, lost_ms, count);
        world.run_ms(1_000);
        assert_eq!(traffic(&world, 0).sent_audio_copies, 0, "{peer} {lost_ms}");
    }
}

#[test]
fn last_packets_before_silence_or_a_mute_are_copied_and_copies_outlast_it() {
    for mutes in [false, true] {
        let mut world = voice(plain());
        outages(&mut world, LISTENER, 80, 5);
        world.subscriber_mut(LISTENER).uses_nack = false;
        let gaps = world.subscriber(LISTENER).gaps();
        world.publisher_mut(SPEAKER).is_stopped = true;
        world.outages.insert(PeerId(LISTENER));
        world.run_ms(55);
        world.outages.clear();
        world.nodes[0]
            .router
            .set_muted(world.now, &"TR_a".into(), mutes);
        world.run_ms(30_000);
        world.nodes[0]
            .router
            .set_muted(world.now, &"TR_a".into(), false);
        world.publisher_mut(SPEAKER).is_stopped = false;
        outages(&mut world, LISTENER, 80, 2);
        assert_eq!(world.subscriber(LISTENER).gaps(), gaps, "{mutes}");
    }
}

#[test]
fn new_home_copies_after_bursts_but_not_for_the_skipped_sequence_numbers() {
    let mut world = call(2, Publisher::audio(SPEAKER, "TR_a"), plain());
    let id = PeerId(LISTENER);
    let streams = world.nodes[1].router.sent(world.now, id);
    world.nodes[1].router.remove_peer(world.now, id);
    world.nodes[0].router.restore(world.now, id, streams);
    let (_, listener) = world.subscribers.remove(&id).expect("subscribed");
    world.subscribe(0, listener);
    assert_eq!(copies(&mut world, |world| world.run_ms(3_000)), 0);
    assert!(copies(&mut world, |world| outages(world, LISTENER, 80, 5)) > 40);
}

#[test]
fn packet_that_a_red_block_has_recovered_is_not_retransmitted_late() {
    for (listener, is_retransmitted) in
        [(plain(), true), (Subscriber::red(LISTENER, "TR_a"), false)]
    {
        let mut world = voice(listener);
        outages(&mut world, LISTENER, 20, 5);
        assert_eq!(
            traffic(&world, 0).sent_retransmissions > 0,
            is_retransmitted
        );
    }
}

#[test]
fn setting_turns_copies_off() {
    for uses_nack in [true, false] {
        for is_on in [true, false] {
            let mut world = voice(plain());
            world.subscriber_mut(LISTENER).uses_nack = uses_nack;
            world.nodes[0].router.config.has_audio_copies = is_on;
            assert_eq!(
                copies(&mut world, |world| outages(world, LISTENER, 200, 5)) > 0,
                is_on
            );
        }
    }
}

#[test]
fn false_nacks_at_most_double_a_clients_audio() {
    for listener in [plain(), Subscriber::red(LISTENER, "TR_a")] {
        let mut world = voice(listener);
        world.client_network = Network {
            delay_ms: 1,
            ..PERFECT
        };
        for _ in 0..200 {
            let now = world.now;
            world.subscriber_mut(LISTENER).nack_newest(now);
            world.run_ms(60);
        }
        let first = traffic(&world, 0).sent_packets as usize;
        let all = world.subscriber(LISTENER).arrived.len();
        assert!((first * 3 / 2..=first * 2).contains(&all), "{all} {first}");
    }
}

/// Returns whether the listener's packets, from the `first` on, came in the order of their timestamps.
fn is_in_order(world: &World, first: usize) -> bool {
    let arrived = &world.subscriber(LISTENER).arrived[first..];
    arrived.is_sorted_by_key(|(_, timestamp)| timestamp.wrapping_sub(arrived[0].1))
}

#[test]
fn audio_waits_behind_a_lost_packet_only_as_long_as_the_setting_says() {
    for (wait_ms, is_ordered) in [(0, false), (60, false), (150, true)] {
        let mut world = call(2, Publisher::audio(SPEAKER, "TR_a"), plain());
        world.nodes[0].router.config.audio_repair_wait = Duration::from_millis(wait_ms);
        world.run_ms(400);
        let arrived = &world.subscriber(LISTENER).arrived;
        assert!(
            arrived
                .windows(2)
                .all(|pair| (pair[1].0 - pair[0].0).as_millis() <= 20)
        );
        outages(&mut world, SPEAKER, 80, 10);
        world.run_ms(400);
        assert_eq!(is_in_order(&world, 0), is_ordered, "{wait_ms}");
        assert_eq!(world.subscriber(LISTENER).gaps(), 0);
    }
}

#[test]
fn waiting_audio_is_released_although_no_packet_follows() {
    let mut world = voice(plain());
    world.nodes[0].router.config.audio_repair_wait = Duration::from_millis(150);
    world.outages.insert(PeerId(SPEAKER));
    world.run_ms(80);
    world.outages.clear();
    world.run_ms(40);
    world.outages.insert(PeerId(SPEAKER));
    let sent = traffic(&world, 0).sent_packets;
    world.run_ms(150);
    assert_eq!(traffic(&world, 0).sent_packets, sent);
    world.run_ms(40);
    assert_eq!(traffic(&world, 0).sent_packets, sent + 2);
}

#[test]
fn long_relays_carry_redundancy_only_while_they_lose_packets() {
    let viewer = Subscriber::new(LISTENER, "TR_a", Kind::Video, true);
    for (publisher, listener) in [
        (Publisher::audio(SPEAKER, "TR_a"), plain()),
        (Publisher::video(SPEAKER, "TR_a", true), viewer),
    ] {
        let mut world = call(3, publisher, listener);
        assert_eq!(traffic(&world, 0).relayed_redundant_packets, 0);
        world.node_network.loss = 0.02;
        world.run_ms(5_000);
        let counts = |world: &World| {
            let (_, track) = world.nodes[2].router.tracks.iter().next().expect("relayed");
            let nacked: u64 = track
                .layers
                .iter()
                .map(|one| one.stream.nack.requested())
                .sum();
            (nacked, track.traffic().received_packets)
        };
        let before = counts(&world);
        world.run_ms(20_000);
        let after = counts(&world);
        // Without redundancy, the two hops lose 4 %.
        assert!(
            (after.0 - before.0) * 100 < after.1 - before.1,
            "{before:?} {after:?}"
        );

        world.node_network.loss = 0.0;
        world.run_ms(20_000);
        world.subscriber(LISTENER).assert_decodable();
        let redundant = traffic(&world, 0).relayed_redundant_packets;
        world.run_ms(1_000);
        assert_eq!(traffic(&world, 0).relayed_redundant_packets, redundant);
    }
}

#[test]
fn malformed_parity_is_counted_and_recovers_nothing() {
    let viewer = Subscriber::new(LISTENER, "TR_a", Kind::Video, true);
    let mut world = call(2, Publisher::single(SPEAKER, "TR_a"), viewer);
    let Node { router, wire, .. } = &mut world.nodes[0];
    let (_, track) = router.tracks.iter().next().expect("published");
    let layer = track.live_layers().trailing_zeros() as u8;
    let stream = &track.layers[usize::from(layer)].stream;
    let link = router.links.values_mut().next().expect("linked");
    for (mask, bytes) in [
        (0, &[0; 9][..]),
        (1, &[]),
        (1, &[0, 9, 1]),
        (1, &[0, 1, 5]),
        (3, &[1; 9]),
    ] {
        let first = stream.highest().expect("started") as u32 + u32::from(mask == 1);
        let parity = Parity {
            track: track.reference,
            layer,
            generation: stream.generation as u8,
            group: Group { first, mask },
            age: Duration::ZERO,
        };
        link.send(wire, |buffer| write_parity(buffer, &parity, bytes));
    }
    world.run_ms(500);
    assert_eq!(world.nodes[1].router.discards.get(Discard::Malformed), 5);
    world.subscriber(LISTENER).assert_decodable();
}
