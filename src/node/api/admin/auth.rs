//! Bearer token authentication for admin RPCs.

use std::collections::{HashMap, VecDeque};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use flotilla_model::id::EntryId;
use flotilla_model::rate::RateLimiter;
use flotilla_net::tcp::limiter::host_of;
use flotilla_net::tcp::stream::Caller;
use flotilla_raft::Group;
use sha2::{Digest as _, Sha256};
use tonic::metadata::MetadataMap;
use tonic::service::Interceptor;
use tonic::{Request, Status};
use tracing::warn;

use super::access::Access;
use super::{AdminAccess, TokenFile};
use crate::telemetry::Counters;

/// A host may try one wrong token in this time, after a burst of [`GUESSES_MAX`].
const GUESS_INTERVAL: Duration = Duration::from_secs(2);
const GUESSES_MAX: u32 = 10;
/// Maximum number of hosts with their own limit. All further ones share one.
const HOSTS_MAX: usize = 1024;
const OTHER_HOSTS: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

const WRONG: &str = "this is not the node's admin token";
/// The beginning of each named token.
pub const NAMED_PREFIX: &str = "flotilla_admin_";

/// The wrong tokens of one host.
struct Guesses {
    limiter: RateLimiter,
    /// Their digests. A repetition is free, so a script with an old token blocks no operator on its host.
    recent: VecDeque<[u8; 32]>,
}

/// Checks `authorization: Bearer <token>`. Compares digests in constant time, so timing reveals
/// neither the token nor its length. Clones share their limits.
#[derive(Clone)]
pub(super) struct TokenInterceptor {
    token: Option<[u8; 32]>,
    /// A generated token, and its file.
    generated: Option<(String, TokenFile)>,
    guesses: Arc<Mutex<HashMap<IpAddr, Guesses>>>,
    refused: Counters,
    /// Has the named tokens. `None` while the node starts.
    group: Option<Group>,
}

impl TokenInterceptor {
    /// Creates the interceptor. Without a token, it accepts every RPC.
    pub(super) fn new(access: &AdminAccess, refused: Counters) -> Self {
        Self {
            token: access.token.as_deref().map(digest),
            generated: access.token.clone().zip(access.token_file.clone()),
            guesses: Arc::default(),
            refused,
            group: None,
        }
    }

    /// Also accepts the named tokens in the state of `group`.
    pub(super) fn with_named(self, group: Group) -> Self {
        let group = Some(group);
        Self { group, ..self }
    }

    /// Such a token is too long to guess, so no limit applies to it.
    fn named(&self, given: Option<&str>) -> Option<Access> {
        let state = self.group.as_ref()?.state();
        state
            .admin_token(hash_of(given?))
            .cloned()
            .map(Access::Named)
    }

    fn check(&self, now: Instant, caller: IpAddr, given: Option<&str>) -> Result<(), Status> {
        let Some(expected) = &self.token else {
            // A deleted token must not gain the rights of a caller without any.
            return match given {
                Some(given) if given.starts_with(NAMED_PREFIX) => {
                    Err(Status::unauthenticated(WRONG))
                }
                _ => Ok(()),
            };
        };
        let given = digest(given.ok_or_else(|| {
            Status::unauthenticated(
                "admin token required: send it as metadata `authorization: Bearer <token>`",
            )
        })?);
        let is_right = verify_slices_are_equal(&given, expected).is_ok();
        // A generated token is too long to guess, and the limit would let any local user block the operator.
        if is_right && self.generated.is_some() {
            return Ok(());
        }
        let mut all = self.guesses.lock().unwrap_or_else(PoisonError::into_inner);
        if all.len() >= HOSTS_MAX {
            all.retain(|_, guesses| !guesses.limiter.is_idle(now));
        }
        let host = Some(host_of(caller))
            .filter(|host| all.len() < HOSTS_MAX || all.contains_key(host))
            .unwrap_or(OTHER_HOSTS);
        // The right token waits too. Otherwise the answer would still tell it from a wrong one.
        if (all.get(&host)).is_some_and(|guesses| guesses.limiter.blocked_until(now).is_some()) {
            self.refused.with_label_values(&["too_many"]).inc();
            return Err(Status::resource_exhausted(
                "too many wrong admin tokens came from this address; try again in 2 s",
            ));
        }
        if is_right {
            return Ok(());
        }
        self.refused.with_label_values(&["wrong_token"]).inc();
        let guesses = all.entry(host).or_insert_with(|| Guesses {
            limiter: RateLimiter::new(GUESS_INTERVAL * (GUESSES_MAX - 1)),
            recent: VecDeque::new(),
        });
        if !guesses.recent.contains(&given) {
            warn!(%caller, "an admin call has a wrong token");
            guesses.limiter.take(now, GUESS_INTERVAL);
            guesses.recent.push_front(given);
            guesses.recent.truncate(GUESSES_MAX as usize);
        }
        Err(Status::unauthenticated(WRONG))
    }
}

impl Interceptor for TokenInterceptor {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let given = bearer(request.metadata());
        if self.group.is_none() && given.is_some_and(|given| given.starts_with(NAMED_PREFIX)) {
            return Err(super::Starting(crate::api::health::STARTING.to_owned()).into());
        }
        let named = self.named(given);
        let caller = Caller::of(request.extensions()).map_or(OTHER_HOSTS, |one| one.address().ip());
        if named.is_none()
            && let Err(mut refusal) = self.check(Instant::now(), caller, bearer(request.metadata()))
        {
            if let Some((token, file)) = &self.generated {
                file.add_to(&mut refusal, token, request.metadata());
            }
            return Err(refusal);
        }
        admit(&request);
        request
            .extensions_mut()
            .insert(named.unwrap_or(Access::Root));
        Ok(request)
    }
}

/// Marks the caller's connection as authenticated, so that the connection limiter does not evict
/// it.
fn admit(request: &Request<()>) {
    if let Some(caller) = Caller::of(request.extensions()) {
        caller.admit();
    }
}

fn digest(token: &str) -> [u8; 32] {
    Sha256::digest(token.as_bytes()).into()
}

/// Returns the id under which the catalog has a named token.
pub(super) fn hash_of(token: &str) -> EntryId {
    EntryId(digest(token).map(|byte| format!("{byte:02x}")).concat())
}

fn bearer(metadata: &MetadataMap) -> Option<&str> {
    let value = metadata.get("authorization")?.to_str().ok()?;
    let (scheme, token) = value.split_once(' ')?;
    scheme
        .eq_ignore_ascii_case("bearer")
        .then_some(token.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interceptor(token: Option<&str>) -> TokenInterceptor {
        let metrics = crate::telemetry::Metrics::new(flotilla_model::id::NodeId(1))
            .expect("the names are valid");
        let access = AdminAccess {
            token: token.map(str::to_owned),
            ..AdminAccess::default()
        };
        TokenInterceptor::new(&access, metrics.services.admin_refused.clone())
    }

    #[test]
    fn host_that_guesses_is_slowed_down_and_no_other() {
        let auth = interceptor(Some("right"));
        let start = Instant::now();
        let check = |ms, host: u8, token: &str| {
            let now = start + Duration::from_millis(ms);
            auth.check(now, [192, 0, 2, host].into(), Some(token))
                .map_err(|status| status.code())
        };
        let wrong = Err(tonic::Code::Unauthenticated);
        assert!((0..100).all(|ms| check(ms, 1, "old") == wrong));
        assert_eq!(check(100, 1, "right"), Ok(()));
        let answered = (0..9999).filter(|ms| check(*ms, 2, &ms.to_string()) == wrong);
        assert_eq!(answered.count(), 14);
        assert_eq!(check(9999, 2, "right"), Err(tonic::Code::ResourceExhausted));
        assert_eq!(check(9999, 1, "right"), Ok(()));
        assert_eq!(check(12_000, 2, "right"), Ok(()));
        assert_eq!(auth.refused.with_label_values(&["wrong_token"]).get(), 114);
    }

    #[test]
    fn guesses_never_block_a_generated_token() {
        let mut auth = interceptor(Some("right"));
        let file = TokenFile {
            path: "admin.token".into(),
            address: ([127, 0, 0, 1], 7891).into(),
        };
        auth.generated = Some(("right".to_owned(), file));
        let check =
            |token: &str| auth.check(Instant::now(), Ipv4Addr::LOCALHOST.into(), Some(token));
        assert!((0..100).all(|guess| check(&guess.to_string()).is_err()));
        assert!(check("right").is_ok());
    }

    fn call(auth: Option<&str>, header: Option<&str>) -> Result<(), String> {
        let mut request = Request::new(());
        if let Some(header) = header {
            let value = header.parse().expect("is a header's value");
            request.metadata_mut().insert("authorization", value);
        }
        let passed = interceptor(auth).call(request);
        passed
            .map(drop)
            .map_err(|status| status.message().to_owned())
    }

    #[test]
    fn interceptor_accepts_only_the_configured_bearer_token() {
        assert_eq!(call(None, None), Ok(()));
        assert_eq!(call(Some("right"), Some("Bearer right")), Ok(()));
        assert_eq!(call(Some("right"), Some("bearer  right")), Ok(()));
        for header in [
            "Bearer wrong",
            "Bearer",
            "Bearer ",
            "Basic right",
            "right",
            "",
        ] {
            assert!(call(Some("right"), Some(header)).is_err(), "{header}");
        }
        let missing = call(Some("right"), None).expect_err("is refused");
        assert!(missing.contains("authorization: Bearer"));
    }
}
