//! Configuration of TCP, TLS and TURN. Keys shared with LiveKit have the same meaning.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use flotilla_media::lossy::TARGET_LATENCY;
use flotilla_net::network::Network;
use flotilla_signal::config::FallbackConfig;
use flotilla_signal::ice_servers::{IceServer, Login};
use serde::Deserialize;

use super::file::Tls;
use super::value::Period;
use super::{AcmeConfig, ConfigError, TlsFiles, access};

/// Default lifetime of credentials for an external TURN server, in seconds, as in LiveKit.
const EXTERNAL_TTL_S: u32 = 4 * 3600;

/// TCP, TLS and TURN settings for clients. Port 0 disables a listener.
#[derive(Clone, Debug)]
pub struct Connectivity {
    /// ICE-TCP port. `None` selects the default.
    pub tcp_port: Option<u16>,
    /// Whether to omit UDP candidates, which forces clients to use TCP.
    pub force_tcp: bool,
    /// The smallest RSA key accepted in a client's DTLS certificate, in bits.
    pub dtls_rsa_min_bits: usize,
    /// How video follows each subscriber's bandwidth.
    pub congestion_control: CongestionControl,
    /// Conditions for moving one client from UDP to TCP or TURN/TLS.
    pub fallback: FallbackConfig,
    /// Longest wait of a lossy message for a congested client.
    pub lossy_target_latency: Duration,
    /// Longest wait of a data track frame for a congested client.
    pub data_track_target_latency: Duration,
    /// HTTPS port.
    pub tls_port: u16,
    /// Certificates for all TLS ports.
    pub certificates: Vec<TlsFiles>,
    /// A further one, which the cluster orders itself.
    pub acme: Option<AcmeConfig>,
    /// Trusted proxies. Their connections to any client TCP port must start with a PROXY header.
    pub proxies: Vec<Network>,
    /// The embedded TURN server.
    pub turn: Option<TurnConfig>,
    turn_servers: Vec<IceServer>,
    /// The STUN servers for clients, each as `host:port`.
    pub stun_servers: Vec<String>,
}

/// Settings of the embedded TURN server (`turn.*`). Port 0 disables a listener.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct TurnConfig {
    enabled: bool,
    /// Host name in the `turns:` URL.
    pub domain: String,
    cert_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
    /// Port for TURN over UDP.
    pub udp_port: u16,
    /// Port for TURN over TCP.
    pub tcp_port: u16,
    /// Port for TURN over TLS.
    pub tls_port: u16,
    public_tls_port: Option<u16>,
    /// Whether a proxy terminates TLS in front of `tls_port`.
    pub external_tls: bool,
    /// Listen addresses. If empty, TURN uses the media addresses.
    #[serde(deserialize_with = "crate::value::bind_addresses")]
    pub bind_addresses: Vec<IpAddr>,
    ttl_seconds: u32,
    per_user_relay_allocation_limit: Option<i32>,
    /// Maximum permissions per allocation. 0 means no configured limit.
    #[serde(deserialize_with = "crate::value::limit")]
    pub per_allocation_permission_limit: usize,
    allow_restricted_peer_cidrs: Vec<Network>,
    deny_peer_cidrs: Vec<Network>,
    proxy_protocol: bool,
    proxy_protocol_trusted_cidrs: Option<Vec<Network>>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
pub(crate) struct ConnectivityFile {
    rtc: RtcSection,
    tls: TlsSection,
    turn: TurnConfig,
    proxy_protocol_trusted_cidrs: Vec<Network>,
}

/// Returns whether browsers accept `text` after `stun:`. One bad URL fails every peer connection.
fn is_host_and_port(text: &str) -> bool {
    let Ok(parsed) = text.parse::<http::uri::Authority>() else {
        return false;
    };
    let port = parsed.port_u16().filter(|port| *port > 0);
    let host = parsed.host();
    !host.is_empty()
        && text == port.map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"))
}

/// The keys `rtc.congestion_control.*`.
#[derive(Clone, Copy, Deserialize, Debug)]
#[serde(default)]
pub struct CongestionControl {
    /// Whether layers follow each subscriber's bandwidth.
    pub enabled: bool,
    /// Whether video may pause, unless a client decides otherwise.
    pub allow_pause: bool,
}

impl Default for CongestionControl {
    fn default() -> Self {
        Self {
            enabled: true,
            allow_pause: true,
        }
    }
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct RtcSection {
    tcp_port: Option<u16>,
    force_tcp: bool,
    dtls_rsa_min_bits: Option<usize>,
    congestion_control: CongestionControl,
    allow_tcp_fallback: Option<bool>,
    allow_udp_unstable_fallback: bool,
    tcp_fallback_rtt_threshold: u64,
    datachannel_lossy_target_latency: Option<Period>,
    datachannel_data_track_target_latency: Option<Period>,
    turn_servers: Vec<ExternalServer>,
    stun_servers: Vec<String>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct TlsSection {
    port: Option<u16>,
    cert_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
    acme: AcmeConfig,
}

#[derive(Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
struct ExternalServer {
    host: String,
    port: u16,
    protocol: String,
    username: String,
    credential: String,
    credentials_file: Option<PathBuf>,
    secret: Option<String>,
    secret_file: Option<PathBuf>,
    ttl: u32,
}

fn require(holds: bool, path: &str, reason: &str) -> Result<(), ConfigError> {
    holds
        .then_some(())
        .ok_or_else(|| ConfigError::value(path, reason))
}

fn files(
    section: &str,
    cert_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
) -> Result<Option<TlsFiles>, ConfigError> {
    access::tls_files(
        section,
        Tls {
            cert_file,
            key_file,
            ..Tls::default()
        },
        false,
    )
}

/// If `addresses` contains `::`, removes all other addresses, because binding `::` already covers
/// them.
pub(crate) fn collapse_wildcard(addresses: &mut Vec<IpAddr>) {
    if addresses.contains(&Ipv6Addr::UNSPECIFIED.into()) {
        *addresses = vec![Ipv6Addr::UNSPECIFIED.into()];
    }
}

fn seconds_or(given: u32, default: u32) -> Duration {
    Duration::from_secs(if given == 0 { default } else { given }.into())
}

/// Formats a TURN URI (RFC 7065 §3).
fn url(scheme: &str, host: &str, port: u16, transport: &str) -> String {
    match host.parse::<Ipv6Addr>() {
        Ok(ip) => format!(
            "{scheme}:{}?transport={transport}",
            SocketAddr::from((ip, port))
        ),
        Err(_) => format!("{scheme}:{host}:{port}?transport={transport}"),
    }
}

impl Connectivity {
    pub(crate) fn new(file: ConnectivityFile) -> Result<Self, ConfigError> {
        let ConnectivityFile {
            rtc, tls, mut turn, ..
        } = file;
        collapse_wildcard(&mut turn.bind_addresses);
        let loopback = ["127.0.0.0/8", "::1"]
            .into_iter()
            .filter_map(Network::parse);
        (turn.proxy_protocol_trusted_cidrs).get_or_insert_with(|| loopback.collect());
        let mut certificates = Vec::from_iter(files("tls", tls.cert_file, tls.key_file)?);
        let acme = tls.acme.resolve()?;
        let has_none = certificates.is_empty() && acme.is_none();
        let tls_port = tls.port.unwrap_or(if has_none { 0 } else { 443 });
        let turn = Some(turn).filter(|turn| turn.enabled);
        if let Some(turn) = &turn {
            turn.check()?;
            require(
                !rtc.force_tcp,
                "rtc.force_tcp",
                "cannot be used with turn.enabled: TURN reaches only UDP candidates",
            )?;
            if turn.terminates_tls() {
                certificates.extend(files(
                    "turn",
                    turn.cert_file.clone(),
                    turn.key_file.clone(),
                )?);
                require(
                    !certificates.is_empty() || acme.is_some(),
                    "turn.tls_port",
                    "needs turn.cert_file, tls.cert_file, tls.acme or turn.external_tls",
                )?;
            }
        }
        require(
            tls_port == 0 || !certificates.is_empty() || acme.is_some(),
            "tls.port",
            "needs tls.acme, or tls.cert_file and tls.key_file",
        )?;
        require(
            acme.is_none()
                || tls_port != 0
                || turn.as_ref().is_some_and(TurnConfig::terminates_tls),
            "tls.acme",
            "needs tls.port or turn.tls_port, which the authority must reach as port 443",
        )?;
        require(
            !rtc.force_tcp || rtc.tcp_port != Some(0),
            "rtc.force_tcp",
            "needs an rtc.tcp_port other than 0",
        )?;
        for server in &rtc.stun_servers {
            require(
                is_host_and_port(server),
                "rtc.stun_servers",
                &format!(
                    "{server:?} is not `host` or `host:port`; omit `stun:`, and put an IPv6 address in brackets"
                ),
            )?;
        }
        let dtls_rsa_min_bits = rtc.dtls_rsa_min_bits.unwrap_or(1024);
        require(
            (1024..=8192).contains(&dtls_rsa_min_bits),
            "rtc.dtls_rsa_min_bits",
            "must be from 1024 to 8192",
        )?;
        Ok(Self {
            dtls_rsa_min_bits,
            congestion_control: rtc.congestion_control,
            stun_servers: rtc.stun_servers,
            tcp_port: rtc.tcp_port,
            force_tcp: rtc.force_tcp,
            fallback: FallbackConfig {
                on_failure: rtc.allow_tcp_fallback.unwrap_or(true),
                on_loss: rtc.allow_udp_unstable_fallback,
                tcp_rtt_max: Some(Duration::from_millis(rtc.tcp_fallback_rtt_threshold))
                    .filter(|rtt| !rtt.is_zero()),
            },
            lossy_target_latency: rtc
                .datachannel_lossy_target_latency
                .map_or(TARGET_LATENCY, |period| period.0),
            data_track_target_latency: rtc
                .datachannel_data_track_target_latency
                .map_or(TARGET_LATENCY, |period| period.0),
            tls_port,
            certificates,
            acme,
            proxies: file.proxy_protocol_trusted_cidrs,
            turn,
            turn_servers: rtc
                .turn_servers
                .into_iter()
                .map(ExternalServer::parse)
                .collect::<Result<_, _>>()?,
        })
    }

    /// Returns the TURN and STUN servers to advertise to clients. `own` holds this node's addresses.
    #[must_use]
    pub fn ice_servers(&self, own: &[IpAddr]) -> Vec<IceServer> {
        let embedded = self.turn.iter().map(|turn| IceServer {
            urls: turn.urls(own),
            login: Login::Embedded(seconds_or(turn.ttl_seconds, 300)),
        });
        let urls = self
            .stun_servers
            .iter()
            .map(|server| format!("stun:{server}"));
        let stun = IceServer {
            urls: urls.collect(),
            login: Login::None,
        };
        let stun = Some(stun).filter(|stun| !stun.urls.is_empty());
        embedded
            .chain(self.turn_servers.clone())
            .chain(stun)
            .collect()
    }
}

impl TurnConfig {
    fn check(&self) -> Result<(), ConfigError> {
        require(
            [self.udp_port, self.tcp_port, self.tls_port] != [0; 3],
            "turn.enabled",
            "needs turn.udp_port, turn.tcp_port or turn.tls_port",
        )?;
        let is_name = rustls::pki_types::ServerName::try_from(&*self.domain).is_ok();
        require(
            self.tls_port == 0 || is_name,
            "turn.domain",
            "must be the name in the certificate of turn.tls_port",
        )?;
        require(
            !self.proxy_protocol || !self.proxies().is_empty(),
            "turn.proxy_protocol",
            "needs turn.proxy_protocol_trusted_cidrs",
        )?;
        require(
            matches!(self.tcp_port, 0 | 80 | 443 | 1024..),
            "turn.tcp_port",
            "must be 80, 443, or 1024 and above: Chromium uses no other",
        )
    }

    /// Returns whether this node terminates TLS on `tls_port`.
    #[must_use]
    pub const fn terminates_tls(&self) -> bool {
        self.tls_port != 0 && !self.external_tls
    }

    /// Returns the trusted proxies, whose connections to a TURN port must start with a PROXY
    /// header.
    #[must_use]
    pub fn proxies(&self) -> &[Network] {
        if self.proxy_protocol {
            self.proxy_protocol_trusted_cidrs
                .as_deref()
                .unwrap_or_default()
        } else {
            &[]
        }
    }

    /// Returns the maximum number of allocations per participant on this node. 0 means no limit.
    #[must_use]
    pub fn per_participant(&self) -> usize {
        self.per_user_relay_allocation_limit
            .map_or(32, |limit| limit.try_into().unwrap_or(0))
    }

    /// Returns whether TURN may relay to this media address. As in LiveKit, private addresses must
    /// be allowed explicitly.
    #[must_use]
    pub fn permits(&self, ip: IpAddr) -> bool {
        let is_restricted = access::is_local(ip);
        let is_in = |list: &[Network]| list.iter().any(|net| net.contains(ip));
        !is_in(&self.deny_peer_cidrs)
            && (!is_restricted || is_in(&self.allow_restricted_peer_cidrs))
    }

    /// Returns the TURN URLs. Uses one address per IP family, because a client creates a TURN
    /// allocation for every URL.
    fn urls(&self, own: &[IpAddr]) -> Vec<String> {
        let best = |is_ipv6| {
            own.iter()
                .filter(|ip| ip.is_ipv6() == is_ipv6)
                .min_by_key(|ip| !self.permits(**ip))
        };
        let mut urls = Vec::new();
        for (port, transport) in [(self.udp_port, "udp"), (self.tcp_port, "tcp")] {
            if port == 0 {
                continue;
            }
            let ips = [false, true].into_iter().filter_map(best);
            urls.extend(ips.map(|ip| url("turn", &ip.to_string(), port, transport)));
        }
        if self.tls_port != 0 {
            urls.push(url(
                "turns",
                &self.domain,
                self.public_tls_port.unwrap_or(443),
                "tcp",
            ));
        }
        urls
    }
}

impl ExternalServer {
    fn parse(mut self) -> Result<IceServer, ConfigError> {
        const PATH: &str = "rtc.turn_servers";
        // As in LiveKit, any inline half of the login replaces the whole file.
        if let Some(file) = &self.credentials_file
            && self.username.is_empty()
            && self.credential.is_empty()
        {
            let login =
                crate::yaml::parse(&file.display().to_string(), &crate::files::text(file)?)?.root;
            let text = |name| {
                login
                    .at(name)
                    .and_then(crate::Value::text)
                    .unwrap_or_default()
                    .into_owned()
            };
            self.username = text("username");
            self.credential = text("credential");
        }
        require(
            !self.host.is_empty() && self.port != 0,
            PATH,
            "each server needs host and port",
        )?;
        let (scheme, transport) = match &*self.protocol {
            "udp" => ("turn", "udp"),
            "tls" => ("turns", "tcp"),
            // LiveKit reads any other word as TCP too.
            _ => ("turn", "tcp"),
        };
        let secret = self.secret.filter(|secret| !secret.is_empty());
        let secret = match (secret, self.secret_file) {
            (None, Some(file)) => Some(crate::files::text(&file)?),
            (secret, _) => secret,
        };
        let login = match secret
            .as_deref()
            .map(str::trim)
            .filter(|secret| !secret.is_empty())
        {
            Some(secret) => {
                Login::SharedSecret(secret.to_owned(), seconds_or(self.ttl, EXTERNAL_TTL_S))
            }
            None => {
                // Browsers reject an ICE server list that has a TURN server without credentials.
                require(
                    !self.username.is_empty() && !self.credential.is_empty(),
                    PATH,
                    "each server needs a secret, or username and credential",
                )?;
                Login::Fixed(self.username, self.credential)
            }
        };
        Ok(IceServer {
            urls: vec![url(scheme, &self.host, self.port, transport)],
            login,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Connectivity, ConfigError> {
        Connectivity::new(crate::yaml::parse("", text)?.root.typed()?)
    }

    #[test]
    fn turn_urls_match_livekit_format() {
        let text = "turn: {enabled: true, udp_port: 3478, tls_port: 5349, external_tls: true, domain: turn.example.org}\n\
                    rtc: {turn_servers: [{host: other.example.org, port: 80, secret: shared}], stun_servers: ['stun.example.org:3478']}";
        let own =
            ["10.0.0.1", "192.0.2.1", "2001:db8::1"].map(|ip| ip.parse().expect("an address"));
        let servers = parse(text).expect("is valid").ice_servers(&own);
        let urls: Vec<_> = servers.into_iter().flat_map(|server| server.urls).collect();
        assert_eq!(
            urls,
            [
                "turn:192.0.2.1:3478?transport=udp",
                "turn:[2001:db8::1]:3478?transport=udp",
                "turns:turn.example.org:443?transport=tcp",
                "turn:other.example.org:80?transport=tcp",
                "stun:stun.example.org:3478"
            ]
        );
    }

    #[test]
    fn invalid_turn_or_tls_setting_is_reported_with_its_config_key() {
        for (text, key) in [
            ("turn: {enabled: true}", "turn.enabled"),
            (
                "rtc: {stun_servers: ['stun:example.org']}",
                "rtc.stun_servers",
            ),
            (
                "rtc: {stun_servers: ['example.org:99999']}",
                "rtc.stun_servers",
            ),
            ("rtc: {stun_servers: ['example.org:0']}", "rtc.stun_servers"),
            ("rtc: {dtls_rsa_min_bits: 512}", "rtc.dtls_rsa_min_bits"),
            (
                "rtc: {stun_servers: ['stun:a.example.org:3478']}",
                "rtc.stun_servers",
            ),
            ("turn: {enabled: true, tls_port: 443}", "turn.domain"),
            (
                "turn: {enabled: true, tls_port: 443, domain: a.example.org}",
                "turn.tls_port",
            ),
            ("turn: {enabled: true, tcp_port: 444}", "turn.tcp_port"),
            (
                "turn: {enabled: true, tcp_port: 443, proxy_protocol: true, proxy_protocol_trusted_cidrs: []}",
                "turn.proxy_protocol",
            ),
            (
                "{rtc: {force_tcp: true}, turn: {enabled: true, udp_port: 1}}",
                "rtc.force_tcp",
            ),
            ("tls: {port: 443}", "tls.port"),
            (
                "tls: {acme: {domains: ['*.example.org']}}",
                "tls.acme.domains",
            ),
            ("tls: {acme: {domains: [192.0.2.1]}}", "tls.acme.domains"),
            (
                "tls: {acme: {domains: [a.org], directory_url: 'http://a'}}",
                "tls.acme.directory_url",
            ),
            ("tls: {port: 0, acme: {domains: [a.org]}}", "tls.acme"),
            ("rtc: {force_tcp: true, tcp_port: 0}", "rtc.force_tcp"),
            (
                "rtc: {turn_servers: [{host: a, port: 1}]}",
                "rtc.turn_servers",
            ),
        ] {
            assert!(
                matches!(parse(text), Err(ConfigError::Value { path, .. }) if path == key),
                "{text}"
            );
        }
    }
}
