//! Tests of the shard thread, and of its send restrictions after the node's lease expires.

use flotilla_media::peer::dtls::Certificate;
use flotilla_model::id::BootId;

use super::fenced::{LEASE_GRACE, RECOVERY_PERIOD};
use super::*;

const TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn start() -> (Shards, mpsc::Receiver<ShardEvent>, Arc<Metrics>) {
    start_several(1)
}

fn start_several(count: usize) -> (Shards, mpsc::Receiver<ShardEvent>, Arc<Metrics>) {
    let metrics = Metrics::new(NodeId(1)).expect("metrics");
    let certificate = Arc::new(Certificate::generate().expect("a certificate"));
    let config = EngineConfig::new(NodeId(1), BootId(1), [7; 32], certificate, vec![], [0; 32]);
    let port = SharedPort::bind(([127, 0, 0, 1], 0).into(), &[], count).expect("a socket");
    let lease = Lease::new(Instant::now());
    let own = crate::mesh::LocalNode {
        node: NodeId(1),
        boot: BootId(1),
        cluster_id: String::new(),
        config_hash: [0; 32],
    };
    let channels = flotilla_raft::Channels::new(flotilla_raft::Tls::from_secrets("secret", &[]));
    let hub = Hub::new(
        NodeId(1),
        crate::mesh::Mesh::new(own, channels, metrics.clone()),
        metrics.clone(),
    );
    let (shards, events) = Shards::start(
        port,
        &config,
        (Duration::ZERO, 0),
        (&lease, &hub),
        &metrics,
        &mpsc::channel(1).0,
    )
    .expect("threads start");
    (shards, events, metrics)
}

#[tokio::test]
async fn engine_panic_notifies_sessions_and_restarts_the_engine() {
    let (shards, mut events, metrics) = start();
    let shard = &shards.handles()[0];
    let mut receivers = Vec::new();
    for key in [1, 2] {
        let (inbox, receiver) = Inbox::new();
        shard
            .send(ShardCommand::Attach(
                SessionKey(key),
                Box::new(Subject {
                    room: "call".into(),
                    identity: "a".into(),
                    sid: "PA_1".into(),
                }),
                None,
                inbox,
            ))
            .await;
        receivers.push(receiver);
    }
    shard.send(ShardCommand::Panic).await;
    for receiver in &mut receivers {
        let received = tokio::time::timeout(TIMEOUT, receiver.receive()).await;
        let received = received.expect("in time");
        assert!(
            matches!(received, Some(Message::EngineLost { is_cause: false })),
            "{received:?}"
        );
    }
    let event = tokio::time::timeout(TIMEOUT, events.recv()).await;
    assert!(matches!(
        event,
        Ok(Some(ShardEvent::Restarted { shard: 0 }))
    ));
    assert!(shard.inspect().await.is_some(), "a new engine answers");
    assert_eq!(metrics.shard_panics.get(), 1);
    shards.stop().await;
}

#[test]
fn after_a_process_stall_a_shard_sends_only_to_clients_that_have_sent_a_new_packet() {
    let start = Instant::now();
    let client = SocketAddr::from(([192, 0, 2, 7], 5));
    let mut fenced = Fenced::new(start);
    fenced.record_delay(start, Duration::from_secs(1));
    let late = start + RECOVERY_PERIOD * 3;
    for (arrived, may_send) in [
        (start, false),
        (start + RECOVERY_PERIOD, false),
        (late, true),
    ] {
        fenced.record_packet(arrived, client);
        assert_eq!(fenced.may_send_to(late, client), may_send);
    }
    // After a second stall, the shard again stops sending to the client.
    fenced.record_delay(late, Duration::from_secs(1));
    assert!(!fenced.may_send_to(late, client));
}

#[test]
fn cpu_throttled_shard_without_a_lease_sends_while_its_clients_packets_are_fresh() {
    // The kernel's CPU quota period.
    const PERIOD: Duration = Duration::from_millis(100);
    let client = SocketAddr::from(([192, 0, 2, 7], 5));
    let start = Instant::now();
    let mut fenced = Fenced::new(start);
    for step in 1..100 {
        let now = start + step * PERIOD;
        fenced.record_delay(now, PERIOD);
        // The client stops after 5 s, and the shard continues to read its old packets.
        fenced.record_packet(start + (step - 1).min(50) * PERIOD, client);
        assert_eq!(fenced.may_send_to(now, client), step <= 80, "{step}");
    }
}

/// A client fails over only after its pings time out, which takes at least 3 s.
#[test]
fn node_with_an_expired_liveness_lease_stops_sending_to_a_client_silent_for_three_seconds() {
    const PING_TIMEOUT: Duration = Duration::from_secs(3);
    // libwebrtc's ICE check interval on an idle candidate pair.
    const CHECK_INTERVAL: Duration = Duration::from_millis(2500);
    let start = Instant::now();
    let client = SocketAddr::from(([192, 0, 2, 7], 5));
    let mut fenced = Fenced::new(start);
    let received = start + LEASE_GRACE;
    fenced.record_packet(received, client);
    assert!(fenced.may_send_to(received + CHECK_INTERVAL, client));
    let gone = received + PING_TIMEOUT + Duration::from_millis(1);
    assert!(!fenced.may_send_to(gone, client));
    // Simulate a client that returns to this node because no other node is reachable.
    fenced.record_packet(gone, client);
    assert!(fenced.may_send_to(gone, client));
}

#[test]
fn event_loop_lag_counts_process_stalls_both_before_and_during_socket_polling() {
    let iteration_start = Instant::now();
    let wait = Duration::from_millis(20);
    let stopped = Duration::from_secs(1);
    // Two cases: the process stalls while polling, or stalls before polling and then polls with a
    // zero timeout.
    assert_eq!(
        lateness(
            iteration_start,
            Some(wait),
            iteration_start + wait + stopped
        ),
        stopped
    );
    assert_eq!(
        lateness(
            iteration_start,
            Some(Duration::ZERO),
            iteration_start + stopped
        ),
        stopped
    );
    assert_eq!(
        lateness(iteration_start, Some(wait), iteration_start + wait / 2),
        Duration::ZERO
    );
    // Without a poll timeout, idle waiting looks the same as a stall. The whole wait therefore
    // counts as scheduling delay.
    assert_eq!(
        lateness(iteration_start, None, iteration_start + stopped),
        stopped
    );
}

#[tokio::test]
async fn datagram_that_no_shard_owns_is_discarded_once() {
    let (shards, _events, metrics) = start_several(3);
    let client = std::net::UdpSocket::bind("127.0.0.1:0").expect("a socket");
    // The report goes to a socket that a busy shard would read at its next tick.
    let report = [&[0x80, 201, 0, 1][..], &[0; 24]].concat();
    for (sent, bytes) in (1..).zip([&report[..], &[0x80; 100], &[22; 100]]) {
        client
            .send_to(bytes, shards.handles()[0].address)
            .expect("is sent");
        assert!(
            crate::clock::wait_until(TIMEOUT, || metrics.datagrams_handed_off.get() == sent).await
        );
    }
    let deadline = Instant::now() + TIMEOUT;
    let mut discards = 0;
    while discards < 3 && Instant::now() < deadline {
        discards = 0;
        for shard in shards.handles() {
            discards += shard.inspect().await.map_or(0, |view| {
                view.stats
                    .discards
                    .get(flotilla_media::discard::Discard::UnknownPeer)
            });
        }
    }
    assert_eq!(discards, 3);
    shards.stop().await;
}
