//! Maps Raft and model errors to gRPC statuses.

use flotilla_model::command::Rejection;
use flotilla_raft::{ChangeError, FeedError, Lagged, ProposeError, ReadError};
use tonic::{Code, Status};

use crate::executor::ExecuteError;
use crate::mesh::Unreachable;

impl From<Unreachable> for Status {
    fn from(error: Unreachable) -> Self {
        Self::unavailable(error.to_string())
    }
}

impl From<ExecuteError> for Status {
    fn from(error: ExecuteError) -> Self {
        match error {
            ExecuteError::Proposal(error) => of_proposal(&error),
            ExecuteError::Unconfirmed(text) => Self::unavailable(text),
        }
    }
}

pub(super) fn of_proposal(error: &ProposeError) -> Status {
    let code = match error {
        ProposeError::Rejected(rejection) => of_rejection(rejection),
        ProposeError::Disk(_) | ProposeError::NoLeader { .. } | ProposeError::Stopped => {
            Code::Unavailable
        }
        ProposeError::Timeout { .. } => Code::DeadlineExceeded,
        ProposeError::Overloaded => Code::ResourceExhausted,
        ProposeError::TooLarge { .. } => Code::InvalidArgument,
        ProposeError::Refused(_) | ProposeError::UpgradePending { .. } => Code::FailedPrecondition,
    };
    Status::new(code, error.to_string())
}

fn of_rejection(rejection: &Rejection) -> Code {
    match rejection {
        Rejection::RoomNotFound
        | Rejection::DispatchNotFound
        | Rejection::EntryNotFound(_)
        | Rejection::ParticipantNotFound
        | Rejection::TrackNotFound
        | Rejection::RegionNotFound(_)
        | Rejection::NodeNotFound => Code::NotFound,
        Rejection::StaleSession | Rejection::StaleEpoch | Rejection::RegionRefused(_) => {
            Code::FailedPrecondition
        }
        Rejection::ConcurrentChange => Code::Aborted,
        Rejection::TrackExists | Rejection::ParticipantExists | Rejection::EntryExists(_) => {
            Code::AlreadyExists
        }
        Rejection::RoomFull
        | Rejection::StateFull(_)
        | Rejection::ProjectLimit(_)
        | Rejection::LimitExceeded(_)
        | Rejection::AudienceOnly => Code::ResourceExhausted,
        Rejection::NotPermitted(_) | Rejection::TokenRevoked => Code::PermissionDenied,
    }
}

pub(super) fn of_read(error: &ReadError) -> Status {
    match error {
        ReadError::NoLeader { .. } | ReadError::Lagging { .. } | ReadError::Stopped => {
            Status::unavailable(format!(
                "{error}; ask with stale consistency for what this node has applied"
            ))
        }
        ReadError::Overloaded => Status::resource_exhausted(error.to_string()),
    }
}

pub(super) fn of_change(error: &ChangeError) -> Status {
    let code = match error {
        ChangeError::Refused(_) => Code::FailedPrecondition,
        ChangeError::Timeout { .. } | ChangeError::Stopped => Code::Unavailable,
        ChangeError::UnknownNode(_) => Code::NotFound,
    };
    Status::new(code, error.to_string())
}

pub(super) fn of_lag(error: &Lagged) -> Status {
    Status::out_of_range(error.to_string())
}

pub(super) fn of_feed(error: &FeedError) -> Status {
    match error {
        FeedError::Lagged(lagged) => of_lag(lagged),
        FeedError::Stopped => Status::unavailable(error.to_string()),
    }
}

/// The gRPC metadata key that marks a [`Starting`] error.
const STARTING_KEY: &str = "flotilla-starting";

/// The `UNAVAILABLE` error of a node that has not finished its start. Holds the message for the operator.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct Starting(pub(super) String);

impl Starting {
    /// Returns the error if `status` comes from a starting node.
    #[must_use]
    pub fn of(status: &Status) -> Option<Self> {
        status
            .metadata()
            .contains_key(STARTING_KEY)
            .then(|| Self(status.message().to_owned()))
    }
}

impl From<Starting> for Status {
    fn from(starting: Starting) -> Self {
        let mut status = Self::unavailable(starting.0);
        status.metadata_mut().insert(STARTING_KEY, 1.into());
        status
    }
}
