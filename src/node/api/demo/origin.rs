//! Origin check for the demo API. It allows only this cluster's demo pages and non-browser clients.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};

use super::super::Shared;
use crate::api::pages::{SEC_FETCH_SITE, host_and_port, host_of, is_address, is_loopback, is_same};

/// Rejects requests from foreign origins, and adds CORS headers for this cluster's pages.
pub(super) async fn check(
    State(shared): State<Arc<Shared>>,
    request: Request,
    next: Next,
) -> Response {
    let state = shared.group.state();
    let pages = Pages {
        urls: state.all_nodes().map(|node| &*node.client_url).collect(),
        ports: [Some(shared.config.port), shared.config.shared_port],
    };
    let origin = request.headers().get(header::ORIGIN).cloned();
    if !pages.is_allowed(request.headers()) {
        let text = "only the demo page of this cluster may ask this; open it by an IP address or localhost, \
                    or set cluster.client_url to the URL that you use";
        return (StatusCode::FORBIDDEN, text).into_response();
    }
    let mut response = next.run(request).await;
    if let Some(origin) = origin {
        let headers = response.headers_mut();
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.insert(header::VARY, HeaderValue::from_static("origin"));
    }
    response
}

/// The URLs and ports at which this cluster serves the demo page.
struct Pages<'a> {
    /// URLs of the cluster's nodes.
    urls: Vec<&'a str>,
    /// The ports on which this node serves the demo page.
    ports: [Option<u16>; 2],
}

impl Pages<'_> {
    fn is_allowed(&self, headers: &HeaderMap) -> bool {
        let text = |name| {
            let value: Option<&HeaderValue> = headers.get(name);
            value.map(|value| value.to_str().unwrap_or("?"))
        };
        let request_host = match text(header::HOST).map(host_of) {
            Some(Some(host)) => host,
            Some(None) => return false,
            None => String::new(),
        };
        // Reject unknown host names to prevent DNS rebinding attacks.
        if !request_host.is_empty() && !is_address(&request_host) && !self.is_known(&request_host) {
            return false;
        }
        match (text(header::ORIGIN), text(SEC_FETCH_SITE)) {
            // Allow same-origin requests. Comparing `Origin` with `Host` also works behind a
            // container's port mapping.
            (Some(origin), _) if is_same(origin, text(header::HOST)) => true,
            (Some(origin), _) => self.is_own(origin, &request_host),
            (None, Some(site)) => matches!(site, "same-origin" | "none"),
            // Allow requests with neither header: they come from non-browser clients, or are
            // same-origin requests from old browsers.
            (None, None) => true,
        }
    }

    /// Whether `origin` is a demo page of this cluster.
    fn is_own(&self, origin: &str, request_host: &str) -> bool {
        let Some((host, port)) = host_and_port(origin) else {
            return false;
        };
        let is_page_port = self.ports.contains(&Some(port))
            || self.node_authorities().any(|(_, of_node)| of_node == port);
        is_page_port && (host == request_host || is_loopback(&host) || self.is_known(&host))
    }

    fn is_known(&self, host: &str) -> bool {
        self.node_authorities().any(|(of_node, _)| of_node == host)
    }

    fn node_authorities(&self) -> impl Iterator<Item = (String, u16)> {
        self.urls.iter().filter_map(|url| host_and_port(url))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn demo_api_rejects_foreign_origins_and_unknown_hosts() {
        let pages = Pages {
            urls: vec!["http://127.0.0.1:7884", "https://demo.example.com"],
            ports: [Some(7881), Some(7880)],
        };
        for (host, origin, site, is_allowed) in [
            (
                "127.0.0.1:7884",
                Some("http://127.0.0.1:7880"),
                Some("same-site"),
                true,
            ),
            (
                "127.0.0.1:7884",
                Some("http://127.0.0.1:7884"),
                Some("same-origin"),
                true,
            ),
            ("localhost:7880", Some("http://localhost:7880"), None, true),
            ("[::1]:7880", Some("http://[::1]:7880"), None, true),
            (
                "demo.example.com",
                Some("https://demo.example.com"),
                None,
                true,
            ),
            ("127.0.0.1:7884", Some("http://localhost:7881"), None, true),
            ("10.0.0.9:7880", Some("http://10.0.0.9:7881"), None, true),
            ("127.0.0.1:80", Some("http://127.0.0.1:80"), None, true),
            ("localhost:8080", Some("http://localhost:8080"), None, true),
            ("127.0.0.1:7880", None, None, true),
            ("127.0.0.1:7880", None, Some("same-origin"), true),
            ("127.0.0.1:7880", None, Some("none"), true),
            (
                "127.0.0.1:7880",
                Some("https://evil.example"),
                Some("cross-site"),
                false,
            ),
            (
                "127.0.0.1:7880",
                Some("http://127.0.0.1:3000"),
                Some("same-site"),
                false,
            ),
            (
                "127.0.0.1:7880",
                Some("http://198.51.100.1:7880"),
                Some("cross-site"),
                false,
            ),
            ("127.0.0.1:7880", Some("null"), None, false),
            ("127.0.0.1:7880", None, Some("cross-site"), false),
            ("127.0.0.1:7880", None, Some("same-site"), false),
            (
                "evil.example:7880",
                Some("http://evil.example:7880"),
                None,
                false,
            ),
            ("evil.example:7880", None, Some("same-origin"), false),
        ] {
            let mut headers = HeaderMap::new();
            let given = [
                (header::HOST, Some(host)),
                (header::ORIGIN, origin),
                (SEC_FETCH_SITE, site),
            ];
            for (name, value) in given {
                if let Some(value) = value {
                    headers.insert(name, HeaderValue::from_str(value).expect("is a value"));
                }
            }
            assert_eq!(
                pages.is_allowed(&headers),
                is_allowed,
                "{host} {origin:?} {site:?}"
            );
        }
    }
}
