//! Sends one webhook event as an HTTP POST. Redirects are not followed, and forbidden IP addresses
//! are blocked.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use anyhow::Context as _;
use axum::body::Body;
use flotilla_config::Webhooks;
use flotilla_control::webhooks::is_temporary;
use flotilla_model::id::UnixMillis;
use flotilla_model::webhook::{QueuedEvent, Receiver};
use flotilla_signal::api::webhook;
use futures_util::future::BoxFuture;
use http::{Request, Uri, header, response};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;
use tracing::warn;

use crate::clock::wall_clock_ms;
use crate::session::Sessions;

/// Timeout for one delivery attempt, as in LiveKit.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for draining a response body, which is read only to keep the connection reusable.
const BODY_TIMEOUT: Duration = Duration::from_millis(200);
const BODY_BYTES_MAX: usize = 64 * 1024;
/// Idle timeout of pooled connections. Common servers close idle connections after 5 s, so this is
/// shorter.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum age of a webhook event in milliseconds. Older events are dropped.
const AGE_MS_MAX: u64 = 24 * 3600 * 1000;
/// Maximum concurrent requests to per-room webhook URLs, so that they cannot exhaust file
/// descriptors.
const ROOM_POSTS_MAX: usize = 128;

type HttpClient = Client<HttpsConnector<HttpConnector<Resolver>>, Body>;

/// Sends webhook events as HTTP POST requests.
pub struct Poster {
    sessions: Arc<Sessions>,
    resolver: Resolver,
    /// Concurrency limits for per-room webhook URLs: one for healthy receivers and one for failing
    /// receivers.
    room_posts: [Semaphore; 2],
    /// The HTTP client. Creating it loads the system's root certificates, so creation waits until
    /// first use.
    client: OnceLock<HttpClient>,
}

impl Poster {
    /// Creates the webhook sender. `own` lists the node's public addresses.
    #[must_use]
    pub fn new(sessions: Arc<Sessions>, config: &Webhooks, own: &[IpAddr]) -> Arc<Self> {
        let resolver = Resolver {
            config: Arc::new(config.clone()),
            own: own.into(),
        };
        Arc::new(Self {
            sessions,
            resolver,
            room_posts: [ROOM_POSTS_MAX; 2].map(Semaphore::new),
            client: OnceLock::new(),
        })
    }

    /// Limits concurrent requests to per-room webhook URLs by acquiring a permit. URLs from the
    /// node's configuration need no permit.
    pub(super) async fn acquire_permit(
        &self,
        receiver: &Receiver,
        is_failing: bool,
    ) -> Option<SemaphorePermit<'_>> {
        if self
            .resolver
            .config
            .all
            .iter()
            .any(|one| one.receiver == *receiver)
        {
            return None;
        }
        self.room_posts[usize::from(is_failing)]
            .acquire()
            .await
            .ok()
    }

    /// Posts an event. Returns `Ok` if no retry is needed, because the event was delivered or
    /// dropped. `Err` holds the minimum delay before a retry.
    pub(super) async fn post(
        &self,
        receiver: &Receiver,
        event: &QueuedEvent,
    ) -> Result<(), Duration> {
        let (outcome, why, result) = if event.at.after(AGE_MS_MAX) < self.sessions.group.time() {
            ("expired", "it is a day old".to_owned(), Ok(()))
        } else {
            match self.attempt(receiver, event).await {
                Ok(answer) if answer.status.is_success() => ("delivered", String::new(), Ok(())),
                Ok(answer) if is_temporary(answer.status.as_u16()) => {
                    let seconds = answer
                        .headers
                        .get(header::RETRY_AFTER)
                        .and_then(|value| value.to_str().ok()?.parse().ok());
                    (
                        "failed",
                        answer.status.to_string(),
                        Err(Duration::from_secs(seconds.unwrap_or(0))),
                    )
                }
                Ok(answer) => ("refused", answer.status.to_string(), Ok(())),
                Err(error) => ("failed", format!("{error:#}"), Err(Duration::ZERO)),
            }
        };
        self.sessions
            .metrics
            .services
            .webhook_posts
            .with_label_values(&[outcome])
            .inc();
        if !why.is_empty() {
            // Log only the host: a URL's path and query often contain secrets.
            let url = receiver.url.parse::<Uri>().unwrap_or_default();
            warn!(host = url.host(), room = %event.room, why, is_retried = result.is_err(), "a webhook was not delivered");
        }
        result
    }

    async fn attempt(
        &self,
        receiver: &Receiver,
        event: &QueuedEvent,
    ) -> anyhow::Result<response::Parts> {
        let (settings, config) = (&self.resolver.config, &self.sessions.config);
        let url: Uri = receiver.url.parse()?;
        // IP literals bypass the resolver, so check them here.
        if let Some(ip) = Webhooks::literal_address(&url) {
            self.resolver.check(ip)?;
        }
        let keys = [&*receiver.api_key, &settings.api_key]
            .into_iter()
            .chain(config.keys.first().map(|(key, _)| key));
        let key = keys
            .into_iter()
            .find(|key| !key.is_empty())
            .unwrap_or_default();
        let body = webhook::body(event, config).context("the event cannot be read")?;
        let token = webhook::authorization(&body, key, config, UnixMillis(wall_clock_ms()));
        let request = Request::post(url)
            .header(header::CONTENT_TYPE, webhook::CONTENT_TYPE)
            .header(header::USER_AGENT, "LiveKit")
            .header(
                header::AUTHORIZATION,
                token
                    .ok()
                    .with_context(|| format!("this node has no API key {key:?}"))?,
            )
            .body(body.into())?;
        let answer = timeout(
            ATTEMPT_TIMEOUT,
            self.client
                .get_or_init(|| client(self.resolver.clone()))
                .request(request),
        )
        .await;
        let (answer, body) = answer.ok().context("no answer within 10 s")??.into_parts();
        let _ = timeout(
            BODY_TIMEOUT,
            axum::body::to_bytes(Body::new(body), BODY_BYTES_MAX),
        )
        .await;
        Ok(answer)
    }
}

fn client(resolver: Resolver) -> HttpClient {
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let tls = rustls::ClientConfig::builder_with_provider(
        rustls::crypto::aws_lc_rs::default_provider().into(),
    )
    .with_safe_default_protocol_versions()
    .expect("the provider has the default versions")
    .with_root_certificates(roots)
    .with_no_client_auth();
    let mut tcp = HttpConnector::new_with_resolver(resolver);
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(ATTEMPT_TIMEOUT));
    let connector = HttpsConnectorBuilder::new()
        .with_tls_config(tls)
        .https_or_http()
        .enable_http1()
        .wrap_connector(tcp);
    Client::builder(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(IDLE_TIMEOUT)
        .build(connector)
}

/// DNS resolver that filters out forbidden addresses.
#[derive(Clone)]
struct Resolver {
    config: Arc<Webhooks>,
    own: Arc<[IpAddr]>,
}

impl Resolver {
    fn check(&self, ip: IpAddr) -> io::Result<()> {
        self.config.check(ip, &self.own).map_err(io::Error::other)
    }
}

impl tower_service::Service<Name> for Resolver {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let resolver = self.clone();
        Box::pin(async move {
            let found = tokio::net::lookup_host((name.as_str(), 0)).await?;
            let (permitted, refused): (Vec<_>, Vec<_>) =
                found.partition(|one| resolver.check(one.ip()).is_ok());
            if let ([], [first, ..]) = (&permitted[..], &refused[..]) {
                resolver.check(first.ip())?;
            }
            Ok(permitted.into_iter())
        })
    }
}
