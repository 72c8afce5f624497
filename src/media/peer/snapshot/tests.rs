//! Tests of the connection snapshot encoding. The expected bytes are hard-coded, because later
//! releases must still decode them.

use std::net::SocketAddr;

use flotilla_model::media::Settings;

use super::transport::{Fields, STREAMS_MAX};
use super::*;
use crate::path::PathKind;
use crate::peer::dtls::Fingerprint;

/// Builds a CBOR array of encoded fields. Each field's array index is its field number.
fn record(fields: &[&[u8]]) -> Vec<u8> {
    [vec![0x80 + fields.len() as u8], fields.concat()].concat()
}

/// Encodes `len` copies of `byte` as a CBOR byte string. `len` must be at least 24.
fn repeated(byte: u8, len: u8) -> Vec<u8> {
    [vec![0x58, len], vec![byte; len.into()]].concat()
}

const NULL: &[u8] = &[0xf6];
const FALSE: &[u8] = &[0xf4];
const TRUE: &[u8] = &[0xf5];
const NUMBER_300: &[u8] = &[0x19, 0x01, 0x2c];

fn encoded_transport(association: Option<&[u8]>) -> Vec<u8> {
    let random = repeated(1, 32);
    let secret = repeated(1, 48);
    let client = repeated(2, 32);
    let suite = [0x19, 0xc0, 0x2b];
    let dtls = record(&[
        &suite,
        &[7],
        &random,
        &random,
        &secret,
        NUMBER_300,
        &client,
        FALSE,
    ]);
    let local_fingerprint = repeated(3, 32);
    let sent = [0x82, 7, 0x18, 128];
    let received = [0x81, 0x82, 9, 0x1a, 0, 1, 0, 0];
    let mut values: Vec<&[u8]> = vec![&dtls, &local_fingerprint, &sent, &[5], &received, &[0x80]];
    values.extend(association);
    record(&values)
}

fn snapshot() -> ConnectionSnapshot {
    let stream = SentStream {
        frame: 9,
        idle_restores: 1,
        repair_idle_restores: 2,
        layer: None,
        track: "TR_1".into(),
        ssrc: 7,
        repair_ssrc: 8,
        index: 300,
        repair_index: 5,
        timestamp: 9,
        age_ms: Some(10),
        picture: 11,
        tl0: 12,
        settings: Settings::default(),
    };
    ConnectionSnapshot {
        transport: decode(&encoded_transport(None)).expect("decodes"),
        path: Some(PathSnapshot {
            credentials: vec![("us".into(), "secret".into())],
            client_ufrag: Some("them".into()),
            client: SocketAddr::from(([192, 0, 2, 7], 300)),
            kind: PathKind::Udp(2),
            streams: vec![stream],
            remote_successor: None,
            ceiling: None,
            client_pwd: Some("p".into()),
            successor: None,
        }),
        descriptions: Some(Descriptions {
            offer: "o".into(),
            answer: "a".into(),
        }),
    }
}

fn assert_malformed(bytes: &[u8]) {
    assert_eq!(decode::<ConnectionSnapshot>(bytes), Err(Discard::Malformed));
}

#[test]
fn transport_snapshot_encoding_is_stable() {
    let transport = snapshot().transport;
    assert_eq!(transport.sent(), [7, 128]);
    assert_eq!(transport.received(), [(9, 65_536)]);
    assert_eq!(transport.fields().rtcp_sent, 5);
    assert_eq!(transport.fields().dtls.sequence(), 300);
    assert_eq!(transport.fields().sctp, None);
    assert_eq!(transport.local_fingerprint(), Fingerprint([3; 32]));
    assert_eq!(encode(&transport), encoded_transport(None));
    let text = format!("{transport:?}");
    assert!(text.len() < 120, "Debug must hide the keys: {text}");
}

#[test]
fn sctp_association_encoding_is_stable() {
    let with_tag = |tag| {
        let counts = [0x82, 3, 4];
        let streams = [0x81, 0x82, 9, 10];
        let state = record(&[
            &[tag],
            &[2],
            TRUE,
            &counts,
            &[5],
            &[6],
            &[7],
            &[8],
            &streams,
            &[3],
        ]);
        encoded_transport(Some(&state))
    };
    let transport: TransportSnapshot = decode(&with_tag(1)).expect("decodes");
    let state = transport.fields().sctp.as_ref().expect("an association");
    assert_eq!((state.next_ssn(9), state.pending_skips), (10, 3));
    assert_eq!(encode(&transport), with_tag(1));
    assert_malformed(&record(&[&with_tag(0)]));
}

#[test]
fn peer_connection_snapshot_encodes_to_and_decodes_from_golden_cbor_bytes() {
    let settings = record(&[TRUE, &[0x82, 2, 0x80], &[0], FALSE, &[0], &[0], FALSE]);
    let older = record(&[TRUE, &[0x82, 2, 0x80], &[0]]);
    assert_eq!(decode(&older), Ok(Settings::default()));
    let stream = record(&[
        b"\x64TR_1",
        &[7],
        &[8],
        NUMBER_300,
        &[5],
        &[9],
        &[10],
        &[11],
        &[12],
        &settings,
        &[9],
        &[1],
        &[2],
    ]);
    let path = record(&[
        b"\x81\x82\x62us\x66secret",
        b"\x64them",
        &[0x82, 0, 0x82, 0x44, 192, 0, 2, 7, 0x19, 0x01, 0x2c],
        &[2],
        &[vec![0x81], stream].concat(),
        NULL,
        NULL,
        b"\x61p",
    ]);
    let expected = record(&[
        &encoded_transport(None),
        &path,
        &record(&[b"\x61o", b"\x61a"]),
    ]);
    assert_eq!(encode(&snapshot()), expected);
    assert_eq!(decode(&expected), Ok(snapshot()));
    let path = snapshot().path.expect("a path");
    let text = format!("{path:?}");
    assert!(
        !text.contains("secret"),
        "Debug must hide passwords: {text}"
    );
}

#[test]
fn takeover_snapshot_decodes_with_unknown_fields_added_or_optional_fields_omitted() {
    let with_new_field = |mut record: Vec<u8>| {
        record[0] += 1;
        record.extend(b"\x82\x63new\x01");
        record
    };
    let mut transport = encoded_transport(Some(NULL));
    transport[0] += 3;
    transport.extend(NULL.repeat(3));
    let transport = with_new_field(transport);
    let mut path = encode(&snapshot().path);
    path[0] += 2;
    path.extend(NULL.repeat(2));
    let path = with_new_field(path);
    let descriptions = with_new_field(encode(&snapshot().descriptions));
    let newer = with_new_field(record(&[&transport, &path, &descriptions]));
    assert_eq!(decode(&newer), Ok(snapshot()));
    let minimal: ConnectionSnapshot = decode(&record(&[&transport])).expect("decodes");
    assert_eq!((minimal.path, minimal.descriptions), (None, None));
}

#[test]
fn decoder_rejects_truncated_padded_and_oversized_snapshots() {
    let valid = encode(&snapshot());
    (0..valid.len()).for_each(|len| assert_malformed(&valid[..len]));
    assert_malformed(&[valid, vec![0]].concat());
    let huge = vec![0; BYTES_MAX + 1];
    assert_eq!(decode::<ConnectionSnapshot>(&huge), Err(Discard::TooLarge));
}

#[test]
fn transport_snapshot_with_out_of_range_values_is_rejected() {
    let changes: [fn(&mut Fields); 3] = [
        |fields| fields.sent = vec![1; STREAMS_MAX + 1],
        |fields| fields.rtcp_sent = 1 << 31,
        |fields| fields.received = vec![(9, 1 << 48)],
    ];
    for change in changes {
        let mut fields = snapshot().transport.fields().clone();
        change(&mut fields);
        assert_malformed(&record(&[&encode(&fields)]));
    }
}

#[test]
fn snapshot_with_no_ice_credentials_or_exhausted_srtp_indices_is_rejected() {
    let changes: [fn(&mut PathSnapshot); 2] = [
        |path| path.credentials.clear(),
        |path| path.streams[0].index = (1 << 48) - 2,
    ];
    for change in changes {
        let mut snapshot = snapshot();
        change(snapshot.path.as_mut().expect("a path"));
        assert_malformed(&encode(&snapshot));
    }
}
