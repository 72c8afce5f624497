//! The files in the data directory besides the Raft log: the node's identity and the cluster's DTLS
//! certificate.
//!
//! All nodes share one certificate, so clients see the same fingerprint after a takeover. The
//! bootstrap node generates it, and other nodes receive it when they enroll
//! ([`crate::mesh::enroll`]).

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use flotilla_model::command::LoggedCommand;
use flotilla_model::encoding::decode_entry;
use flotilla_raft::PendingRecovery;
use flotilla_storage::{FORMAT, OpenError, check_format, stored_format};
use serde::{Deserialize, Serialize};
use thiserror::Error;

const OWNER: &str = "node.json";
const ADMIN_ADDRESS: &str = "admin.address";
/// The token of a node without `admin.token`.
pub const ADMIN_TOKEN: &str = "admin.token";
const LOCAL_SECRET: &str = "local.secret";
const INTRODUCTION: &str = "regions.bin";
const CERTIFICATE: &str = "dtls.pem";
/// Exists from a recovery until the first start after it.
pub const RECOVERY: &str = "recovery.json";
/// The folder of the recorded media that a store lacks.
pub(crate) const SPOOL: &str = "spool";
/// The folder of the history of calls.
pub(crate) const HISTORY: &str = "history";
/// The beginning of the name of a former Raft store.
pub(crate) const SET_ASIDE: &str = "raft.set-aside.";
const RAFT: &str = "raft";
/// A Raft store that a recovery is still writing.
const STAGED_RAFT: &str = "raft.new";

/// Why a data directory cannot be used.
#[derive(Debug, Error)]
pub enum DataDirError {
    /// An I/O operation failed.
    #[error("data directory {path}: {source}; check cluster.data_dir and its access rights")]
    Io {
        /// The file or directory on which the operation failed.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// This build does not support the data directory's format version.
    #[error(transparent)]
    Format(#[from] OpenError),
    /// The data directory belongs to another cluster.
    #[error(
        "data directory {path} belongs to cluster `{found}`, the configuration says `{wanted}`: \
         use another cluster.data_dir, or correct cluster.name"
    )]
    OtherCluster {
        /// Path of the data directory.
        path: PathBuf,
        /// The stored cluster name.
        found: String,
        /// The configured cluster name.
        wanted: String,
    },
    /// The data directory belongs to another node.
    #[error(
        "data directory {path} belongs to node {found}, the configuration says node {wanted}: \
         use another cluster.data_dir, or correct cluster.node_id"
    )]
    OtherNode {
        /// Path of the data directory.
        path: PathBuf,
        /// The stored node id.
        found: u64,
        /// The configured node id.
        wanted: u64,
    },
    /// The data directory belongs to another region.
    #[error(
        "data directory {path} belongs to region `{found}`, the configuration says `{wanted}`: correct cluster.region"
    )]
    OtherRegion {
        /// Path of the data directory.
        path: PathBuf,
        /// The region name found in the data directory.
        found: String,
        /// The configured region.
        wanted: String,
    },
    /// A file is corrupt.
    #[error("{path} is damaged: {reason}; move the data directory away, and the node joins again")]
    Damaged {
        /// Path of the corrupt file.
        path: PathBuf,
        /// The parse error.
        reason: String,
    },
}

/// The node that owns the data directory, as stored in `node.json`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
struct Owner {
    /// The data directory's format version. Once the Raft store exists, the version recorded there
    /// takes precedence.
    format: u64,
    cluster: String,
    node: u64,
    /// Seed addresses given to `cluster join`.
    #[serde(default)]
    seeds: Vec<String>,
    /// The node's region, or `None` until the node is in a cluster.
    #[serde(default)]
    region: Option<String>,
    /// Whether the next start must set the Raft store aside.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_obsolete: bool,
}

/// The directory that stores a node's identity, DTLS certificate and Raft data.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    owner: Owner,
}

impl DataDir {
    /// Opens or creates this node's data directory.
    ///
    /// # Errors
    /// Fails on I/O errors. Fails without writing if the directory has an unsupported format, or
    /// belongs to another cluster or node.
    pub fn open(path: &Path, cluster: &str, node: u64) -> Result<Self, DataDirError> {
        create_folder(path).map_err(|source| io_error(path, source))?;
        let file = path.join(OWNER);
        let owner = match fs::read_to_string(&file) {
            Ok(text) => serde_json::from_str(&text).map_err(|error| DataDirError::Damaged {
                path: file,
                reason: error.to_string(),
            })?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Owner {
                format: FORMAT,
                cluster: cluster.to_owned(),
                node,
                seeds: Vec::new(),
                region: None,
                is_obsolete: false,
            },
            Err(source) => return Err(io_error(&file, source)),
        };
        check_format(
            path,
            stored_format(&path.join(RAFT)).unwrap_or(owner.format),
        )?;
        if owner.cluster != cluster {
            return Err(DataDirError::OtherCluster {
                path: path.to_owned(),
                found: owner.cluster,
                wanted: cluster.to_owned(),
            });
        }
        if owner.node != node {
            return Err(DataDirError::OtherNode {
                path: path.to_owned(),
                found: owner.node,
                wanted: node,
            });
        }
        let folder = Self {
            path: path.to_owned(),
            owner,
        };
        folder.write_owner()?;
        Ok(folder)
    }

    /// Returns the id of the node that the directory at `path` belongs to, if any.
    #[must_use]
    pub fn stored_node(path: &Path) -> Option<u64> {
        Some(Self::stored_owner(path)?.node)
    }

    /// Returns the region that the directory at `path` belongs to, if any.
    #[must_use]
    pub fn stored_region(path: &Path) -> Option<String> {
        Self::stored_owner(path)?.region
    }

    /// Returns the admin address that the single node with the directory at `path` has last used.
    #[must_use]
    pub fn stored_admin_address(path: &Path) -> Option<std::net::SocketAddr> {
        fs::read_to_string(path.join(ADMIN_ADDRESS))
            .ok()?
            .parse()
            .ok()
    }

    /// Stores the address for [`Self::stored_admin_address`].
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn set_admin_address(&self, address: &str) -> Result<(), DataDirError> {
        self.write(ADMIN_ADDRESS, address.as_bytes())
    }

    fn stored_owner(path: &Path) -> Option<Owner> {
        serde_json::from_slice(&fs::read(path.join(OWNER)).ok()?).ok()
    }

    fn write_owner(&self) -> Result<(), DataDirError> {
        let text = serde_json::to_string_pretty(&self.owner).unwrap_or_default();
        self.write(OWNER, text.as_bytes())
    }

    /// Returns the stored seed addresses.
    #[must_use]
    pub fn seeds(&self) -> &[String] {
        &self.owner.seeds
    }

    /// Returns `configured`, followed by the stored seeds that it lacks.
    #[must_use]
    pub fn seeds_with(&self, configured: &[String]) -> Vec<String> {
        let others = self.seeds().iter().filter(|one| !configured.contains(one));
        configured.iter().chain(others).cloned().collect()
    }

    /// Makes the next start set the Raft store aside, and join through `seeds`.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn mark_obsolete(&mut self, seeds: Vec<String>) -> Result<(), DataDirError> {
        self.owner.is_obsolete = true;
        self.set_seeds(seeds)
    }

    /// Sets the Raft store aside if it is marked as obsolete. Returns its new path.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn set_aside_if_obsolete(&mut self) -> Result<Option<PathBuf>, DataDirError> {
        if !self.owner.is_obsolete {
            return Ok(None);
        }
        self.end_recovery()?;
        self.set_aside()
    }

    fn set_aside(&mut self) -> Result<Option<PathBuf>, DataDirError> {
        let name = format!("{SET_ASIDE}{}", crate::clock::wall_clock_ms());
        let aside = self.raft().exists().then(|| self.path.join(name));
        if let Some(aside) = &aside {
            self.rename(&self.raft(), aside)?;
        }
        self.owner.is_obsolete = false;
        self.write_owner()?;
        Ok(aside)
    }

    /// Returns the path at which a recovery writes a new Raft store. Removes an unfinished one.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn stage_raft(&self) -> Result<PathBuf, DataDirError> {
        let path = self.path.join(STAGED_RAFT);
        if path.exists() {
            fs::remove_dir_all(&path).map_err(|source| io_error(&path, source))?;
        }
        Ok(path)
    }

    /// Replaces the Raft store by the staged one. Returns the new path of the previous store.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn activate_staged_raft(
        &mut self,
        recovery: &PendingRecovery,
    ) -> Result<Option<PathBuf>, DataDirError> {
        self.write(RECOVERY, &serde_json::to_vec(recovery).unwrap_or_default())?;
        let aside = self.set_aside()?;
        self.rename(&self.path.join(STAGED_RAFT), &self.raft())?;
        Ok(aside)
    }

    /// Returns the recovery that has written the Raft store, if the node has not started since.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn pending_recovery(&self) -> Result<Option<PendingRecovery>, DataDirError> {
        self.read(RECOVERY, |bytes| serde_json::from_slice(bytes))
    }

    /// Forgets the pending recovery.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn end_recovery(&self) -> Result<(), DataDirError> {
        let file = self.path.join(RECOVERY);
        match fs::remove_file(&file).and_then(|()| fs::File::open(&self.path)?.sync_all()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io_error(&file, error)),
            _ => Ok(()),
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), DataDirError> {
        let renamed = fs::rename(from, to).and_then(|()| fs::File::open(&self.path)?.sync_all());
        renamed.map_err(|source| io_error(from, source))
    }

    /// Stores the seed addresses.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn set_seeds(&mut self, seeds: Vec<String>) -> Result<(), DataDirError> {
        self.owner.seeds = seeds;
        self.write_owner()
    }

    /// Checks that `region` matches the region stored in the data directory.
    ///
    /// # Errors
    /// Returns [`DataDirError::OtherRegion`] on a mismatch.
    pub fn check_region(&self, region: &str) -> Result<(), DataDirError> {
        match &self.owner.region {
            Some(found) if found != region => Err(DataDirError::OtherRegion {
                path: self.path.clone(),
                found: found.clone(),
                wanted: region.to_owned(),
            }),
            _ => Ok(()),
        }
    }

    /// Stores the node's region in the data directory.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn set_region(&mut self, region: &str) -> Result<(), DataDirError> {
        match self.owner.region.replace(region.to_owned()) {
            Some(known) if known == region => Ok(()),
            _ => self.write_owner(),
        }
    }

    /// Returns the stored Raft command that lists the cluster's existing regions. Only a node that
    /// bootstrapped an additional region has this command.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn introduction(&self) -> Result<Option<LoggedCommand>, DataDirError> {
        self.read(INTRODUCTION, decode_entry)
    }

    /// Reads and decodes a file. Returns `None` if it does not exist.
    fn read<T, E: ToString>(
        &self,
        name: &str,
        decode: fn(&[u8]) -> Result<T, E>,
    ) -> Result<Option<T>, DataDirError> {
        let path = self.path.join(name);
        match fs::read(&path).map(|bytes| decode(&bytes)) {
            Ok(Ok(entry)) => Ok(Some(entry)),
            Ok(Err(error)) => Err(DataDirError::Damaged {
                path,
                reason: error.to_string(),
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(io_error(&path, source)),
        }
    }

    /// Stores the encoded Raft command that lists the cluster's existing regions. See
    /// [`Self::introduction`].
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn set_introduction(&self, entry: &[u8]) -> Result<(), DataDirError> {
        self.write(INTRODUCTION, entry)
    }

    /// Returns the path of the Raft store.
    #[must_use]
    pub fn raft(&self) -> PathBuf {
        self.path.join(RAFT)
    }

    /// Returns the cluster's DTLS certificate, or `None` if none is stored.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn certificate(&self) -> Result<Option<String>, DataDirError> {
        let file = self.path.join(CERTIFICATE);
        match fs::read_to_string(&file) {
            Ok(text) => Ok(Some(text)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(io_error(&file, source)),
        }
    }

    /// Stores the cluster's certificate.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn set_certificate(&self, pem: &str) -> Result<(), DataDirError> {
        self.write(CERTIFICATE, pem.as_bytes())
    }

    /// Returns the secret of a single node without `cluster.secret`. `is_needed` creates it.
    ///
    /// # Errors
    /// The file cannot be read or written.
    pub fn local_secret(&self, is_needed: bool) -> Result<Option<String>, DataDirError> {
        if is_needed {
            self.secret(LOCAL_SECRET).map(Some)
        } else {
            self.read(LOCAL_SECRET, |bytes| String::from_utf8(bytes.to_vec()))
        }
    }

    /// Like [`Self::local_secret`], but opens and changes nothing.
    #[must_use]
    pub fn stored_local_secret(path: &Path) -> Option<String> {
        fs::read_to_string(path.join(LOCAL_SECRET)).ok()
    }

    /// Returns the generated admin token, which it creates if necessary.
    ///
    /// # Errors
    /// The file cannot be read or written.
    pub fn admin_token(&self) -> Result<String, DataDirError> {
        Ok(self.secret(ADMIN_TOKEN)?.trim().to_owned())
    }

    /// Reads a file with a random secret. A missing or emptied one gets a new secret.
    fn secret(&self, name: &str) -> Result<String, DataDirError> {
        let stored = self.read(name, |bytes| String::from_utf8(bytes.to_vec()))?;
        if let Some(secret) = stored.filter(|secret| !secret.trim().is_empty()) {
            return Ok(secret);
        }
        let secret = format!("{:032x}", rand::random::<u128>());
        self.write(name, secret.as_bytes())?;
        Ok(secret)
    }

    /// Writes a file atomically and durably, with mode 0600.
    fn write(&self, name: &str, bytes: &[u8]) -> Result<(), DataDirError> {
        let file = self.path.join(name);
        let fresh = self.path.join(format!("{name}.new"));
        let write = || {
            let mut out = fs::OpenOptions::new()
                .write(true)
                .create(true)
                .truncate(true)
                .mode(0o600)
                .open(&fresh)?;
            out.write_all(bytes)?;
            out.sync_all()?;
            fs::rename(&fresh, &file)?;
            fs::File::open(&self.path)?.sync_all()
        };
        write().map_err(|source| io_error(&file, source))
    }
}

pub(crate) fn create_folder(path: &Path) -> io::Result<()> {
    use std::os::unix::fs::DirBuilderExt as _;
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
}

fn io_error(path: &Path, source: io::Error) -> DataDirError {
    let path = path.to_owned();
    // `read_to_string` reports invalid UTF-8 as `InvalidData`.
    if source.kind() == io::ErrorKind::InvalidData {
        let reason = source.to_string();
        return DataDirError::Damaged { path, reason };
    }
    DataDirError::Io { path, source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_garbage_in_node_json_is_reported_as_corruption() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        fs::write(directory.path().join(OWNER), [0xff; 8]).expect("the file is written");
        let error = DataDir::open(directory.path(), "test", 1).expect_err("a corrupt file");
        assert!(matches!(error, DataDirError::Damaged { .. }), "{error}");
    }

    #[test]
    fn data_dir_reopens_only_for_the_same_node_and_cluster() {
        let folder = tempfile::tempdir().expect("folder");
        let path = folder.path().join("data");
        let mut data = DataDir::open(&path, "one", 1).expect("new");
        data.set_certificate("pem").expect("written");
        data.set_seeds(vec!["a:1".into()]).expect("written");
        let again = DataDir::open(&path, "one", 1).expect("same");
        assert_eq!(again.certificate().expect("read").as_deref(), Some("pem"));
        assert_eq!(again.seeds(), ["a:1"]);
        let text = |result: Result<DataDir, DataDirError>| result.expect_err("refused").to_string();
        assert!(text(DataDir::open(&path, "two", 1)).contains("belongs to cluster `one`"));
        assert!(text(DataDir::open(&path, "one", 2)).contains("belongs to node 1"));
    }

    #[test]
    fn data_directory_of_an_older_format_is_rejected_before_any_write() {
        let owner = (OWNER, r#"{"cluster":"one","node":1,"format":2}"#);
        let store = ("raft/identity", "flotilla-storage 2\nnode 1\n");
        for files in [&[owner, store][..], &[owner], &[store]] {
            let folder = tempfile::tempdir().expect("folder");
            let path = folder.path();
            fs::create_dir(path.join(RAFT)).expect("created");
            for (name, text) in files {
                fs::write(path.join(name), text).expect("written");
            }
            let error = DataDir::open(path, "one", 1)
                .expect_err("too old")
                .to_string();
            assert!(error.contains("has format 2"), "{error}");
            assert!(error.contains("empty cluster.data_dir"), "{error}");
            let count = |path: &Path| fs::read_dir(path).expect("listed").count();
            assert_eq!(count(path) + count(&path.join(RAFT)), files.len() + 1);
            for (name, text) in files {
                assert_eq!(fs::read_to_string(path.join(name)).expect("read"), *text);
            }
        }
    }

    #[test]
    fn error_for_corrupt_node_json_includes_the_file_name() {
        let folder = tempfile::tempdir().expect("folder");
        fs::write(folder.path().join(OWNER), "{").expect("written");
        let error = DataDir::open(folder.path(), "one", 1).expect_err("damaged");
        assert!(
            error.to_string().contains("node.json is damaged"),
            "{error}"
        );
    }

    #[test]
    fn certificate_file_has_mode_0600() {
        use std::os::unix::fs::PermissionsExt as _;
        let folder = tempfile::tempdir().expect("folder");
        let data = DataDir::open(folder.path(), "one", 1).expect("new");
        data.set_certificate("pem").expect("written");
        let mode = fs::metadata(folder.path().join(CERTIFICATE))
            .expect("there")
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o600);
    }
}
