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
    pub(crate) fn seal(&self, message: &impl Message) -> Sealed {
        self.encrypt(message.encode_to_vec())
    }

    /// Decrypts a message. Returns `None` for an unknown key or modified bytes.
    pub fn open<T: Message + Default>(&self, sealed: &Sealed) -> Option<T> {
        T::decode(&decrypt(&self.0, sealed)?[..]).ok()
    }

    /// Returns a value under the current key, if a previous key has sealed it.
    #[must_use]
    pub fn reseal(&self, sealed: &Sealed) -> Option<Sealed> {
        Some(self.encrypt(decrypt(&self.0[1..], sealed)?)).filter(|new| new != sealed)
    }

    fn encrypt(&self, mut bytes: Vec<u8>) -> Sealed {
        self.0[0]
            .seal_in_place_append_tag(nonce(), Aad::empty(), &mut bytes)
            .expect("the message is far below the cipher's limit");
        Sealed(bytes)
    }
}

fn decrypt(keys: &[LessSafeKey], sealed: &Sealed) -> Option<Vec<u8>> {
    keys.iter().find_map(|key| {
        Some(
            key.open_in_place(nonce(), Aad::empty(), &mut sealed.0.clone())
                .ok()?
                .to_vec(),
        )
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
