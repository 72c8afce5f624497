//! Divides a subscriber's budget among its video tracks.
//!
//! Audio is paid first. Then every track gets its lowest layer, in order of rank. The rest raises
//! the tracks of the highest rank in turn, then those of the next rank.

use std::cmp::Reverse;
use std::time::Duration;

use flotilla_model::media::Settings;
use smallvec::SmallVec;

use crate::receive::rates::{Rates, TEMPORAL_LAYERS_MAX};

/// The temporal layer that means all frames.
pub const ALL_FRAMES: u8 = TEMPORAL_LAYERS_MAX as u8 - 1;
/// A camera gets a larger picture only at this frame rate or more.
const CAMERA_FPS_MIN: u8 = 9;

/// How an allocation may change the layers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    /// Keep the layers, and raise those that fit.
    Upgrade,
    /// Divide the budget again, because the tracks or their settings have changed.
    Share,
    /// Lower the layers until they fit.
    Downgrade,
    /// Like `Downgrade`, but the former layers must stop at once.
    Overload {
        /// How long the link needs to drain its queue.
        queue: Duration,
    },
}

/// The rate that an allocation may use.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    /// How the layers may change.
    pub mode: Mode,
    /// Bits per second for audio and video together. `u64::MAX` means unlimited.
    pub bps: u64,
    /// Whether a track pauses if its lowest layer does not fit.
    pub may_pause: bool,
}

/// A simulcast layer with its highest temporal layer. Larger values are better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct VideoLayer {
    /// Index of the simulcast layer.
    pub spatial: u8,
    /// The highest temporal layer.
    pub temporal: u8,
}

/// One video subscription in an allocation.
#[derive(Debug)]
pub struct Demand {
    /// The caller's key of the track.
    pub track: usize,
    settings: Settings,
    /// The layers to choose from, with rising bits per second. Never empty.
    steps: SmallVec<(VideoLayer, u64), 9>,
    /// Index into `steps`, or `None` while the track is paused.
    step: Option<usize>,
    /// The step before the allocation.
    before: Option<usize>,
}

impl Demand {
    /// `layers` yields the index and rates of each usable simulcast layer, lowest first. `current`
    /// is `None` for a paused track. Returns `None` if there is no layer.
    pub fn new(
        track: usize,
        settings: Settings,
        layers: impl Iterator<Item = (u8, Rates)>,
        current: Option<VideoLayer>,
    ) -> Option<Self> {
        let mut steps = SmallVec::<(VideoLayer, u64), 9>::new();
        for (nth, (spatial, rates)) in layers.enumerate() {
            // As in LiveKit, nine tenths of the requested frame rate suffice.
            let suffices = |fps: u8| {
                settings.fps_max > 0 && u32::from(fps) * 10 >= settings.fps_max.saturating_mul(9)
            };
            let top = (0..ALL_FRAMES).find(|temporal| suffices(rates[usize::from(*temporal)].fps));
            let top = top.unwrap_or(ALL_FRAMES);
            for temporal in 0..=top {
                let rate = rates[usize::from(temporal)];
                let fps_min = if nth == 0 || settings.is_screen_share {
                    1
                } else {
                    CAMERA_FPS_MIN
                };
                if temporal == top || rate.fps >= fps_min {
                    // A better layer replaces the steps that cost as much.
                    steps.retain(|(_, bps)| *bps < rate.bitrate.0);
                    steps.push((VideoLayer { spatial, temporal }, rate.bitrate.0));
                }
            }
        }
        let last = steps.len().checked_sub(1)?;
        let step = current.map(|current| {
            steps
                .iter()
                .position(|(layer, _)| *layer >= current)
                .unwrap_or(last)
        });
        Some(Self {
            track,
            settings,
            steps,
            step,
            before: step,
        })
    }

    /// Returns the allocated layer, or `None` if the track is paused.
    #[must_use]
    pub fn layer(&self) -> Option<VideoLayer> {
        self.step.map(|step| self.steps[step].0)
    }

    /// Returns the allocated bits per second.
    #[must_use]
    pub fn bps(&self) -> u64 {
        self.step.map_or(0, |step| self.steps[step].1)
    }

    /// Returns the best layer that the subscriber wants, and its bits per second.
    #[must_use]
    pub fn wanted(&self) -> (VideoLayer, u64) {
        self.steps[self.steps.len() - 1]
    }

    /// Screen share comes first. Priority 1 is the highest, and 0, which is unset, the lowest.
    fn rank(&self) -> (bool, u8) {
        (
            !self.settings.is_screen_share,
            self.settings.priority.wrapping_sub(1),
        )
    }

    /// Returns the step of the lowest simulcast layer with all its frames.
    fn lowest_with_all_frames(&self) -> usize {
        let lowest = self.steps[0].0.spatial;
        self.steps
            .partition_point(|(layer, _)| layer.spatial == lowest)
            - 1
    }
}

/// Sets the layer of each demand. `audio_bps` is the part of the budget that audio takes.
pub fn allocate(demands: &mut [Demand], budget: Budget, audio_bps: u64) {
    demands.sort_unstable_by_key(|one| {
        (
            one.rank(),
            Reverse(one.settings.pixels),
            one.step.is_none(),
            one.track,
        )
    });
    let mut left = budget.bps.saturating_sub(audio_bps);
    let may_rise = matches!(budget.mode, Mode::Upgrade | Mode::Share);
    if budget.mode != Mode::Upgrade || could_resume(demands, left) {
        demands.iter_mut().for_each(|demand| demand.step = None);
    }
    left = left.saturating_sub(demands.iter().map(Demand::bps).sum());

    for demand in demands.iter_mut().filter(|demand| demand.step.is_none()) {
        // Frames are dropped only on a link that has proved narrow.
        let step = if may_rise && !budget.may_pause {
            demand.lowest_with_all_frames()
        } else {
            0
        };
        let bps = demand.steps[step].1;
        let was_paused = demand.before.is_none();
        let fits = bps <= left && (may_rise || !was_paused);
        if fits || demand.settings.never_pauses || !budget.may_pause && !was_paused {
            demand.step = Some(step);
            left = left.saturating_sub(bps);
        }
    }

    for class in demands.chunk_by_mut(|one, other| one.rank() == other.rank()) {
        // Raise the tracks with the fewest steps first, so that equal tracks get equal layers.
        for step in 1..class
            .iter()
            .map(|demand| demand.steps.len())
            .max()
            .unwrap_or(0)
        {
            for demand in class
                .iter_mut()
                .filter(|demand| demand.step == Some(step - 1))
            {
                let is_allowed = may_rise || demand.before >= Some(step);
                let extra = demand.steps.get(step).map(|(_, bps)| bps - demand.bps());
                if let Some(extra) = extra.filter(|extra| is_allowed && *extra <= left) {
                    demand.step = Some(step);
                    left -= extra;
                }
            }
        }
    }
}

/// Returns whether a paused track would fit if the others fell to their lowest layers.
fn could_resume(demands: &[Demand], bps: u64) -> bool {
    let lowest = |is_paused: bool| {
        let matching = demands
            .iter()
            .filter(move |demand| demand.step.is_none() == is_paused);
        matching.map(|demand| demand.steps[0].1)
    };
    lowest(true)
        .min()
        .is_some_and(|paused| paused + lowest(false).sum::<u64>() <= bps)
}

#[cfg(test)]
mod tests {
    use flotilla_model::unit::Bitrate;

    use super::*;
    use crate::receive::rates::Rate;

    /// Allocates `kbit` after 100 kbit/s of audio. The simulcast layers have 100, 400 and 1,600
    /// kbit/s, and each temporal layer doubles bitrate and frame rate.
    fn layers(settings: &[Settings], mode: Mode, kbit: u64) -> Vec<Option<(u8, u8)>> {
        let rates = |spatial: u8| {
            let rate = |temporal: usize| Rate {
                bitrate: Bitrate(25_000 << (2 * usize::from(spatial) + temporal)),
                fps: 7 << temporal,
            };
            (spatial, std::array::from_fn(rate))
        };
        let current = Some(VideoLayer {
            spatial: 1,
            temporal: ALL_FRAMES,
        });
        let demands = settings.iter().enumerate();
        let demands = demands.filter_map(|(track, settings)| {
            Demand::new(track, *settings, (0..3).map(rates), current)
        });
        let mut demands: Vec<_> = demands.collect();
        let budget = Budget {
            mode,
            bps: (100 + kbit) * 1_000,
            may_pause: true,
        };
        allocate(&mut demands, budget, 100_000);
        demands.sort_by_key(|demand| demand.track);
        let layers = demands.iter().map(Demand::layer);
        layers
            .map(|layer| layer.map(|layer| (layer.spatial, layer.temporal)))
            .collect()
    }

    fn with(change: impl FnOnce(&mut Settings)) -> Settings {
        let mut settings = Settings::default();
        change(&mut settings);
        settings
    }

    #[test]
    fn screen_share_then_priority_then_size_decide() {
        let camera = Settings::default();
        let screen = with(|settings| settings.is_screen_share = true);
        let first = with(|settings| settings.priority = 1);
        let large = with(|settings| settings.pixels = 9);
        assert_eq!(
            layers(&[first, screen], Mode::Share, 1_650),
            [Some((0, 1)), Some((2, 2))]
        );
        assert_eq!(
            layers(&[large, first], Mode::Share, 850),
            [Some((0, 1)), Some((2, 1))]
        );
        assert_eq!(
            layers(&[camera, large], Mode::Share, 600),
            [Some((1, 1)), Some((1, 2))]
        );
        assert_eq!(
            layers(&[camera, large], Mode::Share, 30),
            [None, Some((0, 0))]
        );
    }

    #[test]
    fn track_pauses_only_if_its_lowest_layer_does_not_fit_and_the_client_allows_it() {
        let camera = Settings::default();
        let never = with(|settings| settings.never_pauses = true);
        assert_eq!(layers(&[camera], Mode::Downgrade, 25), [Some((0, 0))]);
        assert_eq!(
            layers(&[camera, never], Mode::Downgrade, 24),
            [None, Some((0, 0))]
        );
    }

    #[test]
    fn upgrade_lowers_nothing_and_downgrade_raises_nothing() {
        let camera = [Settings::default()];
        assert_eq!(layers(&camera, Mode::Upgrade, 0), [Some((1, 2))]);
        assert_eq!(layers(&camera, Mode::Upgrade, 900), [Some((2, 1))]);
        assert_eq!(layers(&camera, Mode::Downgrade, 9_000), [Some((1, 2))]);
    }

    #[test]
    fn requested_frame_rate_limits_the_temporal_layer() {
        for (fps, temporal) in [(5, 0), (15, 1), (20, 2), (60, 2)] {
            let settings = with(|settings| settings.fps_max = fps);
            assert_eq!(
                layers(&[settings], Mode::Share, 9_000),
                [Some((2, temporal))]
            );
        }
    }
}
