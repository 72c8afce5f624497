//! What agents upload: their spans, logs, metrics, chat items and files. See `docs/adr/insights.md`.
//!
//! ```text
//! OTLP ─► otlp, chat ─► items ─► batch ─► rows ─► read ─► transcript, turn ─► delays
//! a recording's parts ─► file ──────────┘
//! ```

use std::borrow::Cow;

use minicbor::{Decode, Encode};
use serde_json::Value;

pub mod batch;
mod chat;
pub mod delays;
pub mod file;
pub mod otlp;
pub mod read;
pub mod turn;

/// One span, log record, metric point or chat item. This is a stored format.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct Item<'a> {
    /// The job that has sent it.
    #[b(0)]
    pub job: Cow<'a, str>,
    /// The same in each repetition.
    #[b(1)]
    pub id: Cow<'a, str>,
    /// The id of the span that it belongs to.
    #[b(2)]
    pub parent: Cow<'a, str>,
    /// The name of a span or a metric, or a log record's level.
    #[b(3)]
    pub name: Cow<'a, str>,
    /// Microseconds since 1970, on the agent's clock.
    #[n(4)]
    pub at_us: u64,
    /// A span's length.
    #[n(5)]
    pub length_us: u64,
    /// The time until a voice's first audio.
    #[n(6)]
    pub first_us: Option<u64>,
    /// The other fields of LiveKit Cloud's API, as a JSON object.
    #[b(7)]
    pub json: Cow<'a, str>,
}

impl Item<'_> {
    fn fields(&self) -> Value {
        serde_json::from_str(&self.json).unwrap_or_default()
    }

    fn end_us(&self) -> u64 {
        self.at_us.saturating_add(self.length_us)
    }
}

/// Returns a JSON object without its fields that are null.
fn compact(mut value: Value) -> Value {
    if let Value::Object(fields) = &mut value {
        fields.retain(|_, value| !value.is_null());
    }
    value
}

/// Reads a duration in seconds as microseconds. A whole one may be an integer.
fn micros(seconds: &Value) -> Option<u64> {
    Some((seconds.as_f64()? * 1e6).round() as u64)
}

fn millis(seconds: &Value) -> Option<u64> {
    Some(micros(seconds)?.saturating_add(500) / 1000)
}

/// Returns the beginning of a hash in hexadecimal. Its sender must not be able to find two texts with the same.
fn fingerprint(bytes: &[u8]) -> String {
    hex(&aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes).as_ref()[..8])
}

fn hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    (digits.filter_map(|digit| char::from_digit(digit.into(), 16))).collect()
}
