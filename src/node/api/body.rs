//! Reads request bodies, with limits on size, time and total memory.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody as _};
use flotilla_config::Config;
use flotilla_net::memory::{Budget, Share};
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use thiserror::Error;
use tokio::time::Instant;

use crate::telemetry::Metrics;

/// Minimum upload rate, in bytes per second.
const RATE_MIN: usize = 8 * 1024;

/// Maximum number of bytes drained from a refused request's body.
const DRAIN_BYTES_MAX: usize = 64 * 1024;
/// Timeout for draining a refused request's body.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Drains a refused request's body in the background. The connection stays reusable if the body is
/// short, and closes otherwise.
pub fn discard(body: Body) {
    let reading = async {
        let mut parts = body.into_data_stream();
        let mut left = DRAIN_BYTES_MAX;
        while let Some(Ok(part)) = parts.next().await {
            match left.checked_sub(part.len()) {
                Some(rest) => left = rest,
                None => return,
            }
        }
    };
    tokio::spawn(tokio::time::timeout(DRAIN_TIMEOUT, reading));
}

/// Reads request bodies within the configured limits.
#[derive(Clone)]
pub struct Bodies {
    /// Maximum body size in bytes.
    bytes_max: usize,
    /// Maximum time between two chunks of a request body.
    read_timeout: Duration,
    /// Memory budget shared by all bodies being received.
    memory: Budget,
    metrics: Arc<Metrics>,
}

/// Why a body was not read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum BodyError {
    /// The body exceeds the size limit.
    #[error("the request body is larger than {0} bytes (limit.max_api_request_body_size)")]
    TooLarge(usize),
    /// The upload stalled or fell below the minimum rate.
    #[error("the request body took too long to arrive")]
    TooSlow,
    /// The shared memory budget is exhausted.
    #[error("this node receives too many large requests at present; try again")]
    NoMemory,
    /// The connection broke.
    #[error("the request body ended early")]
    Broken,
}

impl BodyError {
    fn label(self) -> &'static str {
        match self {
            Self::TooLarge(_) => "body_too_large",
            Self::TooSlow => "body_too_slow",
            Self::NoMemory => "request_memory",
            Self::Broken => "body_broken",
        }
    }
}

impl Bodies {
    /// Creates a body reader with the configured limits. Request headers share the `memory` budget.
    #[must_use]
    pub fn new(config: &Config, memory: Budget, metrics: Arc<Metrics>) -> Self {
        let bytes_max = config.cluster.limit.max_api_request_body_size;
        Self {
            bytes_max: if bytes_max == 0 {
                usize::MAX
            } else {
                bytes_max
            },
            read_timeout: config.limit.request_timeout,
            memory,
            metrics,
        }
    }

    /// Returns the whole body and its memory reservation, which must live as long as the bytes.
    ///
    /// # Errors
    /// Fails if a limit is exceeded or the connection breaks. Failures are counted in the metrics.
    pub async fn read(&self, body: Body) -> Result<(Vec<u8>, Share), BodyError> {
        let read = self.read_all(body).await;
        if let Err(error) = &read {
            self.metrics
                .requests_refused
                .with_label_values(&[error.label()])
                .inc();
        }
        read
    }

    async fn read_all(&self, body: Body) -> Result<(Vec<u8>, Share), BodyError> {
        // The hint is the request's `Content-Length`.
        if body.size_hint().lower() > self.bytes_max as u64 {
            return Err(BodyError::TooLarge(self.bytes_max));
        }
        let mut bytes = Vec::new();
        let mut memory = self.memory.share();
        let mut parts = std::pin::pin!(self.stream(body, self.bytes_max));
        while let Some(part) = parts.try_next().await? {
            if !memory.grow(part.len()) {
                return Err(BodyError::NoMemory);
            }
            bytes.extend_from_slice(&part);
        }
        Ok((bytes, memory))
    }

    /// Returns a body piece by piece, within the limits on time and `bytes_max`.
    pub(super) fn stream(
        &self,
        body: Body,
        bytes_max: usize,
    ) -> impl Stream<Item = Result<Bytes, BodyError>> + use<> {
        let read_timeout = self.read_timeout;
        // Only the time spent waiting counts, because the reader may itself be slow.
        let start = (body.into_data_stream(), 0, Duration::ZERO);
        stream::try_unfold(start, move |(mut parts, bytes, waited)| async move {
            let allowed = Duration::from_secs((bytes / RATE_MIN) as u64) + read_timeout;
            let begun = Instant::now();
            let next = tokio::time::timeout(
                allowed.saturating_sub(waited).min(read_timeout),
                parts.next(),
            );
            let Some(part) = next.await.or(Err(BodyError::TooSlow))? else {
                return Ok(None);
            };
            let part = part.or(Err(BodyError::Broken))?;
            if part.len() > bytes_max - bytes {
                return Err(BodyError::TooLarge(bytes_max));
            }
            let rest = (parts, bytes + part.len(), waited + begun.elapsed());
            Ok(Some((part, rest)))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use flotilla_model::id::NodeId;

    use super::*;

    fn bodies(memory: &Budget) -> Bodies {
        let text = "limit:\n  max_api_request_body_size: 1000\n  request_timeout: 2s\n";
        let config = Config::load(None, Some(text), &[], |_| None).expect("valid");
        let metrics = Metrics::new(NodeId(1)).expect("no clash");
        Bodies::new(&config, memory.clone(), metrics)
    }

    fn parts(count: usize, pause: Duration) -> Body {
        let parts = stream::iter(0..count).then(move |_| async move {
            tokio::time::sleep(pause).await;
            Ok::<_, Infallible>(Bytes::from_static(&[7; 100]))
        });
        Body::from_stream(parts)
    }

    #[tokio::test(start_paused = true)]
    async fn request_bodies_are_limited_in_size_upload_time_and_memory() {
        let memory = Budget::new(1500);
        let bodies = bodies(&memory);
        let quick = Duration::from_millis(1);
        let (bytes, share) = bodies.read(parts(10, quick)).await.expect("fits");
        assert_eq!((bytes.len(), memory.used()), (1000, 1000));
        let refused = async |body| bodies.read(body).await.map(drop).expect_err("is refused");
        assert_eq!(refused(parts(10, quick)).await, BodyError::NoMemory);
        assert_eq!(memory.used(), 1000, "what was refused gives back");
        drop(share);
        assert_eq!(refused(parts(11, quick)).await, BodyError::TooLarge(1000));
        assert_eq!(
            refused(parts(1, Duration::from_secs(3))).await,
            BodyError::TooSlow
        );
        // Check the minimum upload rate: no single pause times out, but the upload as a whole is
        // too slow.
        assert_eq!(
            refused(parts(9, Duration::from_secs(1))).await,
            BodyError::TooSlow
        );
        assert_eq!(memory.used(), 0);
    }
}
