//! Tests of signal resumes, media failures and moves to another node.

use super::*;
use crate::connect::Reconnect;
use flotilla_model::command::Rehome;
use flotilla_model::id::{Identity, NodeId};

fn reconnect(world: &World, client_id: usize) -> Reconnect {
    Reconnect {
        sid: Some(world.clients[client_id].session.sid().clone()),
        reason: 0,
    }
}

#[test]
fn resuming_client_receives_the_reconnect_response_before_the_current_room_state() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    let carol = world.join_default("carol");
    let track = world.publish(bob, microphone());
    world.input(alice, Input::SignalClosed);
    world.clients[alice].take();
    world.send_request(carol, ClientMessage::Leave(proto::LeaveRequest::default()));
    world.join_default("dave");
    assert!(
        world.clients[alice].take().is_empty(),
        "no responses while disconnected"
    );
    assert!(
        world.clients[alice]
            .session
            .is_resumable_by(&claims("alice"), &reconnect(&world, alice))
    );
    assert!(
        !world.clients[alice]
            .session
            .is_resumable_by(&claims("bob"), &reconnect(&world, alice))
    );
    assert!(
        !world.clients[alice]
            .session
            .is_resumable_by(&claims("alice"), &reconnect(&world, bob))
    );
    world.resume(alice, parameters(true));
    let replies = world.clients[alice].take();
    assert!(matches!(&replies[0], Message::Reconnect(reconnect)
        if reconnect.server_info.is_some() && reconnect.last_message_seq == 0));
    assert!(matches!(replies[1], Message::SpeakersChanged(_)));
    let Message::Update(update) = &replies[2] else {
        panic!("expected a participant update, got {:?}", replies[2]);
    };
    let mut states: Vec<_> = update
        .participants
        .iter()
        .map(|p| (p.identity.as_str(), p.state))
        .collect();
    states.sort_unstable();
    assert_eq!(
        states,
        [("alice", 1), ("bob", 1), ("carol", 3), ("dave", 1)]
    );
    assert!(matches!(replies[3], Message::RoomUpdate(_)));
    // Advance past the resume timeout, to check that the resume cancelled it and the track remains.
    world.advance(Duration::from_secs(60));
    assert!(world.clients[alice].closed.is_empty());
    assert!(world.room().track(&track).is_some());
}

#[test]
fn participant_leaves_after_the_resume_timeout() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let target = Target::Publisher;
    world.media(alice, media::Event::Connected { target });
    world.input(alice, Input::SignalClosed);
    world.advance(Duration::from_secs(19));
    assert_eq!(world.room().participants.len(), 1);
    world.advance(Duration::from_secs(1));
    assert!(world.room().participants.is_empty());
    let reason = LeaveReason::SignalClose;
    assert_eq!(world.clients[alice].closed, [Close::Session { reason }]);
}

#[test]
fn resume_timeout_is_shorter_if_media_never_connected() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    world.input(alice, Input::SignalClosed);
    world.advance(Duration::from_secs(4));
    assert_eq!(world.room().participants.len(), 1, "it may still resume");
    world.advance(Duration::from_secs(1));
    assert!(world.room().participants.is_empty());
}

#[test]
fn participant_leaves_one_second_after_its_signal_and_media_connections_close() {
    for media_first in [true, false] {
        let mut world = World::new();
        let alice = world.join_default("alice");
        let target = Target::Publisher;
        world.media(alice, media::Event::Connected { target });
        let closed = media::Event::Closed { target };
        if media_first {
            world.media(alice, closed);
            world.advance(Duration::from_secs(60));
            assert_eq!(world.room().participants.len(), 1, "signal is still open");
            world.input(alice, Input::SignalClosed);
        } else {
            world.input(alice, Input::SignalClosed);
            world.media(alice, closed);
        }
        assert_eq!(world.room().participants.len(), 1, "it may rejoin");
        world.advance(Duration::from_secs(1));
        assert!(world.room().participants.is_empty());
    }
}

#[test]
fn client_whose_peer_connection_fails_is_told_to_resume_and_has_five_seconds_to_do_so() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let target = Target::Publisher;
    world.media(
        alice,
        media::Event::Failed {
            target,
            reason: "consent",
        },
    );
    let sent = leave(&world, alice).expect("told to resume");
    assert_eq!(sent.action, Action::Resume as i32);
    assert!(!sent.can_reconnect);
    assert_eq!(world.clients[alice].closed, [Close::Graceful]);
    world.input(alice, Input::SignalClosed);
    world.advance(Duration::from_secs(4));
    world.resume(alice, parameters(true));
    world.media(alice, media::Event::Connected { target });
    world.advance(Duration::from_secs(60));
    assert_eq!(world.room().participants.len(), 1);
    world.media(
        alice,
        media::Event::Failed {
            target,
            reason: "consent",
        },
    );
    world.advance(Duration::from_secs(5));
    assert!(world.room().participants.is_empty());
    let reason = LeaveReason::MediaFailure;
    assert_eq!(
        world.clients[alice].closed.last(),
        Some(&Close::Session { reason })
    );
}

#[test]
fn server_closes_the_signal_connection_to_make_a_protocol_12_client_resume() {
    let mut world = World::new();
    let mut old = parameters(false);
    old.client.protocol = 12;
    let alice = world.join(claims("alice"), old);
    let target = Target::Subscriber;
    world.media(
        alice,
        media::Event::Failed {
            target,
            reason: "consent",
        },
    );
    assert!(leave(&world, alice).is_none());
    assert_eq!(world.clients[alice].closed, [Close::Signal]);
}

#[test]
fn sync_state_restores_subscriptions_and_rejects_unknown_tracks() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    let wanted = world.publish(alice, camera());
    let unwanted = world.publish(alice, microphone());
    world.input(bob, Input::SignalClosed);
    world.resume(bob, parameters(true));
    world.clients[bob].take_media();
    let state = proto::SyncState {
        subscription: Some(proto::UpdateSubscription {
            track_sids: vec![unwanted.to_string()],
            subscribe: false,
            participant_tracks: Vec::new(),
        }),
        track_sids_disabled: vec![wanted.to_string()],
        datachannel_receive_states: vec![proto::DataChannelReceiveState {
            publisher_sid: world.clients[alice].session.sid().to_string(),
            last_seq: 5,
        }],
        ..proto::SyncState::default()
    };
    world.send_request(bob, ClientMessage::SyncState(state));
    let media = world.clients[bob].take_media();
    let [
        media::Command::SetSettings { track, settings },
        media::Command::Unsubscribe { track: gone },
    ] = &media[..]
    else {
        panic!("unexpected: {media:?}");
    };
    assert_eq!((track, settings.enabled, gone), (&wanted, false, &unwanted));

    let published = |sid: &TrackSid| proto::SyncState {
        publish_tracks: vec![proto::TrackPublishedResponse {
            cid: "cam".into(),
            track: Some(proto::TrackInfo {
                sid: sid.to_string(),
                ..proto::TrackInfo::default()
            }),
        }],
        ..proto::SyncState::default()
    };
    world.send_request(alice, ClientMessage::SyncState(published(&wanted)));
    assert!(leave(&world, alice).is_none());
    world.send_request(
        alice,
        ClientMessage::SyncState(published(&TrackSid::from("TR_stranger"))),
    );
    let sent = leave(&world, alice).expect("told to start over");
    assert_eq!(sent.reason, proto::DisconnectReason::StateMismatch as i32);
    assert_eq!(sent.action, Action::Reconnect as i32);
}

#[test]
fn session_resume_restarts_ice_for_a_client_with_two_peer_connections() {
    let mut world = World::new();
    let alice = world.join(claims("alice"), parameters(false));
    world.clients[alice].take_media();
    world.input(alice, Input::SignalClosed);
    world.resume(alice, parameters(false));
    assert!(matches!(
        world.clients[alice].take_media()[..],
        [media::Command::RestartIce]
    ));
}

#[test]
fn client_is_told_to_resume_and_stays_in_the_room_when_moved_to_another_node() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    world.clients[bob].take();
    let participant = world
        .room()
        .participants
        .get(&Identity::from("alice"))
        .cloned();
    let participant = participant.expect("in the room");
    world.command(Command::Rehome {
        moves: vec![Rehome {
            room: "room".into(),
            identity: "alice".into(),
            sid: participant.sid.clone(),
            epoch: participant.epoch,
            home: NodeId(2),
        }],
    });
    assert_eq!(
        leave(&world, alice).map(|l| l.action),
        Some(Action::Resume as i32)
    );
    assert!(matches!(
        world.clients[alice].closed[..],
        [Close::Graceful, Close::Session { .. }]
    ));
    assert_eq!(world.room().participants.len(), 2);
    assert!(world.clients[bob].take_updates().is_empty());
}

#[test]
fn resume_of_an_unknown_session_forces_a_full_reconnect() {
    let refusal = crate::session::resume_refusal();
    let Some(Message::Leave(leave)) = refusal.message else {
        panic!("a leave");
    };
    assert_eq!(leave.reason, proto::DisconnectReason::StateMismatch as i32);
    assert_eq!(leave.action, Action::Reconnect as i32);
}

#[test]
fn resume_resends_a_lost_track_published_response() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    world.clients[alice].connected = false;
    let now = world.now;
    let request = proto::SignalRequest {
        message: Some(ClientMessage::AddTrack(microphone())),
    };
    let session = &mut world.clients[alice].session;
    session.handle(now, Input::Request(Box::new(request)));
    session.handle(now, Input::SignalClosed);
    world.run();
    world.clients[alice].take();
    world.resume(alice, parameters(true));
    let replies = world.clients[alice].take();
    assert!(
        replies
            .iter()
            .any(|reply| matches!(reply, Message::TrackPublished(published)
        if published.cid == "mic"))
    );
}

#[test]
fn media_engine_restart_makes_the_client_resume_without_leaving_the_room() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    let before = world.room().participants[&Identity::from("alice")].clone();
    world.clients[bob].take();
    world.media(alice, media::Event::Restarted);
    let sent = leave(&world, alice).expect("asked to resume");
    assert_eq!(sent.action, Action::Resume as i32);
    assert!(matches!(
        world.clients[alice].closed.last(),
        Some(Close::Session { .. })
    ));
    // Resume the client through a takeover by node 2.
    let again = world.adopt("alice", parameters(true));
    let replies = world.clients[again].take();
    assert!(matches!(replies.first(), Some(Message::Reconnect(_))));
    let after = &world.room().participants[&Identity::from("alice")];
    assert_eq!(after.sid, before.sid);
    assert!(after.epoch > before.epoch);
    let seen = world.clients[bob].take();
    assert!(
        !seen
            .iter()
            .any(|message| matches!(message, Message::Update(_))),
        "{seen:?}"
    );
}

#[test]
fn client_must_fully_reconnect_if_its_peer_connections_or_a_reliable_message_are_lost() {
    for event in [media::Event::Lost, media::Event::DataOverrun] {
        let mut world = World::new();
        let alice = world.join_default("alice");
        world.media(alice, event);
        let sent = leave(&world, alice).expect("told to start over");
        assert_eq!(sent.action, Action::Reconnect as i32);
        assert!(world.room().participants.is_empty());
    }
}

#[test]
fn resume_on_any_node_repeats_only_a_mute_that_the_client_has_not_confirmed() {
    for (is_takeover, is_confirmed) in [(false, false), (false, true), (true, false), (true, true)]
    {
        let mut world = World::new();
        let mut alice = world.join_default("alice");
        let track = world.publish(alice, microphone());
        let mute = proto::MuteTrackRequest {
            sid: track.to_string(),
            muted: true,
        };
        world.command(Command::SetTrackMuted {
            room: "room".into(),
            identity: "alice".into(),
            track,
            muted: true,
        });
        if is_confirmed {
            world.send_request(alice, ClientMessage::Mute(mute.clone()));
            assert!(world.clients[alice].session.take_snapshot_changed());
        }
        world.clients[alice].take();
        if is_takeover {
            let claimed = crate::session::Claimed {
                snapshot: world.clients[alice].session.snapshot(),
                ..Default::default()
            };
            alice = world.begin_adopt("alice", parameters(true));
            world.run();
            world.input(alice, Input::Claimed(Box::new(claimed)));
        } else {
            world.resume(alice, parameters(true));
        }
        let mute = Message::Mute(mute);
        let position = world.clients[alice]
            .take()
            .iter()
            .position(|reply| *reply == mute);
        assert_eq!(position, (!is_confirmed).then_some(1));
    }
}
