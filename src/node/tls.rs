//! Verifies the TLS servers to which a node connects outside the cluster: webhook receivers and Redis.
//!
//! Like Go, it also accepts a server certificate that is itself a trusted root. `openssl req -x509`
//! marks a self-signed certificate as a CA, and `webpki` alone refuses that for a server.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WantsClientCert, WebPkiServerVerifier, verify_server_name};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, RootCertStore,
    SignatureScheme,
};

/// The servers that a client accepts.
pub(crate) enum Trust {
    /// Those that the system's root certificates vouch for.
    System,
    /// The same for these root certificates.
    Roots(Vec<CertificateDer<'static>>),
    /// All, because the operator has switched verification off.
    Any,
}

pub(crate) fn client_builder(trust: Trust) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let accepts_any = matches!(trust, Trust::Any);
    let roots = match trust {
        Trust::System => rustls_native_certs::load_native_certs().certs,
        Trust::Roots(roots) => roots,
        Trust::Any => Vec::new(),
    };
    let mut store = RootCertStore::empty();
    store.add_parsable_certificates(roots.clone());
    let verifier = Verifier {
        inner: WebPkiServerVerifier::builder_with_provider(store.into(), provider.clone())
            .build()
            .ok(),
        roots,
        accepts_any,
        algorithms: provider.signature_verification_algorithms,
    };
    ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("the provider has the default versions")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
}

#[derive(Debug)]
struct Verifier {
    /// `None` without any root certificate.
    inner: Option<Arc<WebPkiServerVerifier>>,
    roots: Vec<CertificateDer<'static>>,
    accepts_any: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.accepts_any {
            return Ok(ServerCertVerified::assertion());
        }
        let inner = self.inner.as_ref().ok_or(CertificateError::UnknownIssuer)?;
        match inner.verify_server_cert(certificate, intermediates, name, ocsp, now) {
            // `webpki` checks the validity period before it reports this error.
            Err(Error::InvalidCertificate(CertificateError::Other(error)))
                if error.0.to_string() == "CaUsedAsEndEntity"
                    && self.roots.iter().any(|root| root[..] == certificate[..]) =>
            {
                verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
                Ok(ServerCertVerified::assertion())
            }
            result => result,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        rustls::crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        rustls::crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
