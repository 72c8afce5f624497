//! Asks clients of an overloaded node to resume on other nodes.
//!
//! The decision logic is in [`flotilla_control::rebalance`].

use std::time::Instant;

use flotilla_control::rebalance::{Plan, STEP};
use flotilla_raft::Group;
use flotilla_raft::interval::aligned_interval;
use tracing::info;

use crate::hub::Hub;
use crate::inbox::Message;

/// Asks clients to resume elsewhere while this node is overloaded. Runs until the task is dropped.
pub async fn watch(mut plan: Plan, group: Group, hub: Hub) {
    let mut step = aligned_interval(STEP);
    loop {
        step.tick().await;
        let chosen = plan.pick(Instant::now(), &group.state());
        let mut count = 0;
        for one in chosen {
            if let Some(session) = hub.find(&one.room, &one.identity, Some(&one.sid)) {
                session.deliver(Message::Drain);
                count += 1;
            }
        }
        if count > 0 {
            info!(
                count,
                "this node serves more than its share: clients are asked to resume elsewhere"
            );
        }
    }
}
