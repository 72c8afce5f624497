//! Tests of publishing: SSRC identification, RTCP feedback, audio levels, events and command order.

use flotilla_model::id::Epoch;
use flotilla_model::track::Kind;

use super::clients::{Publisher, Subscriber};
use super::world::{Network, World};
use crate::command::{PeerId, Settings};
use crate::event::Event;

#[test]
fn ssrc_to_layer_mapping_survives_sdp_renegotiation() {
    let mut world = World::new(1, 20);
    world.publish(0, Publisher::video(1, "TR_v", true));
    world.subscribe(0, Subscriber::new(2, "TR_v", Kind::Video, true));
    world.run_ms(1_000);
    let before = world.subscriber(2).packets();
    let mut section = world.publisher_mut(1).section.clone();
    let now = world.now;
    let router = &mut world.nodes[0].router;
    router.set_receive(now, PeerId(1), vec![section.clone()]);
    // Insert a second track's media section before the first. By now, the client has stopped
    // sending the RID and MID extensions.
    let mut other = section.clone();
    other.mid = "0".to_owned();
    other.track = "TR_other".into();
    section.mid = "1".to_owned();
    router.set_receive(now, PeerId(1), vec![other, section]);
    world.run_ms(1_000);
    assert!(world.subscriber(2).packets() > before + 150);
    assert_eq!(world.subscriber(2).gaps(), 0);
    world.subscriber(2).assert_decodable();
}

#[test]
fn rtx_without_repaired_rid_is_matched_to_its_layer() {
    let mut world = World::new(1, 21);
    world.client_network = Network {
        loss: 0.05,
        delay_ms: 10,
        jitter_ms: 0,
    };
    let mut publisher = Publisher::video(1, "TR_v", true);
    publisher.sends_repaired_rid = false;
    // The RTX packets carry no RID, so the router must infer their simulcast layer.
    world.publish(0, publisher);
    world.subscribe(0, Subscriber::new(2, "TR_v", Kind::Video, true));
    world.run_ms(6_000);
    world.client_network.loss = 0.0;
    world.run_ms(500);
    assert!(world.subscriber(2).delivered() >= 0.999);
    world.subscriber(2).assert_decodable();
    let stats = world.nodes[0].router.stats(world.now);
    for layer in &stats.tracks[0].layers {
        assert!(layer.packets_repaired > 2, "{layer:?}");
        assert_eq!(layer.packets_lost, 0, "{layer:?}");
    }
}

#[test]
fn publisher_gets_receiver_reports_and_twcc_for_all_layers() {
    let mut world = World::new(1, 22);
    world.publish(0, Publisher::video(1, "TR_v", true));
    world.run_ms(5_000);
    let publisher = world.publisher_mut(1);
    assert!(publisher.encodings.iter().all(|e| e.reports >= 4));
    assert!(
        publisher.twcc_reported > 1_500,
        "{}",
        publisher.twcc_reported
    );
    assert_eq!(publisher.remb, None);
}

#[test]
fn publisher_without_twcc_gets_remb() {
    let mut world = World::new(1, 23);
    let mut publisher = Publisher::video(1, "TR_v", true);
    publisher.section.feedback.twcc = false;
    world.publish(0, publisher);
    world.run_ms(3_000);
    let publisher = world.publisher_mut(1);
    assert_eq!(publisher.twcc_reported, 0);
    assert!(publisher.remb.is_some_and(|bps| bps >= 1_000_000));
}

#[test]
fn audio_levels_are_reported_until_the_track_is_silent() {
    let mut world = World::new(1, 24);
    let mut loud = Publisher::audio(1, "TR_loud");
    loud.audio_level = Some(0x80 | 10);
    let mut quiet = Publisher::audio(2, "TR_quiet");
    quiet.audio_level = Some(90);
    world.publish(0, loud);
    world.publish(0, quiet);
    world.run_ms(2_000);
    world.publisher_mut(1).audio_level = Some(90);
    world.run_ms(3_000);
    let levels: Vec<f32> = world
        .events(0)
        .iter()
        .filter_map(|event| match event {
            Event::AudioLevels { levels } => {
                assert_eq!(levels.len(), 1);
                assert_eq!(levels[0].0.as_str(), "TR_loud");
                Some(levels[0].1)
            }
            _ => None,
        })
        .collect();
    assert!(levels.len() > 5, "{levels:?}");
    assert!(levels.iter().any(|level| *level >= 0.25), "{levels:?}");
    assert_eq!(levels.last(), Some(&0.0));
    assert!(levels.iter().all(|level| (level * 8.0).fract() == 0.0));
}

#[test]
fn new_audio_subscriber_receives_rtp_within_40_ms_and_without_sequence_number_gaps() {
    let mut world = World::new(1, 25);
    let mut publisher = Publisher::audio(1, "TR_a");
    publisher.audio_level = Some(33);
    world.publish(0, publisher);
    world.run_ms(500);
    world.subscribe(0, Subscriber::new(2, "TR_a", Kind::Audio, false));
    world.run_ms(40);
    assert!(world.subscriber(2).packets() >= 1);
    world.run_ms(1_000);
    assert_eq!(world.subscriber(2).gaps(), 0);
    assert!(world.subscriber(2).drift_ms(48_000) == 0);
    let started = world.events(0).iter().any(|event| {
        matches!(event, Event::SubscriptionStarted { peer: PeerId(2), track } if track.as_str() == "TR_a")
    });
    assert!(started);
}

#[test]
fn only_a_recorder_gets_the_audio_since_its_start_when_it_subscribes_late() {
    for publisher in [Publisher::audio(1, "TR_a"), Publisher::red(1, "TR_a")] {
        let mut world = World::new(1, 25);
        world.publish(0, publisher);
        world.run_ms(400);
        let start = world.now;
        world.run_ms(600);
        let now = world.now;
        world.nodes[0].router.recorder_connected(now, PeerId(2));
        for peer in [2, 3] {
            let mut subscriber = Subscriber::new(peer, "TR_a", Kind::Audio, false);
            subscriber.settings.not_before = Some(start);
            world.subscribe(0, subscriber);
        }
        world.run_ms(1_000);
        let [recorded, heard] = [2, 3].map(|peer| world.subscriber(peer).capture_times_ms());
        assert_eq!([recorded[0], heard[0]], [401, 1001]);
        assert!(recorded.ends_with(&heard));
        assert_eq!(recorded.len() * 10, heard.len() * 16);
        assert_eq!(world.subscriber(2).gaps(), 0);
    }
}

#[test]
fn subscription_created_before_the_track_is_published_receives_media() {
    let mut world = World::new(1, 26);
    let publisher = Publisher::single(1, "TR_v");
    let subscriber = Subscriber::new(2, "TR_v", Kind::Video, true);
    let now = world.now;
    let router = &mut world.nodes[0].router;
    router.set_send(now, PeerId(2), vec![subscriber.section.clone()]);
    router.peer_connected(now, PeerId(2));
    router.subscribe(now, PeerId(2), &"TR_v".into(), Settings::default());
    router.set_receive(now, PeerId(1), vec![publisher.section.clone()]);
    router.publish(now, PeerId(1), &publisher.info, Epoch(1));
    world.publishers.insert(PeerId(1), (0, publisher));
    world.subscribers.insert(PeerId(2), (0, subscriber));
    world.run_ms(1_000);
    assert!(world.subscriber(2).packets() > 100);
    world.subscriber(2).assert_decodable();
    let events = world.events(0);
    let described = events.iter().any(|event| {
        matches!(event, Event::TrackDescribed { codecs, .. }
            if codecs[0].mime == "video/vp8" && codecs[0].layers[0].ssrc == 1_000)
    });
    assert!(described, "{events:?}");
    let started = |event: &&Event| matches!(event, Event::TrackStarted { .. });
    assert_eq!(events.iter().filter(started).count(), 1);
}

#[test]
fn subscriber_sees_no_rtp_sequence_number_gap_when_the_publisher_reconnects() {
    let mut world = World::new(1, 27);
    world.publish(0, Publisher::video(1, "TR_v", true));
    world.subscribe(0, Subscriber::new(2, "TR_v", Kind::Video, true));
    world.run_ms(1_000);
    world.publishers.clear();
    let now = world.now;
    world.nodes[0].router.remove_peer(now, PeerId(1));
    world.run_ms(1_000);
    let before = world.subscriber(2).packets();
    world.publish(0, Publisher::video(5, "TR_v", true));
    world.run_ms(1_500);
    let subscriber = world.subscriber(2);
    assert!(subscriber.packets() > before + 100);
    assert_eq!(subscriber.gaps(), 0);
    let now = world.now;
    let router = &mut world.nodes[0].router;
    router.remove_peer(now, PeerId(2));
    router.unpublish(now, &"TR_v".into());
    router.remove_peer(now, PeerId(5));
    router.remove_link(now, super::world::node_id(1));
    world.run_ms(50);
    assert_eq!(world.nodes[0].router.deadline(), None);
    assert!(world.nodes[0].router.stats(world.now).tracks.is_empty());
}

#[test]
fn streams_follow_their_rids_when_the_layers_are_ranked_again() {
    let mut world = World::new(1, 27);
    let publisher = Publisher::video(1, "TR_v", true);
    let mut info = publisher.info.clone();
    world.publish(0, publisher);
    world.subscribe(0, Subscriber::new(2, "TR_v", Kind::Video, true));
    world.run_ms(3_000);
    assert_eq!(world.subscriber(2).layers().last(), Some(&2));
    let router = &mut world.nodes[0].router;
    info.codecs = router.track(&info.sid).expect("published").codecs.to_vec();
    let [low, _, high] = &mut info.codecs[0].layers[..] else {
        panic!("three layers");
    };
    std::mem::swap(&mut low.quality, &mut high.quality);
    router.publish(world.now, PeerId(1), &info, Epoch(1));
    world.run_ms(3_000);
    assert_eq!(world.subscriber(2).layers().last(), Some(&0));
}

#[test]
fn next_track_continues_the_rtp_stream_of_a_player_without_a_gap() {
    let mut world = World::new(1, 28);
    world.publish(0, Publisher::single(1, "TR_v"));
    world.subscribe(0, Subscriber::new(2, "TR_v", Kind::Video, true));
    world.run_ms(1_000);
    world.nodes[0].router.keep_streams(world.now, PeerId(2));
    world.nodes[0].router.unpublish(world.now, &"TR_v".into());
    world.publish(0, Publisher::single(3, "TR_next"));
    world.run_ms(1_000);
    let before = world.subscriber(2).packets();
    let mut section = world.subscriber(2).section.clone();
    section.track = "TR_next".into();
    let router = &mut world.nodes[0].router;
    router.subscribe(world.now, PeerId(2), &section.track, Settings::default());
    router.set_send(world.now, PeerId(2), vec![section]);
    world.run_ms(1_000);
    assert!(
        world.subscriber(2).packets() > before * 2 - 10,
        "starts from the cache"
    );
    assert_eq!(world.subscriber(2).gaps(), 0);
}
