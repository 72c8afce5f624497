//! The HTTP client under `object_store`. It obeys the address rules of webhooks, and follows no redirect.

use std::error::Error;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fmt, io};

use http::{Method, StatusCode, header};
use http_body_util::{BodyExt as _, Limited};
use hyper_util::client::legacy;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody,
    HttpResponse, HttpService,
};
use tokio::time::timeout;

use crate::connector::{AddressPolicy, Connector, Proxies};

/// Longest wait for a response's head. A request's body adds a second for each [`BYTES_PER_SECOND`].
const TIMEOUT: Duration = Duration::from_secs(10);
const BYTES_PER_SECOND: usize = 50_000;
/// The same for the request that joins an upload's parts, which can take minutes.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(300);
/// Longest silence within a response's body. S3 sends white space while it joins the parts.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Longest time for a whole response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3600);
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

    /// Describes why the machine's cloud role has given no credentials. Its service may return, whatever it answers.
    fn of_role(&self) -> Self {
        let cause = self.text.replace("the store", "its service");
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
    /// Whether it asks for the credentials of a cloud role.
    is_for_role: bool,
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
            is_for_role: false,
        }
    }

    /// Returns the client for the service that gives the machine's cloud role its credentials.
    pub(super) fn for_role(&self) -> Self {
        Self {
            is_for_role: true,
            ..self.clone()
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
        let is_batch = has_parameter(&request, "comp=batch");
        let is_completion = has_parameter(&request, "comp=blocklist")
            || request.method() == Method::POST && has_parameter(&request, "uploadId=");
        let time = if is_completion {
            COMPLETION_TIMEOUT
        } else {
            TIMEOUT
                + Duration::from_secs((request.body().content_length() / BYTES_PER_SECOND) as u64)
        };
        let (head, body) = within(time, pool.request(request))
            .await?
            .map_err(|error| Failure::unreachable(&error))?
            .into_parts();
        let mut frames = Limited::new(body, RESPONSE_BYTES_MAX);
        let mut body = Vec::new();
        while let Some(frame) = within(SILENCE_MAX, frames.frame()).await? {
            let frame = frame.map_err(|error| Failure::unreachable(&*error))?;
            body.extend_from_slice(&frame.into_data().unwrap_or_default());
        }
        // Azure answers a deletion with 202, and puts its real status into the body.
        let status = if is_batch { inner_status(&body) } else { None };
        match status.unwrap_or(head.status) {
            status if status.is_success() => Ok(HttpResponse::from_parts(head, body.into())),
            status => Err(Failure::refused(status, &body)),
        }
    }
}

async fn within<T>(time: Duration, step: impl Future<Output = T>) -> Result<T, Failure> {
    timeout(time, step)
        .await
        .map_err(|elapsed| Failure::unreachable(&elapsed))
}

/// Whether a parameter of the request's query begins with `text`.
pub(super) fn has_parameter(request: &HttpRequest, text: &str) -> bool {
    let query = request.uri().query().unwrap_or_default();
    query.split('&').any(|one| one.starts_with(text))
}

/// Returns the status of the first response in the body of a batch.
fn inner_status(body: &[u8]) -> Option<StatusCode> {
    let (_, rest) = str::from_utf8(body).ok()?.split_once("\nHTTP/1.1 ")?;
    rest.get(..3)?.parse().ok()
}

#[tonic::async_trait]
impl HttpService for Client {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let result = within(RESPONSE_TIMEOUT, self.send(request)).await.flatten();
        result.map_err(|failure| {
            failed(if self.is_for_role {
                failure.of_role()
            } else {
                failure
            })
        })
    }
}

pub(super) fn failed(error: impl Error + Send + Sync + 'static) -> HttpError {
    HttpError::new(HttpErrorKind::Unknown, error)
}

impl HttpConnector for Client {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}
