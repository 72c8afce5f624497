//! Scores the quality of one peer connection, with LiveKit's points and thresholds.
//!
//! The worst track decides each second's sample. Every five samples, the score moves towards their
//! mean: quickly downwards and slowly upwards. The meter counts samples instead of time, so a stall
//! of this node never makes a client lost.

use flotilla_model::media::ConnectionQuality;
use flotilla_model::track::Kind;

/// Number of samples per update of the score. As many silent samples make a publisher lost.
const SAMPLES: u8 = 5;
/// Points taken for each missing simulcast layer.
const POINTS_PER_LAYER: u8 = 35;
/// How far an update moves the score towards the mean, in percent.
const FALL_PERCENT: i32 = 80;
const RISE_PERCENT: i32 = 40;

/// Returns the quality of a track with this loss, which is in units of 1/256.
#[must_use]
pub fn loss_points(kind: Kind, has_red: bool, fraction_lost: u8) -> ConnectionQuality {
    let points_per_percent = match kind {
        Kind::Video => 10,
        Kind::Audio if has_red => 4,
        Kind::Audio => 8,
    };
    below_best(u32::from(fraction_lost) * 100 * points_per_percent / 256)
}

/// Returns the quality of a track that lacks `count` simulcast layers.
#[must_use]
pub fn layer_points(count: u8) -> ConnectionQuality {
    below_best(u32::from(count) * u32::from(POINTS_PER_LAYER))
}

fn below_best(penalty: u32) -> ConnectionQuality {
    let points = u32::from(ConnectionQuality::BEST.points()).saturating_sub(penalty);
    ConnectionQuality::new(points as u8).max(ConnectionQuality::WORST)
}

/// The quality measurement of one peer connection.
#[derive(Debug, Default)]
pub struct QualityMeter {
    /// Whether any RTP or RTCP has arrived since the last sample.
    pub is_heard: bool,
    /// Whether any had arrived before that sample.
    pub was_heard: bool,
    /// The most simulcast layers that any subscribed track lacks.
    pub missing_layers: u8,
    /// The participant's quality over all its peer connections. Subscribers of its tracks get it.
    pub participant: ConnectionQuality,
    /// The worst observation since the last sample.
    worst: ConnectionQuality,
    sum: u16,
    samples: u8,
    silent_samples: u8,
    score: ConnectionQuality,
    reported: ConnectionQuality,
}

impl QualityMeter {
    /// Returns the quality after the last sample.
    #[must_use]
    pub const fn current(&self) -> ConnectionQuality {
        if self.silent_samples >= SAMPLES {
            ConnectionQuality::LOST
        } else {
            self.score
        }
    }

    /// Records the quality of one track.
    pub fn observe(&mut self, quality: ConnectionQuality) {
        self.worst = self.worst.min(quality);
    }

    /// Ends a sample; call it once a second. `expects_media` is true if the client has a published
    /// track that should be flowing. Returns the quality if its level has changed.
    pub fn sample(&mut self, expects_media: bool) -> Option<ConnectionQuality> {
        let sample = std::mem::take(&mut self.worst).min(layer_points(self.missing_layers));
        self.sum += u16::from(sample.points());
        self.samples += 1;
        if self.samples == SAMPLES {
            let score = i32::from(self.score.points());
            let change = i32::from(self.sum / u16::from(SAMPLES)) - score;
            let percent = if change < 0 {
                FALL_PERCENT
            } else {
                RISE_PERCENT
            };
            self.score = ConnectionQuality::new((score + change * percent / 100) as u8);
            self.sum = 0;
            self.samples = 0;
        }
        self.was_heard |= self.is_heard;
        let is_silent = !std::mem::take(&mut self.is_heard) && expects_media;
        self.silent_samples = if is_silent {
            self.silent_samples.saturating_add(1)
        } else {
            0
        };
        let quality = match self.missing_layers {
            _ if self.silent_samples >= SAMPLES => ConnectionQuality::LOST,
            // Paused video is poor at once.
            3.. => {
                self.score = ConnectionQuality::WORST;
                self.score
            }
            _ => self.score,
        };
        let is_changed = quality.level() != self.reported.level();
        is_changed.then(|| {
            self.reported = quality;
            quality
        })
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::media::QualityLevel::{Excellent, Good, Lost, Poor};

    use super::*;

    #[test]
    fn quality_falls_quickly_rises_slowly_and_is_lost_only_in_silence() {
        let mut meter = QualityMeter::default();
        let changes = (1..=60).filter_map(|second| {
            let loss = if (6..=15).contains(&second) { 26 } else { 0 };
            meter.observe(loss_points(Kind::Video, false, loss));
            meter.is_heard = !(41..=60).contains(&second) || second == 48;
            Some((second, meter.sample(second < 50)?.level()))
        });
        let expected = [
            (10, Good),
            (15, Poor),
            (20, Good),
            (30, Excellent),
            (45, Lost),
            (48, Excellent),
        ];
        assert_eq!(changes.collect::<Vec<_>>(), expected);
    }
}
