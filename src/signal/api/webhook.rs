//! Builds LiveKit webhook requests: a JSON `WebhookEvent` and a token that contains its hash.
//!
//! `flotilla-node` sends the requests. This module also parses webhook settings from configurations
//! and tokens.

use std::collections::BTreeSet;

use aws_lc_rs::digest::{self, SHA256};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use flotilla_model::encoding;
use flotilla_model::id::UnixMillis;
use flotilla_model::webhook::{Notice, QueuedEvent, Receiver, Webhook};
use livekit_protocol as proto;
use serde::Deserialize;

use crate::config::SessionConfig;
use crate::token::{self, Claims, TokenError};
use crate::{agent, convert};

/// LiveKit's webhook content type. It stops web frameworks from parsing a body before its hash is
/// verified.
pub const CONTENT_TYPE: &str = "application/webhook+json";
const TOKEN_LIFETIME_S: u64 = 300;

/// The settings of one webhook, as in `livekit.WebhookConfig`.
#[derive(Clone, Debug, Deserialize)]
pub struct WebhookConfig {
    /// The receiver's URL.
    pub url: String,
    /// The API key that signs the requests.
    #[serde(default, alias = "signingKey")]
    pub signing_key: String,
    /// The filter that selects events for this webhook.
    #[serde(default, alias = "filterParams")]
    pub filter_params: FilterParams,
}

/// Event names to include or exclude, as in `livekit.FilterParams`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct FilterParams {
    #[serde(alias = "includeEvents")]
    include_events: BTreeSet<String>,
    #[serde(alias = "excludeEvents")]
    exclude_events: BTreeSet<String>,
}

impl TryFrom<WebhookConfig> for Webhook {
    type Error = &'static str;

    fn try_from(config: WebhookConfig) -> Result<Self, Self::Error> {
        let url = config.url.parse::<http::Uri>();
        if !url.is_ok_and(|url| matches!(url.scheme_str(), Some("http" | "https"))) {
            return Err("a webhook needs a URL that begins with http:// or https://");
        }
        Ok(Self {
            receiver: Receiver {
                url: config.url,
                api_key: config.signing_key,
            },
            include: config.filter_params.include_events,
            exclude: config.filter_params.exclude_events,
            has_full_room: false,
        })
    }
}

/// Returns the request body for an event. The event `id` derives from its content, so all nodes and
/// regions agree on it.
#[must_use]
pub fn body(queued: &QueuedEvent, config: &SessionConfig) -> Option<Vec<u8>> {
    let (room, notice) = queued.content()?;
    let mut event = proto::WebhookEvent {
        event: notice.name().to_owned(),
        room: Some(convert::room_summary(&room, &config.enabled_codecs)),
        created_at: (queued.at.0 / 1000) as i64,
        ..proto::WebhookEvent::default()
    };
    match notice {
        Notice::RoomStarted => {}
        Notice::RoomDeleted => event.set_room_end_reason(proto::RoomEndReason::RoomEndApiDelete),
        Notice::RoomExpired => event.set_room_end_reason(proto::RoomEndReason::RoomEndIdleTimeout),
        Notice::Joined(one) => {
            event.participant = Some(convert::participant_info(&one, &config.region))
        }
        Notice::Left(one, reason) | Notice::Aborted(one, reason) => {
            event.participant = Some(convert::departed_info(&one, reason, &config.region))
        }
        Notice::Published(identity, sid, track) | Notice::Unpublished(identity, sid, track) => {
            event.participant = Some(convert::named_info(&identity, &sid));
            event.track = Some(convert::track_info(&track));
        }
        Notice::Job(of) => {
            event.job = Some(agent::job_info(
                event.room.clone(),
                (&of.dispatch, &of.request),
                &of.job,
            ))
        }
    }
    let subject = (
        event.participant.as_ref().map(|one| &one.sid),
        event.track.as_ref().map(|track| &track.sid),
        event.job.as_ref().map(|job| &job.id),
    );
    event.id = format!(
        "EV_{:016x}",
        encoding::digest(&(&event.event, &room.sid, subject))
    );
    serde_json::to_vec(&event).ok()
}

/// Returns the `Authorization` header for `body`.
///
/// # Errors
///
/// Fails if this node does not have the API key.
pub fn authorization(
    body: &[u8],
    key: &str,
    config: &SessionConfig,
    now: UnixMillis,
) -> Result<String, TokenError> {
    let claims = Claims {
        sha256: BASE64_STANDARD.encode(digest::digest(&SHA256, body)),
        ..Claims::valid_for(now, TOKEN_LIFETIME_S)
    };
    token::create(
        claims,
        key,
        config.keys.secret(key).ok_or(TokenError::UnknownKey)?,
    )
}
