//! Tests of the DTLS client role with False Start (RFC 7918).

use super::*;

const SERVER_KEY_EXCHANGE: u8 = 12;

fn start(loss: f64, seed: u64) -> Net {
    let now = crate::test_epoch();
    let client = Client::passive(&BOTH, 1200);
    let mut server = server(&client);
    server.has_false_start = true;
    server.begin(now);
    Net::new(now, client, server, loss, seed)
}

impl Net {
    fn has_started_early(&self) -> bool {
        let mut events = self.events.iter();
        events.any(|event| matches!(event, DtlsEvent::KeysDerived))
    }

    fn run_to_false_start(&mut self) {
        while !self.has_started_early() && self.failure().is_none() {
            assert!(self.step());
        }
    }
}

#[test]
fn node_sends_with_its_finished_but_exports_only_after_the_peers() {
    let mut net = start(0.0, 1);
    net.run_to_false_start();
    assert!(!net.client.connected && !net.server.is_connected());
    assert!(net.server.srtp().is_some() && net.server.export().is_none());
    net.server.send(b"early").expect("has keys");
    net.connect().expect("connects");
    assert_eq!(net.client.data, ["early"]);

    let state = net.client.endpoint.get_connection_state(PEER);
    let profile = state.expect("connected").srtp_protection_profile();
    assert_eq!(profile, SrtpProtectionProfile::Srtp_Aead_Aes_128_Gcm);
    let snapshot = net.server.export().expect("connected");
    assert_eq!(snapshot.sequence(), 2);
    net.server = Dtls::import(certificate(), &snapshot, 0).expect("imports");
    net.server.send(b"later").expect("connected");
    net.settle();
    assert_eq!(net.client.data, ["early", "later"]);
}

#[test]
fn wrong_fingerprint_gets_no_keys() {
    let mut net = start(0.0, 1);
    net.server.fingerprint = Some(Fingerprint([7; 32]));
    net.run_to_false_start();
    assert_eq!(net.failure(), Some(WRONG_FINGERPRINT));
    assert!(!net.has_started_early() && net.server.srtp().is_none());
    assert!(net.server.send(b"secret").is_err());
}

#[test]
fn wrong_signature_gets_no_keys() {
    let mut net = start(0.0, 1);
    let mut changed = 0;
    while net.failure().is_none() {
        assert!(net.step() && !net.has_started_early());
        for (_, _, datagram) in net.wire.iter_mut().filter(|(_, to_node, _)| *to_node) {
            let records = record::split(datagram).flatten().map(|record| {
                let mut bytes = record.bytes.to_vec();
                if record.content == ContentType::Handshake
                    && record.payload[0] == SERVER_KEY_EXCHANGE
                {
                    let end = bytes.len();
                    bytes[end - 8..].fill(changed);
                    changed += 1;
                }
                bytes
            });
            *datagram = records.collect::<Vec<_>>().concat().into();
        }
    }
    assert!(changed > 0 && net.server.srtp().is_none());
}

#[test]
fn lost_finished_is_repaired_after_a_long_outage_with_much_early_data() {
    let mut net = start(0.0, 1);
    net.run_to_false_start();
    let end = net.now + Duration::from_secs(15);
    while net.now < end {
        for _ in 0..100 {
            net.server.send(b"early").expect("has keys");
        }
        assert!(net.step());
        // The test's peer repeats its Finished only seven times, so it gets no further request.
        let is_connected = net.client.connected;
        net.wire.retain(|(_, to_node, datagram)| {
            !(*to_node || is_connected && record::starts_in_plaintext(datagram))
        });
    }
    assert!(net.client.connected && !net.server.is_connected());
    net.client.send(net.now, b"before its Finished");
    net.connect().expect("connects");
    let is_data = |event: &DtlsEvent| matches!(event, DtlsEvent::Data(_));
    assert!(matches!(net.events[1], DtlsEvent::Connected) && is_data(&net.events[2]));
}

#[test]
fn false_start_completes_despite_packet_loss() {
    for seed in 0..100 {
        let mut net = start(0.1, seed);
        net.run_to_false_start();
        net.server.send(b"early").expect("has keys");
        net.connect().unwrap_or_else(|| panic!("seed {seed}"));
    }
}
