//! Encrypts credentials before they enter the Raft log, with AES-256-GCM-SIV (RFC 8452).
//!
//! The nonce is fixed, which that mode permits: it reveals only that two whole records are equal.
//! So this crate needs no randomness, and regions that reseal a record get the same bytes.

use std::sync::Arc;

use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use flotilla_model::sealed::Sealed;
use prost::Message;

/// The keys for [`Sealed`] values. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Cipher(Arc<[LessSafeKey]>);

impl Cipher {
    /// Creates a cipher that seals with `current`, and also opens what `previous` have sealed.
    pub fn new(current: [u8; 32], previous: impl IntoIterator<Item = [u8; 32]>) -> Self {
        let key = |bytes: [u8; 32]| {
            LessSafeKey::new(
                UnboundKey::new(&AES_256_GCM_SIV, &bytes).expect("the key has 256 bits"),
            )
        };
        Self([current].into_iter().chain(previous).map(key).collect())
    }

    /// Encrypts a message.
    #[must_use]
    pub fn seal(&self, message: &impl Message) -> Sealed {
        Sealed(self.seal_with(&[], message.encode_to_vec()))
    }

    /// Decrypts a message. Returns `None` for an unknown key or modified bytes.
    pub fn open<T: Message + Default>(&self, sealed: &Sealed) -> Option<T> {
        T::decode(&self.open_with(&[], &sealed.0)?[..]).ok()
    }

    /// Returns a value under the current key, if a previous key has sealed it.
    #[must_use]
    pub fn reseal(&self, sealed: &Sealed) -> Option<Sealed> {
        let plain = decrypt(&self.0[1..], &[], &sealed.0)?;
        Some(Sealed(self.seal_with(&[], plain))).filter(|new| new != sealed)
    }

    /// Returns a value under the current key, if `source` opens it.
    #[must_use]
    pub fn reseal_from(&self, source: &Self, sealed: &Sealed) -> Option<Sealed> {
        Some(Sealed(
            self.seal_with(&[], source.open_with(&[], &sealed.0)?),
        ))
    }

    /// Encrypts `plain`, and authenticates it together with `associated`. Stored values have no associated data,
    /// so none of them passes for what leaves the cluster.
    pub(crate) fn seal_with(&self, associated: &[u8], mut plain: Vec<u8>) -> Vec<u8> {
        self.0[0]
            .seal_in_place_append_tag(nonce(), Aad::from(associated), &mut plain)
            .expect("the message is far below the cipher's limit");
        plain
    }

    /// Decrypts the output of [`Self::seal_with`].
    pub(crate) fn open_with(&self, associated: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        decrypt(&self.0, associated, sealed)
    }
}

fn decrypt(keys: &[LessSafeKey], associated: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
    keys.iter().find_map(|key| {
        let mut bytes = sealed.to_vec();
        let opened = key.open_in_place(nonce(), Aad::from(associated), &mut bytes);
        Some(opened.ok()?.to_vec())
    })
}

fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resealed_value_needs_only_the_new_key() {
        let password = "a password".to_owned();
        let old = Cipher::new([1; 32], []).seal(&password);
        assert!(!String::from_utf8_lossy(&old.0).contains(&password));
        let both = Cipher::new([2; 32], [[1; 32]]);
        assert_eq!(both.open(&old), Some(password.clone()));
        let new = both.reseal(&old).expect("has the old key");
        assert_eq!(both.reseal(&new), None);
        let only_new = Cipher::new([2; 32], []);
        assert_eq!(only_new.open::<String>(&old), None);
        assert_eq!(only_new.open(&new), Some(password));
    }
}
