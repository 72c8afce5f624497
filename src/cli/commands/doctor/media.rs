//! The doctor's calls: on each path that the server offers, one client sends audio packets to another.
//!
//! A client first probes the path without ICE, because an ICE failure names no cause.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::Context as _;
use flotilla_client::tunnel::{Tunnel, TurnError, connect_udp};
use flotilla_client::{Candidates, Client, Options, Sender, resolve, system_tls};
use flotilla_media::framing::Framing;
use flotilla_signal::proto::JoinResponse;
use futures_util::future::select_ok;

use super::signalling::certificate_remedy;
use super::{Doctor, Outcome, PORT_TIMEOUT, STEP_TIMEOUT, list, within};

/// Number of packets that are counted.
const PACKETS: usize = 50;
/// With more of them missing, the check warns.
const MISSING_MAX: usize = 2;
/// As large as a video packet, so that a path with a small MTU fails.
const PAYLOAD_LEN: usize = 1_150;
const PACKET_INTERVAL: Duration = Duration::from_millis(10);

/// Timeout for a peer connection, and for each packet.
const MEDIA_TIMEOUT: Duration = Duration::from_secs(6);

/// What a server offers one participant. Another node may offer other addresses.
pub(super) struct Offered {
    candidates: Candidates,
    /// Each TURN URL, with its user name and password.
    turn: Vec<(String, (String, String))>,
}

impl Offered {
    pub(super) fn new(candidates: Candidates, join: &JoinResponse) -> Self {
        let turn = join.ice_servers.iter().flat_map(|server| {
            let urls = server.urls.iter().filter(|url| url.starts_with("turn"));
            urls.map(|url| {
                (
                    url.clone(),
                    (server.username.clone(), server.credential.clone()),
                )
            })
        });
        Self {
            candidates,
            turn: turn.collect(),
        }
    }
}

/// How a client reaches a media port or a TURN server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Protocol {
    Udp,
    Tcp,
    Tls,
}

impl Protocol {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Udp => "udp",
            Self::Tcp => "tcp",
            Self::Tls => "tls",
        }
    }

    fn open_port(self, port: u16) -> String {
        format!(
            "Open {} port {port} in the firewall",
            if self == Self::Udp { "UDP" } else { "TCP" }
        )
    }
}

#[derive(Clone, Copy)]
enum Path {
    Direct(Protocol),
    /// An index into [`Offered::turn`].
    Turn(usize),
}

/// Why a call has failed.
enum Failure {
    /// The join or the probe has found the cause.
    Explained(Outcome),
    /// The path answers, but the call timed out.
    Timeout(Outcome),
}

impl Doctor {
    pub(super) async fn check_media(&mut self, offered: Offered) {
        let Candidates { udp, tcp } = &offered.candidates;
        for (protocol, addresses, key) in [
            (Protocol::Udp, udp, "rtc.force_tcp"),
            (Protocol::Tcp, tcp, "rtc.tcp_port"),
        ] {
            let outcome = if addresses.is_empty() {
                Outcome::skipped(format!("the node offers none; see {key}"))
            } else {
                self.call(Path::Direct(protocol)).await
            };
            self.report(protocol.name(), outcome);
        }
        if offered.turn.is_empty() {
            self.report(
                "turn",
                Outcome::skipped(
                    "the node offers none; clients behind strict firewalls need turn.enabled",
                ),
            );
        }
        for (index, (url, _)) in offered.turn.iter().enumerate() {
            let outcome = self.call(Path::Turn(index)).await;
            self.report(&format!("turn-{}", parse_turn(url).0.name()), outcome);
        }
    }

    /// Makes a call, and another after a timeout: a handshake of the `webrtc` crate can stall.
    async fn call(&self, path: Path) -> Outcome {
        let mut result = self.attempt(path).await;
        if let Err(Failure::Timeout(_)) = result {
            result = self.attempt(path).await;
        }
        result.unwrap_or_else(|(Failure::Explained(outcome) | Failure::Timeout(outcome))| outcome)
    }

    async fn attempt(&self, path: Path) -> Result<Outcome, Failure> {
        let (publisher, through) = self.connect(path, true).await?;
        let result = async {
            let (mut subscriber, _) = self.connect(path, false).await?;
            let arrived = exchange(&publisher, &mut subscriber).await;
            subscriber.leave().await;
            assess(arrived, &through)
        }
        .await;
        publisher.leave().await;
        result
    }

    /// Returns a client that has only this path, and the address that it uses.
    async fn connect(&self, path: Path, publishes: bool) -> Result<(Client, String), Failure> {
        let (joined, mut options, offered) = self.open().await.map_err(Failure::Explained)?;
        options.timeout = MEDIA_TIMEOUT;
        options.publishes = publishes;
        let through = match route(path, &offered, &mut options).await {
            Ok(through) => through,
            Err(failure) => {
                joined.leave().await;
                return Err(Failure::Explained(failure));
            }
        };
        match Client::establish(joined, options).await {
            Ok(client) => Ok((client, through)),
            Err(error) => Err(Failure::Timeout(Outcome::failed(
                format!("{through} answers, but {error:#}"),
                "Packet loss can cause this. If it always fails, check that rtc.node_ip leads to this node alone, and that no firewall drops DTLS.",
            ))),
        }
    }
}

const NO_MEDIA: &str = "Check for loss, that packets of 1,250 bytes pass, that the nodes reach each other's UDP ports, and that Opus is enabled.";

fn assess(arrived: anyhow::Result<usize>, through: &str) -> Result<Outcome, Failure> {
    let count = arrived.map_err(|error| {
        Failure::Timeout(Outcome::failed(
            format!("connected through {through}, but {error:#}"),
            NO_MEDIA,
        ))
    })?;
    let detail = format!("{count} of {PACKETS} packets arrived through {through}");
    if count + MISSING_MAX < PACKETS {
        let remedy =
            "Try from another network. If it loses packets too, check the node's link and load.";
        return Ok(Outcome::warning(detail, remedy));
    }
    Ok(Outcome::ok(detail))
}

/// Finds an address that answers on `path`, and restricts `options` to it.
async fn route(path: Path, offered: &Offered, options: &mut Options) -> Result<String, Outcome> {
    let Candidates { udp, tcp } = &offered.candidates;
    let (candidate, through) = match path {
        Path::Direct(protocol) => {
            let address =
                reach(protocol, if protocol == Protocol::Udp { udp } else { tcp }).await?;
            options.tunnel =
                (protocol == Protocol::Tcp).then(|| Tunnel::new(address, Framing::Ice));
            (address, address.to_string())
        }
        Path::Turn(index) => {
            let (url, login) = offered.turn.get(index).ok_or_else(differing_nodes)?;
            let (tunnel, peer) = allocate(url, login, udp).await?;
            options.tunnel = Some(tunnel);
            (peer, url.clone())
        }
    };
    // A tunnel needs no route to the candidate, but ICE needs a local address of its family.
    let local = connect_udp(candidate)
        .await
        .and_then(|socket| socket.local_addr());
    let loopback = if candidate.is_ipv4() {
        "127.0.0.1:0"
    } else {
        "[::1]:0"
    };
    options.bind = local.map_or(loopback.to_owned(), |local| {
        SocketAddr::new(local.ip(), 0).to_string()
    });
    options.candidate = Some(candidate);
    Ok(through)
}

fn differing_nodes() -> Outcome {
    Outcome::failed(
        "only some nodes offer this path",
        "Give every node the same `rtc` and `turn` settings.",
    )
}

/// Returns the first of a media port's addresses that answers a STUN request, or accepts a TCP connection.
pub(super) async fn reach(
    protocol: Protocol,
    addresses: &[SocketAddr],
) -> Result<SocketAddr, Outcome> {
    let port = addresses.first().ok_or_else(differing_nodes)?.port();
    let is_udp = protocol == Protocol::Udp;
    let attempts = addresses.iter().map(|address| {
        Box::pin(async move {
            let mut connection = Tunnel {
                is_udp,
                ..Tunnel::new(*address, Framing::Turn)
            }
            .open()
            .await?;
            if is_udp {
                connection.ping().await?;
            }
            anyhow::Ok(*address)
        })
    });
    let first = within(PORT_TIMEOUT, select_ok(attempts)).await;
    first.map(|(address, _)| address).map_err(|error| {
        Outcome::failed(
            format!("{}: {error}", list(addresses)),
            unreachable_remedy(protocol, port, addresses),
        )
    })
}

fn unreachable_remedy(protocol: Protocol, port: u16, addresses: &[SocketAddr]) -> String {
    let is_private = |address: &SocketAddr| match address.ip() {
        IpAddr::V4(ip) => ip.is_private() || ip.is_loopback(),
        IpAddr::V6(ip) => ip.is_unique_local() || ip.is_loopback(),
    };
    let open = protocol.open_port(port);
    if addresses.iter().all(is_private) {
        format!(
            "{open}. The address is private: for clients in other networks, set rtc.use_external_ip or rtc.node_ip."
        )
    } else {
        format!("{open}, and check that this address leads to the node.")
    }
}

/// Returns the protocol of a TURN URL, and its host with the port (RFC 7065).
fn parse_turn(url: &str) -> (Protocol, String) {
    let (scheme, rest) = url.split_once(':').unwrap_or_default();
    let (host, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (protocol, port) = match (scheme, query) {
        ("turns", _) => (Protocol::Tls, 5349),
        (_, "transport=tcp") => (Protocol::Tcp, 3478),
        _ => (Protocol::Udp, 3478),
    };
    let has_port = host.contains(':') && !host.ends_with(']');
    (
        protocol,
        if has_port {
            host.to_owned()
        } else {
            format!("{host}:{port}")
        },
    )
}

/// Makes a TURN allocation. Returns its settings, and the first of `peers` that the server permits.
async fn allocate(
    url: &str,
    login: &(String, String),
    peers: &[SocketAddr],
) -> Result<(Tunnel, SocketAddr), Outcome> {
    let (protocol, host) = parse_turn(url);
    let scheme = if protocol == Protocol::Tls {
        "https"
    } else {
        "http"
    };
    let server = within(STEP_TIMEOUT, resolve(&format!("{scheme}://{host}"))).await;
    let server = server.map_err(|_| {
        Outcome::failed(
            format!("{url}: the host is unknown"),
            "Add its DNS record, or correct turn.domain.",
        )
    })?;
    let address = server.address;
    if address.is_ipv6() && connect_udp(address).await.is_err() {
        return Err(Outcome::skipped(format!(
            "{url}: this host has no IPv6 route to it"
        )));
    }
    let name = server.tls_name.clone().unwrap_or_default();
    let tunnel = Tunnel {
        is_udp: protocol == Protocol::Udp,
        tls: server.tls_name.map(|name| (system_tls(), name)),
        login: login.clone(),
        ..Tunnel::new(address, Framing::Turn)
    };
    let allocation = async {
        let mut connection = within(PORT_TIMEOUT, tunnel.open()).await?;
        within(PORT_TIMEOUT, connection.allocate()).await?;
        anyhow::Ok(connection)
    };
    let mut connection = allocation.await.map_err(|error| {
        let remedy = match error.downcast_ref() {
            Some(TurnError(400 | 401)) => {
                "Give every node the same `keys`. For an external server, correct rtc.turn_servers."
                    .to_owned()
            }
            Some(TurnError(_)) => {
                "Check the TURN server's limits, such as limit.max_connections_per_address."
                    .to_owned()
            }
            None => certificate_remedy(&error, &name)
                .unwrap_or_else(|| unreachable_remedy(protocol, address.port(), &[address])),
        };
        Outcome::failed(format!("{url}: {error}"), remedy)
    })?;
    for peer in peers {
        if within(PORT_TIMEOUT, connection.bind(*peer)).await.is_ok() {
            return Ok((tunnel, *peer));
        }
    }
    Err(if peers.is_empty() {
        Outcome::failed(
            format!("{url} has no UDP candidate to relay to"),
            "Remove rtc.force_tcp, or disable TURN.",
        )
    } else {
        Outcome::failed(
            format!("{url} refuses to relay to {}", list(peers)),
            "Add the nodes' network to turn.allow_restricted_peer_cidrs, and check turn.deny_peer_cidrs.",
        )
    })
}

/// Returns how many of [`PACKETS`] consecutive packets arrive, from the first that does.
async fn exchange(publisher: &Client, subscriber: &mut Client) -> anyhow::Result<usize> {
    let (_, sender) = publisher.publish("doctor", "audio/opus").await?;
    let receive = async {
        let mut next = async || {
            tokio::time::timeout(MEDIA_TIMEOUT, subscriber.packets.recv())
                .await
                .ok()
                .flatten()
        };
        let first = next().await.context("no media arrives")?.sequence;
        let mut count = 1;
        while let Some(packet) = next().await
            && packet.sequence.wrapping_sub(first).cast_signed() < PACKETS as i16
            && count < PACKETS
        {
            count += 1;
        }
        Ok(count)
    };
    tokio::select! {
        count = receive => count,
        never = send(&sender) => match never {},
    }
}

async fn send(sender: &Sender) -> std::convert::Infallible {
    // The first byte declares one Opus frame of 10 ms (RFC 6716 §3.1).
    static PAYLOAD: [u8; PAYLOAD_LEN] = [0xf0; PAYLOAD_LEN];
    let mut timestamp = 0_u32;
    loop {
        // A write fails until the publisher's connection is established.
        let _ = sender.write(timestamp, false, PAYLOAD[..].into()).await;
        timestamp = timestamp.wrapping_add(480);
        tokio::time::sleep(PACKET_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn turn_url_has_the_defaults_of_its_scheme() {
        for (url, protocol, host) in [
            ("turn:a.test", Protocol::Udp, "a.test:3478"),
            (
                "turn:[2001:db8::1]?transport=tcp",
                Protocol::Tcp,
                "[2001:db8::1]:3478",
            ),
            ("turns:a.test", Protocol::Tls, "a.test:5349"),
            (
                "turns:a.test:443?transport=tcp",
                Protocol::Tls,
                "a.test:443",
            ),
        ] {
            assert_eq!(parse_turn(url), (protocol, host.to_owned()));
        }
    }
}
