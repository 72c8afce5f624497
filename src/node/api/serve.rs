//! Serves HTTP/1.1 on a [`Port`]. A connection closes on a header timeout, an idle timeout or
//! eviction.
//!
//! HTTP/2 is not supported: WebSockets and the SDKs do not need it.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::StatusCode;
use axum::response::Response;
use flotilla_net::tcp::stream::{Activity, Phase};
use flotilla_net::tcp::{Port, PortMetrics};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;
use tonic::codegen::Service as _;

use super::deflate::{Deflated, Negotiated};
use super::forwarder::Forwarded;
use super::inflate::{Compression, Inflated};
use super::target::{LenientHead, normalize};

/// Idle timeout of a keep-alive connection. Load balancers usually time out after 60 s, so they
/// close first. Otherwise they could send a request just as this node closes the connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum header size, as in LiveKit. Headers carry tokens and join requests.
const HEADERS_MAX: usize = 1024 * 1024;
/// Maximum number of headers. Go has no limit, and hyper's default is 100.
const HEADER_COUNT_MAX: usize = 500;

/// Serves HTTP on `port` until the task is dropped. A request's headers must arrive within
/// `header_timeout`.
pub async fn serve(mut port: Port, router: Router, header_timeout: Duration) -> Infallible {
    loop {
        let stream = port.accept().await;
        let watched = (stream.activity().clone(), stream.metrics().clone());
        tokio::spawn(serve_one(
            Box::new(stream),
            watched,
            router.clone(),
            header_timeout,
        ));
    }
}

/// A connection with or without TLS. It is boxed, so that the HTTP server is compiled once.
pub trait Io: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}

/// Serves one connection. Each request has the client's `IpAddr` and the connection's [`Activity`] among its extensions.
pub async fn serve_one(
    stream: Box<dyn Io>,
    (activity, metrics): (Arc<Activity>, Arc<PortMetrics>),
    router: Router,
    header_timeout: Duration,
) {
    let of_requests = activity.clone();
    let negotiated = Negotiated::default();
    let stream = Box::new(Deflated::new(stream, negotiated.clone()));
    let connection = serve_http(stream, move |mut request| {
        let mut router = router.clone();
        let negotiated = negotiated.clone();
        let activity = of_requests.clone();
        request.extensions_mut().insert(activity.client.ip());
        request.extensions_mut().insert(activity.clone());
        async move {
            activity.enter(Phase::Request);
            let response = router.call(request).await;
            // Detect WebSocket upgrades, because an open WebSocket must never be evicted as an idle
            // connection.
            let is_upgrade = matches!(&response, Ok(response)
                if response.status() == StatusCode::SWITCHING_PROTOCOLS);
            if is_upgrade {
                // Every WebSocket needs a valid token.
                activity.permit.mark_authenticated();
            } else {
                activity.enter(Phase::Idle);
            }
            response.inspect(|response| negotiated.observe(response))
        }
    });
    let reason = tokio::select! {
        ended = connection => match ended {
            Err(error) if error.is_parse_too_large() => "headers_too_large",
            // Any other error means that the client disconnected or sent invalid HTTP.
            _ => return,
        },
        reason = wait_for_timeout(&activity, header_timeout) => reason,
    };
    let closed = &metrics.closed;
    closed.with_label_values(&[reason]).inc();
}

/// Takes the connection of a request with a valid token out of its address's limit.
pub(super) fn mark_authenticated(request: &http::request::Parts) {
    if let Some(activity) = request.extensions.get::<Arc<Activity>>() {
        activity.permit.mark_authenticated();
    }
}

/// Serves a connection that another node forwards. That node enforces the limits and timeouts.
pub(super) async fn serve_forwarded(stream: Box<dyn Io>, router: Router) {
    let connection = serve_http(stream, move |mut request| {
        request.extensions_mut().insert(Forwarded);
        router.clone().call(request)
    });
    // An error means that the other node has closed the connection.
    let _ = connection.await;
}

async fn serve_http<F>(
    stream: Box<dyn Io>,
    respond: impl Fn(hyper::Request<Incoming>) -> F + Send + 'static,
) -> hyper::Result<()>
where
    F: Future<Output = Result<Response, Infallible>> + Send,
{
    let compression = Compression::default();
    let mut stream = LenientHead::new(stream);
    // `echo … | nc` closes its half before the answer. Any other request must end with its client.
    let Ok(is_probe) = stream.is_probe().await else {
        return Ok(());
    };
    let stream = Inflated::new(stream, compression.clone());
    let service = service_fn(move |mut request: hyper::Request<Incoming>| {
        normalize(&mut request);
        request.extensions_mut().insert(compression.clone());
        respond(request)
    });
    http1::Builder::new()
        .max_buf_size(HEADERS_MAX)
        .max_headers(HEADER_COUNT_MAX)
        .half_close(is_probe)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades()
        .await
}

/// Resolves when the connection's header or idle timeout expires. Returns the metric label of that
/// timeout.
async fn wait_for_timeout(activity: &Arc<Activity>, header_timeout: Duration) -> &'static str {
    loop {
        let since = activity.last();
        let phase = activity.phase();
        let due = match phase {
            Phase::Headers => since + header_timeout,
            Phase::Idle => since + IDLE_TIMEOUT,
            // Neither the header timeout nor the idle timeout applies while a request is being
            // handled, so check again later.
            Phase::Request => Instant::now() + header_timeout,
        };
        if due <= Instant::now() {
            return match phase {
                Phase::Headers => "headers_too_slow",
                Phase::Request | Phase::Idle => "idle",
            };
        }
        // Wake up early: the connection may meanwhile enter a phase with a shorter timeout.
        let soon = Instant::now() + header_timeout;
        tokio::time::sleep_until(due.min(soon)).await;
    }
}

#[cfg(test)]
mod tests;
