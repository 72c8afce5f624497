//! The certificates for mutual TLS between nodes, and the error for a peer that has others.
//!
//! By default the cluster secret determines the key of a certificate authority. Every node derives
//! that key, and signs its own certificate. See `docs/adr/cluster-tls.md`.

use std::error::Error;
use std::num::NonZeroU32;
use std::task::{Context, Poll};

use aws_lc_rs::pbkdf2;
use futures_util::TryFutureExt as _;
use futures_util::future::MapErr;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, StdError, http};
use tonic::transport::Channel;
use tonic::transport::channel::ResponseFuture;

/// The subject alternative name of a derived certificate.
const NAME: &str = "flotilla";
/// Any client of the port sees a signature, and can test guesses of the secret against it offline.
/// This many rounds of PBKDF2 (RFC 8018) slow each guess.
const ROUNDS: NonZeroU32 = NonZeroU32::new(100_000).expect("not zero");
/// The DER bytes in front of the seed of an Ed25519 key in PKCS #8 (RFC 8410 §7).
const ED25519_PREFIX: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];

/// Certificates for mutual TLS between nodes, all PEM.
#[derive(Clone)]
pub struct Tls {
    /// Certificates of the authorities whose nodes are accepted.
    pub authority: String,
    /// This node's certificate chain.
    pub certificate: String,
    /// This node's private key.
    pub key: String,
    /// Name that every node's certificate carries as subject alternative name.
    pub name: String,
}

/// A cluster secret after key stretching. All keys derive from it, so none allows faster guesses.
#[derive(Clone)]
pub struct RootKey(pub [u8; 32]);

impl RootKey {
    /// Stretches `secret`, which takes tens of milliseconds.
    #[must_use]
    pub fn stretch(secret: &str) -> Self {
        let mut key = [0; 32];
        let salt = b"flotilla cluster authority 1";
        pbkdf2::derive(
            pbkdf2::PBKDF2_HMAC_SHA256,
            ROUNDS,
            salt,
            secret.as_bytes(),
            &mut key,
        );
        Self(key)
    }
}

impl Tls {
    /// Like [`Self::from_keys`], for secrets that are not stretched yet.
    #[must_use]
    pub fn from_secrets(secret: &str, others: &[String]) -> Self {
        let others: Vec<_> = others.iter().map(|one| RootKey::stretch(one)).collect();
        Self::from_keys(&RootKey::stretch(secret), &others)
    }

    /// Derives a certificate from `root`. The node also accepts peers with one of `others`.
    #[must_use]
    pub fn from_keys(root: &RootKey, others: &[RootKey]) -> Self {
        let derive = || {
            let own = authority(root)?;
            let key = KeyPair::generate_for(&rcgen::PKCS_ED25519)?;
            let certificate = CertificateParams::new([NAME.to_owned()])?.signed_by(&key, &own)?;
            let mut trusted = own.pem();
            for other in others {
                trusted += &authority(other)?.pem();
            }
            Ok::<_, rcgen::Error>(Self {
                authority: trusted,
                certificate: certificate.pem(),
                key: key.serialize_pem(),
                name: NAME.to_owned(),
            })
        };
        derive().expect("any 32 bytes are an Ed25519 seed, and the names are fixed")
    }
}

/// Derives a certificate authority. It is valid from 1975 to 4096, so TLS depends on no clock.
fn authority(root: &RootKey) -> Result<CertifiedIssuer<'static, KeyPair>, rcgen::Error> {
    let key = KeyPair::try_from([&ED25519_PREFIX[..], &root.0].concat())?;
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    let name = &mut params.distinguished_name;
    name.push(DnType::CommonName, "Flotilla cluster authority");
    CertifiedIssuer::self_signed(params, key)
}

/// Checks that a caller's verified certificate `chain` is for `name`. An operator's authority may
/// also sign certificates of other services, which the TLS handshake accepts.
pub(crate) fn check_caller(chain: &[CertificateDer<'_>], name: &str) -> Result<(), Status> {
    let verify = || {
        let certificate = ParsedCertificate::try_from(chain.first()?).ok()?;
        rustls::client::verify_server_name(&certificate, &ServerName::try_from(name).ok()?).ok()
    };
    verify().ok_or_else(|| {
        Status::unauthenticated(format!(
            "it refuses this node, whose cluster.tls.cert_file lacks the DNS name `{name}` of cluster.tls.domain"
        ))
    })
}

/// A channel to a peer, for use with generated gRPC clients. An RPC fails with `Unauthenticated` if
/// either end refuses the other's certificate.
#[derive(Clone, Debug)]
pub struct PeerChannel(pub(crate) Channel);

impl Service<http::Request<Body>> for PeerChannel {
    type Response = http::Response<Body>;
    type Error = StdError;
    type Future = MapErr<ResponseFuture, fn(tonic::transport::Error) -> StdError>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        self.0.poll_ready(context).map_err(explain)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        self.0.call(request).map_err(explain)
    }
}

/// hyper and h2 keep only the text of rustls's errors, so this compares texts.
fn explain(error: tonic::transport::Error) -> StdError {
    let causes = std::iter::successors(error.source(), |cause| (*cause).source());
    let refusal = causes.map(ToString::to_string).find(|text| {
        text.contains("invalid peer certificate") || text.contains("received fatal alert")
    });
    match refusal {
        Some(cause) => Box::new(Status::unauthenticated(format!(
            "wrong cluster secret or certificate ({cause}): give all nodes the same cluster.secret, \
             or the same authority in cluster.tls. To change a secret, see docs/runbook.md"
        ))),
        None => Box::new(error),
    }
}
