//! Tests of publishing, muting, dynacast and unpublishing.

use super::*;

fn published(world: &mut World, client_id: usize) -> Vec<proto::TrackPublishedResponse> {
    let replies = world.clients[client_id].take().into_iter();
    let published = replies.filter_map(|reply| match reply {
        Message::TrackPublished(published) => Some(published),
        _ => None,
    });
    published.collect()
}

fn refusals(world: &mut World, client_id: usize) -> Vec<Reason> {
    let replies = world.clients[client_id].take().into_iter();
    let refused = replies.filter_map(|reply| match reply {
        Message::RequestResponse(response) => Some(response.reason()),
        _ => None,
    });
    refused.collect()
}

#[test]
fn track_becomes_visible_to_other_clients_once_its_codecs_are_negotiated() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    world.clients[alice].take_media();
    world.clients[bob].take();
    world.send_request(alice, ClientMessage::AddTrack(camera()));
    let media = world.clients[alice].take_media();
    assert!(matches!(&media[..], [media::Command::Publish { epoch, .. }] if epoch.0 > 0));
    let published = published(&mut world, alice);
    assert_eq!((published.len(), published[0].cid.as_str()), (1, "cam"));
    let info = published[0].track.clone().expect("track");
    assert!(info.sid.starts_with("TR_VC"));
    assert_eq!(info.codecs[0].mime_type, "video/VP8");
    assert!(world.clients[bob].take_updates().is_empty());
    assert!(
        world.clients[bob]
            .take_media()
            .iter()
            .all(|c| !matches!(c, media::Command::Subscribe { .. }))
    );

    let track = TrackSid(info.sid);
    let codecs = described("cam", true);
    world.media(
        alice,
        media::Event::TrackDescribed {
            track: track.clone(),
            codecs,
        },
    );
    let updates = world.clients[bob].take_updates();
    assert_eq!(updates[0].tracks.len(), 1);
    assert_eq!(updates[0].tracks[0].mid, "7");
    assert_eq!(
        updates[0].tracks[0].codecs[0].layers[1].width, 640,
        "announced sizes are kept"
    );
    let media = world.clients[bob].take_media();
    let stream = format!("{}|{track}", world.clients[alice].session.sid());
    assert!(matches!(&media[..], [media::Command::Subscribe { stream: s, .. }] if *s == stream));
    // Only the media engine knows when the subscriber can receive.
    let is_subscribed = |reply: &Message| matches!(reply, Message::TrackSubscribed(_));
    assert!(!world.clients[alice].take().iter().any(is_subscribed));
    world.input(
        alice,
        Input::Media(media::Event::TrackSubscribed {
            track: track.clone(),
        }),
    );
    let sent = world.clients[alice].take();
    assert!(sent.iter().any(
        |reply| matches!(reply, Message::TrackSubscribed(t) if t.track_sid == track.as_str())
    ));
    // Check that the SSRCs are in the replicated state, because a new home needs them after a
    // takeover.
    let (_, replicated) = world.room().track(&track).expect("in the room");
    assert_eq!(replicated.codecs[0].layers[2].ssrc, 3);
}

#[test]
fn codec_fallback_is_reported_to_all_clients() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    let mut request = camera();
    request.simulcast_codecs[0].codec = "h264".into();
    world.send_request(alice, ClientMessage::AddTrack(request));
    let info = published(&mut world, alice).remove(0).track.expect("track");
    assert_eq!(info.mime_type, "video/H264");
    world.clients[bob].take();
    let track = TrackSid(info.sid);
    let codecs = described("cam", true);
    world.media(alice, media::Event::TrackDescribed { track, codecs });
    for client_id in [alice, bob] {
        let update = world.clients[client_id].take_updates().remove(0);
        let codecs = update.tracks[0].codecs.iter();
        let codecs: Vec<&str> = codecs.map(|codec| codec.mime_type.as_str()).collect();
        assert_eq!(codecs, ["video/VP8"]);
    }
}

#[test]
fn ssrc_change_sends_no_participant_update() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    let track = world.publish(alice, camera());
    world.clients[bob].take();
    let mut codecs = described("cam", true);
    codecs[0].layers[0].ssrc = 1234;
    world.media(
        alice,
        media::Event::TrackDescribed {
            track: track.clone(),
            codecs,
        },
    );
    let (_, replicated) = world.room().track(&track).expect("in the room");
    assert_eq!(replicated.codecs[0].layers[0].ssrc, 1234);
    assert!(world.clients[bob].take_updates().is_empty());
}

#[test]
fn publishing_without_permission_is_refused() {
    let mut world = World::new();
    let mut alice = claims("alice");
    alice.video.get_or_insert_default().can_publish_sources = vec!["microphone".into()];
    let alice = world.join(alice, parameters(true));
    world.send_request(alice, ClientMessage::AddTrack(camera()));
    assert_eq!(refusals(&mut world, alice), [Reason::NotAllowed]);
    world.send_request(alice, ClientMessage::AddTrack(microphone()));
    assert_eq!(published(&mut world, alice).len(), 1);
    let mut bob = claims("bob");
    bob.video.get_or_insert_default().can_publish = Some(false);
    let bob = world.join(bob, parameters(true));
    world.send_request(bob, ClientMessage::AddTrack(microphone()));
    assert_eq!(refusals(&mut world, bob), [Reason::NotAllowed]);
    assert!(
        world
            .room()
            .participants
            .get(&Identity::from("bob"))
            .is_some_and(|b| b.tracks.is_empty())
    );
}

#[test]
fn publish_that_failed_without_quorum_is_rolled_back_if_it_commits_later() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    world.clients[alice].take_media();
    world.no_quorum = true;
    world.send_request(alice, ClientMessage::AddTrack(microphone()));
    assert_eq!(refusals(&mut world, alice), [Reason::UnclassifiedError]);
    let media = world.clients[alice].take_media();
    let [
        media::Command::Publish { track, .. },
        media::Command::Unpublish { .. },
    ] = &media[..]
    else {
        panic!("unexpected: {media:?}");
    };
    world.no_quorum = false;
    world.command(Command::PublishTrack {
        room: "room".into(),
        identity: "alice".into(),
        sid: world.clients[alice].session.sid().clone(),
        track: track.clone(),
    });
    assert!(world.room().publishers.get(&track.sid).is_none());
}

#[test]
fn track_mute_is_sent_to_the_media_engine_and_other_clients() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    let track = world.publish(alice, microphone());
    world.clients[alice].take();
    world.clients[alice].take_media();
    world.clients[bob].take();
    let mute = |muted| {
        ClientMessage::Mute(proto::MuteTrackRequest {
            sid: track.to_string(),
            muted,
        })
    };
    world.send_request(alice, mute(true));
    assert!(world.clients[bob].take_updates()[0].tracks[0].muted);
    let media = world.clients[alice].take_media();
    assert!(matches!(
        media[..],
        [media::Command::SetMuted { muted: true, .. }]
    ));
    let replies = world.clients[alice].take();
    assert!(
        replies
            .iter()
            .all(|reply| !matches!(reply, Message::Mute(_))),
        "the client's own mute is not echoed"
    );
    world.send_request(alice, mute(false));
    assert!(!world.clients[bob].take_updates()[0].tracks[0].muted);
    world.clients[alice].take();
    world.command(Command::SetTrackMuted {
        room: "room".into(),
        identity: "alice".into(),
        track: track.clone(),
        muted: true,
    });
    let replies = world.clients[alice].take();
    assert!(
        replies
            .iter()
            .any(|reply| matches!(reply, Message::Mute(mute) if mute.muted))
    );
}

#[test]
fn rapid_mute_toggles_are_applied_without_being_echoed_to_the_publisher() {
    let mut world = World::new();
    world.outcome_first = true;
    let alice = world.join_default("alice");
    let track = world.publish(alice, microphone());
    let mute = |muted| {
        ClientMessage::Mute(proto::MuteTrackRequest {
            sid: track.to_string(),
            muted,
        })
    };
    let now = world.now;
    for muted in [true, false, true] {
        let request = proto::SignalRequest {
            message: Some(mute(muted)),
        };
        world.clients[alice]
            .session
            .handle(now, Input::Request(Box::new(request)));
    }
    world.run();
    assert!(
        world
            .room()
            .track(&track)
            .is_some_and(|(_, track)| track.muted)
    );
    let replies = world.clients[alice].take();
    assert!(
        replies
            .iter()
            .all(|reply| !matches!(reply, Message::Mute(_)))
    );
}

#[test]
fn track_is_unpublished_when_it_ends_or_permission_is_revoked() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    let camera = world.publish(alice, camera());
    let microphone = world.publish(alice, microphone());
    world.clients[bob].take();
    world.clients[bob].take_media();
    world.clients[alice].take();
    world.media(
        alice,
        media::Event::TrackEnded {
            track: camera.clone(),
        },
    );
    assert_eq!(world.clients[bob].take_updates()[0].tracks.len(), 1);
    let media = world.clients[bob].take_media();
    assert!(matches!(&media[..], [media::Command::Unsubscribe { track }] if *track == camera));
    let replies = world.clients[alice].take();
    assert!(
        replies
            .iter()
            .all(|reply| !matches!(reply, Message::TrackUnpublished(_)))
    );

    let mut permission = claims("alice").permission();
    permission.can_publish = false;
    let permission = Some(permission);
    world.command(update(
        "alice",
        ParticipantUpdate {
            permission,
            ..ParticipantUpdate::default()
        },
    ));
    let replies = world.clients[alice].take();
    assert!(
        replies
            .iter()
            .any(|reply| matches!(reply, Message::TrackUnpublished(gone)
        if gone.track_sid == microphone.as_str()))
    );
    assert!(matches!(
        world.clients[alice].take_media().last(),
        Some(media::Command::Unpublish { .. })
    ));
}

#[test]
fn backup_codec_is_added_to_the_existing_track() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let track = world.publish(alice, camera());
    world.clients[alice].take();
    let mut backup = camera();
    backup.cid = "cam2".into();
    backup.sid = track.to_string();
    backup.simulcast_codecs[0].codec = "h264".into();
    backup.simulcast_codecs[0].cid = "cam2".into();
    world.send_request(alice, ClientMessage::AddTrack(backup));
    let published = published(&mut world, alice);
    let info = published[0].track.as_ref().expect("track");
    assert_eq!((info.sid.as_str(), info.codecs.len()), (track.as_str(), 2));
    assert_eq!(
        world.room().track(&track).map(|(_, t)| t.codecs.len()),
        Some(2)
    );
}

#[test]
fn dynacast_enables_layers_immediately_and_pauses_them_after_a_delay() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let track = world.publish(alice, camera());
    world.clients[alice].take();
    let wanted = |world: &mut World, quality| {
        let track = track.clone();
        world.media(
            alice,
            media::Event::QualityWanted {
                track,
                role: flotilla_model::track::CodecRole::Primary,
                quality,
            },
        );
    };
    let enabled = |world: &mut World| -> Vec<usize> {
        let replies = world.clients[alice].take().into_iter();
        let updates = replies.filter_map(|reply| match reply {
            Message::SubscribedQualityUpdate(update) => {
                assert_eq!(update.subscribed_codecs[0].codec, "vp8");
                let qualities = &update.subscribed_codecs[0].qualities;
                Some(qualities.iter().filter(|quality| quality.enabled).count())
            }
            _ => None,
        });
        updates.collect()
    };
    wanted(&mut world, Quality::Off);
    assert!(enabled(&mut world).is_empty());
    world.advance(Duration::from_secs(5));
    assert_eq!(enabled(&mut world), [0]);
    wanted(&mut world, Quality::Medium);
    assert_eq!(enabled(&mut world), [2]);
    wanted(&mut world, Quality::Low);
    world.advance(Duration::from_secs(4));
    wanted(&mut world, Quality::Medium);
    world.advance(Duration::from_secs(5));
    assert!(
        enabled(&mut world).is_empty(),
        "it was wanted again in time"
    );
    wanted(&mut world, Quality::High);
    assert_eq!(enabled(&mut world), [3]);
}

#[test]
fn audio_and_video_track_updates_reach_other_clients() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    let camera = world.publish(alice, camera());
    let microphone = world.publish(alice, microphone());
    world.clients[bob].take();
    world.send_request(
        alice,
        ClientMessage::UpdateVideoTrack(proto::UpdateLocalVideoTrack {
            track_sid: camera.to_string(),
            width: 720,
            height: 1280,
        }),
    );
    let updates = world.clients[bob].take_updates();
    assert!(updates[0].tracks.iter().any(|track| track.width == 720));
    world.send_request(
        alice,
        ClientMessage::UpdateAudioTrack(proto::UpdateLocalAudioTrack {
            track_sid: microphone.to_string(),
            features: vec![proto::AudioTrackFeature::TfStereo as i32],
        }),
    );
    let updates = world.clients[bob].take_updates();
    assert!(
        updates[0]
            .tracks
            .iter()
            .any(|track| track.audio_features == [0])
    );
    world.send_request(
        alice,
        ClientMessage::UpdateAudioTrack(proto::UpdateLocalAudioTrack::default()),
    );
    assert_eq!(refusals(&mut world, alice), [Reason::NotFound]);
}

#[test]
fn rapid_participant_updates_are_coalesced() {
    use prost::Message as _;
    let mut world = World::new();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    let tracks: Vec<TrackSid> = (0..20)
        .map(|number| {
            let request = proto::AddTrackRequest {
                cid: format!("mic{number}"),
                name: "a long name ".repeat(20),
                ..microphone()
            };
            world.publish(alice, request)
        })
        .collect();
    world.advance(Duration::from_secs(30));
    world.clients[bob].take();
    for round in 0..2001 {
        let muted = round % 2 == 0;
        let sid = tracks[round / 2 % tracks.len()].to_string();
        world.send_request(
            alice,
            ClientMessage::Mute(proto::MuteTrackRequest { sid, muted }),
        );
        if round % 100 == 0 {
            world.advance(Duration::from_millis(100));
        }
    }
    world.advance(Duration::from_secs(10));
    let updates = world.clients[bob].take_updates();
    let bytes: usize = updates.iter().map(|update| update.encoded_len()).sum();
    assert!(
        bytes < 512 * 1024,
        "{} updates, {bytes} bytes",
        updates.len()
    );
    // Check that coalescing still delivers the participant's final state.
    let last = updates.last().expect("an update");
    let muted = last.tracks.iter().filter(|track| track.muted);
    let muted: Vec<&str> = muted.map(|track| track.sid.as_str()).collect();
    assert_eq!(muted, [tracks[1000 % tracks.len()].as_str()]);
}

#[test]
fn participant_update_rate_limit_delays_new_tracks_but_not_departures() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    world.publish(alice, microphone());
    let metadata = |number: u32| {
        ClientMessage::UpdateMetadata(proto::UpdateParticipantMetadata {
            metadata: number.to_string().repeat(100_000),
            ..proto::UpdateParticipantMetadata::default()
        })
    };
    for number in 1..10 {
        world.send_request(alice, metadata(number));
    }
    let sent = world.clients[bob].take_updates();
    assert!((1..5).contains(&sent.len()), "{} updates", sent.len());
    // The rate limit delays the update that announces the camera. Bob must not be subscribed before
    // he gets that update.
    world.clients[bob].take_media();
    let camera = world.publish(alice, camera());
    let subscribed = |world: &mut World| {
        let media = world.clients[bob].take_media().into_iter();
        let subscribed = media.filter_map(|command| match command {
            media::Command::Subscribe { track, .. } => Some(track),
            _ => None,
        });
        subscribed.collect::<Vec<_>>()
    };
    assert!(subscribed(&mut world).is_empty());
    assert!(world.clients[bob].take_updates().is_empty());
    world.advance(Duration::from_secs(60));
    let sent = world.clients[bob].take_updates();
    assert_eq!(sent.len(), 1);
    assert!(sent[0].metadata.starts_with("99"));
    assert_eq!(sent[0].tracks.len(), 2);
    assert_eq!(subscribed(&mut world), [camera]);
    world.send_request(alice, metadata(1));
    world.send_request(alice, metadata(2));
    world.clients[bob].take();
    world.command(remove("alice"));
    let sent = world.clients[bob].take_updates();
    assert_eq!(sent.len(), 1);
    let gone = proto::participant_info::State::Disconnected;
    assert_eq!(sent[0].state(), gone);
}

#[test]
fn media_engine_applies_an_api_mute_committed_right_after_a_client_unmute() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let track = world.publish(alice, camera());
    world.commits_paused = true;
    let sid = track.to_string();
    world.send_request(
        alice,
        ClientMessage::Mute(proto::MuteTrackRequest { sid, muted: false }),
    );
    world.commits_paused = false;
    world.outcome_last = true;
    world.command(Command::SetTrackMuted {
        room: world.room().name.clone(),
        identity: "alice".into(),
        track,
        muted: true,
    });
    let media = world.clients[alice].take_media();
    assert!(
        matches!(
            media.last(),
            Some(media::Command::SetMuted { muted: true, .. })
        ),
        "{media:?}"
    );
}

#[test]
fn media_engine_blocks_a_track_until_its_unmute_is_committed() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let sid = world.publish(alice, microphone()).to_string();
    let request = |world: &mut World, muted| {
        let sid = sid.clone();
        let mute = ClientMessage::Mute(proto::MuteTrackRequest { sid, muted });
        world.send_request(alice, mute);
    };
    let mutes = |world: &mut World| -> Vec<bool> {
        let commands = world.clients[alice].take_media().into_iter();
        let mutes = commands.filter_map(|command| match command {
            media::Command::SetMuted { muted, .. } => Some(muted),
            _ => None,
        });
        mutes.collect()
    };
    for muted in [true, false] {
        world.commits_paused = true;
        request(&mut world, muted);
        let early = mutes(&mut world);
        world.commits_paused = false;
        world.run();
        let expected = if muted {
            (vec![true], vec![])
        } else {
            (vec![], vec![false])
        };
        assert_eq!((early, mutes(&mut world)), expected);
    }
}

#[test]
fn list_of_sources_also_restricts_the_kind_of_track() {
    for (sources, published) in [(vec!["microphone".to_owned()], 0), (vec![], 1)] {
        let mut world = World::new();
        let mut claims = claims("alice");
        claims.video.get_or_insert_default().can_publish_sources = sources;
        let alice = world.join(claims, parameters(true));
        let request = proto::AddTrackRequest {
            source: proto::TrackSource::Microphone as i32,
            ..camera()
        };
        world.send_request(alice, ClientMessage::AddTrack(request));
        assert_eq!(world.room().publishers.len(), published);
    }
}
