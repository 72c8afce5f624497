#!/bin/bash
# rtc-sctp 0.21.5: with RACK-TLP, a stream without retransmissions has no congestion control.
# A cut of the congestion window is undone once all its retransmissions have proved needless, and such a stream has none.
# At twice the rate of a link, almost every message of four fragments then loses one.
#
# Output seen:
#   RACK false: 202 of 500 arrive, 0 of 16 cuts undone
#   RACK true: 4 of 500 arrive, 42 of 43 cuts undone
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
use rtc_sctp::{PayloadProtocolIdentifier::Binary, *};
use std::{collections::VecDeque, net::SocketAddr, sync::Arc, time::{Duration, Instant}};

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

fn run(rack: bool) {
    let now = Instant::now();
    let (mut sender, mut receiver) = (Side::new(), Side::new());
    sender.1 = Some(sender.0.connect(now, ClientConfig::new(TransportConfig::default().with_rack_tlp(rack)), address()).unwrap().1);
    let mut packets = sender.sent(now);
    while !packets.is_empty() {
        packets = sender.answer(now, &receiver.answer(now, &packets));
    }
    let mut stream = sender.1.as_mut().unwrap().open_stream(1, Binary).unwrap();
    stream.set_reliability_params(true, ReliabilityType::Rexmit, 0).unwrap();
    let (mut link, mut free_at, mut whole) = (VecDeque::new(), now, 0);
    for ms in 0..11_000 {
        let at = now + Duration::from_millis(ms);
        // The link is wide for one second, and then carries 100 bytes per millisecond.
        let is_wide = ms < 1000;
        if ms % 20 == 0 || ms < 100 {
            sender.1.as_mut().unwrap().stream(1).unwrap().write_chunk_with_ppi(at, &vec![0; 4000].into(), Binary).unwrap();
        }
        [&mut sender, &mut receiver].into_iter().for_each(|side| side.1.as_mut().unwrap().handle_timeout(at));
        let arrived: Vec<_> = std::iter::from_fn(|| Some(link.pop_front_if(|one: &mut (Instant, Bytes)| one.0 <= at)?.1)).collect();
        let sacks = [receiver.answer(at, &arrived), receiver.sent(at)].concat();
        for packet in [sender.answer(at, &sacks), sender.sent(at)].concat() {
            let sent_at = free_at.max(at) + Duration::from_micros(if is_wide { 0 } else { 10 * packet.len() as u64 });
            if sent_at <= at + Duration::from_millis(100) {
                free_at = sent_at;
                link.push_back((sent_at + Duration::from_millis(20), packet));
            }
        }
        while let Ok(Ok(Some(_))) = receiver.1.as_mut().unwrap().stream(1).map(|mut stream| stream.read_sctp()) {
            whole += u32::from(!is_wide);
        }
    }
    let mut stats = sender.1.unwrap().stats();
    println!("RACK {rack}: {whole} of 500 arrive, {} of {} cuts undone", stats.get_num_cwnd_cuts_undone(), stats.get_num_cwnd_cuts());
}

fn main() {
    run(false);
    run(true);
}
END
cargo run --quiet | tee /dev/stderr | diff - <(printf '%s\n' 'RACK false: 202 of 500 arrive, 0 of 16 cuts undone' 'RACK true: 4 of 500 arrive, 42 of 43 cuts undone')
