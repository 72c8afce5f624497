//! Tests of resumes that race with the Raft log.

use std::sync::Arc;
use std::time::Duration;

use flotilla_control::pressure::Gauge;
use flotilla_control::rebalance::Plan;
use flotilla_model::command::Command;
use flotilla_model::fixture::join_of;
use flotilla_model::id::{BootId, NodeId};
use flotilla_raft::{Channels, Tls};
use flotilla_signal::config::SessionConfig;
use flotilla_signal::connect::{Connect, JoinParameters, Reconnect};
use flotilla_signal::token::{Claims, Keys};

use crate::api::admin::fixture::{Port, propose};
use crate::audience::Audience;
use crate::budget::{WriteRate, WriteRates};
use crate::clock::wait_until;
use crate::hub::Hub;
use crate::mesh::{LocalNode, Mesh};
use crate::session::Sessions;
use crate::takeover::Takeover;

fn sessions(node: NodeId, port: &Port) -> Arc<Sessions> {
    let (shards, _, metrics) = crate::shard::tests::start();
    let own = LocalNode {
        node,
        boot: BootId(1),
        cluster_id: String::new(),
        config_hash: [0; 32],
    };
    let channels = Channels::new(Tls::from_secrets("secret", &[]));
    let hub = Hub::new(
        node,
        Mesh::new(own, channels, metrics.clone()),
        metrics.clone(),
    );
    let group = port.group.clone();
    let history = port.takeovers.clone();
    let takeover = Takeover::new(node, group.clone(), hub.clone(), "secret".into(), history);
    let audience = Audience::new(node, group.clone(), hub.clone(), metrics.clone());
    let unlimited = WriteRate {
        changes: 0,
        bytes: 0,
    };
    let writes = WriteRates {
        session: unlimited,
        api: unlimited,
        commit_delay: Duration::ZERO,
    };
    let config = Arc::new(SessionConfig::new(node, Keys::new(Vec::new())));
    Sessions::new(
        (config, writes),
        group,
        hub,
        Arc::new(shards),
        (takeover, audience),
        (
            Gauge::new(std::time::Instant::now(), Default::default()),
            Plan::new(NodeId(1), Default::default()),
        ),
        metrics,
    )
}

fn resume_request() -> Connect {
    let mut claims = Claims {
        sub: "a".into(),
        ..Claims::default()
    };
    let grant = claims.video.get_or_insert_default();
    grant.room = "call".into();
    grant.room_join = true;
    let parameters = JoinParameters {
        reconnect: Some(Reconnect {
            sid: None,
            reason: 0,
        }),
        ..JoinParameters::default()
    };
    Connect { claims, parameters }
}

#[tokio::test]
async fn resume_is_refused_if_another_client_joins_after_the_lookup() {
    let port = Port::open().await;
    port.call().await;
    let sessions = sessions(NodeId(2), &port);
    let stale = sessions
        .find_here(&resume_request())
        .expect("is in the room");
    let mut join = join_of("call", "a", 1);
    join.sid = "PA_successor".into();
    propose(&port.group, Command::Join(Box::new(join))).await;

    assert!(sessions.adopt(resume_request(), stale.clone()).is_none());
    assert!(!sessions.hub.has_session(&"call".into(), &stale.sid));
    port.close().await;
}

#[tokio::test]
async fn resume_proceeds_if_the_log_moves_its_participant_after_the_lookup() {
    let port = Port::open().await;
    port.call().await;
    let sessions = sessions(NodeId(2), &port);
    let connect = resume_request();
    let find = || sessions.find_here(&connect).expect("is in the room");

    let stale = find();
    port.lose_node_1().await;
    let moved = find();
    assert_eq!((stale.home, moved.home), (NodeId(1), NodeId(2)));
    assert!(sessions.adopt(connect.clone(), stale).is_some());

    let has_committed = wait_until(Duration::from_secs(10), || find().epoch > moved.epoch).await;
    assert!(
        has_committed,
        "the session waits for an event that has passed"
    );
    port.close().await;
}
