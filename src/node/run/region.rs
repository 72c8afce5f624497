//! Third step of node startup. Sets up session handling, and starts the tasks that react to changes
//! in the replicated state.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use flotilla_config::Config;
use flotilla_control::backup_region::unknown_names;
use flotilla_control::pressure::{Gauge, Limits};
use flotilla_control::rebalance::{Pace, Plan};
use flotilla_media::path::PathKind;
use flotilla_media::stats::TrackSource;
use flotilla_model::cluster::{Node as NodeRecord, NodeState, ShardAddresses};
use flotilla_model::id::NodeId;
use flotilla_model::limit::STANDBY_ADDRESSES_MAX;
use flotilla_model::region::Report;
use flotilla_model::room::RoomOptions;
use flotilla_raft::Group;
use flotilla_raft::interval::aligned_interval;
use flotilla_signal::config::{SessionConfig, SessionLimits};
use tokio::sync::{mpsc, oneshot};

use super::{ClientRuntime, Media, Member, Start, Tasks, halted};
use crate::api::webhooks;
use crate::budget::{WriteRate, WriteRates};
use crate::control::fence::{Fence, FenceConfig};
use crate::control::regions::RegionLeader;
use crate::control::{Follower, detector, detours, drain, orphans, pressure, rebalance, register};
use crate::mesh::enroll::check_peers;
use crate::mesh::{FORMATS, REMOTE_FAILURE_TIMEOUT};
use crate::proposal::new_request;
use crate::regions::Remote;
use crate::session::Sessions;
use crate::shard::{ShardHandle, Shards};
use crate::telemetry::Metrics;

/// Interval for copying the Raft group's status into the metrics, and for sampling the load.
const OBSERVE_INTERVAL: Duration = Duration::from_secs(2);
/// Interval at which a single-region cluster checks for a second region.
const REGIONS_INTERVAL: Duration = Duration::from_millis(500);

/// The components of a node that is registered in its region and can accept participants.
pub(super) struct Region {
    pub(super) sessions: Arc<Sessions>,
    /// Whether the node accepts new participants. Cleared at shutdown.
    pub(super) open: Arc<AtomicBool>,
}

impl Region {
    pub(super) async fn start(
        start: &Start,
        member: &Member,
        media: Media,
        tasks: &mut Tasks,
    ) -> anyhow::Result<Self> {
        let Start {
            config, metrics, ..
        } = start;
        let group = &member.group;
        let shards = media.shards;
        let sessions = Sessions::new(
            (Arc::new(session_config(start, member)), write_rates(config)),
            group.clone(),
            member.hub.clone(),
            shards.clone(),
            (member.takeover.clone(), member.audience.clone()),
            pressure_control(start),
            metrics.clone(),
        );
        let per_second = config.services.audience_deliveries_per_second;
        member
            .hub
            .with_rooms(|rooms, _| rooms.limit_broadcasts(per_second));
        member.takeover.start(&shards);
        let forwarding = member.forwarding.clone();
        let follower = Follower {
            node: start.id,
            boot: start.boot,
            group: group.clone(),
            hub: member.hub.clone(),
            mesh: member.mesh.clone(),
            shards: shards.clone(),
            shard_events: media.events,
            sessions: sessions.clone(),
            close_forwarded: Box::new(move |state| forwarding.close_lost(state)),
            takeover: member.takeover.clone(),
            metrics: metrics.clone(),
        };
        tasks.spawn(follower.run());
        tasks.spawn(observe(
            group.clone(),
            member.hub.clone(),
            shards.clone(),
            metrics.clone(),
        ));
        if config.limit.num_tracks > 0 || config.limit.bytes_per_sec > 0 {
            tasks.spawn(watch_traffic(sessions.clone()));
        }

        // The stored log names the peers of an upgraded node. A new node knows them only once it has registered.
        check_peers(&group.state(), &member.mesh).await?;
        let record = record(start, member, &shards);
        start.set_activity("it waits for a majority of the voters");
        tokio::select! {
            registered = register::register(group, record.clone()) => registered?,
            reason = group.stopped() => return Err(halted(&reason)),
        }
        check_peers(&group.state(), &member.mesh).await?;
        if let Some(introduction) = &member.introduction
            && group.state().regions.own.is_none()
        {
            let proposed = group.propose(new_request(), introduction.clone()).await;
            proposed.context("cannot record the other regions in the new region's log")?;
        }
        tasks.spawn({
            let group = group.clone();
            async move { Err(halted(&group.stopped().await)) }
        });
        let data_dir = config.data_dir.as_path().into();
        tasks.spawn(infallible(pressure::watch(
            sessions.clone(),
            data_dir,
            config.limit.max_state_size,
        )));
        let open = Arc::new(AtomicBool::new(true));
        let region = Self { sessions, open };
        region.watch_nodes(start, member, record, tasks);
        region.watch_participants(start, member, tasks);
        Ok(region)
    }

    /// Starts the cross-region tasks, which stay idle in a single-region cluster. Other regions may
    /// have taken over this node's participants. Returns once this node has learned of those
    /// takeovers.
    pub(super) async fn follow_other_regions(
        &self,
        start: &Start,
        clients: &ClientRuntime,
        tasks: &mut Tasks,
    ) {
        let remote = self.sessions.remote.clone();
        let settings = &start.config.regions;
        let leader = RegionLeader {
            remote: remote.clone(),
            detection: settings.failure_detection,
            backups: settings.backups.clone(),
            profile: Report {
                url: start.addresses.region_url.clone(),
                networks: settings.networks.iter().map(ToString::to_string).collect(),
                ..Report::default()
            },
            metrics: start.metrics.clone(),
        };
        let Remote { group, mesh, .. } = remote.clone();
        let links = remote.clone();
        for problem in unknown_names(&group.state().regions, &settings.backups) {
            tracing::warn!("{problem}");
        }
        let shards = self.sessions.shards.clone();
        let count = start.metrics.region_links_detoured.clone();
        let (begin, begun) = oneshot::channel();
        tasks.spawn(infallible(async move {
            let mut interval = aligned_interval(REGIONS_INTERVAL);
            while group.state().regions.own.is_none() {
                interval.tick().await;
            }
            let _ = begin.send(());
            let liveness = mesh.remote_liveness().clone();
            let detours = detours::watch(
                group,
                mesh,
                shards,
                count,
                (liveness, REMOTE_FAILURE_TIMEOUT),
            );
            tokio::join!(detours, links.maintain_links());
        }));
        // Importing other regions' changes costs CPU in proportion to client activity, so it runs
        // on the client runtime.
        clients.spawn(tasks, async move {
            begun.await?;
            infallible(leader.run()).await
        });
        remote.catch_up().await;
    }

    /// Starts webhook delivery. Returns once this node's webhook URLs are committed, so that no
    /// event of its first room is missed.
    pub(super) async fn start_webhooks(
        &self,
        start: &Start,
        clients: &ClientRuntime,
        tasks: &mut Tasks,
    ) {
        let id = start.id;
        let group = self.sessions.group.clone();
        let config = start.config.services.webhooks.clone();
        let poster =
            webhooks::Poster::new(self.sessions.clone(), &config, &start.addresses.candidates);
        start.late.poster.get_or_init(|| Arc::downgrade(&poster));
        if !webhooks::configure(id, &group, &config.all).await {
            tracing::warn!("cannot configure webhooks; retrying");
        }
        let hub = self.sessions.hub.clone();
        let metrics = start.metrics.clone();
        clients.spawn(
            tasks,
            infallible(webhooks::viewers::deliver(hub, poster.clone(), metrics)),
        );
        clients.spawn(tasks, async move {
            while !webhooks::configure(id, &group, &config.all).await {
                tokio::time::sleep(REGIONS_INTERVAL).await;
            }
            webhooks::deliver(group, poster).await
        });
    }

    /// Starts lease renewal, detour routing and failure detection.
    fn watch_nodes(&self, start: &Start, member: &Member, record: NodeRecord, tasks: &mut Tasks) {
        let Member {
            group, mesh, hub, ..
        } = member;
        let cluster = &start.config.cluster;
        let shards = &self.sessions.shards;
        let failure_timeout = cluster.failure_detection;
        let lost_after = cluster.node_lost_after;
        let fence = FenceConfig {
            record,
            failure_timeout,
            lost_after,
            open: self.open.clone(),
            metrics: start.metrics.clone(),
        };
        let lease = shards.lease().clone();
        let fence = Fence::new(fence, group.clone(), mesh.clone(), hub.clone(), lease);
        let liveness = mesh.liveness().clone();
        let count = start.metrics.links_detoured.clone();
        let detours = detours::watch(
            group.clone(),
            mesh.clone(),
            shards.clone(),
            count,
            (liveness, failure_timeout),
        );
        let takeovers = self.sessions.takeover.history.clone();
        let detection = flotilla_control::liveness::detector::FailureConfig {
            failure_timeout,
            lost_after,
        };
        let watch = detector::DetectorTask::new(
            start.id,
            group.clone(),
            mesh.clone(),
            takeovers,
            detection,
        );
        // Run lease renewal, detour routing and failure detection in one task. Their timers
        // coincide, so this saves wakeups on an idle node.
        tasks.spawn(async {
            tokio::join!(fence.run(), detours, watch.run());
            Ok(())
        });
    }

    /// Starts the tasks that move participants or remove them.
    fn watch_participants(&self, start: &Start, member: &Member, tasks: &mut Tasks) {
        let id = start.id;
        let config = &start.config;
        let sessions = &self.sessions;
        let group = || sessions.group.clone();
        let hub = || sessions.hub.clone();
        let (moves, move_queue) = mpsc::channel(drain::MOVE_QUEUE_MAX);
        let mut plan =
            flotilla_control::drain::Plan::new(id, config.drain_per_second, config.drain_notice);
        plan.colocate_up_to = config.services.colocate_up_to;
        let viewers = hub();
        let forwarding = member.forwarding.clone();
        let drain_others = move |count| {
            let asked = viewers.with_rooms(|rooms, now| rooms.drain_viewers(now.instant, count));
            asked + forwarding.drain(count - asked)
        };
        let mut closer = flotilla_control::drain::Closer::new(id, config.drain_notice);
        let progress = member.drain.clone();
        let open = self.open.clone();
        tasks.spawn(infallible(drain::watch(
            plan,
            group(),
            drain_others.clone(),
            move |state| progress.update(&mut closer, state, !open.load(Ordering::Relaxed)),
            moves,
        )));
        tasks.spawn(infallible(drain::execute(id, group(), hub(), move_queue)));
        let per_second = config.drain_per_second as usize;
        let drain_others = move || _ = drain_others(per_second);
        tasks.spawn(infallible(rebalance::watch(sessions.clone(), drain_others)));
        let orphans = orphans::watch(
            sessions.config.clone(),
            group(),
            hub(),
            start.metrics.clone(),
        );
        tasks.spawn(infallible(orphans));
        if sessions.config.has_remote_standby_candidate {
            tasks.spawn(infallible(sessions.takeover.clone().watch_regions()));
        }
        tasks.spawn(infallible(sessions.audience.clone().leave_vacant_rooms()));
    }
}

/// Builds this node's entry for the replicated state.
fn record(start: &Start, member: &Member, shards: &Shards) -> NodeRecord {
    let Start {
        config, addresses, ..
    } = start;
    let ports = shards
        .handles()
        .iter()
        .map(|shard| config.relay_port.unwrap_or(shard.address.port()));
    let addresses_of = |shard: &ShardHandle| {
        let ips = addresses.candidates.iter().take(STANDBY_ADDRESSES_MAX);
        ShardAddresses(
            ips.map(|ip| SocketAddr::new(*ip, shard.address.port()))
                .collect(),
        )
    };
    NodeRecord {
        id: start.id,
        region: config.region.as_str().into(),
        boot: start.boot,
        cluster_address: addresses.cluster.clone(),
        admin_address: addresses.admin.clone(),
        client_url: addresses.client_url.clone(),
        relay_addresses: ports
            .map(|port| SocketAddr::new(addresses.relay_ip, port))
            .collect(),
        capacity: config.participants_max,
        state: NodeState::Serving,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        formats: FORMATS,
        returns: 0,
        zone: config.zone.clone(),
        voting: member.voting,
        standby_addresses: if config.has_standby_candidate && !config.connectivity.force_tcp {
            shards.handles().iter().map(addresses_of).collect()
        } else {
            Vec::new()
        },
    }
}

/// Wraps a task that cannot fail, for the node's task set.
async fn infallible(part: impl Future<Output = ()>) -> anyhow::Result<()> {
    part.await;
    Ok(())
}

async fn observe(
    group: Group,
    hub: crate::hub::Hub,
    shards: Arc<Shards>,
    metrics: Arc<Metrics>,
) -> anyhow::Result<()> {
    let mut interval = tokio::time::interval(OBSERVE_INTERVAL);
    let mut observed: Arc<flotilla_model::State> = Arc::default();
    let mesh = hub.mesh();
    let own = mesh.own_id();
    loop {
        interval.tick().await;
        let status = group.status();
        let set = |what: &'static str, value: u64| {
            let value = i64::try_from(value).unwrap_or(i64::MAX);
            metrics.group.with_label_values(&[what]).set(value);
        };
        set("term", status.term);
        set("leader", status.leader.map_or(0, |leader| leader.0));
        set("applied", status.applied.map_or(0, |applied| applied.index));
        set(
            "committed",
            status.committed.map_or(0, |committed| committed.index),
        );
        set("revision", status.revision.0);
        set("state_bytes", group.state_bytes() as u64);
        set("state_budget_bytes", group.state_budget().unwrap_or(0));
        set("snapshot_retries", group.health().retries);
        let before = std::mem::replace(&mut observed, group.state());
        metrics.observe_regions(&observed);
        metrics.services.observe(group.time(), &before, &observed);
        metrics.projects.observe(observed.rooms_at(own).map(|room| {
            let viewers = room.audience_nodes().contains(&own).then(|| {
                hub.with_rooms(|rooms, _| rooms.viewers_by_node(&room.name))
                    .remove(&own)
            });
            let logged = room.homes.get(&own).copied();
            (
                room.name.project(),
                viewers.flatten().into_iter().flatten().chain(logged).sum(),
            )
        }));
        let mut paths = BTreeMap::from(PathKind::NAMES.map(|name| (name, 0)));
        let mut links = Vec::new();
        let loads = shards
            .handles()
            .iter()
            .map(|shard| shard.load().busy_percent());
        metrics.shard_load.set(loads.max().unwrap_or(0).into());
        for shard in shards.handles() {
            if let Some(view) = shard.inspect().await {
                for (_, path) in &view.paths {
                    *paths.entry(path.kind.name()).or_insert(0) += 1;
                }
                links.extend(view.stats.router.links);
            }
        }
        let is_running = |node| mesh.is_alive(node, OBSERVE_INTERVAL);
        shards
            .relay_health()
            .sample(Instant::now(), &group.state(), &links, is_running);
        metrics
            .relay_links_down
            .set(shards.relay_health().problems().len() as i64);
        metrics
            .fsync
            .set(crate::stats::fsync_time(&group).as_secs_f64());
        for (kind, count) in paths {
            metrics.paths.with_label_values(&[kind]).set(count);
        }
    }
}

/// Passes the tracks and bytes of all shards to the node's gauge.
async fn watch_traffic(sessions: Arc<Sessions>) -> anyhow::Result<()> {
    let shards = &sessions.shards;
    let mut interval = tokio::time::interval(OBSERVE_INTERVAL);
    'samples: loop {
        interval.tick().await;
        let mut tracks = 0;
        let mut bytes = 0;
        for shard in shards.handles() {
            let Some(view) = shard.inspect().await else {
                continue 'samples;
            };
            let router = &view.stats.router;
            let traffic = view.stats.router.traffic;
            let published = router
                .tracks
                .iter()
                .filter(|track| matches!(track.source, TrackSource::Local(_)));
            tracks += published.count() + router.subscriptions.len();
            bytes += traffic.received_bytes + traffic.sent_bytes + traffic.relayed_bytes;
        }
        sessions
            .gauge()
            .sample_traffic(Instant::now(), tracks as u64, bytes);
    }
}

fn pressure_control(start: &Start) -> (Gauge, Plan) {
    let config = &start.config;
    let limits = Limits {
        shard_load_percent: config.limit.shard_load_percent,
        sessions: config.participants_max.into(),
        tracks: config.limit.num_tracks as u64,
        bytes_per_second: config.limit.bytes_per_sec as u64,
    };
    let pace = Pace {
        per_second: config.rebalance_per_second,
        after: config.rebalance_after,
        drain_per_second: config.drain_per_second,
    };
    (
        Gauge::new(Instant::now(), limits),
        Plan::new(start.id, pace),
    )
}

fn write_rates(config: &Config) -> WriteRates {
    let limit = &config.limit;
    WriteRates {
        commit_delay: limit.commit_delay,
        session: WriteRate {
            changes: limit.session_changes_per_second,
            bytes: limit.session_change_bytes_per_second,
        },
        api: WriteRate {
            changes: limit.api_changes_per_second,
            bytes: limit.api_change_bytes_per_second,
        },
    }
}

fn session_config(start: &Start, member: &Member) -> SessionConfig {
    let config = &start.config;
    let room = &config.cluster.room;
    let limit = &config.cluster.limit;
    let playout_delay = Some(room.playout_delay).filter(|delay| delay.enabled);
    let unlimited = |bytes: usize| if bytes == 0 { usize::MAX } else { bytes };
    let optional = |count: usize| u32::try_from(count).ok().filter(|count| *count > 0);
    let defaults = SessionConfig::new(NodeId(config.node_id), start.keys.clone());
    SessionConfig {
        region: config.region.clone(),
        ice_servers: config.connectivity.ice_servers(&start.addresses.candidates),
        own_stun_url: start
            .addresses
            .stun
            .map(|address| format!("stun:{address}")),
        allow_pause: config.connectivity.congestion_control.allow_pause,
        fallback: config.connectivity.fallback,
        has_remote_standby_candidate: config.has_remote_standby_candidate,
        has_safari_standby_candidate: config.has_safari_standby_candidate,
        has_ice_tcp: start.addresses.ice_tcp_port.is_some(),
        limits: SessionLimits {
            signal_message_bytes_max: unlimited(limit.signal_message_size_limit),
            metadata_bytes_max: unlimited(limit.max_metadata_size),
            attributes_bytes_max: unlimited(limit.max_attributes_size),
            room_name_bytes_max: unlimited(limit.max_room_name_length),
            identity_bytes_max: unlimited(limit.max_participant_identity_length),
            name_bytes_max: unlimited(limit.max_participant_name_length),
            data_blob_key_bytes_max: unlimited(config.limit.max_data_blob_key_length),
            data_blobs_bytes_max: unlimited(config.limit.max_data_blobs_size),
            lk_attributes_bytes_max: unlimited(config.limit.max_lk_attributes_size),
            encoding_name_bytes_max: unlimited(config.limit.max_data_track_custom_encoding_length),
            audio_subscriptions_max: unlimited(config.limit.subscription_limit_audio),
            video_subscriptions_max: unlimited(config.limit.subscription_limit_video),
            data_tracks_max: optional(config.limit.max_data_tracks_per_participant),
            dispatches_max: optional(config.limit.max_agent_dispatches_per_room),
            offers_per_second: config.limit.offers_per_second,
            update_bytes_per_second: config.limit.update_bytes_per_second,
            ..defaults.limits
        },
        ping_interval: Duration::from_secs(u64::from(config.ping_interval_s)),
        ping_timeout: Duration::from_secs(u64::from(config.ping_timeout_s)),
        url_failover: config.regions.url_failover,
        auto_create: room.auto_create,
        room_defaults: RoomOptions {
            empty_timeout_ms: u64::from(room.empty_timeout) * 1000,
            departure_timeout_ms: u64::from(room.departure_timeout) * 1000,
            max_participants: room.max_participants,
            min_playout_delay_ms: playout_delay.map_or(0, |delay| delay.min),
            max_playout_delay_ms: playout_delay.map_or(0, |delay| delay.max),
            sync_streams: room.sync_streams,
            ..RoomOptions::default()
        },
        enabled_codecs: config
            .enabled_codecs
            .clone()
            .unwrap_or(defaults.enabled_codecs),
        remote_unmute: room.enable_remote_unmute,
        user_data_recording: config.services.agents.enable_user_data_recording,
        user_data_redaction: config.services.agents.enable_user_data_redaction,
        ingress: config.services.ingress.clone(),
        has_bus: config.bus.is_some(),
        recording: config.services.recording.clone(),
        cipher: member.cipher.clone(),
        data_blobs: config.data_blobs,
        data_tracks: config.services.data_tracks,
        revoke_tokens_on_removal: config.services.revoke_tokens_on_removal,
        has_token_revocation: config.services.has_token_revocation,
        audience_after: config.services.audience_after,
        room_presets: config.services.room_presets.clone(),
        ..defaults
    }
}
