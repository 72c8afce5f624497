//! Derives the node's advertised addresses from the configuration, the bound ports and the host's
//! interfaces.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::Context as _;
use flotilla_config::Config;
use flotilla_config::access::is_local;
use flotilla_net::interfaces::{addresses, addresses_where, is_assigned};

use super::Ports;
use super::discovery::{resolve, resolve_seeds};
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

    pub(super) ice_tcp_port: Option<u16>,
    /// A media address that clients can use as a STUN server.
    pub(super) stun: Option<SocketAddr>,
}

impl Addresses {
    /// `external` is the public address that a STUN server has reported.
    pub(super) async fn of(
        config: &Config,
        ports: &Ports,
        external: Option<IpAddr>,
    ) -> anyhow::Result<Self> {
        let bound = &config.media_ips;
        let mut candidates = if external.is_some() {
            Vec::new()
        } else {
            config.node_ips.clone()
        };
        if candidates.is_empty() {
            let own = host_addresses(config)?;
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
        // Other nodes use this address by default, because they may not reach a discovered one.
        let internal = *candidates
            .first()
            .context("this host has no usable address: set rtc.node_ip")?;
        if let Some((external, settings)) = external.zip(config.addresses.external_ip.as_ref()) {
            let is_replaced =
                |ip: &IpAddr| is_local(*ip) && !ip.is_loopback() && !settings.advertises_internal;
            candidates.retain(|ip| *ip != external && !is_replaced(ip));
            candidates.insert(0, external);
        }

        let best = external.unwrap_or(internal);
        let cluster_bind = ports.cluster.local_addr()?;
        let cluster_ip = if cluster_bind.ip().is_unspecified() {
            cluster_ip(config, internal).await
        } else {
            cluster_bind.ip()
        };
        let (http_bind, ..) = ports.clients.tcp[0];
        let http_ip = if http_bind.ip().is_unspecified() {
            best
        } else {
            http_bind.ip()
        };
        let client_url = config
            .client_url
            .clone()
            .unwrap_or_else(|| format!("http://{}", SocketAddr::new(http_ip, http_bind.port())));
        let region_url = config.regions.url.clone();
        let cluster = config.cluster_advertise.clone();
        let cluster =
            cluster.unwrap_or_else(|| SocketAddr::new(cluster_ip, cluster_bind.port()).to_string());
        let relay_ip = match config.relay_ip {
            Some(given) => given,
            None => relay_ip(config, &cluster, &candidates)
                .await
                .unwrap_or(internal),
        };
        Ok(Self {
            cluster,
            admin: match &config.admin_advertise {
                Some(address) => address.clone(),
                None => ports.admin.local_addr()?.to_string(),
            },
            region_url: region_url.unwrap_or_else(|| client_url.replacen("http", "ws", 1)),
            client_url,
            relay_ip,
            candidates,
            ice_tcp_port: ports.clients.ice,
            stun: Some(SocketAddr::new(best, ports.media.address.port())),
        })
    }
}

/// Returns the address of `advertised`, the node's cluster address, if media arrives there too.
/// `public` holds the addresses that clients get.
async fn relay_ip(config: &Config, advertised: &str, public: &[IpAddr]) -> Option<IpAddr> {
    let receives = |ip: &IpAddr| {
        config
            .media_ips
            .iter()
            .any(|bound| bound == ip || covers(*bound, *ip))
    };
    if let Ok(address) = advertised.parse::<SocketAddr>() {
        return Some(address.ip()).filter(receives);
    }
    // A name may still resolve to an earlier address of this node, and locally to loopback.
    let is_current = |ip: &IpAddr| !ip.is_loopback() && (is_assigned(*ip) || public.contains(ip));
    let named = resolve(advertised)
        .await
        .into_iter()
        .map(|address| address.ip());
    let own = host_addresses(config).unwrap_or_default();
    named.filter(is_current).chain(own).find(receives)
}

/// Returns the host's addresses that `rtc.interfaces` and `rtc.ips` permit.
///
/// # Errors
/// The filters exclude every address.
pub(super) fn host_addresses(config: &Config) -> anyhow::Result<Vec<IpAddr>> {
    let permitted = addresses_where(|interface, ip| config.addresses.permits(interface, ip));
    let all = addresses();
    if permitted.is_empty() && !all.is_empty() {
        super::refuse_in_cluster(
            config,
            format!(
                "rtc.interfaces and rtc.ips exclude all addresses of this host ({all:?}): correct them"
            ),
        )?;
    }
    Ok(permitted)
}

/// Returns the default address for other nodes. That is `offered`, which clients get, unless it is
/// on a NAT and the seeds have no public address.
pub(super) async fn cluster_ip(config: &Config, offered: IpAddr) -> IpAddr {
    if config.seeds.is_empty() || is_assigned(offered) {
        return offered;
    }
    let seeds = resolve_seeds(&config.seeds).await;
    let mut seeds = seeds
        .iter()
        .filter_map(|seed| seed.parse::<SocketAddr>().ok());
    let are_private = seeds.all(|seed| is_local(seed.ip()));
    let own = host_addresses(config)
        .unwrap_or_default()
        .into_iter()
        .next();
    if are_private {
        own.unwrap_or(offered)
    } else {
        offered
    }
}
