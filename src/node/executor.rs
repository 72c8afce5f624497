//! The one way in which a service changes or reads a room.
//!
//! The server API, WHIP and the admin service call [`Executor`]. It takes a command to the viewer's
//! node, to the participant's region, or to this region's log.

use std::sync::Arc;

use flotilla_control::regions::removal;
use flotilla_model::State;
use flotilla_model::command::{Command, Outcome, Rejection, Reply};
use flotilla_model::holders::RoomHash;
use flotilla_model::id::{Identity, RequestId, RoomName, UnixMillis};
use flotilla_model::room::Room;
use flotilla_raft::ProposeError;
use flotilla_signal::proto::ParticipantInfo;
use flotilla_signal::session::CommitError;
use futures_util::future::join_all;
use thiserror::Error;

use crate::audience::Audience;
use crate::mesh::Unreachable;
use crate::proposal::{commit_error, new_request};
use crate::regions::Remote;

/// Where a change must be stored before its caller gets the reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Durability {
    /// On a majority of one region's voters.
    OneRegion,
    /// Also in a second region.
    TwoRegions,
}

/// Why a command has not taken effect, or may not have.
#[derive(Debug, Error)]
pub enum ExecuteError {
    /// The command was rejected, or the log did not confirm it.
    #[error(transparent)]
    Proposal(#[from] ProposeError),
    /// An audience node or a second region has not confirmed the command.
    #[error("{0}")]
    Unconfirmed(String),
}

impl ExecuteError {
    /// Whether the command's room or participant does not exist.
    #[must_use]
    pub const fn is_not_found(&self) -> bool {
        matches!(
            self,
            Self::Proposal(ProposeError::Rejected(
                Rejection::RoomNotFound | Rejection::ParticipantNotFound
            ))
        )
    }
}

impl From<CommitError> for ExecuteError {
    fn from(error: CommitError) -> Self {
        match error {
            CommitError::Rejected(rejection) => Self::Proposal(rejection.into()),
            CommitError::Unavailable(text) => Self::Unconfirmed(text),
        }
    }
}

impl From<ExecuteError> for CommitError {
    fn from(error: ExecuteError) -> Self {
        match error {
            ExecuteError::Proposal(error) => commit_error(error),
            ExecuteError::Unconfirmed(text) => Self::Unavailable(text),
        }
    }
}

/// Executes commands wherever their subject is. Cheap to clone.
#[derive(Clone)]
pub struct Executor {
    remote: Remote,
    audience: Audience,
}

impl Executor {
    /// Creates a node's executor.
    #[must_use]
    pub const fn new(remote: Remote, audience: Audience) -> Self {
        Self { remote, audience }
    }

    /// Imports `room` if only other regions have it. The server API forwards its calls instead.
    ///
    /// # Errors
    /// Those regions do not answer.
    pub async fn import(&self, room: &RoomName) -> Result<(), ProposeError> {
        let state = self.remote.group.state();
        if state.is_held_elsewhere(room)
            || !state.rooms.contains_key(room)
                && !self
                    .remote
                    .locate(room)
                    .await
                    .having(RoomHash::of(room))
                    .is_empty()
        {
            self.remote.import_for_command(room).await?;
        }
        Ok(())
    }

    /// Commits a [`Command::Restrict`] in this region, for a call that has failed to reach its subject.
    pub async fn restrict(&self, command: Command) {
        if let Err(error) = self.remote.group.propose(new_request(), command).await {
            tracing::warn!(%error, "cannot store a restriction for an unreachable region; its caller must try again");
        }
    }

    /// Asks the audience nodes of `room` for the viewer with this identity.
    ///
    /// # Errors
    /// No node has reported the viewer, and one has not answered.
    pub async fn find(
        &self,
        room: &Room,
        identity: &Identity,
    ) -> Result<Option<ParticipantInfo>, Unreachable> {
        let identities = std::slice::from_ref(identity);
        Ok(self
            .audience
            .find(room, identities, Vec::new())
            .await?
            .pop())
    }

    /// Executes `command`. The log applies a repeated `request` once.
    ///
    /// # Errors
    /// See [`ExecuteError`]. The removal of an absent participant fails, but still revokes its tokens.
    pub async fn execute(
        &self,
        request: RequestId,
        mut command: Command,
        durability: Durability,
    ) -> Result<Reply, ExecuteError> {
        if let Some(reason) = removal(&self.remote.group.state().regions) {
            return Err(ExecuteError::Unconfirmed(reason));
        }
        command.fit_format(&self.remote.group.state());
        if !matches!(command, Command::Leave { sid: None, .. }) {
            return self.change(request, command, durability).await;
        }
        // A caller that gives up must not interrupt a removal between its steps.
        tokio::spawn(self.clone().remove(request, command, durability))
            .await
            .unwrap_or_else(|error| Err(ExecuteError::Unconfirmed(error.to_string())))
    }

    /// Executes a participant's update. If it sets a permission, then revokes the tokens that grant another.
    ///
    /// # Errors
    /// As [`Self::execute`].
    pub async fn update_and_revoke(
        &self,
        request: RequestId,
        update: Command,
        durability: Durability,
    ) -> Result<Reply, ExecuteError> {
        let executor = self.clone();
        let steps = async move {
            let reply = executor
                .execute(request, update.clone(), durability)
                .await?;
            if let Some(revocation) = update.permission_revocation(&reply) {
                executor
                    .propose(RequestId(request.0 ^ 1), revocation, durability)
                    .await?;
            }
            Ok(reply)
        };
        // A caller that gives up must not leave the old tokens valid.
        tokio::spawn(steps)
            .await
            .unwrap_or_else(|error| Err(ExecuteError::Unconfirmed(error.to_string())))
    }

    /// Ends an identity's session, and then commits what must hold even if no node has found it.
    async fn remove(
        self,
        request: RequestId,
        leave: Command,
        durability: Durability,
    ) -> Result<Reply, ExecuteError> {
        let mut end = leave.clone();
        if let Command::Leave { revoke_before, .. } = &mut end {
            *revoke_before = None;
        }
        let revokes = end != leave;
        let before = self.remote.group.state();
        let began_at = self.remote.group.time();
        let ended = self.change(request, end, durability).await;
        if matches!(&ended, Err(error @ ExecuteError::Proposal(_)) if !error.is_not_found()) {
            return ended;
        }
        let record = removal_record(&before, &leave, ended.as_ref().ok(), began_at);
        // `Remote` uses bits 1 and 2 of a request id for its attempts.
        let steps = [(1, revokes.then_some(leave)), (8, record)];
        let proposals = steps.into_iter().filter_map(|(bit, command)| {
            Some(self.propose(RequestId(request.0 ^ bit), command?, durability))
        });
        let mut errors = join_all(proposals)
            .await
            .into_iter()
            .filter_map(Result::err);
        errors
            .find(|error| !error.is_not_found())
            .map_or(ended, Err)
    }

    async fn change(
        &self,
        request: RequestId,
        command: Command,
        durability: Durability,
    ) -> Result<Reply, ExecuteError> {
        match self.change_viewer(request, &command).await {
            Some(result) => Ok(result?),
            None => self.propose(request, command, durability).await,
        }
    }

    /// Applies a command to the viewer that it names. Returns `None` if no node has such a viewer.
    async fn change_viewer(
        &self,
        request: RequestId,
        command: &Command,
    ) -> Option<Result<Reply, CommitError>> {
        let (name, identity) = command.participant()?;
        let group = &self.remote.group;
        let is_logged = |room: &Arc<Room>| room.participants.contains_key(identity);
        if group.state().rooms.get(name).is_none_or(is_logged) {
            return None;
        }
        // Without a quorum, this node's copy of the audience nodes is the best there is.
        let state = self
            .remote
            .read_room(name)
            .await
            .unwrap_or_else(|_| group.state());
        let room = state.rooms.get(name).filter(|room| !is_logged(room))?;
        self.audience.change_anywhere(room, request, command).await
    }

    async fn propose(
        &self,
        request: RequestId,
        command: Command,
        durability: Durability,
    ) -> Result<Reply, ExecuteError> {
        let (reply, is_in_two_regions) = self.remote.propose(request, command).await?;
        if durability == Durability::TwoRegions && !is_in_two_regions {
            let text = "the change is made, but no second region has confirmed it";
            return Err(ExecuteError::Unconfirmed(text.to_owned()));
        }
        Ok(reply)
    }
}

/// Returns the command that keeps a removed viewer from resuming, unless `leave` cannot be for one.
/// `before` is the state at `began_at`, and `reply` is the answer to `leave`.
fn removal_record(
    before: &State,
    leave: &Command,
    reply: Option<&Reply>,
    began_at: UnixMillis,
) -> Option<Command> {
    let (name, identity) = leave.participant()?;
    let room = before.rooms.get(name)?;
    let outcome = reply.map(|reply| &reply.outcome);
    let joined_until = match (outcome, room.participants.get(identity)) {
        (Some(Outcome::Participant(viewer)), _) => viewer.joined_at,
        // A promoted viewer has a shard until it moves, and may still hold a viewer's token.
        (_, Some(one)) if one.presence.shard.is_some() || one.presence.moves > 0 => one.joined_at,
        (_, Some(_)) if room.audience_nodes().is_empty() => return None,
        _ => began_at,
    };
    Some(Command::RemoveViewer {
        room: name.clone(),
        identity: identity.clone(),
        joined_until,
    })
}
