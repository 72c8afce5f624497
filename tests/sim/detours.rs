//! Simulates detours around cut links, using the production `Detours` state machine.
//!
//! Connections and relayed packets between two nodes pass through a third node, the transit node. A
//! response returns through the same transit node as its request. A connection breaks if either hop
//! is cut.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_control::detours::{Peer, Step};
use flotilla_control::liveness::table::Finding;
use flotilla_model::id::NodeId;

use crate::message::Message;
use crate::net::Endpoint;
use crate::node::FAILURE_TIMEOUT;
use crate::raft::RaftMessage;
use crate::time::{Time, ms};
use crate::world::{SimEvent, World};

/// A pending search for a third node that can forward traffic to an unreachable node. Each
/// candidate is asked to ping that node.
#[derive(Debug)]
pub struct DetourSearch {
    /// The unreachable destination.
    pub node: NodeId,
    /// Candidate nodes for the detour, best first. Each has the result of its ping to the
    /// destination, once known.
    pub candidates: Vec<(NodeId, Option<Finding>)>,
    /// Time at which the search times out.
    pub deadline: Time,
}

/// The kind of an inter-node message, which determines the detour that applies to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RouteClass {
    /// Failure detection traffic, which is never detoured: pings, TCP connect probes and indirect
    /// pings.
    Direct,
    /// A request, which is detoured if the sender's connection to the receiver is detoured.
    Request,
    /// A response, routed back over the connection that carried its request.
    Response,
    /// A relayed media packet. Media detours are chosen separately from connection detours.
    Packet,
}

fn route_class(message: &Message) -> RouteClass {
    match message {
        Message::Raft(
            RaftMessage::Appended { .. }
            | RaftMessage::Voted { .. }
            | RaftMessage::NotLeader { .. }
            | RaftMessage::Index { .. },
        )
        | Message::Welcome { .. }
        | Message::HeartbeatAck { .. }
        | Message::Acknowledge { .. }
        | Message::ClaimReply { .. } => RouteClass::Response,
        Message::Raft(_)
        | Message::Hello { .. }
        | Message::Frame { .. }
        | Message::Heartbeat { .. }
        | Message::Claim { .. } => RouteClass::Request,
        Message::Relay { .. } => RouteClass::Packet,
        _ => RouteClass::Direct,
    }
}

impl World {
    /// Returns the node through which a message is detoured, or `None` if it is sent directly.
    #[must_use]
    pub fn transit_node(&self, from: Endpoint, to: Endpoint, message: &Message) -> Option<u64> {
        let (Endpoint::Node(from), Endpoint::Node(to)) = (from, to) else {
            return None;
        };
        let routes = |id: u64| self.nodes.get(&id)?.process.as_ref();
        match route_class(message) {
            RouteClass::Direct => None,
            RouteClass::Request => routes(from)?.connection_detours.get(&to).copied(),
            RouteClass::Response => routes(to)?.connection_detours.get(&from).copied(),
            RouteClass::Packet => routes(from)?.packet_detours.get(&to).copied(),
        }
    }

    /// Sends a message through transit node `via`, preserving order.
    pub fn send_via(&mut self, from: Endpoint, via: u64, to: Endpoint, message: Message) {
        let at = self.net.detoured(self.now, &mut self.rng, from, to);
        self.at(at, SimEvent::Detoured(from, via, to, Box::new(message)));
    }

    /// Delivers a detoured message if the transit node runs and both hops are up.
    pub fn detoured(&mut self, from: Endpoint, via: u64, to: Endpoint, message: Message) {
        let transit = Endpoint::Node(via);
        let runs = self.nodes.get(&via).is_some_and(crate::node::Node::runs);
        let passes = runs && !self.net.is_cut(from, transit) && !self.net.is_cut(transit, to);
        let (Endpoint::Node(sender), Endpoint::Node(receiver)) = (from, to) else {
            return;
        };
        if passes {
            self.node_receives(receiver, from, message);
        } else if let Message::Frame { stream, .. } = message {
            self.tunnel_broke(sender, receiver, stream);
        }
    }

    /// Breaks a detoured inter-node connection at both ends. Called when one of its frames is
    /// dropped.
    fn tunnel_broke(&mut self, from: u64, to: u64, stream: u64) {
        if let Some(process) = &mut self.node(to).process {
            let sender = process.senders.entry(from).or_default();
            if sender.stream == stream {
                sender.broken = true;
            }
        }
        let process = &self.node(from).process;
        let link = process.as_ref().and_then(|process| process.links.get(&to));
        if link.is_some_and(|link| link.stream == stream) {
            self.link_broke(from, to);
        }
    }

    /// Updates a node's detours according to which other nodes it can reach directly.
    pub fn update_detours(&mut self, id: u64) {
        let now = self.instant();
        let state = std::sync::Arc::clone(self.node(id).replica.state());
        let process = self.process(id);
        let liveness = &process.liveness;
        let peers: BTreeMap<NodeId, Peer> = liveness
            .all()
            .iter()
            .filter(|(node, _)| state.nodes.contains_key(*node))
            .map(|(node, sign)| {
                let peer = Peer {
                    silence: liveness.silence(sign, now),
                    is_gone: sign.is_gone(now),
                    round_trip: Duration::from_millis(node.0),
                };
                (*node, peer)
            })
            .collect();
        let steps = process.detours.tick(now, &peers);
        self.apply_detour_steps(id, steps);
        self.finish_detour_searches(id);
    }

    fn apply_detour_steps(&mut self, id: u64, steps: Vec<Step>) {
        for step in steps {
            match step {
                Step::IndirectPing(node, others) => self.seek(id, node, &others),
                Step::Packets(node, via) => {
                    let routes = &mut self.process(id).packet_detours;
                    match via {
                        Some(via) => routes.insert(node.0, via.0),
                        None => routes.remove(&node.0),
                    };
                }
                Step::Connections(node, via) => {
                    let routes = &mut self.process(id).connection_detours;
                    match via {
                        Some(via) => routes.insert(node.0, via.0),
                        None => routes.remove(&node.0),
                    };
                    self.observer.coverage.detours += u64::from(via.is_some());
                    // Break the inter-node link, so that it reconnects over the new network path.
                    self.link_broke(id, node.0);
                }
            }
        }
    }

    fn seek(&mut self, id: u64, node: NodeId, others: &[NodeId]) {
        let now = self.now;
        let instant = self.instant();
        let state = std::sync::Arc::clone(self.node(id).replica.state());
        let Some(boot) = state.nodes.get(&node).map(|node| node.boot) else {
            let steps = self
                .process(id)
                .detours
                .handle_ping_result(instant, node, &[]);
            self.apply_detour_steps(id, steps);
            return;
        };
        let within = FAILURE_TIMEOUT / 2;
        let number = self.process(id).number();
        for other in others {
            let message = Message::IndirectPing {
                id: number,
                node: node.0,
                boot,
                failure_timeout: FAILURE_TIMEOUT,
                within,
            };
            self.datagram(Endpoint::Node(id), Endpoint::Node(other.0), message);
        }
        let timeout = within.as_micros() as u64 * 3 / 2 + ms(50);
        let detour_search = DetourSearch {
            node,
            candidates: others.iter().map(|other| (*other, None)).collect(),
            deadline: now + timeout,
        };
        self.process(id).detour_search.insert(number, detour_search);
    }

    /// Records whether node `from` can reach the destination of a detour. Returns false if the
    /// reply matches no pending detour search.
    pub fn handle_detour_reply(
        &mut self,
        id: u64,
        from: u64,
        number: u64,
        finding: Finding,
    ) -> bool {
        let Some(detour_search) = self.process(id).detour_search.get_mut(&number) else {
            return false;
        };
        for (node, found) in &mut detour_search.candidates {
            if node.0 == from {
                *found = Some(finding);
            }
        }
        self.finish_detour_searches(id);
        true
    }

    fn finish_detour_searches(&mut self, id: u64) {
        let now = self.now;
        let instant = self.instant();
        let process = self.process(id);
        let is_over = |detour_search: &DetourSearch| {
            detour_search.deadline <= now
                || detour_search
                    .candidates
                    .iter()
                    .all(|(_, found)| found.is_some())
        };
        let over: Vec<u64> = process
            .detour_search
            .iter()
            .filter(|(_, detour_search)| is_over(detour_search))
            .map(|(number, _)| *number)
            .collect();
        for number in over {
            let process = self.process(id);
            let Some(detour_search) = process.detour_search.remove(&number) else {
                continue;
            };
            let hearing: Vec<NodeId> = detour_search
                .candidates
                .iter()
                .filter(|(_, found)| *found == Some(Finding::Heard))
                .map(|(node, _)| *node)
                .collect();
            let steps = process
                .detours
                .handle_ping_result(instant, detour_search.node, &hearing);
            self.apply_detour_steps(id, steps);
        }
    }
}
