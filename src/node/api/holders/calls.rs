//! Passes a call of the server API to the region that has its room or its record.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::body::Bytes;
use axum::http::request::Parts;
use axum::response::Response;
use flotilla_control::holders::is_out_of_reach;
use flotilla_model::holders::RoomHash;
use flotilla_model::id::{EntryId, Region, RoomName};
use flotilla_signal::api::{ApiError, Call, Code, Scope};

use super::{OUT_OF_REACH, Outcome, decline};
use crate::api::Shared;
use crate::api::forwarder::{ExtraTime, Forwarded};
use crate::api::twirp::unavailable;

fn interrupted(region: &Region) -> ApiError {
    unavailable(format!(
        "region {region} has stopped responding; the call may have taken effect"
    ))
}

/// What the routing of an API call depends on.
pub(in crate::api) struct Route {
    scope: Scope,
    kind: CallKind,
    attempt: Option<EntryId>,
}

impl Route {
    pub(in crate::api) fn of(call: &Call) -> Self {
        Self {
            scope: call.scope(),
            kind: CallKind::of(call),
            attempt: match call {
                Call::Steps { attempt, .. } => attempt.clone(),
                _ => None,
            },
        }
    }
}

/// What a call needs of its room's region.
#[derive(Clone, Copy, Default)]
pub(in crate::api) struct CallKind {
    is_write: bool,
    /// How long the call may wait for a client or a worker.
    wait: Duration,
}

impl CallKind {
    const fn of(call: &Call) -> Self {
        Self {
            is_write: matches!(
                call,
                Call::Propose { .. }
                    | Call::Steps {
                        change: Some(_),
                        ..
                    }
            ),
            wait: match call {
                Call::Rpc(rpc) => rpc.timeout,
                Call::Steps {
                    change: Some(wait), ..
                } => *wait,
                _ => Duration::ZERO,
            },
        }
    }
}

impl Shared {
    /// Passes an API call to a region that has its room. Returns `None` if this region must execute the call,
    /// because it has the room, or no region does.
    pub(in crate::api) async fn call_in_other_region(
        &self,
        name: &RoomName,
        kind: CallKind,
        request: &mut Parts,
        body: &Bytes,
    ) -> Result<Option<Response>, ApiError> {
        if self.group.state().regions.own.is_none() {
            return Ok(None);
        }
        let state = self.read_or_local().await;
        let hash = RoomHash::of(name);
        let has_room = state.rooms.contains_key(name);
        if request.extensions.get::<Forwarded>().is_some() {
            return Ok((!has_room).then(decline));
        }
        // A change would make a backup region a holder, and so bring the room to a third region. A region that
        // is no replica is about to drop its copy.
        let able = if kind.is_write {
            state.regions.holders(hash)
        } else {
            state.regions.replicas(hash)
        };
        if has_room
            && state.missing_holders(name).is_empty()
            && able
                .iter()
                .any(|region| Some(*region) == state.regions.own_name())
        {
            return Ok(None);
        }
        request.extensions.insert(ExtraTime {
            wait: kind.wait,
            ..ExtraTime::default()
        });
        let mut regions: Vec<_> = state
            .regions
            .holders(hash)
            .into_iter()
            .flat_map(|holder| state.regions.holder_and_backups(holder))
            .cloned()
            .collect();
        let mut declined = BTreeSet::new();
        for is_listed in [true, false] {
            for region in &regions {
                if Some(region) == state.regions.own_name() {
                    if has_room {
                        return Ok(None);
                    }
                    continue;
                }
                match self.send_to(region, request, body).await {
                    Outcome::Response(response) => return Ok(Some(response)),
                    Outcome::Declined => _ = declined.insert(region.clone()),
                    Outcome::Unsent => {}
                    Outcome::Interrupted => return Err(interrupted(region)),
                }
            }
            if is_listed && !has_room {
                regions = self
                    .sessions
                    .remote
                    .locate(name)
                    .await
                    .having(hash)
                    .into_iter()
                    .cloned()
                    .collect();
            } else {
                break;
            }
        }
        if !has_room && is_out_of_reach(&state, name, |region| declined.contains(region)) {
            return Err(ApiError::new(Code::Unavailable, OUT_OF_REACH));
        }
        Ok(None)
    }

    /// Passes a call of the server API to the region with its record or its room. Returns `None` if that is this one.
    pub(in crate::api) async fn route_call(
        &self,
        route: Route,
        request: &mut Parts,
        body: &Bytes,
    ) -> Result<Option<Response>, ApiError> {
        let state = self.group.state();
        if state.regions.own.is_none() {
            return Ok(None);
        }
        let is_forwarded = request.extensions.get::<Forwarded>().is_some();
        let (named, sought) = match &route.scope {
            Scope::Egress(id) => match state.regions.of_egress(id) {
                Some(region) => (Some(region.clone()), route.attempt.as_ref()),
                None => (None, Some(id)),
            },
            _ => (None, route.attempt.as_ref()),
        };
        let mut found = None;
        if let Some(id) = sought {
            found = self.runner.bus.region_of(id).await;
            if found.is_none() && !is_forwarded {
                found = self.runner.bus.locate(id).await;
            }
        }
        match (found.or(named), &route.scope) {
            (Some(owner), _) if !is_forwarded => {
                request.extensions.insert(ExtraTime {
                    wait: route.kind.wait,
                    ..ExtraTime::default()
                });
                self.call_in(&owner, request, body).await
            }
            (None, Scope::Room(room)) => {
                self.call_in_other_region(room, route.kind, request, body)
                    .await
            }
            _ => Ok(None),
        }
    }

    /// Passes an API call to `owner`, or else to its backup region.
    async fn call_in(
        &self,
        owner: &Region,
        request: &mut Parts,
        body: &Bytes,
    ) -> Result<Option<Response>, ApiError> {
        let state = self.group.state();
        for region in state.regions.holder_and_backups(owner).collect::<Vec<_>>() {
            if Some(region) == state.regions.own_name() {
                return Ok(None);
            }
            match self.send_to(region, request, body).await {
                Outcome::Response(response) => return Ok(Some(response)),
                Outcome::Interrupted => return Err(interrupted(region)),
                Outcome::Declined | Outcome::Unsent => {}
            }
        }
        Err(unavailable(
            "the regions that have this record do not respond; try again",
        ))
    }
}
