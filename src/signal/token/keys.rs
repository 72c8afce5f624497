//! The API keys of a node: those of its configuration, which an operator can replace, and those of the catalog.

use std::fmt;
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use flotilla_model::State;
use flotilla_model::catalog::EntryKind;
use flotilla_model::encoding::digest;
use flotilla_model::id::ProjectId;

use super::Claims;
use crate::seal::Cipher;

/// API keys with their secrets. Clones share one set, which can be replaced. `Debug` shows the keys
/// only.
#[derive(Clone, Default)]
pub struct Keys {
    /// The keys of the configuration. They belong to the default project.
    configured: Arc<ArcSwap<Vec<(String, String)>>>,
    catalog: Arc<OnceLock<Catalog>>,
}

struct Catalog {
    state: Box<dyn Fn() -> Arc<State> + Send + Sync>,
    cipher: Cipher,
}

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
        Self {
            configured: Arc::new(ArcSwap::from_pointee(pairs)),
            catalog: Arc::default(),
        }
    }

    /// Adds the keys of the catalog, in all clones. `state` returns the newest state. Only the first call counts.
    pub fn follow(&self, state: impl Fn() -> Arc<State> + Send + Sync + 'static, cipher: Cipher) {
        let state = Box::new(state);
        self.catalog.get_or_init(|| Catalog { state, cipher });
    }

    /// Replaces the keys of the configuration, in all clones.
    pub fn replace(&self, pairs: Vec<(String, String)>) {
        self.configured.store(Arc::new(pairs));
    }

    /// Returns the keys of the configuration with their secrets. Do not keep them, because a key may be removed.
    #[must_use]
    pub fn pairs(&self) -> Arc<Vec<(String, String)>> {
        self.configured.load_full()
    }

    /// Returns the newest state, once the keys follow one.
    pub(crate) fn state(&self) -> Option<Arc<State>> {
        Some((self.catalog.get()?.state)())
    }

    /// Returns the project that an API key admits to, and its secret.
    #[must_use]
    pub fn find(&self, key: &str) -> Option<(ProjectId, String)> {
        if let Some(secret) = self.configured_secret(key) {
            return Some((ProjectId::DEFAULT, secret));
        }
        let catalog = self.catalog.get()?;
        let state = (catalog.state)();
        let key = state
            .api_key(key)
            .filter(|key| state.is_active(&key.project))?;
        Some((key.project.clone(), catalog.cipher.open(&key.secret)?))
    }

    /// Whether the catalog has `key`, but its project is suspended.
    pub(super) fn is_suspended(&self, key: &str) -> bool {
        self.state().is_some_and(|state| {
            state
                .api_key(key)
                .is_some_and(|key| !state.is_active(&key.project))
        })
    }

    /// Returns the secret of a key of the configuration.
    #[must_use]
    pub fn configured_secret(&self, key: &str) -> Option<String> {
        let pairs = self.configured.load();
        let (_, secret) = pairs.iter().find(|(known, _)| known == key)?;
        Some(secret.clone())
    }

    /// Returns the secret that has signed `claims`, unless it was removed or changed since. Only this secret may
    /// sign what the node derives from them.
    #[must_use]
    pub fn secret_of(&self, claims: &Claims) -> Option<String> {
        let (project, secret) = self.find(&claims.iss)?;
        let is_same = Fingerprint::of(&claims.iss, &secret) == claims.signer;
        (is_same && project == claims.project).then_some(secret)
    }

    /// Returns a key of `project` with its secret, for what derives from no token. An empty `key` chooses the first
    /// one of the configuration, or else the oldest. A suspended project still signs its last webhooks.
    #[must_use]
    pub fn signer(&self, project: &ProjectId, key: &str) -> Option<(String, String)> {
        // A webhook outlasts the rotation of the key that it names.
        let entry = self
            .state()
            .and_then(|state| state.entry(&EntryKind::ApiKey.key(key.into())).cloned());
        let is_gone =
            entry.is_some_and(|entry| entry.is_deleted && entry.value.project() == *project);
        let is_named = |name: &str| key.is_empty() || is_gone || name == key;
        let pairs = self.configured.load();
        if project.is_default()
            && let Some(pair) = pairs.iter().find(|(name, _)| is_named(name))
        {
            return Some(pair.clone());
        }
        let catalog = self.catalog.get()?;
        let state = (catalog.state)();
        let keys = state.entries_in(project, EntryKind::ApiKey);
        let named = keys.filter(|entry| is_named(entry.value.name()));
        let oldest = &named.min_by_key(|entry| entry.written_at)?.value;
        Some((
            oldest.name().to_owned(),
            catalog.cipher.open(oldest.sealed())?,
        ))
    }

    /// Returns a number that is equal on two nodes if their keys and secrets are, in any order.
    #[must_use]
    pub fn digest(&self) -> u64 {
        let mut pairs = Vec::clone(&self.configured.load());
        pairs.sort();
        digest(&pairs)
    }

    /// Returns whether no API key is configured.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.configured.load().is_empty()
    }
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs = self.configured.load();
        f.debug_list()
            .entries(pairs.iter().map(|(key, _)| key))
            .finish()
    }
}
