//! Generates request ids for Raft proposals, and checks whether this node can currently get a
//! proposal committed.

use std::time::Duration;

use flotilla_model::id::RequestId;
use flotilla_raft::ProposeError;
use flotilla_raft::{Group, Role, Status};
use flotilla_signal::session::CommitError;

/// The Raft leader stops accepting joins when no quorum has responded for this long. The timeout is
/// longer than an election or a scheduling delay on a busy host.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a random request id.
#[must_use]
pub fn new_request() -> RequestId {
    RequestId(rand::random())
}

/// Whether proposals can be expected to commit.
pub(crate) fn can_change(status: &Status) -> bool {
    let voters = status.members.iter().filter(|member| member.voter).count();
    let leads = status.role == Role::Leader;
    status.leader.is_some() && !(leads && has_lost_quorum(voters, status.quorum_silent))
}

/// Returns whether the Raft leader has lost contact with its quorum. This needs a separate check,
/// because an isolated leader does not step down.
fn has_lost_quorum(voters: usize, quorum_silent: Option<Duration>) -> bool {
    voters > 1 && quorum_silent.is_some_and(|silent| silent > QUORUM_TIMEOUT)
}

/// Converts a proposal's failure to the error that sessions and the server API handle.
#[must_use]
pub fn commit_error(error: ProposeError) -> CommitError {
    match error {
        ProposeError::Rejected(rejection) => CommitError::Rejected(rejection),
        other => CommitError::Unavailable(other.to_string()),
    }
}

/// Whether this node is the leader, and has a quorum.
pub(crate) fn leads(group: &Group) -> bool {
    let status = group.status();
    status.role == Role::Leader && can_change(&status)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raft_leader_reports_quorum_loss_after_seconds_without_an_ack_from_a_majority() {
        let short = Duration::from_millis(50);
        let long = Duration::from_secs(9);
        assert!(!has_lost_quorum(3, Some(short)));
        assert!(has_lost_quorum(3, Some(long)));
        assert!(!has_lost_quorum(1, Some(long)), "its own majority");
        assert!(!has_lost_quorum(3, None), "has just begun");
    }
}
