//! Tests of joining with one or two peer connections, and of ending sessions.

use super::*;
use crate::token::{VideoGrant, verify};

fn join_response(replies: &[Message]) -> &proto::JoinResponse {
    match replies.first() {
        Some(Message::Join(join)) => join,
        other => panic!("join comes first, not {other:?}"),
    }
}

#[test]
fn join_response_sets_subscriber_primary_for_a_client_with_two_peer_connections() {
    let mut world = World::new();
    let alice = world.join(claims("alice"), parameters(false));
    let replies = world.clients[alice].take();
    let join = join_response(&replies);
    assert!(join.subscriber_primary && join.fast_publish);
    let info = join.server_info.as_ref().expect("server info");
    assert_eq!((info.protocol, info.edition), (20, 0));
    assert!(!info.version.is_empty() && join.server_version == info.version);
    assert_eq!((join.ping_interval, join.ping_timeout), (5, 15));
    assert_eq!(
        join.room.as_ref().map(|room| room.num_participants),
        Some(1)
    );
    let me = join.participant.as_ref().expect("participant");
    assert_eq!((me.identity.as_str(), me.state), ("alice", 1));
    assert!(
        matches!(&replies[1], Message::RefreshToken(token) if verify(
        token, &world.config.keys, world.wall()).is_ok())
    );
    assert_eq!(replies.len(), 2);
    let media = world.clients[alice].take_media();
    assert!(matches!(
        media[..],
        [media::Command::CreatePeers { single: false, .. }]
    ));

    // The server sends the SDP offer and the client answers. The participant becomes active only
    // when the subscriber connection is established.
    world.media(
        alice,
        media::Event::Offer {
            target: Target::Subscriber,
            id: 77,
            sdp: "v=0".into(),
            mid_to_track: Default::default(),
        },
    );
    let replies = world.clients[alice].take();
    assert!(matches!(&replies[..], [Message::Offer(offer)] if offer.id == 77));
    let answer = proto::SessionDescription {
        r#type: "answer".into(),
        id: 77,
        ..offer(77)
    };
    world.send_request(alice, ClientMessage::Answer(answer));
    let media = world.clients[alice].take_media();
    assert!(matches!(
        media[..],
        [media::Command::Answer {
            target: Target::Subscriber,
            id: 77,
            ..
        }]
    ));
    let state = |world: &World| world.room().participants.values().next().map(|p| p.state);
    let target = Target::Publisher;
    world.media(alice, media::Event::Connected { target });
    assert_eq!(state(&world), Some(ParticipantState::Joined));
    let target = Target::Subscriber;
    world.media(alice, media::Event::Connected { target });
    assert_eq!(state(&world), Some(ParticipantState::Active));
}

#[test]
fn client_publishes_vp8_when_h264_is_disabled_for_its_device() {
    let mut world = World::new();
    let mut parameters = parameters(true);
    parameters.client.browser = "Firefox".into();
    parameters.client.os = "Linux".into();
    let mut request = camera();
    request.simulcast_codecs[0].codec = "h264".into();
    parameters.add_tracks = vec![request];
    let alice = world.join(claims("alice"), parameters);
    let join = join_response(&world.clients[alice].take()).clone();
    let is_h264 = |codec: &proto::Codec| codec.mime == "video/H264";
    assert!(!join.enabled_publish_codecs.iter().any(is_h264));
    let media = world.clients[alice].take_media();
    let [
        media::Command::CreatePeers { quirks, .. },
        media::Command::Publish { track, .. },
        ..,
    ] = &media[..]
    else {
        panic!("unexpected: {media:?}");
    };
    assert!(quirks.no_h264 && quirks.no_red);
    assert_eq!(track.codecs[0].mime, "video/vp8");
}

#[test]
fn sdp_offer_in_a_go_sdk_join_request_reaches_the_media_engine_only_after_a_delay() {
    let mut world = World::new();
    let mut parameters = parameters(true);
    parameters.client.sdk = proto::client_info::Sdk::Go as i32;
    parameters.publisher_offer = Some(offer(1));
    let alice = world.join(claims("alice"), parameters);
    let is_offer = |command: &media::Command| matches!(command, media::Command::Offer { .. });
    assert!(!world.clients[alice].take_media().iter().any(is_offer));
    world.advance(Duration::from_millis(100));
    assert!(world.clients[alice].take_media().iter().any(is_offer));
}

#[test]
fn sdp_offer_and_tracks_in_a_join_request_reach_the_media_engine_immediately() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let track = world.publish(alice, camera());
    let mut parameters = parameters(true);
    parameters.publisher_offer = Some(offer(1));
    parameters.add_tracks = vec![microphone()];
    let bob = world.join(claims("bob"), parameters);
    let media = world.clients[bob].take_media();
    let [
        media::Command::CreatePeers {
            single: true,
            negotiated_channels: false,
            quirks:
                media::Quirks {
                    no_red: false,
                    no_h264: false,
                    no_vp9: false,
                    no_av1: false,
                    forgets_codecs: false,
                    no_packet_trailer: true,
                    needs_ice_checks: false,
                    publisher_is_primary: false,
                    has_no_signalling: false,
                    needs_close_notify: false,
                    needs_dependency_descriptor: false,
                    standby_candidate: None,
                    needs_stable_ssrcs: false,
                    keeps_repeats: false,
                    accepts_false_start: _,
                    needs_short_descriptions: _,
                },
            restore: None,
        },
        media::Command::Publish {
            track: published, ..
        },
        media::Command::Subscribe {
            track: subscribed, ..
        },
        media::Command::Offer {
            target: Target::Publisher,
            id: 1,
            ..
        },
    ] = &media[..]
    else {
        panic!("unexpected: {media:?}");
    };
    assert_eq!(published.codecs[0].cid, "mic");
    assert_eq!(*subscribed, track);
    let replies = world.clients[bob].take();
    let join = join_response(&replies);
    assert!(!join.subscriber_primary && join.fast_publish);
    assert_eq!(join.other_participants.len(), 1);
    assert_eq!(join.other_participants[0].tracks[0].sid, track.as_str());
    assert!(matches!(&replies[2], Message::TrackPublished(published) if published.cid == "mic"));
    world.media(
        bob,
        media::Event::Answer {
            target: Target::Publisher,
            id: 1,
            sdp: "v=0".into(),
            mid_to_track: [("3".to_owned(), track.clone())].into(),
        },
    );
    let replies = world.clients[bob].take();
    assert!(matches!(&replies[..], [Message::Answer(answer)]
        if answer.id == 1 && answer.mid_to_track_id["3"] == track.as_str()));
}

#[test]
fn initial_ice_candidates_are_trickled_to_rust_based_sdks() {
    use proto::client_info::Sdk;
    const HEAD: &str = "v=0\r\nm=audio 0 x 0\r\na=mid:a\r\nm=video 9 x 96\r\na=mid:b\r\n";
    const CANDIDATE: &str = "candidate:1 1 udp 1 192.0.2.1 7882 typ host";
    let whole = format!("{HEAD}a={CANDIDATE}\r\na=end-of-candidates\r\n");
    let replies = |sdk: Sdk| {
        let mut world = World::new();
        let mut parameters = parameters(true);
        parameters.client.sdk = sdk as i32;
        let client_id = world.join(claims("alice"), parameters);
        world.clients[client_id].take();
        for id in [1, 2] {
            let answer = media::Event::Answer {
                target: Target::Publisher,
                id,
                sdp: whole.clone(),
                mid_to_track: [].into(),
            };
            world.media(client_id, answer);
        }
        world.clients[client_id].take()
    };
    let [
        Message::Answer(first),
        Message::Trickle(trickle),
        Message::Answer(second),
    ] = &replies(Sdk::Node)[..]
    else {
        panic!("an answer, its candidate, and the next answer");
    };
    assert_eq!((&*first.sdp, &second.sdp), (HEAD, &whole));
    assert_eq!(
        serde_json::from_str::<serde_json::Value>(&trickle.candidate_init).expect("JSON"),
        serde_json::json!({ "candidate": CANDIDATE, "sdpMid": "b", "sdpMLineIndex": 1 })
    );
    assert!(matches!(&replies(Sdk::Js)[..], [Message::Answer(first), _] if first.sdp == whole));
}

#[test]
fn clients_are_notified_of_joins_and_leaves() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    world.clients[alice].take();
    let bob = world.join_default("bob");
    let updates = world.clients[alice].take_updates();
    assert_eq!(updates.len(), 1);
    assert_eq!((updates[0].identity.as_str(), updates[0].state), ("bob", 1));
    let target = Target::Publisher;
    world.media(bob, media::Event::Connected { target });
    assert_eq!(world.clients[alice].take_updates()[0].state, 2);
    world.send_request(bob, ClientMessage::Leave(proto::LeaveRequest::default()));
    let updates = world.clients[alice].take_updates();
    assert_eq!((updates[0].identity.as_str(), updates[0].state), ("bob", 3));
    assert_eq!(updates[0].disconnect_reason, 1);
    let reason = LeaveReason::ClientInitiated;
    assert_eq!(
        world.clients[bob].closed,
        [Close::Signal, Close::Session { reason }]
    );
    assert_eq!(world.room().participants.len(), 1);
}

#[test]
fn concurrent_joiners_see_each_participant_exactly_once() {
    for outcome_first in [false, true] {
        let mut world = World::new();
        world.outcome_first = outcome_first;
        world.join_default("alice");
        // Both joins are applied before either session receives its result.
        let bob = world.begin_join(claims("bob"), parameters(true));
        let carol = world.begin_join(claims("carol"), parameters(true));
        world.run();
        for (client_id, other) in [(bob, "carol"), (carol, "bob")] {
            let replies = world.clients[client_id].take();
            let joined = join_response(&replies).other_participants.iter();
            let updated = replies.iter().filter_map(|reply| match reply {
                Message::Update(update) => Some(&update.participants),
                _ => None,
            });
            let mut seen: Vec<_> = joined
                .chain(updated.flatten())
                .map(|p| &p.identity)
                .collect();
            seen.sort();
            assert_eq!(seen, ["alice", other]);
        }
    }
}

#[test]
fn hidden_participant_is_not_announced_to_other_clients() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let mut ghost = claims("ghost");
    ghost.video.get_or_insert_default().hidden = true;
    world.clients[alice].take();
    let ghost = world.join(ghost, parameters(true));
    assert!(world.clients[alice].take_updates().is_empty());
    let replies = world.clients[ghost].take();
    assert_eq!(join_response(&replies).other_participants.len(), 1);
    let bob = world.join_default("bob");
    let replies = world.clients[bob].take();
    let others = &join_response(&replies).other_participants;
    assert_eq!(others.len(), 1);
    assert_eq!(others[0].identity, "alice");
}

#[test]
fn duplicate_identity_disconnects_the_older_session() {
    let mut world = World::new();
    let watcher = world.join_default("watcher");
    let old = world.join_default("alice");
    world.clients[watcher].take();
    let new = world.join_default("alice");
    let sent = leave(&world, old).expect("told to leave");
    assert_eq!(
        sent.reason,
        proto::DisconnectReason::DuplicateIdentity as i32
    );
    assert_eq!(sent.action, Action::Disconnect as i32);
    let reason = LeaveReason::DuplicateIdentity;
    assert_eq!(
        world.clients[old].closed.last(),
        Some(&Close::Session { reason })
    );
    assert!(leave(&world, new).is_none());
    // Other participants get a single update, with the same identity and the new sid.
    let updates = world.clients[watcher].take_updates();
    assert_eq!(updates.len(), 1);
    assert_eq!(updates[0].sid, world.clients[new].session.sid().as_str());
}

#[test]
fn participant_removal_and_room_deletion_disconnect_clients() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    world.command(remove("alice"));
    let sent = leave(&world, alice).expect("told to leave");
    assert_eq!(
        sent.reason,
        proto::DisconnectReason::ParticipantRemoved as i32
    );
    assert_eq!(sent.action, Action::Disconnect as i32);
    world.command(Command::DeleteRoom {
        room: "room".into(),
    });
    let sent = leave(&world, bob).expect("told to leave");
    assert_eq!(sent.reason, proto::DisconnectReason::RoomDeleted as i32);
    assert!(
        world
            .clients
            .iter()
            .all(|client_id| client_id.session.deadline().is_none())
    );
}

#[test]
fn join_rejected_by_the_state_machine_returns_an_http_error() {
    let mut world = World::with(crate::config::SessionConfig {
        auto_create: false,
        ..config()
    });
    let alice = world.join_default("alice");
    let refused = world.clients[alice].refused.clone().expect("refused");
    assert_eq!(
        (refused.status, refused.text.as_str()),
        (404, "requested room does not exist")
    );
    assert!(world.clients[alice].replies.is_empty());
    assert!(matches!(
        world.clients[alice].closed[..],
        [Close::Session { .. }]
    ));
}

#[test]
fn join_without_raft_quorum_gets_a_503_and_its_session_closes_once_quorum_returns() {
    let mut world = World::new();
    world.no_quorum = true;
    let alice = world.join_default("alice");
    assert_eq!(
        world.clients[alice].refused.as_ref().map(|e| e.status),
        Some(503)
    );
    assert!(world.clients[alice].closed.is_empty());
    world.no_quorum = false;
    world.advance(Duration::from_secs(2));
    assert!(matches!(
        world.clients[alice].closed[..],
        [Close::Session { .. }]
    ));
}

#[test]
fn join_is_rolled_back_if_the_client_disconnects_before_it_commits() {
    let mut world = World::new();
    let alice = world.begin_join(claims("alice"), parameters(true));
    let now = world.now;
    world.clients[alice]
        .session
        .handle(now, Input::SignalClosed);
    world.run();
    assert!(world.clients[alice].replies.is_empty());
    assert!(world.room().participants.is_empty());
}

#[test]
fn join_creates_the_room_from_the_token_configuration() {
    let mut world = World::new();
    let mut alice = claims("alice");
    alice.room_config = serde_json::from_str(
        r#"{"maxParticipants":3,"departure_timeout":7,"metadata":"m","tags":{"a":"b"},"agents":[{}]}"#,
    )
    .expect("a room configuration");
    world.join(alice, parameters(true));
    let room = world.room();
    assert_eq!(room.options.max_participants, 3);
    assert_eq!(room.options.departure_timeout_ms, 7000);
    assert_eq!(room.options.empty_timeout_ms, 300_000);
    assert_eq!(room.metadata, "m");
}

#[test]
fn token_is_refreshed_before_expiry_and_when_its_claims_change() {
    let mut world = World::new();
    let mut alice = claims("alice");
    alice.exp = Some(world.wall().0 / 1000 + 30);
    let alice = world.join(alice, parameters(true));
    let token = |world: &mut World| {
        let tokens = world.clients[alice]
            .take()
            .into_iter()
            .filter_map(|reply| match reply {
                Message::RefreshToken(token) => Some(token),
                _ => None,
            });
        let tokens: Vec<_> = tokens.collect();
        assert_eq!(tokens.len(), 1);
        verify(&tokens[0], &world.config.keys, world.wall()).expect("valid")
    };
    let first = token(&mut world);
    assert_eq!(first.exp, Some(world.wall().0 / 1000 + 600));
    world.advance(Duration::from_secs(301));
    let second = token(&mut world);
    assert_eq!(second.exp, Some(first.exp.unwrap_or(0) + 300));
    assert_eq!(second.joinable_room(None), Ok("room"));
    let mut permission = second.permission();
    permission.can_publish = false;
    world.command(update(
        "alice",
        ParticipantUpdate {
            metadata: Some("new".into()),
            permission: Some(permission),
            ..ParticipantUpdate::default()
        },
    ));
    let third = token(&mut world);
    assert_eq!(third.metadata, "new");
    assert_eq!(
        third.video.as_ref().and_then(|video| video.can_publish),
        Some(false)
    );
}

#[test]
fn shutdown_asks_clients_to_reconnect_and_refuses_joins() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    world.input(alice, Input::Shutdown);
    let sent = leave(&world, alice).expect("told to leave");
    assert_eq!(sent.action, Action::Reconnect as i32);
    assert!(world.room().participants.is_empty());
    let joining = world.begin_join(claims("bob"), parameters(true));
    let now = world.now;
    world.clients[joining].session.handle(now, Input::Shutdown);
    world.run();
    assert_eq!(
        world.clients[joining].refused.as_ref().map(|e| e.status),
        Some(503)
    );
}

#[test]
fn leave_proposal_is_retried_until_raft_has_a_quorum() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    world.no_quorum = true;
    world.send_request(alice, ClientMessage::Leave(proto::LeaveRequest::default()));
    assert_eq!(world.clients[alice].closed, [Close::Signal]);
    world.advance(Duration::from_secs(30));
    assert_eq!(world.clients[alice].closed, [Close::Signal]);
    world.no_quorum = false;
    world.advance(Duration::from_secs(1));
    assert!(world.room().participants.is_empty());
    assert_eq!(world.clients[alice].closed.len(), 2);
}

#[test]
fn client_updating_its_own_metadata_gets_ok_or_the_reason_for_the_failure() {
    let mut world = World::new();
    let mut new = parameters(true);
    new.client.protocol = 18;
    let alice = world.join(claims("alice"), new.clone());
    let bob = world.join_default("bob");
    let mut mallory = claims("mallory");
    mallory.video = Some(VideoGrant {
        can_update_own_metadata: None,
        ..mallory.video.unwrap_or_default()
    });
    let mallory = world.join(mallory, new);
    let request = |id, metadata: &str| {
        ClientMessage::UpdateMetadata(proto::UpdateParticipantMetadata {
            metadata: metadata.into(),
            attributes: [("mood".to_owned(), "good".to_owned())].into(),
            request_id: id,
            ..proto::UpdateParticipantMetadata::default()
        })
    };
    let answer = |world: &mut World, client_id: usize| {
        let reply = world.clients[client_id]
            .take()
            .into_iter()
            .find_map(|reply| match reply {
                Message::RequestResponse(response) => Some(response),
                _ => None,
            });
        let response = reply.expect("an answer");
        (response.request_id, response.reason())
    };
    world.clients[bob].take();
    world.send_request(alice, request(5, "hello"));
    assert_eq!(answer(&mut world, alice), (5, Reason::Ok));
    let updates = world.clients[bob].take_updates();
    assert_eq!(updates[0].metadata, "hello");
    assert_eq!(updates[0].attributes["mood"], "good");
    world.send_request(mallory, request(6, "hello"));
    assert_eq!(answer(&mut world, mallory), (6, Reason::NotAllowed));
    world.send_request(alice, request(7, &"x".repeat(600 << 10)));
    assert_eq!(answer(&mut world, alice), (7, Reason::LimitExceeded));
    world.no_quorum = true;
    world.send_request(alice, request(8, "later"));
    assert_eq!(answer(&mut world, alice), (8, Reason::UnclassifiedError));
}

#[test]
fn updates_about_non_publishers_are_batched_in_large_rooms() {
    let mut world = World::new();
    world.roster = crate::roster::Roster::new(2);
    let alice = world.join_default("alice");
    world.join_default("bob");
    world.clients[alice].take();
    world.join_default("carol");
    let dave = world.join_default("dave");
    assert!(world.clients[alice].take_updates().is_empty());
    // An update about a publisher is not batched, because it must precede subscriptions to the
    // publisher's tracks.
    world.publish(dave, camera());
    let updates = world.clients[alice].take_updates();
    assert_eq!(updates.len(), 1);
    assert_eq!(updates[0].identity, "dave");
    world.advance(Duration::from_secs(1));
    let updates = world.clients[alice].take_updates();
    assert_eq!(updates[0].identity, "carol");
    assert!(updates[1..].iter().all(|one| one.identity == "dave"));
}

#[test]
fn room_update_is_immediate_for_metadata_but_delayed_for_participant_counts() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let rooms = |world: &mut World| -> Vec<proto::Room> {
        let replies = world.clients[alice].take().into_iter();
        let rooms = replies.filter_map(|reply| match reply {
            Message::RoomUpdate(update) => update.room,
            _ => None,
        });
        rooms.collect()
    };
    world.join_default("bob");
    assert!(rooms(&mut world).is_empty());
    world.advance(Duration::from_secs(5));
    assert_eq!(rooms(&mut world)[0].num_participants, 2);
    world.command(Command::SetRoomMetadata {
        room: "room".into(),
        metadata: "topic".into(),
    });
    assert_eq!(rooms(&mut world)[0].metadata, "topic");
}

#[test]
fn ping_and_ping_req_get_matching_pongs() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    world.clients[alice].take();
    world.advance(Duration::from_millis(1500));
    world.send_request(alice, ClientMessage::Ping(1));
    world.send_request(
        alice,
        ClientMessage::PingReq(proto::Ping {
            timestamp: 42,
            rtt: 3,
        }),
    );
    let replies = world.clients[alice].take();
    let at = world.wall().0 as i64;
    assert_eq!(replies[0], Message::Pong(at));
    let pong = proto::Pong {
        last_ping_timestamp: 42,
        timestamp: at,
    };
    assert_eq!(replies[1], Message::PongResp(pong));
}

#[test]
fn simulate_scenario_request_makes_the_client_an_active_speaker_for_the_given_duration() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    world.clients[alice].take();
    let scenario = Some(proto::simulate_scenario::Scenario::SpeakerUpdate(3));
    world.send_request(
        alice,
        ClientMessage::Simulate(proto::SimulateScenario { scenario }),
    );
    let levels = |world: &mut World| -> Vec<bool> {
        let replies = world.clients[alice].take().into_iter();
        let speakers = replies.filter_map(|reply| match reply {
            Message::SpeakersChanged(changed) => Some(changed.speakers[0].active),
            _ => None,
        });
        speakers.collect()
    };
    assert_eq!(levels(&mut world), [true]);
    world.advance(Duration::from_secs(4));
    assert_eq!(levels(&mut world), [false]);
    let scenario = Some(proto::simulate_scenario::Scenario::SubscriberBandwidth(1));
    world.send_request(
        alice,
        ClientMessage::Simulate(proto::SimulateScenario { scenario }),
    );
    assert!(
        matches!(&world.clients[alice].take()[..], [Message::RequestResponse(response)]
        if response.reason() == Reason::UnsupportedType)
    );
}

#[test]
fn session_with_a_pending_leave_request_closes_once_a_room_snapshot_lacks_its_participant() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    world.join_default("bob");
    world.no_quorum = true;
    world.send_request(alice, ClientMessage::Leave(proto::LeaveRequest::default()));
    let room = std::sync::Arc::clone(world.room());
    world.input(alice, Input::Snapshot { room: Some(&room) });
    assert_eq!(world.clients[alice].closed, [Close::Signal], "still in");
    let mut without = (*room).clone();
    without.participants.remove(&Identity("alice".to_owned()));
    let without = std::sync::Arc::new(without);
    world.input(
        alice,
        Input::Snapshot {
            room: Some(&without),
        },
    );
    assert!(matches!(
        world.clients[alice].closed[..],
        [Close::Signal, Close::Session { .. }]
    ));
}

#[test]
fn shutdown_during_a_join_leaves_no_participant_even_if_the_session_reloads_room_state() {
    let mut world = World::new();
    world.join_default("bob");
    world.no_quorum = true;
    let alice = world.begin_join(claims("alice"), parameters(true));
    let now = world.now;
    world.clients[alice].session.handle(now, Input::Shutdown);
    let room = std::sync::Arc::clone(world.room());
    world.input(alice, Input::Snapshot { room: Some(&room) });
    assert_eq!(world.clients[alice].closed, []);
    world.no_quorum = false;
    world.advance(Duration::from_secs(1));
    assert_eq!(world.room().participants.len(), 1);
    assert_eq!(world.clients[alice].closed.len(), 1);
}
