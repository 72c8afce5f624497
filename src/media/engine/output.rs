//! Decides when the engine's datagrams are sent, and in which batches.
//!
//! The caller passes in input, and then calls [`Engine::poll_output`] until it is told to wait.

use std::time::{Duration, Instant};

use super::Engine;
use super::wire::PeerWire;
use crate::tick::TICK_ADVANCE_MAX;
use crate::transmit::TransmitQueue;

/// Number of pending datagrams from which the caller must poll before it passes more input. One
/// large frame for a large room fits. Sending a full batch blocks reception for a few milliseconds.
const OUTGOING_MAX: usize = 12_288;
/// With at least this many datagrams to send, the engine first waits for the rest of the video
/// frame. It can then batch the frame's packets per receiver. Fewer datagrams are sent at once.
const FRAME_WAIT_DATAGRAMS_MIN: usize = 48;
/// Time to wait for the rest of a video frame. Chromium sends a frame's packets within 0.3 ms.
const FRAME_WAIT: Duration = Duration::from_micros(500);

/// What the caller of [`Engine::poll_output`] does next.
pub enum Output<'a> {
    /// Send these datagrams, clear the queue, and poll again before passing any input.
    Send(&'a mut TransmitQueue),
    /// Poll again after the next input, or at this time at the latest.
    Wait(Option<Instant>),
}

/// The progress of the current batch of datagrams.
#[derive(Clone, Copy, Debug)]
pub(super) enum Batch {
    /// No batch has begun.
    None,
    /// The engine waits for the rest of a video frame until this time.
    Gathering(Instant),
    /// The fan-out has filled the transmit queue, and continues at the next poll.
    Forwarding,
    /// The fan-out is complete.
    Forwarded,
}

impl Engine {
    /// Runs the expired timers, and says what to send now or when to poll again.
    pub fn poll_output(&mut self, now: Instant) -> Output<'_> {
        if matches!(self.batch, Batch::Forwarded) {
            self.tick_early(now);
            self.batch = Batch::None;
        }
        if !matches!(self.batch, Batch::Forwarding) {
            // Run the timers once per round of polls, so that an overloaded engine still gets input.
            if !std::mem::replace(&mut self.has_run_timers, true)
                && self.deadline().is_some_and(|at| at <= now)
            {
                self.handle_timeout(now);
            }
            if let Some(until) = self.gather_until(now) {
                self.batch = Batch::Gathering(until);
                return self.wait(Some(until));
            }
            self.batch = Batch::None;
        }
        let has_media = self.router.pending() > 0;
        let mut wire = PeerWire::new(&mut self.peers, &mut self.recorders, &mut self.transmits);
        self.batch = match self.router.forward(now, &mut wire) {
            false => Batch::Forwarding,
            true if has_media => Batch::Forwarded,
            true => Batch::None,
        };
        self.wrap_proxied();
        match self.batch {
            Batch::None if self.transmits.is_empty() => self.wait(None),
            _ => Output::Send(&mut self.transmits),
        }
    }

    /// Returns whether a track is relayed from or to another node.
    #[must_use]
    pub fn has_relays(&self) -> bool {
        self.router.has_relays()
    }

    /// Returns whether any track is video. This visits every track.
    #[must_use]
    pub fn has_video(&self) -> bool {
        self.router.has_video()
    }

    /// Returns whether the caller must poll before it passes more input.
    #[must_use]
    pub fn is_backed_up(&self) -> bool {
        self.transmits.is_nearly_full() || self.outgoing() >= OUTGOING_MAX
    }

    fn wait(&mut self, until: Option<Instant>) -> Output<'_> {
        self.has_run_timers = false;
        Output::Wait(until.into_iter().chain(self.deadline()).min())
    }

    /// Returns how long to wait for the rest of a video frame, or `None` to send now.
    fn gather_until(&self, now: Instant) -> Option<Instant> {
        let until = match self.batch {
            Batch::Gathering(until) => until,
            _ => now + FRAME_WAIT,
        };
        let is_worthwhile = self.outgoing() >= FRAME_WAIT_DATAGRAMS_MIN && !self.is_backed_up();
        (now < until && is_worthwhile && self.router.awaits_end_of_frame()).then_some(until)
    }

    /// Estimates the number of datagrams that are queued or await fan-out.
    pub(super) fn outgoing(&self) -> usize {
        self.transmits.datagrams().len() + self.router.pending()
    }

    /// Runs periodic work that is due within 35 ms, which saves a wakeup. It is cheapest right
    /// after fan-out, while subscriber state is in the CPU cache.
    fn tick_early(&mut self, now: Instant) {
        if self.router.next_tick() > now + TICK_ADVANCE_MAX {
            return;
        }
        let tick = self.router.next_tick().max(now);
        for _ in 0..self.schedule.len() {
            // Only takeover checkpoints may run early. Their deadlines fall exactly on a tick, so
            // pop only the timers with that deadline.
            self.drop_stale_entries();
            let Some(id) = self.schedule.pop_at(tick) else {
                break;
            };
            if let Some(peer) = self.peers.get_mut(&id)
                && peer.take_scheduled(tick)
            {
                self.checkpoint_if_due_by(now, tick, id);
                self.reschedule(id);
            }
        }
        let mut wire = PeerWire::new(&mut self.peers, &mut self.recorders, &mut self.transmits);
        self.router.tick_early(now, &mut wire);
    }
}
