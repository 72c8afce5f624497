//! Finds ways round links between nodes that are cut.
//!
//! ```text
//! signs ─ look ─ nobody answers directly ─ others asked ─ one hears it ─┬─ shards: relay packets
//!                                                                      └─ mesh: connections
//! ```
//! Each end of a link decides for what it sends. Packets take the way round as soon as a few signs of
//! life are missing, which costs nothing if they were only late; connections are moved once the node
//! counts as unreachable, since they have to be opened anew. Both go back when the direct way has been
//! well for a while.

use flotilla_model::id::NodeId;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How often the node on the way is asked whether it still hears the other one, and shards are told
/// again: one may have a new engine.
pub const CONFIRM_INTERVAL: Duration = Duration::from_millis(1000);
/// How long the direct way must have been well before it is used again.
const WELL_FOR: Duration = Duration::from_millis(1000);
/// How often per bound of silence others are asked about the same node.
const ASKS_PER_BOUND: u32 = 5;

/// What is known of another node.
#[derive(Clone, Copy, Debug)]
pub struct Peer {
    /// How long nothing of it has come on the direct way.
    pub silence: Duration,
    /// Its process has ended.
    pub is_gone: bool,
    /// Time there and back.
    pub round_trip: Duration,
}

/// What is to be done.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Ask these, best first, whether they hear the node.
    Ask(NodeId, Vec<NodeId>),
    /// Packets to the node go by this way.
    Packets(NodeId, Option<NodeId>),
    /// Connections to the node do.
    Connections(NodeId, Option<NodeId>),
}

#[derive(Debug)]
struct Way {
    via: Option<NodeId>,
    /// Connections go that way as well.
    is_whole: bool,
    /// Others are being asked.
    is_asked: bool,
    /// When they may be asked again.
    ask_at: Instant,
    /// Since when the direct way is well.
    well_since: Option<Instant>,
}

/// The decisions, without clock or network.
#[derive(Debug)]
pub struct Detours {
    bound: Duration,
    ways: BTreeMap<NodeId, Way>,
}

impl Detours {
    /// Everything goes directly; a node silent for `bound` is unreachable.
    #[must_use]
    pub fn new(bound: Duration) -> Self {
        Self {
            bound,
            ways: BTreeMap::new(),
        }
    }

    /// Silence that makes packets look for another way: two or three signs of life are missing.
    fn suspicious(&self) -> Duration {
        self.bound * 3 / 5
    }

    /// The ways that are in use.
    pub fn ways(&self) -> impl Iterator<Item = (NodeId, NodeId)> {
        let ways = self.ways.iter();
        ways.filter_map(|(node, way)| Some((*node, way.via?)))
    }

    /// Whether every link was well at the last look, so that only a new silence can change anything.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.ways.is_empty()
    }

    /// Looks at everybody.
    pub fn look(&mut self, now: Instant, peers: &BTreeMap<NodeId, Peer>) -> Vec<Step> {
        let mut steps = Vec::new();
        self.ways.retain(|node, way| {
            let is_known = peers.contains_key(node);
            if !is_known && way.via.is_some() {
                steps.push(Step::Packets(*node, None));
            }
            is_known
        });
        let suspicious = self.suspicious();
        for (node, peer) in peers {
            if peer.silence < suspicious && !self.ways.contains_key(node) {
                continue;
            }
            let way = self.ways.entry(*node).or_insert(Way {
                via: None,
                is_whole: false,
                is_asked: false,
                ask_at: now,
                well_since: None,
            });
            if peer.silence < self.bound / 2 {
                let since = *way.well_since.get_or_insert(now);
                if way.via.is_none() && !way.is_asked {
                    self.ways.remove(node);
                } else if now.saturating_duration_since(since) >= WELL_FOR && !way.is_asked {
                    steps.push(Step::Packets(*node, None));
                    if way.is_whole {
                        steps.push(Step::Connections(*node, None));
                    }
                    self.ways.remove(node);
                }
                continue;
            }
            way.well_since = None;
            if let Some(via) = way.via
                && !way.is_whole
                && peer.silence >= self.bound
            {
                way.is_whole = true;
                steps.push(Step::Connections(*node, Some(via)));
            }
            let others = carriers(peers, *node, suspicious);
            let has_lost_carrier = way.via.is_some_and(|via| !others.contains(&via));
            if way.is_asked || (now < way.ask_at && !has_lost_carrier) {
                continue;
            }
            if !peer.is_gone && !others.is_empty() {
                way.is_asked = true;
                steps.push(Step::Ask(*node, others));
            } else {
                steps.extend(way.leave(*node));
            }
        }
        steps
    }

    /// Who of those asked hears the node.
    pub fn heard(&mut self, now: Instant, node: NodeId, hearing: &[NodeId]) -> Vec<Step> {
        let Some(way) = self.ways.get_mut(&node) else {
            return Vec::new();
        };
        way.is_asked = false;
        way.ask_at = now + self.bound / ASKS_PER_BOUND;
        let Some(best) = hearing.first() else {
            return way.leave(node);
        };
        way.ask_at = now + CONFIRM_INTERVAL;
        if way.via.is_some_and(|via| hearing.contains(&via)) || way.well_since.is_some() {
            return Vec::new();
        }
        way.via = Some(*best);
        let mut steps = vec![Step::Packets(node, Some(*best))];
        if way.is_whole {
            steps.push(Step::Connections(node, Some(*best)));
        }
        steps
    }
}

impl Way {
    /// There is no way any more.
    fn leave(&mut self, node: NodeId) -> Vec<Step> {
        let mut steps = Vec::new();
        if self.via.take().is_some() {
            steps.push(Step::Packets(node, None));
        }
        if std::mem::take(&mut self.is_whole) {
            steps.push(Step::Connections(node, None));
        }
        steps
    }
}

/// Nodes that may carry what is meant for `node`, nearest first.
fn carriers(peers: &BTreeMap<NodeId, Peer>, node: NodeId, suspicious: Duration) -> Vec<NodeId> {
    let mut carriers: Vec<_> = peers
        .iter()
        .filter(|(id, peer)| **id != node && peer.silence < suspicious)
        .map(|(id, peer)| (peer.round_trip, *id))
        .collect();
    carriers.sort_unstable();
    carriers.into_iter().map(|(_, id)| id).collect()
}

#[cfg(test)]
mod tests;
