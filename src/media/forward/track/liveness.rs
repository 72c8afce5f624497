//! Decides which simulcast layers a publisher is sending.
//!
//! A layer has stopped if it is overdue while other layers deliver frames. If all layers are idle,
//! the publisher has paused the track, or its picture stands still, and nothing changes.
//! A publisher that stopped a layer for lack of bandwidth often stops it again. Such a layer must
//! therefore flow for a while before subscribers get it. The same holds for all upper layers when
//! the uplink loses more than retransmissions repair.

use std::time::{Duration, Instant};

use super::codecs::role_of;
use super::{CodecRole, Layer, Track, quality_of};
use crate::forward::select::better;
use crate::receive::rates::Rates;

/// A layer is overdue after this many of its frame intervals, within the two bounds. The lower bound
/// covers the frames that an encoder skips after a key frame.
const INTERVALS_MAX: u32 = 4;
const TIMEOUT_MIN: Duration = Duration::from_millis(300);
const TIMEOUT_MAX: Duration = Duration::from_millis(1_200);
/// Number of frames on other layers without which an overdue layer has not stopped.
const MISSED_MIN: u8 = 4;
/// How long a returning layer must flow, with at least three quarters of the other layers' frame
/// rate, and with less.
const STEADY_AFTER: Duration = Duration::from_secs(2);
const SLOW_STEADY_AFTER: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Liveness {
    /// Frames that other layers have delivered since this layer's last frame.
    missed: u8,
    /// Whether the publisher stopped the layer although subscribers wanted it.
    is_unsteady: bool,
    /// When the unsteady layer began to flow again.
    returned_at: Option<Instant>,
}

impl Layer {
    /// Returns the layer's rates, or `None` if no node has measured them yet.
    #[must_use]
    pub fn rates(&self) -> Option<Rates> {
        let known = [self.upstream_rates, self.stream.meter.rates()];
        known.into_iter().find(|[.., all]| all.bitrate.0 > 0)
    }

    fn fps(&self) -> u32 {
        let [.., all] = self.stream.meter.rates();
        all.fps.into()
    }

    fn is_flowing(&self, now: Instant) -> bool {
        let intervals = (Duration::from_secs(1) * INTERVALS_MAX).checked_div(self.fps());
        let timeout = intervals.map_or(TIMEOUT_MAX, |time| time.clamp(TIMEOUT_MIN, TIMEOUT_MAX));
        let arrival = self.stream.last_arrival;
        arrival.is_some_and(|at| self.liveness.missed < MISSED_MIN || now < at + timeout)
    }
}

impl Track {
    /// Records a new frame on the layer `index`. Returns whether that layer may have become live.
    pub fn record_frame(&mut self, index: usize) -> bool {
        for other in self.layers_of(role_of(index)) {
            let missed = &mut self.layers[other].liveness.missed;
            *missed = if other == index {
                0
            } else {
                missed.saturating_add(1)
            };
        }
        let layer = &self.layers[index];
        !layer.is_live && layer.liveness.returned_at.is_none()
    }

    /// Updates which layers the source sends.
    pub fn update_live(&mut self, now: Instant) {
        if let Some(live) = self.inbound.as_ref().and_then(|inbound| inbound.live) {
            for (index, layer) in self.layers.iter_mut().enumerate() {
                layer.is_live = live & 1 << index != 0;
            }
            return;
        }
        for role in CodecRole::ALL {
            self.update_live_of(now, role);
        }
    }

    fn update_live_of(&mut self, now: Instant, role: CodecRole) {
        let has_backlog = self.received_streams().any(|one| one.nack.has_backlog(now));
        let own = self.layers_of(role);
        let wanted = self.reported_quality(role);
        let layers = &mut self.layers[own];
        if !layers.iter().any(|layer| layer.is_flowing(now)) {
            return;
        }
        if self.inbound.is_none() && has_backlog {
            for upper in layers
                .iter_mut()
                .filter(|layer| layer.is_flowing(now))
                .skip(1)
            {
                upper.liveness.is_unsteady = true;
                upper.liveness.returned_at = Some(now);
            }
        }
        let live = layers.iter().filter(|layer| layer.is_live);
        let fps_min = live.map(Layer::fps).max().unwrap_or(0) * 3 / 4;
        let is_steady = |layer: &Layer| layer.is_flowing(now) && !layer.liveness.is_unsteady;
        let has_steady = layers.iter().any(is_steady);
        for (index, layer) in layers.iter_mut().enumerate() {
            let is_flowing = layer.is_flowing(now);
            let wait = if layer.fps() >= fps_min {
                STEADY_AFTER
            } else {
                SLOW_STEADY_AFTER
            };
            let liveness = &mut layer.liveness;
            if !is_flowing {
                let is_wanted =
                    self.inbound.is_none() && better(wanted, quality_of(index)) == wanted;
                let has_flowed = layer.is_live && layer.stream.last_arrival.is_some();
                liveness.is_unsteady = is_wanted && (liveness.is_unsteady || has_flowed);
                liveness.returned_at = None;
            } else if liveness.is_unsteady {
                let since = *liveness.returned_at.get_or_insert(now);
                liveness.is_unsteady = has_steady && now < since + wait;
            }
            layer.is_live = is_flowing && !liveness.is_unsteady;
        }
    }
}
