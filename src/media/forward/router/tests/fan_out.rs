//! Tests of forwarding to many subscribers while the transmit queue is full.

use flotilla_model::track::Kind;

use super::clients::{Publisher, Subscriber};
use super::world::World;
use crate::command::PeerId;
use crate::event::Event;
use crate::rtp::packet::Fields;

const SUBSCRIBERS: std::ops::Range<u64> = 2..42;

fn world(capacity: Option<usize>) -> World {
    let mut world = World::new(1, 50);
    world.nodes[0].wire.capacity = capacity;
    world.publish(0, Publisher::single(1, "TR_v"));
    for peer in SUBSCRIBERS {
        world.subscribe(0, Subscriber::new(peer, "TR_v", Kind::Video, true));
    }
    world
}

#[test]
fn fan_out_under_backpressure_loses_and_duplicates_no_packet() {
    // Send to only one subscriber per millisecond, so that the next frame arrives before fan-out
    // completes.
    let mut world = world(Some(1));
    world.run_ms(2_000);
    let mut unlimited = self::world(None);
    unlimited.run_ms(2_000);
    for peer in SUBSCRIBERS {
        let subscriber = world.subscriber(peer);
        assert_eq!(subscriber.gaps(), 0, "{peer}");
        subscriber.assert_decodable();
        let expected = unlimited.subscriber(peer).packets();
        let packets = subscriber.packets();
        assert!(
            expected > 100 && packets + 30 > expected,
            "{packets} of {expected}"
        );
    }
    let stats = world.nodes[0].router.stats(world.now);
    for sent in &stats.subscriptions {
        assert_eq!(sent.retransmissions, 0, "no packet needed a retransmission");
    }
}

#[test]
fn sender_reports_are_sent_along_with_rtp_packets_and_continue_when_rtp_stops() {
    let mut world = world(None);
    world.run_ms(5_500);
    let subscriber = world.subscriber(2);
    let reports = subscriber.sender_reports.len();
    assert!(reports >= 5, "{reports}");
    for (at, _) in &subscriber.sender_reports[1..] {
        assert!(subscriber.arrived.iter().any(|(packet, _)| packet == at));
    }
    world.publishers.clear();
    world.run_ms(2_400);
    assert_eq!(world.subscriber(2).sender_reports.len(), reports + 2);
}

#[test]
fn removing_a_subscriber_during_fan_out_does_not_stall_the_others() {
    let mut world = world(Some(1));
    world.run_ms(1_000);
    let now = world.now;
    for peer in [2, 5, 6] {
        world.nodes[0].router.remove_peer(now, PeerId(peer));
        world.subscribers.remove(&PeerId(peer));
    }
    let before = world.subscriber(11).packets();
    world.run_ms(1_000);
    assert!(world.subscriber(11).packets() > before + 50);
    for peer in [3, 4, 7, 8, 41] {
        assert_eq!(world.subscriber(peer).gaps(), 0, "{peer}");
    }
}

#[test]
fn unpublishing_a_track_stops_its_fan_out() {
    let mut world = world(None);
    world.run_ms(500);
    assert_eq!(world.nodes[0].router.pending(), 0, "all was sent");
    let started = |event: &&Event| matches!(event, Event::SubscriptionStarted { .. });
    let events = world.events(0).iter().filter(started).count();
    assert_eq!(events, SUBSCRIBERS.count(), "each subscription starts once");
    let now = world.now;
    world.nodes[0].router.unpublish(now, &"TR_v".into());
    let before = world.subscriber(11).packets();
    world.run_ms(100);
    assert_eq!(world.nodes[0].router.pending(), 0);
    assert!(
        world.subscriber(11).packets() <= before + 10,
        "only packets in flight may arrive"
    );
}

#[test]
fn router_expects_more_packets_of_a_video_frame_until_one_has_the_rtp_marker_bit() {
    let mut world = world(None);
    world.run_ms(500);
    let now = world.now;
    let node = &mut world.nodes[0];
    assert!(!node.router.awaits_end_of_frame(), "nothing waits");
    let mut layers = node.router.tracks[0].layers.iter();
    let stream = &layers
        .find(|layer| layer.is_live)
        .expect("a live layer")
        .stream;
    let ssrc = stream.ssrc;
    let highest = stream.highest().expect("it is published");
    for (step, marker) in [(1, false), (2, false), (3, true), (4, false)] {
        let mut packet = [0; 100];
        let fields = Fields {
            marker,
            payload_type: 96,
            sequence: (highest + step) as u16,
            timestamp: 0,
            ssrc,
        };
        fields.write(packet.first_chunk_mut().expect("fits"), false);
        let taken = node
            .router
            .handle_rtp(now, PeerId(1), &mut packet, &mut node.wire);
        assert_eq!(taken, Ok(()));
        assert_eq!(node.router.awaits_end_of_frame(), !marker, "{step}");
    }
}
