//! Lets the log's time follow a step of the wall clock that lasts, and that a majority of the voters shares.
//!
//! A machine that wakes from sleep, a restored VM and a first NTP synchronisation all step the clock. Each node
//! moves its own [`Clock::steady`](crate::Clock::steady), so that any of them can lead afterwards.

use std::time::Duration;

use flotilla_model::command::Command;
use flotilla_model::id::{RequestId, UnixMillis};
use futures_util::future::join_all;
use tracing::{debug, warn};

use crate::clock::STEP_MIN;
use crate::group::Group;
use crate::interval::aligned_interval;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of consecutive checks that must see a step. A clock that flickers then expires nothing.
const CHECKS_MIN: u32 = 5;
/// The largest difference at which two clocks show the same time. It includes the delay of an answer.
const AGREEMENT: Duration = Duration::from_secs(5);

pub(crate) async fn run(group: &Group) {
    let core = &group.core;
    let clock = &core.config.clock;
    let mut tick = aligned_interval(CHECK_INTERVAL);
    let mut checks = 0_u32;
    loop {
        tick.tick().await;
        let steady = clock.steady();
        let has_stepped = distance(steady, clock.now()) > STEP_MIN;
        // A former leader may have written times that lie ahead, and would hold back every deadline.
        let is_log_ahead = || {
            let applied = core.history.applied();
            applied.at > clock.now()
                && distance(applied.at, clock.now()) > STEP_MIN
                && core.raft.is_leader()
                && applied.state.all_read(19)
        };
        checks = if has_stepped || is_log_ahead() {
            checks + 1
        } else {
            0
        };
        if checks < CHECKS_MIN {
            continue;
        }
        checks = 0;
        if !is_shared(group).await {
            debug!("no majority of the voters shares the time of this node's clock");
            continue;
        }
        clock.step();
        let by_ms = i128::from(clock.now().0) - i128::from(steady.0);
        if has_stepped {
            warn!(
                by_ms,
                "the clocks of the voters have stepped, and the log's time follows"
            );
        }
        if is_log_ahead()
            && let Err(error) = group
                .propose(RequestId(rand::random()), Command::StepClockBack)
                .await
        {
            warn!(%error, "cannot set the log's time back; retrying");
        }
    }
}

/// Whether a majority of the voters has this node's wall-clock time.
async fn is_shared(group: &Group) -> bool {
    let core = &group.core;
    let membership = core.metrics().membership_config;
    let (_, voters) = group.voters();
    let members = membership.nodes().filter(|(id, _)| voters.contains(id));
    let answers = members.map(async |(id, member)| {
        if *id == core.config.node {
            return true;
        }
        let hello = core.hello(&core.network.addresses.of(*id, member)).await;
        hello.is_ok_and(|hello| {
            hello.node == id.0
                && distance(UnixMillis(hello.clock_ms), core.config.clock.now()) <= AGREEMENT
        })
    });
    let agreeing = join_all(answers).await.into_iter().filter(|agrees| *agrees);
    agreeing.count() > voters.len() / 2
}

fn distance(one: UnixMillis, other: UnixMillis) -> Duration {
    Duration::from_millis(one.0.abs_diff(other.0))
}
