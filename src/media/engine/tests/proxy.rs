//! Tests of `Proxied` takeover. The previous home forwards packets between the client and the new
//! home, until the client connects to the new home directly.

use super::takeover::{self, Call, Protocol};
use super::*;

fn links(world: &mut World) {
    for engine in 0..3 {
        for other in (0..3).filter(|other| *other != engine) {
            let command = Command::SetLink {
                node: NodeId(other as u64 + 1),
                boot: BootId(100 + other as u64),
                address: engine_address(other),
            };
            world.command(engine, command);
        }
    }
}

impl Call {
    /// Moves both clients' connections to engine `to`. Engine `from` then forwards packets between
    /// the clients and `to`.
    fn start_proxy(&mut self, from: usize, to: usize) {
        let now = self.world.now;
        for client in [self.alice, self.bob] {
            let proxied =
                self.world.engines[from].start_proxy(now, peer(client), NodeId(to as u64 + 1));
            let role = if client == self.alice {
                self.protocol.publisher()
            } else {
                self.protocol.subscriber()
            };
            let command = Command::RestorePeer {
                quirks: Default::default(),
                peer: peer(client),
                role,
                negotiated_channels: false,
                proxy: Some(NodeId(from as u64 + 1)),
                from: Box::new(proxied.expect("it is connected").parse().expect("complete")),
            };
            self.world.command(to, command);
        }
        self.publish(to, &["TR_AM", "TR_VC"]);
    }

    fn proxied(&self, engine: usize) -> usize {
        self.world.engines[engine]
            .stats(self.world.now)
            .paths_proxied
    }
}

fn assert_call_survives_proxied_takeover(protocol: Protocol) {
    let mut call = Call::new(protocol);
    links(&mut call.world);
    call.play(0..100);
    call.assert_media();
    let hellos = call.hellos();
    for (hop, (from, to)) in [(0, 1), (1, 2)].into_iter().enumerate() {
        let begin = 100 + 200 * hop as u16;
        call.world.clients[call.bob].rtp.clear();
        call.start_proxy(from, to);
        assert_eq!(call.proxied(from), 2);
        call.world.run(Duration::from_millis(5));
        // Send media before the clients resume signalling. Packets in both directions pass through
        // the previous home.
        call.play(begin..begin + 100);
        call.assert_media();
        assert_eq!(call.world.engines[from].stats(call.world.now).peers, 0);

        // Resume signalling and restart ICE, after which the previous home stops forwarding the
        // clients' packets.
        let sources = call.world.ssrc_senders.len();
        call.move_all(to, true);
        // Wait for ICE to complete. Unlike real clients, test clients abandon the old candidate
        // pair before they have checked the new pair.
        call.world.run(Duration::from_millis(200));
        call.play(begin + 100..begin + 150);
        // Check that no media packet has been lost since the takeover.
        call.assert_media();
        call.assert_data_exchange(call.alice, to, 2 * hop as u8);
        call.assert_data_exchange(call.bob, to, 2 * hop as u8 + 1);
        call.world.run(Duration::from_secs(1));
        assert_eq!(call.proxied(from), 0, "released before the timeout");
        assert_eq!(call.world.ssrc_senders.len(), sources, "no new SSRCs");
        call.world.dead.push(from);
        call.play(begin + 150..begin + 200);
        call.assert_media();
        call.world.dead.pop();
    }
    assert_eq!(call.hellos(), hellos, "no handshake");
    let failed = |e: &Event| matches!(e, Event::Failed { .. } | Event::TrackEnded { .. });
    assert_eq!(call.world.count_events(failed), 0);
}

#[test]
fn single_peer_connection_call_continues_when_the_previous_home_proxies_to_the_new_home() {
    assert_call_survives_proxied_takeover(Protocol::V1);
}

#[test]
fn dual_peer_connection_call_continues_when_the_old_home_proxies_packets_to_the_new_home() {
    assert_call_survives_proxied_takeover(Protocol::V0);
}

#[test]
fn proxy_offer_carries_the_messages_that_are_not_yet_replicated() {
    let world = World::with(3, |config| config.data.delays_sacks = true);
    let mut call = Call::within(Protocol::V1, world);
    links(&mut call.world);
    let at = call.world.now;
    call.world.clients[call.alice].data(at, |sctp| sctp.send(at, takeover::RELIABLE, b"last"));
    call.world.run(Duration::from_millis(250));
    let is_message =
        |event: &Event| matches!(event, Event::Data { payload, .. } if payload == "last");
    assert_eq!(call.world.count_events(is_message), 1);
    call.start_proxy(0, 1);
    call.move_all(1, true);
    call.world.run(Duration::from_secs(5));
    assert_eq!(call.world.count_events(is_message), 2);
}

#[test]
fn previous_home_stops_proxying_client_packets_to_a_dead_new_home_after_a_timeout() {
    let mut call = Call::new(Protocol::V1);
    let now = call.world.now;
    let alice = peer(call.alice);
    let start_proxy =
        |call: &mut Call, engine: usize, to| call.world.engines[engine].start_proxy(now, alice, to);
    assert!(start_proxy(&mut call, 0, NodeId(2)).is_err(), "no link");
    links(&mut call.world);
    assert!(
        start_proxy(&mut call, 1, NodeId(3)).is_err(),
        "no such peer"
    );
    assert_eq!(call.world.engines[0].stats(now).peers, 2);

    call.play(0..20);
    call.start_proxy(0, 1);
    let now = call.world.now;
    let again = call.world.engines[1].start_proxy(now, alice, NodeId(3));
    assert!(again.is_err(), "proxies must not be chained");
    // Kill the new home. Check that the previous home sends no media of its own, and eventually
    // stops forwarding the clients' packets.
    let before = call.world.clients[call.bob].rtp.len();
    let unknown = |call: &Call| {
        let stats = call.world.engines[0].stats(call.world.now);
        stats.discards.get(Discard::UnknownPeer)
    };
    let discarded = unknown(&call);
    call.world.dead.push(1);
    call.world.run(Duration::from_secs(16));
    assert_eq!(call.world.clients[call.bob].rtp.len(), before);
    assert_eq!(call.proxied(0), 0, "the proxy expires");
    call.play(20..25);
    assert!(unknown(&call) > discarded, "no longer proxied");
}
