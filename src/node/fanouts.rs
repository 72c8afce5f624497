//! The data messages that wait for one shard.
//!
//! Rooms take turns, so a flood delays no other room. Lossy messages have their own turns, and never wait behind reliable ones.

use std::collections::{HashMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

use flotilla_net::udp::Waker;
use flotilla_rooms::Fanout;

/// Waiting lossy deliveries of one room above which new ones are dropped. They take a shard about 100 ms.
const LOSSY_MAX: usize = 16 * 1024;
/// Waiting bytes of one room's reliable messages above which their readers must join again. A client's window
/// closes long before that, but the server API has none.
const RELIABLE_BYTES_MAX: usize = 128 << 20;
/// What a waiting delivery costs, in bytes.
const RECIPIENT_BYTES: usize = 32;

/// One shard's queue. The hub fills it from any thread.
pub struct FanoutQueue {
    lanes: Mutex<[Lanes; 2]>,
    waker: Waker,
}

/// The waiting messages of one kind, by room.
#[derive(Default)]
struct Lanes {
    rooms: HashMap<u64, Lane>,
    turns: VecDeque<u64>,
}

#[derive(Default)]
struct Lane {
    fanouts: VecDeque<Fanout>,
    size: usize,
}

impl Lanes {
    fn pop(&mut self) -> Option<Fanout> {
        let room = self.turns.pop_front()?;
        let lane = self.rooms.get_mut(&room)?;
        let fanout = lane.fanouts.pop_front()?;
        lane.size -= size_of(&fanout);
        if lane.fanouts.is_empty() {
            self.rooms.remove(&room);
        } else {
            self.turns.push_back(room);
        }
        Some(fanout)
    }
}

fn size_of(fanout: &Fanout) -> usize {
    if fanout.channel.is_lossy() {
        fanout.to.len() + fanout.payload.len() / 1024
    } else {
        (fanout.to.len() + 8) * RECIPIENT_BYTES + fanout.payload.len()
    }
}

impl FanoutQueue {
    /// Creates an empty queue for the shard that `waker` wakes.
    #[must_use]
    pub fn new(waker: Waker) -> Self {
        Self {
            lanes: Mutex::default(),
            waker,
        }
    }

    fn lock(&self) -> MutexGuard<'_, [Lanes; 2]> {
        self.lanes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a message, or returns it if its room has too many.
    pub fn push(&self, fanout: Fanout) -> Option<Fanout> {
        let is_lossy = fanout.channel.is_lossy();
        let lanes = &mut self.lock()[usize::from(!is_lossy)];
        let lane = lanes.rooms.entry(fanout.room).or_insert_with(|| {
            lanes.turns.push_back(fanout.room);
            Lane::default()
        });
        if lane.size
            > if is_lossy {
                LOSSY_MAX
            } else {
                RELIABLE_BYTES_MAX
            }
        {
            return Some(fanout);
        }
        lane.size += size_of(&fanout);
        lane.fanouts.push_back(fanout);
        None
    }

    /// Fills the empty slots with the next lossy message and the next reliable one.
    pub fn refill(&self, slots: &mut [Option<Fanout>; 2]) {
        for (lanes, slot) in self.lock().iter_mut().zip(slots) {
            *slot = slot.take().or_else(|| lanes.pop());
        }
    }

    /// Wakes the shard.
    pub fn wake(&self) {
        self.waker.wake();
    }
}
