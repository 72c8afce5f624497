//! Tests of the mesh over loopback gRPC connections, including disconnects.

use std::sync::Arc;
use std::time::Duration;

use flotilla_control::liveness::table::{Ailment, REST};
use flotilla_model::State;
use flotilla_raft::ChannelsConfig;
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use super::enroll::{self, Doorkeeper, EnrollError};
use super::proto::mesh_client::MeshClient;
use super::proto::mesh_server::MeshServer;
use super::proto::{Data, EnrollRequest, InquireRequest};
use super::*;
use crate::secret;

const SECRET: &str = "a secret for tests";
const SKEW: Duration = Duration::from_secs(5);

/// A claim handler that has no sessions.
struct Nothing;

#[tonic::async_trait]
impl Claims for Nothing {
    async fn claim(&self, _: proto::ClaimRequest) -> proto::ClaimReply {
        proto::ClaimReply::default()
    }
}

struct Side {
    service: MeshService,
    channels: Channels,
    inbound: mpsc::Receiver<Inbound>,
    address: String,
    mesh: Mesh,
    ailing: Ailing,
    server: Option<tokio::runtime::Runtime>,
}

fn channels(secret: &str) -> Channels {
    Channels::new(ChannelsConfig::new(secret))
}

fn own(node: u64) -> Own {
    Own {
        node: NodeId(node),
        boot: BootId(node * 100),
        cluster_id: "C_1".into(),
        config_hash: [7; 32],
    }
}

fn metrics() -> Arc<Metrics> {
    Metrics::new(NodeId(1)).expect("metric names are unique")
}

impl Drop for Side {
    fn drop(&mut self) {
        self.cut();
    }
}

impl Side {
    async fn new(node: u64) -> Self {
        let (inbound_in, inbound) = mpsc::channel(INBOUND_MAX);
        let channels = channels(SECRET);
        let mesh = Mesh::new(own(node), channels.clone(), metrics());
        let own_mesh = mesh.clone();
        let ailing = Ailing::default();
        let mut side = Self {
            service: MeshService::new(ServiceConfig {
                own: own(node),
                inbound: inbound_in,
                doorkeeper: Doorkeeper {
                    node: NodeId(node),
                    boot: BootId(node * 100),
                    address: "here:1".into(),
                    region: "here".into(),
                    cluster: "test".into(),
                    cluster_id: "C_1".into(),
                    config_hash: [7; 32],
                    clock_skew_max: SKEW,
                    sealed_certificate: secret::seal(SECRET, b"PEM"),
                    state: Box::new(|| Arc::new(State::default())),
                    mesh,
                },
                claims: Arc::new(Nothing),
                mesh: own_mesh.clone(),
                ailing: ailing.clone(),
                may_crash: false,
                metrics: metrics(),
            }),
            mesh: own_mesh,
            ailing,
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
        let routes = tonic::service::Routes::new(self.channels.guard(server));
        let channels = self.channels.clone();
        // Dropping this dedicated runtime breaks open streams, as a process exit would.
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
    let mut receiver = Side::new(2).await;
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
async fn no_frames_are_lost_after_a_node_is_removed_and_added_again() {
    let mut receiver = Side::new(2).await;
    let sender = Mesh::new(own(1), channels(SECRET), metrics());
    let nodes = BTreeMap::from([(NodeId(2), receiver.address.clone())]);
    // A node that replays the log from the start sees such removals and additions.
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
async fn detour_reaches_a_node_through_a_third_node() {
    let mut receiver = Side::new(2).await;
    let carrier = Side::new(3).await;
    let pool = channels(SECRET);
    let sender = Mesh::new(own(1), pool.clone(), metrics());
    // The sender has a closed port as node 2's address. Node 3 has the real address.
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
    let sign = || sender.signs().of(NodeId(2)).expect("known");
    eventually("a heartbeat is answered", || sign().echoed.is_some()).await;
    assert_eq!(sign().contact(), None, "pings stay direct");
    // The receiver also records heartbeats that arrive over the detour.
    let signs = receiver.mesh.signs();
    receiver
        .mesh
        .set_nodes(&BTreeMap::from([(NodeId(1), address)]));
    eventually("it is reached", || {
        signs
            .of(NodeId(1))
            .is_some_and(|sign| sign.reached.is_some())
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
async fn tunnel_to_an_unknown_node_is_refused() {
    let carrier = Side::new(3).await;
    let pool = channels(SECRET);
    let sender = Mesh::new(own(1), pool.clone(), metrics());
    let nodes = [(NodeId(2), "127.0.0.1:1"), (NodeId(3), &carrier.address)];
    let nodes = nodes.map(|(node, address)| (node, address.to_owned()));
    sender.set_nodes(&BTreeMap::from(nodes));
    sender.set_detour(NodeId(2), Some(NodeId(3)));
    let channel = pool.get("127.0.0.1:1", flotilla_raft::Lane::Consensus);
    let mut client = MeshClient::new(channel.expect("an address"));
    let refused = client.inquire(InquireRequest::default()).await;
    let status = refused.expect_err("node 3 does not know node 2");
    assert_eq!(status.code(), tonic::Code::Unavailable, "{status:?}");
}

#[tokio::test]
async fn silent_nodes_are_not_alive() {
    let mut receiver = Side::new(2).await;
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
async fn process_exit_is_detected_promptly_and_cleared_on_restart() {
    let mut other = Side::new(2).await;
    let watcher = Mesh::new(own(1), channels(SECRET), metrics());
    watcher.set_nodes(&BTreeMap::from([(NodeId(2), other.address.clone())]));
    let sign = || watcher.signs().of(NodeId(2)).expect("the node is tracked");
    eventually("it answers", || sign().contact().is_some()).await;
    assert_eq!(sign().boot, Some(BootId(200)));
    assert!(!sign().is_gone(Instant::now()));
    assert_eq!(sign().ailment, None);
    other.ailing.set(Ailment::Disk);
    eventually("the health fault is reported", || {
        sign()
            .ailment
            .is_some_and(|(ailment, _)| ailment == Ailment::Disk)
    })
    .await;

    let cut = Instant::now();
    other.cut();
    eventually("it is gone", || sign().is_gone(Instant::now())).await;
    let took = cut.elapsed();
    // Refused connections reveal the exit before the failure timeout.
    assert!(took < Duration::from_millis(400), "took {took:?}");
    let find = watcher.signs().find(NodeId(2), BootId(200), BOUND, BOUND);
    assert_eq!(find.await, Finding::Gone);

    other.serve().await;
    eventually("it is heard again", || {
        !sign().is_gone(Instant::now()) && sign().contact().is_some_and(|at| at > cut)
    })
    .await;
    let find = watcher.signs().find(NodeId(2), BootId(200), BOUND, BOUND);
    assert_eq!(find.await, Finding::Heard);
    let find = watcher.signs().find(NodeId(2), BootId(100), BOUND, BOUND);
    assert_eq!(find.await, Finding::Gone, "another boot responds");
}

/// Nodes 1 and 2, which ping each other.
async fn pair() -> [Side; 2] {
    let sides = [Side::new(1).await, Side::new(2).await];
    let address = |side: &Side| (side.mesh.shared.own.node, side.address.clone());
    let nodes = sides.iter().map(address).collect();
    for side in &sides {
        side.mesh.set_nodes(&nodes);
    }
    sides
}

#[tokio::test]
async fn idle_nodes_pause_pings_until_one_has_a_participant() {
    let sides = pair().await;
    let sign = || sides[0].mesh.signs().of(NodeId(2)).expect("the node is tracked");
    for side in &sides {
        side.mesh.signs().set_idle(true);
    }
    let rests = || sign().contact() > Some(sign().last() + BOUND);
    eventually("a grace period replaces pings", rests).await;

    sides[1].mesh.signs().set_idle(false);
    let busy = Instant::now();
    eventually("the other node stops requesting grace periods", || {
        sign().last() > busy + REST * 2 && sign().silent_from() == sign().last()
    })
    .await;
    assert!(!rests(), "a busy node grants no grace period");
}

#[tokio::test]
async fn two_nodes_alternate_their_pings() {
    let sides = pair().await;
    let interval = BOUND / ping::PINGS_PER_BOUND;
    for (side, other) in sides.iter().zip([2, 1]) {
        let sign = || side.mesh.signs().of(NodeId(other)).expect("the node is tracked");
        let may_skip = || sign().may_skip_ping(interval, Instant::now());
        eventually("the other node confirms replies", may_skip).await;
    }
}

#[tokio::test]
async fn ping_reply_requests_confirmation_only_if_the_caller_offers_it() {
    let mesh = Mesh::new(own(2), channels(SECRET), metrics());
    let responder = ping::Responder::new(mesh, Ailing::default());
    let asks = |has_turn, confirms| {
        let reply = responder.respond(&proto::PulseRequest {
            has_turn,
            confirms,
            ..Default::default()
        });
        reply.map(|reply| reply.own_token.is_some())
    };
    assert_eq!(asks(false, None), Some(false), "a plain ping");
    assert_eq!(asks(true, None), Some(true));
    assert_eq!(asks(false, Some(0)), None, "a confirmation gets no reply");
    assert_eq!(asks(false, Some(u64::MAX)), None);
}

#[tokio::test]
async fn frozen_process_is_reported_as_silent_not_exited() {
    // Simulate a frozen process: the kernel accepts connections, but nothing responds.
    let frozen = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = frozen.local_addr().expect("bound").to_string();
    let side = Side::new(2).await;
    side.mesh.set_nodes(&BTreeMap::from([(NodeId(3), address)]));
    let bound = Duration::from_millis(100);
    let find = side.mesh.signs().find(NodeId(3), BootId(300), bound, BOUND);
    assert_eq!(find.await, Finding::Silent);
    assert!(
        !side
            .mesh
            .signs()
            .of(NodeId(3))
            .expect("known")
            .is_gone(Instant::now())
    );

    // An indirect ping gives the same result.
    let asker = Mesh::new(own(1), channels(SECRET), metrics());
    asker.set_nodes(&BTreeMap::from([(NodeId(2), side.address.clone())]));
    let found = asker
        .inquire(NodeId(2), NodeId(3), BootId(300), BOUND)
        .await;
    assert_eq!(found, Some(Finding::Silent));
    let found = asker.inquire(NodeId(2), NodeId(9), BootId(1), BOUND).await;
    assert_eq!(found, Some(Finding::Unknown));
    assert_eq!(
        asker.inquire(NodeId(7), NodeId(3), BootId(1), BOUND).await,
        None
    );
    drop(frozen);
}

fn request() -> EnrollRequest {
    EnrollRequest {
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
async fn enrollment_returns_the_certificate_to_a_compatible_node() {
    let side = Side::new(2).await;
    let seeds = ["127.0.0.1:1".to_owned(), side.address.clone()];
    let enrolled = enroll::enroll(&channels(SECRET), SECRET, &seeds, &request())
        .await
        .expect("enrolled");
    assert_eq!(enrolled.cluster_id, "C_1");
    assert_eq!(enrolled.certificate, b"PEM");
}

#[tokio::test]
async fn enrollment_rejects_incompatible_nodes_with_a_reason() {
    let side = Side::new(2).await;
    let seeds = [side.address.clone()];
    let refused = async |request: EnrollRequest, secret: &'static str| {
        enroll::enroll(&channels(secret), secret, &seeds, &request)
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
    assert!(text.contains("docs/config.md"), "{text}");
    let text = refused(with(|r| r.cluster_id = "C_2".into()), SECRET).await;
    assert!(text.contains("another cluster"), "{text}");
}

#[tokio::test]
async fn enrollment_error_lists_the_unreachable_seeds() {
    let seeds = ["127.0.0.1:1".to_owned()];
    let error = enroll::enroll(&channels(SECRET), SECRET, &seeds, &request())
        .await
        .expect_err("the seed is unreachable");
    assert!(matches!(error, EnrollError::Unreachable { .. }));
    assert!(error.to_string().contains("127.0.0.1:1"), "{error}");
}

#[tokio::test]
async fn node_of_an_older_mesh_version_can_neither_enroll_nor_link() {
    let side = Side::new(2).await;
    let expected = format!("mesh version 6 or older, the cluster has {VERSION}: run the same");
    let (channels, seeds) = (channels(SECRET), [side.address.clone()]);
    let old = EnrollRequest {
        mesh_version: 0,
        ..request()
    };
    let result = enroll::enroll(&channels, SECRET, &seeds, &old).await;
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
