//! The bus for LiveKit's workers: LiveKit's `redis` section, or `worker_bus` for the one that the nodes serve.

use std::net::SocketAddr;
use std::path::PathBuf;

use serde::Deserialize;

use super::{ConfigError, Secret, access, address};

const PORT: u16 = 6379;
const PASSWORD_MIN: usize = 16;

/// How LiveKit's egress, ingress and SIP workers reach the nodes.
#[derive(Clone, Debug)]
pub enum BusConfig {
    /// Nodes and workers connect to Redis.
    Redis(Box<RedisConfig>),
    /// Workers connect to a node as if it were Redis.
    Embedded {
        /// The listen address.
        bind: SocketAddr,
        /// What workers must send in `AUTH`.
        password: Secret,
    },
}

/// The connection to Redis.
#[derive(Clone, Debug)]
pub struct RedisConfig {
    /// Each `host:port` to try: one server, the members of a Redis Cluster, or the sentinels. Never empty.
    pub addresses: Vec<String>,
    /// What the addresses lead to.
    pub topology: RedisTopology,
    /// The database's number. It tells LiveKit installations on one server apart.
    pub db: u32,
    /// The login for the server.
    pub login: RedisLogin,
    /// TLS for the server and the sentinels.
    pub tls: Option<RedisTls>,
}

/// The kind of a Redis deployment.
#[derive(Clone, Debug)]
pub enum RedisTopology {
    /// One server.
    Single,
    /// A Redis Cluster, in which each member passes messages to all others.
    Cluster,
    /// Sentinels with this login, which know the master of this name.
    Sentinel(RedisLogin, String),
}

/// The arguments of `AUTH`. An empty one is not sent.
#[derive(Clone, Debug)]
pub struct RedisLogin {
    /// The name of an ACL user.
    pub username: String,
    /// That user's password, or the server's `requirepass`.
    pub password: Secret,
}

/// The section `redis.tls`. An empty text is unset.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct RedisTls {
    enabled: bool,
    /// Whether to accept any certificate.
    pub insecure: bool,
    /// The name in the server's certificate, if it is not the address's host.
    pub server_name: String,
    /// A PEM file with the authorities to trust instead of the system's.
    pub ca_cert_file: String,
    /// A PEM file with the node's certificate chain.
    pub client_cert_file: String,
    /// A PEM file with that certificate's key.
    pub client_key_file: String,
}

#[derive(Deserialize, Default)]
#[serde(default)]
pub(crate) struct BusFile {
    redis: Option<RedisSection>,
    worker_bus: Option<EmbeddedSection>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct RedisSection {
    address: String,
    username: String,
    password: String,
    sentinel_master_name: String,
    sentinel_username: String,
    sentinel_password: String,

    sentinel_addresses: Option<Vec<String>>,
    cluster_addresses: Option<Vec<String>>,
    use_tls: bool,
    db: u32,
    tls: Option<RedisTls>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct EmbeddedSection {
    bind: String,
    password: String,
    password_file: Option<PathBuf>,
}

impl BusConfig {
    pub(crate) fn new(file: BusFile) -> Result<Option<Self>, ConfigError> {
        let redis = RedisConfig::new(file.redis.unwrap_or_default())?;
        let own = file.worker_bus.unwrap_or_default();
        let [bind, password] =
            [own.bind, own.password].map(|text| Some(text).filter(|text| !text.is_empty()));
        match access::secret(
            "worker_bus.password",
            PASSWORD_MIN,
            password,
            own.password_file.as_deref(),
        )? {
            None if bind.is_some() => Err(ConfigError::value(
                "worker_bus.password",
                "is needed, because workers get the credentials of trunks and stores",
            )),
            None => Ok(redis.map(|redis| Self::Redis(Box::new(redis)))),
            Some(_) if redis.is_some() => Err(ConfigError::value(
                "worker_bus",
                "replaces Redis: remove either this section or `redis`",
            )),
            Some(password) => Ok(Some(Self::Embedded {
                bind: address("worker_bus.bind", bind.as_deref(), PORT, true)?,
                password,
            })),
        }
    }

    /// Returns the listen address of the embedded bus.
    #[must_use]
    pub const fn bind(&self) -> Option<SocketAddr> {
        match self {
            Self::Embedded { bind, .. } => Some(*bind),
            Self::Redis(_) => None,
        }
    }
}

impl RedisConfig {
    /// As in LiveKit, sentinels take precedence over a cluster, and that over `address`.
    fn new(section: RedisSection) -> Result<Option<Self>, ConfigError> {
        let login = |username, password| RedisLogin {
            username,
            password: Secret(password),
        };
        let [sentinels, members] =
            [section.sentinel_addresses, section.cluster_addresses].map(Option::unwrap_or_default);
        let (path, addresses, topology) = if !sentinels.is_empty() {
            if section.sentinel_master_name.is_empty() {
                return Err(ConfigError::value(
                    "redis.sentinel_master_name",
                    "is needed with sentinel_addresses",
                ));
            }
            (
                "redis.sentinel_addresses",
                sentinels,
                RedisTopology::Sentinel(
                    login(section.sentinel_username, section.sentinel_password),
                    section.sentinel_master_name,
                ),
            )
        } else if !members.is_empty() {
            ("redis.cluster_addresses", members, RedisTopology::Cluster)
        } else if !section.address.is_empty() {
            (
                "redis.address",
                vec![section.address],
                RedisTopology::Single,
            )
        } else {
            return Ok(None);
        };
        if addresses
            .iter()
            .any(|address| Self::split(address).is_none())
        {
            return Err(ConfigError::value(
                path,
                "must be host:port, without a scheme or a password",
            ));
        }
        let tls = section
            .tls
            .filter(|tls| tls.enabled)
            .or_else(|| section.use_tls.then(RedisTls::default));
        Ok(Some(Self {
            addresses,
            topology,
            db: section.db,
            login: login(section.username, section.password),
            tls,
        }))
    }

    /// Returns the host and the port of an address. An empty host is this one, as in Go.
    #[must_use]
    pub fn split(address: &str) -> Option<(&str, u16)> {
        let (host, port) = address
            .rsplit_once(':')
            .filter(|(host, _)| !host.contains(['/', '@']))?;
        Some((
            if host.is_empty() {
                "localhost"
            } else {
                host.trim_matches(['[', ']'])
            },
            port.parse().ok()?,
        ))
    }
}

#[cfg(test)]
mod tests {
    use crate::Config;

    #[test]
    fn unusable_bus_is_refused_by_its_key() {
        for (body, key) in [
            (
                "worker_bus: { bind: '0.0.0.0:6379' }",
                "worker_bus.password",
            ),
            ("worker_bus: { password: short }", "worker_bus.password"),
            (
                "{ worker_bus: { password: sixteen-or-more-letters }, redis: { address: 'a:1' } }",
                "`redis`",
            ),
            ("redis: { address: 'redis://a:1' }", "redis.address"),
            (
                "redis: { sentinel_addresses: ['a:1'] }",
                "redis.sentinel_master_name",
            ),
        ] {
            let error = Config::load(None, Some(body), &[], |_| None)
                .expect_err(body)
                .to_string();
            assert!(error.contains(key), "{error}");
        }
    }
}
