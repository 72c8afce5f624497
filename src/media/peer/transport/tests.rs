//! Tests of a [`Transport`] against an in-memory ICE, DTLS and SCTP client, with a lossy simulated
//! network and a virtual clock.

use std::time::Duration;

use proptest::prelude::*;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use rtc_dtls::extension::extension_use_srtp::SrtpProtectionProfile;

use super::*;
use crate::peer::demux::{Class, classify};
use crate::peer::dtls;
use crate::peer::ice::request_ufrag;
use crate::peer::ice::tests::Check;
use crate::peer::snapshot::{decode, encode};
use crate::peer::{sctp, srtp};

const PROFILES: [SrtpProtectionProfile; 2] = [
    SrtpProtectionProfile::Srtp_Aes128_Cm_Hmac_Sha1_80,
    SrtpProtectionProfile::Srtp_Aead_Aes_128_Gcm,
];

fn config(channels: ChannelPlan) -> TransportConfig {
    thread_local! {
        static CERTIFICATE: Arc<Certificate> = Arc::new(Certificate::generate().expect("generates"));
    }
    TransportConfig {
        shard: 0,
        ice_checks: None,
        takes_client_role: false,
        rsa_bits_min: crate::peer::dtls::RSA_BITS_MIN,
        certificate: CERTIFICATE.with(Clone::clone),
        timeouts: IceTimeouts::default(),
        channels,
        data: DataLimits::default(),
    }
}

fn plan_fingerprint() -> Fingerprint {
    config(ChannelPlan::Server).certificate.fingerprint()
}

fn address(port: u16) -> Path {
    std::net::SocketAddr::from(([192, 0, 2, 7], port)).into()
}

/// A simulated WebRTC client.
struct Client {
    address: Path,
    server: Credentials,
    dtls: dtls::tests::Client,
    sctp: Option<sctp::tests::Client>,
    next_check: Instant,
    checks: bool,
    answered: bool,
}

struct Call {
    now: Instant,
    client: Client,
    server: Transport,
    loss: f64,
    rng: ChaCha8Rng,
    wire: VecDeque<(Instant, bool, Path, Bytes)>,
    events: Vec<TransportEvent>,
    opened: Vec<Channel>,
    received: Vec<(Channel, Bytes)>,
}

impl Call {
    /// Creates a server transport and a simulated client with the DTLS role `setup`.
    fn new(setup: Setup, plan: ChannelPlan, loss: f64, seed: u64) -> Self {
        let now = crate::test_epoch();
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut server = Transport::new(&config(plan), &mut rng);
        let dtls = if setup == Setup::Passive {
            dtls::tests::Client::passive(&PROFILES, 1200)
        } else {
            dtls::tests::Client::new(now, &PROFILES, 1200)
        };
        let parameters = RemoteParameters {
            setup,
            ..remote(&dtls)
        };
        server.set_remote(now, &parameters).expect("fits");
        let client = Client {
            address: address(5000),
            server: server.local_credentials().clone(),
            dtls,
            sctp: None,
            next_check: now,
            checks: true,
            answered: false,
        };
        Self {
            now,
            client,
            server,
            loss,
            rng,
            wire: VecDeque::new(),
            events: Vec::new(),
            opened: Vec::new(),
            received: Vec::new(),
        }
    }

    fn flush(&mut self) {
        let due = self.now + Duration::from_millis(10);
        let client = &mut self.client;
        if client.checks && self.now >= client.next_check {
            client.next_check =
                self.now + Duration::from_millis(if client.answered { 2500 } else { 50 });
            let check = Bytes::from(Check::new(&client.server, true).bytes());
            self.wire.push_back((due, true, client.address, check));
        }
        if let Some(sctp) = &mut client.sctp {
            while let Some(packet) = sctp.out.pop_front() {
                client.dtls.send(self.now, &packet);
            }
        }
        // Like a browser, send DTLS only after a connectivity check has succeeded.
        while client.answered
            && let Some(datagram) = client.dtls.out.pop_front()
        {
            if !self.rng.random_bool(self.loss) {
                self.wire.push_back((due, true, client.address, datagram));
            }
        }
        while let Some((to, datagram)) = self.server.poll_transmit() {
            if !self.rng.random_bool(self.loss) {
                self.wire.push_back((due, false, to, datagram));
            }
        }
        while let Some(event) = self.server.poll_event() {
            match event {
                TransportEvent::ChannelOpen(channel) => self.opened.push(channel),
                TransportEvent::Data {
                    channel, payload, ..
                } => self.received.push((channel, payload)),
                other => self.events.push(other),
            }
        }
    }

    fn deliver(&mut self, to_server: bool, address: Path, datagram: &[u8]) {
        let now = self.now;
        match (classify(datagram), to_server) {
            (Class::Stun, true) => {
                assert!(request_ufrag(datagram).is_some());
                let _ = self.server.handle_stun(now, address, datagram);
            }
            (Class::Dtls, true) => {
                let _ = self.server.handle_dtls(now, address, datagram);
            }
            (Class::Stun, false) => self.client.answered |= address == self.client.address,
            (Class::Dtls, false) if address == self.client.address => {
                let client = &mut self.client;
                client.dtls.handle(now, datagram);
                if client.dtls.connected {
                    let sctp = client
                        .sctp
                        .get_or_insert_with(|| sctp::tests::Client::new(now));
                    while let Some(packet) = client.dtls.data.pop_front() {
                        sctp.handle(now, packet);
                    }
                }
            }
            (class, _) => assert!(!to_server, "{class:?}"),
        }
    }

    /// Runs until `done` is true. Returns false if `limit` elapses first.
    fn run(&mut self, limit: Duration, mut done: impl FnMut(&Self) -> bool) -> bool {
        let end = self.now + limit;
        self.flush();
        while !done(self) {
            let client = &self.client;
            let deadlines = [
                self.wire.front().map(|(at, ..)| *at),
                client.checks.then_some(client.next_check),
                if client.answered {
                    client.dtls.deadline()
                } else {
                    None
                },
                client.sctp.as_ref().and_then(|sctp| sctp.deadline()),
                self.server.deadline(),
            ];
            let Some(now) = deadlines
                .into_iter()
                .flatten()
                .min()
                .filter(|now| *now <= end)
            else {
                self.now = end;
                return false;
            };
            self.now = self.now.max(now);
            while let Some((_, to_server, address, datagram)) =
                self.wire.pop_front_if(|(at, ..)| *at <= self.now)
            {
                self.deliver(to_server, address, &datagram);
            }
            if self.client.answered {
                self.client.dtls.handle_timeout(self.now);
            }
            if let Some(sctp) = &mut self.client.sctp {
                sctp.handle_timeout(self.now);
            }
            self.server.handle_timeout(self.now);
            self.flush();
        }
        true
    }

    fn connected(plan: ChannelPlan) -> Self {
        Self::connected_with(Setup::Active, plan)
    }

    fn connected_with(setup: Setup, plan: ChannelPlan) -> Self {
        let mut call = Self::new(setup, plan, 0.0, 1);
        let done = |call: &Self| {
            call.server.is_connected() && call.client.sctp.as_ref().is_some_and(|s| s.connected)
        };
        assert!(call.run(Duration::from_secs(10), done));
        call
    }

    fn settle(&mut self) {
        self.run(Duration::from_secs(2), |_| false);
    }

    fn connections(&self) -> usize {
        self.events
            .iter()
            .filter(|event| matches!(event, TransportEvent::Connected))
            .count()
    }

    fn failure(&self) -> Option<&'static str> {
        self.events.iter().find_map(|event| match event {
            TransportEvent::Failed(reason) => Some(*reason),
            _ => None,
        })
    }
}

fn remote(client: &dtls::tests::Client) -> RemoteParameters {
    RemoteParameters {
        ufrag: "them".to_owned(),
        pwd: "their password of enough length".to_owned(),
        fingerprint: client.fingerprint,
        setup: Setup::Active,
    }
}

#[test]
fn transport_can_move_between_threads_and_its_certificate_can_be_shared_by_threads() {
    fn moves<T: Send>() {}
    fn is_shared<T: Send + Sync>() {}
    moves::<Transport>();
    is_shared::<Certificate>();
}

#[test]
fn transport_delivers_data_channel_messages_in_both_directions() {
    let mut call = Call::connected(ChannelPlan::Server);
    assert!(call.run(Duration::from_secs(1), |call| call.opened.len() == 3));
    assert_eq!(call.connections(), 1);
    assert_eq!(call.server.remote(), Some(address(5000)));
    for index in 0..100_u8 {
        let message = Bytes::from(vec![index; 300]);
        call.server
            .send_data(call.now, Channel::Reliable, message, None, None)
            .expect("open");
    }
    call.settle();
    let sctp = call.client.sctp.as_mut().expect("connected");
    assert_eq!(sctp.received.len(), 100);
    for (id, message) in std::mem::take(&mut sctp.received) {
        sctp.send(call.now, id, &message);
    }
    call.settle();
    let echoed: Vec<_> = call
        .received
        .iter()
        .map(|(_, message)| message[0])
        .collect();
    assert_eq!(echoed, (0..100).collect::<Vec<u8>>());
}

#[test]
fn server_sends_client_hello_to_a_passive_client_once_ice_connects() {
    let mut call = Call::new(Setup::Passive, ChannelPlan::Server, 0.0, 1);
    assert_eq!(call.server.setup(), Setup::Active);
    assert!(call.server.poll_transmit().is_none(), "no path yet");
    let done = |call: &Call| call.opened.len() == 3;
    assert!(call.run(Duration::from_secs(5), done));
    assert_eq!((call.connections(), call.failure()), (1, None));
    // The node has the DTLS client role here, so it opens streams with even ids.
    let sctp = call.client.sctp.as_ref().expect("connected");
    let mut streams: Vec<_> = sctp.opened.keys().copied().collect();
    streams.sort_unstable();
    assert_eq!(streams, [0, 2, 4]);
}

#[test]
fn dtls_role_survives_renegotiation_ice_restart_and_takeover() {
    for (theirs, ours) in [
        (Setup::Passive, Setup::Active),
        (Setup::Active, Setup::Passive),
        (Setup::ActPass, Setup::Passive),
    ] {
        let mut call = Call::connected_with(theirs, ChannelPlan::Server);
        assert!(call.run(Duration::from_secs(1), |call| call.opened.len() == 3));
        for again in [Setup::ActPass, Setup::Active, Setup::Passive] {
            call.server.restart_ice(call.now, &mut call.rng);
            let again = RemoteParameters {
                setup: again,
                ..remote(&call.client.dtls)
            };
            call.server.set_remote(call.now, &again).expect("fits");
            assert_eq!(call.server.setup(), ours);
        }
        let snapshot = encode(&call.server.export().expect("connected"));
        let snapshot = decode(&snapshot).expect("reads");
        let skip = Skip {
            records: 1 << 24,
            rtcp: 1000,
        };
        let plan = config(ChannelPlan::Server);
        call.server = Transport::import(&plan, &snapshot, skip, &mut call.rng).expect("imports");
        assert_eq!(call.server.setup(), ours);
        call.client.server = call.server.local_credentials().clone();
        call.client.next_check = call.now;
        call.client.sctp = Some(sctp::tests::Client::new(call.now));
        call.opened.clear();
        assert!(call.run(Duration::from_secs(5), |call| call.opened.len() == 3));
        assert_eq!(call.failure(), None);
    }
}

#[test]
fn transport_connects_despite_packet_loss() {
    let mut times = Vec::new();
    for seed in 0..50 {
        let theirs = if seed % 2 == 0 {
            Setup::Active
        } else {
            Setup::Passive
        };
        let mut call = Call::new(theirs, ChannelPlan::Server, 0.2, seed);
        let start = call.now;
        // Allow a full minute, because rtc-sctp's retransmission timeout starts at 3 s and doubles.
        let done = call.run(Duration::from_secs(60), |call| call.opened.len() == 3);
        assert!(done, "seed {seed}");
        assert_eq!((call.connections(), call.failure()), (1, None));
        times.push(call.now - start);
    }
    times.sort();
    assert!(times[24] < Duration::from_secs(5), "{times:?}");
}

#[test]
fn srtp_keys_differ_per_direction() {
    let mut call = Call::connected(ChannelPlan::Client);
    let mut packet = [0x80, 96, 0, 1, 0, 0, 0, 1, 0, 0, 0, 1, 5, 5, 5, 5].to_vec();
    packet.resize(16 + srtp::RTP_OVERHEAD_MAX, 0);
    let sender = call.server.sender().expect("connected");
    assert_eq!(sender.protect_rtp(&mut packet, 16), Some(32));
    assert_eq!(classify(&packet), Class::Rtp);
    let receiver = call.server.receiver().expect("connected");
    assert!(
        receiver.unprotect_rtp(&mut packet).is_err(),
        "its own packet is not the client's"
    );
}

#[test]
fn ice_restart_changes_the_candidate_pair_without_a_dtls_handshake() {
    let mut call = Call::connected(ChannelPlan::Server);
    assert!(call.run(Duration::from_secs(1), |call| call.opened.len() == 3));
    let before = call.client.server.clone();
    call.server.restart_ice(call.now, &mut call.rng);
    call.server
        .set_remote(call.now, &remote(&call.client.dtls))
        .expect("fits");
    let message = Bytes::from_static(b"on the old path");
    call.server
        .send_data(call.now, Channel::Reliable, message, None, None)
        .expect("open");
    call.settle();
    assert_eq!(call.server.remote(), Some(address(5000)));

    call.client.server = call.server.local_credentials().clone();
    call.client.address = address(6000);
    call.client.next_check = call.now;
    assert!(call.run(Duration::from_secs(1), |call| call.connections() == 2));
    assert_eq!(call.server.remote(), Some(address(6000)));
    let message = Bytes::from_static(b"on the new path");
    call.server
        .send_data(call.now, Channel::Reliable, message, None, None)
        .expect("open");
    call.settle();
    let sctp = call.client.sctp.as_ref().expect("connected");
    let received: Vec<_> = sctp
        .received
        .iter()
        .map(|(_, message)| message.as_ref())
        .collect();
    assert_eq!(received, [&b"on the old path"[..], b"on the new path"]);
    assert!(call.events.iter().any(
        |event| matches!(event, TransportEvent::UfragRetired(ufrag) if *ufrag == before.ufrag)
    ));
}

#[test]
fn ice_restart_recovers_from_an_ice_timeout() {
    let mut call = Call::connected(ChannelPlan::Client);
    call.client.checks = false;
    let start = call.now;
    assert!(call.run(Duration::from_secs(20), |call| call.failure().is_some()));
    let silent = call.now - start;
    assert!((12..=15).contains(&silent.as_secs()), "{silent:?}");
    assert_eq!(call.server.ice_state(), IceState::Failed);

    call.server.restart_ice(call.now, &mut call.rng);
    call.client.server = call.server.local_credentials().clone();
    call.client.checks = true;
    call.client.next_check = call.now;
    assert!(call.run(Duration::from_secs(1), |call| call.connections() == 2));
    assert!(call.server.is_connected());
}

#[test]
fn media_replaces_consent_checks_only_if_that_is_enabled() {
    for is_enabled in [false, true] {
        let mut call = Call::connected(ChannelPlan::Client);
        call.client.checks = false;
        if is_enabled {
            call.server.expect_http_client();
        }
        for index in 1..40 {
            let receiver = call.server.receiver().expect("connected");
            receiver.set_index(7, index);
            call.run(Duration::from_secs(1), |_| false);
        }
        assert_eq!(call.failure().is_none(), is_enabled);
        assert!(call.run(Duration::from_secs(10), |call| call.failure().is_some()));
    }
}

#[test]
fn idle_peer_connection_schedules_no_wakeup_before_ice_consent_expires() {
    let mut call = Call::connected(ChannelPlan::Server);
    call.run(Duration::from_secs(9), |_| false);
    call.client.checks = false;
    call.run(Duration::from_millis(400), |_| false);
    let deadline = call.server.deadline().expect("consent runs out");
    assert!(deadline - call.now > Duration::from_secs(6));
}

#[test]
fn datagrams_from_unknown_addresses_are_rejected() {
    let mut call = Call::connected(ChannelPlan::Client);
    let datagram = [23, 0xfe, 0xfd, 0, 1, 0, 0, 0, 0, 0, 9, 0, 1, 0];
    let refused = call.server.handle_dtls(call.now, address(1), &datagram);
    assert_eq!(refused, Err(Discard::UnknownPeer));
    assert!(
        call.server
            .handle_stun(call.now, address(1), &[0; 20])
            .is_err()
    );
}

#[test]
fn changed_remote_fingerprint_is_rejected() {
    let mut call = Call::connected(ChannelPlan::Client);
    let good = remote(&call.client.dtls);
    let other = RemoteParameters {
        fingerprint: Fingerprint([3; 32]),
        ..good.clone()
    };
    assert_eq!(
        call.server.set_remote(call.now, &other),
        Err(RemoteError::FingerprintChanged)
    );
    assert_eq!(call.server.set_remote(call.now, &good), Ok(()));
}

#[test]
fn messages_in_doubt_pass_through_a_home_that_has_had_no_sack() {
    let mut call = Call::connected(ChannelPlan::Server);
    assert!(call.run(Duration::from_secs(1), |call| call.opened.len() == 3));
    let sent = [SentMessage {
        tag: call.server.sctp.state().expect("established").our_tag,
        tsn: 7,
        number: crate::peer::sctp::MessageNumber {
            origin: "API".into(),
            sequence: 1,
        },
    }];
    let skip = Skip {
        records: 1 << 24,
        rtcp: 1000,
    };
    for known in [&sent[..], &[], &sent[..]] {
        let snapshot = decode(&encode(&call.server.export().expect("connected"))).expect("reads");
        let plan = config(ChannelPlan::Server);
        call.server = Transport::import(&plan, &snapshot, skip, &mut call.rng).expect("imports");
        call.server.restore_log(call.now, &[], known);
        assert_eq!(call.server.sctp.delivered.in_doubt, sent);
    }
}

#[test]
fn restored_transport_refuses_to_encrypt_rtp_for_ssrcs_used_before_the_takeover() {
    let mut call = Call::connected(ChannelPlan::Server);
    assert!(call.run(Duration::from_secs(1), |call| call.opened.len() == 3));
    let mut packet = [0x80, 96, 0, 9, 0, 0, 0, 1, 0, 0, 0, 77, 5, 5, 5, 5].to_vec();
    packet.resize(16 + srtp::RTP_OVERHEAD_MAX, 0);
    call.server
        .sender()
        .expect("connected")
        .protect_rtp(&mut packet, 16);
    let snapshot = call.server.export().expect("connected");
    assert_eq!(snapshot.sent(), [77]);
    assert_eq!(snapshot.local_fingerprint(), plan_fingerprint());
    let bytes = encode(&snapshot);
    assert!(bytes.len() < 260, "{}", bytes.len());
    let snapshot = decode(&bytes).expect("reads");

    let skip = Skip {
        records: 1 << 24,
        rtcp: 1000,
    };
    let plan = config(ChannelPlan::Server);
    let mut server = Transport::import(&plan, &snapshot, skip, &mut call.rng).expect("imports");
    let sender = server.sender().expect("connected");
    assert_eq!(sender.rtcp_index(), 1000);
    for used in [10, 9, 1, 40_000] {
        packet[2..4].copy_from_slice(&u16::to_be_bytes(used));
        assert_eq!(sender.protect_rtp(&mut packet, 16), None, "{used}");
        assert_eq!(sender.repeat_rtp(&mut packet, 16), None, "{used}");
    }
    assert_eq!(server.export().expect("connected").sent(), [77]);
    server
        .set_remote(call.now, &remote(&call.client.dtls))
        .expect("fits");
    assert!(!server.is_connected(), "no path yet");

    call.server = server;
    call.client.server = call.server.local_credentials().clone();
    call.client.next_check = call.now;
    call.opened.clear();
    // The client keeps its DTLS session but starts a new SCTP association.
    call.client.sctp = Some(sctp::tests::Client::new(call.now));
    assert!(call.run(Duration::from_secs(5), |call| call.opened.len() == 3));
    assert!(call.server.is_connected() && call.failure().is_none());
}

#[test]
fn closing_a_transport_sends_dtls_close_notify_only_if_the_alert_flag_is_set() {
    for alert in [true, false] {
        let mut call = Call::connected(ChannelPlan::Client);
        call.server.close(alert);
        assert!(call.server.sender().is_none() && !call.server.is_connected());
        call.run(Duration::from_millis(100), |_| false);
        assert_eq!(call.client.dtls.closed, alert);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]
    #[test]
    fn transport_stays_connected_after_receiving_random_bytes_as_stun_dtls_or_srtp(datagrams in proptest::collection::vec(
        proptest::collection::vec(any::<u8>(), 0..120), 1..10)) {
        thread_local! {
            static CALL: std::cell::RefCell<Option<Call>> = const { std::cell::RefCell::new(None) };
        }
        CALL.with_borrow_mut(|call| {
            let call = call.get_or_insert_with(|| Call::connected(ChannelPlan::Client));
            let from = call.client.address;
            for datagram in datagrams {
                let _ = call.server.handle_stun(call.now, from, &datagram);
                let _ = call.server.handle_dtls(call.now, from, &datagram);
                if let Some(receiver) = call.server.receiver() {
                    let _ = receiver.unprotect_rtp(&mut datagram.clone());
                    let _ = receiver.unprotect_rtcp(&mut datagram.clone());
                }
            }
            while call.server.poll_transmit().is_some() {}
            assert!(call.server.is_connected());
            assert!(call.server.poll_event().is_none());
        });
    }
}

#[test]
fn nodes_restoring_the_same_snapshot_use_different_dtls_sequence_numbers() {
    let mut call = Call::connected(ChannelPlan::Server);
    let checkpoint = call.server.export().expect("connected");
    for moves in [1, 2] {
        let mut snapshot = checkpoint.clone();
        snapshot.select_record_range(moves, false);
        let skip = Skip {
            records: 1 << 24,
            rtcp: 1000,
        };
        let plan = config(ChannelPlan::Server);
        call.server = Transport::import(&plan, &snapshot, skip, &mut call.rng).expect("imports");
        call.server
            .set_remote(call.now, &remote(&call.client.dtls))
            .expect("the parameters match");
        call.client.server = call.server.local_credentials().clone();
        call.client.next_check = call.now;
        call.client.sctp = Some(sctp::tests::Client::new(call.now));
        call.opened.clear();
        // The channels open only if the DTLS sequence numbers are new, because the client drops
        // replayed records.
        assert!(call.run(Duration::from_millis(500), |call| call.opened.len() == 3));
    }
}

#[test]
fn authenticated_srtp_replaces_a_lost_finished_of_the_dtls_server() {
    let mut call = Call::new(Setup::Passive, ChannelPlan::Client, 0.0, 1);
    assert!(call.run(Duration::from_secs(1), |call| call.client.dtls.connected));
    call.wire.clear();
    call.loss = 1.0;
    let mut packet = call.client.dtls.first_srtp_packet();
    let mut forged = packet.clone();
    forged[12] ^= 1;
    let receiver = call.server.receiver().expect("has keys");
    assert!(receiver.unprotect_rtp(&mut forged).is_err());
    call.run(Duration::from_millis(200), |_| false);
    assert!(call.connections() == 0 && call.server.sender().is_none());

    let receiver = call.server.receiver().expect("has keys");
    assert!(receiver.unprotect_rtp(&mut packet).is_ok());
    assert!(call.run(Duration::from_secs(1), |call| call.connections() == 1));
    assert!(call.server.sender().is_some() && call.server.export().is_some());
}
