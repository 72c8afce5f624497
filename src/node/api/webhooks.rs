//! Delivers queued webhook events while this node is the Raft leader, and marks them as delivered
//! in the replicated state.
//!
//! Each webhook receiver with queued events has its own task, scheduled by [`Delivery`]. See
//! `docs/webhooks.md`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_control::webhooks::Delivery;
use flotilla_model::State;
use flotilla_model::command::Command;
use flotilla_model::id::NodeId;
use flotilla_model::webhook::{Receiver, Webhook, WebhookCommand};
use flotilla_raft::{Group, ProposeError, Role};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::clock::sleep_until;
use crate::proposal::{can_change, new_request};

mod post;

pub use post::Poster;

/// Interval for checking Raft leadership while webhook events are queued. Also the retry delay for
/// failed proposals.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the leader collects successful webhook deliveries before it records them in the Raft
/// log. A new leader sends unrecorded webhooks again.
const CONFIRM_AFTER: Duration = Duration::from_millis(50);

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
    let (mut tasks, mut served) = (JoinSet::new(), BTreeSet::new());
    loop {
        tokio::select! {
            () = group.wait_for(|state| state.outbox.queues.keys().any(|one| !served.contains(one))) => {}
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
            let (group, poster, receiver) = (group.clone(), poster.clone(), receiver.clone());
            tasks.spawn(async move {
                serve(&group, &poster, &receiver).await;
                receiver
            });
        }
    }
}

fn leads(group: &Group) -> bool {
    let status = group.status();
    status.role == Role::Leader && can_change(&status)
}

/// Delivers one webhook receiver's events until its queue is empty or this node loses Raft
/// leadership.
async fn serve(group: &Group, poster: &Poster, receiver: &Receiver) {
    let queue = |state: &State| Some(state.outbox.queues.get(receiver)?.events.clone());
    let (mut delivery, mut done) = (Delivery::default(), Vec::new());
    let (mut posts, mut confirming) = (FuturesUnordered::new(), FuturesUnordered::new());
    while let Some(events) = queue(&group.state()).filter(|_| leads(group)) {
        delivery.handle_queue(&events);
        while let Some((number, event)) = delivery.poll(Instant::now()) {
            let is_failing = delivery.is_failing();
            posts.push(async move {
                let _permit = poster.acquire_permit(receiver, is_failing).await;
                (
                    poster.post(receiver, &event).await,
                    event.room.clone(),
                    number,
                )
            });
        }
        if confirming.is_empty() && !done.is_empty() {
            confirming.push(confirm(group, receiver, std::mem::take(&mut done)));
        }
        tokio::select! {
            Some((outcome, room, number)) = posts.next() => match outcome {
                Ok(()) => {
                    delivery.handle_done(room, number);
                    done.push(number);
                }
                Err(retry_after) => delivery.handle_failure(Instant::now(), room, retry_after),
            },
            Some(unconfirmed) = confirming.next() => done.extend(unconfirmed),
            () = group.wait_for(|state| queue(state).is_none_or(|now| !now.ptr_eq(&events))) => {}
            () = sleep_until(delivery.deadline()) => {}
        }
    }
}

/// Marks webhook events as delivered in the replicated state. Returns an empty list on success, and
/// `numbers` if the proposal fails.
async fn confirm(group: &Group, receiver: &Receiver, numbers: Vec<u64>) -> Vec<u64> {
    let command = Command::Webhook(WebhookCommand::Confirm(receiver.clone(), numbers.clone()));
    let (confirmed, ()) = tokio::join!(group.propose(new_request(), command), sleep(CONFIRM_AFTER));
    if confirmed.is_ok() {
        Vec::new()
    } else {
        numbers
    }
}
