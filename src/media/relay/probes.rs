//! Measures the packet loss to the nearest nodes, once a ping to one of them has been lost.
//!
//! One ping a second would need a minute to tell 5 % loss from chance. A probe is a ping whose number
//! has the highest bit set, so every version answers it.

use std::time::{Duration, Instant};

use flotilla_model::id::NodeId;

use super::link::Link;
use super::message::write_ping;
use crate::index::IdMap;
use crate::wire::Wire;

/// Marks a probe's number. A link's counter, which numbers its pings, never gets there.
const MARK: u64 = 1 << 63;
/// Number of links that are probed.
const LINKS_MAX: usize = 4;
/// How long probing continues after the last loss.
const DURATION: Duration = Duration::from_secs(5);

/// The probes of one link.
#[derive(Default, Debug)]
pub struct ProbeCounts {
    sent: u64,
    highest: u64,
    /// Number of answered probes.
    pub answered: u64,
    /// Number of runs of probes without an answer.
    pub gaps: u64,
    has_new_gap: bool,
}

impl ProbeCounts {
    /// Counts a pong, if it answers a probe.
    pub(super) fn handle_pong(&mut self, number: u64) {
        if let Some(number) = number
            .checked_sub(MARK)
            .filter(|number| *number > self.highest)
        {
            let is_gap = number > self.highest + 1;
            self.highest = number;
            self.answered += 1;
            self.gaps += u64::from(is_gap);
            self.has_new_gap |= is_gap;
        }
    }
}

/// The links that a shard probes.
#[derive(Default, Debug)]
pub struct LinkProbes {
    nodes: Vec<NodeId>,
    until: Option<Instant>,
}

impl LinkProbes {
    /// Returns the nodes that are being probed.
    #[must_use]
    pub fn nodes(&self) -> &[NodeId] {
        &self.nodes
    }

    /// Sends one probe on each link, if there was a recent loss. Call it on each tick, before the pings.
    pub fn tick<W: Wire>(&mut self, now: Instant, links: &mut IdMap<NodeId, Link>, wire: &mut W) {
        let is_usable = |link: &Link| !link.is_removed && link.is_up(now);
        if links
            .values()
            .any(|link| is_usable(link) && link.has_lost_ping(now))
        {
            let mut nearest: Vec<_> = links.values().filter(|link| is_usable(link)).collect();
            nearest.sort_by_key(|link| (link.rtt(), link.remote.node));
            nearest.truncate(LINKS_MAX);
            // With one other node, a loss could be that node's.
            if nearest.len() > 1 && nearest.iter().any(|link| link.has_lost_ping(now)) {
                self.nodes = nearest.iter().map(|link| link.remote.node).collect();
                self.until = Some(now + DURATION);
            }
        }
        if self.until.take_if(|until| *until <= now).is_some() {
            self.nodes.clear();
        }
        for node in &self.nodes {
            let Some(link) = links.get_mut(node) else {
                continue;
            };
            if std::mem::take(&mut link.probes.has_new_gap) {
                self.until = Some(now + DURATION);
            }
            link.probes.sent += 1;
            let number = MARK + link.probes.sent;
            link.send(wire, |buffer| write_ping(buffer, number));
        }
    }
}
