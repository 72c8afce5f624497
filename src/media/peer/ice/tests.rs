//! Tests of the ICE-lite agent, with connectivity checks built by rtc-stun.

use proptest::prelude::*;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use rtc_crypto::providers::AwsLcRsCrypto;
use rtc_stun::attributes::{
    ATTR_ICE_CONTROLLED, ATTR_ICE_CONTROLLING, ATTR_PRIORITY, ATTR_USE_CANDIDATE, ATTR_USERNAME,
    AttrType, RawAttribute,
};
use rtc_stun::error_code::ErrorCodeAttribute;
use rtc_stun::fingerprint::FINGERPRINT;
use rtc_stun::integrity::MessageIntegrity;
use rtc_stun::message::{
    BINDING_ERROR, BINDING_REQUEST, BINDING_SUCCESS, Getter, Message, Setter, TransactionId,
};
use rtc_stun::xoraddr::XorMappedAddress;

use super::*;
use crate::path::PathKind;

/// Builder for a client's connectivity check.
pub(crate) struct Check<'a> {
    pub(crate) to: &'a Credentials,
    pub(crate) from_ufrag: &'a str,
    pub(crate) nominates: bool,
    pub(crate) extra: Vec<(AttrType, Vec<u8>)>,
}

impl<'a> Check<'a> {
    pub(crate) fn new(to: &'a Credentials, nominates: bool) -> Self {
        Self {
            to,
            from_ufrag: "them",
            nominates,
            extra: vec![],
        }
    }

    pub(crate) fn bytes(&self) -> Vec<u8> {
        let attribute = |typ, value: Vec<u8>| -> Box<dyn Setter> {
            Box::new(RawAttribute {
                typ,
                length: 0,
                value,
            })
        };
        let username = format!("{}:{}", self.to.ufrag, self.from_ufrag);
        let mut setters: Vec<Box<dyn Setter>> = vec![
            Box::new(TransactionId([7; 12])),
            Box::new(BINDING_REQUEST),
            attribute(ATTR_USERNAME, username.into_bytes()),
            attribute(ATTR_PRIORITY, vec![1, 2, 3, 4]),
        ];
        if self
            .extra
            .iter()
            .all(|(typ, _)| *typ != ATTR_ICE_CONTROLLED)
        {
            setters.push(attribute(ATTR_ICE_CONTROLLING, vec![1; 8]));
        }
        if self.nominates {
            setters.push(attribute(ATTR_USE_CANDIDATE, vec![]));
        }
        setters.extend(
            self.extra
                .iter()
                .map(|(typ, value)| attribute(*typ, value.clone())),
        );
        setters.push(Box::new(
            MessageIntegrity::new_short_term_integrity_with_provider(
                self.to.pwd.clone(),
                &AwsLcRsCrypto,
            ),
        ));
        setters.push(Box::new(FINGERPRINT));
        let mut message = Message::new();
        message.build(&setters).expect("builds");
        message.raw
    }
}

/// Returns a client's success response to a check of the node.
pub(crate) fn respond(check: &[u8], pwd: &str) -> Bytes {
    let request = Request::parse(check).expect("a check");
    request.success(address(1).remote(), pwd).expect("builds")
}

fn address(port: u16) -> Path {
    SocketAddr::from(([192, 0, 2, 7], port)).into()
}

fn agent(now: Instant) -> (IceAgent, Credentials, ChaCha8Rng) {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let mut agent = IceAgent::new(0, IceTimeouts::default(), &mut rng);
    agent.set_remote(now, "them", "their password");
    let local = agent.local().clone();
    (agent, local, rng)
}

fn response(agent: &mut IceAgent, to: Path) -> Message {
    let (destination, bytes) = agent.poll_transmit().expect("answered");
    assert_eq!(destination, to);
    let mut message = Message::new();
    message.unmarshal_binary(&bytes).expect("parses");
    FINGERPRINT.check(&message).expect("has a fingerprint");
    message
}

#[test]
fn binding_response_has_the_mapped_address() {
    let now = crate::test_epoch();
    let (mut agent, local, _) = agent(now);
    for from in [
        address(5000),
        "[2001:db8::1]:6000"
            .parse::<SocketAddr>()
            .expect("address")
            .into(),
    ] {
        agent
            .handle(now, from, &Check::new(&local, false).bytes())
            .expect("valid");
        let mut message = response(&mut agent, from);
        assert_eq!(message.typ, BINDING_SUCCESS);
        assert_eq!(message.transaction_id.0, [7; 12]);
        let mut mapped = XorMappedAddress::default();
        mapped.get_from(&message).expect("has the address");
        assert_eq!(
            (mapped.ip, mapped.port),
            (from.remote().ip(), from.remote().port())
        );
        MessageIntegrity::check(&mut message, local.pwd.as_bytes(), &AwsLcRsCrypto)
            .expect("signed");
    }
    assert_eq!(agent.nominated(), None);
    assert_eq!(agent.remote(), Some(address(5000)));
}

#[test]
fn aggressive_nomination_of_tcp_does_not_replace_udp_but_a_later_one_does() {
    let now = crate::test_epoch();
    let (mut agent, local, _) = agent(now);
    let udp = address(1);
    let tcp = Path::new(udp.remote(), PathKind::Tcp(crate::path::ConnectionId(1)));
    let other = Path::new(udp.remote(), PathKind::Tcp(crate::path::ConnectionId(2)));
    for (second, from, selected) in [
        (0, other, other),
        (0, tcp, tcp),
        (0, udp, udp),
        (1, tcp, udp),
        (2, udp, udp),
        (3, tcp, tcp),
    ] {
        let at = now + Duration::from_secs(second);
        agent
            .handle(at, from, &Check::new(&local, true).bytes())
            .expect("valid");
        assert_eq!(agent.nominated(), Some(selected), "{second}");
    }
}

#[test]
fn latest_nomination_selects_the_candidate_pair() {
    let now = crate::test_epoch();
    let (mut agent, local, _) = agent(now);
    let first = agent.handle(now, address(1), &Check::new(&local, true).bytes());
    assert_eq!(first, Ok(Some(IceChange::Connected)));
    assert_eq!(agent.nominated(), Some(address(1)));
    assert_eq!(
        agent.handle(now, address(2), &Check::new(&local, false).bytes()),
        Ok(None)
    );
    assert_eq!(agent.nominated(), Some(address(1)));
    assert_eq!(
        agent.handle(now, address(2), &Check::new(&local, true).bytes()),
        Ok(None)
    );
    assert_eq!(agent.nominated(), Some(address(2)));
    for port in 10..30 {
        agent
            .handle(now, address(port), &Check::new(&local, false).bytes())
            .expect("valid");
    }
    assert!(
        agent.is_validated(address(2))
            && agent.is_validated(address(29))
            && !agent.is_validated(address(10))
    );
}

#[test]
fn invalid_connectivity_checks_get_no_response() {
    let now = crate::test_epoch();
    let (mut agent, local, _) = agent(now);
    let good = Check::new(&local, true).bytes();
    let mut wrong = local.clone();
    wrong.pwd.push('x');
    assert_eq!(
        agent.handle(now, address(1), &Check::new(&wrong, true).bytes()),
        Err(Discard::StunRefused)
    );
    wrong = local.clone();
    wrong.ufrag.push('x');
    assert_eq!(
        agent.handle(now, address(1), &Check::new(&wrong, true).bytes()),
        Err(Discard::UnknownPeer)
    );
    let mut wrong_ufrag = Check::new(&local, true);
    wrong_ufrag.from_ufrag = "other";
    assert_eq!(
        agent.handle(now, address(1), &wrong_ufrag.bytes()),
        Err(Discard::StunRefused)
    );
    for at in 0..good.len() {
        let mut bad = good.clone();
        bad[at] ^= 0x20;
        assert!(agent.handle(now, address(1), &bad).is_err(), "byte {at}");
        assert!(agent.handle(now, address(1), &good[..at]).is_err());
    }
    let mut longer = good.clone();
    longer.extend([0; 4]);
    assert!(agent.handle(now, address(1), &longer).is_err());
    assert!(agent.poll_transmit().is_none());
    assert_eq!(agent.remote(), None);
}

#[test]
fn attributes_after_message_integrity_are_ignored() {
    let now = crate::test_epoch();
    let (mut agent, local, _) = agent(now);
    let mut message = Message::new();
    message
        .unmarshal_binary(&Check::new(&local, false).bytes())
        .expect("parses");
    message.attributes.0.pop();
    let mut forged = Message::new();
    forged.transaction_id = message.transaction_id;
    forged.set_type(BINDING_REQUEST);
    forged.write_header();
    for attribute in &message.attributes.0 {
        forged.add(attribute.typ, &attribute.value);
    }
    forged.add(ATTR_USE_CANDIDATE, &[]);
    FINGERPRINT.add_to(&mut forged).expect("adds");
    agent
        .handle(now, address(1), &forged.raw)
        .expect("the signed part is valid");
    assert_eq!(agent.nominated(), None);
}

#[test]
fn role_conflict_and_unknown_attributes_are_answered_with_errors() {
    let now = crate::test_epoch();
    let (mut agent, local, _) = agent(now);
    for (typ, code) in [(ATTR_ICE_CONTROLLED, 487), (AttrType(0x7777), 420)] {
        let mut check = Check::new(&local, true);
        check.extra = vec![(typ, vec![0; 8])];
        assert_eq!(
            agent.handle(now, address(1), &check.bytes()),
            Err(Discard::StunRefused)
        );
        let message = response(&mut agent, address(1));
        assert_eq!(message.typ, BINDING_ERROR);
        let mut error = ErrorCodeAttribute::default();
        error.get_from(&message).expect("has a code");
        assert_eq!(error.code.0, code);
    }
    assert_eq!(agent.remote(), None);
    let mut check = Check::new(&local, true);
    check.extra = vec![(AttrType(0xc057), vec![0; 4])];
    assert!(
        agent.handle(now, address(1), &check.bytes()).is_ok(),
        "optional ones are ignored"
    );
}

#[test]
fn ice_state_becomes_disconnected_then_failed_when_the_client_stops_sending_checks() {
    let start = crate::test_epoch();
    let (mut agent, local, _) = agent(start);
    assert_eq!(agent.state(), IceState::Waiting);
    let check = Check::new(&local, true).bytes();
    agent.handle(start, address(1), &check).expect("valid");
    let due = start + Duration::from_secs(10);
    assert_eq!(agent.deadline(), Some(due));
    assert_eq!(agent.handle_timeout(due - Duration::from_millis(1)), None);
    assert_eq!(agent.state(), IceState::Connected);
    assert_eq!(agent.handle_timeout(due), None);
    assert_eq!(agent.state(), IceState::Disconnected);
    assert_eq!(
        agent.handle(due, address(1), &check),
        Ok(Some(IceChange::Connected))
    );
    assert_eq!(agent.handle_timeout(due + Duration::from_secs(10)), None);
    assert_eq!(
        agent.handle_timeout(due + Duration::from_secs(15)),
        Some(IceChange::Failed)
    );
    assert_eq!((agent.state(), agent.deadline()), (IceState::Failed, None));
}

#[test]
fn ice_fails_if_no_connectivity_check_arrives_within_30_seconds() {
    let start = crate::test_epoch();
    let (mut agent, _, _) = agent(start);
    assert_eq!(agent.handle_timeout(start + Duration::from_secs(29)), None);
    assert_eq!(
        agent.handle_timeout(start + Duration::from_secs(30)),
        Some(IceChange::Failed)
    );
}

#[test]
fn ice_restart_keeps_the_old_candidate_pair_until_the_next_nomination() {
    let now = crate::test_epoch();
    let (mut agent, old, mut rng) = agent(now);
    agent
        .handle(now, address(1), &Check::new(&old, true).bytes())
        .expect("valid");
    agent.restart(now, &mut rng);
    let new = agent.local().clone();
    assert!(new.ufrag != old.ufrag && new.pwd != old.pwd);

    // Send a connectivity check before the client's new ufrag is signaled. The old candidate pair
    // must stay valid.
    let mut check = Check::new(&new, false);
    check.from_ufrag = "themtoo";
    assert_eq!(agent.handle(now, address(2), &check.bytes()), Ok(None));
    assert_eq!(
        agent.handle(now, address(1), &Check::new(&old, true).bytes()),
        Ok(None)
    );
    assert_eq!(agent.nominated(), Some(address(1)));
    agent.set_remote(now, "themtoo", "their password");
    check.nominates = true;
    assert_eq!(
        agent.handle(now, address(2), &check.bytes()),
        Ok(Some(IceChange::Restarted))
    );
    assert_eq!(agent.nominated(), Some(address(2)));
    assert_eq!(agent.poll_retired(), Some(old.ufrag.clone()));
    assert_eq!(
        agent.handle(now, address(1), &Check::new(&old, true).bytes()),
        Err(Discard::UnknownPeer)
    );
}

#[test]
fn check_with_our_old_ufrag_and_the_clients_new_one_gets_no_response() {
    let now = crate::test_epoch();
    let (mut agent, old, mut rng) = agent(now);
    let ufrags = ["second", "third"];
    for ufrag in ufrags {
        agent.restart(now, &mut rng);
        agent.set_remote(now, ufrag, "their password");
        for from_ufrag in ufrags {
            let mixed = Check {
                from_ufrag,
                ..Check::new(&old, true)
            };
            assert_eq!(
                agent.handle(now, address(2), &mixed.bytes()),
                Err(Discard::StunRefused)
            );
        }
    }
    assert_eq!(agent.poll_transmit(), None);
    agent
        .handle(now, address(1), &Check::new(&old, true).bytes())
        .expect("the old pair is valid");
}

#[test]
fn old_pair_stays_valid_if_the_client_keeps_its_ufrag_in_an_ice_restart() {
    let now = crate::test_epoch();
    let (mut agent, old, mut rng) = agent(now);
    agent.restart(now, &mut rng);
    agent.set_remote(now, "them", "their password");
    agent
        .handle(now, address(1), &Check::new(&old, true).bytes())
        .expect("valid");
}

#[test]
fn repeated_unfinished_ice_restarts_invalidate_the_oldest_credentials() {
    let now = crate::test_epoch();
    let (mut agent, first, mut rng) = agent(now);
    for _ in 0..5 {
        agent.restart(now, &mut rng);
    }
    assert_eq!(agent.poll_retired(), Some(first.ufrag));
    let retired = std::iter::from_fn(|| agent.poll_retired()).count();
    assert_eq!(retired, 2);
}

#[test]
fn ufrag_is_extracted_only_from_complete_binding_requests() {
    let now = crate::test_epoch();
    let (agent, local, _) = agent(now);
    let request = Check::new(agent.local(), true).bytes();
    assert_eq!(request_ufrag(&request), Some(local.ufrag.as_str()));
    let mut response = request.clone();
    response[0] = 1;
    assert_eq!(request_ufrag(&response), None);
    for len in 0..request.len() {
        assert_eq!(request_ufrag(&request[..len]), None);
    }
}

#[test]
fn candidates_are_in_order_of_preference() {
    assert_eq!(
        candidate(0, Candidate::Udp(address(7882).remote())),
        "candidate:3221225991 1 udp 2130706431 192.0.2.7 7882 typ host"
    );
    let second = candidate(
        1,
        Candidate::Udp("[2001:db8::1]:7882".parse().expect("address")),
    );
    assert!(
        second.ends_with(" 1 udp 2130706175 2001:db8::1 7882 typ host"),
        "{second}"
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]
    #[test]
    fn ice_agent_rejects_random_bytes(
        bytes in proptest::collection::vec(any::<u8>(), 0..200),
        keep in 0_usize..60,
    ) {
        let now = crate::test_epoch();
        let (mut agent, local, _) = agent(now);
        let _ = request_ufrag(&bytes);
        prop_assert!(agent.handle(now, address(1), &bytes).is_err());
        // A valid prefix exercises more of the parser.
        let mut mixed = Check::new(&local, true).bytes();
        mixed.truncate(keep);
        mixed.extend_from_slice(&bytes);
        if let Some(len) = mixed.len().checked_sub(20) {
            mixed[2..4].copy_from_slice(&(len as u16).to_be_bytes());
        }
        let _ = request_ufrag(&mixed);
        prop_assert!(agent.handle(now, address(1), &mixed).is_err());
    }
}

#[test]
fn ice_credentials_and_nominated_candidate_pair_survive_a_proxied_takeover() {
    let mut rng = ChaCha8Rng::seed_from_u64(3);
    let now = crate::test_epoch();
    let timeouts = IceTimeouts::default();
    let client = SocketAddr::from(([192, 0, 2, 7], 5000));
    let mut before = IceAgent::new(0, timeouts, &mut rng);
    assert!(before.path_snapshot().is_none(), "there is no path");
    before.set_remote(now, "them", "their password");
    let credentials = before.local().clone();
    let check = Check::new(&credentials, true).bytes();
    before
        .handle(now, Path::new(client, PathKind::Udp(1)), &check)
        .expect("valid");
    let path = before.path_snapshot().expect("a path");
    assert_eq!((path.client, path.local()), (client, Some(1)));

    let kind = PathKind::Proxied { proxy: 0, local: 1 };
    let mut after = IceAgent::new(0, timeouts, &mut rng);
    after.restore(now, &PathSnapshot { kind, ..path });
    let new_path = Path::new(client, kind);
    assert_eq!(after.remote(), Some(new_path));
    assert!(after.is_validated(new_path) && !after.is_validated(client.into()));
    assert_eq!(
        after.ufrags().collect::<Vec<_>>(),
        [credentials.ufrag.as_str()]
    );
    let change = after
        .handle(now, new_path, &check)
        .expect("the same credentials");
    assert_eq!(change, None, "already connected");
    let (to, response) = after.poll_transmit().expect("an answer");
    assert_eq!(to, new_path);
    let mut message = Message::new();
    message.unmarshal_binary(&response).expect("a message");
    let mut mapped = XorMappedAddress::default();
    mapped.get_from(&message).expect("an address");
    assert_eq!(
        SocketAddr::new(mapped.ip, mapped.port),
        client,
        "the mapped address is unchanged"
    );
    // A restored ICE agent still times out if no connectivity checks arrive.
    let end = now + timeouts.disconnected + timeouts.failed;
    after.handle_timeout(now + timeouts.disconnected);
    assert_eq!(after.handle_timeout(end), Some(IceChange::Failed));
}

/// Fires the agent's next timer, and returns the check that it sends with the client's response.
fn own_check(agent: &mut IceAgent, to: Path) -> (Instant, Message, Vec<u8>) {
    let now = agent.deadline().expect("a check is due");
    assert_eq!(agent.handle_timeout(now), None);
    let check = response(agent, to);
    let signature = MessageIntegrity::new_short_term_integrity_with_provider(
        "their password".to_owned(),
        &AwsLcRsCrypto,
    );
    let mut success = Message::new();
    let setters: [Box<dyn Setter>; 3] = [
        Box::new(check.transaction_id),
        Box::new(BINDING_SUCCESS),
        Box::new(signature),
    ];
    success.build(&setters).expect("builds");
    (now, check, success.raw)
}

#[test]
fn agent_with_checks_nominates_for_a_controlled_client_and_refreshes_consent() {
    for is_controlled in [true, false] {
        let start = crate::test_epoch();
        let (mut agent, local, mut rng) = agent(start);
        agent.enable_checks(CheckMode::Full, &mut rng);
        agent.set_remote(start, "them", "their password");
        let from = address(5000);
        let mut request = Check::new(&local, !is_controlled);
        if is_controlled {
            request.extra.push((ATTR_ICE_CONTROLLED, vec![1; 8]));
        }
        agent.handle(start, from, &request.bytes()).expect("valid");
        assert_eq!(response(&mut agent, from).typ, BINDING_SUCCESS);
        assert_eq!(agent.nominated().is_none(), is_controlled);
        // The client sends no further check for a minute.
        for _ in 0..30 {
            let (now, mut check, success) = own_check(&mut agent, from);
            assert!(message::is_signed_with(&mut check, b"their password"));
            assert_eq!(check.contains(ATTR_USE_CANDIDATE), is_controlled);
            assert!(agent.handle(now, address(5001), &success).is_err());
            agent.handle(now, from, &success).expect("valid");
            assert!(agent.handle(now, from, &success).is_err(), "a replay");
        }
        assert_eq!(agent.nominated(), Some(from));
        while let Some(now) = agent.deadline() {
            agent.handle_timeout(now);
        }
        assert_eq!(agent.state(), IceState::Failed);
    }
}

#[test]
fn resume_restarts_the_ice_timeout() {
    let start = crate::test_epoch();
    let at = |seconds| start + Duration::from_secs(seconds);
    let (mut agent, local, _) = agent(start);
    agent
        .handle(start, address(1), &Check::new(&local, true).bytes())
        .expect("valid");
    agent.handle_timeout(at(10));
    agent.restart_timeout(at(14));
    assert_eq!(
        [15, 24, 29].map(|seconds| agent.handle_timeout(at(seconds))),
        [None, None, Some(IceChange::Failed)]
    );
}

#[test]
fn home_nominates_for_a_controlled_client_only_until_a_pair_is_nominated() {
    let now = crate::test_epoch();
    let (mut agent, local, mut rng) = agent(now);
    agent.enable_checks(CheckMode::Nomination, &mut rng);
    let nominates = |agent: &mut IceAgent| {
        agent.set_remote(now, "them", "their password");
        let local = agent.local().clone();
        let check = Check {
            extra: vec![(ATTR_ICE_CONTROLLED, vec![1; 8])],
            ..Check::new(&local, false)
        };
        agent
            .handle(now, address(1), &check.bytes())
            .expect("no role conflict");
        agent.handle_timeout(now);
        std::iter::from_fn(|| agent.poll_transmit())
            .any(|(_, bytes)| request_ufrag(&bytes).is_some())
    };
    agent
        .handle(now, address(1), &Check::new(&local, true).bytes())
        .expect("valid");
    assert!(!nominates(&mut agent), "the standby has the client");
    agent.restart(now, &mut rng);
    assert!(nominates(&mut agent));
}
