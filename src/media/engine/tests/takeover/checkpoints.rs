//! Tests when an engine takes checkpoints, and that their timers cost few wakeups.

use super::*;
use crate::event::Urgency;

#[test]
fn connection_is_checkpointed_periodically_while_media_flows_but_not_while_idle() {
    let mut call = Call::new(Protocol::V1);
    let count = |world: &World, client: usize| {
        world.count_events(
            |e| matches!(e, Event::Checkpoint { peer, .. } if peer.0 == client as u64),
        )
    };
    call.world.run(Duration::from_secs(2));
    let alice = call.alice;
    let bob = call.bob;
    assert!(count(&call.world, alice) >= 1, "since it is connected");
    let rest = count(&call.world, alice);
    call.world.run(Duration::from_secs(10));
    assert_eq!(count(&call.world, alice), rest, "no checkpoint while idle");
    call.play(0..4);
    let heard = count(&call.world, alice);
    assert!(heard > rest, "streams are new");
    let snapshot = call.world.snapshot(alice).expect("a checkpoint");
    let ssrcs: BTreeSet<u32> = snapshot.received().iter().map(|(ssrc, _)| *ssrc).collect();
    let expected = BTreeSet::from([JS_AUDIO_SSRC, 0x1000, 0x1001, 0x1002]);
    assert_eq!(ssrcs, expected);
    let needed = |world: &World| {
        let id = peer(alice);
        world.count_events(
            |e| matches!(e, Event::Checkpoint { peer, urgency: Urgency::Periodic | Urgency::Urgent, .. } if *peer == id),
        )
    };
    call.play(4..54);
    let at_first = needed(&call.world);
    call.play(54..254);
    assert_eq!(needed(&call.world), at_first, "standbys need none of them");
    let moved = count(&call.world, alice) - heard;
    assert!((4..=8).contains(&moved), "{moved} in five seconds");
    assert!(count(&call.world, bob) > 0);

    // Check that `Command::Export` emits a takeover checkpoint immediately, and that
    // `Command::ClosePeer` does not notify the client.
    call.play(254..256);
    let before = count(&call.world, alice);
    call.world.command(0, Command::Export { peer: peer(alice) });
    assert_eq!(count(&call.world, alice), before + 1);
    let snapshot = call.world.snapshot(alice).expect("a checkpoint");
    assert!(snapshot.received().contains(&(0x1000, 2255)));
    let at = call.world.now;
    call.world
        .command(0, Command::ClosePeer { peer: peer(alice) });
    assert!(!call.world.clients[alice].is_closed());
    call.world.run(CONNECT_TIME);
    assert!(!call.world.clients[alice].is_closed());
    let restarts = call.world.clients[alice].data(at, |sctp| (sctp.connected, sctp.restarts));
    assert_eq!(restarts, (true, 0));
    call.world.command(0, Command::Export { peer: peer(alice) });
    assert_eq!(
        count(&call.world, alice),
        before + 1,
        "there is nothing to export"
    );
}

#[test]
fn media_thread_rarely_needs_a_timer_wakeup_while_rtp_packets_keep_arriving() {
    let mut call = Call::new(Protocol::V1);
    call.play(0..100);
    let counts = |world: &World| {
        let checkpoints = world.count_events(|event| matches!(event, Event::Checkpoint { .. }));
        (world.timeouts, checkpoints)
    };
    let before = counts(&call.world);
    call.play(100..350);
    let flowing = counts(&call.world);
    assert!(flowing.0 - before.0 < 10, "{before:?}, {flowing:?}");
    assert!(flowing.1 - before.1 >= 5, "{before:?}, {flowing:?}");
    call.world.run(Duration::from_secs(5));
    let silent = counts(&call.world);
    assert!(silent.0 - flowing.0 >= 99, "{flowing:?}, {silent:?}");
}

#[test]
fn rtp_sequence_number_rollover_triggers_a_takeover_checkpoint() {
    let mut call = Call::new(Protocol::V1);
    let (mid, ssrc, _) = call.protocol.mids_and_audio_ssrc();
    let extensions: [(u8, &[u8]); 1] = [(MID, mid)];
    for sequence in [65_534, 65_535, 0, 1_u16] {
        let packet = rtp(111, false, sequence, 7, ssrc, &extensions, &[0x78, 1]);
        call.world.send_rtp(call.alice, &packet);
        call.world.run(Duration::from_millis(60));
    }
    let snapshot = call.world.snapshot(call.alice).expect("a checkpoint");
    let (_, index) = snapshot.received()[0];
    assert!(index >= 65_536, "{index}");
}
