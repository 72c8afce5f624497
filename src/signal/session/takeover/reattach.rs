//! Gives a standby's session the open socket of a forwarded client, which then needs no resume.
//!
//! That is safe only if the client and the restored connections have the same offers and answers.
//! The previous home has sent their digest to the forwarder, which presents it here.

use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::num::NonZeroU64;
use std::time::Duration;

use flotilla_model::media::CandidateDelivery;

use crate::media::{self, Target};
use crate::quirks::needs_exact_replay;
use crate::session::core::Core;
use crate::session::live::Live;
use crate::session::{Phase, Session, leave};

/// Time for a reattached client to follow its standby's nomination. Otherwise it must resume.
const PATH_TIMEOUT: Duration = Duration::from_secs(1);

/// The digests of each connection's last offer and of its answer, by [`Target`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Exchanges([Option<(u64, Option<u64>)>; 2]);

impl Exchanges {
    /// Records an offer, which has no answer yet.
    pub fn offer(&mut self, target: Target, sdp: &str) {
        self.0[target as usize] = Some((digest_of(sdp), None));
    }

    /// Records the answer to the last offer.
    pub fn answer(&mut self, target: Target, sdp: &str) {
        if let Some((_, answer)) = &mut self.0[target as usize] {
            *answer = Some(digest_of(sdp));
        }
    }

    fn digest(self) -> Option<NonZeroU64> {
        if self.0.iter().flatten().any(|(_, answer)| answer.is_none()) {
            return None;
        }
        NonZeroU64::new(digest_of(self.0))
    }
}

/// Two versions of Flotilla may disagree on the result. Their clients then resume.
fn digest_of(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

impl Session {
    /// Returns the digest for the client's forwarder, or `None` while a takeover would need a resume.
    #[must_use]
    pub fn reattach_digest(&self) -> Option<NonZeroU64> {
        let Phase::Live(live) = &self.phase else {
            return None;
        };
        let is_settled = self.core.connected
            && live.offers.is_empty()
            && live.published.are_committed()
            && !self.core.proposals.has_data_track()
            && self.core.proposals.deadline().is_none();
        // Without an ICE restart, only trickle ICE can announce the next standby.
        let can_continue = live.is_media_connected
            && live.me.presence.standby.is_some()
            && self.core.quirks.standby_candidate == Some(CandidateDelivery::Trickle)
            && !needs_exact_replay(&live.me.client);
        (is_settled && can_continue).then(|| live.exchanges.digest())?
    }
}

impl Live {
    /// Accepts a forwarder's socket if `digest` is that of this session. Returns whether it did.
    pub(in crate::session) fn reattach(&mut self, core: &mut Core, digest: NonZeroU64) -> bool {
        let is_current = self.socketless.is_some() && self.exchanges.digest() == Some(digest);
        if is_current {
            self.path_by = Some(core.now + PATH_TIMEOUT);
            core.media(media::Command::ContinueNegotiation);
        }
        tracing::info!(room = %core.room, participant = %core.sid, is_current, "a forwarder reattaches its client");
        is_current
    }

    /// Asks a reattached client to resume if it has not reached this node. An open channel proves both directions.
    pub(in crate::session) fn check_path_if_due(&mut self, core: &mut Core) {
        let is_publisher_missing = !self.me.tracks.is_empty() && !self.is_publisher_connected;
        if self.path_by.take_if(|by| *by <= core.now).is_some()
            && (is_publisher_missing || !self.channels.is_open)
        {
            leave::ask_to_resume(core, livekit_protocol::DisconnectReason::Migration as i32);
            self.wait_for_resume(core.now + core.config.resume_timeout);
        }
    }
}
