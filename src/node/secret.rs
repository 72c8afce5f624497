//! Derives per-purpose keys from the cluster's secret, and seals data with AES-256-GCM.

use aws_lc_rs::aead::{AES_256_GCM, Aad, Nonce, RandomizedNonceKey};
use aws_lc_rs::hkdf;

const NONCE_BYTES: usize = 12;

/// Derives a key for one purpose from the cluster's secret.
#[must_use]
pub fn derive(secret: &str, purpose: &str) -> [u8; 32] {
    let salt = hkdf::Salt::new(hkdf::HKDF_SHA256, b"flotilla");
    let mut key = [0; 32];
    salt.extract(secret.as_bytes())
        .expand(&[purpose.as_bytes()], hkdf::HKDF_SHA256)
        .and_then(|expanded| expanded.fill(&mut key))
        .expect("the length is the hash's own");
    key
}

const SEAL: &str = "certificate hand-over";

/// Encrypts and authenticates `plain` with a key derived from the cluster secret.
#[must_use]
pub fn seal(secret: &str, plain: &[u8]) -> Vec<u8> {
    let key = RandomizedNonceKey::new(&AES_256_GCM, &derive(secret, SEAL))
        .expect("the key has the algorithm's length");
    let mut sealed = plain.to_vec();
    let nonce = key
        .seal_in_place_append_tag(Aad::empty(), &mut sealed)
        .expect("the message is short");
    let mut whole = nonce.as_ref().to_vec();
    whole.append(&mut sealed);
    whole
}

/// Decrypts the output of [`seal`]. Returns `None` for a wrong secret or modified bytes.
#[must_use]
pub fn open(secret: &str, sealed: &[u8]) -> Option<Vec<u8>> {
    let (nonce, body) = sealed.split_at_checked(NONCE_BYTES)?;
    let key = RandomizedNonceKey::new(&AES_256_GCM, &derive(secret, SEAL)).ok()?;
    let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
    let mut body = body.to_vec();
    let length = key
        .open_in_place(nonce, Aad::empty(), &mut body)
        .ok()?
        .len();
    body.truncate(length);
    Some(body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sealed_data_decrypts_only_with_the_same_secret() {
        let sealed = seal("one secret", b"certificate");
        assert_eq!(
            open("one secret", &sealed).as_deref(),
            Some(&b"certificate"[..])
        );
        assert_eq!(open("another", &sealed), None);
        for cut in 0..sealed.len() {
            assert_eq!(open("one secret", &sealed[..cut]), None);
        }
        let mut changed = sealed;
        changed[14] ^= 1;
        assert_eq!(open("one secret", &changed), None);
    }

    #[test]
    fn one_secret_yields_different_keys_for_different_key_derivation_labels() {
        assert_ne!(derive("s", "a"), derive("s", "b"));
        assert_eq!(derive("s", "a"), derive("s", "a"));
    }
}
