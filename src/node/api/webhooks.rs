//! Delivers queued webhook events while this node is the Raft leader, and records the outcomes
//! in the replicated state.
//!
//! Each webhook receiver with queued events has its own task, scheduled by [`Delivery`]. See
//! `docs/webhooks.md`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_control::webhooks::{Delivery, Outcome};
use flotilla_model::State;
use flotilla_model::command::Command;
use flotilla_model::id::NodeId;
use flotilla_model::webhook::{Receiver, Webhook, WebhookCommand};
use flotilla_raft::{Group, ProposeError};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::clock::sleep_until;
use crate::proposal::{leads, new_request};

mod client;
mod post;

pub mod viewers;

pub use post::Poster;

/// Interval for checking Raft leadership while webhook events are queued. Also the retry delay for
/// failed proposals.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the leader collects successful webhook deliveries before it records them in the Raft
/// log. A new leader sends unrecorded webhooks again.
const CONFIRM_AFTER: Duration = Duration::from_millis(50);
/// Maximum number of refused events in one log entry.
const REFUSED_BATCH_MAX: usize = 256;
/// Maximum length of the stored reason for a refusal.
const REASON_CHARS_MAX: usize = 200;

/// Commits this node's webhook configuration. Returns `false` if the Raft group rejects it or has
/// stopped.
pub async fn configure(node: NodeId, group: &Group, webhooks: &BTreeSet<Webhook>) -> bool {
    while *group
        .state()
        .outbox
        .configured
        .get(&node)
        .cloned()
        .unwrap_or_default()
        != *webhooks
    {
        let command = Command::Webhook(WebhookCommand::Configure(node, webhooks.clone()));
        match group.propose(new_request(), command).await {
            Err(ProposeError::Stopped | ProposeError::Rejected(_)) => return false,
            Err(_) => sleep(POLL_INTERVAL).await,
            Ok(_) => {}
        }
    }
    true
}

/// Delivers queued webhooks until the task is dropped.
///
/// # Errors
/// Fails if a receiver's task panics.
pub async fn deliver(group: Group, poster: Arc<Poster>) -> anyhow::Result<()> {
    let mut tasks = JoinSet::new();
    let mut served = BTreeSet::new();
    loop {
        tokio::select! {
            () = group.watch_until(|state| state.outbox.queues.keys().any(|one| !served.contains(one))) => {}
            Some(receiver) = tasks.join_next() => { served.remove(&receiver?); }
        }
        if !leads(&group) {
            sleep(POLL_INTERVAL).await;
            continue;
        }
        for receiver in group
            .state()
            .outbox
            .queues
            .keys()
            .filter(|one| served.insert(Receiver::clone(one)))
        {
            let group = group.clone();
            let poster = poster.clone();
            let receiver = receiver.clone();
            tasks.spawn(async move {
                serve(&group, &poster, &receiver).await;
                receiver
            });
        }
    }
}

/// Delivers one webhook receiver's events until its queue is empty or this node loses Raft
/// leadership.
async fn serve(group: &Group, poster: &Poster, receiver: &Receiver) {
    let queue = |state: &State| Some(state.outbox.queues.get(receiver)?.events.clone());
    let mut delivery = Delivery::new(poster.posts_max(receiver));
    let mut delivered = Vec::new();
    let mut refused = Vec::new();
    let mut posts = FuturesUnordered::new();
    let mut confirming = FuturesUnordered::new();
    let mut refusing = FuturesUnordered::new();
    while let Some(events) = queue(&group.state())
        && leads(group)
    {
        delivery.handle_queue(Instant::now(), &events);
        while let Some((number, event)) = delivery.poll(Instant::now()) {
            let is_failing = delivery.is_failing();
            posts.push(async move {
                let (outcome, why) = poster.post(receiver, &event, is_failing).await;
                (number, event, outcome, why)
            });
        }
        if confirming.is_empty() && !delivered.is_empty() {
            let batch = std::mem::take(&mut delivered);
            confirming.push(record(group, receiver, WebhookCommand::Confirm, batch));
        }
        if refusing.is_empty() && !refused.is_empty() {
            let batch = refused.split_off(refused.len().saturating_sub(REFUSED_BATCH_MAX));
            refusing.push(record(group, receiver, WebhookCommand::Refuse, batch));
        }
        tokio::select! {
            Some((number, event, outcome, why)) = posts.next() => {
                let outcome = delivery.handle_outcome(Instant::now(), number, outcome);
                poster.report(receiver, &event, outcome, &why, "see `flotilla admin webhooks`");
                if outcome == Outcome::Delivered {
                    delivered.push(number);
                } else if outcome == Outcome::Refused {
                    refused.push((number, why.chars().take(REASON_CHARS_MAX).collect()));
                }
            }
            Some(unrecorded) = confirming.next() => delivered.extend(unrecorded),
            Some(unrecorded) = refusing.next() => refused.extend(unrecorded),
            () = group.watch_until(|state| queue(state).is_none_or(|now| !now.ptr_eq(&events))) => {}
            () = sleep_until(delivery.deadline()) => {}
        }
    }
}

/// Proposes `command` for a batch of events. Returns an empty list on success, and `batch` if the
/// proposal fails.
async fn record<T: Clone + Send>(
    group: &Group,
    receiver: &Receiver,
    command: fn(Receiver, Vec<T>) -> WebhookCommand,
    batch: Vec<T>,
) -> Vec<T> {
    let command = Command::Webhook(command(receiver.clone(), batch.clone()));
    let (recorded, ()) = tokio::join!(group.propose(new_request(), command), sleep(CONFIRM_AFTER));
    if recorded.is_ok() { Vec::new() } else { batch }
}
