//! The node's control loops: registration, dispatch of committed changes, relay reconciliation,
//! failure detection and orphan removal.
//!
//! Each committed change updates the shards' relays, the links to other nodes and the sessions.
//! Relays come first, so that a media engine knows a relayed track before a session subscribes to
//! it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_control::reconcile::{ReconcileAction, Reconciler};
use flotilla_model::State;
use flotilla_model::cluster::NodeState;
use flotilla_model::event::{Event, RoomEvent};
use flotilla_model::id::{BootId, NodeId};
use flotilla_model::track::Kind;
use flotilla_raft::{FeedError, Group};
use tokio::sync::mpsc;
use tracing::{debug, info, warn};

use crate::clock::sleep_until;
use crate::hub::Hub;
use crate::mesh::Mesh;
use crate::session::Sessions;
use crate::shard::{ShardEvent, Shards};
use crate::telemetry::{Metrics, kind_label};

pub mod detector;
pub mod detours;
pub mod drain;
pub mod fence;
pub mod orphans;
pub mod pressure;
pub mod rebalance;
pub mod regions;
pub mod register;

use crate::takeover::Takeover;

/// Interval for updating the room and participant gauges, and for detecting that the region has no
/// participants.
const COUNT_INTERVAL: Duration = Duration::from_secs(2);

/// How long a relay stays up after its last subscriber is gone. A subscriber may be moving to
/// another node, and this node must serve it until the handover.
const RELAY_LINGER: Duration = Duration::from_secs(1);

/// The task that propagates committed state changes to the shards, the inter-node links and the
/// local sessions.
pub struct Follower {
    /// This node's id.
    pub node: NodeId,
    /// Identifies this process incarnation. It changes on every restart.
    pub boot: BootId,
    /// The region's Raft group.
    pub group: Group,
    /// Routes room events to local sessions.
    pub hub: Hub,
    /// Links to other nodes.
    pub mesh: Mesh,
    /// The media shards.
    pub shards: Arc<Shards>,
    /// Node-wide events from the media engines, such as audio levels.
    pub shard_events: mpsc::Receiver<ShardEvent>,
    /// This node's takeover checkpoints and its record of recent takeovers.
    pub takeover: Arc<Takeover>,
    /// Starts the sessions that this node continues as their standby.
    pub sessions: Arc<Sessions>,
    /// Closes the signal connections that this node passes to lost nodes.
    pub close_forwarded: Box<dyn Fn(&State) + Send + Sync>,
    /// The node's metrics.
    pub metrics: Arc<Metrics>,
}

impl Follower {
    /// Applies committed changes until the Raft group stops.
    ///
    /// # Errors
    /// Returns only with an error: the Raft group or the shards have stopped.
    pub async fn run(mut self) -> anyhow::Result<()> {
        let mut feed = self.group.feed();
        let addresses = self.shards.handles().iter().map(|shard| shard.address);
        let mut reconciler = Reconciler::with_addresses(self.node, self.boot, addresses.collect());
        let mut state = feed.start().clone();
        self.restart(&mut reconciler, &state).await;
        let mut count = tokio::time::interval(COUNT_INTERVAL);
        let mut ending: VecDeque<(Instant, ReconcileAction)> = VecDeque::new();
        loop {
            let ends = ending.front().map(|(at, _)| *at);
            tokio::select! {
                change = feed.next() => match change {
                    Ok(change) => {
                        state = change.state.clone();
                        let before = &change.before;
                        self.takeover.history.decided(before, &state, &change.events);
                        self.sessions.rebalance().handle_change(Instant::now(), before, &state, &change.events);
                        self.count_closed_rooms(&change);
                        if change.events.iter().any(Event::is_node_event) {
                            self.link(&state);
                        }
                        let mut actions = reconciler.change(&change.events, &state);
                        let at = Instant::now() + RELAY_LINGER;
                        let waiting = actions.extract_if(.., |action| Reconciler::may_delay(action, &state));
                        ending.extend(waiting.map(|action| (at, action)));
                        self.send(actions).await;
                        // Start the standby's sessions first, because they need their moves and the replays.
                        for (room, participant, replaced) in self.takeover.handle_events(&change.events) {
                            let former = before.rooms.get(room).and_then(|room| room.participants.with_sid(&participant.sid));
                            let former = (former.unwrap_or(participant).home, replaced);
                            self.sessions.adopt_as_standby(room, participant, former);
                        }
                        self.hub.dispatch_change(self.group.log_time(), &change);
                    }
                    Err(FeedError::Lagged(lagged)) => {
                        warn!(after = lagged.after.0, "the feed had a gap; restarting from the newest state");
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
                    Some(ShardEvent::AudioLevels(levels)) => self.hub.distribute_levels(&levels),
                    Some(ShardEvent::RelayStarted { track, from }) => {
                        debug!(%track, peer = %from, "relay carries packets");
                    }
                    Some(ShardEvent::Restarted { shard }) => {
                        info!(shard, "restoring relays on the restarted engine");
                        reconciler.forget_shard(shard);
                        let actions = reconciler.reconcile_all(&state);
                        self.send(actions).await;
                    }
                    None => anyhow::bail!("the shards stopped"),
                },
                () = self.hub.awaits_log() => self.group.expedite(),
                () = sleep_until(ends) => {
                    let due = ending.pop_front().map(|(_, action)| action);
                    let due = due.filter(|action| !reconciler.is_wanted_again(action, &state));
                    self.send(due.into_iter().collect()).await;
                }
                _ = count.tick() => {
                    self.count(&state);
                    self.hub.evict_expired();
                    self.takeover.store.expire(Instant::now(), &state);
                }
            }
        }
    }

    /// Resynchronizes the node's components with `state`. Runs at startup, and after this task
    /// lagged and missed committed changes.
    async fn restart(&self, reconciler: &mut Reconciler, state: &Arc<State>) {
        self.link(state);
        let actions = reconciler.reconcile_all(state);
        self.send(actions).await;
        self.takeover.store.handle_gap(state);
        self.hub.restart(self.group.log_time(), state.clone());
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
        self.mesh
            .set_lost(|node| state.node(node).is_none_or(|node| node.state.is_lost()));
        (self.close_forwarded)(state);
        self.mesh.liveness().honor_previous_grace();
    }

    async fn send(&self, actions: Vec<ReconcileAction>) {
        for action in actions {
            debug!(shard = action.shard, command = ?action.command, "reconcile");
            if let Some(shard) = self.shards.handles().get(action.shard) {
                shard.command(action.command).await;
            }
        }
    }

    fn count_closed_rooms(&self, change: &flotilla_raft::Change) {
        for event in change.events.iter() {
            if let Event::Room {
                change: RoomEvent::Closed(room),
                ..
            } = event
                && self.group.status().leader == Some(self.node)
            {
                self.metrics
                    .room_duration
                    .observe(change.at.0.saturating_sub(room.created_at.0) as f64 / 1e3);
            }
        }
    }

    fn count(&self, state: &State) {
        let has_clients = state.nodes.keys().any(|node| state.has_clients_at(*node));
        self.metrics.region_idle.set((!has_clients).into());
        let mut nodes = [("serving", 0), ("draining", 0), ("lost", 0)];
        for node in state.nodes.values() {
            let index = match node.state {
                NodeState::Serving => 0,
                NodeState::Draining => 1,
                NodeState::Lost { .. } => 2,
            };
            nodes[index].1 += 1;
        }
        for (label, count) in nodes {
            self.metrics.nodes.with_label_values(&[label]).set(count);
        }
        let mut rooms = 0;
        let participants = i64::from(state.participants_at(self.node));
        let mut published = [0; 2];
        for room in state.rooms_at(self.node) {
            rooms += 1;
            for (publisher, track) in room.tracks() {
                if publisher.home == self.node {
                    published[track.kind as usize] += 1;
                }
            }
        }
        self.metrics.rooms.set(rooms);
        let viewers = self.hub.with_rooms(|rooms, _| rooms.local_viewers());
        self.metrics.audience.observe_viewers(viewers);
        self.metrics.participants.set(participants + viewers as i64);
        for (kind, count) in [Kind::Audio, Kind::Video]
            .map(kind_label)
            .into_iter()
            .zip(published)
        {
            self.metrics
                .tracks_published
                .with_label_values(&[kind])
                .set(count);
        }
    }
}
