//! The send queue and open state of one data channel.

use std::collections::VecDeque;
use std::time::Instant;

use bytes::Bytes;
use flotilla_model::media::Channel;

use super::{DataLimits, SendError, Tracking};
use crate::backlog::Share;
use crate::lossy::{ENTRY_BYTES, Fragment, LossyQueue, SendWindow};

/// Bounds on the bytes of a lossy stream in rtc-sctp. A higher maximum allows bursts that overflow
/// a client's socket buffer.
const LOSSY_WINDOW_MIN: usize = 8 * 1024;
const LOSSY_WINDOW_MAX: usize = 128 * 1024;

/// Returns the channel's DCEP label.
pub(super) const fn label(channel: Channel) -> &'static str {
    match channel {
        Channel::Reliable => "_reliable",
        Channel::Lossy => "_lossy",
        Channel::DataTrack => "_data_track",
        Channel::Custom => "",
    }
}

/// Returns the channel with the DCEP label `text`.
pub(super) fn from_label(text: &[u8]) -> Option<Channel> {
    [Channel::Reliable, Channel::Lossy, Channel::DataTrack]
        .into_iter()
        .find(|channel| label(*channel).as_bytes() == text)
}

/// The send side of one data channel.
pub(super) struct Outgoing {
    channel: Channel,
    /// The queue of a lossy channel, which uses none of the reliable queue's fields.
    lossy: Option<(LossyQueue<Bytes>, SendWindow)>,
    /// Capacity of the reliable queue in bytes.
    bytes_max: usize,
    /// Whether the queue has rejected a message. It then rejects all later ones, which would follow a gap.
    is_overrun: bool,
    has_reported_overrun: bool,
    state: State,
    queue: VecDeque<(Bytes, Option<Tracking>)>,
    queued_bytes: usize,
    /// Backpressure guards for the newest queued messages. While a guard exists, its message counts
    /// against the sender's flow control limit.
    shares: VecDeque<Option<Share>>,
    /// Total bytes dequeued.
    written: u64,
    dropped: u64,
}

#[derive(Clone, Copy)]
enum State {
    Closed,
    /// The stream exists, but the client has not confirmed the channel.
    Opening(u16),
    Open(u16),
}

impl Outgoing {
    pub(super) fn new(channel: Channel, limits: &DataLimits) -> Self {
        let target = match channel {
            Channel::Reliable | Channel::Custom => None,
            Channel::Lossy => Some(limits.lossy_target_latency),
            Channel::DataTrack => Some(limits.data_track_target_latency),
        };
        let window = SendWindow::new(LOSSY_WINDOW_MIN, LOSSY_WINDOW_MAX);
        Self {
            channel,
            lossy: target.map(|target| (LossyQueue::new(target, limits.lossy_bytes_max), window)),
            bytes_max: limits.reliable_bytes_max,
            is_overrun: false,
            has_reported_overrun: false,
            state: State::Closed,
            queue: VecDeque::new(),
            queued_bytes: 0,
            shares: VecDeque::new(),
            written: 0,
            dropped: 0,
        }
    }

    /// Queues a message of a lossy channel.
    pub(super) fn push_lossy(&mut self, now: Instant, message: Bytes) -> Result<(), SendError> {
        let (State::Open(_), Some((queue, _))) = (self.state, &mut self.lossy) else {
            return Err(SendError::NotOpen);
        };
        let fragment = if self.channel == Channel::DataTrack {
            Fragment::of(0, &message)
        } else {
            None
        };
        let len = message.len();
        queue.push(now, message, len, fragment);
        self.dropped += queue.take_dropped();
        Ok(())
    }

    /// Returns the next lossy message, if it may be sent while `buffered` bytes are unacknowledged.
    pub(super) fn pop_lossy(&mut self, now: Instant, buffered: usize) -> Option<Bytes> {
        let (queue, window) = self.lossy.as_mut()?;
        window.handle_ack(now, buffered);
        let message = window.has_room().then(|| queue.pop(now))?;
        self.dropped += queue.take_dropped();
        // An empty message is sent as one byte (RFC 8831 §6.6).
        message.inspect(|message| window.handle_write(now, message.len().max(1)))
    }

    /// Queues a message of the reliable channel.
    pub(super) fn push(
        &mut self,
        message: Bytes,
        share: Option<Share>,
        tracking: Option<Tracking>,
    ) -> Result<(), SendError> {
        let cost = message.len() + ENTRY_BYTES;
        // An empty queue accepts any message, because the configured capacity may be small.
        self.is_overrun |= self.is_waiting() && self.queued_bytes + cost > self.bytes_max;
        if self.is_overrun {
            self.dropped += 1;
            return Err(SendError::Full);
        }
        // Keep the backpressure guard only if the channel is open, so that an unopened channel
        // cannot block senders.
        if self.is_open() && (share.is_some() || !self.shares.is_empty()) {
            self.shares.push_back(share);
        }
        self.queued_bytes += cost;
        self.queue.push_back((message, tracking));
        Ok(())
    }

    /// Returns true once after the queue has rejected a message.
    pub(super) const fn take_overrun(&mut self) -> bool {
        self.is_overrun && !std::mem::replace(&mut self.has_reported_overrun, true)
    }

    pub(super) fn pop(&mut self) -> Option<(Bytes, Option<Tracking>)> {
        if self.shares.len() == self.queue.len() {
            self.shares.pop_front();
        }
        let (message, tracking) = self.queue.pop_front()?;
        self.queued_bytes -= message.len() + ENTRY_BYTES;
        self.written += message.len() as u64;
        Some((message, tracking))
    }

    /// Returns the total number of bytes dequeued.
    pub(super) const fn written(&self) -> u64 {
        self.written
    }

    /// Returns the length of the next queued message.
    pub(super) fn next_len(&self) -> Option<usize> {
        self.queue.front().map(|(message, _)| message.len())
    }

    pub(super) fn is_waiting(&self) -> bool {
        !self.queue.is_empty()
    }

    pub(super) fn has_senders_waiting(&self) -> bool {
        !self.shares.is_empty()
    }

    /// Releases the backpressure on senders. Their messages stay queued.
    pub(super) fn release_senders(&mut self) {
        self.shares.clear();
    }

    /// Drops all queued messages and counts them as dropped.
    pub(super) fn skip(&mut self) {
        self.dropped += self.queue.len() as u64;
        self.queue.clear();
        self.queued_bytes = 0;
        self.shares.clear();
    }

    pub(super) const fn is_reliable(&self) -> bool {
        self.lossy.is_none()
    }

    pub(super) const fn dropped(&self) -> u64 {
        self.dropped
    }

    /// The stream to write to, once the channel is open.
    pub(super) const fn stream(&self) -> Option<u16> {
        match self.state {
            State::Open(id) => Some(id),
            State::Closed | State::Opening(_) => None,
        }
    }

    pub(super) const fn is_open(&self) -> bool {
        matches!(self.state, State::Open(_))
    }

    pub(super) const fn is_bound_to(&self, stream: u16) -> bool {
        match self.state {
            State::Closed => false,
            State::Opening(id) | State::Open(id) => id == stream,
        }
    }

    /// Assigns an SCTP stream to the channel. The channel opens when the client confirms it.
    pub(super) fn bind(&mut self, stream: u16) {
        if !self.is_bound_to(stream) {
            self.state = State::Opening(stream);
        }
    }

    /// Marks an opening channel as open. Returns true if the state changed.
    pub(super) fn confirm(&mut self) -> bool {
        if let State::Opening(id) = self.state {
            self.state = State::Open(id);
            return true;
        }
        false
    }

    /// Closes the channel. Messages stay queued for a new stream, lossy ones until they expire.
    pub(super) fn close(&mut self) {
        self.state = State::Closed;
        self.shares.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: DataLimits = DataLimits {
        message_bytes_max: 1000,
        messages_per_second: 0,
        reliable_bytes_max: 1000,
        slow_below_bps: 0,
        lossy_bytes_max: 1000,
        lossy_target_latency: crate::lossy::TARGET_LATENCY,
        data_track_target_latency: crate::lossy::TARGET_LATENCY,
        delays_sacks: false,
    };

    #[test]
    fn reliable_data_channel_takes_no_message_after_one_that_did_not_fit() {
        let mut outgoing = Outgoing::new(Channel::Reliable, &LIMITS);
        for _ in 0..5 {
            assert_eq!(outgoing.push(Bytes::from(vec![0; 136]), None, None), Ok(()));
        }
        assert!(!outgoing.take_overrun());
        assert_eq!(
            outgoing.push(Bytes::new(), None, None),
            Err(SendError::Full)
        );
        assert!(outgoing.pop().is_some());
        assert_eq!(
            outgoing.push(Bytes::new(), None, None),
            Err(SendError::Full)
        );
        assert_eq!(outgoing.dropped(), 2);
        assert!(outgoing.take_overrun() && !outgoing.take_overrun());
    }

    #[test]
    fn data_message_counts_toward_its_senders_backlog_while_queued_for_a_recipient() {
        let backlog = crate::backlog::Backlog::default();
        let mut outgoing = Outgoing::new(Channel::Reliable, &LIMITS);
        let push = |outgoing: &mut Outgoing, is_shared: bool| {
            let share = is_shared.then(|| backlog.add(1));
            assert_eq!(outgoing.push(Bytes::from_static(b"x"), share, None), Ok(()));
            backlog.bytes()
        };
        assert_eq!(push(&mut outgoing, true), 0, "not open");
        outgoing.bind(1);
        assert!(outgoing.confirm());
        assert_eq!(push(&mut outgoing, false), 0);
        let one = push(&mut outgoing, true);
        push(&mut outgoing, false);
        assert_eq!(push(&mut outgoing, true), 2 * one);
        for left in [2, 2, 1, 1, 0] {
            assert!(outgoing.pop().is_some());
            assert_eq!(backlog.bytes(), left * one);
        }
        assert_eq!(push(&mut outgoing, true), one);
        outgoing.release_senders();
        assert_eq!((backlog.bytes(), outgoing.is_waiting()), (0, true));
        assert_eq!(push(&mut outgoing, true), one);
        outgoing.skip();
        assert_eq!((backlog.bytes(), outgoing.is_waiting()), (0, false));
        assert_eq!(outgoing.dropped(), 2);
    }

    #[test]
    fn channel_labels_round_trip() {
        for channel in [Channel::Reliable, Channel::Lossy, Channel::DataTrack] {
            assert_eq!(from_label(label(channel).as_bytes()), Some(channel));
        }
        assert_eq!(from_label(b"_other"), None);
    }
}
