//! Selects each subscription's target layer, and gets it a key frame from the cache or the source.

use std::time::{Duration, Instant};

use flotilla_model::track::Kind;

use super::cache::start_from_cache;
use super::{Track, quality_of};
use crate::forward::select::choose;
use crate::forward::subscription::NO_LAYER;
use crate::receive::stream::CACHE_AGE_MAX;

/// Number of subscriptions from which a switch to a better layer waits [`CACHE_AGE_MAX`] after that
/// layer's last key frame. In a crowd one subscriber always wants to switch, and all of them pay for
/// each key frame.
const CROWD_MIN: usize = 50;
/// Maximum age of the cached key frame for a client with several video tracks, outside a crowd. The
/// cached packets of all its tracks share one link, whose capacity is not yet known.
const SHARED_LINK_AGE_MAX: Duration = Duration::from_millis(500);

impl Track {
    /// Updates which simulcast layers are active, selects each subscription's target layer, and
    /// requests key frames for pending switches.
    pub fn select(&mut self, now: Instant) {
        self.is_changed = true;
        self.select_changed(now);
    }

    /// Like [`Self::select`], for the unsettled subscriptions, unless the track or its layers have changed.
    pub fn select_changed(&mut self, now: Instant) {
        self.update_live(now);
        let generations = self.layers.iter().map(|layer| layer.stream.generation);
        let source = (self.live_layers(), generations.fold(0, u32::wrapping_add));
        let has_new_source = std::mem::replace(&mut self.selected_from, source) != source;
        let mut unsettled = std::mem::take(&mut self.unsettled);
        if std::mem::take(&mut self.is_changed) || has_new_source {
            self.is_touched = true;
            unsettled.clear();
            for index in 0..self.subscriptions.len() {
                if !self.settle(now, index) {
                    unsettled.push(self.subscriptions[index].peer);
                }
            }
        } else if !unsettled.is_empty() {
            self.is_touched = true;
            unsettled.sort_unstable();
            unsettled.dedup();
            unsettled.retain(|peer| {
                self.find_subscription(*peer)
                    .is_ok_and(|index| !self.settle(now, index))
            });
        }
        self.has_blanks |= self.is_touched && self.is_muted;
        self.unsettled = unsettled;
    }

    /// Selects the layer of the subscription at `index`. Returns false while time or a key frame can change that.
    fn settle(&mut self, now: Instant, index: usize) -> bool {
        self.assign_codec(index);
        let own = self.layers_of(self.subscriptions[index].role);
        let has_key_frames = self.kind == Kind::Video && !self.is_muted;
        let flowing = self
            .inbound
            .as_ref()
            .map_or(u8::MAX, |inbound| inbound.requested);
        let layers = &mut self.layers;
        let is_crowd = self.subscriptions.len() >= CROWD_MIN;
        let subscription = &mut self.subscriptions[index];
        let is_connecting =
            has_key_frames && subscription.is_connecting() && subscription.may_use_cache();
        if !subscription.is_active() && !is_connecting {
            subscription.interrupt();
            subscription.target = NO_LAYER;
            return true;
        }
        // Audio is selected before it flows, so that relays carry its first packet.
        let is_audio = self.kind == Kind::Audio;
        let live = own
            .clone()
            .map(|index| (quality_of(index), layers[index].is_live || is_audio));
        // Keep the current target layer if the publisher is sending no layer.
        if let Some(target) = choose(live, subscription.wanted()) {
            subscription.target = (own.start + target) as u8;
        }
        let age_max = if is_crowd || !subscription.cold.has_other_video {
            CACHE_AGE_MAX
        } else {
            SHARED_LINK_AGE_MAX
        };
        if has_key_frames && !is_connecting && subscription.may_use_cache() {
            self.is_catching_up |= start_from_cache(now, subscription, layers, flowing, age_max);
        }
        if has_key_frames
            && let Some(layer) = layers.get(usize::from(subscription.target))
            && flowing & 1 << subscription.target != 0
        {
            self.is_catching_up |=
                subscription.continue_from_cache(now, subscription.target, &layer.stream);
        }
        if is_audio
            && subscription.cold.is_recorder
            && subscription.may_use_cache()
            && let Some(layer) = layers.get(usize::from(subscription.target))
        {
            self.is_catching_up |=
                subscription.begin_with_stored_audio(now, subscription.target, &layer.stream);
        }
        let current = layers.get(usize::from(subscription.layer()));
        let is_frozen = current.is_some_and(|layer| !layer.is_live);
        let is_upgrade =
            current.is_some() && !is_frozen && subscription.target > subscription.layer();
        let Some(layer) = layers.get_mut(usize::from(subscription.target)) else {
            return !has_key_frames;
        };
        let stream = &mut layer.stream;
        let is_usable = stream.highest().is_none() || subscription.accepts(stream.codec);
        if !has_key_frames || subscription.is_on(subscription.target, stream.generation) {
            return !subscription.is_catching_up();
        }
        if now < subscription.cold.key_frame_at || !(is_usable && layer.is_live) {
            return false;
        }
        let can_wait = if is_connecting {
            // One key frame during the handshake fills the cache for the client.
            std::mem::replace(&mut subscription.cold.has_prefetched, true)
                || subscription
                    .cached_key_frame(now, stream, age_max)
                    .is_some()
        } else {
            is_crowd
                && is_upgrade
                && stream
                    .key_frame_at()
                    .is_some_and(|at| now < at + CACHE_AGE_MAX)
        };
        if !can_wait {
            stream.key_frames.request();
        }
        if is_frozen {
            stream.key_frames.mark_urgent();
        }
        false
    }
}
