//! Keeps the attempts of one API request from reaching two workers.
//!
//! A backend's retry has the same idempotency key, but can reach another node. So each attempt commits an
//! [`Operation`] before it offers anything.

use std::time::Duration;

use flotilla_model::command::{Command, Rejection};
use flotilla_model::id::RoomName;
use flotilla_model::operation::{Operation, OperationCommand, OperationKind, Stage};

use super::step::{Context, Next, Step, Steps};
use super::{ApiError, ApiRequest};
use crate::id_source::format_sid;
use crate::session::CommitError;

/// Interval at which a retry checks the earlier attempt.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time after which an attempt to start something has either succeeded or died with its node, in milliseconds.
const START_MS: u64 = 6000;

/// Returns the record that the attempts of `request` share, if it has an idempotency key.
pub(super) fn record(request: &ApiRequest<'_>, prefix: &str, room: &RoomName) -> Option<Operation> {
    let id = format_sid(
        prefix,
        flotilla_model::encoding::digest(&request.request_id?),
    );
    Some(Operation::new(
        id.into(),
        OperationKind::Request,
        request.config.region.as_str().into(),
        room.clone(),
    ))
}

/// Commits the beginning of an attempt. `next` gets false if another has begun since the state of `context`.
pub(super) fn begin<T: 'static>(
    context: Context<'_>,
    record: Operation,
    next: impl FnOnce(Context<'_>, bool) -> Steps<T> + Send + 'static,
) -> Steps<T> {
    let earlier = context
        .state
        .operation(&record.id)
        .map(|earlier| earlier.written_at);
    Step::try_propose(
        Command::Operation(OperationCommand::Replace(record.into(), earlier)),
        |context, result| match result {
            Ok(()) => next(context, true),
            Err(CommitError::Rejected(Rejection::ConcurrentChange)) => next(context, false),
            Err(error) => Err(ApiError::from(&error)),
        },
    )
}

/// Runs `start` while no other attempt does, unless `find` shows that one has succeeded.
pub(super) fn start_alone<T: Send + 'static>(
    context: Context<'_>,
    record: Option<Operation>,
    find: impl Fn(Context<'_>) -> Option<T> + Send + 'static,
    start: impl FnOnce(Context<'_>) -> Steps<T> + Send + 'static,
) -> Steps<T> {
    let Some(record) = record else {
        return start(context);
    };
    if let Some(started) = find(context) {
        return Ok(Step::Done(started));
    }
    if context.state.operation(&record.id).is_some_and(|earlier| {
        earlier.stage.is_open() && context.now < earlier.written_at.after(START_MS)
    }) {
        return Step::wait(POLL_INTERVAL, |context| {
            start_alone(context, Some(record), find, start)
        });
    }
    begin(context, record.clone(), |context, is_first| {
        if !is_first {
            return start_alone(context, Some(record), find, start);
        }
        let finish = Next::new(move |_, result| match result {
            Ok(started) => Ok(Step::Done(started)),
            Err(error) => Step::try_propose(
                Operation {
                    stage: Stage::Abandoned,
                    ..record
                },
                |_, _| Err(error),
            ),
        });
        Step::chain(start(context), context, finish)
    })
}
