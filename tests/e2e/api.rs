//! Tests of the server API and the signalling port: retries on other nodes, large tokens,
//! and two `flotilla dev` processes on one host.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use jsonwebtoken::{EncodingKey, Header};
use livekit_protocol as proto;
use prost::Message as _;
use serde_json::{Value, json};
use testkit::client::{Client, Options};
use testkit::cluster::{Cluster, binary, free_tcp, wait};
use testkit::{room_service, token};

/// Timeout for each step, long enough for a loaded two-core machine.
const TIMEOUT: Duration = Duration::from_secs(10);
const ROOM: &str = "api";
/// The protobuf encoding of a `SignalRequest` with an empty leave request.
const LEAVE: [u8; 2] = [0x42, 0x00];
/// HTTP headers of a WebSocket upgrade request.
const UPGRADE: &str = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                       Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";

/// Calls `RoomService` and returns status and body. `id` is the idempotency key, or empty for none.
fn call(url: &str, id: &str, method: &str, body: &Value) -> Result<(u16, Value)> {
    let grants = json!({ "roomCreate": true, "roomList": true, "roomAdmin": true, "room": ROOM });
    let mut answer = room_service::agent()
        .post(format!("{url}/twirp/livekit.RoomService/{method}"))
        .config()
        .http_status_as_error(false)
        .build()
        .header(
            "Authorization",
            format!("Bearer {}", token::sign("test", &grants)),
        )
        .header("X-Livekit-Request-Id", id)
        .send_json(body)?;
    Ok((answer.status().as_u16(), answer.body_mut().read_json()?))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn api_call_takes_effect_once_when_retried_on_other_nodes() -> Result<()> {
    let mut cluster = Cluster::start(3)?;
    let urls: Vec<String> = cluster.nodes.iter().map(|node| node.url.clone()).collect();
    let room = json!({ "room": ROOM });
    let (status, made) = call(&urls[0], "create", "CreateRoom", &json!({ "name": ROOM }))?;
    ensure!(status == 200 && made["max_participants"] == 0, "{made}");
    let again = call(&urls[1], "create", "CreateRoom", &json!({ "name": ROOM }))?;
    ensure!(again == (200, made), "the second answer is {again:?}");

    let metadata = |text: &str| json!({ "room": ROOM, "metadata": text });
    call(&urls[0], "first", "UpdateRoomMetadata", &metadata("first"))?;
    call(
        &urls[1],
        "second",
        "UpdateRoomMetadata",
        &metadata("second"),
    )?;
    let late = call(&urls[2], "first", "UpdateRoomMetadata", &metadata("first"))?;
    ensure!(late.1["metadata"] == "second", "{late:?}");

    let mut listener = Client::connect(Options::new(
        &urls[1],
        token::join(ROOM, "listener", &json!({})),
    ))
    .await?;
    let data = |text: &str| json!({ "room": ROOM, "data": text, "topic": "t" });
    for (url, id, text) in [
        (&urls[0], "a", "AAAA"),
        (&urls[0], "a", "AAAA"),
        (&urls[2], "a", "AAAA"),
        (&urls[1], "a", "AAAA"),
        (&urls[2], "b", "BBBB"),
    ] {
        let (status, answer) = call(url, id, "SendData", &data(text))?;
        ensure!(status == 200, "{answer}");
    }
    let mut heard = Vec::new();
    while heard.last() != Some(&vec![4, 16, 65]) {
        let next = tokio::time::timeout(TIMEOUT, listener.messages.recv()).await?;
        let message = next.context("the connection is open")?;
        heard.push(message.user().unwrap_or_default().to_vec());
    }
    ensure!(heard == [vec![0, 0, 0], vec![4, 16, 65]], "heard {heard:?}");
    listener.leave().await;

    // Simulate a lost response: delete the room, then repeat the same request on another node.
    let (status, answer) = call(&urls[0], "delete", "DeleteRoom", &room)?;
    ensure!((status, &answer) == (200, &json!({})), "{answer}");
    cluster.node(1).kill()?;
    let again = call(&urls[1], "delete", "DeleteRoom", &room)?;
    ensure!(again == (200, json!({})), "the second answer is {again:?}");
    let another = call(&urls[2], "delete once more", "DeleteRoom", &room)?;
    ensure!(
        another.0 == 404 && another.1["code"] == "not_found",
        "{another:?}"
    );
    cluster.stop()
}

/// Returns a join token with `bytes` bytes of participant metadata.
fn large_token(bytes: usize) -> Result<String> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    let claims = json!({
        "iss": token::KEY, "sub": "large", "exp": now + 600, "metadata": "m".repeat(bytes),
        "video": { "roomJoin": true, "room": ROOM },
    });
    let key = EncodingKey::from_secret(token::SECRET.as_bytes())?;
    Ok(jsonwebtoken::encode(&Header::default(), &claims, &key)?)
}

/// Sends a raw HTTP request and returns the response headers.
fn send_raw(address: &str, request: &str) -> Result<String> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(request.as_bytes())?;
    read_headers(&mut stream)
}

/// Reads HTTP headers byte by byte, so that the rest of the stream stays unread.
fn read_headers(stream: &mut TcpStream) -> Result<String> {
    let mut headers = Vec::new();
    while !headers.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte)?;
        headers.push(byte[0]);
    }
    Ok(String::from_utf8_lossy(&headers).into_owned())
}

/// Negotiates `permessage-deflate` and checks that a compressed leave request is processed.
fn check_compressed_leave(address: &str, url: &str) -> Result<()> {
    let token = token::join(ROOM, "compressed", &json!({}));
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let offer = "Sec-WebSocket-Extensions: permessage-deflate; client_max_window_bits\r\n";
    write!(
        stream,
        "GET /rtc?access_token={token}&protocol=16 HTTP/1.1\r\nHost: a\r\n{UPGRADE}{offer}\r\n"
    )?;
    let answer = read_headers(&mut stream)?.to_ascii_lowercase();
    let agreed = "sec-websocket-extensions: permessage-deflate;";
    ensure!(answer.contains(agreed), "{answer}");
    // Encode the leave request as an uncompressed DEFLATE block. The final zero starts the empty
    // block that ends a message (RFC 7692 §7.2.1).
    let block = [0, 2, 0, !2, !0, LEAVE[0], LEAVE[1], 0];
    stream.write_all(&[0xc2, 0x80 | block.len() as u8, 0, 0, 0, 0])?;
    stream.write_all(&block)?;
    wait_until_gone(url, "compressed")
}

fn wait_until_gone(url: &str, identity: &str) -> Result<()> {
    let room = json!({ "room": ROOM });
    wait(TIMEOUT, &format!("{identity} leaves"), || {
        let (_, listed) = call(url, "", "ListParticipants", &room)?;
        let present = listed["participants"].as_array().context("a list")?;
        Ok(present.iter().all(|one| one["identity"] != identity))
    })
}

/// Checks that the node still processes a leave request after it has asked the client to resume.
fn check_leave_after_resume_request(address: &str, url: &str) -> Result<()> {
    let token = token::join(ROOM, "tired", &json!({}));
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    write!(
        stream,
        "GET /rtc?access_token={token}&protocol=16 HTTP/1.1\r\nHost: a\r\n{UPGRADE}\r\n"
    )?;
    let answer = read_headers(&mut stream)?;
    ensure!(answer.starts_with("HTTP/1.1 101"), "{answer}");
    let migration = proto::SimulateScenario {
        scenario: Some(proto::simulate_scenario::Scenario::Migration(true)),
    };
    let simulate = proto::SignalRequest {
        message: Some(proto::signal_request::Message::Simulate(migration)),
    };
    let both = [simulate.encode_to_vec(), LEAVE.to_vec()].map(|message| {
        let header = [0x82, 0x80 | message.len() as u8, 0, 0, 0, 0];
        [header.to_vec(), message].concat()
    });
    stream.write_all(&both.concat())?;
    wait_until_gone(url, "tired")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_accepts_512_kib_tokens_websocket_compression_and_cors() -> Result<()> {
    let mut cluster = Cluster::start(1)?;
    let address = cluster.node(1).client_address().to_owned();
    let url = cluster.node(1).url.clone();

    // Build a token with the largest participant metadata that the configuration allows.
    let large = large_token(512 * 1024)?;
    for (request, status) in [
        (
            format!("GET /rtc/validate?access_token={large} HTTP/1.1\r\nHost: a\r\n\r\n"),
            "200",
        ),
        (
            format!(
                "GET /rtc/validate HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {large}\r\n\r\n"
            ),
            "200",
        ),
        (
            format!(
                "GET /rtc?access_token={large}&protocol=16 HTTP/1.1\r\nHost: a\r\n{UPGRADE}\r\n"
            ),
            "101",
        ),
    ] {
        let answer = send_raw(&address, &request)?;
        ensure!(
            answer.starts_with(&format!("HTTP/1.1 {status}")),
            "{answer}"
        );
    }

    check_compressed_leave(&address, &url)?;
    check_leave_after_resume_request(&address, &url)?;

    let request = "GET / HTTP/1.1\r\nHost: a\r\nOrigin: https://example.org\r\n\r\n";
    let answer = send_raw(&address, request)?.to_ascii_lowercase();
    let allowed = "access-control-allow-origin: https://example.org\r\n";
    ensure!(
        answer.contains(allowed) && answer.contains("vary: origin"),
        "{answer}"
    );
    cluster.stop()
}

/// A child process that is killed on drop.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn two_dev_mode_servers_run_concurrently_on_one_machine() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let data = folder.path().join("data");
    let file = folder.path().join("dev.yaml");
    let ports: Vec<u16> = (0..5).map(|_| free_tcp()).collect::<Result<_>>()?;
    let text = json!({
        "port": ports[0],
        "rtc": { "udp_port": 0 },
        "cluster": { "bind": format!("127.0.0.1:{}", ports[1]), "data_dir": data },
        "admin": { "bind": format!("127.0.0.1:{}", ports[2]) },
    });
    std::fs::write(&file, serde_json::to_vec(&text)?)?;
    let start = |command: &mut Command| -> Result<Running> {
        let command = command.stdin(Stdio::null()).stdout(Stdio::null());
        Ok(Running(command.stderr(Stdio::null()).spawn()?))
    };
    let by_file = start(
        Command::new(binary()?)
            .arg("dev")
            .arg("--config")
            .arg(&file),
    )?;
    let port = ports[3].to_string();
    let by_environment = start(
        Command::new(binary()?)
            .args(["dev", "--port", &port])
            .env("FLOTILLA_CLUSTER_BIND", format!("127.0.0.1:{}", ports[4])),
    )?;
    for port in [ports[0], ports[3]] {
        let url = format!("http://127.0.0.1:{port}/");
        wait(TIMEOUT * 2, &format!("{url} answers"), || {
            Ok(room_service::agent().get(&url).call().is_ok())
        })?;
    }
    for port in [ports[1], ports[2], ports[4]] {
        TcpStream::connect((Ipv4Addr::LOCALHOST, port))
            .with_context(|| format!("nothing listens on port {port}"))?;
    }
    ensure!(data.is_dir(), "the configured data directory is missing");
    drop((by_file, by_environment));
    Ok(())
}
