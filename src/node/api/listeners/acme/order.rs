//! Orders one certificate from an ACME authority (RFC 8555), with the challenge `tls-alpn-01` (RFC 8737).

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use flotilla_config::{AcmeConfig, ConfigError, files};
use futures_util::future::BoxFuture;
use http::{Request, Response, header};
use http_body_util::Limited;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use instant_acme::{
    Account, AuthorizationStatus, Authorizations, BodyWrapper, BytesResponse, ChallengeType, Error,
    HttpClient, Identifier, NewAccount, NewOrder, OrderStatus, Problem, RetryPolicy,
};
use serde::{Deserialize, Serialize};

use super::Issued;
use crate::api::header_text;
use crate::api::listeners::tls::TlsIdentity;
use crate::connector::{AddressPolicy, Connector, Proxies};
use crate::mesh::proto::ChallengesRequest;
use crate::tls::Trust;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// The log keeps a failure's text.
const FAILURE_CHARS_MAX: usize = 500;
const POLLING: RetryPolicy = RetryPolicy::new()
    .backoff(1.4)
    .timeout(Duration::from_secs(75));
/// The pauses before further attempts to fetch a certificate. Without it, its key and one of few issuances are lost.
const FETCH_PAUSES: [Duration; 3] = [
    Duration::from_secs(2),
    Duration::from_secs(8),
    Duration::from_secs(30),
];

/// The kind of a failure, for the metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Cause {
    Unreachable,
    RateLimited,
    Challenge,
    /// The authority no longer knows the account, so the next order makes another.
    Account,
    Refused,
    Cluster,
}

impl Cause {
    pub(super) const ALL: [Self; 6] = [
        Self::Unreachable,
        Self::RateLimited,
        Self::Challenge,
        Self::Account,
        Self::Refused,
        Self::Cluster,
    ];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Unreachable => "unreachable",
            Self::RateLimited => "rate_limited",
            Self::Challenge => "challenge",
            Self::Account => "account",
            Self::Refused => "refused",
            Self::Cluster => "cluster",
        }
    }
}

/// Why an order has failed.
pub(super) struct Failure(pub(super) Cause, pub(super) String);

fn short(text: impl std::fmt::Display) -> String {
    let text = text.to_string();
    let letters = text
        .chars()
        .map(|letter| if letter.is_control() { ' ' } else { letter });
    letters.take(FAILURE_CHARS_MAX).collect()
}

fn of_challenge(problem: &Problem) -> Failure {
    let text = format!(
        "the authority has not validated the name, which must lead to port 443 of the nodes ({})",
        short(problem)
    );
    Failure(Cause::Challenge, text)
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let Error::Api(problem) = &error else {
            let error = anyhow::Error::from(error);
            let text = format!(
                "the authority of tls.acme.directory_url gives no valid answer, or tls.acme.ca_file lacks its root ({})",
                short(error.root_cause())
            );
            return Self(Cause::Unreachable, text);
        };
        let cause = match problem
            .r#type
            .as_deref()
            .and_then(|name| name.rsplit(':').next())
        {
            Some("rateLimited") => Cause::RateLimited,
            Some("accountDoesNotExist") => Cause::Account,
            Some("connection" | "dns" | "tls" | "incorrectResponse") => {
                return of_challenge(problem);
            }
            _ => Cause::Refused,
        };
        Self(cause, format!("the authority refuses ({})", short(problem)))
    }
}

pub(super) fn trust(config: &AcmeConfig) -> Result<Trust, ConfigError> {
    let roots = config
        .ca_file
        .as_deref()
        .map(files::certificates)
        .transpose()?;
    Ok(roots.map_or(Trust::System, Trust::Roots))
}

/// `instant_acme` does not pass on the `Retry-After` of a refusal, so this client notes the longest one.
/// An answer without one counts as no time.
struct Http {
    client: Client<Connector, BodyWrapper<Bytes>>,
    retry_after: Arc<Mutex<Option<Duration>>>,
}

impl HttpClient for Http {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        let response = tokio::time::timeout(REQUEST_TIMEOUT, self.client.request(request));
        let retry_after = self.retry_after.clone();
        Box::pin(async move {
            let response = response.await.map_err(|error| Error::Other(error.into()))?;
            let response = response.map_err(|error| Error::Other(error.into()))?;
            let mut longest = retry_after.lock().unwrap_or_else(PoisonError::into_inner);
            *longest = longest.max(Some(delay_of(&response).unwrap_or_default()));
            Ok(response
                .map(|body| Limited::new(body, RESPONSE_BYTES_MAX))
                .into())
        })
    }
}

fn delay_of<B>(response: &Response<B>) -> Option<Duration> {
    let text = header_text(response.headers(), header::RETRY_AFTER)?.trim();
    let until = || {
        httpdate::parse_http_date(text)
            .ok()?
            .duration_since(SystemTime::now())
            .ok()
    };
    text.parse().ok().map(Duration::from_secs).or_else(until)
}

/// The authority, for the time of one order.
pub(super) struct Authority<'a> {
    config: &'a AcmeConfig,
    retry_after: Arc<Mutex<Option<Duration>>>,
    may_have_issued: AtomicBool,
}

impl<'a> Authority<'a> {
    pub(super) fn new(config: &'a AcmeConfig) -> Self {
        Self {
            config,
            retry_after: Arc::default(),
            may_have_issued: AtomicBool::new(false),
        }
    }

    pub(super) fn has_answered(&self) -> bool {
        self.retry_after_ms().is_some()
    }

    /// Whether the order has got so far that it may count toward the authority's limit on certificates.
    pub(super) fn may_have_issued(&self) -> bool {
        self.may_have_issued.load(Ordering::Relaxed)
    }

    /// Returns the longest pause that the authority has asked for.
    pub(super) fn retry_after_ms(&self) -> Option<u64> {
        let delay = *self
            .retry_after
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        delay.map(|delay| delay.as_millis().try_into().unwrap_or(u64::MAX))
    }

    /// Opens the account of `credentials`. Without any, it creates one, and fills them in.
    pub(super) async fn account(
        &self,
        credentials: &mut Option<String>,
    ) -> Result<Account, Failure> {
        let trust = trust(self.config).map_err(|error| Failure(Cause::Cluster, short(error)))?;
        let proxies = Arc::new(Proxies::new(|name| std::env::var(name).ok()));
        let connector =
            Connector::trusting(trust, AddressPolicy::new(Default::default(), &[]), proxies);
        let builder = Account::builder_with_http(Box::new(Http {
            client: Client::builder(TokioExecutor::new()).build(connector),
            retry_after: self.retry_after.clone(),
        }));
        if let Some(known) = credentials
            .as_deref()
            .and_then(|json| serde_json::from_str(json).ok())
        {
            return Ok(builder.from_credentials(known).await?);
        }
        let new = NewAccount {
            contact: &[],
            terms_of_service_agreed: true,
            only_return_existing: false,
        };
        let (account, created) = builder
            .create(&new, self.config.directory_url.clone(), None)
            .await?;
        *credentials = serde_json::to_string(&created).ok();
        Ok(account)
    }

    /// Orders the certificate. The validation begins once `share` has given the nodes the challenges.
    pub(super) async fn order<F: Future<Output = Result<(), Failure>>>(
        &self,
        account: &Account,
        share: impl FnOnce(ChallengesRequest) -> F,
    ) -> Result<Issued, Failure> {
        let names = Vec::from_iter(self.config.domains.iter().cloned().map(Identifier::Dns));
        let mut order = account.new_order(&NewOrder::new(&names)).await?;
        let mut request = ChallengesRequest::default();
        let mut all = order.authorizations();
        while let Some(mut one) = all.next().await.transpose()? {
            if one.status == AuthorizationStatus::Pending {
                let lacking = || {
                    Failure(
                        Cause::Refused,
                        "the authority does not offer the challenge tls-alpn-01".to_owned(),
                    )
                };
                let challenge = one
                    .challenge(ChallengeType::TlsAlpn01)
                    .ok_or_else(lacking)?;
                let digest =
                    Bytes::copy_from_slice(challenge.key_authorization().digest().as_ref());
                request
                    .digests
                    .insert(challenge.identifier().to_string(), digest);
            }
        }
        share(request).await?;
        let mut all = order.authorizations();
        while let Some(mut one) = all.next().await.transpose()? {
            if one.status == AuthorizationStatus::Pending
                && let Some(mut challenge) = one.challenge(ChallengeType::TlsAlpn01)
            {
                challenge.set_ready().await?;
            }
        }
        match order.poll_ready(&POLLING).await {
            Ok(OrderStatus::Ready) => {}
            Ok(_) => {
                return Err(failed_challenge(order.authorizations())
                    .await
                    .unwrap_or(Failure(Cause::Refused, "the order is invalid".to_owned())));
            }
            Err(error @ Error::Api(_)) => {
                return Err(failed_challenge(order.authorizations())
                    .await
                    .unwrap_or(error.into()));
            }
            Err(error) => return Err(error.into()),
        }
        self.may_have_issued.store(true, Ordering::Relaxed);
        let key = order.finalize().await.inspect_err(|error| {
            self.may_have_issued
                .store(!is_refusal(error), Ordering::Relaxed);
        })?;
        let mut pauses = FETCH_PAUSES.into_iter();
        let chain = loop {
            match (order.poll_certificate(&POLLING).await, pauses.next()) {
                (Err(error), Some(pause)) if !is_refusal(&error) => {
                    let asked = Duration::from_millis(self.retry_after_ms().unwrap_or(0));
                    tokio::time::sleep(pause.max(asked)).await;
                }
                (chain, _) => break chain?,
            }
        };
        let validity = TlsIdentity::from_pem(&chain, &key)
            .and_then(|identity| identity.validity_for(&self.config.domains));
        let unusable = |error| {
            Failure(
                Cause::Refused,
                short(format!(
                    "the authority's certificate cannot be used: {error:#}"
                )),
            )
        };
        Ok(Issued {
            validity: validity.map_err(unusable)?,
            chain,
            key,
        })
    }
}

fn is_refusal(error: &Error) -> bool {
    matches!(error, Error::Api(problem) if problem.status.is_none_or(|status| status < 500))
}

async fn failed_challenge(mut all: Authorizations<'_>) -> Option<Failure> {
    loop {
        let mut one = all.next().await?.ok()?;
        let challenges = &one.refresh().await.ok()?.challenges;
        if let Some(problem) = challenges
            .iter()
            .find_map(|challenge| challenge.error.as_ref())
        {
            return Some(of_challenge(problem));
        }
    }
}
