//! Simulates the inter-node links of `flotilla_node::mesh`. Also handles takeover claims and
//! dispatches a node's incoming messages.
//!
//! A link numbers its frames and buffers them until they are acknowledged. It retransmits them
//! after a reconnect, unless either process has restarted.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_control::liveness::table::is_idle;
use flotilla_control::takeover::{Mode, Trigger, choose_mode};
use flotilla_model::State;
use flotilla_model::id::{BootId, Epoch, NodeId, ParticipantSid, RoomName};
use flotilla_node::hub::rooms::Outgoing;
use flotilla_node::mesh::{Body, Inbound, proto};
use flotilla_node::takeover::claim;
use flotilla_signal::session::Claimed;
use tokio::sync::oneshot;

use crate::bug::Bug;
use crate::message::Message;
use crate::net::Endpoint;
use crate::node::{IncomingClaim, OutgoingClaim};
use crate::observer::Fact;
use crate::time::{ms, secs};
use crate::world::World;

/// Idle timeout after which an inter-node link reconnects.
const SILENCE_MAX: u64 = secs(3);
/// Interval between connection attempts.
const RETRY: u64 = ms(300);
/// Timeout for the other nodes' replies when a new home claims a session.
const CLAIM_TIMEOUT: u64 = ms(600);
/// Shorter timeout for replies to a session claim, used for nodes that are declared lost.
const LOST_NODE_CLAIM_TIMEOUT: u64 = ms(20);
/// Timeout for a session to stop after another node claims it.
const RELEASE_TIMEOUT: u64 = ms(200);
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
            (Endpoint::Node(_), Message::ClaimReply { id: number, reply }) => {
                if let Some(claiming) = self.process(id).claiming.get_mut(&number) {
                    claiming.open.remove(&reply.answered_by());
                    claiming.replies.push(reply.into_reply());
                }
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
        let process = self.process(id);
        process.links.retain(|other, _| others.contains(other));
        for other in &others {
            process.links.entry(*other).or_default();
        }
        self.listen_to(id, &others);
        if is_idle(state) {
            self.process(id).liveness.honor_previous_grace();
        }
    }

    /// Sends the messages that the node's local rooms have queued for other nodes, and schedules
    /// its sessions to run.
    pub fn rooms_changed(&mut self, id: u64) {
        let skips = self.bug == Some(Bug::MovesNotReplayed);
        for outgoing in self.process(id).rooms.take_outgoing() {
            let Outgoing {
                to,
                boot,
                body,
                reliable,
                ..
            } = outgoing;
            if let Body::Data(data) = &body
                && skips
                && !data.only.is_empty()
            {
                continue;
            }
            if reliable {
                self.send_frame(id, to.0, Some(boot), body);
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
                link.unacked.retain(|(number, ..)| *number > sequence);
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
                        link.unacked.retain(|(number, ..)| *number > sequence);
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

    /// Claims a session for its new home. Sends the claim to all connected nodes, which reply with
    /// the session state that they store.
    pub fn claim(
        &mut self,
        id: u64,
        key: u64,
        room: &RoomName,
        sid: &ParticipantSid,
        epoch: Epoch,
        replaced: Option<Epoch>,
    ) {
        let sent_at = self.now;
        let process = self.process(id);
        let open: BTreeSet<u64> = process
            .links
            .iter()
            .filter(|(_, link)| link.connected)
            .map(|(other, _)| *other)
            .collect();
        let number = process.number();
        process.claiming.insert(
            number,
            OutgoingClaim {
                key,
                open: open.clone(),
                replies: Vec::new(),
                epoch,
                replaced,
                sent_at,
            },
        );
        if self.bug == Some(Bug::PreviousHomeKeepsServing) {
            return;
        }
        for other in open {
            let request = proto::ClaimRequest {
                batch: Vec::new(),
                room: room.0.clone(),
                sid: sid.0.clone(),
                epoch: epoch.0,
                new_home: id,
            };
            let message = Message::Claim {
                id: number,
                request,
            };
            self.stream(Endpoint::Node(id), Endpoint::Node(other), 2, message);
        }
    }

    fn claimed_by(&mut self, id: u64, from: u64, number: u64, request: proto::ClaimRequest) {
        let room = RoomName(request.room);
        let sid = ParticipantSid(request.sid);
        let (release_tx, released) = oneshot::channel();
        let deadline = self.now + RELEASE_TIMEOUT;
        let process = self.process(id);
        let served = process
            .rooms
            .release(&room, &sid, Epoch(request.epoch), release_tx)
            .is_some();
        process.incoming_claims.push(IncomingClaim {
            from,
            id: number,
            room,
            sid,
            released: served.then_some(released),
            deadline,
        });
        self.sessions_soon(id);
        self.answer_claims(id);
    }

    /// Replies to pending takeover claims from other nodes. Each reply waits until the local
    /// session has stopped, or until a timeout.
    pub fn answer_claims(&mut self, id: u64) {
        let now = self.now;
        let instant = self.instant();
        let process = self.process(id);
        let mut answers = Vec::new();
        let mut waiting = Vec::new();
        for mut claim in std::mem::take(&mut process.incoming_claims) {
            let is_gone = claim
                .released
                .as_mut()
                .is_none_or(|released| released.try_recv().is_ok());
            if is_gone || claim.deadline <= now {
                let reply = proto::ClaimReply {
                    served: claim.released.is_some(),
                    ..process.rooms.claim_reply(instant, &claim.room, &claim.sid)
                };
                let reply = process.checkpoints.complete_reply(&claim.sid, reply);
                answers.push((claim.from, claim.id, reply));
            } else {
                waiting.push(claim);
            }
        }
        process.incoming_claims = waiting;
        for (to, number, reply) in answers {
            let reply = Box::new(PeerClaimReply { by: id, reply });
            let message = Message::ClaimReply { id: number, reply };
            self.stream(Endpoint::Node(id), Endpoint::Node(to), 3, message);
        }
    }

    /// Completes each outgoing session claim that has received all replies or has timed out.
    pub fn claims_tick(&mut self, id: u64) {
        self.answer_claims(id);
        let now = self.now;
        let state = Arc::clone(self.node(id).replica.state());
        let is_lost = |node: &u64| {
            let node = state.nodes.get(&NodeId(*node));
            node.is_none_or(|node| node.state.is_lost())
        };
        let mut over = Vec::new();
        for (number, claiming) in &mut self.process(id).claiming {
            if claiming.sent_at + LOST_NODE_CLAIM_TIMEOUT <= now {
                claiming.open.retain(|node| !is_lost(node));
            }
            if claiming.open.is_empty() || claiming.sent_at + CLAIM_TIMEOUT <= now {
                over.push(*number);
            }
        }
        for number in over {
            if let Some(claiming) = self.process(id).claiming.remove(&number) {
                self.end_claim(id, claiming);
            }
        }
    }

    fn end_claim(&mut self, id: u64, claiming: OutgoingClaim) {
        let now = self.instant();
        let OutgoingClaim {
            key,
            mut replies,
            epoch,
            replaced,
            ..
        } = claiming;
        let only_newest = self.bug == Some(Bug::SequenceFromOneNode);
        let process = self.process(id);
        let Some(task) = process.sessions.get_mut(&key) else {
            return;
        };
        let local = process.rooms.claim_reply(now, &task.room, &task.sid);
        replies.push(process.checkpoints.complete_reply(&task.sid, local));
        let snapshot =
            claim::newest_session(&replies).and_then(|bytes| minicbor::decode(bytes).ok());
        let trigger = Trigger::Resume {
            previous: task.previous_epoch,
            replaced,
            proxied: None,
        };
        let mode = choose_mode(epoch, trigger, &claim::checkpoints(&replies)).mode;
        let last_sequence = if only_newest {
            replies
                .iter()
                .map(|reply| reply.last_sequence)
                .max()
                .unwrap_or_default()
        } else {
            claim::last_sequence(&replies)
        };
        task.claimed = Some(Claimed {
            snapshot,
            last_sequence,
            acknowledged: claim::acknowledged(&replies),
            ..Claimed::default()
        });
        self.observer.coverage.ice_restarts += u64::from(mode == Mode::IceRestart);
        self.sessions_soon(id);
    }
}

/// A node's reply to a session claim, with that node's id.
#[derive(Clone, Debug)]
pub struct PeerClaimReply {
    by: u64,
    reply: proto::ClaimReply,
}

impl PeerClaimReply {
    const fn answered_by(&self) -> u64 {
        self.by
    }

    fn into_reply(self) -> proto::ClaimReply {
        self.reply
    }
}
