//! Answers on the HTTP and admin ports while the node starts, which may mean waiting for others.

use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::response::Response;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tower_service::Service as _;

use super::client_ports::ClientPorts;
use super::{Admission, ClientRuntime, Start};
use crate::api::health;
use crate::api::listeners::{Acceptor, Protocols, Services};

/// How long a client's request waits for the start to finish. A client may get only one resume.
const REQUEST_WAIT: Duration = Duration::from_secs(5);

/// Routes that exist only once the start has reached some point. Cheap to clone.
#[derive(Clone)]
pub(super) struct LateRoutes(watch::Sender<Option<Router>>);

impl LateRoutes {
    pub(super) fn new() -> Self {
        Self(watch::Sender::new(None))
    }

    pub(super) fn set(&self, router: Router) {
        self.0.send_replace(Some(router));
    }

    /// Passes a request to the routes. Returns `None` if they are not set within `wait`.
    pub(super) async fn call(&self, request: Request, wait: Duration) -> Option<Response> {
        let mut routes = self.0.subscribe();
        let set = async { routes.wait_for(Option::is_some).await.ok()?.clone() };
        let Ok(response) = timeout(wait, set).await.ok()??.call(request).await;
        Some(response)
    }
}

/// Opens a second handle of a listener.
pub(super) fn duplicate(listener: &TcpListener) -> std::io::Result<TcpListener> {
    TcpListener::from_std(listener.as_fd().try_clone_to_owned()?.into())
}

/// Accepts HTTP on the client ports until the returned tasks are dropped. Their connections stay,
/// and reach `routes` once those are set.
pub(super) fn serve_http(
    start: &Start,
    (ports, admission): (&ClientPorts, &Admission),
    routes: LateRoutes,
    clients: &ClientRuntime,
) -> std::io::Result<JoinSet<anyhow::Result<()>>> {
    let activity = start.activity.subscribe();
    let respond = async move |request: Request| {
        let path = request.uri().path().to_owned();
        let wait = if health::is_probe(&path) {
            Duration::ZERO
        } else {
            REQUEST_WAIT
        };
        let response = routes.call(request, wait).await;
        response.unwrap_or_else(|| health::while_starting(&path, &activity.borrow()))
    };
    let acceptor = Arc::new(Acceptor {
        router: Router::new().fallback(respond),
        shards: Vec::new(),
        turn: None,
        certificates: ports.certificates.clone(),
        request_timeout: start.config.limit.request_timeout,
        next_id: Default::default(),
        metrics: start.metrics.clone(),
    });
    let mut tasks = JoinSet::new();
    for (_, listener, services) in &ports.tcp {
        let http_only = |Protocols { http, .. }| Protocols {
            http,
            ..Protocols::default()
        };
        let services = Services {
            plain: http_only(services.plain),
            tls: http_only(services.tls),
            proxies: services.proxies.clone(),
        };
        if services.plain.http || services.tls.http {
            let port = admission.for_clients(duplicate(listener)?);
            let serving = acceptor.clone().serve(port, services);
            clients.spawn(&mut tasks, async move { match serving.await {} });
        }
    }
    Ok(tasks)
}
