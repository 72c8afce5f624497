//! Reads backups in format 5, which versions up to 0.2.0 wrote.
//!
//! Their body is a Raft snapshot in the clear. Only the catalog and the DTLS certificate are sealed, in the header.

use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use flotilla_model::encoding::decode_snapshot;
use flotilla_raft::{Image, ImageOrigin};
use serde::Deserialize;

use super::{BackupError, Header, Opened, parse, unreadable};
use crate::secret::{CERTIFICATE, Secrets};

pub(super) const FORMAT: &[u8] = b"5";
/// The purpose of the key that seals the catalog.
const CATALOG: &str = "catalog in a backup";

#[derive(Deserialize)]
struct Stored {
    cluster_name: String,
    region: String,
    taken_at_ms: u64,
    origin: ImageOrigin,
    sealed_certificate: String,
    /// Empty if the catalog has no entries.
    sealed_catalog: String,
}

pub(super) fn header(line: &[u8], body: &[u8]) -> Result<Header, BackupError> {
    let stored: Stored = parse(line)?;
    Ok(Header {
        lacks_usage: false,
        cluster_name: stored.cluster_name,
        region: stored.region,
        taken_at_ms: stored.taken_at_ms,
        rooms: decode_snapshot(body).map_err(unreadable)?.rooms.len(),
        log_index: stored.origin.index,
        secret: None,
    })
}

pub(super) fn open(
    line: &[u8],
    body: &[u8],
    secrets: Option<&Secrets>,
) -> Result<Opened, BackupError> {
    let stored: Stored = parse(line)?;
    let open = |purpose, text| secrets?.open(purpose, &[], &BASE64_STANDARD.decode(text).ok()?);
    let mut state = decode_snapshot(body).map_err(unreadable)?;
    let catalog =
        open(CATALOG, &stored.sealed_catalog).and_then(|plain| minicbor::decode(&plain).ok());
    let lacks_catalog = catalog.is_none() && !stored.sealed_catalog.is_empty();
    if let Some(catalog) = catalog {
        state.replace_catalog(catalog);
    }
    Ok(Opened {
        usage: Vec::new(),
        image: Image {
            origin: stored.origin,
            state: Arc::new(state),
        },
        cipher: secrets.map(|secrets| secrets.credentials(None)),
        certificate: open(CERTIFICATE, &stored.sealed_certificate)
            .and_then(|pem| String::from_utf8(pem).ok()),
        lacks_catalog,
    })
}
