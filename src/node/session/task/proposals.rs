//! Passes a session's proposals to Raft at the permitted rate, and their results back to the session.

use std::time::{Duration, Instant};

use flotilla_model::command::{Command, Outcome, Reply};
use flotilla_model::id::RequestId;
use flotilla_signal::session::{CommitError, Input};

use super::{Delayed, Task};
use crate::budget;
use crate::session::commit::{Commit, Role};
use crate::session::link::Link;

impl Task {
    pub(super) fn propose(&mut self, request: RequestId, command: Command) {
        assert!(
            self.proposal.is_none() && self.delayed.is_none(),
            "a session proposes one change at a time"
        );
        let bytes = budget::size(&command);
        let now = Instant::now();
        let wait = match bytes {
            0 => Duration::ZERO,
            _ => self.budget.take(now, bytes),
        };
        if wait.is_zero() {
            self.propose_now(request, command);
        } else {
            let limited = &self.node.metrics.writes_limited;
            limited.with_label_values(&["session"]).inc();
            self.delayed = Some(Delayed {
                until: now + wait,
                request,
                command,
            });
        }
    }

    pub(super) fn propose_delayed(&mut self) {
        if let Some(delayed) = self.delayed.take() {
            self.propose_now(delayed.request, delayed.command);
        }
    }

    pub(super) fn propose_now(&mut self, request: RequestId, command: Command) {
        let commit = self.commit(request, &command);
        self.proposal = Some(Box::pin(
            async move { (request, commit.run(command).await) },
        ));
    }

    pub(super) fn commit(&mut self, request: RequestId, command: &Command) -> Commit {
        let role = match command {
            Command::Join(join) if join.audience_after.is_some() => {
                self.shard.release();
                let shard = self.node.shards.assign_viewer(&join.room);
                Role::MayBeViewer(self.viewer_shard.insert(shard).handle.index as u16)
            }
            _ if !self.session.kind().is_logged() => Role::Viewer,
            _ => Role::Logged,
        };
        Commit {
            node: self.node.clone(),
            origin: self.session.origin(),
            request,
            is_unsettled: self.is_unsettled,
            role,
        }
    }

    pub(super) fn handle_committed(
        &mut self,
        request: RequestId,
        result: Result<Reply, CommitError>,
    ) {
        self.is_unsettled = matches!(result, Err(CommitError::Unavailable(_)));
        if matches!(self.link, Link::Admitting(_)) {
            self.pass_roster();
        }
        // A viewer's record names the shard that it has reserved.
        let _reserved = self.viewer_shard.take();
        if let Ok(Outcome::Joined { room, participant }) = result.as_ref().map(|one| &one.outcome)
            && !self.attached
        {
            let shards = &self.node.shards;
            self.shard = shards.assign(participant.shard(&room.name, shards.handles().len()));
        }
        self.session
            .handle(Instant::now(), Input::Committed { request, result });
    }
}
