//! Attacks on the signal connection with a valid join token. They use raw WebSocket frames to
//! control reading and writing.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use livekit_protocol as proto;
use prost::Message as _;
use proto::signal_request::Message as Request;
use serde_json::json;
use testkit::token;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};

use super::{Counter, Target, at_least, connect};
use crate::abuse::call::ROOM;

/// Opens a signal WebSocket without reading its first message.
pub(in crate::abuse) async fn connect_signal(
    number: u32,
    port: SocketAddr,
    token: &str,
    extra_query: &str,
) -> Result<TcpStream> {
    let mut stream = connect(number, port).await?;
    let request = format!(
        "GET /rtc?access_token={token}&auto_subscribe=1&protocol=16&sdk=rust&version=1.0.0{extra_query} HTTP/1.1\r\nHost: a\r\n\
         Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
         Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await?;
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let byte = stream.read_u8().await.context("no response to a join")?;
        head.push(byte);
    }
    let head = String::from_utf8_lossy(&head).into_owned();
    let status = head.lines().next().unwrap_or_default().to_owned();
    ensure!(status.contains(" 101 "), "refused: {status}");
    Ok(stream)
}

/// Encodes a client WebSocket frame (RFC 6455 §5.2). The all-zero mask leaves the payload
/// unchanged.
fn frame(opcode: u8, payload: &[u8]) -> Vec<u8> {
    let mut bytes = vec![0x80 | opcode];
    match payload.len() {
        length @ 0..126 => bytes.push(0x80 | length as u8),
        length @ 126..65_536 => {
            bytes.push(0x80 | 126);
            bytes.extend((length as u16).to_be_bytes());
        }
        length => {
            bytes.push(0x80 | 127);
            bytes.extend((length as u64).to_be_bytes());
        }
    }
    bytes.extend([0; 4]);
    bytes.extend(payload);
    bytes
}

/// Encodes a signal request as a WebSocket frame.
pub(in crate::abuse) fn request_frame(message: Request) -> Vec<u8> {
    let request = proto::SignalRequest {
        message: Some(message),
    };
    frame(2, &request.encode_to_vec())
}

/// Discards incoming bytes for `time`, or until the server closes the connection.
pub(in crate::abuse) async fn drain(stream: &mut TcpStream, time: Duration) {
    let reading = async {
        let mut buffer = vec![0; 65_536];
        while matches!(stream.read(&mut buffer).await, Ok(1..)) {}
    };
    let _ = tokio::time::timeout(time, reading).await;
}

/// Number of clients that send requests but never read the responses, per node and request type.
const NON_READERS: u32 = 4;

/// Floods the nodes with WebSocket pings, signal pings and HTTP requests, and reads no response.
pub(super) async fn unread_replies(nodes: &[Target], time: Duration) -> Result<Vec<String>> {
    let ping = frame(9, &[b'a'; 125]);
    let signal_ping = request_frame(Request::PingReq(proto::Ping::default()));
    let page = b"GET /demo/ HTTP/1.1\r\nHost: a\r\n\r\n".to_vec();
    let sent = Counter::default();
    for (index, node) in (0..).zip(nodes) {
        for number in 0..NON_READERS * 3 {
            let kind = number % 3;
            let request = [&ping, &signal_ping, &page][kind as usize].repeat(200);
            let port = node.http;
            let sent = sent.clone();
            let identity = format!("non-reader-{index}-{number}");
            let token = token::join("non-reader", &identity, &json!({}));
            tokio::spawn(async move {
                loop {
                    let stream = match kind {
                        2 => connect(number, port).await,
                        _ => connect_signal(number, port, &token, "").await,
                    };
                    if let Ok(mut stream) = stream {
                        while stream.write_all(&request).await.is_ok() {
                            sent.add(request.len());
                        }
                    }
                    tokio::time::sleep(Duration::from_millis(500)).await;
                }
            });
        }
    }
    tokio::time::sleep(time).await;
    let bytes = at_least(&sent, 100_000, "bytes of requests, no response read")?;
    Ok(vec![bytes])
}

/// Number of clients per node that stall their connections. Their room stays small enough for one node.
const STALLED_PER_NODE: u32 = 6;
/// Timeout for the pong of a client that reads.
const PONG_TIMEOUT: Duration = Duration::from_secs(3);
/// These clients open no peer connection, so their sessions fail after about 15 s. Each round has new ones.
const STALL_ROUND_MAX: Duration = Duration::from_secs(10);

/// Stalls clients of one room through two nodes, of which at least one forwards them. Fails if another
/// client of these nodes then waits for a pong.
pub(super) async fn forwarded_stalls(nodes: &[Target], time: Duration) -> Result<Vec<String>> {
    let rounds = time.div_duration_f64(STALL_ROUND_MAX).ceil() as u32;
    let mut results = Vec::new();
    for round in 0..rounds {
        results.extend(stall_room(nodes, &format!("stalled-{round}"), time / rounds).await?);
    }
    Ok(results)
}

async fn stall_room(nodes: &[Target], room: &str, time: Duration) -> Result<Vec<String>> {
    const PAYLOAD: &[u8] = b"a ping of the reader";
    let sent = Counter::default();
    let mut readers = Vec::new();
    let mut stalled = Vec::new();
    for (index, node) in nodes.iter().take(2).enumerate() {
        for number in 0..=STALLED_PER_NODE {
            let token = token::join(
                room,
                &format!("client-{index}-{number}"),
                &json!({ "canPublish": false }),
            );
            let group = if number == 0 {
                &mut readers
            } else {
                &mut stalled
            };
            group.push(connect_signal(number, node.http, &token, "").await?);
        }
    }
    for mut stream in stalled {
        let sent = sent.clone();
        tokio::spawn(async move {
            let pings = frame(9, &[b'a'; 125]).repeat(200);
            while stream.write_all(&pings).await.is_ok() {
                sent.add(pings.len());
            }
        });
    }
    let begun = Instant::now();
    let mut longest = Duration::ZERO;
    while begun.elapsed() < time {
        for stream in &mut readers {
            let sent_at = Instant::now();
            stream.write_all(&frame(9, PAYLOAD)).await?;
            let mut read = Vec::new();
            while !read.windows(PAYLOAD.len()).any(|bytes| bytes == PAYLOAD) {
                let more = timeout_at(sent_at + PONG_TIMEOUT, stream.read_buf(&mut read)).await;
                ensure!(
                    more.context("a client that reads got no pong")?? > 0,
                    "a client that reads was disconnected"
                );
            }
            longest = longest.max(sent_at.elapsed());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(vec![
        at_least(&sent, 1_000_000, "bytes of pings, no pong read")?,
        format!(
            "another client's slowest pong took {} ms",
            longest.as_millis()
        ),
    ])
}

/// Number of joins per second in the `LargeJoins` attack. All target the same node.
const JOINS_PER_SECOND: u32 = 30;
/// Number of participant identities that the `LargeJoins` attack uses in turn.
const JOINERS: u32 = 10;
/// Number of media sections in a large SDP offer, as after publishing and unpublishing many tracks.
const SECTIONS: usize = 150;

/// Joins repeatedly with a large SDP offer.
pub(super) async fn large_joins(nodes: &[Target], time: Duration) -> Result<Vec<String>> {
    let node = nodes.first().context("a node")?.http;
    let sdp = large_offer();
    let size = format!("{} kB each", sdp.len() / 1000);
    let offer = request_frame(Request::Offer(proto::SessionDescription {
        r#type: "offer".to_owned(),
        sdp,
        id: 1,
        ..Default::default()
    }));
    let joins = Counter::default();
    let refused = Counter::default();
    let end = tokio::time::Instant::now() + time;
    let mut tick = tokio::time::interval(Duration::from_secs(1) / JOINS_PER_SECOND);
    for number in 0_u32.. {
        if tick.tick().await > end {
            break;
        }
        let offer = offer.clone();
        let joins = joins.clone();
        let refused = refused.clone();
        let identity = format!("large-{}", number % JOINERS);
        tokio::spawn(async move {
            let token = token::join(ROOM, &identity, &json!({}));
            match connect_signal(number % JOINERS, node, &token, "").await {
                Ok(mut stream) => {
                    if stream.write_all(&offer).await.is_ok() {
                        joins.add(1);
                        drain(&mut stream, Duration::from_millis(400)).await;
                    }
                }
                Err(_) => refused.add(1),
            }
        });
    }
    let all = Counter::default();
    all.add(usize::try_from(joins.get() + refused.get())?);
    Ok(vec![
        at_least(&all, time.as_secs() * 10, "joins with large offers")?,
        size,
        format!("{} refused", refused.get()),
    ])
}

/// Builds a Chromium-style SDP offer with many `recvonly` video sections.
fn large_offer() -> String {
    let mids: Vec<String> = (0..SECTIONS).map(|mid| mid.to_string()).collect();
    let mut sdp = format!(
        "v=0\r\no=- 4611731400430051336 2 IN IP4 127.0.0.1\r\ns=-\r\nt=0 0\r\na=group:BUNDLE {}\r\n\
         a=extmap-allow-mixed\r\na=msid-semantic: WMS\r\n",
        mids.join(" ")
    );
    let fingerprint = ["AB"; 32].join(":");
    // VP8, VP9, H.264 and AV1 in several profiles, each with an RTX payload type.
    let types: Vec<u32> = (96..128).chain(35..55).collect();
    for mid in mids {
        let formats: Vec<String> = types.iter().map(u32::to_string).collect();
        let _ = write!(
            sdp,
            "m=video 9 UDP/TLS/RTP/SAVPF {}\r\nc=IN IP4 0.0.0.0\r\na=rtcp:9 IN IP4 0.0.0.0\r\na=ice-ufrag:abcd\r\n\
             a=ice-pwd:abcdefghijklmnopqrstuvwx\r\na=ice-options:trickle\r\na=fingerprint:sha-256 {fingerprint}\r\n\
             a=setup:actpass\r\na=mid:{mid}\r\na=recvonly\r\na=rtcp-mux\r\na=rtcp-rsize\r\n",
            formats.join(" ")
        );
        for &[codec, repair] in types.as_chunks().0 {
            let name = ["VP8", "VP9", "H264", "AV1"][codec as usize / 2 % 4];
            let _ = write!(
                sdp,
                "a=rtpmap:{codec} {name}/90000\r\na=rtcp-fb:{codec} goog-remb\r\na=rtcp-fb:{codec} transport-cc\r\n\
                 a=rtcp-fb:{codec} ccm fir\r\na=rtcp-fb:{codec} nack\r\na=rtcp-fb:{codec} nack pli\r\n\
                 a=rtpmap:{repair} rtx/90000\r\na=fmtp:{repair} apt={codec}\r\n"
            );
        }
    }
    sdp
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn websocket_frame_encodes_the_payload_length() {
        assert_eq!(frame(9, b"ab"), [0x89, 0x82, 0, 0, 0, 0, b'a', b'b']);
        assert_eq!(frame(2, &[0; 300])[..4], [0x82, 0xfe, 1, 44]);
        assert_eq!(frame(2, &[0; 70_000]).len(), 70_000 + 14);
    }

    #[test]
    fn sdp_offer_generated_for_the_abuse_test_is_between_500_kb_and_1_mb() {
        let sdp = large_offer();
        assert!((500_000..1_000_000).contains(&sdp.len()), "{}", sdp.len());
        assert_eq!(sdp.matches("m=video").count(), SECTIONS);
    }
}
