//! Heartbeats and election timeouts, without openraft's ticks while the group has a leader.
//!
//! openraft looks at its timers five times per heartbeat. Here a leader sends its heartbeats on the
//! node's [`crate::beat`], and a follower lets openraft tick only when its leader is silent.
//! [`crate::service`] notes each message of a leader.
//!
//! While all members confirm in time, the group is calm, and the leader leaves out every second
//! heartbeat. Election timeouts stay as they are.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver as _;
use tokio::time::{Instant, sleep_until};

use crate::beat::next_beat;
use crate::config::GroupConfig;
use crate::group::Core;

/// Heartbeats between two looks of a follower. It notices silence within twice as many. No election
/// is due before that: openraft waits for two election timeouts, which are four heartbeats or more.
const HEARTBEATS_PER_LOOK: u32 = 2;
/// Fewest heartbeats of a calm group within the leader's lease, which is the greatest election timeout.
const CALM_HEARTBEATS_PER_LEASE: u32 = 3;
/// Time without a late confirmation after which a group is calm. Delays tend to come in series.
const CALM_AFTER: Duration = Duration::from_secs(3);

/// Whether this node has accepted a message of a leader since the last look.
#[derive(Clone, Default)]
pub(crate) struct LeaderContact(Arc<AtomicBool>);

impl LeaderContact {
    pub(crate) fn note(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    fn take(&self) -> bool {
        self.0.swap(false, Ordering::Relaxed)
    }
}

/// The time between a leader's heartbeats.
struct Interval {
    configured: Duration,
    /// Twice the configured one, if the election timeouts leave room for that.
    calm: Duration,
    current: Duration,
    /// When a confirmation was last late.
    late: Instant,
}

impl Interval {
    fn new(config: &GroupConfig, now: Instant) -> Self {
        let (configured, doubled) = (config.heartbeat, config.heartbeat * 2);
        let has_room = doubled * CALM_HEARTBEATS_PER_LEASE <= config.election.1;
        Self {
            configured,
            calm: if has_room { doubled } else { configured },
            current: configured,
            late: now,
        }
    }

    /// The time until the next heartbeat. `silence` is that of [`longest_silence`], so it also
    /// shows a delay of the leader itself.
    fn next(&mut self, now: Instant, silence: Duration) -> Duration {
        if silence > self.current + self.configured / 2 {
            self.late = now;
        }
        let is_calm = now.duration_since(self.late) >= CALM_AFTER;
        self.current = if is_calm { self.calm } else { self.configured };
        self.current
    }
}

/// The age of the newest message that all other members have confirmed to this leader.
fn longest_silence(core: &Core) -> Duration {
    let metrics = core.raft.metrics();
    let metrics = metrics.borrow_watched();
    let members = metrics.heartbeat.iter().flatten();
    members
        .filter(|(id, _)| **id != core.config.node)
        .map(|(_, sent)| sent.as_ref().map_or(Duration::MAX, |sent| sent.elapsed()))
        .max()
        .unwrap_or(Duration::MAX)
}

/// Runs until openraft stops.
pub(crate) async fn run(core: &Core) {
    let raft = &core.raft;
    let mut roles = raft.server_metrics();
    let mut interval = Interval::new(&core.config, Instant::now());
    loop {
        let (leads, is_alone) = {
            let role = roles.borrow_watched();
            let members = role.membership_config.nodes();
            let mut members = members.map(|(id, _)| *id);
            let is_alone = members.all(|id| id == core.config.node);
            (role.state.is_leader(), is_alone)
        };
        let is_led = core.leader_contact.take();
        raft.runtime_config().tick(!leads && !is_led);
        let period = if leads {
            interval.next(Instant::now(), longest_silence(core))
        } else {
            interval.calm * HEARTBEATS_PER_LOOK
        };
        if leads && raft.trigger().heartbeat().await.is_err() {
            return;
        }
        tokio::select! {
            () = sleep_until(next_beat(period)), if !(leads && is_alone) => {}
            changed = roles.changed() => if changed.is_err() {
                return;
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::id::NodeId;

    use super::*;

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    fn defaults() -> GroupConfig {
        GroupConfig::new(NodeId(1), "127.0.0.1:1", "data")
    }

    #[test]
    fn a_late_confirmation_brings_every_heartbeat_back() {
        let start = Instant::now();
        let mut interval = Interval::new(&defaults(), start);
        for (at, silence, next, why) in [
            (50, ms(50), 50, "the leader is new"),
            (3_000, ms(50), 100, "all have confirmed in time"),
            (3_100, ms(120), 100, "a short delay does not count"),
            (3_230, ms(130), 50, "the leader woke up late"),
            (6_200, ms(100), 50, "one heartbeat has no confirmation"),
            (9_150, ms(50), 50, "that was less than three seconds ago"),
            (9_200, ms(50), 100, "calm again"),
            (9_300, Duration::MAX, 50, "a new member has not answered"),
        ] {
            assert_eq!(interval.next(start + ms(at), silence), ms(next), "{why}");
        }
    }

    #[test]
    fn a_follower_ticks_before_an_election_is_due() {
        for (heartbeat, least, most, calm) in [
            (50, 150, 300, 100),
            (50, 100, 300, 100),
            (50, 150, 299, 50),
            (75, 150, 150, 75),
        ] {
            let config = GroupConfig {
                heartbeat: ms(heartbeat),
                election: (ms(least), ms(most)),
                ..defaults()
            };
            let interval = Interval::new(&config, Instant::now());
            assert_eq!(interval.calm, ms(calm));
            assert!(interval.calm * HEARTBEATS_PER_LOOK * 2 <= ms(least + most));
        }
    }
}
