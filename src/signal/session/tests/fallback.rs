//! Tests of the fallback from UDP to TCP and TURN/TLS.

use flotilla_model::limit::FALLBACK_MS;

use super::*;
use crate::config::SessionConfig;
use crate::connect::Reconnect;
use crate::ice_servers::{IceServer, Login};
use crate::media::CandidateProtocol::{self, Tcp, Tls, Udp};
use crate::media::PathEvent;
use crate::session::SignalActivity;

const ALICE: usize = 0;
const RTT: Duration = Duration::from_millis(50);
const CONNECTED: media::Event = media::Event::Connected {
    target: Target::Publisher,
};

/// Creates a node with TURN, and one client on UDP.
fn on_udp(change: impl FnOnce(&mut SessionConfig)) -> World {
    let mut config = config();
    config.ice_servers.push(IceServer {
        urls: vec!["turn:a.test".into(), "turns:a.test".into()],
        login: Login::Embedded(Duration::from_secs(1)),
    });
    change(&mut config);
    let mut world = World::with(config);
    world.join_default("alice");
    report(&mut world, PathEvent::Selected(Udp));
    world
}

/// Reports a path event of a client whose signal connection works.
fn report(world: &mut World, event: PathEvent) {
    let activity = SignalActivity {
        last_request: Some(world.now),
        rtt: RTT,
    };
    world.clients[ALICE].session.set_signal_activity(activity);
    world.media(ALICE, media::Event::Path(Target::Publisher, event));
}

fn stored(world: &World) -> Option<CandidateProtocol> {
    let alice = world.room().participants.get(&Identity::from("alice"));
    alice.expect("has joined").client.fallback
}

fn resume(world: &mut World, reason: proto::ReconnectReason) -> proto::ReconnectResponse {
    let mut parameters = parameters(true);
    parameters.reconnect = Some(Reconnect {
        sid: None,
        reason: reason as i32,
    });
    world.clients[ALICE].take();
    world.resume(ALICE, parameters);
    match world.clients[ALICE].take().remove(0) {
        Message::Reconnect(response) => response,
        other => panic!("{other:?}"),
    }
}

fn is_restricted_to_tcp(world: &mut World, client: usize) -> bool {
    let commands = world.clients[client].take_media();
    commands
        .iter()
        .any(|command| matches!(command, media::Command::SetCandidateProtocol(Tcp)))
}

#[test]
fn client_that_never_connects_tries_tcp_then_tls_then_all_candidates() {
    let mut world = on_udp(|_| ());
    report(&mut world, PathEvent::HandshakeStalled(Udp));
    world.advance(Duration::from_secs(6));
    for (protocol, urls, force_relay) in [(Some(Tcp), 2, 0), (Some(Tls), 1, 2), (None, 2, 0)] {
        assert_eq!(stored(&world), protocol);
        assert_eq!(
            leave(&world, ALICE).map(proto::LeaveRequest::action),
            Some(Action::Resume)
        );
        let response = resume(&mut world, proto::ReconnectReason::RrUnknown);
        assert_eq!(response.ice_servers[0].urls.len(), urls);
        assert_eq!(
            response.client_configuration.map(|one| one.force_relay),
            Some(force_relay)
        );
        let answer = media::Event::Answer {
            target: Target::Publisher,
            id: 1,
            sdp: String::new(),
            mid_to_track: [].into(),
        };
        world.media(ALICE, answer);
        world.advance(Duration::from_secs(10));
    }
}

#[test]
fn browser_leaves_udp_at_once_and_gets_time_for_its_handshake_over_tcp() {
    let mut world = World::new();
    let mut browser = parameters(true);
    browser.client.sdk = proto::client_info::Sdk::Js as i32;
    world.join(claims("alice"), browser);
    for protocol in [Udp, Tcp] {
        report(&mut world, PathEvent::Selected(protocol));
        report(&mut world, PathEvent::HandshakeStalled(protocol));
        world.advance(Duration::from_secs(3));
        assert_eq!(stored(&world), Some(Tcp));
        resume(&mut world, proto::ReconnectReason::RrUnknown);
    }
}

#[test]
fn slow_handshake_stays_on_udp() {
    let mut world = on_udp(|_| ());
    report(&mut world, PathEvent::HandshakeStalled(Udp));
    world.advance(Duration::from_secs(4));
    world.media(ALICE, CONNECTED);
    world.advance(Duration::from_secs(20));
    assert_eq!((stored(&world), leave(&world, ALICE)), (None, None));
}

#[test]
fn configuration_selects_the_protocol_after_a_short_connection() {
    let after_failure = |change: fn(&mut SessionConfig)| {
        let mut world = on_udp(change);
        report(&mut world, PathEvent::TimedOut);
        // The client reports the same failure.
        resume(&mut world, proto::ReconnectReason::RrPublisherFailed);
        stored(&world)
    };
    assert_eq!(after_failure(|_| ()), Some(Tcp));
    assert_eq!(
        after_failure(|config| config.has_ice_tcp = false),
        Some(Tls)
    );
    assert_eq!(
        after_failure(|config| config.fallback.tcp_rtt_max = Some(RTT)),
        Some(Tls)
    );
    assert_eq!(
        after_failure(|config| config.fallback.on_failure = false),
        None
    );
}

#[test]
fn long_connection_falls_back_at_its_second_failure() {
    let mut world = on_udp(|_| ());
    world.media(ALICE, CONNECTED);
    world.advance(Duration::from_secs(100));
    for protocol in [None, Some(Tcp)] {
        report(&mut world, PathEvent::Selected(Udp));
        resume(&mut world, proto::ReconnectReason::RrSubscriberFailed);
        assert_eq!(stored(&world), protocol);
    }
}

#[test]
fn outage_of_the_network_or_the_node_causes_no_fallback() {
    let outages: [fn(&mut World); 2] = [
        |world| world.advance(Duration::from_secs(15)),
        |world| {
            world.input(ALICE, Input::LeaseExpired);
            world.input(ALICE, Input::LeaseRenewed);
        },
    ];
    for outage in outages {
        let mut world = on_udp(|_| ());
        outage(&mut world);
        resume(&mut world, proto::ReconnectReason::RrPublisherFailed);
        assert_eq!(stored(&world), None);
    }
}

#[test]
fn packet_loss_causes_a_fallback_only_if_enabled_and_signalling_is_as_fast_as_media() {
    for (on_loss, rtt, protocol) in [
        (true, RTT, Some(Tcp)),
        (true, RTT / 2, None),
        (false, RTT, None),
    ] {
        let mut world = on_udp(|config| {
            config.fallback.on_loss = on_loss;
            config.fallback.tcp_rtt_max = Some(RTT * 2);
        });
        report(&mut world, PathEvent::Unstable { rtt });
        assert_eq!(stored(&world), protocol);
    }
}

#[test]
fn fallback_applies_to_new_joins_until_it_expires() {
    let mut world = on_udp(|_| ());
    report(&mut world, PathEvent::TimedOut);
    let rejoined = world.rejoin(ALICE);
    assert!(is_restricted_to_tcp(&mut world, rejoined));
    for (identity, wait_ms, is_tcp) in [
        ("bob", 0, false),
        ("alice", FALLBACK_MS - 1, true),
        ("alice", 1, false),
    ] {
        world.command(Command::DeleteRoom {
            room: "room".into(),
        });
        world.advance(Duration::from_millis(wait_ms));
        let client = world.join_default(identity);
        assert_eq!(is_restricted_to_tcp(&mut world, client), is_tcp);
    }
}
