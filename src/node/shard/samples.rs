//! Passes a shard's statistics to the node's `stats` task, without ever waiting.
//!
//! One queue carries all of them, so a session's last samples precede its end.

use std::ops::Range;
use std::time::{Duration, Instant};

use flotilla_control::stats::Subject;
use flotilla_control::stats::diagnosis::Summary;
use flotilla_history::measure::Client;
use flotilla_media::command::{Command, PeerId};
use flotilla_media::engine::Engine;
use flotilla_media::path::Path;
use flotilla_media::stats::{Hop, HopSample, Transferred};
use flotilla_model::id::UnixMillis;
use flotilla_model::participant::LeaveReason;
use tokio::sync::oneshot;

use super::Shard;
use crate::clock::wall_clock_ms;
use crate::peers::SessionKey;

/// A delay of the thread from which its samples blame the node, and not the network.
const STALL_MIN: Duration = Duration::from_millis(400);
/// Time after a stall in which the packets that waited distort the measurements, in milliseconds.
const STALL_EFFECT_MS: u64 = 2_000;

/// Why a session has ended, and where its summary goes.
pub type Departure = (LeaveReason, oneshot::Sender<Summary>);

/// A message from a shard to the `stats` task.
pub struct Report {
    /// The shard's index.
    pub shard: usize,
    /// From the shard's previous sample until now.
    pub period: Range<UnixMillis>,
    /// What has happened.
    pub change: Change,
}

/// The content of a [`Report`].
pub enum Change {
    /// A session has begun, or its viewer was promoted.
    Began(SessionKey, Box<Subject>, Option<Box<Client>>),
    /// The bytes that the next samples lack.
    Transferred(Vec<(PeerId, Transferred)>),
    /// These peer connections are established.
    Paths(Vec<(PeerId, Path)>),
    /// The periodic samples of all hops.
    Sampled(Vec<(Hop, HopSample)>),
    /// A session has ended, with these last samples.
    Ended(SessionKey, Vec<(Hop, HopSample)>, Option<Departure>),
}

impl Shard {
    /// Queues a report, and returns its time. A full queue drops it.
    pub(super) fn report(&self, change: Change) -> UnixMillis {
        let now = UnixMillis(wall_clock_ms());
        let report = Report {
            shard: self.index,
            period: self.sampled_at..now,
            change,
        };
        if self.statistics.try_send(report).is_err() {
            self.metrics.shard_events_dropped.inc();
        }
        now
    }

    /// Notes that the thread has run this much later than it should.
    pub(super) fn record_lateness(&mut self, late: Duration) {
        if late >= STALL_MIN {
            self.stalled_until = UnixMillis(wall_clock_ms() + STALL_EFFECT_MS);
        }
    }

    pub(super) fn sample(&mut self, now: Instant, engine: &mut Engine) {
        self.report(Change::Paths(engine.paths().collect()));
        self.report(Change::Transferred(engine.take_transferred(true)));
        self.sampled_at = self.report(Change::Sampled(self.with_stall(engine.take_samples(now))));
        self.latency.export();
    }

    pub(super) fn detach(
        &mut self,
        now: Instant,
        engine: &mut Engine,
        session: SessionKey,
        departure: Option<Departure>,
    ) {
        self.sessions.remove(&session);
        let mut samples = Vec::new();
        // A call that is shorter than one sample has a path too.
        let paths = session
            .peers()
            .into_iter()
            .filter_map(|peer| Some((peer, engine.connected_path(peer)?)));
        self.report(Change::Paths(paths.collect()));
        for peer in session.peers() {
            engine.handle_command(now, Command::ClosePeer { peer });
            samples.extend(engine.take_last_samples(now, peer));
        }
        self.report(Change::Transferred(engine.take_transferred(false)));
        self.report(Change::Ended(session, self.with_stall(samples), departure));
    }

    fn with_stall(&self, mut samples: Vec<(Hop, HopSample)>) -> Vec<(Hop, HopSample)> {
        for (_, sample) in &mut samples {
            sample.has_stalled = self.stalled_until > self.sampled_at;
        }
        samples
    }
}
