//! Serves the admin port, and as the last startup step the client ports.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context as _;
use flotilla_config::{Config, TurnConfig};
use flotilla_net::memory::Budget;
use flotilla_net::tcp::Port;
use tokio::sync::{oneshot, watch};
use tracing::warn;

use super::client_ports::ClientPorts;
use super::starting::LateRoutes;
use super::{Admission, ClientRuntime, Member, Region, Start, Tasks};
use crate::api;
use crate::api::admin::{self, AdminAccess, AdminContext, AdminTls, TokenFile};
use crate::api::listeners::{Acceptor, turn_udp};
use crate::bus::{DurableCatalog, Runner};
use crate::control::drain::Progress;
use crate::data_dir::{ADMIN_TOKEN, DataDir};
use crate::inbox::connection::ConnectionIds;
use crate::shard::Shards;
use crate::shard::paths::PathService;
use crate::shard::turn::{TurnServer, TurnSettings};

/// The components behind the client ports.
pub(super) struct Api<'a> {
    pub(super) start: &'a Start,
    pub(super) region: &'a Region,
    pub(super) runner: &'a Runner,
    pub(super) catalog: &'a DurableCatalog,
    pub(super) drain: &'a Progress,
    pub(super) history: &'a crate::history::History,
    pub(super) admission: &'a Admission,
    pub(super) paths: &'a PathService,
    pub(super) forwarding: &'a api::Forwarding,
}

impl Api<'_> {
    /// Serves the client ports until `stop` changes. Returns the listen addresses for plaintext HTTP.
    pub(super) fn serve_clients(
        &self,
        ports: ClientPorts,
        (early, stop): (&LateRoutes, &watch::Receiver<()>),
        clients: &ClientRuntime,
        tasks: &mut Tasks,
    ) -> Vec<SocketAddr> {
        let Start {
            config, metrics, ..
        } = self.start;
        let sessions = &self.region.sessions;
        let admission = self.admission;
        let shared = Arc::new(api::Shared {
            config: config.clone(),
            node: self.start.id,
            sessions: sessions.clone(),
            runner: self.runner.clone(),
            catalog: self.catalog.clone(),
            drain: self.drain.clone(),
            history: self.history.clone(),
            group: sessions.group.clone(),
            mesh: sessions.hub.mesh().clone(),
            forwarding: self.forwarding.clone(),
            takeovers: sessions.takeover.history.clone(),
            region_url: self.start.addresses.region_url.clone(),
            joins: api::RequestLimit::for_joins(config.limit.joins_per_second),
            unknown_keys: api::RequestLimit::for_unknown("stream keys"),
            unknown_sessions: api::RequestLimit::for_unknown("sessions"),
            connections: ConnectionIds::default(),
            bodies: api::Bodies::new(config, admission.memory.clone(), metrics.clone()),
            unread_memory: Budget::new(config.limit.max_unread_memory),
            metrics: metrics.clone(),
            open: self.region.open.clone(),
            confirmation: Default::default(),
        });
        let router = api::router(shared);
        early.set(router.clone());
        sessions.runtime.get_or_init(|| clients.handle().clone());
        self.forwarding
            .serve(router.clone(), clients.handle().clone());
        let acceptor = Arc::new(Acceptor {
            router,
            shards: sessions.shards.handles().to_vec(),
            turn: config
                .connectivity
                .turn
                .as_ref()
                .map(|turn| self.start_turn(turn, tasks)),
            certificates: ports.certificates.clone(),
            request_timeout: config.limit.request_timeout,
            next_id: Default::default(),
            metrics: metrics.clone(),
        });
        if !config.connectivity.certificates.is_empty() {
            clients.spawn(tasks, ports.certificates.reload());
        }
        if let Some(turn) = &acceptor.turn {
            for socket in ports.turn_udp {
                clients.spawn(
                    tasks,
                    turn_udp::serve(socket, acceptor.clone(), turn.clone()),
                );
            }
        }
        let mut addresses = Vec::new();
        for (address, listener, services) in ports.tcp {
            addresses.extend(services.plain.http.then_some(address));
            let serving = acceptor
                .clone()
                .serve(admission.for_clients(listener), services);
            let mut stop = stop.clone();
            clients.spawn(tasks, async move {
                tokio::select! {
                    never = serving => match never {},
                    _ = stop.changed() => {}
                }
                std::future::pending().await
            });
        }
        addresses
    }

    fn start_turn(&self, config: &TurnConfig, tasks: &mut Tasks) -> Arc<TurnServer> {
        let sessions = &self.region.sessions;
        let own = self.start.addresses.candidates.clone();
        if !own.iter().any(|ip| config.permits(*ip)) {
            warn!(addresses = ?own, "TURN may reach no address of this node; see turn.allow_restricted_peer_cidrs");
        }
        let (addresses, peers) = watch::channel(Default::default());
        tasks.spawn(
            self.paths
                .clone()
                .follow(sessions.group.clone(), config.clone(), addresses),
        );
        TurnServer::new(TurnSettings {
            keys: sessions.config.keys.clone(),
            cipher: sessions.config.cipher.clone(),
            own,
            peers,
            per_participant: config.per_participant(),
            permissions_max: config.per_allocation_permission_limit,
            open: self.region.open.clone(),
            limiter: self.admission.limiter.clone(),
            metrics: self.start.metrics.clone(),
        })
    }
}

/// Starts serving the admin port. To stop it, send on the returned channel or drop the channel.
pub(super) fn serve_admin(
    (start, member, shards): (&Start, &Member, &Arc<Shards>),
    port: Port,
    tasks: &mut Tasks,
) -> anyhow::Result<oneshot::Sender<()>> {
    let context = AdminContext {
        backup_regions: start.config.regions.backups.clone(),
        revokes_on_removal: start.config.services.revoke_tokens_on_removal
            || start.config.services.has_token_revocation,
        user_data_recording: start.config.services.agents.enable_user_data_recording,
        acme: Some(member.acme.clone()),
        backup_problem: Arc::default(),
        may_unmute: start.config.cluster.room.enable_remote_unmute,
        node: start.id,
        group: member.group.clone(),
        mesh: member.mesh.clone(),
        hub: member.hub.clone(),
        audience: member.audience.clone(),
        stats: member.stats.clone(),
        history: member.history.clone(),
        media: media_stats(shards),
        takeovers: member.takeover.history.clone(),
        is_starting: start.is_starting.clone(),
        relay_health: shards.relay_health().clone(),
        cipher: member.cipher.clone(),
        keyring: member.keyring.clone(),
        keys: start.keys.clone(),
        late: start.late.clone(),
        drain: member.drain.clone(),
        refused: start.metrics.services.admin_refused.clone(),
        backup_source: crate::backup::Source {
            cluster_name: start.config.cluster.name.clone(),
            region: start.config.region.clone(),
            certificate: member.certificate_pem.clone(),
            usage: None,
        },
    };
    if let Some(config) = start.config.backup.clone() {
        let schedule = admin::Schedule {
            context: context.clone(),
            objects: member
                .objects
                .clone()
                .take_if(|_| config.directory.is_none()),
            config,
            metrics: start.metrics.clone(),
        };
        (start.background).spawn(tasks, async move {
            schedule.run().await;
            Ok(())
        });
    }
    member
        .admin_routes
        .set(admin::routes_for_peers(context.clone()));
    let access = start.admin_access.clone();
    let (stop, stopped) = oneshot::channel::<()>();
    tasks.spawn(async move {
        let stopped = async {
            let _ = stopped.await;
        };
        admin::serve(port, context, access, stopped).await?;
        std::future::pending().await
    });
    Ok(stop)
}

/// Returns the callback through which the admin service collects media engine statistics.
fn media_stats(shards: &Arc<Shards>) -> admin::MediaStats {
    let shards = shards.clone();
    Arc::new(move || {
        let shards = shards.clone();
        Box::pin(async move {
            let mut all = Vec::new();
            for shard in shards.handles() {
                all.extend(shard.inspect().await.map(|view| view.stats.router));
            }
            all
        })
    })
}

pub(super) fn admin_access(config: &Config) -> anyhow::Result<AdminAccess> {
    let tls = match &config.admin_tls {
        None => None,
        Some(files) => {
            flotilla_config::files::identity(&files.cert_file, &files.key_file)
                .context("admin.tls")?;
            let read = |path| flotilla_config::files::pem(path).context("admin.tls");
            Some(AdminTls {
                certificate: read(&files.cert_file)?,
                key: read(&files.key_file)?,
                client_authority: files.ca_file.as_deref().map(read).transpose()?,
            })
        }
    };
    Ok(AdminAccess {
        token: config.admin_token.as_ref().map(|token| token.0.clone()),
        token_file: None,
        tls,
    })
}

/// Like [`admin_access`], with a generated token where every local user could call the port at `address` otherwise.
pub(super) fn admin_access_with_token(
    config: &Config,
    address: std::net::SocketAddr,
) -> anyhow::Result<AdminAccess> {
    let mut access = admin_access(config)?;
    if !access.authenticates() && !config.development && !config.demo {
        let data = DataDir::open(&config.data_dir, &config.cluster.name, config.node_id)?;
        let token = data.admin_token()?;
        let path = std::path::absolute(config.data_dir.join(ADMIN_TOKEN))?;
        access.token_file = Some(TokenFile { path, address });
        access.token = Some(token);
    }
    Ok(access)
}
