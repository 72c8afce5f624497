//! Tests of `FloatingIp` takeover. The client's 5-tuple, keys and SSRCs stay the same, and no SRTP
//! index is reused.

use super::takeover::{Call, Protocol};
use super::*;
use crate::peer::snapshot::SRTP_INDEX_SKIP;

impl Call {
    /// Kills engine `from`, moves its floating IP to engine `to`, and restores the last checkpoints
    /// there.
    fn move_floating_ip(&mut self, from: usize, to: usize) {
        let snapshots = [self.alice, self.bob].map(|client| {
            let snapshot = self.world.standby_snapshot(client);
            (client, snapshot.expect("a complete snapshot"))
        });
        self.world.dead.push(from);
        for address in 0..to {
            self.world.moved.insert(address, to);
        }
        for (client, snapshot) in snapshots {
            let role = if client == self.alice {
                self.protocol.publisher()
            } else {
                self.protocol.subscriber()
            };
            let command = Command::RestorePeer {
                quirks: Default::default(),
                peer: PeerId(client as u64),
                role,
                negotiated_channels: false,
                proxy: None,
                from: Box::new(snapshot),
            };
            self.world.command(to, command);
        }
        self.publish(to, &["TR_AM", "TR_VC"]);
    }

    fn audio_timestamps(&self) -> impl DoubleEndedIterator<Item = u32> {
        let received = self.world.clients[self.bob].rtp.iter().map(|p| seen(p));
        let audio_timestamps: Vec<_> = received
            .filter(|s| s.pt == 63)
            .map(|s| s.timestamp)
            .collect();
        audio_timestamps.into_iter()
    }

    fn last_audio_timestamp(&self) -> u32 {
        self.audio_timestamps().next_back().expect("audio arrived")
    }

    fn first_audio_timestamp(&self) -> u32 {
        self.audio_timestamps().next().expect("audio arrived")
    }

    /// Sequence numbers of each stream that Bob has received.
    fn received(&self) -> std::collections::BTreeMap<u32, Vec<u16>> {
        let mut received: std::collections::BTreeMap<u32, Vec<u16>> = Default::default();
        for packet in &self.world.clients[self.bob].rtp {
            let seen = seen(packet);
            received.entry(seen.ssrc).or_default().push(seen.sequence);
        }
        received
    }
}

fn a_call_is_restored(protocol: Protocol) {
    let mut call = Call::within(protocol, World::with_floating_ips(3));
    call.play(0..100);
    let mut played = call.world.now;
    call.assert_media();
    call.assert_data_exchange(call.alice, 0, 0);
    let hellos = call.hellos();

    for (hop, (from, to)) in [(0, 1), (1, 2)].into_iter().enumerate() {
        let before = call.received();
        let clock = call.last_audio_timestamp();
        call.world.clients[call.bob].rtp.clear();
        let requests = call.world.clients[call.alice].rtcp.len();
        call.move_floating_ip(from, to);
        call.world.run(Duration::from_millis(30));
        let wanted = super::takeover::key_frame_requests(&call.world, call.alice, requests);
        assert!(!wanted.is_empty(), "key frames are asked for at once");
        let begin = 100 + 100 * hop as u16;
        let begun = call.world.now;
        call.play(begin..begin + 100);
        // Check that the audio RTP timestamp advanced by the elapsed time, regardless of the
        // takeover checkpoint's age.
        let step = call.first_audio_timestamp().wrapping_sub(clock);
        let passed = begun.saturating_duration_since(played).as_millis() as u32 * 48;
        assert!(
            (passed..passed + 960 * 3).contains(&step),
            "{passed} {step}"
        );
        played = call.world.now;
        // Check that SSRCs and SDP media sections are unchanged. Sequence numbers must jump ahead,
        // because the client would reject a reused SRTP index.
        call.assert_media();
        let after = call.received();
        assert_eq!(
            before.keys().collect::<Vec<_>>(),
            after.keys().collect::<Vec<_>>(),
            "SSRCs are unchanged"
        );
        for (ssrc, numbers) in &after {
            let last = *before[ssrc].last().expect("packets arrived");
            let step = numbers[0].wrapping_sub(last);
            assert!(
                step > (SRTP_INDEX_SKIP as u16) / 2 && step < 1 << 15,
                "{ssrc}: {step}"
            );
        }
        let failed = call
            .world
            .count_events(|e| matches!(e, Event::Failed { .. }));
        assert_eq!(failed, 0);
    }
    assert_eq!(call.hellos(), hellos, "no handshake");

    // Resume signalling, then check that media continues and the data channels are restored.
    call.world.clients[call.bob].rtp.clear();
    let sources = call.world.ssrc_senders.len();
    call.move_all(2, true);
    call.world.run(Duration::from_millis(200));
    call.play(300..400);
    call.assert_media();
    call.assert_data_exchange(call.alice, 2, 1);
    call.assert_data_exchange(call.bob, 2, 1);
    assert_eq!(call.hellos(), hellos, "no handshake");
    assert_eq!(call.world.ssrc_senders.len(), sources, "no new SSRCs");
    assert_eq!(
        call.world
            .count_events(|e| matches!(e, Event::Failed { .. })),
        0
    );
    assert_eq!(
        call.world
            .count_events(|e| matches!(e, Event::TrackEnded { .. })),
        0
    );
}

#[test]
fn call_survives_floating_ip_takeover_in_single_peer_connection_mode() {
    a_call_is_restored(Protocol::V1);
}

#[test]
fn call_survives_floating_ip_takeover_in_dual_peer_connection_mode() {
    a_call_is_restored(Protocol::V0);
}

#[test]
fn rtp_pauses_when_the_standbys_checkpoint_falls_too_far_behind() {
    let mut call = Call::within(Protocol::V1, World::with_floating_ips(1));
    call.play(0..60);
    // Simulate a standby that receives the current takeover checkpoint and misses all later
    // checkpoints.
    let stored = call.world.standby_snapshot(call.bob).expect("a checkpoint");
    let end = SRTP_INDEX_SKIP as u16 + 1_000;
    call.play(60..end);
    let before = call.received();
    assert_eq!(stored.path.streams.len(), 2, "audio and video");
    for stream in &stored.path.streams {
        let last = before[&stream.ssrc].last().expect("packets arrived");
        let sent = u64::from(last.wrapping_sub(stream.index as u16));
        assert!(
            (SRTP_INDEX_SKIP - 100..=SRTP_INDEX_SKIP).contains(&sent),
            "{sent} packets"
        );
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
    let after = call.received();
    for (ssrc, before) in before {
        let gap = after[&ssrc][0].wrapping_sub(before[before.len() - 1]);
        assert!(gap < 100, "a paused stream used {gap} sequence numbers");
    }
}
