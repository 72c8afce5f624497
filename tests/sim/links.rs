//! Simulates the inter-node links of `flotilla_node::mesh`. Also
//! dispatches a node's incoming messages.
//!
//! A link numbers its frames and buffers them until they are acknowledged. It retransmits them
//! after a reconnect, unless either process has restarted.

use std::collections::BTreeSet;

use flotilla_model::State;
use flotilla_model::id::{BootId, NodeId};
use flotilla_node::mesh::{Body, Inbound};
use flotilla_rooms::link::Outgoing;
use flotilla_rooms::receipt::Receipt;

use crate::bug::Bug;
use crate::message::Message;
use crate::net::Endpoint;

use crate::observer::Fact;
use crate::time::{ms, secs};
use crate::world::World;

/// Idle timeout after which an inter-node link reconnects.
const SILENCE_MAX: u64 = secs(3);
/// Interval between connection attempts.
const RETRY: u64 = ms(300);

/// Stream ids of inter-node links start at this value in the simulated network.
const MESH: u64 = 1 << 40;

impl World {
    /// Dispatches a message that arrives at a node.
    pub fn node_receives(&mut self, id: u64, from: Endpoint, message: Message) {
        if self.node(id).process.is_none() {
            self.answer_for_dead(id, from, &message);
            return;
        }
        match (from, message) {
            (Endpoint::Node(from), Message::Raft(message)) => {
                if !self.node(id).removed {
                    self.raft_receives(id, from, message);
                }
            }
            (
                Endpoint::Node(from),
                message @ (Message::Hello { .. }
                | Message::Welcome { .. }
                | Message::Frame { .. }
                | Message::Heartbeat { .. }
                | Message::HeartbeatAck { .. }
                | Message::Acknowledge { .. }),
            ) => self.link_receives(id, from, message),
            (
                Endpoint::Node(from),
                Message::Claim {
                    id: number,
                    request,
                },
            ) => {
                self.claimed_by(id, from, number, request);
            }
            (Endpoint::Node(from), Message::ClaimReply { id: key, reply }) => {
                self.claim_replied(id, from, key, *reply)
            }
            (
                Endpoint::Node(from),
                Message::Relay {
                    track,
                    epoch,
                    number,
                    boot,
                },
            ) => {
                self.engine_relayed(id, from, boot, track, epoch, number);
            }
            (Endpoint::Node(from), message) => self.liveness_receives(id, from, message),
            (Endpoint::Client(client), message) => self.session_receives(id, client, message),
        }
    }

    /// Resets or refuses a connection to an exited process, as the kernel does if the machine has
    /// power.
    fn answer_for_dead(&mut self, id: u64, from: Endpoint, message: &Message) {
        if !self.node(id).powered {
            return;
        }
        let own = Endpoint::Node(id);
        match message {
            Message::Ping { .. }
            | Message::Hello { .. }
            | Message::Frame { .. }
            | Message::Heartbeat { .. } => {
                self.datagram(own, from, Message::Refused { broke: true });
            }
            Message::ConnectProbe => self.datagram(own, from, Message::Refused { broke: false }),
            Message::Open { connection, .. } => {
                let message = Message::Denied {
                    connection: *connection,
                    status: 0,
                };
                self.datagram(own, from, message);
            }
            Message::Request { connection, .. } => {
                let message = Message::Close {
                    connection: *connection,
                };
                self.datagram(own, from, message);
            }
            _ => {}
        }
    }

    /// Updates a node's inter-node links and liveness ping targets to match the nodes in `state`.
    pub fn link_nodes(&mut self, id: u64, state: &State) {
        let others: BTreeSet<u64> = state
            .nodes
            .keys()
            .map(|node| node.0)
            .filter(|other| *other != id)
            .collect();
        let now = self.now;
        let process = self.process(id);
        process.links.retain(|other, _| others.contains(other));
        for other in &others {
            // A link's silence counts from its creation, as in `flotilla_node::mesh`.
            process
                .links
                .entry(*other)
                .or_insert_with(|| crate::node::Link {
                    last_response_at: now,
                    ..Default::default()
                });
        }
        self.listen_to(id, &others);
        self.process(id).liveness.honor_previous_grace();
    }

    /// Sends the messages that the node's local rooms have queued for other nodes, and schedules
    /// its sessions to run.
    pub fn rooms_changed(&mut self, id: u64) {
        for outgoing in self.process(id).rooms.take_outgoing() {
            let Outgoing {
                to,
                boot,
                body,
                reliable,
                receipt,
                ..
            } = outgoing;
            if let Body::Data(data) = &body
                && !data.only.is_empty()
                && match self.bug {
                    Some(Bug::ApiNotReplayed) => data.from.is_empty(),
                    Some(Bug::HiddenNotReplayed) => data.is_anonymous,
                    bug => bug == Some(Bug::MovesNotReplayed),
                }
            {
                continue;
            }
            if reliable {
                self.send_frame(id, to.0, Some(boot), body);
                receipt
                    .iter()
                    .for_each(|receipt| self.await_frame(id, to.0, receipt));
            }
        }
        for fanout in Vec::from_iter(self.process(id).rooms.take_fanouts()) {
            for to in fanout.to {
                self.send_message(id, to.session, fanout.payload.clone());
            }
        }
        self.sessions_soon(id);
    }

    fn stream_id(boot: u64, stream: u64) -> u64 {
        MESH + boot * 4096 + stream
    }

    /// Sends a frame reliably to node `to`. If `target_boot` names a process incarnation, the frame
    /// is dropped when that process restarts. Returns false if there is no link.
    pub fn send_frame(
        &mut self,
        id: u64,
        to: u64,
        target_boot: Option<BootId>,
        body: Body,
    ) -> bool {
        let process = self.process(id);
        let boot = process.boot;
        let Some(link) = process.links.get_mut(&to) else {
            return false;
        };
        link.sequence += 1;
        link.unacked
            .push_back((link.sequence, target_boot, body.clone()));
        if link.connected {
            let stream = link.stream;
            let sequence = link.sequence;
            let message = Message::Frame {
                boot,
                stream,
                sequence,
                body: Box::new(body),
            };
            self.stream(
                Endpoint::Node(id),
                Endpoint::Node(to),
                Self::stream_id(boot.0, stream),
                message,
            );
        }
        true
    }

    /// Keeps `receipt` until node `to` acknowledges the last frame that was sent to it.
    pub fn await_frame(&mut self, id: u64, to: u64, receipt: &Receipt) {
        let delivery = receipt.delivery();
        if let Some(link) = self.process(id).links.get_mut(&to) {
            link.deliveries.push_back((link.sequence, delivery));
        }
    }

    /// Marks the link to `other` as disconnected and schedules a reconnect.
    pub fn link_broke(&mut self, id: u64, other: u64) {
        let retry = self.now + ms(50);
        if let Some(link) = self.process(id).links.get_mut(&other) {
            link.connected = false;
            link.retry = retry;
        }
    }

    /// Reconnects broken or timed-out inter-node links, and sends heartbeats on the healthy links.
    pub fn links_tick(&mut self, id: u64) {
        let now = self.now;
        let process = self.process(id);
        let boot = process.boot;
        let mut hellos = Vec::new();
        let mut beats = Vec::new();
        for (other, link) in &mut process.links {
            if link.has_failed(now) {
                link.deliveries.clear();
            }
            if link.connected && now - link.last_response_at > SILENCE_MAX {
                link.connected = false;
            }
            if !link.connected && link.retry <= now {
                link.retry = now + RETRY;
                link.stream += 1;
                hellos.push((*other, link.stream));
            } else if link.connected && process.ticks.is_multiple_of(10) {
                beats.push((*other, link.stream));
            }
        }
        for (other, stream) in hellos {
            let message = Message::Hello { boot, stream };
            self.datagram(Endpoint::Node(id), Endpoint::Node(other), message);
        }
        for (other, stream) in beats {
            let sent = now;
            let message = Message::Heartbeat { boot, stream, sent };
            self.stream(
                Endpoint::Node(id),
                Endpoint::Node(other),
                Self::stream_id(boot.0, stream),
                message,
            );
        }
    }

    fn link_receives(&mut self, id: u64, from: u64, message: Message) {
        let now = self.now;
        let instant = self.instant();
        let base = self.base;
        let repeats = self.bug == Some(Bug::MeshRepeats);
        let own = Endpoint::Node(id);
        let other = Endpoint::Node(from);
        let process = self.process(id);
        match message {
            Message::Hello { boot, stream } => {
                let sender = process.senders.entry(from).or_default();
                if sender.boot != boot {
                    sender.boot = boot;
                    sender.sequence = 0;
                    sender.stream = 0;
                }
                if stream <= sender.stream {
                    return;
                }
                sender.stream = stream;
                sender.broken = false;
                let sequence = sender.sequence;
                let message = Message::Welcome {
                    boot: process.boot,
                    stream,
                    sequence,
                };
                self.datagram(own, other, message);
            }
            Message::Welcome {
                boot,
                stream,
                sequence,
            } => {
                let own_boot = process.boot;
                let Some(link) = process.links.get_mut(&from) else {
                    return;
                };
                if link.connected || link.stream != stream {
                    return;
                }
                if let Some(known) = link.boot.filter(|known| *known != boot) {
                    // The remote node restarted, so drop the frames addressed to its previous
                    // process.
                    link.unacked
                        .retain(|(_, target_boot, _)| *target_boot != Some(known));
                }
                link.boot = Some(boot);
                link.connected = true;
                link.last_response_at = now;
                link.acknowledge(sequence);
                let again: Vec<_> = link.unacked.iter().cloned().collect();
                for (sequence, _, body) in again {
                    let message = Message::Frame {
                        boot: own_boot,
                        stream,
                        sequence,
                        body: Box::new(body),
                    };
                    self.stream(own, other, Self::stream_id(own_boot.0, stream), message);
                }
            }
            Message::Frame {
                boot,
                stream,
                sequence,
                body,
            } => {
                let sender = process.senders.entry(from).or_default();
                if sender.boot != boot || sender.stream != stream || sender.broken {
                    return;
                }
                let taken = sequence != 0 && sequence <= sender.sequence && !repeats;
                sender.sequence = sender.sequence.max(sequence);
                let sequence_now = sender.sequence;
                let message = Message::Acknowledge {
                    stream,
                    sequence: sequence_now,
                };
                self.datagram(own, other, message);
                if sequence != 0 && !taken {
                    self.take_body(id, from, boot, *body);
                }
            }
            Message::Heartbeat { boot, stream, sent } => {
                let sender = process.senders.entry(from).or_default();
                if sender.boot == boot && sender.stream == stream {
                    process
                        .liveness
                        .record_link_message(NodeId(from), boot, None, instant);
                    let boot = process.boot;
                    self.datagram(own, other, Message::HeartbeatAck { boot, stream, sent });
                }
            }
            Message::HeartbeatAck { boot, stream, sent } => {
                if let Some(link) = process.links.get_mut(&from)
                    && link.stream == stream
                {
                    link.last_response_at = now;
                    process.liveness.record_link_message(
                        NodeId(from),
                        boot,
                        Some(base.instant(sent)),
                        instant,
                    );
                }
            }
            Message::Acknowledge { stream, sequence } => {
                if let Some(link) = process.links.get_mut(&from)
                    && link.stream == stream
                {
                    link.last_response_at = now;
                    if !repeats {
                        link.acknowledge(sequence);
                    }
                }
            }
            _ => {}
        }
    }

    fn take_body(&mut self, id: u64, from: u64, boot: BootId, mut body: Body) {
        let now = self.instant();
        if let Body::Data(data) = &body {
            self.fact(&Fact::NodeReceivedData {
                node: id,
                from,
                data,
            });
        }
        if self.bug == Some(Bug::DataBeforeRevision)
            && let Body::Data(data) = &mut body
        {
            data.revision = 0;
        }
        if let Body::LogCopy(copy) = body {
            return self.store_log(id, from, copy);
        }
        if let Body::Checkpoint(checkpoint) = body {
            self.process(id).checkpoints.put(now, checkpoint);
            return self.rooms_changed(id);
        }
        let inbound = Inbound {
            from: NodeId(from),
            boot,
            body,
        };
        self.process(id).rooms.receive(now, inbound);
        self.rooms_changed(id);
    }
}
