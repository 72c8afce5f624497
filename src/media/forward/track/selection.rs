//! Selects each subscription's target layer, and gets it a key frame from the cache or the source.

use std::time::{Duration, Instant};

use flotilla_model::track::Kind;

use super::cache::start_from_cache;
use super::{CodecRole, Track, quality_of};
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
        self.update_live(now);
        self.assign_codecs();
        let by_role = CodecRole::ALL.map(|role| self.layers_of(role));
        let has_key_frames = self.kind == Kind::Video && !self.is_muted;
        let flowing = self
            .inbound
            .as_ref()
            .map_or(u8::MAX, |inbound| inbound.requested);
        let layers = &mut self.layers;
        let is_crowd = self.subscriptions.len() >= CROWD_MIN;
        for subscription in &mut self.subscriptions {
            let is_connecting =
                has_key_frames && subscription.is_connecting() && subscription.may_use_cache();
            if !subscription.is_active() && !is_connecting {
                subscription.pause();
                subscription.target = NO_LAYER;
                continue;
            }
            let own = &by_role[subscription.role as usize];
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
                self.is_catching_up |=
                    start_from_cache(now, subscription, layers, flowing, age_max);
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
                continue;
            };
            let stream = &mut layer.stream;
            let is_usable = stream.highest().is_none() || subscription.accepts(stream.codec);
            if subscription.is_on(subscription.target, stream.generation)
                || now < subscription.cold.key_frame_at
                || !(is_usable && has_key_frames && layer.is_live)
            {
                continue;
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
        }
    }
}
