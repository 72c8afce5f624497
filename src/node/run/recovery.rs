//! `flotilla cluster recover` and `restore`: makes a stopped node the only voter of its region.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use flotilla_config::Config;
use flotilla_history::store::Store;
use flotilla_model::catalog::{EntryKind, Value};
use flotilla_model::command::LoggedCommand;
use flotilla_model::id::{NodeId, UnixMillis};
use flotilla_raft::{Channels, GroupConfig, Image, PendingRecovery, StartError};
use flotilla_signal::api::egress::recording;
use flotilla_signal::token::Keys;
use flotilla_storage::OpenError;

use super::discovery::resolve_seeds;
use super::{channels, group_config, offline_address};
use crate::backup::{self, Backup, Opened};
use crate::clock::wall_clock_ms;
use crate::data_dir::{DataDir, HISTORY, RECOVERY, create_folder};
use crate::keyring::Keyring;
use crate::proposal::new_request;
use crate::secret::Secrets;

/// Age from which a recovery starts only if all former voters answer, in milliseconds. Such a late
/// start is more likely a reboot than the operator's.
const UNCONFIRMED_AGE_MAX_MS: u64 = 10 * 60 * 1000;

/// What a recovery or a restore has done.
#[derive(Debug)]
pub struct Recovered {
    /// Number of rooms in the new log.
    pub rooms: usize,
    /// Time since the survivor's last change, or since the backup was taken.
    pub age: Duration,
    /// The former voters that did not answer. If they still run, they may have a majority.
    pub unreachable_voters: Vec<NodeId>,
    /// Where the node's previous log is kept, if it had one.
    pub set_aside: Option<PathBuf>,
    /// Whether the backup's DTLS certificate was sealed with an unknown secret.
    pub lacks_certificate: bool,
    /// Names the API keys and admin tokens of the new log, which are valid.
    pub credentials: Vec<String>,
    /// Names its other catalog entries, whose secrets are valid too.
    pub records: Vec<String>,
    /// Whether the backup's catalog was sealed with an unknown secret, and is lost.
    pub lacks_catalog: bool,
}

/// A stopped node's data directory.
struct Offline<'a> {
    config: &'a Config,
    secrets: Secrets,
    data: DataDir,
    group: GroupConfig,
}

impl<'a> Offline<'a> {
    async fn open(config: &'a Config) -> anyhow::Result<Self> {
        let given = Secrets::of(config);
        let address = offline_address(config).await?;
        let data = DataDir::open(&config.data_dir, &config.cluster.name, config.node_id)?;
        data.check_region(&config.region)?;
        let secrets = match data.local_secret(config.is_single)? {
            Some(local) if !config.has_lasting_secret => local.as_str().into(),
            _ => given?,
        };
        Ok(Self {
            group: group_config(config, &address, &data),
            config,
            secrets,
            data,
        })
    }

    /// Reads the node's log. The inner error says that the log is damaged.
    async fn read(&self) -> anyhow::Result<Result<Option<Image>, StartError>> {
        if !self.group.data.exists() {
            return Ok(Ok(None));
        }
        match Image::read(&self.group).await {
            Err(StartError::Storage(OpenError::Locked { holder, .. })) => {
                bail!("this node is running ({holder}): stop it first")
            }
            read => Ok(read),
        }
    }

    /// Replaces the node's log, unless another node objects. `at_ms` is the image's date.
    async fn replace(
        &mut self,
        mut image: Image,
        at_ms: u64,
        is_survivor: bool,
    ) -> anyhow::Result<Recovered> {
        let channels = channels(self.config, &self.secrets)?;
        let seeds = resolve_seeds(&self.data.seeds_with(&self.config.seeds)).await;
        let unreachable_voters = image
            .check(&self.group, &channels, seeds, is_survivor)
            .await?;
        let staged = GroupConfig {
            data: self.data.stage_raft()?,
            ..self.group.clone()
        };
        image.install(&staged).await?;
        self.data.set_region(&self.config.region)?;
        let pending = PendingRecovery {
            former: image.origin,
            at: UnixMillis(wall_clock_ms()),
        };
        let mut credentials = Vec::new();
        let mut records = Vec::new();
        for value in image.state.catalog().values().filter_map(|one| one.live()) {
            let key = value.key();
            let name = value.name();
            match value {
                Value::AdminToken(token) if token.project.is_none() => {
                    credentials.push(format!("{} {name:?} of all projects", key.kind));
                }
                Value::AdminToken(_) | Value::ApiKey(_) => {
                    credentials.push(format!(
                        "{} {name:?} of project {}",
                        key.kind,
                        value.project()
                    ));
                }
                _ if matches!(key.kind, EntryKind::Erasure | EntryKind::Acme) => {}
                _ => records.push(format!("{} {} {name:?}", key.kind, key.id)),
            }
        }
        Ok(Recovered {
            rooms: image.state.rooms.len(),
            age: Duration::from_millis(wall_clock_ms().saturating_sub(at_ms)),
            unreachable_voters,
            set_aside: self.data.activate_staged_raft(&pending)?,
            credentials,
            records,
            lacks_catalog: false,
            lacks_certificate: false,
        })
    }
}

/// At the first start after a recovery, checks that the former members have not continued without it.
///
/// # Errors
/// They have, or the recovery is old and some of them do not answer.
pub(super) async fn confirm(
    config: &Config,
    address: &str,
    data: &mut DataDir,
    channels: &Channels,
) -> anyhow::Result<()> {
    let Some(pending) = data.pending_recovery()? else {
        return Ok(());
    };
    let seeds = resolve_seeds(&data.seeds_with(&config.seeds)).await;
    let is_old = pending.at.after(UNCONFIRMED_AGE_MAX_MS).0 < wall_clock_ms();
    match pending
        .check(&group_config(config, address, data), channels, seeds)
        .await
    {
        Err(node) => {
            // Otherwise a service manager would retry until that node is briefly unreachable.
            let members = pending.former.members.into_values().map(|one| one.address);
            let others: Vec<_> = members.filter(|one| one != address).collect();
            data.mark_obsolete(data.seeds_with(&others))?;
            bail!(
                "this node was recovered or restored, but node {node} has had a majority since. \
                 The recovery is cancelled, because it would erase that node's changes. \
                 Start this node again, and it joins the others"
            )
        }
        Ok(silent) if is_old && !silent.is_empty() => bail!(
            "this node was recovered or restored over ten minutes ago, and the former voter {} does not answer. \
             Start the former voters that have their data. If their data is gone, delete {} and start again",
            silent[0],
            config.data_dir.join(RECOVERY).display()
        ),
        Ok(_) => Ok(data.end_recovery()?),
    }
}

/// Makes this node the only voter, with all that its own log holds.
///
/// # Errors
/// The node runs or has no readable log, or the region has a majority or a newer survivor.
pub async fn recover(config: &Config) -> anyhow::Result<Recovered> {
    let remedy = "recover another node, or use `flotilla cluster restore`";
    let path = config.data_dir.display();
    let nothing = || format!("{path} holds no log: correct cluster.data_dir, {remedy}");
    ensure!(DataDir::stored_node(&config.data_dir).is_some(), nothing());
    let mut node = Offline::open(config).await?;
    let read = node.read().await?;
    let read = read.with_context(|| format!("the log in {path} cannot be read; {remedy}"))?;
    let image = read.with_context(nothing)?;
    let at_ms = image.origin.at.0;
    node.replace(image, at_ms, true).await
}

/// Makes this node the only voter, with the state of `backup`.
///
/// A backup in format 5 opens without its secret. Without a log in the data directory, only that secret shows
/// whose backup it is. `accepts_other_secret` omits that check.
///
/// # Errors
/// The node runs, the backup is of another cluster or region, or the region has a majority.
pub async fn restore(
    config: &Config,
    backup: Backup<'_>,
    accepts_other_secret: bool,
) -> anyhow::Result<Recovered> {
    let header = &backup.header;
    for (key, found, own) in [
        ("name", &header.cluster_name, &config.cluster.name),
        ("region", &header.region, &config.region),
    ] {
        ensure!(
            found == own,
            "the backup has cluster.{key} `{found}`, but this node has `{own}`: use another backup, or correct that key"
        );
    }
    // Open the backup first, so that a wrong configuration leaves the data directory as it is.
    let keyring = Keyring {
        own: if config.has_lasting_secret {
            Some(Secrets::of(config)?)
        } else {
            DataDir::stored_local_secret(&config.data_dir)
                .as_deref()
                .map(Secrets::from)
        },
        api_keys: Keys::new(config.key_pairs()),
    };
    let Opened {
        mut image,
        cipher,
        certificate,
        lacks_catalog,
        usage,
    } = backup.open(&keyring)?;
    let mut node = Offline::open(config).await?;
    // The node may start without the secret that has opened the backup.
    if let Some(cipher) = cipher {
        backup::reseal(&mut image, &cipher, &node.secrets.credentials(None));
    }
    for command in recording::end_restored(&image.state) {
        let entry = LoggedCommand {
            at: image.origin.at,
            request: new_request(),
            command,
            origin: None,
        };
        Arc::make_mut(&mut image.state).apply(&entry).result?;
    }
    // A damaged log is a reason to restore.
    if let Ok(Some(own)) = node.read().await? {
        let own = own.origin.cluster;
        let found = &image.origin.cluster;
        ensure!(
            own == *found,
            "the backup is of another cluster ({found}) than this data directory ({own}): \
             use another backup, or an empty cluster.data_dir"
        );
    } else {
        ensure!(
            certificate.is_some() || accepts_other_secret,
            "the backup has another cluster secret, so it may be of another cluster. If the secret has changed, \
             add the old one to cluster.previous_secrets. If it is lost, add --accept-other-secret"
        );
    }
    let mut restored = node.replace(image, header.taken_at_ms, false).await?;
    restored.lacks_catalog = lacks_catalog;
    if !usage.is_empty() {
        // The node passes the rows on like its own, and those that a store has already count once.
        let folder = config.data_dir.join(HISTORY);
        create_folder(&folder)?;
        let store = Store::local(&folder, wall_clock_ms())?;
        let written = store.write(&usage, &Default::default()).await;
        store.close().await;
        written.context("the state is restored, but not the usage")?;
    }
    match certificate {
        Some(pem) => node.data.set_certificate(&pem)?,
        None => restored.lacks_certificate = node.data.certificate()?.is_none(),
    }
    Ok(restored)
}
