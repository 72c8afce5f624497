//! The cryptography that rtc-dtls uses, and the signature verification of both DTLS roles.
//!
//! FFmpeg 8.1 with GnuTLS generates its certificate on the curve P-224, which aws-lc-rs does not offer.

use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, SHA384, digest};
use aws_lc_rs::signature::{self, UnparsedPublicKey, VerificationAlgorithm};
use p224::ecdsa::signature::hazmat::PrehashVerifier as _;
use p224::ecdsa::{Signature, VerifyingKey};
use rtc_crypto::providers::AwsLcRsProvider;
use rtc_crypto::{
    ActiveKeyExchange, AeadAlgorithm, AeadCipher, CryptoAlgorithm, CryptoError, HashAlgorithm,
    HmacAlgorithm, KeyExchangeAlgorithm, Mac, PublicKey, RTCCrypto, RTCCryptoProvider, RTCRandom,
    SignatureScheme, SigningKey,
};

/// Length of an uncompressed point of P-224, in bytes.
const P224_POINT_LEN: usize = 57;

/// The TLS identifiers of signature schemes.
pub(super) const ECDSA_SHA256: u16 = 0x0403;
const ECDSA_SHA384: u16 = 0x0503;
const RSA_SHA256: u16 = 0x0401;
const RSA_SHA384: u16 = 0x0501;
const RSA_SHA512: u16 = 0x0601;
const ED25519: u16 = 0x0807;
/// Signature schemes accepted from clients. In DTLS 1.2, an ECDSA scheme does not fix the curve.
pub(super) static SCHEMES: [(u16, &[&dyn VerificationAlgorithm]); 6] = [
    (
        ECDSA_SHA256,
        &[
            &signature::ECDSA_P256_SHA256_ASN1,
            &signature::ECDSA_P384_SHA256_ASN1,
            &signature::ECDSA_P521_SHA256_ASN1,
        ],
    ),
    (
        ECDSA_SHA384,
        &[
            &signature::ECDSA_P384_SHA384_ASN1,
            &signature::ECDSA_P521_SHA384_ASN1,
            &signature::ECDSA_P256_SHA384_ASN1,
        ],
    ),
    (
        RSA_SHA256,
        &[&signature::RSA_PKCS1_1024_8192_SHA256_FOR_LEGACY_USE_ONLY],
    ),
    (RSA_SHA384, &[&signature::RSA_PKCS1_2048_8192_SHA384]),
    (
        RSA_SHA512,
        &[&signature::RSA_PKCS1_1024_8192_SHA512_FOR_LEGACY_USE_ONLY],
    ),
    (ED25519, &[&signature::ED25519]),
];

/// Returns whether `signature` is valid for `message` under one of [`SCHEMES`]. `key` is the subject
/// public key of a certificate.
pub(super) fn is_signed(scheme: u16, key: &[u8], message: &[u8], signature: &[u8]) -> bool {
    let hash = match scheme {
        ECDSA_SHA256 if key.len() == P224_POINT_LEN => digest(&SHA256, message),
        ECDSA_SHA384 if key.len() == P224_POINT_LEN => digest(&SHA384, message),
        _ => {
            let mut algorithms = SCHEMES
                .iter()
                .filter(|(id, _)| *id == scheme)
                .flat_map(|(_, all)| *all);
            return algorithms.any(|one| {
                UnparsedPublicKey::new(*one, key)
                    .verify(message, signature)
                    .is_ok()
            });
        }
    };
    VerifyingKey::from_sec1_bytes(key)
        .and_then(|key| key.verify_prehash(hash.as_ref(), &Signature::from_der(signature)?))
        .is_ok()
}

struct Provider(AwsLcRsProvider);

pub(super) fn provider() -> Arc<dyn RTCCryptoProvider> {
    Arc::new(Provider(AwsLcRsProvider::new()))
}

impl RTCCryptoProvider for Provider {
    fn name(&self) -> &'static str {
        self.0.name()
    }

    fn crypto(&self) -> &dyn RTCCrypto {
        self
    }

    fn random(&self) -> &dyn RTCRandom {
        self.0.random()
    }
}

type Outcome<T> = Result<T, CryptoError>;

/// Omits the ciphers that the node does not offer for DTLS.
impl RTCCrypto for Provider {
    fn verify_signature(
        &self,
        scheme: SignatureScheme,
        key: PublicKey<'_>,
        message: &[u8],
        signature: &[u8],
    ) -> Outcome<()> {
        let scheme = match scheme {
            SignatureScheme::EcdsaP256Sha256 | SignatureScheme::EcdsaP384Sha256 => ECDSA_SHA256,
            SignatureScheme::EcdsaP384Sha384 => ECDSA_SHA384,
            SignatureScheme::RsaPkcs1Sha256 => RSA_SHA256,
            SignatureScheme::RsaPkcs1Sha384 => RSA_SHA384,
            SignatureScheme::RsaPkcs1Sha512 => RSA_SHA512,
            SignatureScheme::Ed25519 => ED25519,
            _ => return Err(CryptoError::InvalidSignature),
        };
        is_signed(scheme, key.bytes, message, signature)
            .then_some(())
            .ok_or(CryptoError::InvalidSignature)
    }

    fn supports(&self, algorithm: CryptoAlgorithm) -> bool {
        self.0.crypto().supports(algorithm)
    }

    fn hash(&self, algorithm: HashAlgorithm, data: &[u8]) -> Outcome<Vec<u8>> {
        self.0.crypto().hash(algorithm, data)
    }

    fn new_hmac(&self, algorithm: HmacAlgorithm, key: &[u8]) -> Outcome<Box<dyn Mac>> {
        self.0.crypto().new_hmac(algorithm, key)
    }

    fn new_aead(&self, algorithm: AeadAlgorithm, key: &[u8]) -> Outcome<Box<dyn AeadCipher>> {
        self.0.crypto().new_aead(algorithm, key)
    }

    fn start_key_exchange(
        &self,
        algorithm: KeyExchangeAlgorithm,
    ) -> Outcome<Box<dyn ActiveKeyExchange>> {
        self.0.crypto().start_key_exchange(algorithm)
    }

    fn generate_signing_key(&self, scheme: SignatureScheme) -> Outcome<Arc<dyn SigningKey>> {
        self.0.crypto().generate_signing_key(scheme)
    }

    fn import_signing_key(
        &self,
        scheme: SignatureScheme,
        der: &[u8],
    ) -> Outcome<Arc<dyn SigningKey>> {
        self.0.crypto().import_signing_key(scheme, der)
    }
}

#[cfg(test)]
mod tests {
    use p224::ecdsa::signature::hazmat::PrehashSigner as _;
    use rtc_crypto::PublicKeyEncoding;

    use super::*;

    #[test]
    fn p224_signature_is_valid_only_for_its_message() {
        let secret = p224::ecdsa::SigningKey::from_slice(&[7; 28]).expect("a scalar");
        let signature: Signature =
            (secret.sign_prehash(digest(&SHA256, b"signed").as_ref())).expect("signs");
        let point = secret.verifying_key().to_encoded_point(false);
        let verify = |message: &[u8]| {
            let key = PublicKey {
                encoding: PublicKeyEncoding::EcUncompressedPoint,
                bytes: point.as_bytes(),
            };
            let scheme = SignatureScheme::EcdsaP256Sha256;
            (provider().crypto()).verify_signature(
                scheme,
                key,
                message,
                signature.to_der().as_bytes(),
            )
        };
        assert!(verify(b"signed").is_ok());
        assert!(verify(b"other").is_err());
    }
}
