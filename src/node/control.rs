//! What keeps a node in step with the log: it registers, follows the feed, closes gaps between
//! intent and engines, says which nodes are lost and lets those go whose clients do not come back.
//!
//! ```text
//! group.feed ─ change ─┬─ reconcile ─ orders ─ shards     (first: engines know of relayed tracks
//!                      ├─ mesh: links to the nodes          before sessions subscribe to them)
//!                      └─ hub ─ sessions
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_control::liveness::table::is_idle;
use flotilla_model::State;
use flotilla_model::event::Event;
use flotilla_model::id::{BootId, NodeId};
use flotilla_raft::{FeedError, Group};
use tokio::sync::mpsc;
use tracing::{debug, info, warn};

use crate::clock::sleep_until;
use crate::hub::Hub;
use crate::mesh::Mesh;
use crate::shard::{ShardEvent, Shards};
use crate::telemetry::Metrics;

pub mod detector;
pub mod detours;
pub mod drain;
pub mod fence;
pub mod floating_ip;
pub mod health;
pub mod orphans;
pub mod rebalance;
pub mod reconcile;
pub mod regions;
pub mod register;

use crate::takeover::Takeover;
use health::Outcomes;
use reconcile::{Reconciler, ShardOrder};

/// How often rooms and participants are counted. A region without participants begins to rest then.
const COUNT_INTERVAL: Duration = Duration::from_secs(2);

/// How long a relay stays that nobody at home here wants any more: whom it was for may have moved just now,
/// and lends where it stood.
const RELAY_LINGER: Duration = Duration::from_secs(1);

/// The feed task.
pub struct Follower {
    /// This node.
    pub node: NodeId,
    /// This start of it.
    pub boot: BootId,
    /// The region's group.
    pub group: Group,
    /// Rooms' sessions.
    pub hub: Hub,
    /// Links to other nodes.
    pub mesh: Mesh,
    /// Engines.
    pub shards: Arc<Shards>,
    /// What engines report beside sessions' events.
    pub shard_events: mpsc::Receiver<ShardEvent>,
    /// The takeover store and history.
    pub takeover: Arc<Takeover>,
    /// How joins came out.
    pub outcomes: Outcomes,
    /// Counters.
    pub metrics: Arc<Metrics>,
}

impl Follower {
    /// Follows the log until the group stops.
    ///
    /// # Errors
    /// Always: the group stopped, or the shards are gone.
    pub async fn run(mut self) -> anyhow::Result<()> {
        let mut feed = self.group.feed();
        let addresses = self.shards.handles().iter().map(|shard| shard.address);
        let mut reconciler = Reconciler::with_addresses(self.node, self.boot, addresses.collect());
        let mut state = feed.start().clone();
        self.restart(&mut reconciler, &state).await;
        let mut count = tokio::time::interval(COUNT_INTERVAL);
        let mut ending: VecDeque<(Instant, ShardOrder)> = VecDeque::new();
        loop {
            let ends = ending.front().map(|(at, _)| *at);
            tokio::select! {
                change = feed.next() => match change {
                    Ok(change) => {
                        state = change.state.clone();
                        if !change.events.is_empty() {
                            self.set_idle(false);
                        }
                        let before = &change.before;
                        self.takeover.history.decided(before, &state, &change.events);
                        self.takeover.store.handle_events(before, &change.events);
                        self.outcomes.note(Instant::now(), self.node, &change.events);
                        if change.events.iter().any(Event::is_of_nodes) {
                            self.link(&state);
                        }
                        let mut orders = reconciler.change(&change.events, &state);
                        let at = Instant::now() + RELAY_LINGER;
                        let waiting = orders.extract_if(.., |order| Reconciler::may_wait(order, &state));
                        ending.extend(waiting.map(|order| (at, order)));
                        self.send(orders).await;
                        self.hub.pass_on(&change);
                    }
                    Err(FeedError::Lagged(lagged)) => {
                        warn!(after = lagged.after.0, "the feed had a gap; going on from the newest state");
                        self.metrics.feed_lags.inc();
                        state = feed.restart();
                        self.restart(&mut reconciler, &state).await;
                    }
                    Err(FeedError::Stopped) => {
                        let fault = self.group.status().fault;
                        anyhow::bail!("the Raft group stopped: {}", fault.unwrap_or_default());
                    }
                },
                event = self.shard_events.recv() => match event {
                    Some(ShardEvent::AudioLevels(levels)) => self.hub.speak(&levels),
                    Some(ShardEvent::RelayStarted { track, from }) => {
                        debug!(%track, peer = %from, "relay carries packets");
                    }
                    Some(ShardEvent::Restarted { shard }) => {
                        info!(shard, "telling the new engine of its relays");
                        reconciler.forget_shard(shard);
                        let orders = reconciler.everything(&state);
                        self.send(orders).await;
                    }
                    None => anyhow::bail!("the shards stopped"),
                },
                () = sleep_until(ends) => {
                    let due = ending.pop_front().map(|(_, order)| order);
                    let due = due.filter(|order| !reconciler.is_wanted_again(order, &state));
                    self.send(due.into_iter().collect()).await;
                }
                _ = count.tick() => {
                    self.count(&state);
                    self.set_idle(is_idle(&state));
                    self.hub.forget_old();
                    self.takeover.store.expire(Instant::now(), &state);
                }
            }
        }
    }

    /// Everything anew from a state: at the start and after a gap.
    async fn restart(&self, reconciler: &mut Reconciler, state: &Arc<State>) {
        self.set_idle(false);
        self.link(state);
        let orders = reconciler.everything(state);
        self.send(orders).await;
        self.takeover.store.handle_gap(state);
        self.hub.restart(state.clone());
    }

    /// Any event ends an idle time, because only a look at all rooms can show that it goes on.
    fn set_idle(&self, is_idle: bool) {
        self.mesh.signs().set_idle(is_idle);
        self.metrics.region_idle.set(is_idle.into());
    }

    fn link(&self, state: &State) {
        let [nodes, remote]: [BTreeMap<_, _>; 2] =
            [&state.nodes, &state.regions.nodes].map(|nodes| {
                nodes
                    .values()
                    .map(|node| (node.id, node.cluster_address.clone()))
                    .collect()
            });
        self.mesh.set_all_nodes(&nodes, &remote);
        if is_idle(state) {
            self.mesh.signs().keep_former_promises();
        }
    }

    async fn send(&self, orders: Vec<ShardOrder>) {
        for order in orders {
            debug!(shard = order.shard, command = ?order.command, "reconcile");
            if let Some(shard) = self.shards.handles().get(order.shard) {
                shard.command(order.command).await;
            }
        }
    }

    fn count(&self, state: &State) {
        let (mut rooms, mut participants) = (0, 0);
        let mut published = [0; 2];
        for room in state.rooms.values() {
            let here = room.homes.get(&self.node).copied().unwrap_or(0);
            rooms += i64::from(here > 0);
            participants += i64::from(here);
            for (publisher, track) in room.tracks() {
                if publisher.home == self.node {
                    published[track.kind as usize] += 1;
                }
            }
        }
        self.metrics.rooms.set(rooms);
        self.metrics.participants.set(participants);
        for (kind, count) in ["audio", "video"].into_iter().zip(published) {
            self.metrics
                .tracks_published
                .with_label_values(&[kind])
                .set(count);
        }
    }
}
