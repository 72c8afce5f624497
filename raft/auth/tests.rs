//! Tests RPC authentication against replay, tampering and wrong secrets.

use std::pin::Pin;

use bytes::{Bytes, BytesMut};
use http_body::Body as _;

use super::*;

const PATH: &str = "/flotilla.raft.v1.Consensus/Vote";

/// A service that echoes the request body, or returns the error from reading it.
#[derive(Clone)]
struct Echo;

impl Service<http::Request<Body>> for Echo {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(async move {
            Ok(match read(request.into_body()).await {
                Ok(bytes) => http::Response::new(body_from(bytes)),
                Err(status) => status.into_http(),
            })
        })
    }
}

async fn read(body: Body) -> Result<Bytes, Status> {
    let (mut body, mut all) = (body, BytesMut::new());
    while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
        all.extend_from_slice(&frame?.into_data().unwrap_or_default());
    }
    Ok(all.freeze())
}

struct Once(Option<Bytes>);

impl http_body::Body for Once {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.0.take().map(|data| Ok(http_body::Frame::data(data))))
    }
}

fn body_from(bytes: impl Into<Bytes>) -> Body {
    Body::new(Once(Some(bytes.into())))
}

fn request(body: impl Into<Bytes>) -> http::Request<Body> {
    let request = http::Request::post(PATH).header("flotilla-to", "2");
    request.body(body_from(body)).expect("valid")
}

fn node(secret: &str) -> Guarded<Echo> {
    Guarded::new(Echo, Arc::new(Guard::new(Secret::new(secret))))
}

async fn call<S>(service: &mut S, request: http::Request<Body>) -> Result<Bytes, Status>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
{
    let Ok(response) = service.call(request).await;
    match Status::from_header_map(response.headers()) {
        Some(status) => Err(status),
        None => read(response.into_body()).await,
    }
}

/// A signed RPC as captured on the network.
struct Recorded {
    head: http::request::Parts,
    body: Bytes,
}

impl Recorded {
    /// Signs a valid RPC to `node` and captures it.
    async fn capture(node: &Guarded<Echo>, body: &'static str) -> Self {
        let challenge = node.guard.replay_filter().challenge();
        let caller = Caller::new(Secret::new("secret"));
        let signed = caller.sign(request(body), challenge);
        let (head, body) = signed.into_parts();
        let body = read(body).await.expect("readable");
        Self { head, body }
    }

    fn replay(&self) -> http::Request<Body> {
        http::Request::from_parts(self.head.clone(), body_from(self.body.clone()))
    }
}

#[tokio::test]
async fn signed_rpc_body_reaches_the_service_unchanged() {
    let mut channel = Authenticated::new(node("secret"), Secret::new("secret"));
    let long = vec![7; 1_000_000];
    for body in [&b""[..], b"ballot", &long] {
        let response = call(&mut channel, request(body.to_vec())).await;
        assert!(response.expect("served") == body);
    }
}

#[tokio::test]
async fn replayed_rpc_is_rejected() {
    let mut node = node("secret");
    let recorded = Recorded::capture(&node, "ballot").await;
    let response = call(&mut node, recorded.replay()).await;
    assert_eq!(response.expect("served"), "ballot");
    let refused = call(&mut node, recorded.replay()).await.expect_err("again");
    assert_eq!(refused.message(), "replayed call");
}

#[tokio::test]
async fn rpc_signed_for_another_node_is_rejected() {
    let (one, mut other) = (node("secret"), node("secret"));
    let recorded = Recorded::capture(&one, "ballot").await;
    let refused = call(&mut other, recorded.replay())
        .await
        .expect_err("other");
    assert!(refused.message().contains("another node"), "{refused}");

    // Insert the second node's authentication challenge into the captured RPC. The HMAC must then
    // fail to verify.
    let mut forged = recorded.replay();
    let own = forged.headers()[CALL].to_str().expect("text").to_owned();
    let (_, rest) = own.split_once('-').expect("three parts");
    let challenge = other.guard.replay_filter().challenge();
    let call_header = header(&format!("{challenge:x}-{rest}"));
    forged.headers_mut().insert(CALL, call_header);
    let refused = call(&mut other, forged).await.expect_err("forged");
    assert!(
        refused.message().contains("wrong cluster secret"),
        "{refused}"
    );
}

#[tokio::test]
async fn rpc_with_a_tampered_method_destination_or_body_is_rejected() {
    let mut node = node("secret");
    for change in 0..5 {
        let recorded = Recorded::capture(&node, "ballot").await;
        let mut changed = recorded.replay();
        match change {
            0 => *changed.uri_mut() = http::Uri::from_static("/flotilla.raft.v1.Consensus/Append"),
            1 => {
                changed.headers_mut().insert("flotilla-to", header("3"));
            }
            2 => {
                let mut body = recorded.body.to_vec();
                body[5] ^= 1;
                *changed.body_mut() = body_from(body);
            }
            3 => *changed.body_mut() = body_from(recorded.body.slice(..recorded.body.len() - 20)),
            _ => {
                let other = Recorded::capture(&node, "letter").await;
                *changed.body_mut() = body_from(other.body);
            }
        }
        let refused = call(&mut node, changed).await.expect_err("changed");
        assert_eq!(
            refused.code(),
            tonic::Code::Unauthenticated,
            "change {change}"
        );
    }
}

#[tokio::test]
async fn wrong_secret_is_reported_as_unauthenticated() {
    let mut channel = Authenticated::new(node("correct horse"), Secret::new("battery staple"));
    let refused = call(&mut channel, request("ballot"))
        .await
        .expect_err("wrong");
    assert_eq!(refused.code(), tonic::Code::Unauthenticated);
    assert!(
        refused.message().contains("wrong cluster secret"),
        "{refused}"
    );
}

#[tokio::test]
async fn client_refreshes_its_authentication_challenge_after_a_server_restart() {
    let mut channel = Authenticated::new(node("secret"), Secret::new("secret"));
    assert!(call(&mut channel, request("ballot")).await.is_ok());
    channel.inner = node("secret");
    // The first RPC after the server's restart fails, because it is signed with the old
    // authentication challenge.
    let refused = call(&mut channel, request("ballot"))
        .await
        .expect_err("once");
    assert_eq!(refused.code(), tonic::Code::Unavailable);
    assert!(call(&mut channel, request("ballot")).await.is_ok());
}

#[tokio::test]
async fn rpc_fails_if_the_peer_returns_no_authentication_challenge() {
    let mut channel = Authenticated::new(Echo, Secret::new("secret"));
    let error = call(&mut channel, request("ballot"))
        .await
        .expect_err("no fallback");
    assert!(
        error.message().contains("no authentication challenge"),
        "{error}"
    );
}

#[tokio::test]
async fn cluster_rpc_is_rejected_if_its_hmac_signs_only_the_grpc_method_name() {
    let proof = Secret::new("secret").prove(format!("flotilla cluster call 1\n{PATH}").as_bytes());
    let mut request = request("ballot");
    request.headers_mut().insert(PROOF, header(&proof));
    let error = call(&mut node("secret"), request)
        .await
        .expect_err("refused");
    assert_eq!(error.code(), tonic::Code::Unauthenticated);
}

#[test]
fn malformed_hmac_is_rejected() {
    let secret = Secret::new("s");
    let long = "0".repeat(66);
    let wrong = "g".repeat(64);
    for proof in ["", "00", long.as_str(), wrong.as_str(), "ü"] {
        assert!(!secret.verify(b"message", proof.as_bytes()), "{proof}");
    }
}

#[test]
fn debug_output_omits_the_cluster_secret() {
    assert_eq!(format!("{:?}", Secret::new("hush")), "Secret(…)");
}
