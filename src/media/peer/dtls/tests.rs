//! DTLS handshakes against an rtc-dtls client in either role, over a lossy network with virtual
//! time. The client retransmits flights as browsers do.

mod false_start;

use proptest::prelude::*;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use rtc_crypto::RTCCryptoProvider;
use rtc_crypto::providers::AwsLcRsProvider;
use rtc_dtls::config::{ClientAuthType, ConfigBuilder, ExtendedMasterSecretType, HandshakeConfig};
use rtc_shared::TransportProtocol;

use super::*;
use crate::peer::srtp::{self, Profile};

const BOTH: [SrtpProtectionProfile; 2] = [
    // Chromium's order of preference.
    SrtpProtectionProfile::Srtp_Aes128_Cm_Hmac_Sha1_80,
    SrtpProtectionProfile::Srtp_Aead_Aes_128_Gcm,
];

/// The DTLS endpoint of a simulated WebRTC client.
pub(crate) struct Client {
    pub(crate) endpoint: Endpoint,
    flight: Flight,
    pub(crate) out: VecDeque<Bytes>,
    pub(crate) data: VecDeque<Bytes>,
    pub(crate) connected: bool,
    pub(crate) closed: bool,
    pub(crate) fingerprint: Fingerprint,
}

impl Client {
    /// Creates a client that starts the handshake with a ClientHello.
    pub(crate) fn new(now: Instant, profiles: &[SrtpProtectionProfile], mtu: usize) -> Self {
        let (config, fingerprint) = Self::config(profiles, mtu, true);
        let mut endpoint = Endpoint::new(PEER, TransportProtocol::UDP, None);
        endpoint.connect(now, PEER, config, None).expect("starts");
        let mut this = Self::with(endpoint, fingerprint);
        this.take_transmits(now);
        this
    }

    /// Creates a client that waits for the node's ClientHello.
    pub(crate) fn passive(profiles: &[SrtpProtectionProfile], mtu: usize) -> Self {
        let (config, fingerprint) = Self::config(profiles, mtu, false);
        let endpoint = Endpoint::new(PEER, TransportProtocol::UDP, Some(config));
        Self::with(endpoint, fingerprint)
    }

    fn config(
        profiles: &[SrtpProtectionProfile],
        mtu: usize,
        is_active: bool,
    ) -> (Arc<HandshakeConfig>, Fingerprint) {
        // Share one certificate, because generating it takes longer than a handshake.
        thread_local! {
            static CERTIFICATE: rtc_dtls::crypto::Certificate =
                rtc_dtls::crypto::Certificate::generate_self_signed(
                    vec!["client".to_owned()],
                    AwsLcRsProvider::new().crypto(),
                )
                .expect("generates");
        }
        Self::config_with(CERTIFICATE.with(Clone::clone), profiles, mtu, is_active)
    }

    fn config_with(
        certificate: rtc_dtls::crypto::Certificate,
        profiles: &[SrtpProtectionProfile],
        mtu: usize,
        is_active: bool,
    ) -> (Arc<HandshakeConfig>, Fingerprint) {
        let fingerprint = Fingerprint::of(&certificate.certificate[0]);
        let config = ConfigBuilder::default()
            .with_crypto_provider(Arc::new(AwsLcRsProvider::new()))
            .with_certificates(vec![certificate])
            .with_srtp_protection_profiles(profiles.to_vec())
            .with_insecure_skip_verify(true)
            .with_extended_master_secret(ExtendedMasterSecretType::Require)
            .with_server_name("server".to_owned())
            .with_mtu(mtu)
            .with_maximum_retransmit_number(1000)
            .with_client_auth(ClientAuthType::RequireAnyClientCert)
            .build(is_active, None)
            .expect("builds");
        (Arc::new(config), fingerprint)
    }

    fn with(endpoint: Endpoint, fingerprint: Fingerprint) -> Self {
        Self {
            endpoint,
            // Use the same initial retransmission timeout as libwebrtc.
            flight: Flight::new(Duration::from_millis(50)),
            out: VecDeque::new(),
            data: VecDeque::new(),
            connected: false,
            closed: false,
            fingerprint,
        }
    }

    fn take_transmits(&mut self, now: Instant) {
        let transmits = std::iter::from_fn(|| self.endpoint.poll_transmit());
        let sent: Vec<_> = transmits
            .map(|transmit| transmit.message.freeze())
            .collect();
        if !self.connected && !sent.is_empty() {
            self.flight.begin(now, &sent);
        }
        self.out.extend(sent);
    }

    pub(crate) fn handle(&mut self, now: Instant, datagram: &[u8]) {
        let events = self
            .endpoint
            .read(now, PEER, None, BytesMut::from(datagram));
        for event in events.into_iter().flatten() {
            match event {
                EndpointEvent::HandshakeComplete => {
                    self.connected = true;
                    self.flight.end();
                }
                EndpointEvent::ApplicationData(data) => self.data.push_back(data.freeze()),
                EndpointEvent::PeerClosed => self.closed = true,
                _ => {}
            }
        }
        self.take_transmits(now);
    }

    pub(crate) fn send(&mut self, now: Instant, data: &[u8]) {
        self.endpoint.write(now, PEER, data).expect("connected");
        self.take_transmits(now);
    }

    /// Protects an RTP packet as the DTLS server, with the negotiated profile.
    pub(crate) fn first_srtp_packet(&self) -> Vec<u8> {
        let state = self.endpoint.get_connection_state(PEER).expect("connected");
        let profile = Profile::Aes128Gcm;
        let material = state.export_keying_material(EXPORTER_LABEL, &[], profile.material_len());
        let contexts = srtp::server_contexts(profile, material.expect("exports").as_ref());
        let mut packet = [0x80, 96, 0, 1, 0, 0, 0, 1, 0, 0, 0, 1, 5, 5, 5, 5].to_vec();
        packet.resize(16 + srtp::RTP_OVERHEAD_MAX, 0);
        let (mut sender, _) = contexts.expect("length is right");
        assert!(sender.protect_rtp(&mut packet, 16).is_some());
        packet
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.flight.deadline()
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        self.flight.handle_timeout(now, &mut self.out);
        self.flight.handle_peer_traffic();
    }
}

pub(super) fn certificate() -> Arc<Certificate> {
    thread_local! {
        static CERTIFICATE: Arc<Certificate> = Arc::new(Certificate::generate().expect("generates"));
    }
    CERTIFICATE.with(Clone::clone)
}

fn server(client: &Client) -> Dtls {
    let mut server = Dtls::new(certificate());
    server.set_fingerprint(client.fingerprint);
    server
}

/// A client and a server joined by a simulated network.
struct Net {
    now: Instant,
    client: Client,
    server: Dtls,
    delay: Duration,
    loss: f64,
    rng: ChaCha8Rng,
    /// Datagrams in flight, in delivery order: arrival time, whether to the server, and bytes.
    wire: VecDeque<(Instant, bool, Bytes)>,
    events: Vec<DtlsEvent>,
    /// All datagrams delivered to the server.
    seen: Vec<Bytes>,
}

impl Net {
    fn new(now: Instant, client: Client, server: Dtls, loss: f64, seed: u64) -> Self {
        Self {
            now,
            client,
            server,
            delay: Duration::from_millis(25),
            loss,
            rng: ChaCha8Rng::seed_from_u64(seed),
            wire: VecDeque::new(),
            events: Vec::new(),
            seen: Vec::new(),
        }
    }

    fn flush(&mut self) {
        let due = self.now + self.delay;
        while let Some(datagram) = self.client.out.pop_front() {
            if !self.rng.random_bool(self.loss) {
                self.wire.push_back((due, true, datagram));
            }
        }
        while let Some(datagram) = self.server.poll_transmit() {
            if !self.rng.random_bool(self.loss) {
                self.wire.push_back((due, false, datagram));
            }
        }
        while let Some(event) = self.server.poll_event() {
            self.events.push(event);
        }
    }

    /// Advances to the next delivery or timer. Returns false if there is none.
    fn step(&mut self) -> bool {
        self.flush();
        let next = self.wire.front().map(|(at, ..)| *at);
        let deadlines = [next, self.client.deadline(), self.server.deadline()];
        let Some(now) = deadlines.into_iter().flatten().min() else {
            return false;
        };
        self.now = now;
        while self.wire.front().is_some_and(|(at, ..)| *at <= now) {
            let Some((_, to_server, datagram)) = self.wire.pop_front() else {
                break;
            };
            if to_server {
                let _ = self.server.handle(now, &datagram);
                self.seen.push(datagram);
            } else {
                self.client.handle(now, &datagram);
            }
        }
        self.client.handle_timeout(now);
        self.server.handle_timeout(now);
        // A real client keeps sending ICE checks.
        self.server.handle_ice_check();
        self.flush();
        true
    }

    /// Steps until both ends are connected. Returns the elapsed time.
    fn connect(&mut self) -> Option<Duration> {
        let start = self.now;
        while !(self.client.connected && self.server.is_connected()) {
            if !self.step() || self.now - start > Duration::from_secs(20) {
                return None;
            }
        }
        Some(self.now - start)
    }

    fn settle(&mut self) {
        self.flush();
        while !self.wire.is_empty() || !self.client.out.is_empty() {
            self.step();
        }
    }

    fn failure(&self) -> Option<&'static str> {
        self.events.iter().find_map(|event| match event {
            DtlsEvent::Failed(reason) => Some(*reason),
            _ => None,
        })
    }
}

fn connected(profiles: &[SrtpProtectionProfile], mtu: usize) -> Net {
    let now = crate::test_epoch();
    let client = Client::new(now, profiles, mtu);
    let server = server(&client);
    let mut net = Net::new(now, client, server, 0.0, 1);
    net.connect().expect("connects");
    net
}

/// Checks the 99th percentile of handshake time at each loss rate.
#[test]
fn handshake_as_dtls_server_completes_despite_packet_loss() {
    for (percent, p99_max) in [(0, 100), (5, 450), (10, 700), (20, 1000)] {
        let mut times = Vec::new();
        for seed in 0..200 {
            let now = crate::test_epoch();
            let client = Client::new(now, &BOTH, 1200);
            let server = server(&client);
            let mut net = Net::new(now, client, server, f64::from(percent) / 100.0, seed);
            times.push(
                net.connect()
                    .unwrap_or_else(|| panic!("{percent} % loss, seed {seed}")),
            );
        }
        times.sort();
        let at = |share: usize| times[times.len() * share / 100 - 1].as_millis();
        assert!(
            at(99) <= p99_max,
            "{percent} % loss: median {} ms, p95 {} ms, p99 {} ms",
            at(50),
            at(95),
            at(99)
        );
    }
}

/// Starts a handshake in which the node is the DTLS client.
fn start_active(now: Instant, mtu: usize, loss: f64, seed: u64) -> Net {
    let client = Client::passive(&BOTH, mtu);
    let mut server = server(&client);
    server.begin(now);
    assert!(server.is_active());
    Net::new(now, client, server, loss, seed)
}

#[test]
fn handshake_as_dtls_client_completes_despite_packet_loss() {
    for (percent, p95_max) in [(0, 150), (5, 700), (20, 3000)] {
        let mut times = Vec::new();
        for seed in 0..200 {
            let mtu = if seed % 2 == 0 { 1200 } else { 300 };
            let mut net = start_active(crate::test_epoch(), mtu, f64::from(percent) / 100.0, seed);
            times.push(
                net.connect()
                    .unwrap_or_else(|| panic!("{percent} % loss, seed {seed}")),
            );
        }
        times.sort();
        assert!(times[189].as_millis() <= p95_max, "{percent} %: {times:?}");
    }
}

#[test]
fn handshake_as_dtls_client_derives_matching_srtp_keys() {
    let mut net = start_active(crate::test_epoch(), 1200, 0.0, 1);
    net.connect().expect("connects");
    let client = net.client.endpoint.get_connection_state(PEER);
    let client = client.expect("connected");
    assert_eq!(
        client.srtp_protection_profile(),
        SrtpProtectionProfile::Srtp_Aead_Aes_128_Gcm
    );
    let profile = Profile::Aes128Gcm;
    let material = client
        .export_keying_material(EXPORTER_LABEL, &[], profile.material_len())
        .expect("exports");
    let (mut theirs, mut their_receiver) =
        srtp::server_contexts(profile, material.as_ref()).expect("length is right");
    let (mut ours, mut receiver) = net.server.srtp().expect("connected");
    let mut packet = [0x80, 96, 0, 1, 0, 0, 0, 1, 0, 0, 0, 1, 5, 5, 5, 5].to_vec();
    packet.resize(16 + srtp::RTP_OVERHEAD_MAX, 0);
    let mut back = packet.clone();
    assert!(ours.protect_rtp(&mut packet, 16).is_some());
    assert_eq!(their_receiver.unprotect_rtp(&mut packet), Ok(16));
    assert!(theirs.protect_rtp(&mut back, 16).is_some());
    assert_eq!(receiver.unprotect_rtp(&mut back), Ok(16));
}

#[test]
fn dtls_client_session_is_restored_on_another_node() {
    let mut net = start_active(crate::test_epoch(), 1200, 0.0, 1);
    net.connect().expect("connects");
    net.server.send(b"before").expect("connected");
    let snapshot = net.server.export().expect("connected");
    net.settle();
    let encoded = minicbor::to_vec(&snapshot).expect("encodes");
    let snapshot = minicbor::decode(&encoded).expect("decodes");
    net.server = Dtls::import(certificate(), &snapshot, 1 << 24).expect("imports");
    assert!(net.server.is_active());
    assert_eq!(
        net.server.export().expect("connected").client(),
        net.client.fingerprint
    );
    net.server.send(b"after").expect("connected");
    net.client.send(net.now, b"to the new one");
    net.settle();
    assert_eq!(net.client.data, ["before", "after"]);
    assert!(
        net.events
            .iter()
            .any(|e| matches!(e, DtlsEvent::Data(data) if data == "to the new one"))
    );
}

#[test]
fn client_hello_from_passive_client_is_rejected() {
    let now = crate::test_epoch();
    let mut net = start_active(now, 1200, 0.0, 1);
    let hello = Client::new(now, &BOTH, 1200)
        .out
        .pop_front()
        .expect("a ClientHello");
    assert_eq!(net.server.handle(now, &hello), Err(Discard::DtlsRefused));
    net.connect().expect("connects");
    assert_eq!(net.failure(), None);
}

#[test]
fn server_prefers_the_gcm_srtp_profile() {
    for (offered, profile) in [
        (&BOTH[..], Some(Profile::Aes128Gcm)),
        (&BOTH[..1], Some(Profile::Aes128CmSha1_80)),
        (&BOTH[1..], Some(Profile::Aes128Gcm)),
        (&[], None),
    ] {
        let net = connected(offered, 1200);
        let state = net
            .client
            .endpoint
            .get_connection_state(PEER)
            .expect("connected");
        let number = profile.map(|profile| match profile {
            Profile::Aes128CmSha1_80 => 1,
            Profile::Aes128Gcm => 7,
        });
        let agreed = state.srtp_protection_profile();
        assert_eq!(profile.is_some().then_some(agreed as u16), number);
        assert_eq!(net.server.srtp().is_some(), profile.is_some());
        let Some(profile) = profile else { continue };

        // Check that both endpoints derived the same SRTP keys.
        let len = profile.material_len();
        let material = state
            .export_keying_material(EXPORTER_LABEL, &[], len)
            .expect("exports");
        let (mut sender, _) =
            srtp::server_contexts(profile, material.as_ref()).expect("length is right");
        let (mut ours, _) = net.server.srtp().expect("connected");
        let mut packet = [0x80, 96, 0, 1, 0, 0, 0, 1, 0, 0, 0, 1, 5, 5, 5, 5].to_vec();
        packet.resize(16 + srtp::RTP_OVERHEAD_MAX, 0);
        let mut same = packet.clone();
        assert!(sender.protect_rtp(&mut packet, 16).is_some());
        assert!(ours.protect_rtp(&mut same, 16).is_some());
        assert_eq!(packet, same);
    }
}

#[test]
fn fragmented_handshake_is_reassembled() {
    for mtu in [60, 100, 300] {
        let mut net = connected(&BOTH, mtu);
        net.client.send(net.now, b"hello");
        net.settle();
        assert!(
            net.events
                .iter()
                .any(|e| matches!(e, DtlsEvent::Data(data) if data == "hello"))
        );
    }
}

#[test]
fn reordered_client_flight_needs_no_retransmission() {
    let now = crate::test_epoch();
    let mut client = Client::new(now, &BOTH, 100);
    let mut server = server(&client);
    for _ in 0..2 {
        while let Some(datagram) = client.out.pop_back() {
            server.handle(now, &datagram).expect("is valid");
            server.handle(now, &datagram).expect("is a duplicate");
        }
        while let Some(datagram) = server.poll_transmit() {
            client.handle(now, &datagram);
        }
    }
    assert!(client.connected && server.is_connected());
}

#[test]
fn handshake_takes_two_round_trips_on_slow_paths() {
    for delay in [50, 400, 3000].map(Duration::from_millis) {
        let now = crate::test_epoch();
        let client = Client::new(now, &BOTH, 1200);
        let server = server(&client);
        let mut net = Net::new(now, client, server, 0.0, 1);
        net.delay = delay;
        assert_eq!(net.connect(), Some(4 * delay));
    }
}

#[test]
fn application_data_is_delivered_in_both_directions() {
    let mut net = connected(&BOTH, 1200);
    for index in 0..100_u32 {
        net.client.send(net.now, &index.to_be_bytes());
        net.server.send(&index.to_be_bytes()).expect("connected");
    }
    net.settle();
    let received: Vec<_> = net
        .events
        .iter()
        .filter_map(|event| match event {
            DtlsEvent::Data(data) => Some(data.to_vec()),
            _ => None,
        })
        .collect();
    let expected: Vec<_> = (0..100_u32)
        .map(|index| index.to_be_bytes().to_vec())
        .collect();
    assert_eq!(received, expected);
    assert_eq!(
        net.client
            .data
            .iter()
            .map(|d| d.to_vec())
            .collect::<Vec<_>>(),
        expected
    );
    assert_eq!(net.server.deadline(), None);
}

#[test]
fn fingerprint_mismatch_fails_the_connection() {
    let now = crate::test_epoch();
    let client = Client::new(now, &BOTH, 1200);
    let mut server = Dtls::new(certificate());
    server.set_fingerprint(Fingerprint([1; 32]));
    let mut net = Net::new(now, client, server, 0.0, 1);
    while net.failure().is_none() && net.step() {}
    assert_eq!(
        net.failure(),
        Some("the client's certificate does not match its SDP fingerprint")
    );
    assert!(net.server.srtp().is_none());
    net.settle();
    assert!(net.client.closed, "the client receives an alert");
    assert_eq!(
        net.server.handle(net.now, &net.seen[0]),
        Err(Discard::NotConnected)
    );
}

#[test]
fn application_data_is_buffered_until_the_sdp_fingerprint_is_set() {
    let now = crate::test_epoch();
    let client = Client::new(now, &BOTH, 1200);
    let fingerprint = client.fingerprint;
    let mut net = Net::new(now, client, Dtls::new(certificate()), 0.0, 1);
    while !net.client.connected && net.step() {}
    net.client.send(net.now, b"early");
    net.settle();
    assert!(!net.server.is_connected() && net.events.is_empty() && net.server.srtp().is_none());
    net.server.set_fingerprint(fingerprint);
    net.flush();
    assert!(net.server.is_connected());
    assert!(
        matches!(&net.events[..], [DtlsEvent::Connected, DtlsEvent::Data(data)] if data == "early")
    );
}

#[test]
fn close_sends_an_alert_only_if_requested() {
    for alert in [true, false] {
        let mut net = connected(&BOTH, 1200);
        net.server.close(alert);
        net.settle();
        while let Some((_, _, datagram)) = net.wire.pop_front() {
            net.client.handle(net.now, &datagram);
        }
        assert_eq!(net.client.closed, alert);
        assert_eq!(net.server.send(b"x"), Err(Discard::NotConnected));
    }
    let mut net = connected(&BOTH, 1200);
    net.client.endpoint.close(net.now).expect("closes");
    net.client.take_transmits(net.now);
    net.settle();
    assert!(
        matches!(net.events.last(), Some(DtlsEvent::Closed)),
        "a client that leaves has not failed"
    );
}

#[test]
fn dtls_server_session_is_restored_on_another_node() {
    let mut net = connected(&BOTH, 1200);
    for _ in 0..10 {
        net.server.send(b"from the old one").expect("connected");
    }
    let snapshot = net.server.export().expect("connected");
    for _ in 0..100 {
        net.server.send(b"after the snapshot").expect("connected");
    }
    net.settle();
    let keys = |dtls: &Dtls| {
        let (mut sender, _) = dtls.srtp().expect("connected");
        let mut packet = [0x80, 96, 0, 1, 0, 0, 0, 1, 0, 0, 0, 1, 5, 5, 5, 5].to_vec();
        packet.resize(16 + srtp::RTP_OVERHEAD_MAX, 0);
        sender.protect_rtp(&mut packet, 16);
        packet
    };
    let before = keys(&net.server);
    // Skip far more record numbers than the previous home used.
    let skip = 1 << 24;
    net.server = Dtls::import(certificate(), &snapshot, skip).expect("imports");
    assert_eq!(net.server.sequence(), snapshot.sequence() + u64::from(skip));
    assert_eq!(keys(&net.server), before);
    net.client.data.clear();
    net.server.send(b"from the new one").expect("connected");
    net.client.send(net.now, b"to the new one");
    net.settle();
    assert_eq!(net.client.data, ["from the new one"]);
    assert!(
        net.events
            .iter()
            .any(|e| matches!(e, DtlsEvent::Data(data) if data == "to the new one"))
    );
    assert!(format!("{snapshot:?}").len() < 40, "Debug omits the keys");
}

#[test]
fn invalid_dtls_snapshot_is_rejected() {
    let snapshot = connected(&BOTH, 1200).server.export().expect("connected");
    let encoded = minicbor::to_vec(&snapshot).expect("encodes");
    for at in 0..encoded.len() {
        let mut changed = encoded.clone();
        changed[at] ^= 0xff;
        if let Ok(changed) = minicbor::decode::<DtlsSnapshot>(&changed) {
            let _ = Dtls::import(certificate(), &changed, 0);
        }
    }
    let used_up = snapshot.at((1 << 48) - 5);
    let refused = Dtls::import(certificate(), &used_up, 1 << 24);
    assert_eq!(refused.err(), Some(Discard::LimitReached));
}

#[test]
fn lost_last_flight_is_retransmitted() {
    let mut net = connected(&BOTH, 1200);
    // Replay the client's last datagram, as if the server's final flight had been lost.
    let repeated = net.seen.last().expect("connected").clone();
    let mut sent = 0;
    for _ in 0..200 {
        net.now += Duration::from_millis(50);
        let _ = net.server.handle(net.now, &repeated);
        while net.server.poll_transmit().is_some() {
            sent += 1;
        }
    }
    assert!((10..=60).contains(&sent), "{sent}");
    assert!(net.server.is_connected());
}

#[test]
fn retransmitted_flight_has_new_record_numbers() {
    let now = crate::test_epoch();
    let client = Client::new(now, &BOTH, 1200);
    let mut server = server(&client);
    server.handle(now, &client.out[0]).expect("a ClientHello");
    server.handle_timeout(now + flight::INTERVAL_MIN);
    let sent: Vec<_> = std::iter::from_fn(|| server.poll_transmit()).collect();
    let records = sent.iter().flat_map(|bytes| record::split(bytes)).flatten();
    assert!(records.map(|record| record.bytes[10]).eq(0..10));
}

#[test]
fn rsa_key_below_the_bound_is_refused_in_both_roles() {
    let now = crate::test_epoch();
    let provider = AwsLcRsProvider::new();
    let rsa = rtc_dtls::crypto::Certificate::generate_self_signed_with_alg(
        vec!["client".to_owned()],
        &rcgen::PKCS_RSA_SHA256,
        provider.crypto(),
    )
    .expect("generates a key of 2,048 bits");
    for (is_active, bits_min) in [(true, 2048), (true, 2049), (false, 2048), (false, 2049)] {
        let (config, fingerprint) = Client::config_with(rsa.clone(), &BOTH, 1200, is_active);
        let listening = (!is_active).then(|| config.clone());
        let mut client = Client::with(
            Endpoint::new(PEER, TransportProtocol::UDP, listening),
            fingerprint,
        );
        let mut server = server(&client);
        server.rsa_bits_min = bits_min;
        if is_active {
            client
                .endpoint
                .connect(now, PEER, config, None)
                .expect("starts");
            client.take_transmits(now);
        } else {
            server.begin(now);
        }
        let mut net = Net::new(now, client, server, 0.0, 1);
        assert_eq!(
            net.connect().is_some(),
            bits_min == 2048,
            "{is_active} {:?}",
            net.failure()
        );
        assert_eq!(
            net.failure()
                .is_some_and(|reason| reason.contains("RSA key")),
            bits_min > 2048
        );
    }
}

#[test]
fn connection_fails_before_it_uses_a_record_number_of_the_next_home() {
    let net = connected(&BOTH, 1200);
    let mut session = net.server.export().expect("connected");
    session.select_range(1, false);
    let end = 2 * snapshot::RECORDS_PER_HOME;
    let mut home = Dtls::import(certificate(), &session.at(end - 5), 2).expect("imports");
    while home.send(b"data").is_ok() {
        assert!(home.sequence() < end);
    }
    assert_eq!(home.sequence(), end - 1);
    assert!(matches!(home.poll_event(), Some(DtlsEvent::Failed(_))));
}

#[test]
fn stalled_handshake_times_out() {
    let now = crate::test_epoch();
    let client = Client::new(now, &BOTH, 1200);
    let mut server = server(&client);
    server.handle(now, &client.out[0]).expect("a ClientHello");
    let mut sent = 0;
    while let Some(deadline) = server.deadline() {
        server.handle_timeout(deadline);
        sent += std::iter::from_fn(|| server.poll_transmit()).count();
    }
    assert!(matches!(server.poll_event(), Some(DtlsEvent::Failed(_))));
    assert_eq!(sent, 4, "the flight, and three retransmissions");
}

#[test]
fn replayed_handshake_does_not_affect_the_connection() {
    let mut net = connected(&BOTH, 1200);
    for datagram in net.seen.clone() {
        let _ = net.server.handle(net.now, &datagram);
    }
    net.client.send(net.now, b"still here");
    net.settle();
    assert_eq!(net.failure(), None);
    assert!(
        net.events
            .iter()
            .any(|e| matches!(e, DtlsEvent::Data(data) if data == "still here"))
    );
}

/// Corrupts random bytes of a real handshake at every step.
#[test]
fn corrupted_handshakes_never_panic() {
    let mut rng = ChaCha8Rng::seed_from_u64(3);
    for round in 0..300_u64 {
        let now = crate::test_epoch();
        let client = Client::new(now, &BOTH, if round % 2 == 0 { 1200 } else { 120 });
        let server = server(&client);
        let mut net = Net::new(now, client, server, 0.05, round);
        for _ in 0..40 {
            if let Some((_, true, datagram)) = net.wire.front() {
                let mut bad = datagram.to_vec();
                for _ in 0..rng.random_range(1..4) {
                    let at = rng.random_range(0..bad.len());
                    bad[at] = rng.random();
                }
                if rng.random_bool(0.2) {
                    bad.truncate(rng.random_range(0..bad.len()));
                }
                let _ = net.server.handle(net.now, &bad);
            }
            if !net.step() {
                break;
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]
    #[test]
    fn arbitrary_records_never_panic_or_disconnect(
        records in proptest::collection::vec(
            (20_u8..24, 0_u16..3, proptest::collection::vec(any::<u8>(), 0..80)), 1..6),
        established in any::<bool>(),
    ) {
        thread_local! {
            static NET: std::cell::RefCell<Option<Net>> = const { std::cell::RefCell::new(None) };
        }
        let mut datagram = Vec::new();
        for (content, epoch, payload) in records {
            let at = datagram.len();
            datagram.extend(record::write(ContentType::Handshake, 7, &payload));
            datagram[at] = content;
            datagram[at + 3..at + 5].copy_from_slice(&epoch.to_be_bytes());
        }
        if established {
            NET.with_borrow_mut(|net| {
                let net = net.get_or_insert_with(|| connected(&BOTH, 1200));
                let _ = net.server.handle(net.now, &datagram);
                assert!(net.server.is_connected());
            });
        } else {
            let now = crate::test_epoch();
            let client = Client::new(now, &BOTH, 1200);
            let mut server = server(&client);
            let _ = server.handle(now, &datagram);
            let _ = server.handle(now, &client.out[0]);
            let _ = server.handle(now, &datagram);
        }
    }
}

#[test]
fn short_record_ranges_are_disjoint_and_stay_below_the_limit_of_firefox() {
    let mut session = connected(&BOTH, 1200).server.export().expect("connected");
    for moves in 1..=104 {
        let previous_end = session.range_end();
        session.select_range(moves, true);
        assert_eq!(session.sequence(), previous_end);
    }
    assert_eq!(session.range_end(), 90 << 28);
}
