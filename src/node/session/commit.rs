//! Executes a session's proposal: in the Raft log, or on this node if its participant is a viewer.

use std::sync::Arc;
use std::time::Instant;

use flotilla_model::command::{Command, Join, Origin, Rejection, Reply};
use flotilla_model::id::RequestId;
use flotilla_raft::ProposeError;
use flotilla_signal::session::CommitError;

use super::Sessions;
use crate::proposal::{commit_error, new_request};

/// A session's proposal, with what its execution depends on.
pub(super) struct Commit {
    pub(super) node: Arc<Sessions>,
    pub(super) origin: Origin,
    pub(super) request: RequestId,
    /// Whether the session's last proposal may still commit.
    pub(super) is_unsettled: bool,
    pub(super) role: Role,
}

/// Whether a proposal concerns a viewer.
#[derive(Clone, Copy)]
pub(super) enum Role {
    /// The participant is in the log, or can only join there.
    Logged,
    /// The client joins, and gets this shard if it becomes a viewer.
    MayBeViewer(u16),
    /// The participant is a viewer, unless its promotion has just committed.
    Viewer,
}

/// Keeps a proposal in the node's backlog until it is dropped.
struct PendingProposal<'a> {
    node: &'a Sessions,
    ticket: u64,
}

impl Drop for PendingProposal<'_> {
    fn drop(&mut self) {
        self.node.backlog().cancel(self.ticket);
    }
}

impl Commit {
    pub(super) async fn run(self, command: Command) -> Result<Reply, CommitError> {
        match (command, self.role) {
            (Command::Join(join), _) => self.join(join).await,
            (command, Role::Viewer) => self.change_viewer(command).await,
            (command, _) => self.propose(self.request, command).await,
        }
    }

    async fn change_viewer(&self, command: Command) -> Result<Reply, CommitError> {
        let node = &self.node;
        let sid = &self.origin.sid;
        if let Some(result) = node
            .audience
            .change(self.request, &command, Some(sid))
            .await
        {
            return result;
        }
        let state = node.group.state();
        let room = command
            .participant()
            .and_then(|(room, _)| state.rooms.get(room));
        if room.is_none_or(|room| room.participants.with_sid(sid).is_none()) {
            return Err(Rejection::ParticipantNotFound.into());
        }
        self.propose(self.request, command).await
    }

    /// Joins as a viewer if the room is large enough, and otherwise through the log. The state
    /// machine decides, because this node's state may be behind.
    async fn join(&self, mut join: Box<Join>) -> Result<Reply, CommitError> {
        let node = &self.node;
        let state = self.node.group.state();
        let seat = node.audience.find_seat(&join).await?;
        let mut request = self.request;
        if let Role::MayBeViewer(shard) = self.role {
            if !state
                .rooms
                .get(&join.room)
                .is_some_and(|room| join.is_viewer_of(room))
            {
                match self.join_log(request, join.clone()).await {
                    Err(CommitError::Rejected(Rejection::AudienceOnly)) => request = new_request(),
                    result => return result,
                }
            }
            node.audience.confirm_majority(node.shards.lease()).await?;
            if let Some(result) = node.audience.admit(&join, shard, seat).await {
                return result;
            }
        }
        join.audience_after = None;
        self.join_log(request, join).await
    }

    async fn join_log(&self, request: RequestId, join: Box<Join>) -> Result<Reply, CommitError> {
        let remote = &self.node.remote;
        remote.reserve_seat(&join).await?;
        match self.propose(request, Command::Join(join.clone())).await {
            // The log has an index record that this node had not applied.
            Err(CommitError::Rejected(Rejection::RoomNotFound)) if join.create.is_some() => {
                remote.import_room(&join.room).await;
                remote.reserve_seat(&join).await?;
                self.propose(new_request(), Command::Join(join)).await
            }
            result => result,
        }
    }

    async fn propose(&self, request: RequestId, command: Command) -> Result<Reply, CommitError> {
        // Reject the command early if a newer session has replaced this session. The Raft state
        // machine repeats this check.
        self.node
            .group
            .state()
            .check_origin(&self.origin, &command)?;
        let group = self.node.group.with_origin(self.origin.clone());
        let pending = PendingProposal {
            ticket: self.node.backlog().begin(Instant::now()),
            node: &self.node,
        };
        let proposed = if self.is_unsettled {
            group.propose(request, command).await
        } else {
            group.propose_unless_noop(request, command).await
        };
        if proposed.is_ok() {
            self.node.backlog().end(Instant::now(), pending.ticket);
        }
        if matches!(proposed, Err(ProposeError::Overloaded)) {
            let limited = &self.node.metrics.writes_limited;
            limited.with_label_values(&["node"]).inc();
        }
        proposed.map_err(commit_error)
    }
}
