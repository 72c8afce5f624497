//! Tests of RTCP receiver reports that wait in a socket buffer before the shard reads them.

use super::*;

/// Builds a receiver report whose only block refers to `sender_report`, with a DLSR of zero (RFC
/// 3550 §6.4.2).
fn answer_to(sender_report: &[u8]) -> Vec<u8> {
    let mut packet = vec![0x81, 201, 0, 7, 0, 0, 0, 1];
    packet.extend(&sender_report[4..8]);
    packet.extend([0; 12]);
    packet.extend(&sender_report[10..14]);
    packet.extend([0; 4]);
    packet
}

#[test]
fn rtt_excludes_the_time_a_receiver_report_spent_in_the_socket_buffer() {
    let mut world = World::new(1);
    let alice = publisher(&mut world, 0);
    let bob = subscriber(&mut world, 0);
    world.run(CONNECT_TIME);
    play(&mut world, alice, 0..100);
    let mut clock = vec![0x80, 200, 0, 6];
    clock.extend(JS_AUDIO_SSRC.to_be_bytes());
    clock.extend([7; 20]);
    let mut clock = world.clients[alice].seal_rtcp(&clock);
    let from = world.clients[alice].address;
    world.engines[0].handle_datagram(world.now, from, &mut clock);
    let is_sender_report = |packet: &&Vec<u8>| packet[1] == 200;
    let report = (0..1000).find_map(|_| {
        world.run(Duration::from_millis(1));
        let packet = world.clients[bob].rtcp.iter().find(is_sender_report)?;
        Some(answer_to(packet))
    });
    let report = report.expect("a sender report");

    // The receiver report's arrival time is 5 ms after the sender report was sent.
    let arrived = world.now;
    let from = world.clients[bob].address.into();
    world.run(Duration::from_millis(40));
    let mut sealed = world.clients[bob].seal_rtcp(&report);
    assert!(!world.engines[0].handle_report(world.now, arrived, from, &mut sealed));
    let subscriptions = world.engines[0].stats(world.now).router.subscriptions;
    let rtt = subscriptions.iter().find_map(|one| one.rtt);
    assert_eq!(rtt.map(|rtt| rtt.as_millis()), Some(5));

    let sent = world.clients[bob].rtp.iter().map(|packet| seen(packet));
    let lost = sent.rev().find(|packet| packet.pt == 96).expect("video");
    let compound = [report, nack(lost.ssrc, lost.sequence)].concat();
    let mut sealed = world.clients[bob].seal_rtcp(&compound);
    let mut replayed = sealed.clone();
    assert!(world.engines[0].handle_report(world.now, arrived, from, &mut sealed));
    assert_eq!(world.engines[0].outgoing(), 1, "the retransmission");
    assert!(!world.engines[0].handle_report(world.now, arrived, from, &mut replayed));
}
