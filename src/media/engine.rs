//! The engine: one shard's peers, tracks and relays behind one `handle`/`poll` face.
//!
//! ```text
//! datagram ─► demux ┬─ STUN  ─► ufrag table  ─► peer/transport ─► events, datagrams
//!                   ├─ DTLS  ─► address table ─► peer/transport ─► events, datagrams
//!                   ├─ (S)RTP, (S)RTCP ─► address table ─► unprotect ─► router ─► Wire ─► transmits
//!                   └─ relay ─► router
//! command ─► negotiation, router, transport          (engine/commands.rs)
//! time    ─► whoever is due                          (engine/schedule.rs)
//! ```
//!
//! The shell calls one `handle_*`, sends everything in [`Engine::transmits`] and clears it, polls
//! events to the end, and waits for input or [`Engine::deadline`]. The engine owns all its state; a
//! peer whose client misbehaves fails alone.

mod addresses;
mod commands;
pub(crate) mod peer;
mod schedule;
mod tracks;
pub(crate) mod wire;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_model::id::{BootId, NodeId};
use flotilla_model::rate;
use flotilla_model::track::Kind;
use rand::{RngCore as _, SeedableRng as _};
use rand_chacha::ChaCha12Rng;

use crate::command::{Command, PeerId, PeerRole};
use crate::discard::{Discard, DiscardCounts};
use crate::event::Event;
use crate::forward::{Router, RouterConfig};
use crate::index::IdMap;
use crate::path::{Path, PathKind};
use crate::peer::demux::{Class, classify};
use crate::peer::dtls::Certificate;
use crate::peer::ice::{Candidate, IceTimeouts, request_ufrag};
use crate::peer::negotiation::{Due, Limits};
use crate::peer::sctp::{DataCounts, DataLimits};
use crate::peer::transport::TransportEvent;
use crate::quota;
use crate::relay::proxy::Direction;
use crate::rtp::rtcp;
use crate::stats::Stats;
use crate::takeover::proxy::ProxyTable;
use crate::tick::LEAD;
use crate::transmit::TransmitQueue;

use addresses::Addresses;
use peer::Peer;
use schedule::Schedule;
use tracks::Tracks;
use wire::PeerWire;

/// Events kept for the shell at most. It polls after every call, so that more means that it does
/// not; the newest are dropped and counted then.
const EVENTS_MAX: usize = 1 << 16;

/// Datagrams that may wait for [`Engine::forward`] before it must be called: large frames to large
/// rooms are sent whole below it, and what comes in waits no longer than a few milliseconds above.
const OUTGOING_MAX: usize = 12_288;

/// What an engine is made from.
#[derive(Clone, Debug)]
pub struct EngineConfig {
    /// This node.
    pub node: NodeId,
    /// This start of it.
    pub boot: BootId,
    /// Which of the node's shards this is. Part of the relay keys: no two may be equal.
    pub shard: u16,
    /// Secret shared by the cluster's nodes, from which relay keys are derived.
    pub relay_secret: [u8; 32],
    /// Certificate of the whole cluster.
    pub certificate: Arc<Certificate>,
    /// A certificate that no client has seen from another node: to begin a new DTLS session where the
    /// keys of the former one are not at hand. [`EngineConfig::new`] sets the cluster's, with which
    /// such clients stay silent.
    pub fresh_certificate: Arc<Certificate>,
    /// The shard's addresses as clients see them, best first.
    pub candidates: Vec<Candidate>,
    /// Where the counters of packets to other nodes begin. To rise by at least one for each packet that
    /// an earlier engine of the same start and shard sent; its age in nanoseconds does.
    pub counters_from: u64,
    /// Seed of everything random; to be drawn from the operating system.
    pub seed: [u8; 32],
    /// How long a connection's checkpoint may be out of date, while packets come.
    pub checkpoint_interval: Duration,
    /// The node's address may move to another: checkpoints say all that is needed to go on without a
    /// word to the client ([`Command::RestorePeer`]), and no more is sent between two than that allows.
    pub moves: bool,
    /// How long a peer may be silent.
    pub timeouts: IceTimeouts,
    /// Limits of data channels.
    pub data: DataLimits,
    /// Most peer connections; further ones fail at once.
    pub peers_max: usize,
    /// Limits of one peer connection.
    pub limits: Limits,
    /// Media packets that one peer connection may send per second; more are dropped. 0: no limit.
    pub packets_per_second: u32,
    /// Datagrams that fit into the transmit queue.
    pub transmits_max: usize,
}

impl EngineConfig {
    /// Usual limits and timeouts.
    #[must_use]
    pub fn new(
        node: NodeId,
        boot: BootId,
        relay_secret: [u8; 32],
        certificate: Arc<Certificate>,
        candidates: Vec<SocketAddr>,
        seed: [u8; 32],
    ) -> Self {
        Self {
            node,
            boot,
            shard: 0,
            relay_secret,
            fresh_certificate: certificate.clone(),
            certificate,
            candidates: candidates.into_iter().map(Candidate::Udp).collect(),
            counters_from: 0,
            seed,
            checkpoint_interval: Duration::from_secs(1),
            moves: false,
            timeouts: IceTimeouts::default(),
            data: DataLimits::default(),
            peers_max: 10_000,
            limits: Limits::default(),
            packets_per_second: 20_000,
            transmits_max: 4_096,
        }
    }
}

/// Counters and states for metrics and the admin interface.
#[derive(Clone, Debug, Default)]
pub struct EngineStats {
    /// Peer connections.
    pub peers: usize,
    /// Those whose transport is up.
    pub peers_connected: usize,
    /// Candidates that clients sent; of no use to a lite agent.
    pub candidates: u64,
    /// Data-channel messages that could not be sent: channel closed, message too long.
    pub data_refused: u64,
    /// Messages that clients missed, and senders slowed down.
    pub data: DataCounts,
    /// Paths of former clients that other nodes use.
    pub paths_proxied: usize,
    /// Events dropped because the shell did not poll.
    pub events_dropped: u64,
    /// Datagrams dropped because the shell did not send.
    pub transmits_dropped: u64,
    /// Datagrams refused before they reached the router.
    pub discards: DiscardCounts,
    /// Tracks, subscriptions, relays, links, and the packets the router refused.
    pub router: Stats,
}

/// See the module's documentation.
pub struct Engine {
    pub(crate) config: EngineConfig,
    pub(crate) started: Instant,
    pub(crate) rng: ChaCha12Rng,
    pub(crate) peers: IdMap<PeerId, Box<Peer>>,
    /// Our ICE user name fragments.
    pub(crate) ufrags: IdMap<String, PeerId>,
    pub(crate) addresses: Addresses,
    schedule: Schedule,
    tracks: Tracks,
    pub(crate) router: Router,
    pub(crate) transmits: TransmitQueue,
    events: VecDeque<Event>,
    pub(crate) proxies: ProxyTable,
    pub(crate) discards: DiscardCounts,
    candidates: u64,
    data_refused: u64,
    /// Of closed peers.
    data: DataCounts,
    events_dropped: u64,
}

impl Engine {
    /// An engine without peers.
    #[must_use]
    pub fn new(now: Instant, config: EngineConfig) -> Self {
        let mut rng = ChaCha12Rng::from_seed(config.seed);
        let mut seed = [0; 32];
        rng.fill_bytes(&mut seed);
        let router = Router::new(
            now,
            RouterConfig {
                node: config.node,
                boot: config.boot,
                shard: config.shard,
                relay_secret: config.relay_secret,
                counters_from: config.counters_from,
                seed,
            },
        );
        Self {
            peers: IdMap::default(),
            ufrags: IdMap::default(),
            addresses: Addresses::new(rng.next_u64()),
            schedule: Schedule::default(),
            tracks: Tracks::default(),
            router,
            transmits: TransmitQueue::new(config.transmits_max),
            events: VecDeque::new(),
            proxies: ProxyTable::default(),
            discards: DiscardCounts::default(),
            candidates: 0,
            data_refused: 0,
            data: DataCounts::default(),
            events_dropped: 0,
            started: now,
            rng,
            config,
        }
    }

    /// Takes a datagram from a path. Media is decrypted in place; subscribers get it with
    /// [`Self::forward`].
    pub fn handle_datagram(&mut self, now: Instant, from: impl Into<Path>, bytes: &mut [u8]) {
        let from = from.into();
        let outcome = match classify(bytes) {
            Class::Relay if matches!(from.kind, PathKind::Udp(_)) => {
                let mut wire = PeerWire::new(&mut self.peers, &mut self.transmits);
                // The router counts what it refuses.
                let _ = self
                    .router
                    .handle_relay(now, from.remote(), bytes, &mut wire);
                self.take_proxied(now, bytes)
            }
            class => match self.handle_client(now, from, bytes, class) {
                Err(Discard::UnknownPeer) => self.forward_to_home(now, from, Direction::Up, bytes),
                outcome => outcome,
            },
        };
        if let Err(reason) = outcome {
            self.discards.add(reason);
        }
    }

    /// As [`Self::handle_datagram`], for a receiver report that has waited in a socket since `arrived`.
    /// Returns whether the datagram was urgent: a client's request for a repair, or a client's packet that is not RTCP.
    pub fn handle_report(
        &mut self,
        now: Instant,
        arrived: Instant,
        from: Path,
        bytes: &mut [u8],
    ) -> bool {
        let is_client = self.addresses.get(from).is_some();
        if classify(bytes) != Class::Rtcp || !is_client {
            self.handle_datagram(now, from, bytes);
            return is_client;
        }
        match self.handle_rtcp(now, arrived, from, bytes) {
            Ok(len) => rtcp::packets(&bytes[..len]).any(|packet| {
                use rtcp::Packet::{Fir, Nack, Pli};
                matches!(packet, Ok(Nack { .. } | Pli { .. } | Fir(_)))
            }),
            Err(reason) => {
                self.discards.add(reason);
                false
            }
        }
    }

    /// A datagram of a client's. Whatever is of an unknown one is left as it was.
    pub(crate) fn handle_client(
        &mut self,
        now: Instant,
        from: Path,
        bytes: &mut [u8],
        class: Class,
    ) -> Result<(), Discard> {
        match class {
            Class::Rtp => self.handle_rtp(now, from, bytes),
            Class::Rtcp => self.handle_rtcp(now, now, from, bytes).map(drop),
            Class::Stun => self.handle_stun(now, from, bytes),
            Class::Dtls => self.handle_dtls(now, from, bytes),
            Class::Relay | Class::Unknown => Err(Discard::UnknownProtocol),
        }
    }

    /// Whose address this is. Also after a panic, when nothing else may be asked any more.
    #[must_use]
    pub fn peer_at(&self, address: Path) -> Option<PeerId> {
        self.addresses.get(address)
    }

    /// Whether a peer has this ICE user name fragment.
    #[must_use]
    pub fn has_ufrag(&self, ufrag: &str) -> bool {
        self.ufrags.contains_key(ufrag)
    }

    /// The path of each connected peer.
    pub fn paths(&self) -> impl Iterator<Item = (PeerId, Path)> {
        let connected = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.transport.is_connected());
        connected.filter_map(|(id, peer)| Some((*id, peer.transport.destination()?)))
    }

    /// A connection has dropped video, because its client reads too slowly. That client's video pauses,
    /// and goes on with key frames of lower layers.
    pub fn handle_congestion(&mut self, now: Instant, path: Path) {
        match self.addresses.get(path) {
            Some(id) if self.peers.get(&id).is_some_and(|peer| peer.lives_at(path)) => {
                self.router.peer_stalled(now, id)
            }
            Some(_) => {}
            None => _ = self.forward_to_home(now, path, Direction::Congested, &[]),
        }
    }

    /// Takes an order.
    pub fn handle_command(&mut self, now: Instant, command: Command) {
        self.execute(now, command);
    }

    /// Lets time pass. To be called no later than [`Self::deadline`]; harmless before.
    pub fn handle_timeout(&mut self, now: Instant) {
        // Whoever is due again at once waits for the next call, after the shell has sent.
        for _ in 0..self.schedule.len() {
            let Some(id) = self.schedule.pop_due(now) else {
                break;
            };
            let Some(peer) = self.peers.get_mut(&id) else {
                continue;
            };
            // An entry that a later one replaced.
            if !peer.take_scheduled(now) {
                continue;
            }
            if peer.deadline.is_some_and(|at| at <= now) {
                peer.transport.handle_timeout(now);
                self.advance(now, id);
            } else {
                self.checkpoint_if_due(now, id);
                self.reschedule(id);
            }
        }
        self.drop_stale_entries();
        if self.router.deadline().is_some_and(|at| at <= now) {
            let mut wire = PeerWire::new(&mut self.peers, &mut self.transmits);
            self.router.handle_timeout(now, &mut wire);
        }
    }

    /// An entry of the schedule that no longer counts would wake the shard in vain.
    fn drop_stale_entries(&mut self) {
        self.schedule.drop_first_while(|at, id| {
            self.peers
                .get(&id)
                .is_none_or(|peer| !peer.is_scheduled(at))
        });
    }

    /// Whether [`Self::tick_early`] would do anything.
    #[must_use]
    pub fn is_near_tick(&self, now: Instant) -> bool {
        self.router.next_tick() <= now + LEAD
    }

    /// Does the periodic work that is due within 35 ms, so that the shard need not wake up for it.
    /// It costs least right after [`Self::forward`], while the subscribers are in the processor's cache.
    pub fn tick_early(&mut self, now: Instant) {
        if !self.is_near_tick(now) {
            return;
        }
        let tick = self.router.next_tick().max(now);
        for _ in 0..self.schedule.len() {
            // Any other deadline must not come early. The checkpoints behind it then wait for their time.
            self.drop_stale_entries();
            let Some(id) = self.schedule.pop_at(tick) else {
                break;
            };
            if let Some(peer) = self.peers.get_mut(&id)
                && peer.take_scheduled(tick)
            {
                self.checkpoint_if_due_by(now, tick, id);
                self.reschedule(id);
            }
        }
        let mut wire = PeerWire::new(&mut self.peers, &mut self.transmits);
        self.router.tick_early(now, &mut wire);
    }

    /// Whether media waits for [`Self::forward`].
    #[must_use]
    pub fn has_media_waiting(&self) -> bool {
        self.router.waiting() > 0
    }

    /// When [`Self::handle_timeout`] is due; `None`: only input can change anything.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        [self.schedule.next(), self.router.deadline()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Something that happened; to be called until `None`.
    pub fn poll_event(&mut self) -> Option<Event> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Some(event);
            }
            match self.router.poll_event()? {
                Event::TrackDescribed {
                    peer,
                    track,
                    codecs,
                } => {
                    if let Some(known) = self.peers.get_mut(&peer) {
                        known.negotiation.learn(&track, &codecs);
                        self.report_tracks(peer);
                    }
                }
                event => return Some(event),
            }
        }
    }

    /// Writes the media that waits for subscribers into [`Self::transmits`], a frame for one after the
    /// other. Returns `false` if there is more than goes there at once: send, clear, and call again
    /// before the engine is given anything else.
    pub fn forward(&mut self) -> bool {
        let mut wire = PeerWire::new(&mut self.peers, &mut self.transmits);
        self.router.forward(&mut wire)
    }

    /// Datagrams that are queued or that [`Self::forward`] would queue, about.
    #[must_use]
    pub fn outgoing(&self) -> usize {
        self.transmits.datagrams().len() + self.router.waiting()
    }

    /// A video frame waits for [`Self::forward`], and its last packet has not come.
    #[must_use]
    pub fn awaits_end_of_frame(&self) -> bool {
        self.router.awaits_end_of_frame()
    }

    /// So much is to be sent that nothing more should be taken in before.
    #[must_use]
    pub fn is_backed_up(&self) -> bool {
        self.transmits.is_nearly_full() || self.outgoing() >= OUTGOING_MAX
    }

    /// Datagrams to send. The shell sends them all, then clears the queue.
    pub fn transmits(&mut self) -> &mut TransmitQueue {
        self.wrap_proxied();
        &mut self.transmits
    }

    /// Counters and states. Allocates: not for the hot path.
    #[must_use]
    pub fn stats(&self, now: Instant) -> EngineStats {
        EngineStats {
            peers: self.peers.len(),
            peers_connected: self
                .peers
                .values()
                .filter(|p| p.transport.is_connected())
                .count(),
            candidates: self.candidates,
            data_refused: self.data_refused,
            data: self.peers.values().fold(self.data, |mut sum, peer| {
                sum += peer.transport.data_counts();
                sum
            }),
            paths_proxied: self.proxies.served_count(now),
            events_dropped: self.events_dropped,
            transmits_dropped: self.transmits.dropped(),
            discards: self.discards.clone(),
            router: self.router.stats(now),
        }
    }

    fn handle_rtp(&mut self, now: Instant, from: Path, bytes: &mut [u8]) -> Result<(), Discard> {
        let id = self.addresses.get(from).ok_or(Discard::UnknownPeer)?;
        let peer = self.peers.get_mut(&id).ok_or(Discard::UnknownPeer)?;
        let cost = rate::cost(1, self.config.packets_per_second);
        if peer.media.try_take(now, cost).is_err() {
            return Err(Discard::LimitReached);
        }
        let receiver = peer.transport.receiver().ok_or(Discard::NotConnected)?;
        let len = receiver.unprotect_rtp(bytes)?;
        if receiver.take_news() {
            self.checkpoint_soon(now, id);
        }
        let mut wire = PeerWire::new(&mut self.peers, &mut self.transmits);
        let _ = self
            .router
            .handle_rtp(now, id, &mut bytes[..len], &mut wire);
        Ok(())
    }

    /// Returns the length of the packet, which is decrypted in place.
    fn handle_rtcp(
        &mut self,
        now: Instant,
        arrived: Instant,
        from: Path,
        bytes: &mut [u8],
    ) -> Result<usize, Discard> {
        let id = self.addresses.get(from).ok_or(Discard::UnknownPeer)?;
        let peer = self.peers.get_mut(&id).ok_or(Discard::UnknownPeer)?;
        let receiver = peer.transport.receiver().ok_or(Discard::NotConnected)?;
        let len = receiver.unprotect_rtcp(bytes)?;
        let cost = rate::cost(quota::cost(&bytes[..len]) as usize, quota::FEEDBACK_MAX);
        if peer.feedback.try_take(now, cost).is_err() {
            return Err(Discard::LimitReached);
        }
        let mut wire = PeerWire::new(&mut self.peers, &mut self.transmits);
        let _ = self
            .router
            .handle_rtcp(now, arrived, id, &bytes[..len], &mut wire);
        Ok(len)
    }

    fn handle_stun(&mut self, now: Instant, from: Path, bytes: &[u8]) -> Result<(), Discard> {
        let ufrag = request_ufrag(bytes).ok_or(Discard::StunRefused)?;
        let id = *self.ufrags.get(ufrag).ok_or(Discard::UnknownPeer)?;
        // A client that forges its source address must not take over that of a live one.
        if let Some(owner) = self.addresses.get(from)
            && owner != id
            && self
                .peers
                .get(&owner)
                .is_some_and(|owner| owner.lives_at(from))
        {
            return Err(Discard::StunRefused);
        }
        let peer = self.peers.get_mut(&id).ok_or(Discard::UnknownPeer)?;
        let outcome = peer.transport.handle_stun(now, from, bytes);
        if outcome.is_ok() {
            peer.add_address(id, from, &mut self.addresses);
        }
        self.advance(now, id);
        outcome
    }

    fn handle_dtls(&mut self, now: Instant, from: Path, bytes: &[u8]) -> Result<(), Discard> {
        let id = self.addresses.get(from).ok_or(Discard::UnknownPeer)?;
        let peer = self.peers.get_mut(&id).ok_or(Discard::UnknownPeer)?;
        if peer.quiet {
            return Err(Discard::NotConnected);
        }
        let outcome = peer.transport.handle_dtls(now, from, bytes);
        self.advance(now, id);
        outcome
    }

    /// Moves on what a call into a peer has caused: events, datagrams, negotiation, deadline.
    pub(crate) fn advance(&mut self, now: Instant, id: PeerId) {
        self.take_transport_events(now, id);
        self.negotiate(now, id);
        self.checkpoint_if_due(now, id);
        self.release_proxy(id);
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        // What does not fit waits in the transport: the deadline is now.
        let mut is_backed_up = self.transmits.is_nearly_full() && !peer.quiet;
        while !is_backed_up
            && !peer.quiet
            && let Some((to, bytes)) = peer.transport.poll_transmit()
        {
            self.transmits.push(to, &bytes);
            is_backed_up = self.transmits.is_nearly_full();
        }
        let deadline = [
            is_backed_up.then_some(now),
            peer.transport.deadline(),
            peer.negotiation.deadline(),
        ];
        peer.deadline = deadline.into_iter().flatten().min();
        self.reschedule(id);
    }

    pub(crate) fn reschedule(&mut self, id: PeerId) {
        if let Some(peer) = self.peers.get_mut(&id)
            && let Some(at) = peer.deadline.into_iter().chain(peer.checkpoint.due).min()
            && peer.set_scheduled(at)
        {
            self.schedule.push(at, id);
        }
    }

    fn take_transport_events(&mut self, now: Instant, id: PeerId) {
        while let Some(event) = self
            .peers
            .get_mut(&id)
            .and_then(|peer| peer.transport.poll_event())
        {
            match event {
                TransportEvent::Connected => {
                    self.router.peer_connected(now, id);
                    if self.peers.get(&id).is_some_and(|peer| peer.is_restored) {
                        self.router.peer_resumed(now, id);
                    }
                    self.push_event(Event::Connected { peer: id });
                    self.checkpoint(now, id);
                }
                TransportEvent::Closed => self.push_event(Event::Closed { peer: id }),
                TransportEvent::Failed(reason) => {
                    self.push_event(Event::Failed { peer: id, reason });
                }
                TransportEvent::ChannelOpen(channel) => {
                    // Where its association stands is not in the checkpoint of the connection.
                    self.checkpoint_soon(now, id);
                    self.push_event(Event::ChannelOpen { peer: id, channel });
                }
                TransportEvent::Data {
                    channel,
                    payload,
                    number,
                    share,
                } => {
                    self.push_event(Event::Data {
                        peer: id,
                        channel,
                        payload,
                        number,
                        share,
                    });
                }
                TransportEvent::UfragRetired(ufrag) => {
                    self.ufrags.remove(&ufrag);
                }
            }
        }
    }

    fn negotiate(&mut self, now: Instant, id: PeerId) {
        while let Some(peer) = self.peers.get_mut(&id) {
            match peer.negotiation.poll_due(now) {
                None => return,
                Some(Due::SectionsNeeded { audio, video }) => {
                    self.push_event(Event::SectionsNeeded {
                        peer: id,
                        audio,
                        video,
                    });
                }
                Some(Due::Offer) => {
                    let (offer, written) = peer.write_offer(now, &self.config, &mut self.rng);
                    peer.described.offered(&written.sdp);
                    self.push_event(Event::Offer {
                        peer: id,
                        id: offer,
                        sdp: written.sdp,
                        mid_to_track: written.mid_to_track,
                    });
                }
                Some(Due::Bound) => self.sync(now, id),
                Some(Due::CodecUnsupported(track)) => {
                    self.push_event(Event::CodecUnsupported { peer: id, track });
                }
                Some(Due::Unanswered) => {
                    let reason = "the client did not answer an offer in time";
                    self.push_event(Event::Failed { peer: id, reason });
                }
            }
        }
    }

    /// Tells the router and the session what a peer's sections are now.
    pub(crate) fn sync(&mut self, now: Instant, id: PeerId) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        if peer.role != PeerRole::Subscriber {
            self.router
                .set_receive(now, id, peer.negotiation.receive_sections());
        }
        if peer.role != PeerRole::Publisher {
            let sections = peer.negotiation.send_sections();
            let video = sections
                .iter()
                .filter(|section| section.kind == Kind::Video);
            let types = video.flat_map(|section| section.rtx_pt.into_iter().chain([section.pt]));
            peer.video_types = types.fold(0, |all, one| all | 1 << (one & 0x7f));
            self.router.set_send(now, id, sections);
        }
        for track in peer.negotiation.take_ended() {
            self.push_event(Event::TrackEnded { peer: id, track });
        }
        let formats = self.report_tracks(id);
        for track in formats {
            self.apply_format(now, &track);
        }
    }

    pub(crate) fn push_event(&mut self, event: Event) {
        if self.events.len() < EVENTS_MAX {
            self.events.push_back(event);
        } else {
            self.events_dropped += 1;
        }
    }
}

#[cfg(test)]
mod tests;
