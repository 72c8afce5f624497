//! Bounds the log: of each kind of event the first ones are logged, the rest is counted, and one
//! line tells the number.
//!
//! Clients cause events, so one client could fill the disk. Events of one place in the program are
//! one kind, so every event is bounded without a change to the code that logs it. Events of level
//! `debug` and `trace` are all logged.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tracing::callsite::Identifier;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

/// How often the counts are reported and start again at 0.
pub(super) const INTERVAL: Duration = Duration::from_secs(10);
/// Events of one kind that are logged in that time: enough to see which clients are concerned.
const LOGGED_MAX: u64 = 50;

/// Counts events by kind. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Repeats {
    /// Behind a lock because every thread logs.
    kinds: Arc<Mutex<HashMap<Identifier, Kind>>>,
}

#[derive(Default)]
struct Kind {
    count: u64,
    target: &'static str,
    message: String,
}

impl Repeats {
    /// Logs how many events were left out since the last call.
    pub(super) fn report(&self) {
        // The lock must be free when the events below arrive.
        let kinds = std::mem::take(&mut *self.kinds.lock().unwrap_or_else(PoisonError::into_inner));
        for kind in kinds.into_values() {
            if let Some(left_out @ 1..) = kind.count.checked_sub(LOGGED_MAX) {
                let (module, event) = (kind.target, kind.message);
                tracing::warn!(left_out, module, event, "a log event repeats");
            }
        }
    }
}

impl<S: Subscriber> Layer<S> for Repeats {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        if *metadata.level() > Level::INFO {
            return true;
        }
        let mut kinds = self.kinds.lock().unwrap_or_else(PoisonError::into_inner);
        let kind = kinds.entry(metadata.callsite()).or_default();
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
    fn a_flood_of_events_is_logged_once_with_its_count() {
        let (log, repeats) = (Log::default(), Repeats::default());
        let writer = log.clone();
        let logs = tracing_subscriber::fmt()
            .with_ansi(false)
            .with_max_level(Level::DEBUG)
            .with_writer(move || writer.clone())
            .finish()
            .with(repeats.clone());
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
                repeats.report();
                let lines = log.take();
                assert_eq!(lines.len(), 1, "{lines:?}");
                assert!(lines[0].contains("left_out=950"), "{lines:?}");
                assert!(lines[0].contains("media failed"), "{lines:?}");
            }
        });
    }
}
