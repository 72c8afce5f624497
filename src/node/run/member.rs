//! First startup step: sets up the data directory, Raft group, DTLS certificate, inter-node links
//! and cluster port.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use axum::Router;
use axum::extract::Request;
use axum::middleware::from_fn;
use axum::routing::{MethodRouter, any};
use flotilla_config::ClusterConfig;
use flotilla_control::autopilot::{Autopilot, AutopilotConfig};
use flotilla_media::peer::dtls::Certificate;
use flotilla_model::cluster::Voting;
use flotilla_model::command::Command;
use flotilla_net::tcp::{Port, admit_callers};
use flotilla_raft::{Channels, Group, Groups, Mismatch};
use flotilla_signal::seal::Cipher;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;
use tonic::service::Routes;
use tracing::warn;

use super::discovery::{Discovery, announce_member, follow_seeds, is_seed, resolve_seeds};
use super::membership::Membership;
use super::starting::LateRoutes;
use super::{BootstrapMode, Restart, Start, Tasks, channels, halted, start_group};
use crate::api::Forwarding;
use crate::api::admin::METHODS_PATH;
use crate::api::health::STARTING;
use crate::api::listeners::acme::Acme;
use crate::audience::Audience;
use crate::audience::service::ViewerService;
use crate::bus::{Bus, Redis};
use crate::control::drain::Progress;
use crate::data_dir::DataDir;
use crate::history::{self, History};
use crate::hub::Hub;
use crate::keyring::Keyring;
use crate::mesh::enroll::Enrollment;
use crate::mesh::proto::acme_server::AcmeServer;
use crate::mesh::proto::discovery_server::DiscoveryServer;
use crate::mesh::proto::forwarding_server::ForwardingServer;
use crate::mesh::proto::history_server::HistoryServer;
use crate::mesh::proto::mesh_server::MeshServer;
use crate::mesh::proto::paths_server::PathsServer;
use crate::mesh::proto::regions_server::RegionsServer;
use crate::mesh::proto::stats_server::StatsServer;
use crate::mesh::proto::viewers_server::ViewersServer;
use crate::mesh::proto::workers_server::WorkersServer;
use crate::mesh::{INBOUND_MAX, Inbound, LocalNode, Mesh, MeshService, ServiceConfig};
use crate::regions::Remote;
use crate::regions::service::RegionService;
use crate::secret::{self, Secrets};
use crate::shard::paths::PathService;
use crate::stats::Stats;
use crate::takeover::Takeover;
use crate::takeover::history::History as Takeovers;

/// Maximum size of a message from another node, in bytes.
const MESH_MESSAGE_MAX: usize = 4 * 1024 * 1024;

/// The components of a node that has joined its region's Raft group.
pub(super) struct Member {
    pub(super) group: Group,
    pub(super) mesh: Mesh,
    pub(super) hub: Hub,
    pub(super) takeover: Arc<Takeover>,
    pub(super) audience: Audience,
    pub(super) paths: PathService,
    pub(super) stats: Stats,
    pub(super) history: History,
    pub(super) acme: Acme,
    /// The default store.
    pub(super) objects: Option<Arc<dyn object_store::ObjectStore>>,
    /// The admin service on the cluster port. Unset until the shards run.
    pub(super) admin_routes: LateRoutes,
    pub(super) forwarding: Forwarding,
    pub(super) secrets: Secrets,
    pub(super) keyring: Keyring,
    pub(super) drain: Progress,
    pub(super) cipher: Cipher,
    pub(super) bus: Bus,
    pub(super) certificate_pem: String,
    pub(super) certificate: Arc<Certificate>,
    /// The command that tells a new region about the existing regions. Set only if this node
    /// bootstrapped the new region.
    pub(super) introduction: Option<Command>,
    pub(super) voting: Option<Voting>,
    pub(super) stop_cluster_port: oneshot::Sender<()>,
}

impl Member {
    /// Bootstraps, joins or reopens the Raft group. Also returns the receiver for messages from
    /// other nodes, and a future that ends if the data directory turns out to be obsolete.
    pub(super) async fn join(
        start: &Start,
        bootstrap: BootstrapMode,
        port: Port,
        redis: Option<Redis>,
        tasks: &mut Tasks,
    ) -> anyhow::Result<(
        Self,
        mpsc::Receiver<Inbound>,
        BoxFuture<'static, anyhow::Error>,
    )> {
        let Start {
            config,
            addresses,
            metrics,
            ..
        } = start;
        let id = start.id;
        let boot = start.boot;
        let secrets = Secrets::of(config)?;

        let mut data = DataDir::open(&config.data_dir, &config.cluster.name, config.node_id)?;
        let (secrets, cipher) = super::workers::lasting_secrets(config, secrets, &data)?;
        let channels = channels(config, &secrets)?;
        if let Some(path) = data.set_aside_if_obsolete()? {
            warn!(path = %path.display(), "the previous log is set aside; delete it once the cluster is healthy");
        }
        super::recovery::confirm(config, &addresses.cluster, &mut data, &channels).await?;
        let group = start_group(config, &addresses.cluster, &data, &channels).await?;

        // A member without a snapshot may have applied nothing yet, and must not pass for a new node.
        let was_member = DataDir::stored_region(&config.data_dir).is_some();
        let log_at = (group.applied().at).max(flotilla_model::id::UnixMillis(was_member.into()));
        if config.is_single {
            data.set_admin_address(&addresses.admin)?;
        }
        let discovery = Discovery::new(config, boot, group.clone());
        let routes = LateRoutes::new();
        let stop_cluster_port =
            serve_cluster_port(tasks, port, &channels, discovery.clone(), routes.clone());
        tasks.spawn(follow_seeds(group.clone(), config.seeds.clone()));

        let member = Membership {
            config,
            boot,
            discovery: &discovery,
            activity: &start.activity,
            address: &addresses.cluster,
            secrets: &secrets,
            channels: &channels,
            data: &data,
            group: &group,
        };
        let joined = member.prepare(bootstrap).await?;
        if group.is_initialized() {
            start.set_activity("it compares its data directory with the other nodes");
            let seeds = resolve_seeds(&data.seeds_with(&config.seeds)).await;
            if let Err(mismatch) = group.verify_at_start(seeds).await {
                return Err(mark_obsolete(&mut data, &group, mismatch));
            }
        }
        let pem = joined.certificate.clone().into_bytes();
        let sealed_certificate = secrets.seal(secret::CERTIFICATE, &[], pem);
        let certificate = Certificate::from_pem(&joined.certificate)
            .context("dtls.pem in the data directory must hold a certificate and its ECDSA P-256 key as PKCS#8")?;

        let own = LocalNode {
            node: id,
            boot,
            cluster_id: joined.cluster_id.clone(),
            config_hash: config.cluster.hash(),
        };
        let mesh = Mesh::with_timeout(
            own.clone(),
            channels.clone(),
            metrics.clone(),
            config.cluster.failure_detection,
        );
        let hub = Hub::new(id, mesh.clone(), metrics.clone());
        let takeovers = Takeovers::new(id, metrics.clone());
        let takeover = Takeover::new(id, group.clone(), hub.clone(), secrets.clone(), takeovers);
        let (inbound, arriving) = mpsc::channel(INBOUND_MAX);
        let enrollment = Enrollment {
            node: id,
            boot,
            address: addresses.cluster.clone(),
            region: config.region.as_str().into(),
            cluster: config.cluster.name.clone(),
            cluster_id: joined.cluster_id.clone(),
            config_hash: own.config_hash,
            settings: config.cluster.describe(),
            clock_skew_max: config.cluster.clock_skew_max,
            sealed_certificate,
            state: Box::new({
                let group = group.clone();
                move || group.state()
            }),
            mesh: mesh.clone(),
        };
        let service = MeshService::new(ServiceConfig {
            own,
            inbound,
            enrollment,
            claims: takeover.clone(),
            mesh: mesh.clone(),
            may_crash: config.demo_kill,
            metrics: metrics.clone(),
        });
        let remote = Remote::new(group.clone(), mesh.clone());
        let paths = PathService::new(id, mesh.clone());
        let audience = Audience::new(id, group.clone(), hub.clone(), metrics.clone());
        let forwarding = Forwarding::new(mesh.clone());
        let services = (
            service,
            paths.clone(),
            ViewerService(audience.clone()),
            forwarding.clone(),
        );
        let bus = Bus::new(config, redis, remote.clone(), metrics.clone());
        let stats = Stats::new(group.clone(), mesh.clone());
        let objects = (config.services.recording.storage.as_ref())
            .map(crate::record::default_store)
            .transpose()
            .map_err(|error| anyhow::anyhow!("recording.storage: {error}"))?;
        let history = History::new(history::Parts {
            config: config.history.clone(),
            data_dir: config.data_dir.clone(),
            region: config.region.clone(),
            boot,
            log_at,
            remote: remote.clone(),
            stats: stats.clone(),
            objects: objects.clone(),
            cipher: cipher.clone(),
            metrics: metrics.clone(),
            runtime: start.background.handle().clone(),
        })?;
        let acme = Acme {
            config: config.connectivity.acme.clone(),
            remote: remote.clone(),
            cipher: cipher.clone(),
            certificates: start.certificates.clone(),
            metrics: metrics.clone(),
            memory: Arc::default(),
        };
        let admin_routes = LateRoutes::new();
        let admin = once_set(admin_routes.clone(), STARTING);
        routes.set(
            cluster_routes(
                remote,
                bus.clone(),
                (stats.clone(), history.clone(), acme.clone()),
                services,
            )
            .route(METHODS_PATH, admin),
        );
        start.set_activity("it joins the Raft group");
        tokio::select! {
            joined = member.join(&joined) => joined?,
            reason = group.stopped() => return Err(halted(&reason)),
        }
        data.set_region(&config.region)?;
        tokio::spawn(autopilot(group.clone(), &config.cluster));
        let is_seed = is_seed(config, &addresses.cluster).await;
        let seeds = data.seeds_with(&config.seeds);
        tasks.spawn(
            announce_member(
                config.clone(),
                seeds,
                addresses.cluster.clone(),
                mesh.clone(),
            )
            .map(Ok),
        );
        let certificate = Arc::new(certificate);
        let drain = Progress::new(hub.clone(), {
            let forwarding = forwarding.clone();
            move || forwarding.count()
        });
        let member = Self {
            group,
            mesh,
            hub,
            takeover,
            audience,
            paths,
            forwarding,
            stats,
            history,
            acme,
            objects,
            admin_routes,
            cipher,
            bus,
            keyring: if config.has_lasting_secret {
                Keyring::of_cluster(secrets.clone())
            } else {
                Keyring {
                    own: Some(secrets.clone()),
                    api_keys: start.keys.clone(),
                }
            },
            drain,
            secrets,
            certificate_pem: joined.certificate,
            certificate,
            voting: if config.may_vote {
                is_seed.then_some(Voting::Preferred)
            } else {
                Some(Voting::Never)
            },
            introduction: data.introduction()?.map(|entry| entry.command),
            stop_cluster_port,
        };
        let obsolete = watch_data(data, member.group.clone(), config.seeds.clone());
        Ok((member, arriving, Box::pin(obsolete)))
    }
}

fn autopilot(group: Group, cluster: &ClusterConfig) -> impl Future<Output = ()> + use<> {
    let mut autopilot = Autopilot::new(AutopilotConfig {
        voters: cluster.voters.into(),
        replace_after: cluster.voter_replace_after,
        remove_after: Some(cluster.node_remove_after).filter(|after| !after.is_zero()),
    });
    group.run_autopilot(move |now, membership, state| autopilot.decide(now, membership, state))
}

/// Waits until the running node turns out to be removed or superseded.
async fn watch_data(mut data: DataDir, group: Group, seeds: Vec<String>) -> anyhow::Error {
    let seeds = data.seeds_with(&seeds);
    let mismatch = group.mismatch(|| resolve_seeds(&seeds)).await;
    mark_obsolete(&mut data, &group, mismatch)
}

/// Marks the data directory, so that the next process sets the log aside. Returns [`Restart`].
fn mark_obsolete(data: &mut DataDir, group: &Group, mismatch: Mismatch) -> anyhow::Error {
    match data.mark_obsolete(data.seeds_with(&group.peer_addresses())) {
        Ok(()) => Restart(mismatch).into(),
        Err(error) => error.into(),
    }
}

fn cluster_routes(
    remote: Remote,
    bus: Bus,
    (stats, history, acme): (Stats, History, Acme),
    (service, paths, viewers, forwarding): (MeshService, PathService, ViewerService, Forwarding),
) -> Router {
    let groups = Groups::from(remote.group.clone());
    let regions = RegionsServer::new(RegionService::new(remote));
    let mesh = MeshServer::new(service).max_decoding_message_size(MESH_MESSAGE_MAX);
    let routes = groups.routes().add_service(mesh);
    let routes = routes.add_service(regions);
    let routes = routes.add_service(PathsServer::new(paths));
    let routes = routes.add_service(StatsServer::new(stats));
    let history = HistoryServer::new(history).max_decoding_message_size(history::MESSAGE_BYTES_MAX);
    let routes = routes.add_service(history);
    let routes = routes.add_service(AcmeServer::new(acme));
    let routes = routes.add_service(ViewersServer::new(viewers));
    let routes = routes.add_service(ForwardingServer::new(forwarding));
    let routes = routes.add_service(WorkersServer::new(bus));
    routes.into_axum_router()
}

/// Passes gRPC calls to `late`, and answers them with `reason` while it has no routes.
fn once_set(late: LateRoutes, reason: &'static str) -> MethodRouter {
    any(async move |request: Request| {
        let response = late.call(request, Duration::ZERO).await;
        response.unwrap_or_else(|| Status::unavailable(reason).into_http())
    })
}

/// Serves `discovery` at once, and the other services once `late` has them.
fn serve_cluster_port(
    tasks: &mut Tasks,
    port: Port,
    channels: &Channels,
    discovery: Discovery,
    late: LateRoutes,
) -> oneshot::Sender<()> {
    let (stop, stopped) = oneshot::channel::<()>();
    let others = once_set(late, "the node is in no cluster yet");
    let routes = Routes::new(DiscoveryServer::new(discovery));
    let routes = routes
        .into_axum_router()
        .fallback_service(others)
        .layer(from_fn(admit_callers));
    let channels = channels.clone();
    tasks.spawn(async move {
        let stopped = async {
            let _ = stopped.await;
        };
        let incoming = port.into_incoming();
        channels
            .serve_incoming(incoming, routes.into(), stopped)
            .await?;
        std::future::pending().await
    });
    stop
}
