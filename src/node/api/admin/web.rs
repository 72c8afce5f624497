//! The admin port for browsers: the console's files, gRPC-Web, and the refusal of other origins.
//!
//! The files hold no data, so they need no token. A browser sends no token by itself. It does reach loopback
//! addresses and present client certificates for any page, so [`refusal`] checks every call.

use axum::Router;
use axum::extract::{Path, Request, State};
use axum::http::{HeaderValue, StatusCode, Version, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{any_service, get};
use tonic::service::interceptor::InterceptedService;
use tonic_web::GrpcWebLayer;

use super::auth::TokenInterceptor;
use super::{AdminAccess, METHODS_PATH};
use crate::api::header_text;
use crate::api::pages::{self, SEC_FETCH_SITE};

/// The console loads nothing from other hosts, runs no inline script, and appears in no other page's frame.
const CONTENT_SECURITY_POLICY: &str = "default-src 'self'; img-src 'self' data:; object-src 'none'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Adds the console and the `admin` service to the port's `other` gRPC services.
pub(super) fn routes(
    access: &AdminAccess,
    auth: TokenInterceptor,
    admin: Router,
    other: Router,
) -> Router {
    let admin = InterceptedService::new(admin, auth);
    let is_open = access.token.is_none() && access.tls.is_none();
    other
        .route(METHODS_PATH, any_service(admin).layer(GrpcWebLayer::new()))
        .layer(from_fn_with_state(is_open, check))
        .route("/", get(async || file("console.html")))
        .route(
            "/assets/{name}",
            get(async |Path(name): Path<String>| file(&format!("assets/{name}"))),
        )
}

fn file(path: &str) -> Response {
    let mut response = pages::file(path);
    response.headers_mut().insert(
        header::CONTENT_SECURITY_POLICY,
        HeaderValue::from_static(CONTENT_SECURITY_POLICY),
    );
    response
}

async fn check(State(is_open): State<bool>, request: Request, next: Next) -> Response {
    let content_type = header_text(request.headers(), header::CONTENT_TYPE).unwrap_or_default();
    // Another origin needs a CORS preflight for this type, and the port grants none.
    if !content_type.starts_with("application/grpc") {
        return (
            StatusCode::NOT_FOUND,
            "This is Flotilla's admin port. It serves gRPC, and the console at /.\n",
        )
            .into_response();
    }
    match refusal(is_open, &request) {
        Some(text) => tonic::Status::permission_denied(text).into_http(),
        None => next.run(request).await,
    }
}

/// Returns why a call may come from a foreign page. A port `is_open` if it has neither a token nor TLS.
fn refusal(is_open: bool, request: &Request) -> Option<&'static str> {
    let text = |name| {
        request
            .headers()
            .get(name)
            .map(|value: &HeaderValue| value.to_str().unwrap_or("?"))
    };
    let host = request
        .uri()
        .authority()
        .map(|authority| authority.as_str())
        .or_else(|| text(header::HOST));
    let is_own_page = match (text(SEC_FETCH_SITE), text(header::ORIGIN)) {
        (Some(site), _) => site == "same-origin",
        (None, Some(origin)) => pages::is_same(origin, host),
        (None, None) => true,
    };
    // With DNS rebinding, a foreign page has this port as its origin. Browsers use HTTP/2 only with TLS.
    let may_be_browser = request.version() < Version::HTTP_2 || text(header::ORIGIN).is_some();
    let is_address = host
        .and_then(pages::host_of)
        .is_some_and(|host| pages::is_address(&host));
    if !is_own_page {
        Some(
            "only the console on this port may call it from a browser; a proxy must pass the Host header on",
        )
    } else if is_open && may_be_browser && !is_address {
        Some(
            "this node has no admin.token: open the console by an IP address or localhost, or set a token",
        )
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn webhook_or_upload_reaches_no_method() {
        use tower_service::Service as _;
        let method = Router::new().fallback(async || StatusCode::OK);
        let mut port = method.layer(from_fn_with_state(true, check));
        for (content_type, status) in [
            ("application/webhook+json", StatusCode::NOT_FOUND),
            ("audio/ogg", StatusCode::NOT_FOUND),
            ("application/grpc-web", StatusCode::OK),
        ] {
            let request = Request::post("http://127.0.0.1:1/flotilla.admin.v1.Admin/CloseRoom")
                .header(header::CONTENT_TYPE, content_type)
                .body(axum::body::Body::empty());
            let response = port.call(request.expect("is a request")).await;
            assert_eq!(response.map(|response| response.status()), Ok(status));
        }
    }

    #[test]
    fn only_the_ports_own_origin_and_grpc_clients_may_call() {
        // Each case has `Host`, `Origin` and `Sec-Fetch-Site`, and whether it passes without and with a token.
        for (version, headers, passes) in [
            (Version::HTTP_2, "node.example:1", [true, true]),
            (Version::HTTP_11, "127.0.0.1:1", [true, true]),
            (Version::HTTP_11, "[::1]:1 http://[::1]:1", [true, true]),
            (
                Version::HTTP_11,
                "localhost:1 http://localhost:1 same-origin",
                [true, true],
            ),
            (
                Version::HTTP_11,
                "10.0.0.1:1 https://proxy.example same-origin",
                [true, true],
            ),
            (
                Version::HTTP_11,
                "a.example:1 http://a.example:1",
                [false, true],
            ),
            (
                Version::HTTP_2,
                "a.example:1 http://a.example:1",
                [false, true],
            ),
            (
                Version::HTTP_11,
                "127.0.0.1:1 http://127.0.0.1:2 same-site",
                [false, false],
            ),
            (
                Version::HTTP_11,
                "127.0.0.1:1 http://127.0.0.1:2",
                [false, false],
            ),
            (Version::HTTP_11, "127.0.0.1:1 null", [false, false]),
            (
                Version::HTTP_2,
                "node.example:1 https://a.example cross-site",
                [false, false],
            ),
        ] {
            let names = [header::HOST, header::ORIGIN, SEC_FETCH_SITE].into_iter();
            let request = names.zip(headers.split(' ')).fold(
                Request::builder().version(version),
                |request, (name, value)| request.header(name, value),
            );
            let request = request.body(Default::default()).expect("is a request");
            assert_eq!(
                [true, false].map(|is_open| refusal(is_open, &request).is_none()),
                passes,
                "{headers}"
            );
        }
    }
}
