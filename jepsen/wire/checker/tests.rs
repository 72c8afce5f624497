//! Tests the wire checker on synthetic captures, with and without violations.

use super::super::packet::tests::{answer, client_hello, datagram, rtcp, rtp, stun};
use super::*;

fn run(wire: Vec<Datagram>) -> Findings {
    run_with(wire, &[])
}

fn cut_off(node: u64, from: f64) -> [CutOff; 1] {
    [CutOff {
        node,
        during: from..=from + 10.0,
    }]
}

fn run_with(wire: Vec<Datagram>, faults: &[CutOff]) -> Findings {
    let mut checker = WireChecker::new(|address| address.octets()[3] < 100);
    for datagram in &wire {
        checker.handle(datagram);
    }
    checker.findings().with_faults(faults)
}

/// Builds an ICE check from the client at `port`, the node's response, and optionally a
/// ClientHello.
fn connect(node: u8, port: u16, user: &str, handshake: Option<u8>) -> Vec<Datagram> {
    let mut wire = vec![
        datagram(0.0, node, port, false, stun(user, node)),
        datagram(0.0, node, port, true, answer(node)),
    ];
    wire.extend(handshake.map(|random| datagram(0.0, node, port, false, client_hello(random))));
    wire
}

fn media(node: u8, port: u16, ssrc: u32, sequences: std::ops::Range<u32>) -> Vec<Datagram> {
    sequences
        .map(|sequence| {
            let body = [node, 0, (sequence >> 8) as u8, sequence as u8];
            datagram(1.0, node, port, true, rtp(ssrc, sequence as u16, &body))
        })
        .collect()
}

#[test]
fn checker_accepts_a_takeover_that_keeps_the_srtp_keys() {
    let wire = [
        connect(1, 5000, "a:x", Some(1)),
        media(1, 5000, 7, 65_000..65_600),
        connect(2, 5001, "b:y", None),
        media(2, 5001, 7, 66_600..66_700),
        connect(1, 5002, "c:z", None),
        media(1, 5002, 7, 67_700..67_800),
    ];
    let found = run(wire.concat());
    assert!(found.passed(), "{found:?}");
    assert_eq!((found.generations, found.continued, found.moves), (1, 2, 2));
    assert_eq!((found.unattributed, found.packets), (0, 800));
}

#[test]
fn capture_checker_allows_srtp_index_reuse_after_a_new_dtls_handshake() {
    let wire = [
        connect(1, 5000, "a:x", Some(1)),
        media(1, 5000, 7, 0..100),
        connect(2, 5000, "b:y", Some(2)),
        media(2, 5000, 7, 0..100),
    ];
    let found = run(wire.concat());
    assert!(found.passed(), "{found:?}");
    assert_eq!(found.generations, 2);
}

#[test]
fn detects_a_new_home_that_reuses_srtp_indices() {
    let wire = [
        connect(1, 5000, "a:x", Some(1)),
        media(1, 5000, 7, 0..100),
        connect(2, 5001, "b:y", None),
        media(2, 5001, 7, 90..110),
    ];
    let found = run(wire.concat());
    assert_eq!((found.index_reused, found.older_after_newer), (10, 0));
    assert!(!found.passed());
}

#[test]
fn detects_srtp_index_reuse_without_a_takeover() {
    let mut wire = connect(1, 5000, "a:x", Some(1));
    wire.extend(media(1, 5000, 7, 0..10));
    wire.push(datagram(2.0, 1, 5000, true, rtp(7, 5, &[9, 9, 9, 9])));
    assert_eq!(run(wire).index_reused, 1);
}

#[test]
fn identical_retransmission_is_not_srtp_index_reuse() {
    let mut wire = connect(1, 5000, "a:x", Some(1));
    wire.extend(media(1, 5000, 7, 0..10));
    wire.extend(media(1, 5000, 7, 5..6));
    assert!(run(wire).passed());
}

#[test]
fn sequence_number_rollover_is_not_srtp_index_reuse() {
    let mut wire = connect(1, 5000, "a:x", Some(1));
    wire.extend(media(1, 5000, 7, 0..70_000));
    assert!(run(wire).passed());
}

#[test]
fn detects_srtp_index_reuse_just_after_a_sequence_number_rollover() {
    // After the rollover, send sequence number 65,535 again with a different payload. Both packets
    // have the same SRTP index.
    let mut wire = connect(1, 5000, "a:x", Some(1));
    wire.extend(media(1, 5000, 7, 65_500..65_540));
    wire.push(datagram(2.0, 1, 5000, true, rtp(7, 65_535, &[9, 9, 9, 9])));
    assert_eq!(run(wire).index_reused, 1);
}

#[test]
fn detects_a_dtls_nonce_that_protects_a_second_record() {
    let record = |number: u8, nonce: u8, body: u8| {
        let header = [23, 0xfe, 0xfd, 0, 1, 0, 0, 0, 0, 0, number, 0, 28];
        [&header[..], &[nonce; 8], &[body; 20]].concat()
    };
    let change_cipher_spec = vec![20, 0xfe, 0xfd, 0, 0, 0, 0, 0, 0, 0, 9, 0, 1, 1];
    // What a second home sends to another port, after the first has sent record 1 with nonce 7.
    for (payload, reused) in [
        (record(1, 8, 2), 0),
        (record(1, 7, 1), 0),
        (record(1, 7, 2), 1),
        (record(2, 7, 1), 1),
        ([change_cipher_spec, record(1, 7, 2)].concat(), 1),
    ] {
        let mut wire = connect(1, 5000, "a:x", Some(1));
        wire.push(datagram(1.0, 1, 5000, true, record(1, 7, 1)));
        wire.extend(connect(2, 5001, "b:y", None));
        wire.push(datagram(2.0, 2, 5001, true, payload));
        assert_eq!(run(wire).index_reused, reused);
    }
}

#[test]
fn detects_srtcp_index_reuse() {
    let mut wire = connect(1, 5000, "a:x", Some(1));
    for (index, body) in [(1, [1; 20]), (2, [2; 20]), (2, [3; 20])] {
        wire.push(datagram(1.0, 1, 5000, true, rtcp(7, index, &body)));
    }
    assert_eq!(run(wire).index_reused, 1);
}

#[test]
fn capture_checker_detects_media_sent_by_the_previous_home_after_a_takeover() {
    let wire = [
        connect(1, 5000, "a:x", Some(1)),
        media(1, 5000, 7, 0..100),
        connect(2, 5001, "b:y", None),
        media(2, 5001, 7, 1000..1100),
        media(1, 5000, 7, 100..103),
    ];
    let found = run(wire.concat());
    assert_eq!((found.older_after_newer, found.index_reused), (3, 0));
}

#[test]
fn dtls_alert_sent_by_the_previous_home_after_a_takeover_is_a_violation() {
    let mut wire = connect(1, 5000, "a:x", Some(1));
    wire.extend(media(1, 5000, 7, 0..10));
    wire.extend(connect(2, 5001, "b:y", None));
    wire.extend(media(2, 5001, 7, 1000..1010));
    wire.push(datagram(2.0, 1, 5000, true, vec![21, 0xfe, 0xfd, 0, 1]));
    assert_eq!(run(wire).older_after_newer, 1);
}

#[test]
fn record_through_a_proxy_may_follow_the_new_homes_first_but_no_other_may() {
    let record = |node, port, number: u64| {
        let mut bytes = vec![23, 0xfe, 0xfd, 0, 1];
        bytes.extend(&number.to_be_bytes()[2..]);
        datagram(2.0, node, port, true, bytes)
    };
    let first = (1 << 24) + 43;
    for (late, violations) in [(first - 2, 0), (41, 1), (first, 1), (first + 1, 1)] {
        let mut wire = connect(1, 5000, "a:x", Some(1));
        wire.extend(media(1, 5000, 7, 0..10));
        wire.extend(connect(2, 5001, "b:y", None));
        wire.extend([record(2, 5001, first), record(1, 5000, late)]);
        assert_eq!(run(wire).older_after_newer, violations, "{late}");
    }
}

#[test]
fn nodes_that_share_an_address_are_distinguished_by_mac_address() {
    // Both nodes use one IP address and one ICE session. Only their MAC addresses differ.
    let as_node = |node: u8, mut wire: Vec<Datagram>| {
        for datagram in &mut wire {
            datagram.mac = MacAddress([2, 0, 0, 0, 0, node]);
        }
        wire
    };
    let begun = [connect(1, 5000, "a:x", Some(1)), media(1, 5000, 7, 0..100)].concat();
    let taken = as_node(2, media(1, 5000, 7, 1000..1100));
    let found = run([begun.clone(), taken.clone()].concat());
    assert!(found.passed());
    assert_eq!(found.moves, 1);
    let stale = media(1, 5000, 7, 100..101);
    assert_eq!(run([begun, taken, stale].concat()).older_after_newer, 1);
}

#[test]
fn checker_detects_srtp_index_reuse_per_client_ip_if_the_capture_lacks_the_dtls_handshake() {
    let found = run(media(1, 5000, 7, 0..10));
    assert_eq!((found.unattributed, found.generations), (10, 0));
    assert!(found.passed());
    // Reusing an SSRC and SRTP index with a different payload is a violation, even at another port
    // of the client.
    let again = datagram(1.0, 1, 5001, true, rtp(7, 9, &[9; 20]));
    let found = run([media(1, 5000, 7, 0..10), vec![again.clone()]].concat());
    assert_eq!(
        (found.unattributed, found.index_reused),
        (11, 1),
        "{found:?}"
    );
    // The same packet to another client is no violation, because that client has different SRTP
    // keys.
    let mut other = again;
    other.to = std::net::SocketAddrV4::new([10, 79, 0, 102].into(), 5001);
    assert!(run([media(1, 5000, 7, 0..10), vec![other]].concat()).passed());
    // Next case: the DTLS handshake is captured, but the client continues at another port with new
    // SSRCs.
    let begun = [connect(1, 5000, "a:x", Some(1)), media(1, 5000, 7, 0..10)].concat();
    let moved = [begun, media(1, 5001, 8, 0..10)].concat();
    assert!(run(moved.clone()).passed());
    let again = datagram(1.0, 1, 5002, true, rtp(8, 9, &[9; 20]));
    assert_eq!(run([moved, vec![again]].concat()).index_reused, 1);
}

#[test]
fn srtcp_index_reuse_check_skips_packets_to_an_address_with_no_known_session() {
    let mut wire = connect(1, 5000, "a:x", Some(1));
    wire.push(datagram(1.0, 1, 5000, true, rtcp(1, 7, &[1; 20])));
    wire.push(datagram(1.0, 1, 4000, true, rtcp(1, 7, &[2; 20])));
    let found = run(wire);
    assert!(found.passed(), "{found:?}");
    assert_eq!((found.continued, found.unattributed), (0, 1));
}

#[test]
fn checker_reports_no_violation_when_the_previous_home_proxies_the_new_homes_srtp() {
    let wire = [
        connect(1, 5000, "a:x", Some(1)),
        media(1, 5000, 7, 0..100),
        // The previous home (node 1) forwards the new home's packets to the client.
        media(1, 5000, 7, 8300..8350),
        connect(2, 5001, "b:y", None),
        media(2, 5001, 7, 8351..8400),
        // The last packet forwarded by the previous home arrives after the new home's direct
        // packets.
        media(1, 5000, 7, 8350..8351),
    ];
    let found = run(wire.concat());
    assert!(found.passed(), "{found:?}");
    assert_eq!((found.proxied, found.moves), (51, 1));
}

#[test]
fn checker_detects_a_previous_home_that_still_originates_media_after_a_takeover() {
    let wire = [
        connect(1, 5000, "a:x", Some(1)),
        media(1, 5000, 7, 0..100),
        media(1, 5000, 7, 8300..8350),
        connect(2, 5001, "b:y", None),
        media(2, 5001, 7, 8350..8400),
        media(1, 5000, 7, 100..103),
    ];
    let found = run(wire.concat());
    assert_eq!((found.older_after_newer, found.proxied), (3, 50));
}

#[test]
fn checker_detects_an_srtp_index_sent_both_via_the_previous_home_and_from_the_new_home() {
    let wire = [
        connect(1, 5000, "a:x", Some(1)),
        media(1, 5000, 7, 0..100),
        media(1, 5000, 7, 8300..8350),
        connect(2, 5001, "b:y", None),
        media(2, 5001, 7, 8345..8400),
    ];
    assert_eq!(run(wire.concat()).index_reused, 5);
}

#[test]
fn checker_accepts_a_standby_takeover_by_a_former_home_only_if_the_srtp_index_jumps() {
    let as_node = |node: u8, mut wire: Vec<Datagram>| {
        for datagram in &mut wire {
            datagram.mac = MacAddress([2, 0, 0, 0, 0, node]);
        }
        wire
    };
    let begun = [
        connect(1, 5000, "a:x", Some(1)),
        media(1, 5000, 7, 0..100),
        connect(2, 5001, "b:y", None),
        media(2, 5001, 7, 200..300),
    ]
    .concat();
    // Node 2 fails. Node 1 takes over and continues with a jump in the SRTP index.
    let taken = as_node(1, media(2, 5001, 7, 8500..8600));
    let found = run([begun.clone(), taken.clone()].concat());
    assert!(found.passed(), "{found:?}");
    assert_eq!((found.moves, found.proxied), (2, 0));
    // Without a jump in the SRTP index, the checker sees no takeover. It reports node 1's packet as
    // coming from a stale home.
    let stale = as_node(1, media(2, 5001, 7, 300..301));
    assert_eq!(run([begun.clone(), stale].concat()).older_after_newer, 1);
    // Packets that node 2 still sends after the takeover must be reported as violations.
    let lives = media(2, 5001, 7, 300..302);
    assert_eq!(run([begun, taken, lives].concat()).older_after_newer, 2);
}

#[test]
fn capture_checker_treats_a_previous_home_as_current_once_the_client_reconnects_to_it() {
    let wire = [
        connect(1, 5000, "a:x", Some(1)),
        media(1, 5000, 7, 0..100),
        media(1, 5000, 7, 8300..8350),
        connect(2, 5001, "b:y", None),
        media(2, 5001, 7, 8350..8400),
        connect(1, 5000, "c:z", None),
        media(1, 5000, 7, 16_600..16_650),
        media(2, 5001, 7, 8400..8404),
    ];
    let found = run(wire.concat());
    assert_eq!(
        (found.older_after_newer, found.proxied),
        (4, 50),
        "{found:?}"
    );
}

#[test]
fn checker_accepts_a_new_sender_only_if_dtls_sequence_numbers_jump() {
    let as_node = |node: u8, mut datagram: Datagram| {
        datagram.mac = MacAddress([2, 0, 0, 0, 0, node]);
        datagram
    };
    let record = |number: u64| {
        let mut bytes = vec![23, 0xfe, 0xfd, 0, 1];
        bytes.extend(&number.to_be_bytes()[2..]);
        datagram(1.0, 2, 5001, true, bytes)
    };
    let mut wire = connect(1, 5000, "a:x", Some(1));
    wire.extend(media(1, 5000, 7, 0..100));
    wire.extend(connect(2, 5001, "b:y", None));
    wire.extend(media(2, 5001, 7, 200..300));
    wire.push(record(5));
    // Node 1 takes over from node 2.
    let mut taken = wire.clone();
    for index in 1..3 {
        taken.push(as_node(
            1,
            datagram(1.0, 2, 5001, true, rtcp(9, index, &[1; 20])),
        ));
    }
    taken.push(as_node(1, record((1 << 24) + 6)));
    let found = run(taken);
    assert!(found.passed(), "{found:?}");
    assert_eq!(found.moves, 2);
    wire.push(as_node(1, record(6)));
    assert_eq!(run(wire).older_after_newer, 1);
}

#[test]
fn checker_does_not_count_an_unanswered_ice_check_as_a_takeover() {
    let valid = [
        connect(1, 5000, "a:x", Some(1)),
        media(1, 5000, 7, 65_000..65_100),
        connect(2, 5000, "b:y", None),
        media(2, 5000, 7, 73_400..73_500),
    ]
    .concat();
    // The client sends an ICE check to the previous home, with the ufrag of either home.
    for user in ["a:y", "b:y"] {
        let mut wire = valid.clone();
        wire.push(datagram(0.0, 1, 5000, false, stun(user, 9)));
        wire.extend(media(1, 5000, 7, 65_100..65_102));
        wire.extend(media(2, 5000, 7, 73_500..73_600));
        let found = run(wire);
        // Only the previous home's two packets are violations.
        assert_eq!(
            (found.older_after_newer, found.moves),
            (2, 1),
            "{user}: {found:?}"
        );
    }
    let mut wire = valid;
    wire.extend(connect(1, 5000, "c:z", None));
    wire.extend(media(1, 5000, 7, 81_800..81_900));
    assert!(run(wire).passed());
}

/// After a short partition, the client also sends the new ICE session's checks to its previous
/// home.
#[test]
fn checker_does_not_count_ice_responses_proxied_by_the_previous_home_as_a_takeover() {
    let record = |node: u8, number: u64| {
        let mut bytes = vec![23, 0xfe, 0xfd, 0, 1];
        bytes.extend(&number.to_be_bytes()[2..]);
        datagram(1.0, node, 5000, true, bytes)
    };
    let mut wire = connect(1, 5000, "a:x", Some(1));
    wire.extend(media(1, 5000, 7, 0..100));
    wire.push(record(1, 5));
    wire.extend(connect(2, 5000, "b:y", None));
    wire.push(record(2, (1 << 24) + 6));
    // The previous home forwards a STUN response, a DTLS record and a new RTP stream for the new
    // home.
    wire.extend(connect(1, 5000, "b:y", None));
    wire.push(record(1, (1 << 24) + 7));
    wire.extend(media(1, 5000, 8, 0..3));
    wire.extend(media(2, 5000, 9, 0..50));
    wire.extend(media(1, 5000, 8, 3..6));
    let found = run(wire.clone());
    assert!(found.passed(), "{found:?}");
    assert_eq!((found.moves, found.proxied), (1, 6));
    // The previous home continues its pre-takeover RTP stream, which must be reported as a
    // violation.
    wire.extend(media(1, 5000, 7, 100..102));
    wire.extend(media(2, 5000, 9, 50..60));
    let found = run(wire.clone());
    assert_eq!((found.older_after_newer, found.moves), (2, 1), "{found:?}");
    assert!(
        found.violations[0].contains("10.79.0.2:7882 (2) to port 5000 serves"),
        "{found:?}"
    );
    // The client reconnects to node 1. Node 2 answers the ICE check after node 1, so the checker
    // treats node 2 as a proxy.
    wire.truncate(wire.len() - 12);
    wire.extend(connect(1, 5000, "c:z", None));
    wire.extend(connect(2, 5000, "c:z", None));
    wire.extend(media(1, 5000, 7, 8300..8310));
    wire.extend(media(2, 5000, 9, 60..62));
    assert_eq!(run(wire).older_after_newer, 2);
}

#[test]
fn standby_becomes_the_home_by_its_nomination_and_shares_the_keys() {
    let mut nomination = stun("xx:a", 9);
    nomination.splice(20..20, [0, 0x25, 0, 0]);
    let wire = [
        connect(1, 5000, "a:xx", Some(1)),
        media(1, 5000, 7, 0..100),
        vec![datagram(1.0, 2, 6000, true, nomination)],
        media(1, 5000, 7, 100..101),
        media(2, 6000, 7, 99..110),
        // The previous home must stop when its client is silent, or has resumed.
        vec![datagram(4.0, 1, 5000, true, rtp(7, 200, &[0; 4]))],
        connect(2, 6001, "b:yy", None),
        media(1, 5000, 7, 201..202),
    ]
    .concat();
    assert_eq!(run(wire.clone()).older_after_newer, 3, "it was not cut off");
    let found = run_with(wire, &cut_off(1, 0.0));
    assert_eq!(
        (found.moves, found.index_reused, found.older_after_newer),
        (1, 2, 2)
    );
}

#[test]
fn home_of_a_forwarded_client_may_send_after_a_resume_until_the_client_is_silent() {
    let stale = |signalling, at, faults: [CutOff; 1]| {
        let syn = Datagram {
            is_syn: true,
            ..datagram(0.0, signalling, 4000, false, Vec::new())
        };
        let wire = [
            vec![syn],
            connect(1, 5000, "a:x", Some(1)),
            media(1, 5000, 7, 0..100),
            connect(2, 5001, "b:y", None),
            media(2, 5001, 8, 0..10),
            vec![datagram(at, 1, 5000, true, rtp(7, 100, &[0; 4]))],
        ];
        run_with(wire.concat(), &faults).older_after_newer
    };
    assert_eq!(stale(3, 1.0, cut_off(1, 0.0)), 0);
    assert_eq!(stale(3, 4.0, cut_off(1, 0.0)), 1);
    assert_eq!(
        stale(3, 1.0, cut_off(2, 0.0)),
        1,
        "another node was cut off"
    );
    assert_eq!(stale(3, 1.0, cut_off(1, -10.0)), 1, "its cut had healed");
    assert_eq!(
        stale(1, 1.0, cut_off(1, 0.0)),
        1,
        "a direct client has closed its WebSocket"
    );
}
