//! Fuzzes the relay protocol between media engines, with plaintext messages and encrypted packets.

use flotilla_media::relay::fec::Xor;
use flotilla_media::relay::keys::{DirectionKey, HEAD_LEN, LinkEnd, ReplayWindow, head};
use flotilla_media::relay::message::{self, Message};
use flotilla_model::id::{BootId, NodeId};

use super::draw::Draw;

/// Checks that a parsed plaintext message can be serialized and parsed again.
pub(crate) fn plain(bytes: &[u8]) {
    let mut buffer = [0; 4096];
    let Ok(parsed) = message::parse(bytes) else {
        return;
    };
    let written = match parsed {
        Message::Media(media, payload) => {
            if payload.len() > 3000 {
                return;
            }
            message::write_media(&mut buffer, &media, payload)
        }
        Message::Redundant(_) | Message::Parity(..) if bytes.len() > 3000 => return,
        Message::Redundant(packets) => message::write_redundant(&mut buffer, packets),
        Message::Parity(parity, sum) => {
            let mut xor = Xor::default();
            for known in parity.group.sequences().skip(1) {
                xor.add(|buffer| message::write_ping(buffer, known.into()));
            }
            let _ = xor.recover(sum).and_then(message::parse_media);
            message::write_parity(&mut buffer, &parity, sum)
        }
        Message::LayerRequest(wants) => {
            let wants: Vec<_> = wants.take(64).collect();
            message::write_layer_requests(&mut buffer, &wants)
        }
        Message::Nack { sequences, .. } => {
            let mut count = 0u64;
            sequences.for_each(|_| count += 1);
            assert!(count <= bytes.len() as u64 * 33);
            return;
        }
        Message::Status(status) => message::write_status(&mut buffer, &status),
        Message::Ping(number) => message::write_ping(&mut buffer, number),
        Message::Pong(number) => message::write_pong(&mut buffer, number),
        Message::Proxied(proxy_header, datagram) => {
            if datagram.len() > 3000 {
                return;
            }
            message::write_proxied(&mut buffer, &proxy_header, datagram)
        }
    };
    assert!(message::parse(&buffer[..written]).is_ok());
}

/// Checks that tampered and replayed relay packets are rejected, and that intact packets decrypt.
pub(crate) fn sealed(bytes: &[u8]) {
    let mut draw = Draw::new(bytes);
    let end = |node| LinkEnd {
        node: NodeId(node),
        boot: BootId(node),
    };
    let key = || DirectionKey::derive(&[7; 32], 0, end(1), end(2));
    let sender = key();
    let receiver = key();
    let mut window = ReplayWindow::default();
    let mut accepted = std::collections::BTreeSet::new();
    for number in 1..=32 {
        if draw.is_empty() {
            break;
        }
        let counter = if draw.flag() {
            number
        } else {
            u64::from(draw.u32())
        };
        let body = draw.bytes().to_vec();
        let mut packet = vec![0; body.len() + 64];
        let start = HEAD_LEN;
        packet[start..start + body.len()].copy_from_slice(&body);
        let length = sender.seal(&mut packet, body.len(), counter);
        packet.truncate(length);
        let changed = draw.flag();
        if changed {
            let at = draw.number(packet.len());
            packet[at] ^= draw.byte() | 1;
        }
        let _ = head(&packet);
        match receiver.open(&mut packet) {
            Ok((opened, plain)) => {
                assert!(!changed, "a changed packet was opened");
                assert_eq!((opened, plain), (counter, &body[..]));
                if window.accept(counter).is_ok() {
                    assert!(accepted.insert(counter), "{counter} was accepted twice");
                }
            }
            Err(_) => assert!(changed, "an intact packet was refused"),
        }
    }
    let mut rest = draw.rest().to_vec();
    let _ = receiver.open(&mut rest);
}
