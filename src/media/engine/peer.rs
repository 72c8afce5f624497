//! The engine's state for one peer connection: transport, negotiation, addresses and timers.

use std::time::Instant;

use flotilla_model::media::Withheld;
use flotilla_model::rate::RateLimiter;
use rand::Rng;

use super::EngineConfig;
use super::addresses::Addresses;
use super::takeover::standby::StandbyState;
use crate::command::{PeerId, PeerRole, Quirks, Restore};
use crate::forward::Router;
use crate::path::Path;
use crate::peer::ice::{Candidate, CheckMode};
use crate::peer::negotiation::{self, Local, LocalDescription, Negotiation, Offer};
use crate::peer::sctp::ChannelPlan;
use crate::peer::sdp::Parsed;
use crate::peer::snapshot::{
    Descriptions, PathSnapshot, SRTCP_INDEX_SKIP, SentStream, TransportSnapshot,
};
use crate::peer::transport::{
    Progress, RemoteError, RemoteParameters, Skip, Transport, TransportConfig,
};

/// Maximum number of source addresses per peer. It covers several interfaces, both address families
/// and a network change.
const ADDRESSES_MAX: usize = 16;
/// SCTP's port inside DTLS, by convention.
const SCTP_PORT: u16 = 5000;
/// How far a new home advances the DTLS record sequence number and the SRTCP index. Clients reject
/// reused numbers as replays. The jump exceeds what the previous home can send before it detects
/// the takeover.
const SKIP: Skip = Skip {
    records: 1 << 24,
    rtcp: SRTCP_INDEX_SKIP,
};

/// Parameters for creating a peer.
pub(crate) struct PeerParams {
    pub(crate) role: PeerRole,
    pub(crate) negotiated_channels: bool,
    pub(crate) quirks: Quirks,
    pub(crate) restore: Option<Box<Restore>>,
}

/// The last SDP offer and answer, stored for connection snapshots.
#[derive(Default)]
pub(crate) struct SdpState {
    /// The server's SDP offer that the client has not answered yet.
    offered: Option<String>,
    agreed: Option<Descriptions>,
    is_new: bool,
}

impl SdpState {
    pub(crate) fn offered(&mut self, offer: &str) {
        self.offered = Some(offer.to_owned());
        self.is_new = true;
    }

    /// Stores the client's SDP answer together with the pending offer.
    pub(crate) fn answered(&mut self, answer: String) {
        if let Some(offer) = self.offered.take() {
            self.agree(offer, answer);
        }
    }

    pub(crate) fn agree(&mut self, offer: String, answer: String) {
        self.agreed = Some(Descriptions { offer, answer });
        self.is_new = true;
    }

    /// Returns the newest offer and the newest answer. A new home's offer must extend even an unanswered one.
    pub(crate) fn newest(&self) -> Option<Descriptions> {
        let agreed = self.agreed.as_ref()?;
        Some(Descriptions {
            offer: self.offered.as_ref().unwrap_or(&agreed.offer).clone(),
            answer: agreed.answer.clone(),
        })
    }

    /// Puts the descriptions into the next checkpoint again.
    pub(crate) const fn repeat(&mut self) {
        self.is_new = true;
    }

    pub(crate) const fn is_new(&self) -> bool {
        self.is_new
    }

    /// Returns the SDP offer and answer if they changed since the last call.
    pub(crate) fn take_new(&mut self) -> Option<Descriptions> {
        let is_new = std::mem::take(&mut self.is_new);
        if is_new { self.newest() } else { None }
    }
}

/// Timing state for a peer connection's takeover checkpoints.
#[derive(Default)]
pub(crate) struct Checkpoint {
    /// The time of the last takeover checkpoint, and the connection's traffic counters at that
    /// time.
    pub(crate) made: Option<(Instant, Progress)>,
    /// The traffic counters at the last checkpoint that was not routine.
    pub(crate) sent: Option<Progress>,
    pub(crate) due: Option<Instant>,
    /// Whether to emit the next takeover checkpoint even if the connection has had no traffic.
    pub(crate) is_urgent: bool,
    /// The bandwidth estimate in the last checkpoint.
    pub(crate) bandwidth: Option<crate::peer::snapshot::BandwidthSnapshot>,
}

pub(crate) struct Peer {
    pub(crate) role: PeerRole,
    pub(crate) transport: Transport,
    /// SDP negotiation state, boxed to keep `Peer` small.
    pub(crate) negotiation: Box<Negotiation>,
    /// The client's source addresses that are registered in the engine's address table, oldest
    /// first.
    addresses: Vec<Path>,
    /// Whether the connection was taken over from another node.
    pub(crate) is_restored: bool,
    pub(crate) withheld: Option<Withheld>,
    /// The bytes since the last sample.
    pub(crate) transferred: crate::stats::Transferred,
    /// Whether sending is suspended because another node may have taken over the client.
    pub(crate) suspended: bool,
    /// Whether the client's RTP is discarded, because the shard is overloaded.
    pub(crate) is_paused: bool,
    /// See [`super::Engine::take_received`].
    pub(crate) received: u32,
    /// Bitmask of the payload types that carry video to this peer.
    pub(crate) video_types: u128,

    pub(crate) described: SdpState,
    pub(crate) checkpoint: Checkpoint,
    /// Set if the client takes a standby candidate.
    pub(crate) standby: Option<Box<StandbyState>>,
    /// Rate limiter for the client's RTP packets.
    pub(crate) media: RateLimiter,
    /// Rate limiter for the client's RTCP feedback. Each NACKed packet, report and request counts
    /// towards the limit.
    pub(crate) feedback: RateLimiter,
    /// The earliest deadline of the transport and the negotiation.
    pub(crate) deadline: Option<Instant>,
    /// Deadline of this peer's valid entry in the timer heap. Entries with other deadlines are
    /// stale.
    scheduled: Option<Instant>,
}

impl Peer {
    /// Creates a peer connection. After a takeover, a subscriber-only connection needs its previous
    /// SDP offer and answer. Fails if they cannot be restored.
    pub(crate) fn new(
        now: Instant,
        config: &EngineConfig,
        params: PeerParams,
        rng: &mut impl Rng,
    ) -> Result<Self, &'static str> {
        let role = params.role;
        let transport = transport_config(config, role, params.negotiated_channels, params.quirks);
        let is_restored = params.restore.is_some();

        let (mut transport, mut negotiation) = match params.restore {
            None => {
                let negotiation = Negotiation::new(now, role, config.limits, rng);
                (Transport::new(&transport, rng), negotiation)
            }
            Some(restore) => {
                let transport = restore_transport(now, config, transport, role, &restore, rng);
                let negotiation = restore_negotiation(now, config, role, *restore, rng)?;
                (transport, negotiation)
            }
        };
        negotiation.set_quirks(params.quirks);
        if params.quirks.has_no_signalling {
            transport.expect_http_client();
        }
        Ok(Self {
            role,
            transport,
            negotiation: Box::new(negotiation),
            addresses: Vec::new(),
            is_restored,
            withheld: None,
            transferred: Default::default(),
            suspended: false,
            is_paused: false,
            received: 0,
            video_types: 0,

            described: SdpState::default(),
            checkpoint: Checkpoint::default(),
            standby: None,
            media: RateLimiter::default(),
            feedback: RateLimiter::default(),
            deadline: None,
            scheduled: None,
        })
    }

    /// Restores a peer connection with its existing ICE candidate pair and SSRCs, without
    /// signalling.
    ///
    /// # Errors
    /// The reason why the SDP or the transport cannot be restored.
    pub(crate) fn restore(
        now: Instant,
        config: &EngineConfig,
        (role, negotiated_channels, quirks): (PeerRole, bool, Quirks),
        (snapshot, path): (&TransportSnapshot, &PathSnapshot),
        mut descriptions: (Parsed, Parsed),
        rng: &mut impl Rng,
    ) -> Result<Self, String> {
        let transport = transport_config(config, role, negotiated_channels, quirks);
        let offer = descriptions.0.take_text();
        let answer = descriptions.1.take_text();
        let negotiation = Negotiation::restore_with_ssrcs(
            now,
            role,
            config.limits,
            descriptions,
            (snapshot.sent(), &path.streams),
            rng,
        );
        let negotiation = negotiation.map_err(|refusal| refusal.to_string())?;

        let mut transport = Transport::restore(now, &transport, (snapshot, path), SKIP, rng)
            .map_err(|reason| reason.name().to_owned())?;
        if quirks.has_no_signalling {
            transport.expect_http_client();
        }
        let mut described = SdpState::default();
        described.agree(offer, answer);
        Ok(Self {
            role,
            transport,
            negotiation: Box::new(negotiation),
            addresses: Vec::new(),
            is_restored: true,
            withheld: None,
            transferred: Default::default(),
            suspended: false,
            is_paused: false,
            received: 0,
            video_types: 0,

            described,
            checkpoint: Checkpoint::default(),
            standby: None,
            media: RateLimiter::default(),
            feedback: RateLimiter::default(),
            deadline: None,
            scheduled: None,
        })
    }

    /// Answers an SDP offer. Updates the transport first, because the answer contains the
    /// transport's ICE credentials.
    pub(crate) fn answer(
        &mut self,
        now: Instant,
        offer: Offer,
        config: &EngineConfig,
        rng: &mut impl Rng,
    ) -> Result<LocalDescription, RemoteError> {
        let remote = RemoteParameters {
            ufrag: offer.remote().ufrag.clone(),
            pwd: offer.remote().pwd.clone(),
            fingerprint: offer.remote().fingerprint,
            setup: offer.remote().setup,
        };
        self.transport.set_remote(now, &remote)?;
        if self.negotiation.remote().is_none()
            && let Some(theirs) = offer.sctp_init()
            && let Some(ours) = self.transport.accept_sctp_init(&theirs)
        {
            self.negotiation.set_sctp_init(&ours);
        }
        let candidates = self.candidates(config);
        let local = local(&self.transport, config, &candidates);
        Ok(self.negotiation.answer(now, offer, &local, rng))
    }

    pub(crate) fn write_offer(
        &mut self,
        now: Instant,
        config: &EngineConfig,
        rng: &mut impl Rng,
    ) -> (u32, LocalDescription) {
        let candidates = self.candidates(config);
        let local = local(&self.transport, config, &candidates);
        self.negotiation.write_offer(now, &local, rng)
    }

    /// Applies the ICE and DTLS parameters of the client's answer to the transport.
    pub(crate) fn apply_remote(&mut self, now: Instant) -> Result<(), RemoteError> {
        let Some(remote) = self.negotiation.remote() else {
            return Ok(());
        };
        let remote = RemoteParameters {
            ufrag: remote.ufrag.clone(),
            pwd: remote.pwd.clone(),
            fingerprint: remote.fingerprint,
            setup: remote.setup,
        };
        self.transport.set_remote(now, &remote)
    }

    /// Returns true if the connection is established and ICE selected `address`.
    pub(crate) fn is_connected_at(&self, address: Path) -> bool {
        self.transport.is_connected() && self.transport.destination() == Some(address)
    }

    /// Returns a snapshot of the ICE credentials, selected candidate pair and outbound RTP streams.
    /// Returns `None` if no pair is selected.
    pub(crate) fn path_snapshot(
        &self,
        now: Instant,
        id: PeerId,
        router: &Router,
    ) -> Option<PathSnapshot> {
        let mut path = self.ice_snapshot()?;
        path.streams = self.sent_streams(now, id, router);
        path.ceiling = self.ceiling();
        Some(path)
    }

    /// Like [`Self::path_snapshot`], without the streams.
    pub(crate) fn ice_snapshot(&self) -> Option<PathSnapshot> {
        let client_pwd = self.negotiation.remote().map(|remote| remote.pwd.clone());
        Some(PathSnapshot {
            client_pwd,
            ..self.transport.path_snapshot()?
        })
    }

    /// Returns the outbound RTP state (SSRC, packet index, timestamp) of each stream sent to the
    /// client.
    pub(crate) fn sent_streams(
        &self,
        now: Instant,
        id: PeerId,
        router: &Router,
    ) -> Vec<SentStream> {
        self.with_indices(router.sent(now, id))
    }

    /// Completes the router's `streams` with their SRTP indices.
    pub(crate) fn with_indices(&self, mut streams: Vec<SentStream>) -> Vec<SentStream> {
        for stream in &mut streams {
            self.transport.note_sent(stream);
        }
        streams
    }

    /// Returns the source addresses of valid connectivity checks, oldest first.
    pub(crate) fn addresses(&self) -> &[Path] {
        &self.addresses
    }

    /// Records the source address of a valid connectivity check.
    pub(crate) fn add_address(&mut self, id: PeerId, address: Path, addresses: &mut Addresses) {
        if addresses.get(address) == Some(id) {
            return;
        }
        addresses.insert(address, id);
        self.addresses.retain(|known| *known != address);
        if self.addresses.len() >= ADDRESSES_MAX {
            let destination = self.transport.destination();
            let oldest = self
                .addresses
                .iter()
                .position(|known| Some(*known) != destination);
            if let Some(oldest) = oldest {
                addresses.remove(self.addresses.remove(oldest), id);
            }
        }
        self.addresses.push(address);
    }

    /// Removes this connection's source addresses from the engine's address table.
    pub(crate) fn clear_addresses(&mut self, id: PeerId, addresses: &mut Addresses) {
        for address in self.addresses.drain(..) {
            addresses.remove(address, id);
        }
    }

    /// Requests a wakeup at `at`. Returns true if the caller must add an entry to the timer heap.
    pub(crate) fn set_scheduled(&mut self, at: Instant) -> bool {
        let is_earlier = self.scheduled.is_none_or(|scheduled| at < scheduled);
        if is_earlier {
            self.scheduled = Some(at);
        }
        is_earlier
    }

    /// Returns true if this connection's current entry in the timer heap has the deadline `at`.
    pub(crate) fn is_scheduled(&self, at: Instant) -> bool {
        self.scheduled == Some(at)
    }

    /// Returns true if this connection's wakeup is due, and clears the wakeup time. False means
    /// that the caller popped a stale timer entry.
    pub(crate) fn take_scheduled(&mut self, now: Instant) -> bool {
        self.scheduled.take_if(|at| *at <= now).is_some()
    }
}

fn transport_config(
    config: &EngineConfig,
    role: PeerRole,
    negotiated_channels: bool,
    quirks: Quirks,
) -> TransportConfig {
    TransportConfig {
        shard: config.shard,
        certificate: config.certificate.clone(),
        rsa_bits_min: config.rsa_bits_min,
        timeouts: config.timeouts,
        ice_checks: if quirks.needs_ice_checks {
            Some(CheckMode::Full)
        } else {
            quirks.standby_candidate.and(Some(CheckMode::Nomination))
        },
        takes_client_role: quirks.accepts_false_start,
        channels: match role {
            PeerRole::Subscriber if quirks.publisher_is_primary => ChannelPlan::Client,
            PeerRole::Subscriber => ChannelPlan::Server,
            PeerRole::Single if negotiated_channels => ChannelPlan::Negotiated,
            PeerRole::Single | PeerRole::Publisher => ChannelPlan::Client,
        },
        data: config.data.clone(),
    }
}

/// Restores a connection's media sections from its previous offer and answer.
fn restore_negotiation(
    now: Instant,
    config: &EngineConfig,
    role: PeerRole,
    restore: Restore,
    rng: &mut impl Rng,
) -> Result<Negotiation, &'static str> {
    let used = restore.transport.as_ref().map_or(&[][..], |t| t.sent());
    let mut continued = |descriptions| {
        Negotiation::restore(now, role, config.limits, descriptions, used, &mut *rng)
    };
    continued(restore.descriptions).or_else(|refusal| {
        tracing::warn!(%refusal, "a resuming client sent an unusable previous SDP; its tracks are negotiated anew");
        match role {
            // Continue without the previous SDP, because the client's next offer lists all media
            // sections. Only their mapping to tracks is lost.
            PeerRole::Single | PeerRole::Publisher => continued(None).ok(),
            // Fail, because the server cannot build a valid offer without the client's existing SDP
            // media sections.
            PeerRole::Subscriber => None,
        }
        .ok_or("cannot restore the client's previous SDP")
    })
}

/// Restores a transport from its keys, or prepares a new handshake if they are unavailable.
fn restore_transport(
    now: Instant,
    config: &EngineConfig,
    mut transport: TransportConfig,
    role: PeerRole,
    restore: &Restore,
    rng: &mut impl Rng,
) -> Transport {
    let imported = restore.transport.as_ref().and_then(|snapshot| {
        Transport::import(&transport, snapshot, SKIP, rng)
            .inspect_err(|reason| tracing::warn!(?reason, "cannot use the DTLS keys from a client's previous node; the client needs a new handshake"))
            .ok()
    });
    let mut continued = imported.unwrap_or_else(|| {
        let seen = restore
            .descriptions
            .as_ref()
            .and_then(|(offer, answer)| negotiation::server_fingerprint(role, offer, answer));
        // Present a different certificate than the client last saw, because only a changed
        // certificate triggers a new DTLS handshake.
        if seen != Some(config.fresh_certificate.fingerprint()) {
            transport.certificate = config.fresh_certificate.clone();
        }
        Transport::new(&transport, rng)
    });
    continued.restore_log(now, &restore.logs, &restore.sent);
    continued.restore_channels(&restore.channels, restore.sequence);
    continued
}

fn local<'a>(
    transport: &'a Transport,
    config: &EngineConfig,
    candidates: &'a [Candidate],
) -> Local<'a> {
    let credentials = transport.local_credentials();
    Local {
        ufrag: &credentials.ufrag,
        pwd: &credentials.pwd,
        fingerprint: transport.local_fingerprint(),
        setup: transport.setup(),
        candidates,
        sctp_port: SCTP_PORT,
        message_bytes_max: config.data.message_bytes_max as u64,
    }
}
