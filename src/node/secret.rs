//! Derives per-purpose keys from the cluster's secrets, and seals data with AES-256-GCM.

use anyhow::bail;
use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use aws_lc_rs::hkdf;
use flotilla_config::Config;
use flotilla_media::relay::keys::RelaySecrets;
use flotilla_raft::{RootKey, Tls};
use flotilla_signal::seal::Cipher;

/// The purpose of the key that seals the cluster's DTLS certificate.
pub const CERTIFICATE: &str = "certificate hand-over";

/// The purpose of the key that seals another secret.
const WRAPPING: &str = "wrapped secret";

/// The secret with which this node encrypts, and the further ones that it accepts.
#[derive(Clone)]
pub struct Secrets {
    current: RootKey,
    previous: Vec<RootKey>,
}

impl From<&str> for Secrets {
    fn from(secret: &str) -> Self {
        Self {
            current: RootKey::stretch(secret),
            previous: Vec::new(),
        }
    }
}

impl Secrets {
    /// Takes `cluster.secret` and `cluster.previous_secrets`. Development mode generates a missing
    /// secret.
    ///
    /// # Errors
    /// `cluster.secret` is not set.
    pub fn of(config: &Config) -> anyhow::Result<Self> {
        let current = match &config.secret {
            Some(secret) => secret.0.clone(),
            None if config.development => format!("{:032x}", rand::random::<u128>()),
            None => bail!(
                "cluster.secret is not set: all nodes of a cluster share one; \
                 `flotilla generate-keys` prints a good one"
            ),
        };
        let previous = config.previous_secrets.iter();
        Ok(Self {
            current: RootKey::stretch(&current),
            previous: previous.map(|one| RootKey::stretch(&one.0)).collect(),
        })
    }

    /// Creates a random secret, to seal one thing.
    #[must_use]
    pub fn generate() -> Self {
        Self::of_key(rand::random())
    }

    fn of_key(key: [u8; 32]) -> Self {
        Self {
            current: RootKey(key),
            previous: Vec::new(),
        }
    }

    /// Encrypts the current secret of `other`.
    #[must_use]
    pub fn wrap(&self, other: &Self) -> Vec<u8> {
        self.seal(WRAPPING, &[], other.current.0.to_vec())
    }

    /// Decrypts the output of [`Self::wrap`].
    #[must_use]
    pub fn open_wrapped(&self, wrapped: &[u8]) -> Option<Self> {
        Some(Self::of_key(
            self.open(WRAPPING, &[], wrapped)?.try_into().ok()?,
        ))
    }

    /// Derives the certificates for TLS between nodes.
    #[must_use]
    pub fn tls(&self) -> Tls {
        Tls::from_keys(&self.current, &self.previous)
    }

    /// Derives the secrets of the media relays.
    #[must_use]
    pub fn relays(&self) -> RelaySecrets {
        let derive = |secret: &RootKey| derive(secret, "media relays");
        RelaySecrets {
            current: derive(&self.current),
            previous: self.previous.iter().map(derive).collect(),
        }
    }

    /// Derives the cipher for credentials in the replicated state. It also opens what `former` has sealed.
    #[must_use]
    pub fn credentials(&self, former: Option<&Self>) -> Cipher {
        let derive = |secret: &RootKey| derive(secret, "stored credentials");
        let previous = self
            .previous
            .iter()
            .chain(former.map(|former| &former.current));
        Cipher::new(derive(&self.current), previous.map(derive))
    }

    /// Encrypts `plain` with the key for `purpose`, and authenticates it together with `associated`.
    /// Returns a random nonce, the ciphertext and the tag.
    #[must_use]
    pub fn seal(&self, purpose: &str, associated: &[u8], mut plain: Vec<u8>) -> Vec<u8> {
        plain.reserve_exact(NONCE_LEN + AES_256_GCM.tag_len());
        let nonce = key(&self.current, purpose)
            .seal_in_place_append_tag(Aad::from(associated), &mut plain)
            .expect("the message is far below the cipher's limit");
        let nonce: &[u8; NONCE_LEN] = nonce.as_ref();
        // A backup is large, so it is not copied.
        plain.splice(..0, *nonce);
        plain
    }

    /// Decrypts the output of [`Self::seal`]. Returns `None` for an unknown secret or modified bytes.
    #[must_use]
    pub fn open(&self, purpose: &str, associated: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, body) = sealed.split_first_chunk()?;
        let mut accepted = [&self.current].into_iter().chain(&self.previous);
        accepted.find_map(|secret| {
            let nonce = Nonce::assume_unique_for_key(*nonce);
            let mut body = body.to_vec();
            let opened =
                key(secret, purpose).open_in_place(nonce, Aad::from(associated), &mut body);
            let length = opened.ok()?.len();
            body.truncate(length);
            Some(body)
        })
    }
}

fn derive(secret: &RootKey, purpose: &str) -> [u8; 32] {
    let salt = hkdf::Salt::new(hkdf::HKDF_SHA256, b"flotilla");
    let mut key = [0; 32];
    salt.extract(&secret.0)
        .expand(&[purpose.as_bytes()], hkdf::HKDF_SHA256)
        .and_then(|expanded| expanded.fill(&mut key))
        .expect("the length is the hash's own");
    key
}

fn key(secret: &RootKey, purpose: &str) -> RandomizedNonceKey {
    RandomizedNonceKey::new(&AES_256_GCM, &derive(secret, purpose))
        .expect("the key has the algorithm's length")
}

/// Returns random letters and digits, without easily confused ones such as `0` and `O`.
#[must_use]
pub fn random_text(letters: usize) -> String {
    const LETTERS: &[u8] = b"23456789abcdefghijkmnpqrstuvwxyzABCDEFGHJKLMNPQRSTUVWXYZ";
    (0..letters)
        .map(|_| char::from(LETTERS[rand::random_range(0..LETTERS.len())]))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sealed_data_opens_only_unchanged_and_with_an_accepted_secret() {
        let mut sealed = Secrets::from("old").seal("purpose", b"sid", b"text".into());
        let mut changing = Secrets::from("new");
        assert_eq!(changing.open("purpose", b"sid", &sealed), None);
        changing.previous.push(RootKey::stretch("old"));
        let opened = changing.open("purpose", b"sid", &sealed);
        assert_eq!(opened.as_deref(), Some(&b"text"[..]));
        assert_eq!(changing.open("other", b"sid", &sealed), None);
        assert_eq!(changing.open("purpose", b"other", &sealed), None);
        assert_eq!(changing.open("purpose", b"sid", &sealed[..5]), None);
        sealed[NONCE_LEN] ^= 1;
        assert_eq!(changing.open("purpose", b"sid", &sealed), None);
    }

    /// The expected bytes are from Python's `hashlib.pbkdf2_hmac` and `hmac`.
    #[test]
    fn keys_derive_from_the_stretched_secret() {
        assert_eq!(
            Secrets::from("old").relays().current[..8],
            [43, 102, 104, 155, 182, 143, 15, 146]
        );
    }
}
