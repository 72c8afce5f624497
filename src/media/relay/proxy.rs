//! The header of proxied client datagrams. After a takeover, the previous home forwards datagrams
//! between the client and the new home over the relay link.
//!
//! ```text
//! byte 0   1                     2..18       18..20   20..
//! type     local address index   client IP   port     unmodified datagram
//! ```

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

/// Length of the proxy header in bytes, including the message type.
pub const HEAD_LEN: usize = 20;

/// The type of a message between a client's previous and new home. A message is a forwarded
/// datagram or a control signal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    /// A datagram from the client.
    Up,
    /// A datagram to the client.
    Down,
    /// Ends the forwarding between the previous and the new home, because the client has switched
    /// to another ICE candidate pair. Carries no datagram.
    Done,
    /// A video datagram to a TCP client, which the forwarding node may drop under congestion.
    DownVideo,
    /// Reports that the client's TCP connection dropped video. Carries no datagram.
    Congested,
}

/// Identifies the client's 5-tuple for a datagram that is forwarded between its previous and its
/// new home.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProxyHeader {
    /// The datagram's direction, or a control signal.
    pub direction: Direction,
    /// The client's address.
    pub client: SocketAddr,
    /// Identifies the address that the client sends to, as an index into the forwarding node's
    /// local addresses.
    pub local_index: u8,
}

impl ProxyHeader {
    /// Encodes the header without the message type byte.
    pub(super) fn head(&self) -> [u8; HEAD_LEN - 1] {
        let ip = match self.client.ip() {
            IpAddr::V4(v4) => v4.to_ipv6_mapped(),
            IpAddr::V6(v6) => v6,
        };
        let mut head = [0; HEAD_LEN - 1];
        head[0] = self.local_index;
        head[1..17].copy_from_slice(&ip.octets());
        head[17..].copy_from_slice(&self.client.port().to_be_bytes());
        head
    }

    /// Decodes the header bytes that follow the message type.
    pub(super) fn read(direction: Direction, head: [u8; HEAD_LEN - 1]) -> Self {
        let [local_index, address @ .., high, low] = head;
        let ip = Ipv6Addr::from_octets(address);
        let ip = ip.to_ipv4_mapped().map_or(IpAddr::V6(ip), IpAddr::V4);
        Self {
            direction,
            client: SocketAddr::new(ip, u16::from_be_bytes([high, low])),
            local_index,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::relay::message::{Message, parse, write_proxied};

    #[test]
    fn client_datagram_proxied_between_nodes_decodes_to_its_payload_and_client_address() {
        let mut buffer = [0; 1_200];
        for (direction, address) in [
            (Direction::Up, "192.0.2.7:300"),
            (Direction::Down, "[2001:db8::7]:65535"),
            (Direction::Done, "192.0.2.7:300"),
        ] {
            let proxy_header = ProxyHeader {
                direction,
                client: address.parse().expect("an address"),
                local_index: 3,
            };
            let len = write_proxied(&mut buffer, &proxy_header, b"datagram");
            assert_eq!(len, HEAD_LEN + 8);
            let Ok(Message::Proxied(read, inside)) = parse(&buffer[..len]) else {
                panic!("not a datagram");
            };
            assert_eq!((read, inside), (proxy_header, &b"datagram"[..]));
            for cut in 1..HEAD_LEN {
                assert!(parse(&buffer[..cut]).is_err(), "{cut}");
            }
        }
    }
}
