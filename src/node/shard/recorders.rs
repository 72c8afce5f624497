//! Passes RTP packets from the media engine to the tasks of recordings, without ever waiting.

use std::time::Instant;

use bytes::Bytes;
use flotilla_media::engine::{Engine, RecordedStream};
use flotilla_media::id::PeerId;
use tokio::sync::mpsc::{self, error::TrySendError};

use super::Shard;

/// A bounded queue of RTP packets, each with its arrival.
pub type PacketQueue = mpsc::Sender<(Instant, Bytes)>;

/// All that a recorder subscribes to. Its task repeats this, which also restores it on a restarted engine.
#[derive(Clone, Debug)]
pub struct Subscriptions {
    /// The recorder.
    pub peer: PeerId,
    /// Its tracks. None removes it.
    pub streams: Vec<RecordedStream>,
    /// Whether it waits for a key frame.
    pub needs_key_frames: bool,
    /// Where its packets go.
    pub queue: PacketQueue,
}

impl Shard {
    pub(super) fn set_recorder(&mut self, now: Instant, engine: &mut Engine, given: Subscriptions) {
        if given.streams.is_empty() {
            self.recorders.remove(&given.peer);
        } else {
            self.recorders.insert(given.peer, given.queue);
        }
        engine.set_recorder(now, given.peer, given.streams, given.needs_key_frames);
    }

    pub(super) fn dispatch_recorded(&self, engine: &mut Engine) {
        for (peer, packet) in engine.drain_recorded() {
            if let Some(queue) = self.recorders.get(&peer)
                && let Err(TrySendError::Full(_)) = queue.try_send((self.iteration_start, packet))
            {
                self.metrics
                    .services
                    .recording_discards
                    .with_label_values(&["overload"])
                    .inc();
            }
        }
    }
}
