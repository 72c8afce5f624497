//! Tests of a takeover by the standby. The client's ICE session, keys and SSRCs stay the same, and no SRTP
//! index is reused.

use super::takeover::{Call, Protocol};
use super::*;
use crate::command::{Standby, Standbys};
use crate::event::Urgency;
use crate::peer::snapshot::SRTP_INDEX_SKIP;
use flotilla_model::media::CandidateDelivery;

impl Call {
    fn with_standby(protocol: Protocol) -> Self {
        let mut world = World::new(3);
        world.quirks.standby_candidate = Some(CandidateDelivery::Trickle);
        let mut call = Self::within(protocol, world);
        call.set_standby(0);
        call
    }

    /// Makes the engine after `home` the standby of both clients.
    fn set_standby(&mut self, home: usize) {
        self.set_standbys(home, None);
    }

    fn set_standbys(&mut self, home: usize, remote: Option<Standby>) {
        let node = flotilla_model::fixture::node(home as u64 + 2);
        for client in [self.alice, self.bob] {
            let standby = Standby {
                id: (node.id, node.liveness_epoch()),
                addresses: vec![world::engine_address(home + 1)],
            };
            self.world.command(
                home,
                Command::SetStandby {
                    peer: peer(client),
                    moves: home as u32,
                    standbys: Box::new(Standbys {
                        local: Some(standby),
                        remote: remote.clone(),
                    }),
                },
            );
        }
    }

    /// Acknowledges Bob's last checkpoint, as his local standby does.
    fn grant_credit(&mut self, home: usize) {
        let mut events = self.world.events.iter().rev();
        let grant = events.find_map(|(_, event)| match event {
            Event::Checkpoint {
                peer: id,
                credit,
                urgency: Urgency::Periodic | Urgency::Urgent,
                ..
            } if *id == peer(self.bob) => Some(Command::GrantCredit {
                peer: *id,
                credit: credit.clone(),
            }),
            _ => None,
        });
        self.world.command(home, grant.expect("a checkpoint"));
        self.world.run(Duration::from_millis(100));
    }

    /// Kills engine `from`, and restores the last checkpoints on engine `to`.
    fn restore_on_standby(&mut self, from: usize, to: usize) {
        let snapshots = [self.alice, self.bob].map(|client| {
            let snapshot = self.world.standby_snapshot(client);
            (client, snapshot.expect("a complete snapshot"))
        });
        self.world.dead.push(from);

        for (client, snapshot) in snapshots {
            let role = if client == self.alice {
                self.protocol.publisher()
            } else {
                self.protocol.subscriber()
            };
            let command = Command::RestorePeer {
                quirks: self.world.quirks,
                peer: PeerId(client as u64),
                role,
                negotiated_channels: false,
                proxy: None,
                from: Box::new(snapshot),
            };
            self.world.clients[client].engine = to;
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
    let mut call = Call::with_standby(protocol);
    call.play(0..100);
    let played = call.world.now;
    call.assert_media();
    call.assert_data_exchange(call.alice, 0, 0);
    let hellos = call.hellos();

    let before = call.received();
    let clock = call.last_audio_timestamp();
    call.world.clients[call.bob].rtp.clear();
    let requests = call.world.clients[call.alice].rtcp.len();
    call.restore_on_standby(0, 1);
    call.world.run(Duration::from_millis(30));
    let wanted = super::takeover::key_frame_requests(&call.world, call.alice, requests);
    assert!(!wanted.is_empty(), "key frames are asked for at once");

    let begun = call.world.now;
    call.play(100..300);
    // Check that the audio RTP timestamp advanced by the elapsed time, regardless of the
    // takeover checkpoint's age.
    let step = call.first_audio_timestamp().wrapping_sub(clock);
    let passed = begun.saturating_duration_since(played).as_millis() as u32 * 48;
    assert!(
        (passed..passed + 960 * 3).contains(&step),
        "{passed} {step}"
    );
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
    assert_eq!(call.hellos(), hellos, "no handshake");

    // Resume signalling, then check that media continues and the data channels are restored.
    call.world.clients[call.bob].rtp.clear();
    let sources = call.world.ssrc_senders.len();
    call.move_all(1, true);
    call.world.run(Duration::from_millis(200));
    call.play(300..400);
    call.assert_media();
    call.assert_data_exchange(call.alice, 1, 1);
    call.assert_data_exchange(call.bob, 1, 1);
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
fn call_survives_standby_takeover_in_single_peer_connection_mode() {
    a_call_is_restored(Protocol::V1);
}

#[test]
fn call_survives_standby_takeover_in_dual_peer_connection_mode() {
    a_call_is_restored(Protocol::V0);
}

#[test]
fn rtp_pauses_without_send_credit_if_the_client_does_not_renegotiate() {
    let mut call = Call::with_standby(Protocol::V1);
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

    call.world.clients[call.bob].rtp.clear();
    // The first acknowledgement ends the starvation, and the second brings credit.
    for _ in 0..2 {
        call.grant_credit(0);
    }
    call.play(end..end + 200);
    let after = call.received();
    for (ssrc, before) in before {
        let gap = after[&ssrc][0].wrapping_sub(before[before.len() - 1]);
        assert!(gap < 100, "a paused stream used {gap} sequence numbers");
    }
}

#[test]
fn speaker_among_many_tracks_gets_more_send_credit() {
    let mut call = Call::with_standby(Protocol::V0);
    for number in 0..20 {
        let mut track = replicated(&call.world, "TR_AM");
        track.sid = format!("TR_{number}").as_str().into();
        call.world.command(0, Command::DescribeTrack { track });
        call.world.subscribe(call.bob, &format!("TR_{number}"));
    }
    call.world.run(Duration::from_secs(2));
    let (description, _) = call.world.answer(call.bob);
    assert!(description.sections.len() > 20);
    call.play(0..60);
    call.grant_credit(0);

    let end = SRTP_INDEX_SKIP as u16 + 2_000;
    for start in (60..end).step_by(100) {
        call.speak(start..start + 100);
        call.grant_credit(0);
    }
    let heard = call.audio_timestamps().count();
    assert!(heard >= usize::from(end) - 60, "{heard} packets");
}

#[test]
fn local_standby_stays_below_the_indices_of_a_restore_in_the_backup_region() {
    let far = flotilla_model::fixture::node(9);
    let remote = Standby {
        id: (far.id, far.liveness_epoch()),
        addresses: vec![world::engine_address(2)],
    };
    let mut call = Call::with_standby(Protocol::V1);
    call.play(0..60);
    call.set_standbys(0, Some(remote.clone()));
    call.world.run(Duration::from_millis(100));
    call.grant_credit(0);
    let stored = call.world.standby_snapshot(call.bob).expect("a checkpoint");
    assert_eq!(stored.path.remote_successor, Some(remote.id));

    call.restore_on_standby(0, 1);
    call.world.run(Duration::from_millis(200));
    call.move_all(1, true);
    call.set_standby(1);
    call.world.run(Duration::from_millis(200));
    for start in (60..SRTP_INDEX_SKIP as u16 + 2_000).step_by(1_000) {
        call.grant_credit(1);
        call.play(start..start + 1_000);
    }
    let received = call.received();
    assert_eq!(stored.path.streams.len(), 2, "audio and video");
    for stream in &stored.path.streams {
        let last = received[&stream.ssrc].last().expect("packets arrived");
        let used = u64::from(last.wrapping_sub(stream.index as u16));
        assert!(
            (2 * SRTP_INDEX_SKIP - 100..=2 * SRTP_INDEX_SKIP).contains(&used),
            "{used} indices"
        );
    }
}

#[test]
fn streams_without_send_credit_continue_on_ssrcs_that_no_checkpoint_names() {
    let mut call = Call::with_standby(Protocol::V1);
    call.world.events.clear();
    let end = SRTP_INDEX_SKIP as u16 - 100;
    call.play(0..end);
    assert!(
        call.world
            .count_events(|event| matches!(event, Event::SectionsNeeded { .. }))
            > 0
    );
    let before = call.received();
    call.world.offer(call.bob, captures::PY_V1_JOIN);
    call.world.run(Duration::from_millis(100));
    call.world.clients[call.bob].rtp.clear();
    call.play(end..2 * end + 1_000);
    let after = call.received();
    assert_eq!(after.len(), 2, "audio and video");
    for (ssrc, packets) in after {
        assert!(!before.contains_key(&ssrc) && packets.len() as u64 > SRTP_INDEX_SKIP + 500);
    }
    assert!(call.world.standby_snapshot(call.bob).is_none());
}

#[test]
fn connection_without_signalling_makes_no_offer_and_receives_while_it_appears_broken() {
    use flotilla_model::media::Withheld;
    let mut call = Call::with_standby(Protocol::V0);
    call.play(0..20);
    call.world.events.clear();
    for (client, what) in [
        (call.alice, Withheld::AllPackets),
        (call.bob, Withheld::CheckResponses),
    ] {
        let peer = peer(client);
        call.world.command(0, Command::PauseNegotiation { peer });
        call.world.command(0, Command::Withhold { peer, what });
    }
    call.world.command(
        0,
        Command::Unsubscribe {
            peer: peer(call.bob),
            track: "TR_VC".into(),
        },
    );
    call.world.run(Duration::from_millis(100));
    call.world.clients[call.alice].rtcp.clear();
    call.world.clients[call.bob].rtp.clear();
    call.play(20..200);
    assert!(call.world.clients[call.alice].rtcp.is_empty());
    assert!(call.audio_timestamps().count() >= 170);
    assert_eq!(
        call.world
            .count_events(|event| matches!(event, Event::Offer { .. })),
        0
    );
    call.world.command(
        0,
        Command::RestartIce {
            peer: peer(call.alice),
        },
    );
    call.play(200..500);
    assert!(!call.world.clients[call.alice].rtcp.is_empty());
}

#[test]
fn standby_sends_no_media_before_the_client_answers() {
    let mut call = Call::with_standby(Protocol::V1);
    call.play(0..100);
    call.restore_on_standby(0, 1);
    call.world.clients[call.bob].engine = 0;
    call.world.run(Duration::from_millis(30));
    call.world.clients[call.bob].rtp.clear();
    call.play(100..200);
    assert!(call.received().is_empty());
}

#[test]
fn streams_that_are_idle_across_two_restores_get_new_ssrcs_at_the_resume() {
    for protocol in [Protocol::V0, Protocol::V1] {
        let mut call = Call::with_standby(protocol);
        call.play(0..100);
        let before = call.received();
        for home in [1, 2] {
            call.restore_on_standby(home - 1, home);
            call.world.run(Duration::from_millis(200));
            call.move_all(home, true);
            call.set_standby(home);
            call.world.run(Duration::from_secs(2));
        }
        call.world.clients[call.bob].rtp.clear();
        call.play(100..300);
        call.assert_media();
        assert!(
            call.received()
                .keys()
                .all(|ssrc| !before.contains_key(ssrc))
        );
    }
}
