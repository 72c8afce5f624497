//! Creates a session's peer connections after a takeover, and applies the client's `SyncState` to them.
//!
//! A checkpoint is enough to continue. `SyncState` replaces a missing checkpoint, and otherwise only
//! adds to it. Mobile SDKs omit some channels, and the Swift and Go SDKs send it only once connected.

use std::time::{Duration, Instant};

use flotilla_model::id::ParticipantSid;
use flotilla_model::participant::LeaveReason;
use livekit_protocol as proto;
use proto::client_info::Sdk;
use proto::signal_response::Message;

use crate::data;
use crate::media::{self, Channel, Restore, Target};
use crate::quirks::needs_exact_replay;
use crate::session::core::{Core, Flow};
use crate::session::live::Live;
use crate::session::{join, leave};

/// Lowest id of a negotiated data channel. Channels opened in-band have ids below 10.
const NEGOTIATED_CHANNEL_ID_MIN: u16 = 100;
/// Maximum number of data channels read from one `sync_state`.
const CHANNELS_MAX: usize = 16;
/// Maximum number of per-sender data sequence numbers read from a client's `SyncState`.
const RECEIVE_STATES_MAX: usize = 4096;
/// How long after a resume the session waits for a `SyncState` that it needs.
const SYNC_TIMEOUT: Duration = Duration::from_secs(3);

/// The progress of a session that was taken over, and has had no `SyncState` yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(in crate::session) enum Unsynced {
    /// The client has not resumed.
    #[default]
    AwaitsResume,
    /// The message is due by this time.
    DueBy(Instant),
    /// The session continues without it.
    Overdue,
}

impl Unsynced {
    pub(in crate::session) const fn deadline(self) -> Option<Instant> {
        match self {
            Self::DueBy(at) => Some(at),
            Self::AwaitsResume | Self::Overdue => None,
        }
    }
}

impl Live {
    /// Starts the timeout for the `SyncState` of a client that has just resumed.
    pub(in crate::session) fn expect_sync_state(&mut self, core: &mut Core, now: Instant) {
        self.unsynced = self.unsynced.map(|_| Unsynced::DueBy(now + SYNC_TIMEOUT));
        // The Swift SDK sends it only once its connection works, and that needs this node's answer. A requirement makes
        // it offer. It must name no section, because the SDK's ICE restart fails while an offer adds one.
        if core.peers_pending && core.single && core.sdk == Sdk::Swift as i32 {
            let none = proto::MediaSectionsRequirement::default();
            core.reply(Message::MediaSectionsRequirement(none));
        }
    }

    pub(in crate::session) fn handle_sync_timeout(&mut self, core: &mut Core) -> Flow {
        if self
            .unsynced
            .and_then(Unsynced::deadline)
            .is_none_or(|at| core.now < at)
        {
            return Flow::Stay;
        }
        // With two connections, the Swift SDK waits for an offer, which needs a checkpoint.
        if core.peers_pending && core.connected && core.sdk == Sdk::Swift as i32 {
            return leave::force_reconnect(core, LeaveReason::StateMismatch);
        }
        self.continue_unsynced(core);
        Flow::Stay
    }

    /// Delivers messages from the checkpoint's numbers on, although the client may have later ones.
    pub(super) fn continue_unsynced(&mut self, core: &mut Core) {
        self.unsynced = self.unsynced.map(|_| Unsynced::Overdue);
        self.release_held(core);
    }

    /// Applies the connections, channels and received messages of the first `SyncState` after a takeover.
    pub(in crate::session) fn sync_connections(
        &mut self,
        core: &mut Core,
        state: &proto::SyncState,
    ) {
        if self.holds_data(core) {
            let reported = state
                .datachannel_receive_states
                .iter()
                .take(RECEIVE_STATES_MAX);
            let received =
                reported.map(|one| (ParticipantSid(one.publisher_sid.clone()), one.last_seq));
            core.data(data::Command::Received(received.collect()));
        }
        if self.unsynced.take().is_none() {
            return;
        }
        if core.peers_pending {
            self.create_peers(core, Some(state));
            self.offers.release();
            self.send_offer_if_due(core);
        } else {
            let reported = restore(Some(state), core.single, self.channels.acknowledged());
            core.media(media::Command::CorrectPeers(Box::new(reported)));
            self.release_held(core);
        }
    }

    /// Whether data messages for the client wait for its peer connections or for its `SyncState`.
    fn holds_data(&self, core: &Core) -> bool {
        core.peers_pending
            || self
                .unsynced
                .is_some_and(|state| state != Unsynced::Overdue)
                && needs_exact_replay(&self.me.client)
    }

    /// Creates the peer connections, tracks and subscriptions in the media engine after a takeover.
    /// Does nothing if the peer connections exist.
    pub(in crate::session) fn create_peers(
        &mut self,
        core: &mut Core,
        state: Option<&proto::SyncState>,
    ) {
        if !core.peers_pending {
            return;
        }
        core.peers_pending = false;
        let restore = restore(state, core.single, self.channels.acknowledged());
        // Infer from the client's stream ids whether its data channels are pre-negotiated. The
        // previous home may have run another server version and chosen differently.
        let negotiated_channels = match restore.channels.first() {
            Some((.., id)) => core.single && *id >= NEGOTIATED_CHANNEL_ID_MIN,
            None => join::negotiates_channels(core),
        };
        core.media(media::Command::CreatePeers {
            single: core.single,
            negotiated_channels,
            quirks: core.quirks,
            restore: Some(Box::new(restore)),
        });
        self.fallback.restrict_peers(core);
        self.publish_again(core);
        self.restore_subscriptions(core);
        if !core.single && core.connected {
            core.media(media::Command::RestartIce);
        }
        self.release_held(core);
    }

    fn release_held(&self, core: &mut Core) {
        if !self.holds_data(core) {
            core.data(data::Command::Release);
        }
    }
}

fn restore(state: Option<&proto::SyncState>, single: bool, sequence: u32) -> Restore {
    let Some(state) = state else {
        return Restore {
            sequence,
            ..Restore::default()
        };
    };
    let offer = state.offer.as_ref().map(|offer| offer.sdp.clone());
    let answer = state.answer.as_ref().map(|answer| answer.sdp.clone());
    let descriptions = offer
        .zip(answer)
        .filter(|(offer, answer)| !offer.is_empty() && !answer.is_empty())
        // Identify the server's SDP by `a=ice-lite`, because LiveKit's Go SDK swaps offer and
        // answer in single peer connection mode.
        .map(|(offer, answer)| {
            if single && offer.contains("a=ice-lite") {
                (answer, offer)
            } else {
                (offer, answer)
            }
        });
    Restore {
        descriptions,
        channels: channels(state),
        sequence,
    }
}

fn channels(state: &proto::SyncState) -> Vec<(Target, Channel, u16)> {
    let reported = state.data_channels.iter().take(CHANNELS_MAX);
    let mut all: Vec<_> = reported.filter_map(channel).collect();
    for target in [Target::Publisher, Target::Subscriber] {
        let id = |channel| {
            all.iter()
                .find(|one| (one.0, one.1) == (target, channel))
                .map(|one| one.2)
        };
        // Native SDKs omit the `_data_track` channel from `SyncState`. They open it right after the
        // reliable and lossy channels, so infer its stream id from theirs.
        if let [Some(one), Some(other), None] =
            [Channel::Reliable, Channel::Lossy, Channel::DataTrack].map(id)
            && let step @ 1..=2 = one.abs_diff(other)
        {
            all.extend(
                one.max(other)
                    .checked_add(step)
                    .map(|id| (target, Channel::DataTrack, id)),
            );
        }
    }
    all
}

fn channel(info: &proto::DataChannelInfo) -> Option<(Target, Channel, u16)> {
    let channel = match info.label.as_str() {
        "_reliable" => Channel::Reliable,
        "_lossy" => Channel::Lossy,
        "_data_track" => Channel::DataTrack,
        _ => return None,
    };
    let target = match info.target() {
        proto::SignalTarget::Publisher => Target::Publisher,
        proto::SignalTarget::Subscriber => Target::Subscriber,
    };
    Some((target, channel, u16::try_from(info.id).ok()?))
}
