//! Decides what an overloaded media thread gives up: first the upper video layers, then whole rooms.
//!
//! Only a room whose traffic has just grown can pause: one that has arrived, or one that floods. So a running
//! call never pauses for another room's sake.
//!
//! A node reports a pressure of at least 80 while it has paused rooms.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use flotilla_model::id::RoomName;

use super::{DEGRADED, FULL, OVERLOADED, PAUSING};

/// Interval between two calls of [`Shedder::update`].
pub const INTERVAL: Duration = Duration::from_millis(500);
/// Time constant of a room's usual cost.
const USUAL_PERIOD: Duration = Duration::from_secs(10);
/// A room has grown if its cost exceeds its usual one by this factor.
const GROWTH_MIN: f64 = 2.0;
/// No room pauses unless all growth is this share of the load.
const GROWTH_SHARE_MIN: f64 = 0.05;
/// Paused rooms with this share of the running rooms' cost can continue at once.
const CONTINUED_SHARE: f64 = 0.1;
/// The upper video layers return after this long below [`FULL`].
const LAYERS_RETURN_AFTER: Duration = Duration::from_secs(10);
/// The shortest and the longest pause. Each further pause of a room is twice as long.
const PAUSE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(64));

/// What one room has sent to a media thread since the last update.
#[derive(Clone, Copy, Default, Debug)]
pub struct Traffic {
    /// Received datagrams, weighted by their cost.
    pub datagrams: u32,
    /// The room's sessions on this thread. Most of them get each datagram.
    pub sessions: u32,
}

#[derive(Debug)]
struct Room {
    /// The order of arrival.
    number: u64,
    /// Datagrams times sessions, per second.
    cost: f64,
    /// The moving average of `cost`, from before the overload.
    usual: f64,
    /// The earliest end of the current pause.
    paused_until: Option<Instant>,
    next_pause: Duration,
}

impl Room {
    fn growth(&self) -> f64 {
        if self.cost > GROWTH_MIN * self.usual {
            self.cost - self.usual
        } else {
            0.0
        }
    }
}

/// The rooms of one media thread, and what is shed of them.
#[derive(Debug)]
pub struct Shedder {
    rooms: HashMap<RoomName, Room>,
    arrivals: u64,
    updated_at: Instant,
    /// When rooms last paused or continued.
    changed_at: Instant,
    lowest_layers_until: Option<Instant>,
}

impl Shedder {
    /// Creates a shedder without rooms.
    #[must_use]
    pub fn new(now: Instant) -> Self {
        Self {
            rooms: HashMap::new(),
            arrivals: 0,
            updated_at: now,
            changed_at: now,
            lowest_layers_until: None,
        }
    }

    /// Whether [`Self::update`] is due.
    #[must_use]
    pub fn is_due(&self, now: Instant) -> bool {
        now >= self.updated_at + INTERVAL
    }

    /// Takes the `traffic` of all rooms, and decides. `percent` and `is_failing` come from the thread's meter.
    /// `datagrams` counts all that the thread has read or sent since the last call, on any path, except those
    /// that it has discarded as late.
    pub fn update(
        &mut self,
        now: Instant,
        (percent, is_failing): (u32, bool),
        traffic: &HashMap<&RoomName, Traffic>,
        datagrams: u64,
    ) {
        let elapsed = now.saturating_duration_since(std::mem::replace(&mut self.updated_at, now));
        self.rooms.retain(|name, _| traffic.contains_key(name));
        for (name, traffic) in traffic {
            let room = self.rooms.entry((*name).clone()).or_insert_with(|| Room {
                number: self.arrivals,
                cost: 0.0,
                usual: 0.0,
                paused_until: None,
                next_pause: PAUSE.0,
            });
            room.cost = f64::from(traffic.datagrams) * f64::from(traffic.sessions)
                / elapsed.max(INTERVAL).as_secs_f64();
            if percent < OVERLOADED && room.paused_until.is_none() {
                let weight = elapsed.min(2 * INTERVAL).div_duration_f64(USUAL_PERIOD);
                room.usual += weight * (room.cost - room.usual);
            }
        }
        self.arrivals += 1;
        if percent >= DEGRADED || percent >= FULL && self.lowest_layers_until.is_some() {
            self.lowest_layers_until = Some(now + LAYERS_RETURN_AFTER);
        }
        self.lowest_layers_until.take_if(|until| *until <= now);
        if is_failing {
            let seconds = elapsed.max(INTERVAL).as_secs_f64();
            self.pause(now, datagrams as f64 / seconds);
        } else if percent < PAUSING && now >= self.changed_at + PAUSE.0 {
            self.continue_some(now);
        }
    }

    /// Pauses the rooms that have grown most, until they make up half of all growth.
    fn pause(&mut self, now: Instant, datagrams_per_second: f64) {
        let mut running: Vec<_> = (self.rooms.values_mut())
            .filter(|room| room.paused_until.is_none())
            .collect();
        let cost: f64 = running.iter().map(|room| room.cost).sum();
        let growth: f64 = running.iter().map(|room| room.growth()).sum();
        // Otherwise the cause is a flood, a relay, a paused room or the machine, and no further pause would end it.
        if cost < datagrams_per_second / 2.0 || growth < GROWTH_SHARE_MIN * cost {
            return;
        }
        let mut excess = growth / 2.0;
        running.sort_by(|one, other| other.growth().total_cmp(&one.growth()));
        for room in running {
            if excess <= 0.0 {
                break;
            }
            excess -= room.growth();
            room.paused_until = Some(now + room.next_pause);
            room.next_pause = PAUSE.1.min(2 * room.next_pause);
            self.changed_at = now;
        }
    }

    /// Lets some paused rooms continue, the oldest first: an eighth of them, or as many as add little load.
    fn continue_some(&mut self, now: Instant) {
        let running = (self.rooms.values()).filter(|room| room.paused_until.is_none());
        let mut budget = CONTINUED_SHARE * running.map(|room| room.cost).sum::<f64>();
        let mut due: Vec<_> = (self.rooms.values_mut())
            .filter(|room| room.paused_until.is_some_and(|until| until <= now))
            .collect();
        due.sort_by_key(|room| room.number);
        let least = due.len().div_ceil(8);
        for (index, room) in due.into_iter().enumerate() {
            budget -= room.cost;
            if index >= least && budget < 0.0 {
                break;
            }
            room.paused_until = None;
            self.changed_at = now;
        }
    }

    /// Whether subscribers get only the lowest video layers.
    #[must_use]
    pub const fn has_lowest_layers(&self) -> bool {
        self.lowest_layers_until.is_some()
    }

    /// Whether the thread discards this room's media.
    #[must_use]
    pub fn is_paused(&self, room: &RoomName) -> bool {
        self.rooms
            .get(room)
            .is_some_and(|room| room.paused_until.is_some())
    }

    /// Returns the number of paused rooms.
    #[must_use]
    pub fn paused(&self) -> usize {
        self.rooms
            .values()
            .filter(|room| room.paused_until.is_some())
            .count()
    }

    /// Returns the rooms that should move at the pressure `percent`: the paused ones, and then the newest.
    /// A room with most of the load stays, because it would overload the next node too.
    #[must_use]
    pub fn rooms_to_move(&self, percent: u32) -> Vec<RoomName> {
        let total: f64 = self.rooms.values().map(|room| room.cost).sum();
        let mut rooms: Vec<_> = (self.rooms.iter())
            .filter(|(_, room)| percent >= OVERLOADED || room.paused_until.is_some())
            .filter(|(_, room)| room.cost > 0.0 && room.cost <= total / 2.0)
            .collect();
        rooms.sort_by_key(|(name, room)| (room.paused_until.is_some(), room.number, *name));
        rooms
            .into_iter()
            .rev()
            .map(|(name, _)| name.clone())
            .collect()
    }
}
