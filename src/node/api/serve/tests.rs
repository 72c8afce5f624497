//! Tests of HTTP connection limits and timeouts, with misbehaving clients on real sockets.

use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::ws::{Message as Frame, WebSocketUpgrade};
use axum::routing::{any, get, post};
use bytes::Bytes;
use flotilla_config::NodeLimits;
use flotilla_model::id::NodeId;
use flotilla_net::memory::Budget;
use flotilla_net::tcp::limiter::{ConnectionLimiter, ConnectionLimits};
use futures_util::{SinkExt as _, StreamExt as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_tungstenite::tungstenite::Message;

use super::*;
use crate::api;
use crate::telemetry::Metrics;

const TIMEOUT: Duration = Duration::from_secs(20);

struct Server {
    address: SocketAddr,
    metrics: Arc<Metrics>,
    limiter: ConnectionLimiter,
    /// The binary WebSocket messages that the server received at `/socket`.
    received: Arc<Mutex<Vec<Bytes>>>,
}

impl Server {
    /// Starts a server. `/refused` responds before reading the body, `/large` sends 64 MiB,
    /// `/never` hangs, and `/socket` echoes text.
    async fn start(connections: usize, limits: &NodeLimits) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("is bound");
        let metrics = Metrics::new(NodeId(1)).expect("no clash");
        let limiter = ConnectionLimiter::new(ConnectionLimits {
            connections,
            per_address: 0,
            proxies: Vec::new(),
        });
        let memory = Budget::new(limits.max_request_memory);
        let of_port = limiter.clone();
        let counters = metrics.for_ports();
        let port = Port::http(
            listener,
            "http",
            of_port,
            memory,
            limits.timeouts(),
            counters,
        );
        let received = Arc::new(Mutex::new(Vec::new()));
        let of_socket = received.clone();
        let echo = async move |upgrade: WebSocketUpgrade| {
            upgrade.on_upgrade(async move |mut socket| {
                while let Some(Ok(message)) = socket.recv().await {
                    match message {
                        Frame::Binary(bytes) => of_socket.lock().expect("whole").push(bytes),
                        other => drop(socket.send(other).await),
                    }
                }
            })
        };
        let router = Router::new()
            .route("/", get(async || "here"))
            .route("/large", get(async || vec![7_u8; 64 << 20]))
            .route(
                "/refused",
                post(async |body: Body| {
                    api::discard(body);
                    "refused"
                }),
            )
            .route("/never", get(std::future::pending::<()>))
            .route("/socket", any(echo));
        tokio::spawn(api::serve(port, router, limits.request_timeout));
        Self {
            address,
            metrics,
            limiter,
            received,
        }
    }

    async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.address).await.expect("connects")
    }

    /// Sends a raw request and reads the response until the connection closes.
    async fn exchange(&self, request: &str) -> String {
        let mut stream = self.connect().await;
        let _ = stream.write_all(request.as_bytes()).await;
        let mut answer = Vec::new();
        let reading = stream.read_to_end(&mut answer);
        let _ = tokio::time::timeout(TIMEOUT, reading).await.expect("ends");
        String::from_utf8(answer).expect("text")
    }

    async fn until(&self, condition: impl Fn(&Self) -> bool) {
        let waiting = async {
            while !condition(self) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, waiting)
            .await
            .expect("in time");
    }

    fn closed(&self, reason: &'static str) -> u64 {
        let family = &self.metrics.connections_closed;
        family.with_label_values(&[reason]).get()
    }
}

fn short_timeouts() -> NodeLimits {
    NodeLimits {
        request_timeout: Duration::from_millis(300),
        read_timeout: Duration::from_millis(300),
        ..NodeLimits::default()
    }
}

const LAST: &str = "GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";

#[tokio::test]
async fn idle_http_connections_are_evicted_to_admit_new_clients() {
    let server = Server::start(10, &NodeLimits::default()).await;
    let mut idle = Vec::new();
    for _ in 0..100 {
        idle.push(server.connect().await);
    }
    for _ in 0..20 {
        assert!(server.exchange(LAST).await.ends_with("here"));
    }
    // Idle connections were evicted, and the metrics count them with the reason `evicted`.
    server.until(|server| server.limiter.open() <= 10).await;
    assert!(server.closed("evicted") >= 90);
    let mut answer = String::new();
    idle[0].read_to_string(&mut answer).await.expect("is read");
    assert!(answer.starts_with("HTTP/1.1 503 "), "{answer}");
}

#[tokio::test]
async fn port_at_its_connection_limit_responds_503() {
    let server = Server::start(2, &NodeLimits::default()).await;
    let mut busy = Vec::new();
    for _ in 0..2 {
        let mut stream = server.connect().await;
        let request = b"GET /never HTTP/1.1\r\nhost: x\r\n\r\n";
        stream.write_all(request).await.expect("is sent");
        busy.push(stream);
    }
    // Wait until the server has read both requests. Until then, the connections are idle and could
    // be evicted.
    server
        .until(|server| server.limiter.open() == 2 && server.limiter.idle() == 0)
        .await;
    let answer = server.exchange(LAST).await;
    assert!(answer.starts_with("HTTP/1.1 503 "), "{answer}");
    assert!(answer.ends_with("or use another node"), "{answer}");
    let refused = &server.metrics.connections_refused;
    assert_eq!(refused.with_label_values(&["http", "connections"]).get(), 1);
    drop(busy);
    server.until(|server| server.limiter.open() == 0).await;
    assert!(server.exchange(LAST).await.ends_with("here"));
}

#[tokio::test]
async fn http_connection_is_closed_when_its_request_headers_do_not_arrive_in_time() {
    let server = Server::start(10, &short_timeouts()).await;
    for begun in ["", "GET / HTT", "GET / HTTP/1.1\r\nhost: x\r\n"] {
        assert_eq!(server.exchange(begun).await, "", "{begun:?}");
    }
    server
        .until(|server| server.closed("headers_too_slow") == 3)
        .await;
    server.until(|server| server.limiter.open() == 0).await;
}

#[tokio::test]
async fn stalled_reader_is_disconnected_but_slow_reader_is_not() {
    let server = Server::start(10, &short_timeouts()).await;
    let request = b"GET /large HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";
    let mut stalled = server.connect().await;
    stalled.write_all(request).await.expect("is sent");
    server
        .until(|server| server.closed("not_reading") == 1)
        .await;

    let mut slow = server.connect().await;
    slow.write_all(request).await.expect("is sent");
    let mut part = vec![0; 4 << 20];
    let mut read = 0;
    loop {
        let count = slow.read(&mut part).await.expect("stays open");
        if count == 0 {
            break;
        }
        read += count;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(read > 64 << 20, "{read}");
    assert_eq!(server.closed("not_reading"), 1);
}

#[tokio::test]
async fn idle_websocket_outlives_the_http_timeouts() {
    let server = Server::start(1, &short_timeouts()).await;
    let url = format!("ws://{}/socket", server.address);
    let (mut socket, _) = tokio_tungstenite::client_async(url, server.connect().await)
        .await
        .expect("upgrades");
    tokio::time::sleep(Duration::from_millis(700)).await;
    // Check that a new connection is refused instead of evicting the WebSocket.
    assert!(server.exchange(LAST).await.starts_with("HTTP/1.1 503 "));
    socket
        .send(Message::text("still here"))
        .await
        .expect("open");
    let echo = tokio::time::timeout(TIMEOUT, socket.next()).await;
    let echo = echo.expect("in time").expect("open").expect("a message");
    assert_eq!(echo, Message::text("still here"));
}

#[tokio::test]
async fn message_sent_just_before_the_client_disconnects_is_received() {
    let server = Server::start(10, &NodeLimits::default()).await;
    let url = format!("ws://{}/socket", server.address);
    let stream = server.connect().await;
    let client = tokio_tungstenite::client_async(url, stream).await;
    let (mut client, _) = client.expect("upgrades");
    // Exchange enough messages for the server's kernel to switch to delayed ACKs.
    for _ in 0..20 {
        client.send(Message::text("ping")).await.expect("sent");
        client.next().await.expect("open").expect("an echo");
    }
    client.send(Message::text("unread")).await.expect("sent");
    client.get_ref().peek(&mut [0]).await.expect("arrives");
    client.send(Message::binary("first")).await.expect("sent");
    server
        .until(|server| server.received.lock().expect("whole").len() == 1)
        .await;
    // The client's kernel buffers `last` until `first` is acknowledged. With a delayed ACK, closing
    // the socket would discard `last`.
    client.send(Message::binary("last")).await.expect("sent");
    drop(client);
    server
        .until(|server| server.received.lock().expect("whole").len() == 2)
        .await;
}

#[tokio::test]
async fn large_headers_count_against_the_request_memory_budget() {
    let limits = NodeLimits {
        max_request_memory: 40_000,
        ..NodeLimits::default()
    };
    let server = Server::start(10, &limits).await;
    let with_header = |bytes: usize| {
        let name = "x".repeat(bytes);
        format!("GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\ntoken: {name}\r\n\r\n")
    };
    assert!(
        server
            .exchange(&with_header(30_000))
            .await
            .ends_with("here")
    );
    assert!(
        server
            .exchange(&with_header(30_000))
            .await
            .ends_with("here"),
        "is given back"
    );
    assert_eq!(server.exchange(&with_header(200_000)).await, "");
    assert_eq!(server.closed("request_memory"), 1);
}

/// A keep-alive client sends its next request on the connection of the refused request.
#[tokio::test]
async fn http_connection_is_reusable_after_a_request_is_refused_before_its_body_arrives() {
    let server = Server::start(10, &NodeLimits::default()).await;
    let mut stream = server.connect().await;
    let head = b"POST /refused HTTP/1.1\r\nhost: x\r\ncontent-length: 10\r\n\r\n";
    stream.write_all(head).await.expect("is sent");
    let mut answer = Vec::new();
    let mut part = [0; 1024];
    while !answer.ends_with(b"refused") {
        let count = stream.read(&mut part).await.expect("an answer");
        assert!(count > 0, "the connection is open");
        answer.extend_from_slice(&part[..count]);
    }
    stream.write_all(b"0123456789").await.expect("is sent");
    stream.write_all(LAST.as_bytes()).await.expect("is sent");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.expect("an answer");
    assert!(answer.ends_with("here"), "{answer}");
}

#[tokio::test]
async fn oversized_headers_close_the_connection() {
    let server = Server::start(10, &NodeLimits::default()).await;
    let endless = format!("GET / HTTP/1.1\r\ntoken: {}", "x".repeat(2 << 20));
    server.exchange(&endless).await;
    server
        .until(|server| server.closed("headers_too_large") == 1)
        .await;
}
