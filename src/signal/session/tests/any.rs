//! Property test: for any sequence of inputs, sessions do not panic and converge to the room state.

use super::*;
use flotilla_model::id::ParticipantSid;
use flotilla_model::routing;
use proptest::prelude::*;
use prost::Message as _;

/// One random step in a room with three clients.
#[derive(Clone, Debug)]
enum Step {
    Request(u8, Box<ClientMessage>),
    Bytes(u8, Vec<u8>),
    Media(u8, MediaStep),
    SignalClosed(u8),
    Resume(u8),
    Command(u8),
    Advance(u16),
    Minority(bool),
    Busy(bool),
    Enter(u8),
}

#[derive(Clone, Debug)]
enum MediaStep {
    Connected,
    Failed,
    Lost,
    Restarted,
    Described(u8),
    Ended(u8),
    Open,
    Data(Vec<u8>),
    Quality(u8, u8),
}

fn sid() -> impl Strategy<Value = String> {
    prop_oneof![Just("{0}".to_owned()), Just("{1}".to_owned()), "[A-Z]{0,3}"]
}

fn client_request() -> impl Strategy<Value = ClientMessage> {
    prop_oneof![
        (any::<u32>(), "[a-z=]{0,8}").prop_map(|(id, sdp)| ClientMessage::Offer(
            proto::SessionDescription {
                r#type: "offer".into(),
                sdp,
                id,
                ..Default::default()
            }
        )),
        "[{}a-z\":]{0,20}".prop_map(|text| ClientMessage::Trickle(proto::TrickleRequest {
            candidate_init: text,
            ..Default::default()
        })),
        (0..3i32, 0..6i32, any::<bool>()).prop_map(
            |(kind, source, muted)| ClientMessage::AddTrack(proto::AddTrackRequest {
                r#type: kind,
                source,
                muted,
                ..camera()
            })
        ),
        (sid(), any::<bool>())
            .prop_map(|(sid, muted)| ClientMessage::Mute(proto::MuteTrackRequest { sid, muted })),
        (sid(), any::<bool>()).prop_map(|(sid, subscribe)| ClientMessage::Subscription(
            proto::UpdateSubscription {
                track_sids: vec![sid],
                subscribe,
                ..Default::default()
            }
        )),
        (sid(), any::<bool>(), 0..4i32, any::<u32>(), any::<u32>()).prop_map(
            |(sid, disabled, quality, width, height)| {
                ClientMessage::TrackSetting(proto::UpdateTrackSettings {
                    track_sids: vec![sid],
                    disabled,
                    quality,
                    width,
                    height,
                    ..Default::default()
                })
            }
        ),
        any::<bool>().prop_map(|all| ClientMessage::SubscriptionPermission(
            proto::SubscriptionPermission {
                all_participants: all,
                track_permissions: vec![proto::TrackPermission {
                    participant_identity: "p1".into(),
                    all_tracks: true,
                    ..Default::default()
                }],
            }
        )),
        (sid(), any::<bool>()).prop_map(|(sid, subscribe)| ClientMessage::SyncState(
            proto::SyncState {
                subscription: Some(proto::UpdateSubscription {
                    track_sids: vec![sid.clone()],
                    subscribe,
                    ..Default::default()
                }),
                track_sids_disabled: vec![sid],
                ..Default::default()
            }
        )),
        (0..11u8, any::<i32>()).prop_map(|(which, number)| {
            use proto::simulate_scenario::Scenario;
            let scenario = match which {
                0 => Some(Scenario::SpeakerUpdate(number)),
                1 => Some(Scenario::Migration(true)),
                2 => Some(Scenario::DisconnectSignalOnResume(true)),
                3 => Some(Scenario::DisconnectSignalOnResumeNoMessages(true)),
                4 => Some(Scenario::SubscriberBandwidth(1)),
                _ => None,
            };
            ClientMessage::Simulate(proto::SimulateScenario { scenario })
        }),
        "[a-z]{0,5}".prop_map(|metadata| ClientMessage::UpdateMetadata(
            proto::UpdateParticipantMetadata {
                metadata,
                ..Default::default()
            }
        )),
        any::<i64>().prop_map(ClientMessage::Ping),
        sid().prop_map(
            |track_sid| ClientMessage::UpdateVideoTrack(proto::UpdateLocalVideoTrack {
                track_sid,
                width: 1,
                height: 2,
            })
        ),
        Just(ClientMessage::PublishDataTrackRequest(
            proto::PublishDataTrackRequest::default()
        )),
        Just(ClientMessage::Leave(proto::LeaveRequest::default())),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    let bytes = || proptest::collection::vec(any::<u8>(), 0..40);
    let media = prop_oneof![
        Just(MediaStep::Connected),
        Just(MediaStep::Failed),
        Just(MediaStep::Lost),
        Just(MediaStep::Restarted),
        any::<u8>().prop_map(MediaStep::Described),
        any::<u8>().prop_map(MediaStep::Ended),
        Just(MediaStep::Open),
        bytes().prop_map(MediaStep::Data),
        (any::<u8>(), 0..4u8).prop_map(|(track, quality)| MediaStep::Quality(track, quality)),
    ];
    prop_oneof![
        12 => (0..3u8, client_request()).prop_map(|(client_id, client_request)| Step::Request(client_id, Box::new(client_request))),
        2 => (0..3u8, bytes()).prop_map(|(client_id, bytes)| Step::Bytes(client_id, bytes)),
        6 => (0..3u8, media).prop_map(|(client_id, media)| Step::Media(client_id, media)),
        1 => (0..3u8).prop_map(Step::SignalClosed),
        2 => (0..3u8).prop_map(Step::Resume),
        2 => (0..6u8).prop_map(Step::Command),
        2 => (0..8000u16).prop_map(Step::Advance),
        1 => any::<bool>().prop_map(Step::Minority),
        2 => any::<bool>().prop_map(Step::Busy),
        1 => (0..3u8).prop_map(Step::Enter),
    ]
}

/// Maps a random number to one of the room's tracks.
fn track(world: &World, number: u8) -> TrackSid {
    let Some(room) = world.state.rooms.get(&RoomName::from("room")) else {
        return TrackSid::from("TR_none");
    };
    let count = room.publishers.len().max(1);
    let sid = room.publishers.keys().nth(usize::from(number) % count);
    sid.cloned().unwrap_or_else(|| TrackSid::from("TR_none"))
}

/// Replaces the placeholders in a generated request with real track sids.
fn filled(world: &World, mut client_request: ClientMessage) -> ClientMessage {
    let fill = |sid: &mut String| {
        if let Some(number) = sid
            .strip_prefix('{')
            .and_then(|rest| rest.strip_suffix('}'))
        {
            *sid = track(world, number.parse().unwrap_or(0)).to_string();
        }
    };
    match &mut client_request {
        ClientMessage::Mute(request) => fill(&mut request.sid),
        ClientMessage::Subscription(request) => request.track_sids.iter_mut().for_each(fill),
        ClientMessage::TrackSetting(request) => request.track_sids.iter_mut().for_each(fill),
        ClientMessage::UpdateVideoTrack(request) => fill(&mut request.track_sid),
        ClientMessage::SyncState(state) => {
            state.track_sids_disabled.iter_mut().for_each(fill);
            let subscription = state.subscription.iter_mut();
            subscription.flat_map(|s| &mut s.track_sids).for_each(fill);
        }
        _ => {}
    }
    client_request
}

fn take(world: &mut World, clients: &mut [usize; 3], step: Step) {
    let client_id = |number: u8| clients[usize::from(number)];
    match step {
        Step::Request(number, client_request) => {
            let client_request = filled(world, *client_request);
            world.send_request(client_id(number), client_request);
        }
        Step::Bytes(number, bytes) => {
            if let Ok(request) = proto::SignalRequest::decode(bytes.as_slice()) {
                world.input(client_id(number), Input::Request(Box::new(request)));
            }
        }
        Step::Media(number, media) => {
            let target = Target::Publisher;
            let event = match media {
                MediaStep::Connected => media::Event::Connected { target },
                MediaStep::Failed => media::Event::Failed {
                    target,
                    reason: "test",
                },
                MediaStep::Lost => media::Event::Lost,
                MediaStep::Restarted => media::Event::Restarted,
                MediaStep::Described(number) => media::Event::TrackDescribed {
                    track: track(world, number),
                    codecs: described("cam", true),
                },
                MediaStep::Ended(number) => media::Event::TrackEnded {
                    track: track(world, number),
                },
                MediaStep::Open => media::Event::ChannelOpen {
                    target,
                    channel: Channel::Reliable,
                },
                MediaStep::Data(payload) => {
                    return world.send_packet(client_id(number), Channel::Reliable, payload.into());
                }
                MediaStep::Quality(number, quality) => media::Event::QualityWanted {
                    role: flotilla_model::track::CodecRole::ALL[number as usize % 2],
                    track: track(world, number),
                    quality: crate::convert::quality(i32::from(quality)),
                },
            };
            world.media(client_id(number), event);
        }
        Step::SignalClosed(number) => world.input(client_id(number), Input::SignalClosed),
        Step::Resume(number) => {
            let client_id = client_id(number);
            let reconnect = crate::connect::Reconnect {
                sid: None,
                reason: 0,
            };
            let claims = claims(world.clients[client_id].session.identity().as_str());
            if world.clients[client_id]
                .session
                .is_resumable_by(&claims, &reconnect)
            {
                world.resume(client_id, parameters(client_id % 2 == 0));
            }
        }
        Step::Command(number) => {
            let identity = format!("p{}", number % 3);
            if number < 3 {
                world.command(remove(&identity));
            } else {
                let mut permission = claims(&identity).permission();
                permission.can_publish = number % 2 == 0;
                permission.can_subscribe = number % 2 == 1;
                let permission = Some(permission);
                let change = ParticipantUpdate {
                    permission,
                    ..ParticipantUpdate::default()
                };
                world.command(update(&identity, change));
            }
        }
        Step::Advance(milliseconds) => world.advance(Duration::from_millis(milliseconds.into())),
        Step::Minority(no_quorum) => world.no_quorum = no_quorum,
        Step::Busy(commits_paused) => world.commits_paused = commits_paused,
        Step::Enter(number) => {
            let parameters = parameters(number % 2 == 0);
            clients[usize::from(number)] = world.join(claims(&format!("p{number}")), parameters);
        }
    }
}

/// Replays media engine commands and returns the resulting subscriptions.
fn subscriptions(commands: &[media::Command]) -> std::collections::BTreeSet<TrackSid> {
    let mut subscribed = std::collections::BTreeSet::new();
    for command in commands {
        match command {
            media::Command::Subscribe { track, .. } => assert!(subscribed.insert(track.clone())),
            media::Command::Unsubscribe { track } => assert!(subscribed.remove(track)),
            media::Command::SetSettings { track, .. } => assert!(subscribed.contains(track)),
            _ => {}
        }
    }
    subscribed
}

/// Replays responses and returns the client's view of participants and their tracks.
fn present(replies: &[Message]) -> std::collections::BTreeMap<ParticipantSid, Vec<String>> {
    let mut present = std::collections::BTreeMap::new();
    for reply in replies {
        let infos = match reply {
            Message::Join(join) => &join.other_participants,
            Message::Update(update) => &update.participants,
            _ => continue,
        };
        for info in infos {
            let sid = ParticipantSid(info.sid.clone());
            if info.state == 3 {
                present.remove(&sid);
            } else {
                let tracks = info.tracks.iter().map(|track| track.sid.clone()).collect();
                present.insert(sid, tracks);
            }
        }
    }
    present
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn signaling_sessions_agree_with_the_replicated_room_state_after_a_random_event_sequence(
        steps in proptest::collection::vec(step(), 1..80),
        outcome_first in any::<bool>(),
    ) {
        let mut world = World::new();
        world.outcome_first = outcome_first;
        let mut clients = [0, 1, 2].map(|n| world.join(claims(&format!("p{n}")), parameters(n % 2 == 0)));
        let mut handed_over = std::collections::BTreeSet::new();
        for step in steps {
            if let Step::Media(number, MediaStep::Restarted) = &step {
                handed_over.insert(clients[usize::from(*number)]);
            }
            take(&mut world, &mut clients, step);
        }
        // Restore the quorum, then check that every session converges to the replicated room state.
        world.no_quorum = false;
        world.commits_paused = false;
        world.run();
        world.advance(Duration::from_secs(3));
        let Some(room) = world.state.rooms.get(&RoomName::from("room")) else {
            return Ok(());
        };
        for (number, client_id) in world.clients.iter().enumerate() {
            let over = matches!(client_id.closed.last(), Some(Close::Session { .. }));
            let me = room.participants.get(client_id.session.identity());
            let Some(me) = me.filter(|me| me.sid == *client_id.session.sid()) else {
                prop_assert!(over, "session outlived its participant");
                continue;
            };
            if over {
                // If the session ended but its participant is still in the room, the session must
                // have asked the client to resume.
                prop_assert!(handed_over.contains(&number), "session ended without a handover");
                continue;
            }
            let wanted = room
                .tracks()
                .filter(|(publisher, track)| routing::is_subscribed(me, publisher, track))
                .map(|(_, track)| track.sid.clone())
                .collect();
            prop_assert_eq!(subscriptions(&client_id.media), wanted);
            if client_id.connected {
                let sent = present(&client_id.replies);
                for other in room.participants.values().filter(|other| other.sid != me.sid) {
                    let announced: Vec<_> = other
                        .tracks
                        .values()
                        .filter(|track| track.announced)
                        .map(|track| track.sid.to_string())
                        .collect();
                    prop_assert_eq!(sent.get(&other.sid), Some(&announced));
                }
            }
        }
    }
}
