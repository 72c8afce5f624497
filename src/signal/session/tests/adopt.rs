//! Tests of session takeover by another node.

use super::*;
use crate::data::DataOut;
use crate::session::{Claimed, Session};
use bytes::Bytes;
use flotilla_model::State;
use flotilla_model::command::Rehome;
use flotilla_model::id::{Epoch, NodeId, ParticipantSid, Version};
use std::sync::Arc;

mod every_client;
mod socketless;

fn home(world: &World, identity: &str) -> NodeId {
    world.room().participants[&Identity::from(identity)].home
}

/// Builds the `SyncState` of a resuming client.
fn sync_state(tracks: &[&TrackSid]) -> proto::SyncState {
    let description = |kind: &str| proto::SessionDescription {
        r#type: kind.into(),
        sdp: format!("v=0 {kind}"),
        ..proto::SessionDescription::default()
    };
    let channel = |label: &str, id, target: proto::SignalTarget| proto::DataChannelInfo {
        label: label.into(),
        id,
        target: target as i32,
    };
    proto::SyncState {
        offer: Some(description("offer")),
        answer: Some(description("answer")),
        publish_tracks: tracks
            .iter()
            .map(|sid| proto::TrackPublishedResponse {
                cid: String::new(),
                track: Some(proto::TrackInfo {
                    sid: sid.to_string(),
                    ..proto::TrackInfo::default()
                }),
            })
            .collect(),
        data_channels: vec![
            channel("_reliable", 1, proto::SignalTarget::Publisher),
            channel("_lossy", 4, proto::SignalTarget::Subscriber),
            channel("_unheard_of", 6, proto::SignalTarget::Subscriber),
            channel("_reliable", 70_000, proto::SignalTarget::Subscriber),
        ],
        ..proto::SyncState::default()
    }
}

#[test]
fn takeover_restores_the_session_without_notifying_other_clients() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    let camera = world.publish(alice, camera());
    let microphone = world.publish(alice, microphone());
    let of_bob = world.publish(bob, crate::session::testing::microphone());
    world.send_request(
        alice,
        ClientMessage::Mute(proto::MuteTrackRequest {
            sid: microphone.to_string(),
            muted: true,
        }),
    );
    let sid = world.clients[alice].session.sid().clone();
    world.clients[bob].take();
    let next = world.adopt("alice", parameters(true));
    assert_eq!(home(&world, "alice"), NodeId(2));
    assert_eq!(*world.clients[next].session.sid(), sid);
    assert!(matches!(
        world.clients[alice].closed.last(),
        Some(Close::Session { .. })
    ));

    let replies = world.clients[next].take();
    assert!(matches!(&replies[0], Message::Reconnect(reconnect)
        if reconnect.server_info.is_some() && reconnect.last_message_seq == 7));
    // Without a checkpoint, the new home cannot tell whether the client knows of the mute.
    assert!(matches!(&replies[1], Message::Mute(mute) if mute.muted));
    let Message::Update(update) = &replies[2] else {
        panic!("expected a participant update, got {:?}", replies[2]);
    };
    let mut names: Vec<_> = update.participants.iter().map(|p| &p.identity).collect();
    names.sort_unstable();
    assert_eq!(names, ["alice", "bob"]);
    assert!(
        world.clients[next].take_media().is_empty(),
        "no peers before sync_state"
    );

    let state = sync_state(&[&camera, &microphone]);
    world.send_request(next, ClientMessage::SyncState(state));
    let media = world.clients[next].take_media();
    let [
        media::Command::CreatePeers {
            single: true,
            restore: Some(restore),
            ..
        },
        rest @ ..,
    ] = &media[..]
    else {
        panic!("unexpected: {media:?}");
    };
    assert_eq!(
        restore.descriptions,
        Some(("v=0 offer".into(), "v=0 answer".into()))
    );
    assert_eq!(
        restore.channels,
        [
            (Target::Publisher, Channel::Reliable, 1),
            (Target::Subscriber, Channel::Lossy, 4),
        ]
    );
    let epoch = world.room().participants[&Identity::from("alice")].epoch;
    let mut published = Vec::new();
    let mut subscribed = Vec::new();
    let mut muted = Vec::new();
    for command in rest {
        match command {
            media::Command::Publish { track, epoch: with } => {
                assert_eq!(*with, epoch, "with the new epoch");
                assert!(track.codecs.iter().all(|codec| !codec.mid.is_empty()));
                published.push(track.sid.clone());
                muted.extend(track.muted.then(|| track.sid.clone()));
            }
            media::Command::Subscribe { track, .. } => subscribed.push(track.clone()),
            other => panic!("unexpected: {other:?}"),
        }
    }
    published.sort_unstable();
    let mut both = [camera, microphone.clone()];
    both.sort_unstable();
    assert_eq!(published, both);
    assert_eq!((muted, subscribed), (vec![microphone], vec![of_bob]));
    world.send_request(next, ClientMessage::Offer(offer(3)));
    assert!(matches!(
        world.clients[next].take_media()[..],
        [media::Command::Offer { id: 3, .. }]
    ));
    assert!(world.clients[bob].take().is_empty(), "bob gets no update");
    world.advance(Duration::from_secs(60));
    assert_eq!(world.room().participants.len(), 2);
    assert!(world.clients[next].closed.is_empty());
}

#[test]
fn takeover_with_two_peer_connections_restarts_ice_after_restoring_subscriptions() {
    let mut world = World::new();
    let alice = world.join(claims("alice"), parameters(false));
    let bob = world.join_default("bob");
    let track = world.publish(bob, microphone());
    world.input(alice, Input::SignalClosed);
    let next = world.adopt("alice", parameters(false));
    world.send_request(next, ClientMessage::SyncState(sync_state(&[])));
    let media = world.clients[next].take_media();
    assert!(
        matches!(&media[..], [
            media::Command::CreatePeers { single: false, restore: Some(_), .. },
            media::Command::Subscribe { track: subscribed, .. },
            media::Command::RestartIce,
        ] if *subscribed == track),
        "unexpected: {media:?}"
    );
}

#[test]
fn new_home_creates_peer_connections_after_a_timeout_if_the_client_sends_no_sync_state() {
    let mut world = World::new();
    world.join_default("alice");
    let next = world.adopt("alice", parameters(true));
    world.send_request(next, ClientMessage::Offer(offer(3)));
    assert!(world.clients[next].take_media().is_empty());
    world.advance(Duration::from_millis(250));
    let media = world.clients[next].take_media();
    assert!(
        matches!(&media[..], [
            media::Command::CreatePeers { restore: Some(restore), .. },
            media::Command::Offer { .. },
        ] if restore.descriptions.is_none() && restore.channels.is_empty()),
        "unexpected: {media:?}"
    );
}

#[test]
fn only_the_first_sync_state_message_after_a_takeover_restores_data_channels() {
    let mut world = World::new();
    world.join_default("alice");
    let next = world.adopt("alice", parameters(true));
    world.send_request(next, ClientMessage::Offer(offer(3)));
    world.advance(Duration::from_millis(250));
    world.clients[next].take_media();
    world.send_request(next, ClientMessage::SyncState(sync_state(&[])));
    let media = world.clients[next].take_media();
    let [media::Command::CorrectPeers(reported)] = &media[..] else {
        panic!("unexpected: {media:?}");
    };
    assert_eq!(reported.channels.len(), 2);
    world.send_request(next, ClientMessage::SyncState(sync_state(&[])));
    assert!(world.clients[next].take_media().is_empty());
}

#[test]
fn takeover_restores_peer_connections_if_the_client_sends_its_offer_before_sync_state() {
    let mut world = World::new();
    world.join_default("alice");
    let next = world.adopt("alice", parameters(true));
    world.send_request(next, ClientMessage::Offer(offer(3)));
    let mut state = sync_state(&[]);
    // Swap offer and answer in the `SyncState`, as LiveKit's Go SDK does.
    let ours = state.offer.as_mut().expect("present");
    ours.sdp = "v=0\r\na=ice-lite\r\n".into();
    world.send_request(next, ClientMessage::SyncState(state));
    let media = world.clients[next].take_media();
    let [
        media::Command::CreatePeers {
            restore: Some(restore),
            ..
        },
        media::Command::Offer { id: 3, .. },
    ] = &media[..]
    else {
        panic!("unexpected: {media:?}");
    };
    assert_eq!(restore.channels.len(), 2);
    let (offer, answer) = restore.descriptions.as_ref().expect("present");
    assert_eq!(offer, "v=0 answer");
    assert!(answer.contains("ice-lite"));
}

/// Builds a reliable message from another participant. Its payload is its sequence number.
fn data_from(from: &ParticipantSid, sequence: u32) -> Arc<DataOut> {
    Arc::new(DataOut {
        from: from.clone(),
        from_identity: "bob".into(),
        sequence,
        ..DataOut::new(Channel::Reliable, 2, vec![sequence as u8].into())
    })
}

/// Reports `last_seq` for sender `from` in a `SyncState`, then opens the reliable channel.
fn sync_and_open(world: &mut World, client_id: usize, from: &ParticipantSid, last_seq: u32) {
    let state = proto::SyncState {
        datachannel_receive_states: vec![proto::DataChannelReceiveState {
            publisher_sid: from.to_string(),
            last_seq,
        }],
        ..sync_state(&[])
    };
    world.send_request(client_id, ClientMessage::SyncState(state));
    let target = Target::Publisher;
    let channel = Channel::Reliable;
    world.media(client_id, media::Event::ChannelOpen { target, channel });
}

/// Returns the payloads delivered to a client since the last call.
fn delivered(world: &mut World, client_id: usize) -> Vec<u8> {
    let sent = world.clients[client_id].host.sent.drain(..);
    sent.map(|(_, payload)| payload[0]).collect()
}

/// Starts a takeover of alice. Returns the test fixture, the new session's index and bob's sid.
fn begin_takeover_of_alice() -> (World, usize, ParticipantSid) {
    let mut world = World::new();
    world.join_default("alice");
    let bob = world.join_default("bob");
    let from = world.clients[bob].session.sid().clone();
    let next = world.begin_adopt("alice", parameters(true));
    world.run();
    (world, next, from)
}

#[test]
fn takeover_buffers_data_messages_until_the_client_sends_sync_state() {
    let (mut world, next, from) = begin_takeover_of_alice();
    let message = |sequence: u32| data_from(&from, sequence);
    // Deliver message 3 first, and then messages 1 to 3 as replayed by bob's node.
    for sequence in [3, 1, 2, 3] {
        world.receive_data(next, &message(sequence));
    }
    world.input(next, Input::Claimed(Box::default()));
    world.receive_data(next, &message(4));
    assert!(delivered(&mut world, next).is_empty());
    sync_and_open(&mut world, next, &from, 1);
    assert_eq!(delivered(&mut world, next), [2, 3, 4]);
    // New messages (7, 8) arrive before the older messages that another node replays.
    let sent = |world: &mut World| delivered(world, next);
    for sequence in [7, 8, 5, 5] {
        world.receive_data(next, &message(sequence));
    }
    assert_eq!(sent(&mut world), [5]);
    world.receive_data(next, &message(6));
    assert_eq!(sent(&mut world), [6, 7, 8]);
    // Skip 9 and 10, as if they were addressed to other participants. The session delivers 11 and
    // 12 when it stops waiting for the gap to fill.
    for sequence in [12, 11] {
        world.receive_data(next, &message(sequence));
    }
    assert!(sent(&mut world).is_empty());
    world.advance(Duration::from_secs(1));
    assert_eq!(sent(&mut world), [11, 12]);
    world.receive_data(next, &message(20));
    assert_eq!(sent(&mut world), [20], "reordering has ended");
}

#[test]
fn new_home_buffers_data_after_a_sequence_gap_until_other_nodes_finish_resending() {
    for answers in [true, false] {
        let (mut world, next, from) = begin_takeover_of_alice();
        world.clients[next]
            .port
            .reader
            .set_awaits_replay(world.now, true);
        world.input(next, Input::Claimed(Box::default()));
        sync_and_open(&mut world, next, &from, 1);
        for sequence in [3, 5] {
            world.receive_data(next, &data_from(&from, sequence));
        }
        world.advance(Duration::from_secs(4));
        world.receive_data(next, &data_from(&from, 2));
        assert_eq!(delivered(&mut world, next), [2, 3]);
        if answers {
            world.clients[next]
                .port
                .reader
                .set_awaits_replay(world.now, false);
        }
        world.advance(Duration::from_millis(if answers { 1 } else { 1_000 }));
        assert_eq!(delivered(&mut world, next), [5], "4 was meant for others");
    }
}

#[test]
fn resuming_client_gets_no_duplicate_data_messages_even_from_a_sender_that_has_left() {
    let mut world = World::new();
    world.join_default("alice");
    let next = world.begin_adopt("alice", parameters(true));
    world.run();
    world.input(next, Input::Claimed(Box::default()));
    let left = ParticipantSid("PA_left".into());
    for sequence in 1..=3 {
        world.receive_data(next, &data_from(&left, sequence));
    }
    sync_and_open(&mut world, next, &left, 2);
    assert_eq!(delivered(&mut world, next), [3]);
}

#[test]
fn calls_of_the_server_api_through_different_nodes_are_replayed_in_their_order() {
    let (mut world, next, from) = begin_takeover_of_alice();
    world.input(next, Input::Claimed(Box::default()));
    sync_and_open(&mut world, next, &from, 0);
    for (origin, sequence, time) in [
        ("B", 1, 2),
        ("B", 2, 4),
        ("A", 1, 1),
        ("A", 2, 3),
        ("B", 1, 2),
    ] {
        let origin = origin.into();
        let message = DataOut {
            sequence,
            counter: Some(crate::data::Counter { origin, time }),
            ..DataOut::new(Channel::Reliable, 2, vec![time as u8].into())
        };
        world.receive_data(next, &Arc::new(message));
    }
    world.advance(Duration::from_secs(1));
    assert_eq!(delivered(&mut world, next), [1, 2, 3, 4]);
}

#[test]
fn moved_client_joins_again_if_a_message_that_it_lacks_did_not_fit() {
    for (last_seq, is_overrun) in [(0, true), (50, false)] {
        let (mut world, next, from) = begin_takeover_of_alice();
        let payload = Bytes::from(vec![0; 200_000]);
        for sequence in 1..=100 {
            let message = DataOut {
                payload: payload.clone(),
                ..(*data_from(&from, sequence)).clone()
            };
            world.receive_data(next, &Arc::new(message));
        }
        world.input(next, Input::Claimed(Box::default()));
        sync_and_open(&mut world, next, &from, last_seq);
        assert_eq!(world.clients[next].host.is_overrun, is_overrun);
        assert_eq!(
            delivered(&mut world, next).len(),
            if is_overrun { 0 } else { 50 }
        );
    }
}

#[test]
fn takeover_with_a_stale_epoch_retries_with_the_current_one() {
    let mut world = World::new();
    world.join_default("alice");
    let before = world.room().participants[&Identity::from("alice")].clone();
    let next = world.begin_adopt("alice", parameters(true));
    assert!(
        !world.clients[next]
            .session
            .yields_to(Epoch(before.epoch.0 + 1))
    );
    // Apply a competing `Rehome` first, which makes this takeover's epoch stale.
    world.command(Command::Rehome {
        moves: vec![Rehome {
            room: "room".into(),
            identity: "alice".into(),
            sid: before.sid.clone(),
            epoch: before.epoch,
            home: NodeId(1),
        }],
    });
    let claimed = world.clients[next].claimed.expect("the retry succeeds");
    let present = &world.room().participants[&Identity::from("alice")];
    assert_eq!((present.home, present.epoch), (NodeId(2), claimed));
    let replaced = world.clients[next].replaced.expect("it saw the move");
    assert!(before.epoch < replaced && replaced < claimed);
    // The competitor's claim may arrive only now.
    let session = &world.clients[next].session;
    assert!(!session.yields_to(replaced) && session.yields_to(Epoch(claimed.0 + 1)));
}

#[test]
fn takeover_claim_contains_the_epoch_of_the_previous_home() {
    let mut world = World::new();
    let former = world.join_default("alice");
    let served_at = world.clients[former].session.epoch();
    assert!(served_at.is_some());
    let next = world.adopt("alice", parameters(true));
    assert_eq!(world.clients[former].session.epoch(), None, "it has ended");
    assert_eq!(world.clients[former].session.last_epoch(), served_at);
    assert_eq!(world.clients[next].replaced, served_at);
}

fn assert_published_under(now: Epoch, sid: &TrackSid, media: &[media::Command]) {
    assert!(
        media.iter().any(|command| matches!(
            command,
            media::Command::Publish { track, epoch } if track.sid == *sid && *epoch == now
        )),
        "other nodes would refuse the track: {media:?}"
    );
}

#[test]
fn published_tracks_get_their_publishers_new_epoch_even_if_its_home_is_unchanged() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let camera = world.publish(alice, camera());
    let next = world.adopt("alice", parameters(true));
    world.send_request(next, ClientMessage::SyncState(sync_state(&[&camera])));
    world.clients[next].take_media();
    let present = world.room().participants[&Identity::from("alice")].clone();
    let moves = vec![Rehome {
        room: "room".into(),
        identity: "alice".into(),
        sid: present.sid.clone(),
        epoch: present.epoch,
        home: NodeId(2),
    }];
    world.command(Command::Rehome { moves });
    let now = world.room().participants[&Identity::from("alice")].epoch;
    assert!(now > present.epoch);
    let media = world.clients[next].take_media();
    assert_published_under(now, &camera, &media);
}

#[test]
fn session_republishes_its_tracks_when_a_room_snapshot_shows_that_its_epoch_increased() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let camera = world.publish(alice, camera());
    world.clients[alice].take_media();
    let mut room = (**world.room()).clone();
    room.version = Version(room.version.0 + 1);
    let mut own = (*room.participants[&Identity::from("alice")]).clone();
    own.epoch = Epoch(own.epoch.0 + 1);
    let now = own.epoch;
    room.participants.insert(own.into());
    let room = std::sync::Arc::new(room);
    world.input(alice, Input::Snapshot { room: Some(&room) });
    let media = world.clients[alice].take_media();
    assert_published_under(now, &camera, &media);
}

#[test]
fn participant_removed_during_takeover_is_disconnected() {
    let mut world = World::new();
    world.join_default("alice");
    world.join_default("bob");
    let next = world.begin_adopt("alice", parameters(true));
    world.command(remove("alice"));
    let sent = leave(&world, next).expect("a leave request");
    assert_eq!(sent.action, Action::Disconnect as i32);
    assert_eq!(
        sent.reason,
        proto::DisconnectReason::ParticipantRemoved as i32
    );
    assert!(matches!(
        world.clients[next].closed.last(),
        Some(Close::Session { .. })
    ));
    assert_eq!(world.room().participants.len(), 1);
}

#[test]
fn takeover_that_fails_without_a_quorum_can_be_retried() {
    let mut world = World::new();
    world.join_default("alice");
    world.no_quorum = true;
    let next = world.begin_adopt("alice", parameters(true));
    world.run();
    world.advance(Duration::from_secs(3));
    assert!(world.clients[next].closed.is_empty(), "still retrying");
    world.input(next, Input::SignalClosed);
    assert!(matches!(
        world.clients[next].closed.last(),
        Some(Close::Session { .. })
    ));
    world.no_quorum = false;
    world.advance(Duration::from_secs(1));
    assert_eq!(home(&world, "alice"), NodeId(1));
    world.adopt("alice", parameters(true));
    assert_eq!(home(&world, "alice"), NodeId(2));
}

#[test]
fn track_settings_survive_a_takeover() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    let track = world.publish(bob, camera());
    let snapshot = |session: &mut Session| {
        let changed = session.take_snapshot_changed();
        changed.then(|| session.snapshot().expect("it is in the room"))
    };
    assert!(snapshot(&mut world.clients[alice].session).is_none());
    world.send_request(
        alice,
        ClientMessage::TrackSetting(proto::UpdateTrackSettings {
            track_sids: vec![track.to_string()],
            quality: proto::VideoQuality::Low as i32,
            ..proto::UpdateTrackSettings::default()
        }),
    );
    let kept = snapshot(&mut world.clients[alice].session).expect("changed");
    assert!(snapshot(&mut world.clients[alice].session).is_none());
    let next = world.begin_adopt("alice", parameters(true));
    world.run();
    let claimed = Claimed {
        snapshot: Some(kept.clone()),
        ..Claimed::default()
    };
    world.input(next, Input::Claimed(Box::new(claimed)));
    world.send_request(next, ClientMessage::SyncState(sync_state(&[])));
    let media = world.clients[next].take_media();
    assert!(
        media.iter().any(|command| matches!(command,
            media::Command::Subscribe { settings, .. } if settings.quality == Quality::Low)),
        "unexpected: {media:?}"
    );
    assert_eq!(
        snapshot(&mut world.clients[next].session),
        Some(kept),
        "available for the next takeover"
    );
}

#[test]
fn drain_disconnects_rust_based_sdks_without_a_leave_request() {
    let mut world = World::new();
    let mut python = parameters(true);
    python.client.sdk = proto::client_info::Sdk::Python as i32;
    let alice = world.join(claims("alice"), python);
    world.input(alice, Input::Drain);
    assert_eq!(leave(&world, alice), None);
    assert_eq!(world.clients[alice].closed, [Close::Signal]);
    world.input(alice, Input::SignalClosed);
    world.advance(Duration::from_secs(2));
    assert_eq!(home(&world, "alice"), NodeId(1));
}

#[test]
fn draining_node_delays_moving_a_client_that_has_just_resumed() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    world.input(alice, Input::SignalClosed);
    world.resume(alice, parameters(true));
    world.clients[alice].take();
    world.advance(Duration::from_secs(2));
    world.input(alice, Input::Drain);
    assert_eq!(leave(&world, alice), None);
    world.advance(Duration::from_secs(2));
    assert_eq!(leave(&world, alice), None);
    world.advance(Duration::from_secs(1));
    let sent = leave(&world, alice).expect("told to resume");
    assert_eq!(sent.action, Action::Resume as i32);
}

#[test]
fn draining_node_serves_a_session_until_another_node_takes_over() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    world.clients[bob].take();
    world.input(alice, Input::Drain);
    let sent = leave(&world, alice).expect("told to resume");
    assert_eq!(sent.action, Action::Resume as i32);
    assert_eq!(world.clients[alice].closed, [Close::Graceful]);
    world.input(alice, Input::SignalClosed);
    world.advance(Duration::from_secs(2));
    assert_eq!(home(&world, "alice"), NodeId(1));
    world.adopt("alice", parameters(true));
    assert_eq!(home(&world, "alice"), NodeId(2));
    assert!(matches!(
        world.clients[alice].closed.last(),
        Some(Close::Session { .. })
    ));
    assert!(world.clients[bob].take().is_empty(), "bob gets no update");
}

/// Returns the commands that suspended (true) or resumed (false) a client's media since the last
/// call.
fn suspended(world: &mut World, client_id: usize) -> Vec<bool> {
    let commands = world.clients[client_id].media.drain(..);
    let suspended = commands.filter_map(|command| match command {
        media::Command::SetSuspended { suspended } => Some(suspended),
        _ => None,
    });
    suspended.collect()
}

#[test]
fn draining_node_with_an_expired_lease_sends_media_only_while_signaling_is_connected() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    world.clients[bob].take();
    world.input(alice, Input::LeaseExpired);
    world.input(alice, Input::Drain);
    let sent = leave(&world, alice).expect("told to resume");
    assert_eq!(sent.action, Action::Resume as i32);
    // Check that the graceful close suspends media, although the session receives no
    // `SignalClosed`.
    assert_eq!(world.clients[alice].closed, [Close::Graceful]);
    assert_eq!(suspended(&mut world, alice), [true]);
    // Check that media continues when the client resumes on the draining node.
    world.resume(alice, parameters(true));
    assert_eq!(suspended(&mut world, alice), [false]);
    // Check that a disconnect suspends media again, because the client may now resume on another
    // node.
    world.input(alice, Input::SignalClosed);
    assert_eq!(suspended(&mut world, alice), [true]);
    world.adopt("alice", parameters(true));
    assert_eq!(home(&world, "alice"), NodeId(2));
    assert!(world.clients[bob].take().is_empty(), "bob gets no update");
}

#[test]
fn node_with_an_expired_lease_stops_sending_media_to_a_client_whose_websocket_is_closed() {
    const NOTHING: [bool; 0] = [];
    let mut world = World::new();
    let alice = world.join_default("alice");
    world.input(alice, Input::LeaseExpired);
    assert_eq!(suspended(&mut world, alice), NOTHING, "still connected");
    world.input(alice, Input::SignalClosed);
    assert_eq!(suspended(&mut world, alice), [true]);
    world.resume(alice, parameters(true));
    assert_eq!(
        suspended(&mut world, alice),
        [false],
        "resumed on this node"
    );
    world.input(alice, Input::SignalClosed);
    world.input(alice, Input::LeaseExpired);
    assert_eq!(suspended(&mut world, alice), [true], "once");
    // Check that media continues after the node's lease is renewed, even while the client is
    // disconnected.
    world.input(alice, Input::LeaseRenewed);
    assert_eq!(suspended(&mut world, alice), [false]);
    world.resume(alice, parameters(true));
    world.input(alice, Input::SignalClosed);
    assert_eq!(suspended(&mut world, alice), NOTHING);
}

#[test]
fn takeover_requires_matching_identity_sid_and_room() {
    let mut world = World::new();
    world.join_default("alice");
    let participant = world.room().participants[&Identity::from("alice")].clone();
    let asks = |sid: Option<&str>| crate::connect::Reconnect {
        sid: sid.map(|sid| ParticipantSid(sid.into())),
        reason: 0,
    };
    let may = |identity: &str, sid, room: &str| {
        crate::session::may_adopt(&claims(identity), &asks(sid), &room.into(), &participant)
    };
    assert!(may("alice", None, "room"));
    assert!(may("alice", Some(participant.sid.as_str()), "room"));
    assert!(!may("alice", Some("PA_other"), "room"));
    assert!(!may("bob", None, "room"));
    assert!(!may("alice", None, "another room"));
}

/// After a process pause, the previous home may still propose commands for a participant that
/// another node has taken over.
#[test]
fn state_machine_rejects_commands_from_a_participants_previous_home() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let track = world.publish(alice, camera());
    let session = &world.clients[alice].session;
    let room = session.room().clone();
    let identity = session.identity().clone();
    let unpublish = Command::UnpublishTrack {
        room: room.clone(),
        identity: identity.clone(),
        track,
    };
    let leave = Command::Leave {
        room: room.clone(),
        identity: identity.clone(),
        sid: Some(session.sid().clone()),
        reason: LeaveReason::ClientInitiated,
        revoke_before: None,
        epoch: None,
    };
    let here = world.state.clone();
    let origin = session.origin();
    let comes_late = |command, state: &State| state.check_origin(&origin, command).is_err();
    assert!(!comes_late(&unpublish, &here));
    let present = &here.rooms[&room].participants[&identity];
    world.command(Command::Rehome {
        moves: vec![Rehome {
            room,
            identity,
            sid: present.sid.clone(),
            epoch: present.epoch,
            home: NodeId(2),
        }],
    });
    assert!(comes_late(&unpublish, &world.state));
    assert!(!comes_late(&leave, &world.state), "a leave names its sid");
    assert!(
        !comes_late(&unpublish, &State::default()),
        "an absent participant passes the check"
    );
}

#[test]
fn takeover_preserves_whether_data_channels_are_prenegotiated() {
    let of_18 = || {
        let mut parameters = parameters(true);
        parameters.client.protocol = 18;
        parameters
    };
    for (id, expected) in [(100, true), (1, false)] {
        let mut world = World::new();
        let alice = world.join(claims("alice"), of_18());
        assert!(matches!(
            world.clients[alice].take_media()[..],
            [media::Command::CreatePeers {
                negotiated_channels: true,
                ..
            }]
        ));
        let next = world.adopt("alice", of_18());
        let mut state = sync_state(&[]);
        state.data_channels.truncate(1);
        state.data_channels[0].id = id;
        world.send_request(next, ClientMessage::SyncState(state));
        let media = world.clients[next].take_media();
        assert!(
            matches!(&media[..], [
                media::Command::CreatePeers { negotiated_channels, .. },
            ] if *negotiated_channels == expected),
            "{id}: {media:?}"
        );
    }
}

#[test]
fn node_with_an_expired_lease_sends_media_to_a_forwarded_client_until_that_client_closes_its_socket()
 {
    for (input, is_suspended) in [(Input::ForwarderLost, false), (Input::SignalClosed, true)] {
        let mut world = World::new();
        let mut forwarded = parameters(true);
        forwarded.forwarder = Some(NodeId(3));
        let alice = world.join(claims("alice"), forwarded);
        world.input(alice, Input::LeaseExpired);
        assert!(suspended(&mut world, alice).is_empty());
        world.input(alice, input);
        assert_eq!(suspended(&mut world, alice) == [true], is_suspended);
    }
}

#[test]
fn settled_session_buffers_data_while_a_senders_previous_home_may_have_older_messages() {
    let (mut world, next, from) = begin_takeover_of_alice();
    world.input(next, Input::Claimed(Box::default()));
    sync_and_open(&mut world, next, &from, 1);
    world.advance(Duration::from_secs(6));
    world.clients[next]
        .port
        .reader
        .set_awaits_replay(world.now, true);
    for sequence in [3, 2] {
        world.receive_data(next, &data_from(&from, sequence));
        world.advance(Duration::from_secs(1));
    }
    assert_eq!(delivered(&mut world, next), [2, 3]);
}
