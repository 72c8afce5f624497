//! Smooths per-packet audio levels (RFC 6464) for active-speaker updates, with LiveKit's
//! parameters.
//!
//! Each audio track owns a meter and feeds it every new packet. The router reads it a few times a
//! second.

use std::time::{Duration, Instant};

/// Quietest level that counts as speech, in −dBov.
const SPEECH_THRESHOLD: u8 = 35;
/// Audio duration of one measurement window.
const WINDOW: Duration = Duration::from_millis(400);
/// Minimum percentage of a measurement window that must be speech for the speaker to count as
/// active.
const ACTIVE_PERCENT: u32 = 40;
/// Weight of the newest measurement window in the audio level's exponential moving average: 2 / (N
/// + 1) for N = 2 windows.
const SMOOTHING: f32 = 2.0 / 3.0;
/// Smoothed level below which a track is silent.
const SILENCE: f32 = 0.01;
/// Time without packets after which a track is silent. Opus DTX sends a packet every 400 ms.
const IDLE_TIMEOUT: Duration = Duration::from_millis(1_000);

/// Measures the smoothed audio level of one track.
#[derive(Clone, Copy, Debug)]
pub struct AudioLevel {
    loudest: u8,
    active: Duration,
    observed: Duration,
    smoothed: f32,
    last: Option<Instant>,
}

impl Default for AudioLevel {
    fn default() -> Self {
        Self {
            loudest: 127,
            active: Duration::ZERO,
            observed: Duration::ZERO,
            smoothed: 0.0,
            last: None,
        }
    }
}

impl AudioLevel {
    /// Records a packet's RFC 6464 level byte and audio duration.
    pub fn observe(&mut self, now: Instant, byte: u8, duration: Duration) {
        let level = byte & 0x7f;
        self.last = Some(now);
        self.observed += duration;
        if level <= SPEECH_THRESHOLD {
            self.active += duration;
            self.loudest = self.loudest.min(level);
        }
        if self.observed < WINDOW {
            return;
        }
        let is_active = self.active >= self.observed * ACTIVE_PERCENT / 100;
        let target = if is_active {
            // Scale the level by the fraction of the window that is speech.
            let share = self.active.as_secs_f32() / self.observed.as_secs_f32();
            let decibels = f32::from(self.loudest) - 20.0 * share.log10();
            10_f32.powf(-decibels / 20.0)
        } else {
            0.0
        };
        self.smoothed += (target - self.smoothed) * SMOOTHING;
        self.loudest = 127;
        self.active = Duration::ZERO;
        self.observed = Duration::ZERO;
    }

    /// Smoothed loudness, 0 to 1, in steps of 1/8 (rounded up).
    #[must_use]
    pub fn level(&self, now: Instant) -> f32 {
        let is_stale = self
            .last
            .is_none_or(|last| now.saturating_duration_since(last) > IDLE_TIMEOUT);
        if is_stale || self.smoothed < SILENCE {
            0.0
        } else {
            ((self.smoothed * 8.0).ceil() / 8.0).min(1.0)
        }
    }

    /// Resets the level to silence when the track is muted or ends.
    pub fn silence(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACKET: Duration = Duration::from_millis(20);

    fn play(meter: &mut AudioLevel, now: &mut Instant, levels: impl IntoIterator<Item = u8>) {
        for level in levels {
            meter.observe(*now, level, PACKET);
            *now += PACKET;
        }
    }

    #[test]
    fn audio_level_rises_with_speech_but_not_with_background_noise() {
        let mut now = crate::test_epoch();
        let mut meter = AudioLevel::default();
        play(&mut meter, &mut now, [60; 60]);
        assert_eq!(meter.level(now), 0.0);
        play(&mut meter, &mut now, [10; 20]);
        let first = meter.level(now);
        assert!((0.2..0.4).contains(&first), "{first}");
        assert_eq!(first * 8.0, (first * 8.0).round());
        play(&mut meter, &mut now, [10; 40]);
        assert!(meter.level(now) >= first);
        play(&mut meter, &mut now, [90; 120]);
        assert_eq!(meter.level(now), 0.0);
    }

    #[test]
    fn audio_level_stays_zero_for_a_short_burst_of_sound() {
        let mut now = crate::test_epoch();
        let mut meter = AudioLevel::default();
        let window = [[0; 7].as_slice(), &[80; 13]].concat();
        play(&mut meter, &mut now, window);
        assert_eq!(meter.level(now), 0.0);
        let window = [[0; 8].as_slice(), &[80; 12]].concat();
        play(&mut meter, &mut now, window);
        assert!(meter.level(now) > 0.0);
    }

    #[test]
    fn audio_level_drops_to_zero_without_packets() {
        let mut now = crate::test_epoch();
        let mut meter = AudioLevel::default();
        play(&mut meter, &mut now, [5; 40]);
        assert!(meter.level(now) >= 0.5);
        assert_eq!(meter.level(now + Duration::from_secs(2)), 0.0);
    }

    #[test]
    fn voice_activity_bit_does_not_affect_audio_level() {
        let mut now = crate::test_epoch();
        let mut meter = AudioLevel::default();
        play(&mut meter, &mut now, [0x80 | 70; 40]);
        assert_eq!(meter.level(now), 0.0);
    }
}
