//! Parses one YAML file and environment overrides into an immutable [`Config`].
//!
//! The file accepts LiveKit's keys and Flotilla's own; [`keys`] lists them. [`ClusterConfig`] must
//! be equal on all nodes: its hash is compared when a node joins.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use thiserror::Error;

pub mod access;
mod acme;
mod addresses;
mod backup;
mod bus;
mod cluster;
mod codecs;
mod connectivity;
mod discovery;
mod file;
pub mod files;
mod history;
pub mod keys;
mod limit;
pub mod reference;
mod region;
mod room;
mod services;
mod shards;
mod single;
mod sources;
mod storage;
pub mod strict;
mod tree;
mod value;
pub mod yaml;

pub use acme::{AcmeConfig, domain as acme_domain};
pub use addresses::{AddressConfig, ExternalIp};
pub use backup::BackupConfig;
pub use bus::{BusConfig, RedisConfig, RedisLogin, RedisTls, RedisTopology};
pub use cluster::ClusterConfig;
use cluster::parse_cluster;
pub use connectivity::{Connectivity, TurnConfig};
use file::File;
pub use history::HistoryConfig;
use limit::NodeFile;
pub use limit::{LimitConfig, NodeLimits};
pub use region::RegionConfig;
pub use room::{PlayoutDelayConfig, RoomConfig};
pub use services::{Services, Webhooks};
pub use shards::READ_INTERVAL_MAX;
pub use sources::Setting;
use sources::Sources;
pub use tree::Value;

pub use value::parse_duration;

use flotilla_net::interfaces::wildcard;

/// Default of `rtc.tcp_port`, as in LiveKit.
pub const ICE_TCP_PORT: u16 = 7881;

/// The environment variable with the folder in which a relative `cluster.data_dir` or `recording.directory` starts.
/// The image sets it to its volume.
pub const HOME_VARIABLE: &str = "FLOTILLA_HOME";

/// Whether a node's state outlasts its process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Persistence {
    /// The node does not start without its data directory.
    Required,
    /// The state is temporary if the data directory cannot be created.
    IfWritable,
    /// The state is temporary.
    Never,
}

/// Why a configuration cannot be used.
#[derive(Debug, Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read {path}: {source}")]
    Read {
        /// Path of the file.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// The input is not valid YAML.
    #[error("{origin} is not valid YAML: {reason}")]
    Yaml {
        /// The file or environment variable that held the input.
        origin: String,
        /// The parser's message.
        reason: String,
    },
    /// The top-level value is a list or a scalar.
    #[error("the configuration must be a map of keys, such as `port: 7880`")]
    NotAMap,
    /// A key is unknown.
    #[error("unknown configuration key `{path}`{}", nearest.as_ref().map(|n| format!("; did you mean `{n}`?")).unwrap_or_else(|| "; docs/config.md lists all keys".into()))]
    UnknownKey {
        /// Dotted path of the key.
        path: String,
        /// The most similar known key.
        nearest: Option<String>,
    },
    /// A value has the wrong type or is out of range.
    #[error("configuration key `{path}`: {reason}")]
    Value {
        /// Dotted path of the key.
        path: String,
        /// Why the value is invalid.
        reason: String,
    },
    /// A variable looks like a setting, but is none.
    #[error("unknown environment variable {name}; did you mean {nearest}?")]
    UnknownVariable {
        /// The variable.
        name: String,
        /// The most similar variable of a setting.
        nearest: String,
    },
    /// Another error, with its place.
    #[error("{place}: {error}{hint}")]
    At {
        /// A file and its line, a variable, or the command line.
        place: String,
        /// The error.
        error: Box<Self>,
        /// Names misleading white space near that line, if there is any.
        hint: String,
    },
}

impl ConfigError {
    fn value(path: &str, reason: impl Into<String>) -> Self {
        Self::Value {
            path: path.to_owned(),
            reason: reason.into(),
        }
    }
}

/// An API key and its secret.
#[derive(Clone, PartialEq, Eq)]
pub struct ApiKey {
    /// The API key, which tokens carry in their `iss` claim.
    pub key: String,
    /// The secret that signs tokens.
    pub secret: String,
}

impl std::fmt::Debug for ApiKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ApiKey({})", self.key)
    }
}

/// Certificate and key files of a TLS endpoint.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TlsFiles {
    /// Certificate chain, PEM.
    pub cert_file: PathBuf,
    /// Private key, PEM.
    pub key_file: PathBuf,
    /// CA certificates for verifying the peer, PEM.
    pub ca_file: Option<PathBuf>,
    /// Name expected in the peer's certificate.
    pub domain: String,
}

/// A string that is redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(pub String);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret(…)")
    }
}

/// The whole configuration of a node.
#[derive(Clone, Debug)]
pub struct Config {
    /// Settings that must be equal on all nodes.
    pub cluster: ClusterConfig,
    /// This node's ID.
    pub node_id: u64,
    /// Whether `cluster.node_id` is set.
    pub has_node_id: bool,
    /// Name of this node's region.
    pub region: String,
    /// Multi-region settings.
    pub regions: RegionConfig,
    /// Directory for the Raft log, snapshots and the cluster certificate.
    pub data_dir: PathBuf,
    /// Whether the state must be in `data_dir`.
    pub persistence: Persistence,
    /// Whether the configuration has neither a cluster secret nor seeds, as one of LiveKit's.
    pub is_single: bool,
    /// HTTP port.
    pub port: u16,
    /// Listen addresses for HTTP and media.
    pub bind_addresses: Vec<IpAddr>,
    /// HTTP port shared with other nodes of the machine.
    pub shared_port: Option<u16>,
    /// API keys. A running node takes them out, so that it keeps no copy of a removed one.
    pub keys: Vec<ApiKey>,
    /// The file that has `keys`.
    pub key_file: Option<PathBuf>,
    /// Whether development mode is on. It enables debug logs and loopback media addresses, and
    /// allows short API secrets.
    pub development: bool,
    /// The log level or filter, such as `info`.
    pub log_level: String,
    /// Whether logs are written as JSON.
    pub log_json: bool,
    /// Port that serves Prometheus metrics, if enabled.
    pub prometheus_port: Option<u16>,
    /// User and password of the metrics port.
    pub prometheus_auth: Option<(String, Secret)>,
    /// The number of media threads.
    pub shards: u16,
    /// Minimum time between two reads of a busy shard.
    pub read_interval: Duration,
    /// How long a publisher's audio waits behind a lost packet.
    pub audio_repair_wait: Duration,
    /// Whether subscribers with bursty loss get delayed copies of their audio.
    pub has_audio_copies: bool,
    /// The UDP port of media, which all shards share.
    pub udp_port: u16,
    /// Addresses that media listens on; at least one.
    pub media_ips: Vec<IpAddr>,
    /// TCP, TLS and TURN settings.
    pub connectivity: Connectivity,
    /// Whether clients get an ICE candidate of their standby.
    pub has_standby_candidate: bool,
    /// `rtc.standby_candidate_safari`.
    pub has_safari_standby_candidate: bool,
    /// `rtc.standby_candidate_remote`.
    pub has_remote_standby_candidate: bool,
    /// Addresses advertised as ICE candidates. If empty, the host's addresses are used.
    pub node_ips: Vec<IpAddr>,
    /// How the node finds its addresses if `node_ips` is empty.
    pub addresses: AddressConfig,
    /// Whether to advertise a loopback ICE candidate.
    pub loopback_candidate: bool,
    /// Seconds between clients' pings.
    pub ping_interval_s: u32,
    /// Seconds without a pong after which clients close the signal connection.
    pub ping_timeout_s: u32,
    /// Listen address for Raft and all other inter-node RPCs.
    pub cluster_bind: SocketAddr,
    /// Address that other nodes use for RPCs to this node.
    pub cluster_advertise: Option<String>,
    /// Address to which other nodes relay media.
    pub relay_ip: Option<IpAddr>,
    /// The UDP port at `relay_ip`.
    pub relay_port: Option<u16>,
    /// URL at which clients reach this node.
    pub client_url: Option<String>,
    /// The cluster secret, shared by all nodes.
    pub secret: Option<Secret>,
    /// Whether `secret` is configured. A single node's generated one changes at each start.
    pub has_lasting_secret: bool,
    /// Further cluster secrets that this node accepts, while the secret changes.
    pub previous_secrets: Vec<Secret>,
    /// This node's availability zone.
    pub zone: Option<String>,
    /// Whether this node may become a Raft voter.
    pub may_vote: bool,
    /// Cluster addresses of other nodes. A name may resolve to several.
    pub seeds: Vec<String>,
    /// Number of seeds with empty data directories that form a new cluster.
    pub bootstrap_expect: Option<u32>,
    /// How LiveKit's workers reach the nodes.
    pub bus: Option<BusConfig>,
    /// The history of calls.
    pub history: HistoryConfig,
    /// The scheduled backups.
    pub backup: Option<BackupConfig>,
    /// TLS between nodes.
    pub cluster_tls: Option<TlsFiles>,
    /// Listen address of the admin service.
    pub admin_bind: SocketAddr,
    /// Admin address advertised to operators.
    pub admin_advertise: Option<String>,
    /// Bearer token that admin RPCs must carry.
    pub admin_token: Option<Secret>,
    /// TLS of the admin port.
    pub admin_tls: Option<TlsFiles>,
    /// Whether to serve the demo page.
    pub demo: bool,
    /// Whether the demo page may kill this process.
    pub demo_kill: bool,
    /// Whether participants may store data blobs for each other.
    pub data_blobs: bool,
    /// Webhooks, agents, data tracks and named room configurations.
    pub services: Services,
    /// Maximum participants on this node. 0 means no limit.
    pub participants_max: u32,
    /// Slow-consumer threshold for reliable data, in bits per second. Slower clients miss messages.
    /// 0 disables the threshold.
    pub slow_data_bps: u64,
    /// Maximum bytes of reliable data queued for one client. 0 selects the default.
    pub data_buffered_max: usize,
    /// The codecs that clients may use, or `None` for all supported codecs.
    pub enabled_codecs: Option<Vec<flotilla_signal::config::EnabledCodec>>,
    /// Per-node connection, memory and rate limits.
    pub limit: NodeLimits,
    /// How long a draining node fails health checks before the first participant moves.
    pub drain_notice: Duration,
    /// Participants moved per second while this node is overloaded. 0 disables rebalancing.
    pub rebalance_per_second: u32,
    /// How long this node must be overloaded before rebalancing starts.
    pub rebalance_after: Duration,
    /// Participants moved off this node per second while it drains.
    pub drain_per_second: u32,
    /// Timeout for draining at shutdown.
    pub drain_timeout: Duration,
    /// Configured LiveKit keys that have no effect.
    pub ignored: Vec<strict::Ignored>,
    /// The settings that differ from their defaults. Only [`Self::load_with_defaults`] lists them.
    pub settings: Vec<Setting>,
}

impl Config {
    /// Loads a cluster node's configuration from `body` or else `path`, then applies the environment and `overrides`.
    ///
    /// # Errors
    /// See [`ConfigError`].
    pub fn load(
        path: Option<&Path>,
        body: Option<&str>,
        overrides: &[(&str, Value)],
        environment: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, ConfigError> {
        let (root, ignored) =
            Sources::default().merge(&[], (path, body), overrides, environment)?;
        Self::from_tree(&root, ignored, false)
    }

    /// Like [`Self::load`], with `defaults` for keys that no other source sets. It also recognises a single node.
    ///
    /// # Errors
    /// See [`ConfigError`].
    pub fn load_with_defaults(
        defaults: &[(&str, Value)],
        path: Option<&Path>,
        body: Option<&str>,
        overrides: &[(&str, Value)],
        environment: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, ConfigError> {
        let mut sources = Sources::default();
        let mut config = sources
            .merge(defaults, (path, body), overrides, &environment)
            .and_then(|(root, ignored)| Self::from_any_tree(root, ignored, &environment))
            .map_err(|error| sources.locate(error))?;
        config.settings = sources.settings(&config);
        Ok(config)
    }

    fn from_any_tree(
        mut root: Value,
        ignored: Vec<strict::Ignored>,
        environment: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, ConfigError> {
        if let Some(Value::Text(path)) = root.get_mut("key_file") {
            *path = value::expand_path(path, &environment);
        }
        // The image of version 0.1.0 had its volume as the working directory.
        let home = PathBuf::from(environment(HOME_VARIABLE).unwrap_or_default());
        if let Some(path) = root.get("recording.directory").and_then(Value::text) {
            let path = home.join(&*path).to_string_lossy().into_owned();
            root.set("recording.directory", Value::Text(path));
        }
        let mut config = if single::is_single(&root) {
            single::load(root, ignored)?
        } else {
            Self::from_tree(&root, ignored, false)?
        };
        config.data_dir = home.join(config.data_dir);
        Ok(config)
    }

    fn from_tree(
        root: &Value,
        mut ignored: Vec<strict::Ignored>,
        is_single: bool,
    ) -> Result<Self, ConfigError> {
        access::check_not_empty(root)?;
        access::check_expanded("", root)?;
        let NodeFile { limit, room } = root.typed()?;
        limit.check()?;
        let connectivity = Connectivity::new(root.typed()?)?;
        let enabled_codecs = codecs::enabled(root.typed()?, &mut ignored);
        let file: File = root.typed()?;
        let (addresses, udp_port) = AddressConfig::new(root.typed()?)?;
        let bus = BusConfig::new(root.typed()?)?;

        let services = root.typed()?;
        let mut keys = root.get("keys").map_or(Ok(Vec::new()), parse_keys)?;
        if let Some(path) = &file.key_file {
            // A single node has dropped `keys` by now, as LiveKit does. They must not come back with a cluster.
            if !keys.is_empty() {
                return Err(ConfigError::value(
                    "key_file",
                    "cannot be used together with `keys` or LIVEKIT_KEYS: move the keys that are still valid into the file",
                ));
            }
            keys = read_keys(path)?;
        }
        discovery::check_seeds(&file.cluster.seeds, file.cluster.bootstrap_expect)?;
        let shards = shards::count(file.rtc.shards)?;
        let mut cluster = parse_cluster(&file)?;
        room.apply(&mut cluster.limit);
        let secret =
            access::cluster_secret(file.cluster.secret, file.cluster.secret_file.as_deref())?;
        let audio_repair_wait = file
            .rtc
            .audio_repair_wait
            .map_or(Duration::ZERO, |period| period.0);
        if audio_repair_wait > Duration::from_secs(1) {
            return Err(ConfigError::value(
                "rtc.audio_repair_wait",
                "must be at most 1s",
            ));
        }
        let signal_interval = file.signal.ping_interval.unwrap_or(5);
        let signal_timeout = file.signal.ping_timeout.unwrap_or(15);
        if signal_interval == 0 || signal_timeout < signal_interval {
            return Err(ConfigError::value(
                "signal.ping_timeout",
                "must not be less than signal.ping_interval, and neither may be 0",
            ));
        }
        let mut bind_addresses = file.bind_addresses;
        connectivity::collapse_wildcard(&mut bind_addresses);

        if !file.development && !is_single {
            access::check_api_keys(&keys, access::API_SECRET_MIN)?;
        }
        access::check_demo(&file.demo)?;
        let prometheus_auth =
            access::metrics_credentials(file.prometheus.username, file.prometheus.password)?;
        if prometheus_auth.is_none() && root.at("prometheus.password").is_some() {
            if !is_single {
                return Err(ConfigError::value("prometheus.password", access::EMPTY));
            }
            ignored.push(strict::Ignored::new(
                "prometheus.password",
                "it is empty, so the metrics need no authentication",
            ));
        }
        let region = file
            .cluster
            .region
            .clone()
            .or(file.region.clone())
            .unwrap_or_else(|| "default".into());
        let services = Services::new(services, &keys, &mut ignored)?;
        Ok(Self {
            node_id: range(
                "cluster.node_id",
                file.cluster.node_id.unwrap_or(1),
                1,
                flotilla_media::relay::link::NODE_ID_MAX,
            )?,
            has_node_id: file.cluster.node_id.is_some(),
            regions: RegionConfig::new(
                file.cluster.region_url,
                file.cluster.region_networks,
                file.cluster.region_failure_detection.map(|period| period.0),
            )?
            .with_url_failover(file.cluster.region_url_failover.map(|period| period.0))?
            .with_backups(&region, file.cluster.backup_regions)?,
            region,
            is_single,
            key_file: file.key_file,
            persistence: if is_single && file.cluster.data_dir.is_none() {
                Persistence::IfWritable
            } else {
                Persistence::Required
            },
            data_dir: file
                .cluster
                .data_dir
                .unwrap_or_else(|| "flotilla-data".into()),
            port: file.port.unwrap_or(7880),
            media_ips: match file.rtc.bind_address {
                Some(address) => vec![address],
                None if bind_addresses.is_empty() => vec![wildcard()],
                None => bind_addresses.clone(),
            },
            connectivity,
            backup: BackupConfig::new(root.typed()?, services.recording.storage.is_some())?,
            services,
            bind_addresses,
            shared_port: file.shared_port,
            keys,
            development: file.development,
            data_blobs: file.enable_participant_data_blob,
            log_level: file
                .logging
                .level
                .or(file.log_level)
                .unwrap_or_else(|| if file.development { "debug" } else { "info" }.into()),
            log_json: file.logging.json,
            prometheus_port: [file.prometheus.port, file.prometheus_port]
                .into_iter()
                .flatten()
                .find(|port| *port != 0),
            prometheus_auth,
            shards,
            read_interval: shards::read_interval(file.rtc.read_interval)?,
            audio_repair_wait,
            has_audio_copies: file.rtc.audio_copies.unwrap_or(true),
            udp_port,
            node_ips: file.rtc.node_ip.0,
            addresses,
            has_standby_candidate: file.rtc.standby_candidate.unwrap_or(true),
            has_remote_standby_candidate: file.rtc.standby_candidate_remote.unwrap_or(true),
            has_safari_standby_candidate: file.rtc.standby_candidate_safari.unwrap_or(false),
            loopback_candidate: file
                .rtc
                .enable_loopback_candidate
                .unwrap_or(file.development),
            ping_interval_s: signal_interval,
            ping_timeout_s: signal_timeout,
            cluster_bind: address("cluster.bind", file.cluster.bind.as_deref(), 7890, false)?,
            cluster_advertise: file.cluster.advertise,
            relay_ip: file.cluster.relay_ip,
            relay_port: file.cluster.relay_port,
            client_url: file.cluster.client_url,
            has_lasting_secret: secret.is_some(),
            secret,
            previous_secrets: access::previous_secrets(file.cluster.previous_secrets)?,
            zone: file.cluster.zone.filter(|zone| !zone.is_empty()),
            may_vote: file.cluster.may_vote.unwrap_or(true),
            seeds: file.cluster.seeds,
            bootstrap_expect: file.cluster.bootstrap_expect,
            bus,
            history: HistoryConfig::new(root.typed()?)?,
            cluster_tls: access::tls_files("cluster.tls", file.cluster.tls, true)?,
            admin_bind: address("admin.bind", file.admin.bind.as_deref(), 7891, true)?,
            admin_advertise: file.admin.advertise,
            admin_token: access::admin_token(file.admin.token, file.admin.token_file.as_deref())?,
            admin_tls: access::tls_files("admin.tls", file.admin.tls, false)?,
            demo: file.demo.enabled,
            demo_kill: file.demo.allow_kill,
            participants_max: file.limit.participants_max,
            slow_data_bps: file.rtc.datachannel_slow_threshold as u64,
            data_buffered_max: file.rtc.data_channel_max_buffered_amount,
            enabled_codecs,
            limit,
            rebalance_per_second: range(
                "rebalance.participants_per_second",
                u64::from(file.rebalance.participants_per_second.unwrap_or(10)),
                0,
                100_000,
            )? as u32,
            rebalance_after: file
                .rebalance
                .after
                .map_or(Duration::from_secs(3), |period| period.0),
            drain_notice: file
                .drain
                .notice
                .map_or(Duration::from_secs(2), |period| period.0),
            drain_per_second: range(
                "drain.participants_per_second",
                u64::from(file.drain.participants_per_second.unwrap_or(100)),
                1,
                100_000,
            )? as u32,
            drain_timeout: file
                .drain
                .timeout
                .map_or(Duration::from_secs(30), |period| period.0),
            cluster,
            ignored,
            settings: Vec::new(),
        })
    }

    /// The secret of one API key.
    #[cfg(test)]
    fn secret_of(&self, key: &str) -> Option<&str> {
        let known = self.keys.iter().find(|known| known.key == key)?;
        Some(&known.secret)
    }

    /// Returns each API key with its secret.
    #[must_use]
    pub fn key_pairs(&self) -> Vec<(String, String)> {
        let pair = |one: &ApiKey| (one.key.clone(), one.secret.clone());
        self.keys.iter().map(pair).collect()
    }
}

fn read_keys(path: &Path) -> Result<Vec<ApiKey>, ConfigError> {
    let place = path.display().to_string();
    let text = files::text(path)?;
    let root = yaml::parse(&place, &text)?.root;
    parse_keys(&root).map_err(|error| ConfigError::At {
        place,
        error: Box::new(error),
        hint: yaml::hint(&text, None),
    })
}

fn parse_keys(keys: &Value) -> Result<Vec<ApiKey>, ConfigError> {
    let malformed = || {
        ConfigError::value(
            "keys",
            "each entry must read `API key: secret`, with a space after the colon",
        )
    };
    let Value::Map(map) = keys else {
        return Err(malformed());
    };
    access::check_expanded("keys", keys)?;
    let entries = map.iter().map(|(key, secret)| match secret.text() {
        Some(secret) if !key.is_empty() && !key.contains('\u{a0}') && !secret.is_empty() => {
            Ok(ApiKey {
                key: key.clone(),
                secret: secret.into_owned(),
            })
        }
        _ => Err(malformed()),
    });
    entries.collect()
}

fn range(path: &str, value: u64, min: u64, max: u64) -> Result<u64, ConfigError> {
    if (min..=max).contains(&value) {
        Ok(value)
    } else if max == u64::MAX {
        Err(ConfigError::value(path, format!("must be at least {min}")))
    } else {
        Err(ConfigError::value(
            path,
            format!("must be between {min} and {max}"),
        ))
    }
}

fn address(
    path: &str,
    given: Option<&str>,
    port: u16,
    loopback: bool,
) -> Result<SocketAddr, ConfigError> {
    let host = if loopback {
        IpAddr::V4(Ipv4Addr::LOCALHOST)
    } else {
        wildcard()
    };
    let Some(text) = given else {
        return Ok(SocketAddr::new(host, port));
    };
    text.parse()
        .ok()
        .or_else(|| {
            text.parse()
                .ok()
                .map(|ip: IpAddr| SocketAddr::new(ip, port))
        })
        .or_else(|| {
            text.trim_start_matches(':')
                .parse()
                .ok()
                .map(|port: u16| SocketAddr::new(host, port))
        })
        .ok_or_else(|| {
            ConfigError::value(path, format!("`{text}` is not of the form address:port"))
        })
}

#[cfg(test)]
mod tests;
