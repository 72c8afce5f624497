//! Tests of inter-node links over loopback gRPC connections, including disconnects.

use std::sync::Arc;
use std::time::Duration;

use flotilla_control::liveness::table::HealthFault;
use flotilla_model::State;
use flotilla_raft::Lane;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

use super::claims::ClaimQueue;
use super::enroll::{self, EnrollError, Enrollment};
use super::proto::mesh_client::MeshClient;
use super::proto::mesh_server::MeshServer;
use super::proto::{Data, EnrollRequest, IndirectPingRequest};
use super::*;
use crate::secret::{self, Secrets};

const SECRET: &str = "a secret for tests";
const SKEW: Duration = Duration::from_secs(5);

/// A handler for takeover claims that has no sessions to release. A claim's epoch is the size of its receive log.
struct NoClaims;

#[tonic::async_trait]
impl Claims for NoClaims {
    fn receive(&self, inbound: Inbound) -> Option<Inbound> {
        Some(inbound)
    }

    async fn claim(&self, request: proto::ClaimRequest) -> proto::ClaimReply {
        let log = vec![0; request.epoch as usize].into();
        proto::ClaimReply {
            logs: vec![proto::LogCopy {
                log,
                ..Default::default()
            }],
            ..Default::default()
        }
    }
}

struct TestNode {
    service: MeshService,
    channels: Channels,
    inbound: mpsc::Receiver<Inbound>,
    address: String,
    mesh: Mesh,
    server: Option<tokio::runtime::Runtime>,
}

fn channels(secret: &str) -> Channels {
    Channels::new(Secrets::from(secret).tls())
}

fn own(node: u64) -> LocalNode {
    LocalNode {
        node: NodeId(node),
        boot: BootId(node * 100),
        cluster_id: "C_1".into(),
        config_hash: [7; 32],
    }
}

fn metrics() -> Arc<Metrics> {
    Metrics::new(NodeId(1)).expect("metric names are unique")
}

impl Drop for TestNode {
    fn drop(&mut self) {
        self.cut();
    }
}

impl TestNode {
    async fn new(node: u64) -> Self {
        let (inbound_in, inbound) = mpsc::channel(INBOUND_MAX);
        let channels = channels(SECRET);
        let mesh = Mesh::new(own(node), channels.clone(), metrics());
        let own_mesh = mesh.clone();
        let mut side = Self {
            service: MeshService::new(ServiceConfig {
                own: own(node),
                inbound: inbound_in,
                enrollment: Enrollment {
                    settings: vec!["cluster.voters: 3".into()],
                    node: NodeId(node),
                    boot: BootId(node * 100),
                    address: "here:1".into(),
                    region: "here".into(),
                    cluster: "test".into(),
                    cluster_id: "C_1".into(),
                    config_hash: [7; 32],
                    clock_skew_max: SKEW,
                    sealed_certificate: Secrets::from(SECRET).seal(
                        secret::CERTIFICATE,
                        &[],
                        b"PEM".into(),
                    ),
                    state: Box::new(|| Arc::new(State::default())),
                    mesh,
                },
                claims: Arc::new(NoClaims),
                mesh: own_mesh.clone(),
                may_crash: false,
                metrics: metrics(),
            }),
            mesh: own_mesh,
            channels,
            inbound,
            address: "127.0.0.1:0".into(),
            server: None,
        };
        side.serve().await;
        side
    }

    /// Starts the server, reusing its previous port if it had one.
    async fn serve(&mut self) {
        let listener = loop {
            match TcpListener::bind(&self.address).await {
                Ok(listener) => break listener,
                Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        };
        self.address = listener.local_addr().expect("bound").to_string();
        let listener = listener.into_std().expect("a socket");
        let server = MeshServer::new(self.service.clone());
        let routes = tonic::service::Routes::new(server);
        let channels = self.channels.clone();
        // Run the server on its own runtime. Dropping the runtime then breaks all open streams, as
        // a process exit would.
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("a runtime");
        runtime.spawn(async move {
            let listener = TcpListener::from_std(listener).expect("a socket");
            channels
                .serve(listener, routes, std::future::pending())
                .await
        });
        self.server = Some(runtime);
    }

    fn cut(&mut self) {
        if let Some(runtime) = self.server.take() {
            runtime.shutdown_background();
        }
    }

    async fn next(&mut self) -> Data {
        let inbound = tokio::time::timeout(Duration::from_secs(20), self.inbound.recv())
            .await
            .expect("in time")
            .expect("open");
        match inbound.body {
            Body::Data(data) => data,
            _ => panic!("only data was sent"),
        }
    }
}

fn data(number: u32) -> Body {
    Body::Data(Data {
        room: "r".into(),
        sequence: number,
        ..Data::default()
    })
}

#[tokio::test]
async fn reliable_frames_arrive_once_and_in_order_across_reconnects() {
    let mut receiver = TestNode::new(2).await;
    let sender = Mesh::new(own(1), channels(SECRET), metrics());
    sender.set_nodes(&BTreeMap::from([(NodeId(2), receiver.address.clone())]));
    let mut expected = 0;
    for round in 0..3_u32 {
        for number in 0..500 {
            assert!(sender.send(NodeId(2), data(round * 500 + number), true));
        }
        for _ in 0..250 {
            assert_eq!(receiver.next().await.sequence, expected);
            expected += 1;
        }
        receiver.cut();
        tokio::time::sleep(Duration::from_millis(30)).await;
        receiver.serve().await;
        for _ in 0..250 {
            assert_eq!(receiver.next().await.sequence, expected);
            expected += 1;
        }
    }
    assert!(sender.is_alive(NodeId(2), Duration::from_secs(5)));
    let health = sender.health()[&NodeId(2)];
    assert_eq!(health.boot, Some(BootId(200)));
    assert!(!sender.send(NodeId(3), data(0), true), "no such node");
}

#[tokio::test]
async fn flood_on_a_narrow_link_does_not_delay_the_receive_log_of_another_room() {
    let mut receiver = TestNode::new(2).await;
    // The link carries 1 MB a second, so the flood needs eight seconds.
    let narrow = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = narrow.local_addr().expect("bound").to_string();
    let target = receiver.address.clone();
    tokio::spawn(async move {
        while let Ok((near, _)) = narrow.accept().await {
            let far = TcpStream::connect(&target).await.expect("listens");
            let (mut from_near, mut to_near) = near.into_split();
            let (mut from_far, mut to_far) = far.into_split();
            tokio::spawn(async move { tokio::io::copy(&mut from_far, &mut to_near).await });
            tokio::spawn(async move {
                let mut buffer = vec![0; 10_000];
                while let Ok(len @ 1..) = from_near.read(&mut buffer).await
                    && to_far.write_all(&buffer[..len]).await.is_ok()
                {
                    tokio::time::sleep(Duration::from_micros(len as u64)).await;
                }
            });
        }
    });
    let sender = Mesh::new(own(1), channels(SECRET), metrics());
    sender.set_nodes(&BTreeMap::from([(NodeId(2), address)]));
    let copy = |sid: &str, len| {
        Body::LogCopy(proto::LogCopy {
            sid: sid.into(),
            log: vec![0; len].into(),
            ..Default::default()
        })
    };
    for sequence in 0..256 {
        let message = Data {
            sequence,
            payload: vec![0; 16_000].into(),
            ..Data::default()
        };
        assert!(sender.send(NodeId(2), Body::Data(message), true));
        assert!(sender.send(NodeId(2), copy("PA_flood", 16_000), true));
    }
    assert_eq!(receiver.next().await.sequence, 0);
    let (confirm, confirmed) = tokio::sync::oneshot::channel();
    let receipt = Receipt::new(move || _ = confirm.send(()));
    assert!(sender.enqueue(NodeId(2), None, copy("PA_other", 200), true, Some(&receipt)));
    drop(receipt);
    confirmed.await.expect("the standby has the log");
    let overtaken = 255 - receiver.inbound.len();
    assert!(overtaken > 200, "{overtaken} messages");
}

#[tokio::test]
async fn large_receive_logs_follow_the_other_replies_of_a_batch_of_claims() {
    let receiver = TestNode::new(2).await;
    let channel = channels(SECRET).get(&receiver.address, Lane::Mesh);
    let channel = channel.expect("an address");
    let queue = ClaimQueue::default();
    let claim = |epoch| {
        let request = proto::ClaimRequest {
            epoch,
            ..Default::default()
        };
        queue.send(channel.clone(), request, Duration::from_secs(60))
    };
    let mut large = claim(3_000_000);
    let small = claim(100);
    assert_eq!(small.await.expect("a reply").logs[0].log.len(), 100);
    assert!(large.try_recv().is_err());
    assert_eq!(large.await.expect("a reply").logs[0].log.len(), 3_000_000);
}

#[tokio::test]
async fn no_frames_are_lost_after_a_node_is_removed_and_added_again() {
    let mut receiver = TestNode::new(2).await;
    let sender = Mesh::new(own(1), channels(SECRET), metrics());
    let nodes = BTreeMap::from([(NodeId(2), receiver.address.clone())]);
    // Add and remove the receiving node repeatedly, as can happen when a node replays its Raft log.
    for round in 0..3_u32 {
        sender.set_nodes(&nodes);
        let numbers = round * 100..(round + 1) * 100;
        for number in numbers.clone() {
            assert!(sender.send(NodeId(2), data(number), true));
        }
        for number in numbers {
            assert_eq!(receiver.next().await.sequence, number);
        }
        sender.set_nodes(&BTreeMap::new());
    }
}

#[tokio::test]
async fn link_to_another_region_exists_only_while_it_is_in_use() {
    let mut receiver = TestNode::new(2).await;
    let sender = Mesh::new(own(1), channels(SECRET), metrics());
    sender.set_all_nodes(
        &BTreeMap::new(),
        &[(NodeId(2), receiver.address.clone())].into(),
    );
    for number in 0..3 {
        assert!(sender.health().is_empty());
        assert!(sender.send(NodeId(2), data(number), true));
        sender.close_unused(Instant::now());
        assert_eq!(receiver.next().await.sequence, number);
        sender.close_unused(Instant::now() + REMOTE_LINGER);
    }
}

#[tokio::test]
async fn detour_reaches_a_node_through_a_third_node() {
    let mut receiver = TestNode::new(2).await;
    let carrier = TestNode::new(3).await;
    let pool = channels(SECRET);
    let sender = Mesh::new(own(1), pool.clone(), metrics());
    // Break the direct link by giving the sender a closed port as node 2's address. Only node 3
    // gets the real address.
    let nowhere = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = nowhere.local_addr().expect("bound").to_string();
    drop(nowhere);
    let at = |second: &str| {
        BTreeMap::from([
            (NodeId(2), second.to_owned()),
            (NodeId(3), carrier.address.clone()),
        ])
    };
    sender.set_nodes(&at(&address));
    carrier.mesh.set_nodes(&at(&receiver.address));
    assert!(sender.send(NodeId(2), data(7), true));
    sender.set_detour(NodeId(2), Some(NodeId(3)));
    assert_eq!(receiver.next().await.sequence, 7);
    let peer = || sender.liveness().of(NodeId(2)).expect("known");
    eventually("a heartbeat is answered", || peer().echoed.is_some()).await;
    assert_eq!(peer().answered, None, "pings stay direct");
    // The receiver also records heartbeats that arrive over the detour.
    let liveness = receiver.mesh.liveness();
    receiver
        .mesh
        .set_nodes(&BTreeMap::from([(NodeId(1), address)]));
    eventually("it is reached", || {
        liveness
            .of(NodeId(1))
            .is_some_and(|peer| peer.reached.is_some())
    })
    .await;

    // Without the detour the link is down. Queued frames arrive once the detour is restored.
    sender.set_detour(NodeId(2), None);
    eventually("the link is down", || {
        !sender.health()[&NodeId(2)].connected
    })
    .await;
    assert!(sender.send(NodeId(2), data(8), true));
    sender.set_detour(NodeId(2), Some(NodeId(3)));
    assert_eq!(receiver.next().await.sequence, 8);
}

#[tokio::test]
async fn stream_of_a_forwarded_client_outlives_the_start_and_the_end_of_a_detour() {
    use tokio::io::AsyncWriteExt as _;

    let home = TestNode::new(2).await;
    let carrier = TestNode::new(3).await;
    let pool = channels(SECRET);
    let entry = Mesh::new(own(1), pool.clone(), metrics());
    let nodes = BTreeMap::from([
        (NodeId(2), home.address.clone()),
        (NodeId(3), carrier.address.clone()),
    ]);
    entry.set_nodes(&nodes);
    carrier.mesh.set_nodes(&nodes);
    // A tunnel from the home node to this source stands for a client's long stream.
    let source = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = source.local_addr().expect("bound").to_string();
    home.mesh.set_nodes(&BTreeMap::from([(NodeId(4), address)]));
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = source.accept().await {
            tokio::spawn(async move {
                while socket.write_all(b"x").await.is_ok() {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            });
        }
    });
    for via in [Some(NodeId(3)), None] {
        let channel = pool.get(&home.address, flotilla_raft::Lane::Clients);
        let (chunks, outgoing) = mpsc::channel(1);
        let first = proto::TunnelChunk {
            node: 4,
            ..Default::default()
        };
        chunks.try_send(first).expect("room for one");
        let mut incoming = MeshClient::new(channel.expect("an address"))
            .tunnel(tokio_stream::wrappers::ReceiverStream::new(outgoing))
            .await
            .expect("a stream")
            .into_inner();
        entry.set_detour(NodeId(2), via);
        for _ in 0..20 {
            let chunk = incoming.message().await;
            assert!(matches!(chunk, Ok(Some(_))), "via {via:?}: {chunk:?}");
        }
    }
}

#[tokio::test]
async fn rpc_through_a_detour_fails_if_the_intermediate_node_does_not_know_the_destination() {
    let carrier = TestNode::new(3).await;
    let pool = channels(SECRET);
    let sender = Mesh::new(own(1), pool.clone(), metrics());
    let nodes = [(NodeId(2), "127.0.0.1:1"), (NodeId(3), &carrier.address)];
    let nodes = nodes.map(|(node, address)| (node, address.to_owned()));
    sender.set_nodes(&BTreeMap::from(nodes));
    sender.set_detour(NodeId(2), Some(NodeId(3)));
    let channel = pool.get("127.0.0.1:1", flotilla_raft::Lane::Consensus);
    let mut client = MeshClient::new(channel.expect("an address"));
    let refused = client.indirect_ping(IndirectPingRequest::default()).await;
    let status = refused.expect_err("node 3 does not know node 2");
    assert_eq!(status.code(), tonic::Code::Unavailable, "{status:?}");
}

#[tokio::test]
async fn node_that_stops_responding_is_not_reported_alive() {
    let mut receiver = TestNode::new(2).await;
    let sender = Mesh::new(own(1), channels(SECRET), metrics());
    sender.set_nodes(&BTreeMap::from([(NodeId(2), receiver.address.clone())]));
    sender.send(NodeId(2), data(0), true);
    receiver.next().await;
    assert!(sender.is_alive(NodeId(2), Duration::from_secs(5)));
    receiver.cut();
    tokio::time::sleep(Duration::from_millis(900)).await;
    assert!(!sender.is_alive(NodeId(2), Duration::from_millis(500)));
    assert!(
        sender.is_alive(NodeId(1), Duration::ZERO),
        "this node itself"
    );
}

async fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !holds() {
        assert!(Instant::now() < deadline, "not in time: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn node_detects_the_process_exit_of_another_node_within_400_ms() {
    let mut other = TestNode::new(2).await;
    let watcher = Mesh::new(own(1), channels(SECRET), metrics());
    watcher.set_nodes(&BTreeMap::from([(NodeId(2), other.address.clone())]));
    let peer = || {
        watcher
            .liveness()
            .of(NodeId(2))
            .expect("the node is tracked")
    };
    eventually("it answers", || peer().answered.is_some()).await;
    assert_eq!(peer().boot, Some(BootId(200)));
    assert!(!peer().is_gone(Instant::now()));
    assert_eq!(peer().health_fault, None);
    other
        .mesh
        .liveness()
        .set_own_condition(HealthFault::Disk, Default::default());
    eventually("the health fault is reported", || {
        peer()
            .health_fault
            .is_some_and(|(health_fault, _)| health_fault == HealthFault::Disk)
    })
    .await;

    let cut = Instant::now();
    other.cut();
    eventually("it is gone", || peer().is_gone(Instant::now())).await;
    let took = cut.elapsed();
    // Check that refused TCP connections reveal the process exit before the failure timeout.
    assert!(took < Duration::from_millis(400), "took {took:?}");
    let find = watcher
        .liveness()
        .find(NodeId(2), BootId(200), FAILURE_TIMEOUT, FAILURE_TIMEOUT);
    assert_eq!(find.await, Finding::Gone);

    other.serve().await;
    eventually("it is heard again", || {
        !peer().is_gone(Instant::now()) && peer().answered.is_some_and(|at| at > cut)
    })
    .await;
    let find = watcher
        .liveness()
        .find(NodeId(2), BootId(200), FAILURE_TIMEOUT, FAILURE_TIMEOUT);
    assert_eq!(find.await, Finding::Heard);
    let find = watcher
        .liveness()
        .find(NodeId(2), BootId(100), FAILURE_TIMEOUT, FAILURE_TIMEOUT);
    assert_eq!(find.await, Finding::Gone, "another boot responds");
}

#[tokio::test]
async fn frozen_process_is_reported_as_unresponsive_not_exited() {
    // Simulate a frozen process: the kernel accepts connections, but nothing responds.
    let frozen = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = frozen.local_addr().expect("bound").to_string();
    let side = TestNode::new(2).await;
    side.mesh.set_nodes(&BTreeMap::from([(NodeId(3), address)]));
    let failure_timeout = Duration::from_millis(100);
    let find = side
        .mesh
        .liveness()
        .find(NodeId(3), BootId(300), failure_timeout, FAILURE_TIMEOUT);
    assert_eq!(find.await, Finding::Silent);
    assert!(
        !side
            .mesh
            .liveness()
            .of(NodeId(3))
            .expect("known")
            .is_gone(Instant::now())
    );

    // Check that an indirect ping also reports the frozen node as unresponsive.
    let asker = Mesh::new(own(1), channels(SECRET), metrics());
    asker.set_nodes(&BTreeMap::from([(NodeId(2), side.address.clone())]));
    let found = asker
        .indirect_ping(NodeId(2), NodeId(3), BootId(300), FAILURE_TIMEOUT)
        .await;
    assert_eq!(found, Some(Finding::Silent));
    let found = asker
        .indirect_ping(NodeId(2), NodeId(9), BootId(1), FAILURE_TIMEOUT)
        .await;
    assert_eq!(found, Some(Finding::Unknown));
    assert_eq!(
        asker
            .indirect_ping(NodeId(7), NodeId(3), BootId(1), FAILURE_TIMEOUT)
            .await,
        None
    );
    drop(frozen);
}

#[tokio::test]
async fn node_refuses_to_start_only_beside_a_running_node_of_a_skipped_release() {
    let peer = TestNode::new(2).await;
    let mesh = Mesh::new(own(1), channels(SECRET), metrics());
    mesh.set_nodes(&BTreeMap::from([
        (NodeId(2), peer.address.clone()),
        (NodeId(3), "127.0.0.1:1".to_owned()),
    ]));
    // A node, the log version and boot id in its record, and whether that is refused.
    for (id, log, boot, is_refused) in [
        (2, 17, 200, true),
        (2, 18, 200, false),
        (2, 17, 199, false),
        (3, 17, 300, false),
    ] {
        let mut record = flotilla_model::fixture::node(id);
        record.formats.log = log;
        record.boot = BootId(boot);
        let mut state = State::default();
        state.nodes.insert(record.id, record.into());
        let checked = enroll::check_peers(&state, &mesh).await;
        let advice = checked.is_err_and(|why| why.to_string().contains("install 0.2.0"));
        assert_eq!(advice, is_refused, "node {id} with log {log}");
    }
}

fn request() -> EnrollRequest {
    EnrollRequest {
        settings: Vec::new(),
        mesh_version: VERSION.into(),
        region: "here".into(),
        cluster: "test".into(),
        node: 3,
        boot: 300,
        config_hash: vec![7; 32].into(),
        wall_clock_ms: 0,
        version: super::software_version(),
        address: "there:1".into(),
        cluster_id: String::new(),
    }
}

#[tokio::test]
async fn node_joining_the_cluster_receives_the_cluster_id_and_certificate() {
    let side = TestNode::new(2).await;
    let seeds = ["127.0.0.1:1".to_owned(), side.address.clone()];
    let enrolled = enroll::enroll(&channels(SECRET), &SECRET.into(), &seeds, &request())
        .await
        .expect("enrolled");
    assert_eq!(enrolled.cluster_id, "C_1");
    assert_eq!(enrolled.certificate, b"PEM");
}

#[tokio::test]
async fn cluster_join_error_reports_a_wrong_secret_cluster_or_config_or_a_duplicate_node_id() {
    let side = TestNode::new(2).await;
    let seeds = [side.address.clone()];
    let refused = async |request: EnrollRequest, secret: &'static str| {
        enroll::enroll(&channels(secret), &secret.into(), &seeds, &request)
            .await
            .expect_err("refused")
            .to_string()
    };
    let with = |change: fn(&mut EnrollRequest)| {
        let mut request = request();
        change(&mut request);
        request
    };
    let text = refused(request(), "another secret").await;
    assert!(text.contains("secret"), "{text}");
    let text = refused(with(|r| r.cluster = "other".into()), SECRET).await;
    assert!(text.contains("called `test`"), "{text}");
    let text = refused(with(|r| r.node = 2), SECRET).await;
    assert!(text.contains("node id 2 is in use"), "{text}");
    let text = refused(with(|r| r.config_hash = vec![8; 32].into()), SECRET).await;
    assert!(text.contains("set `cluster.voters: 3`"), "{text}");
    let text = refused(with(|r| r.cluster_id = "C_2".into()), SECRET).await;
    assert!(text.contains("another cluster"), "{text}");
}

#[tokio::test]
async fn enrollment_error_lists_the_unreachable_seeds() {
    let seeds = ["127.0.0.1:1".to_owned()];
    let error = enroll::enroll(&channels(SECRET), &SECRET.into(), &seeds, &request())
        .await
        .expect_err("the seed is unreachable");
    assert!(matches!(error, EnrollError::Unreachable { .. }));
    assert!(error.to_string().contains("127.0.0.1:1"), "{error}");
}

#[tokio::test]
async fn node_with_an_older_protocol_version_can_neither_enroll_nor_connect() {
    let side = TestNode::new(2).await;
    let expected = format!("mesh version 0, the cluster has {VERSION}: run the same");
    let channels = channels(SECRET);
    let seeds = [side.address.clone()];
    let old = EnrollRequest {
        mesh_version: 0,
        ..request()
    };
    let result = enroll::enroll(&channels, &SECRET.into(), &seeds, &old).await;
    let error = result.expect_err("enrollment is rejected").to_string();
    assert!(error.contains(&expected), "{error}");

    let hello = proto::Hello {
        node: 3,
        cluster_id: "C_1".into(),
        ..proto::Hello::default()
    };
    let message = Some(proto::link_request::Message::Hello(hello));
    let channel = channels.get(&side.address, flotilla_raft::Lane::Mesh);
    let status = MeshClient::new(channel.expect("a valid address"))
        .link(tokio_stream::once(proto::LinkRequest { message }))
        .await
        .expect_err("the link is rejected");
    assert!(status.message().contains(&expected), "{status}");
}
