//! `/metrics` on its own port, with optional basic authentication.
//!
//! Concurrent scrapes share one rendering on a blocking thread, so they cannot stall the runtime.

use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse as _, Response};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flotilla_config::Secret;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::telemetry::Metrics;

struct Shared {
    metrics: Arc<Metrics>,
    authorization: Option<String>,
    /// The cached `/metrics` response and the time at which its rendering started. Locked while
    /// rendering, so that concurrent scrapes share the result.
    page: Mutex<Option<(Instant, Bytes)>>,
}

/// Returns the HTTP router of the metrics port.
pub fn router(metrics: Arc<Metrics>, auth: Option<&(String, Secret)>) -> Router {
    let authorization = auth.map(|(user, password)| {
        format!(
            "Basic {}",
            STANDARD.encode(format!("{user}:{}", password.0))
        )
    });
    // As in LiveKit, any path has the metrics.
    Router::new().fallback(show).with_state(Arc::new(Shared {
        metrics,
        authorization,
        page: Mutex::new(None),
    }))
}

async fn show(State(shared): State<Arc<Shared>>, headers: HeaderMap) -> Response {
    let given = headers
        .get(header::AUTHORIZATION)
        .map(axum::http::HeaderValue::as_bytes);
    if let Some(expected) = &shared.authorization
        && !given.is_some_and(|given| {
            aws_lc_rs::constant_time::verify_slices_are_equal(given, expected.as_bytes()).is_ok()
        })
    {
        return (
            StatusCode::UNAUTHORIZED,
            [(header::WWW_AUTHENTICATE, "Basic realm=\"metrics\"")],
        )
            .into_response();
    }
    match shared.page(Instant::now()).await {
        Some(page) => ([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], page).into_response(),
        None => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

impl Shared {
    /// Returns the `/metrics` response body. Reuses the cached body if it was rendered no earlier
    /// than `requested_at`.
    async fn page(&self, requested_at: Instant) -> Option<Bytes> {
        let mut page = self.page.lock().await;
        if let Some((begun, text)) = &*page
            && *begun >= requested_at
        {
            return Some(text.clone());
        }
        let begun = Instant::now();
        let metrics = self.metrics.clone();
        let text = tokio::task::spawn_blocking(move || metrics.render()).await;
        let text = Bytes::from(text.ok()?);
        *page = Some((begun, text.clone()));
        Some(text)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::id::NodeId;

    use super::*;

    #[tokio::test]
    async fn metrics_are_rendered_once_for_concurrent_scrapes() {
        let shared = Shared {
            metrics: Metrics::new(NodeId(1)).expect("no clash"),
            authorization: None,
            page: Mutex::new(None),
        };
        let requested_at = Instant::now();
        let first = shared.page(requested_at).await.expect("is written");
        shared.metrics.rooms.set(5);
        let second = shared.page(requested_at).await.expect("is written");
        assert_eq!(first.as_ptr(), second.as_ptr(), "the same bytes");
        let later = shared.page(Instant::now()).await.expect("is written");
        assert!(
            String::from_utf8_lossy(&later).contains("} 5"),
            "a new text"
        );
    }
}
