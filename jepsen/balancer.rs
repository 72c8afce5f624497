//! A TCP load balancer with health checks, as deployments have in front of the nodes.
//!
//! Each client has its own port, which leads to its preferred node or the next healthy one.
//! Connections wait while no node is healthy. The request line shows whether a client joins or
//! resumes.
//!
//! The health check is `GET /` every 100 ms, with a 300 ms timeout. After a status other than 200,
//! a node gets no new connections. If a node does not respond, its connections are also reset.
//! [`LoadBalancer::set_resetting`] makes it as passive as a typical cloud balancer.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result};
use base64::Engine as _;
use livekit_protocol as proto;
use prost::Message as _;
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

use crate::clock::{Ms, now_ms};

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const CHECK_TIMEOUT: Duration = Duration::from_millis(300);
/// The longer health check timeout, used while the test expects no node to hang. See
/// [`LoadBalancer::expect_silence`].
const CHECK_TIMEOUT_RELAXED: Duration = Duration::from_secs(2);
/// The health check timeout of a balancer that resets nothing.
const CHECK_TIMEOUT_PASSIVE: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
/// Maximum time that a connection waits for a healthy node. It is below the 5 s timeout of the
/// Python and Node SDKs.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum number of bytes read to find the request line.
const HEAD_MAX: usize = 32 * 1024;

/// The kind of request on a new connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RequestKind {
    /// A signal connection that starts a new session.
    Join,
    /// Resumption of an existing session.
    Resume,
    /// Any other HTTP request.
    Other,
}

/// A record of one connection that a client opened to the load balancer.
#[derive(Clone, Debug)]
pub(crate) struct ConnectAttempt {
    pub(crate) at: Ms,
    pub(crate) client: usize,
    pub(crate) node: u64,
    pub(crate) request: RequestKind,
}

/// A change in a node's health check result.
#[derive(Clone, Debug)]
pub(crate) struct HealthChange {
    pub(crate) at: Ms,
    pub(crate) node: u64,
    pub(crate) up: bool,
}

/// The load balancer, with one listener per client. Connection tasks share its state and lock it
/// only briefly.
pub(crate) struct LoadBalancer {
    shared: Arc<Shared>,
    ports: Vec<u16>,
    _tasks: JoinSet<()>,
}

struct Shared {
    nodes: Vec<SocketAddr>,
    /// Whether each node is healthy and gets new connections.
    up: watch::Sender<Vec<bool>>,
    /// Whether each node responds to health checks, with any status.
    responsive: watch::Sender<Vec<bool>>,
    /// False during a simulated power loss, when the load balancer accepts and forwards nothing.
    power: watch::Sender<bool>,
    expects_silence: AtomicBool,
    is_refusing: AtomicBool,
    is_resetting: AtomicBool,
    rebalance: Notify,
    preferred: Mutex<Vec<u64>>,
    attempts: Mutex<Vec<ConnectAttempt>>,
    health_changes: Mutex<Vec<HealthChange>>,
}

impl LoadBalancer {
    /// Opens one listener per client on `address`. `preferred` holds each client's node.
    pub(crate) async fn open(
        address: IpAddr,
        nodes: Vec<SocketAddr>,
        preferred: Vec<u64>,
    ) -> Result<Self> {
        let (up, _) = watch::channel(vec![true; nodes.len()]);
        let (responsive, _) = watch::channel(vec![true; nodes.len()]);
        let clients = preferred.len();
        let shared = Arc::new(Shared {
            nodes,
            responsive,
            up,
            power: watch::Sender::new(true),
            expects_silence: AtomicBool::new(true),
            is_refusing: AtomicBool::new(false),
            is_resetting: AtomicBool::new(true),
            rebalance: Notify::new(),
            preferred: Mutex::new(preferred),
            attempts: Mutex::default(),
            health_changes: Mutex::default(),
        });
        let mut tasks = JoinSet::new();
        for index in 0..shared.nodes.len() {
            tasks.spawn(check(shared.clone(), index));
        }
        let mut ports = Vec::new();
        for client in 0..clients {
            let listener = TcpListener::bind((address, 0)).await?;
            ports.push(listener.local_addr()?.port());
            tasks.spawn(accept(shared.clone(), listener, client));
        }
        Ok(Self {
            shared,
            ports,
            _tasks: tasks,
        })
    }

    /// Returns the listen port for a client.
    pub(crate) fn port(&self, client: usize) -> u16 {
        self.ports[client]
    }

    /// Sets the preferred node for a client's next connection.
    pub(crate) fn set_preferred(&self, client: usize, node: u64) {
        self.shared.preferred.lock().expect("lock is not poisoned")[client] = node;
    }

    /// Turns the load balancer's simulated power on or off. Existing connections are reset when the
    /// power returns.
    pub(crate) fn set_power(&self, on: bool) {
        self.shared.power.send_replace(on);
    }

    /// Sets whether the test expects a node to stop responding. While `expected` is false, health
    /// checks use a longer timeout, so that a slow node keeps its connections.
    pub(crate) fn expect_silence(&self, expected: bool) {
        self.shared
            .expects_silence
            .store(expected, Ordering::Relaxed);
    }

    /// Sets whether a silent node loses its connections. If not, it also gets new ones for 5 s.
    pub(crate) fn set_resetting(&self, is_resetting: bool) {
        self.shared
            .is_resetting
            .store(is_resetting, Ordering::Relaxed);
    }

    /// Sets whether new connections fail, as when DNS still points to a dead region. A balancer that resets
    /// nothing leaves them unanswered.
    pub(crate) fn set_refusing(&self, is_refusing: bool) {
        self.shared
            .is_refusing
            .store(is_refusing, Ordering::Relaxed);
    }

    /// Resets each connection whose backend is not its client's preferred node.
    pub(crate) fn rebalance(&self) {
        self.shared.rebalance.notify_waiters();
    }

    /// Whether a node passes its health check.
    pub(crate) fn is_up(&self, node: u64) -> bool {
        self.shared.up.borrow()[index_of(node)]
    }

    /// Returns the connections opened since `at`.
    pub(crate) fn attempts_since(&self, at: Ms) -> Vec<ConnectAttempt> {
        let attempts = self.shared.attempts.lock().expect("lock is not poisoned");
        attempts
            .iter()
            .filter(|attempt| attempt.at >= at)
            .cloned()
            .collect()
    }

    /// Returns the first time since `at` that `node` was marked down.
    pub(crate) fn marked_down_since(&self, node: u64, at: Ms) -> Option<Ms> {
        let health_changes = self
            .shared
            .health_changes
            .lock()
            .expect("lock is not poisoned");
        health_changes
            .iter()
            .find(|change| change.node == node && !change.up && change.at >= at)
            .map(|change| change.at)
    }
}

fn index_of(node: u64) -> usize {
    usize::try_from(node).expect("small") - 1
}

async fn check(shared: Arc<Shared>, index: usize) {
    // Check larger clusters less often, because the checks compete with the nodes for CPU.
    let mut tick = tokio::time::interval(CHECK_INTERVAL * (shared.nodes.len() as u32 / 3).max(1));
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        let is_resetting = || shared.is_resetting.load(Ordering::Relaxed);
        let limit = if !is_resetting() {
            CHECK_TIMEOUT_PASSIVE
        } else if shared.expects_silence.load(Ordering::Relaxed) {
            CHECK_TIMEOUT
        } else {
            CHECK_TIMEOUT_RELAXED
        };
        let response = tokio::time::timeout(limit, is_healthy(shared.nodes[index])).await;
        let (responsive, healthy) = match response {
            Ok(Ok(healthy)) => (true, healthy),
            // A check may have begun before the fault that turned the resets off.
            Ok(Err(_)) | Err(_) => (!is_resetting(), false),
        };
        shared.responsive.send_if_modified(|all| {
            let before = std::mem::replace(&mut all[index], responsive);
            before != responsive
        });
        let changed = shared.up.send_if_modified(|up| {
            let changed = up[index] != healthy;
            up[index] = healthy;
            changed
        });
        if changed {
            let change = HealthChange {
                at: now_ms(),
                node: index as u64 + 1,
                up: healthy,
            };
            shared
                .health_changes
                .lock()
                .expect("lock is not poisoned")
                .push(change);
        }
    }
}

async fn is_healthy(address: SocketAddr) -> Result<bool> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
    let mut response = [0; 12];
    stream.read_exact(&mut response).await?;
    Ok(response.ends_with(b" 200"))
}

async fn accept(shared: Arc<Shared>, listener: TcpListener, client: usize) {
    let mut connections = JoinSet::new();
    let mut power = shared.power.subscribe();
    loop {
        if power.wait_for(|on| *on).await.is_err() {
            return;
        }
        tokio::select! {
            accepted = listener.accept() => if let Ok((stream, _)) = accepted {
                connections.spawn(splice(shared.clone(), stream, client));
            },
            Some(_) = connections.join_next() => {}
        }
    }
}

/// Proxies one connection until either side closes or the node stops responding.
async fn splice(shared: Arc<Shared>, mut client_side: TcpStream, client: usize) {
    let _ = client_side.set_nodelay(true);
    let Ok(head) = read_head(&mut client_side).await else {
        return;
    };
    if shared.is_refusing.load(Ordering::Relaxed) {
        if !shared.is_resetting.load(Ordering::Relaxed) {
            let _ = tokio::io::copy(&mut client_side, &mut tokio::io::sink()).await;
        }
        return reset(&client_side);
    }
    let found = tokio::time::timeout(QUEUE_TIMEOUT, connect(&shared, client)).await;
    let Ok((node, mut node_side)) = found else {
        reset(&client_side);
        return;
    };
    let _ = node_side.set_nodelay(true);
    let attempt = ConnectAttempt {
        at: now_ms(),
        client,
        node,
        request: classify(&head),
    };
    shared
        .attempts
        .lock()
        .expect("lock is not poisoned")
        .push(attempt);
    let mut responsive = shared.responsive.subscribe();
    let mut power = shared.power.subscribe();
    let forwarding = async {
        node_side.write_all(&head).await?;
        tokio::io::copy_bidirectional(&mut client_side, &mut node_side).await
    };
    let is_fallback = shared.preferred.lock().expect("lock is not poisoned")[client] != node;
    let ended = tokio::select! {
        biased;
        _ = power.wait_for(|on| !*on) => false,
        () = shared.rebalance.notified(), if is_fallback => false,
        ended = forwarding => ended.is_ok(),
        _ = responsive.wait_for(|responsive| !responsive[index_of(node)]) => false,
    };
    if !ended {
        // During a simulated power loss, delay the TCP resets until the power returns.
        let _ = power.wait_for(|on| *on).await;
        reset(&client_side);
        reset(&node_side);
    }
}

/// Makes closing the stream send a TCP RST.
fn reset(stream: &TcpStream) {
    let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
}

async fn read_head(stream: &mut TcpStream) -> Result<Vec<u8>> {
    let mut head = Vec::with_capacity(4096);
    while !head.contains(&b'\n') && head.len() < HEAD_MAX {
        if stream.read_buf(&mut head).await? == 0 {
            break;
        }
    }
    Ok(head)
}

/// Connects to the client's preferred node or the next healthy one. Waits indefinitely for a
/// healthy node.
async fn connect(shared: &Shared, client: usize) -> (u64, TcpStream) {
    let mut up = shared.up.subscribe();
    loop {
        if let Some(connected) = attempt(shared, client).await {
            return connected;
        }
        if up.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

async fn attempt(shared: &Shared, client: usize) -> Option<(u64, TcpStream)> {
    let preferred = shared.preferred.lock().expect("lock is not poisoned")[client];
    let count = shared.nodes.len();
    for step in 0..count {
        let index = (index_of(preferred) + step) % count;
        if !shared.up.borrow()[index] {
            continue;
        }
        let attempt = TcpStream::connect(shared.nodes[index]);
        if let Ok(Ok(stream)) = tokio::time::timeout(CONNECT_TIMEOUT, attempt).await {
            return Some((index as u64 + 1, stream));
        }
    }
    None
}

/// Classifies an HTTP request as join, resume or other. On `/rtc`, the resume flag is a query
/// parameter. On `/rtc/v1`, it is inside the encoded join request.
fn classify(head: &[u8]) -> RequestKind {
    let line = head.split(|byte| *byte == b'\r').next().unwrap_or_default();
    let line = String::from_utf8_lossy(line);
    let target = line.split(' ').nth(1).unwrap_or_default();
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    if path != "/rtc" && path != "/rtc/v1" {
        return RequestKind::Other;
    }
    let value = |name: &str| {
        query.split('&').find_map(|pair| {
            let (key, value) = pair.split_once('=')?;
            (key == name).then_some(value)
        })
    };
    let resumes = value("reconnect").is_some_and(|value| value == "1" || value == "true")
        || value("join_request").is_some_and(|text| is_reconnect(text).unwrap_or(false));
    if resumes {
        RequestKind::Resume
    } else {
        RequestKind::Join
    }
}

fn is_reconnect(text: &str) -> Result<bool> {
    use base64::alphabet::URL_SAFE;
    use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
    let text = text.replace("%3D", "=").replace("%3d", "=");
    let lenient = GeneralPurpose::new(
        &URL_SAFE,
        GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
    );
    let wrapped = proto::WrappedJoinRequest::decode(&lenient.decode(text)?[..])?;
    let bytes = if wrapped.compression == proto::wrapped_join_request::Compression::Gzip as i32 {
        use std::io::Read as _;
        let mut plain = Vec::new();
        flate2::read::GzDecoder::new(&wrapped.join_request[..])
            .take(1 << 20)
            .read_to_end(&mut plain)
            .context("a join request in gzip")?;
        plain
    } else {
        wrapped.join_request
    };
    Ok(proto::JoinRequest::decode(&bytes[..])?.reconnect)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(reconnect: bool) -> String {
        let join = proto::JoinRequest {
            reconnect,
            ..Default::default()
        };
        let wrapped = proto::WrappedJoinRequest {
            join_request: join.encode_to_vec(),
            ..Default::default()
        };
        base64::engine::general_purpose::URL_SAFE.encode(wrapped.encode_to_vec())
    }

    #[test]
    fn load_balancer_distinguishes_session_resumes_from_joins_by_the_request_url() {
        let line = |target: String| classify(format!("GET {target} HTTP/1.1\r\n").as_bytes());
        assert_eq!(line("/rtc?reconnect=1&sid=x".into()), RequestKind::Resume);
        assert_eq!(line("/rtc?auto_subscribe=1".into()), RequestKind::Join);
        let back = request(true);
        let new = request(false);
        assert_eq!(
            line(format!("/rtc/v1?join_request={back}")),
            RequestKind::Resume
        );
        assert_eq!(
            line(format!("/rtc/v1?join_request={new}")),
            RequestKind::Join
        );
        assert_eq!(line("/rtc/validate?reconnect=1".into()), RequestKind::Other);
        assert_eq!(line("/rtc/v1?join_request=%%%".into()), RequestKind::Join);
    }

    #[tokio::test]
    async fn client_is_routed_to_the_next_node_when_its_node_fails() -> Result<()> {
        let node =
            async |name: &'static [u8]| -> Result<(SocketAddr, tokio::task::JoinHandle<()>)> {
                let listener = TcpListener::bind("127.0.0.1:0").await?;
                let address = listener.local_addr()?;
                let serving = tokio::spawn(async move {
                    let mut open = Vec::new();
                    while let Ok((mut stream, _)) = listener.accept().await {
                        let mut request = [0; 64];
                        let Ok(count) = stream.read(&mut request).await else {
                            continue;
                        };
                        if request[..count].starts_with(b"GET / ") {
                            let _ = stream.write_all(b"HTTP/1.0 200 OK\r\n\r\n").await;
                        } else {
                            let _ = stream.write_all(name).await;
                            open.push(stream);
                        }
                    }
                });
                Ok((address, serving))
            };
        let (first, first_serves) = node(b"one").await?;
        let (second, _second_serves) = node(b"two").await?;
        let balancer =
            LoadBalancer::open([127, 0, 0, 1].into(), vec![first, second], vec![1]).await?;
        let request = async || -> Result<(TcpStream, Vec<u8>)> {
            let mut stream = TcpStream::connect(("127.0.0.1", balancer.port(0))).await?;
            stream.write_all(b"GET /rtc HTTP/1.1\r\n\r\n").await?;
            let mut name = vec![0; 3];
            stream.read_exact(&mut name).await?;
            Ok((stream, name))
        };
        let (mut open, name) = request().await?;
        assert_eq!(name, b"one");
        let killed = now_ms();
        first_serves.abort();
        let broken = tokio::time::timeout(Duration::from_secs(5), open.read(&mut [0; 8])).await?;
        assert!(broken.is_err() || broken.is_ok_and(|count| count == 0));
        assert_eq!(request().await?.1, b"two");
        assert!(
            balancer
                .attempts_since(killed)
                .iter()
                .all(|attempt| attempt.node == 2)
        );
        Ok(())
    }
}
