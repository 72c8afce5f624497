//! The send queue and open state of one data channel.

use std::collections::VecDeque;

use bytes::Bytes;

use super::{DataLimits, SendError};
use crate::backlog::Share;
use crate::command::Channel;

/// Bytes of overhead added to each queued message's size, so that empty messages also use queue
/// capacity.
const ENTRY_BYTES: usize = 64;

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
    reliable: bool,
    /// Queue capacity in bytes. When full, a reliable queue rejects new messages and a lossy queue
    /// drops the oldest.
    bytes_max: usize,
    state: State,
    queue: VecDeque<Bytes>,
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
        let reliable = channel == Channel::Reliable;
        let bytes_max = if reliable {
            limits.reliable_bytes_max
        } else {
            limits.lossy_bytes_max
        };
        Self {
            reliable,
            bytes_max,
            state: State::Closed,
            queue: VecDeque::new(),
            queued_bytes: 0,
            shares: VecDeque::new(),
            written: 0,
            dropped: 0,
        }
    }

    pub(super) fn push(&mut self, message: Bytes, share: Option<Share>) -> Result<(), SendError> {
        let cost = message.len() + ENTRY_BYTES;
        if self.reliable {
            // An empty queue accepts any message, because the configured capacity may be small.
            if self.is_waiting() && self.queued_bytes + cost > self.bytes_max {
                self.dropped += 1;
                return Err(SendError::Full);
            }
            // Keep the backpressure guard only if the channel is open, so that an unopened channel
            // cannot block senders.
            if self.is_open() && (share.is_some() || !self.shares.is_empty()) {
                self.shares.push_back(share);
            }
        } else {
            if !self.is_open() {
                return Err(SendError::NotOpen);
            }
            if cost > self.bytes_max {
                return Err(SendError::TooLong);
            }
            while self.queued_bytes + cost > self.bytes_max && self.pop().is_some() {
                self.dropped += 1;
            }
        }
        self.queued_bytes += cost;
        self.queue.push_back(message);
        Ok(())
    }

    pub(super) fn pop(&mut self) -> Option<Bytes> {
        if self.shares.len() == self.queue.len() {
            self.shares.pop_front();
        }
        let message = self.queue.pop_front()?;
        self.queued_bytes -= message.len() + ENTRY_BYTES;
        self.written += message.len() as u64;
        Some(message)
    }

    /// Returns the total number of bytes dequeued.
    pub(super) const fn written(&self) -> u64 {
        self.written
    }

    /// Returns the length of the next queued message.
    pub(super) fn next_len(&self) -> Option<usize> {
        self.queue.front().map(Bytes::len)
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
        self.reliable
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

    /// Closes the channel. Reliable messages stay queued for a new stream; lossy ones are dropped.
    pub(super) fn close(&mut self) {
        self.state = State::Closed;
        self.shares.clear();
        if !self.reliable {
            self.queue.clear();
            self.queued_bytes = 0;
        }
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
        hold_max: std::time::Duration::ZERO,
        reachability: None,
    };

    #[test]
    fn reliable_data_channel_rejects_new_messages_while_its_send_queue_is_full() {
        let mut outgoing = Outgoing::new(Channel::Reliable, &LIMITS);
        for _ in 0..5 {
            assert_eq!(outgoing.push(Bytes::from(vec![0; 136]), None), Ok(()));
        }
        assert_eq!(outgoing.push(Bytes::new(), None), Err(SendError::Full));
        assert!(outgoing.pop().is_some());
        assert_eq!(outgoing.push(Bytes::from(vec![0; 136]), None), Ok(()));
        assert_eq!(outgoing.dropped(), 1);
    }

    #[test]
    fn data_message_counts_toward_its_senders_backlog_while_queued_for_a_recipient() {
        let backlog = crate::backlog::Backlog::default();
        let mut outgoing = Outgoing::new(Channel::Reliable, &LIMITS);
        let push = |outgoing: &mut Outgoing, is_shared: bool| {
            let share = is_shared.then(|| backlog.add(1));
            assert_eq!(outgoing.push(Bytes::from_static(b"x"), share), Ok(()));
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
    fn full_lossy_queue_drops_the_oldest_message() {
        let mut outgoing = Outgoing::new(Channel::Lossy, &LIMITS);
        assert_eq!(
            outgoing.push(Bytes::from_static(b"x"), None),
            Err(SendError::NotOpen)
        );
        outgoing.bind(3);
        assert!(outgoing.confirm());
        for index in 0..8_u8 {
            assert_eq!(outgoing.push(Bytes::from(vec![index; 136]), None), Ok(()));
        }
        assert_eq!(outgoing.dropped(), 3);
        assert_eq!(outgoing.pop(), Some(Bytes::from(vec![3; 136])));
        outgoing.close();
        assert_eq!(outgoing.pop(), None);
        assert_eq!(outgoing.queued_bytes, 0);
    }

    #[test]
    fn channel_labels_round_trip() {
        for channel in [Channel::Reliable, Channel::Lossy, Channel::DataTrack] {
            assert_eq!(from_label(label(channel).as_bytes()), Some(channel));
        }
        assert_eq!(from_label(b"_other"), None);
    }
}
