//! Opens the client-facing ports, except the UDP media ports. Services configured with the same TCP
//! port share one listener.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;

use anyhow::anyhow;
use flotilla_config::{Config, ICE_TCP_PORT, TurnConfig};
use flotilla_media::path::Carrier;
use flotilla_net::udp;
use tokio::net::TcpListener;
use tracing::warn;

use super::ports::{cannot_open, covers, secondary_addresses};
use crate::api;
use crate::api::listeners::Services;
use crate::api::listeners::tls::Certificates;

/// Client ports that are bound but not served yet.
pub(super) struct ClientPorts {
    /// The TCP listeners with their addresses and protocols. The first is the node's own HTTP port.
    pub(super) tcp: Vec<(SocketAddr, TcpListener, Services)>,
    pub(super) turn_udp: Vec<UdpSocket>,
    /// The port of ICE over TCP.
    pub(super) ice: Option<u16>,
    pub(super) certificates: Arc<Certificates>,
}

impl ClientPorts {
    pub(super) fn open(config: &Config) -> anyhow::Result<Self> {
        let settings = &config.connectivity;
        let certificates = Certificates::read(&settings.certificates)?;
        check_turn_domain(config, &certificates)?;
        let mut ports = Self {
            tcp: Vec::new(),
            turn_udp: Vec::new(),
            ice: None,
            certificates,
        };
        let web: Vec<_> = api::addresses(&config.bind_addresses, 0)
            .iter()
            .map(SocketAddr::ip)
            .collect();
        ports.offer("port", (&web, config.port), |all| all.plain.http = true)?;
        if let Some(port) = config.shared_port {
            ports.offer("shared_port", (&web, port), |all| all.plain.http = true)?;
        }
        if settings.tls_port != 0 {
            ports.offer("tls.port", (&web, settings.tls_port), |all| {
                all.tls.http = true
            })?;
        }
        if let Some(turn) = &settings.turn {
            ports.open_turn(turn, &config.media_ips)?;
        }
        let mut ice = |port| {
            ports.offer("rtc.tcp_port", (&config.media_ips, port), |all| {
                all.plain.ice = true
            })
        };
        ports.ice = match settings.tcp_port {
            Some(0) => None,
            Some(port) => Some(ice(port)?),
            None => Some(ice(ICE_TCP_PORT).or_else(|_| {
                ice(0).inspect(|port| warn!(port, "TCP port {ICE_TCP_PORT} is taken, so ICE over TCP has another; set rtc.tcp_port"))
            })?),
        };
        for (.., services) in &mut ports.tcp {
            services.proxies.extend_from_slice(&settings.proxies);
        }
        Ok(ports)
    }

    /// Enables a protocol on a TCP port at each bind address. Returns the port number, which the OS
    /// chooses if 0 is given.
    fn offer(
        &mut self,
        key: &str,
        (ips, mut port): (&[IpAddr], u16),
        add: impl Fn(&mut Services),
    ) -> anyhow::Result<u16> {
        for ip in ips {
            let address = SocketAddr::new(*ip, port);
            if let Some((.., services)) = self.tcp.iter_mut().find(|(known, ..)| *known == address)
            {
                add(services);
                continue;
            }
            let listener = api::listen(address, key == "shared_port")
                .map_err(|error| self.explain(key, address, &error))?;
            let bound = listener.local_addr()?;
            let mut services = Services::default();
            add(&mut services);
            port = bound.port();
            self.tcp.push((bound, listener, services));
        }
        Ok(port)
    }

    fn explain(&self, key: &str, address: SocketAddr, error: &std::io::Error) -> anyhow::Error {
        let overlaps = |own: &SocketAddr| {
            own.port() == address.port()
                && (covers(own.ip(), address.ip()) || covers(address.ip(), own.ip()))
        };
        match self.tcp.iter().find(|(own, ..)| overlaps(own)) {
            Some((own, ..)) => anyhow!(
                "`{key}` needs {address}, but another key has {own}. Keys that share a port must bind the same addresses"
            ),
            None => cannot_open("TCP", key, address, error),
        }
    }

    fn open_turn(&mut self, turn: &TurnConfig, media: &[IpAddr]) -> anyhow::Result<()> {
        let ips = if turn.bind_addresses.is_empty() {
            media
        } else {
            &turn.bind_addresses
        };
        let streams = [
            ("turn.tcp_port", turn.tcp_port, Carrier::Tcp),
            ("turn.tls_port", turn.tls_port, Carrier::Tls),
        ];
        for (key, port, carrier) in streams.into_iter().filter(|(_, port, _)| *port != 0) {
            self.offer(key, (ips, port), |all| {
                let is_inside = carrier == Carrier::Tls && turn.terminates_tls();
                let protocols = if is_inside {
                    &mut all.tls
                } else {
                    &mut all.plain
                };
                protocols.turn = Some(carrier);
                all.proxies.extend_from_slice(turn.proxies());
            })?;
        }
        if turn.udp_port == 0 {
            return Ok(());
        }
        let further = secondary_addresses(ips);
        for ip in ips[..1].iter().chain(&further) {
            let address = SocketAddr::new(*ip, turn.udp_port);
            let socket = udp::raw_socket(address)?;
            // The first socket binds without `SO_REUSEADDR`, to detect another process on the port.
            socket.set_reuse_address(!self.turn_udp.is_empty())?;
            socket
                .bind(&address.into())
                .map_err(|error| cannot_open("UDP", "turn.udp_port", address, &error))?;
            socket.set_reuse_address(!further.is_empty())?;
            self.turn_udp.push(socket.into());
        }
        Ok(())
    }
}

/// Checks that a certificate has the name that clients get for TURN over TLS.
pub(super) fn check_turn_domain(
    config: &Config,
    certificates: &Certificates,
) -> anyhow::Result<()> {
    let turn = config.connectivity.turn.as_ref();
    if let Some(TurnConfig { domain, .. }) = turn.filter(|turn| turn.terminates_tls())
        && certificates.config_for(Some(domain)).is_none()
        && !(config
            .connectivity
            .acme
            .iter()
            .flat_map(|acme| &acme.domains))
        .any(|name| name.eq_ignore_ascii_case(domain))
    {
        super::refuse_in_cluster(
            config,
            format!(
                "turn.domain is `{domain}`, but neither turn.cert_file nor tls.cert_file has that name, and tls.acme.domains lacks it"
            ),
        )?;
    }
    Ok(())
}
