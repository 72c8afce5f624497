//! Engine tests with clients that use captured SDP and real ICE, DTLS, SRTP and SCTP.

mod allocations;
mod proxy;
mod reports;
mod restore;
mod takeover;
mod world;

use std::time::Duration;

use flotilla_model::id::{BootId, Epoch, NodeId, TrackSid};
use flotilla_model::track::{Kind, Quality, Track, TrackCodec};

use super::*;
use crate::codec::red;
use crate::command::{Channel, Quirks, Settings};
use crate::peer::sdp::tests::captures;
use crate::peer::sdp::{self, Description, Direction};
use world::{ParsedRtp, World, engine_address, nack, rtp, seen, track};

const JS_VIDEO_CID: &str = "1c40ce2e-9acf-467d-b58f-8595be7a2456";
const JS_AUDIO_CID: &str = "bb08be43-dfa6-4423-9113-aa30e25b48f5";
const JS_AUDIO_SSRC: u32 = 2_480_357_381;
/// RTP header extension ids in the captured browser SDP.
const MID: u8 = 4;
const RID: u8 = 10;
const AUDIO_LEVEL: u8 = 1;

/// Enough simulated time for a client to connect.
const CONNECT_TIME: Duration = Duration::from_millis(400);

fn peer(client: usize) -> PeerId {
    PeerId(client as u64)
}

/// Connects a browser client that publishes audio and simulcast video.
fn publisher(world: &mut World, engine: usize) -> usize {
    let client = world.client(engine, PeerRole::Single);
    for (sid, kind, cid) in [
        ("TR_AM", Kind::Audio, JS_AUDIO_CID),
        ("TR_VC", Kind::Video, JS_VIDEO_CID),
    ] {
        let command = Command::Publish {
            peer: peer(client),
            track: track(sid, kind, cid),
            epoch: Epoch(1),
        };
        world.command(engine, command);
    }
    world.offer(client, captures::JS_V1_BOTH);
    world.run(CONNECT_TIME);
    assert!(world.clients[client].is_connected());
    client
}

fn subscriber(world: &mut World, engine: usize) -> usize {
    let client = world.client(engine, PeerRole::Single);
    world.subscribe(client, "TR_AM");
    world.subscribe(client, "TR_VC");
    world.offer(client, captures::PY_V1_JOIN);
    client
}

fn audio(number: u16) -> Vec<u8> {
    let extensions: [(u8, &[u8]); 2] = [(MID, b"8"), (AUDIO_LEVEL, &[0x80 | 20])];
    let payload = [0x78, (number >> 8) as u8, number as u8, 1, 2, 3];
    rtp(
        111,
        number == 0,
        1000 + number,
        u32::from(number) * 960,
        JS_AUDIO_SSRC,
        &extensions,
        &payload,
    )
}

/// Builds a single-packet VP8 frame. The last byte identifies the simulcast layer.
fn video(layer: usize, number: u16) -> Vec<u8> {
    let rid: &[u8] = [b"q", b"h", b"f"][layer];
    let extensions: [(u8, &[u8]); 2] = [(MID, b"7"), (RID, rid)];
    let picture = 0x8000 | (300 + number);
    let mut payload = vec![0x90, 0x80, (picture >> 8) as u8, picture as u8];
    if number.is_multiple_of(30) {
        // A key frame: frame tag, start code, 320x180.
        payload.extend([0x50, 0x01, 0x00, 0x9d, 0x01, 0x2a, 0x40, 0x01, 0xb4, 0x00]);
    } else {
        payload.extend([0x51, 0x01, 0x00]);
    }
    payload.extend([0xaa; 200]);
    payload.extend([(number >> 8) as u8, number as u8, layer as u8]);
    let ssrc = 0x1000 + layer as u32;
    let timestamp = 90_000 + u32::from(number) * 3000;
    rtp(
        96,
        true,
        2000 + number,
        timestamp,
        ssrc,
        &extensions,
        &payload,
    )
}

/// Sends audio and video frames, 20 ms of simulated time apart.
fn play(world: &mut World, client: usize, frames: std::ops::Range<u16>) {
    for number in frames {
        world.send_rtp(client, &audio(number));
        for layer in 0..3 {
            world.send_rtp(client, &video(layer, number));
        }
        world.run(Duration::from_millis(20));
    }
}

/// Returns the packets that a client received on the media section `mid`.
fn received(world: &World, client: usize, description: &Description, mid: &str) -> Vec<ParsedRtp> {
    let section = description
        .sections
        .iter()
        .find(|section| section.mid == mid);
    let ssrc = section.expect("the section").ssrcs[0].ssrc;
    world.clients[client]
        .rtp
        .iter()
        .map(|p| seen(p))
        .filter(|s| s.ssrc == ssrc)
        .collect()
}

fn assert_contiguous(packets: &[ParsedRtp], at_least: usize) {
    assert!(packets.len() >= at_least, "{} of {at_least}", packets.len());
    for pair in packets.windows(2) {
        assert_eq!(pair[1].sequence, pair[0].sequence.wrapping_add(1));
    }
}

/// Asserts that the sent media arrived without gaps. Returns the sequence of video layers received.
fn assert_media(
    world: &World,
    client: usize,
    description: &Description,
    mids: &world::Mids,
) -> Vec<u8> {
    let mid = |track: &str| {
        let sid = TrackSid::from(track);
        let found = mids.iter().find(|(_, carried)| **carried == sid);
        found.expect("carried").0.clone()
    };
    let audio_packets = received(world, client, description, &mid("TR_AM"));
    assert_contiguous(&audio_packets, 40);
    // Audio arrives as RED, so each packet also carries the previous payload.
    for pair in audio_packets.windows(2) {
        let [before, packet] =
            [0, 1].map(|index| red::parse(&pair[index].payload).expect("well formed"));
        let number = |payload: &[u8]| u16::from_be_bytes([payload[1], payload[2]]);
        assert_eq!(number(packet.primary), number(before.primary) + 1);
        assert_eq!(pair[1].timestamp.wrapping_sub(pair[0].timestamp), 960);
        assert_eq!(pair[0].pt, 63);
        if let Some(earlier) = packet.redundant[0] {
            assert_eq!(earlier, (960, before.primary));
        }
    }
    let video_packets = received(world, client, description, &mid("TR_VC"));
    assert_contiguous(&video_packets, 20);
    let mut layers = Vec::new();
    for (index, picture) in video_packets.iter().enumerate() {
        assert_eq!(picture.pt, 96);
        let layer = *picture.payload.last().expect("a payload");
        if index == 0 || layers.last() != Some(&layer) {
            assert_eq!(picture.payload[4] & 1, 0, "a layer begins with a key frame");
            layers.push(layer);
        }
    }
    layers
}

#[test]
fn media_is_forwarded_in_single_peer_connection_mode() {
    let mut world = World::new(1);
    let alice = publisher(&mut world, 0);
    let bob = world.client(0, PeerRole::Single);
    world.offer(bob, captures::PY_V1_JOIN);
    world.run(CONNECT_TIME);
    assert_eq!(
        world.count_events(|event| matches!(event, Event::Connected { .. })),
        2
    );
    world.subscribe(bob, "TR_AM");
    world.subscribe(bob, "TR_VC");
    world.run(Duration::from_millis(20));
    let requests = world.count_events(|event| {
        matches!(
            event,
            Event::SectionsNeeded {
                peer: PeerId(1),
                audio: 0,
                video: 0
            }
        )
    });
    assert_eq!(requests, 1);
    let (description, mids) = world.offer(bob, captures::PY_V1_JOIN);
    assert_eq!(mids.len(), 2);
    play(&mut world, alice, 0..100);
    let layers = assert_media(&world, bob, &description, &mids);
    assert_eq!(
        layers.last(),
        Some(&2),
        "the best layer is reached: {layers:?}"
    );
    for track in ["TR_AM", "TR_VC"] {
        let sid = TrackSid::from(track);
        let is = |found: &TrackSid| *found == sid;
        assert_eq!(
            world.count_events(|e| matches!(e, Event::TrackStarted { track, .. } if is(track))),
            1
        );
        assert_eq!(
            world.count_events(
                |e| matches!(e, Event::SubscriptionStarted { peer: PeerId(1), track } if is(track))
            ),
            1
        );
    }
    // Check that the engine learned each simulcast layer's SSRC from the RTP packets.
    let described = world
        .events
        .iter()
        .rev()
        .find_map(|(_, event)| match event {
            Event::TrackDescribed { track, codecs, .. } if *track == "TR_VC".into() => Some(codecs),
            _ => None,
        });
    let layers: Vec<_> = described.expect("described")[0]
        .layers
        .iter()
        .map(|layer| (layer.rid.as_str(), layer.quality, layer.ssrc))
        .collect();
    assert_eq!(
        layers,
        [
            ("q", Quality::Low, 0x1000),
            ("h", Quality::Medium, 0x1001),
            ("f", Quality::High, 0x1002)
        ]
    );
    assert!(
        !world.clients[alice].rtcp.is_empty(),
        "the publisher receives RTCP feedback"
    );
}

#[test]
fn media_is_forwarded_in_dual_peer_connection_mode() {
    let mut world = World::new(1);
    let alice = publisher(&mut world, 0);
    let bob = world.client(0, PeerRole::Subscriber);
    let (offer, mids) = world.answer(bob);
    assert_eq!((offer.sections.len(), mids.len()), (1, 0));
    world.run(CONNECT_TIME);
    assert!(world.clients[bob].is_connected());
    world.subscribe(bob, "TR_AM");
    world.subscribe(bob, "TR_VC");
    let (offer, mids) = world.answer(bob);
    assert_eq!((offer.sections.len(), mids.len()), (3, 2));
    play(&mut world, alice, 0..100);
    assert_media(&world, bob, &offer, &mids);
    // Check that unsubscribing stops the video, and that the next offer marks its SDP media section
    // as inactive.
    let unsubscribe = Command::Unsubscribe {
        peer: peer(bob),
        track: "TR_VC".into(),
    };
    world.command(0, unsubscribe);
    let (offer, mids) = world.answer(bob);
    assert_eq!(mids.len(), 1);
    let video = offer
        .sections
        .iter()
        .find(|s| s.media == sdp::Media::Video)
        .expect("video");
    assert_eq!(video.direction, Direction::Inactive);
    world.run(CONNECT_TIME);
    let before = world.clients[bob].rtp.len();
    play(&mut world, alice, 100..110);
    let after = world.clients[bob].rtp[before..].iter().map(|p| seen(p).pt);
    assert!(after.clone().count() >= 10 && after.clone().all(|pt| pt == 63));
}

#[test]
fn subscriber_receives_a_track_published_after_it_subscribed() {
    let mut world = World::new(1);
    let bob = world.client(0, PeerRole::Single);
    world.subscribe(bob, "TR_AM");
    world.offer(bob, captures::JS_V1_JOIN);
    world.run(CONNECT_TIME);
    let alice = publisher(&mut world, 0);
    world.run(Duration::from_millis(20));
    let requests = world.count_events(|event| {
        matches!(
            event,
            Event::SectionsNeeded {
                peer: PeerId(0),
                ..
            }
        )
    });
    assert_eq!(requests, 1);
    let (description, mids) = world.offer(bob, captures::JS_V1_JOIN);
    play(&mut world, alice, 0..20);
    let mid = mids.keys().next().expect("a section");
    assert_contiguous(&received(&world, bob, &description, mid), 15);
}

/// Returns a track with its negotiated codecs, as other nodes would read it from the replicated
/// state.
fn replicated(world: &World, sid: &str) -> Box<Track> {
    let kind = if sid == "TR_AM" {
        Kind::Audio
    } else {
        Kind::Video
    };
    let mut track = track(sid, kind, "");
    let described = world
        .events
        .iter()
        .rev()
        .find_map(|(_, event)| match event {
            Event::TrackDescribed { track, codecs, .. } if *track == sid.into() => Some(codecs),
            _ => None,
        });
    let codecs: Vec<TrackCodec> = described.expect("described").clone();
    track.codecs = codecs;
    track
}

fn link(world: &mut World) {
    for (engine, other) in [(0, 1), (1, 0)] {
        let command = Command::SetLink {
            node: NodeId(other as u64 + 1),
            boot: BootId(100 + other as u64),
            address: engine_address(other),
        };
        world.command(engine, command);
    }
}

fn relay(world: &mut World) {
    for sid in ["TR_AM", "TR_VC"] {
        let to = Command::RelayTo {
            track: sid.into(),
            node: NodeId(2),
        };
        world.command(0, to);
        let track = replicated(world, sid);
        let from = Command::RelayFrom {
            track,
            node: NodeId(1),
            epoch: Epoch(1),
        };
        world.command(1, from);
    }
}

#[test]
fn track_is_relayed_to_a_subscriber_on_another_engine() {
    let mut world = World::new(2);
    link(&mut world);
    let alice = publisher(&mut world, 0);
    let bob = world.client(1, PeerRole::Single);
    world.offer(bob, captures::NODE_V1_JOIN);
    world.subscribe(bob, "TR_AM");
    world.subscribe(bob, "TR_VC");
    relay(&mut world);
    world.run(CONNECT_TIME);
    let (description, mids) = world.offer(bob, captures::NODE_V1_JOIN);
    assert_eq!(mids.len(), 2);
    play(&mut world, alice, 0..150);
    assert_media(&world, bob, &description, &mids);
    let started = world.count_events(|e| {
        matches!(
            e,
            Event::RelayStarted {
                from: NodeId(1),
                ..
            }
        )
    });
    assert_eq!(started, 2);
    let relays = world.engines[0].stats(world.now).router.relays;
    assert_eq!(relays.len(), 2, "each track crosses once");
    // Check that unpublishing the track removes its relay.
    for engine in 0..2 {
        world.command(
            engine,
            Command::Unpublish {
                track: "TR_VC".into(),
            },
        );
    }
    let relays = world.engines[0].stats(world.now).router.relays;
    assert_eq!(relays.len(), 1);
}

#[test]
fn relay_retransmits_lost_packets() {
    let mut world = World::new(2);
    link(&mut world);
    let alice = publisher(&mut world, 0);
    let bob = world.client(1, PeerRole::Single);
    world.offer(bob, captures::NODE_V1_JOIN);
    world.subscribe(bob, "TR_AM");
    relay(&mut world);
    world.run(CONNECT_TIME);
    let (description, mids) = world.offer(bob, captures::NODE_V1_JOIN);
    play(&mut world, alice, 0..30);
    world.relay_losses = 3;
    play(&mut world, alice, 30..120);
    world.run(CONNECT_TIME);
    assert_eq!(world.relay_losses, 0);
    let mid = mids.keys().next().expect("a section");
    let mut audio_packets = received(&world, bob, &description, mid);
    audio_packets.sort_by_key(|packet| packet.timestamp);
    assert_contiguous(&audio_packets, 110);
}

#[test]
fn data_channels_carry_messages_both_ways() {
    let mut world = World::new(1);
    let now = |world: &World| world.now;
    let alice = world.client(0, PeerRole::Single);
    world.offer(alice, captures::JS_V1_JOIN);
    world.run(CONNECT_TIME);
    let at = now(&world);
    world.clients[alice].data(at, |_| ());
    world.run(CONNECT_TIME);
    let at = now(&world);
    let stats = world.engines[0].stats(at).discards;
    world.clients[alice].data(at, |sctp| {
        assert!(sctp.connected, "{:?}", stats);
        sctp.open(at, 1, Channel::Lossy);
        sctp.open(at, 3, Channel::Reliable);
    });
    world.run(CONNECT_TIME);
    for wanted in [Channel::Lossy, Channel::Reliable] {
        let open = |event: &Event| matches!(event, Event::ChannelOpen { channel, .. } if *channel == wanted);
        assert_eq!(world.count_events(open), 1);
    }
    let at = now(&world);
    world.clients[alice].data(at, |sctp| sctp.send(at, 3, b"up"));
    let down = Command::SendData {
        peer: peer(alice),
        channel: Channel::Reliable,
        payload: bytes::Bytes::from_static(b"down"),
        share: None,
        tracking: None,
    };
    world.command(0, down);
    world.run(CONNECT_TIME);
    let up = |event: &Event| matches!(event, Event::Data { channel: Channel::Reliable, payload, .. } if &payload[..] == b"up");
    assert_eq!(world.count_events(up), 1);
    let at = now(&world);
    let received = world.clients[alice].data(at, |sctp| sctp.received.clone());
    assert_eq!(received, [(3, bytes::Bytes::from_static(b"down"))]);
}

#[test]
fn media_is_sent_to_the_new_client_address_after_an_ice_restart() {
    let mut world = World::new(1);
    let alice = publisher(&mut world, 0);
    let bob = world.client(0, PeerRole::Single);
    world.subscribe(bob, "TR_AM");
    let (_, mids) = world.offer(bob, captures::PY_V1_JOIN);
    assert_eq!(mids.len(), 1);
    world.run(CONNECT_TIME);
    play(&mut world, alice, 0..10);
    let now = world.now;
    world.clients[bob].move_to(now, ([10, 0, 9, 9], 6000).into(), "movedUFRAG");
    let (description, mids) = world.offer(bob, captures::PY_V1_JOIN);
    world.run(CONNECT_TIME);
    let connected = |e: &Event| matches!(e, Event::Connected { peer: PeerId(1) });
    assert_eq!(world.count_events(connected), 2);
    let before = world.clients[bob].rtp.len();
    play(&mut world, alice, 10..40);
    assert!(world.clients[bob].rtp.len() >= before + 25);
    let mid = mids.keys().next().expect("a section");
    assert!(received(&world, bob, &description, mid).len() >= 30);
}

#[test]
fn subscriber_connection_is_offered_new_ice_credentials_on_resume() {
    let mut world = World::new(1);
    let bob = world.client(0, PeerRole::Subscriber);
    let (first, _) = world.answer(bob);
    world.run(CONNECT_TIME);
    world.command(0, Command::RestartIce { peer: peer(bob) });
    let now = world.now;
    world.clients[bob].move_to(now, ([10, 0, 9, 9], 6000).into(), "movedUFRAG");
    let (second, _) = world.answer(bob);
    let ufrag = |description: &Description| description.bundle_transport().ufrag;
    assert_ne!(ufrag(&first), ufrag(&second));
    world.run(CONNECT_TIME);
    let connected = |e: &Event| matches!(e, Event::Connected { .. });
    assert_eq!(world.count_events(connected), 2);
}

#[test]
fn subscriber_gets_no_rtp_or_rtcp_while_the_server_suspends_its_peer_connection() {
    let mut world = World::new(1);
    let alice = publisher(&mut world, 0);
    let bob = world.client(0, PeerRole::Single);
    world.subscribe(bob, "TR_AM");
    world.offer(bob, captures::PY_V1_JOIN);
    world.run(CONNECT_TIME);
    play(&mut world, alice, 0..10);
    let before = world.clients[bob].rtp.len();
    assert!(before > 0);
    let suspended = |suspended| Command::SetSuspended {
        peer: peer(bob),
        suspended,
    };
    world.command(0, suspended(true));
    play(&mut world, alice, 10..40);
    world.run(Duration::from_secs(3));
    assert_eq!(world.clients[bob].rtp.len(), before, "not even reports");
    world.command(0, suspended(false));
    play(&mut world, alice, 40..60);
    assert!(world.clients[bob].rtp.len() >= before + 15);
}

#[test]
fn paused_publisher_is_counted_but_not_forwarded() {
    let mut world = World::new(1);
    let alice = publisher(&mut world, 0);
    let bob = world.client(0, PeerRole::Single);
    world.subscribe(bob, "TR_AM");
    world.offer(bob, captures::PY_V1_JOIN);
    world.run(CONNECT_TIME);
    for (is_paused, packets) in [(false, 0..20), (true, 20..40), (false, 40..60)] {
        let before = world.engines[0]
            .stats(world.now)
            .router
            .traffic
            .sent_packets;
        world.engines[0].take_received(peer(alice));
        world.engines[0].set_paused(peer(alice), is_paused);
        play(&mut world, alice, packets);
        let sent = world.engines[0]
            .stats(world.now)
            .router
            .traffic
            .sent_packets
            - before;
        assert_eq!(sent == 0, is_paused, "{sent} packets");
        assert!(world.engines[0].take_received(peer(alice)) >= 20);
    }
}

#[test]
fn closed_peer_connections_leave_no_state_in_the_engine() {
    let mut world = World::new(1);
    let alice = publisher(&mut world, 0);
    let bob = world.client(0, PeerRole::Single);
    world.subscribe(bob, "TR_AM");
    world.subscribe(bob, "TR_unknown");
    world.offer(bob, captures::PY_V1_JOIN);
    world.run(CONNECT_TIME);
    play(&mut world, alice, 0..5);
    for client in [alice, bob] {
        world.command(0, Command::ClosePeer { peer: peer(client) });
    }
    let engine = &world.engines[0];
    assert!(engine.peers.is_empty() && engine.ufrags.is_empty());
    assert_eq!((engine.addresses.len(), engine.tracks.len()), (0, 0));
    // Check that packets for closed peer connections are discarded and counted.
    world.run(Duration::from_secs(1));
    let discards = world.engines[0].stats(world.now).discards;
    assert!(discards.get(Discard::UnknownPeer) > 0);
}

#[test]
fn spoofed_source_address_does_not_displace_a_connected_peer() {
    let mut world = World::new(1);
    let alice = publisher(&mut world, 0);
    let mallory = world.client(0, PeerRole::Single);
    world.offer(mallory, captures::PY_V1_JOIN);
    world.run(CONNECT_TIME);
    let target = world.clients[alice].address;
    let now = world.now;
    world.clients[mallory].move_to(now, target, "themUFRAG");
    world.run(CONNECT_TIME);
    assert_eq!(
        world.engines[0].addresses.get(target.into()),
        Some(peer(alice))
    );
    // The same holds for a check with the ufrag of another shard, which must not get it.
    let check = b"\0\x01\0\x08\x21\x12\xa4\x42twelve bytes\0\x06\0\x04aB:c";
    assert_eq!(crate::peer::ice::shard_of_check(check), Some(1));
    let stranger = engine_address(7).into();
    let engine = &mut world.engines[0];
    assert!(engine.owns(now, target.into(), check) && !engine.owns(now, stranger, check));
    assert_eq!(engine.verified_flow(now, stranger, check), None);
}

#[test]
fn new_peer_connection_fails_if_too_many_exist_or_the_client_sends_no_sdp_answer() {
    let mut world = World::new(1);
    for _ in 0..8 {
        world.client(0, PeerRole::Publisher);
    }
    let failed = |e: &Event| matches!(e, Event::Failed { .. });
    assert_eq!(world.count_events(failed), 0);
    world.client(0, PeerRole::Publisher);
    assert_eq!(world.count_events(failed), 1);
    // Check that a subscriber connection times out if the client never answers the SDP offer.
    let mut world = World::new(1);
    world.client(0, PeerRole::Subscriber);
    world.run(Duration::from_secs(16));
    assert_eq!(world.count_events(failed), 1);
}

#[test]
fn invalid_sdp_offer_is_refused_with_a_reason() {
    let mut world = World::new(1);
    let alice = world.client(0, PeerRole::Single);
    let offer = Command::Offer {
        peer: peer(alice),
        id: 3,
        sdp: Box::new("v=1\r\n".into()),
    };
    world.command(0, offer);
    let answer = Command::Answer {
        peer: peer(alice),
        id: 4,
        sdp: Box::new("v=0\r\n".into()),
    };
    world.command(0, answer);
    for (number, text) in [
        (3, "the description does not begin with v=0"),
        (4, "does not accept answers"),
    ] {
        let refused = |event: &Event| {
            matches!(event, Event::DescriptionRefused { id, reason, .. }
                if *id == number && reason.contains(text))
        };
        assert_eq!(world.count_events(refused), 1, "{text}");
    }
    // Check that the peer connection still accepts a valid offer afterwards.
    world.offer(alice, captures::JS_V1_JOIN);
}

#[test]
fn late_answer_to_an_offer_that_an_ice_restart_has_replaced_is_discarded() {
    let mut world = World::new(1);
    let bob = world.client(0, PeerRole::Subscriber);
    world.run(Duration::from_millis(20));
    let first = world.events.iter().find_map(|(_, event)| match event {
        Event::Offer { id, .. } => Some(*id),
        _ => None,
    });
    world.command(0, Command::RestartIce { peer: peer(bob) });
    let late = Command::Answer {
        peer: peer(bob),
        id: first.expect("an offer"),
        sdp: Box::new(captures::JS_V0_ANSWER.into()),
    };
    world.command(0, late);
    world.answer(bob);
    world.run(CONNECT_TIME);
    let refused = |event: &Event| matches!(event, Event::DescriptionRefused { .. });
    assert_eq!(world.count_events(refused), 0);
    let stats = world.engines[0].stats(world.now);
    assert_eq!(stats.discards.get(Discard::TooOld), 1);
    assert_eq!(stats.peers_connected, 1);
}

#[test]
fn client_stays_connected_despite_garbage_datagrams_and_engine_commands_with_unknown_ids() {
    let mut world = World::new(1);
    let alice = publisher(&mut world, 0);
    let from = world.clients[alice].address;
    let now = world.now;
    for first in 0..=255_u8 {
        for len in [0, 1, 2, 12, 20, 40, 200] {
            let mut bytes = vec![first; len];
            world.engines[0].handle_datagram(now, from, &mut bytes);
        }
    }
    assert!(world.engines[0].stats(now).discards.total() > 1000);
    let unknown = PeerId(99);
    let settings = Settings::default();
    for command in [
        Command::ClosePeer { peer: unknown },
        Command::RestartIce { peer: unknown },
        Command::Unsubscribe {
            peer: unknown,
            track: "TR_x".into(),
        },
        Command::Subscribe {
            peer: unknown,
            track: "TR_x".into(),
            stream: String::new(),
            settings,
        },
        Command::Unpublish {
            track: "TR_x".into(),
        },
        Command::SetMuted {
            track: "TR_x".into(),
            muted: true,
        },
        Command::RemoveLink { node: NodeId(9) },
        Command::StopRelayTo {
            track: "TR_x".into(),
            node: NodeId(9),
        },
        Command::CreatePeer {
            peer: peer(alice),
            role: PeerRole::Single,
            negotiated_channels: false,
            quirks: Quirks::default(),
            restore: None,
        },
    ] {
        world.command(0, command);
    }
    world.run(CONNECT_TIME);
    play(&mut world, alice, 0..3);
    assert_eq!(world.engines[0].stats(world.now).peers_connected, 1);
}

#[test]
fn connection_that_has_used_up_its_ssrcs_is_refused_further_tracks() {
    let mut world = World::new(1);
    let bob = world.client(0, PeerRole::Subscriber);
    world.answer(bob);
    world.run(CONNECT_TIME);
    for (used, refusals) in [(60_000, 0), (65_000, 1)] {
        let connection = world.engines[0].peers.get_mut(&peer(bob)).expect("exists");
        connection
            .transport
            .sender()
            .expect("connected")
            .forbid(&vec![1; used]);
        world.subscribe(bob, "TR_AM");
        world.run(Duration::from_millis(20));
        assert_eq!(
            world.count_events(|event| matches!(event, Event::DescriptionRefused { .. })),
            refusals
        );
    }
}
