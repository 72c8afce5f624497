//! Admin calls between nodes. They use the cluster port, because an admin port is usually on a loopback address.
//!
//! See `docs/adr/console.md`.

use std::future::poll_fn;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use flotilla_model::id::{NodeId, Region};
use flotilla_net::tcp::stream::Caller;
use flotilla_raft::{Lane, PeerChannel};
use percent_encoding::percent_decode;
use tokio::sync::watch;
use tonic::Status;
use tower_service::Service as _;
use tracing::{Instrument as _, info_span};

use super::access::{Access, PROJECT, may_be_forwarded, method_of};
use super::proto::admin_client::AdminClient;
use super::service::AdminService;
use super::{AdminContext, methods};
use crate::api::header_text;
use crate::mesh::Unreachable;
use crate::regions::Remote;

/// The metadata key with the id of the node that should answer.
const NODE: &str = "flotilla-node";
/// The metadata key with the percent-encoded name of the region that should answer.
const REGION: &str = "flotilla-region";
/// The metadata key with the address of a forwarded call's client. Only the cluster port reads it.
const CALLER: &str = "flotilla-caller";
/// Timeout for a forwarded call. It exceeds those of a commit and of a call to all nodes.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for one node's part of a list.
const PART_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the admin service for the cluster port, whose mutual TLS admits only nodes.
pub fn routes_for_peers(context: AdminContext) -> Router {
    let own = context.node;
    methods(context, watch::channel(true).1).layer(from_fn_with_state(own, check))
}

async fn check(State(own): State<NodeId>, request: Request, next: Next) -> Response {
    let method = method_of(&request);
    if !may_be_forwarded(method) {
        return Status::permission_denied(format!(
            "{method} cannot be forwarded: call the admin port of node {own}"
        ))
        .into_http();
    }
    match named_node(request.headers()) {
        // This node has the address that another one had.
        Ok(Some(node)) if node != own => Status::from(Unreachable(node)).into_http(),
        _ => {
            let caller = header_text(request.headers(), CALLER)
                .unwrap_or("a node")
                .to_owned();
            run_for(&caller, request, next).await
        }
    }
}

/// Runs a call, so that each of its log lines names the caller.
async fn run_for(caller: &str, request: Request, next: Next) -> Response {
    next.run(request)
        .instrument(info_span!("admin", caller))
        .await
}

/// Forwards a call whose metadata names another node or region.
pub(super) async fn forward(
    State(remote): State<Remote>,
    mut request: Request,
    next: Next,
) -> Response {
    let caller = Caller::of(request.extensions()).map(|caller| caller.address().to_string());
    let caller = match request.extensions().get() {
        Some(Access::Named(token)) => {
            format!("token {} from {}", token.name, caller.unwrap_or_default())
        }
        _ => caller.unwrap_or_default(),
    };
    let node = match target(&remote, request.headers()) {
        Ok(node) if node == remote.mesh.own_id() => return run_for(&caller, request, next).await,
        Ok(node) => node,
        Err(status) => return status.into_http(),
    };
    let mut call = http::Request::new(tonic::body::Body::new(std::mem::take(request.body_mut())));
    *call.method_mut() = http::Method::POST;
    *call.uri_mut() = request.uri().clone();
    call.headers_mut()
        .insert(header::CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
    call.headers_mut().insert(NODE, node.0.into());
    if let Some(project) = request.headers().get(PROJECT) {
        call.headers_mut().insert(PROJECT, project.clone());
    }
    if let Ok(caller) = format!("{caller} at node {}", remote.mesh.own_id()).parse() {
        call.headers_mut().insert(CALLER, caller);
    }
    let rpc = |mut channel: PeerChannel| async move {
        poll_fn(|context| channel.poll_ready(context))
            .await
            .map_err(Status::from_error)?;
        channel
            .call(call)
            .await
            .map(tonic::Response::new)
            .map_err(Status::from_error)
    };
    match remote
        .mesh
        .call(node, Lane::Clients, FORWARD_TIMEOUT, rpc)
        .await
    {
        Ok(response) => {
            let (head, body) = response.into_parts();
            let mut response = Response::new(Body::new(body));
            *response.status_mut() = head.status;
            *response.headers_mut() = head.headers;
            // gRPC-Web appends the trailers to the body.
            response.headers_mut().remove(header::CONTENT_LENGTH);
            response
        }
        Err(error) => Status::from(error).into_http(),
    }
}

fn named_node(headers: &HeaderMap) -> Result<Option<NodeId>, Status> {
    let Some(value) = headers.get(NODE) else {
        return Ok(None);
    };
    let id = value.to_str().ok().and_then(|id| id.parse().ok());
    id.map(|id| Some(NodeId(id)))
        .ok_or_else(|| Status::invalid_argument(format!("{NODE} must be a node's id")))
}

fn target(remote: &Remote, headers: &HeaderMap) -> Result<NodeId, Status> {
    let own = remote.mesh.own_id();
    let state = remote.group.state();
    if let Some(node) = named_node(headers)? {
        return state
            .node(node)
            .map(|node| node.id)
            .ok_or_else(|| Status::not_found(format!("node {node} does not exist")));
    }
    let Some(name) = headers.get(REGION) else {
        return Ok(own);
    };
    let region = Region::from(&*percent_decode(name.as_bytes()).decode_utf8_lossy());
    if state.node(own).is_some_and(|node| node.region == region) {
        return Ok(own);
    }
    state
        .region(&region)
        .map_err(|_| Status::not_found(format!("region {:?} does not exist", region.as_str())))?;
    // All nodes of a failed region count as lost, although they may run.
    let others = state
        .nodes_in(&region)
        .map(|node| node.id)
        .filter(|node| !remote.mesh.is_unreachable(*node));
    let node = remote.reachable_nodes(&state, &region).chain(others).next();
    node.ok_or_else(|| Status::unavailable(format!("no node of region {region} responds")))
}

impl AdminService {
    /// Calls each of `nodes` except this one. Returns the replies, and the ids of the nodes without one.
    pub(super) async fn ask_others<T, F: Future<Output = Result<tonic::Response<T>, Status>>>(
        &self,
        mut nodes: Vec<NodeId>,
        rpc: impl Fn(AdminClient<PeerChannel>) -> F,
    ) -> (Vec<T>, Vec<u64>) {
        nodes.retain(|node| *node != self.context.node);
        let replies = self
            .context
            .mesh
            .call_each(nodes, Lane::Clients, PART_TIMEOUT, |_, channel| {
                rpc(AdminClient::new(channel))
            })
            .await;
        (
            replies
                .answered
                .into_iter()
                .map(|(_, reply)| reply)
                .collect(),
            replies.unreachable.iter().map(|node| node.0).collect(),
        )
    }
}
