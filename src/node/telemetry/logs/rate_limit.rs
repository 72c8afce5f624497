//! Rate-limits log events per call site, so that a client cannot fill the disk.
//!
//! The first events of each interval are logged, and one summary line counts the rest. `debug` and
//! `trace` events are not limited.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tracing::callsite::Identifier;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

/// Interval at which counts are reported and reset.
pub(super) const INTERVAL: Duration = Duration::from_secs(10);
/// Maximum events logged per call site and interval: enough to identify the affected clients.
const LOGGED_MAX: u64 = 50;

/// A tracing layer that limits events per call site. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct LogLimiter {
    /// Counts by call site, shared by all logging threads.
    call_sites: Arc<Mutex<HashMap<Identifier, CallSite>>>,
}

#[derive(Default)]
struct CallSite {
    count: u64,
    target: &'static str,
    message: String,
}

impl LogLimiter {
    /// Logs the number of events suppressed since the last call.
    pub(super) fn report(&self) {
        // Release the lock first, because logging the summary re-enters this layer.
        let call_sites = std::mem::take(
            &mut *self
                .call_sites
                .lock()
                .unwrap_or_else(PoisonError::into_inner),
        );
        for kind in call_sites.into_values() {
            if let Some(suppressed @ 1..) = kind.count.checked_sub(LOGGED_MAX) {
                let module = kind.target;
                let event = kind.message;
                tracing::warn!(suppressed, module, event, "repeated log events suppressed");
            }
        }
    }
}

impl<S: Subscriber> Layer<S> for LogLimiter {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        if *metadata.level() > Level::INFO {
            return true;
        }
        let mut call_sites = self
            .call_sites
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let kind = call_sites.entry(metadata.callsite()).or_default();
        kind.count += 1;
        if kind.count == LOGGED_MAX + 1 {
            kind.target = metadata.target();
            event.record(&mut Message(&mut kind.message));
        }
        kind.count <= LOGGED_MAX
    }
}

/// Reads an event's text without its fields.
struct Message<'a>(&'a mut String);

impl Visit for Message<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        if field.name() == "message" {
            *self.0 = format!("{value:?}");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    #[derive(Clone, Default)]
    struct Log(Arc<Mutex<Vec<u8>>>);

    impl Write for Log {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().expect("no panic").write(bytes)
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    impl Log {
        fn take(&self) -> Vec<String> {
            let bytes = std::mem::take(&mut *self.0.lock().expect("no panic"));
            let text = String::from_utf8(bytes).expect("text");
            text.lines().map(str::to_owned).collect()
        }
    }

    #[test]
    fn excess_log_events_are_suppressed_and_counted() {
        let log = Log::default();
        let limiter = LogLimiter::default();
        let writer = log.clone();
        let logs = tracing_subscriber::fmt()
            .with_ansi(false)
            .with_max_level(Level::DEBUG)
            .with_writer(move || writer.clone())
            .finish()
            .with(limiter.clone());
        tracing::subscriber::with_default(logs, || {
            for round in 0..2 {
                for client in 0..1000 {
                    tracing::info!(client, "media failed");
                    tracing::debug!("a detail");
                }
                tracing::warn!("something else");
                let lines = log.take();
                let count = |text: &str| lines.iter().filter(|line| line.contains(text)).count();
                assert_eq!(count("media failed"), LOGGED_MAX as usize, "{round}");
                assert_eq!(count("a detail"), 1000);
                assert_eq!(count("something else"), 1);
                limiter.report();
                let lines = log.take();
                assert_eq!(lines.len(), 1, "{lines:?}");
                assert!(lines[0].contains("suppressed=950"), "{lines:?}");
                assert!(lines[0].contains("media failed"), "{lines:?}");
            }
        });
    }
}
