//! An engine goes on in the place of another whose address has moved to it, and no client notices: the
//! path, the keys and the streams are as before, and no index comes twice.

use super::takeover::{Call, Kinds};
use super::*;
use crate::takeover::snapshot::JUMP;

impl Call {
    /// An engine dies, another takes its address and goes on from the last checkpoints.
    fn move_floating_ip(&mut self, from: usize, to: usize) {
        let snapshots = [self.alice, self.bob].map(|client| {
            let snapshot = self.world.standby_snapshot(client);
            (client, snapshot.expect("checkpoints say all"))
        });
        self.world.dead.push(from);
        for address in 0..to {
            self.world.moved.insert(address, to);
        }
        for (client, snapshot) in snapshots {
            let role = if client == self.alice {
                self.kinds.publisher()
            } else {
                self.kinds.subscriber()
            };
            let order = Command::RestorePeer {
                quirks: Default::default(),
                peer: PeerId(client as u64),
                role,
                negotiated_channels: false,
                proxy: None,
                from: Box::new(snapshot),
            };
            self.world.command(to, order);
        }
        self.publish(to, &["TR_AM", "TR_VC"]);
    }

    fn sounds(&self) -> impl DoubleEndedIterator<Item = u32> {
        let heard = self.world.clients[self.bob].rtp.iter().map(|p| seen(p));
        let sounds: Vec<_> = heard.filter(|s| s.pt == 63).map(|s| s.timestamp).collect();
        sounds.into_iter()
    }

    fn newest_sound(&self) -> u32 {
        self.sounds().next_back().expect("heard")
    }

    fn oldest_sound(&self) -> u32 {
        self.sounds().next().expect("heard")
    }

    /// Sequence numbers of each stream that Bob has received.
    fn heard(&self) -> std::collections::BTreeMap<u32, Vec<u16>> {
        let mut heard: std::collections::BTreeMap<u32, Vec<u16>> = Default::default();
        for packet in &self.world.clients[self.bob].rtp {
            let seen = seen(packet);
            heard.entry(seen.ssrc).or_default().push(seen.sequence);
        }
        heard
    }
}

fn a_call_is_restored(kinds: Kinds) {
    let mut call = Call::within(kinds, World::moving(3));
    call.play(0..100);
    let mut played = call.world.now;
    call.assert_media();
    call.assert_talk(call.alice, 0, 0);
    let hellos = call.hellos();

    for (hop, (from, to)) in [(0, 1), (1, 2)].into_iter().enumerate() {
        let before = call.heard();
        let clock = call.newest_sound();
        call.world.clients[call.bob].rtp.clear();
        let asked = call.world.clients[call.alice].rtcp.len();
        call.move_floating_ip(from, to);
        call.world.run(Duration::from_millis(30));
        let wanted = super::takeover::key_frame_requests(&call.world, call.alice, asked);
        assert!(!wanted.is_empty(), "key frames are asked for at once");
        let begin = 100 + 100 * hop as u16;
        let begun = call.world.now;
        call.play(begin..begin + 100);
        // The clock of the sound has run on, however long ago the checkpoint was.
        let step = call.oldest_sound().wrapping_sub(clock);
        let passed = begun.saturating_duration_since(played).as_millis() as u32 * 48;
        assert!(
            (passed..passed + 960 * 3).contains(&step),
            "{passed} {step}"
        );
        played = call.world.now;
        // The same streams with the same sections, each beyond what was sent before; the client's own
        // window refuses whatever comes twice.
        call.assert_media();
        let after = call.heard();
        assert_eq!(
            before.keys().collect::<Vec<_>>(),
            after.keys().collect::<Vec<_>>(),
            "no client is told of other sources"
        );
        for (ssrc, numbers) in &after {
            let last = *before[ssrc].last().expect("it was heard");
            let step = numbers[0].wrapping_sub(last);
            assert!(step > (JUMP as u16) / 2 && step < 1 << 15, "{ssrc}: {step}");
        }
        let failed = call.world.happened(|e| matches!(e, Event::Failed { .. }));
        assert_eq!(failed, 0);
    }
    assert_eq!(call.hellos(), hellos, "no handshake");

    // The clients come for another signal connection: what flows stays, data goes on.
    call.world.clients[call.bob].rtp.clear();
    let sources = call.world.sent_under.len();
    call.move_all(2, true);
    call.world.run(Duration::from_millis(200));
    call.play(300..400);
    call.assert_media();
    call.assert_talk(call.alice, 2, 1);
    call.assert_talk(call.bob, 2, 1);
    assert_eq!(call.hellos(), hellos, "no handshake");
    assert_eq!(call.world.sent_under.len(), sources, "no other sources");
    assert_eq!(
        call.world.happened(|e| matches!(e, Event::Failed { .. })),
        0
    );
    assert_eq!(
        call.world
            .happened(|e| matches!(e, Event::TrackEnded { .. })),
        0
    );
}

#[test]
fn a_v1_call_is_restored_on_a_floating_ip() {
    a_call_is_restored(Kinds::V1);
}

#[test]
fn a_v0_call_is_restored_on_a_floating_ip() {
    a_call_is_restored(Kinds::V0);
}

#[test]
fn streams_pause_below_the_restore_index_while_checkpoints_are_lost() {
    let mut call = Call::within(Kinds::V1, World::moving(1));
    call.play(0..60);
    // The standby receives this checkpoint and no later one.
    let stored = call.world.standby_snapshot(call.bob).expect("a checkpoint");
    let end = JUMP as u16 + 1_000;
    call.play(60..end);
    let before = call.heard();
    assert_eq!(stored.path.streams.len(), 2, "audio and video");
    for stream in &stored.path.streams {
        let last = before[&stream.ssrc].last().expect("packets arrived");
        let sent = u64::from(last.wrapping_sub(stream.index as u16));
        assert!((JUMP - 100..=JUMP).contains(&sent), "{sent} packets");
    }

    let bob = PeerId(call.bob as u64);
    let grant = call
        .world
        .events
        .iter()
        .rev()
        .find_map(|(_, event)| match event {
            Event::Checkpoint { peer, credit, .. } if *peer == bob => Some(Command::GrantCredit {
                peer: bob,
                credit: credit.clone(),
            }),
            _ => None,
        });
    call.world.clients[call.bob].rtp.clear();
    call.world.command(0, grant.expect("a checkpoint"));
    call.play(end..end + 200);
    let after = call.heard();
    for (ssrc, before) in before {
        let gap = after[&ssrc][0].wrapping_sub(before[before.len() - 1]);
        assert!(gap < 100, "a paused stream used {gap} sequence numbers");
    }
}
