//! The HTTP client for webhooks. It accepts the responses that Go's `net/http` in LiveKit accepts.
//!
//! It speaks only HTTP/1.1. The admin and cluster ports speak only HTTP/2, so no URL or redirect
//! can call them.

use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use axum::body::Body;
use bytes::Bytes;
use flotilla_signal::api::webhook::CONTENT_TYPE;
use http::{Request, Uri, header, response};
use hyper_util::client::legacy::{self, Client};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use tokio::time::timeout;
use url::{Position, Url};

use crate::connector::Proxies;
use crate::connector::{AddressPolicy, Connector};

/// Maximum length of a redirect chain, as in Go.
const REQUESTS_MAX: usize = 10;
const HEADERS_MAX: usize = 1000;
/// Timeout for draining a response body, which is read only to keep the connection reusable.
const BODY_TIMEOUT: Duration = Duration::from_millis(200);
const BODY_BYTES_MAX: usize = 64 * 1024;
/// Idle timeout of pooled connections. Common servers close idle connections after 5 s, so this is
/// shorter.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);

pub(super) struct HttpClient {
    /// For the host in the webhook's URL.
    direct: Client<Connector, Body>,
    /// For the hosts that a redirect names. The operator has not chosen these.
    redirected: Client<Connector, Body>,
    proxies: Arc<Proxies>,
}

pub(super) enum PostError {
    /// The receiver has not seen the event.
    NotSent(anyhow::Error),
    /// The receiver may have seen the event, but sent no valid final response.
    NoResponse(anyhow::Error),
}

impl HttpClient {
    /// Creates a client. `redirected` applies once a redirect has left the first host.
    pub(super) fn new(direct: AddressPolicy, redirected: AddressPolicy) -> Self {
        let proxies = Arc::new(Proxies::new(|name| std::env::var(name).ok()));
        let client = |policy| {
            Client::builder(TokioExecutor::new())
                .pool_timer(TokioTimer::new())
                .pool_idle_timeout(IDLE_TIMEOUT)
                // Some receivers look up `Authorization` case-sensitively.
                .http1_title_case_headers(true)
                .http1_allow_obsolete_multiline_headers_in_responses(true)
                .http1_allow_spaces_after_header_name_in_responses(true)
                .http1_ignore_invalid_headers_in_responses(true)
                .http1_max_headers(HEADERS_MAX)
                .build(Connector::new(policy, proxies.clone()))
        };
        Self {
            direct: client(direct),
            redirected: client(redirected),
            proxies: proxies.clone(),
        }
    }

    /// Posts `body`, and returns the head of the last response. Follows only the redirects that
    /// keep the method and the body (RFC 9110 §15.4), because a GET would not deliver the event.
    pub(super) async fn post(
        &self,
        url: &str,
        token: &str,
        body: Bytes,
    ) -> Result<response::Parts, PostError> {
        let mut url = Url::parse(url).map_err(|error| PostError::NotSent(error.into()))?;
        let domain = |url: &Url| format!(".{}", url.host_str().unwrap_or_default());
        let first_domain = domain(&url);
        let mut token = Some(token);
        let mut client = &self.direct;
        for hop in 0..REQUESTS_MAX {
            let sent = self.send(client, &url, token, body.clone()).await;
            let response = sent.map_err(|error| {
                if hop == 0 && error.downcast_ref().is_none_or(legacy::Error::is_connect) {
                    PostError::NotSent(error)
                } else if hop > 0 {
                    PostError::NoResponse(error.context(format!(
                        "redirected to {}",
                        url.origin().ascii_serialization()
                    )))
                } else {
                    PostError::NoResponse(error)
                }
            })?;
            let location = response.headers.get(header::LOCATION);
            let next = location.and_then(|to| url.join(str::from_utf8(to.as_bytes()).ok()?).ok());
            let (307 | 308, Some(next)) = (response.status.as_u16(), next) else {
                return Ok(response);
            };
            if url.scheme() == "https" && next.scheme() != "https" {
                let error = anyhow!("refused a redirect from https to {}", next.scheme());
                return Err(PostError::NoResponse(error));
            }
            url = next;
            if domain(&url) != first_domain {
                client = &self.redirected;
            }
            // Only the first host and its subdomains get the signature.
            if !domain(&url).ends_with(&first_domain) {
                token = None;
            }
        }
        Err(PostError::NoResponse(anyhow!("too many redirects")))
    }

    async fn send(
        &self,
        client: &Client<Connector, Body>,
        url: &Url,
        token: Option<&str>,
        body: Bytes,
    ) -> anyhow::Result<response::Parts> {
        // The signature occupies `Authorization`, so credentials in the URL are not sent.
        let target = &url[Position::BeforeHost..Position::AfterQuery];
        let uri: Uri = format!("{}://{target}", url.scheme()).parse()?;
        let mut request = Request::post(&uri)
            .header(header::USER_AGENT, "LiveKit")
            .header(header::CONTENT_TYPE, CONTENT_TYPE);
        if let Some(token) = token {
            request = request.header(header::AUTHORIZATION, token);
        }
        if url.scheme() == "http"
            && let Some(proxy) = self.proxies.select(&uri)
            && let Some(credentials) = &proxy.authorization
        {
            request = request.header(header::PROXY_AUTHORIZATION, credentials);
        }
        let request = request.body(Body::from(body))?;
        let (response, body) = client.request(request).await?.into_parts();
        let drain = axum::body::to_bytes(Body::new(body), BODY_BYTES_MAX);
        let _ = timeout(BODY_TIMEOUT, drain).await;
        Ok(response)
    }
}
