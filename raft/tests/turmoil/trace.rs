//! The simulation's trace: every line is hashed, and optionally written to a file.
//!
//! [`Trace::follow_logs`] adds all log events at every level. Equal digests then show that two runs
//! were identical.

use std::fmt::{self, Write as _};
use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use tracing_subscriber::registry::LookupSpan;

/// A shared handle to the simulation's trace.
#[derive(Clone)]
pub(crate) struct Trace {
    lines: Arc<Mutex<Lines>>,
}

struct Lines {
    digest: u64,
    count: u64,
    text: String,
    file: Option<BufWriter<File>>,
}

impl Trace {
    /// Creates an empty trace. If `file` is given, each line is also written there.
    pub(crate) fn new(file: Option<&Path>) -> std::io::Result<Self> {
        let file = file.map(File::create).transpose()?.map(BufWriter::new);
        let lines = Lines {
            digest: 0xcbf2_9ce4_8422_2325,
            count: 0,
            text: String::new(),
            file,
        };
        Ok(Self {
            lines: Arc::new(Mutex::new(lines)),
        })
    }

    /// Appends a line with the simulated time `at`.
    pub(crate) fn line(&self, at: Duration, text: fmt::Arguments<'_>) {
        let mut lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        let mut buffer = std::mem::take(&mut lines.text);
        buffer.clear();
        // Writing to a string does not fail.
        let _ = writeln!(buffer, "{:>9.3} {text}", at.as_secs_f64());
        for byte in buffer.bytes() {
            lines.digest ^= u64::from(byte);
            lines.digest = lines.digest.wrapping_mul(0x0100_0000_01b3);
        }
        lines.count += 1;
        if let Some(file) = &mut lines.file {
            // Ignore write errors: the checks depend only on the digest.
            let _ = file.write_all(buffer.as_bytes());
        }
        lines.text = buffer;
    }

    /// Returns the trace's hash and its number of lines.
    pub(crate) fn digest(&self) -> (u64, u64) {
        let mut lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(file) = &mut lines.file {
            let _ = file.flush();
        }
        (lines.digest, lines.count)
    }

    /// Adds all further log events of this process to the trace.
    pub(crate) fn follow_logs(&self) {
        let subscriber = tracing_subscriber::registry().with(Logs(self.clone()));
        // This cannot fail, because each process sets its subscriber only once.
        let _ = tracing::subscriber::set_global_default(subscriber);
    }
}

/// Appends `tracing` events to the simulation's trace.
struct Logs(Trace);

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Logs {
    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let mut text = String::new();
        let metadata = event.metadata();
        let mut span = context.event_span(event);
        while let Some(inner) = span {
            let _ = write!(text, "{}/", inner.name());
            span = inner.parent();
        }
        let _ = write!(text, " {} {}", metadata.level(), metadata.target());
        event.record(&mut Fields(&mut text));
        self.0.line(crate::checker::now(), format_args!("{text}"));
    }
}

struct Fields<'a>(&'a mut String);

impl Visit for Fields<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let _ = write!(self.0, " {}={value:?}", field.name());
    }
}
