//! Tests of a first association that starts with the node's INIT, or with SNAP.

use rtc_sctp::{LocalInit, RemoteInit};

use super::restart::{BINARY, DELAY, Link};
use super::*;

const RELIABLE: u16 = 100;

/// Returns a link on which the INITs of dcsctp and of the node cross, each with a message waiting.
fn crossing(loss: f64, losses: usize) -> Link {
    let mut link = Link::new();
    link.loss = loss;
    link.losses = losses;
    link.server = Sctp::new(ChannelPlan::Negotiated, DataLimits::default());
    link.server.limits.delays_sacks = true;
    let sent = link.server.send(link.now, Channel::Reliable, "down".into());
    sent.expect("queues");
    link.server.start(link.now, true);
    link.browser.send(RELIABLE, BINARY, b"up");
    link
}

fn has_exchanged(link: &Link) -> bool {
    link.received.len() == 1 && link.browser.received.len() == 1
}

#[test]
fn crossing_inits_make_one_association_that_a_standby_can_restore() {
    let mut link = crossing(0.0, 0);
    let time = link.run(Duration::from_secs(1), |link| !link.received.is_empty());
    assert_eq!(time, 4 * DELAY);
    link.run(Duration::from_secs(1), |link| {
        has_exchanged(link) && link.standby.log.is_some()
    });
    assert!(link.server.pending.is_empty() && link.server.state().is_some());
    assert_eq!(link.browser.restarts, 0);
}

#[test]
fn lost_handshake_packets_only_delay_the_first_messages() {
    for losses in 0..8 {
        for loss in [0.0, 0.1, 0.3] {
            crossing(loss, losses).run(Duration::from_secs(60), has_exchanged);
        }
    }
}

#[test]
fn snap_delivers_data_without_a_handshake() {
    let mut net = Net::new(ChannelPlan::Negotiated, 0.0);
    let theirs = LocalInit::generate(&TransportConfig::default());
    let ours = net.server.accept_init(&theirs.chunk_bytes());
    let ours = RemoteInit::parse(&ours.expect("is valid")).expect("is valid");
    let client = &mut net.client;
    let config = ClientConfig::new(TransportConfig::default());
    let begun = client
        .endpoint
        .connect_with_snap(config, PEER, theirs, &ours);
    (client.handle, client.association) = begun.expect("starts");
    client.out.clear();
    client.open_negotiated(RELIABLE);

    net.server.start(net.now, true);
    let tag = net.server.state().expect("can be restored").our_tag;
    let sent = net.server.send(net.now, Channel::Reliable, "down".into());
    sent.expect("is open");
    net.client.send(net.now, RELIABLE, b"up");
    net.run_until(net.now + DELAY + DELAY / 2);
    assert_eq!(net.client.received, [(RELIABLE, "down".into())]);
    assert_eq!(net.received, [(Channel::Reliable, "up".into())]);
    assert_eq!(wire::tag(&net.seen[0]), Some(tag));
}

#[test]
fn malformed_sctp_init_leaves_the_usual_handshake() {
    let valid = LocalInit::generate(&TransportConfig::default()).chunk_bytes();
    let mut net = Net::new(ChannelPlan::Negotiated, 0.0);
    for len in 0..valid.len() {
        assert_eq!(net.server.accept_init(&valid[..len]), None, "{len}");
    }
    net.server.start(net.now, false);
    net.run(|net| net.opened.len() == 3);
    assert_eq!(net.server.accept_init(&valid), None, "it is too late");
}
