//! The cryptography that rtc-dtls uses: aws-lc, and ECDSA verification on the curve P-224.
//!
//! FFmpeg 8.1 with GnuTLS generates its certificate on that curve, which aws-lc-rs does not offer.

use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use p224::ecdsa::signature::hazmat::PrehashVerifier as _;
use p224::ecdsa::{Signature, VerifyingKey};
use rtc_crypto::providers::AwsLcRsProvider;
use rtc_crypto::{
    ActiveKeyExchange, AeadAlgorithm, AeadCipher, CbcAlgorithm, CbcCipher, CryptoAlgorithm,
    CryptoError, HashAlgorithm, HmacAlgorithm, KeyExchangeAlgorithm, Mac, PublicKey, RTCCrypto,
    RTCCryptoProvider, RTCRandom, SignatureScheme, SigningKey,
};

/// Length of an uncompressed point of P-224, in bytes.
const P224_POINT_LEN: usize = 57;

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

/// Omits the ciphers that only SRTP uses.
impl RTCCrypto for Provider {
    fn verify_signature(
        &self,
        scheme: SignatureScheme,
        key: PublicKey<'_>,
        message: &[u8],
        signature: &[u8],
    ) -> Outcome<()> {
        // In DTLS 1.2, the scheme names only the hash. The certificate determines the curve.
        if scheme != SignatureScheme::EcdsaP256Sha256 || key.bytes.len() != P224_POINT_LEN {
            return self
                .0
                .crypto()
                .verify_signature(scheme, key, message, signature);
        }
        let key =
            VerifyingKey::from_sec1_bytes(key.bytes).or(Err(CryptoError::InvalidPublicKey))?;
        Signature::from_der(signature)
            .and_then(|signature| key.verify_prehash(digest(&SHA256, message).as_ref(), &signature))
            .or(Err(CryptoError::InvalidSignature))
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

    fn new_cbc(&self, algorithm: CbcAlgorithm, key: &[u8]) -> Outcome<Box<dyn CbcCipher>> {
        self.0.crypto().new_cbc(algorithm, key)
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
