//! Binds the node's ports, and applies the connection limits of [`flotilla_net::tcp`].

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::Router;
use flotilla_config::{BusConfig, Config, Connectivity, NodeLimits, TurnConfig};
use flotilla_media::path::FIXED;
use flotilla_net::memory::Budget;
use flotilla_net::tcp::limiter::{ConnectionLimiter, ConnectionLimits};
use flotilla_net::tcp::{Port, PortMetrics, PortQuotas, raise_fd_limit};
use flotilla_net::udp::SharedPort;
use tokio::net::TcpListener;
use tracing::info;

use super::client_ports::ClientPorts;
use crate::api;
use crate::telemetry::Metrics;

/// All of the node's ports, bound but not yet served.
pub(super) struct Ports {
    pub(super) clients: ClientPorts,
    pub(super) metrics: Option<TcpListener>,
    pub(super) cluster: TcpListener,
    pub(super) admin: TcpListener,
    pub(super) media: SharedPort,
}

impl Ports {
    pub(super) fn open(config: &Config) -> anyhow::Result<Self> {
        let tcp = |key: &str, address: SocketAddr| {
            api::listen(address, false).map_err(|error| cannot_open("TCP", key, address, &error))
        };
        check_distinct(config)?;
        let clients = ClientPorts::open(config)?;
        // Until the node has started, the port must refuse workers, so that they try another node.
        drop(open_bus(config)?);
        let media = open_media(config)?;
        let metrics = match config.prometheus_port {
            Some(port) => {
                let address = api::addresses(&config.bind_addresses, port)[0];
                Some(tcp("prometheus.port", address)?)
            }
            None => None,
        };
        Ok(Self {
            clients,
            metrics,
            cluster: tcp("cluster.bind", config.cluster_bind)?,
            admin: tcp("admin.bind", config.admin_bind)?,
            media,
        })
    }
}

fn open_media(config: &Config) -> anyhow::Result<SharedPort> {
    let further = secondary_addresses(&config.media_ips);
    let mut address = SocketAddr::new(config.media_ips[0], config.udp_port);
    let last = config.addresses.udp_range.map_or(0, |(_, last)| last);

    loop {
        match SharedPort::bind(address, &further, config.shards.into()) {
            // The OS also takes ports for outgoing sockets from LiveKit's usual range.
            Err(error) if address.port() < last && error.kind() == io::ErrorKind::AddrInUse => {
                address.set_port(address.port() + 1)
            }
            bound => {
                return bound.map_err(|error| cannot_open("UDP", "rtc.udp_port", address, &error));
            }
        }
    }
}

fn open_bus(config: &Config) -> anyhow::Result<Option<TcpListener>> {
    let open = |address| {
        api::listen(address, false)
            .map_err(|error| cannot_open("TCP", "worker_bus.bind", address, &error))
    };
    config
        .bus
        .as_ref()
        .and_then(BusConfig::bind)
        .map(open)
        .transpose()
}

/// Checks that the HTTP, metrics, cluster, admin and bus ports differ.
pub(super) fn check_distinct(config: &Config) -> anyhow::Result<()> {
    let web = |port| api::addresses(&config.bind_addresses, port)[0];
    let all = [
        ("port", web(config.port)),
        ("prometheus.port", web(config.prometheus_port.unwrap_or(0))),
        ("cluster.bind", config.cluster_bind),
        ("admin.bind", config.admin_bind),
        (
            "worker_bus.bind",
            config
                .bus
                .as_ref()
                .and_then(BusConfig::bind)
                .unwrap_or_else(|| web(0)),
        ),
    ];
    for (at, (key, one)) in all
        .iter()
        .enumerate()
        .filter(|(_, (_, one))| one.port() != 0)
    {
        for (other_key, other) in &all[..at] {
            let ip = one.ip();
            let other_ip = other.ip();
            let overlaps = ip == other_ip || covers(ip, other_ip) || covers(other_ip, ip);
            anyhow::ensure!(
                one.port() != other.port() || !overlaps,
                "`{other_key}` and `{key}` both use TCP port {}: change one of them",
                one.port()
            );
        }
    }
    Ok(())
}

/// Returns the addresses that need an additional UDP socket.
///
/// These are all bind addresses after the first. If a wildcard covers several host addresses of one
/// family, each of those also needs a socket. Otherwise replies could have the wrong source
/// address.
pub(super) fn secondary_addresses(bind: &[IpAddr]) -> Vec<IpAddr> {
    let own = flotilla_net::interfaces::addresses();
    let is_ambiguous = |ip: &&IpAddr| {
        bind.iter().any(|bound| covers(*bound, **ip))
            && own.iter().any(|other| other != *ip && other.is_ipv6() == ip.is_ipv6())
            // Skip addresses that cannot be bound, such as an IPv6 address still in duplicate
            // address detection.
            && std::net::UdpSocket::bind((**ip, 0)).is_ok()
    };
    bind[1..]
        .iter()
        .chain(own.iter().filter(is_ambiguous))
        .copied()
        .take(FIXED.len())
        .collect()
}

/// Whether `bound` is a wildcard address that includes `ip`.
pub(super) const fn covers(bound: IpAddr, ip: IpAddr) -> bool {
    bound.is_unspecified() && (bound.is_ipv6() || ip.is_ipv4())
}

/// Explains why the port of configuration key `key` cannot be opened.
pub(super) fn cannot_open(
    kind: &str,
    key: &str,
    address: SocketAddr,
    error: &io::Error,
) -> anyhow::Error {
    let remedy = match error.kind() {
        io::ErrorKind::AddrInUse => format!("is another process using it? Stop that one, or set `{key}` to a free port"),
        io::ErrorKind::PermissionDenied => format!("ports below 1024 need CAP_NET_BIND_SERVICE. Grant it, or set `{key}` to a higher port"),
        io::ErrorKind::AddrNotAvailable => "this host does not have that address. Correct the bind address; behind NAT, set rtc.node_ip instead".to_owned(),
        _ => format!("check `{key}`"),
    };
    anyhow::anyhow!("{kind} port {address} cannot be opened ({error}): {remedy}")
}

/// Connection and memory limits of the TCP ports.
pub(super) struct Admission {
    /// Memory budget for requests being received.
    pub(super) memory: Budget,
    limits: NodeLimits,
    quotas: PortQuotas,
    /// Maximum number of connections to the embedded bus.
    workers_max: usize,
    /// The connection limiter shared by all client ports.
    pub(super) limiter: ConnectionLimiter,
    metrics: Arc<PortMetrics>,
}

impl Admission {
    /// Raises the file descriptor limit and divides it among the ports.
    pub(super) fn new(config: &Config, metrics: &Arc<Metrics>) -> Self {
        let limits = config.limit.clone();
        let Connectivity { proxies, turn, .. } = &config.connectivity;
        let turn_proxies = turn.as_ref().map_or(&[][..], TurnConfig::proxies);
        let descriptors = raise_fd_limit();
        let workers_max = config
            .bus
            .as_ref()
            .and_then(BusConfig::bind)
            .map_or(0, |_| descriptors / 8);
        let quotas = PortQuotas::of(descriptors - workers_max, limits.max_connections);
        info!(
            http = quotas.http,
            cluster = quotas.cluster,
            admin = quotas.admin,
            metrics = quotas.metrics,
            "TCP connection limits"
        );
        Self {
            memory: Budget::new(limits.max_request_memory),
            limiter: ConnectionLimiter::new(ConnectionLimits {
                connections: quotas.http,
                per_address: limits.max_connections_per_address,
                proxies: [&limits.proxy_addresses[..], proxies, turn_proxies].concat(),
            }),
            limits,
            quotas,
            workers_max,
            metrics: metrics.for_ports(),
        }
    }

    pub(super) fn grpc(&self, name: &'static str, listener: TcpListener) -> Port {
        let connections = match name {
            "cluster" => self.quotas.cluster,
            _ => self.quotas.admin,
        };
        Port::grpc(
            listener,
            name,
            connections,
            self.limits.timeouts(),
            self.metrics.clone(),
        )
    }

    /// Opens the port of the embedded bus, if the node has one.
    pub(super) fn for_workers(&self, config: &Config) -> anyhow::Result<Option<Port>> {
        let port = |listener| {
            Port::grpc(
                listener,
                "worker_bus",
                self.workers_max,
                self.limits.timeouts(),
                self.metrics.clone(),
            )
        };
        Ok(open_bus(config)?.map(|listener| port(listener).without_idle_timeout()))
    }

    pub(super) fn for_clients(&self, listener: TcpListener) -> Port {
        self.http(listener, "http", self.limiter.clone())
    }

    pub(super) fn serve_metrics(
        &self,
        listener: TcpListener,
        router: Router,
    ) -> impl Future<Output = anyhow::Result<()>> + use<> {
        let limiter = ConnectionLimiter::new(ConnectionLimits {
            connections: self.quotas.metrics,
            per_address: self.quotas.metrics.div_ceil(2),
            proxies: Vec::new(),
        });
        let port = self.http(listener, "metrics", limiter);
        let headers_max = self.limits.request_timeout;
        async move { match api::serve(port, router, headers_max).await {} }
    }

    fn http(&self, listener: TcpListener, name: &'static str, limiter: ConnectionLimiter) -> Port {
        let memory = self.memory.clone();
        let metrics = self.metrics.clone();
        Port::http(
            listener,
            name,
            limiter,
            memory,
            self.limits.timeouts(),
            metrics,
        )
    }
}
