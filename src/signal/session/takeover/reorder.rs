//! Puts reliable data messages back in order for a short time after a takeover.
//!
//! Other nodes replay the messages that the client missed, and new messages can overtake them. The
//! client would then drop the older messages. The session therefore buffers newer messages until
//! all nodes have finished replaying. The wait is bounded, because a missing message may have been
//! addressed to other participants.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_model::id::ParticipantSid;

use crate::data::DataOut;
use crate::session::core::Core;
use crate::session::live::Live;

/// Minimum time after a takeover to buffer out-of-order data messages. The session waits even if no
/// replay is pending, because a failed node's last messages may still arrive.
const REORDER_WINDOW_MIN: Duration = Duration::from_millis(700);
/// Maximum time to buffer out-of-order data messages after a takeover. Other nodes replay the
/// missing messages during this time. A higher value tolerates slower nodes, but delays delivery if
/// a message never arrives.
const REORDER_WINDOW_MAX: Duration = Duration::from_secs(5);

/// Out-of-order data messages buffered after a takeover.
#[derive(Debug)]
pub(in crate::session) struct ReorderBuffer {
    since: Instant,
    waiting: BTreeMap<(ParticipantSid, u32), Arc<DataOut>>,
    bytes: usize,
}

impl ReorderBuffer {
    /// Creates the buffer for a takeover that completed at `now`.
    pub(in crate::session) fn new(now: Instant) -> Self {
        Self {
            since: now,
            waiting: BTreeMap::new(),
            bytes: 0,
        }
    }

    pub(in crate::session) fn deadline(&self, core: &Core) -> Instant {
        let wait = if core.replays_pending {
            REORDER_WINDOW_MAX
        } else {
            REORDER_WINDOW_MIN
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
    /// Buffers messages behind a gap from now on, because another node may still have older ones.
    pub(in crate::session) fn start_reordering(&mut self, now: Instant) {
        self.reorder_buffer
            .get_or_insert_with(|| ReorderBuffer::new(now))
            .since = now;
    }

    /// Buffers a message if older messages of its sender may still arrive. Returns whether it was
    /// buffered.
    pub(in crate::session) fn buffer_if_out_of_order(
        &mut self,
        core: &mut Core,
        message: &Arc<DataOut>,
    ) -> bool {
        let last = self.channels.last_received(&message.from);
        let Some(reorder_buffer) = &mut self.reorder_buffer else {
            return false;
        };
        if message.sequence <= last.saturating_add(1) {
            return false;
        }
        reorder_buffer.push(message);
        if reorder_buffer.bytes > core.config.limits.data_queue_bytes_max {
            self.flush_reorder_buffer(core);
        }
        true
    }

    /// Delivers the sender's buffered messages that are now in sequence.
    pub(in crate::session) fn release_next(&mut self, core: &mut Core, from: &ParticipantSid) {
        while let Some(reorder_buffer) = &mut self.reorder_buffer {
            let next = self.channels.last_received(from).saturating_add(1);
            let Some(message) = reorder_buffer.take(from, next) else {
                return;
            };
            self.deliver_data(core, &message);
        }
    }

    /// Stops reordering and delivers all buffered data messages, even if sequence numbers are
    /// missing.
    pub(in crate::session) fn flush_reorder_buffer(&mut self, core: &mut Core) {
        let waiting = self
            .reorder_buffer
            .take()
            .map(|reorder_buffer| reorder_buffer.waiting);
        for message in waiting.into_iter().flatten().map(|(_, message)| message) {
            self.deliver_data(core, &message);
        }
    }
}
