//! Classifies datagrams without keys, as in RFC 7983: STUN (RFC 8489), DTLS (RFC 6347), and SRTP or
//! SRTCP (RFC 3711, 7714).

use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddrV4;

/// The sender's MAC address. It identifies a node.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub(crate) struct MacAddress(pub(crate) [u8; 6]);

/// A captured UDP datagram, or a TCP SYN.
#[derive(Clone, Debug)]
pub(crate) struct Datagram {
    /// Capture time, in seconds since the Unix epoch.
    pub(crate) at: f64,
    pub(crate) mac: MacAddress,
    pub(crate) from: SocketAddrV4,
    pub(crate) to: SocketAddrV4,
    /// Original payload length in bytes.
    pub(crate) length: usize,
    /// The captured payload, which may be truncated.
    pub(crate) payload: Vec<u8>,
    /// Whether this is a TCP SYN. Only the emulated network reports those.
    pub(crate) is_syn: bool,
}

impl fmt::Display for Datagram {
    /// Formats time, source, last MAC byte, destination and packet kind.
    fn fmt(&self, line: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { at, from, to, .. } = self;
        let interface = self.mac.0[5];
        let kind = self.classify();
        write!(line, "{at:.3} {from} ({interface}) -> {to} {kind:?}")
    }
}

/// A client's STUN binding request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct BindingRequest {
    pub(crate) transaction: [u8; 12],
    /// The node's ufrag, which identifies the ICE session. It is the first part of USERNAME (RFC
    /// 8445 §7.2.2).
    pub(crate) session: String,
}

/// A datagram's protocol and cleartext header fields.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum PacketKind {
    /// A STUN request.
    BindingRequest(BindingRequest),
    /// A STUN success response, with its transaction ID.
    BindingSuccess([u8; 12]),
    /// The start of a DTLS handshake, with the client's random.
    ClientHello([u8; 32]),
    /// An SRTP packet.
    Rtp { ssrc: u32, sequence: u16 },
    /// An SRTCP packet. The index is in its last four bytes, so it is `None` if the capture is
    /// truncated.
    Rtcp { ssrc: u32, index: Option<u32> },
    /// Any other DTLS record, with its sequence number if it is encrypted (RFC 6347 §4.1).
    Dtls(Option<u64>),
    /// The start of a TCP connection.
    Syn,
    /// An unrecognized datagram.
    Other,
}

/// Returns the sequence number of an encrypted DTLS record.
fn record(bytes: &[u8]) -> Option<u64> {
    let (epoch, number) = bytes.get(3..11)?.split_first_chunk::<2>()?;
    let number = number
        .iter()
        .fold(0, |sum, byte| sum << 8 | u64::from(*byte));
    (u16::from_be_bytes(*epoch) > 0).then_some(number)
}

impl Datagram {
    /// Classifies the datagram.
    pub(crate) fn classify(&self) -> PacketKind {
        if self.is_syn {
            return PacketKind::Syn;
        }
        self.parse().unwrap_or(PacketKind::Other)
    }

    /// Returns the ICE session of a node's binding request, if it has USE-CANDIDATE.
    pub(crate) fn nominated_session(&self) -> Option<String> {
        const USE_CANDIDATE: u16 = 0x25;
        attribute(&self.payload, USE_CANDIDATE)?;
        Some(ufrags(&self.payload)?.1.to_owned())
    }

    /// Returns the explicit nonce of each encrypted DTLS record that begins in the captured bytes (RFC 5288 §3),
    /// and a hash of that record's header and first bytes.
    pub(crate) fn dtls_nonces(&self) -> impl Iterator<Item = ([u8; 8], u64)> {
        /// Each record has an explicit nonce and a tag, and so at least this many bytes after its header.
        const BODY_LEN: usize = 24;
        let mut rest = &self.payload[..];
        let records = std::iter::from_fn(move || {
            let (header, body) = rest.split_first_chunk::<13>()?;
            let length = usize::from(u16::from_be_bytes([header[11], header[12]]));
            rest = body.get(length..).unwrap_or_default();
            Some((header, body))
        });
        records.filter_map(|(header, body)| {
            record(header)?;
            let start = body.first_chunk::<BODY_LEN>()?;
            let mut hasher = DefaultHasher::new();
            (header, start).hash(&mut hasher);
            Some((*start.first_chunk()?, hasher.finish()))
        })
    }

    /// Hashes the captured payload and the original length.
    pub(crate) fn digest(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        (self.length, &self.payload).hash(&mut hasher);
        hasher.finish()
    }

    fn parse(&self) -> Option<PacketKind> {
        let bytes = &self.payload[..];
        match *bytes.first()? {
            0..=3 => stun_message(bytes),
            20..=63 => Some(hello(bytes).unwrap_or_else(|| PacketKind::Dtls(record(bytes)))),
            128..=191 => {
                let number = |at: usize| -> Option<u32> {
                    Some(u32::from_be_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
                };
                if (192..=223).contains(bytes.get(1)?) {
                    let whole = self.length == bytes.len();
                    let last = if whole {
                        bytes.len().checked_sub(4)
                    } else {
                        None
                    };
                    let index = last
                        .and_then(number)
                        // Mask the E (encrypted) flag.
                        .map(|word| word & 0x7fff_ffff);
                    return Some(PacketKind::Rtcp {
                        ssrc: number(4)?,
                        index,
                    });
                }
                Some(PacketKind::Rtp {
                    ssrc: number(8)?,
                    sequence: u16::from_be_bytes(bytes.get(2..4)?.try_into().ok()?),
                })
            }
            _ => None,
        }
    }
}

/// Parses a STUN binding request or success response (RFC 8489 §5).
fn stun_message(bytes: &[u8]) -> Option<PacketKind> {
    const REQUEST: [u8; 2] = [0, 1];
    const SUCCESS: [u8; 2] = [1, 1];
    let transaction = bytes.get(8..20)?.try_into().ok()?;
    let kind = bytes.get(..2)?;
    if kind == SUCCESS {
        return Some(PacketKind::BindingSuccess(transaction));
    }
    if kind != REQUEST {
        return None;
    }
    let (session, _) = ufrags(bytes)?;
    Some(PacketKind::BindingRequest(BindingRequest {
        transaction,
        session: session.to_owned(),
    }))
}

/// Returns the ufrags of a STUN request's receiver and sender.
fn ufrags(bytes: &[u8]) -> Option<(&str, &str)> {
    const USERNAME: u16 = 6;
    std::str::from_utf8(attribute(bytes, USERNAME)?)
        .ok()?
        .split_once(':')
}

fn attribute(bytes: &[u8], wanted: u16) -> Option<&[u8]> {
    let mut rest = bytes.get(20..)?;
    while rest.len() >= 4 {
        let length = usize::from(u16::from_be_bytes([rest[2], rest[3]]));
        if u16::from_be_bytes([rest[0], rest[1]]) == wanted {
            return rest.get(4..4 + length);
        }
        rest = rest.get(4 + length.next_multiple_of(4)..)?;
    }
    None
}

/// Parses the first fragment of a DTLS ClientHello.
fn hello(bytes: &[u8]) -> Option<PacketKind> {
    const HANDSHAKE: u8 = 22;
    const CLIENT_HELLO: u8 = 1;
    let fragment_offset = bytes.get(19..22)?;
    if bytes[0] != HANDSHAKE || bytes.get(13) != Some(&CLIENT_HELLO) || fragment_offset != [0, 0, 0]
    {
        return None;
    }
    Some(PacketKind::ClientHello(bytes.get(27..59)?.try_into().ok()?))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Builds a datagram between a node and a client. `down` means towards the client.
    pub(crate) fn datagram(at: f64, node: u8, port: u16, down: bool, payload: Vec<u8>) -> Datagram {
        let node_end = SocketAddrV4::new([10, 79, 0, node].into(), 7882);
        let client_end = SocketAddrV4::new([10, 79, 0, 101].into(), port);
        let (from, to) = if down {
            (node_end, client_end)
        } else {
            (client_end, node_end)
        };
        Datagram {
            at,
            mac: MacAddress([2, 0, 0, 0, 0, if down { node } else { 101 }]),
            from,
            to,
            length: payload.len(),
            payload,
            is_syn: false,
        }
    }

    pub(crate) fn rtp(ssrc: u32, sequence: u16, body: &[u8]) -> Vec<u8> {
        let mut bytes = vec![0x80, 111];
        bytes.extend(sequence.to_be_bytes());
        bytes.extend([0; 4]);
        bytes.extend(ssrc.to_be_bytes());
        bytes.extend(body);
        bytes
    }

    pub(crate) fn rtcp(ssrc: u32, index: u32, body: &[u8]) -> Vec<u8> {
        let mut bytes = vec![0x80, 200, 0, 6];
        bytes.extend(ssrc.to_be_bytes());
        bytes.extend(body);
        bytes.extend((index | 0x8000_0000).to_be_bytes());
        bytes
    }

    pub(crate) fn stun(user: &str, transaction: u8) -> Vec<u8> {
        let mut bytes = vec![0, 1, 0, 0];
        bytes.extend([0x21, 0x12, 0xa4, 0x42]);
        bytes.extend([transaction; 12]);
        bytes.extend([0x80, 0x22, 0, 1, 65, 0, 0, 0]);
        bytes.extend([0, 6]);
        bytes.extend((user.len() as u16).to_be_bytes());
        bytes.extend(user.as_bytes());
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes
    }

    pub(crate) fn answer(transaction: u8) -> Vec<u8> {
        let mut bytes = vec![1, 1, 0, 0, 0x21, 0x12, 0xa4, 0x42];
        bytes.extend([transaction; 12]);
        bytes
    }

    pub(crate) fn client_hello(random: u8) -> Vec<u8> {
        let mut bytes = vec![22, 0xfe, 0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 100];
        bytes.extend([1, 0, 0, 88, 0, 0, 0, 0, 0, 0, 0, 88]);
        bytes.extend([0xfe, 0xfd]);
        bytes.extend([random; 32]);
        bytes
    }

    fn classify(payload: Vec<u8>) -> PacketKind {
        datagram(0.0, 1, 1, true, payload).classify()
    }

    #[test]
    fn classifies_stun_dtls_srtp_and_srtcp() {
        let check = BindingRequest {
            transaction: [3; 12],
            session: "abc".to_owned(),
        };
        assert_eq!(
            classify(stun("abc:defg", 3)),
            PacketKind::BindingRequest(check)
        );
        assert_eq!(classify(answer(3)), PacketKind::BindingSuccess([3; 12]));
        assert_eq!(classify(client_hello(9)), PacketKind::ClientHello([9; 32]));
        assert_eq!(
            classify(rtp(7, 8, &[1])),
            PacketKind::Rtp {
                ssrc: 7,
                sequence: 8
            }
        );
        let report = PacketKind::Rtcp {
            ssrc: 7,
            index: Some(99),
        };
        assert_eq!(classify(rtcp(7, 99, &[1; 20])), report);
        assert_eq!(classify(vec![23, 0xfe, 0xfd]), PacketKind::Dtls(None));
        let mut record = vec![23, 0xfe, 0xfd, 0, 1, 0, 0, 1, 0, 0, 7];
        assert_eq!(
            classify(record.clone()),
            PacketKind::Dtls(Some((1 << 24) + 7))
        );
        record[4] = 0;
        assert_eq!(classify(record), PacketKind::Dtls(None));
        assert_eq!(classify(vec![]), PacketKind::Other);
    }

    #[test]
    fn truncated_srtcp_packet_is_classified_as_rtcp_with_an_unknown_srtcp_index() {
        let mut cut = datagram(0.0, 1, 1, true, rtcp(7, 99, &[1; 20]));
        cut.payload.truncate(16);
        assert_eq!(
            cut.classify(),
            PacketKind::Rtcp {
                ssrc: 7,
                index: None
            }
        );
    }

    #[test]
    fn truncated_packets_do_not_panic() {
        for whole in [
            stun("abc:defg", 3),
            answer(3),
            client_hello(9),
            rtp(7, 8, &[1]),
            rtcp(7, 9, &[1; 20]),
        ] {
            for length in 0..whole.len() {
                let _ = classify(whole[..length].to_vec());
            }
        }
    }
}
