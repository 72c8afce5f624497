//! Tests of subscription requests, permissions and layer selection.

use super::*;
use flotilla_model::id::{Identity, ParticipantSid, RoomName};

fn subscription(track: &TrackSid, subscribe: bool) -> Asked {
    Asked::Subscription(proto::UpdateSubscription {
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
fn settings(world: &mut World, seat: usize) -> Option<media::Settings> {
    let media = world.seats[seat].take_media();
    media.into_iter().rev().find_map(|command| match command {
        media::Command::SetSettings { settings, .. }
        | media::Command::Subscribe { settings, .. } => Some(settings),
        _ => None,
    })
}

#[test]
fn client_without_auto_subscribe_receives_only_requested_tracks() {
    let mut world = World::new();
    let alice = world.enter("alice");
    let mut selective = parameters(true);
    selective.auto_subscribe = false;
    let bob = world.join(claims("bob"), selective);
    let track = world.publish(alice, camera());
    world.seats[alice].take();
    world.seats[bob].take();
    assert!(
        !world.seats[bob]
            .take_media()
            .iter()
            .any(|c| matches!(c, media::Command::Subscribe { .. }))
    );
    world.ask(bob, subscription(&track, true));
    assert!(matches!(
        world.seats[bob].take_media()[..],
        [media::Command::Subscribe { .. }]
    ));
    let told = world.seats[alice].take();
    assert!(matches!(&told[..], [Message::TrackSubscribed(_)]));
    world.ask(bob, subscription(&track, false));
    assert!(matches!(
        world.seats[bob].take_media()[..],
        [media::Command::Unsubscribe { .. }]
    ));
    world.seats[bob].take();
    world.ask(bob, subscription(&TrackSid::from("TR_gone"), true));
    assert!(
        matches!(&world.seats[bob].take()[..], [Message::SubscriptionResponse(response)]
        if response.err == proto::SubscriptionError::SeTrackNotfound as i32)
    );
}

#[test]
fn tracks_in_one_log_entry_are_all_announced() {
    let mut world = World::new();
    let alice = world.enter("alice");
    let mut selective = parameters(true);
    selective.auto_subscribe = false;
    let bob = world.join(claims("bob"), selective);
    world.seats[alice].take();
    world.ask(alice, Asked::AddTrack(microphone()));
    world.ask(alice, Asked::AddTrack(camera()));
    let published = world.seats[alice].take();
    let mut sids: Vec<_> = published
        .into_iter()
        .filter_map(|reply| match reply {
            Message::TrackPublished(published) => Some(published.track?.sid),
            _ => None,
        })
        .collect();
    world.seats[bob].take();
    world.busy = true;
    for (sid, (cid, video)) in sids.iter().zip([("mic", false), ("cam", true)]) {
        let track = TrackSid(sid.clone());
        let codecs = described(cid, video);
        world.media(alice, media::Event::TrackDescribed { track, codecs });
    }
    world.busy = false;
    world.run();
    let told = world.seats[bob].take_updates();
    let last = told.last().expect("bob is told of the tracks");
    let known: Vec<_> = last.tracks.iter().map(|track| track.sid.clone()).collect();
    sids.sort();
    assert_eq!(known, sids);
}

#[test]
fn track_is_announced_before_its_publisher_connects() {
    let mut world = World::new();
    let alice = world.enter("alice");
    let bob = world.enter("bob");
    let track = world.publish(alice, camera());
    // Bob gets the track update before alice's media connects.
    let replies = world.seats[bob].take_updates();
    assert!(
        replies
            .iter()
            .any(|info| info.tracks.iter().any(|t| t.sid == track.as_str()))
    );
    let target = Target::Publisher;
    world.media(alice, media::Event::Connected { target });
    assert_eq!(world.seats[bob].take_updates().len(), 1);
}

#[test]
fn subscription_permission_controls_subscribers() {
    let mut world = World::new();
    let alice = world.enter("alice");
    let bob = world.enter("bob");
    let carol = world.enter("carol");
    let track = world.publish(alice, camera());
    for seat in [bob, carol] {
        world.seats[seat].take();
        world.seats[seat].take_media();
    }
    let carol_sid = world.seats[carol].session.sid().to_string();
    let permission = proto::SubscriptionPermission {
        all_participants: false,
        track_permissions: vec![proto::TrackPermission {
            participant_sid: carol_sid,
            all_tracks: true,
            ..proto::TrackPermission::default()
        }],
    };
    world.ask(alice, Asked::SubscriptionPermission(permission));
    let told = world.seats[bob].take();
    assert!(
        matches!(&told[..], [Message::SubscriptionPermissionUpdate(update)]
        if !update.allowed && update.track_sid == track.as_str())
    );
    assert!(matches!(
        world.seats[bob].take_media()[..],
        [media::Command::Unsubscribe { .. }]
    ));
    assert!(world.seats[carol].take().is_empty() && world.seats[carol].take_media().is_empty());
    world.ask(bob, subscription(&track, true));
    assert!(world.seats[bob].take_media().is_empty());
    assert!(matches!(
        &world.seats[bob].take()[..],
        [Message::SubscriptionPermissionUpdate(_)]
    ));
    let all = proto::SubscriptionPermission {
        all_participants: true,
        track_permissions: Vec::new(),
    };
    world.ask(alice, Asked::SubscriptionPermission(all));
    let told = world.seats[bob].take();
    assert!(matches!(&told[..], [Message::SubscriptionPermissionUpdate(update)] if update.allowed));
    assert!(matches!(
        world.seats[bob].take_media()[..],
        [media::Command::Subscribe { .. }]
    ));
}

#[test]
fn subscription_permission_size_is_limited() {
    let mut world = World::new();
    let alice = world.enter("alice");
    let track = world.publish(alice, camera());
    world.seats[alice].take();
    let only = |identity: String, track_sids| proto::TrackPermission {
        participant_identity: identity,
        track_sids,
        ..proto::TrackPermission::default()
    };
    let ask = |world: &mut World, track_permissions| {
        let permission = proto::SubscriptionPermission {
            all_participants: false,
            track_permissions,
        };
        world.ask(alice, Asked::SubscriptionPermission(permission));
    };
    let sids = vec![track.to_string(), "TR_unknown".to_owned()];
    ask(&mut world, vec![only("bob".to_owned(), sids)]);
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
    ask(&mut world, many.collect());
    assert!(
        matches!(&world.seats[alice].take()[..], [Message::RequestResponse(response)]
        if response.reason == proto::request_response::Reason::LimitExceeded as i32)
    );
    assert_eq!(allowed(&world), known);
}

#[test]
fn can_subscribe_changes_remove_and_restore_subscriptions() {
    let mut world = World::new();
    let alice = world.enter("alice");
    let bob = world.enter("bob");
    world.publish(alice, camera());
    world.seats[bob].take_media();
    let mut permission = claims("bob").permission();
    permission.can_subscribe = false;
    let change = |permission| ParticipantUpdate {
        permission: Some(permission),
        ..ParticipantUpdate::default()
    };
    world.command(update("bob", change(permission.clone())));
    assert!(matches!(
        world.seats[bob].take_media()[..],
        [media::Command::Unsubscribe { .. }]
    ));
    permission.can_subscribe = true;
    world.command(update("bob", change(permission)));
    assert!(matches!(
        world.seats[bob].take_media()[..],
        [media::Command::Subscribe { .. }]
    ));
}

#[test]
fn requested_video_size_selects_the_layer() {
    let mut world = World::new();
    let alice = world.enter("alice");
    let bob = world.enter("bob");
    let track = world.publish(alice, camera());
    assert_eq!(
        settings(&mut world, bob).map(|s| s.quality),
        Some(Quality::High)
    );
    for (width, height, quality) in [
        (160, 90, Quality::Low),
        (320, 180, Quality::Low),
        (400, 225, Quality::Medium),
        (360, 640, Quality::Medium),
        (1000, 562, Quality::High),
        (3840, 2160, Quality::High),
    ] {
        let setting = proto::UpdateTrackSettings {
            width,
            height,
            ..setting(&track)
        };
        world.ask(bob, Asked::TrackSetting(setting));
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
    world.ask(bob, Asked::TrackSetting(setting));
    let settings = settings(&mut world, bob).expect("told");
    assert_eq!(
        (settings.enabled, settings.quality, settings.fps_max),
        (false, Quality::Low, 10)
    );
}

#[test]
fn adaptive_subscribers_begin_with_the_lowest_layer() {
    let mut world = World::new();
    let alice = world.enter("alice");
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
fn publisher_leave_ends_its_subscriptions() {
    let mut world = World::new();
    let alice = world.enter("alice");
    let bob = world.enter("bob");
    world.publish(alice, camera());
    world.publish(alice, microphone());
    world.seats[bob].take_media();
    world.command(remove("alice"));
    let media = world.seats[bob].take_media();
    assert!(matches!(
        media[..],
        [
            media::Command::Unsubscribe { .. },
            media::Command::Unsubscribe { .. }
        ]
    ));
}

#[test]
fn missing_media_sections_are_requested_from_the_client() {
    let mut world = World::new();
    let alice = world.enter("alice");
    world.seats[alice].take();
    world.media(alice, media::Event::SectionsNeeded { audio: 0, video: 2 });
    let needed = proto::MediaSectionsRequirement {
        num_audios: 0,
        num_videos: 2,
    };
    assert_eq!(
        world.seats[alice].take(),
        [Message::MediaSectionsRequirement(needed)]
    );
}

#[test]
fn speaker_levels_are_quantized_and_sent_to_speaker_and_subscribers() {
    let mut world = World::new();
    let alice = world.enter("alice");
    let bob = world.enter("bob");
    let mut deaf = claims("deaf");
    deaf.video.get_or_insert_default().can_subscribe = Some(false);
    let deaf = world.join(deaf, parameters(true));
    let track = world.publish(alice, microphone());
    for seat in [alice, bob, deaf] {
        world.seats[seat].take();
    }
    let mut speak = |level: f32| {
        let levels = [(track.clone(), level), (TrackSid::from("TR_gone"), 1.0)];
        for seat in [alice, bob, deaf] {
            world.input(seat, Input::Speakers(&levels));
        }
        [alice, bob, deaf].map(|seat| match &world.seats[seat].take()[..] {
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
fn snapshot_resynchronizes_a_session_that_missed_events() {
    let mut world = World::new();
    let alice = world.enter("alice");
    let bob = world.enter("bob");
    let gone = world.publish(bob, microphone());
    for seat in [alice, bob] {
        world.seats[seat].take();
        world.seats[seat].take_media();
    }
    // Alice's session misses the following events.
    let mut seats = std::mem::take(&mut world.seats);
    world.command(remove("bob"));
    let carol = world.join(claims("carol"), parameters(true));
    let track = world.publish(carol, camera());
    std::mem::swap(&mut seats, &mut world.seats);
    let room = std::sync::Arc::clone(world.room());
    world.input(alice, Input::Snapshot { room: Some(&room) });
    let updates = world.seats[alice].take_updates();
    let states: Vec<_> = updates
        .iter()
        .map(|info| (info.identity.as_str(), info.state))
        .collect();
    assert_eq!(states, [("bob", 3), ("carol", 1), ("alice", 1)]);
    let media = world.seats[alice].take_media();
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
    let alice = world.enter("alice");
    let bob = world.enter("bob");
    let track = world.publish(alice, camera());
    world.seats[bob].take();
    let event = media::Event::CodecUnsupported {
        track: track.clone(),
    };
    world.media(bob, event);
    assert!(
        matches!(&world.seats[bob].take()[..], [Message::SubscriptionResponse(response)]
        if response.err == proto::SubscriptionError::SeCodecUnsupported as i32
            && response.track_sid == track.as_str())
    );
}
