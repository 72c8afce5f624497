//! Protects the records of epoch 1 with AES-128-GCM (RFC 5288, RFC 6347 §4.1.2).
//!
//! Two nodes that restore one checkpoint have the same key, and may have the same record numbers.
//! So each [`Cipher`] counts its explicit nonces from its own random start.

use aws_lc_rs::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::tls_prf::{P_SHA256, Secret};
use bytes::Bytes;

use super::record::{ContentType, FIRST_ENCRYPTED, HEADER_LEN, Record, header};
use crate::discard::Discard;
use crate::peer::srtp::Window;

/// The cipher suites with AES-128-GCM and SHA-256, for an ECDSA and for an RSA certificate of the DTLS server.
/// All WebRTC endpoints support the first (RFC 8827 §6.5).
pub(super) const SUITES: [u16; 2] = [0xc02b, 0xc02f];

const KEY_LEN: usize = 16;
const SALT_LEN: usize = 4;
const EXPLICIT_NONCE_LEN: usize = 8;
const TAG_LEN: usize = 16;

/// The key and the implicit nonce of one direction.
struct Direction {
    key: LessSafeKey,
    salt: [u8; SALT_LEN],
}

impl Direction {
    fn nonce(&self, explicit: [u8; EXPLICIT_NONCE_LEN]) -> Nonce {
        let mut nonce = [0; SALT_LEN + EXPLICIT_NONCE_LEN];
        nonce[..SALT_LEN].copy_from_slice(&self.salt);
        nonce[SALT_LEN..].copy_from_slice(&explicit);
        Nonce::assume_unique_for_key(nonce)
    }
}

/// The record protection of one end of a session.
pub(super) struct Cipher {
    sending: Direction,
    receiving: Direction,
    next_nonce: u64,
    received: Window,
}

impl Cipher {
    /// Derives the keys of the DTLS client or of the DTLS server (RFC 5246 §6.3).
    pub(super) fn new(
        master_secret: &[u8],
        (client_random, server_random): ([u8; 32], [u8; 32]),
        is_client: bool,
    ) -> Option<Box<Self>> {
        let seed = [server_random, client_random];
        let len = 2 * (KEY_LEN + SALT_LEN);
        let block = prf(master_secret, "key expansion", seed.as_flattened(), len)?;
        let (keys, salts) = block.as_ref().split_at(2 * KEY_LEN);
        let direction = |of_client: bool| {
            let index = usize::from(!of_client);
            let key = keys.as_chunks::<KEY_LEN>().0.get(index)?;
            Some(Direction {
                key: LessSafeKey::new(UnboundKey::new(&AES_128_GCM, key).ok()?),
                salt: *salts.as_chunks().0.get(index)?,
            })
        };
        let mut start = [0; EXPLICIT_NONCE_LEN];
        aws_lc_rs::rand::fill(&mut start).ok()?;
        Some(Box::new(Self {
            sending: direction(is_client)?,
            receiving: direction(!is_client)?,
            next_nonce: u64::from_be_bytes(start),
            received: Window::default(),
        }))
    }

    /// Encodes and encrypts the record with the number `sequence`.
    pub(super) fn seal(
        &mut self,
        content: ContentType,
        sequence: u64,
        payload: &[u8],
    ) -> Option<Bytes> {
        let explicit = self.next_nonce.to_be_bytes();
        self.next_nonce = self.next_nonce.wrapping_add(1);
        let len = EXPLICIT_NONCE_LEN + payload.len() + TAG_LEN;
        let header = header(content, FIRST_ENCRYPTED + sequence, len.try_into().ok()?);
        let mut record = Vec::with_capacity(HEADER_LEN + len);
        record.extend_from_slice(&header);
        record.extend_from_slice(&explicit);
        record.extend_from_slice(payload);
        let tag = self.sending.key.seal_in_place_separate_tag(
            self.sending.nonce(explicit),
            additional_data(&header, payload.len()),
            &mut record[HEADER_LEN + EXPLICIT_NONCE_LEN..],
        );
        record.extend_from_slice(tag.ok()?.as_ref());
        Some(record.into())
    }

    /// Authenticates a record that has not arrived before, and returns its payload.
    pub(super) fn open(&mut self, record: &Record<'_>) -> Result<Bytes, Discard> {
        if !self.received.is_new(record.sequence) {
            return Err(Discard::Replayed);
        }
        let (explicit, sealed) = (record.payload.split_first_chunk()).ok_or(Discard::Malformed)?;
        let len = (sealed.len().checked_sub(TAG_LEN)).ok_or(Discard::Malformed)?;
        let header = record.bytes.first_chunk().ok_or(Discard::Malformed)?;
        let mut payload = sealed.to_vec();
        let nonce = self.receiving.nonce(*explicit);
        (self.receiving.key)
            .open_in_place(nonce, additional_data(header, len), &mut payload)
            .or(Err(Discard::Malformed))?;
        self.received.accept(record.sequence);
        payload.truncate(len);
        Ok(payload.into())
    }
}

/// Returns a record's number, type and version, and the length of its plaintext (RFC 5246 §6.2.3.3).
fn additional_data(header: &[u8; HEADER_LEN], len: usize) -> Aad<[u8; HEADER_LEN]> {
    let mut data = *header;
    data[..11].rotate_left(3);
    data[11..].copy_from_slice(&(len as u16).to_be_bytes());
    Aad::from(data)
}

/// Derives `len` bytes with the TLS 1.2 pseudorandom function (RFC 5246 §5).
pub(super) fn prf(secret: &[u8], label: &str, seed: &[u8], len: usize) -> Option<Secret> {
    let secret = Secret::new(&P_SHA256, secret).ok()?;
    secret.derive(label.as_bytes(), seed, len).ok()
}

#[cfg(test)]
mod tests {
    use super::super::record::split;
    use super::*;

    fn cipher(is_client: bool) -> Box<Cipher> {
        Cipher::new(&[7; 48], ([1; 32], [2; 32]), is_client).expect("derives")
    }

    fn open(cipher: &mut Cipher, datagram: &[u8]) -> Result<Bytes, Discard> {
        cipher.open(&split(datagram).next().expect("is not empty")?)
    }

    fn seal(cipher: &mut Cipher, sequence: u64) -> Bytes {
        let record = cipher.seal(ContentType::ApplicationData, sequence, b"data");
        record.expect("is short")
    }

    #[test]
    fn two_homes_with_one_key_and_record_number_use_different_nonces() {
        let mut nonces = std::collections::BTreeSet::new();
        for mut home in [cipher(false), cipher(false)] {
            for sequence in [5, 5, 6] {
                let record = seal(&mut home, sequence);
                assert!(nonces.insert(record.slice(HEADER_LEN..HEADER_LEN + EXPLICIT_NONCE_LEN)));
                assert_eq!(open(&mut cipher(true), &record), Ok("data".into()));
            }
        }
    }

    #[test]
    fn record_is_accepted_once_and_only_unchanged() {
        let mut sender = cipher(true);
        let mut receiver = cipher(false);
        let record = seal(&mut sender, 2000);
        assert!(open(&mut sender, &record).is_err(), "it was reflected");
        for at in 0..record.len() {
            let mut changed = record.to_vec();
            changed[at] ^= 2;
            assert!(open(&mut receiver, &changed).is_err(), "byte {at}");
        }
        for (sequence, is_accepted) in [
            (2000, true),
            (2000, false),
            (1990, true),
            (1990, false),
            (3, false),
        ] {
            let opened = open(&mut receiver, &seal(&mut sender, sequence));
            assert_eq!(opened.is_ok(), is_accepted, "record {sequence}");
        }
    }
}
