//! The API keys of a node, which an operator can replace while it runs.

use std::fmt;
use std::sync::Arc;

use arc_swap::ArcSwap;
use flotilla_model::encoding::digest;

use super::Claims;

/// API keys with their secrets. Clones share one set, which can be replaced. `Debug` shows the keys
/// only.
#[derive(Clone, Default)]
pub struct Keys(Arc<ArcSwap<Vec<(String, String)>>>);

/// Identifies an API key together with its secret, so that a key with a new secret counts as another key.
/// The default is that of no key.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct Fingerprint(pub(super) u64);

impl Fingerprint {
    /// Returns the fingerprint of a key and its secret.
    #[must_use]
    pub fn of(key: &str, secret: &str) -> Self {
        Self(digest(&(key, secret)))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Fingerprint")
    }
}

impl Keys {
    /// Creates the set from key and secret pairs.
    #[must_use]
    pub fn new(pairs: Vec<(String, String)>) -> Self {
        Self(Arc::new(ArcSwap::from_pointee(pairs)))
    }

    /// Replaces the pairs, in all clones.
    pub fn replace(&self, pairs: Vec<(String, String)>) {
        self.0.store(Arc::new(pairs));
    }

    /// Returns the present keys with their secrets. Do not keep them, because a key may be removed.
    #[must_use]
    pub fn pairs(&self) -> Arc<Vec<(String, String)>> {
        self.0.load_full()
    }

    /// Returns the secret of an API key.
    #[must_use]
    pub fn secret(&self, key: &str) -> Option<String> {
        let pairs = self.0.load();
        let (_, secret) = pairs.iter().find(|(known, _)| known == key)?;
        Some(secret.clone())
    }

    /// Returns the secret that has signed `claims`, unless it was removed or changed since. Only this secret may
    /// sign what the node derives from them.
    #[must_use]
    pub fn secret_of(&self, claims: &Claims) -> Option<String> {
        self.secret(&claims.iss)
            .filter(|secret| Fingerprint::of(&claims.iss, secret) == claims.signer)
    }

    /// Returns a number that is equal on two nodes if their keys and secrets are, in any order.
    #[must_use]
    pub fn digest(&self) -> u64 {
        let mut pairs = Vec::clone(&self.0.load());
        pairs.sort();
        digest(&pairs)
    }

    /// Returns the first key and its secret, for what derives from no token.
    #[must_use]
    pub fn first(&self) -> Option<(String, String)> {
        self.0.load().first().cloned()
    }

    /// Returns whether no API key is configured.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.load().is_empty()
    }
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs = self.0.load();
        f.debug_list()
            .entries(pairs.iter().map(|(key, _)| key))
            .finish()
    }
}
