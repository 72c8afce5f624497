//! Tests of detours through a third node while the link between two nodes is down.

use flotilla_model::id::BootId;
use flotilla_model::track::Kind;

use super::clients::{Publisher, Subscriber};
use super::world::{World, address, node_id};
use crate::discard::Discard;
use crate::forward::router::tests::world::router;
use crate::relay::keys::LinkEnd;
use crate::relay::transit::Detour;
use crate::wire::Wire;

/// Creates three nodes and relays a track from node 0 to node 1.
fn world() -> World {
    let mut world = World::new(3, 70);
    let publisher = Publisher::video(1, "TR_v", true);
    let info = publisher.info.clone();
    world.publish(0, publisher);
    world.subscribe(1, Subscriber::new(2, "TR_v", Kind::Video, true));
    world.route(&info, 0, 1, 1);
    world.run_ms(2_000);
    world
}

fn detour(world: &mut World, by: Option<usize>) {
    for (from, to) in [(0, 1), (1, 0)] {
        let now = world.now;
        let router = &mut world.nodes[from].router;
        router.set_detour(now, node_id(to), by.map(node_id));
    }
}

fn transit_packets(world: &World, node: usize) -> u64 {
    let now = world.now;
    world.nodes[node].router.stats(now).transit_packets
}

/// Runs for one second and returns the number of packets that the subscriber received.
fn packets_per_second(world: &mut World) -> usize {
    let before = world.subscriber(2).packets();
    world.run_ms(1_000);
    world.subscriber(2).packets() - before
}

#[test]
fn relay_uses_a_detour_until_the_direct_link_recovers() {
    let mut world = world();
    let usual = packets_per_second(&mut world);
    world.cut.insert((0, 1));
    assert_eq!(packets_per_second(&mut world), 0);
    detour(&mut world, Some(2));
    world.run_ms(500);
    assert!(packets_per_second(&mut world) > usual / 2, "by node 2");
    assert!(transit_packets(&world, 2) > 0);
    world.subscriber(2).assert_decodable();

    world.cut.clear();
    detour(&mut world, None);
    // Packets that are on their way still take the detour.
    world.run_ms(100);
    let transit_before = transit_packets(&world, 2);
    assert!(packets_per_second(&mut world) > usual / 2, "directly");
    assert_eq!(transit_packets(&world, 2), transit_before);

    // Recreate the detour several times. The intermediate node must not mistake the new detour's
    // packets for replays.
    for _ in 0..4 {
        world.cut.insert((0, 1));
        detour(&mut world, Some(2));
        world.run_ms(500);
        assert!(
            packets_per_second(&mut world) > usual / 2,
            "by node 2 again"
        );
        world.cut.clear();
        detour(&mut world, None);
        world.run_ms(500);
    }
    world.run_ms(1_000);
    world.subscriber(2).assert_decodable();
}

#[test]
fn detour_survives_a_restart_of_the_intermediate_node() {
    let mut world = world();
    world.cut.insert((0, 1));
    detour(&mut world, Some(2));
    world.run_ms(1_000);
    world.reboot(2, 101);
    world.run_ms(500);
    assert!(packets_per_second(&mut world) > 0);
}

#[test]
fn detour_node_drops_packets_that_need_a_second_detour_or_fail_authentication() {
    let mut world = world();
    let now = world.now;
    world.nodes[2]
        .router
        .set_detour(now, node_id(1), Some(node_id(0)));
    world.cut.insert((0, 1));
    world.nodes[0]
        .router
        .set_detour(now, node_id(1), Some(node_id(2)));
    assert_eq!(packets_per_second(&mut world), 0);
    assert_eq!(transit_packets(&world, 2), 0);

    // Build a detour packet that is authenticated with the wrong cluster secret.
    let end = |node, boot| LinkEnd {
        node: node_id(node),
        boot: BootId(boot),
    };
    let via = (end(2, 100), address(2));
    let mut foreign = Detour::new(&[1; 32], 0, end(0, 100), via, node_id(1), 7);
    let mut buffer = [0; 200];
    let len = foreign.wrap(&mut buffer, |room| {
        room[..60].fill(0xc1);
        60
    });
    world.nodes[2].router.set_detour(now, node_id(1), None);
    let refused = world.inject_relay(2, &mut buffer[..len]);
    assert_eq!(refused, Err(Discard::Unauthenticated));
    assert_eq!(transit_packets(&world, 2), 0);
}

#[test]
fn detour_through_an_unknown_node_is_ignored() {
    struct DirectOnly;
    impl Wire for DirectOnly {
        fn send_rtp(&mut self, _: crate::command::PeerId, _: impl FnOnce(&mut [u8]) -> usize) {}
        fn send_rtcp(&mut self, _: crate::command::PeerId, _: impl FnOnce(&mut [u8]) -> usize) {}
        fn send_relay(&mut self, to: std::net::SocketAddr, _: impl FnOnce(&mut [u8]) -> usize) {
            assert_eq!(to, address(1), "directly");
        }
    }
    let now = crate::test_epoch();
    let mut router = router(now, 0, 100);
    router.set_link(now, node_id(1), BootId(100), address(1));
    router.set_detour(now, node_id(1), Some(node_id(2)));
    router.set_detour(now, node_id(1), Some(node_id(1)));
    router.set_detour(now, node_id(5), Some(node_id(1)));
    router.handle_timeout(now, &mut DirectOnly);
}
