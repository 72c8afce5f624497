//! The router's public API. It takes commands, packets and timeouts, and emits events and packets
//! (through [`Wire`]).
//!
//! The router owns the peers, tracks and links of one shard. [`media`] handles RTP, [`feedback`]
//! RTCP, [`relays`] traffic between nodes, and [`timer`] periodic work.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::SocketAddr;
use std::ops::Range;
use std::time::{Duration, Instant};

use flotilla_model::id::{BootId, Epoch, NodeId, TrackSid};
use flotilla_model::track::{Kind, Track as TrackInfo, TrackCodec};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use slab::Slab;

use crate::command::{PeerId, Settings};
use crate::discard::{Discard, DiscardCounts};
use crate::event::Event;
use crate::forward::peer::Peer;
use crate::forward::select::LAYERS_MAX;
use crate::forward::subscription::{InitialSequences, Subscription};
use crate::forward::track::{Outbound, REORDER_CLIENT, Track};
use crate::index::{IdMap, IdSet};
use crate::parameters::ReceiveSection;
use crate::receive::demux::Section;
use crate::relay::keys::RelaySecrets;
use crate::relay::link::{Link, Local};
use crate::relay::message::write_proxied;
use crate::relay::probes::LinkProbes;
use crate::relay::proxy::ProxyHeader;
use crate::relay::transit::{TransitHeader, TransitKey};
use crate::rtp::twcc::Arrivals;
use crate::stats::{Stats, TrackSource, Traffic};
use crate::wire::Wire;

mod allocation;
mod copies;
mod describe;
mod detours;
mod feedback;
mod media;
mod quality;
mod relays;
mod rings;
mod samples;
mod sections;
mod stats;
mod timer;

use timer::Timers;

/// Maximum number of links to other nodes.
const LINKS_MAX: usize = 1_024;

/// A router's identity and key material.
#[derive(Clone)]
pub struct RouterConfig {
    /// The local node's id.
    pub node: NodeId,
    /// The local node's boot id, which changes at each process restart.
    pub boot: BootId,
    /// The shard index. Relay keys are derived from it, so that two shards never share a key.
    pub shard: u16,
    /// The secrets from which relay keys are derived.
    pub relay_secrets: RelaySecrets,
    /// Initial nonce counter for relay packets. After a router restart, it must exceed every
    /// counter that this shard has used in this process. Otherwise receivers reject the packets as
    /// replays.
    pub counters_from: u64,
    /// Seed for SSRCs and sequence numbers.
    pub seed: [u8; 32],
    /// Whether layers follow each subscriber's bandwidth.
    pub has_congestion_control: bool,
    /// How long a publisher's audio waits behind a lost packet. Zero forwards each packet at once.
    pub audio_repair_wait: Duration,
    /// Whether subscribers with bursty loss get delayed copies of their audio.
    pub has_audio_copies: bool,
    /// Memory for the groups of pictures of sources that ignore key frame requests, in bytes.
    pub cache_bytes_max: usize,
}

/// The properties of a track that a subscriber's SDP needs.
#[derive(Clone, Copy, Debug)]
pub struct TrackView<'a> {
    /// Audio or video.
    pub kind: Kind,
    /// The track's current encodings.
    pub codecs: &'a [TrackCodec],
    /// Whether any media packet of the track has arrived.
    pub started: bool,
}

/// Publications, subscriptions and relays of one shard.
pub struct Router {
    config: RouterConfig,
    /// The router's start time, the origin of abs-send-time and TWCC timestamps.
    started_at: Instant,
    rng: ChaCha8Rng,
    peers: IdMap<PeerId, Peer>,
    tracks: Slab<Track>,
    by_sid: HashMap<TrackSid, usize>,
    by_hash: IdMap<u64, usize>,
    /// The peer connections with inbound SDP media sections. Periodic RTCP feedback is sent only to
    /// these connections.
    publishers: IdSet<PeerId>,
    links: IdMap<NodeId, Link>,
    /// Maps the key identifier (tag) in a relay packet's header to the sending node.
    tags: IdMap<u32, NodeId>,
    /// Keys that authenticate packets taking a detour through this node, at most one per source and
    /// destination.
    transit_keys: BTreeMap<TransitHeader, TransitKey>,
    transit_packets: u64,
    /// The client datagram inside the last relay packet, if a takeover proxies that client's
    /// traffic. Holds the sending node, the proxy header and the datagram's byte range.
    proxied: Option<(NodeId, ProxyHeader, Range<usize>)>,
    timers: Timers,
    /// The peers whose video needs a new allocation before the next periodic one.
    unallocated: IdSet<PeerId>,
    /// The peers to which a probe is being sent.
    probing: Vec<PeerId>,
    /// The peers that get delayed copies of their audio, and when to look for the next ones.
    copying: IdMap<PeerId, Instant>,
    /// Indices in `tracks` of the tracks whose packets await fan-out, oldest first.
    pending: VecDeque<usize>,
    /// See [`Self::pending`]. The shard asks after each datagram, so a sum over the tracks would be quadratic.
    pending_datagrams: usize,
    events: VecDeque<Event>,
    discards: DiscardCounts,
    /// Accumulated traffic counters of tracks that have been removed.
    removed_traffic: Traffic,
    samples: samples::Samples,
    has_lowest_layers: bool,
    link_probes: LinkProbes,
}

impl Router {
    /// Creates a router without peers or tracks.
    #[must_use]
    pub fn new(now: Instant, config: RouterConfig) -> Self {
        let rng = ChaCha8Rng::from_seed(config.seed);
        Self {
            config,
            started_at: now,
            rng,
            peers: IdMap::default(),
            tracks: Slab::new(),
            by_sid: HashMap::new(),
            by_hash: IdMap::default(),
            publishers: IdSet::default(),
            links: IdMap::default(),
            tags: IdMap::default(),
            transit_keys: BTreeMap::new(),
            transit_packets: 0,
            proxied: None,
            timers: Timers::new(now),
            unallocated: IdSet::default(),
            probing: Vec::new(),
            copying: IdMap::default(),
            pending: VecDeque::with_capacity(64),
            pending_datagrams: 0,
            events: VecDeque::with_capacity(64),
            discards: DiscardCounts::default(),
            removed_traffic: Traffic::default(),
            samples: samples::Samples::default(),
            has_lowest_layers: false,
            link_probes: LinkProbes::default(),
        }
    }

    /// Sets whether all subscribers but recorders get the lowest spatial layer, from the next allocation on.
    pub const fn set_lowest_layers(&mut self, is_on: bool) {
        self.has_lowest_layers = is_on;
    }

    /// Returns each probed link's node, its answered probes, and its runs of unanswered ones.
    pub fn probes(&self) -> impl Iterator<Item = (NodeId, u64, u64)> {
        let links = self
            .link_probes
            .nodes()
            .iter()
            .filter_map(|node| self.links.get(node));
        links.map(|link| (link.remote.node, link.probes.answered, link.probes.gaps))
    }

    /// Replaces the SDP media sections on which a client publishes. SSRCs learned from packets are
    /// kept for each section whose track is unchanged.
    pub fn set_receive(&mut self, now: Instant, peer: PeerId, sections: Vec<ReceiveSection>) {
        let mut known = Vec::with_capacity(sections.len());
        for negotiated in sections {
            let key = self.track_or_new(&negotiated.track, negotiated.kind);
            let track = &mut self.tracks[key];
            track.has_nack = negotiated.feedback.nack;
            track.has_pli = negotiated.feedback.pli;
            track.may_ignore_pli = negotiated.feedback.may_ignore_pli;
            self.timers.select_soon(track);
            describe::record_section(track, peer, &negotiated, &mut self.events);
            let layers = describe::section_layers(track, &negotiated);
            known.push(Section::new(negotiated, key, layers));
        }
        if known.is_empty() {
            self.publishers.remove(&peer);
        } else {
            self.publishers.insert(peer);
        }
        let peer = self
            .peers
            .entry(peer)
            .or_insert_with(|| Peer::new(now, &mut self.rng));
        let wants_arrivals = known.iter().any(|section| {
            section.negotiated.feedback.twcc && section.negotiated.extensions.twcc.is_some()
        });
        if !wants_arrivals {
            peer.arrivals = None;
        } else if peer.arrivals.is_none() {
            peer.arrivals = Some(Arrivals::default());
        }
        peer.demux.set_sections(known);
        self.timers.run_soon();
    }

    fn start(&mut self) -> InitialSequences {
        InitialSequences {
            sequence: self.rng.random(),
            repair_sequence: self.rng.random(),
        }
    }

    /// Returns a track's index in `tracks`, and creates the track if necessary.
    fn track_or_new(&mut self, sid: &TrackSid, kind: Kind) -> usize {
        if let Some(key) = self.by_sid.get(sid) {
            return *key;
        }
        let track = Track::new(sid.clone(), kind);
        let hash = track.reference.hash;
        let key = self.tracks.insert(track);
        self.by_sid.insert(sid.clone(), key);
        self.by_hash.insert(hash, key);
        key
    }

    fn remove_if_unused(&mut self, key: usize) {
        if self.tracks.get(key).is_some_and(Track::is_unused) {
            let track = self.tracks.remove(key);
            self.removed_traffic += track.traffic();
            self.by_sid.remove(&track.sid);
            self.by_hash.remove(&track.reference.hash);
        }
    }

    /// Adds or updates a track that a local peer publishes. Returns false if its publisher has moved on since `epoch`.
    pub fn publish(&mut self, now: Instant, peer: PeerId, track: &TrackInfo, epoch: Epoch) -> bool {
        let key = self.track_or_new(&track.sid, track.kind);
        let known = &mut self.tracks[key];
        // The reconciler can overtake a session, and sets the relay from the next home only once.
        if matches!(known.source, TrackSource::Relay(_)) && epoch.0 < known.reference.epoch {
            return false;
        }
        known.set_source(now, TrackSource::Local(peer), track.kind, REORDER_CLIENT);
        known.reference.epoch = known.reference.epoch.max(epoch.0);
        known.set_flags(now, track);
        describe::merge(known, &track.codecs);
        let state = self
            .peers
            .entry(peer)
            .or_insert_with(|| Peer::new(now, &mut self.rng));
        let sections = state.demux.sections().iter();
        for section in sections.filter(|section| section.negotiated.track == track.sid) {
            describe::record_section(known, peer, &section.negotiated, &mut self.events);
        }
        let layers = |section: &ReceiveSection| describe::section_layers(known, section);
        state.demux.rebind(&track.sid, key, layers);
        self.timers.select_soon(known);
        true
    }

    /// Removes a local or relayed track, with its subscriptions and relays.
    pub fn unpublish(&mut self, now: Instant, track: &TrackSid) {
        if let Some(key) = self.by_sid.remove(track) {
            let mut track = self.tracks.remove(key);
            self.samples.add_track(now, &mut track, &self.peers, true);
            self.removed_traffic += track.traffic();
            self.by_hash.remove(&track.reference.hash);
            self.timers.run_soon();
        }
    }

    /// Mutes or unmutes a track. A muted track is neither forwarded nor relayed.
    pub fn set_muted(&mut self, now: Instant, track: &TrackSid, muted: bool) {
        if let Some(key) = self.by_sid.get(track) {
            self.tracks[*key].set_muted(now, muted);
            self.timers.run_soon();
        }
    }

    /// Subscribes a peer to a track, which need not be published yet.
    pub fn subscribe(&mut self, now: Instant, peer: PeerId, track: &TrackSid, settings: Settings) {
        let start = self.start();
        let key = self.track_or_new(track, Kind::Video);
        let known = &mut self.tracks[key];
        match known.find_subscription(peer) {
            Ok(index) => known.subscriptions[index].settings = settings,
            Err(index) => {
                let mut new = Subscription::new(now, peer, settings, start);
                new.cold.is_recorder = self.peers.get(&peer).is_some_and(|one| one.is_recorder);
                known.subscriptions.insert(index, new);
            }
        }
        self.bind(peer, track);
        self.subscription_changed(key, peer);
    }

    fn subscription_changed(&mut self, key: usize, peer: PeerId) {
        let track = &mut self.tracks[key];
        self.timers.settle_soon(track, peer);
        // The periodic allocation is soon enough for the little bandwidth of audio.
        if track.kind == Kind::Video {
            self.allocate_soon(peer);
        }
    }

    /// Removes a peer's subscription to a track.
    pub fn unsubscribe(&mut self, now: Instant, peer: PeerId, track: &TrackSid) {
        let Some(&key) = self.by_sid.get(track) else {
            return;
        };
        if let Some(state) = self.peers.get_mut(&peer) {
            state.handle_change(track, false);
        }
        self.end_subscription(now, key, peer);
        self.timers.run_soon();
    }

    fn end_subscription(&mut self, now: Instant, key: usize, peer: PeerId) {
        let track = &mut self.tracks[key];
        if let Ok(index) = track.find_subscription(peer) {
            self.samples
                .add_subscription(now, (track, index), &self.peers, true);
            track.remove_subscription(index);
            track.is_touched = true;
        }
        self.remove_if_unused(key);
    }

    /// Updates the settings of a subscription.
    pub fn set_settings(
        &mut self,
        _now: Instant,
        peer: PeerId,
        track: &TrackSid,
        settings: Settings,
    ) {
        if let Some(&key) = self.by_sid.get(track)
            && let Some(subscription) = self.tracks[key].subscription_mut(peer)
        {
            subscription.settings = settings;
            if let Some(state) = self.peers.get_mut(&peer) {
                state.handle_change(track, settings.enabled);
            }
            self.subscription_changed(key, peer);
        }
    }

    /// Marks a peer as connected, which activates its subscriptions.
    pub fn peer_connected(&mut self, now: Instant, peer: PeerId) {
        let state = self
            .peers
            .entry(peer)
            .or_insert_with(|| Peer::new(now, &mut self.rng));
        state.is_connected = true;
        for slot in &state.slots {
            if let Some((key, index)) = slot.locate(peer, &self.by_hash, &self.tracks) {
                let track = &mut self.tracks[key];
                track.subscriptions[index].set_connected(true);
                track.unsettle(peer);
            }
        }
        self.timers.run_soon();
    }

    /// Like [`Self::peer_connected`], for a recorder on this node.
    pub fn recorder_connected(&mut self, now: Instant, peer: PeerId) {
        self.peer_connected(now, peer);
        self.peers
            .entry(peer)
            .and_modify(|state| state.is_recorder = true);
    }

    /// Returns whether a peer has a subscription to a track.
    pub fn is_subscribed(&self, peer: PeerId, track: &TrackSid) -> bool {
        self.by_sid
            .get(track)
            .is_some_and(|key| self.tracks[*key].find_subscription(peer).is_ok())
    }

    /// Restarts video for a client that has connected after a takeover.
    ///
    /// Requests key frames for the tracks that the client publishes or subscribes to. Also tells
    /// the client again which qualities to publish (dynacast), because this node cannot know what
    /// the previous home last requested.
    pub fn peer_resumed(&mut self, now: Instant, peer_id: PeerId) {
        self.allocate(now, peer_id);
        let Some(peer) = self.peers.get_mut(&peer_id) else {
            return;
        };
        for (ssrc, binding) in peer.demux.media_streams() {
            let track = peer.demux.sections()[binding.section].track;
            let track = self.tracks.get_mut(track);
            let layer = track
                .filter(|t| t.kind == Kind::Video && t.source == TrackSource::Local(peer_id))
                .filter(|track| track.svc.is_none() || binding.layer >= LAYERS_MAX)
                .and_then(|track| track.layers.get_mut(binding.layer));
            if let Some(layer) = layer.filter(|layer| layer.stream.ssrc == 0) {
                // Assume that the publisher still sends this simulcast layer. `is_live` is cleared
                // later if packets arrive only on other layers.
                layer.stream.ssrc = ssrc;
                layer.is_live = true;
                peer.any_ssrc = ssrc;
            }
        }
        for (_, track) in &mut self.tracks {
            if let Some(subscription) = track.subscription_mut(peer_id) {
                subscription.cold.has_resumed = true;
                for layer in &mut track.layers {
                    layer.stream.key_frames.mark_urgent();
                }
                track.unsettle(peer_id);
            }
            if track.source == TrackSource::Local(peer_id) {
                track.forget_reported_qualities();
                track.is_changed = true;
            }
        }
        self.timers.run_soon();
    }

    /// Removes a peer and its subscriptions. Its published tracks lose their source.
    pub fn remove_peer(&mut self, now: Instant, peer: PeerId) {
        self.publishers.remove(&peer);
        let keys: Vec<usize> = self.tracks.iter().map(|(key, _)| key).collect();
        for key in keys {
            let track = &mut self.tracks[key];
            if track.source == TrackSource::Local(peer) {
                self.samples.add_source(now, track, &self.peers, true);
                let kind = track.kind;
                track.set_source(now, TrackSource::Pending, kind, REORDER_CLIENT);
            }
            self.end_subscription(now, key, peer);
        }
        self.peers.remove(&peer);
        self.timers.run_soon();
    }

    /// Creates or updates the relay link to a node. If that node restarted (`boot` changed),
    /// derives new keys and restarts the link's relays.
    pub fn set_link(&mut self, now: Instant, node: NodeId, boot: BootId, address: SocketAddr) {
        if let Some(link) = self.links.get_mut(&node)
            && link.remote.boot == boot
        {
            link.address = address;
            link.is_removed = false;
            self.renew_detours(now, node);
            self.timers.run_soon();
            return;
        }
        if node == self.config.node || self.links.len() >= LINKS_MAX {
            return;
        }
        let counter = self.counter_from(now);
        let local = Local {
            end: self.local_end(),
            shard: self.config.shard,
            secrets: &self.config.relay_secrets,
        };
        let link = Link::new(now, local.towards(node), node, boot, address, counter);
        self.tags.retain(|_, linked| *linked != node);
        self.tags.extend(link.tags().map(|tag| (tag, node)));
        self.links.insert(node, link);
        self.renew_detours(now, node);
        self.restart_relays(now, node);
        self.timers.run_soon();
    }

    /// Disables the link to a node and resets its relays.
    pub fn remove_link(&mut self, now: Instant, node: NodeId) {
        if let Some(link) = self.links.get_mut(&node) {
            link.is_removed = true;
            self.restart_relays(now, node);
            self.timers.run_soon();
        }
    }

    /// Starts relaying a track to another node. No packets are sent until that node requests
    /// specific layers.
    pub fn relay_to(&mut self, now: Instant, track: &TrackSid, node: NodeId) {
        let key = self.track_or_new(track, Kind::Video);
        let known = &mut self.tracks[key];
        if known.outbound.iter().all(|outbound| outbound.node != node) {
            known.outbound.push(Outbound::new(now, node));
        }
    }

    /// Returns whether a track is relayed from or to another node.
    #[must_use]
    pub fn has_relays(&self) -> bool {
        let mut tracks = self.tracks.iter();
        tracks.any(|(_, track)| !track.outbound.is_empty() || track.inbound.is_some())
    }

    /// Returns whether any track is video.
    pub fn has_video(&self) -> bool {
        self.tracks
            .iter()
            .any(|(_, track)| track.kind == Kind::Video)
    }

    /// Stops relaying a track to a node.
    pub fn stop_relay_to(&mut self, _now: Instant, track: &TrackSid, node: NodeId) {
        let Some(&key) = self.by_sid.get(track) else {
            return;
        };
        self.tracks[key].remove_outbound(node);
        self.tracks[key].is_touched = true;
        self.remove_if_unused(key);
        self.timers.run_soon();
    }

    /// Sets another node as a track's source. Does nothing if `epoch` is stale.
    pub fn relay_from(&mut self, now: Instant, track: &TrackInfo, node: NodeId, epoch: Epoch) {
        let key = self.track_or_new(&track.sid, track.kind);
        self.expect_relay(now, key, track, node, epoch);
        self.timers.select_soon(&mut self.tracks[key]);
    }

    /// Handles a decrypted RTP packet from a peer. [`Self::forward`] then sends it to subscribers.
    ///
    /// # Errors
    /// The discard reason, already counted in [`Stats::discards`].
    pub fn handle_rtp<W: Wire>(
        &mut self,
        now: Instant,
        peer: PeerId,
        packet: &mut [u8],
        wire: &mut W,
    ) -> Result<(), Discard> {
        let result = self.receive_rtp(now, peer, packet, wire);
        self.counted(result)
    }

    /// Handles a decrypted compound RTCP packet. `arrived` precedes `now` if the packet waited in a
    /// socket buffer.
    ///
    /// # Errors
    /// Returns why the rest of the packet was discarded. The router has already counted the
    /// discard.
    pub fn handle_rtcp<W: Wire>(
        &mut self,
        now: Instant,
        arrived: Instant,
        peer: PeerId,
        packet: &[u8],
        wire: &mut W,
    ) -> Result<(), Discard> {
        let result = self.receive_rtcp(now, arrived, peer, packet, wire);
        self.counted(result)
    }

    /// Handles an encrypted relay packet. Its encryption key identifies the sending node, and the
    /// source address is ignored. [`Self::forward`] then sends the media to subscribers.
    ///
    /// # Errors
    /// The discard reason, already counted in [`Stats::discards`].
    pub fn handle_relay<W: Wire>(
        &mut self,
        now: Instant,
        _from: SocketAddr,
        bytes: &mut [u8],
        wire: &mut W,
    ) -> Result<(), Discard> {
        let result = self.receive_relay(now, bytes, wire);
        self.counted(result)
    }

    fn counted(&mut self, result: Result<(), Discard>) -> Result<(), Discard> {
        if let Err(reason) = result {
            self.discards.add(reason);
        }
        result
    }

    /// Takes the proxied client datagram from the last relay packet, if there was one. Returns the
    /// sending node, the proxy header and the datagram's byte range.
    pub fn take_proxied(&mut self) -> Option<(NodeId, ProxyHeader, Range<usize>)> {
        self.proxied.take()
    }

    /// Forwards a client's datagram between its previous and its new home. Does nothing without a
    /// relay link to the destination node.
    pub fn send_proxied<W: Wire>(
        &mut self,
        node: NodeId,
        proxy_header: &ProxyHeader,
        datagram: &[u8],
        wire: &mut W,
    ) {
        if let Some(link) = self.links.get_mut(&node) {
            link.send(wire, |buffer| write_proxied(buffer, proxy_header, datagram));
        }
    }

    /// Returns whether a usable link to `node` exists.
    #[must_use]
    pub fn has_link(&self, node: NodeId) -> bool {
        self.links.get(&node).is_some_and(|link| !link.is_removed)
    }

    /// Runs due timers: feedback, retries, reports and layer selection.
    pub fn handle_timeout<W: Wire>(&mut self, now: Instant, wire: &mut W) {
        self.run_timers(now, now, wire);
    }

    /// Returns when to call `handle_timeout`, or `None` if idle. The deadline may be in the past
    /// after a command or packet.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        let is_idle = self.tracks.is_empty() && self.peers.values().all(Peer::is_idle);
        if is_idle && !self.timers.is_urgent() && self.link_probes.nodes().is_empty() {
            // An idle router wakes only to ping its relay links. Pings are sent on a tick, so never
            // wake before the next tick.
            let links = self.links.values().filter(|link| !link.is_removed);
            let ping = links.map(Link::next_ping).min()?;
            return Some(ping.max(self.timers.next()));
        }
        let probes = self
            .probing
            .iter()
            .filter_map(|id| self.peers.get(id)?.estimator.as_ref()?.probe_deadline());
        probes.chain([self.timers.next()]).min()
    }

    /// Returns the next event. Call it until it returns `None`.
    pub fn poll_event(&mut self) -> Option<Event> {
        let event = self.events.pop_front()?;
        if let Event::SubscriptionStarted { peer, .. } = &event
            && let Some(state) = self.peers.get_mut(peer)
        {
            state.expect_audio_change();
        }
        Some(event)
    }

    /// Returns a view of a track, if it exists on this shard.
    #[must_use]
    pub fn track(&self, track: &TrackSid) -> Option<TrackView<'_>> {
        let known = &self.tracks[*self.by_sid.get(track)?];
        Some(TrackView {
            kind: known.kind,
            codecs: &known.codecs,
            started: known.is_started,
        })
    }

    /// Collects statistics for metrics and the admin API. Allocates, so keep it off the hot path.
    #[must_use]
    pub fn stats(&self, now: Instant) -> Stats {
        self.collect_stats(now)
    }
}

#[cfg(test)]
mod tests;
