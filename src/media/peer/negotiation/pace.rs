//! Decides when a connection's tracks are negotiated again.
//!
//! Each description repeats all media sections, so its cost grows with the room. A large description therefore
//! gathers more changes.

use std::time::{Duration, Instant};

/// Minimum interval between offers that change tracks, as in LiveKit. A lower value speeds up mass
/// joins, but makes clients process overlapping offers.
pub(super) const OFFER_INTERVAL_MIN: Duration = Duration::from_millis(150);
const OFFER_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// The interval for each subscribed track, and that while a room keeps growing.
const TRACK_INTERVAL: Duration = Duration::from_millis(6);
const GROWING_TRACK_INTERVAL: Duration = Duration::from_millis(20);
/// A connection with up to this many tracks always has the shortest interval, and never queues.
pub const FEW_TRACKS: usize = 16;

/// The pace of one connection.
#[derive(Default, Debug)]
pub(super) struct Pace {
    until: Option<Instant>,
    /// The number of subscribed tracks in the last description.
    tracks: usize,
    /// Since when a due change has waited for other connections.
    pub(super) deferred_at: Option<Instant>,
    /// Whether the next offer restarts ICE.
    pub(super) is_urgent: bool,
}

impl Pace {
    /// Returns when a change may be negotiated that is ready `at` that time.
    pub(super) fn earliest(&self, at: Instant) -> Instant {
        self.until.map_or(at, |until| until.max(at))
    }

    /// Records a description. Dead sections do not count, or a client that never reuses one would wait ever longer.
    pub(super) fn record(&mut self, now: Instant, tracks: usize) {
        let has_grown = std::mem::replace(&mut self.tracks, tracks) < tracks;
        let due = self.deferred_at.take().unwrap_or(now);
        self.is_urgent = false;
        let had_waited = self
            .until
            .is_some_and(|until| due < until + OFFER_INTERVAL_MIN);
        let each = if has_grown && had_waited && tracks > FEW_TRACKS {
            GROWING_TRACK_INTERVAL
        } else {
            TRACK_INTERVAL
        };
        self.until =
            Some(now + (each * tracks as u32).clamp(OFFER_INTERVAL_MIN, OFFER_INTERVAL_MAX));
    }
}
