//! Tests of a session whose client's signal connection leads to a failed node.

use proto::client_info::Sdk;

use super::every_client::{OPEN, client_of};
use super::*;
use crate::media::Withheld;
use crate::session::takeover::socketless::Loss;
use crate::session::{Phase, RestoredTracks};

const CONNECTED: media::Event = media::Event::Connected {
    target: Target::Subscriber,
};

/// Returns a room in which alice publishes a microphone, her session's index and that track.
fn call(sdk: Sdk) -> (World, usize, TrackSid) {
    call_in(World::new(), sdk)
}

fn call_in(mut world: World, sdk: Sdk) -> (World, usize, TrackSid) {
    let alice = world.join(claims("alice"), client_of(sdk, ""));
    world.media(alice, CONNECTED);
    let track = world.publish(alice, microphone());
    (world, alice, track)
}

fn withheld(world: &mut World, client: usize) -> Option<(Target, Withheld)> {
    world.clients[client]
        .take_media()
        .into_iter()
        .find_map(|command| match command {
            media::Command::Withhold(target, what) => Some((target, what)),
            _ => None,
        })
}

fn set_muted(track: &TrackSid, muted: bool) -> Command {
    Command::SetTrackMuted {
        room: "room".into(),
        identity: "alice".into(),
        track: track.clone(),
        muted,
    }
}

#[test]
fn standby_delivers_data_before_the_resume_which_changes_no_epoch() {
    let (mut world, alice, _) = call(Sdk::Go);
    let next = world.restore_on_standby(alice, RestoredTracks::default());
    let epoch = world.clients[next].session.epoch();
    world.media(next, CONNECTED);
    world.media(next, OPEN);
    world.advance(Duration::from_secs(140));
    world.receive_data(next, &data_from(&"PA_bob".into(), 1));
    assert_eq!(delivered(&mut world, next), [1]);
    world.resume(next, client_of(Sdk::Go, ""));
    let replies = world.clients[next].take();
    assert!(matches!(replies[0], Message::Reconnect(_)));
    let token = replies.iter().find_map(|reply| match reply {
        Message::RefreshToken(token) => {
            crate::token::verify(token, &world.config.keys, world.wall()).ok()
        }
        _ => None,
    });
    assert!(token.is_some_and(|claims| claims.joinable_room(Some(&"room".into())).is_ok()));
    world.advance(Duration::from_secs(300));
    assert_eq!(
        (
            world.clients[next].session.epoch(),
            withheld(&mut world, next)
        ),
        (epoch, None)
    );
}

#[test]
fn session_ends_when_ice_fails_or_never_connects_or_the_prompt_is_ignored() {
    let failed = media::Event::Failed {
        target: Target::Subscriber,
        reason: "",
    };
    for (events, seconds) in [
        (vec![], 20),
        (vec![CONNECTED, failed], 5),
        (vec![CONNECTED], 190),
    ] {
        let (mut world, alice, _) = call(Sdk::Go);
        let next = world.restore_on_standby(alice, RestoredTracks::default());
        events
            .into_iter()
            .for_each(|event| world.media(next, event));
        world.advance(Duration::from_secs(seconds - 1));
        assert_eq!(world.room().participants.len(), 1);
        world.advance(Duration::from_secs(1));
        assert!(world.room().participants.is_empty());
    }
}

#[test]
fn prompt_that_can_pause_a_connection_waits_for_a_new_track() {
    let checks = Some((Target::Publisher, Withheld::CheckResponses));
    for (sdk, at_once, for_track) in [
        (Sdk::Swift, checks, None),
        (Sdk::Android, None, checks),
        (
            Sdk::Go,
            None,
            Some((Target::Publisher, Withheld::AllPackets)),
        ),
        (Sdk::Js, None, None),
    ] {
        let (mut world, alice, _) = call(sdk);
        let bob = world.join_default("bob");
        world.advance(Duration::from_secs(5));
        world.input(alice, Input::ForwarderLost);
        world.advance(Duration::from_secs(30));
        assert_eq!(withheld(&mut world, alice), at_once);
        world.publish(bob, microphone());
        world.advance(Duration::from_secs(1));
        assert_eq!(withheld(&mut world, alice), for_track);
    }
}

#[test]
fn client_with_only_one_resume_gets_no_prompt_before_its_ping_timeout() {
    for sdk in [Sdk::Swift, Sdk::Flutter] {
        let (mut world, alice, _) = call(sdk);
        world.input(alice, Input::ForwarderLost);
        world.join_default("bob");
        world.advance(Duration::from_secs(19));
        assert_eq!(withheld(&mut world, alice), None);
        world.advance(Duration::from_secs(1));
        assert!(withheld(&mut world, alice).is_some());
    }
}

#[test]
fn track_from_just_before_the_loss_of_a_forwarder_prompts_unless_the_client_has_sent_a_request() {
    for has_request in [false, true] {
        let (mut world, alice, _) = call(Sdk::Go);
        let bob = world.join_default("bob");
        world.advance(Duration::from_secs(5));
        world.publish(bob, microphone());
        if has_request {
            world.send_request(alice, ClientMessage::Ping(1));
        }
        world.advance(Duration::from_secs(3));
        world.input(alice, Input::ForwarderLost);
        world.advance(Duration::from_secs(3));
        assert_eq!(withheld(&mut world, alice).is_none(), has_request);
    }
}

#[test]
fn session_with_working_media_outlasts_the_resume_timeout_if_its_forwarder_has_crashed() {
    for has_media in [true, false] {
        let mut world = World::new();
        let mut forwarded = client_of(Sdk::Js, "");
        forwarded.forwarder = Some(NodeId(3));
        let alice = world.join(claims("alice"), forwarded);
        world.media(alice, CONNECTED);
        world.input(alice, Input::SignalClosed);
        if !has_media {
            let target = Target::Subscriber;
            world.media(alice, media::Event::Closed { target });
        }
        let due = world.now + world.config.resume_timeout;
        let session = &mut world.clients[alice].session;
        assert_eq!(session.former_forwarder(world.now), None);
        assert_eq!(session.former_forwarder(due).is_some(), has_media);
        if has_media {
            world.now = due;
            world.input(alice, Input::ForwarderLost);
            world.advance(Duration::from_secs(60));
            assert_eq!(world.room().participants.len(), 1);
        }
    }
}

#[test]
fn client_that_drops_no_repeats_gets_messages_before_its_resume_only_after_the_loss_of_a_region() {
    let (mut world, alice, _) = call(Sdk::Node);
    let next = world.restore_on_standby(alice, RestoredTracks::default());
    world.media(next, CONNECTED);
    world.media(next, OPEN);
    world.advance(Duration::from_secs(10));
    world.receive_data(next, &data_from(&"PA_bob".into(), 1));
    assert!(delivered(&mut world, next).is_empty());
    let session = &mut world.clients[next].session;
    let Phase::Live(live) = &mut session.phase else {
        panic!("the session is not live");
    };
    live.run_socketless(&mut session.core, Loss::Region);
    world.receive_data(next, &data_from(&"PA_bob".into(), 2));
    assert_eq!(delivered(&mut world, next), [1, 2]);
}

#[test]
fn new_participant_prompts_a_resume() {
    let (mut world, alice, _) = call(Sdk::Android);
    world.input(alice, Input::ForwarderLost);
    world.join_default("bob");
    world.advance(Duration::from_secs(3));
    assert!(withheld(&mut world, alice).is_some());
}

#[test]
fn session_obeys_the_room_and_reports_an_unpublished_track_at_the_resume() {
    let (mut world, alice, track) = call(Sdk::Android);
    let mut restored = RestoredTracks::default();
    restored.subscribed.push("TR_revoked".into());
    let next = world.restore_on_standby(alice, restored);
    world.command(set_muted(&track, true));
    world.command(Command::UnpublishTrack {
        room: "room".into(),
        identity: "alice".into(),
        track: track.clone(),
    });
    let media = world.clients[next].take_media();
    assert!(
        matches!(
            media[..],
            [
                ..,
                media::Command::Unsubscribe { .. },
                media::Command::SetMuted { muted: true, .. },
                media::Command::Unpublish { .. }
            ]
        ),
        "{media:?}"
    );
    world.resume(next, client_of(Sdk::Android, ""));
    world.send_request(next, ClientMessage::SyncState(sync_state(&[&track])));
    assert!(matches!(
        world.clients[next].replies[1],
        Message::TrackUnpublished(_)
    ));
    assert_eq!(leave(&world, next), None);
}

#[test]
fn resume_repeats_an_unmute_by_the_api_but_never_reverts_an_uncommitted_mute() {
    for (is_committed, remote_unmute) in [(true, true), (false, true), (true, false)] {
        let settings = crate::config::SessionConfig {
            remote_unmute,
            ..config()
        };
        let (mut world, alice, track) = call_in(World::with(settings), Sdk::Android);
        world.no_quorum = !is_committed;
        world.send_request(
            alice,
            ClientMessage::Mute(proto::MuteTrackRequest {
                sid: track.to_string(),
                muted: true,
            }),
        );
        world.no_quorum = false;
        let next = world.restore_on_standby(alice, RestoredTracks::default());
        if is_committed {
            world.command(set_muted(&track, false));
        }
        world.resume(next, client_of(Sdk::Android, ""));
        let is_unmuted =
            matches!(&world.clients[next].replies[1], Message::Mute(mute) if !mute.muted);
        assert_eq!(is_unmuted, is_committed && remote_unmute);
    }
}

#[test]
fn forwarder_reattaches_only_a_client_with_the_restored_descriptions_and_a_working_path() {
    for (answer, has_path) in [("new", true), ("old", true), ("new", false)] {
        let mut world = World::new();
        for id in [1, 2] {
            let mut node = flotilla_model::fixture::node(id);
            node.standby_addresses = vec![flotilla_model::cluster::ShardAddresses(
                node.relay_addresses.clone(),
            )];
            world.command(Command::PutNode(node));
        }
        let alice = world.join(claims("alice"), client_of(Sdk::Android, ""));
        let target = Target::Subscriber;
        world.media(alice, CONNECTED);
        world.media(
            alice,
            media::Event::Offer {
                target,
                id: 1,
                sdp: "offer".into(),
                mid_to_track: Default::default(),
            },
        );
        assert_eq!(
            world.clients[alice].session.reattach_digest(),
            None,
            "the offer is unanswered"
        );
        world.send_request(
            alice,
            ClientMessage::Answer(proto::SessionDescription {
                r#type: "answer".into(),
                sdp: "new".into(),
                ..Default::default()
            }),
        );
        let mut parameters = client_of(Sdk::Android, "");
        parameters.reattaches = world.clients[alice].session.reattach_digest();
        let mut restored = RestoredTracks::default();
        restored.exchanges.offer(target, "offer");
        restored.exchanges.answer(target, answer);
        let next = world.restore_on_standby(alice, restored);
        world.resume(next, parameters);
        if has_path {
            world.media(next, OPEN);
        }
        world.advance(Duration::from_secs(1));
        let client = &world.clients[next];
        assert_eq!(client.connected, answer == "new" && has_path);
        assert!(matches!(
            client.replies.first(),
            None | Some(Message::Update(_))
        ));
        assert!(
            !client
                .media
                .iter()
                .any(|command| matches!(command, media::Command::RestartIce))
        );
    }
}

#[test]
fn client_with_only_one_resume_notices_a_silent_region_after_its_url_has_moved() {
    let config = config();
    for (sdk, seconds) in [(Sdk::Swift, 40), (Sdk::Rust, 40), (Sdk::Js, 15)] {
        let client = flotilla_model::participant::Client {
            sdk: sdk as i32,
            ..Default::default()
        };
        assert_eq!(config.ping_timeout_with_backup(&client).as_secs(), seconds);
    }
}
