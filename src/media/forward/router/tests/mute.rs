//! Tests that a muted track is not forwarded, even if its publisher keeps sending.

use flotilla_model::id::Epoch;
use flotilla_model::track::{Encryption, Kind};

use super::clients::{Publisher, Subscriber};
use super::world::World;
use crate::command::PeerId;
use crate::event::Event;

const TRACK: &str = "TR_a";

fn opus(peer: u64) -> Subscriber {
    Subscriber::new(peer, TRACK, Kind::Audio, false)
}

/// Runs a call for one second. Peer 2 subscribes on the publisher's node, and peer 3 through a relay.
fn call(publisher: Publisher, subscriber: fn(u64) -> Subscriber) -> World {
    let mut world = World::new(2, 1);
    let info = publisher.info.clone();
    world.publish(0, publisher);
    world.route(&info, 0, 1, 1);
    world.subscribe(0, subscriber(2));
    world.subscribe(1, subscriber(3));
    world.run_ms(1_000);
    world
}

fn set_muted(world: &mut World, muted: bool) {
    world.nodes[0]
        .router
        .set_muted(world.now, &TRACK.into(), muted);
}

/// Mutes the track from 1 s to 3 s, and asserts that media stops and resumes. Two more subscribers
/// join during the mute.
fn assert_mute_and_resume(publisher: Publisher, subscriber: fn(u64) -> Subscriber) {
    let mut world = call(publisher, subscriber);
    let relayed = |world: &World| world.nodes[0].router.stats(world.now).relays[0].packets;
    let before = relayed(&world);
    set_muted(&mut world, true);
    world.run_ms(500);
    world.subscribe(0, subscriber(4));
    world.subscribe(1, subscriber(5));
    let now = world.now;
    world.subscriber_mut(2).nack_newest(now);
    world.run_ms(1_500);
    assert_eq!(relayed(&world), before, "a muted track was relayed");
    set_muted(&mut world, false);
    world.run_ms(2_000);
    for peer in 2..6 {
        let subscriber = world.subscriber(peer);
        let times = subscriber.capture_times_ms().into_iter();
        let resumed = times.filter(|at| *at > 1_000).min().expect("media resumes");
        assert!((2_995..3_100).contains(&resumed), "{peer}: {resumed} ms");
        subscriber.assert_decodable();
        assert_eq!(subscriber.gaps(), 0);
        assert!(subscriber.drift_ms(subscriber.section.clock_rate) <= 1);
        let (reported, _) = subscriber.sender_reports.last().expect("a sender report");
        assert!((*reported - world.start).as_millis() > 3_000);
    }
    for node in &world.nodes {
        let stats = node.router.stats(world.now);
        assert!(stats.tracks[0].layers.iter().all(|layer| layer.nacks == 0));
    }
}

#[test]
fn muted_opus_resumes_without_a_sequence_number_gap() {
    assert_mute_and_resume(Publisher::audio(1, TRACK), opus);
}

#[test]
fn muted_audio_does_not_leak_through_redundant_red_blocks() {
    assert_mute_and_resume(Publisher::red(1, TRACK), |peer| {
        Subscriber::red(peer, TRACK)
    });
}

#[test]
fn muted_video_is_dropped_and_resumes_at_a_key_frame() {
    assert_mute_and_resume(Publisher::video(1, TRACK, true), |peer| {
        Subscriber::new(peer, TRACK, Kind::Video, true)
    });
}

#[test]
fn mute_sends_silence_frames_unless_the_track_is_encrypted() {
    for (encryption, expected) in [(Encryption::None, 5), (Encryption::Gcm, 0)] {
        let mut publisher = Publisher::audio(1, TRACK);
        publisher.info.encryption = encryption;
        let mut world = call(publisher, opus);
        set_muted(&mut world, true);
        world.run_ms(2_000);
        for subscriber in [2, 3].map(|peer| world.subscriber(peer)) {
            assert_eq!(
                subscriber.packets() - subscriber.capture_times_ms().len(),
                expected
            );
        }
    }
}

#[test]
fn republishing_a_track_as_muted_stops_its_media_and_audio_levels() {
    let mut publisher = Publisher::audio(1, TRACK);
    publisher.audio_level = Some(10);
    let mut info = publisher.info.clone();
    let mut world = call(publisher, opus);
    info.muted = true;
    world.nodes[0]
        .router
        .publish(world.now, PeerId(1), &info, Epoch(2));
    world.nodes[0].events.clear();
    world.run_ms(1_000);
    assert!(
        world
            .subscriber(2)
            .capture_times_ms()
            .iter()
            .all(|at| *at <= 1_000)
    );
    let is_speaking =
        |event: &Event| matches!(event, Event::AudioLevels { levels } if levels[0].1 > 0.0);
    assert!(!world.events(0).iter().any(is_speaking));
}
