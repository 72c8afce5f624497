//! Tests of RED audio, and of tracks that are muted before their first packet.

use flotilla_model::track::Kind;

use super::clients::{Publisher, Subscriber};
use super::world::{Network, PERFECT, World};
use crate::command::PeerId;
use crate::event::Event;
use crate::rtp::packet::Fields;

/// Creates a RED publisher and two nodes, each with one RED and one plain Opus subscriber.
fn call(seed: u64) -> World {
    let mut world = World::new(2, seed);
    let publisher = Publisher::red(1, "TR_a");
    let info = publisher.info.clone();
    world.publish(0, publisher);
    world.route(&info, 0, 1, 1);
    for node in 0..2 {
        let peer = 2 + node as u64 * 2;
        world.subscribe(node, Subscriber::red(peer, "TR_a"));
        world.subscribe(node, Subscriber::new(peer + 1, "TR_a", Kind::Audio, false));
    }
    world
}

#[test]
fn subscribers_get_red_only_if_negotiated() {
    let mut world = call(1);
    world.run_ms(2_000);
    for peer in 2..6 {
        let subscriber = world.subscriber(peer);
        subscriber.assert_decodable();
        assert_eq!(subscriber.gaps(), 0);
        let packets = subscriber.packets();
        let repeated = subscriber.repeated;
        assert!(packets > 90, "{peer}: {packets}");
        if peer % 2 == 0 {
            // Expect a redundant block in at most half the packets. Both packets of a test frame
            // share a timestamp, and RED blocks with a zero timestamp offset are omitted.
            let most = packets / 2;
            assert!(repeated + 2 > most, "{peer}: {repeated} of {packets}");
        } else {
            assert_eq!(repeated, 0);
        }
    }
}

#[test]
fn retransmitted_red_packet_is_identical_to_the_original() {
    // This test relies on the simulated subscribers. They panic if two different packets share a
    // sequence number.
    let mut world = call(2);
    world.client_network = Network {
        loss: 0.1,
        jitter_ms: 30,
        ..PERFECT
    };
    world.node_network = Network {
        loss: 0.02,
        jitter_ms: 30,
        ..PERFECT
    };
    world.run_ms(10_000);
    for peer in 2..6 {
        let delivered = world.subscriber(peer).delivered();
        assert!(delivered > 0.98, "{peer}: {delivered}");
    }
}

#[test]
fn lost_audio_packet_is_recovered_from_a_redundant_red_block() {
    let mut world = World::new(1, 3);
    let mut publisher = Publisher::red(1, "TR_a");
    publisher.is_stopped = true;
    let ssrc = publisher.section.ssrcs[0].0;
    world.publish(0, publisher);
    world.subscribe(0, Subscriber::new(2, "TR_a", Kind::Audio, false));
    let mut send = |sequence: u16, payload: &[u8]| {
        let fields = Fields {
            marker: false,
            payload_type: 63,
            sequence,
            timestamp: u32::from(sequence) * 960,
            ssrc,
        };
        let mut bytes = vec![0; 12];
        fields.write(bytes.first_chunk_mut().expect("long enough"), false);
        bytes.extend_from_slice(payload);
        world.inject(0, PeerId(1), &mut bytes);
        world.run_ms(20);
    };
    send(100, &[111, b'a']);
    // Build a RED payload with redundant copies of packet 100, which has arrived, and packet 101,
    // which was lost.
    let blocks = [0xef, 0x1e, 0, 1, 0xef, 0x0f, 0, 1, 111, b'a', b'b', b'c'];
    send(102, &blocks);
    send(101, &[111, b'b']);
    send(103, &[111, b'd']);
    let subscriber = world.subscriber(2);
    assert_eq!((subscriber.packets(), subscriber.gaps()), (4, 0));
    let stamps: Vec<u32> = subscriber.arrived.iter().map(|(_, at)| *at).collect();
    let steps: Vec<u32> = stamps.windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert_eq!(steps, [960; 3], "in order, each once");
}

#[test]
fn subscribers_of_a_track_published_muted_get_a_few_silent_or_padding_only_packets() {
    type Make = fn(u64) -> Subscriber;
    let plain: Make = |peer| Subscriber::new(peer, "TR_a", Kind::Audio, false);
    let red: Make = |peer| Subscriber::red(peer, "TR_a");
    let video: Make = |peer| Subscriber::new(peer, "TR_a", Kind::Video, true);
    let kinds = [
        (Publisher::audio(1, "TR_a"), plain),
        (Publisher::red(1, "TR_a"), red),
        (Publisher::single(1, "TR_a"), video),
    ];
    for (mut publisher, subscriber) in kinds {
        let mut world = World::new(2, 4);
        publisher.info.muted = true;
        publisher.is_stopped = true;
        let info = publisher.info.clone();
        world.publish(0, publisher);
        world.route(&info, 0, 1, 1);
        // Subscribe on the publisher's node and on another node.
        for (node, peer) in [(0, 2), (1, 3)] {
            world.subscribe(node, subscriber(peer));
        }
        let expect = |world: &World, packets: std::ops::Range<usize>| {
            for peer in [2, 3] {
                let received = world.subscriber(peer).packets();
                assert!(packets.contains(&received), "{peer}: {received} packets");
            }
        };
        world.run_ms(200);
        expect(&world, 1..5);
        world.run_ms(10_000);
        expect(&world, 5..10);
        let received = world.subscriber(2).packets();
        world.run_ms(2_000);
        assert_eq!(
            world.subscriber(2).packets(),
            received,
            "blank packets must stop"
        );
        let started = |event: &Event| matches!(event, Event::SubscriptionStarted { .. });
        assert!(!world.events(0).iter().any(started), "no media yet");

        let now = world.now;
        world.nodes[0].router.set_muted(now, &"TR_a".into(), false);
        world.publisher_mut(1).is_stopped = false;
        world.run_ms(1_000);
        for (node, peer) in [(0, 2), (1, 3)] {
            let subscriber = world.subscriber(peer);
            subscriber.assert_decodable();
            assert_eq!(subscriber.gaps(), 0);
            let mut stamps = subscriber.arrived.windows(2);
            assert!(
                stamps.all(|pair| pair[0].1 <= pair[1].1),
                "timestamps must not decrease"
            );
            assert!(world.events(node).iter().any(started));
        }
    }
}
