//! Requests that take several steps: they read the state, propose commands and call workers.
//!
//! A handler returns a [`Step`]. `flotilla-node` executes it, and passes its outcome and the latest state to
//! the step's [`Next`], until that returns [`Step::Done`].

use std::fmt;
use std::time::Duration;

use flotilla_model::State;
use flotilla_model::catalog::{CatalogCommand, Entry, EntryKey, EntryKind, Value};
use flotilla_model::command::{Command, Rejection};
use flotilla_model::id::UnixMillis;
use flotilla_model::sealed::Sealed;
use prost::Message;

use super::worker::{CallResult, WorkerCall};
use super::{ApiError, Code};
use crate::config::SessionConfig;
use crate::session::CommitError;

/// How often an update starts again after another has overtaken it.
const UPDATE_RETRIES: u32 = 32;

/// What a step may read.
#[derive(Clone, Copy, Debug)]
pub struct Context<'a> {
    /// A state that includes what the earlier steps have committed in this region.
    pub state: &'a State,
    /// The settings for the caller's project. For a worker or the node itself, those of the default one.
    pub config: &'a SessionConfig,
    /// The wall clock.
    pub now: UnixMillis,
}

/// The next step of a request with the result `T`, or the request's error.
pub type Steps<T> = Result<Step<T>, ApiError>;

/// What the node must do next.
#[derive(Debug)]
pub enum Step<T> {
    /// The request has this result.
    Done(T),
    /// Executes a command.
    Propose(Box<Command>, Next<Result<(), CommitError>, T>),
    /// Calls a worker.
    Call(WorkerCall, Next<CallResult, T>),
    /// Lets this time pass.
    Wait(Duration, Next<(), T>),
}

type Decide<I, T> = dyn FnOnce(Context<'_>, I) -> Steps<T> + Send;

/// Computes the next step from the outcome `I` of the previous one.
pub struct Next<I, T>(Box<Decide<I, T>>);

impl<I, T> fmt::Debug for Next<I, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Next")
    }
}

impl<I: 'static, T: 'static> Next<I, T> {
    pub(super) fn new(decide: impl FnOnce(Context<'_>, I) -> Steps<T> + Send + 'static) -> Self {
        Self(Box::new(decide))
    }

    /// Returns the next step.
    ///
    /// # Errors
    /// Returns the error with which the request ends.
    pub fn resume(self, context: Context<'_>, outcome: I) -> Steps<T> {
        self.0(context, outcome)
    }

    fn then<U: 'static>(self, last: Next<Result<T, ApiError>, U>) -> Next<I, U> {
        Next::new(|context, outcome| Step::chain(self.resume(context, outcome), context, last))
    }
}

impl<T: 'static> Step<T> {
    /// Proposes a command, whose failure ends the request.
    pub(super) fn propose(
        command: impl Into<Command>,
        next: impl FnOnce(Context<'_>) -> Steps<T> + Send + 'static,
    ) -> Steps<T> {
        Self::try_propose(command, |context, result| {
            result.map_err(|error| ApiError::from(&error))?;
            next(context)
        })
    }

    pub(super) fn try_propose(
        command: impl Into<Command>,
        next: impl FnOnce(Context<'_>, Result<(), CommitError>) -> Steps<T> + Send + 'static,
    ) -> Steps<T> {
        Ok(Self::Propose(Box::new(command.into()), Next::new(next)))
    }

    pub(super) fn call(
        call: WorkerCall,
        next: impl FnOnce(Context<'_>, CallResult) -> Steps<T> + Send + 'static,
    ) -> Steps<T> {
        Ok(Self::Call(call, Next::new(next)))
    }

    pub(super) fn wait(
        time: Duration,
        next: impl FnOnce(Context<'_>) -> Steps<T> + Send + 'static,
    ) -> Steps<T> {
        Ok(Self::Wait(time, Next::new(|context, ()| next(context))))
    }

    /// Runs `steps`, and passes their result or error to `last`.
    pub(super) fn chain<U: 'static>(
        steps: Steps<T>,
        context: Context<'_>,
        last: Next<Result<T, ApiError>, U>,
    ) -> Steps<U> {
        match steps {
            Err(error) => last.resume(context, Err(error)),
            Ok(Self::Done(result)) => last.resume(context, Ok(result)),
            Ok(Self::Propose(command, next)) => Ok(Step::Propose(command, next.then(last))),
            Ok(Self::Call(call, next)) => Ok(Step::Call(call, next.then(last))),
            Ok(Self::Wait(time, next)) => Ok(Step::Wait(time, next.then(last))),
        }
    }

    /// Converts the final result.
    pub(super) fn map<U: 'static>(
        self,
        context: Context<'_>,
        convert: impl FnOnce(Context<'_>, T) -> Result<U, ApiError> + Send + 'static,
    ) -> Steps<U> {
        Self::chain(
            Ok(self),
            context,
            Next::new(|context, result: Result<T, ApiError>| {
                convert(context, result?).map(Step::Done)
            }),
        )
    }
}

impl<'a> Context<'a> {
    /// Returns a catalog entry's value, or `not_found`.
    pub(super) fn value(self, key: &EntryKey) -> Result<&'a Value, ApiError> {
        self.entry(key)
            .and_then(Entry::live)
            .ok_or_else(|| ApiError::rejected(&Rejection::EntryNotFound(key.kind)))
    }

    /// Returns a catalog entry or its tombstone, unless it is another project's.
    pub(super) fn entry(self, key: &EntryKey) -> Option<&'a Entry> {
        let entry = self.state.entry(key)?;
        (entry.value.project() == self.config.project).then_some(entry)
    }

    /// Returns the project's values of one kind, in the order of their ids.
    pub(super) fn values(self, kind: EntryKind) -> impl Iterator<Item = &'a Value> {
        self.state.values_in(&self.config.project, kind)
    }

    /// Decrypts the credentials of the record `name`.
    pub(super) fn open<T: Message + Default>(
        self,
        name: &str,
        sealed: &Sealed,
    ) -> Result<T, ApiError> {
        self.config.cipher.open(sealed).ok_or_else(|| ApiError::new(Code::FailedPrecondition, format!("{name} is sealed with another cluster secret: add that to cluster.previous_secrets, or delete {name}")))
    }

    /// Replaces a catalog entry by `change` of its value. After a concurrent change it starts again, so both apply.
    pub(super) fn update(
        self,
        key: EntryKey,
        change: impl Fn(Context<'_>, &Value) -> Result<Value, ApiError> + Send + 'static,
    ) -> Steps<Value> {
        self.update_with_retries(key, change, UPDATE_RETRIES)
    }

    fn update_with_retries(
        self,
        key: EntryKey,
        change: impl Fn(Context<'_>, &Value) -> Result<Value, ApiError> + Send + 'static,
        retries: u32,
    ) -> Steps<Value> {
        let value = change(self, self.value(&key)?)?;
        let written_at = self
            .state
            .entry(&key)
            .map(|entry| entry.written_at)
            .unwrap_or_default();
        Step::try_propose(
            CatalogCommand::Replace(value.clone(), written_at),
            move |context, result| match result {
                Ok(()) => Ok(Step::Done(value)),
                Err(CommitError::Rejected(Rejection::ConcurrentChange)) if retries > 0 => {
                    context.update_with_retries(key, change, retries - 1)
                }
                Err(error) => Err(ApiError::from(&error)),
            },
        )
    }
}
