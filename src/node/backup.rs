//! The file format of `flotilla cluster backup`.
//!
//! ```text
//! flotilla-backup 6\n │ header as one line of JSON\n │ sealed body │ SHA-256 of all before
//! body: details as one line of JSON\n │ Raft snapshot
//! ```
//! The header has the body's secret, wrapped by a [`Keyring`]. The credentials in the snapshot are sealed
//! with that secret too, so a restore needs no other. [`format5`] reads the files of earlier releases.

use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use flotilla_history::row::{self, Row};
use flotilla_model::encoding::{append_snapshot, decode_snapshot};
use flotilla_raft::{Image, ImageOrigin};
use flotilla_signal::seal::Cipher;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use thiserror::Error;

use crate::keyring::{Keyring, Wrapped};
use crate::secret::Secrets;

mod format5;

/// The purpose of the key that seals the body.
const BODY: &str = "backup";
const MAGIC: &[u8] = b"flotilla-backup ";
const FORMAT: &[u8] = b"6";

/// What a backup records of the node.
#[derive(Clone, Default)]
pub struct Source {
    /// The value of `cluster.name`.
    pub cluster_name: String,
    /// The value of `cluster.region`.
    pub region: String,
    /// The cluster's DTLS certificate and key.
    pub certificate: String,
    /// The history's rows of usage. `None` if its store did not answer.
    pub usage: Option<Vec<Row>>,
}

/// What a backup tells without any secret.
#[derive(Serialize, Deserialize, Debug)]
pub struct Header {
    /// The value of `cluster.name`.
    pub cluster_name: String,
    /// The value of `cluster.region`.
    pub region: String,
    /// When the backup was taken, in milliseconds since 1970.
    pub taken_at_ms: u64,
    /// Number of rooms.
    pub rooms: usize,
    /// Index of the last log entry that it has.
    pub log_index: u64,
    /// Whether the history's store did not answer, so that the backup has no usage.
    #[serde(default)]
    pub lacks_usage: bool,
    /// `None` in format 5.
    secret: Option<Wrapped>,
}

#[derive(Serialize, Deserialize)]
struct Details {
    origin: ImageOrigin,
    certificate: String,
    /// The rows of usage in CBOR, and that in base64.
    usage: Option<String>,
}

/// A file that is complete, but not yet opened.
#[derive(Debug)]
pub struct Backup<'a> {
    /// What the file is a backup of.
    pub header: Header,
    /// The header as the file has it.
    line: &'a [u8],
    body: &'a [u8],
}

/// A copy of one region's replicated state.
pub struct Opened {
    /// The state.
    pub image: Image,
    /// Opens the credentials in the state.
    pub cipher: Option<Cipher>,
    /// The DTLS certificate. Only a file in format 5 opens without its secret, and then lacks it.
    pub certificate: Option<String>,
    /// Whether such a file has a catalog, which is lost.
    pub lacks_catalog: bool,
    /// The history's rows of usage.
    pub usage: Vec<Row>,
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
    /// The configuration has no secret that opens the file.
    #[error("the backup was taken with another configuration, and needs {0}")]
    NeedsSecret(String),
}

impl Header {
    /// Whether the whole backup is encrypted, as from format 6 on.
    #[must_use]
    pub const fn is_sealed(&self) -> bool {
        self.secret.is_some()
    }
}

/// Returns the bytes of a backup of `image`, whose credentials `cipher` opens. Blocks.
#[must_use]
pub fn encode(
    source: Source,
    taken_at_ms: u64,
    mut image: Image,
    cipher: &Cipher,
    keyring: &Keyring,
) -> Vec<u8> {
    let secret = Secrets::generate();
    reseal(&mut image, cipher, &secret.credentials(None));
    let header = json_line(&Header {
        cluster_name: source.cluster_name,
        region: source.region,
        taken_at_ms,
        rooms: image.state.rooms.len(),
        log_index: image.origin.index,
        lacks_usage: source.usage.is_none(),
        secret: Some(keyring.wrap(&secret)),
    });
    let details = json_line(&Details {
        origin: image.origin,
        certificate: source.certificate,
        usage: source
            .usage
            .map(|rows| BASE64_STANDARD.encode(row::encode(&rows))),
    });
    let body = append_snapshot(details, &image.state);
    let mut bytes = secret.seal(BODY, header.trim_ascii_end(), body);
    let head = [MAGIC, FORMAT, b"\n", &header].concat();
    bytes.reserve_exact(head.len() + Sha256::output_size());
    bytes.splice(..0, head);
    bytes.extend(Sha256::digest(&bytes));
    bytes
}

/// Moves the credentials in `image` from one cipher to another.
pub fn reseal(image: &mut Image, from: &Cipher, to: &Cipher) {
    for change in image.state.reseals(|sealed| to.reseal_from(from, sealed)) {
        Arc::make_mut(&mut image.state).reseal(&change);
    }
}

impl<'a> Backup<'a> {
    /// Verifies a file, and reads its header.
    ///
    /// # Errors
    /// The bytes are not a complete backup of a known version.
    pub fn decode(bytes: &'a [u8]) -> Result<Self, BackupError> {
        let content = bytes.strip_prefix(MAGIC).ok_or(BackupError::NotABackup)?;
        let (content, _) = (content.split_last_chunk::<32>())
            .filter(|(_, checksum)| Sha256::digest(&bytes[..bytes.len() - 32])[..] == checksum[..])
            .ok_or(BackupError::Damaged)?;
        let (format, rest) = split_line(content)?;
        let (line, body) = split_line(rest)?;
        let header = match format {
            FORMAT => parse(line)?,
            format5::FORMAT => format5::header(line, body)?,
            _ => return Err(unreadable("unknown file format")),
        };
        Ok(Self { header, line, body })
    }

    /// Decrypts the state. Blocks.
    ///
    /// # Errors
    /// `keyring` lacks the secret, or this version cannot read the state.
    pub fn open(&self, keyring: &Keyring) -> Result<Opened, BackupError> {
        let Some(wrapped) = &self.header.secret else {
            return format5::open(self.line, self.body, keyring.own.as_ref());
        };
        let secret = keyring
            .open(wrapped)
            .ok_or_else(|| BackupError::NeedsSecret(wrapped.needs()))?;
        let body = secret
            .open(BODY, self.line, self.body)
            .ok_or(BackupError::Damaged)?;
        let (details, state) = split_line(&body)?;
        let details: Details = parse(details)?;
        let usage = details.usage.map(|text| {
            minicbor::decode(&BASE64_STANDARD.decode(text).map_err(unreadable)?).map_err(unreadable)
        });
        Ok(Opened {
            usage: usage.transpose()?.unwrap_or_default(),
            image: Image {
                origin: details.origin,
                state: decode_snapshot(state).map_err(unreadable)?.into(),
            },
            cipher: Some(secret.credentials(None)),
            certificate: Some(details.certificate),
            lacks_catalog: false,
        })
    }
}

fn json_line(value: &impl Serialize) -> Vec<u8> {
    let mut line = serde_json::to_vec(value).expect("the keys are numbers or text");
    line.push(b'\n');
    line
}

fn split_line(bytes: &[u8]) -> Result<(&[u8], &[u8]), BackupError> {
    let end = bytes.iter().position(|byte| *byte == b'\n');
    let end = end.ok_or_else(|| unreadable("unknown file format"))?;
    Ok((&bytes[..end], &bytes[end + 1..]))
}

fn parse<T: DeserializeOwned>(line: &[u8]) -> Result<T, BackupError> {
    serde_json::from_slice(line).map_err(unreadable)
}

fn unreadable(error: impl ToString) -> BackupError {
    BackupError::Unreadable(error.to_string())
}

#[cfg(test)]
mod tests {
    use flotilla_model::catalog::{Entry, Value};
    use flotilla_model::id::{NodeId, UnixMillis};
    use flotilla_model::ingress::{Ingress, IngressSettings};
    use flotilla_model::room::Room;
    use flotilla_raft::Member;
    use flotilla_signal::token::Keys;

    use super::*;

    const KEY: &str = "the stream key";
    const METADATA: &str = "the room's metadata";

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
        let mut room = Room::new(
            "show".into(),
            "RM_1".into(),
            Default::default(),
            UnixMillis(1),
        );
        room.metadata = METADATA.to_owned();
        state.rooms.insert(room.name.clone(), room.into());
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

    fn cipher() -> Cipher {
        Cipher::new([1; 32], [])
    }

    fn file(keyring: &Keyring) -> Vec<u8> {
        let source = Source {
            certificate: "the certificate".to_owned(),
            ..Source::default()
        };
        encode(source, 5, image(), &cipher(), keyring)
    }

    fn single(own: Option<&str>, pairs: &[(&str, &str)]) -> Keyring {
        Keyring {
            own: own.map(Secrets::from),
            api_keys: Keys::new(
                pairs
                    .iter()
                    .map(|(key, secret)| (key.to_string(), secret.to_string()))
                    .collect(),
            ),
        }
    }

    #[test]
    fn backup_shows_nothing_without_the_cluster_secret() {
        let bytes = file(&Keyring::of_cluster("secret".into()));
        let text = String::from_utf8_lossy(&bytes);
        for private in [KEY, METADATA, "show", "the certificate", "node1:7890"] {
            assert!(!text.contains(private), "{private}");
        }
        let backup = Backup::decode(&bytes).expect("whole");
        let refusal = backup
            .open(&Keyring::of_cluster("other".into()))
            .err()
            .expect("is refused");
        assert!(refusal.to_string().contains("cluster.secret"), "{refusal}");
        let opened = backup
            .open(&Keyring::of_cluster("secret".into()))
            .expect("opens");
        assert_eq!(opened.image.state.rooms, image().state.rooms);
        assert_eq!(opened.image.state.catalog(), image().state.catalog());
        assert_eq!(opened.certificate.as_deref(), Some("the certificate"));
    }

    #[test]
    fn backup_of_a_single_node_opens_with_any_of_its_api_keys() {
        let bytes = file(&single(
            Some("on the lost disk"),
            &[("a", "one"), ("b", "two")],
        ));
        let backup = Backup::decode(&bytes).expect("whole");
        assert!(backup.open(&single(None, &[("b", "two")])).is_ok());
        assert!(backup.open(&single(Some("on the lost disk"), &[])).is_ok());
        let refusal = backup
            .open(&single(Some("new"), &[("b", "changed")]))
            .err()
            .expect("is refused");
        assert!(
            refusal
                .to_string()
                .contains(r#"API keys of that time ("a", "b")"#),
            "{refusal}"
        );
    }

    #[test]
    fn every_changed_or_missing_byte_of_a_backup_is_detected() {
        let keyring = Keyring::of_cluster("secret".into());
        let bytes = file(&keyring);
        let opened = Backup::decode(&bytes).and_then(|backup| backup.open(&keyring));
        assert_eq!(opened.expect("whole").image.origin, image().origin);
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
