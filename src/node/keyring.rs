//! The secrets with which an operator opens what a node has sealed for use without its disk.
//!
//! A backup and the catalog's copy in Redis each have a random secret of their own, which is stored beside
//! them, wrapped. A cluster wraps it with `cluster.secret`. A single node has only its API secrets in its
//! configuration, so it wraps it with each of them.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use flotilla_signal::token::Keys;
use serde::{Deserialize, Serialize};

use crate::secret::Secrets;

/// What wraps a secret, and opens a wrapped one.
#[derive(Clone)]
pub struct Keyring {
    /// The cluster secret, or the one in a single node's data directory.
    pub own: Option<Secrets>,
    /// Empty to wrap in a cluster.
    pub api_keys: Keys,
}

/// A secret, encrypted once for each secret that opens it. The values are in base64.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Wrapped {
    by_node: Option<String>,
    by_api_key: BTreeMap<String, String>,
}

impl Keyring {
    /// Creates the keyring of a node with `cluster.secret`.
    #[must_use]
    pub fn of_cluster(secrets: Secrets) -> Self {
        Self {
            own: Some(secrets),
            api_keys: Keys::default(),
        }
    }

    /// Wraps `secret`. It blocks for tens of milliseconds per API key.
    #[must_use]
    pub fn wrap(&self, secret: &Secrets) -> Wrapped {
        let wrap = |with: &Secrets| BASE64_STANDARD.encode(with.wrap(secret));
        let pairs = self.api_keys.pairs();
        Wrapped {
            by_node: self.own.as_ref().map(wrap),
            by_api_key: pairs
                .iter()
                .map(|(key, text)| (key.clone(), wrap(&text.as_str().into())))
                .collect(),
        }
    }

    /// Returns the wrapped secret, if one of this keyring's opens it. It blocks like [`Self::wrap`].
    #[must_use]
    pub fn open(&self, wrapped: &Wrapped) -> Option<Secrets> {
        let open =
            |with: &Secrets, text: &str| with.open_wrapped(&BASE64_STANDARD.decode(text).ok()?);
        let by_node = || open(self.own.as_ref()?, wrapped.by_node.as_ref()?);
        by_node().or_else(|| {
            let mut all = wrapped.by_api_key.iter();
            all.find_map(|(key, text)| {
                open(&self.api_keys.configured_secret(key)?.as_str().into(), text)
            })
        })
    }
}

impl Wrapped {
    /// Tells an operator which secret opens it.
    #[must_use]
    pub fn needs(&self) -> String {
        if self.by_api_key.is_empty() {
            return "the cluster.secret of that time: set it, or add it to cluster.previous_secrets".to_owned();
        }
        let names: Vec<_> = self
            .by_api_key
            .keys()
            .map(|key| format!("{key:?}"))
            .collect();
        format!(
            "one of the API keys of that time ({}) with the secret that it had: add it to `keys`",
            names.join(", ")
        )
    }
}
