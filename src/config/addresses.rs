//! LiveKit's keys for the addresses and UDP ports that a node offers to clients.

use std::net::IpAddr;
use std::time::Duration;

use flotilla_net::network::Network;
use serde::Deserialize;

use super::ConfigError;

use super::value::{Period, PortRange};

/// The servers that `rtc.use_external_ip` asks if `rtc.stun_servers` is empty, as in LiveKit.
const DEFAULT_STUN_SERVERS: [&str; 3] = [
    "global.stun.twilio.com:3478",
    "stun.l.google.com:19302",
    "stun1.l.google.com:19302",
];

/// How a node finds the addresses of its ICE candidates.
#[derive(Clone, Debug)]
pub struct AddressConfig {
    /// Set if the node asks STUN servers for its public address.
    pub external_ip: Option<ExternalIp>,
    /// The UDP ports that the firewall has open, if they come from `rtc.port_range_*`. The node skips
    /// the ports of this range that are in use.
    pub udp_range: Option<(u16, u16)>,
    interfaces: Filter<String>,
    ips: Filter<Network>,
}

/// The settings of `rtc.use_external_ip`.
#[derive(Clone, Debug)]
pub struct ExternalIp {
    /// The STUN servers, each as `host` or `host:port`.
    pub servers: Vec<String>,
    /// Whether clients get the host's private addresses too.
    pub advertises_internal: bool,
    /// Whether only an IPv4 address counts as an answer.
    pub requires_ipv4: bool,
    /// Time that one attempt waits for an answer.
    pub timeout: Duration,
    /// Number of attempts; at least 1.
    pub attempts: u32,
    /// Pause between two attempts.
    pub retry_interval: Duration,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(default)]
struct Filter<T> {
    includes: Vec<T>,
    excludes: Vec<T>,
}

impl<T> Default for Filter<T> {
    fn default() -> Self {
        let includes = Vec::new();
        let excludes = Vec::new();
        Self { includes, excludes }
    }
}

impl<T> Filter<T> {
    fn permits(&self, matches: impl Fn(&T) -> bool) -> bool {
        (self.includes.is_empty() || self.includes.iter().any(&matches))
            && !self.excludes.iter().any(&matches)
    }
}

#[derive(Deserialize, Default)]
#[serde(default)]
pub(crate) struct AddressFile {
    rtc: Rtc,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Rtc {
    udp_port: Option<PortRange>,
    port_range_start: u16,
    port_range_end: u16,
    use_external_ip: bool,
    advertise_internal_ip: bool,
    require_ipv4: bool,
    external_ip_retries: Option<u32>,
    external_ip_retry_interval: Option<Period>,
    external_ip_stun_timeout: Option<Period>,
    stun_servers: Vec<String>,
    interfaces: Filter<String>,
    ips: Filter<Network>,
}

impl AddressConfig {
    /// Also returns the UDP port of media. As in LiveKit, a port range overrides `rtc.udp_port`,
    /// unless that port is inside the range.
    pub(crate) fn new(AddressFile { rtc }: AddressFile) -> Result<(Self, u16), ConfigError> {
        let first = rtc.port_range_start;
        let last = rtc.port_range_end;
        if (first == 0) != (last == 0) || first > last {
            let reason = "needs rtc.port_range_end, which must not be lower; set both or neither";
            return Err(ConfigError::value("rtc.port_range_start", reason));
        }
        let is_inside =
            |udp: PortRange| first <= udp.first && udp.last.unwrap_or(udp.first) <= last;
        let udp_range =
            (first != 0 && !rtc.udp_port.is_some_and(is_inside)).then_some((first, last));
        let udp = if udp_range.is_some() {
            first
        } else {
            rtc.udp_port.map_or(7882, |ports| ports.first)
        };
        let period = |given: Option<Period>, default_ms| {
            let given = given.map(|period| period.0).filter(|one| !one.is_zero());
            given.unwrap_or(Duration::from_millis(default_ms))
        };
        let external_ip = rtc.use_external_ip.then(|| ExternalIp {
            servers: if rtc.stun_servers.is_empty() {
                DEFAULT_STUN_SERVERS.map(str::to_owned).into()
            } else {
                rtc.stun_servers
            },
            advertises_internal: rtc.advertise_internal_ip,
            requires_ipv4: rtc.require_ipv4,
            timeout: period(rtc.external_ip_stun_timeout, 5000),
            attempts: rtc
                .external_ip_retries
                .filter(|count| *count > 0)
                .unwrap_or(3),
            retry_interval: period(rtc.external_ip_retry_interval, 500),
        });
        let config = Self {
            external_ip,
            udp_range,
            interfaces: rtc.interfaces,
            ips: rtc.ips,
        };
        Ok((config, udp))
    }

    /// Whether `rtc.interfaces` and `rtc.ips` let the node offer this address of its host.
    #[must_use]
    pub fn permits(&self, interface: &str, ip: IpAddr) -> bool {
        self.interfaces.permits(|name| name == interface)
            && self.ips.permits(|net| net.contains(ip))
    }
}

#[cfg(test)]
mod tests {
    use crate::Config;

    fn load(rtc: &str) -> Config {
        Config::load(None, Some(&format!("rtc: {{ {rtc} }}")), &[], |_| None).expect("is valid")
    }

    #[test]
    fn node_has_one_port_and_a_shard_per_core() {
        let cores = std::thread::available_parallelism()
            .map_or(1, usize::from)
            .min(64);
        for rtc in ["", "udp_port: 7882", "udp_port: 7882-7945"] {
            let config = load(rtc);
            assert_eq!((config.udp_port, config.shards.into()), (7882, cores));
        }
    }

    #[test]
    fn media_listens_inside_the_port_range() {
        let range = "port_range_start: 50000, port_range_end: 60000";
        for (more, first) in [
            ("", 50000),
            ("udp_port: 7882", 50000),
            ("udp_port: 50010", 50010),
        ] {
            assert_eq!(load(&format!("{range}, {more}")).udp_port, first, "{more}");
        }
    }

    #[test]
    fn filters_select_interfaces_and_addresses() {
        let rtc = "interfaces: { excludes: [docker0] }, ips: { includes: [10.0.0.0/8], excludes: [10.9.0.0/16] }";
        let addresses = load(rtc).addresses;
        let permits = |name, ip: [u8; 4]| addresses.permits(name, ip.into());
        assert!(permits("eth0", [10, 0, 0, 1]));
        assert!(!permits("docker0", [10, 0, 0, 1]));
        assert!(!permits("eth0", [10, 9, 0, 1]) && !permits("eth0", [192, 168, 0, 1]));
    }
}
