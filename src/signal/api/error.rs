//! Twirp errors: code, status, JSON body.

use std::collections::BTreeMap;

use flotilla_model::command::Rejection;
use serde::Serialize;
use thiserror::Error;

use crate::session::CommitError;
use crate::token::TokenError;

/// Codes of the Twirp protocol, version 7, that we use.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Code {
    /// No such method.
    BadRoute,
    /// Body cannot be read.
    Malformed,
    /// Body says something impossible.
    InvalidArgument,
    /// Token is missing, bad or does not grant it. LiveKit uses this code for all three.
    Unauthenticated,
    /// Room, participant or track does not exist.
    NotFound,
    /// There is one already.
    AlreadyExists,
    /// A limit is reached.
    ResourceExhausted,
    /// Not configured.
    FailedPrecondition,
    /// Changed by somebody else meanwhile.
    Aborted,
    /// A participant did not answer in time.
    DeadlineExceeded,
    /// No quorum, no leader: later perhaps.
    Unavailable,
    /// Our fault.
    Internal,
}

impl Code {
    /// HTTP status that Twirp gives it.
    #[must_use]
    pub fn status(self) -> u16 {
        match self {
            Self::BadRoute | Self::NotFound => 404,
            Self::Malformed | Self::InvalidArgument => 400,
            Self::Unauthenticated => 401,
            Self::AlreadyExists | Self::Aborted => 409,
            Self::ResourceExhausted => 429,
            Self::FailedPrecondition => 412,
            Self::DeadlineExceeded => 408,
            Self::Unavailable => 503,
            Self::Internal => 500,
        }
    }
}

/// An error response.
#[derive(Clone, PartialEq, Eq, Debug, Error, Serialize)]
#[error("{msg}")]
pub struct ApiError {
    /// Its code.
    pub code: Code,
    /// What is wrong.
    pub msg: String,
    /// More about it, for programs.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub meta: BTreeMap<&'static str, String>,
}

impl ApiError {
    /// An error response.
    #[must_use]
    pub fn new(code: Code, msg: impl Into<String>) -> Self {
        Self {
            code,
            msg: msg.into(),
            meta: BTreeMap::new(),
        }
    }

    /// The error for a path without a handler: `request` is the HTTP method with the path.
    #[must_use]
    pub fn no_route(request: &str) -> Self {
        let path = request.split_once(' ').map_or(request, |(_, path)| path);
        Self::new(Code::BadRoute, format!("no handler for path {path:?}")).with_route(request)
    }

    /// Names the request in a `bad_route`, as Twirp does.
    #[must_use]
    pub fn with_route(mut self, request: &str) -> Self {
        if self.code == Code::BadRoute {
            self.meta.insert("twirp_invalid_route", request.to_owned());
        }
        self
    }

    /// The error for a refusal of the log.
    #[must_use]
    pub fn rejected(rejection: &Rejection) -> Self {
        Self::new(code(rejection), rejection.to_string())
    }

    /// The token does not grant it.
    #[must_use]
    pub fn not_permitted() -> Self {
        Self::new(Code::Unauthenticated, "permissions denied")
    }

    /// HTTP status.
    #[must_use]
    pub fn status(&self) -> u16 {
        self.code.status()
    }

    /// Body, `application/json`.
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
        | Rejection::NodeNotFound => Code::NotFound,
        Rejection::TrackExists | Rejection::ParticipantExists => Code::AlreadyExists,
        Rejection::RoomFull | Rejection::LimitExceeded(_) => Code::ResourceExhausted,
        Rejection::NotPermitted(_) | Rejection::TokenRevoked => Code::Unauthenticated,
        _ => Code::Aborted,
    }
}
