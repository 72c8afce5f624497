//! Authenticates every RPC between nodes with the cluster secret.
//!
//! Each node picks a random challenge at startup, which callers fetch and cache. Every RPC carries
//! the challenge, an RPC number and a proof. The proof is an HMAC-SHA-256 of the method path and
//! all `flotilla-` metadata, keyed with the secret. The body is authenticated with a key derived
//! from the proof ([`body`]). A captured RPC therefore fails at another node, with another body, or
//! when replayed ([`replay`]).
//!
//! The secret is never sent. Timestamps are not used, because consensus must not depend on clocks.
//! Traffic is not encrypted: untrusted networks need TLS ([`crate::channels::Tls`]).

mod body;
mod replay;

use std::convert::Infallible;
use std::fmt;
use std::future::poll_fn;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use aws_lc_rs::hmac;
use futures_util::future::{BoxFuture, ready};
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;

use self::body::{Opened, Sealed};
use self::replay::{CallId, ReplayFilter};

/// Prefix of the gRPC metadata keys that the request's HMAC covers.
const SIGNED_PREFIX: &str = "flotilla-";
const PROOF: &str = "flotilla-proof";
/// gRPC metadata key for the RPC id. The id consists of the server's authentication challenge, the
/// caller id and a sequence number.
const CALL: &str = "flotilla-call";
/// Metadata key under which a node returns its authentication challenge. Its value in a request is
/// ignored.
const CHALLENGE: &str = "flotilla-challenge";

const CONTEXT: &[u8] = b"flotilla cluster call 2\n";
const BODY_CONTEXT: &[u8] = b"flotilla cluster body 2\n";

/// Lifetime of a peer's cached authentication challenge. After this long without a response, the
/// peer may have restarted with a new challenge.
const CHALLENGE_TTL: Duration = Duration::from_secs(1);

/// The secret that all nodes of a cluster share.
#[derive(Clone)]
pub struct Secret {
    key: Arc<hmac::Key>,
}

impl Secret {
    /// Creates a secret from its configured text.
    #[must_use]
    pub fn new(text: &str) -> Self {
        Self {
            key: Arc::new(hmac::Key::new(hmac::HMAC_SHA256, text.as_bytes())),
        }
    }

    fn prove(&self, message: &[u8]) -> String {
        let tag = hmac::sign(&self.key, message);
        tag.as_ref().iter().map(|b| format!("{b:02x}")).collect()
    }

    fn verify(&self, message: &[u8], proof: &[u8]) -> bool {
        from_hex(proof).is_some_and(|tag| hmac::verify(&self.key, message, &tag).is_ok())
    }

    /// Derives the key that authenticates a request's body from `proof`, the HMAC of its headers.
    fn body_key(&self, proof: &[u8]) -> hmac::Key {
        let key = hmac::sign(&self.key, &[BODY_CONTEXT, proof].concat());
        hmac::Key::new(hmac::HMAC_SHA256, key.as_ref())
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}

fn from_hex(text: &[u8]) -> Option<[u8; 32]> {
    let mut bytes = [0; 32];
    if text.len() != 64 {
        return None;
    }
    for (byte, pair) in bytes.iter_mut().zip(text.chunks_exact(2)) {
        let high = char::from(pair[0]).to_digit(16)?;
        let low = char::from(pair[1]).to_digit(16)?;
        *byte = u8::try_from(high << 4 | low).ok()?;
    }
    Some(bytes)
}

/// Builds a request's HMAC input from the gRPC method path and all `flotilla-` metadata except the
/// HMAC itself. Each part is length-prefixed.
fn message(path: &str, headers: &http::HeaderMap) -> Vec<u8> {
    let covered = headers.iter().filter_map(|(name, value)| {
        let name = name.as_str();
        (name.starts_with(SIGNED_PREFIX) && name != PROOF)
            .then(|| (name.as_bytes(), value.as_bytes()))
    });
    let mut covered: Vec<(&[u8], &[u8])> = covered.collect();
    covered.sort_unstable();
    let mut message = CONTEXT.to_vec();
    let parts = covered.into_iter().flat_map(|(name, value)| [name, value]);
    for part in std::iter::once(path.as_bytes()).chain(parts) {
        message.extend_from_slice(&(part.len() as u64).to_be_bytes());
        message.extend_from_slice(part);
    }
    message
}

fn header(text: &str) -> http::HeaderValue {
    http::HeaderValue::from_str(text).expect("digits and dashes are valid")
}

/// A client channel that signs every RPC with the cluster secret.
#[derive(Clone, Debug)]
pub struct Authenticated<S> {
    inner: S,
    caller: Arc<Caller>,
}

impl<S> Authenticated<S> {
    pub(crate) fn new(inner: S, secret: Secret) -> Self {
        Self {
            inner,
            caller: Arc::new(Caller::new(secret)),
        }
    }
}

/// Client-side signing state, shared by the clones of a channel.
#[derive(Debug)]
struct Caller {
    secret: Secret,
    /// Random id of this caller. The server keeps one anti-replay window per id.
    id: u128,
    next: AtomicU64,
    /// The authentication challenge from the server's last response, and its arrival time. Locked
    /// because concurrent RPCs update it.
    challenge: Mutex<Option<(u128, Instant)>>,
}

impl Caller {
    fn new(secret: Secret) -> Self {
        Self {
            secret,
            id: rand::random(),
            next: AtomicU64::new(1),
            challenge: Mutex::default(),
        }
    }

    fn challenge(&self) -> MutexGuard<'_, Option<(u128, Instant)>> {
        self.challenge
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn cached_challenge(&self) -> Option<u128> {
        let (challenge, received) = (*self.challenge())?;
        (received.elapsed() < CHALLENGE_TTL).then_some(challenge)
    }

    /// Caches and returns the server's authentication challenge, if the response headers contain
    /// one.
    fn update_challenge(&self, response: &http::HeaderMap) -> Option<u128> {
        let challenge = response.get(CHALLENGE).and_then(|text| text.to_str().ok());
        let challenge = challenge.and_then(|text| u128::from_str_radix(text, 16).ok());
        *self.challenge() = challenge.map(|challenge| (challenge, Instant::now()));
        challenge
    }

    fn sign(&self, request: http::Request<Body>, challenge: u128) -> http::Request<Body> {
        let (mut parts, body) = request.into_parts();
        let path = parts.uri.path();
        let call = CallId {
            challenge,
            caller: self.id,
            number: self.next.fetch_add(1, Ordering::Relaxed),
        };
        parts.headers.insert(CALL, header(&call.to_string()));
        let proof = self.secret.prove(&message(path, &parts.headers));
        let sealed = Sealed::new(body, self.secret.body_key(proof.as_bytes()));
        parts.headers.insert(PROOF, header(&proof));
        http::Request::from_parts(parts, Body::new(sealed))
    }
}

/// Builds an unsigned request that fetches the server's authentication challenge.
fn challenge_request(uri: http::Uri) -> http::Request<Body> {
    let mut challenge_request = http::Request::new(Body::empty());
    *challenge_request.method_mut() = http::Method::POST;
    *challenge_request.uri_mut() = uri;
    *challenge_request.version_mut() = http::Version::HTTP_2;
    let headers = challenge_request.headers_mut();
    let value = http::HeaderValue::from_static;
    headers.insert(http::header::CONTENT_TYPE, value("application/grpc"));
    headers.insert(http::header::TE, value("trailers"));
    headers.insert(CHALLENGE, value("?"));
    challenge_request
}

impl<S> Service<http::Request<Body>> for Authenticated<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Send,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<S::Response, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        // Use the instance that `poll_ready` prepared, and keep the clone for the next call.
        let next = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, next);
        let caller = Arc::clone(&self.caller);
        Box::pin(async move {
            let challenge = match caller.cached_challenge() {
                Some(challenge) => challenge,
                None => {
                    let response = inner.call(challenge_request(request.uri().clone())).await?;
                    let Some(challenge) = caller.update_challenge(response.headers()) else {
                        return Ok(missing_challenge(response.headers()).into_http());
                    };
                    poll_fn(|context| inner.poll_ready(context)).await?;
                    challenge
                }
            };
            let response = inner.call(caller.sign(request, challenge)).await;
            match &response {
                Ok(response) => _ = caller.update_challenge(response.headers()),
                Err(_) => *caller.challenge() = None,
            }
            response
        })
    }
}

/// Returns the error for a response without an authentication challenge. This also happens if the
/// peer does not implement the service.
fn missing_challenge(response: &http::HeaderMap) -> Status {
    Status::from_header_map(response)
        .filter(|status| status.code() == tonic::Code::Unimplemented)
        .unwrap_or_else(|| {
            Status::unavailable(
                "peer sent no authentication challenge: check its address and version",
            )
        })
}

/// Server-side authentication state, shared by all services of a node.
pub(crate) struct Guard {
    secret: Secret,
    /// The ids of accepted RPCs, for rejecting replays. Each RPC locks it briefly.
    replay_filter: Mutex<ReplayFilter>,
}

impl Guard {
    pub(crate) fn new(secret: Secret) -> Self {
        Self {
            secret,
            replay_filter: Mutex::new(ReplayFilter::new()),
        }
    }

    fn replay_filter(&self) -> MutexGuard<'_, ReplayFilter> {
        self.replay_filter
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Verifies the HMAC of a request's headers. Returns the key that authenticates its body.
    fn admit(&self, path: &str, headers: &http::HeaderMap) -> Result<hmac::Key, Status> {
        let wrong = || {
            Status::unauthenticated("wrong cluster secret: both nodes need the same cluster.secret")
        };
        let proof = headers.get(PROOF).map(http::HeaderValue::as_bytes);
        let (Some(proof), Some(call)) = (proof, headers.get(CALL)) else {
            return Err(Status::unauthenticated(
                "no proof of the cluster secret: is the caller a cluster node?",
            ));
        };
        let call: CallId = call
            .to_str()
            .ok()
            .and_then(|call| call.parse().ok())
            .ok_or_else(wrong)?;
        if call.challenge != self.replay_filter().challenge() {
            // Return a retryable error. The response carries this node's current authentication
            // challenge, which the caller needs to sign its retry.
            return Err(Status::unavailable(
                "stale challenge: the call was signed for another node or before a restart",
            ));
        }
        if !self.secret.verify(&message(path, headers), proof) {
            return Err(wrong());
        }
        if !self.replay_filter().accept(&call) {
            return Err(Status::unauthenticated("replayed call"));
        }
        Ok(self.secret.body_key(proof))
    }

    fn insert_challenge(&self, headers: &mut http::HeaderMap) {
        let challenge = self.replay_filter().challenge();
        headers.insert(CHALLENGE, header(&format!("{challenge:x}")));
    }
}

/// A service wrapper that rejects RPCs unless they are signed with the cluster secret.
#[derive(Clone)]
pub struct Guarded<S> {
    inner: S,
    guard: Arc<Guard>,
}

impl<S> Guarded<S> {
    pub(crate) fn new(inner: S, guard: Arc<Guard>) -> Self {
        Self { inner, guard }
    }
}

impl<S: NamedService> NamedService for Guarded<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<http::Request<Body>> for Guarded<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let request = match self.guard.admit(request.uri().path(), request.headers()) {
            Ok(body_key) => request.map(|body| Body::new(Opened::new(body, body_key))),
            Err(status) => {
                let mut refusal = status.into_http();
                self.guard.insert_challenge(refusal.headers_mut());
                return Box::pin(ready(Ok(refusal)));
            }
        };
        let (serving, guard) = (self.inner.call(request), Arc::clone(&self.guard));
        Box::pin(async move {
            let mut response = serving.await?;
            // Attach the authentication challenge to every response, so that the caller's cached
            // copy stays fresh.
            guard.insert_challenge(response.headers_mut());
            Ok(response)
        })
    }
}

#[cfg(test)]
mod tests;
