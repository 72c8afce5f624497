//! A one-node Raft group with a real admin port, for tests of the service and of its clients.

use std::net::SocketAddr;
use std::sync::Arc;

use flotilla_config::NodeLimits;
use flotilla_media::stats::{RelayStats, Stats};
use flotilla_model::cluster::{LossCause, Node};
use flotilla_model::command::Command;
use flotilla_model::fixture;
use flotilla_model::id::{BootId, NodeId, RequestId};
use flotilla_model::track::{Quality, Source, Track};
use flotilla_model::unit::Size;
use flotilla_net::tcp;
use flotilla_raft::{Channels, Group, GroupConfig, Tls};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::{AdminAccess, AdminContext, AdminError, serve};
use crate::mesh::{LocalNode, Mesh};
use crate::takeover::history::History;
use crate::telemetry::Metrics;

/// The admin token that the port accepts.
pub const TOKEN: &str = "the admin token";

/// A single-node cluster with an admin port.
pub struct Port {
    /// The single-node Raft group behind the admin service.
    pub group: Group,
    /// The recent takeovers that the admin service lists.
    pub takeovers: History,
    /// The listening address.
    pub address: SocketAddr,
    stop: oneshot::Sender<()>,
    serving: JoinHandle<Result<(), AdminError>>,
    _data: tempfile::TempDir,
}

impl Port {
    /// Bootstraps the Raft group, registers nodes 1 and 2, and starts the admin service.
    pub async fn open() -> Self {
        let data = tempfile::tempdir().expect("a folder");
        let channels = Channels::new(Tls::from_secrets("a secret between nodes", &[]));
        let config = GroupConfig::new(NodeId(1), "127.0.0.1:1", data.path());
        let group = Group::start(config, channels).await.expect("starts");
        group.bootstrap().await.expect("bootstraps");
        for id in [1, 2] {
            propose(&group, Command::PutNode(node(id))).await;
        }
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("has an address");
        let metrics = Metrics::new(NodeId(1)).expect("no clash");
        let port = tcp::Port::grpc(
            listener,
            "admin",
            100,
            NodeLimits::default().timeouts(),
            metrics.for_ports(),
        );
        let takeovers = History::new(NodeId(1), metrics);
        let own = LocalNode {
            node: NodeId(1),
            boot: flotilla_model::id::BootId(1),
            cluster_id: String::new(),
            config_hash: [0; 32],
        };
        let metrics = crate::telemetry::Metrics::new(NodeId(1)).expect("no clash");
        let mesh = Mesh::new(
            own,
            Channels::new(Tls::from_secrets("secret", &[])),
            metrics.clone(),
        );
        let hub = crate::hub::Hub::new(NodeId(1), mesh.clone(), metrics.clone());
        let cipher = crate::secret::Secrets::from("secret").credentials(None);
        let call_stats = crate::stats::Stats::new(group.clone(), mesh.clone());
        let history = crate::history::History::new(crate::history::Parts {
            config: flotilla_config::HistoryConfig {
                retention: std::time::Duration::ZERO,
                bytes_max: 0,
                database_url: None,
            },
            data_dir: data.path().to_owned(),
            region: String::new(),
            boot: BootId(1),
            log_at: Default::default(),
            remote: crate::regions::Remote::new(group.clone(), mesh.clone()),
            stats: call_stats.clone(),
            objects: None,
            cipher: cipher.clone(),
            metrics: metrics.clone(),
            runtime: tokio::runtime::Handle::current(),
        });
        let context = AdminContext {
            history: history.expect("it has no database"),
            refused: metrics.services.admin_refused.clone(),
            backup_regions: Vec::new(),
            revokes_on_removal: false,
            may_unmute: false,
            acme: None,
            backup_problem: Default::default(),
            user_data_recording: false,
            audience: crate::audience::Audience::new(
                NodeId(1),
                group.clone(),
                hub.clone(),
                metrics,
            ),
            drain: crate::control::drain::Progress::new(hub.clone(), || 0),
            hub,
            is_starting: Default::default(),
            backup_source: Default::default(),
            keyring: crate::keyring::Keyring::of_cluster("secret".into()),
            keys: Default::default(),
            late: Default::default(),
            cipher,
            relay_health: Default::default(),
            stats: call_stats,
            mesh,
            node: NodeId(1),
            group: group.clone(),
            media: Arc::new(|| Box::pin(async { vec![stats()] })),
            takeovers: takeovers.clone(),
        };
        let access = AdminAccess {
            token: Some(TOKEN.to_owned()),
            ..AdminAccess::default()
        };
        let (stop, stopped) = oneshot::channel::<()>();
        let serving = tokio::spawn(serve(port, context, access, async {
            let _ = stopped.await;
        }));
        Self {
            group,
            takeovers,
            address,
            stop,
            serving,
            _data: data,
        }
    }

    /// Creates a room in which participant `a` publishes `TR_1` on node 1, and participant `b` is
    /// on node 2.
    pub async fn call(&self) {
        propose(&self.group, join("call", "a", 1)).await;
        propose(&self.group, join("call", "b", 2)).await;
        propose(&self.group, publish("call", "a", "TR_1")).await;
    }

    /// Declares node 1 lost, which moves participant `a` to node 2, and records the takeover.
    pub async fn lose_node_1(&self) {
        let before = self.group.state();
        let lost = Command::node_lost(NodeId(1), node(1).boot, LossCause::Crashed);
        let mut feed = self.group.feed();
        propose(&self.group, lost).await;
        let change = feed.next().await.expect("the change follows");
        self.takeovers
            .decided(&before, &change.state, &change.events);
    }

    /// Stops the admin service and the Raft group.
    pub async fn close(self) {
        let _ = self.stop.send(());
        let served = self.serving.await.expect("does not panic");
        served.expect("ends in order");
        self.group.shutdown().await;
    }
}

pub(in crate::api) async fn propose(group: &Group, command: Command) {
    let proposed = group.propose(RequestId(rand::random()), command).await;
    proposed.expect("is carried out");
}

/// Returns fake engine statistics in which node 1 relays `TR_1` to node 2.
fn stats() -> Stats {
    Stats {
        relays: vec![RelayStats {
            to: NodeId(2),
            track: "TR_1".into(),
            is_active: true,
            wanted: Quality::High,
            packets: 1234,
            bytes: 56_789,
            retransmissions: 5,
        }],
        ..Stats::default()
    }
}

pub(super) fn node(id: u64) -> Node {
    Node {
        boot: BootId(id * 10),
        cluster_address: format!("127.0.0.1:789{id}"),
        admin_address: "127.0.0.1:1".to_owned(),
        ..fixture::node(id)
    }
}

pub(super) fn join(room: &str, identity: &str, home: u64) -> Command {
    let mut join = fixture::join_of(room, identity, home);
    join.name = identity.to_uppercase();
    join.permission.can_publish_sources = [Source::Camera].into();
    Command::Join(Box::new(join))
}

pub(super) fn publish(room: &str, identity: &str, sid: &str) -> Command {
    let track = Track {
        size: Size {
            width: 640,
            height: 360,
        },
        ..fixture::track(sid)
    };
    fixture::publish(room, identity, track)
}
