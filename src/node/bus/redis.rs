//! The node's two connections to Redis: one publishes, and one has the node's fixed subscriptions.
//!
//! The bus sets no key, so any member of a Redis Cluster will do. It opens the streams itself, because the
//! `redis` crate cannot verify a certificate against `redis.tls.server_name`. No message is ever sent twice.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use flotilla_config::{BusConfig, Config, RedisConfig, RedisLogin, RedisTls, RedisTopology, files};
use flotilla_control::single::{Announcement, Reaction};
use flotilla_signal::api::worker::CallError;
use futures_util::StreamExt as _;
use redis::aio::{MultiplexedConnection, PubSub};
use redis::{AsyncConnectionConfig, Cmd, FromRedisValue, RedisConnectionInfo, Value, cmd};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tracing::{info, warn};

use super::{Bus, lock};

use crate::tls::{Trust, client_builder};

/// Timeout for connecting, and for a ping.
const TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout for a command on the path of an API call.
const COMMAND_TIMEOUT: Duration = Duration::from_millis(800);
/// Interval at which both connections are pinged, and a sentinel is asked for the master.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const RECONNECT_DELAY: Duration = Duration::from_millis(250);

/// How long a starting single node waits for an earlier server, if its announcement may have reached one.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// The client for a `redis` section.
pub struct Redis {
    config: RedisConfig,
    tls: Option<TlsConnector>,
    /// Set by the task that connects, and cloned by each that publishes.
    publisher: Mutex<Option<MultiplexedConnection>>,
    /// `None` if the operator has declared that this node is alone.
    announcement: Option<Announcement>,
    /// Notified when no earlier server can answer.
    no_answer: Notify,
}

impl Bus {
    /// Delays a single node's start, so that it gets no client before an earlier server has answered.
    pub async fn await_earlier_servers(&self) {
        if let Some(redis) = &self.0.redis
            && redis.announcement.as_ref().is_some_and(|own| own.is_single)
        {
            let _ = timeout(ANSWER_TIMEOUT, redis.no_answer.notified()).await;
        }
    }

    /// Keeps the node connected to Redis, if it has any. Returns only if this single node must stop.
    /// `open` is false while the node stops, so that its replacement can start.
    pub async fn follow_redis(self, open: Arc<AtomicBool>) -> anyhow::Error {
        let Some(redis) = &self.0.redis else {
            return std::future::pending().await;
        };
        let is_up = self.0.metrics.services.bus_up.with_label_values(&["redis"]);
        let mut logged = std::collections::BTreeSet::new();
        let mut addresses = redis.config.addresses.clone();
        loop {
            let address = &addresses[0];
            let error = match redis.serve(&self, address, &open, || is_up.set(1)).await {
                Err(error) => error,
                Ok(earlier) => {
                    return anyhow!(
                        "another Flotilla server ({:?}) uses the Redis at {address}. Nodes do not share rooms through Redis, \
                         so this one stops. For one cluster, set cluster.secret, cluster.seeds and cluster.bootstrap_expect on all. \
                         For separate servers, give each its own redis.db; see docs/migrating-from-livekit.md",
                        earlier.name
                    );
                }
            };
            // No earlier server can answer without a connection, so a starting node stops waiting.
            redis.no_answer.notify_one();
            is_up.set(0);
            // A publisher shows that the connection has worked. Each distinct error is logged once per outage.
            if lock(&redis.publisher).take().is_some() {
                logged.clear();
            }
            let error = files::describe(&format_args!("{error:#}"));
            if logged.insert(error.clone()) {
                warn!(
                    address,
                    error,
                    "cannot use Redis, so egress, ingress and SIP workers are out of reach; retrying"
                );
            }
            sleep(RECONNECT_DELAY).await;
            addresses.rotate_left(1);
        }
    }
}

impl Redis {
    /// Creates the client, if the node has a `redis` section. Reads the files of `redis.tls`.
    ///
    /// # Errors
    /// One of them cannot be used.
    pub fn of(node: &Config, may_bootstrap: bool) -> anyhow::Result<Option<Self>> {
        let Some(BusConfig::Redis(config)) = &node.bus else {
            return Ok(None);
        };
        // With a cluster secret but no seeds, LiveKit's command line also bootstraps each node.
        let is_single = may_bootstrap && node.seeds.is_empty();
        let host = gethostname::gethostname();
        let announcement = Announcement {
            started_at_ms: crate::clock::wall_clock_ms(),
            name: format!("{}, process {}", host.display(), std::process::id()),
            is_single,
        };
        Ok(Some(Self {
            config: (**config).clone(),
            tls: config.tls.as_ref().map(connector).transpose()?,
            publisher: Mutex::default(),
            announcement: (!is_single || node.bootstrap_expect.is_none()).then_some(announcement),
            no_answer: Notify::new(),
        }))
    }

    pub(super) async fn publish(&self, channel: &str, payload: &[u8]) -> Result<(), CallError> {
        let reply = self.query(cmd("PUBLISH").arg(channel).arg(payload)).await?;
        reply.extract_error().map(drop).map_err(|error| {
            warn!(%error, "Redis refuses to publish");
            CallError::BusDown
        })
    }

    pub(super) async fn has_subscriber(&self, channel: &str) -> Result<bool, CallError> {
        let count = self.pubsub::<(String, u64)>("NUMSUB", channel).await?;
        // A member of a cluster counts only its own clients.
        Ok(count.is_none_or(|(_, count)| count > 0)
            || matches!(self.config.topology, RedisTopology::Cluster))
    }

    /// Returns `None` if Redis refuses the command. LiveKit does not need it, so an ACL may lack it.
    async fn pubsub<T: FromRedisValue>(
        &self,
        subcommand: &str,
        argument: &str,
    ) -> Result<Option<T>, CallError> {
        Ok(T::from_redis_value(
            self.query(cmd("PUBSUB").arg(subcommand).arg(argument))
                .await?,
        )
        .ok())
    }

    async fn query(&self, command: &Cmd) -> Result<Value, CallError> {
        let mut connection = lock(&self.publisher).clone().ok_or(CallError::BusDown)?;
        within(COMMAND_TIMEOUT, connection.send_packed_command(command))
            .await
            .map_err(|error| {
                warn!(%error, "a command to Redis has failed");
                CallError::BusDown
            })
    }

    /// Connects through `address`, and passes messages to `bus` until the connection fails.
    /// Returns the announcement of an earlier server, if this node must stop.
    async fn serve(
        &self,
        bus: &Bus,
        address: &str,
        open: &AtomicBool,
        set_up: impl Fn(),
    ) -> anyhow::Result<Announcement> {
        let server = within(TIMEOUT, self.locate(address)).await?;
        let (mut publisher, login) =
            within(TIMEOUT, self.connect(&server, &self.config.login)).await?;
        self.check_primary(&mut publisher).await?;
        let subscribe = async {
            let mut subscriber = PubSub::new(&login, self.open(&server).await?).await?;
            subscriber.ping::<()>().await?;
            for channel in bus.0.channels.keys() {
                subscriber.subscribe(channel).await?;
            }
            anyhow::Ok(subscriber.split())
        };
        // Each channel takes a round trip.
        let (mut subscriber, mut messages) = within(4 * TIMEOUT, subscribe).await?;
        *lock(&self.publisher) = Some(publisher.clone());
        set_up();
        info!(server, "connected to Redis, the bus for LiveKit's workers");
        if self
            .pubsub::<Vec<String>>("CHANNELS", "Keepalive|*")
            .await
            .is_ok_and(|channels| !channels.unwrap_or_default().is_empty())
        {
            warn!(
                "a LiveKit server uses this Redis too, and each will get some of the other's SIP calls and egress results; give Flotilla its own bus"
            );
        }
        // Channels ignore the database's number.
        let channel = format!("flotilla|servers|{}", self.config.db);
        let own = || {
            let mut own = self.announcement.clone()?;
            // Other nodes may have joined it since.
            own.is_single &= bus.0.remote.group.state().all_nodes().nth(1).is_none();
            Some(own)
        };
        if let Some(own) = own() {
            let announce = async {
                subscriber.subscribe(&channel).await?;
                if own.is_single {
                    cmd("PUBLISH")
                        .arg(&channel)
                        .arg(own.encode())
                        .query_async(&mut publisher)
                        .await
                } else {
                    Ok(0)
                }
            };
            match timeout(TIMEOUT, announce).await? {
                // The only receiver is this node's own subscription, so no earlier server exists. A member of a Redis
                // Cluster counts only its own clients.
                Ok(1_u64) if !matches!(self.config.topology, RedisTopology::Cluster) => {
                    self.no_answer.notify_one()
                }
                Ok(_) => {}
                // An ACL may permit only LiveKit's channels.
                Err(error) => {
                    warn!(channel, %error, "cannot look for other servers on this Redis; two single nodes would split rooms")
                }
            }
        }
        // The connections can stay open when Redis freezes or its master changes. Only these checks notice that.
        let check = async {
            loop {
                sleep(CHECK_INTERVAL).await;
                within(TIMEOUT, subscriber.ping::<()>()).await?;
                self.check_primary(&mut publisher).await?;
                ensure!(
                    self.current_master()
                        .await
                        .is_none_or(|master| master == server),
                    "the sentinels have chosen another master"
                );
            }
        };
        let receive = async {
            while let Some(message) = messages.next().await {
                if message.get_channel_name() != channel {
                    bus.receive(message.get_channel_name(), message.get_payload_bytes());
                } else if let Some((own, other)) =
                    own().zip(Announcement::decode(message.get_payload_bytes()))
                {
                    match own.react(&other) {
                        Reaction::Stop => return Ok(other),
                        Reaction::Answer if open.load(Ordering::Relaxed) => {
                            warn!(
                                other = other.name,
                                "a single node has started on this Redis, and must stop"
                            );
                            ensure!(
                                self.publish(&channel, own.encode().as_bytes())
                                    .await
                                    .is_ok(),
                                "cannot answer it"
                            );
                        }
                        Reaction::Answer | Reaction::Ignore => {}
                    }
                }
            }
            bail!("Redis has closed the connection")
        };
        tokio::select! { failure = check => failure, failure = receive => failure }
    }

    /// Fails if the server is silent, or a replica. That accepts `PUBLISH`, but passes nothing to its primary.
    async fn check_primary(&self, connection: &mut MultiplexedConnection) -> anyhow::Result<()> {
        // An error is an answer too, because an ACL may lack the command.
        let role = within(TIMEOUT, connection.send_packed_command(&cmd("ROLE"))).await?;
        let is_replica = matches!(&role, Value::Array(parts) if parts.first() == Some(&Value::BulkString(b"slave".into())));
        // The members of a Redis Cluster share all messages.
        ensure!(
            !is_replica || matches!(self.config.topology, RedisTopology::Cluster),
            "this Redis is a replica; its address must lead to the primary"
        );
        Ok(())
    }

    /// Opens a connection to the server that has `key`.
    pub(super) async fn connect_for(&self, key: &str) -> anyhow::Result<MultiplexedConnection> {
        let through = async |address: &str| {
            let (mut connection, _) = self
                .connect(&self.locate(address).await?, &self.config.login)
                .await?;
            let Err(error) = cmd("HLEN").arg(key).exec_async(&mut connection).await else {
                return anyhow::Ok(connection);
            };
            // A member of a Redis Cluster names the one with the key's slot.
            match error.redirect_node() {
                Some((member, _)) => Ok(self.connect(member, &self.config.login).await?.0),
                None => Err(error.into()),
            }
        };
        let mut result = Err(anyhow!("redis has no address"));
        for address in &self.config.addresses {
            result = within(TIMEOUT, through(address)).await;
            if result.is_ok() {
                break;
            }
        }
        result
    }

    /// Returns the master by the first sentinel that answers, if there are sentinels.
    async fn current_master(&self) -> Option<String> {
        let RedisTopology::Sentinel(..) = self.config.topology else {
            return None;
        };
        for sentinel in &self.config.addresses {
            if let Ok(master) = within(TIMEOUT, self.locate(sentinel)).await {
                return Some(master);
            }
        }
        None
    }

    /// Returns the server that a configured address leads to.
    async fn locate(&self, address: &str) -> anyhow::Result<String> {
        let RedisTopology::Sentinel(login, name) = &self.config.topology else {
            return Ok(address.to_owned());
        };
        let (mut sentinel, _) = self.connect(address, login).await?;
        let master: Option<(String, u16)> = cmd("SENTINEL")
            .arg("get-master-addr-by-name")
            .arg(name)
            .query_async(&mut sentinel)
            .await?;
        let (host, port) =
            master.context("the sentinel does not know redis.sentinel_master_name")?;
        Ok(format!("{host}:{port}"))
    }

    /// Returns a connection, and the login that the server has accepted. Before version 6, Redis knows no user.
    /// Since then, a server without a password accepts any, but only with the user's name.
    async fn connect(
        &self,
        address: &str,
        login: &RedisLogin,
    ) -> anyhow::Result<(MultiplexedConnection, RedisConnectionInfo)> {
        let given = settings(login);
        match self.connect_with(address, given.clone()).await {
            Err(error) if error.is::<redis::RedisError>() && login.username.is_empty() => self
                .connect_with(address, given.set_username("default"))
                .await
                .or(Err(error)),
            result => result,
        }
    }

    async fn connect_with(
        &self,
        address: &str,
        login: RedisConnectionInfo,
    ) -> anyhow::Result<(MultiplexedConnection, RedisConnectionInfo)> {
        let config = AsyncConnectionConfig::new().set_response_timeout(Some(TIMEOUT));
        let (connection, driver) =
            MultiplexedConnection::new_with_config(&login, self.open(address).await?, config)
                .await?;
        // The driver ends with the last clone of the connection.
        tokio::spawn(driver);
        Ok((connection, login))
    }

    async fn open(&self, address: &str) -> anyhow::Result<Box<dyn Stream>> {
        let (host, port) = RedisConfig::split(address).context("the address is not host:port")?;
        let stream = TcpStream::connect((host, port)).await?;
        stream.set_nodelay(true)?;
        let Some((connector, tls)) = self.tls.as_ref().zip(self.config.tls.as_ref()) else {
            return Ok(Box::new(stream));
        };
        let name = if tls.server_name.is_empty() {
            host
        } else {
            &tls.server_name
        };
        Ok(Box::new(
            connector
                .connect(ServerName::try_from(name)?.to_owned(), stream)
                .await?,
        ))
    }
}

async fn within<T, E: Into<anyhow::Error>>(
    limit: Duration,
    step: impl Future<Output = Result<T, E>>,
) -> anyhow::Result<T> {
    timeout(limit, step)
        .await
        .ok()
        .context("Redis does not answer")?
        .map_err(Into::into)
}

fn settings(login: &RedisLogin) -> RedisConnectionInfo {
    let settings = RedisConnectionInfo::default().set_skip_set_lib_name();
    match (login.username.as_str(), login.password.0.as_str()) {
        (_, "") => settings,
        ("", password) => settings.set_password(password),
        (username, password) => settings.set_username(username).set_password(password),
    }
}

fn connector(tls: &RedisTls) -> anyhow::Result<TlsConnector> {
    let builder = client_builder(match tls.ca_cert_file.as_str() {
        _ if tls.insecure => Trust::Any,
        "" => Trust::System,
        path => Trust::Roots(files::certificates(path.as_ref()).context("redis.tls.ca_cert_file")?),
    });
    let config = if tls.client_cert_file.is_empty() {
        builder.with_no_client_auth()
    } else {
        let identity = files::identity(tls.client_cert_file.as_ref(), tls.client_key_file.as_ref());
        let (chain, key) = identity.context("redis.tls.client_cert_file and client_key_file")?;
        builder.with_client_auth_cert(chain, key)?
    };
    Ok(Arc::new(config).into())
}
