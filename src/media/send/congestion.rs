//! Simple congestion control for one subscriber, based on REMB and loss and evaluated once a
//! second.
//!
//! If the estimate stays well below the send rate, one video track drops a layer. After a stable
//! period, one track probes the next higher layer; failed probes back off. Probing is needed
//! because REMB cannot grow far above the received rate.

use std::time::{Duration, Instant};

use flotilla_model::unit::Bitrate;

/// Congestion threshold for the REMB estimate, as a percentage of the send rate. A lower estimate
/// signals congestion.
const LOW_PERCENT: u64 = 80;
/// Fraction of lost packets above which a subscriber is considered congested, in units of 1/256 (15
/// %).
const LOSS_HIGH: u8 = 38;
/// Number of consecutive checks that must find congestion before a track switches to a lower layer.
const CONGESTED_CHECKS_MAX: u32 = 3;
/// Initial and maximum delay before a higher simulcast layer is tried again after congestion.
const RAISE_AFTER: Duration = Duration::from_secs(8);
const RAISE_AFTER_MAX: Duration = Duration::from_secs(120);
/// Observation period after switching to a higher layer or resuming video. Congestion in this
/// period doubles the delay before the next attempt.
const BACKOFF_WINDOW: Duration = Duration::from_secs(10);
/// Maximum age of a usable bandwidth estimate.
const ESTIMATE_AGE_MAX: Duration = Duration::from_secs(5);
/// Initial and maximum length of the video pause after a TCP connection stalls. Repeated pauses
/// grow longer, because resuming video needs a key frame, which costs every subscriber bandwidth.
const STALL_PAUSE: Duration = Duration::from_millis(500);
const STALL_PAUSE_MAX: Duration = Duration::from_secs(16);

/// The layer change that congestion control recommends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LayerChange {
    /// Keep the current layers.
    Keep,
    /// Switch one video track to the next lower simulcast layer.
    Lower,
    /// Switch one video track to the next higher simulcast layer.
    Raise,
}

/// Congestion control state of one subscriber.
#[derive(Debug)]
pub struct Congestion {
    estimate: Option<(Bitrate, Instant)>,
    congested_checks: u32,
    pause: Duration,
    /// Time of the last simulcast layer change or TCP stall.
    changed: Option<Instant>,
    raised: Option<Instant>,
    /// End time and duration of the last video pause caused by a stalled TCP connection.
    stall: Option<(Instant, Duration)>,
}

impl Default for Congestion {
    fn default() -> Self {
        Self {
            estimate: None,
            congested_checks: 0,
            pause: RAISE_AFTER,
            changed: None,
            raised: None,
            stall: None,
        }
    }
}

impl Congestion {
    /// Records a REMB estimate from the subscriber.
    pub fn estimated(&mut self, now: Instant, bitrate: Bitrate) {
        self.estimate = Some((bitrate, now));
    }

    /// Pauses video after the TCP send queue dropped video packets. The pause doubles in length if
    /// the previous pause ended recently.
    pub fn stalled(&mut self, now: Instant) {
        let pause = match self.stall {
            Some((end, _)) if now < end => return,
            Some((end, pause)) if now < end + BACKOFF_WINDOW => (pause * 2).min(STALL_PAUSE_MAX),
            _ => STALL_PAUSE,
        };
        self.stall = Some((now + pause, pause));
        self.lowered(now);
    }

    /// Returns whether the video pause started by [`Self::stalled`] is still in effect.
    #[must_use]
    pub fn is_stalled(&self, now: Instant) -> bool {
        self.stall.is_some_and(|(end, _)| now < end)
    }

    fn lowered(&mut self, now: Instant) {
        self.congested_checks = 0;
        if self
            .raised
            .take()
            .is_some_and(|at| now < at + BACKOFF_WINDOW)
        {
            self.pause = (self.pause * 2).min(RAISE_AFTER_MAX);
        }
        self.changed = Some(now);
    }

    /// Recommends a layer change; call once a second. `sent` is the send rate and `fraction_lost`
    /// the highest reported loss. `is_lowered` is true if a track is below its desired layer.
    pub fn evaluate(
        &mut self,
        now: Instant,
        sent: Bitrate,
        fraction_lost: u8,
        is_lowered: bool,
    ) -> LayerChange {
        let estimate = self
            .estimate
            .filter(|(_, at)| now.saturating_duration_since(*at) < ESTIMATE_AGE_MAX)
            .map(|(bitrate, _)| bitrate);
        let is_low = estimate.is_some_and(|estimate| estimate.0 * 100 < sent.0 * LOW_PERCENT);
        if is_low || (estimate.is_some() && fraction_lost > LOSS_HIGH) {
            self.congested_checks += 1;
            if self.congested_checks >= CONGESTED_CHECKS_MAX {
                self.lowered(now);
                return LayerChange::Lower;
            }
            return LayerChange::Keep;
        }
        self.congested_checks = 0;
        let is_steady = self
            .changed
            .is_none_or(|at| now.saturating_duration_since(at) >= self.pause);
        if is_lowered && is_steady {
            self.changed = Some(now);
            self.raised = Some(now);
            return LayerChange::Raise;
        }
        if !is_lowered && is_steady {
            self.pause = RAISE_AFTER;
        }
        LayerChange::Keep
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a three-layer sender on a path of fixed capacity. Returns the selected layer for
    /// each simulated second.
    fn simulate(capacity: u64, seconds: u64) -> Vec<usize> {
        let layers = [150_000, 500_000, 1_700_000];
        let mut now = crate::test_epoch();
        let mut congestion = Congestion::default();
        let mut layer = 2;
        let mut history = vec![];
        for _ in 0..seconds {
            let sent: u64 = layers[layer];
            let received = sent.min(capacity);
            let estimate = (received * 3 / 2).min(capacity);
            let lost = (sent - received) * 256 / sent;
            congestion.estimated(now, Bitrate(estimate));
            match congestion.evaluate(now, Bitrate(sent), lost as u8, layer < 2) {
                LayerChange::Lower => layer = layer.saturating_sub(1),
                LayerChange::Raise => layer += 1,
                LayerChange::Keep => (),
            }
            history.push(layer);
            now += Duration::from_secs(1);
        }
        history
    }

    #[test]
    fn top_layer_is_kept_when_bandwidth_suffices() {
        assert!(simulate(5_000_000, 120).iter().all(|layer| *layer == 2));
    }

    #[test]
    fn congestion_control_converges_on_the_layer_that_fits_the_bandwidth() {
        let history = simulate(700_000, 600);
        assert_eq!(history[4], 1);
        let at_top = history[60..].iter().filter(|layer| **layer == 2).count();
        assert!(at_top < 40, "tries too often: {at_top} s of 540");
        assert!(history[60..].iter().all(|layer| *layer >= 1));
    }

    #[test]
    fn congestion_control_keeps_the_video_layer_while_it_has_no_bandwidth_estimate() {
        let mut now = crate::test_epoch();
        let mut congestion = Congestion::default();
        for _ in 0..20 {
            assert_eq!(
                congestion.evaluate(now, Bitrate(1_000_000), 200, false),
                LayerChange::Keep
            );
            now += Duration::from_secs(1);
        }
    }
}
