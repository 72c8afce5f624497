//! Signs one webhook event, posts it, and reports the outcome.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::Duration;

use anyhow::Context as _;
use flotilla_config::Webhooks;
use flotilla_control::webhooks::Outcome;
use flotilla_model::id::{ProjectId, UnixMillis};
use flotilla_model::webhook::{QueuedEvent, Receiver};
use flotilla_signal::api::webhook;
use http::{Uri, header, response};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tracing::warn;

use super::client::{HttpClient, PostError};
use crate::clock::wall_clock_ms;
use crate::connector::AddressPolicy;
use crate::session::Sessions;

/// Age in milliseconds after which a failed event is no longer retried.
const AGE_MS_MAX: u64 = 24 * 3600 * 1000;
/// Maximum concurrent requests to all per-room webhook URLs, so that they cannot exhaust file
/// descriptors.
const ROOM_POSTS_MAX: usize = 128;
/// How many of those one project may use, unless it is the default one.
const PROJECT_POSTS_MAX: usize = ROOM_POSTS_MAX / 4;

/// Sends webhook events as HTTP POST requests.
pub struct Poster {
    sessions: Arc<Sessions>,
    config: Webhooks,
    /// For `webhook.urls`.
    configured: Profile,
    /// For per-room URLs, which tokens can set.
    per_room: Profile,
    /// For all URLs of a project that may reach no private address.
    confined: Profile,
    /// Concurrency limits for per-room webhook URLs: one for healthy receivers and one for failing
    /// receivers.
    room_posts: [Semaphore; 2],
    /// Each project's part of those, while it has a post.
    project_posts: Mutex<HashMap<(ProjectId, bool), Weak<Semaphore>>>,
}

/// The limits and the connection pool for one kind of receiver.
struct Profile {
    policy: AddressPolicy,
    /// The policy after a redirect.
    redirected: AddressPolicy,
    /// Timeout for one attempt, including redirects.
    timeout: Duration,
    /// Maximum concurrent requests to one receiver.
    posts_max: usize,
    /// Created on first use, because it loads the system's root certificates.
    client: OnceLock<HttpClient>,
}

impl Poster {
    /// Creates the webhook sender. `own` lists the node's public addresses.
    #[must_use]
    pub fn new(sessions: Arc<Sessions>, config: &Webhooks, own: &[IpAddr]) -> Arc<Self> {
        let profile = |config: Webhooks, timeout_s, posts_max| Profile {
            redirected: AddressPolicy::new(config.for_rooms(), own),
            policy: AddressPolicy::new(config, own),
            timeout: Duration::from_secs(timeout_s),
            posts_max,
            client: OnceLock::new(),
        };
        Arc::new(Self {
            sessions,
            config: config.clone(),
            // LiveKit 1.13.5 has neither limit, so both are generous.
            configured: profile(config.clone(), 120, 512),
            per_room: profile(config.for_rooms(), 40, 16),
            confined: profile(config.for_projects(), 40, 16),
            project_posts: Mutex::default(),
            room_posts: [ROOM_POSTS_MAX; 2].map(Semaphore::new),
        })
    }

    /// Returns the maximum number of concurrent requests to a receiver.
    pub(super) fn posts_max(&self, receiver: &Receiver) -> usize {
        self.profile(receiver).posts_max
    }

    /// Posts an event. Returns the outcome, and the HTTP status or the error as text.
    pub(crate) async fn post(
        &self,
        receiver: &Receiver,
        event: &QueuedEvent,
        is_failing: bool,
    ) -> (Outcome, String) {
        let _of_project = match receiver.project.clone() {
            Some(project) => self
                .posts_of((project, is_failing))
                .acquire_owned()
                .await
                .ok(),
            None => None,
        };
        let _permit = if self.is_configured(receiver) {
            None
        } else {
            self.room_posts[usize::from(is_failing)]
                .acquire()
                .await
                .ok()
        };
        let Some(body) = webhook::body(event, &self.sessions.config) else {
            return (Outcome::Refused, "the event cannot be read".to_owned());
        };
        let (outcome, why) = match self.attempt(receiver, body).await {
            Ok(response) => {
                let retry_after = response.headers.get(header::RETRY_AFTER);
                let seconds = retry_after.and_then(|value| value.to_str().ok()?.parse().ok());
                let retry_after = Duration::from_secs(seconds.unwrap_or(0));
                let outcome = Outcome::of_status(response.status.as_u16(), retry_after);
                let location = if response.status.is_redirection() {
                    response.headers.get(http::header::LOCATION)
                } else {
                    None
                };
                let to = location.and_then(|to| to.to_str().ok()?.split(['?', '#']).next());
                (
                    outcome,
                    to.map_or_else(
                        || response.status.to_string(),
                        |to| format!("{} to {to}", response.status),
                    ),
                )
            }
            Err(PostError::NotSent(error)) => (Outcome::Unreachable, format!("{error:#}")),
            Err(PostError::NoResponse(error)) => (Outcome::NO_RESPONSE, format!("{error:#}")),
        };
        if outcome != Outcome::Delivered
            && event.at.after(AGE_MS_MAX) < self.sessions.group.log_time()
        {
            return (Outcome::Refused, format!("older than a day: {why}"));
        }
        (outcome, why)
    }

    /// Counts a post, and logs it unless the event was delivered. `after_refusal` says what becomes
    /// of a refused event.
    pub(super) fn report(
        &self,
        receiver: &Receiver,
        event: &QueuedEvent,
        outcome: Outcome,
        why: &str,
        after_refusal: &str,
    ) {
        let metrics = &self.sessions.metrics.services;
        let posts = &metrics.webhook_posts;
        let status = if outcome == Outcome::Delivered {
            "success"
        } else {
            "failure"
        };
        metrics.webhook_dispatches.add(&[status, ""], 1);
        if outcome == Outcome::Delivered {
            posts.with_label_values(&["delivered"]).inc();
            return;
        }
        // Log only the host: a URL's path and query often contain secrets.
        let url = receiver.url.parse::<Uri>().unwrap_or_default();
        let host = url.host();
        let room = &event.room;
        let (event, id) = webhook::name_and_id(event).unwrap_or_default();
        if outcome == Outcome::Refused {
            posts.with_label_values(&["refused"]).inc();
            warn!(host, %room, event, id, why, "webhook refused; {after_refusal}");
        } else {
            posts.with_label_values(&["failed"]).inc();
            warn!(host, %room, event, id, why, "webhook failed and will be retried");
        }
    }

    fn posts_of(&self, key: (ProjectId, bool)) -> Arc<Semaphore> {
        let mut all = self
            .project_posts
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        all.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let posts = Arc::new(Semaphore::new(PROJECT_POSTS_MAX));
            all.retain(|_, one| one.strong_count() > 0);
            all.insert(key, Arc::downgrade(&posts));
            posts
        })
    }

    fn is_configured(&self, receiver: &Receiver) -> bool {
        self.sessions.group.state().outbox.is_configured(receiver)
    }

    fn profile(&self, receiver: &Receiver) -> &Profile {
        if self.is_configured(receiver) {
            &self.configured
        } else if self
            .sessions
            .group
            .state()
            .is_confined(&receiver.project.clone().unwrap_or_default())
        {
            &self.confined
        } else {
            &self.per_room
        }
    }

    async fn attempt(
        &self,
        receiver: &Receiver,
        body: Vec<u8>,
    ) -> Result<response::Parts, PostError> {
        let config = &self.sessions.config;
        let project = receiver.project.clone().unwrap_or_default();
        let key = match &*receiver.api_key {
            "" if project.is_default() => &self.config.api_key,
            key => key,
        };
        let token =
            webhook::authorization(&body, (&project, key), config, UnixMillis(wall_clock_ms()))
                .ok()
                .with_context(|| match key {
                    "" => format!("project {project} has no API key"),
                    key => format!("this node has no API key {key:?} of project {project}"),
                })
                .map_err(PostError::NotSent)?;
        let profile = self.profile(receiver);
        let client = profile
            .client
            .get_or_init(|| HttpClient::new(profile.policy.clone(), profile.redirected.clone()));
        timeout(
            profile.timeout,
            client.post(&receiver.url, &token, body.into()),
        )
        .await
        .with_context(|| format!("no response within {:?}", profile.timeout))
        .map_err(PostError::NoResponse)?
    }
}
