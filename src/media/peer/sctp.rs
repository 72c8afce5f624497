//! Data channels: rtc-sctp carries the messages, rtc-datachannel's DCEP names the channels.
//!
//! The transport feeds decrypted packets and encrypts what is polled. The client opens the
//! association, unless it has one with another node already, which is continued (`takeover::restore`)
//! or, if that cannot be, begun anew (`restart`); who opens the channels is the [`ChannelPlan`].
//! What is sent waits in a bounded queue per channel in front of the library, which itself gets
//! only as much as it can soon send. A client that sends faster than others read is slowed down
//! (`brake`); one that reads too slowly misses messages (`uptake`). RFC 8831, RFC 8832, RFC 9260.

mod brake;
mod channel;
mod message;
mod packet;
mod takeover;
mod uptake;
mod wire;

#[cfg(test)]
pub(crate) mod tests;

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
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
use crate::command::Channel;
use crate::discard::Discard;
use crate::peer::contain::contain;
use crate::reach::Reachability;
use brake::Brake;
use channel::{Outgoing, label, labelled};
use takeover::hold::Hold;
use takeover::restart::AssociationRestart;
use takeover::restore::RestoredAssociation;
use takeover::tracker::AssociationTracker;
use uptake::{Pace, Uptake};

pub(super) use takeover::restore::PreviousAssociation;
pub(crate) use takeover::tracker::AssociationState;

/// Who opens the data channels.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChannelPlan {
    /// The client, in-band.
    Client,
    /// We do, in-band, `_reliable` and `_lossy`: LiveKit's v0 subscriber connection.
    Server,
    /// Nobody: ids 100, 101 and 102 are agreed on beforehand.
    Negotiated,
}

/// Limits of data channels.
#[derive(Clone, Debug)]
pub struct DataLimits {
    /// Longest message, both ways.
    pub message_bytes_max: usize,
    /// Messages that a client may send per second; 0: no limit. Beyond it the client is slowed
    /// down.
    pub messages_per_second: u32,
    /// Bytes that may wait to be sent on the reliable channel; more is refused.
    pub reliable_bytes_max: usize,
    /// Bits per second. A client that takes its reliable messages more slowly than this misses
    /// messages, so that their senders need not wait for it. 0: senders wait for every client.
    pub slow_below_bps: u64,
    /// As much on each of the lossy channels; more pushes out the oldest.
    pub lossy_bytes_max: usize,
    /// How long the acknowledgement of a reliable message waits for the message to be safe
    /// ([`Command::DataSafe`](crate::command::Command::DataSafe)); zero: not at all.
    pub hold_max: Duration,
    /// Whether others hear this node: while they do not, it waits longer. `None`: they do.
    pub reach: Option<Reachability>,
}

impl Default for DataLimits {
    fn default() -> Self {
        Self {
            message_bytes_max: 256 * 1024,
            messages_per_second: 5_000,
            reliable_bytes_max: 16 * 1024 * 1024,
            slow_below_bps: 100_000,
            lossy_bytes_max: 256 * 1024,
            hold_max: Duration::ZERO,
            reach: None,
        }
    }
}

/// Events on the data channels of one client, or of all.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct DataCounts {
    /// Reliable messages that a client missed because it read too slowly
    /// ([`DataLimits::slow_below_bps`]).
    pub reliable_skipped: u64,
    /// Lossy messages that newer ones replaced before they were sent.
    pub lossy_dropped: u64,
    /// Acknowledgements delayed because the client sent faster than others read.
    pub acks_delayed: u64,
}

impl std::ops::AddAssign for DataCounts {
    fn add_assign(&mut self, other: Self) {
        self.reliable_skipped += other.reliable_skipped;
        self.lossy_dropped += other.lossy_dropped;
        self.acks_delayed += other.acks_delayed;
    }
}

/// Why a message was not taken.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SendError {
    /// The client has no such channel, or not yet.
    #[error("the data channel is not open")]
    NotOpen,
    /// Too much waits on the reliable channel already.
    #[error("the data channel's queue is full")]
    Full,
    /// The message is longer than allowed.
    #[error("the message is too long")]
    TooLong,
}

/// What happened.
#[derive(Debug)]
pub(super) enum SctpEvent {
    /// Messages can be sent and received on it.
    Open(Channel),
    /// A message arrived.
    Data(Channel, Bytes, Token),
}

/// Comes with a message, and is kept until the readers have it.
#[derive(Debug)]
pub(super) struct Token {
    /// To be given to [`Sctp::safe`]; 0: nothing waits for that.
    pub(super) number: u64,
    /// The message's part of its sender's backlog.
    pub(super) share: Share,
}

/// The library's name for the one client.
const PEER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 9);
/// Associations that a client may have begun and not finished. It begins another when the answer to
/// its first packet was late, and after it lost its state.
const PENDING_MAX: usize = 3;
/// Bytes handed to the library ahead of time per lossy stream. They can no longer be replaced by
/// newer messages. For the reliable stream see [`Uptake::ahead`].
const IN_LIBRARY_LOSSY: usize = 64 * 1024;
/// Time between two looks at a client whose senders wait, in case nothing arrives from it.
const LOOK: Duration = Duration::from_millis(100);
/// Channels with labels of the application's own that one client may open.
const CUSTOM_MAX: usize = 8;
/// The channels that a node sends on, in the order of their numbers.
const CHANNELS: [Channel; 3] = [Channel::Reliable, Channel::Lossy, Channel::DataTrack];

/// One association under way.
struct Session {
    handle: AssociationHandle,
    association: Box<Association>,
}

/// One connection's data channels.
pub(super) struct Sctp {
    plan: ChannelPlan,
    /// The node is the DTLS client, which opens streams with even ids, the server with odd ones.
    is_dtls_client: bool,
    limits: DataLimits,
    endpoint: Endpoint,
    current: Option<Session>,
    pending: VecDeque<Session>,
    /// Where the association stands, for another node.
    tracker: AssociationTracker,
    /// Where another node's association stood that is to be continued here.
    resumable: Option<PreviousAssociation>,
    /// The client's association is continued from another node.
    restored: Option<RestoredAssociation>,
    /// The client's association is to be begun anew from here.
    restart: Option<AssociationRestart>,
    outgoing: [Outgoing; 3],
    hold: Hold,
    brake: Brake,
    uptake: Uptake,
    /// When to look at the client next, if senders wait for it.
    look_at: Option<Instant>,
    transmits: VecDeque<Bytes>,
    /// Room for what an association sends; empty.
    collected: Vec<Bytes>,
    events: VecDeque<SctpEvent>,
    /// Messages that came on streams without a channel of ours, or were too long.
    dropped_in: u64,
    /// Streams of channels with labels of the application's own.
    custom: Vec<u16>,
    /// Messages of which the former node had the beginning.
    torn: u64,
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
            hold: Hold::new(limits.hold_max, limits.reach.clone()),
            brake: Brake::new(limits.messages_per_second),
            uptake: Uptake::new(limits.slow_below_bps),
            look_at: None,
            limits,
            endpoint,
            current: None,
            pending: VecDeque::new(),
            tracker: AssociationTracker::default(),
            resumable: None,
            restored: None,
            restart: None,
            outgoing,
            transmits: VecDeque::new(),
            collected: Vec::new(),
            events: VecDeque::new(),
            dropped_in: 0,
            custom: Vec::new(),
            torn: 0,
        }
    }

    /// Says whether the node is the DTLS client. To be called before channels open.
    pub(super) const fn set_dtls_role(&mut self, is_client: bool) {
        self.is_dtls_client = is_client;
    }

    /// Queues a message. On the reliable channel it may come before the channel is open.
    #[cfg(test)]
    pub(super) fn send(
        &mut self,
        now: Instant,
        channel: Channel,
        message: Bytes,
    ) -> Result<(), SendError> {
        self.send_shared(now, channel, message, None)
    }

    /// The same with the message's part of its sender's backlog: dropped once the client has taken
    /// the message, or is too slow for it.
    pub(super) fn send_shared(
        &mut self,
        now: Instant,
        channel: Channel,
        message: Bytes,
        share: Option<Share>,
    ) -> Result<(), SendError> {
        if message.len() > self.limits.message_bytes_max {
            return Err(SendError::TooLong);
        }
        self.outgoing
            .get_mut(channel as usize)
            .ok_or(SendError::NotOpen)?
            .push(message, share)?;
        self.drive(now).map_err(|_| SendError::NotOpen)
    }

    /// A message that was given out with this number is safe.
    pub(super) fn safe(&mut self, now: Instant, number: u64) {
        self.hold.take(number);
        self.transmit_released(now);
    }

    /// Whether others may lack what the client said last; `was_cut_off`: this node until now.
    pub(super) fn may_lose(&self, now: Instant, was_cut_off: bool) -> bool {
        self.hold.may_lose(now, was_cut_off)
    }

    /// Nothing is waited for any more: what was given out until now is kept elsewhere.
    pub(super) fn all_safe(&mut self, now: Instant) {
        self.hold.take_all();
        self.transmit_released(now);
        let last = self.brake.release();
        self.put(last);
    }

    /// Takes a decrypted packet.
    pub(super) fn handle(&mut self, now: Instant, packet: Bytes) -> Result<(), Discard> {
        let Some(packet) = packet::sanitize(packet)? else {
            return Ok(());
        };
        if self.brake.is_overrun_by(&packet) {
            return Err(Discard::LimitReached);
        }
        self.uptake.note_received(&packet);
        self.tracker.note_received(&packet);
        if let Some(restored) = &self.restored
            && restored.is_for(&packet)
        {
            return self.handle_restored_packet(now, packet);
        }
        self.deliver(now, packet)?;
        self.drive(now)
    }

    /// Gives the library a packet.
    fn deliver(&mut self, now: Instant, packet: Bytes) -> Result<(), Discard> {
        let endpoint = &mut self.endpoint;
        let handled = contain("sctp", || endpoint.handle(now, PEER, None, packet));
        let Ok(handled) = handled else {
            return self.give_up();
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
                    return self.give_up();
                }
            }
            Some(_) => return Err(Discard::DtlsRefused),
        }
        Ok(())
    }

    /// Where the association stands, for another node to continue it.
    pub(super) fn state(&self) -> Option<&AssociationState> {
        self.tracker
            .state()
            .or_else(|| self.resumable.as_ref().map(|former| &former.state))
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
            acks_delayed: self.brake.delayed(),
        }
    }

    /// Messages received that belong to no channel, are too long, or of which another node had the
    /// beginning.
    pub(super) fn dropped_in(&self) -> u64 {
        let torn = self.restored.as_ref().map_or(0, RestoredAssociation::torn);
        self.dropped_in + self.torn + torn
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
            .chain(self.brake.deadline())
            .chain(self.look_at)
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
        self.repeat_handshake(now);
        self.handle_restored_timeout(now);
        self.hold.handle_timeout(now);
        self.transmit_released(now);
        // Both outcomes are final here: a packet's sender would be told why, time is not.
        let _ = match due {
            Ok(()) => self.drive(now),
            Err(_) => self.give_up(),
        };
    }

    /// Moves everything that can move: events up, queues down, packets out.
    fn drive(&mut self, now: Instant) -> Result<(), Discard> {
        self.drive_once(now)?;
        // What the library sent may tell what it can have next.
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
        self.look_at = None;
        self.promote(now);
        let Some(mut session) = self.current.take() else {
            self.collect_pending(now);
            return Ok(());
        };
        let association = &mut session.association;
        let mut sent = std::mem::take(&mut self.collected);
        let driven = contain("sctp", || {
            self.take_events(now, association);
            self.pump(now, association);
            collect(now, association, &mut sent);
        });
        self.transmit(now, session.handle, &mut sent);
        self.collected = sent;
        if driven.is_err() {
            self.current = Some(session);
            return self.give_up();
        }
        if session.association.is_closed() {
            self.forget(&session);
            self.close_channels();
            self.abandon_restored();
            self.hold.clear();
            self.brake.clear();
        } else {
            self.current = Some(session);
        }
        self.collect_pending(now);
        Ok(())
    }

    /// Makes a pending association the current one when the client has confirmed it.
    fn promote(&mut self, now: Instant) {
        let ready = self
            .pending
            .iter()
            .position(|session| !session.association.is_handshaking());
        let Some(session) = ready.and_then(|at| self.pending.remove(at)) else {
            return;
        };
        let is_ours = |handle| self.restart.as_ref().is_some_and(|r| r.is_by(handle));
        // The client chose this one; the others are its earlier attempts. Only where both ends began
        // at once the one from here may follow, and then counts (RFC 9260 §5.2.4, case B).
        let (kept, others): (VecDeque<_>, VecDeque<_>) = std::mem::take(&mut self.pending)
            .into_iter()
            .partition(|other| is_ours(other.handle));
        let restarted_channels = if is_ours(session.handle) {
            let restart = self.restart.take();
            restart
                .map(|restart| restart.channels())
                .unwrap_or_default()
        } else {
            Vec::new()
        };
        self.pending = kept;
        for other in others.into_iter().chain(self.current.take()) {
            self.forget(&other);
        }
        self.close_channels();
        self.abandon_restored();
        self.hold.clear();
        self.brake.clear();
        self.current = Some(session);
        if restarted_channels.is_empty() {
            self.open_channels(now);
        } else {
            self.open_agreed(&restarted_channels);
        }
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
        // Those that failed stay until newer ones push them out: before the client's confirmation the
        // library calls the good ones closed as well.
        if broken {
            let _ = self.give_up();
        }
    }

    /// Sends what an association sends, in the client's numbers.
    fn transmit(&mut self, now: Instant, handle: AssociationHandle, packets: &mut Vec<Bytes>) {
        for packet in packets.drain(..) {
            let packet = match &mut self.restored {
                Some(restored) if restored.handle() == handle => restored.translate(now, &packet),
                _ => Some(packet),
            };
            let packet = packet.and_then(|packet| self.hold.pass(now, packet));
            let packet = packet.and_then(|packet| self.brake.pass(now, packet));
            self.put(packet);
        }
    }

    /// Sends what waits no longer.
    fn transmit_released(&mut self, now: Instant) {
        while let Some(packet) = self.hold.poll() {
            let packet = self.brake.pass(now, packet);
            self.put(packet);
        }
        let packet = self.brake.poll(now);
        self.put(packet);
    }

    /// Sends a packet. Only now it counts as acknowledged for another node.
    fn put(&mut self, packet: Option<Bytes>) {
        if let Some(packet) = packet {
            let packet = self.uptake.hurry(packet);
            self.tracker.note_sent(&packet);
            self.transmits.push_back(packet);
        }
    }

    fn forget(&mut self, session: &Session) {
        self.endpoint
            .handle_event(session.handle, EndpointEvent::drained());
    }

    /// After a panic in the library: all its state goes, the client may begin anew.
    fn give_up(&mut self) -> Result<(), Discard> {
        let queues = std::mem::replace(self, Self::new(self.plan, self.limits.clone()));
        self.is_dtls_client = queues.is_dtls_client;
        self.events = queues.events;
        self.hold = queues.hold;
        self.hold.clear();
        self.dropped_in = queues.dropped_in;
        self.torn = queues.torn;
        Err(Discard::DtlsRefused)
    }

    /// Opens what is ours to open on a new association.
    fn open_channels(&mut self, now: Instant) {
        match self.plan {
            ChannelPlan::Client => {}
            ChannelPlan::Negotiated => {
                let ids = CHANNELS.into_iter().zip([100, 101, 102]);
                self.open_agreed(&ids.collect::<Vec<_>>());
            }
            ChannelPlan::Server => {
                // RFC 8832 §6.
                let first = u16::from(!self.is_dtls_client);
                for (channel, id) in CHANNELS.into_iter().zip([first, first + 2, first + 4]) {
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

    /// Opens channels that both sides know of.
    fn open_agreed(&mut self, channels: &[(Channel, u16)]) {
        for (channel, id) in channels {
            self.open_stream(*channel, *id);
            self.confirm(*channel);
        }
    }

    /// Opens a stream of the current association for a channel of ours.
    fn open_stream(&mut self, channel: Channel, id: u16) {
        let Some(session) = &mut self.current else {
            return;
        };
        if let Ok(mut stream) = session.association.open_stream(id, Ppi::Binary)
            && channel != Channel::Reliable
        {
            // It fails on closed streams only.
            let _ = stream.set_reliability_params(true, ReliabilityType::Rexmit, 0);
        }
        self.outgoing[channel as usize].bind(id);
    }

    fn take_events(&mut self, now: Instant, association: &mut Association) {
        while let Some(event) = association.poll() {
            match event {
                Event::Stream(StreamEvent::Readable { id }) => self.read(now, association, id),
                Event::Stream(StreamEvent::Opened { .. }) => {
                    while association.accept_stream().is_some() {}
                }
                // The client closed a stream.
                Event::AssociationLost { id, .. } => {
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
                if let Ok(bytes) = message.to_payload(self.limits.message_bytes_max) {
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
                    // A client that sends has the channel open, though its ACK may be late.
                    self.confirm(channel);
                    let token = Token {
                        number: match channel {
                            Channel::Reliable => self.hold.give(),
                            Channel::Lossy | Channel::DataTrack | Channel::Custom => 0,
                        },
                        share: self.brake.add(now, payload.len()),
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
                let channel = labelled(&open.label);
                if channel.is_none() && !self.custom.contains(&id) {
                    if self.custom.len() == CUSTOM_MAX {
                        self.dropped_in += 1;
                        return;
                    }
                    self.custom.push(id);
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

    /// Hands queued messages to the library while it has room.
    fn pump(&mut self, now: Instant, association: &mut Association) {
        for outgoing in &mut self.outgoing {
            let Some(id) = outgoing.stream() else {
                continue;
            };
            let Ok(mut stream) = association.stream(id) else {
                outgoing.close();
                continue;
            };
            let ahead_max = if outgoing.is_reliable() {
                self.uptake.ahead(now)
            } else {
                IN_LIBRARY_LOSSY
            };
            while let Ok(ahead) = stream.buffered_amount()
                && ahead < ahead_max
                && let Some(len) = outgoing.next_len()
            {
                if outgoing.is_reliable() && !self.uptake.has_room(now, ahead, len) {
                    break;
                }
                let Some(message) = outgoing.pop() else {
                    break;
                };
                let written = if message.is_empty() {
                    stream.write_chunk_with_ppi(now, &Bytes::from_static(&[0]), Ppi::BinaryEmpty)
                } else {
                    stream.write_chunk_with_ppi(now, &message, Ppi::Binary)
                };
                if written.is_err() {
                    outgoing.close();
                    break;
                }
            }
            if !outgoing.is_reliable() {
                continue;
            }
            let ahead = stream.buffered_amount().unwrap_or_default() as u64;
            let taken = outgoing.written().saturating_sub(ahead);
            self.uptake
                .note(now, taken, outgoing.is_waiting(), ahead == 0);
            match self.uptake.pace(now) {
                Pace::Steady => {}
                Pace::Away => outgoing.let_senders_go(),
                Pace::Slow => outgoing.skip(),
            }
            let look_at = outgoing.has_senders_waiting().then(|| now + LOOK);
            let probe_at = self.uptake.deadline().filter(|_| outgoing.is_waiting());
            self.look_at = look_at.into_iter().chain(probe_at).min();
        }
    }

    fn close_channels(&mut self) {
        self.outgoing.iter_mut().for_each(Outgoing::close);
    }
}

fn transport_config(limits: &DataLimits) -> TransportConfig {
    // The peer may be gone for the length of an ICE restart; the library counts expiries of a timer
    // that doubles from about a second.
    let timers = TimerConfig {
        max_t3_rtx_retrans: 12,
        ..TimerConfig::default()
    };
    TransportConfig::default()
        .with_max_message_size(u32::try_from(limits.message_bytes_max).unwrap_or(u32::MAX))
        .with_timer_config(timers)
}

fn write_dcep(now: Instant, association: &mut Association, id: u16, message: &Message) {
    if let (Ok(mut stream), Ok(bytes)) = (association.stream(id), message.marshal()) {
        // It fails on a stream that is closed already; there is nobody to tell.
        let _ = stream.write_chunk_with_ppi(now, &bytes.freeze(), Ppi::Dcep);
    }
}

/// Takes the packets that an association wants to send now.
fn collect(now: Instant, association: &mut Association, transmits: &mut impl Extend<Bytes>) {
    while let Some(transmit) = association.poll_transmit(now) {
        if let Payload::RawEncode(packets) = transmit.message {
            transmits.extend(packets);
        }
    }
}
