//! Tests of a signal connection over a loopback socket.

use axum::Router;
use axum::extract::State;
use axum::extract::ws::WebSocketUpgrade;
use axum::routing::any;
use flotilla_model::id::NodeId;
use flotilla_signal::proto::{self, SignalRequest, signal_request, signal_response};
use futures_util::StreamExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio_tungstenite::tungstenite;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(10);

fn response() -> SignalResponse {
    let pong = proto::Pong::default();
    SignalResponse {
        message: Some(signal_response::Message::PongResp(pong)),
    }
}

fn leave_request() -> Vec<u8> {
    let leave = proto::LeaveRequest::default();
    SignalRequest {
        message: Some(signal_request::Message::Leave(leave)),
    }
    .encode_to_vec()
}

/// The client's and the server's end of a new WebSocket.
async fn connect() -> (tokio_tungstenite::WebSocketStream<TcpStream>, WebSocket) {
    let (taken, mut sockets) = mpsc::channel(1);
    let accept = |State(taken): State<mpsc::Sender<WebSocket>>, upgrade: WebSocketUpgrade| async move {
        upgrade.on_upgrade(async move |socket| taken.send(socket).await.expect("the test waits"))
    };
    let router = Router::new().route("/", any(accept)).with_state(taken);
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move { axum::serve(listener, router).await });
    let stream = TcpStream::connect(address).await.expect("connects");
    let (client, _) = tokio_tungstenite::client_async(format!("ws://{address}/"), stream)
        .await
        .expect("upgrades");
    (client, sockets.recv().await.expect("accepted"))
}

fn config(unread_bytes_max: usize, unread_memory: Budget) -> SocketConfig {
    SocketConfig {
        message_bytes_max: 1 << 20,
        silence_max: Duration::from_secs(60),
        unread_bytes_max,
        omits_close_frame: false,
        confirms: false,
        unread_memory,
        metrics: Metrics::new(NodeId(1)).expect("metrics"),
    }
}

fn large(bytes: usize) -> Box<SignalResponse> {
    let update = proto::RoomUpdate {
        room: Some(proto::Room {
            metadata: "m".repeat(bytes),
            ..proto::Room::default()
        }),
    };
    Box::new(SignalResponse {
        message: Some(signal_response::Message::RoomUpdate(update)),
    })
}

#[tokio::test]
async fn client_is_disconnected_when_its_send_queue_overflows() {
    const MOST: usize = 1 << 20;
    let memory = Budget::new(0);
    let (_client, socket) = connect().await;
    let (inbox, mut receiver) = Inbox::new();
    let connection = ConnectionIds::default().open(socket, inbox, config(MOST, memory.clone()));
    // Responses queue up only after several megabytes have filled the kernel buffers.
    let mut sent = 0;
    while connection.send(&large(256 * 1024)) {
        assert!(memory.used() <= MOST);
        sent += 1;
        assert!(sent < 1000, "the queue never overflowed");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let last = tokio::time::timeout(TIMEOUT, receiver.receive())
        .await
        .expect("the connection ends");
    assert!(
        matches!(last, Some(Message::SignalClosed { .. })),
        "{last:?}"
    );
    drop(connection);
    assert_eq!(memory.used(), 0, "the memory is released");
}

#[tokio::test]
async fn signal_response_larger_than_the_send_queue_limit_is_delivered_if_the_queue_is_empty() {
    let (mut client, socket) = connect().await;
    let (inbox, _receiver) = Inbox::new();
    let ids = ConnectionIds::default();
    let connection = ids.open(socket, inbox, config(1000, Budget::new(1000)));
    assert!(connection.send(&large(100_000)));
    let frame = tokio::time::timeout(TIMEOUT, client.next()).await;
    let frame = frame.expect("in time").expect("open").expect("a frame");
    assert!(frame.len() > 100_000);
}

#[tokio::test]
async fn leave_request_is_received_despite_a_connection_reset() {
    let ids = ConnectionIds::default();
    let config = config(1 << 20, Budget::new(0));
    // The failing write races with reading the `Leave`. Repeat to cover both orders.
    for round in 0..24 {
        let (mut client, mut socket) = connect().await;
        let unread = to_frame(Codec::new(1 << 20).encode(&response()));
        socket.send(unread).await.expect("sent");
        let mut byte = [0];
        client
            .get_ref()
            .peek(&mut byte)
            .await
            .expect("data arrived");
        client
            .send(tungstenite::Message::Binary(leave_request().into()))
            .await
            .expect("sent");
        // Drop the client with unread data, which causes a TCP reset.
        drop(client);

        let (inbox, mut receiver) = Inbox::new();
        let connection = ids.open(socket, inbox, config.clone());
        let _ = connection.send(&response());
        let _ = connection.send(&response());
        let first = tokio::time::timeout(TIMEOUT, receiver.receive())
            .await
            .expect("the connection ends")
            .expect("with a message");
        let left = matches!(&first, Message::Request { request, .. }
            if matches!(request.message, Some(signal_request::Message::Leave(_))));
        assert!(left, "round {round}: {first:?}");
        let last = tokio::time::timeout(TIMEOUT, receiver.receive())
            .await
            .expect("the connection ends");
        assert!(
            matches!(last, Some(Message::SignalClosed { .. })),
            "{last:?}"
        );
    }
}

#[tokio::test]
async fn client_leave_request_reaches_the_session_after_the_server_sent_a_websocket_close() {
    let (mut client, socket) = connect().await;
    let (inbox, mut receiver) = Inbox::new();
    let connection = ConnectionIds::default().open(socket, inbox, config(1 << 20, Budget::new(0)));
    connection.close();
    // The client sends `Leave` while the close frame is still unread.
    let mut byte = [0];
    client
        .get_ref()
        .peek(&mut byte)
        .await
        .expect("data arrived");
    client
        .send(tungstenite::Message::Binary(leave_request().into()))
        .await
        .expect("sent");
    drop(client);
    let first = tokio::time::timeout(TIMEOUT, receiver.receive()).await;
    assert!(
        matches!(&first, Ok(Some(Message::Request { request, .. }))
            if matches!(request.message, Some(signal_request::Message::Leave(_)))),
        "{first:?}"
    );
}

#[tokio::test]
async fn signaling_ping_is_answered_without_waking_an_idle_session_task() {
    let (mut client, socket) = connect().await;
    let (inbox, mut receiver) = Inbox::new();
    let config = config(1 << 20, Budget::new(0));
    let connection = ConnectionIds::default().open(socket, inbox.clone(), config);
    let ping = |timestamp| {
        let ping = proto::Ping { timestamp, rtt: 0 };
        let message = Some(signal_request::Message::PingReq(ping));
        tungstenite::Message::Binary(SignalRequest { message }.encode_to_vec().into())
    };
    let mut next = async || tokio::time::timeout(TIMEOUT, receiver.receive()).await;
    let is_request = |message| matches!(message, Ok(Some(Message::Request { .. })));

    // Check that no pong is sent before the session's join or resume response.
    tokio::time::sleep(PING_BYPASS_DELAY).await;
    client.send(ping(1)).await.expect("sent");
    assert!(is_request(next().await));
    assert!(connection.send(&large(1)));
    client.next().await.expect("open").expect("a frame");

    tokio::time::sleep(PING_BYPASS_DELAY).await;
    client.send(ping(2)).await.expect("sent");
    let frame = tokio::time::timeout(TIMEOUT, client.next()).await;
    let frame = frame.expect("in time").expect("open").expect("a frame");
    let answer = SignalResponse::decode(frame.into_data()).expect("a response");
    assert!(
        matches!(answer.message, Some(signal_response::Message::PongResp(pong))
            if pong.last_ping_timestamp == 2 && pong.timestamp > 0),
        "{answer:?}"
    );
    assert!(inbox.is_idle(), "the ping bypassed the session");

    inbox.deliver(Message::LeaseRenewed);
    client.send(ping(3)).await.expect("sent");
    // The WebSocket pong proves that the server has read the preceding signal ping.
    let behind = tungstenite::Message::Ping(Default::default());
    client.send(behind).await.expect("sent");
    let frame = client.next().await.expect("open").expect("a frame");
    assert!(frame.is_pong(), "{frame:?}");
    assert!(matches!(next().await, Ok(Some(Message::LeaseRenewed))));
    assert!(is_request(next().await));

    // The session may still be handling the previous request. The connection task must therefore
    // pass this ping on instead of answering it.
    client.send(ping(4)).await.expect("sent");
    assert!(is_request(next().await));
}

#[tokio::test]
async fn queued_responses_are_written_when_a_request_arrives_after_the_session_ended() {
    let config = config(1 << 20, Budget::new(0));
    // Reading the request races with writing the response. Repeat to cover both orders.
    for _ in 0..24 {
        let (mut client, socket) = connect().await;
        let request = tungstenite::Message::Binary(leave_request().into());
        client.send(request).await.expect("sent");
        tokio::task::yield_now().await;
        let (inbox, receiver) = Inbox::new();
        drop(receiver);
        let connection = ConnectionIds::default().open(socket, inbox, config.clone());
        assert!(connection.send(&response()));
        let frame = tokio::time::timeout(TIMEOUT, client.next()).await;
        let frame = frame.expect("in time").expect("open").expect("a frame");
        assert!(frame.is_binary());
    }
}
