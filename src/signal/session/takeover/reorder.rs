//! Reorders reliable data messages for a short time after a takeover.
//!
//! ```text
//! sender's node ── new messages ───────┐
//! other nodes ──── replayed messages ──┴─ session ─ client, in order
//! ```
//!
//! Each node replays in order, but the nodes are not synchronized. A client drops messages older
//! than its latest, so newer messages are buffered until all nodes have responded. The wait is
//! bounded, because a missing message may have been addressed to other participants.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_model::id::ParticipantSid;

use crate::data::DataOut;
use crate::session::core::Core;
use crate::session::live::Live;

/// Minimum reordering time after a takeover. A lost node's last messages arrive without a replay request.
const SETTLES: Duration = Duration::from_millis(700);
/// Maximum reordering time while a replay is pending. A higher value tolerates slower nodes, but
/// further delays messages behind a permanent gap.
const SETTLES_MAX: Duration = Duration::from_secs(5);

/// Out-of-order data messages buffered after a takeover.
#[derive(Debug)]
pub(in crate::session) struct Early {
    since: Instant,
    waiting: BTreeMap<(ParticipantSid, u32), Arc<DataOut>>,
    bytes: usize,
}

impl Early {
    /// Creates the buffer for a takeover that completed at `now`.
    pub(in crate::session) fn new(now: Instant) -> Self {
        Self {
            since: now,
            waiting: BTreeMap::new(),
            bytes: 0,
        }
    }

    pub(in crate::session) fn deadline(&self, core: &Core) -> Instant {
        let wait = if core.repeats_pending {
            SETTLES_MAX
        } else {
            SETTLES
        };
        self.since + wait
    }

    fn push(&mut self, message: &Arc<DataOut>) {
        let key = (message.from.clone(), message.sequence);
        if self.waiting.insert(key, Arc::clone(message)).is_none() {
            self.bytes += message.payload.len();
        }
    }

    fn take(&mut self, from: &ParticipantSid, sequence: u32) -> Option<Arc<DataOut>> {
        let message = self.waiting.remove(&(from.clone(), sequence))?;
        self.bytes -= message.payload.len();
        Some(message)
    }
}

impl Live {
    /// Buffers a message if older messages of its sender may still arrive. Returns whether it was
    /// buffered.
    pub(in crate::session) fn waits_for_older(
        &mut self,
        core: &mut Core,
        message: &Arc<DataOut>,
    ) -> bool {
        let last = self.channels.last_received(&message.from);
        let Some(early) = &mut self.early else {
            return false;
        };
        if message.sequence <= last.saturating_add(1) {
            return false;
        }
        early.push(message);
        if early.bytes > core.config.limits.data_queue_bytes_max {
            self.settle(core);
        }
        true
    }

    /// Delivers the sender's buffered messages that are now in sequence.
    pub(in crate::session) fn release_next(&mut self, core: &mut Core, from: &ParticipantSid) {
        while let Some(early) = &mut self.early {
            let next = self.channels.last_received(from).saturating_add(1);
            let Some(message) = early.take(from, next) else {
                return;
            };
            self.deliver_data(core, &message);
        }
    }

    /// Stops reordering and delivers all buffered messages despite any gaps.
    pub(in crate::session) fn settle(&mut self, core: &mut Core) {
        let waiting = self.early.take().map(|early| early.waiting);
        for message in waiting.into_iter().flatten().map(|(_, message)| message) {
            self.deliver_data(core, &message);
        }
    }
}
