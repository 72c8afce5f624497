//! Tells a publisher the highest quality that subscribers on all nodes want of each codec.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use flotilla_model::track::{Kind, Quality};

use super::{CodecRole, Track};
use crate::event::Event;
use crate::forward::select::better;
use crate::stats::TrackSource;

/// Delay before a publisher is notified that its subscribers need only a lower quality. Subscribers
/// often switch back, and publishers need seconds to restart a layer.
const QUALITY_DECREASE_DELAY: Duration = Duration::from_secs(5);

/// The quality of one codec that the publisher was asked for.
#[derive(Debug)]
pub(super) struct DesiredQuality {
    reported: Quality,
    /// When to tell the publisher that a lower quality is enough. `None` if no decrease is pending.
    lower_at: Option<Instant>,
}

impl DesiredQuality {
    /// A publisher starts with all layers of its primary codec, and without its backup codec.
    pub(super) const INITIAL: [Self; 2] = [Self::new(Quality::High), Self::new(Quality::Off)];

    const fn new(reported: Quality) -> Self {
        Self {
            reported,
            lower_at: None,
        }
    }

    /// Returns whether the publisher must now learn that `best` is wanted.
    fn update(&mut self, now: Instant, best: Quality) -> bool {
        let is_lower = better(best, self.reported) != best;
        if is_lower && now < *self.lower_at.get_or_insert(now + QUALITY_DECREASE_DELAY) {
            return false;
        }
        std::mem::replace(self, Self::new(best)).reported != best
    }
}

impl Track {
    /// Returns the quality of a codec that the publisher was last asked for.
    #[must_use]
    pub fn reported_quality(&self, role: CodecRole) -> Quality {
        self.wanted[role as usize].reported
    }

    /// Forgets what the publisher was asked for, because a previous home asked it. The publisher
    /// then learns each wanted quality at once.
    pub fn forget_reported_qualities(&mut self) {
        // Audio is never asked for again, so it would count as paused for good.
        if self.kind == Kind::Video {
            self.wanted = [Quality::Off; 2].map(DesiredQuality::new);
        }
    }

    /// Returns a bitmask of the layers to request until the upstream node reports the active ones.
    #[must_use]
    pub fn initial_layers(&self) -> u8 {
        let layer = |role| match (self.kind, self.highest_desired_quality(role)) {
            (_, Quality::Off) => 0,
            (Kind::Audio, _) => 1,
            (Kind::Video, best) => 1 << (self.layers_of(role).start + best as usize),
        };
        CodecRole::ALL.map(layer).into_iter().sum()
    }

    /// Returns the highest quality of a codec that any subscriber or downstream node requests.
    #[must_use]
    pub fn highest_desired_quality(&self, role: CodecRole) -> Quality {
        if self.layers_of(role).is_empty() {
            return Quality::Off;
        }
        let subscriptions = self.subscriptions.iter();
        let local = subscriptions.filter(|one| one.settings.enabled && one.role == role);
        let remote = self.outbound.iter().map(|one| one.qualities[role as usize]);
        let mut best = Quality::Off;
        for quality in remote.chain(local.map(|one| one.requested())) {
            best = better(best, quality);
            if best == Quality::High {
                break;
            }
        }
        best
    }

    /// Notifies a local publisher when the highest quality that subscribers request changes.
    /// Decreases are delayed.
    pub fn report_desired_quality(&mut self, now: Instant, events: &mut VecDeque<Event>) {
        let (TrackSource::Local(peer), Kind::Video) = (self.source, self.kind) else {
            return;
        };
        for role in CodecRole::ALL {
            if !self.is_touched && self.wanted[role as usize].lower_at.is_none() {
                continue;
            }
            let quality = self.highest_desired_quality(role);
            if self.wanted[role as usize].update(now, quality) {
                events.push_back(Event::QualityWanted {
                    peer,
                    track: self.sid.clone(),
                    role,
                    quality,
                });
            }
        }
    }
}
