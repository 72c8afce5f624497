//! Tests of subscription requests, permissions and layer selection.

use super::*;
use flotilla_model::id::{Identity, ParticipantSid, RoomName};

fn subscription(track: &TrackSid, subscribe: bool) -> ClientMessage {
    ClientMessage::Subscription(proto::UpdateSubscription {
        track_sids: vec![track.to_string()],
        subscribe,
        participant_tracks: Vec::new(),
    })
}

fn setting(track: &TrackSid) -> proto::UpdateTrackSettings {
    proto::UpdateTrackSettings {
        track_sids: vec![track.to_string()],
        quality: proto::VideoQuality::High as i32,
        ..proto::UpdateTrackSettings::default()
    }
}

/// Returns the settings last sent to the media engine.
fn settings(world: &mut World, client_id: usize) -> Option<media::Settings> {
    let media = world.clients[client_id].take_media();
    media.into_iter().rev().find_map(|command| match command {
        media::Command::SetSettings { settings, .. }
        | media::Command::Subscribe { settings, .. } => Some(settings),
        _ => None,
    })
}

#[test]
fn client_without_auto_subscribe_receives_only_requested_tracks() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let mut selective = parameters(true);
    selective.auto_subscribe = false;
    let bob = world.join(claims("bob"), selective);
    let track = world.publish(alice, camera());
    world.clients[alice].take();
    world.clients[bob].take();
    assert!(
        !world.clients[bob]
            .take_media()
            .iter()
            .any(|c| matches!(c, media::Command::Subscribe { .. }))
    );
    world.send_request(bob, subscription(&track, true));
    assert!(matches!(
        world.clients[bob].take_media()[..],
        [media::Command::Subscribe { .. }]
    ));
    assert!(world.clients[alice].take().is_empty());
    world.send_request(bob, subscription(&track, false));
    assert!(matches!(
        world.clients[bob].take_media()[..],
        [media::Command::Unsubscribe { .. }]
    ));
    world.clients[bob].take();
    world.send_request(bob, subscription(&TrackSid::from("TR_gone"), true));
    assert!(
        matches!(&world.clients[bob].take()[..], [Message::SubscriptionResponse(response)]
        if response.err == proto::SubscriptionError::SeTrackNotfound as i32)
    );
}

#[test]
fn track_beyond_the_fixed_limit_gets_one_error_and_starts_when_another_ends() {
    let mut config = crate::fixture::config();
    config.limits.subscriptions_max = 1;
    let mut world = World::with(config);
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    let first = world.publish(alice, camera());
    let second = world.publish(alice, microphone());
    world.send_request(bob, subscription(&second, true));
    let errors = world.clients[bob].take().into_iter();
    let errors = errors.filter_map(|message| match message {
        Message::SubscriptionResponse(response) => Some(response.track_sid),
        _ => None,
    });
    assert_eq!(Vec::from_iter(errors), [second.as_str()]);
    world.clients[bob].take_media();
    world.send_request(bob, subscription(&first, false));
    assert!(matches!(&world.clients[bob].take_media()[..],
        [media::Command::Unsubscribe { .. }, media::Command::Subscribe { track, .. }] if *track == second));
}

#[test]
fn clients_are_notified_of_all_tracks_published_in_one_raft_entry() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let mut selective = parameters(true);
    selective.auto_subscribe = false;
    let bob = world.join(claims("bob"), selective);
    world.clients[alice].take();
    world.send_request(alice, ClientMessage::AddTrack(microphone()));
    world.send_request(alice, ClientMessage::AddTrack(camera()));
    let published = world.clients[alice].take();
    let mut sids: Vec<_> = published
        .into_iter()
        .filter_map(|reply| match reply {
            Message::TrackPublished(published) => Some(published.track?.sid),
            _ => None,
        })
        .collect();
    world.clients[bob].take();
    world.commits_paused = true;
    for (sid, (cid, video)) in sids.iter().zip([("mic", false), ("cam", true)]) {
        let track = TrackSid(sid.clone());
        let codecs = described(cid, video);
        world.media(alice, media::Event::TrackDescribed { track, codecs });
    }
    world.commits_paused = false;
    world.run();
    let sent = world.clients[bob].take_updates();
    let last = sent.last().expect("bob is told of the tracks");
    let known: Vec<_> = last.tracks.iter().map(|track| track.sid.clone()).collect();
    sids.sort();
    assert_eq!(known, sids);
}

#[test]
fn clients_are_notified_of_a_track_before_its_publishers_media_connects() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    let track = world.publish(alice, camera());
    // Bob gets the track update before alice's media connects.
    let replies = world.clients[bob].take_updates();
    assert!(
        replies
            .iter()
            .any(|info| info.tracks.iter().any(|t| t.sid == track.as_str()))
    );
    let target = Target::Publisher;
    world.media(alice, media::Event::Connected { target });
    assert_eq!(world.clients[bob].take_updates().len(), 1);
}

#[test]
fn publishers_subscription_permission_restricts_access_to_its_tracks() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    let carol = world.join_default("carol");
    let track = world.publish(alice, camera());
    for client_id in [bob, carol] {
        world.clients[client_id].take();
        world.clients[client_id].take_media();
    }
    let carol_sid = world.clients[carol].session.sid().to_string();
    let permission = proto::SubscriptionPermission {
        all_participants: false,
        track_permissions: vec![proto::TrackPermission {
            participant_sid: carol_sid,
            all_tracks: true,
            ..proto::TrackPermission::default()
        }],
    };
    world.send_request(alice, ClientMessage::SubscriptionPermission(permission));
    let sent = world.clients[bob].take();
    assert!(
        matches!(&sent[..], [Message::SubscriptionPermissionUpdate(update)]
        if !update.allowed && update.track_sid == track.as_str())
    );
    assert!(matches!(
        world.clients[bob].take_media()[..],
        [media::Command::Unsubscribe { .. }]
    ));
    assert!(world.clients[carol].take().is_empty() && world.clients[carol].take_media().is_empty());
    world.send_request(bob, subscription(&track, true));
    assert!(world.clients[bob].take_media().is_empty());
    assert!(matches!(
        &world.clients[bob].take()[..],
        [Message::SubscriptionPermissionUpdate(_)]
    ));
    let all = proto::SubscriptionPermission {
        all_participants: true,
        track_permissions: Vec::new(),
    };
    world.send_request(alice, ClientMessage::SubscriptionPermission(all));
    let sent = world.clients[bob].take();
    assert!(matches!(&sent[..], [Message::SubscriptionPermissionUpdate(update)] if update.allowed));
    assert!(matches!(
        world.clients[bob].take_media()[..],
        [media::Command::Subscribe { .. }]
    ));
}

#[test]
fn subscription_permission_request_listing_too_many_participants_is_rejected() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let track = world.publish(alice, camera());
    world.clients[alice].take();
    let only = |identity: String, track_sids| proto::TrackPermission {
        participant_identity: identity,
        track_sids,
        ..proto::TrackPermission::default()
    };
    let send_request = |world: &mut World, track_permissions| {
        let permission = proto::SubscriptionPermission {
            all_participants: false,
            track_permissions,
        };
        world.send_request(alice, ClientMessage::SubscriptionPermission(permission));
    };
    let sids = vec![track.to_string(), "TR_unknown".to_owned()];
    send_request(&mut world, vec![only("bob".to_owned(), sids)]);
    let allowed = |world: &World| {
        let room = world
            .state
            .rooms
            .get(&RoomName::from("room"))
            .expect("there");
        let alice = room
            .participants
            .get(&Identity::from("alice"))
            .expect("there");
        alice.subscription_permission.allowed.clone()
    };
    let known = allowed(&world);
    let tracks = known.get(&"bob".into()).expect("named").as_ref();
    assert_eq!(
        tracks.expect("not all").len(),
        1,
        "unknown tracks take no room"
    );

    let many = (0..20_000).map(|n| only(format!("participant {n}"), Vec::new()));
    send_request(&mut world, many.collect());
    assert!(
        matches!(&world.clients[alice].take()[..], [Message::RequestResponse(response)]
        if response.reason == proto::request_response::Reason::LimitExceeded as i32)
    );
    assert_eq!(allowed(&world), known);
}

#[test]
fn subscriptions_follow_changes_of_the_subscribe_permission() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    world.publish(alice, camera());
    world.clients[bob].take_media();
    let mut permission = claims("bob").permission();
    permission.can_subscribe = false;
    let change = |permission| ParticipantUpdate {
        permission: Some(permission),
        ..ParticipantUpdate::default()
    };
    world.command(update("bob", change(permission.clone())));
    assert!(matches!(
        world.clients[bob].take_media()[..],
        [media::Command::Unsubscribe { .. }]
    ));
    permission.can_subscribe = true;
    world.command(update("bob", change(permission)));
    assert!(matches!(
        world.clients[bob].take_media()[..],
        [media::Command::Subscribe { .. }]
    ));
}

#[test]
fn requested_video_size_selects_the_simulcast_layer() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    let track = world.publish(alice, camera());
    assert_eq!(
        settings(&mut world, bob).map(|s| s.quality),
        Some(Quality::High)
    );
    for (width, height, quality) in [
        (160, 90, Quality::Low),
        (320, 180, Quality::Low),
        (400, 225, Quality::Medium),
        (640, 400, Quality::Medium),
        (360, 640, Quality::High),
        (1000, 562, Quality::High),
        (3840, 2160, Quality::High),
    ] {
        let setting = proto::UpdateTrackSettings {
            width,
            height,
            ..setting(&track)
        };
        world.send_request(bob, ClientMessage::TrackSetting(setting));
        if let Some(settings) = settings(&mut world, bob) {
            assert_eq!(settings.quality, quality, "{width}x{height}");
        }
    }
    let setting = proto::UpdateTrackSettings {
        disabled: true,
        fps: 10,
        quality: proto::VideoQuality::Low as i32,
        ..setting(&track)
    };
    world.send_request(bob, ClientMessage::TrackSetting(setting));
    let settings = settings(&mut world, bob).expect("told");
    assert_eq!(
        (settings.enabled, settings.quality, settings.fps_max),
        (false, Quality::Low, 10)
    );
}

#[test]
fn adaptive_stream_subscribers_start_at_the_lowest_simulcast_layer() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let mut adaptive = parameters(true);
    adaptive.adaptive_stream = true;
    let bob = world.join(claims("bob"), adaptive);
    world.publish(alice, camera());
    assert_eq!(
        settings(&mut world, bob).map(|s| s.quality),
        Some(Quality::Low)
    );
    world.publish(alice, microphone());
    assert_eq!(
        settings(&mut world, bob).map(|s| s.quality),
        Some(Quality::High)
    );
}

#[test]
fn active_stream_state_is_repeated_until_an_adaptive_subscriber_sends_settings() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let mut adaptive = parameters(true);
    adaptive.adaptive_stream = true;
    let bob = world.join(claims("bob"), adaptive);
    let track = world.publish(alice, camera());
    let updates_within = |world: &mut World, millis| {
        world.advance(Duration::from_millis(millis));
        let replies = world.clients[bob].take().into_iter();
        replies
            .filter(|reply| matches!(reply, Message::StreamStateUpdate(_)))
            .count()
    };
    world.media(
        bob,
        media::Event::SubscriptionStarted {
            track: track.clone(),
        },
    );
    assert_eq!(updates_within(&mut world, 1_500), 2);
    world.send_request(bob, ClientMessage::TrackSetting(setting(&track)));
    assert_eq!(updates_within(&mut world, 3_000), 0);
}

#[test]
fn pause_is_reported_and_its_end_is_repeated_after_a_resume() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    let track = world.publish(alice, camera());
    let states = |world: &mut World| {
        let states = world.clients[bob]
            .take()
            .into_iter()
            .filter_map(|reply| match reply {
                Message::StreamStateUpdate(update) => Some(update.stream_states[0].state()),
                _ => None,
            });
        states.collect::<Vec<_>>()
    };
    let event = |is_paused| media::Event::StreamState {
        track: track.clone(),
        is_paused,
    };
    world.media(bob, event(true));
    assert_eq!(states(&mut world), [proto::StreamState::Paused]);
    world.input(bob, Input::SignalClosed);
    world.media(bob, event(false));
    world.resume(bob, parameters(true));
    assert_eq!(states(&mut world), [proto::StreamState::Active]);
}

#[test]
fn clients_pause_option_overrides_the_configuration() {
    for (allow_pause, option, never_pauses) in [
        (true, None, false),
        (false, None, true),
        (true, Some(false), true),
        (false, Some(true), false),
    ] {
        let config = crate::config::SessionConfig {
            allow_pause,
            ..crate::session::testing::config()
        };
        let mut world = World::with(config);
        let mut parameters = parameters(true);
        parameters.allow_pause = option;
        let alice = world.join_default("alice");
        let bob = world.join(claims("bob"), parameters);
        world.publish(alice, camera());
        assert_eq!(
            settings(&mut world, bob).map(|sent| sent.never_pauses),
            Some(never_pauses)
        );
    }
}

#[test]
fn connection_quality_is_sent_on_change_and_never_lost_without_a_lease() {
    use media::ConnectionQuality as Points;
    use proto::ConnectionQuality::{Excellent, Lost, Poor};
    let mut world = World::new();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    let tracks = [camera(), microphone()].map(|request| world.publish(alice, request));
    let levels = |world: &mut World| {
        let levels = world.clients[bob]
            .take()
            .into_iter()
            .filter_map(|reply| match reply {
                Message::ConnectionQuality(update) => Some(update.updates[0].quality()),
                _ => None,
            });
        levels.collect::<Vec<_>>()
    };
    for quality in [Points::BEST, Points::LOST] {
        for track in &tracks {
            world.media(bob, media::Event::PublisherQuality(track.clone(), quality));
        }
    }
    assert_eq!(levels(&mut world), [Excellent, Lost]);
    world.input(bob, Input::LeaseExpired);
    world.media(
        bob,
        media::Event::ConnectionQuality(media::Target::Publisher, Points::LOST),
    );
    assert_eq!(levels(&mut world), [Poor]);
}

#[test]
fn sound_of_a_shared_screen_makes_no_speaker() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let mut sound = microphone();
    sound.set_source(proto::TrackSource::ScreenShareAudio);
    let track = world.publish(alice, sound);
    world.clients[alice].take();
    world.input(alice, Input::Speakers(&[(track, 0.5)]));
    assert_eq!(world.clients[alice].take(), []);
}

#[test]
fn subscriptions_end_when_the_publisher_leaves() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    world.publish(alice, camera());
    world.publish(alice, microphone());
    world.clients[bob].take_media();
    world.command(remove("alice"));
    let media = world.clients[bob].take_media();
    assert!(matches!(
        media[..],
        [
            media::Command::Unsubscribe { .. },
            media::Command::Unsubscribe { .. }
        ]
    ));
}

#[test]
fn client_receives_a_media_sections_requirement_when_the_sfu_needs_more_m_lines() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    world.clients[alice].take();
    world.media(alice, media::Event::SectionsNeeded { audio: 0, video: 2 });
    let needed = proto::MediaSectionsRequirement {
        num_audios: 0,
        num_videos: 2,
    };
    assert_eq!(
        world.clients[alice].take(),
        [Message::MediaSectionsRequirement(needed)]
    );
}

#[test]
fn speaker_levels_are_quantized_and_sent_to_speaker_and_subscribers() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    let mut deaf = claims("deaf");
    deaf.video.get_or_insert_default().can_subscribe = Some(false);
    let deaf = world.join(deaf, parameters(true));
    let track = world.publish(alice, microphone());
    for client_id in [alice, bob, deaf] {
        world.clients[client_id].take();
    }
    let mut speak = |level: f32| {
        let levels = [(track.clone(), level), (TrackSid::from("TR_gone"), 1.0)];
        for client_id in [alice, bob, deaf] {
            world.input(client_id, Input::Speakers(&levels));
        }
        [alice, bob, deaf].map(|client_id| match &world.clients[client_id].take()[..] {
            [Message::SpeakersChanged(changed)] => Some((
                ParticipantSid(changed.speakers[0].sid.clone()),
                changed.speakers[0].level,
            )),
            [] => None,
            other => panic!("unexpected: {other:?}"),
        })
    };
    let [to_alice, to_bob, to_deaf] = speak(0.51);
    assert_eq!(to_alice.as_ref().map(|(_, level)| *level), Some(0.5));
    assert_eq!(to_bob, to_alice);
    assert_eq!(to_deaf, None);
    assert_eq!(speak(0.49), [None, None, None], "the same eighth");
    assert_eq!(
        speak(0.001)[1].as_ref().map(|(_, level)| *level),
        Some(0.125)
    );
    assert_eq!(speak(0.0)[1].as_ref().map(|(_, level)| *level), Some(0.0));
    assert_eq!(speak(f32::NAN), [None, None, None]);
}

#[test]
fn speaker_is_reported_inactive_before_it_disappears_from_the_client() {
    for cause in [
        "leave",
        "unpublish",
        "unsubscribe",
        "hide",
        "timeout",
        "leave during a resume",
    ] {
        let mut world = World::new();
        let alice = world.join_default("alice");
        let bob = world.join_default("bob");
        let track = world.publish(alice, microphone());
        world.input(bob, Input::Speakers(&[(track.clone(), 0.5)]));
        world.clients[bob].take();
        match cause {
            "leave" => world.command(remove("alice")),
            "unpublish" => world.command(Command::UnpublishTrack {
                room: "room".into(),
                identity: "alice".into(),
                track,
            }),
            "unsubscribe" => world.send_request(bob, subscription(&track, false)),
            "timeout" => world.advance(Duration::from_secs(3)),
            "hide" => {
                let mut permission = claims("alice").permission();
                permission.hidden = true;
                let change = ParticipantUpdate {
                    permission: Some(permission),
                    ..ParticipantUpdate::default()
                };
                world.command(update("alice", change));
            }
            _ => {
                world.input(bob, Input::SignalClosed);
                world.command(remove("alice"));
                world.resume(bob, parameters(true));
            }
        }
        let replies = world.clients[bob].take();
        let first = replies
            .iter()
            .find(|reply| matches!(reply, Message::SpeakersChanged(_) | Message::Update(_)));
        assert!(
            matches!(first, Some(Message::SpeakersChanged(changed)) if !changed.speakers[0].active),
            "{cause}: {replies:?}"
        );
    }
}

#[test]
fn full_room_state_resynchronizes_a_session_that_missed_room_events() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    let gone = world.publish(bob, microphone());
    for client_id in [alice, bob] {
        world.clients[client_id].take();
        world.clients[client_id].take_media();
    }
    // Detach alice's session, so that it misses the following room events.
    let mut clients = std::mem::take(&mut world.clients);
    world.command(remove("bob"));
    let carol = world.join(claims("carol"), parameters(true));
    let track = world.publish(carol, camera());
    std::mem::swap(&mut clients, &mut world.clients);
    let room = std::sync::Arc::clone(world.room());
    world.input(alice, Input::Snapshot { room: Some(&room) });
    let updates = world.clients[alice].take_updates();
    let states: Vec<_> = updates
        .iter()
        .map(|info| (info.identity.as_str(), info.state))
        .collect();
    assert_eq!(states, [("bob", 3), ("carol", 1), ("alice", 1)]);
    let media = world.clients[alice].take_media();
    let [
        media::Command::Unsubscribe { track: old },
        media::Command::Subscribe { track: new, .. },
    ] = &media[..]
    else {
        panic!("unexpected: {media:?}");
    };
    assert_eq!((old, new), (&gone, &track));
    world.input(alice, Input::Snapshot { room: None });
    assert_eq!(
        leave(&world, alice).map(|l| l.action),
        Some(Action::Reconnect as i32)
    );
}

#[test]
fn subscriber_without_the_codec_gets_a_subscription_error() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    let track = world.publish(alice, camera());
    world.clients[bob].take();
    let event = media::Event::CodecUnsupported {
        track: track.clone(),
    };
    world.media(bob, event);
    assert!(
        matches!(&world.clients[bob].take()[..], [Message::SubscriptionResponse(response)]
        if response.err == proto::SubscriptionError::SeCodecUnsupported as i32
            && response.track_sid == track.as_str())
    );
}

#[test]
fn subscription_starts_no_earlier_than_the_token_and_the_last_change_of_a_permission() {
    use flotilla_model::command::{Command, ParticipantUpdate};
    let mut world = World::new();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    world.publish(alice, camera());
    let not_before =
        |world: &mut World, client| settings(world, client).expect("subscribed").not_before;
    assert_eq!(
        not_before(&mut world, bob),
        Some(world.now),
        "its token is new"
    );
    world.advance(Duration::from_secs(5));
    for can_subscribe in [false, true] {
        let permission = Some(flotilla_model::permission::Permission {
            can_subscribe,
            ..flotilla_model::fixture::permission()
        });
        let update = ParticipantUpdate {
            permission,
            ..ParticipantUpdate::default()
        };
        world.command(Command::UpdateParticipant {
            room: "room".into(),
            identity: "bob".into(),
            update,
        });
    }
    assert_eq!(not_before(&mut world, bob), Some(world.now));
    let refreshed = world.clients[bob].session.core.claims.clone();
    let bob = world.join(refreshed, parameters(true));
    assert_eq!(
        not_before(&mut world, bob),
        Some(world.now),
        "after a rejoin"
    );
    world.advance(Duration::from_secs(5));
    for all_participants in [false, true] {
        let permission = proto::SubscriptionPermission {
            all_participants,
            ..Default::default()
        };
        world.send_request(alice, ClientMessage::SubscriptionPermission(permission));
    }
    let changed_at = world.now;
    assert_eq!(not_before(&mut world, bob), Some(changed_at));
    world.advance(Duration::from_secs(3));
    let late = world.join(claims("carol"), parameters(true));
    assert_eq!(
        not_before(&mut world, late),
        Some(changed_at + Duration::from_secs(1))
    );
}
