//! TLS certificates for clients: from files, which are reloaded, and from [`super::acme`]. SNI selects one.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use flotilla_config::TlsFiles;
use flotilla_net::tcp::stream::Stream;
use flotilla_raft::interval::aligned_interval;
use rustls::client::verify_server_name;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::{ParsedCertificate, WantsServerCert};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ConfigBuilder, ServerConfig};
use tokio::io::AsyncWriteExt as _;
use tokio::sync::watch;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;
use tracing::{info, warn};

use crate::shard::closed::Closed;

const RELOAD_INTERVAL: Duration = Duration::from_secs(2);
/// The ALPN id with which an ACME authority validates a name.
const ACME_ALPN: &[u8] = b"acme-tls/1";
/// The fatal alert `unrecognized_name` (RFC 6066 §3).
const UNRECOGNIZED_NAME: [u8; 7] = [21, 3, 3, 0, 2, 2, 112];

/// The node's TLS certificates. The first one serves clients without SNI.
pub struct Certificates {
    files: Vec<(TlsFiles, watch::Sender<TlsIdentity>)>,
    /// Those of the catalog, the preferred one first. Each says whether it is the one that `tls.acme` asks for.
    issued: watch::Sender<Vec<(bool, TlsIdentity)>>,
    /// The answer to an ACME authority for each name.
    challenges: watch::Sender<HashMap<String, Arc<ServerConfig>>>,
}

pub(super) struct TlsIdentity {
    /// The certificate chain. Never empty.
    chain: Vec<CertificateDer<'static>>,
    config: Arc<ServerConfig>,
}

impl TlsIdentity {
    fn read(files: &TlsFiles) -> anyhow::Result<Self> {
        let chain_path = files.cert_file.display();
        let key_path = files.key_file.display();
        let (chain, key) = flotilla_config::files::identity(&files.cert_file, &files.key_file)?;
        Self::new(chain, key)
            .with_context(|| format!("{chain_path} cannot be used with the key in {key_path}"))
    }

    pub(super) fn from_pem(chain: &str, key: &str) -> anyhow::Result<Self> {
        let chain = CertificateDer::pem_slice_iter(chain.as_bytes()).collect::<Result<_, _>>()?;
        Self::new(chain, PrivateKeyDer::from_pem_slice(key.as_bytes())?)
    }

    /// Returns when it is valid, in milliseconds since 1970. Fails unless it has all `domains`.
    pub(super) fn validity_for(&self, domains: &[String]) -> anyhow::Result<Range<u64>> {
        if let Some(missing) = domains.iter().find(|name| !self.is_for(name)) {
            anyhow::bail!("it lacks the name {missing}");
        }
        let (_, certificate) = x509_parser::parse_x509_certificate(&self.chain[0])?;
        let validity = certificate.validity();
        let [start, end] = [validity.not_before, validity.not_after]
            .map(|time| time.timestamp().max(0).cast_unsigned() * 1000);
        Ok(start..end)
    }

    fn new(
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
    ) -> anyhow::Result<Self> {
        let mut config = server_builder()?.with_single_cert(chain.clone(), key)?;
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

fn server_builder() -> Result<ConfigBuilder<ServerConfig, WantsServerCert>, rustls::Error> {
    let builder = ServerConfig::builder_with_provider(aws_lc_rs::default_provider().into());
    Ok(builder
        .with_safe_default_protocol_versions()?
        .with_no_client_auth())
}

/// Returns the answer to the challenge `tls-alpn-01` (RFC 8737 §3).
fn challenge(domain: &str, digest: &[u8]) -> anyhow::Result<Arc<ServerConfig>> {
    anyhow::ensure!(digest.len() == 32, "a challenge is a SHA-256");
    let mut fields = rcgen::CertificateParams::new([domain.to_owned()])?;
    fields.custom_extensions = vec![rcgen::CustomExtension::new_acme_identifier(digest)];
    let key = rcgen::KeyPair::generate()?;
    let chain = vec![fields.self_signed(&key)?.into()];
    let key =
        aws_lc_rs::sign::any_supported_type(&PrivateKeyDer::Pkcs8(key.serialize_der().into()))?;
    // `with_single_cert` would parse the certificate, and refuse its critical extension.
    let only = SingleCertAndKey::from(CertifiedKey::new(chain, key));
    let mut config = server_builder()?.with_cert_resolver(Arc::new(only));
    config.alpn_protocols = vec![ACME_ALPN.into()];
    Ok(Arc::new(config))
}

impl Certificates {
    pub(super) fn set_issued(&self, all: Vec<(bool, TlsIdentity)>) {
        self.issued.send_replace(all);
    }

    /// Replaces the challenges: each name with the digest of its key authorization.
    pub(super) fn set_challenges<'a>(
        &self,
        all: impl Iterator<Item = (&'a str, &'a [u8])>,
    ) -> anyhow::Result<()> {
        let all = all.map(|(domain, digest)| Ok((domain.to_owned(), challenge(domain, digest)?)));
        self.challenges
            .send_replace(all.collect::<anyhow::Result<_>>()?);
        Ok(())
    }

    /// Loads the certificates.
    ///
    /// # Errors
    /// Fails if a file cannot be read, or a key does not match its certificate.
    pub fn read(all: &[TlsFiles]) -> anyhow::Result<Arc<Self>> {
        let all = all
            .iter()
            .map(|files| Ok((files.clone(), watch::Sender::new(TlsIdentity::read(files)?))));
        Ok(Arc::new(Self {
            files: all.collect::<anyhow::Result<_>>()?,
            issued: watch::Sender::default(),
            challenges: watch::Sender::default(),
        }))
    }

    /// Returns the TLS configuration for an SNI name, or `None` if no certificate matches.
    #[must_use]
    pub fn config_for(&self, name: Option<&str>) -> Option<Arc<ServerConfig>> {
        let serve = |one: &TlsIdentity| {
            name.is_none_or(|name| one.is_for(name))
                .then(|| one.config.clone())
        };
        let issued = self.issued.borrow();
        // The file of a name that the cluster orders itself is no longer renewed.
        let ordered = issued.iter().find(|(is_own, _)| *is_own && name.is_some());
        (ordered.and_then(|(_, one)| serve(one)))
            .or_else(|| self.files.iter().find_map(|(_, one)| serve(&one.borrow())))
            .or_else(|| issued.iter().find_map(|(_, one)| serve(one)))
    }

    /// Reloads changed files until the task is dropped. After an error, the last valid certificate
    /// stays in use.
    pub async fn reload(self: Arc<Self>) -> anyhow::Result<()> {
        let mut interval = aligned_interval(RELOAD_INTERVAL);
        let mut were_bad = vec![false; self.files.len()];
        loop {
            interval.tick().await;
            for ((files, identity), was_bad) in self.files.iter().zip(&mut were_bad) {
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
        let hello = start.client_hello();
        let is_challenge = hello
            .alpn()
            .is_some_and(|mut all| all.any(|id| id == ACME_ALPN));
        let config = match hello.server_name() {
            Some(name) if is_challenge => self.challenges.borrow().get(name).cloned(),
            name => self.config_for(name),
        };
        let Some(config) = config else {
            start.io.write_all(&UNRECOGNIZED_NAME).await?;
            return Err(Closed::UnknownName);
        };
        let mut stream = Box::new(start.into_stream(config).await?);
        if is_challenge {
            // The handshake is the whole answer.
            stream.shutdown().await?;
            return Err(Closed::ByClient);
        }
        Ok(stream)
    }
}
