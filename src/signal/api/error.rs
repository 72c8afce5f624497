//! Twirp errors: code, status, JSON body.

use std::collections::BTreeMap;

use flotilla_model::command::Rejection;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::session::CommitError;
use crate::token::TokenError;

/// The error codes of Twirp version 7 that this server returns.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Code {
    /// No such method.
    BadRoute,
    /// The request body cannot be decoded.
    Malformed,
    /// A request field has an invalid value.
    InvalidArgument,
    /// The token is missing, is invalid, or lacks a grant. LiveKit uses this code for all three.
    Unauthenticated,
    /// Room, participant or track does not exist.
    NotFound,
    /// The participant or track already exists.
    AlreadyExists,
    /// The request would exceed a resource limit.
    ResourceExhausted,
    /// The configuration disables the operation.
    FailedPrecondition,
    /// The operation conflicts with a concurrent change.
    Aborted,
    /// A participant did not respond before the timeout.
    DeadlineExceeded,
    /// An RPC to a participant timed out.
    Canceled,
    /// A participant does not support an RPC's version.
    Unimplemented,
    /// The cluster has no quorum or leader. The caller may retry.
    Unavailable,
    /// An unexpected server error, or a failed RPC to a participant.
    Internal,
    /// From a worker: the other party has declined.
    PermissionDenied,
    /// From a worker: a value is outside its range.
    OutOfRange,
    /// From a worker: data is lost.
    DataLoss,
    /// From a worker: an error without a known code.
    Unknown,
}

impl Code {
    /// Returns the name that Twirp specifies for this code.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::BadRoute => "bad_route",
            Self::Malformed => "malformed",
            Self::InvalidArgument => "invalid_argument",
            Self::Unauthenticated => "unauthenticated",
            Self::NotFound => "not_found",
            Self::AlreadyExists => "already_exists",
            Self::ResourceExhausted => "resource_exhausted",
            Self::FailedPrecondition => "failed_precondition",
            Self::Aborted => "aborted",
            Self::DeadlineExceeded => "deadline_exceeded",
            Self::Canceled => "canceled",
            Self::Unimplemented => "unimplemented",
            Self::Unavailable => "unavailable",
            Self::Internal => "internal",
            Self::PermissionDenied => "permission_denied",
            Self::OutOfRange => "out_of_range",
            Self::DataLoss => "data_loss",
            Self::Unknown => "unknown",
        }
    }

    /// Returns the HTTP status that Twirp specifies for this code.
    #[must_use]
    pub fn status(self) -> u16 {
        match self {
            Self::BadRoute | Self::NotFound => 404,
            Self::Malformed | Self::InvalidArgument | Self::OutOfRange => 400,
            Self::PermissionDenied => 403,
            Self::Unauthenticated => 401,
            Self::AlreadyExists | Self::Aborted => 409,
            Self::ResourceExhausted => 429,
            Self::FailedPrecondition => 412,
            Self::DeadlineExceeded | Self::Canceled => 408,
            Self::Unimplemented => 501,
            Self::Unavailable => 503,
            Self::Internal | Self::DataLoss | Self::Unknown => 500,
        }
    }

    /// Returns the number of the equivalent gRPC status.
    pub(super) fn grpc(self) -> i32 {
        match self {
            Self::Canceled => 1,
            Self::Unknown => 2,
            Self::InvalidArgument | Self::Malformed => 3,
            Self::DeadlineExceeded => 4,
            Self::NotFound => 5,
            Self::AlreadyExists => 6,
            Self::PermissionDenied => 7,
            Self::ResourceExhausted => 8,
            Self::FailedPrecondition => 9,
            Self::Aborted => 10,
            Self::OutOfRange => 11,
            Self::Unimplemented | Self::BadRoute => 12,
            Self::Internal => 13,
            Self::Unavailable => 14,
            Self::DataLoss => 15,
            Self::Unauthenticated => 16,
        }
    }
}

/// A Twirp error response.
#[derive(Clone, PartialEq, Eq, Debug, Error, Serialize)]
#[error("{msg}")]
pub struct ApiError {
    /// The Twirp error code.
    pub code: Code,
    /// A human-readable error message.
    pub msg: String,
    /// Machine-readable details.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub meta: BTreeMap<&'static str, String>,
}

impl ApiError {
    /// Creates an error without metadata.
    #[must_use]
    pub fn new(code: Code, msg: impl Into<String>) -> Self {
        Self {
            code,
            msg: msg.into(),
            meta: BTreeMap::new(),
        }
    }

    /// Returns the error for an unknown HTTP route. `request` has the form `METHOD /path`.
    #[must_use]
    pub fn no_route(request: &str) -> Self {
        let path = request.split_once(' ').map_or(request, |(_, path)| path);
        Self::new(Code::BadRoute, format!("no handler for path {path:?}")).with_route(request)
    }

    /// Adds `twirp_invalid_route` to the metadata of a `bad_route` error.
    #[must_use]
    pub fn with_route(mut self, request: &str) -> Self {
        if self.code == Code::BadRoute {
            self.meta.insert("twirp_invalid_route", request.to_owned());
        }
        self
    }

    /// Converts a state machine rejection into a Twirp error.
    #[must_use]
    pub fn rejected(rejection: &Rejection) -> Self {
        Self::new(code(rejection), rejection.to_string())
    }

    /// Returns the error for a token that lacks the required grant.
    #[must_use]
    pub fn not_permitted() -> Self {
        Self::new(Code::Unauthenticated, "permissions denied")
    }

    /// Returns the HTTP status.
    #[must_use]
    pub fn status(&self) -> u16 {
        self.code.status()
    }

    /// Returns the JSON response body.
    #[must_use]
    pub fn body(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }
}

impl From<TokenError> for ApiError {
    fn from(error: TokenError) -> Self {
        Self::new(Code::Unauthenticated, error.to_string())
    }
}

impl From<&CommitError> for ApiError {
    fn from(error: &CommitError) -> Self {
        match error {
            CommitError::Unavailable(text) => Self::new(Code::Unavailable, text.as_str()),
            CommitError::Rejected(rejection) => Self::rejected(rejection),
        }
    }
}

fn code(rejection: &Rejection) -> Code {
    match rejection {
        Rejection::RoomNotFound
        | Rejection::ParticipantNotFound
        | Rejection::TrackNotFound
        | Rejection::DispatchNotFound
        | Rejection::EntryNotFound(_)
        | Rejection::NodeNotFound => Code::NotFound,
        Rejection::TrackExists | Rejection::ParticipantExists => Code::AlreadyExists,
        Rejection::RoomFull
        | Rejection::StateFull(_)
        | Rejection::ProjectLimit(_)
        | Rejection::LimitExceeded(_)
        | Rejection::AudienceOnly => Code::ResourceExhausted,
        Rejection::NotPermitted(_) | Rejection::TokenRevoked => Code::Unauthenticated,
        _ => Code::Aborted,
    }
}
