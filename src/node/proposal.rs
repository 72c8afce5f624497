//! Request ids for Raft proposals, and the check whether a proposal can commit.

use std::time::Duration;

use flotilla_model::id::RequestId;
use flotilla_raft::{Role, Status};

/// How long a leader may go without a majority's answer before its node takes nobody more. Elections
/// are through by then, and a busy machine does not come near it.
const QUORUM_SILENT_MAX: Duration = Duration::from_secs(2);

/// A request id from the system's randomness.
#[must_use]
pub fn new_request() -> RequestId {
    RequestId(rand::random())
}

/// Whether changes can be expected to go through.
pub(crate) fn can_change(status: &Status) -> bool {
    let voters = status.members.iter().filter(|member| member.voter).count();
    let leads = status.role == Role::Leader;
    status.leader.is_some() && !(leads && is_cut_off(voters, status.quorum_silent))
}

/// Whether a leader of so many voters, not confirmed by a majority for so long, is cut off from them.
/// It goes on calling itself leader then.
fn is_cut_off(voters: usize, quorum_silent: Option<Duration>) -> bool {
    voters > 1 && quorum_silent.is_some_and(|silent| silent > QUORUM_SILENT_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_is_cut_off_when_its_majority_is_silent() {
        let (short, long) = (Duration::from_millis(50), Duration::from_secs(9));
        assert!(!is_cut_off(3, Some(short)));
        assert!(is_cut_off(3, Some(long)));
        assert!(!is_cut_off(1, Some(long)), "its own majority");
        assert!(!is_cut_off(3, None), "has just begun");
    }
}
