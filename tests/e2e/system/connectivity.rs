//! Tests of clients without UDP: ICE-TCP, TURN and TLS on one port, slow readers, and rejected
//! connections.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use flotilla_media::framing::Framing;
use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::client::{Client, Options, Packet};
use testkit::cluster::{Cluster, NodeSpec, free_tcp, merge, spread, wait};
use testkit::room_service::agent;
use testkit::tunnel::{Connection, Tunnel};
use testkit::{tls, token};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};

use crate::regions::{expect_audio, refused};

const TIMEOUT: Duration = Duration::from_secs(30);
const NAME: &str = "node.test";

/// A cluster of three nodes with two shards each. Each node serves ICE-TCP, TURN and TLS on one
/// port.
struct Testbed {
    cluster: Cluster,
    port: u16,
    metrics_port: u16,
    folder: TempDir,
}

impl Testbed {
    fn start(more: &Value) -> Result<Self> {
        let folder = TempDir::new()?;
        let port = free_tcp()?;
        let metrics_port = free_tcp()?;
        let mut settings = json!({
            "tls": tls::issue(folder.path(), &format!("DNS:{NAME}"))?,
            "rtc": { "tcp_port": port, "shards": 2 },
            "turn": {
                "enabled": true, "domain": NAME, "tcp_port": port, "tls_port": port,
                "allow_restricted_peer_cidrs": ["127.0.0.0/8", "10.0.0.0/8"],
            },
            "prometheus": { "port": metrics_port },
        });
        settings["tls"]["port"] = json!(port);
        merge(&mut settings, more);
        let specs = [1, 2, 3].map(|node| NodeSpec {
            address: [127, 0, 0, node].into(),
            ..NodeSpec::here()
        });
        let cluster = Cluster::start_at(&specs, &spread(settings))?;
        Ok(Self {
            cluster,
            port,
            metrics_port,
            folder,
        })
    }

    /// Returns a tunnel to node 1 without TLS.
    fn plain(&self, framing: Framing) -> Tunnel {
        Tunnel::new(([127, 0, 0, 1], self.port).into(), framing)
    }

    fn tls(&self, name: &str) -> Result<Tunnel> {
        let tls = Some((tls::client(self.folder.path())?, name.to_owned()));
        Ok(Tunnel {
            tls,
            ..self.plain(Framing::Turn)
        })
    }

    async fn join(
        &self,
        node: usize,
        [room, identity]: [&str; 2],
        tunnel: Option<Tunnel>,
    ) -> Result<Client> {
        let options = Options::new(
            &self.cluster.nodes[node - 1].url,
            token::join(room, identity, &json!({})),
        );
        Client::connect(Options { tunnel, ..options }).await
    }

    /// Returns a TURN tunnel with the client's credentials. Waits until node 1 can relay to node 2.
    async fn login(&self, client: &Client) -> Result<Tunnel> {
        let server = client.join.ice_servers.first().context("a TURN server")?;
        let login = (server.username.clone(), server.credential.clone());
        let tunnel = Tunnel {
            login,
            ..self.plain(Framing::Turn)
        };
        let mut line = allocate(&tunnel).await?;
        retry(async || line.bind(self.media(2)).await).await?;
        Ok(tunnel)
    }

    fn media(&self, node: u8) -> SocketAddr {
        (
            [127, 0, 0, node],
            self.cluster.nodes[usize::from(node) - 1].udp_port,
        )
            .into()
    }

    /// Waits until node 1 exports a metric line that contains both `parts` and whose value
    /// satisfies `fits`.
    fn counts(&self, parts: [&str; 2], fits: impl Fn(u64) -> bool) -> Result<()> {
        wait(TIMEOUT, &parts.join(" "), || {
            let url = format!("http://127.0.0.1:{}/metrics", self.metrics_port);
            let text = agent().get(url).call()?.body_mut().read_to_string()?;
            let lines = text
                .lines()
                .filter(|line| parts.iter().all(|part| line.contains(part)));
            Ok(lines
                .filter_map(|line| line.rsplit(' ').next()?.parse().ok())
                .any(&fits))
        })
    }

    async fn closes(&self, mut line: Connection, bytes: &[u8], reason: &str) -> Result<()> {
        line.io.write_all(bytes).await?;
        // Wait for the connection to close. Ignore read errors, because a TCP reset is also
        // acceptable.
        let _ = timeout(TIMEOUT, line.io.read_to_end(&mut Vec::new())).await?;
        self.counts(["connections_closed", reason], |count| count > 0)
    }
}

async fn retry<T>(mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    for _ in 0..300 {
        if let Ok(done) = attempt().await {
            return Ok(done);
        }
        sleep(TIMEOUT / 300).await;
    }
    attempt().await
}

async fn allocate(tunnel: &Tunnel) -> Result<Connection> {
    let mut line = tunnel.open().await?;
    line.allocate().await?;
    Ok(line)
}

async fn health(tunnel: &Tunnel) -> Result<()> {
    let mut line = tunnel.open().await?;
    let mut status = [0; 12];
    line.io.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
    line.io.read_exact(&mut status).await?;
    ensure!(status.ends_with(b"200"), "{}", status.escape_ascii());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn media_and_data_flow_over_ice_tcp_and_turn_on_every_shard() -> Result<()> {
    let testbed = Testbed::start(&json!({}))?;
    for room in ["a", "b"] {
        let mut observer = testbed.join(2, [room, "witness"], None).await?;
        testbed.login(&observer).await?;
        let (_, voice) = observer.publish("voice", "audio/opus").await?;
        for (mark, node, kind, tunnel) in [
            (1, 1, "tcp", testbed.plain(Framing::Ice)),
            (2, 1, "turn-tcp", testbed.plain(Framing::Turn)),
            (3, 1, "turn-tls", testbed.tls(NAME)?),
            (4, 2, "other-node", testbed.tls(NAME)?),
        ] {
            let mut tunneled = testbed
                .join(node, [room, "guest"], Some(tunnel))
                .await
                .context(kind)?;
            expect_audio(&mut tunneled, &voice, mark).await?;
            expect_audio(
                &mut observer,
                &tunneled.publish("voice", "audio/opus").await?.1,
                mark,
            )
            .await?;
            observer.send(&[mark; 14_000], "", true).await?;
            // Skip the recent data messages that the server replays to a new participant.
            while timeout(TIMEOUT, tunneled.messages.recv())
                .await?
                .context("a message")?
                .user()
                != Some(&[mark; 14_000])
            {}
            let listed = &testbed.cluster.admin_of(2, &["participants", room])?["participants"];
            ensure!(
                listed[0]["paths"][1]["kind"] == kind && listed[1]["paths"][0]["kind"] == "udp",
                "{listed}"
            );
            if room == "a" && kind == "tcp" {
                testbed.counts(["flotilla_paths", "\"tcp"], |count| count == 2)?;
            }
            tunneled.leave().await;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn turn_server_rejects_forbidden_peers_and_invalid_requests() -> Result<()> {
    let testbed = Testbed::start(
        &json!({ "turn": { "per_user_relay_allocation_limit": 2, "per_allocation_permission_limit": 1 }, "limit": { "request_timeout": "3s" } }),
    )?;
    let anna = testbed.join(1, ["room", "anna"], None).await?;
    let mut tunnel = testbed.login(&anna).await?;
    let mut line = allocate(&tunnel).await?;
    let port = testbed.media(1).port();
    let cluster = testbed.cluster.nodes[0].cluster_address();
    // Peers that TURN must refuse: node 3's IP address with node 1's media port, and IP addresses
    // outside the cluster.
    let outside = [
        [127, 0, 0, 3],
        [127, 0, 0, 4],
        [10, 0, 0, 1],
        [192, 0, 2, 1],
        [0; 4],
    ]
    .map(|ip| (ip, port).into());
    for peer in outside.into_iter().chain([cluster.parse()?]) {
        refused(line.bind(peer).await, "TURN error 403")?;
    }
    let _second = retry(async || allocate(&tunnel).await).await?;
    refused(allocate(&tunnel).await, "TURN error 486")?;
    line.bind(testbed.media(1)).await?;
    refused(
        line.bind_channel(0x4abc, testbed.media(2)).await,
        "TURN error 403",
    )?;
    // A check moves the connection to the shard that its ufrag names.
    line.send(b"\0\x01\0\x08\x21\x12\xa4\x42twelve bytes\0\x06\0\x04aB:c")
        .await?;
    testbed
        .closes(line, &[0x40, 0, 0x20, 0], "frame_too_long")
        .await?;
    testbed.counts(["turn_allocations", ""], |count| count == 1)?;
    tunnel.login.1.push('x');
    refused(allocate(&tunnel).await, "TURN error 401")?;
    for reason in ["forbidden_peer", "quota", "bad_credentials"] {
        testbed.counts(["turn_refused", reason], |count| count > 0)?;
    }
    let check = b"\0\x1c\0\x01\0\x08\x21\x12\xa4\x42twelve bytes\0\x06\0\x04ab:c";
    for (bytes, reason) in [
        (&check[..], "unknown_peer"),
        (&[0; 10], "unknown_protocol"),
        (&check[..12], "silent"),
    ] {
        testbed.closes(tunnel.open().await?, bytes, reason).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_reload_accepts_a_renewal_and_ignores_an_invalid_key() -> Result<()> {
    let testbed = Testbed::start(&json!({}))?;
    let old = testbed.tls(NAME)?;
    let new = testbed.tls("new.test")?;
    refused(health(&new).await, "UnrecognisedName")?;
    ensure!(
        health(&testbed.plain(Framing::Ice)).await.is_err(),
        "HTTP needs TLS on this port"
    );
    std::fs::write(testbed.folder.path().join("key.pem"), "")?;
    wait(TIMEOUT, "a warning", || {
        Ok(testbed.cluster.nodes[0]
            .log()
            .contains("the former certificate stays"))
    })?;
    health(&old).await?;
    tls::issue(testbed.folder.path(), "DNS:new.test")?;
    retry(async || health(&new).await).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proxy_protocol_header_is_accepted_only_from_trusted_proxies() -> Result<()> {
    let from = |last: u8, tunnel| Tunnel {
        proxy_header: format!("PROXY TCP4 192.0.2.{last} 127.0.0.1 9 443\r\n"),
        ..tunnel
    };
    let trusting = |proxy| {
        let turn = json!({ "proxy_protocol": true, "proxy_protocol_trusted_cidrs": [proxy] });
        Testbed::start(&json!({ "turn": turn, "limit": { "max_connections_per_address": 1 } }))
    };
    let testbed = trusting("127.0.0.9")?;
    ensure!(health(&from(7, testbed.tls(NAME)?)).await.is_err());
    let testbed = trusting("127.0.0.1")?;
    ensure!(
        health(&testbed.tls(NAME)?).await.is_err(),
        "the header is missing"
    );
    let options = Options::new(
        &testbed.cluster.nodes[0].url,
        token::join("room", "anna", &json!({})),
    );
    let tunnel = Some(from(7, testbed.plain(Framing::Ice)));
    let _anna = Client::connect(Options {
        tunnel,
        publishes: false,
        ..options
    })
    .await?;
    wait(TIMEOUT, "the path has the client's address", || {
        let listed = testbed.cluster.admin(&["participants", "room"])?;
        Ok(listed["participants"][0]["paths"][0]["address"] == "192.0.2.7:9")
    })?;
    // The limit applies to the header's address, and only to connections without a valid login.
    let mut stranger = from(7, testbed.tls(NAME)?).open().await?;
    stranger.io.write_all(b"GET / HTTP/1.1\r\n").await?;
    health(&from(8, testbed.tls(NAME)?)).await?;
    health(&from(7, testbed.tls(NAME)?)).await?;
    testbed.closes(stranger, &[], "evicted").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_is_asked_to_resume_when_its_turn_node_dies() -> Result<()> {
    let mut testbed = Testbed::start(&json!({}))?;
    testbed
        .login(&testbed.join(2, ["room", "first"], None).await?)
        .await?;
    let tunneled = testbed
        .join(2, ["room", "guest"], Some(testbed.tls(NAME)?))
        .await?;
    testbed.cluster.node(1).kill()?;
    // The server triggers this client's resume by closing its signal connection.
    wait(TIMEOUT, "the client is asked to resume", || {
        Ok(!tunneled.is_connected())
    })?;
    wait(TIMEOUT, "the node loss triggers the resume", || {
        Ok(testbed.cluster.nodes[1]
            .log()
            .contains("its TURN allocation is lost"))
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sigterm_on_a_turn_node_asks_its_clients_to_reconnect_while_their_audio_continues()
-> Result<()> {
    let testbed = Testbed::start(&json!({}))?;
    let anna = testbed.join(2, ["room", "anna"], None).await?;
    let tunnel = testbed.login(&anna).await?;
    let (_, voice) = anna.publish("voice", "audio/opus").await?;
    let home = &testbed.cluster.nodes[1];
    let options = Options::new(&home.url, token::join("room", "guest", &json!({})));
    let mut tunneled = Client::connect(Options {
        tunnel: Some(testbed.tls(NAME)?),
        keeps_media: true,
        ..options
    })
    .await?;
    expect_audio(&mut tunneled, &voice, 1).await?;
    testbed.counts(["flotilla_connections{", "http"], |count| count >= 2)?;
    testbed.cluster.nodes[0].signal("TERM")?;
    wait(TIMEOUT, "the client is asked to resume", || {
        Ok(home.log().contains("its TURN allocation is lost"))
    })?;
    refused(allocate(&tunnel).await, "TURN error 508")?;
    expect_audio(&mut tunneled, &voice, 2).await.map(drop)
}

/// The frame number of each received packet, in arrival order.
#[derive(Default)]
struct Frames {
    audio: Vec<u32>,
    video: Vec<u32>,
}

impl Frames {
    /// Reads the packets that the client has received since the last call. Returns the lag in
    /// frames between the first video packet and the publisher's current `frame`.
    fn take(&mut self, client: &mut Client, frame: u32) -> u32 {
        let known = self.video.len();
        while let Ok(Packet { payload, .. }) = client.packets.try_recv() {
            let list = if payload.len() > 100 {
                &mut self.video
            } else {
                &mut self.audio
            };
            list.extend(payload.last_chunk().copied().map(u32::from_be_bytes));
        }
        self.video.get(known).map_or(0, |oldest| frame - oldest)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_tcp_subscriber_loses_only_whole_video_frames() -> Result<()> {
    const PARTS: usize = 10;
    const SLOW: std::ops::Range<u32> = 25..200;
    let testbed = Testbed::start(&json!({}))?;
    let anna = testbed.join(1, ["room", "anna"], None).await?;
    testbed.login(&anna).await?;
    let (_, voice) = anna.publish("voice", "audio/opus").await?;
    expect_audio(
        &mut testbed.join(1, ["room", "first"], None).await?,
        &voice,
        0,
    )
    .await?;
    let (_, camera) = anna.publish("camera", "video/VP8").await?;
    let mut readers = Vec::new();
    // `rate` limits the subscriber's reads in bytes per second (0: unlimited). The video needs 250
    // kB/s.
    for (node, rate, tunnel) in [
        (1, 0, testbed.plain(Framing::Ice)),
        (1, 60_000, testbed.plain(Framing::Ice)),
        (2, 60_000, testbed.tls(NAME)?),
    ] {
        tunnel.read_rate.store(rate, Ordering::Relaxed);
        let mut client = testbed
            .join(
                node,
                ["room", &format!("{node}-{rate}")],
                Some(tunnel.clone()),
            )
            .await?;
        expect_audio(&mut client, &voice, 0).await?;
        readers.push((client, Frames::default(), tunnel.read_rate));
    }
    let mut frame = 0_u32;
    while readers
        .iter()
        .any(|(_, frames, _)| frames.video.last() < Some(&(SLOW.end + 25)))
    {
        frame += 1;
        ensure!(frame < 1000, "video does not come back");
        let packet =
            |head: &[u8], fill| [head, &vec![0; fill], &frame.to_be_bytes()].concat().into();
        voice.write(frame * 1920, false, packet(&[0xf8], 0)).await?;
        for part in 1..=PARTS {
            let key_frame = [
                if part == 1 { 0x10 } else { 0 },
                0x10,
                0,
                0,
                0x9d,
                1,
                0x2a,
                0x80,
                2,
                0x68,
                1,
            ];
            camera
                .write(frame * 3600, part == PARTS, packet(&key_frame, 1000))
                .await?;
        }
        sleep(Duration::from_millis(40)).await;
        for (client, frames, rate) in &mut readers {
            // Check the subscriber's lag. If the server queued video instead of dropping it, a slow
            // subscriber would fall 150 frames behind.
            let behind = frames.take(client, frame);
            ensure!(behind < 60, "video is {behind} frames old");
            if frame == SLOW.end {
                rate.store(0, Ordering::Relaxed);
            }
        }
    }
    for (number, (_, frames, _)) in readers.iter().enumerate() {
        ensure!(
            SLOW.into_iter().all(|frame| frames.audio.contains(&frame)),
            "audio of reader {number}"
        );
        let sizes: Vec<_> = SLOW
            .map(|frame| frames.video.iter().filter(|one| **one == frame).count())
            .collect();
        ensure!(
            sizes.iter().all(|size| [0, PARTS].contains(size))
                && sizes.contains(&0) == (number > 0),
            "reader {number}: {sizes:?}"
        );
    }
    testbed.counts(["congestion_dropped", "video"], |count| count > 0)
}
