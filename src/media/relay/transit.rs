//! Routes relay packets through a transit node while the direct path is down.
//!
//! ```text
//! byte 0      1..9   9..17    17..25    25..                    last 16
//! first byte  from   target   counter   relay packet, sealed    authentication tag
//! ```
//!
//! The inner packet stays encrypted for the target. The outer transit packet authenticates the
//! sender to the transit node, which prevents reflection attacks. Each direction, target and pair
//! of boot ids has its own key. The transit node forwards the inner packet unchanged and never
//! through another detour, so loops cannot form.

use std::net::SocketAddr;

use flotilla_model::id::{BootId, NodeId};
use ring::aead::Aad;

use crate::discard::Discard;
use crate::relay::keys::{self, LinkEnd, RelaySecrets, ReplayWindow, SaltedKey, TAG_LEN};

/// First byte of a transit packet, which wraps a relay packet for forwarding by a third node.
pub const FIRST_BYTE: u8 = 0xc2;
/// Length in bytes of the transit header, which precedes the inner relay packet.
pub const HEAD_LEN: usize = 25;

/// The source and destination nodes of a packet on a detour.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct TransitHeader {
    /// The source node.
    pub from: NodeId,
    /// The destination node.
    pub target: NodeId,
}

/// Derives the key that authenticates packets on the detour from `from` through `via` to `target`.
fn derive_transit_key(
    secret: &[u8; 32],
    shard: u16,
    from: LinkEnd,
    via: LinkEnd,
    target: NodeId,
) -> SaltedKey {
    let mut info = [0; 42];
    info[..16].copy_from_slice(&from.to_bytes());
    info[16..32].copy_from_slice(&via.to_bytes());
    info[32..40].copy_from_slice(&target.0.to_be_bytes());
    info[40..].copy_from_slice(&shard.to_be_bytes());
    // Discard the derived key identifier, because the intermediate node looks up the key by the
    // node ids in the header.
    SaltedKey::derive(secret, b"flotilla relay transit v1", &info).0
}

/// The sending node's state for a detour through a third node.
pub struct Detour {
    /// The intermediate node's id and process incarnation.
    pub via: LinkEnd,
    /// The intermediate node's address for relay packets.
    pub address: SocketAddr,
    header: TransitHeader,
    key: SaltedKey,
    counter: u64,
}

impl Detour {
    /// Creates a detour.
    ///
    /// `counter` is the first nonce counter. It must exceed every counter already used with this
    /// detour's key. The key changes when this node or the intermediate node restarts.
    #[must_use]
    pub fn new(
        secret: &[u8; 32],
        shard: u16,
        local: LinkEnd,
        (via, address): (LinkEnd, SocketAddr),
        target: NodeId,
        counter: u64,
    ) -> Self {
        Self {
            via,
            address,
            header: TransitHeader {
                from: local.node,
                target,
            },
            key: derive_transit_key(secret, shard, local, via, target),
            counter,
        }
    }

    /// Adds the transit header and authentication tag to the relay packet that `write` builds.
    /// Returns the total length, or 0 if the packet is empty or does not fit.
    pub fn wrap(&mut self, buffer: &mut [u8], write: impl FnOnce(&mut [u8]) -> usize) -> usize {
        let Some(end) = buffer.len().checked_sub(TAG_LEN) else {
            return 0;
        };
        let len = match buffer.get_mut(HEAD_LEN..end) {
            Some(room) => write(room),
            None => 0,
        };
        if len == 0 {
            return 0;
        }
        let counter = self.counter;
        self.counter += 1;
        buffer[0] = FIRST_BYTE;
        buffer[1..9].copy_from_slice(&self.header.from.0.to_be_bytes());
        buffer[9..17].copy_from_slice(&self.header.target.0.to_be_bytes());
        buffer[17..25].copy_from_slice(&counter.to_be_bytes());
        let (authenticated, tag) = buffer.split_at_mut(HEAD_LEN + len);
        let sealed = self.key.key.seal_in_place_separate_tag(
            self.key.nonce(counter),
            Aad::from(&*authenticated),
            &mut [],
        );
        match sealed {
            Ok(sealed) => {
                tag[..TAG_LEN].copy_from_slice(sealed.as_ref());
                HEAD_LEN + len + TAG_LEN
            }
            Err(_) => 0,
        }
    }
}

/// The key and replay window that a detour's intermediate node keeps for one source and destination
/// node.
pub struct TransitKey {
    /// The source node's process incarnation, from which the key was derived.
    pub boot: BootId,
    /// One key for each accepted secret.
    keys: Vec<SaltedKey>,
    replay: ReplayWindow,
}

impl TransitKey {
    /// Derives the key that authenticates packets on the detour from `from` through this node to
    /// `target`.
    #[must_use]
    pub fn new(
        secrets: &RelaySecrets,
        shard: u16,
        from: LinkEnd,
        local: LinkEnd,
        target: NodeId,
    ) -> Self {
        Self {
            boot: from.boot,
            keys: (secrets.accepted())
                .map(|secret| derive_transit_key(secret, shard, from, local, target))
                .collect(),
            replay: ReplayWindow::default(),
        }
    }

    /// Authenticates a transit packet and returns the inner relay packet.
    ///
    /// # Errors
    /// `Truncated`, `Malformed`, `Unauthenticated` or `Replayed`.
    pub fn open<'a>(&mut self, packet: &'a mut [u8]) -> Result<&'a [u8], Discard> {
        self.replay.accept(self.verify(packet)?)?;
        Ok(&packet[HEAD_LEN..packet.len() - TAG_LEN])
    }

    /// Authenticates a transit packet, and returns its counter.
    pub(crate) fn verify(&self, packet: &[u8]) -> Result<u64, Discard> {
        let (_, counter) = head(packet)?;
        let (authenticated, &(mut tag)) = packet
            .split_last_chunk::<TAG_LEN>()
            .ok_or(Discard::Truncated)?;
        // The tag covers no ciphertext, so a failed attempt changes no byte.
        let opens = |key: &SaltedKey| {
            key.key
                .open_in_place(key.nonce(counter), Aad::from(authenticated), &mut tag)
                .is_ok()
        };
        self.keys
            .iter()
            .any(opens)
            .then_some(counter)
            .ok_or(Discard::Unauthenticated)
    }
}

/// Returns whether a datagram is a detour packet, which this node must forward to another node.
#[must_use]
pub fn is_transit(packet: &[u8]) -> bool {
    packet.first() == Some(&FIRST_BYTE)
}

/// Parses a transit packet's header and nonce counter.
///
/// # Errors
/// `Truncated`, or `Malformed` if the outer or the inner packet has a wrong first byte.
pub fn head(packet: &[u8]) -> Result<(TransitHeader, u64), Discard> {
    let inner = packet
        .len()
        .checked_sub(TAG_LEN)
        .and_then(|end| packet.get(HEAD_LEN..end))
        .ok_or(Discard::Truncated)?;
    keys::head(inner)?;
    let number = |at: usize| {
        let bytes = packet[at..at + 8].try_into();
        u64::from_be_bytes(bytes.expect("eight bytes"))
    };
    if !is_transit(packet) {
        return Err(Discard::Malformed);
    }
    let header = TransitHeader {
        from: NodeId(number(1)),
        target: NodeId(number(9)),
    };
    Ok((header, number(17)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: [u8; 32] = [3; 32];

    fn end(node: u64, boot: u64) -> LinkEnd {
        LinkEnd {
            node: NodeId(node),
            boot: BootId(boot),
        }
    }

    fn detour() -> Detour {
        let address = SocketAddr::from(([192, 0, 2, 2], 7882));
        let via = (end(2, 20), address);
        Detour::new(&SECRET, 0, end(1, 10), via, NodeId(3), 1 << 40)
    }

    fn inner() -> Vec<u8> {
        let mut packet = vec![0x55; 60];
        packet[0] = keys::FIRST_BYTE;
        packet
    }

    fn wrapped(detour: &mut Detour) -> Vec<u8> {
        let mut buffer = [0; 1472];
        let len = detour.wrap(&mut buffer, |room| {
            room[..60].copy_from_slice(&inner());
            60
        });
        buffer[..len].to_vec()
    }

    #[test]
    fn replayed_detour_packet_is_rejected() {
        let mut packet = wrapped(&mut detour());
        let secrets = RelaySecrets {
            current: [4; 32],
            previous: vec![SECRET],
        };
        let mut transit_key = TransitKey::new(&secrets, 0, end(1, 10), end(2, 20), NodeId(3));
        let header = TransitHeader {
            from: NodeId(1),
            target: NodeId(3),
        };
        assert_eq!(head(&packet).map(|(header, _)| header), Ok(header));
        assert_eq!(transit_key.open(&mut packet.clone()), Ok(&*inner()));
        assert_eq!(transit_key.open(&mut packet), Err(Discard::Replayed));
    }

    #[test]
    fn detour_packet_with_a_flipped_bit_or_wrong_key_is_rejected() {
        let packet = wrapped(&mut detour());
        let transit_key = || TransitKey::new(&SECRET.into(), 0, end(1, 10), end(2, 20), NodeId(3));
        for bit in 0..packet.len() * 8 {
            let mut bad = packet.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(transit_key().open(&mut bad).is_err(), "bit {bit}");
        }
        for other in [
            TransitKey::new(&[4; 32].into(), 0, end(1, 10), end(2, 20), NodeId(3)),
            TransitKey::new(&SECRET.into(), 1, end(1, 10), end(2, 20), NodeId(3)),
            TransitKey::new(&SECRET.into(), 0, end(1, 11), end(2, 20), NodeId(3)),
            TransitKey::new(&SECRET.into(), 0, end(1, 10), end(2, 21), NodeId(3)),
            TransitKey::new(&SECRET.into(), 0, end(1, 10), end(2, 20), NodeId(4)),
        ] {
            let mut other = other;
            let mut packet = packet.clone();
            assert_eq!(other.open(&mut packet), Err(Discard::Unauthenticated));
        }
        for len in 0..packet.len() {
            assert!(transit_key().open(&mut packet[..len].to_vec()).is_err());
        }
    }

    #[test]
    fn detour_packet_is_not_written_when_empty_or_larger_than_the_buffer() {
        let mut detour = detour();
        assert_eq!(detour.wrap(&mut [0; 40], |_| 20), 0);
        assert_eq!(detour.wrap(&mut [0; 10], |_| 20), 0);
        assert_eq!(detour.wrap(&mut [0; 1472], |_| 0), 0);
    }
}
