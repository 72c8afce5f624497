//! Sends the leader's heartbeats on aligned timers ([`crate::interval`]), which share their wakeups
//! with the node's other timers.
//!
//! While all running members acknowledge in time, the Raft group is steady and the heartbeat interval
//! doubles. Election timeouts do not change.

use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver as _;
use tokio::time::Instant;

use crate::config::GroupConfig;
use crate::group::Core;
use crate::interval::next_aligned_tick;
use crate::network::sleep_until;

/// Minimum number of heartbeats per maximum election timeout. The leader does not slow its
/// heartbeats below this rate.
const STEADY_HEARTBEATS_PER_LEASE: u32 = 3;
/// The leader doubles its heartbeat interval after all members have responded on time for this
/// long. The period covers many heartbeats, because delays occur in bursts.
const STEADY_AFTER: Duration = Duration::from_secs(3);
/// A member is down after a silence of this many heartbeat intervals. Faster heartbeats would then only cost CPU time.
const DOWN_AFTER_HEARTBEATS: u32 = 20;

/// The time between a leader's heartbeats.
struct Interval {
    configured: Duration,
    /// The heartbeat interval while all members acknowledge on time. It is twice `configured`,
    /// unless that is too close to the election timeout.
    steady: Duration,
    current: Duration,
    /// When a member's heartbeat acknowledgement was last found to be overdue.
    late: Instant,
}

impl Interval {
    fn new(config: &GroupConfig, now: Instant) -> Self {
        let configured = config.heartbeat;
        let doubled = config.heartbeat * 2;
        let has_room = doubled * STEADY_HEARTBEATS_PER_LEASE <= config.election.1;
        Self {
            configured,
            steady: if has_room { doubled } else { configured },
            current: configured,
            late: now,
        }
    }

    /// Returns the next heartbeat interval, from the other members' [`silences`]. The interval is lengthened
    /// only while all of them acknowledge in time, except those that are down.
    fn next(&mut self, now: Instant, silences: &[Duration]) -> Duration {
        let down_after = self.configured * DOWN_AFTER_HEARTBEATS;
        let running = silences.iter().filter(|silence| **silence < down_after);
        let longest = running.max().unwrap_or(&Duration::MAX);
        if *longest > self.current + self.configured / 2 {
            self.late = now;
        }
        let is_steady = now.duration_since(self.late) >= STEADY_AFTER;
        self.current = if is_steady {
            self.steady
        } else {
            self.configured
        };
        self.current
    }
}

/// Returns how long each other member has been silent. Silence counts from the send time
/// of the last message that the member acknowledged.
fn silences(core: &Core) -> Vec<Duration> {
    let metrics = core.raft.metrics();
    let metrics = metrics.borrow_watched();
    let members = metrics.heartbeat.iter().flatten();
    members
        .filter(|(id, _)| **id != core.config.node)
        .map(|(_, sent)| sent.as_ref().map_or(Duration::MAX, |sent| sent.elapsed()))
        .collect()
}

/// Sends heartbeats while this node leads, until openraft stops.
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
        let mut period = None;
        if leads {
            period = Some(interval.next(Instant::now(), &silences(core)));
            if raft.trigger().heartbeat().await.is_err() {
                return;
            }
        }
        let tick = if is_alone {
            None
        } else {
            period.map(next_aligned_tick)
        };
        tokio::select! {
            () = sleep_until(tick) => {}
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
    fn leader_sends_heartbeats_at_half_rate_only_while_all_followers_reply_on_time() {
        let start = Instant::now();
        let mut interval = Interval::new(&defaults(), start);
        for (at, silence, next, why) in [
            (50, ms(50), 50, "the leader is new"),
            (3_000, ms(50), 100, "all have confirmed in time"),
            (3_100, ms(120), 100, "a short delay does not count"),
            (3_230, ms(130), 50, "the leader woke up late"),
            (6_200, ms(100), 50, "one heartbeat has no confirmation"),
            (9_150, ms(50), 50, "that was less than three seconds ago"),
            (9_200, ms(50), 100, "steady again"),
            (9_300, Duration::MAX, 50, "no member has answered"),
        ] {
            assert_eq!(interval.next(start + ms(at), &[silence]), ms(next), "{why}");
        }
        for (at, silence, next) in [(12_300, 900, 50), (15_300, 3_900, 100)] {
            let silences = [ms(50), ms(silence)];
            assert_eq!(interval.next(start + ms(at), &silences), ms(next));
        }
    }

    #[test]
    fn raft_heartbeat_interval_may_double_only_if_it_stays_well_below_the_election_timeout() {
        for (heartbeat, least, most, steady) in [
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
            assert_eq!(interval.steady, ms(steady));
        }
    }
}
