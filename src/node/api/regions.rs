//! Tells clients and backends which region to use. Every call needs a valid token.
//!
//! `GET /settings/regions` returns LiveKit's `RegionSettings` for the caller. Backends call `GET
//! /regions/nearest?address=` to get the settings for a client's address. `POST /regions/token`
//! returns a `TokenSourceResponse` with the caller's join token and the nearest region's URL.

use std::net::IpAddr;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Query, State};
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use flotilla_control::nearest::nearest;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{Shared, bearer, discard, text};

pub(super) fn routes() -> Router<Arc<Shared>> {
    Router::new()
        .route("/settings/regions", get(list))
        .route("/regions/nearest", get(list))
        .route("/regions/token", post(token_source))
}

#[derive(Deserialize)]
struct Client {
    address: Option<IpAddr>,
}

/// The JSON form of `livekit.RegionInfo`. Protobuf's JSON mapping encodes 64-bit integers as
/// strings.
#[derive(Serialize)]
struct RegionInfo {
    region: String,
    url: String,
    distance: String,
}

async fn list(
    State(shared): State<Arc<Shared>>,
    Query(client): Query<Client>,
    Extension(source): Extension<IpAddr>,
    headers: HeaderMap,
) -> Response {
    if let Err(refusal) = shared.verify(bearer(&headers)).await {
        return text(401, refusal.to_string());
    }
    let regions = open_regions(&shared, &client, source, &headers);
    (
        [(header::CACHE_CONTROL, "private, max-age=5")],
        Json(json!({ "regions": regions })),
    )
        .into_response()
}

/// Returns the nearest region's URL and echoes the caller's token. It issues no new token, because
/// only the application's backend may do that.
async fn token_source(
    State(shared): State<Arc<Shared>>,
    Query(client): Query<Client>,
    Extension(source): Extension<IpAddr>,
    headers: HeaderMap,
    body: Body,
) -> Response {
    discard(body);
    match shared.verify(bearer(&headers)).await {
        Ok(claims) if claims.joinable_room(None).is_ok() => {}
        Ok(_) => return text(401, "the token does not allow joining a room"),
        Err(refusal) => return text(401, refusal.to_string()),
    }
    let Some(best) = open_regions(&shared, &client, source, &headers)
        .into_iter()
        .next()
    else {
        return text(503, "no region takes participants");
    };
    let answer = json!({ "server_url": best.url, "participant_token": bearer(&headers) });
    ([(header::CACHE_CONTROL, "no-store")], Json(answer)).into_response()
}

fn open_regions(
    shared: &Shared,
    client: &Client,
    source: IpAddr,
    headers: &HeaderMap,
) -> Vec<RegionInfo> {
    // Trusting `X-Forwarded-For` is safe: a forged address only changes the caller's own region
    // ranking.
    let forwarded = || {
        headers
            .get("x-forwarded-for")?
            .to_str()
            .ok()?
            .split(',')
            .next()?
            .trim()
            .parse()
            .ok()
    };
    let state = shared.group.state();
    let info = |region: &str, url: &str, distance_ms: u32| RegionInfo {
        region: region.to_owned(),
        url: url.to_owned(),
        distance: distance_ms.to_string(),
    };
    if state.regions.own.is_none() {
        return vec![info(&shared.config.region, &shared.region_url, 0)];
    }
    let choices = nearest(
        &state.regions,
        client.address.or_else(forwarded).or(Some(source)),
    );
    choices
        .iter()
        .map(|choice| info(choice.region.as_str(), choice.url, choice.distance_ms))
        .collect()
}
