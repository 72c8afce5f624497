//! The file format of `flotilla cluster backup`.
//!
//! ```text
//! flotilla-backup 5\n │ header as one line of JSON\n │ Raft snapshot │ SHA-256 of all before
//! ```

use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use flotilla_model::encoding::{decode_snapshot, encode_snapshot};
use flotilla_raft::{Image, ImageOrigin};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use thiserror::Error;

use crate::secret::Secrets;

/// The purpose of the key that seals the catalog.
const CATALOG: &str = "catalog in a backup";
const MAGIC: &[u8] = b"flotilla-backup ";
const FORMAT: &[u8] = b"5";

/// What a backup records of the node's configuration.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Source {
    /// The value of `cluster.name`.
    pub cluster_name: String,
    /// The value of `cluster.region`.
    pub region: String,
    /// The cluster's DTLS certificate and key, encrypted with the cluster secret.
    pub sealed_certificate: Vec<u8>,
}

/// A copy of one region's replicated state.
#[derive(Debug)]
pub struct Backup {
    /// The cluster and the region.
    pub source: Source,
    /// When the backup was taken, in milliseconds since 1970.
    pub taken_at_ms: u64,
    /// The state. It has no catalog until [`Self::open_catalog`].
    pub image: Image,
    /// The catalog, encrypted with the cluster secret. Empty if it has no entries.
    sealed_catalog: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
struct Header {
    cluster_name: String,
    region: String,
    taken_at_ms: u64,
    origin: ImageOrigin,
    sealed_certificate: String,
    sealed_catalog: String,
}

/// Why a file cannot be restored.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum BackupError {
    /// The file has another format.
    #[error("it is not a backup: use a file that `flotilla cluster backup` has written")]
    NotABackup,
    /// The checksum does not match.
    #[error("it is damaged or incomplete: copy it again, or use an older backup")]
    Damaged,
    /// Another version of Flotilla has written the file.
    #[error("this version cannot read it ({0}): restore it with the version that wrote it")]
    Unreadable(String),
}

impl Backup {
    /// Creates a backup of `image`, and seals its catalog.
    #[must_use]
    pub fn new(source: Source, taken_at_ms: u64, mut image: Image, secrets: &Secrets) -> Self {
        let catalog = Arc::make_mut(&mut image.state).replace_catalog(Vec::new());
        let sealed_catalog = if catalog.is_empty() {
            Vec::new()
        } else {
            let plain = minicbor::to_vec(catalog).expect("writing to memory cannot fail");
            secrets.seal(CATALOG, &[], plain)
        };
        Self {
            source,
            taken_at_ms,
            image,
            sealed_catalog,
        }
    }

    /// Returns the catalog to the state. Returns false if it was sealed with an unknown secret.
    pub fn open_catalog(&mut self, secrets: &Secrets) -> bool {
        let plain = secrets.open(CATALOG, &[], &self.sealed_catalog);
        let Some(catalog) = plain.and_then(|plain| minicbor::decode(&plain).ok()) else {
            return self.sealed_catalog.is_empty();
        };
        Arc::make_mut(&mut self.image.state).replace_catalog(catalog);
        true
    }

    /// Returns the file's bytes.
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        let header = Header {
            cluster_name: self.source.cluster_name,
            region: self.source.region,
            taken_at_ms: self.taken_at_ms,
            origin: self.image.origin,
            sealed_certificate: BASE64_STANDARD.encode(self.source.sealed_certificate),
            sealed_catalog: BASE64_STANDARD.encode(self.sealed_catalog),
        };
        let header = serde_json::to_vec(&header).expect("the keys are numbers or text");
        let state = encode_snapshot(&self.image.state);
        let mut bytes = [MAGIC, FORMAT, b"\n", &header, b"\n", &state].concat();
        bytes.extend(Sha256::digest(&bytes));
        bytes
    }

    /// Verifies and decodes a file.
    ///
    /// # Errors
    /// The bytes are not a complete backup of a known version.
    pub fn decode(bytes: &[u8]) -> Result<Self, BackupError> {
        if !bytes.starts_with(MAGIC) {
            return Err(BackupError::NotABackup);
        }
        let (body, _) = (bytes.split_last_chunk::<32>())
            .filter(|(body, checksum)| Sha256::digest(body)[..] == checksum[..])
            .ok_or(BackupError::Damaged)?;
        let parts: Vec<_> = body.splitn(3, |byte| *byte == b'\n').collect();
        let unreadable = |error: &dyn ToString| BackupError::Unreadable(error.to_string());
        let (header, state) = match parts[..] {
            [first, header, state] if first.strip_prefix(MAGIC) == Some(FORMAT) => (header, state),
            _ => return Err(unreadable(&"unknown file format")),
        };
        let header: Header = serde_json::from_slice(header).map_err(|error| unreadable(&error))?;
        let certificate = BASE64_STANDARD.decode(header.sealed_certificate);
        let catalog = BASE64_STANDARD.decode(header.sealed_catalog);
        let state = decode_snapshot(state).map_err(|error| unreadable(&error))?;
        Ok(Self {
            source: Source {
                cluster_name: header.cluster_name,
                region: header.region,
                sealed_certificate: certificate.map_err(|error| unreadable(&error))?,
            },
            taken_at_ms: header.taken_at_ms,
            sealed_catalog: catalog.map_err(|error| unreadable(&error))?,
            image: Image {
                origin: header.origin,
                state: state.into(),
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::catalog::{Entry, Value};
    use flotilla_model::id::{NodeId, UnixMillis};
    use flotilla_model::ingress::{Ingress, IngressSettings};
    use flotilla_raft::Member;

    use super::*;

    const KEY: &str = "the stream key";

    fn image() -> Image {
        let member = Member {
            address: "node1:7890".into(),
            incarnation: u64::MAX,
        };
        let origin = ImageOrigin {
            cluster: "C_1".into(),
            generation: 0,
            term: 2,
            index: 3,
            at: UnixMillis(4),
            members: [(NodeId(1), member)].into(),
            voters: [NodeId(1)].into(),
        };
        let settings = IngressSettings {
            name: "studio".into(),
            room: "show".into(),
            identity: "obs".into(),
            participant_name: String::new(),
            participant_metadata: String::new(),
            audio: None,
            video: None,
            is_enabled: None,
        };
        let mut state = flotilla_model::State::default();
        state.replace_catalog(vec![Entry {
            value: Value::Ingress(Ingress {
                id: "IN_1".into(),
                sealed: flotilla_model::sealed::Sealed(KEY.into()),
                region: "eu".into(),
                settings,
            }),
            written_at: UnixMillis(1),
            is_deleted: false,
        }]);
        Image {
            origin,
            state: state.into(),
        }
    }

    fn file() -> Vec<u8> {
        Backup::new(Source::default(), 5, image(), &"secret".into()).encode()
    }

    #[test]
    fn stream_keys_need_the_cluster_secret() {
        let bytes = file();
        assert!(!String::from_utf8_lossy(&bytes).contains(KEY));
        let mut backup = Backup::decode(&bytes).expect("whole");
        assert!(!backup.open_catalog(&"other".into()));
        assert!(backup.image.state.catalog().is_empty());
        assert!(backup.open_catalog(&"secret".into()));
        assert_eq!(backup.image.state, image().state);
    }

    #[test]
    fn every_changed_or_missing_byte_of_a_backup_is_detected() {
        let bytes = file();
        assert_eq!(
            Backup::decode(&bytes).expect("whole").image.origin,
            image().origin
        );
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            let expected = if at < MAGIC.len() {
                BackupError::NotABackup
            } else {
                BackupError::Damaged
            };
            assert_eq!(Backup::decode(&changed).err().as_ref(), Some(&expected));
            assert_eq!(Backup::decode(&bytes[..at]).err(), Some(expected));
        }
    }
}
