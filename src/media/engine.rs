//! The sans-IO engine, which owns one shard's peers, tracks and relays.
//!
//! The engine passes STUN and DTLS datagrams to the peer's transport. It decrypts SRTP and SRTCP
//! and passes them to the router. Relay packets go directly to the router.
//!
//! The shard passes input to the `handle_*` methods, follows [`Engine::poll_output`], and drains the
//! events. A misbehaving client fails only its own
//! peer connection.

mod addresses;
mod commands;
mod flows;
mod offers;
mod output;
pub(crate) mod peer;
mod recorders;
mod schedule;
mod takeover;
mod tracks;
pub(crate) mod wire;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_model::id::{BootId, NodeId};
use flotilla_model::media::Withheld;
use flotilla_model::rate;
use flotilla_model::rate::RateLimiter;
use flotilla_model::track::Kind;
use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha12Rng;

use crate::command::{Command, PeerId, PeerRole};
use crate::discard::{Discard, DiscardCounts};
use crate::event::Event;
use crate::forward::{Router, RouterConfig};
use crate::index::IdMap;
use crate::path::{Path, PathKind};
use crate::peer::demux::{Class, classify};
use crate::peer::dtls::Certificate;
use crate::peer::ice::standby::StandbyTable;
use crate::peer::ice::{
    Candidate, IceTimeouts, answer_plain_request, is_success_response, request_ufrag,
};
use crate::peer::negotiation::{Due, Limits};
use crate::peer::sctp::{DataCounts, DataLimits};
use crate::peer::transport::TransportEvent;
use crate::quota;
use crate::relay::keys::RelaySecrets;
use crate::relay::proxy::Direction;
use crate::rtp::rtcp;
use crate::stats::{Hop, HopSample, Stats};
use crate::tick::postpone;
use crate::transmit::TransmitQueue;

use addresses::Addresses;
use offers::{Admission, OfferQueue};
use output::Batch;
pub use output::Output;
use peer::Peer;
pub use recorders::RecordedStream;
use recorders::Recorders;
use schedule::Schedule;
use takeover::proxy::ProxyTable;
use tracks::Tracks;
use wire::PeerWire;

/// Maximum number of queued events, reached only if the caller stops polling. Further events are
/// dropped and counted.
const EVENTS_MAX: usize = 1 << 16;

/// Mean interval between answers to binding requests without credentials. Their source address may
/// be forged, so a shard sends at most 50 a second.
const STUN_ANSWER_INTERVAL: Duration = Duration::from_millis(20);

/// What a DTLS datagram costs, in RTP packets.
const DTLS_COST: u32 = 4;
/// A paused peer still has one of this many packets decrypted, so that its rollover counters stay right.
const PAUSED_SAMPLING: u32 = 61;

/// Configuration of an [`Engine`].
#[derive(Clone, Debug)]
pub struct EngineConfig {
    /// The local node's id.
    pub node: NodeId,
    /// The local node's boot id, which changes at each process restart.
    pub boot: BootId,
    /// The shard's index. It must be unique within the node, because relay keys are derived from
    /// it.
    pub shard: u16,
    /// The secrets from which relay keys are derived.
    pub relay_secrets: RelaySecrets,
    /// The DTLS certificate that all nodes share.
    pub certificate: Arc<Certificate>,
    /// A DTLS certificate unique to this node. After a takeover without the session keys,
    /// presenting this certificate makes the client start a new handshake. [`EngineConfig::new`]
    /// defaults to the shared certificate, which triggers no handshake.
    pub fresh_certificate: Arc<Certificate>,
    /// The smallest RSA key accepted in a client's DTLS certificate, in bits.
    pub rsa_bits_min: usize,
    /// Whether layers follow each subscriber's bandwidth.
    pub has_congestion_control: bool,
    /// How long a publisher's audio waits behind a lost packet. Zero forwards each packet at once.
    pub audio_repair_wait: Duration,
    /// Whether subscribers with bursty loss get delayed copies of their audio.
    pub has_audio_copies: bool,
    /// Memory for the groups of pictures of sources that ignore key frame requests, in bytes.
    pub cache_bytes_max: usize,
    /// The shard's local ICE candidates, highest priority first.
    pub candidates: Vec<Candidate>,
    /// Initial value of the nonce counters for relay encryption. When a shard replaces its engine,
    /// the new engine must start above all counters used so far. The process uptime in nanoseconds
    /// is a suitable value.
    pub counters_from: u64,
    /// Seed of the engine's random number generator. It must come from the operating system.
    pub seed: [u8; 32],
    /// Interval between takeover checkpoints of a peer connection that has traffic.
    pub checkpoint_interval: Duration,
    /// ICE timeouts for unresponsive peers.
    pub timeouts: IceTimeouts,
    /// Limits of data channels.
    pub data: DataLimits,
    /// Maximum number of peer connections. Further connections fail immediately.
    pub peers_max: usize,
    /// Limits of one peer connection.
    pub limits: Limits,
    /// Maximum number of media packets accepted per second from one peer connection. Excess packets
    /// are dropped. 0 means no limit.
    pub packets_per_second: u32,
    /// Capacity of the transmit queue, in datagrams.
    pub transmits_max: usize,
}

impl EngineConfig {
    /// Creates a configuration with default limits and timeouts.
    #[must_use]
    pub fn new(
        node: NodeId,
        boot: BootId,
        relay_secrets: impl Into<RelaySecrets>,
        certificate: Arc<Certificate>,
        candidates: Vec<SocketAddr>,
        seed: [u8; 32],
    ) -> Self {
        Self {
            node,
            boot,
            shard: 0,
            relay_secrets: relay_secrets.into(),
            fresh_certificate: certificate.clone(),
            rsa_bits_min: crate::peer::dtls::RSA_BITS_MIN,
            has_congestion_control: true,
            audio_repair_wait: Duration::ZERO,
            has_audio_copies: true,
            cache_bytes_max: 1 << 30,
            certificate,
            candidates: candidates.into_iter().map(Candidate::Udp).collect(),
            counters_from: 0,
            seed,
            checkpoint_interval: Duration::from_secs(1),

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
    /// Number of peer connections.
    pub peers: usize,
    /// Number of peer connections with an established transport.
    pub peers_connected: usize,
    /// Number of trickled ICE candidates received. ICE-lite does not use them.
    pub candidates: u64,
    /// Data-channel messages that could not be sent: channel closed, message too long.
    pub data_refused: u64,
    /// Counters of dropped data messages and throttled senders.
    pub data: DataCounts,
    /// Number of client connections that moved to a new home, but whose packets this engine still
    /// forwards.
    pub paths_proxied: usize,
    /// Number of other nodes' connections whose clients have reached this engine as their standby.
    pub standby_paths: usize,
    /// Number of events dropped because the event queue was full.
    pub events_dropped: u64,
    /// Number of outgoing datagrams dropped because they did not fit into the transmit queue.
    pub transmits_dropped: u64,
    /// Datagrams refused before they reached the router.
    pub discards: DiscardCounts,
    /// The router's statistics: tracks, subscriptions, relays, links and discarded packets.
    pub router: Stats,
}

/// The sans-IO media engine of one shard. The module documentation describes how to drive it.
pub struct Engine {
    pub(crate) config: EngineConfig,
    pub(crate) started: Instant,
    pub(crate) rng: ChaCha12Rng,
    pub(crate) peers: IdMap<PeerId, Box<Peer>>,
    /// Peers by local ICE username fragment.
    pub(crate) ufrags: IdMap<String, PeerId>,
    pub(crate) addresses: Addresses,
    schedule: Schedule,
    offers: OfferQueue,
    tracks: Tracks,
    pub(crate) router: Router,
    recorders: Recorders,
    pub(crate) transmits: TransmitQueue,
    batch: Batch,
    /// Whether the current round of polls has run the timers.
    has_run_timers: bool,
    events: VecDeque<Event>,
    pub(crate) proxies: ProxyTable,
    standbys: StandbyTable,
    pub(crate) discards: DiscardCounts,
    candidates: u64,
    data_refused: u64,
    /// The last bytes of the peer connections that have closed since the last sample.
    closed_transferred: Vec<(PeerId, crate::stats::Transferred)>,
    /// Rate limiter for answers to binding requests without credentials.
    stun_answers: RateLimiter,
    /// Accumulated data channel counters of closed peers.
    data: DataCounts,
    events_dropped: u64,
}

impl Engine {
    /// Creates an engine without peers.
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
                relay_secrets: config.relay_secrets.clone(),
                counters_from: config.counters_from,
                seed,
                has_congestion_control: config.has_congestion_control,
                audio_repair_wait: config.audio_repair_wait,
                has_audio_copies: config.has_audio_copies,
                cache_bytes_max: config.cache_bytes_max,
            },
        );
        Self {
            peers: IdMap::default(),
            ufrags: IdMap::default(),
            addresses: Addresses::new(rng.next_u64()),
            schedule: Schedule::default(),
            offers: OfferQueue::default(),
            tracks: Tracks::default(),
            router,
            recorders: Recorders::default(),
            transmits: TransmitQueue::new(config.transmits_max),
            batch: Batch::None,
            has_run_timers: false,
            events: VecDeque::new(),
            proxies: ProxyTable::default(),
            standbys: StandbyTable::default(),
            discards: DiscardCounts::default(),
            candidates: 0,
            data_refused: 0,
            closed_transferred: Vec::new(),
            stun_answers: RateLimiter::new(Duration::from_secs(1)),
            data: DataCounts::default(),
            events_dropped: 0,
            started: now,
            rng,
            config,
        }
    }

    /// Handles a received datagram. Media is decrypted in place and queued for [`Self::poll_output`].
    pub fn handle_datagram(&mut self, now: Instant, from: impl Into<Path>, bytes: &mut [u8]) {
        let from = from.into();
        let outcome = match classify(bytes) {
            Class::Relay if matches!(from.kind, PathKind::Udp(_)) => {
                let mut wire =
                    PeerWire::new(&mut self.peers, &mut self.recorders, &mut self.transmits);
                // Ignore the error, because the router has already counted the discarded packet.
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

    /// Handles a datagram that has waited in a socket buffer since `arrived`. It is usually an RTCP
    /// receiver report.
    ///
    /// Returns true if a client sent something urgent: a NACK, a PLI, a FIR or a non-RTCP packet.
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

    /// Handles a client's datagram. Leaves `bytes` unchanged if the client is unknown.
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

    /// Returns the peer connection that uses a client address. Safe to call even after the engine
    /// has panicked.
    #[must_use]
    pub fn peer_at(&self, address: Path) -> Option<PeerId> {
        self.addresses.get(address)
    }

    /// Whether a peer has this ICE user name fragment.
    #[must_use]
    pub fn has_ufrag(&self, ufrag: &str) -> bool {
        self.ufrags.contains_key(ufrag)
    }

    /// Returns the network path that ICE selected for each established peer connection.
    pub fn paths(&self) -> impl Iterator<Item = (PeerId, Path)> {
        let connected = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.transport.is_connected());
        connected.filter_map(|(id, peer)| Some((*id, peer.transport.destination()?)))
    }

    /// Like [`Self::path`], but only for a connected peer connection.
    #[must_use]
    pub fn connected_path(&self, peer: PeerId) -> Option<Path> {
        let transport = &self.peers.get(&peer)?.transport;
        transport.is_connected().then(|| transport.destination())?
    }

    /// Returns the network path that ICE selected for one peer connection.
    #[must_use]
    pub fn path(&self, peer: PeerId) -> Option<Path> {
        self.peers.get(&peer)?.transport.destination()
    }

    /// Returns the number of tracked messages that a peer has acknowledged.
    #[must_use]
    pub fn acknowledged(&self, peer: PeerId) -> u64 {
        let peer = self.peers.get(&peer);
        peer.map_or(0, |peer| peer.transport.progress().delivered)
    }

    /// Returns the cost of a peer's RTP and DTLS datagrams since the last call, in RTP packets.
    pub fn take_received(&mut self, peer: PeerId) -> u32 {
        let peer = self.peers.get_mut(&peer);
        peer.map_or(0, |peer| std::mem::take(&mut peer.received))
    }

    /// Sets whether a peer's RTP is discarded before decryption. Its connection and data channels continue.
    pub fn set_paused(&mut self, peer: PeerId, is_paused: bool) {
        if let Some(peer) = self.peers.get_mut(&peer) {
            peer.is_paused = is_paused;
        }
    }

    /// See [`Router::set_lowest_layers`].
    pub const fn set_lowest_layers(&mut self, is_on: bool) {
        self.router.set_lowest_layers(is_on);
    }

    /// See [`Router::probes`].
    pub fn probes(&self) -> impl Iterator<Item = (NodeId, u64, u64)> {
        self.router.probes()
    }

    /// See [`Router::take_samples`].
    pub fn take_samples(&mut self, now: Instant) -> Vec<(Hop, HopSample)> {
        self.router.take_samples(now)
    }

    /// Returns the bytes since the last call: of the closed peer connections, and `with_open` of all.
    pub fn take_transferred(
        &mut self,
        with_open: bool,
    ) -> Vec<(PeerId, crate::stats::Transferred)> {
        let mut all = std::mem::take(&mut self.closed_transferred);
        let open = self.peers.iter_mut().take_while(|_| with_open);
        all.extend(open.map(|(id, peer)| (*id, std::mem::take(&mut peer.transferred))));
        all.retain(|(_, bytes)| *bytes != Default::default());
        all
    }

    /// See [`Router::take_last_samples`].
    pub fn take_last_samples(&mut self, now: Instant, peer: PeerId) -> Vec<(Hop, HopSample)> {
        self.router.take_last_samples(now, peer)
    }

    /// Reports that the TCP send queue of `path` dropped video, because the client reads too
    /// slowly. Video to that client pauses, then resumes at key frames of lower layers.
    pub fn handle_congestion(&mut self, now: Instant, path: Path) {
        match self.addresses.get(path) {
            Some(id)
                if self
                    .peers
                    .get(&id)
                    .is_some_and(|peer| peer.is_connected_at(path)) =>
            {
                self.router.peer_stalled(now, id)
            }
            Some(_) => {}
            None => _ = self.forward_to_home(now, path, Direction::Congested, &[]),
        }
    }

    /// Executes a command.
    pub fn handle_command(&mut self, now: Instant, command: Command) {
        self.execute(now, command);
    }

    /// Runs expired timers. [`Self::poll_output`] does so too.
    pub fn handle_timeout(&mut self, now: Instant) {
        // Bound the loop, so that the caller gets to send output even if a peer's timer expires
        // again immediately.
        for _ in 0..self.schedule.len() {
            let Some(id) = self.schedule.pop_due(now) else {
                break;
            };
            let Some(peer) = self.peers.get_mut(&id) else {
                continue;
            };
            // Skip the timer entry if the peer has been rescheduled since it was added.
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
        while let Some(id) = self.offers.pop_due(now) {
            if let Some(peer) = self.peers.get_mut(&id) {
                peer.negotiation.release(now);
                self.advance(now, id);
            }
        }
        self.standbys
            .handle_timeout(now, &mut self.rng, &mut self.transmits);
        self.drop_stale_entries();
        if self.router.deadline().is_some_and(|at| at <= now) {
            let mut wire = PeerWire::new(&mut self.peers, &mut self.recorders, &mut self.transmits);
            self.router.handle_timeout(now, &mut wire);
        }
    }

    /// Drops superseded entries from the timer heap, because they would cause spurious wakeups.
    fn drop_stale_entries(&mut self) {
        self.schedule.drop_first_while(|at, id| {
            self.peers
                .get(&id)
                .is_none_or(|peer| !peer.is_scheduled(at))
        });
    }

    /// Returns when [`Self::handle_timeout`] is due, or `None` if no timer is set.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        [
            self.standbys.deadline(),
            self.offers.deadline(),
            self.schedule.next(),
            self.router.deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Returns the next event. Call it until it returns `None`.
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
                Event::CodecReceived { peer, mid, codec } => {
                    if let Some(known) = self.peers.get_mut(&peer) {
                        known.negotiation.learn_codec(&mid, codec);
                        self.sync(self.router.last_run(), peer);
                    }
                }
                event => return Some(event),
            }
        }
    }

    /// Returns the engine's statistics. This allocates, so avoid it on the hot path.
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
            standby_paths: self.standbys.reachable_count(),
            events_dropped: self.events_dropped,
            transmits_dropped: self.transmits.dropped(),
            discards: self.discards.clone(),
            router: self.router.stats(now),
        }
    }

    fn handle_rtp(&mut self, now: Instant, from: Path, bytes: &mut [u8]) -> Result<(), Discard> {
        let id = self.addresses.get(from).ok_or(Discard::UnknownPeer)?;
        let peer = self.peers.get_mut(&id).ok_or(Discard::UnknownPeer)?;
        let is_sampled = peer.received.is_multiple_of(PAUSED_SAMPLING);
        peer.received = peer.received.saturating_add(1);
        let is_paused = peer.is_paused;
        if is_paused && !is_sampled {
            return Err(Discard::Paused);
        }
        let cost = rate::cost(1, self.config.packets_per_second);
        if peer.media.try_take(now, cost).is_err() {
            return Err(Discard::LimitReached);
        }
        let receiver = peer.transport.receiver().ok_or(Discard::NotConnected)?;
        let len = receiver.unprotect_rtp(bytes)?;
        let is_roc_changed = receiver.take_roc_changed();
        peer.transferred.received += len as u64;
        if is_roc_changed {
            self.checkpoint_soon(now, id);
        }
        if is_paused {
            return Err(Discard::Paused);
        }
        let mut wire = PeerWire::new(&mut self.peers, &mut self.recorders, &mut self.transmits);
        let _ = self
            .router
            .handle_rtp(now, id, &mut bytes[..len], &mut wire);
        Ok(())
    }

    /// Decrypts an SRTCP packet in place and passes it to the router. Returns the plaintext length.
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
        let mut wire = PeerWire::new(&mut self.peers, &mut self.recorders, &mut self.transmits);
        let _ = self
            .router
            .handle_rtcp(now, arrived, id, &bytes[..len], &mut wire);
        Ok(len)
    }

    fn handle_stun(&mut self, now: Instant, from: Path, bytes: &[u8]) -> Result<(), Discard> {
        let id = match request_ufrag(bytes) {
            Some(ufrag) => match self.ufrags.get(ufrag) {
                Some(id) => *id,
                None => {
                    return self
                        .standbys
                        .handle_check(now, from, bytes, &mut self.transmits);
                }
            },
            None if is_success_response(bytes) => match self.addresses.get(from) {
                Some(id) => id,
                None => return self.standbys.handle_response(now, bytes),
            },
            None => return self.answer_as_stun_server(now, from, bytes),
        };
        // Refuse the STUN request if another established connection uses its source address,
        // because the address may be spoofed.
        if let Some(owner) = self.addresses.get(from)
            && owner != id
            && self
                .peers
                .get(&owner)
                .is_some_and(|owner| owner.is_connected_at(from))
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

    /// Tells a client its public address. Clients that need an ICE server get the node as one.
    fn answer_as_stun_server(
        &mut self,
        now: Instant,
        from: Path,
        bytes: &[u8],
    ) -> Result<(), Discard> {
        if self.stun_answers.blocked_until(now).is_some() {
            return Err(Discard::StunRefused);
        }
        let response = answer_plain_request(bytes, from.remote())?;
        self.stun_answers.take(now, STUN_ANSWER_INTERVAL);
        self.transmits.push(from, &response);
        Ok(())
    }

    fn handle_dtls(&mut self, now: Instant, from: Path, bytes: &[u8]) -> Result<(), Discard> {
        let id = self.addresses.get(from).ok_or(Discard::UnknownPeer)?;
        let peer = self.peers.get_mut(&id).ok_or(Discard::UnknownPeer)?;
        peer.received = peer.received.saturating_add(DTLS_COST);
        if peer.suspended {
            return Err(Discard::NotConnected);
        }
        let outcome = peer.transport.handle_dtls(now, from, bytes);
        self.advance(now, id);
        outcome
    }

    /// Drives a peer after input: drains its events and datagrams, negotiates, and updates its
    /// deadline.
    pub(crate) fn advance(&mut self, now: Instant, id: PeerId) {
        self.drain_transport_events(now, id);
        self.negotiate(now, id);
        self.checkpoint_if_due(now, id);
        self.release_proxy(id);
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        // If the transmit queue fills up, the remaining datagrams stay in the transport, and the
        // peer is scheduled to run again immediately.
        let mut is_backed_up = self.transmits.is_nearly_full() && !peer.suspended;
        while !is_backed_up
            && !peer.suspended
            && let Some((to, bytes)) = peer.transport.poll_transmit()
        {
            match peer.withheld {
                Some(Withheld::AllPackets) => {}
                Some(Withheld::CheckResponses) if classify(&bytes) == Class::Stun => {}
                _ => _ = self.transmits.push(to, &bytes),
            }
            is_backed_up = self.transmits.is_nearly_full();
        }
        let deadline = [
            is_backed_up.then_some(now),
            peer.transport
                .deadline_with(|due| postpone(self.started, now, due)),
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

    fn drain_transport_events(&mut self, now: Instant, id: PeerId) {
        let peer = self.peers.get_mut(&id).filter(|peer| !peer.suspended);
        if let Some(event) = peer.and_then(|peer| peer.transport.poll_path_event()) {
            self.push_event(Event::Path { peer: id, event });
        }
        while let Some(event) = self
            .peers
            .get_mut(&id)
            .and_then(|peer| peer.transport.poll_event())
        {
            match event {
                TransportEvent::FalseStart => self.router.peer_connected(now, id),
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
                TransportEvent::DataOverrun => self.push_event(Event::DataOverrun { peer: id }),
                TransportEvent::ChannelOpen(channel) => {
                    // Schedule a takeover checkpoint, because opening a data channel changed the
                    // SCTP association's state.
                    self.checkpoint_soon(now, id);
                    self.push_event(Event::ChannelOpen { peer: id, channel });
                }
                TransportEvent::Data {
                    channel,
                    payload,
                    unreplicated,
                    share,
                } => {
                    if let Some(peer) = self.peers.get_mut(&id) {
                        peer.transferred.received += payload.len() as u64;
                    }
                    self.push_event(Event::Data {
                        peer: id,
                        channel,
                        payload,
                        unreplicated,
                        share,
                    });
                }
                TransportEvent::Log(update) => self.push_event(Event::Log { peer: id, update }),
                TransportEvent::Sent(sent) => self.push_event(Event::Sent { peer: id, sent }),
                TransportEvent::UfragRetired(ufrag) => {
                    self.ufrags.remove(&ufrag);
                }
            }
        }
    }

    fn negotiate(&mut self, now: Instant, id: PeerId) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        let tracks = peer.negotiation.large_change(now);
        let admission = tracks.map(|tracks| self.offers.admit(now, id, tracks));
        if admission == Some(Admission::Wait) {
            peer.negotiation.defer(now);
        }
        self.negotiate_due(now, id);
        if admission == Some(Admission::NegotiateAndEcho) {
            self.push_event(Event::Echo { peer: id });
        }
    }

    fn negotiate_due(&mut self, now: Instant, id: PeerId) {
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
                    // The standby must have the offer before the client does.
                    self.checkpoint(now, id);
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

    /// Propagates a peer connection's negotiated SDP media sections to the router and the
    /// signalling session.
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
