//! Times the video pause of a client whose TCP send queue has dropped video.

use std::time::{Duration, Instant};

/// Initial and maximum length of the pause. Repeated pauses grow longer, because resuming video
/// needs a key frame, which costs every subscriber bandwidth.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(16);
/// A stall this soon after a pause doubles the pause.
const REPEAT_WINDOW: Duration = Duration::from_secs(10);

/// The end and the length of the last pause.
#[derive(Debug, Default)]
pub struct Stall(Option<(Instant, Duration)>);

impl Stall {
    /// Starts a pause. Returns false if one is already in effect.
    pub fn begin(&mut self, now: Instant) -> bool {
        let pause = match self.0 {
            Some((end, _)) if now < end => return false,
            Some((end, pause)) if now < end + REPEAT_WINDOW => (pause * 2).min(PAUSE_MAX),
            _ => PAUSE_MIN,
        };
        self.0 = Some((now + pause, pause));
        true
    }

    /// Returns whether a pause is in effect.
    #[must_use]
    pub fn is_active(&self, now: Instant) -> bool {
        self.0.is_some_and(|(end, _)| now < end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_doubles_while_stalls_repeat() {
        let mut now = crate::test_epoch();
        let mut stall = Stall::default();
        for (pause_ms, steady_ms) in [(500, 0), (1_000, 9_000), (2_000, 10_000), (500, 0)] {
            assert!(stall.begin(now) && !stall.begin(now));
            now += Duration::from_millis(pause_ms);
            assert!(stall.is_active(now - Duration::from_millis(1)) && !stall.is_active(now));
            now += Duration::from_millis(steady_ms);
        }
    }
}
