//! Days and times in UTC. The history counts both in milliseconds since 1970.

use chrono::{DateTime, NaiveDate, SecondsFormat, Utc};

/// Length of a day.
pub const DAY_MS: u64 = 86_400_000;
/// A time after all others, which both SQL engines can store.
pub const END: u64 = i64::MAX as u64;

/// Returns the start of the day that has `at`.
#[must_use]
pub const fn day_of(at: u64) -> u64 {
    at - at % DAY_MS
}

/// Splits a period at each midnight. Yields each day with the period's share of it.
pub(crate) fn by_day(start: u64, end: u64) -> impl Iterator<Item = (u64, u64)> {
    let days = (day_of(start)..end).step_by(DAY_MS as usize);
    days.map(move |day| (day, end.min(day + DAY_MS).saturating_sub(start.max(day))))
}

fn utc(at: u64) -> DateTime<Utc> {
    DateTime::from_timestamp_millis(at.min(END).cast_signed()).unwrap_or_default()
}

/// Formats a time as in RFC 3339.
#[must_use]
pub fn format(at: u64) -> String {
    utc(at).to_rfc3339_opts(SecondsFormat::Millis, true)
}

/// Formats microseconds since 1970 in the same way.
#[must_use]
pub fn format_micros(at: u64) -> String {
    let time = DateTime::from_timestamp_micros(at.min(END).cast_signed());
    (time.unwrap_or_default()).to_rfc3339_opts(SecondsFormat::AutoSi, true)
}

/// Formats a day, such as `2027-01-31`.
#[must_use]
pub fn format_day(at: u64) -> String {
    utc(at).date_naive().to_string()
}

/// Parses a time in RFC 3339. One before 1970 becomes 0.
#[must_use]
pub fn parse(text: &str) -> Option<u64> {
    let time = DateTime::parse_from_rfc3339(text).ok()?;
    Some(time.timestamp_millis().try_into().unwrap_or(0))
}

/// Parses the output of [`format_day`], and returns the day's start.
#[must_use]
pub fn parse_day(text: &str) -> Option<u64> {
    let start = text.parse::<NaiveDate>().ok()?.and_hms_opt(0, 0, 0)?;
    Some(start.and_utc().timestamp_millis().try_into().unwrap_or(0))
}
