//! Merges the lists of rooms, egresses and ingresses that several regions have.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::body::Bytes;
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode};
use flotilla_control::holders::is_out_of_reach;
use flotilla_model::State;
use flotilla_model::holders::RoomHash;
use flotilla_model::id::{ProjectId, Region, RoomName};
use flotilla_signal::api::{ApiError, Code, Format, Query, egress, ingress, room};
use futures_util::future::join_all;

use super::{OUT_OF_REACH, Outcome};
use crate::api::Shared;
use crate::api::forwarder::Forwarded;
use crate::api::twirp::unavailable;

/// The header with the region whose rooms a forwarded `ListRooms` asks for.
const HOLDER: &str = "flotilla-holder";
/// Timeout for one region's part of a list. After it, the backup region is asked.
const LIST_TIMEOUT: Duration = Duration::from_secs(4);

/// The source of one holder's part of a list.
enum Part {
    Here,
    Response(Vec<u8>),
}

impl Shared {
    /// Completes this region's response to `ListEgress` with those of all others that answer.
    pub(in crate::api) async fn complete_egresses(
        &self,
        own: Vec<u8>,
        format: Format,
        request: &Parts,
        body: &Bytes,
    ) -> Result<Vec<u8>, ApiError> {
        let state = self.group.state();
        if state.regions.own.is_none() || request.extensions.get::<Forwarded>().is_some() {
            return Ok(own);
        }
        let mut all = self
            .parts_of(
                state.regions.others().map(|(region, _)| region).collect(),
                request,
                body,
            )
            .await;
        all.push(own);
        egress::merge_lists(format, &all)
    }

    /// Answers `ListRooms` from the holders of `names`, or from all regions. A full list lacks the rooms of a
    /// region if neither it nor its backup region answers.
    pub(in crate::api) async fn list_rooms(
        &self,
        (query, names): (&Query, &BTreeSet<RoomName>),
        format: Format,
        request: &Parts,
        body: &Bytes,
    ) -> Result<Vec<u8>, ApiError> {
        let state = self.group.read().await.map_err(unavailable)?;
        if state.regions.own.is_none() {
            return query.run(&state);
        }
        if request.extensions.get::<Forwarded>().is_some() {
            let holder = request
                .headers
                .get(HOLDER)
                .map_or(&[][..], HeaderValue::as_bytes);
            return self
                .list_rooms_of(
                    &String::from_utf8_lossy(holder).as_ref().into(),
                    query,
                    names,
                )
                .await;
        }
        let known: Vec<_> = names
            .iter()
            .map(|name| state.regions.holders(RoomHash::of(name)))
            .collect();
        let holders: BTreeSet<_> = if known.is_empty() || known.iter().any(Vec::is_empty) {
            state.regions.present().map(|(region, _)| region).collect()
        } else {
            known.iter().flatten().copied().collect()
        };
        let parts = holders.into_iter().map(async |holder| {
            let part = match self.part_of(holder, request, body).await? {
                Part::Here => self.list_rooms_of(holder, query, names).await.ok()?,
                Part::Response(part) => part,
            };
            Some((holder, part))
        });
        let (listed, parts): (BTreeSet<_>, Vec<_>) =
            join_all(parts).await.into_iter().flatten().unzip();
        for (name, holders) in names.iter().zip(known) {
            if !holders.iter().any(|holder| listed.contains(holder))
                && is_out_of_reach(&state, name, |_| false)
            {
                return Err(ApiError::new(Code::Unavailable, OUT_OF_REACH));
            }
        }
        room::merge_lists(format, &parts)
    }

    /// Runs `ListRooms` on the local rooms that `holder` holds.
    async fn list_rooms_of(
        &self,
        holder: &Region,
        query: &Query,
        names: &BTreeSet<RoomName>,
    ) -> Result<Vec<u8>, ApiError> {
        let state = self.group.state();
        let mut selected: Vec<_> = if names.is_empty() {
            state.rooms.keys().collect()
        } else {
            names.iter().collect()
        };
        let theirs = state.regions.index.get(holder);
        selected
            .retain(|name| theirs.is_some_and(|theirs| theirs.contains_key(&RoomHash::of(name))));
        // The counts include the participants of the other holders.
        let others = selected
            .iter()
            .filter_map(|name| state.regions.sources.get(*name))
            .flatten();
        self.sessions
            .remote
            .catch_up_with(others.filter(|other| *other != holder).cloned().collect())
            .await;
        let state = self.group.state();
        let mut part = State::default();
        part.rooms = selected
            .into_iter()
            .filter_map(|name| Some((name.clone(), state.rooms.get(name)?.clone())))
            .collect();
        query.run(&part)
    }

    /// Completes this region's response to `ListIngress` with the streams into other regions' rooms.
    pub(in crate::api) async fn complete_ingresses(
        &self,
        own: Vec<u8>,
        (project, format): (&ProjectId, Format),
        request: &Parts,
        body: &Bytes,
    ) -> Result<Vec<u8>, ApiError> {
        let state = self.group.state();
        if state.regions.own.is_none() || request.extensions.get::<Forwarded>().is_some() {
            return Ok(own);
        }
        let rooms = ingress::listed_rooms(project, format, &own)?;
        let holders: BTreeSet<_> = rooms
            .iter()
            .flat_map(|name| state.missing_holders(name))
            .collect();
        ingress::merge_lists(format, &own, &self.parts_of(holders, request, body).await)
    }

    /// Returns the responses of other regions for the parts of `holders`.
    async fn parts_of(
        &self,
        holders: BTreeSet<&Region>,
        request: &Parts,
        body: &Bytes,
    ) -> Vec<Vec<u8>> {
        let parts = join_all(
            holders
                .into_iter()
                .map(|holder| self.part_of(holder, request, body)),
        )
        .await;
        let others = parts.into_iter().filter_map(|part| match part? {
            Part::Here => None,
            Part::Response(part) => Some(part),
        });
        others.collect()
    }

    /// Sends a request for a list to `holder`, or else to its backup region.
    async fn part_of(&self, holder: &Region, request: &Parts, body: &Bytes) -> Option<Part> {
        let state = self.group.state();
        let mut request = request.clone();
        request.headers.insert(
            HOLDER,
            HeaderValue::from_bytes(holder.as_str().as_bytes()).ok()?,
        );
        let regions: Vec<_> = state.regions.holder_and_backups(holder).collect();
        for region in regions {
            if Some(region) == state.regions.own_name() {
                return Some(Part::Here);
            }
            if let Ok(Outcome::Response(response)) =
                tokio::time::timeout(LIST_TIMEOUT, self.send_to(region, &mut request, body)).await
                && response.status() == StatusCode::OK
                && let Ok(part) = axum::body::to_bytes(response.into_body(), usize::MAX).await
            {
                return Some(Part::Response(part.into()));
            }
        }
        None
    }
}
