//! Client for LiveKit's server API. It classifies each call as succeeded, definitely failed, or
//! unknown.

use std::time::Duration;

use serde_json::{Value, json};
use testkit::token;

/// Timeout for an API request, after which its outcome is unknown.
const CALL_TIMEOUT: Duration = Duration::from_millis(2500);

/// Outcome of a server API call.
#[derive(Clone, Debug)]
pub(crate) enum CallOutcome {
    /// The request succeeded with this response.
    Done(Value),
    /// The request had no effect: it was rejected or never sent. Holds the error code and message.
    Refused(String, String),
    /// The request may or may not have taken effect.
    Unknown(String),
}

/// Twirp error codes after which the request definitely had no effect.
const REFUSALS: [&str; 7] = [
    "not_found",
    "failed_precondition",
    "permission_denied",
    "invalid_argument",
    "unauthenticated",
    "already_exists",
    "malformed",
];

/// Server API client for one node.
#[derive(Clone)]
pub(crate) struct Api {
    agent: ureq::Agent,
    url: String,
}

impl Api {
    /// Creates a client for the node at this base URL. Connections are reused.
    pub(crate) fn new(url: &str) -> Self {
        let agent = ureq::Agent::config_builder()
            .timeout_global(Some(CALL_TIMEOUT))
            .http_status_as_error(false)
            .build()
            .into();
        Self {
            agent,
            url: url.to_owned(),
        }
    }

    /// Calls a method of `RoomService` with every grant for `room`.
    pub(crate) fn call(&self, method: &str, room: &str, body: &Value) -> CallOutcome {
        let grants = json!({
            "roomCreate": true, "roomList": true, "roomAdmin": true, "room": room,
        });
        let token = token::sign("chaos", &grants);
        let sent = self
            .agent
            .post(format!("{}/twirp/livekit.RoomService/{method}", self.url))
            .header("Authorization", format!("Bearer {token}"))
            .send_json(body);
        let mut answer = match sent {
            Ok(answer) => answer,
            Err(failure) if was_never_sent(&failure) => {
                return CallOutcome::Refused("unreachable".to_owned(), failure.to_string());
            }
            Err(failure) => return CallOutcome::Unknown(failure.to_string()),
        };
        let status = answer.status();
        let value: Value = match answer.body_mut().read_json() {
            Ok(value) => value,
            Err(failure) => return CallOutcome::Unknown(format!("{status}: {failure}")),
        };
        if status.is_success() {
            return CallOutcome::Done(value);
        }
        let code = value["code"].as_str().unwrap_or_default().to_owned();
        let text = value["msg"].as_str().unwrap_or_default().to_owned();
        if REFUSALS.contains(&code.as_str()) {
            CallOutcome::Refused(code, text)
        } else {
            CallOutcome::Unknown(format!("{code}: {text}"))
        }
    }
}

fn was_never_sent(failure: &ureq::Error) -> bool {
    match failure {
        ureq::Error::ConnectionFailed | ureq::Error::HostNotFound => true,
        ureq::Error::Timeout(phase) => matches!(phase, ureq::Timeout::Connect),
        ureq::Error::Io(failure) => failure.kind() == std::io::ErrorKind::ConnectionRefused,
        _ => false,
    }
}
