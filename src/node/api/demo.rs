//! The embedded demo page and its API: tokens, cluster state and, in demo mode, killing a node. The
//! API is unauthenticated, so it needs `demo.enabled`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use flotilla_model::holders::RoomHash;
use flotilla_model::id::{NodeId, ProjectId, RoomName, UnixMillis};
use flotilla_model::room::Room;
use flotilla_signal::token::{self, Claims, VideoGrant};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Shared, header_text, pages, text};
use crate::clock::wall_clock_ms;
use crate::takeover::history::TakeoverRecord;

mod origin;

/// Lifetime of the access tokens issued to the demo page.
const TOKEN_TTL: Duration = Duration::from_secs(6 * 3600);
/// Time without a response after which the demo page shows a node as dead.
const LIVENESS_TIMEOUT: Duration = Duration::from_millis(1500);
/// Maximum number of recent takeovers sent to the page.
const TAKEOVERS_LISTED_MAX: usize = 50;

/// Returns the demo routes, or an empty router unless `demo.enabled` is set.
pub(super) fn routes(shared: &Arc<Shared>) -> Router<Arc<Shared>> {
    if !shared.config.demo {
        return Router::new();
    }
    let api = Router::new()
        .route("/demo/api/cluster", get(cluster))
        .route("/demo/api/session", get(session));
    let api = if shared.config.demo_kill {
        api.route("/demo/api/kill", post(kill))
    } else {
        api.route("/demo/api/kill", post(async || StatusCode::NOT_FOUND))
    };
    Router::new()
        .route("/demo", get(async || Redirect::permanent("/demo/")))
        .route("/demo/", get(async || pages::file("index.html")))
        .route("/demo/console", get(console))
        .route(
            "/demo/assets/{name}",
            get(async |Path(name): Path<String>| pages::file(&format!("assets/{name}"))),
        )
        .merge(api.route_layer(from_fn_with_state(shared.clone(), origin::check)))
}

/// Redirects to the console on this node's admin port.
async fn console(State(shared): State<Arc<Shared>>, headers: HeaderMap) -> Redirect {
    let config = &shared.config;
    let scheme = if config.admin_tls.is_some() {
        "https"
    } else {
        "http"
    };
    let state = shared.group.state();
    let mut address = state.node(shared.node).map_or_else(
        || config.admin_bind.to_string(),
        |node| node.admin_address.clone(),
    );
    if let Ok(bound) = address.parse::<SocketAddr>()
        && bound.ip().is_unspecified()
        && let Some(host) = header_text(&headers, header::HOST).and_then(pages::host_of)
    {
        address = format!("{host}:{}", bound.port());
    }
    Redirect::temporary(&format!("{scheme}://{address}/"))
}

#[derive(Deserialize)]
struct SessionQuery {
    room: String,
    identity: String,
}

async fn session(State(shared): State<Arc<Shared>>, Query(query): Query<SessionQuery>) -> Response {
    if query.room.is_empty() || query.identity.is_empty() {
        return text(400, "room and identity are needed");
    }
    let Some((key, secret)) = shared.sessions.config.keys.signer(&ProjectId::DEFAULT, "") else {
        return text(503, "this node has no API key");
    };
    let now = wall_clock_ms() / 1000;
    let claims = Claims {
        sub: query.identity.clone(),
        name: query.identity.clone(),
        nbf: Some(now),
        exp: Some(now + TOKEN_TTL.as_secs()),
        video: Some(VideoGrant {
            room_join: true,
            room: query.room.clone(),
            can_update_own_metadata: Some(true),
            ..VideoGrant::default()
        }),
        ..Claims::default()
    };
    match token::create(claims, &key, &secret) {
        Ok(token) => Json(json!({
            "token": token,
            "room": query.room,
            "identity": query.identity,
        }))
        .into_response(),
        Err(error) => text(500, error.to_string()),
    }
}

#[derive(Deserialize)]
struct ClusterQuery {
    room: Option<String>,
}

async fn cluster(State(shared): State<Arc<Shared>>, Query(query): Query<ClusterQuery>) -> Response {
    let status = shared.group.status();
    let state = shared.group.state();
    // The page asks any node about all nodes, and about its room.
    state
        .regions
        .nodes
        .keys()
        .for_each(|node| shared.mesh.use_link(*node));
    if let Some(room) = query
        .room
        .as_deref()
        .map(|name| RoomName::new(&ProjectId::DEFAULT, name))
        && !state.regions.other_holders(RoomHash::of(&room)).is_empty()
    {
        let remote = shared.sessions.remote.clone();
        tokio::spawn(async move { remote.hold(&room, false).await });
    }
    let mode = if shared.config.demo_kill {
        "demo"
    } else {
        "dev"
    };
    let mut nodes: Vec<Value> = state
        .all_nodes()
        .map(|node| {
            let participants: u32 = state
                .rooms
                .values()
                .filter_map(|room| room.homes.get(&node.id))
                .sum();
            let votes = status
                .members
                .iter()
                .any(|member| member.node == node.id && member.voter);
            let role = match state.region(&node.region) {
                Ok(region) => region.status.name(),
                Err(_) if votes => "voter",
                Err(_) => "learner",
            };
            json!({
                "id": node.id.0,
                "region": state.regions.own.as_ref().map(|_| node.region.as_str()),
                "client_url": node.client_url,
                "role": role,
                "alive": shared.mesh.is_alive(node.id, LIVENESS_TIMEOUT),
                "participants": participants,
            })
        })
        .collect();
    // Sort, so that every node gives the page the same row order.
    nodes.sort_by_key(|node| node["id"].as_u64());
    let takeovers = query.room.as_deref().map_or_else(Vec::new, |room| {
        let name = RoomName::new(&ProjectId::DEFAULT, room);
        let present = state.rooms.get(&name);
        let recent = shared.takeovers.list(None).into_iter().rev();
        let of_room = recent.filter(|takeover| takeover.room == name);
        let view = |takeover: TakeoverRecord| takeover_view(&takeover, present);
        of_room
            .filter_map(view)
            .take(TAKEOVERS_LISTED_MAX)
            .collect()
    });
    let room = query
        .room
        .and_then(|name| {
            state
                .rooms
                .get(&RoomName::new(&ProjectId::DEFAULT, &name))
                .cloned()
        })
        .map(|room| {
            let participants: Vec<Value> = room
                .participants
                .values()
                .filter(|participant| !participant.permission.hidden)
                .map(|participant| {
                    json!({
                        "identity": participant.identity.0,
                        "node": participant.home.0,
                        "epoch": participant.epoch.0,
                    })
                })
                .collect();
            let routes: Vec<Value> = room
                .routes
                .keys()
                .flat_map(|track| {
                    let relays = state.relays(&room, track).into_owned();
                    relays.into_iter().map(move |route| {
                        json!({ "track": track.0, "from": route.from.0, "to": route.to.0 })
                    })
                })
                .collect();
            json!({
                "name": room.name.name(),
                "version": room.version.0,
                "participants": participants,
                "routes": routes,
            })
        });
    Json(json!({
        "node": shared.node.0,
        "mode": mode,
        "leader": status.leader.map(|leader| leader.0),
        "term": status.term,
        "time": UnixMillis(wall_clock_ms()).0,
        "nodes": nodes,
        "room": room,
        "takeovers": takeovers,
    }))
    .into_response()
}

/// Returns a takeover as JSON, or `None` if the participant is hidden or has left.
fn takeover_view(takeover: &TakeoverRecord, room: Option<&Arc<Room>>) -> Option<Value> {
    let mut present = room?.participants.values();
    let participant = present
        .find(|participant| participant.sid == takeover.sid && !participant.permission.hidden)?;
    let at = |time: Option<UnixMillis>| time.map(|time| time.0);
    Some(json!({
        "identity": participant.identity.0,
        "epoch": takeover.epoch.0,
        "cause": takeover.cause.name(),
        "from": takeover.from.0,
        "to": takeover.to.0,
        "heard_at": at(takeover.heard_at),
        "detected_at": at(takeover.detected_at),
        "decided_at": takeover.decided_at.0,
        "adopted_at": at(takeover.adopted.map(|(at, _)| at)),
        "first_packet_at": at(takeover.first_packet_at),
    }))
}

#[derive(Deserialize)]
struct KillQuery {
    node: u64,
}

async fn kill(State(shared): State<Arc<Shared>>, Query(query): Query<KillQuery>) -> Response {
    let node = NodeId(query.node);
    if node == shared.node {
        // Delay killing the process, so that the HTTP response reaches the demo page.
        tokio::spawn(async {
            tokio::time::sleep(Duration::from_millis(50)).await;
            crate::mesh::crash();
        });
        return Json(json!({ "killed": true })).into_response();
    }
    match shared.mesh.crash(node).await {
        Ok(()) => Json(json!({ "killed": true })).into_response(),
        Err(reason) => text(502, reason),
    }
}
