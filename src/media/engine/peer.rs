//! One peer connection as the engine holds it: its transport, its negotiation, and where it stands
//! in the engine's tables.

use std::time::Instant;

use flotilla_model::rate::RateLimiter;
use rand::Rng;

use super::EngineConfig;
use super::addresses::Addresses;
use crate::command::{PeerId, PeerRole, Quirks, Restore};
use crate::forward::Router;
use crate::path::Path;
use crate::peer::negotiation::{self, Local, LocalDescription, Negotiation, Offer};
use crate::peer::sctp::ChannelPlan;
use crate::peer::sdp::Parsed;
use crate::peer::transport::{
    Progress, RemoteError, RemoteParameters, Skip, Transport, TransportConfig,
};
use crate::takeover::snapshot::{
    Descriptions, PathSnapshot, RTCP_JUMP, SentStream, TransportSnapshot,
};

/// Source addresses remembered per peer: interfaces times address families, and those before a
/// network change.
const ADDRESSES_MAX: usize = 16;
/// SCTP's port inside DTLS, by convention.
const SCTP_PORT: u16 = 5000;
/// How far a session that comes from another node continues beyond its checkpoint: more than the old
/// home can send while it has not noticed. Clients refuse record numbers that they have seen. SRTCP
/// has new SSRCs besides.
const SKIP: Skip = Skip {
    records: 1 << 24,
    rtcp: RTCP_JUMP,
};

/// What a peer is made from.
pub(crate) struct Plan {
    pub(crate) role: PeerRole,
    pub(crate) negotiated_channels: bool,
    pub(crate) quirks: Quirks,
    pub(crate) restore: Option<Box<Restore>>,
}

/// The last offer and answer, for another node that may go on.
#[derive(Default)]
pub(crate) struct Described {
    /// The engine's offer that waits for its answer.
    offered: Option<String>,
    agreed: Option<Descriptions>,
    is_new: bool,
}

impl Described {
    pub(crate) fn offered(&mut self, offer: &str) {
        self.offered = Some(offer.to_owned());
    }

    /// The client answered what was offered.
    pub(crate) fn answered(&mut self, answer: String) {
        if let Some(offer) = self.offered.take() {
            self.agree(offer, answer);
        }
    }

    pub(crate) fn agree(&mut self, offer: String, answer: String) {
        self.agreed = Some(Descriptions { offer, answer });
        self.is_new = true;
    }

    pub(crate) fn agreed(&self) -> Option<&Descriptions> {
        self.agreed.as_ref()
    }

    /// What was agreed on since this was asked last.
    pub(crate) fn take_new(&mut self) -> Option<Descriptions> {
        let is_new = std::mem::take(&mut self.is_new);
        self.agreed.clone().filter(|_| is_new)
    }
}

/// When a peer's state is reported.
#[derive(Default)]
pub(crate) struct Checkpoint {
    /// The last one, and how far the traffic was.
    pub(crate) made: Option<(Instant, Progress)>,
    pub(crate) due: Option<Instant>,
    /// Due because of something that the progress may not show.
    pub(crate) is_urgent: bool,
}

pub(crate) struct Peer {
    pub(crate) role: PeerRole,
    pub(crate) transport: Transport,
    /// Boxed, as the large parts of the transport are.
    pub(crate) negotiation: Box<Negotiation>,
    /// Entries in the address table, oldest first.
    addresses: Vec<Path>,
    /// Continues a connection from another node.
    pub(crate) is_restored: bool,
    /// Continues one whose client does not know.
    pub(crate) is_awaiting_resume: bool,
    /// Another node may serve its client.
    pub(crate) quiet: bool,
    /// A bit for each payload type that carries video to it.
    pub(crate) video_types: u128,
    opens_channels: bool,
    pub(crate) described: Described,
    pub(crate) checkpoint: Checkpoint,
    /// Media packets of the client.
    pub(crate) media: RateLimiter,
    /// What its feedback asks for.
    pub(crate) feedback: RateLimiter,
    /// When its transport or its negotiation is due.
    pub(crate) deadline: Option<Instant>,
    /// The schedule's entry that counts.
    scheduled: Option<Instant>,
}

impl Peer {
    /// # Errors
    /// Why a connection cannot be continued.
    pub(crate) fn new(
        now: Instant,
        config: &EngineConfig,
        plan: Plan,
        rng: &mut impl Rng,
    ) -> Result<Self, &'static str> {
        let role = plan.role;
        let transport = transport_config(config, role, plan.negotiated_channels);
        let is_restored = plan.restore.is_some();
        let opens_channels = transport.channels != ChannelPlan::Client;
        let (transport, mut negotiation) = match plan.restore {
            None => {
                let negotiation = Negotiation::new(now, role, config.limits, rng);
                (Transport::new(&transport, rng), negotiation)
            }
            Some(restore) => {
                let transport = continue_transport(now, config, transport, role, &restore, rng);
                let negotiation = continue_negotiation(now, config, role, *restore, rng)?;
                (transport, negotiation)
            }
        };
        negotiation.set_quirks(plan.quirks);
        Ok(Self {
            role,
            transport,
            negotiation: Box::new(negotiation),
            addresses: Vec::new(),
            is_restored,
            is_awaiting_resume: false,
            quiet: false,
            video_types: 0,
            opens_channels,
            described: Described::default(),
            checkpoint: Checkpoint::default(),
            media: RateLimiter::default(),
            feedback: RateLimiter::default(),
            deadline: None,
            scheduled: None,
        })
    }

    /// A peer that goes on where another node was, without a word to its client.
    ///
    /// # Errors
    /// Why it cannot.
    pub(crate) fn restore(
        now: Instant,
        config: &EngineConfig,
        (role, negotiated_channels): (PeerRole, bool),
        (snapshot, path): (&TransportSnapshot, &PathSnapshot),
        mut descriptions: (Parsed, Parsed),
        rng: &mut impl Rng,
    ) -> Result<Self, String> {
        let transport = transport_config(config, role, negotiated_channels);
        let (offer, answer) = (descriptions.0.take_text(), descriptions.1.take_text());
        let negotiation = Negotiation::restore_with_ssrcs(
            now,
            role,
            config.limits,
            descriptions,
            (snapshot.sent(), &path.streams),
            rng,
        );
        let negotiation = negotiation.map_err(|refusal| refusal.to_string())?;
        let opens_channels = transport.channels != ChannelPlan::Client;
        let transport = Transport::restore(now, &transport, (snapshot, path), SKIP, rng)
            .map_err(|reason| reason.name().to_owned())?;
        let mut described = Described::default();
        described.agree(offer, answer);
        Ok(Self {
            role,
            transport,
            negotiation: Box::new(negotiation),
            addresses: Vec::new(),
            is_restored: true,
            is_awaiting_resume: true,
            quiet: false,
            video_types: 0,
            opens_channels,
            described,
            checkpoint: Checkpoint::default(),
            media: RateLimiter::default(),
            feedback: RateLimiter::default(),
            deadline: None,
            scheduled: None,
        })
    }

    /// Takes an offer over: transport first, as the answer carries its credentials.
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
        let Self {
            transport,
            negotiation,
            ..
        } = self;
        Ok(negotiation.answer(now, offer, &local(transport, config), rng))
    }

    pub(crate) fn write_offer(
        &mut self,
        now: Instant,
        config: &EngineConfig,
        rng: &mut impl Rng,
    ) -> (u32, LocalDescription) {
        let Self {
            transport,
            negotiation,
            ..
        } = self;
        negotiation.write_offer(now, &local(transport, config), rng)
    }

    /// Tells the transport what the client's answer said.
    pub(crate) fn take_remote(&mut self, now: Instant) -> Result<(), RemoteError> {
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

    /// Its data channels are opened from this side.
    pub(crate) fn opens_channels(&self) -> bool {
        self.opens_channels
    }

    /// The client is connected and this is where its media goes.
    pub(crate) fn lives_at(&self, address: Path) -> bool {
        self.transport.is_connected() && self.transport.destination() == Some(address)
    }

    /// Path and streams, as far as they were sent; `None` without a path.
    pub(crate) fn path_snapshot(
        &self,
        now: Instant,
        id: PeerId,
        router: &Router,
    ) -> Option<PathSnapshot> {
        let mut path = self.transport.path_snapshot()?;
        path.streams = self.sent_streams(now, id, router);
        Some(path)
    }

    /// Returns the position of each stream that the client receives.
    pub(crate) fn sent_streams(
        &self,
        now: Instant,
        id: PeerId,
        router: &Router,
    ) -> Vec<SentStream> {
        let mut streams = router.sent(now, id);
        for stream in &mut streams {
            self.transport.note_sent(stream);
        }
        streams
    }

    /// Where valid checks came from, oldest first.
    pub(crate) fn addresses(&self) -> &[Path] {
        &self.addresses
    }

    /// Remembers an address that a valid check came from.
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

    /// Takes the peer out of the address table.
    pub(crate) fn clear_addresses(&mut self, id: PeerId, addresses: &mut Addresses) {
        for address in self.addresses.drain(..) {
            addresses.remove(address, id);
        }
    }

    /// Wants to be woken at this time. Says whether that takes a new entry in the schedule.
    pub(crate) fn set_scheduled(&mut self, at: Instant) -> bool {
        let is_earlier = self.scheduled.is_none_or(|scheduled| at < scheduled);
        if is_earlier {
            self.scheduled = Some(at);
        }
        is_earlier
    }

    /// Whether its entry for this time is the one that counts.
    pub(crate) fn is_scheduled(&self, at: Instant) -> bool {
        self.scheduled == Some(at)
    }

    /// An entry came up; says whether it is the one that counts.
    pub(crate) fn take_scheduled(&mut self, now: Instant) -> bool {
        self.scheduled.take_if(|at| *at <= now).is_some()
    }
}

fn transport_config(
    config: &EngineConfig,
    role: PeerRole,
    negotiated_channels: bool,
) -> TransportConfig {
    TransportConfig {
        certificate: config.certificate.clone(),
        timeouts: config.timeouts,
        channels: match role {
            PeerRole::Subscriber => ChannelPlan::Server,
            PeerRole::Single if negotiated_channels => ChannelPlan::Negotiated,
            PeerRole::Single | PeerRole::Publisher => ChannelPlan::Client,
        },
        data: config.data.clone(),
    }
}

/// A connection's sections as its client has them.
fn continue_negotiation(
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
        tracing::warn!(%refusal, "a client's former descriptions cannot be used");
        match role {
            // Its next offer says everything but which track was on which section.
            PeerRole::Single | PeerRole::Publisher => continued(None).ok(),
            // It would refuse an offer that does not begin with the sections it has.
            PeerRole::Subscriber => None,
        }
        .ok_or("the client's former descriptions cannot be continued")
    })
}

/// A connection's transport: continued with its keys, or with a handshake.
fn continue_transport(
    now: Instant,
    config: &EngineConfig,
    mut transport: TransportConfig,
    role: PeerRole,
    restore: &Restore,
    rng: &mut impl Rng,
) -> Transport {
    let imported = restore.transport.as_ref().and_then(|snapshot| {
        Transport::import(now, &transport, snapshot, SKIP, rng)
            .inspect_err(|reason| tracing::warn!(?reason, "a session's keys cannot be used"))
            .ok()
    });
    let mut continued = imported.unwrap_or_else(|| {
        let seen = restore
            .descriptions
            .as_ref()
            .and_then(|(offer, answer)| negotiation::server_fingerprint(role, offer, answer));
        // The client begins a handshake only if it is shown another certificate than before.
        if seen != Some(config.fresh_certificate.fingerprint()) {
            transport.certificate = config.fresh_certificate.clone();
        }
        Transport::new(&transport, rng)
    });
    // Without channels a client that opens them itself has no association yet, or begins one.
    if !restore.channels.is_empty() || transport.channels != ChannelPlan::Client {
        continued.restore_channels(&restore.channels, restore.sequence);
    }
    continued
}

fn local<'a>(transport: &'a Transport, config: &'a EngineConfig) -> Local<'a> {
    let credentials = transport.local_credentials();
    Local {
        ufrag: &credentials.ufrag,
        pwd: &credentials.pwd,
        fingerprint: transport.shown(),
        setup: transport.setup(),
        candidates: &config.candidates,
        sctp_port: SCTP_PORT,
        message_bytes_max: config.data.message_bytes_max as u64,
    }
}
