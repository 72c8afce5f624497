#!/bin/bash
# rtc-sctp 0.21.5: an endpoint that has sent an INIT answers the peer's crossing INIT with a second association.
# RFC 9260 §5.2.1 requires an INIT ACK with the Initiate Tag of its own INIT, so that both attempts become one association.
# Browsers always send an INIT, so two INITs cross whenever the other end sends one too.
#
# Output seen:
#   second association: true; INIT ACK repeats the tag of the own INIT: false
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
mkdir src
cat >Cargo.toml <<'END'
[package]
name = "finding"
edition = "2021"

[dependencies]
bytes = "1"
rtc-sctp = "=0.21.5"
rtc-shared = { version = "=0.21.5", default-features = false }
END
cat >src/main.rs <<'END'
use bytes::Bytes;
use rtc_sctp::*;
use std::{net::SocketAddr, sync::Arc, time::Instant};

fn address() -> SocketAddr {
    ([127, 0, 0, 1], 5000).into()
}

fn sent(association: &mut Association) -> Bytes {
    match association.poll_transmit(Instant::now()).unwrap().message {
        Payload::RawEncode(packets) => packets[0].clone(),
        _ => unreachable!(),
    }
}

fn connecting() -> (Endpoint, Association, Bytes) {
    let server = Some(Arc::new(ServerConfig::new(TransportConfig::default())));
    let mut endpoint = Endpoint::new(address(), rtc_shared::TransportProtocol::UDP, Arc::new(EndpointConfig::new()), server);
    let (_, mut association) = endpoint.connect(Instant::now(), ClientConfig::default(), address()).unwrap();
    let init = sent(&mut association);
    (endpoint, association, init)
}

fn main() {
    let (mut endpoint, mut first, own_init) = connecting();
    let (_, _, peers_init) = connecting();
    let (is_second, answer) = match endpoint.handle(Instant::now(), address(), None, peers_init).unwrap().1 {
        DatagramEvent::NewAssociation(mut second) => (true, sent(&mut second)),
        DatagramEvent::AssociationEvent(event) => {
            first.handle_event(event);
            (false, sent(&mut first))
        }
        _ => unreachable!(),
    };
    // Byte 12 is the chunk type, and bytes 16 to 19 are the Initiate Tag.
    assert_eq!((own_init[12], answer[12]), (1, 2));
    println!("second association: {is_second}; INIT ACK repeats the tag of the own INIT: {}", answer[16..20] == own_init[16..20]);
}
END
cargo run --quiet | tee /dev/stderr | diff - <(echo 'second association: true; INIT ACK repeats the tag of the own INIT: false')
