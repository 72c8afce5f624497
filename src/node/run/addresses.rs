//! Derives the node's advertised addresses from the configuration, the bound ports and the host's
//! interfaces.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::Context as _;
use flotilla_config::Config;

use super::Ports;
use super::ports::covers;

/// The addresses that a node advertises to clients, other nodes and operators.
#[derive(Clone, Debug)]
pub(super) struct Addresses {
    pub(super) cluster: String,
    pub(super) admin: String,
    pub(super) client_url: String,
    pub(super) region_url: String,
    pub(super) relay_ip: IpAddr,
    pub(super) candidates: Vec<IpAddr>,
    /// The ICE candidate addresses that are not floating IPs.
    pub(super) fixed: Vec<IpAddr>,
    pub(super) ice_tcp_port: Option<u16>,
    /// A media address that clients can use as a STUN server.
    pub(super) stun: Option<SocketAddr>,
}

impl Addresses {
    pub(super) fn of(config: &Config, ports: &Ports) -> anyhow::Result<Self> {
        let own = flotilla_net::interfaces::addresses();
        let bound = &config.media_ips;
        let mut candidates = config.node_ips.clone();
        if candidates.is_empty() {
            candidates.extend(bound.iter().filter(|ip| !ip.is_unspecified()));
            candidates.extend(
                own.iter()
                    .filter(|ip| bound.iter().any(|bound| covers(*bound, **ip))),
            );
        }
        let loopback = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let reaches_loopback = bound
            .iter()
            .any(|ip| ip.is_unspecified() || *ip == loopback);
        if (config.loopback_candidate || candidates.is_empty())
            && reaches_loopback
            && !candidates.contains(&loopback)
        {
            candidates.push(loopback);
        }
        let is_own = |address: &&IpAddr| {
            let floating = config.floating.as_ref();
            floating.is_none_or(|floating| floating.address != **address)
        };
        let fixed: Vec<_> = candidates.iter().filter(is_own).copied().collect();
        let best = *fixed
            .first()
            .context("this host has no usable address: set rtc.node_ip")?;
        let cluster_bind = ports.cluster.local_addr()?;
        let cluster_ip = if cluster_bind.ip().is_unspecified() {
            best
        } else {
            cluster_bind.ip()
        };
        let (http_bind, ..) = ports.clients.tcp[0];
        let http_ip = if http_bind.ip().is_unspecified() {
            best
        } else {
            http_bind.ip()
        };
        if let Some(floating) = &config.floating {
            candidates.retain(|candidate| *candidate != floating.address);
            // List the floating IP first, so that clients prefer it: it survives a failover.
            // Traffic between nodes must not use it.
            candidates.insert(0, floating.address);
        }
        let client_url = config
            .client_url
            .clone()
            .unwrap_or_else(|| format!("http://{}", SocketAddr::new(http_ip, http_bind.port())));
        let region_url = config.regions.url.clone();
        Ok(Self {
            cluster: config
                .cluster_advertise
                .clone()
                .unwrap_or_else(|| SocketAddr::new(cluster_ip, cluster_bind.port()).to_string()),
            admin: match &config.admin_advertise {
                Some(address) => address.clone(),
                None => ports.admin.local_addr()?.to_string(),
            },
            region_url: region_url.unwrap_or_else(|| client_url.replacen("http", "ws", 1)),
            client_url,
            relay_ip: config.relay_ip.unwrap_or(best),
            candidates,
            fixed,
            ice_tcp_port: ports.clients.ice,
            stun: ports
                .media
                .first()
                .map(|(socket, _)| socket.local_address())
                .transpose()?
                .map(|bound| SocketAddr::new(best, bound.port())),
        })
    }
}
