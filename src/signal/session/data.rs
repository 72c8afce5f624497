//! Steers the client's [port](crate::data::Port). Data messages themselves never pass through a session.

use std::sync::Arc;

use super::Output;
use super::core::Core;
use super::live::Live;
use super::takeover::rejoin;
use crate::data::{Command, DataOut, Listing, Start};
use crate::media::{Channel, Target};

/// What the session knows of its client's data channels.
#[derive(Debug, Default)]
pub(super) struct Channels {
    /// Whether any channel to the client has opened.
    pub(super) is_open: bool,
    /// The client's highest sequence number that every node of the room has. The client sends later
    /// messages again after a resume. Recipients drop repeats.
    pub(super) last_sequence: u32,
    /// The client's highest sequence number that a previous home may have acknowledged.
    pub(super) acknowledged: u32,
}

impl Channels {
    /// Returns the highest sequence number that any node may have acknowledged to the client.
    pub(super) fn acknowledged(&self) -> u32 {
        self.acknowledged.max(self.last_sequence)
    }
}

impl Core {
    pub(super) fn data(&mut self, command: Command) {
        self.output(Output::Data(command));
    }
}

impl Live {
    /// Lets the client send. A client that has moved here gets no message before [`Command::Release`].
    pub(super) fn start_data(&self, core: &mut Core, is_moved: bool) {
        core.data(Command::Start(Box::new(Start {
            me: Arc::clone(&self.me),
            config: Arc::clone(&core.config),
            at: core.wall(core.now),
            sequence_offset: rejoin::sequence_offset(&self.me),
            is_moved,
            keeps_repeats: core.quirks.keeps_repeats,
        })));
        if !is_moved {
            core.data(Command::Release);
        }
    }

    /// Clients receive data only on their primary peer connection.
    pub(super) fn handle_channel_open(
        &mut self,
        core: &mut Core,
        target: Target,
        channel: Channel,
    ) {
        if target == core.primary() {
            self.channels.is_open = true;
            core.data(Command::Open(target, channel));
        }
    }

    /// Tells the client of a message's sender, which SDKs must know before the message arrives.
    pub(super) fn announce_sender(&mut self, core: &mut Core, message: Arc<DataOut>) {
        let sender = self.room.participants.with_sid(&message.from);
        match sender
            .filter(|sender| self.is_visible(core, sender))
            .cloned()
        {
            Some(sender) => {
                self.ensure_announced(core, &sender);
                core.data(Command::Announced(message, Listing::Member));
            }
            None if message.sender.is_empty() || !core.connected => {
                core.data(Command::Announced(message, Listing::Unlisted));
            }
            None => self.introduce(core, message),
        }
    }
}
