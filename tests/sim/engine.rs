//! A model of the media engine's routing state: track sources, epochs and subscribers.
//!
//! The production `Reconciler` and `Session` send commands to this model. It relays packets and
//! checks the node's lease as `flotilla_media::engine` does, but represents a packet only by its
//! sequence number.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flotilla_media::command::Command;
use flotilla_model::id::{BootId, Epoch, NodeId, TrackSid};
use flotilla_model::track::{Kind, Layer, Quality, Track, TrackCodec};
use flotilla_signal::media::{self, Channel, Target};

use crate::bug::Bug;
use crate::message::{Association, Message};
use crate::net::Endpoint;
use crate::observer::{Fact, Packet};
use crate::time::ms;
use crate::world::{SimEvent, World};

/// The media connection of one session.
#[derive(Debug)]
pub struct Peer {
    /// Index of the client in `World::clients`.
    pub client: usize,
    /// The connection on which the client receives.
    pub primary: Target,
    /// Whether the connectivity check has succeeded.
    pub connected: bool,
    /// Whether sending is suspended because another node may serve the client.
    pub suspended: bool,
    /// Published tracks with their epochs.
    pub tracks: BTreeMap<TrackSid, Epoch>,
    /// Subscribed tracks.
    pub subscribed: BTreeSet<TrackSid>,
}

/// The state of a simulated media engine: its client connections and relays.
#[derive(Debug, Default)]
pub struct Engine {
    /// The clients' media connections, by session key.
    pub peers: BTreeMap<u64, Peer>,
    /// Destination nodes of each relayed track.
    pub outgoing: BTreeMap<TrackSid, BTreeSet<NodeId>>,
    /// Source node and epoch of each remote track.
    pub incoming: BTreeMap<TrackSid, (NodeId, Epoch)>,
    /// The process incarnation of each other node.
    pub links: BTreeMap<NodeId, BootId>,
}

impl Engine {
    /// Handles a command that the `Reconciler` derived from the replicated state.
    pub fn handle_command(&mut self, command: Command) {
        match command {
            Command::SetLink { node, boot, .. } => {
                self.links.insert(node, boot);
            }
            Command::RemoveLink { node } => {
                self.links.remove(&node);
                self.incoming.retain(|_, (from, _)| *from != node);
                for nodes in self.outgoing.values_mut() {
                    nodes.remove(&node);
                }
            }
            Command::RelayTo { track, node } => {
                self.outgoing.entry(track).or_default().insert(node);
            }
            Command::StopRelayTo { track, node } => {
                if let Some(nodes) = self.outgoing.get_mut(&track) {
                    nodes.remove(&node);
                    if nodes.is_empty() {
                        self.outgoing.remove(&track);
                    }
                }
            }
            Command::RelayFrom { track, node, epoch } => {
                let known = self.incoming.get(&track.sid);
                if known.is_none_or(|(_, known)| *known <= epoch) {
                    self.incoming.insert(track.sid.clone(), (node, epoch));
                }
            }
            Command::Unpublish { track } => {
                self.incoming.remove(&track);
            }
            _ => {}
        }
    }

    fn publisher(&self, track: &TrackSid) -> Option<(u64, Epoch)> {
        self.peers
            .iter()
            .find_map(|(key, peer)| Some((*key, *peer.tracks.get(track)?)))
    }
}

/// Returns the codec description that a real engine would report for the track.
fn described(track: &Track) -> Vec<TrackCodec> {
    let mime = if track.kind == Kind::Video {
        "video/vp8"
    } else {
        "audio/opus"
    };
    let cid = track.codecs.first().map(|codec| codec.cid.clone());
    vec![TrackCodec {
        mime: mime.into(),
        fmtp: String::new(),
        cid: cid.unwrap_or_default(),
        mid: "7".into(),
        layers: vec![Layer {
            quality: Quality::High,
            size: track.size,
            bitrate_bps: 0,
            rid: String::new(),
            ssrc: 9,
            repair_ssrc: 0,
        }],
    }]
}

impl World {
    /// Handles a media command from a session.
    pub fn media_command(&mut self, id: u64, key: u64, client: usize, command: media::Command) {
        let boot = self.process(id).boot;
        if let media::Command::CreatePeers { single, .. } = &command {
            let peer = Peer {
                client,
                connected: false,
                primary: if *single {
                    Target::Publisher
                } else {
                    Target::Subscriber
                },
                suspended: false,
                tracks: BTreeMap::new(),
                subscribed: BTreeSet::new(),
            };
            self.process(id).engine.peers.insert(key, peer);
            self.restore_log(id, key);
            let wait = self.rng.range(ms(20), ms(120));
            self.after(wait, SimEvent::Check(id, boot, key));
            return;
        }
        let Some(peer) = self.process(id).engine.peers.get_mut(&key) else {
            return;
        };
        match command {
            media::Command::Publish { track, epoch } => {
                peer.tracks.insert(track.sid.clone(), epoch);
                self.process(id).engine.incoming.remove(&track.sid);
                let codecs = described(&track);
                let event = media::Event::TrackDescribed {
                    track: track.sid,
                    codecs,
                };
                let wait = self.rng.range(ms(10), ms(80));
                self.after(wait, SimEvent::Engine(id, boot, key, Box::new(event)));
            }
            media::Command::Unpublish { track } => {
                peer.tracks.remove(&track);
            }
            media::Command::Subscribe { track, .. } => {
                peer.subscribed.insert(track);
            }
            media::Command::Unsubscribe { track } => {
                peer.subscribed.remove(&track);
            }
            media::Command::SetSuspended { suspended } => peer.suspended = suspended,
            _ => {}
        }
    }

    /// Sends a reliable message to a session's client, or queues it while the node may not send.
    pub fn send_message(&mut self, id: u64, key: u64, payload: Bytes) {
        let may_send = self.may_send(id);
        let process = self.process(id);
        let Some(peer) = process.engine.peers.get(&key) else {
            return;
        };
        if !may_send || peer.suspended || process.has_queued_data(key) {
            return process.queue_data(key, payload);
        }
        let client = Endpoint::Client(peer.client);
        let association = Association {
            node: id,
            boot: process.boot,
            key,
        };
        let message = Message::Data {
            association,
            payload,
        };
        self.stream(Endpoint::Node(id), client, association.stream_id(), message);
    }

    /// Sends an ICE connectivity check to a session's client, and repeats it until the media
    /// connection is established.
    pub fn engine_checks(&mut self, id: u64, key: u64) {
        let boot = self.process(id).boot;
        let Some(peer) = self.process(id).engine.peers.get(&key) else {
            return;
        };
        if peer.connected {
            return;
        }
        let client = peer.client;
        let association = Association {
            node: id,
            boot,
            key,
        };
        if self.may_send(id) {
            self.datagram(
                Endpoint::Node(id),
                Endpoint::Client(client),
                Message::Check { association },
            );
        }
        self.after(ms(200), SimEvent::Check(id, boot, key));
    }

    /// Marks a session's media connection as established and opens its data channels.
    pub fn engine_reached(&mut self, id: u64, key: u64) {
        let boot = self.process(id).boot;
        let Some(peer) = self.process(id).engine.peers.get_mut(&key) else {
            return;
        };
        if peer.connected {
            return;
        }
        peer.connected = true;
        let target = peer.primary;
        let mut events = vec![media::Event::Connected { target }];
        for channel in [Channel::Reliable, Channel::Lossy] {
            events.push(media::Event::ChannelOpen { target, channel });
        }
        for event in events {
            self.after(10, SimEvent::Engine(id, boot, key, Box::new(event)));
        }
    }

    /// Forwards a publisher's media packet to local subscribers and relays it to other nodes.
    pub fn engine_receives(&mut self, id: u64, key: u64, track: TrackSid, number: u64) {
        let peer = self.process(id).engine.peers.get(&key);
        let epoch = peer
            .filter(|peer| peer.connected)
            .and_then(|peer| peer.tracks.get(&track).copied());
        let Some(epoch) = epoch else {
            return;
        };
        if !self.may_send(id) {
            return;
        }
        let boot = self.process(id).boot;
        let nodes = self.process(id).engine.outgoing.get(&track).cloned();
        for node in nodes.unwrap_or_default() {
            self.fact(&Fact::Relayed {
                from: id,
                to: node.0,
                track: &track,
            });
            let message = Message::Relay {
                track: track.clone(),
                epoch,
                number,
                boot,
            };
            self.datagram(Endpoint::Node(id), Endpoint::Node(node.0), message);
        }
        self.forward(id, &track, epoch, number);
    }

    /// Forwards a relayed packet to subscribers if it has the expected source node, process
    /// incarnation and publisher epoch.
    pub fn engine_relayed(
        &mut self,
        id: u64,
        from: u64,
        boot: BootId,
        track: TrackSid,
        epoch: Epoch,
        number: u64,
    ) {
        let checks = self.bug != Some(Bug::RelayEpochNotChecked);
        let engine = &self.process(id).engine;
        let is_linked = engine.links.get(&NodeId(from)) == Some(&boot);
        let is_wanted = engine.incoming.get(&track) == Some(&(NodeId(from), epoch));
        let is_own = engine.publisher(&track).is_some();
        if checks && (!is_linked || !is_wanted || is_own) {
            return;
        }
        if self.may_send(id) {
            self.forward(id, &track, epoch, number);
        }
    }

    fn forward(&mut self, id: u64, track: &TrackSid, epoch: Epoch, number: u64) {
        let process = self.process(id);
        let boot = process.boot;
        let subscribers: Vec<(u64, usize)> = process
            .engine
            .peers
            .iter()
            .filter(|(_, peer)| {
                peer.connected && !peer.suspended && peer.subscribed.contains(track)
            })
            .map(|(key, peer)| (*key, peer.client))
            .collect();
        for (key, client) in subscribers {
            let Some(task) = self.process(id).sessions.get(&key) else {
                continue;
            };
            let own_epoch = task.session.epoch();
            let sid = task.sid.clone();
            let association = Association {
                node: id,
                boot,
                key,
            };
            let is_delivered = !self
                .net
                .is_cut(Endpoint::Node(id), Endpoint::Client(client));
            self.fact(&Fact::Sent(&Packet {
                node: id,
                subscriber: &sid,
                own_epoch,
                track,
                epoch,
                number,
            }));
            if is_delivered {
                self.clients[client].receive_packet(self.now, association, track);
            }
        }
    }
}
