//! Data channels (RFC 8831, RFC 8832, RFC 9260), built on rtc-sctp and rtc-datachannel.
//!
//! This module handles plaintext SCTP packets, and the transport handles encryption. The client
//! initiates the association, unless `start` does. After a takeover, this node restores or restarts it. The
//! [`ChannelPlan`] selects the side that opens the channels.
//!
//! Outgoing messages wait in a bounded queue per channel until rtc-sctp can send them.

mod channel;
mod flow_control;
mod message;
mod packet;
mod send;
mod slow_consumer;
mod start;
mod takeover;
mod undo;
mod wire;

#[cfg(test)]
pub(crate) mod tests;

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_model::media::Channel;
use rtc_datachannel::message::Message;
use rtc_datachannel::message::message_channel_ack::DataChannelAck;
use rtc_datachannel::message::message_channel_open::{
    CHANNEL_PRIORITY_NORMAL, ChannelType, DataChannelOpen,
};
use rtc_sctp::{
    Association, AssociationHandle, DatagramEvent, Endpoint, EndpointConfig, EndpointEvent, Event,
    Payload, PayloadProtocolIdentifier as Ppi, ReliabilityType, ServerConfig, StreamEvent,
    TimerConfig, TransportConfig,
};
use rtc_shared::TransportProtocol;
use rtc_shared::marshal::{Marshal, Unmarshal};

use crate::backlog::Share;
use crate::contain::contain;
use crate::discard::Discard;
use crate::lossy::TARGET_LATENCY;
use channel::{Outgoing, from_label, label};
use flow_control::FlowControl;
use slow_consumer::SlowConsumerDetector;
use start::Start;
use takeover::delivered::Delivered;
use takeover::restart::AssociationRestart;
use takeover::restore::RestoredAssociation;
use takeover::tracker::AssociationTracker;

pub use takeover::delivered::{MessageNumber, SentMessage, Tracking};
pub use takeover::hold::{Confirmation, LogUpdate, SackHold, Streams, Unreplicated};
pub use takeover::log::ReceiveLog;
pub(super) use takeover::restore::PreviousAssociation;
pub(crate) use takeover::tracker::AssociationState;

/// The side that opens the data channels.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChannelPlan {
    /// The client opens the channels with DCEP.
    Client,
    /// The server opens the channels with DCEP, as on the subscriber connection in dual peer
    /// connection mode.
    Server,
    /// The channels are pre-negotiated with stream ids 100, 101 and 102.
    Negotiated,
}

/// Size, rate and delay limits for one client's data channels.
#[derive(Clone, Debug)]
pub struct DataLimits {
    /// Maximum message size in bytes, in both directions.
    pub message_bytes_max: usize,
    /// Message rate above which a client gets backpressure. 0 disables the limit.
    pub messages_per_second: u32,
    /// Capacity of the reliable send queue in bytes. A client that falls further behind must reconnect.
    pub reliable_bytes_max: usize,
    /// Slow-consumer threshold in bits per second. Reliable messages to a slower client are
    /// dropped, so that it does not block their senders. With 0, they stay queued.
    pub slow_below_bps: u64,
    /// Capacity of each lossy send queue in bytes. A full queue drops its oldest messages.
    pub lossy_bytes_max: usize,
    /// Longest wait in the send queue of the lossy channel during congestion.
    pub lossy_target_latency: Duration,
    /// Longest wait in the send queue of the data track channel during congestion.
    pub data_track_target_latency: Duration,
    /// Whether SACKs wait for the [`Confirmation`] of a [`LogUpdate`].
    pub delays_sacks: bool,
}

impl Default for DataLimits {
    fn default() -> Self {
        Self {
            message_bytes_max: 256 * 1024,
            messages_per_second: 5_000,
            reliable_bytes_max: 16 * 1024 * 1024,
            slow_below_bps: 0,
            lossy_bytes_max: 2 * 1024 * 1024,
            lossy_target_latency: TARGET_LATENCY,
            data_track_target_latency: TARGET_LATENCY,
            delays_sacks: false,
        }
    }
}

/// Data channel counters, for one client or summed over many.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct DataCounts {
    /// Reliable messages that a client missed because it read too slowly
    /// ([`DataLimits::slow_below_bps`]).
    pub reliable_skipped: u64,
    /// Number of lossy messages dropped from the send queue in favor of newer messages.
    pub lossy_dropped: u64,
    /// Number of SACKs delayed because the client sent messages faster than their recipients read
    /// them.
    pub acks_delayed: u64,
}

impl std::ops::AddAssign for DataCounts {
    fn add_assign(&mut self, other: Self) {
        self.reliable_skipped += other.reliable_skipped;
        self.lossy_dropped += other.lossy_dropped;
        self.acks_delayed += other.acks_delayed;
    }
}

/// The reason why a message could not be queued.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SendError {
    /// The channel does not exist or is not open yet.
    #[error("the data channel is not open")]
    NotOpen,
    /// The reliable channel's send queue is full, or has been.
    #[error("the data channel's queue is full")]
    Full,
    /// The message is longer than allowed.
    #[error("the message is too long")]
    TooLong,
}

/// An event on a data channel.
#[derive(Debug)]
pub(super) enum SctpEvent {
    /// The channel is open for sending and receiving.
    Open(Channel),
    /// The client has missed a reliable message, and gets no further one.
    Overrun,
    /// A message from the client arrived on this channel.
    Data(Channel, Bytes, DeliveryToken),
    /// The standbys need this before the next SACK.
    Log(Box<LogUpdate>),
    /// The standbys need this at once, but nothing waits for them.
    Sent(SentMessage),
}

/// The replication and backpressure state of a received message, kept until the message is
/// delivered to its recipients.
#[derive(Debug)]
pub(super) struct DeliveryToken {
    /// Set if the message stays in the receive log until it is replicated.
    pub(super) unreplicated: Option<Unreplicated>,
    /// Counts the message in its sender's backlog of undelivered bytes until this guard is dropped.
    pub(super) share: Share,
}

/// Placeholder remote address for rtc-sctp. Each endpoint serves a single client.
const PEER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 9);
/// Maximum number of concurrent association handshakes. A client starts a new handshake if the INIT
/// ACK is late or if the client lost its state.
const PENDING_MAX: usize = 3;
/// Maximum number of open channels with application-defined labels per client.
const CUSTOM_MAX: usize = 256;
/// The channels that a node sends on, ordered by discriminant.
const CHANNELS: [Channel; 3] = [Channel::Reliable, Channel::Lossy, Channel::DataTrack];

/// An rtc-sctp association and its endpoint handle.
struct Session {
    handle: AssociationHandle,
    association: Box<Association>,
}

/// The SCTP association and data channels of one peer connection.
pub(super) struct Sctp {
    plan: ChannelPlan,
    /// Whether this node is the DTLS client, which uses even stream ids (RFC 8832 §6).
    is_dtls_client: bool,
    limits: DataLimits,
    endpoint: Endpoint,
    start: Start,
    current: Option<Session>,
    pending: VecDeque<Session>,
    /// Tracks the association state for takeover snapshots.
    tracker: AssociationTracker,
    pub(super) delivered: Delivered,
    /// The SCTP association state from the previous home, kept until this node starts to restore
    /// it.
    resumable: Option<PreviousAssociation>,
    /// Set if the association was restored from the previous home's snapshot.
    restored: Option<RestoredAssociation>,
    /// Set while an association restart is planned or in progress.
    restart: Option<AssociationRestart>,
    outgoing: [Outgoing; 3],
    pub(super) hold: SackHold,
    flow_control: FlowControl,
    undo: undo::UndoGuard,
    slow_consumer: SlowConsumerDetector,
    /// Time of the next slow-consumer check or window probe.
    check_at: Option<Instant>,
    transmits: VecDeque<Bytes>,
    /// Scratch buffer for outgoing packets, empty between calls.
    collected: Vec<Bytes>,
    events: VecDeque<SctpEvent>,
    /// Number of received messages dropped for an unknown stream or excessive size.
    dropped_in: u64,
    /// Stream ids of channels with application-defined labels.
    custom: Vec<u16>,
    /// Number of messages lost in a takeover, because only the previous home received their first
    /// fragments.
    truncated: u64,
}

impl Sctp {
    pub(super) fn new(plan: ChannelPlan, limits: DataLimits) -> Self {
        let transport = transport_config(&limits);
        let endpoint = Endpoint::new(
            PEER,
            TransportProtocol::UDP,
            Arc::new(EndpointConfig::new()),
            Some(Arc::new(ServerConfig::new(transport))),
        );
        let outgoing = CHANNELS.map(|channel| Outgoing::new(channel, &limits));
        Self {
            plan,
            is_dtls_client: false,
            hold: SackHold::default(),
            flow_control: FlowControl::new(limits.messages_per_second),
            undo: undo::UndoGuard::default(),
            slow_consumer: SlowConsumerDetector::new(limits.slow_below_bps),
            check_at: None,
            limits,
            endpoint,
            start: Start::Undecided,
            current: None,
            pending: VecDeque::new(),
            tracker: AssociationTracker::default(),
            delivered: Delivered::default(),
            resumable: None,
            restored: None,
            restart: None,
            outgoing,
            transmits: VecDeque::new(),
            collected: Vec::new(),
            events: VecDeque::new(),
            dropped_in: 0,
            custom: Vec::new(),
            truncated: 0,
        }
    }

    /// Sets whether this node is the DTLS client. Must be called before channels open.
    pub(super) const fn set_dtls_role(&mut self, is_client: bool) {
        self.is_dtls_client = is_client;
    }

    /// Queues a message. The reliable channel accepts messages before it is open.
    #[cfg(test)]
    pub(super) fn send(
        &mut self,
        now: Instant,
        channel: Channel,
        message: Bytes,
    ) -> Result<(), SendError> {
        self.send_shared(now, channel, message, None, None)
    }

    /// Queues a message. The `share` guard applies backpressure to the message's sender. The guard
    /// is dropped when the message leaves the queue or the receiving client stalls.
    pub(super) fn send_shared(
        &mut self,
        now: Instant,
        channel: Channel,
        message: Bytes,
        share: Option<Share>,
        tracking: Option<Tracking>,
    ) -> Result<(), SendError> {
        if message.len() > self.limits.message_bytes_max {
            return Err(SendError::TooLong);
        }
        let queued = match self.outgoing.get_mut(channel as usize) {
            Some(outgoing) if outgoing.is_reliable() => outgoing.push(message, share, tracking),
            Some(outgoing) => outgoing.push_lossy(now, message),
            None => return Err(SendError::NotOpen),
        };
        queued.and(self.drive(now).map_err(|_| SendError::NotOpen))
    }

    /// Handles a decrypted SCTP packet from the client.
    pub(super) fn handle(&mut self, now: Instant, packet: Bytes) -> Result<(), Discard> {
        let Some(packet) = packet::sanitize(packet)? else {
            return Ok(());
        };
        if self.flow_control.is_overrun_by(&packet) || self.hold.is_overrun_by(&packet) {
            return Err(Discard::LimitReached);
        }
        if self.ignores_init(&packet) {
            return Ok(());
        }
        self.slow_consumer.note_received(&packet);
        self.tracker.note_received(&packet);
        if self.tracker.state().map(|state| state.our_tag) == wire::tag(&packet) {
            self.delivered.note_received(&packet);
        }
        if let Some(restored) = &self.restored
            && restored.is_for(&packet)
        {
            return self.handle_restored_packet(now, packet);
        }
        self.deliver(now, packet.clone())?;
        // DATA may share a packet with the COOKIE ECHO.
        if self.promote(now) {
            self.start_log(wire::tag(&packet));
        }
        self.hold.note_received(&packet, self.streams());
        self.drive(now)
    }

    /// Passes a packet to rtc-sctp.
    fn deliver(&mut self, now: Instant, packet: Bytes) -> Result<(), Discard> {
        let packet = self.undo.disable_undo(&packet).unwrap_or(packet);
        let endpoint = &mut self.endpoint;
        let handled = contain("sctp", || endpoint.handle(now, PEER, None, packet));
        let Ok(handled) = handled else {
            return self.reset_after_panic();
        };
        match handled {
            None => return Err(Discard::Malformed),
            Some((handle, DatagramEvent::NewAssociation(association))) => {
                if self.pending.len() == PENDING_MAX
                    && let Some(oldest) = self.pending.pop_front()
                {
                    self.forget(&oldest);
                }
                self.pending.push_back(Session {
                    handle,
                    association: Box::new(association),
                });
            }
            Some((handle, DatagramEvent::AssociationEvent(event))) => {
                let session = self
                    .current
                    .iter_mut()
                    .chain(&mut self.pending)
                    .find(|session| session.handle == handle)
                    .ok_or(Discard::DtlsRefused)?;
                let association = &mut session.association;
                if contain("sctp", || association.handle_event(event)).is_err() {
                    return self.reset_after_panic();
                }
            }
            Some(_) => return Err(Discard::DtlsRefused),
        }
        Ok(())
    }

    /// Returns the association state for a takeover snapshot.
    pub(super) fn state(&self) -> Option<&AssociationState> {
        self.tracker
            .state()
            .or_else(|| self.resumable.as_ref().map(|previous| &previous.state))
    }

    pub(super) fn poll_transmit(&mut self) -> Option<Bytes> {
        self.transmits.pop_front()
    }

    pub(super) fn poll_event(&mut self) -> Option<SctpEvent> {
        self.events.pop_front()
    }

    pub(super) fn is_open(&self, channel: Channel) -> bool {
        self.outgoing[channel as usize].is_open()
    }

    pub(super) fn counts(&self) -> DataCounts {
        let dropped = |channel| self.outgoing[channel as usize].dropped();
        DataCounts {
            reliable_skipped: dropped(Channel::Reliable),
            lossy_dropped: dropped(Channel::Lossy) + dropped(Channel::DataTrack),
            acks_delayed: self.flow_control.delayed(),
        }
    }

    /// Returns the number of received messages that were dropped: unknown stream, too long, or
    /// truncated by a takeover.
    pub(super) fn dropped_in(&self) -> u64 {
        let truncated = self
            .restored
            .as_ref()
            .map_or(0, RestoredAssociation::truncated);
        self.dropped_in + self.truncated + truncated
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        let sessions = self.current.iter().chain(&self.pending);
        sessions
            .filter_map(|session| session.association.poll_timeout())
            .chain(self.restart.as_ref().and_then(AssociationRestart::deadline))
            .chain(
                self.restored
                    .as_ref()
                    .and_then(RestoredAssociation::deadline),
            )
            .chain(self.hold.deadline())
            .chain(self.flow_control.deadline())
            .chain(self.check_at)
            .min()
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        let mut sessions = self.current.iter_mut().chain(&mut self.pending);
        let due = sessions.try_for_each(|session| {
            let association = &mut session.association;
            if association.poll_timeout().is_some_and(|due| due <= now) {
                contain("sctp", || association.handle_timeout(now))
            } else {
                Ok(())
            }
        });
        self.retransmit_handshake(now);
        self.handle_restored_timeout(now);
        self.transmit_released(now);
        // Ignore the error. Callers use it only to count discarded packets, and no packet was
        // received here.
        let _ = match due {
            Ok(()) => self.drive(now),
            Err(_) => self.reset_after_panic(),
        };
        self.events
            .extend(self.hold.poll_update(now).map(Box::new).map(SctpEvent::Log));
    }

    /// Processes association events, flushes the send queues and collects outgoing packets.
    fn drive(&mut self, now: Instant) -> Result<(), Discard> {
        self.drive_once(now)?;
        // After a takeover, an outgoing SACK can make buffered incoming chunks deliverable. Pass
        // those chunks to rtc-sctp now.
        while let Some(packet) = self
            .restored
            .as_mut()
            .and_then(RestoredAssociation::poll_inbox)
        {
            self.deliver(now, packet)?;
            self.drive_once(now)?;
        }
        Ok(())
    }

    fn drive_once(&mut self, now: Instant) -> Result<(), Discard> {
        self.check_at = None;
        self.promote(now);
        let Some(mut session) = self.current.take() else {
            self.collect_pending(now);
            return Ok(());
        };
        let association = &mut session.association;
        let mut sent = std::mem::take(&mut self.collected);
        let driven = contain("sctp", || {
            self.handle_events(now, association);
            self.flush_queues(now, association);
            collect(now, association, &mut sent);
        });
        self.transmit(now, session.handle, &mut sent);
        self.collected = sent;
        if driven.is_err() {
            self.current = Some(session);
            return self.reset_after_panic();
        }
        if session.association.is_closed() {
            self.forget(&session);
            self.close_channels();
            self.abandon_restored();
            self.hold.reset(None);
            self.flow_control.clear();
        } else {
            self.current = Some(session);
            self.tracker
                .set_channels(self.outgoing.each_ref().map(Outgoing::stream));
        }
        self.collect_pending(now);
        Ok(())
    }

    /// Switches to a pending SCTP association once its handshake has completed. Returns whether it did.
    fn promote(&mut self, now: Instant) -> bool {
        let ready = self
            .pending
            .iter()
            .position(|session| !session.association.is_handshaking());
        let Some(session) = ready.and_then(|at| self.pending.remove(at)) else {
            return false;
        };
        let is_ours = |handle| self.restart.as_ref().is_some_and(|r| r.initiated(handle));
        // Drop the client's earlier handshake attempts. Keep this node's own attempt, which may
        // still complete after an INIT collision and replace the association (RFC 9260 §5.2.4, case
        // B).
        let (kept, others): (VecDeque<_>, VecDeque<_>) = std::mem::take(&mut self.pending)
            .into_iter()
            .partition(|other| is_ours(other.handle));
        // After a new DTLS handshake, Chromium starts an association itself and keeps its channels.
        let restarted_channels = match std::mem::replace(&mut self.start, Start::Done) {
            Start::Initiated { .. } => None,
            _ => self.restart.as_ref().map(AssociationRestart::channels),
        };
        self.restart
            .take_if(|restart| restart.initiated(session.handle));
        self.pending = kept;
        for other in others.into_iter().chain(self.current.take()) {
            self.forget(&other);
        }
        self.close_channels();
        self.abandon_restored();
        self.hold.reset(None);
        self.flow_control.clear();
        self.undo = undo::UndoGuard::default();
        self.current = Some(session);
        match restarted_channels {
            None => self.open_channels(now),
            // The client may have the channels already, and then ignores a second DATA_CHANNEL_OPEN.
            Some(channels) if channels.is_empty() => {
                self.open_channels(now);
                CHANNELS
                    .into_iter()
                    .for_each(|channel| self.confirm(channel));
            }
            Some(channels) => self.open_negotiated(&channels),
        }
        true
    }

    fn collect_pending(&mut self, now: Instant) {
        let mut broken = false;
        for session in &mut self.pending {
            let association = &mut session.association;
            let mut sent = Vec::new();
            broken |= contain("sctp", || collect(now, association, &mut sent)).is_err();
            if let Some(restart) = &mut self.restart {
                restart.sent(now, session.handle, sent.iter());
            }
            sent.iter()
                .for_each(|packet| self.tracker.note_sent(packet));
            self.transmits.extend(sent);
        }
        // Reset the SCTP state only after a panic. Keep associations that appear closed, because
        // rtc-sctp also reports that state while it awaits the COOKIE ECHO.
        if broken {
            let _ = self.reset_after_panic();
        }
    }

    /// Queues an association's outgoing packets. After a takeover, their TSNs are translated. A
    /// SACK may be delayed until its data is replicated, or to slow the client down.
    fn transmit(&mut self, now: Instant, handle: AssociationHandle, packets: &mut Vec<Bytes>) {
        packets
            .iter()
            .for_each(|packet| self.undo.note_sent(packet));
        for packet in packets.drain(..) {
            let packet = match &mut self.restored {
                Some(restored) if restored.handle() == handle => restored.translate(now, &packet),
                _ => Some(packet),
            };
            if let Some(packet) = packet {
                self.track_sent(&packet);
                self.transmit_or_hold(now, packet);
            }
        }
    }

    /// Queues a packet for transmission and records it in the association tracker. Packets are
    /// recorded this late so that takeover snapshots never include an unsent SACK.
    fn queue_transmit(&mut self, packet: Option<Bytes>) {
        if let Some(packet) = packet {
            let packet = self.slow_consumer.request_immediate_sack(packet);
            self.tracker.note_sent(&packet);
            self.transmits.push_back(packet);
        }
    }

    fn forget(&mut self, session: &Session) {
        self.endpoint
            .handle_event(session.handle, EndpointEvent::drained());
    }

    /// Discards all rtc-sctp state after a contained panic. The client may start a new association.
    fn reset_after_panic(&mut self) -> Result<(), Discard> {
        let queues = std::mem::replace(self, Self::new(self.plan, self.limits.clone()));
        self.is_dtls_client = queues.is_dtls_client;
        self.start = Start::Done;
        self.events = queues.events;
        self.hold = queues.hold;
        self.hold.reset(None);
        self.dropped_in = queues.dropped_in;
        self.truncated = queues.truncated;
        Err(Discard::DtlsRefused)
    }

    /// Opens the server-initiated or pre-negotiated channels on a new association.
    fn open_channels(&mut self, now: Instant) {
        match self.plan {
            ChannelPlan::Client => {}
            ChannelPlan::Negotiated => self.open_negotiated(&self.planned_channels()),
            ChannelPlan::Server => {
                for (channel, id) in self.planned_channels() {
                    self.open_stream(channel, id);
                    let (channel_type, reliability_parameter) = match channel {
                        Channel::Reliable | Channel::Custom => (ChannelType::Reliable, 0),
                        Channel::Lossy | Channel::DataTrack => {
                            (ChannelType::PartialReliableRexmitUnordered, 0)
                        }
                    };
                    let open = Message::DataChannelOpen(DataChannelOpen {
                        channel_type,
                        priority: CHANNEL_PRIORITY_NORMAL,
                        reliability_parameter,
                        label: label(channel).as_bytes().to_vec(),
                        protocol: Vec::new(),
                    });
                    if let Some(session) = &mut self.current {
                        write_dcep(now, &mut session.association, id, &open);
                    }
                }
            }
        }
    }

    /// Opens pre-negotiated or restored channels without DCEP.
    fn open_negotiated(&mut self, channels: &[(Channel, u16)]) {
        for (channel, id) in channels {
            self.open_stream(*channel, *id);
            self.confirm(*channel);
        }
    }

    /// Opens stream `id` on the current association and binds `channel` to it.
    fn open_stream(&mut self, channel: Channel, id: u16) {
        let Some(session) = &mut self.current else {
            return;
        };
        if let Ok(mut stream) = session.association.open_stream(id, Ppi::Binary)
            && channel != Channel::Reliable
        {
            // Ignore the error, which occurs only if the stream is closed.
            let _ = stream.set_reliability_params(true, ReliabilityType::Rexmit, 0);
        }
        self.outgoing[channel as usize].bind(id);
    }

    fn handle_events(&mut self, now: Instant, association: &mut Association) {
        while let Some(event) = association.poll() {
            match event {
                Event::Stream(StreamEvent::Readable { id }) => self.read(now, association, id),
                Event::Stream(StreamEvent::Opened { .. }) => {
                    while association.accept_stream().is_some() {}
                }
                // Despite its name, this event reports that the client closed the stream `id`.
                Event::AssociationLost { id, .. } => {
                    self.custom.retain(|open| *open != id);
                    self.tracker.set_custom(&self.custom);
                    if let Some(outgoing) = self.outgoing.iter_mut().find(|o| o.is_bound_to(id)) {
                        outgoing.close();
                    }
                }
                _ => {}
            }
        }
    }

    fn read(&mut self, now: Instant, association: &mut Association, id: u16) {
        loop {
            let read = association.stream(id).map(|mut stream| stream.read_sctp());
            let Ok(Ok(Some(message))) = read else {
                return;
            };
            if message.ppi == Ppi::Dcep {
                if let Ok(bytes) = message.to_payload(self.limits.message_bytes_max)
                    && bytes[..] != takeover::log::PLACEHOLDER
                {
                    self.handle_dcep(now, association, id, bytes.freeze());
                }
                continue;
            }
            let channel = CHANNELS
                .into_iter()
                .find(|c| self.outgoing[*c as usize].is_bound_to(id))
                .or(self.custom.contains(&id).then_some(Channel::Custom));
            let payload = match message.ppi {
                Ppi::StringEmpty | Ppi::BinaryEmpty => Ok(Bytes::new()),
                _ => message
                    .to_payload(self.limits.message_bytes_max)
                    .map(Into::into),
            };
            match (channel, payload) {
                (Some(channel), Ok(payload)) => {
                    // Incoming data proves that the client has opened the channel, even if the DCEP
                    // ACK has not arrived yet.
                    self.confirm(channel);
                    let token = DeliveryToken {
                        unreplicated: if channel.is_lossy() {
                            None
                        } else {
                            self.hold.register(now)
                        },
                        share: self.flow_control.add(now, payload.len()),
                    };
                    self.events
                        .push_back(SctpEvent::Data(channel, payload, token));
                }
                _ => self.dropped_in += 1,
            }
        }
    }

    fn handle_dcep(
        &mut self,
        now: Instant,
        association: &mut Association,
        id: u16,
        mut bytes: Bytes,
    ) {
        match Message::unmarshal(&mut bytes) {
            Ok(Message::DataChannelOpen(open)) => {
                let channel = from_label(&open.label);
                if channel.is_none() && !self.custom.contains(&id) {
                    if self.custom.len() >= CUSTOM_MAX {
                        self.dropped_in += 1;
                        return;
                    }
                    self.custom.push(id);
                    self.tracker.set_custom(&self.custom);
                }
                let (unordered, reliability) = match open.channel_type {
                    ChannelType::Reliable => (false, ReliabilityType::Reliable),
                    ChannelType::ReliableUnordered => (true, ReliabilityType::Reliable),
                    ChannelType::PartialReliableRexmit => (false, ReliabilityType::Rexmit),
                    ChannelType::PartialReliableRexmitUnordered => (true, ReliabilityType::Rexmit),
                    ChannelType::PartialReliableTimed => (false, ReliabilityType::Timed),
                    _ => (true, ReliabilityType::Timed),
                };
                if let Ok(mut stream) = association.stream(id) {
                    let parameter = open.reliability_parameter;
                    let _ = stream.set_reliability_params(unordered, reliability, parameter);
                }
                write_dcep(
                    now,
                    association,
                    id,
                    &Message::DataChannelAck(DataChannelAck),
                );
                if let Some(channel) = channel {
                    self.outgoing[channel as usize].bind(id);
                    self.confirm(channel);
                }
            }
            Ok(Message::DataChannelAck(_)) => {
                let channel = CHANNELS
                    .into_iter()
                    .find(|c| self.outgoing[*c as usize].is_bound_to(id));
                if let Some(channel) = channel {
                    self.confirm(channel);
                }
            }
            _ => self.dropped_in += 1,
        }
    }

    fn confirm(&mut self, channel: Channel) {
        if self
            .outgoing
            .get_mut(channel as usize)
            .is_some_and(Outgoing::confirm)
        {
            self.events.push_back(SctpEvent::Open(channel));
        }
    }

    fn close_channels(&mut self) {
        self.delivered.abandon();
        self.outgoing.iter_mut().for_each(Outgoing::close);
    }
}

fn transport_config(limits: &DataLimits) -> TransportConfig {
    // Allow enough retransmissions for the association to survive an ICE restart. The T3-rtx
    // timeout starts at about a second and doubles each time.
    let timers = TimerConfig {
        max_t3_rtx_retrans: 12,
        ..TimerConfig::default()
    };
    TransportConfig::default()
        .with_max_message_size(u32::try_from(limits.message_bytes_max).unwrap_or(u32::MAX))
        .with_timer_config(timers)
        .with_rack_tlp(true)
}

fn write_dcep(now: Instant, association: &mut Association, id: u16, message: &Message) {
    if let (Ok(mut stream), Ok(bytes)) = (association.stream(id), message.marshal()) {
        // The write fails only on a closed stream, which needs no DCEP message.
        let _ = stream.write_chunk_with_ppi(now, &bytes.freeze(), Ppi::Dcep);
    }
}

/// Drains the association's outgoing packets into `transmits`.
fn collect(now: Instant, association: &mut Association, transmits: &mut impl Extend<Bytes>) {
    while let Some(transmit) = association.poll_transmit(now) {
        if let Payload::RawEncode(packets) = transmit.message {
            transmits.extend(packets);
        }
    }
}
