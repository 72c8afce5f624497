//! Proofs of calls: each is good for one node, one body and one time, and bodies arrive as they were sent.

use std::pin::Pin;

use bytes::{Bytes, BytesMut};
use http_body::Body as _;

use super::*;

const PATH: &str = "/flotilla.raft.v1.Consensus/Vote";

/// Answers with the body of the request, or with the status that reading it gave.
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
                Ok(bytes) => http::Response::new(of(bytes)),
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

fn of(bytes: impl Into<Bytes>) -> Body {
    Body::new(Once(Some(bytes.into())))
}

fn request(body: impl Into<Bytes>) -> http::Request<Body> {
    let request = http::Request::post(PATH).header("flotilla-to", "2");
    request.body(of(body)).expect("valid")
}

fn node(secret: &str) -> Guarded<Echo> {
    Guarded::new(Echo, Arc::new(Guard::new(Secret::new(secret))))
}

async fn call<S>(service: &mut S, request: http::Request<Body>) -> Result<Bytes, Status>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
{
    let Ok(answer) = service.call(request).await;
    match Status::from_header_map(answer.headers()) {
        Some(status) => Err(status),
        None => read(answer.into_body()).await,
    }
}

/// A call as it can be read on its way.
struct Recorded {
    head: http::request::Parts,
    body: Bytes,
}

impl Recorded {
    /// The call that a node of the cluster makes at `node`.
    async fn at(node: &Guarded<Echo>, body: &'static str) -> Self {
        let challenge = node.guard.calls().challenge();
        let caller = Caller::new(Secret::new("secret"));
        let signed = caller.sign(request(body), challenge);
        let (head, body) = signed.into_parts();
        let body = read(body).await.expect("readable");
        Self { head, body }
    }

    fn again(&self) -> http::Request<Body> {
        http::Request::from_parts(self.head.clone(), of(self.body.clone()))
    }
}

#[tokio::test]
async fn calls_arrive_as_they_were_made() {
    let mut channel = Authenticated::new(node("secret"), Secret::new("secret"));
    let long = vec![7; 1_000_000];
    for body in [&b""[..], b"ballot", &long] {
        let answer = call(&mut channel, request(body.to_vec())).await;
        assert!(answer.expect("served") == body);
    }
}

#[tokio::test]
async fn a_call_is_taken_once() {
    let mut node = node("secret");
    let recorded = Recorded::at(&node, "ballot").await;
    let answer = call(&mut node, recorded.again()).await;
    assert_eq!(answer.expect("served"), "ballot");
    let refused = call(&mut node, recorded.again()).await.expect_err("again");
    assert_eq!(refused.message(), "this call has been made before");
}

#[tokio::test]
async fn a_call_is_for_one_node() {
    let (one, mut other) = (node("secret"), node("secret"));
    let recorded = Recorded::at(&one, "ballot").await;
    let refused = call(&mut other, recorded.again()).await.expect_err("other");
    assert!(refused.message().contains("another node"), "{refused}");

    // With the other node's challenge, the proof does not fit.
    let mut forged = recorded.again();
    let own = forged.headers()[CALL].to_str().expect("text").to_owned();
    let (_, rest) = own.split_once('-').expect("three parts");
    let challenge = other.guard.calls().challenge();
    let call_header = header(&format!("{challenge:x}-{rest}"));
    forged.headers_mut().insert(CALL, call_header);
    let refused = call(&mut other, forged).await.expect_err("forged");
    assert!(
        refused.message().contains("wrong cluster secret"),
        "{refused}"
    );
}

#[tokio::test]
async fn a_call_has_one_method_receiver_and_body() {
    let mut node = node("secret");
    for change in 0..5 {
        let recorded = Recorded::at(&node, "ballot").await;
        let mut changed = recorded.again();
        match change {
            0 => *changed.uri_mut() = http::Uri::from_static("/flotilla.raft.v1.Consensus/Append"),
            1 => {
                changed.headers_mut().insert("flotilla-to", header("3"));
            }
            2 => {
                let mut body = recorded.body.to_vec();
                body[5] ^= 1;
                *changed.body_mut() = of(body);
            }
            3 => *changed.body_mut() = of(recorded.body.slice(..recorded.body.len() - 20)),
            _ => {
                let other = Recorded::at(&node, "letter").await;
                *changed.body_mut() = of(other.body);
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
async fn a_wrong_secret_is_named() {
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
async fn a_caller_follows_a_node_that_starts_anew() {
    let mut channel = Authenticated::new(node("secret"), Secret::new("secret"));
    assert!(call(&mut channel, request("ballot")).await.is_ok());
    channel.inner = node("secret");
    // The caller has heard the node a moment ago, and does not ask.
    let refused = call(&mut channel, request("ballot"))
        .await
        .expect_err("once");
    assert_eq!(refused.code(), tonic::Code::Unavailable);
    assert!(call(&mut channel, request("ballot")).await.is_ok());
}

#[tokio::test]
async fn caller_sends_no_request_to_a_peer_without_a_challenge() {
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
async fn proof_that_covers_only_the_path_is_refused() {
    let proof = Secret::new("secret").prove(format!("flotilla cluster call 1\n{PATH}").as_bytes());
    let mut request = request("ballot");
    request.headers_mut().insert(PROOF, header(&proof));
    let error = call(&mut node("secret"), request)
        .await
        .expect_err("refused");
    assert_eq!(error.code(), tonic::Code::Unauthenticated);
}

#[test]
fn malformed_proofs_are_refused() {
    let secret = Secret::new("s");
    let long = "0".repeat(66);
    let wrong = "g".repeat(64);
    for proof in ["", "00", long.as_str(), wrong.as_str(), "ü"] {
        assert!(!secret.verify(b"message", proof.as_bytes()), "{proof}");
    }
}

#[test]
fn debug_hides_the_secret() {
    assert_eq!(format!("{:?}", Secret::new("hush")), "Secret(…)");
}
