//! The DTLS certificate, generated or loaded at startup and shared by all shards.
//!
//! If all nodes use one certificate, the SDP fingerprint stays valid after a takeover.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use aws_lc_rs::digest;
use rtc_crypto::{RTCCryptoProvider, SignatureScheme};
use rtc_dtls::cipher_suite::CipherSuiteId;
use rtc_dtls::config::{ConfigBuilder, ExtendedMasterSecretType, HandshakeConfig};
use x509_parser::prelude::FromDer as _;
use x509_parser::public_key::RSAPublicKey;

use super::SRTP_PROFILES;
use super::cipher::SUITES;
use super::provider::provider;

pub(super) const INVALID_CERTIFICATE: &str = "the client sent no valid DTLS certificate";

/// Returns the public key of a client's DER-encoded certificate.
pub(super) fn public_key(der: &[u8]) -> Result<Vec<u8>, &'static str> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).or(Err(INVALID_CERTIFICATE))?;
    Ok(certificate.public_key().subject_public_key.data.to_vec())
}

/// Refuses a client's DER-encoded certificate if it has an RSA key below `rsa_bits_min` bits.
pub(super) fn check_key_size(der: &[u8], rsa_bits_min: usize) -> Result<(), &'static str> {
    let key = public_key(der)?;
    let Ok((_, RSAPublicKey { modulus, .. })) = RSAPublicKey::from_der(&key) else {
        return Ok(());
    };
    let mut digits = modulus.iter().skip_while(|byte| **byte == 0);
    let leading_bits = digits.next().map_or(0, |byte| byte.ilog2() as usize + 1);
    if leading_bits + 8 * digits.count() < rsa_bits_min {
        return Err("the client's RSA key is shorter than rtc.dtls_rsa_min_bits");
    }
    Ok(())
}

/// SHA-256 of a certificate.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Fingerprint(pub [u8; 32]);

impl Fingerprint {
    /// Hashes a DER-encoded certificate.
    pub(super) fn of(der: &[u8]) -> Self {
        let mut bytes = [0; 32];
        bytes.copy_from_slice(digest::digest(&digest::SHA256, der).as_ref());
        Self(bytes)
    }
}

impl fmt::Display for Fingerprint {
    /// Formats as in `a=fingerprint:sha-256`: colon-separated upper-case hexadecimal bytes.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, byte) in self.0.iter().enumerate() {
            let colon = if index == 0 { "" } else { ":" };
            write!(formatter, "{colon}{byte:02X}")?;
        }
        Ok(())
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Fingerprint({self})")
    }
}

impl FromStr for Fingerprint {
    type Err = CertificateError;

    /// Parses colon-separated hexadecimal bytes, ignoring case.
    fn from_str(text: &str) -> Result<Self, CertificateError> {
        let mut bytes = [0; 32];
        let mut parts = text.split(':');
        for byte in &mut bytes {
            let part = parts.next().filter(|part| part.len() == 2);
            let value = part.and_then(|part| u8::from_str_radix(part, 16).ok());
            *byte = value.ok_or(CertificateError::Fingerprint)?;
        }
        if parts.next().is_some() {
            return Err(CertificateError::Fingerprint);
        }
        Ok(Self(bytes))
    }
}

/// An error from generating or parsing a certificate.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// Certificate generation failed.
    #[error("cannot generate a certificate: {0}")]
    Generate(String),
    /// The text is not a private key and a certificate in PEM.
    #[error("not a PEM file with a PKCS#8 private key and its certificate: {0}")]
    Pem(String),
    /// The certificate cannot be used for DTLS.
    #[error("the certificate is unusable for DTLS: {0}")]
    Unusable(String),
    /// A fingerprint is not 32 colon-separated hexadecimal bytes.
    #[error("not a SHA-256 fingerprint")]
    Fingerprint,
}

/// An ECDSA P-256 certificate with its key.
pub struct Certificate {
    inner: rtc_dtls::crypto::Certificate,
    provider: Arc<dyn RTCCryptoProvider>,
    fingerprint: Fingerprint,
    config: Arc<HandshakeConfig>,
    gcm_config: Arc<HandshakeConfig>,
}

impl Certificate {
    /// Generates a self-signed certificate.
    ///
    /// # Errors
    /// [`CertificateError::Generate`].
    pub fn generate() -> Result<Self, CertificateError> {
        let provider = provider();
        let names = vec!["flotilla".to_owned()];
        let inner = rtc_dtls::crypto::Certificate::generate_self_signed_with_alg(
            names,
            &rcgen::PKCS_ECDSA_P256_SHA256,
            provider.crypto(),
        )
        .map_err(|error| CertificateError::Generate(error.to_string()))?;
        Self::prepare(inner, provider)
    }

    /// Parses PEM text with one PKCS#8 private key and one certificate, in any order.
    ///
    /// # Errors
    /// [`CertificateError::Pem`] for invalid text. [`CertificateError::Unusable`] if the key is
    /// not ECDSA P-256, or does not match the certificate.
    pub fn from_pem(pem: &str) -> Result<Self, CertificateError> {
        let block = |label: &str| {
            let begin = format!("-----BEGIN {label}-----");
            let end = format!("-----END {label}-----");
            let start = pem.find(&begin)? + begin.len();
            let len = pem.get(start..)?.find(&end)?;
            pem.get(start..start + len)
        };
        let missing = |label: &str| CertificateError::Pem(format!("no {label}"));
        let key = block("PRIVATE KEY").ok_or_else(|| missing("PRIVATE KEY"))?;
        let certificate = block("CERTIFICATE").ok_or_else(|| missing("CERTIFICATE"))?;
        // rtc-dtls expects the key first, with the label `PRIVATE_KEY`.
        let text = format!(
            "-----BEGIN PRIVATE_KEY-----{key}-----END PRIVATE_KEY-----\n\
             -----BEGIN CERTIFICATE-----{certificate}-----END CERTIFICATE-----\n"
        );
        let provider = provider();
        let inner = rtc_dtls::crypto::Certificate::from_pem(&text, provider.crypto())
            .map_err(|error| CertificateError::Pem(error.to_string()))?;
        // Check that the key matches the certificate, whose DER encoding must contain the raw
        // public key.
        let key = inner.private_key.signing_key.public_key().bytes;
        let der = inner.certificate.first().map(|der| der.as_ref());
        if !der.is_some_and(|der| der.windows(key.len()).any(|part| part == key)) {
            return Err(CertificateError::Unusable(
                "the private key does not match the certificate".to_owned(),
            ));
        }
        Self::prepare(inner, provider)
    }

    /// Serializes the certificate and its private key as PEM, for [`Certificate::from_pem`].
    ///
    /// # Errors
    /// [`CertificateError::Pem`] if the key cannot be exported.
    pub fn to_pem(&self) -> Result<String, CertificateError> {
        let text = self.inner.serialize_pem();
        let text = text.map_err(|error| CertificateError::Pem(error.to_string()))?;
        Ok(text.replace("PRIVATE_KEY", "PRIVATE KEY"))
    }

    /// Returns the fingerprint for `a=fingerprint`.
    #[must_use]
    pub const fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    pub(super) fn provider(&self) -> Arc<dyn RTCCryptoProvider> {
        self.provider.clone()
    }

    /// Returns the DER encoding of the certificate.
    pub(super) fn der(&self) -> &[u8] {
        &self.inner.certificate[0]
    }

    /// Signs a message with ECDSA and SHA-256.
    pub(super) fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        let key = &self.inner.private_key.signing_key;
        key.sign(SignatureScheme::EcdsaP256Sha256, message).ok()
    }

    /// Returns the rtc-dtls configuration for the DTLS client role.
    ///
    /// With `is_gcm_only`, the peer cannot choose AES-CM for SRTP, which Chromium prefers.
    pub(super) fn config(&self, is_gcm_only: bool) -> Arc<HandshakeConfig> {
        if is_gcm_only {
            self.gcm_config.clone()
        } else {
            self.config.clone()
        }
    }

    fn prepare(
        inner: rtc_dtls::crypto::Certificate,
        provider: Arc<dyn RTCCryptoProvider>,
    ) -> Result<Self, CertificateError> {
        let der = inner.certificate.first();
        let der = der.ok_or_else(|| CertificateError::Pem("no certificate".to_owned()))?;
        let key = &inner.private_key.signing_key;
        if key
            .sign(SignatureScheme::EcdsaP256Sha256, b"trial")
            .is_err()
        {
            return Err(CertificateError::Unusable(
                "its key must be ECDSA on the curve P-256".to_owned(),
            ));
        }
        let build = |profiles: &[_]| {
            ConfigBuilder::default()
                .with_srtp_protection_profiles(profiles.to_vec())
                .with_cipher_suites(SUITES.map(CipherSuiteId::from).to_vec())
                .with_crypto_provider(provider.clone())
                .with_certificates(vec![inner.clone()])
                // Skip certificate chain validation, because the SDP fingerprint is verified after
                // the handshake.
                .with_insecure_skip_verify(true)
                // Admit RSA keys below 2,048 bits. `check_key_size` applies the configured bound.
                .with_insecure_verification(true)
                .with_extended_master_secret(ExtendedMasterSecretType::Request)
                // The name is arbitrary, because WebRTC authenticates by fingerprint.
                .with_server_name("flotilla".to_owned())
                .build(true, None)
                .map(Arc::new)
                .map_err(|error| CertificateError::Unusable(error.to_string()))
        };
        Ok(Self {
            config: build(&SRTP_PROFILES)?,
            gcm_config: build(&SRTP_PROFILES[..1])?,
            fingerprint: Fingerprint::of(der),
            inner,
            provider,
        })
    }
}

impl fmt::Debug for Certificate {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Certificate")
            .field("fingerprint", &self.fingerprint)
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pem_round_trip_preserves_key_and_fingerprint() {
        let certificate = Certificate::generate().expect("generates");
        let pem = certificate.to_pem().expect("exports");
        assert!(pem.contains("BEGIN PRIVATE KEY"));
        let read = Certificate::from_pem(&pem).expect("reads");
        assert_eq!(read.fingerprint(), certificate.fingerprint());
        assert_eq!(read.to_pem().expect("exports"), pem);

        let at = pem
            .find("-----BEGIN CERTIFICATE")
            .expect("has a certificate");
        let swapped = format!("{}{}", &pem[at..], &pem[..at]);
        let read = Certificate::from_pem(&swapped).expect("reads");
        assert_eq!(read.fingerprint(), certificate.fingerprint());
    }

    #[test]
    fn key_other_than_p256_is_refused_when_it_is_loaded() {
        for algorithm in [
            &rcgen::PKCS_RSA_SHA256,
            &rcgen::PKCS_ECDSA_P384_SHA384,
            &rcgen::PKCS_ED25519,
        ] {
            let key = rcgen::KeyPair::generate_for(algorithm).expect("generates");
            let certificate = rcgen::CertificateParams::default().self_signed(&key);
            let pem = key.serialize_pem() + &certificate.expect("signs").pem();
            assert!(Certificate::from_pem(&pem).is_err(), "{algorithm:?}");
        }
    }

    #[test]
    fn mismatched_private_key_is_rejected() {
        let pem = || Certificate::generate().and_then(|c| c.to_pem());
        let one = pem().expect("generates");
        let two = pem().expect("generates");
        let at = |pem: &str| {
            pem.find("-----BEGIN CERTIFICATE")
                .expect("has a certificate")
        };
        let mixed = format!("{}{}", &one[..at(&one)], &two[at(&two)..]);
        let read = Certificate::from_pem(&mixed);
        assert!(
            matches!(read, Err(CertificateError::Unusable(_))),
            "{read:?}"
        );
    }

    #[test]
    fn malformed_pem_is_rejected() {
        let pem = Certificate::generate()
            .and_then(|c| c.to_pem())
            .expect("generates");
        for text in [
            "",
            "-----BEGIN PRIVATE KEY-----",
            &pem[..pem.len() / 2],
            &pem.replace('M', "!"),
        ] {
            assert!(matches!(
                Certificate::from_pem(text),
                Err(CertificateError::Pem(_))
            ));
        }
    }

    #[test]
    fn fingerprint_text_round_trips() {
        let fingerprint = Certificate::generate().expect("generates").fingerprint();
        let text = fingerprint.to_string();
        assert_eq!(text.len(), 95);
        assert_eq!(text.parse::<Fingerprint>().ok(), Some(fingerprint));
        assert_eq!(
            text.to_lowercase().parse::<Fingerprint>().ok(),
            Some(fingerprint)
        );
        for bad in [
            "",
            &text[1..],
            &text[..92],
            &format!("{text}:00"),
            &text.replace(':', ""),
        ] {
            assert!(bad.parse::<Fingerprint>().is_err(), "{bad}");
        }
    }
}
