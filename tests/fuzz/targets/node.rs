//! Fuzzes a node's configuration parser and its handling of messages from other nodes, including
//! liveness pings.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_config::Config;
use flotilla_control::liveness::table::{HealthFault, IndirectPing, LivenessTable};
use flotilla_model::cluster::Node;
use flotilla_model::command::{Command, Join, LoggedCommand};
use flotilla_model::id::{BootId, NodeId, ParticipantSid, RequestId, RoomName, UnixMillis};
use flotilla_model::participant::LeaveReason;
use flotilla_model::{State, fixture};
use flotilla_node::hub::Rooms;
use flotilla_node::inbox::{Inbox, InboxReceiver};
use flotilla_node::mesh::proto::{
    Data, EnrollRequest, Frame, IndirectPingRequest, LinkReply, LinkRequest, PingReply,
    PingRequest, ReplayRequest, SequenceRange, link_request,
};
use flotilla_node::mesh::{Body, Inbound};
use flotilla_node::takeover::store::Store;
use flotilla_raft::Change;
use prost::Message;

use super::draw::Draw;

/// Timestamp of every log entry that this fuzz target applies.
const AT: UnixMillis = UnixMillis(1_700_000_000_000);
/// The node's wall clock time: one second after `AT`, the timestamp of all log entries.
const WALL: UnixMillis = UnixMillis(AT.0 + 1000);

/// Fuzzes the configuration parser. The input is a configuration file, a zero byte, and then one
/// environment variable per line.
///
/// A valid configuration must parse deterministically and have one media address per shard.
pub(crate) fn configuration(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    // Skip inputs that may name files, so that results do not depend on the file system.
    if text.to_lowercase().contains("file") {
        return;
    }
    let (file, variables) = text.split_once('\0').unwrap_or((text, ""));
    let variables: BTreeMap<&str, &str> = variables
        .lines()
        .filter_map(|line| line.split_once('='))
        .collect();
    let load = || {
        Config::load(None, Some(file), &[], |name| {
            variables.get(name).map(|value| (*value).to_owned())
        })
    };
    match load() {
        Ok(config) => {
            assert!(config.shards > 0 && !config.media_ips.is_empty());
            let again = load().expect("it was read a moment ago");
            assert_eq!(again.cluster.hash(), config.cluster.hash());
        }
        Err(error) => assert!(!error.to_string().is_empty(), "empty error message"),
    }
}

/// Ids of the other nodes in the cluster. The node under test has id 1.
const OTHERS: [u64; 2] = [2, 3];

/// Participant identities. The last one is not in the room initially.
const NAMES: [&str; 4] = ["a", "b", "c", "d"];

/// The node under test, which receives the fuzzed inter-node messages.
struct LocalNode {
    now: Instant,
    state: State,
    requests: u128,
    rooms: Rooms,
    store: Store,
    receivers: Vec<InboxReceiver>,
    liveness: LivenessTable,
}

/// Fuzzes a node with inter-node messages, direct and indirect liveness pings, and replicated state
/// changes, in any order.
pub(crate) fn mesh(bytes: &[u8]) {
    let mut draw = Draw::new(bytes);
    let mut local = LocalNode::new();
    while !draw.is_empty() {
        local.step(&mut draw);
        for receiver in &mut local.receivers {
            while receiver.try_receive().is_some() {}
        }
        for outgoing in local.rooms.take_outgoing() {
            assert_ne!(outgoing.to, NodeId(1), "nothing is sent to oneself");
        }
        let _ = local.rooms.take_malformed();
    }
}

impl LocalNode {
    fn new() -> Self {
        let now = Instant::now();
        let mut local = Self {
            now,
            state: State::default(),
            requests: 0,
            rooms: Rooms::new(NodeId(1)),
            store: Store::new(NodeId(1)),
            receivers: Vec::new(),
            liveness: LivenessTable::default(),
        };
        for id in [1, 2, 3] {
            local.apply(Command::PutNode(Node {
                boot: BootId(id),
                ..fixture::node(id)
            }));
        }
        for other in OTHERS {
            local.liveness.insert(NodeId(other), now);
        }
        for (name, home) in [("a", 1), ("b", 2), ("c", 3)] {
            local.join(name, home);
        }
        local
    }

    fn apply(&mut self, command: Command) {
        self.requests += 1;
        let before = Arc::new(self.state.clone());
        let applied = self.state.apply(&LoggedCommand {
            at: AT,
            request: RequestId(self.requests),
            command,
            origin: None,
        });
        // Publish a change even if the command was rejected, because a rejection also advances the
        // state revision.
        let change = Arc::new(Change {
            revision: self.state.revision,
            log_index: self.state.revision.0,
            at: AT,
            events: applied.events,
            before,
            state: Arc::new(self.state.clone()),
        });
        self.store.handle_events(&change.events);
        self.rooms.dispatch_change(self.now, WALL, &change);
    }

    fn join(&mut self, name: &str, home: u64) {
        let room = RoomName::from("r");
        let sid = sid(name);
        if home == 1 && !self.rooms.has_session(&room, &sid) {
            let (inbox, receiver) = Inbox::new();
            self.rooms
                .register(self.now, &room, &sid, &name.into(), &inbox);
            self.receivers.push(receiver);
        }
        self.apply(Command::Join(Box::new(Join {
            sid,
            ..fixture::join_of("r", name, home)
        })));
    }

    fn step(&mut self, draw: &mut Draw<'_>) {
        let from = NodeId(*draw.pick(&OTHERS));
        let boot = BootId(from.0);
        match draw.byte() % 12 {
            0 => {
                if let Ok(request) = LinkRequest::decode(draw.bytes())
                    && let Some(link_request::Message::Frame(Frame { body, .. })) = request.message
                    && let Some(body) = body
                {
                    match body {
                        Body::Checkpoint(checkpoint) => _ = self.store.put(self.now, checkpoint),
                        body => self.rooms.receive(self.now, Inbound { from, boot, body }),
                    }
                }
            }
            1 => {
                let body = Body::ReplayRequest(self.replay_request(draw));
                self.rooms.receive(self.now, Inbound { from, boot, body });
            }
            2..=4 => {
                let body = Body::Data(self.data(draw));
                self.rooms.receive(self.now, Inbound { from, boot, body });
            }
            5 => {
                let sid = sid(NAMES[draw.number(NAMES.len())]);
                let reply = self.rooms.claim_reply(self.now, &"r".into(), &sid);
                let _ = self.store.complete_reply(&sid, reply);
            }
            6 => {
                let name = NAMES[draw.number(NAMES.len())];
                self.join(name, 1 + draw.number(3) as u64);
            }
            7 => {
                let name = NAMES[draw.number(NAMES.len())];
                self.apply(Command::Leave {
                    room: "r".into(),
                    identity: name.into(),
                    sid: None,
                    reason: LeaveReason::ClientInitiated,
                    revoke_before: None,
                    epoch: None,
                });
                self.rooms.unregister(self.now, &"r".into(), &sid(name));
            }
            8 => self
                .rooms
                .restart(self.now, WALL, Arc::new(self.state.clone())),
            9 => self.now += Duration::from_millis(u64::from(draw.u16())),
            10 => self.liveness_event(from, draw),
            _ => {
                // For these message types, only decoding is fuzzed.
                let bytes = draw.bytes();
                let _ = (LinkReply::decode(bytes), EnrollRequest::decode(bytes));
            }
        }
    }

    /// Builds an inter-node data message. It may be in order, a duplicate, or tagged with a state
    /// revision that is not applied yet.
    fn data(&self, draw: &mut Draw<'_>) -> Data {
        Data {
            awaited_revision: None,
            room: "r".to_owned(),
            channel: u32::from(draw.byte() % 4),
            from: sid(NAMES[draw.number(NAMES.len())]).to_string(),
            from_identity: draw.text(),
            destinations: (0..draw.number(3)).map(|_| draw.text()).collect(),
            sequence: u32::from(draw.byte()),
            content: u32::from(draw.byte()),
            payload: draw.bytes().to_vec().into(),
            only: if draw.flag() {
                String::new()
            } else {
                sid("a").to_string()
            },
            revision: self.revision(draw),
            is_from_viewer: draw.flag(),
            reach: i32::from(draw.byte() % 5),
            sender: draw.bytes().to_vec().into(),
            age_ms: draw.u32(),
            log_time: u64::from(draw.u32()),
            counter: draw.text(),
            counter_time: u64::from(draw.u32()),
            is_anonymous: draw.flag(),
        }
    }

    /// Builds a request to resend the data messages that a participant missed. The requesting node
    /// need not be the participant's home.
    fn replay_request(&self, draw: &mut Draw<'_>) -> ReplayRequest {
        let name = NAMES[draw.number(NAMES.len())];
        ReplayRequest {
            room: "r".to_owned(),
            sid: sid(name).to_string(),
            identity: name.to_owned(),
            former: u64::from(draw.byte() % 5),
            revision: self.revision(draw),
            has: (0..draw.number(4))
                .map(|_| SequenceRange {
                    from: sid(NAMES[draw.number(NAMES.len())]).to_string(),
                    first: u32::from(draw.byte()),
                    last: u32::from(draw.byte()),
                })
                .collect(),
            request_id: u64::from(draw.byte()),
            viewer_lag_ms: draw.flag().then(|| draw.u32()),
        }
    }

    fn revision(&self, draw: &mut Draw<'_>) -> u64 {
        match draw.byte() % 3 {
            0 => 0,
            1 => self.state.revision.0,
            _ => self.state.revision.0.saturating_add(u64::from(draw.u32())),
        }
    }

    fn liveness_event(&mut self, from: NodeId, draw: &mut Draw<'_>) {
        let now = self.now;
        let start = self.now;
        match draw.byte() % 6 {
            0 => {
                if let Ok(reply) = PingReply::decode(draw.bytes()) {
                    let health_fault = reply.health_fault().into();
                    let sent = start + Duration::from_micros(reply.token);
                    self.liveness
                        .record_reply(from, BootId(reply.boot), sent, health_fault, now);
                }
            }
            1 => {
                if let Ok(ping) = PingRequest::decode(draw.bytes()) {
                    self.liveness
                        .record_ping(NodeId(ping.node), BootId(ping.boot), now);
                }
            }
            2 => {
                let boot = BootId(draw.number(3) as u64);
                self.liveness
                    .record_reply(from, boot, now, HealthFault::None, now);
            }
            3 => self.liveness.record_probe(from, draw.flag(), now),
            4 => self.liveness.record_broken_stream(from, now),
            _ => self.liveness.tick(now, Duration::from_millis(100)),
        }
        if let Ok(asked) = IndirectPingRequest::decode(draw.bytes()) {
            let millis = |count: u32| Duration::from_millis(count.into());
            let request_id = IndirectPing {
                node: NodeId(asked.node),
                boot: BootId(asked.boot),
                failure_timeout: millis(asked.failure_timeout_ms),
                within: millis(asked.within_ms),
                received_at: now,
            };
            let late = now + millis(asked.within_ms);
            let found = self.liveness.find(&request_id, late);
            assert!(found.is_some(), "no result after the timeout");
        }
    }
}

fn sid(name: &str) -> ParticipantSid {
    ParticipantSid(format!("PA_{name}"))
}
