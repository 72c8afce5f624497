//! Delays each SACK until a second node has what it acknowledges. There is no timeout.
//!
//! A whole message is *replicated* once its recipients' nodes or its room's data standby have it.
//! All other chunks stay in the [`ReceiveLog`], and a SACK waits until the standbys confirm a [`LogUpdate`].
//! An update first gives messages the time to replicate, so that it usually carries only a position.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_model::media::Channel;

use super::log::{self, ReceiveLog};
use super::tracker::AssociationState;
use crate::peer::sctp::wire::{self, Data, SACK, is_before};
use crate::peer::sctp::{DeliveryToken, Sctp, SctpEvent};

/// How long an update waits for messages to replicate. A link sends their copies just after each tick.
const REPLICATION_WAIT: Duration = crate::tick::TICK;
/// Interval of further updates while a SACK waits. Each lets the node choose the standbys again.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long [`Confirmation::Needless`] holds.
const EXEMPTION: Duration = Duration::from_secs(1);
/// Unacknowledged bytes from which an update is urgent. That is half of a sender's initial congestion window.
const URGENT_BYTES: usize = 2048;
/// Size of the log in bytes at which the client's receive window closes.
const FULL_BYTES: usize = 2 * 1024 * 1024;
/// Size of the log in bytes above which only the next chunk in order is accepted.
const OVERRUN_BYTES: usize = 3 * 1024 * 1024;
/// Upper bound for what one packet adds to the log, in bytes.
const PACKET_BYTES_MAX: usize = 96 * 1024;
/// Maximum number of waiting SACKs. A further one replaces the newest.
const WAITING_MAX: usize = 256;
/// With this many updates in flight, no further one is urgent.
const IN_FLIGHT_MAX: u64 = 32;
/// A SACK is not taken for lossy while more chunks than this are uncopied. That bounds its cost.
const UNCOPIED_MAX: usize = 256;

/// Keeps a received message in its sender's [`ReceiveLog`]. Drop it once the message is replicated.
#[derive(Clone, Debug)]
pub struct Unreplicated(Arc<()>);

/// Changes of a [`ReceiveLog`], for the standbys.
#[derive(Clone, Debug)]
pub struct LogUpdate {
    /// Counts the updates of one peer connection.
    pub number: u64,
    /// The position, and the chunks that no earlier update had.
    pub log: ReceiveLog,
    /// Whether `log` has all chunks, so that a new standby can start with it.
    pub is_complete: bool,
    /// Whether the client waits for the SACK, to repair a loss or to send more.
    pub is_urgent: bool,
}

/// The node's answer to a [`LogUpdate`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Confirmation {
    /// The standbys have the updates up to this number, or no peer is alive.
    Stored(u64),
    /// No node could take the client over, so SACKs need no update for a second.
    Needless,
    /// A new standby needs the whole log.
    Incomplete,
}

/// The stream ids of a client's channels.
#[derive(Clone, Copy, Default, Debug)]
pub struct Streams {
    /// The reliable channel.
    pub reliable: Option<u16>,
    /// The lossy channel and the data track channel.
    pub lossy: [Option<u16>; 2],
    /// Whether a channel with an application-defined label is open.
    pub has_custom: bool,
}

#[derive(Debug)]
enum Pending {
    Message(Weak<()>),
    /// The earlier entries have all messages up to this TSN.
    Boundary(u32),
}

#[derive(Debug)]
struct HeldSack {
    update: u64,
    cumulative: u32,
    packet: Bytes,
}

/// One association's [`ReceiveLog`], and the SACKs that wait for its copies. Without a log, every SACK passes.
#[derive(Default, Debug)]
pub struct SackHold {
    log: Option<ReceiveLog>,
    pending: VecDeque<Pending>,
    waiting: VecDeque<HeldSack>,
    /// TSNs of the chunks that no update has had, and how many of those arrived before the last SACK.
    uncopied: (Vec<u32>, usize),
    /// The highest TSN of a copied chunk, until an update has released it.
    copied: Option<u32>,
    /// The highest TSN of a reliable or copied chunk, until a confirmed SACK has passed it.
    unconfirmed: Option<u32>,
    unacknowledged_bytes: usize,
    /// The number and the chunks' size of each update that has no confirmation yet.
    in_flight: VecDeque<(u64, usize)>,
    last_update: u64,
    last_stored: u64,
    update_at: Option<Instant>,
    is_urgent: bool,
    needs_all: bool,
    exempt_until: Option<Instant>,
}

impl SackHold {
    /// Continues with the log of another association, or with none.
    pub fn reset(&mut self, log: Option<ReceiveLog>) {
        *self = Self {
            unconfirmed: log.as_ref().map(|log| log.cumulative),
            log,
            needs_all: true,
            last_update: self.last_update,
            last_stored: self.last_update,
            ..Self::default()
        };
    }

    /// Continues a previous home's log. Returns its whole messages with their stream ids, to be forwarded again.
    pub fn restore(
        &mut self,
        now: Instant,
        log: ReceiveLog,
    ) -> Vec<(u16, Bytes, Option<Unreplicated>)> {
        let messages = log.messages().into_iter();
        let boundary = log.boundary();
        self.reset(Some(log));
        let messages = messages
            .map(|(stream, message)| (stream, message, self.register(now)))
            .collect();
        self.pending.push_back(Pending::Boundary(boundary));
        self.schedule(now);
        messages
    }

    /// Returns the log, without the messages that are replicated by now.
    pub fn log(&mut self) -> Option<&ReceiveLog> {
        let log = self.log.as_mut()?;
        let is_done = |entry: &mut Pending| !matches!(entry, Pending::Message(guard) if guard.strong_count() > 0);
        while let Some(entry) = self.pending.pop_front_if(is_done) {
            if let Pending::Boundary(tsn) = entry {
                log.release(tsn);
            }
        }
        Some(log)
    }

    /// Records the DATA chunks of a packet from the client.
    pub fn note_received(&mut self, packet: &[u8], streams: Streams) {
        let Some(log) = self
            .log
            .as_mut()
            .filter(|log| Some(log.tag) == wire::tag(packet))
        else {
            return;
        };
        for chunk in wire::chunks(packet) {
            let Some(data) = Data::of(&chunk).filter(|data| is_before(log.cumulative, data.tsn))
            else {
                continue;
            };
            self.unacknowledged_bytes += chunk.bytes.len();
            let copy = if streams.lossy.contains(&Some(data.stream))
                && chunk.u32(Data::PPID_AT) != Some(wire::DCEP)
            {
                log::placeholder(&data)
            } else {
                raise(&mut self.unconfirmed, data.tsn);
                chunk.bytes.to_vec()
            };
            if log.insert(data.tsn, copy) {
                self.uncopied.0.push(data.tsn);
            }
        }
    }

    /// Returns the guard for a reliable message that is now whole, unless no standby needs it.
    pub fn register(&mut self, now: Instant) -> Option<Unreplicated> {
        if self.log.is_none() || Some(now) < self.exempt_until {
            return None;
        }
        let guard = Unreplicated(Arc::default());
        self.pending
            .push_back(Pending::Message(Arc::downgrade(&guard.0)));
        Some(guard)
    }

    /// Returns an outgoing packet if it can be sent now. Otherwise [`Self::poll`] returns it later.
    pub fn pass(&mut self, now: Instant, packet: Bytes, streams: Streams) -> Option<Bytes> {
        let sack = wire::chunks(&packet).find(|chunk| chunk.kind == SACK);
        let (Some(log), Some((cumulative, gaps))) = (
            &mut self.log,
            sack.and_then(|sack| sack.u32(4).zip(sack.u16(12))),
        ) else {
            return Some(packet);
        };
        if let Some(tsn) = log.advance(cumulative, streams.reliable) {
            self.pending
                .pop_back_if(|last| matches!(last, Pending::Boundary(_)));
            self.pending.push_back(Pending::Boundary(tsn));
        }
        // A new home can tell by the next SSN that the chunks before a reliable message were lossy.
        let is_lossy = self.unconfirmed.is_none()
            && gaps == 0
            && self.uncopied.0.len() <= UNCOPIED_MAX
            && log.next_ssn.is_some()
            && !streams.has_custom;
        let is_exempt = Some(now) < self.exempt_until;
        if is_lossy || is_exempt {
            self.needs_all |= is_exempt;
            self.uncopied
                .0
                .retain(|tsn| !is_exempt && log.get(*tsn).is_some());
            self.uncopied.1 = 0;
            self.unacknowledged_bytes = 0;
            self.waiting.clear();
            return Some(packet);
        }
        self.uncopied.1 = self.uncopied.0.len();
        self.waiting.truncate(WAITING_MAX - 1);
        self.waiting.push_back(HeldSack {
            update: self.last_update + 1,
            cumulative,
            packet,
        });
        self.is_urgent |= gaps > 0 || self.unacknowledged_bytes >= URGENT_BYTES;
        self.log();
        let has_room = self.last_update < self.last_stored + IN_FLIGHT_MAX;
        self.schedule(if has_room && (self.is_urgent || self.pending.is_empty()) {
            now
        } else {
            now + REPLICATION_WAIT
        });
        None
    }

    /// Returns when [`Self::poll_update`] is due.
    #[must_use]
    pub const fn deadline(&self) -> Option<Instant> {
        self.update_at
    }

    /// Returns the update that is due, if the standbys need one.
    pub fn poll_update(&mut self, now: Instant) -> Option<LogUpdate> {
        self.update_at.take_if(|at| *at <= now)?;
        let replicated = self.log()?.replicated;
        // A standby would otherwise keep its chunks, and forward their messages again much later.
        let releases = self
            .copied
            .take_if(|tsn| !is_before(replicated, *tsn))
            .is_some();
        let is_needed =
            releases || self.needs_all || !self.waiting.is_empty() || !self.in_flight.is_empty();
        let update = if is_needed { self.update() } else { None };
        if !self.is_idle() {
            self.schedule(now + RETRY_INTERVAL);
        }
        update
    }

    /// Handles the node's answer to an update. Call [`Self::poll`] afterwards.
    pub fn confirm(&mut self, now: Instant, confirmation: Confirmation) {
        match confirmation {
            Confirmation::Stored(number) => {
                self.last_stored = self.last_stored.max(number);
                self.in_flight.retain(|(update, _)| *update > number);
            }
            Confirmation::Needless => {
                self.exempt_until = Some(now + EXEMPTION);
                self.waiting.iter_mut().for_each(|sack| sack.update = 0);
                self.last_stored = self.last_update;
                self.in_flight.clear();
                self.needs_all = true;
                self.copied = None;
                self.update_at = None;
            }
            Confirmation::Incomplete => {
                self.exempt_until = None;
                self.needs_all = true;
                self.schedule(now);
            }
        }
    }

    /// Returns the next SACK packet whose update is confirmed.
    pub fn poll(&mut self) -> Option<Bytes> {
        let sack = self
            .waiting
            .pop_front_if(|sack| sack.update <= self.last_stored)?;
        self.unconfirmed
            .take_if(|tsn| !is_before(sack.cumulative, *tsn));
        if self.waiting.is_empty() {
            self.unacknowledged_bytes = 0;
        }
        if self.is_idle() && !self.needs_all {
            self.update_at = None;
        }
        Some(sack.packet)
    }

    /// Whether the log or the link has no room for the DATA of `packet`. Only a client that ignores its window gets there.
    pub(crate) fn is_overrun_by(&mut self, packet: &[u8]) -> bool {
        let in_flight: usize = self.in_flight.iter().map(|(_, bytes)| bytes).sum();
        let Some((log, data)) = self
            .log()
            .zip(wire::chunks(packet).find_map(|chunk| Data::of(&chunk)))
        else {
            return false;
        };
        let is_next = data.tsn == log.cumulative.wrapping_add(1);
        log.bytes().max(in_flight)
            > if is_next {
                log::BYTES_MAX - PACKET_BYTES_MAX
            } else {
                OVERRUN_BYTES
            }
    }

    fn update(&mut self) -> Option<LogUpdate> {
        let own = self.log.as_ref()?;
        let is_complete = std::mem::take(&mut self.needs_all);
        let new = self
            .uncopied
            .0
            .drain(..std::mem::take(&mut self.uncopied.1));
        let log = if is_complete {
            own.clone()
        } else {
            own.with_only(new)
        };
        if let Some((_, last)) = log.after(log.replicated).last() {
            self.in_flight
                .push_back((self.last_update + 1, log.bytes()));
            raise(&mut self.copied, last.tsn);
            raise(&mut self.unconfirmed, last.tsn);
        }
        self.last_update += 1;
        Some(LogUpdate {
            number: self.last_update,
            log,
            is_complete,
            is_urgent: std::mem::take(&mut self.is_urgent),
        })
    }

    fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && self.waiting.is_empty() && self.copied.is_none()
    }

    fn schedule(&mut self, at: Instant) {
        self.update_at = Some(self.update_at.map_or(at, |known| known.min(at)));
    }
}

fn raise(highest: &mut Option<u32>, tsn: u32) {
    highest.take_if(|known| is_before(*known, tsn));
    highest.get_or_insert(tsn);
}

impl Sctp {
    /// Continues the copies of the previous home's log, and emits the messages that it had not replicated.
    /// Those must not wait for the client, which may never return.
    pub(crate) fn restore_log(
        &mut self,
        now: Instant,
        state: &mut AssociationState,
        copies: &[ReceiveLog],
    ) {
        if !self.limits.delays_sacks {
            return;
        }

        let proxied = state.log.take().map(|log| *log);
        let merged = ReceiveLog::merge(state.our_tag, copies.iter().cloned().chain(proxied));
        let log = merged.unwrap_or(ReceiveLog::new(state.our_tag, state.acknowledged, None));
        for (stream, payload, unreplicated) in self.hold.restore(now, log) {
            let channel = match state.channels.and_then(|[reliable, ..]| reliable) {
                _ if state.custom.iter().flatten().any(|id| *id == stream) => Channel::Custom,
                Some(reliable) if reliable != stream => continue,
                _ => Channel::Reliable,
            };
            let share = self.flow_control.add(now, payload.len());
            self.events.push_back(SctpEvent::Data(
                channel,
                payload,
                DeliveryToken {
                    unreplicated,
                    share,
                },
            ));
        }
    }

    /// Starts the log of a new association, in which this node has the verification tag `tag`.
    pub(crate) fn start_log(&mut self, tag: Option<u32>) {
        if self.limits.delays_sacks
            && let Some(tag) = tag
            && let Some(first) = self.tracker.first_tsn(tag)
        {
            self.hold
                .reset(Some(ReceiveLog::new(tag, first.wrapping_sub(1), Some(0))));
        }
    }

    /// Handles the node's answer to an update, and sends the SACKs that waited for it.
    pub(crate) fn confirm_log(&mut self, now: Instant, confirmation: Confirmation) {
        self.hold.confirm(now, confirmation);
        self.transmit_released(now);
    }

    pub(crate) fn streams(&self) -> Streams {
        // A restored association opens its channels only after a round trip.
        let stored = self
            .state()
            .and_then(|state| state.channels)
            .unwrap_or_default();
        let [reliable, lossy @ ..] = [0, 1, 2].map(|at| self.outgoing[at].stream().or(stored[at]));
        Streams {
            reliable,
            lossy,
            has_custom: !self.custom.is_empty(),
        }
    }

    /// Sends a packet, unless it is a SACK that waits for the standbys or slows the client down.
    pub(crate) fn transmit_or_hold(&mut self, now: Instant, packet: Bytes) {
        let packet = self.hold.pass(now, packet, self.streams());
        let packet = packet.and_then(|packet| self.flow_control.pass(now, packet));
        self.queue_transmit(packet);
    }

    /// Sends the delayed SACKs that are now due.
    pub(crate) fn transmit_released(&mut self, now: Instant) {
        self.flow_control
            .set_blocked(self.hold.log().is_some_and(|log| log.bytes() > FULL_BYTES));
        while let Some(packet) = self.hold.poll() {
            let packet = self.flow_control.pass(now, packet);
            self.queue_transmit(packet);
        }
        let packet = self.flow_control.poll(now);
        self.queue_transmit(packet);
    }
}
