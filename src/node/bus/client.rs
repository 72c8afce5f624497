//! Calls LiveKit's workers: first those of this region, and then those of the nearest region that has any.
//!
//! A call is offered again only while no worker has got its grant, so it runs at most once.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use flotilla_model::id::EntryId;
use flotilla_model::operation::OperationKind;
use flotilla_signal::api::worker::{self, CallError, CallResult, WorkerCall};
use flotilla_signal::psrpc::wire::{Request, Response};
use flotilla_signal::psrpc::{Address, BID_TIMEOUT, Message, Selection};
use tokio::time::{sleep, timeout_at};

use super::{Bus, Replies, wall_clock_ns};

/// Time after which a call is offered no more. It lets a worker reconnect, and the API answer within 3 s.
const OFFER_TIME: Duration = Duration::from_millis(1500);
/// The wait for a bid in the first round over several regions, so that those with full workers leave time for others.
const FIRST_BID_TIMEOUT: Duration = Duration::from_millis(250);
const OFFER_INTERVAL: Duration = Duration::from_millis(100);
/// Time beyond a call's timeout in which the worker's own error can still arrive.
pub(super) const RESPONSE_GRACE: Duration = Duration::from_millis(500);
/// How long workers have to list their operations.
pub(super) const LIST_TIME: Duration = Duration::from_secs(1);
/// The expiry of that request. A wrong clock must not make a worker seem dead.
const LIST_EXPIRY: Duration = Duration::from_secs(3600);

impl Bus {
    /// Makes one call.
    pub(super) async fn call(&self, call: &WorkerCall) -> CallResult {
        let last_offer = Instant::now() + OFFER_TIME;
        let mut reason = CallError::NoBus;
        let has_regions = self.0.remote.group.state().regions.own.is_some();
        let mut bid_timeout = if has_regions && call.address.topic.is_empty() {
            FIRST_BID_TIMEOUT
        } else {
            BID_TIMEOUT
        };
        let result = loop {
            match self.offer_anywhere(call, bid_timeout, last_offer).await {
                // After `NoResponse`, a worker may have run the call, so it is not offered again. Of the other
                // errors, the greatest says most about the workers.
                Err(error) if error != CallError::NoResponse => reason = reason.max(error),
                taken => break taken,
            }
            if call.is_optional
                || reason == CallError::NoBus
                || Instant::now() + OFFER_INTERVAL > last_offer
            {
                break Err(reason);
            }
            sleep(OFFER_INTERVAL).await;
            bid_timeout = BID_TIMEOUT;
        };
        let outcome = match &result {
            Ok(response) if response.error.is_empty() => "success",
            Ok(_) => "error",
            Err(CallError::NoResponse) => "no_response",
            Err(CallError::NoBid) => "no_bid",
            Err(_) => "no_worker",
        };
        if !call.is_optional
            && let Some(service) = worker::SERVICES
                .into_iter()
                .find(|one| *one == call.address.service)
        {
            self.0
                .metrics
                .services
                .bus_calls
                .with_label_values(&[service, outcome])
                .inc();
        }
        result
    }

    async fn offer_anywhere(
        &self,
        call: &WorkerCall,
        bid_timeout: Duration,
        last_offer: Instant,
    ) -> CallResult {
        let channel = call.address.requests();
        let is_untaken =
            |result: &CallResult| matches!(result, Err(error) if *error != CallError::NoResponse);
        // Without a subscriber, an offer would only wait for its bid timeout, and delay the offers to other regions.
        let mut result = match self.has_subscriber(&channel).await {
            Ok(true) => self.offer(call, bid_timeout).await,
            Ok(false) if self.0.is_configured => Err(CallError::NotConnected),
            Ok(false) => Err(CallError::NoBus),
            Err(error) => Err(error),
        };
        let mut others = std::pin::pin!(self.regions_with_subscriber(&channel));
        while is_untaken(&result)
            && Instant::now() < last_offer
            && let Some(node) = futures_util::StreamExt::next(&mut others).await
        {
            result = self.offer_through(node, call, bid_timeout).await;
        }
        result
    }

    /// Offers a call once to the workers on this region's bus.
    pub(super) async fn offer(&self, call: &WorkerCall, bid_timeout: Duration) -> CallResult {
        let mut selection = Selection::new(Instant::now() + bid_timeout);
        let request = Request {
            body: call.body.clone(),
            ..Request::default()
        };
        let mut replies = self
            .request(&call.address, request, BID_TIMEOUT + call.timeout)
            .await?;
        let mut refusal = None;
        while let Some(message) = replies.next_before(selection.deadline()).await {
            match message {
                Message::Bid(bid) => selection.handle_bid(Instant::now(), bid),
                // A worker that cannot decode the request says so without a bid.
                Message::Response(response) if !response.error.is_empty() => {
                    refusal = Some(response)
                }
                _ => {}
            }
        }
        let Some(grant) = selection.finish() else {
            return refusal.ok_or(CallError::NoBid);
        };
        let server = grant.server.clone();
        let deadline = Instant::now() + BID_TIMEOUT + call.timeout + RESPONSE_GRACE;
        // The grant may have arrived in spite of an error.
        let _ = self
            .send(call.address.grants(), Message::Grant(grant))
            .await;
        while let Some(response) = replies.response_before(deadline).await {
            // A worker without the grant can answer too, for example if it cannot decode the request.
            if response.server == server {
                return Ok(response);
            }
        }
        Err(CallError::NoResponse)
    }

    /// Returns the ids that the workers on this region's bus list.
    pub(super) async fn list_operations(
        &self,
        kind: OperationKind,
    ) -> Result<BTreeSet<EntryId>, CallError> {
        let request = Request {
            is_for_all: true,
            ..Request::default()
        };
        let mut replies = self
            .request(&worker::list_address(kind), request, LIST_EXPIRY)
            .await?;
        let deadline = Instant::now() + LIST_TIME;
        let mut ids = BTreeSet::new();
        while let Some(response) = replies.response_before(deadline).await {
            ids.extend(worker::listed_ids(&response.body));
        }
        Ok(ids)
    }

    async fn request(
        &self,
        address: &Address,
        request: Request,
        expiry: Duration,
    ) -> Result<Replies, CallError> {
        let id = format!("REQ_{:032x}", rand::random::<u128>());
        let replies = self.expect_replies(id.clone()).expect("the id is random");
        let sent_at_ns = wall_clock_ns();
        let request = Request {
            id,
            caller: self.0.caller.clone(),
            sent_at_ns,
            expires_at_ns: sent_at_ns + expiry.as_nanos() as i64,
            ..request
        };
        self.send(address.requests(), Message::Request(request))
            .await?;
        Ok(replies)
    }
}

impl Replies {
    pub(super) async fn next_before(&mut self, deadline: Instant) -> Option<Message> {
        timeout_at(deadline.into(), self.messages.recv())
            .await
            .ok()?
    }

    async fn response_before(&mut self, deadline: Instant) -> Option<Response> {
        loop {
            if let Message::Response(response) = self.next_before(deadline).await? {
                return Some(response);
            }
        }
    }
}
