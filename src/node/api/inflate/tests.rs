//! Tests of `permessage-deflate` decompression below the WebSocket library.

use std::io::Write as _;

use flate2::Compression as Level;
use flate2::write::DeflateEncoder;
use futures_util::StreamExt as _;
use tokio::io::AsyncWriteExt as _;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::{Message, Role};

use super::*;

const BYTES_MAX: usize = 100_000;
const MASK: [u8; 4] = [1, 20, 130, 255];

fn frame(first: u8, payload: &[u8]) -> Vec<u8> {
    let mut bytes = vec![first];
    match payload.len() {
        short @ 0..126 => bytes.push(MASKED | short as u8),
        long => {
            bytes.push(MASKED | 127);
            bytes.extend((long as u64).to_be_bytes());
        }
    }
    bytes.extend(MASK);
    let masked = payload.iter().zip(MASK.iter().cycle());
    bytes.extend(masked.map(|(byte, key)| byte ^ key));
    bytes
}

/// Compresses a payload as in RFC 7692 §7.2.1.
fn deflated(payload: &[u8]) -> Vec<u8> {
    let mut encoder = DeflateEncoder::new(Vec::new(), Level::default());
    encoder.write_all(payload).expect("memory takes everything");
    encoder.flush().expect("memory takes everything");
    let mut bytes = encoder.get_ref().clone();
    assert!(bytes.ends_with(&[0, 0, 0xff, 0xff]));
    bytes.truncate(bytes.len() - 4);
    bytes
}

fn offer(text: &'static str) -> HeaderMap {
    let offer = HeaderValue::from_static(text);
    [(header::SEC_WEBSOCKET_EXTENSIONS, offer)]
        .into_iter()
        .collect()
}

/// Sends the bytes in small chunks, and returns the messages that the library reads.
async fn decoded_messages(sent: Vec<u8>) -> Vec<Message> {
    let (mut client, server) = tokio::io::duplex(7_000);
    let compression = Compression::default();
    compression.0.set(BYTES_MAX).expect("is new");
    let server = Inflated::new(server, compression);
    let sending = tokio::spawn(async move {
        // Ignore write errors: the WebSocket library may close before it has read all input.
        let _ = client.write_all(&sent).await;
        let _ = client.shutdown().await;
        tokio::io::copy(&mut client, &mut tokio::io::sink()).await
    });
    let server = WebSocketStream::from_raw_socket(server, Role::Server, None).await;
    let decoded_messages = server.take_while(|read| std::future::ready(read.is_ok()));
    let decoded_messages = decoded_messages
        .filter_map(|read| std::future::ready(read.ok()))
        .collect()
        .await;
    sending.abort();
    decoded_messages
}

#[tokio::test]
async fn compressed_and_plain_messages_arrive_in_order() {
    let large = vec![7; BYTES_MAX];
    let compressed = deflated(&large);
    let (begin, end) = compressed.split_at(compressed.len() / 2);
    let sent = [
        frame(FINAL | 2, b"plain"),
        frame(FINAL | COMPRESSED | 2, &deflated(b"short")),
        frame(COMPRESSED | 2, begin),
        frame(FINAL | 9, b"ping"),
        frame(FINAL, end),
        frame(2, b"two "),
        frame(FINAL, b"parts"),
        frame(FINAL | COMPRESSED | 1, &deflated(b"text")),
        frame(FINAL | COMPRESSED | 2, &deflated(b"")),
    ];
    let expected = [
        Message::binary(&b"plain"[..]),
        Message::binary(&b"short"[..]),
        Message::Ping(b"ping"[..].into()),
        Message::binary(large),
        Message::binary(&b"two parts"[..]),
        Message::text("text"),
        Message::binary(&b""[..]),
    ];
    assert!(decoded_messages(sent.concat()).await == expected);
}

#[tokio::test]
async fn websocket_close_code_tells_whether_a_compressed_message_was_oversized_or_corrupt() {
    for (payload, code) in [
        (deflated(&vec![7; BYTES_MAX + 1]), POLICY),
        (deflated(&vec![7; 1000 * BYTES_MAX]), POLICY),
        (vec![7; BYTES_MAX + 1], TOO_LARGE),
        (vec![0xff; 9], INVALID),
    ] {
        let sent = [
            frame(FINAL | COMPRESSED | 2, &payload),
            frame(FINAL | 2, b"ignored"),
        ];
        let decoded_messages = decoded_messages(sent.concat()).await;
        let [Message::Close(Some(close))] = &decoded_messages[..] else {
            panic!(
                "{} messages instead of a close frame",
                decoded_messages.len()
            );
        };
        assert_eq!(u16::from(close.code), code);
    }
}

#[test]
fn deflate_offers_are_accepted_only_with_supported_parameters() {
    for (text, is_accepted) in [
        ("permessage-deflate", true),
        ("permessage-deflate; client_max_window_bits", true),
        ("other, permessage-deflate; client_max_window_bits=12", true),
        ("permessage-deflate; server_max_window_bits=9", false),
        (
            "permessage-deflate; server_max_window_bits=9, permessage-deflate",
            true,
        ),
        ("x-webkit-deflate-frame", false),
    ] {
        assert_eq!(is_offered(&offer(text)), is_accepted, "{text}");
    }
    assert!(!is_offered(&HeaderMap::new()));
}

/// Checks that [`RATE`] limits the decompressed size of messages, not their size on the wire.
#[tokio::test(start_paused = true)]
async fn websocket_decompression_is_rate_limited_by_output_size() {
    let begun = Instant::now();
    let message = frame(FINAL | COMPRESSED | 2, &deflated(&vec![7; BYTES_MAX]));
    let count = 100;
    assert_eq!(decoded_messages(message.repeat(count)).await.len(), count);
    let bytes = (count * BYTES_MAX) as f64;
    let least = Duration::from_secs_f64(bytes / RATE) - BURST;
    assert!(begun.elapsed() + Duration::from_secs(1) > least);
    assert!(begun.elapsed() > Duration::from_secs(4));
}
