//! Posts the webhook events of this node's viewers, in parallel and in order per viewer.
//!
//! The standby gets each event first, so that it can post the viewer's departure if this node dies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_control::webhooks::{Delivery, Outcome};
use flotilla_model::webhook::{Outbox, Receiver};
use flotilla_rooms::receipt::Receipt;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::oneshot;

use super::Poster;
use crate::clock::sleep_until;
use crate::hub::Hub;
use crate::telemetry::Metrics;

/// Maximum time for which new events wait for the standby's acknowledgement.
const STANDBY_TIMEOUT: Duration = Duration::from_millis(500);

/// Delivers the viewers' events until the task is dropped.
pub async fn deliver(hub: Hub, poster: Arc<Poster>, metrics: Arc<Metrics>) {
    let mut deliveries: BTreeMap<Receiver, Delivery> = BTreeMap::new();
    let mut posts = FuturesUnordered::new();
    let mut copying = FuturesUnordered::new();
    loop {
        for (receiver, delivery) in &mut deliveries {
            while let Some((number, event)) = delivery.poll(Instant::now()) {
                let poster = &poster;
                let receiver = receiver.clone();
                let is_failing = delivery.is_failing();
                posts.push(async move {
                    let (outcome, why) = poster.post(&receiver, &event, is_failing).await;
                    (receiver, number, event, outcome, why)
                });
            }
        }
        let deadline = deliveries.values().filter_map(Delivery::deadline).min();
        tokio::select! {
            () = hub.webhooks_changed(), if copying.is_empty() => copying.push(copy(&hub)),
            Some(outbox) = copying.next() => {
                metrics.audience.observe_outbox(&outbox);
                deliveries.retain(|receiver, _| outbox.queues.contains_key(receiver));
                for (receiver, queue) in &outbox.queues {
                    let delivery = deliveries.entry(receiver.clone());
                    let delivery = delivery.or_insert_with(|| Delivery::new(poster.posts_max(receiver)));
                    delivery.handle_queue(Instant::now(), &queue.events);
                }
            }
            Some((receiver, number, event, outcome, why)) = posts.next() => {
                let delivery = deliveries.get_mut(&receiver);
                let outcome = delivery.map_or(outcome, |one| one.handle_outcome(Instant::now(), number, outcome));
                poster.report(&receiver, &event, outcome, &why, "a viewer's event is not kept");
                if matches!(outcome, Outcome::Delivered | Outcome::Refused) {
                    hub.with_rooms(|rooms, _| rooms.confirm_webhook(&receiver, number));
                }
            }
            () = sleep_until(deadline) => {}
        }
    }
}

/// Sends the changes to the standby, and returns the queued events once it has them.
async fn copy(hub: &Hub) -> Outbox {
    let (acknowledge, acknowledged) = oneshot::channel();
    let receipt = Receipt::new(move || _ = acknowledge.send(()));
    let outbox = hub.with_rooms(move |rooms, _| rooms.copy_webhooks(&receipt));
    let _ = tokio::time::timeout(STANDBY_TIMEOUT, acknowledged).await;
    outbox
}
