//! Assembles, runs and stops a node.
//!
//! Startup binds the ports first, so that a port conflict is reported before anything is written.
//! The node then opens its data directory and joins the Raft group. Finally, it starts the shards
//! and serves HTTP.

use std::mem::ManuallyDrop;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use flotilla_config::Config;
use flotilla_media::peer::dtls::Certificate;
use flotilla_model::id::{BootId, NodeId};
use flotilla_raft::{Channels, Group, GroupConfig, GroupId, Lane, Mismatch, Tls};
use flotilla_signal::token::Keys;
use futures_util::FutureExt as _;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tracing::{error, info, warn};

use crate::api::admin;
use crate::api::listeners::acme::Acme;
use crate::api::listeners::tls::Certificates;
use crate::bus::{Bus, DurableCatalog, Redis, Runner};
use crate::connector::AddressPolicy;
use crate::data_dir::DataDir;
use crate::history::History;
use crate::hub::Hub;
use crate::mesh::Body;
use crate::mesh::proto::BootstrapRequest;
use crate::mesh::{Mesh, enroll};
use crate::record::Recordings;
use crate::regions;
use crate::secret::Secrets;
use crate::shard::Shards;
use crate::takeover::Takeover;
use crate::telemetry::{self, Metrics};

mod addresses;
mod api;
mod client_ports;
mod client_runtime;
mod discovery;
mod external_ip;
mod host;
mod media;
mod member;
mod membership;
mod ports;
mod recovery;
mod region;
mod starting;
mod stop;
mod workers;

use addresses::Addresses;
use api::Api;
use client_runtime::ClientRuntime;
pub use discovery::assign_node_id;
use media::Media;
use member::Member;
use membership::{enroll_request, enroll_with_retry, pem, seeds_in_region};
use ports::{Admission, Ports};
pub use recovery::{Recovered, recover, restore};
use region::Region;
use starting::LateRoutes;

/// How long a new node waits for a seed to answer.
const SEED_TIMEOUT: Duration = Duration::from_secs(60);
/// How long `cluster join` waits for a seed to answer.
const JOIN_COMMAND_TIMEOUT: Duration = Duration::from_secs(15);
const SEED_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Whether the node may bootstrap a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BootstrapMode {
    /// Bootstrap if the data directory is new (`dev`, `cluster init`).
    IfNew,
    /// Bootstrap only by `cluster.bootstrap_expect` (`flotilla start`). Otherwise the node is
    /// already a member, or joins through the seed nodes.
    Never,
}

/// The error of a node whose log is obsolete. A new process sets the log aside and joins again.
#[derive(Debug, thiserror::Error)]
#[error("this node starts again as a new learner, because {0}")]
pub struct Restart(Mismatch);

/// Context shared by all startup steps.
struct Start {
    /// What the admin port gets once it exists.
    late: Arc<admin::Late>,
    config: Arc<Config>,
    id: NodeId,
    boot: BootId,
    addresses: Addresses,
    metrics: Arc<Metrics>,
    keys: Keys,
    certificates: Arc<Certificates>,
    /// The runtime of the history.
    background: ClientRuntime,
    admin_access: admin::AdminAccess,
    /// Whether a restart loses the node's state.
    has_temporary_state: bool,
    /// What the node is doing, for the ports that answer before the start has finished.
    activity: watch::Sender<String>,
    is_starting: Arc<AtomicBool>,
}

impl Start {
    fn set_activity(&self, activity: &str) {
        self.activity.send_replace(activity.to_owned());
    }
}

/// The node's long-running tasks. The node stops when one ends.
type Tasks = JoinSet<anyhow::Result<()>>;

/// A running node.
pub struct Node {
    config: Arc<Config>,
    id: NodeId,
    boot: BootId,
    open: Arc<AtomicBool>,
    group: Group,
    mesh: Mesh,
    hub: Hub,
    forwarding: crate::api::Forwarding,
    shards: Arc<Shards>,
    recordings: Arc<Recordings>,
    tasks: JoinSet<anyhow::Result<()>>,
    /// The runtime of the sessions. It is dropped after the other components.
    _clients: ClientRuntime,
    history: History,
    _background: ClientRuntime,
    _temporary_state: Option<tempfile::TempDir>,
    keys: Keys,
    /// The addresses that clients get for media.
    candidates: Vec<IpAddr>,
    stop_client_ports: watch::Sender<()>,
    stop_cluster_port: Option<oneshot::Sender<()>>,
    stop_admin_port: Option<oneshot::Sender<()>>,
    /// The HTTP listen addresses. The first is this node's own port, which no other node shares.
    pub http_addresses: Vec<SocketAddr>,
}

impl Node {
    /// Starts a node. Returns once it accepts participants.
    ///
    /// # Errors
    /// Fails if a port, the data directory or the configuration is unusable, or if the node cannot
    /// join.
    pub async fn start(mut config: Config, bootstrap: BootstrapMode) -> anyhow::Result<Self> {
        let id = NodeId(config.node_id);
        let boot = BootId(rand::random_range(1..=u64::MAX));
        let metrics = Metrics::new(id)?;
        // This raises the limit of open files, which the sockets of many shards need.
        let admission = Admission::new(&config, &metrics);
        let ports = Ports::open(&config)?;
        admin::check(ports.admin.local_addr()?, api::admin_access(&config)?)?;
        let external = external_ip::discover(&config).await?;
        let addresses = Addresses::of(&config, &ports, external).await?;
        config.check_public(&addresses.candidates)?;
        if let Some(weakness) = config.weak_secret() {
            warn!("{weakness}");
        }
        let redis = Redis::of(&config, bootstrap == BootstrapMode::IfNew)?;
        History::check(&config.history)?;
        Acme::check(config.connectivity.acme.as_ref())?;
        host::leave_root(&config)?;
        host::check_recording_directory(&config)?;
        let temporary_state = host::temporary_state(&config)?;
        if let Some(folder) = &temporary_state {
            anyhow::ensure!(
                config.connectivity.acme.is_none(),
                "tls.acme needs cluster.data_dir: otherwise each start would order a certificate, until the authority refuses"
            );
            config.data_dir = folder.path().join("data");
        }
        let admin_access = api::admin_access_with_token(&config, ports.admin.local_addr()?)?;
        let mut tasks = JoinSet::new();
        let clients = ClientRuntime::start()?;
        let cluster_port = admission.grpc("cluster", ports.cluster);
        let keys = Keys::new(config.key_pairs());
        config.keys.clear();
        let start = Start {
            keys,
            certificates: ports.clients.certificates.clone(),
            background: ClientRuntime::for_history()?,
            late: Arc::default(),
            admin_access,
            has_temporary_state: temporary_state.is_some(),
            is_starting: Arc::new(AtomicBool::new(true)),
            activity: watch::Sender::new("it opens its data directory".to_owned()),
            config: Arc::new(config),
            id,
            boot,
            addresses,
            metrics,
        };
        let is_member = DataDir::stored_region(&start.config.data_dir).is_some();
        tokio::spawn(host::report_slow_start(
            is_member,
            start.activity.subscribe(),
        ));
        let routes = LateRoutes::new();
        let mut early_http = starting::serve_http(
            &start,
            (&ports.clients, &admission),
            routes.clone(),
            &clients,
        )?;
        if let Some(listener) = ports.metrics {
            let credentials = start.config.prometheus_auth.as_ref();
            let router = crate::api::metrics_router(start.metrics.clone(), credentials);
            clients.spawn(&mut tasks, admission.serve_metrics(listener, router));
        }
        let (stop_early_admin, stopped) = oneshot::channel::<()>();
        tokio::spawn(admin::serve_while_starting(
            admission.grpc("admin", starting::duplicate(&ports.admin)?),
            start.admin_access.clone(),
            start.metrics.services.admin_refused.clone(),
            start.activity.subscribe(),
            stopped.map(drop),
        ));
        let (member, arriving, mut obsolete) =
            Member::join(&start, bootstrap, cluster_port, redis, &mut tasks).await?;
        (start.keys).follow(member.group.state_source(), member.cipher.clone());
        clients.spawn(
            &mut tasks,
            receive(
                member.hub.clone(),
                member.takeover.clone(),
                member.bus.clone(),
                arriving,
            ),
        );
        clients.spawn(&mut tasks, member.acme.clone().run().map(Ok));
        (start.background).spawn(&mut tasks, member.history.clone().run().map(Ok));
        let media = Media::start(&start, &member, ports.media, &clients)?;
        drop(stop_early_admin);
        let admin_port = admission.grpc("admin", ports.admin);
        let stop_admin_port =
            api::serve_admin((&start, &member, &media.shards), admin_port, &mut tasks)?;
        let region = tokio::select! {
            region = Region::start(&start, &member, media, &mut tasks) => region?,
            error = &mut obsolete => return Err(error),
        };
        tasks.spawn(obsolete.map(Err));
        start.set_activity("it catches up with the other regions");
        region
            .follow_other_regions(&start, &clients, &mut tasks)
            .await;
        region.start_webhooks(&start, &clients, &mut tasks).await;
        workers::reseal(&member.group, &member.cipher).await?;
        let runner = Runner {
            bus: member.bus.clone(),
            config: region.sessions.config.clone(),
            open: region.open.clone(),
        };

        workers::start(
            &runner,
            (&start.config, admission.for_workers(&start.config)?),
            &clients,
            &mut tasks,
        );
        tokio::select! {
            biased;
            Some(ended) = tasks.join_next() => return Err(task_error(Some(ended))),
            () = member.bus.await_earlier_servers() => {}
        }
        let catalog = DurableCatalog::new(
            &start.config,
            start.has_temporary_state,
            &runner,
            &member.keyring,
        );
        catalog.restore().await?;
        start.late.catalog.get_or_init(|| catalog.clone());
        clients.spawn(&mut tasks, catalog.clone().run());
        let stores = AddressPolicy::new(
            start.config.services.webhooks.for_rooms(),
            &start.addresses.candidates,
        );
        let recordings = Recordings::new(
            runner.clone(),
            &region.sessions.shards,
            stores,
            start.metrics.clone(),
            member.drain.recordings.clone(),
            &start.config.data_dir,
        );
        clients.spawn(&mut tasks, recordings.clone().run());
        let api = Api {
            runner: &runner,
            catalog: &catalog,
            drain: &member.drain,
            history: &member.history,
            start: &start,
            region: &region,
            admission: &admission,
            paths: &member.paths,
            forwarding: &member.forwarding,
        };
        let (stop_client_ports, stop) = watch::channel(());
        start.is_starting.store(false, Ordering::Relaxed);
        early_http.abort_all();
        let http_addresses =
            api.serve_clients(ports.clients, (&routes, &stop), &clients, &mut tasks);

        let Start {
            config,
            addresses,
            keys,
            background,
            ..
        } = start;
        let shards = region.sessions.shards.handles();
        info!(
                   node = %id,
                   version = env!("CARGO_PKG_VERSION"),
                   url = addresses.client_url,
                   cluster = addresses.cluster,
                   admin = addresses.admin,
                   media_addresses = ?addresses.candidates,
                   udp_port = shards[0].address.port(),
        shards = shards.len(),
                   tcp_port = addresses.ice_tcp_port,
                   relay_ip = %addresses.relay_ip,
                   "node is up"
               );
        Ok(Self {
            config,
            id,
            boot,
            open: region.open,
            group: member.group,
            mesh: member.mesh,
            hub: member.hub,
            forwarding: member.forwarding,
            shards: region.sessions.shards.clone(),
            tasks,
            recordings,
            _clients: clients,
            history: member.history,
            _background: background,
            _temporary_state: temporary_state,
            keys,
            candidates: addresses.candidates,
            stop_client_ports,
            stop_cluster_port: Some(member.stop_cluster_port),
            stop_admin_port: Some(stop_admin_port),
            http_addresses,
        })
    }

    /// Applies the API keys and the log level of a configuration that was read again.
    fn reload(&self, config: &Config) -> anyhow::Result<()> {
        ensure!(!config.keys.is_empty(), "it has no API key");
        config.check_public(&self.candidates)?;
        // A single node starts with an unusable level. A new one is a mistake in the edit.
        if let Some(level) = config
            .ignored
            .iter()
            .find(|one| one.path == "logging.level" && !self.config.ignored.contains(one))
        {
            bail!("{}", level.because);
        }
        telemetry::logs::set_log_level(&config.log_level)?;
        self.keys.replace(config.key_pairs());
        info!(keys = ?self.keys, level = config.log_level, "reloaded the API keys and the log level; other settings need a restart");
        Ok(())
    }

    /// The region's Raft group.
    #[must_use]
    pub fn group(&self) -> &Group {
        &self.group
    }

    /// Waits until one of the node's tasks ends, which is always an error.
    pub async fn failed(&mut self) -> anyhow::Error {
        task_error(self.tasks.join_next().await)
    }
}

fn task_error(ended: Option<Result<anyhow::Result<()>, tokio::task::JoinError>>) -> anyhow::Error {
    match ended {
        Some(Ok(Ok(()))) => anyhow!("a node task ended unexpectedly"),
        Some(Ok(Err(error))) => error,
        Some(Err(error)) => anyhow!("a node task panicked: {error}"),
        None => anyhow!("the node has no tasks"),
    }
}

/// Fails with a problem that LiveKit starts with. A single node only warns.
fn refuse_in_cluster(config: &Config, problem: String) -> anyhow::Result<()> {
    ensure!(config.is_single, problem);
    warn!("{problem}");
    Ok(())
}

/// Builds the fatal error for a stopped Raft group. One possible cause is a log entry in a newer
/// format.
fn halted(reason: &str) -> anyhow::Error {
    anyhow!("the Raft group has stopped on this node: {reason}")
}

/// The pool of connections to other nodes.
///
/// # Errors
/// Certificate files cannot be read.
pub fn channels(config: &Config, secrets: &Secrets) -> anyhow::Result<Channels> {
    let tls = match &config.cluster_tls {
        None => secrets.tls(),
        Some(files) => {
            flotilla_config::files::identity(&files.cert_file, &files.key_file)
                .context("cluster.tls")?;
            let read = |path| flotilla_config::files::pem(path).context("cluster.tls");
            let authority = files
                .ca_file
                .as_deref()
                .context("cluster.tls.ca_file is needed")?;
            Tls {
                authority: read(authority)?,
                certificate: read(&files.cert_file)?,
                key: read(&files.key_file)?,
                name: files.domain.clone(),
            }
        }
    };
    let channels = Channels::new(tls);
    let remedy = "cluster.tls: cert_file, key_file and ca_file must be PEM files, and the key must match the certificate";
    channels.server().context(remedy)?;
    Ok(channels)
}

fn group_config(config: &Config, address: &str, data: &DataDir) -> GroupConfig {
    let cluster = &config.cluster;
    GroupConfig {
        id: GroupId::Region(config.region.as_str().into()),
        heartbeat: cluster.heartbeat,
        election: (cluster.election_timeout_min, cluster.election_timeout_max),
        clock_skew_max: cluster.clock_skew_max,
        ..GroupConfig::new(NodeId(config.node_id), address, data.raft())
    }
}

async fn start_group(
    config: &Config,
    address: &str,
    data: &DataDir,
    channels: &Channels,
) -> anyhow::Result<Group> {
    data.check_region(&config.region)?;
    let settings = group_config(config, address, data);
    std::fs::create_dir_all(data.raft())
        .with_context(|| format!("cannot create {}", data.raft().display()))?;
    Group::start(settings, channels.clone())
        .await
        .with_context(|| format!("the data directory {}", config.data_dir.display()))
}

async fn receive(
    hub: Hub,
    takeover: Arc<Takeover>,
    bus: Bus,
    mut arriving: mpsc::Receiver<crate::mesh::Inbound>,
) -> anyhow::Result<()> {
    let receive = async {
        while let Some(inbound) = arriving.recv().await {
            match inbound.body {
                Body::Checkpoint(checkpoint) => {
                    takeover.handle_checkpoint(inbound.from, checkpoint)
                }
                Body::CheckpointAck(ack) => takeover.handle_ack(inbound.from, ack),
                Body::Publication(publication) => _ = bus.deliver(&publication),
                _ => hub.receive(inbound),
            }
        }
    };
    tokio::join!(receive, hub.run_timers());
    Ok(())
}

/// Implements `cluster init`: bootstraps a cluster in the data directory, and returns the cluster's
/// id.
///
/// # Errors
/// Fails if the directory is in use, or already belongs to a cluster.
pub async fn bootstrap_cluster(config: &Config) -> anyhow::Result<String> {
    let secrets = Secrets::of(config)?;
    let channels = channels(config, &secrets)?;
    let address = offline_address(config).await?;
    for (seed, reply) in discovery::ask_seeds(config, &channels, &config.seeds).await? {
        ensure!(
            !reply.is_some_and(|one| one.has_cluster),
            "seed {seed} is in a cluster already: run `flotilla start`, and this node joins it"
        );
    }
    let mut data = DataDir::open(&config.data_dir, &config.cluster.name, config.node_id)?;
    let group = start_group(config, &address, &data, &channels).await?;
    let bootstrapped = group.bootstrap().await;
    if bootstrapped.is_ok() && data.certificate()?.is_none() {
        data.set_certificate(&Certificate::generate()?.to_pem()?)?;
    }
    let id = group.cluster_id().unwrap_or_default();
    group.shutdown().await;
    bootstrapped?;
    data.set_region(&config.region)?;
    Ok(id)
}

/// `cluster join`: enrolls this node and stores the certificate and seeds. A region's first node
/// bootstraps the region. Returns the cluster's id, and whether a region was bootstrapped.
///
/// # Errors
/// No seed responds, or the cluster refuses the node.
pub async fn join_cluster(config: &Config, seeds: Vec<String>) -> anyhow::Result<(String, bool)> {
    let secrets = Secrets::of(config)?;
    let channels = channels(config, &secrets)?;
    let address = offline_address(config).await?;
    let mut data = DataDir::open(&config.data_dir, &config.cluster.name, config.node_id)?;
    let request = enroll_request(config, &address);
    let enroll =
        async |seeds: &[String]| Ok(enroll::enroll(&channels, &secrets, seeds, &request).await?);
    let (enrolled, _) = enroll_with_retry(&seeds, JOIN_COMMAND_TIMEOUT, enroll).await?;
    let group = start_group(config, &address, &data, &channels).await?;
    let bootstrapped = async {
        let own = group.cluster_id().filter(|own| *own != enrolled.cluster_id);
        if let Some(own) = own {
            bail!("this data directory belongs to another cluster ({own}): use an empty cluster.data_dir");
        }
        let seeds = seeds_in_region(config, &enrolled, seeds);
        data.set_certificate(&pem(&enrolled)?)?;
        if let Some(seeds) = seeds {
            data.set_seeds(seeds)?;
            return Ok(false);
        }
        if group.is_initialized() {
            bail!("this data directory has a log of region `{}` already: start the node, or use an empty cluster.data_dir", config.region);
        }
        let request = BootstrapRequest { cluster_id: enrolled.cluster_id.clone(), region: config.region.clone(), node: config.node_id, address };
        let reply = regions::client(&channels, &enrolled.seed, Lane::Mesh)?.bootstrap(request).await;
        let reply = reply.map_err(|status| anyhow!("{}: {}", enrolled.seed, status.message()))?;
        data.set_introduction(&reply.get_ref().entry)?;
        group.bootstrap_in(enrolled.cluster_id.clone()).await?;
        Ok(true)
    }
    .await;
    group.shutdown().await;
    let bootstrapped = bootstrapped?;
    data.set_region(&config.region)?;
    Ok((enrolled.cluster_id, bootstrapped))
}

/// Derives the node's inter-node address from the configuration, without starting the node.
async fn offline_address(config: &Config) -> anyhow::Result<String> {
    if let Some(address) = &config.cluster_advertise {
        return Ok(address.clone());
    }
    let bind = config.cluster_bind;
    let ip = if bind.ip().is_unspecified() {
        let given = if config.addresses.external_ip.is_none() {
            config.node_ips.first()
        } else {
            None
        };
        let own = addresses::host_addresses(config)?;
        let offered = given.or(own.first());
        let offered = offered.context("this host has no usable address: set cluster.advertise")?;
        addresses::cluster_ip(config, *offered).await
    } else {
        bind.ip()
    };
    Ok(SocketAddr::new(ip, bind.port()).to_string())
}

/// Makes the checks of a start that need neither the node's ports nor its data directory.
///
/// # Errors
/// Returns the error with which the node would refuse to start.
pub async fn check(config: &Config) -> anyhow::Result<()> {
    telemetry::logs::env_filter(&config.log_level)?;
    let certificates = Certificates::read(&config.connectivity.certificates)?;
    client_ports::check_turn_domain(config, &certificates)?;
    admin::check(config.admin_bind, api::admin_access(config)?)?;
    channels(config, &Secrets::of(config)?)?;
    ports::check_distinct(config)?;
    Redis::of(config, false)?;
    History::check(&config.history)?;
    Acme::check(config.connectivity.acme.as_ref())?;
    let mut public = Vec::from_iter(external_ip::discover(config).await?);
    public.extend(&config.node_ips);
    if public.is_empty() || config.addresses.external_ip.is_some() {
        let own = addresses::host_addresses(config)?.into_iter();
        let is_bound = |ip: &IpAddr| {
            config
                .media_ips
                .iter()
                .any(|one| one.is_unspecified() || one == ip)
        };
        public.extend(own.filter(is_bound));
    }
    Ok(config.check_public(&public)?)
}

/// Runs a node until SIGTERM, SIGINT or a failure. On SIGHUP or a change of `key_file`, `reload` reads the configuration again.
///
/// # Errors
/// Returns the startup error, or the error of the failed task.
pub async fn run(
    config: Config,
    bootstrap: BootstrapMode,
    reload: impl Fn() -> anyhow::Result<Config>,
) -> anyhow::Result<()> {
    let mut quit = signal(SignalKind::quit())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let (keys_changed, mut new_keys) = watch::channel(());
    if let Some(path) = config.key_file.clone() {
        tokio::spawn(host::watch_keys(path, keys_changed));
    }
    let mut node = tokio::select! {
        node = Node::start(config, bootstrap) => node?,
        _ = terminate.recv() => return Ok(()),
        _ = tokio::signal::ctrl_c() => return Ok(()),
    };
    host::notify("READY=1\nSTATUS=started");
    let failure = loop {
        tokio::select! {
            _ = terminate.recv() => break None,
            _ = quit.recv() => break None,
            _ = tokio::signal::ctrl_c() => break None,
            failure = node.failed() => break Some(failure),
            _ = hangup.recv() => {}
            Ok(()) = new_keys.changed() => {}
        }
        if let Err(error) = reload().and_then(|config| node.reload(&config)) {
            warn!(
                error = format!("{error:#}"),
                "the configuration was not reloaded; correct it and send SIGHUP again"
            );
        }
    };
    let restarts = failure.as_ref().is_some_and(anyhow::Error::is::<Restart>);
    if let Some(failure) = failure.as_ref()
        && !restarts
    {
        error!(%failure, "this node has failed and exits; start it again");
    }
    // If Raft has failed, the node cannot drain or learn of takeovers, so exit at once. Other nodes
    // detect the exit within milliseconds and take its clients over.
    if restarts || failure.is_some() && node.group.status().fault.is_some() {
        // Skip the destructors: all acknowledged Raft entries are already on disk.
        let _ = ManuallyDrop::new(node);
        return failure.map_or(Ok(()), Err);
    }
    // A signal can interrupt the shutdown. `ManuallyDrop` then keeps the node from being dropped
    // while the client runtime's threads still run.
    let mut stop = ManuallyDrop::new(Box::pin(node.stop()));
    tokio::select! {
        () = stop.as_mut() => {}
        _ = terminate.recv() => warn!("a second signal stops this node without a drain"),
        _ = tokio::signal::ctrl_c() => warn!("a second signal stops this node without a drain"),
    }
    failure.map_or(Ok(()), Err)
}
