//! The transport stack of one peer connection: ICE, DTLS, SRTP and SCTP.
//!
//! The engine passes in STUN and DTLS datagrams and the time, and polls for events and outgoing
//! datagrams. For media packets it uses [`Transport::sender`] and [`Transport::receiver`] directly.
//! An idle transport needs only one timer.

mod monitor;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_model::media::Channel;
use flotilla_model::media::{CandidateProtocol, PathEvent};
use rand::Rng;

use crate::backlog::Share;
use crate::discard::Discard;
use crate::path::Path;
use crate::peer::dtls::{Certificate, Dtls, DtlsEvent, Fingerprint};
use crate::peer::ice::{CheckMode, Credentials, IceAgent, IceChange, IceState, IceTimeouts};
use crate::peer::sctp::{
    AssociationState, ChannelPlan, Confirmation, DataCounts, DataLimits, LogUpdate,
    PreviousAssociation, ReceiveLog, Sctp, SctpEvent, SendError, SentMessage, Tracking,
    Unreplicated,
};
use crate::peer::sdp::Setup;
use crate::peer::snapshot::transport::{Fields, STREAMS_MAX, TransportSnapshot};
use crate::peer::snapshot::{PathSnapshot, SRTP_INDEX_SKIP, SentStream};
use crate::peer::srtp::{SrtpReceiver, SrtpSender};
use crate::prefetch::prefetch;
use monitor::PathMonitor;

/// How long received media replaces a connectivity check.
const MEDIA_CONSENT: Duration = Duration::from_secs(2);

/// Maximum number of SCTP packets that wait for a restore. The client retransmits the others.
const EARLY_PACKETS_MAX: usize = 64;

/// Configuration of a [`Transport`].
#[derive(Clone, Debug)]
pub struct TransportConfig {
    /// The shard's index, which becomes part of each ufrag.
    pub shard: u16,
    /// The DTLS certificate presented to the client.
    pub certificate: Arc<Certificate>,
    /// The smallest RSA key accepted from the client, in bits.
    pub rsa_bits_min: usize,
    /// Timeouts for ICE connectivity checks.
    pub timeouts: IceTimeouts,
    /// Why the node sends connectivity checks, if it does.
    pub ice_checks: Option<CheckMode>,
    /// Whether the node takes the DTLS client role if the client's offer allows it. It then sends media
    /// with its Finished, and starts the SCTP association.
    pub takes_client_role: bool,
    /// The side that opens the data channels.
    pub channels: ChannelPlan,
    /// Size, rate and delay limits for the data channels.
    pub data: DataLimits,
}

/// Transport parameters from the client's SDP.
#[derive(Clone, Debug)]
pub struct RemoteParameters {
    /// The client's ICE username fragment, from `a=ice-ufrag`.
    pub ufrag: String,
    /// The client's ICE password, from `a=ice-pwd`.
    pub pwd: String,
    /// The client's certificate fingerprint, from `a=fingerprint:sha-256`.
    pub fingerprint: Fingerprint,
    /// `a=setup`: with [`Setup::Passive`] the node sends the ClientHello, otherwise the client does.
    /// [`TransportConfig::takes_client_role`] is the exception.
    pub setup: Setup,
}

/// The client's SDP is incompatible with this transport.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RemoteError {
    /// The certificate fingerprint changed, which requires a new peer connection.
    #[error("the certificate fingerprint may not change")]
    FingerprintChanged,
}

/// An event emitted by a [`Transport`].
#[derive(Debug)]
pub enum TransportEvent {
    /// Media may be sent, one round trip before [`Self::Connected`] (RFC 7918).
    FalseStart,
    /// ICE and DTLS are connected. Emitted again when an ICE restart completes.
    Connected,
    /// The client closed the DTLS connection.
    Closed,
    /// DTLS failed or ICE timed out. An ICE restart can recover from the timeout.
    Failed(&'static str),
    /// A data channel is open both ways.
    ChannelOpen(Channel),
    /// The reliable channel's send queue has overflowed.
    DataOverrun,
    /// A message arrived on a data channel.
    Data {
        /// The channel on which the message arrived.
        channel: Channel,
        /// The bytes of the reassembled message.
        payload: Bytes,
        /// Set if the message stays in the receive log until it is replicated.
        unreplicated: Option<Unreplicated>,
        /// Backpressure guard that adds the message to its sender's count of undelivered bytes.
        /// Drop it after delivery to all recipients.
        share: Share,
    },
    /// The standbys need this before the next SACK.
    Log(Box<LogUpdate>),
    /// A reliable message has left that the client would accept twice.
    Sent(SentMessage),
    /// A local ufrag from before an ICE restart is no longer valid.
    UfragRetired(String),
}

/// How many outgoing DTLS and SRTCP sequence numbers a new home skips in a takeover. The new home
/// must skip more numbers than the previous home used after the snapshot.
#[derive(Clone, Copy, Debug)]
pub struct Skip {
    /// Number of DTLS record sequence numbers to skip.
    pub records: u32,
    /// Number of SRTCP indices to skip.
    pub rtcp: u32,
}

/// Traffic counters that show whether a transport has changed since its last snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Progress {
    received: u64,
    records: u64,
    ssrcs: usize,
    pub(crate) sent: u64,
    pub(crate) delivered: u64,
}

impl Progress {
    /// Whether only a few RTP packets have arrived since `before`. A new home finds their indices
    /// from any index within 2¹⁵ packets (RFC 3711 §3.3.1).
    #[must_use]
    pub fn is_close_to(self, before: Self) -> bool {
        const PACKETS_MAX: u64 = 1024;
        let received = before.received;
        Self {
            received,
            sent: before.sent,
            ..self
        } == before
            && self.received.wrapping_sub(received) < PACKETS_MAX
    }
}

/// One peer connection's transport.
///
/// Only the fields that every outgoing packet needs are stored inline, and the rest is boxed.
/// Several peers then fit in one memory page, which reduces TLB misses during fan-out.
pub struct Transport {
    ice: IceAgent,
    dtls: Box<Dtls>,
    sctp: Box<Sctp>,
    sender: Option<SrtpSender>,
    receiver: Option<Box<SrtpReceiver>>,
    fingerprint: Option<Fingerprint>,
    /// Fingerprint of the certificate presented to the client.
    local_fingerprint: Fingerprint,
    /// Whether this node must send the ClientHello once ICE has a valid candidate pair.
    must_send_client_hello: bool,
    /// Whether the transport was taken over from another node and has no valid ICE candidate pair
    /// yet.
    awaits_path: bool,
    /// True from the transport's restoration until [`Self::restore_channels`].
    awaits_channels: bool,
    /// The SCTP packets of that time. Dropping a retransmission would double the client's wait for the next.
    early_packets: Vec<Bytes>,
    /// The SCTP association state received from the previous home.
    association: Option<AssociationState>,
    events: VecDeque<TransportEvent>,
    /// The protocol that the session assigned to the client.
    protocol: CandidateProtocol,
    /// True from a fallback during the handshake until the ICE restart. libwebrtc checks TCP pairs
    /// only after its UDP pair has been silent for 2.5 s.
    ignores_checks: bool,
    /// If media replaces connectivity checks, the number of RTP packets at the last timeout.
    media_consent: Option<u64>,
    monitor: Box<PathMonitor>,
    path_event: Option<PathEvent>,
}

impl Transport {
    /// Creates a transport that waits for the client's connectivity checks.
    #[must_use]
    pub fn new(config: &TransportConfig, rng: &mut (impl Rng + ?Sized)) -> Self {
        Self::with_dtls(config, Dtls::new(config.certificate.clone()), rng)
    }

    fn with_dtls(config: &TransportConfig, mut dtls: Dtls, rng: &mut (impl Rng + ?Sized)) -> Self {
        dtls.rsa_bits_min = config.rsa_bits_min;
        dtls.has_false_start = config.takes_client_role;
        let mut ice = IceAgent::new(config.shard, config.timeouts, rng);
        if let Some(mode) = config.ice_checks {
            ice.enable_checks(mode, rng);
        }
        Self {
            ice,
            dtls: Box::new(dtls),
            sctp: Box::new(Sctp::new(config.channels, config.data.clone())),
            sender: None,
            receiver: None,
            fingerprint: None,
            local_fingerprint: config.certificate.fingerprint(),
            must_send_client_hello: false,
            awaits_path: false,
            awaits_channels: false,
            early_packets: Vec::new(),
            association: None,
            events: VecDeque::new(),
            protocol: CandidateProtocol::Udp,
            ignores_checks: false,
            media_consent: None,
            monitor: Box::default(),
            path_event: None,
        }
    }

    /// Imports another node's DTLS session, which avoids a new handshake.
    ///
    /// The transport gets new ICE credentials, so the client must restart ICE. Outgoing media must
    /// use new SSRCs, because reusing those in [`TransportSnapshot::sent`] could repeat a nonce.
    ///
    /// # Errors
    /// [`Discard::Malformed`] if the snapshot is invalid, or [`Discard::LimitReached`] if its
    /// sequence numbers are exhausted.
    pub fn import(
        config: &TransportConfig,
        snapshot: &TransportSnapshot,
        skip: Skip,
        rng: &mut (impl Rng + ?Sized),
    ) -> Result<Self, Discard> {
        let state = snapshot.fields();
        let certificate = config.certificate.clone();
        let dtls = Dtls::import(certificate, &state.dtls, skip.records)?;
        let mut this = Self::with_dtls(config, dtls, rng);
        this.fingerprint = Some(state.dtls.client());
        this.local_fingerprint = snapshot.local_fingerprint();
        this.awaits_path = true;
        this.association.clone_from(&state.sctp);
        this.sctp.delivered.senders = snapshot.delivered().to_vec();
        this.sctp.delivered.in_doubt = state.in_doubt.clone().unwrap_or_default();
        this.sctp.set_dtls_role(this.dtls.is_active());
        this.start_srtp();
        if let Some(sender) = &mut this.sender {
            sender.forbid(&state.sent);
            sender.set_rtcp_index(state.rtcp_sent.saturating_add(skip.rtcp));
        }
        if let Some(receiver) = &mut this.receiver {
            for (ssrc, index) in &state.received {
                receiver.set_index(*ssrc, *index);
            }
            for (ssrc, index) in &state.rtcp_received {
                receiver.set_rtcp_index(*ssrc, *index);
            }
        }
        Ok(this)
    }

    /// Restores a connection from the previous home's snapshot. The transport continues
    /// the client's ICE session. RTP streams keep their SSRCs and skip
    /// [`SRTP_INDEX_SKIP`] packet indices. Data channels stay paused until
    /// [`Self::restore_channels`].
    ///
    /// # Errors
    /// See [`Self::import`].
    pub fn restore(
        now: Instant,
        config: &TransportConfig,
        (snapshot, path): (&TransportSnapshot, &PathSnapshot),
        skip: Skip,
        rng: &mut (impl Rng + ?Sized),
    ) -> Result<Self, Discard> {
        let mut this = Self::import(config, snapshot, skip, rng)?;
        this.ice.restore(now, path);
        this.awaits_path = this.ice.remote().is_none();
        this.awaits_channels = true;
        let sender = this.sender.as_mut().ok_or(Discard::NotConnected)?;
        for stream in &path.streams {
            sender.restore(stream.ssrc, stream.index + SRTP_INDEX_SKIP);
            sender.restore(stream.repair_ssrc, stream.repair_index + SRTP_INDEX_SKIP);
        }
        if !this.awaits_path {
            this.events.push_back(TransportEvent::Connected);
        }
        Ok(this)
    }

    /// Returns the ICE credentials and nominated candidate pair for [`Self::restore`], or `None`
    /// before nomination. The caller adds the RTP streams, using [`Self::note_sent`].
    #[must_use]
    pub fn path_snapshot(&self) -> Option<PathSnapshot> {
        self.ice.path_snapshot()
    }

    /// Updates `stream` with the highest SRTP indices sent on its SSRCs, if any.
    pub fn note_sent(&self, stream: &mut SentStream) {
        let index = |ssrc| self.sender.as_ref().and_then(|sender| sender.index(ssrc));
        stream.index = index(stream.ssrc).unwrap_or(stream.index);
        stream.repair_index = index(stream.repair_ssrc).unwrap_or(stream.repair_index);
    }

    /// Returns the local ufrags that are valid in connectivity checks.
    pub fn ufrags(&self) -> impl Iterator<Item = &str> {
        self.ice.ufrags()
    }

    /// Starts to restore or restart the SCTP association, if an ICE candidate pair is nominated.
    /// Call after [`Self::restore_channels`].
    pub fn resume_channels(&mut self, now: Instant) {
        self.advance_on_path(now);
    }

    /// Continues the previous home's receive log from the standbys' `copies`, and takes what that home has `sent`.
    /// Call it before [`Self::restore_channels`].
    pub fn restore_log(&mut self, now: Instant, copies: &[ReceiveLog], sent: &[SentMessage]) {
        if let Some(state) = &mut self.association {
            self.sctp.delivered.restore(state.our_tag, sent);
            self.sctp.restore_log(now, state, copies);
            self.after_sctp();
        }
    }

    /// Records the data channels that the client has open after a takeover. `sequence` is the last
    /// `DataPacket.sequence` already forwarded.
    ///
    /// After ICE nomination, the SCTP association is restored from the connection snapshot, or else
    /// restarted (RFC 9260 §5.2). In both cases the channels open without DCEP.
    pub fn restore_channels(&mut self, channels: &[(Channel, u16)], sequence: u32) {
        let state = self.association.take();
        self.awaits_channels = false;
        self.sctp.restore_channels(
            channels,
            state.map(|state| PreviousAssociation { state, sequence }),
        );
    }

    /// Whether the transport was restored, and [`Self::restore_channels`] is still to come.
    #[must_use]
    pub const fn awaits_channels(&self) -> bool {
        self.awaits_channels
    }

    /// Returns a snapshot for takeover by another node, or `None` before DTLS is connected.
    #[must_use]
    pub fn export(&self) -> Option<TransportSnapshot> {
        let receiver = self.receiver.as_ref();
        let sender = self.sender.as_ref();
        let ssrcs = sender.map_or(0, |sender| sender.ssrc_count());
        Some(TransportSnapshot::new(Fields {
            dtls: self.dtls.export()?,
            bandwidth: None,
            delivered: Some(self.sctp.delivered.senders.clone()).filter(|all| !all.is_empty()),
            in_doubt: Some(self.sctp.delivered.in_doubt.clone()).filter(|all| !all.is_empty()),
            local_fingerprint: self.local_fingerprint.0,
            sent: sender
                .into_iter()
                .flat_map(|sender| sender.ssrcs())
                .skip(ssrcs.saturating_sub(STREAMS_MAX))
                .collect(),
            rtcp_sent: sender.map_or(0, |sender| sender.rtcp_index()),
            received: receiver
                .into_iter()
                .flat_map(|receiver| receiver.indices())
                .take(STREAMS_MAX)
                .collect(),
            rtcp_received: receiver
                .into_iter()
                .flat_map(|receiver| receiver.rtcp_indices())
                .take(STREAMS_MAX)
                .collect(),
            sctp: self
                .sctp
                .state()
                .or(self.association.as_ref())
                .map(|state| AssociationState {
                    log: None,
                    ..state.clone()
                }),
        }))
    }

    /// Like [`Self::export`], with the receive log. The connection must not be used afterwards.
    pub fn export_final(&mut self) -> Option<TransportSnapshot> {
        let mut fields = self.export()?.fields().clone();
        if let Some((state, log)) = fields.sctp.as_mut().zip(self.sctp.hold.log()) {
            state.log = Some(Box::new(log.clone()));
        }
        // The new home may ask the standbys before they know of the last messages.
        fields.in_doubt =
            (fields.sctp.as_ref()).map(|state| self.sctp.delivered.unsettled(state.our_tag));
        Some(TransportSnapshot::new(fields))
    }

    /// Returns the traffic counters. While they are unchanged, the last snapshot remains valid.
    /// SRTCP is excluded, because a takeover tolerates stale SRTCP indices.
    #[must_use]
    pub fn progress(&self) -> Progress {
        Progress {
            received: self.receiver.as_ref().map_or(0, |r| r.progress()),
            records: self.dtls.sequence(),
            delivered: self.sctp.delivered.changes,
            ssrcs: self.sender.as_ref().map_or(0, |s| s.ssrc_count()),
            sent: self
                .sender
                .as_ref()
                .map_or(0, |s| s.packets_sent_with_limits()),
        }
    }

    /// Returns the local certificate's fingerprint for the next SDP.
    #[must_use]
    pub const fn local_fingerprint(&self) -> Fingerprint {
        self.local_fingerprint
    }

    /// Returns this node's DTLS role for an SDP answer. It is fixed for the DTLS association's
    /// lifetime (RFC 8842 §5.3).
    #[must_use]
    pub const fn setup(&self) -> Setup {
        if self.must_send_client_hello || self.dtls.is_active() {
            Setup::Active
        } else {
            Setup::Passive
        }
    }

    /// Returns the local ICE credentials for the next SDP offer or answer.
    #[must_use]
    pub fn local_credentials(&self) -> &Credentials {
        self.ice.local()
    }

    /// Starts an ICE restart with new [`Transport::local_credentials`]. The old ones stay valid
    /// until the client switches, which emits [`TransportEvent::UfragRetired`].
    pub fn restart_ice(&mut self, now: Instant, rng: &mut (impl Rng + ?Sized)) {
        self.ice.restart(now, rng);
        self.ignores_checks = false;
        if self.must_change_path() {
            self.ice.abandon_pairs();
        }
        self.reset_path_monitor();
        self.take_retired();
    }

    /// Restarts the timeouts of ICE and of a restored association, because the client has resumed and will
    /// restart ICE.
    pub fn restart_ice_timeout(&mut self, now: Instant) {
        self.ice.restart_timeout(now);
        self.sctp.extend_restore(now);
    }

    /// Whether the ICE session is still that of a previous home.
    #[must_use]
    pub const fn is_inherited(&self) -> bool {
        self.ice.is_inherited()
    }

    /// Makes a previous home's ICE session this node's own, so that it can have a standby.
    pub const fn keep_ice_session(&mut self) {
        self.ice.keep_session();
    }

    /// Assigns a protocol to the client. An ICE restart then invalidates the old credentials at
    /// once, if the selected pair's protocol is earlier in the fallback order.
    pub fn set_protocol(&mut self, protocol: CandidateProtocol) {
        self.protocol = protocol;
        self.ignores_checks = self.must_change_path() && !self.dtls.is_connected();
        self.reset_path_monitor();
    }

    fn must_change_path(&self) -> bool {
        self.ice
            .remote()
            .is_some_and(|path| path.kind.protocol() < self.protocol)
    }

    /// Adapts to a WHIP or WHEP client. Authenticated RTP keeps its connection, because FFmpeg 8.0 sends no
    /// check after its first. Its handshake has only the retransmissions of RFC 6347.
    pub fn expect_http_client(&mut self) {
        self.dtls.has_last_flight_timer = false;
        self.media_consent = Some(0);
    }

    /// Returns the protocol assigned to the client.
    #[must_use]
    pub const fn protocol(&self) -> CandidateProtocol {
        self.protocol
    }

    /// Takes the newest report about the network path. Call it after each input.
    pub fn poll_path_event(&mut self) -> Option<PathEvent> {
        self.path_event.take()
    }

    /// Discards all observations of the network path.
    pub fn reset_path_monitor(&mut self) {
        *self.monitor = PathMonitor::default();
        self.path_event = None;
    }

    /// Applies the transport parameters from the client's SDP.
    ///
    /// # Errors
    /// [`RemoteError`] if they are incompatible. The transport is then unchanged.
    pub fn set_remote(
        &mut self,
        now: Instant,
        remote: &RemoteParameters,
    ) -> Result<(), RemoteError> {
        if self
            .fingerprint
            .is_some_and(|known| known != remote.fingerprint)
        {
            return Err(RemoteError::FingerprintChanged);
        }
        self.ice.set_remote(now, &remote.ufrag, &remote.pwd);
        if self.fingerprint.is_none() {
            self.fingerprint = Some(remote.fingerprint);
            self.dtls.set_fingerprint(remote.fingerprint);
            // This call processes DTLS records that were buffered earlier. Ignore its errors, which
            // serve only to count discarded packets on arrival.
            let _ = self.after_dtls(now);
        }
        if !self.dtls.has_begun() {
            self.must_send_client_hello = match remote.setup {
                Setup::Passive => true,
                Setup::ActPass => self.dtls.has_false_start,
                Setup::Active => false,
            };
            self.advance_on_path(now);
        }
        Ok(())
    }

    /// Takes the SCTP INIT chunk from the client's first offer, and returns the node's INIT for the answer.
    /// Returns `None` if the association needs its usual handshake.
    pub fn accept_sctp_init(&mut self, chunk: &[u8]) -> Option<Bytes> {
        self.sctp.accept_init(chunk)
    }

    /// Handles a connectivity check for one of our ufrags, or the response to the node's own check.
    /// A valid check registers `from` as a client address.
    ///
    /// # Errors
    /// [`Discard`] if the message is not a valid connectivity check.
    pub fn handle_stun(&mut self, now: Instant, from: Path, bytes: &[u8]) -> Result<(), Discard> {
        if self.ignores_checks {
            return Err(Discard::StunRefused);
        }
        let change = self.ice.handle(now, from, bytes)?;
        self.dtls.handle_ice_check();
        let selected = self.ice.remote().unwrap_or(from).kind.protocol();
        self.path_event = self
            .monitor
            .handle_check(now, selected, self.dtls.is_connected());
        match change {
            Some(IceChange::Restarted) if self.dtls.is_connected() && !self.awaits_path => {
                self.events.push_back(TransportEvent::Connected);
            }
            _ => {}
        }
        self.take_retired();
        self.advance_on_path(now);
        Ok(())
    }

    /// Starts the DTLS and SCTP steps that were deferred until ICE had a candidate pair.
    fn advance_on_path(&mut self, now: Instant) {
        if !self.dtls.is_connected() {
            if self.ice.remote().is_some() && std::mem::take(&mut self.must_send_client_hello) {
                self.dtls.begin(now);
            }
            return;
        }
        // Report the connection before ICE nomination, which saves one RTT. A client accepts media
        // on any candidate pair on which it sent a connectivity check.
        if self.ice.remote().is_some() && std::mem::take(&mut self.awaits_path) {
            self.events.push_back(TransportEvent::Connected);
        }
        if self.ice.nominated().is_none() {
            return;
        }
        // Start SCTP only after ICE nomination, because the client would otherwise respond on its
        // old candidate pair.
        self.sctp.begin(now);
        if !self.awaits_channels {
            for packet in std::mem::take(&mut self.early_packets) {
                // The error serves only to count a discarded packet on its arrival.
                let _ = self.sctp.handle(now, packet);
            }
        }
        self.after_sctp();
    }

    /// Handles a DTLS datagram from the client.
    ///
    /// # Errors
    /// [`Discard`] if `from` never passed a connectivity check or the datagram has no usable
    /// record.
    pub fn handle_dtls(&mut self, now: Instant, from: Path, bytes: &[u8]) -> Result<(), Discard> {
        if !self.ice.is_validated(from) {
            return Err(Discard::UnknownPeer);
        }
        let outcome = self.dtls.handle(now, bytes);
        let data = self.after_dtls(now);
        outcome.and(data)
    }

    /// Processes DTLS events, passes decrypted packets to SCTP, and sends SCTP's responses.
    fn after_dtls(&mut self, now: Instant) -> Result<(), Discard> {
        let mut outcome = Ok(());
        while let Some(event) = self.dtls.poll_event() {
            match event {
                DtlsEvent::KeysDerived if !self.dtls.is_in_false_start() => self.start_srtp(),
                DtlsEvent::KeysDerived => {
                    self.start_srtp();
                    self.sctp.set_dtls_role(true);
                    self.sctp.start(now, true);
                    self.events.push_back(TransportEvent::FalseStart);
                }
                DtlsEvent::Connected => {
                    self.start_srtp();
                    self.sctp.set_dtls_role(self.dtls.is_active());
                    self.sctp.start(now, false);
                    self.events.push_back(TransportEvent::Connected);
                    self.advance_on_path(now);
                }

                DtlsEvent::Data(packet) if self.awaits_channels => {
                    if self.early_packets.len() < EARLY_PACKETS_MAX {
                        self.early_packets.push(packet);
                    }
                }
                DtlsEvent::Data(packet) => outcome = outcome.and(self.sctp.handle(now, packet)),
                DtlsEvent::Closed => self.events.push_back(TransportEvent::Closed),
                DtlsEvent::Failed(reason) => {
                    if !self.dtls.was_established() {
                        self.close(false);
                    }
                    self.events.push_back(TransportEvent::Failed(reason));
                }
            }
        }
        self.after_sctp();
        outcome
    }

    fn after_sctp(&mut self) {
        while let Some(event) = self.sctp.poll_event() {
            self.events.push_back(match event {
                SctpEvent::Log(update) => TransportEvent::Log(update),
                SctpEvent::Open(channel) => TransportEvent::ChannelOpen(channel),
                SctpEvent::Sent(sent) => TransportEvent::Sent(sent),
                SctpEvent::Overrun => TransportEvent::DataOverrun,
                SctpEvent::Data(channel, payload, token) => TransportEvent::Data {
                    channel,
                    payload,
                    unreplicated: token.unreplicated,
                    share: token.share,
                },
            });
        }
        while let Some(packet) = self.sctp.poll_transmit() {
            // Ignore the error, which occurs once DTLS is closed. SCTP treats it as packet loss.
            let _ = self.dtls.send(&packet);
        }
    }

    fn start_srtp(&mut self) {
        let Some((sender, receiver)) = self.dtls.srtp() else {
            return;
        };
        // Earlier contexts stay, because a second sender would repeat the SRTCP indices of a False Start.
        self.receiver.get_or_insert_with(|| Box::new(receiver));
        if self.dtls.is_connected() || self.dtls.is_in_false_start() {
            self.sender.get_or_insert(sender);
        }
    }

    fn take_retired(&mut self) {
        while let Some(ufrag) = self.ice.poll_retired() {
            self.events.push_back(TransportEvent::UfragRetired(ufrag));
        }
    }

    /// Handles expired timers. Call it at [`Transport::deadline`]; earlier calls are harmless.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.path_event = self.monitor.handle_timeout(now, self.dtls.is_connected());
        let received = self.progress().received;
        if let Some(before) = &mut self.media_consent
            && std::mem::replace(before, received) != received
        {
            self.ice.extend_consent(now, MEDIA_CONSENT);
        }
        if self.ice.handle_timeout(now) == Some(IceChange::Failed) {
            let direct = self.ice.remote().and_then(|path| path.kind.local());
            self.path_event = direct.map(|_| PathEvent::TimedOut);
            self.events.push_back(TransportEvent::Failed(
                "connectivity checks of the client stopped",
            ));
        }
        // A DTLS server sends SRTP only after it has verified the node's Finished. FFmpeg never repeats its own.
        if received > 0 && self.dtls.is_unconfirmed() {
            self.dtls.finish_active(now);
        }
        self.dtls.handle_timeout(now);
        if self.ice.is_unsettled() {
            self.sctp.extend_restore(now);
        }
        self.sctp.handle_timeout(now);
        // Ignore the error. Callers use it only to count discarded packets, and no packet was
        // received here.
        let _ = self.after_dtls(now);
    }

    /// When [`Transport::handle_timeout`] is due.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        self.deadline_with(|due| due)
    }

    /// The same, with the data channels' timers moved by `postpone`.
    pub(crate) fn deadline_with(
        &self,
        postpone: impl FnOnce(Instant) -> Instant,
    ) -> Option<Instant> {
        [
            self.ice.deadline(),
            self.monitor.deadline(),
            self.dtls.deadline(),
            self.sctp.deadline().map(postpone),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Returns the next datagram to send. DTLS datagrams stay queued until a client address is
    /// known.
    pub fn poll_transmit(&mut self) -> Option<(Path, Bytes)> {
        if let Some(answer) = self.ice.poll_transmit() {
            return Some(answer);
        }
        let remote = self.ice.remote()?;
        Some((remote, self.dtls.poll_transmit()?))
    }

    /// Dequeues the next transport event, if any.
    pub fn poll_event(&mut self) -> Option<TransportEvent> {
        self.events.pop_front()
    }

    /// Queues a data channel message. The `share` guard applies backpressure to the original sender
    /// while the message is queued. The reliable channel accepts messages before it opens. A lossy
    /// queue drops its oldest messages by age and size.
    ///
    /// # Errors
    /// [`SendError`] if the message was not queued.
    pub fn send_data(
        &mut self,
        now: Instant,
        channel: Channel,
        message: Bytes,
        share: Option<Share>,
        tracking: Option<Tracking>,
    ) -> Result<(), SendError> {
        let sent = self
            .sctp
            .send_shared(now, channel, message, share, tracking);
        self.after_sctp();
        sent
    }

    /// Handles the node's answer to a [`TransportEvent::Log`].
    pub fn confirm_log(&mut self, now: Instant, confirmation: Confirmation) {
        self.sctp.confirm_log(now, confirmation);
        self.after_sctp();
    }

    /// The address that the client nominated.
    #[must_use]
    pub fn remote(&self) -> Option<Path> {
        self.ice.nominated()
    }

    /// Returns the ICE candidate pair to send on: the nominated pair, or else the first that passed
    /// a connectivity check.
    #[must_use]
    pub fn destination(&self) -> Option<Path> {
        self.ice.remote()
    }

    /// Whether media and data can flow.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.dtls.is_connected() && self.ice.remote().is_some()
    }

    /// Returns the ICE connection state.
    #[must_use]
    pub const fn ice_state(&self) -> IceState {
        self.ice.state()
    }

    /// Whether a data channel is open.
    #[must_use]
    pub fn is_open(&self, channel: Channel) -> bool {
        self.sctp.is_open(channel)
    }

    /// Returns the counts of dropped outgoing messages and delayed SACKs.
    #[must_use]
    pub fn data_counts(&self) -> DataCounts {
        self.sctp.counts()
    }

    /// Returns the number of received messages dropped for an unknown channel, excessive size or
    /// truncation.
    #[must_use]
    pub fn data_refused(&self) -> u64 {
        self.sctp.dropped_in()
    }

    /// Prefetches the state needed to send a packet into the CPU cache.
    pub(crate) fn prefetch(&self) {
        self.ice.prefetch();
        prefetch(&self.sender);
    }

    /// Returns the SRTP sender, or `None` if not connected or SRTP was not negotiated.
    pub fn sender(&mut self) -> Option<&mut SrtpSender> {
        self.sender.as_mut()
    }

    /// Returns the SRTP receiver, or `None` if not connected or SRTP was not negotiated.
    pub fn receiver(&mut self) -> Option<&mut SrtpReceiver> {
        self.receiver.as_deref_mut()
    }

    /// Closes the connection. With `alert`, queues a DTLS close_notify for [`Self::poll_transmit`].
    /// A takeover closes without an alert.
    pub fn close(&mut self, alert: bool) {
        self.dtls.close(alert);
        self.sender = None;
        self.receiver = None;
    }
}
