//! Certificates for nodes under test, and clients that trust them. `certificate.sh` makes the files.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::{ClientConfig, RootCertStore, crypto};

/// Issues or renews the certificate in `folder`. `names` has the form `DNS:a.test,IP:10.0.0.1`.
/// Returns the `cert_file` and `key_file` settings.
///
/// # Errors
/// Returns the script's error output if it fails.
pub fn issue(folder: &Path, names: &str) -> Result<Value> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/certificate.sh");
    let done = Command::new(script).arg(folder).arg(names).output()?;
    ensure!(
        done.status.success(),
        "{}",
        String::from_utf8_lossy(&done.stderr)
    );
    Ok(json!({ "cert_file": folder.join("cert.pem"), "key_file": folder.join("key.pem") }))
}

/// Returns a TLS client configuration that trusts the CA in `folder`. The ClientHello is split over
/// several TLS records, to imitate a large post-quantum ClientHello.
///
/// # Errors
/// Fails if the CA certificate cannot be read.
pub fn client(folder: &Path) -> Result<Arc<ClientConfig>> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(folder.join("ca.pem"))?)?;
    let mut config =
        ClientConfig::builder_with_provider(crypto::aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
    config.max_fragment_size = Some(160);
    Ok(Arc::new(config))
}
