//! Makes a single node's SIP trunks, dispatch rules and ingresses outlast its disk, as LiveKit's do.
//!
//! LiveKit keeps them in Redis, so its containers need no volume. A single node with `redis` therefore keeps a
//! sealed copy of its catalog there, in one hash: a field per entry, and three that describe the copy.
//! The node merges the copy into its log at the start, and writes each change before it answers.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use flotilla_config::{Config, Persistence};
use flotilla_model::catalog::{CatalogCommand, Entry, EntryKey};
use flotilla_model::encoding::digest;
use flotilla_model::map::{Map, changes};
use flotilla_raft::interval::aligned_interval;
use flotilla_signal::api::{ApiError, Code};
use flotilla_signal::seal::Cipher;
use futures_util::future::try_join_all;
use redis::aio::MultiplexedConnection;
use redis::{cmd, pipe};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tracing::{info, warn};

use super::{Redis, Runner};
use crate::keyring::{Keyring, Wrapped};
use crate::secret::Secrets;

/// The purpose of the key that seals the entries.
const ENTRIES: &str = "catalog in Redis";
const SECRET_FIELD: &str = "secret";
/// Counts the transactions, so that a node notices those of another server.
const REVISION_FIELD: &str = "revision";
/// The generation of the log that has written the copy. A restore raises a log's generation.
const GENERATION_FIELD: &str = "generation";
/// Interval at which the node checks that Redis still has the copy, and that the API keys still open it.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long an API call or the node's start waits for Redis.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// Number of entries that are proposed concurrently.
const RESTORES_MAX: usize = 256;

/// Decides whether a change of the catalog can be kept, and keeps the copy. Cheap to clone.
#[derive(Clone)]
pub struct DurableCatalog {
    /// Whether the node could not create its data directory.
    lacks_disk: bool,
    copy: Option<Arc<RedisCopy>>,
}

struct RedisCopy {
    runner: Runner,
    keyring: Keyring,
    /// The name of the hash.
    name: String,
    /// API calls and the periodic check take turns. `None` until the copy is read, and after an error.
    contents: Mutex<Option<RedisContents>>,
}

/// What Redis has, as far as this node knows.
struct RedisContents {
    connection: MultiplexedConnection,
    revision: u64,
    secret: Secrets,
    /// The digest of the API keys that have wrapped `secret`. `None` if Redis has no secret.
    keys: Option<u64>,
    catalog: Map<EntryKey, Arc<Entry>>,
}

#[derive(Serialize, Deserialize)]
struct StoredSecret {
    wrapped: Wrapped,
    /// [`RedisContents::keys`], sealed.
    keys: Vec<u8>,
}

#[derive(Debug, Error)]
#[error(
    "Redis has SIP trunks or ingresses of an earlier Flotilla server, which need {needs}. \
     The key can be removed again after the start. To discard them instead, delete {name:?} in Redis"
)]
struct Locked {
    needs: String,
    name: String,
}

impl DurableCatalog {
    /// Keeps a copy only on a single node with `redis`.
    #[must_use]
    pub fn new(
        config: &Config,
        has_temporary_state: bool,
        runner: &Runner,
        keyring: &Keyring,
    ) -> Self {
        let copy = || RedisCopy {
            runner: runner.clone(),
            keyring: keyring.clone(),
            name: format!("flotilla:catalog:{}", config.cluster.name),
            contents: Mutex::default(),
        };
        Self {
            // Development mode has chosen its temporary state.
            lacks_disk: has_temporary_state && config.persistence != Persistence::Never,
            copy: (config.is_single && runner.bus.0.redis.is_some()).then(|| Arc::new(copy())),
        }
    }

    /// Merges the copy into the log. If Redis does not answer, [`Self::run`] does so later.
    ///
    /// # Errors
    /// No API key opens the copy. The node would otherwise serve without those trunks.
    pub async fn restore(&self) -> anyhow::Result<()> {
        match self.synchronize().await {
            Err(error) if error.is::<Locked>() => Err(error),
            _ => Ok(()),
        }
    }

    /// Keeps the copy current until the task is dropped.
    pub async fn run(self) -> anyhow::Result<()> {
        let Some(copy) = &self.copy else {
            return std::future::pending().await;
        };
        let mut interval = aligned_interval(CHECK_INTERVAL);
        let mut logged = None;
        loop {
            interval.tick().await;
            let error = copy
                .synchronize()
                .await
                .err()
                .map(|error| format!("{error:#}"));
            if error.is_some() && error != logged {
                warn!(
                    error,
                    "cannot keep a copy of SIP trunks and ingresses in Redis; retrying"
                );
            }
            logged = error;
        }
    }

    /// Refuses a change that a restart would lose.
    ///
    /// # Errors
    /// The node has neither a data directory nor a Redis that works.
    pub async fn prepare(&self, change: &CatalogCommand) -> Result<(), ApiError> {
        if !self.lacks_disk {
            return Ok(());
        }
        if self.copy.is_none() && !matches!(change, CatalogCommand::Delete(_)) {
            let text = "this server would forget the record at its next start: \
                set cluster.data_dir to a writable folder, or configure redis";
            return Err(ApiError::new(Code::FailedPrecondition, text));
        }
        self.confirm().await
    }

    /// Copies the committed changes to Redis. A node with a data directory can do that later.
    ///
    /// # Errors
    /// Redis has failed, and the node has no data directory.
    pub async fn confirm(&self) -> Result<(), ApiError> {
        match self.synchronize().await {
            Err(error) if self.lacks_disk => Err(ApiError::new(
                Code::Unavailable,
                format!("cannot store the record in Redis: {error:#}"),
            )),
            _ => Ok(()),
        }
    }

    async fn synchronize(&self) -> anyhow::Result<()> {
        let Some(copy) = self.copy.clone() else {
            return Ok(());
        };
        // A caller that stops waiting must not interrupt a long restore.
        let task = tokio::spawn(async move { copy.synchronize().await });
        tokio::time::timeout(WAIT_MAX, task)
            .await
            .context("Redis does not answer")??
    }
}

impl RedisCopy {
    async fn synchronize(&self) -> anyhow::Result<()> {
        let mut slot = self.contents.lock().await;
        let mut contents = slot.take();
        // Redis may have restarted without its data, or a server that was stopping may have written to it.
        if let Some(one) = &mut contents {
            let revision = cmd("HGET")
                .arg(&self.name)
                .arg(REVISION_FIELD)
                .query_async::<Option<u64>>(&mut one.connection)
                .await;
            if revision.ok().map(Option::unwrap_or_default) != Some(one.revision) {
                contents = None;
            }
        }
        let mut contents = match contents {
            Some(contents) => contents,
            None => self.read().await?,
        };
        self.write(&mut contents).await?;
        *slot = Some(contents);
        Ok(())
    }

    /// Reads the copy, and merges it into the log.
    async fn read(&self) -> anyhow::Result<RedisContents> {
        let redis: &Redis = self.runner.bus.0.redis.as_ref().context("no Redis")?;
        let mut connection = redis.connect_for(&self.name).await?;
        let mut fields: HashMap<String, Vec<u8>> = cmd("HGETALL")
            .arg(&self.name)
            .query_async(&mut connection)
            .await?;
        let mut number = |field| {
            let bytes = fields.remove(field)?;
            str::from_utf8(&bytes).ok()?.parse::<u64>().ok()
        };
        let is_restored = number(GENERATION_FIELD).unwrap_or(0) < self.runner.generation();
        let mut contents = RedisContents {
            connection,
            revision: number(REVISION_FIELD).unwrap_or(0),
            secret: Secrets::generate(),
            keys: None,
            catalog: Map::new(),
        };
        let Some(stored) = fields.remove(SECRET_FIELD) else {
            return Ok(contents);
        };
        let StoredSecret { wrapped, keys } = serde_json::from_slice(&stored)?;
        let locked = Locked {
            needs: wrapped.needs(),
            name: self.name.clone(),
        };
        let keyring = self.keyring.clone();
        contents.secret = spawn_blocking(move || keyring.open(&wrapped))
            .await?
            .ok_or(locked)?;
        let keys = contents
            .secret
            .open(ENTRIES, SECRET_FIELD.as_bytes(), &keys);
        contents.keys = keys.and_then(|bytes| Some(u64::from_be_bytes(bytes.try_into().ok()?)));
        let cipher = contents.secret.credentials(None);
        for (field, sealed) in &fields {
            let plain = contents.secret.open(ENTRIES, field.as_bytes(), sealed);
            let Some(entry) = plain.and_then(|plain| minicbor::decode::<Entry>(&plain).ok()) else {
                warn!(field, "an entry in Redis is damaged, and is dropped");
                contents.keys = None;
                continue;
            };
            let entry = resealed(&entry, &cipher, &self.runner.config.cipher);
            contents.catalog.insert(entry.value.key(), Arc::new(entry));
        }
        let mut merged = contents.catalog.clone();
        if is_restored {
            // The backup's entries win. The copy only adds those that were created since.
            for key in self.runner.state().catalog().keys() {
                merged.remove(key);
            }
            contents.keys = None;
        }
        self.merge(&merged).await?;
        Ok(contents)
    }

    async fn merge(&self, copied: &Map<EntryKey, Arc<Entry>>) -> anyhow::Result<()> {
        let own = self.runner.state().catalog();
        let differing: Vec<_> = changes(&own, copied).filter_map(|(.., new)| new).collect();
        for part in differing.chunks(RESTORES_MAX) {
            let restore = |entry: &&Arc<Entry>| {
                self.runner
                    .propose(CatalogCommand::Restore(Entry::clone(entry)).into())
            };
            try_join_all(part.iter().map(restore))
                .await
                .map_err(|error| anyhow!("{error}"))?;
        }
        if !differing.is_empty() {
            info!(
                entries = differing.len(),
                "merged the SIP trunks and ingresses in Redis"
            );
        }
        Ok(())
    }

    /// Writes what has changed, in one transaction.
    async fn write(&self, contents: &mut RedisContents) -> anyhow::Result<()> {
        let catalog = self.runner.state().catalog();
        let keys = self.keyring.api_keys.digest();
        let mut transaction = pipe();
        transaction.atomic();
        // A removed API key must not open later changes, so other keys get a new secret.
        if contents.keys != Some(keys) {
            if catalog.is_empty() && contents.catalog.is_empty() {
                return Ok(());
            }
            let secret = Secrets::generate();
            contents.secret = secret.clone();
            contents.keys = Some(keys);
            contents.catalog.clear();
            let keyring = self.keyring.clone();
            let stored = StoredSecret {
                keys: secret.seal(ENTRIES, SECRET_FIELD.as_bytes(), keys.to_be_bytes().into()),
                wrapped: spawn_blocking(move || keyring.wrap(&secret)).await?,
            };
            transaction.del(&self.name);
            transaction.hset(&self.name, REVISION_FIELD, contents.revision);
            transaction.hset(&self.name, GENERATION_FIELD, self.runner.generation());
            transaction.hset(&self.name, SECRET_FIELD, serde_json::to_vec(&stored)?);
        }
        let cipher = contents.secret.credentials(None);
        for (key, _, new) in changes(&contents.catalog, &catalog) {
            let field = format!("{:016x}", digest(key));
            let Some(entry) = new else {
                transaction.hdel(&self.name, field);
                continue;
            };
            let plain = minicbor::to_vec(resealed(entry, &self.runner.config.cipher, &cipher))?;
            let sealed = contents.secret.seal(ENTRIES, field.as_bytes(), plain);
            transaction.hset(&self.name, field, sealed);
        }
        if !transaction.is_empty() {
            // After another server's write in between, the next check finds a higher number.
            transaction.hincr(&self.name, REVISION_FIELD, 1);
            transaction.exec_async(&mut contents.connection).await?;
            contents.revision += 1;
        }
        contents.catalog = catalog;
        Ok(())
    }
}

/// Returns `entry` with its credentials under another cipher. A tombstone has none.
fn resealed(entry: &Entry, from: &Cipher, to: &Cipher) -> Entry {
    let mut entry = entry.clone();
    if let Some(sealed) = to.reseal_from(from, entry.value.sealed()) {
        entry.value.set_sealed(sealed);
    }
    entry
}
