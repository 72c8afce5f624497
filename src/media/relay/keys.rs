//! Key derivation and packet encryption for relay links.
//!
//! ```text
//! byte 0      1..5   5..13     13..          last 16
//! first byte  tag    counter   ciphertext    authentication tag
//! ```
//!
//! Each direction and pair of boot ids has its own AES-128-GCM key, salt and identifying tag. They
//! are derived from the cluster's relay secret with HKDF-SHA256. The nonce is the salt followed by
//! the counter. The counter starts at a random value, so that a key derived twice does not repeat a
//! nonce.

use aws_lc_rs::hkdf::{HKDF_SHA256, KeyType, Salt};
use flotilla_model::id::{BootId, NodeId};
use ring::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};

use crate::discard::Discard;

/// First byte of a relay packet: at or above 192, where no client protocol starts (RFC 7983).
pub const FIRST_BYTE: u8 = 0xc1;
/// Length in bytes of the relay packet header, which precedes the ciphertext.
pub const HEAD_LEN: usize = 13;
/// Length of the authentication tag in bytes.
pub const TAG_LEN: usize = 16;

/// The secrets from which a node derives its relay keys.
#[derive(Clone)]
pub struct RelaySecrets {
    /// The secret of the packets that this node sends.
    pub current: [u8; 32],
    /// Further secrets that this node accepts while the cluster's secret changes.
    pub previous: Vec<[u8; 32]>,
}

impl RelaySecrets {
    pub(super) fn accepted(&self) -> impl Iterator<Item = &[u8; 32]> {
        [&self.current].into_iter().chain(&self.previous)
    }
}

impl std::fmt::Debug for RelaySecrets {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("RelaySecrets(…)")
    }
}

impl From<[u8; 32]> for RelaySecrets {
    fn from(current: [u8; 32]) -> Self {
        let previous = Vec::new();
        Self { current, previous }
    }
}

/// The identity of the node at one end of a relay link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LinkEnd {
    /// The node's id.
    pub node: NodeId,
    /// The node's boot id, which changes at each restart.
    pub boot: BootId,
}

impl LinkEnd {
    /// Encodes the node and boot ids for key derivation.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 16] {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&self.node.0.to_be_bytes());
        bytes[8..].copy_from_slice(&self.boot.0.to_be_bytes());
        bytes
    }
}

/// An AES-128-GCM key with its salt, derived with HKDF-SHA256.
pub(super) struct SaltedKey {
    pub(super) key: LessSafeKey,
    salt: [u8; 4],
}

impl SaltedKey {
    /// Derives a key and its 32-bit identifier, with `purpose` as the HKDF salt.
    pub(super) fn derive(secret: &[u8; 32], purpose: &[u8], info: &[u8]) -> (Self, u32) {
        let mut material = [0; 24];
        Salt::new(HKDF_SHA256, purpose)
            .extract(secret)
            .expand(&[info], Length(material.len()))
            .and_then(|output| output.fill(&mut material))
            .expect("24 bytes are far below HKDF's limit");
        let key = UnboundKey::new(&AES_128_GCM, &material[..16])
            .expect("16 bytes are the length of an AES-128 key");
        let [a, b, c, d, tag @ ..] = *material.last_chunk::<8>().expect("24 bytes have a tail");
        let key = Self {
            key: LessSafeKey::new(key),
            salt: [a, b, c, d],
        };
        (key, u32::from_be_bytes(tag))
    }

    /// Returns the nonce for `counter`. A counter must never be reused for sealing.
    pub(super) fn nonce(&self, counter: u64) -> Nonce {
        let mut nonce = [0; 12];
        nonce[..4].copy_from_slice(&self.salt);
        nonce[4..].copy_from_slice(&counter.to_be_bytes());
        Nonce::assume_unique_for_key(nonce)
    }
}

/// The AES-128-GCM key for one direction of a relay link.
pub struct DirectionKey {
    key: SaltedKey,
    /// Identifies the key in packet headers.
    pub tag: u32,
}

struct Length(usize);

impl KeyType for Length {
    fn len(&self) -> usize {
        self.0
    }
}

impl DirectionKey {
    /// Derives the key for packets from `from` to `to`. Each shard has its own key, because shards
    /// have independent nonce counters.
    #[must_use]
    pub fn derive(secret: &[u8; 32], shard: u16, from: LinkEnd, to: LinkEnd) -> Self {
        let mut info = [0; 34];
        info[..16].copy_from_slice(&from.to_bytes());
        info[16..32].copy_from_slice(&to.to_bytes());
        info[32..].copy_from_slice(&shard.to_be_bytes());
        let (key, tag) = SaltedKey::derive(secret, b"flotilla relay v1", &info);
        Self { key, tag }
    }

    /// Encrypts the `len` bytes after the header in `packet`. Returns the packet's length, or 0 if
    /// the authentication tag does not fit. `counter` must never be reused.
    pub fn seal(&self, packet: &mut [u8], len: usize, counter: u64) -> usize {
        let total = HEAD_LEN + len + TAG_LEN;
        if total > packet.len() {
            return 0;
        }
        let (head, rest) = packet.split_at_mut(HEAD_LEN);
        head[0] = FIRST_BYTE;
        head[1..5].copy_from_slice(&self.tag.to_be_bytes());
        head[5..13].copy_from_slice(&counter.to_be_bytes());
        let (plain, tag) = rest.split_at_mut(len);
        let sealed = self.key.key.seal_in_place_separate_tag(
            self.key.nonce(counter),
            Aad::from(&*head),
            plain,
        );
        match sealed {
            Ok(sealed) => {
                tag[..TAG_LEN].copy_from_slice(sealed.as_ref());
                total
            }
            Err(_) => 0,
        }
    }

    /// Decrypts a packet in place. Returns its counter and plaintext.
    ///
    /// # Errors
    /// `Truncated`, `Malformed` or `Unauthenticated`.
    pub fn open<'a>(&self, packet: &'a mut [u8]) -> Result<(u64, &'a [u8]), Discard> {
        let (_, counter) = head(packet)?;
        let (head, sealed) = packet.split_at_mut(HEAD_LEN);
        let plain = self
            .key
            .key
            .open_in_place(self.key.nonce(counter), Aad::from(&*head), sealed)
            .map_err(|_| Discard::Unauthenticated)?;
        Ok((counter, plain))
    }
}

/// Parses the key identifier and counter from a packet's header.
///
/// # Errors
/// `Truncated`, or `Malformed` if the first byte is not [`FIRST_BYTE`].
pub fn head(packet: &[u8]) -> Result<(u32, u64), Discard> {
    let head: &[u8; HEAD_LEN] = packet.first_chunk().ok_or(Discard::Truncated)?;
    if head[0] != FIRST_BYTE {
        return Err(Discard::Malformed);
    }
    let [_, a, b, c, d, counter @ ..] = *head;
    Ok((
        u32::from_be_bytes([a, b, c, d]),
        u64::from_be_bytes(counter),
    ))
}

/// A sliding replay window over relay packet counters. It is wide, because inter-node links reorder
/// more packets than client connections.
pub struct ReplayWindow {
    highest: Option<u64>,
    seen: [u64; REPLAY_WORDS],
}

const REPLAY_WORDS: usize = 32;
const REPLAY_SPAN: u64 = REPLAY_WORDS as u64 * 64;

impl Default for ReplayWindow {
    fn default() -> Self {
        Self {
            highest: None,
            seen: [0; REPLAY_WORDS],
        }
    }
}

impl ReplayWindow {
    /// Returns the highest packet counter accepted so far.
    #[must_use]
    pub fn highest(&self) -> Option<u64> {
        self.highest
    }

    /// Records the counter of an authenticated packet.
    ///
    /// # Errors
    /// `Replayed` if the counter is a duplicate or older than the window.
    pub fn accept(&mut self, counter: u64) -> Result<(), Discard> {
        match self.highest {
            Some(highest) if counter <= highest => {
                if highest - counter >= REPLAY_SPAN || self.is_seen(counter) {
                    return Err(Discard::Replayed);
                }
            }
            Some(highest) => {
                if counter - highest >= REPLAY_SPAN {
                    self.seen = [0; REPLAY_WORDS];
                } else {
                    for skipped in highest + 1..=counter {
                        *self.word(skipped) &= !(1 << (skipped % 64));
                    }
                }
                self.highest = Some(counter);
            }
            None => self.highest = Some(counter),
        }
        *self.word(counter) |= 1 << (counter % 64);
        Ok(())
    }

    fn is_seen(&self, counter: u64) -> bool {
        self.seen[(counter / 64) as usize % REPLAY_WORDS] & 1 << (counter % 64) != 0
    }

    fn word(&mut self, counter: u64) -> &mut u64 {
        &mut self.seen[(counter / 64) as usize % REPLAY_WORDS]
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::prelude::*;

    use super::*;

    fn end(node: u64, boot: u64) -> LinkEnd {
        LinkEnd {
            node: NodeId(node),
            boot: BootId(boot),
        }
    }

    fn sealed(key: &DirectionKey, plain: &[u8], counter: u64) -> Vec<u8> {
        let mut packet = vec![0; HEAD_LEN + plain.len() + TAG_LEN];
        packet[HEAD_LEN..HEAD_LEN + plain.len()].copy_from_slice(plain);
        let len = key.seal(&mut packet, plain.len(), counter);
        assert_eq!(len, packet.len());
        packet
    }

    #[test]
    fn relay_key_depends_on_direction_boot_id_secret_and_shard() {
        let secret = [7; 32];
        let key = DirectionKey::derive(&secret, 0, end(1, 10), end(2, 20));
        let packet = sealed(&key, b"hello", 99);
        let same = DirectionKey::derive(&secret, 0, end(1, 10), end(2, 20));
        assert_eq!(
            same.open(&mut packet.clone()),
            Ok((99, b"hello".as_slice()))
        );
        let others = [
            DirectionKey::derive(&secret, 0, end(2, 20), end(1, 10)),
            DirectionKey::derive(&secret, 0, end(1, 11), end(2, 20)),
            DirectionKey::derive(&secret, 0, end(1, 10), end(2, 21)),
            DirectionKey::derive(&secret, 1, end(1, 10), end(2, 20)),
            DirectionKey::derive(&[8; 32], 0, end(1, 10), end(2, 20)),
        ];
        for other in others {
            assert_ne!(other.tag, key.tag);
            assert_eq!(
                other.open(&mut packet.clone()),
                Err(Discard::Unauthenticated)
            );
        }
    }

    #[test]
    fn relay_packet_with_any_flipped_bit_fails_authentication() {
        let key = DirectionKey::derive(&[7; 32], 0, end(1, 10), end(2, 20));
        let packet = sealed(&key, b"hello", 99);
        for bit in 8..packet.len() * 8 {
            let mut bad = packet.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(key.open(&mut bad), Err(Discard::Unauthenticated));
        }
        let mut short = packet[..HEAD_LEN + 3].to_vec();
        assert!(key.open(&mut short).is_err());
        assert_eq!(key.seal(&mut [0; 30], 5, 1), 0);
    }

    proptest! {
        #[test]
        fn anti_replay_window_rejects_only_duplicates_and_packets_older_than_the_window(
            start in 0_u64..1 << 62,
            steps in proptest::collection::vec(-3_000_i64..3_000, 1..200)
        ) {
            let mut window = ReplayWindow::default();
            let mut seen = HashSet::new();
            let mut highest = 0;
            let mut at = start + (1 << 30);
            for step in steps {
                at = at.saturating_add_signed(step);
                let is_fresh = seen.is_empty() || (at + REPLAY_SPAN > highest && !seen.contains(&at));
                prop_assert_eq!(window.accept(at).is_ok(), is_fresh);
                if is_fresh {
                    seen.insert(at);
                    highest = highest.max(at);
                }
            }
        }
    }
}
