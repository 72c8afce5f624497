//! Restores the previous home's association without data loss. The client only has to retransmit
//! its unacknowledged chunks.
//!
//! rtc-sctp cannot import association state, so it performs a handshake with a synthetic peer.
//! `outbound` and `inbound` then translate the sequence numbers of each packet. A FORWARD TSN (RFC
//! 3758) makes the client skip all numbers that the previous home may have used. The restore
//! completes when the client acknowledges this skip. Any failure falls back to `restart`.
//!
//! The skip hides which messages the client has. If that matters, an outdated FORWARD TSN first asks for a SACK.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_model::media::Channel;
use rtc_sctp::{AssociationHandle, ClientConfig};

use super::inbound::{INITIAL_TSN, Inbound};
use super::log::ReceiveLog;
use super::outbound::Outbound;
use super::restart::AssociationRestart;
use super::tracker::AssociationState;
use crate::discard::Discard;
use crate::peer::sctp::packet::has_valid_checksum;
use crate::peer::sctp::wire::{self, Packet};
use crate::peer::sctp::{
    Association, CHANNELS, DatagramEvent, Endpoint, PEER, Payload, Sctp, Session, TransportConfig,
    contain, transport_config,
};

/// Initial retransmission timeout of the FORWARD TSN. It doubles with each retransmission.
const RTO_INITIAL: Duration = Duration::from_millis(150);
/// The association is restarted if the client does not acknowledge the FORWARD TSN within this
/// time.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of packets queued for rtc-sctp until the restore completes. Further packets are
/// dropped.
const INBOX_MAX: usize = 512;
/// Parameters of the synthetic INIT ACK: Supported Extensions (RE-CONFIG, FORWARD TSN) and a State
/// Cookie.
const PARAMETERS: [u8; 16] = [
    0x80, 0x08, 0, 6, 130, 192, 0, 0, //
    0, 7, 0, 8, 0, 0, 0, 0,
];

/// The result of handling a packet or timeout on a restored association.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    /// No state change. Packets may have been queued.
    Continue,
    /// The client acknowledged the FORWARD TSN, so the association is usable.
    Accepted,
    /// The restore failed for the given reason, and the association must be restarted.
    Restart(&'static str),
}

/// The data needed to restore the previous home's association.
#[derive(Clone, Debug)]
pub(crate) struct PreviousAssociation {
    /// The SCTP association state in the last takeover checkpoint.
    pub(crate) state: AssociationState,
    /// All nodes have received the client's reliable messages up to this `DataPacket.sequence`.
    pub(crate) sequence: u32,
}

/// A restore that waits for the client to acknowledge the FORWARD TSN.
struct PendingRestore {
    session: Session,
    retransmit: Option<(Instant, Duration)>,
    until: Instant,
    /// Whether the skip waits for a SACK.
    is_probing: bool,
}

/// An association restored from the previous home's snapshot.
pub(crate) struct RestoredAssociation {
    channels: Vec<(Channel, u16)>,
    handle: AssociationHandle,
    /// Verification tag that rtc-sctp expects.
    library_tag: u32,
    /// Verification tag of packets from the client.
    our_tag: u32,
    client_tag: u32,
    pending: Option<PendingRestore>,
    /// Offset added to the numbers of the client's RE-CONFIG requests. rtc-sctp expects the first to be its initial TSN.
    client_requests: Option<u32>,
    outbound: Outbound,
    inbound: Inbound,
    /// The client's packets, rewritten for the local association and waiting to be passed to
    /// rtc-sctp.
    inbox: VecDeque<Bytes>,
    inbox_max: usize,
    /// Packets to send to the client.
    outbox: VecDeque<Bytes>,
}

impl RestoredAssociation {
    /// Starts restoring the association and queues a FORWARD TSN. The returned state already
    /// accounts for the TSNs that this chunk skips.
    ///
    /// rtc-sctp is initialized by a local handshake. Returns `None` if that handshake fails.
    pub(crate) fn begin(
        now: Instant,
        previous: PreviousAssociation,
        log: Option<&ReceiveLog>,
        channels: &[(Channel, u16)],
        endpoint: &mut Endpoint,
        config: TransportConfig,
        is_probing: bool,
    ) -> Option<(Self, AssociationState)> {
        let PreviousAssociation {
            mut state,
            sequence,
        } = previous;
        let (handle, association) = endpoint
            .connect(now, ClientConfig::new(config), PEER)
            .ok()?;
        let mut session = Session {
            handle,
            association: Box::new(association),
        };
        let (library_tag, initial) = establish(now, &state, endpoint, &mut session)?;
        let ids = channels.iter().map(|(_, id)| *id);
        let outbound = Outbound::new(&state, ids, initial);
        let mut reliable = channels.iter();
        let reliable = reliable
            .find(|(channel, _)| *channel == Channel::Reliable)
            .map(|(_, id)| (*id, sequence));
        let mut this = Self {
            channels: channels.to_vec(),
            handle,
            library_tag,
            our_tag: state.our_tag,
            client_tag: state.client_tag,
            pending: Some(PendingRestore {
                session,
                retransmit: Some((now + RTO_INITIAL, RTO_INITIAL)),
                until: now + RESTORE_TIMEOUT,
                is_probing,
            }),
            outbound,
            inbound: Inbound::new(&state, reliable, log),
            inbox: VecDeque::with_capacity(CHANNELS.len()),
            inbox_max: INBOX_MAX,
            client_requests: None,
            outbox: VecDeque::with_capacity(1),
        };
        // The client will not send these chunks again, if the previous home has acknowledged them.
        for (chunk, _) in log.into_iter().flat_map(|log| log.after(log.boundary())) {
            let mut out = Packet::new(library_tag);
            this.inbound.handle_data(now, &chunk, &mut out);
            this.inbound.flush_buffered(library_tag, &mut this.inbox);
            this.inbox.extend(out.finish());
        }
        this.inbox_max += this.inbox.len();
        this.outbound.skip(&mut state);
        this.push_skip();
        Some((this, state))
    }

    pub(crate) const fn handle(&self) -> AssociationHandle {
        self.handle
    }

    pub(crate) fn channels(&self) -> &[(Channel, u16)] {
        &self.channels
    }

    /// Moves the rtc-sctp association out. Called when restoring completes or fails.
    pub(crate) fn take_session(&mut self) -> Option<Session> {
        self.pending.take().map(|pending| pending.session)
    }

    /// Returns the number of messages that the takeover truncated. Their first fragments reached
    /// only the previous home, so the messages are lost.
    pub(crate) const fn truncated(&self) -> u64 {
        self.inbound.truncated()
    }

    /// Returns whether a packet from the client belongs to this SCTP association.
    pub(crate) fn is_for(&self, packet: &[u8]) -> bool {
        wire::tag(packet) == Some(self.our_tag)
    }

    pub(crate) fn poll_inbox(&mut self) -> Option<Bytes> {
        // Packets stay queued until the client acknowledges the FORWARD TSN.
        if self.pending.is_some() {
            return None;
        }
        self.inbox.pop_front()
    }

    pub(crate) fn poll_outbox(&mut self) -> Option<Bytes> {
        self.outbox.pop_front()
    }

    /// Translates and queues a packet from the client. The caller must have verified its checksum.
    pub(crate) fn receive(&mut self, now: Instant, packet: &Bytes) -> Outcome {
        let mut outcome = Outcome::Continue;
        let mut out = Packet::with_ports_of(packet, self.library_tag);
        for chunk in wire::chunks(packet) {
            match chunk.kind {
                wire::DATA => self.inbound.handle_data(now, &chunk, &mut out),
                wire::FORWARD_TSN => self.inbound.handle_forward_tsn(now, &chunk, &mut out),
                wire::SACK => {
                    let Some(cumulative) = chunk.u32(4) else {
                        continue;
                    };
                    if let Some(pending) = &mut self.pending
                        && std::mem::take(&mut pending.is_probing)
                    {
                        pending.retransmit = Some((now + RTO_INITIAL, RTO_INITIAL));
                        self.push_skip();
                    }
                    match (self.outbound.compare_to_skip(cumulative), &self.pending) {
                        (Ordering::Less, _) => continue,
                        (Ordering::Equal, Some(_)) => outcome = Outcome::Accepted,
                        // The client acknowledged a TSN beyond our FORWARD TSN, so another node
                        // already used our TSNs. Restart the association.
                        (Ordering::Greater, Some(_)) => {
                            return Outcome::Restart("the client is ahead of the checkpoint");
                        }
                        (_, None) => {}
                    }
                    let bytes = out.copy(chunk.bytes);
                    add_to_sack(bytes, self.outbound.offset().wrapping_neg());
                }
                wire::ABORT if self.pending.is_some() => {
                    return Outcome::Restart("the client ended the association");
                }
                wire::SHUTDOWN => {
                    let bytes = out.copy(chunk.bytes);
                    wire::add_u32(bytes, 4, self.outbound.offset().wrapping_neg());
                }
                wire::RE_CONFIG => {
                    let Some(offset) = self.inbound.offset() else {
                        continue;
                    };
                    let requests = self.outbound.request_offset().wrapping_neg();
                    let inbound = &mut self.inbound;
                    let request = wire::parameters(chunk.bytes, wire::CHUNK_HEADER_LEN)
                        .find(|(kind, ..)| *kind == wire::RESET_OUTGOING);
                    if let Some(number) = request.and_then(|(_, at, _)| chunk.u32(at + 4)) {
                        self.client_requests
                            .get_or_insert(INITIAL_TSN.wrapping_sub(number));
                    }
                    let ids = translate_reset(
                        out.copy(chunk.bytes),
                        self.client_requests.unwrap_or(0),
                        requests,
                        offset,
                    );
                    ids.iter().for_each(|ids| inbound.reset(ids));
                }
                // The client repeats its COOKIE ECHO if the previous home's COOKIE ACK was lost.
                // Send that acknowledgement again.
                wire::COOKIE_ECHO => {
                    let mut answer = Packet::new(self.client_tag);
                    answer.push(wire::COOKIE_ACK, &[]);
                    self.outbox.extend(answer.finish());
                }
                // Ignore late duplicates from the original handshake.
                wire::INIT | wire::INIT_ACK | wire::COOKIE_ACK => {}
                _ => {
                    out.copy(chunk.bytes);
                }
            }
        }
        // Deliver previously buffered chunks before this packet.
        self.inbound
            .flush_buffered(self.library_tag, &mut self.inbox);
        if self.inbox.len() < self.inbox_max {
            self.inbox.extend(out.finish());
        }
        self.acknowledge();
        outcome
    }

    /// Translates an outgoing packet from rtc-sctp's numbering to the numbering that the client
    /// expects.
    pub(crate) fn translate(&mut self, now: Instant, packet: &Bytes) -> Option<Bytes> {
        let mut out = Packet::with_ports_of(packet, self.client_tag);
        for chunk in wire::chunks(packet) {
            match chunk.kind {
                wire::DATA => self.outbound.write_data(&chunk, &mut out),
                wire::FORWARD_TSN => self.outbound.write_forward(&chunk, &mut out),
                wire::SACK => {
                    let (Some(offset), Some(cumulative)) = (self.inbound.offset(), chunk.u32(4))
                    else {
                        continue;
                    };
                    let offset = offset.wrapping_neg();
                    add_to_sack(out.copy(chunk.bytes), offset);
                    let has_gaps = chunk.u16(12).is_some_and(|gaps| gaps > 0);
                    let cumulative = cumulative.wrapping_add(offset);
                    self.inbound.note_sack(now, cumulative, has_gaps);
                }
                wire::SHUTDOWN => {
                    let offset = self.inbound.offset().unwrap_or_default().wrapping_neg();
                    wire::add_u32(out.copy(chunk.bytes), 4, offset);
                }
                wire::RE_CONFIG => {
                    let requests = self.outbound.request_offset();
                    let tsn = self.outbound.offset();
                    let bytes = out.copy(chunk.bytes);
                    let ids = translate_reset(
                        bytes,
                        requests,
                        self.client_requests.unwrap_or(0).wrapping_neg(),
                        tsn,
                    );
                    ids.iter().for_each(|ids| self.outbound.reset(ids));
                }
                _ => {
                    out.copy(chunk.bytes);
                }
            }
        }
        self.inbound
            .flush_buffered(self.library_tag, &mut self.inbox);
        out.finish()
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        match &self.pending {
            Some(pending) => {
                let retransmit = pending.retransmit.map(|(at, _)| at);
                Some(retransmit.map_or(pending.until, |at| at.min(pending.until)))
            }
            None => self.inbound.deadline(),
        }
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant) -> Outcome {
        let Some(pending) = &mut self.pending else {
            return self
                .inbound
                .check_timeouts(now)
                .map_or_else(Outcome::Restart, |()| Outcome::Continue);
        };
        if now >= pending.until {
            return Outcome::Restart("the client did not acknowledge FORWARD TSN");
        }
        if let Some((_, after)) = pending.retransmit.take_if(|(at, _)| *at <= now) {
            let after = (after * 2).min(RESTORE_TIMEOUT / 2);
            pending.retransmit = Some((now + after, after));
            self.push_skip();
        }
        Outcome::Continue
    }

    fn push_skip(&mut self) {
        let mut packet = Packet::new(self.client_tag);
        if self.pending.as_ref().is_some_and(|one| one.is_probing) {
            self.outbound.write_probe(&mut packet);
        } else {
            self.outbound.write_skip(&mut packet);
        }
        self.outbox.extend(packet.finish());
    }

    /// Queues a SACK for the chunks that rtc-sctp has not seen.
    fn acknowledge(&mut self) {
        if let Some(sack) = self.inbound.take_acknowledgement() {
            let mut packet = Packet::new(self.client_tag);
            packet.push(wire::SACK, &sack);
            self.outbox.extend(packet.finish());
        }
    }
}

impl Sctp {
    /// Starts restoring the previous home's association. Returns false on failure.
    pub(crate) fn resume(
        &mut self,
        now: Instant,
        previous: PreviousAssociation,
        channels: &[(Channel, u16)],
    ) -> bool {
        let endpoint = &mut self.endpoint;
        let limits = &self.limits;
        let is_probing = self.delivered.is_in_doubt();
        let log = self.hold.log();
        let begun = contain("sctp", || {
            let config = transport_config(limits);
            RestoredAssociation::begin(now, previous, log, channels, endpoint, config, is_probing)
        });
        let Ok(Some((restored, state))) = begun else {
            return false;
        };
        self.restart = None;
        self.tracker.resume(state);
        self.restored = Some(restored);
        self.send_outbox(now);
        true
    }

    /// Handles a client packet that belongs to the restored association.
    pub(crate) fn handle_restored_packet(
        &mut self,
        now: Instant,
        packet: Bytes,
    ) -> Result<(), Discard> {
        // Verify the checksum first, because TSN translation recomputes it and would hide
        // corruption.
        if !has_valid_checksum(&packet) {
            return Err(Discard::Malformed);
        }
        self.hold.note_received(&packet, self.streams());
        let Some(restored) = &mut self.restored else {
            return Ok(());
        };
        let outcome = restored.receive(now, &packet);
        self.apply_outcome(now, outcome);
        self.drive(now)
    }

    /// Gives the client the whole timeout again to acknowledge the FORWARD TSN.
    pub(crate) fn extend_restore(&mut self, now: Instant) {
        if let Some(pending) = self
            .restored
            .as_mut()
            .and_then(|restored| restored.pending.as_mut())
        {
            pending.until = now + RESTORE_TIMEOUT;
        }
    }

    /// Handles the timers of the restored association, if any.
    pub(crate) fn handle_restored_timeout(&mut self, now: Instant) {
        if let Some(restored) = &mut self.restored {
            let outcome = restored.handle_timeout(now);
            self.apply_outcome(now, outcome);
        }
    }

    /// Discards the state that was restored in a takeover. Called when the association is closed or
    /// replaced.
    pub(crate) fn abandon_restored(&mut self) {
        if let Some(session) = self.take_restored().and_then(|mut c| c.take_session()) {
            self.forget(&session);
        }
    }

    fn take_restored(&mut self) -> Option<RestoredAssociation> {
        let restored = self.restored.take()?;
        self.truncated += restored.truncated();
        Some(restored)
    }

    fn apply_outcome(&mut self, now: Instant, outcome: Outcome) {
        self.send_outbox(now);
        match outcome {
            Outcome::Continue => {}
            Outcome::Accepted => self.accept(),
            Outcome::Restart(reason) => self.fall_back(now, reason),
        }
    }

    /// Makes the restored association current and reopens its channels.
    fn accept(&mut self) {
        let Some(restored) = &mut self.restored else {
            return;
        };
        let Some(session) = restored.take_session() else {
            return;
        };
        let channels = restored.channels().to_vec();
        self.tracker.clear_pending_skips();
        let previous = self.current.replace(session);
        let others = std::mem::take(&mut self.pending);
        for other in others.into_iter().chain(previous) {
            self.forget(&other);
        }
        self.close_channels();
        self.open_negotiated(&channels);
        tracing::info!("SCTP association restored");
    }

    /// Abandons the restore and restarts the association.
    fn fall_back(&mut self, now: Instant, reason: &'static str) {
        let Some(mut restored) = self.take_restored() else {
            return;
        };
        tracing::warn!(reason, "restarting SCTP association; messages may be lost");
        let handle = restored.handle();
        let current = self.current.take_if(|session| session.handle == handle);
        for session in current.into_iter().chain(restored.take_session()) {
            self.forget(&session);
            self.close_channels();
        }
        self.restart = Some(AssociationRestart::new(restored.channels()));
        self.restart_association(now);
    }

    fn send_outbox(&mut self, now: Instant) {
        while let Some(packet) = self
            .restored
            .as_mut()
            .and_then(RestoredAssociation::poll_outbox)
        {
            self.transmit_or_hold(now, packet);
        }
    }
}

/// Establishes an rtc-sctp association locally by simulating the client's side of the handshake.
/// Returns rtc-sctp's verification tag and initial TSN.
fn establish(
    now: Instant,
    state: &AssociationState,
    endpoint: &mut Endpoint,
    session: &mut Session,
) -> Option<(u32, u32)> {
    let init = sent_by(now, &mut session.association)?;
    let chunk = wire::chunks(&init).find(|chunk| chunk.kind == wire::INIT)?;
    let tag = chunk.u32(4)?;
    let initial = chunk.u32(16)?;
    let mut value = Vec::with_capacity(16 + PARAMETERS.len());
    value.extend_from_slice(&state.client_tag.to_be_bytes());
    value.extend_from_slice(&state.window.to_be_bytes());
    value.extend_from_slice(&state.client_streams.0.to_be_bytes());
    value.extend_from_slice(&state.client_streams.1.to_be_bytes());
    value.extend_from_slice(&INITIAL_TSN.to_be_bytes());
    value.extend_from_slice(&PARAMETERS);
    for (kind, value) in [(wire::INIT_ACK, &value[..]), (wire::COOKIE_ACK, &[])] {
        let mut packet = Packet::new(tag);
        packet.push(kind, value);
        match endpoint.handle(now, PEER, None, packet.finish()?) {
            Some((handle, DatagramEvent::AssociationEvent(event))) if handle == session.handle => {
                session.association.handle_event(event);
            }
            _ => return None,
        }
        // Discard rtc-sctp's COOKIE ECHO.
        let _ = sent_by(now, &mut session.association);
    }
    (!session.association.is_handshaking()).then_some((tag, initial))
}

/// Returns the handshake packet that the association has queued.
fn sent_by(now: Instant, association: &mut Association) -> Option<Bytes> {
    let mut sent = None;
    while let Some(transmit) = association.poll_transmit(now) {
        if let Payload::RawEncode(packets) = transmit.message {
            sent = packets.into_iter().next_back();
        }
    }
    sent
}

/// Adds `offset` to the cumulative TSN and the duplicate TSNs of a SACK.
fn add_to_sack(chunk: &mut [u8], offset: u32) {
    wire::add_u32(chunk, 4, offset);
    let gaps = usize::from(wire::u16_at(chunk, 12).unwrap_or_default());
    for at in (16 + 4 * gaps..chunk.len()).step_by(4) {
        wire::add_u32(chunk, at, offset);
    }
}

/// Adds offsets to the request number, response number and last TSN in a RE-CONFIG chunk. Returns
/// the stream ids of each outgoing reset request.
fn translate_reset(chunk: &mut [u8], requests: u32, responses: u32, tsn: u32) -> Vec<Vec<u16>> {
    let parameters: Vec<_> = wire::parameters(chunk, wire::CHUNK_HEADER_LEN).collect();
    let mut resets = Vec::new();
    for (kind, at, len) in parameters {
        match kind {
            wire::RESET_OUTGOING => {
                wire::add_u32(chunk, at + 4, requests);
                wire::add_u32(chunk, at + 8, responses);
                wire::add_u32(chunk, at + 12, tsn);
                let ids = (at + 16..at + len).step_by(2);
                resets.push(ids.filter_map(|at| wire::u16_at(chunk, at)).collect());
            }
            wire::RESET_INCOMING => wire::add_u32(chunk, at + 4, requests),
            wire::RESET_RESPONSE => wire::add_u32(chunk, at + 4, responses),
            _ => {}
        }
    }
    resets
}
