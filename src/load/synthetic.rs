//! Synthetic media for load tests: payloads that servers forward, with their send time at the end.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Size of the send time at the end of a payload, in bytes.
const TIME_BYTES: usize = 8;

/// Returns `len` bytes that end with the current time. `len` must be at least 24.
#[must_use]
pub fn payload(len: usize) -> Vec<u8> {
    let mut payload = vec![0; len];
    payload[len - TIME_BYTES..].copy_from_slice(&now_us().to_be_bytes());
    payload
}

/// Returns the time since a [`payload`] was made, or `None` for a packet with only padding.
#[must_use]
pub fn age(payload: &[u8]) -> Option<Duration> {
    let sent = u64::from_be_bytes(*payload.last_chunk()?);
    let age = Duration::from_micros(now_us().checked_sub(sent)?);
    (age < Duration::from_secs(3600)).then_some(age)
}

/// Writes a VP8 payload descriptor with a 15-bit picture id (RFC 7741 §4.2). The first packet of a
/// frame also gets the frame header, for 640 by 360 pixels.
pub fn describe_vp8(payload: &mut [u8], picture: u16, is_first: bool, is_key_frame: bool) {
    payload[0] = if is_first { 0x90 } else { 0x80 };
    payload[1] = 0x80;
    payload[2..4].copy_from_slice(&(0x8000 | picture).to_be_bytes());
    if is_first {
        payload[4..14].copy_from_slice(&[0x10, 0, 0, 0x9d, 0x01, 0x2a, 0x80, 0x02, 0x68, 0x01]);
        payload[4] |= u8::from(!is_key_frame);
    }
}

fn now_us() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_micros() as u64)
}
