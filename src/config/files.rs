//! Reads the files that an operator provides: settings, secrets and certificates.
//!
//! A file is UTF-8, or whatever its byte order mark says.

use std::io::{self, Read as _};
use std::path::Path;

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

use crate::ConfigError;

/// Maximum size of a file.
pub(crate) const BYTES_MAX: usize = 16 << 20;

fn unusable(path: &Path, reason: impl Into<String>) -> ConfigError {
    ConfigError::Read {
        path: path.to_owned(),
        source: io::Error::other(reason.into()),
    }
}

/// Returns a file's text, and whether any byte was replaced because it is invalid.
fn decode(path: &Path) -> Result<(String, bool), ConfigError> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(BYTES_MAX as u64 + 1).read_to_end(&mut bytes))
        .map_err(|source| ConfigError::Read {
            path: path.to_owned(),
            source,
        })?;
    if bytes.len() > BYTES_MAX {
        return Err(unusable(path, "it is larger than 16 MiB"));
    }
    let (text, _, has_errors) = encoding_rs::UTF_8.decode(&bytes);
    Ok((text.into_owned(), has_errors))
}

/// Returns a file's text.
///
/// # Errors
/// The file cannot be read, is too large, or is not text.
pub fn text(path: &Path) -> Result<String, ConfigError> {
    let (text, has_errors) = decode(path)?;
    let is_invalid = |one| one == '\0' || has_errors && one == char::REPLACEMENT_CHARACTER;
    match text.lines().position(|line| line.contains(is_invalid)) {
        Some(index) => Err(unusable(
            path,
            format!(
                "line {} is not UTF-8: save the file in that encoding",
                index + 1
            ),
        )),
        None => Ok(text),
    }
}

/// Returns the text of a PEM file. Its comments may have any encoding.
///
/// # Errors
/// The file cannot be read, or is too large.
pub fn pem(path: &Path) -> Result<String, ConfigError> {
    decode(path).map(|(text, _)| text)
}

/// Returns a PEM file's certificates.
///
/// # Errors
/// The file cannot be read, or has none.
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, ConfigError> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem(path)?.as_bytes()).collect();
    match all {
        Ok(all) if !all.is_empty() => Ok(all),
        Ok(_) => Err(unusable(
            path,
            "it has no PEM certificate, which begins with `-----BEGIN CERTIFICATE-----`",
        )),
        Err(_) => Err(unusable(
            path,
            "a PEM certificate in it is damaged or cut off",
        )),
    }
}

/// Returns a certificate chain and the private key of its first certificate.
///
/// # Errors
/// A file cannot be read, or the two do not belong together.
pub fn identity(
    cert_file: &Path,
    key_file: &Path,
) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), ConfigError> {
    let chain = certificates(cert_file)?;
    let text = pem(key_file)?;
    if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
        return Err(unusable(
            key_file,
            "the key is encrypted: remove its passphrase with `openssl pkey -in FILE -out NEW`",
        ));
    }
    let key = PrivateKeyDer::from_pem_slice(text.as_bytes())
        .map_err(|_| unusable(key_file, "it has no whole PEM private key"))?;
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    let signer = (provider.key_provider.load_private_key(key.clone_key()))
        .map_err(|error| unusable(key_file, format!("the key cannot be used: {error}")))?;
    let check = |one: &CertificateDer<'static>| {
        CertifiedKey::new(vec![one.clone()], signer.clone()).keys_match()
    };
    let reason = match check(&chain[0]) {
        Ok(()) => return Ok((chain, key)),
        Err(_) if chain.iter().any(|one| check(one).is_ok()) => {
            "the chain is in the wrong order: put the certificate of the key first, and then its issuers".into()
        }
        Err(rustls::Error::InconsistentKeys(_)) => {
            format!("its certificate does not belong to the key in {}", key_file.display())
        }
        Err(error) => describe(&error),
    };
    Err(unusable(cert_file, reason))
}

/// Describes an error about a certificate. One of X.509 version 1 gets its cure.
#[must_use]
pub fn describe(error: &dyn std::fmt::Display) -> String {
    let text = error.to_string();
    if text.contains("UnsupportedCertVersion") {
        "the certificate has X.509 version 1: issue it again with an extension, for example with `openssl x509 -req -extfile`".into()
    } else {
        text
    }
}
