//! Throttles and retries the key frame requests of one simulcast layer.
//!
//! Requests from all subscribers are coalesced into one request per interval, which is retried
//! until a key frame arrives. The layer's stream owns this state, and the router's timer drives it.

use std::time::{Duration, Instant};

use flotilla_model::track::Quality;

/// Time after which an unanswered key frame request is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(350);
/// Minimum interval between key frame requests when a subscriber's video was interrupted. libwebrtc
/// ignores a request within 300 ms of the previous request.
const URGENT_INTERVAL: Duration = Duration::from_millis(320);
/// A source that leaves this many requests in a row unanswered ignores them. That takes two seconds.
const IGNORED_AFTER: u32 = 7;

/// Throttle and retry state for the key frame requests of one simulcast layer.
#[derive(Debug)]
pub struct KeyFrameRequests {
    is_pending: bool,
    requested_at: Option<Instant>,
    /// Number of requests since the last key frame.
    unanswered: u32,
    /// Whether any key frame has arrived.
    has_arrived: bool,
    /// Whether the source ignores requests. `None` until that is known or assumed.
    is_ignored: Option<bool>,
    /// Minimum interval between key frame requests, if the last request was answered. Higher layers
    /// use a longer interval, because their key frames cost more bandwidth.
    interval: Duration,
    /// Whether the next request uses [`URGENT_INTERVAL`].
    is_urgent: bool,
    sent: u64,
}

impl KeyFrameRequests {
    /// Creates the state for a layer. Its quality determines the request interval.
    #[must_use]
    pub fn new(quality: Quality) -> Self {
        let interval = match quality {
            Quality::Low => Duration::from_millis(500),
            _ => Duration::from_secs(1),
        };
        Self {
            is_pending: false,
            requested_at: None,
            unanswered: 0,
            has_arrived: false,
            is_ignored: None,
            interval,
            is_urgent: false,
            sent: 0,
        }
    }

    /// Records that a subscriber needs a key frame to start or resume.
    pub fn request(&mut self) {
        self.is_pending = true;
    }

    /// Shortens the interval before the next key frame request, for a subscriber whose video was
    /// interrupted.
    pub fn mark_urgent(&mut self) {
        self.is_urgent = true;
    }

    /// Returns whether the next key frame request is urgent, and may therefore be sent sooner than
    /// usual.
    #[must_use]
    pub fn is_urgent(&self) -> bool {
        self.is_urgent
    }

    /// Returns whether a subscriber is waiting for a key frame.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        self.is_pending
    }

    /// Cancels the pending key frame request.
    pub fn cancel(&mut self) {
        self.is_pending = false;
    }

    /// Records the arrival of a key frame's first packet.
    pub fn arrived(&mut self) {
        self.is_pending = false;
        // A stream begins with a key frame, whether or not one was requested.
        let is_later = std::mem::replace(&mut self.has_arrived, true);
        if std::mem::take(&mut self.unanswered) == 1 && is_later {
            self.is_ignored = Some(false);
        }
    }

    /// Assumes that the source ignores requests, until it answers one at once.
    pub fn assume_ignored(&mut self) {
        self.is_ignored.get_or_insert(true);
    }

    /// Records what the upstream node knows of the source.
    pub fn set_ignored(&mut self, is_ignored: bool) {
        self.is_ignored = Some(is_ignored);
    }

    /// Returns whether the source sends key frames only at its own interval.
    #[must_use]
    pub fn is_ignored(&self) -> bool {
        self.is_ignored == Some(true)
    }

    /// Returns the number of key frame requests sent so far.
    #[must_use]
    pub fn sent(&self) -> u64 {
        self.sent
    }

    /// Returns when the next request is due, or `None` if no key frame is needed.
    #[must_use]
    pub fn deadline(&self, now: Instant) -> Option<Instant> {
        if !self.is_pending {
            return None;
        }
        let pause = match (self.unanswered == 0, self.is_urgent) {
            (true, true) => URGENT_INTERVAL,
            (true, false) => self.interval,
            (false, _) => RETRY_INTERVAL,
        };
        Some(
            self.requested_at
                .map_or(now, |requested_at| requested_at + pause),
        )
    }

    /// Returns whether a key frame request is due, and if so records it as sent.
    pub fn take_due(&mut self, now: Instant) -> bool {
        let is_due = self.deadline(now).is_some_and(|at| at <= now);
        if is_due {
            self.requested_at = Some(now);
            self.unanswered = self.unanswered.saturating_add(1);
            if self.unanswered >= IGNORED_AFTER {
                self.is_ignored = Some(true);
            }
            self.is_urgent = false;
            self.sent += 1;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_frame_request_repeats_until_a_key_frame_arrives_and_the_next_request_is_throttled() {
        let start = crate::test_epoch();
        let ms = Duration::from_millis;
        let mut requests = KeyFrameRequests::new(Quality::High);
        assert!(!requests.take_due(start));
        requests.request();
        assert!(requests.take_due(start));
        assert!(!requests.take_due(start + ms(349)));
        assert!(requests.take_due(start + ms(350)));
        requests.arrived();
        assert_eq!(requests.deadline(start + ms(600)), None);
        requests.request();
        assert!(!requests.take_due(start + ms(1_349)));
        assert!(requests.take_due(start + ms(1_350)));
        assert_eq!(requests.sent(), 3);
    }

    #[test]
    fn urgent_key_frame_request_waits_320_ms_and_the_next_normal_request_waits_a_second() {
        let start = crate::test_epoch();
        let ms = Duration::from_millis;
        let mut requests = KeyFrameRequests::new(Quality::High);
        requests.request();
        assert!(requests.take_due(start));
        requests.arrived();
        requests.mark_urgent();
        requests.request();
        assert!(!requests.take_due(start + ms(319)));
        assert!(requests.take_due(start + ms(320)));
        requests.arrived();
        requests.request();
        assert!(!requests.take_due(start + ms(1_319)));
        assert!(requests.take_due(start + ms(1_320)));
    }

    #[test]
    fn lowest_layer_has_a_shorter_key_frame_request_interval() {
        let start = crate::test_epoch();
        let mut requests = KeyFrameRequests::new(Quality::Low);
        requests.request();
        assert!(requests.take_due(start));
        requests.arrived();
        requests.request();
        assert!(requests.take_due(start + Duration::from_millis(500)));
    }
}
