//! TLS certificates for clients: reloaded when their files change, and selected by SNI.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use flotilla_config::TlsFiles;
use flotilla_net::tcp::stream::Stream;
use flotilla_raft::interval::aligned_interval;
use rustls::ServerConfig;
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::watch;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;
use tracing::{info, warn};

use crate::shard::closed::Closed;

const RELOAD_INTERVAL: Duration = Duration::from_secs(2);
/// The fatal alert `unrecognized_name` (RFC 6066 §3).
const UNRECOGNIZED_NAME: [u8; 7] = [21, 3, 3, 0, 2, 2, 112];

/// The node's TLS certificates. The first one serves clients without SNI.
pub struct Certificates(Vec<(TlsFiles, watch::Sender<TlsIdentity>)>);

struct TlsIdentity {
    /// The certificate chain. Never empty.
    chain: Vec<CertificateDer<'static>>,
    config: Arc<ServerConfig>,
}

impl TlsIdentity {
    fn read(files: &TlsFiles) -> anyhow::Result<Self> {
        let chain_path = files.cert_file.display();
        let key_path = files.key_file.display();
        let (chain, key) = flotilla_config::files::identity(&files.cert_file, &files.key_file)?;
        let mut config = ServerConfig::builder_with_provider(
            rustls::crypto::aws_lc_rs::default_provider().into(),
        )
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(chain.clone(), key)
        .with_context(|| format!("{chain_path} cannot be used with the key in {key_path}"))?;
        // ALPN ids (RFC 7443). Most TURN clients send none.
        config.alpn_protocols = ["http/1.1", "http/1.0", "stun.turn"].map(Vec::from).into();
        Ok(Self {
            chain,
            config: Arc::new(config),
        })
    }

    fn is_for(&self, name: &str) -> bool {
        let both = ParsedCertificate::try_from(&self.chain[0])
            .ok()
            .zip(ServerName::try_from(name).ok());
        both.is_some_and(|(certificate, name)| verify_server_name(&certificate, &name).is_ok())
    }
}

impl Certificates {
    /// Loads the certificates.
    ///
    /// # Errors
    /// Fails if a file cannot be read, or a key does not match its certificate.
    pub fn read(all: &[TlsFiles]) -> anyhow::Result<Arc<Self>> {
        let all = all
            .iter()
            .map(|files| Ok((files.clone(), watch::Sender::new(TlsIdentity::read(files)?))));
        Ok(Arc::new(Self(all.collect::<anyhow::Result<_>>()?)))
    }

    /// Returns the TLS configuration for an SNI name, or `None` if no certificate matches.
    #[must_use]
    pub fn config_for(&self, name: Option<&str>) -> Option<Arc<ServerConfig>> {
        let mut all = self.0.iter().map(|(_, identity)| identity.borrow());
        all.find(|one| name.is_none_or(|name| one.is_for(name)))
            .map(|one| one.config.clone())
    }

    /// Reloads changed files until the task is dropped. After an error, the last valid certificate
    /// stays in use.
    pub async fn reload(self: Arc<Self>) -> anyhow::Result<()> {
        let mut interval = aligned_interval(RELOAD_INTERVAL);
        let mut were_bad = vec![false; self.0.len()];
        loop {
            interval.tick().await;
            for ((files, identity), was_bad) in self.0.iter().zip(&mut were_bad) {
                let to_read = files.clone();
                let read = tokio::task::spawn_blocking(move || TlsIdentity::read(&to_read)).await?;
                let is_known = std::mem::replace(was_bad, read.is_err());
                match read {
                    Ok(new) if new.chain != identity.borrow().chain => {
                        identity.send_replace(new);
                        info!(file = %files.cert_file.display(), "a new certificate is in use");
                    }
                    Err(error) if !is_known => warn!(
                        error = format!("{error:#}"),
                        "the former certificate stays in use"
                    ),
                    _ => {}
                }
            }
        }
    }

    pub(super) async fn accept(&self, stream: Stream) -> Result<Box<TlsStream<Stream>>, Closed> {
        let mut start = LazyConfigAcceptor::new(Default::default(), stream).await?;
        let Some(config) = self.config_for(start.client_hello().server_name()) else {
            start.io.write_all(&UNRECOGNIZED_NAME).await?;
            return Err(Closed::UnknownName);
        };
        Ok(Box::new(start.into_stream(config).await?))
    }
}
