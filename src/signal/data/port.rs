//! One client's end of the data path, and the commands with which its session steers it.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use flotilla_model::id::{ParticipantSid, UnixMillis};
use flotilla_model::participant::Participant;

use super::DataOut;
use super::reader::{Host, Reader};
use super::sender::{Sender, SenderContext};
use crate::config::SessionConfig;
use crate::media::{Channel, Target};

/// What a session tells its client's [`Port`].
#[derive(Clone, Debug)]
pub enum Command {
    /// The participant is in the room, so the client may send. It precedes the peer connections.
    Start(Box<Start>),
    /// A channel has opened on the connection on which the client receives.
    Open(Target, Channel),
    /// The last message that the client has of each origin. It has no effect once messages flow.
    Received(Vec<(ParticipantSid, u32)>),
    /// Nothing more is to be learned of the client's messages, so the held ones may leave.
    Release,
    /// Answers [`Host::announce`].
    Announced(Arc<DataOut>, Listing),
    /// The client no longer lists this introduced sender.
    Forget(ParticipantSid),
}

/// The arguments of [`Command::Start`].
#[derive(Clone, Debug)]
pub struct Start {
    /// The participant, which the node's own state may not show yet.
    pub me: Arc<Participant>,
    /// The node's configuration.
    pub config: Arc<SessionConfig>,
    /// The wall-clock time.
    pub at: UnixMillis,
    /// What the node adds to the client's sequence numbers, because earlier clients had the same sid.
    pub sequence_offset: u32,
    /// Whether the client comes from another node, so that older messages may still be replayed.
    pub is_moved: bool,
    /// Whether the client's SDK passes repeated messages to its application.
    pub keeps_repeats: bool,
}

/// How a client lists the sender of a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Listing {
    /// As a participant that it sees.
    Member,
    /// Because of its messages, and only while it is among the most recent senders.
    Introduced,
    /// It does not, and cannot be told now.
    Unlisted,
}

/// Counts of the packets that ports have discarded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Discards {
    /// Packets that are malformed or too long.
    pub malformed: u64,
    /// Packets of a sender that lacks the permission.
    pub refused: u64,
    /// Packets with a sequence number that was already seen.
    pub duplicate: u64,
    /// Packets that have waited too long for a client's channel to open.
    pub overflowed: u64,
}

impl Discards {
    /// Returns every counter with its metric label.
    #[must_use]
    pub const fn by_reason(&self) -> [(&'static str, u64); 4] {
        [
            ("malformed_data", self.malformed),
            ("refused_data", self.refused),
            ("duplicate_data", self.duplicate),
            ("overflowed_data", self.overflowed),
        ]
    }
}

/// The sans-IO state of one client's data channels. `G` is a guard that slows a message's sender while it lives.
#[derive(Debug)]
pub struct Port<G> {
    sender: Option<Sender>,
    /// The client's side as a recipient.
    pub reader: Reader<G>,
}

impl<G> Port<G> {
    /// Creates a port that holds the messages for its client, and refuses those from it.
    #[must_use]
    pub const fn new(now: Instant) -> Self {
        Self {
            sender: None,
            reader: Reader::new(now),
        }
    }

    /// Executes a command of the client's session.
    pub fn handle_command(&mut self, now: Instant, command: Command, host: &mut impl Host<G>) {
        match command {
            Command::Start(start) => {
                self.reader.start(now, &start);
                self.sender = Some(Sender::new(*start));
            }
            Command::Open(target, channel) => self.reader.open(now, target, channel, host),
            Command::Received(last) => self.reader.note_received(now, &last),
            Command::Release => self.reader.release(now, host),
            Command::Announced(message, listing) => {
                self.reader.handle_announced(now, message, listing, host);
            }
            Command::Forget(sender) => self.reader.forget(&sender),
        }
    }

    /// Returns the arguments of [`Command::Start`], once the port has had it.
    #[must_use]
    pub fn start(&self) -> Option<&Start> {
        self.sender.as_ref().map(|sender| &sender.start)
    }

    /// Returns the highest of the client's own sequence numbers that this port has accepted.
    #[must_use]
    pub fn accepted(&self) -> u32 {
        self.sender.as_ref().map_or(0, |sender| sender.accepted)
    }

    /// Checks a packet from the client, and returns the message for its recipients.
    pub fn handle_packet(
        &mut self,
        channel: Channel,
        packet: Bytes,
        context: &SenderContext<'_>,
        discards: &mut Discards,
    ) -> Option<DataOut> {
        self.sender
            .as_mut()?
            .handle_packet(channel, packet, context, discards)
    }
}
