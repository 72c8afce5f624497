//! HTTP/1.1 on a [`Port`]: a connection ends when its client takes too long for a request's headers, has been
//! idle for long, or has to make room for another one.
//!
//! HTTP/2 is not spoken here: WebSockets, SDKs and LiveKit's own server do without.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::StatusCode;
use flotilla_net::tcp::stream::{Activity, Phase};
use flotilla_net::tcp::{Port, PortMetrics};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;
use tonic::codegen::Service as _;

use super::inflate::{Compression, Inflated};
use super::target::LongTarget;

/// How long a connection is kept for the client's next request. Longer than load balancers keep theirs
/// (60 s), so that none sends a request into a closing connection.
const IDLE_MAX: Duration = Duration::from_secs(120);
/// Longest headers of a request, as LiveKit has it: tokens and join requests travel in them.
const HEADERS_MAX: usize = 1024 * 1024;

/// Serves until the task is dropped. `headers_max` is how long a client may take for a request's headers.
pub async fn serve(mut port: Port, router: Router, headers_max: Duration) -> Infallible {
    loop {
        let stream = port.accept().await;
        let watched = (stream.activity().clone(), stream.metrics().clone());
        tokio::spawn(serve_one(
            Box::new(stream),
            watched,
            router.clone(),
            headers_max,
        ));
    }
}

/// A connection with or without TLS. It is boxed, so that the HTTP server is compiled once.
pub trait Io: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}

/// Serves one connection. Each request has the client's `IpAddr` among its extensions.
pub async fn serve_one(
    stream: Box<dyn Io>,
    (activity, metrics): (Arc<Activity>, Arc<PortMetrics>),
    router: Router,
    headers_max: Duration,
) {
    let compression = Compression::default();
    let stream = Inflated::new(LongTarget::new(stream), compression.clone());
    let of_requests = activity.clone();
    let service = service_fn(move |mut request: hyper::Request<Incoming>| {
        let (mut router, activity) = (router.clone(), of_requests.clone());
        request.extensions_mut().insert(compression.clone());
        request.extensions_mut().insert(activity.client.ip());
        async move {
            activity.enter(Phase::Request);
            let response = router.call(request).await;
            // A WebSocket keeps its place for as long as it is open.
            let is_upgrade = matches!(&response, Ok(response)
                if response.status() == StatusCode::SWITCHING_PROTOCOLS);
            if !is_upgrade {
                activity.enter(Phase::Idle);
            }
            response
        }
    });
    let connection = http1::Builder::new()
        .max_buf_size(HEADERS_MAX)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    let reason = tokio::select! {
        ended = connection => match ended {
            Err(error) if error.is_parse_too_large() => "headers_too_large",
            // Other errors are the client's too: it is gone, or sends no HTTP.
            _ => return,
        },
        reason = overdue(&activity, headers_max) => reason,
    };
    let closed = &metrics.closed;
    closed.with_label_values(&[reason]).inc();
}

/// Returns when the client has taken too long for its next request, with the reason for the metrics.
async fn overdue(activity: &Arc<Activity>, headers_max: Duration) -> &'static str {
    loop {
        let (since, phase) = (activity.last(), activity.phase());
        let due = match phase {
            Phase::Headers => since + headers_max,
            Phase::Idle => since + IDLE_MAX,
            // Looked at again: it takes longer than its request at most by this.
            Phase::Request => Instant::now() + headers_max,
        };
        if due <= Instant::now() {
            return match phase {
                Phase::Headers => "headers_too_slow",
                Phase::Request | Phase::Idle => "idle",
            };
        }
        // A phase may begin meanwhile that ends earlier.
        let soon = Instant::now() + headers_max;
        tokio::time::sleep_until(due.min(soon)).await;
    }
}

#[cfg(test)]
mod tests;
