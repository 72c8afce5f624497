//! Checks that packet forwarding, including SRTP, does not allocate. A global allocator counts
//! allocations per thread.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::net::SocketAddr;
use std::time::Duration;

use super::*;

thread_local! {
    static ALLOCATIONS: Cell<u64> = const { Cell::new(0) };
}

/// Wraps the system allocator and counts allocations per thread.
struct Counting;

#[expect(
    unsafe_code,
    reason = "an allocator cannot be written otherwise; all is passed on"
)]
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count();
        // SAFETY: the caller upholds the `GlobalAlloc` contract, and the arguments are unchanged.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the `GlobalAlloc` contract, and the arguments are unchanged.
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count();
        // SAFETY: the caller upholds the `GlobalAlloc` contract, and the arguments are unchanged.
        unsafe { System.realloc(pointer, layout, size) }
    }
}

fn count() {
    // Ignore the error, because the thread-local counter may already be destroyed during thread
    // exit.
    let _ = ALLOCATIONS.try_with(|counter| counter.set(counter.get() + 1));
}

#[global_allocator]
static COUNTING: Counting = Counting;

/// Passes a datagram to an engine. Returns the allocation count and the datagrams sent.
fn handle(world: &mut World, engine: usize, from: SocketAddr, bytes: &mut [u8]) -> (u64, Sent) {
    let now = world.now;
    let engine = &mut world.engines[engine];
    let before = ALLOCATIONS.get();
    engine.handle_datagram(now, from, bytes);
    // Leave out the timers, which may allocate.
    let mut wire = crate::engine::PeerWire::new(
        &mut engine.peers,
        &mut engine.recorders,
        &mut engine.transmits,
    );
    assert!(
        engine.router.forward(now, &mut wire),
        "a packet for a few fits"
    );
    let allocations = ALLOCATIONS.get() - before;
    let transmits = &mut engine.transmits;
    let sent = transmits
        .datagrams()
        .iter()
        .map(|datagram| (datagram.to.remote(), transmits.bytes(datagram).to_vec()))
        .collect();
    transmits.clear();
    (allocations, sent)
}

type Sent = Vec<(SocketAddr, Vec<u8>)>;

/// Returns the SRTP packets of frame `number`: audio and three video layers.
fn sealed(world: &mut World, client: usize, number: u16) -> Vec<Vec<u8>> {
    let client = &mut world.clients[client];
    let mut packets = vec![client.seal(&audio(number))];
    packets.extend((0..3).map(|layer| client.seal(&video(layer, number))));
    packets
}

#[test]
fn counting_allocator_detects_an_allocation() {
    let before = ALLOCATIONS.get();
    let boxed = std::hint::black_box(Box::new(7));
    assert_eq!(ALLOCATIONS.get() - before, 1, "{boxed}");
}

#[test]
fn rtp_forwarding_makes_no_heap_allocation() {
    const SUBSCRIBERS: usize = 5;
    let mut world = World::new(1);
    let alice = publisher(&mut world, 0);
    for _ in 0..SUBSCRIBERS {
        subscriber(&mut world, 0);
    }
    world.run(CONNECT_TIME);
    // Warm up: discover streams, fill buffers and tables, and select the highest layer.
    play(&mut world, alice, 0..200);
    let from = world.clients[alice].address;
    let mut sent = 0;
    let mut allocations = 0;
    for number in 200..500 {
        for mut bytes in sealed(&mut world, alice, number) {
            let (allocated, out) = handle(&mut world, 0, from, &mut bytes);
            allocations += allocated;
            sent += out.len();
        }
        world.run(Duration::from_millis(20));
    }
    // Each subscriber receives audio and one video layer.
    assert!(sent >= 2 * 300 * SUBSCRIBERS, "{sent}");
    assert_eq!(allocations, 0, "in 1200 packets received and {sent} sent");
}

#[test]
fn rtp_retransmission_makes_no_heap_allocation() {
    let mut world = World::new(1);
    let alice = publisher(&mut world, 0);
    let bob = subscriber(&mut world, 0);
    world.run(CONNECT_TIME);
    play(&mut world, alice, 0..100);
    let from = world.clients[bob].address;
    let mut repeated = 0;
    let mut allocations = 0;
    for number in 100..200 {
        play(&mut world, alice, number..number + 1);
        let newest = world.clients[bob]
            .rtp
            .iter()
            .rev()
            .map(|packet| seen(packet));
        let lost = newest
            .clone()
            .find(|packet| packet.pt == 96)
            .expect("video arrives");
        let mut nack = world.clients[bob].seal_rtcp(&nack(lost.ssrc, lost.sequence));
        let (allocated, out) = handle(&mut world, 0, from, &mut nack);
        repeated += out.len();
        // Exclude the first retransmission, because it may allocate state for the RTX stream.
        if number > 100 {
            allocations += allocated;
        }
    }
    assert!(repeated >= 95, "{repeated}");
    assert_eq!(allocations, 0, "in {repeated} retransmissions");
}

#[test]
fn relaying_a_track_makes_no_heap_allocation_on_either_node() {
    let mut world = World::new(2);
    link(&mut world);
    let alice = publisher(&mut world, 0);
    let bob = subscriber(&mut world, 1);
    relay(&mut world);
    world.run(CONNECT_TIME);
    world.offer(bob, captures::PY_V1_JOIN);
    play(&mut world, alice, 0..200);
    let from = world.clients[alice].address;
    let mut relayed = 0;
    let mut delivered = 0;
    let mut allocations = 0;
    for number in 200..400 {
        for mut bytes in sealed(&mut world, alice, number) {
            let (allocated, out) = handle(&mut world, 0, from, &mut bytes);
            allocations += allocated;
            for (_, mut packet) in out.into_iter().filter(|(to, _)| *to == engine_address(1)) {
                let (allocated, out) = handle(&mut world, 1, engine_address(0), &mut packet);
                allocations += allocated;
                relayed += 1;
                delivered += out.len();
            }
        }
        world.run(Duration::from_millis(20));
    }
    assert!(
        relayed >= 2 * 200 && delivered >= 2 * 190,
        "{relayed} {delivered}"
    );
    assert_eq!(allocations, 0, "in {relayed} packets relayed");
}
