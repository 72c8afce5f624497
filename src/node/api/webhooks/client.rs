//! The HTTP client for webhooks. It behaves like Go's `net/http`, which LiveKit uses.
//!
//! It speaks only HTTP/1.1. The admin and cluster ports speak only HTTP/2, so no URL or redirect
//! can call them.

use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use axum::body::Body;
use bytes::Bytes;
use flotilla_signal::api::webhook::CONTENT_TYPE;
use http::{Method, Request, Uri, header, response};
use hyper_util::client::legacy::{self, Client};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use tokio::time::timeout;
use url::{Position, Url};

use super::connect::{AddressPolicy, Connector};
use super::proxy::Proxies;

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
    client: Client<Connector, Body>,
    proxies: Arc<Proxies>,
}

pub(super) enum PostError {
    /// The receiver has not seen the event.
    NotSent(anyhow::Error),
    /// The receiver may have seen the event, but sent no valid final response.
    NoResponse(anyhow::Error),
}

impl HttpClient {
    pub(super) fn new(policy: AddressPolicy) -> Self {
        let proxies = Arc::new(Proxies::new(|name| std::env::var(name).ok()));
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            // Some receivers look up `Authorization` case-sensitively.
            .http1_title_case_headers(true)
            .http1_allow_obsolete_multiline_headers_in_responses(true)
            .http1_allow_spaces_after_header_name_in_responses(true)
            .http1_ignore_invalid_headers_in_responses(true)
            .http1_max_headers(HEADERS_MAX)
            .build(Connector::new(policy, proxies.clone()));
        Self { client, proxies }
    }

    /// Posts `body`, follows redirects (RFC 9110 §15.4), and returns the head of the last response.
    pub(super) async fn post(
        &self,
        url: &str,
        token: &str,
        body: Bytes,
    ) -> Result<response::Parts, PostError> {
        let mut url = Url::parse(url).map_err(|error| PostError::NotSent(error.into()))?;
        let domain = |url: &Url| format!(".{}", url.host_str().unwrap_or_default());
        let (first_domain, mut token, mut body) = (domain(&url), Some(token), Some(body));
        for hop in 0..REQUESTS_MAX {
            let response = self
                .send(&url, token, body.clone())
                .await
                .map_err(|error| {
                    if hop == 0 && error.downcast_ref().is_none_or(legacy::Error::is_connect) {
                        PostError::NotSent(error)
                    } else {
                        PostError::NoResponse(error)
                    }
                })?;
            let location = response.headers.get(header::LOCATION);
            let next = location.and_then(|to| url.join(str::from_utf8(to.as_bytes()).ok()?).ok());
            match (response.status.as_u16(), next) {
                (301..=303, Some(next)) => (url, body) = (next, None),
                (307 | 308, Some(next)) => url = next,
                _ => return Ok(response),
            }
            // Only the first host and its subdomains get the signature.
            token = token.filter(|_| domain(&url).ends_with(&first_domain));
        }
        Err(PostError::NoResponse(anyhow!("too many redirects")))
    }

    /// Sends a POST, or a GET if there is no body.
    async fn send(
        &self,
        url: &Url,
        token: Option<&str>,
        body: Option<Bytes>,
    ) -> anyhow::Result<response::Parts> {
        // The signature occupies `Authorization`, so credentials in the URL are not sent.
        let target = &url[Position::BeforeHost..Position::AfterQuery];
        let uri: Uri = format!("{}://{target}", url.scheme()).parse()?;
        let mut request = Request::get(&uri).header(header::USER_AGENT, "LiveKit");
        if body.is_some() {
            request = request
                .method(Method::POST)
                .header(header::CONTENT_TYPE, CONTENT_TYPE);
        }
        if let Some(token) = token {
            request = request.header(header::AUTHORIZATION, token);
        }
        if url.scheme() == "http"
            && let Some(proxy) = self.proxies.select(&uri)
            && let Some(credentials) = &proxy.authorization
        {
            request = request.header(header::PROXY_AUTHORIZATION, credentials);
        }
        let request = request.body(Body::from(body.unwrap_or_default()))?;
        let (response, body) = self.client.request(request).await?.into_parts();
        let drain = axum::body::to_bytes(Body::new(body), BODY_BYTES_MAX);
        let _ = timeout(BODY_TIMEOUT, drain).await;
        Ok(response)
    }
}
