//! The HTTP client under `object_store`. It obeys the address rules of webhooks, and follows no redirect.

use std::error::Error;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fmt, io};

use http::{StatusCode, header};
use http_body_util::{BodyExt as _, Limited};
use hyper_util::client::legacy;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody,
    HttpResponse, HttpService,
};

use crate::connector::{AddressPolicy, Connector, Proxies};

/// Timeout for a request without a body. A body adds a second for each [`BYTES_PER_SECOND`].
const TIMEOUT: Duration = Duration::from_secs(10);
const BYTES_PER_SECOND: usize = 50_000;
const RESPONSE_BYTES_MAX: usize = 32 << 20;
/// Common servers close an idle connection after 5 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);

/// Why a request has failed. The text has no credentials, and of the response only its error code.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{text}")]
pub(super) struct Failure {
    text: String,
    pub(super) status: Option<StatusCode>,
    /// Whether a repetition would fail too.
    pub(super) is_permanent: bool,
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error| (*error).source())
}

impl Failure {
    pub(super) fn of(error: &object_store::Error) -> Self {
        causes(error)
            .find_map(|cause| cause.downcast_ref().cloned())
            .unwrap_or_else(|| Self {
                text: "the store's response is not valid".to_owned(),
                status: None,
                is_permanent: false,
            })
    }

    /// Whether the store may refuse only this kind of request.
    pub(super) fn is_rule(&self) -> bool {
        self.status
            .is_some_and(|status| matches!(status.as_u16(), 403 | 405 | 501))
    }

    /// Describes why the machine's cloud role has given no credentials. Its service may return.
    pub(super) fn of_role(error: &object_store::Error) -> Self {
        let cause = Self::of(error).text.replace("the store", "its service");
        Self {
            text: format!("cannot get the machine's cloud role: {cause}"),
            status: None,
            is_permanent: false,
        }
    }

    fn unreachable(error: &(dyn Error + 'static)) -> Self {
        Self {
            text: format!(
                "cannot reach the store: {}",
                causes(error).last().unwrap_or(error)
            ),
            status: None,
            // The address rules refuse with `PermissionDenied` and no OS error code. The same error from the OS, as
            // for a firewall, may be temporary.
            is_permanent: causes(error)
                .filter_map(|cause| cause.downcast_ref::<io::Error>())
                .any(|cause| {
                    cause.kind() == io::ErrorKind::PermissionDenied
                        && cause.raw_os_error().is_none()
                }),
        }
    }

    fn refused(status: StatusCode, body: &[u8]) -> Self {
        let body = String::from_utf8_lossy(body);
        let code: String = body
            .split_once("<Code>")
            .unwrap_or_default()
            .1
            .chars()
            .take_while(char::is_ascii_alphanumeric)
            .take(64)
            .collect();
        let advice = match status.as_u16() {
            401 | 403 => "; check the credentials and their permissions",
            300..=404 => "; check the bucket, region, endpoint and credentials",
            _ => "",
        };
        Self {
            text: format!(
                "the store answers {}{advice}",
                format!("{status} {code}").trim_end()
            ),
            status: Some(status),
            is_permanent: status == StatusCode::NOT_IMPLEMENTED
                || code.starts_with("BlobImmutable")
                || !matches!(status.as_u16(), 408 | 409 | 429 | 500..) && code != "RequestTimeout",
        }
    }
}

/// One connection pool for all stores. Cheap to clone.
#[derive(Clone)]
pub(super) struct Client {
    policy: AddressPolicy,
    /// Created on first use, because it loads the system's root certificates.
    pool: Arc<OnceLock<Pool>>,
}

type Pool = (legacy::Client<Connector, HttpRequestBody>, Arc<Proxies>);

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Client")
    }
}

impl Client {
    pub(super) fn new(policy: AddressPolicy) -> Self {
        Self {
            policy,
            pool: Arc::default(),
        }
    }

    async fn send(&self, mut request: HttpRequest) -> Result<HttpResponse, Failure> {
        let (pool, proxies) = self.pool.get_or_init(|| {
            let proxies = Arc::new(Proxies::new(|name| std::env::var(name).ok()));
            let connector = Connector::new(self.policy.clone(), proxies.clone());
            (
                legacy::Client::builder(TokioExecutor::new())
                    .pool_timer(TokioTimer::new())
                    .pool_idle_timeout(IDLE_TIMEOUT)
                    .build(connector),
                proxies,
            )
        });
        // HTTPS has the proxy's credentials in its `CONNECT` request. Inside the tunnel, this header would reveal
        // them to the store.
        if request.uri().scheme_str() == Some("http")
            && let Some(credentials) = proxies
                .select(request.uri())
                .and_then(|proxy| proxy.authorization.clone())
        {
            request
                .headers_mut()
                .insert(header::PROXY_AUTHORIZATION, credentials);
        }
        let (head, body) = pool
            .request(request)
            .await
            .map_err(|error| Failure::unreachable(&error))?
            .into_parts();
        let body = Limited::new(body, RESPONSE_BYTES_MAX)
            .collect()
            .await
            .map_err(|error| Failure::unreachable(&*error))?
            .to_bytes();
        if !head.status.is_success() {
            return Err(Failure::refused(head.status, &body));
        }
        Ok(HttpResponse::from_parts(head, body.into()))
    }
}

#[tonic::async_trait]
impl HttpService for Client {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let time = TIMEOUT
            + Duration::from_secs((request.body().content_length() / BYTES_PER_SECOND) as u64);
        let result = tokio::time::timeout(time, self.send(request)).await;
        result
            .unwrap_or_else(|elapsed| Err(Failure::unreachable(&elapsed)))
            .map_err(|failure| HttpError::new(HttpErrorKind::Unknown, failure))
    }
}

impl HttpConnector for Client {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}
