#!/bin/bash
# rtc-sctp 0.21.1: after it abandons a message, it answers every SACK with the same FORWARD TSN until one is acknowledged.
# RFC 3758 §3.5 permits a limit on these duplicates, and the library has none. The receiver answers each duplicate with a SACK.
#
# Output seen:
#   1 of 60 messages lost: 57 FORWARD TSN packets, 1 distinct, answered by 56 SACKs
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
rtc-sctp = "=0.21.1"
rtc-shared = { version = "=0.21.1", default-features = false }
END
cat >src/main.rs <<'END'
use bytes::Bytes;
use rtc_sctp::{PayloadProtocolIdentifier::Binary, *};
use std::{collections::HashSet, net::SocketAddr, sync::Arc, time::Instant};

struct Side(Endpoint, Option<Association>);

fn address() -> SocketAddr {
    ([127, 0, 0, 1], 5000).into()
}

impl Side {
    fn new() -> Self {
        let server = Some(Arc::new(ServerConfig::new(TransportConfig::default())));
        Self(Endpoint::new(address(), rtc_shared::TransportProtocol::UDP, Arc::new(EndpointConfig::new()), server), None)
    }

    fn sent(&mut self, now: Instant) -> Vec<Bytes> {
        let mut packets = Vec::new();
        while let Some(transmit) = self.1.as_mut().unwrap().poll_transmit(now) {
            if let Payload::RawEncode(more) = transmit.message {
                packets.extend(more);
            }
        }
        packets
    }

    fn answer(&mut self, now: Instant, packets: &[Bytes]) -> Vec<Bytes> {
        let mut answers = Vec::new();
        for packet in packets {
            match self.0.handle(now, address(), None, packet.clone()).unwrap().1 {
                DatagramEvent::NewAssociation(association) => self.1 = Some(association),
                DatagramEvent::AssociationEvent(event) => self.1.as_mut().unwrap().handle_event(event),
                _ => unreachable!(),
            }
            answers.extend(self.sent(now));
        }
        answers
    }
}

fn main() {
    let now = Instant::now();
    let (mut sender, mut receiver) = (Side::new(), Side::new());
    sender.1 = Some(sender.0.connect(now, ClientConfig::new(TransportConfig::default()), address()).unwrap().1);
    let mut packets = sender.sent(now);
    while !packets.is_empty() {
        packets = sender.answer(now, &receiver.answer(now, &packets));
    }
    let mut stream = sender.1.as_mut().unwrap().open_stream(1, Binary).unwrap();
    stream.set_reliability_params(true, ReliabilityType::Rexmit, 0).unwrap();
    for _ in 0..60 {
        sender.1.as_mut().unwrap().stream(1).unwrap().write_chunk_with_ppi(now, &Bytes::from("position"), Binary).unwrap();
        packets.extend(sender.sent(now));
    }
    // Byte 12 is the type of the first chunk.
    let mut forward = sender.answer(now, &receiver.answer(now, &packets[1..]));
    forward.retain(|packet| packet[12] == 192);
    let sacks = receiver.answer(now, &forward).iter().filter(|packet| packet[12] == 3).count();
    let distinct = HashSet::<_>::from_iter(&forward).len();
    println!("1 of 60 messages lost: {} FORWARD TSN packets, {distinct} distinct, answered by {sacks} SACKs", forward.len());
}
END
cargo run --quiet | tee /dev/stderr | diff - <(echo '1 of 60 messages lost: 57 FORWARD TSN packets, 1 distinct, answered by 56 SACKs')
