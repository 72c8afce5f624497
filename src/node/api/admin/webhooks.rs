//! Admin RPCs that list undelivered webhook events and resend the refused ones.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::command::Command;
use flotilla_model::id::ProjectId;
use flotilla_model::webhook::{Notice, Outbox, QueuedEvent, Receiver, WebhookCommand};
use flotilla_signal::api::webhook;
use tonic::Status;
use tracing::info;
use url::Url;

use super::page::Pager;
use super::proto;
use super::service::AdminService;

/// Maximum number of events that one log entry resends.
const BATCH_MAX: usize = 1000;

/// An event with its receiver, and with the reason if it was refused.
type Undelivered<'a> = (&'a Receiver, &'a QueuedEvent, Option<&'a str>);

impl AdminService {
    pub(super) async fn webhooks(
        &self,
        (project, request): (ProjectId, proto::ListWebhooksRequest),
    ) -> Result<proto::ListWebhooksResponse, Status> {
        let pager = Pager::new(request.page.as_ref())?;
        let applied = self.applied(request.consistency).await?;
        let events = undelivered(&applied.state.outbox, &project, &request.room).into_iter();
        let (events, next_page_token) = pager.take(events.filter_map(|(number, event)| {
            let key = format!("{number:020}");
            let event = pager.is_after(&[&key]).then(|| describe(number, event))?;
            pager
                .matches(&[
                    &event.room,
                    &event.event,
                    &event.id,
                    &event.url,
                    &event.identity,
                    &event.subject,
                ])
                .then(|| (vec![key], event))
        }));
        Ok(proto::ListWebhooksResponse {
            position: self.position(&applied),
            events,
            next_page_token,
        })
    }

    pub(super) async fn resend(
        &self,
        (project, request): (ProjectId, proto::ResendWebhooksRequest),
    ) -> Result<proto::ResendWebhooksResponse, Status> {
        if request.all != request.numbers.is_empty() {
            return Err(Status::invalid_argument("either numbers or all is needed"));
        }
        let applied = self
            .applied(proto::Consistency::Linearizable.into())
            .await?;
        let mut events = undelivered(&applied.state.outbox, &project, &request.room);
        let wanted: BTreeSet<_> = request.numbers.iter().collect();
        if let Some(number) = wanted.iter().find(|number| !events.contains_key(**number)) {
            let scope = if request.room.is_empty() {
                ""
            } else {
                " of this room"
            };
            return Err(Status::not_found(format!(
                "no undelivered webhook event{scope} has number {number}"
            )));
        }
        events.retain(|number, _| request.all || wanted.contains(number));
        let selected = events.len();
        events.retain(|_, (.., reason)| reason.is_some());
        let mut numbers: Vec<_> = events.keys().copied().collect();
        // An earlier resend has given its events higher numbers.
        numbers.sort_by_key(|number| events[number].1.at);
        for batch in numbers.chunks(BATCH_MAX) {
            let command = Command::Webhook(WebhookCommand::Resend(batch.to_vec()));
            self.execute(command).await?;
        }
        let state = self.context.group.state();
        let left = state
            .outbox
            .refused()
            .filter(|(number, _)| events.contains_key(number))
            .count();
        info!(
            events = numbers.len() - left,
            "an operator resent refused webhooks"
        );
        if left > 0 {
            return Err(Status::resource_exhausted(format!(
                "the outbox has no space for {left} of the events; they stay refused"
            )));
        }
        Ok(proto::ResendWebhooksResponse {
            position: self.position_now(),
            resent: numbers.len() as u64,
            already_queued: (selected - numbers.len()) as u64,
        })
    }
}

/// Returns the queued and refused events of `room` by number. An empty name selects all the project's rooms.
fn undelivered<'a>(
    outbox: &'a Outbox,
    project: &ProjectId,
    room: &str,
) -> BTreeMap<u64, Undelivered<'a>> {
    let queued = outbox.queues.iter().flat_map(|(receiver, queue)| {
        queue
            .events
            .iter()
            .map(move |(number, event)| (*number, (receiver, &**event, None)))
    });
    let refused = outbox
        .refused()
        .map(|(number, one)| (number, (&one.receiver, &*one.event, Some(&*one.reason))));
    queued
        .chain(refused)
        .filter(|(_, (_, event, _))| {
            event.room.is_in(project) && ["", event.room.name()].contains(&room)
        })
        .collect()
}

fn describe(number: u64, (receiver, queued, reason): Undelivered<'_>) -> proto::UndeliveredWebhook {
    let (event, id) = webhook::name_and_id(queued).unwrap_or_default();
    let url = Url::parse(&receiver.url).map(|url| url.origin().ascii_serialization() + url.path());
    let notice = queued.content().map(|(_, notice)| notice);
    let identity = notice.iter().flat_map(Notice::identities).next();
    proto::UndeliveredWebhook {
        identity: identity.map(ToString::to_string).unwrap_or_default(),
        subject: match &notice {
            Some(Notice::Published(.., track) | Notice::Unpublished(.., track)) => {
                track.sid.to_string()
            }
            Some(Notice::Job(of)) => of.job.id().0,
            Some(Notice::Ingress(ingress, ..)) => ingress.id.to_string(),
            Some(Notice::Operation(operation)) => operation.id.to_string(),
            _ => String::new(),
        },
        number,
        id,
        event,
        room: queued.room.name().to_owned(),
        url: url.unwrap_or_default(),
        created_at_ms: queued.at.0,
        refused: reason.is_some(),
        reason: reason.unwrap_or_default().to_owned(),
    }
}
