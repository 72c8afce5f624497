//! Executes the steps of `flotilla_signal::api::step` for the server API, the workers' requests and the supervisor.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_model::State;
use flotilla_model::cluster::NodeState;
use flotilla_model::command::Command;
use flotilla_signal::api::ApiError;
use flotilla_signal::api::step::{Context, Step, Steps};
use flotilla_signal::config::SessionConfig;
use flotilla_signal::session::CommitError;
use tokio::time::{sleep, timeout};

use super::Bus;
use crate::proposal::{can_change, commit_error, new_request};
use crate::regions::Remote;

/// How long a step waits for a linearizable read before it uses the node's own state.
const READ_TIMEOUT: Duration = Duration::from_millis(300);

/// The bus of a node that has started. Cheap to clone.
#[derive(Clone)]
pub struct Runner {
    /// Reaches the workers.
    pub bus: Bus,
    /// The node's settings, with the cipher for credentials.
    pub config: Arc<SessionConfig>,
    /// Cleared when the node stops.
    pub open: Arc<AtomicBool>,
}

impl Runner {
    /// Executes `first` and the steps that follow. The outer error of `propose` ends the request.
    ///
    /// # Errors
    /// Returns the error of a step.
    pub async fn run<T: 'static, F: Future<Output = Result<Result<(), CommitError>, ApiError>>>(
        &self,
        first: impl FnOnce(Context<'_>) -> Steps<T>,
        mut propose: impl FnMut(Command) -> F,
    ) -> Result<T, ApiError> {
        let mut step = self.decide(first)?;
        loop {
            step = match step {
                Step::Done(result) => return Ok(result),
                Step::Propose(command, next) => {
                    let result = propose(*command).await?;
                    self.decide(|context| next.resume(context, result))?
                }
                Step::Call(call, next) => {
                    // Another node may commit the worker's report during the call, so the next step needs a fresh
                    // state.
                    let result = self.bus.call(&call).await;
                    self.refresh().await;
                    self.decide(|context| next.resume(context, result))?
                }
                Step::Wait(time, next) => {
                    sleep(time).await;
                    self.refresh().await;
                    self.decide(|context| next.resume(context, ()))?
                }
            };
        }
    }

    /// Executes steps that no API caller has asked for, and so without its rate limit.
    pub(super) async fn run_own<T: 'static>(
        &self,
        first: impl FnOnce(Context<'_>) -> Steps<T>,
    ) -> Result<T, ApiError> {
        self.run(first, |command| async { Ok(self.propose(command).await) })
            .await
    }

    pub(super) async fn propose(&self, command: Command) -> Result<(), CommitError> {
        self.remote()
            .propose(new_request(), command)
            .await
            .map(drop)
            .map_err(commit_error)
    }

    pub(crate) fn decide<T>(&self, decide: impl FnOnce(Context<'_>) -> T) -> T {
        decide(Context {
            state: &self.state(),
            config: &self.config,
            now: self.remote().group.time(),
        })
    }

    /// Brings the node's state up to date, if there is a quorum.
    pub(super) async fn refresh(&self) {
        let _ = timeout(READ_TIMEOUT, self.remote().group.read()).await;
    }

    /// Whether this node serves and can commit.
    pub(super) fn is_fit(&self) -> bool {
        let serves = self
            .state()
            .nodes
            .get(&self.config.node)
            .is_some_and(|own| own.state == NodeState::Serving);
        serves && self.open.load(Ordering::Relaxed) && can_change(&self.remote().group.status())
    }

    pub(crate) fn remote(&self) -> &Remote {
        &self.bus.0.remote
    }

    pub(crate) fn state(&self) -> Arc<State> {
        self.remote().group.state()
    }

    pub(super) fn generation(&self) -> u64 {
        self.remote().group.generation()
    }
}
