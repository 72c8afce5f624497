//! Builds LiveKit webhook requests: a JSON `WebhookEvent` and a token that contains its hash.
//!
//! `flotilla-node` sends the requests.

use aws_lc_rs::digest::{self, SHA256};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use flotilla_model::encoding;
use flotilla_model::id::{ProjectId, UnixMillis};
use flotilla_model::operation::OperationKind;
use flotilla_model::room::RoomSummary;
use flotilla_model::webhook::{Notice, QueuedEvent};
use livekit_protocol as proto;
use prost::Message;

use super::ingress;
use crate::config::SessionConfig;
use crate::convert;
use crate::id_source::format_sid;
use crate::json;
use crate::token::{self, Claims, TokenError};

/// LiveKit's webhook content type. It stops web frameworks from parsing a body before its hash is
/// verified.
pub const CONTENT_TYPE: &str = "application/webhook+json";
const TOKEN_LIFETIME_S: u64 = 300;

/// Returns the request body for an event.
#[must_use]
pub fn body(queued: &QueuedEvent, config: &SessionConfig) -> Option<Vec<u8>> {
    let (room, notice) = queued.content()?;
    let mut event = proto::WebhookEvent {
        id: event_id(&room, &notice),
        event: notice.name().to_owned(),
        room: Some(convert::room_summary(&room, &config.enabled_codecs)),
        created_at: (queued.at.0 / 1000) as i64,
        ..proto::WebhookEvent::default()
    };
    match notice {
        Notice::RoomStarted => {}
        Notice::Operation(operation) => {
            event.room = None;
            match operation.kind {
                OperationKind::Ingress => {
                    event.ingress_info = Message::decode(&operation.info[..]).ok()
                }
                _ => event.egress_info = Message::decode(&operation.info[..]).ok(),
            }
        }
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
        Notice::Ingress(ingress, one, end) => {
            let end = end.map(|reason| (queued.at, reason));
            event.ingress_info = Some(ingress::event_info(&ingress, (&room.sid, &one), end));
        }
        Notice::Job(of) => {
            event.job = Some(convert::job_info(
                event.room.clone(),
                (&of.dispatch, &of.request),
                &of.job,
            ))
        }
    }
    json::write_compact(&event)
}

/// Returns the fields `event` and `id` of an event's body, or `None` if the event is malformed.
#[must_use]
pub fn name_and_id(queued: &QueuedEvent) -> Option<(String, String)> {
    let (room, notice) = queued.content()?;
    Some((notice.name().to_owned(), event_id(&room, &notice)))
}

/// Derives an id from the event's content, so that all nodes and regions agree on it. It has the
/// length of LiveKit's ids.
fn event_id(room: &RoomSummary, notice: &Notice) -> String {
    let subject = match notice {
        Notice::RoomStarted | Notice::RoomDeleted | Notice::RoomExpired => 0,
        Notice::Operation(operation) => {
            encoding::digest(&(&operation.info, operation.updated_at_ns))
        }
        Notice::Joined(one)
        | Notice::Left(one, _)
        | Notice::Aborted(one, _)
        | Notice::Ingress(_, one, _) => encoding::digest(&one.sid),
        Notice::Published(_, sid, track) | Notice::Unpublished(_, sid, track) => {
            encoding::digest(&(sid, &track.sid))
        }
        Notice::Job(of) => {
            encoding::digest(&convert::job_info(None, (&of.dispatch, &of.request), &of.job).id)
        }
    };
    format_sid(
        "EV_",
        encoding::digest(&(notice.name(), &room.sid, subject)),
    )
}

/// Returns the `Authorization` header for `body`. An empty `key` lets the node choose one of `project`.
///
/// # Errors
///
/// Fails if the project does not have the API key.
pub fn authorization(
    body: &[u8],
    (project, key): (&ProjectId, &str),
    config: &SessionConfig,
    now: UnixMillis,
) -> Result<String, TokenError> {
    let claims = Claims {
        sha256: BASE64_STANDARD.encode(digest::digest(&SHA256, body)),
        ..Claims::valid_for(now, TOKEN_LIFETIME_S)
    };
    let (key, secret) = (config.keys.signer(project, key)).ok_or(TokenError::UnknownKey)?;
    token::create(claims, &key, &secret)
}
