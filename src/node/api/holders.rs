//! Serves clients and API calls whose room is in other regions.
//!
//! A client's region imports the room. An API call goes to a holder, so that no further region stores the room.
//! If a holder does not answer, both go to its backup region. [`flotilla_control::holders`] has the decisions.

use std::time::{Duration, Instant};

use axum::body::{Body, Bytes};
use axum::http::request::Parts;
use axum::response::Response;
use flotilla_model::id::Region;

use super::forwarder::{ExtraTime, Forwarded};
use super::placement::DECLINED;
use super::{Shared, text};
use crate::mesh::Unreachable;

mod calls;
mod clients;
mod lists;

pub(super) use calls::{CallKind, Route};

/// The header that says what the receiver of a forwarded client must have: [`ROOM`], or the participant.
pub(super) const EXPECTS: &str = "flotilla-expects";
pub(super) const ROOM: &str = "room";
/// Time after which no further node of a region is tried.
const REGION_TIMEOUT: Duration = Duration::from_secs(1);
const OUT_OF_REACH: &str = "the regions that have this room do not respond; try again";

/// The outcome of a request to another region.
enum Outcome {
    Response(Response),
    /// The region lacks the room or the participant.
    Declined,
    /// No node has taken the request.
    Unsent,
    /// The connection broke, and the request may have taken effect.
    Interrupted,
}

fn decline() -> Response {
    text(
        DECLINED.as_u16(),
        "this region does not have the room or participant",
    )
}

impl Shared {
    pub(super) fn is_from_other_region(&self, request: &Parts) -> bool {
        let forwarded = request.extensions.get::<Forwarded>();
        forwarded.is_some_and(|one| {
            self.group
                .state()
                .regions
                .nodes
                .contains_key(&one.node(&request.headers))
        })
    }

    async fn send_to(&self, region: &Region, request: &mut Parts, body: &Bytes) -> Outcome {
        let state = self.group.state();
        let began = Instant::now();
        request
            .extensions
            .get_or_insert_default::<ExtraTime>()
            .round_trip = state.regions.round_trip(region);
        for node in self.sessions.remote.reachable_nodes(&state, region) {
            if state.regions.is_silent(region) || began.elapsed() >= REGION_TIMEOUT {
                break;
            }
            match self
                .forwarding
                .send(node, request, Body::from(body.clone()))
                .await
            {
                Ok(response) if response.status() == DECLINED => return Outcome::Declined,
                Ok(response) => return Outcome::Response(response),
                Err(error) if error.is::<Unreachable>() => {}
                Err(_) => return Outcome::Interrupted,
            }
        }
        Outcome::Unsent
    }
}
